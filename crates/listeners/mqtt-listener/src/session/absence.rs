//! What a session does while its client is away: it publishes the will, subscribes to new topics, and expires.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use broker::api::discarding::Reason;
use broker::api::{InitialPosition, NO_TENANT, Peer, SubscriptionType};
use futures_util::future::{BoxFuture, OptionFuture};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use gateway::{LinkEvent, Links, new_consumer, now_ms};
use tracing::debug;

use super::{CONCURRENT_TOPICS, Newcomer, Notice, Session, find_topics, start_since, unrouted};
use crate::flights::Event;
use crate::subscription_names;
use crate::topic_index::NewTopic;

pub(super) const RETRY_DELAY_MS: u64 = 2000;

/// The longest sleep, so that a change of the wall clock is noticed.
const LONGEST_SLEEP_MS: u64 = 3_600_000;

/// A topic on which the session needs a subscription, and where that starts.
type Reservation = (NewTopic, InitialPosition);

impl Session {
    /// Returns the next connection, or `None` if the task is no longer needed.
    pub(super) async fn wait_for_client(&mut self) -> Option<Newcomer> {
        if let Some(header) = &mut self.header {
            if header.disconnected_ms.is_none() {
                header.disconnected_ms = Some(now_ms());
                if header.is_persistent {
                    self.record_header();
                }
            }
            self.apply(Event::Disconnected, &mut Vec::new());
            if self.is_persistent() && self.open_partition().is_none() {
                self.flight_records().into_iter().for_each(|record| self.journal.push(record));
            }
        }
        let (mut queued, mut reserving) = (VecDeque::<Reservation>::new(), FuturesUnordered::new());
        // After a restart, and after a connection that has ended early, a topic may lack the subscription.
        let mut must_search = self.is_persistent() && std::mem::take(&mut self.may_lack_subscriptions);
        let (mut retry_ms, mut rule_changes, shared) = (0, Vec::new(), Arc::clone(&self.shared));
        loop {
            self.flush().await.ok()?;
            let ended = self.journal.presence.take().map(|presence| presence.connection);
            let Some(partition) = self.open_partition().cloned() else {
                if let Some(connection) = ended.filter(|_| self.is_logged) {
                    Box::pin(self.give_back(connection)).await;
                }
                return None;
            };
            if self.successor.is_some() {
                self.may_lack_subscriptions = true;
                return self.successor.take();
            }
            if self.header.is_none() && partition.remove_if(&self.key, || self.inbox.is_empty()) {
                return None;
            }
            if self.follow_acl() {
                continue;
            }
            self.note_absence();
            let now_ms = now_ms();
            let due_ms = self.next_will_ms().or(self.expires_ms()).filter(|_| self.will_attempt.is_none());
            let is_due = due_ms.is_some_and(|due_ms| due_ms <= now_ms);
            if retry_ms <= now_ms && is_due {
                let outcome = if self.next_will_ms().is_some() {
                    self.will_attempt = Some(self.attempt_will());
                    Ok(())
                } else if let Some(reason) = self.expiry_reason(now_ms) {
                    (queued, reserving, must_search) = Default::default();
                    self.discard(reason).await
                } else {
                    // The time is not agreed.
                    retry_ms = now_ms + RETRY_DELAY_MS;
                    Ok(())
                };
                if let Err(error) = outcome {
                    debug!(client_id = &*self.key.client_id, %error, "cannot maintain an MQTT session, will try again");
                    retry_ms = now_ms + RETRY_DELAY_MS;
                }
                continue;
            }
            if retry_ms <= now_ms && self.is_leaving() {
                if Box::pin(self.leave_subscriptions()).await.is_err() {
                    retry_ms = gateway::now_ms() + RETRY_DELAY_MS;
                }
                continue;
            }
            let must_reroute = self.is_persistent() && self.should_reroute();
            if !must_reroute && !must_search && queued.is_empty() && reserving.is_empty() {
                rule_changes.clear();
                if !is_due && self.can_be_dormant() && partition.make_dormant(&self.key.clone(), || self.take_if_idle())
                {
                    return None;
                }
            }
            while !must_reroute
                && reserving.len() < CONCURRENT_TOPICS
                && let Some(reservation) = queued.pop_front()
            {
                reserving.push(self.reserve(reservation));
            }
            let is_searching = must_search && retry_ms <= now_ms;
            let wake_ms = if must_search && !is_searching || self.is_leaving() {
                Some(retry_ms)
            } else {
                due_ms.map(|due_ms| due_ms.max(retry_ms))
            };
            let wake_ms = wake_ms.into_iter().chain(self.acl_due_ms()).min();
            let sleep_ms = wake_ms.map_or(0, |wake_ms| wake_ms.saturating_sub(now_ms).min(LONGEST_SLEEP_MS));
            // The search may wait for the metadata store, which a returning client must not.
            let (is_routed, tenant) = (self.is_routed(), self.tenant().cloned());
            let search = is_searching.then_some(&mut self.subscriptions).map(|all| unrouted(all, is_routed));
            let search = search.map(|all| Box::pin(find_topics(&self.shared, all, &self.handle, false)));
            // All branches are cancel-safe, and their order does not matter.
            runtime::select! {
                Some(found) = OptionFuture::from(search) => match found {
                    Ok(found) => {
                        must_search = false;
                        queued.extend(found.into_iter().map(with_start_since));
                    }
                    Err(error) => {
                        debug!(client_id = &*self.key.client_id, %error, "cannot find the topics of an MQTT session, will try again");
                        retry_ms = gateway::now_ms() + RETRY_DELAY_MS;
                    }
                },
                _turn = shared.reroutings.acquire(tenant.as_deref().unwrap_or(NO_TENANT), 1),
                    if must_reroute && reserving.is_empty() => {
                    let is_new = |(new, start): &&Reservation| {
                        *start == InitialPosition::Earliest && new.subscription.filter.is_routable()
                    };
                    let new = queued.iter().filter(is_new).map(|(new, _)| new.topic.clone()).collect();
                    Box::pin(self.reroute(Default::default(), new)).await;
                    queued.retain(|(new, _)| !self.routes(&new.subscription.filter));
                }
                notice = self.inbox.recv() => match notice? {
                    Notice::Arrival(arrival) => self.successor = Some(arrival),
                    Notice::NewTopic(new) => {
                        let filter = &new.subscription.filter;
                        if self.is_persistent() && self.subscription(filter.text()).is_some() && !self.routes(filter) {
                            queued.push_back((*new, InitialPosition::Earliest));
                        }
                    }
                    Notice::Deleted(deleted) => {
                        self.forget(&deleted);
                        queued.retain(|(new, _)| !deleted.contains(&new.topic.namespace()));
                    }
                    Notice::Rules(change) => {
                        must_search |= self.is_persistent() && !self.mapped_by(&shared.rules()).is_empty();
                        rule_changes.push(change);
                    }
                    Notice::Closed | Notice::Dismissed(_) => return None,
                    Notice::Order(order) => _ = self.obey(order, None),
                },
                Some(published) = OptionFuture::from(self.will_attempt.as_mut()) => {
                    self.end_will_attempt(&published);
                    if published.is_err() {
                        retry_ms = gateway::now_ms() + RETRY_DELAY_MS;
                        // The backlog of an expired session may be what keeps its will from being stored.
                        if let Some(reason) = self.expiry_reason(gateway::now_ms())
                            && self.is_persistent()
                            && self.may_defer_will()
                        {
                            (queued, reserving, must_search) = Default::default();
                            self.defer_will();
                            // A failure is repeated after the next attempt.
                            let _ = Box::pin(self.discard(reason)).await;
                        }
                    }
                }
                Some(unfinished) = reserving.next() => queued.extend(unfinished),
                () = tokio::time::sleep(Duration::from_millis(sleep_ms)), if wake_ms.is_some() => {}
            }
        }
    }

    /// When the session ends, if its client is away.
    pub(super) fn expires_ms(&self) -> Option<u64> {
        self.header.as_ref()?.expires_ms()
    }

    /// Returns the reason to end a session whose time is over. With an expiry of 0, somebody has asked for that.
    pub(super) fn expiry_reason(&self, now_ms: u64) -> Option<Reason> {
        let at_ms = self.expires_ms()?;
        match self.header.as_ref()?.expiry_s {
            0 => (at_ms <= now_ms).then_some(Reason::Requested),
            _ => Reason::ExpiredSession { at_ms, now_ms }.if_due(),
        }
    }

    /// Returns a future that creates a subscription by opening a consumer, and returns its argument if that must be
    /// tried again.
    fn reserve(&self, (new, start): Reservation) -> BoxFuture<'static, Option<Reservation>> {
        let session = self.shared.session_of(self.roles());
        let mut links = Links::<()>::for_task(&self.shared.gateway, session, Peer::default());
        let group = self.shared.rules().group_of(&new.subscription.filter, &new.topic);
        let (name, sub_type) = match &group {
            Some(group) => (group.to_string(), SubscriptionType::Shared),
            None => (self.subscription_name(), SubscriptionType::Exclusive),
        };
        let mut request = new_consumer(new.topic.clone(), name, links.outbox());
        (request.sub_type, request.initial_position) = (sub_type, start);
        if group.is_none() {
            request.subscription_properties =
                subscription_names::properties_of(&self.shared.rules(), &new.topic, self.routable());
        }
        subscription_names::subscribe(&self.shared, &mut links, request, group.as_ref());
        let open = async move {
            let event = links.event().await;
            drop(links);
            matches!(event, LinkEvent::ConsumerFailed { error, .. } if error.is_transient()).then_some((new, start))
        };
        open.boxed()
    }
}

fn with_start_since(found: NewTopic) -> Reservation {
    let start = start_since(&found.subscription);
    (found, start)
}
