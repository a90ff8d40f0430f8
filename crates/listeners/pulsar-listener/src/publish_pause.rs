//! Holds back the publishes of producers that are throttled by a publish rate limit, while the rest of the connection
//! keeps working.
//!
//! Only a small amount is held, because it may wait for a long time. Beyond that amount the connection stops reading.
//! Pulsar stops reading a connection as soon as one of its producers is throttled.
//!
//! A connection from another broker is read on, because that broker bounds what it sends to each topic.
//!
//! Publishes that are held for long give way to a smaller tenant that waits for the publish buffer. They are dropped, and
//! their producer is closed after its last receipt. Its client sends them again in order, and then waits for the debt.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use broker::api::ValidPublish;
use futures_util::future::BoxFuture;
use gateway::reclaiming::{HELD, LONG_WAIT, NO_PUBLISH, RELEASED, RESENDS, WITHOUT_DEBT, give_way};
use network::{Lease, Network, SMALL_FRAME, TenantSlot, Transport};
use pulsar_proto::proto::ServerError;
use rate_limit::{Limit, ThrottledQueues};
use runtime::clock::since_start;
use rustc_hash::{FxHashMap, FxHashSet};
use tokio::time::{Instant, Sleep, sleep};

use super::connection::{CLOSE_BY_BROKER, Connection};
use super::replies;
use super::resources::{PUBLISH_OVERHEAD, ProducerSlot};

/// Limits on the number and the total size of the publishes held per connection.
const MAX_HELD: usize = 1000;
const MAX_HELD_BYTES: usize = 256 * 1024;

/// The held publishes and the rate limits of the producers of one connection.
pub(super) struct PublishPause {
    queues: ThrottledQueues<Held>,
    /// Timer for the earliest time at which a held publish may proceed, and the time that it is set to.
    timer: Option<(Duration, Pin<Box<Sleep>>)>,
    /// The limits of the producers that have any.
    limits: FxHashMap<u64, Arc<[Arc<Limit>]>>,
    /// On a connection from another broker, the producers that have said [`RESENDS`].
    resending: Option<FxHashSet<u64>>,
    /// `None` while no producer is blocked.
    blocked: Option<Box<Blocked>>,
}

struct Held {
    publish: ValidPublish,
    /// On a connection from another broker, its memory. It does not count as the connection's, which must go on reading
    /// for other topics while the tenant has room.
    lease: Option<Lease>,
}

/// The producers whose held publishes wait for [`LONG_WAIT`] or more, and would be sent again.
#[derive(Default)]
struct Blocked {
    producers: FxHashMap<u64, TenantSlot>,
    /// For each of their tenants, a future that ends when it must give way, or `None` once that has ended.
    reclaims: Vec<(TenantSlot, Option<BoxFuture<'static, ()>>)>,
}

impl PublishPause {
    /// `shard` is the shard whose thread serves the connection.
    pub(super) fn new(shard: usize) -> Self {
        let queues = ThrottledQueues::new(shard);
        Self { queues, timer: None, limits: FxHashMap::default(), resending: None, blocked: None }
    }

    /// Like [`Self::new`], for a connection from another broker.
    pub(super) fn for_broker(shard: usize) -> Self {
        Self { resending: Some(FxHashSet::default()), ..Self::new(shard) }
    }

    /// Whether the peer is another broker. Its producers belong to many clients, so no topic may stop the connection.
    /// Only the tenant's share of the publish buffer does.
    pub(super) fn is_for_broker(&self) -> bool {
        self.resending.is_some()
    }

    /// Takes [`RESENDS`] out of the metadata of another broker's new producer. Returns whether it has [`WITHOUT_DEBT`].
    pub(super) fn note_producer(&mut self, producer_id: u64, metadata: &mut BTreeMap<String, String>) -> bool {
        let Some(resending) = &mut self.resending else { return false };
        let value = metadata.remove(RESENDS);
        resending.extend(value.is_some().then_some(producer_id));
        value.is_some_and(|value| value == WITHOUT_DEBT)
    }

    /// Whether this producer of another broker has said [`RESENDS`].
    fn resends(&self, producer_id: u64) -> bool {
        self.resending.as_ref().is_some_and(|resending| resending.contains(&producer_id))
    }

    /// Whether the limit on held publishes has been reached.
    pub(super) fn is_full(&self, network: &Network) -> bool {
        self.queues.queued_count() > 0
            && (self.queues.queued_count() >= MAX_HELD
                || self.queues.held_bytes() >= MAX_HELD_BYTES.min(network.read_buffer_share()))
    }

    /// Whether publishes of this producer are held. Its later publishes must not overtake them.
    pub(super) fn holds(&self, producer_id: u64) -> bool {
        self.queues.holds(producer_id)
    }

    /// Returns the publish if the rate limits let it proceed now. Otherwise holds it, charges its memory to the
    /// selected tenant, and returns `None`.
    pub(super) fn admit_or_hold(
        &mut self,
        producer_id: u64,
        publish: ValidPublish,
        transport: &mut Transport,
    ) -> Option<ValidPublish> {
        if self.queues.is_empty() {
            return Some(publish);
        }
        let (messages, bytes) = (u64::from(publish.messages), publish.payload.len());
        let now = since_start();
        // Nothing leaves the large frame of another broker in the socket, so each producer could send one beyond the rate.
        if bytes > SMALL_FRAME
            && self.is_for_broker()
            && !self.queues.holds(producer_id)
            && let Some(limits) = self.limits.get(&producer_id)
        {
            // As a new sender, the producer waits for the present debt.
            self.queues.discard_sender(producer_id);
            self.queues.set_limits(producer_id, Arc::clone(limits));
        }
        if self.queues.try_charge(now, producer_id, messages, bytes) {
            return Some(publish);
        }
        let lease = if self.is_for_broker() {
            Some(transport.network().clone().account(transport.account().tenant()).lease(PUBLISH_OVERHEAD + bytes))
        } else {
            transport.charge_memory(PUBLISH_OVERHEAD + bytes);
            None
        };
        self.queues.hold(producer_id, Held { publish: publish.unpinned(), lease }, messages, bytes);
        None
    }

    /// Whether any producer of the connection is currently throttled.
    pub(super) fn is_any_throttled(&self) -> bool {
        !self.queues.is_empty() && self.queues.throttled_until(since_start()).is_some()
    }

    /// Ready when a held publish may proceed or must give way. If a large frame is deferred, it is also ready when no
    /// producer is throttled any more.
    pub(super) fn poll_resume(&mut self, large_frame_waits: bool, cx: &mut Context<'_>) -> Poll<()> {
        if self.queues.is_empty() {
            return Poll::Pending;
        }
        if self.blocked.as_mut().is_some_and(|blocked| blocked.poll_reclaims(cx).is_ready()) {
            return Poll::Ready(());
        }
        let now = since_start();
        let throttled_until = self.queues.throttled_until(now).filter(|_| large_frame_waits);
        let Some(due) = self.queues.due().into_iter().chain(throttled_until).min() else { return Poll::Pending };
        if self.timer.as_ref().is_none_or(|(set_to, _)| *set_to != due) {
            let wait = due.saturating_sub(now);
            match &mut self.timer {
                Some((set_to, timer)) => {
                    *set_to = due;
                    timer.as_mut().reset(Instant::now() + wait);
                }
                None => self.timer = Some((due, Box::pin(sleep(wait)))),
            }
        }
        let Some((_, timer)) = &mut self.timer else { return Poll::Pending };
        ready!(timer.as_mut().poll(cx));
        self.timer = None;
        Poll::Ready(())
    }

    fn set_limits(&mut self, producer_id: u64, limits: Arc<[Arc<Limit>]>) {
        if limits.is_empty() {
            self.limits.remove(&producer_id);
        } else {
            self.limits.insert(producer_id, Arc::clone(&limits));
        }
        self.queues.set_limits(producer_id, limits);
    }

    fn waits_long(&self, producer_id: u64) -> bool {
        let mut limits = self.limits.get(&producer_id).into_iter().flat_map(|limits| limits.iter());
        self.holds(producer_id) && limits.any(|limit| limit.paid_at() >= since_start() + LONG_WAIT)
    }

    /// Returns whether the producer was blocked.
    fn unblock(&mut self, producer_id: u64) -> bool {
        let was_blocked = self.blocked.as_mut().is_some_and(|blocked| blocked.producers.remove(&producer_id).is_some());
        self.blocked.take_if(|blocked| blocked.producers.is_empty());
        was_blocked
    }
}

impl Blocked {
    /// Ready when [`Self::take_reclaimed`] has work.
    fn poll_reclaims(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        for (_, reclaim) in &mut self.reclaims {
            reclaim.take_if(|reclaim| reclaim.as_mut().poll(cx).is_ready());
        }
        if self.reclaims.iter().any(|(_, reclaim)| reclaim.is_none()) { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Returns the producers that must give way.
    fn take_reclaimed(&mut self) -> Vec<u64> {
        let mut reclaimed = Vec::new();
        for (tenant, _) in self.reclaims.extract_if(.., |(_, reclaim)| reclaim.is_none()) {
            reclaimed.extend(self.producers.iter().filter(|(_, of)| **of == tenant).map(|(id, _)| *id));
        }
        reclaimed
    }
}

impl Connection {
    /// Applies the rate limits that the broker has set or changed for a producer.
    pub(super) fn set_limits(&mut self, producer_id: u64, limits: Arc<[Arc<Limit>]>) {
        match self.producers.slots.get(&producer_id) {
            Some(ProducerSlot::Open(open)) if open.releases_due => open.handle.set_limits(limits),
            Some(ProducerSlot::Opening { .. } | ProducerSlot::Open(_)) => {
                self.publish_pause.set_limits(producer_id, limits);
            }
            // A producer that the client has closed needs no limits.
            Some(ProducerSlot::Closing(_)) | None => {}
        }
    }

    /// Forwards a publish to its topic.
    fn forward_publish(&mut self, producer_id: u64, Held { publish, lease }: Held) {
        // Only an open producer can send. The code that closes a producer handles its held publishes.
        if let Some(ProducerSlot::Open(open)) = self.producers.slots.get_mut(&producer_id) {
            if let Some(lease) = lease {
                self.transport.select_tenant(open.in_flight.tenant);
                self.transport.charge_memory(PUBLISH_OVERHEAD + publish.payload.len());
                self.transport.release_lease(lease);
            }
            open.send(publish);
            self.producers.non_persistent += usize::from(open.created.is_non_persistent);
            self.published();
        }
    }

    /// Forwards the held publishes that the rate limits now allow, and drops those that must give way.
    pub(super) fn forward_due_publishes(&mut self) {
        if self.publish_pause.queues.is_empty() {
            return;
        }
        let now = since_start();
        while let Some((producer_id, publish)) = self.publish_pause.queues.next(now) {
            self.forward_publish(producer_id, publish);
            self.note_wait(producer_id);
        }
        let reclaimed = self.publish_pause.blocked.as_mut().map(|blocked| blocked.take_reclaimed());
        reclaimed.into_iter().flatten().for_each(|producer_id| self.give_back(producer_id));
    }

    /// Finds out whether a producer is blocked. Call it when one of its publishes has been held or has proceeded.
    pub(super) fn note_wait(&mut self, producer_id: u64) {
        let pause = &mut self.publish_pause;
        if !pause.waits_long(producer_id) {
            return self.release(producer_id);
        }
        let Some(ProducerSlot::Open(open)) = self.producers.slots.get(&producer_id) else { return };
        let resends = if pause.is_for_broker() {
            pause.resends(producer_id)
        } else {
            // A producer with exclusive access could lose that by a close.
            open.created.topic_epoch.is_none()
                && self.session.peer().is_some_and(|peer| peer.protocol_version >= CLOSE_BY_BROKER)
        };
        if !resends {
            return;
        }
        let (blocked, tenant) = (pause.blocked.get_or_insert_default(), open.in_flight.tenant);
        if blocked.producers.insert(producer_id, tenant).is_some() {
            return;
        }
        if blocked.reclaims.iter().all(|(other, _)| *other != tenant) {
            self.transport.select_tenant(tenant);
            blocked.reclaims.push((tenant, Some(Box::pin(give_way(self.transport.account().share().clone())))));
        }
        self.tell_broker(producer_id, HELD);
    }

    /// Drops the held publishes of a producer, and closes it after its last receipt.
    #[cold]
    pub(super) fn give_back(&mut self, producer_id: u64) {
        // Another broker learns from the missing `RELEASED` why the producer is closed.
        self.publish_pause.unblock(producer_id);
        self.discard_held_publishes(producer_id);
        if matches!(self.producers.slots.get(&producer_id), Some(ProducerSlot::Open(_))) {
            self.producers.ignore_sends(producer_id);
            self.begin_closing(producer_id, replies::close_producer(producer_id, None));
        }
    }

    fn release(&mut self, producer_id: u64) {
        if self.publish_pause.unblock(producer_id) {
            self.tell_broker(producer_id, RELEASED);
        }
    }

    fn tell_broker(&mut self, producer_id: u64, what: &str) {
        if self.publish_pause.is_for_broker() {
            self.answer(replies::send_error(producer_id, NO_PUBLISH, ServerError::TooManyRequests, what));
        }
    }

    /// Forgets a producer that leaves the queues.
    fn forget_pause(&mut self, producer_id: u64) {
        self.release(producer_id);
        self.publish_pause.limits.remove(&producer_id);
        if let Some(resending) = &mut self.publish_pause.resending {
            resending.remove(&producer_id);
        }
    }

    /// Forwards all held publishes of a producer that is closing. They still count against the rate limits, so other
    /// producers wait longer.
    pub(super) fn forward_all_publishes(&mut self, producer_id: u64) {
        self.forget_pause(producer_id);
        for publish in self.publish_pause.queues.drain_sender(since_start(), producer_id) {
            self.forward_publish(producer_id, publish);
        }
    }

    /// Discards the held publishes of a producer that the broker has closed. Its client resends them.
    pub(super) fn discard_held_publishes(&mut self, producer_id: u64) {
        let (count, bytes) = self.publish_pause.queues.discard_sender(producer_id);
        self.forget_pause(producer_id);
        if let Some(ProducerSlot::Open(open)) = self.producers.slots.get(&producer_id)
            && !self.publish_pause.is_for_broker()
        {
            self.settle(open.in_flight.tenant, 0, count * PUBLISH_OVERHEAD + bytes);
        }
    }
}
