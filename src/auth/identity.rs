//! Identity of an authenticated user: name, permissions and quota.

use std::fmt;
use std::sync::Arc;

use super::{Permissions, UserQuota};
use crate::scram::Digest;

/// Longest user name that a client can send, in bytes.
pub const NAME_SIZE_MAX: usize = 256;

#[derive(Clone)]
pub struct Identity {
    pub(super) name: Arc<str>,
    pub(super) quota: Arc<UserQuota>,
    /// Digest of the user's password entry, which detects a changed password after a reload of the users file.
    pub(super) stamp: Digest,
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Identity").field(&self.name).finish()
    }
}

impl Identity {
    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn shared_name(&self) -> Arc<str> {
        Arc::clone(&self.name)
    }

    pub fn permissions(&self) -> &Permissions {
        self.quota.permissions()
    }

    pub fn rights(&self) -> &Arc<UserQuota> {
        &self.quota
    }
}
