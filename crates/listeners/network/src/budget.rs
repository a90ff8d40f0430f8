//! The publish buffer: the memory for published messages, from the socket read until they are answered.
//!
//! A message may stay for long, because a quota, a rate limit or a lack of bookies holds its topic. So every byte belongs
//! to the [`PublishAccount`] of one connection or task, and with that to a tenant. What may be taken depends on both:
//!
//! | The account holds | It may take more while its tenant holds less than |
//! |---|---|
//! | anything | a quarter of what the other tenants leave below the soft limit |
//! | no more than has been answered to it in the last second | three quarters of that |
//! | nothing | nine tenths of that |
//! | nothing | [`FLOOR_BYTES`], even if the others leave nothing |
//!
//! A refused account that holds something waits for its own answers, and is then judged by the later rows. So a tenant
//! whose messages are stored gets most of the buffer, and one whose messages are held gets little. The connections that
//! hold nothing yet are kept from a held topic by the [checks of their frames](crate::Transport::poll_frame_topic). Not
//! all of them can be checked, so their large messages have [a further limit](first_messages).
//!
//! Small frames are charged after they have been read, because they are in memory already. A large frame is charged in
//! steps as its bytes arrive, so that peers cannot exhaust the buffer by announcing frames. Half-read frames could fill a
//! share, and then none of them would complete. So a frame whose next step does not fit takes all that it lacks at
//! once, as soon as the table admits it, and may use the room between the soft and the hard limit for that. That room
//! fits the largest frame, and nobody keeps it while waiting.
//!
//! A listener may admit a *huge* frame, which fits below the soft limit but not above it. Only one is read at a time, in
//! the order of arrival and only in steps. New frames leave it the bytes that it waits for. So it queues only when its
//! tenant may take more.

mod first_messages;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::task::{Context, Poll};
use std::time::Duration;

use parking_lot::Mutex;
use runtime::clock::since_start;
use tenant_budget::{BufferShare, BufferWait, Level, NO_TENANT, TenantBuffer};
use tracing::info;

pub(crate) use self::first_messages::FirstMessage;
use self::first_messages::FirstMessages;
use crate::input::SMALL_FRAME;
use crate::overdraft::{Overdraft, TenantOverdraft};

/// What every tenant may hold, so that tenants that are stuck cannot starve it together.
const FLOOR_BYTES: usize = 32 << 10;

/// The floor is no longer granted once there is a tenant at or above it for each of this many bytes of the buffer. Each
/// of those has taken at most the floor, a small block and a small frame beyond its share.
const BYTES_PER_FLOOR: usize = 512 << 10;
const MIN_FLOORS: usize = 16;

/// A tenant that is above its floor notices the releases of others in steps of this fraction of the soft limit.
const WAKE_STEPS: usize = 32;

/// The first row of the table allows at least this much, as far as the second does. A client's acknowledgement, which may
/// be what frees a held topic, then gets past a few of its publishes in a small buffer too.
const MIN_FIRST_SHARE_BYTES: usize = 4 << 20;

/// The time for which answers count in the second row of the table.
const ANSWER_PERIOD: Duration = Duration::from_secs(1);

/// Above this fraction of the soft limit, a long message is read only when its topic admits producers.
const SCARCE_DIVISOR: usize = 8;

const REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// The access of one connection or task to the share that its tenant has of the publish buffer. Clones are the same
/// account.
#[derive(Clone)]
pub struct PublishAccount(Arc<Account>);

/// Memory that is charged to a [`PublishAccount`] until this value is dropped.
#[must_use]
pub struct Lease {
    account: PublishAccount,
    bytes: usize,
    pub(crate) first: Option<Box<FirstMessage>>,
}

/// The limits of the publish buffer, and what all tenants hold of it.
pub(crate) struct PublishBudget {
    pub(crate) buffer: TenantBuffer,
    /// The bytes that the tenants share.
    soft_limit: usize,
    /// The soft limit, less the bytes that a huge frame waits for.
    open_limit: AtomicUsize,
    /// The bytes in use up to which a large frame may be completed.
    hard_limit: usize,
    max_floors: usize,
    min_first_share: usize,
    first_messages: FirstMessages,
    /// Ids of the connections with a huge frame. The first one is reading.
    huge_readers: Mutex<VecDeque<u64>>,
}

/// How much a connection may read of small frames.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Room {
    Plenty,
    /// It must read little at a time.
    Scarce,
}

/// The memory of the large frame that a connection is reading. Dropping it releases that memory.
pub(crate) struct FrameRoom {
    account: PublishAccount,
    connection: u64,
    bytes: usize,
    /// All of `bytes`, or 0 once they are those of the whole frame.
    incomplete_bytes: usize,
    /// The part of `bytes` that is taken from the overdraft.
    overdrawn_bytes: usize,
    is_huge: bool,
    /// Whether it is counted as a first message, is exempt from that, or may queue as a huge frame.
    is_admitted: bool,
    first: Option<Box<FirstMessage>>,
}

struct Account {
    budget: Arc<PublishBudget>,
    share: Arc<BufferShare>,
    overdraft: Option<TenantOverdraft>,
    /// The bytes of unanswered messages.
    held: AtomicUsize,
    /// The bytes that have been answered since `period` began.
    answered: AtomicUsize,
    period: Mutex<Period>,
}

/// It is advanced only when somebody needs it, so that an answer does not read the clock.
struct Period {
    began: Duration,
    /// The bytes that were answered in an average [`ANSWER_PERIOD`] of the period before.
    previous_bytes: usize,
}

impl PublishBudget {
    /// `largest_frame` is the size in bytes of the largest frame that any connection may send.
    pub(crate) fn new(limit_bytes: usize, largest_frame: usize) -> Self {
        let soft_limit = limit_bytes - largest_frame.min(limit_bytes / 2);
        Self {
            buffer: TenantBuffer::new(FLOOR_BYTES),
            soft_limit,
            open_limit: AtomicUsize::new(soft_limit),
            // The largest frame can always complete, whatever half-read frames hold, even if the limit is smaller than
            // two such frames.
            hard_limit: soft_limit.saturating_add(largest_frame),
            max_floors: (limit_bytes / BYTES_PER_FLOOR).max(MIN_FLOORS),
            min_first_share: MIN_FIRST_SHARE_BYTES,
            first_messages: FirstMessages::default(),
            huge_readers: Mutex::default(),
        }
    }

    pub(crate) fn account(self: &Arc<Self>, tenant: &str, overdraft: Option<&Overdraft>) -> PublishAccount {
        self.first_messages.note_tenant(tenant);
        let (budget, share) = (Arc::clone(self), self.buffer.share(tenant));
        let overdraft = overdraft.map(|overdraft| overdraft.of(tenant));
        let (held, answered) = (AtomicUsize::new(0), AtomicUsize::new(0));
        let period = Mutex::new(Period { began: since_start(), previous_bytes: 0 });
        PublishAccount(Arc::new(Account { budget, share, overdraft, held, answered, period }))
    }

    /// Whether so much would be in use with `more` bytes that held topics must get no further long messages.
    pub(crate) fn is_scarce(&self, more: usize) -> bool {
        self.buffer.used() + more > self.soft_limit / SCARCE_DIVISOR
    }

    /// The limit for a huge frame. It leaves other publishers a third of what they usually have.
    pub(crate) fn largest_huge_frame(&self) -> usize {
        self.soft_limit / 3 * 2
    }

    fn largest_frame(&self) -> usize {
        self.hard_limit - self.soft_limit
    }

    #[inline]
    fn open_limit(&self) -> usize {
        self.open_limit.load(SeqCst)
    }

    /// Returns whether it is the connection's turn.
    fn join_huge_readers(&self, connection: u64) -> bool {
        let mut readers = self.huge_readers.lock();
        if !readers.contains(&connection) {
            readers.push_back(connection);
        }
        readers.front() == Some(&connection)
    }

    fn leave_huge_readers(&self, connection: u64) {
        let mut readers = self.huge_readers.lock();
        if readers.front() == Some(&connection) {
            self.open_limit.store(self.soft_limit, SeqCst);
        }
        readers.retain(|other| *other != connection);
        drop(readers);
        self.buffer.wake_all();
    }
}

impl PublishAccount {
    #[inline]
    pub fn tenant(&self) -> &str {
        self.0.share.tenant()
    }

    /// Whether the two are clones.
    #[inline]
    pub fn is_same(&self, other: &PublishAccount) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// Charges bytes that are already in memory. It never waits, but the tenant's connections stop reading messages
    /// while its share is used up.
    pub fn lease(&self, bytes: usize) -> Lease {
        self.0.share.charge(bytes);
        self.lease_charged(bytes)
    }

    /// Like [`Self::acquire`], but returns `None` if the message may have to wait.
    pub fn try_acquire(&self, bytes: usize) -> Option<Lease> {
        let (limit, mut first) = (self.0.budget.open_limit(), None);
        let has_taken = (bytes <= SMALL_FRAME || self.may_begin(bytes, &mut first))
            && self.0.share.try_charge(bytes, |level| level.own + bytes <= level.bulk_share(limit));
        has_taken.then(|| self.lease_message(bytes, first))
    }

    /// Whether [`Self::try_acquire`] would succeed for a message of this size, or of that of the largest frame if that is
    /// less. It takes nothing.
    pub fn has_room_for(&self, bytes: usize) -> bool {
        let Account { budget, share, .. } = &*self.0;
        let (level, bytes) = (share.level(), bytes.min(budget.largest_frame()));
        level.own + bytes <= level.bulk_share(budget.open_limit())
            && (bytes <= SMALL_FRAME || !self.is_next_first() || FirstMessage::would_begin(self, bytes))
    }

    /// Waits for room for a message that does not come straight from a frame. One above
    /// [`Network::largest_frame`](crate::Network::largest_frame) waits only for the room of such a frame, and may exceed
    /// the buffer by the rest.
    ///
    /// This is cancel-safe. The caller must keep releasing what it holds.
    pub async fn acquire(&self, bytes: usize) -> Lease {
        if bytes <= SMALL_FRAME {
            poll_fn(|cx| self.poll_when(cx, || self.room())).await;
            return self.lease(bytes);
        }
        // To wait like a huge frame would slow all publishers for as long as a stuck topic holds a part of the buffer.
        let Account { budget, share, .. } = &*self.0;
        let awaited = bytes.min(budget.largest_frame());
        let fits = |level: Level| self.admits_rest(level, 0, awaited);
        let mut first = None;
        let mut take = || (self.may_begin(bytes, &mut first) && share.try_charge(bytes, fits)).then_some(());
        poll_fn(|cx| self.poll_when(cx, &mut take)).await;
        self.lease_message(bytes, first)
    }

    /// Counts as a wait for the buffer, in the log and the metrics, while a message is left in its socket.
    pub fn begin_wait(&self) -> BufferWait {
        self.report_wait();
        self.0.share.begin_wait()
    }

    /// Records answers. Call it before their bytes are released.
    #[inline]
    pub(crate) fn note_answered(&self, bytes: usize) {
        self.0.answered.fetch_add(bytes, Relaxed);
    }

    /// Charges and releases the bytes of messages that have no [`Lease`].
    #[inline]
    pub(crate) fn update(&self, added: usize, released: usize) {
        if added > released {
            self.0.share.charge(added - released);
            self.record(added - released, 0);
        } else if released > added {
            self.record(0, released - added);
            self.0.share.release(released - added);
        }
    }

    /// Ready when small frames may be read.
    #[inline]
    pub(crate) fn poll_open(&self, cx: &mut Context<'_>) -> Poll<Room> {
        let has_overdraft = || self.0.overdraft.as_ref().is_some_and(|overdraft| overdraft.is_open(&self.0.share));
        self.poll_when(cx, || self.room().or_else(|| has_overdraft().then_some(Room::Plenty)))
    }

    /// A connection reads one large frame at a time.
    pub(crate) fn begin_frame(&self, connection: u64) -> FrameRoom {
        let account = self.clone();
        FrameRoom {
            account,
            connection,
            bytes: 0,
            incomplete_bytes: 0,
            overdrawn_bytes: 0,
            is_huge: false,
            is_admitted: false,
            first: None,
        }
    }

    /// Whether a large message may begin to take room. If it is a first message, `first` counts it from now on.
    fn may_begin(&self, bytes: usize, first: &mut Option<Box<FirstMessage>>) -> bool {
        if first.is_some() || !self.is_next_first() {
            return true;
        }
        *first = FirstMessage::try_begin(self, bytes);
        first.is_some()
    }

    /// Whether the next large message counts as a first message.
    ///
    /// What another broker forwards has been counted there, and two brokers must not wait for each other. The frames
    /// without a tenant are not counted either, because they would keep those of all tenants waiting.
    fn is_next_first(&self) -> bool {
        let Account { budget, overdraft, .. } = &*self.0;
        budget.first_messages.are_limited() && overdraft.is_none() && self.tenant() != NO_TENANT && self.holds_nothing()
    }

    #[inline]
    fn room(&self) -> Option<Room> {
        let Account { budget, share, .. } = &*self.0;
        let (level, limit) = (share.level(), budget.open_limit());
        if self.has_bulk_room(level, limit, level.own) {
            return Some(Room::Plenty);
        }
        let has_floor = || share.is_below_floor() && budget.buffer.tenants_above_floor() < budget.max_floors;
        (self.holds_nothing() && (level.own < level.share(limit) || has_floor())).then_some(Room::Scarce)
    }

    /// Whether a large frame or message of which `held` bytes are charged may take the `rest`.
    fn admits_rest(&self, level: Level, held: usize, rest: usize) -> bool {
        let Account { budget, share, .. } = &*self.0;
        // A frame that has begun does not give way to a huge one, which needs the bytes that it holds.
        let limit = if held > 0 { budget.soft_limit } else { budget.open_limit() };
        let besides = level.own.saturating_sub(held);
        let is_admitted = self.has_bulk_room(level, limit, besides)
            || self.holds_nothing() && (besides < level.share(limit) || share.is_below_floor());
        is_admitted && level.total() + rest <= budget.hard_limit
    }

    /// Whether one of the first two rows of the table admits the account while its tenant holds `own` bytes.
    #[inline]
    fn has_bulk_room(&self, level: Level, limit: usize, own: usize) -> bool {
        let first_share = (limit.saturating_sub(level.others) / 4).max(self.0.budget.min_first_share);
        own < level.bulk_share(limit) && (own < first_share || self.0.held.load(SeqCst) <= self.answered_lately())
    }

    #[cold]
    fn answered_lately(&self) -> usize {
        let (now, mut period) = (since_start(), self.0.period.lock());
        let elapsed = now.saturating_sub(period.began);
        if elapsed >= ANSWER_PERIOD {
            let bytes = self.0.answered.swap(0, Relaxed) as f64 * ANSWER_PERIOD.div_duration_f64(elapsed);
            *period = Period { began: now, previous_bytes: bytes as usize };
        }
        period.previous_bytes.max(self.0.answered.load(Relaxed))
    }

    fn holds_nothing(&self) -> bool {
        self.held_bytes() == 0
    }

    #[inline]
    fn held_bytes(&self) -> usize {
        self.0.held.load(SeqCst)
    }

    fn lease_message(&self, bytes: usize, mut first: Option<Box<FirstMessage>>) -> Lease {
        if let Some(first) = &mut first {
            first.note_read();
        }
        self.record(bytes, 0);
        Lease { account: self.clone(), bytes, first }
    }

    fn lease_charged(&self, bytes: usize) -> Lease {
        self.record(bytes, 0);
        Lease { account: self.clone(), bytes, first: None }
    }

    /// It wakes nobody, so a release from the share must follow it.
    #[inline]
    fn record(&self, added: usize, released: usize) {
        self.0.held.fetch_add(added.wrapping_sub(released), SeqCst);
        if let Some(overdraft) = &self.0.overdraft {
            overdraft.held.charge(added);
            overdraft.held.release(released);
        }
    }

    #[inline]
    fn poll_when<T>(&self, cx: &mut Context<'_>, mut attempt: impl FnMut() -> Option<T>) -> Poll<T> {
        match attempt() {
            Some(outcome) => Poll::Ready(outcome),
            None => self.poll_waiting(self.ignored_bytes(), cx, attempt),
        }
    }

    /// How much other tenants may release without waking this account. A tenant with messages of its own is sure to be
    /// woken by their answers, but an overdraft belongs to all tenants.
    #[cold]
    fn ignored_bytes(&self) -> usize {
        let Account { budget, share, overdraft, .. } = &*self.0;
        if overdraft.is_some() || share.is_below_floor() { 0 } else { budget.soft_limit / WAKE_STEPS }
    }

    #[cold]
    fn poll_waiting<T>(&self, ignored: usize, cx: &mut Context<'_>, attempt: impl FnMut() -> Option<T>) -> Poll<T> {
        let polled = self.0.share.poll(ignored, cx, attempt);
        if polled.is_pending() {
            self.report_wait();
        }
        polled
    }

    fn report_wait(&self) {
        let share = &self.0.share;
        if share.is_report_due(REPORT_INTERVAL) {
            let Level { own: held_bytes, others: others_bytes } = share.level();
            info!(tenant = share.tenant(), held_bytes, others_bytes, "publishers wait for room in the publish buffer");
        }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.account.update(0, self.bytes);
    }
}

impl FrameRoom {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Ready when the room has at least `wanted` bytes. `frame` is the size of the whole frame.
    pub(crate) fn poll_grow(&mut self, wanted: usize, frame: usize, cx: &mut Context<'_>) -> Poll<()> {
        if wanted <= self.bytes {
            return Poll::Ready(());
        }
        self.is_huge = frame > self.account.0.budget.largest_frame() && frame <= self.account.0.budget.soft_limit;
        if self.bytes == 0 && !self.is_admitted {
            std::task::ready!(self.poll_admission(frame, cx));
        }
        let (account, held) = (&self.account, self.bytes);
        let Account { budget, share, overdraft, .. } = &*account.0;
        let (step, mut has_reopened) = (wanted - held, false);
        let mut take_huge = || {
            let has_turn = budget.join_huge_readers(self.connection);
            let has_taken = has_turn && share.try_charge(step, |level| level.total() + step <= budget.soft_limit);
            if has_turn {
                let limit = budget.soft_limit.saturating_sub(if has_taken { 0 } else { step });
                has_reopened |= budget.open_limit.swap(limit, SeqCst) < limit;
            }
            has_taken.then_some(wanted)
        };
        let take_large = || {
            let limit = if held > 0 { budget.soft_limit } else { budget.open_limit() };
            if share.try_charge(step, |level| account.has_bulk_room(level, limit, level.own + step - 1)) {
                return Some(wanted);
            }
            share.try_charge(frame - held, |level| account.admits_rest(level, held, frame - held)).then_some(frame)
        };
        let mut overdraw = || {
            overdraft.as_ref().filter(|overdraft| overdraft.try_take(frame - held, share))?;
            self.overdrawn_bytes += frame - held;
            Some(frame)
        };
        let polled = match self.is_huge {
            true => account.poll_waiting(0, cx, || take_huge().or_else(&mut overdraw)),
            false => account.poll_when(cx, || take_large().or_else(&mut overdraw)),
        };
        // The attempt itself cannot do this, because it runs under the lock of the waiters.
        if has_reopened {
            budget.buffer.wake_all();
        }
        self.bytes = std::task::ready!(polled);
        self.set_incomplete(if self.bytes < frame { self.bytes } else { 0 });
        Poll::Ready(())
    }

    /// Keeps the memory of a frame that has been read.
    pub(crate) fn into_lease(mut self) -> Lease {
        self.set_incomplete(0);
        self.account.lease_charged(std::mem::take(&mut self.bytes))
    }

    /// Returns what counts a frame that has been read as a first message.
    pub(crate) fn take_first(&mut self) -> Option<Box<FirstMessage>> {
        let mut first = self.first.take()?;
        first.note_read();
        Some(first)
    }

    /// Exempts the frame from the limit on first messages.
    pub(crate) fn forget_first(&mut self) {
        (self.first, self.is_admitted) = (None, true);
    }

    /// Ready when the frame may take its first room. One that then waits for the answers to its account is asked again,
    /// because they make it a first message.
    fn poll_admission(&mut self, frame: usize, cx: &mut Context<'_>) -> Poll<()> {
        let (account, is_huge, first) = (&self.account, self.is_huge, &mut self.first);
        let may_queue = || {
            let level = account.0.share.level();
            account.holds_nothing() || account.has_bulk_room(level, account.0.budget.soft_limit, level.own)
        };
        let admit = || ((!is_huge || may_queue()) && account.may_begin(frame, first)).then_some(());
        std::task::ready!(account.poll_when(cx, admit));
        self.is_admitted = is_huge || self.first.is_some();
        Poll::Ready(())
    }

    fn set_incomplete(&mut self, bytes: usize) {
        self.account.0.share.replace_incomplete(std::mem::replace(&mut self.incomplete_bytes, bytes), bytes);
    }
}

impl Drop for FrameRoom {
    fn drop(&mut self) {
        self.set_incomplete(0);
        let Account { budget, share, overdraft, .. } = &*self.account.0;
        if let Some(overdraft) = overdraft {
            overdraft.held.release(self.overdrawn_bytes);
        }
        share.release(self.bytes);
        if self.is_huge {
            budget.leave_huge_readers(self.connection);
        }
    }
}
