//! Whether somebody may do what he asks for: loads what the decision takes, and tells when it may have become another.

use authorization::{Caller, Denied, Facts, Right};
use broker_types::{BrokerError, is_system, since_start};
use pulsar_proto::{NamespaceName, TopicName};
use tokio::sync::watch;

use crate::serving::Broker;

/// Here the brokers of a cluster keep what they know together, such as who owns what.
const SYSTEM_NAMESPACE: &str = "pulsar/system";

/// What a right is asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Object<'a> {
    Cluster,
    Tenant(&'a str),
    Namespace(&'a NamespaceName),
    Topic(&'a TopicName),
    Subscription(&'a TopicName, &'a str),
}

impl Object<'_> {
    /// Of a subscription that of its topic; empty for the cluster.
    pub fn name(&self) -> &str {
        match self {
            Object::Cluster => "",
            Object::Tenant(name) => name,
            Object::Namespace(name) => name.as_str(),
            Object::Topic(name) | Object::Subscription(name, _) => name.as_str(),
        }
    }
}

/// Why nobody is let in.
#[derive(Clone, Debug, thiserror::Error)]
pub enum NotLetIn {
    #[error(transparent)]
    Denied(#[from] Denied),
    /// It could not be found out: to be asked again.
    #[error(transparent)]
    Undecided(#[from] BrokerError),
}

impl Broker {
    /// Whether anybody is asked for rights.
    pub fn asks_for_rights(&self) -> bool {
        self.config().authorization.is_some()
    }

    /// Lets pass who has the right. Costs nothing while nobody is asked for rights, and no look into the metadata store for
    /// what this broker knows. To be asked once for whatever lasts, and again after [`Self::changes_of_rights`].
    pub async fn may(&self, caller: &Caller, right: Right, object: Object<'_>) -> Result<(), NotLetIn> {
        if !self.asks_for_rights() {
            return Ok(());
        }
        let settings = self.settings();
        let Some(authorization) = &settings.authorization else { return Err(Denied::NoRole.into()) };
        // Who may do everything need not wait for the store.
        if authorization.decide(caller, right, Facts::default()).is_ok() {
            return Ok(());
        }
        let (topic, subscription) = match object {
            Object::Topic(topic) => (Some(topic), None),
            Object::Subscription(topic, subscription) => (Some(topic), Some(subscription)),
            Object::Cluster | Object::Tenant(_) | Object::Namespace(_) => (None, None),
        };
        let of_topic = topic.map(TopicName::namespace);
        let namespace = if let Object::Namespace(name) = object { Some(name) } else { of_topic.as_ref() };
        let tenant = if let Object::Tenant(name) = object { Some(name) } else { namespace.map(NamespaceName::tenant) };
        let tenancy = &self.inner().tenancy;
        let tenant = match tenant {
            Some(name) => tenancy.known_tenant(name).await?,
            None => None,
        };
        let namespace = match namespace {
            Some(name) => tenancy.namespace(name).await?,
            None => None,
        };
        let facts = Facts {
            tenant: tenant.as_deref(),
            grants: namespace.as_deref().and_then(|namespace| namespace.grants()),
            topic,
            is_system_topic: topic
                .is_some_and(|topic| is_system(topic) || topic.namespace().as_str() == SYSTEM_NAMESPACE),
            subscription,
        };
        Ok(authorization.decide(caller, right, facts)?)
    }

    /// Tells the operator why somebody was turned away. Whoever floods a door must not flood the log as well.
    pub fn note_refusal(&self, caller: &Caller, right: Right, object: Object<'_>, denied: &Denied) {
        if self.inner().refusals.lock().allow(since_start(), &()) {
            let (from, object) = (caller.address().map(tracing::field::display), format!("{:.500}", object.name()));
            tracing::info!(%right, role = caller.role(), from, object, %denied, "refused for want of a right");
        }
    }

    /// Changes whenever somebody may have lost or got a right.
    pub fn changes_of_rights(&self) -> watch::Receiver<()> {
        self.inner().rights.subscribe()
    }

    /// What was granted on a topic and its partitions goes with it: the next of its name may be somebody else's.
    pub(crate) async fn drop_grants(&self, topic: &TopicName) -> Result<(), BrokerError> {
        let is_of_topic = |name: &str| {
            name.starts_with(topic.as_str())
                && TopicName::parse(name).is_ok_and(|name| name.partitioned_topic() == *topic)
        };
        let namespace = self.inner().tenancy.namespace(&topic.namespace()).await?;
        let grants = namespace.as_deref().and_then(|namespace| namespace.grants());
        if !grants.is_some_and(|grants| grants.destination_auth.keys().any(|name| is_of_topic(name))) {
            return Ok(());
        }
        self.update_namespace(&topic.namespace(), |policies| {
            let stored = policies.rest.get_mut(policies::AUTH_POLICIES);
            if let Some(by_topic) = stored.and_then(|grants| grants.get_mut("destination_auth")?.as_object_mut()) {
                by_topic.retain(|name, _| !is_of_topic(name));
            }
            Ok(())
        })
        .await
    }

    /// In a task of its own: telling topics of their policies may take long, and nobody is to stay so long who has to go.
    pub(crate) async fn follow_rights(self) {
        let tenancy = &self.inner().tenancy;
        let mut changes = tenancy.watch_policies();
        while let Some(event) = changes.next().await {
            tenancy.on_event(&event);
            self.inner().rights.send_replace(());
        }
    }
}
