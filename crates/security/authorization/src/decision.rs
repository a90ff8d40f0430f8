//! Decides which roles have which permission. Superusers have all permissions, the admin roles of a tenant have most of
//! them within that tenant, and other roles need a grant: a stored list of actions, such as `produce`, for a role on a
//! namespace or topic. Kafka's ACLs on reading and writing topics add to the grants, and their denials override them.

use std::collections::{BTreeMap, BTreeSet};

use policies::acls::{Acl, Kind, Operation, Principal, Verdict, WILDCARD};
use policies::{ByRole, Grants, TenantInfo};
use pulsar_proto::TopicName;

use crate::{Caller, FunctionScope, NamespaceOperation, Permission, TenantOperation, TopicOperation, WORKER_ROLE};

/// The authorization settings. Each field's documentation names its configuration key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Authorization {
    /// `superUserRoles`
    pub super_users: BTreeSet<String>,
    /// `readOnlyRoles`
    pub read_only: BTreeSet<String>,
    /// `authorizationAllowWildcardsMatching`: a grant to `abc*` or `*abc` applies to all roles that start or end with
    /// `abc`.
    pub wildcards: bool,
}

/// The stored information about the resource that a permission applies to. Missing information grants nothing.
#[derive(Clone, Copy, Debug, Default)]
pub struct ResourceContext<'a> {
    pub tenant: Option<&'a TenantInfo>,
    /// The name of the namespace, with its tenant.
    pub namespace: Option<&'a str>,
    /// The grants of the namespace.
    pub grants: Option<&'a Grants>,
    pub topic: Option<&'a TopicName>,
    /// Whether the topic belongs to the brokers. Its content controls policies, transactions and ownership, so access
    /// is more restricted.
    pub is_system_topic: bool,
    pub subscription: Option<&'a str>,
    /// The AMQP exchange that the topic stands for, or whose bindings lead to it. Its ACLs count like those of the topic.
    pub exchange: Option<&'a str>,
}

/// What the grants and ACLs of one namespace say about a client.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rights {
    /// The actions on the whole namespace.
    pub actions: BTreeSet<String>,
    /// The actions on single topics, by their full names.
    pub topics: BTreeMap<String, BTreeSet<String>>,
    /// The subscriptions that are reserved for it.
    pub subscriptions: BTreeSet<String>,
    /// Its ACLs and those of all roles, with the denials.
    pub acls: Vec<Acl>,
}

/// The reason why a permission is denied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Denied {
    #[error("there is no such tenant")]
    NoTenant,
    #[error("role `{role}` does not have the required permission")]
    NoPermission { role: String },
    #[error("the caller is not authenticated")]
    NoRole,
    /// The namespace requires subscription names to start with the consumer's role.
    #[error("the subscription's name does not begin with the role `{role}`")]
    Prefix { role: String },
}

/// The requirement that a role other than a superuser must meet to have a permission.
enum Requirement {
    Nothing,
    SuperUser,
    /// The role must be a tenant admin; no grant is enough.
    Admin,
    /// The role must be a tenant admin or be granted one of these actions on the namespace.
    InNamespace(&'static [&'static str]),
    /// The role must be a tenant admin or be granted one of these actions on the topic or its namespace.
    InTopic(&'static [&'static str]),
}

/// The actions that can be granted, as they are stored.
const PRODUCE: &str = "produce";
const CONSUME: &str = "consume";

fn requirement_for(permission: Permission, is_system_topic: bool) -> Requirement {
    match permission {
        Permission::Public | Permission::Open => Requirement::Nothing,
        Permission::SuperUser | Permission::Monitor | Permission::Broker(_) => Requirement::SuperUser,
        Permission::Tenant(TenantOperation::ListTenants | TenantOperation::CreateTenant) => Requirement::SuperUser,
        Permission::TenantAdmin
        | Permission::Tenant(_)
        | Permission::NamespacePolicy(..)
        | Permission::TopicPolicy(..) => Requirement::Admin,
        Permission::Namespace(operation) => match operation {
            NamespaceOperation::GetTopics | NamespaceOperation::GetBundle => {
                Requirement::InNamespace(&[PRODUCE, CONSUME])
            }
            NamespaceOperation::Unsubscribe | NamespaceOperation::ClearBacklog => Requirement::InNamespace(&[CONSUME]),
            NamespaceOperation::Packages => Requirement::InNamespace(&["packages"]),
            NamespaceOperation::Functions => Requirement::InNamespace(&["functions"]),
            NamespaceOperation::Sources => Requirement::InNamespace(&["sources"]),
            NamespaceOperation::Sinks => Requirement::InNamespace(&["sinks"]),
            NamespaceOperation::CreateTopic
            | NamespaceOperation::DeleteTopic
            | NamespaceOperation::DeleteBundle
            | NamespaceOperation::GrantPermission
            | NamespaceOperation::GetPermission
            | NamespaceOperation::RevokePermission => Requirement::Admin,
        },
        Permission::Topic(operation) => match operation {
            TopicOperation::Lookup | TopicOperation::GetStats | TopicOperation::GetMetadata => {
                Requirement::InTopic(&[PRODUCE, CONSUME])
            }
            TopicOperation::Produce if is_system_topic => Requirement::SuperUser,
            TopicOperation::Produce => Requirement::InTopic(&[PRODUCE]),
            TopicOperation::Consume
            | TopicOperation::Subscribe
            | TopicOperation::Unsubscribe
            | TopicOperation::GetSubscriptions
            | TopicOperation::Skip
            | TopicOperation::ExpireMessages
            | TopicOperation::PeekMessages
            | TopicOperation::ResetCursor
            | TopicOperation::GetBacklogSize => match is_system_topic {
                true => Requirement::Admin,
                false => Requirement::InTopic(&[CONSUME]),
            },
            TopicOperation::UpdateMetadata
            | TopicOperation::DeleteMetadata
            | TopicOperation::Terminate
            | TopicOperation::Compact
            | TopicOperation::Offload
            | TopicOperation::Unload
            | TopicOperation::TrimTopic => Requirement::Admin,
        },
    }
}

impl Authorization {
    /// Checks that `caller` has `permission` on `resource`. Behind a proxy, both the proxy and its client must have it.
    ///
    /// # Errors
    /// The permission is denied. The reason is for the log and for choosing the error code of the response.
    pub fn decide(&self, caller: &Caller, permission: Permission, resource: ResourceContext<'_>) -> Result<(), Denied> {
        if permission == Permission::Public {
            return Ok(());
        }
        caller.role().ok_or(Denied::NoRole)?;
        caller.principals().try_for_each(|roles| self.decide_for_any(roles, permission, resource))
    }

    /// Whether a grant or an ACL allows something to this role in particular. What all roles may do does not count, and
    /// neither does a grant to a wildcard that also matches one of its `fellows`.
    #[must_use]
    pub fn has_grants(&self, grants: &Grants, role: &str, fellows: &[String]) -> bool {
        let is_shared = |pattern: &str| pattern == WILDCARD || fellows.iter().any(|one| matches_wildcard(pattern, one));
        let mut granted = grants.destination_auth.values().chain([&grants.namespace_auth]).flat_map(ByRole::keys);
        granted.any(|one| one == role || self.wildcards && matches_wildcard(one, role) && !is_shared(one))
            || grants.subscription_auth_roles.values().flatten().any(|one| one == role)
            || grants.acls.as_slice().iter().any(|acl| acl.allows && acl.role == role)
    }

    /// Returns the rights of a client with these roles.
    #[must_use]
    pub fn rights_in(&self, grants: &Grants, roles: &[&str]) -> Rights {
        let is_own =
            |name: &str| roles.iter().any(|role| name == *role || self.wildcards && matches_wildcard(name, role));
        let actions = |by_role: &ByRole| {
            BTreeSet::from_iter(by_role.iter().filter(|(name, _)| is_own(name)).flat_map(|(_, all)| all).cloned())
        };
        let topics = grants.destination_auth.iter().map(|(topic, by_role)| (topic, actions(by_role)));
        let is_listed = |listed: &[String]| listed.iter().any(|one| roles.contains(&one.as_str()));
        let reserved = grants.subscription_auth_roles.iter().filter(|(_, listed)| is_listed(listed));
        let acls =
            grants.acls.as_slice().iter().filter(|acl| acl.role == WILDCARD || roles.contains(&acl.role.as_str()));
        Rights {
            actions: actions(&grants.namespace_auth),
            topics: topics.filter(|(_, all)| !all.is_empty()).map(|(topic, all)| (topic.clone(), all)).collect(),
            subscriptions: reserved.map(|(name, _)| name.clone()).collect(),
            acls: acls.cloned().collect(),
        }
    }

    /// One role must have the permission. An ACL that denies it to any of them overrides that, except for superusers.
    fn decide_for_any<'a>(
        &self,
        mut roles: impl Iterator<Item = Principal<'a>> + Clone,
        permission: Permission,
        resource: ResourceContext<'_>,
    ) -> Result<(), Denied> {
        if roles.clone().nth(1).is_some()
            && !roles.clone().any(|one| self.super_users.contains(one.role))
            && let Some(one) =
                roles.clone().find(|one| acl_verdict(*one, permission, resource) == Some(Verdict::Denied))
        {
            return Err(Denied::NoPermission { role: one.role.to_owned() });
        }
        let decide = |principal| self.decide_for(principal, permission, resource);
        let of_first = decide(roles.next().ok_or(Denied::NoRole)?);
        of_first.or_else(|denied| roles.find_map(|other| decide(other).ok()).ok_or(denied))
    }

    fn decide_for(
        &self,
        principal: Principal<'_>,
        permission: Permission,
        resource: ResourceContext<'_>,
    ) -> Result<(), Denied> {
        let role = principal.role;
        let requirement = requirement_for(permission, resource.is_system_topic);
        if matches!(requirement, Requirement::Nothing) || self.super_users.contains(role) || role == WORKER_ROLE {
            return Ok(());
        }
        if permission.is_read_only() && self.read_only.contains(role) {
            return Ok(());
        }
        let denied = || Denied::NoPermission { role: role.to_owned() };
        if let Some(scope) = FunctionScope::of_role(role) {
            return if scope.allows(permission, resource) { Ok(()) } else { Err(denied()) };
        }
        if matches!(requirement, Requirement::SuperUser) {
            return Err(denied());
        }
        let tenant = resource.tenant.ok_or(Denied::NoTenant)?;
        let verdict = acl_verdict(principal, permission, resource).unwrap_or(Verdict::Unmanaged);
        if verdict == Verdict::Denied {
            return Err(denied());
        }
        if tenant.admin_roles.iter().flatten().any(|admin| admin == role) {
            return Ok(());
        }
        let grants = resource.grants.ok_or_else(denied)?;
        let is_granted = match requirement {
            Requirement::Nothing | Requirement::SuperUser => false,
            // Monitors may read Kafka's offsets, but without a subscription, which would keep the log from shrinking.
            Requirement::Admin => {
                verdict == Verdict::Allowed
                    && permission == Permission::Topic(TopicOperation::Consume)
                    && resource.subscription.is_none()
                    && resource
                        .topic
                        .is_some_and(|topic| topic.partitioned_topic().local_name() == "__consumer_offsets")
            }
            Requirement::InNamespace(actions) => self.is_granted(&grants.namespace_auth, role, actions),
            Requirement::InTopic(actions) => {
                let topic = resource.topic.ok_or_else(denied)?;
                if let Some(subscription) = resource.subscription.filter(|name| !name.trim().is_empty()) {
                    check_subscription(grants, role, subscription)?;
                }
                let of = |name: &str| {
                    grants.destination_auth.get(name).is_some_and(|by_role| self.is_granted(by_role, role, actions))
                };
                self.is_granted(&grants.namespace_auth, role, actions)
                    || verdict == Verdict::Allowed
                    || of(topic.as_str())
                    || of(topic.partitioned_topic().as_str())
                    || topic.scalable_topic().is_some_and(|scalable| of(scalable.as_str()))
            }
        };
        if is_granted { Ok(()) } else { Err(denied()) }
    }

    fn is_granted(&self, by_role: &ByRole, role: &str, actions: &[&str]) -> bool {
        let has = |granted: &[String]| actions.iter().any(|action| granted.iter().any(|one| one == action));
        if by_role.get(role).is_some_and(|granted| has(granted)) {
            return true;
        }
        self.wildcards && by_role.iter().any(|(pattern, granted)| matches_wildcard(pattern, role) && has(granted))
    }
}

/// Returns what Kafka's ACLs say about a permission that a grant on a topic could give.
fn acl_verdict(principal: Principal<'_>, permission: Permission, resource: ResourceContext<'_>) -> Option<Verdict> {
    let acls = Some(&resource.grants?.acls).filter(|acls| !acls.as_slice().is_empty())?;
    let topic = resource.topic.filter(|topic| topic.is_persistent())?.partitioned_topic();
    let verdict = |operation| {
        let of_exchange = resource.exchange.map(|name| acls.verdict(principal, operation, Kind::Exchange, name));
        acls.verdict(principal, operation, Kind::Topic, topic.local_name())
            .max(of_exchange.unwrap_or(Verdict::Unmanaged))
    };
    match requirement_for(permission, false) {
        Requirement::InTopic([PRODUCE]) => Some(verdict(Operation::Write)),
        Requirement::InTopic([CONSUME]) => Some(verdict(Operation::Read)),
        Requirement::InTopic(_) if verdict(Operation::Describe) == Verdict::Denied => Some(Verdict::Denied),
        // A lookup may create the topic, so Describe alone does not allow it.
        Requirement::InTopic(_) => {
            [Operation::Read, Operation::Write].into_iter().map(verdict).find(|one| *one == Verdict::Allowed)
        }
        Requirement::Nothing | Requirement::SuperUser | Requirement::Admin | Requirement::InNamespace(_) => None,
    }
}

/// Matches a role against a pattern with one `*` at its start or end.
fn matches_wildcard(pattern: &str, role: &str) -> bool {
    pattern.strip_suffix('*').is_some_and(|start| role.starts_with(start))
        || pattern.strip_prefix('*').is_some_and(|end| role.ends_with(end))
}

/// Checks the subscription rules: a subscription may be restricted to certain roles, and its name may have to start
/// with the consumer's role.
fn check_subscription(grants: &Grants, role: &str, subscription: &str) -> Result<(), Denied> {
    let roles = grants.subscription_auth_roles.get(subscription).filter(|roles| !roles.is_empty());
    if roles.is_some_and(|roles| !roles.iter().any(|one| one == role)) {
        return Err(Denied::NoPermission { role: role.to_owned() });
    }
    if grants.subscriptions_have_prefix && !subscription.starts_with(role) {
        return Err(Denied::Prefix { role: role.to_owned() });
    }
    Ok(())
}

#[cfg(test)]
mod tests;
