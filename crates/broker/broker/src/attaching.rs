//! Attaches producers and consumers to topics, for sessions and for the broker itself.

use std::sync::Arc;

use broker_types::{BrokerConfig, BrokerError, BrokerErrorKind, is_coordinator_log};
use pulsar_proto::TopicName;
use topics::{
    ConsumerHandle, NewConsumer, NewProducer, ProducerCreated, ProducerHandle, ProducerOutcome, SubscriptionType,
    TopicRequest,
};

use crate::catalog::{Catalog, Creation};
use crate::parts::Resources;
use crate::routing::{TopicRouter, reserved_name_error};
use crate::schema_checks::TopicSchemas;

/// Attaches producers and consumers to the topics of this broker. It checks no permissions.
pub(crate) struct TopicClients {
    config: Arc<BrokerConfig>,
    catalog: Arc<Catalog>,
    pub(crate) router: Arc<TopicRouter>,
    topic_schemas: Arc<TopicSchemas>,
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
        check_not_coordinator_log(&topic)?;
        crate::system_log::check_not_system_log(&topic, "written")?;
        self.catalog.check_served_here(&topic, &*self.catalog.namespace_of(&topic).await?)?;
        let schema_version = self.topic_schemas.schema_of_producer(&request).await?;
        let mut request = Box::new(request);
        loop {
            let ask = |reply| TopicRequest::CreateProducer { request, reply };
            match self.router.ask_topic(&topic, Creation::ForProducer, ask).await? {
                ProducerOutcome::Created(handle, created) => {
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

    /// Attaches a consumer to a subscription, after checking its schema. If a consumer on a dead connection is in the
    /// way, that connection is closed and the request is retried.
    pub(crate) async fn subscribe(&self, request: NewConsumer) -> Result<ConsumerHandle, BrokerError> {
        let topic = request.topic.clone();
        check_not_coordinator_log(&topic)?;
        self.catalog.check_served_here(&topic, &*self.catalog.namespace_of(&topic).await?)?;
        let creation = if request.force_topic_creation { Creation::IfAllowed } else { Creation::Never };
        self.topic_schemas.check_schema_of_consumer(&request, creation).await?;
        let may_conflict = !matches!(request.sub_type, SubscriptionType::Shared | SubscriptionType::Failover);
        let retry_request = may_conflict.then(|| request.clone());
        let mut attempt = request;
        loop {
            let ask = |reply| TopicRequest::Subscribe { request: Box::new(attempt), reply };
            let refused = match self.router.ask_topic(&topic, creation, ask).await {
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

fn check_not_coordinator_log(topic: &TopicName) -> Result<(), BrokerError> {
    if is_coordinator_log(topic) { Err(reserved_name_error(topic)) } else { Ok(()) }
}
