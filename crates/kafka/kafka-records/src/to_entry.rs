//! Converts a producer's record batch to a Pulsar entry.
//!
//! The records are read twice. The first pass checks them and counts the size of the result, without touching their
//! values. The second pass writes into a buffer of that size.

use std::str::{FromStr, from_utf8};

use base64::Engine as _;
use bytes::Bytes;
use pulsar_proto::frame::CHECKSUM_MAGIC;
use pulsar_proto::{PayloadBlock, TxnId};

use crate::codec::Decompressed;
use crate::fields::{
    APPEND_TIME, BASE64, BASE64_ENCODED, ENCODING_PREFIX, KAFKA_FORMAT, NULL_ENCODED, TEXT_ENCODED, entry, property,
    single,
};
use crate::{Batch, BatchError, Codec, HEADER_BYTES, Header, Record, as_produced, buffers, varint};

/// How batches are stored: Kafka-on-Pulsar's key `entryFormat`. Readers understand all, whatever the key says.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum EntryFormat {
    /// As a Pulsar batch, which every client reads.
    #[default]
    Pulsar,
    /// As the Kafka batch. Pulsar clients need Kafka-on-Pulsar's payload processor to read it.
    Kafka,
    /// A compressed batch stays as it is, and the broker converts it for other readers. Any other is stored as with
    /// [`Self::Pulsar`], and so is one that might exceed this limit on messages once it is converted.
    AsProduced { max_message_bytes: usize },
}

/// A name that no [`EntryFormat`] has.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected `pulsar`, `kafka` or `mixed_kafka`, not `{name}`")]
pub struct UnknownEntryFormat {
    pub name: String,
}

/// Reads `pulsar`, `kafka` or `mixed_kafka`. The last differs from `kafka` in that the records are checked, which Hulse
/// always does.
impl FromStr for EntryFormat {
    type Err = UnknownEntryFormat;

    fn from_str(name: &str) -> Result<EntryFormat, UnknownEntryFormat> {
        match name.to_ascii_lowercase().as_str() {
            "pulsar" => Ok(EntryFormat::Pulsar),
            "kafka" | "mixed_kafka" => Ok(EntryFormat::Kafka),
            _ => Err(UnknownEntryFormat { name: name.to_owned() }),
        }
    }
}

/// What an entry holds besides the records, and the rules of its topic.
#[derive(Clone, Copy, Debug, Default)]
pub struct EntryOptions<'a> {
    pub producer_name: &'a str,
    pub sequence_id: u64,
    /// The broker's clock.
    pub publish_time_ms: u64,
    pub transaction: Option<TxnId>,
    /// Further encoded fields of `MessageMetadata`.
    pub more_metadata: &'a [u8],
    pub format: EntryFormat,
    /// `None` keeps the producer's codec.
    pub codec: Option<Codec>,
    /// Kafka readers get the publish time instead of the producer's timestamps.
    pub has_append_time: bool,
    /// The first and the last timestamp that a record may have. One without a timestamp is always accepted.
    pub timestamps_ms: Option<(i64, i64)>,
    /// Every record needs a key. [`EntryFormat::Kafka`] is then ignored, because compaction does not read it.
    pub is_compacted: bool,
    /// The limit for the decompressed records, and for their uncompressed Pulsar form.
    pub limit_bytes: usize,
}

/// Checks the records of `batch`, which [`Batch::parse_produced`] returned, and builds the entry to store.
pub fn to_entry(batch: &Batch<'_>, options: &EntryOptions<'_>) -> Result<PayloadBlock, BatchError> {
    to_timed_entry(batch, options).map(|(block, _)| block)
}

/// Like [`to_entry`]. Also returns the smallest and the largest timestamp that readers will see, because not every
/// producer fills in the header correctly.
pub fn to_timed_entry(batch: &Batch<'_>, options: &EntryOptions<'_>) -> Result<(PayloadBlock, [i64; 2]), BatchError> {
    let decompressed = batch.header.codec.inspect(batch.body, options.limit_bytes)?;
    let entry = build(batch, &decompressed, options);
    buffers::recycle(decompressed.records);
    entry
}

fn build(
    batch: &Batch<'_>,
    decompressed: &Decompressed<'_>,
    options: &EntryOptions<'_>,
) -> Result<(PayloadBlock, [i64; 2]), BatchError> {
    let records = &decompressed.records[..];
    let (header, mut times_ms) = (&batch.header, [i64::MAX, i64::MIN]);
    let mut plain_bytes = 0;
    let (mut first_key, mut all_have_keys) = (None, true);
    for (record, index) in header.records(records).zip(0..) {
        let record = record?;
        check_record(&record, index, options)?;
        times_ms = [times_ms[0].min(record.timestamp_ms), times_ms[1].max(record.timestamp_ms)];
        (first_key, all_have_keys) = (first_key.or(record.key), all_have_keys && record.key.is_some());
        plain_bytes += message_bytes(&record);
    }
    if plain_bytes > options.limit_bytes {
        return Err(BatchError::TooLarge { limit_bytes: options.limit_bytes });
    }
    let max_timestamp_ms = times_ms[1];
    if options.has_append_time {
        times_ms = [options.publish_time_ms as i64; 2];
    }
    let codec = options.codec.unwrap_or(header.codec);
    if options.format == EntryFormat::Kafka && !options.is_compacted {
        return Ok((kafka_entry(batch, records, codec, options), times_ms));
    }
    // Key_Shared subscriptions go by the key of the entry. Pulsar's own producers give it the key of its first message.
    let key = first_key.filter(|key| all_have_keys && key.len() <= MAX_ENTRY_KEY_BYTES);
    let key_bytes = 2 * key.map_or(0, <[u8]>::len);
    let start = |mark: &[u8], codec: Codec, payload_bytes| {
        start_block(mark, header, options, payload_bytes + key_bytes, |out| {
            if let Some(key) = key {
                put_key(key, entry::KEY, entry::KEY_IS_BASE64, out);
            }
            if options.has_append_time {
                put_property(entry::PROPERTY, [APPEND_TIME.0, b""], Text::Plain(APPEND_TIME.1), out);
            }
            if codec != Codec::None {
                out.number(entry::COMPRESSION, codec.for_pulsar() as u64);
            }
            out.number(entry::UNCOMPRESSED_SIZE, plain_bytes as u64);
            if header.codec.is_raw_snappy(batch.body) {
                out.number(entry::RAW_SNAPPY, 1);
            }
        })
    };
    let mut block;
    if codec == Codec::None {
        block = start(&[], codec, plain_bytes);
        put_messages(header, records, &mut block);
    } else if codec == header.codec
        && decompressed.is_portable
        && records.len() <= as_produced::MAX_RECORDS_RATIO * plain_bytes
        && may_keep(batch, plain_bytes.max(records.len()) + key_bytes, options.format)
    {
        block = start(as_produced::MARK, Codec::None, HEADER_BYTES + batch.body.len());
        let batch_at = block.len();
        block.resize(batch_at + HEADER_BYTES, 0);
        block.extend_from_slice(batch.body);
        Header { base_offset: -1, max_timestamp_ms, ..*header }.write(&mut block[batch_at..]);
    } else {
        let mut plain = Vec::with_capacity(plain_bytes);
        put_messages(header, records, &mut plain);
        let compressed = pulsar_proto::compression::compress(codec.for_pulsar(), &plain.into());
        block = start(&[], codec, compressed.len());
        block.extend_from_slice(&compressed);
    }
    Ok((finish_block(block), times_ms))
}

/// Converts a payload in [`EntryFormat::Kafka`] with `count` records to an uncompressed Pulsar batch.
pub fn to_messages(mut rest: &[u8], count: u32, limit_bytes: usize) -> Option<Bytes> {
    let (mut converted, mut missing) = (Vec::new(), count);
    while !rest.is_empty() {
        let batch;
        (batch, rest) = Batch::parse(rest).ok()?;
        missing = missing.checked_sub(batch.header.count)?;
        let limit_bytes = limit_bytes.checked_sub(converted.len())?;
        let options = EntryOptions { codec: Some(Codec::None), limit_bytes, ..EntryOptions::default() };
        converted.extend_from_slice(&to_entry(&batch, &options).ok()?.payload().ok()?);
    }
    (missing == 0).then(|| converted.into())
}

/// The bytes of the size in front of metadata.
const SIZE_BYTES: usize = 4;

/// The bytes of a block's magic and checksum.
const CHECKSUM_BYTES: usize = CHECKSUM_MAGIC.len() + 4;

/// A longer key is not repeated in the entry's metadata, where it would not be compressed.
const MAX_ENTRY_KEY_BYTES: usize = 64 * 1024;

#[inline]
pub(crate) fn check_record(record: &Record<'_>, index: u32, options: &EntryOptions<'_>) -> Result<(), BatchError> {
    let invalid = |reason| Err(BatchError::Record { index, reason });
    if i64::from(record.offset_delta) != i64::from(index) {
        invalid("the offsets of a batch must count up from 0")
    } else if options.is_compacted && record.key.is_none() {
        invalid("a compacted topic accepts no record without a key")
    } else if { record.headers }.any(|(name, _)| from_utf8(name).is_err()) {
        invalid("the name of a header must be UTF-8")
    } else if let Some((first_ms, last_ms)) = options.timestamps_ms
        && record.timestamp_ms != -1
        && !(first_ms..=last_ms).contains(&record.timestamp_ms)
    {
        Err(BatchError::Timestamp { index, timestamp_ms: record.timestamp_ms, first_ms, last_ms })
    } else {
        Ok(())
    }
}

/// Whether a compressed batch may be stored as produced, because the consumers of both protocols could then take it.
fn may_keep(batch: &Batch<'_>, plain_bytes: usize, format: EntryFormat) -> bool {
    const METADATA_BYTES: usize = 1024;
    let EntryFormat::AsProduced { max_message_bytes } = format else { return false };
    // Snappy has the worst case of all codecs.
    let largest_bytes = (plain_bytes + plain_bytes / 6).max(batch.body.len()) + METADATA_BYTES;
    largest_bytes <= max_message_bytes.min(as_produced::MAX_PLAIN_BYTES) && !batch.header.has_append_time
}

/// Builds an entry in the format [`EntryFormat::Kafka`].
fn kafka_entry(batch: &Batch<'_>, records: &[u8], codec: Codec, options: &EntryOptions<'_>) -> PayloadBlock {
    let mut block = start_block(&[], &batch.header, options, HEADER_BYTES + batch.body.len(), |out| {
        put_property(entry::PROPERTY, [KAFKA_FORMAT.0, b""], Text::Plain(KAFKA_FORMAT.1), out);
    });
    let start = block.len();
    block.resize(start + HEADER_BYTES, 0);
    if codec == batch.header.codec {
        block.extend_from_slice(batch.body);
    } else {
        codec.compress(records, &mut block);
    }
    // Readers replace the base offset. Read as the size of a Pulsar message, -1 is invalid, whereas zeros would pass
    // for empty messages, which compaction may drop.
    let mut header = Header { base_offset: -1, codec, ..batch.header };
    if options.has_append_time {
        (header.has_append_time, header.max_timestamp_ms) = (true, options.publish_time_ms as i64);
    }
    header.write(&mut block[start..]);
    finish_block(block)
}

/// Writes a payload block up to its payload, and leaves the checksum open.
fn start_block(
    first_fields: &[u8],
    header: &Header,
    options: &EntryOptions<'_>,
    more_bytes: usize,
    more_fields: impl FnOnce(&mut Vec<u8>),
) -> Vec<u8> {
    const OTHER_FIELDS_BYTES: usize = 160;
    let capacity = OTHER_FIELDS_BYTES + options.producer_name.len() + options.more_metadata.len() + more_bytes;
    let mut out = buffers::take(capacity);
    out.extend_from_slice(&CHECKSUM_MAGIC);
    out.resize(CHECKSUM_BYTES, 0);
    sized(&mut out, |out| {
        out.extend_from_slice(first_fields);
        out.text(entry::PRODUCER_NAME, Text::Plain(options.producer_name.as_bytes()));
        out.number(entry::SEQUENCE_ID, options.sequence_id);
        out.number(entry::PUBLISH_TIME, options.publish_time_ms);
        more_fields(out);
        out.number(entry::COUNT, header.count.into());
        if let Some(id) = options.transaction {
            out.number(entry::TRANSACTION_SEQUENCE, id.sequence);
            out.number(entry::TRANSACTION_COORDINATOR, id.coordinator);
        }
        out.extend_from_slice(options.more_metadata);
    });
    out
}

fn finish_block(mut block: Vec<u8>) -> PayloadBlock {
    let checksum = checksum::of_payload(&block[CHECKSUM_BYTES..]);
    block[CHECKSUM_MAGIC.len()..CHECKSUM_BYTES].copy_from_slice(&checksum.to_be_bytes());
    PayloadBlock::parse(buffers::freeze(block)).expect("the block has its checksum")
}

/// Appends checked records as the messages of a Pulsar batch.
fn put_messages(header: &Header, records: &[u8], out: &mut Vec<u8>) {
    for record in header.records(records).flatten() {
        put_message(&record, out);
    }
}

#[inline]
pub(crate) fn put_message(record: &Record<'_>, out: &mut Vec<u8>) {
    sized(out, |out| put_single_metadata(record, out));
    out.extend_from_slice(record.value.unwrap_or_default());
}

/// The bytes that [`put_message`] appends.
#[inline]
pub(crate) fn message_bytes(record: &Record<'_>) -> usize {
    let mut size = Size(SIZE_BYTES + record.value.map_or(0, <[u8]>::len));
    put_single_metadata(record, &mut size);
    size.0
}

/// Appends what `write` appends, after its size.
#[inline]
fn sized(out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
    out.extend_from_slice(&[0; SIZE_BYTES]);
    let start = out.len();
    write(out);
    let size = (out.len() - start) as u32;
    out[start - SIZE_BYTES..start].copy_from_slice(&size.to_be_bytes());
}

#[inline]
fn put_single_metadata(record: &Record<'_>, out: &mut impl Protobuf) {
    let mut headers = record.headers;
    while let Some((name, value)) = headers.next() {
        let (text, encoding) = match value.map(Text::of) {
            None => (Text::Plain(b""), Some(NULL_ENCODED)),
            Some(text @ Text::Base64(_)) => (text, Some(BASE64_ENCODED)),
            Some(text @ Text::Plain(_)) => {
                let is_ambiguous = { headers }.next().is_some_and(|(next, _)| next.starts_with(ENCODING_PREFIX));
                (text, is_ambiguous.then_some(TEXT_ENCODED))
            }
        };
        put_property(single::PROPERTY, [name, b""], text, out);
        if let Some(encoding) = encoding {
            put_property(single::PROPERTY, [ENCODING_PREFIX, name], Text::Plain(encoding), out);
        }
    }
    if let Some(key) = record.key {
        put_key(key, single::KEY, single::KEY_IS_BASE64, out);
    }
    out.number(single::PAYLOAD_SIZE, record.value.map_or(0, <[u8]>::len) as u64);
    match record.timestamp_ms {
        time @ 1.. => out.number(single::EVENT_TIME, time as u64),
        time => out.number(single::KAFKA_TIMESTAMP, varint::zigzag(time)),
    }
    if record.value.is_none() {
        out.number(single::NULL_VALUE, 1);
    }
}

#[inline]
fn put_key(key: &[u8], field: u32, is_base64_field: u32, out: &mut impl Protobuf) {
    let text = Text::of(key);
    out.text(field, text);
    if matches!(text, Text::Base64(_)) {
        out.number(is_base64_field, 1);
    }
}

/// Writes a `KeyValue` whose name has two parts.
fn put_property(field: u32, name: [&[u8]; 2], value: Text<'_>, out: &mut impl Protobuf) {
    let field_len = |len: usize| 1 + varint::len(len as u64) + len;
    let name_len = name[0].len() + name[1].len();
    out.length(field, field_len(name_len) + field_len(value.len()));
    out.length(property::NAME, name_len);
    name.into_iter().for_each(|part| out.raw(Text::Plain(part)));
    out.text(property::VALUE, value);
}

/// Bytes, and how they become the text of a protobuf field.
#[derive(Clone, Copy)]
pub(crate) enum Text<'a> {
    Plain(&'a [u8]),
    Base64(&'a [u8]),
}

impl<'a> Text<'a> {
    #[inline]
    fn of(bytes: &'a [u8]) -> Text<'a> {
        if from_utf8(bytes).is_ok() { Text::Plain(bytes) } else { Text::Base64(bytes) }
    }

    #[inline]
    fn len(self) -> usize {
        match self {
            Text::Plain(bytes) => bytes.len(),
            Text::Base64(bytes) => bytes.len().div_ceil(3) * 4,
        }
    }
}

/// Takes protobuf fields, to write them or to count their size.
pub(crate) trait Protobuf {
    fn varint(&mut self, value: u64);

    fn raw(&mut self, text: Text<'_>);

    #[inline]
    fn number(&mut self, field: u32, value: u64) {
        self.varint(u64::from(field) << 3);
        self.varint(value);
    }

    /// Starts a field of `len` bytes.
    #[inline]
    fn length(&mut self, field: u32, len: usize) {
        self.varint(u64::from(field) << 3 | 2);
        self.varint(len as u64);
    }

    #[inline]
    fn text(&mut self, field: u32, text: Text<'_>) {
        self.length(field, text.len());
        self.raw(text);
    }
}

struct Size(usize);

impl Protobuf for Size {
    #[inline]
    fn varint(&mut self, value: u64) {
        self.0 += varint::len(value);
    }

    #[inline]
    fn raw(&mut self, text: Text<'_>) {
        self.0 += text.len();
    }
}

impl Protobuf for Vec<u8> {
    #[inline]
    fn varint(&mut self, value: u64) {
        varint::put(value, self);
    }

    #[inline]
    fn raw(&mut self, text: Text<'_>) {
        match text {
            Text::Plain(bytes) => self.extend_from_slice(bytes),
            Text::Base64(bytes) => {
                let start = self.len();
                self.resize(start + text.len(), 0);
                BASE64.encode_slice(bytes, &mut self[start..]).expect("the output has the encoded length");
            }
        }
    }
}
