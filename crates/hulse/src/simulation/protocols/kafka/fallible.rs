//! A connection whose calls return an error if it ends, and otherwise the broker's [`Answer`].

use std::net::IpAddr;

use kafka_protocol::messages::create_partitions_request::CreatePartitionsTopic;
use kafka_protocol::messages::create_topics_request::CreatableTopic;
use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::metadata_response::MetadataResponsePartition;
use kafka_protocol::messages::{
    CreatePartitionsRequest, CreateTopicsRequest, DeleteTopicsRequest, ListOffsetsRequest, MetadataRequest,
};

use super::connection::{Answer, answer, fetch, name};
use super::{PORT, call, produce_request, record};
use crate::simulation::protocols::{Attempt, Socket, connect};

const TIMEOUT_MS: i32 = 30_000;

pub(crate) struct FallibleConnection(Socket);

/// Topics.
impl FallibleConnection {
    pub(crate) async fn open(broker: IpAddr) -> Attempt<FallibleConnection> {
        Ok(FallibleConnection(connect(broker, PORT).await?))
    }

    pub(crate) async fn create(&mut self, topic: &str, partitions: u32) -> Attempt<Answer<()>> {
        let topic = CreatableTopic::default().with_name(name(topic)).with_num_partitions(partitions as i32);
        let request = CreateTopicsRequest::default().with_topics(vec![topic.with_replication_factor(-1)]);
        Ok(answer(call(&mut self.0, 4, request.with_timeout_ms(TIMEOUT_MS)).await?.topics[0].error_code, ()))
    }

    pub(crate) async fn raise(&mut self, topic: &str, partitions: u32) -> Attempt<Answer<()>> {
        let topic = CreatePartitionsTopic::default().with_name(name(topic)).with_count(partitions as i32);
        let request = CreatePartitionsRequest::default().with_topics(vec![topic.with_assignments(None)]);
        Ok(answer(call(&mut self.0, 1, request.with_timeout_ms(TIMEOUT_MS)).await?.results[0].error_code, ()))
    }

    pub(crate) async fn delete(&mut self, topic: &str) -> Attempt<Answer<()>> {
        let request = DeleteTopicsRequest::default().with_topic_names(vec![name(topic)]);
        Ok(answer(call(&mut self.0, 3, request.with_timeout_ms(TIMEOUT_MS)).await?.responses[0].error_code, ()))
    }

    /// Returns the leader of each partition that has one. It does not create the topic.
    pub(crate) async fn leaders(&mut self, topic: &str) -> Attempt<Answer<Vec<Option<IpAddr>>>> {
        let topics = vec![MetadataRequestTopic::default().with_name(Some(name(topic)))];
        let request = MetadataRequest::default().with_topics(Some(topics)).with_allow_auto_topic_creation(false);
        let found = call(&mut self.0, 4, request).await?;
        let leader = |partition: &MetadataResponsePartition| {
            found.brokers.iter().find(|broker| broker.node_id == partition.leader_id)?.host.parse().ok()
        };
        Ok(answer(found.topics[0].error_code, found.topics[0].partitions.iter().map(leader).collect()))
    }
}

/// Partition 0 of a topic.
impl FallibleConnection {
    /// Sends one record, and returns its offset.
    pub(crate) async fn produce(&mut self, topic: &str) -> Attempt<Answer<i64>> {
        let request = produce_request(name(topic), 0, &[record(None, Some("x".into()))])?;
        let response = call(&mut self.0, 7, request).await?;
        let partition = &response.responses[0].partition_responses[0];
        Ok(answer(partition.error_code, partition.base_offset))
    }

    pub(crate) async fn fetch(&mut self, topic: &str, offset: i64) -> Attempt<Answer<()>> {
        Ok(answer(fetch(&mut self.0, name(topic), offset).await?.error_code, ()))
    }

    pub(crate) async fn log_end(&mut self, topic: &str) -> Attempt<Answer<i64>> {
        let partition = ListOffsetsPartition::default().with_timestamp(-1);
        let topic = ListOffsetsTopic::default().with_name(name(topic)).with_partitions(vec![partition]);
        let request = ListOffsetsRequest::default().with_replica_id((-1).into()).with_topics(vec![topic]);
        let response = call(&mut self.0, 1, request).await?;
        let partition = &response.topics[0].partitions[0];
        Ok(answer(partition.error_code, partition.offset))
    }
}
