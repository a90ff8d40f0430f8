//! Binds the ports for Kafka's protocol, and starts their listener.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use hulse_config::memory::Budget;
use hulse_config::{
    KafkaAddress, KafkaKeys, KafkaPort, KafkaSurroundings, ListenerConfig, SecurityProtocol, ServingKeys,
};
use kafka_listener::{Endpoint, KafkaListener};
use managed_ledger::Context;
use network::{Network, Port};
use thiserror::Error;
use tls::ServerTls;
use tracing::info;

use crate::protocol_ports::{ListenError, Served, listen};

/// The port that a standalone opens without being asked to, if it runs on [`DEFAULT_PULSAR_PORTS`].
const DEFAULT_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 9092);

/// The defaults of `brokerServicePort` and `webServicePort`.
const DEFAULT_PULSAR_PORTS: (u16, u16) = (6650, 8080);

/// The reason why the Kafka ports cannot be opened.
#[derive(Debug, Error)]
pub(crate) enum KafkaPortError {
    #[error(transparent)]
    Listen(#[from] ListenError),
    #[error(
        "the Kafka listener {name} uses SASL, which needs authenticationEnabled=true; without it, use PLAINTEXT or SSL"
    )]
    SaslWithoutAuthentication { name: String },
}

/// Kafka ports that are bound but not served yet.
pub(crate) struct KafkaPorts {
    keys: KafkaKeys,
    bound: Vec<(KafkaPort, SocketAddr, Port)>,
}

/// Returns whether any Kafka port needs the server's certificate.
pub(crate) fn needs_tls(config: &ListenerConfig) -> bool {
    config.kafka.ports.iter().any(|port| port.protocol.has_tls)
}

/// Refuses a port that would look protected without being so.
pub(crate) fn check(config: &ListenerConfig) -> Result<(), KafkaPortError> {
    match config.kafka.ports.iter().find(|port| port.protocol.has_sasl && !config.authentication.keys.is_enabled) {
        Some(port) => Err(KafkaPortError::SaslWithoutAuthentication { name: port.bound.name.clone() }),
        None => Ok(()),
    }
}

impl KafkaPorts {
    pub(crate) fn bind(
        keys: &ServingKeys,
        config: &ListenerConfig,
        tls: Option<&ServerTls>,
    ) -> Result<KafkaPorts, KafkaPortError> {
        let open = |port: KafkaPort| {
            let KafkaAddress { host, port: number, .. } = &port.bound;
            let (address, bound) = listen("kafkaListeners", host, *number, tls.filter(|_| port.protocol.has_tls))?;
            Ok::<_, ListenError>((port, address, bound))
        };
        let mut bound = config.kafka.ports.iter().cloned().map(open).collect::<Result<Vec<_>, _>>()?;
        if config.kafka.may_open_default_port
            && (config.has_plaintext_port && config.has_plaintext_web_port)
            && (keys.broker_service_port, keys.web_service_port) == DEFAULT_PULSAR_PORTS
        {
            let (host, port) = (DEFAULT_ADDRESS.ip().to_string(), DEFAULT_ADDRESS.port());
            let protocol = SecurityProtocol { has_tls: false, has_sasl: false };
            match open(KafkaPort {
                bound: KafkaAddress { name: "PLAINTEXT".to_owned(), host, port },
                advertised: None,
                protocol,
            }) {
                Ok(default) => bound.push(default),
                Err(_) => {
                    info!(address = %DEFAULT_ADDRESS, "the default port for Kafka clients is in use: set kafkaListeners for another")
                }
            }
        }
        Ok(KafkaPorts { keys: config.kafka.keys.clone(), bound })
    }

    pub(crate) fn addresses(&self) -> impl DoubleEndedIterator<Item = IpAddr> {
        self.bound.iter().map(|(_, address, _)| address.ip())
    }

    /// Starts the listener if it has a port. `host` is the advertised host of the broker.
    pub(crate) async fn serve(
        self,
        network: &Network,
        storage: &Context,
        host: &str,
        keys: &ServingKeys,
        budget: &Budget,
        authenticator: Option<authentication::Authenticator>,
    ) -> io::Result<Option<Served>> {
        if self.bound.is_empty() {
            return Ok(None);
        }
        let endpoint = |(KafkaPort { bound, advertised, protocol }, address, port): (KafkaPort, SocketAddr, Port)| {
            let KafkaAddress { name, host: given, port: number } = advertised.unwrap_or(bound);
            let is_wildcard = given.is_empty() || given.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified());
            Endpoint {
                name,
                port,
                advertised_host: if is_wildcard { host.trim_matches(['[', ']']).to_owned() } else { given },
                advertised_port: if number == 0 { address.port() } else { number },
                accepts_certificates: !protocol.has_sasl,
            }
        };
        let endpoints: Vec<Endpoint> = self.bound.into_iter().map(endpoint).collect();
        let shown = |Endpoint { advertised_host: host, advertised_port: port, .. }: &Endpoint| {
            if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
        };
        let (addresses, broker) = (endpoints.iter().map(shown).collect(), network.broker());
        let surroundings = KafkaSurroundings {
            authenticator,
            is_standalone: broker.config().initializes_cluster,
            has_transactions: broker.has_transactions(),
            ack_quorum: storage.ledgers.quorums().ack() as u32,
        };
        let settings = self.keys.settings(keys, budget, surroundings);
        let listener = KafkaListener::serve(network, storage.metadata.clone(), settings, endpoints).await?;
        Ok(Some(Served {
            protocol: "Kafka",
            addresses,
            samples: Arc::new(listener.samples_source()),
            stop: Box::pin(listener.stop()),
        }))
    }
}
