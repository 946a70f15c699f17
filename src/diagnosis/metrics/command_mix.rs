//! Sudden and lasting changes in how often each kind of command is sent, and in its results.
//!
//! The counters are exact, and are compared in steps of ten seconds over the last hour. They are those of `stats`,
//! which leave out some requests, such as most that fail with an error.

use super::table::{Row, stats_table};
use crate::stats::Totals;
use crate::stats::recent::PERIOD_S;
use crate::stats::window::Window;

const STEP_S: u32 = 10;

/// The number of steps that must agree, both before and after a change.
const STEADY_STEPS: usize = 6;

/// Fewer commands in a step are too few to compare.
const COUNT_MIN: f64 = 20.0;

/// A large change: of a rate by this factor, or of the share of a result by this many percentage points.
const RATE_FACTOR: f64 = 4.0;
const SHARE_POINTS: f64 = 30.0;

/// The kinds of command, and the results that are compared. The check `hits` has those of gets.
const KINDS: [(&str, &[&str]); 7] = [
    ("gets", &[]),
    ("stores", &["not_stored"]),
    ("cas", &["missed", "conflicted"]),
    ("touches", &["missed"]),
    ("deletes", &["missed"]),
    ("increments", &["missed"]),
    ("decrements", &["missed"]),
];

/// For each of the [`KINDS`], the number of commands and then that of each result.
type Counts<T> = [[T; 3]; KINDS.len()];

stats_table! {
    struct CommandChange {
        command: String,
        /// With a result, `before` and `now` are its share in percent. Otherwise they are commands per second.
        /// Each is the mean of a minute.
        result: Option<String>,
        before: f64,
        now: f64,
        since_s: u64,
    }
}

impl Row for CommandChange {}

#[derive(Debug, Default)]
pub(crate) struct CommandMix {
    last: Counts<u64>,
    steps: Window<Counts<f32>, STEP_S, 3600>,
}

impl CommandMix {
    /// Must be called once a second.
    pub(crate) fn record(&mut self, totals: &Totals, not_stored: u64, now_s: u32) {
        let with_misses = |hits: u64, misses| [hits + misses, misses, 0];
        let cas = totals.cas_hits + totals.cas_misses + totals.cas_badval;
        let counts = [
            [totals.cmd_get, 0, 0],
            [totals.cmd_set.saturating_sub(cas), not_stored, 0],
            [cas, totals.cas_misses, totals.cas_badval],
            with_misses(totals.touch_hits, totals.touch_misses),
            with_misses(totals.delete_hits, totals.delete_misses),
            with_misses(totals.incr_hits, totals.incr_misses),
            with_misses(totals.decr_hits, totals.decr_misses),
        ];
        let last = std::mem::replace(&mut self.last, counts);
        let readings = counts.as_flattened().iter().zip(last.as_flattened());
        let step = self.steps.entry(now_s).as_flattened_mut();
        for (sum, (count, last)) in step.iter_mut().zip(readings) {
            // `stats reset` loses the commands of one second.
            *sum += count.saturating_sub(*last) as f32;
        }
    }

    /// The touches that have found their item in the last five minutes.
    #[expect(clippy::cast_possible_truncation, reason = "a sum of counts")]
    pub(crate) fn recent_touch_hits(&self, now_s: u32) -> u64 {
        let steps = self.steps.recent(now_s);
        let recent = steps.filter(|(start_s, _)| now_s.saturating_sub(*start_s) <= PERIOD_S);
        let hits = recent.map(|(_, [_, _, _, [touches, missed, _], ..])| touches - missed);
        hits.sum::<f32>() as u64
    }

    pub(crate) fn changes(&self, now_s: u32) -> Vec<CommandChange> {
        let mut steps: Vec<(u32, &Counts<f32>)> = self.steps.recent(now_s).collect();
        // The newest step is incomplete.
        steps.pop();
        let mut changes = Vec::new();
        for (kind, (command, results)) in KINDS.into_iter().enumerate() {
            let results = (1..).zip(results.iter().copied().map(Some));
            for (index, result) in [(0, None)].into_iter().chain(results) {
                let level = |(_, counts): &(u32, &Counts<f32>)| {
                    let all: f64 = counts.iter().map(|it| f64::from(it[0])).sum();
                    let own = f64::from(counts[kind][0]);
                    (
                        f64::from(counts[kind][index]),
                        result.map_or(all - own, |_| own),
                    )
                };
                let levels: Vec<Level> = steps.iter().map(level).collect();
                let differs = result.map_or(differs_in_rate as Differs, |_| differs_in_share);
                let shown = |(count, whole): Level| match result {
                    Some(_) => 100.0 * count / whole,
                    None => count / f64::from(STEP_S),
                };
                if let Some((first, before, now)) = find_change(&levels, differs) {
                    changes.push(CommandChange {
                        command: command.to_owned(),
                        result: result.map(str::to_owned),
                        before: shown(before),
                        now: shown(now),
                        since_s: now_s.saturating_sub(steps[first].0).into(),
                    });
                }
            }
        }
        changes
    }
}

/// A count in one step, and what it is compared with: the other commands, or for a result all commands of its kind.
type Level = (f64, f64);
type Differs = fn(Level, Level) -> bool;

/// The rate must change both by itself and against the other commands, which fall or rise with all traffic.
fn differs_in_rate(one: Level, other: Level) -> bool {
    let falls = |(high, high_others): Level, (low, low_others): Level| {
        // What would be left if the rate had followed the others down.
        let expected = high * (low_others / high_others.max(1.0)).min(1.0);
        low_others.min(expected) >= COUNT_MIN && expected >= RATE_FACTOR * low
    };
    falls(one, other) || falls(other, one)
}

fn differs_in_share((one, of_one): Level, (other, of_other): Level) -> bool {
    of_one.min(of_other) >= COUNT_MIN
        && 100.0 * (one / of_one - other / of_other).abs() >= SHARE_POINTS
}

/// Returns the index of the first step after the change, the level before it, and the current one.
fn find_change(levels: &[Level], differs: Differs) -> Option<(usize, Level, Level)> {
    let mean = |steps: &[Level; STEADY_STEPS]| {
        let mean_of =
            |part: fn(&Level) -> f64| steps.iter().map(part).sum::<f64>() / STEADY_STEPS as f64;
        (mean_of(|it| it.0), mean_of(|it| it.1))
    };
    let now = mean(levels.last_chunk()?);
    // This step and the next can have some of both levels.
    let last = levels.iter().rposition(|level| differs(*level, now))?;
    let steady = levels[..last].last_chunk()?;
    let before = mean(steady);
    let after = levels.get(last + 2..)?;
    let is_lasting = after.len() >= STEADY_STEPS
        && steady.iter().all(|level| differs(*level, now))
        && after.iter().all(|level| differs(before, *level));
    // The end of a batch job only returns to the usual level.
    let busy = || levels[..last].iter().filter(|it| it.0 + it.1 >= COUNT_MIN);
    let is_unusual = 4 * busy().filter(|it| differs(**it, now)).count() >= 3 * busy().count();
    (is_lasting && is_unusual).then_some((last + 1, before, now))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each phase is a duration in seconds, and the gets, the touches and the missed touches per second.
    fn changes(phases: &[(u32, u64, u64, u64)]) -> Vec<String> {
        let mut mix = CommandMix::default();
        let mut totals = Totals::default();
        let mut now_s = 0;
        for &(seconds, gets, touches, missed) in phases {
            for _ in 0..seconds {
                now_s += 1;
                totals.cmd_get += gets;
                totals.touch_hits += touches - missed;
                totals.touch_misses += missed;
                mix.record(&totals, 0, now_s);
            }
        }
        let text = |it: CommandChange| {
            let name = it.result.unwrap_or(it.command);
            format!("{name} {:.0} {:.0} {}", it.before, it.now, it.since_s)
        };
        mix.changes(now_s).into_iter().map(text).collect()
    }

    #[test]
    fn a_lasting_change_of_one_command_is_found_with_its_time() {
        let usual = (299, 2000, 900, 0);
        assert_eq!(changes(&[usual, (81, 2000, 0, 0)]), ["touches 900 0 80"]);
        assert_eq!(changes(&[usual, (81, 9000, 900, 0)]), ["gets 2000 9000 80"]);
        assert_eq!(changes(&[usual, (81, 2000, 900, 450)]), ["missed 0 50 80"]);
        assert_eq!(
            changes(&[(299, 2000, 0, 0), (1801, 2000, 5, 0)]),
            ["touches 0 5 1800"]
        );
    }

    #[test]
    fn ordinary_changes_of_the_traffic_are_not_reported() {
        let usual = (300, 2000, 900, 0);
        let fading: Vec<_> = (0..90).map(|step| (10, 2000, 900 - 10 * step, 0)).collect();
        for phases in [
            &[usual, (300, 200, 90, 0)][..],
            &[usual, (300, 20_000, 9000, 0)],
            &[usual, (300, 1, 0, 0)],
            &[usual, (300, 0, 0, 0)],
            &[(300, 0, 0, 0), usual],
            &[(300, 2000, 0, 0), (300, 20, 0, 0)],
            &[(300, 40, 1, 0), (300, 400, 1, 0)],
            &[usual, (40, 2000, 0, 0)],
            &[usual, (100, 2000, 0, 0), (100, 2000, 900, 0)],
            &[usual, (120, 2000, 9000, 0), usual],
            &fading,
        ] {
            assert_eq!(changes(phases), [""; 0], "{phases:?}");
        }
    }
}
