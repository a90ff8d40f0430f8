//! Helps the consumers of a sealed segment to go on to its children, once dispatch has reached its end.
//!
//! A relay is told its [`Progress`]. A V5 stream consumer that acknowledges nothing gets a *probe*: an entry that cannot
//! be decompressed, under the position of the last one. If the client believes that position acknowledged, it drops the
//! probe unread. Its acknowledgement has then been lost, and its group assigns the segment anew. Otherwise it reports
//! the damage, which shows that its application is only slow. A new assignment would make such a client hang.

use std::collections::BTreeMap;

use managed_ledger::Position;
use pulsar_proto::PayloadBlock;
use pulsar_proto::proto::{CompressionType, MessageMetadata};

use super::selector::{Selector, Slot};
use super::{Consumer, Mode, Subscription};
use crate::formats::wire::{Redeliveries, is_named_after_segment};
use crate::outbound::{Outboxes, Outgoing, OutgoingMessage};
use crate::stats::Progress;

/// For how long a consumer is silent before it is probed. Its group waits several times as long.
const PROBE_AFTER_MS: u64 = 2000;

impl Subscription {
    /// Returns the progress of each consumer, in their order. Delayed messages have no place in the order of their key,
    /// and a chunked message that is incomplete by now stays so. Neither is awaited.
    pub(crate) fn progress(&self) -> Vec<Option<Progress>> {
        let is_abandoned = |position| self.chunks.as_ref().is_some_and(|chunks| chunks.is_incomplete(position));
        let held = self.consumers.pending().filter(|position| !is_abandoned(*position));
        let held = held.map(|position| (self.consumers.key_slot(position), self.consumers.holder(position)));
        // The only consumer that has entries of each range, if there is such a one.
        let mut holders = BTreeMap::new();
        for (slot, holder) in held.chain(self.replay.from(Position::EARLIEST).map(|(_, slot)| (slot, None))) {
            holders.entry(self.hashes_of(slot)).or_insert(holder).take_if(|other| Some(*other) != holder);
        }
        let is_settled = self.due_ms().is_none() && self.withheld.is_empty() && !self.has_trimmed_backlog();
        let progress = |consumer: &Consumer| {
            let foreign = holders.iter().filter(|(_, holder)| **holder != Some(consumer.key));
            (is_settled && consumer.is_relayed && self.may_control_subscription(consumer.key)).then(|| Progress {
                epoch: consumer.epoch,
                entries: consumer.counters.entries_out,
                awaited: foreign.map(|(hashes, _)| *hashes).collect(),
            })
        };
        self.consumers.iter().map(progress).collect()
    }

    fn hashes_of(&self, slot: Option<Slot>) -> [u16; 2] {
        if let (Some(Mode::KeyShared(keyed)), None) = (&self.mode, self.pin())
            && let Selector::Buckets(buckets) = &keyed.selector
            && let Some(hashes) = slot.and_then(|slot| buckets.hashes(slot))
        {
            return hashes;
        }
        [0, u16::MAX]
    }

    /// Returns the only consumer, if it belongs to a stream consumer of the Java client and is due for a probe.
    pub(crate) fn silent_consumer(&self, unix_ms: u64) -> Option<&Consumer> {
        self.active_consumer().filter(|one| {
            matches!(self.mode, Some(Mode::Exclusive(None)))
                && self.durable
                && (one.counters.last_acked_ms, one.probe, one.is_relayed) == (0, None, false)
                && one.counters.last_consumed_ms + PROBE_AFTER_MS <= unix_ms
                && is_named_after_segment(&one.name)
                && one.peer.client_version.as_ref().is_some_and(|client| client.starts_with("Pulsar-Java"))
        })
    }

    pub(crate) fn send_probe(&mut self, key: u64, position: Position, out: &mut Outboxes) {
        let (compression, uncompressed_size) = (Some(CompressionType::Zlib as i32), Some(1));
        let metadata = MessageMetadata { compression, uncompressed_size, ..Default::default() };
        self.consumers.change(key, |consumer| {
            // No permit is taken, because a consumer without any does not count as silent.
            consumer.probe = Some(position);
            let probe = OutgoingMessage {
                consumer_id: consumer.consumer_id,
                position,
                first_index: None,
                partition: self.partition,
                redeliveries: Redeliveries::default(),
                ack_set: None,
                consumer_epoch: consumer.epoch,
                entry: PayloadBlock::build(&metadata, b"probe").into_bytes(),
            };
            out.push(consumer.slot, Outgoing::Message(probe));
        });
    }

    /// Whether a report of damage is about the consumer's probe, and so must acknowledge nothing.
    pub(crate) fn answers_probe(&mut self, key: u64, position: Position) -> bool {
        self.consumers.change(key, |consumer| consumer.probe.take_if(|at| *at == position)).flatten().is_some()
    }
}
