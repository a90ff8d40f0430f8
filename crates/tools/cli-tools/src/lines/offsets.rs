//! Finds the Kafka offsets of the entries that `hulse tail` receives, because Pulsar's protocol does not carry them.
//!
//! The server lists the offsets of some entries. Those of the entries that follow without a gap are counted.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::time::Duration;

use client::Message;
use pulsar_proto::TopicName;
use serde::Deserialize;

use super::rest::{Rest, RestError};
use super::stored::{Anchor, Position, position};
use crate::failure::Failure;

/// How often and how long a request is repeated, as while a partition moves to another broker.
const MAX_ATTEMPTS: u32 = 20;
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// Where a message is for Kafka's consumers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Place {
    /// It is before the log start.
    Deleted,
    At(u64),
    Unknown,
}

/// The offsets of the partitions of one topic, whose entries must be asked for in their order.
pub(super) struct Offsets {
    partitions: BTreeMap<String, Partition>,
    /// Whether a batch arrives with all its messages, so that its last one tells where the next entry begins.
    has_whole_batches: bool,
}

#[derive(Default)]
struct Partition {
    list: List,
    /// The position and the first offset of the entry after the last one that was received.
    following: Option<(Position, u64)>,
}

/// The answer of the route `offsets`.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct List {
    start: u64,
    end: u64,
    /// The publish time of the first entry, in Unix milliseconds.
    publish_time: Option<u64>,
    deleted_before: Option<Position>,
    /// The ledger, the entry and the first offset of each.
    entries: VecDeque<(i64, i64, u64)>,
    next: u64,
}

impl Offsets {
    pub(super) fn new(has_whole_batches: bool) -> Offsets {
        Offsets { partitions: BTreeMap::new(), has_whole_batches }
    }

    /// Returns the place of each message of one entry.
    pub(super) async fn of_entry(&mut self, rest: &mut Rest, messages: &[Message]) -> Vec<Place> {
        let Some(last) = messages.last() else { return Vec::new() };
        let index = |message: &Message| u64::try_from(message.id().id().batch_index).unwrap_or(0);
        let position = position(last);
        let partition = self.partitions.entry(last.topic().to_owned()).or_default();
        let first = match partition.find(position) {
            Some(place) => place,
            None => partition.ask(rest, last.topic(), position).await,
        };
        let Place::At(first) = first else { return vec![first; messages.len()] };
        let is_counted = self.has_whole_batches && last.encryption().is_none();
        partition.following = is_counted.then(|| ((position.0, position.1 + 1), first + index(last) + 1));
        let place = |offset| if offset < partition.list.start { Place::Deleted } else { Place::At(offset) };
        messages.iter().map(|message| place(first + index(message))).collect()
    }

    /// Stops counting, because a batch has arrived without its last messages.
    pub(super) fn forget_counts(&mut self) {
        self.partitions.values_mut().for_each(|partition| partition.following = None);
    }
}

impl Partition {
    /// Returns the place of an entry's first message, or `None` if the server must be asked.
    fn find(&mut self, position: Position) -> Option<Place> {
        while self.list.entries.pop_front_if(|(ledger, entry, _)| (*ledger, *entry) < position).is_some() {}
        match self.list.entries.front() {
            _ if self.list.deleted_before.is_some_and(|kept| position < kept) => Some(Place::Deleted),
            Some(&(ledger, entry, offset)) if (ledger, entry) == position => Some(Place::At(offset)),
            // Compaction has removed it since it was read.
            Some(_) => Some(Place::Unknown),
            None => self.following.filter(|(next, _)| *next == position).map(|(_, offset)| Place::At(offset)),
        }
    }

    async fn ask(&mut self, rest: &mut Rest, topic: &str, position: Position) -> Place {
        let Ok(topic) = TopicName::parse(topic) else { return Place::Unknown };
        let mut from = self.list.next;
        loop {
            let route = format!("offsets?ledgerId={}&entryId={}&from={from}", position.0, position.1);
            match list(rest, &topic, &route).await {
                Ok(Some(list)) => self.list = list,
                Ok(None) => return Place::Unknown,
                Err(error) => {
                    rest.give_up(&error);
                    return Place::Unknown;
                }
            }
            match self.find(position) {
                Some(place) => return place,
                None if self.list.next <= from => return Place::Unknown,
                None => from = self.list.next,
            }
        }
    }
}

/// Returns the offsets that a partition has.
pub(super) async fn stored_range(rest: &mut Rest, partition: &TopicName) -> Result<Range<u64>, Failure> {
    required_list(rest, partition, u64::MAX).await.map(|list| list.start..list.end)
}

/// Returns the entry that holds an offset, or else the next one.
pub(super) async fn anchor(rest: &mut Rest, partition: &TopicName, offset: u64) -> Result<Option<Anchor>, Failure> {
    let list = required_list(rest, partition, offset).await?;
    let first = list.entries.front().zip(list.publish_time);
    Ok(first.map(|(&(ledger, entry, _), publish_time_ms)| Anchor { position: (ledger, entry), publish_time_ms }))
}

/// Returns the failure of a command that cannot go on without the offsets of a partition.
pub(super) fn unknown(partition: &str, reason: &str) -> Failure {
    Failure::Run(format!("--last and --offset need the offsets of {partition}, which are unknown: {reason}"))
}

async fn required_list(rest: &mut Rest, partition: &TopicName, from: u64) -> Result<List, Failure> {
    let reason = match list(rest, partition, &format!("offsets?from={from}")).await {
        Ok(Some(list)) => return Ok(list),
        Ok(None) if rest.is_available() => "the server must be Hulse 0.8 or newer".to_owned(),
        Ok(None) => "give an --admin-url that answers".to_owned(),
        Err(error) => error.reason,
    };
    Err(unknown(partition.as_str(), &reason))
}

async fn list(rest: &mut Rest, topic: &TopicName, route: &str) -> Result<Option<List>, RestError> {
    let mut attempts = 1;
    let answer = loop {
        match rest.try_get(topic, route).await {
            Err(error) if error.is_transient && attempts < MAX_ATTEMPTS => tokio::time::sleep(RETRY_PAUSE).await,
            answer => break answer?,
        }
        attempts += 1;
    };
    let malformed = |error: serde_json::Error| RestError { reason: error.to_string(), is_transient: false };
    answer.map(serde_json::from_value).transpose().map_err(malformed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_is_found_in_the_list_or_directly_after_the_last_one() {
        let list = r#"{"start":12,"end":40,"deletedBefore":[4,2],"entries":[[4,2,10],[4,5,30]],"next":31}"#;
        let mut partition = Partition { list: serde_json::from_str(list).unwrap(), following: Some(((4, 6), 31)) };
        for (position, expected) in [
            ((3, 9), Some(Place::Deleted)),
            ((4, 2), Some(Place::At(10))),
            ((4, 3), Some(Place::Unknown)),
            ((4, 5), Some(Place::At(30))),
            ((4, 6), Some(Place::At(31))),
            ((4, 7), None),
        ] {
            assert_eq!(partition.find(position), expected, "{position:?}");
        }
    }
}
