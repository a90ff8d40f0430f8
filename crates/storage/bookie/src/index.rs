//! The index of one segment (a file of the log), which maps entries to their locations. A *run* is the entries of one
//! ledger in one segment.
//!
//! The index of the active segment is in memory (one [`OpenRun`] per ledger). Sealing writes the index into the file
//! after the last commit, and at most one [`SealedRun`] per ledger stays in memory (`summaries.rs`).
//!
//! On disk the index is a summary (see [`encode`]) followed by one table per ledger. A table whose entry ids have no
//! gap is *dense*, with 8 bytes per slot (offset u32, length u32). Any other table is *sparse*, with 16 bytes per slot
//! (entry i64, offset u32, length u32), sorted by entry.

use std::collections::BTreeMap;
use std::io;

use bookkeeper_proto::{EntryId, LedgerId};
use rustc_hash::FxHashMap;

use crate::EntryRun;
use crate::format::{Footer, STATE_LEN, SegmentStamp, StateRecord, round_up};
use crate::run_pages::RunPages;
use crate::sealed_runs::SealedRuns;

/// The location of a record in its segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Location {
    /// The offset of the record's head, in bytes.
    pub(crate) offset: u32,
    /// The length of the record's body, in bytes.
    pub(crate) len: u32,
}

/// The locations of one ledger's entries in one segment.
///
/// Invariant: `others` holds neither an entry that `slots` covers nor the entry directly after them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Table {
    /// The id of the entry in `slots[0]`.
    first: i64,
    /// Entries `first..first + slots.len()`.
    slots: Vec<Location>,
    /// The entries outside the range of `slots`, by id.
    others: BTreeMap<i64, Location>,
}

impl Table {
    pub(crate) fn insert(&mut self, entry: EntryId, location: Location) {
        if self.slots.is_empty() && self.others.is_empty() {
            self.first = entry.0;
        }
        match usize::try_from(entry.0.wrapping_sub(self.first)) {
            Ok(at) if at < self.slots.len() => self.slots[at] = location,
            Ok(at) if at == self.slots.len() => {
                self.slots.push(location);
                while let Some(next) = self.others.remove(&self.first.wrapping_add(self.slots.len() as i64)) {
                    self.slots.push(next);
                }
            }
            _ => {
                self.others.insert(entry.0, location);
            }
        }
    }

    pub(crate) fn get(&self, entry: EntryId) -> Option<Location> {
        let dense = usize::try_from(entry.0.wrapping_sub(self.first)).ok().and_then(|at| self.slots.get(at));
        dense.or_else(|| self.others.get(&entry.0)).copied()
    }

    /// Iterates in order of entry id.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (EntryId, Location)> {
        let below = self.others.range(..self.first);
        let above = self.others.range(self.first..);
        let slots = self.slots.iter().enumerate().map(|(i, location)| (self.first + i as i64, *location));
        let pair = |(entry, location): (&i64, &Location)| (*entry, *location);
        let above = above.map(pair);
        below.map(pair).chain(slots).chain(above).map(|(entry, location)| (EntryId(entry), location))
    }

    /// Returns the entries as inclusive ranges (first, last), in no particular order.
    pub(crate) fn ranges(&self) -> impl Iterator<Item = (EntryId, EntryId)> {
        let last = self.first + (self.slots.len() as i64 - 1);
        let dense = (!self.slots.is_empty()).then_some((EntryId(self.first), EntryId(last)));
        dense.into_iter().chain(self.others.keys().map(|entry| (EntryId(*entry), EntryId(*entry))))
    }

    pub(crate) fn len(&self) -> usize {
        self.slots.len() + self.others.len()
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.slots.len() * 8 + self.others.len() * 40 + 64
    }

    fn encode(&self, dense: bool, bytes: &mut Vec<u8>) {
        for (entry, location) in self.iter() {
            if !dense {
                bytes.extend_from_slice(&entry.0.to_le_bytes());
            }
            bytes.extend_from_slice(&location.offset.to_le_bytes());
            bytes.extend_from_slice(&location.len.to_le_bytes());
        }
    }

    /// Returns `None` if the bytes are corrupt.
    pub(crate) fn decode(bytes: &[u8], run: &SealedRun, stamp: &SegmentStamp) -> Option<Table> {
        if bytes.len() != run.table_len() || stamp.checksum(bytes) != run.checksum {
            return None;
        }
        Some(Table::of_slots(bytes, run, run.first))
    }

    /// Decodes one page of a table. Returns `None` if the bytes are corrupt.
    pub(crate) fn decode_page(bytes: &[u8], run: &SealedRun, page: &Page) -> Option<Table> {
        let is_valid =
            bytes.len() == page.len && crc32c::crc32c_append(page.checksum_before, bytes) == page.checksum_after;
        is_valid.then(|| Table::of_slots(bytes, run, page.first))
    }

    fn of_slots(bytes: &[u8], run: &SealedRun, first: EntryId) -> Table {
        let mut table = Table::default();
        let location = |bytes: &[u8]| Location { offset: read_u32(bytes, 0), len: read_u32(bytes, 4) };
        if run.is_dense() {
            table.first = first.0;
            table.slots = bytes.as_chunks::<8>().0.iter().map(|slot| location(slot)).collect();
        } else {
            for slot in bytes.as_chunks::<16>().0 {
                table.insert(EntryId(read_u64(slot, 0) as i64), location(&slot[8..]));
            }
        }
        table
    }
}

/// The number of bytes of a table that are read to look up one entry.
pub(crate) const PAGE_BYTES: usize = 8 << 10;

/// A part of a table in the file that can be read and verified by itself.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Page {
    pub(crate) first: EntryId,
    /// The offset of the page in the file, in bytes.
    pub(crate) at: u64,
    pub(crate) len: usize,
    /// The table's running checksum at the start of the page; `checksum_after` is the one at its end.
    checksum_before: u32,
    checksum_after: u32,
}

/// All pages of a table. The file stores only one checksum for the whole table, so the pages' checksums are computed in
/// one pass over it.
///
/// Invariant: there is at least one page, and the pages are in order.
#[derive(Debug)]
pub(crate) struct Pages(Vec<Page>);

impl Pages {
    /// Reads the table and splits it into pages. `read` fills a buffer from a file offset and returns the bytes read.
    /// Returns `None` if the table is corrupt.
    pub(crate) fn find(
        run: &SealedRun,
        stamp: &SegmentStamp,
        read: impl Fn(&mut [u8], u64) -> io::Result<usize>,
    ) -> io::Result<Option<Pages>> {
        let mut pages = Vec::with_capacity(run.table_len().div_ceil(PAGE_BYTES));
        let mut chunk = vec![0; run.table_len().min(8 * PAGE_BYTES)];
        let (mut done, mut checksum) = (0, stamp.checksum(&[]));
        while done < run.table_len() {
            let len = chunk.len().min(run.table_len() - done);
            if read(&mut chunk[..len], run.table_at + done as u64)? < len {
                return Ok(None);
            }
            for bytes in chunk[..len].chunks(PAGE_BYTES) {
                let first = if run.is_dense() { run.first.0 + done as i64 / 8 } else { read_u64(bytes, 0) as i64 };
                let (at, checksum_before) = (run.table_at + done as u64, checksum);
                checksum = crc32c::crc32c_append(checksum, bytes);
                pages.push(Page {
                    first: EntryId(first),
                    at,
                    len: bytes.len(),
                    checksum_before,
                    checksum_after: checksum,
                });
                done += bytes.len();
            }
        }
        Ok((checksum == run.checksum && !pages.is_empty()).then_some(Pages(pages)))
    }

    /// Returns the page that holds the entry, if the table holds it at all.
    pub(crate) fn page_for(&self, entry: EntryId) -> Page {
        self.0[self.0.partition_point(|page| page.first <= entry).saturating_sub(1)]
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        size_of_val(&*self.0) + 64
    }
}

fn read_u32(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(std::array::from_fn(|i| bytes[at + i]))
}

fn read_u64(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(std::array::from_fn(|i| bytes[at + i]))
}

/// One ledger's entries in a segment whose index is in memory.
#[derive(Clone, Debug)]
pub(crate) struct OpenRun {
    pub(crate) table: Table,
    pub(crate) first: EntryId,
    pub(crate) last: EntryId,
    /// The highest LAC in the headers of its entries.
    pub(crate) lac: EntryId,
    /// The total length of the run's records, superseded ones included.
    pub(crate) bytes: u64,
}

impl OpenRun {
    pub(crate) fn new() -> OpenRun {
        OpenRun { table: Table::default(), first: EntryId(i64::MAX), last: EntryId::NONE, lac: EntryId::NONE, bytes: 0 }
    }

    pub(crate) fn insert(&mut self, entry: EntryId, lac: EntryId, location: Location, record_bytes: u64) {
        self.table.insert(entry, location);
        self.first = self.first.min(entry);
        self.last = self.last.max(entry);
        self.lac = self.lac.max(lac);
        self.bytes += record_bytes;
    }
}

/// The summary of one ledger's entries in a sealed segment, which is enough to find their table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct SealedRun {
    pub(crate) first: EntryId,
    pub(crate) last: EntryId,
    /// The highest LAC in the headers of the run's entries.
    pub(crate) lac: EntryId,
    /// The total length of the run's records.
    pub(crate) bytes: u64,
    /// The number of entries, which is the number of slots in the table.
    pub(crate) count: u32,
    /// The checksum of the encoded table.
    pub(crate) checksum: u32,
    /// The offset of the table in the file, in bytes.
    pub(crate) table_at: u64,
}

pub(crate) const RUN_LEN: usize = 56;
const SUMMARY_HEAD_LEN: usize = 8;

impl SealedRun {
    /// The first and last entry. There may be gaps between them.
    pub(crate) fn bounds(&self) -> EntryRun {
        EntryRun { first: self.first, last: self.last }
    }

    /// Whether the entry is within the run's bounds.
    pub(crate) fn covers(&self, entry: EntryId) -> bool {
        (self.first..=self.last).contains(&entry)
    }

    pub(crate) fn is_dense(&self) -> bool {
        self.last.0.checked_sub(self.first.0) == Some(i64::from(self.count) - 1)
    }

    pub(crate) fn table_len(&self) -> usize {
        self.count as usize * if self.is_dense() { 8 } else { 16 }
    }
}

/// The part of a sealed segment's index that is loaded at startup.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Summary {
    pub(crate) runs: SealedRuns,
    /// Where `runs` are in the file.
    pub(crate) pages: RunPages,
    /// The last state of each ledger that has one in this segment.
    pub(crate) states: Vec<StateRecord>,
}

/// An upper bound on the size of the index of a segment with this many entries and ledgers, and state records totalling
/// `state_bytes`.
pub(crate) fn index_bound(entries: u64, ledgers: u64, state_bytes: u64) -> u64 {
    round_up(SUMMARY_HEAD_LEN as u64 + entries * 16 + ledgers * RUN_LEN as u64 + state_bytes)
}

/// Encodes the index of a segment whose commits end at `end`. Returns its bytes, the footer that locates it, and the
/// summary that decoding would produce.
pub(crate) fn encode(
    stamp: &SegmentStamp,
    end: u64,
    last_sequence: u64,
    runs: &FxHashMap<LedgerId, OpenRun>,
    states: Vec<StateRecord>,
) -> (Vec<u8>, Footer, Summary) {
    let mut ledgers: Vec<(LedgerId, &OpenRun)> = runs.iter().map(|(ledger, run)| (*ledger, run)).collect();
    ledgers.sort_unstable_by_key(|(ledger, _)| *ledger);
    let mut state_bytes = Vec::with_capacity(states.len() * STATE_LEN);
    states.iter().for_each(|state| state_bytes.append(&mut state.encode()));
    let summary_len = SUMMARY_HEAD_LEN + ledgers.len() * RUN_LEN + state_bytes.len();

    let mut tables = Vec::new();
    let mut sealed = Vec::with_capacity(ledgers.len());
    let mut summary = Vec::with_capacity(summary_len);
    for count in [ledgers.len(), states.len()] {
        summary.extend_from_slice(&(count as u32).to_le_bytes());
    }
    for (ledger, run) in ledgers {
        let mut found = SealedRun {
            first: run.first,
            last: run.last,
            lac: run.lac,
            bytes: run.bytes,
            count: run.table.len() as u32,
            checksum: 0,
            table_at: end + (summary_len + tables.len()) as u64,
        };
        let table_begin = tables.len();
        run.table.encode(found.is_dense(), &mut tables);
        found.checksum = stamp.checksum(&tables[table_begin..]);
        let run = found;
        for word in [ledger.0, run.first.0, run.last.0, run.lac.0, run.bytes as i64, run.table_at as i64] {
            summary.extend_from_slice(&word.to_le_bytes());
        }
        summary.extend_from_slice(&run.count.to_le_bytes());
        summary.extend_from_slice(&run.checksum.to_le_bytes());
        sealed.push((ledger, run));
    }
    let pages = RunPages::new(&summary[SUMMARY_HEAD_LEN..], end + SUMMARY_HEAD_LEN as u64, stamp);
    summary.extend_from_slice(&state_bytes);
    assert_eq!(summary.len(), summary_len, "table offsets are computed from the summary's length");
    let footer =
        Footer { end, summary_len: summary_len as u64, summary_checksum: stamp.checksum(&summary), last_sequence };
    summary.extend_from_slice(&tables);
    (summary, footer, Summary { runs: SealedRuns::new(sealed), pages, states })
}

/// Returns `None` if the bytes do not match the footer's length and checksum, or are no summary.
pub(crate) fn decode_summary(bytes: &[u8], footer: &Footer, stamp: &SegmentStamp) -> Option<Summary> {
    if bytes.len() as u64 != footer.summary_len || stamp.checksum(bytes) != footer.summary_checksum {
        return None;
    }
    let (head, rest) = bytes.split_at_checked(SUMMARY_HEAD_LEN)?;
    let counts: [usize; 2] = std::array::from_fn(|i| read_u32(head, i * 4) as usize);
    let (rows, mut rest) = rest.split_at_checked(counts[0].checked_mul(RUN_LEN)?)?;
    let runs: Vec<(LedgerId, SealedRun)> = rows.as_chunks::<RUN_LEN>().0.iter().map(|row| decode_run(row)).collect();
    // Pages are found by their first ledger.
    if !runs.is_sorted_by(|(before, _), (after, _)| before < after) {
        return None;
    }
    let pages = RunPages::new(rows, footer.end + SUMMARY_HEAD_LEN as u64, stamp);
    let mut summary = Summary { runs: SealedRuns::new(runs), pages, states: Vec::new() };
    for _ in 0..counts[1] {
        let (state, len) = StateRecord::decode(rest)?;
        rest = &rest[len..];
        summary.states.push(state);
    }
    Some(summary)
}

/// Decodes the row of a summary with which `row` begins.
pub(crate) fn decode_run(row: &[u8]) -> (LedgerId, SealedRun) {
    let word = |i: usize| read_u64(row, i * 8);
    let entry = |i: usize| EntryId(word(i) as i64);
    let run = SealedRun {
        first: entry(1),
        last: entry(2),
        lac: entry(3),
        bytes: word(4),
        table_at: word(5),
        count: read_u32(row, 48),
        checksum: read_u32(row, 52),
    };
    (LedgerId(word(0) as i64), run)
}

/// The most that one ledger's state record adds to an index, in bytes.
pub(crate) fn state_bound(blob_len: usize) -> u64 {
    (STATE_LEN + blob_len) as u64
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::SegmentId;

    /// Checks that entries inserted in this order are found, are iterated in sorted order, and survive encoding and
    /// decoding.
    fn check(order: &[i64]) {
        let stamp = SegmentStamp::new(1, SegmentId(2));
        let mut run = OpenRun::new();
        for (i, entry) in order.iter().enumerate() {
            run.insert(EntryId(*entry), EntryId(entry - 1), Location { offset: i as u32, len: 9 }, 25);
        }
        let newest = |entry: i64| order.iter().rposition(|other| *other == entry).map(|i| i as u32);
        let mut sorted = order.to_vec();
        sorted.sort();
        sorted.dedup();
        let runs = FxHashMap::from_iter([(LedgerId(3), run)]);
        let (bytes, footer, summary) = encode(&stamp, 4096, 8, &runs, Vec::new());
        let decoded = decode_summary(&bytes[..footer.summary_len as usize], &footer, &stamp);
        assert_eq!(decoded.as_ref(), Some(&summary), "{order:?}");
        let sealed = summary.runs.get(LedgerId(3)).unwrap();
        let at = (sealed.table_at - footer.end) as usize;
        let decoded = Table::decode(&bytes[at..at + sealed.table_len()], &sealed, &stamp).expect("just encoded");
        for table in [&runs[&LedgerId(3)].table, &decoded] {
            let listed: Vec<i64> = table.iter().map(|(entry, _)| entry.0).collect();
            assert_eq!(listed, sorted);
            for entry in -2..30 {
                assert_eq!(
                    table.get(EntryId(entry)).map(|location| location.offset),
                    newest(entry),
                    "{order:?} {entry}"
                );
            }
        }
    }

    #[test]
    fn pages_match_the_whole_table_and_are_verified_independently() {
        let stamp = SegmentStamp::new(1, SegmentId(2));
        // Dense and sparse tables that end on a page boundary, within a page, and beyond the first read.
        for (step, count) in [(1, 2048), (1, 9001), (3, 1024), (3, 4500)] {
            let mut open = OpenRun::new();
            for i in 0..count {
                open.insert(EntryId(5 + i * step), EntryId::NONE, Location { offset: i as u32, len: 9 }, 25);
            }
            let runs = FxHashMap::from_iter([(LedgerId(3), open.clone())]);
            let (mut file, _, summary) = encode(&stamp, 0, 8, &runs, Vec::new());
            let run = summary.runs.get(LedgerId(3)).unwrap();
            let find =
                |file: &[u8]| Pages::find(&run, &stamp, |buf, at| io::Read::read(&mut &file[at as usize..], buf));
            let decode =
                |file: &[u8], page: Page| Table::decode_page(&file[page.at as usize..][..page.len], &run, &page);
            let pages = find(&file).unwrap().unwrap();
            let tables = BTreeMap::from_iter(pages.0.iter().map(|page| (page.first, decode(&file, *page).unwrap())));
            for entry in (0..10 + count * step).map(EntryId) {
                assert_eq!(
                    tables[&pages.page_for(entry).first].get(entry),
                    open.table.get(entry),
                    "{step} {count} {entry}"
                );
            }
            assert!(find(&file[..file.len() - 1]).unwrap().is_none());
            *file.last_mut().unwrap() ^= 1;
            assert!(find(&file).unwrap().is_none());
            assert!(decode(&file, pages.page_for(run.last)).is_none());
            assert!(decode(&file, pages.page_for(run.first)).is_some());
        }
    }

    #[test]
    fn tables_hold_entries_in_any_order() {
        check(&[0, 1, 2, 3]);
        check(&[7]);
        check(&[5, 4, 3]);
        check(&[0, 2, 1]);
        check(&[0, 2, 4, 3, 1, 2]);
        check(&[10, 20, 11, 0, 12, 21, 13]);
        check(&[3, 3, 3]);
    }

    #[test]
    fn a_summary_shorter_than_its_head_is_refused() {
        let stamp = SegmentStamp::new(1, crate::format::SegmentId(1));
        for len in 0..SUMMARY_HEAD_LEN {
            let bytes = vec![0; len];
            let footer =
                Footer { end: 0, summary_len: len as u64, summary_checksum: stamp.checksum(&bytes), last_sequence: 0 };
            assert_eq!(decode_summary(&bytes, &footer, &stamp), None);
        }
    }

    #[test]
    fn the_highest_entry_id_does_not_overflow() {
        let highest = EntryId(i64::MAX);
        let mut run = OpenRun::new();
        for entry in [highest, EntryId(0)] {
            run.insert(entry, EntryId::NONE, Location { offset: 0, len: 1 }, 1);
        }
        assert_eq!(run.table.ranges().collect::<Vec<_>>(), [(highest, highest), (EntryId(0), EntryId(0))]);
        let stamp = SegmentStamp::new(1, crate::format::SegmentId(1));
        let (_, _, summary) = encode(&stamp, 0, 0, &FxHashMap::from_iter([(LedgerId(1), run)]), Vec::new());
        assert!(!summary.runs.get(LedgerId(1)).unwrap().is_dense());
    }
}
