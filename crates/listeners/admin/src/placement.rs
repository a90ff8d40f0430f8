//! Endpoints that control where namespaces are served and stored: isolation policies, failure domains, affinity groups
//! and bundle splitting.

use authorization::{Access, Caller, Permission, PolicyName, TenantOperation};
use axum::Extension;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use broker::BrokerErrorKind as Kind;
use broker::api::{BookieAffinity, Isolation, IsolationPolicies, NamespaceName, Resource, SplitPoint};
use broker::balancing::SplitAlgorithm;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::Admin;
use crate::path::{self, PathParams};
use crate::permission_checks::{Routes, get, put, require};
use crate::reply::{self, Answer, OverrideError, Refusal};
use crate::request::{Body, QueryParams, flag};

/// Maximum length of the name of an anti-affinity group.
const MAX_GROUP_BYTES: usize = 255;

/// Maximum number of boundaries in one split. Each resulting bundle costs a node in the metadata store.
const MAX_SPLIT_BOUNDARIES: usize = 1024;

/// Routes below `/clusters`.
pub(crate) fn cluster_routes() -> Routes {
    use Permission::SuperUser;
    let isolation = "/{cluster}/namespaceIsolationPolicies";
    Routes::new()
        .route("/{cluster}/failureDomains", get(SuperUser, domains))
        .route(
            "/{cluster}/failureDomains/{name}",
            get(SuperUser, domain).post(SuperUser, set_domain).delete(SuperUser, remove_domain),
        )
        .route(isolation, get(SuperUser, policies))
        .route(&format!("{isolation}/brokers"), get(SuperUser, brokers))
        .route(&format!("{isolation}/brokers/{{broker}}"), get(SuperUser, broker))
        .route(
            &format!("{isolation}/{{policy}}"),
            get(SuperUser, policy).post(SuperUser, set_policy).delete(SuperUser, remove_policy),
        )
}

/// Routes below `/namespaces`.
pub(crate) fn namespace_routes() -> Routes {
    use Permission::SuperUser;
    let [reading, change] =
        [Access::Read, Access::Write].map(|access| Permission::NamespacePolicy(PolicyName::AntiAffinity, access));
    Routes::new()
        .route(
            "/{tenant}/{namespace}/antiAffinity",
            get(reading, group).post(change, join_group).delete(change, leave_group),
        )
        .route(
            "/{tenant}/{namespace}/persistence/bookieAffinity",
            get(SuperUser, bookies).post(SuperUser, set_bookies).delete(SuperUser, remove_bookies),
        )
        .route("/{tenant}/{namespace}/{bundle}/split", put(SuperUser, split))
}

type ClusterItemPath = Path<(String, String)>;

async fn check_cluster(admin: &Admin, cluster: &str) -> Result<(), Refusal> {
    if admin.broker.clusters().await?.iter().any(|known| known == cluster) {
        return Ok(());
    }
    Err(Refusal::precondition(format!("Cluster {cluster} does not exist.")))
}

async fn domains(State(admin): State<Admin>, Path(cluster): Path<String>) -> Answer {
    reply::json(admin.broker.placement().failure_domains(&cluster).await?)
}

async fn domain(State(admin): State<Admin>, Path((cluster, name)): ClusterItemPath) -> Answer {
    check_cluster(&admin, &cluster).await?;
    let missing = || Refusal::not_found(format!("Domain {name} for cluster {cluster} does not exist"));
    reply::json(admin.broker.placement().failure_domains(&cluster).await?.get(&name).ok_or_else(missing)?)
}

async fn set_domain(State(admin): State<Admin>, Path((cluster, name)): ClusterItemPath, body: Body) -> Answer {
    check_cluster(&admin, &cluster).await?;
    admin
        .broker
        .placement()
        .set_failure_domain(&cluster, &name, &body.required("the `brokers` of the domain")?)
        .await?;
    reply::no_content()
}

async fn remove_domain(State(admin): State<Admin>, Path((cluster, name)): ClusterItemPath) -> Answer {
    check_cluster(&admin, &cluster).await?;
    let missing = format!("Domain-name {name} or cluster {cluster} does not exist");
    admin.broker.placement().delete_failure_domain(&cluster, &name).await.override_error(
        Kind::NotFound,
        StatusCode::NOT_FOUND,
        missing,
    )?;
    reply::empty_ok()
}

async fn policies_of(admin: &Admin, cluster: &str) -> Result<IsolationPolicies, Refusal> {
    check_cluster(admin, cluster).await?;
    let missing = || Refusal::not_found(format!("NamespaceIsolationPolicies for cluster {cluster} does not exist"));
    admin.broker.placement().isolation_policies(cluster).await?.ok_or_else(missing)
}

async fn policies(State(admin): State<Admin>, Path(cluster): Path<String>) -> Answer {
    let found = policies_of(&admin, &cluster).await;
    reply::json(
        found.map_err(|refusal| refusal.replace_status(StatusCode::PRECONDITION_FAILED, StatusCode::NOT_FOUND))?,
    )
}

async fn policy(State(admin): State<Admin>, Path((cluster, name)): ClusterItemPath) -> Answer {
    let missing = || Refusal::not_found(format!("Cannot find NamespaceIsolationPolicy {name} for cluster {cluster}"));
    reply::json(policies_of(&admin, &cluster).await?.get(&name).ok_or_else(missing)?)
}

async fn set_policy(State(admin): State<Admin>, Path((cluster, name)): ClusterItemPath, body: Body) -> Answer {
    check_cluster(&admin, &cluster).await?;
    match admin.broker.set_isolation_policy(&cluster, &name, &body.required("the policy")?).await {
        Ok(()) => reply::no_content(),
        Err(error) if error.kind == Kind::InvalidArgument => Err(Refusal::new(
            StatusCode::BAD_REQUEST,
            format!("Invalid format of input policy data. policy: {name}; {error}"),
        )),
        Err(error) => Err(error.into()),
    }
}

async fn remove_policy(State(admin): State<Admin>, Path((cluster, name)): ClusterItemPath) -> Answer {
    check_cluster(&admin, &cluster).await?;
    admin.broker.placement().delete_isolation_policy(&cluster, &name).await?;
    reply::no_content()
}

async fn brokers(State(admin): State<Admin>, Path(cluster): Path<String>) -> Answer {
    let policies = policies_of(&admin, &cluster).await?;
    let (isolation, running) = (Isolation::new(&policies, drop), admin.broker.brokers().await?);
    reply::json(running.iter().map(|broker| isolation_of_broker(broker, &isolation, &policies)).collect::<Value>())
}

async fn broker(State(admin): State<Admin>, Path((cluster, broker)): ClusterItemPath) -> Answer {
    let policies = policies_of(&admin, &cluster).await?;
    reply::json(isolation_of_broker(&broker, &Isolation::new(&policies, drop), &policies))
}

/// The namespaces of all isolation policies that match the broker. The response format has a field for only one policy
/// name, which gets the last match.
fn isolation_of_broker(broker: &str, isolation: &Isolation, policies: &IsolationPolicies) -> Value {
    let rules: Vec<_> =
        isolation.0.iter().filter(|rule| rule.is_primary(broker) || rule.is_secondary(broker)).collect();
    let namespaces: Vec<&String> = rules.iter().flat_map(|rule| &policies[&rule.name].namespaces).collect();
    let is_primary = rules.last().is_some_and(|rule| rule.is_primary(broker));
    let mut response = json!({ "brokerName": broker, "namespaceRegex": namespaces, "primary": is_primary });
    if let Some(rule) = rules.last() {
        response["policyName"] = json!(rule.name);
    }
    response
}

async fn group(State(admin): State<Admin>, path_params: PathParams) -> Answer {
    admin
        .broker
        .local_policies(&path_params.namespace()?)
        .await?
        .namespace_anti_affinity_group
        .map_or_else(reply::no_content, reply::bare_string)
}

/// Sets the anti-affinity group to the raw request body. The Java client sends the name bare and the Go client sends it
/// quoted, and each expects to read back what it sent.
async fn join_group(State(admin): State<Admin>, path_params: PathParams, name: String) -> Answer {
    if name.trim().is_empty() {
        return Err(Refusal::precondition("antiAffinityGroup can't be empty"));
    }
    if name.len() > MAX_GROUP_BYTES {
        return Err(Refusal::precondition(format!(
            "the name of an anti-affinity group may have at most {MAX_GROUP_BYTES} bytes"
        )));
    }
    set_anti_affinity_group(&admin, &path_params, Some(name)).await
}

async fn leave_group(State(admin): State<Admin>, path_params: PathParams) -> Answer {
    set_anti_affinity_group(&admin, &path_params, None).await
}

async fn set_anti_affinity_group(admin: &Admin, path_params: &PathParams, group: Option<String>) -> Answer {
    admin
        .broker
        .update_local_policies(&path_params.namespace()?, |local| {
            local.namespace_anti_affinity_group.clone_from(&group)
        })
        .await?;
    reply::no_content()
}

/// The query of a request for the namespaces in an anti-affinity group.
#[derive(Deserialize)]
pub(crate) struct MembersQuery {
    /// The Java client uses the older parameter name `property`.
    #[serde(alias = "property")]
    tenant: Option<String>,
}

/// Handles `/{cluster}/antiAffinity/{group}`. A separate route would shadow the policies of a namespace named
/// `antiAffinity`. The tenant is not in the path, so this handler checks the permission itself.
pub(crate) async fn anti_affinity_namespaces(
    State(admin): State<Admin>,
    Extension(caller): Extension<Caller>,
    Path((cluster, word, group)): Path<(String, String, String)>,
    QueryParams(query): QueryParams<MembersQuery>,
) -> Answer {
    if word != "antiAffinity" {
        return Ok(reply::wrong_method().await);
    }
    let is_name = |tenant: &String| path::namespace(tenant, "x").is_ok_and(|name| name.cluster().is_none());
    let Some(tenant) = query.tenant.filter(is_name) else {
        return Err(Refusal::new(StatusCode::BAD_REQUEST, "the tenant is missing or invalid: add ?tenant=NAME"));
    };
    require(&admin, &caller, Permission::Tenant(TenantOperation::ListNamespaces), Resource::Tenant(&tenant)).await?;
    check_cluster(&admin, &cluster).await?;
    let mut members = Vec::new();
    for name in admin.broker.namespaces(&tenant).await? {
        let Ok(namespace) = NamespaceName::parse(&name) else { continue };
        if admin.broker.local_policies(&namespace).await?.anti_affinity_group() == Some(group.to_lowercase()) {
            members.push(name);
        }
    }
    reply::json(members)
}

async fn bookies(State(admin): State<Admin>, path_params: PathParams) -> Answer {
    admin
        .broker
        .local_policies(&path_params.namespace()?)
        .await?
        .bookie_affinity_group
        .map_or_else(reply::no_content, reply::json)
}

async fn set_bookies(State(admin): State<Admin>, path_params: PathParams, body: Body) -> Answer {
    set_bookie_affinity(&admin, &path_params, body.parse()?).await
}

async fn remove_bookies(State(admin): State<Admin>, path_params: PathParams) -> Answer {
    set_bookie_affinity(&admin, &path_params, None).await
}

async fn set_bookie_affinity(admin: &Admin, path_params: &PathParams, groups: Option<BookieAffinity>) -> Answer {
    admin
        .broker
        .update_local_policies(&path_params.namespace()?, |local| local.bookie_affinity_group.clone_from(&groups))
        .await?;
    reply::no_content()
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct SplitQuery {
    #[serde(default, deserialize_with = "flag")]
    unload: Option<bool>,
    #[serde(default)]
    split_algorithm_name: String,
}

async fn split(
    State(admin): State<Admin>,
    path_params: PathParams,
    QueryParams(query): QueryParams<SplitQuery>,
    body: Body,
) -> Answer {
    let algorithm = match query.split_algorithm_name.trim() {
        "" => admin.broker.settings().load_balancing.splitting.algorithm,
        name => SplitAlgorithm::named(name).ok_or_else(|| {
            let known = SplitAlgorithm::ALL.map(SplitAlgorithm::name).join(", ");
            Refusal::precondition(format!("`{name}` is not a bundle split algorithm: expected one of {known}"))
        })?,
    };
    let split_point = match algorithm {
        SplitAlgorithm::RangeEqually => SplitPoint::InTheMiddle,
        SplitAlgorithm::TopicCountEqually => SplitPoint::BetweenTopics,
        SplitAlgorithm::FlowOrQpsEqually => SplitPoint::ByTraffic,
        SplitAlgorithm::SpecifiedPositions => {
            let hashes = body.parse::<Vec<u32>>()?.filter(|hashes| (1..=MAX_SPLIT_BOUNDARIES).contains(&hashes.len()));
            let wrong = || {
                Refusal::precondition(format!(
                    "specified_positions_divide needs from 1 to {MAX_SPLIT_BOUNDARIES} splitBoundaries"
                ))
            };
            SplitPoint::At(hashes.ok_or_else(wrong)?)
        }
    };
    let namespace = path_params.namespace()?;
    let range = match path_params.param("bundle").unwrap_or_default() {
        "LARGEST" => admin.broker.bundle_moves().largest_bundle(&namespace).await?,
        "HOT" => admin.broker.load_manager().busiest_bundle(&namespace).await?,
        range => range.to_owned(),
    };
    admin.broker.bundle_moves().split_bundle(&namespace, &range, split_point, query.unload == Some(true)).await?;
    reply::no_content()
}
