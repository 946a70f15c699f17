//! Parsers and formatters for option values: numbers, sizes, lists, addresses.

use std::ffi::OsStr;
use std::ops::RangeInclusive;
use std::path::PathBuf;

use super::tls::ListenTls;
use super::{BindingProtocol, LISTEN_DEFAULT, Listen};
use crate::report::units::parse_duration;
use crate::util::host_port;

#[derive(Clone, Debug, Eq, PartialEq)]
pub enum ValueError {
    /// Allowed values; follows the word "expected" in the message.
    Expected(String),
    /// Reason why a valid value is not supported.
    Refused(String),
}

pub type Result<T> = std::result::Result<T, ValueError>;

pub fn expected<T>(what: impl Into<String>) -> Result<T> {
    Err(ValueError::Expected(what.into()))
}

/// The value, or the error that says what was expected.
pub fn or_expected<T>(value: Option<T>, what: impl Into<String>) -> Result<T> {
    value.map_or_else(|| expected(what), Ok)
}

/// An integer type whose values fit an `i64`.
pub trait Number: TryFrom<i64> + PartialOrd + std::fmt::Display + Copy {}

impl<T: TryFrom<i64> + PartialOrd + std::fmt::Display + Copy> Number for T {}

pub fn integer<T: Number>(text: &str, range: RangeInclusive<T>) -> Result<T> {
    let number = text.parse::<i64>().ok();
    let number = number.and_then(|number| T::try_from(number).ok());
    let low = range.start();
    let high = range.end();
    let what = format!("a whole number from {low} to {high}");
    or_expected(number.filter(|number| range.contains(number)), what)
}

/// Decimal number in `(above, up_to]`.
pub fn decimal(text: &str, above: f64, up_to: f64) -> Result<f64> {
    let number = text.parse::<f64>().ok();
    let bound = if up_to < f64::MAX {
        format!(" and not above {up_to}")
    } else {
        String::new()
    };
    let what = format!("a number above {above}{bound}");
    or_expected(number.filter(|n| *n > above && *n <= up_to), what)
}

/// Parses a fraction from 0 to 1.
pub fn share(text: &str) -> Result<f64> {
    let share = text.parse().ok();
    let share = share.filter(|share| (0.0..=1.0).contains(share));
    or_expected(share, "a number from 0 to 1")
}

/// Whole seconds, or a duration with units, such as `5m`.
pub fn seconds<T: Number>(text: &str, range: RangeInclusive<T>) -> Result<T> {
    let duration = parse_duration(text);
    let whole = duration.filter(|duration| duration.subsec_nanos() == 0);
    let number = whole.map_or_else(
        || text.to_owned(),
        |duration| duration.as_secs().to_string(),
    );
    integer(&number, range.clone()).or_else(|_| {
        let low = range.start();
        let high = range.end();
        expected(format!(
            "seconds from {low} to {high}, such as 90, 90s, 5m or 1h"
        ))
    })
}

/// Whole milliseconds, or a duration with units, such as `500ms` or `2s`.
pub(super) fn milliseconds(text: &str, range: RangeInclusive<u32>) -> Result<u32> {
    let number = text.parse().ok().or_else(|| {
        let duration = parse_duration(text)?;
        let is_whole = duration.subsec_nanos().is_multiple_of(1_000_000);
        if !is_whole {
            return None;
        }
        u32::try_from(duration.as_millis()).ok()
    });
    let low = range.start();
    let high = range.end();
    let what = format!("milliseconds from {low} to {high}, such as 500, 500ms or 2s");
    or_expected(number.filter(|number| range.contains(number)), what)
}

/// Parses a size and returns it in bytes. A bare number is multiplied by `unit`. A number with the suffix k, m, g or t
/// (also written kb, kib or ki) uses that multiplier instead. If the multiplier is larger than `unit`, the number can
/// be fractional, as in `1.5g`, and the size is rounded down to a multiple of `unit`.
pub fn bytes(text: &str, unit: u64) -> Option<u64> {
    let letters = text.trim_start_matches(|letter: char| letter.is_ascii_digit() || letter == '.');
    let number = &text[..text.len() - letters.len()];
    let own_unit = match letters.to_ascii_lowercase().as_str() {
        "" => unit,
        "k" | "kb" | "kib" | "ki" => 1 << 10,
        "m" | "mb" | "mib" | "mi" => 1 << 20,
        "g" | "gb" | "gib" | "gi" => 1 << 30,
        "t" | "tb" | "tib" | "ti" => 1 << 40,
        _ => return None,
    };
    let Some((whole, fraction)) = number.split_once('.') else {
        return number.parse::<u64>().ok()?.checked_mul(own_unit);
    };
    if own_unit <= unit || fraction.is_empty() {
        return None;
    }
    let scaled: u64 = format!("{whole}{fraction}").parse().ok()?;
    let scale = 10_u128.checked_pow(u32::try_from(fraction.len()).ok()?)?;
    let size = u64::try_from(u128::from(scaled) * u128::from(own_unit) / scale).ok()?;
    // Reject a fraction that rounds down to 0, because 0 often means "no limit".
    (size >= unit).then(|| size - size % unit)
}

/// Like [`integer`], for a size that is counted in `unit` but may be written with a suffix.
pub fn size<T: Number>(text: &str, unit: u64, range: RangeInclusive<T>) -> Result<T> {
    let size = bytes(text, unit).filter(|size| size.is_multiple_of(unit));
    let number = size.map_or_else(|| text.to_owned(), |size| (size / unit).to_string());
    integer(&number, range)
}

/// Like [`bytes`], but requires the size in bytes to be within `range`.
pub fn bytes_in<T>(text: &str, unit: u64, range: RangeInclusive<T>, what: &str) -> Result<T>
where
    T: TryFrom<u64> + PartialOrd,
{
    let size = bytes(text, unit).and_then(|size| T::try_from(size).ok());
    or_expected(size.filter(|size| range.contains(size)), what)
}

/// Formats a size with the largest unit that divides it evenly.
pub fn show_bytes(size: u64) -> String {
    match size {
        0 => "0".to_owned(),
        _ if size.is_multiple_of(1 << 30) => format!("{}g", size >> 30),
        _ if size.is_multiple_of(1 << 20) => format!("{}m", size >> 20),
        _ if size.is_multiple_of(1 << 10) => format!("{}k", size >> 10),
        _ => size.to_string(),
    }
}

pub fn parse_bool(text: &str) -> Result<bool> {
    match text.to_ascii_lowercase().as_str() {
        "yes" | "on" | "true" | "1" => Ok(true),
        "no" | "off" | "false" | "0" => Ok(false),
        _ => expected("yes or no"),
    }
}

pub fn format_bool(value: bool) -> String {
    if value { "yes" } else { "no" }.to_owned()
}

/// Parses an enum variant by its name.
pub fn choice<T: Copy>(all: &[T], name: fn(T) -> &'static str, text: &str) -> Result<T> {
    if let Some(one) = all.iter().find(|one| name(**one) == text) {
        return Ok(*one);
    }
    let names: Vec<&str> = all.iter().map(|one| name(*one)).collect();
    let (last, others) = names.split_last().unwrap_or((&"nothing", &[]));
    expected(format!("{} or {last}", others.join(", ")))
}

/// Empty for `None`.
pub fn show_option<T: ToString>(value: Option<&T>) -> String {
    value.map_or_else(String::new, T::to_string)
}

pub fn show_text<T: AsRef<OsStr>>(text: Option<&T>) -> String {
    text.map_or_else(String::new, |text| {
        text.as_ref().to_string_lossy().into_owned()
    })
}

pub fn join<T: ToString>(all: &[T], between: &str) -> String {
    let all: Vec<String> = all.iter().map(T::to_string).collect();
    all.join(between)
}

/// Path or text; not empty.
pub fn text(text: &str) -> Result<&str> {
    let text = Some(text).filter(|text| !text.is_empty());
    or_expected(text, "a value that is not empty")
}

/// Addresses separated by commas, each `[PREFIX:]...HOST[:PORT]`, a port on the default addresses, or the path of a
/// Unix socket. Returns the paths separately.
pub fn listen(text: &str) -> Result<(Vec<Listen>, Vec<PathBuf>)> {
    let mut all = Vec::new();
    let mut paths = Vec::new();
    // Allow a trailing comma, as memcached does. It occurs in `-l 127.0.0.1, 10.0.0.5`, where the space makes the
    // second address a separate argument.
    let text = text
        .strip_suffix(',')
        .filter(|text| !text.is_empty())
        .unwrap_or(text);
    for one in text.split(',').map(str::trim) {
        // A slash alone does not make a path, because `10.0.0.0/8` is a common mistake.
        if one.starts_with('/') || one.starts_with("./") {
            paths.push(PathBuf::from(one));
            continue;
        }
        if one.contains(char::is_whitespace) {
            return expected("comma-separated addresses, with no spaces in an address");
        }
        let listen = listen_one(one)?;
        if listen.host.is_empty() {
            all.extend(LISTEN_DEFAULT.map(|host| Listen {
                host: host.to_owned(),
                ..listen.clone()
            }));
        } else {
            all.push(listen);
        }
    }
    Ok((all, paths))
}

fn listen_one(text: &str) -> Result<Listen> {
    let mut listen = Listen::default();
    let mut rest = text;
    loop {
        let tls = ListenTls::ALL
            .into_iter()
            .find_map(|tls| Some((tls, rest.strip_prefix(tls.name())?)));
        if let Some((tls, after)) = tls {
            listen.tls = Some(tls);
            rest = after;
        } else if let Some((name, after)) = bracketed(rest, "proto") {
            listen.protocol = Some(match name {
                // memcached calls this protocol "negotiating" in a listen address, but "auto" in `-B`.
                "negotiating" => BindingProtocol::Auto,
                _ => choice(&BindingProtocol::ALL, BindingProtocol::name, name)?,
            });
            rest = after;
        } else if let Some((name, after)) = bracketed(rest, "tag") {
            listen.tag = Some(name.to_owned());
            rest = after;
        } else {
            break;
        }
    }
    let (host, port) = match rest {
        // All IPv4 interfaces, as in memcached. Other numbers are ports.
        "0" => ("0.0.0.0", None),
        _ => host_port::split(rest).or_else(expected)?,
    };
    if port == Some(0) {
        return expected("a port from 1 to 65535 after the last colon");
    }
    listen.host = host.to_owned();
    listen.port = port;
    Ok(listen)
}

/// Splits `word[NAME]:REST` or `word_NAME_:REST` into name and rest. The second form needs no quoting in a shell.
fn bracketed<'a>(text: &'a str, word: &str) -> Option<(&'a str, &'a str)> {
    let rest = text.strip_prefix(word)?;
    match rest.as_bytes().first()? {
        b'[' => rest[1..].split_once("]:"),
        b'_' => rest[1..].split_once("_:"),
        _ => None,
    }
}

/// Slab class sizes separated by dashes, ascending.
pub fn slab_sizes(text: &str) -> Result<Vec<u32>> {
    let mut sizes: Vec<u32> = Vec::new();
    for word in text.split('-') {
        let size = integer(word, 48..=super::SLAB_PAGE_SIZE)?;
        if sizes.last().is_some_and(|last| size <= last + 8) {
            return expected("sizes that ascend by more than 8 bytes");
        }
        sizes.push(size);
    }
    if sizes.len() > 63 {
        return expected("at most 63 sizes");
    }
    Ok(sizes)
}

/// Most similar candidate, for "did you mean"; `None` if none is similar.
pub fn closest<'a>(word: &str, candidates: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    candidates
        .filter(|candidate| !is_chance_match(word, candidate))
        .map(|candidate| (distance(word, candidate), candidate))
        .filter(|(distance, candidate)| *distance <= 1 + candidate.len() / 4)
        .min()
        .map(|(_, candidate)| candidate)
}

/// `pair` is within two edits of settings of other programs, such as `dir` and `path`. In a configuration file those
/// must remain ignored, whereas a typo is an error. So a typo of `pair` has to contain all of its letters.
fn is_chance_match(word: &str, candidate: &str) -> bool {
    candidate.eq_ignore_ascii_case("pair") && !candidate.chars().all(|letter| word.contains(letter))
}

/// Levenshtein distance in bytes, like the length that [`closest`] compares it with.
fn distance(from: &str, to: &str) -> usize {
    strsim::generic_levenshtein(&Vec::from(from), &Vec::from(to))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_read_with_ports_prefixes_and_brackets() {
        let one = |text| listen_one(text).map(|listen| (listen.host, listen.port));
        let ok = |host: &str, port| Ok((host.to_owned(), port));
        assert_eq!(one("127.0.0.1"), ok("127.0.0.1", None));
        assert_eq!(one("127.0.0.1:11212"), ok("127.0.0.1", Some(11212)));
        assert_eq!(one("::1"), ok("::1", None));
        assert_eq!(one("[::1]"), ok("::1", None));
        assert_eq!(one("[::1]:5"), ok("::1", Some(5)));
        assert_eq!(one("*:5"), ok("*", Some(5)));
        assert_eq!(one("notls:localhost:5"), ok("localhost", Some(5)));
        assert_eq!(one("5"), ok("", Some(5)));
        assert_eq!(one("0"), ok("0.0.0.0", None));
        for wrong in ["", ":5", "[::1", "[::1]5", "host:0", "host:65536", "host:x"] {
            assert!(one(wrong).is_err(), "{wrong}");
        }
        let full = listen_one("proto[ascii]:tag_tools_:127.0.0.1:11212").unwrap();
        assert_eq!(full.protocol, Some(BindingProtocol::Ascii));
        assert_eq!(full.tag.as_deref(), Some("tools"));
        assert_eq!(full.to_string(), "proto[ascii]:tag[tools]:127.0.0.1:11212");
        for (text, tls) in [
            ("notls:host:5", ListenTls::Off),
            ("btls:host:5", ListenTls::Basic),
            ("mtls:host:5", ListenTls::Mutual),
        ] {
            let listen = listen_one(text).unwrap();
            assert_eq!((listen.tls, listen.port), (Some(tls), Some(5)));
            assert_eq!(listen.to_string(), text);
        }
        assert!(listen_one("proto[proxy]:host").is_err());
    }

    #[test]
    fn sizes_are_read_and_written_with_units() {
        assert_eq!(bytes("64", 1 << 20), Some(64 << 20));
        assert_eq!(bytes("512K", 1), Some(512 << 10));
        assert_eq!(bytes("2g", 1), Some(2 << 30));
        for text in ["512m", "512M", "512MB", "512mb", "512MiB", "512Mi"] {
            assert_eq!(bytes(text, 1), Some(512 << 20), "{text}");
        }
        for wrong in [
            "",
            "m",
            "-1",
            "+1",
            "1.5",
            "1.m",
            "1.5.1m",
            "0.0001k",
            "5 m",
            "5mbit",
            "5b",
            "20000000t",
        ] {
            assert_eq!(bytes(wrong, 1), None, "{wrong}");
        }
        assert_eq!(bytes("1.5m", 1), Some(1536 << 10));
        assert_eq!(bytes("0.3g", 1 << 20), Some(307 << 20));
        assert_eq!(bytes("1.5m", 1 << 20), None);
        for size in [0, 1, 1023, 1024, 3 << 20, 1 << 30] {
            assert_eq!(bytes(&show_bytes(size), 1), Some(size));
        }
    }

    #[test]
    fn durations_are_seconds_or_have_units() {
        for (text, expected) in [
            ("0", 0),
            ("90", 90),
            ("90s", 90),
            ("5m", 300),
            ("1h 5m", 3900),
        ] {
            assert_eq!(seconds(text, 0..=3900), Ok(expected), "{text}");
        }
        for wrong in ["", "x", "-1", "1.5", "500ms", "3901", "66m", "5x"] {
            let error = seconds(wrong, 0..=3900).unwrap_err();
            let ValueError::Expected(text) = error else {
                panic!("{wrong}")
            };
            assert_eq!(text, "seconds from 0 to 3900, such as 90, 90s, 5m or 1h");
        }
    }

    #[test]
    fn a_misspelt_name_has_a_suggestion_and_an_unrelated_one_has_none() {
        let words = ["idle_timeout", "slab_sizes", "lru_crawler"];
        assert_eq!(
            closest("idle_timeot", words.into_iter()),
            Some("idle_timeout")
        );
        assert_eq!(closest("banana", words.into_iter()), None);
    }
}
