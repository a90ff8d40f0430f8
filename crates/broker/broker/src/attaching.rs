//! Attaches producers and consumers to topics, for sessions and for the broker itself.
//!
//! An opening ends with [`Endpoint::take_answer`]. Nothing waits between that and its caller, so a task that polls the
//! opening gets the answer before it finds the close in its outbox.

use std::pin::pin;
use std::sync::Arc;

use broker_types::{BrokerConfig, BrokerError, BrokerErrorKind, is_coordinator_log};
use managed_ledger::Position;
use pulsar_proto::{PayloadBlock, TopicName};
use topics::symptoms::{Operation, Symptoms};
use topics::{
    AccessMode, ConsumerHandle, Endpoint, InitialPosition, NewConsumer, NewProducer, Outbox, Peer, ProducerCreated,
    ProducerHandle, ProducerOutcome, Publish, SubscriptionType, TopicRequest,
};

use crate::catalog::{Catalog, Creation};
use crate::own_outbox::OwnOutbox;
use crate::parts::Resources;
use crate::routing::{TopicRouter, reserved_name_error};
use crate::schema_checks::TopicSchemas;

/// Attaches producers and consumers to the topics of this broker. It checks no permissions.
pub(crate) struct TopicClients {
    config: Arc<BrokerConfig>,
    catalog: Arc<Catalog>,
    pub(crate) router: Arc<TopicRouter>,
    topic_schemas: Arc<TopicSchemas>,
    symptoms: Arc<Symptoms>,
}

impl TopicClients {
    pub(crate) fn new(
        resources: &Resources,
        catalog: &Arc<Catalog>,
        router: &Arc<TopicRouter>,
        topic_schemas: &Arc<TopicSchemas>,
    ) -> Arc<Self> {
        Arc::new(Self {
            config: resources.config.clone(),
            catalog: catalog.clone(),
            router: router.clone(),
            topic_schemas: topic_schemas.clone(),
            symptoms: resources.symptoms.clone(),
        })
    }

    /// Attaches a producer to a topic, after checking or registering its schema. The topic is created if auto-creation
    /// is allowed. If the producer name is held by a dead connection, that connection is closed and the request is
    /// retried.
    pub(crate) async fn create_producer(
        &self,
        request: NewProducer,
    ) -> Result<(ProducerHandle, ProducerCreated), BrokerError> {
        let topic = request.topic.clone();
        let may_wait = request.access_mode == AccessMode::WaitForExclusive;
        let opening = pin!(self.open_producer(request));
        if may_wait { opening.await } else { self.symptoms.observe(Operation::OpenProducer, &topic, opening).await }
    }

    async fn open_producer(&self, request: NewProducer) -> Result<(ProducerHandle, ProducerCreated), BrokerError> {
        let topic = request.topic.clone();
        check_not_coordinator_log(&topic)?;
        crate::system_log::check_not_system_log(&topic, "written")?;
        self.catalog.check_served_here(&topic, &*self.catalog.namespace_of(&topic).await?)?;
        let schema_version = self.topic_schemas.schema_of_producer(&request).await?;
        let mut request = Box::new(request);
        loop {
            let ask = |reply| TopicRequest::CreateProducer { request, reply };
            match self.router.ask_topic(&topic, Creation::ForProducer, ask).await? {
                ProducerOutcome::Created(handle, created) => {
                    take_answer(&handle.endpoint, &topic)?;
                    return Ok((handle, ProducerCreated { schema_version, ..created }));
                }
                // The liveness check closes a dead connection, and its producers with it.
                ProducerOutcome::NameTaken { request: again, by, error } => {
                    if by.is_alive(self.config.connection_liveness_check_timeout).await {
                        return Err(error);
                    }
                    request = again;
                }
            }
        }
    }

    /// Opens a producer, publishes the entry that `build` returns, and closes the producer when that is durable.
    pub(crate) async fn publish_one(
        &self,
        request: NewProducer,
        build: impl FnOnce(ProducerCreated) -> PayloadBlock,
    ) -> Result<Position, BrokerError> {
        let mut outbox = OwnOutbox::new(Arc::clone(&request.outbox));
        let (producer, created) = self.create_producer(request).await?;
        producer.send(Publish::single(0, build(created).into_bytes()));
        let receipt = outbox.receipt().await;
        producer.close().await;
        Ok(receipt?.position)
    }

    /// Attaches a consumer to a subscription, after checking its schema. If a consumer on a dead connection is in the
    /// way, that connection is closed and the request is retried.
    pub(crate) async fn subscribe(&self, request: NewConsumer) -> Result<ConsumerHandle, BrokerError> {
        let topic = request.topic.clone();
        self.symptoms.observe(Operation::OpenReader, &topic, pin!(self.open_consumer(request))).await
    }

    async fn open_consumer(&self, request: NewConsumer) -> Result<ConsumerHandle, BrokerError> {
        let topic = request.topic.clone();
        check_not_coordinator_log(&topic)?;
        self.catalog.check_served_here(&topic, &*self.catalog.namespace_of(&topic).await?)?;
        let creation = if request.force_topic_creation { Creation::IfAllowed } else { Creation::Never };
        self.topic_schemas.check_schema_of_consumer(&request, creation).await?;
        let may_conflict = !matches!(request.sub_type, SubscriptionType::Shared | SubscriptionType::Failover);
        let retry_request = may_conflict.then(|| request.clone());
        let mut attempt = request;
        loop {
            let refused = match attach_consumer(&self.router, attempt, creation).await {
                Err(error) if matches!(error.kind, BrokerErrorKind::ConsumerBusy | BrokerErrorKind::ConsumerAssign) => {
                    error
                }
                result => return result,
            };
            let Some(original) = retry_request.as_ref() else { return Err(refused) };
            let (subscription, sub_type) = (original.subscription.clone(), original.sub_type);
            let keys = original.key_shared.clone();
            let ask = |reply| TopicRequest::ConflictingConsumer { subscription, sub_type, keys, reply };
            match self.router.ask_topic(&topic, Creation::Never, ask).await {
                // The liveness check closes a dead connection, and its consumers with it.
                Ok(Some(other_connection))
                    if other_connection.id() != original.outbox.id()
                        && !other_connection.is_alive(self.config.connection_liveness_check_timeout).await =>
                {
                    attempt = original.clone();
                }
                Ok(_) | Err(_) => return Err(refused),
            }
        }
    }
}

/// Returns the request for a consumer of a durable Shared subscription that starts at the latest message, takes any
/// schema, and creates its topic if that is allowed.
pub fn new_consumer(topic: TopicName, subscription: impl Into<String>, outbox: &Arc<Outbox>) -> NewConsumer {
    NewConsumer {
        topic,
        subscription: subscription.into(),
        sub_type: SubscriptionType::Shared,
        consumer_id: 0,
        name: String::new(),
        priority_level: 0,
        durable: true,
        replicated: false,
        start_at: None,
        initial_position: InitialPosition::Latest,
        start_rollback: None,
        read_compacted: false,
        force_topic_creation: true,
        consumer_epoch: None,
        key_shared: Default::default(),
        metadata: Default::default(),
        options: Default::default(),
        schema: None,
        takes_any_schema: true,
        subscription_properties: Default::default(),
        peer: Peer::default(),
        outbox: outbox.clone(),
    }
}

/// Returns the request for a non-durable consumer that reads a compacted topic from its beginning.
pub(crate) fn compacted_reader(topic: &TopicName, name: &str, outbox: &Arc<Outbox>) -> NewConsumer {
    NewConsumer {
        sub_type: SubscriptionType::Exclusive,
        name: name.to_owned(),
        durable: false,
        start_at: Some(Position::EARLIEST),
        initial_position: InitialPosition::Earliest,
        read_compacted: true,
        force_topic_creation: false,
        ..new_consumer(topic.clone(), format!("__system_reader-{}", outbox.id()), outbox)
    }
}

/// Attaches the writer of one of the broker's own logs, without any check.
pub(crate) async fn attach_writer(
    router: &TopicRouter,
    request: NewProducer,
    creation: Creation,
) -> Result<(ProducerHandle, ProducerCreated), BrokerError> {
    let topic = request.topic.clone();
    let ask = |reply| TopicRequest::CreateProducer { request: Box::new(request), reply };
    match router.ask_topic(&topic, creation, ask).await? {
        ProducerOutcome::Created(handle, created) => {
            take_answer(&handle.endpoint, &topic)?;
            Ok((handle, created))
        }
        ProducerOutcome::NameTaken { error, .. } => Err(error),
    }
}

/// Attaches a consumer without any check.
pub(crate) async fn attach_consumer(
    router: &TopicRouter,
    request: NewConsumer,
    creation: Creation,
) -> Result<ConsumerHandle, BrokerError> {
    let topic = request.topic.clone();
    let ask = |reply| TopicRequest::Subscribe { request: Box::new(request), reply };
    let handle = router.ask_topic(&topic, creation, ask).await?;
    take_answer(&handle.endpoint, &topic)?;
    Ok(handle)
}

/// Refuses what the topic has closed already, as it refuses an opening while it is being unloaded.
fn take_answer(endpoint: &Endpoint, topic: &TopicName) -> Result<(), BrokerError> {
    if endpoint.take_answer() {
        return Ok(());
    }
    Err(BrokerError::new(BrokerErrorKind::ServiceNotReady, format!("Topic {topic} is temporarily unavailable")))
}

fn check_not_coordinator_log(topic: &TopicName) -> Result<(), BrokerError> {
    if is_coordinator_log(topic) { Err(reserved_name_error(topic)) } else { Ok(()) }
}
