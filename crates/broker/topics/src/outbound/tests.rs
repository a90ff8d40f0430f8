use std::sync::Arc;

use bytes::Bytes;

use super::*;
use crate::mailbox::{Command, Mailbox};

const MIB: usize = 1 << 20;
const TOPIC: u64 = 7;

struct Fixture {
    budget: Arc<OutboundBudget>,
    mailbox: Arc<Mailbox>,
    out: Outboxes,
    next: u64,
}

impl Fixture {
    fn new(limit: usize) -> Self {
        let mailbox = Arc::new(Mailbox::default());
        let budget = Arc::new(OutboundBudget::new(limit, Arc::from([mailbox.clone()])));
        Self { out: Outboxes::new(0, budget.clone()), budget, mailbox, next: 0 }
    }

    fn connection(&mut self, tenant: &str) -> (Arc<Outbox>, OutSlot) {
        self.next += 1;
        let outbox = Arc::new(Outbox::new(self.next, self.budget.clone()));
        outbox.set_tenant(tenant);
        let slot = self.out.register(&outbox);
        (outbox, slot)
    }

    /// Queues messages of this weight until no more are admitted, within one loop iteration. Returns their number.
    fn fill(&mut self, slot: OutSlot, weight: usize) -> usize {
        let (entry, mut count) = (Bytes::from(vec![0; weight - Outgoing::message_weight(0)]), 0);
        while self.out.admits(slot, weight, TOPIC) {
            self.out.push(slot, message(entry.clone()));
            count += 1;
        }
        count
    }

    fn end_iteration(&mut self, is_reading: bool) {
        self.out.flush();
        self.out.release_grants(|_| is_reading);
    }

    /// Returns the ids of the outboxes whose topics are resumed.
    fn resumed(&mut self) -> Vec<u64> {
        let mut commands = Vec::new();
        self.mailbox.take(&mut commands);
        let id = |command: &Command| if let Command::Resume { outbox } = command { Some(*outbox) } else { None };
        commands.iter().filter_map(id).filter(|id| self.out.resumed(*id) == [TOPIC]).collect()
    }
}

fn message(entry: Bytes) -> Outgoing {
    Outgoing::Message(OutgoingMessage {
        consumer_id: 1,
        position: managed_ledger::Position::new(1, 1),
        first_index: None,
        partition: -1,
        redeliveries: Default::default(),
        ack_set: None,
        consumer_epoch: None,
        entry,
    })
}

#[test]
fn each_stalled_connection_leaves_memory_for_the_next() {
    let mut fixture = Fixture::new(32 * MIB);
    let stalled = Vec::from_iter((0..100).map(|_| fixture.connection("a")));
    let taken = Vec::from_iter(stalled.iter().map(|(_, slot)| fixture.fill(*slot, 1024)));
    assert!(taken[0] > 1024 && taken.is_sorted_by(|a, b| a >= b) && taken[99] > 0, "{taken:?}");
    fixture.end_iteration(false);
    let (_, other) = fixture.connection("b");
    assert!(fixture.fill(other, 1024) > 128);
    stalled.iter().for_each(|(outbox, _)| outbox.close());
    assert_eq!(fixture.budget.used_bytes(), 0);
}

#[test]
fn one_message_for_many_connections_stays_within_the_share_and_leaves_room_for_that_of_another_tenant() {
    let mut fixture = Fixture::new(72 * MIB);
    let stalled = Vec::from_iter((0..100).map(|_| fixture.connection("a")));
    assert_eq!(stalled.iter().map(|(_, slot)| fixture.fill(*slot, 5 * MIB)).sum::<usize>(), 12);
    let (_, other) = fixture.connection("b");
    assert_eq!(fixture.fill(other, 5 * MIB), 1);
    fixture.end_iteration(false);
    assert_eq!(fixture.budget.used_bytes(), 65 * MIB);
}

#[test]
fn a_connection_that_has_waited_keeps_its_grant_only_while_its_topic_reads() {
    for is_reading in [true, false] {
        let mut fixture = Fixture::new(10 * MIB);
        let ((stalled, first), (waiting, second)) = (fixture.connection("a"), fixture.connection("a"));
        assert_eq!([fixture.fill(first, 5 * MIB), fixture.fill(second, 5 * MIB)], [1, 0]);
        fixture.end_iteration(false);
        assert!(fixture.resumed().is_empty() && stalled.share().pool().is_wanted());

        stalled.spilled(5 * MIB);
        assert_eq!((fixture.resumed(), stalled.bytes()), (vec![waiting.id()], 5 * MIB));
        assert!(fixture.out.admits(second, 5 * MIB, TOPIC));
        fixture.end_iteration(is_reading);
        assert_eq!(fixture.budget.used_bytes(), if is_reading { 5 * MIB } else { 0 });
        assert_eq!(fixture.fill(second, 5 * MIB), 1);
        fixture.end_iteration(true);
        assert_eq!(fixture.budget.used_bytes(), 5 * MIB);

        stalled.written_from_spill(5 * MIB);
        assert_eq!((fixture.resumed(), fixture.budget.used_bytes()), (vec![stalled.id()], 5 * MIB));
    }
}

#[test]
fn a_grant_outlasts_other_output_while_its_topic_reads() {
    let mut fixture = Fixture::new(10 * MIB);
    let ((stalled, first), (waiting, second)) = (fixture.connection("a"), fixture.connection("a"));
    assert_eq!([fixture.fill(first, 5 * MIB), fixture.fill(second, 5 * MIB)], [1, 0]);
    fixture.end_iteration(false);
    stalled.spilled(5 * MIB);
    assert_eq!(fixture.resumed(), [waiting.id()]);
    assert!(fixture.out.admits(second, 5 * MIB, TOPIC));

    fixture.out.push(second, Outgoing::ReachedEnd { consumer_id: 2 });
    fixture.end_iteration(true);
    waiting.written(waiting.bytes());
    assert_eq!(fixture.budget.used_bytes(), 5 * MIB);
}

#[test]
fn a_connection_is_charged_to_its_first_tenant_from_then_on() {
    let budget = Arc::new(OutboundBudget::new(1000, Arc::from([])));
    let outbox = Outbox::new(1, budget.clone());
    let held = || ["", "a", "b"].map(|tenant| budget.unnamed.pool().share(tenant).held());
    outbox.charge(100);
    outbox.set_tenant("a");
    outbox.set_tenant("b");
    outbox.charge(30);
    assert_eq!(held(), [100, 30, 0]);
    outbox.written(110);
    outbox.spilled(5);
    assert_eq!(held(), [0, 15, 0]);
    outbox.close();
    assert_eq!(budget.used_bytes(), 0);
}

#[test]
fn slow_outbox_copies_messages_out_of_shared_blocks() {
    let (outbox, _) = Fixture::new(MIB).connection("a");
    let block = Bytes::from(vec![7; MIB]);
    let mut items = vec![message(block.slice(10..20))];
    outbox.set_slow(true);
    outbox.push_all(&mut items);
    assert!(block.is_unique());
    outbox.take(&mut items);
    assert!(matches!(&items[0], Outgoing::Message(message) if message.entry[..] == [7; 10]));
}
