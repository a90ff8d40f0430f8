//! Delivers the outcome (commit or abort) of a transaction to its participants, on this broker and on others. The
//! participants are the topics to which it published and the subscriptions on which it acknowledged messages.

use std::sync::Arc;
use std::time::Duration;

use broker_types::{BrokerError, BrokerErrorKind};
use ledger::ErrorChain;
use pulsar_proto::TopicName;
use runtime::TaskKind;
use tenancy::{NamespaceEphemeralData, Owner};
use topics::{SubscriptionRequest, TopicRequest};
use transactions::coordinator::Participant;
use transactions::{Outcome, TxnId};

use super::Transactions;
use crate::catalog::Creation;
use crate::peer_client::ScopedClient;

/// How long new requests use a client. Its connection closes when the last of them has ended.
const PEER_CLIENT_LIFETIME: Duration = Duration::from_secs(60);

/// Each tenant has its own connection to a broker. A broker serves a limited number of requests per connection, and
/// the marker of a topic that cannot write occupies one of them for as long as it waits.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct PeerKey {
    url: String,
    url_tls: Option<String>,
    tenant: String,
}

impl Transactions {
    /// Ends a transaction in a topic. On return the outcome is durable, and readers either see its messages or never
    /// will. `oldest` is the oldest transaction that its coordinator still has.
    ///
    /// # Errors
    /// `NotAllowed` if the transaction has ended with the opposite outcome. Any other error may be retried.
    pub async fn end_transaction_in_topic(
        &self,
        topic: &TopicName,
        id: TxnId,
        outcome: Outcome,
        oldest: Option<u64>,
    ) -> Result<(), BrokerError> {
        self.announce_once(topic).await?;
        let ask = |reply| TopicRequest::EndTransaction { id, outcome, oldest, reply };
        match self.router.ask_topic(topic, Creation::Never, ask).await {
            // If the topic is gone, so are the transaction's messages.
            Err(error) if error.kind == BrokerErrorKind::TopicNotFound => Ok(()),
            result => result,
        }
    }

    /// Ends a transaction on a subscription. The messages that it acknowledged are acknowledged on commit, and
    /// redelivered on abort.
    ///
    /// # Errors
    /// Like [`Self::end_transaction_in_topic`].
    pub async fn end_transaction_on_subscription(
        &self,
        topic: &TopicName,
        subscription: &str,
        id: TxnId,
        outcome: Outcome,
        oldest: Option<u64>,
    ) -> Result<(), BrokerError> {
        let ask = |reply| SubscriptionRequest::EndTransaction { id, outcome, oldest, reply };
        match self.router.ask_subscription(topic, subscription, ask).await {
            Err(error)
                if matches!(error.kind, BrokerErrorKind::TopicNotFound | BrokerErrorKind::SubscriptionNotFound) =>
            {
                Ok(())
            }
            result => result,
        }
    }

    /// Sends the outcome to one participant. Returns true if no retry is needed.
    pub(super) async fn notify_participant(
        &self,
        participant: &Participant,
        id: TxnId,
        outcome: Outcome,
        oldest: u64,
    ) -> bool {
        let Ok(topic) = TopicName::parse(participant.topic()) else { return true };
        let subscription = match participant {
            Participant::Topic(_) => None,
            Participant::Subscription { name, .. } => Some(&**name),
        };
        let notified = async {
            match (self.owners.owner(&topic).await, subscription) {
                (Ok((_, Owner::Other(other))), _) => {
                    let client = self.peer_client(&other, topic.tenant())?;
                    // No refusal is final: it may be caused by this broker's permissions or the other broker's
                    // settings.
                    let notified = client.end_transaction_at(topic.as_str(), subscription, id, outcome, oldest).await;
                    notified.map_err(|error| BrokerError::new(BrokerErrorKind::Unknown, ErrorChain(&error).to_string()))
                }
                (_, None) => self.end_transaction_in_topic(&topic, id, outcome, Some(oldest)).await,
                (_, Some(name)) => self.end_transaction_on_subscription(&topic, name, id, outcome, Some(oldest)).await,
            }
        };
        let Err(error) = notified.await else { return true };
        match error.kind {
            BrokerErrorKind::NotAllowed => {
                tracing::error!(%topic, subscription, %id, %error, "a participant ended a transaction differently than its coordinator decided");
                // A retry cannot succeed.
                return true;
            }
            // The topic is moving, or the broker is stopping.
            BrokerErrorKind::ServiceNotReady => {}
            _ => tracing::warn!(%topic, subscription, %id, %error, "cannot end a transaction in a topic, trying again"),
        }
        false
    }

    fn peer_client(&self, owner: &NamespaceEphemeralData, tenant: &str) -> Result<Arc<ScopedClient>, BrokerError> {
        let (url, url_tls) = (owner.native_url.clone(), owner.native_url_tls.clone());
        let key = PeerKey { url, url_tls, tenant: tenant.to_owned() };
        let mut clients = self.peer_clients.lock();
        if let Some(known) = clients.get(&key) {
            return Ok(known.clone());
        }
        let client = Arc::new(self.peers.client_of(owner)?);
        clients.insert(key.clone(), client.clone());
        drop(clients);
        let clients = self.peer_clients.clone();
        self.shards.spawn(TaskKind::Job("expiry of a transaction client"), move || async move {
            tokio::time::sleep(PEER_CLIENT_LIFETIME).await;
            clients.lock().remove(&key);
        });
        Ok(client)
    }
}
