//! SIGHUP: reads the settings again, applies those that can change at run time, and logs those that need a restart.

use std::ffi::OsString;
use std::sync::Arc;

use log::Level;

use super::logging;
use crate::admin::AdminHandle;
use crate::config::Config;
use crate::config::flags;
use crate::config::parse::{self, StartAction};
use crate::server::fit_connection_limit;
use crate::session::Shared;

pub(super) struct Reload {
    pub(super) arguments: Vec<OsString>,
    /// The settings as last loaded. Changes made by clients survive a reload unless the file changes the same setting.
    pub(super) config: Config,
    pub(super) shared: Arc<Shared>,
    pub(super) admin: Option<AdminHandle>,
    /// Compression was configured explicitly, rather than left at its default.
    pub(super) is_compress_given: bool,
}

impl Reload {
    /// Reloads users, admin token and settings. An error in the configuration leaves all settings unchanged.
    pub(super) fn run(&mut self) {
        self.reload_users();
        if let Some(Err(error)) = self.admin.as_ref().map(AdminHandle::reload) {
            log::error!("admin token not reloaded, keeping the old one: {error}");
        }
        let loaded = match parse::parse(self.arguments.iter().cloned(), &environment()) {
            Ok(StartAction::Run(loaded)) => loaded,
            // Not possible: the same arguments started the daemon.
            Ok(
                StartAction::Print(_) | StartAction::Check(_) | StartAction::HashPassword { .. },
            ) => return,
            Err(error) => {
                for message in error.into_messages() {
                    log::error!("settings not reloaded: {message}");
                }
                return;
            }
        };
        for warning in &loaded.warnings {
            log::warn!("{warning}");
        }
        let changed = changes(&self.config, &loaded.config);
        for (name, is_applied) in &changed {
            if !is_applied {
                log::warn!("changed setting needs a restart  name={name}");
            }
        }
        let applied: Vec<&str> = changed
            .iter()
            .filter(|(_, t)| *t)
            .map(|(n, _)| *n)
            .collect();
        self.apply(&loaded.config);
        if self.config.tls.enabled || self.config.admin_tls {
            let now = self.shared.clock.now();
            // `refresh_certificates` logs its own result.
            let _ = self.shared.server.refresh_certificates(now);
        }
        self.config = loaded.config;
        log::info!("settings reloaded  changed={}", applied.join(","));
    }

    /// Must run first, so that an error in other settings cannot leave a deleted user with access.
    fn reload_users(&self) {
        let authenticator = &self.shared.authenticator;
        if !authenticator.is_locked() {
            return;
        }
        match authenticator.reload() {
            Ok(()) => {
                log::info!("users reloaded");
                self.shared.allow_compression();
                self.log_compression();
            }
            Err(error) => log::error!("users not reloaded, keeping the old ones: {error}"),
        }
    }

    /// Logs a message if compression is disabled because some users are limited to key prefixes.
    pub(super) fn log_compression(&self) {
        let users = self.shared.authenticator.users();
        if self.config.store.compress && users.is_some_and(|users| users.are_separated()) {
            log::log!(
                if self.is_compress_given {
                    Level::Warn
                } else {
                    Level::Info
                },
                "new values are not compressed: users are limited to key prefixes, and the size of a compressed value \
                 shows if others have stored a similar one"
            );
        }
    }

    fn apply(&self, new: &Config) {
        let old = &self.config;
        if new.conn_limit != old.conn_limit {
            let mut fitting = new.clone();
            match fit_connection_limit(&mut fitting) {
                Ok(()) => self.shared.change_conn_limit(fitting.conn_limit),
                Err(error) => log::error!("cannot apply the new connection limit: {error}"),
            }
        }
        if new.verbosity != old.verbosity {
            logging::set_verbosity(new.verbosity);
        }
        if new.wait != old.wait {
            self.shared.set_wait(&new.wait);
        }
        let store = &self.shared.store;
        if new.store.memory_limit != old.store.memory_limit
            && !store.set_memory_limit(new.store.memory_limit)
        {
            let memory_mb = new.store.memory_limit >> 20;
            log::error!("cannot apply the new memory limit  memory_mb={memory_mb}");
        }
        let old = &old.store;
        let new = &new.store;
        if new.lru != old.lru {
            store.set_lru(new.lru);
        }
        if new.balance != old.balance {
            store.set_balance(new.balance);
        }
        if new.grace != old.grace {
            store.set_grace(&new.grace);
        }
        if new.crawler != old.crawler {
            store.set_crawler(new.crawler);
        }
    }
}

/// Names of the settings that differ, and whether each can be applied without a restart.
fn changes(old: &Config, new: &Config) -> Vec<(&'static str, bool)> {
    flags::all()
        .filter(|setting| (setting.show)(old) != (setting.show)(new))
        .map(|setting| (setting.name, setting.reload))
        .collect()
}

/// Environment variables, except those that are not UTF-8.
pub(super) fn environment() -> Vec<(String, String)> {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::StoreConfig;

    #[test]
    fn changes_are_divided_by_whether_they_need_a_restart() {
        let old = Config::default();
        let new = Config {
            verbosity: 2,
            tcp_port: 5,
            store: StoreConfig {
                memory_limit: 128 << 20,
                ..old.store.clone()
            },
            ..Config::default()
        };
        assert_eq!(
            changes(&old, &new),
            [("port", false), ("memory-limit", true), ("verbose", true)]
        );
        assert_eq!(changes(&old, &old), []);
    }
}
