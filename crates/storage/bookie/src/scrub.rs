//! Scrubbing: verifies the checksums of long-lived data before a client needs it.
//!
//! A pass checks the sealed segments (the log's files that take no more writes) one by one: header, all commits, and
//! index. The caller supplies a rate-limited file. A normal read also detects a corrupt entry, but scrubbing finds the
//! corruption while other bookies still have their replicas.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bookkeeper_proto::{EntryId, LedgerId};
use disk::{AlignedBuf, BLOCK, DiskFile};

use crate::format::{SegmentId, SegmentStamp, round_up};
use crate::index::{SealedRun, Table};
use crate::open::{read_header, read_index, read_sorted_header};
use crate::reader::is_record_of;
use crate::run_pages::SealedIndex;
use crate::scan::scan;
use crate::sealed_runs::SealedRuns;
use crate::segment_file::SegmentHandle;
use crate::state::{Index, Tier};
use crate::{BookieReader, IoClass};

/// The settings of background scrubbing.
#[derive(Clone, Debug, PartialEq)]
pub struct ScrubConfig {
    /// The read rate limit of a pass, per log directory. With 0, it is 5 MB per second, or as much more as a pass needs
    /// to end within a week or a longer `interval`.
    pub bytes_per_second: u64,
    /// The time from the start of one pass to the start of the next. A pass that takes longer is followed by the next
    /// immediately.
    pub interval: Duration,
    /// The time from startup to the first pass of a log. Later starts keep its schedule and continue its pass.
    pub first_after: Duration,
}

impl Default for ScrubConfig {
    fn default() -> Self {
        ScrubConfig { bytes_per_second: 0, interval: WEEK, first_after: Duration::from_secs(3600) }
    }
}

const WEEK: Duration = Duration::from_secs(7 * 86_400);
const MIN_BYTES_PER_SECOND: u64 = 5_000_000;

impl ScrubConfig {
    /// Returns the rate limit for a pass over `stored_bytes`.
    pub(crate) fn rate_for(&self, stored_bytes: u64) -> u64 {
        // The rate is that of the pauses between reads. The rest of the time is left for the reads themselves.
        let seconds = self.interval.max(WEEK).as_secs() / 4 * 3;
        if self.bytes_per_second > 0 { self.bytes_per_second } else { MIN_BYTES_PER_SECOND.max(stored_bytes / seconds) }
    }
}

/// Which part of a segment is corrupt.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CorruptPart {
    /// The header. Other segments hold the same information, so no data is lost.
    Header,
    /// The commits. The entries listed in the finding are lost on this bookie.
    Commits,
    /// The index. It can be rebuilt from the commits, so reads are only slower.
    Index,
}

/// A corrupt range of a file, found by scrubbing.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ScrubFinding {
    pub file: String,
    /// The start of the range in the file, in bytes.
    pub offset: u64,
    /// The length of the range, in bytes.
    pub len: u64,
    pub part: CorruptPart,
    /// The entries of live ledgers whose only copy on this bookie is corrupt, sorted.
    pub entries: Vec<(LedgerId, EntryId)>,
}

impl ScrubFinding {
    /// The ledgers with corrupt entries, sorted.
    pub fn ledgers(&self) -> Vec<LedgerId> {
        let mut ledgers: Vec<LedgerId> = self.entries.iter().map(|(ledger, _)| *ledger).collect();
        ledgers.dedup();
        ledgers
    }
}

/// A snapshot of the in-memory state of a sealed segment.
struct SealedSegment {
    handle: SegmentHandle,
    file_bytes: u64,
    /// Where its commits end.
    end: u64,
    index: SealedIndex,
}

impl BookieReader {
    /// The sealed segments, oldest first.
    pub(crate) fn sealed_segments(&self) -> Vec<SegmentId> {
        let state = self.shared.state.read();
        let is_sealed = |index: &Index| matches!(index, Index::Sealed(_));
        state.segments.iter().filter(|(_, segment)| is_sealed(&segment.index)).map(|(id, _)| *id).collect()
    }

    /// Verifies one sealed segment. `throttle` wraps its file in a rate limiter, which should fail once the segment
    /// [is retired](crate::segment_file::SegmentFile::is_retired), because the log then waits for this call. Such a
    /// segment has no live entries, and yields no findings.
    ///
    /// # Errors
    /// The file cannot be read, or the rate limiter aborted the pass.
    pub(crate) fn scrub(
        &self,
        id: SegmentId,
        throttle: impl FnOnce(Arc<dyn DiskFile>, SegmentHandle) -> Arc<dyn DiskFile>,
    ) -> io::Result<Vec<ScrubFinding>> {
        let Some(sealed) = self.sealed(id) else { return Ok(Vec::new()) };
        let file = self.shared.reader(IoClass::Scrubbing).own_file(&sealed.handle)?;
        let found = self.verify(&sealed, throttle(file, sealed.handle.clone()));
        if sealed.handle.is_retired() { Ok(Vec::new()) } else { found }
    }

    fn verify(&self, sealed: &SealedSegment, file: Arc<dyn DiskFile>) -> io::Result<Vec<ScrubFinding>> {
        let id = sealed.handle.id();
        let tier = sealed.handle.tier;
        let stamp = &sealed.handle.stamp;
        let file_path = self.shared.tier(tier).0.full_path(&sealed.handle.path(&self.shared)).display().to_string();
        let finding = |(offset, len): (u64, u64), part: CorruptPart, entries: Vec<(LedgerId, EntryId)>| ScrubFinding {
            file: file_path.clone(),
            offset,
            len,
            part,
            entries,
        };
        let mut found = Vec::new();

        // The header's log number, generation and first sequence number.
        let header = match tier {
            Tier::Log => read_header(&file)?.ok().map(|header| (header.log, header.generation, header.first_sequence)),
            Tier::Sorted => match read_sorted_header(&file)? {
                (Ok(header), false) => Some((header.log, header.generation, 1)),
                // The backup copy of the header is enough for reads, but the lost redundancy is still reported.
                (Ok(_) | Err(_), _) => None,
            },
        };
        if header.is_none_or(|(log, generation, _)| (log, generation) != (stamp.log, id)) {
            found.push(finding((0, BLOCK as u64), CorruptPart::Header, Vec::new()));
        }
        let first_sequence = match tier {
            Tier::Log => header.map(|(_, _, first_sequence)| first_sequence),
            Tier::Sorted => Some(1),
        };
        let scanned = scan(&file, stamp, first_sequence, sealed.file_bytes)?;
        let mut ranges: Vec<(u64, u64)> = scanned.corrupt.iter().map(|range| (range.offset, range.len)).collect();
        if scanned.end < sealed.end {
            ranges.push((scanned.end, sealed.end - scanned.end));
        }

        let is_indexed = read_index(&file, stamp, sealed.file_bytes)?.is_some();
        if !is_indexed {
            // The index summary, or the footer that locates it, is corrupt.
            let index = (sealed.end, sealed.file_bytes - sealed.end);
            found.push(finding(index, CorruptPart::Index, Vec::new()));
        }
        let mut hit: Vec<Vec<(LedgerId, EntryId)>> = vec![Vec::new(); ranges.len()];
        let runs = match &sealed.index.runs {
            Some(runs) => Some(runs.clone()),
            None => sealed.index.pages.read_all(&file, stamp)?,
        };
        let mut is_incomplete = runs.is_none();
        for (ledger, run) in runs.iter().flat_map(SealedRuns::iter) {
            let Some(table) = read_table(&file, &run, stamp)? else {
                is_incomplete = true;
                found.push(finding((run.table_at, run.table_len() as u64), CorruptPart::Index, Vec::new()));
                continue;
            };
            if ranges.is_empty() {
                continue;
            }
            for (entry, location) in table.iter() {
                let from = u64::from(location.offset);
                let at = ranges.iter().position(|(offset, len)| from < offset + len && *offset < location.end());
                let Some(at) = at else { continue };
                // The corruption may affect only the commit's framing, which a read does not need.
                let record = read_aligned(&file, from, location.end())?;
                if !is_record_of(&record, stamp, location, ledger, entry) {
                    hit[at].push((ledger, entry));
                }
            }
        }
        for (range, mut entries) in ranges.into_iter().zip(hit) {
            entries.sort_unstable();
            entries.retain(|(ledger, entry)| self.is_served_from(*ledger, *entry, id));
            found.push(finding(range, CorruptPart::Commits, entries));
        }
        if is_incomplete {
            // Neither the index nor the commits list everything that the segment held.
            let mut corrupt = scanned.corrupt;
            corrupt.extend(self.shared.state.read().lost_tail(id, scanned.end));
            self.shared.state.record_corruption(&sealed.handle, corrupt, None);
        }
        Ok(found)
    }

    fn sealed(&self, id: SegmentId) -> Option<SealedSegment> {
        let state = self.shared.state.read();
        let segment = state.segments.get(&id)?;
        let Index::Sealed(index) = &segment.index else { return None };
        Some(SealedSegment {
            handle: segment.file.handle(),
            file_bytes: segment.file_bytes,
            end: segment.end,
            index: index.clone(),
        })
    }

    /// Whether the entry is live and may be served from this segment.
    fn is_served_from(&self, ledger: LedgerId, entry: EntryId, segment: SegmentId) -> bool {
        // An entry that was written twice is read from the newer segment. Only the bounds of sealed runs are checked,
        // so too many entries may be reported, but never too few.
        let mut newer_runs = Vec::new();
        {
            let state = self.shared.state.read();
            let Some(found) = state.ledgers.get(&ledger).filter(|ledger| !ledger.deleted) else { return false };
            let mut newer = found.segments.iter().skip_while(|id| *id != segment);
            if newer.next().is_none() {
                return false;
            }
            for newer in newer.filter_map(|id| state.segments.get(&id)) {
                match &newer.index {
                    Index::Open(runs) if runs.get(&ledger).is_some_and(|run| run.table.get(entry).is_some()) => {
                        return false;
                    }
                    Index::Open(_) => {}
                    Index::Sealed(index) => newer_runs.extend(index.find(ledger).map(|run| (newer.file.handle(), run))),
                }
            }
        }
        let mut newer_runs =
            newer_runs.into_iter().filter_map(|(newer, run)| self.load_run(ledger, &newer, run).ok()?);
        !newer_runs.any(|run| run.is_dense() && run.covers(entry))
    }
}

/// Returns `None` if the table is corrupt.
fn read_table(file: &Arc<dyn DiskFile>, run: &SealedRun, stamp: &SegmentStamp) -> io::Result<Option<Table>> {
    let bytes = read_aligned(file, run.table_at, run.table_at + run.table_len() as u64)?;
    Ok(Table::decode(&bytes, run, stamp))
}

/// Reads around the page cache, which may hold a good copy of data that is corrupt on disk. Returns fewer bytes only at
/// the end of the file.
pub(crate) fn read_aligned(file: &Arc<dyn DiskFile>, start: u64, end: u64) -> io::Result<Vec<u8>> {
    let from = start / BLOCK as u64 * BLOCK as u64;
    let mut blocks = AlignedBuf::zeroed(round_up(end - from) as usize);
    let read = file.read_at(&mut blocks, from)?;
    let at = (start - from) as usize;
    Ok(blocks.get(at..(at + (end - start) as usize).min(read)).unwrap_or_default().to_vec())
}
