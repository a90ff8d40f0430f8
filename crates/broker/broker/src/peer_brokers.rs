//! Forwards requests to other brokers. An operation on a partitioned topic or a whole namespace may involve topics that
//! other brokers own.

use std::collections::BTreeMap;

use async_trait::async_trait;
use broker_types::{BrokerError, BrokerErrorKind, SplitAlgorithm};
use client::ClientOptions;
use managed_ledger::discarding::ReasonKind;
use metadata::Incarnation;
use pulsar_proto::{NamespaceName, TopicName};
use serde::de::DeserializeOwned;
use serde_json::Value;
use topics::SubscriptionStart;
use topics::stats::StatsDetail;

use crate::liveness::PeerLiveness;
use crate::migration::MigratingTopic;
use crate::owners::not_ready;
use crate::peer_client::ScopedClient;
use crate::serving::{Broker, Lookup};

/// An operation that another broker is asked to perform on a topic that it owns. One that cannot be undone names
/// the incarnation of its topic or subscription. Pulsar's brokers and older releases ignore that.
#[derive(Clone, Debug)]
pub enum ForwardedRequest {
    Stats(StatsDetail),
    InternalStats,
    Create,
    Delete { incarnation: Incarnation, subscription: Option<(String, Incarnation)>, force: bool, reason: ReasonKind },
    Unload,
    Terminate { incarnation: Incarnation },
    Trim,
    TrimBefore { ledger: i64 },
    Truncate { incarnation: Incarnation },
    CreateSegment,
    ControllerStatus,
    Backlog { name: String },
    Compact,
    Subscriptions,
    CreateSubscription { name: String, start: SubscriptionStart },
    DeleteSubscription { name: String, incarnation: Incarnation, force: bool, reason: ReasonKind },
    SubscriptionProperties { name: String },
    SetSubscriptionProperties { name: String, properties: BTreeMap<String, String> },
    SkipAll { name: String, incarnation: Incarnation },
    SetReplicated { name: String, is_replicated: bool },
    ResetToTime { name: String, incarnation: Option<Incarnation>, time_ms: u64 },
    Expire { name: String, incarnation: Incarnation, older_than_seconds: u64 },
}

impl ForwardedRequest {
    /// Returns the error for a request that was sent and not answered. One that discards messages is not repeated,
    /// because it would also discard those that were published since it took effect.
    pub fn unanswered(&self, cause: String) -> BrokerError {
        if matches!(
            self,
            Self::Delete { .. } | Self::DeleteSubscription { .. } | Self::SkipAll { .. } | Self::Truncate { .. }
        ) {
            let message = format!("{cause}; the operation may have taken effect, so check before you repeat it");
            return BrokerError::new(BrokerErrorKind::Unknown, message);
        }
        not_ready(cause)
    }
}

/// Client for the other brokers of the cluster. In each method `url` is the admin REST URL of the broker to ask.
#[async_trait]
pub trait PeerBrokers: Send + Sync {
    /// Returns the options, including credentials, with which this broker connects to other brokers as a client.
    fn client_options(&self) -> ClientOptions {
        ClientOptions::default()
    }

    /// Sends a request and returns the JSON response of the admin REST API, or `null` if it has no body.
    async fn send(&self, url: &str, topic: &TopicName, request: &ForwardedRequest) -> Result<Value, BrokerError>;

    /// Asks the broker to acquire the topic's bundle, unless the bundle already has an owner.
    async fn take_bundle(&self, url: &str, topic: &TopicName) -> Result<(), BrokerError>;

    /// Creates what does not exist yet of a topic, its tenant, its namespace and its subscriptions in another cluster.
    /// The subscriptions start at the earliest message.
    async fn prepare_migration(&self, url: &str, topic: &MigratingTopic) -> Result<(), BrokerError>;

    /// Asks the broker to unload a bundle. `range` has the form `0xlow_0xhigh`.
    async fn unload_bundle(&self, url: &str, namespace: &NamespaceName, range: &str) -> Result<(), BrokerError>;

    /// Asks the broker to release a bundle of a namespace that is being deleted.
    async fn delete_bundle(&self, url: &str, namespace: &NamespaceName, range: &str) -> Result<(), BrokerError>;

    /// Succeeds if the broker answers at all.
    async fn ping(&self, _url: &str) -> Result<(), BrokerError> {
        Ok(())
    }

    /// Succeeds if the broker has stored a message.
    async fn check_health(&self, url: &str) -> Result<(), BrokerError> {
        Err(unsupported(url))
    }

    /// Asks the leader where the topic's bundle goes. `asked` is the id of the broker that has the client's lookup.
    async fn ask_leader(&self, url: &str, _topic: &TopicName, _asked: &str) -> Result<LeaderAnswer, BrokerError> {
        Err(unsupported(url))
    }

    /// Asks the owner of a bundle to move it to the broker with the id `to`.
    async fn move_bundle(
        &self,
        url: &str,
        _namespace: &NamespaceName,
        _range: &str,
        _to: &str,
    ) -> Result<(), BrokerError> {
        Err(unsupported(url))
    }

    /// Asks the owner of a bundle to split it, and with `unload` to release the parts.
    async fn split_bundle(
        &self,
        url: &str,
        _namespace: &NamespaceName,
        _range: &str,
        _algorithm: SplitAlgorithm,
        _unload: bool,
    ) -> Result<(), BrokerError> {
        Err(unsupported(url))
    }

    /// Asks the owner of a bundle to split it at these hashes, and to keep the parts.
    async fn split_bundle_at(
        &self,
        url: &str,
        _namespace: &NamespaceName,
        _range: &str,
        _cuts: &[u32],
    ) -> Result<(), BrokerError> {
        Err(unsupported(url))
    }
}

/// What the leader says about a bundle that had no owner.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaderAnswer {
    /// The bundle has an owner now.
    Owned,
    /// This broker should take it. It is named by its id, or by the `host:port` of its admin REST API.
    Chosen(String),
}

fn unsupported(url: &str) -> BrokerError {
    BrokerError::new(
        BrokerErrorKind::NotAllowed,
        format!("this client cannot send that request to the broker at {url}"),
    )
}

impl Broker {
    /// Sets how this broker's clients open their connections to other brokers. Only the first call has an effect.
    pub fn set_dial(&self, dial: client::Dial) {
        self.inner().peers.dial.get_or_init(|| dial);
    }

    /// Returns a new client for the broker that a lookup has found. It has this broker's permissions, so the caller
    /// must check the permissions of whoever it acts for.
    pub fn client_of_owner(&self, owner: &Lookup) -> Result<ScopedClient, BrokerError> {
        let peers = self.inner().peers.get().ok_or_else(|| not_ready("this broker is starting".to_owned()))?;
        let url = peer_url(&**peers, &owner.service_url, owner.service_url_tls.as_deref())?;
        let url = url.parse().map_err(|error: client::UrlError| {
            BrokerError::new(BrokerErrorKind::Unknown, format!("cannot reach a broker: {error}"))
        })?;
        Ok(self.inner().peers.new_client(url, peers.client_options()))
    }

    /// Returns what this broker knows about brokers that have stopped answering.
    pub fn peer_liveness(&self) -> PeerLiveness {
        self.inner().peers.liveness.clone()
    }

    /// See [`PeerClient::at_owner`](crate::peer_client::PeerClient::at_owner).
    pub(super) async fn at_owner<T: DeserializeOwned, F: Future<Output = Result<T, BrokerError>>>(
        &self,
        topic: &TopicName,
        here: impl Fn() -> F,
        request: impl Fn() -> ForwardedRequest,
    ) -> Result<T, BrokerError> {
        self.inner().peers.at_owner(topic, here, request).await
    }
}

/// Chooses the URL at which to contact another broker. A broker that is configured to use TLS never falls back to
/// plaintext.
pub fn peer_url<'a>(
    peers: &dyn PeerBrokers,
    plaintext_url: &'a str,
    tls_url: Option<&'a str>,
) -> Result<&'a str, BrokerError> {
    match (peers.client_options().tls, tls_url) {
        (None, _) => Ok(plaintext_url),
        (Some(_), Some(tls_url)) => Ok(tls_url),
        (Some(_), None) => {
            let message = format!(
                "the broker at {plaintext_url} has no address for TLS, and brokerClientTlsEnabled asks for one"
            );
            Err(BrokerError::new(BrokerErrorKind::ServiceNotReady, message))
        }
    }
}
