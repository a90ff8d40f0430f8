//! What a session tells an operator about itself, and how it obeys one.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use broker::api::{NO_TENANT, TopicName};
use mqtt_proto::{Reason, Version, Violation};
use serde::Serialize;
use tokio::sync::oneshot;

use super::Session;
use crate::connection::Cause;
use crate::names::Scope;
use crate::records::SessionKey;

/// The most filters, and the most topics, that a view names.
const MAX_NAMES: usize = 20;

pub(crate) enum Order {
    /// The reply is dropped if the session has no state, or does not use the given topic.
    Describe(oneshot::Sender<View>, Option<Arc<TopicName>>),
    /// Ends the connection with this number. The will is published.
    Disconnect(u64),
    /// Also ends the session, unless its client has connected again.
    Delete(u64),
}

/// What only the connection of a session knows.
pub(crate) struct Attached<'a> {
    pub(crate) version: Version,
    pub(crate) address: Option<SocketAddr>,
    pub(crate) topics: Vec<&'a TopicName>,
}

/// The serialized names are a public interface.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct View {
    client_id: String,
    role: Option<String>,
    pub(crate) connected: bool,
    version: Option<&'static str>,
    address: Option<SocketAddr>,
    broker: String,
    pub(crate) persistent: bool,
    disconnected_at: Option<u64>,
    expires_at: Option<u64>,
    will: Option<String>,
    filter_count: usize,
    filters: Vec<String>,
    publishes_to: BTreeSet<String>,
    /// The name of its Pulsar subscriptions.
    subscription: String,
    /// Whether the router serves it instead of those.
    routed: bool,
    /// The number of entries that wait for a routed session, and the topics that have the most of them. They are known
    /// only on the broker that stores the session.
    backlog: Option<u64>,
    backlog_by_topic: BTreeMap<String, u64>,
    /// All tenants that the session uses.
    pub(crate) tenants: BTreeSet<String>,
    #[serde(skip)]
    pub(crate) connection: u64,
}

impl View {
    /// Returns the key of a session whose backlog a keeper has.
    pub(crate) fn kept(&self) -> Option<SessionKey> {
        let (role, client_id) = (self.role.as_deref().map(Arc::from), self.client_id.as_str().into());
        (self.routed && self.persistent).then_some(SessionKey { role, client_id })
    }

    pub(crate) fn set_backlog(&mut self, mut counts: Vec<(TopicName, u64)>) {
        counts.sort_by_key(|(topic, count)| (Reverse(*count), topic.clone()));
        self.backlog = Some(counts.iter().map(|(_, count)| *count).fold(0, u64::saturating_add));
        self.backlog_by_topic =
            counts.iter().take(MAX_NAMES).map(|(topic, count)| (topic.to_string(), *count)).collect();
    }
}

impl Session {
    /// Returns the cause with which the connection must end, if it must.
    pub(crate) fn obey(&mut self, order: Order, attached: Option<Attached<'_>>) -> Option<Cause> {
        let header = self.header.as_mut()?;
        let why = match order {
            Order::Describe(reply, topic) => {
                if topic.is_some_and(|topic| !self.uses(&topic, attached.as_ref())) {
                    return None;
                }
                // The operator may have stopped waiting.
                let _ = reply.send(self.view(attached.as_ref())?);
                return None;
            }
            Order::Disconnect(connection) | Order::Delete(connection) if connection != header.connection => {
                return None;
            }
            Order::Disconnect(_) => "an operator has closed the connection",
            Order::Delete(_) => {
                header.expiry_s = 0;
                self.record_header();
                "an operator has deleted the session"
            }
        };
        Some(Cause::Refused(Violation { reason: Reason::ADMINISTRATIVE_ACTION, why }))
    }

    fn uses(&self, topic: &TopicName, attached: Option<&Attached<'_>>) -> bool {
        let scope = Scope { domain: topic.domain(), namespace: topic.namespace() };
        self.filters().any(|filter| filter.scope == scope && self.shared.rules().reads(filter.path(), topic))
            || attached.is_some_and(|one| one.topics.iter().any(|own| own.partitioned_topic() == *topic))
    }

    fn view(&self, attached: Option<&Attached<'_>>) -> Option<View> {
        let header = self.header.as_ref()?;
        let will = header.will.as_ref().map(|will| will.publish.topic.clone());
        let will_scope = will.as_ref().and_then(|name| Some(self.shared.settings.scope.split(name)?.0));
        let topics = attached.map_or(&[][..], |one| &one.topics);
        let scopes = self.filters().map(|filter| &filter.scope).chain(&will_scope);
        let tenants = scopes.map(|scope| scope.namespace.tenant()).chain(topics.iter().map(|topic| topic.tenant()));
        let tenants = tenants.chain(header.tenant.as_deref().filter(|tenant| *tenant != NO_TENANT));
        let tenants = tenants.map(str::to_owned).collect();
        Some(View {
            client_id: self.key.client_id.to_string(),
            role: self.key.role.as_deref().map(str::to_owned),
            connected: attached.is_some(),
            version: attached.map(|one| match one.version {
                Version::V31 => "3.1",
                Version::V311 => "3.1.1",
                Version::V5 => "5",
            }),
            address: attached.and_then(|one| one.address),
            broker: self.shared.broker.config().broker_id.clone(),
            persistent: header.is_persistent,
            disconnected_at: header.disconnected_ms,
            expires_at: self.expires_ms(),
            will,
            filter_count: self.subscription_count(),
            filters: self.filters().take(MAX_NAMES).map(|filter| filter.text().to_owned()).collect(),
            publishes_to: topics.iter().take(MAX_NAMES).map(|topic| topic.partitioned_topic().to_string()).collect(),
            subscription: self.subscription_name(),
            routed: self.is_routed(),
            backlog: None,
            backlog_by_topic: BTreeMap::new(),
            tenants,
            connection: header.connection,
        })
    }
}
