//! Lists the topics whose names match a pattern, and watches such lists for changes.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use broker_types::{BrokerError, BrokerErrorKind, LAYOUTS, is_coordinator_log, is_pending_ack_log, is_system};
use metadata::{Event, Watch};
pub use patterns::PatternError;
use patterns::{Pattern, Undecided};
use pulsar_proto::topic_name::decode_form;
use pulsar_proto::{Domain, NamespaceName, TopicName};
use tenant_budget::{Charge, Purpose};
use tokio::time::{Instant, timeout_at};

use crate::admin::TopicsMode;
use crate::serving::Broker;

/// The most work that a watcher does on its own thread for one event, as the size of the compiled pattern times that of
/// the names. It takes less than a millisecond at worst, and an ordinary pattern and name need a tenth of it.
const MAX_INLINE_WORK: usize = 2 << 20;

/// The memory that a watcher takes in addition to its pattern and its names, and that a name takes in addition to its
/// text.
const WATCHER_OVERHEAD_BYTES: usize = 8 << 10;
const NAME_OVERHEAD_BYTES: usize = 56;

/// Before it reports a change, a watcher waits for further changes: one millisecond for every this many topics in its
/// list, which is ten times what hashing their names takes.
const TOPICS_PER_GATHERING_MS: usize = 1000;

/// A regular expression that must match all of `tenant/namespace/topic`, without the domain and the partition suffix.
#[derive(Clone, Debug)]
pub struct TopicPattern(Pattern);

impl TopicPattern {
    /// Compiles a pattern, ignoring a leading domain.
    ///
    /// This can take many milliseconds, so call it only for an authorized client, and not on a shard's thread.
    pub fn parse(pattern: &str) -> Result<Self, PatternError> {
        let shortened = match pattern.split_once("://") {
            // `Pattern.quote` of a full name has the domain inside the quotation.
            Some((domain, rest)) if domain.contains(r"\Q") && !domain.contains(r"\E") => format!(r"\Q{rest}"),
            Some((_, rest)) => rest.to_owned(),
            None => pattern.to_owned(),
        };
        Pattern::whole(&shortened).map(Self)
    }

    /// The pattern of all topics.
    pub fn any() -> Self {
        Self::parse(".*").expect("the pattern is valid")
    }

    /// Returns the full names of the topics whose base name matches. Transaction logs never match.
    fn matching(&self, topics: &[TopicName]) -> Result<BTreeSet<String>, Undecided> {
        let mut matches = self.0.matcher();
        let mut matching = BTreeSet::new();
        for topic in topics.iter().filter(|topic| !is_pending_ack_log(topic) && !is_coordinator_log(topic)) {
            let base = topic.partitioned_topic();
            if matches(base.as_str().split_once("://").map_or(base.as_str(), |(_, name)| name))? {
                matching.insert(topic.as_str().to_owned());
            }
        }
        Ok(matching)
    }
}

fn undecided(error: Undecided) -> BrokerError {
    BrokerError::new(BrokerErrorKind::NotAllowed, error.to_string())
}

/// The topics that were created and deleted since the previous notification.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TopicListChange {
    pub new: Vec<String>,
    pub deleted: Vec<String>,
}

/// Why a watcher reports no more changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatcherEnd {
    /// The broker is stopping.
    Stopping,
    /// The list has outgrown the memory for watchers.
    OutOfMemory,
    /// The pattern needs too much backtracking for a new topic.
    Undecided,
}

/// Watches the stored topics of a namespace that match a pattern, including system topics.
pub struct TopicWatcher {
    broker: Broker,
    namespace: NamespaceName,
    pattern: TopicPattern,
    watch: Watch,
    /// Set if the list includes scalable topics.
    layouts: Option<Watch>,
    /// The full names of the topics that currently match.
    topics: BTreeSet<String>,
    charge: Charge,
}

impl TopicWatcher {
    pub fn namespace(&self) -> &NamespaceName {
        &self.namespace
    }

    /// Returns the full names of the matching topics, sorted.
    pub fn topics(&self) -> impl Iterator<Item = &str> {
        self.topics.iter().map(String::as_str)
    }

    /// Resolves when the list has changed. Not cancel-safe: a change is lost only if the future is dropped.
    ///
    /// The caller hashes all topic names for each notification, so the more topics there are, the longer changes are
    /// collected.
    pub async fn changed(&mut self) -> Result<TopicListChange, WatcherEnd> {
        let mut flipped = BTreeSet::new();
        while flipped.is_empty() {
            let first = self.next_event().await.ok_or(WatcherEnd::Stopping)?;
            self.apply_event(first, &mut flipped).await.map_err(|_| WatcherEnd::Undecided)?;
            let gathering = Duration::from_millis((self.topics.len() / TOPICS_PER_GATHERING_MS) as u64);
            if flipped.is_empty() || gathering.is_zero() {
                continue;
            }
            let until = Instant::now() + gathering;
            while Instant::now() < until
                && let Ok(Some(event)) = timeout_at(until, self.next_event()).await
            {
                self.apply_event(event, &mut flipped).await.map_err(|_| WatcherEnd::Undecided)?;
            }
        }
        if self.charge.try_resize(watcher_bytes(&self.pattern, &self.topics)).is_err() {
            return Err(WatcherEnd::OutOfMemory);
        }
        let (new, deleted) = flipped.into_iter().partition(|topic| self.topics.contains(topic));
        Ok(TopicListChange { new, deleted })
    }

    /// Cancel-safe. Scalable topics come and go rarely, so each time the list is read again.
    async fn next_event(&mut self) -> Option<Event> {
        poll_fn(|cx| {
            let mut is_stale = false;
            while let Some(Poll::Ready(Some(event))) = self.layouts.as_mut().map(|layouts| layouts.poll_next(cx)) {
                // A new layout may fill a node that was left empty, and then only its first controller tells of it.
                is_stale |= matches!(event, Event::Created { path } | Event::Deleted { path }
                    if matches!(path.split('/').nth(5), None | Some("controller")));
            }
            if is_stale { Poll::Ready(Some(Event::Resync)) } else { self.watch.poll_next(cx) }
        })
        .await
    }

    /// Applies a metadata event. `flipped` collects the topics that have appeared or disappeared.
    async fn apply_event(&mut self, event: Event, flipped: &mut BTreeSet<String>) -> Result<(), Undecided> {
        let flip = |topic: String| {
            if !flipped.remove(&topic) {
                flipped.insert(topic);
            }
        };
        match event {
            Event::Created { path } => {
                let Some(topic) = self.topic_of(&path) else { return Ok(()) };
                let created = self.matching(vec![topic]).await?;
                created.into_iter().filter(|topic| self.topics.insert(topic.clone())).for_each(flip);
            }
            Event::Deleted { path } => {
                let Some(topic) = self.topic_of(&path).filter(|topic| self.topics.contains(topic.as_str())) else {
                    return Ok(());
                };
                // A migrated topic outlives its managed ledger.
                if self.layouts.is_none() || !self.broker.scalable().is_classic_name(&topic).await {
                    self.topics.take(topic.as_str()).into_iter().for_each(flip);
                }
            }
            Event::Modified { .. } | Event::ChildrenChanged { .. } => {}
            Event::Resync => match self.broker.watched_topics(&self.namespace, self.layouts.is_some()).await {
                Ok(stored) => {
                    let now = self.matching(stored).await?;
                    now.symmetric_difference(&self.topics).cloned().for_each(flip);
                    self.topics = now;
                }
                Err(error) => tracing::warn!(%error, "cannot reload the topic list; watchers may miss changes"),
            },
        }
        Ok(())
    }

    /// Returns the names of the topics that match. A watcher shares its thread with messages, so a search that may take
    /// long runs on the blocking pool.
    async fn matching(&self, topics: Vec<TopicName>) -> Result<BTreeSet<String>, Undecided> {
        let name_bytes: usize = topics.iter().map(|topic| topic.as_str().len()).sum();
        if self.pattern.0.is_linear() && self.pattern.0.memory_bytes().saturating_mul(name_bytes) <= MAX_INLINE_WORK {
            return self.pattern.matching(&topics);
        }
        let (pattern, turn) = (self.pattern.clone(), self.broker.inner().long_search.clone().lock_owned().await);
        let search = runtime::blocking("topic pattern search", move || {
            let _turn = turn;
            pattern.matching(&topics)
        });
        match search.await {
            Ok(matching) => matching,
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            // The runtime is shutting down, and is about to drop this future.
            Err(_) => std::future::pending().await,
        }
    }

    /// Returns the topic that a metadata path belongs to.
    fn topic_of(&self, path: &str) -> Option<TopicName> {
        let node = path.strip_prefix(&stored_path(&self.namespace))?.strip_prefix('/')?;
        // Deeper nodes are cursors.
        let local = if node.contains('/') { None } else { decode_form(node) }?;
        TopicName::of(Domain::Persistent, &self.namespace, &local).ok()
    }
}

fn watcher_bytes(pattern: &TopicPattern, topics: &BTreeSet<String>) -> usize {
    let names: usize = topics.iter().map(|name| name.capacity() + NAME_OVERHEAD_BYTES).sum();
    WATCHER_OVERHEAD_BYTES + pattern.0.memory_bytes() + names
}

pub(crate) fn stored_path(namespace: &NamespaceName) -> String {
    format!("/managed-ledgers/{}/persistent", namespace.as_str())
}

impl Broker {
    /// Like [`Broker::topics`], with scalable topics, without system topics and filtered by `pattern`. A missing
    /// namespace gives an empty list, because clients would keep retrying after an error.
    ///
    /// Fails with `NotAllowed` if the pattern needs too much backtracking for a name.
    pub async fn matching_topics(
        &self,
        namespace: &NamespaceName,
        mode: TopicsMode,
        pattern: Option<&TopicPattern>,
    ) -> Result<Vec<String>, BrokerError> {
        let mut topics = Vec::new();
        if mode != TopicsMode::NonPersistent {
            topics = self.stored_topics(namespace).await?;
        }
        if mode != TopicsMode::Persistent {
            topics.extend(self.inner().shards.non_persistent_topics(namespace).await);
        }
        if mode != TopicsMode::NonPersistent && self.inner().tenancy.may_have_scalable_topics() {
            self.scalable().add_classic_names(namespace, &mut topics).await?;
        }
        topics.retain(|topic| !is_system(topic));
        if let Some(pattern) = pattern {
            return Ok(Vec::from_iter(pattern.matching(&topics).map_err(undecided)?));
        }
        let mut names: Vec<_> = topics.iter().map(ToString::to_string).collect();
        names.sort_unstable();
        Ok(names)
    }

    /// Lists a namespace's persistent topics and partitions from the view, with the system topics. The namespace need not exist.
    pub async fn stored_topics(&self, namespace: &NamespaceName) -> Result<Vec<TopicName>, BrokerError> {
        self.inner().tenancy.last_known_topics(namespace).await
    }

    /// Starts watching the topics of a namespace, which need not exist yet. Fails with `NotAllowed` if there is no
    /// memory for the watcher or the pattern needs too much backtracking, after which clients poll for the list instead.
    pub async fn watch_topics(
        &self,
        namespace: &NamespaceName,
        pattern: TopicPattern,
    ) -> Result<TopicWatcher, BrokerError> {
        self.start_watcher(namespace, pattern, None).await
    }

    /// Like [`Self::watch_topics`], with the classic names of scalable topics.
    pub async fn watch_all_topics(
        &self,
        namespace: &NamespaceName,
        pattern: TopicPattern,
    ) -> Result<TopicWatcher, BrokerError> {
        let layouts = self.inner().tenancy.watch_below(&format!("{LAYOUTS}/{namespace}"));
        self.start_watcher(namespace, pattern, Some(layouts)).await
    }

    async fn watched_topics(
        &self,
        namespace: &NamespaceName,
        with_scalable: bool,
    ) -> Result<Vec<TopicName>, BrokerError> {
        let mut topics = self.stored_topics(namespace).await?;
        if with_scalable {
            Box::pin(self.scalable().add_classic_names(namespace, &mut topics)).await?;
        }
        Ok(topics)
    }

    async fn start_watcher(
        &self,
        namespace: &NamespaceName,
        pattern: TopicPattern,
        layouts: Option<Watch>,
    ) -> Result<TopicWatcher, BrokerError> {
        // Watch before listing, so that a change in between is seen twice rather than missed.
        let watch = self.inner().tenancy.watch_below(&stored_path(namespace));
        let topics = pattern.matching(&self.watched_topics(namespace, layouts.is_some()).await?).map_err(undecided)?;
        let account = self.memory().account(namespace.tenant(), Purpose::Watchers);
        let charge = account.try_charge(watcher_bytes(&pattern, &topics)).ok();
        // The open watchers keep room to grow to three times their size as topics are created.
        let Some(charge) = charge.filter(|_| account.room() >= 2 * account.used()) else {
            let message = "Unable to create topic list watcher: the watchers of this tenant or broker have used up their \
                           share of --memory-limit";
            return Err(BrokerError::new(BrokerErrorKind::NotAllowed, message));
        };
        Ok(TopicWatcher { broker: self.clone(), namespace: namespace.clone(), pattern, watch, layouts, topics, charge })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_are_for_whole_names_without_domain_and_partition() {
        for (pattern, topic, expected) in [
            ("public/default/.*", "persistent://public/default/t", true),
            ("public/default/.*", "non-persistent://public/default/t", true),
            ("persistent://public/default/.*", "non-persistent://public/default/t", true),
            ("public/default/t", "persistent://public/default/t-partition-7", true),
            ("public/default/t", "persistent://public/default/tt", false),
            ("persistent://public/default/(?!.*-DLQ).*", "persistent://public/default/t-partition-0", true),
            ("persistent://public/default/(?!.*-DLQ).*", "persistent://public/default/t-s-DLQ", false),
            (r"\Qpersistent://public/default/a+\E.*", "persistent://public/default/a+b", true),
            ("default/t", "persistent://public/default/t", false),
            ("public/default/a|public/default/b", "persistent://public/default/b", true),
            ("public/default/a|public/default/b", "persistent://public/default/bb", false),
            (r"public/default/\Qa.b\E.*", "persistent://public/default/a.b1", true),
            (r"public/default/\Qa.b\E.*", "persistent://public/default/a-b1", false),
            ("persistent://public/default/foo-[0-9]+", "persistent://public/default/foo-12", true),
            (r"public/default/\w+-[\d.]+\b\S", "persistent://public/default/a_B-1.5ü", true),
            (r"public/default/\w", "persistent://public/default/ü", false),
            (r"public/default/[^\W\d]\\w", r"persistent://public/default/a\w", true),
        ] {
            let topic = TopicName::parse(topic).unwrap();
            let matching = TopicPattern::parse(pattern).unwrap().matching(std::slice::from_ref(&topic)).unwrap();
            assert_eq!(!matching.is_empty(), expected, "{pattern} {topic}");
        }
        for bad in ["(", r"a\", r"\pL{999}", "a{1000}{1000}{1000}", "[z-a]"] {
            assert!(TopicPattern::parse(bad).is_err(), "{bad}");
        }
    }
}
