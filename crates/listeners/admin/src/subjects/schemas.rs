//! The requests about subjects, their versions and schema ids. A handler that takes a subject relies on its caller for
//! the permission on it.

use std::collections::BTreeSet;
use std::sync::Arc;

use broker::api::subjects::{
    Definition, Format, Imported, Index, Reference, Registration, Removal, Rendering, Style, SubjectError, Version,
    Visible, topic_of,
};
use serde::Deserialize;
use serde_json::{Value, json};
use uuid::Uuid;

use super::failure::{INVALID_SCHEMA, INVALID_SUBJECT, INVALID_VERSION};
use super::{Answer, Call, Failure, Need};

/// Maximum size of the schemas that are returned together.
const MAX_LISTED_BYTES: usize = 16 << 20;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Payload {
    schema: String,
    schema_type: Option<Format>,
    references: Option<Vec<Reference>>,
    id: Option<i32>,
    version: Option<i32>,
    metadata: Option<Value>,
    rule_set: Option<Value>,
}

pub(super) async fn subjects(call: &Call<'_>) -> Answer {
    call.require("", Need::Read).await?;
    let index = call.subjects().index(&call.namespace).await?;
    let mut names = BTreeSet::from_iter(listed(call, &index).into_iter().map(|(name, _)| name));
    names.retain(|name| call.visible() != Visible::Deleted || index.versions(name, Visible::Live).is_err());
    Ok(json!(call.page(names)))
}

pub(super) async fn all(call: &Call<'_>) -> Answer {
    call.require("", Need::Read).await?;
    let index = call.subjects().index(&call.namespace).await?;
    let mut versions = listed(call, &index);
    if call.flag("latestOnly") {
        versions = versions.chunk_by(|one, next| one.0 == next.0).filter_map(<[_]>::last).copied().collect();
    }
    let (mut all, mut bytes) = (Vec::new(), 0);
    for (subject, version) in call.page(versions) {
        let described = describe_version(call, &index, subject, version).await?;
        bytes += 1024 + described.to_string().len();
        if bytes > MAX_LISTED_BYTES {
            return Err(SubjectError::TooLarge("the list is too long: use `offset` and `limit`".to_owned()).into());
        }
        all.push(described);
    }
    Ok(all.into())
}

/// Answers for an id or a GUID, if the caller may read a subject that has it. `view` is the rest of the path.
pub(super) async fn by_id(call: &Call<'_>, name: &str, view: &str) -> Answer {
    if call.broker.namespace(&call.namespace).await?.is_none() {
        call.require("", Need::Read).await?;
    }
    let index = call.subjects().index(&call.namespace).await?;
    let id = name.parse().ok().or_else(|| index.id_of(Uuid::parse_str(name).ok()?.as_bytes()));
    let mut uses = Vec::new();
    for (subject, version) in index.uses(id.unwrap_or_default()) {
        uses.extend(call.may_read(subject).await?.then_some((subject, version)));
        if !uses.is_empty() && !matches!(view, "subjects" | "versions") {
            break;
        }
    }
    let Some(id) = id.filter(|_| !uses.is_empty()) else {
        call.require("", Need::Read).await?;
        return Err(SubjectError::NoSchema.into());
    };
    uses.retain(|(_, version)| !version.is_deleted || call.flag("deleted"));
    match view {
        "subjects" => Ok(json!(call.page(BTreeSet::from_iter(uses.iter().map(|(subject, _)| subject))))),
        "versions" => {
            Ok(call.page(uses.iter().map(|(name, one)| json!({"subject": name, "version": one.number}))).into())
        }
        "schema" => Ok(describe(call, &index, id).await?["schema"].take()),
        _ => describe(call, &index, id).await,
    }
}

pub(super) async fn numbers(call: &Call<'_>, subject: &str) -> Answer {
    let versions = call.subjects().index_for(&call.namespace, subject).await?.versions(subject, call.visible())?;
    Ok(call.page(versions.iter().map(|version| version.number)).into())
}

pub(super) async fn version(call: &Call<'_>, subject: &str, number: &str) -> Answer {
    let (number, index) = (parse_number(number)?, call.subjects().index_for(&call.namespace, subject).await?);
    describe_version(call, &index, subject, index.version(subject, number, call.visible())?).await
}

pub(super) async fn referrers(call: &Call<'_>, subject: &str, number: &str) -> Answer {
    let (number, index) = (parse_number(number)?, call.subjects().index(&call.namespace).await?);
    let version = index.version(subject, number, if number == -1 { Visible::Live } else { Visible::All })?;
    Ok(call.page(index.referrers(subject, version.number)).into())
}

pub(super) async fn look_up(call: &Call<'_>, subject: &str) -> Answer {
    let request = payload(call, subject).await?;
    let index = call.subjects().index_for(&call.namespace, subject).await?;
    let version = call.subjects().look_up(&call.namespace, &index, &request, call.visible()).await?;
    describe_version(call, &index, subject, version).await
}

pub(super) async fn register(call: &Call<'_>, subject: &str) -> Answer {
    let request = payload(call, subject).await?;
    if request.imported.id.is_some() {
        // The highest id would leave none for anybody else.
        call.require(subject, Need::Manage).await?;
    }
    let version = call.broker.topic_schemas().register_subject(&call.namespace, &request).await?;
    describe_version(call, &call.subjects().index(&call.namespace).await?, subject, version).await
}

/// Creates the subject of a topic from the topic's schema. Confluent does not have this request.
pub(super) async fn adopt(call: &Call<'_>, subject: &str) -> Answer {
    let topic = topic_of(&call.namespace, subject).filter(|topic| !broker::api::is_system(topic));
    let topic = topic.ok_or_else(|| Failure::new(INVALID_SUBJECT, "expected the subject `TOPIC-value`"))?;
    let versions = call.subjects().adopt(&topic).await?.versions(subject, Visible::Live).map_err(|_| {
        let why = "it needs an AVRO, JSON or PROTOBUF_NATIVE schema from a Pulsar client, and the mode READWRITE";
        SubjectError::NotPermitted(format!("cannot adopt the schema of {topic}: {why}"))
    })?;
    Ok(versions.iter().map(|version| version.number).collect())
}

pub(super) async fn check(call: &Call<'_>, subject: &str, number: Option<&str>) -> Answer {
    let request = payload(call, subject).await?;
    let index = call.subjects().index_for(&call.namespace, subject).await?;
    let version = match number.map(parse_number).transpose()? {
        // Anything may be the first version.
        Some(-1) => index.version(subject, -1, Visible::Live).ok(),
        number => number.map(|number| index.version(subject, number, Visible::Live)).transpose()?,
    };
    let messages = match call.subjects().check(&call.namespace, &index, subject, request.definition, version).await {
        Err(SubjectError::Incompatible(why)) => vec![why],
        verdict => verdict.map(|()| Vec::new())?,
    };
    Ok(json!({"is_compatible": messages.is_empty(), "messages": messages}))
}

pub(super) async fn delete(call: &Call<'_>, subject: &str, number: Option<&str>) -> Answer {
    let number = number.map(parse_number).transpose()?;
    let removal = if call.flag("permanent") { Removal::Permanent } else { Removal::Soft };
    let numbers = call.subjects().update(&call.namespace, move |index| index.delete(subject, number, removal)).await?;
    Ok(if number.is_some() { json!(numbers.first()) } else { json!(numbers) })
}

fn listed<'a>(call: &Call<'_>, index: &'a Index) -> Vec<(&'a str, Version)> {
    // These stand for all contexts and for the default one.
    let prefix = call.text("subjectPrefix").trim_start_matches(":*:").trim_start_matches(":.:");
    index.all_versions(prefix.to_owned(), call.visible()).collect()
}

/// Reads the schema in the body, and checks that the caller may read what it refers to.
async fn payload(call: &Call<'_>, subject: &str) -> Result<Registration, Failure> {
    let body: Payload = call.body(INVALID_SCHEMA)?;
    if [body.metadata, body.rule_set].iter().flatten().any(has_content) {
        return Err(Failure::new(INVALID_SCHEMA, "data contracts are not supported: remove `metadata` and `ruleSet`"));
    }
    let mut references = body.references.unwrap_or_default();
    for reference in &mut references {
        reference.subject = call.subject(&reference.subject, Need::Read).await?.to_owned();
    }
    // Clients send -1 or 0 for a number that they leave to the registry.
    let imported = Imported { id: body.id.filter(|id| *id > 0), version: body.version.filter(|number| *number > 0) };
    let definition = Definition { format: body.schema_type.unwrap_or_default(), text: body.schema, references };
    let style = if call.flag("normalize") { Style::Normalized } else { Style::Canonical };
    Ok(Registration { subject: subject.to_owned(), definition, imported, style })
}

fn has_content(value: &Value) -> bool {
    match value {
        Value::Object(members) => members.values().any(has_content),
        Value::Array(items) => !items.is_empty(),
        other => !other.is_null(),
    }
}

async fn describe(call: &Call<'_>, index: &Arc<Index>, id: i32) -> Answer {
    let rendering = match call.text("format") {
        "" => Rendering::Text,
        "serialized" => Rendering::Serialized,
        _ => return Err(Failure::new(400, "the only `format` is `serialized`")),
    };
    let Definition { format, text, references } =
        call.subjects().definition(&call.namespace, index, id, rendering).await?;
    let guid = index.guid(id).and_then(|guid| Uuid::from_slice(guid).ok()).map(|guid| guid.to_string());
    let mut described = json!({"schema": text, "guid": guid});
    if format != Format::Avro {
        described["schemaType"] = json!(format);
    }
    if !references.is_empty() {
        described["references"] = json!(references);
    }
    Ok(described)
}

async fn describe_version(call: &Call<'_>, index: &Arc<Index>, subject: &str, version: Version) -> Answer {
    let mut described = describe(call, index, version.id).await?;
    described["subject"] = subject.into();
    described["version"] = version.number.into();
    described["id"] = version.id.into();
    Ok(described)
}

fn parse_number(text: &str) -> Result<i32, Failure> {
    let number = if text.eq_ignore_ascii_case("latest") { Some(-1) } else { text.parse().ok() };
    let invalid = || Failure::new(INVALID_VERSION, "a version is a number from 1 to 2147483647, `latest` or -1");
    number.filter(|number| *number == -1 || *number > 0).ok_or_else(invalid)
}
