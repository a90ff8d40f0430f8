//! Gives the bundles of a topic's future partitions to different brokers. `load_balancer::spread` decides how.
//!
//! This happens before the partitions exist, so that no client looks one up while its bundle changes its owner. A failure
//! costs only balance: the topic is created all the same.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use broker_types::{BrokerError, is_system};
use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, stream};
use load_balancer::{Division, SpreadRequest};
use pulsar_proto::TopicName;
use tokio::sync::MutexGuard;
use tokio::time::timeout;

use super::{BundleMoves, SplitPoint};
use crate::owners::{BrokerChoice, not_ready};

/// The creation of a topic waits at most this long.
const SPREAD_TIMEOUT: Duration = Duration::from_secs(10);

/// The number of bundles that are divided at a time. All splits of a namespace write the same node.
const CONCURRENT_DIVISIONS: usize = 4;

impl BundleMoves {
    /// Spreads the partitions with these indexes over the brokers. Keep the result until they are stored: the
    /// namespace's next topic waits for that, because it would otherwise take their bundles for empty.
    pub(crate) fn spread_partitions<'a>(
        self: &'a Arc<Self>,
        topic: &'a TopicName,
        indexes: Range<u32>,
    ) -> BoxFuture<'a, Option<MutexGuard<'a, ()>>> {
        Box::pin(async move {
            let is_balanced = !self.config.initializes_cluster && self.settings.current().load_balancing.is_enabled;
            if !is_balanced || indexes.len() < 2 || is_system(topic) || !topic.is_classic() {
                return None;
            }
            let late = |_| Err(not_ready(format!("it took more than {SPREAD_TIMEOUT:?}")));
            let spread = timeout(SPREAD_TIMEOUT, self.try_to_spread(topic, indexes)).await.unwrap_or_else(late);
            spread.inspect_err(|error| tracing::info!(%topic, %error, "cannot spread the new partitions")).ok()?
        })
    }

    async fn try_to_spread(
        self: &Arc<Self>,
        topic: &TopicName,
        indexes: Range<u32>,
    ) -> Result<Option<MutexGuard<'_, ()>>, BrokerError> {
        let name = topic.namespace();
        let turn =
            self.spreading[crc32c::crc32c(name.as_str().as_bytes()) as usize % self.spreading.len()].lock().await;
        let Some(namespace) = self.tenancy.namespace(&name).await? else { return Ok(None) };
        let Some((brokers, max_cuts)) = self.load_manager.brokers_for_partitions(&name, &namespace).await? else {
            return Ok(None);
        };
        // The creation is going to be refused, or another client has been faster.
        if self.tenancy.partitioned(topic).await?.is_some_and(|stored| stored.partitions > indexes.start)
            || self.catalog.is_stored_or_open(topic).await?
        {
            return Ok(None);
        }
        let mut owners = Vec::new();
        for bundle in Vec::from_iter(namespace.bundles.all(name.as_str())) {
            owners.push(self.owners.id_of_owner(&bundle).await?);
        }
        let topics = Vec::from_iter(self.catalog.all_topics(&name).await?.iter().map(TopicName::bundle_hash));
        let partitions = Vec::from_iter(indexes.map(|index| topic.partition(index)));
        let divisions = load_balancer::spread(SpreadRequest {
            namespace: name.as_str(),
            bundles: &namespace.bundles,
            owners: &owners,
            partitions: &Vec::from_iter(partitions.iter().map(TopicName::bundle_hash)),
            topics: &topics,
            brokers: &brokers,
            max_cuts,
        });
        let dividing = Vec::from_iter(divisions.iter().map(|division| self.divide(division, &partitions)));
        let results: Vec<_> = stream::iter(dividing).buffer_unordered(CONCURRENT_DIVISIONS).collect().await;
        results.into_iter().collect::<Result<(), _>>()?;
        let cuts: usize = divisions.iter().map(|division| division.cuts.len()).sum();
        tracing::info!(%topic, brokers = brokers.len(), cuts, "new partitions spread over the brokers");
        Ok(Some(turn))
    }

    async fn divide(self: &Arc<Self>, division: &Division, partitions: &[TopicName]) -> Result<(), BrokerError> {
        let Division { bundle, owner, cuts, parts } = division;
        let (namespace, range) = (partitions[0].namespace(), bundle.range());
        let address_of =
            |id: &str| self.load_manager.address_of(id).ok_or_else(|| not_ready(format!("{id} has stopped")));
        match owner.as_ref().filter(|owner| **owner != self.config.broker_id) {
            _ if cuts.is_empty() => {}
            None => self.split_bundle(&namespace, &range, SplitPoint::At(cuts.clone()), false).await?,
            Some(owner) => {
                let address = address_of(owner)?;
                let (peers, url) = self.peers.reach(&address)?;
                self.peers.unless_gone(&address, peers.split_bundle_at(url, &namespace, &range, cuts)).await?;
            }
        }
        for part in parts {
            if owner.is_some() {
                self.unload_at_owner(&namespace, &part.bundle).await?;
            }
            let partition = &partitions[part.partition];
            if part.broker == self.config.broker_id {
                self.owners.resolve_owner(partition, BrokerChoice::ThisBroker).await?;
            } else {
                self.owners.ask_to_take_bundle(&address_of(&part.broker)?, partition).await?;
            }
        }
        Ok(())
    }
}
