//! Finds messages by their Kafka timestamps, with the topic's [`TimeIndex`].
//!
//! The topic indexes its publishes. The rest is read by the first search that passes it, which adds it to the index: the
//! batches that the topic would have had to decompress, what earlier releases have written, and what a crash has left out.

use std::cmp::Reverse;
use std::ops::Range;
use std::sync::Arc;

use broker::api::time_index::{Stretch, TimeIndex, TimeKind, TimeRange};
use broker::api::{FetchError, Fetched, FetchedEntry, LogHandle, Pool, TopicName, read_for_index, search_from};
use kafka_records::{Codec, ReadOptions, visit_timestamps};

use super::partition::Partition;
use super::reading::{limit_work, offsets_of};
use super::{in_background, read_options};
use crate::Cx;

/// The sizes of reads double from the first to the last of these.
const FIRST_READ_BYTES: usize = 64 << 10;
const MAX_READ_BYTES: usize = 2 << 20;
const MAX_READ_ENTRIES: usize = 4096;

/// A message that a search has found.
#[derive(Clone, Copy)]
pub(super) struct Found {
    pub(super) offset: u64,
    pub(super) timestamp_ms: i64,
}

/// What a search looks for.
#[derive(Clone, Copy)]
pub(super) enum Wanted {
    /// The first message whose timestamp is at least this.
    FirstFrom(i64),
    /// The first of the messages with the highest timestamp.
    Latest,
}

struct TimeSearch {
    topic: TopicName,
    log: LogHandle,
    indexing: Arc<Pool>,
    options: ReadOptions,
}

/// What has been read of some offsets.
#[derive(Default)]
struct Scanned {
    /// The first message with at least the wanted timestamp. Nothing is read after the read that has it.
    first: Option<Found>,
    latest: Option<Found>,
}

/// Searches among `offsets`. If the caller stops waiting, the search goes on, so that its next attempt finds an index.
pub(super) async fn search(
    cx: &Cx,
    partition: &Partition,
    offsets: Range<u64>,
    wanted: Wanted,
) -> Result<Option<Found>, FetchError> {
    let turn = Arc::clone(&partition.searching_times).lock_owned().await;
    let log = cx.broker().internal_session().inspect_log(&partition.name).await.map_err(|_| FetchError::Moved)?;
    let (topic, indexing) = (partition.name.clone(), Arc::clone(&cx.shared.areas.records.indexing));
    let mut search = TimeSearch { topic, log, indexing, options: read_options(&cx.shared, true) };
    let searching = runtime::spawn_with_result("Kafka search by time", async move {
        let (_turn, index) = (turn, search.log.time_index(TimeKind::Kafka).await?);
        match wanted {
            Wanted::FirstFrom(time_ms) => search.first_from(&index, offsets, time_ms).await,
            Wanted::Latest => search.latest(&index, offsets).await,
        }
    });
    searching.await.map_err(|_| FetchError::Moved)?
}

impl TimeSearch {
    async fn first_from(
        &mut self,
        index: &TimeIndex,
        offsets: Range<u64>,
        time_ms: i64,
    ) -> Result<Option<Found>, FetchError> {
        for (offsets, known) in index.divide(offsets) {
            if let Some(found) = self.scan(offsets, known, Some(time_ms)).await?.first {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    async fn latest(&mut self, index: &TimeIndex, offsets: Range<u64>) -> Result<Option<Found>, FetchError> {
        let (mut parts, mut latest) = (index.divide(offsets), None::<Found>);
        let bound_ms = |known: Option<&Stretch>| known.map_or(i64::MAX, |stretch| stretch.times.max_ms);
        parts.sort_by_key(|(_, known)| Reverse(bound_ms(*known)));
        for (offsets, known) in parts {
            if latest.is_some_and(|latest| latest.timestamp_ms > bound_ms(known)) {
                break;
            }
            let mut found = None;
            if known.is_some() {
                found = self.scan(offsets.clone(), known, Some(bound_ms(known))).await?.first;
            }
            // The latest record of a stretch may be deleted, or not committed yet.
            if found.is_none() {
                found = self.scan(offsets, known, None).await?.latest;
            }
            latest = later(latest, found);
        }
        Ok(latest)
    }

    /// Reads the offsets of one stretch until it meets `time_ms`. If there is no stretch, it indexes what it reads.
    async fn scan(
        &mut self,
        mut offsets: Range<u64>,
        known: Option<&Stretch>,
        time_ms: Option<i64>,
    ) -> Result<Scanned, FetchError> {
        let (mut scanned, mut max_bytes, options) = (Scanned::default(), FIRST_READ_BYTES, self.options);
        if let Some((stretch, time_ms)) = known.zip(time_ms) {
            if stretch.times.max_ms < time_ms {
                return Ok(scanned);
            }
            offsets.start = self.skip_earlier(offsets.clone(), stretch, time_ms).await?;
        }
        while !offsets.is_empty() && scanned.first.is_none() {
            let permit = if known.is_none() { Some(self.indexing.acquire(self.topic.tenant(), 1).await) } else { None };
            let reading = self.read(offsets.start, max_bytes);
            let (mut entries, mut end) = match &permit {
                Some(permit) => read_for_index(permit, reading).await?,
                None => reading.await,
            }?;
            limit_work(&mut entries, &mut end, &ReadOptions { codec: Some(Codec::None), ..options });
            let read = offsets.start..end.clamp(offsets.start + 1, offsets.end);
            (offsets.start, max_bytes) = (read.end, MAX_READ_BYTES.min(2 * max_bytes));
            let bytes = entries.iter().map(|entry| entry.payload.len() as u64).sum();
            let examined = in_background(move || examine(&entries, read, time_ms, options.limit_bytes));
            let (Scanned { first, latest }, index) = examined.await.ok_or(FetchError::Moved)?;
            scanned = Scanned { first, latest: later(scanned.latest, latest) };
            if known.is_none() {
                self.log.add_to_time_index(TimeKind::Kafka, index, bytes);
            }
        }
        Ok(scanned)
    }

    /// Returns an offset before which the stretch has only earlier timestamps than `time_ms`.
    async fn skip_earlier(&mut self, offsets: Range<u64>, stretch: &Stretch, time_ms: i64) -> Result<u64, FetchError> {
        let limit_bytes = self.options.limit_bytes;
        let times_of = move |entry: FetchedEntry| async move {
            let times = in_background(move || {
                let mut times = None::<[i64; 2]>;
                visit_timestamps(&entry.payload, offsets_of(&entry), limit_bytes, |_, own_ms| {
                    let [first_ms, largest_ms] = times.unwrap_or([own_ms; 2]);
                    times = Some([first_ms, largest_ms.max(own_ms)]);
                });
                times
            });
            times.await.flatten()
        };
        self.log.skip_earlier(offsets, stretch, time_ms, times_of).await
    }

    /// Returns the entries from `offset` on, and the offset after them.
    async fn read(&mut self, offset: u64, max_bytes: usize) -> Result<(Vec<FetchedEntry>, u64), FetchError> {
        let fetched = match self.log.scan(offset, MAX_READ_ENTRIES, max_bytes).await {
            // A dispatch rate is exceeded.
            Ok(fetched) if fetched.next_offset <= offset => search_from(&mut self.log, offset).await,
            fetched => fetched,
        };
        match fetched {
            // These messages have been trimmed meanwhile.
            Err(FetchError::OutOfRange(offsets)) if offsets.start > offset => Ok((Vec::new(), offsets.start)),
            fetched => fetched.map(|Fetched { entries, next_offset, .. }| (entries, next_offset)),
        }
    }
}

/// Goes through the records at `offsets`, all of which are in `entries`. Also returns their index.
fn examine(
    entries: &[FetchedEntry],
    offsets: Range<u64>,
    time_ms: Option<i64>,
    limit_bytes: usize,
) -> (Scanned, TimeIndex) {
    let (mut scanned, mut index, mut start) = (Scanned::default(), TimeIndex::default(), offsets.start);
    for entry in entries {
        let (mut times, end) = (TimeRange::EMPTY, entry.next_offset().clamp(start, offsets.end));
        visit_timestamps(&entry.payload, offsets_of(entry), limit_bytes, |offset, timestamp_ms| {
            if offsets.contains(&offset) {
                let found = Some(Found { offset, timestamp_ms });
                scanned.first = scanned.first.or(found.filter(|_| time_ms.is_some_and(|ms| timestamp_ms >= ms)));
                (scanned.latest, times) = (later(scanned.latest, found), times.with(TimeRange::at(timestamp_ms)));
            }
        });
        let stretch = Stretch::unordered(std::mem::replace(&mut start, end)..end, times);
        // A bisection reads the log, which may have records that compaction has removed from this entry.
        index.insert(if entry.is_compacted { Stretch { disorder_ms: u64::MAX, ..stretch } } else { stretch });
    }
    index.insert(Stretch::unordered(start..offsets.end, TimeRange::EMPTY));
    (scanned, index)
}

fn later(one: Option<Found>, other: Option<Found>) -> Option<Found> {
    one.into_iter().chain(other).max_by_key(|found| (found.timestamp_ms, Reverse(found.offset)))
}
