//! Streams lists of sockets, cluster nodes and prefixes in batches as the client reads them, so that a long list
//! neither delays other clients nor needs a large buffer. Reports about slab classes are likewise summed in steps.
//!
//! Each list has a cursor. Sockets that open or close during the listing may be missing; all others are listed exactly
//! once.

use std::sync::Arc;

use crate::limits::ITEM_SAMPLE_COUNT;
use crate::protocol::ReplyFormat;
use crate::protocol::binary;
use crate::protocol::text::reply;
use crate::session::request_context::RequestContext;
use crate::session::shared::CURSOR_START;
use crate::session::stats::clients::{ClientReport, SocketKind};
use crate::session::stats::cluster::ClusterReport;
use crate::session::stats::daemon::DaemonReport;
use crate::session::stats::diagnosis::health::{self, ExpirySample};
use crate::session::stats::pace::paced;
use crate::session::stats::slabs::SlabsReport;
use crate::session::stats::writer::StatsWriter;
use crate::session::{DatagramReply, Session};
use crate::store::{ClassStats, ClassStatsWalk, ItemInfo, Progress, SampleWalk, Store};
use crate::time::Now;

/// Maximum number of cluster nodes per batch.
const NODE_COUNT_MAX: usize = 64;

/// Shards that one step sums up, and batches of items that it samples. The worker's other clients wait for a step.
const SHARD_COUNT_MAX: usize = 4;
const SAMPLE_BATCH_COUNT_MAX: usize = 8;

fn sum_some_shards(ctx: &RequestContext<'_>, walk: &mut ClassStatsWalk) -> Option<Vec<ClassStats>> {
    (0..SHARD_COUNT_MAX).find_map(|_| ctx.store().class_stats_step(walk, ctx.now()))
}

pub(super) fn sample_some_items(
    store: &Store,
    walk: &mut SampleWalk,
    now: Now,
    visit: &mut dyn FnMut(&ItemInfo<'_>),
) -> Progress {
    let mut batches = 0..SAMPLE_BATCH_COUNT_MAX;
    Progress::more_if(batches.all(|_| store.sample_step(walk, now, visit).has_more()))
}

/// `stats clients` and `stats conns`.
pub(crate) fn sockets(
    session: &mut Session,
    format: ReplyFormat,
    is_listed: fn(SocketKind) -> bool,
    write: fn(&ClientReport, &mut StatsWriter<'_>),
) {
    let mut after = CURSOR_START;
    start(session, format, move |ctx| {
        let (sockets, next) = ctx.shared().server.connections(ctx.now(), after);
        let listed = sockets.iter().filter(|socket| is_listed(socket.kind));
        format.fields(ctx.out, |out| listed.for_each(|socket| write(socket, out)));
        let Some(next) = next else {
            return Progress::Done;
        };
        after = next;
        Progress::More
    });
}

/// `stats cluster`.
pub(crate) fn cluster(session: &mut Session, ctx: &RequestContext<'_>, format: ReplyFormat) {
    let view = Arc::clone(&ctx.shared().endpoint.view());
    let mut shown = 0;
    start(session, format, move |ctx| {
        let end = view.nodes().len().min(shown + NODE_COUNT_MAX);
        let part = ClusterReport::part(ctx.shared(), Arc::clone(&view), shown..end);
        format.fields(ctx.out, |out| {
            if shown == 0 {
                part.totals(out);
            }
            part.nodes.iter().for_each(|node| node.write(out));
        });
        shown = end;
        Progress::more_if(end < view.nodes().len())
    });
}

/// `stats items` and `stats slabs`, a few shards at a time.
pub(crate) fn slabs(
    session: &mut Session,
    mut walk: ClassStatsWalk,
    format: ReplyFormat,
    write: fn(&SlabsReport, &mut StatsWriter<'_>),
) {
    start_report(session, format, move |ctx| {
        let Some(stats) = sum_some_shards(ctx, &mut walk) else {
            return Progress::More;
        };
        let report = SlabsReport::of(ctx.shared(), stats);
        format.fields(ctx.out, |out| write(&report, out));
        Progress::Done
    });
}

/// `stats waste`: first the daemon's totals, then a sample of the items, the other metrics, and the slab classes.
pub(crate) fn waste(session: &mut Session, ctx: &RequestContext<'_>, format: ReplyFormat) {
    let daemon = DaemonReport::take(ctx.shared(), ctx.now());
    let mut sample_walk = Some(
        ctx.store()
            .begin_sample(ctx.now().uptime_s, ITEM_SAMPLE_COUNT),
    );
    let mut sampled = ExpirySample::EMPTY;
    let mut metrics = None;
    let mut class_walk = ctx.store().begin_class_stats();
    start_report(session, format, move |ctx| {
        let shared = ctx.shared();
        let now = ctx.now();
        if let Some(walk) = &mut sample_walk {
            let progress =
                sample_some_items(&shared.store, walk, now, &mut |item| sampled.add(item));
            if progress == Progress::Done {
                sample_walk = None;
            }
            return Progress::More;
        }
        let Some(metrics) = &mut metrics else {
            metrics = Some(health::waste_metrics(shared, &daemon));
            return Progress::More;
        };
        let Some(stats) = sum_some_shards(ctx, &mut class_walk) else {
            return Progress::More;
        };
        metrics.classes = health::classes_of(&SlabsReport::of(shared, stats), &sampled);
        format.fields(ctx.out, |out| health::waste(&daemon, metrics, out));
        Progress::Done
    });
}

/// `stats detail dump`.
pub(crate) fn prefixes(session: &mut Session, format: ReplyFormat) {
    let mut last = Box::default();
    start(session, format, move |ctx| {
        let mut lines = Vec::new();
        let next = ctx.shared().prefix_stats.list(&last, &mut lines);
        match format {
            ReplyFormat::Text => ctx.out.extend_from_slice(&lines),
            // The binary protocol sends the lines as a single value, including the final `END`.
            ReplyFormat::Binary(reply_header) => {
                if next.is_none() {
                    lines.extend_from_slice(reply::END);
                }
                binary::reply::stat(ctx.out, reply_header, "detailed", &lines);
            }
        }
        let Some(next) = next else {
            return Progress::Done;
        };
        last = next;
        Progress::More
    });
}

/// Starts streaming a list. `write_batch` is called repeatedly, until it has written the last batch.
fn start(
    session: &mut Session,
    format: ReplyFormat,
    write_batch: impl FnMut(&mut RequestContext<'_>) -> Progress + Send + 'static,
) {
    session.start_steps(DatagramReply::Joined, with_end(format, write_batch));
}

/// Like [`start`], for a report that writes only in its last step.
fn start_report(
    session: &mut Session,
    format: ReplyFormat,
    step: impl FnMut(&mut RequestContext<'_>) -> Progress + Send + 'static,
) {
    session.start_steps(DatagramReply::Joined, paced(with_end(format, step)));
}

fn with_end(
    format: ReplyFormat,
    mut write_batch: impl FnMut(&mut RequestContext<'_>) -> Progress,
) -> impl FnMut(&mut RequestContext<'_>) -> Progress {
    move |ctx| {
        if write_batch(ctx).has_more() {
            return Progress::More;
        }
        format.done(ctx.out, reply::END);
        Progress::Done
    }
}
