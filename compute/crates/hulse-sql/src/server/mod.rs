//! `hulse sql serve`: the PostgreSQL port. This module accepts connections and logs users in.
//!
//! The server has no rights of its own. Each connection gets a Pulsar client with the user's token, so the broker
//! decides what it may read. The statements of a connection run in a [`session_process`] of its own, which a
//! [`supervisor`] watches, and only while it has a [`turn`].
//!
//! `pgwire` encodes the responses, but its server is not used: that one accepts requests of 1 GB before the login,
//! panics on malformed ones, and keeps the whole result of a prepared statement in memory.

mod connection;
mod copy;
mod error;
pub(crate) mod fuzz;
mod memory;
mod parameters;
mod results;
pub mod session_process;
mod statements;
mod supervisor;
mod turn;
mod users;
mod variables;
mod wire;

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use cli_common::connection_args::Cluster;
use cli_common::sql::ServeArguments;
use client::RequestError;
use datafusion_postgres::pgwire::messages::PgWireBackendMessage as Response;
use datafusion_postgres::pgwire::messages::startup::{
    Authentication, BackendKeyData, NegotiateProtocolVersion, ParameterStatus, SecretKey,
};
use parking_lot::Mutex;
use pulsar_proto::NamespaceName;
use rand::RngExt as _;
use tls::{ClientAuth, Identity, ProtocolSettings, ServerSettings, ServerTls};
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::timeout;
use topic_tables::{ErrorKind, Limits, QueryError};
use tracing::{debug, info, warn};

use self::error::{Ended, Refusal};
use self::session_process::{Login, credentials};
use self::supervisor::Supervisor;
use self::users::{User, Users};
use self::wire::{Opening, Request, Wire};
use crate::Failure;

/// The time for the TLS handshake and the login.
const LOGIN_TIME: Duration = Duration::from_secs(30);
/// The number of connections beyond `--max-connections` that may be logging in or cancelling a query.
const SPARE_CONNECTIONS: usize = 256;
/// The user who is not asked for a token.
const ANONYMOUS: &str = "anonymous";

struct Server {
    limits: Limits,
    /// It has no credentials.
    cluster: Cluster,
    namespace: String,
    tls: Option<ServerTls>,
    users: Users,
    /// Set once the broker has refused an invalid token.
    needs_tokens: AtomicBool,
    /// What cancels the running query of each connection, by the connection's secret key.
    cancellations: Mutex<HashMap<[u8; 8], Arc<Notify>>>,
}

/// A connection's entry in [`Server::cancellations`].
struct Registration<'a> {
    server: &'a Server,
    key: [u8; 8],
}

pub async fn run(arguments: &ServeArguments, cluster: Cluster, limits: Limits, namespace: &str) -> Result<(), Failure> {
    let identity = arguments.tls_cert.clone().zip(arguments.tls_key.clone());
    let tls = identity.map(|(certificates, key)| server_tls(Identity { certificates, key })).transpose()?;
    if tls.is_none() && !arguments.bind.is_loopback() && !arguments.allow_plaintext {
        let way_out = "give --tls-cert and --tls-key, or --allow-plaintext";
        return Err(format!("tokens would travel unencrypted to {}: {way_out}", arguments.bind).into());
    }
    // An invalid namespace is reported now instead of at each login.
    NamespaceName::parse(namespace)?;
    let address = SocketAddr::new(arguments.bind, arguments.port);
    let listener = TcpListener::bind(address).await;
    let listener = listener.map_err(|error| format!("cannot listen on {address}: {error}; choose another --port"))?;
    let (mut interrupt, mut terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    info!(address = %listener.local_addr()?, tls = tls.is_some(), cluster = %cluster.url, "serving the PostgreSQL protocol");
    let server = Arc::new(Server {
        limits,
        cluster,
        namespace: namespace.to_owned(),
        tls,
        users: Users::new(arguments.max_connections.into(), arguments.max_running_queries.into()),
        needs_tokens: AtomicBool::new(false),
        cancellations: Mutex::default(),
    });
    // Queries change nothing, so the connections are simply dropped at the end.
    let mut connections = JoinSet::new();
    loop {
        let has_room = connections.len() < usize::from(arguments.max_connections) + SPARE_CONNECTIONS;
        // All branches are cancellation safe, and their order does not matter.
        tokio::select! {
            _ = interrupt.recv() => return Ok(()),
            _ = terminate.recv() => return Ok(()),
            Some(_) = connections.join_next() => {}
            accepted = listener.accept(), if has_room => match accepted {
                Ok((socket, peer)) => drop(connections.spawn(server.clone().serve(socket, peer))),
                Err(error) => {
                    warn!(%error, "cannot accept a connection");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            },
        }
    }
}

fn server_tls(identity: Identity) -> Result<ServerTls, tls::TlsError> {
    ServerTls::new(ServerSettings {
        identity,
        trusted: None,
        clients: ClientAuth::Optional,
        protocol_settings: ProtocolSettings::default(),
        refresh: Some(Duration::from_secs(60)),
        protocols: vec![b"postgresql".to_vec()],
    })
}

impl Server {
    async fn serve(self: Arc<Self>, socket: TcpStream, peer: SocketAddr) {
        let Ok(Ok((mut wire, opening, is_encrypted))) = timeout(LOGIN_TIME, self.negotiate(socket)).await else {
            return debug!(%peer, "the connection ended before its login");
        };
        if let Err(Ended::Refused(refusal)) = self.converse(&mut wire, opening, is_encrypted).await {
            info!(%peer, reason = refusal.message, "connection ended with an error");
            wire.refuse(&refusal).await;
        }
    }

    /// Answers requests for encryption. Returns the first other message, and whether the connection has TLS.
    async fn negotiate(&self, mut socket: TcpStream) -> io::Result<(Wire, Opening, bool)> {
        socket.set_nodelay(true)?;
        loop {
            // Nothing is read ahead, so no plaintext can pass for a message from inside TLS.
            match (wire::read_opening(&mut socket).await?, &self.tls) {
                (Opening::Tls, Some(tls)) => {
                    socket.write_all(b"S").await?;
                    let mut socket = tls.acceptor().accept(socket).await?;
                    let opening = wire::read_opening(&mut socket).await?;
                    return Ok((Wire::new(socket), opening, true));
                }
                (Opening::Tls | Opening::Gss, _) => socket.write_all(b"N").await?,
                (opening, _) => return Ok((Wire::new(socket), opening, false)),
            }
        }
    }

    async fn converse(&self, wire: &mut Wire, opening: Opening, is_encrypted: bool) -> Result<(), Ended> {
        let (minor_version, parameters) = match opening {
            Opening::Startup { minor_version, parameters } => (minor_version, parameters),
            Opening::Cancel(key) => {
                self.cancellations.lock().get(&key).inspect(|cancel| cancel.notify_waiters());
                return Ok(());
            }
            Opening::Tls | Opening::Gss | Opening::Unknown => {
                return Err(Refusal::protocol("expected a startup message of protocol version 3").into());
            }
        };
        if self.tls.is_some() && !is_encrypted {
            return Err(Refusal::new("28000", "this server requires TLS: connect with sslmode=verify-full").into());
        }
        let extensions: Vec<String> = parameters.keys().filter(|name| name.starts_with("_pq_.")).cloned().collect();
        if minor_version > 0 || !extensions.is_empty() {
            wire.queue(Response::NegotiateProtocolVersion(NegotiateProtocolVersion::new(3 << 16, extensions)))?;
        }
        let late = |_| Refusal::new("57014", "the login took too long");
        let (user, login) = timeout(LOGIN_TIME, self.log_in(wire, &parameters)).await.map_err(late)??;
        let share = self.users.share(user);
        let _permit = share.connection()?;
        let failed = |error| Refusal::new("53000", format!("cannot start a process for the connection: {error}"));
        let supervisor = Supervisor::start(&login).await.map_err(failed)?;
        let cancel = Arc::new(Notify::new());
        let registration = self.register(cancel.clone());
        let key = i64::from_be_bytes(registration.key);
        wire.queue(Response::Authentication(Authentication::Ok))?;
        for (name, value) in variables::REPORTED {
            wire.queue(Response::ParameterStatus(ParameterStatus::new((*name).to_owned(), (*value).to_owned())))?;
        }
        wire.queue(Response::BackendKeyData(BackendKeyData::new((key >> 32) as i32, SecretKey::I32(key as i32))))?;
        wire.flush().await?;
        supervisor.run(wire, &share, &cancel, self.limits).await
    }

    async fn log_in(&self, wire: &mut Wire, parameters: &HashMap<String, String>) -> Result<(User, Login), Ended> {
        let (name, mut token) = (parameters.get("user").cloned().unwrap_or_default(), None);
        if name != ANONYMOUS && self.needs_tokens().await? {
            wire.queue(Response::Authentication(Authentication::CleartextPassword))?;
            wire.flush().await?;
            let Request::Password(password) = wire.read(wire::MAX_LOGIN_BYTES).await? else {
                return Err(Refusal::protocol("expected a password").into());
            };
            if password.trim().is_empty() {
                return Err(Refusal::new("28P01", "give the user's password, or a token").into());
            }
            // The header of a JWT is a JSON object in Base64.
            let is_jwt = password.trim().starts_with("ey") && password.matches('.').count() == 2;
            token = Some(match password.strip_prefix("basic:") {
                Some(pair) => pair.to_owned(),
                None if is_jwt => password.clone(),
                None => format!("{name}:{password}"),
            });
        }
        let namespace = parameters.get("database").filter(|name| name.contains('/')).unwrap_or(&self.namespace);
        NamespaceName::parse(namespace).map_err(|error| Refusal::new("3D000", error.to_string()))?;
        self.authenticate(token.as_deref()).await?;
        let user = token.as_deref().map_or(User::Name(name), User::of_token);
        let time_zone = parameters.iter().find(|(name, _)| name.eq_ignore_ascii_case("timezone"));
        let time_zone = time_zone.map(|(_, zone)| zone.clone());
        let is_console = parameters.contains_key("hulse.console");
        Ok((user, Login { token, namespace: namespace.clone(), time_zone, is_console }))
    }

    /// Checks that the broker can be reached and accepts the token, or a client without one.
    async fn authenticate(&self, token: Option<&str>) -> Result<(), QueryError> {
        let mut cluster = self.cluster.clone();
        if let Some(token) = token {
            cluster.options.credentials = credentials(token);
        }
        let client = cluster.client();
        let outcome = client.connect().await;
        client.close().await;
        Ok(outcome.map_err(RequestError::from)?)
    }

    /// Finds out whether the broker checks tokens, so that nobody is asked for a password that would be ignored.
    async fn needs_tokens(&self) -> Result<bool, Refusal> {
        if self.needs_tokens.load(Ordering::Relaxed) {
            return Ok(true);
        }
        match self.authenticate(Some("none")).await {
            Ok(()) => Ok(false),
            Err(error) if error.kind == ErrorKind::Unauthenticated => {
                self.needs_tokens.store(true, Ordering::Relaxed);
                Ok(true)
            }
            Err(error) => Err(error.into()),
        }
    }

    #[expect(clippy::disallowed_methods, reason = "the key must be unpredictable")]
    fn register(&self, cancel: Arc<Notify>) -> Registration<'_> {
        // Clients take the first half for a process id, which is positive.
        let key = (rand::rng().random::<u64>() >> 1).to_be_bytes();
        self.cancellations.lock().insert(key, cancel);
        Registration { server: self, key }
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.server.cancellations.lock().remove(&self.key);
    }
}
