//! Ends a shared subscription with its last session.
//!
//! The log has every shared filter, also of a session that ends with its connection, so the owners of its partitions
//! know all members. A session that leaves asks them, and deletes the Pulsar subscriptions that no other needs.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use broker::api::{Access, BrokerError, BrokerErrorKind, LogRecord, Session, SubscriptionFlag, TopicName};
use bytes::Bytes;
use futures_util::future::join_all;
use runtime::HashMap;
use tokio::time::{sleep, timeout};
use tracing::info;

use crate::calls::{self, LeaveGroup, Request};
use crate::listener::Shared;
use crate::names::Filter;
use crate::partition::index_of;
use crate::records::{self, SessionKey};
use crate::refusal::unavailable;
use crate::session::CONCURRENT_TOPICS;
use crate::subscription_names;

/// For how long a session that leaves waits for the other partitions and for some topics.
const PATIENCE: Duration = Duration::from_secs(10);

/// How often and at what interval a deletion is tried while the subscription has consumers. The session's own may still
/// be closing on another broker.
const ATTEMPTS: usize = 10;
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(50);

/// The shared filters in one partition of the log, by the keys of their records.
#[derive(Default)]
pub(crate) struct Members(HashMap<Bytes, Filter>);

impl Members {
    pub(crate) fn apply(&mut self, LogRecord { key, value }: &LogRecord) {
        match value {
            Some(value) => {
                self.0.extend(records::shared_filter(key, value).map(|of| (Bytes::copy_from_slice(key), of)))
            }
            None => _ = self.0.remove(key),
        }
    }

    /// Removes a member if it is here, and returns the distinct filters of the group's other members.
    pub(crate) fn leave(&mut self, LeaveGroup { member, group, .. }: &LeaveGroup) -> Vec<String> {
        self.0.remove(member);
        let others = self.0.values().filter(|filter| filter.group.as_deref() == Some(group.as_str()));
        let texts = others.map(|filter| format!("$share/{group}/{}{}", filter.scope, filter.path()));
        texts.collect::<BTreeSet<_>>().into_iter().collect()
    }
}

/// Takes a shared filter of a session out of its group. After a failure the subscriptions stay, which loses nothing.
pub(crate) async fn leave(
    shared: &Arc<Shared>,
    session: &Session,
    key: &SessionKey,
    filter: &Filter,
    topics: &[TopicName],
) {
    // The members are asked again for each part, because one may join meanwhile.
    for part in topics.chunks(CONCURRENT_TOPICS) {
        let outcome = timeout(PATIENCE, leave_topics(shared, session, key, filter, part)).await;
        match outcome.unwrap_or_else(|_| Err(unavailable("there was no answer in time"))) {
            Ok(true) => {}
            Ok(false) => return,
            Err(error) => {
                return info!(filter = filter.text(), %error, "cannot end a shared MQTT subscription: it stays");
            }
        }
    }
}

/// Returns false if another member has the same filter, so that no topic needs a look.
async fn leave_topics(
    shared: &Arc<Shared>,
    session: &Session,
    key: &SessionKey,
    filter: &Filter,
    topics: &[TopicName],
) -> Result<bool, BrokerError> {
    let (member, group) = (key.subscription(filter.text(), None).key, filter.group.as_deref().unwrap_or_default());
    // With its own partition first, one of two members that leave at the same time does not see the other.
    let mut slots = Vec::from_iter(shared.partitions.all());
    slots.swap(0, index_of(&shared.partitions.of_session(key).topic) as usize);
    let mut others = Vec::new();
    for slot in slots {
        let request = LeaveGroup { partition: index_of(&slot.topic), member: member.clone(), group: group.to_owned() };
        let texts = calls::ask_owner(shared, &slot.topic, &Request::LeaveGroup(request)).await?.filters;
        others.extend(texts.into_iter().filter_map(|text| Filter::parse(text, &filter.scope).ok()));
        others.retain(|other| other.scope == filter.scope);
        if others.iter().any(|other| other.path() == filter.path()) {
            return Ok(false);
        }
    }
    let (rules, mut deletions) = (shared.rules(), Vec::new());
    for topic in topics {
        let name = rules.group_of(filter, topic);
        if !others.iter().any(|other| rules.reads(other.path(), topic) && rules.group_of(other, topic) == name) {
            deletions.extend(name.map(|name| delete_group(shared, session, topic, name)));
        }
    }
    use BrokerErrorKind::{SubscriptionNotFound, TopicNotFound, Unauthorized};
    let mut errors = join_all(deletions).await.into_iter().filter_map(Result::err);
    errors
        .find(|error| !matches!(error.kind, SubscriptionNotFound | TopicNotFound | Unauthorized))
        .map_or(Ok(true), Err)
}

async fn delete_group(
    shared: &Arc<Shared>,
    session: &Session,
    topic: &TopicName,
    group: Arc<str>,
) -> Result<(), BrokerError> {
    for name in subscription_names::of_group(shared, topic, &group).await? {
        delete(session, topic, name).await?;
    }
    Ok(())
}

async fn delete(session: &Session, topic: &TopicName, name: String) -> Result<(), BrokerError> {
    session.authorize(&Access::Consume { topic: topic.clone(), subscription: Some(name.clone()) }).await?;
    let found = session.broker().find().subscription(topic, &name).await?;
    if !SubscriptionFlag::Temporary.is_in(&session.broker().subscription_properties(topic, &name).await?) {
        return Ok(());
    }
    for _ in 0..ATTEMPTS {
        match session.broker().delete_subscription(&found, false).await {
            Err(error) if error.kind == BrokerErrorKind::PreconditionFailed => sleep(ATTEMPT_INTERVAL).await,
            outcome => return outcome,
        }
    }
    // A Pulsar consumer or a new member is using it.
    Ok(())
}
