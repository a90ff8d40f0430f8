//! Stores the [log configs](policies::log) of topics, and has them applied.
//!
//! **Invariant:** a change takes effect by one compare-and-set of the topic's record. The copy among the topic-level
//! policies is written afterwards, and losing it changes nothing.

mod ids;
mod records;

use std::sync::Arc;

use broker_types::{BrokerConfig, BrokerError, BrokerErrorKind, topic_not_found};
use managed_ledger::unloaded::UnloadedLog;
use managed_ledger::{Context, TrimKeeps};
use metadata::Expected;
use policies::log::{LogConfigs, LogRecord};
use policies::{RetentionPolicies, Scope};
use pulsar_proto::TopicName;
use runtime::TaskKind;
use topics::TopicRequest;
use uuid::Uuid;

use crate::catalog::Catalog;
use crate::parts::Resources;
use crate::routing::TopicRouter;
use crate::shards::Shards;
use crate::topic_policies::{FollowedNamespaces, TopicPolicyStore};

pub(crate) use self::ids::incarnation;
pub use self::ids::{RECORDS, assign_id, delete_records, record_path};
pub use self::records::LogRecords;

/// Changes the rules by which Kafka's topics are trimmed and cleaned. Any broker takes a change.
pub struct LogRulesStore {
    config: Arc<BrokerConfig>,
    storage: Context,
    shards: Arc<Shards>,
    catalog: Arc<Catalog>,
    followed: Arc<FollowedNamespaces>,
    records: Arc<LogRecords>,
    router: Arc<TopicRouter>,
    policies: Arc<TopicPolicyStore>,
}

impl LogRulesStore {
    pub(crate) fn new(
        resources: &Resources,
        catalog: &Arc<Catalog>,
        followed: &Arc<FollowedNamespaces>,
        records: &Arc<LogRecords>,
        router: &Arc<TopicRouter>,
        policies: &Arc<TopicPolicyStore>,
    ) -> Self {
        Self {
            config: resources.config.clone(),
            storage: resources.storage.clone(),
            shards: resources.shards.clone(),
            catalog: catalog.clone(),
            followed: followed.clone(),
            records: records.clone(),
            router: router.clone(),
            policies: policies.clone(),
        }
    }

    pub fn records(&self) -> &LogRecords {
        &self.records
    }

    /// Stores the configs of a topic that is about to be created with this id.
    pub async fn create(&self, id: Uuid, topic: &TopicName, log: LogConfigs) -> Result<(), BrokerError> {
        self.reset_copy(topic, &log).await?;
        let record = LogRecord { topic: topic.to_string(), applies: self.config.topic_policies, log };
        self.records.write(id, &record, Expected::Absent).await.map(drop)
    }

    /// Changes the configs of a topic by read-modify-write, and puts it under Kafka's rules.
    ///
    /// # Errors
    /// Those of `change`; `TopicNotFound` if there is no such record. After any other the change may have taken effect.
    pub async fn change<E: From<BrokerError>>(
        &self,
        id: Uuid,
        topic: &TopicName,
        change: impl Fn(&LogConfigs) -> Result<LogConfigs, E>,
    ) -> Result<(), E> {
        loop {
            let (old, expected) = self.records.read(id).await?.ok_or_else(|| topic_not_found(topic))?;
            // The policies change by the difference, so they must know the configs before the change.
            let before = self.update_copy(topic, &old.log).await?;
            let applies = old.applies || self.config.topic_policies;
            let new = LogRecord { topic: topic.to_string(), applies, log: change(&before)? };
            if new != old && !self.records.write(id, &new, expected).await? {
                continue;
            }
            self.records.refresh(topic).await?;
            let copied = self.update_copy(topic, &new.log).await;
            if new.log.configs == before.configs {
                return Ok(copied.map(drop)?);
            }
            // The change is in effect, so it must not be reported as failed. `reconcile` repairs the copy.
            if let Err(error) = copied
                && !error.is_stopping()
            {
                tracing::warn!(%topic, %error, "cannot copy the changed configs of a topic to its policies");
            }
            self.open_partitions(topic.clone());
            return Ok(());
        }
    }

    /// Puts a topic under Kafka's rules with the configs that it has. Its record and the copy are equal afterwards.
    pub async fn adopt(&self, id: Uuid, topic: &TopicName) -> Result<(), BrokerError> {
        self.change(id, topic, |same| Ok(same.clone())).await
    }

    /// Whether all brokers apply a topic's record, including those that know only its copy.
    pub fn is_adopted(&self, topic: &TopicName) -> bool {
        let (record, copy) = self.record_and_copy(topic);
        record.is_some() && copy >= record
    }

    /// Moves into a record what an earlier release or a restore has left only in its copy, or repairs the copy.
    pub async fn reconcile(&self, id: Uuid, topic: &TopicName) -> Result<(), BrokerError> {
        let Some((stored, _)) = self.records.read(id).await?.filter(|_| self.config.topic_policies) else {
            return Ok(());
        };
        let is_known = !self.followed.effective_policies(topic).await?.is_in_doubt;
        if is_known
            && stored.applies.then_some(stored.log) != self.record_and_copy(topic).1
            && self.records.identify(topic).await?.is_some_and(|(current, _)| current == id)
        {
            self.adopt(id, topic).await?;
        }
        Ok(())
    }

    /// Takes the configs that another cluster has sent, unless this one has newer ones.
    pub async fn receive(&self, topic: &TopicName, sent: &LogConfigs) -> Result<(), BrokerError> {
        // Each link sends them when it connects, also while the metadata store is away.
        if self.record_and_copy(topic).1.is_some_and(|copy| copy >= *sent) {
            return Ok(());
        }
        let identity = if topic.is_persistent() { self.records.identify(topic).await? } else { None };
        let Some((id, _)) = identity else { return self.update_copy(topic, sent).await.map(drop) };
        self.records.ensure(id, topic).await?;
        self.change(id, topic, |here| Ok(here.max(sent).clone())).await
    }

    /// Brings the copy up to `configs`, and returns the newer of the two. It needs no write to the metadata store.
    pub async fn update_copy(&self, topic: &TopicName, configs: &LogConfigs) -> Result<LogConfigs, BrokerError> {
        let mut copy = None;
        if self.config.topic_policies {
            let inherited = self.inherited_retention(topic).await?;
            let update = self.policies.change_topic_policies_here(topic, |own| {
                own.follow_log_configs(configs, &inherited);
                copy = own.log_configs();
            });
            Box::pin(update).await?;
        }
        Ok(copy.unwrap_or_else(|| configs.clone()))
    }

    /// Replaces the copy whatever its revision, because it is that of another topic of this name.
    pub async fn reset_copy(&self, topic: &TopicName, configs: &LogConfigs) -> Result<(), BrokerError> {
        if !self.config.topic_policies {
            return Ok(());
        }
        let inherited = self.inherited_retention(topic).await?;
        let reset = self.policies.change_topic_policies_here(topic, |own| {
            own.clear_log_configs();
            own.update_log_configs(configs, &inherited);
        });
        Box::pin(reset).await
    }

    /// Returns the retention that a topic has without a local policy of its own.
    pub async fn inherited_retention(&self, topic: &TopicName) -> Result<RetentionPolicies, BrokerError> {
        let namespace = self.catalog.namespace_of(topic).await?;
        let policies = self.followed.load_effective_policies(topic, &namespace).await;
        let global = policies.topic_policies(topic, Scope::Global).and_then(|own| own.retention_policies.clone());
        let retention = global.or_else(|| namespace.policies.retention_policies.clone());
        Ok(retention.unwrap_or_else(|| self.followed.default_retention.clone()))
    }

    pub async fn is_loaded(&self, topic: &TopicName) -> bool {
        self.catalog.is_open(topic).await
    }

    /// Returns the size of a topic's closed ledgers without loading it. `None` if it has nothing that rules could remove.
    pub async fn stored_bytes(&self, topic: &TopicName) -> Result<Option<i64>, BrokerError> {
        let log = UnloadedLog::read(&self.storage, &topic.managed_ledger_name()).await;
        let log = log.map_err(|error| BrokerError::new(BrokerErrorKind::Metadata, error.to_string()))?;
        // A cursor may refer to a compacted ledger.
        let is_in_use = |log: &UnloadedLog| !log.cursors.is_empty() || log.ledgers().any(|ledger| ledger.entries > 0);
        Ok(log.filter(is_in_use).map(|log| log.bytes() as i64))
    }

    /// Loads a stored topic that this broker owns or can acquire, because rules work only on loaded topics. It is trimmed
    /// at once, because a broker with many unused topics soon closes it again.
    pub async fn load_topic(&self, topic: &TopicName) -> Result<(), BrokerError> {
        self.catalog.check_served_here(topic, &*self.catalog.namespace_of(topic).await?)?;
        self.apply_retention(topic).await
    }

    /// Whether one bookie alone confirms the new entries of a topic.
    pub async fn has_single_copies(&self, topic: &TopicName) -> Result<bool, BrokerError> {
        let policies = self.followed.effective_policies(topic).await?;
        let by_policy = policies.persistence.as_ref().is_some_and(|policy| policy.bookkeeper_ack_quorum == 1);
        Ok(by_policy || self.storage.ledgers.has_single_copies())
    }

    /// Trims now what the log configs of a partition would trim at its next tick.
    pub async fn apply_retention(&self, topic: &TopicName) -> Result<(), BrokerError> {
        if self.followed.effective_policies(topic).await?.log.is_none() {
            return Ok(());
        }
        self.router.ask_stored_topic(topic, |reply| TopicRequest::Trim { kept: TrimKeeps::Retained, reply }).await
    }

    /// Returns the configs of the record if that applies, and their copy, as far as this broker knows them.
    fn record_and_copy(&self, topic: &TopicName) -> (Option<LogConfigs>, Option<LogConfigs>) {
        let Some(policies) = self.followed.with_topic_policies(&topic.namespace()) else { return (None, None) };
        let record = policies.log_record(topic).filter(|record| record.applies).map(|record| record.log);
        (record, policies.topic_policies(topic, Scope::Local).and_then(|own| own.log_configs()))
    }

    /// Starts opening a topic's partitions on their owners. A closed one would miss a retention that is lowered only
    /// for a while, which is how Kafka's topics are purged.
    fn open_partitions(&self, topic: TopicName) {
        let router = self.router.clone();
        self.shards.spawn(TaskKind::Job("opening a reconfigured topic"), move || async move {
            if let Err(error) = router.subscriptions(&topic).await {
                tracing::debug!(%topic, %error, "cannot open a topic whose configs have changed");
            }
        });
    }
}
