//! Enforces what a queue's arguments ask for while no client reads it: TTL, length limits and the queue's own expiry.
//!
//! Only the broker that owns the topic sweeps. It peeks to see whether anything is due, and then takes the messages as
//! a consumer of the highest priority. So no message is both delivered and dead-lettered, and what it has taken by
//! mistake goes back when it leaves. It remembers the first message, so an idle queue is not read until that is due.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use broker::api::discarding::{self, Unit};
use broker::api::{Ack, AckId, AckIds, Charge, NewConsumer, Peer, Position, Purpose, StoredMessage};
use gateway::{ConsumerId, LinkEvent, Links, now_ms};
use pulsar_proto::EntryFacts;
use runtime::clock::agreed_ms;
use runtime::{BackgroundJob, TaskKind};
use tokio::sync::{Mutex, Notify};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::admission::stored_caller;
use crate::dead_letters::{DeadLetter, Reason};
use crate::exception::{Code, Exception};
use crate::feed::{Feed, Item, MessageId, WINDOW};
use crate::forwarding::{Copies, Forwarder, route_dead_letter};
use crate::listener::max_unpacked_bytes;
use crate::queue::{Depth, Queue, Room, SUBSCRIPTION, SWEEP, Times};
use crate::records::{Overflow, QueueArguments, QueueSpec};
use crate::routing::Routed;
use crate::streams::retention::{self, Progress};
use crate::vhost::VirtualHost;
use crate::vhost::confirming::confirm;

/// The longest time between two sweeps. Messages from Pulsar clients and other brokers are noticed this late.
const INTERVAL: Duration = Duration::from_secs(1);

/// The shortest time between two sweeps.
const PAUSE: Duration = Duration::from_millis(20);

/// When a queue is looked at again whose consumers were about to take all its messages.
const RECHECK_MS: u64 = 100;

/// The interval at which a sweep that waits for a message asks whether another consumer has got it first.
const TAKE_INTERVAL: Duration = Duration::from_millis(200);

/// How long a sweep waits for a message that the queue has, and does not send.
const TAKE_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a sweep follows a topic that has moved, to acknowledge what it has removed.
const MOVE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a client waits for a sweep that may itself wait for a dead letter queue.
const CLIENT_PATIENCE: Duration = Duration::from_secs(1);

/// How long [`remove_all_overdue`] goes on while more messages become overdue.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);

/// For how long after the last expiry under an earlier TTL a broker that starts still sweeps the queue. Later, what is left
/// expires when a consumer asks for it.
const SWEPT_AFTER_TTL_MS: u64 = 7 * 24 * 3_600_000;

/// What [`sweep`] returns if more messages are overdue than it has taken.
const DUE_AT_ONCE: Option<u64> = Some(0);

/// The most bytes and rounds that one sweep takes, so that it ends although producers keep up with it.
const MAX_TAKEN_BYTES: usize = 4 << 20;
const MAX_ROUNDS: usize = 64;

/// What a round may take whatever its tenant has left. It always takes one message.
const MIN_TAKEN_BYTES: usize = 64 << 10;

/// A message is in memory together with its dead letter, which gives up its room in the publish buffer if it is held.
const COPIES_IN_MEMORY: usize = 2;

/// The sweeping state of one queue.
#[derive(Default)]
pub(crate) struct Sweeper {
    is_started: AtomicBool,
    wake: Notify,
    /// When the latest sweep began, in Unix milliseconds.
    began_ms: AtomicU64,
    /// Held during a sweep: two at once would each drop the overflow.
    sizes: Arc<Mutex<Sizes>>,
    /// The same for a stream.
    removed: Mutex<Progress>,
    /// The dead letters that failed rounds have stored, each as its message and the id of the queue that has it. Later
    /// rounds send only the others. A round forgets those up to its last message, so this stays about as large as one round.
    stored: Mutex<BTreeSet<(MessageId, u64)>>,
    /// The times of the first ready message, with the [`activity`] of the queue before it was read.
    head: parking_lot::Mutex<Option<([u64; 4], Times)>>,
}

/// The body sizes of the newest entries, oldest first, as far as they fit into the queue's limits.
#[derive(Default)]
struct Sizes {
    entries: VecDeque<Size>,
    bytes: u64,
    messages: u64,
    measured_through: Option<Position>,
    /// Whether the entry before the first one is known not to fit.
    is_full: bool,
    /// Whether that entry is also a chunk whose message goes on.
    is_cut: bool,
    /// The limits in messages and in bytes for which the entries were measured.
    limits: (Option<u64>, Option<u64>),
}

struct Size {
    position: Position,
    bytes: u32,
    /// Whether the entry begins a message, and whether it ends one. Only chunks do not.
    is_first: bool,
    is_last: bool,
}

#[derive(Clone, Copy)]
struct Limits {
    messages: u64,
    bytes: u64,
}

/// What the length limits let stay.
#[derive(Clone, Copy)]
struct Allowed {
    /// The number of the newest entries.
    entries: u64,
    /// A message that ends here or later stays, even if it begins before those entries.
    from: Position,
}

/// What one round of a sweep takes from the head of the queue.
struct Round {
    count: u32,
    /// Set if the messages have dead letters, for which they may wait long.
    memory: Option<Charge>,
}

impl Sweeper {
    pub(crate) fn wake(&self) {
        self.wake.notify_one();
    }
}

/// Starts the task that sweeps a queue until it is deleted or the shard stops, unless it runs.
pub(crate) fn start(vhost: &Arc<VirtualHost>, queue: &Arc<Queue>) {
    if !queue.sweeper.is_started.swap(true, Relaxed) {
        let (broker, vhost, queue) = (vhost.broker(), vhost.clone(), queue.clone());
        broker.spawn_on(
            queue.topic.bundle_hash() as usize % broker.shards(),
            TaskKind::Critical("AMQP queue limits"),
            move || runtime::restarting(move || run(vhost.clone(), queue.clone())),
        );
    }
}

/// Whether a queue has limits, or may have messages with a TTL that it no longer has.
pub(crate) fn is_needed(spec: &QueueSpec) -> bool {
    let is_recent = |expiry_ms: u64| now_ms() < expiry_ms.saturating_add(SWEPT_AFTER_TTL_MS);
    spec.arguments.needs_sweeping() || spec.earlier_ttls.last_expiry_ms().is_some_and(is_recent)
}

/// Sweeps a queue of this broker until nothing at its head is overdue.
pub(crate) async fn remove_all_overdue(vhost: &Arc<VirtualHost>, queue: &Queue) -> Result<(), Exception> {
    let mut sizes = queue.sweeper.sizes.lock().await;
    let deadline = Instant::now() + CATCH_UP_TIMEOUT;
    while Box::pin(sweep(vhost, queue, &mut sizes)).await? == DUE_AT_ONCE {
        if Instant::now() >= deadline {
            return Err(Code::PreconditionFailed.because("there are many of them, so try again later"));
        }
    }
    Ok(())
}

/// Sweeps now, so that a client does not see what is overdue. A failure is left for the task to report.
pub(crate) async fn bring_up_to_date(vhost: &Arc<VirtualHost>, queue: &Queue) {
    if is_swept_here(vhost, queue).await {
        let _ = Box::pin(sweep(vhost, queue, &mut *queue.sweeper.sizes.lock().await)).await;
    }
}

/// Like [`bring_up_to_date`], but neither a held dead letter queue nor the measuring of a long backlog stops the caller,
/// who may then see what is overdue.
pub(crate) async fn bring_up_to_date_briefly(vhost: &Arc<VirtualHost>, queue: &Arc<Queue>) {
    let may_take_long = |own: &QueueArguments| own.dead_letter_exchange.is_some() || own.max_length_bytes.is_some();
    if !may_take_long(&queue.current().arguments) {
        return bring_up_to_date(vhost, queue).await;
    }
    if !is_swept_here(vhost, queue).await {
        return;
    }
    // The time that a running sweep has taken already counts, so that not every call waits for one that is held.
    let taken = Duration::from_millis(now_ms().saturating_sub(queue.sweeper.began_ms.load(Relaxed)));
    let (deadline, turn) = (Instant::now() + CLIENT_PATIENCE, queue.sweeper.sizes.clone().lock_owned());
    let Ok(mut sizes) = timeout(CLIENT_PATIENCE.saturating_sub(taken), turn).await else { return };
    let (vhost, queue) = (vhost.clone(), queue.clone());
    let mut sweeping = Box::pin(async move { _ = sweep(&vhost, &queue, &mut sizes).await });
    if timeout_at(deadline, &mut sweeping).await.is_err() {
        // If this sweep were dropped, the next one would repeat the dead letters that it has sent.
        runtime::spawn_local(TaskKind::Job("AMQP queue sweep"), sweeping);
    }
}

pub(crate) async fn is_swept_here(vhost: &VirtualHost, queue: &Queue) -> bool {
    queue.sweeper.is_started.load(Relaxed) && !queue.is_stream() && is_local_now(vhost, queue).await
}

async fn run(vhost: Arc<VirtualHost>, queue: Arc<Queue>) {
    let new_job = || BackgroundJob::new("enforce the limits of an AMQP queue").about(&queue.topic);
    // A refusal does not end by itself, so the log warns of it at once.
    let (mut job, mut refused) = (new_job(), new_job().urgent());
    while !queue.is_deleted() {
        *queue.room.lock() = Room::default();
        let due_ms = match Box::pin(sweep_and_expire(&vhost, &queue)).await {
            Ok(due_ms) => {
                job.succeeded();
                refused.succeeded();
                due_ms
            }
            Err(error) => {
                let is_lasting = matches!(error.code, Code::AccessRefused | Code::PreconditionFailed);
                let job = if is_lasting { &mut refused } else { &mut job };
                job.failed(&error);
                job.wait(INTERVAL).await;
                continue;
            }
        };
        sleep(if queue.is_stream() { INTERVAL } else { PAUSE }).await;
        let wait = due_ms.map_or(INTERVAL, |due| Duration::from_millis(due.saturating_sub(agreed_ms())).min(INTERVAL));
        // Either way it is time to look again.
        let _ = timeout(wait, queue.sweeper.wake.notified()).await;
    }
}

/// Whether periodic work on a queue falls to this broker. A queue that has lost its owner gets one within seconds.
pub(crate) async fn is_local(vhost: &VirtualHost, queue: &Queue) -> bool {
    !vhost.is_clustered()
        || vhost.broker().owners().is_worth_polling(&queue.topic).await && is_local_now(vhost, queue).await
}

async fn is_local_now(vhost: &VirtualHost, queue: &Queue) -> bool {
    !vhost.is_clustered() || vhost.broker().lookup(&queue.topic).await.is_ok_and(|owner| owner.local)
}

/// Returns when something is due next.
async fn sweep_and_expire(vhost: &Arc<VirtualHost>, queue: &Queue) -> Result<Option<u64>, Exception> {
    if !is_local(vhost, queue).await {
        // If the topic moves here, nothing is known of its earlier consumers.
        queue.used_ms.store(now_ms(), Relaxed);
        return Ok(None);
    }
    if let Some(limits) = &queue.current().arguments.stream {
        retention::enforce(vhost, queue, limits, &mut *queue.sweeper.removed.lock().await).await?;
        return Ok(None);
    }
    let swept = sweep(vhost, queue, &mut *queue.sweeper.sizes.lock().await).await;
    let Some(expires_ms) = queue.current().arguments.expires_ms else { return swept };
    let is_used = !queue.depth(vhost.broker()).await?.is_unused() || !queue.may_discard();
    let _expiry = queue.expiry.lock().await;
    // These two are read before the time of the last use, which is set before they change.
    let version = *queue.record_version.lock();
    let may_expire = !is_used && !vhost.is_being_declared(queue);
    if is_used {
        queue.used_ms.store(now_ms(), Relaxed);
    }
    // Other brokers announce a use only if a quarter of the time has passed since they last did.
    let margin_ms = if vhost.is_clustered() { expires_ms / 4 } else { 0 };
    let end_ms = queue.used_ms.load(Relaxed).saturating_add(expires_ms).saturating_add(margin_ms);
    if may_expire && end_ms <= agreed_ms() {
        let is_confirmed =
            confirm(vhost, queue).await.is_ok() && queue.current().arguments.expires_ms == Some(expires_ms);
        match is_confirmed && vhost.reaches_store().await {
            true => vhost.delete_queue_at(queue, version).await?,
            false => queue.used_ms.store(now_ms(), Relaxed),
        }
    }
    Ok(Some(swept?.map_or(end_ms, |due_ms| due_ms.min(end_ms))))
}

/// Removes what is overdue at the head of the queue, and returns when the next message is.
async fn sweep(vhost: &Arc<VirtualHost>, queue: &Queue, sizes: &mut Sizes) -> Result<Option<u64>, Exception> {
    queue.sweeper.began_ms.store(now_ms(), Relaxed);
    for _ in 0..MAX_ROUNDS {
        let depth = queue.depth(vhost.broker()).await?;
        if !queue.may_discard() {
            return Ok(None);
        }
        // What consumers are about to get has not waited in the queue.
        if depth.ready() <= depth.permits {
            return Ok((depth.ready() > 0).then(|| agreed_ms() + RECHECK_MS));
        }
        let spec = queue.current();
        let allowed = allowed_length(vhost, queue, &spec.arguments, depth, sizes).await?.saturating_add(depth.permits);
        let (mut due, mut next_ms, mut bytes) = (depth.ready().saturating_sub(allowed), None, 0);
        let head = queue.sweeper.head.lock().filter(|(seen, _)| due == 0 && *seen == activity(depth));
        if let Some(overdue_ms) = head.map(|(_, times)| overdue_ms(queue, times))
            && overdue_ms.is_none_or(|overdue_ms| overdue_ms > agreed_ms())
        {
            return Ok(overdue_ms);
        }
        let mut memory = spec.arguments.dead_letter_exchange.is_some().then(|| empty_charge(vhost));
        let max_bytes = memory.as_ref().map_or(MAX_TAKEN_BYTES, affordable_bytes);
        while bytes < max_bytes && due < depth.ready().min(WINDOW.into()) {
            let Some(next) = vhost.broker().peek(&queue.topic, SUBSCRIPTION, depth.unacked + due + 1).await? else {
                break;
            };
            let times = gateway::without_unpacking(&next.entry).as_ref().map(Times::of).unwrap_or_default();
            if due == 0 {
                *queue.sweeper.head.lock() = Some((activity(depth), times));
            }
            next_ms = overdue_ms(queue, times);
            if next_ms.is_none_or(|due_ms| due_ms > agreed_ms()) {
                break;
            }
            (due, bytes) = (due + 1, bytes + next.stored_bytes);
        }
        if due == 0 {
            return Ok(next_ms);
        }
        // The removal stops if this changes the limits.
        confirm(vhost, queue).await?;
        let first_kept = sizes.entries.front().filter(|_| depth.has_chunks);
        let allowed = Allowed { entries: allowed, from: first_kept.map_or(Position::LATEST, |first| first.position) };
        if let Some(memory) = &mut memory {
            due = due.min(reserve(vhost, queue, depth, memory).await);
        }
        let round = Round { count: due.min(WINDOW.into()) as u32, memory };
        if !remove(vhost, queue, &spec, round, depth, allowed).await? {
            return Ok(None);
        }
    }
    Ok(DUE_AT_ONCE)
}

fn empty_charge(vhost: &VirtualHost) -> Charge {
    vhost.broker().memory().account(vhost.namespace.tenant(), Purpose::Deliveries).empty_charge()
}

/// Returns the bytes that a round may take. The sweeps of a tenant leave half of its memory for deliveries to consumers,
/// and each takes a quarter of what the others leave of their half.
fn affordable_bytes(memory: &Charge) -> usize {
    let left_of_half = memory.account().room().saturating_sub(memory.account().used()) / 2;
    (left_of_half / 4 / COPIES_IN_MEMORY).clamp(MIN_TAKEN_BYTES, MAX_TAKEN_BYTES)
}

/// Charges the memory of a round, and returns how many messages fit if all have the size of the first. What a round
/// asks for and does not take would wait in its outbox, in the memory that the tenant's consumers need.
async fn reserve(vhost: &VirtualHost, queue: &Queue, depth: Depth, memory: &mut Charge) -> u64 {
    let bytes = affordable_bytes(memory);
    memory.force_resize(COPIES_IN_MEMORY * bytes);
    // A message that cannot be peeked at may still be removed.
    let first = vhost.broker().peek(&queue.topic, SUBSCRIPTION, depth.unacked + 1).await.ok().flatten();
    (bytes / first.map_or(1, |first| first.stored_bytes.max(1))).max(1) as u64
}

/// Returns figures of which one changes whenever another message becomes the first ready one.
fn activity(depth: Depth) -> [u64; 4] {
    [depth.backlog, depth.unacked, depth.topic_bytes, depth.traffic]
}

/// Returns the first moment at which a message has expired.
fn overdue_ms(queue: &Queue, times: Times) -> Option<u64> {
    queue.expiry_ms(times).map(|expiry| expiry.saturating_add(1))
}

/// Returns how many of the newest entries the length limits let stay.
async fn allowed_length(
    vhost: &VirtualHost,
    queue: &Queue,
    arguments: &QueueArguments,
    depth: Depth,
    sizes: &mut Sizes,
) -> Result<u64, Exception> {
    if sizes.limits != (arguments.max_length, arguments.max_length_bytes) {
        *sizes = Sizes { limits: (arguments.max_length, arguments.max_length_bytes), ..Sizes::default() };
    }
    let by_count = arguments.max_length.filter(|_| arguments.overflow == Overflow::DropHead).unwrap_or(u64::MAX);
    let counts_chunks = depth.has_chunks && depth.ready() > by_count;
    if arguments.max_length_bytes.is_none_or(|max_bytes| depth.topic_bytes <= max_bytes) && !counts_chunks {
        return Ok(by_count);
    }
    let limits = Limits {
        messages: if counts_chunks { by_count } else { u64::MAX },
        bytes: arguments.max_length_bytes.unwrap_or(u64::MAX),
    };
    // Each entry is measured once. Those that have arrived since `depth` was read wait for the next round.
    let last = vhost.broker().peek(&queue.topic, SUBSCRIPTION, depth.backlog).await?;
    let last = last.map_or(Position::LATEST, |last| last.position);
    while sizes.measured_through < Some(last) {
        let from = sizes.measured_through.map_or(Position::EARLIEST, |position| position.next_entry());
        let mut new = Vec::new();
        for entry in vhost.broker().backlog_from(&queue.topic, SUBSCRIPTION, from).await? {
            new.extend(Some(Size::of(&entry?)).filter(|size| size.position <= last));
        }
        let Some(newest) = new.last() else { break };
        sizes.measured_through = Some(newest.position);
        sizes.allowed(new.into_iter(), depth.ready(), limits);
    }
    let measured = sizes.allowed(std::iter::empty(), depth.ready(), limits);
    Ok(if counts_chunks { measured } else { measured.min(by_count) })
}

impl Size {
    fn of(StoredMessage { position, metadata, payload, .. }: &StoredMessage) -> Size {
        let index = metadata.chunk_id();
        let is_last = index >= metadata.num_chunks_from_msg().saturating_sub(1);
        Size { position: *position, bytes: payload.len() as u32, is_first: index == 0, is_last }
    }
}

impl Sizes {
    fn push(&mut self, size: Size) {
        (self.bytes, self.messages) = (self.bytes + u64::from(size.bytes), self.messages + u64::from(size.is_last));
        self.entries.push_back(size);
    }

    fn exceed(&self, limits: Limits) -> bool {
        self.bytes > limits.bytes || self.messages > limits.messages
    }

    /// Adds newer entries, and returns how many of the `ready` newest ones are within the limits.
    fn allowed(&mut self, new: impl Iterator<Item = Size>, ready: u64, limits: Limits) -> u64 {
        new.for_each(|size| self.push(size));
        while self.entries.len() as u64 > ready
            || self.exceed(limits)
            || self.is_cut && self.entries.front().is_some_and(|next| !next.is_first)
        {
            self.is_full = self.entries.len() as u64 <= ready;
            let Some(gone) = self.entries.pop_front() else { break };
            (self.bytes, self.messages) = (self.bytes - u64::from(gone.bytes), self.messages - u64::from(gone.is_last));
            self.is_cut = self.is_full && !gone.is_last;
        }
        self.is_full &= ready > self.entries.len() as u64;
        if self.is_full { self.entries.len() as u64 } else { u64::MAX }
    }
}

/// Takes up to `count` messages from the head, and removes those that are overdue. Returns whether there were any.
async fn remove(
    vhost: &Arc<VirtualHost>,
    queue: &Queue,
    spec: &QueueSpec,
    Round { count, mut memory }: Round,
    before: Depth,
    allowed: Allowed,
) -> Result<bool, Exception> {
    let broker = vhost.broker();
    let session = broker.session(stored_caller(spec.role.as_deref(), spec.host));
    let mut links = Links::<()>::for_task(&vhost.gateway, session.clone(), Peer::default());
    let consumer = links.subscribe(NewConsumer {
        name: "amqp-sweeper".to_owned(),
        priority_level: i32::MIN,
        force_topic_creation: false,
        ..queue.new_consumer(SWEEP, links.outbox())
    });
    if let LinkEvent::ConsumerFailed { error, .. } = links.event().await {
        return Err(error.into());
    }
    let mut feed = Feed::new(max_unpacked_bytes(broker));
    let taken_bytes = take(queue, &mut links, consumer, &mut feed, count).await;
    let taken = feed.waiting_messages();
    if let Some(memory) = &mut memory {
        memory.force_resize(COPIES_IN_MEMORY * taken_bytes);
    }
    // Consumers may have shortened the queue since it was measured.
    let after = queue.depth(broker).await?;
    let ready = after.backlog.saturating_sub(after.unacked.saturating_sub(taken)).min(before.ready());
    if ready <= after.permits {
        return Ok(false);
    }
    if spec.arguments.dead_letter_exchange.is_some() {
        vhost.require_current().await?;
    }
    let (mut overflow, now) = (ready.saturating_sub(allowed.entries), now_ms());
    let mut forwarder =
        Forwarder::new(vhost, session.through(spec.arguments.dead_letter_exchange.as_deref())).for_copies();
    let (mut removed, mut bytes, mut refusal) = (0, 0, None);
    let (mut stored, mut routed, mut last) = (queue.sweeper.stored.lock().await, BTreeSet::new(), None);
    let mut has_overflowed = false;
    while bytes < MAX_TAKEN_BYTES
        && let Some(Item { id, message, .. }) = feed.next()
    {
        let overflows = overflow > 0 && id.position < allowed.from;
        // A message expires only at the head, which it has not reached if it overflows together with the one before it.
        let reason = match (overflows, queue.has_expired(&message, now)) {
            (true, is_overdue) if has_overflowed || !is_overdue => Reason::MaxLength,
            (_, true) => Reason::Expired,
            (_, false) => break,
        };
        has_overflowed = matches!(reason, Reason::MaxLength);
        // The limits and the dead letter exchange must be those of one policy.
        if queue.current().arguments != spec.arguments {
            break;
        }
        if let Some(letter) = DeadLetter::of(&message, &queue.name, &spec.arguments, reason, now) {
            if removed == 0 && vhost.route(&Routed::of(&letter.content, &letter.headers)).is_empty() {
                vhost.catch_up().await?;
            }
            match route_dead_letter(vhost, &session, queue, &letter).await {
                Ok(all) => {
                    for Copies { message, queues } in all {
                        for target in &queues {
                            let copy = (id, target.spec.id);
                            routed.insert(copy);
                            if !stored.contains(&copy) {
                                forwarder.send_to(target, &message, copy).await;
                            }
                        }
                    }
                }
                // The messages before this one must still be acknowledged, or each sweep would repeat their dead letters.
                Err(error) => {
                    refusal = Some(error);
                    break;
                }
            }
            bytes += message.body.len();
        }
        (overflow, removed, last) = (overflow.saturating_sub(1), removed + 1, Some(id));
        feed.settle(id);
    }
    let mut failures = BTreeMap::from_iter(forwarder.flush().await);
    stored.retain(|(id, _)| Some(*id) > last);
    routed.retain(|copy| !failures.contains_key(copy));
    if let Some((_, error)) = failures.pop_last() {
        stored.append(&mut routed);
        return Err(error.into());
    }
    broker.discards().note(discarding::Reason::QueueLimit, Unit::Entries, removed);
    let acks = feed.take_effects().acks;
    acknowledge(vhost, queue, &mut links, consumer, acks).await;
    refusal.map_or(Ok(removed > 0), |error| Err(error.into()))
}

/// Acknowledges entries, and does so again if the topic has closed meanwhile.
pub(crate) async fn acknowledge<T>(
    vhost: &VirtualHost,
    queue: &Queue,
    links: &mut Links<T>,
    consumer: ConsumerId,
    ids: Vec<AckId>,
) {
    let mut is_due = !ids.is_empty();
    let acknowledged = async {
        while std::mem::take(&mut is_due) {
            links.ack(consumer, Ack::ByIndex(AckIds::Many(ids.clone())), None);
            // The topic answers after it has taken them or closed the consumer. A receipt would wait for the disk.
            let _ = queue.depth(vhost.broker()).await;
            while let Some(event) = links.next_event() {
                is_due |= matches!(event, LinkEvent::Subscribed { .. });
            }
            while links.is_opening(consumer) {
                links.event().await;
                is_due = true;
            }
        }
    };
    // Without the acknowledgements, the messages are in the queue again.
    let _ = timeout(MOVE_TIMEOUT, acknowledged).await;
}

/// Moves up to `count` messages into `feed`, and the remaining chunks of the last. Returns their bytes.
pub(crate) async fn take(
    queue: &Queue,
    links: &mut Links<()>,
    consumer: ConsumerId,
    feed: &mut Feed,
    count: u32,
) -> usize {
    let (mut bytes, mut is_incomplete) = (0, false);
    links.flow(consumer, feed.permits_for(count, 0).unwrap_or_default());
    while feed.has_permits() && bytes < MAX_TAKEN_BYTES
        || is_incomplete && bytes < max_unpacked_bytes(links.session().broker())
    {
        if !feed.has_permits() {
            links.flow(consumer, 1);
        }
        // A sweep that has whole messages removes those first. The next round takes the rest.
        let patience = if bytes == 0 || is_incomplete { TAKE_TIMEOUT } else { Duration::ZERO };
        let Some(LinkEvent::Entry { entry, weight, .. }) = next_event(queue, links, patience).await else { break };
        is_incomplete = EntryFacts::of(&entry.entry).chunk.is_some_and(|chunk| !chunk.is_last);
        bytes += weight;
        links.outbox().written(weight);
        feed.on_entry(entry, 0);
    }
    bytes
}

/// Waits for an event while the queue has a message to send, however slowly that is read, but at most for `patience`.
async fn next_event(queue: &Queue, links: &mut Links<()>, patience: Duration) -> Option<LinkEvent<()>> {
    let deadline = Instant::now() + patience;
    loop {
        if let Ok(event) = timeout(TAKE_INTERVAL, links.event()).await {
            return Some(event);
        }
        // The topic answers after it has sent whatever it no longer counts as ready.
        let depth = queue.depth(links.session().broker()).await.ok()?;
        if depth.ready() == 0 || Instant::now() >= deadline {
            return links.next_event();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ready_entries_count_against_the_limit_in_bytes() {
        let (mut sizes, mut next) = (Sizes::default(), 0..);
        let mut check = |new: &[u32], ready, expected| {
            let new = new.iter().zip(&mut next).map(|(bytes, entry)| Size {
                position: Position::new(1, entry),
                bytes: *bytes,
                is_first: true,
                is_last: true,
            });
            assert_eq!(sizes.allowed(new, ready, Limits { messages: u64::MAX, bytes: 10 }), expected);
        };
        check(&[4, 4], 2, u64::MAX);
        check(&[4], 3, 2);
        check(&[], 3, 2);
        check(&[], 2, u64::MAX);
        check(&[6], 1, u64::MAX);
        check(&[11], 2, 0);
    }

    /// `m` is a message, and `<->` are the chunks of one. Each entry has one byte.
    #[test]
    fn the_chunks_of_a_message_count_once_and_go_together() {
        for (entries, messages, bytes, expected) in
            [("m<->", 2, 9, u64::MAX), ("m<->m", 2, 9, 4), ("<->mm", 2, 9, 2), ("<->m", 9, 3, 1), ("<->", 9, 1, 0)]
        {
            let size = |(kind, entry)| Size {
                position: Position::new(1, entry),
                bytes: 1,
                is_first: matches!(kind, 'm' | '<'),
                is_last: matches!(kind, 'm' | '>'),
            };
            let (new, ready) = (entries.chars().zip(0..).map(size), entries.len() as u64);
            let limits = Limits { messages, bytes };
            assert_eq!(Sizes::default().allowed(new.clone(), ready, limits), expected, "{entries}");
            let mut sizes = Sizes::default();
            let one_by_one = Vec::from_iter(new.map(|size| sizes.allowed([size].into_iter(), ready, limits)));
            assert_eq!(one_by_one.last(), Some(&expected), "{entries}");
        }
    }
}
