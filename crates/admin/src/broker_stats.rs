//! Statistics of all topics of this broker at once, in the form of the original's load reports.

use std::collections::{BTreeMap, VecDeque};

use access::Right;
use axum::body::Body;
use axum::extract::State;
use axum::http::header;
use axum::response::IntoResponse;
use broker::Broker;
use broker::door::TopicName;
use broker::stats::{ConsumerStats, PublisherStats, SubscriptionStats, TopicInternalStats, TopicStats};
use bytes::Bytes;
use serde_json::{Value, json};

use crate::reply::{self, Answer};
use crate::rights::{Routes, get};
use crate::{Admin, metrics};

pub(crate) fn routes() -> Routes {
    // There is no load to be shared out: the answer of the original's load manager for one broker.
    let nothing = || async { reply::done() };
    Routes::new()
        .route("/topics", get(Right::SuperUser, topics))
        .route("/metrics", get(Right::SuperUser, metrics::monitoring))
        .route("/load-report", get(Right::SuperUser, nothing))
}

/// Namespace, bundle and domain of a topic: the objects it lies in.
type Place = (String, String, &'static str);

/// How far the text has come: one topic is asked for at a time, and no more is held than its text.
struct Writing {
    broker: Broker,
    topics: VecDeque<(Place, TopicName)>,
    last: Option<Place>,
    ended: bool,
}

async fn topics(State(admin): State<Admin>) -> Answer {
    let mut places: BTreeMap<(Place, String), TopicName> = BTreeMap::new();
    for metrics in admin.broker.topic_metrics(Default::default()).await.topics {
        let Ok(topic) = TopicName::parse(&metrics.topic) else { continue };
        let domain = if topic.is_persistent() { "persistent" } else { "non-persistent" };
        let bundle = admin.broker.bundle_of(&topic).await?;
        places.insert(((topic.namespace_str().to_owned(), bundle, domain), metrics.topic), topic);
    }
    let topics = places.into_iter().map(|((place, _), topic)| (place, topic)).collect();
    let writing = Writing { broker: admin.broker.clone(), topics, last: None, ended: false };
    let pieces = futures_util::stream::unfold(writing, |mut writing| async {
        let piece = writing.next_piece().await?;
        Some((Ok::<Bytes, std::convert::Infallible>(piece), writing))
    });
    Ok(([(header::CONTENT_TYPE, "application/json")], Body::from_stream(pieces)).into_response())
}

impl Writing {
    async fn next_piece(&mut self) -> Option<Bytes> {
        while let Some((place, topic)) = self.topics.pop_front() {
            let stats = self.broker.topic_stats(&topic).await;
            let internal = self.broker.topic_internal_stats(&topic).await;
            // What was closed or deleted meanwhile is not there any more.
            let (Ok(stats), Ok(internal)) = (stats, internal) else { continue };
            let mut text = self.passage_to(&place);
            text.push_str(&format!("{}:{}", json!(topic.as_str()), one_topic(&stats, &internal)));
            self.last = Some(place);
            return Some(text.into());
        }
        if self.ended {
            return None;
        }
        self.ended = true;
        Some(Bytes::from_static(if self.last.is_some() { b"}}}}" } else { b"{}" }))
    }

    /// Leaves the objects that the next topic is not in, and enters those it is.
    fn passage_to(&self, place: &Place) -> String {
        let (namespace, bundle, domain) = (json!(place.0), json!(place.1), json!(place.2));
        match &self.last {
            None => format!("{{{namespace}:{{{bundle}:{{{domain}:{{"),
            Some(last) if last == place => ",".to_owned(),
            Some(last) if (&last.0, &last.1) == (&place.0, &place.1) => format!("}},{domain}:{{"),
            Some(last) if last.0 == place.0 => format!("}}}},{bundle}:{{{domain}:{{"),
            Some(_) => format!("}}}}}},{namespace}:{{{bundle}:{{{domain}:{{"),
        }
    }
}

fn one_topic(stats: &TopicStats, internal: &TopicInternalStats) -> Value {
    let subscriptions: serde_json::Map<String, Value> =
        stats.subscriptions.iter().map(|(name, one)| (name.clone(), subscription(one, name, internal))).collect();
    json!({
        "publishers": stats.publishers.iter().map(publisher).collect::<Vec<Value>>(),
        "replication": {},
        "subscriptions": subscriptions,
        "producerCount": stats.publishers.len(),
        "averageMsgSize": stats.average_msg_size,
        "msgRateIn": stats.msg_rate_in,
        "msgRateOut": stats.msg_rate_out,
        "msgInCount": stats.msg_in_counter,
        "bytesInCount": stats.bytes_in_counter,
        "msgOutCount": stats.msg_out_counter,
        "bytesOutCount": stats.bytes_out_counter,
        "msgThroughputIn": stats.msg_throughput_in,
        "msgThroughputOut": stats.msg_throughput_out,
        "storageSize": stats.storage_size,
        "backlogSize": stats.backlog_size,
        "pendingAddEntriesCount": internal.pending_add_entries_count,
        "filteredEntriesCount": 0,
    })
}

fn publisher(stats: &PublisherStats) -> Value {
    json!({
        "msgRateIn": stats.msg_rate_in,
        "msgThroughputIn": stats.msg_throughput_in,
        "averageMsgSize": stats.average_msg_size,
        "address": stats.address,
        "producerId": stats.producer_id,
        "producerName": stats.producer_name,
        "connectedSince": stats.connected_since,
        "clientVersion": stats.client_version,
        "metadata": stats.metadata,
    })
}

fn subscription(stats: &SubscriptionStats, name: &str, internal: &TopicInternalStats) -> Value {
    let cursor = internal.cursors.get(name).cloned().unwrap_or_default();
    let mut shown = json!({
        "consumers": stats.consumers.iter().map(|one| consumer(one, &stats.sub_type)).collect::<Vec<Value>>(),
        "msgBacklog": stats.msg_backlog,
        "msgRateExpired": stats.msg_rate_expired,
        "msgRateOut": stats.msg_rate_out,
        "messageAckRate": stats.message_ack_rate,
        "msgThroughputOut": stats.msg_throughput_out,
        "msgRateRedeliver": stats.msg_rate_redeliver,
        "numberOfEntriesSinceFirstNotAckedMessage": cursor.number_of_entries_since_first_not_acked_message,
        "totalNonContiguousDeletedMessagesRange": stats.non_contiguous_deleted_messages_ranges,
        "type": stats.sub_type,
        "filterProcessedMsgCount": 0,
        "filterAcceptedMsgCount": 0,
        "filterRejectedMsgCount": 0,
        "filterRescheduledMsgCount": 0,
    });
    if is_shared(&stats.sub_type) {
        shown["blockedSubscriptionOnUnackedMsgs"] = json!(stats.blocked_subscription_on_unacked_msgs);
        shown["unackedMessages"] = json!(stats.unacked_messages);
    }
    shown
}

fn consumer(stats: &ConsumerStats, sub_type: &str) -> Value {
    let mut shown = json!({
        "address": stats.address,
        "consumerName": stats.consumer_name,
        "availablePermits": stats.available_permits,
        "connectedSince": stats.connected_since,
        "msgRateOut": stats.msg_rate_out,
        "msgThroughputOut": stats.msg_throughput_out,
        "msgRateRedeliver": stats.msg_rate_redeliver,
        "avgMessagesPerEntry": stats.avg_messages_per_entry,
        "messageAckRate": stats.message_ack_rate,
        "clientVersion": stats.client_version,
        "metadata": stats.metadata,
    });
    if is_shared(sub_type) {
        shown["unackedMessages"] = json!(stats.unacked_messages);
        shown["blockedConsumerOnUnackedMsgs"] = json!(stats.blocked_consumer_on_unacked_msgs);
    }
    shown
}

/// Where single messages are held by consumers.
fn is_shared(sub_type: &str) -> bool {
    matches!(sub_type, "Shared" | "Key_Shared")
}
