//! Holds back the publishes of producers that are in [debt](broker::api::Debt), while the rest of the connection keeps
//! working.
//!
//! Only a small amount is held, because it may wait for a long time. Beyond that amount the connection stops reading.
//! Pulsar stops reading a connection as soon as one of its producers is throttled.
//!
//! A connection from another broker is read on, because that broker bounds what it sends to each topic.
//!
//! Publishes that give way are dropped, and their producer is closed after its last receipt. Its client sends them again
//! in order, and then waits for the debt.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use broker::api::{BrokerError, PUBLISH_OVERHEAD_BYTES, ValidPublish};
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use gateway::reclaiming::{HELD, NO_PUBLISH, RELEASED};
use network::{Lease, Network, SMALL_FRAME};
use pulsar_proto::proto::ServerError;
use rustc_hash::FxHashMap;
use tokio::sync::oneshot;

use super::connection::Connection;
use super::replies;
use super::resources::OpenProducer;

/// Limits on the number and the total size of the publishes held per connection.
const MAX_HELD: usize = 1000;
const MAX_HELD_BYTES: usize = 256 * 1024;

/// The producers of one connection that are in debt, and their held publishes.
#[derive(Default)]
pub(super) struct PublishPause {
    is_for_broker: bool,
    throttled: FxHashMap<u64, Throttled>,
    /// One wait for each of them, and those that are cancelled and will return `None`.
    waits: FuturesUnordered<BoxFuture<'static, Option<WaitEnd>>>,
    held: usize,
    held_bytes: usize,
}

/// The id of a producer, with an error if it must give way.
type WaitEnd = (u64, Result<(), BrokerError>);

#[derive(Default)]
struct Throttled {
    held: VecDeque<Held>,
    /// Whether the held publishes may give way. Another broker has then been told [`HELD`].
    is_blocked: bool,
    cancel_on_drop: Option<oneshot::Sender<()>>,
}

struct Held {
    publish: ValidPublish,
    memory: Lease,
}

impl PublishPause {
    /// For a connection from another broker.
    pub(super) fn for_broker() -> Self {
        Self { is_for_broker: true, ..Self::default() }
    }

    /// Whether the peer is another broker. Its producers belong to many clients, so no topic may stop the connection.
    /// Only the tenant's share of the publish buffer does.
    pub(super) fn is_for_broker(&self) -> bool {
        self.is_for_broker
    }

    /// Whether the limit on held publishes has been reached.
    pub(super) fn is_full(&self, network: &Network) -> bool {
        self.held > 0 && (self.held >= MAX_HELD || self.held_bytes >= MAX_HELD_BYTES.min(network.read_buffer_share()))
    }

    pub(super) fn is_any_throttled(&self) -> bool {
        !self.throttled.is_empty()
    }

    /// Whether publishes of this producer are held. Its later publishes must not overtake them.
    pub(super) fn holds(&self, producer_id: u64) -> bool {
        self.throttled.get(&producer_id).is_some_and(|throttled| !throttled.held.is_empty())
    }

    /// Whether a publish of this size must be passed to [`Connection::hold`].
    #[inline]
    pub(super) fn must_hold(&self, producer_id: u64, producer: &OpenProducer, bytes: usize) -> bool {
        // Nothing leaves the large frame of another broker in the socket, so each producer could send one beyond the rate.
        if self.is_for_broker && bytes > SMALL_FRAME && !producer.releases_due && !self.holds(producer_id) {
            producer.handle.debt().renew();
            return !producer.handle.debt().remaining_wait().is_zero();
        }
        self.throttled.contains_key(&producer_id)
    }

    fn pop(&mut self, producer_id: u64) -> Option<Held> {
        let held = self.throttled.get_mut(&producer_id)?.held.pop_front()?;
        self.held -= 1;
        self.held_bytes -= held.publish.payload.len();
        Some(held)
    }
}

impl Connection {
    /// Holds a publish, and charges it to the selected tenant.
    #[cold]
    pub(super) fn hold(&mut self, producer_id: u64, publish: ValidPublish) {
        let mut account = self.transport.account().clone();
        if self.publish_pause.is_for_broker {
            // It does not count as the connection's, which must go on reading for other topics while the tenant has room.
            account = self.transport.network().account(account.tenant());
        }
        let bytes = publish.payload.len();
        let memory = account.lease(PUBLISH_OVERHEAD_BYTES + bytes);
        let pause = &mut self.publish_pause;
        pause.held += 1;
        pause.held_bytes += bytes;
        let held = &mut pause.throttled.entry(producer_id).or_default().held;
        held.push_back(Held { publish: publish.unpinned(), memory });
        if held.len() == 1
            && let Some(producer) = self.producers.open(producer_id)
        {
            producer.handle.debt().record_wait();
            self.wait_for_debt(producer_id);
        }
    }

    /// Throttles a producer until its debt is paid, or its held publishes must give way. It replaces an earlier wait.
    #[cold]
    pub(super) fn wait_for_debt(&mut self, producer_id: u64) {
        let Some(producer) = self.producers.open(producer_id).filter(|producer| !producer.releases_due) else { return };
        let debt = Arc::clone(producer.handle.debt());
        let throttled = self.publish_pause.throttled.entry(producer_id).or_default();
        let is_blocked = producer.resends && !throttled.held.is_empty() && debt.is_blocked();
        let was_blocked = std::mem::replace(&mut throttled.is_blocked, is_blocked);
        let (cancel_on_drop, cancelled) = oneshot::channel();
        throttled.cancel_on_drop = Some(cancel_on_drop);
        let share = is_blocked.then(|| {
            self.transport.select_tenant(producer.tenant);
            self.transport.account().share().clone()
        });
        self.publish_pause.waits.push(Box::pin(async move {
            // The id of a cancelled wait may be that of another producer by now.
            runtime::select! {
                biased;
                _ = cancelled => None,
                outcome = debt.wait(share) => Some((producer_id, outcome)),
            }
        }));
        if is_blocked != was_blocked {
            self.tell_broker(producer_id, if is_blocked { HELD } else { RELEASED });
        }
    }

    /// Forwards the held publishes that the rate limits now allow, and drops those that must give way. Returns whether
    /// any wait has ended.
    #[inline]
    pub(super) fn poll_throttled(&mut self, cx: &mut Context<'_>) -> bool {
        let mut has_news = false;
        while !self.publish_pause.waits.is_empty()
            && let Poll::Ready(Some(end)) = self.publish_pause.waits.poll_next_unpin(cx)
        {
            has_news = true;
            match end {
                Some((producer_id, Ok(()))) => self.resume(producer_id),
                Some((producer_id, Err(_))) => self.give_back(producer_id),
                None => {}
            }
        }
        has_news
    }

    /// Drops the held publishes of a producer, and closes it after its last receipt.
    #[cold]
    pub(super) fn give_back(&mut self, producer_id: u64) {
        // Another broker learns from the missing `RELEASED` why the producer is closed.
        self.publish_pause.throttled.entry(producer_id).and_modify(|throttled| throttled.is_blocked = false);
        self.discard_held_publishes(producer_id);
        if self.producers.open(producer_id).is_some() {
            self.producers.ignore_sends(producer_id);
            self.producers.begin_closing(producer_id, replies::close_producer(producer_id, None));
        }
    }

    /// Forwards all held publishes of a producer that is closing. They still count against the rate limits, so other
    /// producers wait longer.
    pub(super) fn forward_all_publishes(&mut self, producer_id: u64) {
        while self.forward_next(producer_id).is_some() {}
        self.discard_held_publishes(producer_id);
    }

    /// Ends the throttling of a producer. Its client resends what is still held.
    pub(super) fn discard_held_publishes(&mut self, producer_id: u64) {
        while self.publish_pause.pop(producer_id).is_some() {}
        if self.publish_pause.throttled.remove(&producer_id).is_some_and(|throttled| throttled.is_blocked) {
            self.tell_broker(producer_id, RELEASED);
        }
    }

    fn resume(&mut self, producer_id: u64) {
        while let Some(wait) = self.forward_next(producer_id) {
            if !wait.is_zero() {
                return self.wait_for_debt(producer_id);
            }
        }
        self.discard_held_publishes(producer_id);
    }

    /// Forwards the oldest held publish, if there is one. Returns how long the next must wait.
    fn forward_next(&mut self, producer_id: u64) -> Option<Duration> {
        let Held { publish, memory } = self.publish_pause.pop(producer_id)?;
        let producer = self.producers.open_mut(producer_id).expect("only an open producer is throttled");
        let wait = producer.send(publish);
        let is_non_persistent = producer.created.is_non_persistent;
        self.published(is_non_persistent);
        self.transport.release_lease(memory);
        Some(wait)
    }

    fn tell_broker(&mut self, producer_id: u64, what: &str) {
        if self.publish_pause.is_for_broker {
            self.answer(replies::send_error(producer_id, NO_PUBLISH, ServerError::TooManyRequests, what));
        }
    }
}
