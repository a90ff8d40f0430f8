//! The task of one client id. It lives while the client is connected or has state, and serves one connection at a
//! time, which is what makes a takeover safe.

mod absence;
mod acl_changes;
mod dormancy;
mod journal;
mod lending;
mod rerouting;
mod share;
pub(crate) mod view;
mod wills;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use broker::api::discarding::{self, Unit};
use broker::api::{Access, BrokerError, BrokerErrorKind, InitialPosition, NO_TENANT, TopicName};
use futures_util::{StreamExt as _, stream};
use gateway::now_ms;
use mqtt_proto::{Connect, Id, Publish, Reason, Version, Violation};
use runtime::{TaskKind, random};
use tokio::sync::mpsc;
use tracing::info;

pub(crate) use self::dormancy::Dormant;
use self::journal::Journal;
pub(crate) use self::lending::Loan;
pub(crate) use self::rerouting::MAX_OWN_TOPICS;
pub(crate) use self::share::{Accounts, NO_ROOM, Share};
use self::wills::WillAttempt;
use crate::appending::Incoming;
use crate::calls;
use crate::connection::{Cause, Connection, Served};
use crate::flights::{Effect, Event, Flights};
use crate::groups;
use crate::handshake::{Arrival, refuse};
use crate::listener::Shared;
use crate::names::{Filter, Subscription};
use crate::partition::{DeletedNamespaces, Partition, Resident};
use crate::records::{Actor, Header, SessionKey, StoredSession, Will};
use crate::refusal::{reason_of, unavailable};
use crate::rules::Rules;
use crate::subscription_names;
use crate::topic_index::{Interest, NewTopic, Waiting, Watched};

/// The number of topics on which a session opens or deletes its subscription at once.
pub(crate) const CONCURRENT_TOPICS: usize = 32;

pub(crate) struct Session {
    pub(crate) shared: Arc<Shared>,
    /// `None` for a borrowed session.
    partition: Option<Arc<Partition>>,
    pub(crate) key: SessionKey,
    /// What marks the session's own messages.
    pub(crate) origin: u64,
    handle: Handle,
    pub(crate) inbox: mpsc::UnboundedReceiver<Notice>,
    /// The connection that waits for the current one to end.
    pub(crate) successor: Option<Newcomer>,
    /// `None` while there is no session state.
    pub(crate) header: Option<Header>,
    /// Whether the log has a header.
    is_logged: bool,
    /// The session's MQTT subscriptions, keyed by the text of their filters.
    subscriptions: BTreeMap<String, Registered>,
    /// Whether a topic that a filter matches may not have the session's Pulsar subscription yet.
    may_lack_subscriptions: bool,
    /// The Unix time before which the session does not try again to move to the router.
    reroute_ms: u64,
    /// The greatest `since_ms` that a filter has had.
    pub(crate) newest_filter_ms: u64,
    pub(crate) flights: Flights<Incoming, Publish>,
    pub(crate) journal: Journal,
    will_attempt: Option<WillAttempt>,
    /// The `disconnected_ms` of the header, and the monotonic time at which this task first saw it. Both are milliseconds.
    seen_absence: (u64, u64),
    share: Share,
}

/// The way to a session's task. Its queue is bounded by the numbers of connections and topics.
#[derive(Clone)]
pub(crate) struct Handle(mpsc::UnboundedSender<Notice>);

pub(crate) enum Notice {
    Arrival(Newcomer),
    NewTopic(Box<NewTopic>),
    Deleted(Arc<DeletedNamespaces>),
    /// This broker no longer owns the session's partition. A connection goes on.
    Closed,
    /// The connection must end, because the new owner of the partition runs the session.
    Dismissed(Cause),
    Order(view::Order),
    /// The rules have changed. The session holds this until it reads and publishes by them.
    Rules(Waiting),
}

/// A client that wants the session.
pub(crate) enum Newcomer {
    Here(Box<Arrival>),
    Elsewhere(Box<Loan>),
}

struct Registered {
    subscription: Arc<Subscription>,
    /// `None` if the filter's namespace is not watched.
    interest: Option<Interest>,
}

impl Handle {
    pub(crate) fn send(&self, notice: Notice) {
        // A task that has ended needs no notice, and a connection is closed by dropping it.
        let _ = self.0.send(notice);
    }
}

impl Session {
    /// Starts the task on a shard's thread, unless the session needs none.
    pub(crate) fn start(
        shared: &Arc<Shared>,
        partition: &Arc<Partition>,
        key: SessionKey,
        stored: Option<(StoredSession, &Arc<DeletedNamespaces>)>,
        shard: usize,
    ) -> Resident {
        let mut session = Session::new(shared, Some(Arc::clone(partition)), key);
        if let Some((stored, deleted)) = stored {
            session.restore(stored);
            session.forget(deleted);
        }
        if let Some(dormant) = session.take_if_idle() {
            return partition.resident(dormant);
        }
        let handle = session.handle.clone();
        session.run_on(shard, None);
        Resident::Running(handle)
    }

    fn new(shared: &Arc<Shared>, partition: Option<Arc<Partition>>, key: SessionKey) -> Box<Session> {
        let (sender, inbox) = mpsc::unbounded_channel();
        shared.counters.sessions.fetch_add(1, Relaxed);
        Box::new(Session {
            shared: Arc::clone(shared),
            partition: partition.clone(),
            origin: key.digest(),
            key,
            handle: Handle(sender),
            inbox,
            successor: None,
            header: None,
            is_logged: false,
            subscriptions: BTreeMap::new(),
            may_lack_subscriptions: true,
            reroute_ms: 0,
            newest_filter_ms: 0,
            flights: Flights::new(false, random::value()),
            journal: Journal::new(shared, partition),
            will_attempt: None,
            seen_absence: (u64::MAX, 0),
            share: Share::new(shared, NO_TENANT, false, 0),
        })
    }

    fn restore(&mut self, StoredSession { header, subscriptions, flights, retained }: StoredSession) {
        self.flights = Flights::new(header.is_persistent, random::value());
        (self.header, self.is_logged) = (Some(header), true);
        for mut subscription in subscriptions {
            if subscription.filter.scope == self.shared.settings.scope {
                // The filters share the memory of its name.
                subscription.filter.scope = self.shared.settings.scope.clone();
            }
            self.insert(Arc::new(subscription), None);
        }
        flights.into_iter().for_each(|item| self.flights.restore(item));
        retained.into_iter().for_each(|(id, publish)| self.flights.restore_retained(id, publish));
        self.charge_replayed();
    }

    /// Returns the session's partition unless another broker, or a later tenure of this one, writes it.
    pub(crate) fn open_partition(&self) -> Option<&Arc<Partition>> {
        self.partition.as_ref().filter(|partition| !partition.is_closed())
    }

    fn run_on(self: Box<Self>, shard: usize, mut connection: Option<Box<Connection>>) {
        self.shared.broker.clone().spawn_on(shard, TaskKind::Connection("MQTT session"), move || async move {
            if let Some(moved) = &mut connection {
                moved.arrive();
            }
            self.run(connection).await;
        });
    }

    /// Everything but serving is boxed, because this future is what an idle connection costs.
    async fn run(mut self: Box<Self>, mut connection: Option<Box<Connection>>) {
        loop {
            if let Some(mut current) = connection.take() {
                match current.serve(&mut self).await {
                    Served::Move(shard) => return self.run_on(shard, Some(current)),
                    Served::Reroute => {
                        Box::pin(current.reroute(&mut self)).await;
                        connection = Some(current);
                        continue;
                    }
                    // The log still shows the client as connected, so the next owner publishes its will.
                    Served::Ended(Cause::Unavailable) => {
                        current.close();
                        let ended = self.journal.presence.take().map(|presence| presence.connection);
                        if let Some(connection) = ended.filter(|_| self.is_logged && self.open_partition().is_none()) {
                            Box::pin(self.give_back(connection)).await;
                        }
                        return;
                    }
                    Served::Ended(_) => {
                        self.may_lack_subscriptions = !current.has_all_subscriptions();
                        current.record_progress(&mut self);
                        current.close();
                    }
                }
            }
            self.end_if_empty_and_crowded();
            match Box::pin(self.wait_for_client()).await {
                Some(Newcomer::Here(arrival)) => connection = Box::pin(self.admit(arrival)).await,
                Some(Newcomer::Elsewhere(loan)) => {
                    if Box::pin(self.lend(loan)).await {
                        return;
                    }
                }
                None => return self.pass_on_arrivals(),
            }
        }
    }

    pub(crate) fn is_persistent(&self) -> bool {
        self.header.as_ref().is_some_and(|header| header.is_persistent)
    }

    /// The role list with which the session acts, also while its client is away.
    fn roles(&self) -> Option<Arc<str>> {
        self.header.as_ref().and_then(|header| header.roles.clone()).or_else(|| self.key.role.clone())
    }

    pub(crate) fn actor(&self) -> Actor {
        Actor { key: self.key.clone(), roles: self.roles() }
    }

    /// The name of the session's own Pulsar subscriptions.
    pub(crate) fn subscription_name(&self) -> String {
        match self.key.role.is_some() || self.has_prefix() {
            true => subscription_names::of_session(&self.key),
            false => self.key.client_id.to_string(),
        }
    }

    /// Returns the filters that have the session's own subscription, if another client could have given a subscription
    /// the same name. Other sessions have reserved or random names.
    pub(crate) fn filters_with_unreserved_name(&self) -> Option<Vec<Arc<Subscription>>> {
        let all = self.subscriptions.values().map(|registered| &registered.subscription);
        let own = all.filter(|subscription| subscription.filter.group.is_none()).cloned();
        (self.is_persistent() && self.key.role.is_some() && !self.is_routed()).then(|| own.collect())
    }

    /// A stored session keeps the name under which it has its backlog.
    fn has_prefix(&self) -> bool {
        self.header.as_ref().is_none_or(|header| header.has_prefix || !header.is_persistent)
    }

    pub(crate) fn subscription(&self, filter: &str) -> Option<&Arc<Subscription>> {
        self.subscriptions.get(filter).map(|registered| &registered.subscription)
    }

    pub(crate) fn subscription_count(&self) -> usize {
        self.subscriptions.len()
    }

    /// Adds or replaces a subscription, and records that. A new one must have been charged.
    pub(crate) fn subscribe(
        &mut self,
        subscription: Subscription,
        namespace: Option<Arc<Watched>>,
    ) -> Arc<Subscription> {
        let subscription = Arc::new(subscription);
        let is_stored = self.is_persistent() || subscription.filter.group.is_some();
        // A new registration would miss what is on its way to the old one.
        let old = self.subscriptions.get_mut(subscription.filter.text()).and_then(|old| old.interest.take());
        let interest = old.or_else(|| Some(namespace?.register(Arc::clone(&subscription), self.handle.clone())));
        self.insert(Arc::clone(&subscription), interest);
        if is_stored {
            if !self.is_logged {
                self.record_header();
            }
            self.journal.push(self.key.subscription(subscription.filter.text(), Some(&subscription)));
        }
        subscription
    }

    /// Passes the waiting messages of filters that are about to be removed to the routed filters that also match them.
    /// Returns whether there are such heirs.
    pub(crate) fn bequeath(&mut self, filters: &[String]) -> bool {
        let routed = self.routable().filter(|_| self.is_routed()).cloned();
        let (removed, staying): (Vec<_>, Vec<_>) =
            routed.partition(|one| filters.iter().any(|text| text == one.filter.text()));
        let mut has_heirs = false;
        for own in staying {
            let inherit =
                |heir: Option<Subscription>, old: &Arc<_>| heir.as_ref().unwrap_or(&own).inherit(old).or(heir);
            if let Some(heir) = removed.iter().fold(None, inherit) {
                self.subscribe(heir, None);
                has_heirs = true;
            }
        }
        if has_heirs {
            self.recharge();
        }
        has_heirs
    }

    /// Removes a subscription, and records that.
    pub(crate) fn unsubscribe(&mut self, filter: &str) {
        if let Some(removed) = self.subscriptions.remove(filter) {
            self.share.release(self.bytes_of(&removed.subscription));
            self.shared.counters.subscriptions.fetch_sub(1, Relaxed);
            if self.is_persistent() || removed.subscription.filter.group.is_some() {
                self.journal.push(self.key.subscription(filter, None));
            }
        }
    }

    pub(crate) fn filters_in(&self, deleted: &DeletedNamespaces) -> Vec<String> {
        self.filters()
            .filter(|filter| deleted.contains(&filter.scope.namespace))
            .map(|filter| filter.text().into())
            .collect()
    }

    /// Removes the wills, the filters and the deliveries in deleted namespaces. A session that loses its last filter
    /// ends, which tells its client to subscribe again.
    pub(crate) fn forget(&mut self, deleted: &Arc<DeletedNamespaces>) {
        self.forget_wills_in(deleted);
        let feeds = self.flights.feeds().filter(|feed| deleted.contains(&feed.topic.namespace()));
        for feed in feeds.cloned().collect::<Vec<_>>() {
            self.apply(Event::FeedRemoved(feed), &mut Vec::new());
        }
        let filters = self.filters_in(deleted);
        let has_ended = !filters.is_empty() && filters.len() == self.subscriptions.len();
        if let Some(header) = self.header.as_mut().filter(|_| has_ended) {
            header.expiry_s = 0;
            self.record_header();
        }
        filters.iter().for_each(|filter| self.unsubscribe(filter));
        self.leave_deleted(deleted);
        self.journal.hold(deleted);
    }

    /// Returns the subscriptions that need consumers of the session on the targets of rules.
    pub(crate) fn mapped_by(&self, rules: &Rules) -> Vec<Arc<Subscription>> {
        let all = self.subscriptions.values().map(|registered| &registered.subscription);
        all.filter(|one| !self.routes(&one.filter) && rules.maps(&one.filter)).cloned().collect()
    }

    /// Returns the existing topics that a filter matches.
    pub(crate) fn topics_of(&self, filter: &str) -> Vec<TopicName> {
        let interest = self.subscriptions.get(filter).and_then(|registered| registered.interest.as_ref());
        interest.map(Interest::topics).unwrap_or_default()
    }

    /// Passes an event to the flights. Their changes go to the journal, and the other effects to `effects`.
    pub(crate) fn apply(&mut self, event: Event<Incoming, Publish>, effects: &mut Vec<Effect<Incoming, Publish>>) {
        let before = effects.len();
        self.flights.on_event(event, effects);
        for effect in effects.extract_if(before.., |effect| matches!(effect, Effect::Record(_))) {
            if let Effect::Record(change) = effect {
                self.journal.push_change(self.key.change(change));
            }
        }
    }

    /// Returns a future that deletes the session's own Pulsar subscription from topics, where its role may.
    pub(crate) fn delete_subscriptions(
        &self,
        topics: Vec<TopicName>,
        reason: discarding::Reason,
    ) -> impl Future<Output = Result<(), BrokerError>> + Send + use<> {
        let (session, name) = (self.shared.session_of(self.roles()), self.subscription_name());
        let (shared, partition) = (Arc::clone(&self.shared), self.partition.clone());
        let connection = self.journal.presence.as_ref().map(|presence| (self.key.clone(), presence.connection));
        let delete = move |topic: TopicName| {
            let (session, name, partition) = (session.clone(), name.clone(), partition.clone());
            let (shared, connection) = (Arc::clone(&shared), connection.clone());
            async move {
                session.authorize(&Access::Consume { topic: topic.clone(), subscription: Some(name.clone()) }).await?;
                let found = session.broker().find().subscription(&topic, &name).await?;
                // The next owner may have given the client a new session, whose subscription has the same name.
                match partition.filter(|partition| !partition.is_closed()) {
                    Some(_) if !found.is_stored() => {}
                    Some(partition) => partition.check_tenure(&shared).await?,
                    None => {
                        let (key, connection) = connection.ok_or_else(moved)?;
                        Box::pin(calls::write(&shared, &key, connection, 0, &[])).await?;
                    }
                }
                session.broker().discard_subscription(&found, true, reason).await
            }
        };
        let mut deletions = stream::iter(topics).map(delete).buffer_unordered(CONCURRENT_TOPICS).boxed();
        async move {
            while let Some(deleted) = deletions.next().await {
                deleted.or_else(|error| if error.is_transient() { Err(error) } else { Ok(()) })?;
            }
            Ok(())
        }
    }

    /// Returns a future that takes those of the filters that are shared out of their groups.
    pub(crate) fn leave_groups(&self, filters: &[String]) -> impl Future<Output = ()> + Send + use<> {
        let known = filters.iter().filter_map(|text| Some(&self.subscription(text)?.filter));
        let filters: Vec<Filter> = known.filter(|filter| filter.group.is_some()).cloned().collect();
        let topics: Vec<_> = filters.iter().map(|filter| self.topics_of(filter.text())).collect();
        let (shared, key, roles) = (Arc::clone(&self.shared), self.key.clone(), self.roles());
        async move {
            for (filter, topics) in filters.into_iter().zip(topics) {
                Box::pin(groups::leave(&shared, &shared.session_of(roles.clone()), &key, &filter, &topics)).await;
            }
        }
    }

    fn has_shared_filter(&self) -> bool {
        self.filters().any(|filter| filter.group.is_some())
    }

    fn insert(&mut self, subscription: Arc<Subscription>, interest: Option<Interest>) {
        self.newest_filter_ms = self.newest_filter_ms.max(subscription.since_ms);
        let registered = Registered { subscription: Arc::clone(&subscription), interest };
        if self.subscriptions.insert(subscription.filter.text().to_owned(), registered).is_none() {
            self.shared.counters.subscriptions.fetch_add(1, Relaxed);
        }
    }

    async fn admit(&mut self, mut arrival: Box<Arrival>) -> Option<Box<Connection>> {
        arrival.settle();
        let connection = random::value();
        let resumed = async {
            self.end_absence(&arrival.connect).await?;
            let topics = self.find_topics(true).await?;
            let is_present = self.resume(&mut arrival.connect, arrival.principal.roles(), connection).await?;
            let partition = self.partition.as_ref().ok_or_else(moved)?;
            let presence = partition.enter(&self.key, connection, self.is_logged, self.handle.clone());
            self.journal.presence = Some(presence.ok_or_else(moved)?);
            Ok::<_, BrokerError>((is_present, topics))
        };
        let resumed = resumed.await;
        match resumed {
            Ok((is_present, topics)) => Some(Connection::open(self, *arrival, is_present, topics)),
            Err(_) if self.open_partition().is_none() => {
                Session::follow(&self.shared, arrival, connection);
                None
            }
            Err(error) => {
                refuse_soon(*arrival, &error);
                None
            }
        }
    }

    /// Settles a will that is due, and ends a session that the new connection does not continue.
    async fn end_absence(&mut self, connect: &Connect) -> Result<(), BrokerError> {
        let end = self.expiry_reason(now_ms()).or(connect.is_clean.then_some(discarding::Reason::Requested));
        self.settle_will(end.is_some()).await?;
        if let Some(reason) = end { self.discard(reason).await } else { Ok(()) }
    }

    /// Makes the session that of a new connection, after [`Self::end_absence`]. Returns whether it existed.
    async fn resume(
        &mut self,
        connect: &mut Connect,
        roles: Option<&str>,
        connection: u64,
    ) -> Result<bool, BrokerError> {
        // A repeated request for a loan may find the session that it has created.
        let has_state = !self.subscriptions.is_empty() || self.flights.removals().next().is_some();
        let has_ended = self.has_overdue_wills() && !self.is_persistent();
        let is_present =
            !has_ended && self.header.as_ref().is_some_and(|header| header.connection != connection || has_state);
        let expiry_s = match connect.version {
            Version::V5 => connect.properties.number(Id::SessionExpiry).unwrap_or(0),
            Version::V31 | Version::V311 if connect.is_clean => 0,
            Version::V31 | Version::V311 => u32::MAX,
        };
        let is_persistent = self.is_persistent() || expiry_s > 0;
        if !is_present {
            self.flights = Flights::new(is_persistent, random::value());
        }
        let will = connect.will.take().map(|mqtt_proto::Will { qos, retain, mut properties, topic, payload }| {
            let delay_s = properties.number(Id::WillDelay).unwrap_or(0);
            properties.0.retain(|(id, _)| *id != Id::WillDelay);
            Will::copied(delay_s, Publish { qos, retain, properties, topic, payload, ..Publish::default() })
        });
        let no_room = || BrokerError::new(BrokerErrorKind::ProducerFailedQuotaExceeded, NO_ROOM);
        let tenant = match &will {
            Some(will) => Some(self.tenant_with(will, is_persistent).ok_or_else(no_room)?),
            None => self.tenant().cloned(),
        };
        let expiry_s = expiry_s.min(self.shared.settings.max_session_expiry_s);
        self.header = Some(Header {
            is_persistent,
            has_prefix: self.has_prefix(),
            expiry_s,
            roles: roles.filter(|list| Some(*list) != self.key.role.as_deref()).map(Arc::from),
            disconnected_ms: None,
            will,
            overdue_wills: self.overdue_wills().into(),
            tenant,
            connection,
            reading: self.header.as_ref().map(|header| header.reading).unwrap_or_default(),
        });
        self.record_header();
        self.follow_acl();
        self.flush().await?;
        Ok(is_present)
    }

    /// Returns the topics of the filters with a wildcard or a rule, and with `includes_exact` also those of the others.
    async fn find_topics(&mut self, includes_exact: bool) -> Result<Vec<NewTopic>, BrokerError> {
        let is_routed = self.is_routed();
        find_topics(&self.shared, unrouted(&mut self.subscriptions, is_routed), &self.handle, includes_exact).await
    }

    /// Ends the session: its Pulsar subscriptions and its records are removed. Its overdue wills stay, in the header of an
    /// expired session.
    async fn discard(&mut self, reason: discarding::Reason) -> Result<(), BrokerError> {
        if let Some(header) = self.header.as_mut().filter(|header| header.is_persistent) {
            // If this is interrupted, the next owner finds an expired session and starts over.
            header.expiry_s = 0;
            self.record_header();
            self.flush().await?;
            Box::pin(self.leave_subscriptions()).await?;
            let found = self.find_topics(true).await?.into_iter();
            let own = found.filter(|found| found.subscription.filter.group.is_none()).map(|found| found.topic);
            self.delete_subscriptions(own.collect(), reason).await?;
            for change in self.flights.removals() {
                self.journal.push(self.key.change(change));
            }
        }
        let filters: Vec<String> = self.subscriptions.keys().cloned().collect();
        if self.has_shared_filter() {
            // A replayed session does not know its topics yet.
            self.find_topics(false).await?;
            self.leave_groups(&filters).await;
        }
        // The topics count what the subscriptions of any other session had.
        if let Some(partition) = self.open_partition().filter(|_| self.is_routed() && self.is_persistent()) {
            let (backlogs, discards) = (partition.keeper.count_backlogs(&[&self.key]), self.shared.broker.discards());
            discards.note(reason, Unit::Subscriptions, 1);
            backlogs.iter().flatten().for_each(|(_, entries)| discards.note(reason, Unit::Entries, *entries));
        }
        for filter in filters {
            self.unsubscribe(&filter);
        }
        self.header = self.header.take().filter(|header| !header.overdue_wills.is_empty()).map(|ended| {
            let Header { roles, disconnected_ms, overdue_wills, tenant, .. } = ended;
            Header { roles, disconnected_ms, overdue_wills, tenant, ..Header::default() }
        });
        self.record_header();
        self.flush().await?;
        (self.flights, self.journal) = (Flights::new(false, 0), Journal::new(&self.shared, self.partition.clone()));
        Ok(())
    }

    /// Records the header, or its removal if nothing in it must survive a crash, and updates the session's share.
    pub(crate) fn record_header(&mut self) {
        self.recharge();
        let header = self.header.as_ref().filter(|_| self.must_survive());
        if header.is_some() || self.is_logged {
            self.journal.push(self.key.header(header));
        }
        self.is_logged = header.is_some();
    }

    fn must_survive(&self) -> bool {
        self.header.as_ref().is_some_and(|header| header.is_persistent || header.will.is_some())
            || self.has_overdue_wills()
            || self.has_shared_filter()
    }

    /// Returns when everything that was recorded is durable. No connection may be open.
    async fn flush(&mut self) -> Result<(), BrokerError> {
        while !self.journal.is_idle() {
            let changes = std::future::poll_fn(|cx| self.journal.poll(cx)).await.ok_or_else(moved)?;
            self.apply(Event::Durable { changes }, &mut Vec::new());
        }
        Ok(())
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.shared.counters.sessions.fetch_sub(1, Relaxed);
        self.shared.counters.subscriptions.fetch_sub(self.subscriptions.len() as u64, Relaxed);
    }
}

fn unrouted(all: &mut BTreeMap<String, Registered>, is_routed: bool) -> Vec<&mut Registered> {
    all.values_mut().filter(|one| !(is_routed && one.subscription.filter.is_routable())).collect()
}

/// See [`Session::find_topics`]. It is cancel-safe.
async fn find_topics(
    shared: &Shared,
    subscriptions: Vec<&mut Registered>,
    handle: &Handle,
    includes_exact: bool,
) -> Result<Vec<NewTopic>, BrokerError> {
    let (mut found, rules) = (Vec::new(), shared.rules());
    for Registered { subscription, interest } in subscriptions {
        let filter = &subscription.filter;
        if interest.is_none() {
            let namespace = watch(shared, filter).await?;
            *interest = namespace.map(|namespace| namespace.register(Arc::clone(subscription), handle.clone()));
        }
        let known = interest.as_ref().map(Interest::topics).unwrap_or_default();
        let topics = match rules.topic(&filter.scope, filter.path()) {
            _ if filter.has_wildcard() => known,
            Some(topic) if includes_exact => {
                let current = match shared.gateway.partitions(&topic, false).await {
                    Err(error) if error.is_transient() => return Err(error),
                    // Subscribing creates the topic again if that is allowed.
                    partitions => partitions.unwrap_or_else(|_| vec![topic.clone()]),
                };
                // The name's own topic may have a backlog from before its mapping rule.
                known.into_iter().filter(|other| other.partitioned_topic() != topic).chain(current).collect()
            }
            // The rule may be newer than the filter.
            Some(_) if rules.maps(filter) => known,
            // Another member's wildcard may have let the topic be deleted.
            Some(_) if filter.group.is_some() => known,
            Some(_) | None => continue,
        };
        let new = |topic| NewTopic { topic, subscription: Arc::clone(subscription), publisher: None };
        found.extend(topics.into_iter().map(new));
    }
    Ok(found)
}

/// Starts watching the namespace of a filter. A filter without a wildcard can do without.
pub(crate) async fn watch(shared: &Shared, filter: &Filter) -> Result<Option<Arc<Watched>>, BrokerError> {
    if filter.scope.domain == broker::api::Domain::NonPersistent {
        return Ok(None);
    }
    let watched = shared.index.watch(&shared.broker, &filter.scope.namespace).await;
    if filter.has_wildcard() { watched.map(Some) } else { Ok(watched.ok()) }
}

/// Where a subscription starts on a topic that the session may have missed the creation of.
pub(crate) fn start_since(subscription: &Subscription) -> InitialPosition {
    InitialPosition::LatestUnlessCreated { from_ms: subscription.since_ms, until_ms: u64::MAX }
}

fn refuse_soon(arrival: Arrival, error: &BrokerError) {
    info!(client_id = &*arrival.key.client_id, %error, "cannot resume or replace an MQTT session");
    let violation = match reason_of(error) {
        Reason::QUOTA_EXCEEDED => Violation { reason: Reason::QUOTA_EXCEEDED, why: NO_ROOM },
        _ => Violation { reason: Reason::SERVER_UNAVAILABLE, why: "its session is unavailable" },
    };
    let refusal = refuse(arrival.transport, arrival.connect.version, violation);
    runtime::spawn(TaskKind::Connection("refusing an MQTT connection"), refusal);
}

fn moved() -> BrokerError {
    unavailable("the session has moved to another broker")
}
