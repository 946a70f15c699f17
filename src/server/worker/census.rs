//! Counts a worker's connections by condition, so that the worker can apply limits and skip rounds without a scan.
//!
//! Each connection remembers how it was counted, so the counts cannot drift.

use super::connection::Connection;

#[derive(Clone, Copy)]
pub(super) enum Condition {
    /// Holds a partial request.
    Partial,
    /// Its session is suspended.
    Waiting,
    /// Has unsent output.
    Blocked,
    /// Has yet to authenticate.
    LoggingIn,
    /// Has not been given its final worker yet.
    Provisional,
    /// Its socket has a low-water mark.
    Marked,
}

impl Condition {
    const ALL: [Self; 6] = [
        Self::Partial,
        Self::Waiting,
        Self::Blocked,
        Self::LoggingIn,
        Self::Provisional,
        Self::Marked,
    ];

    #[inline(always)]
    fn applies_to(self, connection: &Connection) -> bool {
        match self {
            Self::Partial => connection.holds_partial(),
            Self::Waiting => connection.wait().is_some(),
            Self::Blocked => connection.is_blocked(),
            Self::LoggingIn => connection.is_logging_in(),
            Self::Provisional => connection.is_provisional(),
            Self::Marked => connection.inbound.has_mark(),
        }
    }
}

/// The conditions under which a connection is counted. Each takes one bit, to keep idle connections small.
#[derive(Clone, Copy, Default, Eq, PartialEq)]
pub(super) struct Counted(u8);

impl Counted {
    #[inline]
    fn of(connection: &Connection) -> Self {
        let mut bits = 0;
        for condition in Condition::ALL {
            bits |= u8::from(condition.applies_to(connection)) << condition as u8;
        }
        Self(bits)
    }

    const fn contains(self, condition: Condition) -> bool {
        self.0 & (1 << condition as u8) != 0
    }
}

#[derive(Default)]
pub(super) struct Census {
    counts: [usize; Condition::ALL.len()],
}

impl Census {
    pub(super) const fn count(&self, condition: Condition) -> usize {
        self.counts[condition as usize]
    }

    /// Must be called for a new connection, and whenever its conditions may have changed.
    #[inline]
    pub(super) fn update(&mut self, connection: &mut Connection) {
        let current = Counted::of(connection);
        if current != connection.registration.counted {
            self.recount(connection, current);
        }
    }

    pub(super) fn remove(&mut self, connection: &mut Connection) {
        self.recount(connection, Counted::default());
    }

    fn recount(&mut self, connection: &mut Connection, after: Counted) {
        let before = std::mem::replace(&mut connection.registration.counted, after);
        for condition in Condition::ALL {
            let count = &mut self.counts[condition as usize];
            *count -= usize::from(before.contains(condition));
            *count += usize::from(after.contains(condition));
        }
    }
}
