//! Typed messages. A [`Codec`] converts between JSON values and the payloads of one schema, and [`Decoder`] reads any
//! message with the schema that it was written with.

use std::sync::Arc;

use avro::numbers;
pub use avro::{AvroError, AvroJson};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
pub use pulsar_proto::proto::Schema;
pub use pulsar_proto::proto::schema::Type as SchemaType;
use pulsar_proto::proto::{CommandGetSchema, ServerError};
use pulsar_proto::{Command, TopicName};
use rustc_hash::FxHashMap;
use serde_json::{Value, json};
use thiserror::Error;

use crate::client::Client;
use crate::connection::Connection;
use crate::error::{OpenError, RequestError};
use crate::message::Message;

/// Returns a schema for [`ProducerOptions`](crate::ProducerOptions) or [`ConsumerOptions`](crate::ConsumerOptions).
/// `definition` is the Avro schema of the types `Avro` and `Json`, and empty for primitive types.
pub fn of(kind: SchemaType, definition: &str) -> Schema {
    Schema { r#type: kind as i32, schema_data: Bytes::copy_from_slice(definition.as_bytes()), ..Default::default() }
}

/// A schema that cannot be used, or a value or payload that does not match it.
#[derive(Debug, Clone, Error)]
pub enum SchemaError {
    /// The schema cannot be fetched now. Unlike the others, this error says nothing about the message.
    #[error(transparent)]
    Fetch(#[from] OpenError),
    #[error("version {version} of the schema of {topic} does not exist")]
    Missing { topic: String, version: i64 },
    #[error("values of the schema type {0:?} are not supported")]
    Unsupported(SchemaType),
    #[error("the value is not of the schema type {0:?}")]
    Mismatch(SchemaType),
    #[error(transparent)]
    Avro(#[from] AvroError),
}

/// Converts between JSON values and payloads. Bytes are Base64 text, times are milliseconds, and a key-value pair is
/// `{"key":…,"value":…}`. NaN and the infinities are the strings `"NaN"`, `"Infinity"` and `"-Infinity"`.
#[derive(Debug)]
pub struct Codec(Format);

#[derive(Debug)]
enum Format {
    Plain(SchemaType),
    Avro(avro::Schema),
    /// If `is_separated`, the key is the message's key. Otherwise both are in the payload.
    KeyValue {
        parts: Box<[Codec; 2]>,
        is_separated: bool,
    },
}

impl Codec {
    /// # Errors
    /// The schema is invalid.
    pub fn new(schema: &Schema) -> Result<Self, SchemaError> {
        if schema.r#type() != SchemaType::KeyValue {
            return Self::simple(schema.r#type(), &schema.schema_data);
        }
        let property = |name| schema.properties.iter().find(|one| one.key == name).map(|one| one.value.as_str());
        let part = |name, definition: Option<&[u8]>| {
            let kind = property(name).map_or(SchemaType::None, type_named);
            Self::simple(kind, definition.unwrap_or_default())
        };
        let [key, value] = pair(&schema.schema_data).ok_or(SchemaError::Mismatch(SchemaType::KeyValue))?;
        Ok(Self(Format::KeyValue {
            parts: Box::new([part("key.schema.type", key)?, part("value.schema.type", value)?]),
            is_separated: property("kv.encoding.type") == Some("SEPARATED"),
        }))
    }

    fn simple(kind: SchemaType, definition: &[u8]) -> Result<Self, SchemaError> {
        Ok(Self(match kind {
            SchemaType::Avro => Format::Avro(avro::Schema::parse(definition)?),
            kind => Format::Plain(kind),
        }))
    }

    /// Returns the payload for a value.
    ///
    /// # Errors
    /// The value does not match the schema, or is a key-value pair, a Protobuf message or a local date or time.
    pub fn encode(&self, value: &Value) -> Result<Bytes, SchemaError> {
        let kind = match &self.0 {
            Format::Plain(kind) => *kind,
            Format::Avro(schema) => return Ok(schema.encode(value)?.into()),
            Format::KeyValue { .. } => SchemaType::KeyValue,
        };
        let bytes = match (kind, integer_bytes(kind)) {
            (_, Some(size)) => {
                let bytes = value.as_i64().map(|number| number.to_be_bytes()[8 - size..].to_vec());
                bytes.filter(|bytes| Some(integer(bytes)) == value.as_i64())
            }
            (SchemaType::None, _) => value.as_str().and_then(|text| STANDARD.decode(text).ok()),
            (SchemaType::String, _) => value.as_str().map(|text| text.as_bytes().to_vec()),
            (SchemaType::Json, _) => Some(value.to_string().into_bytes()),
            (SchemaType::Bool, _) => value.as_bool().map(|flag| vec![u8::from(flag)]),
            (SchemaType::Float, _) => numbers::to_float(value).map(|number| number.to_be_bytes().to_vec()),
            (SchemaType::Double, _) => numbers::to_double(value).map(|number| number.to_be_bytes().to_vec()),
            _ => return Err(SchemaError::Unsupported(kind)),
        };
        bytes.map(Bytes::from).ok_or(SchemaError::Mismatch(kind))
    }

    /// Returns the value of a payload. `key` is needed only for key-value pairs whose key is that of the message.
    ///
    /// # Errors
    /// The payload does not match the schema, or is a Protobuf message or a local date or time.
    pub fn decode(&self, key: Option<&[u8]>, payload: Option<&[u8]>) -> Result<Value, SchemaError> {
        let (kind, payload) = match (&self.0, payload) {
            (Format::KeyValue { parts, is_separated }, _) if *is_separated || payload.is_some() => {
                let both = if *is_separated { Some([key, payload]) } else { payload.and_then(pair) };
                let [key, value] = both.ok_or(SchemaError::Mismatch(SchemaType::KeyValue))?;
                return Ok(json!({"key": parts[0].decode(None, key)?, "value": parts[1].decode(None, value)?}));
            }
            (Format::KeyValue { .. }, _) | (_, None) => return Ok(Value::Null),
            (Format::Avro(schema), Some(payload)) => return Ok(schema.decode_with_nulls(payload)?),
            (Format::Plain(kind), Some(payload)) => (*kind, payload),
        };
        let value = match (kind, integer_bytes(kind)) {
            (_, Some(size)) => (payload.len() == size).then(|| integer(payload).into()),
            (SchemaType::None, _) => Some(STANDARD.encode(payload).into()),
            (SchemaType::String, _) => std::str::from_utf8(payload).ok().map(Value::from),
            (SchemaType::Json, _) => serde_json::from_slice(payload).ok(),
            (SchemaType::Bool, _) => <[u8; 1]>::try_from(payload).ok().map(|[byte]| (byte != 0).into()),
            (SchemaType::Float, _) => payload.try_into().ok().map(f32::from_be_bytes).map(numbers::of_float),
            (SchemaType::Double, _) => payload.try_into().ok().map(f64::from_be_bytes).map(numbers::of_double),
            _ => return Err(SchemaError::Unsupported(kind)),
        };
        value.ok_or(SchemaError::Mismatch(kind))
    }
}

/// Returns the size of a type that is a big-endian signed integer.
fn integer_bytes(kind: SchemaType) -> Option<usize> {
    match kind {
        SchemaType::Int8 => Some(1),
        SchemaType::Int16 => Some(2),
        SchemaType::Int32 => Some(4),
        SchemaType::Int64 | SchemaType::Date | SchemaType::Time | SchemaType::Timestamp => Some(8),
        _ => None,
    }
}

/// Reads a big-endian signed integer of up to eight bytes.
pub fn integer(bytes: &[u8]) -> i64 {
    let sign = if bytes.first().is_some_and(|first| *first >= 0x80) { -1 } else { 0 };
    bytes.iter().fold(sign, |number, byte| number << 8 | i64::from(*byte))
}

/// Splits two values that each follow their 32-bit length. The length of a null is -1.
pub fn pair(mut bytes: &[u8]) -> Option<[Option<&[u8]>; 2]> {
    let mut take = || {
        let (length, rest) = bytes.split_first_chunk()?;
        let length = usize::try_from(i32::from_be_bytes(*length)).ok();
        let (part, rest) = rest.split_at_checked(length.unwrap_or(0))?;
        bytes = rest;
        Some(length.map(|_| part))
    };
    Some([take()?, take()?])
}

/// Returns the type that Java calls `name`, such as `INT32` or `PROTOBUF_NATIVE`. Unknown types are bytes.
pub fn type_named(name: &str) -> SchemaType {
    let name = name.replace('_', "").to_ascii_lowercase().replace("boolean", "bool");
    let mut all = (0..).map_while(|number| SchemaType::try_from(number).ok());
    all.find(|kind| kind.as_str_name().eq_ignore_ascii_case(&name)).unwrap_or(SchemaType::None)
}

/// Returns the schema of a consumer that decodes each message with the version that it carries. Hulse translates the
/// records of Confluent's serializers for such a consumer, and not for one without a schema.
pub fn auto_consume() -> Schema {
    Schema { r#type: SchemaType::AutoConsume as i32, ..Default::default() }
}

/// Decodes messages of any topic, each with the schema version that it carries.
pub struct Decoder {
    client: Client,
    codecs: FxHashMap<(Arc<str>, i64), Codec>,
}

/// The number of cached schemas beyond which all are forgotten.
const MAX_CODECS: usize = 256;

impl Decoder {
    pub fn new(client: Client) -> Self {
        Decoder { client, codecs: FxHashMap::default() }
    }

    /// Returns the value of a message, or `None` if it was published without a schema.
    ///
    /// # Errors
    /// [`SchemaError`].
    pub async fn decode(&mut self, message: &Message) -> Result<Option<Value>, SchemaError> {
        let Some(version) = message.schema_version else { return Ok(None) };
        let id = (message.entry.topic.clone(), version);
        if !self.codecs.contains_key(&id) {
            let schema = self.client.schema(message.topic(), Some(version)).await?;
            let schema = schema.ok_or_else(|| SchemaError::Missing { topic: message.topic().to_owned(), version })?;
            if self.codecs.len() == MAX_CODECS {
                self.codecs.clear();
            }
            self.codecs.insert(id.clone(), Codec::new(&schema)?);
        }
        let key = message.key.as_ref().and_then(|key| match message.key_is_base64 {
            true => STANDARD.decode(key).ok(),
            false => Some(key.as_bytes().to_vec()),
        });
        self.codecs[&id].decode(key.as_deref(), (!message.is_null).then_some(&message.payload)).map(Some)
    }
}

impl Client {
    /// Returns a version of a topic's schema, or the latest. The result is `None` if there is no such schema.
    ///
    /// # Errors
    /// [`OpenError`] if the name is invalid or the request fails.
    pub async fn schema(&self, topic: &str, version: Option<i64>) -> Result<Option<Schema>, OpenError> {
        Ok(self.numbered_schema(topic, version).await?.map(|(_, schema)| schema))
    }

    /// Returns all versions of a topic's schema, with the latest first.
    ///
    /// # Errors
    /// As for [`Self::schema`].
    pub async fn schemas(&self, topic: &str) -> Result<Vec<Schema>, OpenError> {
        let Some((latest, schema)) = self.numbered_schema(topic, None).await? else { return Ok(Vec::new()) };
        let mut all = vec![schema];
        for version in (0..latest).rev() {
            let Some(schema) = self.schema(topic, Some(version)).await? else { break };
            all.push(schema);
        }
        Ok(all)
    }

    async fn numbered_schema(&self, topic: &str, version: Option<i64>) -> Result<Option<(i64, Schema)>, OpenError> {
        let name = &TopicName::parse(topic)?.partitioned_topic();
        let attempt = move |_, connection: Connection| async move {
            let schema_version = version.map(|version| Bytes::copy_from_slice(&version.to_be_bytes()));
            let ask = |request_id| CommandGetSchema { request_id, topic: name.to_string(), schema_version };
            let Command::GetSchemaResponse(answer) = connection.request(ask).await? else {
                return Err(connection.unexpected());
            };
            match answer.error_code.map(|_| answer.error_code()) {
                None => {
                    let number = answer.schema_version.as_deref().and_then(|bytes| bytes.try_into().ok());
                    Ok(answer.schema.map(|schema| (number.map_or(0, i64::from_be_bytes), schema)))
                }
                Some(ServerError::TopicNotFound) => Ok(None),
                Some(code) => Err(RequestError::Refused { code, message: answer.error_message().to_owned() }),
            }
        };
        self.retry("get the schema of", topic, || self.ask_any_broker(attempt)).await
    }
}

#[cfg(test)]
mod tests {
    use pulsar_proto::proto::KeyValue;
    use serde_json::json;

    use super::{Codec, SchemaType, of, type_named};

    #[test]
    fn values_have_the_bytes_of_the_java_client() {
        let record = r#"{"type":"record","name":"R","fields":[{"name":"a","type":["null","int"]}]}"#;
        for (name, value, bytes) in [
            ("BYTES", json!("/w=="), &b"\xff"[..]),
            ("STRING", json!("ü"), b"\xc3\xbc"),
            ("BOOLEAN", json!(true), b"\x01"),
            ("INT8", json!(-128), b"\x80"),
            ("INT32", json!(258), b"\0\0\x01\x02"),
            ("TIMESTAMP", json!(-2), b"\xff\xff\xff\xff\xff\xff\xff\xfe"),
            ("FLOAT", json!(1.5), b"\x3f\xc0\0\0"),
            ("JSON", json!({"a": 1}), br#"{"a":1}"#),
            ("AVRO", json!({"a": 1}), b"\x02\x02"),
            ("AVRO", json!({"a": null}), b"\0"),
        ] {
            let codec = Codec::new(&of(type_named(name), record)).unwrap();
            assert_eq!(codec.encode(&value).unwrap(), bytes, "{name}");
            assert_eq!(codec.decode(None, Some(bytes)).unwrap(), value, "{name}");
        }
        let small = Codec::new(&of(SchemaType::Int8, "")).unwrap();
        assert!(small.encode(&json!(128)).is_err() && small.decode(None, Some(b"ab")).is_err());
    }

    #[test]
    fn pairs_are_read_inline_and_separated() {
        let codec = |encoding| {
            let mut schema = of(SchemaType::KeyValue, "\0\0\0\0\0\0\0\0");
            let properties =
                [("key.schema.type", "INT8"), ("value.schema.type", "STRING"), ("kv.encoding.type", encoding)];
            schema.properties = properties.map(|(key, value)| KeyValue { key: key.into(), value: value.into() }).into();
            Codec::new(&schema).unwrap()
        };
        let inline = |payload: &[u8]| codec("INLINE").decode(None, Some(payload)).ok();
        assert_eq!(inline(b"\0\0\0\x01\x07\0\0\0\x01v"), Some(json!({"key": 7, "value": "v"})));
        assert_eq!(inline(b"\0\0\0\x01\x07\xff\xff\xff\xff"), Some(json!({"key": 7, "value": null})));
        assert_eq!(inline(b"\x7f\xff\xff\xff\x07"), None);
        assert_eq!(codec("SEPARATED").decode(Some(b"\x07"), None).unwrap(), json!({"key": 7, "value": null}));
    }
}
