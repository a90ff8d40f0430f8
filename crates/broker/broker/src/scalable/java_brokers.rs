//! Tells whether the cluster has Java brokers, which have transactions of their own and no relay for classic clients.

use std::sync::atomic::Ordering;

use broker_types::{BrokerError, BrokerErrorKind, NO_MIXED_TRANSACTIONS};
use runtime::BackgroundJob;

use super::ScalableTopics;
use crate::registration::REGISTRATIONS;

impl ScalableTopics {
    /// Fails with `NotAllowed` while a Java broker is registered.
    pub async fn check_v5_transactions(&self) -> Result<(), BrokerError> {
        if self.has_java_brokers().await? {
            return Err(BrokerError::new(BrokerErrorKind::NotAllowed, NO_MIXED_TRANSACTIONS));
        }
        Ok(())
    }

    /// Whether the cluster has both scalable topics and Java brokers. It needs no read.
    pub fn is_beside_java(&self) -> bool {
        self.shards.all()[0].is_beside_java.load(Ordering::Relaxed)
    }

    /// Keeps [`Self::is_beside_java`] current, until the metadata store is closed.
    pub(super) async fn follow_java_brokers(&self) {
        let look = || async {
            let found = self.has_java_brokers().await?;
            self.shards.all().iter().for_each(|shard| shard.is_beside_java.store(found, Ordering::Relaxed));
            Ok::<_, BrokerError>(())
        };
        let changes = self.storage.metadata.watch(REGISTRATIONS).into_stream();
        BackgroundJob::new("look for Java brokers").run(changes, look).await;
    }

    async fn has_java_brokers(&self) -> Result<bool, BrokerError> {
        Ok(self.load_manager.other_reports().await?.iter().any(|report| !report.is_hulse()))
    }
}
