//! Finds the topics that a filter matches, and tells sessions about those that are created later.
//!
//! A namespace is watched while a session of this broker has a filter in it. A topic without a subscription does not
//! keep its messages, so an MQTT publisher also *announces* a new topic, and waits until the sessions have subscribed.
//!
//! The [router](crate::router) is told for all routed sessions.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::{Arc, Weak};
use std::time::Duration;

use broker::api::{
    Broker, BrokerError, NamespaceName, TopicListChange, TopicName, TopicPattern, TopicWatcher, WatcherEnd,
};
use mqtt_proto::topic;
use parking_lot::Mutex;
use runtime::{BackgroundJob, HashMap, HashSet, TaskKind};
use tokio::sync::{OnceCell, mpsc};
use tokio::task::AbortHandle;
use tokio::time::Instant;

use crate::names::{self, Filter, Subscription};
use crate::router::Router;
use crate::session::{Handle, Notice};

/// For how long a publisher waits for the sessions. Those that are slower still start at the topic's first message.
const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_secs(5);

const WATCH_RETRY_DELAY: Duration = Duration::from_secs(10);

/// For how long a broker of a cluster watches a namespace after its last filter. Sessions leave with their connections,
/// and would otherwise need the metadata store to come back.
const LINGER: Duration = Duration::from_secs(300);

pub(crate) struct TopicIndex {
    router: Arc<Router>,
    namespaces: Mutex<HashMap<NamespaceName, Weak<Watched>>>,
    /// Keeps namespaces watched, each with the time at which it was last in use.
    lingering: Mutex<HashMap<NamespaceName, (Arc<Watched>, Instant)>>,
    /// The namespaces in which topics were announced since the last [`Self::take_used`].
    used: Mutex<HashSet<NamespaceName>>,
}

/// A namespace that is watched.
pub(crate) struct Watched {
    task: OnceCell<AbortHandle>,
    state: Mutex<State>,
}

struct State {
    router: Arc<Router>,
    /// Whether the first list has been added, whose topics are not new.
    is_listed: bool,
    /// The topic or the partitions of each path.
    topics: BTreeMap<String, Vec<TopicName>>,
    /// The filters by their literal prefix, and then by a number.
    filters: HashMap<String, BTreeMap<u64, Recipient>>,
    last_number: u64,
}

struct Recipient {
    subscription: Arc<Subscription>,
    session: Handle,
}

/// The registration of a filter. Dropping it ends the notices.
pub(crate) struct Interest {
    namespace: Arc<Watched>,
    subscription: Arc<Subscription>,
    number: u64,
}

/// A new topic that a session's filter matches.
pub(crate) struct NewTopic {
    pub(crate) topic: TopicName,
    pub(crate) subscription: Arc<Subscription>,
    pub(crate) publisher: Option<Waiting>,
}

/// A publisher or a change of the rules waits until this is dropped.
#[derive(Clone)]
pub(crate) struct Waiting {
    _sender: mpsc::Sender<()>,
}

impl Waiting {
    /// The channel closes when all clones are dropped.
    pub(crate) fn new() -> (Waiting, mpsc::Receiver<()>) {
        let (_sender, all_dropped) = mpsc::channel(1);
        (Waiting { _sender }, all_dropped)
    }
}

impl TopicIndex {
    pub(crate) fn new(router: &Arc<Router>) -> TopicIndex {
        let (namespaces, lingering, used) = Default::default();
        TopicIndex { router: Arc::clone(router), namespaces, lingering, used }
    }

    /// Stops watching the namespaces that have had no filter for [`LINGER`].
    pub(crate) fn release_unused(&self) {
        self.lingering.lock().retain(|_, (watched, used_at)| {
            if Arc::strong_count(watched) > 1 {
                *used_at = Instant::now();
            }
            used_at.elapsed() < LINGER
        });
    }

    pub(crate) fn take_used(&self) -> HashSet<NamespaceName> {
        std::mem::take(&mut *self.used.lock())
    }

    /// Tells the topics of this broker whether some sessions are unavailable.
    pub(crate) fn set_sessions_late(&self, are_late: bool) {
        self.router.traffic.set_readers_late(are_late);
    }

    /// Whether a topic is listed. If it is not, its filters will be told when it is created.
    pub(crate) fn lists(&self, topic: &TopicName) -> bool {
        let watched = self.namespaces.lock().get(&topic.namespace()).and_then(Weak::upgrade);
        watched.zip(names::path_of(topic)).is_some_and(|(watched, path)| watched.state.lock().lists(topic, &path))
    }

    /// Returns a namespace once its topics are known.
    pub(crate) async fn watch(&self, broker: &Broker, namespace: &NamespaceName) -> Result<Arc<Watched>, BrokerError> {
        let watched = {
            let mut namespaces = self.namespaces.lock();
            namespaces.get(namespace).and_then(Weak::upgrade).unwrap_or_else(|| {
                let (router, (topics, filters)) = (Arc::clone(&self.router), Default::default());
                let state = Mutex::new(State { router, is_listed: false, topics, filters, last_number: 0 });
                let watched = Arc::new(Watched { task: OnceCell::new(), state });
                namespaces.retain(|_, watched| watched.strong_count() > 0);
                namespaces.insert(namespace.clone(), Arc::downgrade(&watched));
                watched
            })
        };
        let start = || async {
            let watcher = watched.list(broker, namespace).await?;
            let task = runtime::spawn(
                TaskKind::Critical("MQTT topic index"),
                follow(Arc::downgrade(&watched), broker.clone(), watcher),
            );
            Ok::<_, BrokerError>(task.abort_handle())
        };
        watched.task.get_or_try_init(start).await?;
        if !self.router.sees_all_traffic {
            self.lingering.lock().insert(namespace.clone(), (Arc::clone(&watched), Instant::now()));
        }
        Ok(watched)
    }

    /// Returns when the sessions of this broker have subscribed to these topics, which need not exist yet.
    pub(crate) async fn announce(&self, topics: Vec<TopicName>) {
        let (publisher, mut all_dropped) = Waiting::new();
        for topic in topics.into_iter().filter(TopicName::is_persistent) {
            self.used.lock().insert(topic.namespace());
            let watched = self.namespaces.lock().get(&topic.namespace()).and_then(Weak::upgrade);
            if let Some(watched) = watched {
                watched.state.lock().add(topic, Some(&publisher));
            }
        }
        drop(publisher);
        let _ = tokio::time::timeout(ANNOUNCEMENT_TIMEOUT, all_dropped.recv()).await;
    }
}

async fn follow(watched: Weak<Watched>, broker: Broker, mut watcher: TopicWatcher) {
    loop {
        let change = watcher.changed().await;
        match (change, watched.upgrade()) {
            (Ok(TopicListChange { new, deleted }), Some(watched)) => {
                let mut state = watched.state.lock();
                parsed(new.iter().map(String::as_str)).for_each(|topic| state.add(topic, None));
                parsed(deleted.iter().map(String::as_str)).for_each(|topic| state.remove(&topic));
                continue;
            }
            (Err(WatcherEnd::Stopping), _) | (_, None) => return,
            (Err(WatcherEnd::OutOfMemory | WatcherEnd::Undecided), Some(_)) => {}
        }
        let namespace = watcher.namespace().clone();
        drop(watcher);
        let mut job = BackgroundJob::new("follow new topics for MQTT wildcards").about(&namespace).urgent();
        job.failed(&"--memory-limit has no room for the topic list");
        watcher = loop {
            job.wait(WATCH_RETRY_DELAY).await;
            let Some(watched) = watched.upgrade() else { return };
            if let Some(watcher) = job.record(watched.list(&broker, &namespace).await) {
                break watcher;
            }
        };
    }
}

fn parsed<'a>(names: impl Iterator<Item = &'a str>) -> impl Iterator<Item = TopicName> {
    names.filter_map(|name| TopicName::parse(name).ok())
}

impl Watched {
    pub(crate) fn register(self: Arc<Self>, subscription: Arc<Subscription>, session: Handle) -> Interest {
        let recipient = Recipient { subscription: Arc::clone(&subscription), session };
        let number = self.state.lock().insert(recipient);
        Interest { namespace: self, subscription, number }
    }

    /// Returns the topics and partitions that may have messages for a filter.
    pub(crate) fn topics_of(&self, filter: &Filter) -> Vec<TopicName> {
        let state = self.state.lock();
        state.named_by(filter.path()).into_iter().chain(state.targets_of(filter)).collect()
    }

    async fn list(&self, broker: &Broker, namespace: &NamespaceName) -> Result<TopicWatcher, BrokerError> {
        let watcher = broker.watch_topics(namespace, TopicPattern::any()).await?;
        let mut state = self.state.lock();
        parsed(watcher.topics()).for_each(|topic| state.add(topic, None));
        state.is_listed = true;
        drop(state);
        Ok(watcher)
    }
}

impl Drop for Watched {
    fn drop(&mut self) {
        if let Some(task) = self.task.get() {
            task.abort();
        }
    }
}

impl State {
    fn insert(&mut self, recipient: Recipient) -> u64 {
        self.last_number += 1;
        let prefix = topic::literal_prefix(recipient.subscription.filter.path()).to_owned();
        self.filters.entry(prefix).or_default().insert(self.last_number, recipient);
        self.last_number
    }

    fn lists(&self, topic: &TopicName, path: &str) -> bool {
        self.topics.get(path).is_some_and(|known| known.contains(topic))
    }

    fn add(&mut self, topic: TopicName, publisher: Option<&Waiting>) {
        let Some(path) = names::path_of(&topic) else { return };
        let is_known = self.lists(&topic, &path);
        // A publisher also waits for sessions that have been told already.
        if is_known && publisher.is_none() {
            return;
        }
        let tell = |Recipient { subscription, session }: &Recipient| {
            let (topic, subscription) = (topic.clone(), Arc::clone(subscription));
            session.send(Notice::NewTopic(Box::new(NewTopic { topic, subscription, publisher: publisher.cloned() })));
        };
        if self.is_listed || publisher.is_some() {
            self.router.on_new_topic(&topic, publisher);
        }
        let rules = self.router.rules();
        if rules.is_target(&topic) {
            let all = self.filters.values().flat_map(BTreeMap::values);
            all.filter(|one| rules.reads(one.subscription.filter.path(), &topic)).for_each(tell);
        } else {
            let near = topic::prefixes(&path).filter_map(|prefix| self.filters.get(prefix)).flat_map(BTreeMap::values);
            near.filter(|one| names::matches(one.subscription.filter.path(), &path)).for_each(tell);
        }
        if !is_known {
            self.topics.entry(path).or_insert_with(|| Vec::with_capacity(1)).push(topic);
        }
    }

    /// Returns the topics whose own path a filter matches, without the targets of mapping rules.
    fn named_by(&self, filter: &str) -> Vec<TopicName> {
        let prefix = topic::literal_prefix(filter);
        let end = if topic::has_wildcard(filter) { Bound::Unbounded } else { Bound::Included(filter) };
        let candidates = self.topics.range::<str, _>((Bound::Included(prefix), end));
        let candidates = candidates.take_while(|(path, _)| path.starts_with(prefix));
        let named = candidates.filter(|(path, _)| names::matches(filter, path)).flat_map(|(_, topics)| topics);
        let rules = self.router.rules();
        named.filter(|topic| !rules.is_target(topic)).cloned().collect()
    }

    fn targets_of(&self, filter: &Filter) -> Vec<TopicName> {
        let targets = BTreeSet::from_iter(self.router.rules().targets_of(filter));
        targets.iter().filter_map(|path| self.topics.get(path)).flatten().cloned().collect()
    }

    fn remove(&mut self, topic: &TopicName) {
        let Some(path) = names::path_of(topic) else { return };
        let Some(known) = self.topics.get_mut(&path) else { return };
        known.retain(|other| other != topic);
        if known.is_empty() {
            self.topics.remove(&path);
        }
    }
}

impl Interest {
    /// Returns the topics and partitions on which the filter needs a consumer of its session now.
    pub(crate) fn topics(&self) -> Vec<TopicName> {
        self.namespace.topics_of(&self.subscription.filter)
    }
}

impl Drop for Interest {
    fn drop(&mut self) {
        let (mut state, prefix) = (self.namespace.state.lock(), topic::literal_prefix(self.subscription.filter.path()));
        let Some(filters) = state.filters.get_mut(prefix) else { return };
        filters.remove(&self.number);
        if filters.is_empty() {
            state.filters.remove(prefix);
        }
    }
}
