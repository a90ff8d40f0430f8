//! Reading a topic by offset, without a subscription, and publishing for idempotent producers.

use broker_types::{BrokerError, BrokerErrorKind, is_coordinator_log};
use pulsar_proto::TopicName;
use topics::{LogHandle, Sequencing, TopicRequest};

use crate::publishing::ValidPublish;
use crate::serving::Creation;
use crate::session::{Access, Session};

impl Session {
    /// Opens an existing topic or partition for reading by offset. If the session loses its permission, the handle
    /// behaves as if the topic had moved, and opening it again fails.
    ///
    /// # Errors
    /// `ServiceNotReady` if the topic is not served here; `TopicNotFound`; `Unauthorized`; `NotAllowed` for a topic
    /// without offsets, such as a non-persistent one.
    pub async fn open_log(&self, topic: &TopicName) -> Result<LogHandle, BrokerError> {
        let grant = self.grant(Access::Consume { topic: topic.clone(), subscription: None }).await?;
        if is_coordinator_log(topic) {
            return Err(BrokerError::new(BrokerErrorKind::NotAllowed, format!("topic {topic} holds no messages")));
        }
        let broker = self.broker();
        broker.check_served_here(topic, &*broker.namespace_of(topic).await?)?;
        let opened = broker.ask_topic(topic, Creation::Never, |reply| TopicRequest::OpenLog { reply }).await?;
        Ok(opened.into_handle(broker.inner().storage.clone()).while_allowed(move || !grant.is_revoked()))
    }
}

impl ValidPublish {
    /// Chooses how the topic decides whether this publish is a duplicate.
    #[must_use]
    #[inline]
    pub fn with_sequencing(mut self, sequencing: Sequencing) -> Self {
        self.0.sequencing = sequencing;
        self
    }
}
