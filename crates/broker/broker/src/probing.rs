//! Connects to the ports of other brokers to find out whether their processes run; see [`tenancy::Failover`].

use std::io::ErrorKind;
use std::pin::{Pin, pin};
use std::time::Duration;

use runtime::net::TcpStream;
use tenancy::{NamespaceEphemeralData, Probe, Prober};

use crate::liveness::PeerLiveness;

/// Timeout for connecting to both ports. Lookups wait for it if the other machine is down.
const PROBE_TIMEOUT: Duration = Duration::from_millis(300);

/// The timeout is counted in this many ticks, so that a stall of this thread counts as one. The clients of a broker that
/// has ended cause such stalls, and a broker that seems silent is left alone for seconds.
const TICKS: u32 = 6;

#[derive(Default)]
pub(crate) struct TcpProber(pub(crate) PeerLiveness);

impl Prober for TcpProber {
    fn probe(&self, broker: &NamespaceEphemeralData) -> Pin<Box<dyn Future<Output = Probe> + Send>> {
        if self.0.is_silent(broker.name()) {
            return Box::pin(std::future::ready(Probe::Unresponsive));
        }
        let binary = Some(&broker.native_url).filter(|url| !url.is_empty()).or(broker.native_url_tls.as_ref());
        // The web port comes first, because Pulsar logs every connection to the other one.
        let addresses = [Some(broker.name()), binary.map(String::as_str)].map(|url| url.and_then(host_and_port));
        let probe = async move {
            for address in addresses {
                let Some(address) = address else { return Probe::Silent };
                match TcpStream::connect(&address).await {
                    Ok(_) => return Probe::Accepted,
                    Err(error) if error.kind() == ErrorKind::ConnectionRefused => {}
                    Err(_) => return Probe::Silent,
                }
            }
            Probe::Refused
        };
        Box::pin(with_timeout(probe))
    }

    fn sleep(&self, time: Duration) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        Box::pin(tokio::time::sleep(time))
    }

    fn now(&self) -> Duration {
        runtime::clock::session_time()
    }
}

async fn with_timeout(probe: impl Future<Output = Probe>) -> Probe {
    let mut probe = pin!(probe);
    for _ in 0..TICKS {
        if let Ok(found) = tokio::time::timeout(PROBE_TIMEOUT / TICKS, &mut probe).await {
            return found;
        }
    }
    Probe::Silent
}

pub(crate) fn host_and_port(url: &str) -> Option<String> {
    url.split_once("://")?.1.split('/').next().map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpSocket};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_stall_between_the_two_ports_is_not_the_silence_of_the_other_broker() {
        let refusal = || tokio::time::sleep(Duration::from_millis(1));
        let probe = with_timeout(async {
            refusal().await;
            refusal().await;
            Probe::Refused
        });
        assert_eq!(tokio::join!(probe, tokio::time::advance(10 * PROBE_TIMEOUT)).0, Probe::Refused);

        let began = tokio::time::Instant::now();
        assert_eq!((with_timeout(std::future::pending()).await, began.elapsed()), (Probe::Silent, PROBE_TIMEOUT));
    }

    #[tokio::test]
    async fn a_broker_counts_as_refusing_only_if_both_ports_do() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        // A port that is bound but not listening refuses connections, and no other test can get it.
        let bound = TcpSocket::new_v4().unwrap();
        bound.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let (open, closed) = (listener.local_addr().unwrap(), bound.local_addr().unwrap());
        for (web, binary, expected) in
            [(open, closed, Probe::Accepted), (closed, open, Probe::Accepted), (closed, closed, Probe::Refused)]
        {
            let (http_url, native_url) = (format!("http://{web}/"), format!("pulsar://{binary}"));
            let broker = NamespaceEphemeralData { http_url, native_url, ..NamespaceEphemeralData::default() };
            let mut probe = Probe::Silent;
            // A busy machine may exceed the timeout.
            for _ in 0..100 {
                if probe == Probe::Silent {
                    probe = TcpProber::default().probe(&broker).await;
                }
            }
            assert_eq!(probe, expected, "{broker:?}");
        }
        assert_eq!(TcpProber::default().probe(&NamespaceEphemeralData::default()).await, Probe::Silent);
    }
}
