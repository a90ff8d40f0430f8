//! The state machine for the handshake and the keepalive of one connection.
//!
//! It decides whether a command may be served, when a silent peer is disconnected, and when a client must authenticate
//! again. The connection task performs the I/O.

use std::sync::Arc;

use pulsar_proto::PROTOCOL_VERSION;

/// The first protocol version whose clients answer a PING.
const KEEPALIVE_SINCE: i32 = 1;

/// Maximum number of pings answered before authentication. Responses that the peer does not read use memory.
const MAX_UNAUTHENTICATED_PINGS: u8 = 4;

/// The client's description of itself, from CONNECT.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Peer {
    /// The negotiated protocol version: the lower of the client's and the broker's.
    pub(super) protocol_version: i32,
    /// Free text such as `Pulsar-Java-v4.0.1`.
    pub(super) client_version: String,
    /// The client's feature flag for partial producers, which is shown in statistics.
    pub(super) supports_partial_producer: bool,
    /// Whether the client can be asked to refresh its credentials when they expire.
    pub(super) renews_credentials: bool,
    /// Whether the client's replicators send source positions, and expect them in receipts.
    pub(super) sends_source_positions: bool,
    /// Whether the client can read broker entry metadata in front of a message.
    pub(super) reads_entry_metadata: bool,
}

impl Peer {
    /// `protocol_version` as the client sent it; anything below 0 is treated as 0.
    pub(super) fn new(protocol_version: i32, client_version: String, supports_partial_producer: bool) -> Self {
        Self {
            protocol_version: protocol_version.clamp(0, PROTOCOL_VERSION),
            client_version,
            supports_partial_producer,
            renews_credentials: false,
            sends_source_positions: false,
            reads_entry_metadata: false,
        }
    }

    /// Whether the client may be sent REACHED_END_OF_TOPIC. The C++ and Go clients take it for an invalid command, and
    /// close the connection that their other producers and consumers share, again after each reconnection.
    #[cold]
    pub(super) fn handles_end_of_topic(&self) -> bool {
        self.library() != Library::Cpp && !self.is_go()
    }

    /// Whether the client misses a CLOSE_CONSUMER that closely follows the success of its SUBSCRIBE. Before 0.20, the Go
    /// client listens for a close only after that success, and ignores one that it has had before.
    ///
    /// No other client may be told twice. It would take the second close for that of its next SUBSCRIBE, and later drop
    /// the messages that it has received in order to connect once more.
    #[cold]
    pub(super) fn misses_early_close(&self) -> bool {
        let minor = || self.go_version()?.strip_prefix("0.")?.split('.').next()?.parse::<u32>().ok();
        minor().is_some_and(|minor| minor < 20)
    }

    pub(super) fn is_go(&self) -> bool {
        self.go_version().is_some()
    }

    /// Returns what follows the name of the Go library, which has spelled it in two ways.
    fn go_version(&self) -> Option<&str> {
        let rest = ["Pulsar-Go", "Pulsar Go"].iter().find_map(|name| self.client_version.strip_prefix(name))?;
        Some(rest.trim_start_matches([' ', '-', 'v']))
    }

    pub(super) fn is_java(&self) -> bool {
        self.library() == Library::Java
    }

    pub(super) fn library(&self) -> Library {
        match &self.client_version {
            version if version.starts_with("Pulsar-CPP-") => Library::Cpp,
            version if version.starts_with("Pulsar-Java-") => Library::Java,
            _ => Library::Other,
        }
    }
}

/// The client libraries whose behavior the broker has to distinguish.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Library {
    /// The C++ client and the clients built on it: Python and Node.js.
    Cpp,
    Java,
    Other,
}

/// A received command, reduced to what the session needs to know.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Received {
    Connect(Peer),
    /// An AUTH_RESPONSE command.
    Credentials,
    Ping,
    Pong,
    Request,
}

/// What the connection must do about a received command or a finished authentication.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    /// Respond with PONG.
    Pong,
    /// Respond with CONNECTED.
    SendConnected,
    /// Authenticate the credentials and report the role to [`Session::on_authenticated`].
    Authenticate,
    /// The command may be served.
    Serve,
    Nothing,
    Close(SessionViolation),
}

/// How to check that the peer is alive. Any command that it sends next counts as an answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Probe {
    SendPing,
    /// A ping is already outstanding.
    Outstanding,
}

/// The action to take at the end of a keepalive interval.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Tick {
    SendPing,
    Nothing,
    Close(SessionViolation),
}

/// Whether the connection was being read throughout the last keepalive interval. A peer does not count as silent while
/// the broker is not reading.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reading {
    Open,
    Suspended,
}

/// Why the session closes a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum SessionViolation {
    #[error("the handshake was not completed in time")]
    HandshakeTimeout,
    #[error("the peer did not answer the keepalive ping")]
    PeerSilent,
    #[error("too many PING commands before authentication")]
    TooManyPings,
    #[error("received a second CONNECT")]
    SecondConnect,
    #[error("received a command before CONNECT")]
    CommandBeforeConnect,
    #[error("received a command before CONNECTED was sent")]
    CommandBeforeConnected,
    #[error("received an AUTH_RESPONSE without a pending AUTH_CHALLENGE")]
    UnexpectedCredentials,
    #[error("the credentials have expired and cannot be refreshed")]
    CredentialsExpired,
    #[error("the credentials have expired and the client did not refresh them in time")]
    NoNewCredentials,
    #[error("the refreshed credentials belong to a different role")]
    RoleChanged,
}

/// The action to take when the credentials of a peer reach their deadline.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ExpiryAction {
    /// Send AUTH_CHALLENGE, and ask the session again when the time for a response has run out.
    Challenge,
    Close(SessionViolation),
}

/// Whether the listener requires authentication.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AuthenticationMode {
    /// Every client is accepted.
    None,
    /// Clients must present valid credentials.
    Credentials,
}

/// The progress of the handshake and of the keepalive.
#[derive(Debug)]
enum State {
    /// Only CONNECT, PING and PONG are accepted.
    Start,
    /// CONNECT has been received, and its credentials are being verified.
    Authenticating(Peer),
    Connected(Peer),
    /// Like `Connected`, with an unanswered PING outstanding.
    Pinged(Peer),
}

/// The refresh state of a connected peer's credentials.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RefreshState {
    Valid,
    /// A refresh has been requested.
    Awaited,
    /// Refreshed credentials have been received and are being verified.
    Verifying,
}

/// The handshake, keepalive and credential refresh state of one connection.
///
/// Invariant: no command is served before CONNECT, before authentication if it is required, or after a violation has
/// been reported (the caller then closes the connection).
#[derive(Debug)]
pub(super) struct Session {
    authentication_mode: AuthenticationMode,
    state: State,
    credentials: RefreshState,
    /// The authenticated role. `None` before authentication, or if authentication is disabled.
    role: Option<Arc<str>>,
    /// Number of pings received before authentication.
    early_pings: u8,
}

impl Session {
    pub(super) fn new(authentication_mode: AuthenticationMode) -> Self {
        Self { authentication_mode, state: State::Start, credentials: RefreshState::Valid, role: None, early_pings: 0 }
    }

    /// Whether the peer must authenticate and has not done so yet.
    pub(super) fn is_unauthenticated(&self) -> bool {
        self.authentication_mode == AuthenticationMode::Credentials && self.role.is_none()
    }

    /// The peer, once the handshake is done.
    pub(super) fn peer(&self) -> Option<&Peer> {
        match &self.state {
            State::Start | State::Authenticating(_) => None,
            State::Connected(peer) | State::Pinged(peer) => Some(peer),
        }
    }

    pub(super) fn on_command(&mut self, received: Received) -> Verdict {
        // Anything that arrives is a sign of life, not only PONG.
        if let State::Pinged(peer) = &self.state {
            self.state = State::Connected(peer.clone());
        }
        match (&self.state, received) {
            (_, Received::Ping) if self.is_unauthenticated() => {
                self.early_pings += 1;
                if self.early_pings > MAX_UNAUTHENTICATED_PINGS {
                    Verdict::Close(SessionViolation::TooManyPings)
                } else {
                    Verdict::Pong
                }
            }
            (_, Received::Ping) => Verdict::Pong,
            (_, Received::Pong) => Verdict::Nothing,
            (State::Start, Received::Connect(peer)) => match self.authentication_mode {
                AuthenticationMode::None => {
                    self.state = State::Connected(peer);
                    Verdict::SendConnected
                }
                AuthenticationMode::Credentials => {
                    self.state = State::Authenticating(peer);
                    Verdict::Authenticate
                }
            },
            (State::Start, Received::Request | Received::Credentials) => {
                Verdict::Close(SessionViolation::CommandBeforeConnect)
            }
            (State::Authenticating(_) | State::Connected(_) | State::Pinged(_), Received::Connect(_)) => {
                Verdict::Close(SessionViolation::SecondConnect)
            }
            (State::Authenticating(_), Received::Request | Received::Credentials) => {
                Verdict::Close(SessionViolation::CommandBeforeConnected)
            }
            (State::Connected(_) | State::Pinged(_), Received::Credentials) => match self.credentials {
                RefreshState::Awaited => {
                    self.credentials = RefreshState::Verifying;
                    Verdict::Authenticate
                }
                RefreshState::Valid | RefreshState::Verifying => {
                    Verdict::Close(SessionViolation::UnexpectedCredentials)
                }
            },
            (State::Connected(_) | State::Pinged(_), Received::Request) => Verdict::Serve,
        }
    }

    /// Records that the credentials have been verified and belong to `role`.
    pub(super) fn on_authenticated(&mut self, role: Arc<str>) -> Verdict {
        if let State::Authenticating(peer) = &self.state {
            self.state = State::Connected(peer.clone());
            self.role = Some(role);
            return Verdict::SendConnected;
        }
        // A client that changed its role would keep producers and consumers that the new role may not be authorized
        // for.
        if self.role.as_ref() != Some(&role) {
            return Verdict::Close(SessionViolation::RoleChanged);
        }
        self.credentials = RefreshState::Valid;
        Verdict::Nothing
    }

    /// Decides what to do when a refresh is due, or when the time for a requested refresh has run out.
    pub(super) fn on_credentials_deadline(&mut self) -> ExpiryAction {
        match self.credentials {
            RefreshState::Valid if self.peer().is_some_and(|peer| peer.renews_credentials) => {
                self.credentials = RefreshState::Awaited;
                ExpiryAction::Challenge
            }
            RefreshState::Valid => ExpiryAction::Close(SessionViolation::CredentialsExpired),
            RefreshState::Awaited | RefreshState::Verifying => ExpiryAction::Close(SessionViolation::NoNewCredentials),
        }
    }

    /// Decides how to check immediately that the peer is alive. `None` means that it cannot be pinged and counts as
    /// alive.
    pub(super) fn probe(&self) -> Option<Probe> {
        match &self.state {
            State::Connected(peer) if peer.protocol_version >= KEEPALIVE_SINCE => Some(Probe::SendPing),
            State::Pinged(_) => Some(Probe::Outstanding),
            State::Start | State::Authenticating(_) | State::Connected(_) => None,
        }
    }

    /// Advances the keepalive. Call it once per keepalive interval.
    pub(super) fn tick(&mut self, reading: Reading) -> Tick {
        match (&self.state, reading) {
            (State::Start, _) => Tick::Close(SessionViolation::HandshakeTimeout),
            // The peer has done its part, and the authenticator has its own timeouts.
            (State::Authenticating(_), _) => Tick::Nothing,
            (State::Pinged(_), Reading::Open) => Tick::Close(SessionViolation::PeerSilent),
            // The peer's answer may be unread in the socket, so check again at the next tick.
            (State::Pinged(_), Reading::Suspended) => Tick::Nothing,
            (State::Connected(peer), _) if peer.protocol_version >= KEEPALIVE_SINCE => {
                self.state = State::Pinged(peer.clone());
                Tick::SendPing
            }
            (State::Connected(_), _) => Tick::Nothing,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Feeds the events to a session, and compares the action that each one causes.
    fn check(events: &str, expected: &str) {
        check_with(AuthenticationMode::None, events, expected);
    }

    fn check_with(mode: AuthenticationMode, events: &str, expected: &str) {
        let mut session = Session::new(mode);
        let mut got = Vec::new();
        for event in events.split(", ") {
            let verdict = match event {
                "connect" => {
                    let peer = Peer { renews_credentials: true, ..Peer::new(21, "x".into(), true) };
                    session.on_command(Received::Connect(peer))
                }
                "credentials" => session.on_command(Received::Credentials),
                "authenticated as alice" => session.on_authenticated("alice".to_owned().into()),
                "authenticated as bob" => session.on_authenticated("bob".to_owned().into()),
                "credentials expire" => match session.on_credentials_deadline() {
                    ExpiryAction::Challenge => {
                        got.push("challenge");
                        continue;
                    }
                    ExpiryAction::Close(breach) => Verdict::Close(breach),
                },
                "connect with version 0" => session.on_command(Received::Connect(Peer::new(0, "x".into(), false))),
                "ping" => session.on_command(Received::Ping),
                "pong" => session.on_command(Received::Pong),
                "request" => session.on_command(Received::Request),
                "tick" | "tick while suspended" => {
                    let reading = if event == "tick" { Reading::Open } else { Reading::Suspended };
                    got.push(match session.tick(reading) {
                        Tick::SendPing => "ping",
                        Tick::Nothing => "nothing",
                        Tick::Close(_) => "close",
                    });
                    continue;
                }
                other => panic!("unknown event {other}"),
            };
            got.push(match verdict {
                Verdict::SendConnected => "connected",
                Verdict::Authenticate => "authenticate",
                Verdict::Pong => "pong",
                Verdict::Serve => "serve",
                Verdict::Nothing => "nothing",
                Verdict::Close(_) => "close",
            });
        }
        assert_eq!(got.join(", "), expected, "events {events}");
    }

    #[test]
    fn handshake_and_keepalive() {
        check("connect, request", "connected, serve");
        check("request", "close");
        check("ping, pong, connect, request", "pong, nothing, connected, serve");
        check("connect, connect", "connected, close");
        check("tick", "close");
        // Pings do not complete a handshake.
        check("ping, tick", "pong, close");
        check("connect, tick, tick", "connected, ping, close");
        check("connect, tick, pong, tick", "connected, ping, nothing, ping");
        // Any command is a sign of life.
        check("connect, tick, request, tick", "connected, ping, serve, ping");
        check("connect, tick, ping, tick", "connected, ping, pong, ping");
        check("connect, tick, tick while suspended, tick", "connected, ping, nothing, close");
        check("connect, tick, tick while suspended, pong, tick", "connected, ping, nothing, nothing, ping");
        // A version 0 client does not support PING.
        check("connect with version 0, tick, tick, tick", "connected, nothing, nothing, nothing");
        check("connect, tick, connect", "connected, ping, close");
    }

    #[test]
    fn authentication_and_credential_refresh() {
        let check = |events, expected| check_with(AuthenticationMode::Credentials, events, expected);
        check("connect, authenticated as alice, request", "authenticate, connected, serve");
        check("connect, request", "authenticate, close");
        check("connect, connect", "authenticate, close");
        check("connect, credentials", "authenticate, close");
        check("credentials", "close");
        check("connect, ping, tick, authenticated as alice, request", "authenticate, pong, nothing, connected, serve");
        check("ping, ping, connect, ping, ping, ping", "pong, pong, authenticate, pong, pong, close");
        check(
            "ping, ping, ping, ping, connect, authenticated as alice, ping, ping",
            "pong, pong, pong, pong, authenticate, connected, pong, pong",
        );
        // No refresh was requested.
        check("connect, authenticated as alice, credentials", "authenticate, connected, close");
        check(
            "connect, authenticated as alice, credentials expire, credentials, authenticated as alice, request, \
             credentials expire",
            "authenticate, connected, challenge, authenticate, nothing, serve, challenge",
        );
        // Requests are served during a refresh.
        check(
            "connect, authenticated as alice, credentials expire, request, credentials, authenticated as alice",
            "authenticate, connected, challenge, serve, authenticate, nothing",
        );
        check(
            "connect, authenticated as alice, credentials expire, credentials, authenticated as bob",
            "authenticate, connected, challenge, authenticate, close",
        );
        check(
            "connect, authenticated as alice, credentials expire, credentials expire",
            "authenticate, connected, challenge, close",
        );
        check(
            "connect, authenticated as alice, credentials expire, credentials, credentials expire",
            "authenticate, connected, challenge, authenticate, close",
        );
        check(
            "connect, authenticated as alice, credentials expire, credentials, credentials",
            "authenticate, connected, challenge, authenticate, close",
        );
        // This client cannot refresh its credentials.
        check(
            "connect with version 0, authenticated as alice, request, credentials expire",
            "authenticate, connected, serve, close",
        );
        check_with(AuthenticationMode::None, "connect, credentials", "connected, close");
    }

    #[test]
    fn the_version_is_the_lower_one() {
        for (client, agreed) in [(-5, 0), (0, 0), (12, 12), (21, 21), (22, 21), (i32::MAX, 21)] {
            assert_eq!(Peer::new(client, String::new(), false).protocol_version, agreed);
        }
    }
}
