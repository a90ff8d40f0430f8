//! The replication clusters and allowed clusters of a namespace. Geo-replication is not supported, so only the local
//! cluster is accepted.

use authorization::{Access, Permission, PolicyName};
use axum::extract::{Path, State};
use axum::http::StatusCode;
use broker::BrokerErrorKind as Kind;
use broker::api::Policies;
use serde_json::{Value, json};

use super::{Names, of};
use crate::namespaces::GLOBAL;
use crate::permission_checks::{Routes, get};
use crate::reply::{self, Answer, OverrideError, Refusal};
use crate::request::Body;
use crate::{Admin, path};

pub(super) fn routes() -> Routes {
    let permission = Permission::NamespacePolicy;
    Routes::new()
        .route(
            "/{tenant}/{namespace}/replication",
            get(permission(PolicyName::Replication, Access::Read), replication)
                .post(permission(PolicyName::Replication, Access::Write), set_replication),
        )
        .route(
            "/{tenant}/{namespace}/allowedClusters",
            get(permission(PolicyName::AllowClusters, Access::Read), allowed)
                .post(permission(PolicyName::AllowClusters, Access::Write), set_allowed),
        )
}

async fn replication(State(admin): State<Admin>, Path((tenant, namespace)): Names) -> Answer {
    let policies = of(&admin, &tenant, &namespace).await?;
    if path::namespace(&tenant, &namespace)?.cluster().is_some_and(|cluster| cluster != GLOBAL) {
        return Err(Refusal::precondition("Cannot get the replication clusters for a non-global namespace"));
    }
    reply::json(policies.replication_clusters)
}

/// Refuses unknown clusters and any cluster other than the local one.
async fn check_only_local(admin: &Admin, clusters: &[String]) -> Result<(), Refusal> {
    let known = admin.broker.clusters().await?;
    for cluster in clusters {
        if !known.contains(cluster) {
            return Err(Refusal::new(StatusCode::FORBIDDEN, format!("Invalid cluster id: {cluster}")));
        }
        if *cluster != admin.broker.config().cluster {
            return Err(Refusal::not_implemented("geo-replication is"));
        }
    }
    Ok(())
}

async fn change(
    admin: &Admin,
    tenant: &str,
    namespace: &str,
    mut change: impl FnMut(&mut Policies) + Send,
) -> Result<(), Refusal> {
    let change = |policies: &mut Policies| {
        change(policies);
        Ok::<(), Refusal>(())
    };
    let done = admin.broker.update_namespace(&path::namespace(tenant, namespace)?, change).await;
    done.override_error(Kind::NotFound, StatusCode::NOT_FOUND, "Namespace does not exist")
}

async fn set_replication(State(admin): State<Admin>, Path((tenant, namespace)): Names, body: Body) -> Answer {
    let clusters = body.parse::<Vec<String>>()?.unwrap_or_default();
    if clusters.is_empty() {
        return Err(Refusal::precondition("ClusterIds should not be null or empty"));
    }
    if clusters.iter().any(|cluster| cluster == "global") {
        return Err(Refusal::precondition("Cannot specify global in the list of replication clusters"));
    }
    check_only_local(&admin, &clusters).await?;
    change(&admin, &tenant, &namespace, |policies| policies.replication_clusters.clone_from(&clusters)).await?;
    reply::empty_ok()
}

async fn allowed(State(admin): State<Admin>, Path((tenant, namespace)): Names) -> Answer {
    let allowed = of(&admin, &tenant, &namespace).await?.rest.remove("allowed_clusters");
    reply::json(allowed.unwrap_or_else(|| json!([])))
}

async fn set_allowed(State(admin): State<Admin>, Path((tenant, namespace)): Names, body: Body) -> Answer {
    let clusters = body.parse::<Vec<String>>()?.unwrap_or_default();
    check_only_local(&admin, &clusters).await?;
    for cluster in of(&admin, &tenant, &namespace).await?.replication_clusters {
        if !clusters.contains(&cluster) {
            let reason = format!(
                "Allowed clusters do not contain the replication cluster {cluster}. Please remove the replication \
                 cluster if the cluster is not allowed for this namespace"
            );
            return Err(Refusal::new(StatusCode::BAD_REQUEST, reason));
        }
    }
    let set = |policies: &mut Policies| {
        drop(policies.rest.insert("allowed_clusters".to_owned(), Value::from(clusters.clone())))
    };
    change(&admin, &tenant, &namespace, set).await?;
    reply::empty_ok()
}
