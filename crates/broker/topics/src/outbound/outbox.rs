//! The queue into which shards (the threads that own topics) put everything that one connection must send.
//!
//! An item's *weight* is the number of bytes it counts for against the memory limits. A *block* is a buffer that
//! several entries are slices of.

use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use broker_types::{BrokerError, BrokerErrorKind};
use bytes::Bytes;
use managed_ledger::Position;
use parking_lot::Mutex;
use policies::ClusterUrl;
use tenant_budget::Share;
use tokio::sync::oneshot;

use crate::formats::wire::Redeliveries;
use crate::moves::Moved;
use crate::outbound::OutboundBudget;
use crate::signal::Signal;

/// One item that a connection must send. It contains everything the listener needs to build the frame.
#[derive(Debug)]
pub enum Outgoing {
    /// The publish is durable.
    Receipt {
        producer_id: u64,
        sequence_id: u64,
        highest_sequence_id: u64,
        position: Position,
        /// The index of the first message, which is its offset. For a duplicate of an idempotent producer it is that of
        /// the stored batch. `None` for other duplicates and on a non-persistent topic.
        first_index: Option<u64>,
    },
    /// The publish is refused, or its outcome is unknown if the error is [transient](BrokerError::is_transient).
    SendError {
        producer_id: u64,
        sequence_id: u64,
        error: BrokerError,
    },
    Message(OutgoingMessage),
    /// The answer to an acknowledgement with a request id; the acknowledgement is durable when there is no error.
    AckResponse {
        consumer_id: u64,
        request_id: u64,
        error: Option<(BrokerErrorKind, Arc<str>)>,
    },
    /// The last item of a producer, and the outcome of its unanswered publishes; see [`Endpoint`](crate::Endpoint).
    CloseProducer {
        producer_id: u64,
        /// Set if the producer is closed because its topic is moving.
        moved: Option<Box<Moved>>,
        /// Whether its segment has been sealed, so that a new layout follows.
        is_sealed: bool,
    },
    /// The last item of a consumer.
    CloseConsumer {
        consumer_id: u64,
        /// Set if the consumer is closed because its topic is being handed over to another broker.
        moved: Option<Box<Moved>>,
    },
    ActiveConsumerChange {
        consumer_id: u64,
        is_active: bool,
    },
    ReachedEnd {
        consumer_id: u64,
    },
    /// The topic has moved to another cluster, where the client must reconnect once it is closed or refused.
    Migrated {
        client: ClientId,
        to: Arc<ClusterUrl>,
    },
}

/// The id that a producer or consumer has in its outbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientId {
    Producer(u64),
    Consumer(u64),
}

/// An entry dispatched to a consumer.
#[derive(Debug)]
pub struct OutgoingMessage {
    pub consumer_id: u64,
    pub position: Position,
    /// The index of the entry's first message, which is its offset; `None` if the entry was stored without one.
    pub first_index: Option<u64>,
    /// Index parsed from the topic's name, or -1.
    pub partition: i32,
    pub redeliveries: Redeliveries,
    /// Bit set of the batch's messages, where 1 means unacknowledged. `None` means all are unacknowledged.
    pub ack_set: Option<Box<[i64]>>,
    /// The consumer epoch that the client last sent.
    pub consumer_epoch: Option<u64>,
    /// `0e01 crc size metadata payload`. Broker entry metadata precedes it only if the consumer has asked for that.
    pub entry: Bytes,
}

impl Outgoing {
    /// The bytes that this item counts for in the outbox.
    pub fn weight(&self) -> usize {
        match self {
            Outgoing::Message(message) => Self::message_weight(message.entry.len()),
            _ => ITEM_OVERHEAD_BYTES,
        }
    }

    /// The weight of a message with an entry of `entry_bytes`.
    pub(crate) fn message_weight(entry_bytes: usize) -> usize {
        ITEM_OVERHEAD_BYTES + entry_bytes
    }
}

/// The fixed overhead of an item in bytes, in the queue and when encoded.
const ITEM_OVERHEAD_BYTES: usize = 192;

/// One connection may queue this fraction of the room of its tenant, and always one message.
const ROOM_DIVISOR: usize = 16;

/// The most that one connection may queue, in bytes. More does not make a socket faster.
const MAX_CONNECTION_BYTES: usize = 4 << 20;

/// Maximum size of a block that holds several entries. A slice keeps its whole block alive, but a larger entry has a
/// block of its own, so copying it gains nothing.
const LARGEST_SHARED_BLOCK: usize = 1 << 20;

/// Copies `bytes` out of their shared block. Use this for data that is queued for long: one small message from each
/// block would eventually keep every block alive.
pub fn unpinned(bytes: Bytes) -> Bytes {
    if bytes.len() < LARGEST_SHARED_BLOCK { Bytes::copy_from_slice(&bytes) } else { bytes }
}

/// The queue between the shards and one connection.
///
/// Shards append once per loop iteration. The connection takes everything at once, writes it, and reports how many
/// bytes it has written. Bytes count against this outbox and the process-wide budget until they are written, so a slow
/// socket stops dispatch to its connection. Those that the connection has [spilled](Self::spilled) count only against
/// the outbox.
pub struct Outbox {
    id: u64,
    queue: Mutex<Vec<Outgoing>>,
    /// Bytes queued, or taken and not yet written.
    bytes: AtomicUsize,
    /// The part of `bytes` that is not in memory.
    spilled_bytes: AtomicUsize,
    /// See [`Self::set_tenant`].
    tenant: OnceLock<Share>,
    /// What was charged before the tenant was known, and is not released yet.
    unnamed_bytes: AtomicUsize,
    signal: Signal,
    closed: AtomicBool,
    /// Queued messages are expected to wait long, so they are copied out of their shared blocks.
    slow: AtomicBool,
    /// Bit n is set if shard n found this outbox congested and waits for it to drain.
    waiting: AtomicU64,
    /// Waiting shards are notified when at most this many bytes are left.
    notify_at: AtomicUsize,
    budget: Arc<OutboundBudget>,
    /// Pending liveness checks of the peer; see [`Self::is_alive`].
    probes: Mutex<Vec<oneshot::Sender<()>>>,
}

/// Whether a message may be queued.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    Yes,
    /// Retry when the connection's queue has drained to this many bytes.
    WaitForDrain(usize),
    /// The connection has nothing queued, and must ask the pool for this message.
    WaitForBudget,
}

impl Outbox {
    /// Creates an empty outbox. `id` must be unique among the connections of the process.
    pub fn new(id: u64, budget: Arc<OutboundBudget>) -> Self {
        Self {
            id,
            queue: Mutex::default(),
            bytes: AtomicUsize::new(0),
            spilled_bytes: AtomicUsize::new(0),
            tenant: OnceLock::new(),
            unnamed_bytes: AtomicUsize::new(0),
            signal: Signal::default(),
            closed: AtomicBool::new(false),
            slow: AtomicBool::new(false),
            waiting: AtomicU64::new(0),
            notify_at: AtomicUsize::new(usize::MAX),
            budget,
            probes: Mutex::default(),
        }
    }

    pub fn id(&self) -> u64 {
        self.id
    }

    /// Charges what is queued from now on to a tenant. A connection that serves several keeps the first one.
    pub fn set_tenant(&self, tenant: &str) {
        self.tenant.get_or_init(|| self.budget.unnamed.pool().share(tenant));
    }

    /// Like [`Self::set_tenant`], with the tenant of `other` if that has one.
    #[inline]
    pub fn adopt_tenant(&self, other: &Outbox) {
        if let Some(tenant) = other.tenant.get() {
            self.tenant.get_or_init(|| tenant.clone());
        }
    }

    /// The share of the memory for consumers to which the outbox is charged.
    #[inline]
    pub fn share(&self) -> &Share {
        self.tenant.get().unwrap_or(&self.budget.unnamed)
    }

    /// Resolves when there is something to take (or at once after a [`Self::wake`]). Only one task may wait.
    /// Cancel-safe.
    pub async fn ready(&self) {
        poll_fn(|cx| self.poll_ready(cx)).await;
    }

    /// Polls for [`Self::ready`].
    #[inline]
    pub fn poll_ready(&self, cx: &mut Context<'_>) -> Poll<()> {
        self.signal.poll_raised(cx)
    }

    /// Wakes the connection's task without anything to send.
    pub fn wake(&self) {
        self.signal.raise();
    }

    /// Moves everything queued to the end of `into`. Call [`Self::written`] with the sum of the weights once the bytes
    /// have left.
    pub fn take(&self, into: &mut Vec<Outgoing>) {
        let mut queue = self.queue.lock();
        if into.is_empty() {
            std::mem::swap(&mut *queue, into);
        } else {
            into.append(&mut queue);
        }
    }

    /// Whether there is something to take.
    #[inline]
    pub fn has_items(&self) -> bool {
        !self.queue.lock().is_empty()
    }

    /// Counts bytes that the connection has queued by itself, until it reports them as [`Self::written`].
    #[inline]
    pub fn charge(&self, weight: usize) {
        match self.tenant.get() {
            Some(tenant) => tenant.charge(weight),
            None => {
                self.budget.unnamed.charge(weight);
                self.unnamed_bytes.fetch_add(weight, Ordering::SeqCst);
            }
        }
        // `bytes` comes last: a concurrent `close` releases whatever it finds there.
        self.bytes.fetch_add(weight, Ordering::SeqCst);
    }

    #[inline]
    fn release(&self, weight: usize) {
        let less = |bytes: usize| (bytes > 0).then(|| bytes.saturating_sub(weight));
        let unnamed = self.unnamed_bytes.try_update(Ordering::SeqCst, Ordering::SeqCst, less).unwrap_or(0).min(weight);
        if unnamed > 0 {
            self.budget.unnamed.release(unnamed);
        }
        if weight > unnamed {
            self.share().release(weight - unnamed);
        }
    }

    /// Reports that `weight` of the taken bytes have been written to the socket or dropped.
    pub fn written(&self, weight: usize) {
        self.release(weight);
        self.dequeue(weight);
    }

    /// Reports that `weight` of the taken bytes have left the memory, and still wait for the socket.
    pub fn spilled(&self, weight: usize) {
        self.spilled_bytes.fetch_add(weight, Ordering::SeqCst);
        self.release(weight);
    }

    /// Like [`Self::written`], for bytes that were [`Self::spilled`].
    pub fn written_from_spill(&self, weight: usize) {
        self.spilled_bytes.fetch_sub(weight, Ordering::SeqCst);
        self.dequeue(weight);
    }

    #[inline]
    fn dequeue(&self, weight: usize) {
        let queued = self.bytes.fetch_sub(weight, Ordering::SeqCst);
        assert!(weight <= queued, "outbox {} has written {weight} bytes, but only {queued} were queued", self.id);
        let left = queued - weight;
        if self.waiting.load(Ordering::SeqCst) != 0 && left <= self.notify_at.load(Ordering::SeqCst) {
            let shards = self.waiting.swap(0, Ordering::SeqCst);
            // A shard that registers between the swap and this store is notified too early, which only costs it one
            // check.
            self.notify_at.store(usize::MAX, Ordering::SeqCst);
            self.budget.resume(shards, self.id);
        }
    }

    /// Bytes queued, or taken and not yet written.
    pub fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Whether a message of this weight may be queued. `pending` bytes are about to be queued for this connection, and
    /// `unflushed` bytes for all connections including this one.
    pub(crate) fn admits(&self, weight: usize, pending: usize, unflushed: usize) -> Admission {
        // Unflushed bytes may be those of any tenant, so each counts them as its own.
        let room = self.share().room().saturating_sub(unflushed);
        let limit = (room / ROOM_DIVISOR).min(MAX_CONNECTION_BYTES);
        let queued = self.bytes() + pending;
        if queued + weight <= limit {
            return Admission::Yes;
        }
        if queued > 0 {
            // A message that is large relative to the connection's share waits until the queue is empty.
            return Admission::WaitForDrain(if weight <= limit / 2 { limit / 4 } else { 0 });
        }
        if weight <= room { Admission::Yes } else { Admission::WaitForBudget }
    }

    /// Sets whether the connection is slow. Messages for a slow connection are copied out of their shared blocks.
    pub fn set_slow(&self, slow: bool) {
        self.slow.store(slow, Ordering::SeqCst);
    }

    /// Marks the connection as gone. Queued items and all later items are dropped.
    pub fn close(&self) {
        self.closed.store(true, Ordering::SeqCst);
        // Drop outside the lock, because this may free a lot of memory.
        let queued = std::mem::take(&mut *self.queue.lock());
        drop(queued);
        drop(self.take_probes());
        self.release_all();
    }

    fn release_all(&self) {
        self.release(self.bytes.swap(0, Ordering::SeqCst) - self.spilled_bytes.swap(0, Ordering::SeqCst));
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::SeqCst)
    }

    /// Probes whether the peer is still there. The connection's task closes a connection whose peer does not answer
    /// within `limit`. With a zero `limit`, any connection that is not closed counts as alive.
    pub async fn is_alive(&self, limit: Duration) -> bool {
        if self.is_closed() || limit.is_zero() {
            return !self.is_closed();
        }
        let (answer, response) = oneshot::channel();
        self.probes.lock().push(answer);
        self.wake();
        // The connection enforces `limit`. The longer timeout fires only if no task serves the outbox.
        match tokio::time::timeout(limit * 2, response).await {
            Ok(Ok(())) => true,
            Ok(Err(_)) => false,
            Err(_) => !self.is_closed(),
        }
    }

    /// Takes the pending liveness probes. The connection answers them when it receives anything from the peer, and
    /// drops them when it gives up.
    pub fn take_probes(&self) -> Vec<oneshot::Sender<()>> {
        std::mem::take(&mut *self.probes.lock())
    }

    /// Appends the items of one loop iteration and wakes the connection once.
    pub fn push_all(&self, items: &mut Vec<Outgoing>) {
        if items.is_empty() {
            return;
        }
        if self.is_closed() {
            items.clear();
            return;
        }
        if self.slow.load(Ordering::SeqCst) {
            items.iter_mut().for_each(Outgoing::unpin);
        }
        let weight: usize = items.iter().map(Outgoing::weight).sum();
        self.charge(weight);
        {
            let mut queue = self.queue.lock();
            if queue.is_empty() {
                std::mem::swap(&mut *queue, items);
            } else {
                queue.append(items);
            }
        }
        self.signal.raise();
    }

    /// Requests a [`Command::Resume`] to `shard` once at most `left` bytes are queued. Returns false if that is already
    /// the case.
    pub(crate) fn await_drained(&self, shard: usize, left: usize) -> bool {
        self.notify_at.fetch_min(left, Ordering::SeqCst);
        self.waiting.fetch_or(1 << shard, Ordering::SeqCst);
        // The connection may have drained between the admission check and this registration; then no notification would
        // follow.
        self.bytes.load(Ordering::SeqCst) > left
    }
}

impl Outgoing {
    /// Copies a message's entry out of its shared block; see [`unpinned`].
    pub fn unpin(&mut self) {
        if let Outgoing::Message(message) = self {
            message.entry = unpinned(std::mem::take(&mut message.entry));
        }
    }
}

impl Drop for Outbox {
    fn drop(&mut self) {
        // Release the items that were pushed concurrently with `close`.
        self.release_all();
    }
}
