//! Reads and writes the records of topics, and puts what it reads in effect on this broker.
//!
//! A record is read before its topic is opened, and again whenever its node changes.

use std::sync::Arc;
use std::time::Duration;

use broker_types::{BrokerError, BrokerErrorKind, KnownRecord, is_system};
use futures_util::future::BoxFuture;
use metadata::{Cache, Expected, Fill, MetadataStore, Mirror, Node};
use policies::log::{LogConfigs, LogRecord};
use pulsar_proto::TopicName;
use runtime::{BackgroundJob, HashMap, TaskKind};
use tenancy::{Tenancy, metadata_error};
use tokio::time::sleep;
use topics::Command;
use uuid::Uuid;

use super::ids::{RECORDS, assign_id, ids_of_ledger, incarnation, ledger_path, record_path, topic_id};
use crate::parts::Resources;
use crate::shards::Shards;
use crate::topic_policies::FollowedNamespaces;

/// The pause after a reading that has failed. The changes of other records wait that long too.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The [`LogRecord`]s in the metadata store.
pub struct LogRecords {
    store: Arc<dyn MetadataStore>,
    tenancy: Arc<Tenancy>,
    shards: Arc<Shards>,
    followed: Arc<FollowedNamespaces>,
    in_effect: Cache<TopicName, InEffect>,
    mirror: Mirror<Uuid>,
}

/// The records that have been put in effect.
#[derive(Default)]
struct InEffect {
    by_name: HashMap<TopicName, Uuid>,
    by_id: HashMap<Uuid, TopicName>,
}

impl LogRecords {
    /// Starts following the changes of records. That ends when its shard stops.
    pub(crate) fn start(resources: &Resources, followed: &Arc<FollowedNamespaces>) -> Arc<Self> {
        let records = Arc::new(Self {
            store: resources.storage.metadata.clone(),
            tenancy: resources.tenancy.clone(),
            shards: resources.shards.clone(),
            followed: followed.clone(),
            in_effect: Cache::default(),
            mirror: Mirror::default(),
        });
        records.mirror.watch(records.store.watch(RECORDS), |event| event.path()?.rsplit('/').next()?.parse().ok());
        let follower = records.clone();
        records.shards.spawn(TaskKind::Critical("log records"), move || follower.follow());
        records
    }

    /// Returns the id of a topic, and its number of partitions, which is 0 if it is not partitioned. A topic without an
    /// id gets one.
    pub async fn identify(&self, name: &TopicName) -> Result<Option<(Uuid, u32)>, BrokerError> {
        loop {
            let Some((id, partitions)) = self.stored_identity(name).await? else { return Ok(None) };
            if let Some(id) = id {
                return Ok(Some((id, partitions)));
            }
            if self.tenancy.change_partitioned(name, |metadata| _ = assign_id(name, metadata)).await?.is_none() {
                return Ok(None);
            }
        }
    }

    /// Returns the name in the record with this id. That topic may have been deleted.
    pub async fn name_of(&self, id: Uuid) -> Result<Option<TopicName>, BrokerError> {
        Ok(self.read(id).await?.and_then(|(record, _)| TopicName::parse(&record.topic).ok()))
    }

    /// Creates the record of an existing topic unless it has one, and returns its configs.
    pub async fn ensure(&self, id: Uuid, name: &TopicName) -> Result<LogConfigs, BrokerError> {
        loop {
            let read = self.in_effect.begin_fill(name.clone());
            let record = match self.read(id).await? {
                Some((record, _)) => record,
                None => {
                    let new = LogRecord { topic: name.to_string(), applies: false, log: LogConfigs::default() };
                    if !self.write(id, &new, Expected::Absent).await? {
                        continue;
                    }
                    new
                }
            };
            let log = record.log.clone();
            self.put_in_effect(name, read, Some((id, KnownRecord::Read(record))));
            return Ok(log);
        }
    }

    /// Reads the record of a topic or partition, and puts it in effect.
    pub fn refresh<'a>(&'a self, topic: &'a TopicName) -> BoxFuture<'a, Result<(), BrokerError>> {
        Box::pin(async move {
            if !topic.is_persistent() || !topic.is_classic() || is_system(topic) {
                return Ok(());
            }
            let name = topic.partitioned_topic();
            let read = self.in_effect.begin_fill(name.clone());
            let mut found = None;
            if let Some((Some(id), _)) = self.stored_identity(&name).await?
                && let Some(node) = self.get(&record_path(id)).await?
            {
                let record = decode(id, &node).inspect_err(|error| {
                    tracing::error!(topic = %name, %error, "cannot read the Kafka configs of the topic: it discards nothing");
                });
                found = Some((id, record.map_or(KnownRecord::Unreadable, KnownRecord::Read)));
            }
            self.put_in_effect(&name, read, found);
            Ok(())
        })
    }

    /// Waits until the changes that the watch has been given are in effect. A record that cannot be read has then put its
    /// topic in doubt.
    pub(crate) async fn catch_up(&self) -> Result<(), BrokerError> {
        let are_known = |failed: &[(Uuid, BrokerError)]| {
            let in_effect = self.in_effect.read();
            failed.iter().all(|(id, _)| in_effect.by_id.contains_key(id))
        };
        // The topic of a record that has never been read is not known, so it may be any.
        if are_known(&self.read_changes().await) {
            return Ok(());
        }
        Err(BrokerError::new(BrokerErrorKind::ServiceNotReady, "changed Kafka configs cannot be read"))
    }

    /// Returns a record, and the precondition under which a write replaces exactly that.
    pub(super) async fn read(&self, id: Uuid) -> Result<Option<(LogRecord, Expected)>, BrokerError> {
        let Some(node) = self.get(&record_path(id)).await? else { return Ok(None) };
        Ok(Some((decode(id, &node)?, node.stat.unchanged())))
    }

    /// Returns false if another writer was first.
    pub(super) async fn write(&self, id: Uuid, record: &LogRecord, expected: Expected) -> Result<bool, BrokerError> {
        let path = record_path(id);
        match self.store.put(&path, record.encode().into(), expected).await {
            Ok(_) => Ok(true),
            Err(error) if error.is_bad_version() => Ok(false),
            Err(error) => Err(metadata_error(&path, error)),
        }
    }

    /// Like [`Self::identify`], but assigns no id.
    async fn stored_identity(&self, name: &TopicName) -> Result<Option<(Option<Uuid>, u32)>, BrokerError> {
        if let Some(metadata) = self.tenancy.partitioned(name).await?.filter(|topic| topic.partitions > 0) {
            return Ok(Some((incarnation(&metadata).map(|text| topic_id(name, text)), metadata.partitions)));
        }
        let Some(ledger) = self.get(&ledger_path(name)).await?.filter(|node| !node.value.is_empty()) else {
            return Ok(None);
        };
        let [id, old_id] = ids_of_ledger(name, &ledger);
        let has_old_id = id != old_id
            && self.get(&record_path(id)).await?.is_none()
            && self.get(&record_path(old_id)).await?.is_some();
        Ok(Some((Some(if has_old_id { old_id } else { id }), 0)))
    }

    async fn get(&self, path: &str) -> Result<Option<Node>, BrokerError> {
        self.store.get_from_view(path).await.map_err(|error| metadata_error(path, error))
    }

    fn put_in_effect(&self, name: &TopicName, read: Fill<'_, TopicName, InEffect>, found: Option<(Uuid, KnownRecord)>) {
        let policies = self.followed.with_topic_policies(&name.namespace());
        let found = found.filter(|(_, known)| !matches!(known, KnownRecord::Read(record) if !has_rules(record)));
        read.finish(|in_effect| {
            if let Some(old) = in_effect.by_name.remove(name) {
                in_effect.by_id.remove(&old);
            }
            let Some(policies) = policies else { return };
            if let Some((id, _)) = found {
                in_effect.by_name.insert(name.clone(), id);
                in_effect.by_id.insert(id, name.clone());
            }
            if policies.set_log_record(name, found.map(|(_, known)| known)) {
                for shard in self.shards.all() {
                    shard.post(Command::TopicPolicies { topic: name.clone(), policies: policies.clone() });
                }
            }
        });
    }

    async fn follow(self: Arc<Self>) {
        let mut job = BackgroundJob::new("read changed Kafka configs");
        while job.is_failing() || self.mirror.until_outdated().await {
            let Some((id, error)) = self.read_changes().await.pop() else {
                job.succeeded();
                continue;
            };
            job.failed(&format_args!("the topic {id} discards nothing for now: {error}"));
            sleep(RETRY_DELAY).await;
        }
    }

    /// Returns the records that stay unread.
    async fn read_changes(&self) -> Vec<(Uuid, BrokerError)> {
        let mut failed = Vec::new();
        let Some(mut reading) = self.mirror.begin_reading().await else { return failed };
        if std::mem::take(&mut reading.unread.is_everything) {
            reading.unread.keys.extend(self.in_effect.read().by_id.keys());
        }
        for id in reading.unread.keys.clone() {
            match self.on_change(id).await {
                Ok(()) => _ = reading.unread.keys.remove(&id),
                Err(error) => failed.push((id, error)),
            }
        }
        if failed.is_empty() {
            reading.finish();
        }
        failed
    }

    async fn on_change(&self, id: Uuid) -> Result<(), BrokerError> {
        let mut name = self.in_effect.read().by_id.get(&id).cloned();
        if name.is_none() {
            let record = self.get(&record_path(id)).await?.and_then(|node| decode(id, &node).ok()).filter(has_rules);
            name = record.and_then(|record| TopicName::parse(&record.topic).ok());
            name = name.filter(|name| self.followed.with_topic_policies(&name.namespace()).is_some());
        }
        let Some(name) = name else { return Ok(()) };
        let read = self.in_effect.begin_fill(name.clone());
        self.refresh(&name).await.inspect_err(|_| self.put_in_effect(&name, read, Some((id, KnownRecord::Unreadable))))
    }
}

/// The record of a topic that has only been listed just leads from its id to its name.
fn has_rules(record: &LogRecord) -> bool {
    record.applies || !record.log.configs.is_empty()
}

fn decode(id: Uuid, node: &Node) -> Result<LogRecord, BrokerError> {
    LogRecord::decode(&node.value).map_err(|why| {
        BrokerError::new(
            BrokerErrorKind::Metadata,
            format!("cannot parse the metadata node `{}`: {why}", record_path(id)),
        )
    })
}
