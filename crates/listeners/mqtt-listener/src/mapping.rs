//! Converts between a PUBLISH and the message that all protocols share.
//!
//! The message's native data is a stored format: one byte of flags, and the *origin*, a big-endian 64-bit hash of the
//! publisher's session by which No Local is decided.
//!
//! | bits | meaning |
//! |--|--|
//! | 0, 1 | QoS |
//! | 2 | retain |
//! | 3 | the payload is UTF-8 |
//! | 4 to 7 | the first property with this name of [`SHARED`] is MQTT's own, not a user property |

use broker::api::discarding::Reason;
use bytes::Bytes;
use gateway::{Message, Native, Property, Protocol, names};
use mqtt_proto::{Id, Properties, Publish, QoS, Value, Version, is_valid_text, topic};

use crate::names::Subscription;

const RETAIN: u8 = 1 << 2;
const UTF8: u8 = 1 << 3;

/// The properties that other protocols have too, with their flags and names.
const SHARED: [(Id, u8, &str); 4] = [
    (Id::MessageExpiry, Native::MQTT_EXPIRY, names::EXPIRES_AT),
    (Id::ContentType, 1 << 5, names::CONTENT_TYPE),
    (Id::ResponseTopic, 1 << 6, names::REPLY_TO),
    (Id::CorrelationData, 1 << 7, names::CORRELATION_ID),
];

/// The flags of a message of another protocol. It is durable, so a subscription gets it at its own QoS.
const FOREIGN: u8 = 0xe0 | QoS::ExactlyOnce as u8;

/// The user properties that stand for a message's key and event time.
#[derive(Clone, Debug, Default)]
pub struct Mapping {
    pub key: Option<String>,
    pub event_time: Option<String>,
    /// A message without an event time gets the time of its arrival.
    pub adds_event_time: bool,
}

/// Who gets a message.
#[derive(Clone, Copy)]
pub(crate) struct Recipient {
    pub(crate) version: Version,
    pub(crate) origin: u64,
}

impl Mapping {
    pub(crate) fn to_message(&self, publish: Publish, origin: u64, now_ms: u64) -> Message {
        let Publish { qos, retain, properties, payload, .. } = publish;
        let user = |name: &Option<String>| properties.user(name.as_ref()?);
        let mut message = Message {
            body: payload,
            key: user(&self.key).map(|key| Bytes::copy_from_slice(key.as_bytes())),
            event_time_ms: user(&self.event_time)
                .and_then(|ms| ms.parse().ok())
                .or(self.adds_event_time.then_some(now_ms)),
            publish_time_ms: now_ms,
            ..Message::default()
        };
        let is_utf8 = properties.number(Id::PayloadFormat) == Some(1);
        let mut flags = qos as u8 | if retain { RETAIN } else { 0 } | if is_utf8 { UTF8 } else { 0 };
        for (id, flag, name) in SHARED {
            match properties.get(id) {
                Some(Value::Number(seconds)) => message.push(name, (now_ms + u64::from(*seconds) * 1000).to_string()),
                Some(Value::Text(text)) => message.push(name, text.clone()),
                Some(Value::Binary(bytes)) => message.push(name, bytes.clone()),
                Some(Value::Pair(..)) | None => continue,
            }
            flags |= flag;
        }
        for (_, value) in properties.0 {
            if let Value::Pair(name, text) = value {
                message.push(name, text);
            }
        }
        let mut native = [flags; 9];
        native[1..].copy_from_slice(&origin.to_be_bytes());
        Message { native: Some(Native { protocol: Protocol::Mqtt, bytes: Bytes::copy_from_slice(&native) }), ..message }
    }

    /// Builds the one packet for all subscriptions of a client that match `path`, without a packet identifier. Returns
    /// `None` if none of them wants it.
    pub(crate) fn to_publish<'a>(
        &self,
        message: Message,
        path: &str,
        subscriptions: impl Iterator<Item = &'a Subscription> + Clone,
        recipient: Recipient,
        now_ms: u64,
    ) -> Option<Publish> {
        let (flags, origin) = native_of(&message);
        let wanting = subscriptions.filter(|of| !(of.options.no_local && origin == Some(recipient.origin)));
        let best = wanting.clone().max_by_key(|subscription| subscription.options.qos)?;
        let mut publish = Publish {
            qos: QoS::from_bits(flags).unwrap_or(QoS::ExactlyOnce).min(best.options.qos),
            retain: flags & RETAIN != 0 && wanting.clone().any(|of| of.options.retain_as_published),
            topic: best.filter.name_of(path),
            ..Publish::default()
        };
        if recipient.version == Version::V5 {
            publish.properties = self.properties_of(&message, flags, now_ms);
            wanting
                .filter_map(|of| of.identifier)
                .for_each(|id| publish.properties.push_number(Id::SubscriptionId, id));
        }
        Some(Publish { payload: message.body, ..publish })
    }

    fn properties_of(&self, message: &Message, mut flags: u8, now_ms: u64) -> Properties {
        let mut properties = Properties::default();
        if flags & UTF8 != 0 {
            properties.push_number(Id::PayloadFormat, 1);
        }
        let added = [
            self.key.clone().zip(message.key.clone()),
            self.event_time.clone().zip(message.event_time_ms.map(|ms| ms.to_string().into())),
        ];
        let added = added.map(|of| {
            of.filter(|(name, _)| message.property(name).is_none()).map(|(name, value)| Property { name, value })
        });
        for property in message.properties.iter().chain(added.iter().flatten()) {
            let shared = SHARED.iter().find(|(_, flag, name)| flags & flag != 0 && *name == property.name);
            if let Some((id, flag, _)) = shared {
                flags &= !flag;
                if let Some(value) = shared_value(*id, &property.value, now_ms) {
                    properties.0.push((*id, value));
                    continue;
                }
            }
            let text = property.text();
            // A packet cannot hold other strings.
            if is_valid_text(&property.name) && is_valid_text(&text) {
                properties.0.push((Id::User, Value::Pair(property.name.clone(), text.into_owned())));
            }
        }
        properties
    }
}

/// Returns the reason to drop a message that expires at this time, if that has come.
pub(crate) fn expiry_reason(expires_ms: Option<u64>, now_ms: u64) -> Option<Reason> {
    Reason::Expired { at_ms: expires_ms?, now_ms }.if_due()
}

/// Whether the payload is what its Payload Format Indicator says.
pub(crate) fn has_stated_format(properties: &Properties, payload: &[u8]) -> bool {
    properties.number(Id::PayloadFormat) != Some(1) || str::from_utf8(payload).is_ok()
}

fn native_of(message: &Message) -> (u8, Option<u64>) {
    match message.native(Protocol::Mqtt).and_then(|native| native.split_first()) {
        Some((flags, origin)) => (*flags, origin.first_chunk().map(|origin| u64::from_be_bytes(*origin))),
        None if message.expires_at_ms().is_some() => (FOREIGN | Native::MQTT_EXPIRY, None),
        None => (FOREIGN, None),
    }
}

/// Returns `None` if MQTT's property cannot have this value.
fn shared_value(id: Id, value: &Bytes, now_ms: u64) -> Option<Value> {
    if id == Id::CorrelationData {
        return u16::try_from(value.len()).is_ok().then(|| Value::Binary(value.clone()));
    }
    let text = str::from_utf8(value).ok().filter(|text| is_valid_text(text))?;
    if id == Id::MessageExpiry {
        let seconds = text.parse::<u64>().ok()?.saturating_sub(now_ms).div_ceil(1000);
        return Some(Value::Number(u32::try_from(seconds).unwrap_or(u32::MAX)));
    }
    (id != Id::ResponseTopic || topic::is_valid_name(text)).then(|| Value::Text(text.to_owned()))
}

#[cfg(test)]
mod tests {
    use mqtt_proto::SubscribeOptions;

    use super::*;
    use crate::names::{Filter, default_scope};

    const RECIPIENT: Recipient = Recipient { version: Version::V5, origin: 1 };

    fn subscription(options: u8, identifier: Option<u32>) -> Subscription {
        let filter = Filter::parse("#".into(), &default_scope()).unwrap();
        Subscription { identifier, ..Subscription::new(filter, SubscribeOptions::from_byte(options).unwrap(), 0) }
    }

    fn pair(name: &str, text: &str) -> (Id, Value) {
        (Id::User, Value::Pair(name.into(), text.into()))
    }

    #[test]
    fn a_publish_comes_back_with_the_rest_of_its_time() {
        let properties = |expiry_s| {
            Properties(vec![
                (Id::PayloadFormat, Value::Number(1)),
                (Id::MessageExpiry, Value::Number(expiry_s)),
                (Id::CorrelationData, Value::Binary(Bytes::from_static(b"\xff"))),
                pair("k", "2"),
                pair("content-type", "of the user"),
                pair("k", "1"),
            ])
        };
        let sent = Publish { qos: QoS::AtLeastOnce, retain: true, topic: "t".into(), ..Publish::default() };
        let mapping = Mapping { key: Some("k".into()), ..Mapping::default() };
        let message = mapping.to_message(Publish { properties: properties(60), ..sent.clone() }, 0x0102, 1000);
        assert_eq!(message.native(Protocol::Mqtt).unwrap(), &b"\x9d\0\0\0\0\0\0\x01\x02"[..]);
        assert_eq!((message.key.as_deref(), message.expires_at_ms()), (Some(&b"2"[..]), Some(61_000)));
        let subscriptions = [subscription(0x0a, None)];
        let at = |now_ms| mapping.to_publish(message.clone(), "t", subscriptions.iter(), RECIPIENT, now_ms);
        assert_eq!(at(5500), Some(Publish { properties: properties(56), ..sent }));
        assert_eq!(
            [60_999, 61_000].map(|now_ms| expiry_reason(message.expires_at_ms(), now_ms).is_some()),
            [false, true]
        );
    }

    #[test]
    fn overlapping_subscriptions_get_one_packet() {
        let (mapping, subscriptions) = (Mapping::default(), [subscription(0, Some(7)), subscription(0x06, Some(8))]);
        for (origin, qos, identifiers) in [(2, QoS::AtLeastOnce, &[7, 8][..]), (1, QoS::AtMostOnce, &[7])] {
            let message = mapping.to_message(Publish { qos: QoS::AtLeastOnce, ..Publish::default() }, origin, 0);
            let publish = mapping.to_publish(message, "t", subscriptions.iter(), RECIPIENT, 0).unwrap();
            let expected: Vec<_> = identifiers.iter().map(|id| (Id::SubscriptionId, Value::Number(*id))).collect();
            assert_eq!((publish.qos, publish.properties.0), (qos, expected));
        }
    }

    #[test]
    fn a_copied_expiry_is_a_user_property() {
        let amqp = Native { protocol: Protocol::Amqp, bytes: Bytes::new() };
        let expiry = (Id::MessageExpiry, Value::Number(5));
        for (native, expected) in [(None, pair("expires-at", "5000")), (Some(amqp), expiry)] {
            let mut message = Message { native, ..Message::default() };
            message.push("expires-at", "5000");
            let publish = Mapping::default().to_publish(message, "t", [subscription(2, None)].iter(), RECIPIENT, 0);
            assert_eq!(publish.unwrap().properties.0, [expected]);
        }
    }

    #[test]
    fn messages_of_other_protocols_become_valid_packets() {
        let mut message = Message { key: Some("7".into()), event_time_ms: Some(9), ..Message::default() };
        for (name, value) in [("content-type", "a/b"), ("reply-to", "q#"), ("nul", "\0")] {
            message.push(name, value);
        }
        let mapping = Mapping { key: Some("key".into()), event_time: Some("at".into()), adds_event_time: false };
        let publish = mapping.to_publish(message, "t", [subscription(2, None)].iter(), RECIPIENT, 0).unwrap();
        let content_type = (Id::ContentType, Value::Text("a/b".into()));
        assert_eq!(publish.properties.0, [content_type, pair("reply-to", "q#"), pair("key", "7"), pair("at", "9")]);
        assert_eq!(publish.qos, QoS::ExactlyOnce);
    }
}
