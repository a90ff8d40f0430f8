//! The caller's side: connecting, streams, and calls on connections that are kept for the next call.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use broker::BrokerErrorKind;
use broker::symptoms::{Attempt, Obstacle};
use bytes::Bytes;
use client::{Dial, DialedSocket};
use parking_lot::Mutex;
use runtime::net::TcpStream;
use runtime::{Cutoff, HashMap, random};
use tls::rustls::pki_types::ServerName;
use tokio::time::{Instant, timeout};

use crate::{Member, Owner, PULSAR, PeerError, PeerPort, Peers, Problem, Service, Socket, wire};

/// The time for a whole call, or for opening a stream.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// A callee closes a connection without calls after this time. The caller stops using it after half of it.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The time for connecting and for both handshakes.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The most unused connections to one service of one broker. Hundreds of calls can wait for one commit, and would
/// each need a handshake for the next.
const MAX_IDLE: usize = 1024;

/// The unused connections, the most recently used last.
#[derive(Default)]
pub(crate) struct IdleConnections(Mutex<HashMap<Callee, Vec<Idle>>>);

/// The addresses that refuse connections, each with the public key of its process and the time of the first refusal.
#[derive(Default)]
pub(crate) struct Refusals(Mutex<HashMap<String, (String, Instant)>>);

/// A service, and the public key of its broker. A broker that has restarted has another key.
type Callee = (&'static str, String);

struct Idle {
    socket: Box<dyn Socket>,
    since: Instant,
}

impl Peers {
    /// Sends a request to a service that answers calls, and returns the answer.
    pub async fn call(&self, service: &Service, owner: &Owner, request: &[u8]) -> Result<Bytes, PeerError> {
        let call = async { self.call_member(service, &self.member(owner).await?, request).await };
        in_time(service, owner.name(), Box::pin(call)).await
    }

    pub(crate) async fn call_member(
        &self,
        service: &Service,
        member: &Member,
        request: &[u8],
    ) -> Result<Bytes, Problem> {
        let callee = (service.name, member.record.public_key.clone());
        let mut socket = match self.0.idle.take(&callee) {
            Some(socket) => socket,
            None => self.connect(service, member, &[]).await?,
        };
        let answer = self.exchange(&mut *socket, request).await;
        match answer {
            Ok(_) | Err(Problem::Refused(_)) => self.0.idle.keep(callee, socket),
            // The others are probably broken too.
            Err(_) => drop(self.0.idle.0.lock().remove(&callee)),
        }
        answer
    }

    /// Returns since when the process at this address has refused all connections, if it has refused the last one.
    pub(crate) fn refusing_since(&self, address: &str) -> Option<Instant> {
        self.0.refusals.0.lock().get(address).map(|(_, since)| *since)
    }

    /// Opens a stream to a service. It returns when the service has accepted the `opening` request.
    pub async fn open(&self, service: &Service, owner: &Owner, opening: &[u8]) -> Result<Box<dyn Socket>, PeerError> {
        let open = async { self.connect(service, &self.member(owner).await?, opening).await };
        in_time(service, owner.name(), Box::pin(open)).await
    }

    /// Returns what connects this broker's own clients to the service [`PULSAR`]. They connect as any client does, with
    /// `brokerClientAuthenticationPlugin`, while one of the two brokers is not registered.
    pub fn dial(&self) -> Dial {
        let peers = self.clone();
        Arc::new(move |address: String| {
            let peers = peers.clone();
            Box::pin(async move {
                let socket = in_time(&PULSAR, &address, peers.open_at(&address)).await.map_err(io::Error::other)?;
                Ok(socket.map(|socket| Box::new(socket) as Box<dyn DialedSocket>))
            })
        })
    }

    async fn open_at(&self, address: &str) -> Result<Option<Box<dyn Socket>>, Problem> {
        if !self.0.registry.is_registered() {
            return Ok(None);
        }
        let is_there = |member: &Member| {
            member.offer(&PULSAR).is_some_and(|offer| offer.ports.iter().any(|port| port.address == address))
        };
        let Some(member) = self.0.registry.find(is_there).await? else { return Ok(None) };
        self.connect(&PULSAR, &member, &[]).await.map(Some)
    }

    async fn member(&self, owner: &Owner) -> Result<Member, Problem> {
        self.0.registry.find(|member| member.is(owner)).await?.ok_or(Problem::NotRegistered)
    }

    pub(crate) async fn connect(
        &self,
        service: &Service,
        member: &Member,
        opening: &[u8],
    ) -> Result<Box<dyn Socket>, Problem> {
        let cutoff =
            self.0.liveness.cutoff(&member.record.web_service_url, member.record.web_service_url_tls.as_deref());
        let attempt = Attempt::to_broker(&member.id);
        let connecting = pin!(self.connect_unless(&cutoff, service, member, opening));
        let result = self.0.symptoms.wait_for(|| [attempt], connecting).await;
        match &result {
            Err(problem @ (Problem::Connect { .. } | Problem::Io(_) | Problem::TimedOut(_))) => {
                let obstacle = Obstacle::Error { kind: BrokerErrorKind::ServiceNotReady, message: problem.to_string() };
                self.0.symptoms.failed(attempt, obstacle, runtime::clock::since_start());
            }
            // The other problems are answers.
            Ok(_) | Err(_) => self.0.symptoms.succeeded(attempt),
        }
        result
    }

    pub(crate) async fn connect_unless(
        &self,
        cutoff: &Cutoff,
        service: &Service,
        member: &Member,
        opening: &[u8],
    ) -> Result<Box<dyn Socket>, Problem> {
        let port = member.port(service, self.0.tls.is_some())?;
        let connect = async {
            let failed = |error| Problem::Connect { address: port.address.clone(), error };
            let opened = self.open_socket(port, cutoff).await;
            match opened.as_ref().map_err(io::Error::kind) {
                Ok(_) => _ = self.0.refusals.0.lock().remove(&port.address),
                Err(io::ErrorKind::ConnectionRefused) => self.note_refusal(member, port),
                Err(_) => {}
            }
            let mut socket = opened.map_err(failed)?;
            self.0.identity.introduce(&mut *socket, service, &member.public_key(), random::value()).await?;
            Ok::<_, Problem>(socket)
        };
        let mut socket = timeout(CONNECT_TIMEOUT, connect).await.map_err(|_| Problem::TimedOut(CONNECT_TIMEOUT))??;
        self.exchange(&mut *socket, opening).await?;
        Ok(socket)
    }

    fn note_refusal(&self, member: &Member, port: &PeerPort) {
        let members = self.outdated_members().unwrap_or_default();
        let mut refusals = self.0.refusals.0.lock();
        // This also forgets an earlier process at the same address.
        refusals.retain(|_, (key, _)| members.iter().any(|one| one.record.public_key == *key));
        refusals.entry(port.address.clone()).or_insert_with(|| (member.record.public_key.clone(), Instant::now()));
    }

    async fn open_socket(&self, port: &PeerPort, cutoff: &Cutoff) -> io::Result<Box<dyn Socket>> {
        let socket = cutoff.run(TcpStream::connect(&port.address)).await??;
        socket.set_nodelay(true)?;
        let socket = cutoff.guard(socket);
        let Some(tls) = self.0.tls.as_ref().filter(|_| port.tls) else { return Ok(Box::new(socket)) };
        let host = port.address.rsplit_once(':').map_or("", |(host, _)| host).trim_matches(['[', ']']);
        let host = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        Ok(Box::new(tls.connector().connect(host, socket).await?))
    }

    async fn exchange(&self, socket: &mut dyn Socket, request: &[u8]) -> Result<Bytes, Problem> {
        wire::write_frame(socket, &[], request).await?;
        wire::read_answer(socket, self.0.max_answer_bytes).await
    }
}

impl IdleConnections {
    fn take(&self, callee: &Callee) -> Option<Box<dyn Socket>> {
        let mut all = self.0.lock();
        all.retain(|_, idle| {
            idle.drain(..idle.iter().take_while(|idle| idle.since.elapsed() >= IDLE_TIMEOUT / 2).count());
            !idle.is_empty()
        });
        Some(all.get_mut(callee)?.pop()?.socket)
    }

    fn keep(&self, callee: Callee, socket: Box<dyn Socket>) {
        let mut all = self.0.lock();
        let idle = all.entry(callee).or_default();
        if idle.len() < MAX_IDLE {
            idle.push(Idle { socket, since: Instant::now() });
        }
    }
}

async fn in_time<T>(
    service: &Service,
    broker: &str,
    work: impl Future<Output = Result<T, Problem>>,
) -> Result<T, PeerError> {
    let done = timeout(CALL_TIMEOUT, work).await.unwrap_or(Err(Problem::TimedOut(CALL_TIMEOUT)));
    done.map_err(|problem| PeerError { service: service.name, broker: broker.to_owned(), problem })
}
