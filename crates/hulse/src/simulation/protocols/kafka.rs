//! An idempotent producer, a transactional one, and a consumer that continues at its group's committed offset.

pub(super) mod changelog;
mod connection;
mod fallible;
pub(super) mod group;
pub(super) mod membership;
mod routed;

use std::net::IpAddr;

use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use kafka_protocol::messages::add_partitions_to_txn_request::AddPartitionsToTxnTopic;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic};
use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestTopic;
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::{
    AddPartitionsToTxnRequest, EndTxnRequest, FetchRequest, FindCoordinatorRequest, GroupId, InitProducerIdRequest,
    OffsetCommitRequest, OffsetFetchRequest, ProduceRequest, RequestHeader, ResponseHeader, SaslAuthenticateRequest,
    SaslHandshakeRequest, TopicName, TransactionalId,
};
use kafka_protocol::protocol::{Decodable as _, Encodable as _, HeaderVersion as _, Request, StrBytes};
use kafka_protocol::records::{
    Compression, Record, RecordBatchDecoder, RecordBatchEncoder, RecordEncodeOptions, TimestampType,
};
use runtime::clock;
use tokio::io::AsyncWriteExt as _;

pub(crate) use self::connection::{Connection, NULL};
pub(crate) use self::fallible::FallibleConnection;
pub(crate) use self::routed::Routed;
use super::{Attempt, Client, POLL_TIME, Socket, attempt, connect, expect, long, read_long, require, take_or_connect};
use crate::simulation::checker::Fate;
use crate::simulation::cluster::{NAMESPACE, Region};

pub(super) const PORT: u16 = 9092;
/// The group and the transactional id.
const NAME: StrBytes = StrBytes::from_static_str("simulated");

pub(super) struct Kafka {
    topic: TopicName,
    partition: i32,
    group: StrBytes,
    /// The id and the generation with which offsets are committed.
    member: (StrBytes, i32),
    leader: Option<Socket>,
    coordinator: Option<Socket>,
    transactional_id: Option<TransactionalId>,
    /// The producer's id and epoch.
    producer: Option<(i64, i16)>,
    sequence: i32,
    produce_version: i16,
    /// The key of the next record. Without one it is the payload, so that compaction keeps every message.
    key: Option<Bytes>,
    next_offset: i64,
    /// Commits are numbered in their metadata, so that the loss of one shows even if it has not moved the offset.
    sent_commits: u64,
    confirmed_commit: u64,
}

/// Two in three of its transactions follow `transaction.version` 2. Copies of their requests arrive during the next one.
pub(crate) struct TransactionalProducer {
    client: Kafka,
    transactions: u64,
    late: Option<(EndTxnRequest, Vec<Bytes>)>,
}

impl Kafka {
    pub(super) fn new(topic: &str) -> Self {
        Kafka {
            topic: TopicName(format!("{NAMESPACE}/{topic}").into()),
            partition: 0,
            group: NAME,
            member: (StrBytes::default(), -1),
            leader: None,
            coordinator: None,
            transactional_id: None,
            producer: None,
            sequence: 0,
            produce_version: 7,
            key: None,
            next_offset: 0,
            sent_commits: 0,
            confirmed_commit: 0,
        }
    }

    async fn init_producer(&mut self, socket: &mut Socket) -> Attempt<(i64, i16)> {
        let request = InitProducerIdRequest::default().with_transactional_id(self.transactional_id.clone());
        let response = call(socket, 1, request.with_transaction_timeout_ms(20_000)).await?;
        expect(response.error_code == 0, &response)?;
        self.sequence = 0;
        Ok(*self.producer.insert((response.producer_id.0, response.producer_epoch)))
    }

    /// Returns the committed offset and the number of its commit.
    async fn committed(&self, coordinator: &mut Socket) -> Attempt<Option<(i64, u64)>> {
        let topic = OffsetFetchRequestTopic::default()
            .with_name(self.topic.clone())
            .with_partition_indexes(vec![self.partition]);
        let request =
            OffsetFetchRequest::default().with_group_id(GroupId(self.group.clone())).with_topics(Some(vec![topic]));
        let response = call(coordinator, 5, request).await?;
        expect(response.error_code == 0 && response.topics[0].partitions[0].error_code == 0, &response)?;
        let partition = &response.topics[0].partitions[0];
        let number = partition.metadata.as_ref().and_then(|number| number.parse().ok());
        Ok(number.map(|number| (partition.committed_offset, number)))
    }

    async fn commit(&mut self, coordinator: &mut Socket, offset: i64) -> Attempt<()> {
        self.sent_commits += 1;
        let partition = OffsetCommitRequestPartition::default()
            .with_partition_index(self.partition)
            .with_committed_offset(offset)
            .with_committed_metadata(Some(self.sent_commits.to_string().into()));
        let topic = OffsetCommitRequestTopic::default().with_name(self.topic.clone()).with_partitions(vec![partition]);
        let request =
            OffsetCommitRequest::default().with_group_id(GroupId(self.group.clone())).with_topics(vec![topic]);
        let request = request.with_member_id(self.member.0.clone()).with_generation_id_or_member_epoch(self.member.1);
        let response = call(coordinator, 9, request).await?;
        expect(response.topics[0].partitions[0].error_code == 0, response)?;
        (self.confirmed_commit, self.next_offset) = (self.sent_commits, offset);
        Ok(())
    }

    /// Connects to the coordinator, and goes back to the committed offset.
    async fn resume(&mut self, broker: IpAddr) -> Attempt<Socket> {
        let mut coordinator = find_coordinator(broker, NAME, 0).await?;
        let ((offset, number), confirmed) =
            (self.committed(&mut coordinator).await?.unwrap_or_default(), self.confirmed_commit);
        // A coordinator that has been replaced may answer with old offsets, but it cannot commit.
        self.commit(&mut coordinator, offset).await?;
        require(number >= confirmed, format_args!("commit {confirmed} is lost, and commit {number} is back"))?;
        Ok(coordinator)
    }
}

#[async_trait(?Send)]
impl Client for Kafka {
    async fn publish(&mut self, broker: IpAddr, payload: &Bytes) -> Attempt<()> {
        let mut leader = take_or_connect(&mut self.leader, broker, PORT).await?;
        let (producer_id, producer_epoch) = match self.producer {
            Some(producer) => producer,
            None => self.init_producer(&mut leader).await?,
        };
        let record = Record {
            transactional: self.transactional_id.is_some(),
            producer_id,
            producer_epoch,
            sequence: self.sequence,
            ..record(self.key.clone().or(Some(payload.clone())), Some(payload.clone()))
        };
        let request = produce_request(self.topic.clone(), self.partition, &[record])?;
        let request = request.with_transactional_id(self.transactional_id.clone());
        let response = call(&mut leader, self.produce_version, request).await?;
        expect(response.responses[0].partition_responses[0].error_code == 0, response)?;
        (self.leader, self.sequence) = (Some(leader), self.sequence + 1);
        Ok(())
    }

    async fn receive(&mut self, broker: IpAddr) -> Attempt<Vec<Bytes>> {
        self.coordinator = Some(match self.coordinator.take() {
            Some(mut coordinator) => self.commit(&mut coordinator, self.next_offset).await.map(|()| coordinator)?,
            None => self.resume(broker).await?,
        });
        self.fetch(broker).await
    }
}

impl Kafka {
    async fn fetch(&mut self, broker: IpAddr) -> Attempt<Vec<Bytes>> {
        Ok(self.fetch_records(broker).await?.into_iter().map(|(_, value)| value).collect())
    }

    /// Returns the offsets and the values of the next records.
    async fn fetch_records(&mut self, broker: IpAddr) -> Attempt<Vec<(i64, Bytes)>> {
        let mut leader = take_or_connect(&mut self.leader, broker, PORT).await?;
        let partition = FetchPartition::default()
            .with_partition(self.partition)
            .with_fetch_offset(self.next_offset)
            .with_partition_max_bytes(1 << 20);
        let topic = FetchTopic::default().with_topic(self.topic.clone()).with_partitions(vec![partition]);
        let request = FetchRequest::default().with_min_bytes(1).with_max_wait_ms(POLL_TIME.as_millis() as i32);
        let response = call(&mut leader, 11, request.with_topics(vec![topic])).await?;
        expect(response.error_code == 0 && response.responses[0].partitions[0].error_code == 0, &response)?;
        let mut bytes = response.responses[0].partitions[0].records.clone().unwrap_or_default();
        let mut received = Vec::new();
        for record in RecordBatchDecoder::decode_all(&mut bytes)?.into_iter().flat_map(|batch| batch.records) {
            if record.offset >= self.next_offset {
                self.next_offset = record.offset + 1;
                received.push((record.offset, record.value.unwrap_or_default()));
            }
        }
        self.leader = Some(leader);
        Ok(received)
    }
}

impl TransactionalProducer {
    pub(crate) fn new(topic: &str) -> Self {
        let client = Kafka { transactional_id: Some(TransactionalId(NAME)), ..Kafka::new(topic) };
        TransactionalProducer { client, transactions: 0, late: None }
    }

    /// After a failure, the next transaction begins with a new epoch, which aborts this one unless it is decided.
    pub(crate) async fn transact(&mut self, region: &Region, payloads: Vec<Bytes>, commits: bool) -> Fate {
        self.transactions += 1;
        self.client.produce_version = if self.has_own_epoch() { 12 } else { 7 };
        let Ok((mut coordinator, end)) = attempt(self.begin(region.any_broker())).await else { return Fate::Aborted };
        for payload in &payloads {
            let mut brokers = region.brokers.iter();
            loop {
                let Some(broker) = brokers.next() else { return Fate::Aborted };
                if attempt(self.client.publish(broker.host, payload)).await.is_ok() {
                    break;
                }
            }
        }
        // The checker sees what the late requests have done, so their answers do not matter.
        let _ = attempt(self.send_late_requests(region.any_broker())).await;
        let (end, version) = (end.with_committed(commits), if self.has_own_epoch() { 5 } else { 1 });
        self.late = self.has_own_epoch().then(|| (end.clone(), payloads));
        let ended = attempt(call(&mut coordinator, version, end)).await.ok().filter(|ended| ended.error_code == 0);
        if let Some(ended) = ended.as_ref().filter(|_| self.has_own_epoch()) {
            (self.client.producer, self.client.sequence) = (Some((ended.producer_id.0, ended.producer_epoch)), 0);
        }
        self.client.coordinator = ended.map(|_| coordinator);
        match (commits, &self.client.coordinator) {
            (false, _) => Fate::Aborted,
            (true, Some(_)) => Fate::Confirmed,
            (true, None) => Fate::Unknown,
        }
    }

    fn has_own_epoch(&self) -> bool {
        !self.transactions.is_multiple_of(3)
    }

    async fn send_late_requests(&mut self, broker: IpAddr) -> Attempt<()> {
        let Some((end, payloads)) = self.late.take() else { return Ok(()) };
        let mut former = Kafka {
            topic: self.client.topic.clone(),
            transactional_id: Some(TransactionalId(NAME)),
            producer: Some((end.producer_id.0, end.producer_epoch)),
            produce_version: 12,
            ..Kafka::new("")
        };
        call(&mut find_coordinator(broker, NAME, 1).await?, 5, end).await?;
        for payload in &payloads {
            former.publish(broker, payload).await?;
        }
        Ok(())
    }

    /// Returns the coordinator, and the request that ends the transaction.
    async fn begin(&mut self, broker: IpAddr) -> Attempt<(Socket, EndTxnRequest)> {
        let name = self.client.transactional_id.clone().unwrap();
        let (mut coordinator, (id, epoch)) = match self.client.coordinator.take().zip(self.client.producer) {
            Some(known) => known,
            None => {
                let mut coordinator = find_coordinator(broker, name.0.clone(), 1).await?;
                let producer = self.client.init_producer(&mut coordinator).await?;
                (coordinator, producer)
            }
        };
        let topic = AddPartitionsToTxnTopic::default().with_name(self.client.topic.clone()).with_partitions(vec![0]);
        let request = AddPartitionsToTxnRequest::default()
            .with_v3_and_below_transactional_id(name.clone())
            .with_v3_and_below_producer_id(id.into())
            .with_v3_and_below_producer_epoch(epoch)
            .with_v3_and_below_topics(vec![topic]);
        if !self.has_own_epoch() {
            let added = call(&mut coordinator, 1, request).await?;
            expect(added.results_by_topic_v3_and_below[0].results_by_partition[0].partition_error_code == 0, added)?;
        }
        let end = EndTxnRequest::default().with_transactional_id(name);
        Ok((coordinator, end.with_producer_id(id.into()).with_producer_epoch(epoch)))
    }
}

/// Returns the offset at which a new member of the group would start.
pub(crate) async fn committed_offset(broker: IpAddr, topic: &str) -> Attempt<Option<i64>> {
    let committed = Kafka::new(topic).committed(&mut find_coordinator(broker, NAME, 0).await?).await?;
    Ok(committed.map(|(offset, _)| offset))
}

/// Commits an offset at home, and returns when the group would resume with the same message in the other region.
pub(crate) async fn follow_offset(home: &Region, remote: &Region, topic: &str, offset: usize) -> Result<(), String> {
    let next_message = async |broker| {
        let mut client = Kafka::new(topic);
        client.next_offset = committed_offset(broker, topic).await?.ok_or("the group has no offset")?;
        Attempt::Ok(client.fetch(broker).await?.into_iter().next().ok_or("no message has come")?)
    };
    let commit =
        async |broker| Kafka::new(topic).commit(&mut find_coordinator(broker, NAME, 0).await?, offset as i64).await;
    super::retry(home, commit).await?;
    let expected = super::retry(home, &next_message).await?;
    super::retry(remote, async |broker| expect(next_message(broker).await? == expected, "another message")).await
}

/// Returns a record of the present time without a producer.
fn record(key: Option<Bytes>, value: Option<Bytes>) -> Record {
    Record {
        transactional: false,
        control: false,
        delete_horizon: false,
        partition_leader_epoch: -1,
        producer_id: -1,
        producer_epoch: -1,
        timestamp_type: TimestampType::Creation,
        offset: 0,
        sequence: -1,
        timestamp: clock::unix_ms() as i64,
        key,
        value,
        headers: Default::default(),
    }
}

fn produce_request(topic: TopicName, partition: i32, records: &[Record]) -> Attempt<ProduceRequest> {
    let (mut batch, options) = (BytesMut::new(), RecordEncodeOptions { version: 2, compression: Compression::None });
    RecordBatchEncoder::encode(&mut batch, records, &options)?;
    let partition = PartitionProduceData::default().with_index(partition).with_records(Some(batch.freeze()));
    let topic = TopicProduceData::default().with_name(topic).with_partition_data(vec![partition]);
    Ok(ProduceRequest::default().with_acks(-1).with_timeout_ms(5000).with_topic_data(vec![topic]))
}

pub(super) async fn log_in(socket: &mut Socket, user: &str, token: &str) -> Attempt<()> {
    let handshake = call(socket, 1, SaslHandshakeRequest::default().with_mechanism("PLAIN".into())).await?;
    expect(handshake.error_code == 0, handshake)?;
    let login = format!("\0{user}\0token:{token}");
    let answer = call(socket, 1, SaslAuthenticateRequest::default().with_auth_bytes(login.into())).await?;
    expect(answer.error_code == 0, answer)
}

/// `key_type` is 0 for the group and 1 for the transactional id.
async fn find_coordinator(broker: IpAddr, key: StrBytes, key_type: i8) -> Attempt<Socket> {
    let request = FindCoordinatorRequest::default().with_key(key).with_key_type(key_type);
    let response = call(&mut connect(broker, PORT).await?, 2, request).await?;
    expect(response.error_code == 0, &response)?;
    connect(address_of(&response.host, broker)?, PORT).await
}

/// Returns the address of a host that `broker` has named. A standalone names itself by the loopback address.
fn address_of(host: &str, broker: IpAddr) -> Attempt<IpAddr> {
    Ok(if host == "127.0.0.1" { broker } else { host.parse()? })
}

async fn call<R: Request>(socket: &mut Socket, version: i16, request: R) -> Attempt<R::Response> {
    write_request(socket, version, request).await?;
    let mut response = read_long(socket).await?;
    ResponseHeader::decode(&mut response, R::Response::header_version(version))?;
    Ok(R::Response::decode(&mut response, version)?)
}

async fn write_request<R: Request>(socket: &mut Socket, version: i16, request: R) -> Attempt<()> {
    let mut bytes = BytesMut::new();
    let header = RequestHeader::default().with_request_api_key(R::KEY).with_request_api_version(version);
    header.encode(&mut bytes, R::header_version(version))?;
    request.encode(&mut bytes, version)?;
    Ok(socket.write_all(&long(&bytes)).await?)
}
