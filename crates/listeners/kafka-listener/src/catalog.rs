//! Topics as Kafka clients see them: with an id, at least one partition, and configs.
//!
//! Ids and configs are stored by [`broker::log_rules`]. This module caches them.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

use broker::api::log_configs::{LogConfigs, has_cleanup_policy, keeps_messages, retention_of};
use broker::api::{
    BrokerError, BrokerErrorKind, Deleted, DeletingNodes, NamespaceName, PartitionedTopicMetadata, RetentionPolicies,
    TopicName, is_system, node_property,
};
use broker::log_rules::{LogRecords, RECORDS, assign_id, delete_records, record_path};
use metadata::{Cache, Event, Expected, MetadataStore, Watch};
use parking_lot::Mutex;
use runtime::{HashMap, HashSet, TaskKind, clock};
use tokio::sync::oneshot;
use tracing::{debug, info, warn};
use uuid::Uuid;

use crate::topic_config::{Configs, TopicConfig};
use crate::{Code, Refusal, Shared, names};

const PARTITIONED_TOPICS: &str = "/admin/partitioned-topics";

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

/// The cache of topics.
#[derive(Default)]
pub(crate) struct Catalog {
    topics: Cache<TopicName, Topics>,
    /// The latest list of all topics, by the namespace of its clients. It is used while the store is away.
    listings: Mutex<HashMap<NamespaceName, Arc<[TopicName]>>>,
    /// The topics whose policies a background task is storing.
    adopting: Mutex<HashSet<Uuid>>,
    /// Dropping this ends the task that watches the store. The task starts with the first use.
    watcher: Mutex<Option<oneshot::Sender<()>>>,
}

#[derive(Default)]
struct Topics {
    by_name: HashMap<TopicName, Arc<Topic>>,
    by_id: HashMap<Uuid, Arc<Topic>>,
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

impl Catalog {
    pub(crate) fn stop(&self) {
        *self.watcher.lock() = None;
    }

    pub(crate) fn last_listing(&self, namespace: &NamespaceName) -> Option<Arc<[TopicName]>> {
        self.listings.lock().get(namespace).cloned()
    }

    pub(crate) fn keep_listing(&self, namespace: &NamespaceName, topics: &Arc<[TopicName]>) {
        let mut listings = self.listings.lock();
        if listings.len() >= MAX_LISTINGS && !listings.contains_key(namespace) {
            listings.clear();
        }
        listings.insert(namespace.clone(), Arc::clone(topics));
    }

    /// Drops a topic that has changed.
    pub(crate) fn forget(&self, name: &TopicName) {
        self.topics.invalidate(name, |topics| topics.remove(name));
    }

    fn on_event(&self, event: &Event) {
        let path = match event {
            // Missing topics are not cached.
            Event::Created { .. } | Event::ChildrenChanged { .. } => return,
            Event::Modified { path } | Event::Deleted { path } => Some(path),
            Event::Resync => None,
        };
        // The id in the path of a record may be that of any topic that is being read.
        self.topics.invalidate_any(|topics| {
            let changed: Vec<TopicName> = match path {
                None => topics.by_name.keys().cloned().collect(),
                Some(path) => {
                    let by_id = || Some(topics.by_id.get(&path.rsplit('/').next()?.parse().ok()?)?.name.clone());
                    partitioned_topic_at(path).or_else(by_id).into_iter().collect()
                }
            };
            changed.iter().for_each(|name| topics.remove(name));
        });
    }
}

impl Topics {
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
        let cached = self.catalog.topics.read().by_name.get(name).filter(|topic| topic.is_partitioned).cloned();
        match cached {
            Some(topic) => Ok(topic),
            None => Box::pin(self.current_topic(name)).await,
        }
    }

    /// Fails with UNKNOWN_TOPIC_ID.
    pub(crate) async fn topic_by_id(self: &Arc<Self>, id: Uuid) -> Result<Arc<Topic>, Refusal> {
        let unknown = || Refusal::new(Code::UnknownTopicId, format!("no topic has the id {id}"));
        let cached = self.catalog.topics.read().by_id.get(&id).map(|topic| topic.name.clone());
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
        Ok(self.log_records().name_of(id).await?)
    }

    /// Like [`Self::topic`], but checks the existence and the number of partitions in the metadata store.
    pub(crate) async fn current_topic(self: &Arc<Self>, name: &TopicName) -> Result<Arc<Topic>, Refusal> {
        self.watch_topics();
        let fill = self.catalog.topics.begin_fill(name.clone());
        let identity = self.log_records().identify(name).await?;
        let cached = self.catalog.topics.read().by_name.get(name).cloned();
        let Some((id, partitions)) = identity else {
            if cached.is_some() {
                self.catalog.forget(name);
            }
            return Err(Refusal::new(Code::UnknownTopicOrPartition, format!("the topic {name} does not exist")));
        };
        let in_effect = self.configs_in_effect(name).await?;
        let is_current = |cached: &Arc<Topic>| {
            (cached.id, cached.partitions) == (id, partitions.max(1))
                && in_effect.as_ref().is_none_or(|log| *log == cached.log)
        };
        if let Some(cached) = cached.filter(is_current) {
            return Ok(cached);
        }
        let recorded = self.log_records().ensure(id, name).await?;
        let log = self.configs_in_effect(name).await?.unwrap_or_default().max(recorded);
        let config = TopicConfig::new(&log.configs, self.broker.config().max_message_bytes);
        let (partitions, is_partitioned) = (partitions.max(1), partitions > 0);
        let is_stale = AtomicBool::new(false);
        let topic = Arc::new(Topic { name: name.clone(), id, partitions, is_partitioned, config, log, is_stale });
        if !fill.finish(|topics| topics.insert(&topic)) {
            topic.is_stale.store(true, Relaxed);
        }
        Ok(topic)
    }

    fn log_records(&self) -> &LogRecords {
        self.broker.log_rules().records()
    }

    /// Whether a restore of the metadata has given the topic another id than its recovered offsets have.
    pub(crate) async fn has_lost_its_id(&self, name: &TopicName) -> Result<bool, Refusal> {
        if let Some(topic) = self.broker.partitioned_metadata(name).await?.filter(|topic| topic.partitions > 0) {
            return Ok(topic.properties.is_some_and(|all| all.contains_key(broker::api::RESTORED_PROPERTY)));
        }
        let ledger = self.store.get_from_view(&format!("/managed-ledgers/{}", name.managed_ledger_name())).await?;
        Ok(ledger.is_some_and(|node| node_property(&node, broker::api::RESTORED_PROPERTY).is_some()))
    }

    /// Returns whether the topic with this id has been deleted, or `None` while its deletion is in progress.
    pub(crate) async fn is_deleted(&self, name: &TopicName, id: Uuid) -> Result<Option<bool>, Refusal> {
        if self.store.exists(&record_path(id)).await? || self.has_lost_its_id(name).await? {
            return Ok(Some(false));
        }
        Ok(self.log_records().identify(name).await?.is_none_or(|(current, _)| current != id).then_some(true))
    }

    /// Starts watching the store unless that has happened.
    fn watch_topics(self: &Arc<Self>) {
        let mut watcher = self.catalog.watcher.lock();
        if watcher.is_none() {
            let (stop, stopped) = oneshot::channel();
            *watcher = Some(stop);
            let watches = (self.store.watch(RECORDS), self.store.watch(PARTITIONED_TOPICS));
            let shared = Arc::downgrade(self);
            self.broker
                .spawn(TaskKind::Critical("Kafka topic catalog"), move || follow_changes(shared, watches, stopped));
        }
    }

    /// Lists the topics of a namespace, without partitions and without those of the broker.
    pub(crate) async fn topics_of(&self, namespace: &NamespaceName) -> Result<Vec<TopicName>, Refusal> {
        let mut all = self.broker.whole_topics(namespace).await?;
        all.retain(|topic| !is_system(topic) && !names::is_internal(topic));
        Ok(all)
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
        let rules = self.broker.log_rules();
        if !self.broker.config().topic_policies {
            if needed_policies(&log.configs, &rules.inherited_retention(name).await?) != (None, false) {
                return Err(Refusal::new(Code::PolicyViolation, NEEDS_TOPIC_POLICIES));
            }
            warn!(topic = %name, "topic-level policies are disabled, so the topic may be deleted when it is inactive");
        }
        let mut metadata = PartitionedTopicMetadata { partitions, ..PartitionedTopicMetadata::default() };
        let id = assign_id(name, &mut metadata);
        rules.create(id, name, log).await?;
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
                rules.reset_copy(name, &rules.records().ensure(winner.id, name).await?).await?;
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

    /// Returns the configs by which the topic is trimmed.
    async fn configs_in_effect(&self, name: &TopicName) -> Result<Option<LogConfigs>, Refusal> {
        Ok(self.broker.effective_policies(name).await?.log.as_ref().map(|rules| rules.source.clone()))
    }

    /// Puts Kafka's rules in effect for a topic that a client is about to write or read, however it was created.
    pub(crate) async fn adopt(self: &Arc<Self>, topic: &Topic) -> Result<(), Refusal> {
        if !self.broker.config().topic_policies || topic.is_internal() || is_system(&topic.name) {
            return Ok(());
        }
        let policies = self.broker.effective_policies(&topic.name).await?;
        let rules = self.broker.log_rules();
        if rules.is_adopted(&topic.name) {
            return Ok(());
        }
        // While the policies cannot be read, nothing is deleted.
        if !policies.is_in_doubt && policies.log.is_none() {
            // Only a topic that would drop its records is unavailable for as long as the policies cannot be written.
            if !policies.retention.as_ref().is_some_and(keeps_messages) {
                let stored = Box::pin(rules.update_copy(&topic.name, &topic.log)).await;
                stored.map_err(|error| Refusal::new(Code::NotLeaderOrFollower, error.message))?;
            }
            if let Ok(Ok(())) = tokio::time::timeout(ADOPT_AGAIN_AFTER, Box::pin(self.store_log_configs(topic))).await {
                return Ok(());
            }
        }
        if self.catalog.adopting.lock().insert(topic.id) {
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
                shared.catalog.adopting.lock().remove(&id);
                return;
            }
        }
    }

    async fn store_log_configs(&self, topic: &Topic) -> Result<(), Refusal> {
        self.broker.log_rules().adopt(topic.id, &topic.name).await?;
        self.broker.replication().copy_log_configs(&topic.name).await;
        Ok(())
    }

    /// Changes the configs of a topic in all its clusters.
    pub(crate) async fn change_configs(
        &self,
        topic: &Topic,
        change: impl Fn(&mut Configs) -> Result<(), Refusal>,
    ) -> Result<(), Refusal> {
        // A change that is refused must not put the topic under Kafka's rules.
        change(&mut topic.log.configs.clone())?;
        let (rules, name) = (self.broker.log_rules(), &topic.name);
        let inherited = rules.inherited_retention(name).await?;
        let changed = rules.change(topic.id, name, |before| {
            let mut configs = before.configs.clone();
            change(&mut configs)?;
            if !self.broker.config().topic_policies
                && needed_policies(&before.configs, &inherited) != needed_policies(&configs, &inherited)
            {
                return Err(Refusal::new(Code::PolicyViolation, NEEDS_TOPIC_POLICIES));
            }
            Ok(LogConfigs { revision: clock::unix_ms().max(before.revision.saturating_add(1)), configs })
        });
        let changed = changed.await;
        // A change that has failed may still have taken effect.
        self.catalog.forget(name);
        self.broker.replication().copy_log_configs(name).await;
        changed
    }

    /// Deletes a topic, even if it has clients.
    pub(crate) async fn delete_topic(&self, topic: &Topic) -> Result<(), Refusal> {
        // The id shows that the topic which has just been found is still the one that the client means.
        let check_id = async || match self.log_records().identify(&topic.name).await? {
            Some((id, _)) if id == topic.id => Ok(()),
            Some(_) | None => Err(BrokerError::new(BrokerErrorKind::TopicNotFound, format!("{} is gone", topic.name))),
        };
        let deleted = async {
            if topic.is_partitioned {
                let found = self.broker.find().partitioned(&topic.name).await?;
                check_id().await?;
                self.broker.delete_partitioned_topic(&found, true).await
            } else {
                let found = self.broker.find().topic(&topic.name).await?;
                check_id().await?;
                self.broker.delete_topic(&found, true).await
            }
        };
        let deleted = deleted.await;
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
        delete_records(store, name).await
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

/// Returns the retention policy that stands for `configs`, and whether they ask for compaction.
fn needed_policies(configs: &Configs, inherited: &RetentionPolicies) -> (Option<RetentionPolicies>, bool) {
    (retention_of(configs, inherited), has_cleanup_policy(configs, "compact"))
}

fn already_exists(name: &TopicName) -> Refusal {
    Refusal::new(Code::TopicAlreadyExists, format!("Topic '{}' already exists.", name.local_name()))
}
