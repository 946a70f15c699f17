//! Trains dictionaries for a bulk load, until its values have no common text left that is worth another one.
//!
//! A running cache has a dictionary for each kind of value that it has seen, so a load needs several as well. Each
//! round samples the stored values, selects those with text that is missing (`gaps.rs`), and trains a dictionary on
//! them. The load then compresses each value with the best of the active dictionaries.

use std::sync::Arc;

use larder_base::time::Now;

use super::adoption::adds_enough;
use super::gaps::GapSearch;
use super::renewal::Renewal;
use super::sampling::{Population, SampleLimits};
use super::training::DictionaryTrainer;
use crate::Store;
use crate::compress::codec::lz4::Dictionary;
use crate::compress::state::NumberedDictionary;
use crate::progress::Progress;

/// A round samples the values in this many steps of `SAMPLE_STEP` each.
const SAMPLE_STEPS: u32 = 16;

const SAMPLE_STEP: SampleLimits = SampleLimits {
    count: usize::MAX,
    size: 256 << 10,
    steps: 500,
};

/// A kind of value that has just begun to arrive is rare among all values, but common among the recent ones.
const POPULATIONS: [Population; 2] = [Population::All, Population::Recent];

/// The state of the round in progress.
#[derive(Debug)]
pub(super) enum BulkTraining {
    Sampling { search: GapSearch, step: u32 },
    Counting(DictionaryTrainer),
}

impl Default for BulkTraining {
    fn default() -> Self {
        Self::Sampling {
            search: GapSearch::default(),
            step: 0,
        }
    }
}

impl Store {
    /// Runs one step, which takes a few milliseconds. The work is done after a round that adds no dictionary.
    pub(crate) fn train_for_bulk_load(&self, now: Now) -> Progress {
        let mut renewal = self.compression.renewal.lock();
        if !self.uses_dictionaries() {
            return Progress::Done;
        }
        self.reset_dictionary_after_flush(&mut renewal, now);
        renewal.bulk_training = match std::mem::take(&mut renewal.bulk_training) {
            BulkTraining::Sampling { mut search, step } if step < SAMPLE_STEPS => {
                let population = POPULATIONS[step as usize % POPULATIONS.len()];
                let add = |key, value: Vec<u8>| search.add(key, &value);
                self.visit_sample(population, SAMPLE_STEP, &mut renewal.random, now, add);
                BulkTraining::Sampling {
                    search,
                    step: step + 1,
                }
            }
            BulkTraining::Sampling { search, .. } => {
                let active = self.compression.active();
                let values =
                    search.select(active.dictionaries(), |key| self.sample_again(key, now));
                BulkTraining::Counting(DictionaryTrainer::new(values))
            }
            BulkTraining::Counting(mut trainer) => {
                if !trainer.count_part().has_more() {
                    let is_added = self.try_add_dictionary(trainer.dictionary(), &mut renewal, now);
                    return Progress::more_if(is_added);
                }
                BulkTraining::Counting(trainer)
            }
        };
        Progress::More
    }

    /// Activates a dictionary if it saves enough beside the active ones. Returns whether it did.
    fn try_add_dictionary(&self, dictionary: Dictionary, renewal: &mut Renewal, now: Now) -> bool {
        let Some(number) = self.slot_for_load() else {
            return false;
        };
        let active = self.compression.active();
        let is_useful = POPULATIONS.into_iter().any(|population| {
            let trials = self.trial_sample(population, &mut renewal.random, now);
            trials.is_some_and(|trials| adds_enough(&dictionary, &active, &trials))
        });
        if is_useful {
            self.add_for_load(&Arc::new(NumberedDictionary { number, dictionary }));
        }
        is_useful
    }
}
