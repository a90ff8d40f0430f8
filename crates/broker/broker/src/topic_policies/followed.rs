//! The policies that are in effect, kept in memory for opening topics.
//!
//! Reading topic-level policies opens a topic, which needs policies itself. So this type reads nothing: it asks the
//! [`TopicPolicyStore`](super::TopicPolicyStore) through [`PolicyRequests`].

use std::sync::{Arc, Weak};
use std::time::Duration;

use broker_types::{BrokerConfig, BrokerError, BrokerErrorKind, EffectivePolicies, Namespace, is_system};
use managed_ledger::{Position, Retention, RetentionSize, RetentionTime};
use parking_lot::Mutex;
use policies::{Effective, RetentionPolicies};
use pulsar_proto::{NamespaceName, TopicName};
use runtime::HashMap;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use topics::PolicyQuestion;

use super::following::EventSource;
use crate::catalog::Catalog;
use crate::dynamic_settings::Settings;
use crate::parts::Resources;

/// How long the first topic of a namespace waits for the topic-level policies. Topics that are opened later do not wait
/// again.
const INITIAL_LOAD_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a stored change waits to take effect. It succeeds also without that, because the push is repeated.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(5);

/// The policies in effect in the namespaces that have topics on this broker.
pub(crate) struct FollowedNamespaces {
    all: Mutex<HashMap<NamespaceName, Arc<FollowedNamespace>>>,
    requests: PolicyRequests,
    /// The retention of topics without a policy.
    pub(crate) default_retention: RetentionPolicies,
    config: Arc<BrokerConfig>,
    settings: Arc<Settings>,
    catalog: Arc<Catalog>,
}

/// The sending ends of [`PolicyQueues`].
pub(crate) struct PolicyRequests {
    refresh: mpsc::UnboundedSender<Refresh>,
    follow: mpsc::UnboundedSender<(NamespaceName, Arc<FollowedNamespace>)>,
    questions: mpsc::UnboundedSender<PolicyQuestion>,
}

/// The work that [`FollowedNamespaces`] leaves to the store.
pub(crate) struct PolicyQueues {
    pub(super) refresh: mpsc::UnboundedReceiver<Refresh>,
    /// The namespaces whose events are to be followed. Each is queued once while it exists.
    pub(super) follow: mpsc::UnboundedReceiver<(NamespaceName, Arc<FollowedNamespace>)>,
}

/// A request to read the policies of namespaces again and push them to their topics.
pub(super) struct Refresh {
    pub(super) names: Vec<NamespaceName>,
    pub(super) done: Option<oneshot::Sender<()>>,
}

/// The policy state of a namespace that has topics on this broker.
pub(super) struct FollowedNamespace {
    /// The policies in effect for the namespace's topics.
    pub(super) effective: Arc<EffectivePolicies>,
    pub(super) progress: watch::Sender<Progress>,
    /// The source whose events are in effect up to `progress`, while it is being read.
    pub(super) source: watch::Sender<Weak<EventSource>>,
    /// Serializes policy changes, so that each one starts from the result of the previous one.
    pub(super) write_lock: tokio::sync::Mutex<()>,
    /// Notified when the namespace has been deleted.
    pub(super) deleted: Notify,
}

/// How far the policy events of a namespace have been read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Progress {
    /// The policies are being loaded, and topics wait for them.
    Loading,
    /// The policies are not loaded, but topics no longer wait for them.
    NotWaiting,
    /// All events up to this position are in effect.
    ReadTo(Position),
}

impl PolicyRequests {
    pub(crate) fn new(questions: mpsc::UnboundedSender<PolicyQuestion>) -> (Self, PolicyQueues) {
        let ((refresh_tx, refresh), (follow_tx, follow)) = (mpsc::unbounded_channel(), mpsc::unbounded_channel());
        (Self { refresh: refresh_tx, follow: follow_tx, questions }, PolicyQueues { refresh, follow })
    }
}

impl FollowedNamespaces {
    pub(crate) fn new(resources: &Resources, catalog: &Arc<Catalog>, requests: PolicyRequests) -> Arc<Self> {
        Arc::new(Self {
            all: Mutex::default(),
            requests,
            default_retention: as_policy(resources.storage.config.retention),
            config: resources.config.clone(),
            settings: resources.settings.clone(),
            catalog: catalog.clone(),
        })
    }

    /// Returns the policies that are in effect for the topic.
    pub(crate) async fn effective_policies(&self, topic: &TopicName) -> Result<Arc<Effective>, BrokerError> {
        let namespace = self.catalog.namespace_of(topic).await?;
        Ok(self.load_effective_policies(topic, &namespace).await.for_topic(topic))
    }

    /// Fails unless a read that begins after this call finds the policies on which a decision to discard was made.
    pub(crate) async fn confirm(&self, topic: &TopicName, decided_on: &Effective) -> Result<(), BrokerError> {
        let (reply, stored) = oneshot::channel();
        let answer = Box::new(move |policies| drop(reply.send(policies)));
        // The queue is closed only while the broker stops, and the reply is dropped then.
        let _ = self.requests.questions.send(PolicyQuestion { topic: topic.clone(), answer });
        if !decided_on.is_in_doubt
            && stored.await.ok().flatten().is_some_and(|all| *all.for_topic(topic) == *decided_on)
        {
            return Ok(());
        }
        let message = format!("the policies of {topic} have changed, or cannot be read");
        Err(BrokerError::new(BrokerErrorKind::ServiceNotReady, message))
    }

    /// Returns the effective policies of a topic's namespace, including the topic-level ones.
    pub(crate) async fn load_effective_policies(
        &self,
        topic: &TopicName,
        namespace: &Namespace,
    ) -> Arc<EffectivePolicies> {
        let name = topic.namespace();
        let followed = self.ensure_followed(&name, namespace);
        // System topics do not wait, because the policies themselves are stored in one.
        if !is_system(topic) {
            followed.wait_until_loaded(&name).await;
        }
        followed.effective.clone()
    }

    /// Returns the policy state of the topic's namespace. Fails with `ServiceNotReady` unless all stored policies have
    /// been read.
    pub(super) async fn loaded_policy_state(
        &self,
        topic: &TopicName,
        namespace: &Namespace,
    ) -> Result<Arc<FollowedNamespace>, BrokerError> {
        let name = topic.namespace();
        let followed = self.ensure_followed(&name, namespace);
        followed.wait_until_loaded(&name).await;
        if !matches!(*followed.progress.borrow(), Progress::ReadTo(_)) {
            let message = format!("the topic-level policies of {name} cannot be read at the moment");
            return Err(BrokerError::new(BrokerErrorKind::ServiceNotReady, message));
        }
        Ok(followed)
    }

    /// Returns whether topic-level policies apply in a namespace. The heartbeat namespace has none.
    pub(super) fn has_topic_policies(&self, name: &NamespaceName) -> bool {
        self.config.topic_policies && !self.catalog.is_heartbeat(name)
    }

    /// Returns the namespace's policy state, and starts following the namespace if this broker does not do so yet.
    fn ensure_followed(&self, name: &NamespaceName, namespace: &Namespace) -> Arc<FollowedNamespace> {
        let followed = {
            let mut all = self.all.lock();
            if let Some(followed) = all.get(name) {
                return followed.clone();
            }
            let of_namespace = namespace.effective_policies(&self.settings.current().policies());
            let effective = EffectivePolicies::new(of_namespace, namespace.group.clone())
                .with_function_metadata(self.config.function_metadata_topic.clone());
            let followed =
                Arc::new(FollowedNamespace::new(effective.with_default_retention(self.default_retention.clone())));
            all.insert(name.clone(), followed.clone());
            followed
        };
        // The namespace's policies may have changed since they were read, while there was no entry here to update.
        self.request_refresh(name);
        if !self.has_topic_policies(name) {
            followed.progress.send_replace(Progress::NotWaiting);
        } else {
            let _ = self.requests.follow.send((name.clone(), followed.clone()));
        }
        followed
    }

    /// Has the policies of a namespace read again and pushed to its topics.
    pub(super) fn request_refresh(&self, name: &NamespaceName) {
        // The queue is closed only while the broker stops.
        let _ = self.requests.refresh.send(Refresh { names: vec![name.clone()], done: None });
    }

    /// Like [`Self::request_refresh`], but waits, so that whoever has changed a policy finds it in effect on this broker.
    pub(crate) async fn refresh(&self, names: Vec<NamespaceName>) {
        let (done, pushed) = oneshot::channel();
        let _ = self.requests.refresh.send(Refresh { names, done: Some(done) });
        if tokio::time::timeout(REFRESH_TIMEOUT, pushed).await.is_err() {
            tracing::warn!("changed policies are stored, but not yet in effect");
        }
    }

    /// Like [`Self::refresh`], for a change that can concern any namespace.
    pub(crate) async fn refresh_all(&self) {
        self.refresh(self.names()).await;
    }

    pub(super) fn get(&self, name: &NamespaceName) -> Option<Arc<FollowedNamespace>> {
        self.all.lock().get(name).cloned()
    }

    /// Returns the policies of a namespace if it is followed and its topics can have their own.
    pub(crate) fn with_topic_policies(&self, name: &NamespaceName) -> Option<Arc<EffectivePolicies>> {
        self.get(name).filter(|_| self.has_topic_policies(name)).map(|followed| followed.effective.clone())
    }

    pub(super) fn names(&self) -> Vec<NamespaceName> {
        self.all.lock().keys().cloned().collect()
    }

    pub(super) fn forget(&self, name: &NamespaceName) {
        let forgotten = self.all.lock().remove(name);
        if let Some(followed) = forgotten {
            followed.deleted.notify_one();
        }
    }
}

impl FollowedNamespace {
    fn new(effective: EffectivePolicies) -> Self {
        Self {
            effective: Arc::new(effective),
            progress: watch::Sender::new(Progress::Loading),
            source: watch::Sender::default(),
            write_lock: tokio::sync::Mutex::default(),
            deleted: Notify::new(),
        }
    }

    /// Waits until the events up to `position` are in effect.
    pub(super) async fn wait_until_read(&self, position: Position) {
        let mut progress = self.progress.subscribe();
        // The sender is part of `self`, so the channel cannot close during this wait.
        let _ = progress.wait_for(|now| matches!(now, Progress::ReadTo(read_to) if *read_to >= position)).await;
    }

    /// Waits until the policies of all topics are known, or until [`INITIAL_LOAD_TIMEOUT`] has passed.
    async fn wait_until_loaded(&self, name: &NamespaceName) {
        if *self.progress.borrow() != Progress::Loading {
            return;
        }
        let mut progress = self.progress.subscribe();
        // The sender is part of `self`, so the channel cannot close during this wait.
        let settled = progress.wait_for(|progress| *progress != Progress::Loading);
        if tokio::time::timeout(INITIAL_LOAD_TIMEOUT, settled).await.is_err() {
            self.effective.set_provisional();
            let gives_up = self.progress.send_if_modified(|progress| {
                let gives_up = *progress == Progress::Loading;
                if gives_up {
                    *progress = Progress::NotWaiting;
                }
                gives_up
            });
            if gives_up {
                tracing::error!(namespace = %name, "timeout reading topic-level policies: topics open without them, and the policies take effect once they are read");
            }
        }
    }
}

fn as_policy(Retention { time, size }: Retention) -> RetentionPolicies {
    RetentionPolicies {
        retention_time_in_minutes: if let RetentionTime::For(time) = time { time.as_secs() as i64 / 60 } else { -1 },
        retention_size_in_mb: if let RetentionSize::Bytes(bytes) = size { (bytes >> 20) as i64 } else { -1 },
    }
}
