//! Generates the commands in `docs/reference/cli.md` from the help that `larder` prints, and tests that they are
//! current.
//!
//! Each command's help stands alone. The page prints a passage that several commands share only once, and links to
//! `docs/reference/statistics.md` for a table of columns that is there in full.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::process::Command;
use std::{env, fs};

use crate::support::cli::LARDER;
use crate::support::third_party::root;

const PAGE: &str = "docs/reference/cli.md";

const MARKER: &str = "<!-- The rest is generated from the help. After a change, run UPDATE_GENERATED=1 cargo test generated. -->\n";

/// Text that is in the help of several commands.
struct Passage {
    heading: &'static str,
    first_words: &'static str,
    paragraphs: usize,
}

const PASSAGES: &[Passage] = &[
    Passage {
        heading: "Options for storing a value",
        first_words: "Options:\n      --ttl",
        paragraphs: 1,
    },
    Passage {
        heading: "Risks of listing the keys of a memcached",
        first_words: "If the network fails while",
        paragraphs: 1,
    },
    Passage {
        heading: "Side effects of reading from a memcached",
        first_words: "On memcached, reading an item",
        paragraphs: 1,
    },
    Passage {
        heading: "Options and steps of a rebalance",
        first_words: "Options:\n      --no-move",
        paragraphs: 5,
    },
];

#[test]
fn the_generated_reference_of_commands_is_current() {
    let read = |page| fs::read_to_string(root().join(page)).expect(page);
    let page = read(PAGE);
    let (introduction, _) = page.split_once(MARKER).expect("the marker");
    let mut reference = Reference {
        text: format!("{introduction}{MARKER}"),
        passages: BTreeMap::new(),
        statistics: read("docs/reference/statistics.md"),
    };
    reference.describe(&larder::client::command(), &["larder"]);
    let text = reference.finish();
    if env::var_os("UPDATE_GENERATED").is_some() {
        fs::write(root().join(PAGE), &text).expect("a writable file");
    }
    assert!(
        read(PAGE) == text,
        "{PAGE} is stale: run UPDATE_GENERATED=1 cargo test generated"
    );
}

struct Reference {
    text: String,
    /// The shared passages that were found so far, by heading.
    passages: BTreeMap<&'static str, String>,
    statistics: String,
}

impl Reference {
    fn describe(&mut self, command: &clap::Command, words: &[&str]) {
        let mut help = help(words);
        let mut links = self.take_columns(&mut help);
        links.extend(self.take_passages(&mut help));
        write_section(&mut self.text, &words.join(" "), &help);
        if !links.is_empty() {
            writeln!(self.text, "\nSee also: {}.", links.join(", ")).expect("a string");
        }
        for inner in command.get_subcommands().filter(|it| !it.is_hide_set()) {
            self.describe(inner, &[words, &[inner.get_name()]].concat());
        }
    }

    /// Removes the shared passages from `help`, and returns links to them.
    fn take_passages(&mut self, help: &mut String) -> Vec<String> {
        let mut links = Vec::new();
        for passage in PASSAGES {
            let Some(start) = help.find(passage.first_words) else {
                continue;
            };
            let paragraphs = help[start..].split("\n\n").take(passage.paragraphs);
            let text = Vec::from_iter(paragraphs).join("\n\n");
            help.replace_range(help[..start].trim_end().len()..start + text.len(), "");
            let heading = passage.heading;
            if let Some(earlier) = self.passages.insert(heading, text.clone()) {
                assert_eq!(normalize(&earlier), normalize(&text), "{heading}");
            }
            links.push(format!("[{heading}](#{})", anchor(heading)));
        }
        links
    }

    /// Removes each table from `help` whose rows are all in one section of the statistics, and returns links to those.
    fn take_columns(&self, help: &mut String) -> Vec<String> {
        let mut links = Vec::new();
        let original = help.clone();
        let paragraphs = original.split("\n\n");
        for table in paragraphs.filter(|it| it.starts_with("Column ")) {
            let mut sections = self.statistics.split("\n## ");
            let Some(section) = sections.find(|it| has_columns(it, table)) else {
                continue;
            };
            let heading = section.lines().next().expect("a heading");
            let (_, group) = heading.split_once(": ").expect("a group in the heading");
            let sentence = format!("The columns are fields of {group}.");
            *help = match help.contains(&sentence) {
                true => help.replace(&format!("For a pair:\n\n{table}\n\n"), ""),
                false => help.replace(table, &sentence),
            };
            links.push(format!("[{group}](statistics.md#{})", anchor(heading)));
        }
        links.dedup();
        links
    }

    fn finish(mut self) -> String {
        for Passage { heading, .. } in PASSAGES {
            let passage = self.passages.get(heading);
            let passage = passage.unwrap_or_else(|| panic!("no help has the passage {heading:?}"));
            write_section(&mut self.text, heading, passage);
        }
        self.text
    }
}

fn help(words: &[&str]) -> String {
    let mut program = Command::new(LARDER);
    program.env_clear().args(&words[1..]).arg("--help");
    let help = String::from_utf8(program.output().expect("larder").stdout).expect("text");
    assert!(help.contains("Usage:"), "{words:?}: {help}");
    // The section of `larder` itself has those options.
    let own = help.split("Global options, such as").next();
    own.expect("a part").trim_end().to_owned()
}

/// Whether a section of the statistics gives the label, JSON name and meaning of every column in a table of the help.
fn has_columns(section: &str, table: &str) -> bool {
    let (_header, rows) = table.split_once('\n').expect("rows");
    let columns = Vec::from_iter(section.lines().filter_map(as_column));
    normalize(&columns.join(" ")).contains(&normalize(rows))
}

/// Rewrites a row of the statistics in the order of the help: label, JSON name, meaning.
fn as_column(row: &str) -> Option<String> {
    let cells = row.strip_prefix("| `")?.strip_suffix(" |")?;
    let (field, description) = cells.split_once("` | ")?;
    let name = field.rsplit(':').next()?.trim_matches(['<', '>']);
    match description.split_once(": ") {
        Some((label, meaning)) if label.starts_with(char::is_uppercase) => {
            Some(format!("{label} {name} {meaning}"))
        }
        _ => Some(format!("{name} {description}")),
    }
}

/// Removes differences in case and line wrapping.
fn normalize(text: &str) -> String {
    Vec::from_iter(text.to_lowercase().split_whitespace()).join(" ")
}

fn anchor(heading: &str) -> String {
    normalize(heading).replace([':', '`'], "").replace(' ', "-")
}

fn write_section(out: &mut String, heading: &str, text: &str) {
    writeln!(out, "\n### {heading}\n\n```text\n{text}\n```").expect("a string");
}
