//! Reading from the socket within the memory budget.

use std::pin::pin;
use std::task::{Context, Poll, ready};

use broker::api::PublishMemory;
use bytes::{Bytes, BytesMut};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tenant_budget::{NO_TENANT, Share};
use tokio::io::AsyncReadExt as _;

use super::frame_checks::{FrameChecks, LONG_MESSAGE};
use super::{Closed, Transport};
use crate::budget::{FrameRoom, Lease, PublishAccount};
use crate::frame_progress::FrameProgress;
use crate::framing::{FrameTooLarge, Framing};
use crate::input::{Input, SMALL_BLOCK};

/// The block of a larger frame is freed with the frame. Otherwise the connection would keep it, outside the budget.
const MAX_REUSED_BYTES: usize = 4 << 20;

/// What a connection is prepared to read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Intake {
    /// Nothing, because the protocol wants no input now.
    Nothing,
    /// Nothing, because back-pressure applies. The event that lifts it must wake the task.
    Paused,
    /// Requests that add nothing to the memory budget. They keep flowing while it is used up.
    Requests,
    /// Messages, which are read only while their tenant has room in the memory budget.
    Publishes,
}

/// Names one of the tenants of a connection that keeps the messages of several apart; see [`Transport::tenant_slot`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TenantSlot(u32);

/// What a connection has charged to one tenant.
struct Holding {
    account: PublishAccount,
    /// Its total is that of the unanswered publishes, apart from those with a [`Lease`].
    memory: PublishMemory,
    /// What that total was at the last update of the account.
    charged: usize,
}

/// The read buffer of a connection, and the memory that it has charged to the budget.
pub(super) struct Reading<F> {
    input: Input<F>,
    /// Indexed by [`TenantSlot`]. It is empty until the connection needs memory.
    holdings: Vec<Holding>,
    /// The holding that new charges and new large frames refer to.
    current: TenantSlot,
    /// The memory for the large frame that is being read.
    frame: Option<Box<FrameRoom>>,
    /// The memory of the last large frame, until the next update.
    finished_frame: Option<Lease>,
    /// The memory for one read of small frames, if the connection has had to queue for it.
    small_read: Option<Box<FrameRoom>>,
    /// Ends when an account with unanswered messages may take more. The mutex only makes the connection `Sync`.
    admission: Option<Mutex<BoxFuture<'static, ()>>>,
    /// The checks of the long frame that is being read.
    checks: Option<Box<FrameChecks>>,
    /// Detects a peer that stalls in the middle of a large frame.
    frame_progress: FrameProgress,
    /// Whether reading from the socket is paused by back-pressure or for lack of memory.
    paused: bool,
    /// Whether reading was paused at any time since the last tick.
    paused_since_tick: bool,
}

impl Holding {
    fn new(account: PublishAccount) -> Self {
        Self { account, memory: PublishMemory::default(), charged: 0 }
    }
}

impl<F: Framing> Reading<F> {
    pub(super) fn new() -> Self {
        Self {
            input: Input::new(),
            holdings: Vec::new(),
            current: TenantSlot::default(),
            frame: None,
            finished_frame: None,
            small_read: None,
            admission: None,
            checks: None,
            frame_progress: FrameProgress::default(),
            paused: false,
            paused_since_tick: false,
        }
    }

    pub(super) fn tick(&mut self) {
        self.paused_since_tick = false;
        self.input.tick();
    }

    #[inline]
    pub(super) fn received_bytes(&self) -> usize {
        self.input.bytes.len()
    }

    /// Returns the beginning of the long frame that is being read, and its checks.
    pub(super) fn frame_checks(&mut self) -> (&[u8], &mut FrameChecks) {
        (&self.input.bytes[..], &mut **self.checks.get_or_insert_default())
    }

    /// Leaves the queue of the pool, which would otherwise set memory aside for a connection that does not read.
    #[inline]
    fn stop_queueing(&mut self) {
        self.small_read = None;
        if let Some(room) = &mut self.frame {
            room.stop_waiting();
        }
    }

    /// Bytes acquired from the budget for the large frame that is being read.
    fn reserved(&self) -> usize {
        self.frame.as_ref().map_or(0, |room| room.bytes())
    }
}

impl<F: Framing> Transport<F> {
    /// Removes the first frame from the input if it is complete, and returns it with its header. Call it until it
    /// returns `None` before reading more. A frame that is kept needs a [`Lease`].
    ///
    /// A large frame stays charged until the next read or [`Self::update_budget`]. Otherwise other threads could take
    /// its room before its message is charged.
    ///
    /// # Errors
    /// The frame is larger than `max_bytes` or than [`Network::largest_frame`](crate::Network::largest_frame).
    pub fn next_frame(&mut self, max_bytes: usize) -> Result<Option<Bytes>, FrameTooLarge> {
        self.next_frame_up_to(max_bytes.min(self.network.largest_frame()))
    }

    /// Like [`Self::next_frame`], but also admits frames that are so large that they take most of the buffer.
    pub fn next_huge_frame(&mut self, max_bytes: usize) -> Result<Option<Bytes>, FrameTooLarge> {
        self.next_frame_up_to(max_bytes.min(self.network.largest_huge_frame()))
    }

    fn next_frame_up_to(&mut self, max_bytes: usize) -> Result<Option<Bytes>, FrameTooLarge> {
        let Some(bytes) = self.front_frame_len() else { return Ok(None) };
        if bytes > max_bytes {
            return Err(FrameTooLarge { bytes, max_bytes });
        }
        if self.input().len() < bytes {
            return Ok(None);
        }
        let frame = self.input().split_to(bytes).freeze();
        if bytes > LONG_MESSAGE {
            self.reading.checks = None;
            if bytes > MAX_REUSED_BYTES {
                *self.input() = BytesMut::from(&self.input()[..]);
            }
        }
        if let Some(room) = self.reading.frame.take() {
            self.reading.finished_frame = Some(room.into_lease());
            self.release_frame();
        }
        Ok(Some(frame))
    }

    /// The bytes that are received but not yet decoded, for a protocol with a decoder of its own. The decoder must
    /// refuse oversized frames, and [`Self::finish_frame`] must follow each frame that it removes.
    pub fn input(&mut self) -> &mut BytesMut {
        &mut self.reading.input.bytes
    }

    /// The length of the first frame in the input, once its header has arrived.
    pub fn front_frame_len(&self) -> Option<usize> {
        self.reading.input.front_frame_len()
    }

    /// Releases the memory that was acquired for reading the frame that has just been handled. If the frame was a
    /// publish, its message must be charged by now.
    #[inline]
    pub fn finish_frame(&mut self) {
        if self.reading.frame.is_some() {
            self.update_budget();
            self.release_frame();
        }
    }

    /// Gives up what the connection has acquired for reading a large frame. If the frame is incomplete, the next read
    /// acquires it again.
    pub fn release_frame(&mut self) {
        self.reading.frame = None;
        self.reading.frame_progress = FrameProgress::default();
    }

    /// Whether a large frame has started for which no memory has been acquired yet.
    pub fn is_large_frame_starting(&self) -> bool {
        self.reading.reserved() == 0 && self.reading.input.large_frame_bytes().is_some()
    }

    /// Whether reading is paused by back-pressure or for lack of memory.
    pub fn is_paused(&self) -> bool {
        self.reading.paused
    }

    /// Whether reading was paused at any time since the last tick, so that the peer's silence proves nothing.
    pub fn was_paused_since_tick(&self) -> bool {
        self.reading.paused_since_tick || self.reading.paused
    }

    /// Returns the account of the connection's tenant, which is [`NO_TENANT`] until the protocol has named one.
    #[inline]
    pub fn account(&mut self) -> &PublishAccount {
        &self.holding().account
    }

    /// Returns that tenant's count of unanswered publishes, for a [`PublishThrottle`](crate::PublishThrottle).
    pub fn unanswered_share(&mut self) -> Share {
        let account = self.account().clone();
        self.network.unanswered().share(account.tenant())
    }

    /// Whether the protocol has named a tenant.
    pub fn has_tenant(&self) -> bool {
        self.reading.holdings.iter().any(|holding| holding.account.tenant() != NO_TENANT)
    }

    /// Names the tenant of a connection that usually has only one. What the connection has charged moves to that tenant,
    /// because it waits behind the tenant's message. Leases stay where they are.
    #[inline]
    pub fn set_tenant(&mut self, tenant: &str) {
        if self.account().tenant() != tenant {
            self.set_account(&self.network.account(tenant));
        }
    }

    /// Like [`Self::set_tenant`], with an account from [`Self::network`] that the caller also uses.
    pub fn set_account(&mut self, account: &PublishAccount) {
        let holding = self.holding();
        if !holding.account.is_same(account) {
            account.update(holding.charged, 0);
            std::mem::replace(&mut holding.account, account.clone()).update(0, holding.charged);
            (self.reading.admission, self.reading.small_read) = (None, None);
            // A frame that has begun must not go on waiting for room that it no longer needs.
            if self.reading.frame.is_some() {
                self.release_frame();
            }
        }
    }

    /// Adds a tenant to a connection that may have any number of them, and selects it. The connection is read only while
    /// each tenant for which it holds messages has room.
    pub fn tenant_slot(&mut self, tenant: &str) -> TenantSlot {
        let at = self.reading.holdings.iter().position(|holding| holding.account.tenant() == tenant);
        let at = at.unwrap_or_else(|| {
            self.reading.holdings.push(Holding::new(self.network.account(tenant)));
            self.reading.holdings.len() - 1
        });
        let slot = TenantSlot(at as u32);
        self.select_tenant(slot);
        slot
    }

    /// Makes the following charges refer to this tenant.
    #[inline]
    pub fn select_tenant(&mut self, slot: TenantSlot) {
        self.reading.current = slot;
    }

    /// Returns memory that is charged to the selected tenant for as long as the connection's task keeps it. If a [`Lease`]
    /// has held these bytes until now, pass that to [`Self::release_lease`] afterwards.
    #[inline]
    #[must_use]
    pub fn charge_memory(&mut self, bytes: usize) -> PublishMemory {
        self.holding().memory.beside(bytes)
    }

    /// Ends a lease whose memory the connection has charged itself. The charge is applied first, because a waiting
    /// tenant would otherwise be granted the same room.
    pub fn release_lease(&mut self, lease: Lease) {
        self.update_budget();
        drop(lease);
    }

    /// Applies the recorded charges and releases to the shared budget, which is thus not updated for every message.
    /// The event loop calls it before it waits.
    #[inline]
    pub fn update_budget(&mut self) {
        for holding in &mut self.reading.holdings {
            let total = holding.memory.total();
            holding.account.update(total, std::mem::replace(&mut holding.charged, total));
        }
        self.reading.finished_frame = None;
    }

    /// Reads from the socket once. Ready with the number of bytes that have arrived.
    pub(super) fn poll_read(&mut self, intake: Intake, cx: &mut Context<'_>) -> Poll<Result<usize, Closed>> {
        self.update_budget();
        if self.poll_may_read(intake, cx).is_pending() {
            self.reading.stop_queueing();
            self.note_paused(intake != Intake::Nothing);
            self.reading.frame_progress.suspend();
            return Poll::Pending;
        }
        // Acquire memory only once there is something to read.
        if self.stream.poll_read_ready(cx).map_err(Closed::Lost)?.is_pending() {
            self.reading.stop_queueing();
            self.note_paused(false);
            self.reading.input.before_wait();
            return self.poll_stalled_frame(cx).map(Err);
        }
        let has_memory = self.poll_memory(intake, cx).is_ready();
        self.note_paused(!has_memory);
        if !has_memory {
            self.reading.frame_progress.suspend();
            return Poll::Pending;
        }
        let input = &mut self.reading.input;
        input.prepare();
        let spare = input.bytes.capacity() - input.bytes.len();
        let read = pin!(self.stream.read_buf(&mut input.bytes)).poll(cx);
        if read.is_pending() {
            // The socket only seemed readable. An idle connection must not keep what it was granted for a small read.
            self.reading.finished_frame = None;
        }
        match ready!(read).map_err(Closed::Lost)? {
            0 => Poll::Ready(Err(Closed::ByPeer)),
            read => {
                self.listener.counters.received(read);
                input.on_read(read, spare, self.network.read_buffer_share());
                if intake == Intake::Publishes {
                    input.compact();
                }
                Poll::Ready(Ok(read))
            }
        }
    }

    /// Frees the block into which the end of the stream was read. Thousands of connections that wait to be closed
    /// would otherwise each make the heap grow by one.
    pub(super) fn free_empty_input(&mut self) {
        self.reading.input.before_wait();
    }

    /// Gives back all memory of a connection that is closing.
    pub(super) fn stop_reading(&mut self) {
        self.reading.holdings.drain(..).for_each(|holding| holding.account.update(0, holding.charged));
        (self.reading.finished_frame, self.reading.admission, self.reading.small_read) = (None, None, None);
        self.release_frame();
        self.note_paused(false);
    }

    #[inline]
    fn holding(&mut self) -> &mut Holding {
        if self.reading.holdings.is_empty() {
            self.reading.holdings = vec![Holding::new(self.network.account(NO_TENANT))];
        }
        &mut self.reading.holdings[self.reading.current.0 as usize]
    }

    /// Ready unless back-pressure applies, or an account has as many unanswered messages as it may.
    fn poll_may_read(&mut self, intake: Intake, cx: &mut Context<'_>) -> Poll<()> {
        let is_begun = self.reading.reserved() > 0;
        let Reading { input, holdings, current, admission, .. } = &mut self.reading;
        let frame = input.large_frame_bytes().and_then(|_| input.front_frame_len());
        let is_limited = !is_begun && (intake == Intake::Publishes || intake == Intake::Requests && frame.is_some());
        loop {
            let next_bytes = |at: usize| frame.filter(|_| at == current.0 as usize).unwrap_or(1);
            let mut asked = holdings.iter().enumerate().filter(|_| is_limited);
            let Some((at, full)) = asked.find(|(at, holding)| !holding.account.is_admitted(next_bytes(*at))) else {
                *admission = None;
                return if matches!(intake, Intake::Nothing | Intake::Paused) {
                    Poll::Pending
                } else {
                    Poll::Ready(())
                };
            };
            let admitted = admission.get_or_insert_with(|| {
                let (account, bytes) = (full.account.clone(), next_bytes(at));
                Mutex::new(Box::pin(async move { account.until_admitted(bytes).await }))
            });
            ready!(admitted.get_mut().as_mut().poll(cx));
            *admission = None;
        }
    }

    /// Ready when the pool has granted the memory for the next read.
    fn poll_memory(&mut self, intake: Intake, cx: &mut Context<'_>) -> Poll<()> {
        let Some(wanted) = self.reading.input.large_frame_bytes() else { return self.poll_small_read(intake, cx) };
        // The connection may have queued before this frame came to the front.
        self.reading.small_read = None;
        let frame = self.front_frame_len().unwrap_or(wanted);
        let room = self.reading.frame.take().unwrap_or_else(|| Box::new(self.account().begin_frame()));
        self.reading.frame.insert(room).poll_grow(wanted, frame, cx)
    }

    /// A connection whose tenant has no room queues for one small block.
    #[inline]
    fn poll_small_read(&mut self, intake: Intake, cx: &mut Context<'_>) -> Poll<()> {
        let may_have_to_queue = intake == Intake::Publishes && self.account().held_bytes() == 0;
        if !may_have_to_queue || self.reading.small_read.is_none() && self.account().has_room_for(SMALL_BLOCK) {
            self.reading.small_read = None;
            return Poll::Ready(());
        }
        self.reading.input.shrink();
        let room = self.reading.small_read.take().unwrap_or_else(|| Box::new(self.account().begin_frame()));
        ready!(self.reading.small_read.insert(room).poll_grow(SMALL_BLOCK, SMALL_BLOCK, cx));
        self.reading.finished_frame = self.reading.small_read.take().map(|room| room.into_lease());
        Poll::Ready(())
    }

    /// Polled while the socket has no data. Ready when the connection must close, because it holds memory for a stalled
    /// frame while other connections wait for memory.
    fn poll_stalled_frame(&mut self, cx: &mut Context<'_>) -> Poll<Closed> {
        if self.reading.reserved() == 0 {
            return Poll::Pending;
        }
        loop {
            let has_progressed = ready!(self.reading.frame_progress.poll_check(self.reading.input.bytes.len(), cx));
            if !has_progressed && self.network.publish_buffer().is_contended() {
                return Poll::Ready(Closed::NotSending);
            }
        }
    }

    fn note_paused(&mut self, paused: bool) {
        if paused != self.reading.paused {
            self.reading.paused = paused;
            if paused {
                self.listener.counters.paused();
            } else {
                self.listener.counters.resumed();
            }
        }
        self.reading.paused_since_tick |= paused;
    }
}
