//! Moves due messages from the topic in which they have waited, the *schedule*, to their destinations.
//!
//! A listener consumes its schedule, adds the copies that each message needs, and settles the message as it is told.
//! `lanes` decides what is written when. Each batch has a task, so a destination that does not answer holds up others
//! only while its copies fill the memory, from which they are postponed after [`Schedule::PATIENCE`]. A listener whose
//! schedule several tenants share keeps them from filling it; see [`Releaser::has_spare_room`].

mod lanes;

use std::hash::Hash;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::rc::Rc;
use std::time::Duration;

use futures_util::FutureExt as _;
use runtime::{HashMap, TaskKind};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

pub use self::lanes::{Due, Settlement};
use self::lanes::{Effect, Event, Lanes};
use crate::now_ms;

/// A writer is dropped with its producers when it has not been used for this long, or at most twice as long.
const IDLE_TIME: Duration = Duration::from_secs(15);

/// The longest wait for a due time, so that a change of the wall clock is noticed.
const LONGEST_SLEEP: Duration = Duration::from_secs(2);

/// How a listener stores the copies of its due messages.
pub trait Schedule: 'static {
    /// Names a message of the schedule.
    type Id: Copy + Ord;
    type Destination: Clone + Eq + Hash;
    type Content;
    /// The producers for one destination, or for the schedule. They should be [for due
    /// messages](crate::Links::for_due_messages).
    type Writer;

    /// How long a destination that stores nothing keeps its order while its copies fill the memory, so that all later
    /// messages wait.
    const PATIENCE: Duration;

    fn writer(&self) -> Self::Writer;

    /// Stores copies in their common destination, in order. Returns for each whether it is durable, or may be dropped.
    fn release(&self, writer: &mut Self::Writer, batch: &[DueOf<Self>]) -> impl Future<Output = Vec<bool>>;

    /// Stores copies in the schedule again, each for its destination alone. Returns for each whether it is durable.
    fn postpone(&self, writer: &mut Self::Writer, batch: &[DueOf<Self>]) -> impl Future<Output = Vec<bool>>;
}

pub type DueOf<S> = Due<<S as Schedule>::Id, <S as Schedule>::Destination, <S as Schedule>::Content>;

/// Releases the messages of one schedule. It must run on a shard's thread. Dropping it gives up the batches in flight.
pub struct Releaser<S: Schedule> {
    schedule: Rc<S>,
    lanes: Lanes<S::Id, S::Destination, S::Content>,
    /// The writers without a batch, and when each was last used.
    idle: HashMap<Option<S::Destination>, (S::Writer, Instant)>,
    next_closing: Instant,
    tasks: JoinSet<()>,
    /// The queue has at most one item for each lane.
    sender: mpsc::UnboundedSender<Written<S>>,
    written: mpsc::UnboundedReceiver<Written<S>>,
}

struct Written<S: Schedule> {
    lane: Option<S::Destination>,
    writer: S::Writer,
    batch: Vec<DueOf<S>>,
    outcomes: std::thread::Result<Vec<bool>>,
}

impl<S: Schedule> Releaser<S> {
    pub fn new(schedule: S) -> Releaser<S> {
        let (sender, written) = mpsc::unbounded_channel();
        let (lanes, (idle, tasks)) = (Lanes::new(S::PATIENCE.as_millis() as u64), Default::default());
        Releaser { schedule: Rc::new(schedule), lanes, idle, next_closing: Instant::now(), tasks, sender, written }
    }

    /// Whether another message may be added. It changes only in the methods that take `&mut self`.
    pub fn has_room(&self) -> bool {
        self.lanes.has_room()
    }

    /// Whether a copy of this size may keep its content in memory at no cost to others. As long as all other copies are
    /// added [without it](Due::is_in_memory), no destination waits for another, and none is postponed for being slow.
    pub fn has_spare_room(&self, bytes: usize) -> bool {
        self.lanes.stays_uncrowded_with(bytes)
    }

    pub fn is_writing(&self) -> bool {
        self.lanes.is_writing()
    }

    /// Whether the batch in flight to a destination has taken at least `time`.
    pub fn is_stalled(&self, destination: &S::Destination, time: Duration) -> bool {
        self.lanes.is_stalled(destination, now_ms().saturating_sub(time.as_millis() as u64))
    }

    /// Makes room at the expense of the [stalled](Self::is_stalled) destinations: their batches in flight no longer take
    /// any, and those of their waiting copies that `is_moved` selects get the destination `to`.
    pub fn redirect_stalled(&mut self, time: Duration, to: &S::Destination, is_moved: impl Fn(&S::Content) -> bool) {
        self.lanes.redirect_stalled(now_ms().saturating_sub(time.as_millis() as u64), to, is_moved);
    }

    /// Returns the destinations that still lack a message which has come again after [`Settlement::Return`].
    pub fn missing(&self, id: S::Id) -> Option<&[S::Destination]> {
        self.lanes.missing(id)
    }

    /// Adds all copies of a message. Those that are added before the next step are ordered by their due times.
    pub fn add(&mut self, copies: Vec<DueOf<S>>) {
        self.lanes.on_event(now_ms(), Event::Arrived(copies), &mut Vec::new());
    }

    /// Waits until something can be done, does it, and returns the messages to settle. This is cancel-safe.
    pub async fn step(&mut self) -> Vec<(S::Id, Settlement)> {
        let event = match self.next_written().await {
            Some(Written { lane, writer, batch, outcomes }) => {
                let outcomes = outcomes.unwrap_or_else(|panic| resume_unwind(panic));
                assert_eq!(outcomes.len(), batch.len(), "each copy needs an outcome");
                self.idle.insert(lane.clone(), (writer, Instant::now()));
                Event::Written(lane, batch.into_iter().zip(outcomes).collect())
            }
            None => Event::Tick,
        };
        let (mut effects, mut settled) = (Vec::new(), Vec::new());
        self.lanes.on_event(now_ms(), event, &mut effects);
        for effect in effects {
            match effect {
                Effect::Write(lane, batch) => self.write(lane, batch),
                Effect::Settle(id, settlement) => settled.push((id, settlement)),
            }
        }
        settled
    }

    /// Returns `None` when a timer is due first.
    async fn next_written(&mut self) -> Option<Written<S>> {
        let now = Instant::now();
        if self.next_closing <= now {
            self.idle.retain(|_, (_, used)| now < *used + IDLE_TIME);
            self.next_closing = now + IDLE_TIME;
        }
        while self.tasks.try_join_next().is_some() {}
        let until = |at_ms: u64| Duration::from_millis(at_ms.saturating_sub(now_ms())).min(LONGEST_SLEEP);
        let closing = (!self.idle.is_empty()).then(|| self.next_closing - now);
        match self.lanes.next_tick_ms(now_ms()).map(until).or(closing) {
            Some(wait) if wait.is_zero() => self.written.try_recv().ok(),
            Some(wait) => timeout(wait, self.written.recv()).await.ok().flatten(),
            None => self.written.recv().await,
        }
    }

    fn write(&mut self, lane: Option<S::Destination>, batch: Vec<DueOf<S>>) {
        let mut writer = self.idle.remove(&lane).map_or_else(|| self.schedule.writer(), |(writer, _)| writer);
        let (schedule, sender) = (Rc::clone(&self.schedule), self.sender.clone());
        runtime::spawn_local_in(&mut self.tasks, TaskKind::Job("releasing due messages"), async move {
            let is_postponing = lane.is_none();
            let writing = async {
                if is_postponing {
                    schedule.postpone(&mut writer, &batch).await
                } else {
                    schedule.release(&mut writer, &batch).await
                }
            };
            // The task of the releaser continues a panic, because it would otherwise wait for this batch for ever.
            let outcomes = AssertUnwindSafe(writing).catch_unwind().await;
            drop(sender.send(Written { lane, writer, batch, outcomes }));
        });
    }
}
