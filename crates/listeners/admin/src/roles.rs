//! `/admin/v2/roles` and `/admin/v2/whoami`: the home namespaces of roles, and who the caller is. Pulsar does not have
//! these endpoints.
//!
//! A role belongs to the tenant of its stored user, or else to that of its home. Nothing tells whose any other role is, so
//! a superuser gives it its first home.

use std::collections::BTreeMap;

use authorization::{Caller, Denied, Permission, TenantOperation};
use axum::Extension;
use axum::extract::{Path, Query, State};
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

#[derive(Deserialize)]
struct Detail {
    /// With `false`, the answer has only the role and the home, which need no look at all namespaces.
    rights: Option<bool>,
}

pub(crate) fn routes() -> Routes {
    use Permission::Open;
    Routes::new()
        .route("/admin/v2/whoami", get(Open, describe_caller))
        .route("/admin/v2/roles/{role}/home", get(Open, read).put(Open, write).delete(Open, remove))
        .route("/admin/v2/tenants/{tenant}/homes", get(Permission::Tenant(TenantOperation::GetTenant), list))
}

/// The home is the one that the listeners apply to the caller's connections.
async fn describe_caller(
    State(admin): State<Admin>,
    Extension(caller): Extension<Caller>,
    Query(detail): Query<Detail>,
) -> Answer {
    let roles = admin.broker.roles();
    roles.until_home_is_known(caller.original_roles().or(caller.roles())).await;
    let role = caller.original_principal().or(caller.role());
    let mut answer = json!({ "role": role, "home": roles.home_of(&caller).map(|home| home.to_string()) });
    if detail.rights == Some(false) {
        return reply::json(answer);
    }
    let user = admin.settings().users.as_ref().zip(role).and_then(|(users, role)| users.known(role));
    answer["user"] = json!(user.map(|user| json!({ "tenant": user.tenant })));
    answer["roles"] = caller.principals().last().into_iter().flatten().map(|principal| principal.role).collect();
    for (field, permission) in [("superuser", Permission::SuperUser), ("monitor", Permission::Monitor)] {
        answer[field] = match admin.broker.authorize(&caller, permission, Resource::Cluster).await {
            Err(AuthorizationError::Undecided(error)) => return Err(error.into()),
            decided => decided.is_ok().into(),
        };
    }
    let given = roles.rights_of(&caller).await?;
    answer["tenants"] = given.tenants.into();
    answer["rights"] = json!({});
    for (namespace, rights) in given.namespaces {
        answer["rights"][namespace] = json!({
            "actions": rights.actions,
            "topics": rights.topics,
            "subscriptions": rights.subscriptions,
            "acls": Vec::from_iter(rights.acls.iter().map(crate::rights::describe)),
        });
    }
    reply::json(answer)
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
    if let Some(users) = &admin.settings().users
        && let Some(tenant) = users.user(role).await?.and_then(|user| user.tenant)
    {
        return Ok(Some(tenant));
    }
    Ok(admin.broker.roles().home(role).await?.map(|home| home.tenant().to_owned()))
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
