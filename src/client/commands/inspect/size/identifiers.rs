//! Recognizes a key prefix that is an identifier, such as that of a session, which is a secret.
//!
//! This is a guess from the sampled keys. A short identifier with more keys than there are identifiers passes.

use std::collections::{HashMap, HashSet};

use super::summary::prefix;

/// A word of the first length with several digits is a token, and so is one of the second without a capital.
const TOKEN_SIZE_MIN: usize = 16;
const LOWERCASE_TOKEN_SIZE_MIN: usize = 24;

/// More digits than a date has.
const DIGIT_COUNT_MIN: usize = 12;

pub(super) fn is_identifier(own: &[u8], keys: &[&[u8]]) -> bool {
    let own_count = keys.iter().filter(|key| key.starts_with(own)).count();
    // What most keys begin with belongs to no single user, even if it is the hash of a release.
    2 * own_count <= keys.len()
        && (resembles_token(own) || sibling_count(own, keys) > own_count.max(2))
}

fn resembles_token(prefix: &[u8]) -> bool {
    let digit_count = |text: &[u8]| text.iter().filter(|byte| byte.is_ascii_digit()).count();
    let is_token = |word: &[u8]| {
        (word.len() >= TOKEN_SIZE_MIN && digit_count(word) > 1)
            || (word.len() >= LOWERCASE_TOKEN_SIZE_MIN && !word.iter().any(u8::is_ascii_uppercase))
    };
    prefix
        .split(|byte| !byte.is_ascii_alphanumeric())
        .any(is_token)
        || digit_count(prefix) >= DIGIT_COUNT_MIN
        || prefix
            .iter()
            .any(|byte| *byte == b'@' || byte.is_ascii_control())
}

/// The number of prefixes that are followed by the same word as `own` is. In `ID:session`, many identifiers with few
/// keys each share a word. In `session:ID`, it is the other way around.
fn sibling_count(own: &[u8], keys: &[&[u8]]) -> usize {
    let part_count = own.split(|byte| *byte == b':').count() - 1;
    let mut by_word: HashMap<&[u8], HashSet<&[u8]>> = HashMap::new();
    for key in keys {
        let (start, rest) = key.split_at(prefix(key, part_count).len());
        let letter_count = rest
            .iter()
            .take_while(|byte| byte.is_ascii_alphabetic())
            .count();
        // A shorter word may be a version or a language.
        if letter_count > 2 {
            by_word
                .entry(&rest[..letter_count])
                .or_default()
                .insert(start);
        }
    }
    let siblings = by_word.values().filter(|prefixes| prefixes.contains(own));
    siblings.map(HashSet::len).max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identifiers_are_told_from_ordinary_prefixes() {
        let mut keys = Vec::new();
        for number in 0..40 {
            keys.extend(["session", "cart"].map(|word| format!("user{number}:{word}")));
            keys.extend(
                ["profile", "PDF_ReportCache", "release-20261231"]
                    .map(|it| format!("{it}:name{number}")),
            );
            keys.extend([
                format!("table{number}:1"),
                format!("3fa9c1d27be04a55:{number}"),
            ]);
        }
        keys.push("sitemap:1".to_owned());
        let keys: Vec<&[u8]> = keys.iter().map(String::as_bytes).collect();
        for own in ["user7:", "3fa9c1d27be04a55:"] {
            assert!(is_identifier(own.as_bytes(), &keys), "{own}");
        }
        for own in [
            "profile:",
            "PDF_ReportCache:",
            "release-20261231:",
            "sitemap:",
            "",
        ] {
            assert!(!is_identifier(own.as_bytes(), &keys), "{own}");
        }
    }
}
