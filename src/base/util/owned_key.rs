//! A copy of a key that one thread hands to another.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// With its length and the enum's tag, an inline key fills five words.
const INLINE_SIZE_MAX: usize = 38;

/// The words that cover an inline key. The last two overlap.
const WORD_OFFSETS: [usize; 5] = [0, 8, 16, 24, INLINE_SIZE_MAX - 8];

/// A byte string that is cloned without an allocation. A short one needs none at all, which matters because a worker
/// creates the key and another thread frees it.
#[derive(Clone)]
pub enum Key {
    Inline(u8, [u8; INLINE_SIZE_MAX]),
    Shared(Arc<[u8]>),
}

impl Key {
    pub const EMPTY: Self = Self::Inline(0, [0; INLINE_SIZE_MAX]);

    #[inline]
    pub fn new(key: &[u8]) -> Self {
        match u8::try_from(key.len()) {
            Ok(size) if key.len() <= INLINE_SIZE_MAX => {
                let mut bytes = [0; INLINE_SIZE_MAX];
                bytes[..key.len()].copy_from_slice(key);
                Self::Inline(size, bytes)
            }
            _ => Self::Shared(key.into()),
        }
    }
}

impl Deref for Key {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match self {
            Self::Inline(size, bytes) => &bytes[..usize::from(*size)],
            Self::Shared(bytes) => bytes,
        }
    }
}

impl Borrow<[u8]> for Key {
    #[inline]
    fn borrow(&self) -> &[u8] {
        self
    }
}

impl Ord for Key {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        // The padding of zeros keeps the order, so inline keys are compared by words. This saves a call of `memcmp`.
        if let (Self::Inline(size, bytes), Self::Inline(other_size, other_bytes)) = (self, other) {
            for at in WORD_OFFSETS {
                let (word, other_word) = (word_at(bytes, at), word_at(other_bytes, at));
                if word != other_word {
                    return word.cmp(&other_word);
                }
            }
            return size.cmp(other_size);
        }
        (**self).cmp(other)
    }
}

#[inline]
fn word_at(bytes: &[u8; INLINE_SIZE_MAX], at: usize) -> u64 {
    u64::from_be_bytes(*bytes[at..].first_chunk().expect("a word within the key"))
}

impl PartialOrd for Key {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Key {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl Eq for Key {}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", self.escape_ascii())
    }
}

impl Serialize for Key {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_bytes(self)
    }
}

impl<'d> Deserialize<'d> for Key {
    fn deserialize<D: Deserializer<'d>>(from: D) -> Result<Self, D::Error> {
        <&[u8]>::deserialize(from).map(Self::new)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_of_any_size_is_ordered_and_encoded_like_its_bytes() {
        for size in 0..300 {
            let bytes = vec![b'k'; size];
            let key = Key::new(&bytes);
            assert_eq!(*key, *bytes);
            assert!(key < Key::new(&[&bytes[..], b"\0"].concat()));
            assert!(key < Key::new(b"l"));
            for at in 0..size {
                let mut lower = vec![b'z'; size];
                lower[..at].fill(b'k');
                lower[at] = b'j';
                assert!(Key::new(&lower) < key);
            }
            let encoded = postcard::to_vec(&bytes).unwrap();
            assert_eq!(postcard::to_vec(&key).unwrap(), encoded);
            assert_eq!(postcard::from_bytes(&encoded), Ok(key));
        }
    }
}
