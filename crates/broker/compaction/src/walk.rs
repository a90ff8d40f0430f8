//! The traversal that both passes share: visits the messages of a topic in order, with their keys.

use std::borrow::Cow;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use bytes::Bytes;
use pulsar_proto::message_metadata::MetadataPeek;
use pulsar_proto::proto::CompressionType;
use pulsar_proto::{MessageId, PayloadBlock, entry_metadata};
use sha2::{Digest as _, Sha256};

use crate::batch::{Remainder, filter_batch};
use crate::chunks::{Chunk, OpenChunks};
use crate::passes::{CompactionError, CompactionRules};

/// A message key, represented by 128 bits of its SHA-256 so that two keys of a topic never collide in practice. Only
/// this hash is kept in memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Key(pub(crate) [u64; 2]);

impl Key {
    pub(crate) fn of(key: impl AsRef<[u8]>) -> Self {
        let hash = Sha256::digest(key);
        let half = |at: usize| u64::from_le_bytes(std::array::from_fn(|index| hash[at + index]));
        Key([half(0), half(8)])
    }
}

/// The ordinal of a message among all messages visited. It is the same in every pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MessageNumber(pub(crate) u64);

/// A message with a key.
#[derive(Debug, Clone, Copy)]
pub(crate) struct KeyedMessage<'a> {
    pub(crate) key: &'a [u8],
    pub(crate) number: MessageNumber,
    pub(crate) kind: Kind,
}

/// The role of a message for its key.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Kind {
    Value,
    /// Deletes its key, and is itself removed.
    Tombstone,
    /// Deletes its key, and stays until readers have had time to see it.
    RecentTombstone,
    /// A chunk other than the last. The last chunk counts as the value.
    EarlierChunk,
}

/// Visits the entries in order and numbers their messages.
#[derive(Debug)]
pub(crate) struct Walk {
    rules: CompactionRules,
    entries: u64,
    messages: u64,
    last: Option<MessageId>,
    chunks: OpenChunks,
    /// An entry has been seen that the broker cannot read ([`Opaque`]), so only consumers know its keys. Later
    /// tombstones may refer to those keys, so they must be kept.
    saw_opaque: bool,
    removed: u64,
}

impl Walk {
    pub(crate) fn new(rules: CompactionRules) -> Self {
        Walk {
            rules,
            entries: 0,
            messages: 0,
            last: None,
            chunks: OpenChunks::default(),
            saw_opaque: false,
            removed: 0,
        }
    }

    /// The number of entries visited, and the id of the last one.
    pub(crate) fn seen(&self) -> (u64, Option<MessageId>) {
        (self.entries, self.last)
    }

    /// How many messages have been numbered.
    pub(crate) fn messages(&self) -> u64 {
        self.messages
    }

    pub(crate) fn chunks(&self) -> &OpenChunks {
        &self.chunks
    }

    /// How many messages have been removed.
    pub(crate) fn removed(&self) -> u64 {
        self.removed
    }

    /// Processes the next entry and returns what remains of it. `stays` decides for each message with a key whether it
    /// is kept. Transactional entries must be passed only if they are committed.
    pub(crate) fn next(
        &mut self,
        at: MessageId,
        entry: &Bytes,
        stays: impl FnMut(KeyedMessage<'_>) -> bool,
    ) -> Result<Option<Bytes>, CompactionError> {
        if let Some(last) = self.last.filter(|last| (at.ledger_id, at.entry_id) <= (last.ledger_id, last.entry_id)) {
            return Err(CompactionError::OutOfOrder { at, last });
        }
        self.entries += 1;
        self.last = Some(at);
        match self.take(entry, stays) {
            Ok(left) => Ok(left),
            Err(Opaque) => {
                self.saw_opaque = true;
                Ok(Some(entry.clone()))
            }
        }
    }

    fn take(
        &mut self,
        entry: &Bytes,
        mut stays: impl FnMut(KeyedMessage<'_>) -> bool,
    ) -> Result<Option<Bytes>, Opaque> {
        let prefix_len = entry_metadata::prefix_len(entry).map_err(|_| Opaque)?;
        let block = PayloadBlock::parse(entry.slice(prefix_len..)).map_err(|_| Opaque)?;
        let metadata = MetadataPeek::parse(block.metadata().map_err(|_| Opaque)?).map_err(|_| Opaque)?;
        if metadata.marker_type.is_some() {
            self.removed += 1;
            return Ok(None);
        }
        if metadata.is_batch() && !metadata.encrypted {
            return self.take_batch(entry, &block, &metadata, stays);
        }
        // An encrypted batch's metadata has only the key of its first message.
        if metadata.is_batch() && (metadata.messages() > 1 || metadata.partition_key.is_none()) {
            return Err(Opaque);
        }
        let message_number = self.next_number();
        let payload_len = block.payload().map_err(|_| Opaque)?.len();
        let (number, kind) = match chunk(&metadata) {
            None if self.is_tombstone(metadata.null_value, is_empty(&metadata, payload_len)) => {
                (message_number, self.tombstone())
            }
            None => (message_number, Kind::Value),
            Some(chunk) => match self.chunks.add(chunk, message_number) {
                Some((message, true)) => (message, Kind::Value),
                Some((message, false)) => (message, Kind::EarlierChunk),
                None => return Ok(None),
            },
        };
        let stays = match self.key(metadata.partition_key, metadata.partition_key_b64_encoded, metadata.ordering_key) {
            Some(key) => stays(KeyedMessage { key: &key, number, kind }),
            None => self.rules.retain_keyless,
        };
        self.removed += u64::from(!stays);
        Ok(stays.then(|| entry.clone()))
    }

    fn take_batch(
        &mut self,
        entry: &Bytes,
        block: &PayloadBlock,
        metadata: &MetadataPeek<'_>,
        mut stays: impl FnMut(KeyedMessage<'_>) -> bool,
    ) -> Result<Option<Bytes>, Opaque> {
        let (tombstone, CompactionRules { retain_keyless, max_batch_bytes, .. }) = (self.tombstone(), self.rules);
        let left = filter_batch(block, metadata, max_batch_bytes, |_, single| {
            let number = self.next_number();
            let (text, ordering_key) = (single.partition_key.as_deref(), single.ordering_key.as_deref());
            let stays = match self.key(text, single.partition_key_b64_encoded(), ordering_key) {
                Some(key) => {
                    let is_tombstone = self.is_tombstone(single.null_value(), single.payload_size == 0);
                    let kind = if is_tombstone { tombstone } else { Kind::Value };
                    stays(KeyedMessage { key: &key, number, kind })
                }
                None => retain_keyless,
            };
            self.removed += u64::from(!stays);
            stays
        });
        let left = left.map_err(|_| Opaque)?;
        Ok(match left {
            Remainder::Nothing => None,
            Remainder::Everything => Some(entry.clone()),
            Remainder::Some(rest) => {
                let prefix = &entry[..entry.len() - block.bytes().len()];
                Some([prefix, &rest].concat().into())
            }
        })
    }

    fn next_number(&mut self) -> MessageNumber {
        self.messages += 1;
        MessageNumber(self.messages - 1)
    }

    /// The kind of a message without a value. It counts as a value, and can so be kept, after an opaque entry.
    fn tombstone(&self) -> Kind {
        let at = self.last.map(|last| (last.ledger_id, last.entry_id));
        match self.rules.kafka {
            _ if self.saw_opaque => Kind::Value,
            Some(kafka) if at > kafka.tombstones_through => Kind::RecentTombstone,
            Some(_) | None => Kind::Tombstone,
        }
    }

    /// Not every Pulsar client marks a null value, so by Pulsar's rules an empty one counts too.
    fn is_tombstone(&self, is_null: bool, is_empty: bool) -> bool {
        is_null || is_empty && self.rules.kafka.is_none()
    }

    /// The key by which a message is compacted. `text` is its partition key.
    fn key<'a>(&self, text: Option<&'a str>, is_base64: bool, ordering_key: Option<&'a [u8]>) -> Option<Cow<'a, [u8]>> {
        let is_kafka = self.rules.kafka.is_some();
        let binary = text.filter(|_| is_kafka && is_base64);
        let decoded = binary.and_then(|text| STANDARD_NO_PAD.decode(text.trim_end_matches('=')).ok());
        decoded.map(Cow::Owned).or(text.map(str::as_bytes).or(ordering_key.filter(|_| is_kafka)).map(Cow::Borrowed))
    }
}

/// The batch index of the last message that an entry still holds, or -1 if the entry is not a batch.
pub fn last_message(entry: &Bytes, max_batch_bytes: usize) -> i32 {
    let Ok(block) = entry_metadata::strip(entry.clone()).map(PayloadBlock::parse) else { return -1 };
    let Ok(Ok(metadata)) = block.as_ref().map(|block| block.metadata().map(MetadataPeek::parse)) else { return -1 };
    let (Ok(block), Ok(metadata)) = (&block, metadata) else { return -1 };
    if !metadata.is_batch() {
        return -1;
    }
    let mut last = metadata.messages() - 1;
    if !metadata.encrypted {
        let mut last_retained = None;
        let read = filter_batch(block, &metadata, max_batch_bytes, |index, _| {
            last_retained = Some(index);
            true
        });
        last = last_retained.filter(|_| read.is_ok()).unwrap_or(last);
    }
    i32::try_from(last).unwrap_or(i32::MAX)
}

/// Marks an entry whose messages the broker cannot read, such as an encrypted batch. The entry is kept unchanged.
struct Opaque;

fn chunk<'a>(metadata: &MetadataPeek<'a>) -> Option<Chunk<'a>> {
    let count = metadata.num_chunks_from_msg.filter(|count| *count > 1)?;
    Some(Chunk { uuid: metadata.uuid?, id: metadata.chunk_id?, count })
}

/// Whether a non-batched message has an empty value.
fn is_empty(metadata: &MetadataPeek<'_>, payload_len: usize) -> bool {
    match metadata.compression {
        // Compressing an empty payload yields bytes, so compressed messages use the uncompressed size.
        CompressionType::None => payload_len <= if metadata.encrypted { GCM_TAG_LEN } else { 0 },
        _ => metadata.uncompressed_size_bytes == 0,
    }
}

/// The bytes that encryption (AES-GCM in every client) adds to a payload.
const GCM_TAG_LEN: usize = 16;
