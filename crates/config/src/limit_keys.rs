//! The keys that limit the connections and request sizes of untrusted clients, shared by `hulse standalone` and `hulse
//! broker`.

use http_server::{Limits, Site};

use super::cluster_keys::Names;
use super::limit;
use super::table::{AtLeastOne, Parse, keys};
use super::tls_keys::OptionalPort;

/// The maximum size of a request body if `httpMaxRequestSize` is not set. Policies and topic lists are far smaller.
const BODY_BYTES: usize = 1 << 20;

/// The value of `httpAllowedOrigins`.
#[derive(Clone, Debug)]
pub struct Sites(pub Vec<Site>);

impl Parse for Sites {
    const EXPECTED: &'static str =
        "origins such as https://app.example.com:8443 and host names without a port, separated by commas, or *";
    fn parse(text: &str) -> Option<Self> {
        Names::parse(text)?.0.iter().map(|site| Site::parse(site)).collect::<Option<_>>().map(Self)
    }
}

keys! {
    /// The limits on the resources that untrusted clients can use, and the HTTPS port.
    ClientLimits;
    "webServicePortTls" web_service_port_tls: OptionalPort = "", "port", "HTTPS port for the admin REST API, health checks and metrics. 0 picks a free port. If empty, there is no HTTPS port. Set `webServicePort=` as well to close the plaintext port.";
    "maxHttpServerConnections" max_http_connections: u32 = "2048", "connections", "Maximum number of HTTP and HTTPS connections together. Above it, the connection that has waited longest for a request is closed. 0 means no limit.";
    "maxHttpServerConnectionsPerIp" max_http_connections_per_ip: u32 = "0", "connections", "Maximum number of HTTP and HTTPS connections from one IP address. 0 means no limit. Not in Pulsar.";
    "httpAllowedOrigins" allowed_origins: Sites = "", "", "Comma-separated origins (https://app.example.com) and host names that may use the HTTP and WebSocket ports on loopback without authentication, besides those of this machine. * allows all. Not in Pulsar.";
    "httpMaxRequestHeaderSize" max_http_header_bytes: AtLeastOne = "8192", "bytes", "Maximum size of the request line and headers of an HTTP request, including its credentials.";
    "httpMaxRequestSize" max_http_body_bytes: i64 = "-1", "bytes", "Maximum size of the body of an HTTP request. -1 or 0 means 1 MiB.";
    "httpRequestsLimitEnabled" limits_http_requests: bool = "false", "", "Enable the HTTP rate limit: requests above httpRequestsMaxPerSecond get status 429, including health checks and metrics.";
    "httpRequestsMaxPerSecond" max_http_requests: f64 = "100.0", "1/s", "Rate limit for the HTTP requests of all clients together, if httpRequestsLimitEnabled is true. 0 means no limit.";
    "haProxyProtocolEnabled" proxy_protocol: bool = "false", "", "Take a client's address from the PROXY protocol header (version 1 or 2) that a load balancer sends, on the ports of all binary protocols. The header is optional and is not authenticated.";
    "webServiceHaProxyProtocolEnabled" web_proxy_protocol: bool = "false", "", "Like haProxyProtocolEnabled, for the HTTP and HTTPS ports.";
    "brokerMaxNameSize" max_name_bytes: AtLeastOne = "32768", "bytes", "Maximum length of a producer, consumer, topic or subscription name that a client may send. Not in Pulsar.";
    "brokerMaxPropertiesSize" max_properties_bytes: u32 = "524288", "bytes", "Maximum size of the properties of a producer, and of the subscription properties that a consumer sends. Not in Pulsar.";
    "maxConsumerMetadataSize" max_consumer_metadata_bytes: u32 = "1024", "bytes", "Maximum size of the properties (metadata) of a consumer.";
    "brokerMaxHalfOpenConnections" max_half_open_connections: u32 = "10000", "connections", "Maximum number of binary-protocol connections that have not completed their handshake. Above it, the oldest of them is closed. 0 means no limit. Not in Pulsar.";
}

impl ClientLimits {
    /// Returns the limit on binary-protocol connections that have not completed their handshake. `max_files` is the
    /// open file limit of the process.
    pub fn half_open(&self, max_files: Option<usize>) -> Option<usize> {
        cap_by_open_files(self.max_half_open_connections, max_files)
    }

    /// Returns the size limits for the names and properties that clients send.
    pub fn text_limits(&self) -> pulsar_listener::TextLimits {
        pulsar_listener::TextLimits {
            name_bytes: self.max_name_bytes.0 as usize,
            properties_bytes: self.max_properties_bytes as usize,
            consumer_metadata_bytes: self.max_consumer_metadata_bytes as usize,
        }
    }

    /// Returns the limits of the HTTP and HTTPS ports. `max_files` is the open file limit of the process.
    pub fn http_limits(&self, max_files: Option<usize>) -> Limits {
        Limits {
            connections: cap_by_open_files(self.max_http_connections, max_files),
            connections_by_address: limit(self.max_http_connections_per_ip).map(|count| count as usize),
            header_bytes: self.max_http_header_bytes.0 as usize,
            body_bytes: usize::try_from(self.max_http_body_bytes).ok().filter(|bytes| *bytes > 0).unwrap_or(BODY_BYTES),
            uploads: &[],
            proxy_protocol: self.web_proxy_protocol,
            requests_per_second: Some(self.max_http_requests).filter(|rate| self.limits_http_requests && *rate > 0.0),
        }
    }
}

/// Caps a connection limit at a quarter of the open file limit, so that untrusted clients cannot use up the file
/// descriptors that storage needs.
fn cap_by_open_files(number: u32, max_files: Option<usize>) -> Option<usize> {
    let share = max_files.map(|files| (files / 4).max(1));
    limit(number).map(|count| count as usize).into_iter().chain(share).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_limits_leave_file_descriptors_free() {
        for (number, files, expected) in [
            (2048, None, Some(2048)),
            (2048, Some(100_000), Some(2048)),
            (2048, Some(1024), Some(256)),
            (0, Some(1024), Some(256)),
            (0, None, None),
        ] {
            assert_eq!(cap_by_open_files(number, files), expected, "{number} {files:?}");
        }
    }
}
