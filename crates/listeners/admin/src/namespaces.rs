//! `/admin/v2/namespaces`: creating, listing and deleting namespaces, and operations on all of their topics. Namespace
//! policies are in `policies`.

use authorization::{
    Access, Caller, NamespaceOperation as Do, Permission, PolicyName, TenantOperation, TopicOperation,
};
use axum::Extension;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use broker::BrokerErrorKind as Kind;
use broker::api::{
    AuthorizationError, FoundSubscription, HOLDING_CURSOR, Resource, TopicName, TopicsMode, holds_broker_state,
};
use pulsar_proto::topic_name::decode_form;
use serde::Deserialize;
use serde_json::{Map, json};

use crate::permission_checks::{Routes, delete, get, post, put, require};
use crate::reply::{self, Answer, OverrideError, Refusal};
use crate::request::{Body, ForceQuery, QueryParams, flag};
use crate::{Admin, path, permissions, placement, policies, resource_groups};

/// The cluster name in replicated V1 namespaces.
pub(crate) const GLOBAL: &str = "global";

pub(crate) fn routes() -> Routes {
    let (unsubscribing, clearing) = (Permission::Namespace(Do::Unsubscribe), Permission::Namespace(Do::ClearBacklog));
    Routes::new()
        .merge(policies::routes())
        .merge(placement::namespace_routes())
        .merge(crate::migration::namespace_routes())
        .merge(crate::tiered_storage::namespace_routes())
        .merge(resource_groups::namespace_routes())
        .merge(permissions::namespace_routes())
        .route("/{tenant}", get(Permission::Tenant(TenantOperation::ListNamespaces), list))
        .route(
            "/{tenant}/{namespace}",
            get(Permission::NamespacePolicy(PolicyName::All, Access::Read), read)
                .put(Permission::Tenant(TenantOperation::CreateNamespace), create)
                .delete(Permission::Tenant(TenantOperation::DeleteNamespace), remove),
        )
        .route("/{tenant}/{namespace}/topics", get(Permission::Namespace(Do::GetTopics), topics))
        .route("/{tenant}/{namespace}/bundles", get(Permission::Namespace(Do::GetBundle), bundles))
        .route("/{tenant}/{namespace}/unload", put(Permission::SuperUser, unload))
        .route(
            "/{tenant}/{namespace}/{bundle}",
            delete(Permission::Namespace(Do::DeleteBundle), remove_bundle)
                .get(Permission::Open, placement::anti_affinity_namespaces),
        )
        .route(
            "/{tenant}/{namespace}/{bundle}/topicHashPositions",
            get(Permission::NamespacePolicy(PolicyName::Persistence, Access::Read), hash_positions),
        )
        .route("/{tenant}/{namespace}/{bundle}/unload", put(Permission::SuperUser, unload_bundle))
        .route("/{tenant}/{namespace}/clearBacklog", post(clearing, clear_backlog))
        .route("/{tenant}/{namespace}/clearBacklog/{subscription}", post(clearing, clear_backlog))
        .route("/{tenant}/{namespace}/unsubscribe/{subscription}", post(unsubscribing, unsubscribe))
        .route("/{tenant}/{namespace}/{bundle}/clearBacklog", post(clearing, clear_backlog))
        .route("/{tenant}/{namespace}/{bundle}/clearBacklog/{subscription}", post(clearing, clear_backlog))
        .route("/{tenant}/{namespace}/{bundle}/clearSubscriptionBacklog/{subscription}", post(clearing, clear_backlog))
        .route("/{tenant}/{namespace}/{bundle}/unsubscribe/{subscription}", post(unsubscribing, unsubscribe))
}

/// Routes that exist only in the V1 admin API.
pub(crate) fn v1_routes() -> Routes {
    Routes::new()
        .route("/{tenant}/{cluster}", get(Permission::Tenant(TenantOperation::ListNamespaces), list_in_cluster))
}

async fn list(State(admin): State<Admin>, Path(tenant): Path<String>) -> Answer {
    let names = admin.broker.namespaces(&tenant).await;
    reply::json(names.override_error(Kind::NotFound, StatusCode::NOT_FOUND, "Tenant not found")?)
}

/// Lists a tenant's V1 namespaces in one cluster.
pub(crate) async fn list_in_cluster(State(admin): State<Admin>, Path((tenant, cluster)): Names) -> Answer {
    if admin.broker.cluster(&cluster).await?.is_none() {
        return Err(Refusal::not_found("Cluster does not exist"));
    }
    let mut names = match admin.broker.namespaces(&tenant).await {
        Err(error) if error.kind == Kind::NotFound => Vec::new(),
        names => names?,
    };
    let start = format!("{tenant}/{cluster}/");
    names.retain(|name| name.starts_with(&start));
    reply::json(names)
}

/// The first two parameters of a path: the tenant, and the namespace or cluster.
type Names = Path<(String, String)>;

async fn read(
    State(admin): State<Admin>,
    Extension(caller): Extension<Caller>,
    Path((tenant, namespace)): Names,
) -> Answer {
    let mut all = policies::with_defaults(&policies::of(&admin, &tenant, &namespace).await?)?;
    // Properties may be secrets, so their own routes are closed to read-only roles too.
    match admin.broker.authorize(&caller, Permission::TenantAdmin, Resource::Tenant(&tenant)).await {
        Ok(()) => {}
        Err(AuthorizationError::Denied(_)) => all["properties"] = json!({}),
        Err(AuthorizationError::Undecided(error)) => return Err(error.into()),
    }
    all["migrated"] = admin.broker.local_policies(&path::namespace(&tenant, &namespace)?).await?.migrated.into();
    reply::json(all)
}

async fn create(State(admin): State<Admin>, Path((tenant, namespace)): Names, body: Body) -> Answer {
    let name = path::namespace(&tenant, &namespace)?;
    let policies = match name.cluster() {
        Some(_) => policies::from_request(body.or_bundles())?,
        None => policies::from_request(body)?,
    };
    let Some(info) = admin.broker.tenant(&tenant).await? else {
        return Err(Refusal::not_found("Tenant does not exist"));
    };
    // A namespace may use only the clusters that its tenant is allowed.
    let own = name.cluster().filter(|cluster| *cluster != GLOBAL);
    let replicated = policies.iter().flat_map(|policies| &policies.replication_clusters).map(String::as_str);
    let is_allowed = |cluster: &str| info.allowed_clusters.iter().any(|allowed| allowed == cluster);
    if let Some(foreign) = own.into_iter().chain(replicated).find(|cluster| !is_allowed(cluster)) {
        let reason = format!("Cluster [{foreign}] is not in the list of allowed clusters list for tenant [{tenant}]");
        return Err(Refusal::new(StatusCode::FORBIDDEN, reason));
    }
    if let Some(policies) = &policies {
        policies::check(policies)?;
        policies::clusters::check_new(&admin, &tenant, policies).await?;
        policies::values::check_bookies(&admin, None, policies.persistence.as_ref())?;
        if let Some(offload) =
            policies.rest.get("offload_policies").filter(|offload| **offload != serde_json::json!({}))
        {
            policies::offload::check_for_namespace(&admin, Some(offload)).await?;
        }
        policies::values::check_auto_created_partitions(&admin, None, policies.auto_topic_creation_override.as_ref())?;
    }
    let too_many = format!("Exceed the maximum number of namespace in tenant :{tenant}");
    let created = admin.broker.create_namespace(&name, policies).await.map_err(|error| match error.kind {
        Kind::InvalidArgument => Refusal::new(StatusCode::BAD_REQUEST, error.message),
        _ => error.into(),
    });
    created.override_error(Kind::AlreadyExists, StatusCode::CONFLICT, "Namespace already exists").override_error(
        Kind::TooManyRequests,
        StatusCode::PRECONDITION_FAILED,
        too_many,
    )?;
    reply::no_content()
}

async fn remove(
    State(admin): State<Admin>,
    Path((tenant, namespace)): Names,
    QueryParams(query): QueryParams<ForceQuery>,
) -> Answer {
    if query.force() && !admin.broker.settings().force_delete_namespace_allowed {
        let reason = "Broker doesn't allow forced deletion of namespaces";
        return Err(Refusal::new(StatusCode::METHOD_NOT_ALLOWED, reason));
    }
    let name = path::namespace(&tenant, &namespace)?;
    let missing = || Refusal::not_found(format!("Namespace {name} does not exist."));
    let found = admin.broker.find().namespace(&name).await.map_err(|error| match error.kind {
        Kind::NotFound => missing(),
        _ => error.into(),
    })?;
    if admin.broker.namespace(&name).await?.ok_or_else(missing)?.replication_clusters.len() > 1 {
        return Err(Refusal::precondition(format!(
            "Cannot delete the global namespace {name}. There are still more than one replication clusters configured."
        )));
    }
    if query.force() {
        admin.broker.delete_namespace_with_topics(&found).await?;
        return reply::no_content();
    }
    let done = admin.broker.delete_namespace(&found).await;
    done.override_error(Kind::PreconditionFailed, StatusCode::CONFLICT, "Cannot delete non empty namespace")?;
    reply::no_content()
}

fn parse(topic: &str) -> Result<TopicName, Refusal> {
    TopicName::parse(topic).map_err(|error| Refusal::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))
}

/// The `mode` query parameter: which domains of topics to list.
#[derive(Deserialize, Clone, Copy, Default)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
enum Mode {
    #[default]
    Persistent,
    NonPersistent,
    All,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct TopicsQuery {
    #[serde(default)]
    mode: Option<Mode>,
    #[serde(default, deserialize_with = "flag")]
    include_system_topic: Option<bool>,
}

async fn topics(
    State(admin): State<Admin>,
    Path((tenant, namespace)): Names,
    QueryParams(query): QueryParams<TopicsQuery>,
) -> Answer {
    // Admin clients that give a mode also say whether they want system topics.
    let is_for_pattern = query.mode.is_some() && query.include_system_topic.is_none();
    let mode = match query.mode.unwrap_or_default() {
        Mode::Persistent => TopicsMode::Persistent,
        Mode::NonPersistent => TopicsMode::NonPersistent,
        Mode::All => TopicsMode::All,
    };
    let name = path::namespace(&tenant, &namespace)?;
    if is_for_pattern && admin.broker.namespace(&name).await?.is_some() {
        return reply::json(admin.broker.matching_topics(&name, mode, None).await?);
    }
    let topics = admin.broker.topics(&name, mode, query.include_system_topic.unwrap_or(false)).await;
    reply::json(topics.override_error(Kind::NotFound, StatusCode::NOT_FOUND, "Namespace does not exist")?)
}

async fn bundles(State(admin): State<Admin>, Path((tenant, namespace)): Names) -> Answer {
    reply::json(policies::of(&admin, &tenant, &namespace).await?.bundles)
}

async fn unload(State(admin): State<Admin>, Path((tenant, namespace)): Names) -> Answer {
    let name = path::namespace(&tenant, &namespace)?;
    let unloaded = admin.broker.bundle_moves().unload_namespace(&name).await;
    unloaded.override_error(Kind::NotFound, StatusCode::NOT_FOUND, "Namespace not found")?;
    reply::no_content()
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct UnloadQuery {
    #[serde(default)]
    destination_broker: String,
}

async fn unload_bundle(
    State(admin): State<Admin>,
    Path((tenant, namespace, bundle)): Path<(String, String, String)>,
    QueryParams(query): QueryParams<UnloadQuery>,
) -> Answer {
    let name = path::namespace(&tenant, &namespace)?;
    match query.destination_broker.trim().trim_start_matches("http://").trim_start_matches("https://") {
        "" => admin.broker.bundle_moves().unload_bundle(&name, &bundle).await?,
        broker => admin.broker.rebalancer().unload_to(&name, &bundle, broker).await?,
    }
    reply::no_content()
}

/// Deletes a bundle. Other brokers call this when they delete the namespace.
async fn remove_bundle(
    State(admin): State<Admin>,
    Path((tenant, namespace, bundle)): Path<(String, String, String)>,
    QueryParams(query): QueryParams<ForceQuery>,
) -> Answer {
    let done = admin.broker.delete_bundle(&path::namespace(&tenant, &namespace)?, &bundle, query.force()).await;
    done.override_error(Kind::PreconditionFailed, StatusCode::CONFLICT, "Cannot delete non empty bundle")?;
    reply::no_content()
}

/// Selects the topics of a namespace or of one of its bundles, and optionally one subscription on them.
#[derive(Deserialize)]
struct TopicSelection {
    tenant: String,
    namespace: String,
    bundle: Option<String>,
    subscription: Option<String>,
}

impl TopicSelection {
    /// Finds all selected subscriptions before the first one is changed.
    async fn find_subscriptions(
        &self,
        admin: &Admin,
        caller: &Caller,
        operation: TopicOperation,
    ) -> Result<Vec<FoundSubscription>, Refusal> {
        let mut found = Vec::new();
        for (topic, name) in self.subscriptions(admin, caller, operation).await? {
            found.push(admin.broker.find().subscription(&topic, &name).await?);
        }
        Ok(found)
    }

    /// The selected persistent topics. As in Pulsar, a missing namespace gives an empty list unless a bundle is named.
    async fn topics(&self, admin: &Admin) -> Result<Vec<TopicName>, Refusal> {
        let name = path::namespace(&self.tenant, &self.namespace)?;
        if self.bundle.is_some() && admin.broker.namespace(&name).await?.is_none() {
            return Err(Refusal::not_found("Namespace does not exist"));
        }
        let all = match admin.broker.topics(&name, TopicsMode::Persistent, false).await {
            Err(error) if error.kind == Kind::NotFound => Vec::new(),
            all => all?,
        };
        let (mut topics, segments) = (Vec::new(), admin.broker.scalable().segments_in(&name).await?);
        let all = [all, segments.iter().map(TopicName::to_string).collect()].concat();
        for topic in all.iter().map(|topic| parse(topic)) {
            let topic = topic?;
            let bundle = match &self.bundle {
                Some(_) => Some(admin.broker.bundle_of(&topic).await?),
                None => None,
            };
            if bundle == self.bundle {
                topics.push(topic);
            }
        }
        Ok(topics)
    }

    /// The selected subscriptions, except those that hold the brokers' state. Fails unless the caller is authorized for
    /// `operation` on all of them, because some may be restricted to other roles.
    async fn subscriptions(
        &self,
        admin: &Admin,
        caller: &Caller,
        operation: TopicOperation,
    ) -> Result<Vec<(TopicName, String)>, Refusal> {
        self.check_bundle(admin).await?;
        let mut all = Vec::new();
        let mut topics = self.topics(admin).await?;
        topics.retain(|topic| !holds_broker_state(topic, admin.broker.config()));
        for topic in topics {
            let names = match &self.subscription {
                Some(one) => vec![one.clone()],
                None => admin.broker.subscriptions(&topic).await?,
            };
            for name in names {
                require(admin, caller, Permission::Topic(operation), Resource::Subscription(&topic, &name)).await?;
                all.push((topic.clone(), name));
            }
        }
        Ok(all)
    }

    /// Refuses a range that is not a bundle of the namespace.
    async fn check_bundle(&self, admin: &Admin) -> Result<(), Refusal> {
        let Some(range) = &self.bundle else { return Ok(()) };
        let policies = policies::of(admin, &self.tenant, &self.namespace).await?;
        let boundaries = policies.bundles.map(|bundles| bundles.boundaries).unwrap_or_default();
        if boundaries.windows(2).any(|ends| format!("{}_{}", ends[0], ends[1]) == *range) {
            return Ok(());
        }
        Err(Refusal::precondition("Cannot find bundle in the bundles list"))
    }
}

/// Treats a missing topic or subscription as success.
fn ignore_not_found(result: Result<(), broker::BrokerError>) -> Result<(), Refusal> {
    match result {
        Err(error) if matches!(error.kind, Kind::TopicNotFound | Kind::SubscriptionNotFound) => Ok(()),
        result => Ok(result?),
    }
}

async fn clear_backlog(
    State(admin): State<Admin>,
    Extension(caller): Extension<Caller>,
    Path(selection): Path<TopicSelection>,
) -> Answer {
    for subscription in selection.find_subscriptions(&admin, &caller, TopicOperation::Skip).await? {
        ignore_not_found(admin.broker.skip_all(&subscription).await)?;
    }
    reply::no_content()
}

async fn unsubscribe(
    State(admin): State<Admin>,
    Extension(caller): Extension<Caller>,
    Path(selection): Path<TopicSelection>,
) -> Answer {
    if selection.subscription.as_ref().is_some_and(|name| name.starts_with("pulsar.repl")) {
        return Err(Refusal::precondition("Cannot unsubscribe a replication cursor"));
    }
    for subscription in selection.find_subscriptions(&admin, &caller, TopicOperation::Unsubscribe).await? {
        ignore_not_found(admin.broker.delete_subscription(&subscription, false).await)?;
    }
    if selection.subscription.as_deref() == Some(HOLDING_CURSOR) && selection.bundle.is_none() {
        policies::properties::accept_restore(&admin, &selection.tenant, &selection.namespace).await?;
    }
    reply::no_content()
}

/// Responds with the hash of each topic in a bundle: all topics, or those named in the query. A partitioned topic is
/// reported by its partitions.
async fn hash_positions(
    State(admin): State<Admin>,
    Path(selection): Path<TopicSelection>,
    QueryParams(query): QueryParams<Vec<(String, String)>>,
) -> Answer {
    selection.check_bundle(&admin).await?;
    let mut named = Vec::new();
    for (_, name) in query.iter().filter(|(key, _)| key == "topics") {
        // Pulsar's client URL-encodes the names twice.
        let name = decode_form(name).filter(|_| !name.contains("://")).unwrap_or(name.into());
        named.push(TopicName::parse(&name).map_err(|error| Refusal::precondition(error.to_string()))?);
    }
    let mut positions = Map::new();
    for topic in selection.topics(&admin).await? {
        if named.is_empty() || named.contains(&topic) || named.contains(&topic.partitioned_topic()) {
            positions.insert(topic.to_string(), topic.bundle_hash().into());
        }
    }
    let namespace = format!("{}/{}", selection.tenant, selection.namespace);
    reply::json(json!({ "namespace": namespace, "bundle": selection.bundle, "topicHashPositions": positions }))
}
