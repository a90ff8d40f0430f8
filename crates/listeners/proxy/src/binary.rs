//! The handshake of a binary-protocol connection: authenticates the client, chooses its broker, and connects to that
//! broker on the client's behalf.
//!
//! Each client connection has one broker connection: to the broker that the client names, or to any broker if the
//! connection is for lookups.

use std::io;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use authentication::{Identity, Origin, PresentedCredentials};
use bytes::Bytes;
use connection_limit::{ConnectionPermit, Evicted};
use http_server::Listener;
use pulsar_proto::proto::{CommandConnect, CommandError, ServerError};
use pulsar_proto::{Command, NO_REQUEST};
use runtime::TaskKind;
use runtime::net::DetachedStream;
use tls::ServerTls;
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::{Instrument as _, debug, info, info_span, warn};

use crate::brokers::ConnectError;
use crate::link::Link;
use crate::{BrokerAddress, Protocol, Shared, relay};

/// The timeout for the TLS handshake and `CONNECT` together, including authentication.
const HANDSHAKE_TIME: Duration = Duration::from_secs(30);

/// The delay after `accept` fails, usually because of too many open files. It gives other connections time to close.
const ACCEPT_RETRY: Duration = Duration::from_secs(1);

/// A client that the proxy has admitted.
#[derive(Clone)]
pub(crate) struct AdmittedClient {
    /// The client's `CONNECT` command, updated with its newest credentials.
    pub(crate) connect: CommandConnect,
    /// The client's identity. `None` if the proxy does not authenticate.
    pub(crate) identity: Option<Identity>,
    pub(crate) origin: Origin,
}

/// The error that is sent to a client instead of the response that it asked for.
pub(crate) struct Refusal {
    pub(crate) code: ServerError,
    pub(crate) message: String,
}

impl Refusal {
    /// Creates a `ServiceNotReady` error, after which clients retry.
    pub(crate) fn not_ready(message: impl Into<String>) -> Self {
        Self { code: ServerError::ServiceNotReady, message: message.into() }
    }
}

impl From<ConnectError> for Refusal {
    fn from(error: ConnectError) -> Self {
        Self::not_ready(error.to_string())
    }
}

/// Accepts connections and distributes them over the runtimes. Dropping this future closes them.
pub(crate) async fn accept(listener: Listener, shared: Arc<Shared>, runtimes: Vec<Handle>) {
    let mut connections = JoinSet::new();
    let mut turn = 0;
    let mut incoming = proxy_protocol::Acceptor::new(shared.settings.proxy_protocol, shared.settings.connections.idle);
    loop {
        let accepted = incoming.accept(&listener.socket).await.and_then(|(socket, peer)| Ok((socket.detach()?, peer)));
        while connections.try_join_next().is_some() {}
        let (socket, peer) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                warn!(%error, "cannot accept a connection");
                sleep(ACCEPT_RETRY).await;
                continue;
            }
        };
        let Ok(permit) = shared.limiter.acquire(peer.ip()) else {
            shared.counters.rejected.add(1);
            continue;
        };
        let (shared, tls) = (Arc::clone(&shared), listener.tls.clone());
        let serving = async move {
            shared.counters.opened.add(1);
            if let Err(error) = serve(socket, peer, tls, permit, &shared).await {
                debug!(%error, "the client connection failed");
            }
            shared.counters.closed.add(1);
        };
        // Assign two consecutive connections to each thread: a client opens one connection for lookups and then one
        // that carries all its load.
        turn = (turn + 1) % (2 * runtimes.len());
        let _thread = runtimes[turn / 2].enter();
        runtime::spawn_in(
            &mut connections,
            TaskKind::Connection("proxy connection"),
            serving.instrument(info_span!("connection", %peer)),
        );
    }
}

async fn serve(
    socket: DetachedStream,
    peer: std::net::SocketAddr,
    tls: Option<ServerTls>,
    (permit, evicted): (ConnectionPermit, Evicted),
    shared: &Shared,
) -> io::Result<()> {
    let handshake = Box::pin(async {
        let (client, admitted) =
            timeout(HANDSHAKE_TIME, receive(socket, Origin::new("Pulsar", peer), tls, shared)).await??;
        let connect_broker = async {
            let admitted = admitted?;
            Ok::<_, Refusal>((admitted.connect_to_broker(shared, admitted.target()?.as_ref()).await?, admitted))
        };
        io::Result::Ok((client, connect_broker.await))
    });
    // An evicted client has not been sent anything yet, so nothing is lost by dropping its handshake.
    let (mut client, connected) = runtime::select! {
        biased;
        () = evicted => return Ok(()),
        result = handshake => result?,
    };
    match connected {
        Ok(_) if !permit.mark_busy() => Ok(()),
        Ok(((broker, response), admitted)) => {
            let sent = shared.connections.begin(peer, admitted.connect.proxy_to_broker_url());
            timeout(HANDSHAKE_TIME, client.send(response)).await??;
            if let Err(reason) = relay::run(shared, admitted, client, broker, sent).await {
                info!(reason, "closed a client connection");
            }
            Ok(())
        }
        Err(Refusal { code, message }) => {
            info!(reason = message, "cannot connect a client to a broker");
            let error = CommandError { request_id: NO_REQUEST, error: code as i32, message };
            timeout(HANDSHAKE_TIME, client.send(error.into())).await?
        }
    }
}

async fn receive(
    socket: DetachedStream,
    origin: Origin,
    tls: Option<ServerTls>,
    shared: &Shared,
) -> io::Result<(Link, Result<AdmittedClient, Refusal>)> {
    let socket = socket.attach()?;
    socket.set_nodelay(true)?;
    let (mut client, certificate) = match tls {
        None => (Link::new(Box::new(socket)), None),
        Some(tls) => {
            let stream = tls.acceptor().accept(socket).await?;
            let certificate = tls.peer_certificate(stream.get_ref().1);
            (Link::new(Box::new(stream)), certificate)
        }
    };
    let Command::Connect(connect) = client.receive().await? else {
        return Err(io::Error::other("the client sent a command before CONNECT"));
    };
    Ok((client, AdmittedClient::admit(shared, *connect, certificate.as_deref(), origin).await))
}

impl AdmittedClient {
    async fn admit(
        shared: &Shared,
        connect: CommandConnect,
        certificate: Option<&[u8]>,
        origin: Origin,
    ) -> Result<AdmittedClient, Refusal> {
        let client = AdmittedClient { connect, identity: None, origin };
        let Some(authentication) = &shared.settings.authentication else { return Ok(client) };
        if !client.connect.original_principal().is_empty() {
            let message = "a client of a proxy must not set an original principal".to_owned();
            return Err(Refusal { code: ServerError::AuthorizationError, message });
        }
        let presented =
            PresentedCredentials { method: client.method(), data: client.connect.auth_data(), certificate, origin };
        match authentication.authenticator.authenticate(presented).await {
            Ok(identity) => Ok(AdmittedClient { identity: Some(identity), ..client }),
            Err(reason) => {
                info!(%reason, "authentication failed");
                Err(Refusal { code: ServerError::AuthenticationError, message: "Failed to authenticate".to_owned() })
            }
        }
    }

    pub(crate) fn expires(&self) -> Option<SystemTime> {
        self.identity.as_ref()?.expires
    }

    pub(crate) fn method(&self) -> &str {
        self.connect.auth_method_name.as_deref().unwrap_or("none")
    }

    /// Returns the broker that the client asked for, or `None` if any broker will do.
    fn target(&self) -> Result<Option<BrokerAddress>, Refusal> {
        match self.connect.proxy_to_broker_url() {
            "" => Ok(None),
            text => {
                BrokerAddress::parse(text).map(Some).ok_or_else(|| Refusal::not_ready("expected a broker as HOST:PORT"))
            }
        }
    }

    /// Connects to a broker on this client's behalf. Returns the connection and the broker's response to `CONNECT`.
    pub(crate) async fn connect_to_broker(
        &self,
        shared: &Shared,
        target: Option<&BrokerAddress>,
    ) -> Result<(Link, Command), Refusal> {
        let brokers = &shared.brokers;
        let (address, stream) = match target {
            Some(address) => (address.clone(), brokers.connect(&brokers.find(Protocol::Binary, address).await?).await?),
            None => brokers.connect_any(Protocol::Binary).await?,
        };
        let (mut broker, connect) = (Link::new(stream), self.connect_command(shared).await?);
        let answer = timeout(shared.settings.connect_timeout, async {
            broker.send(connect.into()).await?;
            broker.receive().await
        });
        let answer = answer.await.unwrap_or_else(|late| Err(late.into()));
        match &answer {
            Ok(Command::Connected(connected)) => brokers.note_kind(&address, connected.is_hulse()),
            // Only Pulsar has methods with several steps.
            Ok(Command::AuthChallenge(_)) => brokers.note_kind(&address, false),
            Ok(_) | Err(_) => {}
        }
        match answer {
            Ok(response @ Command::Connected(_)) => Ok((broker, response)),
            // Without proxy authentication, a multi-step authentication runs directly between client and broker.
            Ok(challenge @ Command::AuthChallenge(_)) if self.identity.is_none() => Ok((broker, challenge)),
            Ok(Command::Error(error)) => Err(Refusal {
                code: error.error(),
                message: format!("the broker rejected the connection: {}", error.message),
            }),
            Ok(_) => Err(Refusal::not_ready(format!("broker {address} sent an unexpected response to the handshake"))),
            Err(error) => Err(ConnectError::Unreachable(address, error).into()),
        }
    }

    async fn connect_command(&self, shared: &Shared) -> Result<CommandConnect, Refusal> {
        let (Some(authentication), Some(identity)) = (&shared.settings.authentication, &self.identity) else {
            return Ok(CommandConnect { proxy_to_broker_url: None, ..self.connect.clone() });
        };
        let own: Bytes = authentication.own.auth_data(None).await.map_err(|error| {
            warn!(%error, "cannot obtain the proxy's own credentials");
            Refusal::not_ready("the proxy cannot authenticate to the brokers")
        })?;
        let forwards = authentication.forwards_credentials;
        Ok(CommandConnect {
            client_version: self.connect.client_version.clone(),
            protocol_version: self.connect.protocol_version,
            feature_flags: self.connect.feature_flags,
            auth_method: None,
            auth_method_name: Some(authentication.own.method().to_owned()),
            auth_data: Some(own),
            original_principal: Some(identity.role.to_string()),
            original_auth_method: forwards.then(|| self.method().to_owned()),
            original_auth_data: forwards.then(|| String::from_utf8_lossy(self.connect.auth_data()).into_owned()),
            proxy_version: Some(concat!("hulse-", env!("CARGO_PKG_VERSION")).to_owned()),
            proxy_to_broker_url: None,
        })
    }
}
