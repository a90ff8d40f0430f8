//! Records as owned values, and shorthands for the two conversions.

#![allow(clippy::unwrap_used, reason = "helpers of tests")]

use bytes::Bytes;
use kafka_records::{
    Batch, BatchError, BatchWriter, Codec, Converted, EntryOptions, Header, OffsetRange, ReadOptions, to_batch,
    to_entry,
};
use pulsar_proto::PayloadBlock;

pub(crate) const LIMIT: usize = 1 << 20;
pub(crate) const NOW: u64 = 1_800_000_000_000;
pub(crate) const READ: ReadOptions =
    ReadOptions { codec: None, reads_zstd: true, limit_bytes: LIMIT, value_prefix: None, leader_epoch: -1 };

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Owned {
    pub(crate) time: i64,
    pub(crate) key: Option<Vec<u8>>,
    pub(crate) value: Option<Vec<u8>>,
    pub(crate) headers: Vec<(String, Option<Vec<u8>>)>,
}

pub(crate) fn some(bytes: impl AsRef<[u8]>) -> Option<Vec<u8>> {
    Some(bytes.as_ref().to_vec())
}

pub(crate) fn options() -> EntryOptions<'static> {
    EntryOptions { producer_name: "p", publish_time_ms: NOW, limit_bytes: LIMIT, ..EntryOptions::default() }
}

pub(crate) fn write(codec: Codec, records: &[Owned]) -> Bytes {
    let mut batch = BatchWriter::new(Header { codec, ..Header::at(0) }, 0);
    for (record, delta) in records.iter().zip(0..) {
        record.headers.iter().for_each(|(name, value)| batch.header(name.as_bytes(), value.as_deref()));
        batch.record(delta, record.time, record.key.as_deref(), record.value.as_deref());
    }
    batch.finish()
}

/// Returns the header, the offsets and the records of exactly one batch.
pub(crate) fn read(bytes: &[u8]) -> (Header, Vec<i64>, Vec<Owned>) {
    let (batch, rest) = Batch::parse(bytes).unwrap();
    assert!(rest.is_empty());
    let plain = batch.decompress(LIMIT).unwrap();
    let owned = |bytes: Option<&[u8]>| bytes.map(<[u8]>::to_vec);
    let records = batch.header.records(&plain).map(Result::unwrap).map(|record| {
        let headers = record.headers.map(|(name, value)| (String::from_utf8(name.to_vec()).unwrap(), owned(value)));
        let (key, value) = (owned(record.key), owned(record.value));
        let offset = batch.header.base_offset + i64::from(record.offset_delta);
        (offset, Owned { time: record.timestamp_ms, key, value, headers: headers.collect() })
    });
    let (offsets, records) = records.unzip();
    (batch.header, offsets, records)
}

pub(crate) fn store(bytes: &[u8], options: &EntryOptions<'_>) -> Result<PayloadBlock, BatchError> {
    to_entry(&Batch::parse_produced(bytes)?, options)
}

/// Converts an entry of `count` messages from offset 100.
pub(crate) fn fetch(entry: &PayloadBlock, count: u32) -> Bytes {
    match to_batch(entry.bytes(), OffsetRange { first: 100, count }, &READ) {
        Converted::Batch(batch) => batch,
        other => panic!("expected a batch, got {other:?}"),
    }
}
