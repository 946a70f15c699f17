//! Checks that a rule names the right client library, by watching whether writes arrive on the predicted primary.
//!
//! With the wrong library, the supposed failover node may hold the only item for a key, and would drop it as a stale
//! replica. Two nodes therefore start replicating only after the rule has been proven.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

/// How many distinct keys clients must write on the predicted primary before a `--copies` rule counts as proven,
/// meaning that it names the right client library. With two nodes, a wrong library passes by chance in one of 400,000
/// startups.
pub const PROOF_KEY_COUNT: i8 = 20;

/// One key written to the wrong node cancels out this many keys written to their primary.
const MISPLACED_WEIGHT: i8 = 4;

/// The score rises with writes on the predicted primary and falls with writes elsewhere. It is clamped to plus or minus
/// this value, so that it recovers quickly after the clients switch to another library.
const SCORE_MAX: i8 = 100;

#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) enum Verdict {
    Misplaced,
    Unknown,
    Proven,
}

#[derive(Debug, Default)]
pub(super) struct Evidence {
    score: i8,
    /// Hashes of the most recent keys. Repeated writes to the same key are not new evidence.
    seen: VecDeque<u32>,
}

impl Evidence {
    /// Records that a client has written a key on this node.
    pub(super) fn note(&mut self, key: &[u8], is_owner: bool) {
        let hash = crc32fast::hash(key);
        if self.seen.contains(&hash) {
            return;
        }
        self.seen
            .truncate(2 * PROOF_KEY_COUNT.unsigned_abs() as usize);
        self.seen.push_front(hash);
        let score = self.score + if is_owner { 1 } else { -MISPLACED_WEIGHT };
        self.score = score.clamp(-SCORE_MAX, SCORE_MAX);
    }

    /// Accepts a peer's conclusion that the rule names the right client library, unless this node has already reached a
    /// verdict of its own.
    pub(super) fn adopt_proof(&mut self) {
        if self.verdict() == Verdict::Unknown {
            self.score = self.score.max(PROOF_KEY_COUNT);
        }
    }

    pub(super) fn verdict(&self) -> Verdict {
        if self.score >= PROOF_KEY_COUNT {
            Verdict::Proven
        } else if self.score <= -PROOF_KEY_COUNT {
            Verdict::Misplaced
        } else {
            Verdict::Unknown
        }
    }
}

#[cfg(test)]
mod tests {
    use larder_base::util::random::Random;

    use super::*;

    #[test]
    fn only_different_keys_on_their_owner_prove_the_name() {
        let mut evidence = Evidence::default();
        for number in 0..1000_u32 {
            evidence.note(&(number % 19).to_le_bytes(), true);
        }
        assert_eq!(evidence.verdict(), Verdict::Unknown);
        evidence.note(b"another", true);
        assert_eq!(evidence.verdict(), Verdict::Proven);
    }

    #[test]
    fn a_wrong_name_is_never_proven_although_half_of_the_keys_fit() {
        for seed in 0..20 {
            let (mut evidence, mut random) = (Evidence::default(), Random::new(seed));
            for number in 0..20_000_u32 {
                evidence.note(&number.to_le_bytes(), random.below(2) == 0);
                assert_ne!(evidence.verdict(), Verdict::Proven);
            }
            assert_eq!(evidence.verdict(), Verdict::Misplaced);
        }
    }
}
