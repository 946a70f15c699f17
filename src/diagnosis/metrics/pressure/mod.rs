//! Pressure on the daemon during the last minute: time in which it could not run, saturated workers, high latency, and
//! who holds its connections. `server/pressure` takes the measurements. Start reading at [`PressureMetrics`].

pub(crate) mod connections;
pub(crate) mod slow_commands;
pub(crate) mod stalls;

use super::table::stats_table;
use connections::ConnectionMetrics;
use slow_commands::{SlowCommand, SlowLogMetrics};
use stalls::StallMetrics;

/// The period that the reports cover, in seconds.
const WINDOW_S: u32 = 60;

/// How long pauses and failures to accept are reported, in seconds. It outlasts the window, so that an operator who is
/// paged for the timeouts still finds their cause.
const MEMORY_S: u32 = 180;

stats_table! {
    struct PressureMetrics {
        stalls: StallMetrics = "stalls:",
        connections: ConnectionMetrics = "connections:",
        slow_command: Option<SlowCommand> = "latency:",
        slow_log: Option<SlowLogMetrics> = "slow:",
    }
}
