//! Stream queues. Each consumer is a reader of the topic, and an offset is the index of a message there.
//!
//! Nobody consumes from the queue's own subscription. Its backlog is what the stream keeps, and `retention` shortens it.
//! A reader keeps nothing: one that falls behind continues at the oldest message that is still stored.

pub(crate) mod retention;

use amq_protocol::types::{AMQPValue, FieldTable};
use broker::api::{BrokerError, BrokerErrorKind, FetchError, Position, Session, TopicName, search_from};
use gateway::Message;
use serde::{Deserialize, Serialize};

use crate::codec::{as_integer, as_text};
use crate::exception::Exception;
use crate::queue::SUBSCRIPTION;
use crate::records::{interval_ms, invalid};

/// The beginning of the name of a consumer's subscription.
pub(crate) const READER_PREFIX: &str = "amqp-stream-";

/// The argument of a consumer, and the header of each delivery.
pub(crate) const OFFSET: &str = "x-stream-offset";

const FILTER: &str = "x-stream-filter";
const MATCH_UNFILTERED: &str = "x-stream-match-unfiltered";
const FILTER_VALUE: &str = "x-stream-filter-value";

/// The chunks of a message are stored within this time, because a publish waits only half as long for its topic.
const CHUNKS_APART_MS: u64 = 60_000;

/// Where a consumer wants to start. It is sent to the topic's owner as JSON.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Start {
    /// The consumer gets what the stream has, or will have, from this offset on.
    Offset(u64),
    Last,
    Next,
    UnixMs(u64),
}

/// The owner's answer to a [`Start`].
#[derive(Serialize, Deserialize)]
pub(crate) struct Located {
    pub(crate) offset: u64,
    /// The ledger and the entry from which a reader finds the whole message at `offset`, and all later ones.
    pub(crate) position: (i64, i64),
}

/// Decides which of the messages that are read a consumer gets.
pub(crate) struct Selection {
    pub(crate) first_offset: u64,
    /// `None` if the consumer wants all messages.
    filter: Option<Vec<String>>,
    matches_unfiltered: bool,
}

impl Start {
    pub(crate) fn parse(arguments: &FieldTable, now_ms: u64) -> Result<Start, Exception> {
        let Some(value) = arguments.inner().get(OFFSET) else { return Ok(Start::Next) };
        let start = match (value, as_text(value)) {
            (_, Some("first")) => Some(Start::Offset(0)),
            (_, Some("last")) => Some(Start::Last),
            (_, Some("next")) => Some(Start::Next),
            (_, Some(interval)) => interval_ms(interval).map(|ms| Start::UnixMs(now_ms.saturating_sub(ms))),
            (AMQPValue::Timestamp(seconds), None) => Some(Start::UnixMs(seconds.saturating_mul(1000))),
            (_, None) => as_integer(value).map(|offset| Start::Offset(offset.try_into().unwrap_or(0))),
        };
        start.ok_or_else(|| {
            invalid(OFFSET, "expected first, last, next, an offset, a timestamp or an interval such as 1h")
        })
    }

    /// Runs on the topic's owner. With `has_chunks`, a message may begin long before its offset.
    pub(crate) async fn locate(
        self,
        session: &Session,
        topic: &TopicName,
        has_chunks: bool,
    ) -> Result<Located, BrokerError> {
        let (broker, mut log) = (session.broker(), session.open_log(topic).await?);
        let end = log.offsets().map_err(unavailable)?.end;
        let first = broker.first_unacknowledged(topic, SUBSCRIPTION).await?.map_or(end, |offsets| offsets.start);
        let wanted = match self {
            Start::Offset(offset) => offset,
            Start::Last => end.saturating_sub(1),
            Start::Next => end,
            Start::UnixMs(time) => log.offset_at_time(time).await.map_err(unavailable)?.unwrap_or(end),
        };
        let offset = wanted.max(first);
        // At the end, reading starts with the last entry, so that nothing is missed until the reader has subscribed.
        let mut from = offset.min(end.saturating_sub(1));
        if has_chunks && first < from {
            let entries = search_from(&mut log, from).await.map_err(unavailable)?.entries;
            let time = entries.first().and_then(|entry| entry.stored_ms).unwrap_or(0).saturating_sub(CHUNKS_APART_MS);
            from = log.offset_at_time(time).await.map_err(unavailable)?.unwrap_or(first).clamp(first, from);
        }
        let position = broker.position_of_index(topic, from).await?.unwrap_or(Position::EARLIEST);
        Ok(Located { offset, position: (position.ledger.0, position.entry.0) })
    }
}

impl Selection {
    pub(crate) fn parse(arguments: &FieldTable) -> Result<Selection, Exception> {
        let texts = |value: &AMQPValue| {
            let values = value.as_array().map_or(std::slice::from_ref(value), |values| values.as_slice());
            let texts: Option<Vec<_>> = values.iter().map(|value| as_text(value).map(str::to_owned)).collect();
            texts.ok_or_else(|| invalid(FILTER, "expected a string or an array of strings"))
        };
        let matches_unfiltered = arguments.inner().get(MATCH_UNFILTERED).map_or(Some(false), AMQPValue::as_bool);
        Ok(Selection {
            first_offset: 0,
            filter: arguments.inner().get(FILTER).map(texts).transpose()?,
            matches_unfiltered: matches_unfiltered.ok_or_else(|| invalid(MATCH_UNFILTERED, "expected a boolean"))?,
        })
    }

    pub(crate) fn includes(&self, offset: Option<u64>, message: &Message) -> bool {
        let matches = |filter: &Vec<String>| {
            message.text(FILTER_VALUE).map_or(self.matches_unfiltered, |value| filter.iter().any(|one| one == value))
        };
        offset.is_none_or(|offset| offset >= self.first_offset) && self.filter.as_ref().is_none_or(matches)
    }
}

fn unavailable(error: FetchError) -> BrokerError {
    BrokerError::new(BrokerErrorKind::ServiceNotReady, error.to_string())
}
