//! Key prefixes: groups keys by the part up to the delimiter (`-D`), and splits a group that dominates the total.
//!
//! A prefix includes the delimiter that ends it, so a group has exactly the keys that begin with its name.
//!
//! Many applications start all keys with the same word, such as Django's `KEY_PREFIX`. `shop:` would then be the only
//! group, so it is split into `shop:1:product:`, `shop:1:views.`, and so on. After the first delimiter, `:`, `.` and
//! `/` also end parts. Reports give the subtotal of `shop:` beside the list, so that the rows count each key once.
//!
//! Longer prefixes are counted only while their parent group has more than half of the total, so other keys cost no
//! extra work.

use std::collections::HashMap;

use memchr::memchr;

/// Maximum number of parts in a prefix. The keys of Django's page cache have eight before their hash.
const PART_COUNT_MAX: usize = 8;

/// A group with more than this share of the total is split.
const SPLIT_PERCENT: u64 = 80;

/// A subgroup with a smaller percentage stays in its parent, so that user IDs and the like do not get rows of their
/// own.
const PART_PERCENT_MIN: u64 = 2;

/// The totals of the keys that have one prefix.
pub trait GroupTotal: Clone {
    /// The size of the group, in the same unit as the overall total, such as bytes.
    fn amount(&self) -> u64;
    fn subtract(&mut self, part: &Self);
}

/// Calls `count` for the prefixes of a key, shortest first. `count` must add the key to that prefix's group and return
/// the group's new amount. Stops after the first group whose amount is at most half of `total`.
pub fn count_prefixes(key: &[u8], delimiter: u8, total: u64, mut count: impl FnMut(&[u8]) -> u64) {
    for size in prefix_sizes(key, delimiter).take(PART_COUNT_MAX) {
        if 2 * count(&key[..size]) <= total {
            return;
        }
    }
}

pub(crate) fn prefix_sizes(key: &[u8], delimiter: u8) -> impl Iterator<Item = usize> {
    let first = memchr(delimiter, key).unwrap_or(key.len());
    let is_end = move |byte: u8| byte == delimiter || matches!(byte, b':' | b'.' | b'/');
    (first + 1..=key.len()).filter(move |&size| is_end(key[size - 1]))
}

/// Separates a prefix from the delimiter that ends it. Both are empty for the group of keys without a delimiter.
pub(crate) fn split_delimiter(prefix: &[u8]) -> (&[u8], &[u8]) {
    prefix.split_at(prefix.len().saturating_sub(1))
}

pub(crate) fn is_top_level(prefix: &[u8], delimiter: u8) -> bool {
    !split_delimiter(prefix).0.contains(&delimiter)
}

/// Whether a group takes part in a split. Of the others, only those at the top level get a row.
pub(crate) fn is_large(group: &impl GroupTotal, total: u64) -> bool {
    100 * group.amount() >= PART_PERCENT_MIN * total
}

/// Splits each dominant group into its subgroups. Keys that belong to no large subgroup stay in the parent's row.
pub fn split_groups<T: GroupTotal>(groups: &mut HashMap<Box<[u8]>, T>, delimiter: u8, total: u64) {
    // There can be thousands of small groups, so they are neither cloned nor looked up.
    let mut counted = HashMap::new();
    groups.retain(|prefix, group| {
        if is_large(group, total) {
            counted.insert(prefix.clone(), group.clone());
        }
        is_large(group, total) || is_top_level(prefix, delimiter)
    });
    for (prefix, part) in &counted {
        let Some(size) = prefix_sizes(split_delimiter(prefix).0, delimiter).last() else {
            continue;
        };
        let parent = &prefix[..size];
        let is_split = counted
            .get(parent)
            .is_some_and(|group| is_dominant(group, total));
        match groups.get_mut(parent) {
            Some(group) if is_split => group.subtract(part),
            _ => drop(groups.remove(prefix)),
        }
    }
    groups.retain(|_, group| group.amount() > 0);
}

/// Splits like [`split_groups`], and returns the top-level prefix that was split, if any, with the sum of all its keys.
pub(crate) fn split_with_subtotal<T: GroupTotal>(
    groups: &mut HashMap<Box<[u8]>, T>,
    delimiter: u8,
    total: u64,
) -> Option<(Box<[u8]>, T)> {
    let dominant = groups
        .iter()
        .find(|(prefix, group)| is_dominant(*group, total) && is_top_level(prefix, delimiter))
        .map(|(prefix, group)| (prefix.clone(), group.clone()));
    split_groups(groups, delimiter, total);
    let (prefix, subtotal) = dominant?;
    if groups.get(&prefix).map(T::amount) == Some(subtotal.amount()) {
        // No subgroup is large enough for a row of its own.
        return None;
    }
    Some((prefix, subtotal))
}

fn is_dominant(group: &impl GroupTotal, total: u64) -> bool {
    100 * group.amount() > SPLIT_PERCENT * total
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Clone)]
    struct Keys(u64);

    impl GroupTotal for Keys {
        fn amount(&self) -> u64 {
            self.0
        }

        fn subtract(&mut self, part: &Self) {
            self.0 -= part.0;
        }
    }

    /// The counted prefixes of these keys, and the number of keys.
    fn counted(keys: impl Iterator<Item = String>) -> (HashMap<Box<[u8]>, Keys>, u64) {
        let mut found = HashMap::new();
        let mut total = 0;
        for key in keys {
            total += 1;
            count_prefixes(key.as_bytes(), b':', total, |prefix| {
                let group = found.entry(Box::from(prefix)).or_insert(Keys(0));
                group.0 += 1;
                group.0
            });
        }
        (found, total)
    }

    /// Groups of these keys, the largest first.
    fn groups(keys: impl Iterator<Item = String>) -> Vec<(String, u64)> {
        let (mut found, total) = counted(keys);
        split_groups(&mut found, b':', total);
        let text = |name: &[u8]| String::from_utf8_lossy(name).into_owned();
        let mut groups: Vec<_> = found
            .iter()
            .map(|(name, keys)| (text(name), keys.0))
            .collect();
        groups.sort_by_key(|(name, count)| (std::cmp::Reverse(*count), name.clone()));
        groups
    }

    #[test]
    fn only_a_group_with_more_than_four_fifths_is_split() {
        for (others, expected) in [
            (19, &[("shop:a:", 50), ("shop:b:", 31), ("page:", 19)][..]),
            (20, &[("shop:", 80), ("page:", 20)]),
        ] {
            let key = |number| match number {
                0..50 => format!("shop:a:{number}"),
                _ if number >= 100 - others => format!("page:{number}"),
                _ => format!("shop:b:{number}"),
            };
            let expected = expected
                .iter()
                .map(|(name, count)| ((*name).to_owned(), *count));
            assert_eq!(groups((0..100).map(key)), expected.collect::<Vec<_>>());
        }
    }

    #[test]
    fn parts_with_different_delimiters_are_different_groups() {
        let keys = (0..90).map(|id| format!("shop:page{}{id}", [":", ":", "."][id % 3]));
        let expected = [("shop:page:".to_owned(), 60), ("shop:page.".to_owned(), 30)];
        assert_eq!(groups(keys), expected);
    }

    #[test]
    fn ids_stay_in_the_group_above_them() {
        let users = (0..1000).map(|id| format!("user:{id}:name"));
        assert_eq!(groups(users), [("user:".to_owned(), 1000)]);
        // Keys of Django's cache for web pages, with no KEY_PREFIX set.
        let view = ":1:views.decorators.cache.cache_page";
        let pages = (0..1000).map(|id| format!("{view}..GET.{id}.{id}.en-us.UTC"));
        assert_eq!(groups(pages), [(format!("{view}..GET."), 1000)]);
    }

    #[test]
    fn a_prefix_without_parts_needs_no_subtotal() {
        let (mut found, total) = counted((0..1000).map(|id| format!("user:{id}:name")));
        assert!(split_with_subtotal(&mut found, b':', total).is_none());
        assert_eq!(found[&b"user:"[..]].0, 1000);
    }

    #[test]
    fn the_subtotal_includes_the_parts_and_the_rest_of_a_split_prefix() {
        let key = |number: u32| match number % 10 {
            0 => "shop:version".to_owned(),
            1..5 => format!("shop:*:{number}"),
            _ => format!("shop:page:{number}"),
        };
        let (mut found, total) = counted((0..1000).map(key));
        let (prefix, subtotal) = split_with_subtotal(&mut found, b':', total).unwrap();
        assert_eq!((&*prefix, subtotal.0), (&b"shop:"[..], 1000));
        let counts = ["shop:page:", "shop:*:", "shop:"].map(|name| found[name.as_bytes()].0);
        assert_eq!((counts, found.len()), ([500, 400, 100], 3));
    }

    #[test]
    fn all_keys_remain_in_the_total() {
        let key = |number: u32| match number % 10 {
            0 => "shop:version".to_owned(),
            1..5 => format!("shop:cart/{number}"),
            _ => format!("shop:page.{number}"),
        };
        let expected = [("shop:page.", 500), ("shop:cart/", 400), ("shop:", 100)];
        let expected = expected.map(|(name, count)| (name.to_owned(), count));
        assert_eq!(groups((0..1000).map(key)), expected);
    }
}
