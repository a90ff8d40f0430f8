//! The records of the system log. This is a stored format: keys and values are Protocol Buffers, and each key has the
//! version of both.
//!
//! | kind | key | value |
//! |--|--|--|
//! | 1 | role, client id | the session's [`Header`]; it is written first and removed last |
//! | 2 | role, client id, filter | a subscription |
//! | 3 | role, client id, packet identifier | [`Received`](crate::flights::Received) |
//! | 4 | role, client id, packet identifier | [`Sent`](crate::flights::Sent) |
//! | 5 | role, client id, topic | [`Delivered`](crate::flights::Delivered) |
//! | 6 | scope, path | a retained message, as an entry |
//! | 7 | role, client id, topic | the [`Backlog`] of a routed session |
//! | 7 | topic, [`PageKey`](wire::PageKey) | a [`Page`] of its index. To 0.5.0, this is the backlog of a session that does not exist. |
//! | 8 | topic | the position up to which the backlogs of this partition are complete |
//! | 9 | role, client id, topic | a session's progress, as a [`Backlog`]; the owner stores kind 7 in its place |
//! | 10 | | a copy of the mapping rules, as their JSON, for a metadata store that is restored from a backup |

mod decoding;
mod encoding;
#[cfg(test)]
mod tests;
mod wire;

use std::collections::BTreeMap;
use std::sync::Arc;

use broker::api::{Position, TopicName};
use bytes::Bytes;
use mqtt_proto::Publish;
use runtime::HashMap;

pub(crate) use self::decoding::{is_progress, page_of, shared_filter};
pub(crate) use self::encoding::{retained, routed, rules};
pub(crate) use self::wire::IdValue;
use self::wire::{decode_publish, encode_publish};
use crate::flights::Change;
use crate::names::{Scope, Subscription};
use crate::router::{Backlog, IndexHead, Page};
use crate::rules::StoredRules;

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
    /// Whether the session was created to outlive a connection. Otherwise it is stored only for its wills and its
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
    /// The wills of earlier connections that are due and not stored yet, oldest first.
    pub(crate) overdue_wills: Box<[Will]>,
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

impl Header {
    /// When the session ends, if its client is away.
    pub(crate) fn expires_ms(&self) -> Option<u64> {
        Some(self.disconnected_ms.filter(|_| self.expiry_s != u32::MAX)? + u64::from(self.expiry_s) * 1000)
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

impl SessionKey {
    /// A stable hash. It selects the partition of the log, and marks the session's messages.
    pub(crate) fn digest(&self) -> u64 {
        digest(&[self.role.as_deref().unwrap_or_default(), "\0", &self.client_id])
    }
}

/// Returns the first 64 bits of the SHA-256 of the concatenated parts.
pub(crate) fn digest(parts: &[&str]) -> u64 {
    let mut context = ring::digest::Context::new(&ring::digest::SHA256);
    parts.iter().for_each(|part| context.update(part.as_bytes()));
    context.finish().as_ref().iter().take(8).fold(0, |hash, byte| hash << 8 | u64::from(*byte))
}
