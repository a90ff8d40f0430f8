//! The kinds of server that can be benchmarked, and the `--target` option.

use std::path::PathBuf;
use std::str::FromStr;

use bytes::Bytes;
use http_client::header::{CONTENT_TYPE, HeaderValue, LOCATION};
use http_client::{Limits, Method, Request};

use super::secured::TlsPort;
use crate::run::{Failed, failed};

const MAX_REDIRECTS: u32 = 5;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub(crate) enum Kind {
    Hulse,
    /// Three `hulse node` processes; needs --replicated
    Nodes,
    /// Hulse, through Kafka's protocol
    HulseKafka,
    /// The baseline server, which only receives, fsyncs and sends
    Floor,
    /// Apache Pulsar
    Pulsar,
    /// Apache Pulsar, whose bookies write no entries to their journals
    PulsarNoJournal,
    /// Apache Kafka, with an fsync before each response
    Kafka,
    KafkaNoSync,
    /// Any Pulsar server that was started externally.
    #[default]
    #[value(skip)]
    Running,
}

/// A server to benchmark: its addresses and the processes whose resource use is summed.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Target {
    pub(crate) kind: Kind,
    pub(crate) label: String,
    /// The service URL (`pulsar://host:port` or `pulsar+ssl://host:port`), or `host:port` for Kafka.
    pub(crate) address: String,
    /// The port with TLS, if this is a single server of Kafka's protocol.
    pub(crate) tls: Option<TlsPort>,
    pub(crate) pids: Vec<u32>,
    /// The nodes over which partitions are spread: their admin URLs, or `host:port` for Kafka. It is empty if there is
    /// only one broker.
    pub(crate) nodes: Vec<String>,
    /// The admin URL (`http://host:port`), if it is known.
    pub(crate) admin_url: Option<String>,
    /// The server's data directory, if the benchmark started the server.
    pub(crate) folder: Option<PathBuf>,
}

impl Kind {
    pub(crate) fn is_kafka(self) -> bool {
        matches!(self, Kind::HulseKafka | Kind::Kafka | Kind::KafkaNoSync)
    }
}

impl Target {
    /// Sends an HTTP request without a body. An error status is a failure.
    pub(crate) async fn request(&self, method: Method, path: &str) -> Result<Bytes, Failed> {
        self.send(method, path, String::new()).await
    }

    pub(crate) async fn send(&self, method: Method, path: &str, json: String) -> Result<Bytes, Failed> {
        let mut url =
            self.admin_url.clone().ok_or_else(|| Failed("the server's HTTP port is not known".to_owned()))? + path;
        for _ in 0..=MAX_REDIRECTS {
            let mut request = Request { method: method.clone(), body: json.clone().into(), ..Request::get(&url) };
            request.headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
            let answer =
                http_client::send(request, Limits { time: super::STEP_TIMEOUT, response_bytes: 2 << 30 }, None)
                    .await
                    .map_err(failed)?;
            match answer.headers.get(LOCATION) {
                _ if answer.status.is_success() => return Ok(answer.body),
                Some(owner) => url = owner.to_str().map_err(failed)?.to_owned(),
                None => {
                    return Err(Failed(format!("{path}: {} {}", answer.status, String::from_utf8_lossy(&answer.body))));
                }
            }
        }
        Err(Failed(format!("{path}: too many redirects")))
    }
}

impl FromStr for Target {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parse = || {
            let (label, rest) = text.split_once('=')?;
            let (url, pids) = rest.rsplit_once('@')?;
            let address = address(url)?;
            let pids: Option<Vec<u32>> = pids.split(',').map(|pid| pid.parse().ok().filter(|pid| *pid > 0)).collect();
            (!label.is_empty()).then_some(Target {
                label: label.to_owned(),
                address,
                pids: pids?,
                ..Default::default()
            })
        };
        parse().ok_or_else(|| format!("cannot parse target `{text}`: expected LABEL=pulsar://HOST:PORT@PID[,PID]"))
    }
}

/// Validates a service URL that has exactly one host and an explicit port.
fn address(url: &str) -> Option<String> {
    let address = url.trim_end_matches('/');
    let (host, port) = address.strip_prefix("pulsar://").or(address.strip_prefix("pulsar+ssl://"))?.rsplit_once(':')?;
    port.parse::<u16>().ok()?;
    (!host.is_empty()).then(|| address.to_owned())
}

#[cfg(test)]
mod tests {
    use super::Target;

    #[test]
    fn targets_name_a_label_an_address_and_processes() {
        let check = |text: &str, label: &str, address: &str, pids: &[u32]| {
            let expected = Target {
                label: label.to_owned(),
                address: address.to_owned(),
                pids: pids.to_vec(),
                ..Default::default()
            };
            assert_eq!(text.parse(), Ok(expected), "{text}");
        };
        check("new=pulsar://127.0.0.1:6650@17", "new", "pulsar://127.0.0.1:6650", &[17]);
        check("a b=pulsar://localhost:6650/@1,2,3", "a b", "pulsar://localhost:6650", &[1, 2, 3]);
        check("six=pulsar://[::1]:6650@9", "six", "pulsar://[::1]:6650", &[9]);
        check("tls=pulsar+ssl://h:1@1", "tls", "pulsar+ssl://h:1", &[1]);
    }

    #[test]
    fn invalid_targets_are_rejected_with_the_expected_form() {
        for bad in [
            "",
            "pulsar://h:1@1",
            "=pulsar://h:1@1",
            "a=h:1@1",
            "a=pulsar://h@1",
            "a=pulsar://:1@1",
            "a=pulsar://h:70000@1",
            "a=pulsar://h:1",
            "a=pulsar://h:1@",
            "a=pulsar://h:1@0",
            "a=pulsar://h:1@1,",
            "a=http://h:1@1",
        ] {
            let error = bad.parse::<Target>().unwrap_err();
            assert!(error.contains("LABEL=pulsar://HOST:PORT@PID"), "{bad}: {error}");
        }
    }
}
