//! When a client is asked for new credentials. The proxy and the broker may both want them, at about the same time.

use std::time::{Duration, SystemTime};

/// Invariant: the client has at most one question open, and the broker gets credentials only when it has asked for them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Renewal {
    /// The client's library cannot be asked.
    Impossible,
    Held,
    Asked,
    AskedForBroker,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Event {
    /// New credentials are due, or the time for showing them is over.
    TimeOver,
    BrokerAsks,
    ClientAnswers,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    AskClient,
    Wait,
    Check,
    CheckAndPassOn,
    Close(&'static str),
}

impl Renewal {
    pub(crate) fn on_event(&mut self, event: Event) -> Effect {
        use Renewal::{Asked, AskedForBroker, Held, Impossible};
        let effect;
        (*self, effect) = match (*self, event) {
            (Held, Event::TimeOver) => (Asked, Effect::AskClient),
            (Held, Event::BrokerAsks) => (AskedForBroker, Effect::AskClient),
            (Asked | AskedForBroker, Event::BrokerAsks) => (AskedForBroker, Effect::Wait),
            (Asked, Event::ClientAnswers) => (Held, Effect::Check),
            (AskedForBroker, Event::ClientAnswers) => (Held, Effect::CheckAndPassOn),
            (Asked | AskedForBroker, Event::TimeOver) | (Impossible, Event::TimeOver | Event::BrokerAsks) => {
                (*self, Effect::Close("its credentials have ended, and there are no others"))
            }
            (Held | Impossible, Event::ClientAnswers) => (*self, Effect::Close("nobody has asked for its credentials")),
        };
        effect
    }
}

/// New credentials are due `lead` before these expire, or half-way there.
pub(crate) fn due(expires: Option<SystemTime>, lead: Duration, now: SystemTime) -> Option<SystemTime> {
    expires.map(|end| end - lead.min(end.duration_since(now).unwrap_or_default() / 2))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `t`: the time is over, `b`: the broker asks, `c`: the client answers. `?`: ask, `.`: wait, `+`: check, `>`: and pass on, `!`: close.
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
    fn whoever_asks_first() {
        check(Renewal::Held, "tbctc", "?.>?+");
        check(Renewal::Held, "tcbc", "?+?>");
        check(Renewal::Held, "bt", "?!");
        check(Renewal::Held, "tcc", "?+!");
        check(Renewal::Impossible, "t", "!");
    }
}
