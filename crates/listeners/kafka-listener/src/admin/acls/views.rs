//! Lists and changes the ACLs of a namespace for operators, with the checks that a Kafka client passes.

use std::sync::Arc;

use broker::api::{BrokerError, NamespaceName};
use kafka_protocol::messages::create_acls_request::AclCreation;
use kafka_protocol::messages::delete_acls_request::DeleteAclsFilter;
use network::Question;
use policies::acls::{Acl, Kind, Operation, WILDCARD};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::storage::{self, Presence};
use super::{ALLOW, ANY, DENY, LITERAL, PREFIXED, delete_matching, matching, prepare, shown};
use crate::{Cx, Refusal, Shared, text};

/// Returns the ACLs on the namespace, and on the groups and transactional ids of its tenant. The fields of a row are
/// the parameters of [`add`] and [`remove`].
pub(crate) async fn list(shared: &Arc<Shared>, question: &Question) -> Result<Value, Refusal> {
    let cx = operator(shared, question)?;
    let everything = DeleteAclsFilter::default()
        .with_resource_type_filter(ANY)
        .with_resource_name_filter(None)
        .with_pattern_type_filter(ANY)
        .with_principal_filter(None)
        .with_host_filter(None)
        .with_operation(ANY)
        .with_permission_type(ANY);
    let mut rows = Vec::new();
    for (namespace, acls) in matching(&cx, &everything).await? {
        let is_wanted = |acl: &&Acl| acl.pattern.kind != Kind::Topic || namespace == cx.client.namespace;
        rows.extend(acls.iter().filter(is_wanted).map(|acl| {
            let (pattern_type, name) = shown(&cx, &namespace, &acl.pattern);
            json!({
                "resource": acl.pattern.kind,
                "name": name.as_str(),
                "isPrefix": pattern_type == PREFIXED,
                "role": acl.role,
                "host": acl.host.map_or(WILDCARD.to_owned(), |host| host.to_string()),
                "operation": acl.operation,
                "allows": acl.allows,
            })
        }));
    }
    Ok(Value::Array(rows))
}

pub(crate) async fn add(shared: &Arc<Shared>, question: &Question) -> Result<Value, Refusal> {
    let (cx, creation) = (operator(shared, question)?, creation(question)?);
    let (namespace, acl) = prepare(&cx, &creation).await?;
    storage::store(&cx, &namespace, &[acl], Presence::Granted).await.map(|()| json!({}))
}

pub(crate) async fn remove(shared: &Arc<Shared>, question: &Question) -> Result<Value, Refusal> {
    let (cx, acl, mut removed) = (operator(shared, question)?, creation(question)?, Vec::new());
    let filter = DeleteAclsFilter::default()
        .with_resource_type_filter(acl.resource_type)
        .with_resource_name_filter(Some(acl.resource_name))
        .with_pattern_type_filter(acl.resource_pattern_type)
        .with_principal_filter(Some(acl.principal))
        .with_host_filter(Some(acl.host))
        .with_operation(acl.operation)
        .with_permission_type(acl.permission_type);
    delete_matching(&cx, &filter, &mut removed).await?;
    Ok(json!({ "removed": removed.len() }))
}

fn operator(shared: &Arc<Shared>, question: &Question) -> Result<Cx, BrokerError> {
    let namespace = NamespaceName::parse(question.required("namespace")?);
    let namespace = namespace.map_err(|_| Question::invalid("namespace", "a name of the form TENANT/NAMESPACE"))?;
    Ok(Cx::of_operator(shared, question, &namespace))
}

fn creation(question: &Question) -> Result<AclCreation, BrokerError> {
    let kind: Kind = variant(question, "resource", "Topic, Group, Cluster or TransactionalId")?;
    let operation: Operation = variant(question, "operation", "one of Kafka's operations, such as Read")?;
    let flag = |name: &str| -> Result<bool, BrokerError> {
        question.required(name)?.parse().map_err(|_| Question::invalid(name, "true or false"))
    };
    Ok(AclCreation::default()
        .with_resource_type(kind as i8)
        .with_resource_name(text(question.required("name")?))
        .with_resource_pattern_type(if flag("isPrefix")? { PREFIXED } else { LITERAL })
        .with_principal(text(format!("User:{}", question.required("role")?)))
        .with_host(text(question.required("host")?))
        .with_operation(operation as i8)
        .with_permission_type(if flag("allows")? { ALLOW } else { DENY }))
}

fn variant<T: DeserializeOwned>(question: &Question, name: &str, expected: &str) -> Result<T, BrokerError> {
    serde_json::from_value(json!(question.required(name)?)).map_err(|_| Question::invalid(name, expected))
}
