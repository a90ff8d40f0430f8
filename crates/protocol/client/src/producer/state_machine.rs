//! The state machine of a producer of one topic or partition: batching, sending, resending and receipts. This module
//! does no I/O.
//!
//! An *entry* is what one SEND frame carries: a batch, a single message or a chunk of one. An `epoch` numbers the driver's attempts to
//! open the producer, so that events from an earlier connection are ignored.
//!
//! **Invariant:** messages are sent in sequence id order, and their outcomes are reported in that order, exactly once.
//! The only exception is an entry that is too large even after compression, which fails immediately and is never sent.
//!
//! **Invariant:** a message is retained until its outcome is known, and all retained messages are resent after a
//! reconnection.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use prost::Message as _;
use pulsar_proto::MessageId as Id;
use pulsar_proto::batch::BatchBuilder;
use pulsar_proto::compression::compress;
use pulsar_proto::proto::{
    CommandSend, CommandSendReceipt, CompressionType, MessageMetadata, ServerError, SingleMessageMetadata,
};
use tokio::time::Instant;

use super::block;
use crate::error::SendError;
use crate::message::{OutgoingMessage, key_values};
use crate::time::Now;

/// The limits at which a batch is sent. A message that cannot be batched is sent as its own entry, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Batching {
    /// The maximum number of messages in a batch. At least 1.
    pub max_messages: u32,
    /// The maximum size of a batch before compression.
    pub max_bytes: usize,
    /// The maximum time that a message waits for its batch to fill.
    pub max_delay: Duration,
}

impl Default for Batching {
    fn default() -> Self {
        Batching { max_messages: 1000, max_bytes: 128 << 10, max_delay: Duration::from_millis(1) }
    }
}

/// The settings of one partition's producer. They do not change while it is open.
#[derive(Debug, Clone)]
pub(super) struct PartitionConfig {
    pub(super) producer_id: u64,
    /// The partition index as it appears in message ids: -1 for a non-partitioned topic.
    pub(super) partition: i32,
    pub(super) batching: Option<Batching>,
    pub(super) compression: CompressionType,
    /// The maximum number of messages whose outcome is not yet known.
    pub(super) max_pending_messages: usize,
    pub(super) max_pending_bytes: usize,
    /// How long to wait for a receipt, or `None` for no timeout.
    pub(super) send_timeout: Option<Duration>,
    /// The size above which a message is split, or `None` if messages are never split.
    pub(super) chunk_bytes: Option<usize>,
    pub(super) one_key_per_batch: bool,
}

/// An action for the driver. Effects must be performed in order.
#[derive(Debug)]
pub(super) enum Effect<W> {
    /// Write one SEND frame to the connection of the current epoch.
    Send { head: Bytes, payload: Bytes },
    /// Report this outcome to the application.
    Done(Completion<W>),
    /// Call [`ProducerStateMachine::on_time`] no later than this time.
    WakeAt(Instant),
    /// The connection is no longer usable: reopen the producer, or stop if it is closed.
    Reconnect,
}

/// The outcome of consecutive messages that shared one entry.
#[derive(Debug)]
pub(super) struct Completion<W> {
    pub(super) first_sequence_id: u64,
    pub(super) messages: u32,
    /// The total payload size of the messages, before compression.
    pub(super) bytes: usize,
    /// The id of the entry (without a batch index), or the error.
    pub(super) outcome: Result<Id, SendError>,
    pub(super) attachments: Attachments<W>,
}

/// The waiters and tags that callers attached to the messages of an entry. They are returned with the outcome.
#[derive(Debug)]
pub(super) struct Attachments<W> {
    /// The waiters, each with the index of its message in the entry.
    pub(super) waiters: Vec<(u32, W)>,
    /// The tags, each with the number of consecutive messages that carry it.
    pub(super) tags: Vec<(u64, u32)>,
}

impl<W> Attachments<W> {
    fn new() -> Self {
        Attachments { waiters: Vec::new(), tags: Vec::new() }
    }

    fn add(&mut self, index: u32, waiter: Option<W>, tag: Option<u64>) {
        self.waiters.extend(waiter.map(|waiter| (index, waiter)));
        match (tag, self.tags.last_mut()) {
            (None, _) => {}
            (Some(tag), Some((last, messages))) if *last == tag => *messages += 1,
            (Some(tag), _) => self.tags.push((tag, 1)),
        }
    }
}

/// The reason why a message was not accepted.
#[derive(Debug)]
pub(super) enum PushError<W> {
    /// The pending queue is full. The message and its waiter are returned so that the caller can retry later.
    Full(Box<(OutgoingMessage, Option<W>)>),
    Error(SendError),
}

#[derive(Debug)]
enum ConnectionState {
    Down,
    Up { epoch: u64 },
    Closed(SendError),
}

/// Decides when one partition's messages are sent and what their outcome is. `W` is a waiter: the driver's handle for
/// returning an outcome to a caller.
pub(super) struct ProducerStateMachine<W> {
    config: PartitionConfig,
    connection: ConnectionState,
    /// The producer name that the server confirmed. It is empty until the first connection.
    name: String,
    /// The version that the server has given the producer's schema.
    schema_version: Option<Bytes>,
    max_message_bytes: usize,
    next_sequence_id: u64,
    open_batch: Option<OpenBatch<W>>,
    pending: VecDeque<PendingEntry<W>>,
    /// The number of messages in the open batch and in `pending`.
    held_messages: usize,
    /// The payload bytes of the messages in the open batch and in `pending`, before compression.
    held_bytes: usize,
    /// The earliest wake-up already requested from the driver.
    wake_at: Option<Instant>,
    /// The buffers of completed batches, kept for reuse.
    spare: Vec<BytesMut>,
}

/// The batch that still accepts messages.
struct OpenBatch<W> {
    batch: BatchBuilder,
    first_sequence_id: u64,
    /// The total payload size of the messages, without their metadata.
    body_bytes: usize,
    metadata: MessageMetadata,
    opened_at: Now,
    attachments: Attachments<W>,
}

/// An entry that is waiting for its receipt.
struct PendingEntry<W> {
    first_sequence_id: u64,
    /// The number of messages that end in this entry. It is 0 for all chunks of a message but the last.
    messages: u32,
    /// The total payload size of the messages, without metadata and before compression.
    body_bytes: usize,
    /// The encoded SEND frame up to the payload.
    head: Bytes,
    payload: Bytes,
    /// The start of the send timeout: the time at which the entry's first message was accepted.
    accepted_at: Instant,
    attachments: Attachments<W>,
}

/// The number of bytes of the maximum message size that are reserved for the entry's metadata.
const METADATA_RESERVE_BYTES: usize = 4096;
const SPARE_BUFFERS: usize = 16;

impl<W> ProducerStateMachine<W> {
    pub(super) fn new(config: PartitionConfig) -> Self {
        ProducerStateMachine {
            config,
            connection: ConnectionState::Down,
            name: String::new(),
            schema_version: None,
            max_message_bytes: pulsar_proto::frame::DEFAULT_MAX_MESSAGE_BYTES,
            next_sequence_id: 0,
            open_batch: None,
            pending: VecDeque::new(),
            held_messages: 0,
            held_bytes: 0,
            wake_at: None,
            spare: Vec::new(),
        }
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    /// Changes the name of a producer that has been connected before. Its sequence ids go on.
    pub(super) fn rename(&mut self, name: &str) {
        if !self.name.is_empty() {
            name.clone_into(&mut self.name);
        }
    }

    /// Accepts a message and returns its sequence id. If the pending queue is full, the message is returned in the
    /// error.
    pub(super) fn push(
        &mut self,
        message: OutgoingMessage,
        waiter: Option<W>,
        clock: impl FnOnce() -> Now,
        out: &mut Vec<Effect<W>>,
    ) -> Result<u64, PushError<W>> {
        if let ConnectionState::Closed(why) = &self.connection {
            return Err(PushError::Error(why.clone()));
        }
        let bytes = message.payload.len();
        let limit_bytes = self.max_message_bytes.saturating_sub(METADATA_RESERVE_BYTES);
        let may_be_split = self.config.chunk_bytes.is_some_and(|chunk_bytes| bytes > chunk_bytes.min(limit_bytes));
        if bytes > limit_bytes && self.config.compression == CompressionType::None && !may_be_split {
            return Err(PushError::Error(SendError::TooLarge { bytes, limit_bytes }));
        }
        let is_full = self.held_messages >= self.config.max_pending_messages
            || self.held_bytes.saturating_add(bytes) > self.config.max_pending_bytes;
        if is_full && self.held_messages > 0 {
            return Err(PushError::Full(Box::new((message, waiter))));
        }
        self.held_messages += 1;
        self.held_bytes += bytes;
        let sequence_id = self.next_sequence_id;
        self.next_sequence_id += 1;
        match self.config.batching {
            Some(batching) if !message.needs_own_entry() && !may_be_split => {
                self.push_to_batch(batching, limit_bytes, sequence_id, message, waiter, clock, out);
            }
            _ => {
                self.seal(out);
                self.push_alone(sequence_id, message, waiter, clock(), out);
            }
        }
        Ok(sequence_id)
    }

    #[expect(clippy::too_many_arguments, reason = "has a single caller and is split off for readability")]
    fn push_to_batch(
        &mut self,
        batching: Batching,
        limit_bytes: usize,
        sequence_id: u64,
        message: OutgoingMessage,
        waiter: Option<W>,
        clock: impl FnOnce() -> Now,
        out: &mut Vec<Effect<W>>,
    ) {
        let max_bytes = batching.max_bytes.min(limit_bytes);
        // Only the payload is counted here, because keys and properties are rare and small. Their size counts once the
        // message is in the batch.
        let is_ended = |open: &OpenBatch<W>| {
            let OpenBatch { batch, metadata, .. } = open;
            batch.len_bytes() + message.payload.len() > max_bytes
                || metadata.txnid_most_bits.zip(metadata.txnid_least_bits)
                    != message.transaction.map(|id| (id.coordinator, id.sequence))
                || (self.config.one_key_per_batch
                    && (&metadata.partition_key, &metadata.ordering_key) != (&message.key, &message.ordering_key))
        };
        if self.open_batch.as_ref().is_some_and(is_ended) {
            self.seal(out);
        }
        if self.open_batch.is_none() {
            let now = clock();
            self.wake_by(now.instant + batching.max_delay, out);
            let batch = self.spare.pop().map_or_else(BatchBuilder::new, BatchBuilder::with_buffer);
            let metadata = self.batch_metadata(sequence_id, &message, now);
            self.open_batch = Some(OpenBatch {
                batch,
                first_sequence_id: sequence_id,
                body_bytes: 0,
                metadata,
                opened_at: now,
                attachments: Attachments::new(),
            });
        }
        let Some(open) = &mut self.open_batch else { return };
        open.attachments.add(open.batch.count(), waiter, message.tag);
        open.body_bytes += message.payload.len();
        add_to_batch(&mut open.batch, sequence_id, message);
        if open.batch.count() >= batching.max_messages || open.batch.len_bytes() >= max_bytes {
            self.seal(out);
        }
    }

    fn push_alone(
        &mut self,
        sequence_id: u64,
        message: OutgoingMessage,
        waiter: Option<W>,
        now: Now,
        out: &mut Vec<Effect<W>>,
    ) {
        let common = self.metadata(sequence_id, &message, now);
        let metadata = MessageMetadata {
            properties: key_values(message.properties),
            partition_key: message.key,
            ordering_key: message.ordering_key,
            event_time: message.event_time_ms,
            deliver_at_time: message.deliver_at_ms.and_then(|at| i64::try_from(at).ok()),
            partition_key_b64_encoded: message.key_is_base64.then_some(true),
            null_value: message.is_null.then_some(true),
            replicate_to: message.replicate_to,
            schema_version: message.schema_version.map(|version| version.to_be_bytes().to_vec().into()),
            ..common
        };
        let body_bytes = message.payload.len();
        let mut attachments = Attachments::new();
        attachments.add(0, waiter, message.tag);
        let native = message.native.map(|native| native.encode()).unwrap_or_default();
        self.commit(metadata, &native, None, message.payload, body_bytes, now, attachments, out);
    }

    /// Sends `messages` as one batch in which all have the same sequence id, whether or not the queue is full.
    pub(super) fn push_entry(
        &mut self,
        sequence_id: u64,
        messages: Vec<OutgoingMessage>,
        now: Now,
        out: &mut Vec<Effect<W>>,
    ) -> Result<(), SendError> {
        if let ConnectionState::Closed(why) = &self.connection {
            return Err(why.clone());
        }
        assert!(sequence_id >= self.next_sequence_id, "receipts are matched by ascending sequence ids");
        self.seal(out);
        let mut metadata = self.batch_metadata(sequence_id, &messages[0], now);
        let mut batch = self.spare.pop().map_or_else(BatchBuilder::new, BatchBuilder::with_buffer);
        let (mut attachments, mut body_bytes) = (Attachments::new(), 0);
        for message in messages {
            attachments.add(batch.count(), None, message.tag);
            body_bytes += message.payload.len();
            add_to_batch(&mut batch, sequence_id, message);
        }
        let count = batch.count();
        (metadata.num_messages_in_batch, metadata.highest_sequence_id) = (i32::try_from(count).ok(), Some(sequence_id));
        self.held_messages += count as usize;
        self.held_bytes += body_bytes;
        let earlier_effects = out.len();
        self.commit(metadata, &[], Some(count), batch.finish(), body_bytes, now, attachments, out);
        // The caller must learn at once that the entry is too large: a later one would make it a duplicate.
        if let Some(Effect::Done(Completion { outcome: Err(error), .. })) = out.get(earlier_effects) {
            let error = error.clone();
            out.truncate(earlier_effects);
            return Err(error);
        }
        self.next_sequence_id = sequence_id + 1;
        Ok(())
    }

    /// Closes the open batch, if there is one, and sends it.
    pub(super) fn seal(&mut self, out: &mut Vec<Effect<W>>) {
        let Some(open) = self.open_batch.take() else { return };
        let messages = open.batch.count();
        let metadata = MessageMetadata {
            num_messages_in_batch: i32::try_from(messages).ok(),
            highest_sequence_id: Some(open.first_sequence_id + u64::from(messages) - 1),
            ..open.metadata
        };
        let payload = open.batch.finish();
        self.commit(metadata, &[], Some(messages), payload, open.body_bytes, open.opened_at, open.attachments, out);
    }

    /// Builds an entry from a payload, adds it to the pending queue, and sends it if there is a connection.
    #[expect(clippy::too_many_arguments, reason = "the arguments are the parts of an entry, which is built only here")]
    fn commit(
        &mut self,
        mut metadata: MessageMetadata,
        native: &[u8],
        batch: Option<u32>,
        uncompressed: Bytes,
        body_bytes: usize,
        now: Now,
        attachments: Attachments<W>,
        out: &mut Vec<Effect<W>>,
    ) {
        let (messages, first_sequence_id) = (batch.unwrap_or(1), metadata.sequence_id);
        metadata.uncompressed_size = u32::try_from(uncompressed.len()).ok();
        let mut payload = match self.config.compression {
            CompressionType::None => uncompressed,
            codec => {
                metadata.compression = Some(codec as i32);
                compress(codec, &uncompressed)
            }
        };
        if metadata.schema_version.is_none() {
            metadata.schema_version.clone_from(&self.schema_version);
        }
        let limit_bytes = self.max_message_bytes.saturating_sub(METADATA_RESERVE_BYTES);
        let chunk_bytes = self.config.chunk_bytes.filter(|_| batch.is_none());
        let chunk_bytes =
            chunk_bytes.map(|bytes| bytes.min(limit_bytes.saturating_sub(metadata.encoded_len() + native.len())));
        let chunk_bytes = chunk_bytes.filter(|bytes| (1..payload.len()).contains(bytes));
        if payload.len() > chunk_bytes.map_or(limit_bytes, |_| i32::MAX as usize) {
            let outcome = Err(SendError::TooLarge { bytes: payload.len(), limit_bytes });
            self.release(messages, body_bytes);
            out.push(Effect::Done(Completion { first_sequence_id, messages, bytes: body_bytes, outcome, attachments }));
            return;
        }
        let send = CommandSend {
            producer_id: self.config.producer_id,
            sequence_id: first_sequence_id,
            num_messages: batch.and_then(|messages| i32::try_from(messages).ok()),
            highest_sequence_id: metadata.highest_sequence_id,
            txnid_most_bits: metadata.txnid_most_bits,
            txnid_least_bits: metadata.txnid_least_bits,
            is_chunk: chunk_bytes.map(|_| true),
            ..Default::default()
        };
        let accepted_at = now.instant;
        if let Some(chunk_bytes) = chunk_bytes {
            // The sizes fit, because the payload is below 2 GiB.
            let count = payload.len().div_ceil(chunk_bytes) as i32;
            // The time keeps the id apart from those of an earlier producer with the same name.
            metadata.uuid = Some(format!("{}-{first_sequence_id}-{}", self.name, now.wall_ms));
            (metadata.num_chunks_from_msg, metadata.total_chunk_msg_size) = (Some(count), Some(payload.len() as i32));
            for index in 0..count - 1 {
                metadata.chunk_id = Some(index);
                let payload = payload.split_to(chunk_bytes);
                let (head, attachments) = (block::head(send.clone(), &metadata, native, &payload), Attachments::new());
                let (messages, body_bytes) = (0, 0);
                let chunk =
                    PendingEntry { first_sequence_id, messages, body_bytes, head, payload, accepted_at, attachments };
                self.send(chunk, out);
            }
            metadata.chunk_id = Some(count - 1);
        }
        let head = block::head(send, &metadata, native, &payload);
        self.send(
            PendingEntry { first_sequence_id, messages, body_bytes, head, payload, accepted_at, attachments },
            out,
        );
    }

    fn send(&mut self, entry: PendingEntry<W>, out: &mut Vec<Effect<W>>) {
        if matches!(self.connection, ConnectionState::Up { .. }) {
            out.push(Effect::Send { head: entry.head.clone(), payload: entry.payload.clone() });
        }
        if let Some(after) = self.config.send_timeout {
            self.wake_by(entry.accepted_at + after, out);
        }
        self.pending.push_back(entry);
    }

    /// Returns the metadata that every entry has. `first` is its first message.
    fn metadata(&self, sequence_id: u64, first: &OutgoingMessage, now: Now) -> MessageMetadata {
        MessageMetadata {
            producer_name: self.name.clone(),
            sequence_id,
            publish_time: now.wall_ms,
            txnid_most_bits: first.transaction.map(|id| id.coordinator),
            txnid_least_bits: first.transaction.map(|id| id.sequence),
            ..Default::default()
        }
    }

    /// Brokers read only the entry's key and do not look into a batch. Like Java clients, use that of the first message.
    fn batch_metadata(&self, sequence_id: u64, first: &OutgoingMessage, now: Now) -> MessageMetadata {
        MessageMetadata {
            partition_key: first.key.clone(),
            partition_key_b64_encoded: first.key_is_base64.then_some(true),
            ordering_key: first.ordering_key.clone(),
            ..self.metadata(sequence_id, first, now)
        }
    }

    /// Sets the version of the producer's schema, before a new connection is used. Another cluster may number it
    /// differently, so pending entries get the new version too.
    pub(super) fn set_schema_version(&mut self, version: Option<Bytes>) {
        let old = std::mem::replace(&mut self.schema_version, version.clone());
        if old == version {
            return;
        }
        for entry in &mut self.pending {
            if let Some((send, mut metadata, native)) = block::parts(&entry.head, &entry.payload)
                && metadata.schema_version == old
            {
                metadata.schema_version.clone_from(&version);
                entry.head = block::head(send, &metadata, &native, &entry.payload);
            }
        }
    }

    /// Handles a successful open on a new connection, and sends or resends all pending entries.
    ///
    /// `last_sequence_id` is the highest sequence id that the server has for this producer name, or -1 if the server
    /// does not track it.
    pub(super) fn connected(
        &mut self,
        epoch: u64,
        name: String,
        last_sequence_id: i64,
        max_message_bytes: usize,
        out: &mut Vec<Effect<W>>,
    ) {
        if matches!(self.connection, ConnectionState::Closed(_)) {
            return;
        }
        self.connection = ConnectionState::Up { epoch };
        self.max_message_bytes = max_message_bytes;
        if self.name.is_empty() {
            self.name = name;
            self.next_sequence_id = u64::try_from(last_sequence_id + 1).unwrap_or(0);
        }
        for entry in &self.pending {
            out.push(Effect::Send { head: entry.head.clone(), payload: entry.payload.clone() });
        }
    }

    /// Handles the loss of the connection of `epoch`. Pending entries are retained.
    pub(super) fn disconnected(&mut self, epoch: u64, out: &mut Vec<Effect<W>>) {
        if self.is_up(epoch) {
            self.connection = ConnectionState::Down;
            out.push(Effect::Reconnect);
        }
    }

    pub(super) fn is_connected(&self) -> bool {
        matches!(self.connection, ConnectionState::Up { .. })
    }

    pub(super) fn is_closed(&self) -> bool {
        matches!(self.connection, ConnectionState::Closed(_))
    }

    fn is_up(&self, epoch: u64) -> bool {
        matches!(self.connection, ConnectionState::Up { epoch: up } if up == epoch)
    }

    pub(super) fn receipt(&mut self, epoch: u64, receipt: &CommandSendReceipt, out: &mut Vec<Effect<W>>) {
        if !self.is_up(epoch) {
            return;
        }
        let Some(front) = self.pending.front() else { return };
        match receipt.sequence_id.cmp(&front.first_sequence_id) {
            // The receipt is for an entry that has already failed, or for a resent duplicate.
            std::cmp::Ordering::Less => {}
            std::cmp::Ordering::Equal => {
                let id = receipt.message_id.as_ref();
                let id = id.map_or((-1, -1), |id| (id.ledger_id as i64, id.entry_id as i64));
                self.finish(Ok(Id::new(id.0, id.1, self.config.partition)), out);
            }
            // An earlier receipt is missing. Reconnect, so that both sides restart from the pending entries.
            std::cmp::Ordering::Greater => self.disconnected(epoch, out),
        }
    }

    /// Handles the server's SEND_ERROR for the entry that starts at `sequence_id`.
    pub(super) fn refused(
        &mut self,
        epoch: u64,
        sequence_id: u64,
        code: ServerError,
        message: String,
        out: &mut Vec<Effect<W>>,
    ) {
        if !self.is_up(epoch) {
            return;
        }
        let is_front = self.pending.front().is_some_and(|front| front.first_sequence_id == sequence_id);
        match code {
            // This error affects only this entry, not the later ones.
            ServerError::NotAllowedError if is_front => self.finish(Err(SendError::Refused { code, message }), out),
            ServerError::NotAllowedError => {}
            ServerError::TopicTerminatedError | ServerError::ProducerFenced => {
                self.close(SendError::Refused { code, message }, out);
            }
            // The server has closed the producer or is about to. Pending entries are resent after reconnecting.
            _ => self.disconnected(epoch, out),
        }
    }

    /// Completes the oldest pending entry with `outcome`. A message fails with any of its chunks, and succeeds with the
    /// last.
    fn finish(&mut self, outcome: Result<Id, SendError>, out: &mut Vec<Effect<W>>) {
        while outcome.is_err() && self.pending.pop_front_if(|entry| entry.messages == 0).is_some() {}
        let Some(entry) = self.pending.pop_front().filter(|entry| entry.messages > 0) else { return };
        self.release(entry.messages, entry.body_bytes);
        // Reuse the buffer, unless the connection is still writing it or the application still holds it.
        if let (Ok(buffer), Some(batching)) = (entry.payload.try_into_mut(), self.config.batching)
            && self.spare.len() < SPARE_BUFFERS
            && buffer.capacity() <= 2 * batching.max_bytes
        {
            self.spare.push(buffer);
        }
        out.push(Effect::Done(Completion {
            first_sequence_id: entry.first_sequence_id,
            messages: entry.messages,
            bytes: entry.body_bytes,
            outcome,
            attachments: entry.attachments,
        }));
    }

    fn release(&mut self, messages: u32, bytes: usize) {
        self.held_messages -= messages as usize;
        self.held_bytes -= bytes;
    }

    /// Sends the open batch if its delay has passed, and fails the entries whose send timeout has expired.
    pub(super) fn on_time(&mut self, now: Instant, out: &mut Vec<Effect<W>>) {
        self.wake_at = None;
        let due = |open: &OpenBatch<W>, batching: Batching| open.opened_at.instant + batching.max_delay <= now;
        if let (Some(open), Some(batching)) = (&self.open_batch, self.config.batching) {
            if due(open, batching) {
                self.seal(out);
            } else {
                let at = open.opened_at.instant + batching.max_delay;
                self.wake_by(at, out);
            }
        }
        let Some(after) = self.config.send_timeout else { return };
        while let Some(front) = self.pending.front() {
            if front.accepted_at + after > now {
                let at = front.accepted_at + after;
                self.wake_by(at, out);
                return;
            }
            self.finish(Err(SendError::Timeout { after }), out);
        }
    }

    fn wake_by(&mut self, at: Instant, out: &mut Vec<Effect<W>>) {
        if self.wake_at.is_none_or(|known| at < known) {
            self.wake_at = Some(at);
            out.push(Effect::WakeAt(at));
        }
    }

    /// Returns the sequence id of the next message.
    pub(super) fn next_sequence_id(&self) -> u64 {
        self.next_sequence_id
    }

    /// Returns whether all messages before `sequence_id` have an outcome.
    pub(super) fn is_done(&self, sequence_id: u64) -> bool {
        let oldest = self.pending.front().map(|entry| entry.first_sequence_id);
        let oldest = oldest.or(self.open_batch.as_ref().map(|open| open.first_sequence_id));
        oldest.is_none_or(|oldest| oldest >= sequence_id)
    }

    /// Closes the producer. It accepts no more messages, and all pending ones fail with `why`.
    pub(super) fn close(&mut self, why: SendError, out: &mut Vec<Effect<W>>) {
        if self.is_closed() {
            return;
        }
        self.connection = ConnectionState::Down;
        self.seal(out);
        while !self.pending.is_empty() {
            self.finish(Err(why.clone()), out);
        }
        self.connection = ConnectionState::Closed(why);
        out.push(Effect::Reconnect);
    }
}

fn add_to_batch(batch: &mut BatchBuilder, sequence_id: u64, message: OutgoingMessage) {
    let metadata = SingleMessageMetadata {
        properties: key_values(message.properties),
        partition_key: message.key,
        partition_key_b64_encoded: message.key_is_base64.then_some(true),
        ordering_key: message.ordering_key,
        event_time: message.event_time_ms,
        sequence_id: Some(sequence_id),
        null_value: message.is_null.then_some(true),
        ..Default::default()
    };
    batch.push(metadata, &message.payload);
}

#[cfg(test)]
#[path = "state_machine_tests.rs"]
mod tests;
