//! Converts a stored entry to the record batch that a Kafka consumer gets.

use std::ops::Range;

use base64::Engine as _;
use bytes::Bytes;
use pulsar_proto::TxnId;
use pulsar_proto::compression::decompress;
use pulsar_proto::proto::{CompressionType, MarkerType};

use crate::fields::{BASE64, BASE64_ENCODED, ENCODING_PREFIX, NULL_ENCODED, TEXT_ENCODED};
use crate::stored::{self, Message, Metadata};
use crate::{Batch, BatchWriter, ChunkedMessage, Codec, HEADER_BYTES, Header, Producer, ValuePrefix, buffers};

/// The offsets of an entry's messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OffsetRange {
    pub first: u64,
    /// At least 1.
    pub count: u32,
}

/// How entries are converted for a consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadOptions {
    /// The codec of the batch. `None` keeps the codec of the entry.
    pub codec: Option<Codec>,
    /// Whether the consumer reads zstd, which Fetch allows from version 10. If not, it gets LZ4.
    pub reads_zstd: bool,
    /// An entry that decompresses to more is delivered undecoded.
    pub limit_bytes: usize,
    /// Goes before each value that is decoded and not null.
    pub value_prefix: Option<ValuePrefix>,
    /// The leader epoch of the batch, or -1.
    pub leader_epoch: i32,
}

/// What a Kafka consumer sees of an entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Converted {
    /// Record batches with the entry's offsets. The marker of a transaction is a control batch.
    Batch(Bytes),
    /// Nothing: the entry is a marker between brokers, a chunk before the last, or all compacted out. Unless a batch
    /// follows, the consumer needs [`cover`] to get past it.
    Hidden,
    /// The last chunk of a message. Its batch comes from [`join_chunks`](crate::join_chunks).
    LastChunk(ChunkedMessage),
}

/// The producer id of the batches that [`cover`] writes. Those of transactions lie above it, and those of real
/// producers far below.
const COVER_PRODUCER_ID: i64 = (1 << 62) - 1;

/// Returns the producer id under which consumers see the batches and the marker of a transaction. Two transactions have
/// the same id only if their coordinators differ by a multiple of 2^20, or their sequence numbers by one of 2^42.
pub fn producer_id_of(transaction: TxnId) -> i64 {
    ((1 << 62) | ((transaction.coordinator % (1 << 20)) << 42) | (transaction.sequence % (1 << 42))) as i64
}

/// Returns a batch that moves a consumer which has asked for `gap.start` towards `gap.end`, and gives it no record.
///
/// Neither sarama nor kafka-go gets past an empty batch, and kafka-go delivers control records. So the batch has one
/// control record before the gap, which every client skips. It must therefore be the first batch of an answer.
pub fn cover(gap: Range<u64>, leader_epoch: i32) -> Bytes {
    let first = gap.start.saturating_sub(1);
    let offsets = OffsetRange { first, count: (gap.end - first).min(i32::MAX as u64) as u32 };
    match gap.start {
        0 => BatchWriter::new(offsets.header(leader_epoch), 0).finish(),
        _ => control_batch(offsets.header(leader_epoch), COVER_PRODUCER_ID, 0, COMMIT),
    }
}

/// Converts an entry, with or without its broker entry metadata.
///
/// An entry that is encrypted or cannot be decoded becomes one record at its last offset. The value is the stored
/// payload, the header `__pulsar_undecoded` has the reason, and `__pulsar_metadata` has the encoded `MessageMetadata`.
pub fn to_batch(entry: &Bytes, offsets: OffsetRange, options: &ReadOptions) -> Converted {
    let parts = stored::split(entry).and_then(|(metadata, payload)| Some((Metadata::parse(metadata)?, payload)));
    let Some((metadata, payload)) = parts else {
        let mut batch = BatchWriter::new(offsets.header(options.leader_epoch), entry.len());
        batch.header(UNDECODED, Some(MALFORMED.as_bytes()));
        batch.record(offsets.last_delta(), -1, None, Some(entry));
        return Converted::Batch(batch.finish());
    };
    if let Some(marker) = metadata.peek.marker_type {
        let (transaction, kind) = match (metadata.transaction(), MarkerType::try_from(marker)) {
            (Some(transaction), Ok(MarkerType::TxnCommit)) => (transaction, COMMIT),
            (Some(transaction), Ok(MarkerType::TxnAbort)) => (transaction, ABORT),
            _ => return Converted::Hidden,
        };
        let (offset, time) = (offsets.end() - 1, metadata.publish_time_ms());
        let header = Header { leader_epoch: options.leader_epoch, ..Header::at(offset as i64) };
        return Converted::Batch(control_batch(header, producer_id_of(transaction), time, kind));
    }
    if let Some((message, index)) = ChunkedMessage::of(&metadata) {
        return if index + 1 == message.count() { Converted::LastChunk(message) } else { Converted::Hidden };
    }
    convert(&metadata, &payload, offsets, options).map_or(Converted::Hidden, Converted::Batch)
}

/// Calls `visit` with the offset and the timestamp of each record that a consumer sees of an entry, in order.
pub fn visit_timestamps(entry: &Bytes, offsets: OffsetRange, limit_bytes: usize, mut visit: impl FnMut(u64, i64)) {
    let options =
        ReadOptions { codec: Some(Codec::None), reads_zstd: true, limit_bytes, value_prefix: None, leader_epoch: -1 };
    match to_batch(entry, offsets, &options) {
        Converted::Batch(batches) => {
            let mut rest = &batches[..];
            while let Ok((Batch { header, body }, after)) = Batch::parse(rest) {
                for record in header.records(body).flatten().filter(|_| !header.is_control) {
                    visit(header.base_offset.wrapping_add(record.offset_delta.into()) as u64, record.timestamp_ms);
                }
                rest = after;
            }
        }
        Converted::LastChunk(message) => visit(offsets.end() - 1, message.timestamp_ms),
        Converted::Hidden => {}
    }
}

impl OffsetRange {
    /// The offset after the last message.
    pub fn end(self) -> u64 {
        self.first + u64::from(self.count)
    }

    fn last_delta(self) -> i32 {
        self.count.saturating_sub(1) as i32
    }

    fn header(self, leader_epoch: i32) -> Header {
        Header { last_offset_delta: self.last_delta(), leader_epoch, ..Header::at(self.first as i64) }
    }
}

impl ReadOptions {
    pub(crate) fn codec_for(&self, stored: Codec) -> Codec {
        match self.codec.unwrap_or(stored) {
            Codec::Zstd if !self.reads_zstd => Codec::Lz4,
            codec => codec,
        }
    }
}

/// The keys of control records: version 0, then the type.
const ABORT: [u8; 4] = [0, 0, 0, 0];
const COMMIT: [u8; 4] = [0, 0, 0, 1];

const UNDECODED: &[u8] = b"__pulsar_undecoded";
const MALFORMED: &str = "malformed";

fn control_batch(offsets: Header, producer_id: i64, timestamp_ms: i64, key: [u8; 4]) -> Bytes {
    let producer = Some(Producer { id: producer_id, epoch: 0, sequence: -1 });
    let header = Header { is_control: true, is_transactional: true, producer, ..offsets };
    let mut batch = BatchWriter::new(header, 20);
    // The value is version 0 and the coordinator's epoch.
    batch.record(0, timestamp_ms, Some(&key), Some(&[0; 6]));
    batch.finish()
}

/// Converts an entry that holds messages, or returns `None` if compaction has removed them all.
pub(crate) fn convert(
    metadata: &Metadata<'_>,
    payload: &Bytes,
    offsets: OffsetRange,
    options: &ReadOptions,
) -> Option<Bytes> {
    // Any producer can set the property, so it counts only if the payload is what it says.
    if metadata.is_kafka_format
        && let Some(batches) = renumber(metadata, payload, offsets, options)
    {
        return Some(batches);
    }
    decode(metadata, payload, offsets, options)
        .unwrap_or_else(|why| Some(undecoded(metadata, payload, offsets, options, why)))
}

fn decode(
    metadata: &Metadata<'_>,
    payload: &Bytes,
    offsets: OffsetRange,
    options: &ReadOptions,
) -> Result<Option<Bytes>, &'static str> {
    let peek = &metadata.peek;
    if peek.encrypted {
        return Err("encrypted");
    }
    if peek.messages() > offsets.count {
        return Err(MALFORMED);
    }
    let plain = decompress(peek.compression, payload, peek.uncompressed_size_bytes as usize, options.limit_bytes)
        .map_err(|error| match error {
            pulsar_proto::compression::DecompressError::TooLarge { .. } => "too large",
            _ => MALFORMED,
        })?;
    let codec = options.codec_for(Codec::of_pulsar(peek.compression));
    // A record is about as large as a message in a batch. Outside a batch, the metadata has the key and the headers.
    let expected_bytes = plain.len() + if peek.is_batch() { plain.len() / 128 + 16 } else { metadata.encoded.len() };
    let header = Header { codec, ..offsets.header(options.leader_epoch) };
    let mut writer = MessageWriter::new(metadata, header, buffers::take(HEADER_BYTES + expected_bytes));
    writer.push_all(metadata, &plain, options).ok_or(MALFORMED)?;
    Ok((!writer.batch.is_empty()).then(|| writer.batch.finish()))
}

/// Whether the entry has messages that need neither a codec nor another entry.
pub(crate) fn is_plain(metadata: &Metadata<'_>, options: &ReadOptions) -> bool {
    let peek = &metadata.peek;
    peek.marker_type.is_none()
        && peek.chunk_id.is_none()
        && !peek.encrypted
        && !metadata.is_kafka_format
        && peek.compression == CompressionType::None
        && options.codec_for(Codec::None) == Codec::None
}

/// Appends the batch of an entry that [`is_plain`]. Returns `false` if the entry is malformed or has no message left, and
/// what it has appended is then of no use.
pub(crate) fn write_plain(
    metadata: &Metadata<'_>,
    payload: &[u8],
    offsets: OffsetRange,
    options: &ReadOptions,
    out: &mut Vec<u8>,
) -> bool {
    let mut writer = MessageWriter::new(metadata, offsets.header(options.leader_epoch), std::mem::take(out));
    let is_valid = metadata.peek.messages() <= offsets.count && writer.push_all(metadata, payload, options).is_some();
    let has_records = !writer.batch.is_empty();
    *out = writer.batch.into_buffer();
    is_valid && has_records
}

pub(crate) fn undecoded(
    metadata: &Metadata<'_>,
    payload: &[u8],
    offsets: OffsetRange,
    options: &ReadOptions,
    reason: &str,
) -> Bytes {
    let out = buffers::take(HEADER_BYTES + payload.len() + 2 * metadata.encoded.len());
    let mut writer = MessageWriter::new(metadata, offsets.header(options.leader_epoch), out);
    writer.batch.header(UNDECODED, Some(reason.as_bytes()));
    writer.batch.header(b"__pulsar_metadata", Some(metadata.encoded));
    writer.push(offsets.last_delta(), metadata.message(payload));
    writer.batch.finish()
}

/// Gives the Kafka batches in an entry their offsets. Returns `None` unless they fill exactly the entry's offsets.
fn renumber(metadata: &Metadata<'_>, mut rest: &[u8], offsets: OffsetRange, options: &ReadOptions) -> Option<Bytes> {
    let mut out = buffers::take(rest.len());
    let (mut next, mut room) = (offsets.first, options.limit_bytes);
    while !rest.is_empty() {
        let (batch, after) = Batch::parse(rest).ok()?;
        let (stored, whole) = (batch.header, rest.split_off(..rest.len() - after.len())?);
        if stored.is_control || i64::from(stored.last_offset_delta) + 1 != i64::from(stored.count) {
            return None;
        }
        let codec = options.codec_for(stored.codec);
        let mut header = Header { base_offset: next as i64, leader_epoch: options.leader_epoch, codec, ..stored };
        if metadata.has_append_time {
            header.has_append_time = true;
            header.max_timestamp_ms = metadata.publish_time_ms();
        }
        let (header, start) = (with_transaction(header, metadata), out.len());
        if codec == stored.codec {
            out.extend_from_slice(whole);
            header.rewrite(&mut out[start..]);
        } else {
            let records = batch.decompress(room).ok()?;
            room = room.checked_sub(records.len())?;
            out.resize(start + HEADER_BYTES, 0);
            codec.compress(&records, &mut out);
            header.write(&mut out[start..]);
        }
        next += u64::from(stored.count);
    }
    (next == offsets.end()).then(|| buffers::freeze(out))
}

/// Sets the producer of a batch by the transaction of its entry.
fn with_transaction(header: Header, metadata: &Metadata<'_>) -> Header {
    let producer = metadata.transaction().map(|id| Producer { id: producer_id_of(id), epoch: 0, sequence: 0 });
    Header { is_transactional: producer.is_some(), producer, ..header }
}

/// Writes the messages of one entry as records.
struct MessageWriter {
    batch: BatchWriter,
    publish_time_ms: i64,
    has_append_time: bool,
    /// The buffer for what is decoded from Base64.
    decoded: Vec<u8>,
    /// With the buffer in which it is joined to a value.
    prefix: Option<(ValuePrefix, Vec<u8>)>,
}

impl MessageWriter {
    /// The batch goes behind the content of `out`.
    #[inline]
    fn new(metadata: &Metadata<'_>, header: Header, out: Vec<u8>) -> MessageWriter {
        let has_append_time = metadata.has_append_time;
        let mut batch = BatchWriter::after(out, with_transaction(Header { has_append_time, ..header }, metadata));
        batch.has_raw_snappy = metadata.has_raw_snappy;
        MessageWriter {
            batch,
            publish_time_ms: metadata.publish_time_ms(),
            has_append_time,
            decoded: Vec::new(),
            prefix: None,
        }
    }

    /// Writes the messages of the decompressed payload. Returns `None` if it is malformed.
    #[inline(always)]
    fn push_all(&mut self, metadata: &Metadata<'_>, mut rest: &[u8], options: &ReadOptions) -> Option<()> {
        self.prefix = options.value_prefix.map(|prefix| (prefix, Vec::new()));
        if !metadata.peek.is_batch() {
            self.push(0, metadata.message(rest));
            return Some(());
        }
        for index in 0..metadata.peek.messages() {
            if options.value_prefix.is_none()
                && let Some(plain) = Message::take_plain(&mut rest)
            {
                let timestamp_ms = self.timestamp_ms(&plain);
                self.batch.record(index as i32, timestamp_ms, key_of(&plain, &mut self.decoded), plain.value);
                continue;
            }
            let message = Message::take(&mut rest)?;
            if !message.is_compacted_out {
                self.push(index as i32, message);
            }
        }
        Some(())
    }

    #[inline]
    fn timestamp_ms(&self, message: &Message<'_>) -> i64 {
        message.timestamp_ms.filter(|_| !self.has_append_time).unwrap_or(self.publish_time_ms)
    }

    #[inline]
    fn push(&mut self, offset_delta: i32, mut message: Message<'_>) {
        let timestamp_ms = self.timestamp_ms(&message);
        let mut properties = message.properties.by_ref().peekable();
        while let Some((name, text)) = properties.next() {
            let encoding = properties.next_if(|(next, encoding)| {
                next.strip_prefix(ENCODING_PREFIX) == Some(name)
                    && [BASE64_ENCODED, NULL_ENCODED, TEXT_ENCODED].contains(encoding)
            });
            let value = match encoding {
                Some((_, BASE64_ENCODED)) => Some(from_base64(text, &mut self.decoded)),
                Some((_, NULL_ENCODED)) => None,
                _ => Some(text),
            };
            self.batch.header(name, value);
        }
        let key = key_of(&message, &mut self.decoded);
        let value = match (&mut self.prefix, message.value) {
            (Some((prefix, buffer)), Some(value)) => Some(prefix.before(value, buffer)),
            (_, value) => value,
        };
        self.batch.record(offset_delta, timestamp_ms, key, value);
    }
}

/// Returns the key of a message's record. One that is stored in Base64 is decoded into `buffer`.
#[inline(always)]
fn key_of<'a>(message: &Message<'a>, buffer: &'a mut Vec<u8>) -> Option<&'a [u8]> {
    match message.key {
        Some(text) if message.is_key_base64 => Some(from_base64(text, buffer)),
        key => key,
    }
}

/// Decodes `text` into `buffer`. Text that is not Base64 is returned as it is.
fn from_base64<'a>(text: &'a [u8], buffer: &'a mut Vec<u8>) -> &'a [u8] {
    buffer.clear();
    if BASE64.decode_vec(text, buffer).is_ok() { buffer } else { text }
}
