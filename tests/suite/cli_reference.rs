//! Generates `docs/reference/commands.md` from the help that `larder` prints, and tests that it is current.

use std::fmt::Write;
use std::process::Command;
use std::{env, fs};

use crate::support::cli::LARDER;
use crate::support::third_party::root;

const INTRODUCTION: &str = "\
# Commands of larder

<!-- Generated from the help. After a change, run UPDATE_GENERATED=1 cargo test generated. -->

This is the help of every command, as `larder COMMAND --help` prints it. [The client](cli.md) explains what they share:
servers, authentication, output and exit codes.
";

#[test]
fn the_generated_reference_of_commands_is_current() {
    let mut text = INTRODUCTION.to_owned();
    describe(&larder::client::command(), &["larder"], &mut text);
    let path = root().join("docs/reference/commands.md");
    if env::var_os("UPDATE_GENERATED").is_some() {
        fs::write(&path, &text).expect("a writable file");
    }
    assert!(
        fs::read_to_string(path).is_ok_and(|now| now == text),
        "docs/reference/commands.md is stale: run UPDATE_GENERATED=1 cargo test generated"
    );
}

fn describe(command: &clap::Command, words: &[&str], out: &mut String) {
    let mut program = Command::new(LARDER);
    program.env_clear().args(&words[1..]).arg("--help");
    let help = String::from_utf8(program.output().expect("larder").stdout).expect("text");
    assert!(help.contains("Usage:"), "{words:?}: {help}");
    // The page begins with those options.
    let help = help
        .split("Global options, such as")
        .next()
        .expect("a part");
    let title = words.join(" ");
    writeln!(out, "\n## {title}\n\n```text\n{}\n```", help.trim_end()).expect("a string");
    for inner in command.get_subcommands().filter(|it| !it.is_hide_set()) {
        describe(inner, &[words, &[inner.get_name()]].concat(), out);
    }
}
