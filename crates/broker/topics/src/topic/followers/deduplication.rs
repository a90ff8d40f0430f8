//! Message deduplication: where it is enabled, a message that is already stored is not stored again.
//!
//! [`numbering`] reads the ids of an entry, [`sequences`] compares them with the [`stored_ids`], [`publishing`] applies
//! the decision, and [`remainder`] splits batches that are partly stored. The state is kept in the `pulsar.dedup` cursor:
//! its properties are a [`snapshot`], and the entries after its position are replayed when the topic opens ([`cursor`]).
//! No producer is admitted until then.

mod cursor;
mod numbering;
mod publishing;
mod remainder;
mod sequences;
mod stored_ids;
#[cfg(test)]
mod tests;

use broker_types::BrokerError;
use bytes::Bytes;
use managed_ledger::unloaded::UnloadedLog;
use managed_ledger::{Context, Effect, Entry, OpenError, Position};
use pulsar_proto::frame::PayloadBlock;
use pulsar_proto::message_metadata::MetadataPeek;
use runtime::HashMap;

use self::numbering::SequenceIds;
use self::sequences::Sequences;
use super::{FollowedTopic, Follower, LogReader, SystemCursor};
use crate::backoff::Backoff;
use crate::idempotence::ProducerSequence;
use crate::stats::TopicStats;
use crate::topic::rates::Window;
use crate::topic::subscriptions::PendingJoin;
use crate::topic::tokens::TokenOwner;
use crate::topic::{ShardContext, TopicLog};

pub use self::stored_ids::StoredIds;
use crate::formats::deduplication::{self as snapshot, RESERVED_PREFIX};

/// The name of the deduplication cursor, as in Pulsar.
pub(in crate::topic) const CURSOR: &str = broker_types::DEDUPLICATION_CURSOR;

/// The follower that recognises duplicates.
#[derive(Default)]
pub(in crate::topic) struct Deduplication {
    /// `None` if deduplication is off.
    state: Option<Box<State>>,
}

/// The deduplication state of a topic that has deduplication enabled, or that still has its cursor.
struct State {
    step: Step,
    sequences: Sequences,
    /// The last entry that `sequences` covers.
    end: Position,
    /// The last ids in another broker's snapshot, while the entries before it are read.
    unverified: HashMap<String, i64>,
    /// The number of entries stored since the last snapshot.
    entries: u64,
    cursor: SystemCursor,
    /// The last position covered by the snapshot being written. A snapshot is the copy of the sequence ids in the
    /// cursor's properties.
    snapshot: Position,
    /// When the last snapshot was taken, in monotonic milliseconds.
    snapshot_taken_ms: u64,
    /// Times the checks for whether a snapshot is due.
    snapshot_window: Window,
    /// Times the checks for inactive producers whose sequence ids can be forgotten.
    forgetting_window: Window,
    backoff: Backoff,
    /// Producers that wait until their last stored sequence id is known.
    waiting: Vec<PendingJoin>,
}

/// The lifecycle state of deduplication on a topic.
enum Step {
    /// The cursor is being created. Producers that are already connected keep publishing.
    Creating,
    /// The entries after the snapshot are being replayed. No producer is connected.
    Reading(LogReader),
    On,
    /// Creating or reading failed and will be retried. Until then, new producers get this error.
    Failed(BrokerError),
    /// Deduplication has been disabled, and the cursor is being deleted.
    Removing,
}

impl Follower for Deduplication {
    fn reconcile(&mut self, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        self.match_policies(topic, ctx);
    }

    fn on_effect(&mut self, effect: Effect, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        match effect {
            Effect::CursorCreated { token, result } => self.on_cursor_result(token, result.map(drop), topic, ctx),
            Effect::CursorDeleted { token, result } | Effect::AckDone { token, result } => {
                self.on_cursor_result(token, result, topic, ctx);
            }
            Effect::EntriesRead { reader, from, result } => {
                if let Some(state) = &mut self.state {
                    state.on_read(reader, from, result, topic, ctx);
                }
            }
            _ => unreachable!("deduplication makes no other requests"),
        }
    }

    fn writes_resumed(&mut self, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        if let Some(state) = &mut self.state
            && let (Step::On, Some(cursor)) = (&state.step, state.cursor.id(topic.log))
        {
            state.start_replay(cursor, topic, ctx);
        }
    }

    fn tick(&mut self, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        let Some(state) = &mut self.state else { return };
        match state.step {
            Step::On => state.maintain(topic, ctx),
            Step::Removing | Step::Failed(_) if state.backoff.is_due(ctx.now.monotonic_ms) => {
                self.match_policies(topic, ctx)
            }
            Step::Removing | Step::Failed(_) | Step::Creating | Step::Reading(_) => {}
        }
    }

    fn close(&mut self, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        if let Some(state) = &mut self.state {
            state.take_last_snapshot(topic, ctx);
        }
    }

    fn closed(&mut self) {
        self.state = None;
    }

    fn is_busy(&self) -> bool {
        self.state.as_ref().is_some_and(|state| !state.waiting.is_empty())
    }

    fn add_stats(&self, _log: &TopicLog, stats: &mut TopicStats) {
        let status = match self.state.as_ref().map(|state| &state.step) {
            None => "Disabled",
            Some(Step::Creating | Step::Reading(_)) => "Recovering",
            Some(Step::On) => "Enabled",
            Some(Step::Failed(_)) => "Failed",
            Some(Step::Removing) => "Removing",
        };
        status.clone_into(&mut stats.deduplication_status);
    }
}

impl State {
    /// Creates an empty state that will cover only the entries after `end`.
    fn new(step: Step, end: Position, ctx: &ShardContext<'_>) -> Self {
        let now_ms = ctx.now.monotonic_ms;
        Self {
            step,
            sequences: Sequences::default(),
            end,
            unverified: HashMap::default(),
            entries: 0,
            cursor: SystemCursor::new(CURSOR, TokenOwner::Deduplication),
            snapshot: end,
            snapshot_taken_ms: now_ms,
            snapshot_window: Window::new(now_ms),
            forgetting_window: Window::new(now_ms),
            backoff: Backoff::default(),
            waiting: Vec::new(),
        }
    }

    fn replay_entries(&mut self, entries: &[Entry], ctx: &ShardContext<'_>) {
        for entry in entries {
            let apply = |message: SequenceIds<'_>| match self.unverified.get(message.producer) {
                _ if entry.position > self.end => self.sequences.replay(&message, ctx.now.monotonic_ms),
                Some(told) => self.sequences.correct(&message, *told),
                None => self.sequences.set_may_resend(message.producer, true),
            };
            with_sequence_ids(entry.payload(), || true, |_| Some(ctx.env.config.max_message_bytes), apply);
            self.end = self.end.max(entry.position);
            self.entries += 1;
        }
    }
}

/// Returns a producer's sequence ids in a terminated managed ledger that another broker may have open.
pub async fn stored_sequence_ids(
    context: &Context,
    name: &str,
    producer: &str,
    max_message_bytes: usize,
) -> Result<Option<StoredIds>, OpenError> {
    let Some(log) = UnloadedLog::read(context, name).await? else { return Ok(None) };
    let Some(cursor) = log.cursors.iter().find(|cursor| cursor.name == CURSOR) else { return Ok(None) };
    let mut entries = Vec::new();
    let mut visit = |entry: &Entry| {
        let limit = |metadata: &MetadataPeek<'_>| (metadata.producer_name == producer).then_some(max_message_bytes);
        let own =
            |ids: SequenceIds<'_>| (ids.producer == producer).then(|| (entry.position, ids.with_producer(producer)));
        entries.extend(with_sequence_ids(entry.payload(), || true, limit, own).flatten());
    };
    let properties = log.read_backlog(context, cursor, &mut visit).await?;
    let mut properties = properties.into_iter().map(|one| (one.name, one.value)).collect();
    let end = snapshot::verify(&mut properties);
    let mut stored = snapshot::producers(properties).remove(producer);
    entries.iter().filter(|(at, _)| Some(*at) > end).for_each(|(_, ids)| StoredIds::replay(&mut stored, ids));
    Ok(stored)
}

/// Calls `what` with the entry's sequence ids. Returns `None` if the entry cannot be a duplicate: it has no readable
/// ids, was published over REST, or has an idempotent producer.
///
/// `sets_property` tells whether the sender sets Pulsar's property with the source position. If it does not, the
/// property is left over from another topic. `unpack_limit` returns the size up to which a batch is unpacked, if at all.
fn with_sequence_ids<T>(
    payload: Bytes,
    sets_property: impl FnOnce() -> bool,
    unpack_limit: impl FnOnce(&MetadataPeek<'_>) -> Option<usize>,
    what: impl FnOnce(SequenceIds<'_>) -> T,
) -> Option<T> {
    let block = PayloadBlock::parse(payload).ok()?;
    let metadata = MetadataPeek::parse(block.metadata().ok()?).ok()?;
    // A copy is recognized by the position of its original, whatever its producer did.
    if metadata.replicated_from.is_some()
        && let Some(header) = replication::Header::of(&block)
        && let Some((cluster, source)) =
            header.original().or_else(|| replication::source_property::original(&block).filter(|_| sets_property()))
    {
        let (name, entry) = (source.sequence_name(cluster), source.position.entry.0);
        let published_ms = Some(metadata.publish_time_ms as i64);
        let stored_ms = header.source_stored_ms.map(u64::cast_signed);
        return Some(what(SequenceIds { published_ms, stored_ms, ..SequenceIds::in_order(&name, entry, entry) }));
    }
    if ProducerSequence::of(&metadata).is_some() || metadata.producer_name.starts_with(broker_types::REST_PRODUCER) {
        return None;
    }
    let unpack = || unpack_limit(&metadata).and_then(|max| numbering::unpack(&metadata, &block.payload().ok()?, max));
    SequenceIds::of(&metadata, unpack).map(what)
}
