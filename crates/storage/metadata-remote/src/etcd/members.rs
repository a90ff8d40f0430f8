//! The connections to the members of an etcd cluster, and the one member that gets all calls.

use std::time::Duration;

use hyper_util::rt::TokioIo;
use metadata::ConnectError;
use tls::{ClientSettings, ClientTls};
use tokio::sync::watch;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use super::config::Config;
use crate::ensemble;
use crate::security::connect_tls;

const CONNECT_WITHIN: Duration = Duration::from_secs(5);
/// Interval of HTTP/2 keep-alive pings. Servers disconnect clients that ping more often than every five seconds.
const PING_EVERY: Duration = Duration::from_secs(10);
const PONG_WITHIN: Duration = Duration::from_secs(5);

/// One channel to each member. A channel connects and reconnects when it is used.
pub(super) struct Members {
    endpoints: Vec<String>,
    channels: Vec<Channel>,
    /// The index of the member that gets the calls.
    current: watch::Sender<usize>,
}

impl Members {
    /// Each endpoint is `http://host:port` or `https://host:port`.
    pub(super) fn new(endpoints: &[String], config: &Config) -> Result<Members, ConnectError> {
        let channels = endpoints.iter().map(|endpoint| channel(endpoint, config)).collect::<Result<_, _>>()?;
        Ok(Members { endpoints: endpoints.to_vec(), channels, current: watch::Sender::new(0) })
    }

    pub(super) fn are_several(&self) -> bool {
        self.channels.len() > 1
    }

    pub(super) fn current(&self) -> Channel {
        self.channels[*self.current.borrow()].clone()
    }

    /// Runs `call`, and fails it with an unknown outcome if the current member is left first.
    pub(super) async fn until_left<T>(&self, call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
        let mut current = self.current.subscribe();
        // An answer that has arrived is better than an unknown outcome.
        runtime::select! {
            biased;
            answer = call => answer,
            _ = current.changed() => Err(Status::unavailable("the etcd member stopped answering")),
        }
    }

    /// Leaves the current member if it fails the probe `answers` while another one passes it.
    pub(super) async fn check<F: Future<Output = bool>>(&self, answers: impl Fn(Channel) -> F) {
        let current = *self.current.borrow();
        let answers = |index: usize| answers(self.channels[index].clone());
        if let Some(next) = ensemble::replacement(current, self.channels.len(), answers).await {
            let (from, to) = (&self.endpoints[current], &self.endpoints[next]);
            tracing::info!(from, to, "a metadata server does not answer; using another one");
            self.current.send_replace(next);
        }
    }
}

fn channel(endpoint: &str, config: &Config) -> Result<Channel, ConnectError> {
    let Some(server) = endpoint.strip_prefix("https://") else {
        if config.wants_tls {
            return Err(ConnectError::Unprotected("`useTls: true` needs addresses with https://"));
        }
        let endpoint = Endpoint::from_shared(endpoint.to_owned());
        let endpoint = endpoint.map_err(|error| ConnectError::Refused { reason: error.to_string() })?;
        return Ok(with_connection_settings(endpoint).connect_lazy());
    };
    // gRPC runs only over HTTP/2.
    let tls = ClientTls::new(ClientSettings { protocols: vec![b"h2".to_vec()], ..config.tls.clone() })?;
    let target = (tls, server.to_owned(), config.authority.clone());
    let connector = tower::service_fn(move |_| {
        let (tls, server, authority) = target.clone();
        async move { connect_tls(&tls, &server, authority.as_deref()).await.map(TokioIo::new) }
    });
    // The URI is a placeholder, because the connector knows the server.
    Ok(with_connection_settings(Endpoint::from_static("http://etcd")).connect_with_connector_lazy(connector))
}

fn with_connection_settings(endpoint: Endpoint) -> Endpoint {
    endpoint
        .connect_timeout(CONNECT_WITHIN)
        .http2_keep_alive_interval(PING_EVERY)
        .keep_alive_timeout(PONG_WITHIN)
        .tcp_nodelay(true)
}
