//! Counts the bytes of all topics of a tenant, whether they are loaded or not, and whoever owns them.
//!
//! A topic's node in the metadata store has the sizes of its closed ledgers. Its owner reports the size of the open ledger
//! and of the compacted one. Neither depends on who owns the topic, so the sum does not move when bundles do.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bookkeeper_proto::{LedgerId, LedgerState};
use broker_types::{BrokerError, BrokerErrorKind, LiveSize, counts_for_tenant};
use futures_util::future::join_all;
use managed_ledger::{OpenError, SHADOW_SOURCE, stored_list};
use metadata::Event;
use parking_lot::Mutex;
use pulsar_proto::{NamespaceName, TopicName};
use runtime::clock::since_start;
use runtime::{BackgroundJob, HashMap};
use tokio::time::timeout;

use super::ROUND;
use super::coordinator::Sources;

const MANAGED_LEDGERS: &str = "/managed-ledgers";

/// The number of nodes or ledgers that are read at once.
const BATCH: usize = 32;

/// The pause for each of them, which bounds the load on the metadata store when a new coordinator counts everything.
const READ_PAUSE: Duration = Duration::from_millis(1);

/// The length of an open ledger is read from its bookies if nobody has reported it within this time, as after the
/// death of its owner. The topic is not loaded for that, because loading it starts its deletion for inactivity.
const REPORTED_WITHIN: Duration = Duration::from_secs(3);

/// How long a ledger whose bookies do not answer may delay the others.
const LENGTH_TIMEOUT: Duration = Duration::from_secs(2);

/// After this time, a count is taken as complete even if some open ledgers have no size.
const COMPLETE_AFTER: Duration = Duration::from_secs(40);

/// The bytes of a tenant's topics.
///
/// Invariant: `bytes` is the sum over `topics`, and `unsized_since` has those whose open ledger has no reported size.
#[derive(Default)]
pub(super) struct StoredBytes {
    topics: HashMap<TopicName, StoredTopic>,
    bytes: u64,
    /// The topics whose nodes have to be read.
    unread: BTreeSet<TopicName>,
    /// Since when each such topic has been waited for.
    unsized_since: HashMap<TopicName, Duration>,
    /// When all nodes had been read for the first time.
    read_at: Option<Duration>,
    /// Set once that has happened and every open ledger had a size.
    is_complete: bool,
}

#[derive(Clone, Copy, Default)]
struct StoredTopic {
    node: NodeSize,
    reported: Option<LiveSize>,
    /// The last report about the ledger before. It counts until the node has been read with that ledger closed.
    earlier: Option<LiveSize>,
}

/// What a topic's node says about its size.
#[derive(Clone, Copy, Default)]
struct NodeSize {
    closed_bytes: u64,
    /// The id of the first ledger that is not closed.
    open_ledger: Option<i64>,
}

impl StoredTopic {
    /// `None` if there is an open ledger whose size is not known.
    fn open_bytes(&self) -> Option<u64> {
        let Some(open) = self.node.open_ledger else { return Some(0) };
        let bytes = |size: Option<LiveSize>| size.filter(|size| size.ledger >= open).map(|size| size.ledger_bytes);
        Some(bytes(self.reported)? + bytes(self.earlier).unwrap_or(0))
    }

    fn bytes(&self) -> u64 {
        self.node.closed_bytes + self.open_bytes().unwrap_or(0) + self.reported.map_or(0, |size| size.compacted_bytes)
    }
}

impl StoredBytes {
    /// Returns the bytes that are known so far, and whether they are all.
    pub(super) fn total(&self, now: Duration) -> (u64, bool) {
        (self.bytes, self.is_complete || self.read_at.is_some_and(|at| now >= at + COMPLETE_AFTER))
    }

    pub(super) fn on_size(&mut self, topic: TopicName, size: LiveSize) {
        if !self.topics.contains_key(&topic) {
            // It may have been deleted since.
            self.unread.insert(topic.clone());
        }
        self.change(topic, |stored| match stored.reported {
            // A former owner may report late.
            Some(last) if last.ledger > size.ledger => {}
            Some(last) if last.ledger < size.ledger => (stored.earlier, stored.reported) = (Some(last), Some(size)),
            Some(_) | None => stored.reported = Some(size),
        });
    }

    /// `node` is `None` if the topic does not exist.
    fn on_node(&mut self, topic: TopicName, node: Option<NodeSize>) {
        self.change(topic.clone(), |stored| {
            *stored = node.map(|node| StoredTopic { node, ..*stored }).unwrap_or_default()
        });
        if node.is_none() {
            self.topics.remove(&topic);
        }
    }

    fn change(&mut self, topic: TopicName, change: impl FnOnce(&mut StoredTopic)) {
        let stored = self.topics.entry(topic.clone()).or_default();
        self.bytes -= stored.bytes();
        change(stored);
        self.bytes += stored.bytes();
        match stored.open_bytes() {
            Some(_) => _ = self.unsized_since.remove(&topic),
            None => _ = self.unsized_since.entry(topic).or_insert_with(since_start),
        }
    }

    fn take_unread(&mut self) -> Vec<TopicName> {
        std::iter::from_fn(|| self.unread.pop_first()).take(BATCH).collect()
    }

    /// Notes that all nodes have been read. Returns the open ledgers whose length should be read now.
    fn on_all_read(&mut self, now: Duration) -> Vec<(TopicName, i64)> {
        self.read_at.get_or_insert(now);
        self.is_complete |= self.unsized_since.is_empty();
        let mut overdue = Vec::new();
        for (topic, since) in
            self.unsized_since.iter_mut().filter(|(_, since)| now >= **since + REPORTED_WITHIN).take(BATCH)
        {
            *since = now;
            let open = self.topics.get(topic).and_then(|stored| stored.node.open_ledger);
            overdue.extend(open.map(|ledger| (topic.clone(), ledger)));
        }
        overdue
    }

    /// Takes the length that the bookies know, unless the owner has reported meanwhile.
    fn on_length(&mut self, topic: TopicName, ledger: i64, ledger_bytes: u64) {
        if self.unsized_since.contains_key(&topic) {
            let last = self.topics.get(&topic).and_then(|stored| stored.reported).unwrap_or_default();
            self.on_size(topic, LiveSize { ledger, ledger_bytes, ..last });
        }
    }
}

/// Keeps the sizes of the nodes current, until the metadata store is closed.
pub(super) async fn follow(sources: Sources, tenant: String, stored: Arc<Mutex<StoredBytes>>) {
    let mut watch = sources.tenancy.watch_below(&format!("{MANAGED_LEDGERS}/{tenant}"));
    let (mut event, mut is_listed) = (None, false);
    let mut job = BackgroundJob::new("measure what a tenant stores").about(&tenant);
    loop {
        while let Some(event) = event.take().or_else(|| watch.try_next()) {
            match event {
                Event::Created { path } | Event::Modified { path } | Event::Deleted { path } => {
                    // The nodes of cursors have no name of a topic.
                    let name = path.strip_prefix(MANAGED_LEDGERS).and_then(|name| name.strip_prefix('/'));
                    let topic = name.and_then(|name| TopicName::from_managed_ledger_name(name).ok());
                    stored.lock().unread.extend(topic.filter(counts_for_tenant));
                }
                Event::ChildrenChanged { .. } => {}
                Event::Resync => is_listed = false,
            }
        }
        if !is_listed && let Some(topics) = job.record(list(&sources, &tenant).await) {
            let stored = &mut *stored.lock();
            stored.unread.extend(topics.into_iter().filter(counts_for_tenant).chain(stored.topics.keys().cloned()));
            is_listed = true;
        }
        let unread = stored.lock().take_unread();
        let (is_all, mut has_failed) = (unread.len() < BATCH, !is_listed);
        let nodes = join_all(unread.iter().map(|topic| read_node(&sources, topic))).await;
        let count = unread.len();
        for (topic, node) in unread.into_iter().zip(nodes) {
            has_failed |= node.is_err();
            match node {
                Ok(node) => stored.lock().on_node(topic, node),
                Err(error) => {
                    job.failed(&format_args!("{topic}: {error}"));
                    stored.lock().unread.insert(topic);
                }
            }
        }
        pause_after(&sources, count).await;
        if has_failed {
            job.wait(ROUND).await;
        } else if is_all {
            job.succeeded();
            let overdue = stored.lock().on_all_read(since_start());
            let lengths = join_all(overdue.iter().map(|(_, ledger)| read_length(&sources, LedgerId(*ledger)))).await;
            let count = overdue.len();
            for ((topic, ledger), length) in overdue.into_iter().zip(lengths) {
                // What has failed is tried again later.
                if let Some(length) = length {
                    stored.lock().on_length(topic, ledger, length);
                }
            }
            if count > 0 {
                pause_after(&sources, count).await;
                continue;
            }
            match timeout(ROUND, watch.next()).await {
                Ok(None) => return,
                next => event = next.ok().flatten(),
            }
        }
    }
}

async fn pause_after(sources: &Sources, reads: usize) {
    if reads > 0 {
        let _turn = sources.pace.lock().await;
        tokio::time::sleep(READ_PAUSE * reads as u32).await;
    }
}

/// Returns the length of an open ledger up to the last entry that its bookies know to be confirmed.
async fn read_length(sources: &Sources, ledger: LedgerId) -> Option<u64> {
    let ledgers = &sources.storage.ledgers;
    let read = async {
        let last = ledgers.open_read_only(ledger).await.ok()?.last_confirmed;
        if last.0 < 0 {
            return Some(0);
        }
        let entries = ledgers.read(ledger, last, last, 1).await.ok()?;
        Some(entries.first()?.header.length)
    };
    timeout(LENGTH_TIMEOUT, read).await.ok()?
}

async fn list(sources: &Sources, tenant: &str) -> Result<Vec<TopicName>, BrokerError> {
    let mut topics = Vec::new();
    for namespace in sources.tenancy.namespaces(tenant).await? {
        let Ok(namespace) = NamespaceName::parse(&namespace) else { continue };
        topics.extend(sources.tenancy.persistent_topics(&namespace).await?);
        topics.extend(sources.tenancy.segments_in(&namespace).await?);
    }
    Ok(topics)
}

/// Returns `None` if the topic does not exist.
async fn read_node(sources: &Sources, topic: &TopicName) -> Result<Option<NodeSize>, BrokerError> {
    let unavailable = |why: String| BrokerError::new(BrokerErrorKind::Metadata, why);
    let info = match stored_list::read(&*sources.storage.metadata, &topic.managed_ledger_name()).await {
        Ok(Some(list)) => list.info,
        Ok(None) => return Ok(None),
        Err(error @ OpenError::Metadata { .. }) => return Err(unavailable(error.to_string())),
        // A damaged node must not keep the other topics from being counted.
        Err(_) => return Ok(Some(NodeSize::default())),
    };
    let mut size = NodeSize::default();
    // The ledgers of a shadow topic are those of its source.
    if info.properties.iter().any(|property| property.key == SHADOW_SOURCE) {
        return Ok(Some(size));
    }
    for ledger in &info.ledger_info {
        if ledger.timestamp.is_some_and(|closed_ms| closed_ms > 0) {
            size.closed_bytes += ledger.size.unwrap_or(0).unsigned_abs();
            continue;
        }
        // The node learns the size of a ledger that was closed with its topic only when the topic is loaded again.
        let metadata = sources.storage.ledgers.metadata(LedgerId(ledger.ledger_id)).await;
        match metadata.map_err(|error| unavailable(error.to_string()))?.map(|metadata| metadata.state) {
            Some(LedgerState::Closed { length, .. }) => size.closed_bytes += length,
            Some(LedgerState::Open | LedgerState::InRecovery) => _ = size.open_ledger.get_or_insert(ledger.ledger_id),
            None => {}
        }
    }
    Ok(Some(size))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ledger_counts_once_in_whichever_order_its_rollover_becomes_known() {
        let topic = TopicName::parse("t").unwrap();
        let size = |ledger, ledger_bytes| LiveSize { ledger, ledger_bytes, compacted_bytes: 0 };
        let node = |closed_bytes, open| Some(NodeSize { closed_bytes, open_ledger: Some(open) });
        for is_node_first in [false, true] {
            let mut stored = StoredBytes::default();
            stored.on_node(topic.clone(), node(0, 1));
            stored.on_size(topic.clone(), size(1, 100));
            if is_node_first {
                stored.on_node(topic.clone(), node(100, 2));
                assert_eq!(stored.bytes, 100);
            }
            stored.on_size(topic.clone(), size(2, 7));
            assert_eq!(stored.bytes, 107);
            stored.on_node(topic.clone(), node(100, 2));
            stored.on_size(topic.clone(), size(1, 90));
            assert_eq!(stored.bytes, 107);
            stored.on_node(topic.clone(), None);
            assert_eq!((stored.bytes, stored.topics.len(), stored.unsized_since.len()), (0, 0, 0));
        }
    }
}
