//! Turns the estimates for memcached servers into a table of key prefixes, a few sentences, and for the JSON a limit.

use std::collections::BTreeMap;

use serde_json::json;

use super::estimate::{Estimate, Share};
use crate::client::CommandOutput;
use crate::client::key::shown;
use crate::client::output::report::align;
use crate::client::output::wrap::wrap;
use crate::report::figures::{is_remainder, prefix_cell};
use crate::report::units;
use crate::util::key_text::key_word;

/// The number of prefixes that the table names.
const ROW_COUNT_MAX: usize = 8;

/// A prefix with more than this share of the memory is split at its next colon, if it has at most this many parts.
const SPLIT_SHARE: f64 = 0.8;
pub(super) const PART_COUNT_MAX: usize = 4;

/// A prefix with a smaller share of the memory is not shown, because it may be an identifier. The text of a prefix
/// cannot tell: ordinary ones contain hashes and dates too.
const ROW_SHARE_MIN: f64 = 0.01;

/// The items that could not be read are mentioned from this share of the memory.
const UNREAD_SHARE_MIN: f64 = 0.05;

/// The width of the longest bar, with which the table fits into 80 columns beside prefixes of 28 characters.
const BAR_WIDTH: usize = 20;

/// With fewer sampled items, the estimate is unreliable.
const SAMPLE_COUNT_MIN: usize = 100;

/// A smaller gain is within the error of the estimate.
const GAIN_MIN: f64 = 1.1;

/// The CPU time of compressing large values is mentioned if that saves this share of the memory.
const LARGE_SAVING_MIN: f64 = 0.1;

/// The suggested limit has this much more than the estimate, for its error and for popular values, which stay plain.
const HEADROOM: f64 = 1.15;
const LIMIT_MIN_MIB: u64 = 16;

/// The memory of some items, in bytes.
#[derive(Clone, Copy, Debug, Default)]
struct Memory {
    memcached: f64,
    larder: f64,
}

impl Memory {
    fn of<'a>(shares: impl IntoIterator<Item = &'a Share>) -> Self {
        shares.into_iter().fold(Self::default(), |sum, share| Self {
            memcached: sum.memcached + share.memcached_bytes,
            larder: sum.larder + share.larder_bytes,
        })
    }

    const fn without_gain(bytes: f64) -> Self {
        Self {
            memcached: bytes,
            larder: bytes,
        }
    }

    fn plus(self, other: Self) -> Self {
        Self {
            memcached: self.memcached + other.memcached,
            larder: self.larder + other.larder,
        }
    }

    fn gain(self) -> f64 {
        self.memcached / self.larder
    }
}

/// A key up to its colon with this number, or up to its last one. The rest is often an identifier or a secret.
pub(super) fn prefix(key: &[u8], part_count: usize) -> &[u8] {
    let colons = key.iter().enumerate().filter(|(_, byte)| **byte == b':');
    &key[..colons.take(part_count).last().map_or(0, |(at, _)| at + 1)]
}

/// Groups the items by prefix, largest first.
fn by_prefix<'a>(shares: &[&'a Share], total: f64, part_count: usize) -> Vec<(&'a [u8], Memory)> {
    let mut groups: BTreeMap<&[u8], Vec<&Share>> = BTreeMap::new();
    for share in shares {
        groups
            .entry(prefix(&share.key, part_count))
            .or_default()
            .push(share);
    }
    let mut rows = Vec::new();
    for (prefix, shares) in groups {
        let memory = Memory::of(shares.iter().copied());
        let parts = match memory.memcached > SPLIT_SHARE * total && part_count < PART_COUNT_MAX {
            true => by_prefix(&shares, total, part_count + 1),
            false => Vec::new(),
        };
        // If even the largest part is tiny, the next segment is an identifier.
        match parts
            .first()
            .is_some_and(|(_, it)| it.memcached > total / 10.0)
        {
            true => rows.extend(parts),
            false => rows.push((prefix, memory)),
        }
    }
    rows.sort_by(|(_, one), (_, other)| other.memcached.total_cmp(&one.memcached));
    rows
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "sizes are positive, and far below 2^64"
)]
fn whole(number: f64) -> u64 {
    number.round() as u64
}

fn table(rows: &[(&[u8], Memory)], rest: Memory) -> String {
    // A prefix is never shortened, because it would then select more items than its row has.
    let name = |prefix: &[u8]| {
        let is_remainder = is_remainder(prefix, rows.iter().map(|(other, _)| *other));
        prefix_cell(prefix, is_remainder, key_word)
    };
    let mut rows: Vec<_> = rows
        .iter()
        .map(|(prefix, memory)| (name(prefix), *memory))
        .collect();
    rows.extend((rest.memcached > 0.0).then(|| ("(others)".to_owned(), rest)));
    let largest = rows
        .iter()
        .map(|(_, it)| it.memcached.max(it.larder))
        .fold(0.0, f64::max);
    let width = |bytes: f64| {
        usize::try_from(whole(bytes / largest * BAR_WIDTH as f64)).unwrap_or(BAR_WIDTH)
    };
    let mut lines = vec![
        ["PREFIX", "MEMCACHED", "LARDER", "GAIN", "# needed  . saved"]
            .map(str::to_owned)
            .to_vec(),
    ];
    for (name, memory) in rows {
        let needed = width(memory.larder);
        lines.push(vec![
            name,
            units::size(memory.memcached),
            units::size(memory.larder),
            format!("{:.1}x", memory.gain()),
            "#".repeat(needed) + &".".repeat(width(memory.memcached).saturating_sub(needed)),
        ]);
    }
    align(&lines, &[false, true, true, true])
}

fn notes(estimates: &[Estimate], shares: &[&Share], total: Memory) -> Vec<String> {
    let mut notes = Vec::new();
    let vanished = Memory::of(shares.iter().copied().filter(|it| it.has_vanished));
    let have_many_vanished = vanished.memcached > UNREAD_SHARE_MIN * total.memcached;
    let is_biased = estimates.iter().any(|it| it.is_biased);
    let has_flash = estimates.iter().any(|it| it.has_flash);
    let measured_count = shares.iter().filter(|it| !it.has_vanished).count();
    if measured_count < SAMPLE_COUNT_MIN {
        let count = units::counted(measured_count as u64, "item");
        notes.push(format!(
            "The sample has only {count}, which is too few for a reliable estimate."
        ));
    } else if total.gain() < GAIN_MIN && !have_many_vanished && !has_flash && !is_biased {
        notes.push(
            "There is little memory to gain, because these values do not compress.".to_owned(),
        );
    }
    if is_biased {
        notes.push(
            "The estimate is less certain, because many items were not listed. memcached before 1.6.26 can safely list \
             only the newest cold items of each slab class, which may not be typical. Do not lower `-m` on this basis."
                .to_owned(),
        );
    }
    let unsampled: f64 = estimates.iter().map(|it| it.unsampled_bytes).sum();
    if unsampled > UNREAD_SHARE_MIN * total.memcached {
        let size = units::size(unsampled);
        notes.push(format!(
            "Items of {size} could not be sampled. They count without a gain, so the real gain may be higher."
        ));
    }
    if have_many_vanished {
        let size = units::size(vanished.memcached);
        notes.push(format!(
            "Items of {size} expired or changed before they could be read. They count like the others with their \
             prefix, or else without a gain."
        ));
    }
    if has_flash {
        notes.push("Values on flash are not included, only their keys.".to_owned());
    }
    let large = Memory::of(
        shares
            .iter()
            .copied()
            .filter(|it| it.is_compressed_alone && it.memcached_bytes > 1.5 * it.larder_bytes),
    );
    let saved = large.memcached - large.larder;
    if saved > LARGE_SAVING_MIN * total.memcached {
        let saved = units::size(saved);
        notes.push(format!(
            "{saved} of the saving comes from values above 3 KiB that larder compresses. That can take more than \
             twice memcached's CPU time for them. `compress-size-max 3k` turns it off."
        ));
    }
    notes
}

pub(super) fn summarize(estimates: &[Estimate]) -> CommandOutput {
    let shares: Vec<&Share> = estimates.iter().flat_map(|it| &it.shares).collect();
    let mut rest = Memory::without_gain(estimates.iter().map(|it| it.unsampled_bytes).sum());
    let total = Memory::of(shares.iter().copied()).plus(rest);
    let has_items = total.memcached > 0.0;
    let measured_count = shares.iter().filter(|it| !it.has_vanished).count();
    let mut rows = Vec::new();
    for (prefix, memory) in by_prefix(&shares, total.memcached, 1) {
        let is_large = memory.memcached >= ROW_SHARE_MIN * total.memcached;
        if is_large && rows.len() < ROW_COUNT_MAX {
            rows.push((prefix, memory));
        } else {
            rest = rest.plus(memory);
        }
    }
    let limit = |it: &Estimate| {
        let needed = Memory::of(&it.shares).larder + it.unsampled_bytes;
        whole(needed * HEADROOM).max(it.limit_min)
    };
    let limit_mib = estimates
        .iter()
        .map(|it| limit(it).div_ceil(1 << 20))
        .fold(LIMIT_MIN_MIB, u64::max);
    let notes = notes(estimates, &shares, total);
    let row_json = |(prefix, memory): &(&[u8], Memory)| json!({ "prefix": shown(prefix), "memcached_bytes": whole(memory.memcached), "larder_bytes": whole(memory.larder) });
    let json = json!({
        "servers": estimates.len(),
        "listed_items": estimates.iter().map(|it| it.listed_count).sum::<usize>(),
        "sampled_items": measured_count,
        "memcached_bytes": whole(total.memcached),
        "larder_bytes": whole(total.larder),
        "memory_limit_mib": has_items.then_some(limit_mib),
        "prefixes": rows.iter().map(row_json).collect::<Vec<_>>(),
        "notes": notes,
    });
    if !has_items {
        return (
            "memcached has no items to estimate from.\n".to_owned(),
            json,
        );
    }
    let [before, after] = [total.memcached, total.larder].map(units::size);
    if measured_count == 0 {
        let cause = if estimates.iter().any(|it| it.is_biased) {
            "memcached before 1.6.26 can safely list only its cold items."
        } else {
            "They expired or changed before they could be read."
        };
        let text = format!(
            "These items take {before} in memcached, but none could be sampled, so there is no estimate. {cause}\n"
        );
        return (wrap(&text, std::io::stdout()), json);
    }
    let head = format!(
        "These items take {before} in memcached, and would take about {after} in larder.\n"
    );
    let factor = match format!("{:.1} times ", total.gain()) {
        factor if factor.starts_with("1.0 ") => String::new(),
        factor => factor,
    };
    let place = if estimates.iter().any(|it| it.has_flash) {
        " in memory"
    } else {
        ""
    };
    let result =
        format!("With the same `-m`, larder holds about {factor}as many of these items{place}.\n");
    let end = notes
        .iter()
        .fold(String::new(), |text, note| text + note + "\n")
        + &result;
    let [head, end] = [head, end].map(|text| wrap(&text, std::io::stdout()));
    (format!("{head}\n{}\n{end}", table(&rows, rest)), json)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn estimate(kinds: &[(&str, usize, f64, bool)]) -> Estimate {
        let shares = kinds.iter().flat_map(|&(key, count, gain, is_large)| {
            (0..count).map(move |number| Share {
                key: key.replace('#', &number.to_string()).into_bytes(),
                memcached_bytes: f64::from(1 << 20),
                larder_bytes: f64::from(1 << 20) / gain,
                is_compressed_alone: is_large,
                has_vanished: false,
            })
        });
        Estimate {
            shares: shares.collect(),
            ..Estimate::default()
        }
    }

    #[test]
    fn a_common_prefix_is_split_but_never_down_to_identifiers() {
        let kinds = [
            ("shop:1:user:#:name", 900, 4.0, false),
            ("shop:1:image:#", 90, 1.0, true),
            ("#", 10, 1.0, false),
        ];
        let (text, json) = summarize(&[estimate(&kinds)]);
        let prefixes = json["prefixes"].as_array().unwrap().iter();
        let prefixes: Vec<_> = prefixes.map(|it| it["prefix"].as_str().unwrap()).collect();
        assert_eq!(prefixes, ["shop:1:user:", "shop:1:image:", ""]);
        assert!(
            text.starts_with(
                "These items take 1000 MiB in memcached, and would take about 325 MiB"
            ),
            "{text}"
        );
        assert!(text.contains("4.0x  #####...............\n"), "{text}");
        assert!(
            text.ends_with("larder holds about 3.1 times as many of these items.\n"),
            "{text}"
        );
        assert_eq!(json["memory_limit_mib"], 374);
    }

    #[test]
    fn no_gain_is_stated_without_a_sample() {
        let unlisted = Estimate {
            unsampled_bytes: 1e6,
            is_biased: true,
            ..Estimate::default()
        };
        let mut flushed = estimate(&[("a:#", 500, 1.0, false)]);
        for share in &mut flushed.shares {
            share.has_vanished = true;
        }
        for (estimate, cause) in [(unlisted, "1.6.26"), (flushed, "expired")] {
            let (text, _) = summarize(&[estimate]);
            assert!(
                text.contains("sampled") && text.contains(cause) && !text.contains("larder"),
                "{text}"
            );
        }
    }

    #[test]
    fn an_assumed_gain_is_not_presented_as_measured() {
        let (text, _) = summarize(&[Estimate {
            unsampled_bytes: f64::from(900 << 20),
            ..estimate(&[("a:#", 100, 4.0, false)])
        }]);
        assert!(text.contains("900 MiB could not be sampled"), "{text}");
    }

    #[test]
    fn identifiers_at_the_start_of_keys_are_not_shown() {
        for count in [101, 500] {
            let (text, json) = summarize(&[estimate(&[("user#:session", count, 1.0, false)])]);
            assert_eq!(json["prefixes"], json!([]));
            assert!(text.contains("(others)"), "{text}");
        }
    }

    #[test]
    fn each_caveat_is_mentioned_only_where_it_applies() {
        for (count, gain, is_large, expected) in [
            (500, 3.0, false, ""),
            (500, 1.05, true, "little memory to gain"),
            (500, 3.0, true, "CPU time"),
            (20, 3.0, false, "too few"),
        ] {
            let (_, json) = summarize(&[estimate(&[("a:#", count, gain, is_large)])]);
            let notes = json["notes"].as_array().unwrap();
            assert_eq!(notes.len(), usize::from(!expected.is_empty()), "{notes:?}");
            assert!(
                notes
                    .iter()
                    .all(|note| note.as_str().unwrap().contains(expected))
            );
        }
    }
}
