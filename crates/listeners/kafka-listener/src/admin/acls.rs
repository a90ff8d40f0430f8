//! ACLs, as far as Pulsar's grants express them.
//!
//! | An ACL that allows `User:<role>` from host `*` | is |
//! |---|---|
//! | Read, or Write, on a topic | the grant `consume`, or `produce`, on the topic |
//! | the same on the prefix `tenant/namespace/` | that grant on the namespace |
//! | the same on the topic `*` | that grant on the client's own namespace |
//! | Describe, DescribeConfigs or Create on these | implied by either grant, and not stored |
//! | the use of a group or a transactional id; IdempotentWrite | allowed to every role, and not stored |

use authorization::{NamespaceOperation, Permission};
use broker::api::{AUTH_POLICIES, Grants, NamespaceName, Policies, Resource, TopicName};
use kafka_protocol::messages::create_acls_request::AclCreation;
use kafka_protocol::messages::create_acls_response::AclCreationResult;
use kafka_protocol::messages::delete_acls_request::DeleteAclsFilter;
use kafka_protocol::messages::delete_acls_response::{DeleteAclsFilterResult, DeleteAclsMatchingAcl};
use kafka_protocol::messages::describe_acls_response::{AclDescription, DescribeAclsResource};
use kafka_protocol::messages::{
    CreateAclsRequest, CreateAclsResponse, DeleteAclsRequest, DeleteAclsResponse, DescribeAclsRequest,
    DescribeAclsResponse,
};
use kafka_protocol::protocol::StrBytes;
use serde_json::json;

use super::operation::{ALL, ANY, CREATE, DESCRIBE, DESCRIBE_CONFIGS, IDEMPOTENT_WRITE, READ, WRITE};
use super::{invalid_request, outcome};
use crate::{Code, Cx, Refusal, text};

// Kafka's numbers for the types of resources.
const TOPIC: i8 = 2;
const GROUP: i8 = 3;
const CLUSTER: i8 = 4;
const TRANSACTIONAL_ID: i8 = 5;

// Kafka's numbers for the types of patterns.
const MATCH: i8 = 2;
const LITERAL: i8 = 3;
const PREFIXED: i8 = 4;

/// Kafka's number for an ACL that allows rather than denies.
const ALLOW: i8 = 3;

/// The operations that are stored, with their actions in Pulsar.
const ACTIONS: [(i8, &str); 2] = [(WRITE, "produce"), (READ, "consume")];

const MAX_ROLE_BYTES: usize = 1024;

/// What a grant is on.
#[derive(Clone, PartialEq)]
enum Target {
    Namespace(NamespaceName),
    Topic(TopicName),
}

/// One action that is granted to one role.
#[derive(Clone, PartialEq)]
struct Acl {
    target: Target,
    role: String,
    operation: i8,
}

impl Target {
    fn parse(cx: &Cx, pattern_type: i8, name: &str) -> Result<Target, Refusal> {
        let namespace = name.strip_prefix("persistent://").unwrap_or(name).strip_suffix('/');
        match (pattern_type, namespace.and_then(|namespace| NamespaceName::parse(namespace).ok())) {
            (LITERAL | MATCH | ANY, _) if name == "*" => Ok(Target::Namespace(cx.client.namespace.clone())),
            (PREFIXED | MATCH | ANY, Some(namespace)) => Ok(Target::Namespace(namespace)),
            (LITERAL | MATCH | ANY, None) => cx.topic_name(name).map(Target::Topic),
            _ => Err(invalid_request("an ACL must name one topic, the topic `*`, or the prefix `tenant/namespace/`")),
        }
    }

    fn namespace(&self) -> NamespaceName {
        match self {
            Target::Namespace(namespace) => namespace.clone(),
            Target::Topic(topic) => topic.namespace(),
        }
    }

    /// Returns the type and the name of the pattern.
    fn pattern(&self, cx: &Cx) -> (i8, StrBytes) {
        match self {
            Target::Namespace(namespace) if *namespace == cx.client.namespace => (LITERAL, "*".into()),
            Target::Namespace(namespace) => (PREFIXED, text(format!("{namespace}/"))),
            Target::Topic(topic) => (LITERAL, text(cx.kafka_name(topic))),
        }
    }
}

impl Acl {
    fn principal(&self) -> StrBytes {
        text(format!("User:{}", self.role))
    }
}

pub(super) async fn describe(cx: Cx, request: DescribeAclsRequest) -> DescribeAclsResponse {
    let filter = DeleteAclsFilter::default()
        .with_resource_type_filter(request.resource_type_filter)
        .with_resource_name_filter(request.resource_name_filter)
        .with_pattern_type_filter(request.pattern_type_filter)
        .with_principal_filter(request.principal_filter)
        .with_host_filter(request.host_filter)
        .with_operation(request.operation)
        .with_permission_type(request.permission_type);
    let (found, mut response) = (matching(&cx, &filter).await, DescribeAclsResponse::default());
    for of_target in found.as_deref().unwrap_or_default().chunk_by(|one, next| one.target == next.target) {
        let mut resource = DescribeAclsResource::default().with_resource_type(TOPIC);
        (resource.pattern_type, resource.resource_name) = of_target[0].target.pattern(&cx);
        for acl in of_target {
            let described = AclDescription::default().with_principal(acl.principal()).with_host("*".into());
            resource.acls.push(described.with_operation(acl.operation).with_permission_type(ALLOW));
        }
        response.resources.push(resource);
    }
    (response.error_code, response.error_message) = outcome(found);
    response
}

pub(super) async fn create(cx: Cx, request: CreateAclsRequest) -> CreateAclsResponse {
    let mut results = vec![AclCreationResult::default(); request.creations.len()];
    // What a grant implies is checked after the grants of the same request have been stored.
    for is_stored in [true, false] {
        for (creation, result) in request.creations.iter().zip(&mut results) {
            if [READ, WRITE, ALL].contains(&creation.operation) == is_stored {
                let audit = cx.audit("CreateAcls", format!("acls/{}/{}", creation.principal, creation.resource_name));
                (result.error_code, result.error_message) = outcome(audit.end(create_one(&cx, creation).await));
            }
        }
    }
    CreateAclsResponse::default().with_results(results)
}

async fn create_one(cx: &Cx, creation: &AclCreation) -> Result<(), Refusal> {
    check_enabled(cx)?;
    if creation.permission_type != ALLOW || creation.host != *"*" {
        return Err(invalid_request("grants can only allow, and apply to all hosts"));
    }
    let role = creation.principal.strip_prefix("User:").filter(|role| (1..=MAX_ROLE_BYTES).contains(&role.len()));
    let role =
        role.filter(|role| *role != "*").ok_or_else(|| invalid_request("the principal must be `User:<role>`"))?;
    let target = match (creation.resource_type, creation.resource_pattern_type, creation.operation) {
        (TOPIC, pattern_type @ (LITERAL | PREFIXED), _) => Target::parse(cx, pattern_type, &creation.resource_name)?,
        (GROUP, _, READ | DESCRIBE | ALL)
        | (TRANSACTIONAL_ID, _, WRITE | DESCRIBE | ALL)
        | (CLUSTER, _, IDEMPOTENT_WRITE) => {
            return Ok(());
        }
        _ => return Err(needs_admin_role()),
    };
    let namespace = target.namespace();
    authorize(cx, NamespaceOperation::GrantPermission, &namespace).await?;
    let operations = match creation.operation {
        ALL => vec![WRITE, READ],
        operation @ (READ | WRITE) => vec![operation],
        DESCRIBE | DESCRIBE_CONFIGS | CREATE => {
            let covers = |acl: &Acl| acl.target == target || matches!(acl.target, Target::Namespace(_));
            let is_implied = of_namespace(cx, &namespace).await?.iter().any(|acl| acl.role == role && covers(acl));
            return is_implied
                .then_some(())
                .ok_or_else(|| invalid_request("this operation comes only with Read or Write"));
        }
        _ => return Err(needs_admin_role()),
    };
    let acl = |operation| Acl { target: target.clone(), role: role.to_owned(), operation };
    store(cx, &namespace, &operations.into_iter().map(acl).collect::<Vec<_>>(), Presence::Granted).await
}

pub(super) async fn delete(cx: Cx, request: DeleteAclsRequest) -> DeleteAclsResponse {
    let mut response = DeleteAclsResponse::default();
    for filter in request.filters {
        let mut result = DeleteAclsFilterResult::default();
        let [principal, name] =
            [&filter.principal_filter, &filter.resource_name_filter].map(|text| text.as_deref().unwrap_or("*"));
        let audit = cx.audit("DeleteAcls", format!("acls/{principal}/{name}"));
        let deleted = audit.end(delete_matching(&cx, &filter, &mut result.matching_acls).await);
        (result.error_code, result.error_message) = outcome(deleted);
        response.filter_results.push(result);
    }
    response
}

async fn delete_matching(
    cx: &Cx,
    filter: &DeleteAclsFilter,
    deleted: &mut Vec<DeleteAclsMatchingAcl>,
) -> Result<(), Refusal> {
    let mut found = matching(cx, filter).await?;
    while let Some(namespace) = found.first().map(|acl| acl.target.namespace()) {
        let acls: Vec<Acl> = found.extract_if(.., |acl| acl.target.namespace() == namespace).collect();
        authorize(cx, NamespaceOperation::RevokePermission, &namespace).await?;
        store(cx, &namespace, &acls, Presence::Revoked).await?;
        for acl in acls {
            let mut gone = DeleteAclsMatchingAcl::default().with_error_message(None).with_resource_type(TOPIC);
            (gone.pattern_type, gone.resource_name) = acl.target.pattern(cx);
            let gone = gone.with_principal(acl.principal()).with_host("*".into());
            deleted.push(gone.with_operation(acl.operation).with_permission_type(ALLOW));
        }
    }
    Ok(())
}

/// Returns the ACLs that match a filter: in the namespace that it names, or else in the listed ones.
async fn matching(cx: &Cx, filter: &DeleteAclsFilter) -> Result<Vec<Acl>, Refusal> {
    check_enabled(cx)?;
    let pattern_type = filter.pattern_type_filter;
    let wanted = filter.resource_name_filter.as_ref().map(|name| Target::parse(cx, pattern_type, name)).transpose();
    let may_match = [ANY, TOPIC].contains(&filter.resource_type_filter)
        && [ANY, ALLOW].contains(&filter.permission_type)
        && filter.host_filter.as_deref().is_none_or(|host| host == "*");
    let (Ok(wanted), true) = (wanted, may_match) else { return Ok(Vec::new()) };
    let own = wanted.as_ref().map_or_else(|| cx.client.namespace.clone(), Target::namespace);
    authorize(cx, NamespaceOperation::GetPermission, &own).await?;
    let mut acls = Vec::new();
    for namespace in if wanted.is_some() { vec![own] } else { cx.listed_namespaces().await? } {
        if cx.may(Permission::Namespace(NamespaceOperation::GetPermission), Resource::Namespace(&namespace)).await? {
            acls.extend(of_namespace(cx, &namespace).await?);
        }
    }
    acls.retain(|acl| {
        let is_of_resource = match &wanted {
            Some(wanted) => {
                acl.target == *wanted || pattern_type == MATCH && matches!(acl.target, Target::Namespace(_))
            }
            None => [ANY, MATCH, acl.target.pattern(cx).0].contains(&pattern_type),
        };
        is_of_resource
            && [ANY, ALL, acl.operation].contains(&filter.operation)
            && filter.principal_filter.as_ref().is_none_or(|principal| *principal == acl.principal())
    });
    Ok(acls)
}

async fn of_namespace(cx: &Cx, namespace: &NamespaceName) -> Result<Vec<Acl>, Refusal> {
    let Some(policies) = cx.broker().namespace(namespace).await? else { return Ok(Vec::new()) };
    let (grants, mut acls) = (grants_of(&policies)?, Vec::new());
    let of_topics = grants.destination_auth.iter().filter_map(|(topic, by_role)| {
        let topic = TopicName::parse(topic).ok().filter(|topic| topic.is_persistent() && !topic.is_partition())?;
        Some((Target::Topic(topic), by_role))
    });
    for (target, by_role) in
        [(Target::Namespace(namespace.clone()), &grants.namespace_auth)].into_iter().chain(of_topics)
    {
        for (role, actions) in by_role {
            let granted = ACTIONS.iter().filter(|(_, action)| actions.iter().any(|granted| granted == action));
            acls.extend(granted.map(|&(operation, _)| Acl { target: target.clone(), role: role.clone(), operation }));
        }
    }
    Ok(acls)
}

#[derive(Clone, Copy, PartialEq)]
enum Presence {
    Granted,
    Revoked,
}

/// Adds or removes grants of one namespace. Its other grants and actions are kept.
async fn store(cx: &Cx, namespace: &NamespaceName, acls: &[Acl], presence: Presence) -> Result<(), Refusal> {
    let change = |policies: &mut Policies| {
        let mut grants = grants_of(policies)?;
        for Acl { target, role, operation } in acls {
            let by_role = match target {
                Target::Namespace(_) => &mut grants.namespace_auth,
                Target::Topic(topic) => grants.destination_auth.entry(topic.to_string()).or_default(),
            };
            let actions = by_role.entry(role.clone()).or_default();
            for (_, action) in ACTIONS.iter().filter(|(known, _)| known == operation) {
                actions.retain(|granted| granted != action);
                actions.extend((presence == Presence::Granted).then(|| (*action).to_owned()));
            }
            // Pulsar lists `produce` and `consume` first, in this order.
            actions.sort_by_key(|granted| {
                ACTIONS.iter().position(|(_, action)| granted == action).unwrap_or(ACTIONS.len())
            });
            by_role.retain(|_, actions| !actions.is_empty());
        }
        grants.destination_auth.retain(|_, by_role| !by_role.is_empty());
        let stored = json!({
            "namespace_auth": grants.namespace_auth,
            "destination_auth": grants.destination_auth,
            "subscription_auth_roles": grants.subscription_auth_roles,
        });
        policies.rest.insert(AUTH_POLICIES.to_owned(), stored);
        Ok::<(), Refusal>(())
    };
    cx.broker().update_namespace(namespace, change).await
}

fn grants_of(policies: &Policies) -> Result<Grants, Refusal> {
    Grants::of(policies)
        .map_err(|error| Refusal::new(Code::KafkaStorageError, format!("cannot read the grants: {error}")))
}

fn check_enabled(cx: &Cx) -> Result<(), Refusal> {
    if !cx.broker().is_authorization_enabled() {
        return Err(Refusal::new(Code::SecurityDisabled, "authorization is disabled: set authorizationEnabled=true"));
    }
    Ok(())
}

async fn authorize(cx: &Cx, operation: NamespaceOperation, namespace: &NamespaceName) -> Result<(), Refusal> {
    cx.authorize(Permission::Namespace(operation), Resource::Namespace(namespace), Code::ClusterAuthorizationFailed)
        .await
}

fn needs_admin_role() -> Refusal {
    invalid_request("no grant allows this operation: make the role an admin of the tenant, or a superuser")
}
