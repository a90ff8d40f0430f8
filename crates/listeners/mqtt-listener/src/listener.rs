//! Starts and stops the MQTT ports, and holds what their connections share.

use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use authentication::Authenticator;
use authorization::Caller;
use broker::api::{
    Access, Broker, BrokerError, BrokerErrorKind, Domain, NamespaceName, Pool, Session, TenantBudget, TopicName,
};
use gateway::Gateway;
use metadata::MetadataStore;
use network::{Listener, Network, Port, Protocol, Transport};
use peers::{Offer, Owner, PeerPort, Peers};
use runtime::TaskKind;
use runtime::clock::since_start;
use telemetry::Sample;
use tokio::task::JoinHandle;

use crate::acl::{Acl, Rights};
use crate::calls;
use crate::handshake::{self, Packets};
use crate::mapping::Mapping;
use crate::names::{Filter, Scope};
use crate::partition::{self, Partitions};
use crate::records::SessionKey;
use crate::retaining::Retaining;
use crate::router::Router;
use crate::rule_changes::{self, RuleStore};
use crate::rules::Rules;
use crate::session::Accounts;
use crate::topic_index::TopicIndex;
use crate::websocket::WebSocketPort;

const LOG: &str = "__system_log_sessions";

/// The number of a tenant's absent sessions that move to the router at once.
const CONCURRENT_REROUTINGS: usize = 32;

/// A compressed or chunked message may be this many times larger than the broker's maximum message size.
const EXPANSION: usize = 4;

/// For so long after the start, stored wildcards keep the names that an earlier ACL file has allowed them.
pub(crate) const ACL_GRACE_DAYS: u64 = 7;

/// For how long a stop waits to store what the clients have acknowledged.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(1);

/// The configuration of the listener.
#[derive(Clone)]
pub struct Settings {
    /// The scope of names that state none.
    pub scope: Scope,
    /// The namespace of the system log. Its local name begins with `__`.
    pub metadata_namespace: NamespaceName,
    /// The number of partitions with which the log is created.
    pub log_partitions: u32,
    /// `None` while authentication is disabled.
    pub authenticator: Option<Authenticator>,
    /// Pulsar's names of the authentication methods that clients may use.
    pub methods: Vec<&'static str>,
    pub max_packet_bytes: usize,
    pub receive_maximum: u16,
    /// The longest keep-alive of an MQTT 5 client.
    pub max_keep_alive_s: Option<u16>,
    pub max_session_expiry_s: u32,
    pub max_sessions: u64,
    /// The most entries that wait for a persistent session in one topic or partition.
    pub max_backlog: Option<u64>,
    /// The limit for the retained messages of one namespace.
    pub max_retained_bytes: usize,
    pub mapping: Mapping,
    /// The rules of `mqttTopicMappings`. The stored ones apply.
    pub rules: Rules,
    pub acl: Option<Arc<Acl>>,
}

/// The bound ports.
pub struct Endpoints {
    pub mqtt: Vec<Port>,
    pub websocket: Vec<(Port, http_server::OriginCheck)>,
    /// The port to which other brokers connect. `None` on a standalone.
    pub for_brokers: Option<PeerPort>,
}

/// A running listener for MQTT. Call [`Self::stop`] before shutting down the broker.
pub struct MqttListener {
    shared: Arc<Shared>,
    /// The WebSocket ports first, because they feed the other.
    listeners: Vec<Listener>,
    supervisor: JoinHandle<()>,
}

pub(crate) struct Shared {
    pub(crate) broker: Broker,
    pub(crate) gateway: Gateway,
    pub(crate) settings: Settings,
    pub(crate) partitions: Partitions,
    /// The shares that tenants have of [`Settings::max_sessions`].
    pub(crate) sessions: TenantBudget,
    pub(crate) accounts: Accounts,
    pub(crate) index: TopicIndex,
    pub(crate) router: Arc<Router>,
    pub(crate) rule_store: RuleStore,
    pub(crate) reroutings: Pool,
    pub(crate) retaining: Retaining,
    /// `None` on a standalone.
    pub(crate) peers: Option<Peers>,
    pub(crate) counters: Counters,
    /// When the ACL file came into force, as a time since the start of the process.
    started: Duration,
}

/// The figures of the sessions that run on this broker.
#[derive(Default)]
pub(crate) struct Counters {
    pub(crate) sessions: AtomicU64,
    pub(crate) subscriptions: AtomicU64,
    pub(crate) connected: AtomicU64,
    pub(crate) most_connected: AtomicU64,
    pub(crate) connects: AtomicU64,
    pub(crate) received: Traffic,
    pub(crate) sent: Traffic,
}

#[derive(Default)]
pub(crate) struct Traffic {
    messages: AtomicU64,
    bytes: AtomicU64,
}

struct MqttPort(Arc<Shared>);

impl MqttListener {
    /// Creates the system log if necessary, and starts serving connections on the shard threads.
    pub async fn serve(
        network: &Network,
        store: Arc<dyn MetadataStore>,
        settings: Settings,
        endpoints: Endpoints,
    ) -> io::Result<MqttListener> {
        let broker = network.broker().clone();
        let log = TopicName::of(Domain::Persistent, &settings.metadata_namespace, LOG).map_err(io::Error::other)?;
        let partitions = broker.create_system_log(&log, settings.log_partitions).await.map_err(|error| {
            let hint = if error.kind == BrokerErrorKind::NotFound {
                "; create the tenant, or set mqttMetadataTenant"
            } else {
                ""
            };
            io::Error::other(format!("cannot create {log} for the sessions of MQTT clients: {error}{hint}"))
        })?;
        let router = Router::new(&broker, &settings);
        let shared = Arc::new(Shared {
            gateway: Gateway::new(broker.clone()),
            sessions: TenantBudget::new("mqttMaxSessions", settings.max_sessions as usize),
            accounts: Accounts::default(),
            index: TopicIndex::new(&router),
            router,
            rule_store: RuleStore::new(store, settings.rules.clone()),
            reroutings: Pool::new(CONCURRENT_REROUTINGS),
            broker,
            settings,
            partitions: Partitions::new(&log, partitions),
            retaining: Retaining::default(),
            peers: network.peers().cloned(),
            counters: Counters::default(),
            started: since_start(),
        });
        rule_changes::load(&shared).await.map_err(io::Error::other)?;
        Router::start(&shared);
        let mqtt = Listener::serve(network, Arc::new(MqttPort(Arc::clone(&shared))), endpoints.mqtt)?;
        let mut listeners = Vec::new();
        for (port, origins) in endpoints.websocket {
            let websocket = WebSocketPort { shared: Arc::clone(&shared), mqtt: mqtt.local_port(), origins };
            listeners.push(Listener::serve(network, Arc::new(websocket), vec![port])?);
        }
        listeners.push(mqtt);
        let offer = Offer { ports: Vec::from_iter(endpoints.for_brokers), ..Offer::default() };
        let (for_sessions, for_calls) = (Arc::clone(&shared), Arc::clone(&shared));
        let relay = move |opening| handshake::accept_relayed(Arc::clone(&for_sessions), opening);
        let answer = move |request| calls::serve(Arc::clone(&for_calls), request);
        // A relayed session needs no buffer of its own: the broker that passes its bytes on does not charge them.
        listeners.extend(Listener::serve_streams(network, &calls::SESSIONS, offer.clone(), relay));
        listeners.extend(Listener::serve_calls(&network.with_own_buffer(), &calls::CALLS, offer, answer));
        network.add_inspector(crate::inspection::INSPECTOR, &shared);
        let supervised = Arc::clone(&shared);
        let supervise = runtime::restarting(move || partition::supervise(Arc::clone(&supervised)));
        let supervisor = runtime::spawn(TaskKind::Duty("MQTT partitions"), supervise);
        Ok(MqttListener { shared, listeners, supervisor })
    }

    /// Returns a function that reads the metrics. Those that MQTT-on-Pulsar has keep their names.
    pub fn samples_source(&self) -> impl Fn() -> Vec<Sample> + Send + Sync + 'static + use<> {
        let shared = Arc::clone(&self.shared);
        move || {
            let Counters { sessions, subscriptions, connected, most_connected, connects, received, sent } =
                &shared.counters;
            let sizes: Vec<_> = shared.partitions.here().map(|partition| partition.retained.lock().size()).collect();
            vec![
                Sample::gauge("mop_active_client_count", connected.load(Relaxed)),
                Sample::counter("mop_total_client_count", connects.load(Relaxed)),
                Sample::gauge("mop_maximum_client_count", most_connected.load(Relaxed)),
                Sample::gauge("mop_sub_count", subscriptions.load(Relaxed)),
                Sample::counter("mop_received_count", received.messages.load(Relaxed)),
                Sample::counter("mop_received_bytes", received.bytes.load(Relaxed)),
                Sample::counter("mop_send_count", sent.messages.load(Relaxed)),
                Sample::counter("mop_send_bytes", sent.bytes.load(Relaxed)),
                Sample::gauge("hulse_mqtt_sessions", sessions.load(Relaxed)),
                Sample::counter("hulse_mqtt_dropped_messages_total", shared.router.dropped()),
                Sample::gauge("hulse_mqtt_retained_messages", sizes.iter().map(|(count, _)| *count as u64).sum()),
                Sample::gauge("hulse_mqtt_retained_bytes", sizes.iter().map(|(_, bytes)| *bytes as u64).sum()),
            ]
        }
    }

    /// Closes the connections. The wills of their clients are published by the next owner of their sessions.
    pub async fn stop(self) {
        self.supervisor.abort();
        // The task ends only by this abort or by a panic, which its thread has already reported.
        let _ = self.supervisor.await;
        futures_util::future::join_all(self.listeners.into_iter().map(Listener::stop)).await;
        let checkpoints: Vec<_> = self.shared.partitions.here().map(|partition| partition.checkpoint()).collect();
        // Without them, the last messages are delivered again.
        let _ = tokio::time::timeout(CHECKPOINT_TIMEOUT, futures_util::future::join_all(checkpoints)).await;
        self.shared.router.stop();
    }
}

impl Protocol for MqttPort {
    type Framing = Packets;

    const ADMITS_BROKERS: bool = true;

    fn serve(self: Arc<Self>, transport: Transport<Packets>) -> impl Future<Output = ()> + 'static {
        let certificate = transport.certificate().map(<[u8]>::to_vec);
        handshake::accept(Arc::clone(&self.0), transport, certificate)
    }
}

impl Shared {
    pub(crate) fn rules(&self) -> Rules {
        self.rule_store.get()
    }

    pub(crate) fn max_unpacked_bytes(&self) -> usize {
        EXPANSION * self.broker.config().max_message_bytes
    }

    /// Returns the broker as a client with this role may use it while it has no connection.
    pub(crate) fn session_of(&self, role: Option<Arc<str>>) -> Session {
        self.broker.session(Caller::new(role, None, None))
    }

    /// Whether more than half of `mqttMaxSessions` or of the memory for sessions is in use.
    pub(crate) fn is_crowded(&self) -> bool {
        [&self.sessions, self.broker.session_memory()].iter().any(|budget| budget.used() > budget.limit() / 2)
    }

    /// Returns the scope of a client's names that have none.
    pub(crate) fn scope_of(&self, caller: &Caller) -> Scope {
        let Scope { domain, namespace } = &self.settings.scope;
        Scope { domain: *domain, namespace: self.broker.roles().home_of(caller).unwrap_or_else(|| namespace.clone()) }
    }

    pub(crate) fn rights_of(&self, client: &SessionKey) -> Rights {
        Rights::of(self.settings.acl.as_deref(), client)
    }

    /// Returns what is left of the grace period of the ACL file.
    pub(crate) fn acl_grace(&self) -> Duration {
        (self.started + Duration::from_secs(ACL_GRACE_DAYS * 24 * 3600)).saturating_sub(since_start())
    }

    /// Whether a filter of a persistent session must keep less than a subscription would, which only the router can do.
    pub(crate) fn limits_backlog(&self, client: &SessionKey, filter: &Filter) -> bool {
        self.settings.max_backlog.is_some()
            || filter.has_wildcard() && !self.rights_of(client).may_read(&filter.scope, filter.path())
    }

    /// Returns the owner of a topic unless that is this broker.
    pub(crate) async fn other_owner(&self, topic: &TopicName) -> Result<Option<(&Peers, Owner)>, BrokerError> {
        let Some(peers) = &self.peers else { return Ok(None) };
        Ok(Owner::other(&self.broker.lookup(topic).await?).map(|owner| (peers, owner)))
    }

    /// Returns the scope, the path and the topic of an MQTT name.
    pub(crate) fn locate<'a>(&self, rules: &Rules, name: &'a str) -> Result<(Scope, &'a str, TopicName), BrokerError> {
        let found =
            self.settings.scope.split(name).and_then(|(scope, path)| Some((rules.topic(&scope, path)?, scope, path)));
        let invalid = || BrokerError::new(BrokerErrorKind::InvalidTopicName, "the topic name is too long, or reserved");
        found.map(|(topic, scope, path)| (scope, path, topic)).ok_or_else(invalid)
    }

    /// Like [`Self::locate`], if the session may publish there.
    pub(crate) async fn authorize_publish<'a>(
        &self,
        rules: &Rules,
        session: &Session,
        name: &'a str,
    ) -> Result<(Scope, &'a str, TopicName), BrokerError> {
        let (scope, path, topic) = self.locate(rules, name)?;
        session.authorize(&Access::produce(topic.clone())).await?;
        Ok((scope, path, topic))
    }
}

impl Traffic {
    pub(crate) fn count(&self, payload_bytes: usize) {
        self.messages.fetch_add(1, Relaxed);
        self.bytes.fetch_add(payload_bytes as u64, Relaxed);
    }
}
