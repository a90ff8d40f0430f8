//! The Pulsar proxy: clients reach all brokers of a cluster through one address, over the binary protocol and over
//! HTTP.
//!
//! The proxy authenticates clients and passes their identity to the brokers, tracks which addresses are brokers, and
//! relays bytes between the two sides. It must not depend on topics, policies or permissions: the brokers authorize
//! clients.
//!
//! Read [`Proxy::start`] and `brokers` first. `frames`, `renewal`, `address` and `allowed` have unit tests;
//! `tests/e2e/test_proxy.py` tests the proxy with real clients and with real and scripted brokers.
//!
//! # Invariants
//!
//! - The proxy never connects to an address just because a client named it. It connects only to a `brokers::Broker`,
//!   which exists only for addresses that the operator, the metadata store or a broker has named.
//!
//! # Where to change what
//!
//! - Which brokers the proxy connects to: `brokers` and `allowed`.
//! - The binary-protocol handshake, and what brokers are told about a client: `binary`.
//! - Everything after the handshake, including lookups and credential refresh: `relay` and `renewal`.
//! - When a broker counts as frozen: `liveness`.
//! - HTTP requests and WebSockets: `web`.

mod address;
mod allowed;
mod binary;
mod brokers;
mod counters;
mod frames;
mod link;
mod liveness;
mod relay;
mod renewal;
mod web;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use authentication::{AuthenticationError, Authenticator, Identity};
use axum::http::HeaderMap;
use client::Credentials;
use connection_limit::ConnectionLimiter;
use futures_util::future::BoxFuture;
use http_server::{LongRequests, PeerInfo};
use metadata::MetadataStore;
use runtime::{TaskKind, Thread};
use tls::ClientTls;
use tokio::sync::{Semaphore, oneshot};
use tokio::task::{JoinHandle, JoinSet};

use crate::brokers::Brokers;
use crate::counters::{Connections, Counters};

pub use address::{BrokerAddress, Protocol};
pub use allowed::{Allowed, Hosts, Networks, PortRanges};
pub use connection_limit::Limits as ConnectionLimits;
pub use http_server::Listener;

/// The typed settings of a proxy.
pub struct Settings {
    /// The brokers that receive lookups. If empty, those in the metadata store are used.
    pub brokers: Vec<BrokerAddress>,
    /// The brokers that receive HTTP requests. If empty, those in the metadata store are used.
    pub web_brokers: Vec<BrokerAddress>,
    /// Restricts the brokers to which binary-protocol clients are connected.
    pub allowed: Allowed,
    /// The TLS client for connections to brokers. `None` means plaintext.
    pub tls: Option<ClientTls>,
    /// With `None`, the proxy does not authenticate and passes the clients' credentials through to the brokers
    /// unchanged.
    pub authentication: Option<Authentication>,
    /// The timeout for connecting to a broker. The same time is allowed again for the handshake.
    pub connect_timeout: Duration,
    /// Whether the connections to a broker that has stopped answering are closed.
    pub fast_failover: bool,
    /// The timeout for the start of a broker's HTTP response, and for each further chunk.
    pub http_timeout: Duration,
    /// The number of threads for binary-protocol connections. `None` means one per core.
    pub threads: Option<usize>,
    pub connections: ConnectionLimits,
    /// Whether a binary-protocol connection may name its client with the PROXY protocol.
    pub proxy_protocol: bool,
    pub web_limits: http_server::Limits,
    /// The maximum number of pending lookups of all clients together.
    pub max_lookups: usize,
    /// Whether WebSocket connections are forwarded to the brokers.
    pub web_sockets: bool,
    /// The file that must exist for `/status.html` to return OK. With `None`, it always does.
    pub status_file: Option<PathBuf>,
    /// Whether the proxy serves `/metrics`.
    pub has_metrics: bool,
    /// Adds the middleware that replaces a session of the web console by its token.
    pub resume_sessions: fn(axum::Router) -> axum::Router,
    /// Returns the operating system's metrics of this process, for `/metrics`.
    pub process_samples: fn() -> Vec<telemetry::Sample>,
}

/// The settings for authenticating clients to the proxy, and the proxy to the brokers.
pub struct Authentication {
    pub authenticator: Authenticator,
    pub authenticate_request: Box<RequestAuthenticator>,
    /// How long before its credentials expire a client is asked for new ones.
    pub renewal_time: Duration,
    /// The credentials that the proxy presents to brokers.
    pub own: Credentials,
    /// Whether the credentials of binary-protocol clients are forwarded to the brokers too.
    pub forwards_credentials: bool,
    /// Whether `/metrics` requires authentication.
    pub guards_metrics: bool,
}

/// Authenticates an HTTP request from its headers and client certificate, in the same way as a broker.
pub type RequestAuthenticator = dyn for<'a> Fn(&'a HeaderMap, Option<&'a PeerInfo>) -> BoxFuture<'a, Result<Identity, AuthenticationError>>
    + Send
    + Sync;

/// A running proxy.
pub struct Proxy {
    tasks: JoinSet<()>,
    /// The HTTP server and each of the threads stop when their sender is dropped.
    web: (oneshot::Sender<()>, JoinHandle<()>),
    threads: Vec<(oneshot::Sender<()>, Thread)>,
}

/// The state that all connections share.
struct Shared {
    settings: Settings,
    brokers: Brokers,
    limiter: ConnectionLimiter,
    /// Limits the pending lookups of all clients. A lookup takes one permit per KiB.
    lookups: Semaphore,
    long_requests: LongRequests,
    counters: Counters,
    /// The traffic statistics of each connection.
    connections: Connections,
}

/// How long HTTP requests in progress may delay shutdown.
const STOP_TIME: Duration = Duration::from_secs(10);

impl Proxy {
    /// Starts the proxy. `store` is the metadata store in which the brokers register. Call it within a runtime, which
    /// then accepts connections and serves HTTP.
    ///
    /// # Errors
    /// A thread could not be started.
    pub fn start(
        settings: Settings,
        store: Option<Arc<dyn MetadataStore>>,
        listeners: Vec<(Protocol, Listener)>,
    ) -> std::io::Result<Proxy> {
        let count = settings.threads.unwrap_or_else(runtime::cores);
        let (mut threads, mut runtimes) = (Vec::new(), Vec::new());
        for index in 0..count.max(1) {
            let (stop, stopped) = oneshot::channel::<()>();
            let (name, kind) = (format!("proxy-{index}"), TaskKind::Duty("proxy thread"));
            let thread = Thread::start_with_pool(&name, kind, 4, async || drop(stopped.await))?;
            runtimes.push(thread.handle().clone());
            threads.push((stop, thread));
        }
        let shared = Arc::new(Shared {
            brokers: Brokers::new(&settings, store),
            limiter: ConnectionLimiter::new(settings.connections),
            lookups: Semaphore::new(settings.max_lookups),
            long_requests: LongRequests::new(Some(&settings.web_limits)),
            counters: Counters::default(),
            connections: Connections::new(),
            settings,
        });
        let mut tasks = JoinSet::new();
        let following = Arc::clone(&shared);
        runtime::spawn_in(&mut tasks, TaskKind::Critical("list of brokers"), async move {
            following.brokers.poll_store().await
        });
        let mut web_ports = Vec::new();
        for (protocol, listener) in listeners {
            match protocol {
                Protocol::Binary => runtime::spawn_in(
                    &mut tasks,
                    TaskKind::Duty("accepting connections"),
                    binary::accept(listener, shared.clone(), runtimes.clone()),
                ),
                Protocol::Web => web_ports.push(listener),
            }
        }
        let (stop, stopped) = oneshot::channel();
        let stopped: BoxFuture<'static, ()> = Box::pin(async {
            let _ = stopped.await;
        });
        let web = runtime::spawn(
            TaskKind::Critical("HTTP server"),
            http_server::serve_router(web_ports, shared.settings.web_limits, web::router(shared), stopped),
        );
        Ok(Proxy { tasks, web: (stop, web), threads })
    }

    /// Stops the proxy. HTTP requests in progress are completed first. Other connections are closed, and their clients
    /// resend the messages that have no receipt.
    pub async fn stop(self) {
        let Proxy { mut tasks, web: (stop, mut web), threads } = self;
        drop(stop);
        if tokio::time::timeout(STOP_TIME, &mut web).await.is_err() {
            web.abort();
        }
        tasks.shutdown().await;
        for (stop, thread) in threads {
            drop(stop);
            thread.join();
        }
    }
}
