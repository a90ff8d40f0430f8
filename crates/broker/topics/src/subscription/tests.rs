//! Scripted tests of the subscription state machine, and the fixture that the submodules share.

mod by_key;
mod many_consumers;
mod mixed;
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
/// | Input | Meaning |
/// |---|---|
/// | `+1`, `+1p2` | consumer 1 joins, with priority 0 or 2 |
/// | `-1` | consumer 1 leaves |
/// | `f1*3` | consumer 1 sends three permits |
/// | `e`, `ek`, `e*` | an entry is published, without a key, with key `k` or with all keys |
/// | `cx1/3` | chunk 1 of 3 of message x is published |
/// | `a1:4` | consumer 1 acknowledges entry 4 |
/// | `r1`, `r1:4` | consumer 1 requests redelivery of everything, or of entry 4 |
/// | `d` | dispatch until no consumer can take more |
/// | `w` | the next read starts and completes at the next `d` |
/// | `t5` | the time becomes 5 ms |
///
/// In the output, `1=4` means that entry 4 went to consumer 1, and `1=4+2` that it did so with redelivery count 2. `1!`
/// means that consumer 1 was told it is active, and `1?` that it is inactive.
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

    fn run_step(&mut self, word: &str) {
        let (kind, rest) = word.split_at(1);
        let number = |text: &str| text.parse::<i64>().unwrap();
        match kind {
            "+" => {
                let (id, priority) = rest.split_once('p').unwrap_or((rest, "0"));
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
            "-" => drop(self.subscription.leave(number(rest) as u64, TOPIC, self.now_ms, &mut self.out)),
            "t" => {
                self.now_ms = number(rest) as u64;
                self.subscription.on_timer(self.now_ms, &mut self.out);
            }
            "f" => {
                let (id, permits) = rest.split_once('*').unwrap();
                self.subscription.flow(number(id) as u64, number(permits) as u32, 0);
            }
            "e" => self.entries.push(match rest {
                "" => 0,
                "k" => 100,
                "l" => 20_000,
                "m" => 40_000,
                "n" => 59_000,
                "*" => mixed::MIXED,
                "x" => mixed::WITH_K,
                "y" => mixed::WITH_M,
                other => panic!("no such key: {other}"),
            }),
            "c" => {
                let (uuid, numbering) = rest.split_at(1);
                let (index, count) = numbering.split_once('/').unwrap();
                let chunk = Chunk::new(uuid, number(index) as i32, number(count) as i32);
                self.chunks.insert(self.entries.len() as i64, chunk);
                self.entries.push(0);
            }
            "a" => {
                let (id, entry) = rest.split_once(':').unwrap();
                self.acked.push(number(entry));
                self.subscription.acked(number(id) as u64, Position::new(1, number(entry)), 0, 0);
            }
            "r" => {
                let (id, entry) = rest.split_once(':').map_or((rest, None), |(id, entry)| (id, Some(entry)));
                let positions = entry.map(|entry| [Position::new(1, number(entry))]);
                self.subscription.redeliver(number(id) as u64, positions.as_ref().map(|one| &one[..]), None);
            }
            "d" => self.dispatch(),
            "w" => {
                if self.waiting.is_none()
                    && let Some(request) = self.subscription.next_read(&mut self.out)
                    && let Some(entries) = self.read(request)
                {
                    self.subscription.reading = Some((request.from, request.kind));
                    self.waiting = Some((request, entries));
                }
            }
            other => panic!("no such word: {other}"),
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
            if !self.subscription.deliver(kind, entry, 0, &mut self.out) {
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
                    write!(seen, "{id}={}", message.position.entry).unwrap();
                    match message.redeliveries.to_wire() {
                        0 => seen.push(' '),
                        count => write!(seen, "+{count} ").unwrap(),
                    }
                }
                Outgoing::ActiveConsumerChange { consumer_id, is_active } => {
                    assert_eq!(consumer_id, id);
                    write!(seen, "{id}{} ", if is_active { '!' } else { '?' }).unwrap();
                }
                other => panic!("{other:?} is not for consumers of a subscription"),
            }
        }
        seen.trim_end().to_owned()
    }
}

fn check_with(sub_type: SubscriptionType, limits: DispatchLimits, input: &str, expected: &str) {
    let mut fixture = Fixture::new(sub_type, limits);
    input.split_whitespace().for_each(|word| fixture.run_step(word));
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
    exclusive("+1 e e d", "");
    exclusive("+1 f1*1 e e d", "1=0");
    exclusive("+1 f1*1 e e d f1*5 d", "1=0 1=1");
    shared("+1 +2 f2*1 e e e d", "2=0");
}

#[test]
fn consumers_take_turns() {
    // Entries published one by one alternate between the consumers.
    shared("+1 +2 f1*9 f2*9 e d e d e d e d", "1=1 1=3 2=0 2=2");
    // Two at a time when there is a backlog, and the one with permits gets the rest.
    shared("+1 +2 f1*9 f2*3 e e e e e e d", "1=2 1=3 1=5 2=0 2=1 2=4");
    shared("+1 +2 f1*9 f2*1 e e e e d", "1=1 1=2 1=3 2=0");
}

#[test]
fn redelivering_one_chunk_redelivers_its_whole_message() {
    let sent = "+1 f1*20 cx0/4 cy0/2 cx1/4 e cx2/4 cy1/2 cx3/4 d";
    let first = "1=0 1=1 1=2 1=3 1=4 1=5 1=6";
    shared(&format!("{sent} r1:6 d"), &format!("{first} 1=0+1 1=2+1 1=4+1 1=6+1"));
    shared(&format!("{sent} r1:1 d r1:5 d"), &format!("{first} 1=1+1 1=5+1 1=1+2 1=5+2"));
    shared(&format!("{sent} r1:3 d"), &format!("{first} 1=3+1"));
    shared(&format!("{sent} a1:0 r1:6 d"), &format!("{first} 1=2+1 1=4+1 1=6+1"));
}

#[test]
fn a_chunked_message_goes_to_one_consumer() {
    shared("+1 +2 f1*9 f2*9 cx0/3 d cy0/3 d cx1/3 d cy1/3 d cx2/3 d cy2/3 d", "1=1 1=3 1=5 2=0 2=2 2=4");
    // After the last chunk, another message with the same uuid starts afresh.
    shared("+1 +2 f1*9 f2*9 cx0/2 d cx1/2 d e d cx0/2 d cx1/2 d", "1=3 1=4 2=0 2=1 2=2");
    // Later chunks wait for the consumer that has the first one, unless it leaves.
    shared("+1 +2 f1*9 f2*1 cx0/2 d cx1/2 d", "2=0");
    shared("+1 +2 f1*9 f2*1 cx0/2 d cx1/2 d f2*1 d", "2=0 2=1");
    shared("+1 +2 f1*9 f2*1 cx0/2 d cx1/2 d -2 d", "1=0 1=1 2=0");
    // The first chunk was acknowledged earlier; the client handles the remaining ones.
    shared("+1 f1*9 cx1/3 cx2/3 d", "1=0 1=1");
}

#[test]
fn a_consumer_that_stops_between_chunks_holds_up_no_other() {
    let stopped = "+1 +2 f1*9 f2*1 cx0/3 d cx1/3 e d";
    shared(stopped, "1=2 2=0");
    shared(&format!("{stopped} cx2/3 d f2*1 d f2*1 d"), "1=2 2=0 2=1 2=3");
    shared(&format!("{stopped} cx2/3 d -2 d"), "1=2 1=0 1=1 1=3 2=0");
}

#[test]
fn an_incomplete_message_moves_with_its_key() {
    let check = |input, expected| check_with(SubscriptionType::KeyShared, limits(), input, expected);
    check("+1 f1*9 cx0/2 d +2 f2*9 cx1/2 e d", "1=0 2=0 2=1 2=2");
    // A complete message stays, and its key waits for the acknowledgement.
    check("+1 f1*9 cx0/2 cx1/2 cy0/2 d +2 f2*9 cy1/2 d", "1=0 1=1 1=2");
    check("+1 f1*9 cx0/2 cx1/2 cy0/2 d +2 f2*9 cy1/2 d a1:0 a1:1 d", "1=0 1=1 1=2 2=2 2=3");
}

#[test]
fn a_read_in_flight_does_not_overtake_earlier_chunks() {
    shared("+1 +2 f1*9 f2*9 cx0/2 d cx1/2 w -2 d", "1=0 1=1 2=0");
    shared("+1 +2 f1*9 f2*1 cx0/3 d cx1/3 d cx2/3 w f2*9 d", "2=0 2=1 2=2");
}

#[test]
fn a_chunked_message_counts_as_one_unacknowledged_message() {
    let of_consumer = DispatchLimits { unacked_per_consumer: 2, ..limits() };
    for limits in [of_consumer, DispatchLimits { unacked_per_subscription: 2, ..limits() }] {
        for sub_type in [SubscriptionType::Shared, SubscriptionType::KeyShared] {
            check_with(sub_type, limits, "+1 f1*9 cx0/3 cx1/3 cx2/3 e e d", "1=0 1=1 1=2 1=3");
            check_with(sub_type, limits, "+1 f1*9 cx0/3 cx1/3 e e cx2/3 d a1:2 d", "1=0 1=1 1=2 1=3 1=4");
        }
    }
}

#[test]
fn lower_priorities_get_what_higher_ones_cannot_take() {
    shared("+1p1 +2 f1*9 f2*2 e e e d", "1=2 2=0 2=1");
    shared("+1p1 +2p1 +3 f1*9 f2*9 f3*1 e e e e e d", "1=1 1=2 2=3 2=4 3=0");
}

#[test]
fn redelivered_entries_come_first_and_are_counted() {
    shared("+1 f1*2 e e e d r1:0 f1*9 d", "1=0 1=1 1=0+1 1=2");
    shared("+1 f1*3 e e e d r1 f1*9 d r1:1 d", "1=0 1=1 1=2 1=0+1 1=1+1 1=2+1 1=1+2");
    shared("+1 f1*9 e e d a1:0 r1 d", "1=0 1=1 1=1+1");
    shared("+1 f1*9 e e d r1:0 a1:0 d", "1=0 1=1");
    exclusive("+1 f1*9 e e d a1:0 r1 d", "1=0 1=1 1=1");
}

#[test]
fn messages_of_a_leaving_consumer_go_to_the_others() {
    shared("+1 +2 f1*9 f2*2 e e e d -2 d", "1=2 1=0 1=1 2=0 2=1");
    // Leaving does not increment the redelivery count, but an earlier redelivery request does.
    shared("+1 +2 f2*1 e d r2 f2*1 d -2 f1*9 d", "1=0+1 2=0 2=0+1");
    // After the last consumer leaves, the next one starts at the first unacknowledged entry.
    shared("+1 f1*9 e e d -1 +2 f2*9 d", "1=0 1=1 2=0 2=1");
    exclusive("+1 f1*9 e e d a1:0 -1 +2 f2*9 d", "1=0 1=1 2=1");
}

#[test]
fn too_many_unacked_messages_block_a_consumer_until_half_are_acknowledged() {
    let few = DispatchLimits { unacked_per_consumer: 4, ..limits() };
    let check = |input, expected| check_with(SubscriptionType::Shared, few, input, expected);
    check("+1 f1*99 e e e e e e d", "1=0 1=1 1=2 1=3");
    check("+1 f1*99 e e e e e e d a1:0 d", "1=0 1=1 1=2 1=3");
    check("+1 f1*99 e e e e e e d a1:0 a1:1 d", "1=0 1=1 1=2 1=3 1=4 1=5");
    // Requesting redelivery of everything also unblocks the consumer.
    check("+1 f1*5 e e e e e e d r1 d", "1=0 1=1 1=2 1=3 1=0+1");
    let few = DispatchLimits { unacked_per_subscription: 4, ..limits() };
    let check = |input, expected| check_with(SubscriptionType::Shared, few, input, expected);
    check("+1 +2 f1*99 f2*99 e e e e e e d", "1=2 1=3 2=0 2=1");
    check("+1 +2 f1*99 f2*99 e e e e e e d a1:2 a2:0 d", "1=2 1=3 2=0 2=1 2=4 2=5");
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
        fixture.run_step("+1");
        assert_eq!(fixture.subscription.check_join(new, &fixture.keys).unwrap_err().kind, kind, "{present:?} {new:?}");
        // Without consumers, any type may join.
        fixture.run_step("-1");
        fixture.subscription.check_join(new, &fixture.keys).unwrap();
    }
}

#[test]
fn one_consumer_of_a_failover_subscription_is_active_and_the_next_begins_where_it_was() {
    failover("+1 f1*9 e e d", "1! 1=0 1=1");
    // The second consumer takes over because of the topic name's hash, and the first returns when it leaves.
    failover("+1 f1*9 e e d a1:0 +2 f2*9 e d", "1! 1=0 1=1 1? 2! 2=1 2=2");
    failover("+1 +2 f1*9 f2*9 e e d a2:0 -2 d", "1! 1? 1! 1=1 2! 2=0 2=1");
    // A consumer that is not chosen is only told that it is inactive.
    failover("+2 f2*9 e d +1 f1*9 e d", "1? 2! 2=0 2=1");
    // Priority comes first.
    failover("+2p1 +1 f1*9 f2*9 e d -1 d", "1! 1=0 2! 2? 2! 2=0");
}

#[test]
fn a_new_active_consumer_waits_for_the_acknowledgements_of_the_last() {
    let limits = DispatchLimits { failover_delay_ms: 1000, ..limits() };
    let check = |input, expected| check_with(SubscriptionType::Failover, limits, input, expected);
    check("+1 f1*9 e d t999 d", "");
    check("+1 f1*9 e d t1000 d", "1! 1=0");
    check("+1 f1*9 e e t1000 d +2 f2*9 e d t1500 a1:0 a1:1 d t2000 d", "1! 1=0 1=1 1? 2! 2=2");
    // A change during the wait does not prolong it, and only the final result is announced.
    check("+2 t1000 e f2*9 d +1 f1*9 -2 t1999 d t2000 d", "1? 1! 1=0 2! 2=0");
    check("+1 t1000 +2 t1500 -2 f1*9 e t1999 d t2000 d", "1! 1! 1=0");
    // The new consumer does not get the result of a read started for the previous one.
    check("+2 t1000 +1 f1*9 f2*9 e d e w -2 d t2000 d", "1? 1! 1=0 1=1 2! 2=0");
}

#[test]
fn only_the_active_consumer_may_request_redelivery() {
    failover("+1 +2 f1*9 f2*9 e e d a2:0 r1 d", "1! 1? 2! 2=0 2=1");
    failover("+1 +2 f1*9 f2*9 e e d a2:0 r2 d", "1! 1? 2! 2=0 2=1 2=1");
    failover("+1 +2 f1*9 f2*9 e e d a2:0 r2:1 d", "1! 1? 2! 2=0 2=1 2=1");
}

#[test]
fn an_overdue_message_does_not_overtake_one_in_the_index() {
    let delays = Some(DelayLimits { early_ms: 0, tick_ms: 1 });
    let mut fixture = Fixture::new(SubscriptionType::KeyShared, DispatchLimits { delays, ..limits() });
    fixture.run_step("+1");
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
