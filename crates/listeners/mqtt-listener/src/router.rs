//! Reads each topic once for all *routed* sessions of a broker, and matches its names in a tree of their filters.
//!
//! A filter is in the tree twice. On the broker of its connection, entries go to that connection's `inbox`. On the
//! broker that stores its session, their positions go to the partition's `keeper`, whether or not the client is there.
//! A connection reports its progress to the keeper, and begins with what the keeper has for it.
//!
//! A filter is added only when the router has read its topics to their ends, so it gets nothing from before.
//! `docs/decisions/mqtt-router.md` has the reasons for this design.

mod backlog;
mod driver;
mod grants;
mod inbox;
mod index;
mod keeper;
mod keeping;
mod reading;
mod releasing;
mod table;
mod tree;
mod waiting;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use authorization::{Caller, TopicOperation};
use broker::api::{
    AuthorizationError, Broker, BrokerError, BrokerErrorKind, NamespaceName, Outbox, Position, Resource, TopicName,
    Traffic, TrafficWatch,
};
use futures_util::future::join_all;
use gateway::{Bounds, ConsumerId};
use parking_lot::Mutex;
use runtime::{HashMap, TaskKind};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::{sleep, timeout};

pub(crate) use self::backlog::{Backlog, Span, Stamp, before};
pub(crate) use self::grants::Grants;
pub(crate) use self::inbox::{Inbox, Item};
pub(crate) use self::index::{IndexHead, Page};
pub(crate) use self::keeping::{Backlogs, KeeperHandle, ask_keeper, is_newer};
pub(crate) use self::reading::{Scan, read_subscription, reader_request};
pub(crate) use self::table::Audience;
use self::table::{Link, Permission, Table};
use crate::listener::{Settings, Shared};
use crate::names::{self, Filter, Subscription};
use crate::records::{Actor, SessionKey};
use crate::refusal::unavailable;
use crate::rules::Rules;
use crate::subscription_names::{self, HOLDER_PREFIX};
use crate::topic_index::{Waiting, Watched};

/// For how long a new filter waits for some of its topics, and how many those are.
const PATIENCE: Duration = Duration::from_secs(20);
const CONCURRENT_TOPICS: usize = 64;

/// How often a topic is asked for its end while it moves, and while its reader is behind.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const BEHIND_INTERVAL: Duration = Duration::from_secs(2);

pub(crate) struct Router {
    /// Locked after the topic index, and before an inbox and `namespaces`.
    table: Mutex<Table>,
    /// Keeps the namespaces of the filters watched. A clone keeps its entry.
    namespaces: Mutex<HashMap<NamespaceName, Arc<Namespace>>>,
    /// Tells the driver of a change of the table, and others of a turn of the driver.
    wake: Notify,
    progress: Notify,
    /// `None` unless the driver runs. The queue is bounded by the requests that wait for their answers.
    questions: Mutex<Option<mpsc::UnboundedSender<driver::Question>>>,
    pub(crate) traffic: Arc<TrafficWatch>,
    /// On a standalone, connections read the topic of a name only while it reports traffic. No crash can lose that
    /// report and spare its recipient.
    pub(crate) sees_all_traffic: bool,
    checks_permissions: bool,
}

struct Namespace(Arc<Watched>);

/// Keeps topics read, and their namespaces watched, for filters that are not in the tree yet.
#[derive(Default)]
pub(crate) struct Lease {
    /// All topics of the filters, also those that are not read.
    pub(crate) topics: BTreeSet<TopicName>,
    /// Those that are read, and that the asking session may consume.
    pub(crate) readable: Vec<TopicName>,
    namespaces: Vec<Arc<Namespace>>,
    taps: Vec<Arc<()>>,
}

/// The place of a connection in the router. Dropping it removes its filters.
pub(crate) struct Membership {
    router: Arc<Router>,
    id: u64,
    pub(crate) inbox: Arc<Mutex<Inbox>>,
}

impl Router {
    pub(crate) fn new(broker: &Broker, settings: &Settings) -> Arc<Router> {
        let mut table = Table::new(settings.rules.clone(), broker.session_memory().clone());
        (table.acl, table.max_backlog) = (settings.acl.clone(), settings.max_backlog);
        Arc::new_cyclic(|own: &Weak<Router>| {
            let own = own.clone();
            let report = move |topic: &TopicName, news| own.upgrade().is_some_and(|own| own.on_traffic(topic, news));
            let traffic = Arc::new(TrafficWatch::new(report, names::has_levels));
            Router {
                table: Mutex::new(table),
                namespaces: Mutex::default(),
                wake: Notify::new(),
                progress: Notify::new(),
                questions: Mutex::default(),
                sees_all_traffic: broker.watch_traffic(&traffic) && broker.config().initializes_cluster,
                traffic,
                checks_permissions: broker.is_authorization_enabled(),
            }
        })
    }

    pub(crate) fn start(shared: &Arc<Shared>) {
        let ((sender, questions), own) = (mpsc::unbounded_channel(), Arc::clone(shared));
        *shared.router.questions.lock() = Some(sender);
        shared.broker.spawn(TaskKind::Critical("MQTT router"), move || driver::run(own, questions));
    }

    pub(crate) fn stop(&self) {
        *self.questions.lock() = None;
        self.namespaces.lock().clear();
    }

    pub(crate) fn rules(&self) -> Rules {
        self.table.lock().rules.clone()
    }

    /// The number of entries that have been dropped from backlogs because of [`Settings::max_backlog`].
    pub(crate) fn dropped(&self) -> u64 {
        self.table.lock().dropped
    }

    pub(crate) fn set_rules(&self, rules: Rules) {
        self.change(|table| (table.rules, table.must_sweep) = (rules, true));
    }

    pub(crate) fn join(self: &Arc<Self>, actor: Actor, outbox: &Arc<Outbox>) -> Membership {
        let inbox = Arc::new(Mutex::new(Inbox::new(actor.roles, Arc::clone(outbox))));
        let id = self.table.lock().add_member(Audience::CONNECTIONS, actor.key, Some(Arc::clone(&inbox)));
        Membership { router: Arc::clone(self), id, inbox }
    }

    /// Reads a new topic from its first entry, if a filter wants it. A `publisher` is about to create it.
    pub(crate) fn on_new_topic(&self, topic: &TopicName, publisher: Option<&Waiting>) {
        self.change(|table| {
            let mut audiences = BTreeSet::from_iter(table.readers_of(topic, None).map(|member| member.audience));
            audiences.retain(|audience| !self.awaits_traffic(&table.rules, topic, *audience));
            for audience in audiences {
                if let Some(source) = table.want(topic, audience, Some(Position::EARLIEST), !self.checks_permissions) {
                    source.creates |= publisher.is_some();
                    source.publishers.extend(publisher.cloned());
                }
            }
        });
    }

    /// Returns whether the topic will be read.
    fn on_traffic(&self, topic: &TopicName, traffic: Traffic) -> bool {
        let audience = Audience::CONNECTIONS;
        self.change(|table| match traffic {
            _ if table.rules.is_target(topic) => false,
            Traffic::Began { first } => {
                let is_wanted =
                    table.tap(topic, audience).is_some() || table.readers_of(topic, Some(audience)).next().is_some();
                is_wanted && table.want(topic, audience, Some(before(first)), !self.checks_permissions).is_some()
            }
            Traffic::Ended { last } => {
                if let Some(tap) = table.tap(topic, audience) {
                    tap.end = Some(last);
                    table.changed.insert(topic.clone());
                }
                false
            }
        })
    }

    fn awaits_traffic(&self, rules: &Rules, topic: &TopicName, audience: Audience) -> bool {
        self.sees_all_traffic && audience == Audience::CONNECTIONS && !rules.is_target(topic)
    }

    fn change<T>(&self, change: impl FnOnce(&mut Table) -> T) -> T {
        let mut table = self.table.lock();
        let outcome = change(&mut table);
        if !table.changed.is_empty() || !table.unused.is_empty() {
            self.wake.notify_one();
        }
        outcome
    }

    async fn until<T>(&self, mut look: impl FnMut(&mut Table) -> Option<T>) -> T {
        loop {
            let mut turn = pin!(self.progress.notified());
            turn.as_mut().enable();
            if let Some(found) = look(&mut self.table.lock()) {
                return found;
            }
            turn.await;
        }
    }

    async fn bounds(&self, consumer: ConsumerId) -> Option<Bounds> {
        let (reply, answer) = oneshot::channel();
        self.questions.lock().as_ref()?.send((consumer, reply)).ok()?;
        answer.await.ok()?.await
    }

    /// Returns when an audience is ready for a topic, and all that the topic has now has been routed. Unless the topic
    /// `is_required`, it may refuse its reader.
    async fn catch_up(&self, topic: &TopicName, audience: Audience, is_required: bool) -> Result<(), BrokerError> {
        let refusal = |link: &Link| match link {
            Link::Failed(error) if is_required && error.is_tenant_limit() => Some((**error).clone()),
            Link::Failed(error) if !error.is_transient() && error.kind != BrokerErrorKind::ConsumerBusy => {
                Some((**error).clone())
            }
            _ => None,
        };
        let reader = |table: &mut Table| {
            let Some(source) = table.sources.get_mut(topic) else { return Some(Ok(None)) };
            if let Some(error) = refusal(&source.reader) {
                return Some(if is_required { Err(error) } else { Ok(None) });
            }
            let Link::Open(reader) = source.reader else { return None };
            match source.tap(audience).filter(|tap| !tap.is_ready()) {
                Some(tap) => {
                    refusal(&tap.kept.as_ref()?.holder).filter(|of| of.kind != BrokerErrorKind::TopicNotFound).map(Err)
                }
                None => Some(Ok(Some(reader))),
            }
        };
        let mut end = Position::LATEST;
        while let Some(reader) = self.until(reader).await? {
            let Some(Bounds { mark_delete, last }) = self.bounds(reader).await else {
                sleep(POLL_INTERVAL).await;
                continue;
            };
            end = end.min(last);
            let is_routed = |table: &mut Table| {
                let Some(source) = table.sources.get(topic) else { return Some(()) };
                // A TTL moves the reader too.
                let has_expired = end <= mark_delete && matches!(source.reader, Link::Open(id) if id == reader);
                let is_reached = |needed| needed >= end || has_expired && Some(needed) >= source.read;
                source.needed().is_none_or(is_reached).then_some(())
            };
            if timeout(BEHIND_INTERVAL, self.until(is_routed)).await.is_ok() {
                break;
            }
        }
        Ok(())
    }
}

impl Lease {
    /// Lists the topics of filters.
    pub(crate) async fn of(shared: &Shared, filters: &[&Filter]) -> Result<Lease, BrokerError> {
        let mut lease = Lease::default();
        for filter in filters {
            let (name, all) = (&filter.scope.namespace, &shared.router.namespaces);
            let known = all.lock().get(name).cloned();
            let namespace = match known {
                Some(namespace) => namespace,
                None => {
                    let watched = Box::pin(shared.index.watch(&shared.broker, name)).await?;
                    Arc::clone(all.lock().entry(name.clone()).or_insert_with(|| Arc::new(Namespace(watched))))
                }
            };
            lease.topics.extend(namespace.0.topics_of(filter));
            lease.namespaces.push(namespace);
            tokio::task::coop::consume_budget().await;
        }
        Ok(lease)
    }

    /// Has the topics read for an audience, if `asker` may consume them, or without one, any member. The `required`
    /// ones are created if necessary. With `includes_idle`, no topic waits for its traffic.
    pub(crate) async fn tap(
        &mut self,
        shared: &Shared,
        audience: Audience,
        asker: Option<&Actor>,
        required: &[TopicName],
        includes_idle: bool,
    ) -> Result<(), BrokerError> {
        let (router, rules) = (&shared.router, shared.rules());
        self.topics.extend(required.iter().cloned());
        for topic in &self.topics {
            let creates = required.contains(topic) && !shared.index.lists(topic);
            if router.awaits_traffic(&rules, topic, audience) && !includes_idle && !creates {
                continue;
            }
            if let Some(asker) = asker
                && !may_keep(shared, asker, topic).await?
            {
                continue;
            }
            self.readable.push(topic.clone());
            if let Some(tap) = router.table.lock().tap(topic, audience)
                && tap.permission == Permission::Granted
                && tap.end.is_none()
                && (tap.is_ready() || !required.contains(topic))
            {
                tap.unwanted_sweeps = 0;
                self.taps.push(Arc::clone(&tap.lease));
                continue;
            }
            let start = keeping::start_of(shared, audience, topic).await?;
            let lease = router.change(|table| {
                // The filter may be refused after all.
                table.must_sweep = true;
                let source = table.want(topic, audience, start, asker.is_some() || !router.checks_permissions)?;
                source.creates |= creates;
                let tap = source.tap(audience)?;
                tap.kept.iter_mut().for_each(|kept| kept.is_named |= required.contains(topic));
                Some(Arc::clone(&tap.lease))
            });
            self.taps.push(lease.ok_or_else(moved)?);
        }
        Ok(())
    }

    /// Returns when all that the topics have now has been routed, and the audience is sure to get the rest.
    pub(crate) async fn catch_up(
        &self,
        router: &Router,
        audience: Audience,
        required: &[TopicName],
    ) -> Result<(), BrokerError> {
        let read: Vec<_> =
            self.topics.iter().filter(|topic| router.table.lock().sources.contains_key(*topic)).collect();
        for part in read.chunks(CONCURRENT_TOPICS) {
            let all: Vec<_> =
                part.iter().map(|topic| router.catch_up(topic, audience, required.contains(topic))).collect();
            let outcomes = timeout(PATIENCE, join_all(all)).await;
            outcomes
                .map_err(|_| unavailable("a topic cannot be read to its end"))?
                .into_iter()
                .collect::<Result<(), _>>()?;
        }
        Ok(())
    }
}

impl Membership {
    /// Adds or replaces a filter. `lease` has the topics that it had before, and it gets all of those created since.
    pub(crate) fn add(&self, subscription: &Arc<Subscription>, lease: Option<&Lease>) {
        let (router, filter) = (&self.router, &subscription.filter);
        let mut table = router.table.lock();
        table.set_filter(self.id, filter.text(), Some(Arc::clone(subscription)));
        if router.sees_all_traffic {
            // A topic that sees the new epoch waits for the lock, and so finds the filter.
            router.traffic.begin_epoch();
        }
        drop(table);
        let namespace = router.namespaces.lock().get(&filter.scope.namespace).cloned();
        let Some((lease, namespace)) = lease.zip(namespace) else { return };
        for topic in namespace.0.topics_of(filter).iter().filter(|topic| !lease.topics.contains(*topic)) {
            router.on_new_topic(topic, None);
        }
    }

    pub(crate) fn remove(&self, filter: &str) {
        self.router.table.lock().set_filter(self.id, filter, None);
    }

    /// Puts backlogs before all else in the inbox, each extended to where the inbox takes over. That is its position in
    /// `positions`, which [`positions_of`] has returned after the filters were added.
    pub(crate) fn prepend(&self, mut backlogs: Backlogs, positions: &HashMap<TopicName, Position>) {
        let audience = Audience::CONNECTIONS;
        self.router.change(|table| {
            let stamp = Stamp { epoch: u64::MAX, generation: table.members[&self.id].generation() };
            for (topic, backlog) in &mut backlogs {
                if !table.tap(topic, audience).is_some_and(|tap| tap.is_ready()) {
                    let read = table.sources.get(topic).and_then(|source| source.read);
                    table.want(topic, audience, read.max(Some(backlog.through)), true);
                }
                let origin = table.tap(topic, audience).and_then(|tap| tap.origin);
                backlog.extend_to(origin.max(positions.get(topic).copied()).unwrap_or(Position::EARLIEST), stamp);
            }
            self.inbox.lock().prepend(&backlogs, |topic| table.through(topic, audience));
        });
    }
}

impl Drop for Membership {
    fn drop(&mut self) {
        self.router.table.lock().remove_member(self.id);
    }
}

/// Returns how far topics have been routed to the connections.
pub(crate) fn positions_of(router: &Router, topics: &BTreeSet<TopicName>) -> HashMap<TopicName, Position> {
    let table = router.table.lock();
    topics.iter().filter_map(|topic| Some((topic.clone(), table.through(topic, Audience::CONNECTIONS)?))).collect()
}

/// Has all topics read that the members of an audience want.
pub(crate) async fn discover(shared: &Shared, audience: Audience) -> Result<Lease, BrokerError> {
    discover_in(shared, audience, |_| true).await
}

/// Like [`discover`], in the namespaces that `is_selected` accepts.
async fn discover_in(
    shared: &Shared,
    audience: Audience,
    is_selected: impl Fn(&str) -> bool,
) -> Result<Lease, BrokerError> {
    let subscriptions: Vec<Arc<Subscription>> = {
        let table = shared.router.table.lock();
        table.members.values().filter(|member| member.audience == audience).flat_map(|of| of.filters.clone()).collect()
    };
    let mut filters: Vec<&Filter> = subscriptions.iter().map(|one| &one.filter).collect();
    filters.sort_unstable_by_key(|filter| (&filter.scope.namespace, filter.path()));
    filters.dedup();
    filters.retain(|filter| is_selected(filter.scope.namespace.as_str()));
    let mut lease = Lease::of(shared, &filters).await?;
    lease.tap(shared, audience, None, &[], false).await?;
    Ok(lease)
}

/// Routes all that is stored in the namespaces whose rules are changing, and then begins an epoch.
pub(crate) async fn flush(shared: &Shared, audience: Audience) -> Result<(), BrokerError> {
    let rules = shared.rules();
    let lease = discover_in(shared, audience, move |namespace| rules.changes(namespace)).await?;
    lease.catch_up(&shared.router, audience, &[]).await?;
    shared.router.table.lock().epoch += 1;
    Ok(())
}

/// Returns whether a client may consume a topic. A denial is not logged, because a wildcard needs no permission.
pub(crate) async fn may_consume(
    shared: &Shared,
    caller: &Caller,
    key: &SessionKey,
    topic: &TopicName,
) -> Result<bool, BrokerError> {
    if !shared.router.checks_permissions {
        return Ok(true);
    }
    let name = subscription_names::of_session(key);
    let consume = authorization::Permission::Topic(TopicOperation::Consume);
    match Box::pin(shared.broker.authorize(caller, consume, Resource::Subscription(topic, &name))).await {
        Err(AuthorizationError::Undecided(error)) if error.is_transient() => Err(error),
        decision => Ok(decision.is_ok()),
    }
}

/// Returns whether a topic is read and kept for a session. That is so unless its roles are known to be denied the topic
/// from every address. Only [`may_consume`] allows a delivery.
pub(crate) async fn may_keep(shared: &Shared, actor: &Actor, topic: &TopicName) -> Result<bool, BrokerError> {
    let caller_at = |host: IpAddr| Caller::new(actor.roles.clone(), None, Some(SocketAddr::new(host, 0)));
    // This stands for the addresses that no ACL names.
    let elsewhere = caller_at(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
    if may_consume(shared, &elsewhere, &actor.key, topic).await? {
        return Ok(true);
    }
    let namespace = topic.namespace();
    let acls = match Box::pin(shared.broker.acls(&namespace)).await {
        Ok(acls) => acls,
        Err(error) if error.is_transient() => return Err(error),
        // The grants are unreadable.
        Err(_) => return Ok(true),
    };
    for acl in acls.as_slice() {
        let Some(host) = acl.host else { continue };
        let caller = caller_at(host);
        let is_named = acl.allows && caller.principals().flatten().any(|one| acl.names(one));
        if is_named && may_consume(shared, &caller, &actor.key, topic).await? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Each session is given with its stored filters.
async fn may_any_keep(
    shared: &Shared,
    sessions: &[(Actor, Vec<Arc<Subscription>>)],
    topic: &TopicName,
) -> Result<bool, BrokerError> {
    for (actor, filters) in sessions {
        if grants::keeps(shared, actor, filters, topic).await? {
            return Ok(true);
        }
        tokio::task::coop::consume_budget().await;
    }
    Ok(false)
}

fn holder_name(partition: u32) -> String {
    format!("{HOLDER_PREFIX}{partition}")
}

fn moved() -> BrokerError {
    unavailable("the partition has moved to another broker")
}
