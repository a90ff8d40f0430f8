//! Topics as Kafka clients see them: with an id, at least one partition, and configs.
//!
//! A topic id is a hash of the topic's name and of something that changes when the topic is deleted and created again.
//! For a partitioned topic that is the property `kafkaTopicUUID`, which is set at first use. For any other it is the
//! creation time of its managed ledger. The node `/kafka/topics/<id>` leads back to the name and holds the configs, so
//! a new topic never inherits those of an old one. The topic's policies hold the configs too. They lag behind the node on
//! other brokers, and are ahead of it after a change in another region, so the newer revision counts.

use std::collections::BTreeSet;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

use broker::api::log_configs::{ADOPTED, LogConfigs, has_cleanup_policy, keeps_messages, retention_of};
use broker::api::{
    BrokerErrorKind, Deleted, DeletingNodes, Domain, NamespaceName, PartitionedTopicMetadata, RetentionPolicies,
    TopicName, TopicsMode, is_system, node_created_ms, node_property,
};
use metadata::{Event, Expected, MetadataStore, Node, Watch};
use parking_lot::Mutex;
use runtime::{HashMap, HashSet, TaskKind, clock, random};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tracing::{debug, info, warn};
use uuid::Uuid;

use crate::topic_config::{Configs, TopicConfig};
use crate::{Code, Refusal, Shared, names, stored};

pub(crate) const RECORDS: &str = "/kafka/topics";
const PARTITIONED_TOPICS: &str = "/admin/partitioned-topics";

/// The property in which Kafka-on-Pulsar keeps the id of a partitioned topic.
const UUID_PROPERTY: &str = "kafkaTopicUUID";

const NEEDS_TOPIC_POLICIES: &str = "the topic needs a retention or compaction policy of its own: set \
                                    topicLevelPoliciesEnabled=true, or give its namespace a retention policy";

/// The number of cached topics at which those that nobody holds are dropped.
const MAX_CACHED: usize = 50_000;

/// The most namespaces whose list of all topics is kept.
const MAX_LISTINGS: usize = 64;

/// The delay between attempts to store the policies of a topic that clients are already using.
const ADOPT_AGAIN_AFTER: Duration = Duration::from_secs(1);

/// An existing topic, as it was when it was read.
#[derive(Debug)]
pub(crate) struct Topic {
    /// The name without a partition suffix.
    pub(crate) name: TopicName,
    pub(crate) id: Uuid,
    /// 1 if the topic is not partitioned.
    pub(crate) partitions: u32,
    pub(crate) is_partitioned: bool,
    pub(crate) config: TopicConfig,
    /// The configs that have been set on the topic.
    pub(crate) log: LogConfigs,
    is_stale: AtomicBool,
}

/// The value of `/kafka/topics/<id>`.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Record {
    topic: String,
    #[serde(flatten)]
    log: LogConfigs,
}

/// The cache of topics.
#[derive(Default)]
pub(crate) struct Catalog(Mutex<Cache>);

#[derive(Default)]
struct Cache {
    by_name: HashMap<TopicName, Arc<Topic>>,
    by_id: HashMap<Uuid, Arc<Topic>>,
    /// The latest list of all topics, by the namespace of its clients. It is used while the store is away.
    listings: HashMap<NamespaceName, Arc<[TopicName]>>,
    /// The topics whose policies a background task is storing.
    adopting: HashSet<Uuid>,
    /// Counts the changes of the store. What was read across a change is not cached.
    changes: u64,
    /// Dropping this ends the task that watches the store. The task starts with the first use.
    watcher: Option<oneshot::Sender<()>>,
}

impl Topic {
    /// Returns the Pulsar topic that stores a partition.
    pub(crate) fn partition(&self, index: i32) -> Result<TopicName, Refusal> {
        match u32::try_from(index).ok().filter(|index| *index < self.partitions) {
            Some(index) if self.is_partitioned => Ok(self.name.partition(index)),
            Some(_) => Ok(self.name.clone()),
            None => Err(Refusal::new(Code::UnknownTopicOrPartition, format!("{} has no partition {index}", self.name))),
        }
    }

    /// Returns whether the topic may have been changed or deleted since it was read.
    #[inline]
    pub(crate) fn is_stale(&self) -> bool {
        self.is_stale.load(Relaxed)
    }

    /// Returns whether a coordinator writes this topic.
    pub(crate) fn is_internal(&self) -> bool {
        names::is_internal(&self.name)
    }
}

impl Record {
    /// Configs from before there were revisions count as newer than none.
    fn into_configs(self) -> LogConfigs {
        let least = if self.log.configs.is_empty() { 0 } else { ADOPTED };
        LogConfigs { revision: self.log.revision.max(least), ..self.log }
    }
}

impl Catalog {
    pub(crate) fn stop(&self) {
        self.0.lock().watcher = None;
    }

    pub(crate) fn last_listing(&self, namespace: &NamespaceName) -> Option<Arc<[TopicName]>> {
        self.0.lock().listings.get(namespace).cloned()
    }

    pub(crate) fn keep_listing(&self, namespace: &NamespaceName, topics: &Arc<[TopicName]>) {
        let listings = &mut self.0.lock().listings;
        if listings.len() >= MAX_LISTINGS && !listings.contains_key(namespace) {
            listings.clear();
        }
        listings.insert(namespace.clone(), Arc::clone(topics));
    }

    /// Drops a topic that has changed.
    pub(crate) fn forget(&self, name: &TopicName) {
        let mut cache = self.0.lock();
        cache.changes += 1;
        cache.remove(name);
    }

    fn on_event(&self, event: &Event) {
        let path = match event {
            // Missing topics are not cached.
            Event::Created { .. } | Event::ChildrenChanged { .. } => return,
            Event::Modified { path } | Event::Deleted { path } => Some(path),
            Event::Resync => None,
        };
        let mut cache = self.0.lock();
        cache.changes += 1;
        let changed: Vec<TopicName> = match path {
            None => cache.by_name.keys().cloned().collect(),
            Some(path) => {
                let by_id = || Some(cache.by_id.get(&path.rsplit('/').next()?.parse().ok()?)?.name.clone());
                partitioned_topic_at(path).or_else(by_id).into_iter().collect()
            }
        };
        changed.iter().for_each(|name| cache.remove(name));
    }
}

impl Cache {
    fn remove(&mut self, name: &TopicName) {
        if let Some(topic) = self.by_name.remove(name) {
            self.by_id.remove(&topic.id);
            topic.is_stale.store(true, Relaxed);
        }
    }

    fn insert(&mut self, topic: &Arc<Topic>) {
        self.remove(&topic.name);
        if self.by_name.len() >= MAX_CACHED && self.by_name.len().is_multiple_of(MAX_CACHED) {
            // The two maps hold one reference each.
            self.by_name.retain(|_, topic| Arc::strong_count(topic) > 2);
            self.by_id.retain(|_, topic| self.by_name.contains_key(&topic.name));
        }
        self.by_name.insert(topic.name.clone(), Arc::clone(topic));
        self.by_id.insert(topic.id, Arc::clone(topic));
    }
}

impl Shared {
    /// Returns a topic, from the cache if it is partitioned. The deletion of other topics is not watched.
    pub(crate) async fn topic(self: &Arc<Self>, name: &TopicName) -> Result<Arc<Topic>, Refusal> {
        let cached = self.catalog.0.lock().by_name.get(name).filter(|topic| topic.is_partitioned).cloned();
        match cached {
            Some(topic) => Ok(topic),
            None => Box::pin(self.current_topic(name)).await,
        }
    }

    /// Fails with UNKNOWN_TOPIC_ID.
    pub(crate) async fn topic_by_id(self: &Arc<Self>, id: Uuid) -> Result<Arc<Topic>, Refusal> {
        let unknown = || Refusal::new(Code::UnknownTopicId, format!("no topic has the id {id}"));
        let cached = self.catalog.0.lock().by_id.get(&id).map(|topic| topic.name.clone());
        let name = match cached {
            Some(name) => name,
            None => self.recorded_name(id).await?.ok_or_else(unknown)?,
        };
        let found = match self.topic(&name).await {
            // The cache may be behind the broker that gave the client the id.
            Ok(topic) if topic.id != id => Box::pin(self.current_topic(&name)).await,
            found => found,
        };
        match found {
            Ok(topic) if topic.id == id => Ok(topic),
            Err(refusal) if refusal.code != Code::UnknownTopicOrPartition => Err(refusal),
            Ok(_) | Err(_) => Err(unknown()),
        }
    }

    /// Returns the name in the record with this id. That topic may have been deleted.
    pub(crate) async fn recorded_name(&self, id: Uuid) -> Result<Option<TopicName>, Refusal> {
        let (record, _) = stored::read::<Record>(&*self.store, &record_path(id)).await?;
        Ok(record.and_then(|record| TopicName::parse(&record.topic).ok()))
    }

    /// Like [`Self::topic`], but checks the existence and the number of partitions in the metadata store.
    pub(crate) async fn current_topic(self: &Arc<Self>, name: &TopicName) -> Result<Arc<Topic>, Refusal> {
        let changes = self.watch_topics();
        let identity = self.identity(name).await?;
        let cached = self.catalog.0.lock().by_name.get(name).cloned();
        let Some((id, partitions)) = identity else {
            if cached.is_some() {
                self.catalog.forget(name);
            }
            return Err(Refusal::new(Code::UnknownTopicOrPartition, format!("the topic {name} does not exist")));
        };
        let in_effect = self.configs_in_effect(name).await?.unwrap_or_default();
        let is_current =
            |cached: &Arc<Topic>| (cached.id, cached.partitions) == (id, partitions.max(1)) && cached.log >= in_effect;
        if let Some(cached) = cached.filter(is_current) {
            return Ok(cached);
        }
        let log = self.ensure_record(id, name, LogConfigs::default()).await?.max(in_effect);
        let config = TopicConfig::new(&log.configs, self.broker.config().max_message_bytes);
        let (partitions, is_partitioned) = (partitions.max(1), partitions > 0);
        let mut cache = self.catalog.0.lock();
        let is_stale = AtomicBool::new(cache.changes != changes);
        let topic = Arc::new(Topic { name: name.clone(), id, partitions, is_partitioned, config, log, is_stale });
        if !topic.is_stale() {
            cache.insert(&topic);
        }
        Ok(topic)
    }

    /// Returns the id of a topic, and its number of partitions, which is 0 if it is not partitioned.
    async fn identity(&self, name: &TopicName) -> Result<Option<(Uuid, u32)>, Refusal> {
        let of = |metadata: &PartitionedTopicMetadata| {
            Some((topic_id(name, metadata.properties.as_ref()?.get(UUID_PROPERTY)?), metadata.partitions))
        };
        if let Some(metadata) = self.broker.partitioned_metadata(name).await?.filter(|topic| topic.partitions > 0) {
            if let Some(identity) = of(&metadata) {
                return Ok(Some(identity));
            }
            let uuid = random::uuid().to_string();
            return Ok(self.broker.init_partitioned_property(name, UUID_PROPERTY, &uuid).await?.as_ref().and_then(of));
        }
        let ledger = self.store.get_or_last_known(&ledger_path(name)).await?;
        let Some(ledger) = ledger.filter(|node| !node.value.is_empty()) else { return Ok(None) };
        let [id, old_id] = ids_of_ledger(name, &ledger);
        let has_old_id = id != old_id
            && self.store.get_or_last_known(&record_path(id)).await?.is_none()
            && self.store.exists(&record_path(old_id)).await?;
        Ok(Some((if has_old_id { old_id } else { id }, 0)))
    }

    /// Whether a restore of the metadata has given the topic another id than its recovered offsets have.
    pub(crate) async fn has_lost_its_id(&self, name: &TopicName) -> Result<bool, Refusal> {
        if let Some(topic) = self.broker.partitioned_metadata(name).await?.filter(|topic| topic.partitions > 0) {
            return Ok(topic.properties.is_some_and(|all| all.contains_key(broker::api::RESTORED_PROPERTY)));
        }
        let ledger = self.store.get_or_last_known(&ledger_path(name)).await?;
        Ok(ledger.is_some_and(|node| node_property(&node, broker::api::RESTORED_PROPERTY).is_some()))
    }

    /// Returns whether the topic with this id has been deleted, or `None` while its deletion is in progress.
    pub(crate) async fn is_deleted(&self, name: &TopicName, id: Uuid) -> Result<Option<bool>, Refusal> {
        if self.store.exists(&record_path(id)).await? || self.has_lost_its_id(name).await? {
            return Ok(Some(false));
        }
        Ok(self.identity(name).await?.is_none_or(|(current, _)| current != id).then_some(true))
    }

    /// Creates the record of a topic unless it exists, and returns its configs.
    async fn ensure_record(&self, id: Uuid, name: &TopicName, log: LogConfigs) -> Result<LogConfigs, Refusal> {
        let (path, new) = (record_path(id), Record { topic: name.to_string(), log });
        loop {
            if let (Some(record), _) = stored::read::<Record>(&*self.store, &path).await? {
                return Ok(record.into_configs());
            }
            match self.store.put(&path, stored::encode(&new), Expected::Absent).await {
                Ok(_) => return Ok(new.log),
                Err(error) if error.is_bad_version() => {}
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Starts watching the store unless that has happened, and returns the count of its changes.
    fn watch_topics(self: &Arc<Self>) -> u64 {
        let mut cache = self.catalog.0.lock();
        if cache.watcher.is_none() {
            let (stop, stopped) = oneshot::channel();
            cache.watcher = Some(stop);
            let watches = (self.store.watch(RECORDS), self.store.watch(PARTITIONED_TOPICS));
            let shared = Arc::downgrade(self);
            self.broker.spawn_on(0, TaskKind::Critical("Kafka topic catalog"), move || {
                follow_changes(shared, watches, stopped)
            });
        }
        cache.changes
    }

    /// Lists the topics of a namespace, without partitions and without those of the broker.
    pub(crate) async fn topics_of(&self, namespace: &NamespaceName) -> Result<Vec<TopicName>, Refusal> {
        let mut all = match self.broker.topics(namespace, TopicsMode::Persistent, false).await {
            Err(error) if error.kind == BrokerErrorKind::NotFound => return Ok(Vec::new()),
            stored => stored?,
        };
        all.extend(self.broker.partitioned_topics(Domain::Persistent, namespace).await?);
        let all = all.into_iter().collect::<BTreeSet<_>>().into_iter().filter_map(|name| TopicName::parse(&name).ok());
        Ok(all.filter(|topic| !topic.is_partition() && !is_system(topic) && !names::is_internal(topic)).collect())
    }

    /// Creates a partitioned topic. Its policies and configs are stored first, so that no crash leaves a topic that
    /// keeps its messages for a shorter time than its creator asked for.
    pub(crate) async fn create_topic(
        self: &Arc<Self>,
        name: &TopicName,
        partitions: u32,
        configs: Configs,
    ) -> Result<Arc<Topic>, Refusal> {
        self.check_topic_missing(name).await?;
        // A topic that is created without configs must not replace those that it has in another region.
        let log = LogConfigs { revision: if configs.is_empty() { 0 } else { clock::unix_ms() }, configs };
        self.store_policies_of_new_topic(name, &log).await?;
        let uuid = random::uuid().to_string();
        let id = topic_id(name, &uuid);
        self.ensure_record(id, name, log).await?;
        let properties = Some([(UUID_PROPERTY.to_owned(), uuid)].into());
        let metadata = PartitionedTopicMetadata { partitions, properties, ..PartitionedTopicMetadata::default() };
        let created = self.broker.create_partitioned_topic(name, metadata).await;
        match (self.current_topic(name).await, created) {
            // Partitions that could not be opened yet are created by their first client.
            (Ok(topic), _) if topic.id == id => {
                info!(topic = %name, partitions, "topic created by a Kafka client");
                self.broker.replication().copy_new_topic(name).await;
                Ok(topic)
            }
            (Ok(winner), _) => {
                self.delete_record(id).await;
                let log = self.ensure_record(winner.id, name, LogConfigs::default()).await?;
                self.store_policies_of_new_topic(name, &log).await?;
                self.catalog.forget(name);
                Err(already_exists(name))
            }
            (Err(missing), Err(error)) if missing.code == Code::UnknownTopicOrPartition => {
                self.delete_record(id).await;
                let is_limit = error.kind == BrokerErrorKind::TooManyRequests;
                Err(if is_limit { Refusal::new(Code::PolicyViolation, error.message) } else { error.into() })
            }
            (Err(refusal), _) => Err(refusal),
        }
    }

    pub(crate) async fn check_topic_missing(&self, name: &TopicName) -> Result<(), Refusal> {
        if self.broker.topic_exists(name).await? { Err(already_exists(name)) } else { Ok(()) }
    }

    async fn store_policies_of_new_topic(&self, name: &TopicName, log: &LogConfigs) -> Result<(), Refusal> {
        if self.broker.config().topic_policies {
            return Ok(self.broker.reset_log_configs(name, log).await?);
        }
        if self.needed_policies(name, &log.configs).await? != (None, false) {
            return Err(Refusal::new(Code::PolicyViolation, NEEDS_TOPIC_POLICIES));
        }
        warn!(topic = %name, "topic-level policies are disabled, so the topic may be deleted when it is inactive");
        Ok(())
    }

    /// Returns the retention policy that stands for `configs`, and whether they ask for compaction.
    async fn needed_policies(
        &self,
        name: &TopicName,
        configs: &Configs,
    ) -> Result<(Option<RetentionPolicies>, bool), Refusal> {
        let inherited = self.broker.inherited_retention(name).await?;
        Ok((retention_of(configs, &inherited), has_cleanup_policy(configs, "compact")))
    }

    /// Returns the configs among a topic's policies.
    async fn configs_in_effect(&self, name: &TopicName) -> Result<Option<LogConfigs>, Refusal> {
        Ok(self.broker.effective_policies(name).await?.log.as_ref().map(|rules| rules.source.clone()))
    }

    /// Puts Kafka's rules in effect for a topic that a client is about to write or read, however it was created.
    pub(crate) async fn adopt(self: &Arc<Self>, topic: &Topic) -> Result<(), Refusal> {
        if !self.broker.config().topic_policies || topic.is_internal() || is_system(&topic.name) {
            return Ok(());
        }
        let policies = self.broker.effective_policies(&topic.name).await?;
        if policies.log.as_ref().is_some_and(|rules| rules.source >= topic.log) {
            return Ok(());
        }
        // While the policies cannot be read, nothing is deleted.
        if !policies.is_provisional {
            let storing = Box::pin(self.store_log_configs(topic));
            // Only a topic that would drop its records is unavailable for as long as the policies cannot be written.
            if !policies.retention.as_ref().is_some_and(keeps_messages) {
                return storing.await;
            }
            if let Ok(Ok(())) = tokio::time::timeout(ADOPT_AGAIN_AFTER, storing).await {
                return Ok(());
            }
        }
        if self.catalog.0.lock().adopting.insert(topic.id) {
            runtime::spawn(
                TaskKind::Job("storing a Kafka topic's policies"),
                Self::adopt_later(Arc::downgrade(self), topic.id),
            );
        }
        Ok(())
    }

    /// Retries until the policies are stored or the topic is gone.
    async fn adopt_later(shared: Weak<Self>, id: Uuid) {
        loop {
            tokio::time::sleep(ADOPT_AGAIN_AFTER).await;
            let Some(shared) = shared.upgrade() else { return };
            let is_done = match shared.topic_by_id(id).await {
                Ok(topic) => shared.store_log_configs(&topic).await.is_ok(),
                Err(refusal) => refusal.code == Code::UnknownTopicId,
            };
            if is_done {
                shared.catalog.0.lock().adopting.remove(&id);
                return;
            }
        }
    }

    async fn store_log_configs(&self, topic: &Topic) -> Result<(), Refusal> {
        let stored = self.broker.update_log_configs(&topic.name, &topic.log).await;
        stored.map_err(|error| Refusal::new(Code::NotLeaderOrFollower, error.message))?;
        self.broker.replication().copy_log_configs(&topic.name).await;
        Ok(())
    }

    /// Changes the configs of a topic in all its clusters.
    pub(crate) async fn change_configs(
        &self,
        topic: &Topic,
        change: impl Fn(&mut Configs) -> Result<(), Refusal>,
    ) -> Result<(), Refusal> {
        let (path, name) = (record_path(topic.id), &topic.name);
        loop {
            let (record, expected) = stored::read::<Record>(&*self.store, &path).await?;
            let before = record.map(Record::into_configs).max(self.configs_in_effect(name).await?).unwrap_or_default();
            let mut log =
                LogConfigs { revision: clock::unix_ms().max(before.revision.saturating_add(1)), ..before.clone() };
            change(&mut log.configs)?;
            if self.broker.config().topic_policies {
                // The policies change by the difference, so they must know the configs before the change.
                self.broker.update_log_configs(name, &before).await?;
                self.broker.update_log_configs(name, &log).await?;
                self.broker.replication().copy_log_configs(name).await;
            } else if self.needed_policies(name, &before.configs).await?
                != self.needed_policies(name, &log.configs).await?
            {
                return Err(Refusal::new(Code::PolicyViolation, NEEDS_TOPIC_POLICIES));
            }
            let written =
                self.store.put(&path, stored::encode(&Record { topic: name.to_string(), log }), expected).await;
            self.catalog.forget(name);
            match written {
                Err(error) if error.is_bad_version() => {}
                written => return Ok(written.map(drop)?),
            }
        }
    }

    /// Deletes a topic, even if it has clients.
    pub(crate) async fn delete_topic(&self, topic: &Topic) -> Result<(), Refusal> {
        let deleted = match topic.is_partitioned {
            true => self.broker.delete_partitioned_topic(&topic.name, true).await,
            false => self.broker.delete_topic(&topic.name, true).await,
        };
        self.catalog.forget(&topic.name);
        deleted?;
        info!(topic = %topic.name, "topic deleted by a Kafka client");
        Ok(())
    }

    async fn delete_record(&self, id: Uuid) {
        if let Err(error) = self.store.delete(&record_path(id), Expected::Any).await {
            debug!(%id, %error, "the record of a deleted topic is not removed");
        }
    }
}

/// Deletes the record of a topic, or the group configs of a tenant. See [`broker::Broker::on_deletion`].
pub fn delete_nodes<'a>(store: &'a dyn MetadataStore, deleted: Deleted<'a>) -> DeletingNodes<'a> {
    Box::pin(async move {
        let name = match deleted {
            Deleted::Topic(name) | Deleted::InactiveTopic(name) if name.is_persistent() && !name.is_partition() => name,
            Deleted::Tenant(tenant) => return store.delete_recursive(&group_configs_path(tenant)).await,
            Deleted::Topic(_) | Deleted::InactiveTopic(_) | Deleted::Namespace(_) => return Ok(()),
        };
        let of_partitioned = |node: Node| {
            let metadata: PartitionedTopicMetadata = serde_json::from_slice(&node.value).ok()?;
            Some(topic_id(name, metadata.properties?.get(UUID_PROPERTY)?))
        };
        let partitioned = store.get(&format!("{PARTITIONED_TOPICS}/{}", name.managed_ledger_name())).await?;
        let mut ids = BTreeSet::from_iter(partitioned.and_then(of_partitioned));
        if let Some(ledger) = store.get(&ledger_path(name)).await? {
            ids.extend(ids_of_ledger(name, &ledger));
        }
        for id in ids {
            // Most topics have no record, and a read costs less than a write.
            if store.exists(&record_path(id)).await? {
                store.delete_recursive(&record_path(id)).await?;
            }
        }
        Ok(())
    })
}

pub(crate) fn group_configs_path(tenant: &str) -> String {
    format!("/kafka/group-configs/{tenant}")
}

/// Keeps the cache up to date.
async fn follow_changes(shared: Weak<Shared>, watches: (Watch, Watch), mut stopped: oneshot::Receiver<()>) {
    let (mut records, mut partitioned) = watches;
    loop {
        // All branches are cancel-safe, and their order does not matter.
        let event = runtime::select! {
            _ = &mut stopped => None,
            event = records.next() => event,
            event = partitioned.next() => event,
        };
        let Some((event, shared)) = event.zip(shared.upgrade()) else { return };
        shared.catalog.on_event(&event);
    }
}

/// Returns the topic whose partitioned-topic metadata is at this path.
fn partitioned_topic_at(path: &str) -> Option<TopicName> {
    TopicName::from_managed_ledger_name(path.strip_prefix(PARTITIONED_TOPICS)?.strip_prefix('/')?).ok()
}

/// Returns the id of a non-partitioned topic, and the id that it keeps if version 0.3.0 has given it a record. They
/// differ only on etcd, which stores no times, so that all topics of one name had the same id.
fn ids_of_ledger(name: &TopicName, ledger: &Node) -> [Uuid; 2] {
    let first_ms = node_property(ledger, broker::api::FIRST_STORED_PROPERTY).and_then(|ms| ms.parse().ok());
    let stored_ms = first_ms.unwrap_or(ledger.stat.created_ms);
    [if stored_ms == 0 { node_created_ms(ledger) } else { stored_ms }, stored_ms]
        .map(|ms| topic_id(name, &ms.to_string()))
}

fn ledger_path(name: &TopicName) -> String {
    format!("/managed-ledgers/{}", name.managed_ledger_name())
}

fn record_path(id: Uuid) -> String {
    format!("{RECORDS}/{id}")
}

/// The name is part of the hash because users can copy a property from one topic to another.
fn topic_id(name: &TopicName, incarnation: &str) -> Uuid {
    let hash = ring::digest::digest(&ring::digest::SHA256, format!("{name}\0{incarnation}").as_bytes());
    let mut bytes = [0; 16];
    bytes.copy_from_slice(&hash.as_ref()[..16]);
    // Kafka's tools print ids in Base64, and would take one that begins with `-` for an option.
    bytes[0] &= 0x7f;
    Uuid::from_bytes(bytes)
}

fn already_exists(name: &TopicName) -> Refusal {
    Refusal::new(Code::TopicAlreadyExists, format!("Topic '{}' already exists.", name.local_name()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_record_and_id() {
        let golden = r#"{"version":1,"topic":"persistent://a/b/t","configs":{"cleanup.policy":"compact"}}"#;
        let configs = [("cleanup.policy".to_owned(), "compact".to_owned())].into();
        let record = Record { topic: "persistent://a/b/t".to_owned(), log: LogConfigs { revision: 0, configs } };
        assert_eq!(stored::encode(&record), golden);
        assert_eq!(stored::decode::<Record>("", golden.as_bytes()).unwrap(), record);
        let id = topic_id(&record.topic.parse().unwrap(), "1");
        assert_eq!(record_path(id), "/kafka/topics/47b977b0-a929-abc7-459c-ba14e2540389");
    }
}
