//! Shows the readers of `__consumer_offsets` Kafka's records instead of the stored ones.

use broker::api::TopicName;
use bytes::Bytes;
use kafka_groups::to_kafka_record;
use kafka_records::{Batch, BatchWriter, Header, ReadOptions};

use super::reading::Read;
use crate::{Client, names};

/// Rewrites a read from `offset`. Topics get the names by which this client knows them, so the result is not cached.
pub(super) fn rewrite(mut read: Read, offset: u64, client: &Client, options: &ReadOptions) -> Read {
    let rename = |topic: &str| {
        let topic = TopicName::parse(topic).ok().filter(|parsed| parsed.as_str() == topic)?;
        Some(names::to_kafka(&topic, client.namespaces()))
    };
    let rewrite = |stored: &Bytes| {
        let (batch, _) = Batch::parse(stored).ok()?;
        let header = Header { leader_epoch: options.leader_epoch, ..batch.header };
        let (body, mut writer) = (batch.decompress(options.limit_bytes).ok()?, BatchWriter::new(header, stored.len()));
        // A client that continues after the last record that it saw must not get the same batch for ever.
        let first_delta = offset as i64 - batch.header.base_offset;
        for record in batch.header.records(&body).flatten().filter(|one| i64::from(one.offset_delta) >= first_delta) {
            if let Some(shown) = record.key.and_then(|key| to_kafka_record(key, record.value, rename)) {
                writer.record(record.offset_delta, record.timestamp_ms, Some(&shown.key), shown.value.as_deref());
            }
        }
        (!writer.is_empty()).then(|| writer.finish())
    };
    read.batches = read.batches.iter().filter_map(rewrite).collect();
    read.entries = read.batches.len() as u64;
    read.bytes = read.batches.iter().map(Bytes::len).sum();
    read
}
