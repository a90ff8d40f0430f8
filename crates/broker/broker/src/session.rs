//! The authorized session: the only way in which a listener produces, subscribes or fetches.
//!
//! A permission is checked when something is opened. While authorization is enabled, a task repeats the check whenever
//! permissions may have changed, and closes what has lost its permission.

use std::future::pending;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use authorization::{Caller, Denied, NamespaceOperation, Permission, TopicOperation};
use broker_types::{BrokerError, BrokerErrorKind, counts_for_tenant};
use managed_ledger::Position;
use pulsar_proto::{NamespaceName, PayloadBlock, TopicName};
use runtime::TaskKind;
use tokio::sync::{oneshot, watch};
use topics::{Closer, ConsumerHandle, Mailbox, NewConsumer, NewProducer, ProducerCreated, ProducerHandle};

use crate::attaching::TopicClients;
use crate::permission_checks::{AuthorizationError, Resource};
use crate::proof::Proof;
use crate::publishing::Producer;
use crate::serving::Broker;
use crate::usage::CountedConnection;

/// Delay before permissions are rechecked. Changes come in bursts, and one recheck covers the whole burst.
const RECHECK_DELAY: Duration = Duration::from_secs(1);

/// An access ends if a change of the permissions cannot be read for this long, because the change may be its revocation.
const UNDECIDED_LIMIT: Duration = Duration::from_secs(4);

/// Asks a topic to close the producer or consumer whose permission is revoked.
type CloseRequest = Box<dyn FnOnce() + Send>;

/// The broker as one authenticated caller may use it. Cheap to clone.
#[derive(Clone)]
pub struct Session(Arc<Principal>);

#[derive(Clone)]
struct Principal {
    broker: Broker,
    caller: Caller,
    /// False for the broker's own session, and while authorization is disabled.
    is_checked: bool,
    /// See [`Session::through`].
    exchange: Option<Arc<str>>,
}

/// The broker's own session, for system topics and coordinators. It has every permission, and its producers' messages
/// are not validated. Nothing that a client has chosen may reach it unchecked.
#[derive(Clone)]
pub struct InternalSession(Session);

/// A lasting use of a topic or namespace, for which a session must keep its permission.
#[derive(Clone, Debug)]
pub enum Access {
    /// Producing to a topic, and creating the initial subscription if the producer names one.
    Produce {
        topic: TopicName,
        initial_subscription: Option<String>,
        /// A replicator's markers create subscriptions and acknowledge their messages.
        is_replicator: bool,
    },
    /// Reading a topic, through a subscription or without one.
    Consume { topic: TopicName, subscription: Option<String> },
    /// Watching the list of a namespace's topics.
    Watch { namespace: NamespaceName },
}

/// Proof that an [`Access`] was authorized. It is rechecked until it is revoked or its last clone is dropped.
#[derive(Clone, Default)]
pub struct Grant {
    /// `None` if the session is not checked.
    verdict: Option<watch::Receiver<Option<BrokerError>>>,
    /// The client's connection counts for the topic's tenant while it has a grant.
    _connection: Option<Arc<CountedConnection>>,
}

/// An open consumer that is closed if it loses its permission. Dropping it closes it without waiting.
pub struct Consumer {
    grant: Grant,
    handle: ConsumerHandle,
    local_topic: Option<TopicName>,
}

impl Broker {
    /// Returns the session of a caller whom a listener has authenticated.
    pub fn session(&self, caller: Caller) -> Session {
        let is_checked = self.is_authorization_enabled();
        Session(Arc::new(Principal { broker: self.clone(), caller, is_checked, exchange: None }))
    }

    /// Returns the session in which the broker acts for itself.
    pub fn internal_session(&self) -> InternalSession {
        let principal =
            Principal { broker: self.clone(), caller: Caller::default(), is_checked: false, exchange: None };
        InternalSession(Session(Arc::new(principal)))
    }
}

impl Session {
    pub fn broker(&self) -> &Broker {
        &self.0.broker
    }

    pub fn caller(&self) -> &Caller {
        &self.0.caller
    }

    /// Returns this session with the caller's ACLs on an AMQP exchange, or without those of any. They then count for every
    /// topic, so use it only for the exchange's own, and to produce to the queues that are bound to it.
    #[must_use]
    pub fn through(&self, exchange: Option<&str>) -> Session {
        let exchange = exchange.filter(|name| self.0.is_checked && !name.is_empty());
        if exchange == self.0.exchange.as_deref() {
            return self.clone();
        }
        Session(Arc::new(Principal { exchange: exchange.map(Arc::from), ..Principal::clone(&self.0) }))
    }

    /// Checks one permission now. `what` names the operation in the error message.
    ///
    /// # Errors
    /// `Unauthorized` if the permission is denied, which is logged. With any other kind it could not be determined.
    pub async fn check(&self, permission: Permission, resource: Resource<'_>, what: &str) -> Result<(), BrokerError> {
        self.decide(permission, resource).await.map_err(|error| refusal(error, resource, what))
    }

    /// Like [`Self::check`], for a protocol that words some denials differently.
    pub async fn decide(&self, permission: Permission, resource: Resource<'_>) -> Result<(), AuthorizationError> {
        let Principal { broker, caller, is_checked, exchange } = &*self.0;
        if !is_checked {
            return Ok(());
        }
        let decision = broker.authorize_through(exchange.as_deref(), caller, permission, resource).await;
        if let Err(AuthorizationError::Denied(denied)) = &decision {
            broker.log_denial(caller, permission, resource, denied);
        }
        decision
    }

    /// Whether the caller has every permission, as other brokers do. Nothing is logged if it has not.
    pub async fn is_superuser(&self) -> bool {
        let Principal { broker, caller, is_checked, .. } = &*self.0;
        !is_checked || broker.authorize(caller, Permission::SuperUser, Resource::Cluster).await.is_ok()
    }

    /// Checks now every permission that the access requires. It fails like [`Self::check`].
    pub async fn authorize(&self, access: &Access) -> Result<(), BrokerError> {
        let [produce, consume, subscribe] =
            [TopicOperation::Produce, TopicOperation::Consume, TopicOperation::Subscribe].map(Permission::Topic);
        match access {
            Access::Produce { topic, initial_subscription, is_replicator } => {
                self.check(produce, Resource::Topic(topic), "Produce").await?;
                if *is_replicator {
                    self.check(consume, Resource::Topic(topic), "replicate, which needs produce and consume").await?;
                }
                let Some(subscription) = initial_subscription else { return Ok(()) };
                self.check(subscribe, Resource::Subscription(topic, subscription), "Produce").await
            }
            Access::Consume { topic, subscription: Some(subscription) } => {
                self.check(consume, Resource::Subscription(topic, subscription), "subscribe").await
            }
            Access::Consume { topic, subscription: None } => self.check(consume, Resource::Topic(topic), "read").await,
            Access::Watch { namespace } => {
                let watch = Permission::Namespace(NamespaceOperation::GetTopics);
                self.check(watch, Resource::Namespace(namespace), "WatchTopicList").await
            }
        }
    }

    /// Authorizes the access now, and again whenever permissions may have changed. It fails like [`Self::check`], or with
    /// `TooManyRequests` if the tenant may have no further connection.
    pub async fn grant(&self, access: Access) -> Result<Grant, BrokerError> {
        Ok(self.grant_with_closer(access).await?.0)
    }

    /// Like [`Self::grant`], but the caller's connection does not count for the tenant.
    pub(crate) async fn grant_to_operator(&self, access: Access) -> Result<Grant, BrokerError> {
        Ok(self.watch_permission(access).await?.0)
    }

    /// Attaches a producer to a topic, which is created if auto-creation is allowed. If the producer loses its
    /// permission, its pending publishes are answered and its outbox gets `Outgoing::CloseProducer`.
    pub async fn create_producer(&self, request: NewProducer) -> Result<(Producer, ProducerCreated), BrokerError> {
        let name = request.name.as_deref().unwrap_or_default();
        // Its announcements make the source's messages readable through the shadow, also those not yet published.
        if let Some(source) = replication::shadow::source_of_producer(name, &request.topic) {
            self.check(Permission::SuperUser, Resource::Topic(&source), "announce entries to a shadow topic").await?;
        }
        let (grant, closer) = self.grant_with_closer(Access::of_producer(&request)).await?;
        // A producer may wait for exclusive access indefinitely.
        let (handle, created) = grant.unless_revoked(self.clients().create_producer(request)).await?;
        // Nothing receives the closer if the session is not checked.
        let _ = closer.send(Box::new(handle.close_request()));
        Ok((Producer::new(handle, grant, &created, self.broker().config().max_message_bytes), created))
    }

    /// Attaches a consumer to a subscription. If the consumer loses its permission, it leaves the subscription and its
    /// outbox gets `Outgoing::CloseConsumer`.
    pub async fn subscribe(&self, request: NewConsumer) -> Result<Consumer, BrokerError> {
        let access = Access::Consume { topic: request.topic.clone(), subscription: Some(request.subscription.clone()) };
        let (grant, closer) = self.grant_with_closer(access).await?;
        if request.topic.is_segment() || request.options.follows_layout {
            Box::pin(self.broker().scalable().note_segment_consumer(&request)).await?;
        }
        if crate::streams::reads_in_order(&request) {
            Box::pin(self.broker().streams().subscribe_descendants(&request)).await?;
        }
        let local_topic = Some(request.topic.clone());
        let handle = grant.unless_revoked(self.clients().subscribe(request)).await?;
        // Nothing receives the closer if the session is not checked.
        let _ = closer.send(Box::new(handle.close_request()));
        Ok(Consumer { grant, handle, local_topic })
    }

    /// Returns a producer that posts to the caller's own mailbox instead of a shard's. It grants nothing: the caller
    /// passes the messages on through producers of this session.
    pub fn relayed_producer(
        &self,
        request: &NewProducer,
        mailbox: Arc<Mailbox>,
        created: &ProducerCreated,
    ) -> (Producer, Closer) {
        let (handle, closer) = ProducerHandle::new(request, mailbox);
        assert!(handle.endpoint.take_answer(), "the closer has not been used");
        (Producer::new(handle, Grant::default(), created, self.broker().config().max_message_bytes), closer)
    }

    /// Like [`Self::relayed_producer`], for a consumer.
    pub fn relayed_consumer(&self, request: &NewConsumer, mailbox: Arc<Mailbox>) -> (Consumer, Closer) {
        let (handle, closer) = ConsumerHandle::new(request, mailbox);
        assert!(handle.endpoint.take_answer(), "the closer has not been used");
        (Consumer { grant: Grant::default(), handle, local_topic: None }, closer)
    }

    fn clients(&self) -> &TopicClients {
        &self.broker().inner().clients
    }

    /// Like [`Self::grant`]. A closer that is sent through the returned channel is used on revocation.
    async fn grant_with_closer(&self, access: Access) -> Result<(Grant, oneshot::Sender<CloseRequest>), BrokerError> {
        let topic = match &access {
            Access::Produce { topic, .. } | Access::Consume { topic, .. } => Some(topic.clone()),
            Access::Watch { .. } => None,
        };
        let (grant, closer) = self.watch_permission(access).await?;
        // A caller that the broker has stored, to act for it later, has no port.
        let address = self.caller().address().filter(|address| address.port() != 0);
        let Some((topic, address)) = topic.filter(counts_for_tenant).zip(address) else { return Ok((grant, closer)) };
        let counted = Box::pin(self.broker().usage_sharing().count_connection(topic.tenant(), address)).await?;
        Ok((Grant { _connection: Some(counted), ..grant }, closer))
    }

    async fn watch_permission(&self, access: Access) -> Result<(Grant, oneshot::Sender<CloseRequest>), BrokerError> {
        let (closer, on_revocation) = oneshot::channel();
        if !self.0.is_checked {
            return Ok((Grant::default(), closer));
        }
        // Subscribe to changes before the check, so that no change is missed.
        let changes = self.broker().watch_permission_changes();
        Box::pin(self.authorize(&access)).await?;
        let (verdict, grant) = watch::channel(None);
        runtime::spawn(
            TaskKind::Critical("permission revocation"),
            self.clone().enforce(access, changes, verdict, on_revocation),
        );
        Ok((Grant { verdict: Some(grant), _connection: None }, closer))
    }

    /// Rechecks an access until it is revoked or its grant is dropped.
    async fn enforce(
        self,
        access: Access,
        changes: watch::Receiver<()>,
        verdict: watch::Sender<Option<BrokerError>>,
        closer: oneshot::Receiver<CloseRequest>,
    ) {
        // Nothing is lost by abandoning a check, so the order does not matter.
        let reason = runtime::select! {
            () = verdict.closed() => return,
            reason = self.wait_for_revocation(&access, changes) => reason,
        };
        let role = self.caller().role().map(telemetry::logged_role);
        let from = self.caller().address().map(tracing::field::display);
        tracing::info!(role, from, object = access.object(), %reason, "closing a producer, consumer or watcher because its permission was revoked");
        verdict.send_replace(Some(reason));
        if let Ok(close) = closer.await {
            close();
        }
    }

    async fn wait_for_revocation(&self, access: &Access, mut changes: watch::Receiver<()>) -> BrokerError {
        while changes.changed().await.is_ok() {
            let decide = async {
                loop {
                    tokio::time::sleep(RECHECK_DELAY).await;
                    changes.mark_unchanged();
                    match self.authorize(access).await {
                        Err(error) if error.kind != BrokerErrorKind::Unauthorized => {}
                        decision => return decision,
                    }
                }
            };
            // The check is boxed to keep the task small, because there is one for every producer and consumer.
            let decision = Box::pin(tokio::time::timeout(UNDECIDED_LIMIT, decide)).await;
            if let Err(reason) = decision.unwrap_or_else(|_| Err(Proof::refusal())) {
                return reason;
            }
        }
        BrokerError::stopping()
    }
}

fn refusal(error: AuthorizationError, resource: Resource<'_>, what: &str) -> BrokerError {
    let message = match (error, resource) {
        (AuthorizationError::Undecided(error), _) => return error,
        // Listeners log this message.
        (AuthorizationError::Denied(Denied::Prefix { role }), Resource::Subscription(topic, _)) => format!(
            "Failed to create consumer - The subscription name needs to be prefixed by the authentication role, like \
             {}-xxxx for topic: {topic}",
            telemetry::logged_role(&role)
        ),
        (AuthorizationError::Denied(_), _) => format!("Client is not authorized to {what}"),
    };
    BrokerError::new(BrokerErrorKind::Unauthorized, message)
}

impl InternalSession {
    /// Returns this session as an ordinary one, which validates messages but still has every permission.
    pub fn session(&self) -> Session {
        self.0.clone()
    }

    /// Attaches a producer that may publish anything, including markers.
    pub async fn create_producer(
        &self,
        request: NewProducer,
    ) -> Result<(ProducerHandle, ProducerCreated), BrokerError> {
        self.clients().create_producer(request).await
    }

    /// Opens a producer, publishes the entry that `build` returns, and closes the producer when that is durable.
    pub async fn publish_one(
        &self,
        request: NewProducer,
        build: impl FnOnce(ProducerCreated) -> PayloadBlock,
    ) -> Result<Position, BrokerError> {
        self.clients().publish_one(request, build).await
    }

    /// Attaches a consumer to a subscription.
    pub async fn subscribe(&self, request: NewConsumer) -> Result<ConsumerHandle, BrokerError> {
        self.clients().subscribe(request).await
    }
}

impl Deref for InternalSession {
    type Target = Session;

    fn deref(&self) -> &Session {
        &self.0
    }
}

impl Access {
    /// The access of an ordinary producer.
    pub fn produce(topic: TopicName) -> Self {
        Access::Produce { topic, initial_subscription: None, is_replicator: false }
    }

    /// The access that the requested producer needs.
    pub fn of_producer(request: &NewProducer) -> Self {
        Access::Produce {
            topic: request.topic.clone(),
            initial_subscription: request.initial_subscription.clone(),
            is_replicator: request.is_replicator(),
        }
    }

    fn object(&self) -> &str {
        match self {
            Access::Produce { topic, .. } | Access::Consume { topic, .. } => topic.as_str(),
            Access::Watch { namespace } => namespace.as_str(),
        }
    }
}

impl Grant {
    /// Whether the permission has been revoked, or can no longer be rechecked because the broker has stopped.
    #[inline]
    pub fn is_revoked(&self) -> bool {
        // The channel changes only once, and this receiver never marks the change as seen.
        self.verdict.as_ref().is_some_and(|verdict| !matches!(verdict.has_changed(), Ok(false)))
    }

    /// Returns the error for the client if [`Self::is_revoked`] is true. Its kind is `Unauthorized` unless the permission
    /// could not be checked.
    pub fn revocation(&self) -> Option<BrokerError> {
        let verdict = self.verdict.as_ref().filter(|_| self.is_revoked())?;
        Some(verdict.borrow().clone().unwrap_or_else(BrokerError::stopping))
    }

    /// Resolves with the error for the client once [`Self::is_revoked`] is true. This is cancel-safe.
    pub async fn revoked(&self) -> BrokerError {
        let Some(mut verdict) = self.verdict.clone() else { return pending().await };
        let reason = verdict.wait_for(Option::is_some).await.ok().and_then(|reason| reason.clone());
        reason.unwrap_or_else(BrokerError::stopping)
    }

    async fn unless_revoked<T>(&self, open: impl Future<Output = Result<T, BrokerError>>) -> Result<T, BrokerError> {
        // Revocation takes priority. The topic closes a producer or consumer whose request was abandoned.
        runtime::select! {
            biased;
            reason = self.revoked() => Err(reason),
            opened = open => opened,
        }
    }
}

impl Consumer {
    /// Returns the topic of this broker that it is attached to. A [relayed](Session::relayed_consumer) consumer has none.
    pub fn local_topic(&self) -> Option<&TopicName> {
        self.local_topic.as_ref()
    }

    /// Returns when the consumer has left its subscription. Its unacknowledged messages go to other consumers.
    pub async fn close(self) {
        drop(self.grant);
        self.handle.close().await;
    }
}

impl Deref for Consumer {
    type Target = ConsumerHandle;

    #[inline]
    fn deref(&self) -> &ConsumerHandle {
        &self.handle
    }
}
