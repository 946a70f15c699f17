//! `--check-config`: reports why larderd would not start, without starting it.
//!
//! The check follows the order of startup: it first checks the steps that run with the caller's privileges, then
//! switches to the `-u` user for the rest. It runs alongside a live daemon and in package scripts, so it never writes
//! or locks a file, and never binds a configured port.
//!
//! Some results depend on how larderd is started, because a systemd unit sets the user, the limits and the
//! capabilities, and creates directories. Those results are caveats: they are logged as warnings and leave the exit
//! code at 0, but the configuration is not reported as valid. Emptying the memory file is a caveat too.
//!
//! Start reading at `run`. `paths.rs` checks files and directories, and `report.rs` collects the results.
//! `pending.rs` has the part of the check that a reload runs.

mod paths;
pub(super) mod pending;
mod report;

use std::net::SocketAddr;

use nix::unistd::Uid;

use super::{privileges, seccomp, systemd};
use crate::admin;
use crate::config::admin::AdminListen;
use crate::config::loaded::{LoadedConfig, SettingSource};
use crate::config::{Config, flags};
use crate::net::fd_store::Endpoint;
use crate::server::{self, Server};
use crate::session::Authenticator;
use paths::DaemonUser;
use report::CheckReport;

/// Returns the verdict to print, or all errors. Permanently switches the process to the `-u` user.
pub(super) fn run(
    loaded: &LoadedConfig,
    environment: &systemd::Environment,
) -> Result<String, Vec<String>> {
    let config = &loaded.config;
    let mut report = CheckReport {
        errors: Vec::new(),
        caveats: loaded.ignored.clone(),
    };
    let binds = !systemd::announces_activation(environment);
    if binds {
        check_listeners(config, &mut report);
        check_pair(config, &mut report);
    }
    report.require(Server::check(config));
    check_memory_file(loaded, &mut report);
    if let Some(warning) = Authenticator::replication_warning(config) {
        report.caveat("--replication-user", warning);
    }
    if let Some(warning) = Authenticator::compression_warning(config) {
        report.caveat("compress", warning);
    }
    report.require(admin::check(config));
    if config.drop_privileges {
        report.require(seccomp::check().map_err(|error| format!("-o drop_privileges: {error}")));
    }
    report.require(config.check_limit_max());
    check_limits(config, &mut report);
    paths::check_before_switch(config, &mut report);
    let user = switch_user(loaded, &mut report);
    paths::check_after_switch(config, user, &mut report);

    if !report.errors.is_empty() {
        return Err(report.errors);
    }
    let mut verdict = if report.caveats.is_empty() {
        "The configuration is valid.\n".to_owned()
    } else {
        format!(
            "The configuration has no errors, but these settings may not work as written (see the warnings): {}\n",
            report.caveats.join(", ")
        )
    };
    if binds && uses_default_addresses(config) {
        // Scripts may compare the last line, or expect no warnings.
        let note = "Without -l, larderd serves only loopback: unlike with memcached, other hosts cannot connect.\n";
        verdict.insert_str(0, note);
    }
    Ok(verdict)
}

/// That is no caveat, because the packaged configuration means it. But a memcached.conf means all interfaces by it.
fn uses_default_addresses(config: &Config) -> bool {
    let has_port = config.tcp_port != 0 || config.udp_port != 0;
    has_port && !config.listen_is_explicit()
}

fn check_listeners(config: &Config, report: &mut CheckReport) {
    report.require(server::check_addresses(config));
    if let Some(path) = &config.unix_socket {
        paths::check_socket("-s", path, report);
    }
    let endpoints = server::endpoints(config);
    if endpoints.iter().any(|cache| blocks_cache(config, cache)) {
        report.errors.push(format!(
            "--admin {}: the cache listens there too (-l, -p, -s); choose another address",
            config.admin
        ));
    }
    let ports = endpoints.iter().filter_map(|endpoint| match endpoint {
        Endpoint::Tcp(address) | Endpoint::Udp(address) => Some(address.port()),
        Endpoint::Unix { .. } => None,
    });
    if let Some(port) = ports.min()
        && port < first_unprivileged_port()
        && !Uid::effective().is_root()
    {
        let warning = format!(
            "port {port}: needs root, CAP_NET_BIND_SERVICE or socket activation, and this user is not root"
        );
        report.caveat(&format!("port {port}"), warning);
    }
}

fn check_memory_file(loaded: &LoadedConfig, report: &mut CheckReport) {
    let config = &loaded.config;
    report.require(Server::check_memory_is_volatile(config));
    let config_file = (0..flags::all().count()).find_map(|index| match loaded.source(index) {
        SettingSource::File { path, .. } => Some(path.as_path()),
        _ => None,
    });
    match Server::check_kept_items(config, config_file) {
        Ok(None) => {}
        Ok(Some(cause)) => {
            let option = if config.keep_memory {
                "--keep-memory"
            } else {
                "-e"
            };
            let warning = format!("{option}: the next start would empty the memory file: {cause}");
            report.caveat(option, warning);
        }
        Err(error) => report.errors.push(error.to_string()),
    }
}

fn check_pair(config: &Config, report: &mut CheckReport) {
    match Server::check_pair(config) {
        Ok(warnings) => {
            for warning in warnings {
                report.caveat("--pair", warning);
            }
        }
        Err(error) => report.errors.push(error.to_string()),
    }
}

/// Whether the admin listener, which is bound first, takes an address that the cache needs.
fn blocks_cache(config: &Config, cache: &Endpoint) -> bool {
    match (&config.admin, cache) {
        (AdminListen::Unix(admin), Endpoint::Unix { path, .. }) => admin == path,
        (AdminListen::Tcp { port, .. }, Endpoint::Tcp(cache)) if *port == cache.port() => {
            // Without `-l`, the cache starts even if it cannot bind `::1`.
            let is_needed = config.listen_is_explicit() || cache.is_ipv4();
            // The admin listener binds only the first address of its host.
            match admin::endpoints(config).first() {
                Some(Endpoint::Tcp(admin)) => is_needed && overlaps(*admin, *cache),
                _ => false,
            }
        }
        _ => false,
    }
}

fn overlaps(admin: SocketAddr, cache: SocketAddr) -> bool {
    // Unlike the cache, the admin listener also accepts IPv4 on `[::]`.
    let is_dual_stack = admin.is_ipv6() && admin.ip().is_unspecified();
    is_dual_stack || server::addresses_overlap(admin, cache)
}

fn first_unprivileged_port() -> u16 {
    let setting = std::fs::read_to_string("/proc/sys/net/ipv4/ip_unprivileged_port_start");
    let port = setting.ok().and_then(|text| text.trim().parse().ok());
    port.unwrap_or(1024)
}

/// Checks the resource limits. Failures are only warnings, because the daemon may be started with other limits than
/// this process has.
fn check_limits(config: &Config, report: &mut CheckReport) {
    if let Err(error) = privileges::raise_limits(config) {
        report.caveat("-r", error);
    }
    if let Err(error) = server::raise_descriptor_limit(config) {
        report.caveat("-c", error);
    }
    if let Err(error) = config.check_auto_limit() {
        report.caveat("-m", error);
    }
    if let Some(lowered) = config.lowered_limit(config.store.memory_limit) {
        report.caveat("-m", lowered);
    }
}

/// Switches to the user of `-u` as startup does, if the caller is root.
fn switch_user(loaded: &LoadedConfig, report: &mut CheckReport) -> DaemonUser {
    let config = &loaded.config;
    let is_on_command_line = flags::by_name("user")
        .is_some_and(|(index, _)| *loaded.source(index) == SettingSource::CommandLine);
    let switched = match privileges::identity(config) {
        Ok(None) => return DaemonUser::Known,
        Ok(Some(user)) => privileges::switch_user(&user, []),
        Err(error) => Err(error),
    };
    let error = match switched {
        Ok(()) if is_on_command_line => return DaemonUser::Known,
        Ok(()) => return DaemonUser::Assumed,
        Err(error) => error,
    };
    let warning = format!("{error}. A systemd unit with User= needs no -u");
    if is_on_command_line {
        report.errors.push(error.to_string());
    } else if config.user.is_some() {
        report.caveat("-u", warning);
    } else {
        // No `-u` is set at all. That is normal for a packaged systemd unit, which sets `User=`, so only warn.
        log::warn!("{warning}");
    }
    DaemonUser::Unknown
}
