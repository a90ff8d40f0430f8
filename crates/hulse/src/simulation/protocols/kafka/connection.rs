//! A connection that does only what it is told, to partition 0 of a topic. It panics if it ends.

use std::net::IpAddr;
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use kafka_protocol::ResponseError;
use kafka_protocol::messages::create_topics_request::{CreatableTopic, CreatableTopicConfig};
use kafka_protocol::messages::delete_records_request::{DeleteRecordsPartition, DeleteRecordsTopic};
use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::fetch_response::PartitionData;
use kafka_protocol::messages::incremental_alter_configs_request::{AlterConfigsResource, AlterableConfig};
use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::{
    CreateTopicsRequest, DeleteGroupsRequest, DeleteRecordsRequest, DeleteTopicsRequest, DescribeConfigsRequest,
    FetchRequest, GroupId, IncrementalAlterConfigsRequest, ListOffsetsRequest, TopicName,
};
use kafka_protocol::protocol::{Request, StrBytes};
use kafka_protocol::records::{Record, RecordBatchDecoder};

use super::{PORT, call, log_in, produce_request, record, write_request};
use crate::simulation::protocols::{Attempt, Socket, connect, patiently};

/// As a key or a value, this text stands for none.
pub(crate) const NULL: &str = "null";

/// The type of the resource that has a topic's configs.
const TOPIC: i8 = 2;

pub(crate) type Answer<T> = Result<T, ResponseError>;

pub(crate) struct Connection(pub(super) Socket);

impl Connection {
    pub(crate) async fn open(broker: IpAddr) -> Connection {
        Connection(connect(broker, PORT).await.unwrap())
    }

    pub(crate) async fn log_in(&mut self, user: &str, token: &str) {
        log_in(&mut self.0, user, token).await.unwrap();
    }

    /// Creates a topic with one partition. `configs` has words such as `retention.ms=1000`.
    pub(crate) async fn create(&mut self, topic: &str, configs: &str) {
        let config = |(name, value)| CreatableTopicConfig::default().with_name(name).with_value(Some(value));
        let topic = CreatableTopic::default().with_name(name(topic)).with_num_partitions(1).with_replication_factor(-1);
        let topics = vec![topic.with_configs(pairs(configs).map(config).collect())];
        let response = self.call(4, CreateTopicsRequest::default().with_timeout_ms(30_000).with_topics(topics)).await;
        assert_eq!(response.topics[0].error_code, 0, "{response:?}");
    }

    pub(crate) async fn alter(&mut self, topic: &str, configs: &str) {
        self.try_alter(topic, configs).await.unwrap();
    }

    pub(crate) async fn try_alter(&mut self, topic: &str, configs: &str) -> Answer<()> {
        let config = |(name, value)| AlterableConfig::default().with_name(name).with_value(Some(value));
        let resource = AlterConfigsResource::default().with_resource_type(TOPIC).with_resource_name(name(topic).0);
        let resources = vec![resource.with_configs(pairs(configs).map(config).collect())];
        let response = self.call(0, IncrementalAlterConfigsRequest::default().with_resources(resources)).await;
        answer(response.responses[0].error_code, ())
    }

    pub(crate) async fn config(&mut self, topic: &str, config: &str) -> String {
        let resource = DescribeConfigsResource::default().with_resource_type(TOPIC).with_resource_name(name(topic).0);
        let resources = vec![resource.with_configuration_keys(None)];
        let response = self.call(1, DescribeConfigsRequest::default().with_resources(resources)).await;
        let found = response.results[0].configs.iter().find(|found| found.name.as_str() == config);
        found.unwrap().value.as_ref().unwrap().to_string()
    }

    /// Sends keys and values as one batch whose timestamps lie in 1970, and returns its offset.
    pub(crate) async fn produce(&mut self, topic: &str, records: &[(impl AsRef<[u8]>, impl AsRef<[u8]>)]) -> i64 {
        self.try_produce(topic, 1, records).await.unwrap()
    }

    pub(crate) async fn try_produce(
        &mut self,
        topic: &str,
        timestamp_ms: u64,
        records: &[(impl AsRef<[u8]>, impl AsRef<[u8]>)],
    ) -> Answer<i64> {
        let field = |bytes: &[u8]| (bytes != NULL.as_bytes()).then(|| Bytes::copy_from_slice(bytes));
        let records = Vec::from_iter(records.iter().zip(0..).map(|((key, value), offset)| {
            let record = record(field(key.as_ref()), field(value.as_ref()));
            Record { offset, sequence: offset as i32 - 1, timestamp: timestamp_ms as i64, ..record }
        }));
        self.send_batch(topic, &records).await
    }

    /// Produces one batch that has a record with this value for each timestamp.
    pub(crate) async fn produce_at(&mut self, topic: &str, times_ms: &[i64], value: &str) {
        let value = Bytes::copy_from_slice(value.as_bytes());
        let records = Vec::from_iter(times_ms.iter().zip(0..).map(|(&timestamp, offset)| Record {
            offset,
            sequence: offset as i32 - 1,
            timestamp,
            ..record(None, Some(value.clone()))
        }));
        self.send_batch(topic, &records).await.unwrap();
    }

    /// Sends one record as the idempotent producer 7.
    pub(crate) async fn try_produce_in_sequence(&mut self, topic: &str, sequence: i32) -> Answer<i64> {
        let record = record(None, Some(sequence.to_string().into()));
        self.send_batch(topic, &[Record { producer_id: 7, producer_epoch: 0, sequence, ..record }]).await
    }

    /// Sends one record with acks=0.
    pub(crate) async fn produce_without_answer(&mut self, topic: &str, value: &str) {
        let records = [record(None, Some(Bytes::copy_from_slice(value.as_bytes())))];
        let request = produce_request(name(topic), 0, &records).unwrap().with_acks(0);
        write_request(&mut self.0, 7, request).await.unwrap();
    }

    async fn send_batch(&mut self, topic: &str, records: &[Record]) -> Answer<i64> {
        let response = self.call(7, produce_request(name(topic), 0, records).unwrap()).await;
        let partition = &response.responses[0].partition_responses[0];
        answer(partition.error_code, partition.base_offset)
    }

    /// Waits up to a second for committed records, and drops the answer.
    pub(crate) async fn fetch_committed(&mut self, topic: &str, offset: i64) {
        let partition = FetchPartition::default().with_fetch_offset(offset).with_partition_max_bytes(1 << 20);
        let topic = FetchTopic::default().with_topic(name(topic)).with_partitions(vec![partition]);
        let request = FetchRequest::default().with_isolation_level(1).with_min_bytes(1).with_max_wait_ms(1000);
        tokio::join!(self.call(11, request.with_topics(vec![topic])), tokio::time::sleep(Duration::from_secs(1)));
    }

    /// Returns the error of one fetch.
    pub(crate) async fn try_fetch(&mut self, topic: &str, offset: i64) -> Answer<()> {
        answer(self.fetch(topic, offset).await.error_code, ())
    }

    /// Returns the records from `offset` to the end, each as `OFFSET=VALUE`.
    pub(crate) async fn read(&mut self, topic: &str, mut offset: i64) -> Vec<String> {
        let mut read = Vec::new();
        loop {
            let fetched = self.fetch(topic, offset).await;
            assert_eq!(fetched.error_code, 0, "{topic} at offset {offset}");
            if offset == fetched.high_watermark {
                return read;
            }
            let mut batches = fetched.records.unwrap_or_default();
            assert!(!batches.is_empty(), "{topic} has no batch at offset {offset}");
            while !batches.is_empty() {
                let (records, end) = take_batch(&mut batches, offset).unwrap();
                assert!(end > offset, "{topic} is stuck at offset {offset}");
                let show = |record: &Record| {
                    format!(
                        "{}={}",
                        record.offset,
                        record.value.as_deref().map_or(NULL.into(), String::from_utf8_lossy)
                    )
                };
                read.extend(records.iter().map(show));
                offset = end;
            }
        }
    }

    /// Fetches once, and returns the number of records.
    pub(crate) async fn read_some(&mut self, topic: &str, offset: i64) -> usize {
        let (mut batches, mut count) = (self.fetch(topic, offset).await.records.unwrap_or_default(), 0);
        while !batches.is_empty() {
            count += take_batch(&mut batches, offset).unwrap().0.len();
        }
        count
    }

    pub(crate) async fn log_start(&mut self, topic: &str) -> i64 {
        self.offset_at(topic, -2).await
    }

    pub(crate) async fn log_end(&mut self, topic: &str) -> i64 {
        self.offset_at(topic, -1).await
    }

    pub(crate) async fn offset_at(&mut self, topic: &str, timestamp_ms: i64) -> i64 {
        let partition = ListOffsetsPartition::default().with_timestamp(timestamp_ms);
        let topic = ListOffsetsTopic::default().with_name(name(topic)).with_partitions(vec![partition]);
        let request = ListOffsetsRequest::default().with_replica_id((-1).into()).with_topics(vec![topic]);
        self.call(1, request).await.topics[0].partitions[0].offset
    }

    pub(crate) async fn delete_records(&mut self, topic: &str, before: i64) -> Answer<()> {
        let partition = DeleteRecordsPartition::default().with_offset(before);
        let topic = DeleteRecordsTopic::default().with_name(name(topic)).with_partitions(vec![partition]);
        let response =
            self.call(1, DeleteRecordsRequest::default().with_timeout_ms(30_000).with_topics(vec![topic])).await;
        answer(response.topics[0].partitions[0].error_code, ())
    }

    pub(crate) async fn delete_topic(&mut self, topic: &str) -> Answer<()> {
        let request = DeleteTopicsRequest::default().with_timeout_ms(30_000).with_topic_names(vec![name(topic)]);
        answer(self.call(3, request).await.responses[0].error_code, ())
    }

    /// The broker must be the group's coordinator.
    pub(crate) async fn delete_group(&mut self, group: &str) -> Answer<()> {
        let request = DeleteGroupsRequest::default().with_groups_names(vec![GroupId(group.to_owned().into())]);
        answer(self.call(1, request).await.results[0].error_code, ())
    }

    /// Sends any request.
    pub(crate) async fn call<R: Request>(&mut self, version: i16, request: R) -> R::Response {
        patiently("a response of Kafka", call(&mut self.0, version, request)).await.unwrap()
    }

    async fn fetch(&mut self, topic: &str, offset: i64) -> PartitionData {
        patiently("a response of Kafka", fetch(&mut self.0, name(topic), offset)).await.unwrap()
    }
}

/// Fetches from partition 0 without waiting.
pub(super) async fn fetch(socket: &mut Socket, topic: TopicName, offset: i64) -> Attempt<PartitionData> {
    let partition = FetchPartition::default().with_fetch_offset(offset).with_partition_max_bytes(1 << 20);
    let topic = FetchTopic::default().with_topic(topic).with_partitions(vec![partition]);
    let request = FetchRequest::default().with_topics(vec![topic]);
    let mut response = call(socket, 11, request).await?;
    Ok(response.responses.pop().and_then(|mut topic| topic.partitions.pop()).ok_or("the answer has no partition")?)
}

/// Takes the first batch, and returns its records of data from `offset` on, and the offset after it.
pub(super) fn take_batch(batches: &mut Bytes, offset: i64) -> Attempt<(Vec<Record>, i64)> {
    // The base offset and the last offset delta. They lead past a gap that no record follows.
    let end = (&batches[..8]).get_i64() + i64::from((&batches[23..27]).get_i32()) + 1;
    let records = RecordBatchDecoder::decode(batches)?.records.into_iter();
    Ok((records.filter(|record| !record.control && record.offset >= offset).collect(), end))
}

pub(super) fn name(topic: &str) -> TopicName {
    TopicName(topic.to_owned().into())
}

fn pairs(configs: &str) -> impl Iterator<Item = (StrBytes, StrBytes)> {
    let pairs = configs.split_whitespace().map(|word| word.split_once('=').unwrap());
    pairs.map(|(name, value)| (name.to_owned().into(), value.to_owned().into()))
}

pub(super) fn answer<T>(code: i16, value: T) -> Answer<T> {
    ResponseError::try_from_code(code).map_or(Ok(value), Err)
}
