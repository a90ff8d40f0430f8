//! Read-ahead cache for clients that read a ledger sequentially, one entry at a time.

use std::collections::VecDeque;

use bookkeeper_proto::{EntryId, LedgerId};
use bytes::Bytes;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;

use crate::format::SegmentId;

/// The segment and offset of an entry's record. A given position never holds a different record.
pub(crate) type RecordPosition = (SegmentId, u32);

/// Predicts and caches the entries that a ledger's reader will request next. Several readers of one ledger spoil each
/// other's predictions but never get a wrong result: a cached entry is returned only if its position is still current.
pub(crate) struct ReadAhead {
    limit_bytes: usize,
    state: Mutex<ReadAheadState>,
}

/// The read-ahead state of all ledgers.
#[derive(Default)]
struct ReadAheadState {
    by_ledger: FxHashMap<LedgerId, LedgerReadAhead>,
    /// Ledgers in the order of their reads from disk, for eviction. A ledger that was read again appears several times.
    order: VecDeque<(LedgerId, u64)>,
    /// Counts the reads from disk. An item of `order` is current if it has its ledger's `read_number`.
    read_number: u64,
    /// The total size of the cached entries.
    bytes: usize,
}

/// The read-ahead state of one ledger.
struct LedgerReadAhead {
    /// The entry that a sequential reader would request next.
    next: EntryId,
    /// Bytes to read at once. Doubles with each read that continues where the previous one ended.
    window_bytes: usize,
    entries: VecDeque<(EntryId, RecordPosition, Bytes)>,
    /// The number of this ledger's latest read from disk.
    read_number: u64,
}

/// The initial window. It is large enough that read-ahead bypasses the page cache from the start.
const MIN_WINDOW_BYTES: usize = 128 << 10;
const MAX_WINDOW_BYTES: usize = 1 << 20;
const MAX_TRACKED_LEDGERS: usize = 4096;

impl ReadAhead {
    /// `limit_bytes` bounds the total size of the cached entries; 0 disables read-ahead.
    pub(crate) fn new(limit_bytes: usize) -> ReadAhead {
        ReadAhead { limit_bytes, state: Mutex::default() }
    }

    /// The total size of the cached entries.
    pub(crate) fn bytes(&self) -> usize {
        self.state.lock().bytes
    }

    /// Removes and returns an entry that was read ahead. A sequential reader does not ask for it again.
    pub(crate) fn take(&self, ledger: LedgerId, entry: EntryId, position: RecordPosition) -> Option<Bytes> {
        if self.limit_bytes == 0 {
            return None;
        }
        let tracks = &mut *self.state.lock();
        let track = tracks.by_ledger.get_mut(&ledger)?;
        let at = track.entries.iter().position(|(id, ..)| *id >= entry)?;
        let (id, found, bytes) = track.entries.get(at)?;
        let bytes = (*id == entry && *found == position).then(|| bytes.clone())?;
        let passed: usize = track.entries.drain(..=at).map(|(_, _, bytes)| bytes.len()).sum();
        track.next = entry.next();
        tracks.bytes -= passed;
        Some(bytes)
    }

    /// Records that the entry must be read from disk, and returns how many bytes to read from there on. 0 means only
    /// the entry itself.
    pub(crate) fn window_for_miss(&self, ledger: LedgerId, entry: EntryId) -> usize {
        if self.limit_bytes == 0 {
            return 0;
        }
        let tracks = &mut *self.state.lock();
        tracks.read_number += 1;
        let read_number = tracks.read_number;
        let new = LedgerReadAhead { next: EntryId::NONE, window_bytes: 0, entries: VecDeque::new(), read_number };
        let track = tracks.by_ledger.entry(ledger).or_insert(new);
        track.window_bytes = match track.next == entry {
            true => (track.window_bytes * 2).clamp(MIN_WINDOW_BYTES, MAX_WINDOW_BYTES).min(self.limit_bytes),
            false => 0,
        };
        track.next = entry.next();
        track.read_number = read_number;
        tracks.bytes -= track.entries.drain(..).map(|(_, _, bytes)| bytes.len()).sum::<usize>();
        let window_bytes = track.window_bytes;
        tracks.order.push_back((ledger, read_number));
        tracks.shrink(self.limit_bytes);
        window_bytes
    }

    /// Caches the entries that were read after the requested one. They must be in order.
    pub(crate) fn insert(&self, ledger: LedgerId, entries: impl IntoIterator<Item = (EntryId, RecordPosition, Bytes)>) {
        let tracks = &mut *self.state.lock();
        let Some(track) = tracks.by_ledger.get_mut(&ledger) else { return };
        let before = track.entries.len();
        track.entries.extend(entries);
        let added: usize = track.entries.iter().skip(before).map(|(_, _, bytes)| bytes.len()).sum();
        tracks.bytes += added;
        tracks.shrink(self.limit_bytes);
    }
}

impl ReadAheadState {
    fn shrink(&mut self, limit_bytes: usize) {
        while self.bytes > limit_bytes
            || self.by_ledger.len() > MAX_TRACKED_LEDGERS
            || self.order.len() > 2 * MAX_TRACKED_LEDGERS
        {
            let Some((ledger, read_number)) = self.order.pop_front() else { break };
            if self.by_ledger.get(&ledger).is_none_or(|track| track.read_number != read_number) {
                continue;
            }
            if let Some(track) = self.by_ledger.remove(&ledger) {
                self.bytes -= track.entries.iter().map(|(_, _, bytes)| bytes.len()).sum::<usize>();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEDGER: LedgerId = LedgerId(1);

    fn entry(id: i64, len: usize) -> (EntryId, RecordPosition, Bytes) {
        (EntryId(id), (SegmentId(3), id as u32), vec![id as u8; len].into())
    }

    #[test]
    fn only_sequential_reads_trigger_read_ahead() {
        let ahead = ReadAhead::new(4 << 20);
        let windows: Vec<usize> =
            [5, 6, 7, 8, 9, 3, 4].map(|id| ahead.window_for_miss(LEDGER, EntryId(id)) >> 10).to_vec();
        assert_eq!(windows, [0, 128, 256, 512, 1024, 0, 128]);
        assert_eq!(ReadAhead::new(0).window_for_miss(LEDGER, EntryId(0)), 0);
        ahead.insert(LEDGER, [entry(5, 10), entry(6, 10), entry(7, 10)]);
        let take = |id: i64, segment: u64| ahead.take(LEDGER, EntryId(id), (SegmentId(segment), id as u32));
        assert_eq!(take(5, 3).map(|bytes| bytes[0]), Some(5));
        assert_eq!(take(5, 3), None, "once");
        assert_eq!(take(6, 4), None, "it has moved");
        assert_eq!(take(7, 3).map(|bytes| bytes[0]), Some(7));
        assert_eq!(take(6, 3), None, "passed over");
        assert_eq!(ahead.state.lock().bytes, 0);
        assert_eq!(ahead.window_for_miss(LEDGER, EntryId(8)) >> 10, 256, "cache hits count as sequential reads too");
    }

    #[test]
    fn the_cache_is_bounded() {
        let ahead = ReadAhead::new(1000);
        for ledger in 0..10_000 {
            ahead.window_for_miss(LedgerId(ledger), EntryId(0));
            ahead.insert(LedgerId(ledger), [entry(1, 300)]);
            let tracks = ahead.state.lock();
            assert!(tracks.bytes <= 1000 && tracks.by_ledger.len() <= 4 && tracks.order.len() <= 4);
        }
        let found = |ledger: i64| ahead.take(LedgerId(ledger), EntryId(1), (SegmentId(3), 1)).is_some();
        assert!(found(9999) && found(9997) && !found(9000));
        for _ in 0..100_000 {
            ahead.window_for_miss(LEDGER, EntryId(0));
        }
        assert!(ahead.state.lock().order.len() <= 2 * MAX_TRACKED_LEDGERS);
    }
}
