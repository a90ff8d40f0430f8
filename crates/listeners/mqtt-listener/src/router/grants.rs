//! The topics that a session was allowed to consume when it subscribed to a filter.
//!
//! Like a subscription, the filter keeps their messages while the permission is revoked. It keeps those of another topic
//! only while it is allowed to consume them, because anybody may subscribe to a wildcard. The exception is a topic to
//! which a rule moves its names during a revocation, since nothing tells yet whether the role will get that one too.

use std::collections::BTreeSet;
use std::sync::Arc;

use broker::api::{BrokerError, TopicName};

use super::may_keep;
use crate::listener::Shared;
use crate::names::{Filter, Subscription};
use crate::records::{Actor, digest};

/// The most topics that a filter remembers.
const MAX_TOPICS: usize = 256;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Grants {
    Namespace,
    /// The digests of their names, without partitions. They are stored.
    Topics(Box<[u64]>),
}

impl Grants {
    /// `topics` include all that the filter reads now.
    pub(crate) async fn find(
        shared: &Shared,
        actor: &Actor,
        filter: &Filter,
        topics: &BTreeSet<TopicName>,
    ) -> Result<Grants, BrokerError> {
        if !shared.router.checks_permissions {
            return Ok(Grants::Namespace);
        }
        // No message has this name, so it stands for the topics that no grant names.
        let mut has_all = match filter.scope.topic("#") {
            Some(any) => may_keep(shared, actor, &any).await?,
            None => false,
        };
        let (rules, mut granted) = (shared.rules(), BTreeSet::new());
        for topic in topics {
            if rules.filter_reads(filter, topic) {
                let is_granted = may_keep(shared, actor, topic).await?;
                granted.extend(is_granted.then(|| digest_of(topic)));
                has_all &= is_granted;
            }
            tokio::task::coop::consume_budget().await;
        }
        Ok(if has_all { Grants::Namespace } else { Grants::Topics(granted.into_iter().take(MAX_TOPICS).collect()) })
    }

    /// Adds the grants of an earlier subscription whose messages this one takes over.
    pub(crate) fn add(&mut self, earlier: &Grants) {
        *self = match (&*self, earlier) {
            (Grants::Topics(new), Grants::Topics(old)) => {
                let all = new.iter().chain(old.iter().filter(|one| !new.contains(one)));
                Grants::Topics(all.copied().take(MAX_TOPICS).collect())
            }
            _ => Grants::Namespace,
        };
    }

    pub(crate) fn topics(&self) -> Option<&[u64]> {
        if let Grants::Topics(digests) = self { Some(digests) } else { None }
    }

    pub(crate) fn includes(&self, topic: &TopicName) -> bool {
        self.topics().is_none_or(|digests| digests.contains(&digest_of(topic)))
    }
}

/// Returns whether a topic is read and kept for a session with these stored filters.
pub(super) async fn keeps(
    shared: &Shared,
    actor: &Actor,
    filters: &[Arc<Subscription>],
    topic: &TopicName,
) -> Result<bool, BrokerError> {
    let rules = shared.rules();
    let reading = Vec::from_iter(filters.iter().filter(|one| rules.filter_reads(&one.filter, topic)));
    if reading.iter().any(|one| one.grants.includes(topic)) || may_keep(shared, actor, topic).await? {
        return Ok(true);
    }
    let mut granted = BTreeSet::new();
    for Subscription { filter, grants, .. } in reading.into_iter().filter(|_| rules.is_target(topic)).map(|one| &**one)
    {
        let paths = rules.targets_of(filter).chain([filter.path().to_owned()]);
        granted.extend(paths.filter_map(|path| filter.scope.topic(&path)).filter(|other| grants.includes(other)));
    }
    for earlier in &granted {
        if !may_keep(shared, actor, earlier).await? {
            return Ok(true);
        }
    }
    Ok(false)
}

fn digest_of(topic: &TopicName) -> u64 {
    digest(&[topic.partitioned_topic().as_str()])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_digest() {
        let grants = Grants::Topics([0x5526_be20_24ba_7107].into());
        let found =
            ["a/b/c", "a/b/c-partition-1", "a/b/d"].map(|name| grants.includes(&TopicName::parse(name).unwrap()));
        assert_eq!(found, [true, true, false]);
    }
}
