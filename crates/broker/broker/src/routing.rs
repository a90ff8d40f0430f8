//! Routes a request to the shard of its topic, together with the proof of ownership and the policies that the shard
//! needs to open the topic.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use broker_types::{BrokerError, BrokerErrorKind, Namespace, is_pending_ack_log};
use metadata::Incarnation;
use policies::events::CHANGE_EVENTS;
use pulsar_proto::TopicName;
use tenancy::Owner;
use tokio::sync::oneshot;
use topics::stats::TopicInternalStats;
use topics::{Command, OwnershipGrant, Reply, SubscriptionRequest, TopicRequest};
use transactions::formats::snapshots::SNAPSHOTS;

use crate::catalog::{Catalog, Creation, Existence};
use crate::finding::Found;
use crate::log_rules::LogRecords;
use crate::owners::{Owners, served_elsewhere_error};
use crate::parts::Resources;
use crate::peer_brokers::ForwardedRequest;
use crate::peer_client::PeerClient;
use crate::shards::Shards;
use crate::topic_policies::FollowedNamespaces;

/// Sends requests to the shards of the topics that this broker owns.
pub(crate) struct TopicRouter {
    /// Set when the broker stops accepting work.
    stopping: AtomicBool,
    shards: Arc<Shards>,
    peers: Arc<PeerClient>,
    catalog: Arc<Catalog>,
    followed: Arc<FollowedNamespaces>,
    log_records: Arc<LogRecords>,
    owners: Arc<Owners>,
}

impl TopicRouter {
    pub(crate) fn new(
        resources: &Resources,
        catalog: &Arc<Catalog>,
        followed: &Arc<FollowedNamespaces>,
        log_records: &Arc<LogRecords>,
        owners: &Arc<Owners>,
    ) -> Arc<Self> {
        Arc::new(Self {
            stopping: AtomicBool::new(false),
            shards: resources.shards.clone(),
            peers: resources.peers.clone(),
            catalog: catalog.clone(),
            followed: followed.clone(),
            log_records: log_records.clone(),
            owners: owners.clone(),
        })
    }

    /// Refuses all further requests.
    pub(crate) fn stop(&self) {
        self.stopping.store(true, Ordering::SeqCst);
        self.peers.stop_retrying();
    }

    pub(crate) fn has_stopped(&self) -> bool {
        self.stopping.load(Ordering::Relaxed)
    }

    /// Sends a request to the shard of a topic that this broker owns, opening the topic if necessary.
    pub(crate) fn ask_topic<T>(
        &self,
        topic: &TopicName,
        creation: Creation,
        request: impl FnOnce(Reply<T>) -> TopicRequest,
    ) -> impl Future<Output = Result<T, BrokerError>> {
        self.ask_incarnation(topic, None, creation, request)
    }

    /// Like [`Self::ask_topic`], but fails with `TopicNotFound` if another topic has the name by now.
    pub(crate) async fn ask_found_topic<T>(
        &self,
        topic: &Found<TopicName>,
        request: impl FnOnce(Reply<T>) -> TopicRequest,
    ) -> Result<T, BrokerError> {
        self.ask_incarnation(topic.name(), Some(topic.incarnation()), Creation::Never, request).await
    }

    async fn ask_incarnation<T>(
        &self,
        topic: &TopicName,
        incarnation: Option<Incarnation>,
        creation: Creation,
        request: impl FnOnce(Reply<T>) -> TopicRequest,
    ) -> Result<T, BrokerError> {
        let mut grant = self.grant(topic, creation).await?;
        grant.incarnation = incarnation;
        grant.create &= incarnation != Some(Incarnation::NOT_STORED) || !topic.is_persistent();
        let error = match self.ask_granted_topic(topic, grant, request).await {
            Err(error) if matches!(error.kind, BrokerErrorKind::TopicNotFound | BrokerErrorKind::TopicTerminated) => {
                error
            }
            answer => return answer,
        };
        if matches!(Box::pin(self.catalog.is_taken_by_scalable(topic)).await, Ok(true)) {
            let message = match error.kind {
                // The V5 client looks for Pulsar's words.
                BrokerErrorKind::TopicTerminated => {
                    format!("{}: it is now a scalable topic, for Pulsar clients", error.message)
                }
                _ => format!("{topic} names a scalable topic: use a Pulsar client or `hulse admin scalable-topics`"),
            };
            return Err(BrokerError::new(error.kind, message));
        }
        Err(error)
    }

    /// Like [`Self::ask_topic`], but does not even create a partition, whose topic may be deleted while this waits.
    pub(crate) async fn ask_stored_topic<T>(
        &self,
        topic: &TopicName,
        request: impl FnOnce(Reply<T>) -> TopicRequest,
    ) -> Result<T, BrokerError> {
        let mut grant = self.grant(topic, Creation::Never).await?;
        grant.create = false;
        self.ask_granted_topic(topic, grant, request).await
    }

    /// Opens a stored topic under an ownership that the caller has seen. Unlike the other requests, it never acquires the
    /// bundle: the shard refuses it with `ServiceNotReady` if that ownership has ended.
    pub(crate) async fn open_owned_topic(
        &self,
        topic: &TopicName,
        namespace: Arc<Namespace>,
        owner: Owner,
    ) -> Result<(), BrokerError> {
        let mut grant = self.grant_as(topic, Creation::Never, namespace, owner).await?;
        grant.create = false;
        self.ask_granted_topic(topic, grant, |reply| TopicRequest::Touch { reply }).await
    }

    /// Posts the request at once, so that the future holds neither it nor the grant.
    fn ask_granted_topic<T>(
        &self,
        topic: &TopicName,
        grant: OwnershipGrant,
        request: impl FnOnce(Reply<T>) -> TopicRequest,
    ) -> impl Future<Output = Result<T, BrokerError>> {
        let (reply, answer) = oneshot::channel();
        self.shards.of(&grant.pin).post(Command::Open { topic: topic.clone(), grant, request: request(reply) });
        async move { answer.await.unwrap_or_else(|_| Err(BrokerError::stopping())) }
    }

    pub(crate) async fn ask_subscription<T>(
        &self,
        topic: &TopicName,
        subscription: &str,
        request: impl FnOnce(Reply<T>) -> SubscriptionRequest,
    ) -> Result<T, BrokerError> {
        let name = subscription.to_owned();
        let ask = |reply| TopicRequest::Subscription { name, incarnation: None, request: request(reply) };
        self.ask_topic(topic, Creation::Never, ask).await
    }

    /// Like [`Self::ask_subscription`], but fails with `SubscriptionNotFound` if another one has the name by now.
    pub(crate) async fn ask_found_subscription<T>(
        &self,
        topic: &TopicName,
        (subscription, incarnation): (&str, Incarnation),
        request: impl FnOnce(Reply<T>) -> SubscriptionRequest,
    ) -> Result<T, BrokerError> {
        let name = subscription.to_owned();
        let ask = |reply| TopicRequest::Subscription { name, incarnation: Some(incarnation), request: request(reply) };
        self.ask_topic(topic, Creation::Never, ask).await
    }

    /// Lists the subscription names of a topic or of all its partitions, sorted, asking other brokers if necessary.
    pub(crate) async fn subscriptions(&self, topic: &TopicName) -> Result<Vec<String>, BrokerError> {
        let mut names = Vec::new();
        for part in self.catalog.partitions_or_self(topic).await? {
            let here = || self.ask_topic(&part, Creation::Never, |reply| TopicRequest::Subscriptions { reply });
            names.extend(self.peers.at_owner(&part, here, || ForwardedRequest::Subscriptions).await?);
        }
        names.sort_unstable();
        names.dedup();
        Ok(names)
    }

    /// Returns the state of a topic's ledgers and cursors, asking the owning broker if necessary.
    pub(crate) async fn topic_internal_stats(&self, topic: &TopicName) -> Result<TopicInternalStats, BrokerError> {
        let here = || self.ask_topic(topic, Creation::Never, |reply| TopicRequest::InternalStats { reply });
        self.peers.at_owner(topic, here, || ForwardedRequest::InternalStats).await.map(|stats| *stats)
    }

    /// Checks that this broker owns the topic, and collects what its shard needs to open it: proof of ownership, the
    /// policies, and whether the topic may be created.
    pub(crate) async fn grant(&self, topic: &TopicName, creation: Creation) -> Result<OwnershipGrant, BrokerError> {
        if self.stopping.load(Ordering::Relaxed) {
            return Err(BrokerError::stopping());
        }
        let (namespace, owner) = self.owners.owner(topic).await?;
        self.grant_as(topic, creation, namespace, owner).await
    }

    async fn grant_as(
        &self,
        topic: &TopicName,
        creation: Creation,
        namespace: Arc<Namespace>,
        owner: Owner,
    ) -> Result<OwnershipGrant, BrokerError> {
        let (term, tenure) = match owner {
            Owner::Us { term, tenure } => (term, tenure),
            Owner::Other(other) => return Err(served_elsewhere_error(topic, &other)),
        };
        // A pending-ack log is opened as a topic only so that the deletion of its namespace can remove what a crash
        // left behind.
        if is_pending_ack_log(topic) && !namespace.policies.deleted {
            return Err(reserved_name_error(topic));
        }
        let existence = self.catalog.may_exist(topic, &namespace, creation).await?;
        let has_id = matches!(existence, Existence::Partition { has_id: true, .. });
        let partitions = if let Existence::Partition { partitions, .. } = existence { partitions } else { 0 };
        let may_create = match (creation, existence) {
            (Creation::Always, _) => true,
            (_, Existence::Partition { .. }) => true,
            // Brokers need these system topics regardless of the auto-creation policy.
            (Creation::IfAllowed | Creation::ForProducer | Creation::ForQueue, Existence::Unknown { auto }) => {
                auto || [CHANGE_EVENTS, SNAPSHOTS].contains(&topic.local_name())
            }
            (Creation::Never, Existence::Unknown { .. }) => false,
        };
        let create = may_create && !namespace.policies.deleted && !self.catalog.is_taken_by_scalable(topic).await?;
        if create {
            self.catalog.check_topic_limit(topic, &namespace).await?;
        }
        let policies = self.followed.load_effective_policies(topic, &namespace).await;
        if (has_id || policies.expects_log_record(topic)) && !self.catalog.is_open(topic).await {
            self.log_records.refresh(topic).await?;
        }
        self.owners.check_servable(topic, &namespace).await?;
        Ok(OwnershipGrant {
            term,
            tenure,
            namespace,
            policies,
            create,
            partitions,
            incarnation: None,
            pin: self.shards.pin(topic),
            issuer: Some(self.owners.clone()),
        })
    }
}

pub(crate) fn reserved_name_error(topic: &TopicName) -> BrokerError {
    BrokerError::new(BrokerErrorKind::NotAllowed, format!("the name {topic} is reserved for a transaction log"))
}
