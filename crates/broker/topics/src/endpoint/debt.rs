//! The rate limits of one producer, and the wait for them. The topic sets the limits, and the listener charges them.
//!
//! A publish is never refused for its size: it passes and leaves a debt, for which the next one waits. One that must wait
//! for long is *blocked*. If its client would send it again, it gives way when a smaller tenant waits for the publish buffer.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use broker_types::BrokerError;
use parking_lot::Mutex;
use rate_limit::{Limit, SenderThrottle};
use runtime::clock::since_start;
use tenant_budget::Share;
use tokio::sync::Notify;
use tokio::time::timeout;

/// A publish that must wait at least this long for a rate limit is blocked.
pub const LONG_WAIT: Duration = Duration::from_millis(200);

/// How often a wait is computed again. A topic does not learn when a limit that it shares with others gets another rate.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// What one producer owes to its rate limits.
#[derive(Default)]
pub struct Debt {
    /// Whether `throttle` has a value, so that a producer without limits takes no lock.
    is_limited: AtomicBool,
    throttle: Mutex<Option<SenderThrottle>>,
    limits_changed: Notify,
    /// The shard of the topic, whose reserve of a shared limit is charged.
    shard: usize,
}

/// Ends when the blocked publishes of a tenant must give way, which may be at once.
pub async fn give_way(share: &Share) {
    if !share.is_reclaimed() {
        share.reclaimed().await;
    }
}

impl Debt {
    pub(crate) fn new(shard: usize) -> Self {
        Self { shard, ..Self::default() }
    }

    /// Replaces the limits, or takes note of their rates. A producer that had none waits for the debt that they have, so
    /// that a client gains nothing by connecting again.
    pub(crate) fn set_limits(&self, limits: Option<Arc<[Arc<Limit>]>>) {
        let mut throttle = self.throttle.lock();
        match (&mut *throttle, limits) {
            (Some(throttle), Some(limits)) => throttle.set_limits(limits),
            (throttle, limits) => *throttle = limits.map(SenderThrottle::behind_debt),
        }
        self.is_limited.store(throttle.is_some(), Ordering::Release);
        drop(throttle);
        self.limits_changed.notify_waiters();
    }

    pub fn limits(&self) -> Option<Arc<[Arc<Limit>]>> {
        self.with_throttle(|throttle| Some(Arc::clone(throttle.limits())))
    }

    /// Charges a publish, and returns how long the next one must wait.
    #[inline]
    pub fn charge(&self, messages: u32, bytes: usize) -> Duration {
        self.with_throttle(|throttle| {
            let now = since_start();
            throttle.charge(now, self.shard, messages.into(), bytes as u64);
            throttle.throttled_until(now).map_or(Duration::ZERO, |until| until - now)
        })
    }

    /// Returns how long the next publish must still wait.
    #[inline]
    pub fn remaining_wait(&self) -> Duration {
        self.with_throttle(|throttle| throttle.remaining_wait(since_start()))
    }

    pub fn is_blocked(&self) -> bool {
        self.remaining_wait() >= LONG_WAIT
    }

    /// Makes the next publish also wait for what other producers owe to the same limits, as that of a new producer does.
    pub fn renew(&self) {
        self.with_throttle(|throttle| *throttle = SenderThrottle::behind_debt(Arc::clone(throttle.limits())));
    }

    /// Counts a wait in the statistics of the limits.
    pub fn record_wait(&self) {
        self.with_throttle(|throttle| throttle.record_wait());
    }

    /// Ends when the next publish may be sent. The close of the producer ends its debt. This is cancel-safe.
    pub async fn paid(&self) {
        while self.wait_once().await {}
    }

    /// Like [`Self::paid`], for a publish that is in memory. `retried` is the share of its tenant in the publish buffer if
    /// its client would send it again.
    ///
    /// # Errors
    /// The publish must give way.
    pub async fn wait(self: Arc<Self>, retried: Option<Share>) -> Result<(), BrokerError> {
        while let Some(share) = retried.as_ref().filter(|_| self.is_blocked()) {
            // Neither branch has anything to lose.
            runtime::select! {
                biased;
                () = give_way(share) => return Err(BrokerError::gave_way()),
                _ = self.wait_once() => {}
            }
        }
        self.paid().await;
        Ok(())
    }

    /// Waits until the debt may be paid. Returns false if it was paid already.
    async fn wait_once(&self) -> bool {
        let changed = self.limits_changed.notified();
        let wait = self.remaining_wait();
        if !wait.is_zero() {
            // The caller looks at the debt again in either case.
            let _ = timeout(wait.min(RECHECK_INTERVAL), changed).await;
        }
        !wait.is_zero()
    }

    #[inline]
    fn with_throttle<T: Default>(&self, work: impl FnOnce(&mut SenderThrottle) -> T) -> T {
        if !self.is_limited.load(Ordering::Acquire) {
            return T::default();
        }
        self.throttle.lock().as_mut().map(work).unwrap_or_default()
    }
}
