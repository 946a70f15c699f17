//! Events that annotate the charts of the last day: startup, flushes, and changes of the memory limit or node list.
//!
//! Events are detected by polling values once a second, so requests do no extra work for them. The caller passes in the
//! values and the time.

use std::collections::VecDeque;

use crate::util::named_enum::named_enum;

/// Maximum number of events kept. Their texts are short: the longest variable part is a user name or a key prefix.
const EVENT_COUNT_MAX: usize = 64;

/// Events of one kind that are less than this many seconds apart are merged, so that a script that repeats a command
/// does not push out all other events.
const PAUSE_MIN_S: i64 = 60;

named_enum! {
    /// The kind of an event, with its name in `/api/v1/history`.
    pub enum EventKind {
        Start = "start",
        FlushAll = "flush_all",
        FlushPrefix = "flush_prefix",
        MemoryLimit = "memory_limit",
        NodeList = "node_list",
    }
}

#[derive(Debug, PartialEq)]
pub struct HistoryEvent {
    pub kind: EventKind,
    /// Times of the first and the last occurrence merged into this event.
    pub began_unix_s: i64,
    pub ended_unix_s: i64,
    pub count: u64,
    /// Describes the last occurrence.
    pub text: String,
}

#[derive(Debug, Default)]
pub struct EventLog {
    /// Oldest first.
    events: VecDeque<HistoryEvent>,
    /// The last polled value for each kind of event.
    values: [Option<u64>; EventKind::ALL.len()],
}

impl EventLog {
    /// Adds an event if the value has changed since the last call. The first value of a kind only sets the baseline,
    /// except for `Start`.
    pub fn record(
        &mut self,
        kind: EventKind,
        value: u64,
        unix_s: i64,
        describe: impl FnOnce() -> String,
    ) {
        let last = self.values[kind as usize].replace(value);
        let count = match (kind, last) {
            (EventKind::Start, None) => 1,
            (_, None) => 0,
            (EventKind::FlushAll, Some(last)) => value.saturating_sub(last),
            (_, Some(last)) => u64::from(value != last),
        };
        if count > 0 {
            self.add(kind, count, unix_s, describe());
        }
    }

    /// Adds `count` occurrences of an event that is not polled.
    pub fn add(&mut self, kind: EventKind, count: u64, unix_s: i64, text: String) {
        let is_same = |event: &&mut HistoryEvent| {
            event.kind == kind && unix_s - event.ended_unix_s < PAUSE_MIN_S
        };
        if let Some(same) = self.events.iter_mut().rev().find(is_same) {
            same.ended_unix_s = unix_s;
            same.count += count;
            same.text = text;
            return;
        }
        if self.events.len() == EVENT_COUNT_MAX {
            self.events.pop_front();
        }
        self.events.push_back(HistoryEvent {
            kind,
            began_unix_s: unix_s,
            ended_unix_s: unix_s,
            count,
            text,
        });
    }

    /// The events whose last occurrence is after this time, oldest first.
    pub fn since(&self, unix_s: i64) -> impl Iterator<Item = &HistoryEvent> {
        let events = self.events.iter();
        events.filter(move |event| event.ended_unix_s > unix_s)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records each value at its second, and returns the start, end and count of the resulting events.
    fn events(
        kind: EventKind,
        values: impl IntoIterator<Item = (i64, u64)>,
    ) -> Vec<(i64, i64, u64)> {
        let mut log = EventLog::default();
        for (unix_s, value) in values {
            log.record(kind, value, unix_s, || value.to_string());
        }
        let seen = |event: &HistoryEvent| (event.began_unix_s, event.ended_unix_s, event.count);
        log.since(0).map(seen).collect()
    }

    #[test]
    fn another_value_is_an_event() {
        let values = [(1, 5), (2, 5), (3, 7), (4, 7)];
        assert_eq!(events(EventKind::MemoryLimit, values), [(3, 3, 1)]);
        assert_eq!(events(EventKind::FlushAll, values), [(3, 3, 2)]);
        assert_eq!(events(EventKind::Start, [(1, 0), (2, 0)]), [(1, 1, 1)]);
    }

    #[test]
    fn repeated_events_are_one_and_old_ones_are_dropped() {
        let each_30_s = (0..1000).map(|count| (count * 30, count as u64));
        assert_eq!(events(EventKind::FlushAll, each_30_s), [(30, 29_970, 999)]);
        let each_60_s = (0..1000).map(|count| (count * 60, count as u64));
        let kept = events(EventKind::FlushAll, each_60_s);
        assert_eq!((kept.len(), kept.last()), (64, Some(&(59_940, 59_940, 1))));
    }
}
