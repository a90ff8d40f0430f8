//! `/admin/v2/broker-stats`: the statistics of all topics of this broker, in the format of Pulsar's load reports.

use std::collections::{BTreeMap, VecDeque};

use authorization::Permission;
use axum::body::Body;
use axum::extract::State;
use axum::http::header;
use axum::response::IntoResponse;
use broker::Broker;
use broker::api::{TopicBatch, TopicGroup};
use broker::stats::{ConsumerStats, PublisherStats, SubscriptionStats, TopicLoad};
use bytes::Bytes;
use serde::ser::{Serialize, SerializeMap, Serializer};
use serde_json::json;

use crate::permission_checks::{Routes, get};
use crate::reply::{self, Answer};
use crate::{Admin, metrics};

pub(crate) fn routes() -> Routes {
    Routes::new()
        .route("/topics", get(Permission::Monitor, topics))
        .route("/metrics", get(Permission::Monitor, metrics::monitoring))
        .route("/load-report", get(Permission::Monitor, load_report))
        .route("/load-balancer", get(Permission::Monitor, load_balancer))
}

/// A standalone broker has no load report, as in Pulsar.
async fn load_report(State(admin): State<Admin>) -> Answer {
    admin.broker.load_manager().load_report().map_or_else(reply::no_content, |report| reply::json(&*report))
}

/// Explains the load of the cluster and the leader's decisions. Pulsar does not have this endpoint.
async fn load_balancer(State(admin): State<Admin>) -> Answer {
    reply::json(admin.broker.load_manager().explain_load().await?)
}

/// Streams the statistics of all open topics. It keeps only one key per topic and the JSON of one batch of topics in
/// memory.
async fn topics(State(admin): State<Admin>) -> Answer {
    let groups = admin.broker.stats_collector().open_topics_in_groups().await?.into_iter();
    let batches = groups.flat_map(|(group, portions)| std::iter::repeat(group).zip(portions)).collect();
    let writer = StatsWriter { broker: admin.broker.clone(), batches, last: None, ended: false };
    let chunks =
        futures_util::stream::unfold(writer, |mut writer| async { Some((writer.next_chunk().await?, writer)) });
    Ok(([(header::CONTENT_TYPE, "application/json")], Body::from_stream(chunks)).into_response())
}

/// The state of the streamed JSON response.
struct StatsWriter {
    broker: Broker,
    /// The batches of topics still to write, each with its group: its namespace, bundle and domain.
    batches: VecDeque<(TopicGroup, TopicBatch)>,
    /// The group of the last topic that was written.
    last: Option<TopicGroup>,
    /// Whether the closing braces have been written.
    ended: bool,
}

impl StatsWriter {
    async fn next_chunk(&mut self) -> Option<serde_json::Result<Bytes>> {
        if let Some((group, batch)) = self.batches.pop_front() {
            let loads = self.broker.stats_collector().loads_of(batch).await;
            return Some(self.text_of(&group, &loads));
        }
        let end = Bytes::from_static(if self.last.is_some() { b"}}}}" } else { b"{}" });
        (!std::mem::replace(&mut self.ended, true)).then_some(Ok(end))
    }

    fn text_of(&mut self, group: &TopicGroup, loads: &[TopicLoad]) -> serde_json::Result<Bytes> {
        let mut text = Vec::new();
        for load in loads {
            if self.last.as_ref() == Some(group) {
                text.push(b',');
            } else {
                text.extend(self.transition_to(group).bytes());
                self.last = Some(group.clone());
            }
            serde_json::to_writer(&mut text, load.topic.as_str())?;
            text.push(b':');
            serde_json::to_writer(&mut text, &Topic(load))?;
        }
        Ok(text.into())
    }

    /// The JSON that closes the previous group's objects and opens those of `group`, as far as the two differ.
    fn transition_to(&self, group: &TopicGroup) -> String {
        let (namespace, bundle, domain) = (json!(group.namespace), json!(group.bundle), json!(group.domain));
        match &self.last {
            None => format!("{{{namespace}:{{{bundle}:{{{domain}:{{"),
            Some(last) if last.namespace != group.namespace => format!("}}}}}},{namespace}:{{{bundle}:{{{domain}:{{"),
            Some(last) if last.bundle != group.bundle => format!("}}}},{bundle}:{{{domain}:{{"),
            Some(_) => format!("}},{domain}:{{"),
        }
    }
}

/// Serializes a topic's statistics in the load report format.
struct Topic<'a>(&'a TopicLoad);
/// Serializes a producer's statistics in the load report format.
struct Publisher<'a>(&'a PublisherStats);
/// A subscription and its number of unacknowledged entries.
struct Subscription<'a>(&'a SubscriptionStats, u64);
/// A consumer and the type of its subscription.
struct Consumer<'a>(&'a ConsumerStats, &'a str);

/// Serializes the members of an object directly. `json!` would allocate for each member.
macro_rules! members {
    ($object:ident, { $($name:literal: $value:expr,)* }) => {
        $($object.serialize_entry($name, &$value)?;)*
    };
}

impl Serialize for Topic<'_> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let TopicLoad { stats, pending_adds, unacked_entries, .. } = self.0;
        let subscriptions: BTreeMap<_, _> = stats
            .subscriptions
            .iter()
            .zip(unacked_entries)
            .map(|((name, one), unacked)| (name, Subscription(one, *unacked)))
            .collect();
        let mut object = to.serialize_map(None)?;
        members!(object, {
            "publishers": stats.publishers.iter().map(Publisher).collect::<Vec<_>>(),
            "replication": stats.replication,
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
            "pendingAddEntriesCount": pending_adds,
            "filteredEntriesCount": 0,
        });
        object.end()
    }
}

impl Serialize for Publisher<'_> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let Self(stats) = self;
        let mut object = to.serialize_map(None)?;
        members!(object, {
            "msgRateIn": stats.msg_rate_in,
            "msgThroughputIn": stats.msg_throughput_in,
            "averageMsgSize": stats.average_msg_size,
            "address": stats.address,
            "producerId": stats.producer_id,
            "producerName": stats.producer_name,
            "connectedSince": stats.connected_since,
            "clientVersion": stats.client_version,
            "metadata": stats.metadata,
        });
        object.end()
    }
}

impl Serialize for Subscription<'_> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let Self(stats, unacked_entries) = self;
        let mut object = to.serialize_map(None)?;
        members!(object, {
            "consumers": stats.consumers.iter().map(|one| Consumer(one, &stats.sub_type)).collect::<Vec<_>>(),
            "msgBacklog": stats.msg_backlog,
            "msgRateExpired": stats.msg_rate_expired,
            "msgRateOut": stats.msg_rate_out,
            "messageAckRate": stats.message_ack_rate,
            "msgThroughputOut": stats.msg_throughput_out,
            "msgRateRedeliver": stats.msg_rate_redeliver,
            "numberOfEntriesSinceFirstNotAckedMessage": unacked_entries,
            "totalNonContiguousDeletedMessagesRange": stats.non_contiguous_deleted_messages_ranges,
            "type": stats.sub_type,
            "filterProcessedMsgCount": 0,
            "filterAcceptedMsgCount": 0,
            "filterRejectedMsgCount": 0,
            "filterRescheduledMsgCount": 0,
        });
        if is_shared(&stats.sub_type) {
            members!(object, {
                "blockedSubscriptionOnUnackedMsgs": stats.blocked_subscription_on_unacked_msgs,
                "unackedMessages": stats.unacked_messages,
            });
        }
        object.end()
    }
}

impl Serialize for Consumer<'_> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let Self(stats, sub_type) = self;
        let mut object = to.serialize_map(None)?;
        members!(object, {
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
            members!(object, {
                "unackedMessages": stats.unacked_messages,
                "blockedConsumerOnUnackedMsgs": stats.blocked_consumer_on_unacked_msgs,
            });
        }
        object.end()
    }
}

/// Whether the subscription type tracks individual unacknowledged messages per consumer.
fn is_shared(sub_type: &str) -> bool {
    matches!(sub_type, "Shared" | "Key_Shared")
}
