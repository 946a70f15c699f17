//! The dirty keys in a saved state, which is written and read as a stream so that they are never in memory twice.

use std::convert::Infallible;
use std::fmt;
use std::sync::Arc;

use larder_base::limits::KEY_SIZE_MAX;
use postcard::UnexpectedEnd;
use serde::de::{DeserializeOwned, SeqAccess, Visitor};
use serde::ser::SerializeSeq;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::dirty::{Change, Stripes};
use super::packed::PackedMap;
use super::routing::LinkId;

/// Loaded keys are kept in parts of this many bytes, each of which is freed once its keys are in the dirty sets.
const PART_SIZE: usize = 128 << 10;

/// Serialized like a `Vec<(Vec<u8>, Change)>`.
#[derive(Clone, Debug)]
pub(super) enum SavedKeys {
    /// The dirty set of a link, or the unrouted one, of a node that has stopped.
    InStripes(Arc<Stripes>, Option<LinkId>),
    Loaded(Vec<Arc<PackedMap<1>>>),
}

impl Default for SavedKeys {
    fn default() -> Self {
        Self::Loaded(Vec::new())
    }
}

impl SavedKeys {
    pub(super) fn len(&self) -> usize {
        match self {
            Self::InStripes(stripes, link) => stripes
                .each()
                .map(|mut it| it.set_or_unrouted(*link).len())
                .sum(),
            Self::Loaded(parts) => parts.iter().map(|part| part.len()).sum(),
        }
    }

    pub(super) fn drain(self, mut visit: impl FnMut(&[u8], Change)) {
        match self {
            Self::InStripes(stripes, link) => {
                for mut stripe in stripes.each() {
                    for (key, change) in stripe.set_or_unrouted(link).iter() {
                        visit(key, change);
                    }
                }
            }
            Self::Loaded(parts) => {
                for part in parts {
                    for (key, [change]) in part.iter() {
                        visit(key, Change::unpack(change));
                    }
                }
            }
        }
    }
}

impl FromIterator<(Vec<u8>, Change)> for SavedKeys {
    fn from_iter<I: IntoIterator<Item = (Vec<u8>, Change)>>(keys: I) -> Self {
        let mut parts = Vec::new();
        let mut part = PackedMap::default();
        for (key, change) in keys
            .into_iter()
            .filter(|(key, _)| key.len() <= KEY_SIZE_MAX)
        {
            part.upsert(&key, |_| [change as u8]);
            if part.memory() >= PART_SIZE {
                parts.push(Arc::new(std::mem::take(&mut part)));
            }
        }
        parts.push(Arc::new(part));
        Self::Loaded(parts)
    }
}

impl Serialize for SavedKeys {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let mut list = to.serialize_seq(Some(self.len()))?;
        let mut result = Ok(());
        self.clone().drain(|key, change| {
            if result.is_ok() {
                result = list.serialize_element(&(key, change));
            }
        });
        result?;
        list.end()
    }
}

impl<'d> Deserialize<'d> for SavedKeys {
    fn deserialize<D: Deserializer<'d>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_seq(KeysVisitor)
    }
}

struct KeysVisitor;

impl<'d> Visitor<'d> for KeysVisitor {
    type Value = SavedKeys;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list of dirty keys")
    }

    fn visit_seq<A: SeqAccess<'d>>(self, mut list: A) -> Result<SavedKeys, A::Error> {
        std::iter::from_fn(|| list.next_element().transpose()).collect()
    }
}

/// Deserializes the next value of a stream. It must contain no strings or floats, which postcard would borrow.
pub(super) fn read<T: DeserializeOwned>(bytes: &mut impl Iterator<Item = u8>) -> Option<T> {
    T::deserialize(&mut postcard::Deserializer::from_flavor(Stream(bytes))).ok()
}

struct Stream<'d, I>(&'d mut I);

impl<'d, I: Iterator<Item = u8>> postcard::de_flavors::Flavor<'d> for Stream<'d, I> {
    type Remainder = ();
    type PopError = UnexpectedEnd;
    type FinalizeError = Infallible;

    fn pop(&mut self) -> Result<u8, UnexpectedEnd> {
        self.0.next().ok_or(UnexpectedEnd)
    }

    fn try_take_n(&mut self, _: usize) -> Result<&'d [u8], UnexpectedEnd> {
        Err(UnexpectedEnd)
    }

    fn finalize(self) -> Result<(), Infallible> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_format_is_that_of_earlier_releases() {
        let changes = [Change::Touched, Change::Stored, Change::Deleted];
        let entry = |number: usize| (format!("{number:0250}").into_bytes(), changes[number % 3]);
        let list: Vec<_> = (0..2000).map(entry).collect();
        let bytes = postcard::to_vec(&list).unwrap();
        let keys: SavedKeys = read(&mut bytes.iter().copied()).unwrap();
        let mut written: Vec<(Vec<u8>, Change)> =
            postcard::from_bytes(&postcard::to_vec(&keys).unwrap()).unwrap();
        written.sort_by(|one, other| one.0.cmp(&other.0));
        assert_eq!(written, list);
        assert!(read::<SavedKeys>(&mut bytes.into_iter().take(1000)).is_none());
    }
}
