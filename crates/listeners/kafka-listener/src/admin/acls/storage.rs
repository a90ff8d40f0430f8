//! Reads and writes the ACLs that Kafka's clients see.

use std::collections::BTreeSet;

use authorization::stored_acls::{self, Change, ChangeError};
use broker::api::{Grants, NamespaceName, Policies};
use policies::acls::{Acl, Kind};

use crate::names::INTERNAL_TOPICS;
use crate::{Code, Cx, Refusal};

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Presence {
    Granted,
    Revoked,
}

/// Returns the action of the grant as which an ACL is stored, if there is one.
pub(super) fn action_of(acl: &Acl) -> Option<&'static str> {
    stored_acls::action_of(acl).filter(|_| !INTERNAL_TOPICS.contains(&acl.pattern.name.as_str()))
}

pub(super) async fn load(cx: &Cx, namespace: &NamespaceName) -> Result<BTreeSet<Acl>, Refusal> {
    let Some(policies) = cx.broker().namespace(namespace).await? else { return Ok(BTreeSet::new()) };
    let mut acls = stored_acls::list(&Grants::of(&policies).map_err(|error| refusal(error.into()))?);
    acls.retain(|acl| acl.pattern.kind != Kind::Exchange);
    Ok(acls)
}

/// Adds or removes ACLs of one namespace.
pub(super) async fn store(cx: &Cx, namespace: &NamespaceName, acls: &[Acl], presence: Presence) -> Result<(), Refusal> {
    let change_of = |acl: &Acl| match presence {
        Presence::Granted if action_of(acl).is_some() => Change::AddAsGrant,
        Presence::Granted => Change::Add,
        Presence::Revoked => Change::Remove,
    };
    let change = |policies: &mut Policies| {
        stored_acls::apply(policies, namespace, acls.iter().map(|acl| (acl, change_of(acl)))).map_err(refusal)
    };
    cx.broker().update_namespace(namespace, change).await
}

fn refusal(error: ChangeError) -> Refusal {
    let code = match error {
        ChangeError::Malformed(_) => Code::KafkaStorageError,
        ChangeError::TooLarge(_) | ChangeError::TooManyPermissions => Code::PolicyViolation,
    };
    Refusal::new(code, error.to_string())
}
