//! The handshake and the keepalive of one connection, as a plain state machine.
//!
//! It decides whether a command may be served, when a silent peer is given up, and when somebody has to prove again who he is; the
//! connection task performs it.

use std::sync::Arc;

use pulsar_proto::PROTOCOL_VERSION;

/// The first version whose clients answer a PING.
const KEEPALIVE_SINCE: i32 = 1;

/// Pings that are answered before it is known who sends them: answers that nobody reads take memory.
const PINGS_OF_STRANGERS: u8 = 4;

/// What the other side told about itself in CONNECT.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Peer {
    /// min(the client's, ours).
    pub(super) protocol_version: i32,
    /// Free text such as `Pulsar-Java-v4.0.1`.
    pub(super) client_version: String,
    /// Shown in statistics.
    pub(super) supports_partial_producer: bool,
    /// It can be asked for new credentials when those that it has shown end.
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

    /// Whether its consumers may be told to come back at once after a seek.
    ///
    /// A client that takes messages from the socket in one thread and hands them on in another may do the latter after it has
    /// thrown away what it held when the seek was answered, and so hand on a message from before: the Java client did, once in
    /// five thousand seeks. The 100 ms that it waits by itself hide that. The C++ client, and those built on it (Python,
    /// Node.js), do both in one thread.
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

/// Client libraries whose ways matter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Library {
    /// And those built on it: Python, Node.js.
    Cpp,
    Java,
    Other,
}

/// One received command, as far as the session cares.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Heard {
    Connect(Peer),
    /// AUTH_RESPONSE
    Credentials,
    Ping,
    Pong,
    Request,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    /// Answer PONG.
    Pong,
    /// Answer CONNECTED.
    Welcome,
    /// Find out who has shown these credentials, and tell it to [`Session::proved`].
    Prove,
    /// The command may be served.
    Serve,
    Nothing,
    Close(Breach),
}

/// How the peer is asked whether it is there; whatever it sends next is an answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Probe {
    SendPing,
    /// A ping is under way already.
    UnderWay,
}

/// What the keepalive wants, once per interval.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Tick {
    SendPing,
    Nothing,
    Close(Breach),
}

/// Whether the connection was read since the last tick: we do not blame a peer for what we did not read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reading {
    Open,
    Suspended,
}

/// Why the session ends a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum Breach {
    #[error("the handshake was not completed in time")]
    HandshakeTimeout,
    #[error("the peer did not answer the keepalive ping")]
    PeerSilent,
    #[error("one PING after the other before it is known who it is")]
    TooManyPings,
    #[error("a second CONNECT")]
    SecondConnect,
    #[error("a command before CONNECT")]
    CommandBeforeConnect,
    #[error("a command before CONNECTED")]
    CommandBeforeConnected,
    #[error("an AUTH_RESPONSE that nobody has asked for")]
    UnwantedCredentials,
    #[error("its credentials have ended, and it cannot be asked for others")]
    CredentialsEnded,
    #[error("its credentials have ended, and no others came")]
    NoNewCredentials,
    #[error("its new credentials are those of another role")]
    RoleChanged,
}

/// What the credentials of a peer end with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    /// Send AUTH_CHALLENGE, and come back when the time for an answer is over.
    Challenge,
    Close(Breach),
}

/// Whom the door lets in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Guard {
    /// Everybody.
    None,
    /// Who proves who he is.
    Credentials,
}

#[derive(Debug)]
enum State {
    /// Nothing but CONNECT (and PING, PONG) is served.
    Start,
    /// CONNECT has come, and its credentials are looked at.
    Proving(Peer),
    Connected(Peer),
    /// As `Connected`, with a PING under way that nothing has answered yet.
    Pinged(Peer),
}

/// How it is with the credentials of somebody who is connected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Credentials {
    Held,
    /// New ones were asked for.
    Awaited,
    /// And are looked at.
    Renewed,
}

/// Invariant: no command is served before CONNECT, before the peer has proved who he is where that is asked, or after a breach was
/// reported (the caller closes then).
#[derive(Debug)]
pub(super) struct Session {
    guard: Guard,
    state: State,
    credentials: Credentials,
    /// Whose credentials they are; `None` where nobody is asked.
    role: Option<Arc<str>>,
    early_pings: u8,
}

impl Session {
    pub(super) fn new(guard: Guard) -> Self {
        Self { guard, state: State::Start, credentials: Credentials::Held, role: None, early_pings: 0 }
    }

    /// It has yet to prove who it is.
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

    /// The credentials that were looked at are good, and those of `role`.
    pub(super) fn proved(&mut self, role: Arc<str>) -> Verdict {
        if let State::Proving(peer) = &self.state {
            self.state = State::Connected(peer.clone());
            self.role = Some(role);
            return Verdict::Welcome;
        }
        // Whoever changes his role would keep producers and consumers that he may not have.
        if self.role.as_ref() != Some(&role) {
            return Verdict::Close(Breach::RoleChanged);
        }
        self.credentials = Credentials::Held;
        Verdict::Nothing
    }

    /// New credentials are due, or the time for showing them is over.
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

    /// Somebody wants to know now whether the peer is there. `None`: it cannot be asked, and counts as being there.
    pub(super) fn probe(&self) -> Option<Probe> {
        match &self.state {
            State::Connected(peer) if peer.protocol_version >= KEEPALIVE_SINCE => Some(Probe::SendPing),
            State::Pinged(_) => Some(Probe::UnderWay),
            State::Start | State::Proving(_) | State::Connected(_) => None,
        }
    }

    /// To be called once per keepalive interval.
    pub(super) fn tick(&mut self, reading: Reading) -> Tick {
        match (&self.state, reading) {
            (State::Start, _) => Tick::Close(Breach::HandshakeTimeout),
            // The peer has done its part, and whoever looks at credentials has limits of his own.
            (State::Proving(_), _) => Tick::Nothing,
            (State::Pinged(_), Reading::Open) => Tick::Close(Breach::PeerSilent),
            // Its answer may lie unread in the socket: ask again later.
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

    /// `c`: CONNECT of a current client; `o`: of a version 0 client; `p`: PING; `q`: PONG; `r`: a request;
    /// `t`: a tick; `s`: a tick while reading is suspended; `a`: AUTH_RESPONSE; `1`, `2`: credentials are found to be those of role
    /// 1 or 2; `e`: credentials end.
    /// Expected: `W`elcome, `P`ong, `S`erve, `!` send PING, `-` nothing, `?` look at credentials, `N` ask for new ones, `X` close.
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
        check("ottt", "W---"); // A version 0 client knows no PING.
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
        check("c1a", "?WX"); // Nobody has asked.
        check("c1ea1re", "?WN?-SN");
        check("c1era1", "?WNS?-"); // Meanwhile it is served.
        check("c1ea2", "?WN?X");
        check("c1ee", "?WNX");
        check("c1eae", "?WN?X");
        check("c1eaa", "?WN?X");
        check("o1re", "?WSX"); // It cannot be asked.
        check_at(Guard::None, "ca", "WX");
    }

    #[test]
    fn the_version_is_the_lower_one() {
        for (client, agreed) in [(-5, 0), (0, 0), (12, 12), (21, 21), (22, 21), (i32::MAX, 21)] {
            assert_eq!(Peer::new(client, String::new(), false).protocol_version, agreed);
        }
    }
}
