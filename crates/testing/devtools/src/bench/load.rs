//! A load, whatever the protocol: when which batch is due, and what became of it.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::sync::Notify;
use tokio::time::{sleep, sleep_until};

use super::case::{Pace, Shape};
use super::latencies::Latencies;
use super::plot::Timeline;
use super::target::Target;
use super::{kafka, locked, now, pulsar};
use crate::run::Failed;

/// How consumers acknowledge.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub(crate) enum Acks {
    #[default]
    Individual,
    Cumulative,
}

#[derive(Debug, Clone)]
pub(crate) struct Plan {
    pub(crate) target: Target,
    /// What the names of its topics begin with.
    pub(crate) name: String,
    pub(crate) shape: Shape,
    pub(crate) warmup: Duration,
    pub(crate) measured: Duration,
    pub(crate) size: u64,
    pub(crate) batch_messages: u64,
    pub(crate) window: u64,
    pub(crate) receiver_queue: u32,
    pub(crate) acks: Acks,
    /// Consumers take no more; `None`: as much as comes.
    pub(crate) read_bytes_per_second: Option<u64>,
}

/// What producers, consumers and whoever measures tell each other. Times are microseconds since it was made.
pub(crate) struct Load {
    pub(crate) plan: Plan,
    /// The consumers exist: what is published from now on comes to them.
    pub(crate) is_subscribed: AtomicBool,
    /// No more messages are offered than these.
    pub(crate) limit: AtomicU64,
    pub(crate) offered: AtomicU64,
    pub(crate) published: AtomicU64,
    pub(crate) consumed: AtomicU64,
    pub(crate) publish: Mutex<Windows>,
    pub(crate) end_to_end: Mutex<Windows>,
    /// A count or the time has moved: the schedule may go on.
    moved: Notify,
    started: Instant,
}

/// Latencies, by the window in which their messages were due.
#[derive(Default)]
pub(crate) struct Windows {
    /// Each with its beginning.
    pub(crate) all: Vec<(u64, Latencies)>,
    pub(crate) timeline: Timeline,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Batch {
    pub(crate) topic: usize,
    pub(crate) messages: u64,
    pub(crate) due_us: u64,
}

/// Gives batches to the topics in turn. First each gets one message, so that no window pays for its first ledger.
pub(crate) struct Schedule<'a> {
    load: &'a Load,
    pace: Pace,
    batches: u64,
    /// The last millisecond whose messages were offered.
    tick: Option<u64>,
}

/// At full load producers are never further ahead: what is measured is in and out at the same speed.
const AHEAD_MESSAGES: u64 = 50_000;
/// Large messages reach this before their number reaches a limit.
const UNDER_WAY_BYTES: u64 = 64 << 20;
/// Official clients batch for a millisecond.
const TICK_US: u64 = 1000;

impl Plan {
    pub(crate) fn messages_of(&self, megabytes: u64) -> u64 {
        (megabytes * 1_000_000).div_ceil(self.size)
    }

    /// Leaves a backlog of so many messages in each subscription.
    pub(crate) async fn fill(&self, messages: u64) -> Result<(), Failed> {
        if self.target.kind.is_kafka() {
            kafka::create(self).await?
        } else {
            pulsar::create(self).await?
        }
        let load = Load::new(Plan { shape: Shape { subscriptions: 0, ..self.shape }, ..self.clone() });
        load.limit.store(messages, Relaxed);
        beside(load.produce(Pace::Full), until(|| load.published.load(Relaxed) >= messages)).await
    }

    /// Reads what [`fill`](Self::fill) has left.
    pub(crate) async fn drain(&self, messages: u64) -> Result<(), Failed> {
        let load = Load::new(self.clone());
        beside(load.consume(), until(|| load.consumed.load(Relaxed) >= messages * self.shape.subscriptions)).await
    }

    /// Lets the server throw the messages away.
    pub(crate) async fn remove(&self) -> Result<(), Failed> {
        if self.target.kind.is_kafka() { kafka::remove(self).await } else { pulsar::remove(self).await }
    }
}

impl Load {
    pub(crate) fn new(plan: Plan) -> Arc<Self> {
        Arc::new(Load {
            plan,
            is_subscribed: AtomicBool::new(false),
            limit: AtomicU64::new(u64::MAX),
            offered: AtomicU64::new(0),
            published: AtomicU64::new(0),
            consumed: AtomicU64::new(0),
            publish: Mutex::default(),
            end_to_end: Mutex::default(),
            moved: Notify::new(),
            started: now(),
        })
    }

    /// Goes on until it fails or is dropped.
    pub(crate) async fn produce(self: &Arc<Self>, pace: Pace) -> Result<(), Failed> {
        let schedule = Schedule { load: self, pace, batches: 0, tick: None };
        if self.plan.target.kind.is_kafka() {
            kafka::produce(self, schedule).await
        } else {
            pulsar::produce(self, schedule).await
        }
    }

    /// Goes on until it fails or is dropped, if there are subscriptions.
    pub(crate) async fn consume(self: &Arc<Self>) -> Result<(), Failed> {
        if self.plan.target.kind.is_kafka() { kafka::consume(self).await } else { pulsar::consume(self).await }
    }

    pub(crate) fn now_us(&self) -> u64 {
        (now() - self.started).as_micros() as u64
    }

    /// Blocks until the next tick and wakes the schedule. The runtime's timers would add a millisecond to every latency.
    pub(crate) fn beat(&self) {
        std::thread::sleep(Duration::from_micros(TICK_US - self.now_us() % TICK_US));
        self.moved.notify_one();
    }

    /// Ends the window before, if any.
    pub(crate) fn begin_window(&self) {
        for windows in [&self.publish, &self.end_to_end] {
            locked(windows).all.push((self.now_us(), Latencies::default()));
        }
    }

    pub(crate) fn on_published(&self, batch: Batch) {
        locked(&self.publish).record(batch, self.now_us());
        self.published.fetch_add(batch.messages, Relaxed);
        self.moved.notify_one();
    }

    /// Returns when the consumer may take more.
    pub(crate) async fn on_consumed(&self, batch: Batch) {
        locked(&self.end_to_end).record(batch, self.now_us());
        let consumed = self.consumed.fetch_add(batch.messages, Relaxed);
        self.moved.notify_one();
        if let Some(rate) = self.plan.read_bytes_per_second {
            let due = self.started + Duration::from_secs_f64((consumed * self.plan.size) as f64 / rate as f64);
            sleep_until(due.into()).await;
        }
    }

    /// Whether so many messages have their receipts and have reached every subscription.
    pub(crate) fn has_passed(&self, messages: u64) -> bool {
        self.published.load(Relaxed) >= messages && self.has_delivered(messages)
    }

    fn has_delivered(&self, messages: u64) -> bool {
        self.consumed.load(Relaxed) >= messages * self.plan.shape.subscriptions
    }

    async fn wait(&self, is_met: impl Fn() -> bool) {
        while !is_met() {
            self.moved.notified().await;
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
    /// Waits until a batch is due and has room; for ever once the limit is reached.
    pub(crate) async fn next(&mut self) -> Batch {
        let (load, plan) = (self.load, &self.load.plan);
        let offered = load.offered.load(Relaxed);
        if self.batches == plan.shape.topics {
            load.wait(|| load.has_passed(offered)).await;
        }
        let most = UNDER_WAY_BYTES / plan.size;
        let (messages, due_us) = match self.pace {
            _ if self.batches < plan.shape.topics => (1, None),
            Pace::Single => (1, None),
            Pace::Full => {
                load.wait(|| load.has_delivered(offered.saturating_sub(AHEAD_MESSAGES.min(most)))).await;
                (plan.batch_messages, None)
            }
            Pace::Rate { messages_per_second } => {
                let (tick, messages) = next_due(self.tick.unwrap_or(load.now_us() / TICK_US), messages_per_second);
                self.tick = Some(tick);
                load.wait(|| load.now_us() >= tick * TICK_US).await;
                (messages, Some(tick * TICK_US))
            }
        };
        let window = if self.pace == Pace::Single { 1 } else { plan.window.min(most).max(messages) };
        load.wait(|| offered + messages <= load.published.load(Relaxed) + window).await;
        let messages = messages.min(load.limit.load(Relaxed).saturating_sub(offered));
        load.wait(|| messages > 0).await;
        load.offered.fetch_add(messages, Relaxed);
        let topic = (self.batches % plan.shape.topics) as usize;
        self.batches += 1;
        Batch { topic, messages, due_us: due_us.unwrap_or_else(|| load.now_us()) }
    }
}

/// The outcome of `work`, or the failure of `background`, which is dropped when the work is done.
pub(crate) async fn beside<T>(
    background: impl Future<Output = Result<(), Failed>>,
    work: impl Future<Output = T>,
) -> Result<T, Failed> {
    // Whichever is dropped is of no more use.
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

/// The first tick after `last` at which messages are due, and how many.
fn next_due(last: u64, messages_per_second: u64) -> (u64, u64) {
    let ticks_per_second = 1_000_000 / TICK_US;
    let due_by = |tick| tick * messages_per_second / ticks_per_second;
    let tick = ((due_by(last) + 1) * ticks_per_second).div_ceil(messages_per_second);
    (tick, due_by(tick) - due_by(last))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_holds_exactly_the_rate() {
        for rate in [1, 7, 999, 1000, 1500, 10_000] {
            let batches = std::iter::successors(Some((123, 0)), |(tick, _)| Some(next_due(*tick, rate)));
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
