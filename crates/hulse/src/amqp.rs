//! Binds the ports for AMQP, and starts their listener.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use amqp_listener::{AmqpListener, Settings};
use authentication::Authenticator;
use hulse_config::{AmqpKeys, AmqpPort, ListenerConfig};
use managed_ledger::Context;
use network::{Network, Port};
use tls::ServerTls;

use crate::protocol_ports::{ListenError, Served, listen};

/// AMQP ports that are bound but not served yet.
pub(crate) struct AmqpPorts {
    keys: AmqpKeys,
    bound: Vec<(SocketAddr, Port)>,
}

/// Returns whether any AMQP port needs the server's certificate.
pub(crate) fn needs_tls(config: &ListenerConfig) -> bool {
    config.amqp.ports().iter().any(|port| port.has_tls)
}

impl AmqpPorts {
    pub(crate) fn bind(config: &ListenerConfig, tls: Option<&ServerTls>) -> Result<AmqpPorts, ListenError> {
        let open = |AmqpPort { host, port, has_tls }| listen("amqpListeners", &host, port, tls.filter(|_| has_tls));
        let bound = config.amqp.ports().into_iter().map(open).collect::<Result<_, _>>()?;
        Ok(AmqpPorts { keys: config.amqp.clone(), bound })
    }

    pub(crate) fn addresses(&self) -> Vec<IpAddr> {
        self.bound.iter().map(|(address, _)| address.ip()).collect()
    }

    /// Starts the listener if it has a port.
    pub(crate) fn serve(
        self,
        network: &Network,
        storage: &Context,
        authenticator: Option<Authenticator>,
    ) -> io::Result<Option<Served>> {
        if self.bound.is_empty() {
            return Ok(None);
        }
        let url = |address, port: &Port| format!("{}://{address}", if port.tls.is_some() { "amqps" } else { "amqp" });
        let (addresses, ports): (Vec<_>, Vec<_>) =
            self.bound.into_iter().map(|(at, port)| (url(at, &port), port)).unzip();
        let settings = Settings {
            tenant: self.keys.tenant().to_owned(),
            authenticator,
            max_channels: self.keys.max_channels.0,
            max_frame_bytes: self.keys.max_frame.0,
            heartbeat_seconds: self.keys.heartbeat.0,
        };
        let listener = AmqpListener::serve(network, storage.metadata.clone(), settings, ports)?;
        Ok(Some(Served {
            protocol: "AMQP",
            addresses,
            samples: Arc::new(listener.samples_source()),
            stop: Box::pin(listener.stop()),
        }))
    }
}
