//! Finds the topics that a filter matches, and tells sessions about those that are created later.
//!
//! A namespace is watched while a session of this broker has a filter in it. A topic without a subscription does not
//! keep its messages, so an MQTT publisher also *announces* a new topic, and waits until the sessions have subscribed.
//!
//! A *lazy* filter is told of the traffic of its topics instead, and has consumers only on those that get messages.
//! That needs a standalone and a session that ends with its connection: no crash then loses a report and spares its
//! recipient.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::{Arc, Weak};
use std::time::Duration;

use broker::api::{
    Broker, BrokerError, NamespaceName, TopicListChange, TopicName, TopicPattern, TopicWatcher, Traffic, TrafficWatch,
    WatcherEnd,
};
use mqtt_proto::topic;
use parking_lot::Mutex;
use runtime::{HashMap, TaskKind};
use tokio::sync::{OnceCell, mpsc};
use tokio::task::AbortHandle;
use tracing::warn;

use crate::names::{self, Subscription};
use crate::rules::Rules;
use crate::session::{Handle, Notice};

/// For how long a publisher waits for the sessions. Those that are slower still start at the topic's first message.
const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_secs(5);

const WATCH_RETRY_DELAY: Duration = Duration::from_secs(10);

pub(crate) struct TopicIndex {
    rules: Rules,
    namespaces: Arc<Mutex<HashMap<NamespaceName, Weak<Watched>>>>,
    /// `None` in a cluster.
    traffic: Option<Arc<TrafficWatch>>,
}

/// A namespace that is watched.
pub(crate) struct Watched {
    task: OnceCell<AbortHandle>,
    traffic: Option<Arc<TrafficWatch>>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    rules: Rules,
    /// The topic or the partitions of each path.
    topics: BTreeMap<String, Vec<TopicName>>,
    /// The filters by their literal prefix, and then by a number.
    filters: HashMap<String, BTreeMap<u64, Recipient>>,
    last_number: u64,
}

struct Recipient {
    subscription: Arc<Subscription>,
    session: Handle,
    /// The epoch that a lazy filter has begun.
    epoch: Option<u64>,
}

/// The registration of a filter. Dropping it ends the notices.
pub(crate) struct Interest {
    namespace: Arc<Watched>,
    subscription: Arc<Subscription>,
    number: u64,
    pub(crate) is_lazy: bool,
}

/// A new topic that a session's filter matches.
pub(crate) struct NewTopic {
    pub(crate) topic: TopicName,
    pub(crate) subscription: Arc<Subscription>,
    pub(crate) publisher: Option<Waiting>,
}

/// A publisher waits until this is dropped.
#[derive(Clone)]
pub(crate) struct Waiting {
    _sender: mpsc::Sender<()>,
}

impl TopicIndex {
    pub(crate) fn new(broker: &Broker, rules: Rules) -> TopicIndex {
        let mut index = TopicIndex { rules, namespaces: Arc::default(), traffic: None };
        let namespaces = Arc::clone(&index.namespaces);
        let watch = Arc::new(TrafficWatch::new(move |topic, traffic| {
            let watched = namespaces.lock().get(&topic.namespace()).and_then(Weak::upgrade);
            watched.is_some_and(|watched| watched.state.lock().report(topic, traffic))
        }));
        index.traffic = (broker.config().initializes_cluster && broker.watch_traffic(&watch)).then_some(watch);
        index
    }

    /// Returns a namespace once its topics are known.
    pub(crate) async fn watch(&self, broker: &Broker, namespace: &NamespaceName) -> Result<Arc<Watched>, BrokerError> {
        let watched = {
            let mut namespaces = self.namespaces.lock();
            namespaces.get(namespace).and_then(Weak::upgrade).unwrap_or_else(|| {
                let state = Mutex::new(State { rules: self.rules.clone(), ..State::default() });
                let watched = Arc::new(Watched { task: OnceCell::new(), traffic: self.traffic.clone(), state });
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
        Ok(watched)
    }

    /// Returns when the sessions of this broker have subscribed to these topics, which need not exist yet.
    pub(crate) async fn announce(&self, topics: Vec<TopicName>) {
        let (sender, mut all_dropped) = mpsc::channel(1);
        let publisher = Waiting { _sender: sender };
        for topic in topics.into_iter().filter(TopicName::is_persistent) {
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
            (Err(WatcherEnd::OutOfMemory), Some(_)) => {}
        }
        let namespace = watcher.namespace().clone();
        drop(watcher);
        watcher = loop {
            warn!(%namespace, "MQTT wildcards miss the new topics of other protocols until --memory-limit has room for the topic list");
            tokio::time::sleep(WATCH_RETRY_DELAY).await;
            let Some(watched) = watched.upgrade() else { return };
            if let Ok(watcher) = watched.list(&broker, &namespace).await {
                break watcher;
            }
        };
    }
}

fn parsed<'a>(names: impl Iterator<Item = &'a str>) -> impl Iterator<Item = TopicName> {
    names.filter_map(|name| TopicName::parse(name).ok())
}

impl Watched {
    pub(crate) fn register(
        self: Arc<Self>,
        subscription: Arc<Subscription>,
        session: Handle,
        may_be_lazy: bool,
    ) -> Interest {
        let mut state = self.state.lock();
        // A topic that sees the new epoch waits for the lock, and so finds the filter.
        let epoch = self.traffic.as_ref().filter(|_| may_be_lazy).map(|watch| watch.begin_epoch());
        let recipient = Recipient { subscription: Arc::clone(&subscription), session, epoch };
        state.last_number += 1;
        let (number, prefix) = (state.last_number, topic::literal_prefix(subscription.filter.path()));
        state.filters.entry(prefix.to_owned()).or_default().insert(number, recipient);
        drop(state);
        Interest { namespace: self, subscription, number, is_lazy: epoch.is_some() }
    }

    async fn list(&self, broker: &Broker, namespace: &NamespaceName) -> Result<TopicWatcher, BrokerError> {
        let watcher = broker.watch_topics(namespace, TopicPattern::parse(".*")?).await?;
        let mut state = self.state.lock();
        parsed(watcher.topics()).for_each(|topic| state.add(topic, None));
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
    fn add(&mut self, topic: TopicName, publisher: Option<&Waiting>) {
        let Some(path) = names::path_of(&topic) else { return };
        let is_known = self.topics.get(&path).is_some_and(|known| known.contains(&topic));
        // A publisher also waits for sessions that have been told already.
        if is_known && publisher.is_none() {
            return;
        }
        for Recipient { subscription, session, .. } in self.recipients(&topic, &path, |epoch| epoch.is_none()) {
            let (topic, subscription) = (topic.clone(), Arc::clone(subscription));
            session.send(Notice::NewTopic(Box::new(NewTopic { topic, subscription, publisher: publisher.cloned() })));
        }
        if !is_known {
            self.topics.entry(path).or_insert_with(|| Vec::with_capacity(1)).push(topic);
        }
    }

    /// Tells the lazy filters, and returns whether there are any.
    fn report(&self, topic: &TopicName, traffic: Traffic) -> bool {
        let Some(path) = names::path_of(topic) else { return false };
        let told = if let Traffic::Began { reported_epoch, .. } = traffic { reported_epoch } else { 0 };
        let recipients = self.recipients(topic, &path, |epoch| epoch > Some(told));
        for Recipient { subscription, session, .. } in &recipients {
            let new = NewTopic { topic: topic.clone(), subscription: Arc::clone(subscription), publisher: None };
            session.send(Notice::Traffic(Box::new((new, traffic))));
        }
        !recipients.is_empty()
    }

    /// Returns the filters that read a topic, of those whose epoch `is_meant`.
    fn recipients(&self, topic: &TopicName, path: &str, is_meant: impl Fn(Option<u64>) -> bool) -> Vec<&Recipient> {
        let candidates: Vec<_> = match self.rules.is_target(topic) {
            true => self.filters.values().collect(),
            false => topic::prefixes(path).filter_map(|prefix| self.filters.get(prefix)).collect(),
        };
        let candidates = candidates.into_iter().flat_map(BTreeMap::values);
        candidates
            .filter(|one| is_meant(one.epoch) && self.rules.reads(one.subscription.filter.path(), topic))
            .collect()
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
    /// Returns the topics and partitions that the filter matches now.
    pub(crate) fn topics(&self) -> Vec<TopicName> {
        let (state, filter) = (self.namespace.state.lock(), self.subscription.filter.path());
        let prefix = topic::literal_prefix(filter);
        let end = if topic::has_wildcard(filter) { Bound::Unbounded } else { Bound::Included(filter) };
        let candidates = state.topics.range::<str, _>((Bound::Included(prefix), end));
        let candidates = candidates.take_while(|(path, _)| path.starts_with(prefix));
        let named = candidates.filter(|(path, _)| names::matches(filter, path)).map(|(_, topics)| topics);
        let targets = state.rules.targets_of(&self.subscription.filter).filter(|path| !names::matches(filter, path));
        let mapped = BTreeSet::from_iter(targets).into_iter().filter_map(|path| state.topics.get(&path));
        named.chain(mapped).flatten().cloned().collect()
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
