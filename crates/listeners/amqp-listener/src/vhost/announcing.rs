//! Makes a declaration take effect on all brokers before its client is answered.
//!
//! A publish is routed by its broker's copy of the records, and a watch updates that copy a little late. So the broker
//! that has changed a record calls the others, which read it at once. The request is the path of the record,
//! or that of a binding which has its own node.
//!
//! A broker that does not answer is waited for only as long as its *lease* lasts: it follows the bindings of a copy that
//! it has compared with the store within that time, unless the store does not answer either.

use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use broker::api::{BrokerError, BrokerErrorKind, NamespaceName};
use bytes::Bytes;
use futures_util::future::join_all;
use peers::{Owner, Peers, Problem, Service};
use pulsar_proto::topic_name::decode_form;
use runtime::{Backoff, TaskKind};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::{BindingNode, ROOT, VirtualHost, name_of, settings, store_failed};
use crate::exception::{Code, Exception};
use crate::listener::Shared;
use crate::routing::Name;

pub(crate) const ANNOUNCEMENTS: Service =
    Service { name: "amqp", version: 1, key: "amqpListeners", allows_plaintext: false };

/// This is shorter than the silence after which a broker is taken for dead, and is no longer called.
const LEASE: Duration = Duration::from_secs(2);

/// How long a declaration waits for a broker that answers, but cannot read the record.
const PATIENCE: Duration = Duration::from_secs(45);

/// For this long after a change, it is announced even if the store does not answer.
const RECENTLY: Duration = Duration::from_secs(5);

/// How long a publish waits for the metadata store.
const STORE_PATIENCE: Duration = Duration::from_millis(500);

/// Tells for how long a broker may route by its copy of the records.
#[derive(Default)]
pub(super) struct Lease {
    /// The end of the lease, in milliseconds since the start of the process.
    until_ms: AtomicU64,
    is_renewing: AtomicBool,
    /// Once the store has been slow, no publish waits for it until it has answered.
    is_store_slow: AtomicBool,
}

impl VirtualHost {
    /// Returns when every broker of the cluster routes by the record as it is now.
    pub(crate) async fn announce(&self, name: &Name) -> Result<(), Exception> {
        self.announce_node(name, &self.path_of(name)).await
    }

    pub(super) async fn announce_node(&self, name: &Name, path: &str) -> Result<(), Exception> {
        self.announce_path(path, || self.describe(name)).await
    }

    pub(super) async fn announce_path(&self, path: &str, describe: impl FnOnce() -> String) -> Result<(), Exception> {
        let Some(peers) = self.network.peers() else { return Ok(()) };
        // Clients repeat their declarations when they connect, which must work while the store is away.
        let since_change_ms = runtime::clock::unix_ms().saturating_sub(self.changed_ms.load(Relaxed));
        if Duration::from_millis(since_change_ms) > RECENTLY && !self.store.is_answering().await {
            return Ok(());
        }
        let brokers = peers.running(&ANNOUNCEMENTS).await.map_err(store_failed)?;
        let calls: Vec<_> = brokers.iter().map(|broker| tell(peers, broker, path)).collect();
        let Some(why) = join_all(calls).await.into_iter().find_map(Result::err) else { return Ok(()) };
        Err(Code::InternalError.because(format!("repeat the change of {}, which a broker lacks: {why}", describe())))
    }

    /// Whether a message may follow the bindings without [`Self::catch_up_briefly`]. It renews a lease that ends soon.
    pub(crate) fn has_lease(self: &Arc<Self>) -> bool {
        let until = Duration::from_millis(self.lease.until_ms.load(Relaxed));
        let left = until.saturating_sub(runtime::clock::since_start());
        if left < LEASE / 2 {
            self.renew_in_background();
        }
        !left.is_zero() || self.lease.is_store_slow.load(Relaxed)
    }

    /// Like [`Self::catch_up`], for a publish, which goes on if the store does not answer.
    pub(crate) async fn catch_up_briefly(self: &Arc<Self>) {
        if self.lease.is_store_slow.load(Relaxed) {
            return self.renew_in_background();
        }
        let vhost = self.clone();
        // The reading must not be cancelled, because it has taken the changes that it applies.
        let reading =
            runtime::spawn(TaskKind::Job("reading AMQP declarations"), async move { _ = vhost.renew().await });
        if timeout(STORE_PATIENCE, reading).await.is_err() {
            self.lease.is_store_slow.store(true, Relaxed);
            self.renew_in_background();
        }
    }

    fn renew_in_background(self: &Arc<Self>) {
        if !self.lease.is_renewing.swap(true, Relaxed) {
            let vhost = self.clone();
            runtime::spawn(TaskKind::Job("renewing the lease of AMQP declarations"), async move {
                while !vhost.renew().await {
                    sleep(LEASE / 2).await;
                }
                vhost.lease.is_renewing.store(false, Relaxed);
            });
        }
    }

    /// Returns whether the store has answered. The task that follows the records reports a failure.
    async fn renew(self: &Arc<Self>) -> bool {
        let until = runtime::clock::since_start() + LEASE;
        let is_current = self.catch_up().await.is_ok();
        if is_current {
            self.lease.until_ms.fetch_max(until.as_millis() as u64, Relaxed);
        }
        self.lease.is_store_slow.store(!is_current, Relaxed);
        is_current
    }
}

/// Answers the call of another broker.
pub(crate) async fn on_announcement(shared: Arc<Shared>, path: Bytes) -> Result<Bytes, BrokerError> {
    let malformed = || BrokerError::new(BrokerErrorKind::InvalidArgument, "the request is not the path of a record");
    let (namespace, record) = record_at(&path).ok_or_else(malformed)?;
    // A virtual host that is opened later reads all its records.
    if shared.knows(&namespace) {
        let reloaded = async {
            let vhost = shared.vhost(namespace).await?;
            // Silence would make the caller rely on the lease, which this broker ignores without the store.
            if !vhost.store.is_answering().await {
                return Err(Code::InternalError.because("it cannot reach the metadata store"));
            }
            let Some((name, binding)) = record else { return vhost.reload_settings().await };
            // The last known record may be older than the announcement.
            let (path, _reloading) = (vhost.path_of(&name), vhost.reloading.lock().await);
            let node = vhost.store.get(&path).await.map_err(store_failed)?;
            vhost.load(&name, VirtualHost::decode(&path, node)?).await?;
            let Some(binding) = &binding else { return Ok(()) };
            vhost.load_binding(binding).await
        };
        reloaded.await.map_err(|error| BrokerError::new(BrokerErrorKind::Metadata, error.text))?;
    }
    Ok(Bytes::new())
}

/// Returns when a broker has the record, or will read it before it routes again.
async fn tell(peers: &Peers, broker: &Owner, path: &str) -> Result<(), String> {
    let (mut lease_end, deadline) = (Instant::now() + LEASE, Instant::now() + PATIENCE);
    let mut backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(500));
    while Instant::now() < lease_end
        && let Ok(Err(error)) = timeout_at(lease_end, peers.call(&ANNOUNCEMENTS, broker, path.as_bytes())).await
    {
        match &error.problem {
            // A broker stops routing before it closes its ports, and its next process reads all records.
            Problem::Connect { error, .. } if error.kind() == ErrorKind::ConnectionRefused => break,
            Problem::Refused(_) if Instant::now() >= deadline => return Err(error.to_string()),
            Problem::Refused(_) => lease_end = Instant::now() + LEASE,
            _ => {}
        }
        backoff.wait().await;
    }
    Ok(())
}

/// A record, and perhaps one of its bindings. `None` stands for the settings.
type Announced = Option<(Name, Option<BindingNode>)>;

fn record_at(path: &[u8]) -> Option<(NamespaceName, Announced)> {
    let (namespace, node) = str::from_utf8(path).ok()?.strip_prefix(ROOT)?.strip_prefix('/')?.split_once('/')?;
    let (namespace, binding) = (NamespaceName::parse(&decode_form(namespace)?).ok()?, BindingNode::parse(node));
    if node == settings::NODE {
        return Some((namespace, None));
    }
    let name = name_of(node).or_else(|| Some(binding.as_ref()?.destination.clone()))?;
    Some((namespace, Some((name, binding))))
}
