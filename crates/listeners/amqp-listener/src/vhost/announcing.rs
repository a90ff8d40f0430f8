//! Makes a declaration take effect on all brokers before its client is answered.
//!
//! A publish is routed by its broker's copy of the records, and a watch updates that copy a little late. So the broker
//! that has changed a record calls the others, which read it at once. The request is the path of the record,
//! or that of a binding which has its own node.
//!
//! A broker that does not answer is not waited for long. It routes a message only after a [`Proof`], and when it has read the
//! changes that came with that. A broker that is not even registered is covered by the roster of [`peers`].

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use broker::Proof;
use broker::api::{Broker, BrokerError, BrokerErrorKind, Feature, NamespaceName};
use bytes::Bytes;
use peers::{AnnounceError, Peers, RosterRules, Service};
use runtime::TaskKind;
use tokio::time::{sleep, timeout};
use tracing::warn;

use super::{BindingNode, Changed, VirtualHost, name_of, settings, split_path, store_failed};
use crate::exception::{Code, Exception};
use crate::listener::Shared;
use crate::queue::{Queue, patiently};
use crate::routing::Name;
use crate::sweeping;

pub(crate) const ANNOUNCEMENTS: Service =
    Service { name: "amqp", version: 1, key: "amqpListeners", allows_plaintext: false };

/// For this long after a change, it is announced even if the store does not answer.
const RECENTLY: Duration = Duration::from_secs(5);

/// How long a message without a route waits for the metadata store.
const STORE_PATIENCE: Duration = Duration::from_millis(500);

/// How long anything but a publish waits for a proof.
const PROOF_PATIENCE: Duration = Duration::from_secs(5);

/// How long the depth of a queue waits for a proof. A failure closes the client's connection.
const OWNERSHIP_PATIENCE: Duration = Duration::from_secs(20);

/// The pause after a reading that has failed.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The pause between two looks at a cluster version that has no roster.
const VERSION_INTERVAL: Duration = Duration::from_secs(1);

impl VirtualHost {
    /// Returns when every broker of the cluster routes by the record as it is now.
    pub(crate) async fn announce(self: &Arc<Self>, name: &Name) -> Result<(), Exception> {
        self.announce_node(name, &self.path_of(name)).await
    }

    /// Like [`Self::announce`], for a queue that a client declares. Whoever has stored it may have failed to announce it.
    pub(crate) async fn announce_queue_once(self: &Arc<Self>, queue: &Queue, is_new: bool) -> Result<(), Exception> {
        if queue.is_announced.load(Relaxed) || !is_new && self.may_repeat_without_store().await {
            return Ok(());
        }
        self.announce(&Name::Queue(queue.name.clone())).await?;
        queue.is_announced.store(true, Relaxed);
        Ok(())
    }

    /// Clients repeat their declarations when they connect, which must work while the store is away.
    async fn may_repeat_without_store(&self) -> bool {
        self.roster().is_none_or(Peers::was_on_roster) && !self.store.is_answering().await
    }

    fn roster(&self) -> Option<&Peers> {
        self.network.peers().filter(|_| self.broker().cluster_version().allows(Feature::BrokerRoster))
    }

    /// Call this before each write, so that a change which could not be confirmed has no effect either.
    pub(super) async fn require_roster(&self) -> Result<(), Exception> {
        match self.roster().filter(|peers| !peers.was_on_roster()) {
            Some(peers) => Box::pin(peers.until_on_roster()).await.map_err(|error| refusal(error, String::new)),
            None => Ok(()),
        }
    }

    pub(super) async fn announce_node(self: &Arc<Self>, name: &Name, path: &str) -> Result<(), Exception> {
        self.announce_path(path, || self.describe(name)).await
    }

    pub(super) async fn announce_path(
        self: &Arc<Self>,
        path: &str,
        describe: impl FnOnce() -> String,
    ) -> Result<(), Exception> {
        let Some(peers) = self.network.peers() else { return Ok(()) };
        let since_change_ms = runtime::clock::unix_ms().saturating_sub(self.changed_ms.load(Relaxed));
        if Duration::from_millis(since_change_ms) > RECENTLY && self.may_repeat_without_store().await {
            let compared = self.mirror.version();
            self.require_current().await?;
            // The declaration may have been undone by a change that this broker had missed.
            return if self.mirror.version() == compared { Ok(()) } else { Err(Proof::refusal().into()) };
        }
        let on_roster = async {
            match self.roster() {
                Some(peers) => Box::pin(peers.until_on_roster()).await,
                None => Ok(()),
            }
        };
        // An announcement that is dropped counts as missed by all, so it runs to its end.
        let (announced, on_roster) = tokio::join!(peers.announce(&ANNOUNCEMENTS, path.as_bytes()), on_roster);
        announced.and(on_roster).map_err(|error| refusal(error, describe))
    }

    /// Returns when the copy has every change that was confirmed before this call. That may take as long as the broker is
    /// cut off. It takes a round trip to the other brokers, so call it once for many messages. This is cancel-safe.
    pub(crate) async fn until_current(self: &Arc<Self>) {
        if !self.is_clustered() {
            return;
        }
        self.broker().proof().wait().await;
        // The task that follows the records reports a failure.
        while self.apply_changes().await.is_err() {
            sleep(RETRY_DELAY).await;
        }
    }

    /// Like [`Self::until_current`], but fails with `ServiceNotReady` after some seconds.
    pub(crate) async fn require_current(self: &Arc<Self>) -> Result<(), BrokerError> {
        if !self.is_clustered() {
            return Ok(());
        }
        timeout(PROOF_PATIENCE, Box::pin(self.until_current())).await.map_err(|_| Proof::refusal())
    }

    /// Waits until the depth of a queue no longer comes from this broker, if another one has taken its topic.
    pub(crate) async fn until_no_former_owner(&self, queue: &Queue) -> Result<(), BrokerError> {
        patiently(|| async {
            if self.is_clustered() && sweeping::is_local(self, queue).await {
                self.broker().owners().prove_ownership_within(&queue.topic, OWNERSHIP_PATIENCE).await?;
            }
            Ok(())
        })
        .await
    }

    /// Returns when the store does not answer. A late watch does not count.
    pub(crate) async fn until_store_is_away(&self) {
        loop {
            self.broker().proof().until_store_is_silent().await;
            if !self.reaches_store().await {
                return;
            }
            sleep(RETRY_DELAY).await;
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

fn refusal(error: AnnounceError, describe: impl FnOnce() -> String) -> Exception {
    match error {
        AnnounceError::Registry(error) => store_failed(error),
        AnnounceError::Refused(why) => {
            Code::InternalError.because(format!("repeat the change of {}, which a broker lacks: {why}", describe()))
        }
        AnnounceError::NotOnRoster { .. } => {
            warn!(%error, "cannot confirm an AMQP declaration");
            Code::InternalError.because("this broker has not joined the others yet: its log names the way out")
        }
    }
}

/// Keeps the brokers that serve AMQP on the roster, as soon as the cluster version has one.
pub(crate) async fn keep_roster(broker: Broker, peers: Peers, awaits_former_brokers: bool) {
    while !broker.cluster_version().allows(Feature::BrokerRoster) {
        sleep(VERSION_INTERVAL).await;
    }
    peers.keep_roster(RosterRules { service: &ANNOUNCEMENTS, awaits_former_brokers }).await;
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
            vhost.mirror.note(Changed::Announced(name));
            binding.into_iter().for_each(|binding| vhost.mirror.note(Changed::Binding(binding)));
            vhost.apply_changes().await
        };
        reloaded.await.map_err(|error| BrokerError::new(BrokerErrorKind::Metadata, error.text))?;
    }
    Ok(Bytes::new())
}

/// A record, and perhaps one of its bindings. `None` stands for the settings.
type Announced = Option<(Name, Option<BindingNode>)>;

fn record_at(path: &[u8]) -> Option<(NamespaceName, Announced)> {
    let (namespace, node) = split_path(str::from_utf8(path).ok()?)?;
    let binding = BindingNode::parse(node);
    if node == settings::NODE {
        return Some((namespace, None));
    }
    let name = name_of(node).or_else(|| Some(binding.as_ref()?.destination.clone()))?;
    Some((namespace, Some((name, binding))))
}
