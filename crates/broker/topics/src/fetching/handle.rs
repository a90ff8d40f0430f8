//! The handle with which one reader fetches from one topic.

mod observed;
mod publish_times;
mod timestamps;

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{self, Poll};

use bookkeeper_proto::EntryId;
use broker_types::{BrokerError, BrokerErrorKind};
use ledger::ErrorChain;
use managed_ledger::leader_epoch::OffsetHistory;
use managed_ledger::{Context, Entry, FirstIndex, LogSnapshot, Position, ReadLimit};
use pulsar_proto::TopicName;
use tokio::sync::oneshot;

pub use self::publish_times::{Published, read_for_index};
use super::{
    Fetch, FetchError, Fetched, FetchedEntry, IsolationLevel, LogCommand, LogOffsets, LogRead, LogRequest, LogView,
    Place, ReadOutcome, SharedLog, Traffic,
};
use crate::background_tasks::compacted::{self, CompactedError, CompactedLedger};
use crate::idempotence::ProducerState;
use crate::mailbox::{Command, Mailbox};
use crate::symptoms::Symptoms;
use crate::time_index::{TimeIndex, TimeKind};

/// An offset at most this far after a known place is reached by reading on, which is cheaper than a search.
const NEAR_MESSAGES: u64 = 256;

/// The most bytes of one read from a compacted ledger.
const MAX_COMPACTED_BYTES: usize = 1 << 20;

/// A bisection passes at most this many entries that tell it nothing.
const MAX_UNDECIDED: u64 = 16;

/// A topic's answer to [`crate::TopicRequest::OpenLog`]. The topic stays loaded until this is dropped.
pub struct OpenedLog {
    pub(crate) mailbox: Arc<Mailbox>,
    /// The topic's key in its shard.
    pub(crate) topic: u64,
    pub(crate) name: TopicName,
    pub(crate) symptoms: Arc<Symptoms>,
    /// The reader's id in the topic and in its managed ledger.
    pub(crate) reader: u64,
    pub(crate) shared: Arc<SharedLog>,
    /// The end of the log when it was opened.
    pub(crate) end: Place,
    pub(crate) history: OffsetHistory,
}

/// Reads a topic by offset. The topic stays loaded while a handle exists. All futures are cancel-safe.
pub struct LogHandle {
    log: OpenedLog,
    storage: Context,
    /// Where the last read of the log began and ended.
    last_read: [Place; 2],
    /// Set while the reader is in a compacted ledger. It stays in that one even if a newer one appears, which might
    /// lack the tombstones of keys that it has read.
    compacted: Option<CompactedPlace>,
    /// The log as [`LogHandle::scan`] has seen it, where that continues, and the entry there if a search has read it.
    scanning: Option<Box<(LogSnapshot, Place, Option<FetchedEntry>)>>,
    is_counted: bool,
    hides_expired: bool,
    /// The next success may end a [symptom](crate::symptoms).
    has_struggled: bool,
    /// Returns false once the reader has lost its permission.
    is_allowed: Option<Box<dyn Fn() -> bool + Send + Sync>>,
}

/// The last read of a compacted ledger.
struct CompactedPlace {
    ledger: Arc<CompactedLedger>,
    /// The offset that was asked for.
    offset: u64,
    /// The id of the first entry that was read.
    first: EntryId,
    /// The offset after each entry that was read.
    ends: Vec<u64>,
}

impl OpenedLog {
    /// Creates the handle, which searches and reads `storage` by itself.
    pub fn into_handle(self, storage: Context) -> LogHandle {
        LogHandle {
            last_read: [self.end; 2],
            log: self,
            storage,
            compacted: None,
            scanning: None,
            is_counted: true,
            hides_expired: false,
            has_struggled: false,
            is_allowed: None,
        }
    }

    fn post(&self, request: LogRequest) {
        self.mailbox.post(Command::Log { topic: self.topic, reader: self.reader, command: LogCommand(request) });
    }

    async fn ask<T>(&self, request: impl FnOnce(oneshot::Sender<T>) -> LogRequest) -> Result<T, FetchError> {
        let (reply, answer) = oneshot::channel();
        self.post(request(reply));
        answer.await.map_err(|_| FetchError::Moved)
    }
}

impl Drop for OpenedLog {
    fn drop(&mut self) {
        self.shared.forget(self.reader);
        self.post(LogRequest::Close);
    }
}

impl LogHandle {
    /// Makes every request fail with [`FetchError::Moved`] once `is_allowed` returns false.
    #[must_use]
    pub fn while_allowed(mut self, is_allowed: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        self.is_allowed = Some(Box::new(is_allowed));
        self
    }

    /// Keeps the reads out of the topic's statistics and dispatch rates, because no client gets them.
    #[must_use]
    pub fn uncounted(mut self) -> Self {
        self.is_counted = false;
        self
    }

    /// Starts the log after the records that Kafka's retention has passed, even while a subscription keeps them.
    #[must_use]
    pub fn without_expired(mut self) -> Self {
        self.hides_expired = true;
        self
    }

    /// The mailbox of the topic's shard.
    pub fn mailbox(&self) -> &Mailbox {
        &self.log.mailbox
    }

    pub fn history(&self) -> &OffsetHistory {
        &self.log.history
    }

    /// Returns the current offsets without asking the topic.
    pub fn offsets(&self) -> Result<LogOffsets, FetchError> {
        if self.is_allowed.as_ref().is_some_and(|is_allowed| !is_allowed()) {
            return Err(FetchError::Moved);
        }
        if self.hides_expired { self.log.shared.unexpired_offsets() } else { self.log.shared.offsets() }
    }

    /// Whether the topic has encountered a transaction since it was opened, so that some offsets may be markers.
    pub fn has_markers(&self) -> bool {
        self.log.shared.status().is_ok_and(|status| status.has_markers)
    }

    /// Whether a reader may be at `offset`. One that has read messages that are lost waits for the next one.
    #[inline]
    pub fn is_in_range(&self, offset: u64, offsets: LogOffsets) -> bool {
        offsets.start <= offset
            && (offset <= offsets.end || self.log.shared.status().is_ok_and(|now| offset <= now.next))
    }

    /// Ready when a fetch at `offset` has something to return or the topic is closed. A handle stores one waker, that
    /// of the last call.
    pub fn poll_beyond(&self, offset: u64, isolation: IsolationLevel, cx: &mut task::Context<'_>) -> Poll<()> {
        self.log.shared.poll_beyond(self.log.reader, offset, isolation, cx.waker())
    }

    /// Waits for [`Self::poll_beyond`].
    pub async fn wait_beyond(&self, offset: u64, isolation: IsolationLevel) {
        poll_fn(|cx| self.poll_beyond(offset, isolation, cx)).await;
    }

    /// Reads from the entry that holds `fetch.offset`, or from the next one after a gap. It does not wait for new
    /// entries, and may return less than `fetch.max_bytes` although there is more. While a dispatch rate limit of
    /// the topic is exceeded, it returns nothing and [`Self::poll_beyond`] is pending.
    ///
    /// A compacted topic is read from its compacted ledger if the fetch is at the log start or the log no longer has
    /// the offset. Other readers stay in the log, where they also see tombstones. The head of a
    /// cleaned topic has the tombstones, and replaces the log for all readers.
    pub async fn fetch(&mut self, fetch: Fetch) -> Result<Fetched, FetchError> {
        let result = self.fetch_entries(fetch).await;
        if self.has_struggled || result.is_err() {
            self.report(fetch.offset, result.as_ref().err());
        }
        result
    }

    async fn fetch_entries(&mut self, fetch: Fetch) -> Result<Fetched, FetchError> {
        if self.log.shared.claim_refresh() {
            // The end of the log stays readable even if its start is not, as when tiered storage is down.
            let _ = Box::pin(self.earliest_observed(fetch.offset)).await;
        }
        loop {
            let offsets = self.offsets()?;
            if !self.is_in_range(fetch.offset, offsets) {
                return Err(FetchError::OutOfRange(offsets));
            }
            let (limit, status) = (offsets.limit(fetch.isolation), self.log.shared.status()?);
            if fetch.offset >= limit || status.is_throttled {
                return Ok(Fetched { entries: Vec::new(), next_offset: fetch.offset, offsets });
            }
            self.compacted.take_if(|place| status.head.is_some_and(|(ledger, _)| ledger != place.ledger.ledger));
            let known = self.known_place(fetch.offset);
            let prefers_compacted = match status.head {
                Some((_, end)) => known.is_none_or(|place| place.position <= end),
                None => fetch.offset == offsets.start && !status.prefers_log,
            };
            let place = match known {
                Some(place) if !(prefers_compacted && status.is_compacted) => place,
                // The future is boxed, so that it does not enlarge that of every fetch.
                Some(_) | None => match Box::pin(self.locate_observed(fetch, prefers_compacted)).await? {
                    Located::Log(place) => place,
                    Located::Compacted(entries) => {
                        if self.is_counted {
                            self.log.post(LogRequest::Count(Traffic::of(&entries, limit)));
                        }
                        let next_offset = entries.last().map_or(fetch.offset, FetchedEntry::next_offset);
                        return Ok(Fetched { entries, next_offset, offsets: self.offsets()? });
                    }
                },
            };
            let read =
                |reply| LogRequest::Read(LogRead { fetch, from: place.position, is_counted: self.is_counted, reply });
            let outcome = self.log.ask(read).await?;
            // After a failure the next fetch searches, so that it can begin behind an unreadable entry.
            self.last_read = [Place { offset: u64::MAX, ..place }; 2];
            match outcome? {
                ReadOutcome::Entries { entries, next } => {
                    let first = |first: &FetchedEntry| Place { offset: first.first_offset, position: first.position };
                    self.last_read = [entries.first().map_or(next, first), next];
                    return Ok(Fetched { entries, next_offset: next.offset, offsets: self.offsets()? });
                }
                ReadOutcome::Trimmed => {}
            }
        }
    }

    /// Like [`Self::fetch`] of uncommitted entries, but on the caller's thread. A fetch makes the shard read thousands of
    /// entries ahead into the cache, which delays its publishes.
    pub async fn scan(&mut self, offset: u64, max_entries: usize, max_bytes: usize) -> Result<Fetched, FetchError> {
        match self.read_storage(offset, ReadLimit { max_entries, max_bytes }).await {
            Some(fetched) => Ok(fetched),
            // A fetch knows what to do about compaction, trimming and errors.
            None => self.fetch(Fetch { offset, max_bytes, isolation: IsolationLevel::ReadUncommitted }).await,
        }
    }

    async fn read_storage(&mut self, offset: u64, limit: ReadLimit) -> Option<Fetched> {
        let offsets = self.offsets().ok().filter(|offsets| offsets.start <= offset)?;
        let (log, place, known) = match self.scanning.take().filter(|scan| scan.1.offset == offset) {
            Some(scan) => *scan,
            None => {
                let log = self.view().await.ok().filter(|view| view.compacted.is_none())?.log;
                let place = self.search_log(&log, offset).await.ok()?;
                (log, place, None)
            }
        };
        let entries = match known {
            Some(entry) => vec![entry],
            None => {
                let read = log.read(&self.storage, place.position, limit).await.ok()?;
                let with_offsets = |entry: Entry| entry.indexes().map(|all| FetchedEntry::new(entry, all.start));
                read.into_iter().map(with_offsets).collect::<Option<_>>()?
            }
        };
        let next =
            entries.last().map(|last| Place { offset: last.next_offset(), position: last.position.next_entry() })?;
        self.scanning = Some(Box::new((log, next, None)));
        Some(Fetched { entries, next_offset: next.offset, offsets })
    }

    /// Returns the exact log start, or the first offset after the corrupt entries with which the log begins.
    ///
    /// # Errors
    /// [`FetchError::Unindexed`] if the log begins with entries that have no offsets, unless a log start is stored.
    pub async fn earliest(&mut self) -> Result<u64, FetchError> {
        let view = self.view().await?;
        if view.compacted.is_some() {
            return Ok(self.offsets()?.start);
        }
        let first = self.first_index(&view.log).await?;
        if let (Some(position), None) = (first.unindexed, self.log.shared.status()?.stored_start) {
            return Err(FetchError::Unindexed(position));
        }
        let LogOffsets { start, end, .. } = self.offsets()?;
        Ok(if first.follows_corruption { first.index.clamp(start, end) } else { start })
    }

    /// Returns the first offset of the first entry that the broker stored at or after `unix_ms`, or the log start if
    /// that is later. Returns `None` if there is no such entry.
    pub async fn offset_at_time(&mut self, unix_ms: u64) -> Result<Option<u64>, FetchError> {
        let view = self.view().await?;
        self.first_index(&view.log).await?;
        let mut found = view.log.find_time(&self.storage, unix_ms).await.map_err(storage_error)?;
        // The compacted ledger may have an earlier match that was trimmed from the log.
        if let Some(ledger) = view.compacted {
            let stored_ms = |entry: &Entry| entry.broker_metadata().and_then(|metadata| metadata.broker_timestamp);
            let id = self.search(&ledger, |entry| stored_ms(entry).is_none_or(|stored| stored < unix_ms)).await?;
            let entry = self.first_intact(&ledger, id).await?.map(|(_, entry)| entry);
            found = found.into_iter().chain(entry.and_then(|entry| entry.indexes()).map(|all| all.start)).min();
        }
        let offsets = self.offsets()?;
        Ok(found.map(|found| found.max(offsets.start)).filter(|found| *found < offsets.end))
    }

    /// Moves the log start forward to `offset`, and returns the log start once that is durable. The ledgers before it
    /// are trimmed whatever the retention policy, as soon as no subscription needs them.
    ///
    /// # Errors
    /// [`FetchError::OutOfRange`] if `offset` is beyond the end.
    pub async fn delete_before(&mut self, offset: u64) -> Result<u64, FetchError> {
        let offsets = self.offsets()?;
        if offset > offsets.end {
            return Err(FetchError::OutOfRange(offsets));
        }
        let log = self.view().await?.log;
        self.first_index(&log).await?;
        let ledger = self.find_offset(&log, offset).await?.ledger;
        self.log.ask(|reply| LogRequest::DeleteBefore { offset, ledger, reply }).await?.map_err(refusal)?;
        // The topic publishes its offsets before it answers this.
        self.view().await?;
        Ok(self.offsets()?.start)
    }

    pub async fn time_index(&self, kind: TimeKind) -> Result<TimeIndex, FetchError> {
        self.log.ask(|reply| LogRequest::TimeIndex(kind, reply)).await
    }

    /// Adds the index of entries that this handle has read, and that have this many bytes.
    pub fn add_to_time_index(&self, kind: TimeKind, found: TimeIndex, bytes: u64) {
        self.log.post(LogRequest::AddToTimeIndex(kind, found, bytes));
    }

    pub async fn replication(&self) -> Result<super::LogReplication, FetchError> {
        self.log.ask(LogRequest::Replication).await
    }

    /// Lists the idempotent producers that the topic remembers.
    pub async fn producers(&self) -> Result<Vec<ProducerState>, FetchError> {
        self.offsets()?;
        self.log.ask(LogRequest::Producers).await?.map_err(refusal)
    }

    /// Returns a place in the log from which `offset` is reached without a search.
    fn known_place(&self, offset: u64) -> Option<Place> {
        let [first, next] = self.last_read;
        match offset.checked_sub(next.offset) {
            _ if self.compacted.is_some() => None,
            Some(distance) => (distance <= NEAR_MESSAGES).then_some(next),
            None => (first.offset <= offset).then_some(first),
        }
    }

    /// Reads the entries from the compacted ledger if they should come from there, and else searches the log.
    async fn locate(&mut self, fetch: Fetch, prefers_compacted: bool) -> Result<Located, FetchError> {
        let offset = fetch.offset;
        if let Some(place) = &self.compacted
            && let Some(id) = place.entry_of(offset)
            && let Some(entries) = self.fetch_compacted(place.ledger.clone(), id, fetch).await?
        {
            return Ok(Located::Compacted(entries));
        }
        let finished = self.compacted.take().filter(|place| place.entry_of(offset).is_some());
        let view = self.view().await?;
        let first = self.first_index(&view.log).await?;
        // The topic has published its status with the view, and may have got log configs or a head just before.
        let status = self.log.shared.status()?;
        let prefers_compacted = status.head.is_some() || prefers_compacted && !status.prefers_log;
        let Some(ledger) = view.compacted else {
            if offset < first.trimmed_before() {
                return Err(FetchError::OutOfRange(LogOffsets { start: first.index, ..self.offsets()? }));
            }
            return self.search_log(&view.log, offset).await.map(Located::Log);
        };
        let is_in_log = first.index <= offset;
        let has_finished =
            !status.log_replaces_compacted() && finished.as_ref().is_some_and(|place| place.ledger == ledger);
        if !has_finished && (!is_in_log || prefers_compacted) {
            let id = self.search(&ledger, |entry| entry.indexes().is_none_or(|indexes| indexes.end <= offset)).await?;
            let holds_offset = |entry: &Entry| entry.indexes().is_some_and(|indexes| indexes.start <= offset);
            let (id, before) = match self.first_intact(&ledger, id).await? {
                Some((exact, entry)) if holds_offset(&entry) => (exact, None),
                Some(_) | None => (id, self.first_intact(&ledger, id.previous().max(EntryId(0))).await?),
            };
            // Entries without an index come first. They may hold the offset, unless they have been deleted.
            match before.map(|(_, entry)| entry).filter(|entry| entry.indexes().is_none()) {
                Some(_) if is_in_log && first.unindexed.is_none() => {
                    return self.search_log(&view.log, offset).await.map(Located::Log);
                }
                Some(entry) if self.log.shared.status()?.stored_start.is_none() => {
                    return Err(FetchError::Unindexed(entry.position));
                }
                Some(_) | None => {}
            }
            if let Some(entries) = self.fetch_compacted(ledger.clone(), id, fetch).await? {
                return Ok(Located::Compacted(entries));
            }
        } else if finished.is_none() {
            return self.search_log(&view.log, offset).await.map(Located::Log);
        }
        if status.log_replaces_compacted() {
            return self.search_log(&view.log, offset).await.map(Located::Log);
        }
        // The reader has finished a compacted ledger, and continues in the log after it.
        let end = finished.filter(|_| is_in_log).map_or(ledger.end, |place| place.ledger.end);
        let position = self.search_log(&view.log, offset).await?.position.max(end.next_entry());
        Ok(Located::Log(Place { offset, position }))
    }

    async fn search_log(&self, log: &LogSnapshot, offset: u64) -> Result<Place, FetchError> {
        let position = self.find_offset(log, offset).await?;
        // In a log without entries, the position must not be before the first ledger, where it would look trimmed.
        Ok(Place { offset, position: position.max(log.start.next_entry()) })
    }

    async fn find_offset(&self, log: &LogSnapshot, offset: u64) -> Result<Position, FetchError> {
        let first_index = self.log.shared.first_index(log.start).map_or(0, |first| first.index);
        log.find_index(&self.storage, offset, first_index).await.map_err(storage_error)
    }

    /// Reads a compacted ledger from entry `first`. Returns `None` at its end.
    async fn fetch_compacted(
        &mut self,
        ledger: Arc<CompactedLedger>,
        first: EntryId,
        fetch: Fetch,
    ) -> Result<Option<Vec<FetchedEntry>>, FetchError> {
        let mut read =
            self.read_compacted(&ledger, first, ledger.last_stored(), fetch.max_bytes.min(MAX_COMPACTED_BYTES)).await?;
        let status = self.log.shared.status()?;
        read.retain(|entry| !status.log_replaces_compacted() || entry.position <= status.first);
        let with_offsets = |entry: Entry| {
            let first_offset = entry.indexes().ok_or(FetchError::Unindexed(entry.position))?.start;
            let entry = FetchedEntry::new(entry, first_offset);
            let transaction = entry.transaction.filter(|_| entry.facts.is_marker);
            Ok(FetchedEntry { transaction, is_compacted: true, ..entry })
        };
        let entries = read.into_iter().map(with_offsets).collect::<Result<Vec<_>, FetchError>>()?;
        if entries.is_empty() {
            return Ok(None);
        }
        let ends = entries.iter().map(FetchedEntry::next_offset).collect();
        self.compacted = Some(CompactedPlace { ledger, offset: fetch.offset, first, ends });
        Ok(Some(entries))
    }

    async fn read_compacted(
        &self,
        ledger: &CompactedLedger,
        first: EntryId,
        last: EntryId,
        max_bytes: usize,
    ) -> Result<Vec<Entry>, FetchError> {
        let read = compacted::read(&self.storage.ledgers, ledger, first, last.min(ledger.last_stored()), max_bytes);
        read.await.map_err(|error| match &error {
            CompactedError::Ledger(source) if source.is_corruption() => {
                FetchError::Corrupt(ErrorChain(&error).to_string())
            }
            _ => storage_error(error),
        })
    }

    /// Returns the first entry of a compacted ledger from `first` on that is not corrupt, with its id.
    async fn first_intact(
        &self,
        ledger: &CompactedLedger,
        first: EntryId,
    ) -> Result<Option<(EntryId, Entry)>, FetchError> {
        for id in (first.0..=ledger.last_stored().0).map(EntryId) {
            match self.read_compacted(ledger, id, id, 0).await {
                Err(FetchError::Corrupt(_)) => {}
                read => return Ok(read?.pop().map(|entry| (id, entry))),
            }
        }
        Ok(None)
    }

    /// Returns the id of the first entry of a compacted ledger that is not `earlier`. A corrupt one counts like the next.
    async fn search(&self, ledger: &CompactedLedger, earlier: impl Fn(&Entry) -> bool) -> Result<EntryId, FetchError> {
        let (mut first, mut end) = (0, ledger.last_stored().0 + 1);
        while first < end {
            // Most searches are for the beginning.
            let middle = EntryId(if first == 0 { 0 } else { first + (end - first) / 2 });
            if self.first_intact(ledger, middle).await?.is_some_and(|(_, entry)| earlier(&entry)) {
                first = middle.0 + 1;
            } else {
                end = middle.0;
            }
        }
        Ok(EntryId(first))
    }

    async fn view(&self) -> Result<LogView, FetchError> {
        self.offsets()?;
        self.log.ask(LogRequest::View).await?
    }

    async fn first_index(&self, log: &LogSnapshot) -> Result<FirstIndex, FetchError> {
        if let Some(known) = self.log.shared.first_index(log.start) {
            return Ok(known);
        }
        let found = log.first_index(&self.storage).await.map_err(storage_error)?;
        self.log.shared.set_first_index(log.start, found);
        Ok(found)
    }
}

/// Where the entries for an offset are.
enum Located {
    Log(Place),
    Compacted(Vec<FetchedEntry>),
}

impl CompactedPlace {
    /// The id of the entry at which a read for `offset` begins, if the last read reveals it.
    fn entry_of(&self, offset: u64) -> Option<EntryId> {
        let is_covered = self.offset <= offset && self.ends.last().is_some_and(|end| offset <= *end);
        is_covered.then(|| EntryId(self.first.0 + self.ends.partition_point(|end| *end <= offset) as i64))
    }
}

fn storage_error(error: impl std::error::Error) -> FetchError {
    FetchError::Storage(ErrorChain(&error).to_string())
}

fn refusal(error: BrokerError) -> FetchError {
    if error.kind == BrokerErrorKind::ServiceNotReady { FetchError::Moved } else { FetchError::Storage(error.message) }
}
