//! Keeps the dead letters of functions and Java sinks. The broker trims a topic that has no subscription.
//!
//! The worker creates the subscription, so it does not depend on the runtime or on the rights of an instance. A native
//! sink creates its own.

use authorization::{DEAD_LETTER_SUBSCRIPTION, Permission, TopicOperation};
use broker::api::Resource;
use function_model::proto::SubscriptionPosition;
use pulsar_proto::TopicName;
use tracing::warn;

use crate::logs::Function;
use crate::refusal::Refusal;
use crate::{Worker, creator};

impl Worker {
    /// Creates the subscription on each dead letter topic. What a broker refuses for good is only logged.
    ///
    /// # Errors
    /// A broker has failed, and the instance must not start yet.
    pub(crate) async fn keep_dead_letters(&self, function: &Function) -> Result<(), Refusal> {
        for topic in function.details.dead_letter_topics_to_keep() {
            match self.subscribe_to_dead_letters(function, &topic).await {
                Err(Refusal { status, reason }) if status.is_client_error() => warn!(
                    function = %function.name,
                    %topic,
                    reason,
                    "cannot create the subscription that keeps dead letters; create one on the topic"
                ),
                outcome => outcome?,
            }
        }
        Ok(())
    }

    async fn subscribe_to_dead_letters(&self, function: &Function, topic: &TopicName) -> Result<(), Refusal> {
        let existing = self.subscriptions(topic).await?;
        // A subscription holds back all messages of a topic, so the right to produce suffices only for a new topic.
        if let Some(existing) = existing {
            if existing.iter().any(|name| name == DEAD_LETTER_SUBSCRIPTION) {
                return Ok(());
            }
            if let Some(creator) = creator::caller_in(function.stored.function_auth_spec.as_ref())? {
                let resource = Resource::Subscription(topic, DEAD_LETTER_SUBSCRIPTION);
                if let Err(refusal) =
                    self.require(&creator, Permission::Topic(TopicOperation::Subscribe), resource).await
                {
                    // Another subscription keeps them too.
                    return if existing.is_empty() { Err(refusal) } else { Ok(()) };
                }
            }
        }
        self.create_subscription(topic, DEAD_LETTER_SUBSCRIPTION, SubscriptionPosition::Earliest).await
    }
}
