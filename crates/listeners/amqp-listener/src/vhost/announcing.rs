//! Makes a declaration take effect on all brokers before its client is answered.
//!
//! A publish is routed by its broker's copy of the records, and a watch updates that copy a little late. So the broker
//! that has changed a record calls the others, which read it at once. The request is the path of the record.

use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use broker::api::{BrokerError, BrokerErrorKind, NamespaceName};
use bytes::Bytes;
use futures_util::future::join_all;
use peers::{Owner, Peers, Problem, Service};
use pulsar_proto::topic_name::decode_form;
use runtime::{Backoff, TaskKind};
use tokio::time::{Instant, timeout};

use super::{ROOT, VirtualHost, name_of, store_failed};
use crate::exception::{Code, Exception};
use crate::listener::Shared;
use crate::routing::Name;

pub(crate) const ANNOUNCEMENTS: Service =
    Service { name: "amqp", version: 1, key: "amqpListeners", allows_plaintext: false };

/// How long a declaration waits for a broker, which is more than a dead one stays in the cluster by default.
const PATIENCE: Duration = Duration::from_secs(45);
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a publish that reaches no queue waits for the metadata store.
const STORE_PATIENCE: Duration = Duration::from_millis(200);

impl VirtualHost {
    /// Returns when every broker of the cluster has the record as it is now.
    pub(crate) async fn announce(&self, name: &Name) -> Result<(), Exception> {
        let Some(peers) = &self.peers else { return Ok(()) };
        // Clients repeat their declarations when they connect, which must work while the store is away.
        let since_change_ms = runtime::clock::unix_ms().saturating_sub(self.changed_ms.load(Relaxed));
        if Duration::from_millis(since_change_ms) > CALL_TIMEOUT && !self.store.is_answering().await {
            return Ok(());
        }
        let (path, deadline) = (self.path_of(name), Instant::now() + PATIENCE);
        let mut backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(500));
        loop {
            let brokers = peers.offering(&ANNOUNCEMENTS).await.map_err(store_failed)?;
            let calls: Vec<_> = brokers.iter().map(|broker| tell(peers, broker, &path)).collect();
            let Some(why) = join_all(calls).await.into_iter().find_map(Result::err) else { return Ok(()) };
            if Instant::now() >= deadline {
                let text = format!("repeat the change of {}, which a broker lacks: {why}", self.describe(name));
                return Err(Code::InternalError.because(text));
            }
            backoff.wait().await;
        }
    }

    /// Like [`Self::catch_up`], for a publish. It finds what a broker of an earlier release has not announced. Once
    /// the store has been slow, no publish waits for it until it has answered.
    pub(crate) async fn catch_up_briefly(self: &Arc<Self>) {
        if self.is_store_slow.load(Relaxed) {
            return;
        }
        let (reader, vhost) = (self.clone(), self.clone());
        // The task that follows the records reports a failure.
        let read = async move { drop(reader.catch_up().await) };
        let mut reading = runtime::spawn(TaskKind::Job("reading AMQP declarations"), read);
        if timeout(STORE_PATIENCE, &mut reading).await.is_err() && !self.is_store_slow.swap(true, Relaxed) {
            runtime::spawn(TaskKind::Job("waiting for the metadata store"), async move {
                let _ = reading.await;
                vhost.is_store_slow.store(false, Relaxed);
            });
        }
    }
}

/// Answers the call of another broker.
pub(crate) async fn on_announcement(shared: Arc<Shared>, path: Bytes) -> Result<Bytes, BrokerError> {
    let malformed = || BrokerError::new(BrokerErrorKind::InvalidArgument, "the request is not the path of a record");
    let (namespace, name) = record_at(&path).ok_or_else(malformed)?;
    // A virtual host that is opened later reads all its records.
    if shared.knows(&namespace) {
        let reloaded = async {
            let vhost = shared.vhost(namespace).await?;
            // The last known record may be older than the announcement.
            let (path, _reloading) = (vhost.path_of(&name), vhost.reloading.lock().await);
            let node = vhost.store.get(&path).await.map_err(store_failed)?;
            vhost.install(&name, VirtualHost::decode(&path, node)?.0)
        };
        reloaded.await.map_err(|error| BrokerError::new(BrokerErrorKind::Metadata, error.text))?;
    }
    Ok(Bytes::new())
}

async fn tell(peers: &Peers, broker: &Owner, path: &str) -> Result<(), String> {
    let answer = timeout(CALL_TIMEOUT, peers.call(&ANNOUNCEMENTS, broker, path.as_bytes())).await;
    let Err(error) = answer.map_err(|_| format!("{} does not answer", broker.name()))? else { return Ok(()) };
    match &error.problem {
        // Its process has ended, and the next one reads all records.
        Problem::Connect { error, .. } if error.kind() == ErrorKind::ConnectionRefused => Ok(()),
        _ => Err(error.to_string()),
    }
}

fn record_at(path: &[u8]) -> Option<(NamespaceName, Name)> {
    let (namespace, node) = str::from_utf8(path).ok()?.strip_prefix(ROOT)?.strip_prefix('/')?.split_once('/')?;
    Some((NamespaceName::parse(&decode_form(namespace)?).ok()?, name_of(node)?))
}
