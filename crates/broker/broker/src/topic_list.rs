//! Lists the topics whose names match a pattern, and watches such lists for changes.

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

/// Memory limit for a compiled pattern, in bytes. Patterns come from untrusted clients.
const MAX_PATTERN_MEMORY: usize = 1 << 20;

/// Before it reports a change, a watcher waits for further changes: one millisecond for every this many topics in its
/// list, which is ten times what hashing their names takes.
const TOPICS_PER_GATHERING_MS: usize = 1000;

/// A regular expression that must match all of `tenant/namespace/topic`, without the domain and the partition suffix.
#[derive(Clone, Debug)]
pub struct TopicPattern(Regex);

impl TopicPattern {
    /// Compiles a pattern, ignoring a leading domain. Fails with `InvalidArgument`.
    pub fn parse(pattern: &str) -> Result<Self, BrokerError> {
        let shortened = pattern.split("://").nth(1).unwrap_or(pattern);
        let whole = format!(r"\A(?:{})\z", without_quotes(shortened));
        RegexBuilder::new(&whole).size_limit(MAX_PATTERN_MEMORY).build().map(Self).map_err(|error| {
            let message = format!("cannot parse topics pattern `{pattern}`: {error}");
            BrokerError::new(BrokerErrorKind::InvalidArgument, message)
        })
    }

    /// Returns whether the topic's base name matches. Transaction logs never match.
    pub fn matches(&self, topic: &TopicName) -> bool {
        let base = topic.partitioned_topic();
        let name = base.as_str();
        !is_pending_ack_log(topic)
            && !is_coordinator_log(topic)
            && self.0.is_match(name.split_once("://").map_or(name, |(_, name)| name))
    }
}

/// Replaces `\Q…\E` quoting, which the `regex` crate does not support, with escaped text.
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

/// The topics that were created and deleted since the previous notification.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TopicListChange {
    pub new: Vec<String>,
    pub deleted: Vec<String>,
}

/// Watches the stored topics of a namespace that match a pattern, including system topics.
pub struct TopicWatcher {
    broker: Broker,
    namespace: NamespaceName,
    pattern: TopicPattern,
    watch: Watch,
    /// The full names of the topics that currently match.
    topics: BTreeSet<String>,
}

impl TopicWatcher {
    pub fn namespace(&self) -> &NamespaceName {
        &self.namespace
    }

    /// Returns the full names of the matching topics, sorted.
    pub fn topics(&self) -> impl Iterator<Item = &str> {
        self.topics.iter().map(String::as_str)
    }

    /// Resolves when the list has changed, or with `None` when the broker stops. Not cancel-safe: a change is lost only
    /// if the future is dropped.
    ///
    /// The caller hashes all topic names for each notification, so the more topics there are, the longer changes are
    /// collected.
    pub async fn changed(&mut self) -> Option<TopicListChange> {
        let mut flipped = BTreeSet::new();
        while flipped.is_empty() {
            let first = self.watch.next().await?;
            self.apply_event(first, &mut flipped).await;
            let gathering = Duration::from_millis((self.topics.len() / TOPICS_PER_GATHERING_MS) as u64);
            if flipped.is_empty() || gathering.is_zero() {
                continue;
            }
            let until = Instant::now() + gathering;
            while Instant::now() < until
                && let Ok(Some(event)) = timeout_at(until, self.watch.next()).await
            {
                self.apply_event(event, &mut flipped).await;
            }
        }
        let (new, deleted) = flipped.into_iter().partition(|topic| self.topics.contains(topic));
        Some(TopicListChange { new, deleted })
    }

    /// Applies a metadata event. `flipped` collects the topics that have appeared or disappeared.
    async fn apply_event(&mut self, event: Event, flipped: &mut BTreeSet<String>) {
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
                Err(error) => tracing::warn!(%error, "cannot reload the topic list; watchers may miss changes"),
            },
        }
    }

    /// Returns the topic that a metadata path belongs to, if it matches the pattern.
    fn topic_of(&self, path: &str) -> Option<TopicName> {
        let node = path.strip_prefix(&stored_path(&self.namespace))?.strip_prefix('/')?;
        // Deeper nodes are cursors.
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

    /// Like [`Broker::topics`], without system topics and filtered by `pattern`. A missing namespace gives an empty
    /// list, because clients would keep retrying after an error.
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

    /// Starts watching the topics of a namespace, which need not exist yet.
    pub async fn watch_topics(
        &self,
        namespace: &NamespaceName,
        pattern: TopicPattern,
    ) -> Result<TopicWatcher, BrokerError> {
        // Watch before listing, so that a change in between is seen twice rather than missed.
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
