//! Builds records. A value of `None` makes the record that removes its key.

use broker::api::{LogRecord, Position, TopicName};
use bytes::Bytes;
use mqtt_proto::Publish;
use prost::Message;

use super::wire::{
    BACKLOG, BacklogValue, DELIVERED, DeliveredValue, GrantsValue, HEADER, HeaderValue, IndexValue, InheritedValue,
    Key, PROGRESS, PageKey, PageValue, RECEIVED, RETAINED, ROUTED, RULES, ReadableValue, ReceivedValue, SENT,
    SUBSCRIPTION, SentValue, SubscriptionValue, VERSION, encode_publish,
};
use super::{Header, SessionKey, Will};
use crate::flights::{Change, Received, Sent, Sequence};
use crate::names::{Inherited, Scope, Subscription};
use crate::router::{Backlog, IndexHead, Page};
use crate::rules::StoredRules;

impl SessionKey {
    pub(crate) fn header(&self, header: Option<&Header>) -> LogRecord {
        let value = header.map(|header| HeaderValue {
            expiry_s: header.expiry_s,
            roles: header.roles.as_deref().map(str::to_owned),
            is_persistent: header.is_persistent,
            disconnected_ms: header.disconnected_ms,
            will: header.will.as_deref().map(Will::encode),
            will_delay_s: header.will.as_ref().map_or(0, |will| will.delay_s),
            overdue_wills: header.overdue_wills.iter().map(Will::encode).collect(),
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
            readable: subscription.readable.0.iter().map(|rules| ReadableValue::of(rules)).collect(),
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
