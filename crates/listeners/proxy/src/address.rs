//! Broker addresses in a normalized form, so that they can be compared.

use std::fmt;
use std::net::Ipv6Addr;

/// The protocol of a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// Pulsar's binary protocol.
    Binary,
    /// HTTP.
    Web,
}

/// A host and a port. The host is a lower-case name, or an IP address without brackets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BrokerAddress {
    pub(crate) host: String,
    pub(crate) port: u16,
}

impl Protocol {
    /// Returns the URL scheme of this protocol, with or without TLS.
    pub fn scheme(self, is_tls: bool) -> &'static str {
        self.scheme_and_port(is_tls).0
    }

    fn scheme_and_port(self, is_tls: bool) -> (&'static str, u16) {
        match (self, is_tls) {
            (Protocol::Binary, false) => ("pulsar", 6650),
            (Protocol::Binary, true) => ("pulsar+ssl", 6651),
            (Protocol::Web, false) => ("http", 80),
            (Protocol::Web, true) => ("https", 443),
        }
    }
}

impl BrokerAddress {
    /// Parses `scheme://host:port,host:port`. Returns `None` if the URL is malformed or its scheme does not match the
    /// protocol.
    pub fn parse_url(url: &str, protocol: Protocol, is_tls: bool) -> Option<Vec<BrokerAddress>> {
        let (scheme, port) = protocol.scheme_and_port(is_tls);
        let hosts = url.strip_prefix(scheme)?.strip_prefix("://")?.trim_end_matches('/');
        hosts
            .split(',')
            .map(|text| BrokerAddress::parse(text).or_else(|| BrokerAddress::parse(&format!("{text}:{port}"))))
            .collect()
    }

    /// Returns the first address in a URL.
    pub(crate) fn first_in_url(url: &str, protocol: Protocol, is_tls: bool) -> Option<BrokerAddress> {
        BrokerAddress::parse_url(url, protocol, is_tls)?.into_iter().next()
    }

    /// Parses `host:port`.
    pub(crate) fn parse(text: &str) -> Option<BrokerAddress> {
        let (host, port) = text.rsplit_once(':')?;
        let is_of_name = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
        let host = match host.trim_start_matches('[').trim_end_matches(']').parse::<Ipv6Addr>() {
            Ok(address) => address.to_string(),
            Err(_) if (1..=255).contains(&host.len()) && host.bytes().all(is_of_name) => host.to_ascii_lowercase(),
            Err(_) => return None,
        };
        Some(BrokerAddress { host, port: port.parse().ok()? })
    }
}

impl fmt::Display for BrokerAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let BrokerAddress { host, port } = self;
        if host.contains(':') { write!(f, "[{host}]:{port}") } else { write!(f, "{host}:{port}") }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls() {
        for (url, expected) in [
            ("pulsar://Broker-1:1/", Some("broker-1:1")),
            ("pulsar://a,b:2", Some("a:6650 b:2")),
            ("pulsar://[0:0::1]:1,[::2]", Some("[::1]:1 [::2]:6650")),
            ("pulsar+ssl://a:1", None),
            ("pulsar://a:1@b:2", None),
            ("pulsar://a:1/path", None),
            ("pulsar://a:65536", None),
            ("pulsar://", None),
        ] {
            let found = BrokerAddress::parse_url(url, Protocol::Binary, false);
            let found = found.map(|all| all.iter().map(BrokerAddress::to_string).collect::<Vec<_>>().join(" "));
            assert_eq!(found.as_deref(), expected, "{url}");
        }
    }
}
