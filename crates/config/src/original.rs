//! The keys that the original knows: those of its brokers and proxies (4.0.1) and bookies (4.17.1), and of what comes with them.

use std::collections::HashMap;
use std::sync::LazyLock;

/// A line for each key: its name, then the values at which it asks for nothing, separated by tabs. These are its default and
/// what the files have that the original is shipped with.
const TABLE: &str = include_str!("original.tsv");

/// Beginnings of names that are handed on to libraries.
const FAMILIES: [&str; 8] =
    ["bookkeeper_", "brokerClient_", "lookup.", "storageserver.", "storage.", "dlog.", "opts.", "codahaleStats"];

static VALUES: LazyLock<HashMap<&str, &str>> = LazyLock::new(|| {
    let rows = TABLE.lines().map(|row| row.split_once('\t').unwrap_or((row, "")));
    rows.collect()
});

pub fn has(key: &str) -> bool {
    VALUES.contains_key(key) || FAMILIES.iter().any(|beginning| key.starts_with(beginning))
}

/// Whether the original would do the same without this line of a file.
pub(crate) fn says_nothing(key: &str, value: &str) -> bool {
    value.is_empty() || VALUES.get(key).is_some_and(|values| values.split('\t').any(|neutral| neutral == value))
}

/// The key that somebody may have meant who wrote one that is not there.
pub(crate) fn nearest(key: &str) -> Option<&'static str> {
    let key = key.to_lowercase();
    let distance = |known: &str| strsim::osa_distance(&key, &known.to_lowercase());
    // One letter in five may be wrong.
    let near = VALUES.keys().map(|known| (distance(known), *known)).filter(|(distance, _)| *distance <= key.len() / 5);
    near.min().map(|(_, known)| known)
}

/// A file with all keys, each with one of those values; the last one if there are not so many.
#[cfg(test)]
pub(crate) fn file(version: usize) -> String {
    let line = |row: &str| {
        let (key, values) = row.split_once('\t').unwrap_or((row, ""));
        let value = values.split('\t').nth(version).or(values.split('\t').next_back());
        format!("{key}={}\n", value.unwrap_or_default())
    };
    TABLE.lines().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_known_and_what_may_be_meant() {
        assert!(has("loadBalancerEnabled") && has("bookkeeper_x") && has("tokenSecretKey") && !has("brokerServicPort"));
        for (key, meant) in [
            ("brokerServicPort", Some("brokerServicePort")),
            ("ZookeeperServers", Some("zookeeperServers")),
            ("allowAutoTopicCraetion", Some("allowAutoTopicCreation")),
            ("nonsense", None),
            ("kafkaListeners", None),
        ] {
            assert_eq!(nearest(key), meant, "{key}");
        }
    }
}
