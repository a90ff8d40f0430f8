//! Key_Shared dispatch of *mixed* entries: batches of Kafka producers that were stored without being split by key.
//!
//! Such an entry cannot be divided by ack sets: by default, the C++ and Go clients acknowledge a batch only when they
//! have had all its messages. So it *pins* the subscription to one consumer, which gets all entries in their order once
//! the others hold none. Slots are tracked as usual, so they drain to their owners when the pin ends.

use bytes::Bytes;
use managed_ledger::Position;
use pulsar_proto::PayloadBlock;
use pulsar_proto::batch::BatchReader;
use pulsar_proto::compression::decompress;
use pulsar_proto::message_metadata::MetadataPeek;

use super::{Consumer, Deliverable, Mode, ReadKind, ReadRequest, Subscription};
use crate::outbound::Outboxes;

/// The end of a pin is tried after each run of this many entries that are not mixed. Keys would otherwise move back and
/// forth while both kinds alternate.
pub(super) const PLAIN_RUN: u32 = 1000;

/// A batch that decompresses to more counts as mixed, because reading it would stall the shard.
const MAX_INSPECTED_BYTES: usize = 2 << 20;

/// The state of a subscription that sends everything to one consumer.
#[derive(Clone, Copy)]
pub(super) struct Pin {
    /// The preferred consumer; see [`Subscription::pinned_consumer`].
    consumer: Option<u64>,
    last_mixed: Position,
    /// The entries that were sent since the last mixed one, or since the last attempt to end the pin.
    plain_entries: u32,
}

impl Subscription {
    /// Begins, extends or ends the pin, before an entry is dispatched.
    pub(super) fn update_pin(&mut self, entry: &Deliverable) {
        let Some(Mode::KeyShared(keyed)) = &mut self.mode else { return };
        if is_mixed(&entry.payload) {
            let pin = keyed.pin.get_or_insert_with(|| {
                // The consumer that holds the most leaves the least to wait for.
                let owner = keyed.selector.select(keyed.selector.slot(entry.key_hash));
                let best = self.consumers.iter().max_by_key(|one| (one.pending_entries, Some(one.key) == owner));
                Pin { consumer: best.map(|one| one.key), last_mixed: entry.position, plain_entries: 0 }
            });
            (pin.last_mixed, pin.plain_entries) = (pin.last_mixed.max(entry.position), 0);
        } else if let Some(pin) = &mut keyed.pin
            && pin.plain_entries >= PLAIN_RUN
            // The offers of waiting entries are not kept up to date during a pin.
            && self.replay.len() == 0
        {
            pin.plain_entries = 0;
            if self.consumers.pending().chain(self.withheld.keys().copied()).all(|open| open > pin.last_mixed) {
                keyed.pin = None;
            }
        }
    }

    #[inline]
    pub(super) fn pin(&self) -> Option<Pin> {
        if let Some(Mode::KeyShared(keyed)) = &self.mode { keyed.pin } else { None }
    }

    pub(super) fn next_pinned_read(&self, pin: Pin, out: &mut Outboxes) -> Option<ReadRequest> {
        let consumer = self.pinned_consumer(pin).filter(|consumer| consumer.can_receive(0, self.topic, out))?;
        let entries = self.limits.read_entries.min(usize::try_from(consumer.permits).unwrap_or(usize::MAX));
        let (kind, from, must_wait) = match self.replay.first() {
            Some(first) => (ReadKind::Replay, first, self.failed_replay.is_backing_off),
            None => (ReadKind::Next, self.read_position, self.failed_next.is_backing_off || self.waits_for_index()),
        };
        let entries = if kind == ReadKind::Replay { entries.min(self.replay.len()) } else { entries };
        (!must_wait).then_some(ReadRequest { kind, from, entries })
    }

    /// Returns false if dispatch must stop at this entry.
    pub(super) fn deliver_pinned(
        &mut self,
        pin: Pin,
        kind: ReadKind,
        entry: Deliverable,
        now_ms: u64,
        out: &mut Outboxes,
    ) -> bool {
        let slot = match &self.mode {
            Some(Mode::KeyShared(keyed)) => keyed.selector.slot(entry.key_hash),
            _ => return false,
        };
        if self.replay.first().is_some_and(|first| first != entry.position) {
            // It waits behind the earlier entries, which the next read brings.
            self.skip(kind, entry.position);
            self.replay.insert(entry.position, Some(slot));
            return true;
        }
        let Some(key) = self.pinned_consumer(pin).map(|consumer| consumer.key) else { return false };
        if !self.can_take(key, &entry, out) {
            return false;
        }
        if let Some(Mode::KeyShared(keyed)) = &mut self.mode {
            keyed.hold(slot, key);
            keyed.pin = Some(Pin { consumer: Some(key), plain_entries: pin.plain_entries.saturating_add(1), ..pin });
        }
        self.skip(kind, entry.position);
        self.send(key, entry, Some(slot), now_ms, out);
        true
    }

    /// Returns `None` while several consumers hold entries, whose keys a mixed entry may have too. The last of them
    /// takes over the pin, so that one message that is never acknowledged does not stop all keys.
    fn pinned_consumer(&self, pin: Pin) -> Option<&Consumer> {
        let is_unordered =
            matches!(&self.mode, Some(Mode::KeyShared(keyed)) if keyed.policy.allow_out_of_order_delivery);
        let (preferred, held) = (pin.consumer.and_then(|key| self.consumers.get(key)), self.consumers.pending().len());
        preferred.into_iter().chain(self.consumers.iter()).find(|one| is_unordered || one.pending_entries == held)
    }
}

/// Returns whether an entry is a batch of a Kafka producer that may have other keys than the one in its metadata.
fn is_mixed(entry: &Bytes) -> bool {
    let Ok(block) = PayloadBlock::parse(entry.clone()) else { return false };
    let peek = block.metadata().ok().and_then(|metadata| MetadataPeek::parse(metadata).ok());
    let Some(peek) = peek.filter(|peek| peek.is_batch() && !peek.encrypted && peek.schema_version.is_none()) else {
        return false;
    };
    let (payload, size) = (block.payload().unwrap_or_default(), peek.uncompressed_size_bytes as usize);
    let Ok(batch) = decompress(peek.compression, &payload, size, MAX_INSPECTED_BYTES) else { return true };
    for message in BatchReader::new(batch, peek.messages()) {
        // A batch that is stored in Kafka's format cannot be read this way.
        let Ok(single) = message.map(|message| message.metadata) else { return true };
        // Only Pulsar's producers number their messages. They can batch by key, so Pulsar's rule stays for them.
        if single.sequence_id.is_some() {
            return false;
        }
        let key = (single.partition_key.as_deref(), single.partition_key_b64_encoded());
        if key.0.is_some() && key != (peek.partition_key, peek.partition_key_b64_encoded) {
            return true;
        }
    }
    false
}
