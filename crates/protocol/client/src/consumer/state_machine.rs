//! The state machine of a consumer of one topic or partition: message delivery, permits, acknowledgements and the
//! position to resume from. This module does no I/O. A permit allows the server to send one more message.
//!
//! An `epoch` numbers the driver's attempts to subscribe, so that events from an earlier connection are ignored. The
//! *consumer epoch* is a different counter, which belongs to the protocol and counts redelivery requests.
//!
//! **Invariant:** permits granted minus messages received never exceeds the receiver queue size.
//!
//! **Invariant:** after a reconnection, acknowledgements are sent before permits, so that acknowledged messages are not
//! redelivered.

use std::cmp::Ordering;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;
use pulsar_proto::MessageId as Id;
use pulsar_proto::PayloadBlock;
use pulsar_proto::batch::BatchReader;
use pulsar_proto::compression::{DecompressError, decompress};
use pulsar_proto::message_metadata::MetadataPeek;
use pulsar_proto::proto::command_ack::ValidationError;
use pulsar_proto::proto::{CommandMessage, CompressionType, KeyValue, MessageIdData, MessageMetadata};
use tokio::time::Instant;

use super::acks::{AckCommand, Acks, BitSet, Grouping};
use super::chunks::{Chunk, ChunkOutcome, Chunks};
use super::demand::Demand;
use super::{Acknowledged, OnEncrypted};
use crate::error::ReceiveError;
use crate::memory::{Lease, MemoryAccount};
use crate::message::{Encryption, EntryInfo, Message, MessageId, Native};

/// The settings of one partition's consumer. They do not change while it is open.
#[derive(Debug, Clone)]
pub(super) struct PartitionConfig {
    pub(super) topic: Arc<str>,
    /// The index of this topic or partition in the consumer's list.
    pub(super) part: u32,
    /// The maximum number of messages in flight or buffered. At least 1.
    pub(super) receiver_queue: u32,
    /// Whether the receiver queue is filled only once the application has asked for a message.
    pub(super) defers_prefetch: bool,
    pub(super) grouping: Grouping,
    pub(super) redelivery_delay: Duration,
    /// Whether the subscription is shared, so that entries may go to other consumers after a reconnection.
    pub(super) is_shared: bool,
    /// The maximum size of a payload after reassembling chunks and decompressing.
    pub(super) max_message_bytes: usize,
    pub(super) on_encrypted: OnEncrypted,
    /// The account that pays for reassembled and decompressed payloads, if the client has a memory limit.
    pub(super) memory: Option<MemoryAccount>,
    /// If set, permits are granted on demand instead of keeping the receiver queue filled.
    pub(super) demand: Option<Demand>,
}

/// The start position of a non-durable consumer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Start {
    pub(crate) id: Id,
    /// Whether the message `id` itself is delivered.
    pub(crate) inclusive: bool,
}

impl Start {
    /// Returns whether the start position is after `message`, which must then be skipped.
    fn is_after(self, message: Id) -> bool {
        // The start is "latest", so every message that arrives is new.
        if self.id.ledger_id == i64::MAX {
            return false;
        }
        let entry = (message.ledger_id, message.entry_id).cmp(&(self.id.ledger_id, self.id.entry_id));
        // Without a batch index, the start id refers to the whole entry.
        let within_batch = match self.id.batch_index < 0 {
            true => Ordering::Equal,
            false => message.batch_index.cmp(&self.id.batch_index),
        };
        match entry.then(within_batch) {
            Ordering::Less => true,
            Ordering::Equal => !self.inclusive,
            Ordering::Greater => false,
        }
    }
}

/// An action for the driver. Effects must be performed in order.
#[derive(Debug, PartialEq)]
pub(super) enum Effect {
    /// Grant the server this many more permits.
    Flow {
        permits: u32,
    },
    Ack(AckCommand),
    /// Acknowledge a corrupt entry and report the validation error.
    Discard {
        id: MessageIdData,
        why: ValidationError,
    },
    /// Request redelivery of these messages, or of all unacknowledged messages if the list is empty.
    Redeliver(Vec<MessageIdData>),
    /// Wake the receivers, because a message or an error is available.
    Arrived,
    /// Call [`ConsumerStateMachine::on_time`] no later than this time.
    WakeAt(Instant),
    /// The connection is lost: subscribe again, or stop if the consumer is closed.
    Reconnect,
}

#[derive(Debug)]
enum ConnectionState {
    Down,
    Up { epoch: u64 },
    Closed(ReceiveError),
}

/// Decides what one partition's consumer delivers to the application and sends to the server.
pub(super) struct ConsumerStateMachine {
    config: PartitionConfig,
    connection: ConnectionState,
    /// The received entries that have not been decoded yet, oldest first.
    queue: VecDeque<(CommandMessage, PayloadBlock)>,
    /// Increased with each connection, and whenever another consumer of a failover subscription takes over.
    turn: u64,
    /// How many entries at the front of `queue` were received in an earlier turn.
    stale_entries: usize,
    current: Option<CurrentBatch>,
    last_entry: Id,
    /// The number of consumed messages whose permits have not yet been returned to the server.
    unreturned_permits: u32,
    /// Whether the first permits still wait for the application; see [`PartitionConfig::defers_prefetch`].
    withholds_permits: bool,
    acks: Acks,
    chunks: Chunks,
    /// The memory for the incomplete messages in `chunks`, and for the entry that is being unpacked.
    unpacking: Option<Lease>,
    /// The negatively acknowledged entries, each with the time at which to request its redelivery. The delay is
    /// constant, so the queue is sorted by time.
    nacks: VecDeque<(Instant, Id)>,
    /// The consumer epoch: the number of times redelivery of all messages was requested. The server tags each message
    /// with the latest value that it has received.
    consumer_epoch: u64,
    /// The position to resume from. Set only for readers and other non-durable consumers.
    start: Option<Start>,
    /// Whether a seek is under way. Nothing is delivered until its outcome is known.
    is_seeking: bool,
    /// The number of cluster migrations that the consumer has followed.
    migrations: u32,
    /// The earliest wake-up already requested from the driver.
    wake_at: Option<Instant>,
}

/// A batch whose messages are being delivered.
struct CurrentBatch {
    entry: Arc<EntryInfo>,
    id: Id,
    /// The number of messages in the batch.
    size: u32,
    next_index: u32,
    messages: BatchReader,
    first_sequence_id: u64,
    schema_version: Option<i64>,
    /// The value of `ConsumerStateMachine::migrations`.
    migrations: u32,
    /// The server's bit set of unacknowledged messages; empty means all of them. Only these messages used up permits.
    ack_set: Vec<i64>,
    /// The number of permits used up by the messages that are not yet delivered.
    permits_left: u32,
    /// The unacknowledged messages of the batch, if it was negatively acknowledged during delivery. They are still
    /// delivered now, because otherwise they would arrive after later messages.
    nacked: Option<BitSet>,
}

impl ConsumerStateMachine {
    pub(super) fn new(config: PartitionConfig, start: Option<Start>) -> Self {
        let acks = Acks::new(config.grouping);
        let chunks = Chunks::new(config.max_message_bytes);
        let withholds_permits = config.defers_prefetch && config.demand.is_none();
        ConsumerStateMachine {
            config,
            connection: ConnectionState::Down,
            queue: VecDeque::new(),
            turn: 0,
            stale_entries: 0,
            current: None,
            last_entry: Id::EARLIEST,
            unreturned_permits: 0,
            withholds_permits,
            acks,
            chunks,
            unpacking: None,
            nacks: VecDeque::new(),
            consumer_epoch: 0,
            start,
            is_seeking: false,
            migrations: 0,
            wake_at: None,
        }
    }

    /// Handles a successful subscription on a new connection. Undelivered messages will be sent again, and the server
    /// holds no permits. `sent_consumer_epoch` is the value of [`consumer_epoch`](Self::consumer_epoch()) when
    /// SUBSCRIBE was sent.
    pub(super) fn connected(&mut self, epoch: u64, sent_consumer_epoch: Option<u64>, out: &mut Vec<Effect>) {
        if self.is_closed() {
            return;
        }
        self.connection = ConnectionState::Up { epoch };
        self.turn += 1;
        self.drop_queue();
        if self.config.is_shared {
            self.acks.forget_batches();
        }
        self.send_acks(out);
        if sent_consumer_epoch != self.consumer_epoch() {
            // Redelivery of all messages was requested while subscribing. The server must learn the new consumer epoch,
            // or all its messages would be dropped as stale.
            out.push(Effect::Redeliver(Vec::new()));
        }
        match &mut self.config.demand {
            Some(demand) => {
                demand.reset();
                // A waiting receiver asks again, which grants the first permit.
                out.push(Effect::Arrived);
            }
            None if self.withholds_permits => {}
            None => out.push(Effect::Flow { permits: self.config.receiver_queue }),
        }
    }

    /// Handles the news that another consumer of a failover subscription is the active one. That consumer gets all that is
    /// unacknowledged, so the entries so far stay out of date even if this one becomes active again.
    pub(super) fn deactivated(&mut self, epoch: u64) {
        if self.is_up(epoch) {
            self.turn += 1;
            self.stale_entries = self.queue.len();
        }
    }

    pub(super) fn disconnected(&mut self, epoch: u64, out: &mut Vec<Effect>) {
        if self.is_up(epoch) {
            self.connection = ConnectionState::Down;
            out.push(Effect::Reconnect);
        }
    }

    /// Forgets everything about the messages so far, because the next connection is to another cluster, where their ids
    /// mean other messages. Brokers send a consumer on when it has no backlog, so a reader continues at the beginning.
    pub(super) fn migrate(&mut self) {
        self.migrations += 1;
        self.forget_messages();
        if let Some(start) = self.start.as_mut().filter(|start| start.id != Id::LATEST) {
            *start = Start { id: Id::EARLIEST, inclusive: false };
        }
    }

    pub(super) fn migrations(&self) -> u32 {
        self.migrations
    }

    /// Stops delivery, and sends the acknowledgements that must not arrive after the seek.
    pub(super) fn begin_seek(&mut self, out: &mut Vec<Effect>) {
        self.is_seeking = true;
        self.send_acks(out);
    }

    pub(super) fn is_seeking(&self) -> bool {
        self.is_seeking
    }

    /// Resumes after a seek. `moved_to` is the new position, or `None` if the seek failed.
    pub(super) fn end_seek(&mut self, moved_to: Option<Start>, out: &mut Vec<Effect>) {
        self.is_seeking = false;
        if moved_to.is_some() && !self.is_closed() {
            self.forget_messages();
            self.start = self.start.and(moved_to);
            self.connection = ConnectionState::Down;
        }
        out.extend([Effect::Arrived, Effect::Reconnect]);
    }

    fn forget_messages(&mut self) {
        self.drop_queue();
        self.acks = Acks::new(self.config.grouping);
        self.chunks = Chunks::new(self.config.max_message_bytes);
        self.nacks.clear();
    }

    /// Returns whether the consumer has ended because its topic no longer exists.
    pub(super) fn is_deleted(&self) -> bool {
        matches!(&self.connection, ConnectionState::Closed(ReceiveError::Ended(why)) if why.is_topic_not_found())
    }

    /// Discards all undelivered messages and returns their number.
    fn drop_queue(&mut self) -> u32 {
        self.chunks.restart();
        self.unpacking = None;
        self.stale_entries = 0;
        let waiting =
            self.queue.drain(..).map(|(message, block)| permits(&message, &block)).fold(0, u32::saturating_add);
        let unpacked = self.current.take().map_or(0, |current| current.permits_left);
        self.unreturned_permits = 0;
        waiting.saturating_add(unpacked)
    }

    pub(super) fn is_connected(&self) -> bool {
        matches!(self.connection, ConnectionState::Up { .. })
    }

    /// Returns the number of the current turn, if there is a connection.
    pub(super) fn turn(&self) -> Option<u64> {
        match self.connection {
            ConnectionState::Up { .. } => Some(self.turn),
            ConnectionState::Down | ConnectionState::Closed(_) => None,
        }
    }

    pub(super) fn is_closed(&self) -> bool {
        matches!(self.connection, ConnectionState::Closed(_))
    }

    fn is_up(&self, epoch: u64) -> bool {
        matches!(self.connection, ConnectionState::Up { epoch: up } if up == epoch)
    }

    /// Returns the start position for SUBSCRIBE (non-durable consumers only). The server starts at that entry, and the
    /// client skips any messages before the exact position.
    pub(super) fn start(&self) -> Option<MessageIdData> {
        self.start.map(|start| start.id.into())
    }

    /// Returns the consumer epoch to send with a subscription or redelivery request. Shared subscriptions have none:
    /// they do not guarantee order, so an in-flight message is as good as a redelivered one.
    pub(super) fn consumer_epoch(&self) -> Option<u64> {
        (!self.config.is_shared).then_some(self.consumer_epoch)
    }

    pub(super) fn message(&mut self, epoch: u64, message: CommandMessage, block: PayloadBlock, out: &mut Vec<Effect>) {
        if !self.is_up(epoch) {
            return;
        }
        if let Some(demand) = &mut self.config.demand {
            demand.received(permits(&message, &block), block.bytes().len());
            out.push(Effect::Arrived);
        }
        // Drop a message that was in flight when redelivery of all messages was requested. It will arrive again in the
        // correct order.
        if message.consumer_epoch.is_some_and(|message_epoch| Some(message_epoch) < self.consumer_epoch()) {
            self.return_permits(permits(&message, &block), out);
        } else {
            self.queue.push_back((message, block));
            out.push(Effect::Arrived);
        }
    }

    /// Returns the next message, if one is available.
    pub(super) fn next(&mut self, out: &mut Vec<Effect>) -> Option<Result<Message, ReceiveError>> {
        if self.is_seeking && !self.is_closed() {
            return None;
        }
        loop {
            if let Some(received) = self.next_in_batch(out) {
                return Some(received);
            }
            if let (Some(memory), Some(bytes)) = (&self.config.memory, self.missing_memory()) {
                Lease::merge(&mut self.unpacking, memory.try_acquire(bytes)?);
            }
            let Some((message, block)) = self.queue.pop_front() else {
                if std::mem::take(&mut self.withholds_permits) && self.is_connected() {
                    out.push(Effect::Flow { permits: self.config.receiver_queue });
                }
                if self.is_connected()
                    && let Some(permits) = self.config.demand.as_mut().and_then(Demand::top_up)
                {
                    out.push(Effect::Flow { permits });
                }
                return match &self.connection {
                    ConnectionState::Closed(why) => Some(Err(why.clone())),
                    ConnectionState::Down | ConnectionState::Up { .. } => None,
                };
            };
            let id = Id::from(&message.message_id);
            self.last_entry = id;
            let count = permits(&message, &block);
            let decoded = self.decode_entry(message, count, block, out);
            self.stale_entries = self.stale_entries.saturating_sub(1);
            if let Some(lease) = &mut self.unpacking {
                drop(lease.split_off(self.chunks.held_bytes()));
            }
            match decoded {
                Ok(DecodedEntry::Batch(current)) => self.current = Some(current),
                Ok(DecodedEntry::Single(_)) if self.start.is_some_and(|start| start.is_after(id)) => {
                    self.return_permits(count.max(1), out)
                }
                Ok(DecodedEntry::Single(message)) => {
                    if count > 1 {
                        // An encrypted batch is delivered as one message.
                        self.return_permits(count - 1, out);
                    }
                    self.record_delivery(message.id.id, out);
                    return Some(Ok(message));
                }
                Ok(DecodedEntry::Chunk) => self.return_permits(1, out),
                Ok(DecodedEntry::Undecryptable) => {
                    self.discard(id, ValidationError::DecryptionError, String::new(), count, out);
                }
                Err(Unreadable::Corrupt(why, reason)) => {
                    return Some(Err(self.discard(id, why, reason, count, out)));
                }
                Err(Unreadable::Unsupported(reason)) => {
                    self.return_permits(count, out);
                    return Some(Err(ReceiveError::Unreadable { topic: self.config.topic.clone(), id, reason }));
                }
            }
        }
    }

    /// Appends the next message and the rest of its batch to `messages`.
    pub(super) fn next_entry(
        &mut self,
        messages: &mut Vec<Message>,
        out: &mut Vec<Effect>,
    ) -> Option<Result<(), ReceiveError>> {
        let mut received = self.next(out)?;
        loop {
            match received {
                Ok(message) => messages.push(message),
                Err(error) => return Some(Err(error)),
            }
            let Some(next) = self.next_in_batch(out) else { return Some(Ok(())) };
            received = next;
        }
    }

    /// Returns the next message of the batch that is being delivered.
    #[inline]
    fn next_in_batch(&mut self, out: &mut Vec<Effect>) -> Option<Result<Message, ReceiveError>> {
        loop {
            let current = self.current.as_mut()?;
            match unpack(current, &self.acks, self.start, &self.config) {
                Unpacked::Message(message) => {
                    if current.next_index == current.size {
                        self.current = None;
                    }
                    self.record_delivery(message.id.id, out);
                    return Some(Ok(message));
                }
                Unpacked::Skip { permits } => self.return_permits(permits, out),
                Unpacked::Done => self.current = None,
                Unpacked::Corrupt(reason) => {
                    let (id, rest) = (current.id, current.permits_left);
                    self.current = None;
                    return Some(Err(self.discard(id, ValidationError::BatchDeSerializeError, reason, rest, out)));
                }
            }
        }
    }

    /// Returns the memory that the next entry needs before it can be unpacked, if the client has a memory limit.
    pub(super) fn missing_memory(&self) -> Option<usize> {
        self.config.memory.as_ref()?;
        let (_, block) = self.queue.front()?;
        let peek = MetadataPeek::parse(block.metadata().ok()?).ok()?;
        let chunk = peek.chunk_id.zip(peek.num_chunks_from_msg).filter(|(_, count)| peek.uuid.is_some() && *count > 1);
        let is_last = chunk.is_none_or(|(index, count)| index == count - 1);
        let unpacked = peek.uncompressed_size_bytes as usize;
        let is_unpacked = is_last && !peek.encrypted && peek.compression != CompressionType::None;
        let bytes = chunk.map_or(0, |_| block.bytes().len())
            + if is_unpacked && unpacked <= self.config.max_message_bytes { unpacked } else { 0 };
        (bytes > 0).then_some(bytes)
    }

    /// Returns the entry that was unpacked last, even if it held no message to deliver.
    pub(super) fn last_entry(&self) -> Id {
        self.last_entry
    }

    /// Returns whether some messages of a batch are delivered and others are not.
    pub(super) fn is_within_batch(&self) -> bool {
        self.current.is_some()
    }

    fn record_delivery(&mut self, id: Id, out: &mut Vec<Effect>) {
        if let Some(start) = &mut self.start {
            *start = Start { id, inclusive: false };
        }
        self.return_permits(1, out);
    }

    fn return_permits(&mut self, messages: u32, out: &mut Vec<Effect>) {
        if self.config.demand.is_some() {
            return;
        }
        self.unreturned_permits = self.unreturned_permits.saturating_add(messages);
        // Permits are returned half a queue at a time, which keeps the queue filled while sending few FLOW commands.
        if self.unreturned_permits >= self.config.receiver_queue.div_ceil(2) && self.is_connected() {
            out.push(Effect::Flow { permits: std::mem::take(&mut self.unreturned_permits) });
        }
    }

    /// Discards a corrupt entry and reports the reason to the server, so that the entry is neither redelivered nor lost
    /// silently.
    fn discard(
        &mut self,
        id: Id,
        why: ValidationError,
        reason: String,
        messages: u32,
        out: &mut Vec<Effect>,
    ) -> ReceiveError {
        self.acks.forget((id.ledger_id, id.entry_id));
        out.push(Effect::Discard { id: Id { batch_index: -1, ..id }.into(), why });
        self.return_permits(messages, out);
        ReceiveError::Unreadable { topic: self.config.topic.clone(), id, reason }
    }

    fn decode_entry(
        &mut self,
        message: CommandMessage,
        permits: u32,
        block: PayloadBlock,
        out: &mut Vec<Effect>,
    ) -> Result<DecodedEntry, Unreadable> {
        let id = Id::from(&message.message_id);
        let deserialize = |reason: String| Unreadable::Corrupt(ValidationError::BatchDeSerializeError, reason);
        block.verify().map_err(|error| Unreadable::Corrupt(ValidationError::ChecksumMismatch, error.to_string()))?;
        let bytes = block.metadata().map_err(|error| deserialize(error.to_string()))?;
        let peek = MetadataPeek::parse(bytes).map_err(|error| deserialize(error.to_string()))?;
        match (peek.encrypted, self.config.on_encrypted) {
            (true, OnEncrypted::Fail) => {
                return Err(Unreadable::Unsupported("it is encrypted, which this client cannot read yet".to_owned()));
            }
            (true, OnEncrypted::Discard) => return Ok(DecodedEntry::Undecryptable),
            (true, OnEncrypted::Deliver) | (false, _) => {}
        }
        let limit = self.config.max_message_bytes;
        let mut is_copy = false;
        let mut payload = block.payload().map_err(|error| deserialize(error.to_string()))?;
        if let (Some(uuid), Some(index), Some(count)) = (peek.uuid, peek.chunk_id, peek.num_chunks_from_msg)
            && count > 1
        {
            // Incomplete messages wait for further entries, so their total over all partitions needs a limit too.
            if self.config.memory.as_ref().is_some_and(|memory| memory.working_bytes() > 2 * limit) {
                self.chunks.restart();
                return Err(Unreadable::Unsupported("incomplete chunked messages use too much memory".to_owned()));
            }
            is_copy = true;
            let mut copies = Vec::new();
            let joined = self.chunks.add(Chunk { uuid, index, count, id }, &payload, &mut copies);
            if !copies.is_empty() {
                out.push(Effect::Ack(AckCommand::Individual(copies.into_iter().map(MessageIdData::from).collect())));
            }
            payload = match joined {
                ChunkOutcome::Whole(payload) => payload,
                ChunkOutcome::More | ChunkOutcome::OutOfOrder => return Ok(DecodedEntry::Chunk),
                ChunkOutcome::Evicted => {
                    return Err(Unreadable::Unsupported(
                        "too many other chunked messages lie between its chunks".into(),
                    ));
                }
                ChunkOutcome::TooLarge => {
                    return Err(Unreadable::Unsupported(format!("its chunks together are larger than {limit} bytes")));
                }
            };
        }
        if peek.compression != CompressionType::None && !peek.encrypted {
            is_copy = true;
            let unpacked = decompress(peek.compression, &payload, peek.uncompressed_size_bytes as usize, limit);
            payload = unpacked.map_err(|error| match error {
                // The limit is this client's own, so the entry must stay available to others.
                DecompressError::TooLarge { .. } => Unreadable::Unsupported(error.to_string()),
                _ => Unreadable::Corrupt(ValidationError::DecompressionError, error.to_string()),
            })?;
        }
        if is_copy && let Some(lease) = &mut self.unpacking {
            payload = lease.split_off(self.chunks.held_bytes()).attach(payload);
        }
        let encryption = peek.encrypted.then(|| encryption(bytes)).transpose();
        let native = if peek.is_batch() { None } else { Native::find(bytes, peek.replicated_from.is_some()) };
        let entry = Arc::new(EntryInfo {
            topic: self.config.topic.clone(),
            producer_name: peek.producer_name.to_owned(),
            publish_time_ms: peek.publish_time_ms,
            redelivery_count: message.redelivery_count(),
            connection: self.turn().filter(|_| self.stale_entries == 0).unwrap_or(u64::MAX),
            encryption: encryption.map_err(|error| deserialize(error.to_string()))?,
            deliver_at_ms: peek.deliver_at_time_ms.and_then(|unix_ms| u64::try_from(unix_ms).ok()),
            native: native.map(Box::new),
        });
        if peek.is_batch() && !peek.encrypted {
            let size = peek.messages();
            // The count comes from an untrusted producer, and the state kept for a batch grows with it.
            if payload.len() / SMALLEST_RECORD_BYTES < size as usize {
                return Err(deserialize(format!("a batch of {} bytes cannot hold {size} messages", payload.len())));
            }
            self.acks.begin_batch(id, size, &message.ack_set);
            return Ok(DecodedEntry::Batch(CurrentBatch {
                entry,
                id,
                size,
                next_index: 0,
                messages: BatchReader::new(payload, size),
                first_sequence_id: peek.sequence_id,
                schema_version: schema_version(peek.schema_version),
                migrations: self.migrations,
                ack_set: message.ack_set,
                permits_left: permits,
                nacked: None,
            }));
        }
        let metadata = MessageMetadata::decode(bytes).map_err(|error| deserialize(error.to_string()))?;
        Ok(DecodedEntry::Single(Message {
            entry,
            id: MessageId { id, batch_size: 0, part: self.config.part, migrations: self.migrations },
            payload,
            key_is_base64: metadata.partition_key_b64_encoded(),
            event_time_ms: metadata.event_time(),
            is_null: metadata.null_value(),
            schema_version: schema_version(metadata.schema_version.as_deref()),
            key: metadata.partition_key,
            ordering_key: metadata.ordering_key,
            properties: pairs(metadata.properties),
            sequence_id: metadata.sequence_id,
        }))
    }

    /// Acknowledges one message with the next group.
    pub(super) fn acknowledge(&mut self, id: MessageId, now: impl FnOnce() -> Instant, out: &mut Vec<Effect>) {
        if self.record_ack(id, now) {
            self.group_acks(out);
        }
    }

    /// Records an acknowledgement and returns whether there is something to send to the server.
    fn record_ack(&mut self, id: MessageId, now: impl FnOnce() -> Instant) -> bool {
        if self.is_foreign(id) {
            return false;
        }
        let chunks = self.chunks.take((id.id.ledger_id, id.id.entry_id));
        let chunked = !chunks.is_empty();
        self.acks.whole_entries(chunks);
        self.acks.individual(id.id, id.batch_size, now) || chunked
    }

    /// Returns whether a message came from the cluster that the consumer has left. That cluster had no backlog, so
    /// nothing is to be done about the message.
    fn is_foreign(&self, id: MessageId) -> bool {
        id.migrations != self.migrations
    }

    /// Returns the ids with which a transaction acknowledges a message, or `None` if they cannot be sent.
    pub(super) fn acknowledge_in_transaction(&mut self, id: MessageId) -> Option<Vec<MessageIdData>> {
        if !self.is_connected() || self.is_foreign(id) {
            return None;
        }
        let chunks = self.chunks.take((id.id.ledger_id, id.id.entry_id)).into_iter().map(MessageIdData::from);
        Some(chunks.chain([self.acks.in_transaction(id.id, id.batch_size)]).collect())
    }

    /// Acknowledges one message for a caller that waits for confirmation. Returns all pending acknowledgements, which
    /// the driver must send as requests. Returns `None` if there is no connection, in which case they stay pending.
    pub(super) fn acknowledge_now(
        &mut self,
        id: MessageId,
        now: impl FnOnce() -> Instant,
    ) -> Option<(Acknowledged, Vec<AckCommand>)> {
        let owed = self.record_ack(id, now);
        self.take_acks(if owed { Acknowledged::Stored } else { Acknowledged::WithItsBatch })
    }

    /// Like [`acknowledge_now`](Self::acknowledge_now), but acknowledges everything up to and including the message.
    pub(super) fn acknowledge_cumulative_now(
        &mut self,
        id: MessageId,
        now: impl FnOnce() -> Instant,
    ) -> Option<(Acknowledged, Vec<AckCommand>)> {
        if self.is_foreign(id) {
            return self.take_acks(Acknowledged::WithItsBatch);
        }
        self.chunks.forget_through((id.id.ledger_id, id.id.entry_id));
        self.acks.cumulative(id.id, id.batch_size, now);
        let in_part = id.batch_size > 0 && !self.config.grouping.batch_index;
        let is_last = u32::try_from(id.id.batch_index).is_ok_and(|index| index + 1 == id.batch_size);
        self.take_acks(if in_part && !is_last { Acknowledged::WithItsBatch } else { Acknowledged::Stored })
    }

    /// Acknowledges everything up to and including a message with the next group.
    pub(super) fn acknowledge_cumulative(
        &mut self,
        id: MessageId,
        now: impl FnOnce() -> Instant,
        out: &mut Vec<Effect>,
    ) {
        if self.is_foreign(id) {
            return;
        }
        self.chunks.forget_through((id.id.ledger_id, id.id.entry_id));
        if self.acks.cumulative(id.id, id.batch_size, now) {
            self.group_acks(out);
        }
    }

    fn group_acks(&mut self, out: &mut Vec<Effect>) {
        if self.acks.is_group_full() && self.is_connected() {
            self.send_acks(out);
        } else if let Some(due) = self.acks.due() {
            self.wake_by(due, out);
        }
    }

    /// Sends all pending acknowledgements now. Without a connection they stay pending.
    pub(super) fn send_acks(&mut self, out: &mut Vec<Effect>) {
        let mut commands = Vec::new();
        if self.is_connected() {
            self.acks.take(&mut commands);
        }
        out.extend(commands.into_iter().map(Effect::Ack));
    }

    fn take_acks(&mut self, outcome: Acknowledged) -> Option<(Acknowledged, Vec<AckCommand>)> {
        if !self.is_connected() {
            return None;
        }
        let mut commands = Vec::new();
        self.acks.take(&mut commands);
        Some((outcome, commands))
    }

    /// Negatively acknowledges a message and its whole batch. The server redelivers the entry after the redelivery
    /// delay.
    pub(super) fn negative_acknowledge(&mut self, id: MessageId, now: Instant, out: &mut Vec<Effect>) {
        let entry = Id { batch_index: -1, ..id.id };
        if self.is_foreign(id) || self.nacks.iter().any(|(_, waiting)| *waiting == entry) {
            return;
        }
        let unacked = self.acks.forget((entry.ledger_id, entry.entry_id));
        if let Some(current) = &mut self.current
            && current.id == entry
        {
            current.nacked = current.nacked.take().or(unacked);
        }
        let at = now + self.config.redelivery_delay;
        let chunks = self.chunks.take((entry.ledger_id, entry.entry_id));
        self.nacks.extend(chunks.into_iter().chain([entry]).map(|entry| (at, entry)));
        self.wake_by(at, out);
    }

    /// Requests immediate redelivery of all unacknowledged messages.
    pub(super) fn redeliver_all(&mut self, out: &mut Vec<Effect>) {
        let owed = self.unreturned_permits;
        let dropped = self.drop_queue();
        self.consumer_epoch += 1;
        self.acks.forget_batches();
        self.nacks.clear();
        if self.is_connected() {
            self.send_acks(out);
            out.push(Effect::Redeliver(Vec::new()));
            let permits = owed.saturating_add(dropped);
            if permits > 0 && self.config.demand.is_none() {
                out.push(Effect::Flow { permits });
            }
        }
    }

    /// Sends the acknowledgements and redelivery requests that are due.
    pub(super) fn on_time(&mut self, now: Instant, out: &mut Vec<Effect>) {
        self.wake_at = None;
        if !self.is_connected() {
            // Acknowledgements wait for the next connection. Negatively acknowledged messages are redelivered after a
            // reconnection anyway.
            self.nacks.clear();
            return;
        }
        match self.acks.due() {
            Some(due) if due <= now => self.send_acks(out),
            Some(due) => self.wake_by(due, out),
            None => {}
        }
        let mut again = Vec::new();
        while let Some((_, id)) = self.nacks.pop_front_if(|(at, _)| *at <= now) {
            again.push(id.into());
        }
        if !again.is_empty() {
            out.push(Effect::Redeliver(again));
        }
        if let Some((at, _)) = self.nacks.front().copied() {
            self.wake_by(at, out);
        }
    }

    fn wake_by(&mut self, at: Instant, out: &mut Vec<Effect>) {
        if self.wake_at.is_none_or(|known| at < known) {
            self.wake_at = Some(at);
            out.push(Effect::WakeAt(at));
        }
    }

    /// Closes the consumer. Pending acknowledgements are sent, and buffered messages are discarded.
    pub(super) fn close(&mut self, why: ReceiveError, out: &mut Vec<Effect>) {
        if !self.is_closed() {
            self.send_acks(out);
            self.drop_queue();
            self.connection = ConnectionState::Closed(why);
            out.extend([Effect::Arrived, Effect::Reconnect]);
        }
    }
}

enum DecodedEntry {
    Single(Message),
    Batch(CurrentBatch),
    /// A chunk that does not complete its message.
    Chunk,
    /// An encrypted entry that the application wants discarded.
    Undecryptable,
}

/// The reason why an entry cannot be delivered.
enum Unreadable {
    /// The entry is corrupt, and no client will ever be able to read it.
    Corrupt(ValidationError, String),
    /// This client cannot read the entry but another one might, so it stays unacknowledged.
    Unsupported(String),
}

/// The result of taking the next message from a batch.
enum Unpacked {
    Message(Message),
    /// A message that must not be delivered, with the number of permits that it used up.
    Skip {
        permits: u32,
    },
    Done,
    Corrupt(String),
}

fn unpack(current: &mut CurrentBatch, acks: &Acks, start: Option<Start>, config: &PartitionConfig) -> Unpacked {
    let batched = match current.messages.next() {
        None => return Unpacked::Done,
        Some(Err(error)) => return Unpacked::Corrupt(error.to_string()),
        Some(Ok(batched)) => batched,
    };
    let index = current.next_index;
    current.next_index += 1;
    let id = Id { batch_index: index as i32, ..current.id };
    let before_start = start.is_some_and(|start| start.is_after(id));
    let entry = (id.ledger_id, id.entry_id);
    let in_set = |word: &i64| word & (1 << (index % 64)) != 0;
    let was_sent = current.ack_set.is_empty() || current.ack_set.get((index / 64) as usize).is_some_and(in_set);
    let permits = u32::from(was_sent);
    current.permits_left = current.permits_left.saturating_sub(permits);
    let is_unacked = match &current.nacked {
        Some(unacked) => unacked.contains(index),
        None => acks.is_unacked(entry, index),
    };
    if before_start || batched.metadata.compacted_out() || !is_unacked {
        return Unpacked::Skip { permits };
    }
    let metadata = batched.metadata;
    Unpacked::Message(Message {
        entry: current.entry.clone(),
        id: MessageId { id, batch_size: current.size, part: config.part, migrations: current.migrations },
        payload: batched.body,
        key_is_base64: metadata.partition_key_b64_encoded(),
        event_time_ms: metadata.event_time(),
        is_null: metadata.null_value(),
        schema_version: current.schema_version,
        sequence_id: metadata.sequence_id.unwrap_or(current.first_sequence_id + u64::from(index)),
        key: metadata.partition_key,
        ordering_key: metadata.ordering_key,
        properties: pairs(metadata.properties),
    })
}

fn encryption(metadata: &[u8]) -> Result<Box<Encryption>, prost::DecodeError> {
    let metadata = MessageMetadata::decode(metadata)?;
    Ok(Box::new(Encryption {
        compression: metadata.compression(),
        uncompressed_bytes: metadata.uncompressed_size(),
        batch_size: metadata.num_messages_in_batch,
        keys: metadata.encryption_keys,
        param: metadata.encryption_param.unwrap_or_default(),
        algorithm: metadata.encryption_algo,
    }))
}

fn schema_version(bytes: Option<&[u8]>) -> Option<i64> {
    bytes.and_then(|bytes| bytes.try_into().ok()).map(i64::from_be_bytes)
}

/// The minimum size of a batch record: the size field and the metadata of a message with an empty body.
const SMALLEST_RECORD_BYTES: usize = 4 + 2;

/// Returns the number of permits that an entry used up: its message count, excluding messages that the server knows to
/// be acknowledged.
fn permits(message: &CommandMessage, block: &PayloadBlock) -> u32 {
    if !message.ack_set.is_empty() {
        return message.ack_set.iter().map(|word| word.count_ones()).sum();
    }
    let metadata = block.metadata().ok().and_then(|bytes| MetadataPeek::parse(bytes).ok());
    metadata.map_or(1, |metadata| metadata.messages())
}

fn pairs(properties: Vec<KeyValue>) -> Vec<(String, String)> {
    properties.into_iter().map(|property| (property.key, property.value)).collect()
}

#[cfg(test)]
#[path = "state_machine_tests.rs"]
mod tests;
