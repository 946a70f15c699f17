//! Helps to say once what applies to several servers.

/// Maximum number of servers that a sentence names.
const NAMED_COUNT_MAX: usize = 5;

/// Collects the values of each key. The keys keep the order of their first appearance.
pub(crate) fn group_by<K: PartialEq, V>(entries: impl Iterator<Item = (K, V)>) -> Vec<(K, Vec<V>)> {
    let mut groups: Vec<(K, Vec<V>)> = Vec::new();
    for (key, value) in entries {
        match groups.iter_mut().find(|(other, _)| *other == key) {
            Some((_, values)) => values.push(value),
            None => groups.push((key, vec![value])),
        }
    }
    groups
}

/// Names the first few servers, and counts the others.
pub(crate) fn list_names(names: &[String]) -> String {
    let (named, rest) = names.split_at(names.len().min(NAMED_COUNT_MAX));
    match rest.len() {
        0 => named.join(", "),
        more => format!("{} and {more} more", named.join(", ")),
    }
}
