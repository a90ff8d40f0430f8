//! Encodes the text in a publish request into the bytes that the topic's schema prescribes.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use broker::api::{AvroJson, Schema, SchemaType};
use serde_json::json;

/// Builds the schema of a request. `key` and `value` are each a Pulsar `SchemaInfo` as JSON, with the definition in
/// Base64. Without a schema, messages are strings.
pub(super) fn schema(key: Option<&str>, value: Option<&str>) -> Result<Schema, String> {
    let value = info("valueSchema", value.filter(|text| !text.is_empty()).unwrap_or(r#"{"type":"STRING"}"#))?;
    let Some(key) = key.filter(|text| !text.is_empty()) else { return Ok(value.1) };
    let key = info("keySchema", key)?;
    let mut properties = BTreeMap::from([("kv.encoding.type".to_owned(), "SEPARATED".to_owned())]);
    for (part, (name, schema)) in [("key", &key), ("value", &value)] {
        let kind = if schema.kind == SchemaType::None { "BYTES" } else { schema.kind.name() };
        properties.insert(format!("{part}.schema.name"), name.clone());
        properties.insert(format!("{part}.schema.type"), kind.to_owned());
        properties.insert(format!("{part}.schema.properties"), json!(schema.properties).to_string());
    }
    Ok(Schema { kind: SchemaType::KeyValue, data: Schema::join_key_and_value(&key.1.data, &value.1.data), properties })
}

/// Parses a `SchemaInfo` into its name and its schema.
fn info(field: &str, text: &str) -> Result<(String, Schema), String> {
    let read = || {
        let info = lenient_json::parse(text.as_bytes()).ok()?;
        let kind = SchemaType::from_name(info["type"].as_str()?)?;
        let data = lenient_json::decode_base64(if info["schema"].is_null() { "" } else { info["schema"].as_str()? })
            .ok()?
            .into();
        let properties = lenient_json::from_value::<Option<_>>(info["properties"].clone()).ok()?.unwrap_or_default();
        Some((info["name"].as_str().unwrap_or(kind.name()).to_owned(), Schema { kind, data, properties }))
    };
    read().ok_or_else(|| {
        format!(r#"cannot read {field}: expected {{"type":"JSON","schema":"BASE64"}} or the like, as text"#)
    })
}

/// How the key and the payload of each message are encoded for one schema.
pub(super) struct Encoding {
    /// `None` if keys are plain text.
    key: Option<ValueEncoder>,
    value: ValueEncoder,
}

/// Encodes text as a value of one schema type.
enum ValueEncoder {
    /// An encoding function, and a description of its expected input for error messages.
    Plain(fn(&str) -> Option<Vec<u8>>, &'static str),
    Avro(Box<AvroJson>),
}

impl Encoding {
    pub(super) fn of(schema: &Schema) -> Result<Self, String> {
        let property = |name: &str| schema.properties.get(name).map(String::as_str);
        if property("__charset").is_some_and(|name| !name.eq_ignore_ascii_case("UTF-8")) {
            return Err("only the UTF-8 charset is supported for strings".to_owned());
        }
        if schema.kind != SchemaType::KeyValue {
            return Ok(Self { key: None, value: ValueEncoder::of(schema.kind, &schema.data)? });
        }
        let parts = schema.key_and_value().filter(|_| property("kv.encoding.type") == Some("SEPARATED"));
        let (key, value) = parts.ok_or("only the SEPARATED encoding is supported for key-value schemas")?;
        let kind = |name| property(name).and_then(SchemaType::from_name).unwrap_or(SchemaType::None);
        Ok(Self {
            key: Some(ValueEncoder::of(kind("key.schema.type"), &key)?),
            value: ValueEncoder::of(kind("value.schema.type"), &value)?,
        })
    }

    /// Whether keys have a schema. Such keys are stored in Base64.
    pub(super) fn has_typed_keys(&self) -> bool {
        self.key.is_some()
    }

    pub(super) fn encode(&self, key: Option<String>, value: &str) -> Result<(Option<String>, Vec<u8>), String> {
        let key = match (key, &self.key) {
            (Some(key), Some(writer)) => {
                Some(STANDARD.encode(writer.write(&key).map_err(|why| format!("key: {why}"))?))
            }
            (key, _) => key,
        };
        Ok((key, self.value.write(value).map_err(|why| format!("payload: {why}"))?))
    }
}

impl ValueEncoder {
    fn of(kind: SchemaType, definition: &[u8]) -> Result<Self, String> {
        use SchemaType as Type;
        macro_rules! number {
            ($type:ty, $expected:literal) => {
                Self::Plain(|text| Some(text.parse::<$type>().ok()?.to_be_bytes().to_vec()), $expected)
            };
        }
        // Digits that are out of range would be read as an infinity.
        macro_rules! float {
            ($type:ty, $expected:literal) => {
                Self::Plain(
                    |text| {
                        let number = text.parse::<$type>().ok()?;
                        let has_digits = text.bytes().any(|byte| byte.is_ascii_digit());
                        (number.is_finite() || !has_digits).then(|| number.to_be_bytes().to_vec())
                    },
                    $expected,
                )
            };
        }
        Ok(match kind {
            Type::None | Type::String => Self::Plain(|text| Some(text.into()), "text"),
            Type::Json => Self::Plain(
                |text| serde_json::from_str::<serde::de::IgnoredAny>(text).is_ok().then(|| text.into()),
                "JSON",
            ),
            Type::Boolean => {
                Self::Plain(|text| Some(vec![text.to_ascii_lowercase().parse::<bool>().ok()?.into()]), "true or false")
            }
            Type::Int8 => number!(i8, "a whole number of 8 bits"),
            Type::Int16 => number!(i16, "a whole number of 16 bits"),
            Type::Int32 => number!(i32, "a whole number of 32 bits"),
            Type::Int64 => number!(i64, "a whole number of 64 bits"),
            Type::Float => float!(f32, "a number within the range of a float"),
            Type::Double => float!(f64, "a number within the range of a double"),
            Type::Date | Type::Time | Type::Timestamp => number!(i64, "milliseconds since 1970"),
            Type::Avro => Self::Avro(Box::new(AvroJson::parse(definition).map_err(|error| error.to_string())?)),
            Type::Protobuf
            | Type::ProtobufNative
            | Type::KeyValue
            | Type::External
            | Type::Instant
            | Type::LocalDate
            | Type::LocalTime
            | Type::LocalDateTime => {
                return Err(format!(
                    "values of type {} cannot be encoded from text: use a client library",
                    kind.name()
                ));
            }
        })
    }

    fn write(&self, text: &str) -> Result<Vec<u8>, String> {
        match self {
            Self::Plain(write, expected) => write(text).ok_or_else(|| format!("expected {expected}")),
            Self::Avro(schema) => schema.encode(text).map_err(|error| error.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_becomes_what_readers_expect() {
        let record = r#"{"type":"record","name":"n.R","fields":[{"name":"a","type":["null","int","long","n.R"]}]}"#;
        for (kind, text, expected) in [
            ("STRING", "ü", Some(&b"\xc3\xbc"[..])),
            ("BOOLEAN", "True", Some(b"\x01")),
            ("INT8", "128", None),
            ("INT16", "-2", Some(b"\xff\xfe")),
            ("FLOAT", "1.5", Some(b"\x3f\xc0\0\0")),
            ("FLOAT", "Infinity", Some(b"\x7f\x80\0\0")),
            ("FLOAT", "1e39", None),
            ("JSON", "{", None),
            ("AVRO", r#"{"a":null}"#, Some(b"\0")),
            ("AVRO", r#"{"a":{"long":3}}"#, Some(b"\x04\x06")),
            ("AVRO", r#"{"a":{"n.R":{"a":{"int":-1}}}}"#, Some(b"\x06\x02\x01")),
            ("AVRO", r#"{"a":3}"#, None),
            ("AVRO", r#"{"a":{"string":"x"}}"#, None),
            ("AVRO", "{}", None),
        ] {
            let info = json!({ "type": kind, "schema": STANDARD.encode(record) }).to_string();
            let encoded = Encoding::of(&schema(None, Some(&info)).unwrap()).unwrap().encode(None, text);
            assert_eq!(encoded.ok().map(|(_, bytes)| bytes).as_deref(), expected, "{kind} {text}");
        }
        let pair = Encoding::of(&schema(Some(r#"{"type":"INT8"}"#), None).unwrap()).unwrap();
        assert_eq!(pair.encode(Some("1".to_owned()), "v"), Ok((Some("AQ==".to_owned()), b"v".to_vec())));
    }
}
