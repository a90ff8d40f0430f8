//! Keeps held messages away from a later topic or namespace of the same name.
//!
//! Schedules cannot be searched, so a deletion is kept for as long as an older message may be in one.

use std::time::Duration;

use broker::api::{Broker, BrokerError, Deletions, DeletionsOf, TopicName};
use gateway::now_ms;
use runtime::clock::since_start;
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::Instant;

use super::{Held, OWNERSHIP_INTERVAL};
use crate::listener::Shared;

/// How much longer than the longest delay a deletion is kept.
const MARGIN: Duration = Duration::from_secs(7 * 24 * 3600);

/// The time that a broker gets for the messages that became due while it was down.
const CATCH_UP_TIME: Duration = Duration::from_secs(3600);

/// The most deletions of topics that are kept. Those of namespaces have no limit.
const MAX_TOPICS: usize = 5000;

/// What has been deleted since a message was sent.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Gone {
    Topic,
    Namespace,
}

impl Held {
    /// Returns the time of a send. It is after the known deletions, even if the clocks of the brokers differ.
    pub(super) async fn send_time_ms(&self, broker: &Broker, partition: &TopicName) -> Result<u64, BrokerError> {
        let deletions = self.deletions(broker).await?;
        Ok(deletions_of(&deletions, partition)
            .fold(now_ms(), |sent_ms, (_, at_ms)| sent_ms.max(at_ms.saturating_add(1))))
    }

    pub(crate) async fn gone_since(
        &self,
        broker: &Broker,
        partition: &TopicName,
        sent_ms: u64,
    ) -> Result<Option<Gone>, BrokerError> {
        let deletions = self.deletions(broker).await?;
        Ok(deletions_of(&deletions, partition).find(|(_, at_ms)| sent_ms <= *at_ms).map(|(gone, _)| gone))
    }

    async fn deletions(&self, broker: &Broker) -> Result<MutexGuard<'_, Deletions>, BrokerError> {
        let reader = self.schedule.name.as_str();
        let follow = || async { broker.deletions(reader, DeletionsOf::TopicsAndNamespaces).await.map(Mutex::new) };
        let mut deletions = self.deletions.get_or_try_init(follow).await?.lock().await;
        deletions.refresh().await?;
        Ok(deletions)
    }
}

/// Confirms the deletions that need not be kept.
pub(crate) async fn expire_deletions(shared: &Shared) -> Result<(), BrokerError> {
    // The task of each schedule calls this.
    if Instant::now() < *shared.held.next_expiry.lock() {
        return Ok(());
    }
    *shared.held.next_expiry.lock() = Instant::now() + OWNERSHIP_INTERVAL / 2;
    let longest = shared.settings.delay_levels.iter().copied().fold(shared.settings.max_delay, Duration::max);
    let before_ms = runtime::clock::agreed_ms().saturating_sub(longest.saturating_add(MARGIN).as_millis() as u64);
    let mut deletions = shared.held.deletions(&shared.broker).await?;
    let (mut newest_first, mut topics) = (Vec::from_iter(deletions.pending().cloned()), 0);
    newest_first.sort_unstable_by_key(|deletion| std::cmp::Reverse(deletion.at_ms));
    for deletion in newest_first {
        topics += usize::from(deletion.topic.is_some());
        let is_old = deletion.at_ms < before_ms && since_start() > CATCH_UP_TIME;
        if is_old || (deletion.topic.is_some() && topics > MAX_TOPICS) {
            deletions.confirm(&deletion).await?;
        }
    }
    Ok(())
}

/// Returns when the partition's namespace was deleted, and then when its topic was.
fn deletions_of(deletions: &Deletions, partition: &TopicName) -> impl Iterator<Item = (Gone, u64)> + use<> {
    let of = |gone, name: &str| Some((gone, deletions.of(name)?.at_ms));
    let namespace = of(Gone::Namespace, partition.namespace_str());
    namespace.into_iter().chain(of(Gone::Topic, partition.partitioned_topic().as_str()))
}
