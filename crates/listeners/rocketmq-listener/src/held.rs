//! Messages that are held back: delayed ones in a *schedule*, and transactional ones among the *half messages*.
//!
//! Each tenant has a schedule, so that it waits for no other's due messages. That of the default namespace's tenant is
//! the *common* one: it also takes the messages of tenants that cannot have their own, as before cluster version 0.7.
//!
//! Consumers read by offset, so a message enters its partition only when it may be consumed. Until then it is in one
//! of these topics, with an [`Envelope`] that names the partition. The owner of each topic consumes it, and
//! acknowledges a message once that is durable in the next place. A crash in between releases the message twice.
//!
//! A message whose partition is deleted or terminated meanwhile goes to another topic, where it waits for an operator.
//! So does a half message that no producer decides. One whose namespace is deleted is dropped.

mod deleted;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use broker::api::{
    Ack, AckId, AckIds, AutoTopicCreationOverride, BacklogQuota, BacklogQuotas, Broker, BrokerError, BrokerErrorKind,
    BundlesData, Deletions, Domain, Feature, InactiveTopicPolicies, InitialPosition, NamespaceName, NewConsumer,
    Policies, Pool, Position, RetentionPolicies, SubscriptionFlag, SubscriptionType, TopicName, TopicsMode,
};
use bytes::Bytes;
use gateway::{ConsumerId, Gateway, Links, now_ms};
use parking_lot::Mutex;
use prost::Message as _;
use pulsar_proto::PayloadBlock;
use pulsar_proto::proto::{KeyValue, MessageMetadata};
use runtime::BackgroundJob;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::{Notify, OnceCell};
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, error};

pub(crate) use self::deleted::{Gone, expire_deletions};
use crate::Settings;
use crate::mapping::Entry;
use crate::publisher::{Publisher, Receipt};

/// The first property of a held message, which has its envelope.
const ENVELOPE: &str = "__rocketmq_held";
const VERSION: u32 = 1;

const SUBSCRIPTION: &str = "release";

/// What surrounds the tenant in the name of its schedule. The suffix keeps any tenant's name from making that a partition
/// or a system topic. This is a stored format.
const TENANT_SCHEDULE: (&str, &str) = ("SCHEDULE_1_", "_TOPIC");

/// The most bytes of due messages that all schedules keep in memory while those wait for their partitions.
const KEPT_BYTES: usize = 8 << 20;

/// The interval at which a broker checks whether it owns a topic.
pub(crate) const OWNERSHIP_INTERVAL: Duration = Duration::from_secs(2);

/// A tenure always ends with an error, so it counts as a success when it has lasted this long.
const SUCCESSFUL_TENURE: Duration = Duration::from_secs(60);

/// The topics, and this broker's producers on them.
pub(crate) struct Held {
    /// The common schedule.
    pub(crate) schedule: HoldingTopic,
    default_tenant: String,
    tenant_schedules: Mutex<BTreeMap<String, Arc<HoldingTopic>>>,
    /// Notified when this broker may have created or deleted one of those.
    pub(crate) on_tenant_schedule: Notify,
    /// See [`KEPT_BYTES`].
    pub(crate) kept: Pool,
    pub(crate) halves: HoldingTopic,
    /// Nothing consumes this one.
    pub(crate) undeliverable: HoldingTopic,
    publisher: Mutex<Publisher<Receipt>>,
    /// They are followed from the first held message on.
    deletions: OnceCell<tokio::sync::Mutex<Deletions>>,
    next_expiry: Mutex<Instant>,
}

/// A topic that holds messages back. It is created for its first message.
pub(crate) struct HoldingTopic {
    pub(crate) name: TopicName,
    has_subscription: OnceCell<()>,
    on_created: Notify,
}

/// Where a held message goes, and when. This is a stored format.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Envelope {
    version: u32,
    pub(crate) partition: String,
    /// When the message is released, or its producer is first asked about it, in Unix milliseconds.
    pub(crate) due_ms: u64,
    /// When the producer sent the message. Version 0.3.0 did not store it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    sent_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) transaction: Option<Transaction>,
}

/// What makes a held message a half message.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Transaction {
    /// A random number, which the producer is given as the message's physical offset.
    pub(crate) id: u64,
    pub(crate) producer_group: String,
    /// The topic and the queue as the producer has named them.
    pub(crate) topic: String,
    pub(crate) queue_id: u32,
}

/// A held message, taken out of its envelope.
pub(crate) struct Unwrapped {
    pub(crate) envelope: Envelope,
    pub(crate) partition: TopicName,
    pub(crate) sent_ms: u64,
    pub(crate) entry: Entry,
}

/// Returns the policies of the namespace of these topics. No default of the broker may drop a message or refuse one.
pub(crate) fn policies() -> Policies {
    let (unlimited, delays) = (Some(BacklogQuota::default()), json!({ "active": true, "tickTime": 100 }));
    Policies {
        bundles: Some(BundlesData { boundaries: Vec::new(), num_bundles: 1 }),
        auto_topic_creation_override: Some(AutoTopicCreationOverride {
            allow_auto_topic_creation: true,
            topic_type: Some("non-partitioned".to_owned()),
            ..AutoTopicCreationOverride::default()
        }),
        retention_policies: Some(RetentionPolicies { retention_time_in_minutes: 0, retention_size_in_mb: 0 }),
        backlog_quota_map: BacklogQuotas { destination_storage: unlimited, message_age: unlimited },
        inactive_topic_policies: Some(InactiveTopicPolicies { delete_while_inactive: false, ..Default::default() }),
        message_ttl_in_seconds: Some(0),
        subscription_expiration_time_minutes: Some(0),
        compaction_threshold: Some(0),
        max_producers_per_topic: Some(0),
        max_unacked_messages_per_consumer: Some(0),
        max_unacked_messages_per_subscription: Some(0),
        rest: [("delayed_delivery_policies".to_owned(), delays)].into_iter().collect(),
        ..Policies::default()
    }
}

impl Held {
    pub(crate) fn new(gateway: &Gateway, settings: &Settings) -> Held {
        let namespace = &settings.metadata_namespace;
        let topic =
            |name| HoldingTopic::new(TopicName::of(Domain::Persistent, namespace, name).expect("the name is valid"));
        let publisher = Mutex::new(Publisher::internal(gateway));
        Held {
            schedule: topic("SCHEDULE_TOPIC_XXXX"),
            default_tenant: settings.namespace.tenant().to_owned(),
            tenant_schedules: Mutex::default(),
            on_tenant_schedule: Notify::new(),
            kept: Pool::new(KEPT_BYTES),
            halves: topic("RMQ_SYS_TRANS_HALF_TOPIC"),
            undeliverable: topic("UNDELIVERABLE"),
            publisher,
            deletions: OnceCell::new(),
            next_expiry: Mutex::new(Instant::now()),
        }
    }

    /// Sends a message to the topic for its envelope, and returns a future that resolves when it is durable there. The
    /// caller has checked that the message's sender may produce to the partition.
    pub(crate) async fn hold(
        &self,
        broker: &Broker,
        mut envelope: Envelope,
        entry: Entry,
    ) -> Result<impl Future<Output = Result<(), BrokerError>> + use<>, BrokerError> {
        let (partition, is_half) = (TopicName::parse(&envelope.partition).ok(), envelope.transaction.is_some());
        let own = match &partition {
            Some(partition) if !is_half => self.prepare_schedule_of(broker, partition.tenant()).await?,
            Some(_) | None => None,
        };
        let topic = own.as_deref().unwrap_or(if is_half { &self.halves } else { &self.schedule });
        topic.has_subscription.get_or_try_init(|| topic.create(broker)).await?;
        if let (None, Some(partition)) = (envelope.sent_ms, &partition) {
            envelope.sent_ms = Some(self.send_time_ms(broker, partition).await?);
        }
        let durable = self.publisher.lock().submit(&topic.name, envelope.wrap(entry));
        Ok(async { durable.await.map(drop) })
    }

    /// Creates a tenant's own schedule unless it exists. Returns `None` if the tenant must use the common one.
    async fn prepare_schedule_of(
        &self,
        broker: &Broker,
        tenant: &str,
    ) -> Result<Option<Arc<HoldingTopic>>, BrokerError> {
        // Earlier releases read only the common schedule.
        if tenant == self.default_tenant || !broker.cluster_version().allows(Feature::RocketMqTenantSchedules) {
            return Ok(None);
        }
        let Some(schedule) = self.schedule_of(tenant) else { return Ok(None) };
        let create = || async { schedule.create(broker).await.inspect(|()| self.on_tenant_schedule.notify_one()) };
        let created = schedule.has_subscription.get_or_try_init(create).await.map(drop);
        match created {
            Ok(()) => Ok(Some(schedule)),
            // The topics are moving, and the sender tries again.
            Err(error) if error.kind == BrokerErrorKind::ServiceNotReady => Err(error),
            Err(error) => {
                debug!(topic = %schedule.name, %error, "cannot create the schedule of a tenant: using the common one");
                Ok(None)
            }
        }
    }

    fn schedule_of(&self, tenant: &str) -> Option<Arc<HoldingTopic>> {
        let mut known = self.tenant_schedules.lock();
        if !known.contains_key(tenant) {
            let name = schedule_name(&self.schedule.name.namespace(), tenant)?;
            known.insert(tenant.to_owned(), Arc::new(HoldingTopic::new(name)));
        }
        known.get(tenant).cloned()
    }

    /// Returns the schedules that exist by their tenants, without the common one. The others are forgotten, so that the
    /// next message creates them again.
    pub(crate) async fn stored_tenant_schedules(
        &self,
        broker: &Broker,
    ) -> Result<BTreeMap<String, Arc<HoldingTopic>>, BrokerError> {
        let topics = broker.unsorted_topics(&self.schedule.name.namespace(), TopicsMode::Persistent).await?;
        let with_schedule = |tenant: &str| Some((tenant.to_owned(), self.schedule_of(tenant)?));
        let stored = BTreeMap::from_iter(topics.iter().filter_map(tenant_of_schedule).filter_map(with_schedule));
        self.tenant_schedules.lock().retain(|tenant, _| stored.contains_key(tenant));
        Ok(stored)
    }

    pub(crate) fn close_idle_producers(&self) {
        self.publisher.lock().close_idle(Instant::now());
    }

    /// Sends a message to the undeliverable ones, and returns a future that resolves when it is durable there.
    pub(crate) async fn set_aside(
        &self,
        broker: &Broker,
        message: Unwrapped,
    ) -> Result<impl Future<Output = Result<(), BrokerError>> + use<>, BrokerError> {
        self.undeliverable.create(broker).await?;
        let durable = self.publisher.lock().submit(&self.undeliverable.name, message.envelope.wrap(message.entry));
        Ok(async { durable.await.map(drop) })
    }

    pub(crate) async fn collect_receipts(&self) -> Infallible {
        let outbox = Arc::clone(self.publisher.lock().links.outbox());
        loop {
            outbox.ready().await;
            self.publisher.lock().collect_receipts();
        }
    }
}

fn schedule_name(namespace: &NamespaceName, tenant: &str) -> Option<TopicName> {
    let (prefix, suffix) = TENANT_SCHEDULE;
    TopicName::of(Domain::Persistent, namespace, &format!("{prefix}{tenant}{suffix}")).ok()
}

fn tenant_of_schedule(topic: &TopicName) -> Option<&str> {
    let (prefix, suffix) = TENANT_SCHEDULE;
    topic.local_name().strip_prefix(prefix)?.strip_suffix(suffix)
}

impl HoldingTopic {
    fn new(name: TopicName) -> HoldingTopic {
        HoldingTopic { name, has_subscription: OnceCell::new(), on_created: Notify::new() }
    }

    /// The subscription comes before the first message, which nothing else would keep.
    pub(crate) async fn create(&self, broker: &Broker) -> Result<(), BrokerError> {
        match broker.create_subscription(&self.name, SUBSCRIPTION, Position::EARLIEST).await {
            Err(error) if error.kind != BrokerErrorKind::AlreadyExists => return Err(error),
            Ok(()) | Err(_) => self.on_created.notify_one(),
        }
        Ok(())
    }

    /// Runs `tenure` whenever the topic exists and this broker owns it.
    pub(crate) async fn serve(&self, broker: &Broker, mut tenure: impl AsyncFnMut() -> BrokerError) -> Infallible {
        let mut job = BackgroundJob::new("release the waiting messages of RocketMQ").about(&self.name);
        loop {
            match broker.topic_exists(&self.name).await {
                // No other broker can create it, so an idle standalone needs no timer.
                Ok(false) if broker.config().initializes_cluster => {
                    job.succeeded();
                    self.on_created.notified().await;
                    continue;
                }
                Ok(true) if self.check_owner(broker).await.is_ok() => {
                    let mut running = std::pin::pin!(tenure());
                    let reason = match timeout(SUCCESSFUL_TENURE, &mut running).await {
                        Ok(reason) => reason,
                        Err(_) => {
                            job.succeeded();
                            running.await
                        }
                    };
                    job.failed(&reason);
                    job.back_off().await;
                    continue;
                }
                other => _ = job.record(other),
            }
            // The check is repeated in both cases.
            let _ = timeout(OWNERSHIP_INTERVAL, self.on_created.notified()).await;
        }
    }

    /// Fails unless this broker owns the topic. A topic without an owner gets one.
    pub(crate) async fn check_owner(&self, broker: &Broker) -> Result<(), BrokerError> {
        if broker.config().initializes_cluster || broker.lookup(&self.name).await?.local {
            Ok(())
        } else {
            Err(moved())
        }
    }

    pub(crate) fn subscribe<T>(&self, links: &mut Links<T>, sub_type: SubscriptionType) -> ConsumerId {
        let request = gateway::new_consumer(self.name.clone(), SUBSCRIPTION, links.outbox());
        let subscription_properties = SubscriptionFlag::Private.to_properties();
        links.subscribe(NewConsumer {
            sub_type,
            subscription_properties,
            initial_position: InitialPosition::Earliest,
            ..request
        })
    }

    /// Returns the message in a stored entry. One that cannot be read is logged, and should stay unacknowledged for a
    /// broker that can.
    pub(crate) fn unwrap(&self, position: Position, entry: Bytes) -> Option<Unwrapped> {
        let decode = |block: PayloadBlock| {
            let metadata = MessageMetadata::decode(block.metadata().ok()?).ok()?;
            Unwrapped::of(Entry { metadata, payload: block.payload().ok()? })
        };
        PayloadBlock::parse(entry).ok().and_then(decode).or_else(|| {
            error!(topic = %self.name, %position, "cannot read a held message: it is not released");
            None
        })
    }
}

impl Envelope {
    pub(crate) fn new(partition: &TopicName, due_ms: u64) -> Envelope {
        Envelope { version: VERSION, partition: partition.to_string(), due_ms, sent_ms: None, transaction: None }
    }

    /// Keeps the time of the send in the envelope of a message that is held once more.
    pub(crate) fn sent_at(self, sent_ms: u64) -> Envelope {
        Envelope { sent_ms: Some(sent_ms), ..self }
    }

    pub(crate) fn transaction_id(&self) -> Option<u64> {
        self.transaction.as_ref().map(|transaction| transaction.id)
    }

    pub(crate) fn wrap(&self, mut entry: Entry) -> Entry {
        let value = serde_json::to_string(self).expect("strings and numbers encode");
        entry.metadata.properties.insert(0, KeyValue { key: ENVELOPE.to_owned(), value });
        let is_delayed = self.transaction.is_none() && self.due_ms > now_ms();
        entry.metadata.deliver_at_time = is_delayed.then_some(self.due_ms as i64);
        entry
    }
}

impl Unwrapped {
    pub(crate) fn of(mut entry: Entry) -> Option<Unwrapped> {
        let first = entry.metadata.properties.first().filter(|first| first.key == ENVELOPE)?;
        let envelope = serde_json::from_str::<Envelope>(&first.value).ok().filter(|found| found.version == VERSION)?;
        entry.metadata.properties.remove(0);
        entry.metadata.deliver_at_time = None;
        let sent_ms = envelope.sent_ms.unwrap_or(entry.metadata.publish_time);
        Some(Unwrapped { sent_ms, partition: TopicName::parse(&envelope.partition).ok()?, envelope, entry })
    }
}

/// Acknowledges a held message. Asking for a receipt has that written at once, which makes repetitions rare.
pub(crate) fn acknowledge<T>(links: &mut Links<T>, consumer: ConsumerId, position: Position) {
    links.ack(consumer, Ack::Individual(AckIds::One(AckId { position, ack_set: None })), Some(0));
}

pub(crate) fn moved() -> BrokerError {
    BrokerError::new(BrokerErrorKind::ServiceNotReady, "the topic was closed on this broker")
}

/// Resolves at a time in Unix milliseconds, or after the interval of ownership checks if that is earlier.
pub(crate) async fn sleep_until_ms(due_ms: Option<u64>) {
    let Some(due_ms) = due_ms else { return std::future::pending().await };
    sleep(Duration::from_millis(due_ms.saturating_sub(now_ms())).min(OWNERSHIP_INTERVAL)).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_names_of_schedules() {
        let namespace = NamespaceName::parse("pulsar/__rocketmq").unwrap();
        let name = schedule_name(&namespace, "shop").unwrap();
        assert_eq!(name.as_str(), "persistent://pulsar/__rocketmq/SCHEDULE_1_shop_TOPIC");
        for tenant in ["shop", "a-partition-1", "__system_log_a", "a__transaction_pending_ack", "_TOPIC", "a=b:c.d"] {
            let name = schedule_name(&namespace, tenant).unwrap();
            assert!(tenant_of_schedule(&name) == Some(tenant) && !name.is_partition(), "{name}");
            assert!(!broker::api::is_system(&name), "{name}");
        }
        assert_eq!(tenant_of_schedule(&TopicName::parse("pulsar/__rocketmq/SCHEDULE_TOPIC_XXXX").unwrap()), None);
    }

    #[test]
    fn golden_envelopes() {
        let delayed = Envelope::new(&TopicName::parse("a/b/T-partition-1").unwrap(), 5);
        let transaction = Transaction { id: 7, producer_group: "g".into(), topic: "a|b%T".into(), queue_id: 1 };
        let half = Envelope { transaction: Some(transaction), ..delayed.clone() };
        let start = r#"{"version":1,"partition":"persistent://a/b/T-partition-1","dueMs":5"#;
        let transaction = r#","transaction":{"id":7,"producerGroup":"g","topic":"a|b%T","queueId":1}}"#;
        // The sender's own property of that name stays the sender's.
        let properties = vec![KeyValue { key: ENVELOPE.into(), value: "forged".into() }];
        let entry = Entry { metadata: MessageMetadata { properties, ..Default::default() }, payload: "x".into() };
        for (envelope, end) in [(delayed.clone().sent_at(3), r#","sentMs":3}"#), (delayed, "}"), (half, transaction)] {
            let mut wrapped = envelope.wrap(entry.clone());
            assert_eq!(wrapped.metadata.properties[0].value, format!("{start}{end}"));
            let unwrapped = Unwrapped::of(wrapped.clone()).unwrap();
            assert_eq!((unwrapped.envelope, &unwrapped.entry), (envelope, &entry));
            wrapped.metadata.properties[0].value = format!("{start}{end}").replace(":1,", ":2,");
            assert!(Unwrapped::of(wrapped).is_none());
        }
    }
}
