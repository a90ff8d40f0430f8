//! What a handler knows about its request and its client.

use std::net::SocketAddr;
use std::sync::Arc;

use authorization::{Caller, Permission, TopicOperation};
use broker::api::{AuthorizationError, Broker, BrokerErrorKind, NamespaceName, Resource, Session, TopicName};
use kafka_protocol::protocol::StrBytes;
use uuid::Uuid;

use crate::names::{self, Namespaces};
use crate::nodes::Entrance;
use crate::{Code, Node, Refusal, Shared, Topic};

/// The permission to know that a topic exists, where it is served and how it is configured.
pub(crate) const DESCRIBE: Permission = Permission::Topic(TopicOperation::Lookup);
pub(crate) const PRODUCE: Permission = Permission::Topic(TopicOperation::Produce);
pub(crate) const CONSUME: Permission = Permission::Topic(TopicOperation::Consume);

/// The context of one request.
#[derive(Clone)]
pub(crate) struct Cx {
    pub(crate) shared: Arc<Shared>,
    pub(crate) client: Arc<Client>,
    pub(crate) version: i16,
    /// Empty if the client sent none. It is a slice of the read buffer.
    pub(crate) client_id: StrBytes,
}

/// The client of a connection. It does not change once the client has authenticated.
pub(crate) struct Client {
    pub(crate) session: Session,
    pub(crate) caller: Caller,
    pub(crate) address: SocketAddr,
    /// The namespace of topic names without a slash.
    pub(crate) namespace: NamespaceName,
    /// The namespace of `__consumer_offsets` and `__transaction_state`.
    pub(crate) metadata_namespace: NamespaceName,
    /// The listener that the client connected to.
    pub(crate) listener: Entrance,
}

impl Client {
    /// `namespace` is the one that the client selected when it authenticated.
    pub(crate) fn new(
        shared: &Shared,
        caller: Caller,
        address: SocketAddr,
        listener: Entrance,
        namespace: Option<NamespaceName>,
    ) -> Client {
        let settings = &shared.settings;
        let of_tenant = namespace.as_ref().filter(|_| settings.has_metadata_per_tenant).and_then(|namespace| {
            NamespaceName::parse(&format!("{}/{}", namespace.tenant(), settings.metadata_namespace.local_name())).ok()
        });
        Client {
            session: shared.broker.session(caller.clone()),
            caller,
            address,
            metadata_namespace: of_tenant.unwrap_or_else(|| settings.metadata_namespace.clone()),
            namespace: namespace.unwrap_or_else(|| settings.namespace.clone()),
            listener,
        }
    }

    pub(crate) fn namespaces(&self) -> Namespaces<'_> {
        Namespaces { default: &self.namespace, metadata: &self.metadata_namespace }
    }
}

impl Cx {
    pub(crate) fn broker(&self) -> &Broker {
        &self.shared.broker
    }

    /// Fails with the code `denied`, and logs that, unless the client has the permission.
    pub(crate) async fn authorize(
        &self,
        permission: Permission,
        resource: Resource<'_>,
        denied: Code,
    ) -> Result<(), Refusal> {
        match self.permission_acl(permission, resource).await? {
            Some(true) => return Ok(()),
            Some(false) => {
                self.log_denial(permission, resource);
                return Err(Refusal::new(denied, "an ACL denies this operation"));
            }
            None => {}
        }
        self.client.session.check(permission, resource, "do this").await.map_err(|error| match error.kind {
            BrokerErrorKind::Unauthorized => Refusal::new(denied, format!("the permission `{permission}` is required")),
            _ => error.into(),
        })
    }

    /// Returns whether the client has the permission, for lists that leave out what it may not see.
    pub(crate) async fn may(&self, permission: Permission, resource: Resource<'_>) -> Result<bool, Refusal> {
        match self.permission_acl(permission, resource).await? {
            Some(is_allowed) => Ok(is_allowed),
            None => self.is_granted(permission, resource).await,
        }
    }

    /// Like [`Self::may`], without the ACLs that apply only to Kafka's protocol.
    pub(crate) async fn is_granted(&self, permission: Permission, resource: Resource<'_>) -> Result<bool, Refusal> {
        match self.broker().authorize(&self.client.caller, permission, resource).await {
            Ok(()) => Ok(true),
            Err(AuthorizationError::Denied(_)) => Ok(false),
            Err(AuthorizationError::Undecided(error)) => Err(error.into()),
        }
    }

    /// Returns the Pulsar topic that the client means by a name. It has no partition suffix.
    pub(crate) fn topic_name(&self, name: &str) -> Result<TopicName, Refusal> {
        names::to_pulsar(name, self.client.namespaces())
    }

    /// Returns the shortest name by which the client can refer to a topic, or to the topic of a partition.
    pub(crate) fn kafka_name(&self, topic: &TopicName) -> String {
        names::to_kafka(&topic.partitioned_topic(), self.client.namespaces())
    }

    /// Succeeds if a request that needs `purpose` may tell the client whether the topic exists. As in Kafka, that
    /// permission is enough even where Describe is denied. The caller must still check it.
    async fn check_visible(&self, topic: &TopicName, purpose: Permission) -> Result<(), Refusal> {
        if purpose != DESCRIBE && self.may(purpose, Resource::Topic(topic)).await? {
            return Ok(());
        }
        self.authorize(DESCRIBE, Resource::Topic(topic), Code::TopicAuthorizationFailed).await
    }

    /// Like [`Self::topic_name`], for a topic that is [visible](Self::check_visible).
    pub(crate) async fn visible_topic_name(&self, name: &str, purpose: Permission) -> Result<TopicName, Refusal> {
        let name = self.topic_name(name)?;
        self.check_visible(&name, purpose).await?;
        Ok(name)
    }

    /// Returns an existing topic that the client may describe.
    pub(crate) async fn topic(&self, name: &str) -> Result<Arc<Topic>, Refusal> {
        self.topic_for(name, DESCRIBE).await
    }

    /// Returns an existing topic that is [visible](Self::check_visible).
    pub(crate) async fn topic_for(&self, name: &str, purpose: Permission) -> Result<Arc<Topic>, Refusal> {
        self.shared.topic(&self.visible_topic_name(name, purpose).await?).await
    }

    pub(crate) async fn topic_by_id(&self, id: Uuid, purpose: Permission) -> Result<Arc<Topic>, Refusal> {
        let topic = self.shared.topic_by_id(id).await?;
        self.check_visible(&topic.name, purpose).await?;
        Ok(topic)
    }

    /// Returns the owner of a partition, and has one assigned if there is none. Fails with LEADER_NOT_AVAILABLE.
    pub(crate) async fn owner(&self, partition: &TopicName) -> Result<Node, Refusal> {
        let owner =
            async { self.shared.nodes.of(&self.broker().lookup(partition).await?, &self.client.listener).await };
        owner.await.map_err(|refusal| Refusal { code: Code::LeaderNotAvailable, ..refusal })
    }

    /// Returns the namespaces whose topics the client gets when it asks for all topics, its own first.
    pub(crate) async fn listed_namespaces(&self) -> Result<Vec<NamespaceName>, Refusal> {
        let mut names = Vec::new();
        for listed in &self.shared.settings.listed_namespaces {
            let tenants = match (listed.as_str(), listed.strip_suffix("/*")) {
                ("*", _) => self.broker().tenants().await?,
                (_, Some(tenant)) => vec![tenant.to_owned()],
                (_, None) => {
                    names.push(listed.clone());
                    continue;
                }
            };
            for tenant in tenants {
                match self.broker().namespaces(&tenant).await {
                    Err(error) if error.kind == BrokerErrorKind::NotFound => {}
                    of_tenant => names.extend(of_tenant?),
                }
            }
        }
        names.sort_unstable();
        names.dedup();
        let others = names.iter().filter(|name| *name != self.client.namespace.as_str());
        let others = others.filter_map(|name| NamespaceName::parse(name).ok());
        Ok(std::iter::once(self.client.namespace.clone()).chain(others).collect())
    }

    /// Returns the topics of [`Self::listed_namespaces`] and the internal ones, whatever the client's permissions.
    async fn listing(&self) -> Result<Arc<[TopicName]>, Refusal> {
        if let Some(last) = self.shared.catalog.last_listing(&self.client.namespace)
            && self.broker().proof().is_store_silent()
        {
            return Ok(last);
        }
        let mut topics = Vec::new();
        for namespace in self.listed_namespaces().await? {
            topics.extend(self.shared.topics_of(&namespace).await?);
        }
        for internal in names::INTERNAL_TOPICS {
            let internal = self.topic_name(internal)?;
            if self.broker().partitioned_metadata(&internal).await?.is_some() {
                topics.push(internal);
            }
        }
        let topics = topics.into();
        self.shared.catalog.keep_listing(&self.client.namespace, &topics);
        Ok(topics)
    }

    /// Returns the topics that the client gets when it asks for all topics.
    pub(crate) async fn listed_topics(&self) -> Result<Vec<TopicName>, Refusal> {
        let mut visible = Vec::new();
        for topic in &*self.listing().await? {
            if self.may(DESCRIBE, Resource::Topic(topic)).await? {
                visible.push(topic.clone());
            }
        }
        Ok(visible)
    }
}
