//! The record, and its conversion from and to a message.

use std::sync::Arc;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use client::schema::Schema;
use client::{Native, OutgoingMessage};
use pulsar_proto::HulseField;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::RawValue;

use crate::fields::{Headers, Scalar, from_base64, hash, present};
use crate::{Payloads, SchemaName};

/// A message as JSON. The names of the fields are a public interface.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct Record {
    /// Where and when the message was published. These five are ignored in the input.
    topic: Option<String>,
    id: Option<Scalar>,
    time: Option<Scalar>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub partition: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub offset: Option<u64>,
    /// Set if the record does not have the stored bytes, so that a copy would differ from the message.
    #[serde(skip_serializing_if = "Option::is_none")]
    decoded_by: Option<DecodedBy>,
    /// Whether the payload is published without the topic's schema.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub raw: bool,
    /// The schema with which the payload is published, if that is not simply the latest.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub schema: Option<SchemaName>,
    #[serde(skip_serializing_if = "Option::is_none")]
    amqp: Option<Amqp>,
    /// The first byte of MQTT's native data. The rest names the publisher, and that of a copy is another.
    #[serde(skip_serializing_if = "Option::is_none")]
    mqtt_flags: Option<u8>,
    #[serde(skip_serializing_if = "Option::is_none")]
    deliver_at: Option<Scalar>,
    #[serde(skip_serializing_if = "Option::is_none")]
    event_time: Option<Scalar>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<Scalar>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ordering_key_base64: Option<String>,
    #[serde(skip_serializing_if = "Headers::is_empty")]
    headers: Headers,
    /// JSON's `null` is a tombstone, which differs from a missing field.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "present")]
    value: Option<Box<RawValue>>,
    /// The payload, if `value` is missing or its encoding would give other bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    encrypted: bool,
}

/// Where and when a message was published.
pub struct Origin {
    pub topic: String,
    pub id: String,
    pub publish_time_ms: u64,
}

/// A message that is ready to be sent, with the schema that its producer must have.
#[derive(Debug)]
pub struct Publication {
    pub message: OutgoingMessage,
    pub schema: Option<Arc<Schema>>,
    /// The key, the headers or the event time of an AMQP message were changed. Its consumers would not see that
    /// behind the native data, so that was left out.
    pub has_lost_amqp_types: bool,
}

/// What has turned the stored bytes into the JSON of a record.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
enum DecodedBy {
    /// The broker, with the schema registry. The schema ids and the bytes of the key are gone.
    Registry,
}

/// AMQP's native data: the exchange, the routing key, and the properties with their types.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Amqp {
    data_base64: String,
    /// The [`hash_of_fields`] of the message that had this data.
    hash: String,
}

impl Record {
    /// Returns the record of a message, without its value.
    pub fn of(origin: Origin, message: &OutgoingMessage) -> Record {
        let native = |field| message.native.as_ref().filter(|native| native.field == field).map(|native| &native.bytes);
        let amqp = |data: &Bytes| Amqp { data_base64: BASE64_STANDARD.encode(data), hash: hash_of_fields(message) };
        Record {
            topic: Some(origin.topic),
            id: Some(Scalar(origin.id)),
            time: Some(Scalar::of_time(origin.publish_time_ms)),
            amqp: native(HulseField::Amqp).map(amqp),
            mqtt_flags: native(HulseField::Mqtt).and_then(|data| data.first().copied()),
            deliver_at: message.deliver_at_ms.map(Scalar::of_time),
            event_time: message.event_time_ms.filter(|unix_ms| *unix_ms > 0).map(Scalar::of_time),
            key: message.key.clone().filter(|_| !message.key_is_base64).map(Scalar),
            key_base64: message.key.clone().filter(|_| message.key_is_base64),
            ordering_key_base64: message.ordering_key.as_ref().map(|key| BASE64_STANDARD.encode(key)),
            headers: Headers(message.properties.clone()),
            ..Record::default()
        }
    }

    /// Sets the value, and also the payload if the value would not restore it.
    ///
    /// # Errors
    /// Why the payload cannot be decoded. The record then has only its bytes.
    pub fn set_value(&mut self, message: &OutgoingMessage, payloads: &Payloads) -> Result<(), String> {
        if message.is_null {
            self.value = Some(RawValue::NULL.to_owned());
            return Ok(());
        }
        let outcome = payloads.show(self.key_bytes().as_deref(), &message.payload).map(|value| self.value = value);
        if !self.value.as_deref().is_some_and(|value| payloads.restores(value, &message.payload)) {
            self.set_bytes(&message.payload);
        }
        outcome
    }

    pub fn set_bytes(&mut self, payload: &[u8]) {
        self.value_base64 = Some(BASE64_STANDARD.encode(payload));
    }

    pub fn set_encrypted(&mut self, payload: &[u8]) {
        self.set_bytes(payload);
        self.encrypted = true;
    }

    /// Notes that the broker has decoded the message with the schema registry, so that it has no schema of its own.
    pub fn set_decoded_by_registry(&mut self) {
        self.decoded_by = Some(DecodedBy::Registry);
        self.schema = None;
    }

    /// Returns the record as one line, without its end. A terminal may get it through any pipe or file, so all control
    /// characters are escaped, also those that JSON allows.
    pub fn to_line(&self) -> String {
        let line = serde_json::to_string(self).expect("a record has only strings as keys");
        control_characters::escape_lines(&line).into_owned()
    }

    /// Parses a line of the input. The error describes what is wrong with it.
    pub fn parse(text: &[u8]) -> Result<Record, String> {
        // Serde would take an array for the fields in their order.
        if !text.trim_ascii_start().starts_with(b"{") {
            return Err(r#"expected one JSON object in each line, such as {"key":"k","value":"v"}"#.to_owned());
        }
        serde_json::from_slice(text).map_err(|error| error.to_string().replace("line 1 column", "column"))
    }

    /// Returns whether a line begins exactly as those of `hulse tail` do, whatever has happened to its rest.
    pub fn begins_like_tail(text: &[u8]) -> bool {
        let Some(rest) = text.strip_prefix(br#"{"topic":""#) else { return false };
        let (topic, rest) = rest.split_at(rest.iter().position(|byte| *byte == b'"').unwrap_or(0));
        rest.starts_with(br#"","id":""#) && topic.windows(3).any(|part| part == b"://")
    }

    /// Returns whether a line comes from `hulse tail`, also if another program has reformatted it.
    pub fn is_from_tail(text: &[u8]) -> bool {
        let Ok(Value::Object(fields)) = serde_json::from_slice(text) else { return Self::begins_like_tail(text) };
        let is_text = |name: &&str| fields.get(*name).is_some_and(Value::is_string);
        fields.get("topic").and_then(Value::as_str).is_some_and(|topic| topic.contains("://"))
            && ["id", "time"].iter().all(is_text)
            && ["value", "valueBase64"].iter().any(|name| fields.contains_key(*name))
    }

    /// `payloads` are those of `schema`.
    pub(crate) fn into_publication(
        self,
        schema: Option<Arc<Schema>>,
        payloads: &Payloads,
    ) -> Result<Publication, String> {
        if self.encrypted {
            return Err("the message is encrypted, and its copy could not be decrypted".to_owned());
        }
        if self.decoded_by.is_some() {
            return Err(
                "the record was decoded with the schema registry, so its copy would have other bytes: copy it \
                        with `hulse tail --raw`, or remove the field `decodedBy` to publish what the line shows"
                    .to_owned(),
            );
        }
        let payload = self.payload(payloads)?;
        if let Some(text) = &self.key_base64 {
            from_base64("keyBase64", text)?;
            if self.key.is_some() {
                return Err("`key` and `keyBase64` are both given".to_owned());
            }
        }
        let mut message = OutgoingMessage {
            is_null: payload.is_none(),
            payload: payload.unwrap_or_default(),
            key_is_base64: self.key_base64.is_some(),
            key: self.key_base64.or(self.key.map(|key| key.0)),
            ordering_key: self.ordering_key_base64.map(|text| from_base64("orderingKeyBase64", &text)).transpose()?,
            properties: self.headers.0,
            event_time_ms: self.event_time.map(|time| time.to_time("eventTime")).transpose()?,
            deliver_at_ms: self.deliver_at.map(|time| time.to_time("deliverAt")).transpose()?,
            ..OutgoingMessage::default()
        };
        let has_lost_amqp_types = self.amqp.as_ref().is_some_and(|amqp| amqp.hash != hash_of_fields(&message));
        let native = match (self.amqp, self.mqtt_flags) {
            (Some(_), Some(_)) => return Err("`amqp` and `mqttFlags` are both given".to_owned()),
            (Some(amqp), None) if !has_lost_amqp_types => {
                Some(Native { field: HulseField::Amqp, bytes: from_base64("dataBase64", &amqp.data_base64)? })
            }
            (None, Some(flags)) => Some(Native { field: HulseField::Mqtt, bytes: Bytes::from(vec![flags]) }),
            (_, None) => None,
        };
        message.native = native.map(Box::new);
        Ok(Publication { message, schema, has_lost_amqp_types })
    }

    fn key_bytes(&self) -> Option<Vec<u8>> {
        match &self.key_base64 {
            Some(text) => BASE64_STANDARD.decode(text).ok(),
            None => self.key.as_ref().map(|key| key.0.as_bytes().to_vec()),
        }
    }

    /// Returns `None` for a tombstone.
    fn payload(&self, payloads: &Payloads) -> Result<Option<Bytes>, String> {
        let bytes = self.value_base64.as_deref().map(|text| from_base64("valueBase64", text)).transpose()?;
        // What was stored with this very schema is copied even if that does not decode it.
        let stored = |bytes| if self.schema.is_some() { Ok(bytes) } else { payloads.checked(bytes) };
        match (self.value.as_deref(), bytes) {
            (None, None) => Err("`value` is missing; write `\"value\":null` for a tombstone".to_owned()),
            (Some(value), _) if value.get() == "null" => Ok(None),
            (None, Some(bytes)) => stored(bytes).map(Some),
            (Some(value), Some(bytes)) if payloads.keeps(value, self.key_bytes().as_deref(), &bytes) => {
                stored(bytes).map(Some)
            }
            (Some(value), _) => payloads.encode(value).map(Some),
        }
    }
}

impl Publication {
    /// Adds the key unless the message has one, and each header unless it has one of that name.
    pub fn add_missing(&mut self, key: Option<&str>, headers: &[(String, String)]) {
        let message = &mut self.message;
        let key = key.filter(|_| message.key.is_none());
        let is_new = |(name, _): &&(String, String)| message.properties.iter().all(|(own, _)| own != name);
        let added: Vec<_> = headers.iter().filter(is_new).cloned().collect();
        if key.is_some() || !added.is_empty() {
            self.has_lost_amqp_types |= message.native.take_if(|native| native.field == HulseField::Amqp).is_some();
        }
        message.key = message.key.take().or(key.map(str::to_owned));
        message.properties.extend(added);
    }
}

/// Hashes what AMQP's native data repeats. A program that rewrites JSON may sort the headers.
fn hash_of_fields(message: &OutgoingMessage) -> String {
    let mut headers = Vec::from_iter(&message.properties);
    headers.sort_unstable();
    let time = message.event_time_ms.unwrap_or(0).to_be_bytes();
    let headers = headers.into_iter().flat_map(|(name, value)| [name.as_bytes(), value.as_bytes()]);
    hash([&time[..]].into_iter().chain(message.key.as_ref().map(String::as_bytes)).chain(headers))
}
