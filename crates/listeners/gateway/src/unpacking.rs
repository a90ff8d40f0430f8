//! Turns a stored entry into plain messages, one at a time.

pub(crate) mod copying;

use bytes::Bytes;
use kafka_records::to_messages;
use prost::Message as _;
use pulsar_proto::batch::{BatchReader, BatchedMessage};
use pulsar_proto::compression::{DecompressError, decompress};
use pulsar_proto::proto::MessageMetadata;
use pulsar_proto::wire::Reader;
use pulsar_proto::{HulseField, PayloadBlock, entry_metadata};

use crate::chunks::Chunk;
use crate::message::{Message, Native, Protocol};
use crate::properties::{self, names};

const MALFORMED: &str = "malformed";
const TOO_LARGE: &str = "too large";

/// What an entry holds.
#[derive(Debug)]
pub enum Unpacked {
    Messages(Messages),
    /// A part of a large message. See [`Reassembly`](crate::Reassembly).
    Chunk(Chunk),
}

/// Iterates over the messages of an entry, each with its index in the batch. It skips those that compaction has
/// removed, and a marker has none.
#[derive(Debug)]
pub struct Messages {
    rest: Rest,
    batch_size: u32,
    is_batch: bool,
}

#[derive(Debug)]
enum Rest {
    One(Option<Message>),
    Batch { reader: BatchReader, next: u32, publish_time_ms: u64, stored_ms: Option<u64>, deliver_at_ms: Option<u64> },
}

/// An entry whose payload is not decoded yet.
struct Stored {
    metadata: MessageMetadata,
    stored_ms: Option<u64>,
    native: Option<Native>,
    payload: Bytes,
}

/// Unpacks an entry, with or without its broker entry metadata.
///
/// An entry that is encrypted, corrupt, or larger than `limit_bytes` once decompressed becomes one message. Its body is
/// the stored payload, and its property [`names::UNDECODED`] has the reason.
pub fn unpack(entry: &Bytes, limit_bytes: usize) -> Unpacked {
    let Some(stored) = Stored::parse(entry) else { return Unpacked::Messages(Messages::malformed(entry)) };
    match Chunk::of(&stored.metadata) {
        Some(chunk) => Unpacked::Chunk(chunk),
        None => Unpacked::Messages(stored.into_messages(limit_bytes)),
    }
}

/// Returns an entry as one message with the stored payload, for a caller that needs only its times and properties.
pub fn without_unpacking(entry: &Bytes) -> Option<Message> {
    Stored::parse(entry).map(Stored::into_message)
}

/// Joins the entries of a chunked message, which must be in order. If some are missing, the last one is delivered
/// undecoded with the reason `too large`, so a caller that must stay within a limit passes only that one.
pub fn join_chunks(chunks: &[Bytes], limit_bytes: usize) -> Messages {
    let Some(entry) = chunks.last() else { return Messages::one(None) };
    let Some(mut last) = Stored::parse(entry) else { return Messages::malformed(entry) };
    // A chunked message takes the place of one message, whatever its metadata claims.
    last.metadata.num_messages_in_batch = None;
    let bytes = chunks.iter().map(Bytes::len).sum();
    if usize::try_from(last.metadata.num_chunks_from_msg()) != Ok(chunks.len()) || bytes > limit_bytes {
        return Messages::one(Some(undecoded(last.into_message(), TOO_LARGE)));
    }
    let mut payload = Vec::with_capacity(bytes);
    for chunk in chunks.iter().filter_map(Stored::parse) {
        payload.extend_from_slice(&chunk.payload);
    }
    Stored { payload: payload.into(), ..last }.into_messages(limit_bytes)
}

impl Messages {
    /// The number of permits and offsets that the entry takes, which is at least 1.
    pub fn batch_size(&self) -> u32 {
        self.batch_size
    }

    /// Whether the messages can be acknowledged by their index.
    pub fn is_batch(&self) -> bool {
        self.is_batch
    }

    fn one(message: Option<Message>) -> Messages {
        Messages { rest: Rest::One(message), batch_size: 1, is_batch: false }
    }

    fn malformed(entry: &Bytes) -> Messages {
        Messages::one(Some(undecoded(Message { body: entry.clone(), ..Message::default() }, MALFORMED)))
    }
}

impl Iterator for Messages {
    type Item = (u32, Message);

    fn next(&mut self) -> Option<(u32, Message)> {
        let (reader, next, publish_time_ms, stored_ms, deliver_at_ms) = match &mut self.rest {
            Rest::One(message) => return message.take().map(|message| (0, message)),
            Rest::Batch { reader, next, publish_time_ms, stored_ms, deliver_at_ms } => {
                (reader, next, *publish_time_ms, *stored_ms, *deliver_at_ms)
            }
        };
        loop {
            let message = match reader.next()? {
                Ok(batched) if batched.metadata.compacted_out() => None,
                Ok(batched) => Some(of_batched(batched)),
                Err(_) => Some(undecoded(Message { body: reader.rest().clone(), ..Message::default() }, MALFORMED)),
            };
            *next += 1;
            if let Some(message) = message {
                return Some((*next - 1, Message { publish_time_ms, stored_ms, deliver_at_ms, ..message }));
            }
        }
    }
}

impl Stored {
    fn parse(entry: &Bytes) -> Option<Stored> {
        let block = PayloadBlock::parse(entry_metadata::strip(entry.clone()).ok()?).ok()?;
        let encoded = block.metadata().ok()?;
        let metadata = MessageMetadata::decode(encoded).ok()?;
        let (mut fields, mut native) = (Reader::new(encoded), None);
        while let Ok(Some(field)) = fields.next_field() {
            let known = HulseField::of(field.number, metadata.replicated_from.is_some());
            if let (Some(protocol), Ok(bytes)) = (known.and_then(Protocol::of_field), field.bytes()) {
                native = Some(Native { protocol, bytes: block.bytes().slice_ref(bytes) });
            }
        }
        let stored_ms = entry_metadata::peek(entry).ok().flatten().and_then(|broker| broker.broker_timestamp);
        Some(Stored { metadata, stored_ms, native, payload: block.payload().ok()? })
    }

    fn into_messages(self, limit_bytes: usize) -> Messages {
        let metadata = &self.metadata;
        let batch_size = u32::try_from(metadata.num_messages_in_batch()).unwrap_or(1).max(1);
        let is_batch = metadata.num_messages_in_batch.is_some();
        let rest = match self.plain_payload(batch_size, limit_bytes) {
            _ if metadata.marker_type.is_some() => Rest::One(None),
            Ok(plain) if is_batch => Rest::Batch {
                reader: BatchReader::new(plain, batch_size),
                next: 0,
                publish_time_ms: metadata.publish_time,
                stored_ms: self.stored_ms,
                deliver_at_ms: metadata.deliver_at_time.and_then(|ms| u64::try_from(ms).ok()),
            },
            Ok(plain) => Rest::One(Some(Stored { payload: plain, ..self }.into_message())),
            Err(reason) => Rest::One(Some(undecoded(self.into_message(), reason))),
        };
        Messages { is_batch: matches!(rest, Rest::Batch { .. }), rest, batch_size }
    }

    /// Returns the payload as an uncompressed Pulsar message or batch, or the reason why that is impossible.
    fn plain_payload(&self, batch_size: u32, limit_bytes: usize) -> Result<Bytes, &'static str> {
        let metadata = &self.metadata;
        if !metadata.encryption_keys.is_empty() {
            return Err("encrypted");
        }
        // Any producer can set the property, so it counts only if the payload is what it says.
        if metadata.num_messages_in_batch.is_some()
            && metadata.properties.iter().any(|property| property.key == "entry.format" && property.value == "kafka")
            && let Some(batch) = to_messages(&self.payload, batch_size, limit_bytes)
        {
            return Ok(batch);
        }
        let size = metadata.uncompressed_size() as usize;
        decompress(metadata.compression(), &self.payload, size, limit_bytes).map_err(|error| match error {
            DecompressError::TooLarge { .. } => TOO_LARGE,
            DecompressError::WrongSize { .. } | DecompressError::Corrupt { .. } => MALFORMED,
        })
    }

    fn into_message(self) -> Message {
        let Stored { metadata, stored_ms, native, payload } = self;
        let (is_base64, has_key) = (metadata.partition_key_b64_encoded(), !metadata.null_partition_key());
        Message {
            body: payload,
            key: key(metadata.partition_key, is_base64, metadata.ordering_key).filter(|_| has_key),
            properties: properties::from_stored(metadata.properties),
            event_time_ms: metadata.event_time.filter(is_event_time),
            deliver_at_ms: metadata.deliver_at_time.and_then(|ms| u64::try_from(ms).ok()),
            publish_time_ms: metadata.publish_time,
            stored_ms,
            native,
        }
    }
}

fn of_batched(BatchedMessage { metadata, body }: BatchedMessage) -> Message {
    let (is_base64, has_key) = (metadata.partition_key_b64_encoded(), !metadata.null_partition_key());
    Message {
        body,
        key: key(metadata.partition_key, is_base64, metadata.ordering_key).filter(|_| has_key),
        properties: properties::from_stored(metadata.properties),
        event_time_ms: metadata.event_time.filter(is_event_time),
        ..Message::default()
    }
}

fn key(partition_key: Option<String>, is_base64: bool, ordering_key: Option<Bytes>) -> Option<Bytes> {
    partition_key.map(|key| if is_base64 { properties::from_base64(key) } else { key.into() }).or(ordering_key)
}

/// To Pulsar, 0 is no event time. Some Go clients write a negative number instead.
fn is_event_time(ms: &u64) -> bool {
    i64::try_from(*ms).is_ok_and(|ms| ms > 0)
}

fn undecoded(mut message: Message, reason: &'static str) -> Message {
    message.push(names::UNDECODED, reason);
    message
}

#[cfg(test)]
mod tests {
    use kafka_records::{Batch, BatchWriter, Codec, EntryFormat, EntryOptions, Header, to_entry};
    use proptest::prelude::*;
    use pulsar_proto::batch::BatchBuilder;
    use pulsar_proto::compression::compress;
    use pulsar_proto::proto::{CompressionType, EncryptionKeys, KeyValue, SingleMessageMetadata};

    use super::*;
    use crate::Property;

    const LIMIT: usize = 10_000;

    fn messages(entry: PayloadBlock) -> Vec<(u32, Message)> {
        match unpack(entry.bytes(), LIMIT) {
            Unpacked::Messages(messages) => messages.collect(),
            Unpacked::Chunk(chunk) => panic!("{chunk:?}"),
        }
    }

    /// Each message as `index:key=body[properties]`.
    fn shown(entry: PayloadBlock) -> String {
        let show = |(index, message): (u32, Message)| {
            let properties = message.properties.iter().map(|of| format!("{}={}", of.name, of.value.escape_ascii()));
            let (key, properties) = (message.key.unwrap_or_default(), properties.collect::<Vec<_>>().join(","));
            format!("{index}:{}={}[{properties}]", key.escape_ascii(), message.body.escape_ascii())
        };
        messages(entry).into_iter().map(show).collect::<Vec<_>>().join(" ")
    }

    fn pair(key: &str, value: &str) -> KeyValue {
        KeyValue { key: key.into(), value: value.into() }
    }

    #[test]
    fn golden_bytes() {
        let message = Message {
            body: "x".into(),
            key: Some(Bytes::from_static(b"\xff")),
            properties: vec![Property::new("a", &b"\xfe"[..])],
            publish_time_ms: 3,
            native: Some(Native { protocol: Protocol::Mqtt, bytes: "n".into() }),
            ..Message::default()
        };
        let block = message.pack("p", 2);
        let expected = b"\x0a\x01p\x10\x02\x18\x03\x22\x09\x0a\x01a\x12\x04/g==\x22\x1c\x0a\x12__kafka_encoding.a\
            \x12\x06base64\x32\x04/w==\x48\x01\x88\x01\x01\xda\x3e\x01n";
        assert_eq!(block.metadata().unwrap(), expected);
        assert_eq!(messages(block), [(0, message)]);
    }

    #[test]
    fn a_message_arrives_by_the_clock_of_a_broker() {
        let mut batch = BatchBuilder::new();
        batch.push(SingleMessageMetadata::default(), b"x");
        let metadata = MessageMetadata { publish_time: 3, num_messages_in_batch: Some(1), ..Default::default() };
        let plain = Message { publish_time_ms: 3, ..Message::default() };
        let native = Message { native: Some(Native { protocol: Protocol::Amqp, bytes: "n".into() }), ..plain.clone() };
        let blocks = [PayloadBlock::build(&metadata, &batch.finish()), plain.pack("p", 0), native.pack("p", 0)];
        assert_eq!(blocks.clone().map(|block| messages(block)[0].1.arrival_ms()), [None, None, Some(3)]);
        for block in blocks {
            let entry = Bytes::from([entry_metadata::EntryPrefix::new(9, 0).as_bytes(), block.bytes()].concat());
            assert_eq!(without_unpacking(&entry).unwrap().arrival_ms(), Some(9));
            assert_eq!(messages(PayloadBlock::parse(entry).unwrap())[0].1.arrival_ms(), Some(9));
        }
    }

    #[test]
    fn only_the_expiry_that_a_listener_has_written_counts() {
        let native = |protocol, flags: u8| Some(Native { protocol, bytes: vec![flags].into() });
        for (native, expected) in [
            (None, None),
            (native(Protocol::Mqtt, 0), None),
            (native(Protocol::Mqtt, 0x10), Some(5)),
            (native(Protocol::Amqp, 1), Some(5)),
        ] {
            let message = Message { properties: vec![Property::new("expires-at", "5")], native, ..Message::default() };
            assert_eq!(messages(message.pack("p", 0))[0].1.expires_at_ms(), expected, "{message:?}");
        }
    }

    #[test]
    fn a_copy_of_a_dead_letter_is_a_new_message() {
        let properties = vec![Property::new(names::AMQP_DEAD_LETTER, "1"), Property::new("a", "b")];
        let entry = Message { properties, ..Message::default() }.pack("p", 0);
        let copy = crate::MessageCopy::all_of(entry.bytes(), LIMIT).unwrap().remove(0);
        assert_eq!(shown(copy.pack("p", 1)), "0:=[a=b]");
    }

    #[test]
    fn a_source_position_is_not_native_data() {
        let cases: [(&[u8], _); 5] = [
            // As 0.3.0 stored them: an MQTT message, the copy of one, and the copy of an AMQP message.
            (b"\xca\x3e\x01n", Some(Protocol::Mqtt)),
            (b"\x2a\x01a\xca\x3e\x03\x04\x05\x06", None),
            (b"\xd2\x3e\x01n\x2a\x01a\xca\x3e\x03\x04\x05\x06", Some(Protocol::Amqp)),
            // Copies of today.
            (b"\x2a\x01a\xca\x3e\x03\x04\x05\x06\xda\x3e\x01n", Some(Protocol::Mqtt)),
            (b"\x2a\x01a\xca\x3e\x03\x04\x05\x06\xd2\x3e\x01n", Some(Protocol::Amqp)),
        ];
        for (fields, protocol) in cases {
            let entry = PayloadBlock::build_encoded(&[b"\x0a\x01p\x10\x02\x18\x03", fields].concat(), b"x");
            let expected = protocol.map(|protocol| Native { protocol, bytes: "n".into() });
            assert_eq!(messages(entry)[0].1.native, expected, "{fields:?}");
        }
    }

    #[test]
    fn compressed_batches_keep_the_keys_and_properties_of_each_message() {
        let mut batch = BatchBuilder::new();
        for name in ["a", "b", "c"] {
            let single = SingleMessageMetadata {
                partition_key: Some(name.into()),
                properties: vec![pair("k", name)],
                compacted_out: Some(name == "b"),
                ..Default::default()
            };
            batch.push(single, name.to_uppercase().as_bytes());
        }
        let plain = batch.finish();
        for codec in [CompressionType::Lz4, CompressionType::Zlib, CompressionType::Zstd, CompressionType::Snappy] {
            let metadata = MessageMetadata {
                num_messages_in_batch: Some(3),
                compression: Some(codec as i32),
                uncompressed_size: Some(plain.len() as u32),
                ..Default::default()
            };
            assert_eq!(shown(PayloadBlock::build(&metadata, &compress(codec, &plain))), "0:a=A[k=a] 2:c=C[k=c]");
        }
    }

    #[test]
    fn reads_what_kafka_clients_wrote_in_both_formats() {
        let mut writer = BatchWriter::new(Header { last_offset_delta: 1, codec: Codec::Lz4, ..Header::at(0) }, 0);
        writer.header(b"h", Some(b"\xff"));
        writer.record(0, 7, Some(b"\xfe"), Some(b"one"));
        writer.record(1, 8, None, None);
        let produced = writer.finish();
        for format in [EntryFormat::Pulsar, EntryFormat::Kafka] {
            let options = EntryOptions { format, limit_bytes: LIMIT, ..EntryOptions::default() };
            let entry = to_entry(&Batch::parse(&produced).unwrap().0, &options).unwrap();
            assert_eq!(messages(entry.clone())[1].1.event_time_ms, Some(8));
            assert_eq!(shown(entry), r"0:\xfe=one[h=\xff] 1:=[]");
        }
    }

    #[test]
    fn special_entries() {
        let plain = MessageMetadata::default;
        let lz4 = |size| MessageMetadata { compression: Some(1), uncompressed_size: Some(size), ..plain() };
        let old = [("MQTT_PROPERTIES_38_a", "b"), ("MQTT_PROPERTIES_2_", "5"), ("_bp_.reply_to", "q")];
        for (metadata, expected) in [
            (MessageMetadata { marker_type: Some(21), ..plain() }, ""),
            (lz4(LIMIT as u32 + 1), "0:=x[__pulsar_undecoded=too large]"),
            (lz4(5), "0:=x[__pulsar_undecoded=malformed]"),
            (MessageMetadata { num_messages_in_batch: Some(9), ..plain() }, "0:=x[__pulsar_undecoded=malformed]"),
            (
                MessageMetadata { encryption_keys: vec![EncryptionKeys::default()], ..plain() },
                "0:=x[__pulsar_undecoded=encrypted]",
            ),
            (
                MessageMetadata { properties: old.map(|(name, value)| pair(name, value)).into(), ..plain() },
                "0:=x[a=b,expires-at=5000,reply-to=q]",
            ),
        ] {
            assert_eq!(shown(PayloadBlock::build(&metadata, b"x")), expected);
        }
    }

    proptest! {
        #[test]
        fn a_packed_message_unpacks_to_itself(
            body: Vec<u8>,
            key: Option<Vec<u8>>,
            properties in prop::collection::vec(("(__kafka_encoding\\.)?[ab]", "base64|text|null|é", any::<bool>()), 0..6),
            event_time_ms in prop::option::of(1..1u64 << 62),
        ) {
            let property = |(name, value, is_text): (String, String, bool)| {
                Property::new(name, if is_text { value.into_bytes() } else { [value.as_bytes(), b"\xff"].concat() })
            };
            let message = Message {
                body: body.into(),
                key: key.map(Bytes::from),
                properties: properties.into_iter().map(property).collect(),
                event_time_ms,
                deliver_at_ms: event_time_ms,
                ..Message::default()
            };
            prop_assert_eq!(messages(message.pack("p", 0)), [(0, message)]);
        }

        #[test]
        fn damaged_entries_unpack_without_a_panic(seed: prop::sample::Index, at: prop::sample::Index, byte: u8) {
            let mut entry = seed.get(&crate::fuzz::seeds()).clone();
            *at.get_mut(&mut entry) = byte;
            crate::fuzz::plain_messages(&entry);
        }
    }
}
