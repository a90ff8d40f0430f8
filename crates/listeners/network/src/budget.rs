//! The publish buffer: the memory for published messages, from the socket read until they are answered.
//!
//! The buffer is a [`Pool`]. Every byte belongs to the [`PublishAccount`] of one connection or task, and with that to a
//! tenant. An account that holds nothing queues for its next message. One with unanswered messages takes more only while
//! it then holds no more than its tenant has room for, so a connection whose topic is blocked leaves half to the others.
//!
//! Small frames are charged after they have been read, because they are in memory already. A large frame is charged in
//! steps as its bytes arrive, so that peers cannot exhaust the buffer by announcing frames. If the room would not hold
//! all that the frame lacks, the frame queues for that at once.

#[cfg(test)]
mod tests;

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::FutureExt as _;
use tenant_budget::{Grant, Pool, Request, Share, Wait};
use tokio::sync::Notify;
use tracing::info;

const REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// The access of one connection or task to the share that its tenant has of the publish buffer. Clones are the same
/// account.
#[derive(Clone)]
pub struct PublishAccount(Arc<Account>);

/// Memory that is charged to a [`PublishAccount`] until this value is dropped.
#[must_use]
pub struct Lease {
    account: PublishAccount,
    grant: Grant,
}

/// The memory of the frame that a connection is reading. Dropping it releases that memory.
pub(crate) struct FrameRoom {
    account: PublishAccount,
    grant: Grant,
    request: Option<Request>,
}

struct Account {
    share: Share,
    /// The bytes of unanswered messages.
    held: AtomicUsize,
    /// The number of tasks in [`PublishAccount::until_admitted`], which `answered` wakes.
    waiting: AtomicUsize,
    answered: Notify,
}

/// Counts a task in [`Account::waiting`].
struct Waiting<'a>(&'a Account);

impl PublishAccount {
    pub(crate) fn new(pool: &Pool, tenant: &str) -> Self {
        let (held, waiting) = (AtomicUsize::new(0), AtomicUsize::new(0));
        Self(Arc::new(Account { share: pool.share(tenant), held, waiting, answered: Notify::new() }))
    }

    #[inline]
    pub fn tenant(&self) -> &str {
        self.0.share.tenant()
    }

    /// The share of the tenant, which says when blocked messages must be refused.
    #[inline]
    pub fn share(&self) -> &Share {
        &self.0.share
    }

    /// Whether the two are clones.
    #[inline]
    pub fn is_same(&self, other: &PublishAccount) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// Charges bytes that are already in memory. It never waits, but the tenant's connections stop reading messages
    /// while its share is used up.
    pub fn lease(&self, bytes: usize) -> Lease {
        self.lease_of(self.0.share.force(bytes))
    }

    /// Like [`Self::acquire`], but returns `None` if the message would have to wait.
    pub fn try_acquire(&self, bytes: usize) -> Option<Lease> {
        let grant = match self.held_bytes() {
            0 => self.0.share.acquire(bytes).now_or_never(),
            held => self.0.share.try_take(bytes, held + bytes),
        };
        grant.map(|grant| self.lease_of(grant))
    }

    /// Whether the tenant has room for a message of this size beside what the account holds. It takes nothing.
    #[inline]
    pub fn has_room_for(&self, bytes: usize) -> bool {
        self.held_bytes() + bytes <= self.0.share.room()
    }

    /// Waits for room for a message that does not come straight from a frame. One that is larger than half of the buffer
    /// waits only for that much, and may exceed the buffer by the rest.
    ///
    /// This is cancel-safe. The caller must keep releasing what it holds.
    pub async fn acquire(&self, bytes: usize) -> Lease {
        let awaited = bytes.min(self.0.share.pool().limit() / 2);
        if !self.is_admitted(awaited) {
            self.until_admitted(awaited).await;
        }
        let mut request = self.0.share.acquire(awaited);
        let mut grant = std::future::poll_fn(|cx| self.poll_request(&mut request, cx)).await;
        grant.merge(self.0.share.force(bytes - awaited));
        self.lease_of(grant)
    }

    /// Counts as a wait for the buffer, in the log and the metrics, while a message is left in its socket.
    pub fn begin_wait(&self) -> Wait {
        self.report_wait();
        self.0.share.begin_wait()
    }

    /// Charges and releases the bytes of messages that have no [`Lease`].
    #[inline]
    pub(crate) fn update(&self, added: usize, released: usize) {
        if added > released {
            self.0.share.charge(added - released);
            self.0.held.fetch_add(added - released, SeqCst);
        } else if released > added {
            self.0.share.release(released - added);
            self.forget(released - added);
        }
    }

    #[inline]
    pub(crate) fn held_bytes(&self) -> usize {
        self.0.held.load(SeqCst)
    }

    /// Whether the account may ask the pool for these bytes.
    #[inline]
    pub(crate) fn is_admitted(&self, bytes: usize) -> bool {
        self.held_bytes() == 0 || self.has_room_for(bytes)
    }

    pub(crate) async fn until_admitted(&self, bytes: usize) {
        let (_wait, _waiting) = (self.begin_wait(), Waiting::new(&self.0));
        loop {
            let (answered, freed) = (self.0.answered.notified(), self.0.share.pool().freed());
            if self.is_admitted(bytes) {
                return;
            }
            // Both branches only wake this loop.
            runtime::select! {
                biased;
                () = answered => {}
                () = freed => {}
            }
        }
    }

    /// A connection reads one frame at a time.
    pub(crate) fn begin_frame(&self) -> FrameRoom {
        FrameRoom { account: self.clone(), grant: self.0.share.force(0), request: None }
    }

    fn lease_of(&self, grant: Grant) -> Lease {
        self.0.held.fetch_add(grant.amount(), SeqCst);
        Lease { account: self.clone(), grant }
    }

    #[inline]
    fn forget(&self, bytes: usize) {
        self.0.held.fetch_sub(bytes, SeqCst);
        if self.0.waiting.load(SeqCst) > 0 {
            self.0.answered.notify_waiters();
        }
    }

    fn poll_request(&self, request: &mut Request, cx: &mut Context<'_>) -> Poll<Grant> {
        let polled = Pin::new(request).poll(cx);
        if polled.is_pending() {
            self.report_wait();
        }
        polled
    }

    #[cold]
    fn report_wait(&self) {
        let share = &self.0.share;
        if share.is_report_due(REPORT_INTERVAL) {
            let held_bytes = share.held();
            let others_bytes = share.pool().used().saturating_sub(held_bytes);
            info!(tenant = share.tenant(), held_bytes, others_bytes, "publishers wait for room in the publish buffer");
        }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.account.forget(self.grant.amount());
    }
}

impl FrameRoom {
    pub(crate) fn bytes(&self) -> usize {
        self.grant.amount()
    }

    /// Ready when the room has at least `wanted` bytes. `frame` is the size of the whole frame.
    pub(crate) fn poll_grow(&mut self, wanted: usize, frame: usize, cx: &mut Context<'_>) -> Poll<()> {
        let (share, held) = (self.account.share(), self.bytes());
        if wanted <= held {
            return Poll::Ready(());
        }
        let step = if self.request.is_none() { share.try_take(wanted - held, frame - held) } else { None };
        let more = match step {
            Some(step) => step,
            None => {
                let queue = || if held == 0 { share.acquire(frame) } else { share.acquire_rest(frame - held) };
                ready!(self.account.poll_request(self.request.get_or_insert_with(queue), cx))
            }
        };
        self.request = None;
        self.grant.merge(more);
        Poll::Ready(())
    }

    /// Leaves the queue of the pool, because the connection does not read for another reason.
    pub(crate) fn stop_waiting(&mut self) {
        self.request = None;
    }

    /// Keeps the memory of a frame that has been read.
    pub(crate) fn into_lease(self) -> Lease {
        self.account.lease_of(self.grant)
    }
}

impl<'a> Waiting<'a> {
    fn new(account: &'a Account) -> Self {
        account.waiting.fetch_add(1, SeqCst);
        Self(account)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.waiting.fetch_sub(1, SeqCst);
    }
}
