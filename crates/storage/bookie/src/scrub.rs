//! Reads what lies on the disk for a long time and verifies its checksums, before somebody misses it.
//!
//! A pass takes the sealed segments one after the other: header, all commits, index. Whoever runs it gives a file that is read at a bounded
//! rate. Entries whose bytes are damaged are answered with an error by the read itself; what a pass adds is that it is known while other
//! bookies still have their copies.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bookkeeper_proto::{EntryId, LedgerId};
use disk::{AlignedBuf, BLOCK, DiskFile, OpenMode};

use crate::BookieReader;
use crate::damage::DamagedRange;
use crate::format::{SegmentId, Stamp, round_up};
use crate::index::{SealedRun, Table};
use crate::open::{read_header, read_index, read_sorted_header};
use crate::reader::is_record_of;
use crate::scan::scan;
use crate::sealed_runs::SealedRuns;
use crate::state::{Index, Tier};

/// How a storage looks for damage.
#[derive(Clone, Debug, PartialEq)]
pub struct ScrubConfig {
    /// What a pass reads at most, in each folder; with it a pass over 3 TB takes a week.
    pub bytes_per_second: u64,
    /// From the beginning of one pass to that of the next; a pass that takes longer is followed by the next one at once.
    pub interval: Duration,
    /// From the start to the first pass. When passes were made is not remembered over restarts.
    pub first_after: Duration,
}

impl Default for ScrubConfig {
    fn default() -> Self {
        const HOUR: Duration = Duration::from_secs(3600);
        ScrubConfig { bytes_per_second: 5_000_000, interval: 7 * 24 * HOUR, first_after: HOUR }
    }
}

/// Which part of a segment is damaged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DamagedPart {
    /// The other segments say the same; nothing is lost.
    Header,
    /// The entries that are named with it are lost here.
    Commits,
    /// The commits say the same; reads are slower.
    Index,
}

/// A stretch of a file that is not what was written.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ScrubFinding {
    pub file: String,
    /// In bytes.
    pub offset: u64,
    /// In bytes.
    pub len: u64,
    pub part: DamagedPart,
    /// Entries of ledgers that are not deleted, whose only copy here is damaged; sorted.
    pub entries: Vec<(LedgerId, EntryId)>,
}

impl ScrubFinding {
    /// The ledgers with damaged entries, sorted.
    pub fn ledgers(&self) -> Vec<LedgerId> {
        let mut ledgers: Vec<LedgerId> = self.entries.iter().map(|(ledger, _)| *ledger).collect();
        ledgers.dedup();
        ledgers
    }
}

/// A sealed segment, as it is known.
struct Sealed {
    stamp: Stamp,
    file_bytes: u64,
    /// Where its commits end.
    end: u64,
    runs: SealedRuns,
}

impl BookieReader {
    /// The sealed segments, oldest first.
    pub(crate) fn sealed_segments(&self) -> Vec<SegmentId> {
        let state = self.shared.state.read();
        let is_sealed = |index: &Index| matches!(index, Index::Sealed(_));
        state.segments.iter().filter(|(_, segment)| is_sealed(&segment.index)).map(|(id, _)| *id).collect()
    }

    /// Verifies one sealed segment; `paced` puts a brake on its file. Nothing is found in a segment that was freed meanwhile.
    ///
    /// # Errors
    /// The file cannot be read, or the brake gave up.
    pub(crate) fn scrub(
        &self,
        id: SegmentId,
        paced: impl FnOnce(Arc<dyn DiskFile>) -> Arc<dyn DiskFile>,
    ) -> io::Result<Vec<ScrubFinding>> {
        let Some(sealed) = self.sealed(id) else { return Ok(Vec::new()) };
        let found = self.verify(id, &sealed, paced);
        // Once it is written anew its file looks like anything.
        let is_still_there = self.sealed(id).is_some_and(|now| now.stamp == sealed.stamp);
        if is_still_there { found } else { Ok(Vec::new()) }
    }

    fn verify(
        &self,
        id: SegmentId,
        sealed: &Sealed,
        paced: impl FnOnce(Arc<dyn DiskFile>) -> Arc<dyn DiskFile>,
    ) -> io::Result<Vec<ScrubFinding>> {
        let (tier, path) = self.shared.place_of(id).ok_or(io::ErrorKind::NotFound)?;
        let disk = self.shared.tier(tier).0;
        let file = paced(disk.open(&path, OpenMode::Direct)?);
        let file_path = disk.full_path(&path).display().to_string();
        let finding = |(offset, len): (u64, u64), part: DamagedPart, entries: Vec<(LedgerId, EntryId)>| ScrubFinding {
            file: file_path.clone(),
            offset,
            len,
            part,
            entries,
        };
        let mut found = Vec::new();

        // Of whom it is, and the number of its first commit.
        let header = match tier {
            Tier::Log => read_header(&file)?.ok().map(|header| (header.log, header.generation, header.first_sequence)),
            Tier::Sorted => match read_sorted_header(&file)? {
                (Ok(header), false) => Some((header.log, header.generation, 1)),
                // What its copy says is enough, but is one less.
                (Ok(_) | Err(_), _) => None,
            },
        };
        if header.is_none_or(|(log, generation, _)| (log, generation) != (sealed.stamp.log, id)) {
            found.push(finding((0, BLOCK as u64), DamagedPart::Header, Vec::new()));
        }
        let first_sequence = match tier {
            Tier::Log => header.map(|(_, _, first_sequence)| first_sequence),
            Tier::Sorted => Some(1),
        };
        let scanned = scan(&file, &sealed.stamp, first_sequence, sealed.file_bytes)?;
        let mut ranges: Vec<(u64, u64)> = scanned.damaged.iter().map(|range| (range.offset, range.len)).collect();
        if scanned.end < sealed.end {
            ranges.push((scanned.end, sealed.end - scanned.end));
        }

        let is_indexed = read_index(&file, &sealed.stamp, sealed.file_bytes)?.is_some();
        if !is_indexed {
            // Its summary or the footer that leads to it.
            let index = (sealed.end, sealed.file_bytes - sealed.end);
            found.push(finding(index, DamagedPart::Index, Vec::new()));
        }
        let mut hit: Vec<Vec<(LedgerId, EntryId)>> = vec![Vec::new(); ranges.len()];
        let mut bad_tables = 0;
        for (ledger, run) in sealed.runs.iter() {
            let Some(table) = read_table(&file, &run, &sealed.stamp)? else {
                bad_tables += 1;
                found.push(finding((run.table_at, run.table_len() as u64), DamagedPart::Index, Vec::new()));
                continue;
            };
            if ranges.is_empty() {
                continue;
            }
            for (entry, location) in table.iter() {
                let from = u64::from(location.offset);
                let at = ranges.iter().position(|(offset, len)| from < offset + len && *offset < location.end());
                let Some(at) = at else { continue };
                // What is damaged may be what leads to it, which a read does not need.
                let record = read_aligned(&file, from, location.end())?;
                if !is_record_of(&record, &sealed.stamp, location, ledger, entry) {
                    hit[at].push((ledger, entry));
                }
            }
        }
        for (range, mut entries) in ranges.into_iter().zip(hit) {
            entries.sort_unstable();
            entries.retain(|(ledger, entry)| self.is_served_from(*ledger, *entry, id));
            found.push(finding(range, DamagedPart::Commits, entries));
        }
        if bad_tables > 0 && !scanned.damaged.is_empty() {
            // Neither index nor commits can tell all that was there.
            self.mark_damaged(&sealed.stamp, &scanned.damaged);
        }
        Ok(found)
    }

    fn sealed(&self, id: SegmentId) -> Option<Sealed> {
        let state = self.shared.state.read();
        let segment = state.segments.get(&id)?;
        let Index::Sealed(runs) = &segment.index else { return None };
        Some(Sealed { stamp: segment.stamp, file_bytes: segment.file_bytes, end: segment.end, runs: runs.clone() })
    }

    /// Whether the entry is wanted, and this segment may be where it is read.
    fn is_served_from(&self, ledger: LedgerId, entry: EntryId, segment: SegmentId) -> bool {
        let state = self.shared.state.read();
        let Some(found) = state.ledgers.get(&ledger).filter(|ledger| !ledger.deleted) else { return false };
        // Written twice, it is read from the newer one. Only the end of the runs is looked at: an entry too many is reported, none too few.
        let newer = found.segments.iter().rev().take_while(|id| **id != segment);
        found.segments.contains(&segment)
            && !newer.filter_map(|id| state.segments.get(id)).any(|newer| match &newer.index {
                Index::Open(runs) => runs.get(&ledger).is_some_and(|run| run.table.get(entry).is_some()),
                Index::Sealed(runs) => {
                    runs.get(ledger).is_some_and(|run| run.is_dense() && (run.first..=run.last).contains(&entry))
                }
            })
    }

    pub(crate) fn mark_damaged(&self, stamp: &Stamp, damaged: &[DamagedRange]) {
        let mut state = self.shared.state.write();
        if let Some(segment) = state.segments.get_mut(&stamp.generation)
            && segment.damaged.is_empty()
            && matches!(segment.index, Index::Sealed(_))
        {
            segment.damaged = damaged.to_vec();
            state.damaged.insert(stamp.generation);
        }
    }
}

/// `None`: it is not what was written.
fn read_table(file: &Arc<dyn DiskFile>, run: &SealedRun, stamp: &Stamp) -> io::Result<Option<Table>> {
    let bytes = read_aligned(file, run.table_at, run.table_at + run.table_len() as u64)?;
    Ok(Table::decode(&bytes, run, stamp))
}

/// Around the page cache, which may know better than the disk. Fewer bytes only at the end of the file.
fn read_aligned(file: &Arc<dyn DiskFile>, start: u64, end: u64) -> io::Result<Vec<u8>> {
    let from = start / BLOCK as u64 * BLOCK as u64;
    let mut blocks = AlignedBuf::zeroed(round_up(end - from) as usize);
    let read = file.read_at(&mut blocks, from)?;
    let at = (start - from) as usize;
    Ok(blocks.get(at..(at + (end - start) as usize).min(read)).unwrap_or_default().to_vec())
}
