//! Finds the topics that a consumer has besides those it named: matches of its patterns, and new partitions.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::RwLock;
use patterns::Pattern;
use pulsar_proto::TopicName;
use pulsar_proto::topic_name::NameError;
use thiserror::Error;
use tracing::warn;

use super::driver::PartitionConsumer;
use super::opening::{Opener, Origin};
use crate::error::OpenError;

/// The topics of a consumer that keeps looking for more. Topics and partitions that appear after it has subscribed are
/// consumed from their first message.
#[derive(Debug, Clone)]
pub struct Topics {
    pub names: Vec<String>,
    pub patterns: Vec<TopicPattern>,
    /// How often the consumer looks for new and deleted topics.
    pub discovery_interval: Duration,
}

impl Default for Topics {
    fn default() -> Self {
        Topics { names: Vec::new(), patterns: Vec::new(), discovery_interval: Duration::from_secs(60) }
    }
}

/// A regular expression for the topics of one namespace, such as `persistent://public/default/in-.*` or `in-.*`.
#[derive(Debug, Clone)]
pub struct TopicPattern {
    /// The pattern read as a topic name, which gives its domain and namespace.
    scope: TopicName,
    local_name: Pattern,
}

/// An error from parsing a [`TopicPattern`].
#[derive(Debug, Clone, Error)]
pub enum PatternError {
    #[error(transparent)]
    Name(#[from] NameError),
    #[error("cannot parse the regular expression `{pattern}`: {reason}")]
    Regex { pattern: String, reason: String },
}

impl TopicPattern {
    /// # Errors
    /// [`PatternError`] if the text has no valid namespace or its last part is not a regular expression.
    pub fn parse(pattern: &str) -> Result<Self, PatternError> {
        let scope = TopicName::parse(pattern)?;
        let local_name = Pattern::whole(scope.local_name())
            .map_err(|error| PatternError::Regex { pattern: pattern.to_owned(), reason: error.to_string() })?;
        Ok(TopicPattern { scope, local_name })
    }

    /// Returns whether the whole name matches. A partition matches if its partitioned topic does.
    ///
    /// # Errors
    /// [`OpenError::Undecided`] if that takes too much backtracking. A consumer does not subscribe to such a topic.
    pub fn matches(&self, topic: &TopicName) -> Result<bool, OpenError> {
        if (topic.domain(), topic.namespace_str()) != (self.scope.domain(), self.scope.namespace_str()) {
            return Ok(false);
        }
        let decision = self.local_name.matcher()(topic.partitioned_topic().local_name());
        decision.map_err(|source| OpenError::Undecided { topic: topic.to_string(), source })
    }
}

/// The partitions that discovery has added to a consumer.
#[derive(Default)]
pub(super) struct Discovered {
    /// Sorted by [`PartitionConsumer::part`]. Numbers are not reused.
    pub(super) partitions: RwLock<Vec<Arc<PartitionConsumer>>>,
    is_stopped: AtomicBool,
}

impl Discovered {
    /// Ends discovery. No partition is added after this returns.
    pub(super) fn stop(&self) {
        let _partitions = self.partitions.write();
        self.is_stopped.store(true, Ordering::Relaxed);
    }

    fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::Relaxed)
    }
}

/// Keeps [`Discovered`] up to date.
pub(super) struct Discovery {
    pub(super) opener: Opener,
    pub(super) topics: Topics,
    /// The partitions that the consumer opened by name.
    pub(super) named: Vec<TopicName>,
    pub(super) discovered: Arc<Discovered>,
}

impl Discovery {
    /// The background task, which ends at its first round after the consumer is closed.
    pub(super) async fn run(mut self) {
        loop {
            tokio::time::sleep(self.topics.discovery_interval).await;
            if self.discovered.is_stopped() {
                return;
            }
            if let Err(error) = self.round(false).await {
                let cause = std::error::Error::source(&error).map(ToString::to_string);
                warn!(%error, cause, "cannot update the topics of a consumer");
            }
        }
    }

    /// Subscribes to what is new and drops what is gone. A topic that fails does not keep the others from being added.
    pub(super) async fn round(&mut self, is_first: bool) -> Result<(), OpenError> {
        let mut wanted = self.list().await?;
        let is_gone = |part: &mut Arc<PartitionConsumer>| part.is_deleted() || wanted.remove(part.topic()).is_none();
        let gone: Vec<_> = self.discovered.partitions.write().extract_if(.., is_gone).collect();
        gone.iter().for_each(|part| part.abandon());
        let count = self.named.len() + self.discovered.partitions.read().len() + wanted.len();
        let mut outcome = Ok(());
        for (topic, is_match) in wanted.into_values() {
            match self.opener.open(&topic, count, Origin { is_match, is_new: !is_first }).await {
                Ok(part) => {
                    let mut partitions = self.discovered.partitions.write();
                    if self.discovered.is_stopped() {
                        part.abandon();
                        break;
                    }
                    partitions.push(part);
                }
                Err(error) if error.is_topic_not_found() => {}
                Err(error) => outcome = Err(error),
            }
            // Messages may have arrived before the partition was in the list.
            self.opener.arrived.notify_waiters();
        }
        outcome
    }

    /// Returns the topics and partitions to have besides the named ones, each with whether a pattern matched it.
    async fn list(&self) -> Result<BTreeMap<String, (TopicName, bool)>, OpenError> {
        let client = &self.opener.client;
        let mut wanted = BTreeMap::new();
        for pattern in &self.topics.patterns {
            let (namespace, domain) = (pattern.scope.namespace_str(), pattern.scope.domain());
            let names = client.retry("list the topics of", namespace, || client.topics(namespace, domain)).await?;
            for name in names.iter().filter_map(|name| TopicName::parse(name).ok()) {
                if pattern.matches(&name)? {
                    wanted.insert(name.to_string(), (name, true));
                }
            }
        }
        for topic in &self.topics.names {
            let name = TopicName::parse(topic)?;
            if name.is_partition() || self.named.contains(&name) {
                continue;
            }
            let count = client.retry("find topic", topic, || client.existing_partitions(name.as_str())).await?;
            let partitions = (0..count.unwrap_or(0)).map(|index| name.partition(index));
            wanted.extend(partitions.map(|name| (name.to_string(), (name, false))));
        }
        for name in &self.named {
            wanted.remove(name.as_str());
        }
        wanted.retain(|_, (name, _)| self.opener.takes(name));
        Ok(wanted)
    }
}

#[cfg(test)]
mod tests {
    use pulsar_proto::TopicName;

    use super::TopicPattern;

    #[test]
    fn patterns_match_whole_names_of_one_namespace() {
        for (pattern, topic, expected) in [
            ("in-.*", "in-1", true),
            ("in-.*", "main-1", false),
            ("in|out", "input", false),
            ("in", "in-partition-3", true),
            ("persistent://t/n/.*", "t/n/a", true),
            ("t/n/.*", "t/m/a", false),
            ("(?!.*-DLQ).*", "in-DLQ", false),
            ("t/n/.*", "non-persistent://t/n/a", false),
        ] {
            let matches = TopicPattern::parse(pattern).unwrap().matches(&TopicName::parse(topic).unwrap());
            assert_eq!(matches.unwrap(), expected, "{pattern} {topic}");
        }
        let slow = TopicPattern::parse("(?:a(?=a)|a)*(?=b)b").unwrap();
        let undecided = slow.matches(&TopicName::parse(&"a".repeat(100)).unwrap());
        assert!(matches!(undecided, Err(crate::OpenError::Undecided { .. })), "{undecided:?}");
        assert!(TopicPattern::parse("in-(").unwrap_err().to_string().contains("regular expression"));
    }
}
