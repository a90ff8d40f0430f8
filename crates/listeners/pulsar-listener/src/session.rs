//! The state machine for the handshake and the keepalive of one connection.
//!
//! It decides whether a command may be served, when a silent peer is disconnected, and when a client must authenticate
//! again. The connection task performs the I/O.

use std::sync::Arc;

use pulsar_proto::PROTOCOL_VERSION;

/// The first protocol version whose clients answer a PING.
const KEEPALIVE_SINCE: i32 = 1;

/// Maximum number of pings answered before authentication. Responses that the peer does not read use memory.
const PINGS_OF_STRANGERS: u8 = 4;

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
}

impl Peer {
    /// `protocol_version` as the client sent it; anything below 0 is treated as 0.
    pub(super) fn new(protocol_version: i32, client_version: String, supports_partial_producer: bool) -> Self {
        Self {
            protocol_version: protocol_version.clamp(0, PROTOCOL_VERSION),
            client_version,
            supports_partial_producer,
            renews_credentials: false,
        }
    }

    /// Whether the client's consumers may be told to reconnect immediately after a seek.
    ///
    /// A client that reads messages from the socket in one thread and delivers them in another has a race. It may
    /// deliver a message from before the seek after it has cleared its queue on the seek response. The Java client does
    /// so in about one of 5,000 seeks, and its own 100 ms reconnect delay hides the race. The C++ client, and the
    /// clients built on it (Python, Node.js), do both in one thread.
    pub(super) fn may_return_at_once(&self) -> bool {
        self.library() == Library::Cpp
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
pub(super) enum Heard {
    Connect(Peer),
    /// An AUTH_RESPONSE command.
    Credentials,
    Ping,
    Pong,
    Request,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    /// Respond with PONG.
    Pong,
    /// Respond with CONNECTED.
    Welcome,
    /// Authenticate the credentials and report the role to [`Session::on_authenticated`].
    Prove,
    /// The command may be served.
    Serve,
    Nothing,
    Close(Breach),
}

/// How to check that the peer is alive. Any command that it sends next counts as an answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Probe {
    SendPing,
    /// A ping is already outstanding.
    UnderWay,
}

/// The action to take at the end of a keepalive interval.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Tick {
    SendPing,
    Nothing,
    Close(Breach),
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
pub(super) enum Breach {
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
    UnwantedCredentials,
    #[error("the credentials have expired and cannot be refreshed")]
    CredentialsEnded,
    #[error("the credentials have expired and the client did not refresh them in time")]
    NoNewCredentials,
    #[error("the refreshed credentials belong to a different role")]
    RoleChanged,
}

/// The action to take when the credentials of a peer reach their deadline.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    /// Send AUTH_CHALLENGE, and ask the session again when the time for a response has run out.
    Challenge,
    Close(Breach),
}

/// Whether the listener requires authentication.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Guard {
    /// Every client is accepted.
    None,
    /// Clients must present valid credentials.
    Credentials,
}

#[derive(Debug)]
enum State {
    /// Only CONNECT, PING and PONG are accepted.
    Start,
    /// CONNECT has been received, and its credentials are being verified.
    Proving(Peer),
    Connected(Peer),
    /// Like `Connected`, with an unanswered PING outstanding.
    Pinged(Peer),
}

/// The refresh state of a connected peer's credentials.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Credentials {
    Held,
    /// A refresh has been requested.
    Awaited,
    /// Refreshed credentials have been received and are being verified.
    Renewed,
}

/// The handshake, keepalive and credential refresh state of one connection.
///
/// Invariant: no command is served before CONNECT, before authentication if it is required, or after a violation has
/// been reported (the caller then closes the connection).
#[derive(Debug)]
pub(super) struct Session {
    guard: Guard,
    state: State,
    credentials: Credentials,
    /// The authenticated role. `None` before authentication, or if authentication is disabled.
    role: Option<Arc<str>>,
    early_pings: u8,
}

impl Session {
    pub(super) fn new(guard: Guard) -> Self {
        Self { guard, state: State::Start, credentials: Credentials::Held, role: None, early_pings: 0 }
    }

    /// Whether the peer must authenticate and has not done so yet.
    pub(super) fn is_stranger(&self) -> bool {
        self.guard == Guard::Credentials && self.role.is_none()
    }

    /// The peer, once the handshake is done.
    pub(super) fn peer(&self) -> Option<&Peer> {
        match &self.state {
            State::Start | State::Proving(_) => None,
            State::Connected(peer) | State::Pinged(peer) => Some(peer),
        }
    }

    pub(super) fn heard(&mut self, heard: Heard) -> Verdict {
        // Anything that arrives is a sign of life, not only PONG.
        if let State::Pinged(peer) = &self.state {
            self.state = State::Connected(peer.clone());
        }
        match (&self.state, heard) {
            (_, Heard::Ping) if self.is_stranger() => {
                self.early_pings += 1;
                if self.early_pings > PINGS_OF_STRANGERS { Verdict::Close(Breach::TooManyPings) } else { Verdict::Pong }
            }
            (_, Heard::Ping) => Verdict::Pong,
            (_, Heard::Pong) => Verdict::Nothing,
            (State::Start, Heard::Connect(peer)) => match self.guard {
                Guard::None => {
                    self.state = State::Connected(peer);
                    Verdict::Welcome
                }
                Guard::Credentials => {
                    self.state = State::Proving(peer);
                    Verdict::Prove
                }
            },
            (State::Start, Heard::Request | Heard::Credentials) => Verdict::Close(Breach::CommandBeforeConnect),
            (State::Proving(_) | State::Connected(_) | State::Pinged(_), Heard::Connect(_)) => {
                Verdict::Close(Breach::SecondConnect)
            }
            (State::Proving(_), Heard::Request | Heard::Credentials) => Verdict::Close(Breach::CommandBeforeConnected),
            (State::Connected(_) | State::Pinged(_), Heard::Credentials) => match self.credentials {
                Credentials::Awaited => {
                    self.credentials = Credentials::Renewed;
                    Verdict::Prove
                }
                Credentials::Held | Credentials::Renewed => Verdict::Close(Breach::UnwantedCredentials),
            },
            (State::Connected(_) | State::Pinged(_), Heard::Request) => Verdict::Serve,
        }
    }

    /// Records that the credentials have been verified and belong to `role`.
    pub(super) fn proved(&mut self, role: Arc<str>) -> Verdict {
        if let State::Proving(peer) = &self.state {
            self.state = State::Connected(peer.clone());
            self.role = Some(role);
            return Verdict::Welcome;
        }
        // A client that changed its role would keep producers and consumers that the new role may not be authorized
        // for.
        if self.role.as_ref() != Some(&role) {
            return Verdict::Close(Breach::RoleChanged);
        }
        self.credentials = Credentials::Held;
        Verdict::Nothing
    }

    /// Decides what to do when a refresh is due, or when the time for a requested refresh has run out.
    pub(super) fn credentials_end(&mut self) -> End {
        match self.credentials {
            Credentials::Held if self.peer().is_some_and(|peer| peer.renews_credentials) => {
                self.credentials = Credentials::Awaited;
                End::Challenge
            }
            Credentials::Held => End::Close(Breach::CredentialsEnded),
            Credentials::Awaited | Credentials::Renewed => End::Close(Breach::NoNewCredentials),
        }
    }

    /// Decides how to check immediately that the peer is alive. `None` means that it cannot be pinged and counts as
    /// alive.
    pub(super) fn probe(&self) -> Option<Probe> {
        match &self.state {
            State::Connected(peer) if peer.protocol_version >= KEEPALIVE_SINCE => Some(Probe::SendPing),
            State::Pinged(_) => Some(Probe::UnderWay),
            State::Start | State::Proving(_) | State::Connected(_) => None,
        }
    }

    /// Advances the keepalive. Call it once per keepalive interval.
    pub(super) fn tick(&mut self, reading: Reading) -> Tick {
        match (&self.state, reading) {
            (State::Start, _) => Tick::Close(Breach::HandshakeTimeout),
            // The peer has done its part, and the authenticator has its own timeouts.
            (State::Proving(_), _) => Tick::Nothing,
            (State::Pinged(_), Reading::Open) => Tick::Close(Breach::PeerSilent),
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

    /// Feeds one event per character to a session and compares the actions.
    ///
    /// Events: `c` CONNECT of a current client, `o` CONNECT of a version 0 client, `p` PING, `q` PONG, `r` a request,
    /// `t` a tick, `s` a tick while reading is suspended, `a` AUTH_RESPONSE, `1` or `2` authentication succeeds with
    /// that role, `e` the credentials reach their deadline.
    ///
    /// Actions: `W` send CONNECTED, `P` send PONG, `S` serve, `!` send PING, `-` nothing, `?` authenticate, `N` request
    /// a refresh, `X` close.
    fn check(events: &str, expected: &str) {
        check_at(Guard::None, events, expected);
    }

    fn check_at(guard: Guard, events: &str, expected: &str) {
        let mut session = Session::new(guard);
        let mut got = String::new();
        for event in events.chars() {
            let verdict = match event {
                'c' => {
                    let peer = Peer { renews_credentials: true, ..Peer::new(21, "x".into(), true) };
                    session.heard(Heard::Connect(peer))
                }
                'a' => session.heard(Heard::Credentials),
                '1' | '2' => session.proved(event.to_string().into()),
                'e' => match session.credentials_end() {
                    End::Challenge => {
                        got.push('N');
                        continue;
                    }
                    End::Close(breach) => Verdict::Close(breach),
                },
                'o' => session.heard(Heard::Connect(Peer::new(0, "x".into(), false))),
                'p' => session.heard(Heard::Ping),
                'q' => session.heard(Heard::Pong),
                'r' => session.heard(Heard::Request),
                't' | 's' => {
                    let reading = if event == 't' { Reading::Open } else { Reading::Suspended };
                    got.push(match session.tick(reading) {
                        Tick::SendPing => '!',
                        Tick::Nothing => '-',
                        Tick::Close(_) => 'X',
                    });
                    continue;
                }
                other => panic!("unknown event {other}"),
            };
            got.push(match verdict {
                Verdict::Welcome => 'W',
                Verdict::Prove => '?',
                Verdict::Pong => 'P',
                Verdict::Serve => 'S',
                Verdict::Nothing => '-',
                Verdict::Close(_) => 'X',
            });
        }
        assert_eq!(got, expected, "events {events}");
    }

    #[test]
    fn handshake_and_keepalive() {
        check("cr", "WS");
        check("r", "X");
        check("pqcr", "P-WS");
        check("cc", "WX");
        check("t", "X");
        check("pt", "PX"); // Pings do not complete a handshake.
        check("ctt", "W!X");
        check("ctqt", "W!-!");
        check("ctrt", "W!S!"); // Any command is a sign of life.
        check("ctpt", "W!P!");
        check("ctst", "W!-X");
        check("ctsqt", "W!--!");
        check("ottt", "W---"); // A version 0 client does not support PING.
        check("ctc", "W!X");
    }

    #[test]
    fn who_has_to_prove_who_he_is() {
        let check = |events, expected| check_at(Guard::Credentials, events, expected);
        check("c1r", "?WS");
        check("cr", "?X");
        check("cc", "?X");
        check("ca", "?X");
        check("a", "X");
        check("cpt1r", "?P-WS");
        check("ppcppp", "PP?PPX");
        check("ppppc1pp", "PPPP?WPP");
        check("c1a", "?WX"); // No refresh was requested.
        check("c1ea1re", "?WN?-SN");
        check("c1era1", "?WNS?-"); // Requests are served during a refresh.
        check("c1ea2", "?WN?X");
        check("c1ee", "?WNX");
        check("c1eae", "?WN?X");
        check("c1eaa", "?WN?X");
        check("o1re", "?WSX"); // This client cannot refresh its credentials.
        check_at(Guard::None, "ca", "WX");
    }

    #[test]
    fn the_version_is_the_lower_one() {
        for (client, agreed) in [(-5, 0), (0, 0), (12, 12), (21, 21), (22, 21), (i32::MAX, 21)] {
            assert_eq!(Peer::new(client, String::new(), false).protocol_version, agreed);
        }
    }
}
