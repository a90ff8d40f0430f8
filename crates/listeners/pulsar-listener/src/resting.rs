//! Holds back the publishes of producers that are throttled by a publish rate limit, while the rest of the connection
//! keeps working.
//!
//! Only a small amount is held, because it may wait for a long time. Beyond that amount the connection stops reading.
//! Pulsar stops reading a connection as soon as one of its producers is throttled.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use broker::door::{Publish, since_start, unpinned};
use rate_limit::{Limit, Lines};
use tokio::time::{Instant, Sleep, sleep};

use super::Shared;
use super::connection::Connection;
use super::resources::{PUBLISH_OVERHEAD, ProducerSlot};

/// Limits on the number and the total size of the publishes held per connection.
const MAX_HELD: usize = 1000;
const MAX_HELD_BYTES: usize = 256 * 1024;

pub(super) struct Resting {
    lines: Lines<Publish>,
    /// Timer for the earliest time at which a held publish may proceed, and the time that it is set to.
    alarm: Option<(Duration, Pin<Box<Sleep>>)>,
}

impl Resting {
    /// `shard` is the shard whose thread serves the connection.
    pub(super) fn new(shard: usize) -> Self {
        Self { lines: Lines::new(shard), alarm: None }
    }

    /// Whether the limit on held publishes has been reached.
    pub(super) fn is_full(&self, shared: &Shared) -> bool {
        self.lines.held() > 0
            && (self.lines.held() >= MAX_HELD || self.lines.held_bytes() >= MAX_HELD_BYTES.min(shared.block_share()))
    }

    /// Whether publishes of this producer are held. Its later publishes must not overtake them.
    pub(super) fn holds(&self, producer_id: u64) -> bool {
        self.lines.holds(producer_id)
    }

    /// Returns the publish if the rate limits let it proceed now. Otherwise holds it and returns `None`.
    pub(super) fn offer(&mut self, producer_id: u64, publish: Publish) -> Option<Publish> {
        if self.lines.is_empty() {
            return Some(publish);
        }
        let (messages, bytes) = (u64::from(publish.messages), publish.payload.len());
        if self.lines.passes(since_start(), producer_id, messages, bytes) {
            return Some(publish);
        }
        let publish = Publish { payload: unpinned(publish.payload), ..publish };
        self.lines.hold(producer_id, publish, messages, bytes);
        None
    }

    /// Whether any producer of the connection is currently throttled.
    pub(super) fn somebody_rests(&self) -> bool {
        !self.lines.is_empty() && self.lines.rests_until(since_start()).is_some()
    }

    /// Ready when a held publish may proceed. If a large frame is deferred, it is also ready when no producer is
    /// throttled any more.
    pub(super) fn poll_rested(&mut self, large_frame_waits: bool, cx: &mut Context<'_>) -> Poll<()> {
        if self.lines.is_empty() {
            return Poll::Pending;
        }
        let now = since_start();
        let rest = self.lines.rests_until(now).filter(|_| large_frame_waits);
        let Some(due) = self.lines.due().into_iter().chain(rest).min() else { return Poll::Pending };
        if self.alarm.as_ref().is_none_or(|(set_to, _)| *set_to != due) {
            let wait = due.saturating_sub(now);
            match &mut self.alarm {
                Some((set_to, alarm)) => {
                    *set_to = due;
                    alarm.as_mut().reset(Instant::now() + wait);
                }
                None => self.alarm = Some((due, Box::pin(sleep(wait)))),
            }
        }
        let Some((_, alarm)) = &mut self.alarm else { return Poll::Pending };
        ready!(alarm.as_mut().poll(cx));
        self.alarm = None;
        Poll::Ready(())
    }
}

impl Connection {
    /// Applies the rate limits that the broker has set or changed for a producer.
    pub(super) fn set_limits(&mut self, producer_id: u64, limits: Arc<[Arc<Limit>]>) {
        // A producer that the client has closed needs no limits.
        if let Some(ProducerSlot::Opening { .. } | ProducerSlot::Open(_)) = self.producers.slots.get(&producer_id) {
            self.resting.lines.set_limits(producer_id, limits);
        }
    }

    /// Forwards a publish to its topic.
    fn pass_on(&mut self, producer_id: u64, publish: Publish) {
        match self.producers.slots.get_mut(&producer_id) {
            Some(ProducerSlot::Open(open)) => {
                open.send(publish);
                self.producers.non_persistent += usize::from(open.created.is_non_persistent);
                self.published();
            }
            // Only an open producer can send. The code that closes a producer handles its held publishes.
            _ => self.give_back(PUBLISH_OVERHEAD + publish.payload.len()),
        }
    }

    /// Forwards the held publishes that the rate limits now allow.
    pub(super) fn pass_on_rested(&mut self) {
        if self.resting.lines.is_empty() {
            return;
        }
        let now = since_start();
        while let Some((producer_id, publish)) = self.resting.lines.next(now) {
            self.pass_on(producer_id, publish);
        }
    }

    /// Forwards all held publishes of a producer that is closing. They still count against the rate limits, so other
    /// producers wait longer.
    pub(super) fn pass_on_all(&mut self, producer_id: u64) {
        for publish in self.resting.lines.leave(since_start(), producer_id) {
            self.pass_on(producer_id, publish);
        }
    }

    /// Discards the held publishes of a producer that the broker has closed. Its client resends them.
    pub(super) fn forget_held(&mut self, producer_id: u64) {
        let (count, bytes) = self.resting.lines.forget(producer_id);
        self.give_back(count * PUBLISH_OVERHEAD + bytes);
    }
}
