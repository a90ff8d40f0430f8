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
//! | 7 | role, client id, topic | the [`Backlog`] of a routed session |
//! | 7 | topic, [`PageKey`] | a [`Page`] of its index. To 0.5.0, this is the backlog of a session that does not exist. |
//! | 8 | topic | the position up to which the backlogs of this partition are complete |
//! | 9 | role, client id, topic | a session's progress, as a [`Backlog`]; the owner stores kind 7 in its place |
//! | 10 | | a copy of the mapping rules, as their JSON, for a metadata store that is restored from a backup |

use std::collections::BTreeMap;
use std::sync::Arc;

use broker::api::{LogRecord, Position, TopicName};
use bytes::{Bytes, BytesMut};
use mqtt_proto::{Packet, Publish, QoS, SubscribeOptions, Version};
use prost::Message;
use runtime::HashMap;

use crate::flights::{Change, Delivered, MessageId, Received, Sent, Sequence};
use crate::names::{Filter, Inherited, Scope, Subscription};
use crate::router::{Backlog, Grants, IndexHead, Page, Span, Stamp};
use crate::rules::StoredRules;

const VERSION: u32 = 1;

const HEADER: u32 = 1;
const SUBSCRIPTION: u32 = 2;
const RECEIVED: u32 = 3;
const SENT: u32 = 4;
const DELIVERED: u32 = 5;
const RETAINED: u32 = 6;
const BACKLOG: u32 = 7;
const ROUTED: u32 = 8;
const PROGRESS: u32 = 9;
const RULES: u32 = 10;

/// The identity of a session. Clients of different roles cannot reach each other's sessions.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct SessionKey {
    pub(crate) role: Option<Arc<str>>,
    pub(crate) client_id: Arc<str>,
}

/// A session, and the role list with which it acts.
#[derive(Clone)]
pub(crate) struct Actor {
    pub(crate) key: SessionKey,
    pub(crate) roles: Option<Arc<str>>,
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
    pub(crate) reading: Reading,
}

/// How a session gets the messages of its filters, other than shared and non-persistent ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Reading {
    /// It has a subscription on each topic.
    #[default]
    Own = 0,
    /// It is routed, and has still to delete those subscriptions.
    Leaving = 1,
    Routed = 2,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct StoredBacklog {
    pub(crate) key: SessionKey,
    pub(crate) topic: TopicName,
    pub(crate) backlog: Backlog,
    /// Whether the session is known to have had the permission for the topic.
    pub(crate) is_checked: bool,
    pub(crate) index: Option<IndexHead>,
}

/// What a session's record means to its keeper.
pub(crate) enum KeeperRecord {
    /// The text of a filter, and its subscription if that is routed.
    Filter(SessionKey, String, Option<Subscription>),
    Progress(SessionKey, TopicName, Backlog),
    /// The role list in a header, if it has one.
    Roles(SessionKey, Option<Arc<str>>),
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
    pub(crate) backlogs: Vec<StoredBacklog>,
    /// The pages of each backlog, by their numbers.
    pub(crate) pages: HashMap<(SessionKey, TopicName), BTreeMap<u32, Page>>,
    pub(crate) routed: Vec<(TopicName, Position)>,
    pub(crate) rules: Option<StoredRules>,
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
    #[prost(message, optional, tag = 7)]
    page: Option<PageKey>,
}

#[derive(Message)]
struct PageKey {
    #[prost(string, tag = 1)]
    role: String,
    #[prost(string, tag = 2)]
    client_id: String,
    #[prost(uint32, tag = 3)]
    number: u32,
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
    #[prost(uint32, tag = 9)]
    reading: u32,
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
    #[prost(bool, tag = 5)]
    is_routed: bool,
    /// Absent for the whole namespace.
    #[prost(message, optional, tag = 6)]
    grants: Option<GrantsValue>,
    #[prost(message, repeated, tag = 7)]
    inherited: Vec<InheritedValue>,
}

#[derive(Message)]
struct InheritedValue {
    #[prost(string, tag = 1)]
    path: String,
    #[prost(uint64, tag = 2)]
    since_ms: u64,
}

#[derive(Message)]
struct GrantsValue {
    #[prost(fixed64, repeated, tag = 1)]
    topics: Vec<u64>,
}

#[derive(Message)]
struct BacklogValue {
    #[prost(message, required, tag = 1)]
    through: IdValue,
    #[prost(message, repeated, tag = 2)]
    spans: Vec<SpanValue>,
    #[prost(bool, tag = 3)]
    is_unchecked: bool,
    /// A release that does not know it drops it with its next change of the backlog, which voids the pages.
    #[prost(message, optional, tag = 4)]
    index: Option<IndexValue>,
}

#[derive(Message)]
struct IndexValue {
    #[prost(message, required, tag = 1)]
    after: IdValue,
    /// The numbers of the full pages, without the second.
    #[prost(uint32, tag = 2)]
    first_page: u32,
    #[prost(uint32, tag = 3)]
    end_page: u32,
    #[prost(bytes = "vec", tag = 4)]
    tail: Vec<u8>,
}

/// It has no field of a [`BacklogValue`], so that it is read as an empty one.
#[derive(Message)]
struct PageValue {
    #[prost(message, required, tag = 5)]
    stored_after: IdValue,
    #[prost(bytes = "vec", tag = 6)]
    positions: Vec<u8>,
}

#[derive(Message)]
struct SpanValue {
    #[prost(message, required, tag = 1)]
    after: IdValue,
    #[prost(message, required, tag = 2)]
    last: IdValue,
    #[prost(uint64, tag = 3)]
    epoch: u64,
    #[prost(uint64, tag = 4)]
    generation: u64,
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

#[derive(Clone, Message)]
pub(crate) struct IdValue {
    #[prost(int64, tag = 1)]
    ledger: i64,
    #[prost(int64, tag = 2)]
    entry: i64,
    #[prost(uint32, tag = 3)]
    index: u32,
}

impl Header {
    /// When the session ends, if its client is away.
    pub(crate) fn expires_ms(&self) -> Option<u64> {
        Some(self.disconnected_ms.filter(|_| self.expiry_s != u32::MAX)? + u64::from(self.expiry_s) * 1000)
    }
}

impl Key {
    fn session(&self) -> SessionKey {
        let (role, id) = self.page.as_ref().map_or((&self.owner, &self.client_id), |of| (&of.role, &of.client_id));
        SessionKey { role: (!role.is_empty()).then(|| role.as_str().into()), client_id: id.as_str().into() }
    }
}

impl KeeperRecord {
    pub(crate) fn of(LogRecord { key, value }: &LogRecord) -> Option<KeeperRecord> {
        let is_meant = is_progress(key) || has_kind(key, SUBSCRIPTION) || has_kind(key, HEADER);
        let key = is_meant.then(|| Key::decode(&key[..]))?.ok()?;
        if key.kind == HEADER {
            let roles = value.clone().and_then(parsed::<HeaderValue>).and_then(|header| header.roles);
            return Some(KeeperRecord::Roles(key.session(), roles.map(Arc::from)));
        }
        if key.kind == PROGRESS {
            let backlog = parsed::<BacklogValue>(value.clone()?)?.into();
            return Some(KeeperRecord::Progress(key.session(), TopicName::parse(&key.name).ok()?, backlog));
        }
        let routed =
            value.clone().and_then(|value| subscription_of(key.name.clone(), value)).filter(|one| one.is_routed);
        Some(KeeperRecord::Filter(key.session(), key.name, routed))
    }
}

impl BacklogValue {
    fn of(backlog: &Backlog, is_checked: bool) -> BacklogValue {
        let span = |&Span { after, last, stamp: Stamp { epoch, generation } }| SpanValue {
            after: after.into(),
            last: last.into(),
            epoch,
            generation,
        };
        BacklogValue {
            through: backlog.through.into(),
            spans: backlog.spans.iter().map(span).collect(),
            is_unchecked: !is_checked,
            index: None,
        }
    }
}

impl From<BacklogValue> for Backlog {
    fn from(value: BacklogValue) -> Backlog {
        let span = |SpanValue { after, last, epoch, generation }| Span {
            after: after.into(),
            last: last.into(),
            stamp: Stamp { epoch, generation },
        };
        let mut spans: Vec<Span> = value.spans.into_iter().map(span).collect();
        spans.shrink_to_fit();
        Backlog { through: value.through.into(), spans }
    }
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
    /// Returns the session that has written a record.
    pub(crate) fn of_record(key: &[u8]) -> Option<SessionKey> {
        Key::decode(key).ok().filter(|key| key.kind < RETAINED).map(|key| key.session())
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
            reading: header.reading as u32,
        });
        self.record(HEADER, "", 0, value)
    }

    pub(crate) fn subscription(&self, filter: &str, subscription: Option<&Subscription>) -> LogRecord {
        let value = subscription.map(|subscription| SubscriptionValue {
            options: subscription.options.to_byte().into(),
            identifier: subscription.identifier,
            since_ms: subscription.since_ms,
            scope: subscription.filter.scope.to_string(),
            is_routed: subscription.is_routed,
            grants: subscription.grants.topics().map(|topics| GrantsValue { topics: topics.to_vec() }),
            inherited: (subscription.inherited.iter().cloned())
                .map(|Inherited { path, since_ms }| InheritedValue { path, since_ms })
                .collect(),
        });
        self.record(SUBSCRIPTION, filter, 0, value)
    }

    /// A backlog is given with [`StoredBacklog::is_checked`] and [`StoredBacklog::index`].
    pub(crate) fn backlog(&self, topic: &TopicName, backlog: Option<(&Backlog, bool, Option<IndexHead>)>) -> LogRecord {
        let index_value = |IndexHead { after, pages, tail }| IndexValue {
            after: after.into(),
            first_page: pages.start,
            end_page: pages.end,
            tail,
        };
        let value = backlog.map(|(backlog, is_checked, index)| BacklogValue {
            index: index.map(index_value),
            ..BacklogValue::of(backlog, is_checked)
        });
        self.record(BACKLOG, topic.as_str(), 0, value)
    }

    pub(crate) fn page(&self, topic: &TopicName, number: u32, page: Option<&Page>) -> LogRecord {
        let role = self.role.as_deref().unwrap_or_default().to_owned();
        let of = Some(PageKey { role, client_id: self.client_id.to_string(), number });
        let key = Key { version: VERSION, kind: BACKLOG, name: topic.to_string(), page: of, ..Key::default() };
        let value =
            page.map(|page| PageValue { stored_after: page.stored_after.into(), positions: page.bytes.clone() });
        LogRecord { key: key.encode_to_vec().into(), value: value.map(|value| value.encode_to_vec().into()) }
    }

    pub(crate) fn progress(&self, topic: &TopicName, progress: &Backlog) -> LogRecord {
        self.record(PROGRESS, topic.as_str(), 0, Some(BacklogValue::of(progress, true)))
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
            page: None,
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

pub(crate) fn routed(topic: &TopicName, through: Option<Position>) -> LogRecord {
    let key = Key { version: VERSION, kind: ROUTED, name: topic.to_string(), ..Key::default() };
    let value = through.map(|through| BacklogValue::of(&Backlog::empty(through), true).encode_to_vec().into());
    LogRecord { key: key.encode_to_vec().into(), value }
}

pub(crate) fn rules(rules: &StoredRules) -> LogRecord {
    let key = Key { version: VERSION, kind: RULES, ..Key::default() };
    LogRecord { key: key.encode_to_vec().into(), value: Some(rules.encode()) }
}

pub(crate) fn is_progress(key: &[u8]) -> bool {
    has_kind(key, PROGRESS)
}

/// The first two fields tell records apart without decoding them.
fn has_kind(key: &[u8], kind: u32) -> bool {
    key.starts_with(&[1 << 3, VERSION as u8, 2 << 3, kind as u8])
}

fn subscription_of(text: String, value: Bytes) -> Option<Subscription> {
    let SubscriptionValue { options, identifier, since_ms, scope, is_routed, grants, inherited } = parsed(value)?;
    let filter = Filter::parse(text, &Scope::parse(&scope)?).ok()?;
    let options = SubscribeOptions::from_byte(u8::try_from(options).ok()?)?;
    let grants = grants.map_or(Grants::Namespace, |listed| Grants::Topics(listed.topics.into()));
    let inherited =
        inherited.into_iter().map(|InheritedValue { path, since_ms }| Inherited { path, since_ms }).collect();
    Some(Subscription { filter, options, identifier, since_ms, is_routed, grants, inherited })
}

pub(crate) fn page_of(value: Bytes) -> Option<Page> {
    let PageValue { stored_after, positions } = parsed(value)?;
    Page::decode(positions, stored_after.into())
}

/// Returns the filter of a record, if it is that of a shared subscription.
pub(crate) fn shared_filter(key: &[u8], value: &[u8]) -> Option<Filter> {
    let key = has_kind(key, SUBSCRIPTION).then(|| Key::decode(key))?.ok()?;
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
        if key.kind == RULES {
            self.rules = Some(StoredRules::decode(&value).ok()?);
            return Some(());
        }
        if let Some(PageKey { number, .. }) = key.page.as_ref().filter(|_| key.kind == BACKLOG) {
            let pages = self.pages.entry((key.session(), TopicName::parse(&key.name).ok()?)).or_default();
            pages.insert(*number, page_of(value)?);
            return Some(());
        }
        if key.kind == BACKLOG || key.kind == ROUTED {
            let (topic, mut value) = (TopicName::parse(&key.name).ok()?, parsed::<BacklogValue>(value)?);
            let index = value.index.take().map(|IndexValue { after, first_page, end_page, tail }| IndexHead {
                after: after.into(),
                pages: first_page..end_page,
                tail,
            });
            let (is_checked, backlog) = (!value.is_unchecked, Backlog::from(value));
            match key.kind {
                ROUTED => self.routed.push((topic, backlog.through)),
                _ => self.backlogs.push(StoredBacklog { key: key.session(), topic, backlog, is_checked, index }),
            }
            return Some(());
        }
        let session = self.sessions.entry(key.session()).or_default();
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
                    reading,
                } = parsed(value)?;
                let reading = *[Reading::Own, Reading::Leaving, Reading::Routed].get(reading as usize)?;
                let will = match will {
                    Some(packet) => Some(Will::decode(will_delay_s, packet)?),
                    None => None,
                };
                let (tenant, roles) = (tenant.map(Arc::from), roles.map(Arc::from));
                session.header = Header {
                    is_persistent,
                    has_prefix,
                    expiry_s,
                    roles,
                    disconnected_ms,
                    will,
                    tenant,
                    connection,
                    reading,
                };
            }
            SUBSCRIPTION => {
                session.subscriptions.reserve_exact(usize::from(session.subscriptions.is_empty()));
                session.subscriptions.push(subscription_of(key.name, value)?);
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

impl From<Position> for IdValue {
    fn from(position: Position) -> Self {
        MessageId { position, index: 0 }.into()
    }
}

impl From<IdValue> for Position {
    fn from(id: IdValue) -> Self {
        MessageId::from(id).position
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
                is_routed: false,
                grants: Grants::Namespace,
                inherited: Box::default(),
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
        assert_eq!(
            contents,
            Contents { sessions: HashMap::from_iter([(key, session)]), retained, ..Contents::default() }
        );
        assert!(contents.add(b"\x08\x02\x10\x01", Bytes::new()).unwrap_err().contains("version 2"));
        assert_eq!(digest(&["a", "bc"]), 0xba78_16bf_8f01_cfea);
    }

    #[test]
    fn golden_records_of_a_routed_session() {
        let (key, topic) = (SessionKey { role: None, client_id: "c".into() }, TopicName::parse("a/b/c").unwrap());
        let header = Header { reading: Reading::Routed, ..Header::default() };
        let filter = b"\x08\x01\x22\x11persistent://a/b/\x28\x01";
        let subscription = subscription_of("#".into(), Bytes::from_static(filter)).filter(|one| one.is_routed);
        let spans = vec![Span::of_entry(Position::new(1, 3), Stamp { epoch: 4, generation: 5 })];
        let backlog = Backlog { through: Position::new(1, 9), spans };
        let waiting =
            b"\x0a\x04\x08\x01\x10\x09\x12\x10\x0a\x04\x08\x01\x10\x02\x12\x04\x08\x01\x10\x03\x18\x04\x20\x05\x18\x01";
        let golden: [(LogRecord, &[u8], &[u8]); 5] = [
            (key.header(Some(&header)), b"\x08\x01\x10\x01\x22\x01c", b"\x08\0\x48\x02"),
            (key.subscription("#", subscription.as_ref()), b"\x08\x01\x10\x02\x22\x01c\x2a\x01#", filter),
            (
                key.backlog(&topic, Some((&backlog, false, None))),
                b"\x08\x01\x10\x07\x22\x01c\x2a\x12persistent://a/b/c",
                waiting,
            ),
            (routed(&topic, Some(backlog.through)), b"\x08\x01\x10\x08\x2a\x12persistent://a/b/c", &waiting[..6]),
            (key.progress(&topic, &backlog), b"\x08\x01\x10\x09\x22\x01c\x2a\x12persistent://a/b/c", &waiting[..24]),
        ];
        let mut contents = Contents::default();
        for (record, key, value) in golden {
            assert_eq!(record, LogRecord { key: key.into(), value: Some(value.into()) });
            assert_eq!(contents.add(key, value.into()).is_err(), is_progress(key));
        }
        assert_eq!(
            (&contents.sessions[&key].header, contents.routed),
            (&header, vec![(topic.clone(), backlog.through)])
        );
        assert_eq!(contents.backlogs, [StoredBacklog { key, topic, backlog, is_checked: false, index: None }]);
    }

    #[test]
    fn golden_index_of_a_backlog() {
        let (key, topic) =
            (SessionKey { role: Some("r".into()), client_id: "c".into() }, TopicName::parse("a/b/c").unwrap());
        let (backlog, page) = (Backlog::empty(Position::new(1, 9)), Page::decode(vec![0, 2, 3], Position::new(7, 8)));
        let head = IndexHead { after: Position::new(1, 2), pages: 4..5, tail: vec![0, 2, 9] };
        let golden: [(LogRecord, &[u8], &[u8]); 2] = [
            (
                key.backlog(&topic, Some((&backlog, true, Some(head.clone())))),
                b"\x08\x01\x10\x07\x1a\x01r\x22\x01c\x2a\x12persistent://a/b/c",
                b"\x0a\x04\x08\x01\x10\x09\x22\x0f\x0a\x04\x08\x01\x10\x02\x10\x04\x18\x05\x22\x03\0\x02\x09",
            ),
            (
                key.page(&topic, 4, page.as_ref()),
                b"\x08\x01\x10\x07\x2a\x12persistent://a/b/c\x3a\x08\x0a\x01r\x12\x01c\x18\x04",
                b"\x2a\x04\x08\x07\x10\x08\x32\x03\0\x02\x03",
            ),
        ];
        let mut contents = Contents::default();
        for (record, key, value) in golden {
            assert_eq!(record, LogRecord { key: key.into(), value: Some(value.into()) });
            contents.add(key, value.into()).unwrap();
        }
        assert_eq!(contents.backlogs[0].index, Some(head));
        assert_eq!(contents.pages[&(key, topic)].get(&4), page.as_ref());
    }

    #[test]
    fn golden_inheritance_of_a_filter() {
        let value = Bytes::from_static(b"\x08\x01\x22\x11persistent://a/b/\x28\x01\x3a\x05\x0a\x01d\x10\x07");
        let subscription = subscription_of("#".into(), value.clone()).unwrap();
        assert_eq!(*subscription.inherited, [Inherited { path: "d".into(), since_ms: 7 }]);
        let key = SessionKey { role: None, client_id: "c".into() };
        assert_eq!(key.subscription("#", Some(&subscription)).value, Some(value));
    }

    #[test]
    fn golden_grants_of_a_filter() {
        let key = SessionKey { role: None, client_id: "c".into() };
        for (tail, topics) in
            [(&b""[..], None), (b"\x32\0", Some(&[][..])), (b"\x32\x0a\x0a\x08\x07\0\0\0\0\0\0\0", Some(&[7]))]
        {
            let value = Bytes::from([b"\x08\x01\x22\x11persistent://a/b/\x28\x01", tail].concat());
            let subscription = subscription_of("#".into(), value.clone()).unwrap();
            assert_eq!(subscription.grants.topics(), topics);
            assert_eq!(key.subscription("#", Some(&subscription)).value, Some(value));
        }
    }

    #[test]
    fn golden_copy_of_the_rules() {
        let (key, value) = (Bytes::from_static(b"\x08\x01\x10\x0a"), Bytes::from(crate::fuzz::STORED_RULES));
        let mut contents = Contents::default();
        contents.add(&key, value.clone()).unwrap();
        assert_eq!(rules(&contents.rules.unwrap()), LogRecord { key, value: Some(value) });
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
