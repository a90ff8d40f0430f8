//! Notes what happens to the traced entries of a topic. Nothing here changes what the topic does.
//!
//! The topic remembers the entries that it traced when they were published, so that their deliveries join the same
//! trace. An entry from before that, or from another broker, is sampled again when it is read. The `#[inline]`
//! functions run for every entry, and must stay at a few comparisons.

use std::collections::VecDeque;
use std::num::NonZeroU64;
use std::sync::Arc;

use bookkeeper_proto::{AddDone, EnsembleSlotId};
use bytes::Bytes;
use ledger::{EnsembleSlots, ErrorChain};
use managed_ledger::{AddError, Entry, Position};
use pulsar_proto::{TopicName, TxnId};
use traces::{
    Acknowledgement, Class, Delivery, EntryDetails, EntryKey, Failure, Record, Step, Subject, Threshold, UNTIL_FLUSH,
};

use super::subscriptions::Consuming;
use super::{ShardContext, TopicLog};
use crate::subscription::Subscription;

/// How long a traced entry is remembered, and how many are.
const KEPT_US: u64 = 600_000_000;
const MAX_ENTRIES: usize = 1024;

/// The most deliveries of one entry that are traced.
const MAX_DELIVERIES: u8 = 64;

/// The most traced entries of one subscription or replicator that wait for an answer.
const MAX_UNANSWERED: usize = 128;

/// The tracing state of a topic.
pub(crate) struct TopicTraces {
    /// `None` if the topic is not traced.
    topic: Option<TopicName>,
    class: Class,
    /// Whether entries up to this one were traced when they were published is not known.
    forgotten_through: Position,
    /// While the entries of a read from storage are handled, the time at which that read began.
    pub(super) read_since_us: Option<NonZeroU64>,
    /// `None` if nothing was traced for [`KEPT_US`].
    recent: Option<Box<Recent>>,
}

#[derive(Default)]
struct Recent {
    /// In the order of their positions.
    entries: VecDeque<TracedEntry>,
    /// Two keys between which there is no entry.
    gap: Option<(EntryKey, EntryKey)>,
    /// The traced publishes that have no result yet, in the order of their tokens.
    publishes: VecDeque<OpenPublish>,
    /// The acknowledgements that wait for the cursor, each with the token of its receipt.
    acks: Vec<(u64, Record)>,
    /// The token of the last publish that had to wait for a new ledger.
    last_queued: Option<u64>,
    /// The time and the bookie of the last answer that came while a publish was overdue.
    late_answer: Option<(u64, Arc<str>)>,
    used_us: u64,
}

struct TracedEntry {
    subject: Subject,
    sent_us: u64,
    /// Bookies in later slots are replacements, which got the entry after `sent_us`.
    newest_slot: Option<EnsembleSlotId>,
    answers: u8,
    deliveries: u8,
}

struct OpenPublish {
    token: u64,
    /// Whether the entry was queued for a new ledger and is not known to be sent. The subject's key is then a placeholder.
    was_queued: bool,
    subject: Subject,
    details: EntryDetails,
}

/// The facts about a publish that has got its result.
pub(super) struct AnsweredPublish<'a> {
    pub token: u64,
    pub producer: Option<&'a Arc<str>>,
    pub sequence_id: u64,
    pub messages: u32,
    pub bytes: usize,
    pub since_us: u64,
}

/// The traced entries that a subscription has sent and that are not acknowledged, in the order of their positions.
#[derive(Default)]
pub(crate) struct TracedDeliveries(VecDeque<TracedDelivery>);

struct TracedDelivery {
    subject: Subject,
    delivery: Delivery,
    /// The key of the consumer that holds the entry, or `None` once it waits for its redelivery.
    holder: Option<u64>,
}

/// The traced entries that a replicator has sent and that have no receipt, each with the time of its first sending.
#[derive(Default)]
pub(super) struct TracedCopies(VecDeque<(Subject, u64)>);

/// What the tracing of an acknowledgement needs to know.
#[derive(Clone, Copy)]
pub(super) struct TracedAck {
    pub position: Position,
    pub is_cumulative: bool,
    /// The token of the receipt, if the consumer waits for one.
    pub token: Option<u64>,
    pub transaction: Option<TxnId>,
}

fn key_of(position: Position) -> EntryKey {
    EntryKey { ledger: position.ledger.0, entry: position.entry.0 }
}

fn narrow(number: u64) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

impl TopicTraces {
    /// Messages of a non-persistent topic have no ids, and those of the broker's own topics would only be noise.
    pub(super) fn new(name: &TopicName, log: &TopicLog, ctx: &ShardContext<'_>) -> Self {
        let is_traced = ctx.traces.is_enabled()
            && log.managed().is_some()
            && name.tenant() != "pulsar"
            && !broker_types::is_system(name);
        Self {
            topic: is_traced.then(|| name.clone()),
            class: Class::default(),
            forgotten_through: if log.is_shadow() { Position::LATEST } else { log.last_confirmed() },
            read_since_us: None,
            recent: None,
        }
    }

    /// Decides whether to trace a publish. Call this just before the entry is added to the log.
    #[inline]
    pub(super) fn publishing(&mut self, token: u64, block: &Bytes, log: &TopicLog, ctx: &ShardContext<'_>) {
        let Some(log) = log.managed().filter(|_| self.topic.is_some()) else { return };
        let (position, now_us) = (log.next_position(), ctx.now.monotonic_us);
        let threshold = ctx.traces.sample(&mut self.class, position.map(key_of), now_us);
        if threshold.is_some() || ctx.traces.follows_client(block, now_us) {
            let ensemble = position.and_then(|position| Some((position, log.ensemble(position.ledger)?)));
            self.open_publish(token, threshold, block, ensemble, ctx);
        } else if position.is_none() {
            self.recent(now_us).last_queued = Some(token);
        }
    }

    #[inline(never)]
    fn open_publish(
        &mut self,
        token: u64,
        threshold: Option<Threshold>,
        block: &Bytes,
        placed: Option<(Position, &EnsembleSlots)>,
        ctx: &ShardContext<'_>,
    ) {
        let ((parent, details), now_us) = (EntryDetails::read(block), ctx.now.monotonic_us);
        let position = placed.map_or(Position::EARLIEST, |(position, _)| position);
        let subject = Subject { parent, threshold, ..self.subject(key_of(position)) };
        if let Some((_, ensemble)) = placed {
            ctx.traces.watch(&subject);
            self.remember(subject.clone(), ensemble.ensemble().iter().max().copied(), now_us);
        }
        self.recent(now_us).publishes.push_back(OpenPublish { token, was_queued: placed.is_none(), subject, details });
    }

    /// Follows the traced publishes that have waited for a new ledger, such as a topic's first, from when they are sent.
    /// Call this before the effects of the log's event are performed.
    pub(super) fn on_log_event(&mut self, log: &TopicLog, ctx: &ShardContext<'_>) {
        let is_waiting = |recent: &Recent| recent.publishes.back().is_some_and(|open| open.was_queued);
        let Some(log) = log.managed().filter(|_| self.recent.as_deref().is_some_and(is_waiting)) else { return };
        let now_us = ctx.now.monotonic_us;
        for (token, position) in log.sent_adds() {
            let publishes = &mut self.recent(now_us).publishes;
            let Ok(index) = publishes.binary_search_by_key(&token, |open| open.token) else { continue };
            let open = &mut publishes[index];
            let Some(ensemble) = log.ensemble(position.ledger).filter(|_| open.was_queued) else { continue };
            open.was_queued = false;
            open.subject.key = key_of(position);
            let subject = open.subject.clone();
            ctx.traces.watch(&subject);
            self.remember(subject, ensemble.ensemble().iter().max().copied(), now_us);
        }
    }

    /// Whether [`Self::on_answers`] has anything to do. `oldest_us` is when the oldest unanswered publish came.
    #[inline]
    pub(super) fn wants_answers(&self, oldest_us: Option<u64>, ctx: &ShardContext<'_>) -> bool {
        self.recent.is_some() || self.is_overdue(oldest_us, ctx)
    }

    #[inline]
    fn is_overdue(&self, since_us: Option<u64>, ctx: &ShardContext<'_>) -> bool {
        since_us.is_some_and(|since_us| ctx.traces.is_slow(ctx.now.monotonic_us.saturating_sub(since_us)))
            && self.topic.is_some()
    }

    /// Notes the answers of one bookie, before the log gets them.
    pub(super) fn on_answers(
        &mut self,
        answers: &[AddDone],
        oldest_us: Option<u64>,
        log: &TopicLog,
        ctx: &mut ShardContext<'_>,
    ) {
        let (Some(log), now_us) = (log.managed(), ctx.now.monotonic_us) else { return };
        if self.is_overdue(oldest_us, ctx) {
            // A replacement bookie is not to blame for the time before it got the entry.
            let bookie = answers.iter().find_map(|done| {
                let ensemble = log.ensemble(done.ledger)?;
                ((done.slot.0 as usize) < ensemble.ensemble().len()).then(|| ensemble.bookie(done.slot))
            });
            self.recent(now_us).late_answer = bookie.map(|bookie| (now_us, ctx.traces.name(&bookie.0)));
        }
        let Some(recent) = &mut self.recent else { return };
        for done in answers.iter().filter(|done| done.is_final()) {
            let position = Position { ledger: done.ledger, entry: done.entry };
            let Some(entry) = recent.entry(key_of(position)) else { continue };
            let Some((ensemble, newest_slot)) = log.ensemble(done.ledger).zip(entry.newest_slot) else { continue };
            entry.answers = entry.answers.saturating_add(1);
            let start_us = if done.slot > newest_slot { now_us } else { entry.sent_us };
            let step = Step::BookieAdd {
                bookie: ctx.traces.name(&ensemble.bookie(done.slot).0),
                rank: entry.answers,
                is_after_quorum: position <= log.last_confirmed(),
                failure: done.result.as_ref().err().map(|error| Failure::new("BookieError", ErrorChain(error))),
            };
            let is_notable = done.result.is_err() || ctx.traces.is_slow(now_us.saturating_sub(start_us));
            let subject = Subject { is_notable, ..entry.subject.clone() };
            ctx.traces.push(Record { subject, start_us, end_us: now_us, step });
        }
    }

    /// Whether the result of a publish is for [`Self::published`], even if it is a success.
    #[inline]
    pub(super) fn wants_result(&self, token: u64, since_us: u64, ctx: &ShardContext<'_>) -> bool {
        self.recent.as_ref().and_then(|recent| recent.publishes.front()).is_some_and(|open| open.token == token)
            || self.is_overdue(Some(since_us), ctx)
    }

    /// Records a publish that was sampled, was slow or has failed.
    #[inline(never)]
    pub(super) fn published(
        &mut self,
        publish: AnsweredPublish<'_>,
        result: Result<Position, &AddError>,
        ctx: &mut ShardContext<'_>,
    ) {
        let (token, since_us, now_us) = (publish.token, publish.since_us, ctx.now.monotonic_us);
        let open = self.recent.as_mut().and_then(|recent| recent.publishes.pop_front_if(|open| open.token == token));
        let was_sampled = open.is_some();
        if !was_sampled && (self.topic.is_none() || !ctx.traces.admit_notable(now_us)) {
            return;
        }
        let (was_queued, mut subject, details) = match open {
            Some(open) => (open.was_queued, open.subject, open.details),
            None => {
                let was_queued = Some(token) <= self.recent(now_us).last_queued;
                (was_queued, self.subject(key_of(Position::EARLIEST)), EntryDetails::default())
            }
        };
        let took_us = now_us.saturating_sub(since_us);
        subject.is_notable = result.is_err() || ctx.traces.is_slow(took_us);
        match result {
            Ok(position) if subject.key == key_of(position) && !subject.is_notable => {}
            Ok(position) => {
                // The entry was not sampled, had no id then, or was repeated in another ledger.
                if was_sampled && !was_queued {
                    ctx.traces.unwatch(subject.key);
                }
                subject.key = key_of(position);
                self.remember(subject.clone(), None, now_us);
            }
            Err(_) if was_sampled && !was_queued => ctx.traces.unwatch(subject.key),
            Err(_) => subject.key = key_without_entry(ctx),
        }
        // The answer that has just completed the quorum is the one that the publish was waiting for.
        if let Some((at_us, bookie)) = &self.recent(now_us).late_answer
            && (*at_us == now_us && result.is_ok() && !was_sampled && !was_queued)
        {
            let step = Step::BookieAdd { bookie: bookie.clone(), rank: 0, is_after_quorum: false, failure: None };
            ctx.traces.push(Record { subject: subject.clone(), start_us: since_us, end_us: now_us, step });
        }
        let failure = result.err().map(|error| {
            let kind = if matches!(error, AddError::Terminated) { "TopicTerminatedError" } else { "PersistenceError" };
            Failure::new(kind, ErrorChain(error))
        });
        ctx.traces.push(publish.record(subject, details, (!was_queued).then_some(narrow(took_us)), failure));
    }

    /// Records a publish that the topic refuses.
    #[cold]
    pub(super) fn refused(&self, publish: AnsweredPublish<'_>, block: &Bytes, why: &str, ctx: &mut ShardContext<'_>) {
        if self.topic.is_some() && ctx.traces.admit_notable(ctx.now.monotonic_us) {
            let (parent, details) = EntryDetails::read(block);
            let subject = Subject { parent, is_notable: true, ..self.subject(key_without_entry(ctx)) };
            ctx.traces.push(publish.record(subject, details, None, Some(Failure::new("NotAllowedError", why))));
        }
    }

    /// Decides whether to trace the sending of an entry to a consumer, a reader or another cluster.
    #[inline]
    pub(super) fn select(&mut self, entry: &Entry, ctx: &ShardContext<'_>) -> Option<Subject> {
        self.topic.as_ref()?;
        let key = key_of(entry.position);
        if entry.position <= self.forgotten_through {
            let threshold = ctx.traces.sample(&mut self.class, Some(key), ctx.now.monotonic_us)?;
            return Some(self.select_forgotten(entry, threshold, ctx));
        }
        let traced = self.recent.as_mut()?.entry(key).filter(|traced| traced.deliveries < MAX_DELIVERIES)?;
        traced.deliveries += 1;
        Some(traced.subject.clone())
    }

    #[inline(never)]
    fn select_forgotten(&mut self, entry: &Entry, threshold: Threshold, ctx: &ShardContext<'_>) -> Subject {
        self.recent(ctx.now.monotonic_us);
        let (parent, _) = EntryDetails::read(&entry.payload());
        Subject { parent, threshold: Some(threshold), ..self.subject(key_of(entry.position)) }
    }

    /// Records that a subscription has just sent a selected entry.
    #[inline(never)]
    pub(super) fn dispatched(&self, subject: Subject, subscription: &mut Subscription, ctx: &mut ShardContext<'_>) {
        let position = Position::new(subject.key.ledger, subject.key.entry);
        let Some((consumer, redelivery_count)) = subscription.receiver_of(position) else { return };
        let (subscription_name, sent_us) = (subscription.name.clone(), ctx.now.monotonic_us);
        let delivery = Delivery { subscription: subscription_name, consumer: consumer.name.clone(), sent_us };
        let step = Step::Dispatch {
            delivery: Some(delivery.clone()),
            subscription_type: subscription.sub_type().map_or("None", |sub_type| sub_type.name()),
            permits_left: i32::try_from(consumer.permits()).unwrap_or(i32::MAX),
            redelivery_count,
            was_read: self.read_since_us.is_some(),
        };
        let traced = TracedDelivery { subject: subject.clone(), delivery, holder: Some(consumer.key) };
        subscription.traced.get_or_insert_default().insert(traced);
        self.record_dispatch(subject, step, ctx);
    }

    /// Records that a selected entry is in the answer to a read by offset.
    pub(super) fn fetched(&self, subject: Subject, ctx: &mut ShardContext<'_>) {
        let was_read = self.read_since_us.is_some();
        let step = Step::Dispatch {
            delivery: None,
            subscription_type: "Offset",
            permits_left: 0,
            redelivery_count: 0,
            was_read,
        };
        self.record_dispatch(subject, step, ctx);
    }

    fn record_dispatch(&self, subject: Subject, step: Step, ctx: &mut ShardContext<'_>) {
        let start_us = self.read_since_us.map_or(ctx.now.monotonic_us, NonZeroU64::get);
        ctx.traces.push(Record { subject, start_us, end_us: UNTIL_FLUSH, step });
    }

    /// Records the acknowledgement of a whole entry, or of all entries up to one.
    #[inline]
    pub(super) fn acked(&mut self, subscription: &mut Subscription, ack: TracedAck, ctx: &mut ShardContext<'_>) {
        if let Some(deliveries) = subscription.traced.as_mut().filter(|deliveries| deliveries.begin_by(ack.position)) {
            self.record_acks(deliveries, ack, ctx);
        }
    }

    #[inline(never)]
    fn record_acks(&mut self, deliveries: &mut TracedDeliveries, ack: TracedAck, ctx: &mut ShardContext<'_>) {
        let (key, now_us) = (key_of(ack.position), ctx.now.monotonic_us);
        let end = deliveries.0.partition_point(|traced| traced.subject.key <= key);
        let is_traced = deliveries.0[end - 1].subject.key == key;
        let start = if ack.is_cumulative { 0 } else { end - usize::from(is_traced) };
        for TracedDelivery { subject, delivery, .. } in deliveries.0.drain(start..end) {
            let acknowledgement = Acknowledgement {
                is_cumulative: ack.is_cumulative,
                has_receipt: ack.token.is_some(),
                after_ms: narrow(now_us.saturating_sub(delivery.sent_us) / 1000),
                transaction: ack.transaction.map(Box::new),
                failure: None,
            };
            let step = Step::Ack { delivery, acknowledgement };
            let record = Record { subject, start_us: now_us, end_us: UNTIL_FLUSH, step };
            match (ack.token, &mut self.recent(now_us).acks) {
                (Some(token), waiting) if waiting.len() < MAX_ENTRIES => waiting.push((token, record)),
                (Some(_), _) => {}
                (None, _) => ctx.traces.push(record),
            }
        }
    }

    /// Completes the acknowledgements whose receipt is being sent.
    #[inline]
    pub(super) fn ack_stored(&mut self, token: u64, error: Option<&str>, ctx: &mut ShardContext<'_>) {
        let Some(recent) = self.recent.as_mut().filter(|recent| !recent.acks.is_empty()) else { return };
        for (_, mut record) in recent.acks.extract_if(.., |(waiting, _)| *waiting == token) {
            if let (Step::Ack { acknowledgement, .. }, Some(error)) = (&mut record.step, error) {
                acknowledgement.failure = Some(Failure::new("PersistenceError", error));
                record.subject.is_notable = true;
            }
            ctx.traces.push(record);
        }
    }

    fn subject(&self, key: EntryKey) -> Subject {
        Subject { key, topic: self.topic.clone(), parent: None, threshold: None, is_notable: false }
    }

    fn recent(&mut self, now_us: u64) -> &mut Recent {
        let recent = self.recent.get_or_insert_default();
        recent.used_us = now_us;
        recent
    }

    fn remember(&mut self, subject: Subject, newest_slot: Option<EnsembleSlotId>, now_us: u64) {
        self.recent(now_us).insert(TracedEntry { subject, sent_us: now_us, newest_slot, answers: 0, deliveries: 0 });
        self.forget(now_us);
    }

    /// Forgets the entries that are too old or too many.
    fn forget(&mut self, now_us: u64) {
        let Some(recent) = &mut self.recent else { return };
        while let Some(first) = recent.entries.front()
            && (recent.entries.len() >= MAX_ENTRIES || first.sent_us + KEPT_US <= now_us)
        {
            let EntryKey { ledger, entry } = first.subject.key;
            self.forgotten_through = self.forgotten_through.max(Position::new(ledger, entry));
            recent.entries.pop_front();
        }
    }

    /// Frees the tracing state that is too old to be of use.
    pub(super) fn tick(&mut self, consuming: &mut Consuming, now_us: u64) {
        self.forget(now_us);
        if self.recent.take_if(|recent| recent.used_us + KEPT_US <= now_us && recent.publishes.is_empty()).is_some() {
            consuming.subscriptions.values_mut().for_each(|subscription| subscription.traced = None);
        }
    }
}

/// An id for the trace of a publish that has no entry. It is the time in microseconds, with a counter as its end.
fn key_without_entry(ctx: &mut ShardContext<'_>) -> EntryKey {
    EntryKey { ledger: -1, entry: (ctx.now.unix_ms * 1000 + ctx.key() % 1000).cast_signed() }
}

impl Recent {
    /// Entries are mostly asked for in order, so most calls end at the gap that the previous one has found.
    #[inline]
    fn entry(&mut self, key: EntryKey) -> Option<&mut TracedEntry> {
        if self.gap.is_some_and(|(after, before)| after < key && key < before) { None } else { self.search(key) }
    }

    #[inline(never)]
    fn search(&mut self, key: EntryKey) -> Option<&mut TracedEntry> {
        let next = self.index_after(key);
        let key_at = |index: Option<usize>, bound: i64| {
            let entry = index.and_then(|index| self.entries.get(index));
            entry.map_or(EntryKey { ledger: bound, entry: bound }, |entry| entry.subject.key)
        };
        self.gap = Some((key_at(next.checked_sub(1), i64::MIN), key_at(Some(next), i64::MAX)));
        self.entries.get_mut(next.checked_sub(1)?).filter(|entry| entry.subject.key == key)
    }

    /// The index of the first entry after `key`. That is usually near the end, so the search begins there.
    fn index_after(&self, key: EntryKey) -> usize {
        const NEAR_END: usize = 32;
        let is_up_to = |entry: &TracedEntry| entry.subject.key <= key;
        match self.entries.iter().rev().take(NEAR_END).position(is_up_to) {
            Some(later) => self.entries.len() - later,
            None => self.entries.partition_point(is_up_to),
        }
    }

    /// Adds an entry, or updates its subject.
    fn insert(&mut self, new: TracedEntry) {
        let next = self.index_after(new.subject.key);
        match next.checked_sub(1).map(|index| &mut self.entries[index]) {
            Some(known) if known.subject.key == new.subject.key => known.subject = new.subject,
            _ => self.entries.insert(next, new),
        }
        self.gap = None;
    }
}

impl AnsweredPublish<'_> {
    fn record(
        &self,
        subject: Subject,
        details: EntryDetails,
        append_us: Option<u32>,
        failure: Option<Box<Failure>>,
    ) -> Record {
        let (producer, sequence_id, messages) = (self.producer.cloned(), self.sequence_id, self.messages);
        let bytes = narrow(self.bytes as u64);
        let step = Step::Publish { producer, sequence_id, messages, bytes, details, append_us, failure };
        Record { subject, start_us: self.since_us, end_us: UNTIL_FLUSH, step }
    }
}

impl TracedDeliveries {
    /// Whether the first delivery is at or before this position.
    #[inline]
    fn begin_by(&self, position: Position) -> bool {
        self.0.front().is_some_and(|first| first.subject.key <= key_of(position))
    }

    /// A delivery replaces an earlier one of the same entry.
    fn insert(&mut self, traced: TracedDelivery) {
        if self.0.len() == MAX_UNANSWERED {
            self.0.pop_front();
        }
        match self.0.binary_search_by_key(&traced.subject.key, |other| other.subject.key) {
            Ok(at) => self.0[at] = traced,
            Err(at) => self.0.insert(at, traced),
        }
    }
}

/// Records that entries are taken back from a consumer, or from all: those in `positions`, or all that it holds.
pub(super) fn taken_back(
    subscription: &mut Subscription,
    consumer: Option<u64>,
    positions: Option<&[Position]>,
    cause: &'static str,
    ctx: &mut ShardContext<'_>,
) {
    // Other subscriptions send everything again, whatever is asked for.
    let positions = positions.filter(|_| subscription.is_shared());
    let Some(deliveries) = &mut subscription.traced else { return };
    let mut take_back = |traced: &mut TracedDelivery| {
        if traced.holder.take_if(|holder| consumer.is_none_or(|consumer| consumer == *holder)).is_some() {
            let (subject, step) =
                (traced.subject.clone(), Step::Redeliver { delivery: traced.delivery.clone(), cause });
            ctx.traces.push(Record { subject, start_us: ctx.now.monotonic_us, end_us: ctx.now.monotonic_us, step });
        }
    };
    let Some(positions) = positions else { return deliveries.0.iter_mut().for_each(take_back) };
    for position in positions {
        if let Ok(at) = deliveries.0.binary_search_by_key(&key_of(*position), |traced| traced.subject.key) {
            take_back(&mut deliveries.0[at]);
        }
    }
}

impl TracedCopies {
    pub(super) fn sent(&mut self, subject: Subject, now_us: u64) {
        if self.0.len() < MAX_UNANSWERED && self.0.back().is_none_or(|(last, _)| last.key < subject.key) {
            self.0.push_back((subject, now_us));
        }
    }

    /// Records the entries up to `position`, which `cluster` has stored.
    pub(super) fn stored(&mut self, position: Position, cluster: &str, ctx: &mut ShardContext<'_>) {
        while let Some((subject, start_us)) = self.0.pop_front_if(|(subject, _)| subject.key <= key_of(position)) {
            let step = Step::Replicate { cluster: ctx.traces.name(cluster) };
            ctx.traces.push(Record { subject, start_us, end_us: ctx.now.monotonic_us, step });
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn exactly_the_remembered_entries_are_found(steps in prop::collection::vec((any::<bool>(), 0..2i64, 0..60i64), 0..300)) {
            let (mut recent, mut expected) = (Recent::default(), BTreeSet::new());
            for (is_insert, ledger, entry) in steps {
                let key = EntryKey { ledger, entry };
                if is_insert {
                    let subject = Subject { key, topic: None, parent: None, threshold: None, is_notable: false };
                    recent.insert(TracedEntry { subject, sent_us: 0, newest_slot: None, answers: 0, deliveries: 0 });
                    expected.insert(key);
                }
                for key in [key, EntryKey { ledger, entry: entry + 1 }] {
                    prop_assert_eq!(recent.entry(key).map(|found| found.subject.key), expected.get(&key).copied());
                }
            }
            prop_assert_eq!(recent.entries.len(), expected.len());
        }
    }
}
