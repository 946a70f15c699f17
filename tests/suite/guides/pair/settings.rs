//! The table of client settings in the high availability guide.

use std::time::Duration;

use crate::support::third_party::root;

pub(super) const GUIDE: &str = "docs/high-availability.md";

pub(super) const PHP_SESSIONS: &str = "PHP's `memcached` session handler";

/// The code in the second column of the row that begins with this client.
#[track_caller]
pub(super) fn of(client: &str) -> String {
    let guide = std::fs::read_to_string(root().join(GUIDE)).expect("the guide");
    let start = format!("| {client} ");
    let row = guide.lines().find(|line| line.starts_with(&start));
    let code = row.and_then(|row| row.split('|').nth(2)?.split('`').nth(1));
    let code = code.unwrap_or_else(|| panic!("{GUIDE} has no setting for {client}"));
    code.to_owned()
}

#[track_caller]
pub(super) fn php_lock_expiry() -> Duration {
    let setting = of(PHP_SESSIONS);
    let seconds = setting.strip_prefix("memcached.sess_lock_expire = ");
    let seconds = seconds.and_then(|seconds| seconds.parse().ok());
    Duration::from_secs(seconds.expect("a lock expiry in seconds"))
}
