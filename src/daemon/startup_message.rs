//! Messages that announce readiness: for the log, for systemd, and for a user at a terminal.

use std::env;

use crate::VERSION;
use crate::config::Config;
use crate::server::Server;
use crate::util::host_memory::UsableMemory;

pub(super) fn log(config: &Config, server: &Server) {
    let unix = config.unix_socket.as_ref();
    log::info!(
        "serving  tcp={} udp={} unix={} workers={} memory_mb={} pid={}",
        tcp_addresses(server).join(","),
        server.udp_addresses.len(),
        unix.map_or_else(String::new, |path| path.display().to_string()),
        config.store.workers,
        config.store.memory_limit >> 20,
        std::process::id()
    );
    if let Some(member) = server.shared.pair() {
        let role = member.role.name();
        let peer = member.peer().address();
        log::info!("pair: this node is the {role}  peer={peer}");
    }
    // memcached logs every command at -vv, so users who expect that get a hint at the same verbosity.
    log::debug!(
        "commands are not logged at any verbosity; to see them, run `larder monitor` or send `watch fetchers mutations`"
    );
}

/// Logs the result of `-m auto` at every verbosity, because no setting shows it.
pub(super) fn log_auto_limit(limit: u64, container: UsableMemory) {
    log::logger().log(
        &log::Record::builder()
            .level(log::Level::Info)
            .target(module_path!())
            .args(format_args!(
                "-m auto: the memory limit is {} MiB, in a container or unit of {} MiB",
                limit >> 20,
                container.size >> 20
            ))
            .build(),
    );
}

/// Status line for systemd.
pub(super) fn status(config: &Config, server: &Server) -> String {
    let at = addresses(config, server);
    // Omit the memory limit, because it can change at run time.
    let mut status = format!("Serving {at} with {} threads", config.store.workers);
    if let Some(role) = server.pair_role() {
        status += &format!(" as the {} of a pair", role.name());
    }
    // A newline would start another field of the `sd_notify` message.
    status.replace(char::is_control, "?")
}

/// Why a node with replication is not ready yet, for `systemctl status`.
pub(super) fn unready_status(server: &Server) -> String {
    match server.peer_error().filter(|_| server.is_awaiting_peer()) {
        Some((peer, error)) => {
            let status = format!(
                "Not ready: cannot replicate with {}: {error}",
                peer.address()
            );
            status.replace(char::is_control, "?")
        }
        None if server.is_awaiting_peer() => "Not ready: cannot replicate with a peer".to_owned(),
        None => "Resyncing items from peers".to_owned(),
    }
}

/// Summary and next steps. `admin` is the URL of the dashboard, or the path of its Unix socket.
pub(super) fn terminal(config: &Config, server: &Server, admin: Option<&str>) -> String {
    let mut rows = vec![
        ("Addresses", addresses(config, server)),
        ("Memory", format!("{} MiB", config.store.memory_limit >> 20)),
        (
            "Dashboard",
            admin.unwrap_or("none; start with --admin 9150").to_owned(),
        ),
    ];
    if let Some(member) = server.shared.pair() {
        let role = member.role.name();
        let peer = member.peer().address();
        rows.push(("Pair", format!("{role}; the other node is {peer}")));
    }
    let is_open = config.users_file().is_none() && !config.tls.is_required();
    if is_open && let Some(address) = server.tcp_addresses.first() {
        let ip = address.ip();
        let port = address.port();
        rows.push((
            "Try it",
            format!("printf 'version\\nquit\\n' | nc {ip} {port}"),
        ));
    }
    rows.push(("Client", client_hint().to_owned()));
    rows.push(("Stop", "Ctrl-C".to_owned()));
    let rows = rows
        .iter()
        .map(|(name, text)| format!("  {name:<10} {text}\n"));
    format!(
        "\nlarder {VERSION} is ready for memcached clients.\n\n{}\n",
        rows.collect::<String>()
    )
}

/// Returns a hint on how to run or install the `larder` client. The docs and the admin page suggest its commands, but
/// it may be missing, because `make run` builds only the daemon.
fn client_hint() -> &'static str {
    let path = env::var_os("PATH").unwrap_or_default();
    let is_installed = env::split_paths(&path).any(|directory| directory.join("larder").is_file());
    if is_installed {
        "larder --help"
    } else {
        "`larder` is not in PATH; to install it, run `make install-client` in the source directory"
    }
}

fn tcp_addresses(server: &Server) -> Vec<String> {
    server
        .tcp_addresses
        .iter()
        .map(ToString::to_string)
        .collect()
}

/// TCP addresses and the Unix socket.
pub(super) fn addresses(config: &Config, server: &Server) -> String {
    let mut all = tcp_addresses(server);
    let unix = config.unix_socket.iter();
    all.extend(unix.map(|path| path.display().to_string()));
    all.join(", ")
}
