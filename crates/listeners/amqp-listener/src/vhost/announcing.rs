//! Makes a declaration take effect on all brokers before its client is answered.
//!
//! A publish is routed by its broker's copy of the records, and a watch updates that copy a little late. So the broker
//! that has changed a record calls the others, which read it at once. The request is the path of the record,
//! or that of a binding which has its own node.
//!
//! A broker that does not answer is waited for only as long as a [`Proof`] lasts. It routes only while it has one, and has
//! read the changes that were made before it.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use broker::api::{BrokerError, BrokerErrorKind, NamespaceName};
use broker::{Proof, Proven};
use bytes::Bytes;
use peers::{AnnounceError, Service};
use pulsar_proto::topic_name::decode_form;
use runtime::TaskKind;
use runtime::clock::session_time;
use tokio::time::{sleep, timeout};

use super::{BindingNode, ROOT, VirtualHost, name_of, settings, store_failed};
use crate::exception::{Code, Exception};
use crate::listener::Shared;
use crate::routing::Name;

pub(crate) const ANNOUNCEMENTS: Service =
    Service { name: "amqp", version: 1, key: "amqpListeners", allows_plaintext: false };

/// For this long after a change, it is announced even if the store does not answer.
const RECENTLY: Duration = Duration::from_secs(5);

/// How long a message without a route waits for the metadata store.
const STORE_PATIENCE: Duration = Duration::from_millis(500);

/// How long anything but a publish waits for a proof.
const PROOF_PATIENCE: Duration = Duration::from_secs(5);

/// While changes are being read, the proof is looked at this often, because the store may have gone for all brokers.
const LOOK_INTERVAL: Duration = Duration::from_millis(100);

/// Tells which [`Proof`] the copy of the records has caught up with.
#[derive(Default)]
pub(super) struct CaughtUp {
    /// The end of that proof, in milliseconds.
    until_ms: AtomicU64,
    /// Held while catching up, so that all messages that wait cause one reading.
    turn: tokio::sync::Mutex<()>,
}

impl CaughtUp {
    fn covers(&self, time: Duration) -> bool {
        (time.as_millis() as u64) < self.until_ms.load(Relaxed)
    }

    fn includes(&self, proven: &Proven) -> bool {
        proven.until.as_millis() as u64 <= self.until_ms.load(Relaxed)
    }

    fn extend(&self, proven: &Proven) {
        self.until_ms.fetch_max(proven.until.as_millis() as u64, Relaxed);
    }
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
            let proven = self.broker().proof().require(PROOF_PATIENCE).await?;
            // The declaration was compared with a copy from before the store's return, and may have been undone since.
            return if proven.has_returned { Err(Proof::refusal().into()) } else { Ok(()) };
        }
        peers.announce(&ANNOUNCEMENTS, path.as_bytes()).await.map_err(|error| match error {
            AnnounceError::Registry(error) => store_failed(error),
            AnnounceError::Refused(why) => {
                Code::InternalError.because(format!("repeat the change of {}, which a broker lacks: {why}", describe()))
            }
        })
    }

    /// Whether a message may be routed without [`Self::until_current`].
    #[inline]
    pub(crate) fn is_current(&self) -> bool {
        !self.is_clustered() || self.caught_up.covers(session_time())
    }

    /// Returns when the copy has every change that was confirmed before this call. That may take as long as the broker is
    /// cut off. This is cancel-safe.
    pub(crate) async fn until_current(self: &Arc<Self>) {
        let mut reading = None;
        while !self.is_current() {
            let proven = self.broker().proof().wait().await;
            // What was left unread when the store fell silent is not confirmed, or the others would not vouch for this broker.
            if proven.store_silent_since.is_some_and(|since| self.caught_up.covers(since)) {
                return self.caught_up.extend(&proven);
            }
            // The reading goes on in a task, so that it is not begun again after each look.
            let (job, aim) = reading.get_or_insert_with(|| {
                (runtime::spawn(TaskKind::Job("reading AMQP declarations"), self.clone().catch_up_with(proven)), proven)
            });
            if timeout(LOOK_INTERVAL, job).await.is_ok() {
                if self.caught_up.includes(aim) {
                    return;
                }
                reading = None;
                sleep(LOOK_INTERVAL).await;
            }
        }
    }

    /// Like [`Self::until_current`], but fails with `ServiceNotReady` after some seconds.
    pub(crate) async fn require_current(self: &Arc<Self>) -> Result<(), BrokerError> {
        if self.is_current() {
            return Ok(());
        }
        timeout(PROOF_PATIENCE, Box::pin(self.until_current())).await.map_err(|_| Proof::refusal())
    }

    /// The task that follows the records reports a failure.
    async fn catch_up_with(self: Arc<Self>, proven: Proven) {
        let _turn = self.caught_up.turn.lock().await;
        if self.caught_up.includes(&proven) {
            return;
        }
        if self.apply_changes().await.is_ok() {
            self.caught_up.extend(&proven);
        }
    }

    /// Like [`Self::catch_up`], for a message without a route, whose queue may not be announced yet. It goes on if the store
    /// does not answer.
    pub(crate) async fn catch_up_briefly(self: &Arc<Self>) {
        if self.is_clustered() && !self.broker().proof().is_store_silent() {
            let vhost = self.clone();
            // The reading goes on after the timeout, for the messages that follow.
            let reading =
                runtime::spawn(TaskKind::Job("reading AMQP declarations"), async move { _ = vhost.catch_up().await });
            let _ = timeout(STORE_PATIENCE, reading).await;
        }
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
            // A refusal makes the caller try again, whereas silence would make it go on without this broker.
            if !vhost.store.is_answering().await {
                return Err(Code::InternalError.because("it cannot reach the metadata store"));
            }
            let Some((name, binding)) = record else { return vhost.reload_settings().await };
            vhost.changes.lock().add_announced(name, binding);
            vhost.apply_changes().await
        };
        reloaded.await.map_err(|error| BrokerError::new(BrokerErrorKind::Metadata, error.text))?;
    }
    Ok(Bytes::new())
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
