//! Serves the other brokers of a cluster. They connect to ports that clients use too, and do not count towards the
//! limits of those ports.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use broker::api::BrokerError;
use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use parking_lot::Mutex;
use peers::{Accepted, CALL_TIMEOUT, HEARTBEATS, IDLE_TIMEOUT, Offer, Peers, Problem, Service};
use runtime::TaskKind;
use rustc_hash::FxHashMap;
use tokio::runtime::Handle;
use tokio::time::timeout;
use tracing::{debug, info};

use crate::admission::AdmissionPermit;
use crate::framing::{FrameTooLarge, Framing};
use crate::listener::Listener;
use crate::shared::Network;
use crate::stream::Stream;
use crate::transport::{Intake, Transport};

/// A connection that is silent for this long is taken for a client's. A broker sends at once.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(2);

/// For how long a refusal may take to reach the other broker.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// A stream that an authenticated broker asks for.
pub struct Opening<F: Framing> {
    /// What the broker has passed to [`Peers::open`].
    pub request: Bytes,
    transport: Transport<F>,
}

/// The services that this broker runs for the others.
pub(crate) struct Brokers {
    pub(crate) peers: Peers,
    services: Mutex<FxHashMap<&'static str, Handler>>,
    heartbeat_thread: Handle,
}

/// Takes the opening request, the connection, its remote address and its shard.
type Handler = Arc<dyn Fn(Bytes, Stream, SocketAddr, usize) -> LocalBoxFuture<'static, ()> + Send + Sync>;

impl Listener {
    /// Offers a service of streams to the other brokers. `serve` runs on a shard's thread. Returns `None` on a
    /// standalone.
    pub fn serve_streams<F: Framing, S: Future<Output = ()> + 'static>(
        network: &Network,
        service: &Service,
        offer: Offer,
        serve: impl Fn(Opening<F>) -> S + Send + Sync + 'static,
    ) -> Option<Listener> {
        let brokers = network.brokers()?;
        let mut listener = Listener::without_ports(network);
        listener.service = Some(service.name);
        let state = Arc::clone(&listener.state);
        let handler: Handler = Arc::new(move |request, stream, remote, shard| {
            let mut transport = Transport::new(Arc::clone(&state), stream, remote, None, shard);
            transport.mark_established();
            Box::pin(serve(Opening { request, transport }))
        });
        brokers.services.lock().insert(service.name, handler);
        brokers.peers.offer(service, offer);
        Some(listener)
    }

    /// Like [`Self::serve_streams`], for a service that answers [`Peers::call`]. A request is at most as large as
    /// [`Network::largest_frame`], and its future is dropped after [`CALL_TIMEOUT`].
    pub fn serve_calls<A: Future<Output = Result<Bytes, BrokerError>> + 'static>(
        network: &Network,
        service: &Service,
        offer: Offer,
        answer: impl Fn(Bytes) -> A + Clone + Send + Sync + 'static,
    ) -> Option<Listener> {
        Listener::serve_streams(network, service, offer, move |opening| answer_calls(opening, answer.clone()))
    }
}

impl<F: Framing> Opening<F> {
    /// Tells the other broker that the stream is open.
    pub async fn accept(mut self) -> Transport<F> {
        write_answer(&mut self.transport, Ok(Bytes::new()));
        // The next read or write reports a failure too.
        let _ = poll_fn(|cx| Poll::Ready(self.transport.poll_write(cx))).await;
        self.transport
    }

    pub async fn refuse(mut self, why: String) {
        write_answer(&mut self.transport, Err(why.into()));
        self.transport.close_gracefully(CLOSE_TIMEOUT).await;
    }
}

impl Brokers {
    /// Heartbeats are sent from the calling thread, so that they wait for no request on a shard.
    pub(crate) fn new(peers: Peers) -> Brokers {
        peers.offer(&HEARTBEATS, Offer::default());
        Brokers { peers, services: Mutex::default(), heartbeat_thread: Handle::current() }
    }

    pub(crate) fn end_service(&self, name: &str) {
        let handler = self.services.lock().remove(name);
        drop(handler);
    }

    /// Authenticates a connection that claims to be a broker's, and passes it to its service. Until then it can be
    /// evicted through `half_open`.
    pub(crate) async fn serve(
        &self,
        mut stream: Stream,
        remote: SocketAddr,
        mut half_open: AdmissionPermit,
        shard: usize,
    ) {
        // Nothing is lost by dropping an unfinished handshake.
        let accepted = runtime::select! {
            biased;
            () = poll_fn(|cx| half_open.poll_evicted(cx)) => return debug!(%remote, "connection closed: evicted during the handshake of a broker"),
            accepted = self.peers.accept(&mut stream) => accepted,
        };
        drop(half_open);
        let Accepted { service, opening } = match accepted {
            Ok(accepted) => accepted,
            Err(Problem::Io(error)) => {
                return debug!(%remote, %error, "connection lost during the handshake of a broker");
            }
            Err(reason) => {
                return info!(peer = %remote, %reason, "connection refused: it is not from a broker that can be served");
            }
        };
        if service == HEARTBEATS.name {
            let peers = self.peers.clone();
            // The task ends with its connection, which the watcher opens again after an error.
            runtime::spawn_on(&self.heartbeat_thread, TaskKind::Connection("heartbeats"), async move {
                if stream.register_with_current_runtime().is_ok() {
                    let _ = peers.send_heartbeats(&mut stream).await;
                }
            });
            return;
        }
        let handler = self.services.lock().get(&*service).cloned();
        if let Some(serving) = handler.map(|handler| handler(opening, stream, remote, shard)) {
            serving.await;
        }
    }
}

/// Returns whether a new connection claims to be a broker's. It takes nothing from the stream.
pub(crate) async fn is_from_broker(stream: &mut Stream) -> bool {
    timeout(FIRST_BYTE_TIMEOUT, poll_fn(|cx| stream.poll_first_byte(cx))).await == Ok(Some(peers::FIRST_BYTE))
}

async fn answer_calls<A: Future<Output = Result<Bytes, BrokerError>>>(
    opening: Opening<crate::SizePrefixed>,
    answer: impl Fn(Bytes) -> A,
) {
    let mut transport = opening.accept().await;
    // The caller sends its next request only when it has read the answer, so the output is bounded.
    while let Ok(Some(frame)) = timeout(IDLE_TIMEOUT, next_call(&mut transport)).await {
        let frame = match frame {
            Ok(frame) => frame,
            Err(too_large) => {
                write_answer(&mut transport, Err(too_large.to_string().into()));
                return transport.close_gracefully(CLOSE_TIMEOUT).await;
            }
        };
        let _memory = transport.account().lease(frame.len());
        transport.update_budget();
        let Ok(answered) = timeout(CALL_TIMEOUT, answer(frame.slice(size_of::<u32>()..))).await else { return };
        write_answer(&mut transport, answered.map_err(|error| error.message.into()));
    }
}

/// Returns `None` when the connection has ended.
async fn next_call(transport: &mut Transport) -> Option<Result<Bytes, FrameTooLarge>> {
    loop {
        if let Some(frame) = transport.next_frame(usize::MAX).transpose() {
            return Some(frame);
        }
        transport.io(Intake::Requests).await.ok()?;
    }
}

fn write_answer<F: Framing>(transport: &mut Transport<F>, answer: Result<Bytes, Bytes>) {
    let header = peers::answer_header(answer.as_ref().map(Bytes::len).map_err(Bytes::len));
    transport.encode(|out| out.extend_from_slice(&header));
    transport.payload(answer.unwrap_or_else(|why| why));
}
