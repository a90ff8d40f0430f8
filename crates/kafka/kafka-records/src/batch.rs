//! Reads a record batch of version 2. Numbers in the header are big-endian.
//!
//! | at | bytes | content |
//! |--|--|--|
//! | 0 | 8 | base offset |
//! | 8 | 4 | size of what follows |
//! | 12 | 4 | leader epoch |
//! | 16 | 1 | magic: 2 |
//! | 17 | 4 | CRC32C of what follows |
//! | 21 | 2 | attributes: bits 0-2 codec, 3 append time, 4 transactional, 5 control |
//! | 23 | 4 | offset delta of the last record, even if compaction has removed it |
//! | 27 | 8 | base timestamp |
//! | 35 | 8 | highest timestamp |
//! | 43 | 8 + 2 + 4 | producer id, epoch and first sequence number; -1 for none |
//! | 57 | 4 | number of records |
//! | 61 | … | the records, compressed together |
//!
//! A record is its size, one unused byte, timestamp delta, offset delta, key, value, the number of headers, and a name
//! and a value for each header. Its numbers are zigzag varints, and bytes follow their length, which is -1 for null.

use std::borrow::Cow;

use bytes::{Buf as _, BufMut as _};

use crate::varint::{take_int, take_nullable, take_signed};
use crate::{BatchError, Codec};

/// The size of a batch without its records.
pub const HEADER_BYTES: usize = 61;

pub(crate) const SIZE_END: usize = 12;
const MAGIC_AT: usize = 16;
const MAGIC: u8 = 2;
const CHECKED_FROM: usize = 21;
const PRODUCER: std::ops::Range<usize> = 43..57;

const CODEC_BITS: u16 = 7;
const APPEND_TIME: u16 = 1 << 3;
const TRANSACTIONAL: u16 = 1 << 4;
const CONTROL: u16 = 1 << 5;

/// The fields in front of a batch's records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    pub base_offset: i64,
    /// -1 for none. It is only written, because what a producer sends here means nothing.
    pub leader_epoch: i32,
    pub last_offset_delta: i32,
    pub codec: Codec,
    /// Every record has `max_timestamp_ms` as its time, which is when the broker received it.
    pub has_append_time: bool,
    pub is_transactional: bool,
    /// The batch ends a transaction, and consumers do not hand it to the application.
    pub is_control: bool,
    pub base_timestamp_ms: i64,
    pub max_timestamp_ms: i64,
    pub producer: Option<Producer>,
    pub count: u32,
}

/// The idempotent producer that wrote a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Producer {
    pub id: i64,
    pub epoch: i16,
    /// The sequence number of the first record.
    pub sequence: i32,
}

/// A batch whose checksum is right. Its records are not checked yet.
#[derive(Clone, Copy, Debug)]
pub struct Batch<'a> {
    pub header: Header,
    /// The records, compressed.
    pub body: &'a [u8],
}

/// One record, as slices of its batch.
#[derive(Clone, Copy, Debug)]
pub struct Record<'a> {
    pub offset_delta: i32,
    /// Unix milliseconds, or -1 for none.
    pub timestamp_ms: i64,
    pub key: Option<&'a [u8]>,
    pub value: Option<&'a [u8]>,
    pub headers: Headers<'a>,
}

/// Iterates over the names and values of a record's headers, which have been checked.
#[derive(Clone, Copy, Debug, Default)]
pub struct Headers<'a> {
    rest: &'a [u8],
}

/// Iterates over decompressed records. It ends after the first error, and bytes after the last record are one.
#[derive(Clone, Debug)]
pub struct Records<'a> {
    header: &'a Header,
    rest: &'a [u8],
    index: u32,
}

impl Header {
    /// The header of an uncompressed batch without records or producer.
    pub fn at(base_offset: i64) -> Header {
        Header {
            base_offset,
            leader_epoch: -1,
            last_offset_delta: 0,
            codec: Codec::None,
            has_append_time: false,
            is_transactional: false,
            is_control: false,
            base_timestamp_ms: -1,
            max_timestamp_ms: -1,
            producer: None,
            count: 0,
        }
    }

    /// Iterates over `records`, which [`Batch::decompress`] returned.
    pub fn records<'a>(&'a self, records: &'a [u8]) -> Records<'a> {
        Records { header: self, rest: records, index: 0 }
    }

    /// Overwrites the first [`HEADER_BYTES`] of `batch`, whose records are in place, including size and checksum.
    pub(crate) fn write(&self, batch: &mut [u8]) {
        self.write_fields(batch);
        let checksum = checksum::of_payload(&batch[CHECKED_FROM..]);
        batch[MAGIC_AT + 1..CHECKED_FROM].copy_from_slice(&checksum.to_be_bytes());
    }

    /// Like [`Self::write`], for a copy of a parsed batch. It makes no pass over the records.
    pub(crate) fn rewrite(&self, batch: &mut [u8]) {
        change_header(batch, |batch| self.write_fields(batch));
    }

    fn write_fields(&self, batch: &mut [u8]) {
        let flags =
            [(self.has_append_time, APPEND_TIME), (self.is_transactional, TRANSACTIONAL), (self.is_control, CONTROL)];
        let attributes = flags.iter().filter(|(is_set, _)| *is_set).fold(self.codec as u16, |all, (_, bit)| all | bit);
        let producer = self.producer.unwrap_or(Producer { id: -1, epoch: -1, sequence: -1 });
        let size = u32::try_from(batch.len() - SIZE_END).expect("a batch is far below 4 GiB");
        let mut out = &mut batch[..HEADER_BYTES];
        out.put_i64(self.base_offset);
        out.put_u32(size);
        out.put_i32(self.leader_epoch);
        out.put_u8(MAGIC);
        out.put_u32(0);
        out.put_u16(attributes);
        out.put_i32(self.last_offset_delta);
        out.put_i64(self.base_timestamp_ms);
        out.put_i64(self.max_timestamp_ms);
        out.put_i64(producer.id);
        out.put_i16(producer.epoch);
        out.put_i32(producer.sequence);
        out.put_u32(self.count);
    }
}

impl<'a> Batch<'a> {
    /// Reads the batch at the front of `bytes`, verifies its checksum, and returns it with the bytes after it.
    pub fn parse(bytes: &'a [u8]) -> Result<(Batch<'a>, &'a [u8]), BatchError> {
        match bytes.get(MAGIC_AT) {
            Some(&MAGIC) => {}
            Some(&other) => return Err(BatchError::Magic(other)),
            None => return Err(BatchError::Truncated),
        }
        let mut fields = bytes;
        let base_offset = fields.get_i64();
        let len = (fields.get_u32() as usize).saturating_add(SIZE_END);
        let whole = bytes.split_at_checked(len).filter(|_| len >= HEADER_BYTES);
        let (batch, rest) = whole.ok_or(BatchError::Truncated)?;
        let mut fields = &batch[MAGIC_AT + 1..];
        let (expected, computed) = (fields.get_u32(), checksum::of_payload(fields));
        if expected != computed {
            return Err(BatchError::Checksum { expected, computed });
        }
        let attributes = fields.get_u16();
        let codec = attributes & CODEC_BITS;
        let header = Header {
            base_offset,
            leader_epoch: -1,
            codec: *Codec::ALL.get(usize::from(codec)).ok_or(BatchError::UnknownCodec(codec))?,
            has_append_time: attributes & APPEND_TIME != 0,
            is_transactional: attributes & TRANSACTIONAL != 0,
            is_control: attributes & CONTROL != 0,
            last_offset_delta: fields.get_i32(),
            base_timestamp_ms: fields.get_i64(),
            max_timestamp_ms: fields.get_i64(),
            producer: Some(Producer { id: fields.get_i64(), epoch: fields.get_i16(), sequence: fields.get_i32() })
                .filter(|producer| producer.id >= 0),
            count: fields.get_u32(),
        };
        Ok((Batch { header, body: fields }, rest))
    }

    /// Reads what a producer sent for one partition, which must be exactly one batch of consecutive records.
    pub fn parse_produced(bytes: &'a [u8]) -> Result<Batch<'a>, BatchError> {
        let (batch, rest) = Batch::parse(bytes)?;
        let header = &batch.header;
        let reason = if !rest.is_empty() {
            "a produce request has one batch for each partition"
        } else if header.is_control {
            "only brokers write control batches"
        } else if header.last_offset_delta < 0 || header.count != header.last_offset_delta as u32 + 1 {
            "the number of records must be the last offset delta plus one, and at least one"
        } else if header.producer.is_some_and(|producer| producer.sequence < 0 || producer.epoch < 0) {
            "a batch with a producer id needs an epoch and a sequence number"
        } else if header.is_transactional && header.producer.is_none() {
            "a transactional batch needs a producer id"
        } else {
            return Ok(batch);
        };
        Err(BatchError::Header(reason))
    }

    /// Returns the records for [`Header::records`]. They are borrowed if the batch is not compressed, and take at most
    /// `limit_bytes` otherwise.
    pub fn decompress(&self, limit_bytes: usize) -> Result<Cow<'a, [u8]>, BatchError> {
        self.header.codec.decompress(self.body, limit_bytes)
    }
}

/// Removes the producer and the leader epoch from a parsed batch, and all attributes but the codec.
pub(crate) fn strip_producer(batch: &mut [u8]) {
    change_header(batch, |batch| {
        let attributes = (&batch[CHECKED_FROM..]).get_u16();
        (&mut batch[CHECKED_FROM..]).put_u16(attributes & CODEC_BITS);
        batch[SIZE_END..MAGIC_AT].fill(0xff);
        batch[PRODUCER].fill(0xff);
    });
}

/// Changes the header of a parsed batch. The new checksum follows from the old one, without a pass over the records.
fn change_header(batch: &mut [u8], change: impl FnOnce(&mut [u8])) {
    let of_header = |batch: &[u8]| checksum::of_payload(&batch[CHECKED_FROM..HEADER_BYTES]);
    let (old, before) = ((&batch[MAGIC_AT + 1..]).get_u32(), of_header(batch));
    change(batch);
    let new = checksum::join(before ^ of_header(batch), old, batch.len() - HEADER_BYTES);
    (&mut batch[MAGIC_AT + 1..]).put_u32(new);
}

impl<'a> Records<'a> {
    #[inline]
    fn read(&mut self) -> Option<Record<'a>> {
        let mut fields = take_nullable(&mut self.rest)??;
        fields.split_off_first()?;
        let created_ms = self.header.base_timestamp_ms.wrapping_add(take_signed(&mut fields)?);
        let offset_delta = i32::try_from(take_int(&mut fields)?).ok()?;
        let (key, value) = (take_nullable(&mut fields)?, take_nullable(&mut fields)?);
        let count = u32::try_from(take_int(&mut fields)?).ok()?;
        let headers = Headers { rest: fields };
        for _ in 0..count {
            take_nullable(&mut fields)??;
            take_nullable(&mut fields)?;
        }
        let timestamp_ms = if self.header.has_append_time { self.header.max_timestamp_ms } else { created_ms };
        fields.is_empty().then_some(Record { offset_delta, timestamp_ms, key, value, headers })
    }
}

impl<'a> Iterator for Records<'a> {
    type Item = Result<Record<'a>, BatchError>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        let index = self.index;
        let reason = if index < self.header.count {
            if let Some(record) = self.read() {
                self.index += 1;
                return Some(Ok(record));
            }
            "it is missing, or its fields do not fit its size"
        } else if self.rest.is_empty() {
            return None;
        } else {
            "the batch has more records than its header says"
        };
        (self.index, self.rest) = (self.header.count, &[]);
        Some(Err(BatchError::Record { index, reason }))
    }
}

impl<'a> Iterator for Headers<'a> {
    type Item = (&'a [u8], Option<&'a [u8]>);

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        Some((take_nullable(&mut self.rest)??, take_nullable(&mut self.rest)?))
    }
}
