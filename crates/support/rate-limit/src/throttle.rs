//! The throttling state of one sender that has rate limits. The sender charges its limits for what it has sent. Traffic
//! beyond a limit's allowance is debt, and the sender waits until time has paid it off.

use std::sync::Arc;
use std::time::Duration;

use crate::limit::Limit;

/// Shorter waits are skipped and accumulate as debt, because timers are not that precise and every wait costs a
/// wake-up.
const MIN_WAIT: Duration = Duration::from_millis(5);

/// Throttles one sender so that it stays within all of its limits.
#[derive(Clone, Debug)]
pub struct SenderThrottle {
    limits: Arc<[Arc<Limit>]>,
    throttled_until: Duration,
}

impl SenderThrottle {
    pub fn new(limits: Arc<[Arc<Limit>]>) -> Self {
        Self { limits, throttled_until: Duration::ZERO }
    }

    /// Creates the throttle of a sender that waits for the debt that its limits already have. Otherwise a client could
    /// escape its debt by connecting again.
    pub fn behind_debt(limits: Arc<[Arc<Limit>]>) -> Self {
        Self { throttled_until: paid_at(&limits), limits }
    }

    /// Returns how long the sender still has to wait, at the present rates of its limits.
    pub fn remaining_wait(&self, now: Duration) -> Duration {
        self.throttled_until(now).map_or(Duration::ZERO, |until| until.min(paid_at(&self.limits)).saturating_sub(now))
    }

    /// Returns the time until which the sender must not send, or `None` if it may send now.
    pub fn throttled_until(&self, now: Duration) -> Option<Duration> {
        Some(self.throttled_until).filter(|until| *until > now)
    }

    /// While the sender waits, returns its limits, each with whether it is exceeded by messages and by bytes.
    pub fn causes(&self, now: Duration) -> impl Iterator<Item = (&Arc<Limit>, [bool; 2])> {
        let limits = if self.throttled_until > now { &self.limits[..] } else { &[] };
        limits.iter().map(move |limit| (limit, limit.in_debt_at(now + MIN_WAIT)))
    }

    /// Returns how many messages and bytes are worth preparing. With more, the sender would be throttled before it has
    /// sent them.
    pub fn capacity(&self, now: Duration) -> (u64, u64) {
        let later = now + 2 * MIN_WAIT;
        let least = |all: (u64, u64), one: (u64, u64)| (all.0.min(one.0), all.1.min(one.1));
        self.limits.iter().map(|limit| limit.capacity(now, later)).fold((u64::MAX, u64::MAX), least)
    }

    pub fn limits(&self) -> &Arc<[Arc<Limit>]> {
        &self.limits
    }

    /// Counts a wait in all of the sender's limits.
    pub fn record_wait(&self) {
        self.limits.iter().for_each(|limit| limit.record_wait());
    }

    /// Charges all limits for traffic that was sent on thread number `thread`.
    pub fn charge(&mut self, now: Duration, thread: usize, messages: u64, bytes: u64) {
        let charges = self.limits.iter().map(|limit| limit.charge(now, thread, messages, bytes));
        self.throttled_until = charges.max().filter(|until| *until > now + MIN_WAIT).unwrap_or_default();
    }

    /// Replaces the limits, or takes note of their changed rates. A wait in progress is shortened as far as they allow.
    pub fn set_limits(&mut self, limits: Arc<[Arc<Limit>]>) {
        self.throttled_until = self.throttled_until.min(paid_at(&limits));
        self.limits = limits;
    }
}

fn paid_at(limits: &[Arc<Limit>]) -> Duration {
    limits.iter().map(|limit| limit.paid_at()).max().unwrap_or_default()
}
