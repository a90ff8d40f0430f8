//! Reads records: all of them in a replay, and those that concern a keeper or a group as they are written.

use std::sync::Arc;

use broker::api::{LogRecord, TopicName};
use bytes::Bytes;
use mqtt_proto::{QoS, SubscribeOptions};
use prost::Message;

use super::wire::{
    BACKLOG, BacklogValue, DELIVERED, DeliveredValue, HEADER, HeaderValue, IndexValue, InheritedValue, Key, PROGRESS,
    PageKey, PageValue, RECEIVED, RETAINED, ROUTED, RULES, ReadableValue, ReceivedValue, SENT, SUBSCRIPTION, SentValue,
    SubscriptionValue, VERSION, decode_publish,
};
use super::{Contents, Header, KeeperRecord, Reading, SessionKey, StoredBacklog, Will};
use crate::acl::Readable;
use crate::flights::{Change, Delivered, Received, Sent, Sequence};
use crate::names::{Filter, Inherited, Scope, Subscription};
use crate::router::{Backlog, Grants, IndexHead, Page};
use crate::rules::StoredRules;

impl SessionKey {
    /// Returns the session that has written a record.
    pub(crate) fn of_record(key: &[u8]) -> Option<SessionKey> {
        Key::decode(key).ok().filter(|key| key.kind < RETAINED).map(|key| key.session())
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

pub(crate) fn is_progress(key: &[u8]) -> bool {
    has_kind(key, PROGRESS)
}

/// The first two fields tell records apart without decoding them.
fn has_kind(key: &[u8], kind: u32) -> bool {
    key.starts_with(&[1 << 3, VERSION as u8, 2 << 3, kind as u8])
}

pub(super) fn subscription_of(text: String, value: Bytes) -> Option<Subscription> {
    let SubscriptionValue { options, identifier, since_ms, scope, is_routed, grants, inherited, readable } =
        parsed(value)?;
    let filter = Filter::parse(text, &Scope::parse(&scope)?).ok()?;
    let options = SubscribeOptions::from_byte(u8::try_from(options).ok()?)?;
    let grants = grants.map_or(Grants::Namespace, |listed| Grants::Topics(listed.topics.into()));
    let inherited =
        inherited.into_iter().map(|InheritedValue { path, since_ms }| Inherited { path, since_ms }).collect();
    let readable = Readable(readable.into_iter().map(ReadableValue::into_rules).collect());
    Some(Subscription { filter, options, identifier, since_ms, is_routed, grants, inherited, readable })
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
                    overdue_wills,
                } = parsed(value)?;
                let reading = *[Reading::Own, Reading::Leaving, Reading::Routed].get(reading as usize)?;
                let will = match will {
                    Some(packet) => Some(Will::decode(will_delay_s, packet)?),
                    None => None,
                };
                let overdue_wills = overdue_wills.into_iter().map(|packet| Some(*Will::decode(0, packet)?));
                let (tenant, roles) = (tenant.map(Arc::from), roles.map(Arc::from));
                session.header = Header {
                    is_persistent,
                    has_prefix,
                    expiry_s,
                    roles,
                    disconnected_ms,
                    will,
                    overdue_wills: overdue_wills.collect::<Option<_>>()?,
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
