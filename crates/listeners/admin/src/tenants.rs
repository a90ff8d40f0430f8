//! `/admin/v2/tenants`: creating, reading, updating and deleting tenants, and their limits.

use std::collections::{BTreeMap, BTreeSet};

use authorization::{Caller, Permission, TenantOperation as Do};
use axum::Extension;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use broker::BrokerErrorKind as Kind;
use broker::api::{LimitedResource, NamespaceName, Resource, TenantInfo};

use crate::Admin;
use crate::audit::Changed;
use crate::permission_checks::{Routes, get};
use crate::reply::{self, Answer, OverrideError, Refusal};
use crate::request::{Body, ForceQuery, QueryParams};

pub(crate) fn routes() -> Routes {
    let limits = get(Permission::Tenant(Do::GetTenant), limits)
        .post(Permission::SuperUser, change_limits)
        .delete(Permission::SuperUser, remove_limits);
    Routes::new()
        .route("/", get(Permission::Tenant(Do::ListTenants), list))
        .route("/{tenant}/limits", limits)
        .route("/{tenant}/usage", get(Permission::Tenant(Do::GetTenant), usage))
        .route(
            "/{tenant}",
            get(Permission::Tenant(Do::GetTenant), read)
                .put(Permission::Tenant(Do::CreateTenant), create)
                .post(Permission::Tenant(Do::UpdateTenant), update)
                .delete(Permission::Tenant(Do::DeleteTenant), remove),
        )
}

async fn list(State(admin): State<Admin>) -> Answer {
    reply::json(admin.broker.tenants().await?)
}

async fn read(State(admin): State<Admin>, Path(tenant): Path<String>) -> Answer {
    match admin.broker.tenant(&tenant).await? {
        Some(info) => reply::json(info),
        None => Err(Refusal::not_found("Tenant does not exist")),
    }
}

/// Parses the tenant in a request and validates its roles and clusters.
async fn check(admin: &Admin, body: Body) -> Result<TenantInfo, Refusal> {
    let mut info = body.parse::<TenantInfo>()?.unwrap_or_default();
    info.rest.clear();
    if info.allowed_clusters.is_empty() || info.allowed_clusters.iter().any(|cluster| cluster.trim().is_empty()) {
        return Err(Refusal::precondition("Clusters can not be empty"));
    }
    let known = admin.broker.clusters().await?;
    if info.allowed_clusters.iter().any(|cluster| cluster != "global" && !known.contains(cluster)) {
        return Err(Refusal::precondition("Clusters do not exist"));
    }
    if info.admin_roles.iter().flatten().any(|role| role.trim() != role) {
        return Err(Refusal::precondition("AdminRoles contains whitespace in the beginning or end."));
    }
    Ok(info)
}

async fn create(State(admin): State<Admin>, Path(tenant): Path<String>, body: Body) -> Answer {
    let info = check(&admin, body).await?;
    crate::users::check_admins(&admin, &tenant, &[], &info)?;
    crate::users::prepare_tenant(&admin, &tenant).await?;
    admin
        .broker
        .create_tenant(&tenant, info)
        .await
        .override_error(Kind::InvalidArgument, StatusCode::PRECONDITION_FAILED, "Tenant name is not valid")
        .override_error(Kind::AlreadyExists, StatusCode::CONFLICT, "Tenant already exist")
        .override_error(
            Kind::TooManyRequests,
            StatusCode::PRECONDITION_FAILED,
            "Exceed the maximum number of tenants",
        )?;
    reply::no_content()
}

async fn update(
    State(admin): State<Admin>,
    Extension(caller): Extension<Caller>,
    Path(tenant): Path<String>,
    body: Body,
) -> Answer {
    let info = check(&admin, body).await?;
    let not_found = format!("Tenant {tenant} not found");
    let before = admin.broker.tenant(&tenant).await?.ok_or_else(|| Refusal::not_found(not_found.clone()))?;
    if let Some(added) = info.allowed_clusters.iter().find(|cluster| !before.allowed_clusters.contains(cluster)) {
        check_may_add_cluster(&admin, &caller, &tenant, added).await?;
    }
    crate::users::check_admins(&admin, &tenant, before.admin_roles.as_deref().unwrap_or_default(), &info)?;
    let change = difference(&before, &info);
    admin.broker.update_tenant(&tenant, info).await.override_error(Kind::NotFound, StatusCode::NOT_FOUND, not_found)?;
    let mut answer = reply::no_content()?;
    answer.extensions_mut().insert(Changed(change));
    Ok(answer)
}

/// Each cluster has its own limits, so a tenant could evade those of this one in another.
async fn check_may_add_cluster(admin: &Admin, caller: &Caller, tenant: &str, cluster: &str) -> Result<(), Refusal> {
    if admin.broker.usage_sharing().limits(tenant).await?.is_empty() {
        return Ok(());
    }
    let why = format!(
        "tenant `{tenant}` has limits, which do not hold in the cluster `{cluster}`: ask a superuser to allow that cluster"
    );
    let session = admin.broker.session(caller.clone());
    let decision = session.check(Permission::SuperUser, Resource::Tenant(tenant), "allow a cluster").await;
    decision.override_error(Kind::Unauthorized, StatusCode::FORBIDDEN, why)
}

/// Names the administrators and clusters that an update adds and removes, as JSON.
fn difference(before: &TenantInfo, after: &TenantInfo) -> String {
    let roles = [before, after].map(|info| BTreeSet::from_iter(info.admin_roles.iter().flatten()));
    let clusters = [before, after].map(|info| BTreeSet::from_iter(&info.allowed_clusters));
    let mut changes = BTreeMap::new();
    for (name, [before, after]) in [("AdminRoles", roles), ("Clusters", clusters)] {
        changes.insert(format!("added{name}"), &after - &before);
        changes.insert(format!("removed{name}"), &before - &after);
    }
    changes.retain(|_, names| !names.is_empty());
    serde_json::json!(changes).to_string()
}

async fn remove(
    State(admin): State<Admin>,
    Path(tenant): Path<String>,
    QueryParams(query): QueryParams<ForceQuery>,
) -> Answer {
    if query.force() && !admin.broker.settings().force_delete_tenant_allowed {
        let reason = "Broker doesn't allow forced deletion of tenants";
        return Err(Refusal::new(StatusCode::METHOD_NOT_ALLOWED, reason));
    }
    let found = admin.broker.find().tenant(&tenant).await;
    let found = found.override_error(Kind::NotFound, StatusCode::NOT_FOUND, "Tenant doesn't exist")?;
    if query.force() {
        let finder = admin.broker.find().within(found.guard());
        for name in admin.broker.namespaces(&tenant).await? {
            let name = NamespaceName::parse(&name).map_err(|error| Refusal::precondition(error.to_string()))?;
            match async { admin.broker.delete_namespace_with_state(&finder.namespace(&name).await?).await }.await {
                // Another request has deleted the namespace first. Its status would say that the tenant is gone.
                Err(error) if error.kind == Kind::NotFound => found.confirm().await?,
                deleted => deleted?,
            }
        }
    } else {
        admin.broker.delete_state_namespaces(&found).await?;
    }
    if admin.broker.namespaces(&tenant).await?.is_empty() {
        crate::users::delete_of_tenant(&admin, &found).await?;
    }
    let done = admin.broker.delete_tenant(&found).await;
    done.override_error(Kind::PreconditionFailed, StatusCode::CONFLICT, "The tenant still has active namespaces")?;
    reply::no_content()
}

async fn check_exists(admin: &Admin, tenant: &str) -> Result<(), Refusal> {
    admin.broker.tenant(tenant).await?.map(drop).ok_or_else(|| Refusal::not_found("Tenant does not exist"))
}

async fn limits(State(admin): State<Admin>, Path(tenant): Path<String>) -> Answer {
    check_exists(&admin, &tenant).await?;
    reply::json(admin.broker.usage_sharing().limits(&tenant).await?)
}

/// A limit that is not given stays as it is, and -1 removes one.
async fn change_limits(State(admin): State<Admin>, Path(tenant): Path<String>, body: Body) -> Answer {
    let given = body.parse::<BTreeMap<String, i64>>()?.unwrap_or_default();
    let bad = |why: String| Refusal::new(StatusCode::BAD_REQUEST, why);
    let mut changes = BTreeMap::new();
    for (name, limit) in given {
        let resource: LimitedResource = serde_json::from_value(name.as_str().into())
            .map_err(|error| bad(format!("cannot set a limit: {error}")))?;
        if limit < -1 {
            return Err(bad(format!("{name} is {limit}: give the limit, or -1 for none")));
        }
        changes.insert(resource, u64::try_from(limit).ok());
    }
    if changes.is_empty() {
        return Err(bad("give at least one limit, such as storageBytes".to_owned()));
    }
    admin.broker.usage_sharing().change_limits(&tenant, &changes).await?;
    reply::no_content()
}

async fn remove_limits(State(admin): State<Admin>, Path(tenant): Path<String>) -> Answer {
    check_exists(&admin, &tenant).await?;
    admin.broker.usage_sharing().remove_limits(&tenant).await?;
    reply::no_content()
}

async fn usage(State(admin): State<Admin>, Path(tenant): Path<String>) -> Answer {
    check_exists(&admin, &tenant).await?;
    let (mut of_limits, mut waits) =
        tokio::join!(admin.broker.usage_sharing().usage(Some(&tenant)), admin.network.buffer_waits(Some(&tenant)));
    let mut usage = serde_json::json!(of_limits.remove(&tenant).unwrap_or_default());
    usage["publishBufferBytes"] = serde_json::json!(waits.remove(&tenant).unwrap_or_default());
    reply::json(usage)
}
