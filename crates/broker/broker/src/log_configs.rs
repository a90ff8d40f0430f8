//! Stores the [log configs](policies::log) of a topic among its policies, and has them applied.

use broker_types::BrokerError;
use managed_ledger::{Retention, RetentionSize, RetentionTime, TrimKeeps};
use policies::log::LogConfigs;
use policies::{RetentionPolicies, Scope};
use pulsar_proto::TopicName;
use runtime::TaskKind;
use topics::TopicRequest;

use crate::serving::Broker;

impl Broker {
    /// Stores a topic's log configs in this cluster, unless it has newer ones. Any broker takes the change.
    ///
    /// # Errors
    /// `NotAllowed` if topic-level policies are disabled; `ServiceNotReady` if they cannot be written now.
    pub async fn update_log_configs(&self, topic: &TopicName, configs: &LogConfigs) -> Result<(), BrokerError> {
        let (inherited, store) = (self.inherited_retention(topic).await?, self.topic_policy_store());
        let mut has_changed = false;
        let update = store.change_topic_policies_here(topic, |own| {
            has_changed = own.log_configs().is_some_and(|old| old < *configs && old.configs != configs.configs);
            own.update_log_configs(configs, &inherited);
        });
        update.await?;
        if has_changed {
            self.open_partitions(topic.clone());
        }
        Ok(())
    }

    /// Starts opening a topic's partitions on their owners. A closed one would miss a retention that is lowered only
    /// for a while, which is how Kafka's topics are purged.
    fn open_partitions(&self, topic: TopicName) {
        let router = self.inner().router.clone();
        self.spawn_on(0, TaskKind::Job("opening a reconfigured topic"), move || async move {
            if let Err(error) = router.subscriptions(&topic).await {
                tracing::debug!(%topic, %error, "cannot open a topic whose configs have changed");
            }
        });
    }

    /// Loads a stored topic that this broker owns or can acquire. Returns false if there was nothing to load.
    pub async fn load_topic(&self, topic: &TopicName) -> Result<bool, BrokerError> {
        let catalog = &self.inner().catalog;
        catalog.check_served_here(topic, &*catalog.namespace_of(topic).await?)?;
        if catalog.is_open(topic).await || !catalog.is_stored_or_open(topic).await? {
            return Ok(false);
        }
        self.inner().router.ask_stored_topic(topic, |reply| TopicRequest::Touch { reply }).await.map(|()| true)
    }

    /// Trims now what the log configs of a partition would trim at its next tick.
    pub async fn apply_log_retention(&self, topic: &TopicName) -> Result<(), BrokerError> {
        if self.effective_policies(topic).await?.log.is_none() {
            return Ok(());
        }
        self.inner()
            .router
            .ask_stored_topic(topic, |reply| TopicRequest::Trim { kept: TrimKeeps::Retained, reply })
            .await
    }

    /// Like [`Self::update_log_configs`] for a topic that is about to be created. It replaces whatever is stored.
    pub async fn reset_log_configs(&self, topic: &TopicName, configs: &LogConfigs) -> Result<(), BrokerError> {
        let inherited = self.inherited_retention(topic).await?;
        let reset = self.topic_policy_store().change_topic_policies_here(topic, |own| {
            own.clear_log_configs();
            own.update_log_configs(configs, &inherited);
        });
        reset.await
    }

    /// Returns the retention that a topic has without a local policy of its own.
    pub async fn inherited_retention(&self, topic: &TopicName) -> Result<RetentionPolicies, BrokerError> {
        let namespace = self.inner().catalog.namespace_of(topic).await?;
        let policies = self.inner().followed.load_effective_policies(topic, &namespace).await;
        let global = policies.topic_policies(topic, Scope::Global).and_then(|own| own.retention_policies.clone());
        let Retention { time, size } = self.inner().storage.config.retention;
        Ok(global.or(self.inherited_policies(topic).await?.retention).unwrap_or(RetentionPolicies {
            retention_time_in_minutes: if let RetentionTime::For(time) = time {
                time.as_secs() as i64 / 60
            } else {
                -1
            },
            retention_size_in_mb: if let RetentionSize::Bytes(bytes) = size { (bytes >> 20) as i64 } else { -1 },
        }))
    }
}
