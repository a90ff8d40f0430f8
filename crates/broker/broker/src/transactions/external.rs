//! Support for an *external coordinator*: a transaction coordinator that a listener runs for its own protocol.
//!
//! It issues transaction ids from a range that the broker's coordinators do not use, and keeps its own log. Topics treat
//! its transactions like any other. In earlier releases, its instances call each other through the admin REST API.

use std::pin::Pin;

use broker_types::{BrokerError, BrokerErrorKind};
use pulsar_proto::TopicName;
use serde_json::Value;
use tenancy::Owner;
use transactions::coordinator::Participant;
use transactions::{Outcome, TxnId};

use crate::serving::Broker;

/// The side of an external coordinator that brokers of earlier releases call.
pub trait ExternalCoordinator: Send + Sync {
    /// Answers a request from the admin REST API. The sender is a super-user.
    fn serve(&self, request: Value) -> Pin<Box<dyn Future<Output = Result<Value, BrokerError>> + Send + '_>>;
}

impl Broker {
    /// Sets what answers other brokers. It must not keep the broker alive. Only the first call has an effect.
    pub fn set_external_coordinator(&self, coordinator: Box<dyn ExternalCoordinator>) {
        self.inner().transactions.external.get_or_init(|| coordinator);
    }

    /// Passes another broker's request to the external coordinator.
    pub async fn serve_external_coordinator(&self, request: Value) -> Result<Value, BrokerError> {
        match self.inner().transactions.external.get() {
            Some(coordinator) => coordinator.serve(request).await,
            None => {
                Err(BrokerError::new(BrokerErrorKind::ServiceNotReady, "no listener coordinates transactions here"))
            }
        }
    }

    /// Returns whether the topic exists and this broker owns it. If it has no owner, it gets one.
    pub async fn owns_stored(&self, topic: &TopicName) -> Result<bool, BrokerError> {
        Ok(self.inner().owners.redirect_to_owner(topic).await?.is_none()
            && self.inner().catalog.is_stored_or_open(topic).await?
            && matches!(self.inner().owners.owner(topic).await?, (_, Owner::Us { .. })))
    }

    /// Ends a transaction in a topic on any broker. Returns false if that must be tried again. Every transaction of the
    /// same coordinator with a sequence below `oldest` has ended everywhere.
    pub async fn deliver_outcome(&self, topic: &TopicName, id: TxnId, outcome: Outcome, oldest: u64) -> bool {
        self.inner()
            .transactions
            .notify_participant(&Participant::Topic(topic.as_str().into()), id, outcome, oldest)
            .await
    }
}
