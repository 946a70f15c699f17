//! Checks that involve several settings: errors stop larderd, warnings are logged.

use std::path::PathBuf;

use super::cluster::ClusterSource;
use super::tls::{ListenTls, verify};
use super::value::show_bytes;
use super::{BindingProtocol, Config, Listen};
use crate::store::LruConfig;
use crate::util::host_memory::UsableMemory;

/// Returns an error for each combination of settings that contradict each other.
pub(super) fn errors(config: &Config) -> Vec<String> {
    let checks = [
        check_login(config),
        check_cluster(config),
        check_replication(config),
        check_storage(config),
        check_tls(config),
        check_admin(config),
        config.flash.check(config.store.item_size_max),
    ];
    let mut errors: Vec<String> = checks.into_iter().filter_map(Result::err).collect();
    errors.extend(size_errors(config));
    errors
}

fn check_cluster(config: &Config) -> Result<(), String> {
    let source = config.cluster.source();
    if config.drop_privileges && matches!(source, ClusterSource::Dns | ClusterSource::Etcd) {
        return Err(format!(
            "--cluster-{}: needs outgoing connections, which -o drop_privileges blocks; remove \
             one of them",
            source.name()
        ));
    }
    Ok(())
}

fn check_replication(config: &Config) -> Result<(), String> {
    config.cluster.check_replication()?;
    let Some(option) = config.cluster.replication_option() else {
        return Ok(());
    };
    let is_pair = config.cluster.pair.is_some();
    let wrong = match config.protocol {
        _ if is_pair && !config.flash.files.is_empty() => {
            "cannot be combined with -o ext_path, because values on flash are not replicated; remove one of them"
        }
        _ if is_pair && config.tcp_port == 0 => {
            "the other node needs a TCP port to connect to; set one with -p, and name a Unix socket in -l instead of -s"
        }
        _ if config.drop_privileges => {
            "needs outgoing connections, which -o drop_privileges blocks; remove one of them"
        }
        _ if !config.dump_enabled && config.users_file().is_none() => {
            "any client can list the keys despite -X, by posing as a peer; require authentication with -Y FILE, or \
             remove -X"
        }
        BindingProtocol::Binary => {
            "replication uses the text protocol; use -B auto, and with -S also -Y FILE"
        }
        _ => return Ok(()),
    };
    Err(format!("{option}: {wrong}"))
}

fn check_storage(config: &Config) -> Result<(), String> {
    if config.keep_memory && config.memory_file.is_some() {
        return Err(
            "--keep-memory: -e already keeps the items; remove one of them, or use \
             --keep-listeners to keep only the listeners"
                .to_owned(),
        );
    }
    let memory_file = config.memory_file.iter();
    let meta = memory_file
        .clone()
        .map(|file| PathBuf::from(format!("{}.meta", file.display())));
    let mut paths: Vec<PathBuf> = memory_file.cloned().chain(meta).collect();
    paths.extend(config.snapshot_file.clone());
    paths.extend(config.flash.files.iter().map(|file| file.path.clone()));
    paths.sort();
    if let Some([path, _]) = paths.array_windows().find(|[a, b]| a == b) {
        let path = path.display();
        return Err(format!(
            "{path}: -e, --snapshot and ext_path need a file each"
        ));
    }
    if config.snapshot_interval_s != 0 && config.snapshot_file.is_none() {
        return Err("--snapshot-interval: needs a file, --snapshot FILE".to_owned());
    }
    if config.listen_after_load && config.keeps_listeners() {
        let cause = "with --keep-listeners or --keep-memory, the ports stay open during a restart";
        return Err(format!(
            "--listen-after-load: {cause}; remove one of the options"
        ));
    }
    if config.snapshot_once_s != 0 && config.snapshot_file.is_none() {
        return Err("--snapshot-once: needs a file, --snapshot FILE".to_owned());
    }
    if config.snapshot_once_s != 0 && config.snapshot_interval_s != 0 {
        return Err(
            "--snapshot-once: it limits the age of a snapshot that is loaded once; remove --snapshot-interval"
                .to_owned(),
        );
    }
    Ok(())
}

fn check_admin(config: &Config) -> Result<(), String> {
    if config.admin_tls && config.tls.chain_cert.is_none() {
        return Err("--admin-tls: TLS needs a certificate, -o ssl_chain_cert=FILE".to_owned());
    }
    if config.admin.is_local() || config.admin_token_file.is_some() || config.public_metrics {
        return Ok(());
    }
    Err(format!(
        "--admin {}: other hosts can connect, so an access token is required; add \
         --admin-token-file FILE, use a loopback address, or serve only metrics and health checks \
         (--public-metrics)",
        config.admin
    ))
}

fn size_errors(config: &Config) -> impl Iterator<Item = String> + use<> {
    let store = &config.store;
    let item_size_max = show_bytes(u64::from(store.item_size_max));
    let chunk_max = format!(
        "-o slab_chunk_max={} (kilobytes)",
        store.slab_chunk_max >> 10
    );
    let slab_size_max = store.slab_sizes.last().copied().unwrap_or(0);
    let hot = store.lru.hot_percent;
    let warm = store.lru.warm_percent;
    let errors = [
        (
            u64::from(store.item_size_max) > store.memory_limit / 2,
            format!(
                "-I {item_size_max}: must not be above half of the memory limit, -m {}",
                store.memory_limit >> 20
            ),
        ),
        (
            !store.item_size_max.is_multiple_of(store.slab_chunk_max),
            format!("-I {item_size_max}: must be a multiple of {chunk_max}"),
        ),
        (
            // memcached's item header takes 48 bytes of the smallest chunk.
            store.chunk_size_min + 48 > store.slab_chunk_max,
            format!("-n {}: does not fit {chunk_max}", store.chunk_size_min),
        ),
        (
            slab_size_max > store.slab_chunk_max,
            format!("-o slab_sizes: {slab_size_max} is above {chunk_max}"),
        ),
        (
            exceeds_queue_share(&store.lru),
            format!("-o hot_lru_pct={hot},warm_lru_pct={warm}: the sum must not be above 80"),
        ),
        (
            lacks_maintainer(&store.lru),
            "-o temporary_ttl: needs lru_maintainer, which is disabled".to_owned(),
        ),
    ];
    let errors = errors.into_iter().filter(|(is_wrong, _)| *is_wrong);
    errors.map(|(_, text)| text)
}

fn exceeds_queue_share(lru: &LruConfig) -> bool {
    lru.hot_percent + lru.warm_percent > 80
}

fn lacks_maintainer(lru: &LruConfig) -> bool {
    lru.temporary_ttl_s.is_some() && !lru.maintainer
}

impl Config {
    /// Returns to the `configured` value where that of a command has become invalid beside a reloaded setting.
    pub(crate) fn drop_contradicting_overrides(&mut self, configured: &Self) {
        let lru = &mut self.store.lru;
        let configured = &configured.store.lru;
        if exceeds_queue_share(lru) {
            lru.hot_percent = configured.hot_percent;
            lru.warm_percent = configured.warm_percent;
        }
        if lacks_maintainer(lru) {
            lru.temporary_ttl_s = configured.temporary_ttl_s;
        }
    }
}

fn check_tls(config: &Config) -> Result<(), String> {
    let tls = &config.tls;
    let listener = |modes: &[ListenTls]| {
        let mut all = config.listen.iter();
        all.find(|listen| listen.tls.is_some_and(|tls| modes.contains(&tls)))
    };
    if tls.verify_mode >= verify::REQUIRE && !tls.is_required() {
        return Err(format!(
            "-o ssl_verify_mode={}: clients without TLS would need no certificate; write `tls required` (-Z), or \
             `ssl-verify-mode 1` until all clients use TLS",
            tls.verify_mode
        ));
    }
    if !tls.is_enabled() {
        return match listener(&[ListenTls::Basic, ListenTls::Mutual]) {
            Some(listen) => Err(format!("-l {listen}: TLS needs -Z")),
            None => Ok(()),
        };
    }
    let option = if tls.is_required() { "-Z" } else { "--tls" };
    if tls.chain_cert.is_none() {
        return Err(format!(
            "{option}: TLS needs a certificate, -o ssl_chain_cert=FILE"
        ));
    }
    if config.tcp_port == 0 && config.unix_socket.is_none() {
        return Err(format!("{option}: TLS needs a TCP port; set one with -p"));
    }
    if tls.ca_cert.is_none() && tls.verify_mode >= verify::REQUIRE {
        return Err(format!(
            "-o ssl_verify_mode={}: needs CA certificates to verify client certificates, -o ssl_ca_cert=FILE",
            tls.verify_mode
        ));
    }
    Ok(())
}

/// If authentication is required, clients must be able to authenticate on every listener.
fn check_login(config: &Config) -> Result<(), String> {
    let flag = match (&config.auth_file, config.sasl) {
        (None, false) => return Ok(()),
        (Some(_), _) => "-Y",
        (None, true) => "-S",
    };
    if config.udp_port != 0 {
        return Err(format!(
            "{flag}: UDP clients cannot authenticate; disable UDP (-U 0) or remove {flag}"
        ));
    }
    let binary = BindingProtocol::Binary;
    if config.auth_file.is_none() {
        if config.sasl_users.is_none() {
            return Err(
                "-S: no users are configured; add -Y FILE with NAME:PASSWORD lines, or set \
                 MEMCACHED_SASL_PWDB to such a file to use only the binary protocol. Cyrus SASL \
                 databases (SASL_CONF_PATH) are not supported"
                    .to_owned(),
            );
        }
        let has_text = |l: &Listen| l.protocol.is_some_and(|protocol| protocol != binary);
        if config.protocol != binary || config.listen.iter().any(has_text) {
            return Err(
                "-S: text clients cannot authenticate without -Y; add -Y FILE, or enable only the \
                 binary protocol (-B binary, and no other proto[...] in -l)"
                    .to_owned(),
            );
        }
    } else if !config.sasl
        && (config.protocol == binary || config.listen.iter().any(|l| l.protocol == Some(binary)))
    {
        return Err(
            "-Y: binary clients cannot authenticate without -S; add -S, or enable the text protocol \
             (-B auto, or proto[auto]: in -l)"
                .to_owned(),
        );
    }
    Ok(())
}

pub(super) fn warnings(config: &Config) -> Vec<String> {
    let tls = &config.tls;
    let has_unused_files = (tls.chain_cert.is_some() || tls.key.is_some()) && !config.admin_tls;
    let warnings = [
        (
            config.tcp_port == 0 && config.udp_port == 0 && config.unix_socket.is_none(),
            "-p 0: no listener is enabled; set a TCP port (-p), a UDP port (-U) or a Unix socket (-s)",
        ),
        (
            config.tcp_port == 0 && tls.is_enabled() && config.unix_socket.is_some(),
            "-Z: no effect, connections to the Unix socket are not encrypted",
        ),
        (
            config.sasl && config.auth_file.is_some() && config.sasl_users.is_some(),
            "MEMCACHED_SASL_PWDB: ignored, the users are those of -Y",
        ),
        (
            config.cluster.standby && config.cluster.etcd.urls.is_empty(),
            "--standby: no effect without --cluster-etcd; the standby of a pair is the second node in --pair",
        ),
        (
            config.store.workers > 64,
            "-t: more threads than CPU cores make larderd slower",
        ),
        (
            tls.min_version_raised,
            "-o ssl_min_version: TLS 1.0 and 1.1 are not supported, the minimum is TLS 1.2",
        ),
        (
            !tls.is_enabled() && (has_unused_files || tls.verify_mode != verify::NONE),
            "-o ssl_*: connections are not encrypted; enable TLS with -Z or --tls",
        ),
        (
            tls.is_enabled() && config.udp_port != 0,
            "-U: UDP is not encrypted, TLS is for TCP only",
        ),
        (
            tls.is_enabled() && tls.verify_mode == verify::REQUEST && tls.ca_cert.is_none(),
            "-o ssl_verify_mode=1: no effect without -o ssl_ca_cert=FILE",
        ),
        (
            tls.ca_cert.is_none()
                && config
                    .listen
                    .iter()
                    .any(|l| l.tls == Some(ListenTls::Mutual)),
            "-l mtls: no client can connect without CA certificates, -o ssl_ca_cert=FILE",
        ),
    ];
    let warnings = warnings.into_iter().filter(|(applies, _)| *applies);
    let warnings = warnings.map(|(_, text)| text.to_owned());
    warnings.chain(open_warning(config)).collect()
}

/// Warns if the memory limit leaves too little of the usable memory for connections and the system. The wording matches
/// `larder doctor`.
pub(super) fn memory_warning(config: &Config, usable: UsableMemory) -> Option<String> {
    let memory_limit = config.store.memory_limit;
    let most = config.advisable_limit(usable);
    (most > 0 && memory_limit > most).then(|| {
        format!(
            "-m is {} MiB, and this host or container has {} MiB: connections and the system need memory too; \
             lower -m to {} or less",
            memory_limit >> 20,
            usable.size >> 20,
            most >> 20
        )
    })
}

/// Warns about addresses that other hosts can use without authentication.
fn open_warning(config: &Config) -> Option<String> {
    if config.users_file().is_some() {
        return None;
    }
    let is_mutual = |listen: &Listen| config.tls_of(listen).is_some_and(|m| m >= verify::REQUIRE);
    let mut open = config.tcp_listen();
    open.retain(|listen| !is_mutual(listen));
    // UDP has no client certificates.
    open.extend(config.udp_listen());
    open.retain(|listen| !listen.is_local());
    let mut open: Vec<String> = open.into_iter().map(|listen| listen.host).collect();
    open.sort();
    open.dedup();
    (!open.is_empty()).then(|| {
        format!(
            "-l {}: all hosts that can connect can read and change all items; require authentication \
             (-Y FILE) or client certificates (-o ssl_verify_mode=2), or listen on loopback only",
            open.join(",")
        )
    })
}
