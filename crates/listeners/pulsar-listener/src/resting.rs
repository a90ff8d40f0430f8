//! Producers that rest because of their limits: what they send meanwhile waits here, and the rest of the connection goes on.
//!
//! Only little may wait so, for it waits long. Beyond that the connection is not read, as in the original, which then reads nothing
//! from a connection as soon as one of its producers has to rest.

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

/// Of one connection.
const MAX_HELD: usize = 1000;
const MAX_HELD_BYTES: usize = 256 * 1024;

pub(super) struct Resting {
    lines: Lines<Publish>,
    /// For the first that may go on, with the time it is set to.
    alarm: Option<(Duration, Pin<Box<Sleep>>)>,
}

impl Resting {
    /// `shard`: whose thread the connection lives on.
    pub(super) fn new(shard: usize) -> Self {
        Self { lines: Lines::new(shard), alarm: None }
    }

    /// Whether no more may be held.
    pub(super) fn is_full(&self, shared: &Shared) -> bool {
        self.lines.held() > 0
            && (self.lines.held() >= MAX_HELD || self.lines.held_bytes() >= MAX_HELD_BYTES.min(shared.block_share()))
    }

    /// Whether something of the producer waits, which nothing may overtake.
    pub(super) fn holds(&self, producer_id: u64) -> bool {
        self.lines.holds(producer_id)
    }

    /// Gives the message back if it may pass now.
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

    /// Whether any producer has to rest.
    pub(super) fn somebody_rests(&self) -> bool {
        !self.lines.is_empty() && self.lines.rests_until(since_start()).is_some()
    }

    /// Ready when something that waits may pass; if a large frame is kept out, also when nobody rests any more.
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
    /// The broker has put a producer under limits, or under others.
    pub(super) fn set_limits(&mut self, producer_id: u64, limits: Arc<[Arc<Limit>]>) {
        // One that the client has closed needs none any more.
        if let Some(ProducerSlot::Opening { .. } | ProducerSlot::Open(_)) = self.producers.slots.get(&producer_id) {
            self.resting.lines.set_limits(producer_id, limits);
        }
    }

    /// Passes a message on to its topic.
    fn pass_on(&mut self, producer_id: u64, publish: Publish) {
        match self.producers.slots.get_mut(&producer_id) {
            Some(ProducerSlot::Open(open)) => {
                open.send(publish);
                self.producers.non_persistent += usize::from(open.created.is_non_persistent);
                self.published();
            }
            // Only an open one sends, and whoever closes it sees to what it holds.
            _ => self.give_back(PUBLISH_OVERHEAD + publish.payload.len()),
        }
    }

    /// Passes on what has waited long enough.
    pub(super) fn pass_on_rested(&mut self) {
        if self.resting.lines.is_empty() {
            return;
        }
        let now = since_start();
        while let Some((producer_id, publish)) = self.resting.lines.next(now) {
            self.pass_on(producer_id, publish);
        }
    }

    /// Passes on all that a producer has sent, because it leaves. Others will wait for it.
    pub(super) fn pass_on_all(&mut self, producer_id: u64) {
        for publish in self.resting.lines.leave(since_start(), producer_id) {
            self.pass_on(producer_id, publish);
        }
    }

    /// The broker has closed the producer: its client sends again what is forgotten here.
    pub(super) fn forget_held(&mut self, producer_id: u64) {
        let (count, bytes) = self.resting.lines.forget(producer_id);
        self.give_back(count * PUBLISH_OVERHEAD + bytes);
    }
}
