//! Finds the cgroups of a process, in both versions of the interface.

use std::fs;
use std::path::{Path, PathBuf};

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Version {
    V1,
    V2,
}

/// The directories of a process's cgroup and of its ancestors, any of which can have a limit of `controller`.
///
/// `root` is the directory that contains `proc` and `sys`, and `pid` can be `self`. A container sees only its own
/// cgroup, so some of the directories may not exist.
pub fn directories(root: &Path, pid: &str, controller: &str) -> Vec<(Version, PathBuf)> {
    let groups = fs::read_to_string(root.join(format!("proc/{pid}/cgroup"))).unwrap_or_default();
    let mount = root.join("sys/fs/cgroup");
    let mut directories = Vec::new();
    // A line is `0::/GROUP`, or `3:cpu,cpuacct:/GROUP` in cgroup v1.
    for line in groups.lines() {
        let (_, line) = line.split_once(':').unwrap_or_default();
        let (version, top, group) = match line.split_once(":/") {
            Some(("", group)) => (Version::V2, mount.clone(), group),
            Some((names, group)) if names.split(',').any(|name| name == controller) => {
                (Version::V1, mount.join(controller), group)
            }
            _ => continue,
        };
        let ancestors = Path::new(group).ancestors();
        directories.extend(ancestors.map(|group| (version, top.join(group))));
    }
    directories
}

/// A directory that stands in for the root of the file system.
#[cfg(test)]
pub(super) fn root_with(files: &[(&str, &str)]) -> tempfile::TempDir {
    let directory = tempfile::tempdir().unwrap();
    for (path, text) in files {
        let path = directory.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }
    directory
}
