//! The bookie's side of [`bookkeeper_proto::identity`]. This module does no I/O.

use bookkeeper_proto::identity::{Greeting, PLUGIN};
use bookkeeper_proto::wire::{AUTH_DISABLED_PLUGIN, AuthMessage};
use bytes::Bytes;

use super::WireConfig;

/// How far the client of a connection has come.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Handshake {
    Stranger,
    /// The client has been sent this greeting.
    Challenged(Bytes),
    Admitted,
}

impl Handshake {
    pub(super) fn new(config: &WireConfig) -> Handshake {
        if config.port_key.get().is_some() { Handshake::Stranger } else { Handshake::Admitted }
    }

    /// Returns the response to an AUTH request, or `None` if the connection must be closed.
    pub(super) fn on_auth(
        &mut self,
        config: &WireConfig,
        asked: &AuthMessage,
        random: [u8; 16],
    ) -> Option<AuthMessage> {
        let (plugin, payload) = match (&*self, config.greeting.as_ref().filter(|_| asked.plugin == PLUGIN)) {
            (Handshake::Admitted, None) => (AUTH_DISABLED_PLUGIN, Bytes::new()),
            (Handshake::Admitted, Some(greeting)) => (PLUGIN, greeting.to_bytes()),
            (Handshake::Stranger, Some(greeting)) => {
                let sent = Greeting { challenge: random.into(), ..greeting.clone() }.to_bytes();
                *self = Handshake::Challenged(sent.clone());
                (PLUGIN, sent)
            }
            (Handshake::Challenged(sent), Some(_)) if config.port_key.get()?.accepts(sent, &asked.payload) => {
                *self = Handshake::Admitted;
                (PLUGIN, Bytes::new())
            }
            (Handshake::Stranger, None) | (Handshake::Challenged(_), _) => return None,
        };
        Some(AuthMessage { plugin: plugin.to_owned(), payload })
    }
}

#[cfg(test)]
mod tests {
    use bookkeeper_proto::identity::PortKey;

    use super::*;

    #[test]
    fn only_a_fresh_proof_of_the_key_admits() {
        let (key, greeting) = (PortKey("key".into()), Some(Greeting::default()));
        let config = WireConfig { greeting, port_key: key.clone().into(), ..WireConfig::default() };
        let auth = |payload| AuthMessage { plugin: PLUGIN.into(), payload };
        let challenged = |random| {
            let mut state = Handshake::new(&config);
            (state.on_auth(&config, &auth(Bytes::new()), [random; 16]).unwrap().payload, state)
        };
        let (sent, earlier) = (challenged(1).0, challenged(2).0);
        let proofs = [key.prove(&sent), key.prove(&earlier), PortKey("other".into()).prove(&sent), Bytes::new()];
        let outcomes = proofs.map(|proof| {
            let mut state = challenged(1).1;
            (state.on_auth(&config, &auth(proof), [0; 16]).is_some(), state == Handshake::Admitted)
        });
        assert_eq!(outcomes, [(true, true), (false, false), (false, false), (false, false)]);
        let java = AuthMessage { plugin: AUTH_DISABLED_PLUGIN.into(), payload: Bytes::new() };
        assert!(Handshake::new(&config).on_auth(&config, &java, [0; 16]).is_none());
    }
}
