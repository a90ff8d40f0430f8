//! The `--value-schema` of `hulse client produce`.

use bytes::Bytes;
use client::schema::{self, AvroJson, Schema, SchemaType};

use crate::failure::Failure;

/// The schema that the producer registers, and how the given messages become its payloads.
pub(super) struct ValueSchema {
    pub(super) schema: Option<Schema>,
    avro: Option<AvroJson>,
}

impl ValueSchema {
    pub(super) fn parse(text: &str) -> Result<Self, Failure> {
        let (kind, definition) = match text.split_once(':').unwrap_or((text, "")) {
            ("bytes", "") => return Ok(Self { schema: None, avro: None }),
            ("string", "") => return Ok(Self { schema: Some(schema::of(SchemaType::String, "")), avro: None }),
            ("json", definition) => (SchemaType::Json, definition),
            ("avro", definition) => (SchemaType::Avro, definition),
            _ => {
                let expected = "bytes, string, json:DEFINITION or avro:DEFINITION";
                return Err(Failure::Usage(format!("cannot parse --value-schema `{text}`: expected {expected}")));
            }
        };
        let avro = AvroJson::parse(definition.as_bytes())
            .map_err(|error| Failure::Usage(format!("cannot parse the definition in --value-schema: {error}")))?;
        Ok(Self { schema: Some(schema::of(kind, definition)), avro: (kind == SchemaType::Avro).then_some(avro) })
    }

    /// Checks a message and returns its payload. An Avro message is given in Avro's JSON encoding.
    pub(super) fn payload(&self, message: Bytes) -> Result<Bytes, Failure> {
        let Some(schema) = &self.schema else { return Ok(message) };
        let mismatch = |reason: &dyn std::fmt::Display| {
            Failure::Usage(format!(
                "a message does not match --value-schema: {reason}\nIf it contains commas, add `--separator ''`."
            ))
        };
        let text = std::str::from_utf8(&message).map_err(|error| mismatch(&error))?;
        if let Some(avro) = &self.avro {
            return avro.encode(text).map(Bytes::from).map_err(|error| mismatch(&error));
        }
        if schema.r#type() == SchemaType::Json {
            serde_json::from_str::<serde::de::IgnoredAny>(text).map_err(|error| mismatch(&error))?;
        }
        Ok(message)
    }
}
