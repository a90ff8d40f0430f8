//! Tests that a Failover subscription delivers to one consumer at a time, in order and without loss, under any sequence
//! of events.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;

#[derive(Clone, Debug)]
enum Step {
    Join(u64),
    Leave(u64),
    Flow(u64, u32),
    Entry,
    /// Acknowledges everything the consumer has received; later entries may have to be redelivered.
    AckAll(u64),
    Again(u64),
    Wait(u64),
    Read,
    Dispatch,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        2 => (1u64..4).prop_map(Step::Join),
        1 => (1u64..4).prop_map(Step::Leave),
        4 => (1u64..4, 1u32..6).prop_map(|(consumer, permits)| Step::Flow(consumer, permits)),
        6 => Just(Step::Entry),
        2 => (1u64..4).prop_map(Step::AckAll),
        1 => (1u64..4).prop_map(Step::Again),
        3 => (1u64..15).prop_map(Step::Wait),
        2 => Just(Step::Read),
        6 => Just(Step::Dispatch),
    ]
}

struct Model {
    play: Play,
    present: BTreeSet<u64>,
    /// The unacknowledged entries of each consumer.
    held: [BTreeSet<i64>; 4],
    /// The active consumer must next receive the first unacknowledged entry at or after this one.
    next: i64,
}

impl Model {
    fn step(&mut self, step: Step) {
        match step {
            Step::Join(consumer) if self.present.insert(consumer) => self.play.word(&format!("+{consumer}")),
            Step::Leave(consumer) if self.present.remove(&consumer) => {
                self.play.word(&format!("-{consumer}"));
                self.held[consumer as usize].clear();
            }
            Step::Flow(consumer, permits) if self.present.contains(&consumer) => {
                self.play.word(&format!("f{consumer}*{permits}"));
            }
            Step::Entry => self.play.word("e"),
            // A consumer that is no longer active may still acknowledge what it holds.
            Step::AckAll(consumer) => {
                for entry in std::mem::take(&mut self.held[consumer as usize]) {
                    self.play.word(&format!("a{consumer}:{entry}"));
                }
            }
            Step::Again(consumer) if self.present.contains(&consumer) => {
                self.play.word(&format!("r{consumer}"));
                if self.play.subscription.is_in_charge(consumer) && self.play.subscription.due_ms().is_none() {
                    self.next = 0;
                }
            }
            Step::Wait(ms) => self.play.word(&format!("t{}", self.play.now_ms + ms)),
            Step::Read => self.play.word("w"),
            Step::Dispatch => self.play.word("d"),
            Step::Join(_) | Step::Leave(_) | Step::Flow(..) | Step::Again(_) => {}
        }
        self.look();
    }

    fn look(&mut self) {
        for (consumer, item) in self.play.taken() {
            match item {
                // A newly active consumer starts at the first unacknowledged entry.
                Outgoing::ActiveConsumerChange { is_active, .. } => {
                    if is_active {
                        self.next = 0;
                    }
                }
                Outgoing::Message(message) => {
                    let entry = message.position.entry.0;
                    assert!(self.present.contains(&consumer) && self.play.subscription.is_in_charge(consumer));
                    assert!(!self.play.acked.contains(&entry), "{entry} came again although it was acknowledged");
                    let skipped = (self.next..entry).find(|entry| !self.play.acked.contains(entry));
                    // Going back is allowed only where `next` was reset.
                    assert!(entry >= self.next && skipped.is_none(), "{entry} came, {} was due", self.next);
                    assert_eq!(message.redelivery_count, 0);
                    self.next = entry + 1;
                    self.held[consumer as usize].insert(entry);
                }
                other => panic!("{other:?} is not for consumers of a subscription"),
            }
        }
    }

    fn finish(mut self) {
        self.step(Step::Join(1));
        for _ in 0..self.play.entries.len() + 30 {
            self.step(Step::Wait(1));
            (1..4).for_each(|consumer| self.step(Step::Flow(consumer, 1)));
            self.step(Step::Dispatch);
            (1..4).for_each(|consumer| self.step(Step::AckAll(consumer)));
            if let Some(active) = self.play.subscription.active_consumer().map(|consumer| consumer.key) {
                // Redeliver the entries that other consumers received and never acknowledged.
                self.step(Step::Again(active));
            }
        }
        assert_eq!(self.play.acked.iter().collect::<BTreeSet<_>>().len(), self.play.entries.len());
    }
}

proptest! {
    #[test]
    fn one_consumer_gets_everything_in_order(steps in prop::collection::vec(step(), 0..120), delay in 0u64..20) {
        let limits = DispatchLimits { failover_delay_ms: delay, ..limits() };
        let play = Play::new(SubscriptionType::Failover, limits);
        let mut model =
            Model { play, present: BTreeSet::new(), held: Default::default(), next: 0 };
        for step in steps {
            model.step(step);
        }
        model.finish();
    }
}
