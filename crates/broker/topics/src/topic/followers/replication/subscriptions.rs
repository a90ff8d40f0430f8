//! Drives [`Subscriptions`]: passes it the markers of other clusters, the log and the cursors, and performs its actions.
//!
//! A marker from another cluster is handled as soon as it is stored, so acknowledgements also arrive at a cluster that
//! replicates nothing back, or whose own replicator is stuck.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use managed_ledger::{Ack, Entry, ManagedLedger, NewEntry, Position, Read, ReadError, ReadLimit};
use parking_lot::Mutex;
use pulsar_proto::{EntryFacts, PayloadBlock};
use replication::{Action, CursorState, Marker, Origin, Ranges, SnapshotCounts, SnapshotSettings, Subscriptions};

use super::Replication;
use crate::backoff::Backoff;
use crate::formats::cursors::ReportsApplied;
use crate::stats::SnapshotStats;
use crate::topic::ShardContext;
use crate::topic::followers::{FollowedTopic, Request};
use crate::topic::tokens::TokenOwner;

/// Pulsar's cursor property that marks a subscription as replicated.
const REPLICATED: &str = "pulsar.replicated.subscription";

/// Acknowledgements are reported this many times in each snapshot interval.
const STEPS_PER_SNAPSHOT: u64 = 4;

const READ_LIMIT: ReadLimit = ReadLimit { max_entries: 1000, max_bytes: 1 << 20 };

/// The most acknowledged ranges, and partly acknowledged batches, of one cursor that a step looks at.
const MAX_RANGES: usize = 1 << 16;

/// A marker is acknowledged ahead of a subscription's backlog only while the cursor has fewer ranges than this. Beyond
/// it, markers count as backlog until a consumer reaches them.
const MAX_RANGES_FOR_MARKERS: usize = 10_000;

/// The markers that a topic receives, and its replicated subscriptions.
#[derive(Default)]
pub(super) struct Markers {
    /// The markers of other clusters that are being stored, with the tokens of their publishes.
    arriving: VecDeque<(u64, Bytes)>,
    /// The number of markers stored since the topic was opened.
    stored: u64,
    /// `None` until a subscription is replicated or a marker arrives.
    tracking: Option<Box<Tracking>>,
}

struct Tracking {
    machine: Subscriptions,
    reader: u64,
    /// The position that the read in flight was started for.
    reading: Option<Position>,
    backoff: Backoff,
    /// The earliest monotonic time for the next step.
    next_step_ms: u64,
    /// The log's message index minus the markers, at the last step. It changes only with real messages.
    messages: u64,
    /// The subscriptions that are being created for an update, and must then be marked as replicated.
    creating: Vec<String>,
    meter: SnapshotMeter,
}

/// A topic's part in the broker's snapshot statistics.
struct SnapshotMeter {
    stats: Arc<Mutex<SnapshotStats>>,
    /// The snapshots of this topic that are included in [`SnapshotStats::pending`].
    pending: u64,
}

impl SnapshotMeter {
    fn add(&mut self, counts: SnapshotCounts, now_ms: u64) {
        if counts == (SnapshotCounts { pending: self.pending, ..SnapshotCounts::default() }) {
            return;
        }
        let mut stats = self.stats.lock();
        stats.pending = stats.pending - std::mem::replace(&mut self.pending, counts.pending) + counts.pending;
        stats.timed_out += counts.abandoned;
        if let Some(since_ms) = counts.completed_since_ms {
            stats.completed += 1;
            stats.completed_ms += now_ms.saturating_sub(since_ms);
        }
    }
}

impl Drop for SnapshotMeter {
    fn drop(&mut self) {
        self.add(SnapshotCounts::default(), 0);
    }
}

/// Reads from the cursors which subscriptions are replicated.
pub(super) fn load_flags(topic: &mut FollowedTopic<'_>) {
    for subscription in topic.consuming.subscriptions.values_mut() {
        let stats = topic.log.cursor_stats(subscription.cursor, 0);
        let mut properties = stats.iter().flat_map(|stats| &stats.properties);
        subscription.is_replicated = properties.any(|(name, value)| name == REPLICATED && *value == 1);
    }
}

/// Stores whether a durable subscription is replicated. The result is reported with `token`.
fn store_flag(name: &str, is_replicated: bool, token: u64, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
    let (Some(subscription), Some(log)) = (topic.consuming.subscriptions.get_mut(name), topic.log.managed_mut()) else {
        return;
    };
    subscription.is_replicated = is_replicated;
    let mut properties = log.cursor_stats(subscription.cursor, 0).map(|stats| stats.properties).unwrap_or_default();
    properties.retain(|(name, _)| name != REPLICATED);
    properties.extend(is_replicated.then(|| (REPLICATED.to_owned(), 1)));
    log.set_cursor_properties(ctx.now, subscription.cursor, properties, Some(token), ctx.effects);
}

impl Replication {
    /// Sets whether a durable subscription is replicated. The result is reported with `token`.
    pub(in crate::topic) fn set_replicated(
        &mut self,
        name: &str,
        is_replicated: bool,
        token: u64,
        topic: &mut FollowedTopic<'_>,
        ctx: &mut ShardContext<'_>,
    ) {
        if !ctx.env.config.replication.replicates_subscriptions && is_replicated {
            tracing::warn!(topic = %topic.name, subscription = name, "the subscription is marked as replicated, but enableReplicatedSubscriptions is off");
        }
        store_flag(name, is_replicated, token, topic, ctx);
        let Some(state) = self.state.as_mut().filter(|state| !state.replicators.is_empty()) else { return };
        match (state.markers.tracking(state.epoch, topic, ctx), is_replicated) {
            (Some(tracking), true) => tracking.machine.announce(name),
            (Some(tracking), false) => tracking.machine.forget(name),
            (None, _) => {}
        }
        *topic.dirty = true;
    }

    /// Looks at what a replicator of another cluster publishes under this token.
    pub(in crate::topic) fn on_copy(
        &mut self,
        token: u64,
        payload: &Bytes,
        topic: &mut FollowedTopic<'_>,
        ctx: &mut ShardContext<'_>,
    ) {
        if EntryFacts::of(payload).is_marker && topic.log.managed().is_some() {
            self.ensure_state(topic, ctx).markers.arriving.push_back((token, payload.clone()));
        }
    }

    /// Whether the result of the publish with this token must be passed to [`Self::on_marker`].
    #[inline]
    pub(in crate::topic) fn awaits_marker(&self, token: u64) -> bool {
        self.state.as_ref().is_some_and(|state| state.markers.arriving.front().is_some_and(|(own, _)| *own == token))
    }

    /// Handles the next marker of another cluster. It is stored at `position`, or could not be stored.
    pub(in crate::topic) fn on_marker(
        &mut self,
        position: Option<Position>,
        topic: &mut FollowedTopic<'_>,
        ctx: &mut ShardContext<'_>,
    ) {
        let Some(state) = &mut self.state else { return };
        let (Some((_, payload)), Some(position)) = (state.markers.arriving.pop_front(), position) else { return };
        state.markers.stored(position, topic, ctx);
        let marker = PayloadBlock::parse(payload).ok().as_ref().and_then(Marker::of).filter(|marker| match marker {
            // The response could not be delivered.
            Marker::Request { cluster, .. } => state.replicators.contains_key(cluster),
            Marker::Response { .. } | Marker::Snapshot { .. } | Marker::Update(_) => true,
        });
        let Some(marker) = marker.filter(|_| topic.is_serving) else { return };
        let Some(tracking) = state.markers.tracking(state.epoch, topic, ctx) else { return };
        if let Marker::Update(update) = &marker {
            let name = &update.subscription;
            if !topic.consuming.subscriptions.contains_key(name.as_str()) && !tracking.creating.contains(name) {
                tracking.creating.push(name.clone());
                topic.ask(Request::CreateSubscription(name.clone()));
            }
            // The consumer may be about to arrive.
            tracking.next_step_ms = 0;
        }
        let mut actions = Vec::new();
        tracking.machine.on_marker(position, marker, &mut actions);
        tracking.meter.add(tracking.machine.take_snapshot_counts(), ctx.now.monotonic_ms);
        perform(actions, topic, ctx);
        *topic.dirty = true;
    }
}

impl Markers {
    pub(super) fn is_in_use(&self) -> bool {
        self.tracking.as_ref().is_some_and(|tracking| tracking.machine.tracked().next().is_some())
    }

    /// Returns `None` if replicated subscriptions are disabled.
    fn tracking(&mut self, epoch: u64, topic: &mut FollowedTopic<'_>, ctx: &ShardContext<'_>) -> Option<&mut Tracking> {
        let config = &ctx.env.config.replication;
        let new = || {
            let settings = SnapshotSettings {
                interval_ms: config.snapshot_interval.as_millis() as u64,
                timeout_ms: config.snapshot_timeout.as_millis() as u64,
                max_cached: config.max_cached_snapshots,
            };
            let local = Origin { cluster: ctx.env.config.cluster.clone(), epoch };
            Box::new(Tracking {
                machine: Subscriptions::new(local, settings, ctx.now.unix_ms),
                reader: topic.tokens.next(TokenOwner::Replication),
                reading: None,
                backoff: Backoff::default(),
                next_step_ms: 0,
                messages: 0,
                creating: Vec::new(),
                meter: SnapshotMeter { stats: ctx.env.remotes.snapshots.clone(), pending: 0 },
            })
        };
        config.replicates_subscriptions.then(|| &mut **self.tracking.get_or_insert_with(new))
    }

    /// Tracks the subscriptions that are marked as replicated.
    pub(super) fn track_replicated(&mut self, epoch: u64, topic: &mut FollowedTopic<'_>, ctx: &ShardContext<'_>) {
        self.for_replicated(Subscriptions::track, epoch, topic, ctx);
    }

    /// Has a cluster that was just added create the replicated subscriptions.
    pub(super) fn announce_replicated(&mut self, epoch: u64, topic: &mut FollowedTopic<'_>, ctx: &ShardContext<'_>) {
        self.for_replicated(Subscriptions::announce, epoch, topic, ctx);
    }

    fn for_replicated(
        &mut self,
        act: fn(&mut Subscriptions, &str),
        epoch: u64,
        topic: &mut FollowedTopic<'_>,
        ctx: &ShardContext<'_>,
    ) {
        let replicated = topic.consuming.subscriptions.values().filter(|subscription| subscription.is_replicated);
        for name in replicated.map(|subscription| subscription.name.clone()).collect::<Vec<_>>() {
            if let Some(tracking) = self.tracking(epoch, topic, ctx) {
                act(&mut tracking.machine, &name);
            }
        }
    }

    /// Acknowledges a new marker in all subscriptions, so that it is no backlog even without a consumer.
    pub(super) fn stored(&mut self, position: Position, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        self.stored += 1;
        let Some(log) = topic.log.managed_mut() else { return };
        let ack = Ack::Individual { position, remaining: Vec::new() };
        for subscription in topic.consuming.subscriptions.values().filter(|subscription| subscription.durable) {
            if log.acked_ranges(subscription.cursor) < MAX_RANGES_FOR_MARKERS {
                log.ack(ctx.now, subscription.cursor, &ack, None, ctx.effects);
            }
        }
    }

    /// Takes a step for each subscription if that is due, and otherwise asks to be called when it is. `remotes` are the
    /// clusters to ask for a snapshot.
    pub(super) fn advance<'a>(
        &mut self,
        remotes: impl Iterator<Item = &'a String>,
        has_replicators: bool,
        topic: &mut FollowedTopic<'_>,
        ctx: &mut ShardContext<'_>,
    ) {
        let (Some(tracking), now_ms) = (&mut self.tracking, ctx.now.monotonic_ms) else { return };
        if now_ms < tracking.next_step_ms {
            return topic.ask(Request::Timer(tracking.next_step_ms));
        }
        let interval_ms = ctx.env.config.replication.snapshot_interval.as_millis() as u64;
        tracking.next_step_ms = now_ms + (interval_ms / STEPS_PER_SNAPSHOT).max(1);
        let messages = topic.log.managed().map_or(0, ManagedLedger::next_index).wrapping_sub(self.stored);
        if std::mem::replace(&mut tracking.messages, messages) != messages {
            tracking.machine.on_messages();
        }
        let names = tracking.observe(topic, ctx);
        tracking.read(topic, ctx);
        let mut is_any_replicated = false;
        for name in &names {
            let Some(mut state) = cursor_state(name, topic) else { continue };
            state.is_replicated &= has_replicators;
            if !self.arriving.is_empty() {
                state.handled_before = Position::EARLIEST;
            }
            is_any_replicated |= state.is_replicated;
            let mut actions = Vec::new();
            tracking.machine.step(name, state, &mut actions);
            perform(actions, topic, ctx);
        }
        tracking.machine.finish_steps();

        let remotes: Vec<String> = remotes.filter(|_| is_any_replicated).cloned().collect();
        let mut actions = Vec::new();
        tracking.machine.on_time(now_ms, &remotes, &mut actions);
        tracking.meter.add(tracking.machine.take_snapshot_counts(), now_ms);
        perform(actions, topic, ctx);
        // A seek makes a step ask for entries again. A replicator that recovers has the topic dispatched by itself.
        let is_unfinished = !tracking.creating.is_empty()
            || tracking.reading.is_none()
                && tracking.machine.next_read().is_some_and(|from| topic.log.contains(topic.log.at_or_after(from)));
        let snapshot_ms = tracking.machine.due_ms().filter(|_| !remotes.is_empty());
        if let Some(due_ms) = is_unfinished.then_some(0).or(snapshot_ms) {
            topic.ask(Request::Timer(due_ms.max(tracking.next_step_ms)));
        }
    }

    /// Handles the result of an asynchronous read.
    pub(super) fn on_read(
        &mut self,
        reader: u64,
        at: Position,
        result: Result<Vec<Entry>, ReadError>,
        topic: &mut FollowedTopic<'_>,
        ctx: &mut ShardContext<'_>,
    ) {
        let Some(tracking) = self.tracking.as_mut().filter(|tracking| tracking.reader == reader) else { return };
        if tracking.reading.take().is_none_or(|from| Some(from) != tracking.machine.next_read()) {
            return;
        }
        match result {
            Ok(entries) => {
                tracking.backoff = Backoff::default();
                entries.iter().for_each(|entry| tracking.machine.on_entry(entry));
                // Acknowledgements are applied before the index of a long backlog overflows.
                tracking.next_step_ms = 0;
            }
            // The subscriptions report the loss when they reach it.
            Err(error) if error.lost().is_some() && topic.log.skips_lost(&error) => {
                tracking.machine.skip_to(at.next_entry());
            }
            Err(_) => tracking.backoff.failed(ctx.now.monotonic_ms),
        }
    }
}

impl Tracking {
    /// Tells the machine where the subscriptions are, and forgets those that are gone. Returns the names of the others.
    fn observe(&mut self, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) -> Vec<String> {
        let is_over = |name: &mut String| !topic.consuming.creating.contains_key(name.as_str());
        for name in self.creating.extract_if(.., is_over).collect::<Vec<_>>() {
            store_flag(&name, true, topic.tokens.next(TokenOwner::Requests), topic, ctx);
        }
        let mut names: Vec<String> = self.machine.tracked().map(str::to_owned).collect();
        names.retain(|name| {
            let subscription = topic.consuming.subscriptions.get(name.as_str()).filter(|found| found.durable);
            match subscription.and_then(|found| Some((found, topic.log.mark_delete(found.cursor)?))) {
                Some((found, mark_delete)) => {
                    if self.machine.is_unobserved(name)
                        && let Some(ReportsApplied(before)) = topic.log.record(found.cursor)
                    {
                        let end = topic.log.last_confirmed().next_entry();
                        self.machine.recover(name, before.max(mark_delete.next_entry())..end);
                    }
                    self.machine.observe(name, mark_delete, found.read_position());
                }
                None if self.creating.contains(name) => {}
                None => self.machine.forget(name),
            }
            subscription.is_some()
        });
        if names.is_empty() && self.reading.is_none() {
            topic.log.forget_reader(self.reader);
        }
        names
    }

    fn read(&mut self, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        while self.reading.is_none() && self.backoff.is_due(ctx.now.monotonic_ms) {
            let Some(from) = self.machine.next_read() else {
                // The cache keeps the entries for the next step only if a consumer is about to acknowledge them.
                if topic.consuming.consumers.is_empty() {
                    topic.log.forget_reader(self.reader);
                }
                return;
            };
            match topic.log.read(self.reader, from, READ_LIMIT, ctx.effects) {
                Read::Ready(entries) => entries.iter().for_each(|entry| self.machine.on_entry(entry)),
                Read::Pending => self.reading = Some(from),
                Read::AtEnd if self.machine.on_end() => {}
                Read::AtEnd => return,
            }
        }
    }
}

fn cursor_state<'a>(name: &str, topic: &'a FollowedTopic<'_>) -> Option<CursorState<'a>> {
    let subscription = topic.consuming.subscriptions.get(name).filter(|subscription| !subscription.deleting)?;
    let stats = topic.log.cursor_stats(subscription.cursor, MAX_RANGES)?;
    let range = |&(ledger, first, last): &(bookkeeper_proto::LedgerId, i64, i64)| {
        Position::new(ledger.0, first)..Position::new(ledger.0, last + 1)
    };
    let ranges: Vec<_> = stats.ranges.iter().map(range).collect();
    Some(CursorState {
        mark_delete: stats.mark_delete,
        horizon: ranges.last().filter(|_| stats.range_count > ranges.len()).map_or(Position::LATEST, |last| last.end),
        ranges,
        batches: topic.log.managed()?.ack_sets(subscription.cursor).take(MAX_RANGES).collect(),
        has_consumers: !subscription.consumers().is_empty(),
        consumer_acks: subscription.counters.acked + subscription.counters.individual_acks,
        is_replicated: subscription.is_replicated,
        handled_before: topic.log.last_confirmed().next_entry(),
    })
}

fn perform(actions: Vec<Action>, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
    for action in actions {
        match action {
            Action::Write { marker, only_for } => {
                let payload = marker.to_entry(only_for.as_deref(), ctx.now.unix_ms);
                let token = topic.tokens.next(TokenOwner::Replication);
                let entry = NewEntry { payload_crc: crc32c::crc32c(&payload), payload, messages: 1, token };
                topic.log.add(ctx.now, entry, ctx.effects);
            }
            Action::AcknowledgePart { subscription, position, remaining } => {
                let subscription = topic.consuming.subscriptions.get(subscription.as_str());
                if let Some(subscription) = subscription.filter(|_| ctx.env.config.ack_at_batch_index_level) {
                    topic.log.ack(
                        ctx.now,
                        subscription.cursor,
                        &Ack::Individual { position, remaining },
                        None,
                        ctx.effects,
                    );
                }
            }
            Action::RecordApplied { subscription, before } => {
                let Some(subscription) = topic.consuming.subscriptions.get(subscription.as_str()) else { continue };
                // The first record is stored at once, because without one the next owner reads no report again.
                let is_first = topic.log.record::<ReportsApplied>(subscription.cursor).is_none();
                let token = is_first.then(|| topic.tokens.next(TokenOwner::Replication));
                topic.log.set_record(ctx.now, subscription.cursor, Some(ReportsApplied(before)), token, ctx.effects);
            }
            Action::Acknowledge { subscription, ranges } => acknowledge(&subscription, &ranges, topic, ctx),
        }
    }
}

/// Consumers keep the messages that they have received, and are not sent the others.
fn acknowledge(name: &str, ranges: &Ranges, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
    let Some(subscription) = topic.consuming.subscriptions.get_mut(name) else { return };
    let before = topic.log.mark_delete(subscription.cursor);
    for range in ranges.as_slice() {
        let after = Position::new(range.start.ledger.0, range.start.entry.0 - 1);
        topic.log.ack_between(ctx.now, subscription.cursor, after, range.end, ctx.effects);
    }
    if let Some(mark_delete) = topic.log.mark_delete(subscription.cursor).filter(|now| Some(*now) != before) {
        subscription.acked_up_to(mark_delete, ctx.now.unix_ms);
        subscription.counters.last_advanced_ms = ctx.now.unix_ms;
        *topic.dirty = true;
    }
}
