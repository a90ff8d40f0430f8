//! Compaction of topics on demand.

use broker_types::BrokerError;
use pulsar_proto::TopicName;
use topics::{CompactionStatus, TopicRequest};

use crate::neighbours::Errand;
use crate::serving::{Broker, Creation};

impl Broker {
    /// Begins it, of a partitioned topic for each partition. `AlreadyExists` while it goes on.
    pub async fn compact_topic(&self, topic: &TopicName) -> Result<(), BrokerError> {
        let mut error = None;
        for part in self.parts(topic).await? {
            let here = self.ask_topic(&part, Creation::Never, |reply| TopicRequest::Compact { reply }).await;
            error = error.or(self.or_there(&part, here, || Errand::Compact).await.err());
        }
        error.map_or(Ok(()), Err)
    }

    /// How it went last.
    pub async fn compaction_status(&self, topic: &TopicName) -> Result<CompactionStatus, BrokerError> {
        self.ask_topic(topic, Creation::Never, |reply| TopicRequest::CompactionStatus { reply }).await
    }
}
