//! Rewrites an entry with the values of Confluent's serializers into one that Pulsar's schemas read. No I/O.
//!
//! | Bytes before a key or a value, or in the header `__key_schema_id` or `__value_schema_id` | |
//! |--|--|
//! | `00` and a big-endian id, or `01` and a GUID | the schema |
//! | a count and as many indexes, all zigzag varints; `00` stands for the one index 0 | only with Protobuf: the message type |
//!
//! **Invariant:** the entry keeps all its messages in their order, so that acknowledgements mean the same.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use broker_types::{Schema, SchemaType};
use bytes::Bytes;
use prost::Message as _;
use pulsar_proto::PayloadBlock;
use pulsar_proto::batch::{BatchBuilder, BatchReader};
use pulsar_proto::compression::{compress, decompress};
use pulsar_proto::message_metadata::MetadataPeek;
use pulsar_proto::proto::{CompressionType, KeyValue, MessageMetadata, SingleMessageMetadata};

use super::chunk;
use super::keys::KeySchema;
use crate::avro::{Avro, put_long, take_long, unify};
use crate::json::Json;
use crate::subjects::Format;
use crate::subjects::definition::native;

/// The properties in which the Kafka listener stores the header, and its encoding unless it is UTF-8.
const VALUE_HEADER: [&str; 2] = ["__value_schema_id", "__kafka_encoding.__value_schema_id"];
const KEY_HEADER: [&str; 2] = ["__key_schema_id", "__kafka_encoding.__key_schema_id"];

/// The property that has the bytes of a decoded key, in Base64.
const ORIGINAL_KEY: &str = "__original_key";

/// On a topic without a subject, only these count as the ids of another registry.
pub(super) const LIKELY_IDS: std::ops::Range<i32> = 1..1 << 24;

/// A value that cannot be translated moves into this property, in Base64. Its place is taken by an unfinished varint,
/// which no format decodes, whereas Avro reads a prefix as zeros.
const UNTRANSLATED: &str = "__untranslated_value";
const UNDECODABLE: &[u8] = &[0x80];

/// The property of a message whose content fits nowhere, with the size of its value.
const OMITTED: &str = "__untranslated_omitted";

/// The version of an entry that would outgrow the limit on messages. No schema has it.
pub(super) const NO_VERSION: i64 = i64::MAX;

/// An entry may decompress to this many times the limit on messages, as for Kafka's consumers.
const MAX_EXPANSION: usize = 8;

/// An entry in Kafka's format does not tell its decompressed size, and counts as this many times its own.
const KAFKA_EXPANSION: usize = 256;

/// The most schemas and message types that are looked up for one entry, and the deepest message type.
const MAX_WRITTEN: usize = 8;
const MAX_INDEXES: i64 = 32;

/// The schemas of a topic's subject.
pub(crate) struct Ids {
    pub(crate) formats: BTreeMap<i32, Format>,
    pub(crate) by_guid: BTreeMap<Vec<u8>, i32>,
    /// The ids that only a subject `TOPIC-RECORD` has, each with the number of that subject.
    pub(crate) record_types: BTreeMap<i32, usize>,
    /// The highest id in the namespace.
    pub(crate) last_id: i32,
}

/// What a value says that it was written with.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Written {
    pub(crate) id: i32,
    pub(crate) indexes: Vec<usize>,
}

/// The schemas that the values of an entry name.
#[derive(Default)]
pub(crate) struct Survey {
    pub(crate) written: BTreeSet<Written>,
    pub(crate) keys: BTreeSet<Written>,
    /// The ids and GUIDs that the subjects lack.
    pub(crate) unknown: BTreeSet<Vec<u8>>,
    pub(crate) needs_rewrite: bool,
}

/// The version of the topic's schema for some values of an entry.
pub(crate) struct Target {
    pub(crate) written: Written,
    pub(crate) version: i64,
    /// See [`Avro::is_bytes`].
    pub(crate) is_bytes: bool,
    /// Only in an entry with several schemas, and not for JSON, whose values any version reads.
    pub(crate) schema: Option<Schema>,
}

/// All that was looked up to rewrite one entry.
pub(crate) struct Plan {
    pub(crate) targets: Vec<Target>,
    /// The schemas of the keys, by their ids.
    pub(crate) keys: BTreeMap<i32, Arc<KeySchema>>,
    /// The result of [`Unpacked::foreign`].
    pub(crate) foreign: BTreeSet<usize>,
}

/// A decompressed entry whose messages can all be read.
pub(crate) struct Unpacked {
    block: PayloadBlock,
    metadata: MessageMetadata,
    payload: Bytes,
    form: Form,
    max_bytes: usize,
}

/// How an entry is stored.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Form {
    Pulsar,
    /// By `entryFormat=kafka`. Its records are unpacked to a Pulsar batch.
    Kafka,
    /// A [`chunk`]. Only the head of its value is unpacked.
    Chunk,
    /// A chunk of a Pulsar producer, which does not tell how its value begins.
    HeadlessChunk,
}

enum Value {
    /// It names no schema, and stays as it is.
    Plain,
    Typed(Written, Bytes),
    /// It begins like an id or a GUID that the subject lacks, but so may a plain Avro value.
    Unknown(Vec<u8>),
    /// Its message indexes are invalid, or its header names a schema of another subject.
    Unusable,
}

/// Estimates the decompressed size of an entry that has readable messages and no schema version.
pub(crate) fn untyped_bytes(entry: &Bytes) -> Option<usize> {
    let block = PayloadBlock::parse(entry.clone()).ok()?;
    let peek = MetadataPeek::parse(block.metadata().ok()?).ok()?;
    if peek.schema_version.is_some_and(|version| !version.is_empty()) || peek.encrypted {
        return None;
    }
    if peek.num_chunks_from_msg > Some(1) {
        return Some(entry.len());
    }
    Some(match peek.uncompressed_size_bytes {
        0 if peek.is_batch() => entry.len().saturating_mul(KAFKA_EXPANSION),
        bytes => entry.len().max(bytes as usize),
    })
}

pub(crate) fn schema_version(entry: &Bytes) -> Option<i64> {
    let block = PayloadBlock::parse(entry.clone()).ok()?;
    Some(i64::from_be_bytes(MetadataPeek::parse(block.metadata().ok()?).ok()?.schema_version?.try_into().ok()?))
}

impl Target {
    /// Returns a value without a prefix as Pulsar's schemas encode it. Only a head has `missing_bytes`.
    fn complete(&self, bare: Bytes, missing_bytes: usize) -> Bytes {
        if !self.is_bytes {
            return bare;
        }
        let mut value = Vec::new();
        put_long((bare.len() + missing_bytes) as i64, &mut value);
        value.extend_from_slice(&bare);
        value.into()
    }
}

impl Ids {
    pub(crate) fn format(&self, id: i32) -> Option<Format> {
        self.formats.get(&id).copied()
    }

    fn classify(&self, metadata: &SingleMessageMetadata, value: &Bytes) -> Value {
        if metadata.null_value() { Value::Plain } else { self.read_prefix(metadata, VALUE_HEADER, value) }
    }

    /// Returns the bytes of the key, and what they say. The ids must be those of the subject for keys.
    fn classify_key(&self, metadata: &SingleMessageMetadata) -> Option<(Value, Bytes)> {
        let text = metadata.partition_key.as_ref().filter(|_| !self.formats.is_empty())?;
        let key = Bytes::from(match metadata.partition_key_b64_encoded() {
            true => BASE64_STANDARD.decode(text).ok()?,
            false => text.clone().into_bytes(),
        });
        Some((self.read_prefix(metadata, KEY_HEADER, &key), key))
    }

    fn read_prefix(&self, metadata: &SingleMessageMetadata, [header, encoding]: [&str; 2], value: &Bytes) -> Value {
        let property = |name: &str| metadata.properties.iter().rfind(|one| one.key == name).map(|one| &one.value);
        let header = property(header).map(|text| match property(encoding) {
            Some(encoding) if encoding == "base64" => BASE64_STANDARD.decode(text).unwrap_or_default(),
            _ => text.clone().into_bytes(),
        });
        let (name, id, mut rest) = match header.as_deref().unwrap_or(value) {
            _ if metadata.compacted_out() => return Value::Plain,
            [0, rest @ ..] if let Some((id, rest)) = rest.split_first_chunk() => {
                (&id[..], i32::from_be_bytes(*id), rest)
            }
            [1, rest @ ..] if let Some((guid, rest)) = rest.split_at_checked(16) => {
                (guid, self.by_guid.get(guid).copied().unwrap_or(-1), rest)
            }
            _ => return Value::Plain,
        };
        let indexes = match self.format(id) {
            Some(Format::Protobuf) => take_indexes(&mut rest),
            Some(Format::Avro | Format::Json) => Some(Vec::new()),
            None if self.formats.is_empty() && header.is_none() && !LIKELY_IDS.contains(&id) => return Value::Plain,
            None if !self.formats.is_empty() && header.is_some() && (1..=self.last_id).contains(&id) => {
                return Value::Unusable;
            }
            None => return Value::Unknown(name.to_vec()),
        };
        let start = if header.is_some() { 0 } else { value.len() - rest.len() };
        indexes.map_or(Value::Unusable, |indexes| Value::Typed(Written { id, indexes }, value.slice(start..)))
    }
}

/// Returns what takes the place of the value.
fn move_to_property(single: &mut SingleMessageMetadata, value: &[u8]) -> Bytes {
    single.properties.push(KeyValue { key: UNTRANSLATED.to_owned(), value: BASE64_STANDARD.encode(value) });
    Bytes::from_static(UNDECODABLE)
}

fn is_kafka_format(property: &KeyValue) -> bool {
    property.key == "entry.format" && property.value == "kafka"
}

fn take_indexes(input: &mut &[u8]) -> Option<Vec<usize>> {
    match take_long(input)? {
        0 => Some(vec![0]),
        count @ 1..=MAX_INDEXES => (0..count).map(|_| take_long(input)?.try_into().ok()).collect(),
        _ => None,
    }
}

impl Unpacked {
    /// Returns `None` for a corrupt entry, which must not get a new checksum. `max_bytes` is the limit on messages.
    pub(crate) fn new(entry: Bytes, max_bytes: usize) -> Option<Self> {
        let block = PayloadBlock::parse(entry).ok().filter(|block| block.verify().is_ok())?;
        let metadata = MessageMetadata::decode(block.metadata().ok()?).ok()?;
        let (size, limit) = (metadata.uncompressed_size() as usize, MAX_EXPANSION * max_bytes);
        let (stored, count) = (block.payload().ok()?, u32::try_from(metadata.num_messages_in_batch.unwrap_or(1)).ok()?);
        let (form, payload) = if metadata.num_chunks_from_msg() > 1 {
            let head =
                chunk::value_head(block.metadata().ok()?).filter(|_| metadata.compression() == CompressionType::None);
            head.map_or((Form::HeadlessChunk, Bytes::new()), |head| (Form::Chunk, Bytes::copy_from_slice(head)))
        } else if metadata.num_messages_in_batch.is_some()
            && metadata.properties.iter().any(is_kafka_format)
            && let Some(messages) = kafka_records::to_messages(&stored, count, limit)
        {
            (Form::Kafka, messages)
        } else {
            (Form::Pulsar, decompress(metadata.compression(), &stored, size, limit).ok()?)
        };
        Some(Self { block, metadata, payload, form, max_bytes })
            .filter(|unpacked| unpacked.messages().count() == count as usize)
    }

    /// For a chunk of a Pulsar producer, returns the UUID of its message, and whether it is the first and may have an id.
    pub(crate) fn headless_chunk(&self) -> Option<(&str, bool)> {
        let (metadata, payload) =
            (&self.metadata, self.block.payload().ok().filter(|_| self.form == Form::HeadlessChunk)?);
        Some((metadata.uuid(), metadata.chunk_id() == 0 && chunk::may_begin_with_id(metadata.compression(), &payload)))
    }

    pub(crate) fn survey(&self, ids: &Ids, key_ids: &Ids) -> Survey {
        if self.form == Form::HeadlessChunk {
            // JSON and Protobuf fail at a prefix by themselves.
            let needs_rewrite = ids.formats.values().any(|format| *format == Format::Avro);
            return Survey { needs_rewrite, ..Survey::default() };
        }
        let mut survey = Survey { needs_rewrite: self.form == Form::Kafka, ..Survey::default() };
        for (metadata, value) in self.messages() {
            let key = key_ids.classify_key(&metadata).map_or(Value::Plain, |(key, _)| key);
            for (part, all) in [(ids.classify(&metadata, &value), &mut survey.written), (key, &mut survey.keys)] {
                survey.needs_rewrite |= matches!(part, Value::Typed(..) | Value::Unusable);
                match part {
                    Value::Typed(written, _) if all.len() < MAX_WRITTEN => all.extend([written]),
                    Value::Unknown(name) if survey.unknown.len() < MAX_WRITTEN => survey.unknown.extend([name]),
                    _ => {}
                }
            }
        }
        survey
    }

    /// Returns the indexes of the values that name an unknown schema, and that none of the topic's Avro schemas reads
    /// exactly as they are. Clients ignore what follows a value, so they would read the prefix as zeros.
    pub(crate) fn foreign(&self, ids: &Ids, avro: &[Bytes]) -> BTreeSet<usize> {
        let trees: Vec<_> = avro.iter().filter_map(|text| Json::parse(text).ok()).collect();
        let schemas: Vec<_> = trees.iter().filter_map(|tree| Avro::parse(tree).ok()).collect();
        let is_foreign = |metadata: &SingleMessageMetadata, value: &Bytes| match ids.classify(metadata, value) {
            // JSON and Protobuf never begin like a prefix, and can be read whatever a header says.
            Value::Unknown(_) if schemas.is_empty() => !ids.formats.is_empty() && matches!(value.first(), Some(0 | 1)),
            Value::Unknown(_) => schemas.iter().all(|schema| schema.to_json(value).is_none()),
            _ => false,
        };
        self.messages()
            .zip(0..)
            .filter(|((metadata, value), _)| is_foreign(metadata, value))
            .map(|(_, at)| at)
            .collect()
    }

    pub(crate) fn rewrite(&self, ids: &Ids, key_ids: &Ids, Plan { mut targets, keys, foreign }: Plan) -> Bytes {
        let decoders: BTreeMap<_, _> = keys.iter().map(|(id, schema)| (*id, schema.decoder())).collect();
        let mut key_bytes = 0;
        targets.sort_by_key(|target| std::cmp::Reverse(target.version));
        // Only values of the newest version's format and message type can share a version with it.
        let family = |target: &Target| {
            let root = target.schema.as_ref().and_then(native).map(|native| native.root_message_type_name);
            (ids.format(target.written.id), root, ids.record_types.get(&target.written.id).copied())
        };
        let newest = targets.first().map(family);
        targets.retain(|target| Some(family(target)) == newest);
        let place = |written: &Written| targets.iter().position(|target| target.written == *written);
        let (chosen, mut converted) = match self.unify_avro(ids, &targets) {
            Some((chosen, values)) => (chosen, Some(values.into_iter())),
            None => (0, None),
        };
        let (mut metadata, mut batch, mut payload) = (self.metadata.clone(), BatchBuilder::new(), None);
        metadata.schema_version = targets.get(chosen).map(|target| target.version.to_be_bytes().to_vec().into());
        metadata.properties.retain(|one| self.form != Form::Kafka || !is_kafka_format(one));
        for (index, (mut single, value)) in self.messages().enumerate() {
            if let Some((Value::Typed(written, bare), key)) = key_ids.classify_key(&single)
                && let Some(text) = decoders.get(&written.id).and_then(|decode| decode(&written.indexes, &bare))
            {
                key_bytes += text.len();
                if key_bytes > MAX_EXPANSION * self.max_bytes {
                    return self.without_schema();
                }
                (single.partition_key, single.partition_key_b64_encoded) = (Some(text), Some(false));
                single.properties.retain(|one| !KEY_HEADER.contains(&one.key.as_str()));
                single.properties.push(KeyValue { key: ORIGINAL_KEY.to_owned(), value: BASE64_STANDARD.encode(key) });
            }
            let translated = match ids.classify(&single, &value) {
                _ if foreign.contains(&index) || self.form == Form::HeadlessChunk => None,
                Value::Plain | Value::Unknown(_) => Some(value.clone()),
                Value::Typed(written, bare) if let Some(at) = place(&written) => match &mut converted {
                    Some(values) => values.next().flatten().map(Bytes::from),
                    None => (at == chosen || ids.format(written.id) != Some(Format::Avro))
                        .then(|| targets[at].complete(bare, self.missing_bytes())),
                }
                .inspect(|_| single.properties.retain(|one| !VALUE_HEADER.contains(&one.key.as_str()))),
                Value::Typed(..) | Value::Unusable => None,
            };
            if self.is_chunk() {
                let own = self.block.payload().unwrap_or_default();
                return chunk::rewrite(metadata, &own, single, &value, translated.as_deref());
            }
            let translated = translated.unwrap_or_else(|| move_to_property(&mut single, &value));
            match metadata.num_messages_in_batch {
                Some(_) => batch.push(single, &translated),
                None => (metadata.properties, payload) = (single.properties, Some(translated)),
            }
        }
        self.pack(metadata, &payload.unwrap_or_else(|| batch.finish())).unwrap_or_else(|| self.without_schema())
    }

    fn is_chunk(&self) -> bool {
        matches!(self.form, Form::Chunk | Form::HeadlessChunk)
    }

    /// The bytes of the value that were not unpacked.
    fn missing_bytes(&self) -> usize {
        let whole = if self.form == Form::Chunk { self.metadata.uncompressed_size() as usize } else { 0 };
        whole.saturating_sub(self.payload.len())
    }

    /// Rewrites the values that have a target into one of them, if there are several of Avro.
    fn unify_avro(&self, ids: &Ids, targets: &[Target]) -> Option<(usize, Vec<Option<Vec<u8>>>)> {
        let schemas = targets.iter().map(|target| target.schema.as_ref().filter(|one| one.kind == SchemaType::Avro));
        let schemas: Vec<_> = schemas.map(|schema| Some(&schema?.data[..])).collect::<Option<_>>()?;
        let values = self.messages().filter_map(|(metadata, value)| match ids.classify(&metadata, &value) {
            Value::Typed(written, bare) => {
                let at = targets.iter().position(|target| target.written == written)?;
                Some((at, targets[at].complete(bare, self.missing_bytes())))
            }
            Value::Plain | Value::Unknown(_) | Value::Unusable => None,
        });
        let values: Vec<_> = values.collect();
        unify(&schemas, &Vec::from_iter(values.iter().map(|(schema, value)| (*schema, &value[..]))))
    }

    /// Compresses with the fastest codec that keeps the entry within the limit, if there is one.
    fn pack(&self, mut metadata: MessageMetadata, payload: &Bytes) -> Option<Bytes> {
        let mut codecs = [CompressionType::None, CompressionType::Lz4, CompressionType::Zlib];
        codecs.rotate_left(usize::from(self.metadata.compression() != CompressionType::None));
        metadata.uncompressed_size = Some(payload.len() as u32);
        let max_bytes = self.max_bytes.max(self.block.payload().map_or(0, |stored| stored.len()));
        codecs.into_iter().find_map(|codec| {
            metadata.compression = (codec != CompressionType::None).then_some(codec as i32);
            // Clients discard a payload beyond the limit, but allow its frame some kilobytes more.
            let payload = Some(compress(codec, payload)).filter(|payload| payload.len() <= max_bytes)?;
            let entry = PayloadBlock::build(&metadata, &payload).into_bytes();
            (entry.len() <= max_bytes + chunk::MAX_GROWTH_BYTES).then_some(entry)
        })
    }

    /// Returns the entry in a form that no client decodes. An unknown version is not enough, because Python's client then
    /// takes its own schema. As many messages as fit keep their content.
    fn without_schema(&self) -> Bytes {
        let schema_version = Some(NO_VERSION.to_be_bytes().to_vec().into());
        let stored = MessageMetadata { schema_version, ..self.metadata.clone() };
        let with_content = |kept: usize| {
            let (mut metadata, mut batch, mut payload) = (stored.clone(), BatchBuilder::new(), None);
            metadata.properties.retain(|one| self.form != Form::Kafka || !is_kafka_format(one));
            for (index, (mut single, value)) in self.messages().enumerate() {
                let barrier = chunk::BARRIER.as_flattened();
                let property = |key: &str, number: usize| KeyValue { key: key.to_owned(), value: number.to_string() };
                let body = if single.null_value() || single.compacted_out() {
                    value
                } else if index >= kept {
                    single.properties = vec![property(OMITTED, value.len())];
                    Bytes::from_static(UNDECODABLE)
                } else if value.len() > chunk::MAX_GROWTH_BYTES {
                    single.properties.push(property(chunk::UNTRANSLATED_FROM, barrier.len()));
                    [barrier, &value[..]].concat().into()
                } else {
                    move_to_property(&mut single, &value)
                };
                match metadata.num_messages_in_batch {
                    Some(_) => batch.push(single, &body),
                    None => (metadata.properties, payload) = (single.properties, Some(body)),
                }
            }
            self.pack(metadata, &payload.unwrap_or_else(|| batch.finish()))
        };
        let count = self.messages().count();
        [count, count * 7 / 8, count / 2, 0].into_iter().find_map(with_content).unwrap_or_else(|| {
            // The keys alone fill the entry.
            let mut batch = BatchBuilder::new();
            (0..count).for_each(|_| batch.push(SingleMessageMetadata::default(), UNDECODABLE));
            let payload = if stored.num_messages_in_batch.is_some() { batch.finish() } else { UNDECODABLE.into() };
            let bare = MessageMetadata { properties: Vec::new(), partition_key: None, ..stored.clone() };
            self.pack(bare, &payload).unwrap_or_else(|| self.block.clone().into_bytes())
        })
    }

    pub(crate) fn messages(&self) -> impl Iterator<Item = (SingleMessageMetadata, Bytes)> {
        let MessageMetadata { num_messages_in_batch: count, properties, null_value, .. } = &self.metadata;
        let only = count.is_none().then(|| {
            let (properties, null_value) = (properties.clone(), *null_value);
            let mut single = SingleMessageMetadata { properties, null_value, ..Default::default() };
            if self.is_chunk() {
                single.partition_key.clone_from(&self.metadata.partition_key);
                single.partition_key_b64_encoded = self.metadata.partition_key_b64_encoded;
            }
            (single, self.payload.clone())
        });
        let batch = BatchReader::new(self.payload.clone(), count.unwrap_or(0) as u32).map_while(Result::ok);
        batch.map(|message| (message.metadata, message.body)).chain(only)
    }
}
