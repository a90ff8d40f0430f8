//! Topic-level policies, which are stored as events in the `__change_events` topic of their namespace.
//!
//! To follow a namespace means to read these events and keep applying new ones. Opening a topic waits until its
//! policies are known, but only for a limited time: a namespace must not become unavailable because its policies cannot
//! be read. Its topics discard nothing before [`confirming`] has found their policies to be the stored ones.

mod confirming;
mod events;
mod followed;
mod following;

use std::sync::Arc;
use std::time::Duration;

use broker_types::{BrokerConfig, BrokerError, BrokerErrorKind, Namespace, is_system};
use managed_ledger::Position;
use metadata::Guard;
use policies::events::{CHANGE_EVENTS, Event, SCHEMA_TEXT};
use policies::{Scope, TopicPolicies};
use pulsar_proto::{Domain, NamespaceName, TopicName};
use runtime::{Backoff, TaskKind};
use tenancy::{ChangedNamespaces, Owner, Tenancy};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use topics::Command;
use topics::options::PublishOptions;

use self::followed::{FollowedNamespace, Refresh};
use crate::attaching::TopicClients;
use crate::catalog::{Catalog, HEARTBEAT_TENANT};
use crate::dynamic_settings::Settings;
use crate::finding::confirm;
use crate::owners::{Owners, served_elsewhere_error};
use crate::parts::Resources;
use crate::peer_client::PeerClient;
use crate::routing::TopicRouter;
use crate::schema_checks::TopicSchemas;
use crate::shards::{CONTROL_SHARD, Shards};
use crate::system_events::EventPublisher;

pub(crate) use self::confirming::PolicySources;
pub(crate) use self::followed::{FollowedNamespaces, PolicyQueues, PolicyRequests};

/// The delay before the policies of a namespace are read again after a failure.
const READ_AGAIN_AFTER: Duration = Duration::from_secs(1);

/// How long the deletion of a topic waits for the latest policies.
const CATCH_UP_BEFORE_REMOVAL: Duration = Duration::from_secs(2);

/// For how long the removal of policies is repeated while other events are written first.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) fn change_events_topic(namespace: &NamespaceName) -> Result<TopicName, BrokerError> {
    TopicName::of(Domain::Persistent, namespace, CHANGE_EVENTS)
        .map_err(|error| BrokerError::new(BrokerErrorKind::InvalidTopicName, error.to_string()))
}

/// Reads and writes topic-level policies, and pushes every change of policies to the open topics.
pub struct TopicPolicyStore {
    config: Arc<BrokerConfig>,
    settings: Arc<Settings>,
    tenancy: Arc<Tenancy>,
    shards: Arc<Shards>,
    peers: Arc<PeerClient>,
    catalog: Arc<Catalog>,
    followed: Arc<FollowedNamespaces>,
    owners: Arc<Owners>,
    router: Arc<TopicRouter>,
    topic_schemas: Arc<TopicSchemas>,
    clients: Arc<TopicClients>,
    events: Arc<EventPublisher>,
}

impl TopicPolicyStore {
    pub(crate) fn new(
        resources: &Resources,
        catalog: &Arc<Catalog>,
        followed: &Arc<FollowedNamespaces>,
        owners: &Arc<Owners>,
        topic_schemas: &Arc<TopicSchemas>,
        clients: &Arc<TopicClients>,
        events: &Arc<EventPublisher>,
    ) -> Arc<Self> {
        Arc::new(Self {
            config: resources.config.clone(),
            settings: resources.settings.clone(),
            tenancy: resources.tenancy.clone(),
            shards: resources.shards.clone(),
            peers: resources.peers.clone(),
            catalog: catalog.clone(),
            followed: followed.clone(),
            owners: owners.clone(),
            router: clients.router.clone(),
            topic_schemas: topic_schemas.clone(),
            clients: clients.clone(),
            events: events.clone(),
        })
    }

    /// Starts the tasks that keep the policies up to date. They end with their shards.
    pub(crate) fn start(self: &Arc<Self>, PolicyQueues { refresh, mut follow }: PolicyQueues) {
        let pushing = self.clone().keep_pushing(refresh);
        self.shards.spawn_on(CONTROL_SHARD, TaskKind::Critical("namespace policies"), move || pushing);
        let store = self.clone();
        self.shards.spawn(TaskKind::Duty("following namespaces"), move || async move {
            while let Some((name, followed)) = follow.recv().await {
                let follower = store.clone();
                store.shards.spawn(TaskKind::Critical("topic policies"), move || follower.follow(name, followed));
            }
        });
    }

    /// The watch starts with this call rather than with the first poll, so that a change in between is not missed.
    fn keep_pushing(self: Arc<Self>, mut requested: mpsc::UnboundedReceiver<Refresh>) -> impl Future<Output = ()> {
        let mut watch = self.tenancy.watch_policies();
        async move {
            let (mut unreadable, mut retry_at) = (Vec::new(), Instant::now());
            loop {
                // All branches are cancel-safe. A single task pushes all changes, so that no topic receives old
                // policies after new ones.
                let Refresh { mut names, done } = runtime::select! {
                    event = watch.next() => match event {
                        Some(event) => Refresh { names: self.changed_by(&event).await, done: None },
                        None => break,
                    },
                    Some(refresh) = requested.recv() => refresh,
                    () = sleep_until(retry_at), if !unreadable.is_empty() => Refresh { names: Vec::new(), done: None },
                };
                if retry_at <= Instant::now() {
                    names.extend_from_slice(&unreadable);
                    retry_at = Instant::now() + READ_AGAIN_AFTER;
                }
                for name in names {
                    match (self.push_namespace_policies(&name).await, self.followed.get(&name)) {
                        (Ok(()), _) => unreadable.retain(|other| *other != name),
                        (Err(_), _) if unreadable.contains(&name) => {}
                        (Err(error), followed) => {
                            tracing::warn!(namespace = %name, %error, "cannot read changed policies: open topics keep the old ones, but discard nothing");
                            if let Some(followed) = followed.filter(|_| !self.catalog.is_heartbeat(&name)) {
                                followed.effective.set_namespace_stale();
                                self.push_to_namespace(&name, None, &followed);
                                unreadable.push(name);
                            }
                        }
                    }
                }
                if let Some(done) = done {
                    let _ = done.send(());
                }
            }
        }
    }

    async fn changed_by(&self, event: &metadata::Event) -> Vec<NamespaceName> {
        match self.tenancy.on_event(event) {
            ChangedNamespaces::NoNamespace => Vec::new(),
            ChangedNamespaces::Namespace(name) => vec![name],
            ChangedNamespaces::AllNamespaces => {
                self.tenancy.all_namespaces().await.unwrap_or_else(|_| self.followed.names())
            }
        }
    }

    /// Reads the policies of a namespace, and pushes them to its open topics.
    async fn push_namespace_policies(&self, name: &NamespaceName) -> Result<(), BrokerError> {
        self.owners.give_up_split_bundles(name).await?;
        // If the namespace is not followed, none of its topics has been opened on this broker.
        let Some(followed) = self.followed.get(name) else { return Ok(()) };
        match self.catalog.served_namespace(name).await? {
            Some(namespace) => {
                self.owners.stop_serving(name, &namespace);
                let policies = namespace.effective_policies(&self.settings.current().policies());
                followed.effective.set_namespace(policies, namespace.group.clone());
                self.push_to_namespace(name, Some(&namespace), &followed);
            }
            None if name.tenant() == HEARTBEAT_TENANT => {}
            None => self.followed.forget(name),
        }
        Ok(())
    }

    fn push_to_namespace(
        &self,
        name: &NamespaceName,
        namespace: Option<&Arc<Namespace>>,
        followed: &FollowedNamespace,
    ) {
        for shard in self.shards.all() {
            let (namespace, policies) = (namespace.cloned(), followed.effective.clone());
            shard.post(Command::Policies { name: name.clone(), namespace, policies });
        }
    }

    fn push_topic_policies(&self, topic: &TopicName, followed: &FollowedNamespace) {
        for shard in self.shards.all() {
            shard.post(Command::TopicPolicies { topic: topic.clone(), policies: followed.effective.clone() });
        }
    }

    /// Waits for a read of the metadata store that begins after this call, and that all callers share. Then every watch has
    /// been given the earlier changes. A listener calls this between its decision to discard messages and carrying it out.
    ///
    /// # Errors
    /// `ServiceNotReady` if the topic's policies are not confirmed. Discard nothing, and decide again later.
    pub async fn confirm(&self, topic: &TopicName) -> Result<(), BrokerError> {
        self.followed.confirm(topic, &*self.followed.effective_policies(topic).await?).await
    }

    /// Returns the policies that were set on the topic itself. Only the topic's owner answers, because other brokers
    /// may lag behind.
    pub async fn topic_policies(
        &self,
        topic: &TopicName,
        scope: Scope,
    ) -> Result<Option<Arc<TopicPolicies>>, BrokerError> {
        let followed = self.policy_state_as_owner(topic).await?;
        Ok(followed.effective.topic_policies(topic, scope))
    }

    /// Updates a topic's policies by read-modify-write. On return they are durable and in effect on this broker; other
    /// brokers follow shortly. No change removes a topic's [log configs](policies::log).
    ///
    /// # Errors
    /// `ServiceNotReady` if the policies cannot be read or the outcome of the write is unknown. Retry.
    pub async fn change_topic_policies<E: From<BrokerError>>(
        &self,
        topic: &TopicName,
        scope: Scope,
        change: impl FnOnce(&mut TopicPolicies) -> Result<(), E>,
    ) -> Result<(), E> {
        let followed = self.policy_state_as_owner(topic).await?;
        let effective = &followed.effective;
        let change = |own: &mut TopicPolicies| {
            if scope == Scope::Global {
                return change(own);
            }
            let configs = effective.log_configs(topic);
            if let Some(configs) = &configs {
                effective.follow_log_configs(topic, configs, own);
            }
            let had_retention = own.retention_policies.is_some();
            change(own)?;
            // Until its next client, only its retention policy stands for the configs of a topic of 0.3.0.
            let unapplied = effective.log_record(topic).filter(|_| had_retention && own.retention_policies.is_none());
            if let Some(configs) = configs.or(unapplied.map(|record| record.log)) {
                effective.follow_log_configs(topic, &configs, own);
            }
            Ok(())
        };
        self.write_topic_policies(topic, scope, &followed, change).await
    }

    /// Like [`Self::change_topic_policies`] for the local scope, for protocols that cannot redirect a client: any broker
    /// takes the change, also before the topic exists. Of two changes that different brokers make at the same moment,
    /// one may be lost. `change` is first tried on a copy, so that nothing is read if it changes nothing.
    pub async fn change_topic_policies_here(
        &self,
        topic: &TopicName,
        mut change: impl FnMut(&mut TopicPolicies),
    ) -> Result<(), BrokerError> {
        self.check_topic_policies_enabled()?;
        let followed = self.followed.loaded_policy_state(topic, &*self.catalog.namespace_of(topic).await?).await?;
        if followed.effective.is_unreadable(topic, Scope::Local) {
            let message = format!("the policies of {topic} cannot be decoded: set them again with the admin API");
            return Err(BrokerError::new(BrokerErrorKind::ServiceNotReady, message));
        }
        let known = followed.effective.topic_policies(topic, Scope::Local);
        let known = known.unwrap_or_else(|| Arc::new(TopicPolicies::of(Scope::Local)));
        let mut tried = known.clone();
        change(Arc::make_mut(&mut tried));
        if tried == known {
            return Ok(());
        }
        let change = |policies: &mut TopicPolicies| {
            change(policies);
            Ok(())
        };
        self.write_topic_policies(topic, Scope::Local, &followed, change).await
    }

    async fn write_topic_policies<E: From<BrokerError>>(
        &self,
        topic: &TopicName,
        scope: Scope,
        followed: &FollowedNamespace,
        change: impl FnOnce(&mut TopicPolicies) -> Result<(), E>,
    ) -> Result<(), E> {
        let _write_guard = followed.write_lock.lock().await;
        // An event replaces all policies of its topic, so it would undo a change that this broker has not read yet.
        if !runtime::has_injected_bug("policies change without catching up") {
            self.catch_up(&topic.namespace(), followed).await?;
        }
        let own = followed.effective.topic_policies(topic, scope);
        let own = own.as_deref().cloned().unwrap_or_else(|| TopicPolicies::of(scope));
        let mut changed = own.clone();
        change(&mut changed)?;
        if runtime::has_injected_bug("policy change is not written") {
            return Ok(());
        }
        if changed != own || followed.effective.is_unreadable(topic, scope) {
            let (event, schema) = self.encode_event(topic, &changed).await?;
            self.write_event(&topic.namespace(), event, &schema, None, followed).await?;
            // The first event of a namespace is loaded by the initial read, which notifies open topics slightly later.
            // Notify this one now.
            self.push_topic_policies(&topic.partitioned_topic(), followed);
        }
        Ok(())
    }

    /// Removes the policies of a deleted topic, so that a later topic of that name starts without them.
    pub(crate) async fn drop_topic_policies(&self, guard: &Guard, topic: &TopicName) -> Result<(), BrokerError> {
        if is_system(topic) || !self.followed.has_topic_policies(&topic.namespace()) {
            return Ok(());
        }
        let namespace = self.catalog.namespace_of(topic).await?;
        // All its policies are about to go.
        if namespace.policies.deleted {
            return Ok(());
        }
        let followed = self.followed.loaded_policy_state(topic, &namespace).await?;
        // Another broker may just have set policies. Those that are known are removed even if this fails.
        let _ = tokio::time::timeout(CATCH_UP_BEFORE_REMOVAL, self.catch_up(&topic.namespace(), &followed)).await;
        let _write_guard = followed.write_lock.lock().await;
        if followed.effective.log_record(topic).is_some() {
            confirm(guard).await?;
            followed.effective.set_log_record(topic, None);
        }
        let (name, cluster) = (topic.namespace(), &self.config.cluster);
        if followed.effective.topic_policies(topic, Scope::Local).is_some()
            || followed.effective.is_unreadable(topic, Scope::Local)
        {
            self.write_removal(guard, &name, Event::remove_local(topic, cluster), &followed).await?;
        }
        if followed
            .effective
            .topic_policies(topic, Scope::Global)
            .is_some_and(|own| *own != TopicPolicies::of(Scope::Global))
            || followed.effective.is_unreadable(topic, Scope::Global)
        {
            let none = TopicPolicies::of(Scope::Global);
            let event = Event::set(topic, &none, cluster, policies::events::schema());
            let event = event.map_err(|error| BrokerError::new(BrokerErrorKind::Unknown, error.to_string()))?;
            self.write_removal(guard, &name, event, &followed).await?;
        }
        Ok(())
    }

    /// Writes an event that removes policies, unless they may be those of a later topic of the same name.
    ///
    /// What the log has before the guard is confirmed is not a successor's, and its owner refuses the event after anything
    /// else. Pulsar's brokers and older releases ignore that condition.
    async fn write_removal(
        &self,
        guard: &Guard,
        name: &NamespaceName,
        event: Event,
        followed: &FollowedNamespace,
    ) -> Result<(), BrokerError> {
        let log = change_events_topic(name)?;
        let unreadable = || BrokerError::new(BrokerErrorKind::Unknown, format!("cannot read the end of {log}"));
        let mut backoff = Backoff::from_millis(2, 100);
        let deadline = Instant::now() + REMOVAL_TIMEOUT;
        loop {
            let stats = self.router.topic_internal_stats(&log).await?;
            let end = Position::parse(&stats.last_confirmed_entry).ok_or_else(unreadable)?;
            confirm(guard).await?;
            match self.write_event(name, event.clone(), SCHEMA_TEXT, Some(end), followed).await {
                // Another event was first.
                Err(error) if error.kind == BrokerErrorKind::NotAllowed && Instant::now() < deadline => {}
                written => return written,
            }
            backoff.wait().await;
        }
    }

    fn check_topic_policies_enabled(&self) -> Result<(), BrokerError> {
        if !self.config.topic_policies {
            let message = "Topic level policies is disabled, to enable the topic level policy and retry.";
            return Err(BrokerError::new(BrokerErrorKind::NotAllowed, message));
        }
        Ok(())
    }

    /// Returns the policy state of the topic's namespace, provided that this broker owns the topic and has read all
    /// stored policies.
    async fn policy_state_as_owner(&self, topic: &TopicName) -> Result<Arc<FollowedNamespace>, BrokerError> {
        self.check_topic_policies_enabled()?;
        // Pulsar's brokers also send all requests to the topic's owner, so that concurrent changes do not overwrite
        // each other.
        let (namespace, owner) = self.owners.owner(topic).await?;
        if let Owner::Other(other) = owner {
            return Err(served_elsewhere_error(topic, &other));
        }
        self.followed.loaded_policy_state(topic, &namespace).await
    }

    /// Publishes an event and waits until it has been read back, so that it is in effect on this broker.
    async fn write_event(
        &self,
        name: &NamespaceName,
        event: Event,
        schema: &str,
        only_after: Option<Position>,
        followed: &FollowedNamespace,
    ) -> Result<(), BrokerError> {
        debug_assert!(followed.write_lock.try_lock().is_err(), "the policies of {name} are written without the lock");
        let topic = change_events_topic(name)?;
        let position = self
            .events
            .publish_event(&topic, schema, event, PublishOptions { only_after, ..Default::default() })
            .await?;
        if self.reads_up_to(&topic, position, followed).await {
            return Ok(());
        }
        let message = format!("the policies were written to {topic}, but are not in effect yet");
        Err(BrokerError::new(BrokerErrorKind::ServiceNotReady, message))
    }
}
