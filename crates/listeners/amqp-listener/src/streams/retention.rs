//! Enforces the limits of a stream on the owner of its topic.
//!
//! RabbitMQ removes only full segments, so programs can rely on a small stream keeping everything. Here too, nothing is
//! removed from a stream that is smaller than a segment, and a limit in bytes may be exceeded by one.
//!
//! A topic frees only closed ledgers, and keeps its ledger open for hours once it has readers. So a ledger is closed here
//! when it has the size of a segment.

use std::sync::Arc;
use std::time::Duration;

use broker::api::discarding::Reason;
use broker::api::{Broker, BrokerError, BrokerErrorKind, Expiry, FoundSubscription, Position, search_from};
use runtime::clock::agreed_ms;

use super::unavailable;
use crate::exception::Exception;
use crate::queue::Queue;
use crate::records::{StreamLimits, interval_ms};
use crate::vhost::VirtualHost;
use crate::vhost::confirming::confirm;

const DEFAULT_SEGMENT_BYTES: u64 = 500_000_000;

/// Each ledger costs writes to the metadata store, so it has at least this size, and this part of its topic.
const MIN_LEDGER_BYTES: u64 = 4 << 20;
const PARTS_OF_TOPIC: u64 = 16;

/// The most that the size of a ledger counts for an entry besides its payload.
const ENTRY_OVERHEAD_BYTES: u64 = 32;

/// What one look at a stream leaves for the next.
#[derive(Default)]
pub(crate) struct Progress {
    /// It is looked up again after any failure, because it may have been created again.
    subscription: Option<FoundSubscription>,
    removed: Removed,
}

/// The beginning of a ledger that has been measured and removed.
#[derive(Clone, Copy, Default)]
struct Removed {
    ledger: i64,
    entries: i64,
    bytes: u64,
}

pub(crate) async fn enforce(
    vhost: &Arc<VirtualHost>,
    queue: &Queue,
    limits: &StreamLimits,
    progress: &mut Progress,
) -> Result<(), Exception> {
    let broker = vhost.broker();
    let segment_bytes = limits.segment_bytes.unwrap_or(DEFAULT_SEGMENT_BYTES);
    let (topic, _) = queue.stats(broker).await?;
    let ledger_bytes = segment_bytes.max(MIN_LEDGER_BYTES).max(topic.storage_size / PARTS_OF_TOPIC);
    if topic.storage_size >= ledger_bytes
        && broker.topic_internal_stats(&queue.topic).await?.current_ledger_size >= ledger_bytes
    {
        broker.roll_over(&queue.topic).await?;
    }
    if topic.backlog_size <= segment_bytes || !queue.may_discard() {
        return Ok(());
    }
    let subscription = match progress.subscription.take() {
        Some(known) => known,
        None => vhost.find_subscription(queue).await?,
    };
    discard_beyond(vhost, &subscription, queue, limits, &mut progress.removed).await?;
    progress.subscription = Some(subscription);
    Ok(())
}

/// Whether the oldest message may have arrived before this time.
async fn begins_before(broker: &Broker, queue: &Queue, unix_ms: u64) -> Result<bool, BrokerError> {
    let oldest = broker.peek(&queue.topic, crate::queue::SUBSCRIPTION, 1).await?;
    let arrival_ms = |oldest: broker::api::StoredMessage| gateway::without_unpacking(&oldest.entry)?.arrival_ms();
    Ok(oldest.is_some_and(|oldest| arrival_ms(oldest) < Some(unix_ms)))
}

async fn discard_beyond(
    vhost: &Arc<VirtualHost>,
    subscription: &FoundSubscription,
    queue: &Queue,
    limits: &StreamLimits,
    removed: &mut Removed,
) -> Result<(), BrokerError> {
    let broker = vhost.broker();
    let discard = |expiry| async move {
        if confirm(vhost, queue).await.is_err() || queue.current().arguments.stream.as_ref() != Some(limits) {
            let message = format!("the policy of {} has changed, or cannot be read", queue.topic);
            return Err(BrokerError::new(BrokerErrorKind::ServiceNotReady, message));
        }
        broker.discard_messages(subscription, expiry, Reason::QueueLimit).await
    };
    if let Some(age_ms) = limits.max_age.as_deref().and_then(interval_ms)
        && (!vhost.is_clustered() || begins_before(broker, queue, agreed_ms().saturating_sub(age_ms)).await?)
    {
        match discard(Expiry::OlderThan(Duration::from_millis(age_ms))).await {
            // Nothing is that old.
            Err(error) if error.kind == BrokerErrorKind::AlreadyExists => {}
            expired => expired?,
        }
    }
    let Some(max_bytes) = limits.max_bytes else { return Ok(()) };
    let stats = broker.topic_internal_stats(&queue.topic).await?;
    // The list has the size 0 for the open ledger.
    let mut newer_bytes = stats.current_ledger_size;
    let cut = stats.ledgers.iter().rposition(|ledger| {
        newer_bytes += ledger.size;
        newer_bytes > max_bytes
    });
    let Some(cut) = cut else { return Ok(()) };
    let ledger = stats.ledgers[cut].ledger_id;
    if removed.ledger != ledger {
        if let Some(older) = stats.ledgers[..cut].iter().rfind(|older| older.entries > 0) {
            let last = Position::new(older.ledger_id, older.entries as i64 - 1);
            discard(Expiry::Through(last)).await?;
        }
        *removed = Removed { ledger, ..Removed::default() };
    }
    let excess_bytes = newer_bytes - max_bytes;
    if excess_bytes > removed.bytes.saturating_add(limits.segment_bytes.unwrap_or(DEFAULT_SEGMENT_BYTES)) {
        let more = measure(broker, queue, *removed, excess_bytes).await?;
        if more.entries > removed.entries {
            let last = Position::new(ledger, more.entries - 1);
            discard(Expiry::Through(last)).await?;
            *removed = more;
        }
    }
    Ok(())
}

/// Extends the beginning of a ledger by whole messages, up to `max_bytes`. Averages would not do, because they may remove
/// many small messages for one large one.
async fn measure(broker: &Broker, queue: &Queue, mut whole: Removed, max_bytes: u64) -> Result<Removed, BrokerError> {
    let first = broker.message(&queue.topic, Position::new(whole.ledger, whole.entries)).await?;
    let Some(mut offset) = first.and_then(|first| first.index) else { return Ok(whole) };
    let (mut log, mut bytes) = (broker.internal_session().inspect_log(&queue.topic).await?, whole.bytes);
    while offset < log.offsets().map_err(unavailable)?.end {
        let fetched = search_from(&mut log, offset).await.map_err(unavailable)?;
        for entry in fetched.entries {
            bytes += entry.payload.len() as u64 + ENTRY_OVERHEAD_BYTES;
            if bytes > max_bytes || entry.position.ledger.0 != whole.ledger {
                return Ok(whole);
            }
            if entry.facts.chunk.is_none_or(|chunk| chunk.is_last) {
                whole = Removed { entries: entry.position.entry.0 + 1, bytes, ..whole };
            }
        }
        offset = fetched.next_offset;
    }
    Ok(whole)
}
