//! Converts between payloads and the JSON of a record's `value`.

use std::borrow::Cow;
use std::fmt::Display;

use bytes::Bytes;
use client::schema::{Codec, Schema, SchemaError, SchemaType};
use serde_json::Value;
use serde_json::value::{RawValue, to_raw_value};

use crate::protobuf::Protobuf;

/// How the payloads of a schema relate to JSON.
pub enum Payloads {
    /// Any bytes.
    Plain,
    Text,
    Json,
    Encoded(Codec),
    Protobuf(Protobuf),
}

/// What a value of the schema type `PROTOBUF_NATIVE` is in a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProtobufUse {
    Json,
    /// A server must choose this, because a tenant's descriptors could overflow the stack of the library.
    Bytes,
}

impl Payloads {
    /// # Errors
    /// The schema is invalid.
    pub fn of(schema: Option<&Schema>, protobuf: ProtobufUse) -> Result<Payloads, String> {
        let Some(schema) = schema else { return Ok(Payloads::Plain) };
        Ok(match schema.r#type() {
            SchemaType::None => Payloads::Plain,
            SchemaType::String => Payloads::Text,
            SchemaType::Json => Payloads::Json,
            SchemaType::ProtobufNative
                if protobuf == ProtobufUse::Json
                    && let Some(message) = Protobuf::parse(&schema.schema_data) =>
            {
                Payloads::Protobuf(message)
            }
            _ => Payloads::Encoded(Codec::new(schema).map_err(|error| error.to_string())?),
        })
    }

    /// Returns the JSON of a payload, or `None` if it is not text. Only a key-value pair may need the message's `key`.
    pub(crate) fn show(&self, key: Option<&[u8]>, payload: &[u8]) -> Result<Option<Box<RawValue>>, String> {
        let value = match (self, std::str::from_utf8(payload)) {
            (Payloads::Encoded(codec), _) => {
                to_raw_value(&codec.decode(key, Some(payload)).map_err(|error| error.to_string())?).ok()
            }
            (Payloads::Protobuf(message), _) => RawValue::from_string(message.decode(payload)?).ok(),
            (Payloads::Plain | Payloads::Text | Payloads::Json, Err(_)) => None,
            // Valid JSON has its line breaks outside of strings.
            (Payloads::Json, Ok(text)) if serde_json::from_str::<&RawValue>(text).is_ok() => {
                embeddable(&text.split(['\n', '\r']).map(str::trim).collect::<String>())
                    .or_else(|| to_raw_value(text).ok())
            }
            (Payloads::Plain | Payloads::Text | Payloads::Json, Ok(text)) => {
                embeddable(text).or_else(|| to_raw_value(text).ok())
            }
        };
        // JSON's null would be taken for a tombstone.
        Ok(value.filter(|value| value.get() != "null").and_then(escaped))
    }

    /// Returns whether publishing what [`Self::show`] has returned gives the same payload.
    ///
    /// JSON does not tell the branch of a union or the order of a map, and an embedded document may have gained escapes.
    pub(crate) fn restores(&self, value: &RawValue, payload: &[u8]) -> bool {
        match self {
            Payloads::Plain | Payloads::Text => value.get().starts_with('"') || value.get().as_bytes() == payload,
            Payloads::Json => self.encode(value).is_ok_and(|encoded| encoded == payload),
            Payloads::Encoded(codec) => {
                parse(value).is_ok_and(|value| codec.encode(&value).is_ok_and(|encoded| encoded == payload))
            }
            // The library writes the entries of a map in another order in each process.
            Payloads::Protobuf(_) => false,
        }
    }

    /// Returns the payload for a line of plain text. With a schema such as Avro's, the text is the value as JSON.
    pub(crate) fn of_text(&self, text: Bytes) -> Result<Bytes, String> {
        if matches!(self, Payloads::Plain | Payloads::Text | Payloads::Json) {
            return self.checked(text);
        }
        let text = std::str::from_utf8(&text).map_err(mismatch)?;
        let value = serde_json::from_str(text).or_else(|_| to_raw_value(text));
        self.encode(&value.map_err(mismatch)?)
    }

    /// Returns whether a record that has both `value` and the bytes of `payload` is published from the latter. That
    /// needs proof that they are the same, because the value may have been edited, or the topic may have another schema.
    pub(crate) fn keeps(&self, value: &RawValue, key: Option<&[u8]>, payload: &[u8]) -> bool {
        let shown = match self {
            Payloads::Encoded(_) | Payloads::Protobuf(_) => self.show(key, payload),
            Payloads::Plain | Payloads::Text | Payloads::Json => Payloads::Json.show(None, payload),
        };
        let Ok(Some(shown)) = shown else { return false };
        shown.get() == value.get() || matches!((parse(&shown), parse(value)), (Ok(old), Ok(new)) if is_same(&old, &new))
    }

    /// Returns the payload for the field `value`.
    pub(crate) fn encode(&self, value: &RawValue) -> Result<Bytes, String> {
        match self {
            Payloads::Encoded(codec) => encode(codec, &parse(value)?),
            Payloads::Protobuf(message) => message.encode(value.get()).map_err(mismatch),
            _ if value.get().starts_with('"') => {
                self.checked(serde_json::from_str::<String>(value.get()).map_err(unreadable)?.into())
            }
            _ => Ok(Bytes::copy_from_slice(value.get().as_bytes())),
        }
    }

    /// Returns a payload unless it is known that consumers could not decode it.
    pub(crate) fn checked(&self, payload: Bytes) -> Result<Bytes, String> {
        match self {
            Payloads::Plain => {}
            Payloads::Text => _ = std::str::from_utf8(&payload).map_err(mismatch)?,
            Payloads::Json => _ = serde_json::from_slice::<&RawValue>(&payload).map_err(mismatch)?,
            Payloads::Encoded(codec) => match codec.decode(None, Some(&payload)) {
                Ok(_) | Err(SchemaError::Unsupported(_)) => {}
                Err(error) => return Err(mismatch(error)),
            },
            Payloads::Protobuf(message) => message.check(&payload).map_err(mismatch)?,
        }
        Ok(payload)
    }
}

fn encode(codec: &Codec, value: &Value) -> Result<Bytes, String> {
    let payload = codec.encode(value).map_err(|error| match error {
        SchemaError::Unsupported(kind) => {
            format!("cannot encode a value of the schema type {kind:?}: give only its bytes, as `valueBase64`")
        }
        error => mismatch(error),
    })?;
    // Avro's encoder leaves out the members for which it has no field, such as misspelled ones.
    match lost_member(value, &codec.decode(None, Some(&payload)).map_err(mismatch)?) {
        Some(name) => Err(format!("the topic's schema has no field `{name}`")),
        None => Ok(payload),
    }
}

/// Programs that rewrite JSON, such as `jq`, sort members and print `1.0` as `1`. Neither is an edit.
fn is_same(one: &Value, other: &Value) -> bool {
    match (one, other) {
        (Value::Number(one), Value::Number(other)) if one.is_f64() || other.is_f64() => one.as_f64() == other.as_f64(),
        (Value::Array(one), Value::Array(other)) => {
            one.len() == other.len() && one.iter().zip(other).all(|(one, other)| is_same(one, other))
        }
        (Value::Object(one), Value::Object(other)) => {
            one.len() == other.len()
                && one.iter().all(|(name, one)| other.get(name).is_some_and(|other| is_same(one, other)))
        }
        _ => one == other,
    }
}

/// Returns the name of a member of `given`, at any depth, that has a value and is missing in `stored`.
fn lost_member<'a>(given: &'a Value, stored: &Value) -> Option<&'a str> {
    match given {
        Value::Object(members) => members.iter().find_map(|(name, value)| match stored.get(name) {
            Some(stored) => lost_member(value, stored),
            None => (!value.is_null()).then_some(name.as_str()),
        }),
        Value::Array(items) => items.iter().enumerate().find_map(|(index, item)| lost_member(item, &stored[index])),
        _ => None,
    }
}

/// Returns a JSON object or array that can stand in a line exactly as it is.
fn embeddable(text: &str) -> Option<Box<RawValue>> {
    let fits = text.starts_with(['{', '[']) && text.ends_with(['}', ']']) && !text.contains(['\n', '\r']);
    fits.then(|| RawValue::from_string(text.to_owned()).ok()).flatten()
}

/// Escapes the control characters that JSON allows in a string, such as U+009B.
fn escaped(value: Box<RawValue>) -> Option<Box<RawValue>> {
    match control_characters::escape_lines(value.get()) {
        Cow::Owned(text) => RawValue::from_string(text).ok(),
        Cow::Borrowed(_) => Some(value),
    }
}

fn parse(value: &RawValue) -> Result<Value, String> {
    serde_json::from_str(value.get()).map_err(unreadable)
}

fn unreadable(error: serde_json::Error) -> String {
    format!("cannot read `value`: {error}")
}

fn mismatch(error: impl Display) -> String {
    format!("the value does not match the topic's schema: {error}")
}
