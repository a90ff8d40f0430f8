//! The Protocol Buffers of the keys and values, and their conversions.

use broker::api::Position;
use bytes::{Bytes, BytesMut};
use mqtt_proto::{Packet, Publish, QoS, Version};
use prost::Message;

use super::SessionKey;
use crate::acl::ReadRule;
use crate::flights::MessageId;
use crate::router::{Backlog, Span, Stamp};

pub(super) const VERSION: u32 = 1;

pub(super) const HEADER: u32 = 1;
pub(super) const SUBSCRIPTION: u32 = 2;
pub(super) const RECEIVED: u32 = 3;
pub(super) const SENT: u32 = 4;
pub(super) const DELIVERED: u32 = 5;
pub(super) const RETAINED: u32 = 6;
pub(super) const BACKLOG: u32 = 7;
pub(super) const ROUTED: u32 = 8;
pub(super) const PROGRESS: u32 = 9;
pub(super) const RULES: u32 = 10;

#[derive(Message)]
pub(super) struct Key {
    #[prost(uint32, tag = 1)]
    pub(super) version: u32,
    #[prost(uint32, tag = 2)]
    pub(super) kind: u32,
    /// The role or the scope.
    #[prost(string, tag = 3)]
    pub(super) owner: String,
    #[prost(string, tag = 4)]
    pub(super) client_id: String,
    /// The filter, the topic or the path.
    #[prost(string, tag = 5)]
    pub(super) name: String,
    #[prost(uint32, tag = 6)]
    pub(super) packet_id: u32,
    #[prost(message, optional, tag = 7)]
    pub(super) page: Option<PageKey>,
}

#[derive(Message)]
pub(super) struct PageKey {
    #[prost(string, tag = 1)]
    pub(super) role: String,
    #[prost(string, tag = 2)]
    pub(super) client_id: String,
    #[prost(uint32, tag = 3)]
    pub(super) number: u32,
}

// An empty value is a tombstone, so each has a required field.

#[derive(Message)]
pub(super) struct HeaderValue {
    #[prost(uint32, required, tag = 1)]
    pub(super) expiry_s: u32,
    #[prost(bool, tag = 2)]
    pub(super) is_persistent: bool,
    #[prost(uint64, optional, tag = 3)]
    pub(super) disconnected_ms: Option<u64>,
    /// A PUBLISH of MQTT 5.
    #[prost(bytes = "bytes", optional, tag = 4)]
    pub(super) will: Option<Bytes>,
    #[prost(uint32, tag = 5)]
    pub(super) will_delay_s: u32,
    #[prost(string, optional, tag = 15)]
    pub(super) roles: Option<String>,
    #[prost(bool, tag = 6)]
    pub(super) has_prefix: bool,
    /// Earlier releases neither write nor need it.
    #[prost(string, optional, tag = 7)]
    pub(super) tenant: Option<String>,
    #[prost(fixed64, tag = 8)]
    pub(super) connection: u64,
    #[prost(uint32, tag = 9)]
    pub(super) reading: u32,
    /// Each is encoded like `will`.
    #[prost(bytes = "bytes", repeated, tag = 10)]
    pub(super) overdue_wills: Vec<Bytes>,
}

#[derive(Message)]
pub(super) struct SubscriptionValue {
    /// As in a SUBSCRIBE of MQTT 5.
    #[prost(uint32, required, tag = 1)]
    pub(super) options: u32,
    #[prost(uint32, optional, tag = 2)]
    pub(super) identifier: Option<u32>,
    #[prost(uint64, tag = 3)]
    pub(super) since_ms: u64,
    /// The scope that the filter had, which may have been the default one.
    #[prost(string, tag = 4)]
    pub(super) scope: String,
    #[prost(bool, tag = 5)]
    pub(super) is_routed: bool,
    /// Absent for the whole namespace.
    #[prost(message, optional, tag = 6)]
    pub(super) grants: Option<GrantsValue>,
    #[prost(message, repeated, tag = 7)]
    pub(super) inherited: Vec<InheritedValue>,
    /// One for each ACL file. Without any, the filter keeps all that it matches.
    #[prost(message, repeated, tag = 8)]
    pub(super) readable: Vec<ReadableValue>,
}

#[derive(Message)]
pub(super) struct ReadableValue {
    #[prost(message, repeated, tag = 1)]
    pub(super) rules: Vec<ReadRuleValue>,
}

#[derive(Message)]
pub(super) struct ReadRuleValue {
    #[prost(string, tag = 1)]
    pub(super) filter: String,
    #[prost(bool, tag = 2)]
    pub(super) denies: bool,
}

#[derive(Message)]
pub(super) struct InheritedValue {
    #[prost(string, tag = 1)]
    pub(super) path: String,
    #[prost(uint64, tag = 2)]
    pub(super) since_ms: u64,
}

#[derive(Message)]
pub(super) struct GrantsValue {
    #[prost(fixed64, repeated, tag = 1)]
    pub(super) topics: Vec<u64>,
}

#[derive(Message)]
pub(super) struct BacklogValue {
    #[prost(message, required, tag = 1)]
    pub(super) through: IdValue,
    #[prost(message, repeated, tag = 2)]
    pub(super) spans: Vec<SpanValue>,
    #[prost(bool, tag = 3)]
    pub(super) is_unchecked: bool,
    /// A release that does not know it drops it with its next change of the backlog, which voids the pages.
    #[prost(message, optional, tag = 4)]
    pub(super) index: Option<IndexValue>,
}

#[derive(Message)]
pub(super) struct IndexValue {
    #[prost(message, required, tag = 1)]
    pub(super) after: IdValue,
    /// The numbers of the full pages, without the second.
    #[prost(uint32, tag = 2)]
    pub(super) first_page: u32,
    #[prost(uint32, tag = 3)]
    pub(super) end_page: u32,
    #[prost(bytes = "vec", tag = 4)]
    pub(super) tail: Vec<u8>,
}

/// It has no field of a [`BacklogValue`], so that it is read as an empty one.
#[derive(Message)]
pub(super) struct PageValue {
    #[prost(message, required, tag = 5)]
    pub(super) stored_after: IdValue,
    #[prost(bytes = "vec", tag = 6)]
    pub(super) positions: Vec<u8>,
}

#[derive(Message)]
pub(super) struct SpanValue {
    #[prost(message, required, tag = 1)]
    pub(super) after: IdValue,
    #[prost(message, required, tag = 2)]
    pub(super) last: IdValue,
    #[prost(uint64, tag = 3)]
    pub(super) epoch: u64,
    #[prost(uint64, tag = 4)]
    pub(super) generation: u64,
}

#[derive(Message)]
pub(super) struct ReceivedValue {
    /// Empty if the message is known to be stored.
    #[prost(string, required, tag = 1)]
    pub(super) topic: String,
    #[prost(uint64, tag = 2)]
    pub(super) producer: u64,
    #[prost(uint32, tag = 3)]
    pub(super) number: u32,
}

#[derive(Message)]
pub(super) struct SentValue {
    /// 0 once the flight is released.
    #[prost(uint32, required, tag = 1)]
    pub(super) qos: u32,
    #[prost(string, tag = 2)]
    pub(super) topic: String,
    #[prost(message, optional, tag = 3)]
    pub(super) message: Option<IdValue>,
    /// A retained message, as a PUBLISH of MQTT 5. Only a session that changes its broker stores it.
    #[prost(bytes = "bytes", optional, tag = 4)]
    pub(super) retained: Option<Bytes>,
}

#[derive(Message)]
pub(super) struct DeliveredValue {
    #[prost(message, required, tag = 1)]
    pub(super) first: IdValue,
    #[prost(message, required, tag = 2)]
    pub(super) last: IdValue,
}

#[derive(Clone, Message)]
pub(crate) struct IdValue {
    #[prost(int64, tag = 1)]
    pub(super) ledger: i64,
    #[prost(int64, tag = 2)]
    pub(super) entry: i64,
    #[prost(uint32, tag = 3)]
    pub(super) index: u32,
}

impl Key {
    pub(super) fn session(&self) -> SessionKey {
        let (role, id) = self.page.as_ref().map_or((&self.owner, &self.client_id), |of| (&of.role, &of.client_id));
        SessionKey { role: (!role.is_empty()).then(|| role.as_str().into()), client_id: id.as_str().into() }
    }
}

impl BacklogValue {
    pub(super) fn of(backlog: &Backlog, is_checked: bool) -> BacklogValue {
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

impl ReadableValue {
    pub(super) fn of(rules: &[ReadRule]) -> ReadableValue {
        let value = |ReadRule { filter, denies }| ReadRuleValue { filter, denies };
        ReadableValue { rules: rules.iter().cloned().map(value).collect() }
    }

    pub(super) fn into_rules(self) -> Box<[ReadRule]> {
        self.rules.into_iter().map(|ReadRuleValue { filter, denies }| ReadRule { filter, denies }).collect()
    }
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

pub(super) fn encode_publish(publish: &Publish) -> Bytes {
    let (mut packet, id) = (BytesMut::new(), u16::from(publish.qos != QoS::AtMostOnce));
    Packet::Publish(Publish { id, ..publish.clone() }).encode(Version::V5, &mut packet);
    packet.freeze()
}

pub(super) fn decode_publish(packet: Bytes) -> Option<Publish> {
    let Ok(Packet::Publish(publish)) = mqtt_proto::decode(packet, Version::V5) else { return None };
    Some(Publish { id: 0, ..publish })
}
