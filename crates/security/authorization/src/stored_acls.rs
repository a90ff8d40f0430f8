//! Keeps ACLs in the policies of a namespace: as Pulsar's grants where those express them, and otherwise as they are.

use std::collections::BTreeSet;

use policies::acls::{Acl, Acls, Kind, Operation, Pattern, WILDCARD};
use policies::{AUTH_POLICIES, Grants, Policies};
use pulsar_proto::{Domain, NamespaceName, TopicName};
use serde_json::json;

use crate::amqp_permissions;

/// The operations that grants have, with their actions in Pulsar.
const ACTIONS: [(Operation, &str); 2] = [(Operation::Write, "produce"), (Operation::Read, "consume")];

/// Half of what a node of the metadata store holds.
const MAX_BYTES: usize = 512 << 10;

/// The longest role, and the longest name of a resource.
pub const MAX_NAME_BYTES: usize = 1024;

/// Precedes the name of a deleted user where a role must stay in its place. No client can authenticate with such a role.
pub const DELETED_USER: &str = "hulse-internal:deleted-user-1:";

/// What [`apply`] does with an ACL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// Adds it so that it outlives its topics.
    Add,
    /// Adds it as a grant if it can be one. A grant on a topic is deleted with that topic.
    AddAsGrant,
    Remove,
}

#[derive(Debug, thiserror::Error)]
pub enum ChangeError {
    #[error("cannot read the grants: {0}")]
    Malformed(#[from] serde_json::Error),
    #[error("the ACLs of {0} would exceed {MAX_BYTES} bytes: use prefixes instead")]
    TooLarge(NamespaceName),
    #[error("the permissions of the vhost would exceed {} bytes", amqp_permissions::MAX_BYTES)]
    TooManyPermissions,
}

/// Returns the action of the grant that means the same as an ACL, if there is one.
pub fn action_of(acl: &Acl) -> Option<&'static str> {
    grantable_action(acl).filter(|_| acl.role != WILDCARD)
}

/// Returns the ACLs of a namespace, and its grants as ACLs.
pub fn list(grants: &Grants) -> BTreeSet<Acl> {
    let mut acls: BTreeSet<Acl> = grants.acls.as_slice().iter().cloned().collect();
    let of_topics = grants.destination_auth.iter().filter_map(|(topic, by_role)| {
        let topic = TopicName::parse(topic).ok().filter(|topic| topic.is_persistent() && !topic.is_partition())?;
        (topic.local_name() != WILDCARD).then(|| (topic.local_name().to_owned(), by_role))
    });
    for (name, by_role) in of_topics.chain([(WILDCARD.to_owned(), &grants.namespace_auth)]) {
        let pattern = Pattern { kind: Kind::Topic, name, is_prefix: false };
        for (role, actions) in by_role {
            let granted = ACTIONS.iter().filter(|(_, action)| actions.iter().any(|granted| granted == action));
            acls.extend(granted.map(|&(operation, _)| Acl {
                pattern: pattern.clone(),
                role: role.clone(),
                host: None,
                operation,
                allows: true,
            }));
        }
    }
    acls
}

/// Adds or removes ACLs of one namespace. Its other grants and actions are kept. After an error, discard the policies.
pub fn apply<'a>(
    policies: &mut Policies,
    namespace: &NamespaceName,
    changes: impl IntoIterator<Item = (&'a Acl, Change)>,
) -> Result<(), ChangeError> {
    let mut grants = Grants::of(policies)?;
    let mut others: BTreeSet<Acl> = grants.acls.as_slice().iter().cloned().collect();
    let mut has_added = false;
    for (acl, change) in changes {
        has_added |= change != Change::Remove;
        if change == Change::Remove {
            others.remove(acl);
            change_grant(&mut grants, namespace, acl, change);
        } else if action_of(acl).is_some() && (change == Change::AddAsGrant || acl.pattern.name == WILDCARD) {
            change_grant(&mut grants, namespace, acl, change);
        } else {
            others.insert(acl.clone());
        }
    }
    grants.destination_auth.retain(|_, by_role| !by_role.is_empty());
    policies.rest.insert(AUTH_POLICIES.to_owned(), json!(grants));
    if Acls::store(others.into_iter().collect(), policies) > MAX_BYTES && has_added {
        return Err(ChangeError::TooLarge(namespace.clone()));
    }
    Ok(())
}

/// Returns the roles that [`remove_roles`] would find in these policies, which have these grants.
pub fn named_roles(policies: &Policies, grants: &Grants) -> BTreeSet<String> {
    let granted = grants.destination_auth.values().chain([&grants.namespace_auth]).flat_map(|by_role| by_role.keys());
    let allowed = grants.acls.as_slice().iter().filter(|acl| acl.allows).map(|acl| &acl.role);
    let mut roles =
        BTreeSet::from_iter(granted.chain(allowed).chain(grants.subscription_auth_roles.values().flatten()).cloned());
    roles.extend(amqp_permissions::all(policies).unwrap_or_default().into_keys());
    roles
}

/// Revokes all that a namespace allows these roles by their names. Denials stay, because a token may have such a role.
///
/// A subscription, a group or a transactional id that names no role is open to the namespace's other clients. So the last
/// role of one is replaced with a [`DELETED_USER`].
pub fn remove_roles(policies: &mut Policies, roles: &BTreeSet<String>) -> Result<(), ChangeError> {
    let mut grants = Grants::of(policies)?;
    grants.namespace_auth.retain(|role, _| !roles.contains(role));
    grants.destination_auth.retain(|_, by_role| {
        by_role.retain(|role, _| !roles.contains(role));
        !by_role.is_empty()
    });
    for listed in grants.subscription_auth_roles.values_mut() {
        let replacement = listed.first().map(|role| format!("{DELETED_USER}{role}"));
        listed.retain(|role| !roles.contains(role));
        if listed.is_empty() {
            listed.extend(replacement);
        }
    }
    policies.rest.insert(AUTH_POLICIES.to_owned(), json!(grants));
    let (removed, mut kept): (Vec<Acl>, Vec<Acl>) =
        grants.acls.as_slice().iter().cloned().partition(|acl| acl.allows && roles.contains(&acl.role));
    for acl in removed {
        let reserves = matches!(acl.pattern.kind, Kind::Group | Kind::TransactionalId);
        if reserves && !kept.iter().any(|other| other.allows && other.pattern == acl.pattern) {
            kept.push(Acl { role: format!("{DELETED_USER}{}", acl.role), ..acl });
        }
    }
    Acls::store(kept, policies);
    // Permissions that cannot be read allow nothing, and must not keep the grants.
    let with_permissions = amqp_permissions::all(policies).unwrap_or_default().into_keys();
    with_permissions
        .filter(|role| roles.contains(role))
        .try_for_each(|role| amqp_permissions::set(policies, &role, None))
}

fn grantable_action(acl: &Acl) -> Option<&'static str> {
    let is_plain = acl.pattern.kind == Kind::Topic && !acl.pattern.is_prefix && acl.allows && acl.host.is_none();
    ACTIONS.iter().find(|(operation, _)| is_plain && *operation == acl.operation).map(|(_, action)| *action)
}

fn change_grant(grants: &mut Grants, namespace: &NamespaceName, acl: &Acl, change: Change) {
    let Some(action) = grantable_action(acl) else { return };
    let by_role = match TopicName::of(Domain::Persistent, namespace, &acl.pattern.name) {
        _ if acl.pattern.name == WILDCARD => &mut grants.namespace_auth,
        Ok(topic) => grants.destination_auth.entry(topic.to_string()).or_default(),
        Err(_) => return,
    };
    let actions = by_role.entry(acl.role.clone()).or_default();
    actions.retain(|granted| granted != action);
    actions.extend((change != Change::Remove).then(|| action.to_owned()));
    // Pulsar lists `produce` and `consume` first, in this order.
    actions.sort_by_key(|granted| ACTIONS.iter().position(|(_, action)| granted == action).unwrap_or(ACTIONS.len()));
    by_role.retain(|_, actions| !actions.is_empty());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exchange_has_its_golden_text() {
        let golden = r#"{"kind":"Cluster","name":"exchange-1/orders.","is_prefix":true}"#;
        let pattern = Pattern { kind: Kind::Exchange, name: "orders.".to_owned(), is_prefix: true };
        assert_eq!(serde_json::to_string(&pattern).unwrap(), golden);
        assert_eq!(serde_json::from_str::<Pattern>(golden).unwrap(), pattern);
        assert_eq!(serde_json::from_str::<Pattern>(&golden.replace("Cluster", "Group")).unwrap().kind, Kind::Group);
    }
}
