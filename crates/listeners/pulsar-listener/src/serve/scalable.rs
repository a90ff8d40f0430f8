//! The commands of Pulsar's V5 client, which sees every topic as a graph of segments. A classic topic has one segment
//! for each partition. Scalable topics are refused.

use std::sync::Arc;

use authorization::Permission;
use broker::api::{BrokerError, BrokerErrorKind, Resource};
use pulsar_proto::proto::{self, ServerError};
use pulsar_proto::{Command, TopicName};

use super::super::connection::Connection;
use super::super::replies;
use super::lookup::TOO_MANY_LOOKUPS;

/// The number of key hashes that the segments of a topic divide among them.
const HASHES: u32 = 1 << 16;

/// An upper bound for the encoded size of a segment without the name of its partitioned topic.
const SEGMENT_BYTES: usize = 56;

impl Connection {
    pub(super) fn look_up_segments(&mut self, request: proto::CommandScalableTopicLookup, permission: Permission) {
        let (broker, session) = (self.shared.broker.clone(), self.broker_session.clone());
        let permit = Arc::clone(&self.shared.lookups).try_acquire_owned();
        let mut update = proto::CommandScalableTopicUpdate { session_id: request.session_id, ..Default::default() };
        let found = async move {
            let _permit = permit.map_err(|_| BrokerError::new(BrokerErrorKind::TooManyRequests, TOO_MANY_LOOKUPS))?;
            let topic = TopicName::parse(&request.topic)
                .map_err(|error| BrokerError::new(BrokerErrorKind::InvalidTopicName, error.to_string()))?;
            session.check(permission, Resource::Topic(&topic), "Lookup").await?;
            broker.check_not_scalable(&topic).await?;
            let count = broker.partitions(&topic, request.create_if_missing()).await?;
            if count > HASHES
                || count as usize * (topic.as_str().len() + SEGMENT_BYTES) > broker.config().max_message_bytes
            {
                let message = format!("{topic} has too many partitions for the V5 API: use the classic client");
                return Err(BrokerError::new(BrokerErrorKind::NotAllowed, message));
            }
            Ok::<_, BrokerError>((graph(&topic, count), topic))
        };
        self.start_large(async move {
            match found.await {
                Ok((graph, topic)) => {
                    update.dag = Some(graph);
                    update.resolved_topic_name =
                        Some(format!("topic://{}/{}", topic.namespace_str(), topic.local_name()));
                }
                Err(error) => {
                    update.error = Some(replies::server_error(error.kind) as i32);
                    update.message = Some(error.message);
                }
            }
            Command::from(update)
        });
    }
}

/// Refuses a stream consumer or a group of checkpoint consumers, as Pulsar does on a classic topic.
pub(super) fn no_assignment(request_id: u64) -> Command {
    let message = "stream consumers and consumer groups need a scalable topic, which Hulse does not serve: \
                   use a queue consumer, or a Failover or Key_Shared subscription of the classic client";
    let (error, message) = (Some(ServerError::NotAllowedError as i32), Some(message.to_owned()));
    proto::CommandScalableTopicSubscribeResponse { request_id, error, message }.into()
}

/// Refuses a consumer of a whole namespace.
pub(super) fn no_watch(watch_id: u64) -> Command {
    let message = "a consumer of a namespace reads only scalable topics, which Hulse does not serve: \
                   use a pattern subscription of the classic client";
    let (error, message) = (Some(ServerError::NotAllowedError as i32), Some(message.to_owned()));
    proto::CommandWatchScalableTopicsUpdate { watch_id, error, message }.into()
}

/// `partitions` is 0 for a topic that is not partitioned, and at most [`HASHES`].
fn graph(topic: &TopicName, partitions: u32) -> proto::SegmentGraph {
    let count = partitions.max(1);
    let (width, created_at_ms) = (HASHES / count, super::unix_ms());
    let segment = |index: u32| proto::Segment {
        segment_id: index.into(),
        hash_start: index * width,
        hash_end: if index + 1 == count { HASHES - 1 } else { (index + 1) * width - 1 },
        sealed: false,
        created_at_epoch: 0,
        created_at_ms,
        legacy_topic_name: Some(if partitions == 0 { topic.to_string() } else { topic.partition(index).to_string() }),
    };
    proto::SegmentGraph { epoch: 0, segments: (0..count).map(segment).collect() }
}
