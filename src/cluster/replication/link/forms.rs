//! While a scan runs, compressed values travel as they are stored, with the dictionaries that they need.
//!
//! Each direction of a link has a list of dictionaries, to which a batch can add. A value names its position there.
//!
//! **Invariant:** the sender's list is a prefix of the receiver's. The sender therefore empties its list unless the
//! previous batch has been acknowledged, or must be applied before the next one (`window.rs`).

use super::Context;
use crate::replication::items::{Dictionary, Form, Stored, Value};
use crate::replication::message::{Batch, Forms, Text};

/// The longest list. A store has no room for more dictionaries, so the links of a sender share this number. The
/// receiver cannot check that share, because the two may have different numbers of rules.
const DICTIONARY_COUNT_MAX: usize = 16;

/// A compressed value counts at least this fraction of its plain size toward its batch, because the peer may have to
/// decompress all of them at once.
const PLAIN_SHARE: usize = 8;

const PLAIN: u8 = 0;
const LEFT_PLAIN: u8 = 1;
const COMPRESSED_ALONE: u8 = 2;
const FIRST_DICTIONARY: u8 = 3;

/// The list of one end of a link.
#[derive(Debug, Default)]
pub(super) struct Dictionaries(Vec<Dictionary>);

/// Reads the values of one batch.
#[derive(Debug)]
pub(super) struct FormWriter {
    dictionaries: Dictionaries,
    texts: Vec<Text>,
}

impl FormWriter {
    /// `dictionaries` are those that the peer has.
    pub(super) const fn new(dictionaries: Dictionaries) -> Self {
        Self {
            dictionaries,
            texts: Vec::new(),
        }
    }

    /// Adds what the value counts toward its batch besides its data to `batch_size`.
    pub(super) fn read<C: Clone + Default + Eq>(
        &mut self,
        key: &[u8],
        batch_size: &mut usize,
        cx: &Context<'_, C>,
    ) -> Option<Stored> {
        let mut stored = cx.items.read_stored(key)?;
        let known = &mut self.dictionaries.0;
        if let Form::Compressed(Some(dictionary)) = &stored.value.form
            && !known.contains(dictionary)
        {
            if known.len() >= DICTIONARY_COUNT_MAX / cx.routing.peering_count() {
                stored.value = cx.items.read(key)?;
                return Some(stored);
            }
            let text = cx.items.dictionary_text(dictionary);
            *batch_size += text.len();
            self.texts.push(Text(text));
            known.push(dictionary.clone());
        }
        *batch_size += (stored.plain_size / PLAIN_SHARE).saturating_sub(stored.value.data.len());
        Some(stored)
    }

    /// Returns what must travel with the batch, and the list that the peer has afterward.
    pub(super) fn finish(self, batch: &Batch) -> (Forms, Dictionaries) {
        let known = &self.dictionaries.0;
        let code = |value: &Value| match &value.form {
            Form::Plain => PLAIN,
            Form::LeftPlain => LEFT_PLAIN,
            Form::Compressed(None) => COMPRESSED_ALONE,
            Form::Compressed(Some(dictionary)) => (FIRST_DICTIONARY..)
                .zip(known)
                .find_map(|(code, it)| (it == dictionary).then_some(code))
                .expect("reading the value has added it"),
        };
        let forms = Forms {
            kept_count: known.len() - self.texts.len(),
            codes: batch.values().map(code).collect(),
            texts: self.texts,
        };
        (forms, self.dictionaries)
    }
}

impl Dictionaries {
    pub(super) const NONE: Self = Self(Vec::new());

    /// Gives the values of a batch their forms. Must be called for each batch that is applied, and for no other.
    pub(super) fn receive<C: Clone + Default + Eq>(
        &mut self,
        forms: Option<Forms>,
        batch: &mut Batch,
        cx: &Context<'_, C>,
    ) {
        let forms = forms.unwrap_or_default();
        self.0.truncate(forms.kept_count);
        // A wrong dictionary would yield text of other values, whereas a missing one makes the value invalid.
        if self.0.len() == forms.kept_count {
            let room = DICTIONARY_COUNT_MAX - self.0.len();
            let texts = forms.texts.iter().take(room);
            self.0
                .extend(texts.map(|Text(text)| cx.items.adopt_dictionary(text)));
        }
        for (value, code) in batch.values_mut().zip(forms.codes) {
            value.form = match code {
                PLAIN => Form::Plain,
                LEFT_PLAIN => Form::LeftPlain,
                COMPRESSED_ALONE => Form::Compressed(None),
                _ => Form::Compressed(self.0.get(usize::from(code - FIRST_DICTIONARY)).cloned()),
            };
        }
    }
}
