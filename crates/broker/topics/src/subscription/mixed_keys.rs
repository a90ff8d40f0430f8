//! Key_Shared dispatch of *mixed* entries: batches of Kafka producers that were stored without being split by key,
//! and batches in a segment that span entry buckets.
//!
//! Such an entry cannot be divided by ack sets: by default, the C++ and Go clients acknowledge a batch only when they
//! have had all its messages. So it *pins* the subscription: all entries go out in their order, each to the consumer that
//! holds one of its keys, or else to the pinned consumer. An entry waits only while two consumers hold keys of it.
//! If they acknowledge nothing, all but the pinned one are told to reconnect, so that it gets their entries first.
//!
//! An entry is tracked as usual by the slot of its first key, so slots drain to their owners when the pin ends. Its other
//! keys are not tracked. **Invariant:** only the pinned consumer holds mixed entries, and no other holds any of their keys.

use bytes::Bytes;
use kafka_records::PlainEntry;
use managed_ledger::Position;
use pulsar_proto::batch::BatchReader;
use pulsar_proto::hash::murmur3;
use pulsar_proto::message_metadata::MetadataPeek;
use pulsar_proto::{PayloadBlock, entry_metadata};

use super::key_shared_state::KeySharedState;
use super::selector::Selector;
use super::{Consumer, Deliverable, Mode, ReadKind, ReadRequest, Subscription};
use crate::formats::wire::entry_hashes;
use crate::outbound::Outboxes;

/// The end of a pin is tried after each run of this many entries that are not mixed. Keys would otherwise move back and
/// forth while both kinds alternate.
pub(super) const PLAIN_RUN: u32 = 1000;

/// The same in a segment, where relays stop mixing buckets when a Key_Shared consumer comes.
const BUCKETED_RUN: u32 = 16;

/// A batch that decompresses to more counts as mixed, because reading it would stall the shard.
const MAX_INSPECTED_BYTES: usize = 2 << 20;

/// How long an entry waits for a consumer that acknowledges nothing.
const MAX_WAIT_MS: u64 = 30_000;

/// The state of a subscription that has met a mixed entry.
pub(super) struct Pin {
    /// The pinned consumer, which may have left.
    consumer: Option<u64>,
    last_mixed: Position,
    /// The mixed entries that it has been sent. It may no longer hold them.
    sent_mixed: Vec<Position>,
    /// The entries that were sent since the last mixed one, or since the last attempt to end the pin.
    plain_entries: u32,
    /// Why the next entry was not sent. It is reset whenever a consumer releases an entry.
    pub(super) waits: Option<Wait>,
    conflict: Option<Conflict>,
}

/// The last entry that had to wait for a release.
struct Conflict {
    position: Position,
    /// In Unix milliseconds.
    since_ms: u64,
    /// The consumers besides the pinned one that held its keys.
    holders: Vec<u64>,
}

#[derive(Clone, Copy)]
pub(super) enum Wait {
    ForRelease,
    ForConsumer(u64),
}

/// The keys of an entry besides the one in its metadata.
pub(super) enum OtherKeys {
    Hashes(Vec<u32>),
    Unknown,
}

impl Subscription {
    /// Begins, extends or ends the pin, before an entry is dispatched.
    pub(super) fn update_pin(&mut self, entry: &Deliverable) -> OtherKeys {
        let Some(Mode::KeyShared(keyed)) = &mut self.mode else { return OtherKeys::Unknown };
        let (keys, plain_run) = match (entry_hashes(&entry.payload), &keyed.selector) {
            (Some([min, max]), Selector::Buckets(all)) if all.slot(min.into()) != all.slot(max.into()) => {
                (OtherKeys::Unknown, BUCKETED_RUN)
            }
            (Some(_), Selector::Buckets(_)) => (OtherKeys::Hashes(Vec::new()), BUCKETED_RUN),
            (Some(_), _) => (OtherKeys::Hashes(Vec::new()), PLAIN_RUN),
            (None, _) => (OtherKeys::of(&entry.payload), PLAIN_RUN),
        };
        if keys.is_mixed() {
            let pin = keyed.pin.get_or_insert_with(|| {
                // The consumer that holds the most leaves the least to wait for.
                let owner = keyed.selector.select(keyed.selector.slot(entry.key_hash));
                let best = self.consumers.iter().max_by_key(|one| (one.pending_entries, Some(one.key) == owner));
                let (consumer, last_mixed) = (best.map(|one| one.key), entry.position);
                Box::new(Pin {
                    consumer,
                    last_mixed,
                    sent_mixed: Vec::new(),
                    plain_entries: 0,
                    waits: None,
                    conflict: None,
                })
            });
            (pin.last_mixed, pin.plain_entries) = (pin.last_mixed.max(entry.position), 0);
        } else if let Some(pin) = &mut keyed.pin
            && pin.plain_entries >= plain_run
            // The offers of waiting entries are not kept up to date during a pin.
            && self.replay.len() == 0
        {
            pin.plain_entries = 0;
            if self.consumers.pending().chain(self.withheld.keys().copied()).all(|open| open > pin.last_mixed) {
                keyed.pin = None;
            }
        }
        keys
    }

    #[inline]
    pub(super) fn pin(&self) -> Option<&Pin> {
        if let Some(Mode::KeyShared(keyed)) = &self.mode { keyed.pin.as_deref() } else { None }
    }

    /// The consumers that must give up their entries, because all dispatch has waited too long for them.
    pub(crate) fn stalling_consumers(&self, unix_ms: u64) -> impl Iterator<Item = &Consumer> {
        let is_overdue = move |since_ms| since_ms + MAX_WAIT_MS <= unix_ms;
        let waiting = self.pin().filter(|pin| matches!(pin.waits, Some(Wait::ForRelease)));
        let conflict = waiting.and_then(|pin| pin.conflict.as_ref()).filter(|conflict| is_overdue(conflict.since_ms));
        let holders = conflict.into_iter().flat_map(|conflict| &conflict.holders);
        holders.filter_map(|key| self.consumers.get(*key)).filter(move |one| is_overdue(one.counters.last_acked_ms))
    }

    pub(super) fn next_pinned_read(&self, pin: &Pin, out: &mut Outboxes) -> Option<ReadRequest> {
        let is_waiting = pin.waits.is_some_and(|wait| match wait {
            Wait::ForRelease => true,
            Wait::ForConsumer(key) => self.consumers.get(key).is_some_and(|one| !one.can_receive(0, self.topic, out)),
        });
        let entries = self.consumers.permits(self.limits.read_entries, 0, self.topic, out);
        let (kind, from, must_wait) = match self.replay.first() {
            Some(first) => (ReadKind::Replay, first, self.retries.is_backing_off(ReadKind::Replay)),
            None => (
                ReadKind::Next,
                self.read_position,
                self.retries.is_backing_off(ReadKind::Next) || self.waits_for_index(),
            ),
        };
        let entries = if kind == ReadKind::Replay { entries.min(self.replay.len()) } else { entries };
        (entries > 0 && !is_waiting && !must_wait).then_some(ReadRequest { kind, from, entries })
    }

    /// Returns false if dispatch must stop at this entry.
    pub(super) fn deliver_pinned(
        &mut self,
        keys: &OtherKeys,
        kind: ReadKind,
        entry: Deliverable,
        now_ms: u64,
        out: &mut Outboxes,
    ) -> bool {
        let Some(Mode::KeyShared(keyed)) = &self.mode else { return false };
        let slot = keyed.selector.slot(entry.key_hash);
        if self.replay.first().is_some_and(|first| first != entry.position) {
            // It waits behind the earlier entries, which the next read brings.
            self.skip(kind, entry.position);
            self.replay.insert(entry.position, Some(slot));
            return true;
        }
        let pinned = self.pin().and_then(|pin| self.consumers.get(pin.consumer?));
        let Some(pinned) = pinned.or(self.consumers.iter().next()).map(|one| one.key) else { return false };
        let mut holders = self.holders_of(keyed, entry.key_hash, keys);
        let receiver = self
            .receiver_during_pin(keyed, pinned, &holders, keys)
            .and_then(|key| if self.can_take(key, &entry, out) { Ok(key) } else { Err(Wait::ForConsumer(key)) });
        let Some(Mode::KeyShared(keyed)) = &mut self.mode else { return false };
        let Some(pin) = &mut keyed.pin else { return false };
        pin.waits = receiver.err();
        if let Err(Wait::ForRelease) = receiver {
            let earlier = pin.conflict.take().filter(|conflict| conflict.position == entry.position);
            holders.retain(|holder| *holder != pinned);
            let since_ms = earlier.map_or(now_ms, |conflict| conflict.since_ms);
            pin.conflict = Some(Conflict { position: entry.position, since_ms, holders });
        }
        let Ok(key) = receiver else { return false };
        pin.conflict.take_if(|conflict| conflict.position == entry.position);
        pin.plain_entries = pin.plain_entries.saturating_add(1);
        if keys.is_mixed() {
            if pin.sent_mixed.len() > 2 * self.consumers.pending().len() {
                pin.sent_mixed.retain(|sent| self.consumers.holder(*sent).is_some());
                pin.sent_mixed.sort_unstable();
                pin.sent_mixed.dedup();
            }
            pin.sent_mixed.push(entry.position);
            pin.consumer = Some(key);
        }
        keyed.hold(slot, key);
        self.skip(kind, entry.position);
        self.send(key, entry, Some(slot), now_ms, out);
        true
    }

    /// The consumers that are known to hold keys of an entry, or may hold its unknown ones.
    fn holders_of(&self, keyed: &KeySharedState, hash: u32, keys: &OtherKeys) -> Vec<u64> {
        let holder_of = |hash: &u32| keyed.holder(keyed.selector.slot(*hash));
        let mut holders: Vec<u64> = match keys {
            _ if keyed.policy.allow_out_of_order_delivery => Vec::new(),
            OtherKeys::Hashes(others) => others.iter().chain([&hash]).filter_map(holder_of).collect(),
            OtherKeys::Unknown => {
                self.consumers.iter().filter(|one| one.pending_entries > 0).map(|one| one.key).collect()
            }
        };
        holders.sort_unstable();
        holders.dedup();
        holders
    }

    fn receiver_during_pin(
        &self,
        keyed: &KeySharedState,
        pinned: u64,
        holders: &[u64],
        keys: &OtherKeys,
    ) -> Result<u64, Wait> {
        let mut sent_mixed = keyed.pin.iter().flat_map(|pin| &pin.sent_mixed);
        match holders.first().copied().filter(|holder| *holder != pinned) {
            _ if holders.len() > 1 => Err(Wait::ForRelease),
            Some(_) if keys.is_mixed() && sent_mixed.any(|sent| self.consumers.holder(*sent).is_some()) => {
                Err(Wait::ForRelease)
            }
            other => Ok(other.unwrap_or(pinned)),
        }
    }
}

impl OtherKeys {
    /// Only the batches of Kafka producers count.
    fn of(entry: &Bytes) -> OtherKeys {
        let mut hashes = Vec::new();
        let Ok(Ok(block)) = entry_metadata::strip(entry.clone()).map(PayloadBlock::parse) else {
            return OtherKeys::Hashes(hashes);
        };
        let peek = block.metadata().ok().and_then(|metadata| MetadataPeek::parse(metadata).ok());
        let Some(peek) = peek.filter(|peek| peek.is_batch() && !peek.encrypted && peek.schema_version.is_none()) else {
            return OtherKeys::Hashes(hashes);
        };
        let Ok(plain) = PlainEntry::of(&block, &peek, MAX_INSPECTED_BYTES) else {
            return OtherKeys::Unknown;
        };
        for message in BatchReader::new(plain.payload, peek.messages()) {
            // A batch that is stored by `entryFormat=kafka` cannot be read this way.
            let Ok(single) = message.map(|message| message.metadata) else { return OtherKeys::Unknown };
            // Only Pulsar's producers number their messages. They can batch by key, so Pulsar's rule stays for them.
            if single.sequence_id.is_some() {
                break;
            }
            let key = (single.partition_key.as_deref(), single.partition_key_b64_encoded());
            if key.0.is_some() && key != (peek.partition_key, peek.partition_key_b64_encoded) {
                let alone =
                    MetadataPeek { partition_key: key.0, partition_key_b64_encoded: key.1, ..Default::default() };
                hashes.push(murmur3(&alone.sticky_key()));
            }
        }
        OtherKeys::Hashes(hashes)
    }

    fn is_mixed(&self) -> bool {
        !matches!(self, OtherKeys::Hashes(hashes) if hashes.is_empty())
    }
}
