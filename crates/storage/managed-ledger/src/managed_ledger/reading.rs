//! Reads confirmed entries from the cache, or from bookies or tiered storage with one read shared by all readers
//! that wait for it.

use bytes::Bytes;

use super::read_ahead::{MAX_READ_ENTRIES, ReadAhead, Returned};
use super::*;
use crate::cache::{CacheBudget, EntryCache, MAX_DEPTH};
use crate::effect::{Lost, ReadError};
use crate::entry::Entry;

/// Limits of one read. At least one entry is returned, however large it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadLimit {
    pub max_entries: usize,
    pub max_bytes: usize,
}

/// The answer to [`ManagedLedger::read`].
#[derive(Debug)]
pub enum Read {
    /// One or more entries in order. Continue at [`Position::next_entry`] of the last one.
    Ready(Vec<Entry>),
    /// An [`Effect::EntriesRead`] for the same reader will follow.
    Pending,
    /// Nothing is confirmed at or after this position: wait for [`Effect::NewEntries`].
    AtEnd,
}

/// Counts of the entries read, and their bytes, by source.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReadCounts {
    /// Number of entries read from the cache.
    pub cached: u64,
    pub cached_bytes: u64,
    /// Number of entries read from bookies.
    pub fetched: u64,
    pub fetched_bytes: u64,
    /// Number of entries evicted because the cache budget was exceeded.
    pub evicted: u64,
}

/// Serves reads.
///
/// Invariant: each reader that got [`Read::Pending`] waits in one of `reads` until it is answered or forgotten.
pub(super) struct Reader {
    budget: Arc<CacheBudget>,
    cache: EntryCache,
    counts: ReadCounts,
    /// The reads from bookies that are in flight.
    reads: OnDemand<Vec<PendingRead>>,
    read_ahead: Option<Box<ReadAhead>>,
    /// The position at which each reader last read, by reader id.
    readers: SmallMap<u64, Position>,
}

/// A read of the entries `first..=last` from bookies that is in flight, with the readers that wait for it.
struct PendingRead {
    ledger: LedgerId,
    first: EntryId,
    last: EntryId,
    cause: Cause,
    waiting: Vec<WaitingReader>,
}

impl PendingRead {
    fn covers(&self, position: Position) -> bool {
        self.ledger == position.ledger && (self.first..=self.last).contains(&position.entry)
    }
}

/// Why a read from bookies was started.
#[derive(Clone, Copy)]
enum Cause {
    /// A reader asked for entries that were not cached.
    Miss,
    /// A sequential reader is expected to ask for them.
    Ahead,
    /// A read ahead returned fewer entries than requested, and the following read is already under way.
    Gap,
}

/// A reader's request for entries from `from` up to at most `last`.
struct WaitingReader {
    reader: u64,
    from: Position,
    last: Position,
    limit: ReadLimit,
}

/// Entries read from bookies are cached up to this many times `read_bytes` for each reader: those read ahead, and some for
/// the readers that follow it through the same backlog.
const KEPT_READS: usize = MAX_DEPTH + 1;
/// More readers than this keep no more.
const MAX_KEEPING_READERS: usize = 16;

impl ManagedLedger {
    /// Reads confirmed entries from the first one at or after `from`.
    ///
    /// `reader` is any number by which the caller identifies the reader. Entries leave the cache when all readers have
    /// passed them, so call [`ManagedLedger::forget_reader`] when a reader is gone.
    pub fn read(&mut self, reader: u64, from: Position, limit: ReadLimit, out: &mut Effects) -> Read {
        self.read_through(reader, from, Position::LATEST, limit, out)
    }

    /// Works like [`ManagedLedger::read`], but treats `last` as the end of the log even if later entries are confirmed.
    pub fn read_through(
        &mut self,
        reader: u64,
        from: Position,
        last: Position,
        limit: ReadLimit,
        out: &mut Effects,
    ) -> Read {
        self.reader.read_through(&self.log, reader, from, last, limit, out)
    }

    /// Returns the counts since the previous call, and resets them.
    pub fn take_read_counts(&mut self) -> ReadCounts {
        ReadCounts {
            evicted: std::mem::take(&mut self.reader.cache.evicted),
            ..std::mem::take(&mut self.reader.counts)
        }
    }

    /// Returns the hash of the entry's key, which selects its consumer on a Key_Shared subscription.
    pub fn key_hash(&mut self, entry: &Entry) -> u32 {
        self.reader.cache.key_hash(entry)
    }

    /// Removes a reader. It may still receive the result of a read that was pending.
    pub fn forget_reader(&mut self, reader: u64) {
        self.reader.forget(reader);
    }

    /// Evicts the entries that have left the cache window, and returns whether any remain. See
    /// [`CacheBudget::expiry_epoch`].
    pub fn expire_cache(&mut self) -> bool {
        self.reader.expire();
        self.has_cached()
    }

    /// Whether the cache holds anything.
    #[must_use]
    pub fn has_cached(&self) -> bool {
        self.reader.cached_bytes() > 0
    }

    /// Acknowledges the data that a read at `from` reported as lost, if [`ManagedLedgerConfig::skips_lost_entries`] is
    /// set: the entry, or the rest of its ledger. Returns the first position after the skipped data, or `None` if
    /// nothing is skipped.
    pub fn skip_lost(
        &mut self,
        now: Now,
        cursor: CursorId,
        from: Position,
        error: &ReadError,
        out: &mut Effects,
    ) -> Option<Position> {
        let lost = error.lost().filter(|_| self.log.config.skips_lost_entries || error.is_given_up())?;
        let permit = self.trimmer.pass(&self.log, Reason::Lost { at: from })?;
        let last = match lost {
            Lost::Entry => from,
            Lost::Ledger => {
                let entries = self.log.ledger_list.get(from.ledger).map_or(0, |part| part.entries as i64);
                Position { entry: from.entry.max(EntryId(entries - 1)), ..from }
            }
        };
        let before = self.backlog_entries(cursor);
        let (cursors, mut cx) = self.cursors_mut();
        cursors.ack_run(now, cursor, from, last.entry, &mut cx, out);
        self.trimmer.count_discarded(permit, &[(Unit::Entries, before.saturating_sub(self.backlog_entries(cursor)))]);
        Some(last.next_entry())
    }
}

impl Reader {
    pub(super) fn new(budget: Arc<CacheBudget>) -> Reader {
        Reader {
            budget,
            cache: EntryCache::default(),
            counts: ReadCounts::default(),
            reads: OnDemand::default(),
            read_ahead: None,
            readers: SmallMap::default(),
        }
    }

    /// Takes an entry that has just been confirmed.
    #[inline]
    pub(super) fn confirmed(&mut self, position: Position, data: Bytes) {
        if self.readers.is_empty() {
            self.budget.charge_uncached(&data);
        } else {
            self.cache.push(position, data, &self.budget);
        }
    }

    pub(super) fn cached_bytes(&self) -> usize {
        self.cache.bytes()
    }

    pub(super) fn expire(&mut self) {
        self.cache.expire(&self.budget);
    }

    pub(super) fn drop_before(&mut self, position: Position) {
        self.cache.drop_before(position);
    }

    pub(super) fn shrink(&mut self) {
        self.reads.shrink();
        if self.readers.is_empty() {
            self.cache.drop_before(Position::LATEST);
        }
        self.cache.shrink();
    }

    fn forget(&mut self, reader: u64) {
        self.readers.remove(&reader);
        if self.readers.is_empty() {
            self.cache.drop_read();
            self.cache.release_read_share(&self.budget);
            self.read_ahead = None;
        }
        for read in self.reads.if_used().into_iter().flatten() {
            read.waiting.retain(|waiting| waiting.reader != reader);
        }
    }

    fn read_through(
        &mut self,
        log: &Log,
        reader: u64,
        from: Position,
        last: Position,
        limit: ReadLimit,
        out: &mut Effects,
    ) -> Read {
        let at = log.ledger_list.at_or_after(from);
        let last = last.min(log.ledger_list.last());
        if at > last {
            self.record_reader_position(log, reader, at);
            return Read::AtEnd;
        }
        let entries = self.cached(log, at, last, limit);
        if !entries.is_empty() {
            self.record_reader_position(log, reader, at);
            self.read_ahead_of(log, at, out);
            return Read::Ready(entries);
        }
        self.cache.is_reread |= self.readers.insert(reader, at).is_some_and(|was| was > at);
        self.read_from_bookies(log, WaitingReader { reader, from: at, last, limit }, out);
        Read::Pending
    }

    fn cached(&mut self, log: &Log, from: Position, last: Position, limit: ReadLimit) -> Vec<Entry> {
        let near = usize::try_from(last.entry.0 - from.entry.0).ok().filter(|_| last.ledger == from.ledger);
        let expected = near.map_or(0, |behind| limit.max_entries.min(behind + 1).min(self.cache.written_entries()));
        let (mut at, mut entries, mut bytes) = (from, Vec::with_capacity(expected), 0);
        while at <= last && entries.len() < limit.max_entries.max(1) {
            let Some(entry) = self.cache.get(at) else { break };
            bytes += entry.data.len();
            if bytes > limit.max_bytes && !entries.is_empty() {
                break;
            }
            self.counts.cached_bytes += entry.data.len() as u64;
            entries.push(entry);
            at = log.ledger_list.following(at);
        }
        self.counts.cached += entries.len() as u64;
        entries
    }

    /// Records that the reader now reads from `position`, and drops cached entries that all readers have passed. A
    /// reader may receive more than it can dispatch at once, so only its next request shows its progress.
    fn record_reader_position(&mut self, log: &Log, reader: u64, position: Position) {
        let was = self.readers.insert(reader, position);
        // If another reader is still at the old position, the minimum is unchanged. With many readers, the search
        // usually finds one at once.
        if was.is_some_and(|was| was == position || self.readers.values().any(|other| *other == was)) {
            return;
        }
        if let Some(&slowest) = self.readers.values().min() {
            self.cache.drop_before(slowest);
            if slowest > log.ledger_list.last() {
                self.cache.release_read_share(&self.budget);
            }
        }
    }

    fn read_from_bookies(&mut self, log: &Log, waiting: WaitingReader, out: &mut Effects) {
        // The ledger was thinned while the reader waited. Its next attempt begins at an entry that remains.
        if log.ledger_list.is_removed(waiting.from) {
            let result = Err(ReadError::Nothing { ledger: waiting.from.ledger });
            return out.push(Effect::EntriesRead { reader: waiting.reader, from: waiting.from, result });
        }
        let is_covered = |reader: &Self| reader.reads.iter().any(|read| read.covers(waiting.from));
        if is_covered(self) || self.read_ahead.as_ref().is_some_and(|ahead| ahead.continues_at(waiting.from)) {
            self.read_ahead_of(log, waiting.from, out);
        }
        if let Some(read) = self.reads.iter_mut().find(|read| read.covers(waiting.from)) {
            return read.waiting.push(waiting);
        }
        // Read a little more, because this reader or another one will continue from there.
        let wanted = (waiting.limit.max_entries as i64).clamp(64, MAX_READ_ENTRIES);
        self.start_read(log, waiting.from, wanted, Cause::Miss, vec![waiting], out);
    }

    /// Starts the reads that a sequential reader at `reader_at` will need next.
    #[inline]
    fn read_ahead_of(&mut self, log: &Log, reader_at: Position, out: &mut Effects) {
        let mut has_started = false;
        while let Some((next, wanted)) = self.read_ahead.as_ref().and_then(|ahead| ahead.due(reader_at))
            && self.start_read_ahead(log, next, wanted, Cause::Ahead, out)
            && let Some(ahead) = &mut self.read_ahead
        {
            ahead.requested();
            has_started = true;
        }
        if has_started && let Some(ahead) = &mut self.read_ahead {
            ahead.deepen();
        }
    }

    /// Returns `false` and starts no read if `first` does not exist, is cached or is being read.
    fn start_read_ahead(&mut self, log: &Log, first: Position, wanted: i64, cause: Cause, out: &mut Effects) -> bool {
        // Tiered storage reads ahead by itself, and the entries of a thinned ledger are not consecutive.
        let is_needed = log.ledger_list.contains(first)
            && !log.is_offloaded(first.ledger)
            && log.ledger_list.get_thinned(first.ledger).is_none()
            && !self.reads.iter().any(|read| read.covers(first))
            && self.cache.get(first).is_none();
        if is_needed {
            self.start_read(log, first, wanted, cause, Vec::new(), out);
        }
        is_needed
    }

    fn start_read(
        &mut self,
        log: &Log,
        first: Position,
        wanted: i64,
        cause: Cause,
        waiting: Vec<WaitingReader>,
        out: &mut Effects,
    ) {
        let Position { ledger, entry } = first;
        let (last, backlog_bytes) = log.ledger_list.get(ledger).map_or((EntryId::NONE, 0), |part| {
            let (count, passed) = (part.count(), part.count_before(entry.0));
            let last = part.nth(passed + wanted as u64 - 1).unwrap_or(EntryId(part.entries as i64 - 1));
            (last, (part.bytes / count.max(1)).saturating_mul(count - passed))
        });
        // A topic with only a few entries to read takes nothing from the others.
        if backlog_bytes > log.config.read_bytes as u64 / 8 {
            self.cache.claim_read_share(&self.budget);
        }
        let share = self.budget.read_share(log.config.read_bytes);
        if let Some(&slowest) = self.readers.values().min() {
            // This read can then reuse their memory.
            self.cache.drop_passed(slowest, share.depth * share.read_bytes);
        }
        let max_bytes = match cause {
            // Tiered storage fetches whole blocks, and may have dropped one before a second read asks for its rest.
            Cause::Miss if log.is_offloaded(ledger) => log.config.read_bytes,
            Cause::Miss => share.read_bytes,
            // Their number of entries follows the share, and ending early would leave a gap.
            Cause::Ahead | Cause::Gap => log.config.read_bytes,
        };
        self.reads.push(PendingRead { ledger, first: entry, last, cause, waiting });
        let locations = log.locations([ledger]);
        run(out, Purpose::Read { first }, Work::Read { locations, ledger, first: entry, last, max_bytes });
    }

    pub(super) fn read_finished(
        &mut self,
        log: &Log,
        first: Position,
        result: Result<Vec<Entry>, ReadError>,
        out: &mut Effects,
    ) {
        let Some(at) = self.reads.iter().position(|read| read.ledger == first.ledger && read.first == first.entry)
        else {
            return;
        };
        let read = self.reads.swap_remove(at);
        match result {
            Ok(entries) if !entries.is_empty() => {
                self.counts.fetched += entries.len() as u64;
                let bytes: usize = entries.iter().map(|entry| entry.data.len()).sum();
                self.counts.fetched_bytes += bytes as u64;
                let next = entries[entries.len() - 1].position.next_entry();
                let missing = read.last.0 + 1 - next.entry.0;
                let returned = Returned { first, entries: entries.len() as i64, bytes, is_short: missing > 0 };
                let share = self.budget.read_share(log.config.read_bytes);
                match (read.cause, &mut self.read_ahead) {
                    (Cause::Miss, before) => {
                        *before = Some(Box::new(ReadAhead::after_miss(before.as_deref(), returned, share)));
                    }
                    (Cause::Ahead, Some(ahead)) => {
                        ahead.adapt(returned, share);
                        if missing > 0 {
                            self.start_read_ahead(log, next, missing, Cause::Gap, out);
                        }
                    }
                    (Cause::Ahead | Cause::Gap, _) => {}
                }
                let furthest = read.waiting.iter().map(|waiting| waiting.from).max();
                for waiting in read.waiting {
                    self.serve(log, waiting, &entries, out);
                }
                if let Some(reader_at) = furthest {
                    self.read_ahead_of(log, reader_at, out);
                }
                let kept_reads = KEPT_READS * self.readers.len().clamp(1, MAX_KEEPING_READERS);
                self.cache.push_read(entries, log.config.read_bytes * kept_reads, &self.budget);
            }
            Ok(_) => self.fail_reads(log, read, None, out),
            Err(error) => self.fail_reads(log, read, Some(error), out),
        }
    }

    fn serve(&mut self, log: &Log, waiting: WaitingReader, entries: &[Entry], out: &mut Effects) {
        let skip = entries.partition_point(|entry| entry.position < waiting.from);
        let end = entries.partition_point(|entry| entry.position <= waiting.last);
        let mut bytes = 0;
        let fitting = entries[skip..end].iter().take(waiting.limit.max_entries.max(1)).enumerate().take_while(
            |(index, entry)| {
                bytes += entry.data.len();
                *index == 0 || bytes <= waiting.limit.max_bytes
            },
        );
        let served: Vec<Entry> = fitting.map(|(_, entry)| entry.clone()).collect();
        if served.is_empty() {
            // The byte limit ended the read before this reader's first entry.
            self.read_from_bookies(log, waiting, out);
        } else {
            out.push(Effect::EntriesRead { reader: waiting.reader, from: waiting.from, result: Ok(served) });
        }
    }

    /// Fails the readers of the first entry, which is the one that the error is about. Readers of later entries start a
    /// new read.
    fn fail_reads(&mut self, log: &Log, read: PendingRead, error: Option<ReadError>, out: &mut Effects) {
        let (failed, others): (Vec<WaitingReader>, Vec<WaitingReader>) =
            read.waiting.into_iter().partition(|waiting| waiting.from.entry == read.first);
        for waiting in failed {
            let error = error.clone().unwrap_or(ReadError::Nothing { ledger: read.ledger });
            out.push(Effect::EntriesRead { reader: waiting.reader, from: waiting.from, result: Err(error) });
        }
        others.into_iter().for_each(|waiting| self.read_from_bookies(log, waiting, out));
    }
}
