//! Serves a scalable topic at the endpoints of persistent topics, for the tools and autoscalers that know only those.

use std::collections::BTreeMap;

use axum::extract::FromRequestParts;
use axum::http::StatusCode;
use axum::http::request::Parts;
use broker::BrokerErrorKind as Kind;
use broker::api::{Expiry, Position, SubscriptionStart, TopicName};
use broker::stats::{StatsDetail, SubscriptionStats};

use crate::Admin;
use crate::path::PathParams;
use crate::reply::{self, Answer, Refusal};

/// The header of a request that another broker sends.
pub(crate) const FORWARDED: &str = "hulse-forwarded";

/// The parameters by which the forwarded request for statistics is known if it comes from 0.4.0, without that header.
const FORWARDED_STATS: [&str; 4] =
    ["excludePublishers", "excludeConsumers", "subscriptionBacklogSize", "getEarliestTimeInBacklog"];

/// Extracts whether the request is about a whole scalable topic. The name of a migrated topic is also that of its first
/// segment, which is what other brokers mean by it.
pub(crate) struct IsScalable(pub(crate) bool);

impl FromRequestParts<Admin> for IsScalable {
    type Rejection = Refusal;

    async fn from_request_parts(parts: &mut Parts, admin: &Admin) -> Result<Self, Refusal> {
        let (topic, scalable) = (PathParams::read(parts, admin).await?.topic()?, admin.broker.scalable());
        let names = parts.uri.query().unwrap_or_default().split('&').filter_map(|pair| pair.split('=').next());
        // This comes first: reading the layout waits for the end of a migration, whose controller may be the sender.
        if parts.headers.contains_key(FORWARDED) || names.eq(FORWARDED_STATS) {
            return Ok(Self(false));
        }
        let Some(layout) = scalable.layout_behind(&topic).await else { return Ok(Self(false)) };
        // Nothing tells the requests of Java brokers from those of users.
        let may_be_forwarded = scalable.is_beside_java() && layout.topics(&topic).contains(&topic);
        Ok(Self(!may_be_forwarded))
    }
}

impl IsScalable {
    /// Returns the segments, parents first, or else the topic itself.
    pub(crate) async fn parts(self, admin: &Admin, topic: &TopicName) -> Result<Vec<TopicName>, Refusal> {
        Ok(if self.0 {
            admin.broker.scalable().existing_layout(topic).await?.topics(topic)
        } else {
            vec![topic.clone()]
        })
    }
}

/// Refuses to terminate a migrated topic, whose new segments would go on taking messages.
pub(crate) async fn check_may_terminate(admin: &Admin, topic: &TopicName) -> Result<(), Refusal> {
    let scalable = admin.broker.scalable();
    if !scalable.is_beside_java() && scalable.has_finished_migration(topic).await {
        let reason = format!("{topic} is a scalable topic, which cannot be terminated");
        return Err(Refusal::new(StatusCode::METHOD_NOT_ALLOWED, reason));
    }
    Ok(())
}

/// Expires messages on all segments. As on a classic topic, it fails if the subscription has nothing to expire.
pub(crate) async fn expire(admin: &Admin, topic: &TopicName, name: &str, expiry: Expiry) -> Answer {
    let mut outcome = Err(Refusal::not_found("Subscription not found"));
    for segment in admin.broker.scalable().existing_layout(topic).await?.topics(topic) {
        match admin.broker.expire_messages(&admin.broker.find().subscription(&segment, name).await?, expiry).await {
            Ok(()) => outcome = Ok(()),
            Err(error) if error.kind == Kind::AlreadyExists => outcome = outcome.map_err(|_| error.into()),
            Err(error) if matches!(error.kind, Kind::SubscriptionNotFound | Kind::TopicNotFound) => {}
            Err(error) => return Err(error.into()),
        }
    }
    outcome.and_then(|()| reply::no_content())
}

pub(crate) async fn subscriptions(
    admin: &Admin,
    topic: &TopicName,
) -> Result<BTreeMap<String, SubscriptionStats>, Refusal> {
    let detail = StatsDetail { publishers: false, backlog_size: false, ..StatsDetail::default() };
    Ok(admin.broker.scalable().classic_stats(topic, detail).await?.sum.subscriptions)
}

pub(crate) async fn subscribe(
    admin: &Admin,
    topic: &TopicName,
    name: &str,
    start: SubscriptionStart,
    is_replicated: bool,
) -> Answer {
    if is_replicated
        || !start.properties.is_empty()
        || ![Position::EARLIEST, Position::LATEST].contains(&start.position)
    {
        let reason = format!(
            "{topic} is a scalable topic: subscribe at `earliest` or `latest`, without properties and replication"
        );
        return Err(Refusal::new(StatusCode::METHOD_NOT_ALLOWED, reason));
    }
    let exists = subscriptions(admin, topic).await?.contains_key(name);
    // This also completes an attempt that has reached only some segments.
    let at = if exists { Position::EARLIEST } else { start.position };
    admin.broker.scalable().create_cursors(topic, name, at).await?;
    if exists {
        Err(Refusal::new(StatusCode::CONFLICT, "Subscription already exists for topic"))
    } else {
        reply::no_content()
    }
}

pub(crate) async fn unsubscribe(admin: &Admin, topic: &TopicName, name: &str, force: bool) -> Answer {
    let stats =
        subscriptions(admin, topic).await?.remove(name).ok_or_else(|| Refusal::not_found("Subscription not found"))?;
    if !force && !stats.consumers.is_empty() {
        return Err(Refusal::precondition("Subscription has active connected consumers"));
    }
    admin.broker.scalable().delete_subscription(topic, name).await?;
    reply::no_content()
}
