//! A memory limit that many clients in one process share, for a server that runs one client for each of its callers.
//!
//! Each client has a [`MemoryAccount`], from which it takes a [`Lease`] before it reads or unpacks a message. The first
//! [`OWN_BYTES`] of an account are its own, so small messages never wait for another account. The rest comes from the
//! [`MemoryPool`].
//!
//! That is a [`Pool`], and shared between tenants by its rules.
//!
//! **Invariant:** accounts that each hold a part of what they need cannot deadlock, because one of them at a time may
//! exceed the pool.

use std::fmt;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tenant_budget::{Grant, Pool, Share};
use tokio::sync::Notify;

/// The memory that an account may use without the pool, unless it is opened with less. It is also the limit on reading
/// ahead.
pub const OWN_BYTES: usize = 128 << 10;

/// An account is stalled if it passes on fewer than [`MIN_PROGRESS_BYTES`] in this many checks.
const STALL_CHECKS: u32 = 10;
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
const MIN_PROGRESS_BYTES: usize = 64 << 10;

/// The memory for large messages that all accounts share. It is cheap to clone.
#[derive(Clone)]
pub struct MemoryPool {
    bytes: Pool,
    /// The one permit to exceed `bytes`.
    finishing: Pool,
}

/// The memory of one client. It is cheap to clone.
#[derive(Clone)]
pub struct MemoryAccount(Arc<Account>);

struct Account {
    own_bytes: usize,
    share: Share,
    finishing: Share,
    usage: Mutex<Usage>,
    /// The memory for [`MemoryAccount::try_acquire`] during [`MemoryAccount::with_room`].
    prepared: Mutex<Option<Lease>>,
    released: Notify,
    /// Notified when the account takes memory of the pool.
    entered_pool: Notify,
}

#[derive(Default)]
struct Usage {
    bytes: usize,
    /// The part of `bytes` that is used by queued messages.
    queued_bytes: usize,
    is_paused: bool,
    /// The permit to exceed the pool.
    finishing: Option<Grant>,
    /// The number of this account's requests that wait for the pool, and for the permit to exceed it.
    waiting: usize,
    /// The bytes passed on since [`MemoryAccount::stalled`] began to count.
    progress_bytes: usize,
}

/// No further message is queued until this is dropped.
#[must_use]
pub struct Pause(MemoryAccount);

/// Memory that is taken from an account until the lease is dropped.
pub struct Lease {
    account: MemoryAccount,
    bytes: usize,
    queued_bytes: usize,
}

/// What memory is taken for, which decides when the request has to wait.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    /// One more message for a queue.
    Queue,
    /// Work on a message that is already in memory.
    Work,
    /// Queued bytes that already exist, so that waiting would save nothing.
    Existing,
}

enum Blocked {
    QueueFull,
    /// `is_stuck` says that the account cannot release what it holds of the pool before it has these bytes.
    Pool {
        bytes: usize,
        is_stuck: bool,
    },
}

impl MemoryPool {
    /// Creates a pool. Its capacity is also the size limit of an unpacked message.
    pub fn new(capacity_bytes: usize) -> Self {
        Self { bytes: Pool::new(capacity_bytes), finishing: Pool::new(1) }
    }

    /// Opens an account whose use of the pool counts towards the share of `tenant`.
    pub fn account(&self, tenant: &str) -> MemoryAccount {
        self.account_owning(tenant, OWN_BYTES)
    }

    /// Like [`Self::account`], but the account needs the pool for everything beyond `own_bytes`.
    pub fn account_owning(&self, tenant: &str, own_bytes: usize) -> MemoryAccount {
        MemoryAccount(Arc::new(Account {
            own_bytes,
            share: self.bytes.share(tenant),
            finishing: self.finishing.share(tenant),
            usage: Mutex::default(),
            prepared: Mutex::default(),
            released: Notify::new(),
            entered_pool: Notify::new(),
        }))
    }
}

impl MemoryAccount {
    /// Takes memory for one more queued message. Unless the queue is empty, this waits until the queue and the message
    /// fit into [`OWN_BYTES`]. It is cancellation safe.
    pub async fn acquire_queued(&self, bytes: usize) -> Lease {
        self.wait_for(bytes, Purpose::Queue).await
    }

    /// Takes memory regardless of the queue. It is cancellation safe.
    pub async fn acquire(&self, bytes: usize) -> Lease {
        self.wait_for(bytes, Purpose::Work).await
    }

    pub(crate) fn try_acquire(&self, bytes: usize) -> Option<Lease> {
        let Some(mut lease) = self.0.prepared.lock().take_if(|lease| lease.bytes >= bytes) else {
            return self.take(bytes, Purpose::Work).ok();
        };
        drop(lease.split_off(bytes));
        Some(lease)
    }

    /// Waits for memory, and then runs `attempt`, in which [`Self::try_acquire`] gets it. It is cancellation safe.
    pub(crate) async fn with_room<T>(&self, bytes: usize, attempt: impl FnOnce() -> T) -> T {
        let lease = self.acquire(bytes).await;
        *self.0.prepared.lock() = Some(lease);
        let outcome = attempt();
        *self.0.prepared.lock() = None;
        outcome
    }

    /// Stops reading ahead, for a caller that releases a message before it has passed it on.
    pub fn pause(&self) -> Pause {
        self.0.usage.lock().is_paused = true;
        Pause(self.clone())
    }

    /// Counts queued bytes that already exist.
    pub(crate) fn charge_queued(&self, bytes: usize) -> Option<Lease> {
        self.take(bytes, Purpose::Existing).ok()
    }

    pub(crate) fn largest_message_bytes(&self) -> usize {
        self.0.share.pool().limit()
    }

    /// Returns the bytes and the number of messages that a consumer may have in flight, if the account owns less than
    /// usual. What a paused consumer has read ahead must not hold memory of the pool, or it would count as stalled.
    pub(crate) fn reduced_demand(&self) -> Option<(usize, u32)> {
        // The other half is for the commands and the queue, which take less than 512 bytes for each message.
        let half = self.0.own_bytes / 2;
        (self.0.own_bytes < OWN_BYTES).then(|| (half, (half / 512).max(1) as u32))
    }

    /// The memory in use for other purposes than queued messages.
    pub(crate) fn working_bytes(&self) -> usize {
        let usage = self.0.usage.lock();
        usage.bytes - usage.queued_bytes
    }

    /// Records that a part of a large message was passed on, although its memory is not free yet.
    pub fn record_progress(&self, bytes: usize) {
        let mut usage = self.0.usage.lock();
        usage.progress_bytes = usage.progress_bytes.saturating_add(bytes);
    }

    /// Resolves when this account holds memory of the pool while a request waits for some.
    pub async fn wanted(&self) {
        let is_holder = || self.0.usage.lock().bytes > self.0.own_bytes;
        loop {
            let entered = self.0.entered_pool.notified();
            if !is_holder() {
                entered.await;
                continue;
            }
            self.0.share.pool().wanted().await;
            if is_holder() {
                return;
            }
        }
    }

    /// Resolves when this account holds pool memory without making progress while others wait for the pool. Its owner
    /// must then drop all its leases. Dropping the future restarts the measurement.
    ///
    /// For a publisher, one check without any progress suffices while a smaller tenant waits.
    pub async fn stalled(self, is_publisher: bool) {
        let share = &self.0.share;
        'watching: loop {
            self.wanted().await;
            self.0.usage.lock().progress_bytes = 0;
            for _ in 0..STALL_CHECKS {
                tokio::time::sleep(CHECK_INTERVAL).await;
                let usage = self.0.usage.lock();
                if usage.bytes <= self.0.own_bytes || usage.waiting > 0 || usage.progress_bytes >= MIN_PROGRESS_BYTES {
                    continue 'watching;
                }
                if is_publisher && usage.progress_bytes == 0 && share.is_reclaimed() {
                    return;
                }
            }
            if share.pool().is_wanted() {
                return;
            }
        }
    }

    async fn wait_for(&self, bytes: usize, purpose: Purpose) -> Lease {
        loop {
            // Register before trying, so that a release in between is not missed.
            let released = self.0.released.notified();
            let (missing_bytes, is_stuck) = match self.take(bytes, purpose) {
                Ok(lease) => return lease,
                Err(Blocked::Pool { bytes, is_stuck }) => (bytes, is_stuck),
                Err(Blocked::QueueFull) => {
                    released.await;
                    continue;
                }
            };
            let _waiting = is_stuck.then(|| Waiting::new(&self.0));
            let finishing = async { if is_stuck { self.0.finishing.acquire(1).await } else { pending().await } };
            runtime::select! {
                // The permit is only for what the pool does not grant.
                biased;
                _grant = self.0.share.acquire(missing_bytes) => {
                    return self.charge(&mut self.0.usage.lock(), bytes, purpose);
                }
                permit = finishing => {
                    let mut usage = self.0.usage.lock();
                    usage.finishing = Some(permit);
                    // The permit also serves the account's other requests.
                    self.0.released.notify_waiters();
                    return self.charge(&mut usage, bytes, purpose);
                }
                () = released => {}
            }
        }
    }

    fn take(&self, bytes: usize, purpose: Purpose) -> Result<Lease, Blocked> {
        let (mut usage, share) = (self.0.usage.lock(), &self.0.share);
        let has_queue = purpose == Purpose::Queue && usage.queued_bytes > 0;
        if has_queue && usage.queued_bytes + bytes > OWN_BYTES || purpose == Purpose::Queue && usage.is_paused {
            return Err(Blocked::QueueFull);
        }
        let held = self.0.pooled(usage.bytes);
        let more = self.0.pooled(usage.bytes + bytes) - held;
        let may_wait = more > 0 && purpose != Purpose::Existing && usage.finishing.is_none();
        if may_wait && more > share.room() && !share.would_grant(more) {
            return Err(Blocked::Pool { bytes: more, is_stuck: held > 0 && !has_queue });
        }
        Ok(self.charge(&mut usage, bytes, purpose))
    }

    fn charge(&self, usage: &mut Usage, bytes: usize, purpose: Purpose) -> Lease {
        let from_pool = self.0.pooled(usage.bytes + bytes) - self.0.pooled(usage.bytes);
        if from_pool > 0 {
            self.0.share.charge(from_pool);
            self.0.entered_pool.notify_waiters();
        }
        let queued_bytes = if purpose == Purpose::Work { 0 } else { bytes };
        usage.bytes += bytes;
        usage.queued_bytes += queued_bytes;
        Lease { account: self.clone(), bytes, queued_bytes }
    }
}

impl fmt::Debug for MemoryAccount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "MemoryAccount({})", self.0.share.tenant())
    }
}

impl Drop for Pause {
    fn drop(&mut self) {
        self.0.0.usage.lock().is_paused = false;
        self.0.0.released.notify_waiters();
    }
}

impl Account {
    /// The part of a usage of `bytes` that comes from the pool.
    fn pooled(&self, bytes: usize) -> usize {
        bytes.saturating_sub(self.own_bytes)
    }
}

/// Counts a request as waiting for the pool until it is dropped.
struct Waiting<'a>(&'a Account);

impl<'a> Waiting<'a> {
    fn new(account: &'a Account) -> Self {
        account.usage.lock().waiting += 1;
        Self(account)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let mut usage = self.0.usage.lock();
        usage.waiting -= 1;
        // The time spent waiting is not this account's fault.
        usage.progress_bytes = MIN_PROGRESS_BYTES;
    }
}

impl Lease {
    /// Adds `more`, which must come from the same account, to the lease in `slot`.
    pub fn merge(slot: &mut Option<Lease>, mut more: Lease) {
        match slot {
            Some(lease) => {
                lease.bytes += std::mem::take(&mut more.bytes);
                lease.queued_bytes += std::mem::take(&mut more.queued_bytes);
            }
            None => *slot = Some(more),
        }
    }

    /// Keeps at most `bytes` in this lease and returns the rest.
    pub(crate) fn split_off(&mut self, bytes: usize) -> Lease {
        let (kept, kept_queued) = (self.bytes.min(bytes), self.queued_bytes.min(bytes));
        let (bytes, queued_bytes) = (self.bytes - kept, self.queued_bytes - kept_queued);
        (self.bytes, self.queued_bytes) = (kept, kept_queued);
        Lease { account: self.account.clone(), bytes, queued_bytes }
    }

    /// Returns `bytes` as a buffer that holds this lease until its last slice is dropped.
    pub(crate) fn attach(self, bytes: Bytes) -> Bytes {
        Bytes::from_owner(Leased { bytes, _lease: self })
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        if self.bytes == 0 {
            return;
        }
        let account = &self.account.0;
        let mut usage = account.usage.lock();
        let to_pool = account.pooled(usage.bytes) - account.pooled(usage.bytes - self.bytes);
        usage.bytes -= self.bytes;
        usage.queued_bytes -= self.queued_bytes;
        let (has_left, pool) = (usage.bytes <= account.own_bytes, account.share.pool());
        if to_pool > 0 {
            account.share.release(to_pool);
            if has_left {
                usage.progress_bytes = MIN_PROGRESS_BYTES;
            }
        }
        usage.finishing.take_if(|_| has_left || pool.used() <= pool.limit());
        account.released.notify_waiters();
    }
}

impl fmt::Debug for Lease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Lease({} bytes)", self.bytes)
    }
}

struct Leased {
    bytes: Bytes,
    _lease: Lease,
}

impl AsRef<[u8]> for Leased {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    const MB: usize = 1 << 20;

    const STALL_TIME: Duration = CHECK_INTERVAL.saturating_mul(STALL_CHECKS);

    #[tokio::test(start_paused = true)]
    async fn holders_finish_one_at_a_time_beyond_the_pool_and_small_messages_never_wait() {
        let pool = MemoryPool::new(4 * MB);
        let [a, b, c] = ["a", "b", "c"].map(|tenant| pool.account(tenant));
        let parts = [&a, &b].map(|account| account.try_acquire(OWN_BYTES + 2 * MB).unwrap());
        let rest = a.acquire(3 * MB).await;
        assert!(timeout(STALL_TIME, b.acquire(3 * MB)).await.is_err());
        assert!(c.try_acquire(MB).is_none() && c.try_acquire(OWN_BYTES).is_some());
        drop(rest);
        assert!(b.with_room(3 * MB, || b.try_acquire(3 * MB)).await.is_some());
        drop(parts);
        assert_eq!((pool.bytes.used(), pool.finishing.used()), (0, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn a_tenant_that_holds_its_share_delays_only_itself() {
        let pool = MemoryPool::new(16 * MB);
        let fill = |tenant| -> Vec<Lease> {
            std::iter::from_fn(|| pool.account(tenant).try_acquire(OWN_BYTES + MB)).collect()
        };
        let held = [fill("a"), fill("b")];
        assert_eq!(held.each_ref().map(Vec::len), [14, 1]);

        // A smaller tenant waits, so one check suffices for a publisher.
        let waiter = pool.account("c");
        let waiting = tokio::spawn(async move { waiter.acquire(5 * MB).await });
        assert!(timeout(2 * CHECK_INTERVAL, held[0][0].account.clone().stalled(false)).await.is_err());
        timeout(2 * CHECK_INTERVAL, held[0][0].account.clone().stalled(true)).await.unwrap();
        drop(held);
        drop(waiting.await.unwrap());
        assert_eq!(pool.bytes.used(), 0);
    }

    #[test]
    fn a_queue_holds_small_messages_or_a_single_large_one() {
        let account = MemoryPool::new(8 * MB).account("a");
        let queue = |bytes| account.take(bytes, Purpose::Queue).ok();
        let small = [queue(OWN_BYTES - 1).unwrap(), queue(1).unwrap()];
        assert!(queue(1).is_none());
        drop(small);
        let slice = queue(MB).unwrap().attach(Bytes::from_static(b"payload")).slice(1..3);
        assert!(queue(1).is_none() && account.try_acquire(MB).is_some());
        drop(slice);
        let pause = account.pause();
        assert!(queue(1).is_none());
        drop(pause);
        assert!(queue(MB).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_holder_is_stalled_only_while_others_wait() {
        let pool = MemoryPool::new(MB);
        let [idle, waiter] = ["a", "a"].map(|tenant| pool.account(tenant));
        let held = idle.acquire(MB).await;
        let long = 10 * STALL_TIME;
        assert!(timeout(long, idle.clone().stalled(false)).await.is_err());
        let waiting = tokio::spawn(async move { waiter.acquire(MB).await });
        let busy = async {
            for _ in 0..long.as_secs() {
                idle.record_progress(MIN_PROGRESS_BYTES);
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        };
        tokio::select! {
            () = idle.clone().stalled(false) => panic!("it makes progress"),
            () = busy => {}
        }
        timeout(long, idle.stalled(false)).await.unwrap();
        drop(held);
        waiting.await.unwrap();
    }
}
