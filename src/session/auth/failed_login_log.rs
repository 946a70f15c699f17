//! Log lines about failed logins: one a minute for each address, with the number of failures.
//!
//! **Invariant:** a line has only names of the users file. People type passwords into the field for the name.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

/// Addresses with a line of their own in a minute.
const ADDRESS_COUNT_MAX: usize = 20;

/// Stands for all further addresses.
const OTHERS: &str = "others";

#[derive(Default)]
pub struct FailedLoginLog {
    /// Since the last lines.
    by_address: Mutex<BTreeMap<String, AddressFailures>>,
    /// Address and user of the last one.
    last: Mutex<String>,
}

#[derive(Default)]
struct AddressFailures {
    count: u64,
    /// The last one that exists.
    user: Option<Arc<str>>,
}

impl FailedLoginLog {
    /// `user` must exist.
    pub(super) fn add(&self, address: String, user: Option<Arc<str>>) {
        let user_text = user.as_ref().map(|user| format!(" user={user:?}"));
        *self.last.lock() = format!("{address}{}", user_text.unwrap_or_default());
        let mut all = self.by_address.lock();
        let is_full = all.len() >= ADDRESS_COUNT_MAX && !all.contains_key(&address);
        let address = if is_full { OTHERS.to_owned() } else { address };
        let failures = all.entry(address).or_default();
        failures.count += 1;
        failures.user = user.or(failures.user.take());
    }

    /// Client of the last failed login. Empty if there was none.
    pub(crate) fn last(&self) -> String {
        self.last.lock().clone()
    }

    /// Call it every minute, and at the stop.
    pub fn log(&self) {
        for (address, failures) in std::mem::take(&mut *self.by_address.lock()) {
            let AddressFailures { count, user } = failures;
            let user = user.map_or_else(String::new, |user| format!(" user={user:?}"));
            log::warn!("logins failed  client={address}{user} failures={count}");
        }
    }
}
