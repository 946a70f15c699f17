//! Self-describing keys and values.
//!
//! A value repeats its key, version and size, and each block starts with its position. So values of other keys, and
//! torn or shifted values, are detected without knowing the expected value. A document has the same header once,
//! followed by text that the header selects from the corpus.
//!
//! Repeated text takes almost no memory once it is compressed, so odd versions have noise after their first two blocks.

use super::corpus;

/// Distance between two positions in a value, in bytes.
const BLOCK_SIZE: usize = 2048;

/// Minimum size of an appended part, in bytes: its header must fit.
const APPENDED_SIZE_MIN: usize = 48;

/// The same for documents, whose owners have short numbers.
const DOCUMENT_SIZE_MIN: usize = 32;

/// Sizes of padded numbers, in bytes: from too short for compression to too long for a dictionary.
const PADDED_SIZES: [usize; 13] = [
    20, 48, 64, 90, 120, 160, 200, 280, 400, 600, 1000, 3072, 3073,
];

/// Shared numbers modulo this are the number of their key.
const NUMBER_STEP: u64 = 1_000_000;

/// Kind of values under a key.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub(super) enum KeyKind {
    /// Replaced as a whole.
    Plain,
    /// Used with append and prepend.
    Appended,
    /// Used with incr and decr.
    Number,
    /// Realistic text, used with all storage commands.
    Document,
    /// Used with incr and decr. Spaces or zeros make the value long enough to be compressed.
    PaddedNumber,
}

impl KeyKind {
    pub(super) fn is_number(self) -> bool {
        matches!(self, Self::Number | Self::PaddedNumber)
    }
}

/// A key. Private keys have the number of their connection as owner, shared keys 0.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub(super) struct Key {
    pub(super) kind: KeyKind,
    pub(super) owner: u32,
    pub(super) number: u32,
}

impl Key {
    pub(super) fn is_shared(&self) -> bool {
        self.owner == 0
    }

    fn tag(&self) -> String {
        let prefix = match self.kind {
            KeyKind::Plain => 'p',
            KeyKind::Appended => 'j',
            KeyKind::Number => 'n',
            KeyKind::Document => 'd',
            KeyKind::PaddedNumber => 'z',
        };
        format!("{prefix}{}.{}_", self.owner, self.number)
    }

    /// The key on the wire. Its length depends on its number.
    pub(super) fn name(&self) -> String {
        let tag = self.tag();
        let size = [0, 0, 0, 20, 33, 64, 130, 250][self.number as usize % 8].max(tag.len());
        let mut name = tag.repeat(size / tag.len() + 1);
        name.truncate(size);
        name
    }

    /// Parses a key. `None` if no client uses it.
    pub(super) fn read(name: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(name).ok()?;
        let (tag, _) = text.split_once('_')?;
        let kind = match tag.as_bytes().first()? {
            b'p' => KeyKind::Plain,
            b'j' => KeyKind::Appended,
            b'n' => KeyKind::Number,
            b'd' => KeyKind::Document,
            b'z' => KeyKind::PaddedNumber,
            _ => return None,
        };
        let (owner, number) = tag[1..].split_once('.')?;
        let key = Self {
            kind,
            owner: owner.parse().ok()?,
            number: number.parse().ok()?,
        };
        (key.name() == text).then_some(key)
    }

    pub(super) fn flags(&self, size: usize) -> u32 {
        let mix = (self.number + 7 * self.owner + 1).wrapping_mul(0x9e37_79b9);
        match self.kind {
            KeyKind::Plain if size.is_multiple_of(2) => 0,
            KeyKind::Plain => mix,
            _ if self.number.is_multiple_of(2) => 0,
            _ => mix,
        }
    }

    /// Checks client flags. An item that a miss created has none.
    pub(super) fn check_flags(&self, flags: u32, size: usize) -> Result<(), String> {
        let wanted = self.flags(size);
        let may_lack = self.kind != KeyKind::Plain || size == 0;
        if flags == wanted || (may_lack && flags == 0) {
            Ok(())
        } else {
            Err(format!("client flags {flags} instead of {wanted}"))
        }
    }

    /// Size of the value that a client stores for this number.
    fn number_size(&self, number: u64) -> usize {
        match self.kind {
            KeyKind::PaddedNumber => PADDED_SIZES[self.number as usize % PADDED_SIZES.len()],
            _ => number.to_string().len(),
        }
    }

    /// An initial number for this key.
    pub(super) fn first_number(&self, random: u64) -> u64 {
        if self.is_shared() {
            (random % (1 << 40) + (1 << 40)) * NUMBER_STEP + u64::from(self.number)
        } else {
            random
        }
    }

    /// A delta for incr and decr of this key.
    pub(super) fn delta(&self, random: u64) -> u64 {
        if self.is_shared() {
            random % 1000 * NUMBER_STEP
        } else {
            random
        }
    }
}

/// The part of a value that one request stored.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct Part {
    pub(super) version: u32,
    pub(super) size: usize,
}

impl Part {
    pub(super) fn new(key: &Key, version: u32, size: usize) -> Self {
        let min = match key.kind {
            KeyKind::Appended => APPENDED_SIZE_MIN,
            KeyKind::Document => DOCUMENT_SIZE_MIN,
            _ => 0,
        };
        let size = size.max(min);
        Self { version, size }
    }

    fn header(&self, key: &Key) -> String {
        format!("{}{}:{};", key.tag(), self.version, self.size)
    }

    /// The header and the text of a document.
    fn document(&self, key: &Key) -> (String, &'static [u8]) {
        let header = self.header(key);
        let seed = u64::from(key.owner) << 32 | u64::from(self.version);
        let text = corpus::text(seed, self.size.saturating_sub(header.len()));
        (header, text)
    }

    /// The repeated text, long enough to start a block at any offset of the unit.
    fn text(&self, key: &Key) -> Text {
        let unit = self.header(key);
        Text {
            bytes: unit.repeat(BLOCK_SIZE / unit.len() + 2).into_bytes(),
            unit_size: unit.len(),
            noise_offset: (self.version % 2 == 1).then(|| {
                self.version as usize + 7919 * key.number as usize + 31 * key.owner as usize
            }),
        }
    }

    fn write(&self, key: &Key, out: &mut Vec<u8>) {
        if key.kind == KeyKind::Document {
            let (header, text) = self.document(key);
            out.extend_from_slice(header.as_bytes());
            out.extend_from_slice(text);
            return;
        }
        let text = self.text(key);
        for at in (0..self.size).step_by(BLOCK_SIZE) {
            text.write_block(at, self.size, out);
        }
    }

    /// Position of the first wrong byte.
    fn difference(&self, key: &Key, bytes: &[u8]) -> Option<usize> {
        if key.kind == KeyKind::Document {
            let (header, text) = self.document(key);
            let expected = [header.as_bytes(), text].concat();
            let is_right = expected.len() == self.size && bytes.starts_with(&expected);
            return (!is_right).then(|| common_size(bytes, &expected));
        }
        let text = self.text(key);
        let mut block = Vec::with_capacity(BLOCK_SIZE);
        for at in (0..self.size).step_by(BLOCK_SIZE) {
            block.clear();
            text.write_block(at, self.size, &mut block);
            let there = bytes.get(at..).unwrap_or(b"");
            if !there.starts_with(&block) {
                return Some(at + common_size(there, &block));
            }
        }
        None
    }
}

/// Length of the common prefix.
fn common_size(left: &[u8], right: &[u8]) -> usize {
    left.iter().zip(right).take_while(|(a, b)| a == b).count()
}

struct Text {
    bytes: Vec<u8>,
    unit_size: usize,
    /// Selects the noise of a value that does not shrink.
    noise_offset: Option<usize>,
}

impl Text {
    /// Appends the block at position `at` of a value of this size.
    fn write_block(&self, at: usize, size: usize, out: &mut Vec<u8>) {
        let (from, begin) = (out.len(), at % self.unit_size);
        let size = BLOCK_SIZE.min(size - at);
        out.extend_from_slice(match self.noise_offset {
            Some(offset) if at >= 2 * BLOCK_SIZE => corpus::noise(offset + at, size),
            _ => &self.bytes[begin..begin + size],
        });
        let position = (at as u64).to_be_bytes();
        if at > 0 && size > position.len() {
            out[from..from + position.len()].copy_from_slice(&position);
        }
    }
}

#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum Content {
    Parts(Vec<Part>),
    Number(u64),
}

impl Content {
    pub(super) const EMPTY: Self = Self::Parts(Vec::new());

    pub(super) fn write(&self, key: &Key, out: &mut Vec<u8>) {
        match self {
            Self::Parts(parts) => parts.iter().for_each(|part| part.write(key, out)),
            Self::Number(number) => {
                let digits = number.to_string();
                let end = out.len() + key.number_size(*number);
                // Odd numbers have leading zeros, even numbers trailing spaces.
                if number % 2 == 1 {
                    out.resize(end - digits.len(), b'0');
                }
                out.extend_from_slice(digits.as_bytes());
                out.resize(end, b' ');
            }
        }
    }

    pub(super) fn size(&self, key: &Key) -> usize {
        match self {
            Self::Parts(parts) => parts.iter().map(|part| part.size).sum(),
            Self::Number(number) => key.number_size(*number),
        }
    }

    /// Compares with a received value. Numbers may have trailing spaces.
    pub(super) fn is(&self, key: &Key, value: &[u8]) -> bool {
        match self {
            Self::Parts(parts) => {
                let mut rest = value;
                self.size(key) == value.len()
                    && parts.iter().all(|part| {
                        let (bytes, next) = rest.split_at(part.size);
                        rest = next;
                        part.difference(key, bytes).is_none()
                    })
            }
            Self::Number(number) => number_in(value) == Some(*number),
        }
    }

    /// The value after an append or prepend.
    pub(super) fn appended(&self, added: &Self, before: bool) -> Self {
        match (self, added) {
            (Self::Parts(old), Self::Parts(new)) if before => {
                Self::Parts([new.as_slice(), old].concat())
            }
            (Self::Parts(old), Self::Parts(new)) => Self::Parts([old.as_slice(), new].concat()),
            _ => unreachable!("numbers are not joined"),
        }
    }
}

/// Parses a number, which may be padded with leading zeros or trailing spaces.
pub(super) fn number_in(value: &[u8]) -> Option<u64> {
    std::str::from_utf8(value)
        .ok()?
        .trim_end_matches(' ')
        .parse()
        .ok()
}

/// Parses a value. Fails if no client can have stored it under this key.
pub(super) fn read(key: &Key, value: &[u8]) -> Result<Content, String> {
    if key.kind.is_number() {
        return match number_in(value) {
            Some(number) if !key.is_shared() => Ok(Content::Number(number)),
            Some(number) if number % NUMBER_STEP == u64::from(key.number) => {
                Ok(Content::Number(number))
            }
            None if value.is_empty() => Ok(Content::EMPTY),
            _ => Err("a number of another key".to_owned()),
        };
    }
    let tag = key.tag();
    let mut parts = Vec::new();
    let mut at = 0;
    while at < value.len() {
        let rest = &value[at..];
        let Some(part) = parse_header(&tag, rest) else {
            let common = rest.len().min(tag.len());
            // A value shorter than its header.
            if at == 0
                && rest.len() < APPENDED_SIZE_MIN
                && rest[..common] == tag.as_bytes()[..common]
            {
                let size = rest.len();
                return Ok(Content::Parts(vec![Part { version: 0, size }]));
            }
            return Err(format!("no value of this key starts at byte {at}"));
        };
        if let Some(same) = part.difference(key, rest) {
            let there = &rest[same..rest.len().min(same + 60)];
            let there = there.escape_ascii();
            return Err(format!(
                "{part:?} differs from byte {same} on, at {} of {}: {there}",
                at + same,
                value.len()
            ));
        }
        at += part.size;
        parts.push(part);
    }
    Ok(Content::Parts(parts))
}

/// Parses the header of a part.
fn parse_header(tag: &str, bytes: &[u8]) -> Option<Part> {
    let rest = bytes.strip_prefix(tag.as_bytes())?;
    let end = rest
        .iter()
        .take(APPENDED_SIZE_MIN)
        .position(|&byte| byte == b';')?;
    let text = std::str::from_utf8(&rest[..end]).ok()?;
    let (version, size) = text.split_once(':')?;
    Some(Part {
        version: version.parse().ok()?,
        size: size.parse().ok()?,
    })
}
