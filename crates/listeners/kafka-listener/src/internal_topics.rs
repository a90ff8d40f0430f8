//! The topics of the coordinators: whether they exist, and which roles may have state in them.

use authorization::{NamespaceOperation, Permission, TopicOperation};
use broker::api::{AUTH_POLICIES, BrokerErrorKind, Resource, TopicName};

use crate::{Code, Cx, Refusal, Shared};

impl Shared {
    /// Returns the number of partitions of a coordinators' topic, or `None` if it does not exist.
    pub(crate) async fn internal_partitions(&self, topic: &TopicName) -> Result<Option<u32>, Refusal> {
        match self.broker.partitioned_metadata(topic).await {
            Ok(metadata) => Ok(metadata.map(|metadata| metadata.partitions).filter(|partitions| *partitions > 0)),
            Err(error) if matches!(error.kind, BrokerErrorKind::NotFound | BrokerErrorKind::TopicNotFound) => Ok(None),
            Err(error) => Err(unavailable(error.message)),
        }
    }

    /// Creates a coordinators' topic unless it exists or the operator has taken that over. Returns the number of
    /// partitions that it really has. Fails with COORDINATOR_NOT_AVAILABLE.
    pub(crate) async fn ensure_internal_topic(&self, topic: &TopicName, partitions: u32) -> Result<u32, Refusal> {
        if !self.settings.creates_internal_topics {
            return self.internal_partitions(topic).await?.ok_or_else(|| {
                unavailable(format!(
                    "the partitioned topic {topic} does not exist: create it, or set kafkaManageSystemNamespaces=true"
                ))
            });
        }
        match self.broker.create_system_log(topic, partitions).await {
            Ok(partitions) => Ok(partitions),
            Err(error)
                if error.kind == BrokerErrorKind::NotFound
                    && matches!(self.broker.tenant(topic.tenant()).await, Ok(None)) =>
            {
                let namespace = topic.namespace_str();
                Err(unavailable(format!(
                    "the tenant of {namespace} does not exist: create it, or set kafkaMetadataTenant"
                )))
            }
            Err(error) => Err(unavailable(error.message)),
        }
    }
}

impl Cx {
    /// Fails with the code `denied` unless the client may have groups and transactional ids in its metadata namespace.
    ///
    /// A client can name any tenant when it logs in. So a tenant other than the default one is open only to roles that
    /// have some permission in the namespace that they have logged in to.
    pub(crate) async fn check_metadata_tenant(&self, denied: Code) -> Result<(), Refusal> {
        let is_open = self.client.metadata_namespace == self.shared.settings.metadata_namespace;
        if is_open || !self.broker().is_authorization_enabled() {
            return Ok(());
        }
        match self.has_any_permission().await {
            Ok(true) => Ok(()),
            Ok(false) => Err(Refusal::new(
                denied,
                format!("the role has no permission in the namespace {}", self.client.namespace),
            )),
            Err(refusal) => Err(crate::groups::retriable(refusal)),
        }
    }

    async fn has_any_permission(&self) -> Result<bool, Refusal> {
        let namespace = &self.client.namespace;
        if self.may(Permission::Namespace(NamespaceOperation::GetTopics), Resource::Namespace(namespace)).await? {
            return Ok(true);
        }
        let acls = self.broker().acls(namespace).await?;
        let is_named = |own| acls.as_slice().iter().any(|acl| acl.allows && acl.names(own));
        if self.client.caller.principals().all(|mut roles| roles.any(is_named)) {
            return Ok(true);
        }
        let Some(policies) = self.broker().namespace(namespace).await? else { return Ok(false) };
        let by_topic = policies.rest.get(AUTH_POLICIES).and_then(|grants| grants.get("destination_auth")?.as_object());
        let topics: Vec<_> =
            by_topic.into_iter().flatten().filter_map(|(name, _)| TopicName::parse(name).ok()).collect();
        for topic in &topics {
            if self.may(Permission::Topic(TopicOperation::Lookup), Resource::Topic(topic)).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

fn unavailable(message: String) -> Refusal {
    Refusal::new(Code::CoordinatorNotAvailable, message)
}
