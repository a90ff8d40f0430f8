//! The records of the offsets topic as Kafka's monitors expect to read them.

use bytes::Bytes;

use super::envelope::{self, Item};
use super::wire::Writer;
use super::{Key, Record, decode_offset};
use crate::api::Partition;

/// Returns the record that Kafka would have in place of a stored one, if there is any. `rename` maps Pulsar's full name
/// of a topic to the reader's, which must not be longer.
///
/// Messages of Kafka-on-Pulsar with several records have none, because the first replay writes them again one by one.
pub fn to_kafka_record(key: &[u8], value: Option<&[u8]>, rename: impl Fn(&str) -> Option<String>) -> Option<Record> {
    let (group, decoded) = Key::decode(key).ok()?;
    let value = match value.map(envelope::unwrap).transpose().ok()?.as_deref() {
        None => None,
        Some([Item::Record { key: inner, value, producer_id: None }]) if *inner == key => *value,
        Some(_) => return None,
    };
    match decoded {
        Key::Classic => Some(Record { key: decoded.encode(&group), value: value.map(Bytes::copy_from_slice) }),
        Key::Offset(Partition { topic, index }) => {
            // Version 3 is the last that monitors commonly know.
            let value = value.map(decode_offset).transpose().ok()?.map(|stored| {
                let mut writer = Writer::versioned(3);
                writer.i64(stored.offset.offset);
                writer.i32(stored.offset.leader_epoch);
                writer.string(&stored.offset.metadata);
                writer.i64(stored.commit_ms);
                writer.finish()
            });
            Some(Record { key: Key::Offset(Partition { topic: rename(&topic)?, index }).encode(&group), value })
        }
        Key::Staged(..) | Key::Consumer | Key::Member(_) => None,
    }
}
