//! Chooses the entries to read next and the consumer that receives each of them.
//!
//! The *replay queue* holds entries waiting for redelivery. A message's *weight* is the number of bytes it counts for
//! in its connection's outbox. A `key: u64` identifies a consumer in the shard.

use bytes::{Buf as _, Bytes};
use managed_ledger::Position;
use pulsar_proto::entry_metadata::{self, EntryPrefix};
use pulsar_proto::proto::BrokerEntryMetadata;

use super::consumer::Pending;
use super::selector::Slot;
use super::sticky::Sticky;
use super::{Chunk, Consumer, Deliverable, Mode, ReadKind, ReadRequest, Subscription};
use crate::formats::wire::Redeliveries;
use crate::outbound::{Outboxes, Outgoing, OutgoingMessage};

impl Subscription {
    /// Returns the next read, or `None` while a read is in flight or no consumer can take a message.
    pub(crate) fn next_read(&mut self, out: &mut Outboxes) -> Option<ReadRequest> {
        if self.reading.is_some()
            || self.blocked
            || self.due_ms().is_some()
            || self.awaits_workers()
            || self.expiring == super::Expiring::BeforeDispatch
        {
            return None;
        }
        if let Some(Mode::KeyShared(_)) = self.mode {
            return self.next_key_shared_read(out);
        }
        let (topic, weight) = (self.topic, self.refused_weight);
        let batch = if self.limits.is_precise { self.average_batch() } else { 1 };
        let most = self.limits.read_entries.saturating_mul(batch);
        // Check the connections too; otherwise entries would be read repeatedly without being sent.
        let entries = match self.active_consumer() {
            Some(active) if active.can_receive(weight, topic, out) => {
                most.min(usize::try_from(active.permits).unwrap_or(most))
            }
            Some(_) => 0,
            None => self.consumers.permits(most, weight, topic, out),
        };
        if entries == 0 {
            return None;
        }
        // The refused message may be gone, and its consumers must not go on queueing for memory.
        self.refused_weight = 0;
        let entries = if batch > 1 { entries.div_ceil(batch) } else { entries };
        // A sweeper postpones nothing, and must still enforce the limits of its queue.
        let takes_new = !self.attempts.has_too_many_postponed()
            || self.consumers.iter().any(|one| one.worker.is_some_and(|worker| worker.is_sweeper));
        let may_read_on = takes_new
            && !self.retries.is_backing_off(ReadKind::Next)
            && !self.waits_for_index()
            && !self.has_read_far_ahead();
        if takes_new && !may_read_on {
            self.choose_by_priority(entries);
        }
        let first = self.replay.first().filter(|first| !(may_read_on && self.is_ahead_of_reader(*first)));
        let Some(first) = first.filter(|_| !self.retries.is_backing_off(ReadKind::Replay)) else {
            let next = ReadRequest { kind: ReadKind::Next, from: self.read_position, entries };
            return may_read_on.then_some(next);
        };
        // Consecutive entries are read together; a gap ends the read.
        let mut expected = first;
        let run = self.replay.from(first).take(entries).take_while(|(position, _)| {
            let fits = *position == expected;
            expected = position.next_entry();
            fits
        });
        Some(ReadRequest { kind: ReadKind::Replay, from: first, entries: run.count() })
    }

    /// The number of messages per entry that the active or the first consumer has received; at least 1.
    fn average_batch(&self) -> usize {
        let counters = self.active_consumer().or_else(|| self.consumers.iter().next()).map(|one| one.counters);
        counters.and_then(|sent| sent.messages_out.checked_div(sent.entries_out)).unwrap_or(1).max(1) as usize
    }

    /// Says whether an entry that was read is still wanted.
    pub(crate) fn wants(&self, kind: ReadKind, position: Position) -> bool {
        match kind {
            ReadKind::Next => true,
            ReadKind::Replay => self.replay.contains(position),
        }
    }

    /// Removes the positions `from..below` from the replay queue, because they are acknowledged or no longer exist.
    pub(crate) fn forget_replay(&mut self, from: Position, below: Position) {
        let waiting = self.replay.from(from).map(|(position, _)| position);
        let gone: Vec<Position> = waiting.take_while(|position| *position < below).collect();
        for position in gone {
            self.replay.remove(position);
            self.forget_attempt(position);
        }
    }

    /// Advances past an entry that needs no further delivery.
    pub(crate) fn skip(&mut self, kind: ReadKind, position: Position) {
        match kind {
            ReadKind::Next => self.read_position = position.next_entry(),
            ReadKind::Replay => _ = self.replay.remove(position),
        }
    }

    /// Advances past the entries `from..end`, which will never be read.
    pub(crate) fn skip_range(&mut self, kind: ReadKind, from: Position, end: Position) {
        match kind {
            ReadKind::Next => self.read_position = end,
            ReadKind::Replay => self.forget_replay(from, end),
        }
    }

    /// Moves to the next consumer in round-robin order for the entries of a new read.
    pub(crate) fn begin_batch(&mut self) {
        if let (Some(Mode::Shared), None) = (&self.mode, &self.queue) {
            self.consumers.pass_turn();
        }
    }

    /// Sends the entry to the next consumer. Returns false if no consumer can take it; the entry then stays unsent.
    pub(crate) fn deliver(
        &mut self,
        kind: ReadKind,
        entry: Deliverable,
        now: managed_ledger::Now,
        out: &mut Outboxes,
    ) -> bool {
        let now_ms = now.unix_ms;
        if self.delay(kind, &entry, now.agreed_ms()) {
            return true;
        }
        match &self.mode {
            Some(Mode::KeyShared(_)) => return self.deliver_by_key(kind, entry, now_ms, out),
            Some(Mode::Exclusive(Some(wanted))) if wanted.select(Sticky::slot(entry.key_hash)).is_none() => {
                self.skip(kind, entry.position);
                return true;
            }
            None | Some(Mode::Exclusive(_) | Mode::Shared | Mode::Failover(_)) => {}
        }
        if self.queue.is_some() && (self.is_postponed(entry.position) || self.sets_aside(kind, &entry)) {
            self.skip(kind, entry.position);
            return true;
        }
        let weight = Outgoing::message_weight(entry.payload.len());
        let Some(key) = self.choose(weight, entry.chunk, out) else {
            if self.chunks.is_some() && self.set_chunk_aside(kind, entry.position, entry.chunk) {
                return true;
            }
            self.refused_weight = weight;
            return false;
        };
        self.refused_weight = 0;
        if let Some(queue) = &mut self.queue {
            queue.sent(entry.position);
        }
        self.skip(kind, entry.position);
        self.send(key, entry, None, now_ms, out);
        true
    }

    /// Sends the entry to the consumer `key`. `key_slot` is the entry's slot on a Key_Shared subscription.
    pub(super) fn send(
        &mut self,
        key: u64,
        mut entry: Deliverable,
        key_slot: Option<Slot>,
        now_ms: u64,
        out: &mut Outboxes,
    ) {
        if self.sends_entry_metadata {
            self.prepare_entry_metadata(key, &mut entry.payload);
        }
        let is_shared = self.is_shared();
        let attempt = self.attempts.of(entry.position).unwrap_or_default();
        let bytes = entry.payload.len() as u64;
        let messages = u64::from(entry.messages);
        let redelivered = if attempt.returns.all > 0 { messages } else { 0 };
        self.counters.messages_out += messages;
        self.counters.bytes_out += bytes;
        self.counters.redelivered += redelivered;
        self.counters.last_consumed_ms = now_ms;
        if is_shared {
            self.consumers.hold(entry.position, Pending { consumer: key, messages: entry.messages, key_slot });
            if let Some(chunk) = entry.chunk {
                self.hold_chunk(key, entry.position, chunk);
            }
            self.blocked = self.consumers.unacked() >= self.limits.unacked_per_subscription;
        }
        self.consumers.change(key, |consumer| {
            consumer.permits -= i64::from(entry.messages);
            // A worker has a prefetch limit of its own, and counts towards the limit of the subscription.
            consumer.blocked =
                is_shared && consumer.worker.is_none() && consumer.unacked >= self.limits.unacked_per_consumer;
            consumer.counters.messages_out += messages;
            consumer.counters.bytes_out += bytes;
            if consumer.counters.entries_out == 0 {
                consumer.counters.first_sent_ms = now_ms;
            }
            consumer.counters.entries_out += 1;
            consumer.counters.redelivered += redelivered;
            consumer.counters.last_consumed_ms = now_ms;
            let redeliveries = match (&self.queue, consumer.worker) {
                (Some(queue), Some(_)) => {
                    Redeliveries::for_worker(attempt.returns, attempt.is_in_doubt || queue.is_in_doubt(entry.position))
                }
                _ => Redeliveries::from_wire(attempt.returns.all),
            };
            let message = OutgoingMessage {
                consumer_id: consumer.consumer_id,
                position: self.visible_position.unwrap_or(entry.position),
                first_index: entry.first_index,
                partition: self.partition,
                redeliveries,
                ack_set: entry.ack_set,
                consumer_epoch: if consumer.gets_indexes { entry.first_index } else { consumer.epoch },
                entry: entry.payload,
            };
            out.push(consumer.slot, Outgoing::Message(message));
        });
    }

    /// Leaves the timestamp and the index in front of an entry if the consumer wants them, and nothing otherwise.
    #[cold]
    fn prepare_entry_metadata(&self, key: u64, entry: &mut Bytes) {
        let Ok(length) = entry_metadata::prefix_len(entry) else { return };
        let is_wanted = self.consumers.get(key).is_some_and(|consumer| consumer.wants_entry_metadata);
        match entry_metadata::peek(entry).ok().flatten().filter(|_| is_wanted) {
            // The first entry of a ledger also has the ledger's label there.
            Some(BrokerEntryMetadata { broker_timestamp: Some(time_ms), index: Some(index) })
                if length > entry_metadata::MAX_PREFIX_LEN =>
            {
                *entry = [EntryPrefix::new(time_ms, index).as_bytes(), &entry[length..]].concat().into();
            }
            Some(_) => {}
            None => entry.advance(length),
        }
    }

    /// The consumer to which an entry has just been sent, and the redelivery count that it was sent with.
    pub(crate) fn receiver_of(&self, position: Position) -> Option<(&Consumer, u32)> {
        let key = self.active_key().or_else(|| self.consumers.holder(position))?;
        Some((self.consumers.get(key)?, self.attempts.of(position).map_or(0, |attempt| attempt.returns.all)))
    }

    /// Chooses the consumer for a message of this weight: round-robin within the highest priority level that has a
    /// consumer with permits and connection capacity. Later chunks of a message wait for the consumer that has the
    /// first chunk.
    fn choose(&mut self, weight: usize, chunk: Option<Chunk>, out: &mut Outboxes) -> Option<u64> {
        if self.blocked {
            return None;
        }
        let topic = self.topic;
        let mut is_able = |consumer: &Consumer| consumer.can_receive(weight, topic, out);
        let bound = self.active_key().or_else(|| self.chunks.as_ref()?.consumer(chunk?));
        match bound.and_then(|key| self.consumers.get(key)) {
            // The rest of a message needs no permit, because the other workers would wait for that too.
            Some(consumer) if consumer.worker.is_some() => {
                out.admits(consumer.slot, weight, topic).then_some(consumer.key)
            }
            Some(consumer) => is_able(consumer).then_some(consumer.key),
            None if self.queue.is_some() => self.consumers.take_turn(1, is_able),
            None => self.consumers.take_turn(self.limits.round_robin_entries, is_able),
        }
    }
}
