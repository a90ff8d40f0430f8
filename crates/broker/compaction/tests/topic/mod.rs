//! Test helpers that build entries as clients write them and decode them as clients read them.
#![allow(dead_code, clippy::unwrap_used, reason = "every test binary uses its own part")]

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use compaction::{CompactionError, CompactionRules, FirstPass, NextPass, Summary, entry};
use prost::Message as _;
use pulsar_proto::batch::{BatchBuilder, BatchReader};
use pulsar_proto::compression::{compress, decompress};
use pulsar_proto::proto::{CompressionType, EncryptionKeys, MessageMetadata, SingleMessageMetadata};
use pulsar_proto::{MessageId, PayloadBlock};

pub(crate) const RULES: CompactionRules =
    CompactionRules { retain_keyless: false, keys_per_pass: 1000, max_batch_bytes: 1 << 20, kafka: None };

/// A key and its value. An empty value is a tombstone.
pub(crate) type Message = (Option<String>, String);

pub(crate) type Entry = (MessageId, Bytes);

/// `k=v` is a message, `k=` a tombstone, `=v` has no key.
pub(crate) fn message(text: &str) -> Message {
    let (key, value) = text.split_once('=').unwrap();
    ((!key.is_empty()).then(|| key.to_owned()), value.to_owned())
}

pub(crate) fn metadata() -> MessageMetadata {
    MessageMetadata { producer_name: "p".to_owned(), sequence_id: 1, publish_time: 2, ..MessageMetadata::default() }
}

pub(crate) fn block(mut metadata: MessageMetadata, codec: CompressionType, payload: &[u8]) -> Bytes {
    if codec != CompressionType::None {
        metadata.compression = Some(codec as i32);
        metadata.uncompressed_size = Some(payload.len() as u32);
    }
    PayloadBlock::build(&metadata, &compress(codec, &Bytes::copy_from_slice(payload))).into_bytes()
}

pub(crate) fn single((key, value): &Message, codec: CompressionType) -> Bytes {
    block(MessageMetadata { partition_key: key.clone(), ..metadata() }, codec, value.as_bytes())
}

pub(crate) fn batch(messages: &[Message], codec: CompressionType, metadata: MessageMetadata) -> Bytes {
    let mut batch = BatchBuilder::new();
    for (key, value) in messages {
        let single = SingleMessageMetadata { partition_key: key.clone(), ..SingleMessageMetadata::default() };
        batch.push(single, value.as_bytes());
    }
    let metadata = MessageMetadata { num_messages_in_batch: Some(messages.len() as i32), ..metadata };
    let mut payload = batch.finish().to_vec();
    if !metadata.encryption_keys.is_empty() {
        payload.extend_from_slice(&[0; 16]);
    }
    block(metadata, codec, &payload)
}

/// Builds a batch marked as encrypted. The payload is not really encrypted; it only has the length it would have.
pub(crate) fn encrypted_batch(messages: &[Message]) -> Bytes {
    let encryption_keys = vec![EncryptionKeys { key: "k".to_owned(), ..EncryptionKeys::default() }];
    let partition_key = messages[0].0.clone();
    batch(messages, CompressionType::None, MessageMetadata { encryption_keys, partition_key, ..metadata() })
}

pub(crate) fn chunk(key: &str, uuid: &str, id: i32, count: i32, part: &str) -> Bytes {
    let metadata = MessageMetadata {
        partition_key: Some(key.to_owned()),
        uuid: Some(uuid.to_owned()),
        chunk_id: Some(id),
        num_chunks_from_msg: Some(count),
        ..metadata()
    };
    block(metadata, CompressionType::None, part.as_bytes())
}

/// The messages of an entry with their batch indexes, except those that are compacted out.
pub(crate) fn messages(block: &Bytes) -> Vec<(usize, Message)> {
    let block = PayloadBlock::parse(block.clone()).unwrap();
    block.verify().unwrap();
    let metadata = MessageMetadata::decode(block.metadata().unwrap()).unwrap();
    if metadata.marker_type.is_some() {
        return Vec::new();
    }
    let size = metadata.uncompressed_size() as usize;
    let payload = decompress(metadata.compression(), &block.payload().unwrap(), size, 1 << 20).unwrap();
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    let Some(count) = metadata.num_messages_in_batch else {
        return vec![(0, (metadata.partition_key, text(&payload)))];
    };
    let messages = BatchReader::new(payload, count as u32).map(Result::unwrap).enumerate();
    let retained = messages.filter(|(_, message)| !message.metadata.compacted_out());
    retained.map(|(index, message)| (index, (message.metadata.partition_key, text(&message.body)))).collect()
}

/// The newest value of each key for a client that reads the entries.
pub(crate) fn view<'a>(entries: impl IntoIterator<Item = &'a Entry>) -> BTreeMap<String, String> {
    let mut view = BTreeMap::new();
    let mut chunked: HashMap<String, (i32, String)> = HashMap::new();
    for (_, block) in entries {
        let parsed = PayloadBlock::parse(block.clone()).unwrap();
        let metadata = MessageMetadata::decode(parsed.metadata().unwrap()).unwrap();
        for (_, (key, mut value)) in messages(block) {
            if let Some(count) = metadata.num_chunks_from_msg {
                let id = metadata.chunk_id();
                if id == 0 {
                    chunked.insert(metadata.uuid().to_owned(), (0, String::new()));
                }
                let Some((next, parts)) = chunked.get_mut(metadata.uuid()) else { continue };
                if *next != id {
                    continue;
                }
                *next += 1;
                parts.push_str(&value);
                if *next < count {
                    continue;
                }
                value = chunked.remove(metadata.uuid()).unwrap().1;
            }
            match key {
                Some(key) if value.is_empty() => drop(view.remove(&key)),
                Some(key) => drop(view.insert(key, value)),
                None => {}
            }
        }
    }
    view
}

/// Runs both passes over `entries`, and decodes the result from the compacted ledger format.
pub(crate) fn compact(rules: CompactionRules, entries: &[Entry]) -> Result<(Vec<Entry>, Summary), CompactionError> {
    let mut first = FirstPass::new(rules);
    let mut second = loop {
        for (at, block) in entries {
            first.process(*at, block)?;
        }
        match first.finish()? {
            NextPass::Again(next) => first = next,
            NextPass::Second(second) => break second,
        }
    };
    let mut compacted = Vec::new();
    for (at, block) in entries {
        compacted.extend(second.process(*at, block)?.map(|entry| entry::decode(entry).unwrap()));
    }
    Ok((compacted, second.finish()?))
}
