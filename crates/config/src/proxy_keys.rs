//! The keys of Pulsar's `proxy.conf`. The keys for TLS, authentication and HTTP are shared with the broker.

use proxy::{Hosts, Networks, PortRanges};

use super::table::{AtLeastOne, BindAddress, Parse, keys};
use super::tls_keys::{OptionalBool, OptionalPort};
use super::{AuthenticationKeys, BrokerClientTls, ClientLimits, Tls, Values};

keys! {
    /// The keys that only a proxy has, or that have a different meaning for a proxy.
    Proxy;
    "brokerServiceURL" broker_url: String = "", "url", "Brokers to which the proxy sends topic lookups: pulsar://host:6650,host:6650. If empty, the brokers registered in metadataStoreUrl are used.";
    "brokerServiceURLTLS" broker_url_tls: String = "", "url", "Brokers to which the proxy sends topic lookups if tlsEnabledWithBroker is true: pulsar+ssl://host:6651. If empty, the brokers registered in metadataStoreUrl are used.";
    "brokerWebServiceURL" broker_web_url: String = "", "url", "Brokers to which the proxy forwards HTTP requests: http://host:8080,host:8080. If empty, the brokers registered in metadataStoreUrl are used.";
    "brokerWebServiceURLTLS" broker_web_url_tls: String = "", "url", "Brokers to which the proxy forwards HTTP requests if tlsEnabledWithBroker is true: https://host:8443. If empty, the brokers registered in metadataStoreUrl are used.";
    "metadataStoreUrl" metadata_store_url: String = "", "url", "URL of the metadata store in which the brokers register: zk:host:2181 or etcd:http://host:2379. If empty, the proxy learns of brokers from the responses of other brokers.";
    "zookeeperServers" zookeeper_servers: String = "", "host:port,…", "ZooKeeper servers in which the brokers register. Legacy form of metadataStoreUrl.";
    "metadataStoreSessionTimeoutMillis" session_timeout_ms: AtLeastOne = "30000", "ms", "Timeout of the proxy's session with the metadata store.";
    "metadataStoreConfigPath" metadata_store_config_path: String = "", "file", "File with the TLS certificates and credentials for the metadata store: YAML for etcd, client properties for ZooKeeper.";
    "tlsEnabledWithBroker" tls_with_brokers: OptionalBool = "", "", "If true, the proxy connects to brokers over TLS only. If empty, it does so if it has a TLS URL of the brokers and no brokerServiceURL.";
    "brokerProxyAllowedHostNames" allowed_hosts: Hosts = "*", "names", "Comma-separated host names of the brokers to which the proxy may connect clients. `*` matches any text.";
    "brokerProxyAllowedIPAddresses" allowed_networks: Networks = "*", "addresses", "Comma-separated IP addresses of the brokers to which the proxy may connect clients, checked after DNS resolution: `10.0.0.5`, `10.0.0.0/8` or `10.1.*.*`.";
    "brokerProxyAllowedTargetPorts" allowed_ports: PortRanges = "*", "ports", "Broker ports to which the proxy may connect clients: `6650,6651` or `6650-6660`.";
    "brokerProxyHeartbeatEnabled" fast_failover: bool = "true", "", "Probe a broker that has sent nothing for a second, and close the connections of its clients after 3.5 seconds without an answer, so that they find the next owners of their topics.";
    "brokerProxyConnectTimeoutMs" connect_timeout_ms: AtLeastOne = "10000", "ms", "Timeout for the proxy's connection to a broker. The same time is allowed again for the handshake.";
    "httpProxyTimeout" http_timeout_ms: AtLeastOne = "300000", "ms", "Timeout for the start of a broker's HTTP response, and for each further chunk of it.";
    "bindAddress" bind_address: BindAddress = "0.0.0.0", "address", "Address on which the proxy listens.";
    "servicePort" service_port: u16 = "6650", "port", "Port of the proxy for Pulsar's binary protocol. 0 picks a free port.";
    "servicePortTls" service_port_tls: OptionalPort = "", "port", "Port of the proxy for Pulsar's binary protocol over TLS. If empty, there is no TLS port. Set `servicePort=` as well to close the plaintext port.";
    "webServicePort" web_service_port: u16 = "8080", "port", "HTTP port of the proxy for the brokers' admin REST API and for its own status and metrics. 0 picks a free port.";
    "tlsEnabledInProxy" tls_enabled: bool = "false", "", "Legacy switch for TLS on the proxy. Set servicePortTls and webServicePortTls instead.";
    "numIOThreads" threads: u32 = "0", "threads", "Number of threads that relay binary-protocol connections. 0 means one per core.";
    "maxConcurrentInboundConnections" max_connections: u32 = "10000", "connections", "Maximum number of binary-protocol connections to the proxy. 0 means no limit.";
    "maxConcurrentInboundConnectionsPerIp" max_connections_per_ip: u32 = "0", "connections", "Maximum number of binary-protocol connections to the proxy from one IP address. 0 means no limit.";
    "maxConcurrentLookupRequests" max_lookups: AtLeastOne = "50000", "lookups", "Maximum number of lookups in the proxy that wait for a broker's response. A large lookup counts once per KiB.";
    "forwardAuthorizationCredentials" forwards_credentials: bool = "false", "", "Forward each client's credentials to the broker along with its role, as brokers with authenticateOriginalAuthData require.";
    "webSocketServiceEnabled" web_sockets: bool = "false", "", "Forward WebSocket connections to the brokers, which must have WebSockets enabled.";
    "statusFilePath" status_file_path: String = "", "file", "File that must exist for the /status.html health check to return OK. If empty, it always returns OK.";
    "enableProxyStatsEndpoints" has_metrics: bool = "true", "", "Serve the proxy's Prometheus metrics at /metrics.";
    "authenticateMetricsEndpoint" guards_metrics: bool = "true", "", "Require authentication for /metrics as well, if authenticationEnabled is true.";
}

/// The keys in the shared tables that a proxy does not use.
const BROKER_ONLY_KEYS: &[&str] = &[
    "brokerMaxNameSize",
    "brokerMaxPropertiesSize",
    "maxConsumerMetadataSize",
    "brokerServicePortTls",
    "tlsEnabled",
    "brokerClientTlsEnabled",
    "brokerClientTokenRole",
    "proxyRoles",
    "authenticateOriginalAuthData",
];

/// Returns all keys of a proxy, each as key, default, unit and description.
pub(crate) fn rows() -> impl Iterator<Item = [&'static str; 4]> {
    let shared =
        [BrokerClientTls::rows(), Tls::rows(), ClientLimits::rows(), AuthenticationKeys::rows()].into_iter().flatten();
    let shared = shared.filter(|[key, ..]| !Proxy::is_known(key) && !BROKER_ONLY_KEYS.contains(key));
    Proxy::rows().iter().chain(shared).copied()
}

impl Proxy {
    /// Returns the plaintext ports for the binary protocol and for HTTP. `None` means that only the TLS port is open.
    pub fn plaintext_ports(&self, values: &Values) -> [Option<u16>; 2] {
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
