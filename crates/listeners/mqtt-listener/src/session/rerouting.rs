//! Moves a session from subscriptions of its own to the router, with exactly its backlog.
//!
//! The keeper gets the filters, and then what the subscriptions have not acknowledged. Only when its holders keep that
//! does the header change, and only then are the subscriptions deleted. A move that is interrupted starts over.

use std::sync::Arc;
use std::time::Duration;

use broker::api::discarding::Reason;
use broker::api::{BrokerError, BrokerErrorKind, Position, TopicName};
use futures_util::future::try_join_all;
use gateway::now_ms;
use tracing::info;

use super::{CONCURRENT_TOPICS, Session};
use crate::calls::{self, KeepStep};
use crate::listener::Shared;
use crate::names::{Filter, Subscription};
use crate::records::Reading;
use crate::refusal::unavailable;
use crate::router::{self, Backlog, Backlogs, Grants, Lease, Stamp};

/// A session is routed when its wildcards match more topics than this.
pub(crate) const MAX_OWN_TOPICS: usize = 16;

/// Such a session tries this often, because a subscription on each topic would add to the load that has held it up.
const WIDE_ATTEMPTS: u32 = 3;

const PATIENCE: Duration = Duration::from_secs(10);
const RETRY_DELAY_MS: u64 = 10_000;

impl Session {
    pub(crate) fn is_routed(&self) -> bool {
        self.header.as_ref().is_some_and(|header| header.reading != Reading::Own)
    }

    /// Whether the router serves this filter of the session.
    pub(crate) fn routes(&self, filter: &Filter) -> bool {
        self.is_routed() && filter.is_routable()
    }

    pub(crate) fn routable(&self) -> impl Iterator<Item = &Arc<Subscription>> {
        self.subscriptions.values().map(|registered| &registered.subscription).filter(|one| one.filter.is_routable())
    }

    /// The stamp of an entry that all present filters get.
    pub(crate) fn stamp(&self) -> Stamp {
        Stamp { epoch: 0, generation: self.routable().map(|one| one.since_ms).max().unwrap_or(0) }
    }

    /// Whether the session can move now. A stored one waits until all brokers can read its records.
    pub(crate) fn may_reroute(&self) -> bool {
        !self.is_routed() && (!self.is_persistent() || self.shared.rules().version() > 0 && self.reroute_ms <= now_ms())
    }

    pub(crate) fn should_reroute(&self) -> bool {
        self.may_reroute() && {
            let rules = self.shared.rules();
            let is_limited = |filter| self.is_persistent() && self.shared.limits_backlog(&self.key, filter);
            self.routable().any(|one| one.is_routed || rules.maps(&one.filter) || is_limited(&one.filter))
                || self.wildcard_topics() > MAX_OWN_TOPICS
        }
    }

    pub(crate) fn wildcard_topics(&self) -> usize {
        self.routable().filter(|one| one.filter.has_wildcard()).map(|one| self.topics_of(one.filter.text()).len()).sum()
    }

    pub(crate) fn set_reading(&mut self, reading: Reading) {
        let routed = self.subscriptions.values_mut().filter(|one| one.subscription.filter.is_routable());
        routed.for_each(|registered| registered.interest = None);
        if let Some(header) = &mut self.header {
            header.reading = reading;
            self.record_header();
        }
    }

    /// Moves a persistent session, which has no consumer open, and returns whether that has succeeded. `known` has what
    /// its consumers knew better than their subscriptions, and `new` the topics that have none yet.
    pub(crate) async fn reroute(&mut self, known: Backlogs, new: Vec<TopicName>) -> bool {
        let mut attempts = if self.wildcard_topics() > MAX_OWN_TOPICS { WIDE_ATTEMPTS } else { 1 };
        let outcome = loop {
            let outcome = self.hand_to_keeper(known.clone(), new.clone()).await;
            attempts -= 1;
            if outcome.is_ok() || attempts == 0 || self.journal.has_failed {
                break outcome;
            }
        };
        match &outcome {
            Ok(()) => self.set_reading(Reading::Leaving),
            Err(error) => {
                info!(client_id = &*self.key.client_id, %error, "an MQTT session keeps its own subscriptions for now");
                self.reroute_ms = now_ms() + RETRY_DELAY_MS;
            }
        }
        // This is tried again while the client is away.
        let _ = self.leave_subscriptions().await;
        outcome.is_ok()
    }

    pub(super) fn is_leaving(&self) -> bool {
        self.header.as_ref().is_some_and(|header| header.reading == Reading::Leaving)
    }

    /// Deletes the subscriptions that a routed session has had.
    pub(super) async fn leave_subscriptions(&mut self) -> Result<(), BrokerError> {
        if self.is_leaving() {
            self.flush().await?;
            let filters: Vec<&Filter> = self.routable().map(|one| &one.filter).collect();
            let topics = Lease::of(&self.shared, &filters).await?.topics;
            self.delete_subscriptions(topics.into_iter().collect(), Reason::Requested).await?;
            self.set_reading(Reading::Routed);
        }
        Ok(())
    }

    async fn hand_to_keeper(&mut self, mut known: Backlogs, new: Vec<TopicName>) -> Result<(), BrokerError> {
        let (shared, key, name, stamp) =
            (Arc::clone(&self.shared), self.key.clone(), self.subscription_name(), self.stamp());
        let all: Vec<_> = self.routable().cloned().collect();
        let filters: Vec<&Filter> = all.iter().map(|one| &one.filter).collect();
        router::ask_keeper(&shared, &key, KeepStep::Prepare, &filters, &new).await?;
        let mut routed = Vec::new();
        for one in &all {
            let mut topics = Lease::of(&shared, &[&one.filter]).await?.topics;
            topics.extend(new.iter().cloned());
            let grants = Grants::find(&shared, &self.actor(), &one.filter, &topics).await?;
            let rules = shared.rules();
            topics.retain(|topic| !grants.includes(topic) && rules.filter_reads(&one.filter, topic));
            for part in Vec::from_iter(topics).chunks(CONCURRENT_TOPICS) {
                let checks: Vec<_> = part.iter().map(|topic| check_unsubscribed(&shared, topic, &name)).collect();
                try_join_all(checks).await?;
            }
            routed.push(Subscription { is_routed: true, grants, ..Subscription::clone(one) });
        }
        for one in routed {
            self.subscribe(one, None);
        }
        self.flush().await?;
        // The keeper has the session's entries from these positions on.
        let mut topics = Lease::of(&shared, &filters).await?.topics;
        let ends = router::ask_keeper(&shared, &key, KeepStep::Prepare, &filters, &[]).await?;
        topics.extend(ends.keys().chain(known.keys()).cloned());
        let (rules, topics) = (shared.rules(), Vec::from_iter(topics));
        for part in topics.chunks(CONCURRENT_TOPICS) {
            let mut finds = Vec::new();
            for topic in part {
                let (shared, key, name, all, known) = (&shared, &key, &name, &all, known.remove(topic));
                let (end, is_new) = (ends.get(topic).map(|kept| kept.through), new.contains(topic));
                let since_ms =
                    all.iter().filter(|one| rules.filter_reads(&one.filter, topic)).map(|one| one.since_ms).min();
                let actor = self.actor();
                finds.push(async move {
                    let own = match known {
                        Some(known) => Some(known),
                        None => calls::persist(PATIENCE, || own_backlog(shared, topic, name, all, stamp)).await?,
                    };
                    let mut backlog = match (own, end) {
                        (Some(own), Some(_)) => own,
                        (Some(_), None) => return Err(unavailable(format!("the router cannot read {topic} for it"))),
                        (None, Some(_))
                            if router::may_keep(shared, &actor, topic).await?
                                && (is_new || router::is_newer(shared, topic, since_ms.unwrap_or(0)).await?) =>
                        {
                            Backlog::empty(Position::EARLIEST)
                        }
                        (None, _) => return Ok(None),
                    };
                    backlog.extend_to(end.unwrap_or(Position::EARLIEST), stamp);
                    Ok(Some(key.progress(topic, &backlog)))
                });
            }
            try_join_all(finds).await?.into_iter().flatten().for_each(|record| self.journal.push(record));
        }
        self.flush().await?;
        router::ask_keeper(&shared, &key, KeepStep::Hold, &filters, &[]).await.map(drop)
    }
}

/// Fails if the session has a subscription on a topic that its grants lack. Only that subscription keeps the topic's
/// messages while the permission is revoked.
async fn check_unsubscribed(shared: &Shared, topic: &TopicName, name: &str) -> Result<(), BrokerError> {
    use BrokerErrorKind::{SubscriptionNotFound, TopicNotFound};
    let find = || async move { Box::pin(shared.broker.subscription_properties(topic, name)).await };
    match calls::persist(PATIENCE, find).await {
        Ok(_) => Err(unavailable(format!("the router would not keep {topic} for it without a permission"))),
        Err(error) if matches!(error.kind, SubscriptionNotFound | TopicNotFound) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Returns `None` if the session has no subscription on the topic.
async fn own_backlog(
    shared: &Shared,
    topic: &TopicName,
    name: &str,
    filters: &[Arc<Subscription>],
    stamp: Stamp,
) -> Result<Option<Backlog>, BrokerError> {
    let read = async {
        shared.broker.subscription_properties(topic, name).await?;
        router::read_subscription(shared, topic, name, filters, stamp).await
    };
    match Box::pin(read).await {
        Err(error) if matches!(error.kind, BrokerErrorKind::SubscriptionNotFound | BrokerErrorKind::TopicNotFound) => {
            Ok(None)
        }
        // The session's last consumer may still be closing.
        Err(error) if error.kind == BrokerErrorKind::ConsumerBusy => Err(unavailable(error.message)),
        outcome => outcome.map(Some),
    }
}
