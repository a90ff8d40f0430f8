//! `/admin/v2/rights`: the ACLs of a namespace on topics and exchanges, by name or prefix. Pulsar does not have these
//! endpoints.

use std::collections::BTreeSet;
use std::net::IpAddr;

use authorization::stored_acls::{self, Change, MAX_NAME_BYTES};
use authorization::{NamespaceOperation, Permission};
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use broker::api::acls::{Acl, Kind, Operation, Pattern, WILDCARD};
use broker::api::{APPLICATION_OPERATIONS, Domain, Grants, NamespaceName, TopicName};
use pulsar_proto::topic_name::encode_form;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::permission_checks::{Routes, get};
use crate::reply::{self, Answer, Refusal};
use crate::{Admin, path};

type Names = Path<(String, String)>;

/// Without `topic` and `exchange` it means the whole namespace, so a mistyped parameter must not be ignored.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Right {
    role: String,
    topic: Option<String>,
    exchange: Option<String>,
    #[serde(default)]
    prefix: bool,
    /// Separated by commas.
    operations: Option<String>,
    #[serde(default)]
    deny: bool,
    host: Option<IpAddr>,
}

pub(crate) fn routes() -> Routes {
    let endpoint = get(Permission::Namespace(NamespaceOperation::GetPermission), list)
        .put(Permission::Namespace(NamespaceOperation::GrantPermission), grant)
        .delete(Permission::Namespace(NamespaceOperation::RevokePermission), revoke);
    Routes::new().route("/admin/v2/rights/{tenant}/{namespace}", endpoint)
}

async fn list(State(admin): State<Admin>, Path((tenant, namespace)): Names) -> Answer {
    let acls = stored(&admin, &path::namespace(&tenant, &namespace)?).await?;
    reply::json(Vec::from_iter(acls.iter().map(describe)))
}

pub(crate) fn describe(Acl { pattern, role, host, operation, allows }: &Acl) -> Value {
    json!({
        "resource": pattern.kind,
        "name": pattern.name,
        "isPrefix": pattern.is_prefix,
        "role": role,
        "host": host.map_or(WILDCARD.to_owned(), |host| host.to_string()),
        "operation": operation,
        "allows": allows,
    })
}

async fn grant(State(admin): State<Admin>, Path((tenant, namespace)): Names, Query(right): Query<Right>) -> Answer {
    if !admin.broker.is_authorization_enabled() {
        return Err(Refusal::precondition("authorization is disabled: set authorizationEnabled=true"));
    }
    let namespace = path::namespace(&tenant, &namespace)?;
    let usual: &[Operation] = if right.exchange.is_some() { &[Operation::Write] } else { &APPLICATION_OPERATIONS };
    crate::check_grantee(&admin, &right.role, &tenant)?;
    admin.broker.roles().change_acls(&namespace, &right.acls(&namespace, usual)?, Change::Add).await?;
    reply::no_content()
}

async fn revoke(State(admin): State<Admin>, Path((tenant, namespace)): Names, Query(right): Query<Right>) -> Answer {
    let namespace = path::namespace(&tenant, &namespace)?;
    let acls = right.acls(&namespace, right.possible_operations())?;
    if admin.broker.roles().change_acls(&namespace, &acls, Change::Remove).await? {
        return reply::no_content();
    }
    Err(Refusal::not_found("nothing was revoked: name the right as `hulse admin rights list` shows it"))
}

async fn stored(admin: &Admin, namespace: &NamespaceName) -> Result<BTreeSet<Acl>, Refusal> {
    let policies =
        admin.broker.namespace(namespace).await?.ok_or_else(|| Refusal::not_found("Namespace does not exist"))?;
    let malformed = |error| Refusal::new(StatusCode::INTERNAL_SERVER_ERROR, format!("cannot read the grants: {error}"));
    Ok(stored_acls::list(&Grants::of(&policies).map_err(malformed)?))
}

impl Right {
    /// Returns an ACL for each of the given operations, or else of `default`.
    fn acls(&self, namespace: &NamespaceName, default: &[Operation]) -> Result<Vec<Acl>, Refusal> {
        let pattern = self.pattern(namespace)?;
        if [&self.role, &pattern.name].iter().any(|name| !(1..=MAX_NAME_BYTES).contains(&name.len())) {
            return Err(invalid(format!("a role and a name have 1 to {MAX_NAME_BYTES} bytes")));
        }
        let possible = self.possible_operations();
        let parse = |text: &str| {
            let found = possible.iter().copied().find(|one| format!("{one:?}").eq_ignore_ascii_case(text.trim()));
            found.ok_or_else(|| invalid(format!("`{text:.50}` is not one of the operations {possible:?}")))
        };
        let operations = match &self.operations {
            Some(list) => list.split(',').map(parse).collect::<Result<Vec<_>, _>>()?,
            None => default.to_vec(),
        };
        let host = self.host.map(|host| host.to_canonical());
        let acl =
            |operation| Acl { pattern: pattern.clone(), role: self.role.clone(), host, operation, allows: !self.deny };
        Ok(operations.into_iter().map(acl).collect())
    }

    fn possible_operations(&self) -> &'static [Operation] {
        use Operation::{All, Alter, AlterConfigs, Create, Delete, Describe, DescribeConfigs, Read, Write};
        match self.exchange {
            Some(_) => &[Read, Write],
            None => &[Read, Write, Create, Delete, Alter, Describe, DescribeConfigs, AlterConfigs, All],
        }
    }

    fn pattern(&self, namespace: &NamespaceName) -> Result<Pattern, Refusal> {
        let (kind, name) = match (&self.topic, &self.exchange) {
            (Some(_), Some(_)) => return Err(invalid("give a topic or an exchange, not both")),
            (None, None) if self.prefix => return Err(invalid("give the prefix as the topic or the exchange")),
            (None, None) => (Kind::Topic, WILDCARD.to_owned()),
            (None, Some(exchange)) => (Kind::Exchange, exchange.clone()),
            (Some(topic), None) => {
                // MQTT and AMQP store a name with a slash in this form.
                let name = if topic.contains('/') { encode_form(topic) } else { topic.clone() };
                let is_partition =
                    TopicName::of(Domain::Persistent, namespace, &name).is_ok_and(|one| one.is_partition());
                if is_partition || topic.contains("://") || topic.starts_with(&format!("{namespace}/")) {
                    return Err(invalid("give the topic's name without its namespace and its partition"));
                }
                (Kind::Topic, name)
            }
        };
        Ok(Pattern { kind, name, is_prefix: self.prefix })
    }
}

fn invalid(why: impl Into<String>) -> Refusal {
    Refusal::new(StatusCode::BAD_REQUEST, why)
}
