//! A shard: one thread that owns topics. In each loop iteration it drains its mailbox, passes the commands to the
//! topics, performs their effects in order, and finally hands each connection its output. Topics are addressed by a
//! *key*, a number that is unique in the shard. A *tick* is their periodic maintenance, and a *round* is an operation
//! on many topics that is spread over loop iterations.
//!
//! The clock and task spawning come from a [`ShardRuntime`]: tokio in production ([`start_shard`]), or the cluster
//! simulator ([`run_shard`]).

mod adds;
mod commands;
mod evicting;
mod load_queue;
mod opening;
mod releases;
mod rounds;
mod runtime;
mod sessions;
mod topic_config;
mod turns;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::hash::Hash;
use std::ops::Bound;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use ::runtime::TaskKind;
use bookkeeper_proto::{AddDone, AddSink, LedgerId};
use broker_types::{BrokerConfig, BrokerError, BrokerErrorKind};
use ledger::ErrorChain;
use managed_ledger::{
    Context, Effect, Effects, Event, ManagedLedger, ManagedLedgerConfig, Now, OpenError, Revision, StoreSettings,
    TaskResult,
};
use pulsar_proto::{Domain, NamespaceName, TopicName, TxnId};
use rustc_hash::{FxHashMap, FxHashSet};
use tenant_budget::Pool;
use tokio::sync::oneshot;
use traces::{Recorder, Tracer};

use self::adds::Adds;
use self::evicting::Evictions;
use self::load_queue::LoadQueue;
use self::opening::{FailedOpening, OpenedStorage};
use self::rounds::{RoundOperation, Rounds};
pub use self::runtime::{ShardRuntime, run_shard, start_shard};
use crate::ack_log::{self, AckLogEvent};
use crate::background_tasks::{BackgroundTask, BackgroundTaskResult};
use crate::deleting::ClosedTopic;
use crate::mailbox::{Command, Mailbox, OwnershipGrant, Reply, TopicRequest};
use crate::memory::Charge;
use crate::outbound::Outboxes;
use crate::placement::ShardPin;
use crate::producing::MAX_BATCH_MESSAGES;
use crate::topic::{Env, NamespaceLatencies, ShardContext, Topic, Window};

/// How often topics are ticked. A shard without topics does not tick.
const TICK: Duration = Duration::from_secs(1);

/// The result of a task that the shard spawned.
enum Completion {
    /// The version of a topic's node, which was read after a lost session.
    NodeRead {
        topic: u64,
        revision: Result<Option<Revision>, ()>,
    },
    /// A task of a topic's managed ledger has finished.
    Finished {
        topic: u64,
        result: TaskResult,
        /// When the task was started, if it is a read.
        read_since_us: Option<u64>,
    },
    Opened {
        key: u64,
        name: TopicName,
        grant: OwnershipGrant,
        result: Result<OpenedStorage, OpenError>,
    },
    Deleted {
        name: TopicName,
        pin: ShardPin,
        result: Result<(), OpenError>,
        reply: Reply<()>,
    },
    BackgroundTask {
        topic: u64,
        done: BackgroundTaskResult,
    },
    AckLog {
        topic: u64,
        subscription: Arc<str>,
        event: AckLogEvent,
    },
    /// A timer that the topic requested has fired.
    Timer {
        topic: u64,
    },
}

/// The queue of task results. It is used on one thread, so it needs no lock.
struct Completions {
    queue: RefCell<Vec<Completion>>,
    mailbox: Arc<Mailbox>,
}

impl Completions {
    fn push(&self, completion: Completion) {
        self.queue.borrow_mut().push(completion);
        self.mailbox.wake();
    }
}

/// The state of a topic that this shard knows by name. Its [`ShardPin`] is with the waiting grants, the open topic or the
/// task that deletes it.
enum TopicSlot {
    /// The topic is being opened; these requests wait for it.
    Loading(Vec<(OwnershipGrant, TopicRequest)>),
    /// The topic is open under this key.
    Open(u64),
    /// The topic is closed and its data is being deleted.
    Deleting,
}

fn topics_with_prefix(
    names: &mut BTreeMap<TopicName, TopicSlot>,
    text: String,
) -> impl Iterator<Item = (&TopicName, &mut TopicSlot)> {
    let from = names.range_mut::<str, _>((Bound::Included(text.as_str()), Bound::Unbounded));
    from.take_while(move |(name, _)| name.as_str().starts_with(&text))
}

fn topics_of_namespace<'a>(
    names: &'a mut BTreeMap<TopicName, TopicSlot>,
    domain: Domain,
    namespace: &'a NamespaceName,
) -> impl Iterator<Item = (&'a TopicName, &'a mut TopicSlot)> {
    // Names that include a cluster may have the same prefix.
    topics_with_prefix(names, format!("{}://{}/", domain.as_str(), namespace.as_str()))
        .filter(|(name, _)| name.namespace_str() == namespace.as_str())
}

/// The shard's stage of shutdown.
enum ServiceState {
    Running,
    /// No topic is opened any more, and all are being closed. The senders are notified when no producer or consumer is
    /// left; by then every client has received the outcome of its publishes.
    Draining(Vec<oneshot::Sender<()>>),
    /// Like `Draining`, and the shard stops when its last topic is closed.
    Stopping,
}

/// Returns the settings for one of `count` shards, with the concurrent topic loads divided among them.
fn per_shard_config(mut config: BrokerConfig, count: usize) -> BrokerConfig {
    config.max_concurrent_topic_loads = config.max_concurrent_topic_loads.div_ceil(count);
    config
}

/// Releases the excess capacity that a burst has left in a map.
fn shrink<K: Eq + Hash, V>(map: &mut FxHashMap<K, V>) {
    if map.capacity() > 1024 && map.len() < map.capacity() / 8 {
        map.shrink_to(2 * map.len());
    }
}

/// Topics that waited for a connection are resumed only while fewer than this many of them have a read in flight.
const RESUMED_READS: usize = 8;

/// The state of one shard: its topics and the work queued in the current loop iteration.
struct Shard<G> {
    runtime: G,
    env: Env,
    context: Context,
    completions: Rc<Completions>,
    topics: FxHashMap<u64, Box<Topic>>,
    rounds: Rounds,
    evictions: Evictions,
    /// Adds that go to one bookie together, so that they share a commit.
    adds: Adds,
    /// Sorted by name, so that the topics of a namespace and the partitions of a topic are adjacent.
    names: BTreeMap<TopicName, TopicSlot>,
    /// Topics that failed to open. Requests get the cached error until the backoff has elapsed.
    failed: FxHashMap<TopicName, FailedOpening>,
    loads: LoadQueue<OwnershipGrant>,
    /// The topics that were closed in this loop iteration. They stay pinned until their last output has left the shard.
    closed_pins: Vec<ShardPin>,
    out: Outboxes,
    traces: Recorder,
    next_key: u64,
    /// Topics with something to dispatch.
    dirty: Vec<u64>,
    /// Topics that were resumed one by one and have a read in flight. Cleared at every tick, because bookies may hang.
    resumed_reading: FxHashSet<u64>,
    /// Topics whose entry caches are not empty.
    caching: Vec<u64>,
    /// The cache's expiry epoch when the topics' caches were last swept.
    swept_epoch: u64,
    effects: Effects,
    /// The effects being performed, while new effects are collected in `effects`.
    performing: Effects,
    /// The most recent managed ledger configuration that differs from the default, kept for sharing between topics.
    last_config: Option<Arc<ManagedLedgerConfig>>,
    background_tasks: Vec<BackgroundTask>,
    /// Limits the compactions of this shard to one per tenant. Their memory comes from the broker's [`CompactionPool`].
    compacting: Rc<Pool>,
    /// Limits the topics whose expired records are being read.
    expiring: Rc<Pool>,
    /// The number of shards in the broker.
    shard_count: usize,
    /// The least recently used topics without clients are closed beyond this number.
    /// When inactive topics were last checked for, in monotonic milliseconds.
    inactive_checked_ms: u64,
    /// Detects the end of each statistics interval, for the shard-wide publish latencies.
    window: Window,
    /// The minimum remaining lifetime of the metadata session at the moment this process pauses.
    session_left_ms: u64,
    /// The current ownership term. Grants from earlier terms are invalid.
    term: u64,
    released: releases::Releases,
    /// The last [`Command::OldestTransactions`], kept for topics that are opened later.
    oldest_transactions: Option<Arc<[TxnId]>>,
    service: ServiceState,
}

impl<G: ShardRuntime> Shard<G> {
    /// Creates shard number `index` of `count`.
    fn new(index: usize, shard_count: usize, mut env: Env, mut context: Context, runtime: G) -> Self {
        Arc::make_mut(&mut context.config).max_messages_per_entry = Some(MAX_BATCH_MESSAGES);
        env.config = per_shard_config(env.config, shard_count);
        let sink: Arc<dyn AddSink> = env.mailbox.clone();
        let session = context.metadata.session().current();
        let session_left_ms = u64::try_from(session.timeout.as_millis()).unwrap_or(u64::MAX) / 2;
        Self {
            inactive_checked_ms: runtime.now().monotonic_ms,
            window: Window::new(runtime.now().monotonic_ms),
            runtime,
            out: Outboxes::new(index, env.outbound.clone()),
            traces: Recorder::new(Tracer::installed()),
            adds: Adds::new(sink, env.config.max_publish_buffer_bytes),
            completions: Rc::new(Completions { queue: RefCell::default(), mailbox: env.mailbox.clone() }),
            env,
            context,
            rounds: Rounds::default(),
            evictions: Evictions::default(),
            last_config: None,
            topics: FxHashMap::default(),
            names: BTreeMap::new(),
            failed: FxHashMap::default(),
            loads: LoadQueue::new(shard_count),
            closed_pins: Vec::new(),
            next_key: 0,
            dirty: Vec::new(),
            resumed_reading: FxHashSet::default(),
            caching: Vec::new(),
            swept_epoch: 0,
            effects: Effects::new(),
            performing: Effects::new(),
            background_tasks: Vec::new(),
            compacting: Rc::new(Pool::new(2)),
            expiring: Rc::new(Pool::new(3)),
            shard_count,
            session_left_ms,
            term: 0,
            released: releases::Releases::default(),
            oldest_transactions: None,
            service: ServiceState::Running,
        }
    }

    /// Runs until it was told to stop and every topic is closed.
    async fn run(mut self) {
        let mailbox = self.env.mailbox.clone();
        let completions = self.completions.clone();
        let mut batch: Vec<Command> = Vec::new();
        let mut last_tick = self.runtime.now().monotonic_ms;
        let session_ms = |monotonic_ms| monotonic_ms - ::runtime::clock::skipped().as_millis() as u64;
        let mut last_iteration = session_ms(last_tick);
        let mut was_idle = false;
        // One timer serves all iterations: registering a new one each time would wake this thread's own poll each time.
        let mut alarm = pin!(self.runtime.sleep(TICK));
        loop {
            let mut posted = pin!(mailbox.posted());
            let mut has_waited = false;
            // Each source only wakes the loop; the iteration below checks all of them. The wait is cancel-safe.
            poll_fn(|cx| {
                if posted.as_mut().poll(cx).is_ready() {
                    return Poll::Ready(());
                }
                if (!self.topics.is_empty() || self.loads.has_waiting()) && alarm.as_mut().poll(cx).is_ready() {
                    self.runtime.reset_sleep(alarm.as_mut(), TICK);
                    return Poll::Ready(());
                }
                has_waited = true;
                Poll::Pending
            })
            .await;
            // Do not yield after a commit on this thread, so that it is answered immediately: the connections were idle
            // before it.
            if !has_waited && !was_idle {
                // Connections run on this thread too, and must be polled even if the mailbox is never empty.
                tokio::task::yield_now().await;
            }
            let now = self.runtime.now();
            // With open topics the loop runs at least once a second. A pause longer than the session's remaining
            // lifetime counts as a lost session, even if that has not been reported yet. Requests sent meanwhile belong
            // to the next owners.
            let still_ms = session_ms(now.monotonic_ms) - last_iteration;
            if still_ms > self.session_left_ms && !self.topics.is_empty() {
                tracing::warn!(
                    still_ms,
                    "process paused for longer than the metadata session may have lasted; closing all topics"
                );
                self.close_all(now, |_| true);
            }
            last_iteration += still_ms;
            mailbox.take(&mut batch);
            let work = batch.len();
            for command in batch.drain(..) {
                self.command(command, now);
            }
            was_idle = has_waited && self.has_nothing_else_to_do();
            if was_idle && !self.adds.ready.is_empty() {
                let began_us = self.runtime.monotonic_us();
                self.adds.ready.send_while_idle().await;
                mailbox.use_spare_time(self.runtime.monotonic_us() - began_us);
            } else {
                self.adds.ready.send();
            }
            // Release the capacity left by a burst.
            if batch.capacity() > 4096 {
                batch = Vec::new();
            }
            let arrived = std::mem::take(&mut *completions.queue.borrow_mut());
            for completion in arrived {
                self.on_completion(completion, now);
            }
            if now.monotonic_ms.saturating_sub(last_tick) >= TICK.as_millis() as u64 {
                last_tick = now.monotonic_ms;
                self.runtime.reset_sleep(alarm.as_mut(), TICK);
                self.adds.tick(now.monotonic_ms);
                self.tick(now);
            }
            self.advance_rounds(work, now);
            self.finish_iteration(now);
            shrink(&mut self.topics);
            shrink(&mut self.failed);
            match &mut self.service {
                ServiceState::Running => {}
                ServiceState::Draining(waiting)
                    if !waiting.is_empty() && self.topics.values().all(|topic| topic.has_no_clients()) =>
                {
                    for reply in waiting.drain(..) {
                        // The caller may have stopped waiting.
                        let _ = reply.send(());
                    }
                }
                ServiceState::Draining(_) => {}
                ServiceState::Stopping if self.names.is_empty() => break,
                ServiceState::Stopping => {}
            }
        }
        mailbox.close();
    }

    /// Whether the batched adds are the only work left in this loop iteration.
    fn has_nothing_else_to_do(&self) -> bool {
        self.dirty.is_empty()
            && self.out.is_empty()
            && !self.rounds.is_in_progress()
            && self.completions.queue.borrow().is_empty()
    }

    /// Passes the results of one commit to their topics, in write order.
    fn added(&mut self, done: Vec<AddDone>, now: Now) {
        self.context.cache.block_written();
        self.adds.on_answers(&done, now.monotonic_ms);
        let mut done = done.into_iter();
        while let Some(run) = done.as_slice().chunk_by(|one, next| one.owner == next.owner).next() {
            let (owner, count) = (run[0].owner, run.len());
            let left = done.len() - count;
            self.with_topic(owner, now, |topic, ctx| topic.appended(&mut done, count, ctx));
            // The results for a topic that is closed are dropped.
            while done.len() > left {
                done.next();
            }
        }
    }

    /// Runs `act` on a topic, marks the topic as active, and performs the resulting effects.
    fn with_topic(&mut self, key: u64, now: Now, act: impl FnOnce(&mut Topic, &mut ShardContext<'_>)) {
        let mut has_woken = false;
        self.visit(key, now, |topic, ctx| {
            has_woken = topic.activity.touch();
            act(topic, ctx);
        });
        if has_woken {
            self.rounds.mark_active(key);
        }
    }

    /// Like [`Self::with_topic`], but does not mark the topic as active.
    fn visit(&mut self, key: u64, now: Now, act: impl FnOnce(&mut Topic, &mut ShardContext<'_>)) {
        // The topic is closed, and its clients have been notified.
        let Some(topic) = self.topics.get_mut(&key) else { return };
        let mut ctx = ShardContext {
            now,
            effects: &mut self.effects,
            out: &mut self.out,
            env: &self.env,
            background_tasks: &mut self.background_tasks,
            next_key: &mut self.next_key,
            traces: &mut self.traces,
        };
        act(topic, &mut ctx);
        self.perform(key, now);
    }

    /// Performs the queued effects in order, including those they produce.
    fn perform(&mut self, key: u64, now: Now) {
        let Some(topic) = self.topics.get_mut(&key) else { return };
        while !self.effects.is_empty() {
            std::mem::swap(&mut self.performing, &mut self.effects);
            for effect in self.performing.drain(..) {
                match effect {
                    Effect::Append { bookie, op } => self.adds.push(&topic.name, bookie, op, now.monotonic_ms),
                    Effect::Run(task) => {
                        let (context, completions) = (self.context.clone(), self.completions.clone());
                        let read_since_us = task.is_read().then_some(now.monotonic_us);
                        // The task ends before the topic's close, which waits for it, or with the runtime.
                        self.runtime.spawn(TaskKind::Critical("storage operation"), async move {
                            let result = task.run(&context).await;
                            completions.push(Completion::Finished { topic: key, result, read_since_us });
                        });
                    }
                    effect => {
                        let mut ctx = ShardContext {
                            now,
                            effects: &mut self.effects,
                            out: &mut self.out,
                            env: &self.env,
                            background_tasks: &mut self.background_tasks,
                            next_key: &mut self.next_key,
                            traces: &mut self.traces,
                        };
                        topic.on_effect(effect, &mut ctx);
                    }
                }
            }
        }
        if topic.dirty && !topic.is_dispatch_queued {
            topic.is_dispatch_queued = true;
            self.dirty.push(key);
        }
        for task in self.background_tasks.drain(..) {
            let turns = if matches!(task, BackgroundTask::Expire(_)) { &self.expiring } else { &self.compacting };
            let (context, completions, turns) = (self.context.clone(), self.completions.clone(), turns.clone());
            let (pool, pin, name) = (self.env.compaction_pool.clone(), topic.pin.clone(), topic.name.clone());
            // The task ends by itself or with the runtime. Its result is dropped if the topic is closed.
            self.runtime.spawn(TaskKind::Critical("background task of a topic"), async move {
                let done = task.run(context, &turns, &pool, name.tenant()).await;
                // Until here, a topic that is opened again must wait for the same turns.
                drop(pin);
                completions.push(Completion::BackgroundTask { topic: key, done });
            });
        }
        for log in topic.new_ack_logs.take_all() {
            let (completions, subscription) = (self.completions.clone(), log.subscription.clone());
            let notify = move |event| {
                completions.push(Completion::AckLog { topic: key, subscription: subscription.clone(), event })
            };
            // The task ends with the topic's close, which waits for it.
            let running = log.run(self.context.clone(), topic.issuer.clone(), notify);
            self.runtime.spawn(TaskKind::Critical("pending acknowledgement log"), running);
        }
        if let Some(at_ms) = topic.timer_request_ms.take() {
            let completions = self.completions.clone();
            let sleep = self.runtime.sleep(Duration::from_millis(at_ms.saturating_sub(now.monotonic_ms)));
            // The task ends by itself; it is harmless if the topic or the shard ends first.
            self.runtime.spawn(TaskKind::Critical("topic timer"), async move {
                sleep.await;
                completions.push(Completion::Timer { topic: key });
            });
        }
        if !topic.caching && topic.has_cached() {
            topic.caching = true;
            self.caching.push(key);
        }
        if topic.is_closed() {
            let name = topic.name.clone();
            let delete = topic.delete.take();
            let revision = topic.stored_revision();
            let store = topic.offload_store();
            let (others, ack_logs) = (topic.other_ledgers(), topic.ack_logs());
            tracing::info!(topic = %name, "topic closed");
            self.env.memory.replace(topic.charge, Charge::default());
            self.closed_pins.push(topic.pin.clone());
            if delete.is_none() && topic.leaves_backlog() {
                self.env.memory.evicted.note_changed(&name);
            }
            self.topics.remove(&key);
            self.names.remove(&name);
            self.finish_eviction(key, &name, revision, now);
            if let Some(reply) = delete {
                self.delete(name, revision, store, others, ack_logs, reply);
            }
        }
    }

    /// Deletes the data of a closed topic, unless another broker has opened it since: this broker may have lost
    /// ownership without noticing. The topic cannot be opened on this shard until the deletion has ended.
    #[expect(clippy::disallowed_methods, reason = "the topic was closed for its deletion with a permit")]
    fn delete(
        &mut self,
        name: TopicName,
        revision: Option<Revision>,
        store: StoreSettings,
        other_ledgers: Vec<LedgerId>,
        ack_logs: Vec<Arc<str>>,
        reply: Reply<ClosedTopic>,
    ) {
        let (proceed, decision) = oneshot::channel();
        drop(reply.send(Ok(ClosedTopic { revision, other_ledgers: other_ledgers.clone(), proceed })));
        let Some(revision) = revision else { return };
        self.names.insert(name.clone(), TopicSlot::Deleting);
        // The topic is in `closed_pins`, so this is a pin to this shard.
        let pin = self.env.placement.pin(&name);
        let (context, completions) = (self.context.clone(), self.completions.clone());
        self.runtime.spawn(TaskKind::Critical("topic deletion"), async move {
            let Ok(reply) = decision.await else {
                // The deletion was given up, so the name is only released.
                return completions.push(Completion::Deleted { name, pin, result: Ok(()), reply: oneshot::channel().0 });
            };
            let result = ManagedLedger::delete_closed(&context, &name.managed_ledger_name(), revision, &store).await;
            for ledger in other_ledgers.into_iter().filter(|_| result.is_ok()) {
                if let Err(error) = context.ledgers.delete(ledger).await {
                    tracing::warn!(topic = %name, %ledger, %error, "cannot delete a ledger of the deleted topic; it remains in storage");
                }
            }
            for subscription in ack_logs.iter().filter(|_| result.is_ok()) {
                ack_log::delete(&context, &name, subscription).await;
            }
            completions.push(Completion::Deleted { name, pin, result, reply });
        });
    }

    fn mark_dirty(&mut self, key: u64) {
        if let Some(topic) = self.topics.get_mut(&key)
            && !topic.is_dispatch_queued
        {
            topic.is_dispatch_queued = true;
            self.dirty.push(key);
        }
    }

    /// Evicts expired entries from the caches of idle topics when the cache's expiry epoch has advanced, and wakes the
    /// other shards to do the same.
    fn sweep_caches(&mut self) {
        let epoch = self.context.cache.expiry_epoch();
        if epoch == self.swept_epoch {
            return;
        }
        self.swept_epoch = epoch;
        let topics = &mut self.topics;
        self.caching.retain(|key| topics.get_mut(key).is_some_and(|topic| topic.expire_cache()));
        self.env.outbound.wake_shards_except(self.env.shard);
    }

    fn finish_iteration(&mut self, now: Now) {
        self.dispatch(now);
        while self.resumed_reading.len() < RESUMED_READS
            && let Some(key) = self.out.next_resumed()
        {
            self.mark_dirty(key);
            self.dispatch(now);
            if self.topics.get(&key).is_some_and(|topic| topic.is_reading()) {
                self.resumed_reading.insert(key);
            }
        }
        self.adds.ready.send();
        for topic in self.out.flush() {
            self.mark_dirty(topic);
        }
        self.out.release_grants(|key| self.topics.get(&key).is_some_and(|topic| topic.is_reading()));
        if !self.closed_pins.is_empty() {
            self.closed_pins = Vec::new();
        }
        if !self.traces.is_empty() {
            self.traces.flush(self.runtime.monotonic_us());
        }
        self.sweep_caches();
        let may_resume = self.out.is_resuming() && self.resumed_reading.len() < RESUMED_READS;
        if !self.dirty.is_empty() || self.rounds.is_in_progress() || may_resume {
            self.env.mailbox.wake();
        }
    }

    fn dispatch(&mut self, now: Now) {
        while !self.dirty.is_empty() {
            let mut keys = std::mem::take(&mut self.dirty);
            for key in keys.drain(..) {
                self.with_topic(key, now, |topic, ctx| {
                    topic.is_dispatch_queued = false;
                    topic.dispatch(ctx);
                });
            }
            if self.dirty.is_empty() && keys.capacity() <= 4096 {
                self.dirty = keys;
            }
        }
    }

    fn tick(&mut self, now: Now) {
        // A read that hangs must not keep memory from others.
        self.out.release_grants(|_| false);
        self.resumed_reading.clear();
        NamespaceLatencies::flush_all();
        self.env.placement.measure(Duration::from_millis(now.monotonic_ms));
        if self.window.ended(now.monotonic_ms, self.env.config.stats_window.as_millis() as u64).is_some() {
            self.env.publish_latencies.roll();
        }
        self.env.spare_disk_bytes = self.context.ledgers.spare_bytes();
        self.begin_ticks();
        self.load_queued(now);
        let interval = self.env.config.inactive_topics.map(|policy| policy.check_interval);
        if interval.is_some_and(|every| u128::from(now.monotonic_ms - self.inactive_checked_ms) >= every.as_millis()) {
            self.inactive_checked_ms = now.monotonic_ms;
            self.visit_all(RoundOperation::DeleteIfInactive);
        }
    }

    fn on_completion(&mut self, completion: Completion, now: Now) {
        match completion {
            Completion::Finished { topic, result, read_since_us } => {
                self.resumed_reading.remove(&topic);
                if let (Some(since_us), Some(topic)) = (read_since_us, self.topics.get(&topic)) {
                    topic.latencies.reads.observe_us(now.monotonic_us.saturating_sub(since_us));
                }
                self.with_topic(topic, now, |topic, ctx| topic.on_event(Event::Finished(result), ctx));
            }
            Completion::Opened { key, name, grant, result } => {
                self.loads.finish(key);
                self.opened(key, name, grant, result, now);
                self.load_queued(now);
            }
            Completion::BackgroundTask { topic, done } => {
                self.resumed_reading.remove(&topic);
                self.with_topic(topic, now, |topic, ctx| topic.on_background_task(done, ctx));
            }
            Completion::AckLog { topic, subscription, event } => {
                self.with_topic(topic, now, |topic, ctx| topic.on_ack_log_event(&subscription, event, ctx));
            }
            Completion::NodeRead { topic, revision } => self.node_was_read(topic, revision, now),
            Completion::Timer { topic } => self.with_topic(topic, now, Topic::on_timer),
            Completion::Deleted { name, pin, result, reply } => {
                self.names.remove(&name);
                drop(pin);
                let result = result.map_err(|error| {
                    let message = format!("cannot delete topic {name}: {}", ErrorChain(&error));
                    BrokerError::new(BrokerErrorKind::Metadata, message)
                });
                drop(reply.send(result));
            }
        }
    }
}
