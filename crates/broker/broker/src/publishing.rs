//! The validated publish: the checks that a client's message passes, whatever its protocol, and the producer that
//! accepts nothing else.
//!
//! Every message passes through these functions, so they are `#[inline]` and are compiled into the listeners.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use pulsar_proto::frame::FRAME_OVERHEAD_BYTES;
use pulsar_proto::message_metadata::MetadataPeek;
use pulsar_proto::proto::MessageIdData;
use pulsar_proto::transaction::{Role, TxnId, in_transaction, role_of};
use pulsar_proto::{PayloadBlock, TopicName};
use replication::{COPY_OVERHEAD_BYTES, Header as ReplicationHeader, shadow, source_property};
use topics::time_index::TimeRange;
use topics::{
    AccessMode, Debt, DroppedPublish, Mailbox, NewProducer, Outbox, Peer, ProducerCreated, ProducerHandle, Publish,
    unpinned,
};

use crate::input_limits::MAX_BATCH_MESSAGES;
use crate::serving::Broker;
use crate::session::Grant;

/// Bytes of a block's magic number, checksum and metadata size, which do not count towards the message size.
const BLOCK_HEAD: usize = 10;

/// An open producer of a [`Session`](crate::api::Session). Dropping it closes it without waiting.
pub struct Producer {
    grant: Grant,
    handle: ProducerHandle,
    /// The size of the largest block that is not a chunk.
    max_block_bytes: usize,
    encryption_required: bool,
    is_replicator: bool,
    /// Whether this is the replicator of a shadow topic's source.
    is_announcer: bool,
}

/// What a client says about a message or batch, outside of its metadata.
#[derive(Clone, Copy, Debug, Default)]
pub struct PublishHeader {
    pub sequence_id: u64,
    /// A value below `sequence_id` is treated as absent.
    pub highest_sequence_id: Option<u64>,
    /// The number of messages, at least 1.
    pub messages: u32,
    pub is_chunk: bool,
    /// The transaction of the messages. It is added to their metadata unless that names it already.
    pub transaction: Option<TxnId>,
}

/// A message or batch that has passed the checks of [`Producer::validate`].
#[derive(Debug)]
pub struct ValidPublish(pub(crate) Publish);

/// Why a message is not stored. Clients know some of the texts from Pulsar.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PublishRefusal {
    #[error("Checksum failed on the broker")]
    Checksum,
    #[error("the size of the message's metadata is wrong")]
    MalformedMetadata,
    #[error("only brokers may write markers")]
    Marker,
    #[error("only replicators may send a source position")]
    SourcePosition,
    #[error("Only shadow topic supports sending messages with messageId")]
    NotShadow,
    #[error("Messages must be encrypted")]
    NotEncrypted,
    #[error("the number of messages must be from 1 to {MAX_BATCH_MESSAGES}")]
    MessageCount,
    #[error("Exceed maximum message size")]
    TooLarge,
    #[error("the message metadata is not valid for a message in a transaction")]
    TransactionMetadata,
    #[error("the message metadata names a transaction, but the SEND command does not")]
    UnannouncedTransaction,
}

/// Returns the request for a shared producer with id 0 and without a name or a schema.
pub fn shared_producer(topic: TopicName, outbox: Arc<Outbox>) -> NewProducer {
    NewProducer {
        topic,
        producer_id: 0,
        name: None,
        epoch: 0,
        user_provided_name: false,
        access_mode: AccessMode::Shared,
        topic_epoch: None,
        encrypted: false,
        metadata: BTreeMap::new(),
        options: Default::default(),
        schema: None,
        initial_subscription: None,
        supports_partial_producer: false,
        queued: None,
        peer: Peer::default(),
        outbox,
    }
}

impl Broker {
    /// Returns the size of the largest frame that a listener reads: the largest message with its headers.
    #[inline]
    pub fn max_frame_bytes(&self) -> usize {
        self.config().max_message_bytes + FRAME_OVERHEAD_BYTES
    }
}

impl Producer {
    pub(crate) fn new(
        handle: ProducerHandle,
        grant: Grant,
        created: &ProducerCreated,
        max_message_bytes: usize,
    ) -> Self {
        let ProducerCreated { encryption_required, is_replicator, .. } = *created;
        let max_block_bytes = max_message_bytes + BLOCK_HEAD + if is_replicator { COPY_OVERHEAD_BYTES } else { 0 };
        let is_announcer = shadow::is_producer(&created.name);
        Self { grant, handle, max_block_bytes, encryption_required, is_replicator, is_announcer }
    }

    /// Lifts the size limit for a listener that has its own, and that never publishes with `Sequencing::ByName`. The
    /// topic stores an uncompressed batch above `maxMessageSize` in pieces, and refuses any other such block.
    #[must_use]
    pub fn with_large_batches(mut self) -> Self {
        self.max_block_bytes = usize::MAX;
        self
    }

    /// Validates a block that a client has sent. The checksum is verified here, in the only pass over the payload.
    #[inline]
    pub fn validate(&self, header: PublishHeader, block: PayloadBlock) -> Result<ValidPublish, PublishRefusal> {
        let payload_crc = block.verify().map_err(|_| PublishRefusal::Checksum)?;
        self.check(header, block, payload_crc)
    }

    /// Validates the announcement with which the source of a shadow topic makes its entries up to `id` visible.
    #[cold]
    pub fn validate_announcement(
        &self,
        header: PublishHeader,
        id: &MessageIdData,
    ) -> Result<ValidPublish, PublishRefusal> {
        if !self.is_announcer {
            return Err(PublishRefusal::NotShadow);
        }
        self.validate_built(PublishHeader { transaction: None, ..header }, shadow::announcement(id))
    }

    /// Like [`Self::validate`], for a block whose checksum the listener has just computed. It does not read the
    /// payload.
    #[inline]
    pub fn validate_built(&self, header: PublishHeader, block: PayloadBlock) -> Result<ValidPublish, PublishRefusal> {
        let payload_crc = match block.bytes().split_first_chunk() {
            Some((head @ &[0x0e, 0x01, a, b, c, d], covered)) => {
                checksum::join(crc32c::crc32c(head), u32::from_be_bytes([a, b, c, d]), covered.len())
            }
            _ => crc32c::crc32c(block.bytes()),
        };
        debug_assert_eq!(block.verify().ok(), Some(payload_crc), "the listener has built a wrong checksum");
        self.check(header, block, payload_crc)
    }

    #[inline]
    fn check(
        &self,
        header: PublishHeader,
        block: PayloadBlock,
        payload_crc: u32,
    ) -> Result<ValidPublish, PublishRefusal> {
        let PublishHeader { sequence_id, highest_sequence_id, messages, is_chunk, transaction } = header;
        let metadata = block.metadata().map_err(|_| PublishRefusal::MalformedMetadata)?;
        let metadata = MetadataPeek::parse(metadata).unwrap_or_default();
        let (is_marker, names_transaction) = (metadata.marker_type.is_some(), metadata.txnid_most_bits.is_some());
        if is_marker && !self.is_replicator && transaction.is_none() && role_of(block.bytes()).is_none() {
            // A forged marker could acknowledge the messages of any subscription in another cluster.
            return Err(PublishRefusal::Marker);
        }
        if metadata.replicated_from.is_some()
            && !self.is_replicator
            && (ReplicationHeader::of(&block).is_some_and(|header| header.source.is_some())
                || source_property::original(&block).is_some())
        {
            // Deduplication would take the real copies for duplicates.
            return Err(PublishRefusal::SourcePosition);
        }
        if self.encryption_required && !metadata.encrypted && !is_marker {
            return Err(PublishRefusal::NotEncrypted);
        }
        // Dispatch goes by the count in the metadata, so limits must hold for it too, whatever the header says.
        let counted = messages.max(metadata.messages());
        if messages == 0 || counted > MAX_BATCH_MESSAGES {
            return Err(PublishRefusal::MessageCount);
        }
        // Clients size chunks by the payload alone, so a chunk with its metadata may exceed the maximum. The frame size
        // limit still bounds it.
        if !is_chunk && block.bytes().len() > self.max_block_bytes {
            return Err(PublishRefusal::TooLarge);
        }
        let deliver_at_ms = metadata.deliver_at_time_ms.map_or(0, |at_ms| at_ms.max(0) as u64);
        let (block, payload_crc) = match transaction {
            Some(id) if role_of(block.bytes()) != Some(Role::Message(id)) => {
                let named = in_transaction(&block, id).and_then(|named| named.verify().ok().map(|crc| (named, crc)));
                named.ok_or(PublishRefusal::TransactionMetadata)?
            }
            // Topics trust the stored metadata. A forged marker would end another client's transaction, and a forged
            // message would reopen one.
            None if names_transaction && role_of(block.bytes()).is_some() => {
                return Err(PublishRefusal::UnannouncedTransaction);
            }
            Some(_) | None => (block, payload_crc),
        };
        Ok(ValidPublish(Publish {
            sequence_id,
            highest_sequence_id: highest_sequence_id.filter(|highest| *highest >= sequence_id),
            messages: counted,
            payload: block.into_bytes(),
            payload_crc,
            is_chunk,
            transaction,
            sequencing: Default::default(),
            times: None,
            deliver_at_ms,
        }))
    }

    /// Posts a publish to the topic and charges it to the rate limits. Returns how long the client must wait before it
    /// sends more.
    ///
    /// Its outcome arrives in order in the outbox: a `Receipt`, a `SendError`, or the `CloseProducer`.
    #[inline]
    pub fn send(&self, publish: ValidPublish) -> Duration {
        let wait = self.handle.debt.charge(publish.messages, publish.payload.len());
        // After a revocation `Outgoing::CloseProducer` follows, and further publishes would delay it.
        if !self.grant.is_revoked() {
            self.handle.send(publish.0);
        }
        wait
    }

    /// Answers a message to a non-persistent topic in order, with a receipt that names no entry, and drops it.
    pub fn drop_message(&self, publish: DroppedPublish) {
        if !self.grant.is_revoked() {
            self.handle.drop_message(publish);
        }
    }

    /// What the producer owes to its rate limits. A new one has the debt that they have already.
    #[inline]
    pub fn debt(&self) -> &Arc<Debt> {
        &self.handle.debt
    }

    /// See [`Endpoint::is_closed`](topics::Endpoint::is_closed).
    #[inline]
    pub fn is_closed(&self) -> bool {
        self.handle.endpoint.is_closed()
    }

    /// The mailbox of the topic's shard, for [`Broker::shard_with`].
    pub fn mailbox(&self) -> &Mailbox {
        &self.handle.mailbox
    }

    /// Asks the topic for a `CloseProducer`, which follows the outcomes of the pending publishes. The name is free then.
    pub fn request_close(&mut self) {
        self.handle.request_close();
    }

    /// Returns when every pending publish has been answered and the producer's name is free.
    pub async fn close(self) {
        drop(self.grant);
        self.handle.close().await;
    }
}

impl ValidPublish {
    /// Announces the timestamps of the records, for the topic's time index. They must include all that readers see.
    #[must_use]
    #[inline]
    pub fn with_times(mut self, times: TimeRange) -> Self {
        self.0.times = Some(times);
        self
    }

    /// Copies the payload out of the buffer that it shares with others, for a publish that may wait for long.
    #[must_use]
    pub fn unpinned(self) -> Self {
        Self(Publish { payload: unpinned(self.0.payload), ..self.0 })
    }
}

impl Deref for ValidPublish {
    type Target = Publish;

    #[inline]
    fn deref(&self) -> &Publish {
        &self.0
    }
}
