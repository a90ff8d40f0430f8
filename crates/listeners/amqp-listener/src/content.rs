//! A message as AMQP clients see it, and its conversion to and from the message that all protocols share.
//!
//! The properties are stored twice: plainly for other protocols, and as native data, so that AMQP clients get back the
//! very bytes. The native data is a stored format:
//!
//! | bytes | content |
//! |--|--|
//! | 1 | version, 1 |
//! | 1 + n | exchange |
//! | 1 + n | routing key |
//! | rest | the properties, as in a content header |
//!
//! A dead letter also has the property [`names::AMQP_DEAD_LETTER`]. No client can copy both: AMQP clients do not see that
//! property and cannot set it, and the others do not see the native data.

use amq_protocol::types::{AMQPValue, FieldTable};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::{Buf, BufMut, Bytes};
use gateway::{Message, Native, Protocol, names};
use serde_json::Value;

use crate::codec::{self, as_integer, short, text_value};
use crate::dead_letters::{MAX_EXTRA_KEYS, extra_keys, without};
use crate::exception::{Code, Exception};
use crate::properties::{Field, Properties};

const VERSION: u8 = 1;

/// The value of [`names::AMQP_DEAD_LETTER`].
const DEAD_LETTER_VERSION: &str = "1";

/// The header with the Unix time, in milliseconds, before which a quorum queue does not deliver a message.
const DELIVERY_TIME: &str = "x-opt-delivery-time";

/// The header that is the key of a message.
const KEY: &str = "key";

/// The most bytes of headers that are made from another protocol's properties. A content header cannot be split, and
/// clients close the connection if it exceeds their frame size, which is 128 KiB by default.
const MAX_CONVERTED_HEADER_BYTES: usize = 120 << 10;

/// The properties that are strings in every protocol.
const PLAIN: [(Field, &str); 4] = [
    (Field::ContentType, names::CONTENT_TYPE),
    (Field::CorrelationId, names::CORRELATION_ID),
    (Field::ReplyTo, names::REPLY_TO),
    (Field::MessageId, names::MESSAGE_ID),
];

/// A published or delivered message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Content {
    /// At most 255 bytes, like the routing key.
    pub(crate) exchange: String,
    pub(crate) routing_key: String,
    /// Valid properties, as in a content header.
    pub(crate) properties: Bytes,
    pub(crate) body: Bytes,
    /// Whether a broker has written the header `x-death`. Otherwise that is an application's header like any other.
    pub(crate) is_dead_letter: bool,
}

impl Content {
    /// Returns what a client publishes.
    pub(crate) fn new(exchange: String, routing_key: String, properties: Bytes, body: Bytes) -> Content {
        Content { exchange, routing_key, properties, body, is_dead_letter: false }
    }

    /// Returns the view of a message that has been read from `queue`.
    pub(crate) fn of(message: &Message, queue: &str) -> Content {
        let native = message.native(Protocol::Amqp).and_then(|native| Self::of_native(native.clone(), message));
        native.unwrap_or_else(|| Self::of_other_protocol(message, queue))
    }

    pub(crate) fn properties(&self) -> Properties<'_> {
        Properties::parse(&self.properties).unwrap_or_default()
    }

    pub(crate) fn headers(&self) -> FieldTable {
        self.properties().get(Field::Headers).and_then(codec::decode_table).unwrap_or_default()
    }

    pub(crate) fn set(&mut self, field: Field, value: Option<&[u8]>) {
        self.properties = self.properties().with(field, value).encode().into();
    }

    pub(crate) fn set_header(&mut self, name: &str, value: AMQPValue) {
        let mut headers = self.headers();
        headers.insert(short(name), value);
        self.set(Field::Headers, Some(&codec::encode_table(&headers)));
    }

    /// Checks the headers of a publish, and removes `BCC` from it. Returns all its headers, and the message to store.
    #[inline]
    pub(crate) fn accept(&mut self, now_ms: u64) -> Result<(FieldTable, Message), Exception> {
        let (headers, refuse) = (self.headers(), |why: String| Err(Code::PreconditionFailed.because(why)));
        let is_malformed =
            |name: &&str| headers.inner().get(*name).is_some_and(|keys| !matches!(keys, AMQPValue::FieldArray(_)));
        if let Some(name) = ["CC", "BCC"].into_iter().find(is_malformed) {
            return refuse(format!("the header {name} must be an array of routing keys"));
        }
        if extra_keys(&headers).count() > MAX_EXTRA_KEYS {
            return refuse(format!("the headers CC and BCC have more than {MAX_EXTRA_KEYS} routing keys"));
        }
        let mut message = if headers.contains_key("BCC") {
            let visible = without(headers.clone(), "BCC");
            self.set(Field::Headers, Some(&codec::encode_table(&visible)));
            self.to_message(&visible, now_ms)?
        } else {
            self.to_message(&headers, now_ms)?
        };
        message.deliver_at_ms = deliver_at_ms(&headers, now_ms);
        Ok((headers, message))
    }

    /// Returns the message to store. `headers` are those of this content.
    ///
    /// # Errors
    /// The expiration is not a number of milliseconds.
    pub(crate) fn to_message(&self, headers: &FieldTable, now_ms: u64) -> Result<Message, Exception> {
        let properties = self.properties();
        let seconds = properties.get(Field::Timestamp).and_then(|mut bytes| bytes.try_get_u64().ok());
        let event_time_ms = seconds.and_then(|seconds| seconds.checked_mul(1000));
        let mut message = Message { event_time_ms, ..self.to_bare_message(now_ms) };
        for (field, name) in PLAIN {
            if let Some(value) = properties.get(field) {
                message.push(name, self.properties.slice_ref(value));
            }
        }
        if !self.routing_key.is_empty() {
            message.push(names::ROUTING_KEY, self.routing_key.clone());
        }
        if let Some(text) = properties.get(Field::Expiration).map(String::from_utf8_lossy) {
            let invalid = |_| Code::PreconditionFailed.because(format!("invalid expiration '{text}'"));
            message.push(names::EXPIRES_AT, now_ms.saturating_add(text.parse().map_err(invalid)?).to_string());
        }
        for (name, value) in headers {
            match name.as_str() {
                KEY => message.key = Some(plain_value(value)),
                // An application's header must not make the message expire, or pass for the broker's record.
                names::EXPIRES_AT | names::AMQP_DEAD_LETTER => {}
                name => message.push(name, plain_value(value)),
            }
        }
        Ok(message)
    }

    /// Returns a message with only what [`Self::of`] reads.
    #[inline]
    pub(crate) fn to_bare_message(&self, now_ms: u64) -> Message {
        let native = Some(self.to_native());
        let mut message = Message { body: self.body.clone(), publish_time_ms: now_ms, native, ..Message::default() };
        if self.is_dead_letter {
            message.push(names::AMQP_DEAD_LETTER, DEAD_LETTER_VERSION);
        }
        message
    }

    #[inline]
    fn to_native(&self) -> Native {
        let mut native = Vec::with_capacity(3 + self.exchange.len() + self.routing_key.len() + self.properties.len());
        native.put_u8(VERSION);
        for text in [&self.exchange, &self.routing_key] {
            native.put_u8(u8::try_from(text.len()).expect("names are short strings"));
            native.put_slice(text.as_bytes());
        }
        native.put_slice(&self.properties);
        Native { protocol: Protocol::Amqp, bytes: native.into() }
    }

    /// Any Pulsar producer can write native data, so it is checked like a client's input.
    fn of_native(mut native: Bytes, message: &Message) -> Option<Content> {
        native.try_get_u8().ok().filter(|version| *version == VERSION)?;
        let mut text = || {
            let len = native.try_get_u8().ok().map(usize::from).filter(|len| *len <= native.len())?;
            String::from_utf8(native.split_to(len).to_vec()).ok()
        };
        let (exchange, routing_key) = (text()?, text()?);
        Properties::parse(&native)?;
        let is_dead_letter = message.text(names::AMQP_DEAD_LETTER) == Some(DEAD_LETTER_VERSION);
        Some(Content { exchange, routing_key, properties: native, body: message.body.clone(), is_dead_letter })
    }

    fn of_other_protocol(message: &Message, queue: &str) -> Content {
        let mut properties = Properties::default().with(Field::DeliveryMode, Some(&[2]));
        let (mut headers, mut room) = (FieldTable::default(), MAX_CONVERTED_HEADER_BYTES);
        let mut add_header = |name: &str, value: &[u8]| {
            let bytes = name.len() + value.len() + 6;
            if name.len() <= 255 && bytes <= room && !headers.contains_key(name) {
                room -= bytes;
                headers.insert(short(name), text_value(value));
            }
        };
        message.key.iter().for_each(|key| add_header(KEY, key));
        let routing_key = message.text(names::ROUTING_KEY).filter(|key| key.len() <= 255);
        for property in &message.properties {
            // Most clients decode these properties as UTF-8.
            let is_short_text = property.value.len() <= 255 && str::from_utf8(&property.value).is_ok();
            match (PLAIN.iter().find(|(_, name)| *name == property.name), property.name.as_str()) {
                (Some((field, _)), _) if properties.get(*field).is_some() => {}
                (Some((field, _)), _) if is_short_text => properties = properties.with(*field, Some(&property.value)),
                (Some((_, name)), _) => add_header(&format!("x-{name}"), &property.value),
                (None, names::ROUTING_KEY) if routing_key.is_some() => {}
                (None, names::EXPIRES_AT) if message.expires_at_ms().is_some() => {}
                (None, name) => add_header(name, &property.value),
            }
        }
        let headers = (!headers.inner().is_empty()).then(|| codec::encode_table(&headers));
        let timestamp = message.event_time_ms.filter(|ms| *ms > 0).map(|ms| (ms / 1000).to_be_bytes());
        let expiration = message.expires_at_ms().map(|at| at.saturating_sub(message.publish_time_ms).to_string());
        let properties = properties
            .with(Field::Headers, headers.as_deref())
            .with(Field::Timestamp, timestamp.as_ref().map(|bytes| &bytes[..]))
            .with(Field::Expiration, expiration.as_ref().map(String::as_bytes));
        let routing_key = routing_key.unwrap_or(queue).to_owned();
        Content::new(String::new(), routing_key, properties.encode().into(), message.body.clone())
    }
}

/// Returns the time before which a message with the header `x-delay` waits in the queues that it reaches at once.
pub(crate) fn deliver_at_ms(headers: &FieldTable, now_ms: u64) -> Option<u64> {
    let delay_ms = u64::try_from(as_integer(headers.inner().get("x-delay")?)?).ok();
    delay_ms.filter(|ms| *ms > 0).map(|ms| now_ms.saturating_add(ms))
}

/// Returns the time that the header [`DELIVERY_TIME`] names. As in RabbitMQ, it must be an integer or a timestamp.
pub(crate) fn delivery_time_ms(message: &Message) -> Option<u64> {
    // This spares all other messages the decoding of their headers.
    message.property(DELIVERY_TIME)?;
    match Content::of(message, "").headers().inner().get(DELIVERY_TIME)? {
        AMQPValue::Timestamp(seconds) => Some(seconds.saturating_mul(1000)),
        other => as_integer(other)?.try_into().ok(),
    }
}

/// Strings are themselves, and everything else is JSON.
pub(crate) fn plain_value(value: &AMQPValue) -> Bytes {
    match value {
        AMQPValue::LongString(text) => Bytes::copy_from_slice(text.as_bytes()),
        AMQPValue::ByteArray(bytes) => Bytes::copy_from_slice(bytes.as_slice()),
        other => json(other).to_string().into(),
    }
}

pub(crate) fn json(value: &AMQPValue) -> Value {
    match value {
        AMQPValue::Boolean(value) => (*value).into(),
        AMQPValue::Float(number) => (*number).into(),
        AMQPValue::Double(number) => (*number).into(),
        AMQPValue::DecimalValue(decimal) => (f64::from(decimal.value as i32) / 10f64.powi(decimal.scale.into())).into(),
        AMQPValue::Timestamp(seconds) => (*seconds).into(),
        AMQPValue::LongString(text) => text.to_string().into(),
        AMQPValue::ByteArray(bytes) => BASE64.encode(bytes.as_slice()).into(),
        AMQPValue::FieldArray(values) => values.into_iter().map(json).collect(),
        AMQPValue::FieldTable(fields) => fields.into_iter().map(|(name, value)| (name.as_str(), json(value))).collect(),
        other => as_integer(other).into(),
    }
}

#[cfg(test)]
mod tests {
    use gateway::Property;

    use super::*;
    use crate::codec::table;

    fn plain(properties: &[(&str, &str)]) -> Vec<Property> {
        properties.iter().map(|(name, value)| Property::new(*name, value.to_string())).collect()
    }

    #[test]
    fn the_native_data_of_version_1_is_read_and_written() {
        let native = b"\x01\x01x\x03a.b\xa1\x00\x03t/p\0\0\0\x0f\x03keyS\0\0\0\x01k\x01ns\0\x07\x03500";
        let stored = Message {
            body: "body".into(),
            key: Some("k".into()),
            properties: plain(&[("content-type", "t/p"), ("routing-key", "a.b"), ("expires-at", "1500"), ("n", "7")]),
            publish_time_ms: 1000,
            native: Some(Native { protocol: Protocol::Amqp, bytes: Bytes::from_static(native) }),
            ..Message::default()
        };
        let content = Content::of(&stored, "q");
        assert_eq!((&*content.exchange, &*content.routing_key), ("x", "a.b"));
        assert_eq!(content.headers(), table([("key", text_value("k")), ("n", AMQPValue::ShortInt(7))]));
        assert_eq!(content.to_message(&content.headers(), 1000), Ok(stored));
    }

    fn published(headers: FieldTable) -> Message {
        let mut content = Content::of(&Message::default(), "q");
        content.set(Field::Headers, Some(&codec::encode_table(&headers)));
        content.accept(0).unwrap().1
    }

    #[test]
    fn only_the_broker_marks_a_dead_letter() {
        let letter = Content { is_dead_letter: true, ..Content::of(&Message::default(), "q") };
        let stored = letter.to_message(&FieldTable::default(), 0).unwrap();
        assert_eq!(stored.properties, plain(&[("hulse.amqp-dead-letter", "1"), ("routing-key", "q")]));
        let copied_by_pulsar = Message { native: None, ..stored.clone() };
        let forged = published(table([("hulse.amqp-dead-letter", text_value("1"))]));
        let all = [stored, letter.to_bare_message(0), copied_by_pulsar, forged];
        assert_eq!(all.map(|message| Content::of(&message, "q").is_dead_letter), [true, true, false, false]);
    }

    #[test]
    fn a_delivery_time_is_an_integer_or_a_timestamp() {
        for (value, expected) in [
            (AMQPValue::LongLongInt(7), Some(7)),
            (AMQPValue::Timestamp(7), Some(7000)),
            (AMQPValue::LongInt(-7), None),
            (AMQPValue::Double(7.0), None),
            (text_value("7"), None),
        ] {
            assert_eq!(delivery_time_ms(&published(table([(DELIVERY_TIME, value)]))), expected);
        }
    }

    #[test]
    fn a_message_of_another_protocol_or_with_forged_native_data_is_converted() {
        let long = "c".repeat(256);
        let message = Message {
            key: Some("k".into()),
            properties: plain(&[("a", "1"), ("a", "2"), ("correlation-id", &long), ("reply-to", "r")]),
            event_time_ms: Some(7999),
            native: Some(Native { protocol: Protocol::Amqp, bytes: Bytes::from_static(b"\x01\0\0\x20\0\0\0\0\x01?") }),
            ..Message::default()
        };
        let content = Content::of(&message, "q");
        assert_eq!((&*content.exchange, &*content.routing_key), ("", "q"));
        assert_eq!(content.properties().get(Field::ReplyTo), Some(&b"r"[..]));
        assert_eq!(content.properties().get(Field::Timestamp), Some(&7u64.to_be_bytes()[..]));
        let headers = [("a", text_value("1")), ("key", text_value("k")), ("x-correlation-id", text_value(long))];
        assert_eq!(content.headers(), table(headers));
    }
}
