//! Generates the manual pages and shell completions of the packages into `target/package/share`.
//!
//! `packaging/man` has the pages. In them `@OPTIONS@` stands for the options and commands of the program, `@RELOADED@`
//! for the options that SIGHUP applies. Run by `make package`, and by the test of the package.

use std::fmt::Write;
use std::fs;
use std::path::Path;

use clap::{Arg, Command};
use clap_complete::{Generator, Shell};
use larder::{client, config};

pub(crate) fn main() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let folder = root.join("target/package/share");
    // The files of an earlier run would hide a missing one.
    if folder.exists() {
        fs::remove_dir_all(&folder).expect("a writable target folder");
    }
    fs::create_dir_all(&folder).expect("a writable target folder");
    let reloaded = config::flags::all().filter(|setting| setting.is_reloadable());
    let reloaded: Vec<_> = reloaded.map(|setting| roff(setting.name)).collect();
    for (name, options) in [
        ("larder.1", options(&client::command(), "larder")),
        ("larderd.8", options(&config::parse::command(), "larderd")),
        ("larderd.conf.5", String::new()),
        ("larder-users.5", String::new()),
    ] {
        let page = fs::read_to_string(root.join("packaging/man").join(name)).expect(name);
        let page = page.replace("@OPTIONS@\n", &options);
        let page = page.replace("@RELOADED@", &reloaded.join(", "));
        fs::write(folder.join(name), page).expect(name);
    }
    for shell in [Shell::Bash, Shell::Fish, Shell::Zsh] {
        for (name, command) in [
            ("larder", client::command()),
            ("larderd", config::parse::command()),
        ] {
            let file = folder.join(shell.file_name(name));
            fs::write(file, client::completion_script(shell, command)).expect("a writable file");
        }
    }
}

/// The options of a command, then its subcommands.
fn options(command: &Command, name: &str) -> String {
    let mut out = String::new();
    let mut heading = None;
    for argument in command
        .get_arguments()
        .filter(|argument| !argument.is_hide_set())
    {
        if argument.get_help_heading() != heading {
            heading = argument.get_help_heading();
            let _ = writeln!(out, ".SS {}", roff(heading.unwrap_or("Options")));
        }
        let help = argument.get_help().map(ToString::to_string);
        let _ = write!(
            out,
            ".TP\n.B {}\n{}",
            roff(&forms(argument)),
            roff(&help.unwrap_or_default())
        );
        match argument.get_default_values() {
            [value] if argument.get_action().takes_values() => {
                let _ = writeln!(out, " [default: {}]", roff(&value.to_string_lossy()));
            }
            _ => out.push('\n'),
        }
    }
    let commands = command.get_subcommands();
    for inner in commands.filter(|inner| !inner.is_hide_set()) {
        let aliases = inner
            .get_visible_aliases()
            .map(|alias| format!(", {alias}"));
        let name = format!("{name} {}", inner.get_name());
        let title = roff(&format!("{name}{}", aliases.collect::<String>()));
        let about = inner.get_about().map(ToString::to_string);
        let about = roff(&about.unwrap_or_default());
        let _ = writeln!(out, ".SS {title}\n{about}");
        out.push_str(&options(inner, &name));
        if let Some(examples) = inner.get_after_help() {
            let _ = writeln!(out, ".PP\n.nf\n{}\n.fi", roff(&examples.to_string()));
        }
    }
    out
}

/// `-m MEGABYTES, --memory-limit MEGABYTES`
fn forms(argument: &Arg) -> String {
    let value = argument.get_value_names().unwrap_or_default().join(" ");
    let value = match argument.get_action().takes_values() {
        true if argument.is_require_equals_set() => format!("[={value}]"),
        true if argument.is_positional() => return value,
        true => format!(" {value}"),
        false => String::new(),
    };
    let short = argument.get_short().map(|name| format!("-{name}{value}"));
    let long = argument.get_long().map(|name| format!("--{name}{value}"));
    let forms: Vec<_> = short.into_iter().chain(long).collect();
    forms.join(", ")
}

/// Escapes text for troff.
fn roff(text: &str) -> String {
    let text = text
        .replace('\\', "\\e")
        .replace('-', "\\-")
        .replace('`', "");
    let lines = text
        .lines()
        .map(|line| match line.starts_with(['.', '\'']) {
            true => format!("\\&{line}"),
            false => line.to_owned(),
        });
    lines.collect::<Vec<_>>().join("\n")
}
