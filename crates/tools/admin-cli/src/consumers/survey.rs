//! Finds who consumes a topic, and how far behind each is.

use clap::ValueEnum;
use http_client::StatusCode;
use pulsar_proto::TopicName;
use pulsar_proto::topic_name::encode_form;
use serde_json::{Value, json};

use super::{Topic, figure, get, path};
use crate::failure::Failure;
use crate::server::{Server, is_missing, now_ms};

/// The most rows that the routes for Kafka's groups and MQTT's sessions return.
const MAX_ITEMS: usize = 10_000;

const STATS_QUERY: &str = "getEarliestTimeInBacklog=true&getPreciseBacklog=true&excludePublishers=true";

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Kind {
    /// A subscription of Pulsar, which is also what RocketMQ's groups and the shared groups of Kafka and MQTT are
    Subscription,
    /// A consumer group of Kafka
    Group,
    /// A queue of AMQP
    Queue,
    /// A persistent session of MQTT
    Session,
    /// A persistent session of MQTT that has no subscription of its own.
    #[value(skip)]
    RoutedSession,
    /// The subscription that keeps the messages of many routed sessions.
    #[value(skip)]
    Router,
    /// A subscription that ends with its connection.
    #[value(skip)]
    Reader,
}

/// How far one consumer is behind on one topic. A figure that is not known is `None`.
#[derive(Debug)]
pub(super) struct Row {
    pub(super) topic: String,
    pub(super) kind: Kind,
    pub(super) name: String,
    /// The tenant whose coordinator has a Kafka group.
    pub(super) tenant: Option<String>,
    pub(super) messages: Option<u64>,
    pub(super) is_exact: bool,
    /// The age of the oldest message that waits.
    pub(super) seconds: Option<u64>,
    pub(super) is_connected: bool,
    /// Why messages wait, if that is known.
    pub(super) reason: Option<&'static str>,
}

#[derive(Default)]
pub(super) struct Survey {
    pub(super) rows: Vec<Row>,
    /// What is missing from the rows, and why.
    pub(super) gaps: Vec<String>,
}

impl Survey {
    /// Returns the subscriptions and groups of one topic.
    pub(super) async fn of_topic(server: &mut impl Server, topic: &Topic) -> Result<Survey, Failure> {
        let mut survey = Survey::default();
        survey.add_subscriptions(server, &topic.name, topic.partitions > 0).await?;
        survey.add_groups(server, Some(&topic.name)).await;
        Ok(survey)
    }

    /// Adds the subscriptions of a topic, which the broker opens for that.
    pub(super) async fn add_subscriptions(
        &mut self,
        server: &mut impl Server,
        topic: &TopicName,
        is_partitioned: bool,
    ) -> Result<(), Failure> {
        let route = if is_partitioned { "partitioned-stats?perPartition=false&" } else { "stats?" };
        let stats = get(server, path(topic, &format!("{route}{STATS_QUERY}"))).await?;
        let mut counts = Value::Null;
        if members(&stats["subscriptions"]).any(|(_, one)| one["msgBacklog"] != 0) {
            // Pulsar does not have this route.
            counts = optional(get(server, path(topic, "messageBacklogs")).await)?;
        }
        let row = |(name, stats): (&String, &Value)| subscription(topic, name, stats, &counts, now_ms());
        self.rows.extend(members(&stats["subscriptions"]).filter_map(row));
        Ok(())
    }

    /// Adds Kafka's groups, on one topic or on all.
    pub(super) async fn add_groups(&mut self, server: &mut impl Server, topic: Option<&TopicName>) {
        let groups = self.list(server, "kafka/groups", topic, "Kafka groups").await;
        self.rows.extend(items(&groups).map(group));
    }

    /// Adds the routed sessions on the topics whose router has a backlog. Only a tenant's admin sees them.
    pub(super) async fn add_routed_sessions(&mut self, server: &mut impl Server, topic: Option<&TopicName>) {
        let routers = self.rows.iter().filter(|row| row.kind == Kind::Router && row.is_behind());
        let topics: Vec<String> = routers.map(|row| row.topic.clone()).collect();
        if !topics.is_empty() {
            let sessions = self.list(server, "mqtt/sessions", topic, "MQTT sessions").await;
            self.rows.extend(items(&sessions).flat_map(|session| routed_session(session, &topics)));
        }
    }

    /// Notes the brokers that a list of all brokers lacks.
    pub(super) fn note_unanswered(&mut self, answer: &Value, what: &str) {
        let gap = |(broker, reason): (&String, &Value)| format!("the {what} of {broker}: {}", text(reason));
        self.gaps.extend(members(&answer["unanswered"]).map(gap));
    }

    /// Returns the items of a protocol's list. There are none if the protocol is off, or the server is Pulsar.
    async fn list(&mut self, server: &mut impl Server, route: &str, topic: Option<&TopicName>, what: &str) -> Value {
        let only = topic.map(|topic| format!("&topic={}", encode_form(topic.as_str()))).unwrap_or_default();
        let mut answer = match optional(get(server, format!("/admin/v2/{route}?limit={MAX_ITEMS}{only}")).await) {
            Ok(answer @ Value::Object(_)) => answer,
            Ok(_) | Err(Failure::Refused { status: StatusCode::PRECONDITION_FAILED, .. }) => return Value::Null,
            Err(failure) => {
                self.gaps.push(format!("the {what}: {}", cli_tools::chain(&failure)));
                return Value::Null;
            }
        };
        self.note_unanswered(&answer, what);
        if answer["more"] == true {
            self.gaps.push(format!("the {what} beyond the first {MAX_ITEMS}"));
        }
        answer["items"].take()
    }
}

impl Kind {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Kind::Subscription => "subscription",
            Kind::Group => "group",
            Kind::Queue => "queue",
            Kind::Session | Kind::RoutedSession => "session",
            Kind::Router => "router",
            Kind::Reader => "reader",
        }
    }
}

impl Row {
    pub(super) fn is_behind(&self) -> bool {
        self.messages != Some(0)
    }

    /// Formats the number of messages, with a `~` before an estimate.
    pub(super) fn messages_text(&self) -> String {
        let mark = if self.is_exact || self.messages.is_none() { "" } else { "~" };
        format!("{mark}{}", figure(self.messages))
    }

    /// The names of the fields are a public interface.
    pub(super) fn to_json(&self) -> Value {
        json!({
            "topic": self.topic,
            "kind": self.kind.as_str(),
            "name": self.name,
            "messages": self.messages,
            "exact": self.is_exact,
            "seconds": self.seconds,
            "connected": self.is_connected,
            "reason": self.reason,
        })
    }
}

/// `counts` has the backlogs in messages, by partition and subscription.
fn subscription(topic: &TopicName, name: &str, stats: &Value, counts: &Value, now_ms: i64) -> Option<Row> {
    let has_flag = |flag: &str| stats["subscriptionProperties"].get(flag).is_some();
    // `docs/protocols/names.md` describes these names.
    let kind = match stats["durable"] == false {
        true if name.starts_with("mqtt.wildcards-") => return None,
        true => Kind::Reader,
        false if has_flag("queue.declared") => Kind::Queue,
        false if has_flag("hulse.private") && name.starts_with("mqtt.sessions-") => Kind::Router,
        false if has_flag("hulse.private") && name.contains(':') || name.starts_with("mqtt.session.") => Kind::Session,
        false => Kind::Subscription,
    };
    let parts = || members(counts).filter_map(|(_, part)| part.get(name));
    let sum = |field: &str| parts().map(|part| number(&part[field])).sum::<u64>();
    // A partition whose broker has not counted contributes one message for each entry.
    let uncounted = number(&stats["msgBacklog"]).saturating_sub(sum("entries"));
    let messages = sum("messages") + uncounted;
    let oldest_ms = stats["earliestMsgPublishTimeInBacklog"].as_i64().filter(|unix_ms| *unix_ms > 0);
    let is_connected = items(&stats["consumers"]).next().is_some();
    let is_blocked = stats["blockedSubscriptionOnUnackedMsgs"] == true
        || is_connected && items(&stats["consumers"]).all(|one| one["blockedConsumerOnUnackedMsgs"] == true);
    let reasons = [
        (stats["unreadablePosition"].is_string(), "unreadable entry"),
        (!is_connected && kind != Kind::Router, "no consumer"),
        (is_blocked, "too many unacknowledged"),
        (number(&stats["msgDelayed"]) > 0 && stats["msgBacklogNoDelayed"] == 0, "delayed"),
    ];
    Some(Row {
        topic: topic.to_string(),
        kind,
        name: name.to_owned(),
        tenant: None,
        messages: Some(messages),
        is_exact: uncounted == 0 && parts().all(|part| part["exact"] == true),
        seconds: match messages {
            0 => Some(0),
            _ => oldest_ms.map(|oldest_ms| (now_ms - oldest_ms).max(0).cast_unsigned() / 1000),
        },
        is_connected,
        reason: reasons.into_iter().find(|(applies, _)| *applies && messages > 0).map(|(_, reason)| reason),
    })
}

fn group(item: &Value) -> Row {
    let messages = item["lag"].as_u64();
    Row {
        topic: text(&item["topic"]).to_owned(),
        kind: Kind::Group,
        name: text(&item["group"]).to_owned(),
        tenant: item["tenant"].as_str().map(str::to_owned),
        messages,
        is_exact: messages.is_some() && item["lagIsEstimate"] != true,
        seconds: item["lagSeconds"].as_u64(),
        is_connected: item["state"] != "Empty",
        reason: item["stall"].as_str().map(|stall| match stall {
            "noMembers" => "no consumer",
            "notCommitting" => "not committing",
            "openTransaction" => "open transaction",
            "recordsDeleted" => "unread messages were deleted",
            "rebalancing" => "rebalancing",
            _ => "stalled",
        }),
    }
}

/// Returns a row for each of `topics` on which messages wait for the session. It counts a batch as one message.
fn routed_session(session: &Value, topics: &[String]) -> Vec<Row> {
    let is_connected = session["connected"] == true;
    let row = |topic: &String| {
        let is_part = |part: &str| {
            part == topic || TopicName::parse(part).is_ok_and(|part| part.partitioned_topic().as_str() == topic)
        };
        let parts = members(&session["backlogByTopic"]).filter(|(part, _)| is_part(part));
        let messages = parts.map(|(_, count)| number(count)).sum();
        (messages > 0).then(|| Row {
            topic: topic.clone(),
            kind: Kind::RoutedSession,
            name: text(&session["subscription"]).to_owned(),
            tenant: None,
            messages: Some(messages),
            is_exact: false,
            seconds: None,
            is_connected,
            reason: (!is_connected).then_some("no consumer"),
        })
    };
    topics.iter().filter_map(row).collect()
}

/// Takes "not found" for `null`.
pub(super) fn optional(answer: Result<Value, Failure>) -> Result<Value, Failure> {
    answer.or_else(|failure| if is_missing(&failure) { Ok(Value::Null) } else { Err(failure) })
}

pub(super) fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn members(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn number(value: &Value) -> u64 {
    value.as_u64().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backlog_that_is_not_fully_counted_is_an_estimate() {
        let topic = TopicName::parse("t").unwrap();
        let stats = json!({"durable": true, "msgBacklog": 3, "earliestMsgPublishTimeInBacklog": 1000, "consumers": []});
        let part = |entries, messages, exact| json!({"s": {"entries": entries, "messages": messages, "exact": exact}});
        for (counts, expected) in [
            (json!({"0": part(1, 10, true), "1": part(2, 20, true)}), "30"),
            (json!({"0": part(1, 10, true), "1": part(2, 20, false)}), "~30"),
            (json!({"0": part(1, 10, true)}), "~12"),
            (Value::Null, "~3"),
        ] {
            let row = subscription(&topic, "s", &stats, &counts, 6500).unwrap();
            assert_eq!((row.messages_text().as_str(), row.seconds), (expected, Some(5)), "{counts}");
        }
    }
}
