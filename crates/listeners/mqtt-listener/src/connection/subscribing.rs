//! SUBSCRIBE and UNSUBSCRIBE.
//!
//! A filter is recorded before its Pulsar subscriptions are created, and removed after they are deleted. A crash in
//! between thus leaves no subscription that the session does not know.

use std::sync::Arc;

use authorization::{Caller, NamespaceOperation, Permission};
use broker::api::discarding;
use broker::api::{Access, InitialPosition, NO_TENANT, Position, Resource, TopicName};
use mqtt_proto::{Id, Packet, Properties, QoS, Reason, RetainHandling, SubscribeOptions, Violation};

use super::{Connection, Done, Request};
use crate::acl::Readable;
use crate::calls::KeepStep;
use crate::listener::Shared;
use crate::names::{Filter, Scope, Subscription};
use crate::records::{Actor, SessionKey};
use crate::refusal::filter_reason_of;
use crate::router::{self, Audience, Backlog, Grants, Lease};
use crate::session::{MAX_OWN_TOPICS, Session, watch};
use crate::subscription_names;
use crate::topic_index::Watched;

/// The most filters of one session.
const MAX_FILTERS: usize = 1000;

pub(super) struct Subscribe {
    pub(super) id: u16,
    pub(super) properties: Properties,
    pub(super) filters: Vec<(String, SubscribeOptions)>,
}

/// A filter that the client may subscribe to.
pub(super) struct Prepared {
    subscription: Subscription,
    namespace: Option<Arc<Watched>>,
    /// The topic or partitions of a filter without a wildcard.
    topics: Vec<TopicName>,
    /// Whether the role has a permission there. Otherwise it must not use up the share of the filter's tenant.
    is_permitted: bool,
    /// Set for a filter that the router serves.
    lease: Option<Lease>,
}

/// A SUBSCRIBE whose filters the session has.
pub(super) struct Subscribing {
    id: u16,
    start: InitialPosition,
    filters: Vec<Result<Accepted, Reason>>,
}

struct Accepted {
    subscription: Arc<Subscription>,
    is_new: bool,
    topics: Vec<TopicName>,
}

impl Subscribing {
    /// Fails a new filter without a wildcard whose topic cannot be subscribed.
    pub(super) fn fail(&mut self, subscription: &Arc<Subscription>, reason: Reason) -> bool {
        let is_same = |filter: &&mut Result<Accepted, Reason>| {
            filter.as_ref().is_ok_and(|accepted| accepted.is_new && Arc::ptr_eq(&accepted.subscription, subscription))
        };
        let found = self.filters.iter_mut().find(is_same).filter(|_| !subscription.filter.has_wildcard());
        found.map(|filter| *filter = Err(reason)).is_some()
    }
}

impl Connection {
    pub(super) fn on_subscribe(&mut self, session: &Session, packet: Subscribe) -> Result<(), Violation> {
        if packet.filters.iter().any(|(text, options)| options.no_local && text.starts_with("$share/")) {
            return Err(Violation::protocol_error("a shared subscription has No Local"));
        }
        self.prepare_filters(session, packet, session.may_reroute());
        Ok(())
    }

    pub(super) fn prepare_filters(&mut self, session: &Session, packet: Subscribe, may_reroute: bool) {
        let properties = &packet.properties;
        // MQTT-on-Pulsar defined this user property.
        let is_earliest = properties.user("InitialPosition") == Some("1");
        let start = if is_earliest { InitialPosition::Earliest } else { InitialPosition::Latest };
        let (identifier, since_ms) = (properties.number(Id::SubscriptionId), self.now_ms);
        let (caller, is_bridge) = (self.client.principal.caller.clone(), self.client.is_bridge);
        let rights = self.shared.rights_of(&session.key);
        // A wildcard of the session's own delivers the part that the client may read.
        let is_allowed = move |filter: &Filter| {
            filter.has_wildcard() && filter.group.is_none() || rights.may_read(&filter.scope, filter.path())
        };
        let (shared, checked, name) =
            (Arc::clone(&self.shared), self.links.session().clone(), session.subscription_name());
        let earlier = session.filters_with_unreserved_name();
        let (actor, is_routed, is_stored) = (session.actor(), session.is_routed(), session.is_persistent());
        let own_topics = (may_reroute && is_stored).then(|| session.wildcard_topics());
        let has_incidental = is_stored && !is_routed && session.routable().any(|one| one.filter.begins_with_wildcard());
        let scopes = Vec::from_iter(packet.filters.iter().map(|(text, _)| self.scope_of_filter(session, text)));
        self.run(async move {
            let mut watched = Vec::new();
            if may_reroute
                && Box::pin(needs_router(&shared, &actor.key, &packet, &scopes, own_topics, &mut watched)).await
            {
                return Done::NeedsRouter(Box::new(packet));
            }
            let Subscribe { id, filters, .. } = packet;
            let mut prepared = Vec::with_capacity(filters.len());
            for ((text, mut options), scope) in filters.into_iter().zip(&scopes) {
                prepared.push(match Filter::parse(text, scope) {
                    Ok(filter) if !is_allowed(&filter) => {
                        crate::refusal::audit_acl_refusal(&caller, "read", filter.text());
                        Err(Reason::NOT_AUTHORIZED)
                    }
                    Ok(filter) => {
                        options.no_local |= is_bridge && filter.group.is_none();
                        options.retain_as_published |= is_bridge;
                        // A member that leaves cannot keep a message from going to another one.
                        if filter.group.is_some() {
                            options.qos = options.qos.min(QoS::AtLeastOnce);
                        }
                        let is_routed = is_routed && filter.is_routable();
                        let subscription = Subscription {
                            identifier,
                            is_routed: is_routed && is_stored,
                            readable: Readable::of(shared.settings.acl.as_deref(), &actor.key, &filter),
                            ..Subscription::new(filter, options, since_ms)
                        };
                        match prepare(&shared, &checked, &caller, &name, earlier.as_deref(), subscription).await {
                            Ok(one) if is_routed => Box::pin(prepare_router(&shared, &actor, one, is_earliest)).await,
                            Ok(one) if has_incidental => Box::pin(name_topic(&shared, &name, one)).await,
                            outcome => outcome,
                        }
                    }
                    Err(reason) => Err(reason),
                });
            }
            Done::Prepared { id, start, filters: prepared }
        });
    }

    /// A filter from before the role got its home stays where its messages wait, until the client unsubscribes.
    fn scope_of_filter(&self, session: &Session, text: &str) -> Scope {
        let earlier = session.subscription(text).filter(|_| self.client.scope != self.shared.settings.scope);
        earlier.map_or(&self.client.scope, |earlier| &earlier.filter.scope).clone()
    }

    pub(super) fn on_prepared(
        &mut self,
        session: &mut Session,
        id: u16,
        start: InitialPosition,
        filters: Vec<Result<Prepared, Reason>>,
    ) {
        let mut accept = |Prepared { mut subscription, namespace, mut topics, is_permitted, lease }| {
            let old = session.subscription(subscription.filter.text());
            if let Some(old) = old {
                subscription.grants.add(&old.grants);
                subscription.inherited = old.inherited.clone();
                subscription.readable = old.readable.with(&subscription.readable);
            }
            let since_ms = old.map(|old| old.since_ms);
            let filter = &subscription.filter;
            let tenant = if is_permitted { filter.scope.namespace.tenant() } else { NO_TENANT };
            if since_ms.is_none()
                && (session.subscription_count() >= MAX_FILTERS || !session.charge_filter(tenant, &subscription))
            {
                return Err(Reason::QUOTA_EXCEEDED);
            }
            subscription.since_ms = since_ms.unwrap_or(subscription.since_ms.max(session.newest_filter_ms + 1));
            let subscription = match lease {
                Some(lease) => self.add_routed(session, subscription, &lease, &std::mem::take(&mut topics), start),
                None => session.subscribe(subscription, namespace),
            };
            Ok(Accepted { subscription, is_new: since_ms.is_none(), topics })
        };
        let filters = Vec::from_iter(filters.into_iter().map(|filter| filter.and_then(&mut accept)));
        self.delivering.unanswered = filters.iter().flatten().map(|filter| Arc::clone(&filter.subscription)).collect();
        self.request = Some(Request::Recording(Box::new(Subscribing { id, start, filters })));
    }

    fn add_routed(
        &mut self,
        session: &mut Session,
        subscription: Subscription,
        lease: &Lease,
        permitted: &[TopicName],
        start: InitialPosition,
    ) -> Arc<Subscription> {
        let is_unread = |topic: &&TopicName| !session.routable().any(|one| self.rules.filter_reads(&one.filter, topic));
        let from_start: Vec<_> =
            lease.readable.iter().filter(|_| start == InitialPosition::Earliest).filter(is_unread).collect();
        let subscription = session.subscribe(subscription, None);
        self.feeds.apply_rules(session, &self.rules);
        let Some(routed) = &self.routed else { return subscription };
        routed.permit(permitted);
        routed.membership.add(&subscription, Some(lease));
        let mut everything = Backlog::empty(Position::EARLIEST);
        if session.is_persistent() {
            everything.extend_to(Position::LATEST, session.stamp());
            from_start.iter().for_each(|topic| session.journal.push(session.key.progress(topic, &everything)));
            self.ask_for_backlog(session, if from_start.is_empty() { KeepStep::Resume } else { KeepStep::Hold });
        } else if !from_start.is_empty() {
            let backlogs = from_start.into_iter().map(|topic| (topic.clone(), everything.clone())).collect();
            routed.membership.prepend(backlogs, &router::positions_of(&self.shared.router, &lease.topics));
        }
        subscription
    }

    pub(super) fn on_unsubscribe(&mut self, session: &mut Session, id: u16, filters: Vec<String>) {
        if session.bequeath(&filters) {
            self.feeds.apply_rules(session, &self.rules);
        }
        let removed: Vec<_> = filters.iter().flat_map(|filter| self.remove_filter(session, filter)).collect();
        let own =
            removed.into_iter().filter(|feed| feed.group.is_none() && session.is_persistent() && !session.is_routed());
        let delete = session.delete_subscriptions(own.map(|feed| feed.topic).collect(), discarding::Reason::Requested);
        let leave = session.leave_groups(&filters);
        self.run(async move {
            let deleted = delete.await;
            if deleted.is_ok() {
                leave.await;
            }
            Done::Unsubscribed { id, filters, deleted }
        });
    }

    pub(super) fn on_unsubscribed(&mut self, session: &mut Session, id: u16, filters: &[String]) {
        let mut reasons = Vec::with_capacity(filters.len());
        for filter in filters {
            let has_existed = session.subscription(filter).is_some();
            reasons.push(if has_existed { Reason::SUCCESS } else { Reason::NO_SUBSCRIPTION_EXISTED });
            // A topic may have been created meanwhile.
            self.remove_filter(session, filter);
            session.unsubscribe(filter);
        }
        let answer = Packet::UnsubAck { id, properties: Properties::default(), reasons };
        self.request = Some(Request::Answering(Box::new(answer)));
    }

    /// Takes the steps of the current request whose conditions hold.
    pub(super) fn advance_request(&mut self, session: &mut Session) {
        loop {
            match self.request.take() {
                Some(Request::Recording(mut subscribing)) if session.journal.is_idle() => {
                    for Accepted { subscription, topics, .. } in subscribing.filters.iter_mut().flatten() {
                        // A group may have a backlog in the topic of an earlier rule.
                        if subscription.filter.has_wildcard() || self.rules.maps(&subscription.filter) {
                            topics.extend(session.topics_of(subscription.filter.text()));
                        }
                        for topic in std::mem::take(topics) {
                            self.add_feed(topic, subscription, subscribing.start, None);
                        }
                    }
                    self.request = Some(Request::Opening(subscribing));
                }
                Some(Request::Opening(subscribing)) if self.is_settled() => {
                    let Subscribing { id, filters, .. } = *subscribing;
                    let reasons =
                        filters.into_iter().map(|filter| filter.map_or_else(|reason| reason, |of| self.grant(of)));
                    let answer = Packet::SubAck { id, properties: Properties::default(), reasons: reasons.collect() };
                    self.request = Some(Request::Scanning(Box::new(answer)));
                }
                Some(Request::Scanning(answer)) if !self.delivering.must_read_ahead() => {
                    self.request = Some(Request::Answering(answer));
                }
                Some(Request::Answering(answer)) if session.journal.is_idle() => {
                    self.delivering.unanswered = Vec::new();
                    return self.send(&answer);
                }
                request => return self.request = request,
            }
        }
    }

    fn grant(&mut self, Accepted { subscription, is_new, .. }: Accepted) -> Reason {
        let SubscribeOptions { qos, retain_handling, .. } = subscription.options;
        let wants_retained =
            retain_handling == RetainHandling::Always || (retain_handling == RetainHandling::IfNew && is_new);
        if wants_retained && subscription.filter.group.is_none() {
            self.delivering.scan_retained(subscription);
        }
        Reason::granted(qos)
    }
}

/// Checks a filter. A wildcard needs no permission, because it delivers only the topics that the role may read.
async fn prepare(
    shared: &Shared,
    session: &broker::api::Session,
    caller: &Caller,
    own_name: &str,
    earlier: Option<&[Arc<Subscription>]>,
    subscription: Subscription,
) -> Result<Prepared, Reason> {
    let (filter, refused) = (&subscription.filter, |error| filter_reason_of(&error));
    let (mut topics, mut is_permitted, rules) = (Vec::new(), true, shared.rules());
    if filter.has_wildcard() {
        shared.broker.namespace(&filter.scope.namespace).await.map_err(refused)?.ok_or(Reason::INVALID_FILTER)?;
        let (list, namespace) = (Permission::Namespace(NamespaceOperation::GetTopics), &filter.scope.namespace);
        is_permitted = shared.broker.authorize(caller, list, Resource::Namespace(namespace)).await.is_ok();
    } else {
        let topic = rules.topic(&filter.scope, filter.path()).ok_or(Reason::INVALID_FILTER)?;
        let name = rules.group_of(filter, &topic).as_deref().unwrap_or(own_name).to_owned();
        session
            .authorize(&Access::Consume { topic: topic.clone(), subscription: Some(name) })
            .await
            .map_err(refused)?;
        topics = shared.gateway.partitions(&topic, true).await.map_err(refused)?;
    }
    let namespace = watch(shared, filter).await.map_err(refused)?;
    if let Some(earlier) = earlier.filter(|_| filter.group.is_none()) {
        let watched = namespace.as_ref().filter(|_| filter.has_wildcard());
        let mut new = watched.map_or_else(|| topics.clone(), |watched| watched.topics_of(filter));
        for other in earlier.iter().map(|other| &other.filter).filter(|other| other.scope == filter.scope) {
            new.retain(|topic| !rules.reads(other.path(), topic));
        }
        Box::pin(subscription_names::check_unused(session, own_name, &new)).await.map_err(refused)?;
    }
    Ok(Prepared { subscription, namespace, topics, is_permitted, lease: None })
}

/// A wildcard may have given the session an incidental subscription on the topic that this filter names.
async fn name_topic(shared: &Shared, own_name: &str, prepared: Prepared) -> Result<Prepared, Reason> {
    let filter = &prepared.subscription.filter;
    if let Some(namespace) =
        prepared.namespace.as_ref().filter(|_| filter.is_routable() && !filter.begins_with_wildcard())
    {
        let topics = namespace.topics_of(filter);
        subscription_names::make_lasting(shared, own_name, &topics).await.map_err(|error| filter_reason_of(&error))?;
    }
    Ok(prepared)
}

/// Whether a session must be routed for these filters. `own_topics` is the number of topics that the wildcards of a
/// persistent session have. Their namespaces are added to `watched`, so that they are listed only once.
async fn needs_router(
    shared: &Shared,
    key: &SessionKey,
    packet: &Subscribe,
    scopes: &[Scope],
    mut own_topics: Option<usize>,
    watched: &mut Vec<Arc<Watched>>,
) -> bool {
    for ((text, _), scope) in packet.filters.iter().zip(scopes) {
        let Some(filter) = Filter::parse(text.clone(), scope).ok().filter(Filter::is_routable) else {
            continue;
        };
        if shared.rules().maps(&filter) || own_topics.is_some() && shared.limits_backlog(key, &filter) {
            return true;
        }
        if filter.has_wildcard() {
            let Some(count) = &mut own_topics else { return true };
            if matches!(shared.broker.namespace(&filter.scope.namespace).await, Ok(Some(_)))
                && let Ok(Some(namespace)) = watch(shared, &filter).await
            {
                *count += namespace.topics_of(&filter).len();
                watched.push(namespace);
            }
        }
    }
    own_topics > Some(MAX_OWN_TOPICS)
}

/// Has the routers read the topics of a filter to their ends.
async fn prepare_router(
    shared: &Arc<Shared>,
    actor: &Actor,
    mut prepared: Prepared,
    is_earliest: bool,
) -> Result<Prepared, Reason> {
    let (Subscription { filter, is_routed, .. }, required) = (&prepared.subscription, &prepared.topics);
    let (audience, refused) = (Audience::CONNECTIONS, |error| filter_reason_of(&error));
    let mut lease = Lease::of(shared, &[filter]).await.map_err(refused)?;
    lease.tap(shared, audience, Some(actor), required, is_earliest).await.map_err(refused)?;
    match lease.catch_up(&shared.router, audience, required).await {
        // A wildcard gets an unavailable topic when that is back.
        Err(error) if error.is_transient() && filter.has_wildcard() && !is_earliest => {}
        outcome => outcome.map_err(refused)?,
    }
    if *is_routed {
        router::ask_keeper(shared, &actor.key, KeepStep::Prepare, &[filter], required).await.map_err(refused)?;
        prepared.subscription.grants = Grants::find(shared, actor, filter, &lease.topics).await.map_err(refused)?;
    }
    Ok(Prepared { lease: Some(lease), ..prepared })
}
