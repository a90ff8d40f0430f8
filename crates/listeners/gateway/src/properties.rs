//! The properties of a message, and how they are stored. This is a stored format.
//!
//! Pulsar's property values are text. Any other value is stored as those of Kafka's headers are: in Base64, directly
//! followed by the property `__kafka_encoding.NAME`.

use std::borrow::Cow;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use pulsar_proto::proto::KeyValue;

/// The names of the properties that mean the same in every protocol.
pub mod names {
    /// When the message expires, in Unix milliseconds. See [`Message::expires_at_ms`](crate::Message::expires_at_ms).
    pub const EXPIRES_AT: &str = "expires-at";
    /// Says that a broker has written the header `x-death` in the message's native data. The value is the version, 1.
    pub const AMQP_DEAD_LETTER: &str = "hulse.amqp-dead-letter";
    pub const CONTENT_TYPE: &str = "content-type";
    pub const CORRELATION_ID: &str = "correlation-id";
    pub const REPLY_TO: &str = "reply-to";
    pub const MESSAGE_ID: &str = "message-id";
    /// RocketMQ's tag.
    pub const TAGS: &str = "TAGS";
    /// AMQP's routing key.
    pub const ROUTING_KEY: &str = "routing-key";
    /// Marks a message whose body is the stored payload of an entry that cannot be decoded. The value is the reason.
    pub const UNDECODED: &str = "__pulsar_undecoded";
}

const ENCODING_PREFIX: &str = "__kafka_encoding.";

/// MQTT-on-Pulsar's prefix of user properties.
const OLD_USER_PREFIX: &str = "MQTT_PROPERTIES_38_";

/// MQTT-on-Pulsar's name of the expiry time, which is in Unix seconds.
const OLD_EXPIRY: &str = "MQTT_PROPERTIES_2_";

/// The names that MQTT-on-Pulsar and AMQP-on-Pulsar have stored, and what they mean.
const OLD_NAMES: [(&str, &str); 8] = [
    ("MQTT_PROPERTIES_3_", names::CONTENT_TYPE),
    ("MQTT_PROPERTIES_8_", names::REPLY_TO),
    ("MQTT_PROPERTIES_9_", names::CORRELATION_ID),
    ("_bp_.content_type", names::CONTENT_TYPE),
    ("_bp_.correlation_id", names::CORRELATION_ID),
    ("_bp_.reply_to", names::REPLY_TO),
    ("_bp_.message_id", names::MESSAGE_ID),
    ("_pi_.routingKey", names::ROUTING_KEY),
];

/// A property of a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Property {
    pub name: String,
    pub value: Bytes,
}

impl Property {
    pub fn new(name: impl Into<String>, value: impl Into<Bytes>) -> Property {
        Property { name: name.into(), value: value.into() }
    }

    /// Returns the value for a protocol that has only text: in Base64 if it is not UTF-8.
    pub fn text(&self) -> Cow<'_, str> {
        text_or_base64(&self.value)
    }
}

/// Borrows UTF-8, and encodes anything else.
pub(crate) fn text_or_base64(bytes: &[u8]) -> Cow<'_, str> {
    str::from_utf8(bytes).map_or_else(|_| BASE64.encode(bytes).into(), Cow::Borrowed)
}

/// Text that is not Base64 is returned as it is.
pub(crate) fn from_base64(text: String) -> Bytes {
    BASE64.decode(&text).map_or_else(|_| text.into(), Bytes::from)
}

pub(crate) fn to_stored(properties: &[Property]) -> Vec<KeyValue> {
    let mut stored = Vec::with_capacity(properties.len());
    for (at, property) in properties.iter().enumerate() {
        let (name, value) = (&property.name, property.text());
        let could_be_mistaken = |next: &Property| next.name.strip_prefix(ENCODING_PREFIX) == Some(name);
        let encoding = match value {
            Cow::Owned(_) => Some("base64"),
            Cow::Borrowed(_) => properties.get(at + 1).is_some_and(could_be_mistaken).then_some("text"),
        };
        stored.push(KeyValue { key: name.clone(), value: value.into_owned() });
        stored.extend(encoding.map(|value| KeyValue { key: format!("{ENCODING_PREFIX}{name}"), value: value.into() }));
    }
    stored
}

pub(crate) fn from_stored(stored: Vec<KeyValue>) -> Vec<Property> {
    let mut properties = Vec::with_capacity(stored.len());
    let mut stored = stored.into_iter().peekable();
    while let Some(KeyValue { key, value }) = stored.next() {
        let encoding = stored.next_if(|next| {
            next.key.strip_prefix(ENCODING_PREFIX) == Some(&key) && matches!(&*next.value, "base64" | "null" | "text")
        });
        let is_base64 = encoding.is_some_and(|encoding| encoding.value == "base64");
        properties
            .push(renamed(Property { name: key, value: if is_base64 { from_base64(value) } else { value.into() } }));
    }
    properties
}

fn renamed(property: Property) -> Property {
    if let Some(name) = property.name.strip_prefix(OLD_USER_PREFIX) {
        return Property::new(name, property.value);
    }
    if property.name == OLD_EXPIRY
        && let Ok(seconds) = property.text().parse::<u64>()
    {
        return Property::new(names::EXPIRES_AT, seconds.saturating_mul(1000).to_string());
    }
    match OLD_NAMES.iter().find(|(old, _)| *old == property.name) {
        Some((_, name)) => Property::new(*name, property.value),
        None => property,
    }
}
