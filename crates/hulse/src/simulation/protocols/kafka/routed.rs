//! Requests that go to the leader of partition 0 or to a coordinator, whichever broker that is.

use std::net::IpAddr;

use bytes::Bytes;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::{EndTxnRequest, MetadataRequest, TopicName, TransactionalId};
use kafka_protocol::protocol::StrBytes;
use tokio::time::sleep;

use super::membership::{GROUP, GroupProtocol, Member};
use super::{Connection, Kafka, PORT, TransactionalProducer, address_of, call, find_coordinator};
use crate::simulation::protocols::{Attempt, Client as _, POLL_TIME, connect, expect, patiently};

/// A client of one topic that waits until the cluster can serve it. It keeps its connections.
pub(crate) struct Routed {
    broker: IpAddr,
    producer: TransactionalProducer,
}

impl Routed {
    /// Its producer is idempotent. `broker` is asked for the others.
    pub(crate) fn new(broker: IpAddr, topic: &str, group: &str) -> Routed {
        let client = Kafka { topic: TopicName(text(topic)), group: text(group), ..Kafka::new("") };
        Routed { broker, producer: TransactionalProducer { client, transactions: 0, late: None } }
    }

    pub(crate) fn transactional(broker: IpAddr, topic: &str, id: &str) -> Routed {
        let mut routed = Routed::new(broker, topic, "");
        routed.producer.client.transactional_id = Some(TransactionalId(text(id)));
        routed
    }

    /// Returns a connection to the leader, once that serves the partition.
    pub(crate) async fn leader(&mut self) -> Connection {
        let open = async |this: &mut Self| {
            let mut leader = Connection::open(this.find_leader().await?).await;
            let end = leader.log_end(&this.producer.client.topic).await;
            expect(end >= 0, "the partition is not served").map(|()| leader)
        };
        self.retry(open).await
    }

    /// Sends a record of the present time.
    pub(crate) async fn produce(&mut self, key: &str, value: &str) {
        let value = Bytes::copy_from_slice(value.as_bytes());
        self.producer.client.key = Some(Bytes::copy_from_slice(key.as_bytes()));
        let send = async |this: &mut Self| {
            let leader = if this.producer.client.leader.is_some() { this.broker } else { this.find_leader().await? };
            this.producer.client.publish(leader, &value).await
        };
        self.retry(send).await;
    }

    /// Sends the values in one transaction, and commits or aborts it.
    pub(crate) async fn transact(&mut self, values: impl IntoIterator<Item: AsRef<str>>, commits: bool) {
        // With the first version of transactions, the producer adds the partition itself.
        let (mut coordinator, end) = self.retry(async |this| this.producer.begin(this.broker).await).await;
        for value in values {
            self.produce("", value.as_ref()).await;
        }
        let ended = call(&mut coordinator, 1, end.with_committed(commits)).await.unwrap();
        assert_eq!(ended.error_code, 0);
        self.producer.client.coordinator = Some(coordinator);
    }

    /// Begins a transaction with one record, and does not end it.
    pub(crate) async fn leave_open(&mut self, value: &str) {
        self.retry(async |this| this.producer.begin(this.broker).await).await;
        self.produce("", value).await;
    }

    /// Commits an offset for the group, which has no members.
    pub(crate) async fn commit(&mut self, offset: i64) {
        let commit = async |this: &mut Self| {
            let mut coordinator = find_coordinator(this.broker, this.producer.client.group.clone(), 0).await?;
            this.producer.client.commit(&mut coordinator, offset).await
        };
        self.retry(commit).await;
    }

    /// Returns the group's committed offset.
    pub(crate) async fn committed(&mut self) -> Option<i64> {
        let ask = async |this: &mut Self| {
            let mut coordinator = find_coordinator(this.broker, this.producer.client.group.clone(), 0).await?;
            this.producer.client.committed(&mut coordinator).await
        };
        self.retry(ask).await.map(|(offset, _)| offset)
    }

    /// Deletes the group, if it exists.
    pub(crate) async fn delete_group(&mut self) {
        let delete = async |this: &mut Self| {
            let group = &this.producer.client.group;
            let deleted = Connection(find_coordinator(this.broker, group.clone(), 0).await?).delete_group(group).await;
            expect(matches!(deleted, Ok(()) | Err(ResponseError::GroupIdNotFound)), deleted)
        };
        self.retry(delete).await;
    }

    /// Becomes the member of another group, for which it commits from now on.
    pub(crate) async fn join(&mut self) {
        let mut member = Member::new(GroupProtocol::Classic);
        self.retry(async |this| member.heartbeat(&mut find_coordinator(this.broker, GROUP, 0).await?).await).await;
        self.producer.client.group = GROUP;
        self.producer.client.member = (member.id, member.generation);
    }

    /// Sends the values in a transaction, and returns the request that would end it.
    pub(crate) async fn open_transaction(&mut self, values: impl IntoIterator<Item: AsRef<str>>) -> EndTxnRequest {
        let (_, end) = self.retry(async |this| this.producer.begin(this.broker).await).await;
        for value in values {
            self.produce("", value.as_ref()).await;
        }
        end
    }

    pub(crate) async fn commit_transaction(&mut self, end: EndTxnRequest) {
        let commit = async |this: &mut Self| {
            let mut coordinator = find_coordinator(this.broker, end.transactional_id.0.clone(), 1).await?;
            let ended = call(&mut coordinator, 1, end.clone().with_committed(true)).await?;
            expect(ended.error_code == 0, ended)
        };
        self.retry(commit).await;
    }

    async fn find_leader(&self) -> Attempt<IpAddr> {
        let topic = MetadataRequestTopic::default().with_name(Some(self.producer.client.topic.clone()));
        let request = MetadataRequest::default().with_topics(Some(vec![topic]));
        let found = call(&mut connect(self.broker, PORT).await?, 1, request).await?;
        let leader = found.topics[0].partitions.first().ok_or("the topic has no partition")?.leader_id;
        let leader = found.brokers.iter().find(|broker| broker.node_id == leader).ok_or("there is no leader")?;
        address_of(&leader.host, self.broker)
    }

    async fn retry<T>(&mut self, mut request: impl AsyncFnMut(&mut Self) -> Attempt<T>) -> T {
        let trying = async {
            loop {
                match request(self).await {
                    Ok(answer) => return answer,
                    Err(error) => tracing::info!(%error, "a simulated client has failed"),
                }
                sleep(POLL_TIME / 10).await;
            }
        };
        patiently("a success of Kafka", trying).await
    }
}

fn text(text: &str) -> StrBytes {
    text.to_owned().into()
}
