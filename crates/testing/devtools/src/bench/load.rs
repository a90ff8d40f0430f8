//! The protocol-independent part of the load generator: schedules batches and records their latencies.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use tokio::sync::Notify;
use tokio::time::{sleep, sleep_until};

use super::case::{PublishMode, ReadingClient, Topology};
use super::latencies::Latencies;
use super::plot::Timeline;
use super::target::Target;
use super::{entries, kafka, locked, now, pulsar};
use crate::run::Failed;

/// How consumers acknowledge.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub(crate) enum Acks {
    #[default]
    Individual,
    Cumulative,
}

/// The parameters of one benchmark run.
#[derive(Debug, Clone)]
pub(crate) struct Plan {
    pub(crate) target: Target,
    /// The prefix of the run's topic names.
    pub(crate) name: String,
    /// The number that ends each topic's name. If this is empty, it is the topic's index.
    pub(crate) topic_numbers: Vec<u64>,
    pub(crate) topology: Topology,
    /// The number of messages that are sent at full load before the fixed rate and the consumers start.
    pub(crate) backlog_messages: u64,
    pub(crate) warmup: Duration,
    /// The length of the measurement that follows the warm-up.
    pub(crate) measured: Duration,
    /// The size of one message in bytes.
    pub(crate) size: u64,
    /// The number of messages per batch at full load.
    pub(crate) batch_messages: u64,
    /// The same for the topics after the first, if it differs.
    pub(crate) batch_messages_beside: Option<u64>,
    /// At a fixed rate, the messages of this many microseconds are due together.
    pub(crate) tick_us: u64,
    /// Whether single messages stay batches of their own in a Kafka request.
    pub(crate) keeps_messages_apart: bool,
    /// The maximum number of messages that await a receipt.
    pub(crate) max_in_flight: u64,
    pub(crate) receiver_queue: u32,
    pub(crate) acks: Acks,
    /// The consumers' rate limit, or `None` for unlimited.
    pub(crate) read_bytes_per_second: Option<u64>,
    /// The rate limit of a reader that catches up beside the load, or `None` for unlimited.
    pub(crate) catch_up_bytes_per_second: Option<u64>,
    /// The number of topics of that reader.
    pub(crate) catch_up_topics: u64,
    pub(crate) reading_client: ReadingClient,
    /// The time for which a backlog rests before it is read.
    pub(crate) backlog_age: Duration,
    /// Whether Pulsar's protocol is spoken by a client that reconnects, even where [`entries`] could be used.
    pub(crate) needs_full_client: bool,
    /// Whether the ack quorum is raised to all replicas.
    pub(crate) waits_for_all_replicas: bool,
    /// The timestamp of the first Kafka record, instead of the clock. It grows by a millisecond for each record.
    pub(crate) first_timestamp_ms: Option<u64>,
}

/// The state shared by the producers, the consumers and the measuring thread. Times are in microseconds since its
/// creation.
pub(crate) struct Load {
    pub(crate) plan: Plan,
    /// Whether the consumers have subscribed, so that they receive everything published from now on.
    pub(crate) is_subscribed: AtomicBool,
    /// When the fixed rate started, which waits until a backlog has left the caches. Messages that were due before are
    /// the backlog.
    pub(crate) rate_started_us: OnceLock<u64>,
    /// Whether the consumers may start. Until then, nothing waits for deliveries.
    pub(crate) may_consume: AtomicBool,
    /// The maximum number of messages to send.
    pub(crate) limit: AtomicU64,
    /// The number of messages handed to the producers.
    pub(crate) sent: AtomicU64,
    /// When the batch that was last handed to the producers was due.
    pub(crate) last_due_us: AtomicU64,
    /// The number of messages whose receipt has arrived.
    pub(crate) published: AtomicU64,
    /// The number of messages received, summed over all subscriptions.
    pub(crate) consumed: AtomicU64,
    /// The part of `consumed` that belongs to the backlog.
    backlog_consumed: AtomicU64,
    /// The latencies from the time when a message was due until its receipt.
    pub(crate) publish: Mutex<Windows>,
    /// The latencies from the time when a message was due until a consumer received it.
    pub(crate) end_to_end: Mutex<Windows>,
    /// Wakes the schedule when a counter or the clock has advanced.
    progress: Notify,
    started: Instant,
}

/// Latencies, grouped by the measurement window (a span of time) in which their messages were due to be sent.
#[derive(Default)]
pub(crate) struct Windows {
    /// The start time and the latencies of each window.
    pub(crate) all: Vec<(u64, Latencies)>,
    pub(crate) timeline: Timeline,
}

/// Messages for one topic that are due to be sent at the same time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Batch {
    /// The index of the topic or Kafka partition.
    pub(crate) topic: usize,
    pub(crate) messages: u64,
    /// The time at which the messages were due, in microseconds since the [`Load`] was created.
    pub(crate) due_us: u64,
}

/// Assigns batches to the topics round-robin. Each topic first gets one message, so that creating its first ledger is
/// not measured.
pub(crate) struct Schedule<'a> {
    load: &'a Load,
    mode: PublishMode,
    batches: u64,
    /// The last tick whose messages were sent.
    tick: Option<u64>,
}

/// How many messages the producers may be ahead of the consumers at full load, so that both are measured at the same
/// rate.
const AHEAD_MESSAGES: u64 = 50_000;
/// The limit on bytes in flight, which large messages reach before the limits on the message count.
const MAX_IN_FLIGHT_BYTES: u64 = 64 << 20;
/// The usual length of a tick. It is one millisecond, the batching delay of the official clients.
pub(super) const TICK_US: u64 = 1000;

impl Plan {
    pub(crate) fn messages_of(&self, megabytes: u64) -> u64 {
        (megabytes * 1_000_000).div_ceil(self.size)
    }

    /// Returns how many of the `messages` that [`fill`](Self::fill) writes go to the first `topics` topics.
    pub(crate) fn messages_in_first(&self, topics: u64, messages: u64) -> u64 {
        let mut theirs = topics.min(messages);
        let mut left = messages.saturating_sub(self.topology.topics);
        let mut topic = 0;
        while left > 0 {
            let batch = self.batch_messages_of(topic).min(left);
            theirs += if topic < topics { batch } else { 0 };
            left -= batch;
            topic = (topic + 1) % self.topology.topics;
        }
        theirs
    }

    fn batch_messages_of(&self, topic: u64) -> u64 {
        self.batch_messages_beside.filter(|_| topic > 0).unwrap_or(self.batch_messages)
    }

    fn uses_full_client(&self) -> bool {
        self.needs_full_client || self.topology.shared.is_some() || self.topology.keys.is_some()
    }

    /// Creates a backlog of `messages` messages in each subscription.
    pub(crate) async fn fill(&self, messages: u64) -> Result<(), Failed> {
        if self.target.kind.is_kafka() {
            kafka::create(self).await?
        } else {
            pulsar::create(self).await?
        }
        let load = Load::new(Plan { topology: Topology { subscriptions: 0, ..self.topology }, ..self.clone() });
        load.limit.store(messages, Relaxed);
        with_background(load.produce(PublishMode::Full), until(|| load.published.load(Relaxed) >= messages)).await
    }

    /// Consumes the backlog that [`fill`](Self::fill) created.
    pub(crate) async fn drain(&self, messages: u64) -> Result<(), Failed> {
        let load = Load::new(self.clone());
        with_background(load.consume(), until(|| load.consumed.load(Relaxed) >= messages * self.topology.subscriptions))
            .await
    }

    /// Deletes the run's topics, so that the server can discard the messages.
    pub(crate) async fn remove(&self) -> Result<(), Failed> {
        if self.target.kind.is_kafka() { kafka::remove(self).await } else { pulsar::remove(self).await }
    }
}

impl Load {
    pub(crate) fn new(plan: Plan) -> Arc<Self> {
        Arc::new(Load {
            rate_started_us: if plan.backlog_messages == 0 { OnceLock::from(0) } else { OnceLock::new() },
            may_consume: AtomicBool::new(plan.backlog_messages == 0),
            plan,
            is_subscribed: AtomicBool::new(false),
            limit: AtomicU64::new(u64::MAX),
            sent: AtomicU64::new(0),
            last_due_us: AtomicU64::new(0),
            published: AtomicU64::new(0),
            consumed: AtomicU64::new(0),
            backlog_consumed: AtomicU64::new(0),
            publish: Mutex::default(),
            end_to_end: Mutex::default(),
            progress: Notify::new(),
            started: now(),
        })
    }

    /// Produces messages until an error occurs or the future is dropped.
    pub(crate) async fn produce(self: &Arc<Self>, mode: PublishMode) -> Result<(), Failed> {
        let schedule = Schedule { load: self, mode, batches: 0, tick: None };
        if self.plan.target.kind.is_kafka() {
            kafka::produce(self, schedule).await
        } else if self.plan.uses_full_client() {
            pulsar::produce(self, schedule).await
        } else {
            entries::produce(self, schedule).await
        }
    }

    /// Consumes messages until an error occurs or the future is dropped, provided that there are subscriptions.
    pub(crate) async fn consume(self: &Arc<Self>) -> Result<(), Failed> {
        until(|| self.may_consume.load(Relaxed)).await;
        if self.plan.target.kind.is_kafka() {
            kafka::consume(self).await
        } else if self.plan.uses_full_client() {
            pulsar::consume(self).await
        } else {
            entries::consume(self).await
        }
    }

    pub(crate) fn now_us(&self) -> u64 {
        (now() - self.started).as_micros() as u64
    }

    /// Blocks until the next tick and wakes the schedule. The runtime's timers are not used, because they would add a
    /// millisecond to every latency.
    pub(crate) fn sleep_until_tick(&self) {
        std::thread::sleep(Duration::from_micros(self.plan.tick_us - self.now_us() % self.plan.tick_us));
        self.progress.notify_one();
    }

    /// Starts a new measurement window, which ends the previous one.
    pub(crate) fn begin_window(&self) {
        for windows in [&self.publish, &self.end_to_end] {
            locked(windows).all.push((self.now_us(), Latencies::default()));
        }
    }

    pub(crate) fn on_published(&self, batch: Batch) {
        locked(&self.publish).record(batch, self.now_us());
        self.published.fetch_add(batch.messages, Relaxed);
        self.progress.notify_one();
    }

    /// Records a consumed batch, and waits if the consumers' rate limit requires it.
    pub(crate) async fn on_consumed(&self, batch: Batch) {
        locked(&self.end_to_end).record(batch, self.now_us());
        if self.rate_started_us.get().is_some_and(|started_us| batch.due_us < *started_us) {
            self.backlog_consumed.fetch_add(batch.messages, Relaxed);
        }
        let consumed = self.consumed.fetch_add(batch.messages, Relaxed);
        self.progress.notify_one();
        if let Some(rate) = self.plan.read_bytes_per_second {
            let due = self.started + Duration::from_secs_f64((consumed * self.plan.size) as f64 / rate as f64);
            sleep_until(due.into()).await;
        }
    }

    /// Returns whether `messages` messages have been confirmed and delivered to every subscription.
    pub(crate) fn is_confirmed_and_delivered(&self, messages: u64) -> bool {
        self.published.load(Relaxed) >= messages && self.has_delivered(messages)
    }

    /// Returns whether every subscription has received the whole backlog.
    pub(crate) fn is_backlog_delivered(&self) -> bool {
        self.backlog_consumed.load(Relaxed) >= self.plan.backlog_messages * self.plan.topology.subscriptions
    }

    fn has_delivered(&self, messages: u64) -> bool {
        !self.may_consume.load(Relaxed) || self.consumed.load(Relaxed) >= messages * self.plan.topology.subscriptions
    }

    async fn wait(&self, is_met: impl Fn() -> bool) {
        while !is_met() {
            self.progress.notified().await;
        }
    }
}

impl Windows {
    fn record(&mut self, Batch { due_us, messages, .. }: Batch, now_us: u64) {
        let Some((_, latencies)) = self.all.iter_mut().rfind(|(from_us, _)| *from_us <= due_us) else { return };
        latencies.record(now_us - due_us, messages);
        let first_us = self.all[0].0;
        self.timeline.record(due_us - first_us..now_us - first_us);
    }
}

impl Schedule<'_> {
    /// Waits until the next batch is due and [`Plan::max_in_flight`] allows it. Never returns once the message limit is
    /// reached.
    pub(crate) async fn next(&mut self) -> Batch {
        let (load, plan) = (self.load, &self.load.plan);
        let sent = load.sent.load(Relaxed);
        if self.batches == plan.topology.topics {
            load.wait(|| load.is_confirmed_and_delivered(sent)).await;
        }
        let most = MAX_IN_FLIGHT_BYTES / plan.size;
        let (messages, due_us) = match self.mode {
            _ if self.batches < plan.topology.topics => (1, None),
            _ if sent < plan.backlog_messages => (plan.batch_messages.min(plan.backlog_messages - sent), None),
            PublishMode::Single => (1, None),
            PublishMode::Full => {
                load.wait(|| load.has_delivered(sent.saturating_sub(AHEAD_MESSAGES.min(most)))).await;
                (plan.batch_messages_of(self.batches % plan.topology.topics), None)
            }
            PublishMode::Rate { messages_per_second } => {
                load.wait(|| load.rate_started_us.get().is_some()).await;
                let (tick, messages) =
                    next_due(self.tick.unwrap_or(load.now_us() / plan.tick_us), plan.tick_us, messages_per_second);
                self.tick = Some(tick);
                load.wait(|| load.now_us() >= tick * plan.tick_us).await;
                (messages, Some(tick * plan.tick_us))
            }
        };
        let max_in_flight =
            if self.mode == PublishMode::Single { 1 } else { plan.max_in_flight.min(most).max(messages) };
        load.wait(|| sent + messages <= load.published.load(Relaxed) + max_in_flight).await;
        let messages = messages.min(load.limit.load(Relaxed).saturating_sub(sent));
        load.wait(|| messages > 0).await;
        load.sent.fetch_add(messages, Relaxed);
        let topic = (self.batches % plan.topology.topics) as usize;
        self.batches += 1;
        let due_us = due_us.unwrap_or_else(|| load.now_us());
        load.last_due_us.store(due_us, Relaxed);
        Batch { topic, messages, due_us }
    }
}

/// Runs `work` concurrently with `background`. Returns the result of `work`, or the error of `background` if that fails
/// first.
pub(crate) async fn with_background<T>(
    background: impl Future<Output = Result<(), Failed>>,
    work: impl Future<Output = T>,
) -> Result<T, Failed> {
    // The future that is dropped is no longer needed.
    tokio::select! {
        Err(why) = background => Err(why),
        done = work => Ok(done),
    }
}

pub(crate) async fn until(is_met: impl Fn() -> bool) {
    while !is_met() {
        sleep(Duration::from_millis(5)).await;
    }
}

/// Returns the first tick after `last` at which messages are due, and their number.
fn next_due(last: u64, tick_us: u64, messages_per_second: u64) -> (u64, u64) {
    let ticks_per_second = 1_000_000 / tick_us;
    let due_by = |tick| tick * messages_per_second / ticks_per_second;
    let tick = ((due_by(last) + 1) * ticks_per_second).div_ceil(messages_per_second);
    (tick, due_by(tick) - due_by(last))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn live_messages_do_not_count_as_backlog() {
        let args: crate::bench::Args = clap::Parser::parse_from(["bench"]);
        let load = Load::new(Plan { backlog_messages: 2, ..args.plan(&"full".parse().unwrap(), Target::default()) });
        load.rate_started_us.set(100).unwrap();
        for (due_us, is_delivered) in [(10, false), (100, false), (200, false), (99, true)] {
            load.on_consumed(Batch { topic: 0, messages: 1, due_us }).await;
            assert_eq!(load.is_backlog_delivered(), is_delivered, "{due_us}");
        }
    }

    #[test]
    fn the_first_topics_get_their_share_of_a_backlog() {
        let args: crate::bench::Args = clap::Parser::parse_from(["bench"]);
        let plan = args.plan(&"drain-1+topics-3+batch-10".parse().unwrap(), Target::default());
        // Each topic gets one message, and then they get 10, 10, 10 and 5 in turn.
        assert_eq!([1, 2, 3].map(|topics| plan.messages_in_first(topics, 38)), [16, 27, 38]);
        assert_eq!(Plan { batch_messages_beside: Some(2), ..plan }.messages_in_first(1, 38), 28);
    }

    #[test]
    fn a_second_holds_exactly_the_rate() {
        for rate in [1, 7, 999, 1000, 1500, 10_000] {
            let batches = std::iter::successors(Some((123, 0)), |(tick, _)| Some(next_due(*tick, TICK_US, rate)));
            assert_eq!(batches.take_while(|(tick, _)| *tick <= 1123).map(|(_, messages)| messages).sum::<u64>(), rate);
        }
    }

    #[test]
    fn a_late_receipt_counts_where_its_message_was_due() {
        let mut windows =
            Windows { all: [100, 200].map(|from| (from, Latencies::default())).into(), ..Default::default() };
        [50, 150, 250].into_iter().for_each(|due_us| windows.record(Batch { topic: 0, messages: 1, due_us }, 300));
        assert_eq!(windows.all.iter().map(|(_, took)| took.max().as_micros()).collect::<Vec<_>>(), [150, 50]);
    }
}
