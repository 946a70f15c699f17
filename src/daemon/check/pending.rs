//! Checks the files that a reloaded configuration names for the next start.
//!
//! Only new files are checked. The running daemon may have opened the others with privileges that it has given up.

use std::fs::File;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use super::paths::{self, DaemonUser};
use super::report::CheckReport;
use crate::admin;
use crate::config::Config;
use crate::config::admin::AdminListen;
use crate::server::{InputFiles, Server};
use crate::util::atomic_file::directory;

/// Where systemd puts the files of `LoadCredential=`, when it starts a unit.
const CREDENTIALS_DIRECTORY: &str = "/run/credentials";

/// Returns why a start with `new` would fail. `was_root` says that this daemon was started as root.
pub(in crate::daemon) fn check_new_files(
    running: &Config,
    new: &Config,
    was_root: bool,
) -> Vec<String> {
    let mut report = CheckReport {
        errors: Vec::new(),
        caveats: Vec::new(),
    };
    let mut missing = Vec::new();
    let mut must_check = |files: &dyn Fn(&Config) -> Vec<&Path>, may_have_other_rights: bool| {
        if files(new) == files(running) {
            return false;
        }
        let mut can_load = true;
        let mut not_found = Vec::new();
        for path in files(new) {
            match File::open(path).map_err(|error| error.kind()) {
                Err(ErrorKind::PermissionDenied) if may_have_other_rights => can_load = false,
                Err(ErrorKind::NotFound) if is_credential(path) => can_load = false,
                Err(ErrorKind::NotFound) => {
                    not_found.push(format!("{} does not exist", path.display()))
                }
                _ => {}
            }
        }
        // Files that belong together can only be loaded together, but one of them may be missing for anybody.
        if !can_load {
            missing.append(&mut not_found);
        }
        can_load
    };
    // This process cannot tell what another user may open.
    let keeps_user = !was_root || new.user == running.user;
    for input in InputFiles::ALL {
        // Only the users file is opened after the switch of the user.
        let may_have_other_rights = was_root && !(keeps_user && matches!(input, InputFiles::Users));
        if must_check(&|config| input.paths(config), may_have_other_rights) {
            report.require(Server::check_input(input, new));
        }
    }
    if must_check(
        &|config| config.admin_token_file.as_deref().into_iter().collect(),
        was_root,
    ) {
        report.require(admin::check_token(new));
    }
    missing.dedup();
    report.errors.append(&mut missing);
    report.require(Server::check_memory_is_volatile(new));
    check_new_outputs(running, new, was_root, keeps_user, &mut report);
    report.errors
}

fn is_credential(path: &Path) -> bool {
    let own = std::env::var_os("CREDENTIALS_DIRECTORY");
    path.starts_with(CREDENTIALS_DIRECTORY) || own.is_some_and(|own| path.starts_with(own))
}

/// Checks the files that the daemon creates. With other rights than this process has, only a missing directory is sure
/// to be an error.
fn check_new_outputs(
    running: &Config,
    new: &Config,
    was_root: bool,
    keeps_user: bool,
    report: &mut CheckReport,
) {
    let lacks_directory = |path: &PathBuf| directory(path).try_exists().is_ok_and(|exists| !exists);
    let before_switch = |path: &PathBuf| !was_root || lacks_directory(path);
    let after_switch = |path: &PathBuf| keeps_user || lacks_directory(path);
    let if_new = |path: fn(&Config) -> &Option<PathBuf>| {
        path(new).clone().filter(|_| path(new) != path(running))
    };
    let mut outputs = Config {
        snapshot_file: if_new(|config| &config.snapshot_file).filter(after_switch),
        memory_file: if_new(|config| &config.memory_file).filter(after_switch),
        ..Config::default()
    };
    let flash_files = new.flash.files.iter();
    let flash_files =
        flash_files.filter(|file| !running.flash.files.contains(file) && after_switch(&file.path));
    outputs.flash.files = flash_files.cloned().collect();
    outputs.cluster.state_file = if_new(|config| &config.cluster.state_file).filter(before_switch);
    outputs.cluster.is_state_file_default = new.cluster.is_state_file_default;
    if new.admin != running.admin
        && matches!(&new.admin, AdminListen::Unix(path) if before_switch(path))
    {
        outputs.admin.clone_from(&new.admin);
    }
    if let Some(path) = if_new(|config| &config.unix_socket).filter(before_switch) {
        paths::check_socket("-s", &path, report);
    }
    paths::check_before_switch(&outputs, report);
    paths::check_after_switch(&outputs, DaemonUser::Known, report);
}
