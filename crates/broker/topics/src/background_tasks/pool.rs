//! The memory for compaction, as one pool for all shards of a broker.
//!
//! The pool is counted in equal *parts*. A job begins with one of the parts that are kept for small jobs, so that it
//! never waits for the memory of a large one. A job that needs more exchanges its part for some of the others.
//!
//! **Invariant:** a job holds no part while it waits, and large jobs wait in order. So each gets its turn.

use std::sync::Arc;
use std::time::Duration;

use compaction::BYTES_PER_KEY;
use managed_ledger::Context;
use tenant_budget::{Grant, Pool, Share};
use tokio::sync::Mutex;

use super::compacting::CompactingError;

/// This many jobs may run with one part each.
const SMALL_PARTS: usize = 8;

/// The parts for larger jobs. One job may have all of them.
const LARGE_PARTS: usize = 24;

/// A job whose read takes longer than this fails while a smaller tenant waits.
const HUNG_AFTER: Duration = Duration::from_secs(10);

/// Bounds the compactions and expiry checks that run at once, whatever the number of shards.
#[derive(Debug)]
pub struct CompactionPool {
    small: Pool,
    large: Pool,
    /// Held by the one job that waits for `large`. Otherwise smaller ones could pass it for ever.
    next_large: Arc<Mutex<()>>,
}

/// What a job that has its shard's permit works with.
pub(crate) struct Turn {
    pub context: Context,
    pub permit: Grant,
    pub memory: Shares,
}

/// The access of one tenant to the pool.
pub(crate) struct Shares {
    small: Share,
    large: Share,
    next_large: Arc<Mutex<()>>,
}

/// Returns the most keys that one job can hold in a pool of this size.
pub(crate) fn max_keys(pool_bytes: usize) -> usize {
    (pool_bytes / (SMALL_PARTS + LARGE_PARTS) * LARGE_PARTS / BYTES_PER_KEY).max(1)
}

/// Returns the parts for `keys` of those [`max_keys`]. They double, so that a job seldom has to ask again.
pub(super) fn parts_for(keys: usize, max_keys: usize) -> usize {
    (keys * LARGE_PARTS).div_ceil(max_keys).next_power_of_two().min(LARGE_PARTS)
}

impl Default for CompactionPool {
    fn default() -> Self {
        Self { small: Pool::new(SMALL_PARTS), large: Pool::new(LARGE_PARTS), next_large: Arc::default() }
    }
}

impl CompactionPool {
    pub(crate) fn shares(&self, tenant: &str) -> Shares {
        Shares { small: self.small.share(tenant), large: self.large.share(tenant), next_large: self.next_large.clone() }
    }
}

impl Turn {
    /// Runs a read of the job, unless it hangs while a smaller tenant waits for anything that the job may hold.
    pub(super) async fn read<T>(&self, read: impl Future<Output = T>) -> Result<T, CompactingError> {
        let Shares { small, large, .. } = &self.memory;
        let read = small.unless_hung(HUNG_AFTER, large.unless_hung(HUNG_AFTER, Box::pin(read)));
        self.permit.share().unless_hung(HUNG_AFTER, read).await.flatten().flatten().ok_or(CompactingError::Hung)
    }
}

impl Shares {
    /// Waits for `parts`, which is 1 or a result of [`parts_for`]. The caller must not hold any.
    pub(super) async fn acquire(&self, parts: usize) -> Grant {
        if parts == 1 {
            return self.small.acquire(parts).await;
        }
        let _next = self.next_large.lock().await;
        self.large.acquire(parts).await
    }

    /// Grows `held` to `parts` if that needs no waiting. Returns whether it has them now.
    pub(super) fn try_grow(&self, held: &mut Grant, parts: usize) -> bool {
        if held.amount() >= parts {
            return true;
        }
        let (large, kept) = (&self.large, if held.amount() == 1 { 0 } else { held.amount() });
        let (pool, more) = (large.pool(), parts - kept);
        // A job that is alone would get all parts by beginning again.
        let alone = || {
            let forced = large.force(more);
            (pool.used() == parts).then_some(forced)
        };
        let more = if pool.is_wanted() { None } else { large.try_take(more, more).or_else(alone) };
        let Some(more) = more else { return false };
        match kept {
            0 => *held = more,
            _ => held.merge(more),
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use super::*;

    fn poll<F: Future>(future: std::pin::Pin<&mut F>) -> Option<F::Output> {
        match future.poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(output) => Some(output),
            Poll::Pending => None,
        }
    }

    #[test]
    fn parts_double_up_to_the_whole() {
        assert_eq!([0, 10, 11, 21, 160, 161, 240].map(|keys| parts_for(keys, 240)), [1, 1, 2, 4, 16, 24, 24]);
    }

    #[test]
    fn large_jobs_take_turns_and_hold_up_no_small_one() {
        let pool = CompactionPool::default();
        let (a, b) = (pool.shares("a"), pool.shares("b"));
        let mut first = poll(pin!(a.acquire(1))).unwrap();
        assert!(a.try_grow(&mut first, 2) && a.try_grow(&mut first, 16));
        let mut second = pin!(b.acquire(LARGE_PARTS));
        assert!(poll(second.as_mut()).is_none());
        let mut small: Vec<_> = std::iter::from_fn(|| poll(pin!(a.acquire(1)))).collect();
        assert_eq!(small.len(), SMALL_PARTS - 1);
        assert!(poll(pin!(b.acquire(1))).is_some(), "a tenant leaves a part to the others");
        assert!(!a.try_grow(&mut small[0], 2), "the job that waits comes first");
        assert!(!a.try_grow(&mut first, LARGE_PARTS));
        drop(first);
        assert!(poll(second).is_some());

        let mut alone = poll(pin!(a.acquire(16))).unwrap();
        assert!(a.try_grow(&mut alone, LARGE_PARTS));
    }
}
