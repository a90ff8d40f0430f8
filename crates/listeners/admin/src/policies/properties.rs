//! Namespace properties. They are set and removed individually, so they do not fit the policy table.

use std::collections::BTreeMap;

use authorization::Permission;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use broker::BrokerErrorKind as Kind;
use broker::api::{HOLDING_PROPERTY, Policies};
use serde_json::{Map, Value};

use super::{Names, of};
use crate::permission_checks::{Routes, get, put};
use crate::reply::{self, Answer, OverrideError, Refusal};
use crate::request::Body;
use crate::{Admin, path};

pub(super) fn routes() -> Routes {
    use Permission::TenantAdmin;
    Routes::new()
        .route(
            "/{tenant}/{namespace}/properties",
            get(TenantAdmin, all).put(TenantAdmin, add).delete(TenantAdmin, clear),
        )
        .route("/{tenant}/{namespace}/property/{key}", get(TenantAdmin, property).delete(TenantAdmin, remove_property))
        .route("/{tenant}/{namespace}/property/{key}/{value}", put(TenantAdmin, set_property))
}

async fn all(State(admin): State<Admin>, Path((tenant, namespace)): Names) -> Answer {
    let found = of(&admin, &tenant, &namespace).await?.rest.remove("properties");
    reply::json(found.filter(Value::is_object).unwrap_or_else(|| Map::new().into()))
}

/// Adds or overwrites the given properties and keeps the others.
async fn add(State(admin): State<Admin>, Path((tenant, namespace)): Names, body: Body) -> Answer {
    let given = body.parse::<BTreeMap<String, String>>()?.unwrap_or_default();
    let given: Map<String, Value> = given.into_iter().map(|(key, value)| (key, value.into())).collect();
    change(&admin, &tenant, &namespace, |properties| properties.extend(given.clone())).await?;
    reply::no_content()
}

async fn clear(State(admin): State<Admin>, Path((tenant, namespace)): Names) -> Answer {
    // A tenant that clears its own properties does not mean to accept a restore.
    change(&admin, &tenant, &namespace, |properties| properties.retain(|key, _| key == HOLDING_PROPERTY)).await?;
    reply::no_content()
}

fn text(value: Option<&Value>) -> Answer {
    match value {
        Some(Value::String(text)) => reply::bare_string(text),
        _ => reply::empty_ok(),
    }
}

async fn property(
    State(admin): State<Admin>,
    Path((tenant, namespace, key)): Path<(String, String, String)>,
) -> Answer {
    let policies = of(&admin, &tenant, &namespace).await?;
    text(policies.rest.get("properties").and_then(|properties| properties.get(&key)))
}

/// Applies `change` to the properties of a namespace and returns its result.
async fn change<T: Default + Send>(
    admin: &Admin,
    tenant: &str,
    namespace: &str,
    mut change: impl FnMut(&mut Map<String, Value>) -> T + Send,
) -> Result<T, Refusal> {
    let mut answer = T::default();
    let update = |policies: &mut Policies| {
        let properties = policies.rest.entry("properties").or_insert_with(|| Value::Object(Map::new()));
        if let Value::Object(properties) = properties {
            answer = change(properties);
        }
        Ok::<(), Refusal>(())
    };
    let done = admin.broker.update_namespace(&path::namespace(tenant, namespace)?, update).await;
    done.override_error(Kind::NotFound, StatusCode::NOT_FOUND, "Namespace does not exist")?;
    Ok(answer)
}

async fn set_property(
    State(admin): State<Admin>,
    Path((tenant, namespace, key, value)): Path<(String, String, String, String)>,
) -> Answer {
    let set = |properties: &mut Map<String, Value>| properties.insert(key.clone(), Value::String(value.clone()));
    change(&admin, &tenant, &namespace, set).await?;
    reply::no_content()
}

/// Removes a property and responds with its previous value.
async fn remove_property(
    State(admin): State<Admin>,
    Path((tenant, namespace, key)): Path<(String, String, String)>,
) -> Answer {
    text(change(&admin, &tenant, &namespace, |properties| properties.remove(&key)).await?.as_ref())
}

/// Lets the restored policies of a namespace apply to its new topics.
pub(crate) async fn accept_restore(admin: &Admin, tenant: &str, namespace: &str) -> Result<(), Refusal> {
    change(admin, tenant, namespace, |properties| drop(properties.remove(HOLDING_PROPERTY))).await
}
