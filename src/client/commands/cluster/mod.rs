//! `larder cluster`: shows and changes the node list of a cluster, and finds the node that owns a key.
//!
//! This file defines the subcommands and computes the new node list; the keys are migrated by `client/rebalance`.
//! `node_argument.rs` resolves the node given to `join` and `replace`, `promote.rs` promotes the replicas of a standby,
//! and `dev/` runs a local cluster or pair. Start reading at `run`.

pub(super) mod dev;
mod node_argument;
mod promote;

use std::fmt::Write;
use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use crate::client::cluster_stats::ClusterStats;
use crate::client::key::{Key, shown};
use crate::client::node_lists;
use crate::client::node_lists::node_list;
use crate::client::output::report::{align, help, list_text, number_or_text};
use crate::client::pair::PairStats;
use crate::client::rebalance;
use crate::client::rebalance::{RebalanceArgs, Resumed};
use crate::client::refusing_node::RefusingNode;
use crate::client::{
    CliContext, ClientConnection, ClientError, ClientResult, CommandOutput, ConnectOptions,
    parallel, seconds,
};
use crate::cluster::config_endpoint::NodeHealth;
use crate::cluster::placement::{Client, Placement};
use crate::cluster::{Node, NodeList};
use crate::diagnosis::metrics::cluster::NodeMetrics;
use crate::protocol::ProtocolError;
use crate::report::figures::Report;
use crate::report::lists;
use node_argument::NodeArgument;

/// How many times to try changing the list when other clients are changing it concurrently.
const CHANGE_ATTEMPTS: usize = 10;

/// How long `nodes` waits for the load of another node, which may be frozen.
const LOAD_TIMEOUT: Duration = Duration::from_secs(1);

macro_rules! rebalance_help {
    () => {
        "\
The affected keys are migrated first, then the list changes, then the originals are deleted. While clients use both \
lists, a key's old and new node take turns in accepting writes. Any items that a new node already holds are deleted.

All nodes need this release and --cluster-state, and must be running, except for one that is removed. With --copies, \
`leave` and `replace` keep the replicated items of that node. Run the command within 10 ms of all nodes.

The hashing scheme is detected from requests for 300 different keys within three seconds, or else from the stored \
keys. If that is not conclusive, the command asks for --placement. It stops if the requests contradict that option \
or, without traffic, if more than 40% of the stored keys are on the wrong node for it.

After --refresh, the command keeps running for as long as it sees clients with the old list. Ctrl-C stops it without \
losing items, and Ctrl-Z waits until it has ended. Repeat an interrupted command, or run `larder cluster clean`.

"
    };
}

#[derive(Subcommand)]
pub(crate) enum ClusterCommand {
    /// Print the nodes that the server lists, or both nodes of a pair
    #[command(after_help = help(&lists::CLUSTER, &format!(
        "For a pair:\n\n{}",
        help(&lists::PAIR, "Examples:\n  larder cluster nodes\n  larder cluster nodes --json")
    )))]
    Nodes,
    /// Print the node on which a client stores a key
    #[command(after_help = owner_help())]
    Owner(Owner),
    /// Add nodes or change their addresses, and migrate their keys to them
    #[command(after_help = concat!(rebalance_help!(), "Example:\n  larder cluster join '127.0.0.1|127.0.0.1|11299'"))]
    Join {
        /// The nodes, as clients will see them. HOST:PORT is accepted too, and is resolved on this host, but never
        /// changes an existing entry
        #[arg(value_name = "NAME|IP|PORT", required = true)]
        nodes: Vec<NodeArgument>,
        #[command(flatten)]
        options: RebalanceArgs,
    },
    /// Remove a running or failed node, and migrate its keys to the others
    #[command(after_help = concat!(rebalance_help!(), "Example:\n  larder cluster leave 127.0.0.1:11299"))]
    Leave {
        /// Name of the node, with the port if several nodes have the same name
        #[arg(value_name = "NAME[:PORT]")]
        name: String,
        #[command(flatten)]
        options: RebalanceArgs,
    },
    /// Replace a node with another one, and migrate its keys
    #[command(after_help = concat!(
        rebalance_help!(),
        "Examples:\n  larder cluster join '127.0.0.1|127.0.0.1|11298'\n  \
         larder cluster replace 127.0.0.1:11298 '127.0.0.1|127.0.0.1|11299'"
    ))]
    Replace {
        /// The old node: its name, with the port if several nodes have the same name
        #[arg(value_name = "NAME[:PORT]")]
        name: String,
        /// The new node, as clients will see it. HOST:PORT is accepted too, and is resolved on this host
        #[arg(value_name = "NAME|IP|PORT")]
        node: NodeArgument,
        #[command(flatten)]
        options: RebalanceArgs,
    },
    /// Delete orphaned keys, which are on a node that no longer owns them
    #[command(after_help = "\
Changing the node list without key migration leaves orphaned keys behind. After the next change, clients could read \
them as stale values.

If a rebalance was interrupted, this command only ends it: it finishes the change if a node serves its list, and \
otherwise abandons it.

The hashing scheme is detected from client requests or stored keys. If neither shows it, name it with --placement.

Examples:
  larder cluster clean --dry-run --placement pymemcache
  larder cluster clean --placement pymemcache")]
    Clean {
        /// Count the orphaned keys, and delete nothing
        #[arg(long)]
        dry_run: bool,
        /// Time within which a new node list reaches all nodes and clients [default: 90]
        #[arg(long, value_name = "SECONDS", value_parser = seconds)]
        refresh: Option<Duration>,
    },
    /// Promote a standby whose primary is gone, so that a restart keeps its items
    #[command(after_help = "\
A standby does not save its replicas, because it normally gets them back from the primary. This command turns them \
into ordinary items, which --keep-memory, a memory file or a snapshot does save. Run `larder cluster promote` on the \
standby of a pair before you restart that node without its primary. It is refused while the primary is reachable, and \
on a node without persistence, where `larder dump` saves the items instead.

A failover needs no command: HAProxy switches to the standby by itself.")]
    Promote,
    /// Run a cluster or a pair on loopback addresses, until interrupted
    #[command(after_help = "\
The prefix of --copies includes the namespace that the client adds. The last example replicates the sessions of a \
Rails application with the namespace shop.

Examples:
  larder cluster dev
  larder cluster dev --pair
  larder cluster dev --nodes 5 -- -m 16
  larder cluster dev --copies shop:_session_id:=dalli")]
    Dev(dev::Dev),
}

#[derive(Args)]
pub(crate) struct Owner {
    /// 1 to 250 bytes without spaces, or base64:TEXT for any bytes
    #[arg(required = true)]
    key: Vec<Key>,
    /// Use the hashing scheme of this client [default: print all clients]
    #[arg(long, value_name = "NAME", value_parser = parse_client)]
    client: Vec<Client>,
    /// Use this node list instead of asking the server. A node can also be HOST:PORT
    #[arg(long, value_name = "NAME|IP|PORT,...", value_delimiter = ',', value_parser = Node::parse_entry_or_address)]
    nodes: Vec<Node>,
    /// Assume that this node is down, and print the failover node, or `none` if the client does not fail over
    #[arg(long, value_name = "NAME[:PORT]")]
    without: Option<String>,
}

fn owner_help() -> String {
    let mut help = String::from("Clients, with aliases for the same hashing scheme:\n");
    for client in Client::ALL {
        let names = [&[client.name()], client.aliases()].concat().join(", ");
        let _ = writeln!(help, "  {names}: {}", client.about());
    }
    help + "
Examples:
  larder cluster owner user:42
  larder cluster owner user:42 user:43 --client dalli
  larder cluster owner user:42 --client dalli --nodes 'a||11211,b||11211,c||11211' --without b
  larder cluster owner user:42 --client pymemcache --nodes 'a|10.0.0.1|11211,b|10.0.0.2|11211'"
}

pub(crate) fn parse_client(name: &str) -> Result<Client, String> {
    let names: Vec<_> = Client::ALL.iter().map(|client| client.name()).collect();
    Client::by_name(name).ok_or_else(|| format!("known clients: {}", names.join(", ")))
}

pub(crate) fn run(context: &CliContext, command: &ClusterCommand) -> ClientResult<()> {
    match command {
        ClusterCommand::Nodes => nodes(context),
        ClusterCommand::Owner(options) => owner(context, options),
        ClusterCommand::Join {
            nodes: added,
            options,
        } => change(context, options, |_, nodes, resumed| {
            let mut is_done = resumed == Resumed::Yes;
            for node in added {
                let node = node.entry(nodes)?;
                is_done &= nodes.contains(&node);
                // The node may already be listed under another address.
                nodes.retain(|other| !other.is_same_node(&node));
                nodes.push(node);
            }
            Ok(if is_done {
                ListEdit::AlreadyApplied
            } else {
                ListEdit::Apply
            })
        }),
        ClusterCommand::Leave { name, options } => {
            change(context, options, |old, nodes, resumed| {
                match find(nodes, name)? {
                    Some(index) => drop(nodes.remove(index)),
                    None if resumed == Resumed::Yes => return Ok(ListEdit::AlreadyApplied),
                    // The node has already been removed, but some node still serves an older list, so publish it again.
                    None if !node_lists::is_served_by_all(context, old)? => {}
                    None => return Err(not_listed(name)),
                }
                Ok(ListEdit::Apply)
            })
        }
        ClusterCommand::Replace {
            name,
            node,
            options,
        } => change(context, options, |old, nodes, resumed| {
            let node = node.entry(nodes)?;
            match find(nodes, name)? {
                Some(index) => nodes[index] = node,
                None if resumed == Resumed::Yes && nodes.contains(&node) => {
                    return Ok(ListEdit::AlreadyApplied);
                }
                // As for `leave`, publish the list again if some node has missed it.
                None if nodes.contains(&node) && !node_lists::is_served_by_all(context, old)? => {}
                None => return Err(not_listed(name)),
            }
            Ok(ListEdit::Apply)
        }),
        ClusterCommand::Clean { dry_run, refresh } => rebalance::clean(context, *dry_run, *refresh),
        ClusterCommand::Promote => promote::run(context),
        ClusterCommand::Dev(options) => dev::run(context, options),
    }
}

/// What remains to be done after the node list has been edited.
enum ListEdit {
    /// Rebalance to the edited list.
    Apply,
    /// Nothing: the interrupted rebalance that was just finished has made the requested change.
    AlreadyApplied,
}

/// Finishes or abandons any interrupted rebalance, then lets `edit` modify the node list and rebalances to the result.
/// Retries if another client changes the list first.
fn change(
    context: &CliContext,
    options: &RebalanceArgs,
    edit: impl Fn(&NodeList, &mut Vec<Node>, Resumed) -> ClientResult<ListEdit>,
) -> ClientResult<()> {
    let change = || {
        let resumed = rebalance::resume(context, options, |listed| {
            let mut nodes = listed.nodes().to_vec();
            edit(listed, &mut nodes, Resumed::No).map(|_| nodes)
        })?;
        let old = node_list(context)?;
        let mut nodes = old.nodes().to_vec();
        match edit(&old, &mut nodes, resumed)? {
            ListEdit::AlreadyApplied => Ok(()),
            ListEdit::Apply => {
                context.accept_names_of(&nodes);
                let mut added = nodes.iter().filter(|node| !old.nodes().contains(node));
                added.try_for_each(|node| expect_can_join(context, node))?;
                // A node that was alone joins too. The members of a cluster are not asked, or a failed one could not be
                // replaced without restarting the others.
                if let ([first], [_, _, ..]) = (old.nodes(), &*nodes) {
                    expect_can_join(context, first)?;
                }
                rebalance::change_node_list(context, options, &old, nodes)
            }
        }
    };
    let stale = ProtocolError::ConfigStale.reply().trim_ascii_end();
    for _ in 1..CHANGE_ATTEMPTS {
        match change() {
            Err(ClientError::Refused(words)) if stale.ends_with(words.as_bytes()) => {}
            done => return done,
        }
    }
    change()
}

/// Fails if a new node belongs to a pair, whose items a rebalance would delete, or if it would tell clients after a
/// restart that it is alone. Other errors are left to the rebalance.
fn expect_can_join(context: &CliContext, node: &Node) -> ClientResult<()> {
    let address = node_lists::address(node);
    let opened = ClientConnection::open(&address, &context.access);
    let Ok(stats) = opened.and_then(|mut connection| ClusterStats::read(&mut connection)) else {
        return Ok(());
    };
    if stats.metrics.pair.is_some() {
        return Err(ClientError::usage(format!(
            "{address} belongs to a pair, so it cannot join a cluster; remove its `pair` setting first"
        )));
    }
    if stats.metrics.volatile_list.is_some_and(|it| it != 0) {
        return Err(ClientError::usage(format!(
            "{address} would lose the node list in a restart; start it with a writable --cluster-state FILE first"
        )));
    }
    Ok(())
}

fn nodes(context: &CliContext) -> ClientResult<()> {
    let read = |mut connection: ClientConnection| {
        // This fails on a server without a node list, and on a node that refuses clients.
        node_lists::membership(&mut connection)?;
        node_lists::cluster_report(&mut connection)
    };
    let stats = context.connect().and_then(read).or_else(|error| {
        let node = RefusingNode::find(context, &error).ok_or(error)?;
        context.warn(&node.warning());
        ClientResult::Ok(node.stats)
    })?;
    context.show(match stats.pair_stats() {
        Some(pair) => pair_nodes(&pair),
        None => cluster_nodes(context, &stats),
    })
}

fn pair_nodes(pair: &PairStats<'_>) -> CommandOutput {
    let (text, nodes) = pair.members();
    (text, json!({ "pair": pair.json(), "nodes": nodes }))
}

/// Asks a reachable node for its load, which other nodes know only through etcd. Any failure leaves its cells empty.
fn ask_for_load(context: &CliContext, node: &NodeMetrics) -> Option<Report> {
    let is_missing = node.state == Some(NodeHealth::Reachable) && node.memory_percent.is_none();
    // JSON does not have the load.
    if !is_missing || context.json {
        return None;
    }
    let access = ConnectOptions {
        timeout: context.access.timeout.min(LOAD_TIMEOUT),
        ..context.access.clone()
    };
    let address = node_lists::address(&node_lists::node_in(node)?);
    let mut connection = ClientConnection::open(&address, &access).ok()?;
    let stats = ClusterStats::read(&mut connection).ok()?;
    let own = stats.metrics.own_node()?;
    let mut load = Report::default();
    for (name, value) in [
        ("requests_per_s", own.requests_per_s.map(|it| it as f64)),
        ("hit_percent", own.hit_percent),
        ("memory_percent", own.memory_percent),
    ] {
        if let Some(value) = value {
            load.add(name, value);
        }
    }
    Some(load)
}

fn cluster_nodes(context: &CliContext, stats: &ClusterStats) -> CommandOutput {
    let cluster = &stats.metrics;
    let report = &stats.report;
    let loads = parallel::map(&cluster.nodes, |node| ask_for_load(context, node));
    let mut rows = report.rows("node");
    for (row, load) in rows.iter_mut().zip(&loads) {
        let fields = load.iter().flat_map(|load| &load.0);
        row.figures
            .extend(fields.map(|(name, value)| (&**name, &**value)));
    }
    let nodes = rows.iter().map(|node| {
        let [name, ip, state] = ["name", "ip", "state"].map(|name| node.get(name).unwrap_or_default());
        let since = node.get("since").and_then(|since| since.parse::<i64>().ok());
        let mut json = json!({ "name": name, "ip": ip, "port": number_or_text(node.get("port").unwrap_or_default()), "state": state, "since": since, "admin": node.get("admin") });
        for name in ["copies", "copies_behind_us", "copies_waiting", "copies_error"] {
            if let Some(value) = node.get(name) {
                json[name] = number_or_text(value);
            }
        }
        json
    });
    let misplaced = cluster
        .replication
        .as_ref()
        .and_then(|it| it.misplaced.as_ref());
    let mut json = json!({
        "version": cluster.config_version, "source": cluster.source,
        "source_error": cluster.source_error, "copies_misplaced": misplaced,
        "nodes": nodes.collect::<Vec<_>>(),
    });
    if cluster.replication.is_some() {
        json["replication"] = replication_json(report);
    }
    (list_text(&lists::CLUSTER, report, &rows), json)
}

/// Converts the replication fields of `stats cluster` to the object that `/api/v1/cluster` has.
fn replication_json(report: &Report) -> Value {
    let field = |(name, value): (&str, &str)| {
        // A prefix is text even if it consists of digits.
        let value = if name.contains("prefix") {
            json!(value)
        } else {
            number_or_text(value)
        };
        (name.to_owned(), value)
    };
    let lines = report.0.iter().map(|(name, value)| (&**name, &**value));
    let totals = lines.filter(|(name, _)| name.starts_with("copies"));
    let mut object: Value = totals.map(field).collect();
    let rules = report.rows("rule").into_iter();
    object["rules"] = rules
        .map(|rule| rule.figures.into_iter().map(field).collect::<Value>())
        .collect();
    object
}

/// Index of the node with this name, or NAME:PORT.
fn find(nodes: &[Node], text: &str) -> ClientResult<Option<usize>> {
    let (name, port) = match text.rsplit_once(':') {
        Some((name, port)) => {
            let port = port.parse::<u16>();
            let wrong = |_| ClientError::usage(format!("{text}: expected NAME or NAME:PORT"));
            (name, Some(port.map_err(wrong)?))
        }
        None => (text, None),
    };
    let is_it = |node: &Node| {
        node.name().eq_ignore_ascii_case(name) && port.is_none_or(|port| node.port() == port)
    };
    match nodes.iter().filter(|node| is_it(node)).count() {
        0 | 1 => Ok(nodes.iter().position(is_it)),
        _ => Err(ClientError::usage(format!(
            "{name}: several nodes have this name; use NAME:PORT"
        ))),
    }
}

fn not_listed(text: &str) -> ClientError {
    ClientError::NamesNotFound(format!(
        "{text} in the node list; `larder cluster nodes` shows it"
    ))
}

fn owner(context: &CliContext, options: &Owner) -> ClientResult<()> {
    let node_list = if options.nodes.is_empty() {
        node_list(context)?
    } else {
        // Sorts the nodes as in the list that clients get.
        let node_list = NodeList::new(1, options.nodes.clone());
        node_list.map_err(|error| ClientError::usage(format!("--nodes: {error}")))?
    };
    let clients = if options.client.is_empty() {
        Client::ALL
    } else {
        &options.client
    };
    let dead = options.without.as_deref();
    let dead = dead.map(|name| find(node_list.nodes(), name)?.ok_or_else(|| not_listed(name)));
    let dead = dead.transpose()?;
    let mut lines = vec![["KEY", "CLIENT", "NODE"].map(str::to_owned).to_vec()];
    for client in clients {
        let placement = Placement::new(*client, node_list.nodes(), &context.unhashed);
        for key in &options.key {
            let owner = placement.owner(key).ok_or(ClientError::NotFound)?;
            let index = if Some(owner) != dead {
                owner
            } else if client.can_fail_over() {
                placement.next(key, owner).ok_or(ClientError::NotFound)?
            } else {
                lines.push(vec![
                    shown(key),
                    client.name().to_owned(),
                    "none".to_owned(),
                ]);
                continue;
            };
            let node = &node_list.nodes()[index];
            lines.push(vec![
                shown(key),
                client.name().to_owned(),
                format!("{}:{}", node.name(), node.port()),
            ]);
        }
    }
    let owners = lines[1..]
        .iter()
        .map(|line| json!({ "key": line[0], "client": line[1], "node": line[2] }));
    let json = owners.collect();
    // A single result is printed without the table, for use in scripts.
    let text = if let [_, only] = &lines[..] {
        format!("{}\n", only[2])
    } else {
        align(&lines, &[])
    };
    context.show((text, json))
}
