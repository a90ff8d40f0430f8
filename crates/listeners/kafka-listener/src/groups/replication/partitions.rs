//! Applies `translation` to the partitions that this broker owns.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use broker::api::{
    Fetch, Fetched, FetchedEntry, IsolationLevel, LogHandle, Pool, Position, ReplicationHeader, TopicName,
};
use parking_lot::Mutex;
use pulsar_proto::PayloadBlock;
use runtime::clock::{since_start, unix_ms};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::translation::{self, Item, Log, Mark, Origin, Prefix, Progress};
use super::{Outcome, unavailable};
use crate::{Refusal, Shared};

/// The reads of one tenant on one broker that are in progress at the same time.
const MAX_READING: usize = 8;

/// The reads of a search grow between these sizes, because most searches end with their first entry.
const READ_BYTES: Range<usize> = 4 << 10..1 << 20;

/// A translation reports how far it is after the first time, and any search is cancelled after the second.
const REPORT_AFTER: Duration = Duration::from_secs(4);
const CANCEL_AFTER: Duration = Duration::from_secs(10);

/// See [`Item::is_old`].
const OLD_MS: u64 = 300_000;

/// The most results of each kind that are remembered, and the fewest offsets that one must save.
const MAX_REMEMBERED: usize = 1024;
const MIN_REMEMBERED_OFFSETS: u64 = 1024;

/// What the searches of one broker share. The keys begin with the partition and its incarnation.
pub(crate) struct Searches {
    reading: Pool,
    prefixes: Mutex<BTreeMap<(String, String), Prefix>>,
    gaps: Mutex<BTreeMap<GapKey, Range<u64>>>,
}

type GapKey = (String, Option<u64>, Origin);

/// What lies before an offset.
#[derive(Serialize, Deserialize)]
pub(super) struct Description {
    pub(super) progress: Progress,
    /// Whether the other cluster has all those messages that were published here.
    pub(super) is_copied: bool,
}

struct Reader<'a> {
    log: LogHandle,
    tenant: &'a str,
    searches: &'a Searches,
    offsets: Range<u64>,
    /// Whether the log goes on after an open transaction.
    is_held: bool,
    /// The origin of the entries that are not copies. A log without replicators has none.
    own: Option<Origin>,
    read_bytes: usize,
    opened: Duration,
}

impl Default for Searches {
    fn default() -> Self {
        Self { reading: Pool::new(MAX_READING + 1), prefixes: Mutex::default(), gaps: Mutex::default() }
    }
}

/// Returns the marks of this cluster and of `origins` for a group at `offset`, to be sent to `cluster`.
pub(super) async fn describe(
    shared: &Arc<Shared>,
    partition: &TopicName,
    offset: u64,
    origins: Vec<Origin>,
    cluster: &str,
) -> Result<Description, Refusal> {
    let mut reader = Reader::open(shared, partition).await?;
    if offset < reader.offsets.start {
        // The group has missed messages here that the other cluster may still have.
        let progress = Progress(origins.into_iter().map(|origin| (origin, None)).collect());
        return Ok(Description { progress, is_copied: true });
    }
    let replication = reader.log.replication().await.map_err(unavailable)?;
    let (own_mark, next) = match replication.end {
        (end, last) if offset >= end => (mark(last, u64::MAX), None),
        _ => {
            let fetched = timeout(CANCEL_AFTER, reader.fetch(offset, IsolationLevel::ReadUncommitted))
                .await
                .map_err(unavailable)??;
            match (fetched.entries.first(), replication.end) {
                (Some(entry), _) => {
                    (mark(entry.position, offset.saturating_sub(entry.first_offset)), Some(reader.item(entry)))
                }
                // Compaction has removed the last entries, such as the marker of a transaction.
                (None, (end, last)) if fetched.next_offset >= end => (mark(last, u64::MAX), None),
                (None, _) => return Err(unavailable("the offset is in a gap")),
            }
        }
    };
    let mut progress = Progress(reader.own.iter().map(|own| (own.clone(), Some(own_mark))).collect());
    for origin in origins {
        let mut found = next.as_ref().and_then(|next| next.mark_at(offset, &origin));
        if found.is_none() && origin.0 != shared.broker.config().cluster {
            let (gaps, key) = (&reader.searches.gaps, (partition.to_string(), replication.epoch, origin.clone()));
            let mut gap = gaps.lock().get(&key).cloned().unwrap_or_default();
            let searched = timeout(CANCEL_AFTER, translation::find_mark(&mut reader, offset, &origin, &mut gap)).await;
            remember(gaps, key, gap.end - gap.start, gap);
            found = searched.map_err(unavailable)??;
        }
        progress.0.push((origin, found));
    }
    let is_copied = replication.unsent.iter().all(|(to, first)| to != cluster || own_mark <= mark(*first, 0));
    Ok(Description { progress, is_copied })
}

pub(super) async fn translate(
    shared: &Arc<Shared>,
    partition: &TopicName,
    topic_id: String,
    from: Option<u64>,
    progress: &Progress,
) -> Result<(u64, Outcome), Refusal> {
    let mut reader = Reader::open(shared, partition).await?;
    let (prefixes, key) = (&reader.searches.prefixes, (partition.to_string(), topic_id));
    let mut prefix = prefixes.lock().get(&key).cloned().unwrap_or_default();
    let translated = timeout(CANCEL_AFTER, translation::translate(&mut reader, from, progress, &mut prefix)).await;
    remember(prefixes, key, prefix.end.saturating_sub(reader.offsets.start), prefix);
    let (offset, outcome) = translated.map_err(unavailable)??;
    // An open transaction hides the copies after it.
    let is_held = offset >= reader.offsets.end && reader.is_held;
    Ok((offset, if is_held { Outcome::Later } else { outcome }))
}

fn remember<K: Ord, V>(results: &Mutex<BTreeMap<K, V>>, key: K, saved_offsets: u64, result: V) {
    if saved_offsets >= MIN_REMEMBERED_OFFSETS {
        let mut results = results.lock();
        if results.len() >= MAX_REMEMBERED && !results.contains_key(&key) {
            results.clear();
        }
        results.insert(key, result);
    }
}

fn mark(position: Position, messages: u64) -> Mark {
    (position.ledger.0, position.entry.0, messages)
}

impl<'a> Reader<'a> {
    async fn open(shared: &'a Shared, partition: &'a TopicName) -> Result<Self, Refusal> {
        let mut log = shared.broker.internal_session().open_log(partition).await?.uncounted();
        let (start, offsets) = (log.earliest().await.map_err(unavailable)?, log.offsets().map_err(unavailable)?);
        let epoch = log.replication().await.map_err(unavailable)?.epoch;
        Ok(Reader {
            log,
            tenant: partition.tenant(),
            searches: &shared.areas.groups.searches,
            offsets: start..offsets.stable,
            is_held: offsets.stable < offsets.end,
            own: epoch.map(|epoch| (shared.broker.config().cluster.clone(), epoch)),
            read_bytes: READ_BYTES.start,
            opened: since_start(),
        })
    }

    /// It waits while the topic's dispatch rate is exceeded.
    async fn fetch(&mut self, offset: u64, isolation: IsolationLevel) -> Result<Fetched, Refusal> {
        let fetch = Fetch { offset, max_bytes: self.read_bytes, isolation };
        self.read_bytes = (4 * self.read_bytes).min(READ_BYTES.end);
        loop {
            self.log.wait_beyond(offset, isolation).await;
            let _permit = self.searches.reading.acquire(self.tenant, 1).await;
            let fetched = self.log.fetch(fetch).await.map_err(unavailable)?;
            if fetched.next_offset > offset {
                return Ok(fetched);
            }
            tokio::task::yield_now().await;
        }
    }

    fn item(&self, entry: &FetchedEntry) -> Item {
        let block = PayloadBlock::parse(entry.payload.clone()).ok();
        let header = block.as_ref().and_then(ReplicationHeader::of).unwrap_or_default();
        let original = match header.replicated_from {
            Some(cluster) => header.source.map(|source| ((cluster.to_owned(), source.epoch), source.position)),
            None => self.own.clone().map(|own| (own, entry.position)),
        };
        Item {
            offsets: entry.first_offset..entry.next_offset(),
            original: original.map(|(origin, position)| (origin, mark(position, entry.facts.messages.into()))),
            is_old: entry.stored_ms.is_some_and(|stored_ms| stored_ms.saturating_add(OLD_MS) < unix_ms()),
        }
    }
}

impl Log for Reader<'_> {
    fn offsets(&self) -> Range<u64> {
        self.offsets.clone()
    }

    async fn read(&mut self, offset: u64) -> Result<(Vec<Item>, u64), Refusal> {
        let fetched = self.fetch(offset, IsolationLevel::ReadCommitted).await?;
        let visible = fetched.entries.iter().filter(|entry| !entry.facts.is_marker && !entry.is_aborted);
        Ok((visible.map(|entry| self.item(entry)).collect(), fetched.next_offset))
    }

    fn is_late(&self) -> bool {
        since_start() > self.opened + REPORT_AFTER
    }
}
