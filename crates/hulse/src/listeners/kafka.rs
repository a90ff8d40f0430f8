//! The keys of the Kafka listener, and its start. They have the names of Kafka-on-Pulsar, or else Kafka's.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use broker::api::RetentionPolicies;
use hulse_config::table::{AtLeastOne, Optional, Parse, keys};
use hulse_config::{ConfigError, ListenerConfig, ListenerKeys, Names, ProcessKind, ServingKeys, Tls, Values};
use kafka_listener::{
    Endpoint, GroupSettings, KafkaListener, Mechanism, RecordSettings, Settings, ShareSettings, TransactionSettings,
};
use network::AuditLog;
use thiserror::Error;
use tls::ServerTls;
use tracing::{info, warn};

use super::ports::{Bound, ListenError, listen};
use super::values::{Address, NamePart, SystemNamespace};
use super::{Binding, Certificates, Listener, Protocol, Served, Services};
use crate::process::AnyError;

/// The port that a standalone opens without being asked to, if it runs on [`DEFAULT_PULSAR_PORTS`].
const DEFAULT_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 9092);
const DEFAULT_NAME: &str = "PLAINTEXT";

/// The defaults of `brokerServicePort` and `webServicePort`.
const DEFAULT_PULSAR_PORTS: (u16, u16) = (6650, 8080);

/// Keys of Kafka-on-Pulsar that have no effect, or prefixes of such keys, each group with the reason.
const IGNORED: &[(&[&str], &str)] = &[
    (&["messagingProtocols"], "Kafka's protocol is built in and enabled by kafkaListeners; plugins cannot be loaded"),
    (
        &["offsetsMessageTTL", "systemTopicRetentionSizeInMB", "offsetsTopicCompressionCodec"],
        "committed offsets are stored uncompressed, and expire only by offsetsRetentionMinutes",
    ),
    (
        &["maxReadEntriesNum", "numSendKafkaResponseThreads", "brokerLookupTimeoutMs", "kopAuthorizationCache"],
        "the key tunes a part of Kafka-on-Pulsar that Hulse does not have",
    ),
    (
        &[
            "kafkaTxnProducerState",
            "kafkaTxnAbortTimedOut",
            "kafkaTransactionProducerIdsStoredOnPulsar",
            "kafkaBrokerId",
        ],
        "Kafka's transactions are the broker's own, and node ids are derived from the brokers' addresses",
    ),
    (&["kopOauth2"], "OAUTHBEARER tokens are checked by the providers in authenticationProviders"),
    (
        &["kopSchemaRegistry"],
        "the schema registry is always served on the HTTP ports, below /schema-registry/TENANT/NAMESPACE",
    ),
    (
        &["kopPrometheusStats", "kopEnableGroupLevelConsumerMetrics"],
        "the Kafka listener's metrics are not configurable",
    ),
    (&["kopSsl", "kopTls"], "Kafka ports use the broker's TLS keys, such as tlsCertificateFilePath"),
];

/// How the connections of a Kafka port are secured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SecurityProtocol {
    has_tls: bool,
    has_sasl: bool,
}

/// A list of `NAME://host:port` with different names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct KafkaAddresses(Vec<Address>);

/// The security protocols by listener name.
#[derive(Clone, Debug)]
pub(super) struct ProtocolMap(Vec<(String, SecurityProtocol)>);

/// The enabled SASL mechanisms.
#[derive(Clone, Debug)]
pub(super) struct Mechanisms(Vec<Mechanism>);

/// The name of a format for stored entries.
#[derive(Clone, Debug)]
pub(super) struct EntryFormat(String);

/// The name of a compression codec.
#[derive(Clone, Debug)]
pub(super) struct Codec(String);

/// How often a share group delivers a record at most.
#[derive(Clone, Copy, Debug)]
pub(super) struct DeliveryLimit(u32);

/// How many records of a partition a share group locks at most.
#[derive(Clone, Copy, Debug)]
pub(super) struct LockLimit(u32);

/// The milliseconds for which a share group locks a record.
#[derive(Clone, Copy, Debug)]
pub(super) struct LockDuration(u32);

impl Parse for SecurityProtocol {
    const EXPECTED: &'static str = "PLAINTEXT, SSL, SASL_PLAINTEXT or SASL_SSL";
    fn parse(text: &str) -> Option<Self> {
        let text = text.to_ascii_uppercase();
        let transport = text.strip_prefix("SASL_").unwrap_or(&text);
        let protocol = Self { has_tls: transport == "SSL", has_sasl: transport != text };
        ["PLAINTEXT", "SSL"].contains(&transport).then_some(protocol)
    }
}

impl Parse for KafkaAddresses {
    const EXPECTED: &'static str =
        "addresses with different names, separated by commas, such as PLAINTEXT://0.0.0.0:9092,SSL://0.0.0.0:9093";
    fn parse(text: &str) -> Option<Self> {
        let addresses = Address::list(text)?;
        let is_new = |(at, one): (usize, &Address)| addresses[..at].iter().all(|other| other.name != one.name);
        addresses.iter().enumerate().all(is_new).then_some(Self(addresses))
    }
}

impl Parse for ProtocolMap {
    const EXPECTED: &'static str = "pairs such as INTERNAL:PLAINTEXT, separated by commas; the protocols are PLAINTEXT, SSL, SASL_PLAINTEXT and SASL_SSL";
    fn parse(text: &str) -> Option<Self> {
        let pair = |item: &String| {
            let (name, protocol) = item.split_once(':')?;
            Some((name.to_ascii_uppercase(), SecurityProtocol::parse(protocol)?))
        };
        Names::parse(text)?.0.iter().map(pair).collect::<Option<_>>().map(Self)
    }
}

impl Parse for Mechanisms {
    const EXPECTED: &'static str = "some of PLAIN, SCRAM-SHA-256, SCRAM-SHA-512 and OAUTHBEARER, separated by commas";
    fn parse(text: &str) -> Option<Self> {
        let known = |name: &String| Mechanism::ALL.into_iter().find(|known| known.name().eq_ignore_ascii_case(name));
        Names::parse(text)?.0.iter().map(known).collect::<Option<_>>().map(Self)
    }
}

impl Parse for EntryFormat {
    const EXPECTED: &'static str = "auto, pulsar, kafka or mixed_kafka";
    fn parse(text: &str) -> Option<Self> {
        one_of(text, &["auto", "pulsar", "kafka", "mixed_kafka"]).map(Self)
    }
}

impl Parse for Codec {
    const EXPECTED: &'static str = "none, gzip, snappy, lz4 or zstd";
    fn parse(text: &str) -> Option<Self> {
        one_of(text, &["none", "gzip", "snappy", "lz4", "zstd"]).map(Self)
    }
}

impl Parse for DeliveryLimit {
    const EXPECTED: &'static str = "a whole number from 2 to 25";
    fn parse(text: &str) -> Option<Self> {
        between(text, ShareSettings::DELIVERIES).map(Self)
    }
}

impl Parse for LockLimit {
    const EXPECTED: &'static str = "a whole number from 100 to 10000";
    fn parse(text: &str) -> Option<Self> {
        between(text, ShareSettings::LOCKS).map(Self)
    }
}

impl Parse for LockDuration {
    const EXPECTED: &'static str = "a whole number from 1000 to 2147483647";
    fn parse(text: &str) -> Option<Self> {
        between(text, [1000, i32::MAX.unsigned_abs()]).map(Self)
    }
}

fn between(text: &str, [min, max]: [u32; 2]) -> Option<u32> {
    text.parse().ok().filter(|number| (min..=max).contains(number))
}

fn one_of(text: &str, words: &[&str]) -> Option<String> {
    Some(text.to_ascii_lowercase()).filter(|word| words.contains(&word.as_str()))
}

keys! {
    /// The keys of the Kafka listener.
    KafkaKeys;
    "kafkaListeners" listeners: KafkaAddresses = "", "addresses", "Comma-separated ports for Kafka's protocol, such as PLAINTEXT://0.0.0.0:9092. If the key is not set, `hulse standalone` on its default ports opens 127.0.0.1:9092 if that is free; an empty value prevents that.";
    "listeners" old_listeners: KafkaAddresses = "", "addresses", "Older name of kafkaListeners.";
    "kafkaAdvertisedListeners" advertised: KafkaAddresses = "", "addresses", "The addresses that Kafka clients are given, by the names in kafkaListeners. By default a port is advertised as it is bound, or with advertisedAddress if it is bound to all addresses.";
    "kafkaProtocolMap" protocols: ProtocolMap = "", "pairs", "The security protocol of each name in kafkaListeners that is not itself the name of one, such as INTERNAL:PLAINTEXT,EXTERNAL:SASL_SSL.";
    "kafkaTenant" tenant: NamePart = "public", "name", "The tenant of Kafka topic names without a slash, unless the SASL user name selects another.";
    "kafkaNamespace" namespace: NamePart = "default", "name", "The namespace of Kafka topic names without a slash, unless the SASL user name selects another.";
    "kafkaMetadataTenant" metadata_tenant: NamePart = "public", "name", "The tenant that stores the offsets and transactions of Kafka clients.";
    "kafkaMetadataNamespace" metadata_namespace: SystemNamespace = "__kafka", "name", "The namespace that stores the offsets and transactions of Kafka clients. Its name must begin with `__`.";
    "kafkaManageSystemNamespaces" creates_internal_topics: bool = "true", "", "Create kafkaMetadataNamespace and its partitioned topics `__consumer_offsets` and `__transaction_state` when they are first needed. If false, an operator must create them.";
    "kafkaEnableMultiTenantMetadata" has_metadata_per_tenant: bool = "true", "", "Store the offsets and transactions of a Kafka client in the tenant that its SASL user name selects.";
    "kopAllowedNamespaces" listed_namespaces: Names = "", "names", "Comma-separated namespaces whose topics Kafka clients see in the list of all topics, in addition to their own. `tenant/*` and `*` stand for several.";
    "saslAllowedMechanisms" mechanisms: Mechanisms = "PLAIN,SCRAM-SHA-256,SCRAM-SHA-512,OAUTHBEARER", "names", "The SASL mechanisms with which Kafka clients may authenticate if authenticationEnabled is true.";
    "failedAuthenticationDelayMs" failed_authentication_delay_ms: u32 = "300", "ms", "Delay before a Kafka client is told that its authentication has failed.";
    "kafkaEnableAuthorizationForceGroupIdCheck" checks_group_id: bool = "false", "", "Apply the permissions on subscription names to the ids of Kafka groups.";
    "connectionMaxIdleMs" max_idle_ms: i64 = "600000", "ms", "Time after which a Kafka connection without requests is closed. -1 or 0 means never.";
    "maxQueuedRequests" max_queued_requests: AtLeastOne = "500", "requests", "Maximum number of unanswered requests of a Kafka connection. At this limit the broker stops reading from it.";
    "requestTimeoutMs" request_timeout_ms: AtLeastOne = "30000", "ms", "Maximum time for which the broker goes on with the Produce requests of a Kafka client that has disconnected.";
    "entryFormat" entry_format: EntryFormat = "auto", "name", "How the records of Kafka producers are stored. auto keeps compressed batches as produced, and converts them for other clients; until the cluster version allows that, and beside Java brokers, it means pulsar, which converts all before storing them. With kafka or mixed_kafka, Pulsar clients need a plug-in.";
    "kafkaCompressionType" compression: Codec = "none", "name", "The codec of the record batches into which Pulsar entries are converted for Kafka consumers: none, gzip, snappy, lz4 or zstd.";
    "skipMessagesWithoutIndex" skips_messages_without_index: bool = "false", "", "Let Kafka consumers skip entries that a Java broker has stored without an index, instead of failing on them.";
    "kafkaLogRetentionCheckIntervalMs" log_retention_check_ms: AtLeastOne = "300000", "ms", "Interval at which Kafka partitions without clients are loaded for retention and compaction.";
    "groupMinSessionTimeoutMs" min_session_timeout_ms: u32 = "6000", "ms", "Shortest session timeout that a member of a Kafka group may ask for.";
    "groupMaxSessionTimeoutMs" max_session_timeout_ms: u32 = "1800000", "ms", "Longest session timeout that a member of a Kafka group may ask for.";
    "groupInitialRebalanceDelayMs" initial_rebalance_delay_ms: Optional = "", "ms", "Time for which a new Kafka group waits for more members before its first rebalance. If empty, it is 3000 in a cluster and 0 on a standalone.";
    "group.consumer.session.timeout.ms" consumer_session_timeout_ms: AtLeastOne = "45000", "ms", "Session timeout of Kafka consumers with group.protocol=consumer, unless their group sets consumer.session.timeout.ms. It is kept between groupMinSessionTimeoutMs and groupMaxSessionTimeoutMs.";
    "group.consumer.heartbeat.interval.ms" consumer_heartbeat_interval_ms: AtLeastOne = "5000", "ms", "Interval between the heartbeats of Kafka consumers with group.protocol=consumer, unless their group sets consumer.heartbeat.interval.ms. It is at most a third of the session timeout.";
    "group.share.max.size" max_share_members: AtLeastOne = "200", "members", "Maximum number of members of a Kafka share group.";
    "group.share.delivery.count.limit" max_share_deliveries: DeliveryLimit = "5", "deliveries", "Maximum number of times that a Kafka share group delivers a record, from 2 to 25, unless the group sets share.delivery.count.limit.";
    "group.share.partition.max.record.locks" max_share_locks: LockLimit = "2000", "records", "Maximum number of locked records of a Kafka share group in one partition, from 100 to 10000, unless the group sets share.partition.max.record.locks.";
    "group.share.record.lock.duration.ms" share_lock_duration_ms: LockDuration = "30000", "ms", "Time after which a record returns to its Kafka share group if it is neither acknowledged nor renewed, unless the group sets share.record.lock.duration.ms. It is at least 1000.";
    "group.share.session.timeout.ms" share_session_timeout_ms: AtLeastOne = "45000", "ms", "Session timeout of the members of a Kafka share group, unless the group sets share.session.timeout.ms.";
    "group.share.heartbeat.interval.ms" share_heartbeat_interval_ms: AtLeastOne = "5000", "ms", "Interval between the heartbeats of the members of a Kafka share group, unless the group sets share.heartbeat.interval.ms. It is at most half of the session timeout.";
    "offsetsTopicNumPartitions" offsets_partitions: AtLeastOne = "50", "partitions", "Number of partitions with which the topic of Kafka's committed offsets is created.";
    "offsetMetadataMaxSize" max_offset_metadata_bytes: u32 = "4096", "bytes", "Maximum size of the metadata of an offset that a Kafka client commits.";
    "offsetsRetentionMinutes" offsets_retention_minutes: AtLeastOne = "10080", "min", "Time for which the offsets of a Kafka group are kept after its last member has left.";
    "offsetsRetentionCheckIntervalMs" offsets_retention_check_ms: AtLeastOne = "600000", "ms", "Interval between checks for expired offsets of Kafka groups.";
    "offsetCommitTimeoutMs" commit_timeout_ms: AtLeastOne = "5000", "ms", "Maximum time that a Kafka client's commit of offsets waits until they are durable.";
    "kafkaTransactionCoordinatorEnabled" transactions: bool = "true", "", "Offer transactions to Kafka clients, provided that transactionCoordinatorEnabled is true.";
    "kafkaTxnLogTopicNumPartitions" transaction_log_partitions: AtLeastOne = "50", "partitions", "Number of partitions with which the topic of Kafka's transactional ids is created.";
    "transaction.max.timeout.ms" max_transaction_timeout_ms: AtLeastOne = "900000", "ms", "Longest transaction timeout that a Kafka producer may ask for. Flink's exactly-once sink asks for 3600000 by default.";
    "kafkaTransactionalIdExpirationEnable" expires_transactional_ids: bool = "true", "", "Forget Kafka's transactional ids after kafkaTransactionalIdExpirationMs without use.";
    "kafkaTransactionalIdExpirationMs" transactional_id_expiration_ms: i64 = "604800000", "ms", "Time after which an unused transactional id of a Kafka producer is forgotten. -1 or 0 means never.";
}

/// The configuration of the Kafka listener.
pub(super) struct Kafka {
    keys: KafkaKeys,
    /// The configured ports.
    ports: Vec<KafkaPort>,
    /// Whether this is a standalone whose operator has said nothing about Kafka ports.
    may_open_default_port: bool,
}

/// A configured Kafka port.
#[derive(Clone, Debug, PartialEq, Eq)]
struct KafkaPort {
    bound: Address,
    advertised: Option<Address>,
    protocol: SecurityProtocol,
}

/// A port that would look protected without being so.
#[derive(Debug, Error)]
#[error(
    "the Kafka listener {name} uses SASL, which needs authenticationEnabled=true; without it, use PLAINTEXT or SSL"
)]
struct SaslWithoutAuthentication {
    name: String,
}

#[async_trait(?Send)]
impl Listener for Kafka {
    fn protocol() -> Protocol {
        let keys = ListenerKeys { rows: KafkaKeys::rows(), ignored: IGNORED };
        Protocol { name: "Kafka", keys, delete_nodes: Some(kafka_listener::delete_nodes) }
    }

    fn parse(values: &Values) -> Result<Kafka, ConfigError> {
        let keys = KafkaKeys::parse(values)?;
        let (key, listeners) = match &keys.listeners.0[..] {
            [] => ("listeners", &keys.old_listeners.0[..]),
            listeners => ("kafkaListeners", listeners),
        };
        let is_unset = values.text("kafkaListeners").or(values.text("listeners")).is_none();
        let may_open_default_port = is_unset && values.process() == ProcessKind::Standalone;
        let is_bound = |name: &str| {
            listeners.iter().any(|bound| bound.name == name) || may_open_default_port && name == DEFAULT_NAME
        };
        if !keys.advertised.0.iter().all(|one| is_bound(&one.name)) {
            return Err(values.bad_value("kafkaAdvertisedListeners", "only names that kafkaListeners has"));
        }
        let port = |bound: &Address| {
            let mapped = keys.protocols.0.iter().find(|(name, _)| *name == bound.name).map(|(_, protocol)| *protocol);
            let unknown = || {
                values.bad_value(
                    key,
                    "the names PLAINTEXT, SSL, SASL_PLAINTEXT and SASL_SSL, or those in kafkaProtocolMap",
                )
            };
            let protocol = mapped.or_else(|| SecurityProtocol::parse(&bound.name)).ok_or_else(unknown)?;
            let advertised = keys.advertised.0.iter().find(|one| one.name == bound.name).cloned();
            Ok(KafkaPort { bound: bound.clone(), advertised, protocol })
        };
        let ports = listeners.iter().map(port).collect::<Result<Vec<_>, ConfigError>>()?;
        if ports.iter().any(|port| port.protocol.has_tls) {
            check_no_key_stores(values)?;
        }
        Ok(Kafka { keys, ports, may_open_default_port })
    }

    fn runtime(&self) -> &[(&'static str, String)] {
        &self.keys.runtime
    }

    fn check(&self, _: &ServingKeys, config: &ListenerConfig) -> Result<(), AnyError> {
        match self.ports.iter().find(|port| port.protocol.has_sasl && !config.authentication.keys.is_enabled) {
            Some(port) => Err(SaslWithoutAuthentication { name: port.bound.name.clone() }.into()),
            None => Ok(()),
        }
    }

    fn certificates(&self, _: &ServingKeys, _: &Tls) -> Option<Certificates> {
        self.ports.iter().any(|port| port.protocol.has_tls).then_some(Certificates::Shared)
    }

    fn bind(&self, binding: &Binding<'_>, tls: Option<&ServerTls>) -> Result<Vec<Bound>, ListenError> {
        let open = |ports: &[KafkaPort]| {
            listen("kafkaListeners", ports.iter().map(|port| port.bound.wanted(port.protocol.has_tls)), tls)
        };
        let Binding { serving, config, .. } = binding;
        let has_default_ports = (serving.broker_service_port, serving.web_service_port) == DEFAULT_PULSAR_PORTS;
        if !self.may_open_default_port || !has_default_ports && self.keys.advertised.0.is_empty() {
            return open(&self.ports);
        }
        if !(config.has_plaintext_port && config.has_plaintext_web_port) {
            warn!(
                "the default port for Kafka clients stays closed, because it has no TLS: set kafkaListeners to \
                 SASL_SSL://HOST:9093 or SSL://HOST:9093, or to an empty value if you have no Kafka clients"
            );
            return Ok(Vec::new());
        }
        // Nobody outside a container reaches its loopback address.
        let host = if crate::container::has_published_ports() { binding.address } else { DEFAULT_ADDRESS.ip() };
        let address = SocketAddr::new(host, DEFAULT_ADDRESS.port());
        Ok(open(&[KafkaPort::plaintext(address)]).unwrap_or_else(|_| {
            info!(%address, "the default port for Kafka clients is in use: set kafkaListeners for another");
            Vec::new()
        }))
    }

    async fn serve(&self, ports: Vec<Bound>, services: &Services<'_>, audit: AuditLog) -> Result<Served, AnyError> {
        let configured = if self.may_open_default_port {
            let advertised = || self.keys.advertised.0.first().cloned();
            ports
                .iter()
                .map(|port| KafkaPort { advertised: advertised(), ..KafkaPort::plaintext(port.address) })
                .collect()
        } else {
            self.ports.clone()
        };
        let endpoint = |(KafkaPort { bound, advertised, protocol }, Bound { address, port, .. })| {
            // An operator who sets both keys may want all clients to pass through a proxy.
            let is_exact = advertised.is_some() && !self.may_open_default_port;
            let Address { name, host: given, port: number } = advertised.unwrap_or(bound);
            let is_wildcard = given.is_empty() || given.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified());
            let host = if is_wildcard { services.host.trim_matches(['[', ']']).to_owned() } else { given };
            let is_loopback = host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
            Endpoint {
                name,
                port,
                connects_directly: if is_loopback && !is_exact { crate::container::is_sibling } else { |_| false },
                advertised_host: host,
                advertised_port: if number == 0 { address.port() } else { number },
                accepts_certificates: !protocol.has_sasl,
            }
        };
        let endpoints: Vec<Endpoint> = configured.into_iter().zip(ports).map(endpoint).collect();
        let shown = |Endpoint { advertised_host: host, advertised_port: port, .. }: &Endpoint| {
            if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
        };
        let (addresses, settings) = (endpoints.iter().map(shown).collect(), self.keys.settings(services, audit));
        let listener =
            KafkaListener::serve(services.network, services.storage.metadata.clone(), settings, endpoints).await?;
        Ok(Served { addresses, samples: Arc::new(listener.samples_source()), stop: Box::pin(listener.stop()) })
    }
}

impl KafkaPort {
    fn plaintext(address: SocketAddr) -> KafkaPort {
        let (host, port) = (address.ip().to_string(), address.port());
        let protocol = SecurityProtocol { has_tls: false, has_sasl: false };
        KafkaPort { bound: Address { name: DEFAULT_NAME.to_owned(), host, port }, advertised: None, protocol }
    }
}

impl KafkaKeys {
    fn settings(&self, services: &Services<'_>, audit: AuditLog) -> Settings {
        let (broker, serving) = (services.network.broker(), services.serving);
        let ms = |count: u32| Duration::from_millis(count.into());
        let positive_ms = |count: i64| u64::try_from(count).ok().filter(|count| *count > 0).map(Duration::from_millis);
        let default_delay_ms = if broker.config().initializes_cluster { 0 } else { 3000 };
        Settings {
            namespace: self.tenant.with(&self.namespace),
            metadata_namespace: self.metadata_tenant.with(&self.metadata_namespace.0),
            creates_internal_topics: self.creates_internal_topics,
            has_metadata_per_tenant: self.has_metadata_per_tenant,
            listed_namespaces: self.listed_namespaces.0.clone(),
            authenticator: services.authenticator(),
            audit,
            mechanisms: self.mechanisms.0.clone(),
            failed_authentication_delay: ms(self.failed_authentication_delay_ms),
            max_idle: positive_ms(self.max_idle_ms),
            max_queued_requests: self.max_queued_requests.0 as usize,
            request_timeout: ms(self.request_timeout_ms.0),
            default_retention: RetentionPolicies {
                retention_time_in_minutes: serving.default_retention_time_in_minutes,
                retention_size_in_mb: serving.default_retention_size_in_mb,
            },
            records: RecordSettings {
                entry_format: self.entry_format.0.clone(),
                compression: self.compression.0.clone(),
                skips_messages_without_index: self.skips_messages_without_index,
                retention_check_interval: ms(self.log_retention_check_ms.0),
            },
            groups: GroupSettings {
                min_session_timeout: ms(self.min_session_timeout_ms),
                max_session_timeout: ms(self.max_session_timeout_ms),
                consumer_session_timeout_ms: self.consumer_session_timeout_ms.0,
                consumer_heartbeat_interval_ms: self.consumer_heartbeat_interval_ms.0,
                initial_rebalance_delay: ms(self.initial_rebalance_delay_ms.0.unwrap_or(default_delay_ms)),
                offsets_retention: 60_000 * ms(self.offsets_retention_minutes.0),
                offsets_retention_check_interval: ms(self.offsets_retention_check_ms.0),
                commit_timeout: ms(self.commit_timeout_ms.0),
                offsets_partitions: self.offsets_partitions.0,
                max_metadata_bytes: self.max_offset_metadata_bytes as usize,
                checks_group_id: self.checks_group_id,
            },
            share_groups: ShareSettings {
                max_members: self.max_share_members.0 as usize,
                max_deliveries: self.max_share_deliveries.0,
                max_locks: self.max_share_locks.0,
                lock_duration: ms(self.share_lock_duration_ms.0),
                session_timeout: ms(self.share_session_timeout_ms.0),
                heartbeat_interval: ms(self.share_heartbeat_interval_ms.0),
            },
            transactions: TransactionSettings {
                is_enabled: self.transactions && broker.has_transactions(),
                log_partitions: self.transaction_log_partitions.0,
                max_timeout_ms: self.max_transaction_timeout_ms.0,
                id_expiration: positive_ms(self.transactional_id_expiration_ms)
                    .filter(|_| self.expires_transactional_ids),
            },
        }
    }
}

/// Refuses the TLS keys of Kafka-on-Pulsar that restrict who may connect, or that name the server's identity.
fn check_no_key_stores(values: &Values) -> Result<(), ConfigError> {
    for key in ["kopSslKeystoreLocation", "kopSslTruststoreLocation", "kopSslClientAuth", "kopSslCipherSuites"] {
        if values.text(key).is_some_and(|text| !["", "none"].contains(&text)) {
            let why = "Kafka ports use the broker's PEM files and TLS keys: tlsCertificateFilePath, tlsKeyFilePath, \
                       tlsTrustCertsFilePath, tlsRequireTrustedClientCertOnConnect and tlsCiphers";
            return Err(values.unenforced(key, "", why));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ports(sets: &str) -> Result<String, String> {
        let config: Kafka = crate::listeners::tests::parse(sets)?;
        let shown = config.ports.iter().map(|KafkaPort { bound, advertised, protocol }| {
            let advertised = advertised.as_ref().map_or("-", |address| &address.host);
            format!("{} {} {advertised} tls={} sasl={};", bound.host, bound.port, protocol.has_tls, protocol.has_sasl)
        });
        Ok(shown.chain(config.may_open_default_port.then(|| "default".to_owned())).collect())
    }

    #[test]
    fn listeners_get_their_protocols_and_advertised_addresses() {
        for (sets, expected) in [
            ("", "default"),
            ("kafkaListeners=", ""),
            ("kafkaAdvertisedListeners=PLAINTEXT://localhost:1", "default"),
            ("listeners=SASL_SSL://[::1]:1", "::1 1 - tls=true sasl=true;"),
            (
                "kafkaListeners=in://a:1,SSL://:2 kafkaProtocolMap=in:SASL_PLAINTEXT kafkaAdvertisedListeners=SSL://b:3",
                "a 1 - tls=false sasl=true; 2 b tls=true sasl=false;",
            ),
        ] {
            assert_eq!(ports(sets).as_deref(), Ok(expected), "{sets}");
        }
        for (sets, expected) in [
            ("kafkaListeners=9092", "such as PLAINTEXT://"),
            ("kafkaListeners=SSL://a:1,SSL://a:2", "different names"),
            ("kafkaListeners=in://a:1", "kafkaProtocolMap"),
            ("kafkaAdvertisedListeners=SSL://a:1", "only names that kafkaListeners has"),
            ("kafkaListeners=SSL://a:1 kopSslClientAuth=required", "tlsRequireTrustedClientCertOnConnect"),
            ("kafkaMetadataNamespace=kafka", "begins with `__`, because"),
            ("saslAllowedMechanisms=GSSAPI", "OAUTHBEARER"),
            ("group.share.delivery.count.limit=26", "from 2 to 25"),
            ("group.share.partition.max.record.locks=99", "from 100 to 10000"),
            ("group.share.record.lock.duration.ms=999", "from 1000"),
        ] {
            assert!(ports(sets).unwrap_err().contains(expected), "{sets}");
        }
    }
}
