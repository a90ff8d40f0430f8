//! The records of the system log. This is a stored format: keys and values are Protocol Buffers, and each key has the
//! version of both.
//!
//! | kind | key | value |
//! |--|--|--|
//! | 1 | role, client id | the session's [`Header`]; it is written first and removed last |
//! | 2 | role, client id, filter | a subscription |
//! | 3 | role, client id, packet identifier | [`Received`] |
//! | 4 | role, client id, packet identifier | [`Sent`] |
//! | 5 | role, client id, topic | [`Delivered`] |
//! | 6 | scope, path | a retained message, as an entry |

use std::sync::Arc;

use broker::api::{LogRecord, Position, TopicName};
use bytes::{Bytes, BytesMut};
use mqtt_proto::{Packet, Publish, QoS, SubscribeOptions, Version};
use prost::Message;
use runtime::HashMap;

use crate::flights::{Change, Delivered, MessageId, Received, Sent, Sequence};
use crate::names::{Filter, Scope, Subscription};

const VERSION: u32 = 1;

const HEADER: u32 = 1;
const SUBSCRIPTION: u32 = 2;
const RECEIVED: u32 = 3;
const SENT: u32 = 4;
const DELIVERED: u32 = 5;
const RETAINED: u32 = 6;

/// The identity of a session. Clients of different roles cannot reach each other's sessions.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct SessionKey {
    pub(crate) role: Option<Arc<str>>,
    pub(crate) client_id: Arc<str>,
}

/// What decides when a session ends and when its will is due.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Header {
    /// Whether the session was created to outlive a connection. Otherwise it is stored only for its will and its
    /// shared filters.
    pub(crate) is_persistent: bool,
    /// Whether the Pulsar subscriptions of a session without a role have a prefix before the client id. Only those that
    /// an earlier version has created have none.
    pub(crate) has_prefix: bool,
    /// `u32::MAX` means never.
    pub(crate) expiry_s: u32,
    /// The role list of the last connection, if it had several roles.
    pub(crate) roles: Option<Arc<str>>,
    /// `None` while the client is connected.
    pub(crate) disconnected_ms: Option<u64>,
    pub(crate) will: Option<Box<Will>>,
    /// The tenant that the session is charged to, which may be `NO_TENANT`. `None` until it has a will, a filter or a
    /// flight.
    pub(crate) tenant: Option<Arc<str>>,
    /// A random number for the last connection, or 0 if an earlier release has served that.
    pub(crate) connection: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Will {
    pub(crate) delay_s: u32,
    pub(crate) publish: Publish,
}

/// The content of one partition of the log.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Contents {
    pub(crate) sessions: HashMap<SessionKey, StoredSession>,
    pub(crate) retained: Vec<(Scope, String, Bytes)>,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct StoredSession {
    pub(crate) header: Header,
    pub(crate) subscriptions: Vec<Subscription>,
    pub(crate) flights: Vec<Change>,
    /// The retained messages of some flights, by packet identifier.
    pub(crate) retained: Vec<(u16, Publish)>,
}

#[derive(Message)]
struct Key {
    #[prost(uint32, tag = 1)]
    version: u32,
    #[prost(uint32, tag = 2)]
    kind: u32,
    /// The role or the scope.
    #[prost(string, tag = 3)]
    owner: String,
    #[prost(string, tag = 4)]
    client_id: String,
    /// The filter, the topic or the path.
    #[prost(string, tag = 5)]
    name: String,
    #[prost(uint32, tag = 6)]
    packet_id: u32,
}

// An empty value is a tombstone, so each has a required field.

#[derive(Message)]
struct HeaderValue {
    #[prost(uint32, required, tag = 1)]
    expiry_s: u32,
    #[prost(bool, tag = 2)]
    is_persistent: bool,
    #[prost(uint64, optional, tag = 3)]
    disconnected_ms: Option<u64>,
    /// A PUBLISH of MQTT 5.
    #[prost(bytes = "bytes", optional, tag = 4)]
    will: Option<Bytes>,
    #[prost(uint32, tag = 5)]
    will_delay_s: u32,
    #[prost(string, optional, tag = 15)]
    roles: Option<String>,
    #[prost(bool, tag = 6)]
    has_prefix: bool,
    /// Earlier releases neither write nor need it.
    #[prost(string, optional, tag = 7)]
    tenant: Option<String>,
    #[prost(fixed64, tag = 8)]
    connection: u64,
}

#[derive(Message)]
struct SubscriptionValue {
    /// As in a SUBSCRIBE of MQTT 5.
    #[prost(uint32, required, tag = 1)]
    options: u32,
    #[prost(uint32, optional, tag = 2)]
    identifier: Option<u32>,
    #[prost(uint64, tag = 3)]
    since_ms: u64,
    /// The scope that the filter had, which may have been the default one.
    #[prost(string, tag = 4)]
    scope: String,
}

#[derive(Message)]
struct ReceivedValue {
    /// Empty if the message is known to be stored.
    #[prost(string, required, tag = 1)]
    topic: String,
    #[prost(uint64, tag = 2)]
    producer: u64,
    #[prost(uint32, tag = 3)]
    number: u32,
}

#[derive(Message)]
struct SentValue {
    /// 0 once the flight is released.
    #[prost(uint32, required, tag = 1)]
    qos: u32,
    #[prost(string, tag = 2)]
    topic: String,
    #[prost(message, optional, tag = 3)]
    message: Option<IdValue>,
    /// A retained message, as a PUBLISH of MQTT 5. Only a session that changes its broker stores it.
    #[prost(bytes = "bytes", optional, tag = 4)]
    retained: Option<Bytes>,
}

#[derive(Message)]
struct DeliveredValue {
    #[prost(message, required, tag = 1)]
    first: IdValue,
    #[prost(message, required, tag = 2)]
    last: IdValue,
}

#[derive(Message)]
struct IdValue {
    #[prost(int64, tag = 1)]
    ledger: i64,
    #[prost(int64, tag = 2)]
    entry: i64,
    #[prost(uint32, tag = 3)]
    index: u32,
}

impl Will {
    /// Returns a will that keeps no other part of its CONNECT in memory.
    pub(crate) fn copied(delay_s: u32, publish: Publish) -> Box<Will> {
        let will = Will { delay_s, publish };
        Will::decode(delay_s, will.encode()).unwrap_or_else(|| Box::new(will))
    }

    /// Estimates the memory of the will. Its texts are copies of those in the packet, which its payload keeps.
    pub(crate) fn bytes(&self) -> usize {
        2 * self.encode().len() - self.publish.payload.len() + 256 + 64 * self.publish.properties.0.len()
    }

    fn encode(&self) -> Bytes {
        encode_publish(&self.publish)
    }

    fn decode(delay_s: u32, packet: Bytes) -> Option<Box<Will>> {
        Some(Box::new(Will { delay_s, publish: decode_publish(packet)? }))
    }
}

fn encode_publish(publish: &Publish) -> Bytes {
    let (mut packet, id) = (BytesMut::new(), u16::from(publish.qos != QoS::AtMostOnce));
    Packet::Publish(Publish { id, ..publish.clone() }).encode(Version::V5, &mut packet);
    packet.freeze()
}

fn decode_publish(packet: Bytes) -> Option<Publish> {
    let Ok(Packet::Publish(publish)) = mqtt_proto::decode(packet, Version::V5) else { return None };
    Some(Publish { id: 0, ..publish })
}

impl SessionKey {
    /// Returns the session that a record belongs to.
    pub(crate) fn of_record(key: &[u8]) -> Option<SessionKey> {
        let key = Key::decode(key).ok().filter(|key| key.kind != RETAINED)?;
        Some(SessionKey { role: (!key.owner.is_empty()).then(|| key.owner.into()), client_id: key.client_id.into() })
    }

    /// A stable hash. It selects the partition of the log, and marks the session's messages.
    pub(crate) fn digest(&self) -> u64 {
        digest(&[self.role.as_deref().unwrap_or_default(), "\0", &self.client_id])
    }

    pub(crate) fn header(&self, header: Option<&Header>) -> LogRecord {
        let value = header.map(|header| HeaderValue {
            expiry_s: header.expiry_s,
            roles: header.roles.as_deref().map(str::to_owned),
            is_persistent: header.is_persistent,
            disconnected_ms: header.disconnected_ms,
            will: header.will.as_deref().map(Will::encode),
            will_delay_s: header.will.as_ref().map_or(0, |will| will.delay_s),
            has_prefix: header.has_prefix,
            tenant: header.tenant.as_deref().map(str::to_owned),
            connection: header.connection,
        });
        self.record(HEADER, "", 0, value)
    }

    pub(crate) fn subscription(&self, filter: &str, subscription: Option<&Subscription>) -> LogRecord {
        let value = subscription.map(|subscription| SubscriptionValue {
            options: subscription.options.to_byte().into(),
            identifier: subscription.identifier,
            since_ms: subscription.since_ms,
            scope: subscription.filter.scope.to_string(),
        });
        self.record(SUBSCRIPTION, filter, 0, value)
    }

    pub(crate) fn change(&self, change: Change) -> LogRecord {
        self.flight(change, None)
    }

    pub(crate) fn flight(&self, change: Change, retained: Option<&Publish>) -> LogRecord {
        match change {
            Change::Received(id, received) => {
                let value = received.map(|received| match received {
                    Received::InDoubt(Sequence { topic, producer, number }) => {
                        ReceivedValue { topic: topic.to_string(), producer, number }
                    }
                    Received::Stored => ReceivedValue::default(),
                });
                self.record(RECEIVED, "", id, value)
            }
            Change::Sent(id, sent) => {
                let value = sent.map(|sent| match sent {
                    Sent::Published { qos, source } => {
                        let (topic, message) = source.map(|(topic, at)| (topic.to_string(), at.into())).unzip();
                        let retained = retained.map(encode_publish);
                        SentValue { qos: qos as u32, topic: topic.unwrap_or_default(), message, retained }
                    }
                    Sent::Released => SentValue::default(),
                });
                self.record(SENT, "", id, value)
            }
            Change::Delivered(topic, range) => {
                let value = range.map(|range| DeliveredValue { first: range.first.into(), last: range.last.into() });
                self.record(DELIVERED, topic.as_str(), 0, value)
            }
        }
    }

    fn record(&self, kind: u32, name: &str, packet_id: u16, value: Option<impl Message>) -> LogRecord {
        let key = Key {
            version: VERSION,
            kind,
            owner: self.role.as_deref().unwrap_or_default().to_owned(),
            client_id: self.client_id.to_string(),
            name: name.to_owned(),
            packet_id: packet_id.into(),
        };
        LogRecord { key: key.encode_to_vec().into(), value: value.map(|value| value.encode_to_vec().into()) }
    }
}

/// Returns the first 64 bits of the SHA-256 of the concatenated parts.
pub(crate) fn digest(parts: &[&str]) -> u64 {
    let mut context = ring::digest::Context::new(&ring::digest::SHA256);
    parts.iter().for_each(|part| context.update(part.as_bytes()));
    context.finish().as_ref().iter().take(8).fold(0, |hash, byte| hash << 8 | u64::from(*byte))
}

pub(crate) fn retained(scope: &Scope, path: &str, entry: Option<Bytes>) -> LogRecord {
    let key = Key { version: VERSION, kind: RETAINED, owner: scope.to_string(), name: path.into(), ..Key::default() };
    LogRecord { key: key.encode_to_vec().into(), value: entry }
}

/// Returns the filter of a record, if it is that of a shared subscription.
pub(crate) fn shared_filter(key: &[u8], value: &[u8]) -> Option<Filter> {
    // The first two fields tell most records apart without decoding them.
    let key = Key::decode(key.strip_prefix(&[1 << 3, VERSION as u8, 2 << 3, SUBSCRIPTION as u8])?).ok()?;
    let scope = Scope::parse(&SubscriptionValue::decode(value).ok()?.scope)?;
    Filter::parse(key.name, &scope).ok().filter(|filter| filter.group.is_some())
}

impl Contents {
    /// Adds the last record of a key.
    pub(crate) fn add(&mut self, key: &[u8], value: Bytes) -> Result<(), String> {
        let key = Key::decode(key).map_err(|error| error.to_string())?;
        let (version, kind) = (key.version, key.kind);
        if version != VERSION {
            return Err(format!("a record has version {version}, and this broker knows only {VERSION}"));
        }
        self.add_known(key, value).ok_or_else(|| format!("a record of kind {kind} is malformed"))
    }

    fn add_known(&mut self, key: Key, value: Bytes) -> Option<()> {
        if key.kind == RETAINED {
            self.retained.push((Scope::parse(&key.owner)?, key.name, value));
            return Some(());
        }
        let role = (!key.owner.is_empty()).then(|| key.owner.into());
        let session = self.sessions.entry(SessionKey { role, client_id: key.client_id.into() }).or_default();
        let id = u16::try_from(key.packet_id).ok().filter(|id| *id != 0);
        let topic = |name: &str| TopicName::parse(name).ok();
        match key.kind {
            HEADER => {
                let HeaderValue {
                    expiry_s,
                    is_persistent,
                    disconnected_ms,
                    will,
                    will_delay_s,
                    roles,
                    has_prefix,
                    tenant,
                    connection,
                } = parsed(value)?;
                let will = match will {
                    Some(packet) => Some(Will::decode(will_delay_s, packet)?),
                    None => None,
                };
                let (tenant, roles) = (tenant.map(Arc::from), roles.map(Arc::from));
                session.header =
                    Header { is_persistent, has_prefix, expiry_s, roles, disconnected_ms, will, tenant, connection };
            }
            SUBSCRIPTION => {
                let SubscriptionValue { options, identifier, since_ms, scope } = parsed(value)?;
                let filter = Filter::parse(key.name, &Scope::parse(&scope)?).ok()?;
                let options = SubscribeOptions::from_byte(u8::try_from(options).ok()?)?;
                session.subscriptions.push(Subscription { filter, options, identifier, since_ms });
            }
            RECEIVED => {
                let ReceivedValue { topic: name, producer, number } = parsed(value)?;
                let received = match name.as_str() {
                    "" => Received::Stored,
                    name => Received::InDoubt(Sequence { topic: topic(name)?, producer, number }),
                };
                session.flights.push(Change::Received(id?, Some(received)));
            }
            SENT => {
                let SentValue { qos, topic: name, message, retained } = parsed(value)?;
                session.retained.extend(id.zip(retained.and_then(decode_publish)));
                let sent = match (QoS::from_bits(u8::try_from(qos).ok()?)?, message) {
                    (QoS::AtMostOnce, _) => Sent::Released,
                    (qos, Some(at)) => Sent::Published { qos, source: Some((topic(&name)?, at.into())) },
                    (qos, None) => Sent::Published { qos, source: None },
                };
                session.flights.push(Change::Sent(id?, Some(sent)));
            }
            DELIVERED => {
                let DeliveredValue { first, last } = parsed(value)?;
                let range = Delivered { first: first.into(), last: last.into() };
                session.flights.push(Change::Delivered(topic(&key.name)?, Some(range)));
            }
            _ => return None,
        }
        Some(())
    }
}

fn parsed<T: Message + Default>(value: Bytes) -> Option<T> {
    T::decode(value).ok()
}

impl From<MessageId> for IdValue {
    fn from(MessageId { position, index }: MessageId) -> Self {
        IdValue { ledger: position.ledger.0, entry: position.entry.0, index }
    }
}

impl From<IdValue> for MessageId {
    fn from(IdValue { ledger, entry, index }: IdValue) -> Self {
        MessageId { position: Position::new(ledger, entry), index }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::names::default_scope;

    #[test]
    fn golden_bytes() {
        let key = SessionKey { role: Some("r".into()), client_id: "c".into() };
        let topic = TopicName::parse("a/b/c").unwrap();
        let at = MessageId { position: Position::new(1, 2), index: 3 };
        let publish = Publish { qos: QoS::AtLeastOnce, topic: "w".into(), payload: "x".into(), ..Publish::default() };
        let will = Some(Box::new(Will { delay_s: 4, publish }));
        let session = StoredSession {
            header: Header { is_persistent: true, expiry_s: 9, disconnected_ms: Some(7), will, ..Header::default() },
            subscriptions: vec![Subscription {
                filter: Filter::parse("#".into(), &Scope::parse("persistent://a/b/").unwrap()).unwrap(),
                options: SubscribeOptions::from_byte(5).unwrap(),
                identifier: Some(6),
                since_ms: 7,
            }],
            retained: Vec::new(),
            flights: vec![
                Change::Received(1, Some(Received::InDoubt(Sequence { topic: topic.clone(), producer: 8, number: 9 }))),
                Change::Received(2, Some(Received::Stored)),
                Change::Sent(1, Some(Sent::Published { qos: QoS::ExactlyOnce, source: Some((topic.clone(), at)) })),
                Change::Sent(2, Some(Sent::Released)),
                Change::Delivered(topic, Some(Delivered { first: at, last: at })),
            ],
        };
        let mut records = vec![key.header(Some(&session.header)), key.subscription("#", session.subscriptions.first())];
        records.extend(session.flights.iter().map(|change| key.change(change.clone())));
        records.push(retained(&default_scope(), "p", Some("entry".into())));
        let golden: [(&[u8], &[u8]); 8] = [
            (
                b"\x08\x01\x10\x01\x1a\x01r\x22\x01c",
                b"\x08\x09\x10\x01\x18\x07\x22\x09\x32\x07\0\x01w\0\x01\0x\x28\x04",
            ),
            (b"\x08\x01\x10\x02\x1a\x01r\x22\x01c\x2a\x01#", b"\x08\x05\x10\x06\x18\x07\x22\x11persistent://a/b/"),
            (b"\x08\x01\x10\x03\x1a\x01r\x22\x01c\x30\x01", b"\x0a\x12persistent://a/b/c\x10\x08\x18\x09"),
            (b"\x08\x01\x10\x03\x1a\x01r\x22\x01c\x30\x02", b"\x0a\0"),
            (
                b"\x08\x01\x10\x04\x1a\x01r\x22\x01c\x30\x01",
                b"\x08\x02\x12\x12persistent://a/b/c\x1a\x06\x08\x01\x10\x02\x18\x03",
            ),
            (b"\x08\x01\x10\x04\x1a\x01r\x22\x01c\x30\x02", b"\x08\0"),
            (
                b"\x08\x01\x10\x05\x1a\x01r\x22\x01c\x2a\x12persistent://a/b/c",
                b"\x0a\x06\x08\x01\x10\x02\x18\x03\x12\x06\x08\x01\x10\x02\x18\x03",
            ),
            (b"\x08\x01\x10\x06\x1a\x1cpersistent://public/default/\x2a\x01p", b"entry"),
        ];
        let mut contents = Contents::default();
        for (record, (key, value)) in records.iter().zip(golden) {
            assert_eq!(*record, LogRecord { key: key.into(), value: Some(value.into()) });
            contents.add(key, value.into()).unwrap();
        }
        let retained = vec![(default_scope(), "p".to_owned(), "entry".into())];
        assert_eq!(contents, Contents { sessions: HashMap::from_iter([(key, session)]), retained });
        assert!(contents.add(b"\x08\x02\x10\x01", Bytes::new()).unwrap_err().contains("version 2"));
        assert_eq!(digest(&["a", "bc"]), 0xba78_16bf_8f01_cfea);
    }

    #[test]
    fn golden_flight_with_its_retained_message() {
        let (key, qos) = (SessionKey { role: None, client_id: "c".into() }, QoS::AtLeastOnce);
        let publish = Publish { qos, retain: true, topic: "r".into(), payload: "x".into(), ..Publish::default() };
        let record = key.flight(Change::Sent(5, Some(Sent::Published { qos, source: None })), Some(&publish));
        let value = Bytes::from_static(b"\x08\x01\x22\x09\x33\x07\0\x01r\0\x01\0x");
        assert_eq!(record.value.as_ref(), Some(&value));
        let mut contents = Contents::default();
        contents.add(&record.key, value).unwrap();
        assert_eq!(contents.sessions[&key].retained, [(5, publish)]);
    }

    #[test]
    fn golden_headers_with_their_optional_fields() {
        let key = SessionKey { role: None, client_id: "c".into() };
        for (tenant, connection, tail) in [
            (None, 0, &b""[..]),
            (Some(""), 0, b"\x3a\0"),
            (Some("t"), 0, b"\x3a\x01t"),
            (None, 7, b"\x41\x07\0\0\0\0\0\0\0"),
        ] {
            let tenant = tenant.map(Arc::from);
            let header =
                Header { is_persistent: true, has_prefix: true, expiry_s: 9, tenant, connection, ..Header::default() };
            let (record, value) =
                (key.header(Some(&header)), Bytes::from([b"\x08\x09\x10\x01\x30\x01", tail].concat()));
            assert_eq!(record.value.as_ref(), Some(&value));
            let mut contents = Contents::default();
            contents.add(&record.key, value).unwrap();
            assert_eq!(contents.sessions[&key].header, header);
        }
    }
}
