//! The commands of `larder`.
//!
//! `CliCommand` has one variant per command, with its help text and examples. The help, the manual page and the shell
//! completions are generated from it. Start reading at `CliCommand::run`, which dispatches to these modules. Each of
//! them also defines the options of its commands.
//!
//! * `items.rs`: `get`, `set` and the other single-item commands, and `flush`.
//! * `keys.rs`: `keys` and `inspect`.
//! * `backup/`: `dump`, `load` and `snapshot`.
//! * `inspect/`: commands that report on a server, such as `status`, `top` and `doctor`.
//! * `tune.rs`: `tune`.
//! * `bench/`: the front end of the load generator.
//! * `cluster/`: the subcommands of `larder cluster`.
//! * `completions.rs`: `completions`.

mod backup;
pub(super) mod bench;
pub(super) mod cluster;
pub(super) mod completions;
pub(super) mod inspect;
pub(super) mod items;
pub(super) mod keys;
mod tune;

use std::ffi::OsString;
use std::fmt::Write;

use clap::error::ErrorKind;
use clap::{Arg, ArgAction, CommandFactory, FromArgMatches, Subcommand};

use super::options::GlobalOptions;
use super::output::report::help;
use super::repl::suggest;
use super::{CliContext, ClientError, ClientResult};
use crate::VERSION;
use crate::protocol::client::StorageCommand;
use crate::report::lists;
use backup::{dump, load, snapshot};
use inspect::{clients, diagnosis, info, latency, monitor, size, stats, status, top};

/// Help for the commands that need a complete listing.
const STALLED_LISTING: &str = "\
If the network fails while the command lists the keys of a memcached, that server evicts items that are in use. Before \
1.6.19, it stops serving, so run the command on its host. Ctrl-Z is safe, because it waits for the end of the listing.";

/// Help for the commands that read items as an observer.
const STALE_ITEMS: &str = "\
On memcached, reading an item that `md I` has marked stale takes its recache token (W). The command returns the token, \
which before 1.6.27 changes that item's CAS value. If it is interrupted, it keeps the tokens of the items that it is \
reading, which for dump are up to 1,000. Before 1.6.13 and with -C, it keeps all tokens, and warns. No client is told \
to recompute an item whose token was kept. The reads also count in memcached's get_hits and get_misses.";

/// Command-line client for larderd and memcached
#[derive(clap::Parser)]
#[command(name = "larder", version = VERSION, infer_long_args = true, max_term_width = 100)]
pub(super) struct CommandLine {
    #[command(flatten)]
    pub(super) options: GlobalOptions,
    // Without a command, `larder` opens the interactive prompt.
    #[command(subcommand)]
    pub(super) command: Option<CliCommand>,
}

impl CommandLine {
    /// Parses the arguments of the program.
    pub(super) fn parse(words: impl IntoIterator<Item = OsString>) -> ClientResult<Self> {
        let words: Vec<OsString> = words.into_iter().collect();
        match Self::parse_with(&mut command_line(), words.clone()) {
            Err(ClientError::CommandLine(error))
                if matches!(
                    error.kind(),
                    ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand
                ) =>
            {
                Self::parse_with(&mut command_line_with_help(), words)
            }
            other => other,
        }
    }

    pub(super) fn parse_with(
        command: &mut clap::Command,
        words: Vec<OsString>,
    ) -> ClientResult<Self> {
        let matches = suggest::matches(command, help_instead_of_h(words))?;
        let line = Self::from_arg_matches(&matches);
        line.map_err(|error| ClientError::CommandLine(error.format(command)))
    }
}

/// Whether the words include `--json`. Unlike the parser, this also works for an invalid command line.
pub(super) fn asks_for_json(words: &[OsString]) -> bool {
    let options = words.iter().take_while(|word| *word != "--");
    let mut options = options.filter_map(|word| word.to_str());
    options.any(|word| word.starts_with("--j") && "--json".starts_with(word))
}

/// Treats a trailing `-h` as `--help`. Anywhere else, `-h` takes a host name.
fn help_instead_of_h(mut words: Vec<OsString>) -> Vec<OsString> {
    if !words.iter().any(|word| word == "--")
        && let Some(last) = words.last_mut().filter(|last| *last == "-h")
    {
        *last = "--help".into();
    }
    words
}

/// Headings of the command list in the help, each with the first command in its group.
const GROUPS: [(&str, &str); 5] = [
    ("Items", "get"),
    ("All items", "keys"),
    ("Servers", "ping"),
    ("Load tests and clusters", "bench"),
    ("Shell", "completions"),
];

/// Returns the clap definition used for parsing, the manual page and shell completions.
pub(super) fn command_line() -> clap::Command {
    CommandLine::command().disable_help_flag(true).arg(
        Arg::new("help")
            .long("help")
            .global(true)
            .action(ArgAction::Help)
            .help_heading("Global options")
            .help("Print help. A final -h without a host does the same"),
    )
}

/// [`command_line`] with the full help text. Building it takes longer than running most commands.
pub(super) fn command_line_with_help() -> clap::Command {
    let mut command = command_line();
    let template = format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{}\n{}\n{{options}}",
        command_list(&command),
        heading(&command, "Global options"),
    );
    // Propagates the global options to all subcommands.
    command.build();
    command
        .mut_subcommands(without_global_options)
        .help_template(template)
}

/// Replaces the global options in a subcommand's help with a pointer to `larder --help`.
fn without_global_options(command: clap::Command) -> clap::Command {
    let has_own = command
        .get_arguments()
        .any(|option| !option.is_global_set());
    let arguments = if has_own || command.has_subcommands() {
        "\n\n{all-args}"
    } else {
        ""
    };
    let template = format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}{arguments}{{after-help}}\n\n\
         Global options, such as --server and --json: `larder --help`\n"
    );
    let command = command.mut_args(|option| {
        let is_hidden = option.is_global_set();
        option.hide_short_help(is_hidden).hide_long_help(is_hidden)
    });
    command
        .help_template(template)
        .mut_subcommands(without_global_options)
}

/// Lists the commands and their descriptions under the headings of [`GROUPS`].
pub(super) fn command_list(command: &clap::Command) -> String {
    let mut text = String::new();
    let commands = command.get_subcommands();
    for inner in commands.filter(|inner| inner.get_name() != "help") {
        if let Some((title, _)) = GROUPS.iter().find(|(_, first)| *first == inner.get_name()) {
            let gap = if text.is_empty() { "" } else { "\n" };
            let _ = writeln!(text, "{gap}{}", heading(command, title));
        }
        let about = inner.get_about().map(ToString::to_string);
        let _ = write!(
            text,
            "  {:<11} {}",
            inner.get_name(),
            about.unwrap_or_default()
        );
        let aliases: Vec<&str> = inner.get_visible_aliases().collect();
        if !aliases.is_empty() {
            let _ = write!(text, " [also: {}]", aliases.join(", "));
        }
        text.push('\n');
    }
    text
}

fn heading(command: &clap::Command, title: &str) -> String {
    let style = command.get_styles().get_header();
    format!("{style}{title}:{style:#}")
}

#[derive(Subcommand)]
pub(super) enum CliCommand {
    /// Print the values of keys
    #[command(
        visible_alias = "mget",
        after_help = "\
With one key, the value is printed unchanged, except that special characters are escaped on a terminal. With several \
keys, each line has a key and its escaped value.

Examples:
  larder get greeting
  larder get greeting visits
  larder get greeting --json
  larder get base64:Z3JlZXRpbmc="
    )]
    Get(items::ItemKeys),
    /// Store a value
    #[command(after_help = "Examples:
  larder set greeting hello
  larder set greeting hello --ttl 60
  echo hello | larder set greeting -")]
    Set(items::NewItem),
    /// Store a value if the key does not exist
    #[command(after_help = "Example:\n  larder add greeting:$$ hello --ttl 60")]
    Add(items::NewItem),
    /// Store a value if the key exists
    #[command(after_help = "Example:\n  larder replace greeting welcome")]
    Replace(items::NewItem),
    /// Append to the value of a key
    #[command(after_help = "Example:\n  larder append greeting ', world'")]
    Append(items::NewValue),
    /// Prepend to the value of a key
    #[command(after_help = "Example:\n  larder prepend greeting 'oh, '")]
    Prepend(items::NewValue),
    /// Store a value if the item has not changed since it was read
    #[command(
        after_help = "Example:\n  larder cas greeting hello $(larder inspect greeting --only cas)"
    )]
    Cas(items::Cas),
    /// Print the value of a key and set its time to live
    #[command(after_help = "Example:\n  larder gat greeting 3600")]
    Gat(items::Touch),
    /// Set the time to live of a key
    #[command(after_help = "Example:\n  larder touch greeting 3600")]
    Touch(items::Touch),
    /// Increment a number and print it
    #[command(after_help = "Examples:\n  larder incr visits\n  larder incr visits 10")]
    Incr(items::Count),
    /// Decrement a number, down to 0, and print it
    #[command(after_help = "Example:\n  larder decr visits")]
    Decr(items::Count),
    /// Delete keys
    #[command(
        visible_alias = "del",
        after_help = "Examples:\n  larder delete greeting\n  larder delete greeting visits"
    )]
    Delete(items::ItemKeys),
    /// Print the metadata of an item, without counting as an access
    #[command(after_help = format!("{STALE_ITEMS}

Examples:
  larder inspect greeting
  larder inspect greeting --only class
  larder inspect greeting --json"))]
    Inspect(keys::Inspect),
    /// Print the keys of all items, one per line, unsorted
    #[command(after_help = format!("\
Keys that are not text, or contain spaces or invisible characters, are printed as base64:TEXT. Every command \
accepts this form. --json prints one object per line.

The keys of a memcached are first collected in a temporary file, because a slow reader would harm that server. \
{STALLED_LISTING}

Examples:
  larder keys --prefix user:
  larder keys --long --limit 10
  larder keys --json | head -n 3"))]
    Keys(keys::KeysArgs),
    /// Show the most requested keys and key prefixes
    #[command(after_help = help(&lists::HOT_KEYS, "\
The rates are estimated from a sample of the last minute's requests.

Examples:
  larder hotkeys
  larder hotkeys --limit 10 --json"))]
    Hotkeys(stats::HotKeysArgs),
    /// Show the largest items
    #[command(after_help = help(&lists::BIG_KEYS, "Examples:\n  larder bigkeys\n  larder bigkeys --json"))]
    Bigkeys,
    /// Predict the hit ratio at other memory sizes, or what a memcached's items would take
    #[command(after_help = help(&lists::SIZES, &format!("With --by-prefix:\n\n{}", help(&lists::PREFIX_MEMORY, &format!("\
larderd estimates the hit ratios from the requests that it has served recently, over a few hours at most. With several servers or \
--cluster, the results are combined.

Against memcached, the command estimates what its items would take in larderd. With --json, memory_limit_mib is a \
limit that holds them, and at least today's if the server evicts or has extstore, or if the estimate is less \
certain. The command lists \
keys for up to 15 seconds, and then reads up to 10,000 values within 30 seconds, at most 2,000 or 20 MB in a second. \
That changes no value, no TTL and, from memcached 1.6, not the order of eviction. No value is shown or saved, \
and none is read from flash.

Before memcached 1.6.26, the command lists only the newest cold items of each slab class, with `stats cachedump`, and \
says if that makes the estimate less certain. From 1.6.26, it lists a random sample.

{STALE_ITEMS}

Examples:
  larder size
  larder -s memcached.example size
  larder size --by-prefix
  larder size --json")))))]
    Size(size::SizeArgs),
    /// Back up all items to a file or to standard output
    #[command(after_help = format!("\
An archive is a list of meta commands. Its expiry times are absolute, so the clocks of the source and the target \
server must agree. Keys above 186 bytes that contain spaces or control characters are skipped and reported.

The list of keys is kept in a temporary file, in the first writable directory among $TMPDIR, /var/tmp, /tmp and \
/dev/shm. It needs the key plus 33 bytes for each item of one server, and twice that while it is sorted. --cluster \
needs another 16 bytes for each item of the cluster, and --resume 16 bytes of memory for each item in FILE.

With --placement, each key is taken only from the node where that client reads it. Otherwise a key that two servers \
have is saved twice, and the later entry wins. --cluster detects the hashing scheme from client requests, and adds \
the items that a rebalance migrates during the dump.

FILE is replaced when the dump is complete. An interrupted dump leaves a partial archive in FILE.new, which --resume \
completes. In a directory, each dump is a new file, such as backup-2026-12-31T235959Z.larder.

With --gzip, that name ends in .larder.gz, and --keep counts both kinds of backups.

If a server has an ext-key-file, the archive is encrypted with the file of that name on this host, also on standard \
output. The dump fails if it cannot read that file. With --gzip or encryption, --resume needs space beside FILE to \
write its items again.

If some of several servers fail, they are reported and the items of the others are saved. The exit code is then \
nonzero, and --keep deletes nothing.

{STALLED_LISTING}

{STALE_ITEMS}

Examples:
  larder dump items.larder
  larder dump --resume items.larder
  larder dump --gzip --keep 7 .
  larder dump --prefix user: | larder load --add"))]
    Dump(dump::Dump),
    /// Restore items from a file or from standard input
    #[command(after_help = "\
Existing items are kept, and the exit code is then 1. Pass --add to accept that, or --replace to overwrite them. If the \
archive has a key twice, the later entry wins, except with --add. To recognize such keys, a load without either option \
needs 16 bytes per item in a temporary file, as described for dump, and up to 112 once it finds an existing key.

The input can be several archives in a row, if all or none are compressed, and all or none encrypted. \
Text dumps, as from `memcached-tool dump`, \
are loaded too, but the exit code is then 5, because they have no end marker.

With several servers or --cluster, each item goes to the server that your clients hash it to. The load stops at the \
first key whose scheme is unknown, and asks for --placement. All servers must be reachable when the load starts.

An encrypted archive records the path of its key. If the key is somewhere else on this host, name it with --key-file.

A compressed or encrypted file is verified first, and nothing is stored if it is damaged. From a pipe, an encrypted \
archive is stored up to the damage, and an unencrypted one can only be verified after its items are stored. If an \
archive is truncated, the readable items are stored and the command fails.

Examples:
  larder load --add items.larder
  larder dump | larder load --replace --json
  larder load --add items.larder --cluster --placement ketama-weighted")]
    Load(load::LoadArgs),
    /// Make larderd write a snapshot, and wait until it is complete
    #[command(after_help = "\
larderd must be running with --snapshot FILE. It writes FILE.requested, which no start loads by itself. To return to \
that snapshot, stop larderd, copy it to FILE, and delete any memory file. With --snapshot-interval, it writes FILE \
instead. memcached has no snapshots.

Examples:
  larder snapshot
  larder snapshot --json")]
    Snapshot,
    /// Delete all items, or those with a prefix
    #[command(visible_aliases = ["flush_all", "flushall"], after_help = "\
The items become invisible at once, however many there are. With --cluster, all nodes are flushed.

Examples:
  larder flush --prefix user:42:
  larder flush --yes")]
    Flush(items::Flush),
    /// Check that the server responds, and measure the round-trip time
    #[command(after_help = "\
You can use this command as a health check. It also fails, with exit code 4, while the server is rejecting clients at \
its connection limit.

Examples:
  larder ping
  larder ping --json")]
    Ping,
    /// Show every node of a cluster or pair, and whether it may restart now
    #[command(after_help = help(&lists::STATUS, "\
The command needs no --cluster, and its --timeout defaults to 2 seconds. It fails if a node does not answer or refuses \
clients, but not because of a verdict.

RESTART says whether a node may restart now without losing replicated items, but only one at a time. After a restart, also wait until your clients use the node again, which no node \
can see. Without replication, --wait only waits until all nodes answer and no rebalance is running.

Examples:
  larder status
  larder status --wait
  larder status --json"))]
    Status(status::StatusArgs),
    /// Summarize a server: program, memory, hit ratio, connections
    #[command(
        after_help = "`larder stats` prints all statistics.\n\nExamples:\n  larder info\n  larder info --json"
    )]
    Info,
    /// Show the load of each server, every second; q quits
    #[command(after_help = help(&lists::TOP, "\
--json prints one array per line.

Examples:
  larder top --count 1
  larder top --count 2 --interval 0.2 --json"))]
    Top(top::TopArgs),
    /// Diagnose a server and suggest fixes
    #[command(after_help = "\
The first line is the verdict, and the most urgent diagnosis follows. The exit code is 7 for warnings and 8 for \
critical problems. Notes and silenced checks do not affect the exit code. To silence a check permanently, use \
larderd's own --silence. This command changes nothing on the server. It checks open files, memory and CPU cores only \
when it runs on the server's host.

With several servers, each diagnosis is listed once with its servers. --cluster also warns if the nodes differ in -m, \
-I, eviction policy, replication rules or version.

Examples:
  larder doctor
  larder doctor --silence access
  larder doctor --json")]
    Doctor(diagnosis::DoctorArgs),
    /// Change the memory limit, the log level, or a setting of the LRU or the slabs
    #[command(after_help = "\
The change lasts until the server restarts. To make it permanent, edit the configuration file.

Examples:
  larder tune cache_memlimit 64
  larder tune slabs automove 1
  larder tune lru mode segmented")]
    Tune(tune::Tune),
    /// Print all statistics, or a group of them
    #[command(after_help = "Examples:\n  larder stats\n  larder stats settings --json")]
    Stats(stats::StatsArgs),
    /// Print the memcached version that the server reports
    #[command(after_help = "Example:\n  larder version")]
    Version,
    /// List connections, the busiest first, or close them
    #[command(after_help = help(&lists::CLIENTS, "\
The command takes a second to measure request rates. With memcached, it shows `stats conns` and cannot close \
connections.

A second table lists the hosts, including those whose connections have already closed, and shows when each last sent a \
request without TLS. For JSON, use `larder stats hosts --json`.

If larderd has several listeners, a third table shows when any client last sent data to each. In \
`larder stats conns`, that is unused_s.

Examples:
  larder clients
  larder clients --limit 10 --json"))]
    Clients(clients::Clients),
    /// Show requests, evictions and connections as they happen
    #[command(after_help = "\
If this command cannot keep up, the server drops lines and reports how many.

Examples:
  larder monitor --duration 0.5
  larder monitor mutations evictions --duration 0.5 --json")]
    Monitor(monitor::Monitor),
    /// Measure round-trip latency, and show server-side latency by command
    #[command(after_help = help(&lists::LATENCY, "\
A round trip is a `version` request and its reply. Only larderd reports the latency of commands. In JSON, `round_trip` has `count` and \
`p99.9_us` instead of `samples` and `p999_us`.

Examples:
  larder latency
  larder latency --count 100 --json"))]
    Latency(latency::LatencyArgs),
    /// Show the slow log, newest entries first
    #[command(after_help = help(&lists::SLOW_LOG, "Examples:\n  larder slow\n  larder slow --json"))]
    Slow,
    /// Show the load of each worker thread
    #[command(after_help = help(&lists::WORKERS, "Examples:\n  larder threads\n  larder threads --json"))]
    Threads,
    /// Run a load test, and measure throughput and latency
    #[command(after_help = "\
Without --rate, each connection sends its next request when a reply arrives (closed loop). With --rate, requests are \
due at fixed times, and latency is measured from the time that a request was due (open loop).

The test's items remain on the server and can evict real ones. Use --ttl, or a test server. If the server may hold \
other items, the command asks first on a terminal, and otherwise fails without --yes.

To compare with memtier_benchmark, give that program --distinct-client-seed and --randomize. Otherwise all its \
connections request the same keys at the same time, which makes the server look faster than it is.

Examples:
  larder bench --preload --keys 10000 --duration 0.5
  larder bench --depth 16 --sets 50 --value-size 20-1019 --keys 1000 --duration 0.5
  larder bench --cache-aside --pick zipf:0.99 --keys 10000 --duration 0.5
  larder bench --rate 2000 --poisson --duration 0.5 --json")]
    Bench(bench::BenchArgs),
    /// Show or rebalance the nodes of a cluster, and find the node of a key
    #[command(subcommand, after_help = "Example:\n  larder cluster nodes")]
    Cluster(cluster::ClusterCommand),
    /// Print the script that completes commands and options in a shell
    #[command(after_help = "\
The packages install these scripts. Without a package, add `source <(larder completions bash)` to ~/.bashrc, the same \
with zsh to ~/.zshrc, or `larder completions fish | source` to config.fish.

Example:
  larder completions bash")]
    Completions(completions::CompletionsArgs),
}

impl CliCommand {
    /// Returns true if the command installs its own handlers for termination signals.
    pub(super) fn handles_signals(&self) -> bool {
        matches!(self, Self::Top(_) | Self::Cluster(_))
    }

    pub(super) fn run(self, context: &CliContext) -> ClientResult<()> {
        match self {
            Self::Set(item) => items::store(context, StorageCommand::Set, &item),
            Self::Add(item) => items::store(context, StorageCommand::Add, &item),
            Self::Replace(item) => items::store(context, StorageCommand::Replace, &item),
            Self::Append(value) => items::store(context, StorageCommand::Append, &value.into()),
            Self::Prepend(value) => items::store(context, StorageCommand::Prepend, &value.into()),
            Self::Cas(cas) => items::store(context, StorageCommand::Cas(cas.cas), &cas.item),
            Self::Get(keys) => items::get(context, &keys),
            Self::Gat(touch) => items::gat(context, &touch),
            Self::Touch(touch) => items::touch(context, &touch),
            Self::Incr(count) => items::count(context, &count, items::Direction::Up),
            Self::Decr(count) => items::count(context, &count, items::Direction::Down),
            Self::Delete(keys) => items::delete(context, &keys),
            Self::Flush(flush) => items::flush(context, &flush),
            Self::Keys(keys) => keys::keys(context, &keys),
            Self::Inspect(inspect) => keys::inspect(context, &inspect),
            Self::Dump(dump) => dump::run(context, &dump),
            Self::Load(load) => load::run(context, &load),
            Self::Stats(stats) => stats::stats(context, &stats),
            Self::Version => stats::version(context),
            Self::Ping => info::ping(context),
            Self::Status(options) => status::run(context, &options),
            Self::Info => info::info(context),
            Self::Top(top) => top::run(context, &top),
            Self::Doctor(options) => diagnosis::run(context, &options),
            Self::Tune(tune) => tune::run(context, &tune),
            Self::Hotkeys(hotkeys) => stats::hotkeys(context, &hotkeys),
            Self::Bigkeys => stats::bigkeys(context),
            Self::Size(options) => size::run(context, &options),
            Self::Clients(clients) => clients::run(context, &clients),
            Self::Slow => stats::slow(context),
            Self::Threads => stats::threads(context),
            Self::Snapshot => snapshot::run(context),
            Self::Latency(latency) => latency::run(context, &latency),
            Self::Monitor(monitor) => monitor::run(context, &monitor),
            Self::Bench(bench) => bench::run(context, &bench),
            Self::Cluster(command) => cluster::run(context, &command),
            Self::Completions(options) => completions::run(context, &options),
        }
    }
}
