//! Statistics of the open sessions, in the format of Pulsar's `proxy-stats`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use pulsar_proto::TopicName;
use rate_limit::{TrafficCounter, TrafficCounters};
use serde::Serialize;
use serde_json::{Value, json};

/// The metrics of a session, in the order of [`SessionEvent::amounts`]. Despite their names they are counts per minute.
const METRICS: [&str; 6] = [
    "ns_msg_publish_rate",
    "ns_byte_publish_rate",
    "ns_msg_failure_rate",
    "ns_msg_deliver_rate",
    "ns_byte_deliver_rate",
    "ns_msg_ack_rate",
];

/// The traffic counters of all open sessions.
pub(crate) type Sessions = TrafficCounters<SessionInfo, { METRICS.len() }>;
/// The traffic counter of one session.
pub(crate) type SessionCounter = TrafficCounter<SessionInfo, { METRICS.len() }>;

/// The sessions of one topic.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct TopicSessions {
    producer_stats: Vec<Value>,
    consumer_stats: Vec<Value>,
}

/// The description of a session that is shown in statistics.
#[derive(Clone)]
pub(crate) struct SessionInfo {
    /// The session's topic, or the first one if it has several.
    pub topic: TopicName,
    /// The client's address.
    pub from: Option<SocketAddr>,
    /// `None` for a producer.
    pub subscription: Option<SubscriptionInfo>,
}

/// The subscription of a consumer or reader session.
#[derive(Clone)]
pub(crate) struct SubscriptionInfo {
    /// `None` for a reader.
    pub name: Option<String>,
    /// The subscription type, such as `Exclusive`.
    pub kind: String,
    /// `Durable` or `NonDurable`.
    pub mode: String,
}

/// Traffic that a session adds to its counter.
pub(crate) enum SessionEvent {
    Published { messages: u32, bytes: usize },
    Failed { messages: u32 },
    Delivered { bytes: usize },
    Acknowledged,
}

impl SessionEvent {
    /// The amounts that this event adds to each of the [`METRICS`].
    pub(crate) fn amounts(self) -> [u64; METRICS.len()] {
        match self {
            SessionEvent::Published { messages, bytes } => [messages.into(), bytes as u64, 0, 0, 0, 0],
            SessionEvent::Failed { messages } => [0, 0, messages.into(), 0, 0, 0],
            SessionEvent::Delivered { bytes } => [0, 0, 0, 1, bytes as u64, 0],
            SessionEvent::Acknowledged => [0, 0, 0, 0, 0, 1],
        }
    }
}

pub(crate) fn by_topic(sessions: &Sessions, now: Duration) -> BTreeMap<String, TopicSessions> {
    let mut topics: BTreeMap<String, TopicSessions> = BTreeMap::new();
    for (info, counts) in sessions.read(now) {
        let topic = topics.entry(info.topic.to_string()).or_default();
        let [published, _, _, delivered, ..] = counts.total;
        // Format the address as Java does.
        let from = info.from.map(|address| format!("/{address}"));
        match info.subscription {
            None => topic.producer_stats.push(json!({ "remoteConnection": from, "numberOfMsgPublished": published })),
            Some(SubscriptionInfo { name, kind, mode }) => topic.consumer_stats.push(json!({
                "remoteConnection": from,
                "subscriptionName": name,
                "subscriptionType": kind,
                "subscriptionMode": mode,
                "numberOfMsgDelivered": delivered,
            })),
        }
    }
    topics
}

pub(crate) fn by_namespace(sessions: &Sessions, now: Duration) -> Vec<Value> {
    let mut namespaces: BTreeMap<String, BTreeMap<&str, u64>> = BTreeMap::new();
    for (info, counts) in sessions.read(now) {
        let sums = namespaces.entry(info.topic.namespace_str().to_owned()).or_default();
        METRICS.into_iter().zip(counts.recent).for_each(|(name, count)| *sums.entry(name).or_default() += count);
    }
    namespaces.iter().map(|(name, sums)| json!({ "metrics": sums, "dimensions": { "namespace": name } })).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_minute_is_added_up_by_namespace() {
        let sessions = Sessions::default();
        let begin = |topic: &str| {
            sessions.register(SessionInfo { topic: topic.parse().unwrap(), from: None, subscription: None })
        };
        let tallies = ["t/n/a", "t/n/b"].map(begin);
        for tally in &tallies {
            for event in [
                SessionEvent::Published { messages: 2, bytes: 9 },
                SessionEvent::Failed { messages: 3 },
                SessionEvent::Delivered { bytes: 5 },
            ] {
                tally.add(Duration::ZERO, event.amounts());
            }
        }
        tallies[0].add(Duration::ZERO, SessionEvent::Acknowledged.amounts());
        let [group] = &by_namespace(&sessions, rate_limit::COUNTER_WINDOW)[..] else { panic!("one namespace") };
        assert_eq!(METRICS.map(|name| group["metrics"][name].as_u64().unwrap()), [4, 18, 6, 2, 10, 1]);
    }
}
