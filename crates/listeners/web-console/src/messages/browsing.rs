//! Pages of a topic's newest or oldest entries, over all of its partitions and wherever those are owned.
//!
//! Listing the ids shows no content, so a page that follows a topic leaves an audit record only for what is new.

use std::collections::{BTreeMap, VecDeque};

use admin::reply::{self, Answer, Refusal};
use admin::{MessagePage, TopicInPath, Viewed};
use broker::api::{Broker, BrokerError, BrokerErrorKind, Position, TopicName};
use futures_util::future::join_all;
use network::{Network, Question};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::MAX_SHOWN;
use crate::INSPECTOR;
use crate::protocols::Asked;

/// The questions to the owner of a partition. The broker that asks has checked the permission.
pub(crate) const NEWEST: &str = "newest-entries";
pub(crate) const OUTLINE: &str = "entry-outline";
pub(crate) const READ: &str = "entries";

/// The parameter `upTo` has an id for each partition, and must fit into a URL.
const MAX_PARTITIONS: u32 = 256;
const CONCURRENT_PARTITIONS: usize = 8;

/// Stands in `upTo` for a partition without older entries.
const NO_ENTRY: &str = "-";

/// Stands in `upTo` of a question for the opposite order. An earlier release refuses it, whereas it would ignore a new
/// parameter and answer in the wrong order.
const OLDEST: &str = "oldest";

/// The publish time of an entry, and the number of its messages.
type Outline = (u64, usize);

/// What is left to list of one partition.
struct Part {
    topic: TopicName,
    /// In the order of the list.
    ids: VecDeque<String>,
    /// Of the first of `ids`.
    outline: Outline,
    /// Why the list of this partition ends early.
    failure: Option<String>,
}

#[derive(Clone, Copy)]
enum Order {
    NewestFirst,
    OldestFirst,
}

/// Lists the ids of the newest or oldest entries by publish time, each with the one that follows it in that order in
/// its partition.
pub(super) async fn ids(TopicInPath(topic): TopicInPath, asked: Asked) -> Answer {
    let (network, question) = (&asked.network, asked.question(INSPECTOR, NEWEST));
    let (order, question, bound) = match question.text("order") {
        None | Some("newest") => (Order::NewestFirst, question.clone(), "upTo"),
        Some("oldest") => (Order::OldestFirst, question.clone().with("upTo", OLDEST), "after"),
        Some(_) => return Err(Question::invalid("order", "newest or oldest").into()),
    };
    let limit = question.limit()?.min(MAX_SHOWN);
    let is_kafka_log = network.broker().effective_policies(&topic).await.is_ok_and(|policies| policies.log.is_some());
    let topics = match network.broker().partitioned_metadata(&topic).await?.map(|metadata| metadata.partitions) {
        None => vec![topic],
        Some(count @ ..=MAX_PARTITIONS) => (0..count).map(|index| topic.partition(index)).collect(),
        Some(_) => {
            return Err(Refusal::precondition(format!("{topic} has over {MAX_PARTITIONS} partitions: name one")));
        }
    };
    let bounds = question.text(bound).map_or(vec![""; topics.len()], |bounds| bounds.split(',').collect());
    let (mut parts, mut unanswered) = (Vec::new(), BTreeMap::new());
    for some in topics.chunks(CONCURRENT_PARTITIONS) {
        let asking = Vec::from_iter(some.iter().zip(parts.len()..).map(|(topic, index)| {
            ask(network, topic, question.clone().with(bound, bounds.get(index).unwrap_or(&NO_ENTRY)))
        }));
        for (answer, topic) in join_all(asking).await.into_iter().zip(some) {
            match &answer {
                // A partition may be created only with its first message.
                Err(error) if error.kind == BrokerErrorKind::TopicNotFound && topic.is_partition() => {}
                Err(error) if topics.len() == 1 || error.kind == BrokerErrorKind::InvalidArgument => {
                    return Err(error.clone().into());
                }
                Err(error) => drop(unanswered.insert(topic.to_string(), error.message.clone())),
                Ok(_) => {}
            }
            parts.push(Part { topic: topic.clone(), ids: answer.unwrap_or_default(), outline: (0, 1), failure: None });
        }
    }
    let mut newest = Vec::from_iter(parts.iter().map(Part::next_id)).join(",");
    let is_known = question.text("unless") == Some(newest.as_str());
    let ids = if is_known { None } else { Some(merge(&asked, &mut parts, order, limit).await) };
    if parts.iter().any(|part| part.failure.is_some()) {
        // With a surplus bound it never matches as `unless`, so a page that follows the topic tries again.
        newest = format!("{newest},{NO_ENTRY}");
    }
    unanswered.extend(parts.into_iter().filter_map(|part| Some((part.topic.to_string(), part.failure?))));
    reply::json(json!({ "ids": ids, "newest": newest, "kafka": is_kafka_log, "unanswered": unanswered }))
}

/// Returns entries of one ledger with their content, from `upTo` back to `first`.
pub(super) async fn entries(TopicInPath(topic): TopicInPath, asked: Asked) -> Answer {
    let page: Value = ask(&asked.network, &topic, asked.question(INSPECTOR, READ)).await?;
    let entries = page["entries"].as_array().map_or(&[][..], Vec::as_slice);
    let ends = [entries.last(), entries.first()].into_iter().filter_map(|one| one?["metadata"]["message-id"].as_str());
    let mut ends = Vec::from_iter(ends);
    ends.dedup();
    let mut response = reply::confidential_json(&page)?;
    response.extensions_mut().insert(Viewed::Messages(ends.join(" to ")));
    Ok(response)
}

/// Returns one more than `limit` ids, newest first, within the bounds `upTo`, `offset`, `before` and `since`.
pub(crate) async fn newest(broker: &Broker, question: &Question) -> Result<Vec<String>, BrokerError> {
    let topic = question.topic("topic")?;
    let mut last = match question.text("upTo") {
        Some(NO_ENTRY) => return Ok(Vec::new()),
        Some(OLDEST) => return oldest(broker, question).await,
        Some(id) => position(id)?,
        None => Position::new(i64::MAX, i64::MAX),
    };
    if let Some(offset) = question.number("offset")? {
        last = broker.position_of_index(&topic, offset).await?.map_or(last, |found| found.min(last));
    }
    stored(broker, question, Position::EARLIEST, last, Order::NewestFirst).await
}

/// Like [`newest`], oldest first. The bounds `after` and `offset` say where the list begins.
async fn oldest(broker: &Broker, question: &Question) -> Result<Vec<String>, BrokerError> {
    let mut first = match question.text("after").filter(|id| *id != NO_ENTRY).map(position).transpose()? {
        Some(after) => Position::new(after.ledger.0, after.entry.0.saturating_add(1)),
        None => Position::EARLIEST,
    };
    if let Some(offset) = question.number("offset")? {
        let Some(found) = broker.position_of_index(&question.topic("topic")?, offset).await? else {
            return Ok(Vec::new());
        };
        first = first.max(found);
    }
    stored(broker, question, first, Position::new(i64::MAX, i64::MAX), Order::OldestFirst).await
}

/// Returns one more than `limit` ids from `first` to `last` inclusive, within the bounds `before` and `since`.
async fn stored(
    broker: &Broker,
    question: &Question,
    mut first: Position,
    mut last: Position,
    order: Order,
) -> Result<Vec<String>, BrokerError> {
    let (topic, count) = (question.topic("topic")?, question.limit()?.min(MAX_SHOWN) + 1);
    if let Some(before_ms) = question.number("before")? {
        let next = broker.message_id_by_time(&topic, before_ms).await?;
        last = last.min(Position::new(next.ledger.0, next.entry.0 - 1));
    }
    if let Some(since_ms) = question.number("since")? {
        first = first.max(broker.message_id_by_time(&topic, since_ms).await?);
    }
    let stats = broker.topic_internal_stats(&topic).await?;
    let confirmed = position(&stats.last_confirmed_entry)?;
    let last = last.min(confirmed);
    // The log may be trimmed meanwhile, so the compacted ledger stands only for what precedes these statistics.
    let log_start = stats.ledgers.first().map_or(Position::LATEST, |one| Position::new(one.ledger_id, -1));
    let before_log = first..log_start.min(Position::new(last.ledger.0, last.entry.0.saturating_add(1)));
    let ledgers = stats.ledgers.iter().filter(|one| (first.ledger.0..=last.ledger.0).contains(&one.ledger_id));
    let all = ledgers.flat_map(|one| {
        // The statistics leave out the entries of the open ledger.
        let end = if one.ledger_id == confirmed.ledger.0 { confirmed.entry.0 } else { one.entries as i64 - 1 };
        let end = if one.ledger_id == last.ledger.0 { end.min(last.entry.0) } else { end };
        let start = if one.ledger_id == first.ledger.0 { first.entry.0.max(0) } else { 0 };
        (start..=end).map(move |entry| Position::new(one.ledger_id, entry))
    });
    let positions: Vec<Position> = match order {
        Order::NewestFirst => {
            let mut newest = Vec::from_iter(all.rev().take(count));
            if newest.len() < count {
                let missing = (count - newest.len()) as u32;
                newest.extend(broker.last_trimmed(&topic, before_log, missing).await?.into_iter().rev());
            }
            newest
        }
        Order::OldestFirst => {
            broker.first_trimmed(&topic, before_log, count as u32).await?.into_iter().chain(all).take(count).collect()
        }
    };
    Ok(positions.iter().map(Position::to_string).collect())
}

pub(crate) async fn outline(broker: &Broker, question: &Question) -> Result<Outline, BrokerError> {
    let message = broker.message(&question.topic("topic")?, position(question.required("upTo")?)?).await?;
    Ok(message.map_or((0, 1), |one| (one.metadata.publish_time, one.metadata.num_messages_in_batch().max(1) as usize)))
}

pub(crate) async fn read(broker: &Broker, question: &Question) -> Result<MessagePage, BrokerError> {
    let (topic, newest) = (question.topic("topic")?, position(question.required("upTo")?)?);
    let (first, limit) = (question.number("first")?.unwrap_or(0), question.limit()?.min(MAX_SHOWN));
    let translator = broker.topic_schemas().translator_with_source(&topic).await?;
    MessagePage::read(broker, &topic, newest, first, limit, Some(&translator)).await
}

/// Takes the next entry of all parts until there are `limit` messages. A single part needs no reads for that, and
/// each of its entries counts as one.
async fn merge(asked: &Asked, parts: &mut [Part], order: Order, limit: usize) -> Vec<Value> {
    let (mut listed, mut messages, has_several) = (Vec::new(), 0, parts.len() > 1);
    if has_several {
        for some in parts.chunks_mut(CONCURRENT_PARTITIONS) {
            let asking = Vec::from_iter(some.iter_mut().map(|part| part.read_outline(asked)));
            join_all(asking).await;
        }
    }
    while messages < limit {
        let left = parts.iter_mut().enumerate().filter(|(_, part)| !part.ids.is_empty());
        let next = match order {
            Order::NewestFirst => left.max_by_key(|(_, part)| part.outline.0),
            Order::OldestFirst => left.min_by_key(|(_, part)| part.outline.0),
        };
        let Some((index, part)) = next else { break };
        let Some(id) = part.ids.pop_front() else { break };
        listed.push(json!({ "part": index, "id": id, "previous": part.next_id() }));
        messages += part.outline.1;
        if has_several && messages < limit {
            part.read_outline(asked).await;
        }
    }
    listed
}

impl Part {
    fn next_id(&self) -> &str {
        self.ids.front().map_or(NO_ENTRY, String::as_str)
    }

    async fn read_outline(&mut self, asked: &Asked) {
        if let Some(id) = self.ids.front() {
            let answer = ask(&asked.network, &self.topic, asked.question(INSPECTOR, OUTLINE).with("upTo", id)).await;
            self.note_outline(answer);
        }
    }

    /// An unreadable entry ends the part. It cannot be skipped, because the page fetches whole ranges of a ledger.
    fn note_outline(&mut self, answer: Result<Outline, BrokerError>) {
        match answer {
            Ok(outline) => self.outline = outline,
            Err(error) => {
                self.failure = Some(format!("cannot read the entry {}: {}", self.next_id(), error.message));
                self.ids.clear();
            }
        }
    }
}

pub(super) async fn ask<T: DeserializeOwned>(
    network: &Network,
    topic: &TopicName,
    question: Question,
) -> Result<T, BrokerError> {
    let question = question.with("topic", topic);
    network.broker().retry_while_moving(|| network.inspect_owner(topic, &question)).await
}

fn position(id: &str) -> Result<Position, BrokerError> {
    let numbers = id.split_once(':').and_then(|(ledger, entry)| ledger.parse().ok().zip(entry.parse().ok()));
    let (ledger, entry) = numbers.ok_or_else(|| Question::invalid("upTo", "ids of the form LEDGER:ENTRY"))?;
    Ok(Position::new(ledger, entry))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unreadable_entry_ends_its_part_and_is_named() {
        let topic = TopicName::parse("persistent://a/b/c").unwrap();
        let mut part = Part { topic, ids: ["7:1", "7:0"].map(String::from).into(), outline: (0, 1), failure: None };
        part.note_outline(Err(BrokerError::new(BrokerErrorKind::Persistence, "no bookie")));
        assert_eq!((part.next_id(), part.failure.as_deref()), (NO_ENTRY, Some("cannot read the entry 7:1: no bookie")));
    }
}
