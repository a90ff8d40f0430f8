//! The state machine and stored formats of Kafka's group coordinator. No I/O.
//!
//! A [`Coordinator`] holds the groups of one partition of the offsets topic: their members, under the classic protocol
//! or that of KIP-848, and their committed offsets. It is built by a [`Replay`] of that partition. The crate must not
//! know Kafka's frames or error codes, the broker, or who may do what.
//!
//! Read `api` first, then `coordinator`. The rules are tested in `tests`, and `sim` plays them with faults.
//!
//! Invariants:
//! - No reply leaves before every record that was produced before it is durable.
//! - The state is a function of the last record of each key, so compaction does not change it.
//! - Under KIP-848 a partition is given to a member only after its previous owner has released it or was removed.
//!
//! | To change | start in |
//! |---|---|
//! | JoinGroup, SyncGroup and rebalances | `classic` |
//! | ConsumerGroupHeartbeat and reconciliation | `consumer` |
//! | groups with both kinds of member | `consumer::migration` |
//! | which member gets which partition | `assignors` |
//! | commits, transactions and expiry | `offsets`, `group` |
//! | how large a group may become | `limits` |
//! | the memory of an offset | `committed` |
//! | stored bytes, and taking over from Kafka-on-Pulsar | `format`, `replay` |

mod api;
mod assignors;
mod classic;
mod committed;
mod consumer;
pub mod consumer_protocol;
mod coordinator;
mod format;
#[doc(hidden)]
pub mod fuzz;
mod group;
mod limits;
mod offsets;
mod replay;
mod step;
#[cfg(test)]
mod tests;

pub use self::api::*;
pub use self::assignors::Assignor;
pub use self::committed::StoredOffset;
pub use self::coordinator::{Coordinator, Effect, Event};
pub use self::format::public::to_kafka_record;
pub use self::format::{FormatError, MAX_STRING_BYTES, Record};
pub use self::replay::Replay;

/// Returns the partition of the offsets topic that holds a group, as Kafka-on-Pulsar chooses it: Java's hash of the
/// string, modulo the number of partitions.
pub fn partition_of(id: &str, partitions: u32) -> u32 {
    let hash = id.encode_utf16().fold(0i32, |hash, unit| hash.wrapping_mul(31).wrapping_add(i32::from(unit)));
    i64::from(hash).rem_euclid(i64::from(partitions.max(1))) as u32
}
