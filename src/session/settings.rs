//! The settings of a running server, and the only way to change them.
//!
//! The *configured* settings are what the file, the environment and the command line ask for, as far as the server has
//! accepted it. The *effective* settings are those plus the *overrides* of commands. An override is simply a setting in
//! which the two differ, so there is no list of overrides that could disagree with the values.
//!
//! * A command calls [`Shared::override_settings`], which cannot touch the configured settings.
//! * A reload calls [`Shared::configure`], which cannot touch the effective ones. They follow one row of
//!   `config::flags` at a time, so a reload ends the override of a setting that it changes, and not its neighbors'.
//!
//! Both end in `Shared::publish`, as startup does. The store, the flash tier and the listeners cache the values that
//! requests need, and `publish` updates those caches. All other code reads [`Settings::effective`], or
//! [`Settings::at_startup`] for a setting that needs a restart.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use parking_lot::Mutex;

use super::Shared;
use super::watch::DETAIL;
use crate::config::cluster::ClientCredentials;
use crate::config::{Config, flags};

#[derive(Debug)]
pub struct Settings {
    at_startup: Config,
    /// This lock also serializes all changes. Workers take it for commands, so it is never held during I/O.
    configured: Mutex<Config>,
    effective: ArcSwap<Config>,
    /// The effective settings before any command. Unlike `at_startup`, they have the defaults of the flash tier.
    first_published: OnceLock<Arc<Config>>,
    /// The open files that the configured connection limit needs, if a lack of them has lowered the effective one.
    pub(crate) needed_open_files: Mutex<Option<u64>>,
    /// The parts that the last reload could not apply, or whose files have changed since and are broken. The reasons
    /// are only logged, because they can quote private files.
    pub(crate) failed_reload_parts: Mutex<Vec<&'static str>>,
    /// The settings whose change a reload has seen, and that need a restart.
    pub(crate) pending_settings: Mutex<Vec<&'static str>>,
    /// Counts the reloads that have accepted the replication credentials, even if those were the same.
    pub(crate) credential_reloads: AtomicU64,
}

/// The store has refused a memory limit, and no setting has changed. `Store::explain_refused_limit` gives the reason.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LimitRefused;

impl Settings {
    /// `effective` is what the server has been built with. It differs from `configured` where the host allows less.
    pub fn new(configured: Config, effective: Config) -> Self {
        Self {
            at_startup: effective.clone(),
            configured: Mutex::new(configured),
            effective: ArcSwap::from_pointee(effective),
            first_published: OnceLock::new(),
            needed_open_files: Mutex::default(),
            failed_reload_parts: Mutex::default(),
            pending_settings: Mutex::default(),
            credential_reloads: AtomicU64::new(0),
        }
    }

    /// The effective settings as they were at startup. Reading them costs nothing, so use them for a setting that
    /// neither a reload nor a command can change.
    pub const fn at_startup(&self) -> &Config {
        &self.at_startup
    }

    /// The settings without the overrides. Those that need a restart have their values from startup.
    pub(crate) fn configured(&self) -> Config {
        self.configured.lock().clone()
    }

    /// The settings in effect. Never waits, but updates a shared reference count, so it is not for gets and sets.
    pub fn effective(&self) -> Arc<Config> {
        self.effective.load_full()
    }

    /// Whether a command has changed a setting that no reload can change.
    pub(crate) fn has_override(&self, setting: &flags::Setting) -> bool {
        let first = self.first_published.get().map_or(&self.at_startup, |it| it);
        // `stats detail on` makes the default delimiter explicit, which is no change.
        let value = |config| match (setting.show)(config) {
            shown if shown.is_empty() => setting.default.unwrap_or_default().to_owned(),
            shown => shown,
        };
        let effective = self.effective();
        !setting.is_reloadable() && value(first) != value(&effective)
    }

    pub(crate) fn replication_credentials(&self) -> ClientCredentials {
        self.effective().cluster.copies_credentials.clone()
    }

    pub(crate) fn credential_reload_count(&self) -> u64 {
        self.credential_reloads.load(Ordering::Acquire)
    }
}

impl Shared {
    /// Must be called at startup, once the server has all of its parts.
    pub fn publish_first_settings(&self) {
        self.override_settings(|config| {
            // The flash tier has chosen the defaults that depend on the size of its files.
            if let Some(tier) = &self.flash {
                config.flash.tuning = *tier.tuning.lock();
            }
        });
        let settings = &self.settings;
        settings
            .first_published
            .get_or_init(|| settings.effective());
        self.allow_compression();
    }

    /// Changes effective settings until a reload changes the same ones. The memory limit can be refused, and therefore
    /// needs [`Self::override_memory_limit`].
    pub(crate) fn override_settings<T>(&self, edit: impl FnOnce(&mut Config) -> T) -> T {
        self.publish(|_, effective| edit(effective))
            .expect("the memory limit is unchanged")
    }

    pub(super) fn override_memory_limit(&self, limit: u64) -> Result<(), LimitRefused> {
        self.publish(|_, effective| effective.store.memory_limit = limit)
    }

    /// Changes configured settings, which must be reloadable. Each one that gets a new value loses its override.
    pub(crate) fn configure(&self, edit: impl FnOnce(&mut Config)) -> Result<(), LimitRefused> {
        self.publish(|configured, effective| {
            let before = configured.clone();
            edit(configured);
            for setting in flags::differing(&before, configured) {
                setting.copy_value(configured, effective);
            }
            // `-m auto` can replace the size that it stands for, which is no change of the limit.
            effective.is_memory_limit_auto = configured.is_memory_limit_auto;
            effective.drop_contradicting_overrides(configured);
        })
    }

    /// Configures the connection limit `wanted`, of which the limit of open files allows `fitting`.
    pub(crate) fn configure_conn_limit(&self, wanted: u32, fitting: u32) {
        self.publish(|configured, effective| {
            configured.conn_limit = wanted;
            effective.conn_limit = fitting;
        })
        .expect("the memory limit is unchanged");
    }

    /// Lets `edit` change the configured and the effective settings, and passes the result to the parts of the server.
    fn publish<T>(
        &self,
        edit: impl FnOnce(&mut Config, &mut Config) -> T,
    ) -> Result<T, LimitRefused> {
        let mut locked = self.settings.configured.lock();
        let old = self.settings.effective();
        let mut configured = locked.clone();
        let mut new = Config::clone(&old);
        let result = edit(&mut configured, &mut new);

        let store = &self.store;
        // Only this step can fail, so it comes first.
        let limit = new.store.memory_limit;
        if limit != old.store.memory_limit && !store.set_memory_limit(limit) {
            return Err(LimitRefused);
        }
        store.raise_item_size_max(new.store.item_size_max);
        store.set_short_retention(new.store.short_retention);
        store.set_crawler(new.store.crawler);
        // These three lock every shard.
        if new.store.lru != old.store.lru {
            store.set_lru(new.store.lru);
        }
        if new.store.balance != old.store.balance {
            store.set_balance(new.store.balance);
        }
        if new.store.grace != old.store.grace {
            store.set_grace(&new.store.grace);
        }
        // New rules release the clients that are waiting.
        if new.wait != *self.wait() {
            self.set_wait(&new.wait);
        }
        if let Some(tier) = &self.flash {
            *tier.tuning.lock() = new.flash.tuning;
        }
        self.hub.set_bit(DETAIL, new.stats_detail);
        if new.conn_limit != old.conn_limit {
            self.server.set_conn_limit(new.conn_limit);
        }
        if new.tls.policy() != old.tls.policy() {
            self.server.set_tls_policy(new.tls.policy());
        }
        if new.verbosity != old.verbosity {
            self.server.set_verbosity(new.verbosity);
        }

        *locked = configured;
        self.settings.effective.store(Arc::new(new));
        Ok(result)
    }
}
