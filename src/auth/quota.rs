//! Per-user limits: open connections and requests per second.
//!
//! All connections of a user share one [`Usage`], on any worker. It survives a reload of the users
//! file.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use super::{Permission, Permissions};

/// A user's permissions, and the current usage of that user's limits.
#[derive(Debug)]
pub struct UserQuota {
    permissions: Permissions,
    usage: Arc<Usage>,
}

impl UserQuota {
    /// `before` is the same user's quota before a reload. Its usage counters are carried over.
    pub(super) fn new(permissions: Permissions, before: Option<&Self>) -> Self {
        Self {
            permissions,
            usage: before.map_or_else(Arc::default, |before| Arc::clone(&before.usage)),
        }
    }

    pub const fn permissions(&self) -> &Permissions {
        &self.permissions
    }

    /// True if requests need no check.
    pub fn is_unlimited(&self) -> bool {
        self.permissions.is_all() && self.permissions.rate_max.is_none()
    }

    /// Counts one request in this second of uptime. False when the rate limit is reached. Requests
    /// that need no permission are free, so that a client can always quit.
    pub fn spend(&self, permission: Permission, now_s: u32) -> bool {
        match self.permissions.rate_max {
            Some(rate_max) if permission != Permission::Nothing => {
                self.usage.spend(rate_max, now_s)
            }
            Some(_) | None => true,
        }
    }

    /// Counts one connection until the permit is dropped. Returns `None` if the user has reached its connection limit.
    pub fn acquire_connection(&self) -> Option<ConnectionPermit> {
        let connections_max = self.permissions.connections_max.unwrap_or(u32::MAX);
        let taken =
            self.usage
                .connections
                .try_update(Ordering::Relaxed, Ordering::Relaxed, |count| {
                    (count < connections_max).then_some(count + 1)
                });
        taken
            .is_ok()
            .then(|| ConnectionPermit(Arc::clone(&self.usage)))
    }

    pub fn has_free_connection(&self) -> bool {
        let connections_max = self.permissions.connections_max;
        connections_max.is_none_or(|max| self.connections() < max)
    }

    pub fn connections(&self) -> u32 {
        self.usage.connections.load(Ordering::Relaxed)
    }

    /// Records that a new client has used this `user *` line instead of logging in.
    pub(crate) fn note_anonymous_client(&self, now_s: u32) {
        let at_s = now_s.saturating_add(1);
        self.usage.anonymous_client_s.store(at_s, Ordering::Relaxed);
    }

    /// The uptime in seconds at the last call of [`Self::note_anonymous_client`].
    pub(crate) fn last_anonymous_client_s(&self) -> Option<u32> {
        self.usage
            .anonymous_client_s
            .load(Ordering::Relaxed)
            .checked_sub(1)
    }
}

#[derive(Debug)]
pub struct ConnectionPermit(Arc<Usage>);

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.0.connections.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Relaxed ordering is enough: these are independent counters.
#[derive(Debug, Default)]
struct Usage {
    connections: AtomicU32,
    /// Second of uptime in the upper 32 bits, requests in that second in the lower.
    requests: AtomicU64,
    /// One more than the uptime in seconds at which an anonymous client last connected, or zero.
    anonymous_client_s: AtomicU32,
}

impl Usage {
    fn spend(&self, rate_max: u32, now_s: u32) -> bool {
        let spent = self
            .requests
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |requests| {
                let second = requests >> 32;
                let count = if second == u64::from(now_s) {
                    requests & u64::from(u32::MAX)
                } else {
                    0
                };
                (count < u64::from(rate_max)).then_some(u64::from(now_s) << 32 | (count + 1))
            });
        spent.is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn quota(text: &str) -> UserQuota {
        renewed_quota(text, None)
    }

    fn renewed_quota(text: &str, before: Option<&UserQuota>) -> UserQuota {
        let permissions = Permissions::parse(text.split_whitespace());
        UserQuota::new(permissions.unwrap(), before)
    }

    #[test]
    fn the_rate_limit_applies_to_each_second() {
        let quota = quota("+@all rate=3");
        for now_s in [7, 8, 20, 19] {
            for count in 1..=5 {
                assert_eq!(quota.spend(Permission::Read, now_s), count <= 3, "{now_s}");
            }
            assert!(quota.spend(Permission::Nothing, now_s));
        }
        assert!(!quota.is_unlimited());
    }

    #[test]
    fn the_rate_limit_is_shared_by_all_threads() {
        let quota = quota("+@all rate=1000");
        let spent = AtomicU32::new(0);
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    for _ in 0..500 {
                        spent.fetch_add(
                            u32::from(quota.spend(Permission::Read, 9)),
                            Ordering::Relaxed,
                        );
                    }
                });
            }
        });
        assert_eq!(spent.into_inner(), 1000);
    }

    #[test]
    fn a_dropped_permit_frees_its_connection() {
        let quota = quota("+@all conns=2");
        let first = quota.acquire_connection().unwrap();
        let _second = quota.acquire_connection().unwrap();
        assert!(quota.acquire_connection().is_none());
        drop(first);
        assert!(quota.acquire_connection().is_some());
        assert_eq!(quota.connections(), 1);
        assert!(quota.is_unlimited(), "requests need no check");
    }
    #[test]
    fn a_reload_keeps_the_connection_count() {
        let old = quota("+@all conns=1");
        let permit = old.acquire_connection().unwrap();
        let new = renewed_quota("+@all conns=1", Some(&old));
        assert!(new.acquire_connection().is_none());
        drop(permit);
        assert!(new.acquire_connection().is_some());
    }
}
