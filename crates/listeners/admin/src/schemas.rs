//! `/admin/v2/schemas`: the schemas of topics.

use std::collections::BTreeMap;

use authorization::{Permission, TopicOperation};
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::Response;
use broker::api::{Schema, SchemaLocation, SchemaType, SchemaVersion};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::value::{RawValue, to_raw_value};
use serde_json::{Value, json};

use crate::Admin;
use crate::path::Topic;
use crate::permission_checks::{Routes, get, post};
use crate::reply::{self, Answer, ForceQuery, Refusal};
use crate::request::{Body, QueryParams};

/// Routes below `/admin/v2/schemas`.
pub(crate) fn routes() -> Routes {
    let topic = "/{tenant}/{namespace}/{topic}";
    let reading = Permission::Topic(TopicOperation::GetMetadata);
    let register = Permission::Topic(TopicOperation::Produce);
    Routes::new()
        .route(
            &format!("{topic}/schema"),
            get(reading, newest).post(register, add).delete(Permission::TenantAdmin, remove),
        )
        .route(&format!("{topic}/schema/{{version}}"), get(reading, by_version))
        .route(&format!("{topic}/schemas"), get(reading, all))
        .route(&format!("{topic}/metadata"), get(reading, metadata))
        .route(&format!("{topic}/compatibility"), post(Permission::TenantAdmin, compatibility))
        .route(&format!("{topic}/version"), post(reading, version))
}

/// A schema as it is sent in a request body.
#[derive(Deserialize)]
struct Payload {
    #[serde(rename = "type")]
    kind: String,
    schema: Option<String>,
    properties: Option<BTreeMap<String, String>>,
}

fn schema_of(body: Body) -> Result<Schema, Refusal> {
    let Some(Payload { kind, schema, properties }) = body.parse()? else {
        return Err(Refusal::malformed("a schema is expected"));
    };
    let Some(kind) = SchemaType::from_name(&kind) else {
        return Err(Refusal::new(StatusCode::UNPROCESSABLE_ENTITY, format!("unknown schema type `{kind}`")));
    };
    let text = schema.unwrap_or_default();
    let data = match kind {
        SchemaType::KeyValue => pair_of(&text)?,
        _ => text.into(),
    };
    Ok(Schema { kind, data, properties: properties.unwrap_or_default() })
}

/// The definitions of a key-value schema. They stay text, because clients compare them byte by byte.
#[derive(Deserialize, Serialize)]
struct Pair {
    key: Option<Box<RawValue>>,
    value: Option<Box<RawValue>>,
}

/// Parses a key-value schema of the form `{"key":…,"value":…}`. Each part is a schema as JSON, or empty for a type that
/// needs no definition.
fn pair_of(text: &str) -> Result<Bytes, Refusal> {
    let wrong = |why: String| Refusal::new(StatusCode::UNPROCESSABLE_ENTITY, why);
    let Pair { key, value } =
        serde_json::from_str(text).map_err(|error| wrong(format!("invalid key-value schema: {error}")))?;
    let definition = |part: Option<Box<RawValue>>| {
        let text = part.as_deref().map_or("", RawValue::get);
        match serde_json::from_str::<String>(text) {
            // A definition may also be given inside a string. Any other string is the name of an Avro type.
            Ok(inner) if inner.is_empty() || inner.trim_start().starts_with(['{', '[', '"']) => inner,
            _ => without_whitespace(text),
        }
    };
    Ok(Schema::join_key_and_value(definition(key).as_bytes(), definition(value).as_bytes()))
}

/// Removes the whitespace between the tokens of valid JSON, as Pulsar does.
fn without_whitespace(json: &str) -> String {
    let (mut is_in_string, mut is_escaped) = (false, false);
    let keep = |character: &char| {
        is_in_string ^= *character == '"' && !is_escaped;
        is_escaped = *character == '\\' && !is_escaped;
        is_in_string || !character.is_ascii_whitespace()
    };
    json.chars().filter(keep).collect()
}

fn schema_to_json(found: &SchemaVersion) -> Value {
    let schema = &found.schema;
    let text = |data: &[u8]| String::from_utf8_lossy(data).into_owned();
    let data = match schema.key_and_value().filter(|_| schema.kind == SchemaType::KeyValue) {
        Some((key, value)) => {
            let part = |data: &[u8]| serde_json::from_slice(data).or_else(|_| to_raw_value(&text(data))).ok();
            serde_json::to_string(&Pair { key: part(&key), value: part(&value) }).unwrap_or_default()
        }
        None => text(&schema.data),
    };
    json!({
        "version": found.version,
        "type": schema.kind.name(),
        "timestamp": found.registered_ms,
        "data": data,
        "properties": schema.properties,
    })
}

fn schema_not_found() -> Refusal {
    Refusal::not_found("Schema not found")
}

async fn newest(State(admin): State<Admin>, Topic(topic): Topic) -> Answer {
    let found = admin.broker.topic_schemas().schema(&topic, None).await?.ok_or_else(schema_not_found)?;
    reply::json(schema_to_json(&found))
}

async fn by_version(
    State(admin): State<Admin>,
    Topic(topic): Topic,
    Path(path): Path<BTreeMap<String, String>>,
) -> Result<Response, Response> {
    use axum::response::IntoResponse as _;
    let Some(version) = path.get("version").and_then(|version| version.parse().ok()) else {
        return Err(reply::unknown());
    };
    let found = admin.broker.topic_schemas().schema(&topic, Some(version)).await.map_err(Refusal::from);
    match found.and_then(|found| found.ok_or_else(schema_not_found)) {
        Ok(found) => reply::json(schema_to_json(&found)).map_err(|refusal| refusal.into_response()),
        Err(refusal) => Err(refusal.into_response()),
    }
}

async fn all(State(admin): State<Admin>, Topic(topic): Topic) -> Answer {
    let found = admin.broker.topic_schemas().schemas(&topic).await?;
    reply::json(json!({"getSchemaResponses": found.iter().map(schema_to_json).collect::<Vec<_>>()}))
}

async fn metadata(State(admin): State<Admin>, Topic(topic): Topic) -> Answer {
    let locations = admin.broker.topic_schemas().schema_locations(&topic).await?;
    let to_json = |location: &SchemaLocation| json!({"version": location.version, "ledgerId": location.ledger, "entryId": location.entry});
    let newest = locations.last().ok_or_else(schema_not_found)?;
    reply::json(json!({"info": to_json(newest), "index": locations.iter().map(to_json).collect::<Vec<_>>()}))
}

async fn add(State(admin): State<Admin>, Topic(topic): Topic, body: Body) -> Answer {
    let version = admin.broker.topic_schemas().register_schema(&topic, &schema_of(body)?).await?;
    reply::json(json!({"version": {"version": version}}))
}

async fn remove(
    State(admin): State<Admin>,
    Topic(topic): Topic,
    QueryParams(query): QueryParams<ForceQuery>,
) -> Answer {
    let version =
        admin.broker.topic_schemas().delete_schema(&topic, query.force()).await?.ok_or_else(schema_not_found)?;
    reply::json(json!({"version": version}))
}

async fn compatibility(State(admin): State<Admin>, Topic(topic): Topic, body: Body) -> Answer {
    let (strategy, allowed) = admin.broker.topic_schemas().schema_compatibility(&topic, &schema_of(body)?).await?;
    reply::json(json!({"compatibility": allowed, "schemaCompatibilityStrategy": strategy.name()}))
}

async fn version(State(admin): State<Admin>, Topic(topic): Topic, body: Body) -> Answer {
    let version = admin.broker.topic_schemas().schema_version(&topic, &schema_of(body)?).await?;
    reply::json(json!({"version": version}))
}
