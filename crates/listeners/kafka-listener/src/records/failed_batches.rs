//! Keeps the batches of an idempotent producer from overtaking one that has failed.
//!
//! A topic accepts any sequence number from a producer that it does not know, and a gap that a lost tail explains. If it
//! stored a batch that was in flight behind a failed one, it would refuse that one when it comes again, or the client would
//! take it for stored. Only the connection sees the batches that fail before they reach the topic, so it refuses the others.
//!
//! Those that have reached the topic already are out of order. librdkafka gives up its transaction when it is told so, which
//! ends applications such as Quix Streams. They are therefore answered like the refused ones, with an error that it retries.

use std::time::Duration;

use kafka_records::Producer;
use runtime::HashMap;

use super::partition::{Failure, PartitionKey};
use crate::Code;

/// An idempotent producer has at most this many batches in flight behind its oldest.
const MAX_FOLLOWERS: u8 = 4;

/// The time after which the batches that were in flight behind a failed one have arrived.
const FOLLOWERS_ARRIVE_WITHIN: Duration = Duration::from_secs(30);

/// The most failed batches that a connection remembers.
const MAX_FAILURES: usize = 1 << 12;

/// The oldest failed batch of each partition of one connection.
#[derive(Default)]
pub(super) struct FailedBatches(HashMap<PartitionKey, Failed>);

struct Failed {
    batch: Producer,
    /// Another broker may have stored the batch meanwhile, so the refusals must come to an end.
    followers: u8,
    at: Duration,
    /// Until then, a gap in the sequence is taken for that of a batch which its producer will send again.
    retried_until: Duration,
}

impl FailedBatches {
    /// Remembers a failed batch that its producer will send again, or that begins its sequence. Replaces a `failure` that
    /// only follows from an earlier one.
    #[cold]
    pub(super) fn note(&mut self, partition: &PartitionKey, batch: Producer, failure: &mut Failure, now: Duration) {
        let code = failure.refusal.code;
        let retried_until = match self.0.get(partition) {
            _ if code.is_retriable() => now + FOLLOWERS_ARRIVE_WITHIN,
            // A gap does not extend the time, so that a real one is reported in the end.
            known => known.map_or(Duration::ZERO, |failed| failed.retried_until),
        };
        if code == Code::OutOfOrderSequenceNumber && now < retried_until {
            *failure = behind_failure();
        }
        if let Some(earlier) = self.0.get_mut(partition).filter(|failed| failed.precedes(batch, now)) {
            earlier.retried_until = retried_until;
        } else if code.is_retriable() || batch.sequence == 0 {
            if self.0.len() >= MAX_FAILURES {
                self.0.clear();
            }
            self.0.insert(partition.detached(), Failed { batch, followers: MAX_FOLLOWERS, at: now, retried_until });
        }
    }

    /// Returns whether a batch was in flight behind a failed one. The clock is read only if one has failed.
    pub(super) fn refuses(&mut self, partition: &PartitionKey, batch: Producer, now: impl Fn() -> Duration) -> bool {
        let Some(failed) = self.0.get_mut(partition) else { return false };
        let now = now();
        let follows = failed.precedes(batch, now);
        failed.followers = if follows { failed.followers - 1 } else { 0 };
        if !follows && now >= failed.retried_until {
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

/// The answer to a batch that was in flight behind a failed one.
pub(super) fn behind_failure() -> Failure {
    Failure::new(Code::NotLeaderOrFollower, "an earlier batch of this producer was not stored")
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
                failed.note(&partition, batch, &mut behind_failure(), Duration::ZERO);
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
    fn a_gap_is_retried_only_soon_after_a_failure() {
        let partition = PartitionKey { topic: TopicKey::Name(StrBytes::from_static_str("t")), index: 0 };
        let mut failed = FailedBatches::default();
        let mut is_retried = |sequence, code, seconds| {
            let mut failure = Failure::new(code, "any");
            failed.note(&partition, Producer { id: 7, epoch: 0, sequence }, &mut failure, Duration::from_secs(seconds));
            failure.refusal.code.is_retriable()
        };
        assert!(!is_retried(21, Code::OutOfOrderSequenceNumber, 0));
        assert!(is_retried(20, Code::KafkaStorageError, 1));
        assert!(is_retried(21, Code::OutOfOrderSequenceNumber, 30));
        assert!(!is_retried(21, Code::OutOfOrderSequenceNumber, 31));
    }

    #[test]
    fn a_producer_goes_on_whose_failed_batch_another_broker_has_stored() {
        check("20! 90 90 90 90 90 91", &[90, 91]);
        check("20! 90 91 92 93 94 90 91", &[90, 91]);
    }
}
