//! Finds the scalable topics that Pulsar 5 brokers of the same cluster have stored, so that nothing of them is deleted.

use broker_types::{BrokerError, BrokerErrorKind};
use pulsar_proto::{NamespaceName, TopicName};

use crate::{Tenancy, metadata_error};

impl Tenancy {
    /// Whether a scalable topic has the name of this topic. The two then share one schema.
    pub async fn is_scalable(&self, topic: &TopicName) -> Result<bool, BrokerError> {
        let path = format!("/topics/{}/{}", topic.namespace_str(), topic.partitioned_topic().encoded_local_name());
        Ok(self.store.get_or_last_known(&path).await.map_err(|error| metadata_error(&path, error))?.is_some())
    }

    /// Fails with `AlreadyExists` if the deletion of the namespace would take the segments of a scalable topic with it.
    pub async fn check_no_scalable_topic(&self, namespace: &NamespaceName) -> Result<(), BrokerError> {
        // The managed ledgers of the legacy namespace `a/b/segment` are where `a/b` has its segments.
        let holder = namespace.cluster().and(namespace.as_str().strip_suffix("/segment")).unwrap_or(namespace.as_str());
        let Some(name) = self.children(&format!("/topics/{holder}")).await?.pop() else { return Ok(()) };
        let message = format!(
            "namespace `{namespace}` holds the scalable topic topic://{holder}/{name}: delete that through a Pulsar 5 broker first"
        );
        Err(BrokerError::new(BrokerErrorKind::AlreadyExists, message))
    }
}
