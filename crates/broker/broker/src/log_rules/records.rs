//! Reads and writes the records of topics, and puts what it reads in effect on this broker.
//!
//! A record is read before its topic is opened, and again whenever its node changes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use broker_types::{BrokerError, BrokerErrorKind, KnownRecord, is_system};
use futures_util::future::BoxFuture;
use metadata::{Expected, MetadataStore, Node, Watch};
use parking_lot::Mutex;
use policies::log::{LogConfigs, LogRecord};
use pulsar_proto::TopicName;
use runtime::{BackgroundJob, HashMap, TaskKind};
use tenancy::{Tenancy, metadata_error};
use tokio::sync::{mpsc, oneshot};
use topics::Command;
use uuid::Uuid;

use super::ids::{RECORDS, assign_id, ids_of_ledger, incarnation, ledger_path, record_path, topic_id};
use crate::parts::Resources;
use crate::shards::Shards;
use crate::topic_policies::FollowedNamespaces;

/// The [`LogRecord`]s in the metadata store.
pub struct LogRecords {
    store: Arc<dyn MetadataStore>,
    tenancy: Arc<Tenancy>,
    shards: Arc<Shards>,
    followed: Arc<FollowedNamespaces>,
    /// Numbers the reads as they begin, so that a slow one does not replace the result of a later one.
    reads: AtomicU64,
    in_effect: Mutex<InEffect>,
    /// Takes the callers of [`Self::catch_up`].
    waiting: mpsc::UnboundedSender<oneshot::Sender<()>>,
}

/// The records that have been put in effect.
#[derive(Default)]
struct InEffect {
    /// The id of each topic, and the number of the read.
    by_name: HashMap<TopicName, (Uuid, u64)>,
    by_id: HashMap<Uuid, TopicName>,
}

impl LogRecords {
    /// Starts following the changes of records. That ends when its shard stops.
    pub(crate) fn start(resources: &Resources, followed: &Arc<FollowedNamespaces>) -> Arc<Self> {
        let (waiting, callers) = mpsc::unbounded_channel();
        let records = Arc::new(Self {
            waiting,
            store: resources.storage.metadata.clone(),
            tenancy: resources.tenancy.clone(),
            shards: resources.shards.clone(),
            followed: followed.clone(),
            reads: AtomicU64::new(0),
            in_effect: Mutex::default(),
        });
        let (follower, watch) = (records.clone(), records.store.watch(RECORDS));
        records.shards.spawn(TaskKind::Critical("log records"), move || follower.follow(watch, callers));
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
            let read = self.begin_read();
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
            let (name, read) = (topic.partitioned_topic(), self.begin_read());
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
        let (reply, done) = oneshot::channel();
        // The queue is closed only while the broker stops, and the reply is dropped then.
        let _ = self.waiting.send(reply);
        done.await
            .map_err(|_| BrokerError::new(BrokerErrorKind::ServiceNotReady, "changed Kafka configs cannot be read"))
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

    fn begin_read(&self) -> u64 {
        self.reads.fetch_add(1, Ordering::Relaxed)
    }

    fn put_in_effect(&self, name: &TopicName, read: u64, found: Option<(Uuid, KnownRecord)>) {
        let policies = self.followed.with_topic_policies(&name.namespace());
        let found = found.filter(|(_, known)| !matches!(known, KnownRecord::Read(record) if !has_rules(record)));
        let mut in_effect = self.in_effect.lock();
        if in_effect.by_name.get(name).is_some_and(|(_, later)| *later > read) {
            return;
        }
        if let Some((old, _)) = in_effect.by_name.remove(name) {
            in_effect.by_id.remove(&old);
        }
        let Some(policies) = policies else { return };
        if let Some((id, _)) = found {
            in_effect.by_name.insert(name.clone(), (id, read));
            in_effect.by_id.insert(id, name.clone());
        }
        if policies.set_log_record(name, found.map(|(_, known)| known)) {
            for shard in self.shards.all() {
                shard.post(Command::TopicPolicies { topic: name.clone(), policies: policies.clone() });
            }
        }
    }

    async fn follow(self: Arc<Self>, mut watch: Watch, mut callers: mpsc::UnboundedReceiver<oneshot::Sender<()>>) {
        let mut job = BackgroundJob::new("read changed Kafka configs");
        let (mut changed, mut waiting) = (BTreeSet::new(), Vec::new());
        loop {
            // All branches are cancel-safe, and the events are taken after the callers in any case.
            let mut next = runtime::select! {
                event = watch.next() => if event.is_some() { event } else { return },
                _ = callers.recv_many(&mut waiting, usize::MAX) => None,
                () = job.back_off(), if !changed.is_empty() => None,
            };
            while let Some(event) = next.take().or_else(|| watch.try_next()) {
                match event.path() {
                    Some(path) => changed.extend(path.rsplit('/').next().and_then(|id| id.parse::<Uuid>().ok())),
                    None => changed.extend(self.in_effect.lock().by_id.keys().copied()),
                }
            }
            let mut result = Ok(());
            for id in std::mem::take(&mut changed) {
                if let Err(error) = self.on_change(id).await {
                    result = Err(format!("the topic {id} discards nothing for now: {error}"));
                    changed.insert(id);
                }
            }
            job.record(result);
            // The topic of a record that has never been read is not known, so it may be any.
            let are_all_known = changed.iter().all(|id| self.in_effect.lock().by_id.contains_key(id));
            for caller in waiting.drain(..).filter(|_| are_all_known) {
                // The caller may have stopped waiting.
                let _ = caller.send(());
            }
        }
    }

    async fn on_change(&self, id: Uuid) -> Result<(), BrokerError> {
        let mut name = self.in_effect.lock().by_id.get(&id).cloned();
        if name.is_none() {
            let record = self.get(&record_path(id)).await?.and_then(|node| decode(id, &node).ok()).filter(has_rules);
            name = record.and_then(|record| TopicName::parse(&record.topic).ok());
            name = name.filter(|name| self.followed.with_topic_policies(&name.namespace()).is_some());
        }
        let Some(name) = name else { return Ok(()) };
        let read = self.begin_read();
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
