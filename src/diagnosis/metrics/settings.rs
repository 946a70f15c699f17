//! The settings that the checks examine, from `stats settings`.

use super::LarderStats;
use super::setup::SetupStats;
use super::table::stats_table;
use crate::util::host_network::{AddressScope, HostNetwork};
use crate::util::host_port;

stats_table! {
    struct SettingStats {
        domain_socket: String,
        inter: String,
        tcpport: String,
        udpport: u16,
        auth_enabled_sasl: String,
        auth_enabled_ascii: String,
        ssl_enabled: bool,
        ssl_verify_mode: u64,
        evictions: String,
        cas_enabled: String,
        flush_enabled: bool,
        lru_crawler: String,
        lru_maintainer_thread: String,
        slab_reassign: String,
        slab_automove: String,
        growth_factor: String,
        idle_timeout: u64,
        tcp_backlog: u64,
        item_size_max: u64,
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct ServerSettings {
    /// Address that other hosts can reach by TCP.
    pub(crate) public_address: Option<String>,
    pub(crate) scope: AddressScope,
    /// Port that other hosts can reach by UDP; 0 for none.
    pub(crate) public_udp_port: u16,
    pub(crate) udp_scope: AddressScope,
    /// A password or a client certificate is required.
    pub(crate) login: bool,
    pub(crate) tls: bool,
    /// False with `-M` or the policy `noeviction`.
    pub(crate) eviction: bool,
    pub(crate) is_cas_disabled: bool,
    /// Any client can flush the whole cache. False with `-F`, or if an ACL prevents it.
    pub(crate) flush_all: bool,
    /// The LRU crawler and the LRU maintainer both run.
    pub(crate) lru_threads: bool,
    pub(crate) slab_reassign: bool,
    pub(crate) slab_automove: bool,
    /// Slab classes are set by `-o slab_sizes`, so `-f` has no effect.
    pub(crate) slab_sizes: bool,
    pub(crate) growth_factor: f64,
    pub(crate) idle_timeout_s: u64,
    pub(crate) tcp_backlog: u64,
    pub(crate) item_size_max: u64,
}

impl ServerSettings {
    pub(super) fn of(stats: &SettingStats, larder: &LarderStats) -> Self {
        let is_unix = !matches!(&*stats.domain_socket, "" | "NULL");
        let address = match &*stats.inter {
            "" | "NULL" => "every address",
            address => address,
        };
        let is_public = !is_unix && !is_loopback(address);
        // With text authentication (`-Y`), `stats settings` reports the name of the users file instead of "yes".
        let is_on = |value: &str| !matches!(value, "" | "no");
        let wants_certificate = stats.ssl_enabled && stats.ssl_verify_mode == 2;
        let scope = widest_scope(address, HostNetwork::UNKNOWN);
        let mut settings = Self {
            scope,
            udp_scope: scope,
            public_address: (is_public && stats.tcpport != "0").then(|| address.to_owned()),
            public_udp_port: if is_public { stats.udpport } else { 0 },
            login: is_on(&stats.auth_enabled_sasl)
                || is_on(&stats.auth_enabled_ascii)
                || wants_certificate,
            tls: stats.ssl_enabled,
            eviction: stats.evictions != "off",
            is_cas_disabled: stats.cas_enabled == "no",
            flush_all: stats.flush_enabled,
            lru_threads: stats.lru_crawler != "no" && stats.lru_maintainer_thread != "no",
            slab_reassign: stats.slab_reassign != "no",
            slab_automove: stats.slab_automove != "0",
            slab_sizes: larder.slab_sizes,
            growth_factor: stats.growth_factor.parse().unwrap_or(1.25),
            idle_timeout_s: stats.idle_timeout,
            tcp_backlog: stats.tcp_backlog,
            item_size_max: stats.item_size_max,
        };
        if let Some(setup) = &larder.setup {
            settings.set_exposure(setup);
        }
        settings
    }

    /// Replaces what `stats settings` implies with what larderd reports about its least protected listener.
    fn set_exposure(&mut self, setup: &SetupStats) {
        let exposure = setup.exposure.unwrap_or_default();
        self.public_address = setup.exposure.map(|_| setup.exposed_address.clone());
        self.scope = exposure.scope;
        self.login = exposure.is_authenticated;
        self.tls = exposure.is_encrypted;
        self.flush_all &= exposure.is_flush_open;
        self.public_udp_port = setup.exposed_udp_port.unwrap_or(0);
        self.udp_scope = setup.exposed_udp_scope.unwrap_or_default();
    }

    /// Judges wildcards and names by the addresses of the host, for a server that does not do so itself.
    #[cfg(feature = "client")]
    pub(crate) fn resolve_wildcards(&mut self, network: HostNetwork) {
        if let Some(inter) = &self.public_address {
            self.scope = widest_scope(inter, network);
            self.udp_scope = self.scope;
        }
    }
}

/// Returns the widest scope among the addresses in `inter`, which has the syntax of `-l`.
fn widest_scope(inter: &str, network: HostNetwork) -> AddressScope {
    let scope = |address: &str| {
        let mut address = address.trim();
        for prefix in ["notls:", "btls:", "mtls:"] {
            address = address.strip_prefix(prefix).unwrap_or(address);
        }
        match host_port::split(address) {
            Ok(("localhost", _)) => AddressScope::Private,
            Ok((host, _)) => network.scope_of(host),
            Err(_) => network.scope_of(address),
        }
    };
    inter.split(',').map(scope).max().unwrap_or_default()
}

/// True if `inter` contains only loopback addresses.
fn is_loopback(inter: &str) -> bool {
    inter.split(',').all(|address| {
        let host = address
            .rsplit_once('[')
            .map_or(address, |(_, host)| host)
            .trim();
        let host = host.strip_prefix("notls:").unwrap_or(host);
        host.starts_with("127.") || host.starts_with("::1") || host.starts_with("localhost")
    })
}
