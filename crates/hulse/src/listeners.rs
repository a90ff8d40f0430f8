//! The binary protocols: what each provides ([`Listener`]), and the one list of them ([`LISTENERS`]).
//!
//! A protocol has one module here, with its keys and the code that starts its crate. The rest of the binary sees all of
//! them together, as [`Listeners`], [`CheckedListeners`], [`BoundListeners`] and [`RunningListeners`] in turn.

#[cfg(feature = "amqp")]
mod amqp;
#[cfg(feature = "kafka")]
mod kafka;
#[cfg(feature = "mqtt")]
mod mqtt;
mod ports;
mod pulsar;
#[cfg(feature = "rocketmq")]
mod rocketmq;
mod switches;
mod usage;
mod values;

use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;

#[cfg(feature = "amqp")]
pub(crate) use amqp_listener::peak_publish_bytes;
use async_trait::async_trait;
use authentication::Authenticator;
use broker::api::{Broker, ClientOptions, DeleteNodes};
use cli_common::terminal::print_line;
use http_server::OriginCheck;
use hulse_config::{ConfigError, KnownKeys, ListenerConfig, ListenerKeys, ServingKeys, Tls, Values};
use managed_ledger::Context;
use network::{AuditLog, Network};
use pulsar_listener::{Authentication, LocalPort, TextLimits};
use runtime::net::BoundPort;
use telemetry::Sample;
use thiserror::Error;
use tls::ServerTls;

use self::ports::Bound;
pub(crate) use self::ports::{ListenError, listen_at, listen_extra};
pub(crate) use self::pulsar::PULSAR_VERSION;
pub(crate) use self::switches::ProtocolSwitches;
use crate::process::AnyError;
use crate::tls_ports::{self, TlsPortError};

/// The listeners in the order in which they are bound, announced and stopped, each with its place in the order of
/// starting. RocketMQ starts first, because it creates tenants in which the others may keep their state.
const LISTENERS: &[Entry] = &[
    Entry { is_primary: true, ..Entry::of::<pulsar::Pulsar>(5) },
    #[cfg(feature = "amqp")]
    Entry { stops_early: true, ..Entry::of::<amqp::Amqp>(3) },
    #[cfg(feature = "kafka")]
    Entry::of::<kafka::Kafka>(4),
    #[cfg(feature = "mqtt")]
    Entry::of::<mqtt::Mqtt>(2),
    #[cfg(feature = "rocketmq")]
    Entry::of::<rocketmq::RocketMq>(1),
];

/// The configured listener of one protocol. Its functions are called in the order in which they are declared.
#[async_trait(?Send)]
trait Listener: Send + Sync {
    fn protocol() -> Protocol
    where
        Self: Sized;

    /// Parses the keys. Every broker does this at its start, so it must be quick.
    fn parse(values: &Values) -> Result<Self, ConfigError>
    where
        Self: Sized;

    /// Returns each key with its value. Secrets are hidden.
    fn runtime(&self) -> &[(&'static str, String)];

    /// Refuses a configuration that does not fit the broker's. `hulse config check` also calls it, so it opens no port.
    fn check(&self, _serving: &ServingKeys, _config: &ListenerConfig) -> Result<(), AnyError> {
        Ok(())
    }

    /// Returns the certificates that the ports need, or `None` if none of them has TLS.
    fn certificates(&self, serving: &ServingKeys, of_broker: &Tls) -> Option<Certificates>;

    /// Binds the ports, before the storage is opened. A listener without a port is not started.
    fn bind(&self, binding: &Binding<'_>, tls: Option<&ServerTls>) -> Result<Vec<Bound>, ListenError>;

    /// Starts serving the ports that [`Listener::bind`] has returned. Administrative changes are recorded in `audit`.
    async fn serve(&self, ports: Vec<Bound>, services: &Services<'_>, audit: AuditLog) -> Result<Served, AnyError>;
}

/// What holds for a protocol however it is configured.
struct Protocol {
    /// The name in the ready message and in audit records.
    name: &'static str,
    keys: ListenerKeys,
    /// Deletes the protocol's nodes of a deleted topic, namespace or tenant, also on a broker that has no port for it.
    delete_nodes: Option<DeleteNodes>,
}

enum Certificates {
    /// Those that the broker's TLS keys name.
    Shared,
    Own(Box<Tls>),
}

/// What decides the ports of a listener, beside its own keys.
pub(crate) struct Binding<'a> {
    /// The value of `bindAddress`.
    pub(crate) address: IpAddr,
    pub(crate) serving: &'a ServingKeys,
    pub(crate) config: &'a ListenerConfig,
}

/// What the process gives to every listener.
pub(crate) struct Services<'a> {
    pub(crate) monitor: &'a Arc<conditions::Monitor>,
    /// The broker, the connection limits, and the memory budget to which connections are charged.
    pub(crate) network: &'a Network,
    pub(crate) storage: &'a Context,
    pub(crate) serving: &'a ServingKeys,
    /// The advertised host of the broker. An IPv6 address has brackets.
    pub(crate) host: &'a str,
    /// `None` if authentication is disabled.
    pub(crate) authentication: Option<&'a Authentication>,
    /// The size limits for the names and properties that clients send.
    pub(crate) text_limits: TextLimits,
    /// The credentials and TLS settings for connections to other brokers.
    pub(crate) to_brokers: &'a ClientOptions,
    /// The web pages that may use a loopback port.
    pub(crate) origins: &'a OriginCheck,
    /// Collects what the listeners add to the broker's HTTP ports.
    pub(crate) web_apis: std::cell::RefCell<Vec<crate::http_api::Extension>>,
    /// Receives the port through which WebSocket sessions reach this broker without a socket.
    pub(crate) local_port: std::cell::Cell<Option<LocalPort>>,
}

/// The running listener of one protocol.
struct Served {
    /// The addresses that the ready message shows after the broker's own.
    addresses: Vec<String>,
    /// Reads the listener's metrics.
    samples: Arc<dyn Fn() -> Vec<Sample> + Send + Sync>,
    /// Owns the listener, and stops it when it is awaited.
    stop: Pin<Box<dyn Future<Output = ()>>>,
}

/// The reason why the ports of a listener cannot be opened.
#[derive(Debug, Error)]
pub(crate) enum ListenerError {
    #[error(transparent)]
    Refused(AnyError),
    #[error(transparent)]
    Tls(#[from] TlsPortError),
    #[error(transparent)]
    Listen(#[from] ListenError),
}

/// All listeners with their parsed keys.
pub(crate) struct Listeners(Vec<Configured>);

/// Listeners whose configuration is valid, each with its own certificates if it has any.
pub(crate) struct CheckedListeners {
    listeners: Vec<(Configured, Option<ServerTls>)>,
    need_shared_certificates: bool,
}

/// Listeners whose ports are bound but not served yet.
pub(crate) struct BoundListeners(Vec<(Configured, Vec<Bound>)>);

/// The listeners that have a port, by the names of their protocols.
pub(crate) struct RunningListeners(Vec<(&'static str, Served)>);

/// A row of [`LISTENERS`].
struct Entry {
    protocol: fn() -> Protocol,
    parse: fn(&Values) -> Result<Arc<dyn Listener>, ConfigError>,
    start_rank: u8,
    /// Its ports are the broker's own address. It is started also without a port.
    is_primary: bool,
    /// Closing its connections deletes topics, for which the broker must still accept work.
    stops_early: bool,
}

#[derive(Clone)]
struct Configured {
    entry: &'static Entry,
    listener: Arc<dyn Listener>,
}

/// Returns all keys of the binary.
pub(crate) fn known_keys() -> KnownKeys {
    KnownKeys { listeners: LISTENERS.iter().map(|entry| (entry.protocol)().keys).collect() }
}

/// Returns how much a publish buffer of this size may hold. AMQP has its own rule, because its messages can be larger.
#[cfg(not(feature = "amqp"))]
pub(crate) fn peak_publish_bytes(buffer_bytes: usize, max_message_bytes: usize) -> usize {
    broker::api::Pool::peak(buffer_bytes, max_message_bytes + network::SMALL_FRAME)
}

impl Entry {
    const fn of<L: Listener + 'static>(start_rank: u8) -> Entry {
        Entry {
            protocol: L::protocol,
            parse: |values| Ok(Arc::new(L::parse(values)?)),
            start_rank,
            is_primary: false,
            stops_early: false,
        }
    }
}

impl Services<'_> {
    fn authenticator(&self) -> Option<Authenticator> {
        self.authentication.map(|authentication| authentication.authenticator.clone())
    }
}

impl Listeners {
    pub(crate) fn parse(values: &Values) -> Result<Listeners, ConfigError> {
        let parse = |entry: &'static Entry| Ok(Configured { entry, listener: (entry.parse)(values)? });
        LISTENERS.iter().map(parse).collect::<Result<_, _>>().map(Listeners)
    }

    pub(crate) fn runtime(&self) -> Vec<(&'static str, String)> {
        self.0.iter().flat_map(|one| one.listener.runtime()).cloned().collect()
    }

    pub(crate) fn check(
        &self,
        serving: &ServingKeys,
        config: &ListenerConfig,
    ) -> Result<CheckedListeners, ListenerError> {
        let mut checked = CheckedListeners { listeners: Vec::new(), need_shared_certificates: false };
        for one in &self.0 {
            one.listener.check(serving, config).map_err(ListenerError::Refused)?;
            let mut own = None;
            match one.listener.certificates(serving, &config.tls) {
                Some(Certificates::Own(keys)) => own = Some(tls_ports::server_tls(&keys)?),
                Some(Certificates::Shared) => checked.need_shared_certificates = true,
                None => {}
            }
            checked.listeners.push((one.clone(), own));
        }
        Ok(checked)
    }
}

impl CheckedListeners {
    pub(crate) fn need_shared_certificates(&self) -> bool {
        self.need_shared_certificates
    }

    pub(crate) fn have_own_certificates(&self) -> bool {
        self.listeners.iter().any(|(_, own)| own.is_some())
    }

    /// `shared` must be given if [`Self::need_shared_certificates`] says so.
    pub(crate) fn bind(
        self,
        binding: &Binding<'_>,
        shared: Option<&ServerTls>,
    ) -> Result<BoundListeners, ListenerError> {
        let mut bound = Vec::new();
        for (one, own) in self.listeners {
            let ports = one.listener.bind(binding, own.as_ref().or(shared))?;
            ports::warn_about_plaintext((one.entry.protocol)().name, &ports, binding.config);
            bound.push((one, ports));
        }
        Ok(BoundListeners(bound))
    }
}

impl BoundListeners {
    pub(crate) fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.0.iter().flat_map(|(_, ports)| ports).map(|port| port.address.ip())
    }

    /// Returns the plaintext port and the TLS port that make up the broker's own address.
    pub(crate) fn broker_ports(&self) -> [Option<&BoundPort>; 2] {
        [false, true].map(|has_tls| {
            let mut ports = self.0.iter().filter(|(one, _)| one.entry.is_primary).flat_map(|(_, ports)| ports);
            Some(&ports.find(|bound| bound.listener_name.is_none() && bound.wanted.has_tls == has_tls)?.port.listener)
        })
    }

    /// Makes the broker delete the protocols' nodes together with their topics, namespaces and tenants.
    pub(crate) fn follow_deletions(&self, broker: &Broker) {
        for delete_nodes in self.0.iter().filter_map(|(one, _)| (one.entry.protocol)().delete_nodes) {
            broker.on_deletion(delete_nodes);
        }
    }

    /// Starts the listeners that have a port.
    pub(crate) async fn serve(self, services: &Services<'_>) -> Result<RunningListeners, AnyError> {
        let clock = crate::clocks::start(services).await?;
        let mut wanted: Vec<_> =
            self.0.into_iter().filter(|(one, ports)| one.entry.is_primary || !ports.is_empty()).enumerate().collect();
        wanted.sort_by_key(|(_, (one, _))| one.entry.start_rank);
        let mut running = Vec::new();
        for (place, (one, ports)) in wanted {
            let name = (one.entry.protocol)().name;
            running.push((place, (name, one.listener.serve(ports, services, AuditLog::of(name)).await?)));
        }
        running.sort_by_key(|(place, _)| *place);
        let usage = ("usage", usage::serve(services.network));
        let stop = Box::pin(async move {
            if let Some(listener) = clock {
                listener.stop().await;
            }
        });
        let clock = ("clock", Served { addresses: Vec::new(), samples: Arc::new(Vec::new), stop });
        Ok(RunningListeners(running.into_iter().map(|(_, served)| served).chain([usage, clock]).collect()))
    }
}

impl RunningListeners {
    /// Returns the protocols that are served beside the primary one.
    pub(crate) fn names(&self) -> Vec<&'static str> {
        self.announced().map(|(name, _)| *name).collect()
    }

    /// Prints the listeners' lines of the ready message.
    pub(crate) fn announce(&self) {
        for (protocol, served) in self.announced() {
            print_line(&format!("  {protocol:<10}{}", served.addresses.join(", ")));
        }
    }

    /// Returns the first address of a protocol that is served.
    pub(crate) fn address(&self, protocol: &str) -> Option<String> {
        self.0.iter().find(|(name, _)| *name == protocol)?.1.addresses.first().cloned()
    }

    /// Returns a function that reads the metrics of all listeners.
    pub(crate) fn samples_source(&self) -> impl Fn() -> Vec<Sample> + Send + Sync + use<> {
        let sources: Vec<_> = self.0.iter().map(|(_, served)| Arc::clone(&served.samples)).collect();
        move || sources.iter().flat_map(|samples| samples()).collect()
    }

    /// Stops the listeners that need a working broker for that. Call it only when other brokers have all topics.
    pub(crate) async fn stop_early(&mut self) {
        let is_early = |name: &str| LISTENERS.iter().any(|entry| entry.stops_early && (entry.protocol)().name == name);
        for (_, served) in self.0.extract_if(.., |(name, _)| is_early(name)) {
            served.stop.await;
        }
    }

    pub(crate) async fn stop(self) {
        for (_, served) in self.0 {
            served.stop.await;
        }
    }

    fn announced(&self) -> impl Iterator<Item = &(&'static str, Served)> {
        self.0.iter().filter(|(_, served)| !served.addresses.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use hulse_config::ProcessKind;

    use super::*;

    /// Parses the `KEY=VALUE` words of `sets` for a standalone.
    pub(super) fn parse<L: Listener>(sets: &str) -> Result<L, String> {
        let sets: Vec<String> = sets.split_whitespace().map(str::to_owned).collect();
        let values = Values::read(known_keys(), ProcessKind::Standalone, None, &sets).unwrap();
        L::parse(&values).map_err(|error| error.to_string())
    }

    #[test]
    fn no_two_tables_have_the_same_key() {
        for process in [ProcessKind::Standalone, ProcessKind::Broker] {
            let mut keys: Vec<&str> = known_keys().rows(process).iter().map(|row| row[0]).collect();
            keys.sort_unstable();
            assert_eq!(keys.windows(2).find(|pair| pair[0] == pair[1]), None);
        }
    }

    #[test]
    fn a_listener_shows_the_values_of_all_its_keys() {
        let shown = Listeners::parse(&Values::default()).unwrap().runtime();
        let listed = known_keys().listeners.into_iter().flat_map(|keys| keys.rows);
        assert!(shown.iter().map(|(key, _)| *key).eq(listed.map(|row| row[0])));
    }
}
