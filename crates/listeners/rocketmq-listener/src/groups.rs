//! The members of consumer and producer groups, as their heartbeats name them.
//!
//! Consumers divide the queues among themselves, so all they need is the same list of members. Every broker that has a
//! connection for a client gets its heartbeats, and the list comes from the *coordinator*: the owner of the locks' topic.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use broker::api::{Access, BrokerErrorKind, Session};
use futures_util::future::join_all;
use parking_lot::Mutex;
use runtime::HashMap;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::client::{Client, Pusher};
use crate::names;
use crate::refusal::Refusal;
use crate::wire::{Command, code, request};

pub(crate) const MAX_CLIENT_ID_BYTES: usize = 512;

/// The most producer groups of one connection, and the most subscriptions of all its consumer groups together.
const MAX_PER_CONNECTION: usize = 4096;

/// The producer with which a client sends for its consumers. It has no transactions.
const INNER_PRODUCER: &str = "CLIENT_INNER_PRODUCER";

/// The body of a heartbeat.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Heartbeat {
    #[serde(rename = "clientID")]
    client_id: String,
    producer_data_set: Option<Vec<GroupData>>,
    consumer_data_set: Option<Vec<GroupData>>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct GroupData {
    group_name: String,
    subscription_data_set: Option<Vec<Subscription>>,
}

/// What a consumer wants of one topic.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Subscription {
    topic: String,
    pub(crate) sub_string: Option<String>,
    /// When the application subscribed. Some clients send the number in quotes.
    #[serde(default)]
    sub_version: Value,
    pub(crate) expression_type: Option<String>,
}

/// The groups of all connections of this broker.
#[derive(Default)]
pub(crate) struct Groups(Mutex<Members>);

/// Connections are known by their ids.
#[derive(Default)]
struct Members {
    consumers: HashMap<u64, Consumer>,
    consumers_by_group: HashMap<String, BTreeSet<u64>>,
    producer_groups: HashMap<u64, BTreeSet<String>>,
    producers_by_group: HashMap<String, BTreeMap<u64, (Session, Pusher)>>,
}

/// A connection that is in consumer groups.
pub(crate) struct Consumer {
    client_id: String,
    role: Option<Arc<str>>,
    /// For each of its groups, the subscribed topics that it may consume.
    groups: BTreeMap<String, BTreeSet<String>>,
    pusher: Pusher,
}

/// Registers the client in its groups, here and on the brokers that need to know.
pub(crate) async fn heartbeat(client: &Client, request: &Command) -> Result<Command, Refusal> {
    let _order = client.heartbeat_order.lock().await;
    let heartbeat: Heartbeat = request.json()?;
    let subscriptions = heartbeat.consumers().map(|group| group.subscriptions().len().max(1)).sum::<usize>();
    if heartbeat.client_id.len() > MAX_CLIENT_ID_BYTES || subscriptions > MAX_PER_CONNECTION {
        return Err(Refusal::invalid("the heartbeat has too long a client id or too many subscriptions"));
    }
    let mut groups = BTreeMap::new();
    for group in heartbeat.consumers() {
        if let Some(topics) = permitted_topics(client, group).await? {
            groups.insert(group.group_name.clone(), topics);
        }
    }
    let has_producers = heartbeat.producers().count() > 0;
    for group in heartbeat.producers() {
        client.join_producers(group)?;
    }
    let (client_id, role, pusher) =
        (heartbeat.client_id.clone(), client.peer.role.clone(), client.origin.pusher.clone());
    let has_consumers = !groups.is_empty();
    client.shared.groups.set_consumer(client.id(), Some(Consumer { client_id, role, groups, pusher }));
    let again = heartbeat.request();
    client.heartbeat.replace(Some((heartbeat, Instant::now())));
    if client.origin.is_relayed {
        return Ok(Command::success());
    }

    let (shared, mut owners) = (&client.shared, client.relays.owners());
    for (topic, is_needed) in [(&shared.locks.topic, has_consumers), (&shared.held.halves.name, has_producers)] {
        if is_needed && let Some(owner) = client.other_owner(topic).await? {
            owners.retain(|other| *other != owner);
            owners.push(owner);
        }
    }
    // A broker that cannot be reached now gets the heartbeat with the next relay.
    join_all(owners.iter().map(|owner| client.forward(owner, &again))).await;
    Ok(Command::success())
}

/// Removes the client from a producer group, a consumer group, or one of each.
pub(crate) async fn unregister(client: &Client, request: &Command) -> Result<Command, Refusal> {
    // The members that take over must find the client's last offsets.
    let (_commits, _order) = (client.commit_order.lock().await, client.heartbeat_order.lock().await);
    let (producer_group, consumer_group) = (request.fields.get("producerGroup"), request.fields.get("consumerGroup"));
    if let Some((heartbeat, _)) = &mut *client.heartbeat.borrow_mut() {
        let sets =
            [(&mut heartbeat.producer_data_set, producer_group), (&mut heartbeat.consumer_data_set, consumer_group)];
        for (groups, left) in sets {
            groups.iter_mut().for_each(|groups| groups.retain(|group| Some(&*group.group_name) != left));
        }
    }
    if let Some(group) = producer_group {
        client.shared.groups.0.lock().remove_producer(client.id(), group);
    }
    if let Some(group) = consumer_group {
        client.group_queues.close_group(group);
        client.shared.groups.0.lock().remove_consumer(client.id(), group);
    }
    // A broker that cannot be reached loses the relay, and with it the client.
    join_all(client.relays.owners().iter().map(|owner| client.forward(owner, request))).await;
    Ok(Command::success())
}

/// Lists the client ids of a consumer group.
pub(crate) async fn members(client: &Client, request: &Command) -> Result<Command, Refusal> {
    let group = names::group(request.text("consumerGroup")?)?;
    if let Some(owner) = client.other_owner(&client.shared.locks.topic).await? {
        return client.forward(&owner, request).await;
    }
    let members = client.shared.groups.0.lock();
    match members.list(group, client.id(), client.peer.role.as_deref()) {
        // After an error a client keeps its queues, whereas an empty list would make it give them up.
        ids if ids.is_empty() => Err(Refusal::invalid(format!("no consumer for this group, {group}"))),
        ids => Ok(Command::success().with_json(&json!({ "consumerIdList": ids }))),
    }
}

/// Returns the subscribed topics that the client may consume as this group, or `None` if it may consume none of them.
async fn permitted_topics(client: &Client, group: &GroupData) -> Result<Option<BTreeSet<String>>, Refusal> {
    let (name, mut permitted, mut is_denied) = (names::group(&group.group_name)?, BTreeSet::new(), false);
    for Subscription { topic: subscribed, .. } in group.subscriptions() {
        // Clients add their retry topic by themselves, and can do without it.
        if subscribed.starts_with(names::RETRY_PREFIX) {
            continue;
        }
        let Ok(topic) = names::to_pulsar(subscribed, &client.namespace) else { continue };
        // Members with different homes mean different topics by one name.
        let full_name = topic.to_string();
        match client.session.authorize(&Access::Consume { topic, subscription: Some(name.to_owned()) }).await {
            Ok(()) => drop(permitted.insert(full_name)),
            Err(error) if error.kind == BrokerErrorKind::Unauthorized => is_denied = true,
            Err(error) => return Err(error.into()),
        }
    }
    Ok((!is_denied || !permitted.is_empty()).then_some(permitted))
}

impl Heartbeat {
    pub(crate) fn client_id(&self) -> &str {
        &self.client_id
    }

    pub(crate) fn request(&self) -> Command {
        Command::new(request::HEART_BEAT).with_json(self)
    }

    /// Returns a group's subscription to a topic, unless it is older than `version`.
    pub(crate) fn subscription(&self, group: &str, topic: &str, version: i64) -> Option<&Subscription> {
        let group = self.consumers().find(|data| data.group_name == group)?;
        let found = group.subscriptions().iter().find(|subscription| subscription.topic == topic)?;
        let known = found.sub_version.as_i64().or_else(|| found.sub_version.as_str()?.parse().ok());
        (known? >= version).then_some(found)
    }

    fn consumers(&self) -> impl Iterator<Item = &GroupData> {
        self.consumer_data_set.iter().flatten()
    }

    fn producers(&self) -> impl Iterator<Item = &str> {
        self.producer_data_set.iter().flatten().map(|group| &*group.group_name).filter(|name| *name != INNER_PRODUCER)
    }
}

impl GroupData {
    fn subscriptions(&self) -> &[Subscription] {
        self.subscription_data_set.as_deref().unwrap_or_default()
    }
}

impl Client {
    /// Makes the client one of those that are asked about the transactions of a producer group.
    pub(crate) fn join_producers(&self, group: &str) -> Result<(), Refusal> {
        let (group, members) = (names::group(group)?, &mut *self.shared.groups.0.lock());
        let joined = members.producer_groups.entry(self.id()).or_default();
        if joined.contains(group) {
            return Ok(());
        }
        if joined.len() >= MAX_PER_CONNECTION {
            return Err(Refusal::new(code::SYSTEM_BUSY, "the connection has too many producer groups"));
        }
        joined.insert(group.to_owned());
        let producer = (self.session.clone(), self.origin.pusher.clone());
        members.producers_by_group.entry(group.to_owned()).or_default().insert(self.id(), producer);
        Ok(())
    }
}

impl Groups {
    /// Replaces the consumer groups of a connection, and tells the members of those that change.
    pub(crate) fn set_consumer(&self, id: u64, consumer: Option<Consumer>) {
        self.0.lock().set_consumer(id, consumer);
    }

    /// Removes a connection from all groups.
    pub(crate) fn leave(&self, id: u64) {
        let mut members = self.0.lock();
        members.set_consumer(id, None);
        for group in members.producer_groups.remove(&id).unwrap_or_default() {
            members.remove_producer(id, &group);
        }
    }

    pub(crate) fn producers(&self, group: &str) -> Vec<(Session, Pusher)> {
        self.0.lock().producers_by_group.get(group).map(|all| all.values().cloned().collect()).unwrap_or_default()
    }

    pub(crate) fn consumer_groups(&self) -> usize {
        self.0.lock().consumers_by_group.len()
    }
}

impl Members {
    /// Returns the members that count for the caller: those with its role, and those that may consume all its topics.
    /// Anybody can name a group, and must not thereby take queues that it cannot read.
    fn list(&self, group: &str, caller: u64, role: Option<&str>) -> BTreeSet<&str> {
        let own_topics = self.consumers.get(&caller).and_then(|caller| caller.groups.get(group));
        let own_topics = own_topics.filter(|topics| !topics.is_empty());
        let counts = |member: &&Consumer| {
            member.role.as_deref() == role || own_topics.is_some_and(|own| own.is_subset(&member.groups[group]))
        };
        self.members_of(group).filter(counts).map(|member| &*member.client_id).collect()
    }

    fn members_of(&self, group: &str) -> impl Iterator<Item = &Consumer> + use<'_> {
        self.consumers_by_group.get(group).into_iter().flatten().map(|id| &self.consumers[id])
    }

    fn set_consumer(&mut self, id: u64, consumer: Option<Consumer>) {
        let before = self.consumers.get(&id).map(|before| before.groups.clone()).unwrap_or_default();
        let after = consumer.as_ref().map(|after| after.groups.clone()).unwrap_or_default();
        before.keys().filter(|group| !after.contains_key(*group)).for_each(|group| self.remove_consumer(id, group));
        match consumer.filter(|_| !after.is_empty()) {
            Some(consumer) => self.consumers.insert(id, consumer),
            None => self.consumers.remove(&id),
        };
        for (group, _) in after.iter().filter(|(group, topics)| before.get(*group) != Some(topics)) {
            self.consumers_by_group.entry(group.clone()).or_default().insert(id);
            self.notify(group);
        }
    }

    fn remove_consumer(&mut self, id: u64, group: &str) {
        if self.consumers.get_mut(&id).and_then(|consumer| consumer.groups.remove(group)).is_none() {
            return;
        }
        if self.consumers_by_group.get_mut(group).is_some_and(|members| members.remove(&id) && members.is_empty()) {
            self.consumers_by_group.remove(group);
        }
        self.notify(group);
    }

    fn remove_producer(&mut self, id: u64, group: &str) {
        if let Some(groups) = self.producer_groups.get_mut(&id) {
            groups.remove(group);
        }
        if self.producers_by_group.get_mut(group).is_some_and(|all| all.remove(&id).is_some() && all.is_empty()) {
            self.producers_by_group.remove(group);
        }
    }

    fn notify(&self, group: &str) {
        for member in self.members_of(group) {
            // A client that misses this asks for the list periodically.
            member.pusher.push(Command::new(request::NOTIFY_CONSUMER_IDS_CHANGED).with("consumerGroup", group));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_role_cannot_take_queues_that_it_may_not_read() {
        let mut members = Members::default();
        let all = [("a1", "a", "x y"), ("a2", "a", "x"), ("b", "b", "x y"), ("c", "c", "x"), ("d", "d", "")];
        for (id, (client_id, role, topics)) in (0..).zip(all) {
            let groups = [("g".to_owned(), topics.split_whitespace().map(str::to_owned).collect())].into();
            let consumer =
                Consumer { client_id: client_id.into(), role: Some(role.into()), groups, pusher: Pusher::new().0 };
            members.set_consumer(id, Some(consumer));
        }
        let list = |members: &Members, id, role| Vec::from_iter(members.list("g", id, Some(role))).join(" ");
        assert_eq!(
            [(0, "a"), (2, "b"), (4, "d"), (9, "e")].map(|(id, role)| list(&members, id, role)),
            ["a1 a2 b", "a1 b", "d", ""]
        );
        members.remove_consumer(2, "g");
        assert_eq!(list(&members, 0, "a"), "a1 a2");
        (0..5).for_each(|id| members.set_consumer(id, None));
        assert!(members.consumers.is_empty() && members.consumers_by_group.is_empty());
    }
}
