//! Closes unused topics to free [memory](crate::memory), and leaves a [record](crate::evicted) of each.

use std::cmp::Reverse;

use managed_ledger::Now;
use pulsar_proto::TopicName;
use rustc_hash::FxHashMap;
use tokio::sync::oneshot;

use super::{Shard, ShardRuntime, shrink};
use crate::evicted::{EvictedTopic, Figures, LARGE_BACKLOG};
use crate::mailbox::{OwnershipGrant, TopicRequest};
use crate::memory::Charge;

/// The requests that may wait for one eviction. Further ones are refused, as by any topic that is closing.
const MAX_WAITING: usize = 64;

/// The topics of a shard that may be evicted or are being evicted, by key.
#[derive(Default)]
pub(super) struct Evictions {
    unused: FxHashMap<u64, Unused>,
    closing: FxHashMap<u64, Closing>,
}

/// An unused topic, as of its last tick.
#[derive(Clone, Copy)]
struct Unused {
    since_ms: u64,
    backlog_entries: u64,
    bytes: usize,
}

struct Closing {
    record: Option<(EvictedTopic, Figures)>,
    waiting: Vec<(OwnershipGrant, TopicRequest)>,
}

impl Evictions {
    /// Returns where a request waits if its topic is being evicted. It then opens the topic again.
    pub(super) fn queue_of(&mut self, key: u64) -> Option<&mut Vec<(OwnershipGrant, TopicRequest)>> {
        self.closing.get_mut(&key).map(|closing| &mut closing.waiting).filter(|waiting| waiting.len() < MAX_WAITING)
    }

    fn unused_bytes(&self) -> usize {
        self.unused.values().map(|one| one.bytes).sum()
    }

    /// Returns the topics that exceed the limit. The largest backlogs get up to half of the room, and the most recently
    /// used topics get the rest.
    fn surplus(&self, max_bytes: usize) -> Vec<u64> {
        if self.unused_bytes() <= max_bytes {
            return Vec::new();
        }
        let mut left = Vec::from_iter(self.unused.iter().map(|(key, one)| (*key, *one)));
        let mut bytes = 0;
        let mut keep = |one: &Unused, divisor: usize| {
            let fits = bytes + one.bytes <= max_bytes / divisor;
            if fits {
                bytes += one.bytes;
            }
            fits
        };
        left.sort_unstable_by_key(|(_, one)| Reverse(one.backlog_entries));
        left.retain(|(_, one)| one.backlog_entries < LARGE_BACKLOG || !keep(one, 2));
        left.sort_unstable_by_key(|(key, one)| Reverse((one.since_ms, *key)));
        left.retain(|(_, one)| !keep(one, 1));
        left.iter().rev().map(|(key, _)| *key).collect()
    }
}

impl<G: ShardRuntime> Shard<G> {
    /// Brings what a topic is counted with up to date.
    pub(super) fn count_memory(&mut self, key: u64) {
        let Some(topic) = self.topics.get_mut(&key) else { return };
        // The memory of a topic that is being evicted must not make other shards evict theirs too.
        let charge = if self.evictions.closing.contains_key(&key) { Charge::default() } else { topic.current_charge() };
        self.env.memory.replace(std::mem::replace(&mut topic.charge, charge), charge);
        match topic.unused_since_ms().filter(|_| charge.is_evictable) {
            Some(since_ms) => {
                let unused =
                    Unused { since_ms, backlog_entries: topic.backlog_entries(), bytes: charge.bytes as usize };
                self.evictions.unused.insert(key, unused)
            }
            None => self.evictions.unused.remove(&key),
        };
    }

    pub(super) fn topics_to_evict(&self) -> Vec<u64> {
        self.evictions.surplus(self.env.memory.room_for_unused(self.evictions.unused_bytes()))
    }

    pub(super) fn evict(&mut self, key: u64, now: Now) {
        // A client may have connected since the last tick.
        if self.topics.get(&key).is_some_and(|topic| topic.current_charge().is_evictable) {
            let mut record = None;
            self.visit(key, now, |topic, ctx| record = topic.eviction_record(ctx));
            self.evictions.closing.insert(key, Closing { record, waiting: Vec::new() });
            // A failed close loses nothing, so the result is ignored.
            self.with_topic(key, now, |topic, ctx| topic.close(oneshot::channel().0, ctx));
        }
        self.count_memory(key);
    }

    /// To be called when a topic has been closed for any reason. `revision` is the last one of its node.
    pub(super) fn finish_eviction(
        &mut self,
        key: u64,
        name: &TopicName,
        revision: Option<managed_ledger::Revision>,
        now: Now,
    ) {
        self.evictions.unused.remove(&key);
        shrink(&mut self.evictions.unused);
        let Some(Closing { record, waiting }) = self.evictions.closing.remove(&key) else { return };
        shrink(&mut self.evictions.closing);
        if let Some(((record, figures), node)) = record.zip(revision) {
            let record = EvictedTopic { node, ..record };
            self.env.memory.evicted.insert(name.clone(), record, figures);
        }
        for (grant, request) in waiting {
            self.open(name.clone(), grant, request, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_unused_topics_go_first_and_large_backlogs_last() {
        for (backlog_entries, max_bytes, expected) in [
            (0, usize::MAX, &[][..]),
            (0, 30, &[]),
            (0, 29, &[2]),
            (0, 10, &[2, 3]),
            (LARGE_BACKLOG, 20, &[3]),
            (LARGE_BACKLOG, 19, &[2, 3]),
        ] {
            let unused = [(1, 30, 0), (2, 10, backlog_entries), (3, 20, 0)]
                .map(|(key, since_ms, backlog_entries)| (key, Unused { since_ms, backlog_entries, bytes: 10 }));
            let evictions = Evictions { unused: FxHashMap::from_iter(unused), ..Evictions::default() };
            assert_eq!(evictions.surplus(max_bytes), expected);
        }
    }
}
