//! Names the schema of a record, and finds that schema again for its copy.

use std::collections::BTreeMap;
use std::sync::Arc;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use client::schema::{Schema, SchemaType};
use pulsar_proto::proto::KeyValue;
use serde::{Deserialize, Serialize};

use crate::fields::{from_base64, hash};
use crate::{Payloads, ProtobufUse, Publication, Record};

/// The Pulsar schema with which a message was written. That of a key-value pair covers its key too.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SchemaName {
    /// The name of the type in Pulsar's protocol, such as `Avro`.
    r#type: String,
    /// Its number in the topic of the message. Another topic may have it under another.
    version: Option<i64>,
    hash: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    definition: Option<Definition>,
}

/// What registering a schema needs beside its type.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Definition {
    data_base64: String,
    #[serde(default)]
    properties: BTreeMap<String, String>,
}

/// The schemas with which records are published to one topic.
pub struct Schemas {
    latest: Encoding,
    /// The topic's versions, and the definitions that records have brought, by their hashes.
    known: BTreeMap<String, Arc<Schema>>,
    /// The payloads of those among them that a record has named.
    used: BTreeMap<String, Payloads>,
    protobuf: ProtobufUse,
}

struct Encoding {
    schema: Option<Arc<Schema>>,
    payloads: Payloads,
}

impl SchemaName {
    pub fn of(schema: &Schema, version: i64) -> SchemaName {
        let r#type = schema.r#type().as_str_name().to_owned();
        SchemaName { r#type, version: Some(version), hash: hash_of(schema), definition: None }
    }

    /// Like [`Self::of`], and lets a topic that lacks the schema register it.
    pub fn with_definition(schema: &Schema, version: i64) -> SchemaName {
        let properties = schema.properties.iter().map(|one| (one.key.clone(), one.value.clone())).collect();
        let definition = Definition { data_base64: BASE64_STANDARD.encode(&schema.schema_data), properties };
        SchemaName { definition: Some(definition), ..SchemaName::of(schema, version) }
    }

    /// Returns whether a topic that registers the schema has what the consumers of a copy need. On a topic with a
    /// subject, Kafka's consumers get a schema id before a typed value, unless that is a string.
    pub fn may_define(kind: SchemaType, is_kafka_topic: bool) -> bool {
        !is_kafka_topic || kind == SchemaType::String
    }

    fn defined(&self) -> Result<Schema, String> {
        let definition = self.definition.as_ref().ok_or(
            "the value was written with a schema that this topic lacks. Give the topic that schema, as `hulse tail --raw` \
             does unless it reads a Kafka topic, or remove the field `schema` to publish what the line shows",
        )?;
        let kind = SchemaType::from_str_name(&self.r#type).ok_or("`schema` has an unknown type")?;
        let properties = definition.properties.clone().into_iter().map(|(key, value)| KeyValue { key, value });
        Ok(Schema {
            name: String::new(),
            schema_data: from_base64("dataBase64", &definition.data_base64)?,
            r#type: kind as i32,
            properties: properties.collect(),
        })
    }
}

impl Schemas {
    /// `latest` encodes the values of the records that name no schema.
    ///
    /// # Errors
    /// That schema is invalid.
    pub fn new(latest: Option<Schema>, protobuf: ProtobufUse) -> Result<Schemas, String> {
        let payloads = Payloads::of(latest.as_ref(), protobuf)?;
        let schema = latest.map(Arc::new);
        let known = schema.iter().map(|schema| (hash_of(schema), Arc::clone(schema))).collect();
        Ok(Schemas { latest: Encoding { schema, payloads }, known, used: BTreeMap::new(), protobuf })
    }

    pub fn latest(&self) -> Option<&Arc<Schema>> {
        self.latest.schema.as_ref()
    }

    /// Returns whether a record names a schema that is not known yet.
    pub fn lacks(&self, record: &Record) -> bool {
        record.schema.as_ref().is_some_and(|name| !self.known.contains_key(&name.hash))
    }

    /// Adds further versions of the topic's schema.
    pub fn extend(&mut self, versions: impl IntoIterator<Item = Schema>) {
        for schema in versions {
            self.known.entry(hash_of(&schema)).or_insert_with(|| Arc::new(schema));
        }
    }

    /// Returns the message for a line of plain text.
    ///
    /// # Errors
    /// The text does not match the latest schema.
    pub fn publication_of_text(&self, text: Bytes) -> Result<Publication, String> {
        let message = self.latest.payloads.of_text(text)?.into();
        Ok(Publication { message, schema: self.latest.schema.clone(), has_lost_amqp_types: false })
    }

    /// Returns the message for a record.
    ///
    /// # Errors
    /// What is wrong with the record, or why its copy would not be exact.
    pub fn publication(&mut self, record: Record) -> Result<Publication, String> {
        let Some(name) = &record.schema else {
            return match record.raw {
                true => record.into_publication(None, &Payloads::Plain),
                false => record.into_publication(self.latest.schema.clone(), &self.latest.payloads),
            };
        };
        let hash = name.hash.clone();
        if self.lacks(&record) {
            self.known.insert(hash.clone(), Arc::new(name.defined()?));
        }
        let schema = Arc::clone(&self.known[&hash]);
        if !self.used.contains_key(&hash) {
            self.used.insert(hash.clone(), Payloads::of(Some(&schema), self.protobuf)?);
        }
        record.into_publication(Some(schema), &self.used[&hash])
    }
}

/// Clients add properties of their own to a schema. Only those of a key-value pair say how its bytes are read.
fn hash_of(schema: &Schema) -> String {
    let property = |name: &str| schema.properties.iter().find(|one| one.key == name).map_or("", |one| &one.value);
    let layout = ["key.schema.type", "value.schema.type", "kv.encoding.type"].map(|name| property(name).as_bytes());
    hash([schema.r#type().as_str_name().as_bytes(), &schema.schema_data[..]].into_iter().chain(layout))
}
