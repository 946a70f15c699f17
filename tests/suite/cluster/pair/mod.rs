//! A primary and a standby (`--pair`) behind HAProxy, with the packaged configuration of HAProxy.
//!
//! `nodes.rs` runs the daemons, `haproxy.rs` runs HAProxy, and `network` gives each daemon a host of its own.
//! `application.rs` is the client of these tests. Those with web frameworks are in `guides/pair.rs`.

mod abandoned_write;
mod application;
mod dev;
mod failover;
mod full_cache;
mod haproxy;
mod history;
mod lost_contact;
mod network;
mod nodes;
mod option;
mod overload;
mod restarts;
mod routing;
mod status;

use std::time::Duration;

pub(crate) use application::{Application, Reader};
pub(crate) use failover::start_all;
pub(crate) use network::{Host as NetworkHost, Network};
pub(crate) use nodes::{Outage, Pair, Role};

/// The standby decides what to do with its replicas ten seconds after it has lost contact, which it notices within
/// a few seconds.
const DECISION_TIME: Duration = Duration::from_secs(14);
