//! The dispatch of a work queue whose entries wait for a retry.

use tenant_budget::{Purpose, TenantBudget};

use super::*;
use crate::work_queue::Return;

const FOR_50_MS: Return = Return { is_failure: true, delay_ms: 50 };

impl Fixture {
    fn work_queue() -> Fixture {
        let mut fixture = Fixture::new(SubscriptionType::Shared, limits());
        fixture.subscription.queue = Some(WorkQueue::new(Handover::NOTHING, 0));
        fixture
    }

    fn play(&mut self, steps: &str) {
        steps.split(", ").for_each(|step| self.run_step(step));
    }
}

#[test]
fn chunks_that_become_due_while_the_reader_is_between_them_keep_their_order() {
    let mut fixture = Fixture::work_queue();
    fixture.play("1 joins, 1 permits 9, publish m chunk 0 of 2, publish m chunk 1 of 2, dispatch");
    fixture.subscription.take_back(1, Some(&[Position::new(1, 1)]), FOR_50_MS, 0);
    fixture.play("dispatch, 1 leaves, 2 joins, 2 permits 9");
    fixture.deliver(ReadKind::Next, 0..1);
    fixture.play("begin a read");
    fixture.subscription.release_postponed(50);
    fixture.play("dispatch");
    assert_eq!(fixture.output(), "1 gets 0, 1 gets 1, 2 gets 0 (redelivery 1), 2 gets 1 (redelivery 1)");
}

#[test]
fn no_new_entry_is_sent_while_the_waiting_ones_fill_their_memory() {
    let account = TenantBudget::new("the test", 1 << 20).account("shop", Purpose::Stored);
    let mut fixture = Fixture::work_queue();
    let mut waiting = 0;
    while !fixture.subscription.is_blocked() {
        waiting += 1;
        fixture.subscription.attempts.count(Position::new(1, waiting), FOR_50_MS, 0);
        fixture.subscription.charge_attempts(|| account.clone());
    }
    // This is the first step beyond half of the tenant's share.
    assert_eq!((waiting, account.used()), (6719, 6 << 16));
    fixture.play("1 joins, 1 permits 9, publish, dispatch");
    assert!(fixture.taken().is_empty());
    fixture.play("1 acks 1");
    fixture.subscription.charge_attempts(|| account.clone());
    fixture.play("dispatch");
    assert_eq!(fixture.taken().len(), 1);

    fixture.subscription.acked_up_to(Position::LATEST, 0);
    fixture.subscription.charge_attempts(|| account.clone());
    assert_eq!(account.used(), 0);
}

#[test]
fn a_new_consumer_does_not_read_the_waiting_entries_and_gets_them_when_they_are_due() {
    let mut fixture = Fixture::work_queue();
    fixture.play("1 joins, 1 permits 9, publish, publish, publish, dispatch, 1 acks 1");
    fixture.subscription.take_back(1, None, FOR_50_MS, 0);
    fixture.play("1 leaves, publish, 2 joins, 2 permits 9");
    let next_unacked = |from: Position| Position::new(1, if from.entry.0 == 1 { 2 } else { from.entry.0.max(0) });
    assert_eq!(fixture.subscription.next_to_read(Position::EARLIEST, next_unacked), Position::new(1, 3));
    fixture.taken();
    fixture.subscription.release_postponed(50);
    fixture.play("dispatch");
    assert_eq!(fixture.output(), "2 gets 0 (redelivery 1), 2 gets 2 (redelivery 1), 2 gets 3");
}
