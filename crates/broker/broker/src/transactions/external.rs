//! Support for an *external coordinator*: a transaction coordinator that a listener runs for its own protocol.
//!
//! It issues transaction ids from a range that the broker's coordinators do not use, and keeps its own log. Topics treat
//! its transactions like any other. Its instances on different brokers reach each other through the admin REST API.

use std::pin::Pin;

use broker_types::{BrokerError, BrokerErrorKind};
use pulsar_proto::TopicName;
use serde_json::Value;
use tenancy::Owner;
use transactions::coordinator::Participant;
use transactions::{Outcome, TxnId};

use crate::peer_brokers::peer_url;
use crate::serving::Broker;

/// The side of an external coordinator that other brokers call.
pub trait ExternalCoordinator: Send + Sync {
    /// Answers a request that [`Broker::ask_external_coordinator`] has sent. The sender is a super-user.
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

    /// Sends a request to the external coordinator of the broker that owns `topic`. Returns `None`, and sends nothing,
    /// if that is this broker.
    pub async fn ask_external_coordinator(
        &self,
        topic: &TopicName,
        request: impl FnOnce() -> Value,
    ) -> Result<Option<Value>, BrokerError> {
        let (_, Owner::Other(other)) = self.inner().owners.owner(topic).await? else { return Ok(None) };
        let Some(peers) = self.inner().peers.get() else {
            return Err(BrokerError::new(BrokerErrorKind::ServiceNotReady, "this broker cannot reach others yet"));
        };
        let url = peer_url(&**peers, &other.http_url, other.http_url_tls.as_deref())?;
        peers.ask_external_coordinator(url, request()).await.map(Some)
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
