//! Opens [evicted topics](topics::evicted) when their TTL, retention or deletion is due, or their policies have changed.
//! [`survey`] makes the records of the topics that no broker has had open.

mod survey;

use std::sync::Arc;
use std::time::Duration;

use broker_types::{BrokerConfig, BrokerError, BrokerErrorKind, Namespace};
use futures_util::future::join_all;
use managed_ledger::Context;
use pulsar_proto::TopicName;
use runtime::clock::since_start;
use tenancy::{Owner, OwnershipDriver, Tenancy};
use tokio::time::{sleep, timeout};
use topics::TopicMemory;
use topics::evicted::EvictedTopic;

use crate::catalog::Catalog;
use crate::closed_topics::ClosedTopics;
use crate::dynamic_settings::Settings;
use crate::owners::Owners;
use crate::registration::Registration;
use crate::routing::TopicRouter;
use crate::topic_policies::FollowedNamespaces;

/// The pause for each opened topic, which bounds the load on the metadata store.
const OPENING_PAUSE: Duration = Duration::from_millis(10);

/// How long the topics of one namespace may hold up the others. An opening goes on after the timeout.
const BATCH_TIMEOUT: Duration = Duration::from_secs(5);

/// The tasks that make and go through the records of topics that are not open.
pub(crate) struct Upkeep {
    pub(crate) closed: Arc<ClosedTopics>,
    pub(crate) config: Arc<BrokerConfig>,
    pub(crate) memory: Arc<TopicMemory>,
    pub(crate) ownership: Arc<OwnershipDriver>,
    pub(crate) storage: Context,
    pub(crate) tenancy: Arc<Tenancy>,
    pub(crate) registration: Arc<Registration>,
    pub(crate) settings: Arc<Settings>,
    pub(crate) owners: Arc<Owners>,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) followed: Arc<FollowedNamespaces>,
    pub(crate) router: Arc<TopicRouter>,
}

impl Upkeep {
    /// Runs until its shard stops.
    pub(crate) async fn run(self) {
        let this = Arc::new(self);
        let ((), ()) = tokio::join!(Box::pin(this.follow_records()), Box::pin(this.clone().keep_surveying()));
    }

    async fn follow_records(&self) {
        let inactive = self.config.inactive_topics.map_or(Duration::MAX, |policy| policy.check_interval);
        let shortest = self.config.message_expiry_check_interval.min(inactive);
        let rest = shortest.clamp(Duration::from_secs(1), Duration::from_secs(60));
        loop {
            self.memory.evicted.wait_for_any().await;
            let now_ms = since_start().as_millis() as u64;
            let Some(batch) = self.memory.evicted.next_batch(now_ms, rest.as_millis() as u64) else {
                sleep(rest).await;
                continue;
            };
            // Whatever fails keeps its record, and is tried again in the next pass.
            if let Ok(Err(error)) = timeout(BATCH_TIMEOUT, Box::pin(self.open_due(&batch, now_ms))).await {
                tracing::debug!(%error, "cannot check evicted topics, trying again");
            }
            tokio::task::yield_now().await;
        }
    }

    /// Opens the topics that are due, and forgets those that this broker no longer owns.
    async fn open_due(&self, batch: &[(TopicName, EvictedTopic)], now_ms: u64) -> Result<(), BrokerError> {
        let Some((first, _)) = batch.first() else { return Ok(()) };
        let namespace = self.catalog.served_namespace(&first.namespace()).await?.filter(|one| !one.policies.deleted);
        let mut owned = Vec::new();
        for (topic, record) in batch {
            let bundle = namespace.as_ref().map(|one| one.bundles.of(topic.namespace_str(), topic.bundle_hash()));
            match bundle.map_or(Ok(None), |bundle| self.ownership.local_ownership(&bundle))? {
                Some(owner) => owned.push((topic, record, owner)),
                None => _ = self.memory.evicted.remove(topic),
            }
        }
        let Some(namespace) = namespace.filter(|_| !owned.is_empty()) else { return Ok(()) };
        let policies = self.followed.load_effective_policies(first, &namespace).await;
        let outdated = Vec::from_iter(
            owned.extract_if(.., |(topic, record, _)| record.needs_new_survey(&policies.for_topic(topic))),
        );
        let outdated = Vec::from_iter(outdated.into_iter().map(|(topic, _, owner)| (topic, owner)));
        self.survey_batch(&outdated, &namespace, &policies).await;
        owned.retain(|(topic, record, _)| record.is_due(&policies.for_topic(topic), now_ms));
        if !owned.is_empty() {
            join_all(owned.iter().map(|(topic, _, owner)| self.open(topic, &namespace, owner))).await;
            sleep(OPENING_PAUSE * owned.len() as u32).await;
        }
        Ok(())
    }

    async fn open(&self, topic: &TopicName, namespace: &Arc<Namespace>, owner: &Owner) {
        if self.router.has_stopped() || !self.memory.evicted.begin_upkeep(topic) {
            return;
        }
        match self.router.open_owned_topic(topic, namespace.clone(), owner.clone()).await {
            Ok(()) => {}
            Err(error) if error.kind == BrokerErrorKind::TopicNotFound => _ = self.memory.evicted.remove(topic),
            Err(error) => tracing::debug!(%topic, %error, "cannot open an evicted topic, trying again"),
        }
    }
}
