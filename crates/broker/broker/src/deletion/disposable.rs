//! Finds the inactive [disposable topics](TopicFlag::Disposable) that are closed, which no shard checks.
//!
//! A closed topic gets no message without a new ledger. So it has been inactive for as long as its node is unchanged.

use std::time::Duration;

use broker_types::BrokerError;
use futures_util::future::join_all;
use managed_ledger::{ManagedLedger, Retention, RetentionTime};
use metadata::Revision;
use pulsar_proto::{NamespaceName, TopicName};
use runtime::HashMap;
use runtime::clock::since_start;
use tokio::time::sleep;
use topics::TopicRequest;
use topics::options::TopicFlag;

use crate::catalog::Creation;
use crate::serving::Broker;

/// The number of topics that are looked at together, and the pause after them. A topic stays open until its next tick,
/// so the rate bounds the memory.
const BATCH: usize = 64;
const PAUSE: Duration = Duration::from_millis(50);

/// A topic that stays is looked at again after this long at the latest.
const LONGEST_WAIT: Duration = Duration::from_secs(3600);

/// What is known about the closed topics of one namespace.
#[derive(Default)]
pub struct DisposableSweep(HashMap<TopicName, Seen>);

#[derive(Clone, Copy)]
struct Seen {
    /// The revision of the node, and since when it has it. `None` if the topic stays.
    node: Option<(Revision, Duration)>,
    next_look: Duration,
}

impl DisposableSweep {
    /// Looks once at this broker's topics for which `is_candidate` holds. Returns whether any broker has such topics.
    pub async fn run(
        &mut self,
        broker: &Broker,
        namespace: &NamespaceName,
        is_candidate: fn(&TopicName) -> bool,
    ) -> Result<bool, BrokerError> {
        let mut topics = broker.inner().tenancy.persistent_topics(namespace).await?;
        topics.retain(is_candidate);
        let (before, has_any, mut due) = (std::mem::take(&mut self.0), !topics.is_empty(), Vec::new());
        for topic in topics {
            match before.get(&topic).copied() {
                Some(seen) if since_start() < seen.next_look => _ = self.0.insert(topic, seen),
                _ if !broker.lookup(&topic).await.is_ok_and(|found| found.local) => {}
                _ if broker.inner().catalog.is_open(&topic).await => {}
                seen => due.push((topic, seen)),
            }
            tokio::task::coop::consume_budget().await;
        }
        for batch in due.chunks(BATCH) {
            let looks: Vec<_> = batch.iter().map(|(topic, seen)| look(broker, topic, *seen)).collect();
            let found = join_all(looks).await;
            self.0.extend(batch.iter().zip(found).filter_map(|((topic, _), seen)| Some((topic.clone(), seen?))));
            sleep(PAUSE).await;
        }
        Ok(has_any)
    }
}

/// Opens a topic for its deletion if that is due. Returns what to remember of it, which is nothing after a failure.
async fn look(broker: &Broker, topic: &TopicName, before: Option<Seen>) -> Option<Seen> {
    let (inner, stays) = (broker.inner(), Seen { node: None, next_look: since_start() + LONGEST_WAIT });
    let policies = inner.router.grant(topic, Creation::Never).await.ok()?.policies.for_topic(topic);
    let retention = policies.retention.as_ref().map_or(inner.storage.config.retention, |policy| {
        Retention::from_policy(policy.retention_time_in_minutes, policy.retention_size_in_mb)
    });
    let (RetentionTime::For(retained), true) = (retention.time, policies.inactive_topics.delete_while_inactive) else {
        return Some(stays);
    };
    let stored = ManagedLedger::stored(&*inner.storage.metadata, &topic.managed_ledger_name()).await.ok()??;
    if !stored.info.properties.iter().any(|property| property.key == TopicFlag::Disposable.key())
        || stored.cursors.iter().any(|cursor| !topics::is_reserved(&cursor.name))
    {
        return Some(stays);
    }
    let node = stored.stat.revision();
    let now = since_start();
    let since = before.and_then(|seen| seen.node).filter(|(old, _)| *old == node).map_or(now, |(_, since)| since);
    let needed = retained.max(Duration::from_secs(policies.inactive_topics.max_inactive_duration_seconds.into()));
    if let Some(left) = needed.checked_sub(now - since) {
        return Some(Seen { node: Some((node, since)), next_look: now + left.min(LONGEST_WAIT) });
    }
    let ask = |reply| TopicRequest::WasInactive { duration: now - since, reply };
    // Only the open topic knows every reason to stay.
    inner.router.ask_found_topic(&broker.find().named_topic(topic, node.incarnation), ask).await.ok().map(|()| stays)
}
