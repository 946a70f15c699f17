//! What the health checks need to know about the daemon's setup: who can reach it, which checks are silenced, and
//! which settings cancel each other. These fields are part of `stats larder`.

use crate::auth::{Permission, Users};
use crate::config::tls::verify;
use crate::config::{Config, Listen};
use crate::diagnosis::metrics::setup::{Exposure, SettingConflict, SetupStats};
use crate::session::Shared;
use crate::store::{LruPolicy, StoreConfig};
use crate::util::host_memory::usable_memory;
use crate::util::host_network::HostNetwork;
use crate::util::host_port;

/// Smallest value that the store compresses, in bytes.
const COMPRESSED_VALUE_SIZE_MIN: u32 = 48;

/// The value of a field that has nothing to list.
const NONE: &str = "none";

pub(crate) fn setup(shared: &Shared, config: &Config) -> SetupStats {
    let checks: Vec<&str> = config.silenced_checks.iter().map(String::as_str).collect();
    let conflicts = SettingConflict::ALL.into_iter();
    let conflicts = conflicts.filter(|conflict| has_conflict(config, *conflict));
    let conflicts: Vec<&str> = conflicts.map(SettingConflict::name).collect();

    let network = *shared.host_network.lock();
    let users = shared.authenticator.users();
    let users = users.as_ref().map(|users| &***users);
    let listeners = config.tcp_listen();
    let listeners = listeners.iter().filter(|listen| !listen.is_local());
    let exposures =
        listeners.map(|listen| (&*listen.host, exposure(listen, config, users, network)));
    let (host, exposure) = exposures.max_by_key(|(_, it)| risk(*it)).unzip();
    let sockets = config.udp_listen();
    let sockets = sockets.iter().filter(|listen| !listen.is_local());
    let udp = sockets.max_by_key(|listen| network.scope_of(&listen.host));
    let configured = shared.settings.configured();
    let pending = shared.settings.pending_settings.lock();
    let open_listener = users.and_then(Users::open_listener);
    SetupStats {
        pending_settings: (!pending.is_empty()).then(|| list(&pending)),
        open_listener: open_listener.map(|line| line.name().to_owned()),
        open_listener_idle_s: open_listener
            .and_then(|line| line.rights().last_anonymous_client_s())
            .map(|at_s| shared.clock.now().uptime_s.saturating_sub(at_s).into()),
        silenced_checks: list(&checks),
        setting_conflicts: list(&conflicts),
        failed_reload_parts: list(&shared.settings.failed_reload_parts.lock()),
        configured_maxbytes: configured.store.memory_limit,
        advisable_maxbytes: Some(config.advisable_limit(usable_memory("self"))),
        needed_open_files: *shared.settings.needed_open_files.lock(),
        tls_mode: Some(config.tls.mode.name().to_owned()),
        exposed_address: host.unwrap_or(NONE).to_owned(),
        exposure,
        exposed_udp_port: udp.map(|udp| udp.port.unwrap_or(0)),
        exposed_udp_scope: udp.map(|udp| network.scope_of(&udp.host)),
    }
}

fn list(names: &[&str]) -> String {
    if names.is_empty() {
        NONE.to_owned()
    } else {
        names.join(",")
    }
}

fn has_conflict(config: &Config, conflict: SettingConflict) -> bool {
    let store = &config.store;
    let policy = store.lru.policy;
    match conflict {
        SettingConflict::PolicyWithoutEviction => {
            !store.evict && matches!(policy, LruPolicy::S3Fifo | LruPolicy::VolatileTtl)
        }
        SettingConflict::S3FifoWithoutQueues => policy == LruPolicy::S3Fifo && !store.lru.segmented,
        SettingConflict::TemporaryTtlWithVolatileTtl => {
            policy == LruPolicy::VolatileTtl && store.lru.temporary_ttl_s.is_some()
        }
        SettingConflict::GrowthFactorWithSlabSizes => {
            let default = StoreConfig::default().growth_factor;
            !store.slab_sizes.is_empty() && store.growth_factor.total_cmp(&default).is_ne()
        }
        SettingConflict::CompressionWithFlash => {
            store.compress
                && !config.flash.files.is_empty()
                && config.flash.tuning.item_size < COMPRESSED_VALUE_SIZE_MIN
        }
    }
}

/// How well a TCP listener that other hosts can reach is protected.
fn exposure(
    listen: &Listen,
    config: &Config,
    users: Option<&Users>,
    network: HostNetwork,
) -> Exposure {
    let certificates = config.tls_of(listen);
    let address = host_port::join(&listen.host, listen.port.unwrap_or(0));
    let anonymous = users.and_then(|users| users.guest(&address));
    let anonymous = anonymous.map(|identity| identity.permissions());
    let is_open = anonymous.is_some_and(|acl| {
        acl.allows(Permission::Read) && acl.prefixes().is_empty() || acl.may_write_every_key()
    });
    Exposure {
        scope: network.scope_of(&listen.host),
        is_authenticated: users.is_some() && !is_open || certificates >= Some(verify::REQUIRE),
        is_encrypted: certificates.is_some(),
        is_flush_open: match anonymous {
            Some(acl) => acl.may_flush_everything(),
            None => users.is_none_or(|users| users.acl_summary().may_all_flush),
        },
    }
}

/// Orders listeners as the `access` check rates them: any weakness on a public address outweighs a private one.
fn risk(exposure: Exposure) -> impl Ord {
    let is_weak = !exposure.is_authenticated || !exposure.is_encrypted;
    (is_weak, exposure.scope, !exposure.is_authenticated)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::flags;
    use crate::diagnosis::{Diagnosis, Severity, examine};
    use crate::session::stats::diagnosis::health;
    use crate::util::host_network::AddressScope;

    /// Diagnoses a daemon with these settings and this users file, on a host whose addresses have this scope.
    fn diagnose(settings: &[(&str, &str)], users: &str, scope: AddressScope) -> Vec<Diagnosis> {
        let mut config = Config::default();
        for (name, value) in settings {
            let (_, setting) = flags::by_name(name).expect(name);
            (setting.apply)(&mut config, value).expect(value);
        }
        let file = tempfile::NamedTempFile::new().unwrap();
        if !users.is_empty() {
            std::fs::write(file.path(), users).unwrap();
            config.auth_file = Some(file.path().to_owned());
        }
        let shared = Shared::in_process(config).unwrap();
        *shared.host_network.lock() = HostNetwork {
            ipv4: scope,
            ipv6: scope,
        };
        examine(&health::metrics(&shared, shared.clock.now()))
    }

    fn of<'d>(diagnoses: &'d [Diagnosis], check: &str) -> Option<&'d Diagnosis> {
        diagnoses.iter().find(|it| it.subject == check)
    }

    #[test]
    fn only_a_public_address_needs_authentication() {
        use AddressScope::{Private, Public, Unknown};
        use Severity::{Critical, Fine, Note, Warning};
        for (listen, users, host, severity) in [
            ("127.0.0.1", "", Public, Fine),
            ("10.0.0.5", "", Public, Note),
            ("10.0.0.5", "ann:secret", Public, Note),
            ("0.0.0.0", "", Private, Note),
            ("0.0.0.0", "", Unknown, Note),
            ("0.0.0.0", "", Public, Critical),
            ("203.0.113.5,10.0.0.5", "", Private, Critical),
            ("203.0.113.5", "ann:secret", Private, Warning),
            (
                "203.0.113.5",
                "ann:secret\nuser ann +@all\nuser * +@read",
                Private,
                Critical,
            ),
            (
                "203.0.113.5",
                "ann:secret\nuser ann +@all\nuser *@unix +@read",
                Private,
                Warning,
            ),
        ] {
            let diagnoses = diagnose(&[("listen", listen)], users, host);
            let access = of(&diagnoses, "access").unwrap();
            assert_eq!(access.severity, severity, "{listen} {users}: {access:?}");
        }
        for (listen, severity) in [("10.0.0.5", Note), ("203.0.113.5", Critical)] {
            let diagnoses = diagnose(&[("listen", listen), ("udp-port", "7")], "", Private);
            assert_eq!(of(&diagnoses, "udp").unwrap().severity, severity);
        }
    }

    #[test]
    fn a_silenced_check_is_not_critical_for_the_page_or_the_log() {
        let settings = [("listen", "203.0.113.5"), ("silence", "access")];
        let diagnoses = diagnose(&settings, "", AddressScope::Public);
        let access = of(&diagnoses, "access").unwrap();
        assert_eq!(access.severity, Severity::Note);
        assert_eq!(access.silenced, Some(Severity::Critical));
    }

    #[test]
    fn any_client_can_flush_only_if_no_acl_prevents_it() {
        for (users, is_reported) in [
            ("", true),
            ("app:secret", true),
            (
                "app:secret\nop:secret\nuser op +@all\nuser app +@all ~app:*",
                false,
            ),
            (
                "app:secret\nop:secret\nuser op +@all\nuser app +@read +@write",
                false,
            ),
            ("app:secret\nuser app +@read\nuser * +@admin", true),
        ] {
            let diagnoses = diagnose(&[("listen", "10.0.0.5")], users, AddressScope::Private);
            assert_eq!(of(&diagnoses, "settings").is_some(), is_reported, "{users}");
        }
    }

    #[test]
    fn a_prefix_acl_is_reported_unless_compression_is_off_anyway() {
        let users = "app1:secret\nop:secret\nuser op +@all\nuser app1 +@read +@write ~app1:*";
        let diagnoses = diagnose(&[], users, AddressScope::Private);
        let compression = of(&diagnoses, "compression").unwrap();
        assert_eq!(compression.severity, Severity::Note);
        assert!(
            compression.seen.contains("user `app1` is"),
            "{compression:?}"
        );
        for (settings, users) in [(&[("compress", "no")][..], users), (&[], "app1:secret")] {
            let diagnoses = diagnose(settings, users, AddressScope::Private);
            assert!(of(&diagnoses, "compression").is_none(), "{users}");
        }
    }

    #[test]
    fn a_conflict_is_reported_only_when_both_settings_are_present() {
        let conflict = |settings: &[(&str, &str)]| {
            let diagnoses = diagnose(settings, "", AddressScope::Private);
            of(&diagnoses, "conflicts").map(|it| it.seen.clone())
        };
        for (first, second, words) in [
            (("lru-policy", "s3fifo"), ("disable-evictions", "yes"), "-M"),
            (
                ("lru-policy", "s3fifo"),
                ("lru-maintainer", "no"),
                "segmented",
            ),
            (
                ("lru-policy", "volatile-ttl"),
                ("temporary-ttl", "60"),
                "temporary_ttl",
            ),
            (
                ("slab-sizes", "128-256"),
                ("slab-growth-factor", "1.1"),
                "-f",
            ),
            (
                ("ext-path", "/flash:1G"),
                ("ext-item-size", "40"),
                "ext_item_size",
            ),
        ] {
            assert_eq!((conflict(&[first]), conflict(&[second])), (None, None));
            assert!(conflict(&[first, second]).expect(words).contains(words));
        }
    }
}
