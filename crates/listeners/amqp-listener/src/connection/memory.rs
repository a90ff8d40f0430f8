//! Charges what a connection holds to the tenant of its virtual host.
//!
//! No holder waits for ever. A consumer without unacknowledged messages always gets one more, and a publish that finds no
//! memory is refused after a while, which frees the transaction of its channel. Only a connection that holds nothing
//! waits for as long as the publish buffer applies back-pressure to its tenant.

use std::task::{Context, Poll, ready};
use std::time::Duration;

use broker::api::{Broker, Charge, CoarseCharge, Purpose};
use futures_util::future::BoxFuture;
use tokio::time::Instant;

use super::channels::precondition;
use super::delivering::Consumer;
use super::{Connection, Stop};
use crate::feed::WINDOW;
use crate::listener::max_body_bytes;

/// What a connection may hold in publishes, and in deliveries, whatever its tenant has left.
const OWN_BYTES: usize = 64 << 10;

/// The most bytes that a connection holds in incomplete messages and uncommitted transactions, beyond one message.
const MAX_BUFFERED_BYTES: usize = 32 << 20;

/// A consumer without a prefetch limit pauses when its connection keeps this much for dead-lettering and requeueing.
pub(super) const MAX_KEPT_BYTES: usize = 32 << 20;

/// A smaller body is always kept, because the rest of its message takes nearly as much.
const MIN_REREAD_BYTES: usize = 1024;

/// `basic.get` cannot pause, so it is refused if the connection keeps this much and the tenant has nothing left.
const KEPT_BYTES_OF_GETS: usize = 1 << 20;

/// How long a publish waits for memory. The wait is short if the connection holds some, because others may wait for that.
const PATIENCE: Duration = Duration::from_secs(30);
const PATIENCE_OF_HOLDERS: Duration = Duration::from_secs(5);

/// The memory of one connection.
pub(super) struct Memory {
    /// The bytes of incomplete messages, at their announced size, and of uncommitted transactions.
    pub(super) buffered_bytes: usize,
    publishes: Charge,
    /// The bytes of delivered messages that are kept until they are settled, or until their dead letters are stored.
    pub(super) kept_bytes: usize,
    /// The sum of [`Consumer::parked_bytes`].
    pub(super) parked_bytes: usize,
    deliveries: CoarseCharge,
    /// Ends when there is room for what `deliveries` was last charged with.
    room: Option<BoxFuture<'static, ()>>,
}

impl Memory {
    pub(super) fn new(broker: &Broker, tenant: &str) -> Memory {
        Memory {
            buffered_bytes: 0,
            publishes: broker.memory().account(tenant, Purpose::Publishes).empty_charge(),
            kept_bytes: 0,
            parked_bytes: 0,
            deliveries: CoarseCharge::new(&broker.memory().account(tenant, Purpose::Deliveries), OWN_BYTES),
            room: None,
        }
    }

    /// Returns what all connections of the tenant have charged for publishes that are not in the publish buffer yet.
    pub(super) fn publishes_of_tenant(&self) -> usize {
        self.publishes.account().used()
    }

    /// Releases `bytes` of publishes, and whatever else has been subtracted from `buffered_bytes`.
    pub(super) fn unbuffer(&mut self, bytes: usize) {
        self.buffered_bytes -= bytes;
        let needed = self.buffered_bytes.saturating_sub(OWN_BYTES);
        if needed < self.publishes.amount() {
            self.publishes.force_resize(needed);
        }
    }

    /// Returns how many messages of this size a consumer may ask for ahead of their delivery.
    pub(super) fn window(&self, message_bytes: usize) -> u32 {
        ((self.deliveries.room() / 8).max(OWN_BYTES) / message_bytes.max(1)).clamp(1, WINDOW as usize) as u32
    }

    /// Whether a body of this size had better be read again than kept, because deliveries would soon pause.
    pub(super) fn is_too_short_for(&self, body_bytes: usize) -> bool {
        body_bytes >= MIN_REREAD_BYTES && self.kept_bytes + body_bytes > MAX_KEPT_BYTES.min(self.deliveries.room() / 2)
    }

    /// Returns whether a `basic.get` may add to the messages that are kept.
    pub(super) fn may_get(&mut self) -> bool {
        self.deliveries.refresh();
        self.kept_bytes < KEPT_BYTES_OF_GETS || self.deliveries.room() > 0
    }

    pub(super) fn tick(&mut self) {
        self.deliveries.refresh();
    }

    /// Ready when deliveries that have paused for the tenant's share may go on.
    #[inline]
    pub(super) fn poll_room_for_deliveries(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.deliveries.may_grow() {
            return Poll::Pending;
        }
        ready!(self.room.get_or_insert_with(|| Box::pin(self.deliveries.wait_for_room())).as_mut().poll(cx));
        self.room = None;
        Poll::Ready(())
    }
}

impl Connection {
    /// Adds a message to what the connection buffers. No frame is read while the tenant has no memory for it.
    pub(super) async fn buffer(&mut self, bytes: usize) -> Result<(), Stop> {
        let is_only_message = self.memory.buffered_bytes == 0;
        self.memory.buffered_bytes += bytes;
        if self.memory.buffered_bytes <= OWN_BYTES {
            return Ok(());
        }
        let max = MAX_BUFFERED_BYTES + max_body_bytes(self.vhost().broker());
        if self.memory.buffered_bytes > max {
            return Err(precondition(format!("uncommitted and incomplete messages take more than {max} bytes")));
        }
        Box::pin(self.charge_publishes(is_only_message)).await
    }

    async fn charge_publishes(&mut self, is_only_message: bool) -> Result<(), Stop> {
        let (needed, held) = (self.memory.buffered_bytes - OWN_BYTES, self.memory.publishes.amount());
        let holds_nothing = is_only_message && held == 0;
        let mut deadline = Instant::now() + if holds_nothing { PATIENCE } else { PATIENCE_OF_HOLDERS };
        while let Err(exceeded) = self.memory.publishes.try_resize(needed) {
            let account = self.memory.publishes.account().clone();
            // One message at a time may exceed the share, or else a large one would never pass.
            let is_alone = || is_only_message && account.used() == held;
            if is_alone() {
                self.memory.publishes.force_resize(needed);
                break;
            }
            // Without room in the publish buffer, those who hold the memory wait for that. The acknowledgements of a
            // consumer wait behind its message, and may be what frees it. Each tick leads here.
            if holds_nothing && self.consumers.is_empty() && !self.transport.account().share().would_grant(needed) {
                deadline = Instant::now() + PATIENCE;
            }
            if Instant::now() >= deadline {
                return Err(precondition(format!("no memory for uncommitted and incomplete messages: {exceeded}")));
            }
            self.advance_and_check().await;
            // Both branches are cancel-safe, and only wake this loop.
            runtime::select! {
                outcome = self.wait(Some(deadline)) => outcome?,
                () = account.wait_until(|| is_alone() || account.room() >= needed - held) => {}
            }
        }
        Ok(())
    }

    /// Charges the messages that are kept and parked. Returns whether consumers that have some may get more.
    pub(super) fn charge_deliveries(&mut self) -> bool {
        let Memory { kept_bytes, parked_bytes, deliveries, room, .. } = &mut self.memory;
        *room = None;
        let (was_paused, may_grow) = (!deliveries.may_grow(), deliveries.update(*kept_bytes + *parked_bytes));
        if was_paused && may_grow {
            // A consumer that has paused earlier in this round needs another turn.
            self.links.outbox().wake();
        }
        may_grow
    }

    /// Parks the messages that a consumer cannot take now, or returns them to their queue if there is no memory.
    pub(super) fn park(&mut self, consumer: &mut Consumer) {
        consumer.feed.park();
        self.count_parked(consumer);
        if consumer.parked_bytes > OWN_BYTES {
            self.charge_deliveries();
            // The reader of a stream would not get them again.
            if self.memory.deliveries.room() == 0 && consumer.stream.is_none() {
                consumer.feed.shed();
            }
        }
    }

    pub(super) fn count_parked(&mut self, consumer: &mut Consumer) {
        let before = std::mem::replace(&mut consumer.parked_bytes, consumer.feed.parked_bytes());
        self.memory.parked_bytes = self.memory.parked_bytes - before + consumer.parked_bytes;
    }
}
