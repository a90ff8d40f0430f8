//! The dispatch of a work queue whose entries wait for a retry.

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
fn no_new_entry_is_sent_while_too_many_wait() {
    let mut fixture = Fixture::work_queue();
    (1..=1 << 16).for_each(|entry| fixture.subscription.attempts.count(Position::new(1, entry), FOR_50_MS, 0));
    fixture.play("1 joins, 1 permits 9, publish, dispatch");
    assert!(fixture.taken().is_empty());
    fixture.play("1 acks 1, dispatch");
    assert_eq!(fixture.output(), "1 gets 0");
}
