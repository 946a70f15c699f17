//! Fetches `stats cluster` for all commands that need only that group.

use super::pair::PairStats;
use super::{ClientConnection, ClientError, ClientResult};
use crate::diagnosis::metrics::cluster::ClusterMetrics;
use crate::diagnosis::metrics::table::parse;
use crate::report::figures::Report;

/// A reply to `stats cluster`.
#[derive(Default)]
pub(crate) struct ClusterStats {
    /// A field that the server lacks has its default.
    pub(crate) metrics: ClusterMetrics,
    /// The lines as the server sent them, for tables and JSON, which also show what this release does not know.
    pub(crate) report: Report,
}

impl ClusterStats {
    pub(crate) fn new(report: Report) -> Self {
        let metrics = parse(&report);
        Self { metrics, report }
    }

    pub(crate) fn read(connection: &mut ClientConnection) -> ClientResult<Self> {
        connection.stats(&[b"cluster"]).map(Self::new)
    }

    /// Like [`Self::read`], but the result is empty if the server lacks the group or denies access to it.
    pub(crate) fn read_if_any(connection: &mut ClientConnection) -> ClientResult<Self> {
        match Self::read(connection) {
            Err(ClientError::Unsupported(_) | ClientError::Refused(_)) => Ok(Self::default()),
            other => other,
        }
    }

    /// Returns `None` if the server belongs to no pair.
    pub(super) fn pair_stats(&self) -> Option<PairStats<'_>> {
        Some(PairStats {
            pair: self.metrics.pair.as_ref()?,
            report: &self.report,
        })
    }
}
