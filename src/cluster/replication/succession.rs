//! Decides which process is the peer, when a replaced host keeps running or returns.
//!
//! The name decides: this node's own link follows it, and so knows which process it leads to. A peer that has restarted
//! may not be reachable by its name yet, so a starting process may also take over from one that has fallen silent.
//!
//! Once a process has taken over, its predecessor is *superseded*. That one has missed changes, and never takes part
//! again, even if the name leads back to it. When it learns this, it stops replicating and refuses its clients.

use std::collections::VecDeque;
use std::time::Duration;

use super::message::Obstacle;
use super::pair::CONTACT_GAP;

/// The number of processes that are remembered besides the current one.
const OTHERS_MAX: usize = 16;

/// A process of the peer, identified by one of its epochs.
#[derive(Clone, Copy, Debug)]
pub(super) struct Process(pub(super) u64);

impl Process {
    /// Every release counts its epochs up from a random 64-bit number, so those of one process are close together.
    const fn is(self, other: Self) -> bool {
        self.0.wrapping_sub(other.0).cast_signed().unsigned_abs() < 1 << 31
    }
}

#[derive(Clone, Copy, Debug)]
enum Standing {
    Waiting { since: Duration },
    Superseded,
}

#[derive(Debug, Default)]
pub(super) struct Succession {
    /// The process whose batch was applied last, and the time of its last request.
    current: Option<(Process, Duration)>,
    others: VecDeque<(Process, Standing)>,
}

impl Succession {
    /// Decides whether a request is answered. `is_serving` says that its sender has clients, and `named` returns the
    /// process that is answering under the peer's name.
    pub(super) fn admit(
        &mut self,
        sender: Process,
        is_serving: bool,
        named: impl FnOnce() -> Option<Process>,
        now: Duration,
    ) -> Result<(), Obstacle> {
        if self.current.is_some_and(|(current, _)| current.is(sender)) {
            self.current = Some((sender, now));
            return Ok(());
        }
        let since = match self.others.iter().find(|(other, _)| other.is(sender)) {
            Some((_, Standing::Superseded)) => return Err(Obstacle::Superseded),
            Some((_, Standing::Waiting { since })) => *since,
            None => {
                self.remember(sender, Standing::Waiting { since: now });
                now
            }
        };
        let is_admitted = match (named(), self.current) {
            (Some(named), _) => named.is(sender),
            (None, None) => true,
            (None, Some((_, heard_at))) => {
                let has_run_beside_it = heard_at > since + CONTACT_GAP;
                !is_serving && !has_run_beside_it && now >= heard_at + CONTACT_GAP
            }
        };
        match (is_admitted, is_serving) {
            (true, _) => Ok(()),
            (false, true) => Err(Obstacle::OtherProcess),
            // A starting node must keep waiting for its items, which it would not do after a refusal.
            (false, false) => Err(Obstacle::Busy),
        }
    }

    /// Must be called when a batch has been applied. A handshake proves nothing, because its sender may be long gone.
    pub(super) fn note_batch(&mut self, sender: Process, now: Duration) {
        self.others.retain(|(other, _)| !other.is(sender));
        if let Some((previous, _)) = self.current.replace((sender, now))
            && !previous.is(sender)
        {
            self.remember(previous, Standing::Superseded);
        }
    }

    fn remember(&mut self, process: Process, standing: Standing) {
        self.others.truncate(OTHERS_MAX - 1);
        self.others.push_front((process, standing));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: Process = Process(u64::MAX);
    const NEW: Process = Process(1 << 40);

    /// Delivers a batch, if its sender is admitted.
    fn send(
        to: &mut Succession,
        sender: Process,
        is_serving: bool,
        named: Option<Process>,
        now_s: u64,
    ) -> Result<(), Obstacle> {
        let now = Duration::from_secs(now_s);
        to.admit(sender, is_serving, || named, now)?;
        to.note_batch(sender, now);
        Ok(())
    }

    fn following(process: Process) -> Succession {
        let mut succession = Succession::default();
        assert_eq!(send(&mut succession, process, true, None, 0), Ok(()));
        succession
    }

    #[test]
    fn a_restarted_peer_needs_no_name_and_its_predecessor_never_returns() {
        let peer = &mut following(OLD);
        assert_eq!(send(peer, NEW, false, None, 0), Err(Obstacle::Busy));
        assert_eq!(send(peer, NEW, false, None, 1), Ok(()));
        let later_epoch = Process(OLD.0.wrapping_add(1000));
        assert_eq!(
            send(peer, later_epoch, false, Some(OLD), 9),
            Err(Obstacle::Superseded)
        );
    }

    #[test]
    fn a_process_that_has_run_beside_the_peer_takes_over_only_with_the_name() {
        let peer = &mut following(OLD);
        assert_eq!(send(peer, NEW, false, Some(OLD), 1), Err(Obstacle::Busy));
        assert_eq!(send(peer, OLD, true, Some(OLD), 5), Ok(()));
        assert_eq!(send(peer, NEW, false, None, 60), Err(Obstacle::Busy));
        assert_eq!(send(peer, NEW, false, Some(NEW), 61), Ok(()));
    }

    #[test]
    fn an_unknown_process_with_items_of_its_own_takes_over_only_with_the_name() {
        let peer = &mut following(NEW);
        assert_eq!(send(peer, OLD, true, None, 60), Err(Obstacle::OtherProcess));
        assert_eq!(send(peer, OLD, true, Some(OLD), 61), Ok(()));
    }
}
