//! Keeps ACLs in the policies of a namespace: as Pulsar's grants where those express them, and otherwise as they are.

use std::collections::BTreeSet;

use broker::api::{AUTH_POLICIES, Domain, Grants, NamespaceName, Policies, TopicName};
use policies::acls::{Acl, Acls, Kind, Operation, Pattern, WILDCARD};
use serde_json::json;

use crate::names::INTERNAL_TOPICS;
use crate::{Code, Cx, Refusal};

/// The operations that grants have, with their actions in Pulsar.
const ACTIONS: [(Operation, &str); 2] = [(Operation::Write, "produce"), (Operation::Read, "consume")];

/// Half of what a node of the metadata store holds.
const MAX_BYTES: usize = 512 << 10;

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Presence {
    Granted,
    Revoked,
}

/// Returns the action of the grant as which an ACL is stored, if there is one.
pub(super) fn action_of(acl: &Acl) -> Option<&'static str> {
    grantable_action(acl).filter(|_| acl.role != WILDCARD && !INTERNAL_TOPICS.contains(&acl.pattern.name.as_str()))
}

fn grantable_action(acl: &Acl) -> Option<&'static str> {
    let is_plain = acl.pattern.kind == Kind::Topic && !acl.pattern.is_prefix && acl.allows && acl.host.is_none();
    ACTIONS.iter().find(|(operation, _)| is_plain && *operation == acl.operation).map(|(_, action)| *action)
}

pub(super) async fn load(cx: &Cx, namespace: &NamespaceName) -> Result<BTreeSet<Acl>, Refusal> {
    let Some(policies) = cx.broker().namespace(namespace).await? else { return Ok(BTreeSet::new()) };
    let grants = grants_of(&policies)?;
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
    Ok(acls)
}

/// Adds or removes ACLs of one namespace. Its other grants and actions are kept.
pub(super) async fn store(cx: &Cx, namespace: &NamespaceName, acls: &[Acl], presence: Presence) -> Result<(), Refusal> {
    let change = |policies: &mut Policies| {
        let mut grants = grants_of(policies)?;
        let mut others: BTreeSet<Acl> = grants.acls.as_slice().iter().cloned().collect();
        for acl in acls {
            others.remove(acl);
            match presence {
                Presence::Granted if action_of(acl).is_none() => _ = others.insert(acl.clone()),
                Presence::Granted | Presence::Revoked => change_grant(&mut grants, namespace, acl, presence),
            }
        }
        grants.destination_auth.retain(|_, by_role| !by_role.is_empty());
        policies.rest.insert(AUTH_POLICIES.to_owned(), json!(grants));
        if Acls::store(others.into_iter().collect(), policies) > MAX_BYTES && presence == Presence::Granted {
            let message = format!("the ACLs of {namespace} would exceed {MAX_BYTES} bytes: use prefixes instead");
            return Err(Refusal::new(Code::PolicyViolation, message));
        }
        Ok(())
    };
    cx.broker().update_namespace(namespace, change).await
}

fn change_grant(grants: &mut Grants, namespace: &NamespaceName, acl: &Acl, presence: Presence) {
    let Some(action) = grantable_action(acl) else { return };
    let by_role = match TopicName::of(Domain::Persistent, namespace, &acl.pattern.name) {
        _ if acl.pattern.name == WILDCARD => &mut grants.namespace_auth,
        Ok(topic) => grants.destination_auth.entry(topic.to_string()).or_default(),
        Err(_) => return,
    };
    let actions = by_role.entry(acl.role.clone()).or_default();
    actions.retain(|granted| granted != action);
    actions.extend((presence == Presence::Granted).then(|| action.to_owned()));
    // Pulsar lists `produce` and `consume` first, in this order.
    actions.sort_by_key(|granted| ACTIONS.iter().position(|(_, action)| granted == action).unwrap_or(ACTIONS.len()));
    by_role.retain(|_, actions| !actions.is_empty());
}

fn grants_of(policies: &Policies) -> Result<Grants, Refusal> {
    Grants::of(policies)
        .map_err(|error| Refusal::new(Code::KafkaStorageError, format!("cannot read the grants: {error}")))
}
