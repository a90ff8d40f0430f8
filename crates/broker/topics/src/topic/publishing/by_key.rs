//! Splits the batches of Kafka producers by key while the topic has a Key_Shared subscription, which dispatches whole
//! entries. Pulsar's producers have key-based batching for this, and Kafka's have not.
//!
//! Each run of messages with one key becomes a *piece*, an entry of its own, so order and offsets do not change. All
//! pieces have the `sequence_id` of their batch, and `highest_sequence_id` is that of the piece's last message.

use bytes::Bytes;
use kafka_records::PlainEntry;
use managed_ledger::NewEntry;
use prost::Message as _;
use pulsar_proto::PayloadBlock;
use pulsar_proto::batch::BatchReader;
use pulsar_proto::message_metadata::MetadataPeek;
use pulsar_proto::proto::MessageMetadata;
use tokio::sync::oneshot;

use super::{PendingPublish, Publishing, by_size};
use crate::formats::properties::KEYED_SUBSCRIPTION;
use crate::idempotence::Sequencing;
use crate::producing::Publish;
use crate::topic::followers::Followers;
use crate::topic::subscriptions::Consuming;
use crate::topic::tokens::TokenOwner;
use crate::topic::{ShardContext, Topic, TopicLog};

/// A batch with more messages is stored whole, because splitting it would stall the shard.
const MAX_MESSAGES: u32 = 1 << 14;

/// Pieces take more memory than their listener has charged, so a batch waits while this much is being written.
const MAX_PENDING_BYTES: usize = 1 << 20;
const MAX_PENDING_ENTRIES: usize = 1024;

/// No producer has this key, so nobody is answered.
const NO_PRODUCER: u64 = 0;

/// The messages `start..end` of a batch. The range of a chunk is empty, unless it is the last of its message.
pub(in crate::topic) struct Piece {
    pub start: u32,
    end: u32,
    block: Bytes,
    crc: u32,
}

impl Piece {
    pub(super) fn new(start: u32, end: u32, block: PayloadBlock) -> Option<Piece> {
        Some(Piece { start, end, crc: block.verify().ok()?, block: block.into_bytes() })
    }
}

impl Publishing {
    pub(in crate::topic) fn has_room_for_pieces(&self) -> bool {
        let pending = &self.pending;
        pending.len() < MAX_PENDING_ENTRIES && pending.iter().map(|one| one.bytes).sum::<usize>() < MAX_PENDING_BYTES
    }
}

impl Consuming {
    pub(in crate::topic) fn keyed_subscription(&self, log: &TopicLog) -> Option<&str> {
        let keyed = self.subscriptions.values().find(|one| {
            one.needs_keys() || one.consumers().is_empty() && log.property(KEYED_SUBSCRIPTION) == Some(&*one.name)
        });
        keyed.map(|subscription| &*subscription.name)
    }
}

impl Topic {
    #[inline]
    pub(in crate::topic) fn splits_by_key(&self, publish: &Publish) -> bool {
        publish.sequencing != Sequencing::ByName
            && publish.messages > 1
            && self.consuming.keyed_subscription(&self.ledger).is_some()
    }

    /// Stores that batches are split, so that it goes on while the consumers are away and after a move.
    pub(in crate::topic) fn store_keyed_subscription(&mut self, ctx: &mut ShardContext<'_>) {
        if (self.policies.log.is_some() || self.name.is_segment() && self.check_not_terminated().is_ok())
            && self.property_changes.is_empty()
            && self.consuming.keyed_subscription(&self.ledger) != self.ledger.property(KEYED_SUBSCRIPTION)
        {
            let change =
                (KEYED_SUBSCRIPTION.to_owned(), self.consuming.keyed_subscription(&self.ledger).map(str::to_owned));
            self.change_properties(vec![change], oneshot::channel().0, ctx);
        }
    }

    /// Returns the pieces of a batch, or none if it is stored or refused whole.
    pub(in crate::topic) fn pieces_of(&self, publish: &Publish, ctx: &ShardContext<'_>) -> Vec<Piece> {
        let is_allowed = self.policies.max_message_bytes.is_none_or(|max| publish.payload.len() <= max as usize);
        let max_bytes = ctx.env.config.max_message_bytes;
        let pieces = match is_allowed {
            true if by_size::splits_by_size(publish, ctx) => by_size::split(publish, max_bytes),
            true if publish.messages <= MAX_MESSAGES => split(publish, max_bytes),
            true | false => None,
        };
        pieces
            .filter(|all| {
                (all.len() > 1 || by_size::splits_by_size(publish, ctx))
                    && all.iter().all(|one| one.block.len() <= max_bytes)
            })
            .unwrap_or_default()
    }

    /// Hands pieces to the managed ledger. Returns for each its token, and the number of the batch's messages up to its
    /// end. The last one answers for the batch, because it fails if an earlier one does.
    pub(in crate::topic) fn publish_pieces(
        &mut self,
        key: u64,
        publish: &Publish,
        pieces: Vec<Piece>,
        ctx: &mut ShardContext<'_>,
    ) -> Vec<(u64, u32)> {
        if let Some(id) = publish.transaction
            && let Err(why) = self.follow(Followers::transactions, ctx, |one, topic, ctx| one.admit(id, topic, ctx))
        {
            self.refuse_publish(key, publish, super::not_allowed(why), ctx);
            return Vec::new();
        }
        let Some(producer) = self.publishing.producers.get_mut(&key) else { return Vec::new() };
        producer.pending += 1;
        let mut sent = Vec::with_capacity(pieces.len());
        let times = self.followers.times.times_of(publish, &self.policies, &self.ledger);
        for Piece { start, end, block, crc } in pieces {
            let token = self.tokens.next(TokenOwner::Publishing);
            let (producer, messages) = if end == publish.messages { (key, end) } else { (NO_PRODUCER, 0) };
            self.publishing.pending.push_back(PendingPublish {
                token,
                producer,
                sequence_id: publish.sequence_id,
                highest_sequence_id: 0,
                sent_messages: messages,
                messages,
                bytes: block.len(),
                is_chunk: false,
                since_us: ctx.now.monotonic_us,
                times: times.map(|times| times.of_piece(end - start)),
            });
            self.traces.publishing(token, &block, &self.ledger, ctx);
            let entry = NewEntry { payload: block, payload_crc: crc, messages: (end - start).max(1), token };
            self.ledger.add(ctx.now, entry, ctx.effects);
            sent.extend((end > start).then_some((token, end)));
        }
        sent
    }
}

/// Returns `None` unless the entry is a batch that decompresses to at most `max_bytes`.
fn split(publish: &Publish, max_bytes: usize) -> Option<Vec<Piece>> {
    let block = PayloadBlock::parse(publish.payload.clone()).ok()?;
    let plain = PlainEntry::of(&block, &MetadataPeek::parse(block.metadata().ok()?).ok()?, max_bytes).ok()?;
    let mut metadata = MessageMetadata::decode(&*plain.metadata).ok()?;
    let batch = plain.payload;
    let mut reader = BatchReader::new(batch.clone(), publish.messages);
    // The key of each message, and the offset at which it ends.
    let mut messages = Vec::new();
    while let Some(message) = reader.next() {
        let single = message.ok()?.metadata;
        messages.push(((single.partition_key, single.partition_key_b64_encoded), batch.len() - reader.rest().len()));
    }
    let (mut pieces, mut start, mut from) = (Vec::new(), 0, 0);
    for run in messages.chunk_by(|one, next| one.0 == next.0) {
        let ((key, to), end) = (run.last()?.clone(), start + run.len() as u32);
        (metadata.partition_key, metadata.partition_key_b64_encoded) = key;
        (metadata.compression, metadata.uncompressed_size) = (None, Some((to - from) as u32));
        metadata.num_messages_in_batch = Some(run.len() as i32);
        metadata.highest_sequence_id = Some(metadata.sequence_id.saturating_add(u64::from(end) - 1));
        let block = PayloadBlock::build(&metadata, &batch[from..to]);
        pieces.push(Piece::new(start, end, block)?);
        (start, from) = (end, to);
    }
    Some(pieces)
}
