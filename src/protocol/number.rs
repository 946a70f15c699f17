//! ASCII integers: strict parsing, and formatting without allocation.
//!
//! Only digits are accepted, a minus sign only for signed numbers, and at most as many digits as the
//! type can hold.

use std::ops::Range;

use super::tokens::CRLF;

/// Digits of the largest `u64`.
const DIGIT_COUNT_MAX: usize = 20;

pub fn unsigned(token: &[u8]) -> Option<u64> {
    // Up to 19 digits always fit into a `u64`, so only a 20th digit needs an overflow check.
    let (most, last) = match token.len() {
        0 => return None,
        1..DIGIT_COUNT_MAX => (token, None),
        DIGIT_COUNT_MAX => token.split_last().map(|(last, most)| (most, Some(last)))?,
        _ => return None,
    };
    let mut value = 0_u64;
    for &byte in most {
        value = value * 10 + digit(byte)?;
    }
    match last {
        None => Some(value),
        Some(&byte) => value.checked_mul(10)?.checked_add(digit(byte)?),
    }
}

#[inline]
fn digit(byte: u8) -> Option<u64> {
    let digit = byte.wrapping_sub(b'0');
    (digit <= 9).then_some(u64::from(digit))
}

/// Parses the delta of `incr` and `decr`. As in memcached, it may have a plus sign, and zero may have either sign.
pub fn delta(token: &[u8]) -> Option<u64> {
    unsigned(token).or_else(|| match token.split_first()? {
        (b'+', digits) => unsigned(digits),
        (b'-', digits) => unsigned(digits).filter(|value| *value == 0),
        _ => None,
    })
}

pub fn unsigned_32(token: &[u8]) -> Option<u32> {
    unsigned(token).and_then(|value| u32::try_from(value).ok())
}

pub fn signed(token: &[u8]) -> Option<i64> {
    match token.strip_prefix(b"-") {
        None => unsigned(token).and_then(|value| i64::try_from(value).ok()),
        Some(digits) => unsigned(digits).and_then(|value| 0_i64.checked_sub_unsigned(value)),
    }
}

/// Expiry of a text storage command. pylibmc and PHP's `memcache` extension send a negative one modulo 2^32, so the
/// last year before that number is negative. Otherwise a session that has expired would stay until 2106.
pub fn store_exptime(token: &[u8]) -> Option<i64> {
    const MODULUS: i64 = 1 << 32;
    const NEGATIVE: Range<i64> = MODULUS - 365 * 86_400..MODULUS;
    let value = signed(token)?;
    Some(if NEGATIVE.contains(&value) {
        value - MODULUS
    } else {
        value
    })
}

/// A decimal fraction such as `0.8`, without exponent.
pub fn fraction(token: &[u8]) -> Option<f64> {
    let plain = |byte: &u8| byte.is_ascii_digit() || *byte == b'.' || *byte == b'-';
    if token.len() > DIGIT_COUNT_MAX || !token.iter().all(plain) {
        return None;
    }
    std::str::from_utf8(token).ok()?.parse().ok()
}

pub fn push(out: &mut Vec<u8>, value: u64) {
    out.extend_from_slice(itoa::Buffer::new().format(value).as_bytes());
}

/// Appends a number and CRLF. The number is usually the size of a small value, so there is a fast path that writes up
/// to four digits and the CRLF with a single 8-byte copy.
#[inline(always)]
pub fn push_line(out: &mut Vec<u8>, value: u32) {
    if value >= 10_000 {
        push(out, u64::from(value));
        out.extend_from_slice(CRLF);
        return;
    }
    // Split the value into its first two and its last two decimal digits, and put each pair into one half of a `u32`.
    // Both halves are then divided by 10 at once, because `n / 10` equals `n * 103 / 1024` for any `n` below 100.
    let halves = (value / 100) | ((value % 100) << 16);
    let tens = ((halves * 103) >> 10) & 0x000f_000f;
    // One digit per byte, with the most significant digit in the lowest byte.
    let word = tens | (halves - tens * 10) << 8;
    let zeros = (word | 1 << 24).trailing_zeros() / 8;
    let digits = word | 0x3030_3030;
    let count = 4 - zeros;
    let line_end = u64::from(u16::from_le_bytes(*b"\r\n"));
    let word = u64::from(digits >> (8 * zeros)) | line_end << (8 * count);
    let end = out.len() + count as usize + CRLF.len();
    out.extend_from_slice(&word.to_le_bytes());
    out.truncate(end);
}

pub fn push_signed(out: &mut Vec<u8>, value: i64) {
    out.extend_from_slice(itoa::Buffer::new().format(value).as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsigned_numbers_are_digits_and_nothing_else() {
        let table: &[(&str, Option<u64>)] = &[
            ("0", Some(0)),
            ("007", Some(7)),
            ("18446744073709551615", Some(u64::MAX)),
            ("18446744073709551616", None),
            ("99999999999999999999", None),
            ("000000000000000000001", None),
            ("", None),
            ("+1", None),
            ("-1", None),
            ("1 ", None),
            ("0x1", None),
            ("3x", None),
            ("\u{b2}", None),
        ];
        for (token, value) in table {
            assert_eq!(unsigned(token.as_bytes()), *value, "{token}");
        }
        assert_eq!(unsigned_32(b"4294967295"), Some(u32::MAX));
        assert_eq!(unsigned_32(b"4294967296"), None);
    }

    #[test]
    fn amounts_can_have_a_sign_that_does_not_change_them() {
        for (token, value) in [
            ("7", 7),
            ("+1", 1),
            ("-0", 0),
            ("+18446744073709551615", u64::MAX),
        ] {
            assert_eq!(delta(token.as_bytes()), Some(value), "{token}");
        }
        for token in [
            "",
            "+",
            "-",
            "-1",
            "++1",
            "+-1",
            "+0x1",
            "+18446744073709551616",
        ] {
            assert_eq!(delta(token.as_bytes()), None, "{token}");
        }
    }

    #[test]
    fn signed_numbers_reach_both_ends() {
        assert_eq!(signed(b"-9223372036854775808"), Some(i64::MIN));
        assert_eq!(signed(b"9223372036854775807"), Some(i64::MAX));
        assert_eq!(signed(b"9223372036854775808"), None);
        assert_eq!(signed(b"-"), None);
        assert_eq!(signed(b"--1"), None);
    }

    #[test]
    fn storage_commands_read_only_the_year_before_2_to_the_32_as_negative() {
        let table: &[(&str, Option<i64>)] = &[
            ("-1", Some(-1)),
            ("2147483648", Some(2_147_483_648)),
            ("-2147483649", Some(-2_147_483_649)),
            ("4263431295", Some(4_263_431_295)),
            ("4263431296", Some(-31_536_000)),
            ("4294967236", Some(-60)),
            ("4294967295", Some(-1)),
            ("4294967296", Some(4_294_967_296)),
            ("9223372036854775807", Some(i64::MAX)),
            ("9223372036854775808", None),
            ("zz", None),
            ("", None),
            ("-", None),
        ];
        for (token, value) in table {
            assert_eq!(store_exptime(token.as_bytes()), *value, "{token}");
        }
    }

    #[test]
    fn fractions_have_no_exponent_and_no_name() {
        assert_eq!(fraction(b"0.8"), Some(0.8));
        assert_eq!(fraction(b"2"), Some(2.0));
        assert_eq!(fraction(b"1e9"), None);
        assert_eq!(fraction(b"inf"), None);
        assert_eq!(fraction(b"NaN"), None);
        assert_eq!(fraction(b""), None);
    }

    #[test]
    fn a_number_and_its_line_end_are_written_together() {
        for value in (0..10_100).chain([99_999, u32::MAX]) {
            let mut out = b"x".to_vec();
            push_line(&mut out, value);
            assert_eq!(out, format!("x{value}\r\n").as_bytes());
        }
    }

    #[test]
    fn numbers_round_trip() {
        for value in [0, 1, 9, 10, 99, 100, 12_345, u64::MAX] {
            let mut out = Vec::new();
            push(&mut out, value);
            assert_eq!(unsigned(&out), Some(value));
        }
        let mut out = Vec::new();
        push_signed(&mut out, -1);
        assert_eq!(out, b"-1");
    }
}
