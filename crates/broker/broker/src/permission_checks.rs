//! Authorization: loads the tenant and namespace data that a decision needs, and notifies listeners when permissions
//! may have changed.

use std::net::SocketAddr;
use std::sync::atomic::Ordering::Relaxed;

use authorization::{Caller, Denied, Permission, ResourceContext, TopicOperation};
use broker_types::{BrokerError, BrokerErrorKind, is_amqp_delayed, is_system};
use policies::acls::{Acls, Kind};
use pulsar_proto::{NamespaceName, TopicName};
use runtime::clock::since_start;
use tokio::sync::watch;

use crate::serving::Broker;

/// The namespace in which the brokers of a cluster keep shared state, such as ownership.
const SYSTEM_NAMESPACE: &str = "pulsar/system";

/// The resource on which a permission is checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resource<'a> {
    Cluster,
    Tenant(&'a str),
    Namespace(&'a NamespaceName),
    Topic(&'a TopicName),
    /// A topic and the name of one of its subscriptions.
    Subscription(&'a TopicName, &'a str),
}

impl Resource<'_> {
    /// Returns the resource's name. For a subscription this is the name of its topic; for the cluster it is empty.
    pub fn name(&self) -> &str {
        match self {
            Resource::Cluster => "",
            Resource::Tenant(name) => name,
            Resource::Namespace(name) => name.as_str(),
            Resource::Topic(name) | Resource::Subscription(name, _) => name.as_str(),
        }
    }
}

/// The reason why a request was not authorized.
#[derive(Clone, Debug, thiserror::Error)]
pub enum AuthorizationError {
    #[error(transparent)]
    Denied(#[from] Denied),
    /// The decision could not be made. The request may be retried.
    #[error(transparent)]
    Undecided(#[from] BrokerError),
}

impl Broker {
    /// Returns whether authorization is enabled.
    pub fn is_authorization_enabled(&self) -> bool {
        self.config().authorization.is_some()
    }

    /// Succeeds if the caller has the permission on the resource.
    ///
    /// The check is free while authorization is disabled, and otherwise works on cached tenants, namespaces and
    /// users. For anything long-lived, call it once at the start and again whenever
    /// [`Self::watch_permission_changes`] fires.
    pub async fn authorize(
        &self,
        caller: &Caller,
        permission: Permission,
        resource: Resource<'_>,
    ) -> Result<(), AuthorizationError> {
        self.authorize_through(None, caller, permission, resource).await
    }

    /// Like [`Self::authorize`], with the ACLs of an exchange. See [`ResourceContext::exchange`].
    pub(crate) async fn authorize_through(
        &self,
        exchange: Option<&str>,
        caller: &Caller,
        permission: Permission,
        resource: Resource<'_>,
    ) -> Result<(), AuthorizationError> {
        if !self.is_authorization_enabled() {
            return Ok(());
        }
        let decide = || self.decide(exchange, caller, permission, resource);
        let denied = match decide().await {
            Err(AuthorizationError::Denied(denied)) => denied,
            decision => return decision,
        };
        // Clients do not retry a denial, and a grant may be new. It stands if that cannot be found out.
        if self.inner().tenancy.are_policies_current().await { decide().await } else { Err(denied.into()) }
    }

    async fn decide(
        &self,
        exchange: Option<&str>,
        caller: &Caller,
        permission: Permission,
        resource: Resource<'_>,
    ) -> Result<(), AuthorizationError> {
        let settings = self.settings();
        let Some(authorization) = &settings.authorization else { return Err(Denied::NoRole.into()) };
        // A superuser does not need to wait for the metadata store.
        if authorization.decide(caller, permission, ResourceContext::default()).is_ok() {
            return Ok(());
        }
        let (topic, subscription) = match resource {
            Resource::Topic(topic) => (Some(topic), None),
            Resource::Subscription(topic, subscription) => (Some(topic), Some(subscription)),
            Resource::Cluster | Resource::Tenant(_) | Resource::Namespace(_) => (None, None),
        };
        let topic_namespace = topic.map(TopicName::namespace);
        let namespace = if let Resource::Namespace(name) = resource { Some(name) } else { topic_namespace.as_ref() };
        let tenant =
            if let Resource::Tenant(name) = resource { Some(name) } else { namespace.map(NamespaceName::tenant) };
        let tenancy = &self.inner().tenancy;
        let tenant = match tenant {
            Some(name) => tenancy.cached_tenant(name).await?,
            None => None,
        };
        let namespace_name = namespace.map(NamespaceName::as_str);
        let namespace = match namespace {
            Some(name) => tenancy.namespace(name).await?,
            None => None,
        };
        // A delayed AMQP message names the role with which it enters its queues.
        let writes_delayed =
            permission == Permission::Topic(TopicOperation::Produce) && topic.is_some_and(is_amqp_delayed);
        let context = ResourceContext {
            tenant: tenant.as_deref(),
            namespace: namespace_name,
            grants: namespace.as_deref().and_then(|namespace| namespace.grants()),
            topic,
            is_system_topic: writes_delayed
                || topic.is_some_and(|topic| is_system(topic) || topic.namespace().as_str() == SYSTEM_NAMESPACE),
            subscription,
            exchange,
        };
        authorization.decide(caller, permission, context)?;
        self.check_same_user(caller).await
    }

    /// Fails if the caller's user has been deleted. A broker that returns from a pause may have accepted its password, and
    /// then read the rights of the next user of that name. So the user is read again whenever rights have been read.
    async fn check_same_user(&self, caller: &Caller) -> Result<(), AuthorizationError> {
        let Some(user) = caller.user() else { return Ok(()) };
        let reads = self.inner().tenancy.reads_of_rights();
        if user.found_after.load(Relaxed) >= reads {
            return Ok(());
        }
        let node = self.inner().storage.metadata.get_from_view(&user.path).await;
        let node = node.map_err(|error| tenancy::metadata_error("the caller's user", error))?;
        if node.is_some_and(|node| node.stat.incarnation.0 == user.incarnation) {
            user.found_after.fetch_max(reads, Relaxed);
            return Ok(());
        }
        Err(Denied::NoPermission { role: caller.role().unwrap_or_default().to_owned() }.into())
    }

    /// Returns Kafka's ACLs in a namespace, from the cache that [`Self::authorize`] uses.
    pub async fn acls(&self, name: &NamespaceName) -> Result<Acls, BrokerError> {
        let Some(namespace) = self.inner().tenancy.namespace(name).await? else { return Ok(Acls::default()) };
        let malformed =
            || BrokerError::new(BrokerErrorKind::Unauthorized, format!("cannot parse the grants of {name}"));
        Ok(namespace.grants().ok_or_else(malformed)?.acls.clone())
    }

    /// Returns the roles that may produce to a topic because of a grant on it, whatever they may do in its namespace.
    /// It includes the producers that an ACL names, because ACLs tell the topics of a namespace apart too.
    /// Such a caller has the client address that its ACL allows, if the ACL names one. Whoever may publish to an exchange
    /// is included too, because the topic may have been bound to it.
    pub async fn roles_granted_produce(&self, topic: &TopicName) -> Result<Vec<Caller>, BrokerError> {
        let namespace = self.inner().tenancy.namespace(&topic.namespace()).await?;
        let Some(grants) = namespace.as_deref().and_then(|namespace| namespace.grants()) else { return Ok(Vec::new()) };
        let names = [topic.clone(), topic.partitioned_topic()];
        let granted = names.iter().filter_map(|name| grants.destination_auth.get(name.as_str())).flatten();
        let producers = granted.filter(|(_, actions)| actions.iter().any(|action| action == "produce"));
        let mut roles = Vec::from_iter(producers.map(|(role, _)| Caller::new(Some(role.as_str().into()), None, None)));
        for acl in grants.acls.as_slice().iter().filter(|acl| matches!(acl.pattern.kind, Kind::Topic | Kind::Exchange))
        {
            let exchange = (acl.pattern.kind == Kind::Exchange).then_some(acl.pattern.name.as_str());
            let caller = Caller::new(Some(acl.role.as_str().into()), None, acl.host.map(|ip| SocketAddr::new(ip, 0)));
            let produce = Permission::Topic(TopicOperation::Produce);
            match self.authorize_through(exchange, &caller, produce, Resource::Topic(topic)).await {
                Ok(()) => roles.push(caller),
                Err(AuthorizationError::Denied(_)) => {}
                Err(AuthorizationError::Undecided(error)) => return Err(error),
            }
        }
        Ok(roles)
    }

    /// Reports a denied request to the audit trail, and logs why it was denied. Both are rate-limited, so that a client
    /// that floods a listener cannot flood them too.
    pub fn log_denial(&self, caller: &Caller, permission: Permission, object: Resource<'_>, denied: &Denied) {
        let original = caller.original_principal();
        telemetry::audit_refusal(caller.role(), original, caller.address(), &permission, object.name());
        if self.inner().denial_log_limit.lock().allow(since_start(), &()) {
            let (from, object) = (caller.address().map(tracing::field::display), format!("{:.500}", object.name()));
            let (role, mut denied) = (caller.role().map(telemetry::logged_role), denied.clone());
            if let Denied::NoPermission { role } | Denied::Prefix { role } = &mut denied {
                *role = telemetry::logged_role(role);
            }
            tracing::info!(right = %permission, role, from, object, %denied, "authorization failed: permission denied");
        }
    }

    /// Returns a receiver that is notified whenever a permission may have been granted or revoked.
    pub fn watch_permission_changes(&self) -> watch::Receiver<()> {
        self.inner().permission_changes.subscribe()
    }

    /// Removes the permissions granted on a deleted topic and its partitions, because a later topic of that name may
    /// belong to another user.
    pub(crate) async fn drop_grants(&self, guard: &metadata::Guard, topic: &TopicName) -> Result<(), BrokerError> {
        let namespace = self.inner().tenancy.namespace(&topic.namespace()).await?;
        if !namespace.is_some_and(|namespace| has_grants(&namespace, topic)) {
            return Ok(());
        }
        self.update_namespace_in(guard, &topic.namespace(), |policies| {
            let stored = policies.rest.get_mut(policies::AUTH_POLICIES);
            if let Some(by_topic) = stored.and_then(|grants| grants.get_mut("destination_auth")?.as_object_mut()) {
                by_topic.retain(|name, _| !is_name_of(name, topic));
            }
            Ok(())
        })
        .await
    }

    /// Watches policies for permission changes. This has its own task because pushing policies to topics can be slow,
    /// and a client that lost its permission must not stay connected for that long.
    pub(crate) async fn follow_permission_changes(self) {
        let tenancy = &self.inner().tenancy;
        let mut changes = tenancy.watch_policies().with_announcements();
        while let Some(event) = changes.next().await {
            tenancy.on_event(&event);
            self.inner().permission_changes.send_replace(());
        }
    }
}

/// Whether permissions are granted on the topic or on one of its partitions.
pub(crate) fn has_grants(namespace: &broker_types::Namespace, topic: &TopicName) -> bool {
    namespace.grants().is_some_and(|grants| grants.destination_auth.keys().any(|name| is_name_of(name, topic)))
}

fn is_name_of(name: &str, topic: &TopicName) -> bool {
    name.contains(topic.local_name()) && TopicName::parse(name).is_ok_and(|name| name.partitioned_topic() == *topic)
}
