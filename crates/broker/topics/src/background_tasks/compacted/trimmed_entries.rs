//! The entries that only the compacted ledger has, because the log has been trimmed past them.
//!
//! What a topic stores is these entries, followed by those of its log.

use std::ops::Range;
use std::sync::Arc;

use bookkeeper_proto::EntryId;
use broker_types::{BrokerError, BrokerErrorKind};
use ledger::{ErrorChain, Ledgers};
use managed_ledger::{Entry, Position};
use tokio::sync::oneshot;

use super::{CompactedError, CompactedLedger, read};

/// The size of one read of consecutive entries.
const READ_BYTES: usize = 1 << 20;

/// The trimmed entries of a topic, or those of them that a subscription has in its backlog. The compacted ledger is not
/// deleted while this exists. All methods fail with `Persistence` if that ledger cannot be read.
pub struct TrimmedEntries {
    pub(crate) compacted: Arc<CompactedLedger>,
    /// Sorted, disjoint, and before `log_start`.
    pub(crate) ranges: Vec<Range<Position>>,
    pub(crate) log_start: Position,
    /// The number of entries that the log had at the same moment.
    pub log_entries: u64,
}

/// The place of a publish time among the entries of a topic.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct TimeBoundary {
    /// The last entry that was published earlier.
    pub last: Option<Position>,
    /// The entry after `last`, if the log does not have it.
    pub next_trimmed: Option<Position>,
}

/// A search by publish time that has found no earlier entry in the log.
pub(crate) struct FindTrimmed {
    pub token: u64,
    pub at_ms: u64,
    /// They arrive when the compacted ledger is open.
    pub entries: oneshot::Receiver<Result<Option<TrimmedEntries>, BrokerError>>,
}

impl TrimmedEntries {
    pub async fn count(&self, ledgers: &Ledgers) -> Result<u64, BrokerError> {
        Ok(self.compacted.count(&self.ranges, u64::MAX, ledgers).await?.entries)
    }

    /// Returns the `n`th entry, counted from 1.
    pub async fn nth(&self, n: u64, ledgers: &Ledgers) -> Result<Option<Entry>, BrokerError> {
        if n == 0 {
            return Ok(None);
        }
        match self.compacted.count(&self.ranges, n, ledgers).await?.at_limit {
            Some(position) => self.at(position, ledgers).await,
            None => Ok(None),
        }
    }

    pub async fn at(&self, position: Position, ledgers: &Ledgers) -> Result<Option<Entry>, BrokerError> {
        if !self.ranges.iter().any(|range| range.contains(&position)) {
            return Ok(None);
        }
        let id = self.compacted.find(position, EntryId(0), ledgers).await?;
        let found = read(ledgers, &self.compacted, id, id.min(self.compacted.last), 0).await?.pop();
        Ok(found.filter(|entry| entry.position == position))
    }

    /// The position and the batch index of the topic's last message, if the log is empty.
    #[must_use]
    pub fn last_message(&self) -> Option<(Position, i32)> {
        self.compacted.last_message.filter(|_| self.log_entries == 0)
    }

    /// Returns the positions of the topic's first `count` trimmed entries within a range, in order.
    pub async fn first_positions(
        &self,
        within: Range<Position>,
        count: u32,
        ledgers: &Ledgers,
    ) -> Result<Vec<Position>, BrokerError> {
        let ids = self.ids(within, ledgers).await?;
        self.positions(ids.start..ids.end.min(ids.start + i64::from(count)), ledgers).await
    }

    /// Like [`Self::first_positions`], for the last entries.
    pub async fn last_positions(
        &self,
        within: Range<Position>,
        count: u32,
        ledgers: &Ledgers,
    ) -> Result<Vec<Position>, BrokerError> {
        let ids = self.ids(within, ledgers).await?;
        self.positions(ids.start.max(ids.end - i64::from(count))..ids.end, ledgers).await
    }

    /// Returns the ids in the compacted ledger of the trimmed entries within a range.
    async fn ids(&self, within: Range<Position>, ledgers: &Ledgers) -> Result<Range<i64>, CompactedError> {
        let first = self.compacted.find(within.start, EntryId(0), ledgers).await?;
        let end = self.compacted.find(within.end.min(self.log_start), first, ledgers).await?;
        Ok(first.0..end.0)
    }

    async fn positions(&self, ids: Range<i64>, ledgers: &Ledgers) -> Result<Vec<Position>, BrokerError> {
        let mut positions = Vec::new();
        loop {
            let next = EntryId(ids.start + positions.len() as i64);
            let entries = read(ledgers, &self.compacted, next, EntryId(ids.end - 1), READ_BYTES).await?;
            if entries.is_empty() {
                return Ok(positions);
            }
            positions.extend(entries.iter().map(|entry| entry.position));
        }
    }

    /// A binary search, which like that of the log assumes that the publish times are in order.
    async fn find_published(&self, at_ms: u64, ledgers: &Ledgers) -> Result<TimeBoundary, CompactedError> {
        let mut ids = self.ids(Position::EARLIEST..self.log_start, ledgers).await?;
        let mut boundary = TimeBoundary::default();
        while !ids.is_empty() {
            let middle = EntryId(ids.start.midpoint(ids.end));
            let Some(entry) = read(ledgers, &self.compacted, middle, middle, 0).await?.pop() else { break };
            if entry.facts.publish_time_ms.is_some_and(|published_ms| published_ms < at_ms) {
                boundary.last = Some(entry.position);
                ids.start = middle.0 + 1;
            } else {
                boundary.next_trimmed = Some(entry.position);
                ids.end = middle.0;
            }
        }
        Ok(boundary)
    }
}

impl FindTrimmed {
    pub(in crate::background_tasks) async fn run(self, ledgers: &Ledgers) -> Result<TimeBoundary, BrokerError> {
        let closed = |_| BrokerError::new(BrokerErrorKind::ServiceNotReady, "the topic was closed during the search");
        match self.entries.await.map_err(closed)?? {
            Some(entries) => Ok(entries.find_published(self.at_ms, ledgers).await?),
            None => Ok(TimeBoundary::default()),
        }
    }
}

impl From<CompactedError> for BrokerError {
    fn from(error: CompactedError) -> Self {
        let message = format!("cannot read the compacted ledger: {}", ErrorChain(&error));
        BrokerError::new(BrokerErrorKind::Persistence, message)
    }
}
