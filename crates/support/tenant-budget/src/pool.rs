//! Shares something that tenants hold only for a while: the memory of messages on their way, or the permits of jobs.
//!
//! 1. A tenant may fill nine tenths of what the others leave. One that holds nothing gets one request even from a full
//!    pool, up to an eighth beyond the limit.
//! 2. A holder that has enough to go on takes more only from the [room](Share::room) of its tenant. One that cannot go on
//!    [queues](Share::acquire), and the tenant that would hold least is served first.
//! 3. Holders give back what they can while [anybody waits](Pool::is_wanted), and what is blocked while
//!    [a smaller tenant does](Share::reclaimed).
//!
//! Locks are taken only while somebody waits or the pool is overfull. All atomics are sequentially consistent: a waiter
//! publishes that it waits and then reads the counters, while a release updates the counters and then looks for waiters.
//! So one sees the other.

mod queue;
#[cfg(test)]
mod tests;

use std::fmt;
use std::pin::Pin;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use parking_lot::Mutex;
use runtime::HashMap;
use runtime::clock::since_start;
use tokio::sync::Notify;

use self::queue::{Place, Queue};

/// A holder that is blocked for less than this is not asked to give anything back.
const MIN_AGE: Duration = Duration::from_millis(200);

/// Those who wait for room are woken when this fraction of the limit has been released.
const WAKE_STEPS: usize = 32;

/// The value of [`Inner::least_waiting`] while the queue is empty.
const NOBODY: usize = usize::MAX;

/// A limited amount that tenants share. Cheap to clone.
#[derive(Clone)]
pub struct Pool(Arc<Inner>);

/// What one tenant holds of a [`Pool`]. Cheap to clone.
#[derive(Clone)]
pub struct Share(Arc<Tenant>);

/// An amount that its tenant holds until this value is dropped.
#[derive(Debug)]
#[must_use]
pub struct Grant {
    share: Share,
    amount: usize,
}

/// A future of a [`Grant`]. It queues when it is first polled, and dropping it loses only its place.
///
/// The amount is set aside as soon as its turn comes, so a caller that stops polling must drop it.
#[derive(Debug)]
#[must_use]
pub struct Request {
    share: Share,
    amount: usize,
    is_rest: bool,
    place: Option<Place>,
}

/// Counts as a wait of its tenant in [`Pool::usage`] until it is dropped.
#[derive(Debug)]
#[must_use]
pub struct Wait(Share);

/// The figures of one tenant for its operator.
#[derive(Clone, Debug)]
pub struct PoolUsage {
    pub tenant: Arc<str>,
    pub held: usize,
    /// The time during which any of the tenant's holders has waited. It begins anew after the last one has gone.
    pub waited: Duration,
    pub is_waiting: bool,
}

struct Inner {
    limit: usize,
    used: AtomicUsize,
    /// The least that a tenant in the queue holds.
    least_waiting: AtomicUsize,
    /// A release that leaves less than this in use notifies `freed`.
    freed_below: AtomicUsize,
    freed: Notify,
    /// Notified whenever the queue has been served and is not empty.
    wanted: Notify,
    /// Locked before `tenants` and `Tenant::waits`.
    queue: Mutex<Queue>,
    tenants: Mutex<HashMap<Arc<str>, Weak<Tenant>>>,
}

struct Tenant {
    pool: Pool,
    name: Arc<str>,
    held: AtomicUsize,
    /// Notified when `held` becomes 0 while anybody waits for [`Pool::freed`].
    emptied: Notify,
    waits: Mutex<Waits>,
}

#[derive(Default)]
struct Waits {
    count: usize,
    /// When `count` last rose from 0.
    since: Duration,
    before: Duration,
    reported_at: Option<Duration>,
}

impl Pool {
    pub fn new(limit: usize) -> Self {
        Self(Arc::new(Inner {
            limit,
            used: AtomicUsize::new(0),
            least_waiting: AtomicUsize::new(NOBODY),
            freed_below: AtomicUsize::new(0),
            freed: Notify::new(),
            wanted: Notify::new(),
            queue: Mutex::default(),
            tenants: Mutex::default(),
        }))
    }

    /// Returns the most that a pool with this limit grants, if no request exceeds `largest`.
    pub fn peak(limit: usize, largest: usize) -> usize {
        limit.max(largest) + limit / 8
    }

    pub fn share(&self, tenant: &str) -> Share {
        let mut tenants = self.0.tenants.lock();
        if let Some(known) = tenants.get(tenant).and_then(Weak::upgrade) {
            return Share(known);
        }
        let new = Tenant {
            pool: self.clone(),
            name: tenant.into(),
            held: AtomicUsize::new(0),
            emptied: Notify::new(),
            waits: Mutex::default(),
        };
        let new = Arc::new(new);
        tenants.insert(Arc::clone(&new.name), Arc::downgrade(&new));
        Share(new)
    }

    /// See [`Share::acquire`].
    pub fn acquire(&self, tenant: &str, amount: usize) -> Request {
        self.share(tenant).acquire(amount)
    }

    #[inline]
    pub fn limit(&self) -> usize {
        self.0.limit
    }

    #[inline]
    pub fn used(&self) -> usize {
        self.0.used.load(SeqCst)
    }

    /// Whether a [`Request`] waits.
    #[inline]
    pub fn is_wanted(&self) -> bool {
        self.0.least_waiting.load(SeqCst) != NOBODY
    }

    /// Ends when [`Self::is_wanted`].
    pub async fn wanted(&self) {
        loop {
            let wanted = self.0.wanted.notified();
            if self.is_wanted() {
                return;
            }
            wanted.await;
        }
    }

    /// Whether anybody waits, for a grant or for [more room](Self::freed).
    pub fn is_contended(&self) -> bool {
        self.is_wanted() || self.0.freed_below.load(SeqCst) > 0
    }

    /// Returns a future that ends when tenants may have noticeably more room than at this call. Call it before looking at
    /// the room.
    pub fn freed(&self) -> impl Future<Output = ()> + Send + '_ {
        let freed = self.0.freed.notified();
        self.0.freed_below.fetch_max(self.used().saturating_sub(self.0.limit / WAKE_STEPS).max(1), SeqCst);
        freed
    }

    /// Returns the figures of the tenants that have a share, ordered by name.
    pub fn usage(&self) -> Vec<PoolUsage> {
        let mut usage = Vec::from_iter(self.shares().iter().map(|share| {
            let waits = share.0.waits.lock();
            let is_waiting = waits.count > 0;
            let current = if is_waiting { since_start().saturating_sub(waits.since) } else { Duration::ZERO };
            PoolUsage { tenant: share.0.name.clone(), held: share.held(), waited: waits.before + current, is_waiting }
        }));
        usage.sort_unstable_by(|one, other| one.tenant.cmp(&other.tenant));
        usage
    }

    /// The shares are collected because dropping one takes the lock.
    fn shares(&self) -> Vec<Share> {
        self.0.tenants.lock().values().filter_map(Weak::upgrade).map(Share).collect()
    }

    /// Returns by how much a tenant's part of `used` may grow.
    #[inline]
    fn share_left(&self, held: usize, used: usize) -> usize {
        let left_by_others = self.0.limit.saturating_sub(used.saturating_sub(held));
        (left_by_others - left_by_others.div_ceil(10)).saturating_sub(held)
    }

    /// Whether a tenant that holds nothing gets `amount`. What another one was forced to hold beyond the largest share
    /// does not count against it.
    fn admits_first(&self, amount: usize, used: usize) -> bool {
        let (limit, largest_share) = (self.0.limit, self.share_left(0, 0));
        let fits = |used: usize| used + amount.min(limit) <= limit + limit / 8;
        let counted = |share: &Share| share.held().min(largest_share);
        fits(used)
            || used > Self::peak(limit, 0) && amount <= limit / 8 && fits(self.shares().iter().map(counted).sum())
    }

    /// Changes the queue, and grants what fits then.
    #[cold]
    fn serve<T>(&self, change: impl FnOnce(&mut Queue) -> T) -> T {
        let mut queue = self.0.queue.lock();
        let outcome = change(&mut queue);
        let served = queue.serve();
        let least = queue.waiting().map(Share::held).min().unwrap_or(NOBODY);
        let had_less_room = self.0.least_waiting.swap(least, SeqCst) < least;
        drop(queue);
        served.into_iter().for_each(Waker::wake);
        if least != NOBODY {
            self.0.wanted.notify_waiters();
        }
        if had_less_room {
            self.notify_freed();
        }
        outcome
    }

    #[cold]
    fn notify_freed(&self) {
        self.0.freed_below.store(0, SeqCst);
        self.0.freed.notify_waiters();
    }
}

impl Share {
    #[inline]
    pub fn tenant(&self) -> &str {
        &self.0.name
    }

    #[inline]
    pub fn pool(&self) -> &Pool {
        &self.0.pool
    }

    #[inline]
    pub fn held(&self) -> usize {
        self.0.held.load(SeqCst)
    }

    /// Returns how much more the tenant may take without queueing. It is 0 while a tenant that holds no more waits.
    #[inline]
    pub fn room(&self) -> usize {
        self.room_at(self.pool().used())
    }

    /// Takes `amount` if the room is at least `needed`.
    pub fn try_take(&self, amount: usize, needed: usize) -> Option<Grant> {
        self.charge_if(amount, |used| self.room_at(used) >= needed).then(|| self.charged(amount))
    }

    /// Whether nobody waits, and a request for `amount` would be granted at once. It takes nothing.
    pub fn would_grant(&self, amount: usize) -> bool {
        !self.pool().is_wanted() && self.fits(amount, self.pool().used())
    }

    /// Waits for `amount`. More than the limit is granted only when the pool is almost empty. The caller must be able to
    /// release what it holds meanwhile, because holders that wait for each other never continue.
    pub fn acquire(&self, amount: usize) -> Request {
        Request { share: self.clone(), amount, is_rest: false, place: None }
    }

    /// Waits for the rest of something of which the caller keeps a part.
    ///
    /// Each part must come from a [`Self::try_take`] that has needed room for all that was still missing. Then the last
    /// caller that took a part can always finish, and such a request passes those in front of it that do not fit.
    pub fn acquire_rest(&self, amount: usize) -> Request {
        Request { share: self.clone(), amount, is_rest: true, place: None }
    }

    /// Takes what is in use already, whether or not it fits.
    pub fn force(&self, amount: usize) -> Grant {
        self.charge(amount);
        self.charged(amount)
    }

    /// Like [`Self::force`], for a caller that keeps count itself and calls [`Self::release`].
    #[inline]
    pub fn charge(&self, amount: usize) {
        self.pool().0.used.fetch_add(amount, SeqCst);
        self.0.held.fetch_add(amount, SeqCst);
    }

    #[inline]
    pub fn release(&self, amount: usize) {
        let (pool, held) = (self.pool(), self.0.held.fetch_sub(amount, SeqCst));
        // Holders release when they are dropped, and a second panic would abort the process.
        assert!(amount <= held || std::thread::panicking(), "{amount} released, but only {held} held");
        let left = pool.0.used.fetch_sub(amount, SeqCst).wrapping_sub(amount);
        if pool.is_wanted() {
            pool.serve(|_| ());
        }
        let freed_below = pool.0.freed_below.load(SeqCst);
        if left < freed_below {
            pool.notify_freed();
        } else if freed_below > 0 && held == amount {
            self.0.emptied.notify_waiters();
        }
    }

    /// Returns when the tenant has room, or would be granted `amount`. It takes nothing, and has no place in the queue.
    pub async fn until_room(&self, amount: usize) {
        loop {
            let (emptied, freed) = (self.0.emptied.notified(), self.pool().freed());
            if self.room() > 0 || self.would_grant(amount) {
                return;
            }
            // Both branches only wake this loop.
            runtime::select! {
                biased;
                () = emptied => {}
                () = freed => {}
            }
        }
    }

    /// Whether another tenant waits that holds less than this one. The tenant's own waiters count only once others have
    /// left it noticeably less than it holds: its blocked holders would then stop the rest of them for good.
    pub fn is_reclaimed(&self) -> bool {
        let (pool, held) = (self.pool(), self.held());
        let is_displaced = || {
            let share = pool.share_left(0, pool.used().saturating_sub(held));
            share + pool.limit() / WAKE_STEPS < held && held < pool.share_left(0, 0)
        };
        self.has_smaller_waiter()
            || pool.is_wanted() && is_displaced() && pool.0.queue.lock().waiting().any(|one| one.is_same(self))
    }

    /// Ends when [`Self::is_reclaimed`], but not within [`MIN_AGE`]. A holder runs it while it is blocked.
    pub async fn reclaimed(&self) {
        self.until_claimed(Self::is_reclaimed).await;
    }

    /// Runs a read of a job that holds permits. Returns `None` if the read takes longer than `patience` and a smaller
    /// tenant waits. The job must then give its permits back.
    pub async fn unless_hung<T>(&self, patience: Duration, read: impl Future<Output = T>) -> Option<T> {
        let hung = async {
            tokio::time::sleep(patience.saturating_sub(MIN_AGE)).await;
            self.until_claimed(Self::has_smaller_waiter).await;
        };
        runtime::select! {
            // A read that has ended needs no timer.
            biased;
            outcome = read => Some(outcome),
            () = hung => None,
        }
    }

    /// Records a wait other than that of a [`Request`].
    pub fn begin_wait(&self) -> Wait {
        let mut waits = self.0.waits.lock();
        if waits.count == 0 {
            waits.since = since_start();
        }
        waits.count += 1;
        Wait(self.clone())
    }

    /// Returns true at most once in each `interval`, so that the tenant's waiting can be logged.
    pub fn is_report_due(&self, interval: Duration) -> bool {
        let (now, mut waits) = (since_start(), self.0.waits.lock());
        let is_due = waits.reported_at.is_none_or(|at| at + interval <= now);
        if is_due {
            waits.reported_at = Some(now);
        }
        is_due
    }

    fn has_smaller_waiter(&self) -> bool {
        let (pool, held) = (self.pool(), self.held());
        pool.is_wanted() && pool.0.queue.lock().waiting().any(|other| !other.is_same(self) && other.held() < held)
    }

    async fn until_claimed(&self, is_claimed: fn(&Self) -> bool) {
        loop {
            // This also bounds how often a busy queue wakes the holder.
            tokio::time::sleep(MIN_AGE).await;
            let wanted = self.pool().0.wanted.notified();
            if is_claimed(self) {
                return;
            }
            wanted.await;
            if is_claimed(self) {
                return;
            }
        }
    }

    #[inline]
    fn room_at(&self, used: usize) -> usize {
        let held = self.held();
        if held >= self.pool().0.least_waiting.load(SeqCst) { 0 } else { self.pool().share_left(held, used) }
    }

    fn fits(&self, amount: usize, used: usize) -> bool {
        let held = self.held();
        amount <= self.pool().share_left(held, used) || held == 0 && self.pool().admits_first(amount, used)
    }

    /// Charges `amount` if it fits, whoever waits.
    fn try_charge(&self, amount: usize) -> bool {
        self.charge_if(amount, |used| self.fits(amount, used))
    }

    fn charge_if(&self, amount: usize, is_allowed: impl Fn(usize) -> bool) -> bool {
        let add = |used: usize| used.checked_add(amount).filter(|_| is_allowed(used));
        let is_charged = self.pool().0.used.try_update(SeqCst, SeqCst, add).is_ok();
        if is_charged {
            self.0.held.fetch_add(amount, SeqCst);
        }
        is_charged
    }

    fn charged(&self, amount: usize) -> Grant {
        Grant { share: self.clone(), amount }
    }

    fn is_same(&self, other: &Share) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Grant {
    #[inline]
    pub fn amount(&self) -> usize {
        self.amount
    }

    #[inline]
    pub fn share(&self) -> &Share {
        &self.share
    }

    /// Adds another grant of the same share.
    pub fn merge(&mut self, mut other: Grant) {
        assert!(self.share.is_same(&other.share), "the grants belong to different tenants");
        self.amount += std::mem::take(&mut other.amount);
    }
}

impl Drop for Grant {
    fn drop(&mut self) {
        if self.amount > 0 {
            self.share.release(self.amount);
        }
    }
}

impl Future for Request {
    type Output = Grant;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Grant> {
        let Request { share, amount, is_rest, place } = &mut *self;
        let pool = share.pool();
        if place.is_none() && (pool.is_wanted() || !share.try_charge(*amount)) {
            *place = Some(pool.serve(|queue| {
                pool.0.least_waiting.fetch_min(share.held(), SeqCst);
                queue.push(share, *amount, *is_rest)
            }));
        }
        if place.is_some_and(|place| pool.0.queue.lock().set_waker(share, place, cx.waker())) {
            return Poll::Pending;
        }
        *place = None;
        Poll::Ready(share.charged(*amount))
    }
}

impl Drop for Request {
    fn drop(&mut self) {
        if let Some(place) = self.place
            && !self.share.pool().serve(|queue| queue.remove(&self.share, place))
        {
            self.share.release(self.amount);
        }
    }
}

impl Drop for Wait {
    fn drop(&mut self) {
        let waits = &mut *self.0.0.waits.lock();
        waits.count -= 1;
        if waits.count == 0 {
            waits.before += since_start().saturating_sub(waits.since);
        }
    }
}

impl Drop for Tenant {
    fn drop(&mut self) {
        let mut tenants = self.pool.0.tenants.lock();
        // The tenant may have a new share already.
        if tenants.get(&self.name).is_some_and(|known| known.strong_count() == 0) {
            tenants.remove(&self.name);
        }
    }
}

impl fmt::Debug for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Pool({} of {})", self.used(), self.limit())
    }
}

impl fmt::Debug for Share {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Share({} of {:?})", self.held(), self.tenant())
    }
}
