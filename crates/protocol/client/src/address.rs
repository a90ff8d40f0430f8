//! The service URL of a cluster.

use std::fmt;
use std::str::FromStr;

use thiserror::Error;

/// A service URL of the form `pulsar://HOST:PORT[,HOST:PORT…]`. Any of the listed brokers can look up any topic. The
/// default port is 6650; `pulsar+ssl://` selects TLS and the default port 6651.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceUrl {
    is_tls: bool,
    hosts: Vec<String>,
}

/// An error from parsing a service URL.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum UrlError {
    #[error("cannot parse service URL `{text}`: expected pulsar://HOST:PORT[,HOST:PORT…], or pulsar+ssl:// for TLS")]
    Form { text: String },
    #[error(
        "service URL `{text}` is the HTTP address: this client speaks the binary protocol, usually pulsar://HOST:6650"
    )]
    Http { text: String },
}

impl ServiceUrl {
    /// Returns `host:port` of each broker. The list is never empty.
    pub fn hosts(&self) -> &[String] {
        &self.hosts
    }

    /// Returns whether connections use TLS.
    pub fn is_tls(&self) -> bool {
        self.is_tls
    }
}

impl FromStr for ServiceUrl {
    type Err = UrlError;

    fn from_str(text: &str) -> Result<Self, UrlError> {
        let form = || UrlError::Form { text: text.to_owned() };
        let (is_tls, rest) = match text.split_once("://").ok_or_else(form)? {
            ("pulsar", rest) => (false, rest),
            ("pulsar+ssl", rest) => (true, rest),
            ("http" | "https", _) => return Err(UrlError::Http { text: text.to_owned() }),
            _ => return Err(form()),
        };
        let default_port = if is_tls { DEFAULT_TLS_PORT } else { DEFAULT_PORT };
        let hosts = rest.trim_end_matches('/').split(',').map(|text| host(text, default_port));
        let hosts: Option<Vec<String>> = hosts.collect();
        Ok(ServiceUrl { is_tls, hosts: hosts.ok_or_else(form)? })
    }
}

impl fmt::Display for ServiceUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.is_tls { "pulsar+ssl" } else { "pulsar" };
        write!(f, "{scheme}://{}", self.hosts.join(","))
    }
}

/// Normalizes `text` to `host:port`, adding the default port if needed. IPv6 addresses must be in brackets.
fn host(text: &str, default_port: u16) -> Option<String> {
    let name_len = match text.starts_with('[') {
        true => text.find(']')? + 1,
        false => text.find(':').unwrap_or(text.len()),
    };
    let (name, port) = text.split_at(name_len);
    if name.is_empty() || name.contains(['/', '@', '?', ' ']) {
        return None;
    }
    let port: u16 = match port.strip_prefix(':') {
        Some(port) => port.parse().ok()?,
        None if port.is_empty() => default_port,
        None => return None,
    };
    Some(format!("{name}:{port}"))
}

const DEFAULT_PORT: u16 = 6650;
const DEFAULT_TLS_PORT: u16 = 6651;

#[cfg(test)]
mod tests {
    use super::{ServiceUrl, UrlError};

    #[test]
    fn service_urls() {
        let check = |text: &str, hosts: &[&str]| {
            assert_eq!(text.parse::<ServiceUrl>().unwrap().hosts(), hosts, "{text}");
        };
        check("pulsar://localhost:6650", &["localhost:6650"]);
        check("pulsar://localhost:6650/", &["localhost:6650"]);
        check("pulsar://localhost", &["localhost:6650"]);
        check("pulsar://a:1,b,c:3", &["a:1", "b:6650", "c:3"]);
        check("pulsar://[::1]:7000", &["[::1]:7000"]);
        check("pulsar://[::1]", &["[::1]:6650"]);
        check("pulsar+ssl://a,b:1", &["a:6651", "b:1"]);
        for text in ["pulsar://a:1,b:2", "pulsar+ssl://a:1"] {
            let url: ServiceUrl = text.parse().unwrap();
            assert_eq!((url.is_tls(), &*url.to_string()), (text.contains("ssl"), text));
        }
    }

    #[test]
    fn invalid_urls_are_rejected_with_the_right_error() {
        for bad in ["", "localhost:6650", "pulsar://", "pulsar://:6650", "pulsar://a:b", "pulsar://a,", "ftp://a"] {
            assert!(matches!(bad.parse::<ServiceUrl>(), Err(UrlError::Form { .. })), "{bad}");
        }
        assert!(matches!("http://a:8080".parse::<ServiceUrl>(), Err(UrlError::Http { .. })));
    }
}
