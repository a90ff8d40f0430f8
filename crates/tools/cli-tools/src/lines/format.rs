//! A message as one line of JSON, which `hulse tail` prints and `hulse publish` reads.
//!
//! **Invariant:** publishing the line of a message without a schema gives the same key, headers and payload, byte for
//! byte. So JSON in a payload is never parsed and printed again, which would reorder members and round numbers.

use std::fmt;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use client::OutgoingMessage;
use client::schema::{Codec, Schema, SchemaError, SchemaType};
use serde::de::{Error as _, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;
use serde_json::value::{RawValue, to_raw_value};

use crate::{chain, time};

/// The names of the fields are a public interface.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct Line {
    /// Where and when the message was published. These five are ignored in the input.
    pub(super) topic: Option<String>,
    pub(super) id: Option<Scalar>,
    pub(super) time: Option<Scalar>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) partition: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) offset: Option<u64>,
    /// Set if the line does not have the stored bytes, so that a copy may differ from the message.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) decoded_by: Option<DecodedBy>,
    /// Whether the payload is published without the topic's schema.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) raw: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) event_time: Option<Scalar>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) key: Option<Scalar>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) key_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) ordering_key_base64: Option<String>,
    #[serde(skip_serializing_if = "Headers::is_empty")]
    pub(super) headers: Headers,
    /// JSON's `null` is a tombstone, which differs from a missing field.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "present")]
    pub(super) value: Option<Box<RawValue>>,
    /// The payload, if `value` is missing or its encoding would give other bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) value_base64: Option<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) encrypted: bool,
}

/// What has turned the stored bytes into the JSON of a line.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum DecodedBy {
    /// The schema of a Pulsar producer. A topic with that schema encodes the value again.
    Schema,
    /// The broker, with the schema registry. The schema ids and the bytes of the key are gone.
    Registry,
}

/// Text, which the input may also give as a number or a boolean.
#[derive(Debug, Serialize)]
pub(super) struct Scalar(pub(super) String);

/// A JSON object that keeps the order and the repeated names of Kafka's headers.
#[derive(Debug, Default)]
pub(super) struct Headers(pub(super) Vec<(String, String)>);

/// How the payloads of a schema relate to JSON.
pub(super) enum Payloads {
    /// Any bytes.
    Plain,
    Text,
    Json,
    Encoded(Codec),
}

impl Line {
    /// Parses a line of the input. The error describes what is wrong with it.
    pub(super) fn parse(text: &[u8]) -> Result<Line, String> {
        // Serde would take an array for the fields in their order.
        if !text.trim_ascii_start().starts_with(b"{") {
            return Err(r#"expected one JSON object in each line, such as {"key":"k","value":"v"}"#.to_owned());
        }
        serde_json::from_slice(text).map_err(|error| error.to_string().replace("line 1 column", "column"))
    }

    /// Returns whether a line begins exactly as those of `hulse tail` do, whatever has happened to its rest.
    pub(super) fn begins_like_tail(text: &[u8]) -> bool {
        let Some(rest) = text.strip_prefix(br#"{"topic":""#) else { return false };
        let (topic, rest) = rest.split_at(rest.iter().position(|byte| *byte == b'"').unwrap_or(0));
        rest.starts_with(br#"","id":""#) && topic.windows(3).any(|part| part == b"://")
    }

    /// Returns whether a line comes from `hulse tail`, also if another program has reformatted it.
    pub(super) fn is_from_tail(text: &[u8]) -> bool {
        let Ok(Value::Object(fields)) = serde_json::from_slice(text) else { return Self::begins_like_tail(text) };
        let is_text = |name: &&str| fields.get(*name).is_some_and(Value::is_string);
        fields.get("topic").and_then(Value::as_str).is_some_and(|topic| topic.contains("://"))
            && ["id", "time"].iter().all(is_text)
            && ["value", "valueBase64"].iter().any(|name| fields.contains_key(*name))
    }

    /// Sets the value from a payload that is not decoded with a schema. `None` is a tombstone.
    pub(super) fn set_payload(&mut self, payload: Option<&[u8]>, payloads: &Payloads) {
        let Some(payload) = payload else { return self.set_value(&Value::Null) };
        let Ok(text) = std::str::from_utf8(payload) else { return self.set_bytes(payload) };
        let embedded = match payloads {
            // Valid JSON has its line breaks outside of strings.
            Payloads::Json if serde_json::from_str::<&RawValue>(text).is_ok() => {
                embeddable(&text.split(['\n', '\r']).map(str::trim).collect::<String>())
            }
            Payloads::Plain | Payloads::Text | Payloads::Json | Payloads::Encoded(_) => embeddable(text),
        };
        self.value = embedded.or_else(|| to_raw_value(text).ok());
    }

    pub(super) fn set_value(&mut self, value: &Value) {
        self.value = to_raw_value(value).ok();
    }

    pub(super) fn set_bytes(&mut self, payload: &[u8]) {
        self.value_base64 = Some(BASE64_STANDARD.encode(payload));
    }

    pub(super) fn set_event_time(&mut self, unix_ms: u64) {
        self.event_time = match unix_ms {
            0 => None,
            1..=time::LAST_MS => Some(Scalar(time::text(unix_ms))),
            _ => Some(Scalar(unix_ms.to_string())),
        };
    }

    /// Returns the message to publish. The error describes what is wrong with the line.
    pub(super) fn into_message(self, payloads: &Payloads) -> Result<OutgoingMessage, String> {
        if self.encrypted {
            return Err("the message is encrypted, and its copy could not be decrypted".to_owned());
        }
        let payloads = if self.raw { &Payloads::Plain } else { payloads };
        match (self.decoded_by, payloads) {
            (Some(DecodedBy::Registry), _) => {
                return Err(
                    "the record was decoded with the schema registry, so its copy would have other bytes: copy \
                            it with `hulse tail --raw`, or remove the field `decodedBy` to publish what the line shows"
                        .to_owned(),
                );
            }
            (Some(DecodedBy::Schema), Payloads::Plain) => {
                return Err("the value was written with a schema, and this topic has none, so consumers could not decode its \
                            copy: give the topic that schema first, or remove the field `decodedBy` to publish what the line shows"
                    .to_owned());
            }
            (Some(DecodedBy::Schema) | None, _) => {}
        }
        let bytes = self.value_base64.as_deref().map(|text| from_base64("valueBase64", text)).transpose()?;
        let payload = match (self.value.as_deref(), bytes) {
            (None, None) => return Err("`value` is missing; write `\"value\":null` for a tombstone".to_owned()),
            (None, Some(bytes)) => Some(payloads.checked(bytes)?),
            (Some(value), _) if value.get() == "null" => None,
            (Some(value), bytes) => Some(payloads.of_json(value, bytes)?),
        };
        if let Some(text) = &self.key_base64 {
            from_base64("keyBase64", text)?;
            if self.key.is_some() {
                return Err("`key` and `keyBase64` are both given".to_owned());
            }
        }
        let event_time = |Scalar(text)| {
            let unix_ms = text.parse().ok().or_else(|| u64::try_from(time::date(&text)?).ok());
            unix_ms.ok_or("`eventTime` is neither Unix milliseconds nor a time such as 2030-06-28T16:53:08Z")
        };
        Ok(OutgoingMessage {
            is_null: payload.is_none(),
            payload: payload.unwrap_or_default(),
            key_is_base64: self.key_base64.is_some(),
            key: self.key_base64.or(self.key.map(|key| key.0)),
            ordering_key: self.ordering_key_base64.map(|text| from_base64("orderingKeyBase64", &text)).transpose()?,
            properties: self.headers.0,
            event_time_ms: self.event_time.map(event_time).transpose()?,
            ..OutgoingMessage::default()
        })
    }
}

impl Payloads {
    pub(super) fn of(schema: Option<&Schema>) -> Result<Payloads, SchemaError> {
        let Some(schema) = schema else { return Ok(Payloads::Plain) };
        Ok(match schema.r#type() {
            SchemaType::None => Payloads::Plain,
            SchemaType::String => Payloads::Text,
            SchemaType::Json => Payloads::Json,
            _ => Payloads::Encoded(Codec::new(schema)?),
        })
    }

    /// Returns the payload for a line of plain text. With a schema such as Avro's, the text is the value as JSON.
    pub(super) fn of_text(&self, text: Bytes) -> Result<Bytes, String> {
        let Payloads::Encoded(codec) = self else { return self.checked(text) };
        let text = std::str::from_utf8(&text).map_err(mismatch)?;
        let value = serde_json::from_str(text).unwrap_or_else(|_| Value::from(text));
        encode(codec, &value, None)
    }

    /// Returns the payload for the field `value`. `bytes` are those of `valueBase64`.
    fn of_json(&self, value: &RawValue, bytes: Option<Bytes>) -> Result<Bytes, String> {
        let unreadable = |error: serde_json::Error| format!("cannot read `value`: {error}");
        match self {
            Payloads::Encoded(codec) => encode(codec, &serde_json::from_str(value.get()).map_err(unreadable)?, bytes),
            _ if value.get().starts_with('"') => {
                self.checked(serde_json::from_str::<String>(value.get()).map_err(unreadable)?.into())
            }
            _ => Ok(Bytes::copy_from_slice(value.get().as_bytes())),
        }
    }

    /// Returns a payload unless it is known that consumers could not decode it.
    fn checked(&self, payload: Bytes) -> Result<Bytes, String> {
        match self {
            Payloads::Plain => {}
            Payloads::Text => _ = std::str::from_utf8(&payload).map_err(mismatch)?,
            Payloads::Json => _ = serde_json::from_slice::<&RawValue>(&payload).map_err(mismatch)?,
            Payloads::Encoded(codec) => check(codec, &payload)?,
        }
        Ok(payload)
    }
}

fn encode(codec: &Codec, value: &Value, bytes: Option<Bytes>) -> Result<Bytes, String> {
    let payload = match (codec.encode(value), bytes) {
        // The bytes are outdated if the value was edited, or the topic has another schema.
        (_, Some(bytes)) if codec.decode(None, Some(&bytes)).is_ok_and(|decoded| decoded == *value) => {
            return Ok(bytes);
        }
        (Ok(payload), _) => payload,
        (Err(SchemaError::Unsupported(_)), Some(bytes)) => return check(codec, &bytes).map(|()| bytes),
        (Err(SchemaError::Unsupported(kind)), None) => {
            return Err(format!("cannot encode a value of the schema type {kind:?}: give its bytes as `valueBase64`"));
        }
        (Err(error), _) => return Err(mismatch(error)),
    };
    // Avro's encoder leaves out the members for which it has no field, such as misspelled ones.
    match lost_member(value, &codec.decode(None, Some(&payload)).map_err(mismatch)?) {
        Some(name) => Err(format!("the topic's schema has no field `{name}`")),
        None => Ok(payload),
    }
}

fn check(codec: &Codec, payload: &[u8]) -> Result<(), String> {
    match codec.decode(None, Some(payload)) {
        Ok(_) | Err(SchemaError::Unsupported(_)) => Ok(()),
        Err(error) => Err(mismatch(error)),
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

fn mismatch(error: impl std::error::Error) -> String {
    format!("the value does not match the topic's schema: {}", chain(&error))
}

/// Returns a JSON object or array that can stand in a line exactly as it is.
fn embeddable(text: &str) -> Option<Box<RawValue>> {
    let fits = text.starts_with(['{', '[']) && text.ends_with(['}', ']']) && !text.contains(['\n', '\r']);
    fits.then(|| RawValue::from_string(text.to_owned()).ok()).flatten()
}

fn from_base64(field: &str, text: &str) -> Result<Bytes, String> {
    BASE64_STANDARD.decode(text).map(Bytes::from).map_err(|error| format!("`{field}` is not Base64: {error}"))
}

fn present<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Box<RawValue>>, D::Error> {
    Box::<RawValue>::deserialize(deserializer).map(Some)
}

impl<'de> Deserialize<'de> for Scalar {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let raw = Box::<RawValue>::deserialize(deserializer)?;
        match raw.get() {
            text if text.starts_with('"') => serde_json::from_str(text).map(Scalar).map_err(D::Error::custom),
            text if text.starts_with(['{', '[', 'n']) => Err(D::Error::custom("expected a string or a number")),
            text => Ok(Scalar(text.to_owned())),
        }
    }
}

impl Headers {
    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl Serialize for Headers {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|(name, value)| (name, value)))
    }
}

impl<'de> Deserialize<'de> for Headers {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Headers::default())
    }
}

impl<'de> Visitor<'de> for Headers {
    type Value = Headers;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("headers as an object of names and values")
    }

    /// `jq '{key, headers, value}'` writes `null` for a message without headers.
    fn visit_unit<E: serde::de::Error>(self) -> Result<Headers, E> {
        Ok(self)
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut members: A) -> Result<Headers, A::Error> {
        while let Some((name, Scalar(value))) = members.next_entry::<String, Scalar>()? {
            self.0.push((name, value));
        }
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    use client::schema::of;

    use super::*;

    fn message(line: &str, payloads: &Payloads) -> Result<OutgoingMessage, String> {
        Line::parse(line.as_bytes())?.into_message(payloads)
    }

    #[test]
    fn payloads_come_back_byte_for_byte() {
        for (payload, shown) in [
            (Some(&b"hello"[..]), r#""value":"hello""#),
            (Some(b""), r#""value":"""#),
            (None, r#""value":null"#),
            (Some(b"null"), r#""value":"null""#),
            (Some(b"21.50"), r#""value":"21.50""#),
            (Some(br#""quoted""#), r#""value":"\"quoted\"""#),
            (Some(br#"{"b": 1.10, "a": 123456789012345678901}"#), r#""value":{"b": 1.10, "a": 123456789012345678901}"#),
            (Some(b"[1]\n"), r#""value":"[1]\n""#),
            (Some(b"{\n}"), r#""value":"{\n}""#),
            (Some(b"{} {}"), r#""value":"{} {}""#),
            (Some(b"\x1b[2J"), r#""value":"\u001b[2J""#),
            (Some(b"\xff\0"), r#""valueBase64":"/wA=""#),
        ] {
            let mut line = Line::default();
            line.set_payload(payload, &Payloads::Plain);
            let text = serde_json::to_string(&line).unwrap();
            assert_eq!(text, format!(r#"{{"topic":null,"id":null,"time":null,{shown}}}"#));
            let back = message(&text, &Payloads::Plain).unwrap();
            assert_eq!((!back.is_null).then_some(&back.payload[..]), payload);
        }
    }

    #[test]
    fn indented_json_of_a_json_schema_becomes_one_line() {
        let mut line = Line::default();
        line.set_payload(Some(b"{\r\n \"a\": \" x \",\n \"b\": 1\n}\n"), &Payloads::Json);
        assert_eq!(line.value.unwrap().get(), r#"{"a": " x ","b": 1}"#);
    }

    #[test]
    fn keys_headers_and_times_are_read() {
        let line = r#"{"key":7,"headers":{"b":"1","a":2,"b":true},"eventTime":"1970-01-01T00:00:05Z","value":1.50}"#;
        let expected = OutgoingMessage {
            payload: "1.50".into(),
            key: Some("7".to_owned()),
            properties: [("b", "1"), ("a", "2"), ("b", "true")].map(|(name, value)| (name.into(), value.into())).into(),
            event_time_ms: Some(5000),
            ..OutgoingMessage::default()
        };
        assert_eq!(message(line, &Payloads::Plain), Ok(expected));
        let bare = message(r#"{"key":null,"headers":null,"value":"v"}"#, &Payloads::Plain);
        assert_eq!(bare, Ok(Bytes::from("v").into()));
    }

    #[test]
    fn wrong_lines_are_refused() {
        for (line, expected) in [
            ("[]", "one JSON object"),
            ("{", "EOF"),
            (r#"{"vaule":1}"#, "unknown field `vaule`"),
            (r#"{"key":"k"}"#, "`value` is missing"),
            (r#"{"key":{},"value":1}"#, "a string or a number"),
            (r#"{"key":"k","keyBase64":"aw==","value":1}"#, "both given"),
            (r#"{"valueBase64":"?"}"#, "not Base64"),
            (r#"{"eventTime":"today","value":1}"#, "`eventTime`"),
            (r#"{"decodedBy":"registry","value":{"a":1}}"#, "`hulse tail --raw`"),
            (r#"{"decodedBy":"schema","value":{"a":1}}"#, "this topic has none"),
            (r#"{"encrypted":true,"valueBase64":""}"#, "encrypted"),
        ] {
            let error = message(line, &Payloads::Plain).unwrap_err();
            assert!(error.contains(expected), "{line}: {error}");
        }
    }

    #[test]
    fn values_must_match_the_schema() {
        let record = r#"{"type":"record","name":"R","fields":[{"name":"a","type":["null","int"]}]}"#;
        for (kind, line, expected) in [
            (SchemaType::Avro, r#"{"value":{"a":1}}"#, Ok(&b"\x02\x02"[..])),
            (SchemaType::Avro, r#"{"decodedBy":"schema","value":{"a":1}}"#, Ok(&b"\x02\x02"[..])),
            (SchemaType::Avro, r#"{"decodedBy":"registry","value":{"a":1}}"#, Err("--raw")),
            (SchemaType::Avro, r#"{"raw":true,"valueBase64":"/w=="}"#, Ok(&b"\xff"[..])),
            (SchemaType::Avro, r#"{"value":{"A":1}}"#, Err("no field `A`")),
            (SchemaType::Avro, r#"{"value":{"a":"x"}}"#, Err("does not match")),
            (SchemaType::Avro, r#"{"valueBase64":"/w=="}"#, Err("does not match")),
            (SchemaType::Json, r#"{"value":"{"}"#, Err("does not match")),
            (SchemaType::String, r#"{"valueBase64":"/w=="}"#, Err("does not match")),
            (SchemaType::ProtobufNative, r#"{"valueBase64":"/w=="}"#, Ok(&b"\xff"[..])),
            (SchemaType::ProtobufNative, r#"{"value":{}}"#, Err("`valueBase64`")),
        ] {
            match (message(line, &Payloads::of(Some(&of(kind, record))).unwrap()), expected) {
                (Ok(message), Ok(expected)) => assert_eq!(message.payload, expected, "{line}"),
                (Err(error), Err(expected)) => assert!(error.contains(expected), "{line}: {error}"),
                (got, expected) => panic!("{line}: {got:?} instead of {expected:?}"),
            }
        }
    }

    #[test]
    fn the_stored_bytes_are_published_unless_the_value_has_changed() {
        let record = r#"{"type":"record","name":"R","fields":[{"name":"a","type":["int","long"]}]}"#;
        let payloads = Payloads::of(Some(&of(SchemaType::Avro, record))).unwrap();
        for (line, expected) in [
            (r#"{"value":{"a":1},"valueBase64":"AgI="}"#, b"\x02\x02"),
            (r#"{"value":{"a":2},"valueBase64":"AgI="}"#, b"\x00\x04"),
        ] {
            assert_eq!(message(line, &payloads).unwrap().payload, expected[..], "{line}");
        }
    }

    #[test]
    fn only_the_output_of_tail_is_taken_for_it() {
        assert!(Line::is_from_tail(br#"{"topic":"persistent://a/b/c","id":"1:2","time":"x","value":null}"#));
        assert!(!Line::is_from_tail(br#"{"topic":"sports","id":"7","time":"noon","value":1}"#));
        assert!(!Line::is_from_tail(br#"{"key":"k","value":1}"#));
        // A damaged line must be refused, not published as text.
        assert!(Line::is_from_tail(br#"{"topic":"persistent://a/b/c","id":"1:2","time":"x","value":NaN}"#));
    }
}
