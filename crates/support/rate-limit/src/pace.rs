//! Somebody under limits.

use std::sync::Arc;
use std::time::Duration;

use crate::limit::Limit;

/// Shorter rests are saved up: timers are not so exact, and every rest costs a wake-up.
const SHORTEST_REST: Duration = Duration::from_millis(5);

/// Passes things on as fast as all of its limits allow, and rests in between.
#[derive(Clone, Debug)]
pub struct Pace {
    limits: Arc<[Arc<Limit>]>,
    rests_until: Duration,
}

impl Pace {
    pub fn new(limits: Arc<[Arc<Limit>]>) -> Self {
        Self { limits, rests_until: Duration::ZERO }
    }

    /// Until when nothing may be passed on; `None`: it may be now.
    pub fn rests_until(&self, now: Duration) -> Option<Duration> {
        Some(self.rests_until).filter(|until| *until > now)
    }

    /// How many messages and bytes are worth having at hand: with more than these the next rest comes before they have passed.
    pub fn room(&self, now: Duration) -> (u64, u64) {
        let later = now + 2 * SHORTEST_REST;
        let least = |all: (u64, u64), one: (u64, u64)| (all.0.min(one.0), all.1.min(one.1));
        self.limits.iter().map(|limit| limit.room(now, later)).fold((u64::MAX, u64::MAX), least)
    }

    /// The end of the last rest.
    pub(crate) fn until(&self) -> Duration {
        self.rests_until
    }

    /// It is under no limits.
    pub(crate) fn is_free(&self) -> bool {
        self.limits.is_empty()
    }

    /// Something had to wait.
    pub(crate) fn note_wait(&self) {
        self.limits.iter().for_each(|limit| limit.note_wait());
    }

    /// Something was passed on, on the thread of that number.
    pub fn charge(&mut self, now: Duration, thread: usize, messages: u64, bytes: u64) {
        let charges = self.limits.iter().map(|limit| limit.charge(now, thread, messages, bytes));
        self.rests_until = charges.max().filter(|until| *until > now + SHORTEST_REST).unwrap_or_default();
    }

    /// Limits were added or taken away, or have other rates: a rest becomes as short as they allow.
    pub fn set_limits(&mut self, limits: Arc<[Arc<Limit>]>) {
        let paid_at = limits.iter().map(|limit| limit.paid_at()).max().unwrap_or_default();
        self.rests_until = self.rests_until.min(paid_at);
        self.limits = limits;
    }
}
