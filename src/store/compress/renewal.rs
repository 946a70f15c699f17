//! Decides when a dictionary is trained, and whether it replaces the current one. Start reading at
//! [`Store::renew_dictionary`].

use std::sync::Arc;

use super::lz4::Dictionary;
use super::sampling::TRIAL_COUNT;
use super::state::{DICTIONARY_COUNT, NumberedDictionary, total_compressed_size};
use super::training::DictionaryTrainer;
use crate::store::Store;
use crate::store::api::DumpCursor;
use crate::store::progress::Progress;
use crate::store::uptime::Uptime;
use crate::time::Now;

/// Total size of the values that are sampled to train a dictionary, in bytes.
const SAMPLED_SIZE: usize = 384 << 10;

/// Seconds after a successful training until the next dictionary is trained and compared with the current one.
const RENEWAL_S: u32 = 300;

/// Longest backoff between two attempts to train a dictionary, in seconds.
const TRAINING_BACKOFF_MAX_S: u32 = 600;

/// Longest backoff while the store has too few values to sample, in seconds.
const FIRST_PAUSE_MAX_S: u32 = 8;

/// How much a new dictionary must save to be adopted. The baseline is the current dictionary, or the uncompressed size
/// if there is none.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(in crate::store) enum Adoption {
    /// Values shrink by another 3%.
    IfBetter,
    /// Values shrink by another 20%.
    IfMuchBetter,
}

/// Result of trying out a newly trained dictionary.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Trial {
    /// The dictionary is now the current one. If compression is off, its gain has been estimated instead.
    Succeeded,
    /// The dictionary is not worth its memory, or no slot is free for it yet.
    Rejected,
    /// The store has too few values to train or judge a dictionary.
    TooFewValues,
}

/// State of the periodic retraining of the dictionary.
#[derive(Debug, Default)]
pub(super) struct Renewal {
    checked_at: Uptime,
    /// Time of the next attempt.
    pub(super) next_at: Uptime,
    /// Delay before the next attempt. Doubles with each failure.
    pause_s: u32,
    /// The write sequence number recorded by the most recent `flush_all` that training has seen. It is compared with
    /// the store's to detect a new flush.
    flushes: u64,
    random: u64,
    /// The training in progress for the next dictionary.
    text: Option<DictionaryTrainer>,
    /// The training in progress for a bulk load, which does not wait for maintenance.
    bulk_trainer: Option<DictionaryTrainer>,
    /// The dictionary whose items are being decompressed to free its slot, and the position of that scan.
    emptied: Option<(usize, DumpCursor)>,
    /// Estimated number of items that would fit with compression, as a percentage of the current count.
    pub(super) gain: Option<u64>,
}

impl Store {
    /// Trains a new dictionary, and adopts it if it saves enough compared with the current one or with no compression.
    /// Call it often: the work is split into short steps so that the caller can compress in between.
    ///
    /// After `flush_all` the current dictionary is retired, because it contains text from flushed values.
    pub(crate) fn renew_dictionary(&self, now: Now) -> Progress {
        let mut renewal = self.compression.renewal.lock();
        let is_new_second = renewal.checked_at != now.uptime();
        if !is_new_second && renewal.text.is_none() && renewal.emptied.is_none() {
            return Progress::Done;
        }
        renewal.checked_at = now.uptime();
        self.reset_dictionary_after_flush(&mut renewal, now);
        if let Some((number, cursor)) = &mut renewal.emptied {
            if self.empty_dictionary(*number, cursor, now).has_more() {
                return Progress::More;
            }
            if self.is_unused(*number) {
                renewal.next_at = now.uptime();
            }
            renewal.emptied = None;
            return Progress::Done;
        }
        let trial = match renewal.text.take() {
            None if now.uptime() < renewal.next_at => return Progress::Done,
            None => match self.random_values(usize::MAX, SAMPLED_SIZE, &mut renewal.random, now) {
                Some(values) => {
                    renewal.text = Some(DictionaryTrainer::new(values));
                    return Progress::More;
                }
                None => Trial::TooFewValues,
            },
            Some(mut text) => {
                if text.count_part().has_more() {
                    renewal.text = Some(text);
                    return Progress::More;
                }
                self.try_dictionary(text.dictionary(), Adoption::IfMuchBetter, &mut renewal, now)
            }
        };
        renewal.pause_s = match trial {
            Trial::Succeeded => RENEWAL_S,
            Trial::Rejected => (renewal.pause_s * 2).clamp(1, TRAINING_BACKOFF_MAX_S),
            Trial::TooFewValues if !self.compresses() => (renewal.pause_s * 2).clamp(2, RENEWAL_S),
            Trial::TooFewValues => (renewal.pause_s * 2).clamp(1, FIRST_PAUSE_MAX_S),
        };
        renewal.next_at = now.uptime().plus_s(renewal.pause_s);
        Progress::Done
    }

    /// Runs one step of dictionary training for a bulk load, which takes a few milliseconds. The last step makes the
    /// new dictionary the current one if it is good enough.
    pub(in crate::store) fn train_dictionary(&self, adoption: Adoption, now: Now) -> Progress {
        let mut renewal = self.compression.renewal.lock();
        self.reset_dictionary_after_flush(&mut renewal, now);
        let Some(mut text) = renewal.bulk_trainer.take() else {
            let values = self.random_values(usize::MAX, SAMPLED_SIZE, &mut renewal.random, now);
            renewal.bulk_trainer = values.map(DictionaryTrainer::new);
            return match renewal.bulk_trainer {
                Some(_) => Progress::More,
                None => Progress::Done,
            };
        };
        if text.count_part().has_more() {
            renewal.bulk_trainer = Some(text);
            return Progress::More;
        }
        self.try_dictionary(text.dictionary(), adoption, &mut renewal, now);
        Progress::Done
    }

    /// Makes this the current dictionary if it saves enough. While compression is off, only estimates the gain.
    fn try_dictionary(
        &self,
        dictionary: Dictionary,
        adoption: Adoption,
        renewal: &mut Renewal,
        now: Now,
    ) -> Trial {
        renewal.gain = self.estimate_gain(&dictionary, &mut renewal.random, now);
        if !self.compresses() {
            return match renewal.gain {
                Some(_) => Trial::Succeeded,
                None => Trial::TooFewValues,
            };
        }
        let Some(trials) = self.random_values(TRIAL_COUNT, usize::MAX, &mut renewal.random, now)
        else {
            return Trial::TooFewValues;
        };
        let size = total_compressed_size(&dictionary, &trials);
        let before = match self.compression.current.load().as_ref() {
            Some(current) => total_compressed_size(&current.dictionary, &trials),
            None => trials.iter().map(Vec::len).sum(),
        };
        let size_max = match adoption {
            Adoption::IfBetter => before / 32 * 31,
            Adoption::IfMuchBetter => before / 5 * 4,
        };
        if size > size_max {
            return Trial::Rejected;
        }
        let Some(number) = (0..DICTIONARY_COUNT).find(|number| self.is_free(*number)) else {
            renewal.emptied = Some((self.least_used_dictionary(), DumpCursor::default()));
            return Trial::Rejected;
        };
        let dictionary = Arc::new(NumberedDictionary { number, dictionary });
        self.adopt(dictionary);
        Trial::Succeeded
    }

    /// Drops the current dictionary and any training in progress if there has been a `flush_all`.
    fn reset_dictionary_after_flush(&self, renewal: &mut Renewal, now: Now) {
        let flushes = self.slots[0].inspect().flushes.all();
        if flushes != renewal.flushes {
            *renewal = Renewal {
                flushes,
                checked_at: now.uptime(),
                random: renewal.random,
                ..Renewal::default()
            };
            self.retire_dictionary();
        }
    }
}
