//! Counts the messages of a backlog that a consumer would get, by reading it.
//!
//! A cursor counts entries, and the indexes of a log also cover the markers of transactions and aborted messages. So the
//! figures that need no read are too high on a topic with transactions.

use std::collections::BTreeSet;
use std::ops::Range;

use broker_types::{BrokerError, BrokerErrorKind};
use managed_ledger::Position;
use pulsar_proto::TopicName;
use topics::{Fetch, FetchError, IsolationLevel, LogHandle, SubscriptionRequest, Unacked};

use crate::Broker;

/// A longer backlog is not worth reading beyond its first page.
pub const MAX_COUNTED_ENTRIES: u64 = 4000;

/// A page has up to 1000 entries and about a megabyte.
const MAX_PAGES: usize = 8;
const PAGE_BYTES: usize = 1 << 20;

/// The backlog to count, and the consumer for whom.
#[derive(Clone, Copy)]
pub struct Reader<'a> {
    pub topic: &'a TopicName,
    pub subscription: &'a str,
    pub isolation: IsolationLevel,
    /// The consumer gets no message with a lower index.
    pub from_index: u64,
}

/// The messages that a consumer would get.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Readable {
    /// The index of the first one. If the count has stopped before it has found any, this is where it has stopped.
    pub first_index: Option<u64>,
    /// `None` if the backlog is too long to read.
    pub messages: Option<u64>,
}

/// Counts a backlog of about `entries` entries. `log` is that of the reader's topic, which this broker owns.
///
/// # Errors
/// `SubscriptionNotFound`; `ServiceNotReady` if the topic has moved or cannot be read.
pub async fn count(
    broker: &Broker,
    log: &mut LogHandle,
    reader: Reader<'_>,
    entries: u64,
) -> Result<Readable, BrokerError> {
    let Reader { topic, subscription, isolation, from_index } = reader;
    let limit = log.offsets().map_err(unavailable)?.limit(isolation);
    let start = match from_index {
        0 => Some(Position::EARLIEST),
        _ => broker.position_of_index(topic, from_index).await?,
    };
    let Some(mut from) = start else { return Ok(Readable { first_index: None, messages: Some(0) }) };
    let mut outcomes = Outcomes::default();
    let mut first_index = None;
    let mut messages = 0;
    let mut counted_to = from_index;
    for _ in 0..if entries > MAX_COUNTED_ENTRIES { 1 } else { MAX_PAGES } {
        let ask = |reply| SubscriptionRequest::Unacked { from, reply };
        let page = broker.ask_subscription(topic, subscription, ask).await?;
        for Unacked { entry, remaining } in &page {
            let indexes = entry.indexes().ok_or_else(|| unavailable(FetchError::Unindexed(entry.position)))?;
            from = entry.position.next_entry();
            counted_to = indexes.end;
            let needs_commit = entry.facts.is_transactional && isolation == IsolationLevel::ReadCommitted;
            if indexes.start >= limit
                || entry.facts.is_marker
                || entry.facts.chunk.is_some_and(|chunk| !chunk.is_last)
                || needs_commit && outcomes.is_aborted(log, indexes.start).await?
            {
                continue;
            }
            let (first, count) = unacknowledged(indexes, remaining.as_deref(), from_index);
            first_index = first_index.or(first);
            messages += count;
        }
        if page.is_empty() || counted_to >= limit {
            return Ok(Readable { first_index, messages: Some(messages) });
        }
    }
    Ok(Readable { first_index: first_index.or(Some(counted_to)), messages: None })
}

/// What the last read of the log has shown about its transactions.
#[derive(Default)]
struct Outcomes {
    known_to: u64,
    /// The first indexes of the aborted entries.
    aborted: BTreeSet<u64>,
}

impl Outcomes {
    /// The indexes of the calls must ascend.
    async fn is_aborted(&mut self, log: &mut LogHandle, index: u64) -> Result<bool, BrokerError> {
        if index >= self.known_to {
            let fetch = Fetch { offset: index, max_bytes: PAGE_BYTES, isolation: IsolationLevel::ReadCommitted };
            let fetched = match log.fetch(fetch).await {
                // Subscriptions still get what Kafka's clients have deleted.
                Err(FetchError::OutOfRange(_)) => return Ok(false),
                fetched => fetched.map_err(unavailable)?,
            };
            self.known_to = fetched.next_offset;
            self.aborted = fetched.entries.iter().filter(|one| one.is_aborted).map(|one| one.first_offset).collect();
        }
        Ok(self.aborted.contains(&index))
    }
}

/// Returns the first unacknowledged index of an entry from `from_index` on, and how many there are.
fn unacknowledged(indexes: Range<u64>, remaining: Option<&[i64]>, from_index: u64) -> (Option<u64>, u64) {
    let mut wanted = indexes.start.max(from_index)..indexes.end;
    let Some(words) = remaining else { return (wanted.clone().next(), wanted.end.saturating_sub(wanted.start)) };
    // The size of a batch is whatever its producer has claimed.
    wanted.end = wanted.end.min(indexes.start + 64 * words.len() as u64);
    let is_set = |bit: u64| words[bit as usize / 64] >> (bit % 64) & 1 == 1;
    let mut set = wanted.filter(|index| is_set(index - indexes.start)).peekable();
    (set.peek().copied(), set.count() as u64)
}

fn unavailable(error: FetchError) -> BrokerError {
    BrokerError::new(BrokerErrorKind::ServiceNotReady, error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_unacknowledged_messages_from_the_start_on_count() {
        for (remaining, from_index, expected) in [
            (None, 0, (Some(100), 70)),
            (None, 160, (Some(160), 10)),
            (None, 200, (None, 0)),
            (Some(&[0b1010, 0b10][..]), 0, (Some(101), 3)),
            (Some(&[0b1010, 0b10]), 104, (Some(165), 1)),
            (Some(&[0b1010]), 104, (None, 0)),
        ] {
            assert_eq!(unacknowledged(100..170, remaining, from_index), expected, "{remaining:?} {from_index}");
        }
    }
}
