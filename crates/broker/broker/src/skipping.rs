//! Counts and skips the oldest messages of a backlog. An entry can be a batch of many messages, or a chunk of one.

use std::collections::BTreeSet;
use std::time::Duration;

use broker_types::BrokerError;
use managed_ledger::Position;
use pulsar_proto::TopicName;
use tokio::time::timeout;
use topics::{SubscriptionRequest, Unacked};

use crate::Broker;
use crate::api::MAX_BATCH_MESSAGES;
use crate::subscriptions::bit_set;

/// The most entries that are read to count their messages, or to find the last chunk of a skipped message.
const MAX_READ_ENTRIES: u64 = 10_000;

/// How long a count may delay a skip, which is also the way past entries that cannot be read.
const COUNT_TIMEOUT: Duration = Duration::from_secs(2);

/// What [`skip_messages`] does if the count ends inside a batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum InsideBatch {
    /// Skips a part of it. Only a consumer with batch index acknowledgement can acknowledge the rest.
    #[default]
    Split,
    /// Skips only what is before it.
    Stop,
}

/// The result of [`skip_messages`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Skipped {
    pub messages: u64,
    /// The unacknowledged messages that the batch had inside which the count has ended, if there is one.
    pub ends_in_batch_of: Option<u64>,
}

/// Chooses the oldest messages from the entries of a backlog.
#[derive(Default)]
struct Choice {
    /// The number of messages that are still wanted.
    wanted: u64,
    /// The chosen messages whose last chunk has not come yet.
    incomplete: BTreeSet<u64>,
    /// The entries that were passed since the last chosen message began.
    passed: u64,
    inside_batch: InsideBatch,
    ends_in_batch_of: Option<u64>,
}

/// Returns how many unacknowledged messages the oldest entries of a backlog have, if that is quickly known.
pub async fn count_oldest(broker: &Broker, topic: &TopicName, subscription: &str, entries: u64) -> Option<u64> {
    let counting = async {
        // This fails where the entries of the log are not the oldest of the backlog.
        skip_chosen(broker, topic, subscription, Vec::new()).await.ok()?;
        let (mut choice, mut from, mut read) = (Choice::of(u64::MAX), Position::EARLIEST, 0);
        while read < entries {
            if read >= MAX_READ_ENTRIES {
                return None;
            }
            let page = read_page(broker, topic, subscription, from).await.ok()?;
            let Some(last) = page.last() else { break };
            from = last.entry.position.next_entry();
            for unacked in page.iter().take((entries - read).min(MAX_READ_ENTRIES) as usize) {
                choice.take(unacked);
                read += 1;
            }
        }
        Some(u64::MAX - choice.wanted)
    };
    timeout(COUNT_TIMEOUT, counting).await.ok()?
}

/// Acknowledges the oldest `count` messages, and returns how many there were.
/// Durable on return. Fails with `NotAllowed` on a partitioned topic; after another failure, some may be skipped.
pub async fn skip_messages(
    broker: &Broker,
    topic: &TopicName,
    subscription: &str,
    count: u64,
    inside_batch: InsideBatch,
) -> Result<Skipped, BrokerError> {
    broker.check_not_partitioned(topic, "Skip messages on a partitioned topic is not allowed").await?;
    let (mut choice, mut from) = (Choice { inside_batch, ..Choice::of(count) }, Position::EARLIEST);
    loop {
        let page = read_page(broker, topic, subscription, from).await?;
        let acks = page.iter().filter_map(|unacked| Some((unacked.entry.position, choice.take(unacked)?))).collect();
        skip_chosen(broker, topic, subscription, acks).await?;
        match page.last() {
            Some(last) if !choice.is_complete() => from = last.entry.position.next_entry(),
            Some(_) | None => {
                return Ok(Skipped { messages: count - choice.wanted, ends_in_batch_of: choice.ends_in_batch_of });
            }
        }
    }
}

async fn read_page(
    broker: &Broker,
    topic: &TopicName,
    subscription: &str,
    from: Position,
) -> Result<Vec<Unacked>, BrokerError> {
    broker.ask_subscription(topic, subscription, |reply| SubscriptionRequest::Unacked { from, reply }).await
}

async fn skip_chosen(
    broker: &Broker,
    topic: &TopicName,
    subscription: &str,
    acks: Vec<(Position, Vec<i64>)>,
) -> Result<(), BrokerError> {
    let ask = |reply| SubscriptionRequest::SkipMessages { acks: acks.clone(), reply };
    broker.ask_subscription(topic, subscription, ask).await
}

impl Choice {
    fn of(wanted: u64) -> Choice {
        Choice { wanted, ..Choice::default() }
    }

    fn wants_more(&self) -> bool {
        self.wanted > 0 && self.ends_in_batch_of.is_none()
    }

    fn is_complete(&self) -> bool {
        !self.wants_more() && (self.incomplete.is_empty() || self.passed > MAX_READ_ENTRIES)
    }

    /// Returns `None` if the entry stays as it is, and otherwise the bit set of its messages that stay.
    fn take(&mut self, Unacked { entry, remaining }: &Unacked) -> Option<Vec<i64>> {
        self.passed += 1;
        if let Some(chunk) = entry.facts.chunk.filter(|chunk| self.incomplete.contains(&chunk.message)) {
            self.incomplete.retain(|message| !chunk.is_last || *message != chunk.message);
            return Some(Vec::new());
        }
        if !self.wants_more() || entry.facts.is_marker {
            return None;
        }
        self.passed = 0;
        self.incomplete.extend(entry.facts.chunk.filter(|chunk| !chunk.is_last).map(|chunk| chunk.message));
        // The count is whatever the producer claimed.
        let all = || bit_set(0, entry.facts.messages.min(MAX_BATCH_MESSAGES)).into_vec();
        let mut words = remaining.clone().unwrap_or_else(all);
        let waiting: u64 = words.iter().map(|word| u64::from(word.count_ones())).sum();
        if waiting > self.wanted {
            self.ends_in_batch_of = Some(waiting);
            if self.inside_batch == InsideBatch::Stop {
                return None;
            }
        }
        for word in &mut words {
            while *word != 0 && self.wanted > 0 {
                *word &= word.wrapping_sub(1);
                self.wanted -= 1;
            }
        }
        Some(if words.iter().all(|word| *word == 0) { Vec::new() } else { words })
    }
}
