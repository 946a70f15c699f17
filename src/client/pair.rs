//! Describes a pair (`larderd --pair`) as text and as JSON.

use serde_json::Value;

use super::CommandOutput;
use super::output::report::{list_output, number_or_text};
use crate::cluster::replication::CopyState;
use crate::diagnosis::metrics::pair::PairMetrics;
use crate::report::figures::Report;
use crate::report::{lists, units};

/// Formats the reply to `stats cluster` from a node of a pair.
pub(super) struct PairStats<'a> {
    pub(super) pair: &'a PairMetrics,
    pub(super) report: &'a Report,
}

impl PairStats<'_> {
    /// The lines of `larder info`, each with its title.
    pub(super) fn summary(&self) -> [(&'static str, String); 4] {
        let pair = self.pair;
        let role = pair.role.name();
        let lag = units::duration_us(pair.lag.as_micros() as f64);
        let pending = units::count(pair.pending_changes);
        let state = match pair.state {
            Some(CopyState::Filling) => "filling (resync)",
            Some(CopyState::Apart) => "apart (the peer is unreachable)",
            Some(state) => state.name(),
            None => self.report.word("pair_state"),
        };
        let serving = match pair.serving.as_str() {
            "none" => "-, no client request yet".to_owned(),
            serving if serving == role => format!("{serving} (this node)"),
            serving => format!("{serving} (the peer)"),
        };
        [
            ("role", format!("{role}, {}", pair.own_address())),
            ("peer", pair.peer.clone()),
            (
                "replication",
                format!("{state}, lag {lag}, {pending} changes pending"),
            ),
            ("serving", serving),
        ]
    }

    /// The `pair` fields as JSON.
    pub(super) fn json(&self) -> Value {
        let fields = self
            .report
            .0
            .iter()
            .filter(|(name, _)| name.starts_with("pair"));
        fields
            .map(|(name, value)| (name.clone(), number_or_text(value)))
            .collect()
    }

    /// The table of both nodes, and its rows as JSON.
    pub(super) fn members(&self) -> CommandOutput {
        list_output(&lists::PAIR, self.report, &self.report.rows("member"))
    }
}
