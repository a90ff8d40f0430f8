//! The topic in one cluster: its log and cursors, and the driver of its state machines.

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;
use managed_ledger::{Entry, Position};
use pulsar_proto::PayloadBlock;
use pulsar_proto::proto::MessageMetadata;
use replication::{
    Action, CursorState, Effect, Header, Marker, Offer, Origin, Replicator, Route, SnapshotSettings, Subscriptions,
    Window,
};

use super::link::Link;
use super::{InjectedBug, MessageId, World};
use crate::invariant::{InvariantError, ensure_invariant};

const SUBSCRIPTION: &str = "s";
const SNAPSHOTS: SnapshotSettings = SnapshotSettings { interval_ms: 1000, timeout_ms: 30_000, max_cached: 4 };

/// How often cursors are stored, and how often the subscription takes a step.
const STORE_MS: u64 = 1000;
const STEP_MS: u64 = 250;

pub(super) struct Topic {
    index: usize,
    log: Vec<Stored>,
    next: Position,
    /// For each cluster, how many of its messages are here.
    received: Vec<u32>,
    /// The highest entry id under each deduplication name.
    sequences: BTreeMap<String, i64>,
    cursors: Cursors,
    /// What a new owner finds.
    stored_cursors: Cursors,
    stored_ms: u64,
    replicators: BTreeMap<usize, Replicator>,
    subscriptions: Subscriptions,
    step_ms: u64,
    /// The index in `log` of the next entry for the consumer.
    read: usize,
    has_consumer: bool,
}

struct Stored {
    entry: Entry,
    /// `None` for a marker.
    message: Option<MessageId>,
}

#[derive(Clone, Default)]
struct Cursors {
    /// For each remote cluster, the number of entries that its cursor has passed.
    replicated: BTreeMap<usize, usize>,
    /// Whether each entry of the log is acknowledged. Entries beyond the end are not.
    acked: Vec<bool>,
    /// See [`Action::RecordApplied`].
    applied_before: Option<Position>,
}

fn name(cluster: usize) -> String {
    format!("c{cluster}")
}

impl Topic {
    pub(super) fn new(index: usize, clusters: usize, world: &World) -> Self {
        let replicated = (0..clusters).filter(|other| *other != index).map(|other| (other, 0)).collect();
        let cursors = Cursors { replicated, ..Cursors::default() };
        let mut topic = Self {
            index,
            log: Vec::new(),
            next: Position::new(0, 0),
            received: vec![0; clusters],
            sequences: BTreeMap::new(),
            stored_cursors: cursors.clone(),
            cursors,
            stored_ms: 0,
            replicators: BTreeMap::new(),
            subscriptions: Subscriptions::new(Origin { cluster: name(index), epoch: 1 }, SNAPSHOTS, 0),
            step_ms: 0,
            read: 0,
            has_consumer: false,
        };
        topic.reopen(world);
        topic
    }

    /// Continues with a new owner, which has only what was stored.
    pub(super) fn reopen(&mut self, world: &World) {
        self.cursors = self.stored_cursors.clone();
        self.cursors.acked.resize(self.log.len(), false);
        (self.next, self.read, self.has_consumer) = (Position::new(self.next.ledger.0 + 2, 0), 0, false);
        let replicator = |(&remote, &passed): (&usize, &usize)| {
            let route = Route { local: name(self.index), remote: name(remote), epoch: Some(1) };
            let passed = if world.has(InjectedBug::ResumesAtEnd) { self.log.len() } else { passed };
            (remote, Replicator::new(route, Window { entries: 8, bytes: 1 << 20 }, self.position_before(passed)))
        };
        self.replicators = self.cursors.replicated.iter().map(replicator).collect();
        let origin = Origin { cluster: name(self.index), epoch: 1 };
        self.subscriptions = Subscriptions::new(origin, SNAPSHOTS, self.next.ledger.0 as u64);
        self.subscriptions.track(SUBSCRIPTION);
        if let Some(before) = self.cursors.applied_before {
            self.subscriptions.recover(SUBSCRIPTION, before..self.next);
        }
    }

    pub(super) fn publish(&mut self) {
        let metadata = MessageMetadata { sequence_id: self.published().into(), ..MessageMetadata::default() };
        let payload = [&[self.index as u8][..], &self.published().to_be_bytes()].concat();
        self.append(PayloadBlock::build(&metadata, &payload).into_bytes(), Some((self.index, self.published())));
        self.received[self.index] += 1;
    }

    /// Stores what another cluster's replicator has sent, unless deduplication recognizes it.
    pub(super) fn store_copy(&mut self, block: PayloadBlock, world: &mut World) -> Result<(), InvariantError> {
        let original = Header::of(&block).and_then(|header| header.original());
        let Some((cluster, source)) = original else { return Err(InvariantError("a copy names no source".to_owned())) };
        let highest = self.sequences.entry(source.sequence_name(cluster)).or_insert(-1);
        if world.has_deduplication && source.position.entry.0 <= *highest {
            world.count("duplicate recognized");
            return Ok(());
        }
        *highest = source.position.entry.0;
        if let Some(marker) = Marker::of(&block) {
            let (at, mut actions) = (self.append(block.into_bytes(), None), Vec::new());
            self.subscriptions.on_marker(at, marker, &mut actions);
            return self.perform(actions, world);
        }
        let payload = block.payload().unwrap_or_default();
        let [origin, a, b, c, d] = payload[..] else { return Err(InvariantError("a payload has changed".to_owned())) };
        let (origin, number) = (usize::from(origin), u32::from_be_bytes([a, b, c, d]));
        ensure_invariant!(name(origin) == cluster, "{self} got a message of c{origin} from {cluster}");
        let expected = self.received[origin];
        let is_in_order = number == expected || number < expected && !world.has_deduplication;
        ensure_invariant!(is_in_order, "{self} got message {number} of c{origin} instead of {expected}");
        self.received[origin] = expected.max(number + 1);
        self.append(block.into_bytes(), Some((origin, number)));
        Ok(())
    }

    /// Drives the replicator to `remote`.
    pub(super) fn replicate(&mut self, remote: &Topic, link: &mut Link, world: &World) -> Result<(), InvariantError> {
        let replicator = self.replicators.get_mut(&remote.index).expect("the clusters form a full mesh");
        let mut effects = Vec::new();
        link.arrived.drain(..).for_each(|event| replicator.on_event(world.now_ms, event, &mut effects));
        replicator.on_time(world.now_ms, &mut effects);
        if let Some((from, limit)) = replicator.next_read() {
            let unread = &self.log[self.log.partition_point(|stored| stored.entry.position < from)..];
            let mut offered = unread.iter().take(limit.max_entries);
            if offered.all(|stored| replicator.offer(world.now_ms, &stored.entry, 0, &mut effects) != Offer::Later)
                && unread.len() <= limit.max_entries
            {
                replicator.reached_end();
            }
        }
        replicator.flush(&mut effects);
        for effect in effects {
            match effect {
                Effect::Connect => link.connect(),
                Effect::Disconnect => link.abandon(world),
                Effect::Send(frames) => link.send(frames, world)?,
                Effect::RegisterSchema(_) => unreachable!("no message has a schema"),
                Effect::Acknowledge(position) => {
                    let passed = self.index_of(position.next_entry());
                    let before = self.cursors.replicated.insert(remote.index, passed).unwrap_or(0).min(passed);
                    let mut own = self.log[before..passed].iter().filter_map(|stored| stored.message);
                    let lost =
                        own.find(|(origin, number)| *origin == self.index && *number >= remote.received[*origin]);
                    ensure_invariant!(lost.is_none(), "the cursor of {self} has passed {lost:?}, which {remote} lacks");
                }
            }
        }
        Ok(())
    }

    /// Gives the consumer the next few messages. It acknowledges those for which `acks` says so.
    pub(super) fn consume(&mut self, mut acks: impl FnMut() -> bool, world: &mut World) {
        self.has_consumer = true;
        if self.read == self.log.len() {
            // The messages that were left are redelivered.
            self.read = 0;
        }
        let unacked =
            (self.read..self.log.len()).filter(|index| !self.cursors.acked[*index]).take(3).collect::<Vec<_>>();
        self.read = unacked.last().map_or(self.log.len(), |last| last + 1);
        for index in unacked.into_iter().filter(|_| acks()) {
            self.cursors.acked[index] = true;
            world.consumed.extend(self.log[index].message);
        }
    }

    pub(super) fn consume_all(&mut self, world: &mut World) {
        world.consumed.extend(self.unacknowledged());
        self.cursors.acked.fill(true);
        (self.read, self.has_consumer) = (self.log.len(), true);
    }

    /// Stores the cursors and lets the subscription take a step, if these are due.
    pub(super) fn advance(&mut self, world: &mut World) -> Result<(), InvariantError> {
        if world.now_ms >= self.stored_ms + STORE_MS {
            (self.stored_cursors, self.stored_ms) = (self.cursors.clone(), world.now_ms);
        }
        if world.now_ms < self.step_ms + STEP_MS {
            return Ok(());
        }
        self.step_ms = world.now_ms;
        let acked = &self.cursors.acked;
        let passed = acked.iter().position(|is_acked| !is_acked).unwrap_or(acked.len());
        let mark_delete = self.position_before(passed);
        // The consumer has been sent every message that is acknowledged here.
        let sent = (passed..acked.len()).rfind(|index| acked[*index] && self.log[*index].message.is_some());
        self.subscriptions.observe(
            SUBSCRIPTION,
            mark_delete,
            self.position_before(sent.map_or(0, |at| at + 1)).next_entry(),
        );
        while let Some(from) = self.subscriptions.next_read() {
            match self.log.get(self.index_of(from)) {
                Some(stored) => self.subscriptions.on_entry(&stored.entry),
                None if self.subscriptions.on_end() => {}
                None => break,
            }
        }
        let individual =
            (passed..acked.len()).filter(|index| acked[*index]).map(|index| self.log[index].entry.position);
        let state = CursorState {
            mark_delete,
            ranges: individual.map(|position| position..position.next_entry()).collect(),
            horizon: Position::LATEST,
            batches: BTreeMap::new(),
            has_consumers: self.has_consumer,
            consumer_acks: 0,
            is_replicated: true,
            handled_before: self.next,
        };
        let mut actions = Vec::new();
        self.subscriptions.step(SUBSCRIPTION, state, &mut actions);
        self.subscriptions.finish_steps();
        let is_healthy = self.replicators.values().all(|replicator| replicator.failure().is_none());
        let asked = if world.has(InjectedBug::AsksOneCluster) { 1 } else { usize::MAX };
        let remotes: Vec<String> =
            self.replicators.keys().filter(|_| is_healthy).take(asked).copied().map(name).collect();
        self.subscriptions.on_time(world.now_ms, &remotes, &mut actions);
        self.perform(actions, world)
    }

    fn perform(&mut self, actions: Vec<Action>, world: &mut World) -> Result<(), InvariantError> {
        for action in actions {
            match action {
                Action::Write { marker, only_for } => {
                    if matches!(marker, Marker::Snapshot { .. }) {
                        world.count("snapshot");
                    }
                    self.append(marker.to_entry(only_for.as_deref(), world.now_ms), None);
                }
                Action::RecordApplied { before, .. } => self.cursors.applied_before = Some(before),
                Action::AcknowledgePart { .. } => unreachable!("no message is a batch"),
                Action::Acknowledge { ranges, .. } => {
                    let indexes =
                        ranges.as_slice().iter().map(|range| self.index_of(range.start)..self.index_of(range.end));
                    for index in indexes.flatten().collect::<Vec<_>>() {
                        let was_acked = std::mem::replace(&mut self.cursors.acked[index], true);
                        let Some(message) = self.log[index].message.filter(|_| !was_acked) else { continue };
                        ensure_invariant!(
                            world.consumed.contains(&message),
                            "{self} skips {message:?}, which nobody consumed"
                        );
                        world.count("acknowledged remotely");
                    }
                }
            }
        }
        Ok(())
    }

    fn append(&mut self, data: Bytes, message: Option<MessageId>) -> Position {
        let position = self.next;
        self.next = position.next_entry();
        self.log.push(Stored { entry: Entry::new(position, data), message });
        self.cursors.acked.push(message.is_none());
        if message.is_some() {
            self.subscriptions.on_messages();
        }
        position
    }

    /// The index of the first entry at or after `position`.
    fn index_of(&self, position: Position) -> usize {
        self.log.partition_point(|stored| stored.entry.position < position)
    }

    fn position_before(&self, index: usize) -> Position {
        index.checked_sub(1).map_or(Position::new(0, -1), |index| self.log[index].entry.position)
    }

    pub(super) fn published(&self) -> u32 {
        self.received[self.index]
    }

    pub(super) fn received(&self) -> &[u32] {
        &self.received
    }

    pub(super) fn entries(&self) -> usize {
        self.log.len()
    }

    pub(super) fn unacknowledged(&self) -> impl Iterator<Item = MessageId> {
        self.log
            .iter()
            .zip(&self.cursors.acked)
            .filter(|(_, is_acked)| !**is_acked)
            .filter_map(|(stored, _)| stored.message)
    }
}

impl fmt::Display for Topic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&name(self.index))
    }
}
