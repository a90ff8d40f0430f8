//! Reads the first entries of backlogs, whose indexes tell how many messages follow. It opens no topic.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use futures_util::future::join_all;
use managed_ledger::{Context, Position};
use runtime::clock::since_start;
use tokio::sync::Mutex;
use tokio::time::timeout;
use topics::stats::{Backlog, BacklogStart};

/// Smaller backlogs than this many keep their estimates.
const MAX_COUNTED: usize = 4096;

/// One call begins no read after this many, nor after [`READING_TIME`].
const MAX_READS: usize = 64;
const READING_TIME: Duration = Duration::from_millis(200);
const CONCURRENT_READS: usize = 4;
const READ_TIMEOUT: Duration = Duration::from_secs(1);

/// An entry whose indexes could not be read is left alone for this long.
const RETRY_DELAY: Duration = Duration::from_secs(60);

pub(super) struct BacklogCounter {
    storage: Context,
    /// It keeps a subscription that stands still from causing reads. Callers take turns, and share their results.
    known: Mutex<BTreeMap<Position, Indexes>>,
}

enum Indexes {
    Read { indexes: Range<u64>, is_transactional: bool },
    Unknown { retry_at: Duration },
}

impl BacklogCounter {
    pub(super) fn new(storage: Context) -> Self {
        Self { storage, known: Mutex::default() }
    }

    pub(super) async fn count(&self, mut backlogs: Vec<&mut Backlog>) {
        let began = since_start();
        backlogs.retain(|one| one.start.is_some());
        backlogs.sort_by_key(|one| Reverse(one.entries));
        backlogs.truncate(MAX_COUNTED);
        let mut known = self.known.lock().await;
        let mut missing = Vec::from_iter(backlogs.iter().filter_map(|one| one.start.as_deref()));
        if known.len() > 2 * MAX_COUNTED {
            *known = missing.iter().filter_map(|start| known.remove_entry(&start.position)).collect();
        }
        missing.retain(|start| match known.get(&start.position) {
            Some(Indexes::Read { .. }) => false,
            Some(Indexes::Unknown { retry_at }) => *retry_at <= began,
            None => true,
        });
        missing.dedup_by_key(|start| start.position);
        missing.truncate(MAX_READS);
        for starts in missing.chunks(CONCURRENT_READS) {
            if since_start() > began + READING_TIME {
                break;
            }
            let reading = Vec::from_iter(starts.iter().map(|start| self.read(start)));
            known.extend(join_all(reading).await);
        }
        for backlog in backlogs {
            let first = backlog.start.as_ref().and_then(|start| known.get(&start.position));
            if let Some(Indexes::Read { indexes, is_transactional }) = first {
                backlog.has_markers |= is_transactional;
                backlog.count_from(indexes);
            }
        }
    }

    async fn read(&self, start: &BacklogStart) -> (Position, Indexes) {
        let at = start.position;
        let read = timeout(READ_TIMEOUT, start.locations.read(&self.storage, at.ledger, at.entry, at.entry, 0)).await;
        let indexes = read.ok().and_then(|entries| {
            let first = entries.ok()?.into_iter().next()?;
            Some(Indexes::Read { indexes: first.indexes()?, is_transactional: first.facts.is_transactional })
        });
        (at, indexes.unwrap_or(Indexes::Unknown { retry_at: since_start() + RETRY_DELAY }))
    }
}
