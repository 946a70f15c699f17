//! Compares the settings that all nodes of a cluster or pair should share.
//!
//! This is not one of the checks in [`crate::diagnosis`], because no single node has its input.

use std::cmp::Reverse;

use super::collect::Reading;
use crate::client::output::grouping::{group_by, list_names};
use crate::diagnosis::metrics::ServerMetrics;
use crate::diagnosis::{CheckName, Diagnosis, Severity, Topic};
use crate::report::units;

struct SharedSetting {
    /// The name in JSON.
    id: &'static str,
    /// The beginning of the diagnosis.
    lead: &'static str,
    /// `None` if the node does not report the setting. Such a node is not compared.
    value: fn(&Reading) -> Option<String>,
    /// The check `pair` compares this setting too.
    has_pair_check: bool,
    meaning: &'static str,
    fix: &'static str,
}

const SETTINGS: [SharedSetting; 6] = [
    SharedSetting {
        id: "memory_limit",
        lead: "-m differs",
        value: |node| Some(exact_size(node.overview.memory_limit())),
        has_pair_check: true,
        meaning: "clients give each node a similar share of the keys, so a smaller node evicts its items and replicas sooner",
        fix: "give all nodes the same -m; then `systemctl reload larderd`, which keeps all items",
    },
    SharedSetting {
        id: "item_size_max",
        lead: "-I differs",
        value: |node| Some(exact_size(node.metrics.settings.as_ref()?.item_size_max)),
        has_pair_check: true,
        meaning: "whether a large value can be stored depends on the node that its key hashes to",
        fix: "raise -I on the nodes with the smaller limit; then `systemctl reload larderd`, which keeps all items",
    },
    SharedSetting {
        id: "evictions",
        lead: "evictions differ",
        value: |node| Some(if evicts(node)? { "enabled" } else { "disabled" }.to_owned()),
        has_pair_check: false,
        meaning: "when memory is full, some nodes evict items while others refuse writes",
        fix: "give all nodes the same -M and --lru-policy",
    },
    SharedSetting {
        id: "lru_policy",
        lead: "the eviction policy differs",
        value: |node| {
            let policy = node.overview.larder.get("lru_policy")?;
            evicts(node)?.then(|| policy.to_owned())
        },
        has_pair_check: false,
        meaning: "how long an item is kept depends on the node that holds it",
        fix: "give all nodes the same --lru-policy",
    },
    SharedSetting {
        id: "replication_rules",
        lead: "the replication rules differ",
        value: rules,
        has_pair_check: false,
        meaning: "a key is replicated only if both of its nodes have its rule",
        fix: "give all nodes the same --copies and --copies-unhashed-prefix, and restart those that you have changed",
    },
    SharedSetting {
        id: "version",
        lead: "the version differs",
        value: |node| Some(node.overview.program()),
        has_pair_check: false,
        meaning: "this is normal during an upgrade, but otherwise some nodes lack fixes and features",
        fix: "upgrade the older nodes, one at a time",
    },
];

/// Formats a size so that different sizes never look the same.
fn exact_size(bytes: u64) -> String {
    match bytes.trailing_zeros() {
        20.. => format!("{} MiB", units::count(bytes >> 20)),
        10.. => format!("{} KiB", units::count(bytes >> 10)),
        _ => format!("{} B", units::count(bytes)),
    }
}

fn evicts(node: &Reading) -> Option<bool> {
    Some(node.metrics.settings.as_ref()?.eviction)
}

fn rules(node: &Reading) -> Option<String> {
    let Some(replication) = &node.cluster()?.replication else {
        return Some("none".to_owned());
    };
    let sorted = |list: &str| {
        let mut entries: Vec<&str> = list.split(',').collect();
        entries.sort_unstable();
        entries.join(",")
    };
    let rules = sorted(&replication.rules);
    Some(match &*replication.unhashed_prefixes {
        "" => rules,
        prefixes => format!("{rules} (unhashed {})", sorted(prefixes)),
    })
}

/// A setting on which the nodes disagree.
pub(crate) struct Difference {
    setting: &'static SharedSetting,
    /// Each value with the names of its nodes. The most common comes first.
    values: Vec<(String, Vec<String>)>,
}

/// Compares nodes, each of which is given with its name.
pub(crate) fn compare(nodes: &[(String, &Reading)]) -> Vec<Difference> {
    let difference = |setting: &'static SharedSetting| {
        let value =
            |(name, node): &(String, &Reading)| Some(((setting.value)(node)?, name.clone()));
        let mut values = group_by(nodes.iter().filter_map(value));
        values.sort_by_key(|(_, names)| Reverse(names.len()));
        (values.len() > 1).then_some(Difference { setting, values })
    };
    SETTINGS.iter().filter_map(difference).collect()
}

impl Difference {
    pub(crate) const fn id(&self) -> &'static str {
        self.setting.id
    }

    /// Whether a node has another value than most. Without such a value, every node stands out.
    pub(crate) fn marks(&self, name: &str) -> bool {
        let has_usual_value = self.values[0].1.len() > self.values[1].1.len();
        let mut unusual = self.values.iter().skip(has_usual_value.into());
        unusual.any(|(_, names)| names.iter().any(|it| it == name))
    }

    pub(crate) fn describe(&self) -> String {
        let values = self.values.iter().rev();
        let values = values.map(|(value, names)| format!("{value} on {}", list_names(names)));
        let values: Vec<String> = values.collect();
        format!("{}: {}", self.setting.lead, values.join("; "))
    }
}

/// Adds a warning to a node's diagnoses for each difference that marks it.
pub(crate) fn report(
    differences: &[Difference],
    name: &str,
    metrics: &ServerMetrics,
    diagnoses: &mut Vec<Diagnosis>,
) {
    let subject = CheckName::Settings.name();
    let is_silenced = metrics.silenced.iter().any(|it| it == subject);
    for difference in differences.iter().filter(|it| it.marks(name)) {
        let setting = difference.setting;
        if setting.has_pair_check && metrics.cluster.pair.is_some() {
            continue;
        }
        let (severity, silenced) = if is_silenced {
            (Severity::Note, Some(Severity::Warning))
        } else {
            (Severity::Warning, None)
        };
        let problems = diagnoses.iter().filter(|it| it.severity > Severity::Note);
        diagnoses.insert(
            problems.count(),
            Diagnosis {
                severity,
                subject,
                topic: Topic::Setting,
                seen: difference.describe(),
                meaning: setting.meaning,
                fix: setting.fix.into(),
                silenced,
            },
        );
    }
}
