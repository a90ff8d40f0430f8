//! The keys of the MQTT listener, which have the names of MQTT-on-Pulsar, and its start.

use std::net::IpAddr;
use std::sync::Arc;

use async_trait::async_trait;
use authentication::Authenticator;
use broker::api::Domain;
use hulse_config::table::{AtLeastOne, Optional, Parse, keys};
use hulse_config::{ConfigError, ListenerConfig, ListenerKeys, Names, OptionalBool, ServingKeys, Tls, Values};
use mqtt_listener::{Acl, Endpoints, Mapping, MqttListener, Rules, Scope, Settings};
use network::AuditLog;
use peers::PeerPort;
use thiserror::Error;
use tls::ServerTls;

use super::ports::{Bound, ListenError, Wanted, listen};
use super::values::{Address, NamePart};
use super::{Binding, Certificates, Listener, Protocol, Served, Services};
use crate::process::AnyError;

/// Prefixes of MQTT-on-Pulsar's keys that have no effect, each group with the reason.
const IGNORED: &[(&[&str], &str)] = &[
    (
        &["mqttProxy", "mqttNum", "maxPendingSendRequest", "eventCenterCallbackPoolThreadNum", "systemEventEnabled"],
        "every broker serves every MQTT client itself, on the threads of its shards",
    ),
    (&["mqttTls"], "MQTT ports use PEM files: mqttTlsCertificateFilePath and mqttTlsKeyFilePath, or the broker's"),
];

/// The namespace of the log of sessions, in `mqttMetadataTenant`.
const METADATA_NAMESPACE: &str = "__mqtt";

/// A configured MQTT port.
#[derive(Clone, Debug, PartialEq, Eq)]
struct MqttPort {
    wanted: Wanted,
    is_websocket: bool,
}

/// A list of `scheme://host:port`.
#[derive(Clone, Debug)]
pub(super) struct MqttPorts(Vec<MqttPort>);

/// Authentication methods by Pulsar's names. Empty means all.
#[derive(Clone, Debug)]
pub(super) struct Methods(Vec<&'static str>);

/// A number from 1 to 65535.
#[derive(Clone, Copy, Debug)]
pub(super) struct Window(u16);

/// The domain of topic names.
#[derive(Clone, Copy, Debug)]
pub(super) struct TopicDomain(Domain);

impl Parse for MqttPorts {
    const EXPECTED: &'static str = "addresses such as mqtt://0.0.0.0:1883, separated by commas; the schemes are mqtt, mqtt+ssl, ws and ws+ssl, and pre-shared keys are not supported";
    fn parse(text: &str) -> Option<Self> {
        let port = |address: &Address| {
            let (has_tls, is_websocket) = match address.name.as_str() {
                "MQTT" => (false, false),
                "MQTT+SSL" | "MQTTS" => (true, false),
                "WS" => (false, true),
                "WS+SSL" | "WSS" => (true, true),
                _ => return None,
            };
            Some(MqttPort { wanted: address.wanted(has_tls), is_websocket })
        };
        Address::list(text)?.iter().map(port).collect::<Option<_>>().map(Self)
    }
}

impl Parse for Methods {
    const EXPECTED: &'static str = "some of token, basic and mTls, separated by commas";
    fn parse(text: &str) -> Option<Self> {
        let known = |name: &String| match name.to_ascii_lowercase().as_str() {
            "token" => Some("token"),
            "basic" => Some("basic"),
            "mtls" | "tls" => Some("tls"),
            _ => None,
        };
        Names::parse(text)?.0.iter().map(known).collect::<Option<_>>().map(Self)
    }
}

impl Parse for Window {
    const EXPECTED: &'static str = "a whole number from 1 to 65535";
    fn parse(text: &str) -> Option<Self> {
        text.parse().ok().filter(|number| *number >= 1).map(Self)
    }
}

impl Parse for TopicDomain {
    const EXPECTED: &'static str = "persistent or non-persistent";
    fn parse(text: &str) -> Option<Self> {
        text.parse().ok().map(Self)
    }
}

keys! {
    /// The keys of the MQTT listener.
    MqttKeys;
    "mqttListeners" listeners: MqttPorts = "", "addresses", "Comma-separated ports for MQTT, such as mqtt://0.0.0.0:1883. The schemes mqtt+ssl, ws and ws+ssl are for TLS and WebSocket. If empty, MQTT is off. In a cluster, set it on every broker.";
    "defaultTenant" tenant: NamePart = "public", "name", "The tenant of MQTT topic names that do not begin with persistent:// or non-persistent://.";
    "defaultNamespace" namespace: NamePart = "default", "name", "The namespace of MQTT topic names that do not begin with persistent:// or non-persistent://.";
    "defaultTopicDomain" domain: TopicDomain = "persistent", "name", "Whether MQTT topic names that do not say so are persistent or non-persistent. Wildcards need persistent topics.";
    "mqttMessageMaxLength" max_packet_bytes: Optional = "", "bytes", "Maximum size of a packet from an MQTT client. If empty, it is maxMessageSize. MQTT-on-Pulsar's default is 8092.";
    "receiveMaximum" receive_maximum: Window = "65535", "messages", "Maximum number of unacknowledged QoS 1 and 2 messages that an MQTT 5 client may send.";
    "mqttMessageKeyFromProp" key_property: String = "", "name", "The MQTT 5 user property that stands for the key of a message, in both directions.";
    "mqttEventTimeFromProp" event_time_property: String = "", "name", "The MQTT 5 user property that stands for the event time of a message in Unix milliseconds, in both directions.";
    "mqttAutoEventTime" adds_event_time: bool = "false", "", "Give an MQTT message without an event time the time at which it arrives.";
    "mqttAuthenticationEnabled" needs_authentication: bool = "false", "", "Refuse to start unless authenticationEnabled is true. MQTT clients must authenticate whenever that is so, whatever this key says.";
    "mqttAuthorizationEnabled" needs_authorization: bool = "false", "", "Refuse to start unless authorizationEnabled is true. The permissions of MQTT clients are checked whenever that is so, whatever this key says.";
    "mqttAuthenticationMethods" methods: Methods = "", "names", "Comma-separated authentication methods that MQTT clients may use: token, basic, mTls. If empty, those of all authenticationProviders.";
    "mqttTlsCertificateFilePath" tls_certificate: String = "", "file", "Replaces tlsCertificateFilePath for MQTT ports.";
    "mqttTlsKeyFilePath" tls_key: String = "", "file", "Replaces tlsKeyFilePath for MQTT ports.";
    "mqttTlsTrustCertsFilePath" tls_trusted: String = "", "file", "Replaces tlsTrustCertsFilePath for MQTT ports.";
    "mqttTlsProtocols" tls_protocols: String = "", "names", "Replaces tlsProtocols for MQTT ports.";
    "mqttTlsCiphers" tls_ciphers: String = "", "names", "Replaces tlsCiphers for MQTT ports.";
    "mqttTlsAllowInsecureConnection" tls_allows_insecure: OptionalBool = "", "", "Replaces tlsAllowInsecureConnection for MQTT ports.";
    "mqttTlsRequireTrustedClientCertOnConnect" tls_requires_certificate: OptionalBool = "", "", "Replaces tlsRequireTrustedClientCertOnConnect for MQTT ports.";
    "mqttProxyEnabled" has_proxy_port: bool = "false", "", "Open mqttProxyPort as one more MQTT port. Every broker serves every client, so no proxy is needed.";
    "mqttProxyPort" proxy_port: u16 = "5682", "port", "The MQTT port on bindAddress that mqttProxyEnabled opens.";
    "mqttProxyTlsEnabled" has_proxy_tls_port: bool = "false", "", "With mqttProxyEnabled, also open mqttProxyTlsPort.";
    "mqttProxyTlsPort" proxy_tls_port: u16 = "5683", "port", "The port for MQTT over TLS on bindAddress that mqttProxyTlsEnabled opens.";
    "mqttTopicMappings" rules: String = "", "rules", "Comma-separated rules such as `sensors/#=sensors`. The messages of all MQTT names that the filter matches are stored in that topic, with the name as their key. A broker that starts with another value changes these rules for the whole cluster. Not in MQTT-on-Pulsar.";
    "mqttAclFile" acl_file: String = "", "file", "Rights of MQTT clients by topic filter, in the format of mosquitto's ACL file. They apply in addition to the permissions of roles. The file is read at the start. Not in MQTT-on-Pulsar.";
    "mqttMetadataTenant" metadata_tenant: NamePart = "public", "name", "The tenant whose namespace `__mqtt` stores MQTT sessions and retained messages. Not in MQTT-on-Pulsar.";
    "mqttSessionLogPartitions" log_partitions: Optional = "", "partitions", "Number of partitions with which the log of MQTT sessions is created. If empty, it is 16 in a cluster and 1 on a standalone. Not in MQTT-on-Pulsar.";
    "mqttMaxSessions" max_sessions: AtLeastOne = "1000000", "sessions", "Maximum number of MQTT sessions on this broker, connected or stored. Not in MQTT-on-Pulsar.";
    "mqttMaxSessionExpirySeconds" max_session_expiry_s: Optional = "", "s", "Maximum time for which an MQTT session outlives its connection. If empty, clients decide, and a persistent session of MQTT 3.1.1 never ends. Not in MQTT-on-Pulsar.";
    "mqttMaxSessionBacklog" max_backlog: Optional = "", "messages", "Maximum number of messages that wait for a persistent MQTT session in one topic or partition. Older ones are dropped. If empty, only the topic's TTL and backlog quota limit them. Not in MQTT-on-Pulsar.";
    "mqttMaxKeepAliveSeconds" max_keep_alive_s: Optional = "", "s", "The keep-alive that an MQTT 5 client gets if it asks for a longer one or for none. If empty, clients decide. Not in MQTT-on-Pulsar.";
    "mqttMaxRetainedSizeMB" max_retained_mb: u32 = "64", "MB", "Maximum size of the retained MQTT messages of one namespace, which are kept in memory. Not in MQTT-on-Pulsar.";
}

/// The configuration of the MQTT listener.
pub(super) struct Mqtt {
    keys: MqttKeys,
}

/// The other brokers of a cluster cannot reach this one.
#[derive(Debug, Error)]
enum NoPortForBrokers {
    #[error("with brokerClientTlsEnabled, mqttListeners needs a mqtt+ssl:// port for the other brokers")]
    WithTls,
    #[error("mqttListeners needs a mqtt:// port for the other brokers, unless brokerClientTlsEnabled is true")]
    Plaintext,
}

#[async_trait(?Send)]
impl Listener for Mqtt {
    fn protocol() -> Protocol {
        let keys = ListenerKeys { rows: MqttKeys::rows(), ignored: IGNORED };
        Protocol { name: "MQTT", keys, delete_nodes: Some(mqtt_listener::delete_nodes) }
    }

    /// Also refuses the keys that ask for security which the listener would not have.
    fn parse(values: &Values) -> Result<Mqtt, ConfigError> {
        let keys = MqttKeys::parse(values)?;
        let is_on = |key| values.text(key).is_some_and(|text| text.eq_ignore_ascii_case("true"));
        let unenforced = [
            ("mqttAuthenticationEnabled", !is_on("authenticationEnabled"), "it needs authenticationEnabled=true"),
            ("mqttAuthorizationEnabled", !is_on("authorizationEnabled"), "it needs authorizationEnabled=true"),
            ("mqttTlsRequireTrustedClientCertOnConnect", !keys.has_tls(), "it needs a mqtt+ssl port in mqttListeners"),
            ("mqttTlsEnabledWithKeyStore", true, "MQTT ports use PEM files, such as mqttTlsCertificateFilePath"),
            ("mqttTlsPskEnabled", true, "TLS with pre-shared keys is not supported: use certificates"),
            ("mqttProxyTlsPskEnabled", true, "TLS with pre-shared keys is not supported: use certificates"),
        ];
        match unenforced.into_iter().find(|(key, is_missing, _)| *is_missing && is_on(key)) {
            Some((key, _, why)) => Err(values.unenforced(key, "false", why)),
            None => Ok(Mqtt { keys }),
        }
    }

    fn runtime(&self) -> &[(&'static str, String)] {
        &self.keys.runtime
    }

    fn check(&self, _: &ServingKeys, _: &ListenerConfig) -> Result<(), AnyError> {
        Ok(self.keys.rules().and(self.keys.acl()).map(drop)?)
    }

    fn certificates(&self, _: &ServingKeys, of_broker: &Tls) -> Option<Certificates> {
        self.keys.has_tls().then(|| Certificates::Own(Box::new(self.keys.tls(of_broker))))
    }

    fn bind(&self, binding: &Binding<'_>, tls: Option<&ServerTls>) -> Result<Vec<Bound>, ListenError> {
        listen("mqttListeners", self.keys.ports(binding.address).into_iter().map(|port| port.wanted), tls)
    }

    async fn serve(&self, ports: Vec<Bound>, services: &Services<'_>, _: AuditLog) -> Result<Served, AnyError> {
        // The ports of the proxy keys come last, and are not for WebSockets.
        let is_websocket = |at: usize| self.keys.listeners.0.get(at).is_some_and(|port| port.is_websocket);
        let config = services.network.broker().config();
        let direct = ports.iter().enumerate().filter(|(at, _)| !is_websocket(*at)).map(|(_, bound)| bound);
        let for_brokers = services.network.peers().map(|_| port_for_brokers(direct, services)).transpose()?;
        let (mut endpoints, mut addresses) =
            (Endpoints { mqtt: Vec::new(), websocket: Vec::new(), for_brokers }, Vec::new());
        for (at, Bound { wanted, address, port, .. }) in ports.into_iter().enumerate() {
            let secure = if wanted.has_tls { "s" } else { "" };
            if is_websocket(at) {
                addresses.push(format!("ws{secure}://{address}"));
                endpoints.websocket.push((port, services.origins.on(address.ip())));
            } else {
                addresses.push(format!("mqtt{secure}://{address}"));
                endpoints.mqtt.push(port);
            }
        }
        let settings = self.keys.settings(config, services.authenticator())?;
        let listener =
            MqttListener::serve(services.network, services.storage.metadata.clone(), settings, endpoints).await?;
        Ok(Served { addresses, samples: Arc::new(listener.samples_source()), stop: Box::pin(listener.stop()) })
    }
}

/// Chooses the port at which the other brokers reach this one.
fn port_for_brokers<'a>(
    ports: impl Iterator<Item = &'a Bound>,
    services: &Services<'_>,
) -> Result<PeerPort, NoPortForBrokers> {
    let tls = services.to_brokers.tls.is_some();
    let suitable = ports.filter(|bound| bound.wanted.has_tls == tls);
    let Some(Bound { address, .. }) = suitable.min_by_key(|bound| bound.address.ip().is_loopback()) else {
        return Err(if tls { NoPortForBrokers::WithTls } else { NoPortForBrokers::Plaintext });
    };
    // A certificate has the advertised name.
    let is_advertised = address.ip().is_unspecified() || tls;
    let address = if is_advertised { format!("{}:{}", services.host, address.port()) } else { address.to_string() };
    Ok(PeerPort { address, tls })
}

impl MqttKeys {
    fn has_tls(&self) -> bool {
        self.ports(IpAddr::from([0; 4])).iter().any(|port| port.wanted.has_tls)
    }

    /// Returns the ports to open. `bind_address` is that of the broker's own ports.
    fn ports(&self, bind_address: IpAddr) -> Vec<MqttPort> {
        let of_proxy = [(true, self.proxy_port, false), (self.has_proxy_tls_port, self.proxy_tls_port, true)];
        let of_proxy = of_proxy.into_iter().filter(|(is_open, ..)| self.has_proxy_port && *is_open);
        let port = |(_, port, has_tls)| MqttPort {
            wanted: Wanted { host: bind_address.to_string(), port, has_tls },
            is_websocket: false,
        };
        self.listeners.0.iter().cloned().chain(of_proxy.map(port)).collect()
    }

    /// Returns the broker's TLS keys with the replacements for MQTT ports.
    fn tls(&self, broker: &Tls) -> Tls {
        let or = |own: &String, common: &String| if own.is_empty() { common.clone() } else { own.clone() };
        Tls {
            tls_certificate_file_path: or(&self.tls_certificate, &broker.tls_certificate_file_path),
            tls_key_file_path: or(&self.tls_key, &broker.tls_key_file_path),
            tls_trust_certs_file_path: or(&self.tls_trusted, &broker.tls_trust_certs_file_path),
            tls_protocols: or(&self.tls_protocols, &broker.tls_protocols),
            tls_ciphers: or(&self.tls_ciphers, &broker.tls_ciphers),
            tls_allow_insecure_connection: self.tls_allows_insecure.0.unwrap_or(broker.tls_allow_insecure_connection),
            tls_require_client_certificate: self
                .tls_requires_certificate
                .0
                .unwrap_or(broker.tls_require_client_certificate),
            ..broker.clone()
        }
    }

    fn scope(&self) -> Scope {
        Scope { domain: self.domain.0, namespace: self.tenant.with(&self.namespace) }
    }

    fn rules(&self) -> Result<Rules, String> {
        Rules::parse(&self.rules, &self.scope()).map_err(|why| format!("cannot use mqttTopicMappings: {why}"))
    }

    fn acl(&self) -> Result<Option<Acl>, String> {
        let read = || -> Result<Acl, AnyError> {
            let bytes = std::fs::read(&self.acl_file)?;
            let text = java_properties::checked_text(&bytes, |line| !line.trim_start().starts_with('#'))?;
            Ok(Acl::parse(&text, &self.scope())?)
        };
        let acl = (!self.acl_file.is_empty()).then(read).transpose();
        acl.map_err(|why| format!("cannot use mqttAclFile {}: {why}", self.acl_file))
    }

    fn settings(
        &self,
        broker: &broker::BrokerConfig,
        authenticator: Option<Authenticator>,
    ) -> Result<Settings, String> {
        let name = |name: &String| Some(name.clone()).filter(|name| !name.is_empty());
        let positive = |number: Optional| number.0.filter(|number| *number > 0);
        Ok(Settings {
            scope: self.scope(),
            rules: self.rules()?,
            acl: self.acl()?.map(Arc::new),
            metadata_namespace: self.metadata_tenant.with(&NamePart(METADATA_NAMESPACE.to_owned())),
            log_partitions: self.log_partitions.0.unwrap_or(if broker.initializes_cluster { 1 } else { 16 }),
            authenticator,
            methods: if self.methods.0.is_empty() { vec!["token", "basic", "tls"] } else { self.methods.0.clone() },
            max_packet_bytes: positive(self.max_packet_bytes)
                .map_or(broker.max_message_bytes, |bytes| broker.max_message_bytes.min(bytes as usize)),
            receive_maximum: self.receive_maximum.0,
            max_keep_alive_s: positive(self.max_keep_alive_s).map(|seconds| seconds.try_into().unwrap_or(u16::MAX)),
            max_session_expiry_s: self.max_session_expiry_s.0.unwrap_or(u32::MAX),
            max_sessions: self.max_sessions.0.into(),
            max_backlog: positive(self.max_backlog).map(u64::from),
            max_retained_bytes: (self.max_retained_mb as usize) << 20,
            mapping: Mapping {
                key: name(&self.key_property),
                event_time: name(&self.event_time_property),
                adds_event_time: self.adds_event_time,
            },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ports(sets: &str) -> Result<String, String> {
        let ports = crate::listeners::tests::parse::<Mqtt>(sets)?.keys.ports([127, 0, 0, 1].into());
        let shown = |MqttPort { wanted: Wanted { host, port, has_tls }, is_websocket }: &MqttPort| {
            format!("{host} {port} {has_tls} {is_websocket};")
        };
        Ok(ports.iter().map(shown).collect())
    }

    #[test]
    fn listeners_and_the_proxy_keys_open_ports() {
        for (sets, expected) in [
            ("mqttProxyTlsEnabled=true", ""),
            ("mqttListeners=mqtt://a:1,ws+ssl://[::1]:2", "a 1 false false;::1 2 true true;"),
            ("mqttProxyEnabled=true mqttProxyTlsEnabled=true", "127.0.0.1 5682 false false;127.0.0.1 5683 true false;"),
        ] {
            assert_eq!(ports(sets).as_deref(), Ok(expected), "{sets}");
        }
        for (sets, expected) in [
            ("mqttListeners=1883", "such as mqtt://"),
            ("mqttListeners=mqtt+ssl+psk://a:1", "pre-shared keys"),
            ("mqttAuthenticationEnabled=true", "needs authenticationEnabled=true"),
            ("mqttListeners=mqtt://a:1 mqttTlsRequireTrustedClientCertOnConnect=true", "mqtt+ssl"),
            ("receiveMaximum=0", "from 1 to 65535"),
        ] {
            assert!(ports(sets).unwrap_err().contains(expected), "{sets}");
        }
    }
}
