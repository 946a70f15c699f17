//! Meta protocol: parses flags of command lines and writes reply lines.
//!
//! ```text
//! mg <key> <flag>*                              VA <size> <flag>*\r\n<data>\r\n  HD  EN
//! ms <key> <size> <flag>*\r\n<data>\r\n         HD  NS  EX  NF
//! md <key> <flag>*                              HD  NF  EX
//! ma <key> <flag>*                              HD  VA  NF  EX
//! ```
//!
//! A flag is a letter, optionally followed by a value. All commands share one table of flags and
//! ignore those that they do not use. Replies return flags in the order of the request.

use crate::limits::{META_TOKEN_COUNT_MAX, OPAQUE_SIZE_MAX};
use crate::store::{Arithmetic, Delete, Fetch, FlashValue, GraceRole, Hit, ItemInfo, Put, PutMode};
use crate::time::{Expiry, Now};

use super::error::ProtocolError;
use super::key::{self, DecodedKey};
use super::number;
use super::request::{CommandName, KeyRequest, Operation, ReplyProtocol, ReplyStyle};
use super::tokens::{CRLF, Tokens, space_at};
use super::watch_log::{field, word};

pub const NOOP: &[u8] = b"MN\r\n";

/// Parsed flags.
#[derive(Clone, Copy, Debug, Default)]
struct Options {
    /// A bit for each flag, see [`bit`].
    flags: u64,
    /// The CAS value that the item must have (`C`).
    compare: Option<u64>,
    /// The CAS value to assign to the item (`E`).
    assign_cas: Option<u64>,
    client_flags: Option<u32>,
    initial: u64,
    delta: Option<u64>,
    /// The mode letter (`M`), or zero if the flag has no value.
    mode: Option<u8>,
    /// Create the item on a miss, with this expiry (`N`).
    vivify: Option<Expiry>,
    /// If the item's remaining TTL is below this threshold, one client is told to recompute the value (`R`).
    recache: Option<Expiry>,
    expiry: Option<Expiry>,
}

/// Maps a flag letter to its bit. Every ASCII letter gets a different bit.
const fn bit(letter: u8) -> u64 {
    1 << (letter & 63)
}

const fn bits(letters: &[u8]) -> u64 {
    let mut bits = 0;
    let mut at = 0;
    while at < letters.len() {
        bits |= bit(letters[at]);
        at += 1;
    }
    bits
}

/// Flags that have no value, or whose value is not parsed. `L` and `P` are for proxies, and `p` is a larder extension.
const PLAIN_FLAGS: u64 = bits(b"ILPcfhklpqstuvx");

/// Flags that make an `mg` modify the item.
const CHANGING_FLAGS: u64 = bits(b"ENRT");

/// Flags that need parsing or validation.
const CHECKED_FLAGS: u64 = bits(b"CDEFJMNORTb");

impl Options {
    /// `others` is the number of tokens before the flags.
    #[inline(always)]
    fn parse(
        name: CommandName,
        key: &[u8],
        flags: &[u8],
        others: usize,
        now: Now,
    ) -> Result<Self, ProtocolError> {
        let mut options = Self::default();
        if !key::is_size(key.len()) {
            return Err(ProtocolError::BadFormat);
        }
        // Count the flags only in a long line. Each flag takes at least two bytes including its space, so a short line
        // cannot have too many.
        let count_max = META_TOKEN_COUNT_MAX - others;
        if flags.len() > 2 * count_max && Tokens::new(flags).count() > count_max {
            return Err(ProtocolError::TooManyFlags);
        }
        for (flag, value) in FlagTokens(flags) {
            let bit = bit(flag);
            if !flag.is_ascii_alphabetic() || options.flags & bit != 0 {
                return Err(invalid_flag(flag));
            }
            options.flags |= bit;
            if bit & CHECKED_FLAGS != 0 {
                options.set(name, key, flag, value, now)?;
            } else if bit & PLAIN_FLAGS == 0 {
                return Err(ProtocolError::InvalidFlag);
            }
        }
        Ok(options)
    }

    /// Parses the value of a flag.
    #[inline(never)]
    fn set(
        &mut self,
        name: CommandName,
        key: &[u8],
        flag: u8,
        value: &[u8],
        now: Now,
    ) -> Result<(), ProtocolError> {
        let expiry = || match number::signed(value) {
            Some(exptime) if flag == b'T' && name != CommandName::MetaSet => {
                Ok(Some(Expiry::from_touch(exptime, now)))
            }
            Some(exptime) => Ok(Some(Expiry::from_wire(exptime, now))),
            None => Err(ProtocolError::BadToken),
        };
        let unsigned = || number::unsigned(value);
        match flag {
            b'C' => self.compare = Some(unsigned().ok_or(ProtocolError::BadToken)?),
            b'D' => self.delta = Some(number::delta(value).ok_or(ProtocolError::InvalidDelta)?),
            b'E' => self.assign_cas = Some(unsigned().ok_or(ProtocolError::BadToken)?),
            b'F' => {
                let flags = number::unsigned_32(value).ok_or(ProtocolError::BadFormat)?;
                self.client_flags = Some(flags);
            }
            b'J' => self.initial = number::delta(value).ok_or(ProtocolError::InvalidInitial)?,
            b'M' => self.mode = Some(value.first().copied().unwrap_or(0)),
            b'N' => self.vivify = expiry()?,
            b'O' if value.len() > OPAQUE_SIZE_MAX => return Err(ProtocolError::OpaqueTooLong),
            b'R' => self.recache = expiry()?,
            b'T' => self.expiry = expiry()?,
            b'b' if DecodedKey::decode(key).is_none() => return Err(ProtocolError::KeyDecode),
            _ => {}
        }
        Ok(())
    }

    #[inline(always)]
    const fn has(&self, flag: u8) -> bool {
        self.flags & bit(flag) != 0
    }

    fn put_mode(&self) -> Result<PutMode, ProtocolError> {
        Ok(match self.mode {
            Some(b'A') => PutMode::Append,
            Some(b'E') => PutMode::Add,
            Some(b'P') => PutMode::Prepend,
            Some(b'R') => PutMode::Replace,
            None | Some(b'S') => PutMode::Set,
            Some(_) => return Err(ProtocolError::InvalidSetMode),
        })
    }

    fn decrement(&self) -> Result<bool, ProtocolError> {
        match self.mode {
            None | Some(b'I' | b'+') => Ok(false),
            Some(b'D' | b'-') => Ok(true),
            Some(_) => Err(ProtocolError::InvalidArithmeticMode),
        }
    }

    #[inline(always)]
    fn fetch(&self, now: Now) -> Fetch {
        let changes_nothing = self.has(b'p');
        Fetch {
            touch: self.expiry,
            vivify: self.vivify,
            assign_cas: self.assign_cas,
            // The value of `R` is parsed as an expiry, so it can mean "never expires". Use a threshold of 0 in that
            // case, which never triggers a recache.
            recache_below_s: self.recache.map(|recache| recache.ttl_s(now).unwrap_or(0)),
            no_bump: changes_nothing || self.has(b'u'),
            recache: !changes_nothing,
            in_grace: if changes_nothing {
                GraceRole::None
            } else if self.vivify.is_some() || self.recache.is_some() {
                GraceRole::Recacher
            } else {
                GraceRole::Getter
            },
            client: 0,
            flash_value: if self.has(b'v') {
                FlashValue::NotRead
            } else {
                FlashValue::Unneeded
            },
        }
    }

    #[inline(always)]
    fn put(&self, mode: PutMode) -> Put {
        // An append ignores `T`, so the log and the counters must see the expiry of `N`.
        let (expiry, vivify) = match self.vivify {
            Some(expiry) if mode.appends() => (expiry, Some(expiry)),
            _ => (self.expiry.unwrap_or(Expiry::NEVER), None),
        };
        Put {
            mode,
            client_flags: self.client_flags.unwrap_or(0),
            expiry,
            // `add` stores only if there is no item, so there is no CAS value to compare.
            compare: if mode == PutMode::Add {
                None
            } else {
                self.compare
            },
            assign_cas: self.assign_cas,
            invalidate: self.has(b'I'),
            vivify,
            drop_on_failure: true,
        }
    }
}

#[cold]
const fn invalid_flag(flag: u8) -> ProtocolError {
    match flag {
        b'0'..=b'9' => ProtocolError::InvalidFlag,
        b'A'..=b'Z' | b'a'..=b'z' | 127.. => ProtocolError::DuplicateFlag,
        _ => ProtocolError::BadFormat,
    }
}

/// Splits flags into letter and value.
struct FlagTokens<'a>(&'a [u8]);

impl<'a> Iterator for FlagTokens<'a> {
    type Item = (u8, &'a [u8]);

    #[inline(always)]
    fn next(&mut self) -> Option<(u8, &'a [u8])> {
        while let [b' ', rest @ ..] = self.0 {
            self.0 = rest;
        }
        let (flag, rest) = self.0.split_first()?;
        // Most flags have no value.
        let size = match rest {
            [] | [b' ', ..] => 0,
            _ => space_at(rest),
        };
        let (value, rest) = rest.split_at(size);
        self.0 = rest;
        Some((*flag, value))
    }
}

/// Decodes a meta command. The flags of an `ms` follow the size of its value.
///
/// Inlined: `name` is a constant, so each caller gets only the code of its command.
#[inline(always)]
pub(super) fn decode<'a>(
    name: CommandName,
    key: &'a [u8],
    flags: &'a [u8],
    head_size: u32,
    now: Now,
) -> Result<KeyRequest<'a>, ProtocolError> {
    let others = if name == CommandName::MetaSet { 3 } else { 2 };
    let options = Options::parse(name, key, flags, others, now).map_err(|error| match name {
        // As in memcached, `ma` reports the same error for every bad flag, except for an overlong opaque token.
        CommandName::MetaArithmetic if error != ProtocolError::OpaqueTooLong => {
            ProtocolError::InvalidOrDuplicateFlag
        }
        _ => error,
    })?;
    let operation = match name {
        CommandName::MetaGet if options.has(b'p') && options.flags & CHANGING_FLAGS != 0 => {
            return Err(ProtocolError::ChangingFlag);
        }
        CommandName::MetaGet => Operation::Fetch(options.fetch(now)),
        CommandName::MetaSet => Operation::Put(options.put(options.put_mode()?)),
        CommandName::MetaDelete => Operation::Delete(Delete {
            compare: options.compare,
            invalidate: options.has(b'I'),
            drop_value: options.has(b'x'),
            touch: options.expiry,
            assign_cas: options.assign_cas,
            client_flags: options.client_flags,
        }),
        CommandName::MetaArithmetic => Operation::Arithmetic(Arithmetic {
            delta: options.delta.unwrap_or(1),
            decrement: options.decrement()?,
            compare: options.compare,
            assign_cas: options.assign_cas,
            touch: options.expiry,
            vivify: options.vivify.map(|expiry| (expiry, options.initial)),
        }),
        // `me`
        _ => Operation::Debug,
    };
    Ok(KeyRequest {
        name,
        key,
        base64: options.has(b'b'),
        operation,
        reply: ReplyStyle {
            quiet: options.has(b'q'),
            with_value: options.has(b'v'),
            unless_cas: options.has(b'C'),
            ..ReplyStyle::new(ReplyProtocol::Meta(flags))
        },
        head_size,
        block_size: 0,
    })
}

/// Reply line to an `mg` that found an item.
pub(super) fn push_hit(
    out: &mut Vec<u8>,
    flags: &[u8],
    key: &[u8],
    with_value: bool,
    hit: &Hit<'_>,
    now: Now,
) {
    push_head(out, with_value.then(|| hit.value_size()));
    let fields = |flag, is_touched| match flag {
        b'c' => Some(ReplyField::Number(hit.cas())),
        b'f' => Some(ReplyField::Number(hit.client_flags().into())),
        b'h' => Some(ReplyField::Number(hit.fetched_before().into())),
        b'l' => Some(ReplyField::Number(hit.idle_before_s().into())),
        b's' => Some(ReplyField::Number(hit.value_size().into())),
        b't' if is_touched || hit.created() => Some(ReplyField::Ttl(hit.expiry().ttl_s(now))),
        b't' => Some(ReplyField::Ttl(hit.expiry_before().ttl_s(now))),
        _ => None,
    };
    push_flags(out, flags, key, hit.binary_key(), fields);
    // Clients rely on the order `Z`, `X`, `W`.
    if hit.token_sent() && !hit.won() {
        out.extend_from_slice(b" Z");
    }
    if hit.stale() {
        out.extend_from_slice(b" X");
    }
    if hit.won() {
        out.extend_from_slice(b" W");
    }
    out.extend_from_slice(CRLF);
}

/// Returns the CAS value of the `C` flag.
#[cold]
pub fn compared_cas(flags: &[u8]) -> Option<u64> {
    let mut flags = FlagTokens(flags);
    let (_, value) = flags.find(|(flag, _)| *flag == b'C')?;
    number::unsigned(value)
}

/// Starts a reply: `VA` with the size if a value follows, otherwise `HD`.
pub fn push_head(out: &mut Vec<u8>, value_size: Option<u32>) {
    match value_size {
        Some(size) => {
            out.extend_from_slice(b"VA ");
            number::push(out, u64::from(size));
        }
        None => out.extend_from_slice(b"HD"),
    }
}

/// A flag that a reply returns.
#[derive(Clone, Copy, Debug)]
pub enum ReplyField {
    Number(u64),
    /// `None` if the item never expires.
    Ttl(Option<u32>),
}

/// Appends the flags that the reply returns, in request order. `fields` supplies the value of each flag. Its second
/// argument is true if the flag comes after a `T` (update the TTL) in the request. This matters for `t`, which reports
/// the old TTL before a `T` and the new TTL after it.
#[inline]
pub fn push_flags(
    out: &mut Vec<u8>,
    flags: &[u8],
    key: &[u8],
    binary: bool,
    fields: impl Fn(u8, bool) -> Option<ReplyField>,
) {
    let mut is_touched = false;
    for (flag, value) in FlagTokens(flags) {
        match flag {
            b'O' => {
                out.extend_from_slice(b" O");
                out.extend_from_slice(value);
            }
            b'T' => is_touched = true,
            b'k' => push_key(out, key, binary),
            _ => match fields(flag, is_touched) {
                Some(ReplyField::Number(number)) => {
                    out.extend_from_slice(&[b' ', flag]);
                    number::push(out, number);
                }
                Some(ReplyField::Ttl(None)) => out.extend_from_slice(b" t-1"),
                Some(ReplyField::Ttl(Some(ttl_s))) => {
                    out.extend_from_slice(b" t");
                    number::push(out, u64::from(ttl_s));
                }
                None => {}
            },
        }
    }
}

fn push_key(out: &mut Vec<u8>, key: &[u8], binary: bool) {
    out.extend_from_slice(b" k");
    if binary || is_unprintable(key) {
        key::push_base64(out, key);
        out.extend_from_slice(b" b");
    } else {
        out.extend_from_slice(key);
    }
}

/// Keys stored by binary clients may contain bytes that would break a text line.
fn is_unprintable(key: &[u8]) -> bool {
    key.iter().any(|&b| b <= b' ')
}

/// Reply to an `me` that found an item.
pub(super) fn push_debug(out: &mut Vec<u8>, item: &ItemInfo<'_>, now: Now) {
    out.extend_from_slice(b"ME ");
    if item.binary_key || is_unprintable(item.key) {
        key::push_base64(out, item.key);
    } else {
        out.extend_from_slice(item.key);
    }
    field(out, "exp", item.expiry.ttl_s(now).map_or(-1, i64::from));
    field(out, "la", item.idle_s);
    field(out, "cas", item.cas);
    word(out, "fetch", if item.fetched { "yes" } else { "no" });
    field(out, "cls", item.class);
    field(out, "size", item.size);
    out.extend_from_slice(CRLF);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::testing::NOW;

    fn options(flags: &str) -> Result<Options, ProtocolError> {
        Options::parse(CommandName::MetaGet, b"Zm9v", flags.as_bytes(), 2, NOW)
    }

    #[test]
    fn invalid_flags_have_the_errors_of_memcached() {
        let table: &[(&str, ProtocolError)] = &[
            ("v v", ProtocolError::DuplicateFlag),
            ("\u{e9}", ProtocolError::DuplicateFlag),
            ("y", ProtocolError::InvalidFlag),
            ("-", ProtocolError::BadFormat),
            ("S", ProtocolError::InvalidFlag),
            ("T", ProtocolError::BadToken),
            ("Tx", ProtocolError::BadToken),
            ("N+1", ProtocolError::BadToken),
            ("R0x1", ProtocolError::BadToken),
            ("C-1", ProtocolError::BadToken),
            ("E18446744073709551616", ProtocolError::BadToken),
            ("F", ProtocolError::BadFormat),
            ("F4294967296", ProtocolError::BadFormat),
            ("J", ProtocolError::InvalidInitial),
            ("D", ProtocolError::InvalidDelta),
            (
                "O01234567890123456789012345678901",
                ProtocolError::OpaqueTooLong,
            ),
            (
                "a b c d e f g h i j k l m n o p q r s",
                ProtocolError::TooManyFlags,
            ),
            (
                "b c f h k l s t v q u x I L P O1 T1 N1 R1",
                ProtocolError::TooManyFlags,
            ),
        ];
        for (flags, error) in table {
            assert_eq!(options(flags).err(), Some(*error), "{flags}");
            if *error == ProtocolError::OpaqueTooLong {
                continue;
            }
            assert_eq!(
                decode(
                    CommandName::MetaArithmetic,
                    b"Zm9v",
                    flags.as_bytes(),
                    0,
                    NOW
                )
                .err(),
                Some(ProtocolError::InvalidOrDuplicateFlag),
                "{flags}"
            );
        }
    }

    #[test]
    fn flags_that_a_command_does_not_use_are_accepted() {
        let options = options("v h l t s c f u L P x q").expect("known flags");
        assert!(b"xqvu".iter().all(|flag| options.has(*flag)));
    }

    #[test]
    fn a_read_that_changes_nothing_has_no_flag_that_does() {
        for flags in ["p T1", "N1 p", "p R1", "v p E1"] {
            let error = decode(CommandName::MetaGet, b"k", flags.as_bytes(), 0, NOW).err();
            assert_eq!(error, Some(ProtocolError::ChangingFlag), "{flags}");
        }
        assert!(decode(CommandName::MetaGet, b"k", b"p v f t k c s O1 q C1", 0, NOW).is_ok());
    }

    #[test]
    fn base64_keys_are_decoded_and_limited_by_their_encoded_size() {
        assert!(options("b").expect("base64").has(b'b'));
        let error = |key| decode(CommandName::MetaGet, key, b"b", 0, NOW).err();
        assert_eq!(error(b"Zm9"), Some(ProtocolError::KeyDecode));
        assert_eq!(error(&[b'A'; 252]), Some(ProtocolError::BadFormat));
    }

    #[test]
    fn modes_are_single_capital_letters() {
        let mode = |m: &str| options(m).expect("a mode flag").put_mode();
        assert_eq!(mode("ME"), Ok(PutMode::Add));
        assert_eq!(mode("MAnything"), Ok(PutMode::Append));
        assert_eq!(mode("M"), Err(ProtocolError::InvalidSetMode));
        assert_eq!(mode("Me"), Err(ProtocolError::InvalidSetMode));
        let counting = |m: &str| options(m).expect("a mode flag").decrement();
        assert_eq!(counting("M-"), Ok(true));
        assert_eq!(counting("MI"), Ok(false));
        assert_eq!(counting("MX"), Err(ProtocolError::InvalidArithmeticMode));
    }

    fn replied(flags: &[u8], key: &[u8], binary: bool) -> String {
        let mut out = Vec::new();
        push_flags(
            &mut out,
            flags,
            key,
            binary,
            |flag, is_touched| match flag {
                b's' => Some(ReplyField::Number(2)),
                b't' => Some(ReplyField::Ttl(is_touched.then_some(30))),
                _ => None,
            },
        );
        String::from_utf8(out).expect("text")
    }

    #[test]
    fn a_reply_returns_flags_in_the_order_of_the_request() {
        assert_eq!(
            replied(b"s t T30 t  k Oxy c v", b"foo", false),
            " s2 t-1 t30 kfoo Oxy"
        );
    }

    #[test]
    fn unprintable_keys_are_returned_as_base64() {
        assert_eq!(replied(b"k", b"a\r\nb", false), " kYQ0KYg== b");
        assert_eq!(replied(b"k", b"foo", true), " kZm9v b");
    }
}
