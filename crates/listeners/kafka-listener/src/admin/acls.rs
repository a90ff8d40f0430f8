//! DescribeAcls, CreateAcls and DeleteAcls.
//!
//! An ACL belongs to a namespace, whose tenant's admins manage it: that of its topics, the client's own for the cluster,
//! and the metadata namespace for groups and transactional ids.

mod storage;
pub(crate) mod views;

use std::collections::BTreeSet;
use std::net::IpAddr;

use authorization::stored_acls::MAX_NAME_BYTES;
use authorization::{NamespaceOperation, Permission};
use broker::api::{BrokerErrorKind, Domain, NamespaceName, Resource, TopicName};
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
use policies::acls::{Acl, Kind, Operation, Pattern, WILDCARD};

use self::storage::Presence;
use super::{invalid_request, outcome};
use crate::repeated::remove_repeated;
use crate::rights::CLUSTER;
use crate::{Code, Cx, Refusal, text};

/// Kafka's number for a field of a filter that matches everything.
const ANY: i8 = 1;

// Kafka's numbers for the types of patterns.
const MATCH: i8 = 2;
const LITERAL: i8 = 3;
const PREFIXED: i8 = 4;

// Kafka's numbers for the types of permissions.
const DENY: i8 = 2;
const ALLOW: i8 = 3;

const KINDS: [Kind; 4] = [Kind::Topic, Kind::Group, Kind::Cluster, Kind::TransactionalId];

/// The operations that an ACL may have. Changing the cluster is left to admin roles.
fn operations(kind: Kind) -> &'static [Operation] {
    use Operation::{
        All, Alter, AlterConfigs, Create, Delete, Describe, DescribeConfigs, IdempotentWrite, Read, Write,
    };
    match kind {
        Kind::Topic | Kind::Group | Kind::TransactionalId => {
            &[All, Read, Write, Create, Delete, Alter, Describe, DescribeConfigs, AlterConfigs]
        }
        Kind::Cluster => &[Create, Describe, DescribeConfigs, IdempotentWrite],
        Kind::Exchange => &[],
    }
}

/// Returns the namespace that holds the ACLs of a client's pattern, and the pattern there.
fn parse(cx: &Cx, kind: Kind, pattern_type: i8, name: &str) -> Result<(NamespaceName, Pattern), Refusal> {
    if !(1..=MAX_NAME_BYTES).contains(&name.len()) || ![LITERAL, PREFIXED].contains(&pattern_type) {
        return Err(invalid_request(format!("an ACL needs a literal name or a prefix of 1 to {MAX_NAME_BYTES} bytes")));
    }
    let (own, is_prefix) = (cx.client.namespace.clone(), pattern_type == PREFIXED);
    let pattern = |name: &str| Pattern { kind, name: name.to_owned(), is_prefix };
    Ok(match (kind, name.strip_prefix("persistent://").unwrap_or(name).rsplit_once('/')) {
        (Kind::Group | Kind::TransactionalId, _) => (cx.client.metadata_namespace.clone(), pattern(name)),
        (Kind::Exchange, _) => return Err(invalid_request("manage the rights on exchanges with `hulse admin rights`")),
        (Kind::Cluster, _) if name == CLUSTER => (own, pattern(name)),
        (Kind::Cluster, _) => return Err(invalid_request(format!("the name of the cluster is `{CLUSTER}`"))),
        (Kind::Topic, _) if name == WILDCARD || is_prefix && !name.contains('/') => (own, pattern(name)),
        (Kind::Topic, parts) if is_prefix => {
            let parts = parts.and_then(|(namespace, rest)| Some((NamespaceName::parse(namespace).ok()?, rest)));
            match parts.ok_or_else(|| invalid_request("a prefix with a slash must begin with `tenant/namespace/`"))? {
                (namespace, "") => (namespace, Pattern { is_prefix: false, ..pattern(WILDCARD) }),
                (namespace, rest) => (namespace, pattern(rest)),
            }
        }
        (Kind::Topic, _) => cx.topic_name(name).map(|topic| (topic.namespace(), pattern(topic.local_name())))?,
    })
}

/// The inverse of [`parse`]. Returns the type and the name of the pattern.
fn shown(cx: &Cx, namespace: &NamespaceName, Pattern { kind, name, is_prefix }: &Pattern) -> (i8, StrBytes) {
    let is_own = *kind != Kind::Topic || *namespace == cx.client.namespace;
    match (is_prefix, TopicName::of(Domain::Persistent, namespace, name)) {
        (true, _) if is_own => (PREFIXED, text(name)),
        (true, _) => (PREFIXED, text(format!("{namespace}/{name}"))),
        (false, _) if name == WILDCARD && !is_own => (PREFIXED, text(format!("{namespace}/"))),
        (false, Ok(topic)) if *kind == Kind::Topic && name != WILDCARD => (LITERAL, text(cx.kafka_name(&topic))),
        (false, _) => (LITERAL, text(name)),
    }
}

fn parse_host(host: &str) -> Result<Option<IpAddr>, Refusal> {
    let address = (host != WILDCARD).then(|| host.parse().map(|address: IpAddr| address.to_canonical()));
    address.transpose().map_err(|_| invalid_request("the host of an ACL must be an IP address or `*`"))
}

fn description(acl: &Acl) -> AclDescription {
    AclDescription::default()
        .with_principal(text(format!("User:{}", acl.role)))
        .with_host(acl.host.map_or(WILDCARD.into(), |host| text(host.to_string())))
        .with_operation(acl.operation as i8)
        .with_permission_type(if acl.allows { ALLOW } else { DENY })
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
    let (mut found, mut response) = (matching(&cx, &filter).await, DescribeAclsResponse::default());
    for (namespace, acls) in found.iter_mut().flatten() {
        acls.retain(|acl| has_operation(acl, &filter));
        for acls in acls.chunk_by(|one, next| one.pattern == next.pattern) {
            let mut resource = DescribeAclsResource::default().with_resource_type(acls[0].pattern.kind as i8);
            (resource.pattern_type, resource.resource_name) = shown(&cx, namespace, &acls[0].pattern);
            response.resources.push(resource.with_acls(acls.iter().map(description).collect()));
        }
    }
    (response.error_code, response.error_message) = outcome(found);
    response
}

/// The ACLs of one namespace are stored together, because each write has all of its grants.
pub(super) async fn create(cx: Cx, request: CreateAclsRequest) -> CreateAclsResponse {
    let (mut checked, mut by_namespace) = (Vec::new(), runtime::HashMap::<_, Vec<Acl>>::default());
    for creation in &request.creations {
        let audit = cx.audit("CreateAcls", format!("acls/{}/{}", creation.principal, creation.resource_name));
        let prepared = prepare(&cx, creation).await;
        let audit = match &prepared {
            Ok((namespace, acl)) => audit.with_change(serde_json::json!({ namespace.as_str(): acl }).to_string()),
            Err(_) => audit,
        };
        let namespace = prepared.map(|(namespace, acl)| {
            by_namespace.entry(namespace.clone()).or_default().push(acl);
            namespace
        });
        checked.push((audit, namespace));
    }
    let mut stored = runtime::HashMap::default();
    for (namespace, acls) in &by_namespace {
        stored.insert(namespace, storage::store(&cx, namespace, acls, Presence::Granted).await);
    }
    let results = checked.into_iter().map(|(audit, namespace)| {
        let (code, message) = outcome(audit.end(namespace.and_then(|namespace| stored[&namespace].clone())));
        AclCreationResult::default().with_error_code(code).with_error_message(message)
    });
    CreateAclsResponse::default().with_results(results.collect())
}

/// Makes the checks of a new ACL that do not depend on its client.
pub(crate) fn check(creation: &AclCreation) -> Result<(), Refusal> {
    parse_grant(creation)?;
    parse_host(&creation.host).map(drop)
}

/// Returns the role of a new ACL, the kind of its resource, and its operation.
fn parse_grant(creation: &AclCreation) -> Result<(String, Kind, Operation), Refusal> {
    if ![ALLOW, DENY].contains(&creation.permission_type) {
        return Err(invalid_request("an ACL must allow or deny"));
    }
    let role = creation.principal.strip_prefix("User:").filter(|role| (1..=MAX_NAME_BYTES).contains(&role.len()));
    let role = role.ok_or_else(|| invalid_request("the principal must be `User:<role>` or `User:*`"))?.to_owned();
    let kind = KINDS.into_iter().find(|kind| *kind as i8 == creation.resource_type).ok_or_else(needs_admin_role)?;
    let operation =
        *operations(kind).iter().find(|one| **one as i8 == creation.operation).ok_or_else(needs_admin_role)?;
    Ok((role, kind, operation))
}

/// Returns an ACL that the client may create, and its namespace, which then exists.
async fn prepare(cx: &Cx, creation: &AclCreation) -> Result<(NamespaceName, Acl), Refusal> {
    check_enabled(cx)?;
    let (role, kind, operation) = parse_grant(creation)?;
    let (namespace, pattern) = parse(cx, kind, creation.resource_pattern_type, &creation.resource_name)?;
    let acl =
        Acl { pattern, role, host: parse_host(&creation.host)?, operation, allows: creation.permission_type == ALLOW };
    authorize(cx, NamespaceOperation::GrantPermission, &namespace).await?;
    if acl.allows {
        super::users::check_grantee(cx, &acl.role, namespace.tenant())?;
    }
    if cx.broker().namespace(&namespace).await?.is_none() {
        if namespace != cx.client.metadata_namespace || !cx.shared.settings.creates_internal_topics {
            return Err(invalid_request(format!("the namespace {namespace} does not exist: create it first")));
        }
        match cx.broker().create_namespace(&namespace, None).await {
            Err(error) if error.kind == BrokerErrorKind::AlreadyExists => {}
            created => created?,
        }
    }
    Ok((namespace, acl))
}

pub(super) async fn delete(cx: Cx, request: DeleteAclsRequest) -> DeleteAclsResponse {
    let mut response = DeleteAclsResponse::default();
    for filter in request.filters {
        let mut result = DeleteAclsFilterResult::default();
        let [principal, name] =
            [&filter.principal_filter, &filter.resource_name_filter].map(|text| text.as_deref().unwrap_or("*"));
        let audit = cx.audit("DeleteAcls", format!("acls/{principal}/{name}"));
        let deleted = delete_matching(&cx, &filter, &mut result.matching_acls).await;
        let deleted = audit.with_change(format!("deleted={}", result.matching_acls.len())).end(deleted);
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
    for (namespace, mut acls) in matching(cx, filter).await? {
        // Grants beside a stored All were added by themselves, and are not a part of it.
        let stored = acls.iter().filter(|acl| acl.operation == Operation::All && acl.allows && acl.host.is_none());
        let stored: BTreeSet<Acl> = stored.cloned().collect();
        acls.retain(|acl| {
            has_operation(acl, filter) || !stored.contains(&Acl { operation: Operation::All, ..acl.clone() })
        });
        authorize(cx, NamespaceOperation::RevokePermission, &namespace).await?;
        storage::store(cx, &namespace, &acls, Presence::Revoked).await?;
        for acl in acls {
            let AclDescription { principal, host, operation, permission_type, .. } = description(&acl);
            let mut gone = DeleteAclsMatchingAcl::default().with_error_message(None);
            (gone.pattern_type, gone.resource_name) = shown(cx, &namespace, &acl.pattern);
            let gone = gone.with_resource_type(acl.pattern.kind as i8).with_principal(principal).with_host(host);
            deleted.push(gone.with_operation(operation).with_permission_type(permission_type));
        }
    }
    Ok(())
}

/// Returns the ACLs that match a filter: in the namespaces that it names, or else in the listed ones.
async fn matching(cx: &Cx, filter: &DeleteAclsFilter) -> Result<Vec<(NamespaceName, Vec<Acl>)>, Refusal> {
    check_enabled(cx)?;
    let (name, pattern_type) = (filter.resource_name_filter.as_deref(), filter.pattern_type_filter);
    let is_kind = |kind: Kind| [ANY, kind as i8].contains(&filter.resource_type_filter);
    let is_type = |one: i8| [ANY, MATCH, one].contains(&pattern_type);
    let readings = KINDS.into_iter().flat_map(|kind| [(kind, LITERAL), (kind, PREFIXED)]);
    let readings = readings.filter(|(kind, one)| is_kind(*kind) && is_type(*one));
    let named: Vec<_> = readings.filter_map(|(kind, one)| parse(cx, kind, one, name?).ok()).collect();
    let mut namespaces: Vec<_> = match name {
        Some(_) => named.iter().map(|(namespace, _)| namespace.clone()).collect(),
        None => [cx.listed_namespaces().await?, vec![cx.client.metadata_namespace.clone()]].concat(),
    };
    remove_repeated(&mut namespaces, NamespaceName::clone);
    let mut found = Vec::new();
    for (at, namespace) in namespaces.into_iter().enumerate() {
        if !may_list(cx, &namespace).await? {
            if at > 0 {
                continue;
            }
            authorize(cx, NamespaceOperation::GetPermission, &namespace).await?;
        }
        let is_of_resource = |pattern: &Pattern| match name {
            Some(_) => named
                .iter()
                .filter(|(home, one)| *home == namespace && one.kind == pattern.kind)
                .any(|(_, one)| one == pattern || pattern_type == MATCH && pattern.matches(&one.name)),
            None => {
                let is_visible = match pattern.kind {
                    Kind::Topic => true,
                    Kind::Exchange => false,
                    Kind::Cluster => namespace == cx.client.namespace,
                    Kind::Group | Kind::TransactionalId => namespace == cx.client.metadata_namespace,
                };
                is_visible && is_kind(pattern.kind) && is_type(shown(cx, &namespace, pattern).0)
            }
        };
        let all = storage::load(cx, &namespace).await?.into_iter();
        let acls: Vec<_> = all.filter(|acl| is_of_resource(&acl.pattern) && passes(acl, filter)).collect();
        found.extend((!acls.is_empty()).then_some((namespace, acls)));
    }
    Ok(found)
}

fn has_operation(acl: &Acl, filter: &DeleteAclsFilter) -> bool {
    [ANY, acl.operation as i8].contains(&filter.operation)
}

fn passes(acl: &Acl, filter: &DeleteAclsFilter) -> bool {
    let described = description(acl);
    // Earlier releases stored All as two grants, which removing All must still revoke.
    let is_part_of_all = filter.operation == Operation::All as i8 && storage::action_of(acl).is_some();
    (has_operation(acl, filter) || is_part_of_all)
        && [ANY, described.permission_type].contains(&filter.permission_type)
        && filter.principal_filter.as_ref().is_none_or(|principal| *principal == described.principal)
        && filter.host_filter.as_ref().is_none_or(|host| parse_host(host).is_ok_and(|host| host == acl.host))
}

async fn may_list(cx: &Cx, namespace: &NamespaceName) -> Result<bool, Refusal> {
    Ok(cx.may(Permission::Namespace(NamespaceOperation::GetPermission), Resource::Namespace(namespace)).await?
        || cx.may_describe_cluster(namespace).await?)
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
    invalid_request("no ACL allows this operation: make the role an admin of the tenant, or a superuser")
}
