//! The result of one step of work that is split up, so that no lock is held for long.

use std::ops::BitOrAssign;

/// Whether incremental work needs another step.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum Progress {
    /// Nothing is left to do for now.
    #[default]
    Done,
    /// There may be more to do, so the caller should run another step soon.
    More,
}

impl Progress {
    pub const fn more_if(has_more: bool) -> Self {
        if has_more { Self::More } else { Self::Done }
    }

    pub(super) const fn is_done(self) -> bool {
        matches!(self, Self::Done)
    }

    pub const fn has_more(self) -> bool {
        matches!(self, Self::More)
    }
}

/// Combines the results of several tasks. The whole is done only if each task is.
impl BitOrAssign for Progress {
    fn bitor_assign(&mut self, other: Self) {
        if other.has_more() {
            *self = Self::More;
        }
    }
}
