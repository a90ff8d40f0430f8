//! Who has which right.

use std::collections::BTreeSet;

use policies::{ByRole, Grants, TenantInfo};
use pulsar_proto::TopicName;

use crate::{Caller, NamespaceOperation, Right, TenantOperation, TopicOperation};

/// Settings of authorisation. The names of the published keys are in each field's documentation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Authorization {
    /// `superUserRoles`
    pub super_users: BTreeSet<String>,
    /// `authorizationAllowWildcardsMatching`: `abc*` and `*abc` stand for all roles that begin or end so.
    pub wildcards: bool,
}

/// What is stored about the object that the right is about. What is missing gives nobody anything.
#[derive(Clone, Copy, Debug, Default)]
pub struct Facts<'a> {
    pub tenant: Option<&'a TenantInfo>,
    /// Of the namespace.
    pub grants: Option<&'a Grants>,
    pub topic: Option<&'a TopicName>,
    /// It belongs to the brokers: what they keep there decides over policies, transactions and who owns what.
    pub is_system_topic: bool,
    pub subscription: Option<&'a str>,
}

/// Why somebody may not.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Denied {
    #[error("there is no such tenant")]
    NoTenant,
    #[error("`{role}` has no such right")]
    NoRight { role: String },
    #[error("nobody has said who he is")]
    NoRole,
    /// The namespace wants names of subscriptions to begin so.
    #[error("the subscription's name does not begin with the role `{role}`")]
    Prefix { role: String },
}

/// What it takes, for whoever is no super-user.
enum Takes {
    Nothing,
    SuperUser,
    /// To administrate the tenant, whatever is granted.
    Admin,
    /// That, or one of these in the whole namespace.
    InNamespace(&'static [&'static str]),
    /// That, or one of these in the topic.
    InTopic(&'static [&'static str]),
}

/// Actions that can be granted, as they are stored.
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
    /// Whether `caller` has `right` on what `facts` are about. Behind a proxy, both the proxy and its client have to.
    ///
    /// # Errors
    /// He has not, and why: for the log, and for the code of the answer.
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

/// One `*`, at either end.
fn fits(pattern: &str, role: &str) -> bool {
    pattern.strip_suffix('*').is_some_and(|start| role.starts_with(start))
        || pattern.strip_prefix('*').is_some_and(|end| role.ends_with(end))
}

/// A subscription may be kept for some roles, and its name may have to begin with that of who uses it.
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
