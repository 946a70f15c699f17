//! Recognizes a server that belongs to a pair (`larderd --pair`), and describes the pair.
//!
//! A pair has no node list, because clients must reach it through HAProxy. Its nodes are taken from `stats cluster`.

use serde_json::Value;

use super::output::report::{list_output, number_or_text};
use super::{Address, ClientConnection, ClientError, ClientResult, CommandOutput};
use crate::report::figures::{Report, ReportRow};
use crate::report::{lists, units};

/// The reply to `stats cluster` from a node of a pair.
pub(super) struct PairStats(Report);

impl PairStats {
    /// Returns `None` if the server belongs to no pair, or does not show its stats to this user.
    pub(super) fn read(connection: &mut ClientConnection) -> ClientResult<Option<Self>> {
        let report = connection.stats_if_any(&[b"cluster"])?;
        Ok(Self::from_report(report).ok())
    }

    /// Hands the reply back if it is not that of a pair.
    pub(super) fn from_report(report: Report) -> Result<Self, Report> {
        match report.get("pair") {
            Some(_) => Ok(Self(report)),
            None => Err(report),
        }
    }

    /// The address of the node that has answered, which HAProxy may have chosen.
    pub(super) fn own_address(&self) -> String {
        let role = self.0.word("pair_role");
        let field = |name| self.0.word(&format!("member:{role}:{name}"));
        format!("{}:{}", field("name"), field("port"))
    }

    pub(super) fn peer_address(&self) -> &str {
        self.0.word("pair_peer")
    }

    /// The addresses of the primary and the standby.
    pub(super) fn addresses(&self) -> Vec<Address> {
        let address = |member: &ReportRow<'_>| {
            Some(Address::Tcp {
                host: member.get("name")?.to_owned(),
                port: member.get("port")?.parse().ok()?,
            })
        };
        self.0.rows("member").iter().filter_map(address).collect()
    }

    /// Whether the node has been configured to keep its items across a restart.
    pub(super) fn is_persistent(&self) -> bool {
        self.0.word("pair_persistence") != "none"
    }

    /// Whether the peer lacks more than the changes of the last moment.
    pub(super) fn is_peer_behind(&self) -> bool {
        self.0.word("pair_state") != "current" || self.0.word("pair_overflowed") == "yes"
    }

    /// The error for a command that needs a node list.
    pub(super) fn no_node_list(&self) -> ClientError {
        ClientError::unsupported(format!(
            "{} belongs to a pair, in which both nodes hold every key and there is no node list. To replace a node, \
             start a new host under its name, or change `pair` on both nodes",
            self.own_address()
        ))
    }

    /// The lines of `larder info`, each with its title.
    pub(super) fn summary(&self) -> [(&'static str, String); 4] {
        let report = &self.0;
        let role = report.word("pair_role");
        let lag = units::duration_us(report.number("pair_lag_us") as f64);
        let pending = units::count(report.number("pair_waiting"));
        let state = match report.word("pair_state") {
            "filling" => "filling (resync)",
            "apart" => "apart (the peer is unreachable)",
            state => state,
        };
        let serving = match report.word("pair_serving") {
            "none" => "-, no client request yet".to_owned(),
            serving if serving == role => format!("{serving} (this node)"),
            serving => format!("{serving} (the peer)"),
        };
        [
            ("role", format!("{role}, {}", self.own_address())),
            ("peer", self.peer_address().to_owned()),
            (
                "replication",
                format!("{state}, lag {lag}, {pending} changes pending"),
            ),
            ("serving", serving),
        ]
    }

    /// The `pair` fields as JSON.
    pub(super) fn json(&self) -> Value {
        let fields = self.0.0.iter().filter(|(name, _)| name.starts_with("pair"));
        fields
            .map(|(name, value)| (name.clone(), number_or_text(value)))
            .collect()
    }

    /// The table of both nodes, and its rows as JSON.
    pub(super) fn members(&self) -> CommandOutput {
        list_output(&lists::PAIR, &self.0, &self.0.rows("member"))
    }
}
