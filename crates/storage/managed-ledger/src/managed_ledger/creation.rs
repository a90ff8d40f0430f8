//! When a managed ledger was created. Consumers of a pattern read a topic from its start only if it is new.
//!
//! etcd stores no times, and ZooKeeper's are by another machine's clock, so the node itself records the time.

use metadata::{Node, Stat};

use super::info::NEXT_INDEX;
use crate::formats::{KeyValue, ManagedLedgerInfo};
use crate::stored_list::properties_of;

/// Hulse's property for the creation time, in Unix milliseconds.
pub const CREATED_MS: &str = "hulse.created-ms";

/// Returns when the managed ledger with this node was created, in Unix milliseconds, or 0 if that is unknown.
#[must_use]
pub fn node_created_ms(node: &Node) -> u64 {
    properties_of(&node.value).ok().as_deref().and_then(recorded_ms).unwrap_or(node.stat.created_ms)
}

/// Returns a property of the managed ledger with this node.
#[must_use]
pub fn node_property(node: &Node, key: &str) -> Option<String> {
    properties_of(&node.value).ok()?.into_iter().find(|property| property.key == key).map(|property| property.value)
}

/// Returns the creation time of a managed ledger that is being opened, or 0 if Pulsar or an older release has used it on
/// etcd. A node without a time that has never been opened counts as created now, because it has no older messages.
pub(super) fn created_ms(info: &ManagedLedgerInfo, stat: &Stat, now_ms: u64) -> u64 {
    let was_opened = !info.ledger_info.is_empty() || info.properties.iter().any(|property| property.key == NEXT_INDEX);
    recorded_ms(&info.properties).unwrap_or(if stat.created_ms > 0 || was_opened { stat.created_ms } else { now_ms })
}

fn recorded_ms(properties: &[KeyValue]) -> Option<u64> {
    properties.iter().find(|property| property.key == CREATED_MS)?.value.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::formats::LedgerInfo;

    fn stat(created_ms: u64) -> Stat {
        Stat {
            incarnation: metadata::Incarnation(1),
            version: 0,
            created_ms,
            modified_ms: created_ms,
            ephemeral: false,
            mine: false,
        }
    }

    #[test]
    fn the_recorded_time_comes_before_that_of_the_store() {
        let (recorded, invalid, opened) = (Some((CREATED_MS, "3")), Some((CREATED_MS, "x")), Some((NEXT_INDEX, "0")));
        // A property, the number of ledgers, the store's time, and the result of an opening at time 9.
        let cases = [
            (recorded, 1, 5, 3),
            (recorded, 1, 0, 3),
            (invalid, 1, 5, 5),
            (None, 0, 5, 5),
            (None, 0, 0, 9),
            (None, 1, 0, 0),
            (opened, 0, 0, 0),
        ];
        for (property, ledgers, stored_ms, expected) in cases {
            let info = ManagedLedgerInfo {
                properties: Vec::from_iter(
                    property.map(|(key, value)| KeyValue { key: key.into(), value: value.into() }),
                ),
                ledger_info: vec![LedgerInfo::default(); ledgers],
                terminated_position: None,
            };
            assert_eq!(created_ms(&info, &stat(stored_ms), 9), expected, "{info:?} {stored_ms}");
        }
    }

    #[test]
    fn golden_bytes() {
        let value = b"\x1a\x21\x0a\x10hulse.created-ms\x12\x0d1700000000000"[..].into();
        assert_eq!(node_created_ms(&Node { value, stat: stat(0) }), 1_700_000_000_000);
    }
}
