//! Answers questions about the closed topics of this broker from their [records](topics::evicted), and makes those records
//! from what is stored. It opens no topic and writes nothing.

mod endings;

use std::collections::BTreeSet;
use std::sync::Arc;

use bookkeeper_proto::LedgerId;
use broker_types::{BrokerConfig, BrokerError, is_system};
use ledger::ErrorChain;
use managed_ledger::unloaded::UnloadedLog;
use managed_ledger::{Context, ManagedLedger, OpenError};
use policies::Effective;
use pulsar_proto::topic_name::decode_form;
use pulsar_proto::{Domain, NamespaceName, TopicName};
use runtime::clock::{since_start, unix_ms};
use tenancy::{Owner, OwnershipDriver, metadata_error};
use tokio::task::coop::consume_budget;
use topics::closed::{ClosedBacklog, ClosedOffsets, LogEnds};
use topics::evicted::{EvictedTopic, Figures, chosen_retention};
use topics::stats::TopicMetrics;
use topics::{TopicMemory, is_reserved};
use tracing::debug;

use crate::catalog::Catalog;
use crate::log_rules::LogRecords;
use crate::owners::Owners;
use crate::parts::Resources;
use crate::routing::TopicRouter;
use crate::topic_list::stored_path;
use crate::topic_policies::FollowedNamespaces;

/// The metrics have the closed topics with the largest backlogs, up to this many.
const MAX_REPORTED_BACKLOGS: usize = 10_000;

/// The part of a broker that knows its closed topics.
pub struct ClosedTopics {
    config: Arc<BrokerConfig>,
    storage: Context,
    ownership: Arc<OwnershipDriver>,
    memory: Arc<TopicMemory>,
    catalog: Arc<Catalog>,
    followed: Arc<FollowedNamespaces>,
    log_records: Arc<LogRecords>,
    owners: Arc<Owners>,
    router: Arc<TopicRouter>,
}

/// Why a closed topic is read, which decides whether it gets a record.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// It gets one only if it has a backlog.
    Backlog,
    /// It has a retention or a TTL.
    Upkeep,
    /// A client asks for its offsets.
    Offsets,
}

/// What has been read of a closed topic.
pub(crate) struct Surveyed {
    pub(crate) record: EvictedTopic,
    /// False if the bookies did not answer, so that only the times of its upkeep are known.
    pub(crate) is_complete: bool,
    offsets: Option<Arc<ClosedOffsets>>,
}

impl ClosedTopics {
    pub(crate) fn new(
        resources: &Resources,
        memory: &Arc<TopicMemory>,
        catalog: &Arc<Catalog>,
        followed: &Arc<FollowedNamespaces>,
        log_records: &Arc<LogRecords>,
        owners: &Arc<Owners>,
        router: &Arc<TopicRouter>,
    ) -> Arc<Self> {
        Arc::new(Self {
            config: resources.config.clone(),
            storage: resources.storage.clone(),
            ownership: resources.ownership.clone(),
            memory: memory.clone(),
            catalog: catalog.clone(),
            followed: followed.clone(),
            log_records: log_records.clone(),
            owners: owners.clone(),
            router: router.clone(),
        })
    }

    /// Returns the offsets of a topic or partition that is closed and owned by this broker, if its record proves them.
    /// Otherwise the caller opens the log, which also tells what is wrong. The caller checks the permission.
    pub async fn ends(&self, topic: &TopicName) -> Option<LogEnds> {
        if !topic.is_persistent() || !topic.is_classic() || is_system(topic) || self.router.has_stopped() {
            return None;
        }
        let namespace = self.catalog.namespace_of(topic).await.ok().filter(|one| !one.policies.deleted)?;
        self.catalog.check_served_here(topic, &namespace).ok()?;
        let (namespace, Owner::Us { tenure, .. }) = self.owners.owner(topic).await.ok()? else { return None };
        let known = self.memory.evicted.offsets(topic, tenure);
        if known.is_none() && self.catalog.is_open(topic).await {
            return None;
        }
        self.owners.check_servable(topic, &namespace).await.ok()?;
        let all = self.followed.load_effective_policies(topic, &namespace).await;
        if known.is_none() {
            self.log_records.refresh(topic).await.ok()?;
        }
        let policies = Some(all.for_topic(topic)).filter(|found| !found.is_in_doubt && !found.is_provisional)?;
        let offsets = match known {
            Some(known) => known,
            None => Box::pin(self.survey(topic, tenure, &policies, Purpose::Offsets)).await.ok()??.offsets?,
        };
        offsets.ends(&policies, &self.storage.config, unix_ms())
    }

    /// Returns the stored size of a topic or partition that this broker owns. It is `None` if the topic is open, or if
    /// only an opening can tell. The caller checks the permission.
    pub async fn storage_bytes(&self, topic: &TopicName) -> Option<u64> {
        if let Some(ends) = self.ends(topic).await {
            return Some(ends.storage_bytes);
        }
        if !topic.is_persistent() || !topic.is_classic() || self.catalog.is_open(topic).await {
            return None;
        }
        // Unlike the offsets, the size needs no proof.
        let mut log = UnloadedLog::read(&self.storage, &topic.managed_ledger_name()).await.ok()??;
        log.measure(&self.storage).await.ok()?;
        Some(topics::closed::storage_bytes(&log, &self.storage).await)
    }

    /// Returns the ledgers of a topic that are expected to leave the bookies within hours, whichever broker owns it.
    /// `None` means that this cannot be told now.
    pub async fn ledgers_ending_soon(&self, topic: &TopicName) -> Option<Vec<LedgerId>> {
        let namespace = self.catalog.namespace_of(topic).await.ok()?;
        let all = self.followed.load_effective_policies(topic, &namespace).await;
        self.log_records.refresh(topic).await.ok()?;
        let stored = ManagedLedger::stored(&*self.storage.metadata, &topic.managed_ledger_name()).await.ok()??;
        let policies = all.for_topic(topic);
        let retention = chosen_retention(&policies, &self.storage.config).unwrap_or_default();
        Some(endings::ending_soon(&stored.info.ledger_info, retention, policies.message_ttl, unix_ms()))
    }

    /// Returns the metrics of the closed topics with the largest backlogs. It reads only memory. A topic is left out from
    /// the moment at which its bundle is given up, so no two brokers report it.
    pub async fn backlog_metrics(&self) -> Vec<TopicMetrics> {
        let (mut all, now_ms) = (Vec::new(), unix_ms());
        for (topic, tenure, backlog) in self.memory.evicted.largest_backlogs(MAX_REPORTED_BACKLOGS) {
            if self.tenure_of(&topic).await.is_ok_and(|current| current == Some(tenure)) {
                all.push(backlog.metrics(&topic, self.config.expose_backlog_ages, now_ms));
            }
            consume_budget().await;
        }
        all
    }

    /// Returns the topics and partitions of a namespace that have a durable subscription, whichever broker owns them. No
    /// other topic has a backlog while it is closed. The caller checks the permission.
    pub async fn subscribed_in(&self, namespace: &NamespaceName) -> Result<BTreeSet<TopicName>, BrokerError> {
        let path = stored_path(namespace);
        let cursors = self.storage.metadata.grandchildren(&path).await.map_err(|error| metadata_error(&path, error))?;
        let subscribed = |cursor: &String| {
            let (topic, name) = cursor.split_once('/')?;
            if decode_form(name).is_some_and(|name| is_reserved(&name)) {
                return None;
            }
            TopicName::of(Domain::Persistent, namespace, &decode_form(topic)?).ok()
        };
        Ok(cursors.iter().filter_map(subscribed).collect())
    }

    /// Returns the tenure in which this broker owns the topic, without acquiring its bundle.
    async fn tenure_of(&self, topic: &TopicName) -> Result<Option<u64>, BrokerError> {
        let bundle = self.catalog.namespace_of(topic).await?.bundles.of(topic.namespace_str(), topic.bundle_hash());
        Ok(match self.ownership.local_ownership(&bundle)? {
            Some(Owner::Us { tenure, .. }) => Some(tenure),
            Some(Owner::Other(_)) | None => None,
        })
    }

    /// Has the next survey read a topic again, because its node may have been changed while it was closed.
    pub(crate) fn forget(&self, topic: &TopicName) {
        self.memory.evicted.note_changed(topic);
    }

    pub(crate) async fn may_have_backlog(&self, topic: &TopicName) -> Result<bool, OpenError> {
        let names = UnloadedLog::cursor_names(&self.storage, &topic.managed_ledger_name()).await?;
        Ok(topics::has_dead_letter_name(topic) || names.iter().any(|name| !is_reserved(name)))
    }

    /// Reads a topic that this broker owns in `tenure`, and keeps its record. Returns `None` if it does not exist, is not
    /// closed, or has nothing for this purpose.
    pub(crate) async fn survey(
        &self,
        topic: &TopicName,
        tenure: u64,
        policies: &Effective,
        purpose: Purpose,
    ) -> Result<Option<Surveyed>, OpenError> {
        let failed = |error: &OpenError| debug!(%topic, error = %ErrorChain(error), "cannot read a closed topic");
        let evicted = &self.memory.evicted;
        // A load that begins after this line voids the reading, and an earlier one is seen by the next.
        let reading = evicted.begin_reading(topic);
        if self.catalog.is_open(topic).await {
            return Ok(None);
        }
        let has_record = evicted.tenure_of(topic).is_some();
        if purpose == Purpose::Backlog && !has_record && !self.may_have_backlog(topic).await.inspect_err(failed)? {
            return Ok(None);
        }
        let read = UnloadedLog::read(&self.storage, &topic.managed_ledger_name()).await;
        let Some(mut log) = read.inspect_err(failed)? else {
            evicted.remove(topic);
            return Ok(None);
        };
        let figures = self.read_figures(topic, &mut log, tenure, policies, purpose).await.inspect_err(failed).ok();
        if purpose == Purpose::Backlog && !has_record && figures.as_ref().is_some_and(|all| all.backlog.is_none()) {
            return Ok(None);
        }
        let now_ms = since_start().as_millis() as u64;
        let record = EvictedTopic::of_unloaded(&log, policies, &self.storage.config, now_ms, unix_ms());
        let (is_complete, offsets) = (figures.is_some(), figures.as_ref().and_then(|all| all.offsets.clone()));
        Ok(reading.finish(record, figures, now_ms).map(|record| Surveyed { record, is_complete, offsets }))
    }

    async fn read_figures(
        &self,
        topic: &TopicName,
        log: &mut UnloadedLog,
        tenure: u64,
        policies: &Effective,
        purpose: Purpose,
    ) -> Result<Figures, OpenError> {
        log.measure(&self.storage).await?;
        let backlog = ClosedBacklog::read(topic, log, policies, &self.storage).await?;
        let offsets =
            if purpose == Purpose::Offsets { ClosedOffsets::read(log, policies, &self.storage).await? } else { None };
        Ok(Figures { tenure, backlog: backlog.map(Arc::new), offsets: offsets.map(Arc::new) })
    }
}
