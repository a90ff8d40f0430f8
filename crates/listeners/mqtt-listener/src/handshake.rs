//! A new connection, until it is passed to its session: CONNECT, authentication, and the way to the session's broker.

use std::net::SocketAddr;
use std::sync::Arc;
use std::thread::{self, ThreadId};
use std::time::Duration;

use authentication::Validity;
use broker::api::BrokerError;
use bytes::{Bytes, BytesMut};
use gateway::{Credentials, Principal};
use mqtt_proto::{ConnAck, Connect, Id, Packet, Properties, Reason, Version, Violation};
use network::{Closed, Framing, Intake, Opening, Transport};
use peers::Socket;
use prost::Message as _;
use runtime::random;
use tracing::{debug, info};

use crate::calls::{self, Relay};
use crate::connection::authorize_reply;
use crate::listener::Shared;
use crate::mapping::has_stated_format;
use crate::names::{MAX_NAME_BYTES, is_reserved};
use crate::partition::Partition;
use crate::pump::{Plain, pump};
use crate::records::SessionKey;
use crate::refusal::reason_of;
use crate::session::{Newcomer, Session};

/// A connection must send its first packet within this time.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The largest packet of a client that is not authenticated yet. It has room for a will or a token of 64 KiB.
const MAX_CONNECT_BYTES: usize = 80 << 10;

/// For how long a client waits while the partition of its session has no owner.
pub(crate) const OWNER_PATIENCE: Duration = Duration::from_secs(20);

/// For how long a last packet may take to reach the client.
pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The number of ids that are tried to find one whose session this broker runs.
const ID_ATTEMPTS: usize = 64;

/// MQTT's framing.
pub(crate) struct Packets;

/// An authenticated client on the broker of its session.
pub(crate) struct Arrival {
    pub(crate) transport: Transport<Packets>,
    /// The thread with which the socket is registered.
    thread: ThreadId,
    pub(crate) key: SessionKey,
    pub(crate) principal: Principal,
    pub(crate) connect: Connect,
    /// The encoded `connect`.
    pub(crate) packet: Bytes,
    pub(crate) is_id_assigned: bool,
}

/// Where a session runs.
enum Home {
    Here(Arc<Partition>),
    Elsewhere(Box<dyn Socket>),
}

impl Arrival {
    fn new(transport: Transport<Packets>, client: &Relay) -> Option<Box<Arrival>> {
        // The will is kept for long, and must not be a slice of a read buffer.
        let (Ok(connect), Ok(address)) = (connect_of(Bytes::copy_from_slice(&client.connect)), client.address.parse())
        else {
            info!(peer = %transport.remote(), "MQTT connection closed: another broker has relayed an invalid client");
            return None;
        };
        let principal = Principal::new(client.role.as_deref().map(Arc::from), client.expires_at_ms, address)
            .with_user(client.user_path.clone().zip(client.user_incarnation));
        let key = SessionKey { role: principal.role.clone(), client_id: connect.client_id.as_str().into() };
        let (thread, is_id_assigned) = (thread::current().id(), client.is_id_assigned);
        Some(Box::new(Arrival {
            transport,
            thread,
            key,
            principal,
            connect,
            packet: client.connect.clone(),
            is_id_assigned,
        }))
    }

    /// Registers the socket with the current thread.
    pub(crate) fn settle(&mut self) {
        if self.thread != thread::current().id() {
            self.thread = thread::current().id();
            self.transport.arrive();
        }
    }
}

impl Framing for Packets {
    const TINY_BLOCK: usize = 512;

    #[inline]
    fn frame_len(received: &[u8]) -> Option<usize> {
        mqtt_proto::packet_len(received)
    }
}

/// Serves a new connection of a client.
pub(crate) async fn accept(shared: Arc<Shared>, mut transport: Transport<Packets>, certificate: Option<Vec<u8>>) {
    let peer = transport.remote();
    transport.limit_login(Some(CONNECT_TIMEOUT));
    let first = match first_packet(&mut transport).await {
        Ok(Some(first)) => first,
        Ok(None) => return debug!(%peer, "MQTT connection closed before its CONNECT"),
        Err(why) => return info!(%peer, why, "MQTT connection closed"),
    };
    // The client has done its part, and a fleet's passwords may wait long for their checks.
    transport.limit_login(None);
    let version = match mqtt_proto::connect_version(&first) {
        Ok(version) => version,
        Err(violation) if violation.reason == Reason::UNSUPPORTED_VERSION => {
            return refuse(transport, Version::V311, violation).await;
        }
        Err(violation) => return info!(%peer, why = violation.why, "MQTT connection closed"),
    };
    let login = match transport.unless_closed(Box::pin(log_in(&shared, first, certificate, peer))).await {
        Ok(login) => login,
        Err(reason) => return debug!(%peer, %reason, "MQTT connection closed during its login"),
    };
    match login {
        Ok((client, key, keep_alive_s, validity)) => {
            transport.close_on_revocation(&validity);
            Box::pin(go_home(&shared, transport, version, client, key, keep_alive_s)).await
        }
        Err(violation) => refuse(transport, version, violation).await,
    }
}

/// Answers a CONNECT with a failure, and closes the connection.
pub(crate) async fn refuse(mut transport: Transport<Packets>, version: Version, Violation { reason, why }: Violation) {
    // A failed authentication has been logged with its cause.
    if reason != Reason::BAD_CREDENTIALS {
        info!(peer = %transport.remote(), why, "MQTT connection refused");
    }
    // Earlier versions have no code for a packet that breaks the rules.
    if version == Version::V5
        || ![Reason::MALFORMED_PACKET, Reason::PROTOCOL_ERROR, Reason::INVALID_TOPIC].contains(&reason)
    {
        transport.encode(|out| Packet::ConnAck(ConnAck { reason, ..ConnAck::default() }).encode(version, out));
        Box::pin(transport.close_gracefully(CLOSE_TIMEOUT)).await;
    }
}

/// Checks the credentials of a CONNECT or an AUTH.
pub(crate) async fn authenticate(
    shared: &Shared,
    properties: &Properties,
    credentials: Credentials<'_>,
    peer: SocketAddr,
) -> Result<Principal, Violation> {
    let settings = &shared.settings;
    let password;
    let mut credentials = credentials;
    if let Some(method) = properties.text(Id::AuthenticationMethod) {
        if !["token", "basic"].contains(&method) {
            let why = "the authentication method is neither `token` nor `basic`";
            return Err(Violation { reason: Reason::BAD_AUTHENTICATION_METHOD, why });
        }
        let data = properties.binary(Id::AuthenticationData).map_or(&[][..], |data| data);
        password = [method.as_bytes(), b":", data].concat();
        credentials = Credentials { password: Some(&password), ..credentials };
    }
    if settings.authenticator.is_some() && credentials.method().is_some_and(|used| !settings.methods.contains(&used)) {
        let why = "mqttAuthenticationMethods does not have the method of the credentials";
        return Err(Violation { reason: Reason::NOT_AUTHORIZED, why });
    }
    let principal = gateway::authenticate("MQTT", settings.authenticator.as_ref(), credentials, peer).await;
    principal.map_err(|_| Violation { reason: Reason::BAD_CREDENTIALS, why: "authentication failed" })
}

/// Returns `None` if the connection ends before it has sent anything.
async fn first_packet(transport: &mut Transport<Packets>) -> Result<Option<Bytes>, &'static str> {
    loop {
        if transport.input().first().is_some_and(|first| *first != 0x10) {
            return Err("the first packet is not a CONNECT");
        }
        if let Some(packet) =
            transport.next_frame(MAX_CONNECT_BYTES).map_err(|_| "the CONNECT is larger than 80 KiB")?
        {
            return Ok(Some(packet));
        }
        match transport.io(Intake::Requests).await {
            Ok(()) => {}
            Err(Closed::LoginTimeout) => return Err("no CONNECT within 10 s"),
            Err(_) if transport.input().is_empty() => return Ok(None),
            Err(_) => return Err("it ended within its CONNECT"),
        }
    }
}

/// Authenticates a client and checks its will. Returns it with its session, its keep-alive and its validity.
async fn log_in(
    shared: &Shared,
    packet: Bytes,
    certificate: Option<Vec<u8>>,
    peer: SocketAddr,
) -> Result<(Relay, SessionKey, u16, Validity), Violation> {
    let mut connect = connect_of(packet)?;
    let (user, password) = (connect.user.take(), connect.password.take());
    let credentials =
        Credentials { user: user.as_deref(), password: password.as_deref(), certificate: certificate.as_deref() };
    let principal = authenticate(shared, &connect.properties, credentials, peer).await?;
    shared.broker.roles().until_home_is_known(principal.roles()).await;
    connect.properties.0.retain(|(id, _)| *id != Id::AuthenticationData);

    let is_id_assigned = connect.client_id.is_empty();
    let key_of = |client_id: &str| SessionKey { role: principal.role.clone(), client_id: client_id.into() };
    if connect.client_id.len() > MAX_NAME_BYTES {
        return Err(Violation { reason: Reason::INVALID_CLIENT_ID, why: "the client id is longer than 256 bytes" });
    } else if is_id_assigned && !connect.is_clean && connect.version != Version::V5 {
        return Err(Violation { reason: Reason::INVALID_CLIENT_ID, why: "a persistent session needs a client id" });
    }
    for _ in (0..ID_ATTEMPTS).take_while(|_| is_id_assigned) {
        connect.client_id = format!("auto-{:032x}", random::value::<u128>());
        if shared.partitions.of_session(&key_of(&connect.client_id)).here().is_some() {
            break;
        }
    }
    if let Some(will) = &mut connect.will {
        if !has_stated_format(&will.properties, &will.payload) {
            return Err(Violation {
                reason: Reason::INVALID_PAYLOAD_FORMAT,
                why: "the payload of the will is not UTF-8",
            });
        }
        if is_reserved(&will.topic) {
            return Err(Violation { reason: Reason::NOT_AUTHORIZED, why: "no client may publish below $SYS" });
        }
        let rights = shared.rights_of(&key_of(&connect.client_id));
        let scope = &shared.scope_of(&principal.caller);
        // The will is published without its client, whose home may have changed by then.
        will.topic = scope.name_in(&shared.settings.scope, &will.topic).into_owned();
        let may_reply = will.properties.text(Id::ResponseTopic).is_none_or(|reply| rights.may_use(reply, scope));
        if !rights.may_write(&will.topic, scope) || !may_reply {
            crate::refusal::audit_acl_refusal(&principal.caller, "write", &will.topic);
            return Err(Violation { reason: Reason::NOT_AUTHORIZED, why: "mqttAclFile does not allow the will" });
        }
        let session = shared.broker.session(principal.caller.clone());
        let refused = |error: BrokerError| match reason_of(&error) {
            Reason::SERVER_BUSY => Violation { reason: Reason::SERVER_UNAVAILABLE, why: "the will cannot be checked" },
            reason => Violation { reason, why: "the client may not publish its will" },
        };
        shared.authorize_publish(&shared.rules(), &session, &will.topic).await.map_err(refused)?;
        if let Some(reply) = will.properties.text(Id::ResponseTopic) {
            authorize_reply(shared, &session, &scope.name_in(&shared.settings.scope, reply)).await.map_err(refused)?;
        }
    }
    let (key, keep_alive_s, mut packet) = (key_of(&connect.client_id), connect.keep_alive_s, BytesMut::new());
    let version = connect.version;
    Packet::Connect(Box::new(connect)).encode(version, &mut packet);
    let stored_user = principal.caller.user();
    let client = Relay {
        role: principal.roles().map(str::to_owned),
        expires_at_ms: principal.expires_at_ms,
        address: peer.to_string(),
        connect: packet.freeze(),
        is_id_assigned,
        user_path: stored_user.map(|user| user.path.clone()),
        user_incarnation: stored_user.map(|user| user.incarnation),
    };
    Ok((client, key, keep_alive_s, principal.validity))
}

async fn go_home(
    shared: &Arc<Shared>,
    mut transport: Transport<Packets>,
    version: Version,
    client: Relay,
    key: SessionKey,
    keep_alive_s: u16,
) {
    transport.mark_established();
    let slot = shared.partitions.of_session(&key);
    if shared.peers.is_some() && slot.here().is_none() && !shared.is_crowded() {
        let Some(arrival) = Arrival::new(transport, &client) else { return };
        let Some(declined) = Box::pin(Session::borrow(shared, arrival, random::value())).await else { return };
        transport = declined.transport;
    }
    let find = || async {
        if let Some(partition) = slot.here() {
            return Ok(Home::Here(partition));
        }
        match shared.other_owner(&slot.topic).await? {
            Some((peers, owner)) => {
                Ok(Home::Elsewhere(peers.open(&calls::SESSIONS, &owner, &client.encode_to_vec()).await?))
            }
            None => slot.open(shared).await.map(Home::Here),
        }
    };
    match Box::pin(calls::persist(OWNER_PATIENCE, find)).await {
        Ok(Home::Here(partition)) => admit(shared, &partition, transport, &client).await,
        Ok(Home::Elsewhere(socket)) => {
            // The session's broker enforces the keep-alive. This limit is for the case that both ends are gone.
            let silence = (keep_alive_s > 0).then(|| Duration::from_secs(2 * u64::from(keep_alive_s)));
            pump(transport, socket, Plain, silence).await;
        }
        Err(error) => {
            info!(peer = %transport.remote(), %error, "cannot reach the session of an MQTT client");
            refuse(
                transport,
                version,
                Violation { reason: Reason::SERVER_UNAVAILABLE, why: "its session is unavailable" },
            )
            .await;
        }
    }
}

async fn admit(shared: &Arc<Shared>, partition: &Arc<Partition>, transport: Transport<Packets>, client: &Relay) {
    let Some(arrival) = Arrival::new(transport, client) else { return };
    let key = arrival.key.clone();
    if let Err((Newcomer::Here(arrival), violation)) = partition.admit(shared, &key, Newcomer::Here(arrival)).await {
        if partition.is_closed() {
            return Session::follow(shared, arrival, random::value());
        }
        refuse(arrival.transport, arrival.connect.version, violation).await;
    }
}

/// Serves a client that another broker has authenticated.
pub(crate) async fn accept_relayed(shared: Arc<Shared>, opening: Opening<Packets>) {
    let client = Relay::decode(opening.request.clone()).unwrap_or_default();
    let Ok(Connect { client_id, .. }) = connect_of(client.connect.clone()) else {
        return opening.refuse("the relayed client is malformed".to_owned()).await;
    };
    let role = client.role.as_deref().map(|list| authorization::first_role(list).into());
    let key = SessionKey { role, client_id: client_id.into() };
    match shared.partitions.of_session(&key).open(&shared).await {
        Ok(partition) => admit(&shared, &partition, opening.accept().await, &client).await,
        Err(error) => opening.refuse(error.message).await,
    }
}

pub(crate) fn connect_of(packet: Bytes) -> Result<Connect, Violation> {
    match mqtt_proto::decode(packet, Version::V5)? {
        Packet::Connect(connect) => Ok(*connect),
        _ => Err(Violation::protocol_error("the first packet is not a CONNECT")),
    }
}
