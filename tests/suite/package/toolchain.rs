//! How `make run` and `make test` find or install the compilers, on hosts that consist of stand-ins.

use std::fs;
use std::os::unix::fs::symlink;
use std::process::Command;

use crate::support::third_party::{in_path, needs, root, run};

/// Runs `make rust` without `HOME`, as an ordinary user who has these programs, each of which only prints a line.
fn make_rust(distribution: &str, programs: &[(&str, &str)]) -> (Option<i32>, String) {
    let host = tempfile::tempdir().expect("a directory");
    for name in ["sed", "sort"] {
        symlink(in_path(name), host.path().join(name)).expect("a link");
    }
    let source = host.path().join("source");
    for (name, line) in [("id", "1000"), ("apt-get", "")].iter().chain(programs) {
        fs::write(&source, format!("#!/bin/sh\necho {line}\n")).expect("a file");
        // A file that this process writes may still be open in another test's fork, and then cannot be executed.
        let mut install = Command::new("install");
        install.arg(&source).arg(host.path().join(name));
        assert_eq!(run(&mut install, ""), (Some(0), String::new()));
    }
    let mut command = Command::new(in_path("make"));
    command.args(["rust", &format!("DISTRIBUTION={distribution}")]);
    command.current_dir(root()).env_clear();
    command.env("PATH", host.path());
    run(&mut command, "")
}

#[test]
fn make_names_the_packages_that_only_root_can_install() {
    needs!("make");
    let (code, output) = make_rust("debian", &[("cargo", "cargo 1.100.0")]);
    assert_eq!(code, Some(2), "{output}");
    let wanted = "apt-get install --no-install-recommends gcc libc6-dev\n";
    assert!(output.contains(wanted), "{output}");
}

#[test]
fn make_says_where_to_get_a_missing_or_old_rust() {
    needs!("make");
    for (program, found) in [("cargo", "cargo 1.99.0"), ("rustc", "no working cargo")] {
        let (code, output) = make_rust("debian", &[(program, "cargo 1.99.0")]);
        assert_eq!(code, Some(2), "{output}");
        assert!(output.contains(&format!("but found {found}")), "{output}");
        assert!(output.contains("https://rustup.rs"), "{output}");
        assert!(!output.contains("apt-get"), "{output}");
    }
}

#[test]
fn make_installs_nothing_on_other_distributions() {
    needs!("make");
    let compilers = [("cargo", "cargo 1.100.0"), ("cc", "")];
    assert_eq!(make_rust("fedora", &compilers), (Some(0), String::new()));
    let (code, output) = make_rust("ubuntu", &compilers[..1]);
    assert_eq!(code, Some(2), "{output}");
    assert!(!output.contains("apt-get"), "{output}");
}
