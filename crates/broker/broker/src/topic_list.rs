//! Lists of topics whose names match a pattern, and how they change.

use std::collections::BTreeSet;
use std::time::Duration;

use broker_types::{BrokerError, BrokerErrorKind, is_coordinator_log, is_pending_ack_log};
use metadata::{Event, Watch};
use pulsar_proto::topic_name::decode_form;
use pulsar_proto::{Domain, NamespaceName, TopicName};
use regex::{Regex, RegexBuilder};
use tokio::time::{Instant, timeout_at};

use crate::admin::TopicsMode;
use crate::serving::Broker;

/// What a compiled pattern may take, in bytes. Patterns come from strangers.
const MAX_PATTERN_MEMORY: usize = 1 << 20;

/// Changes are gathered for a millisecond for each so many topics that a watcher has: ten times what their hash takes.
const TOPICS_PER_GATHERING_MS: usize = 1000;

/// A regular expression for the whole of `tenant/namespace/topic`: without domain, and without the index of a partition.
#[derive(Clone, Debug)]
pub struct TopicPattern(Regex);

impl TopicPattern {
    /// A pattern may begin with a domain, which does not count. `InvalidArgument`.
    pub fn parse(pattern: &str) -> Result<Self, BrokerError> {
        let shortened = pattern.split("://").nth(1).unwrap_or(pattern);
        let whole = format!(r"\A(?:{})\z", without_quotes(shortened));
        RegexBuilder::new(&whole).size_limit(MAX_PATTERN_MEMORY).build().map(Self).map_err(|error| {
            let message = format!("cannot parse topics pattern `{pattern}`: {error}");
            BrokerError::new(BrokerErrorKind::InvalidArgument, message)
        })
    }

    pub fn matches(&self, topic: &TopicName) -> bool {
        let base = topic.partitioned_topic();
        let name = base.as_str();
        !is_pending_ack_log(topic)
            && !is_coordinator_log(topic)
            && self.0.is_match(name.split_once("://").map_or(name, |(_, name)| name))
    }
}

/// `\Q…\E` quotes what is between them; the library does not know it.
fn without_quotes(pattern: &str) -> String {
    let mut parts = pattern.split(r"\Q");
    let mut plain = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (quoted, rest) = part.split_once(r"\E").unwrap_or((part, ""));
        plain.push_str(&regex::escape(quoted));
        plain.push_str(rest);
    }
    plain
}

/// What has changed since the last look.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TopicListChange {
    pub new: Vec<String>,
    pub deleted: Vec<String>,
}

/// Follows the stored topics of a namespace that match a pattern, system topics included.
pub struct TopicWatcher {
    broker: Broker,
    namespace: NamespaceName,
    pattern: TopicPattern,
    watch: Watch,
    topics: BTreeSet<String>,
}

impl TopicWatcher {
    pub fn namespace(&self) -> &NamespaceName {
        &self.namespace
    }

    /// Full names, sorted.
    pub fn topics(&self) -> impl Iterator<Item = &str> {
        self.topics.iter().map(String::as_str)
    }

    /// Resolves when something has changed; `None` when the broker stops. A change is only lost when the future is dropped.
    ///
    /// Who tells of a change goes through all topics for their hash, so the more they are, the longer changes are gathered.
    pub async fn changed(&mut self) -> Option<TopicListChange> {
        let mut flipped = BTreeSet::new();
        while flipped.is_empty() {
            let first = self.watch.next().await?;
            self.take(first, &mut flipped).await;
            let gathering = Duration::from_millis((self.topics.len() / TOPICS_PER_GATHERING_MS) as u64);
            if flipped.is_empty() || gathering.is_zero() {
                continue;
            }
            let until = Instant::now() + gathering;
            while Instant::now() < until
                && let Ok(Some(event)) = timeout_at(until, self.watch.next()).await
            {
                self.take(event, &mut flipped).await;
            }
        }
        let (new, deleted) = flipped.into_iter().partition(|topic| self.topics.contains(topic));
        Some(TopicListChange { new, deleted })
    }

    /// `flipped`: the topics that are there and were not, or the other way round.
    async fn take(&mut self, event: Event, flipped: &mut BTreeSet<String>) {
        let flip = |topic: String| {
            if !flipped.remove(&topic) {
                flipped.insert(topic);
            }
        };
        match event {
            Event::Created { path } => {
                let topic = self.topic_of(&path).map(|topic| topic.to_string());
                topic.filter(|topic| self.topics.insert(topic.clone())).into_iter().for_each(flip);
            }
            Event::Deleted { path } => {
                let topic = self.topic_of(&path).map(|topic| topic.to_string());
                topic.filter(|topic| self.topics.remove(topic)).into_iter().for_each(flip);
            }
            Event::Modified { .. } | Event::ChildrenChanged { .. } => {}
            Event::Resync => match self.broker.stored_matching(&self.namespace, &self.pattern).await {
                Ok(now) => {
                    now.symmetric_difference(&self.topics).cloned().for_each(flip);
                    self.topics = now;
                }
                Err(error) => tracing::warn!(%error, "cannot list topics again: watchers may miss some"),
            },
        }
    }

    /// The topic whose node this is, if it matches.
    fn topic_of(&self, path: &str) -> Option<TopicName> {
        let node = path.strip_prefix(&stored_path(&self.namespace))?.strip_prefix('/')?;
        // Cursors lie below.
        let local = if node.contains('/') { None } else { decode_form(node) }?;
        let topic = TopicName::of(Domain::Persistent, &self.namespace, &local).ok()?;
        self.pattern.matches(&topic).then_some(topic)
    }
}

fn stored_path(namespace: &NamespaceName) -> String {
    format!("/managed-ledgers/{}/persistent", namespace.as_str())
}

impl Broker {
    async fn stored_matching(
        &self,
        namespace: &NamespaceName,
        pattern: &TopicPattern,
    ) -> Result<BTreeSet<String>, BrokerError> {
        let topics = self.inner().tenancy.persistent_topics(namespace).await?;
        let matching = topics.iter().filter(|topic| pattern.matches(topic));
        Ok(matching.map(ToString::to_string).collect())
    }

    /// [`Broker::topics`] without those of the brokers, as far as they match. None in a namespace that is not there: clients would ask
    /// again and again otherwise.
    pub async fn matching_topics(
        &self,
        namespace: &NamespaceName,
        mode: TopicsMode,
        pattern: Option<&TopicPattern>,
    ) -> Result<Vec<String>, BrokerError> {
        let mut topics = match self.topics(namespace, mode, false).await {
            Err(error) if error.kind == BrokerErrorKind::NotFound => Vec::new(),
            topics => topics?,
        };
        if let Some(pattern) = pattern {
            topics.retain(|topic| TopicName::parse(topic).is_ok_and(|topic| pattern.matches(&topic)));
        }
        Ok(topics)
    }

    /// Begins to follow the topics of a namespace, which need not be there yet.
    pub async fn watch_topics(
        &self,
        namespace: &NamespaceName,
        pattern: TopicPattern,
    ) -> Result<TopicWatcher, BrokerError> {
        // Before the list: what comes in between is seen twice rather than not at all.
        let watch = self.inner().tenancy.watch_below(&stored_path(namespace));
        let topics = self.stored_matching(namespace, &pattern).await?;
        Ok(TopicWatcher { broker: self.clone(), namespace: namespace.clone(), pattern, watch, topics })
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
            ("default/t", "persistent://public/default/t", false),
            ("public/default/a|public/default/b", "persistent://public/default/b", true),
            ("public/default/a|public/default/b", "persistent://public/default/bb", false),
            (r"public/default/\Qa.b\E.*", "persistent://public/default/a.b1", true),
            (r"public/default/\Qa.b\E.*", "persistent://public/default/a-b1", false),
            ("persistent://public/default/foo-[0-9]+", "persistent://public/default/foo-12", true),
        ] {
            let topic = TopicName::parse(topic).unwrap();
            assert_eq!(TopicPattern::parse(pattern).unwrap().matches(&topic), expected, "{pattern} {topic}");
        }
        for bad in ["(", "a{1000}{1000}{1000}", "[z-a]"] {
            assert_eq!(TopicPattern::parse(bad).unwrap_err().kind, BrokerErrorKind::InvalidArgument, "{bad}");
        }
    }
}
