//! Keeps the Pulsar subscriptions of sessions, of groups and of the broker apart.
//!
//! | Owner | Name |
//! |---|---|
//! | a session | `ROLE:ID` or `mqtt.session.ID`, where the id is not empty and has no colon |
//! | the routed sessions of a partition of the log | `mqtt.sessions-PARTITION` |
//! | a group with an *ambiguous* name, which a session or the broker could have | that name and a colon |
//! | any other group | its name |
//!
//! A group also uses an ambiguous name unchanged where that subscription exists and is nobody else's, because an earlier
//! release or an operator has created it for the group.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use broker::api::claims::{self, MQTT_SESSION_PREFIX};
use broker::api::{Access, BrokerError, BrokerErrorKind, NewConsumer, Session, SubscriptionFlag, TopicName};
use futures_util::FutureExt as _;
use futures_util::future::join_all;
use gateway::{ConsumerId, Links, QUEUE_SUBSCRIPTION, REPLAY_SUBSCRIPTION};
use tracing::info;

use crate::calls::{self, Request};
use crate::listener::Shared;
use crate::names::{Subscription, has_levels};
use crate::records::SessionKey;
use crate::rules::Rules;
use crate::session::CONCURRENT_TOPICS;

pub(crate) const HOLDER_PREFIX: &str = "mqtt.sessions-";

/// For how long a new filter waits for a topic that is unavailable.
const PATIENCE: Duration = Duration::from_secs(30);

/// Returns the name of a session's own subscriptions. The role keeps clients with the same id apart, and satisfies a
/// namespace that requires it as a prefix.
pub(crate) fn of_session(key: &SessionKey) -> String {
    let id = key.client_id.replace('%', "%25").replace(':', "%3A");
    match &key.role {
        Some(role) => format!("{role}:{id}"),
        None => format!("{MQTT_SESSION_PREFIX}{id}"),
    }
}

/// Returns the properties that a consumer of a session with these filters asks for, besides its claim.
pub(crate) fn properties_of<'a>(
    rules: &Rules,
    topic: &TopicName,
    all: impl Iterator<Item = &'a Arc<Subscription>>,
) -> BTreeMap<String, String> {
    if is_incidental(rules, topic, all) { SubscriptionFlag::Incidental.to_properties() } else { BTreeMap::new() }
}

/// Opens a consumer of a session's own subscription, or else of the group that the request names.
pub(crate) fn subscribe<T>(
    shared: &Arc<Shared>,
    links: &mut Links<T>,
    mut request: NewConsumer,
    group: Option<&Arc<str>>,
) -> ConsumerId {
    let claim = if group.is_some() { SubscriptionFlag::Temporary } else { SubscriptionFlag::Private };
    request.subscription_properties.extend(claim.to_properties());
    request.options.has_short_turns = group.is_some();
    let Some(group) = group.filter(|group| is_ambiguous(group)).cloned() else { return links.subscribe(request) };
    let (shared, session, topic) = (Arc::clone(shared), links.session().clone(), request.topic.clone());
    let naming = move || choose(Arc::clone(&shared), session.clone(), topic.clone(), Arc::clone(&group)).boxed();
    links.subscribe_as(request, Some(Arc::new(naming)))
}

/// Whether only filters that begin with a wildcard read a topic that is not one of MQTT's. Their subscription then does
/// not keep the topic when the AMQP queue that has created it is deleted.
pub(crate) fn is_incidental<'a>(
    rules: &Rules,
    topic: &TopicName,
    mut all: impl Iterator<Item = &'a Arc<Subscription>>,
) -> bool {
    !has_levels(topic)
        && !rules.is_target(topic)
        && all.all(|one| one.filter.begins_with_wildcard() || !rules.filter_reads(&one.filter, topic))
}

/// Makes sure that a session's own subscriptions on these topics are not [incidental](is_incidental).
pub(crate) async fn make_lasting(shared: &Shared, name: &str, topics: &[TopicName]) -> Result<(), BrokerError> {
    for topic in topics.iter().filter(|topic| !has_levels(topic)) {
        let mut properties = match shared.broker.subscription_properties(topic, name).await {
            Err(error) if !error.is_transient() => continue,
            properties => properties?,
        };
        if SubscriptionFlag::Incidental.is_in(&properties) {
            SubscriptionFlag::Incidental.remove_from(&mut properties);
            shared.broker.set_subscription_properties(topic, name, properties).await?;
        }
    }
    Ok(())
}

/// Returns the names that a group's subscription may have on a topic, the preferred one first.
pub(crate) async fn of_group(shared: &Arc<Shared>, topic: &TopicName, group: &str) -> Result<Vec<String>, BrokerError> {
    if !is_ambiguous(group) {
        return Ok(vec![group.to_owned()]);
    }
    let existing = match shared.broker.subscriptions(topic).await {
        Err(error) if error.kind == BrokerErrorKind::TopicNotFound => Vec::new(),
        existing => existing?,
    };
    let mut names = vec![format!("{group}:")];
    if existing.iter().any(|name| name == group) && is_nobody_else_s(shared, topic, group).await? {
        names.insert(usize::from(existing.contains(&names[0])), group.to_owned());
    }
    Ok(names)
}

/// Fails if one of the topics, which the session does not read yet, has another client's subscription with the
/// session's name. The session would consume and delete it.
pub(crate) async fn check_unused(session: &Session, name: &str, topics: &[TopicName]) -> Result<(), BrokerError> {
    for part in topics.chunks(CONCURRENT_TOPICS) {
        let looks: Vec<_> =
            part.iter().map(|topic| calls::persist(PATIENCE, move || is_taken(session, name, topic))).collect();
        for (topic, found) in part.iter().zip(join_all(looks).await) {
            // After any other error there is no such subscription, or the session cannot open it either.
            if found.or_else(|error| if error.is_transient() { Err(error) } else { Ok(false) })? {
                let why = "another client's subscription has the name of its session";
                info!(%topic, subscription = name, why, "an MQTT filter is refused");
                return Err(BrokerError::new(BrokerErrorKind::NotAllowed, why));
            }
        }
    }
    Ok(())
}

async fn is_taken(session: &Session, name: &str, topic: &TopicName) -> Result<bool, BrokerError> {
    session.authorize(&Access::Consume { topic: topic.clone(), subscription: Some(name.to_owned()) }).await?;
    let properties = session.broker().subscription_properties(topic, name).await?;
    // Without auto-creation, an operator has to create the subscriptions of sessions.
    Ok(!SubscriptionFlag::Private.is_in(&properties)
        && session.broker().effective_policies(topic).await?.auto_subscription_creation)
}

async fn choose(
    shared: Arc<Shared>,
    session: Session,
    topic: TopicName,
    group: Arc<str>,
) -> Result<String, BrokerError> {
    session.authorize(&Access::Consume { topic: topic.clone(), subscription: Some(group.to_string()) }).await?;
    Ok(of_group(&shared, &topic, &group).await?.swap_remove(0))
}

async fn is_nobody_else_s(shared: &Arc<Shared>, topic: &TopicName, name: &str) -> Result<bool, BrokerError> {
    let properties = match shared.broker.subscription_properties(topic, name).await {
        Err(error) if !error.is_transient() => return Ok(false),
        properties => properties?,
    };
    if claims::is_private(name, &properties) || name.strip_suffix(':').is_some_and(is_ambiguous) {
        return Ok(false);
    }
    if SubscriptionFlag::Temporary.is_in(&properties) {
        return Ok(true);
    }
    // The subscription of a session that an earlier release has stored has no claim until its client returns.
    let Some(key) = session_of(name) else { return Ok(name.contains(':')) };
    let request = Request::FindSession((&key).into());
    Ok(!calls::ask_owner_once(shared, &shared.partitions.of_session(&key).topic, &request).await?.is_present)
}

/// The inverse of [`of_session`] for a session with a role.
fn session_of(name: &str) -> Option<SessionKey> {
    let (role, id) = name.rsplit_once(':')?;
    let key = SessionKey { role: Some(role.into()), client_id: id.replace("%3A", ":").replace("%25", "%").into() };
    (of_session(&key) == name).then_some(key)
}

fn is_ambiguous(group: &str) -> bool {
    group.contains(':')
        || group.starts_with(HOLDER_PREFIX)
        || claims::is_private(group, &Default::default())
        || [QUEUE_SUBSCRIPTION, REPLAY_SUBSCRIPTION].contains(&group)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_group_has_the_name_of_a_session() {
        let texts = ["a", "a:", ":a", "a%3A", "%253A", "a/b", "mqtt.session.a"];
        for role in texts.map(Some).into_iter().chain([None]) {
            for id in texts {
                let key = SessionKey { role: role.map(Arc::from), client_id: id.into() };
                let name = of_session(&key);
                assert!(is_ambiguous(&name) && !name.ends_with(':'), "{name}");
                assert_eq!(session_of(&name), role.map(|_| key));
            }
        }
    }
}
