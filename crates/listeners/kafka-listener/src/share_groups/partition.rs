//! Connects the [`Window`] of one group and partition to the Shared subscription that has the group's name.
//!
//! One consumer serves all members on this broker. It keeps only the positions of the entries that it is sent: records
//! are read by offset when a member acquires them, so waiting and locked records hold no memory.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use broker::api::work_queue::FailedRecords;
use broker::api::{
    Ack, AckId, AckIds, AckRequest, ConsumerHandle, InitialPosition, NewConsumer, Outbox, Outgoing, OutgoingMessage,
    Peer, Position, SubscribeOptions, SubscriptionType, TopicName,
};
use futures_util::future::join;
use parking_lot::Mutex;
use pulsar_proto::PayloadBlock;
use pulsar_proto::message_metadata::MetadataPeek;
use runtime::TaskKind;
use runtime::clock::{since_start, unix_ms};
use rustc_hash::FxHashMap;
use tokio::sync::futures::OwnedNotified;
use tokio::sync::{Notify, oneshot};
use tokio::time::timeout;
use tracing::debug;

use super::config::GroupConfig;
use super::start::{self, Place};
use super::window::{Acquired, Allowance, Dispatched, Lock, NotLocked, Progress, Verdict, Window};
use super::{OffsetReset, stored_topics};
use crate::{Code, Cx, Refusal, Topic};

/// The name of the consumer that stands for all members of a group.
pub(super) const CONSUMER_NAME: &str = "kafka-share-group";

/// How often expired locks are released.
const TICK: Duration = Duration::from_secs(1);

/// How long the consumer outlives the last share session.
const LINGER: Duration = Duration::from_secs(60);

/// The most chunked messages whose last chunk is awaited.
const MAX_INCOMPLETE_MESSAGES: usize = 100;

/// The partitions that share groups are reading on this broker, by partition and group.
#[derive(Clone, Default)]
pub(super) struct SharePartitions(Arc<Mutex<FxHashMap<Key, Arc<SharePartition>>>>);

pub(super) type Key = (TopicName, Arc<str>);

struct SharePartition {
    state: Mutex<State>,
    /// Notified when records may have become available, or the partition has closed.
    changed: Arc<Notify>,
    reads_uncommitted: bool,
    outbox: Arc<Outbox>,
}

struct State {
    window: Window<EntryId>,
    phase: Phase,
    /// What the subscription knew at the start about the entries that it has not sent yet.
    failed: BTreeMap<Position, Vec<FailedRecords>>,
    /// The chunks of messages whose last chunk has not arrived, by the message's UUID, oldest first.
    incomplete: VecDeque<(String, Vec<Position>)>,
    /// The requests that wait for an acknowledgement to become durable.
    receipts: FxHashMap<u64, oneshot::Sender<Result<(), Refusal>>>,
    /// The last id that was given to a holder or a receipt.
    last_id: u64,
    holders: usize,
    /// When the last holder left.
    unused_since: Duration,
}

enum Phase {
    Opening,
    Open(ConsumerHandle),
    Closed(Refusal),
}

#[derive(Clone)]
struct EntryId {
    position: Position,
    /// The earlier chunks of the same message, which are acknowledged only together with it.
    chunks: Vec<Position>,
}

/// One share session's use of a partition. Dropping it releases the session's locks.
pub(super) struct Holder {
    partition: Arc<SharePartition>,
    id: u64,
}

/// Resolves when an acknowledgement is durable.
pub(super) struct Receipt(Option<oneshot::Receiver<Result<(), Refusal>>>);

impl SharePartitions {
    /// Joins the readers of a partition, and subscribes for the first one. The caller has checked the permission.
    pub(super) fn join(&self, cx: &Cx, (topic, index): (Arc<Topic>, i32), key: Key, config: GroupConfig) -> Holder {
        let mut partitions = self.0.lock();
        if let Some(outdated) = partitions.get(&key).filter(|open| open.reads_uncommitted != config.reads_uncommitted) {
            outdated.close(&mut outdated.state.lock(), closed());
        }
        if let Some(holder) = partitions.get(&key).and_then(SharePartition::new_holder) {
            return holder;
        }
        let state = State {
            window: Window::new(config.limits),
            phase: Phase::Opening,
            failed: BTreeMap::new(),
            incomplete: VecDeque::new(),
            receipts: FxHashMap::default(),
            last_id: 0,
            holders: 1,
            unused_since: Duration::ZERO,
        };
        let partition = Arc::new(SharePartition {
            state: Mutex::new(state),
            changed: Arc::default(),
            reads_uncommitted: config.reads_uncommitted,
            outbox: cx.broker().new_outbox(),
        });
        partitions.insert(key.clone(), Arc::clone(&partition));
        let (all, cx, driven) = (self.clone(), cx.clone(), Arc::clone(&partition));
        // The task ends when the topic closes the consumer, which it does at the latest when the broker stops.
        runtime::spawn(TaskKind::Critical("Kafka share partition"), async move {
            let place = Place { group: &key.1, topic: &topic, index };
            match Box::pin(subscribe(&cx, place, config, Arc::clone(&driven.outbox))).await {
                // Records are delivered also while the metadata store is away.
                Ok(consumer) => _ = join(driven.run(consumer), Box::pin(list_topic(cx, place))).await,
                Err(refusal) => driven.close(&mut driven.state.lock(), refusal),
            }
            driven.outbox.close();
            let mut partitions = all.0.lock();
            if partitions.get(&key).is_some_and(|current| Arc::ptr_eq(current, &driven)) {
                partitions.remove(&key);
            }
        });
        Holder { partition, id: 0 }
    }

    /// See [`Window::unfinished_in`].
    pub(super) fn unfinished(&self, topic: &TopicName, group: &str, offsets: Range<u64>) -> (Option<u64>, u64) {
        let partitions = self.0.lock();
        let open = partitions.get(&(topic.clone(), group.into()));
        open.map_or((None, 0), |open| open.state.lock().window.unfinished_in(offsets))
    }
}

/// After a failure, the next member that opens a partition of the topic tries again.
async fn list_topic(cx: Cx, Place { group, topic, .. }: Place<'_>) {
    if let Err(refusal) = stored_topics::add(&cx, group, topic).await {
        debug!(group, topic = %topic.name, error = refusal.message, "cannot store a topic of a Kafka share group");
    }
}

async fn subscribe(
    cx: &Cx,
    place: Place<'_>,
    config: GroupConfig,
    outbox: Arc<Outbox>,
) -> Result<ConsumerHandle, Refusal> {
    let initial_position = match config.offset_reset {
        OffsetReset::Earliest => InitialPosition::Earliest,
        OffsetReset::Latest => InitialPosition::Latest,
        OffsetReset::ByDuration(age) => {
            let age_ms = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
            start::begin_at_time(cx, place, unix_ms().saturating_sub(age_ms) as i64).await?;
            InitialPosition::Earliest
        }
    };
    let peer = Peer {
        address: format!("/{}", cx.client.address).into(),
        client_version: None,
        role: cx.client.caller.role().map(Arc::from),
    };
    let request = NewConsumer {
        topic: place.topic.partition(place.index)?,
        subscription: place.group.to_owned(),
        sub_type: SubscriptionType::Shared,
        consumer_id: 0,
        name: CONSUMER_NAME.to_owned(),
        priority_level: 0,
        durable: true,
        replicated: false,
        start_at: None,
        initial_position,
        start_rollback: None,
        read_compacted: false,
        force_topic_creation: false,
        consumer_epoch: None,
        key_shared: Default::default(),
        metadata: Default::default(),
        options: SubscribeOptions {
            reads_trimmed: true,
            reads_uncommitted: config.reads_uncommitted,
            ..Default::default()
        },
        schema: None,
        takes_any_schema: true,
        subscription_properties: Default::default(),
        peer,
        outbox,
    };
    Ok(cx.broker().internal_session().subscribe(request).await?)
}

impl SharePartition {
    /// Returns `None` if the partition has closed.
    fn new_holder(self: &Arc<Self>) -> Option<Holder> {
        let mut state = self.state.lock();
        state.check_open().ok()?;
        state.holders += 1;
        state.last_id += 1;
        Some(Holder { partition: Arc::clone(self), id: state.last_id })
    }

    /// Takes what the subscription sends and releases expired locks, until the partition closes.
    async fn run(&self, consumer: ConsumerHandle) {
        match consumer.failed_records().await {
            Ok(failed) => self.state.lock().failed = failed,
            Err(_) => return self.close(&mut self.state.lock(), closed()),
        }
        match &mut self.state.lock().phase {
            phase @ Phase::Opening => *phase = Phase::Open(consumer),
            Phase::Open(_) | Phase::Closed(_) => return,
        }
        let mut items = Vec::new();
        while self.step(&mut items) {
            // Both events only start the next step.
            let _ = timeout(TICK, self.outbox.ready()).await;
        }
    }

    /// Returns whether the partition is still open.
    fn step(&self, items: &mut Vec<Outgoing>) -> bool {
        self.outbox.take(items);
        self.outbox.written(items.iter().map(Outgoing::weight).sum());
        for probe in self.outbox.take_probes() {
            // A probe whose receiver is gone needs no answer.
            let _ = probe.send(());
        }
        let (now, mut state) = (since_start(), self.state.lock());
        let has_news = state.window.release_if(|lock| lock.until <= now) || !items.is_empty();
        let mut outcome = items.drain(..).try_for_each(|item| state.on_outgoing(item));
        state.report(None);
        if state.holders == 0 && now >= state.unused_since + LINGER {
            outcome = Err(closed());
        }
        match outcome {
            Ok(()) if has_news => self.changed.notify_waiters(),
            Ok(()) => {}
            Err(refusal) => self.close(&mut state, refusal),
        }
        state.check_open().is_ok()
    }

    /// Closes the consumer. The subscription sends its unfinished entries to the next one.
    fn close(&self, state: &mut State, why: Refusal) {
        state.phase = Phase::Closed(why);
        state.window = Window::new(state.window.limits);
        state.receipts.clear();
        self.changed.notify_waiters();
    }
}

fn closed() -> Refusal {
    Refusal::new(Code::NotLeaderOrFollower, "the partition has moved, or the group's subscription was changed")
}

impl State {
    fn check_open(&self) -> Result<(), Refusal> {
        match &self.phase {
            Phase::Opening | Phase::Open(_) => Ok(()),
            Phase::Closed(why) => Err(why.clone()),
        }
    }

    fn on_outgoing(&mut self, item: Outgoing) -> Result<(), Refusal> {
        match item {
            Outgoing::Message(message) => self.on_message(&message)?,
            Outgoing::AckResponse { request_id, error, .. } => {
                let failed = |(_, why): (_, Arc<str>)| Err(Refusal::new(Code::KafkaStorageError, &*why));
                if let Some(receipt) = self.receipts.remove(&request_id) {
                    // The client may have disconnected.
                    let _ = receipt.send(error.map_or(Ok(()), failed));
                }
            }
            Outgoing::CloseConsumer { .. } => return Err(closed()),
            // The other items are for producers, or have no counterpart in Kafka's protocol.
            _ => {}
        }
        Ok(())
    }

    fn on_message(&mut self, message: &OutgoingMessage) -> Result<(), Refusal> {
        let position = message.position;
        let first = message.first_index.ok_or_else(|| {
            let why = format!("entry {position} has no offset, because it was stored without an index");
            Refusal::new(Code::UnsupportedForMessageFormat, why)
        })?;
        let block = PayloadBlock::parse(message.entry.clone()).ok();
        let metadata = block.as_ref().and_then(|block| MetadataPeek::parse(block.metadata().ok()?).ok());
        let metadata = metadata.unwrap_or_default();
        let mut id = EntryId { position, chunks: Vec::new() };
        if let (Some(uuid), Some(index), Some(count @ 2..)) =
            (metadata.uuid, metadata.chunk_id, metadata.num_chunks_from_msg)
        {
            let earlier = self.incomplete.iter().position(|(other, _)| other == uuid);
            id.chunks = earlier.and_then(|at| self.incomplete.remove(at)).map(|(_, chunks)| chunks).unwrap_or_default();
            if (0..count - 1).contains(&index) {
                id.chunks.push(position);
                self.await_last_chunk(uuid, id.chunks);
                return Ok(());
            }
        }
        let offsets = first..first + u64::from(metadata.messages());
        self.window.add(Dispatched {
            id,
            unfinished: message
                .ack_set
                .as_deref()
                .map_or_else(|| vec![offsets.clone()], |bits| runs_of(bits, &offsets)),
            offsets,
            // These were deliveries to Pulsar consumers, which have limits of their own. They alone never finish a record.
            deliveries: message
                .redeliveries
                .returns()
                .all
                .min(u32::from(self.window.limits.deliveries).saturating_sub(1)),
            bytes: message.entry.len(),
        });
        self.window.restore(first, &self.failed.remove(&position).unwrap_or_default());
        Ok(())
    }

    fn await_last_chunk(&mut self, uuid: &str, chunks: Vec<Position>) {
        self.window.skip_message();
        self.incomplete.push_back((uuid.to_owned(), chunks));
        if self.incomplete.len() > MAX_INCOMPLETE_MESSAGES
            && let Some((_, abandoned)) = self.incomplete.pop_front()
        {
            // Its producer has probably failed. If not, the chunks stay readable until their ledger is deleted.
            self.acknowledge(abandoned.into_iter().map(|position| AckId { position, ack_set: None }).collect(), None);
        }
    }

    /// Tells the subscription which records have failed or finished, and asks for more. Returns whether any have finished.
    fn report(&mut self, request_id: Option<u64>) -> bool {
        let Phase::Open(consumer) = &self.phase else { return false };
        if let Some(permits) = self.window.take_permits() {
            consumer.flow(permits);
        }
        let failures = self.window.take_failures();
        if !failures.is_empty() {
            consumer.set_failed_records(failures.into_iter().map(|(id, records)| (id.position, records)).collect());
        }
        let mut ids = Vec::new();
        for Progress { id, offsets, unfinished } in self.window.take_progress() {
            let ack_set = (!unfinished.is_empty()).then(|| bits_of(&unfinished, &offsets));
            if ack_set.is_none() {
                ids.extend(id.chunks.into_iter().map(|position| AckId { position, ack_set: None }));
            }
            ids.push(AckId { position: id.position, ack_set });
        }
        let has_progress = !ids.is_empty();
        if has_progress {
            self.acknowledge(ids, request_id);
        }
        has_progress
    }

    fn acknowledge(&self, ids: Vec<AckId>, request_id: Option<u64>) {
        if let Phase::Open(consumer) = &self.phase {
            consumer.ack(AckRequest { ack: Ack::ByIndex(AckIds::Many(ids)), request_id });
        }
    }
}

impl Holder {
    /// Resolves when records may have become available since this call.
    pub(super) fn changed(&self) -> OwnedNotified {
        Arc::clone(&self.partition.changed).notified_owned()
    }

    /// Applies the group's limits to the partition.
    pub(super) fn set_limits(&self, config: &GroupConfig) {
        self.partition.state.lock().window.limits = config.limits;
    }

    /// Whether the partition was opened with the group's isolation level.
    pub(super) fn has_isolation_of(&self, config: &GroupConfig) -> bool {
        self.partition.reads_uncommitted == config.reads_uncommitted
    }

    /// See [`Window::available_bytes`]. It fails once the partition has closed.
    pub(super) fn available_bytes(&self, enough: usize) -> Result<usize, Refusal> {
        let state = self.partition.state.lock();
        state.check_open().map(|()| state.window.available_bytes(enough))
    }

    /// Locks available records for `duration`.
    pub(super) fn acquire(&self, duration: Duration, allowance: &mut Allowance) -> Vec<Acquired> {
        let lock = Lock { holder: self.id, until: since_start() + duration };
        self.partition.state.lock().window.acquire(lock, allowance)
    }

    /// Applies all of the verdicts or none. The ranges must not overlap.
    pub(super) fn settle(&self, verdicts: &[(Range<u64>, Verdict)]) -> Result<Receipt, Refusal> {
        let mut state = self.partition.state.lock();
        state.check_open()?;
        state.window.settle(self.id, verdicts).map_err(|NotLocked| not_locked())?;
        self.partition.changed.notify_waiters();
        state.last_id += 1;
        let request_id = state.last_id;
        Ok(Receipt(state.report(Some(request_id)).then(|| {
            let (sender, receipt) = oneshot::channel();
            state.receipts.insert(request_id, sender);
            receipt
        })))
    }
}

pub(super) fn not_locked() -> Refusal {
    Refusal::new(Code::InvalidRecordState, "this member has not locked the records, or their locks have expired")
}

impl Drop for Holder {
    fn drop(&mut self) {
        let mut state = self.partition.state.lock();
        state.holders -= 1;
        state.unused_since = since_start();
        if state.window.release_if(|lock| lock.holder == self.id) {
            state.report(None);
            self.partition.changed.notify_waiters();
        }
    }
}

impl Receipt {
    pub(super) async fn durable(self) -> Result<(), Refusal> {
        let Some(receipt) = self.0 else { return Ok(()) };
        receipt.await.unwrap_or_else(|_| Err(closed()))
    }
}

/// Converts the bit set of a batch's unacknowledged messages to ranges of offsets.
fn runs_of(bits: &[i64], offsets: &Range<u64>) -> Vec<Range<u64>> {
    let is_set = |index: u64| bits.get(index as usize / 64).is_some_and(|word| word >> (index % 64) & 1 == 1);
    let mut runs: Vec<Range<u64>> = Vec::new();
    for offset in offsets.clone().filter(|offset| is_set(offset - offsets.start)) {
        match runs.last_mut() {
            Some(last) if last.end == offset => last.end += 1,
            _ => runs.push(offset..offset + 1),
        }
    }
    runs
}

/// The inverse of [`runs_of`].
fn bits_of(runs: &[Range<u64>], offsets: &Range<u64>) -> Box<[i64]> {
    let mut bits = vec![0; (offsets.end - offsets.start).div_ceil(64) as usize];
    for index in runs.iter().cloned().flatten().map(|offset| offset - offsets.start) {
        bits[index as usize / 64] |= 1 << (index % 64);
    }
    bits.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unfinished_records_are_the_set_bits() {
        let (offsets, runs) = (100..230, vec![100..102, 163..165, 229..230]);
        let bits = [i64::MIN | 0b11, 1, 0b10];
        assert_eq!(*bits_of(&runs, &offsets), bits);
        assert_eq!(runs_of(&bits, &offsets), runs);
        assert_eq!(runs_of(&[0b101], &offsets), [100..101, 102..103]);
    }
}
