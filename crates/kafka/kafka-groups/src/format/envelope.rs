//! The value of a message in the offsets topic: Kafka record batches of version 2, as Kafka-on-Pulsar writes them.
//!
//! | bytes | field |
//! |--:|---|
//! | 8, 4 | base offset, length of the rest |
//! | 4, 1, 4 | leader epoch, version, CRC32C of the rest |
//! | 2, 4 | attributes, last offset delta |
//! | 8, 8 | first and largest timestamp |
//! | 8, 2, 4 | producer id, producer epoch, base sequence |
//! | 4 | number of records |
//!
//! Hulse writes one record in each message. Kafka-on-Pulsar puts several under one message key.

use bytes::Bytes;

use super::FormatError;
use super::wire::{Reader, Writer};

const VERSION: u8 = 2;

/// Bits of a batch's attributes.
const COMPRESSION: i16 = 0x07;
const TRANSACTIONAL: i16 = 0x10;
const CONTROL: i16 = 0x20;

/// The type of the control record that commits a transaction.
const COMMIT: i16 = 1;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Item<'a> {
    /// `producer_id` is set if the record belongs to a transaction.
    Record {
        key: &'a [u8],
        value: Option<&'a [u8]>,
        producer_id: Option<i64>,
    },
    EndOfTransaction {
        producer_id: i64,
        is_committed: bool,
    },
}

pub(crate) fn wrap(key: &[u8], value: &[u8], unix_ms: i64) -> Bytes {
    let mut record = Writer::default();
    // The attributes, the timestamp delta and the offset delta; at the end, the number of headers.
    record.raw(&[0; 3]);
    record.varint_bytes(key);
    record.varint_bytes(value);
    record.raw(&[0]);

    let mut checked = Writer::default();
    checked.raw(&[0; 6]);
    checked.i64(unix_ms);
    checked.i64(unix_ms);
    // There is no producer, so its three fields are -1.
    checked.raw(&[0xff; 14]);
    checked.i32(1);
    checked.varint_bytes(&record.finish());
    let checked = checked.finish();

    let mut batch = Writer::default();
    batch.i64(0);
    batch.u32(9 + checked.len() as u32);
    batch.i32(-1);
    batch.raw(&[VERSION]);
    batch.u32(crc32c::crc32c(&checked));
    batch.raw(&checked);
    batch.finish()
}

pub(crate) fn unwrap(message: &[u8]) -> Result<Vec<Item<'_>>, FormatError> {
    let (mut batches, mut items) = (Reader::new(message), Vec::new());
    while !batches.rest().is_empty() {
        batches.i64()?;
        let mut batch = Reader::new(batches.nullable_bytes()?);
        batch.i32()?;
        let version = batch.take(1)?[0];
        if version != VERSION {
            return Err(FormatError::UnknownVersion { of: "record batch", version: version.into() });
        }
        if batch.u32()? != crc32c::crc32c(batch.rest()) {
            return Err(FormatError::Invalid("the checksum of a record batch is wrong"));
        }
        let attributes = batch.i16()?;
        if attributes & COMPRESSION != 0 {
            return Err(FormatError::Invalid("a record batch is compressed (offsetsTopicCompressionCodec)"));
        }
        batch.take(20)?;
        let producer_id = batch.i64()?;
        batch.take(6)?;
        for _ in 0..batch.i32()? {
            let length = batch.varint()?;
            let mut record = Reader::new(batch.sized(length)?.unwrap_or_default());
            record.take(1)?;
            let (_timestamp_delta, _offset_delta, length) = (record.varint()?, record.varint()?, record.varint()?);
            let Some(key) = record.sized(length)? else { continue };
            let length = record.varint()?;
            let value = record.sized(length)?;
            items.push(if attributes & CONTROL != 0 {
                let mut key = Reader::new(key);
                key.i16()?;
                Item::EndOfTransaction { producer_id, is_committed: key.i16()? == COMMIT }
            } else {
                Item::Record { key, value, producer_id: (attributes & TRANSACTIONAL != 0).then_some(producer_id) }
            });
        }
    }
    Ok(items)
}
