//! Writes a record batch of version 2, whose layout is at the head of `batch`.

use bytes::Bytes;

use crate::varint::{self, nullable_len, put_nullable, zigzag};
use crate::{Codec, HEADER_BYTES, Header, buffers};

/// Builds one batch, a record at a time.
#[derive(Debug)]
pub struct BatchWriter {
    header: Header,
    /// From `start` on, room for the header and then the records.
    out: Vec<u8>,
    start: usize,
    /// The encoded headers of the next record, and their number.
    headers: Vec<u8>,
    header_count: u64,
    /// Whether Snappy is written without framing.
    pub(crate) has_raw_snappy: bool,
}

impl BatchWriter {
    /// Starts a batch. Its count and timestamps follow from the records, and its last offset delta is raised to theirs.
    pub fn new(header: Header, expected_bytes: usize) -> BatchWriter {
        BatchWriter::after(buffers::take(HEADER_BYTES + expected_bytes), header)
    }

    /// Starts a batch behind the content of `out`.
    #[inline]
    pub(crate) fn after(mut out: Vec<u8>, header: Header) -> BatchWriter {
        let start = out.len();
        out.extend_from_slice(&[0; HEADER_BYTES]);
        BatchWriter {
            header: Header { count: 0, ..header },
            out,
            start,
            headers: Vec::new(),
            header_count: 0,
            has_raw_snappy: false,
        }
    }

    /// Adds a header to the next record.
    #[inline]
    pub fn header(&mut self, name: &[u8], value: Option<&[u8]>) {
        put_nullable(Some(name), &mut self.headers);
        put_nullable(value, &mut self.headers);
        self.header_count += 1;
    }

    /// Appends a record with the headers that were added since the last one.
    #[inline(always)]
    pub fn record(&mut self, offset_delta: i32, timestamp_ms: i64, key: Option<&[u8]>, value: Option<&[u8]>) {
        let header = &mut self.header;
        if header.count == 0 {
            (header.base_timestamp_ms, header.max_timestamp_ms) = (timestamp_ms, timestamp_ms);
        }
        header.count += 1;
        header.max_timestamp_ms = header.max_timestamp_ms.max(timestamp_ms);
        header.last_offset_delta = header.last_offset_delta.max(offset_delta);
        let time = zigzag(timestamp_ms.wrapping_sub(header.base_timestamp_ms));
        let (offset, header_count) = (zigzag(offset_delta.into()), 2 * self.header_count);
        let numbers = 1 + varint::len(time) + varint::len(offset) + varint::len(header_count);
        let size = numbers + nullable_len(key) + nullable_len(value) + self.headers.len();
        let out = &mut self.out;
        varint::put(2 * size as u64, out);
        out.push(0);
        varint::put(time, out);
        varint::put(offset, out);
        put_nullable(key, out);
        put_nullable(value, out);
        varint::put(header_count, out);
        if std::mem::take(&mut self.header_count) > 0 {
            out.append(&mut self.headers);
        }
    }

    /// Whether no record was appended.
    pub fn is_empty(&self) -> bool {
        self.header.count == 0
    }

    /// Compresses the records and returns the batch. Its buffer has little unused capacity, so it may be kept.
    pub fn finish(self) -> Bytes {
        buffers::freeze(self.into_buffer())
    }

    /// Like [`Self::finish`], and returns the batch behind what [`Self::after`] was given.
    #[inline]
    pub(crate) fn into_buffer(self) -> Vec<u8> {
        let mut out = self.out;
        if self.header.codec != Codec::None {
            let (before, records) = out.split_at(self.start + HEADER_BYTES);
            let mut compressed = before.to_vec();
            match self.header.codec {
                Codec::Snappy if self.has_raw_snappy => Codec::compress_raw_snappy(records, &mut compressed),
                codec => codec.compress(records, &mut compressed),
            }
            out = compressed;
        }
        self.header.write(&mut out[self.start..]);
        out
    }
}
