//! Resource groups, and the assignment of namespaces to them.

use authorization::{Access, Permission, PolicyName};
use axum::extract::{Path, State};
use axum::http::StatusCode;
use broker::BrokerErrorKind as Kind;
use broker::api::{Policies, ResourceGroup};
use serde_json::json;

use crate::permission_checks::{Routes, get, post};
use crate::reply::{self, Answer, OverrideError, Refusal};
use crate::request::Body;
use crate::{Admin, path, policies};

const NO_GROUP: &str = "ResourceGroup does not exist";
/// The field of the namespace policies that names the namespace's resource group.
const GROUP_FIELD: &str = "resource_group_name";

pub(crate) fn routes() -> Routes {
    use Permission::{Monitor, SuperUser};
    Routes::new()
        .route("/", get(Monitor, list))
        .route("/{group}", get(Monitor, read).put(SuperUser, write).delete(SuperUser, remove))
}

/// Routes below `/namespaces`.
pub(crate) fn namespace_routes() -> Routes {
    let change = Permission::NamespacePolicy(PolicyName::ResourceGroup, Access::Write);
    let reading = Permission::NamespacePolicy(PolicyName::ResourceGroup, Access::Read);
    Routes::new()
        .route("/{tenant}/{namespace}/resourcegroup", get(reading, group_of).delete(change, leave))
        .route("/{tenant}/{namespace}/resourcegroup/{group}", post(change, join))
}

async fn list(State(admin): State<Admin>) -> Answer {
    reply::json(admin.broker.resource_groups().await?)
}

async fn read(State(admin): State<Admin>, Path(group): Path<String>) -> Answer {
    match admin.broker.resource_group(&group).await? {
        Some(group) => reply::json(group),
        None => Err(Refusal::not_found(NO_GROUP)),
    }
}

async fn write(State(admin): State<Admin>, Path(group): Path<String>, body: Body) -> Answer {
    let Some(given) = body.parse::<ResourceGroup>()? else {
        return Err(Refusal::new(StatusCode::BAD_REQUEST, "The request entity cannot be empty."));
    };
    admin.broker.set_resource_group(&group, given).await?;
    reply::no_content()
}

async fn remove(State(admin): State<Admin>, Path(group): Path<String>) -> Answer {
    let deleted = admin.broker.delete_resource_group(&group).await;
    let deleted = deleted.override_error(Kind::NotFound, StatusCode::NOT_FOUND, NO_GROUP);
    deleted.override_error(Kind::PreconditionFailed, StatusCode::PRECONDITION_FAILED, "ResourceGroup is in use")?;
    reply::no_content()
}

async fn group_of(State(admin): State<Admin>, Path((tenant, namespace)): Path<(String, String)>) -> Answer {
    match policies::of(&admin, &tenant, &namespace).await?.rest.get(GROUP_FIELD).filter(|group| !group.is_null()) {
        Some(group) => reply::json(group),
        None => reply::empty_ok(),
    }
}

async fn join(State(admin): State<Admin>, Path((tenant, namespace, group)): Path<(String, String, String)>) -> Answer {
    if admin.broker.resource_group(&group).await?.is_none() {
        return Err(Refusal::precondition(NO_GROUP));
    }
    change(&admin, &tenant, &namespace, Some(&group)).await
}

async fn leave(State(admin): State<Admin>, Path((tenant, namespace)): Path<(String, String)>) -> Answer {
    change(&admin, &tenant, &namespace, None).await
}

async fn change(admin: &Admin, tenant: &str, namespace: &str, group: Option<&str>) -> Answer {
    let change = |policies: &mut Policies| {
        match group {
            Some(group) => _ = policies.rest.insert(GROUP_FIELD.to_owned(), json!(group)),
            None => _ = policies.rest.remove(GROUP_FIELD),
        }
        Ok::<(), Refusal>(())
    };
    let changed = admin.broker.update_namespace(&path::namespace(tenant, namespace)?, change).await;
    changed.override_error(Kind::NotFound, StatusCode::NOT_FOUND, "Namespace does not exist")?;
    reply::no_content()
}
