//! Pulsar's brokers assume that a topic without a transaction buffer snapshot has no transactions, and would deliver
//! aborted or uncommitted messages. Each topic with transactions therefore gets an empty snapshot, which makes them
//! read the whole log. Writing it is called announcing the topic. Hulse's brokers never read snapshots.

use broker_types::{BrokerError, BrokerErrorKind, is_system};
use policies::events::Event;
use pulsar_proto::{Domain, TopicName};
use transactions::Position;
use transactions::formats::snapshots::{SNAPSHOT_SCHEMA, SNAPSHOTS, write_snapshot};

use super::Transactions;

/// Maximum number of topics remembered as announced. The snapshot of a forgotten topic is written again.
const MAX_ANNOUNCED: usize = 200_000;

impl Transactions {
    /// Writes the topic's empty snapshot. Call this before accepting a transactional producer. It always writes,
    /// because the topic may have been deleted with its snapshot since the last call.
    ///
    /// # Errors
    /// `ServiceNotReady`: retry.
    pub async fn announce_transactions(&self, topic: &TopicName) -> Result<(), BrokerError> {
        if !self.needs_snapshot(topic) {
            return Ok(());
        }
        let write_error = |error: &dyn std::fmt::Display| {
            BrokerError::new(BrokerErrorKind::ServiceNotReady, format!("cannot write the snapshot of {topic}: {error}"))
        };
        let snapshots =
            TopicName::of(Domain::Persistent, &topic.namespace(), SNAPSHOTS).map_err(|error| write_error(&error))?;
        // Pulsar creates the snapshot topic as partitioned if that is the default for new topics, and reads all
        // partitions.
        let is_partitioned = self.tenancy.partitioned(&snapshots).await?.is_some();
        let snapshots = if is_partitioned { snapshots.partition(0) } else { snapshots };
        let value = write_snapshot(topic.as_str(), Position::new(-1, -1), std::iter::empty());
        let event =
            Event { key: topic.to_string(), value: Some(value), replicate_to: Some(vec!["__local__".to_owned()]) };
        self.events
            .publish_event(&snapshots, SNAPSHOT_SCHEMA, event, Default::default())
            .await
            .map_err(|error| write_error(&error))?;
        let mut announced = self.announced.lock();
        if announced.len() >= MAX_ANNOUNCED {
            announced.clear();
        }
        announced.insert(topic.clone());
        Ok(())
    }

    /// Writes the snapshot before a transaction marker unless that was done already, for producers that do not declare
    /// that they use transactions.
    pub async fn announce_once(&self, topic: &TopicName) -> Result<(), BrokerError> {
        let is_due = self.needs_snapshot(topic) && !self.announced.lock().contains(topic);
        if is_due && self.catalog.is_stored_or_open(topic).await? {
            self.announce_transactions(topic).await
        } else {
            Ok(())
        }
    }

    /// Returns whether the topic needs a snapshot. The topics of a standalone broker never move to another broker.
    fn needs_snapshot(&self, topic: &TopicName) -> bool {
        !self.config.initializes_cluster
            && self.config.transactions.is_some()
            && topic.is_persistent()
            && !is_system(topic)
    }
}
