//! Cluster migration (blue to green): the endpoints that start it, and the requests that prepare the other cluster.

use authorization::Permission::SuperUser;
use axum::extract::{Path, State};
use axum::http::{Method, StatusCode};
use broker::api::{ClusterUrl, MigratingTopic};
use broker::{BrokerError, BrokerErrorKind};
use http_client::escaped;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::Admin;
use crate::path::PathParams;
use crate::peer_brokers::{HttpPeerBrokers, root};
use crate::permission_checks::{Routes, get, post};
use crate::reply::{self, Answer, Refusal};
use crate::request::{Body, QueryParams, flag};

/// The namespace policies that name things of this cluster, and are therefore not copied to the other one.
const LOCAL_POLICIES: [&str; 6] =
    ["replication_clusters", "allowed_clusters", "resource_group_name", "offload_policies", "bundles", "migrated"];

/// Routes below `/clusters`.
pub(crate) fn cluster_routes() -> Routes {
    Routes::new().route("/{cluster}/migrate", get(SuperUser, of_cluster).post(SuperUser, set_cluster))
}

/// Routes below `/namespaces`.
pub(crate) fn namespace_routes() -> Routes {
    Routes::new().route("/{tenant}/{namespace}/migration", post(SuperUser, set_namespace))
}

#[derive(Deserialize)]
struct MigratedQuery {
    #[serde(default, deserialize_with = "flag")]
    migrated: Option<bool>,
}

fn no_cluster() -> Refusal {
    Refusal::not_found("Cluster does not exist")
}

/// As in Pulsar, a cluster for which no migration was ever set is not found.
async fn of_cluster(State(admin): State<Admin>, Path(cluster): Path<String>) -> Answer {
    admin.broker.cluster(&cluster).await?.ok_or_else(no_cluster)?;
    reply::json(admin.broker.migration().cluster_policies(&cluster).await?.ok_or_else(no_cluster)?)
}

async fn set_cluster(
    State(admin): State<Admin>,
    Path(cluster): Path<String>,
    QueryParams(query): QueryParams<MigratedQuery>,
    body: Body,
) -> Answer {
    let (migrated, to) = (query.migrated.unwrap_or(false), body.parse::<ClusterUrl>()?.unwrap_or_default());
    let bad = |reason: String| Err(Refusal::new(StatusCode::BAD_REQUEST, reason));
    if migrated && !to.can_redirect() {
        return bad("Cluster url must not be empty: clients need brokerServiceUrl or brokerServiceUrlTls".to_owned());
    }
    // A migration cannot be undone, so a mistyped address must not get as far as the clients.
    for (field, url, scheme) in [
        ("serviceUrl", &to.service_url, "http://"),
        ("serviceUrlTls", &to.service_url_tls, "https://"),
        ("brokerServiceUrl", &to.broker_service_url, "pulsar://"),
        ("brokerServiceUrlTls", &to.broker_service_url_tls, "pulsar+ssl://"),
    ] {
        if url.as_deref().is_some_and(|url| !url.is_empty() && url.strip_prefix(scheme).is_none_or(str::is_empty)) {
            return bad(format!("{field} must have the form {scheme}host:port"));
        }
    }
    admin.broker.cluster(&cluster).await?.ok_or_else(no_cluster)?;
    admin.broker.migration().set_migration(&cluster, migrated, to).await?;
    reply::empty_ok()
}

async fn set_namespace(State(admin): State<Admin>, path_params: PathParams, body: Body) -> Answer {
    let migrated = body.parse::<bool>()?.unwrap_or(false);
    admin.broker.update_local_policies(&path_params.namespace()?, |local| local.migrated = migrated).await?;
    reply::no_content()
}

/// Implements [`broker::api::PeerBrokers::prepare_migration`].
pub(crate) async fn prepare(peers: &HttpPeerBrokers, url: &str, topic: &MigratingTopic) -> Result<(), BrokerError> {
    let create = async |path: String, body: Value| match peers.call_any_broker(url, Method::PUT, &path, body).await {
        Err(error) if error.kind != BrokerErrorKind::AlreadyExists => {
            Err(BrokerError::new(error.kind, format!("PUT {path} failed in the cluster at {url}: {error}")))
        }
        Ok(_) | Err(_) => Ok(()),
    };
    let (name, namespace) = (&topic.name, topic.name.namespace());
    let root = root(&namespace);
    let get = async |path: &str| peers.call_any_broker(url, Method::GET, path, Value::Null).await;
    let (known, keys) = (get("/admin/v2/clusters").await?, get("/admin/v2/brokers/configuration/runtime").await?);
    // A tenant can replicate to its allowed clusters with the broker's credentials, so it gains only the other cluster.
    let is_allowed = |cluster: &&Value| {
        **cluster == keys["clusterName"] || topic.tenant_clusters.iter().any(|own| **cluster == *own)
    };
    let clusters: Vec<&Value> = known.as_array().into_iter().flatten().filter(is_allowed).collect();
    let tenant = json!({"adminRoles": topic.tenant_admin_roles, "allowedClusters": clusters});
    create(format!("/admin/v2/tenants/{}", namespace.tenant()), tenant).await?;
    let mut policies = json!(topic.namespace_policies);
    policies.as_object_mut().into_iter().for_each(|all| all.retain(|name, _| !LOCAL_POLICIES.contains(&name.as_str())));
    create(format!("{root}/namespaces/{namespace}"), policies).await?;
    let path = |local_name: &str| format!("{root}/{}/{namespace}/{}", name.domain(), escaped(local_name));
    if topic.partitions > 0 {
        create(format!("{}/partitions", path(name.partitioned_topic().local_name())), topic.partitions.into()).await?;
    } else if name.is_persistent() {
        create(path(name.local_name()), Value::Null).await?;
    }
    for subscription in &topic.subscriptions {
        let path = format!("{}/subscription/{}", path(name.local_name()), escaped(&escaped(subscription)));
        create(path, json!({"ledgerId": -1, "entryId": -1})).await?;
    }
    Ok(())
}
