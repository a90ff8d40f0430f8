//! Tells brokers of the original that a topic has transactions.
//!
//! They take a topic without a snapshot for one without transactions, and would deliver what is aborted or open. So each gets a
//! snapshot that knows nothing: whoever finds it reads the whole log. Our brokers read none.

use broker_types::{BrokerError, BrokerErrorKind, is_system};
use policies::events::Event;
use pulsar_proto::{Domain, TopicName};
use transactions::Position;
use transactions::formats::snapshots::{SNAPSHOT_SCHEMA, SNAPSHOTS, write_snapshot};

use crate::serving::Broker;

/// So many topics are remembered; the snapshot of one that is forgotten is written again.
const MAX_ANNOUNCED: usize = 200_000;

impl Broker {
    /// To be called before a producer with transactions is let in. It always writes: the topic may have been deleted since the last
    /// time, with its snapshot.
    ///
    /// # Errors
    /// `ServiceNotReady`: try again.
    pub async fn announce_transactions(&self, topic: &TopicName) -> Result<(), BrokerError> {
        if !self.announces(topic) {
            return Ok(());
        }
        let cannot = |error: &dyn std::fmt::Display| {
            BrokerError::new(BrokerErrorKind::ServiceNotReady, format!("cannot write the snapshot of {topic}: {error}"))
        };
        let snapshots =
            TopicName::of(Domain::Persistent, &topic.namespace(), SNAPSHOTS).map_err(|error| cannot(&error))?;
        // The original makes it a partitioned one where new topics are, and reads all partitions.
        let is_partitioned = self.partitioned_metadata(&snapshots).await?.is_some();
        let snapshots = if is_partitioned { snapshots.partition(0) } else { snapshots };
        let value = write_snapshot(topic.as_str(), Position::new(-1, -1), std::iter::empty());
        let event =
            Event { key: topic.to_string(), value: Some(value), replicate_to: Some(vec!["__local__".to_owned()]) };
        self.publish_event(&snapshots, SNAPSHOT_SCHEMA, event).await.map_err(|error| cannot(&error))?;
        let mut announced = self.inner().coordinators.announced.lock();
        if announced.len() >= MAX_ANNOUNCED {
            announced.clear();
        }
        announced.insert(topic.clone());
        Ok(())
    }

    /// The same before a marker, for producers that do not say that they have transactions.
    pub(super) async fn announce_once(&self, topic: &TopicName) -> Result<(), BrokerError> {
        let is_due = self.announces(topic) && !self.inner().coordinators.announced.lock().contains(topic);
        if is_due && self.is_stored_or_open(topic).await? { self.announce_transactions(topic).await } else { Ok(()) }
    }

    /// No other broker ever has the topics of one that is alone.
    fn announces(&self, topic: &TopicName) -> bool {
        !self.config().founds_cluster && self.has_transactions() && topic.is_persistent() && !is_system(topic)
    }
}
