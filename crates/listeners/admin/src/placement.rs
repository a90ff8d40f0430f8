//! Endpoints that control where namespaces are served and stored: isolation policies, failure domains, affinity groups
//! and bundle splitting.

use authorization::{Access, Caller, PolicyName, Right, TenantOperation};
use axum::Extension;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use broker::BrokerErrorKind as Kind;
use broker::door::{BookieAffinity, Cut, Isolation, IsolationPolicies, NamespaceName, Object};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::Admin;
use crate::path::{self, Found};
use crate::reply::{self, Answer, Refusal, Say};
use crate::request::{Asked, Body, flag};
use crate::rights::{Routes, get, put, require};

const MAX_GROUP_BYTES: usize = 255;

/// Maximum number of boundaries in one split. Each resulting bundle costs a node in the metadata store.
const MAX_CUTS: usize = 1024;

/// Routes below `/clusters`.
pub(crate) fn of_clusters() -> Routes {
    use Right::SuperUser;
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
pub(crate) fn of_namespaces() -> Routes {
    use Right::SuperUser;
    let [look, change] =
        [Access::Read, Access::Write].map(|access| Right::NamespacePolicy(PolicyName::AntiAffinity, access));
    Routes::new()
        .route(
            "/{tenant}/{namespace}/antiAffinity",
            get(look, group).post(change, join_group).delete(change, leave_group),
        )
        .route(
            "/{tenant}/{namespace}/persistence/bookieAffinity",
            get(SuperUser, bookies).post(SuperUser, set_bookies).delete(SuperUser, remove_bookies),
        )
        .route("/{tenant}/{namespace}/{bundle}/split", put(SuperUser, split))
}

type InCluster = Path<(String, String)>;

async fn check_cluster(admin: &Admin, cluster: &str) -> Result<(), Refusal> {
    if admin.broker.clusters().await?.iter().any(|known| known == cluster) {
        return Ok(());
    }
    Err(Refusal::precondition(format!("Cluster {cluster} does not exist.")))
}

async fn domains(State(admin): State<Admin>, Path(cluster): Path<String>) -> Answer {
    reply::json(admin.broker.failure_domains(&cluster).await?)
}

async fn domain(State(admin): State<Admin>, Path((cluster, name)): InCluster) -> Answer {
    check_cluster(&admin, &cluster).await?;
    let missing = || Refusal::not_found(format!("Domain {name} for cluster {cluster} does not exist"));
    reply::json(admin.broker.failure_domains(&cluster).await?.get(&name).ok_or_else(missing)?)
}

async fn set_domain(State(admin): State<Admin>, Path((cluster, name)): InCluster, body: Body) -> Answer {
    check_cluster(&admin, &cluster).await?;
    admin.broker.set_failure_domain(&cluster, &name, &body.required("the `brokers` of the domain")?).await?;
    reply::done()
}

async fn remove_domain(State(admin): State<Admin>, Path((cluster, name)): InCluster) -> Answer {
    check_cluster(&admin, &cluster).await?;
    let missing = format!("Domain-name {name} or cluster {cluster} does not exist");
    admin.broker.delete_failure_domain(&cluster, &name).await.say(Kind::NotFound, StatusCode::NOT_FOUND, missing)?;
    reply::nothing()
}

async fn policies_of(admin: &Admin, cluster: &str) -> Result<IsolationPolicies, Refusal> {
    check_cluster(admin, cluster).await?;
    let missing = || Refusal::not_found(format!("NamespaceIsolationPolicies for cluster {cluster} does not exist"));
    admin.broker.isolation_policies(cluster).await?.ok_or_else(missing)
}

async fn policies(State(admin): State<Admin>, Path(cluster): Path<String>) -> Answer {
    let found = policies_of(&admin, &cluster).await;
    reply::json(found.map_err(|refusal| refusal.instead_of(StatusCode::PRECONDITION_FAILED, StatusCode::NOT_FOUND))?)
}

async fn policy(State(admin): State<Admin>, Path((cluster, name)): InCluster) -> Answer {
    let missing = || Refusal::not_found(format!("Cannot find NamespaceIsolationPolicy {name} for cluster {cluster}"));
    reply::json(policies_of(&admin, &cluster).await?.get(&name).ok_or_else(missing)?)
}

async fn set_policy(State(admin): State<Admin>, Path((cluster, name)): InCluster, body: Body) -> Answer {
    check_cluster(&admin, &cluster).await?;
    match admin.broker.set_isolation_policy(&cluster, &name, &body.required("the policy")?).await {
        Ok(()) => reply::done(),
        Err(error) if error.kind == Kind::InvalidArgument => Err(Refusal::new(
            StatusCode::BAD_REQUEST,
            format!("Invalid format of input policy data. policy: {name}; {error}"),
        )),
        Err(error) => Err(error.into()),
    }
}

async fn remove_policy(State(admin): State<Admin>, Path((cluster, name)): InCluster) -> Answer {
    check_cluster(&admin, &cluster).await?;
    admin.broker.delete_isolation_policy(&cluster, &name).await?;
    reply::done()
}

async fn brokers(State(admin): State<Admin>, Path(cluster): Path<String>) -> Answer {
    let policies = policies_of(&admin, &cluster).await?;
    let (isolation, running) = (Isolation::new(&policies, drop), admin.broker.brokers().await?);
    reply::json(running.iter().map(|broker| kept_for(broker, &isolation, &policies)).collect::<Value>())
}

async fn broker(State(admin): State<Admin>, Path((cluster, broker)): InCluster) -> Answer {
    let policies = policies_of(&admin, &cluster).await?;
    reply::json(kept_for(&broker, &Isolation::new(&policies, drop), &policies))
}

/// The namespaces of all isolation policies that match the broker. The response format has a field for only one policy
/// name, which gets the last match.
fn kept_for(broker: &str, isolation: &Isolation, policies: &IsolationPolicies) -> Value {
    let rules: Vec<_> =
        isolation.0.iter().filter(|rule| rule.is_primary(broker) || rule.is_secondary(broker)).collect();
    let namespaces: Vec<&String> = rules.iter().flat_map(|rule| &policies[&rule.name].namespaces).collect();
    let is_primary = rules.last().is_some_and(|rule| rule.is_primary(broker));
    let mut shown = json!({ "brokerName": broker, "namespaceRegex": namespaces, "primary": is_primary });
    if let Some(rule) = rules.last() {
        shown["policyName"] = json!(rule.name);
    }
    shown
}

async fn group(State(admin): State<Admin>, found: Found) -> Answer {
    admin
        .broker
        .local_policies(&found.namespace()?)
        .await?
        .namespace_anti_affinity_group
        .map_or_else(reply::done, reply::word)
}

/// Sets the anti-affinity group to the raw request body. The Java client sends the name bare and the Go client sends it
/// quoted, and each expects to read back what it sent.
async fn join_group(State(admin): State<Admin>, found: Found, name: String) -> Answer {
    if name.trim().is_empty() {
        return Err(Refusal::precondition("antiAffinityGroup can't be empty"));
    }
    if name.len() > MAX_GROUP_BYTES {
        return Err(Refusal::precondition(format!(
            "the name of an anti-affinity group may have at most {MAX_GROUP_BYTES} bytes"
        )));
    }
    keep_apart(&admin, &found, Some(name)).await
}

async fn leave_group(State(admin): State<Admin>, found: Found) -> Answer {
    keep_apart(&admin, &found, None).await
}

async fn keep_apart(admin: &Admin, found: &Found, group: Option<String>) -> Answer {
    admin
        .broker
        .update_local_policies(&found.namespace()?, |local| local.namespace_anti_affinity_group.clone_from(&group))
        .await?;
    reply::done()
}

#[derive(Deserialize)]
pub(crate) struct MembersQuery {
    /// The Java client uses the older parameter name `property`.
    #[serde(alias = "property")]
    tenant: Option<String>,
}

/// Handles `/{cluster}/antiAffinity/{group}`. A separate route would shadow the policies of a namespace named
/// `antiAffinity`. The tenant is not in the path, so this handler checks the permission itself.
pub(crate) async fn members(
    State(admin): State<Admin>,
    Extension(caller): Extension<Caller>,
    Path((cluster, word, group)): Path<(String, String, String)>,
    Asked(query): Asked<MembersQuery>,
) -> Answer {
    if word != "antiAffinity" {
        return Ok(reply::wrong_method().await);
    }
    let is_name = |tenant: &String| path::namespace(tenant, "x").is_ok_and(|name| name.cluster().is_none());
    let Some(tenant) = query.tenant.filter(is_name) else {
        return Err(Refusal::new(StatusCode::BAD_REQUEST, "the tenant is missing or invalid: add ?tenant=NAME"));
    };
    require(&admin, &caller, Right::Tenant(TenantOperation::ListNamespaces), Object::Tenant(&tenant)).await?;
    check_cluster(&admin, &cluster).await?;
    let mut members = Vec::new();
    for name in admin.broker.namespaces(&tenant).await? {
        let Ok(namespace) = NamespaceName::parse(&name) else { continue };
        if admin.broker.local_policies(&namespace).await?.apart() == Some(group.to_lowercase()) {
            members.push(name);
        }
    }
    reply::json(members)
}

async fn bookies(State(admin): State<Admin>, found: Found) -> Answer {
    admin.broker.local_policies(&found.namespace()?).await?.bookie_affinity_group.map_or_else(reply::done, reply::json)
}

async fn set_bookies(State(admin): State<Admin>, found: Found, body: Body) -> Answer {
    keep_to(&admin, &found, body.parse()?).await
}

async fn remove_bookies(State(admin): State<Admin>, found: Found) -> Answer {
    keep_to(&admin, &found, None).await
}

async fn keep_to(admin: &Admin, found: &Found, groups: Option<BookieAffinity>) -> Answer {
    admin
        .broker
        .update_local_policies(&found.namespace()?, |local| local.bookie_affinity_group.clone_from(&groups))
        .await?;
    reply::done()
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct SplitQuery {
    #[serde(default, deserialize_with = "flag")]
    unload: Option<bool>,
    #[serde(default)]
    split_algorithm_name: String,
}

async fn split(State(admin): State<Admin>, found: Found, Asked(query): Asked<SplitQuery>, body: Body) -> Answer {
    let by_load = || Refusal::not_yet("splitting by load, which is part of load balancing, is");
    let cut = match query.split_algorithm_name.trim() {
        "" | "range_equally_divide" => Cut::InTheMiddle,
        "topic_count_equally_divide" => Cut::BetweenTopics,
        "specified_positions_divide" => {
            let hashes = body.parse::<Vec<u32>>()?.filter(|hashes| (1..=MAX_CUTS).contains(&hashes.len()));
            let wrong = || {
                Refusal::precondition(format!("specified_positions_divide needs from 1 to {MAX_CUTS} splitBoundaries"))
            };
            Cut::At(hashes.ok_or_else(wrong)?)
        }
        "flow_or_qps_equally_divide" => return Err(by_load()),
        other => {
            let known = "range_equally_divide, topic_count_equally_divide, specified_positions_divide";
            return Err(Refusal::precondition(format!(
                "`{other}` is not a bundle split algorithm: expected one of {known}"
            )));
        }
    };
    let namespace = found.namespace()?;
    let range = match found.param("bundle").unwrap_or_default() {
        "LARGEST" => admin.broker.largest_bundle(&namespace).await?,
        "HOT" => return Err(by_load()),
        range => range.to_owned(),
    };
    admin.broker.split_bundle(&namespace, &range, cut, query.unload == Some(true)).await?;
    reply::done()
}
