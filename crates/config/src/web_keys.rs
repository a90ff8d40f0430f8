//! Keys about who may connect, and how much strangers may bring: of a broker, in `hulse standalone` and `hulse broker` alike.

use admin::Limits;

use super::limit;
use super::table::{AtLeastOne, keys};
use super::tls_keys::OptionalPort;

/// The largest body of a request where `httpMaxRequestSize` says nothing; policies and lists of topics are far smaller.
const BODY_BYTES: usize = 1 << 20;

keys! {
    /// What strangers may use up.
    Strangers;
    "webServicePortTls" web_service_port_tls: OptionalPort = "", "port", "admin REST, health and metrics over HTTPS; 0 takes a free port; empty: none. With `webServicePort=` there is no port in clear text beside it";
    "maxHttpServerConnections" max_http_connections: u32 = "2048", "connections", "of HTTP and HTTPS together; beyond, the one that has waited longest for a request is closed; 0: no limit";
    "maxHttpServerConnectionsPerIp" max_http_connections_per_ip: u32 = "0", "connections", "the same for one address; 0: no limit (not in the original)";
    "httpMaxRequestHeaderSize" max_http_header_bytes: AtLeastOne = "8192", "bytes", "largest first line and headers of an HTTP request; credentials are among them";
    "httpMaxRequestSize" max_http_body_bytes: i64 = "-1", "bytes", "largest body of an HTTP request; -1 or 0: 1 MiB";
    "httpRequestsLimitEnabled" limits_http_requests: bool = "false", "", "HTTP requests beyond the next key get 429, health checks and metrics too";
    "httpRequestsMaxPerSecond" max_http_requests: f64 = "100.0", "1/s", "of all clients together; 0: no limit";
    "brokerMaxNameSize" max_name_bytes: AtLeastOne = "32768", "bytes", "longest name that a producer or consumer may bring: its own, its topic's, its subscription's (not in the original)";
    "brokerMaxPropertiesSize" max_properties_bytes: u32 = "524288", "bytes", "properties that a producer brings, or a consumer for its subscription (not in the original)";
    "maxConsumerMetadataSize" max_consumer_metadata_bytes: u32 = "1024", "bytes", "properties of a consumer";
    "brokerMaxHalfOpenConnections" max_half_open_connections: u32 = "10000", "connections", "of the binary protocol that have not introduced themselves; beyond, the oldest of them is closed; 0: no limit (not in the original)";
}

impl Strangers {
    /// Connections of the binary protocol before the end of their handshakes. `max_files`: that this process may have open.
    pub fn half_open(&self, max_files: Option<usize>) -> Option<usize> {
        count(self.max_half_open_connections, max_files)
    }

    pub fn texts(&self) -> pulsar_listener::TextLimits {
        pulsar_listener::TextLimits {
            name_bytes: self.max_name_bytes.0 as usize,
            properties_bytes: self.max_properties_bytes as usize,
            consumer_metadata_bytes: self.max_consumer_metadata_bytes as usize,
        }
    }

    /// Of the HTTP and HTTPS ports.
    pub fn of_web(&self, max_files: Option<usize>) -> Limits {
        Limits {
            connections: count(self.max_http_connections, max_files),
            connections_by_address: limit(self.max_http_connections_per_ip).map(|count| count as usize),
            header_bytes: self.max_http_header_bytes.0 as usize,
            body_bytes: usize::try_from(self.max_http_body_bytes).ok().filter(|bytes| *bytes > 0).unwrap_or(BODY_BYTES),
            requests_per_second: Some(self.max_http_requests).filter(|rate| self.limits_http_requests && *rate > 0.0),
        }
    }
}

/// Strangers get a quarter of the files: without any the disks could not be used, either.
fn count(number: u32, max_files: Option<usize>) -> Option<usize> {
    let share = max_files.map(|files| (files / 4).max(1));
    limit(number).map(|count| count as usize).into_iter().chain(share).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strangers_leave_files_for_others() {
        for (number, files, expected) in [
            (2048, None, Some(2048)),
            (2048, Some(100_000), Some(2048)),
            (2048, Some(1024), Some(256)),
            (0, Some(1024), Some(256)),
            (0, None, None),
        ] {
            assert_eq!(count(number, files), expected, "{number} {files:?}");
        }
    }
}
