//! Releases the messages of each schedule into their partitions. The broker's delayed delivery keeps them until they are
//! nearly due, and [`Releaser`] decides from there.
//!
//! Many partitions share a schedule, so it is read on however far one of them is behind. Of the messages for which there
//! is no spare room, only the position is kept. They stay unacknowledged, and are read again in their turn. If their
//! tenant has no memory for that, they are *excess*: they fill the releaser of their schedule, which applies
//! back-pressure. The excess messages of a stalled partition are postponed instead.

mod tenants;

use std::cell::Cell;
use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use broker::api::discarding::{Reason, Unit};
use broker::api::{
    BrokerError, BrokerErrorKind, Charge, PoolGrant, Position, Purpose, Redeliver, SubscriptionType, TopicName,
    unpinned,
};
use futures_util::{StreamExt as _, stream};
use gateway::{Due, DueOf, LinkEvent, Links, Releaser, Schedule, Settlement, now_ms};
use prost::Message as _;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tracing::{debug, warn};

use crate::held::{self, Envelope, Gone, HoldingTopic, OWNERSHIP_INTERVAL, Unwrapped};
use crate::listener::Shared;
use crate::mapping::Entry;
use crate::publisher::Publisher;

/// The most messages that wait here for room in the releaser. The outbox limits their bytes.
const PERMITS: u32 = 1024;

/// What a message of which only the position is kept needs here and in the subscription, besides its partition's name.
const POSITION_BYTES: usize = 500;

/// A partition is stalled while one batch has been in progress for this long.
const STALL_TIME: Duration = Duration::from_millis(500);

/// How often a full releaser is searched for stalled partitions.
const STALL_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// So many messages of a batch are read again at a time.
const CONCURRENT_READS: usize = 16;

/// A partition that refuses messages is logged at most this often.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// A message is postponed by as long as it is overdue, within these bounds.
const MIN_POSTPONEMENT_MS: u64 = 2000;
const MAX_POSTPONEMENT_MS: u64 = 600_000;

struct Partitions {
    shared: Arc<Shared>,
    schedule: TopicName,
    next_warning: Cell<Instant>,
}

/// A message without its envelope.
struct Sent {
    at_ms: u64,
    partition: TopicName,
    kept: Kept,
    /// There was no spare room for its entry, and its tenant no memory for its position.
    is_excess: bool,
}

enum Kept {
    Entry { entry: Box<Entry>, _memory: PoolGrant },
    Position { _memory: Option<Charge> },
}

/// The consumer of one tenure. Dropping it returns the weight of its messages to the broker's budget.
struct Consuming(Links<()>);

impl Drop for Consuming {
    fn drop(&mut self) {
        self.0.outbox().close();
    }
}

pub(crate) async fn serve(shared: &Arc<Shared>) -> Infallible {
    let common = &shared.held.schedule;
    // Neither branch ends.
    runtime::select! {
        biased;
        never = tenants::serve(shared) => never,
        never = serve_schedule(shared, common, common.name.tenant()) => never,
    }
}

/// The messages that have been read are charged to `tenant`.
async fn serve_schedule(shared: &Arc<Shared>, schedule: &HoldingTopic, tenant: &str) -> Infallible {
    let tenure = async || {
        let mut consuming = Consuming(Publisher::internal(&shared.gateway).links);
        consuming.0.outbox().set_tenant(tenant);
        let Err(reason) = release(shared, schedule, &mut consuming.0).await;
        reason
    };
    schedule.serve(&shared.broker, tenure).await
}

async fn release(
    shared: &Arc<Shared>,
    schedule: &HoldingTopic,
    links: &mut Links<()>,
) -> Result<Infallible, BrokerError> {
    let consumer = schedule.subscribe(links, SubscriptionType::Shared);
    let mut releaser = Releaser::new(Partitions {
        shared: Arc::clone(shared),
        schedule: schedule.name.clone(),
        next_warning: Instant::now().into(),
    });
    let (mut ownership, mut arrived) = (interval(OWNERSHIP_INTERVAL), VecDeque::new());
    let mut stall_check = interval(STALL_CHECK_INTERVAL);
    stall_check.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let is_full = !releaser.has_room();
        // All branches are cancel-safe. Timers come first, so that a busy topic cannot starve them.
        let (settled, mut first) = runtime::select! {
            biased;
            _ = ownership.tick() => {
                schedule.check_owner(&shared.broker).await?;
                held::expire_deletions(shared).await?;
                continue;
            }
            _ = stall_check.tick(), if is_full => {
                releaser.redirect_stalled(STALL_TIME, &None, |sent| sent.is_excess);
                (Vec::new(), None)
            }
            settled = releaser.step() => (settled, None),
            event = links.event() => (Vec::new(), Some(event)),
        };
        for (position, settlement) in settled {
            match settlement {
                Settlement::Acknowledge => held::acknowledge(links, consumer, position),
                Settlement::Return => links.redeliver(consumer, Redeliver::Some(vec![position])),
            }
        }
        while let Some(event) = first.take().or_else(|| links.next_event()) {
            match event {
                LinkEvent::Subscribed { is_again: false, .. } => links.flow(consumer, PERMITS),
                LinkEvent::Subscribed { is_again: true, .. } => return Err(held::moved()),
                LinkEvent::ConsumerFailed { error, .. } => return Err(error),
                LinkEvent::Entry { entry, weight, .. } => arrived.push_back((entry, weight)),
                LinkEvent::Published { .. } | LinkEvent::Acked { .. } => {}
            }
        }
        while let Some((stored, weight)) = arrived.pop_front_if(|_| releaser.has_room()) {
            links.outbox().written(weight);
            links.flow(consumer, 1);
            let id = stored.position;
            if let Some(Unwrapped { envelope, partition, sent_ms, entry }) = schedule.unwrap(id, unpinned(stored.entry))
            {
                let bytes = entry.metadata.encoded_len() + entry.payload.len();
                let kept = keep(shared, &partition, entry, bytes, releaser.has_spare_room(bytes));
                let is_excess = matches!(kept, Kept::Position { _memory: None });
                let mut destination = Some(partition.clone());
                if is_excess && releaser.is_stalled(&destination, STALL_TIME) {
                    destination = None;
                }
                let is_in_memory = is_excess || matches!(kept, Kept::Entry { .. });
                let (due_ms, content) = (envelope.due_ms, Sent { at_ms: sent_ms, partition, kept, is_excess });
                releaser.add(vec![Due { id, destination, due_ms, bytes, is_in_memory, content }]);
            }
        }
    }
}

/// Decides what stays in memory of an entry of this size.
fn keep(shared: &Shared, partition: &TopicName, entry: Entry, bytes: usize, has_spare_room: bool) -> Kept {
    let share = shared.held.kept.share(partition.tenant());
    // A compressed entry, which only an admin can have written, would be decompressed by the second read.
    let memory = match entry.metadata.compression {
        Some(_) => Some(share.force(bytes)),
        None if has_spare_room => share.try_take(bytes, bytes),
        None => None,
    };
    if let Some(_memory) = memory {
        return Kept::Entry { entry: Box::new(entry), _memory };
    }
    let account = shared.broker.memory().account(partition.tenant(), Purpose::Deliveries);
    Kept::Position { _memory: account.try_charge(POSITION_BYTES + partition.as_str().len()).ok() }
}

impl Partitions {
    /// Returns the entries of a batch, with `None` for those that cannot be read now.
    async fn entries(&self, batch: &[DueOf<Self>]) -> Vec<Option<Entry>> {
        stream::iter(batch).map(|due| self.entry(due)).buffered(CONCURRENT_READS).collect().await
    }

    async fn entry(&self, due: &DueOf<Self>) -> Option<Entry> {
        if let Kept::Entry { entry, .. } = &due.content.kept {
            return Some(Entry::clone(entry));
        }
        let stored = Box::pin(self.shared.broker.message(&self.schedule, due.id)).await;
        let stored = stored.inspect_err(|error| debug!(%error, "cannot read a due message, will try again")).ok()??;
        // A read of an entry that is removed meanwhile may return the next one.
        if stored.position != due.id {
            return None;
        }
        Some(Unwrapped::of(Entry { metadata: stored.metadata, payload: unpinned(stored.payload) })?.entry)
    }
}

impl Schedule for Partitions {
    type Id = Position;
    /// `None` has the messages that are postponed at once. In the releaser's own lane for postponing, excess messages
    /// would fill the window behind all the positions of a slow partition.
    type Destination = Option<TopicName>;
    type Content = Sent;
    /// A token is an index in the batch.
    type Writer = Publisher<usize>;

    /// It applies only while excess messages crowd the releaser.
    const PATIENCE: Duration = Duration::from_secs(2);

    fn writer(&self) -> Publisher<usize> {
        let mut publisher = Publisher::internal(&self.shared.gateway);
        publisher.links = publisher.links.for_due_messages();
        publisher
    }

    async fn release(&self, publisher: &mut Publisher<usize>, batch: &[DueOf<Self>]) -> Vec<bool> {
        let Some(partition) = &batch[0].destination else { return self.postpone(publisher, batch).await };
        let Shared { broker, held, network, .. } = &*self.shared;
        // A batch may be outside the releaser's window, so only its tenant's share bounds it.
        let (account, rest) = (network.account(partition.tenant()), batch[1..].iter().map(|due| due.bytes).sum());
        let _room = (account.acquire(batch[0].bytes).await, account.lease(rest));
        let (mut done, mut refusals) = (vec![false; batch.len()], Vec::new());
        // The messages from the first unreadable one on are postponed.
        let entries = Vec::from_iter(self.entries(batch).await.into_iter().map_while(|entry| entry));
        for (at, (Due { content, .. }, entry)) in batch.iter().zip(&entries).enumerate() {
            match held.gone_since(broker, partition, content.at_ms).await {
                Ok(None) => publisher.publish(partition, entry.clone(), at),
                Ok(Some(Gone::Namespace)) => {
                    broker.discards().note(Reason::Requested, Unit::Entries, 1);
                    done[at] = true;
                }
                Ok(Some(Gone::Topic)) => {
                    refusals.push((at, BrokerError::new(BrokerErrorKind::TopicNotFound, "the topic was deleted")));
                }
                // The rest is postponed, because the deletions cannot be read now.
                Err(_) => break,
            }
        }
        refusals.extend(flush(publisher, &mut done).await);
        if let Some((_, error)) = refusals.first().filter(|_| Instant::now() >= self.next_warning.get()) {
            self.next_warning.set(Instant::now() + WARNING_INTERVAL);
            let consequence = if is_gone(error) { "it is kept in the topic UNDELIVERABLE" } else { "will try again" };
            warn!(topic = %partition, %error, "cannot release a delayed or committed message: {consequence}");
        }
        refusals.retain(|(_, error)| is_gone(error));
        // An operator may have deleted that topic or its subscription since it was last used.
        if !refusals.is_empty() && held.undeliverable.create(broker).await.is_ok() {
            for (at, _) in refusals {
                publisher.publish(&held.undeliverable.name, wrapped(&batch[at], entries[at].clone()), at);
            }
            flush(publisher, &mut done).await;
        }
        done
    }

    async fn postpone(&self, publisher: &mut Publisher<usize>, batch: &[DueOf<Self>]) -> Vec<bool> {
        let (mut done, entries, now_ms) = (vec![false; batch.len()], self.entries(batch).await, now_ms());
        for (at, (due, entry)) in batch.iter().zip(entries).enumerate() {
            let Some(entry) = entry else { continue };
            let delay_ms = now_ms.saturating_sub(due.due_ms).clamp(MIN_POSTPONEMENT_MS, MAX_POSTPONEMENT_MS);
            let mut entry = wrapped(due, entry);
            entry.metadata.deliver_at_time = Some((now_ms + delay_ms) as i64);
            publisher.publish(&self.schedule, entry, at);
        }
        flush(publisher, &mut done).await;
        done
    }
}

/// Waits for the outcomes of all publishes. It marks the durable ones as `done`, and returns the others.
async fn flush(publisher: &mut Publisher<usize>, done: &mut [bool]) -> Vec<(usize, BrokerError)> {
    let mut refusals = Vec::new();
    while publisher.links.unconfirmed() > 0 {
        if let LinkEvent::Published { token: at, result, .. } = publisher.links.event().await {
            done[at] = result.is_ok();
            refusals.extend(result.err().map(|error| (at, error)));
        }
    }
    refusals
}

fn wrapped(Due { due_ms, content, .. }: &DueOf<Partitions>, entry: Entry) -> Entry {
    Envelope::new(&content.partition, *due_ms).sent_at(content.at_ms).wrap(entry)
}

fn is_gone(error: &BrokerError) -> bool {
    matches!(error.kind, BrokerErrorKind::TopicNotFound | BrokerErrorKind::TopicTerminated)
}
