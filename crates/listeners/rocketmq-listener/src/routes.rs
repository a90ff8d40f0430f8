//! Topics and their queues: finding them, creating them, and the name server's answer. A queue is a partition.

use std::cell::RefCell;

use authorization::{Permission, TopicOperation};
use broker::api::{
    BrokerErrorKind, InactiveTopicPolicies, PartitionedTopicMetadata, Resource, RetentionPolicies, TopicName,
};
use peers::{Address, Member};
use runtime::HashMap;
use serde_json::json;
use tracing::{info, warn};

use crate::client::Client;
use crate::listener::Shared;
use crate::names::{self, MAX_QUEUES};
use crate::refusal::Refusal;
use crate::relays::RELAYS;
use crate::wire::{Command, code};

/// What a new topic keeps if its namespace keeps nothing: RocketMQ's default of 72 hours.
const RETENTION: RetentionPolicies = RetentionPolicies { retention_time_in_minutes: 72 * 60, retention_size_in_mb: -1 };

/// The queues of a route may be read and written.
pub(crate) const READ_AND_WRITE: u32 = 6;
const WRITE_ONLY: u32 = 2;

/// An existing topic.
#[derive(Clone)]
pub(crate) struct Topic {
    name: TopicName,
    /// 0 if the topic is not partitioned.
    partitions: u32,
}

/// The topics that a client has used since the last tick, by the names that it has used.
#[derive(Default)]
pub(crate) struct KnownTopics(RefCell<HashMap<String, Topic>>);

/// What happens if a topic does not exist.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum IfMissing {
    Refuse,
    /// It is created if the policies allow that.
    Create,
}

impl Topic {
    pub(crate) fn queues(&self) -> u32 {
        self.partitions.max(1)
    }
}

impl KnownTopics {
    pub(crate) fn clear(&self) {
        self.0.take();
    }
}

/// Answers with one broker, at the address of this port, that has all queues.
///
/// Clients ask for a route only every 30 seconds, but repeat a failed send at a broker of another name. So a *standby*
/// has the same queues once more, for writing. A hash modulo the doubled number of queues selects the same partition.
///
/// The Java client can keep a hanging name server for minutes if that is its broker too. So the two addresses can change
/// places: a consumer then needs only one of two processes to answer.
pub(crate) async fn route(client: &Client, request: &Command) -> Result<Command, Refusal> {
    let name = request.text("topic")?;
    if names::is_system_topic(name) {
        return Err(Refusal::new(code::TOPIC_NOT_EXIST, format!("there is no route for the system topic {name}")));
    }
    let queues = client.current_topic(name, IfMissing::Create).await?.queues();
    let (broker, cluster) = (&client.shared.settings.broker_name, &client.shared.broker.config().cluster);
    let (mut address, mut standby) = (client.origin.port.advertised.clone(), standby_address(client).await);
    if let Some(next) = standby.as_mut().filter(|_| client.shared.settings.routes_to_next_broker) {
        std::mem::swap(&mut address, next);
    }
    let standby = standby.map(|address| (format!("{broker}-standby"), address, WRITE_ONLY));
    let (mut broker_datas, mut queue_datas) = (Vec::new(), Vec::new());
    for (broker, address, perm) in [(broker.clone(), address, READ_AND_WRITE)].into_iter().chain(standby) {
        broker_datas.push(json!({ "brokerAddrs": { "0": address }, "brokerName": broker, "cluster": cluster }));
        queue_datas.push(json!({
            "brokerName": broker,
            "perm": perm,
            "readQueueNums": if perm == WRITE_ONLY { 0 } else { queues },
            "writeQueueNums": queues,
            "topicSysFlag": 0,
        }));
    }
    let route = json!({ "brokerDatas": broker_datas, "filterServerTable": {}, "queueDatas": queue_datas });
    Ok(Command::success().with_json(&route))
}

/// Returns the address of the next broker in the order of their ids, or this broker's if it is alone: the number of
/// queues must not change when a broker leaves, because some producers divide their keys by it.
async fn standby_address(client: &Client) -> Option<String> {
    let (shared, port) = (&client.shared, &client.origin.port);
    let peers = shared.network.peers().filter(|_| shared.settings.has_standby_routes)?;
    let address_of = |member: &Member| {
        let Address { host, port } = member.offer(&RELAYS)?.advertised.get(&port.audience)?;
        Some(if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") })
    };
    let (members, own_id) = (peers.members().await.unwrap_or_default(), &shared.broker.config().broker_id);
    let serving = members.iter().filter(|member| member.is_serving);
    let next = serving.filter_map(|member| Some((member.id < *own_id, &member.id, address_of(member)?))).min();
    Some(next.map_or_else(|| port.advertised.clone(), |(_, _, address)| address))
}

impl Client {
    /// Returns the partition that stores a queue.
    pub(crate) async fn partition(&self, name: &str, queue_id: u32, missing: IfMissing) -> Result<TopicName, Refusal> {
        let known = self.topics.0.borrow().get(name).filter(|topic| queue_id < topic.queues()).cloned();
        let topic = match known {
            Some(topic) => topic,
            None => Box::pin(self.current_topic(name, missing)).await?,
        };
        match topic.partitions {
            _ if queue_id >= topic.queues() => {
                Err(Refusal::invalid(format!("{name} has no queue {queue_id}, only {} queues", topic.queues())))
            }
            0 => Ok(topic.name),
            _ => Ok(topic.name.partition(queue_id)),
        }
    }

    /// Returns the partition that a request names by its fields `topic` and `queueId`.
    pub(crate) async fn partition_of(&self, request: &Command) -> Result<TopicName, Refusal> {
        self.partition(request.text("topic")?, request.number("queueId")?, IfMissing::Refuse).await
    }

    pub(crate) fn topic_named(&self, name: &str) -> Result<TopicName, Refusal> {
        let topic = names::to_pulsar(name, &self.namespace)?;
        if topic.namespace() == self.shared.settings.metadata_namespace {
            return Err(Refusal::new(code::NO_PERMISSION, format!("{name} is a system topic")));
        }
        Ok(topic)
    }

    /// Returns a topic that the client may produce to or consume from, as it is now.
    pub(crate) async fn current_topic(&self, name: &str, missing: IfMissing) -> Result<Topic, Refusal> {
        let (shared, topic) = (&self.shared, self.topic_named(name)?);
        let lookup = Permission::Topic(TopicOperation::Lookup);
        self.session.check(lookup, Resource::Topic(&topic), &format!("use the topic {name}")).await?;
        shared.broker.scalable().check_has_classic_log(&topic).await?;
        let partitions = match shared.broker.partitions(&topic, false).await {
            Err(error) if error.kind == BrokerErrorKind::TopicNotFound && missing == IfMissing::Create => {
                create_automatically(shared, &topic).await?;
                shared.broker.partitions(&topic, false).await?
            }
            found => found?,
        };
        if partitions > MAX_QUEUES {
            return Err(Refusal::invalid(format!("{topic} has more than the {MAX_QUEUES} queues that can be served")));
        }
        let topic = Topic { name: topic, partitions };
        self.topics.0.borrow_mut().insert(name.to_owned(), topic.clone());
        Ok(topic)
    }
}

async fn create_automatically(shared: &Shared, topic: &TopicName) -> Result<(), Refusal> {
    let (broker, settings) = (&shared.broker, &shared.settings);
    let (_, is_auto_created) = broker.default_partitions(topic).await?;
    let inherited = broker.inherited_policies(topic).await?;
    let partitions = match names::group_prefix(topic.local_name()) {
        // These topics are a part of their group.
        Some(_) if is_auto_created || inherited.auto_subscription_creation => 1,
        None if is_auto_created && settings.creates_topics => settings.default_queues,
        Some(_) | None => {
            let remark = format!("the topic {topic} does not exist, and topics are not created automatically");
            return Err(Refusal::new(code::TOPIC_NOT_EXIST, remark));
        }
    };
    create(shared, topic, partitions).await
}

/// Creates a partitioned topic. Its policies are stored first, so that no crash leaves a topic that keeps nothing.
pub(crate) async fn create(shared: &Shared, topic: &TopicName, partitions: u32) -> Result<(), Refusal> {
    let (broker, settings) = (&shared.broker, &shared.settings);
    let inherited = broker.inherited_policies(topic).await?;
    let retention = inherited.retention.as_ref().unwrap_or(&settings.default_retention);
    let keeps_nothing = retention.retention_time_in_minutes == 0 || retention.retention_size_in_mb == 0;
    if broker.config().topic_policies {
        let stored = broker.topic_policy_store().change_topic_policies_here(topic, |policies| {
            policies.retention_policies = keeps_nothing.then_some(RETENTION);
            // The offsets of a partition would start again at 0.
            policies.inactive_topic_policies =
                Some(InactiveTopicPolicies { delete_while_inactive: false, ..InactiveTopicPolicies::default() });
        });
        stored.await?;
    } else if keeps_nothing {
        warn!(%topic, "topic-level policies are disabled, so the topic keeps messages only for groups that have read it");
    }
    match broker.create_partitioned_topic(topic, PartitionedTopicMetadata { partitions, ..Default::default() }).await {
        Ok(()) => info!(%topic, partitions, "topic created by a RocketMQ client"),
        Err(error) if error.kind == BrokerErrorKind::AlreadyExists => {}
        Err(error) => return Err(error.into()),
    }
    Ok(())
}
