//! Keys of the original's proxy.conf. Those about certificates, credentials and HTTP are a broker's.

use proxy::{Hosts, Networks, PortRanges};

use super::table::{AtLeastOne, BindAddress, Parse, keys};
use super::tls_keys::{OptionalPort, Switch};
use super::{Between, Identity, Strangers, Tls, Values};

keys! {
    /// What only a proxy has, or has with another meaning.
    Proxy;
    "brokerServiceURL" broker_url: String = "", "url", "brokers that are asked for the owners of topics: pulsar://host:6650,host:6650; empty: those in metadataStoreUrl";
    "brokerServiceURLTLS" broker_url_tls: String = "", "url", "the same with tlsEnabledWithBroker: pulsar+ssl://host:6651";
    "brokerWebServiceURL" broker_web_url: String = "", "url", "brokers that get requests over HTTP: http://host:8080,host:8080; empty: those in metadataStoreUrl";
    "brokerWebServiceURLTLS" broker_web_url_tls: String = "", "url", "the same with tlsEnabledWithBroker: https://host:8443";
    "metadataStoreUrl" metadata_store_url: String = "", "url", "where the brokers register: zk:host:2181 or etcd:http://host:2379; empty: brokers are known when others name them";
    "zookeeperServers" zookeeper_servers: String = "", "host:port,…", "older form of the same";
    "metadataStoreSessionTimeoutMillis" session_timeout_ms: AtLeastOne = "30000", "ms", "of the session with that store";
    "metadataStoreConfigPath" metadata_store_config_path: String = "", "file", "certificates and login for that store, as a broker's";
    "tlsEnabledWithBroker" tls_with_brokers: Switch = "", "", "true: brokers are reached with TLS only";
    "brokerProxyAllowedHostNames" allowed_hosts: Hosts = "*", "names", "of the cluster's brokers, clients are connected only to these; `*` stands for any text";
    "brokerProxyAllowedIPAddresses" allowed_networks: Networks = "*", "addresses", "the same by what their names resolve to: `10.0.0.5`, `10.0.0.0/8`, `10.1.*.*`";
    "brokerProxyAllowedTargetPorts" allowed_ports: PortRanges = "*", "ports", "the same by port: `6650,6651`, `6650-6660`";
    "brokerProxyConnectTimeoutMs" connect_timeout_ms: AtLeastOne = "10000", "ms", "that a broker may take to be reached, and again to answer the handshake";
    "httpProxyTimeout" http_timeout_ms: AtLeastOne = "300000", "ms", "that a broker may take to begin its answer over HTTP, and for each further piece";
    "bindAddress" bind_address: BindAddress = "0.0.0.0", "address", "where to listen";
    "servicePort" service_port: u16 = "6650", "port", "binary protocol; 0 takes a free port";
    "servicePortTls" service_port_tls: OptionalPort = "", "port", "the same over TLS; empty: none. With `servicePort=` there is no port in clear text beside it";
    "webServicePort" web_service_port: u16 = "8080", "port", "admin REST of the brokers, and the proxy's own status and metrics; 0 takes a free port";
    "tlsEnabledInProxy" tls_enabled: bool = "false", "", "older than the ports for TLS, which are set instead";
    "numIOThreads" threads: u32 = "0", "threads", "that carry connections of the binary protocol; 0: one for each core";
    "maxConcurrentInboundConnections" max_connections: u32 = "10000", "connections", "of the binary protocol; 0: no limit";
    "maxConcurrentInboundConnectionsPerIp" max_connections_per_ip: u32 = "0", "connections", "the same for one address; 0: no limit";
    "maxConcurrentLookupRequests" max_lookups: AtLeastOne = "50000", "lookups", "that wait for a broker's answer; a large one counts once for each KiB";
    "forwardAuthorizationCredentials" forwards_credentials: bool = "false", "", "brokers get the credentials of clients beside their roles, for authenticateOriginalAuthData";
    "webSocketServiceEnabled" web_sockets: bool = "false", "", "WebSockets are passed on to brokers, which have to serve them";
    "statusFilePath" status_file_path: String = "", "file", "/status.html answers OK only while it exists; empty: always";
    "enableProxyStatsEndpoints" has_metrics: bool = "true", "", "/metrics is served";
    "authenticateMetricsEndpoint" guards_metrics: bool = "true", "", "with authenticationEnabled, whoever reads /metrics has to prove who he is, too";
}

/// Of the tables that a proxy shares with brokers.
const OF_BROKERS_ONLY: &[&str] = &[
    "brokerMaxNameSize",
    "brokerMaxPropertiesSize",
    "maxConsumerMetadataSize",
    "brokerServicePortTls",
    "tlsEnabled",
    "brokerClientTlsEnabled",
    "proxyRoles",
    "authenticateOriginalAuthData",
];

/// All keys of a proxy.
pub(crate) fn rows() -> impl Iterator<Item = [&'static str; 4]> {
    let shared = [Between::rows(), Tls::rows(), Strangers::rows(), Identity::rows()].into_iter().flatten();
    let shared = shared.filter(|[key, ..]| !Proxy::is_known(key) && !OF_BROKERS_ONLY.contains(key));
    Proxy::rows().iter().chain(shared).copied()
}

impl Proxy {
    /// Of the binary protocol and of HTTP. `None`: there is only the one for TLS.
    pub fn clear_ports(&self, values: &Values) -> [Option<u16>; 2] {
        [("servicePort", self.service_port), ("webServicePort", self.web_service_port)]
            .map(|(key, port)| (!values.closes_port(key)).then_some(port))
    }
}

impl Parse for Hosts {
    const EXPECTED: &'static str = "host names, separated by commas, with * for any text";
    fn parse(text: &str) -> Option<Self> {
        Hosts::parse(text)
    }
}

impl Parse for Networks {
    const EXPECTED: &'static str = "addresses such as 10.0.0.5, 10.0.0.0/8 or 10.1.*.*, separated by commas, or *";
    fn parse(text: &str) -> Option<Self> {
        Networks::parse(text)
    }
}

impl Parse for PortRanges {
    const EXPECTED: &'static str = "ports such as 6650 or 6650-6660, separated by commas, or *";
    fn parse(text: &str) -> Option<Self> {
        PortRanges::parse(text)
    }
}
