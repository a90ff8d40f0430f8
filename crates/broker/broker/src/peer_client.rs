//! The broker's client for the admin REST API and the binary protocol of other brokers.

use std::ops::Deref;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use broker_types::{BrokerError, BrokerErrorKind, WebAddress};
use pulsar_proto::TopicName;
use runtime::{Backoff, TaskKind};
use serde::de::DeserializeOwned;
use tenancy::NamespaceEphemeralData;
use tokio::time::Instant;

use crate::liveness::PeerLiveness;
use crate::owners::not_ready;
use crate::peer_brokers::{ForwardedRequest, PeerBrokers, peer_url};

/// Timeout for a request that a client from [`PeerClient::client_of`] sends.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(10);

/// For how long a step of an admin operation is repeated. That covers a handover and a fast failover.
const MOVE_TIMEOUT: Duration = Duration::from_secs(8);

/// Reaches other brokers, from the moment at which the server has provided the means.
#[derive(Default)]
pub(crate) struct PeerClient {
    rest: OnceLock<Arc<dyn PeerBrokers>>,
    pub(crate) dial: OnceLock<client::Dial>,
    pub(crate) liveness: PeerLiveness,
    is_stopping: AtomicBool,
}

/// A client that closes its connections when it is dropped. A plain one keeps them open.
pub struct ScopedClient(client::Client);

impl Deref for ScopedClient {
    type Target = client::Client;

    fn deref(&self) -> &client::Client {
        &self.0
    }
}

impl Drop for ScopedClient {
    fn drop(&mut self) {
        // Without a runtime, the tasks of the connections have ended too.
        if let Ok(thread) = tokio::runtime::Handle::try_current() {
            let client = self.0.clone();
            runtime::spawn_on(&thread, TaskKind::Connection("closing a client of another broker"), async move {
                client.close().await
            });
        }
    }
}

impl crate::Broker {
    /// Repeats a step that may safely run twice while its bundle is between two owners, for up to 8 seconds.
    pub async fn retry_while_moving<T, F: Future<Output = Result<T, BrokerError>>>(
        &self,
        step: impl Fn() -> F,
    ) -> Result<T, BrokerError> {
        self.inner().peers.retry_while_moving(step).await
    }
}

impl PeerClient {
    /// If this is called twice, the first client is kept: both reach the same brokers.
    pub(crate) fn set(&self, peers: Arc<dyn PeerBrokers>) {
        let _ = self.rest.set(peers);
    }

    /// Returns `None` while the broker is starting.
    pub(crate) fn get(&self) -> Option<&Arc<dyn PeerBrokers>> {
        self.rest.get()
    }

    /// Returns the client for other brokers, and the URL at which it reaches this one.
    pub(crate) fn reach<'a>(&self, broker: &'a WebAddress) -> Result<(&dyn PeerBrokers, &'a str), BrokerError> {
        let peers = &**self.get().ok_or_else(|| not_ready("this broker is starting".to_owned()))?;
        Ok((peers, peer_url(peers, &broker.url, broker.url_tls.as_deref())?))
    }

    /// Creates a client for topics that another broker serves.
    pub(crate) fn client_of(&self, owner: &NamespaceEphemeralData) -> Result<ScopedClient, BrokerError> {
        let peers = self.get();
        let url = match peers {
            Some(peers) => peer_url(&**peers, &owner.native_url, owner.native_url_tls.as_deref())?,
            None => &owner.native_url,
        };
        let url = url.parse().map_err(|error: client::UrlError| {
            BrokerError::new(BrokerErrorKind::Unknown, format!("cannot reach a broker: {error}"))
        })?;
        let ours = peers.map(|peer_brokers| peer_brokers.client_options()).unwrap_or_default();
        Ok(self.new_client(url, client::ClientOptions { operation_timeout: OPERATION_TIMEOUT, ..ours }))
    }

    pub(crate) fn new_client(&self, url: client::ServiceUrl, options: client::ClientOptions) -> ScopedClient {
        ScopedClient(match self.dial.get() {
            Some(dial) => client::Client::dialing(url, options, Arc::clone(dial)),
            None => client::Client::new(url, options),
        })
    }

    /// Fails a call to another broker as soon as that broker is taken for dead.
    pub(crate) async fn unless_gone<T>(
        &self,
        broker: &WebAddress,
        call: impl Future<Output = Result<T, BrokerError>>,
    ) -> Result<T, BrokerError> {
        let cutoff = self.liveness.cutoff(&broker.url, broker.url_tls.as_deref());
        cutoff
            .run(call)
            .await
            .map_err(|error| not_ready(format!("cannot call the broker at {}: {error}", broker.url)))?
    }

    /// Performs an operation at the topic's owner, also if that changes meanwhile: with `here` if
    /// it is this broker, and otherwise by forwarding `request`.
    pub(crate) async fn at_owner<T: DeserializeOwned, F: Future<Output = Result<T, BrokerError>>>(
        &self,
        topic: &TopicName,
        here: impl Fn() -> F,
        request: impl Fn() -> ForwardedRequest,
    ) -> Result<T, BrokerError> {
        self.retry_while_moving(|| async { self.or_forward(topic, here().await, &request).await }).await
    }

    /// Returns `here`, unless it is an error which says that another broker owns the topic. In that case, forwards the
    /// request and returns that broker's result.
    async fn or_forward<T: DeserializeOwned>(
        &self,
        topic: &TopicName,
        here: Result<T, BrokerError>,
        request: impl FnOnce() -> ForwardedRequest,
    ) -> Result<T, BrokerError> {
        let (Err(BrokerError { redirect_to: Some(there), .. }), Some(peers)) = (&here, self.get()) else {
            return here;
        };
        let url = peer_url(&**peers, &there.url, there.url_tls.as_deref())?;
        let (request, cutoff) = (request(), self.liveness.cutoff(&there.url, there.url_tls.as_deref()));
        let silent = || format!("the broker at {url} does not answer");
        if cutoff.is_set() {
            return Err(not_ready(silent()));
        }
        let answer = cutoff.run(peers.send(url, topic, &request)).await.map_err(|_| request.unanswered(silent()))??;
        serde_json::from_value(answer).map_err(|error| {
            let message = format!("cannot parse the response of the broker at {url} about {topic}: {error}");
            BrokerError::new(BrokerErrorKind::Unknown, message)
        })
    }

    /// Ends the repetition of steps, because this broker is stopping.
    pub(crate) fn stop_retrying(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
    }

    /// Repeats one step of an admin operation while its bundle is between two owners. A redirect is left to the caller.
    pub(crate) async fn retry_while_moving<T, F: Future<Output = Result<T, BrokerError>>>(
        &self,
        step: impl Fn() -> F,
    ) -> Result<T, BrokerError> {
        let (began, mut backoff) = (Instant::now(), Backoff::from_millis(10, 500));
        loop {
            match Box::pin(step()).await {
                Err(BrokerError { kind: BrokerErrorKind::ServiceNotReady, redirect_to: None, .. })
                    if began.elapsed() < MOVE_TIMEOUT && !self.is_stopping.load(Ordering::Relaxed) => {}
                outcome => return outcome,
            }
            backoff.wait().await;
        }
    }
}
