//! A day in UTC, as the value of a setting.

use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::value::{Result, or_expected};

const DAY_S: u64 = 86_400;

/// Days since 1970.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Date(u64);

impl Date {
    pub(crate) fn of(time: SystemTime) -> Self {
        Self(
            time.duration_since(UNIX_EPOCH)
                .unwrap_or_default()
                .as_secs()
                / DAY_S,
        )
    }

    pub(super) fn parse(text: &str) -> Result<Self> {
        let midnight = humantime::parse_rfc3339(&format!("{text}T00:00:00Z"));
        or_expected(midnight.ok().map(Self::of), "a date such as 2026-12-31")
    }

    pub(crate) fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

impl fmt::Display for Date {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let midnight = UNIX_EPOCH + Duration::from_secs(self.0 * DAY_S);
        let time = humantime::format_rfc3339_seconds(midnight).to_string();
        out.write_str(time.trim_end_matches("T00:00:00Z"))
    }
}
