//! Bounds what this broker has sent to one topic of another broker without an answer. The rest waits here.
//!
//! The topics of a namespace share a connection to their owner. If a rate limit or a lack of bookies holds one of them,
//! the owner keeps only its *window*, and so can go on reading for the others. A fixed window would have to be as
//! small as that of a held topic, and so would limit a fast one to that much for each round trip to its bookies.
//!
//! Invariant: the frames of a producer are sent once and in order, unless the owner has closed that producer.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

use broker::api::{PUBLISH_OVERHEAD_BYTES, Pool, Share, TopicName, give_way};
use bytes::Bytes;
use client::RawProducer;
use parking_lot::Mutex;
use runtime::clock::since_start;
use runtime::{HashMap, TaskKind};
use rustc_hash::FxHashMap;

use super::opening::Task;
use super::remote::OwnerClient;
use super::{Inbox, Incarnation, Notice};

/// A window is as large as what its topic has answered in the last [`PERIOD`], within these bounds. Its last frame may
/// exceed it.
const MIN_BYTES: usize = 256 << 10;
const MAX_BYTES: usize = 2 << 20;
const PERIOD: Duration = Duration::from_secs(1);

/// The capacity that the queues of a producer keep while nothing of it is unanswered.
const IDLE_CAPACITY: usize = 16;

/// The windows of the topics that have producers on one connection. Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct Windows(Arc<Mutex<HashMap<TopicName, Weak<Window>>>>);

/// The access of one producer to the window of its topic. Clones are the same producer.
#[derive(Clone)]
pub(super) struct Sender {
    window: Arc<Window>,
    key: u64,
}

struct Window {
    topic: TopicName,
    windows: Windows,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    next_key: u64,
    /// The open producers.
    queues: FxHashMap<u64, Queue>,
    /// The keys of those that have waiting frames. They take turns.
    turns: VecDeque<u64>,
    unanswered_bytes: usize,
    /// What has been answered since `period_began`, and in an average [`PERIOD`] before that.
    answered_bytes: usize,
    previous_bytes: usize,
    period_began: Duration,
    /// The number of producers of which the owner holds frames for a rate limit.
    held: usize,
    /// Runs [`report_reclaims`] while there are any.
    reclaims: Option<Task>,
}

struct Queue {
    raw: RawProducer,
    /// What each unanswered frame takes of the window.
    unanswered: VecDeque<usize>,
    /// The link's caller bounds them, because it bounds what is unconfirmed.
    waiting: VecDeque<Bytes>,
    /// Set when the link has gone. It keeps the connection open for the waiting frames, or for the owner's close.
    closing: Option<Arc<OwnerClient>>,
    is_held: bool,
    /// The link, if it may give way to another tenant.
    link: Option<(Weak<Inbox>, Incarnation)>,
}

impl Windows {
    /// Returns the sender for a producer that is about to be opened.
    pub(super) fn sender(&self, topic: &TopicName) -> Sender {
        let mut windows = self.0.lock();
        let window = windows.get(topic).and_then(Weak::upgrade).unwrap_or_else(|| {
            let state = Mutex::new(State { period_began: since_start(), ..State::default() });
            let window = Arc::new(Window { topic: topic.clone(), windows: self.clone(), state });
            windows.insert(topic.clone(), Arc::downgrade(&window));
            window
        });
        drop(windows);
        let mut state = window.state.lock();
        state.next_key += 1;
        let key = state.next_key;
        drop(state);
        Sender { window, key }
    }
}

impl Sender {
    /// Keeps the producer until [`Self::close`] or [`Self::on_closed`].
    pub(super) fn on_opened(&self, raw: RawProducer, link: Option<(Weak<Inbox>, Incarnation)>) {
        let queue =
            Queue { raw, unanswered: VecDeque::new(), waiting: VecDeque::new(), closing: None, is_held: false, link };
        self.window.state.lock().queues.insert(self.key, queue);
    }

    /// Sends a SEND frame as soon as the window has room.
    pub(super) fn send(&self, frame: Bytes) {
        let state = &mut *self.window.state.lock();
        // The link is about to learn that its producer is closed, and then sends the frame through the next one.
        let Some(queue) = state.queues.get_mut(&self.key) else { return };
        if queue.waiting.is_empty() {
            state.turns.push_back(self.key);
        }
        queue.waiting.push_back(frame);
        state.send_waiting();
    }

    /// Records a receipt or a refusal.
    pub(super) fn on_answer(&self) {
        let state = &mut *self.window.state.lock();
        let Some(queue) = state.queues.get_mut(&self.key) else { return };
        let bytes = queue.unanswered.pop_front().unwrap_or(0);
        if queue.unanswered.is_empty() && queue.waiting.is_empty() {
            queue.unanswered.shrink_to(IDLE_CAPACITY);
            queue.waiting.shrink_to(IDLE_CAPACITY);
        }
        state.unanswered_bytes -= bytes;
        state.answered_bytes = state.answered_bytes.saturating_add(bytes);
        state.send_waiting();
    }

    /// Records that a rate limit holds the producer's frames. It thereby blocks all producers of the window.
    pub(super) fn on_held(&self, buffer: &Pool) {
        let state = &mut *self.window.state.lock();
        state.set_held(self.key, true);
        if state.held > 0 && state.reclaims.is_none() {
            let reports = report_reclaims(Arc::downgrade(&self.window), buffer.share(self.window.topic.tenant()));
            state.reclaims = Some(Task::spawn(TaskKind::Critical("watching a held topic"), reports));
        }
    }

    pub(super) fn on_released(&self) {
        self.window.state.lock().set_held(self.key, false);
    }

    /// Records that the owner has closed the producer, or that the connection is lost. Returns whether it was held.
    pub(super) fn on_closed(&self) -> bool {
        let state = &mut *self.window.state.lock();
        let was_held = state.queues.get(&self.key).is_some_and(|queue| queue.is_held);
        state.remove(self.key);
        state.send_waiting();
        was_held
    }

    /// Drops the waiting frames, and sends `request`. The others keep their part of the window until the owner has closed
    /// the producer, because it may not be reading.
    pub(super) fn take_back(&self, request: Bytes, client: &Arc<OwnerClient>) {
        let state = &mut *self.window.state.lock();
        let Some(queue) = state.queues.get_mut(&self.key) else { return };
        if !std::mem::take(&mut queue.waiting).is_empty() {
            state.turns.retain(|other| *other != self.key);
        }
        queue.raw.send(request);
        queue.closing = Some(Arc::clone(client));
        queue.link = None;
    }

    /// Closes the producer once its waiting frames have had their turns, because a client that asks for no receipts may
    /// leave at once.
    pub(super) fn close(&self, client: &Arc<OwnerClient>) {
        let state = &mut *self.window.state.lock();
        match state.queues.get_mut(&self.key) {
            Some(queue) if queue.closing.is_some() => {}
            Some(queue) if !queue.waiting.is_empty() => queue.closing = Some(Arc::clone(client)),
            Some(_) | None => state.remove(self.key),
        }
        state.send_waiting();
    }
}

impl State {
    fn send_waiting(&mut self) {
        while !self.turns.is_empty() && self.has_room() {
            let key = self.turns.pop_front().expect("there is a turn");
            let queue = self.queues.get_mut(&key).expect("a turn is removed with its producer");
            let frame = queue.waiting.pop_front().expect("only a producer with waiting frames has a turn");
            let bytes = frame.len() + PUBLISH_OVERHEAD_BYTES;
            self.unanswered_bytes += bytes;
            queue.unanswered.push_back(bytes);
            queue.raw.send(frame);
            if !queue.waiting.is_empty() {
                self.turns.push_back(key);
            } else if queue.closing.is_some() {
                self.remove(key);
            }
        }
    }

    /// Closes a producer. The owner then holds back nothing of it, so its frames leave the window.
    fn remove(&mut self, key: u64) {
        self.set_held(key, false);
        let Some(queue) = self.queues.remove(&key) else { return };
        if !queue.waiting.is_empty() {
            self.turns.retain(|other| *other != key);
        }
        self.unanswered_bytes -= queue.unanswered.iter().sum::<usize>();
    }

    fn set_held(&mut self, key: u64, is_held: bool) {
        let Some(queue) = self.queues.get_mut(&key) else { return };
        self.held = self.held + usize::from(is_held) - usize::from(std::mem::replace(&mut queue.is_held, is_held));
        if self.held == 0 {
            self.reclaims = None;
        }
    }

    fn has_room(&mut self) -> bool {
        self.unanswered_bytes < MIN_BYTES || self.unanswered_bytes < self.answered_lately().min(MAX_BYTES)
    }

    fn answered_lately(&mut self) -> usize {
        let now = since_start();
        let elapsed = now.saturating_sub(self.period_began);
        if elapsed >= PERIOD {
            let bytes = std::mem::take(&mut self.answered_bytes) as f64 * PERIOD.div_duration_f64(elapsed);
            (self.previous_bytes, self.period_began) = (bytes as usize, now);
        }
        self.previous_bytes.max(self.answered_bytes)
    }
}

/// Tells the links of a held topic each time that their publishes should give way.
async fn report_reclaims(window: Weak<Window>, share: Share) {
    give_way(&share).await;
    while let Some(links) = window.upgrade().map(|window| window.busy_links()) {
        // This is outside the lock, because dropping an inbox may close a producer.
        for (inbox, id) in links {
            inbox.upgrade().into_iter().for_each(|inbox| inbox.push(Notice::Reclaimed(id)));
        }
        share.reclaimed().await;
    }
}

impl Window {
    fn busy_links(&self) -> Vec<(Weak<Inbox>, Incarnation)> {
        let state = self.state.lock();
        let busy = state.queues.values().filter(|queue| !queue.unanswered.is_empty() || !queue.waiting.is_empty());
        busy.filter_map(|queue| queue.link.clone()).collect()
    }
}

impl Drop for Window {
    fn drop(&mut self) {
        let mut windows = self.windows.0.lock();
        // The topic may have a new window already.
        if windows.get(&self.topic).is_some_and(|window| window.strong_count() == 0) {
            windows.remove(&self.topic);
        }
    }
}
