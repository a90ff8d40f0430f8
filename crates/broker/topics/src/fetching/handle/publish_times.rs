//! Finds the part of a log that holds all messages with a publish time in some range, in whatever order the times are.
//!
//! The topic's index of publish times tells which stretches can have such messages, and the first and the last of those are
//! bisected. What the index lacks is read first, and added to it.
//!
//! **Invariant:** an entry is left out only if the index proves that it does not match. What cannot be read stays in.

use std::ops::{Range, RangeInclusive};
use std::time::Duration;

use managed_ledger::{LogSnapshot, Position, ReadLimit};
use tenant_budget::{Grant, Pool};
use tokio::time::Instant;

use super::{LogHandle, MAX_UNDECIDED, storage_error};
use crate::fetching::FetchError;
use crate::time_index::{Stretch, TimeIndex, TimeKind, TimeRange};

/// One search extends the index for this long. That is well below the operation timeouts of clients.
const INDEXING_TIME: Duration = Duration::from_secs(3);

const MAX_READ_ENTRIES: u64 = 4096;
const MAX_READ_BYTES: usize = 2 << 20;

/// If a bisection leaves at most this many entries, their times are checked one by one.
const MAX_CHECKED_ENTRIES: u64 = 64;

/// Where the messages of a range of publish times are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Published {
    /// No entry outside these has such a message. Some within may have others.
    Within(RangeInclusive<Position>),
    Nowhere,
    /// The index has grown, but is not complete yet. The next search continues it.
    Indexing,
}

/// Some offsets, and the stretch that covers them if there is one.
type Part<'a> = (Range<u64>, Option<&'a Stretch>);

/// Which end of the matching entries a bisection looks for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Bound {
    Start,
    End,
}

/// Runs a read for an index of times. It fails if it hangs while a smaller tenant waits for its permit.
pub async fn read_for_index<T>(permit: &Grant, read: impl Future<Output = T>) -> Result<T, FetchError> {
    const HUNG_AFTER: Duration = Duration::from_secs(10);
    let hung = || FetchError::Storage("a read has hung while another tenant waited to search by time".to_owned());
    permit.share().unless_hung(HUNG_AFTER, read).await.ok_or_else(hung)
}

impl LogHandle {
    /// Searches the entries that are confirmed now. The times are Unix milliseconds, and none is below 0.
    ///
    /// Each read for the index takes one of `permits` for `tenant`, who owns the topic.
    pub async fn find_published(
        &self,
        times_ms: RangeInclusive<i64>,
        permits: &Pool,
        tenant: &str,
    ) -> Result<Published, FetchError> {
        let log = self.view().await?.log;
        let first = self.first_index(&log).await?;
        let offsets = first.index..log.next_index;
        let gaps_of = |index: &TimeIndex| {
            let gaps = index.divide(offsets.clone()).into_iter().filter(|(_, known)| known.is_none());
            Vec::from_iter(gaps.map(|(gap, _)| gap))
        };
        let size_of_gaps = |index: &TimeIndex| gaps_of(index).iter().map(|gap| gap.end - gap.start).sum::<u64>();
        let (before, deadline) = (self.time_index(TimeKind::Publish).await?, Instant::now() + INDEXING_TIME);
        for gap in gaps_of(&before) {
            if Instant::now() < deadline
                && let Err(error) = self.index_gap(&log, gap, deadline, permits, tenant).await
            {
                tracing::debug!(%error, "cannot index the publish times of some entries; every search includes them");
            }
        }
        let index = self.time_index(TimeKind::Publish).await?;
        if Instant::now() >= deadline && (1..size_of_gaps(&before)).contains(&size_of_gaps(&index)) {
            return Ok(Published::Indexing);
        }
        let mut parts = index.divide(offsets.clone());
        if first.unindexed.is_some() {
            // These entries come before the first offset.
            parts.insert(0, (offsets.start..offsets.start, None));
        }
        let may_match = |times: TimeRange| times.max_ms >= *times_ms.start() && times.min_ms <= *times_ms.end();
        parts.retain(|(_, known)| known.is_none_or(|stretch| may_match(stretch.times)));
        let (mut parts, mut head, mut tail) = (parts.into_iter(), 0..0, 0..0);
        while head.is_empty() {
            let Some(part) = parts.next() else { return Ok(Published::Nowhere) };
            head = self.matching(&log, &part, &times_ms).await;
        }
        while tail.is_empty()
            && let Some(part) = parts.next_back()
        {
            tail = self.matching(&log, &part, &times_ms).await;
        }
        let end = if tail.is_empty() { head.end } else { head.end.max(tail.end) };
        Ok(Published::Within(log.position(head.start)..=log.position(end - 1)))
    }

    /// Reads the entries at these offsets until the deadline, and adds their times to the topic's index.
    async fn index_gap(
        &self,
        log: &LogSnapshot,
        mut gap: Range<u64>,
        deadline: Instant,
        permits: &Pool,
        tenant: &str,
    ) -> Result<(), FetchError> {
        let mut position = self.find_offset(log, gap.start).await?;
        loop {
            let permit = permits.acquire(tenant, 1).await;
            // An entry has at least one offset.
            let max_entries = (gap.end - gap.start).min(MAX_READ_ENTRIES) as usize;
            let read = log.read(&self.storage, position, ReadLimit { max_entries, max_bytes: MAX_READ_BYTES });
            let entries = read_for_index(&permit, read).await?.map_err(storage_error)?;
            let (mut found, mut bytes) = (TimeIndex::default(), 0);
            for entry in &entries {
                // One read has entries of one ledger, which has offsets for all of them or for none.
                let offsets = entry.indexes().ok_or(FetchError::Unindexed(entry.position))?;
                let times = if offsets.start < gap.end { TimeRange::published(&entry.facts) } else { TimeRange::EMPTY };
                let end = offsets.end.clamp(gap.start, gap.end);
                found.insert(Stretch::unordered(std::mem::replace(&mut gap.start, end)..end, times));
                (position, bytes) = (entry.position.next_entry(), bytes + entry.data.len() as u64);
            }
            if entries.is_empty() {
                found.insert(Stretch::unordered(gap.clone(), TimeRange::EMPTY));
            }
            self.add_to_time_index(TimeKind::Publish, found, bytes);
            if entries.is_empty() || gap.is_empty() || Instant::now() >= deadline {
                return Ok(());
            }
        }
    }

    /// Returns the numbers of the entries of a part that may match.
    async fn matching(&self, log: &LogSnapshot, part: &Part<'_>, times_ms: &RangeInclusive<i64>) -> Range<u64> {
        let from_ms = part.1.map_or(i64::MIN, |stretch| stretch.safely_before(*times_ms.start()));
        let to_ms = part.1.map_or(i64::MAX, |stretch| stretch.safely_after(*times_ms.end()));
        let start = self.bound(log, 0..log.entry_count(), (&part.0, Bound::Start, from_ms)).await;
        // Most queries want the newest messages.
        if part.0.end == log.next_index && part.1.is_none_or(|stretch| stretch.times.max_ms <= to_ms) {
            return start..log.entry_count();
        }
        let mut numbers = start..self.bound(log, start..log.entry_count(), (&part.0, Bound::End, to_ms)).await;
        // A record of another time shares its stretch with a few neighbours. If they stayed, so would all that follows.
        if part.1.is_some_and(|stretch| stretch.disorder_ms > 0) && numbers.end - numbers.start <= MAX_CHECKED_ENTRIES {
            while !numbers.is_empty()
                && let Ok(entry) = log.entry(&self.storage, numbers.start).await
                && !times_ms.contains(&TimeRange::published(&entry.facts).max_ms)
            {
                numbers.start += 1;
            }
        }
        numbers
    }

    /// Bisects the entries with these numbers for where those within `offsets` pass `time_ms`.
    async fn bound(
        &self,
        log: &LogSnapshot,
        mut numbers: Range<u64>,
        (offsets, bound, time_ms): (&Range<u64>, Bound, i64),
    ) -> u64 {
        while !numbers.is_empty() {
            let middle = numbers.start + (numbers.end - numbers.start) / 2;
            // If no entry tells, the range grows.
            let mut last_before = (bound == Bound::End).then_some(middle);
            for number in middle..numbers.end.min(middle + MAX_UNDECIDED) {
                let Ok(entry) = log.entry(&self.storage, number).await else { break };
                let Some(own) = entry.indexes() else { break };
                let own_ms = TimeRange::published(&entry.facts).min_ms;
                let is_before = match bound {
                    _ if own.end <= offsets.start => true,
                    _ if own.start >= offsets.end => false,
                    _ if entry.facts.is_marker => continue,
                    Bound::Start => own_ms < time_ms,
                    Bound::End => own_ms <= time_ms,
                };
                last_before = is_before.then_some(number);
                break;
            }
            match last_before {
                Some(number) => numbers.start = number + 1,
                None => numbers.end = middle,
            }
        }
        numbers.start
    }
}
