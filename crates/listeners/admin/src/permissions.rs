//! Endpoints that grant, list and revoke permissions. The `authorization` crate makes its decisions from these grants.

use std::collections::BTreeMap;

use authorization::{Caller, NamespaceOperation as Do, Permission};
use axum::Extension;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use broker::BrokerErrorKind as Kind;
use broker::api::{Policies, Resource, TopicName};
use serde::{Deserialize, Serialize};

use crate::path::{PathParams, Topic};
use crate::permission_checks::{Routes, delete, get, post, require};
use crate::reply::{self, Answer, OverrideError, Refusal};
use crate::request::Body;
use crate::{Admin, path, policies};

/// The field of the namespace policies that holds the grants.
const FIELD: &str = "auth_policies";
const ACTIONS: [&str; 6] = ["produce", "consume", "functions", "sources", "sinks", "packages"];

/// The granted actions, keyed by role.
type ByRole = BTreeMap<String, Vec<String>>;

/// The `auth_policies` field of the stored namespace policies.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct AuthPolicies {
    /// Grants on the whole namespace.
    namespace_auth: ByRole,
    /// Grants on topics, keyed by the full topic name.
    destination_auth: BTreeMap<String, ByRole>,
    /// The roles that may use a subscription, keyed by subscription name.
    subscription_auth_roles: BTreeMap<String, Vec<String>>,
}

/// Routes below `/namespaces`.
pub(crate) fn namespace_routes() -> Routes {
    let base = "/{tenant}/{namespace}/permissions";
    let (reading, granting) = (Permission::Namespace(Do::GetPermission), Permission::Namespace(Do::GrantPermission));
    let revoking = Permission::Namespace(Do::RevokePermission);
    Routes::new()
        // `grantPermissionsOnTopics` and `revokePermissionsOnTopics` have their tenant in the body. Separate routes for
        // them would shadow tenants with those names.
        .route("/{tenant}", post(Permission::Open, change_on_topics))
        .route(base, get(reading, of_namespace))
        // `subscription` can also be the name of a role or of a subscription. The HTTP method decides which is meant.
        .route(
            &format!("{base}/subscription"),
            get(reading, of_subscriptions)
                .post(granting, |admin, names, body| grant(admin, with_subscription(names), body))
                .delete(revoking, |admin, names| revoke(admin, with_subscription(names))),
        )
        .route(
            &format!("{base}/subscription/{{subscription}}"),
            post(granting, grant_subscription).delete(
                revoking,
                |admin, Path((tenant, namespace, role)): ThreeNames| {
                    revoke_subscription(admin, Path((tenant, namespace, "subscription".to_owned(), role)))
                },
            ),
        )
        .route(&format!("{base}/{{role}}"), post(granting, grant).delete(revoking, revoke))
        .route(&format!("{base}/{{subscription}}/{{role}}"), delete(revoking, revoke_subscription))
}

/// Routes below `/persistent`, `/non-persistent` and `/scalable`.
pub(crate) fn topic_routes() -> Routes {
    use Permission::TenantAdmin;
    let base = "/{tenant}/{namespace}/{topic}/permissions";
    Routes::new()
        .route(base, get(TenantAdmin, of_topic))
        .route(&format!("{base}/{{role}}"), post(TenantAdmin, grant_topic).delete(TenantAdmin, revoke_topic))
}

fn read(policies: &Policies) -> Result<AuthPolicies, Refusal> {
    let Some(value) = policies.rest.get(FIELD) else { return Ok(AuthPolicies::default()) };
    serde_json::from_value(value.clone())
        .map_err(|error| Refusal::new(StatusCode::INTERNAL_SERVER_ERROR, format!("cannot read permissions: {error}")))
}

async fn change(
    admin: &Admin,
    namespace: &broker::api::NamespaceName,
    mut change: impl FnMut(&mut AuthPolicies) + Send,
) -> Result<(), Refusal> {
    let change = |policies: &mut Policies| {
        let mut auth = read(policies)?;
        change(&mut auth);
        let value = serde_json::to_value(&auth).map_err(Refusal::malformed)?;
        policies.rest.insert(FIELD.to_owned(), value);
        Ok::<(), Refusal>(())
    };
    admin.broker.update_namespace(namespace, change).await
}

fn actions(body: Body) -> Result<Vec<String>, Refusal> {
    known_actions(body.parse()?)
}

/// Validates a list of actions. Unknown actions are dropped, as in Pulsar.
fn known_actions(actions: Option<Vec<String>>) -> Result<Vec<String>, Refusal> {
    let Some(mut actions) = actions else {
        return Err(Refusal::new(StatusCode::BAD_REQUEST, "Actions should not be null"));
    };
    actions.retain(|action| ACTIONS.contains(&action.as_str()));
    Ok(in_order(actions))
}

/// Sorts the actions into Pulsar's order and removes duplicates.
fn in_order(mut actions: Vec<String>) -> Vec<String> {
    actions.sort_unstable_by_key(|action| ACTIONS.iter().position(|known| known == action));
    actions.dedup();
    actions
}

type Names = Path<(String, String)>;
type ThreeNames = Path<(String, String, String)>;
type FourNames = Path<(String, String, String, String)>;

fn with_subscription(Path((tenant, namespace)): Names) -> ThreeNames {
    Path((tenant, namespace, "subscription".to_owned()))
}

async fn of_namespace(State(admin): State<Admin>, Path((tenant, namespace)): Names) -> Answer {
    reply::json(read(&policies::of(&admin, &tenant, &namespace).await?)?.namespace_auth)
}

async fn grant(State(admin): State<Admin>, Path((tenant, namespace, role)): ThreeNames, body: Body) -> Answer {
    let actions = actions(body)?;
    let name = path::namespace(&tenant, &namespace)?;
    crate::check_grantee(&admin, &role, &tenant)?;
    let done = change(&admin, &name, |auth| drop(auth.namespace_auth.insert(role.clone(), actions.clone()))).await;
    done.override_error(Kind::NotFound, StatusCode::NOT_FOUND, "Topic's namespace does not exist")?;
    reply::no_content()
}

async fn revoke(State(admin): State<Admin>, Path((tenant, namespace, role)): ThreeNames) -> Answer {
    let name = path::namespace(&tenant, &namespace)?;
    let done = change(&admin, &name, |auth| drop(auth.namespace_auth.remove(&role))).await;
    done.override_error(Kind::NotFound, StatusCode::NOT_FOUND, "Namespace does not exist")?;
    reply::no_content()
}

async fn of_subscriptions(State(admin): State<Admin>, Path((tenant, namespace)): Names) -> Answer {
    reply::json(read(&policies::of(&admin, &tenant, &namespace).await?)?.subscription_auth_roles)
}

async fn grant_subscription(
    State(admin): State<Admin>,
    Path((tenant, namespace, subscription)): ThreeNames,
    body: Body,
) -> Answer {
    let roles = body.parse::<Vec<String>>()?.unwrap_or_default();
    let name = path::namespace(&tenant, &namespace)?;
    roles.iter().try_for_each(|role| crate::check_grantee(&admin, role, &tenant))?;
    let change = change(&admin, &name, |auth| {
        auth.subscription_auth_roles.insert(subscription.clone(), roles.clone());
    });
    change.await.override_error(Kind::NotFound, StatusCode::NOT_FOUND, "Namespace does not exist")?;
    reply::no_content()
}

async fn revoke_subscription(
    State(admin): State<Admin>,
    Path((tenant, namespace, subscription, role)): FourNames,
) -> Answer {
    let name = path::namespace(&tenant, &namespace)?;
    let change = change(&admin, &name, |auth| {
        if let Some(roles) = auth.subscription_auth_roles.get_mut(&subscription) {
            roles.retain(|present| *present != role);
            if roles.is_empty() {
                auth.subscription_auth_roles.remove(&subscription);
            }
        }
    });
    change.await.override_error(Kind::NotFound, StatusCode::NOT_FOUND, "Namespace does not exist")?;
    reply::no_content()
}

/// Responds with the effective grants of a topic: its own and those of its namespace.
async fn of_topic(State(admin): State<Admin>, Topic(topic): Topic) -> Answer {
    check_exists(&admin, &topic).await?;
    let policies = admin.broker.namespace(&topic.namespace()).await?.unwrap_or_default();
    let auth = read(&policies)?;
    let mut all = auth.namespace_auth;
    // A partition also has the grants of its partitioned topic.
    for name in [topic.partitioned_topic(), topic.clone()].into_iter().chain(topic.scalable_topic()) {
        for (role, actions) in auth.destination_auth.get(name.as_str()).into_iter().flatten() {
            let known: &mut Vec<String> = all.entry(role.clone()).or_default();
            let both = std::mem::take(known).into_iter().chain(actions.iter().cloned()).collect();
            *known = in_order(both);
        }
    }
    reply::json(all)
}

#[derive(Deserialize)]
struct Role {
    role: String,
}

async fn grant_topic(
    State(admin): State<Admin>,
    Topic(topic): Topic,
    Path(Role { role }): Path<Role>,
    body: Body,
) -> Answer {
    let actions = actions(body)?;
    check_exists(&admin, &topic).await?;
    crate::check_grantee(&admin, &role, topic.namespace().tenant())?;
    change(&admin, &topic.namespace(), |auth| {
        auth.destination_auth.entry(topic.to_string()).or_default().insert(role.clone(), actions.clone());
    })
    .await?;
    reply::no_content()
}

async fn revoke_topic(State(admin): State<Admin>, Topic(topic): Topic, Path(Role { role }): Path<Role>) -> Answer {
    check_revocable(&admin, &topic).await?;
    change(&admin, &topic.namespace(), |auth| auth.revoke(&topic, &role)).await?;
    reply::no_content()
}

async fn check_exists(admin: &Admin, topic: &TopicName) -> Result<(), Refusal> {
    if admin.settings().grants_on_missing_topics {
        Ok(())
    } else if topic.local_name().starts_with("__amqp_exchange__") && !admin.broker.topic_exists(topic).await? {
        Err(Refusal::not_found("an exchange is not a topic: use `hulse admin rights grant` with --exchange"))
    } else {
        crate::unsupported::check_exists(admin, topic).await
    }
}

/// Checks that the topic exists or still has grants. A grant that has outlived its topic can also be revoked.
async fn check_revocable(admin: &Admin, topic: &TopicName) -> Result<(), Refusal> {
    let policies = admin.broker.namespace(&topic.namespace()).await?.unwrap_or_default();
    if !read(&policies)?.destination_auth.contains_key(topic.as_str()) {
        check_exists(admin, topic).await?;
    }
    Ok(())
}

impl AuthPolicies {
    fn revoke(&mut self, topic: &TopicName, role: &str) {
        // A grant under either name of a scalable topic holds for both.
        let both = topic.scalable_topic().filter(|_| !topic.is_partition() && !topic.is_segment());
        for topic in both.map_or_else(|| vec![topic.clone()], |scalable| vec![scalable, topic.partitioned_topic()]) {
            let Some(roles) = self.destination_auth.get_mut(topic.as_str()) else { continue };
            roles.remove(role);
            if roles.is_empty() {
                self.destination_auth.remove(topic.as_str());
            }
        }
    }
}

/// One grant or revocation in the body of [`change_on_topics`].
#[derive(Deserialize)]
struct TopicGrant {
    topic: String,
    role: String,
    actions: Option<Vec<String>>,
}

/// Handles `grantPermissionsOnTopics` and `revokePermissionsOnTopics`. All topics must be in one namespace, the caller
/// must be an admin of its tenant, and the change is atomic.
async fn change_on_topics(
    State(admin): State<Admin>,
    path_params: PathParams,
    caller: Option<Extension<Caller>>,
    body: Body,
) -> Answer {
    let is_granting = match path_params.param("tenant") {
        Some("grantPermissionsOnTopics") => true,
        Some("revokePermissionsOnTopics") => false,
        _ => return Ok(reply::wrong_method().await),
    };
    let mut all = Vec::new();
    for TopicGrant { topic, role, actions } in body.parse::<Vec<TopicGrant>>()?.unwrap_or_default() {
        let topic = TopicName::parse(&topic).map_err(|error| Refusal::precondition(error.to_string()))?;
        all.push((topic, role, is_granting.then(|| known_actions(actions)).transpose()?));
    }
    let namespace = all.first().map(|(topic, ..)| topic.namespace());
    let Some(namespace) = namespace.filter(|first| all.iter().all(|(topic, ..)| topic.namespace() == *first)) else {
        return Err(Refusal::new(StatusCode::BAD_REQUEST, "expected one or more topics, all in the same namespace"));
    };
    let caller = caller.map(|Extension(caller)| caller).unwrap_or_default();
    require(&admin, &caller, Permission::TenantAdmin, Resource::Tenant(namespace.tenant())).await?;
    for (topic, role, _) in &all {
        if is_granting {
            check_exists(&admin, topic).await?;
            crate::check_grantee(&admin, role, namespace.tenant())?;
        } else {
            check_revocable(&admin, topic).await?;
        }
    }
    change(&admin, &namespace, |auth| {
        for (topic, role, actions) in &all {
            match actions {
                Some(actions) => {
                    auth.destination_auth.entry(topic.to_string()).or_default().insert(role.clone(), actions.clone());
                }
                None => auth.revoke(topic, role),
            }
        }
    })
    .await?;
    reply::no_content()
}
