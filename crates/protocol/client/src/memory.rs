//! A memory limit that many clients in one process share, for a server that runs one client for each of its callers.
//!
//! Each client has a [`MemoryAccount`], from which it takes a [`Lease`] before it reads or unpacks a message. The first
//! [`OWN_BYTES`] of an account are its own, so small messages never wait for another account. The rest comes from the
//! [`MemoryPool`].
//!
//! The accounts of one tenant together get half of what the other tenants leave of the pool, so a tenant that holds its
//! messages for long, for example because of a rate limit, does not delay the others.
//!
//! **Invariant:** at most one account exceeds the pool's capacity, and it never waits. At most one account of a tenant
//! exceeds the tenant's share, and it waits only for the capacity. Accounts that each hold a part of what they need
//! therefore cannot deadlock.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use runtime::HashMap;
use tokio::sync::Notify;

/// The memory that an account may use without the pool, unless it is opened with less. It is also the limit on reading
/// ahead.
pub const OWN_BYTES: usize = 128 << 10;

/// An account is stalled if it passes on fewer than [`MIN_PROGRESS_BYTES`] within this time.
const STALL_INTERVAL: Duration = Duration::from_secs(5);
const MIN_PROGRESS_BYTES: usize = 64 << 10;

/// The memory for large messages that all accounts share. It is cheap to clone.
#[derive(Clone)]
pub struct MemoryPool(Arc<Pool>);

struct Pool {
    capacity_bytes: usize,
    next_account: AtomicU64,
    usage: Mutex<PoolUsage>,
    released: Notify,
}

#[derive(Default)]
struct PoolUsage {
    total: SharedUsage,
    /// The tenants that hold memory of the pool or wait for their share.
    tenants: HashMap<Arc<str>, SharedUsage>,
}

/// The use of the whole pool, or of one tenant's share of it.
#[derive(Default)]
struct SharedUsage {
    bytes: usize,
    /// The account that may exceed the limit.
    overdrawn: Option<u64>,
    /// The number of requests that wait because of the limit.
    waiting: usize,
}

impl SharedUsage {
    /// Returns whether `account` may add `bytes`. The first account that goes beyond the limit becomes the overdrawn one.
    fn admits(&mut self, account: u64, bytes: usize, limit_bytes: usize) -> bool {
        self.bytes + bytes <= limit_bytes || *self.overdrawn.get_or_insert(account) == account
    }

    /// Subtracts `bytes`. `leaving` is the account that returns them, if it holds nothing else of the pool.
    fn release(&mut self, bytes: usize, limit_bytes: usize, leaving: Option<u64>) {
        self.bytes -= bytes;
        if self.bytes <= limit_bytes || self.overdrawn == leaving {
            self.overdrawn = None;
        }
    }
}

impl PoolUsage {
    /// Returns the usage of a tenant, and its share in bytes.
    fn tenant(&mut self, account: &Account) -> (&mut SharedUsage, usize) {
        let tenant = self.tenants.entry(account.tenant.clone()).or_default();
        let share_bytes = account.pool.capacity_bytes.saturating_sub(self.total.bytes - tenant.bytes) / 2;
        (tenant, share_bytes)
    }

    fn forget_if_unused(&mut self, tenant: &str) {
        if self.tenants.get(tenant).is_some_and(|usage| usage.bytes == 0 && usage.waiting == 0) {
            self.tenants.remove(tenant);
        }
    }

    fn take(&mut self, account: &Account, bytes: usize, purpose: Purpose) -> Result<(), Blocked> {
        let may_wait = purpose != Purpose::Existing && self.total.overdrawn != Some(account.id);
        let (tenant, share_bytes) = self.tenant(account);
        let former = tenant.overdrawn;
        if may_wait && !tenant.admits(account.id, bytes, share_bytes) {
            return Err(Blocked::Shared(Limit::Share));
        }
        if may_wait && !self.total.admits(account.id, bytes, account.pool.capacity_bytes) {
            // An account that got nothing may never return anything, so it must not keep the right to overdraw.
            self.tenant(account).0.overdrawn = former;
            self.forget_if_unused(&account.tenant);
            return Err(Blocked::Shared(Limit::Capacity));
        }
        self.tenant(account).0.bytes += bytes;
        self.total.bytes += bytes;
        Ok(())
    }

    fn waiting(&mut self, account: &Account, limit: Limit) -> &mut usize {
        match limit {
            Limit::Capacity => &mut self.total.waiting,
            Limit::Share => &mut self.tenant(account).0.waiting,
        }
    }

    /// Returns whether a request waits for memory that the tenant holds.
    fn is_wanted(&self, tenant: &str) -> bool {
        self.total.waiting > 0 || self.tenants.get(tenant).is_some_and(|usage| usage.waiting > 0)
    }
}

/// The memory of one client. It is cheap to clone.
#[derive(Clone)]
pub struct MemoryAccount(Arc<Account>);

struct Account {
    id: u64,
    tenant: Arc<str>,
    own_bytes: usize,
    pool: Arc<Pool>,
    /// Locked before the pool's usage.
    usage: Mutex<Usage>,
    released: Notify,
    /// Notified when the account starts to use the pool.
    entered_pool: Notify,
}

#[derive(Default)]
struct Usage {
    bytes: usize,
    /// The part of `bytes` that is used by queued messages.
    queued_bytes: usize,
    /// The number of this account's requests that wait for the pool.
    waiting: usize,
    /// The bytes passed on in the current [`STALL_INTERVAL`].
    progress_bytes: usize,
}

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
    Shared(Limit),
}

#[derive(Clone, Copy)]
enum Limit {
    /// The capacity of the pool.
    Capacity,
    /// The share of the account's tenant.
    Share,
}

impl MemoryPool {
    /// Creates a pool. Its capacity is also the size limit of an unpacked message.
    pub fn new(capacity_bytes: usize) -> Self {
        let (next_account, usage) = (AtomicU64::new(0), Mutex::default());
        Self(Arc::new(Pool { capacity_bytes, next_account, usage, released: Notify::new() }))
    }

    /// Opens an account whose use of the pool counts towards the share of `tenant`.
    pub fn account(&self, tenant: &str) -> MemoryAccount {
        self.account_owning(tenant, OWN_BYTES)
    }

    /// Like [`Self::account`], but the account needs the pool for everything beyond `own_bytes`.
    pub fn account_owning(&self, tenant: &str, own_bytes: usize) -> MemoryAccount {
        MemoryAccount(Arc::new(Account {
            id: self.0.next_account.fetch_add(1, Ordering::Relaxed),
            tenant: tenant.into(),
            own_bytes,
            pool: self.0.clone(),
            usage: Mutex::default(),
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
        self.take(bytes, Purpose::Work).ok()
    }

    /// Counts queued bytes that already exist.
    pub(crate) fn charge_queued(&self, bytes: usize) -> Option<Lease> {
        self.take(bytes, Purpose::Existing).ok()
    }

    pub(crate) fn largest_message_bytes(&self) -> usize {
        self.0.pool.capacity_bytes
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

    /// Resolves when this account holds pool memory without making progress while others wait for the pool. Its owner
    /// must then drop all its leases. Dropping the future restarts the measurement.
    pub async fn stalled(self) {
        loop {
            let entered = self.0.entered_pool.notified();
            if self.0.usage.lock().bytes <= self.0.own_bytes {
                entered.await;
                continue;
            }
            self.0.usage.lock().progress_bytes = 0;
            tokio::time::sleep(STALL_INTERVAL).await;
            let usage = self.0.usage.lock();
            let is_idle =
                usage.bytes > self.0.own_bytes && usage.waiting == 0 && usage.progress_bytes < MIN_PROGRESS_BYTES;
            if is_idle && self.0.pool.usage.lock().is_wanted(&self.0.tenant) {
                return;
            }
        }
    }

    async fn wait_for(&self, bytes: usize, purpose: Purpose) -> Lease {
        loop {
            // Register before trying, so that a release in between is not missed.
            let (own, shared) = (self.0.released.notified(), self.0.pool.released.notified());
            match self.take(bytes, purpose) {
                Ok(lease) => return lease,
                Err(Blocked::QueueFull) => own.await,
                Err(Blocked::Shared(limit)) => {
                    let _waiting = Waiting::new(&self.0, limit);
                    // Both branches only wake this loop.
                    runtime::select! {
                        () = own => {}
                        () = shared => {}
                    }
                    // The time spent waiting is not this account's fault.
                    self.record_progress(MIN_PROGRESS_BYTES);
                }
            }
        }
    }

    fn take(&self, bytes: usize, purpose: Purpose) -> Result<Lease, Blocked> {
        let mut usage = self.0.usage.lock();
        if purpose == Purpose::Queue && usage.queued_bytes > 0 && usage.queued_bytes + bytes > OWN_BYTES {
            return Err(Blocked::QueueFull);
        }
        let from_pool = self.0.pooled(usage.bytes + bytes) - self.0.pooled(usage.bytes);
        if from_pool > 0 {
            self.0.pool.usage.lock().take(&self.0, from_pool, purpose)?;
            self.0.entered_pool.notify_waiters();
        }
        let queued_bytes = if purpose == Purpose::Work { 0 } else { bytes };
        usage.bytes += bytes;
        usage.queued_bytes += queued_bytes;
        Ok(Lease { account: self.clone(), bytes, queued_bytes })
    }
}

impl fmt::Debug for MemoryAccount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "MemoryAccount({})", self.0.id)
    }
}

impl Account {
    /// The part of a usage of `bytes` that comes from the pool.
    fn pooled(&self, bytes: usize) -> usize {
        bytes.saturating_sub(self.own_bytes)
    }
}

/// Counts a request as waiting for the pool until it is dropped.
struct Waiting<'a>(&'a Account, Limit);

impl<'a> Waiting<'a> {
    fn new(account: &'a Account, limit: Limit) -> Self {
        account.usage.lock().waiting += 1;
        *account.pool.usage.lock().waiting(account, limit) += 1;
        Self(account, limit)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.usage.lock().waiting -= 1;
        let mut pool = self.0.pool.usage.lock();
        *pool.waiting(self.0, self.1) -= 1;
        pool.forget_if_unused(&self.0.tenant);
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
        if to_pool > 0 {
            let has_left = usage.bytes <= account.own_bytes;
            if has_left {
                usage.progress_bytes = MIN_PROGRESS_BYTES;
            }
            let (mut pool, leaving) = (account.pool.usage.lock(), has_left.then_some(account.id));
            let (tenant, share_bytes) = pool.tenant(account);
            tenant.release(to_pool, share_bytes, leaving);
            pool.total.release(to_pool, account.pool.capacity_bytes, leaving);
            pool.forget_if_unused(&account.tenant);
            account.pool.released.notify_waiters();
        }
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

    #[test]
    fn one_account_may_exceed_the_pool_and_small_messages_never_wait() {
        let pool = MemoryPool::new(2 * MB);
        let [a, b, c] = ["a", "b", "c"].map(|tenant| pool.account(tenant));
        let first = a.try_acquire(2 * MB).unwrap();
        let over = [b.try_acquire(MB).unwrap(), b.try_acquire(MB).unwrap()];
        assert!(a.try_acquire(1).is_none() && c.try_acquire(OWN_BYTES + 1).is_none());
        assert!(c.try_acquire(OWN_BYTES).is_some());
        let small = pool.account_owning("c", 100);
        assert!(small.try_acquire(101).is_none() && small.try_acquire(100).is_some());
        drop(over);
        assert!(c.try_acquire(MB).is_some());
        drop(first);
        let usage = pool.0.usage.lock();
        assert_eq!((usage.total.bytes, usage.tenants.len()), (0, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn a_tenant_that_holds_its_share_delays_only_itself() {
        let pool = MemoryPool::new(16 * MB);
        let fill = |tenant| -> Vec<Lease> {
            std::iter::from_fn(|| pool.account(tenant).try_acquire(OWN_BYTES + MB)).collect()
        };
        // Each gets half of what is left, and one account beyond that.
        let held = [fill("a"), fill("b"), fill("c")];
        assert_eq!(held.each_ref().map(Vec::len), [9, 4, 2]);

        let waiter = pool.account("a");
        let waiting = tokio::spawn(async move { waiter.acquire(MB).await });
        let stalls = |lease: &Lease| timeout(10 * STALL_INTERVAL, lease.account.clone().stalled());
        assert!(stalls(&held[1][0]).await.is_err());
        stalls(&held[0][0]).await.unwrap();
        drop(held);
        drop(waiting.await.unwrap());
        assert!(pool.0.usage.lock().tenants.is_empty());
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
        assert!(queue(MB).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_holder_is_stalled_only_while_others_wait() {
        let pool = MemoryPool::new(MB);
        let [idle, over, waiter] = ["a", "b", "c"].map(|tenant| pool.account(tenant));
        let held = (idle.acquire(MB).await, over.acquire(MB).await);
        let long = 10 * STALL_INTERVAL;
        assert!(timeout(long, idle.clone().stalled()).await.is_err());
        let waiting = tokio::spawn(async move { waiter.acquire(MB).await });
        let busy = async {
            for _ in 0..long.as_secs() {
                idle.record_progress(MIN_PROGRESS_BYTES);
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        };
        tokio::select! {
            () = idle.clone().stalled() => panic!("it makes progress"),
            () = busy => {}
        }
        timeout(long, idle.stalled()).await.unwrap();
        drop(held);
        waiting.await.unwrap();
    }
}
