//! What a consumer of one topic or partition hands out, what it owes the server, and where it goes on. No I/O.
//!
//! **Invariant:** permits given minus messages arrived is never above the receiver queue.
//! **Invariant:** acknowledgements are sent before permits after a reconnection, so that what is acknowledged is not sent again.

use std::cmp::Ordering;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;
use pulsar_proto::MessageId as Id;
use pulsar_proto::PayloadBlock;
use pulsar_proto::batch::BatchReader;
use pulsar_proto::compression::decompress;
use pulsar_proto::message_metadata::MetadataPeek;
use pulsar_proto::proto::command_ack::ValidationError;
use pulsar_proto::proto::{CommandMessage, CompressionType, KeyValue, MessageIdData, MessageMetadata};
use tokio::time::Instant;

use super::Acknowledged;
use super::acks::{AckCommand, Acks, BitSet, Grouping};
use super::chunks::{Chunk, Chunks, Joined};
use crate::error::ReceiveError;
use crate::message::{EntryInfo, Message, MessageId};

/// What never changes while the consumer is open.
#[derive(Debug, Clone)]
pub(super) struct Rules {
    pub(super) topic: Arc<str>,
    pub(super) part: u32,
    /// Messages that may be on their way or waiting here. At least 1.
    pub(super) receiver_queue: u32,
    pub(super) grouping: Grouping,
    pub(super) redelivery_delay: Duration,
    /// Entries may go to other consumers after a reconnection.
    pub(super) is_shared: bool,
    pub(super) max_message_bytes: usize,
}

/// Where a consumer that the server does not remember begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Start {
    pub(crate) id: Id,
    /// With the message itself.
    pub(crate) inclusive: bool,
}

impl Start {
    /// Whether it begins behind this message.
    fn is_behind(self, message: Id) -> bool {
        // Behind everything there is now: what comes is newer.
        if self.id.ledger_id == i64::MAX {
            return false;
        }
        let entry = (message.ledger_id, message.entry_id).cmp(&(self.id.ledger_id, self.id.entry_id));
        // No place in the batch named: the whole entry is meant.
        let place = match self.id.batch_index < 0 {
            true => Ordering::Equal,
            false => message.batch_index.cmp(&self.id.batch_index),
        };
        match entry.then(place) {
            Ordering::Less => true,
            Ordering::Equal => !self.inclusive,
            Ordering::Greater => false,
        }
    }
}

/// What the shell has to do, in this order.
#[derive(Debug, PartialEq)]
pub(super) enum Effect {
    Flow {
        permits: u32,
    },
    Ack(AckCommand),
    /// Acknowledges an entry that nobody can read, with the reason.
    Discard {
        id: MessageIdData,
        why: ValidationError,
    },
    /// Nothing named: everything.
    Redeliver(Vec<MessageIdData>),
    /// There is something to hand out.
    Arrived,
    /// Call [`Core::on_time`] then, at the latest.
    WakeAt(Instant),
    /// The connection is gone: subscribe again.
    Reconnect,
}

#[derive(Debug)]
enum Link {
    Down,
    Up { epoch: u64 },
    Closed(ReceiveError),
}

pub(super) struct Core {
    rules: Rules,
    link: Link,
    queue: VecDeque<(CommandMessage, PayloadBlock)>,
    current: Option<Unpacking>,
    /// Messages taken from the queue that the server has no permits for yet.
    taken: u32,
    acks: Acks,
    chunks: Chunks,
    /// Given back; with the time when the server is told. The delay is always the same, so they are in order.
    nacks: VecDeque<(Instant, Id)>,
    /// How often everything was given back. The server says with each message how often it had heard that.
    rewinds: u64,
    /// Readers only.
    start: Option<Start>,
    wake_at: Option<Instant>,
}

/// A batch of which some messages were handed out.
struct Unpacking {
    entry: Arc<EntryInfo>,
    id: Id,
    size: u32,
    next_index: u32,
    messages: BatchReader,
    first_sequence_id: u64,
    /// What the server says is not acknowledged; empty: everything. Only that has cost permits.
    ack_set: Vec<i64>,
    /// Permits that the rest has cost.
    permits_left: u32,
    /// The batch was refused meanwhile. The rest is handed out all the same, or it would come behind later messages: these messages.
    refused: Option<BitSet>,
}

impl Core {
    pub(super) fn new(rules: Rules, start: Option<Start>) -> Self {
        let acks = Acks::new(rules.grouping);
        let chunks = Chunks::new(rules.max_message_bytes);
        Core {
            rules,
            link: Link::Down,
            queue: VecDeque::new(),
            current: None,
            taken: 0,
            acks,
            chunks,
            nacks: VecDeque::new(),
            rewinds: 0,
            start,
            wake_at: None,
        }
    }

    /// Subscribed on a (new) connection: what was not handed out comes again, and the server knows of no permits. `told`: what
    /// [`rewinds`](Self::rewinds) said when the subscription was asked for.
    pub(super) fn connected(&mut self, epoch: u64, told: Option<u64>, out: &mut Vec<Effect>) {
        if self.is_closed() {
            return;
        }
        self.link = Link::Up { epoch };
        self.drop_queue();
        if self.rules.is_shared {
            self.acks.forget_batches();
        }
        self.send_acks(out);
        if told != self.rewinds() {
            // Everything was given back in the meantime. Without a word of it, all that comes would pass for older.
            out.push(Effect::Redeliver(Vec::new()));
        }
        out.push(Effect::Flow { permits: self.rules.receiver_queue });
    }

    pub(super) fn disconnected(&mut self, epoch: u64, out: &mut Vec<Effect>) {
        if self.is_up(epoch) {
            self.link = Link::Down;
            out.push(Effect::Reconnect);
        }
    }

    /// What was not handed out. Returns how many messages that is.
    fn drop_queue(&mut self) -> u32 {
        self.chunks.restart();
        let waiting =
            self.queue.drain(..).map(|(message, block)| permits(&message, &block)).fold(0, u32::saturating_add);
        let unpacked = self.current.take().map_or(0, |current| current.permits_left);
        self.taken = 0;
        waiting.saturating_add(unpacked)
    }

    pub(super) fn is_connected(&self) -> bool {
        matches!(self.link, Link::Up { .. })
    }

    pub(super) fn is_closed(&self) -> bool {
        matches!(self.link, Link::Closed(_))
    }

    fn is_up(&self, epoch: u64) -> bool {
        matches!(self.link, Link::Up { epoch: up } if up == epoch)
    }

    /// Where the server is to begin; readers only. It begins with the entry that is named; what is too much is skipped here.
    pub(super) fn start(&self) -> Option<MessageIdData> {
        self.start.map(|start| start.id.into())
    }

    /// What the server is told beside a redelivery or a subscription. Where order is not promised, what was on its way is as good as
    /// what comes again.
    pub(super) fn rewinds(&self) -> Option<u64> {
        (!self.rules.is_shared).then_some(self.rewinds)
    }

    pub(super) fn message(&mut self, epoch: u64, message: CommandMessage, block: PayloadBlock, out: &mut Vec<Effect>) {
        if !self.is_up(epoch) {
            return;
        }
        // It was on its way when everything was given back, and comes again behind those before it.
        if message.consumer_epoch.is_some_and(|heard| Some(heard) < self.rewinds()) {
            self.took(permits(&message, &block), out);
        } else {
            self.queue.push_back((message, block));
            out.push(Effect::Arrived);
        }
    }

    /// The next message, if there is one.
    pub(super) fn next(&mut self, out: &mut Vec<Effect>) -> Option<Result<Message, ReceiveError>> {
        loop {
            if let Some(current) = &mut self.current {
                match unpack(current, &self.acks, self.start, &self.rules) {
                    Unpacked::Message(message) => {
                        self.hand_out(message.id.id, out);
                        return Some(Ok(message));
                    }
                    Unpacked::Skip { permits } => self.took(permits, out),
                    Unpacked::Done => self.current = None,
                    Unpacked::Damaged(reason) => {
                        let (id, rest) = (current.id, current.permits_left);
                        self.current = None;
                        return Some(Err(self.discard(id, ValidationError::BatchDeSerializeError, reason, rest, out)));
                    }
                }
                continue;
            }
            let Some((message, block)) = self.queue.pop_front() else {
                return match &self.link {
                    Link::Closed(why) => Some(Err(why.clone())),
                    Link::Down | Link::Up { .. } => None,
                };
            };
            let id = Id::from(&message.message_id);
            let count = permits(&message, &block);
            match self.open(message, count, block, out) {
                Ok(Opened::Batch(current)) => self.current = Some(current),
                Ok(Opened::Single(_)) if self.start.is_some_and(|start| start.is_behind(id)) => self.took(1, out),
                Ok(Opened::Single(message)) => {
                    self.hand_out(message.id.id, out);
                    return Some(Ok(message));
                }
                Ok(Opened::Chunk) => self.took(1, out),
                Err(Unreadable::Damaged(why, reason)) => {
                    return Some(Err(self.discard(id, why, reason, count, out)));
                }
                Err(Unreadable::NotHere(reason)) => {
                    self.took(count, out);
                    return Some(Err(ReceiveError::Unreadable { topic: self.rules.topic.clone(), id, reason }));
                }
            }
        }
    }

    fn hand_out(&mut self, id: Id, out: &mut Vec<Effect>) {
        if let Some(start) = &mut self.start {
            *start = Start { id, inclusive: false };
        }
        self.took(1, out);
    }

    fn took(&mut self, messages: u32, out: &mut Vec<Effect>) {
        self.taken = self.taken.saturating_add(messages);
        // Half a queue at a time: often enough to keep it filled, seldom enough to cost nothing.
        if self.taken >= self.rules.receiver_queue.div_ceil(2) && self.is_connected() {
            out.push(Effect::Flow { permits: std::mem::take(&mut self.taken) });
        }
    }

    /// Gives up an entry: the server is told why, so that it neither comes again nor is lost silently.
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
        self.took(messages, out);
        ReceiveError::Unreadable { topic: self.rules.topic.clone(), id, reason }
    }

    fn open(
        &mut self,
        message: CommandMessage,
        permits: u32,
        block: PayloadBlock,
        out: &mut Vec<Effect>,
    ) -> Result<Opened, Unreadable> {
        let id = Id::from(&message.message_id);
        let deserialize = |reason: String| Unreadable::Damaged(ValidationError::BatchDeSerializeError, reason);
        block.verify().map_err(|error| Unreadable::Damaged(ValidationError::ChecksumMismatch, error.to_string()))?;
        let bytes = block.metadata().map_err(|error| deserialize(error.to_string()))?;
        let peek = MetadataPeek::parse(bytes).map_err(|error| deserialize(error.to_string()))?;
        if peek.encrypted {
            return Err(Unreadable::NotHere("it is encrypted, which this client cannot read yet".to_owned()));
        }
        let mut payload = block.payload().map_err(|error| deserialize(error.to_string()))?;
        if let (Some(uuid), Some(index), Some(count)) = (peek.uuid, peek.chunk_id, peek.num_chunks_from_msg)
            && count > 1
        {
            let mut copies = Vec::new();
            let joined = self.chunks.add(Chunk { uuid, index, count, id }, &payload, &mut copies);
            if !copies.is_empty() {
                out.push(Effect::Ack(AckCommand::Individual(copies.into_iter().map(MessageIdData::from).collect())));
            }
            payload = match joined {
                Joined::Whole(payload) => payload,
                Joined::More | Joined::Stray => return Ok(Opened::Chunk),
                Joined::TooLarge => {
                    let limit = self.rules.max_message_bytes;
                    return Err(Unreadable::NotHere(format!("its chunks together are larger than {limit} bytes")));
                }
            };
        }
        let payload = match peek.compression {
            CompressionType::None => payload,
            codec => decompress(codec, &payload, peek.uncompressed_size_bytes as usize, self.rules.max_message_bytes)
                .map_err(|error| Unreadable::Damaged(ValidationError::DecompressionError, error.to_string()))?,
        };
        let entry = Arc::new(EntryInfo {
            topic: self.rules.topic.clone(),
            producer_name: peek.producer_name.to_owned(),
            publish_time_ms: peek.publish_time_ms,
            redelivery_count: message.redelivery_count(),
        });
        if peek.is_batch() {
            let size = peek.messages();
            // The number is a stranger's word, and what is remembered of a batch grows with it.
            if payload.len() / SMALLEST_RECORD_BYTES < size as usize {
                return Err(deserialize(format!("a batch of {} bytes cannot hold {size} messages", payload.len())));
            }
            self.acks.begin_batch(id, size, &message.ack_set);
            return Ok(Opened::Batch(Unpacking {
                entry,
                id,
                size,
                next_index: 0,
                messages: BatchReader::new(payload, size),
                first_sequence_id: peek.sequence_id,
                ack_set: message.ack_set,
                permits_left: permits,
                refused: None,
            }));
        }
        let metadata = MessageMetadata::decode(bytes).map_err(|error| deserialize(error.to_string()))?;
        Ok(Opened::Single(Message {
            entry,
            id: MessageId { id, batch_size: 0, part: self.rules.part },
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

    /// Acknowledges one message, in the next group.
    pub(super) fn acknowledge(&mut self, id: MessageId, now: impl FnOnce() -> Instant, out: &mut Vec<Effect>) {
        if self.owe(id, now) {
            self.group_acks(out);
        }
    }

    /// Returns whether the server is to hear of it.
    fn owe(&mut self, id: MessageId, now: impl FnOnce() -> Instant) -> bool {
        let chunks = self.chunks.take((id.id.ledger_id, id.id.entry_id));
        let chunked = !chunks.is_empty();
        self.acks.whole_entries(chunks);
        self.acks.individual(id.id, id.batch_size, now) || chunked
    }

    /// Acknowledges one message, for a shell that waits for the server's word: with everything that is owed, it is to be sent by
    /// requests. `None`: there is no connection, and it stays owed.
    pub(super) fn acknowledge_now(
        &mut self,
        id: MessageId,
        now: impl FnOnce() -> Instant,
    ) -> Option<(Acknowledged, Vec<AckCommand>)> {
        let owed = self.owe(id, now);
        self.take_acks(if owed { Acknowledged::Stored } else { Acknowledged::WithItsBatch })
    }

    /// The same up to and with one message.
    pub(super) fn acknowledge_cumulative_now(
        &mut self,
        id: MessageId,
        now: impl FnOnce() -> Instant,
    ) -> Option<(Acknowledged, Vec<AckCommand>)> {
        self.chunks.forget_through((id.id.ledger_id, id.id.entry_id));
        self.acks.cumulative(id.id, id.batch_size, now);
        let in_part = id.batch_size > 0 && !self.rules.grouping.batch_index;
        let is_last = u32::try_from(id.id.batch_index).is_ok_and(|index| index + 1 == id.batch_size);
        self.take_acks(if in_part && !is_last { Acknowledged::WithItsBatch } else { Acknowledged::Stored })
    }

    /// Acknowledges everything up to and with one message, in the next group.
    pub(super) fn acknowledge_cumulative(
        &mut self,
        id: MessageId,
        now: impl FnOnce() -> Instant,
        out: &mut Vec<Effect>,
    ) {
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

    /// Sends everything that is owed, now. Without a connection it stays owed.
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

    /// Gives a message (with its whole batch) back; the server sends it again after the delay.
    pub(super) fn negative_acknowledge(&mut self, id: MessageId, now: Instant, out: &mut Vec<Effect>) {
        let entry = Id { batch_index: -1, ..id.id };
        if self.nacks.iter().any(|(_, waiting)| *waiting == entry) {
            return;
        }
        let unacked = self.acks.forget((entry.ledger_id, entry.entry_id));
        if let Some(current) = &mut self.current
            && current.id == entry
        {
            current.refused = current.refused.take().or(unacked);
        }
        let at = now + self.rules.redelivery_delay;
        let chunks = self.chunks.take((entry.ledger_id, entry.entry_id));
        self.nacks.extend(chunks.into_iter().chain([entry]).map(|entry| (at, entry)));
        self.wake_by(at, out);
    }

    /// Gives everything unacknowledged back, now.
    pub(super) fn redeliver_all(&mut self, out: &mut Vec<Effect>) {
        let owed = self.taken;
        let dropped = self.drop_queue();
        self.rewinds += 1;
        self.acks.forget_batches();
        self.nacks.clear();
        if self.is_connected() {
            self.send_acks(out);
            out.push(Effect::Redeliver(Vec::new()));
            let permits = owed.saturating_add(dropped);
            if permits > 0 {
                out.push(Effect::Flow { permits });
            }
        }
    }

    /// Sends the acknowledgements and redeliveries whose time has come.
    pub(super) fn on_time(&mut self, now: Instant, out: &mut Vec<Effect>) {
        self.wake_at = None;
        if !self.is_connected() {
            // Acknowledgements wait for the connection; what is to come again comes again by itself.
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

    /// What is owed is sent; what has arrived is not handed out any more.
    pub(super) fn close(&mut self, why: ReceiveError, out: &mut Vec<Effect>) {
        if !self.is_closed() {
            self.send_acks(out);
            self.drop_queue();
            self.link = Link::Closed(why);
            out.extend([Effect::Arrived, Effect::Reconnect]);
        }
    }
}

enum Opened {
    Single(Message),
    Batch(Unpacking),
    /// Not the last of its message.
    Chunk,
}

enum Unreadable {
    /// By nobody, ever.
    Damaged(ValidationError, String),
    /// Somebody else may be able to: it stays unacknowledged.
    NotHere(String),
}

enum Unpacked {
    Message(Message),
    /// A message that is not to be handed out (again); what it has cost.
    Skip {
        permits: u32,
    },
    Done,
    Damaged(String),
}

fn unpack(current: &mut Unpacking, acks: &Acks, start: Option<Start>, rules: &Rules) -> Unpacked {
    let batched = match current.messages.next() {
        None => return Unpacked::Done,
        Some(Err(error)) => return Unpacked::Damaged(error.to_string()),
        Some(Ok(batched)) => batched,
    };
    let index = current.next_index;
    current.next_index += 1;
    let id = Id { batch_index: index as i32, ..current.id };
    let before_start = start.is_some_and(|start| start.is_behind(id));
    let entry = (id.ledger_id, id.entry_id);
    let in_set = |word: &i64| word & (1 << (index % 64)) != 0;
    let was_sent = current.ack_set.is_empty() || current.ack_set.get((index / 64) as usize).is_some_and(in_set);
    let permits = u32::from(was_sent);
    current.permits_left = current.permits_left.saturating_sub(permits);
    let is_unacked = match &current.refused {
        Some(unacked) => unacked.contains(index),
        None => acks.is_unacked(entry, index),
    };
    if before_start || batched.metadata.compacted_out() || !is_unacked {
        return Unpacked::Skip { permits };
    }
    let metadata = batched.metadata;
    Unpacked::Message(Message {
        entry: current.entry.clone(),
        id: MessageId { id, batch_size: current.size, part: rules.part },
        payload: batched.body,
        key_is_base64: metadata.partition_key_b64_encoded(),
        event_time_ms: metadata.event_time(),
        is_null: metadata.null_value(),
        schema_version: None,
        sequence_id: metadata.sequence_id.unwrap_or(current.first_sequence_id + u64::from(index)),
        key: metadata.partition_key,
        ordering_key: metadata.ordering_key,
        properties: pairs(metadata.properties),
    })
}

fn schema_version(bytes: Option<&[u8]>) -> Option<i64> {
    bytes.and_then(|bytes| bytes.try_into().ok()).map(i64::from_be_bytes)
}

/// Size and metadata of a message without a body.
const SMALLEST_RECORD_BYTES: usize = 4 + 2;

/// How many permits an entry has cost: what it holds, without what the server knows to be acknowledged.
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
#[path = "core_tests.rs"]
mod tests;
