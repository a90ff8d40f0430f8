//! Keeps the entries that wait for a client's Receive Maximum from holding memory that others need.
//!
//! The transport spills only what has been encoded. These entries go to a file of their own, because their topic may no
//! longer have them, and come back one at a time when the client has room.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use broker::api::{Outbox, PoolGrant, PoolRequest};
use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use mqtt_proto::Reason;
use network::Spilled;
use tokio::time::Instant;

use super::Connection;
use crate::refusal::unavailable;

/// When it is first checked whether the memory of waiting entries is needed, and how often after that.
const FIRST_CHECK: Duration = Duration::from_millis(50);
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// After this many failed writes without an acknowledgement, the connection is closed if a smaller tenant waits.
const MAX_FAILURES: u8 = 20;

#[derive(Default)]
pub(super) struct Spilling {
    pub(super) check_at: Option<Instant>,
    pub(super) failures: u8,
    job: Option<BoxFuture<'static, Outcome>>,
    turn: Option<Box<Turn>>,
    /// Whether the current round of deliveries has stopped for want of memory.
    lacks_memory: bool,
}

/// Where the bytes of a waiting entry are. Its weight counts as spilled in the outbox only in the state of that name.
pub(super) enum Body {
    Memory(Bytes),
    /// The index is that among the entries that the job writes.
    Writing(Bytes, usize),
    Spilled(Spilled),
    Reading,
}

/// The place of the next entry in the queue of the pool.
enum Turn {
    Waiting(PoolRequest),
    Granted(PoolGrant),
}

enum Outcome {
    Written(Option<Vec<Spilled>>),
    Read(io::Result<Bytes>),
}

impl Spilling {
    /// Charges the outbox for an entry that has waited elsewhere. Returns false if it must wait for its turn.
    #[inline]
    pub(super) fn take_memory(&mut self, outbox: &Outbox, weight: usize) -> bool {
        let share = outbox.share();
        let granted = self.turn.take_if(|turn| matches!(**turn, Turn::Granted(_)));
        let is_granted = matches!(granted.as_deref(), Some(Turn::Granted(grant)) if grant.amount() >= weight);
        if is_granted || weight <= share.room() || share.would_grant(weight) {
            outbox.charge(weight);
            return true;
        }
        self.turn.get_or_insert_with(|| Box::new(Turn::Waiting(share.acquire(weight))));
        self.lacks_memory = true;
        false
    }

    pub(super) fn leave_queue(&mut self) {
        self.turn = None;
    }
}

impl Connection {
    /// Ends a round of deliveries.
    #[inline]
    pub(super) fn watch_waiting(&mut self) {
        if !std::mem::take(&mut self.spilling.lacks_memory) {
            self.spilling.leave_queue();
        }
        if self.spilling.check_at.is_none() && self.holds_entries() {
            self.spilling.check_at = Some(Instant::now() + FIRST_CHECK);
        }
    }

    fn holds_entries(&self) -> bool {
        self.delivering.holds_entries() || self.routed.as_ref().is_some_and(|routed| routed.has_page())
    }

    pub(super) fn check_waiting(&mut self, now: Instant) {
        if self.spilling.check_at.take_if(|at| *at <= now).is_none() || !self.holds_entries() {
            return;
        }
        self.spilling.check_at = Some(now + CHECK_INTERVAL);
        // Entries that wait only for the socket follow the output into its file.
        if self.spilling.job.is_none() && self.transport.is_memory_short() && !self.transport.is_congested() {
            self.spill_entries();
        }
    }

    #[cold]
    fn spill_entries(&mut self) {
        self.drop_page();
        self.delivering.put_back_current();
        let (mut earlier, mut pieces) = (None, Vec::new());
        for (body, _) in self.delivering.bodies() {
            match body {
                Body::Memory(bytes) => {
                    pieces.push(bytes.clone());
                    *body = Body::Writing(std::mem::take(bytes), pieces.len() - 1);
                }
                Body::Spilled(spilled) => earlier = Some(spilled.clone()),
                Body::Writing(..) | Body::Reading => {}
            }
        }
        if !pieces.is_empty() {
            let writing = Spilled::write(self.transport.network().clone(), earlier, pieces);
            self.spilling.job = Some(writing.map(Outcome::Written).boxed());
        }
    }

    /// Starts to read the first entry again if it is spilled, and the client and the pool have room for it.
    #[cold]
    pub(super) fn read_first_entry(&mut self) {
        let outbox = self.transport.outbox();
        if let Some((body, weight)) = self.delivering.bodies().next()
            && let Body::Spilled(spilled) = body
            && self.spilling.job.is_none()
            && !self.transport.is_backlogged()
            && self.spilling.take_memory(outbox, weight)
        {
            outbox.written_from_spill(weight);
            self.spilling.job = Some(spilled.clone().read().map(Outcome::Read).boxed());
            *body = Body::Reading;
        }
    }

    /// Returns whether memory has been granted or a job has ended.
    #[inline]
    pub(super) fn poll_spilling(&mut self, cx: &mut Context<'_>) -> bool {
        if let Some(turn) = self.spilling.turn.as_deref_mut()
            && let Turn::Waiting(request) = turn
            && let Poll::Ready(grant) = Pin::new(request).poll(cx)
        {
            *turn = Turn::Granted(grant);
            return true;
        }
        let Some(Poll::Ready(outcome)) = self.spilling.job.as_mut().map(|job| job.poll_unpin(cx)) else { return false };
        self.spilling.job = None;
        match outcome {
            Outcome::Written(spilled) => self.on_spilled(spilled.as_deref()),
            Outcome::Read(Ok(bytes)) => {
                if let Some((body, _)) = self.delivering.bodies().find(|(body, _)| matches!(body, Body::Reading)) {
                    *body = Body::Memory(bytes);
                }
            }
            Outcome::Read(Err(_)) => self.give_up(&unavailable("a spilled message cannot be read")),
        }
        true
    }

    #[cold]
    fn on_spilled(&mut self, spilled: Option<&[Spilled]>) {
        let mut freed = 0;
        for (body, weight) in self.delivering.bodies() {
            let Body::Writing(bytes, index) = body else { continue };
            freed += spilled.map_or(0, |_| weight);
            *body = match spilled {
                Some(all) => Body::Spilled(all[*index].clone()),
                None => Body::Memory(std::mem::take(bytes)),
            };
        }
        self.transport.outbox().spilled(freed);
        self.spilling.failures = if spilled.is_some() { 0 } else { self.spilling.failures.saturating_add(1) };
        if self.spilling.failures >= MAX_FAILURES && self.transport.outbox().share().is_reclaimed() {
            self.refuse(Reason::QUOTA_EXCEEDED, "the client acknowledges nothing, and others need its memory");
        }
    }
}
