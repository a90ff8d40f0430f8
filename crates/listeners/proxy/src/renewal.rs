//! The state machine that decides when a client is asked for new credentials. The proxy and the broker may both want
//! them at about the same time.

use std::time::{Duration, SystemTime};

/// The state of a connection's credential refresh.
///
/// Invariant: the client has at most one outstanding challenge, and the broker gets credentials only if it has asked
/// for them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Renewal {
    /// The client library does not support credential refresh.
    Unsupported,
    /// No new credentials are requested.
    Valid,
    /// The client was challenged, and only the proxy needs its response.
    Asked,
    /// The client was challenged, and the broker waits for its response too.
    AskedForBroker,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Event {
    /// New credentials are due, or the deadline for presenting them has passed.
    TimeOver,
    /// The broker sent an authentication challenge.
    BrokerAsks,
    /// The client sent new credentials.
    ClientAnswers,
}

/// The action that the relay must take after an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    /// Send a challenge to the client.
    AskClient,
    /// Do nothing, because a challenge is already outstanding.
    Wait,
    /// Authenticate the new credentials.
    Check,
    /// Authenticate the new credentials and forward them to the broker.
    CheckAndPassOn,
    /// Close the connection, and log this reason.
    Close(&'static str),
}

impl Renewal {
    pub(crate) fn on_event(&mut self, event: Event) -> Effect {
        use Renewal::{Asked, AskedForBroker, Unsupported, Valid};
        let effect;
        (*self, effect) = match (*self, event) {
            (Valid, Event::TimeOver) => (Asked, Effect::AskClient),
            (Valid, Event::BrokerAsks) => (AskedForBroker, Effect::AskClient),
            (Asked | AskedForBroker, Event::BrokerAsks) => (AskedForBroker, Effect::Wait),
            (Asked, Event::ClientAnswers) => (Valid, Effect::Check),
            (AskedForBroker, Event::ClientAnswers) => (Valid, Effect::CheckAndPassOn),
            (Asked | AskedForBroker, Event::TimeOver) | (Unsupported, Event::TimeOver | Event::BrokerAsks) => {
                (*self, Effect::Close("the client's credentials have expired and were not refreshed"))
            }
            (Valid | Unsupported, Event::ClientAnswers) => {
                (*self, Effect::Close("the client sent credentials that were not requested"))
            }
        };
        effect
    }
}

/// Returns when new credentials are due: `lead` before the current ones expire, but no earlier than halfway from `now`
/// to their expiry.
pub(crate) fn due(expires: Option<SystemTime>, lead: Duration, now: SystemTime) -> Option<SystemTime> {
    expires.map(|end| end - lead.min(end.duration_since(now).unwrap_or_default() / 2))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Events: `t`: the time is over; `b`: the broker asks; `c`: the client responds. Effects: `?`: ask the client;
    /// `.`: wait; `+`: check; `>`: check and forward; `!`: close.
    fn check(mut renewal: Renewal, events: &str, expected: &str) {
        let event = |letter| match letter {
            't' => Event::TimeOver,
            'b' => Event::BrokerAsks,
            _ => Event::ClientAnswers,
        };
        let effects = events.chars().map(|letter| match renewal.on_event(event(letter)) {
            Effect::AskClient => '?',
            Effect::Wait => '.',
            Effect::Check => '+',
            Effect::CheckAndPassOn => '>',
            Effect::Close(_) => '!',
        });
        assert_eq!(effects.collect::<String>(), expected, "{events}");
    }

    #[test]
    fn proxy_and_broker_share_one_challenge() {
        check(Renewal::Valid, "tbctc", "?.>?+");
        check(Renewal::Valid, "tcbc", "?+?>");
        check(Renewal::Valid, "bt", "?!");
        check(Renewal::Valid, "tcc", "?+!");
        check(Renewal::Unsupported, "t", "!");
    }
}
