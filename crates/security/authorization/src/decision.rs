//! Decides which roles have which permission.

use std::collections::BTreeSet;

use policies::{ByRole, Grants, TenantInfo};
use pulsar_proto::TopicName;

use crate::{Caller, NamespaceOperation, Right, TenantOperation, TopicOperation};

/// The authorization settings. Each field's documentation names its configuration key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Authorization {
    /// `superUserRoles`
    pub super_users: BTreeSet<String>,
    /// `authorizationAllowWildcardsMatching`: a grant to `abc*` or `*abc` applies to all roles that start or end with
    /// `abc`.
    pub wildcards: bool,
}

/// The stored information about the resource that a permission applies to. Missing information grants nothing.
#[derive(Clone, Copy, Debug, Default)]
pub struct Facts<'a> {
    pub tenant: Option<&'a TenantInfo>,
    /// The grants of the namespace.
    pub grants: Option<&'a Grants>,
    pub topic: Option<&'a TopicName>,
    /// Whether the topic belongs to the brokers. Its content controls policies, transactions and ownership, so access
    /// is more restricted.
    pub is_system_topic: bool,
    pub subscription: Option<&'a str>,
}

/// The reason why a permission is denied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Denied {
    #[error("there is no such tenant")]
    NoTenant,
    #[error("role `{role}` does not have the required permission")]
    NoRight { role: String },
    #[error("the caller is not authenticated")]
    NoRole,
    /// The namespace requires subscription names to start with the consumer's role.
    #[error("the subscription's name does not begin with the role `{role}`")]
    Prefix { role: String },
}

/// The requirement that a role other than a superuser must meet to have a permission.
enum Takes {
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

fn takes(right: Right, is_system_topic: bool) -> Takes {
    match right {
        Right::Public | Right::Open => Takes::Nothing,
        Right::SuperUser | Right::Broker(_) => Takes::SuperUser,
        Right::Tenant(TenantOperation::ListTenants | TenantOperation::CreateTenant) => Takes::SuperUser,
        Right::TenantAdmin | Right::Tenant(_) | Right::NamespacePolicy(..) | Right::TopicPolicy(..) => Takes::Admin,
        Right::Namespace(operation) => match operation {
            NamespaceOperation::GetTopics | NamespaceOperation::GetBundle => Takes::InNamespace(&[PRODUCE, CONSUME]),
            NamespaceOperation::Unsubscribe | NamespaceOperation::ClearBacklog => Takes::InNamespace(&[CONSUME]),
            NamespaceOperation::Packages => Takes::InNamespace(&["packages"]),
            NamespaceOperation::CreateTopic
            | NamespaceOperation::DeleteTopic
            | NamespaceOperation::DeleteBundle
            | NamespaceOperation::GrantPermission
            | NamespaceOperation::GetPermission
            | NamespaceOperation::RevokePermission => Takes::Admin,
        },
        Right::Topic(operation) => match operation {
            TopicOperation::Lookup | TopicOperation::GetStats | TopicOperation::GetMetadata => {
                Takes::InTopic(&[PRODUCE, CONSUME])
            }
            TopicOperation::Produce if is_system_topic => Takes::SuperUser,
            TopicOperation::Produce => Takes::InTopic(&[PRODUCE]),
            TopicOperation::Consume
            | TopicOperation::Subscribe
            | TopicOperation::Unsubscribe
            | TopicOperation::GetSubscriptions
            | TopicOperation::Skip
            | TopicOperation::ExpireMessages
            | TopicOperation::PeekMessages
            | TopicOperation::ResetCursor
            | TopicOperation::GetBacklogSize => match is_system_topic {
                true => Takes::Admin,
                false => Takes::InTopic(&[CONSUME]),
            },
            TopicOperation::UpdateMetadata
            | TopicOperation::DeleteMetadata
            | TopicOperation::Terminate
            | TopicOperation::Compact
            | TopicOperation::Offload
            | TopicOperation::Unload
            | TopicOperation::TrimTopic => Takes::Admin,
        },
    }
}

impl Authorization {
    /// Checks that `caller` has `permission` on `resource`. Behind a proxy, both the proxy and its client must have it.
    ///
    /// # Errors
    /// The permission is denied. The reason is for the log and for choosing the error code of the response.
    pub fn decide(&self, caller: &Caller, right: Right, facts: Facts<'_>) -> Result<(), Denied> {
        if right == Right::Public {
            return Ok(());
        }
        let role = caller.role().ok_or(Denied::NoRole)?;
        self.decide_role(role, right, facts)?;
        caller.original().map_or(Ok(()), |original| self.decide_role(original, right, facts))
    }

    fn decide_role(&self, role: &str, right: Right, facts: Facts<'_>) -> Result<(), Denied> {
        let takes = takes(right, facts.is_system_topic);
        if matches!(takes, Takes::Nothing) || self.super_users.contains(role) {
            return Ok(());
        }
        let no_right = || Denied::NoRight { role: role.to_owned() };
        if matches!(takes, Takes::SuperUser) {
            return Err(no_right());
        }
        let tenant = facts.tenant.ok_or(Denied::NoTenant)?;
        if tenant.admin_roles.iter().flatten().any(|admin| admin == role) {
            return Ok(());
        }
        let grants = facts.grants.ok_or_else(no_right)?;
        let is_granted = match takes {
            Takes::Nothing | Takes::SuperUser | Takes::Admin => false,
            Takes::InNamespace(actions) => self.is_granted(&grants.namespace_auth, role, actions),
            Takes::InTopic(actions) => {
                let topic = facts.topic.ok_or_else(no_right)?;
                if let Some(subscription) = facts.subscription.filter(|name| !name.trim().is_empty()) {
                    check_subscription(grants, role, subscription)?;
                }
                let of = |name: &str| {
                    grants.destination_auth.get(name).is_some_and(|by_role| self.is_granted(by_role, role, actions))
                };
                self.is_granted(&grants.namespace_auth, role, actions)
                    || of(topic.as_str())
                    || topic.is_partition() && of(topic.partitioned_topic().as_str())
            }
        };
        if is_granted { Ok(()) } else { Err(no_right()) }
    }

    fn is_granted(&self, by_role: &ByRole, role: &str, actions: &[&str]) -> bool {
        let has = |granted: &[String]| actions.iter().any(|action| granted.iter().any(|one| one == action));
        if by_role.get(role).is_some_and(|granted| has(granted)) {
            return true;
        }
        self.wildcards && by_role.iter().any(|(pattern, granted)| fits(pattern, role) && has(granted))
    }
}

/// Matches a role against a pattern with one `*` at its start or end.
fn fits(pattern: &str, role: &str) -> bool {
    pattern.strip_suffix('*').is_some_and(|start| role.starts_with(start))
        || pattern.strip_prefix('*').is_some_and(|end| role.ends_with(end))
}

/// Checks the subscription rules: a subscription may be restricted to certain roles, and its name may have to start
/// with the consumer's role.
fn check_subscription(grants: &Grants, role: &str, subscription: &str) -> Result<(), Denied> {
    let roles = grants.subscription_auth_roles.get(subscription).filter(|roles| !roles.is_empty());
    if roles.is_some_and(|roles| !roles.iter().any(|one| one == role)) {
        return Err(Denied::NoRight { role: role.to_owned() });
    }
    if grants.subscriptions_have_prefix && !subscription.starts_with(role) {
        return Err(Denied::Prefix { role: role.to_owned() });
    }
    Ok(())
}

#[cfg(test)]
mod tests;
