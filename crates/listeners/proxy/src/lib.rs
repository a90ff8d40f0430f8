//! A proxy: clients reach all brokers of a cluster through one address, over the binary protocol and over HTTP.
//!
//! What lives here: who a client is and how brokers are told, which addresses are brokers, and carrying bytes between the two. What it
//! must never know: topics, policies, rights. Brokers decide what a client may do.
//!
//! Invariant: nothing is dialled because a client has named it. An address is dialled only as a `brokers::Broker`, and there is one
//! only for what the operator, the metadata store or a broker has named.
//!
//! Read first: [`Proxy::start`], `brokers`, then `binary` (the handshake), `relay` (what follows it) and `web`. Tests: beside the
//! cores (`frames`, `renewal`, `place`, `allowed`); with real clients and with real and scripted brokers in `tests/e2e/test_proxy.py`.

mod allowed;
mod binary;
mod brokers;
mod counters;
mod frames;
mod link;
mod place;
mod relay;
mod renewal;
mod web;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use authentication::{Authenticator, Identity, Refused};
use axum::http::HeaderMap;
use client::Credentials;
use connection_limit::Seats;
use futures_util::future::BoxFuture;
use metadata::MetadataStore;
use tls::ClientTls;
use tokio::sync::{Semaphore, oneshot};
use tokio::task::{JoinHandle, JoinSet};

use crate::brokers::Brokers;
use crate::counters::{Connections, Counters};

pub use allowed::{Allowed, Hosts, Networks, PortRanges};
pub use connection_limit::Limits as ConnectionLimits;
pub use http_server::Listener;
pub use place::{Door, Place};

/// The settings of this room, typed.
pub struct Settings {
    /// Who is asked for the owners of topics. Empty: those that are registered.
    pub brokers: Vec<Place>,
    /// The same for requests over HTTP.
    pub web_brokers: Vec<Place>,
    /// Narrows to which brokers clients of the binary protocol are connected.
    pub allowed: Allowed,
    /// `None`: brokers are reached in clear text.
    pub tls: Option<ClientTls>,
    /// `None`: the proxy is nobody, and brokers see the credentials of clients as if it were not there.
    pub authentication: Option<Authentication>,
    pub connect_timeout: Duration,
    /// For the beginning of an answer over HTTP, and for each piece of it.
    pub http_timeout: Duration,
    /// For connections of the binary protocol. `None`: one for each core.
    pub threads: Option<usize>,
    pub connections: ConnectionLimits,
    pub web_limits: http_server::Limits,
    /// That wait for an answer, of all clients together.
    pub max_lookups: usize,
    pub web_sockets: bool,
    /// `/status.html` answers OK only while this file exists; `None`: always.
    pub status_file: Option<PathBuf>,
    pub has_metrics: bool,
    pub process_samples: fn() -> Vec<Sample>,
}

/// Name, `gauge` or `counter`, and value.
pub type Sample = (&'static str, &'static str, f64);

/// How clients prove who they are, and the proxy does.
pub struct Authentication {
    pub authenticator: Authenticator,
    pub of_request: Box<RequestProof>,
    /// So long before its credentials end, a client is asked for new ones.
    pub renewal_time: Duration,
    /// What the proxy shows to brokers.
    pub own: Credentials,
    /// Brokers get the credentials of clients of the binary protocol, too.
    pub forwards_credentials: bool,
    pub guards_metrics: bool,
}

/// Who sends a request with these headers and this certificate: read as brokers read them.
pub type RequestProof =
    dyn for<'a> Fn(&'a HeaderMap, Option<&'a [u8]>) -> BoxFuture<'a, Result<Identity, Refused>> + Send + Sync;

/// A proxy that serves.
pub struct Proxy {
    tasks: JoinSet<()>,
    /// Each ends when its sender is dropped.
    web: (oneshot::Sender<()>, JoinHandle<()>),
    threads: Vec<(oneshot::Sender<()>, std::thread::JoinHandle<()>)>,
}

/// What all connections share.
struct Shared {
    settings: Settings,
    brokers: Brokers,
    seats: Seats,
    lookups: Semaphore,
    counters: Counters,
    connections: Connections,
}

/// How long requests over HTTP that are under way may hold up the end.
const STOP_TIME: Duration = Duration::from_secs(10);

impl Proxy {
    /// `store`: where the brokers register. To be called within a runtime, which accepts and serves HTTP.
    ///
    /// # Errors
    /// A thread could not be started.
    pub fn start(
        settings: Settings,
        store: Option<Arc<dyn MetadataStore>>,
        listeners: Vec<(Door, Listener)>,
    ) -> std::io::Result<Proxy> {
        let count = settings.threads.unwrap_or_else(|| std::thread::available_parallelism().map_or(1, usize::from));
        let (mut threads, mut runtimes) = (Vec::new(), Vec::new());
        for index in 0..count.max(1) {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().max_blocking_threads(4).build()?;
            runtimes.push(runtime.handle().clone());
            let (stop, stopped) = oneshot::channel::<()>();
            let thread = std::thread::Builder::new().name(format!("proxy-{index}")).spawn(move || {
                let _ = runtime.block_on(stopped);
                // A name that is being resolved is not waited for.
                runtime.shutdown_background();
            })?;
            threads.push((stop, thread));
        }
        let shared = Arc::new(Shared {
            brokers: Brokers::new(&settings, store),
            seats: Seats::new(settings.connections),
            lookups: Semaphore::new(settings.max_lookups),
            counters: Counters::default(),
            connections: Connections::new(),
            settings,
        });
        let mut tasks = JoinSet::new();
        let following = Arc::clone(&shared);
        tasks.spawn(boxed(async move { following.brokers.follow().await }));
        let mut web_ports = Vec::new();
        for (door, listener) in listeners {
            match door {
                Door::Binary => drop(tasks.spawn(boxed(binary::accept(listener, shared.clone(), runtimes.clone())))),
                Door::Web => web_ports.push(listener),
            }
        }
        let (stop, stopped) = oneshot::channel();
        let stopped = boxed(async {
            let _ = stopped.await;
        });
        let web = tokio::spawn(http_server::serve_router(
            web_ports,
            shared.settings.web_limits,
            web::router(shared),
            stopped,
        ));
        Ok(Proxy { tasks, web: (stop, web), threads })
    }

    /// Requests over HTTP are answered first. Other connections are cut: clients send again what has no receipt.
    pub async fn stop(self) {
        let Proxy { mut tasks, web: (stop, mut web), threads } = self;
        drop(stop);
        if tokio::time::timeout(STOP_TIME, &mut web).await.is_err() {
            web.abort();
        }
        tasks.shutdown().await;
        for (stop, thread) in threads {
            drop(stop);
            // A panic has been told where it happened.
            let _ = thread.join();
        }
    }
}

/// Tasks of one type share the runtime's code.
fn boxed(task: impl Future<Output = ()> + Send + 'static) -> BoxFuture<'static, ()> {
    Box::pin(task)
}
