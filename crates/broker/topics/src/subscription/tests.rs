//! Scripted tests of the subscription state machine, and the fixture that the submodules share.

mod by_key;
mod many_consumers;
mod mixed;
mod postponed;
mod takeover;

use std::cell::Cell;
use std::fmt::Write as _;

use managed_ledger::CursorId;

use super::*;
use crate::consuming::{HashRange, KeySharedMode};
use crate::outbound::{OutboundBudget, Outbox, Outgoing};

thread_local! {
    /// How often a consumer was checked for whether it can take a message.
    pub(super) static CONSUMER_CHECKS: Cell<usize> = const { Cell::new(0) };
}

/// Runs a script against a subscription whose entries hold one message each.
///
/// A step that begins with a number is an action of that consumer. Entries are counted from 0. `dispatch` goes on until
/// no consumer can take more, and completes a read that has begun. The output is ordered by consumer.
struct Fixture {
    subscription: Subscription,
    out: Outboxes,
    outboxes: Vec<Arc<Outbox>>,
    /// The key hash of each entry.
    entries: Vec<u32>,
    chunks: BTreeMap<i64, Chunk>,
    sub_type: SubscriptionType,
    keys: KeySharedPolicy,
    /// The read in flight, and the entries it will return.
    waiting: Option<(ReadRequest, std::ops::Range<i64>)>,
    acked: Vec<i64>,
    now_ms: u64,
}

/// For this topic, Failover chooses "b" among "a" and "b", and among "a", "b" and "c" (see the table in `failover.rs`).
const TOPIC: &str = "persistent://public/default/t";

fn limits() -> DispatchLimits {
    DispatchLimits {
        is_precise: false,
        read_entries: 100,
        round_robin_entries: 2,
        unacked_per_consumer: 1000,
        unacked_per_subscription: 1000,
        max_consumers: 3,
        failover_delay_ms: 0,
        failover_by_hash: false,
        ring_points: None,
        look_ahead_per_consumer: 2000,
        look_ahead_per_subscription: 20_000,
        has_mixed_batches: false,
        delays: None,
    }
}

impl Fixture {
    fn new(sub_type: SubscriptionType, limits: DispatchLimits) -> Self {
        let budget = Arc::new(OutboundBudget::new(1 << 20, Arc::from([])));
        let outboxes = (0..4).map(|id| Arc::new(Outbox::new(id, budget.clone()))).collect();
        let subscription = Subscription::new(1, -1, "s".into(), CursorId(0), 0, true, limits);
        Self {
            subscription,
            out: Outboxes::new(0, budget),
            outboxes,
            entries: Vec::new(),
            chunks: BTreeMap::new(),
            sub_type,
            keys: KeySharedPolicy::default(),
            waiting: None,
            acked: Vec::new(),
            now_ms: 0,
        }
    }

    fn run_step(&mut self, step: &str) {
        let words = Vec::from_iter(step.split(' '));
        let number = |text: &str| text.parse::<i64>().unwrap();
        match words[..] {
            [id, "joins"] | [id, "joins", "with", "priority", _] => {
                let priority = words.get(4).copied().unwrap_or("0");
                let key = number(id) as u64;
                let slot = self.out.register(&self.outboxes[key as usize % 4]);
                let name = ["", "a", "b", "c"][key as usize % 4];
                let consumer = Consumer::new(key, key, slot, name.into(), number(priority) as i32);
                let first = (key as i32 - 1) * 20_000;
                let ranges = match self.keys.mode {
                    KeySharedMode::AutoSplit => Vec::new(),
                    KeySharedMode::Buckets => {
                        (0..4).map(|index| HashRange { first: index << 14, last: (index << 14) + 16_383 }).collect()
                    }
                    KeySharedMode::Sticky => vec![HashRange { first, last: first + 19_999 }],
                };
                let key_shared = &KeySharedPolicy { ranges, ..self.keys.clone() };
                self.subscription.check_join(self.sub_type, key_shared).unwrap();
                let join = Join { sub_type: self.sub_type, key_shared, topic: TOPIC, now_ms: self.now_ms };
                self.subscription.join(join, consumer, &mut self.out);
            }
            [id, "leaves"] => drop(self.subscription.leave(number(id) as u64, TOPIC, self.now_ms, &mut self.out)),
            ["at", ms, "ms"] => {
                self.now_ms = number(ms) as u64;
                self.subscription.on_timer(self.now_ms, &mut self.out);
            }
            [id, "permits", permits] => {
                self.subscription.flow(number(id) as u64, number(permits) as u32, 0);
            }
            ["publish"] => self.entries.push(0),
            ["publish", "key", "k"] => self.entries.push(100),
            ["publish", "key", "l"] => self.entries.push(20_000),
            ["publish", "key", "m"] => self.entries.push(40_000),
            ["publish", "key", "n"] => self.entries.push(59_000),
            ["publish", "all", "keys"] => self.entries.push(mixed::MIXED),
            ["publish", "a", "mix", "with", "k"] => self.entries.push(mixed::WITH_K),
            ["publish", "a", "mix", "with", "m"] => self.entries.push(mixed::WITH_M),
            ["publish", uuid, "chunk", index, "of", count] => {
                let chunk = Chunk::new(uuid, number(index) as i32, number(count) as i32);
                self.chunks.insert(self.entries.len() as i64, chunk);
                self.entries.push(0);
            }
            [id, "acks", entry] => {
                self.acked.push(number(entry));
                self.subscription.acked(number(id) as u64, Position::new(1, number(entry)), 0, 0);
            }
            [id, "nacks", entry] => {
                let positions = (entry != "all").then(|| [Position::new(1, number(entry))]);
                self.subscription.redeliver(number(id) as u64, positions.as_ref().map(|one| &one[..]), None);
            }
            ["dispatch"] => self.dispatch(),
            ["begin", "a", "read"] => {
                if self.waiting.is_none()
                    && let Some(request) = self.subscription.next_read(&mut self.out)
                    && let Some(entries) = self.read(request)
                {
                    self.subscription.reading = Some((request.from, request.kind));
                    self.waiting = Some((request, entries));
                }
            }
            _ => panic!("unknown step `{step}`"),
        }
    }

    /// The entries that a read returns; `None` at the end of the log.
    fn read(&self, request: ReadRequest) -> Option<std::ops::Range<i64>> {
        let end = self.entries.len() as i64;
        let mut first = request.from.entry.0.max(0);
        // The managed ledger starts at the first unacknowledged entry.
        while request.kind == ReadKind::Next && self.acked.contains(&first) {
            first += 1;
        }
        (first < end).then_some(first..end.min(first + request.entries as i64))
    }

    /// Delivers entries. Returns false if no consumer could take one.
    fn deliver(&mut self, kind: ReadKind, entries: std::ops::Range<i64>) -> bool {
        self.subscription.begin_batch();
        for entry in entries {
            let position = Position::new(1, entry);
            if !self.subscription.wants(kind, position) {
                continue;
            }
            if self.acked.contains(&entry) {
                self.subscription.skip(kind, position);
                continue;
            }
            let key_hash = self.entries[entry as usize];
            let chunk = self.chunks.get(&entry).copied();
            let payload = mixed::payload(key_hash);
            let (ack_set, deliver_at_ms) = (None, None);
            let entry = Deliverable {
                position,
                first_index: None,
                payload,
                messages: 1,
                ack_set,
                key_hash,
                chunk,
                deliver_at_ms,
            };
            if !self.subscription.deliver(kind, entry, managed_ledger::Now::default(), &mut self.out) {
                return false;
            }
        }
        true
    }

    fn dispatch(&mut self) {
        if let Some((request, entries)) = self.waiting.take()
            && self.subscription.reading == Some((request.from, request.kind))
        {
            self.subscription.reading = None;
            self.deliver(request.kind, entries);
        }
        while let Some(request) = self.subscription.next_read(&mut self.out) {
            let Some(entries) = self.read(request) else { return };
            if !self.deliver(request.kind, entries) {
                return;
            }
        }
    }

    /// Takes what each outbox has received since the last call.
    fn taken(&mut self) -> Vec<(u64, Outgoing)> {
        self.out.flush();
        let mut taken = Vec::new();
        for (id, outbox) in (0..).zip(&self.outboxes) {
            let mut items = Vec::new();
            outbox.take(&mut items);
            outbox.written(items.iter().map(Outgoing::weight).sum());
            taken.extend(items.into_iter().map(|item| (id, item)));
        }
        taken
    }

    fn output(mut self) -> String {
        let mut seen = String::new();
        for (id, item) in self.taken() {
            match item {
                Outgoing::Message(message) => {
                    write!(seen, "{id} gets {}", message.position.entry).unwrap();
                    match message.redeliveries.to_wire() {
                        0 => seen.push_str(", "),
                        count => write!(seen, " (redelivery {count}), ").unwrap(),
                    }
                }
                Outgoing::ActiveConsumerChange { consumer_id, is_active } => {
                    assert_eq!(consumer_id, id);
                    write!(seen, "{id} is {}, ", if is_active { "active" } else { "inactive" }).unwrap();
                }
                other => panic!("{other:?} is not for consumers of a subscription"),
            }
        }
        seen.trim_end_matches(", ").to_owned()
    }
}

fn check_with(sub_type: SubscriptionType, limits: DispatchLimits, input: &str, expected: &str) {
    let mut fixture = Fixture::new(sub_type, limits);
    input.split_terminator(", ").for_each(|step| fixture.run_step(step));
    assert_eq!(fixture.output(), expected, "{input}");
}

fn shared(input: &str, expected: &str) {
    check_with(SubscriptionType::Shared, limits(), input, expected);
}

fn failover(input: &str, expected: &str) {
    check_with(SubscriptionType::Failover, limits(), input, expected);
}

fn exclusive(input: &str, expected: &str) {
    check_with(SubscriptionType::Exclusive, limits(), input, expected);
}

#[test]
fn nothing_is_sent_without_permits() {
    exclusive("1 joins, publish, publish, dispatch", "");
    exclusive("1 joins, 1 permits 1, publish, publish, dispatch", "1 gets 0");
    exclusive("1 joins, 1 permits 1, publish, publish, dispatch, 1 permits 5, dispatch", "1 gets 0, 1 gets 1");
    shared("1 joins, 2 joins, 2 permits 1, publish, publish, publish, dispatch", "2 gets 0");
}

#[test]
fn consumers_take_turns() {
    // Entries published one by one alternate between the consumers.
    shared(
        "1 joins, 2 joins, 1 permits 9, 2 permits 9, publish, dispatch, publish, dispatch, publish, \
         dispatch, publish, dispatch",
        "1 gets 1, 1 gets 3, 2 gets 0, 2 gets 2",
    );
    // Two at a time when there is a backlog, and the one with permits gets the rest.
    shared(
        "1 joins, 2 joins, 1 permits 9, 2 permits 3, publish, publish, publish, publish, publish, publish, \
         dispatch",
        "1 gets 2, 1 gets 3, 1 gets 5, 2 gets 0, 2 gets 1, 2 gets 4",
    );
    shared(
        "1 joins, 2 joins, 1 permits 9, 2 permits 1, publish, publish, publish, publish, dispatch",
        "1 gets 1, 1 gets 2, 1 gets 3, 2 gets 0",
    );
}

#[test]
fn redelivering_one_chunk_redelivers_its_whole_message() {
    let sent = "1 joins, 1 permits 20, publish x chunk 0 of 4, publish y chunk 0 of 2, publish x chunk 1 of 4, \
         publish, publish x chunk 2 of 4, publish y chunk 1 of 2, publish x chunk 3 of 4, dispatch";
    let first = "1 gets 0, 1 gets 1, 1 gets 2, 1 gets 3, 1 gets 4, 1 gets 5, 1 gets 6";
    shared(
        &format!("{sent}, 1 nacks 6, dispatch"),
        &format!(
            "{first}, 1 gets 0 (redelivery 1), 1 gets 2 (redelivery 1), 1 gets 4 (redelivery 1), \
         1 gets 6 (redelivery 1)"
        ),
    );
    shared(
        &format!("{sent}, 1 nacks 1, dispatch, 1 nacks 5, dispatch"),
        &format!(
            "{first}, 1 gets 1 (redelivery 1), 1 gets 5 (redelivery 1), 1 gets 1 (redelivery 2), \
         1 gets 5 (redelivery 2)"
        ),
    );
    shared(&format!("{sent}, 1 nacks 3, dispatch"), &format!("{first}, 1 gets 3 (redelivery 1)"));
    shared(
        &format!("{sent}, 1 acks 0, 1 nacks 6, dispatch"),
        &format!("{first}, 1 gets 2 (redelivery 1), 1 gets 4 (redelivery 1), 1 gets 6 (redelivery 1)"),
    );
}

#[test]
fn a_chunked_message_goes_to_one_consumer() {
    shared(
        "1 joins, 2 joins, 1 permits 9, 2 permits 9, publish x chunk 0 of 3, dispatch, \
         publish y chunk 0 of 3, dispatch, publish x chunk 1 of 3, dispatch, publish y chunk 1 of 3, \
         dispatch, publish x chunk 2 of 3, dispatch, publish y chunk 2 of 3, dispatch",
        "1 gets 1, 1 gets 3, 1 gets 5, 2 gets 0, 2 gets 2, 2 gets 4",
    );
    // After the last chunk, another message with the same uuid starts afresh.
    shared(
        "1 joins, 2 joins, 1 permits 9, 2 permits 9, publish x chunk 0 of 2, dispatch, \
         publish x chunk 1 of 2, dispatch, publish, dispatch, publish x chunk 0 of 2, dispatch, \
         publish x chunk 1 of 2, dispatch",
        "1 gets 3, 1 gets 4, 2 gets 0, 2 gets 1, 2 gets 2",
    );
    // Later chunks wait for the consumer that has the first one, unless it leaves.
    shared(
        "1 joins, 2 joins, 1 permits 9, 2 permits 1, publish x chunk 0 of 2, dispatch, \
         publish x chunk 1 of 2, dispatch",
        "2 gets 0",
    );
    shared(
        "1 joins, 2 joins, 1 permits 9, 2 permits 1, publish x chunk 0 of 2, dispatch, \
         publish x chunk 1 of 2, dispatch, 2 permits 1, dispatch",
        "2 gets 0, 2 gets 1",
    );
    shared(
        "1 joins, 2 joins, 1 permits 9, 2 permits 1, publish x chunk 0 of 2, dispatch, \
         publish x chunk 1 of 2, dispatch, 2 leaves, dispatch",
        "1 gets 0, 1 gets 1, 2 gets 0",
    );
    // The first chunk was acknowledged earlier; the client handles the remaining ones.
    shared("1 joins, 1 permits 9, publish x chunk 1 of 3, publish x chunk 2 of 3, dispatch", "1 gets 0, 1 gets 1");
}

#[test]
fn a_consumer_that_stops_between_chunks_holds_up_no_other() {
    let stopped = "1 joins, 2 joins, 1 permits 9, 2 permits 1, publish x chunk 0 of 3, dispatch, \
         publish x chunk 1 of 3, publish, dispatch";
    shared(stopped, "1 gets 2, 2 gets 0");
    shared(
        &format!("{stopped}, publish x chunk 2 of 3, dispatch, 2 permits 1, dispatch, 2 permits 1, dispatch"),
        "1 gets 2, 2 gets 0, 2 gets 1, 2 gets 3",
    );
    shared(
        &format!("{stopped}, publish x chunk 2 of 3, dispatch, 2 leaves, dispatch"),
        "1 gets 2, 1 gets 0, 1 gets 1, 1 gets 3, 2 gets 0",
    );
}

#[test]
fn an_incomplete_message_moves_with_its_key() {
    let check = |input, expected| check_with(SubscriptionType::KeyShared, limits(), input, expected);
    check(
        "1 joins, 1 permits 9, publish x chunk 0 of 2, dispatch, 2 joins, 2 permits 9, \
         publish x chunk 1 of 2, publish, dispatch",
        "1 gets 0, 2 gets 0, 2 gets 1, 2 gets 2",
    );
    // A complete message stays, and its key waits for the acknowledgement.
    check(
        "1 joins, 1 permits 9, publish x chunk 0 of 2, publish x chunk 1 of 2, publish y chunk 0 of 2, \
         dispatch, 2 joins, 2 permits 9, publish y chunk 1 of 2, dispatch",
        "1 gets 0, 1 gets 1, 1 gets 2",
    );
    check(
        "1 joins, 1 permits 9, publish x chunk 0 of 2, publish x chunk 1 of 2, publish y chunk 0 of 2, \
         dispatch, 2 joins, 2 permits 9, publish y chunk 1 of 2, dispatch, 1 acks 0, 1 acks 1, dispatch",
        "1 gets 0, 1 gets 1, 1 gets 2, 2 gets 2, 2 gets 3",
    );
}

#[test]
fn a_read_in_flight_does_not_overtake_earlier_chunks() {
    shared(
        "1 joins, 2 joins, 1 permits 9, 2 permits 9, publish x chunk 0 of 2, dispatch, \
         publish x chunk 1 of 2, begin a read, 2 leaves, dispatch",
        "1 gets 0, 1 gets 1, 2 gets 0",
    );
    shared(
        "1 joins, 2 joins, 1 permits 9, 2 permits 1, publish x chunk 0 of 3, dispatch, \
         publish x chunk 1 of 3, dispatch, publish x chunk 2 of 3, begin a read, 2 permits 9, dispatch",
        "2 gets 0, 2 gets 1, 2 gets 2",
    );
}

#[test]
fn a_chunked_message_counts_as_one_unacknowledged_message() {
    let of_consumer = DispatchLimits { unacked_per_consumer: 2, ..limits() };
    for limits in [of_consumer, DispatchLimits { unacked_per_subscription: 2, ..limits() }] {
        for sub_type in [SubscriptionType::Shared, SubscriptionType::KeyShared] {
            check_with(
                sub_type,
                limits,
                "1 joins, 1 permits 9, publish x chunk 0 of 3, publish x chunk 1 of 3, publish x chunk 2 of 3, \
                 publish, publish, dispatch",
                "1 gets 0, 1 gets 1, 1 gets 2, 1 gets 3",
            );
            check_with(
                sub_type,
                limits,
                "1 joins, 1 permits 9, publish x chunk 0 of 3, publish x chunk 1 of 3, publish, publish, \
                 publish x chunk 2 of 3, dispatch, 1 acks 2, dispatch",
                "1 gets 0, 1 gets 1, 1 gets 2, 1 gets 3, 1 gets 4",
            );
        }
    }
}

#[test]
fn lower_priorities_get_what_higher_ones_cannot_take() {
    shared(
        "1 joins with priority 1, 2 joins, 1 permits 9, 2 permits 2, publish, publish, publish, dispatch",
        "1 gets 2, 2 gets 0, 2 gets 1",
    );
    shared(
        "1 joins with priority 1, 2 joins with priority 1, 3 joins, 1 permits 9, 2 permits 9, 3 permits 1, \
         publish, publish, publish, publish, publish, dispatch",
        "1 gets 1, 1 gets 2, 2 gets 3, 2 gets 4, 3 gets 0",
    );
}

#[test]
fn redelivered_entries_come_first_and_are_counted() {
    shared(
        "1 joins, 1 permits 2, publish, publish, publish, dispatch, 1 nacks 0, 1 permits 9, dispatch",
        "1 gets 0, 1 gets 1, 1 gets 0 (redelivery 1), 1 gets 2",
    );
    shared(
        "1 joins, 1 permits 3, publish, publish, publish, dispatch, 1 nacks all, 1 permits 9, dispatch, \
         1 nacks 1, dispatch",
        "1 gets 0, 1 gets 1, 1 gets 2, 1 gets 0 (redelivery 1), 1 gets 1 (redelivery 1), \
         1 gets 2 (redelivery 1), 1 gets 1 (redelivery 2)",
    );
    shared(
        "1 joins, 1 permits 9, publish, publish, dispatch, 1 acks 0, 1 nacks all, dispatch",
        "1 gets 0, 1 gets 1, 1 gets 1 (redelivery 1)",
    );
    shared("1 joins, 1 permits 9, publish, publish, dispatch, 1 nacks 0, 1 acks 0, dispatch", "1 gets 0, 1 gets 1");
    exclusive(
        "1 joins, 1 permits 9, publish, publish, dispatch, 1 acks 0, 1 nacks all, dispatch",
        "1 gets 0, 1 gets 1, 1 gets 1",
    );
}

#[test]
fn messages_of_a_leaving_consumer_go_to_the_others() {
    shared(
        "1 joins, 2 joins, 1 permits 9, 2 permits 2, publish, publish, publish, dispatch, 2 leaves, dispatch",
        "1 gets 2, 1 gets 0, 1 gets 1, 2 gets 0, 2 gets 1",
    );
    // Leaving does not increment the redelivery count, but an earlier redelivery request does.
    shared(
        "1 joins, 2 joins, 2 permits 1, publish, dispatch, 2 nacks all, 2 permits 1, dispatch, 2 leaves, \
         1 permits 9, dispatch",
        "1 gets 0 (redelivery 1), 2 gets 0, 2 gets 0 (redelivery 1)",
    );
    // After the last consumer leaves, the next one starts at the first unacknowledged entry.
    shared(
        "1 joins, 1 permits 9, publish, publish, dispatch, 1 leaves, 2 joins, 2 permits 9, dispatch",
        "1 gets 0, 1 gets 1, 2 gets 0, 2 gets 1",
    );
    exclusive(
        "1 joins, 1 permits 9, publish, publish, dispatch, 1 acks 0, 1 leaves, 2 joins, 2 permits 9, dispatch",
        "1 gets 0, 1 gets 1, 2 gets 1",
    );
}

#[test]
fn too_many_unacked_messages_block_a_consumer_until_half_are_acknowledged() {
    let few = DispatchLimits { unacked_per_consumer: 4, ..limits() };
    let check = |input, expected| check_with(SubscriptionType::Shared, few, input, expected);
    check(
        "1 joins, 1 permits 99, publish, publish, publish, publish, publish, publish, dispatch",
        "1 gets 0, 1 gets 1, 1 gets 2, 1 gets 3",
    );
    check(
        "1 joins, 1 permits 99, publish, publish, publish, publish, publish, publish, dispatch, 1 acks 0, \
         dispatch",
        "1 gets 0, 1 gets 1, 1 gets 2, 1 gets 3",
    );
    check(
        "1 joins, 1 permits 99, publish, publish, publish, publish, publish, publish, dispatch, 1 acks 0, \
         1 acks 1, dispatch",
        "1 gets 0, 1 gets 1, 1 gets 2, 1 gets 3, 1 gets 4, 1 gets 5",
    );
    // Requesting redelivery of everything also unblocks the consumer.
    check(
        "1 joins, 1 permits 5, publish, publish, publish, publish, publish, publish, dispatch, 1 nacks all, \
         dispatch",
        "1 gets 0, 1 gets 1, 1 gets 2, 1 gets 3, 1 gets 0 (redelivery 1)",
    );
    let few = DispatchLimits { unacked_per_subscription: 4, ..limits() };
    let check = |input, expected| check_with(SubscriptionType::Shared, few, input, expected);
    check(
        "1 joins, 2 joins, 1 permits 99, 2 permits 99, publish, publish, publish, publish, publish, publish, \
         dispatch",
        "1 gets 2, 1 gets 3, 2 gets 0, 2 gets 1",
    );
    check(
        "1 joins, 2 joins, 1 permits 99, 2 permits 99, publish, publish, publish, publish, publish, publish, \
         dispatch, 1 acks 2, 2 acks 0, dispatch",
        "1 gets 2, 1 gets 3, 2 gets 0, 2 gets 1, 2 gets 4, 2 gets 5",
    );
}

#[test]
fn a_second_type_or_a_second_exclusive_consumer_is_refused() {
    let cases = [
        (SubscriptionType::Exclusive, SubscriptionType::Exclusive, BrokerErrorKind::ConsumerBusy),
        (SubscriptionType::Exclusive, SubscriptionType::Shared, BrokerErrorKind::ConsumerBusy),
        (SubscriptionType::Shared, SubscriptionType::Exclusive, BrokerErrorKind::ConsumerBusy),
        (SubscriptionType::Shared, SubscriptionType::Failover, BrokerErrorKind::ConsumerBusy),
        (SubscriptionType::Failover, SubscriptionType::Exclusive, BrokerErrorKind::ConsumerBusy),
        (SubscriptionType::Shared, SubscriptionType::KeyShared, BrokerErrorKind::ConsumerBusy),
    ];
    for (present, new, kind) in cases {
        let mut fixture = Fixture::new(present, limits());
        fixture.run_step("1 joins");
        assert_eq!(fixture.subscription.check_join(new, &fixture.keys).unwrap_err().kind, kind, "{present:?} {new:?}");
        // Without consumers, any type may join.
        fixture.run_step("1 leaves");
        fixture.subscription.check_join(new, &fixture.keys).unwrap();
    }
}

#[test]
fn one_consumer_of_a_failover_subscription_is_active_and_the_next_begins_where_it_was() {
    failover("1 joins, 1 permits 9, publish, publish, dispatch", "1 is active, 1 gets 0, 1 gets 1");
    // The second consumer takes over because of the topic name's hash, and the first returns when it leaves.
    failover(
        "1 joins, 1 permits 9, publish, publish, dispatch, 1 acks 0, 2 joins, 2 permits 9, publish, dispatch",
        "1 is active, 1 gets 0, 1 gets 1, 1 is inactive, 2 is active, 2 gets 1, 2 gets 2",
    );
    failover(
        "1 joins, 2 joins, 1 permits 9, 2 permits 9, publish, publish, dispatch, 2 acks 0, 2 leaves, dispatch",
        "1 is active, 1 is inactive, 1 is active, 1 gets 1, 2 is active, 2 gets 0, 2 gets 1",
    );
    // A consumer that is not chosen is only told that it is inactive.
    failover(
        "2 joins, 2 permits 9, publish, dispatch, 1 joins, 1 permits 9, publish, dispatch",
        "1 is inactive, 2 is active, 2 gets 0, 2 gets 1",
    );
    // Priority comes first.
    failover(
        "2 joins with priority 1, 1 joins, 1 permits 9, 2 permits 9, publish, dispatch, 1 leaves, dispatch",
        "1 is active, 1 gets 0, 2 is active, 2 is inactive, 2 is active, 2 gets 0",
    );
}

#[test]
fn a_new_active_consumer_waits_for_the_acknowledgements_of_the_last() {
    let limits = DispatchLimits { failover_delay_ms: 1000, ..limits() };
    let check = |input, expected| check_with(SubscriptionType::Failover, limits, input, expected);
    check("1 joins, 1 permits 9, publish, dispatch, at 999 ms, dispatch", "");
    check("1 joins, 1 permits 9, publish, dispatch, at 1000 ms, dispatch", "1 is active, 1 gets 0");
    check(
        "1 joins, 1 permits 9, publish, publish, at 1000 ms, dispatch, 2 joins, 2 permits 9, publish, \
         dispatch, at 1500 ms, 1 acks 0, 1 acks 1, dispatch, at 2000 ms, dispatch",
        "1 is active, 1 gets 0, 1 gets 1, 1 is inactive, 2 is active, 2 gets 2",
    );
    // A change during the wait does not prolong it, and only the final result is announced.
    check(
        "2 joins, at 1000 ms, publish, 2 permits 9, dispatch, 1 joins, 1 permits 9, 2 leaves, at 1999 ms, \
         dispatch, at 2000 ms, dispatch",
        "1 is inactive, 1 is active, 1 gets 0, 2 is active, 2 gets 0",
    );
    check(
        "1 joins, at 1000 ms, 2 joins, at 1500 ms, 2 leaves, 1 permits 9, publish, at 1999 ms, dispatch, \
         at 2000 ms, dispatch",
        "1 is active, 1 is active, 1 gets 0",
    );
    // The new consumer does not get the result of a read started for the previous one.
    check(
        "2 joins, at 1000 ms, 1 joins, 1 permits 9, 2 permits 9, publish, dispatch, publish, begin a read, \
         2 leaves, dispatch, at 2000 ms, dispatch",
        "1 is inactive, 1 is active, 1 gets 0, 1 gets 1, 2 is active, 2 gets 0",
    );
}

#[test]
fn only_the_active_consumer_may_request_redelivery() {
    failover(
        "1 joins, 2 joins, 1 permits 9, 2 permits 9, publish, publish, dispatch, 2 acks 0, 1 nacks all, \
         dispatch",
        "1 is active, 1 is inactive, 2 is active, 2 gets 0, 2 gets 1",
    );
    failover(
        "1 joins, 2 joins, 1 permits 9, 2 permits 9, publish, publish, dispatch, 2 acks 0, 2 nacks all, \
         dispatch",
        "1 is active, 1 is inactive, 2 is active, 2 gets 0, 2 gets 1, 2 gets 1",
    );
    failover(
        "1 joins, 2 joins, 1 permits 9, 2 permits 9, publish, publish, dispatch, 2 acks 0, 2 nacks 1, dispatch",
        "1 is active, 1 is inactive, 2 is active, 2 gets 0, 2 gets 1, 2 gets 1",
    );
}

#[test]
fn an_overdue_message_does_not_overtake_one_in_the_index() {
    let delays = Some(DelayLimits { early_ms: 0, tick_ms: 1 });
    let mut fixture = Fixture::new(SubscriptionType::KeyShared, DispatchLimits { delays, ..limits() });
    fixture.run_step("1 joins");
    let is_kept = [(0, 10, 0), (1, 20, 30), (2, 5, 30)].map(|(entry, at_ms, now_ms)| {
        let entry = Deliverable {
            position: Position::new(1, entry),
            first_index: None,
            payload: Bytes::new(),
            messages: 1,
            ack_set: None,
            key_hash: 1,
            chunk: None,
            deliver_at_ms: Some(at_ms),
        };
        fixture.subscription.delay(ReadKind::Next, &entry, now_ms)
    });
    assert_eq!(is_kept, [true, true, false]);
}
