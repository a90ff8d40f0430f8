//! Namespace policies: one endpoint per policy, generated from a table.
//!
//! `table` defines which values each policy accepts, and `policy_set` validates the policies given for a new namespace.
//! A policy of an unsupported feature is refused, unless Pulsar also just stores it while that feature is unused.
//! Reading always succeeds, with Pulsar's response for an unset policy.

mod backlog;
pub(crate) mod clusters;
pub(crate) mod offload;
mod policy_set;
pub(crate) mod properties;
mod table;
pub(crate) mod values;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::IntoResponse;
use broker::BrokerErrorKind as Kind;
use broker::api::Policies;
use serde_json::{Map, Value};

use crate::permission_checks::{Endpoint, Routes, get};
use crate::reply::{self, Answer, OverrideError, Refusal};
use crate::request::{Body, QueryParams, flag};
use crate::{Admin, path};

use self::table::{Policy, PolicyLocation, Unset};

pub(crate) use self::backlog::{QuotaQuery, is_within, parse as parse_quota};
pub(crate) use self::policy_set::{check, from_request, with_defaults};

pub(crate) fn routes() -> Routes {
    let mut router = Routes::new().merge(backlog::routes()).merge(clusters::routes()).merge(properties::routes());
    for policy in table::POLICIES {
        router = router.route(&format!("/{{tenant}}/{{namespace}}/{}", policy.path), endpoint(policy));
        // This is the only policy that is removed at a different path.
        if policy.path == offload::PATH {
            router =
                router.route("/{tenant}/{namespace}/removeOffloadPolicies", removable(Endpoint::default(), policy));
        }
    }
    router
}

type Names = Path<(String, String)>;

/// The parameter of `isAllowAutoUpdateSchema`.
#[derive(serde::Deserialize)]
struct SchemaQuery {
    #[serde(default, deserialize_with = "flag", rename = "allowAutoUpdateSchemaWithReplicator")]
    for_replicators: Option<bool>,
}

fn endpoint(policy: &'static Policy) -> Endpoint {
    let (reading, change) = (policy.read, policy.write);
    let endpoint = get(reading, move |admin, names| read(policy, admin, names));
    let set = move |admin, names, query, body| write(policy, admin, names, query, body);
    let endpoint = match policy.verb {
        table::Verb::Post => endpoint.post(change, set),
        table::Verb::Put | table::Verb::PutOk => endpoint.put(change, set),
    };
    if policy.removable { removable(endpoint, policy) } else { endpoint }
}

fn removable(endpoint: Endpoint, policy: &'static Policy) -> Endpoint {
    endpoint.delete(policy.write, move |admin, names| remove(policy, admin, names))
}

/// The policies of an existing namespace.
pub(crate) async fn of(admin: &Admin, tenant: &str, namespace: &str) -> Result<Policies, Refusal> {
    let found = admin.broker.namespace(&path::namespace(tenant, namespace)?).await?;
    found.ok_or_else(|| Refusal::not_found("Namespace does not exist"))
}

/// The policies as JSON, for access by field name. The broker's structs always serialize, and the result deserializes
/// again.
fn fields(policies: &Policies) -> Result<Map<String, Value>, Refusal> {
    match serde_json::to_value(policies) {
        Ok(Value::Object(fields)) => Ok(fields),
        Ok(_) => Ok(Map::new()),
        Err(error) => Err(Refusal::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string())),
    }
}

impl PolicyLocation {
    fn find(self, fields: &Map<String, Value>, cluster: &str) -> Option<Value> {
        let found = match self {
            PolicyLocation::Field(name) => fields.get(name),
            PolicyLocation::OfCluster(name) => fields.get(name).and_then(|by_cluster| by_cluster.get(cluster)),
        };
        found.filter(|value| !value.is_null()).cloned()
    }

    fn put(self, fields: &mut Map<String, Value>, cluster: &str, value: Option<Value>) {
        let (fields, name) = match self {
            PolicyLocation::Field(name) => (fields, name),
            PolicyLocation::OfCluster(name) => {
                let by_cluster = fields.entry(name).or_insert_with(|| Value::Object(Map::new()));
                let Value::Object(by_cluster) = by_cluster else { return };
                (by_cluster, cluster)
            }
        };
        match value {
            Some(value) => drop(fields.insert(name.to_owned(), value)),
            None => drop(fields.remove(name)),
        }
    }
}

async fn read(policy: &'static Policy, State(admin): State<Admin>, Path((tenant, namespace)): Names) -> Answer {
    let fields = fields(&of(&admin, &tenant, &namespace).await?)?;
    match (policy.location.find(&fields, &admin.broker.config().cluster), policy.unset) {
        (Some(mut value), _) => {
            offload::mask(&mut value);
            reply::json(value)
        }
        (None, Unset::Nothing) => reply::empty_ok(),
        (None, Unset::NoContent) => reply::no_content(),
        (None, Unset::Number(number)) => reply::json(number),
        (None, Unset::Flag(flag)) => reply::json(flag),
        (None, Unset::Word(word)) => reply::json(word),
        (None, Unset::EmptyList) => reply::json([(); 0]),
    }
}

async fn write(
    policy: &'static Policy,
    State(admin): State<Admin>,
    Path((tenant, namespace)): Names,
    QueryParams(query): QueryParams<SchemaQuery>,
    body: Body,
) -> Answer {
    let value = (policy.accept)(body.value())?;
    if policy.path == offload::PATH {
        of(&admin, &tenant, &namespace).await?;
        offload::check_for_namespace(&admin, value.as_ref()).await?;
    }
    let for_replicators = query.for_replicators.filter(|_| policy.path == "isAllowAutoUpdateSchema");
    if for_replicators == Some(false) && value == Some(Value::Bool(true)) {
        let reason = "replicators are producers: they cannot be denied schema updates that all producers may make";
        return Err(Refusal::new(StatusCode::BAD_REQUEST, reason));
    }
    let also = for_replicators.map(|flag| ("is_allow_auto_update_schema_with_replicator".to_owned(), flag.into()));
    change(policy, &admin, &tenant, &namespace, value, also).await?;
    if policy.verb == table::Verb::PutOk { Ok(StatusCode::OK.into_response()) } else { reply::no_content() }
}

async fn remove(policy: &'static Policy, State(admin): State<Admin>, Path((tenant, namespace)): Names) -> Answer {
    change(policy, &admin, &tenant, &namespace, None, None).await?;
    reply::no_content()
}

async fn change(
    policy: &'static Policy,
    admin: &Admin,
    tenant: &str,
    namespace: &str,
    value: Option<Value>,
    also: Option<(String, Value)>,
) -> Result<(), Refusal> {
    let name = path::namespace(tenant, namespace)?;
    let config = admin.broker.config();
    let change = |policies: &mut Policies| {
        let mut changed = fields(policies)?;
        policy.location.put(&mut changed, &config.cluster, value.clone());
        changed.extend(also.clone());
        let changed: Policies = serde_json::from_value(Value::Object(changed)).map_err(Refusal::malformed)?;
        if changed.retention_policies != policies.retention_policies {
            backlog::check_retention(&changed, config.default_backlog_quota)?;
        }
        values::check_bookies(admin, policies.persistence.as_ref(), changed.persistence.as_ref())?;
        let creation = changed.auto_topic_creation_override.as_ref();
        values::check_auto_created_partitions(admin, policies.auto_topic_creation_override.as_ref(), creation)?;
        *policies = changed;
        Ok::<(), Refusal>(())
    };
    admin.broker.update_namespace(&name, change).await.override_error(
        Kind::NotFound,
        StatusCode::NOT_FOUND,
        policy.missing,
    )
}
