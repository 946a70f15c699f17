//! The times and sizes of a rebalance, which the simulation scales down.

use std::time::Duration;

#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// How far a read may be behind a write through the other list.
    pub lag: Duration,
    /// How long requests wait for the turn.
    pub hold: Duration,
    /// A link that is silent for this long is lost.
    pub silence: Duration,
    /// The shortest time for which a closed share stays closed. It exceeds `silence`, so the other node has lost its
    /// link by then.
    pub takeover: Duration,
    /// How long the turns stay with a busy side, so that a pipeline gets further than one write.
    pub dwell: Duration,
    /// The pause between two exchanges with a node, while clients use both lists and otherwise.
    pub busy_poll: Duration,
    pub idle_poll: Duration,
    /// How often a reader is told that it is current, if nothing changes.
    pub heartbeat: Duration,
    /// How often the coordinator looks at the nodes.
    pub check: Duration,
    /// The longest round trip to a node. A write waits for several.
    pub round_trip: Duration,
    /// Memory for the changed keys of a node, in bytes.
    pub log_size: usize,
    /// The bytes that the clients of a node may write to its shares during one round.
    pub round_size: usize,
    /// The bytes and keys after which an exchange takes no further item, because other clients wait for it.
    pub batch_size: usize,
    pub batch_count: usize,
    #[cfg(test)]
    pub(super) omitted: Option<Safeguard>,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            lag: Duration::from_millis(100),
            hold: Duration::from_millis(500),
            silence: Duration::from_secs(10),
            takeover: Duration::from_secs(30),
            dwell: Duration::from_millis(3),
            busy_poll: Duration::from_micros(500),
            idle_poll: Duration::from_millis(3),
            heartbeat: Duration::from_millis(15),
            check: Duration::from_millis(50),
            round_trip: Duration::from_millis(10),
            log_size: 16 << 20,
            round_size: 512 << 10,
            batch_size: 128 << 10,
            batch_count: 1000,
            #[cfg(test)]
            omitted: None,
        }
    }
}

impl Limits {
    #[cfg(test)]
    pub(super) fn test_omits(&self, safeguard: Safeguard) -> bool {
        self.omitted == Some(safeguard)
    }

    #[cfg(not(test))]
    pub(super) const fn test_omits(&self, _: Safeguard) -> bool {
        false
    }
}

/// The simulation omits each of these, to show that it finds the wrong value that the safeguard prevents.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Safeguard {
    /// A reader serves only while it has proof that it is current.
    ReadLease,
    /// A turn passes only after the writes that it has admitted.
    AwaitsWrites,
    /// A flush reaches the other node.
    FlushTravels,
    /// A write that has timed out deletes its key, because a client with `noreply` sees no error.
    RefusalDeletes,
    /// A node drops what it had under the keys that it gains.
    OpenDrops,
    /// A share drops its items when it closes.
    CloseDrops,
    /// A source without a link closes when the list takes its keys.
    AloneFollowsList,
    /// A closed share stays closed until all clients have the list.
    TakeoverWaits,
    /// A node restarts with its shares.
    RestartCloses,
    /// It also drops its replicated items.
    RestartDropsReplicated,
    /// And it takes no write to a replicated key until its replication has resumed.
    RestartRefusesWrites,
    /// A migration begins without replicas.
    StartDropsReplicas,
    /// While replication is paused, a node takes no write in place of another.
    NoFailoverWrites,
    /// After an interruption, only the failover node of the old list does.
    OneFailoverNode,
    /// Replication stays paused on a node that was told of the new list, until it has that list.
    PauseAwaitsList,
    /// The sources know of the list before it is published.
    SourcesHearFirst,
    /// The shares end only when no client uses the old list.
    WaitsForClients,
    /// A change is abandoned only after a list in a file or DNS has had time to arrive.
    AbandonWaits,
    /// A repeated command that fails leaves the shares open to the list that an earlier one has printed.
    RepeatKeepsShares,
}
