//! Rewrites an entry with the values of Confluent's serializers into one that Pulsar's schemas read. No I/O.
//!
//! | Bytes before a value, or in its header `__value_schema_id` | |
//! |--|--|
//! | `00` and a big-endian id, or `01` and a GUID | the schema |
//! | a count and as many indexes, all zigzag varints; `00` stands for the one index 0 | only with Protobuf: the message type |
//!
//! **Invariant:** the entry keeps all its messages in their order, so that acknowledgements mean the same.

use std::collections::{BTreeMap, BTreeSet};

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

use crate::avro::{take_long, unify};
use crate::subjects::Format;
use crate::subjects::definition::native;

/// The properties in which the Kafka listener stores the header, and its encoding unless it is UTF-8.
const HEADER: &str = "__value_schema_id";
const HEADER_ENCODING: &str = "__kafka_encoding.__value_schema_id";

/// A value that cannot be translated moves into this property, in Base64. Its place is taken by an unfinished varint,
/// which no format decodes, whereas Avro reads a prefix as zeros.
const UNTRANSLATED: &str = "__untranslated_value";
const UNDECODABLE: &[u8] = &[0x80];

/// The version of an entry that would outgrow the limit on messages. No schema has it.
const NO_VERSION: i64 = i64::MAX;

/// An entry may decompress to this many times the limit on messages, as for Kafka's consumers.
const MAX_EXPANSION: usize = 8;

/// The most schemas and message types that are looked up for one entry, and the deepest message type.
const MAX_WRITTEN: usize = 8;
const MAX_INDEXES: i64 = 32;

/// The schemas of a topic's subject.
pub(crate) struct Ids {
    pub(crate) formats: BTreeMap<i32, Format>,
    pub(crate) by_guid: BTreeMap<Vec<u8>, i32>,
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
    /// The ids and GUIDs that the subject lacks.
    pub(crate) unknown: BTreeSet<Vec<u8>>,
    pub(crate) has_typed: bool,
}

/// The version of the topic's schema for some values of an entry.
pub(crate) struct Target {
    pub(crate) written: Written,
    pub(crate) version: i64,
    /// Only in an entry with several schemas, and not for JSON, whose values any version reads.
    pub(crate) schema: Option<Schema>,
}

/// A decompressed entry whose messages can all be read.
pub(crate) struct Unpacked {
    block: PayloadBlock,
    metadata: MessageMetadata,
    payload: Bytes,
    max_bytes: usize,
}

enum Value {
    /// It names no schema of the namespace, and stays as it is.
    Plain,
    Typed(Written, Bytes),
    /// It names a schema of another subject, or a deleted one.
    Foreign,
}

/// Returns the decompressed size of an entry that has whole, readable messages and no schema version.
pub(crate) fn untyped_bytes(entry: &Bytes) -> Option<usize> {
    let block = PayloadBlock::parse(entry.clone()).ok()?;
    let peek = MetadataPeek::parse(block.metadata().ok()?).ok()?;
    let is_untyped =
        peek.schema_version.is_none_or(<[u8]>::is_empty) && !peek.encrypted && peek.num_chunks_from_msg <= Some(1);
    is_untyped.then_some(entry.len().max(peek.uncompressed_size_bytes as usize))
}

pub(crate) fn schema_version(entry: &Bytes) -> Option<i64> {
    let block = PayloadBlock::parse(entry.clone()).ok()?;
    Some(i64::from_be_bytes(MetadataPeek::parse(block.metadata().ok()?).ok()?.schema_version?.try_into().ok()?))
}

impl Ids {
    pub(crate) fn format(&self, id: i32) -> Option<Format> {
        self.formats.get(&id).copied()
    }

    /// Calls `on_unknown` with an id or GUID that the subject lacks.
    fn classify(&self, metadata: &SingleMessageMetadata, value: &Bytes, on_unknown: impl FnOnce(&[u8])) -> Value {
        let property = |name| metadata.properties.iter().rfind(|one| one.key == name).map(|one| &one.value);
        let header = property(HEADER).map(|text| match property(HEADER_ENCODING) {
            Some(encoding) if encoding == "base64" => BASE64_STANDARD.decode(text).unwrap_or_default(),
            _ => text.clone().into_bytes(),
        });
        let (name, id, mut rest) = match header.as_deref().unwrap_or(value) {
            _ if metadata.null_value() || metadata.compacted_out() => return Value::Plain,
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
            None => {
                on_unknown(name);
                return if (1..=self.last_id).contains(&id) { Value::Foreign } else { Value::Plain };
            }
        };
        let start = if header.is_some() { 0 } else { value.len() - rest.len() };
        indexes.map_or(Value::Foreign, |indexes| Value::Typed(Written { id, indexes }, value.slice(start..)))
    }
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
        let payload = decompress(metadata.compression(), &block.payload().ok()?, size, limit).ok()?;
        let count = usize::try_from(metadata.num_messages_in_batch.unwrap_or(1)).ok()?;
        Some(Self { block, metadata, payload, max_bytes }).filter(|unpacked| unpacked.messages().count() == count)
    }

    pub(crate) fn survey(&self, ids: &Ids) -> Survey {
        let mut survey = Survey::default();
        for (metadata, value) in self.messages() {
            let unknown = &mut survey.unknown;
            let value = ids.classify(&metadata, &value, |name| {
                unknown.extend((unknown.len() < MAX_WRITTEN).then(|| name.to_vec()))
            });
            survey.has_typed |= !matches!(value, Value::Plain);
            if let (Value::Typed(written, _), ..MAX_WRITTEN) = (value, survey.written.len()) {
                survey.written.insert(written);
            }
        }
        survey
    }

    pub(crate) fn rewrite(&self, ids: &Ids, mut targets: Vec<Target>) -> Bytes {
        targets.sort_by_key(|target| std::cmp::Reverse(target.version));
        // Only values of the newest version's format and message type can share a version with it.
        let family = |target: &Target| {
            let root = target.schema.as_ref().and_then(native).map(|native| native.root_message_type_name);
            (ids.format(target.written.id), root)
        };
        let newest = targets.first().map(family);
        targets.retain(|target| Some(family(target)) == newest);
        let place = |written: &Written| targets.iter().position(|target| target.written == *written);
        let (chosen, mut converted) = match self.unify_avro(ids, &targets) {
            Some((chosen, values)) => (chosen, Some(values.into_iter())),
            None => (0, None),
        };
        let (mut metadata, mut batch, mut payload) = (self.metadata.clone(), BatchBuilder::new(), None);
        for (mut single, value) in self.messages() {
            let translated = match ids.classify(&single, &value, |_| ()) {
                Value::Plain => Some(value.clone()),
                Value::Typed(written, bare) if let Some(at) = place(&written) => match &mut converted {
                    Some(values) => values.next().flatten().map(Bytes::from),
                    None => (at == chosen || ids.format(written.id) != Some(Format::Avro)).then_some(bare),
                }
                .inspect(|_| single.properties.retain(|one| one.key != HEADER && one.key != HEADER_ENCODING)),
                Value::Typed(..) | Value::Foreign => None,
            };
            let translated = translated.unwrap_or_else(|| {
                single
                    .properties
                    .push(KeyValue { key: UNTRANSLATED.to_owned(), value: BASE64_STANDARD.encode(&value) });
                Bytes::from_static(UNDECODABLE)
            });
            match metadata.num_messages_in_batch {
                Some(_) => batch.push(single, &translated),
                None => (metadata.properties, payload) = (single.properties, Some(translated)),
            }
        }
        metadata.schema_version = targets.get(chosen).map(|target| target.version.to_be_bytes().to_vec().into());
        self.pack(metadata, &payload.unwrap_or_else(|| batch.finish()))
    }

    /// Rewrites the values that have a target into one of them, if there are several of Avro.
    fn unify_avro(&self, ids: &Ids, targets: &[Target]) -> Option<(usize, Vec<Option<Vec<u8>>>)> {
        let schemas = targets.iter().map(|target| target.schema.as_ref().filter(|one| one.kind == SchemaType::Avro));
        let schemas: Vec<_> = schemas.map(|schema| Some(&schema?.data[..])).collect::<Option<_>>()?;
        let values = self.messages().filter_map(|(metadata, value)| match ids.classify(&metadata, &value, |_| ()) {
            Value::Typed(written, bare) => Some((targets.iter().position(|target| target.written == written)?, bare)),
            Value::Plain | Value::Foreign => None,
        });
        let values: Vec<_> = values.collect();
        unify(&schemas, &Vec::from_iter(values.iter().map(|(schema, value)| (*schema, &value[..]))))
    }

    /// Compresses with the fastest codec that keeps the entry within the limit.
    fn pack(&self, mut metadata: MessageMetadata, payload: &Bytes) -> Bytes {
        let codecs = [CompressionType::None, CompressionType::Lz4, CompressionType::Zlib];
        metadata.uncompressed_size = Some(payload.len() as u32);
        for codec in codecs.into_iter().skip(usize::from(self.metadata.compression() != CompressionType::None)) {
            metadata.compression = (codec != CompressionType::None).then_some(codec as i32);
            let entry = PayloadBlock::build(&metadata, &compress(codec, payload)).into_bytes();
            // Clients allow a frame some kilobytes beyond the limit.
            if entry.len() <= self.max_bytes.max(self.block.bytes().len()) + 64 {
                return entry;
            }
        }
        let schema_version = Some(NO_VERSION.to_be_bytes().to_vec().into());
        let metadata = MessageMetadata { schema_version, ..self.metadata.clone() };
        PayloadBlock::build(&metadata, &self.block.payload().unwrap_or_default()).into_bytes()
    }

    pub(crate) fn messages(&self) -> impl Iterator<Item = (SingleMessageMetadata, Bytes)> {
        let MessageMetadata { num_messages_in_batch: count, properties, null_value, .. } = &self.metadata;
        let only = count.is_none().then(|| {
            let (properties, null_value) = (properties.clone(), *null_value);
            (SingleMessageMetadata { properties, null_value, ..Default::default() }, self.payload.clone())
        });
        let batch = BatchReader::new(self.payload.clone(), count.unwrap_or(0) as u32).map_while(Result::ok);
        batch.map(|message| (message.metadata, message.body)).chain(only)
    }
}
