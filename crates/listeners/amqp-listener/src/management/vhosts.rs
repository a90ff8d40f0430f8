//! Creates, changes and deletes virtual hosts. That is for the admins of their tenants.

use authorization::{Permission, TenantOperation};
use broker::api::{BrokerErrorKind, Domain, Feature, NamespaceName, Resource, TopicName, TopicsMode, is_system};
use bytes::Bytes;
use runtime::HashSet;
use serde_json::{Value, json};

use super::{Answer, Call, bad_request};
use crate::admission::is_escaped;
use crate::definitions::HostChange;
use crate::delaying;
use crate::exception::{Code, Exception};
use crate::policies::HostSettings;
use crate::queue::patiently;
use crate::vhost::VirtualHost;

impl Call {
    /// Creates a virtual host, or changes the settings that the body has.
    pub(super) async fn set_vhost(&self, name: &str, body: Bytes) -> Result<Answer, Exception> {
        let namespace = self.administered(name).await?;
        self.check_name(name, &namespace)?;
        let (body, _charge) = self.parse::<Value>(namespace.tenant(), body).await?;
        let change = HostChange::parse(&json!({ "metadata": body }))?;
        let is_new = self.create_namespace(&namespace).await?;
        let apply = |settings: &mut HostSettings, date_ms: Option<u64>| {
            change.apply(settings);
            self.store_name(name, &namespace, settings, date_ms);
        };
        self.shared.vhost(namespace.clone()).await?.change_settings(apply).await?;
        Ok(if is_new { Answer::Created(None) } else { Answer::NoContent })
    }

    /// Deletes a virtual host with its messages, and its namespace. If that is interrupted, it can be repeated.
    ///
    /// Nothing is deleted if the namespace has a topic that deleting the queues would leave, because the caller may not
    /// know that other protocols use it.
    pub(super) async fn delete_vhost(&self, name: &str) -> Result<Answer, Exception> {
        let (broker, namespace) = (self.shared.gateway.broker(), &self.administered(name).await?);
        let permission = Permission::Tenant(TenantOperation::DeleteNamespace);
        self.session.check(permission, Resource::Tenant(namespace.tenant()), "delete a vhost").await?;
        // Nobody can enter a virtual host whose deletion has come as far as its namespace.
        let vhost = match broker.namespace(namespace).await? {
            Some(policies) if policies.deleted => self.shared.vhost(namespace.clone()).await?,
            Some(_) | None => self.enter(name).await?,
        };
        let found = broker.find().namespace(namespace).await?;
        vhost.catch_up().await?;
        let shown = self.shared.name_of(namespace);
        if shown == "/" {
            return Err(Code::NotImplemented.because(format!("vhost '/' is {namespace}, the default of all protocols")));
        }
        if name != shown && name != namespace.as_str() {
            return Err(Code::NotFound.because(format!("there is only the vhost '{shown}'")));
        }
        self.require(Feature::AmqpVhostDeletion, "deleting a vhost")?;
        if broker.namespace(namespace).await?.is_some_and(|policies| policies.replication_clusters.len() > 1) {
            return Err(bad_request(format!("nothing was deleted: {namespace} is replicated to other clusters")));
        }
        if let Some(topic) = foreign_topic(&vhost).await? {
            return Err(bad_request(format!("nothing was deleted: others than its queues use the topic {topic}")));
        }
        self.shared.close_connections_to(&self.caller, namespace).await?;
        let queues = vhost.queues();
        found.confirm().await?;
        for queue in queues {
            vhost.delete_queue(&queue).await?;
        }
        for topic in broker.topics(namespace, TopicsMode::All, false).await? {
            if let Some(topic) = TopicName::parse(&topic).ok().filter(is_of_listener) {
                let topic = broker.find().within(found.guard()).topic(&topic).await?;
                match patiently(|| broker.delete_topic(&topic, true)).await {
                    Err(error) if error.kind == BrokerErrorKind::TopicNotFound => {}
                    deleted => deleted?,
                }
            }
        }
        broker.delete_namespace(&found).await?;
        // Clients may have connected again until now.
        self.shared.close_connections_to(&self.caller, namespace).await.map(|()| Answer::NoContent)
    }

    /// Refuses a name that the cluster version does not allow.
    pub(super) fn check_name(&self, name: &str, namespace: &NamespaceName) -> Result<(), Exception> {
        if is_escaped(name, namespace) {
            self.require(Feature::AmqpEscapedVhostNames, &format!("the name of vhost '{name}'"))
        } else {
            Ok(())
        }
    }

    /// Stores the name by which the caller knows a virtual host, unless that has one, or changes are not dated yet.
    pub(super) fn store_name(
        &self,
        name: &str,
        namespace: &NamespaceName,
        settings: &mut HostSettings,
        date_ms: Option<u64>,
    ) {
        if date_ms.is_some() && self.shared.must_store(name, namespace) {
            settings.name.get_or_insert_with(|| name.to_owned());
        }
    }

    /// Returns whether it is new.
    pub(super) async fn create_namespace(&self, namespace: &NamespaceName) -> Result<bool, Exception> {
        let broker = self.shared.gateway.broker();
        match broker.namespace(namespace).await? {
            Some(policies) if policies.deleted => {
                return Err(bad_request(format!(
                    "{namespace} is being deleted: wait for that, or repeat its deletion"
                )));
            }
            Some(_) => return Ok(false),
            None => {}
        }
        match broker.create_namespace(namespace, None).await {
            Err(error) if error.kind != BrokerErrorKind::AlreadyExists => Err(error.into()),
            created => Ok(created.is_ok()),
        }
    }
}

/// Returns a topic of the namespace that would stay if all queues were deleted.
async fn foreign_topic(vhost: &VirtualHost) -> Result<Option<String>, Exception> {
    let (broker, namespace) = (vhost.broker(), &vhost.namespace);
    let mut own = HashSet::default();
    for queue in vhost.queues().iter().filter(|queue| queue.spec.created_topic) {
        match patiently(|| vhost.has_other_readers(&queue.topic, queue.is_stream())).await {
            Ok(true) => {}
            Err(error) if error.kind != BrokerErrorKind::TopicNotFound => return Err(error.into()),
            Ok(false) | Err(_) => _ = own.insert(queue.topic.clone()),
        }
    }
    let mut topics = broker.topics(namespace, TopicsMode::All, false).await?;
    for domain in [Domain::Persistent, Domain::NonPersistent] {
        topics.extend(broker.partitioned_topics(domain, namespace).await?);
    }
    topics.extend(broker.scalable().list(namespace, &[]).await?.iter().map(ToString::to_string));
    let is_own = |topic: TopicName| own.contains(&topic) || is_of_listener(&topic) || is_system(&topic);
    Ok(topics.into_iter().find(|topic| !TopicName::parse(topic).is_ok_and(is_own)))
}

/// Whether a topic holds the delayed messages of a virtual host, or carries direct replies.
fn is_of_listener(topic: &TopicName) -> bool {
    topic.local_name() == delaying::TOPIC
        || crate::connection::reply_topic(&topic.namespace(), topic.local_name())
            .is_some_and(|replies| replies == *topic)
}
