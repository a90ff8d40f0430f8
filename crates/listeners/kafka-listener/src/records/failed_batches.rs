//! Keeps the batches of an idempotent producer from overtaking one that has failed.
//!
//! A topic accepts any sequence number from a producer that it does not know, and a gap that a lost tail explains. If it
//! stored a batch that was in flight behind a failed one, it would refuse that one when it comes again, or the client would
//! take it for stored. Only the connection sees the batches that fail before they reach the topic, so it refuses the others.

use std::time::Duration;

use kafka_records::Producer;
use runtime::HashMap;

use super::partition::PartitionKey;

/// An idempotent producer has at most this many batches in flight behind its oldest.
const MAX_FOLLOWERS: u8 = 4;

/// The time after which the batches that were in flight behind a failed one have arrived.
pub(super) const FOLLOWERS_ARRIVE_WITHIN: Duration = Duration::from_secs(30);

/// The most failed batches of each kind that a connection remembers.
pub(super) const MAX_FAILURES: usize = 1 << 12;

/// The oldest failed batch of each partition of one connection, until it comes again.
#[derive(Default)]
pub(super) struct FailedBatches(HashMap<PartitionKey, Failed>);

struct Failed {
    batch: Producer,
    /// Another broker may have stored the batch meanwhile, so the refusals must come to an end.
    followers: u8,
    at: Duration,
}

impl FailedBatches {
    #[cold]
    pub(super) fn note(&mut self, partition: &PartitionKey, batch: Producer, now: Duration) {
        if self.0.get(partition).is_some_and(|failed| failed.precedes(batch, now)) {
            return;
        }
        if self.0.len() >= MAX_FAILURES {
            self.0.clear();
        }
        self.0.insert(partition.detached(), Failed { batch, followers: MAX_FOLLOWERS, at: now });
    }

    /// Returns whether a batch was in flight behind a failed one. The clock is read only if one has failed.
    pub(super) fn refuses(&mut self, partition: &PartitionKey, batch: Producer, now: impl Fn() -> Duration) -> bool {
        let Some(failed) = self.0.get_mut(partition) else { return false };
        let follows = failed.precedes(batch, now());
        if follows {
            failed.followers -= 1;
        } else {
            self.0.remove(partition);
        }
        follows
    }
}

impl Failed {
    fn precedes(&self, batch: Producer, now: Duration) -> bool {
        (batch.id, batch.epoch) == (self.batch.id, self.batch.epoch)
            && batch.sequence > self.batch.sequence
            && self.followers > 0
            && now < self.at + FOLLOWERS_ARRIVE_WITHIN
    }
}

#[cfg(test)]
mod tests {
    use kafka_protocol::protocol::StrBytes;

    use super::super::partition::TopicKey;
    use super::*;

    /// A number is the batch with that sequence number, and `!` makes it fail on its way. Compares those that pass.
    fn check(batches: &str, expected: &[i32]) {
        let partition = PartitionKey { topic: TopicKey::Name(StrBytes::from_static_str("t")), index: 0 };
        let mut failed = FailedBatches::default();
        let mut passed = Vec::new();
        for word in batches.split(' ') {
            let batch = Producer { id: 7, epoch: 0, sequence: word.trim_end_matches('!').parse().unwrap() };
            if word.ends_with('!') || failed.refuses(&partition, batch, || Duration::ZERO) {
                failed.note(&partition, batch, Duration::ZERO);
            } else {
                passed.push(batch.sequence);
            }
        }
        assert_eq!(passed, expected, "{batches}");
    }

    #[test]
    fn no_batch_overtakes_a_failed_one() {
        check("0! 1 2 0 1 2", &[0, 1, 2]);
        check("20! 21 20! 21 20 21", &[20, 21]);
        check("20! 21! 22 20 21 22", &[20, 21, 22]);
    }

    #[test]
    fn a_producer_goes_on_whose_failed_batch_another_broker_has_stored() {
        check("20! 90 90 90 90 90 91", &[90, 91]);
        check("20! 90 91 92 93 94 90 91", &[90, 91]);
    }
}
