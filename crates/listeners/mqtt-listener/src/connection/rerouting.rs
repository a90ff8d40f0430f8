//! How a connection follows a change of the rules, and moves its session to the router. It only answers pings meanwhile.

use std::sync::Arc;
use std::time::Duration;

use broker::api::{InitialPosition, Position, TopicName};
use tokio::time::{Instant, timeout};

use super::{Cause, Connection, Request};
use crate::calls::KeepStep;
use crate::flights::Event;
use crate::names::Filter;
use crate::records::Reading;
use crate::router::{self, Audience, Backlog, Backlogs, Lease};
use crate::session::{Session, start_since};
use crate::topic_index::{NewTopic, Waiting};

/// For how long the topic of a consumer may take to tell where that is.
const PATIENCE: Duration = Duration::from_secs(10);

/// What a connection has still to do.
#[derive(Default)]
pub(super) struct Rerouting {
    /// The changes of the rules that wait for the connection.
    pub(super) changes: Vec<Waiting>,
    /// The feeds that are opened only if the session cannot be routed.
    deferred: Vec<(NewTopic, InitialPosition)>,
}

impl Connection {
    /// Adds a feed, unless the router serves the filter or `will_reroute`.
    pub(super) fn add_topic(&mut self, session: &Session, new: NewTopic, start: InitialPosition, will_reroute: bool) {
        let Some(current) = session.subscription(new.subscription.filter.text()) else { return };
        if will_reroute && current.filter.is_routable() {
            self.rerouting.get_or_insert_default().deferred.push((new, start));
        } else if !session.routes(&current.filter) {
            self.add_feed(new.topic, current, start, new.publisher);
        }
    }

    pub(super) fn has_deferred_topics(&self) -> bool {
        self.rerouting.as_ref().is_some_and(|rerouting| !rerouting.deferred.is_empty())
    }

    pub(super) fn refresh_rules(&mut self, session: &Session) {
        if self.shared.rule_store.is_newer_than(&self.rules) {
            let earlier = std::mem::replace(&mut self.rules, self.shared.rules());
            self.publishing.drain(session, |namespace| self.rules.may_move_names(namespace, &earlier));
            self.feeds.apply_rules(session, &self.rules);
            self.ask_for_backlog(session, KeepStep::Resume);
            self.rerouting.get_or_insert_default();
        }
        // An ending connection may stay for its blocked messages, and a change need not wait if it has no work for it.
        if let Some(rerouting) = &mut self.rerouting
            && self.ending.is_some()
            && self.request.is_none()
            && self.publishing.is_drained(session)
            && !session.should_reroute()
            && session.mapped_by(&self.rules).is_empty()
        {
            rerouting.changes.clear();
        }
    }

    /// Whether [`Self::reroute`] is needed, and can begin.
    pub(super) fn must_reroute(&mut self, session: &Session) -> bool {
        self.rerouting.is_some()
            && self.ending.as_ref().is_none_or(|ending| ending.handles_input && self.request.is_some())
            && self.publishing.is_drained(session)
            && matches!(self.request, None | Some(Request::Rerouting(_)))
            && self.feeds.is_settled()
    }

    pub(crate) async fn reroute(&mut self, session: &mut Session) {
        let Rerouting { changes, deferred } = *self.rerouting.take().unwrap_or_default();
        if self.request.is_some() && !session.is_routed() || session.should_reroute() {
            if session.routable().next().is_none() {
                session.set_reading(Reading::Routed);
                self.join_router(session, None);
            } else if session.is_persistent() {
                let new = deferred.iter().filter(|(_, start)| *start == InitialPosition::Earliest);
                let new = new.map(|(new, _)| new.topic.clone()).collect();
                Box::pin(self.reroute_stored(session, new)).await;
            } else if Box::pin(self.reroute_clean(session, &deferred)).await.is_none() {
                self.request = None;
                return self.give_up(&crate::refusal::unavailable("the router cannot read a topic"));
            }
        }
        deferred.into_iter().for_each(|(new, start)| self.add_topic(session, new, start, false));
        for subscription in session.mapped_by(&self.rules) {
            for topic in session.topics_of(subscription.filter.text()) {
                for change in changes.iter().cloned().map(Some).chain([None]) {
                    self.add_feed(topic.clone(), &subscription, start_since(&subscription), change);
                }
            }
        }
        if let Some(Request::Rerouting(packet)) = self.request.take() {
            self.prepare_filters(session, *packet, false);
        }
    }

    async fn reroute_stored(&mut self, session: &mut Session, new: Vec<TopicName>) {
        // The session's own flush would drop the packets that wait for the journal.
        while !session.journal.is_idle() {
            match self.while_answering_pings(std::future::poll_fn(|cx| session.journal.poll(cx))).await {
                Some(changes) => self.apply(session, Event::Durable { changes }),
                None => return self.end(Cause::Unavailable),
            }
        }
        let known = self.close_own_consumers(session);
        if self.while_answering_pings(session.reroute(known, new)).await {
            self.join_router(session, None);
        } else {
            self.feeds.reopen_own_consumers();
        }
        if session.journal.has_failed {
            self.end(Cause::Unavailable);
        }
        self.last_heard = Instant::now();
    }

    async fn reroute_clean(&mut self, session: &mut Session, deferred: &[(NewTopic, InitialPosition)]) -> Option<()> {
        let mut backlogs = Backlogs::default();
        for (topic, consumer) in self.feeds.unused_own_consumers() {
            // A consumer that is closed by a move still knows where it began.
            let start = match self.links.start_of(consumer) {
                Some(start) => router::before(start).max(Position::EARLIEST),
                None => {
                    let bounds = timeout(PATIENCE, self.links.bounds(consumer));
                    self.while_answering_pings(bounds).await.ok()??.mark_delete
                }
            };
            backlogs.insert(topic, Backlog::empty(start));
        }
        for (new, _) in deferred {
            backlogs.entry(new.topic.clone()).or_insert(Backlog::empty(Position::EARLIEST));
        }
        let shared = Arc::clone(&self.shared);
        let tapping = async {
            let filters: Vec<&Filter> = session.routable().map(|one| &one.filter).collect();
            let mut lease = Lease::of(&shared, &filters).await.ok()?;
            lease.topics.extend(backlogs.keys().cloned());
            lease.tap(&shared, Audience::CONNECTIONS, Some(&session.actor()), &[], true).await.ok()?;
            lease.catch_up(&shared.router, Audience::CONNECTIONS, &[]).await.ok()?;
            Some(lease)
        };
        let lease = self.while_answering_pings(tapping).await?;
        backlogs.extend(self.close_own_consumers(session));
        session.set_reading(Reading::Routed);
        self.join_router(session, Some(&lease));
        let positions = router::positions_of(&self.shared.router, &lease.topics);
        backlogs.retain(|topic, _| positions.contains_key(topic));
        self.routed.as_ref()?.membership.prepend(backlogs, &positions);
        self.last_heard = Instant::now();
        Some(())
    }
}
