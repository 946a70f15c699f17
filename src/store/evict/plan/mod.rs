//! The planner: decides how a shard frees memory, and changes nothing in it.
//!
//! It sees only the plain views that `evict/view.rs` builds, and `evict/reclaim.rs` carries out its steps.
//!
//! * This file: the next [`Step`] for a chunk class that needs a chunk. Start reading at [`Situation::next_step`].
//! * `ranking.rs`: which class gives up a page, for a request or in the background.
//! * `cooldown.rs`: keeps that class from taking one back.

pub(super) mod cooldown;
pub(super) mod ranking;
#[cfg(test)]
mod tests;

/// The ways to get a chunk, in the order in which they are tried.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Step {
    /// Nothing has been tried.
    Begin,
    /// Start to empty a page of a class with spare chunks, which evicts nothing.
    TakeSpare,
    /// Start to empty a page of a much staler class, if there is one.
    TradeEarly,
    /// Run one step of emptying a page.
    ContinueEvacuation,
    /// Free an expired item of the own class.
    FreeExpired,
    /// Evict an old item of the own class that clients have not kept reading.
    EvictUnproven,
    /// Take a free page, despite the cooldown.
    TakeFreePage,
    /// Like `TradeEarly`, but whether or not a search is due. Another class may have unread items.
    Trade,
    /// Evict any old item of the own class.
    EvictProven,
    /// Start to empty a page of old items, wherever there is one.
    TakeAnyPage,
    /// Release the lock and retry, because a page is being emptied.
    Wait,
    /// Leave it to the other shards, and finally to recent items.
    Fail,
}

/// What the settings allow.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Mode {
    NoEviction,
    /// A class takes a page only if it has no item to evict.
    FixedPages,
    Balancing,
}

/// What the page mover is doing.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Mover {
    Idle,
    /// It is about to free a page that this class can have.
    Awaitable,
    Busy,
}

/// The free chunks of the class that has last reported some.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Spare {
    None,
    Some,
    /// More than fluctuations explain, for example because items have expired.
    Ample,
}

/// A shard, as seen by a chunk class that has no free chunk.
#[derive(Clone, Copy, Debug)]
pub(super) struct Situation {
    pub(super) mode: Mode,
    pub(super) mover: Mover,
    pub(super) spare: Spare,
    pub(super) is_cooling_down: bool,
    /// See [`ranking::Backoffs`].
    pub(super) is_search_due: bool,
}

impl Situation {
    /// What to try after `last` has freed no chunk. In a steady state, the first step is [`Step::EvictUnproven`].
    #[inline(always)]
    pub(super) fn next_step(self, last: Step) -> Step {
        let is_idle = self.mover == Mover::Idle;
        let may_trade = is_idle && self.mode == Mode::Balancing;
        let has_spare = match self.spare {
            Spare::None => false,
            Spare::Some => !self.is_cooling_down,
            Spare::Ample => true,
        };
        let give_up = if is_idle { Step::Fail } else { Step::Wait };

        if last < Step::TakeSpare && is_idle && has_spare {
            Step::TakeSpare
        } else if last < Step::TradeEarly
            && may_trade
            && self.is_search_due
            && !self.is_cooling_down
        {
            Step::TradeEarly
        } else if last < Step::ContinueEvacuation && !is_idle {
            Step::ContinueEvacuation
        } else if self.mode == Mode::NoEviction {
            if last < Step::FreeExpired {
                Step::FreeExpired
            } else {
                give_up
            }
        } else if last < Step::EvictUnproven {
            if self.mover == Mover::Awaitable {
                Step::Wait
            } else {
                Step::EvictUnproven
            }
        } else if last < Step::TakeFreePage && self.is_cooling_down {
            Step::TakeFreePage
        } else if last < Step::Trade && may_trade {
            Step::Trade
        } else if last < Step::EvictProven {
            Step::EvictProven
        } else if last < Step::TakeAnyPage && is_idle {
            Step::TakeAnyPage
        } else {
            give_up
        }
    }
}
