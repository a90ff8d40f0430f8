//! On-demand topic compaction, which keeps only the latest message of each key. The topic performs it; this module
//! routes the admin requests to the topic.

use broker_types::BrokerError;
use pulsar_proto::TopicName;
use topics::{CompactionStatus, TopicRequest};

use crate::catalog::Creation;
use crate::peer_brokers::ForwardedRequest;
use crate::serving::Broker;
use crate::subscriptions::FirstRefusal;

impl Broker {
    /// Starts compacting a topic, or each partition of a partitioned topic. Fails with `AlreadyExists` while a
    /// compaction is running.
    pub async fn compact_topic(&self, topic: &TopicName) -> Result<(), BrokerError> {
        let mut refusal = FirstRefusal::default();
        for part in self.inner().catalog.partitions_or_self(topic).await? {
            let here = || self.ask_topic(&part, Creation::Never, |reply| TopicRequest::Compact { reply });
            refusal.note(self.at_owner(&part, here, || ForwardedRequest::Compact).await)?;
        }
        refusal.into_result()
    }

    /// Returns the status of the topic's most recent compaction.
    pub async fn compaction_status(&self, topic: &TopicName) -> Result<CompactionStatus, BrokerError> {
        self.ask_topic(topic, Creation::Never, |reply| TopicRequest::CompactionStatus { reply }).await
    }
}
