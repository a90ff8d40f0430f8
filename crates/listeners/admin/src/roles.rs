//! `/admin/v2/roles` and `/admin/v2/whoami`: the home namespaces of roles. Pulsar does not have these endpoints.
//!
//! A role belongs to the tenant of its home, or to that of its stored user. Nothing tells whose any other role is, so a
//! superuser gives it its first home.

use std::collections::BTreeMap;

use authorization::{Caller, Denied, Permission, TenantOperation};
use axum::Extension;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use broker::api::{AuthorizationError, HomeGiver, NamespaceName, Resource};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::Admin;
use crate::permission_checks::{Routes, get};
use crate::reply::{self, Answer, Refusal};
use crate::request::Body;

#[derive(Serialize, Deserialize)]
struct Home {
    namespace: String,
}

pub(crate) fn routes() -> Routes {
    use Permission::Open;
    Routes::new()
        .route("/admin/v2/whoami", get(Open, describe_caller))
        .route("/admin/v2/roles/{role}/home", get(Open, read).put(Open, write).delete(Open, remove))
        .route("/admin/v2/tenants/{tenant}/homes", get(Permission::Tenant(TenantOperation::GetTenant), list))
}

/// The home is the one that the listeners apply to the caller's connections.
async fn describe_caller(State(admin): State<Admin>, Extension(caller): Extension<Caller>) -> Answer {
    admin.broker.roles().until_home_is_known(caller.original_roles().or(caller.roles())).await;
    let home = admin.broker.roles().home_of(&caller).map(|home| home.to_string());
    reply::json(json!({ "role": caller.original_principal().or(caller.role()), "home": home }))
}

async fn list(State(admin): State<Admin>, Path(tenant): Path<String>) -> Answer {
    admin.broker.tenant(&tenant).await?.ok_or_else(|| Refusal::not_found("Tenant does not exist"))?;
    let homes = admin.broker.roles().homes_in(&tenant);
    reply::json(BTreeMap::from_iter(homes.into_iter().map(|(role, home)| (role, home.to_string()))))
}

async fn read(State(admin): State<Admin>, Extension(caller): Extension<Caller>, Path(role): Path<String>) -> Answer {
    let home = admin.broker.roles().home(&role).await?;
    if caller.original_principal().or(caller.role()) != Some(role.as_str()) {
        require(&admin, &caller, Permission::Tenant(TenantOperation::GetTenant), home.as_ref()).await?;
    }
    let home = home.ok_or_else(|| Refusal::not_found("the role has no home"))?;
    reply::json(Home { namespace: home.to_string() })
}

async fn write(
    State(admin): State<Admin>,
    Extension(caller): Extension<Caller>,
    Path(role): Path<String>,
    body: Body,
) -> Answer {
    let Home { namespace } = body.required("the namespace")?;
    let namespace = NamespaceName::parse(&namespace).map_err(|error| Refusal::precondition(error.to_string()))?;
    let is_own = tenant_of(&admin, &role).await?.as_deref() == Some(namespace.tenant());
    require(&admin, &caller, Permission::TenantAdmin, is_own.then_some(&namespace)).await?;
    let is_superuser = admin.broker.session(caller).is_superuser().await;
    let giver = if is_superuser { HomeGiver::Superuser } else { HomeGiver::TenantAdmin };
    admin.broker.roles().set_home(&role, &namespace, giver).await?;
    reply::no_content()
}

async fn remove(State(admin): State<Admin>, Extension(caller): Extension<Caller>, Path(role): Path<String>) -> Answer {
    let home = admin.broker.roles().home(&role).await?;
    require(&admin, &caller, Permission::TenantAdmin, home.as_ref()).await?;
    admin.broker.roles().remove_home(&role).await?;
    reply::no_content()
}

async fn tenant_of(admin: &Admin, role: &str) -> Result<Option<String>, Refusal> {
    if let Some(home) = admin.broker.roles().home(role).await? {
        return Ok(Some(home.tenant().to_owned()));
    }
    let Some(users) = &admin.settings().users else { return Ok(None) };
    Ok(users.user(role).await?.and_then(|user| user.tenant))
}

/// Checks a permission on the tenant of a home, or on all tenants if there is none. The refusal does not reveal which.
async fn require(
    admin: &Admin,
    caller: &Caller,
    permission: Permission,
    home: Option<&NamespaceName>,
) -> Result<(), Refusal> {
    let resource = home.map_or(Resource::Cluster, |home| Resource::Tenant(home.tenant()));
    match admin.broker.authorize(caller, permission, resource).await {
        Ok(()) => Ok(()),
        Err(AuthorizationError::Undecided(error)) => Err(error.into()),
        Err(AuthorizationError::Denied(_)) => {
            let denied = Denied::NoPermission { role: caller.role().unwrap_or_default().to_owned() };
            admin.broker.log_denial(caller, permission, resource, &denied);
            let why = "a tenant's admin manages only the homes of its users and those in its tenant: ask a superuser";
            Err(Refusal::new(StatusCode::FORBIDDEN, why))
        }
    }
}
