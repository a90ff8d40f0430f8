//! Policies of single topics: read from the topic `__change_events` of each namespace that is served here, and written there.
//!
//! Whoever opens a topic waits until they are known, but not for long: a namespace must not stand still because of its policies.

mod events;
mod following;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use broker_types::{BrokerError, BrokerErrorKind, InForce, Namespace, SharedLimits, is_system};
use managed_ledger::Position;
use parking_lot::Mutex;
use policies::events::{CHANGE_EVENTS, Event};
use policies::{Effective, Scope, TopicPolicies};
use pulsar_proto::{Domain, NamespaceName, TopicName};
use tenancy::Owner;
use tokio::sync::{Notify, mpsc, watch};
use topics::Command;

use crate::serving::{Broker, HEARTBEAT_TENANT};

/// So long the first topic of a namespace waits for the policies of its topics; whoever comes later does not wait again.
const PATIENCE: Duration = Duration::from_secs(5);

/// A change that is written is read back within milliseconds.
const READ_BACK: Duration = Duration::from_secs(10);

/// The policies of topics, by namespace.
pub(crate) struct FollowedNamespaces {
    all: Mutex<HashMap<NamespaceName, Arc<Followed>>>,
    /// Namespaces whose own policies are to be looked at again.
    news: mpsc::UnboundedSender<NamespaceName>,
}

/// A namespace that has topics here.
pub(crate) struct Followed {
    pub(crate) in_force: Arc<InForce>,
    progress: watch::Sender<Progress>,
    /// Who changes something begins with what the one before has left.
    turn: tokio::sync::Mutex<()>,
    /// The namespace is gone.
    over: Notify,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Progress {
    /// Topics wait.
    Beginning,
    /// Topics do not wait any longer.
    Late,
    /// Everything up to there is in force.
    ReadTo(Position),
}

impl FollowedNamespaces {
    pub(crate) fn new(news: mpsc::UnboundedSender<NamespaceName>) -> Self {
        Self { all: Mutex::default(), news }
    }

    pub(crate) fn get(&self, name: &NamespaceName) -> Option<Arc<Followed>> {
        self.all.lock().get(name).cloned()
    }

    pub(crate) fn names(&self) -> Vec<NamespaceName> {
        self.all.lock().keys().cloned().collect()
    }

    pub(crate) fn forget(&self, name: &NamespaceName) {
        let forgotten = self.all.lock().remove(name);
        if let Some(followed) = forgotten {
            followed.over.notify_one();
        }
    }
}

impl Followed {
    fn new(of_namespace: Effective, group: SharedLimits) -> Self {
        Self {
            in_force: Arc::new(InForce::new(of_namespace, group)),
            progress: watch::Sender::new(Progress::Beginning),
            turn: tokio::sync::Mutex::default(),
            over: Notify::new(),
        }
    }

    /// Waits until the policies of all topics are known, or have kept everybody waiting for long enough.
    async fn settled(&self, name: &NamespaceName) {
        if *self.progress.borrow() != Progress::Beginning {
            return;
        }
        let mut progress = self.progress.subscribe();
        // It cannot end before this does.
        let settled = progress.wait_for(|progress| *progress != Progress::Beginning);
        if tokio::time::timeout(PATIENCE, settled).await.is_err() {
            let gives_up = self.progress.send_if_modified(|progress| {
                let gives_up = *progress == Progress::Beginning;
                if gives_up {
                    *progress = Progress::Late;
                }
                gives_up
            });
            if gives_up {
                tracing::error!(namespace = %name, "cannot read the policies of topics in time: topics open without their own, which come into force when they are read");
            }
        }
    }
}

fn change_events(namespace: &NamespaceName) -> Result<TopicName, BrokerError> {
    TopicName::of(Domain::Persistent, namespace, CHANGE_EVENTS)
        .map_err(|error| BrokerError::new(BrokerErrorKind::InvalidTopicName, error.to_string()))
}

impl Broker {
    /// The policies in force in the namespace of a topic, with those of single topics.
    pub(crate) async fn in_force(&self, topic: &TopicName, namespace: &Namespace) -> Arc<InForce> {
        let name = topic.namespace();
        let followed = self.followed(&name, namespace);
        // The policies themselves lie in a system topic.
        if !is_system(topic) {
            followed.settled(&name).await;
        }
        followed.in_force.clone()
    }

    /// What counts for the topic.
    pub async fn effective_policies(&self, topic: &TopicName) -> Result<Arc<Effective>, BrokerError> {
        let namespace = self.namespace_of(topic).await?;
        Ok(self.in_force(topic, &namespace).await.of(topic))
    }

    /// Topics by which a broker checks itself have none.
    fn keeps_topic_policies(&self, name: &NamespaceName) -> bool {
        self.config().topic_policies && !self.is_heartbeat(name)
    }

    fn followed(&self, name: &NamespaceName, namespace: &Namespace) -> Arc<Followed> {
        let followed = {
            let mut all = self.inner().followed.all.lock();
            if let Some(followed) = all.get(name) {
                return followed.clone();
            }
            let followed =
                Arc::new(Followed::new(namespace.in_force(&self.settings().policies()), namespace.group.clone()));
            all.insert(name.clone(), followed.clone());
            followed
        };
        // Its policies may have changed since they were read, when nobody was here to be told.
        let _ = self.inner().followed.news.send(name.clone());
        if !self.keeps_topic_policies(name) {
            followed.progress.send_replace(Progress::Late);
        } else {
            let (broker, name, follows) = (self.clone(), name.clone(), followed.clone());
            self.spawn_on(0, move || broker.follow(name, follows));
        }
        followed
    }

    /// Hands new policies of namespaces to their topics.
    pub(crate) async fn tell_policies(&self, names: &[NamespaceName]) -> Result<(), BrokerError> {
        for name in names {
            self.give_up_split_bundles(name).await?;
            // Without it no topic has been opened here.
            let Some(followed) = self.inner().followed.get(name) else { continue };
            match self.inner().tenancy.namespace(name).await? {
                Some(namespace) => {
                    let policies = namespace.in_force(&self.settings().policies());
                    followed.in_force.set_namespace(policies, namespace.group.clone());
                    for shard in self.all_shards() {
                        let (namespace, policies) = (namespace.clone(), followed.in_force.clone());
                        shard.post(Command::Policies { name: name.clone(), namespace, policies });
                    }
                }
                None if name.tenant() == HEARTBEAT_TENANT => {}
                None => self.inner().followed.forget(name),
            }
        }
        Ok(())
    }

    fn tell_topic(&self, topic: &TopicName, followed: &Followed) {
        for shard in self.all_shards() {
            shard.post(Command::TopicPolicies { topic: topic.clone(), policies: followed.in_force.clone() });
        }
    }

    /// The policies that were set for the topic itself. Only its owner is asked: others may be behind.
    pub async fn topic_policies(
        &self,
        topic: &TopicName,
        scope: Scope,
    ) -> Result<Option<Arc<TopicPolicies>>, BrokerError> {
        let followed = self.known_policies(topic).await?;
        Ok(followed.in_force.own(topic, scope))
    }

    /// Reads, changes and writes the policies of a topic. On return they are durable and in force here; on other brokers
    /// within moments. `ServiceNotReady`: they cannot be read, or nobody knows whether they were written; try again.
    pub async fn change_topic_policies<E: From<BrokerError>>(
        &self,
        topic: &TopicName,
        scope: Scope,
        change: impl FnOnce(&mut TopicPolicies) -> Result<(), E>,
    ) -> Result<(), E> {
        let followed = self.known_policies(topic).await?;
        let _turn = followed.turn.lock().await;
        let own = followed.in_force.own(topic, scope);
        let own = own.as_deref().cloned().unwrap_or_else(|| TopicPolicies::of(scope));
        let mut changed = own.clone();
        change(&mut changed)?;
        if changed != own {
            let event =
                Event::set(topic, &changed, &self.config().cluster, policies::events::schema()).map_err(|error| {
                    BrokerError::new(BrokerErrorKind::InvalidArgument, ledger::Chain(&error).to_string())
                })?;
            self.write_event(&topic.namespace(), event, &followed).await?;
            // The first event of a namespace is read in one go with all others, of which open topics hear a moment later.
            self.tell_topic(&topic.partitioned_topic(), &followed);
        }
        Ok(())
    }

    /// The topic is gone, and a later one of its name begins without its policies.
    pub(crate) async fn drop_topic_policies(&self, topic: &TopicName) {
        if let Err(error) = self.drop_grants(topic).await {
            tracing::warn!(%topic, %error, "cannot delete the grants of a topic that was deleted: revoke them");
        }
        let dropped = async {
            if is_system(topic) || !self.keeps_topic_policies(&topic.namespace()) {
                return Ok(());
            }
            let namespace = self.namespace_of(topic).await?;
            let followed = self.readable(topic, &namespace).await?;
            let _turn = followed.turn.lock().await;
            let (name, cluster) = (topic.namespace(), &self.config().cluster);
            if followed.in_force.own(topic, Scope::Local).is_some() {
                self.write_event(&name, Event::remove_local(topic, cluster), &followed).await?;
            }
            if followed.in_force.own(topic, Scope::Global).is_some_and(|own| *own != TopicPolicies::of(Scope::Global)) {
                let none = TopicPolicies::of(Scope::Global);
                let event = Event::set(topic, &none, cluster, policies::events::schema());
                let event = event.map_err(|error| BrokerError::new(BrokerErrorKind::Unknown, error.to_string()))?;
                self.write_event(&name, event, &followed).await?;
            }
            Ok::<(), BrokerError>(())
        };
        if let Err(error) = dropped.await {
            tracing::warn!(%topic, %error, "cannot delete the policies of a topic that was deleted: a new one of its name will have them");
        }
    }

    /// Of the topic's namespace, when this broker owns the topic and everything that was set has been read.
    async fn known_policies(&self, topic: &TopicName) -> Result<Arc<Followed>, BrokerError> {
        if !self.config().topic_policies {
            let message = "Topic level policies is disabled, to enable the topic level policy and retry.";
            return Err(BrokerError::new(BrokerErrorKind::NotAllowed, message));
        }
        // Java brokers send everybody to the same one, so that changes do not cross.
        let (namespace, owner) = self.owner(topic).await?;
        if let Owner::Other(other) = owner {
            return Err(crate::serving::elsewhere(topic, &other));
        }
        self.readable(topic, &namespace).await
    }

    async fn readable(&self, topic: &TopicName, namespace: &Namespace) -> Result<Arc<Followed>, BrokerError> {
        let name = topic.namespace();
        let followed = self.followed(&name, namespace);
        followed.settled(&name).await;
        if !matches!(*followed.progress.borrow(), Progress::ReadTo(_)) {
            let message = format!("the policies of topics in {name} cannot be read at the moment");
            return Err(BrokerError::new(BrokerErrorKind::ServiceNotReady, message));
        }
        Ok(followed)
    }

    /// Returns when the event was read back, and so counts here.
    async fn write_event(&self, name: &NamespaceName, event: Event, followed: &Followed) -> Result<(), BrokerError> {
        let topic = change_events(name)?;
        let position = self.publish_event(&topic, policies::events::SCHEMA_TEXT, event).await?;
        let mut progress = followed.progress.subscribe();
        let read = progress.wait_for(|now| matches!(now, Progress::ReadTo(read_to) if *read_to >= position));
        match tokio::time::timeout(READ_BACK, read).await {
            Ok(_) => Ok(()),
            Err(_) => {
                let message = format!("the policies were written to {topic}, and are not in force yet");
                Err(BrokerError::new(BrokerErrorKind::ServiceNotReady, message))
            }
        }
    }
}
