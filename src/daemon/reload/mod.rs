//! SIGHUP: reads the settings again, and applies those that can change at run time. If a changed setting stays
//! unapplied, the reload fails, and so does every later one until the restart, or until the change is undone.
//!
//! The parts of a reload are independent, so that a mistake in one file cannot keep a revoked credential valid. A part
//! that fails keeps its previous state, and is reported in `stats larder` until the next reload.
//!
//! `tls.rs` has the TLS settings, and `follow.rs` loads changed credentials without a signal.

mod follow;
mod tls;

use std::ffi::OsString;
use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use log::Level;

pub(super) use follow::FollowedFiles;

use super::check::pending::check_new_files;
use super::startup_message;
use crate::admin::AdminAuth;
use crate::config::Config;
use crate::config::flags::{self, Reloading};
use crate::config::loaded::FileSetting;
use crate::config::parse::{self, StartAction};
use crate::config::value::show_bytes;
use crate::net::tls::ServerTls;
use crate::server::{check_cluster_files, check_replication_credentials, fit_connections_to_files};
use crate::session::{Authenticator, Shared};
use crate::util::host_memory::usable_memory;

/// A snapshot is packed anew, so its items can take one more byte in this many: up to two pages in each shard.
const REPACKING_ONE_IN: u64 = 1024;

// The parts whose files are also followed, by their names in `stats larder`.
const USERS: &str = "users";
const ADMIN_TOKEN: &str = "admin-token";
const CERTIFICATES: &str = "certificates";

/// A part of a reload has failed, and the reason has been logged.
#[derive(Debug)]
struct Failed;

fn fail(reason: impl Display) -> Failed {
    log::error!("{reason}");
    Failed
}

pub(super) struct Reload {
    pub(super) arguments: Vec<OsString>,
    /// What the file set at startup, including what the environment or the command line overrides.
    pub(super) initial_file: Vec<FileSetting>,
    pub(super) shared: Arc<Shared>,
    pub(super) tls: Arc<ServerTls>,
    pub(super) admin: Option<AdminAuth>,
    /// Compression was configured explicitly, rather than left at its default.
    pub(super) is_compress_given: bool,
    /// The server was started with `-t`.
    pub(super) is_threads_given: bool,
    /// The server was started as root, and has since switched its user.
    pub(super) was_root: bool,
    /// `-m auto` leaves the least spare memory, because restored items need the rest or are still being loaded.
    pub(super) is_auto_limit_tight: bool,
}

impl Reload {
    /// Returns whether all parts have succeeded.
    pub(super) fn run(&self) -> bool {
        let settings = &self.shared.settings;
        let before = settings.configured();
        let users = self.reload_users();
        let admin_token = self.reload_admin_token();
        let file = self.read_settings();
        let tls = self.reload_tls(file.as_ref());
        let applied = file
            .as_ref()
            .map_or(Err(Failed), |new| self.apply_settings(new));
        let parts = [
            (USERS, users),
            (ADMIN_TOKEN, admin_token),
            (CERTIFICATES, tls.certificates),
            ("settings", applied.and(tls.settings)),
            ("cluster", self.check_cluster()),
        ];
        if let Some(warning) = Authenticator::replication_warning(file.as_ref().unwrap_or(&before))
        {
            log::warn!("{warning}");
        }
        let failed = parts.iter().filter(|(_, result)| result.is_err());
        let failed: Vec<&str> = failed.map(|(name, _)| *name).collect();
        let after = settings.configured();
        let changed: Vec<&str> = flags::differing(&before, &after)
            .map(|it| it.name)
            .collect();
        let changed = changed.join(",");
        let reported = &settings.failed_reload_parts;
        let failed_before = std::mem::replace(&mut *reported.lock(), failed.clone());
        if !failed.is_empty() {
            log::error!(
                "reload failed  parts={} changed={changed}",
                failed.join(",")
            );
        } else if failed_before.is_empty() {
            log::info!("settings reloaded  changed={changed}");
        } else {
            // Without `-v`, the failure would otherwise remain the last word in the log.
            log::warn!("settings reloaded after a failed reload  changed={changed}");
        }
        failed.is_empty()
    }

    /// Lowers `-m auto` from the tight limit to the usual one, unless the restored items need more. Must be called once
    /// they are loaded. Returns the memory limit.
    pub(super) fn settle_auto_limit(&mut self, is_from_snapshot: bool) -> u64 {
        let store = &self.shared.store;
        let running = self.shared.settings.effective();
        let tight = store.memory_limit();
        if !running.is_memory_limit_auto {
            self.is_auto_limit_tight = false;
            return tight;
        }
        let container = usable_memory("self");
        let usual = running.auto_limit(container).min(tight);
        // A cache that was full at the usual limit, and evicts anyway, must not lose its spare memory in a restart.
        let allowed = if is_from_snapshot && store.evicts() {
            usual + usual / REPACKING_ONE_IN
        } else {
            usual
        };
        let totals = store.totals();
        let used = totals
            .malloced_bytes
            .saturating_sub(totals.free_pages * totals.page_size);
        let is_needed = used >= allowed;
        let lower = || self.shared.configure(|it| it.store.memory_limit = usual);
        self.is_auto_limit_tight = usual < tight && (is_needed || lower().is_err());
        let limit = store.memory_limit();
        self.shared.update_spare_memory();
        startup_message::log_auto_limit(limit, container);
        if self.is_auto_limit_tight && is_needed {
            log::warn!(
                "-m auto: leaving less spare memory, because the restored items need it; to give up the excess, send \
                 `cache_memlimit {}`",
                usual >> 20
            );
        }
        limit
    }

    fn reload_admin_token(&self) -> Result<(), Failed> {
        let result = self.admin.as_ref().map_or(Ok(()), AdminAuth::reload);
        result.map_err(|error| {
            fail(format!(
                "admin token not reloaded, keeping the old one: {error}"
            ))
        })
    }

    /// The cluster thread applies these files. A reload cannot wait for its result, because that thread may be waiting
    /// for etcd or a name server.
    fn check_cluster(&self) -> Result<(), Failed> {
        let view = self.shared.endpoint.view();
        check_cluster_files(&self.shared.settings.at_startup().cluster, view.node_list())
            .map_err(|error| fail(format!("cluster files not reloaded: {error}")))
    }

    /// Returns `None` if the configuration is invalid, which leaves all settings unchanged.
    fn read_settings(&self) -> Option<Config> {
        let mut loaded = match parse::parse(self.arguments.iter().cloned(), &environment()) {
            Ok(StartAction::Run(loaded)) => loaded,
            // Not possible: the same arguments started the daemon.
            Ok(
                StartAction::Print(_) | StartAction::Check(_) | StartAction::HashPassword { .. },
            ) => return None,
            Err(error) => {
                for message in error.into_messages() {
                    log::error!("settings not reloaded: {message}");
                }
                return None;
            }
        };
        let overridden = loaded.overridden_edits(&self.initial_file);
        for warning in loaded.warnings.iter().chain(&overridden) {
            log::warn!("{warning}");
        }
        let running = self.shared.settings.at_startup();
        // The default of `-t` depends on `-m`, but a new `-m` alone must not ask for a restart.
        if !self.is_threads_given && !loaded.is_given("threads") {
            loaded.config.store.workers = running.store.workers;
        }
        Some(loaded.config)
    }

    /// If a value is refused, the others still apply.
    fn apply_settings(&self, new: &Config) -> Result<(), Failed> {
        // `-m auto` allows for `-c`, and `-m` bounds `-I`.
        let results = [
            self.apply_connection_limit(new),
            self.reload_memory_limit(new),
            self.apply_item_size(new),
            self.apply_replication_credentials(new),
            self.check_next_start(new),
        ];
        self.configure(|configured| {
            for setting in flags::all().filter(|it| it.reload == Reloading::Always) {
                setting.copy_value(new, configured);
            }
        });
        self.shared.update_spare_memory();
        self.log_kept_values();
        let pending = self.report_pending(new);
        results.into_iter().chain([pending]).collect()
    }

    /// Publishes and logs the changes that only a restart applies. Fails unless commands override all of them.
    fn report_pending(&self, new: &Config) -> Result<(), Failed> {
        let settings = &self.shared.settings;
        let configured = settings.configured();
        let is_tls_pending = tls::awaited_setting(&configured, new).is_some();
        let pending = flags::differing(&configured, new)
            .filter(|it| !it.is_reloadable() || is_tls_pending && tls::is_tls_setting(it));
        let mut names = Vec::new();
        let mut result = Ok(());
        for setting in pending {
            names.push(setting.name);
            let message = format!("changed setting needs a restart  name={}", setting.name);
            if settings.has_override(setting) {
                log::warn!("{message}");
            } else {
                result = Err(fail(message));
            }
        }
        *settings.pending_settings.lock() = names;
        result
    }

    /// Configures settings other than the memory limit.
    fn configure(&self, edit: impl FnOnce(&mut Config)) {
        self.shared
            .configure(edit)
            .expect("the memory limit is unchanged");
    }

    fn check_next_start(&self, new: &Config) -> Result<(), Failed> {
        let mut running = self.shared.settings.configured();
        if tls::awaited_setting(&running, new).is_none() {
            // `reload_tls` has tried these files.
            running.tls = new.tls.clone();
        }
        let errors = check_new_files(&running, new, self.was_root);
        for error in &errors {
            log::error!("the next start would fail: {error}");
        }
        if errors.is_empty() {
            Ok(())
        } else {
            Err(Failed)
        }
    }

    /// An operator may have reloaded in order to undo a command such as `cache_memlimit`.
    fn log_kept_values(&self) {
        let effective = self.shared.settings.effective();
        let configured = self.shared.settings.configured();
        for setting in flags::differing(&effective, &configured).filter(|it| it.is_reloadable()) {
            let name = setting.name;
            // The connection limit is lowered without any command, and the log itself shows the verbosity.
            if !matches!(name, "conn-limit" | "verbose") {
                let kept = (setting.show)(&effective);
                let configured = (setting.show)(&configured);
                log::warn!(
                    "a reload keeps what a command has changed  name={name} value={kept} configured={configured}"
                );
            }
        }
    }

    fn reload_users(&self) -> Result<(), Failed> {
        let authenticator = &self.shared.authenticator;
        if !authenticator.is_locked() {
            return Ok(());
        }
        authenticator
            .reload()
            .map_err(|error| fail(format!("users not reloaded, keeping the old ones: {error}")))?;
        log::info!("users reloaded");
        self.shared.allow_compression();
        self.log_compression();
        Ok(())
    }

    /// Logs a message if small values are not compressed because some users may not read every key.
    pub(super) fn log_compression(&self) {
        let users = self.shared.authenticator.users();
        if self.shared.settings.at_startup().store.compress
            && users.is_some_and(|users| users.are_separated())
        {
            log::log!(
                if self.is_compress_given {
                    Level::Warn
                } else {
                    Level::Info
                },
                "new values of up to 3 KiB are not compressed: users are limited to key prefixes or to writing, and a \
                 shared dictionary would show if others have stored similar values"
            );
        }
    }

    fn reload_memory_limit(&self, new: &Config) -> Result<(), Failed> {
        let limit = self.choose_memory_limit(new)?;
        self.apply_memory_limit(limit, new.is_memory_limit_auto)
    }

    /// Adapts the new memory limit to the container and to the running server, which keeps its features until it is
    /// restarted.
    fn choose_memory_limit(&self, new: &Config) -> Result<u64, Failed> {
        new.check_auto_limit()
            .map_err(|error| fail(format!("keeping the memory limit: {error}")))?;
        let store = &self.shared.store;
        let configured = self.shared.settings.configured();
        let previous = configured.store.memory_limit;
        let mut running = self.shared.settings.at_startup().clone();
        if !new.is_memory_limit_auto {
            // After a `cache_memlimit` below it, an unchanged file must still give the limit that it gave before.
            let current = store.memory_limit().max(previous);
            return Ok(running.fit_memory_limit(new.store.memory_limit, Some(current)));
        }
        running.conn_limit = configured.conn_limit;
        running.store.item_size_max = new.store.item_size_max.max(store.item_size_max());
        let container = usable_memory("self");
        let mut fitting = running.auto_limit(container);
        if self.is_auto_limit_tight {
            // The restored items need no more than they have, also if the container has grown.
            fitting = fitting.max(previous.min(running.tight_auto_limit(container)));
        }
        let limit = fitting.min(store.memory_limit_max());
        if limit < fitting {
            let fitting_mib = fitting >> 20;
            log::warn!(
                "-m auto: the memory limit can grow to {fitting_mib} MiB only with a restart"
            );
        }
        if limit != previous {
            startup_message::log_auto_limit(limit, container);
        }
        Ok(limit)
    }

    fn apply_memory_limit(&self, wanted: u64, is_auto: bool) -> Result<(), Failed> {
        let store = &self.shared.store;
        let is_new = wanted != self.shared.settings.configured().store.memory_limit;
        let edit = |configured: &mut Config| {
            configured.store.memory_limit = wanted;
            configured.is_memory_limit_auto = is_auto;
        };
        let cause = if is_new && u64::from(store.item_size_max()) > wanted / 2 {
            let in_effect = show_bytes(store.item_size_max().into());
            format!("it must be at least twice the item size limit in effect, -I {in_effect}")
        } else if self.shared.configure(edit).is_ok() {
            if is_new {
                self.shared.warn_of_small_shards();
            }
            return Ok(());
        } else {
            store.explain_refused_limit(wanted)
        };
        let memory_mb = wanted >> 20;
        Err(fail(format!(
            "cannot apply the new memory limit: {cause}  memory_mb={memory_mb}"
        )))
    }

    fn apply_item_size(&self, new: &Config) -> Result<(), Failed> {
        let running = self.shared.settings.effective();
        let size = new.store.item_size_max;
        if size == running.store.item_size_max {
            return Ok(());
        }
        check_item_size(&running, new).map_err(|cause| {
            let wanted = show_bytes(size.into());
            let kept = show_bytes(running.store.item_size_max.into());
            fail(format!("cannot apply -I {wanted}, keeping {kept}: {cause}"))
        })?;
        self.configure(|it| it.store.item_size_max = size);
        Ok(())
    }

    fn apply_connection_limit(&self, new: &Config) -> Result<(), Failed> {
        let settings = &self.shared.settings;
        if new.conn_limit == settings.configured().conn_limit {
            return Ok(());
        }
        let mut fitting = new.clone();
        let needed_files = fit_connections_to_files(&mut fitting)
            .map_err(|error| fail(format!("cannot apply the new connection limit: {error}")))?;
        *settings.needed_open_files.lock() = needed_files;
        self.shared
            .configure_conn_limit(new.conn_limit, fitting.conn_limit);
        Ok(())
    }

    fn apply_replication_credentials(&self, new: &Config) -> Result<(), Failed> {
        check_replication_credentials(new).map_err(|error| {
            fail(format!(
                "replication credentials not reloaded, keeping the old ones: {error}"
            ))
        })?;
        self.configure(|it| it.cluster.copies_credentials = new.cluster.copies_credentials.clone());
        let reloads = &self.shared.settings.credential_reloads;
        reloads.fetch_add(1, Ordering::Release);
        Ok(())
    }
}

/// Checks a new `-I` against the settings in effect. They can differ from those that it was validated with, because of
/// `cache_memlimit` or a change that still awaits a restart.
fn check_item_size(running: &Config, new: &Config) -> Result<(), String> {
    let size = new.store.item_size_max;
    if size < running.store.item_size_max {
        return Err(
            "lowering the limit needs a restart, because larger items may be stored".to_owned(),
        );
    }
    if u64::from(size) > running.store.memory_limit / 2 {
        let memory_mb = running.store.memory_limit >> 20;
        return Err(format!(
            "it must not be above half of the memory limit in effect, -m {memory_mb}"
        ));
    }
    // A small `-I` lowers the default of `slab_chunk_max`. If that changed too, the next warm restart would find other
    // slab classes and discard all items.
    if new.store.slab_chunk_max != running.store.slab_chunk_max {
        let chunk_kb = running.store.slab_chunk_max >> 10;
        return Err(format!(
            "the slab classes would change; add -o slab_chunk_max={chunk_kb} to keep them, and reload again"
        ));
    }
    running.flash.check(size)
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

    fn parsed(flags: &str) -> Config {
        let words = ["larderd"].into_iter().chain(flags.split(' '));
        match parse::parse(words.map(OsString::from), &[]) {
            Ok(StartAction::Run(loaded)) => loaded.config,
            _ => panic!("invalid flags: {flags}"),
        }
    }

    fn started(flags: &str) -> Reload {
        Reload {
            arguments: Vec::new(),
            shared: Arc::new(Shared::in_process(parsed(flags)).unwrap()),
            initial_file: Vec::new(),
            tls: Arc::default(),
            admin: None,
            is_compress_given: false,
            is_threads_given: false,
            was_root: false,
            is_auto_limit_tight: false,
        }
    }

    /// Returns `-m` and `-I` after the reload, in MiB.
    fn limits_after(reload: &Reload, flags: &str) -> (u64, u32) {
        let new = parsed(flags);
        let memory = reload.apply_memory_limit(new.store.memory_limit, false);
        let item_size = reload.apply_item_size(&new);
        let configured = reload.shared.settings.configured();
        let is_applied = flags::differing(&new, &configured).all(|it| !it.is_reloadable());
        assert_eq!(memory.and(item_size).is_ok(), is_applied, "{flags}");
        let store = &reload.shared.store;
        (store.memory_limit() >> 20, store.item_size_max() >> 20)
    }

    #[test]
    fn the_item_size_limit_only_grows_and_stays_within_half_of_the_memory() {
        let reload = &started("-m 16");
        assert_eq!(limits_after(reload, "-m 16 -I 8m"), (16, 8));
        assert_eq!(limits_after(reload, "-m 32 -I 16m"), (32, 16));
        assert_eq!(limits_after(reload, "-m 32 -I 2m"), (32, 16));
        assert_eq!(limits_after(reload, "-m 8 -I 2m"), (32, 16));
    }

    #[test]
    fn a_memory_limit_beyond_the_address_space_is_refused_with_the_highest_possible_one() {
        let reload = &started("-m 16");
        assert_eq!(limits_after(reload, "-m 4096"), (16, 1));
        let cause = reload.shared.store.explain_refused_limit(4096 << 20);
        assert!(
            cause.contains("at most -m 4095;") && cause.contains("restart"),
            "{cause}"
        );
        assert_eq!(limits_after(reload, "-m 4095"), (4095, 1));
    }

    #[test]
    fn an_automatic_limit_stays_automatic_if_its_replacement_is_refused() {
        let reload = started("-m 16");
        reload.configure(|it| it.is_memory_limit_auto = true);
        let is_auto = || reload.shared.settings.effective().is_memory_limit_auto;
        // Whatever the container, this is less than twice the item size limit in effect.
        let refused = parsed("-m 1 -I 512k");
        assert!(reload.reload_memory_limit(&refused).is_err());
        assert!(is_auto());
        assert!(reload.reload_memory_limit(&parsed("-m 8")).is_ok());
        assert!(!is_auto());
    }

    #[test]
    fn a_refused_item_size_limit_is_tried_again_by_the_next_reload() {
        let reload = &started("-m 32");
        reload.shared.change_memory_limit(8).unwrap();
        assert_eq!(limits_after(reload, "-m 32 -I 8m"), (8, 1));
        reload.shared.change_memory_limit(16).unwrap();
        assert_eq!(limits_after(reload, "-m 32 -I 8m"), (16, 8));
    }

    #[test]
    fn the_item_size_limit_must_fit_the_slab_classes_and_flash_pages_in_use() {
        let check = |running, new| check_item_size(&parsed(running), &parsed(new));
        let refused = check("-I 64k", "-I 2m").unwrap_err();
        assert!(refused.contains("-o slab_chunk_max=64"), "{refused}");
        assert_eq!(check("-I 64k", "-I 2m -o slab_chunk_max=64"), Ok(()));
        let refused = check(
            "-o ext_path=flash:64m,ext_page_size=8",
            "-I 8m -o ext_path=flash:64m,ext_page_size=16",
        );
        assert!(refused.unwrap_err().contains("ext_page_size=8"));
    }
}
