//! Finds the log segments to sort although their entries are live.
//!
//! The entries of a ledger are *scattered* if the gaps between them cost a reader more than the entries themselves. A
//! segment is sorted when it has rested for a while and enough of it is scattered. With less, only the scattered
//! ledgers move. Entries that their writer has
//! [reported as consumed](bookkeeper_proto::EntryBuf::is_caught_up) do not count, because nobody will read them.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bookkeeper_proto::{EntryId, LedgerId};

use super::choice::Candidate;
use super::is_candidate;
use crate::BookieReader;
use crate::format::SegmentId;
use crate::index::Table;
use crate::segment_file::SegmentHandle;
use crate::span_cache::READ_COST_BYTES;
use crate::state::{Index, Tier};
use crate::summaries::LoadError;

/// A longer gap costs no more than this, because another read skips it.
const MAX_GAP_BYTES: u64 = READ_COST_BYTES;
/// A segment is judged by the runs of this many evenly spaced live bytes.
const SAMPLES: u64 = 32;
/// A whole segment is rewritten if this fraction of its live bytes is scattered. A smaller part leaves too few dead bytes
/// behind for a major compaction to rewrite the rest.
const MIN_SCATTERED_SHARE: f64 = 0.125;
/// A merge keeps a descriptor for each source, and small parts of any number of segments would fit into one.
const MAX_SOURCES: usize = 64;
/// The number of segments that one step judges.
const JUDGED_PER_STEP: usize = 8;
/// The active segment is sealed early only if its live bytes are at least the segment size divided by this.
const EARLY_SEAL_DIVISOR: u64 = 32;

/// What is known about the log's segments.
#[derive(Default)]
pub(super) struct Sorting(BTreeMap<SegmentId, Watched>);

struct Watched {
    /// Where the commits ended when the segment was last seen to grow by a sixteenth, and when that was.
    end: u64,
    grown_at: Duration,
    verdict: Option<Verdict>,
}

struct Verdict {
    scattered: Scattered,
    live_bytes: u64,
    was_active: bool,
}

/// What to sort of a segment.
enum Scattered {
    Nothing,
    /// These ledgers, in order, with the length and the number of their records.
    Part {
        ledgers: Arc<[LedgerId]>,
        bytes: u64,
        entries: u64,
    },
    Whole,
}

/// What sorting needs next.
#[derive(Debug, Default)]
pub(super) struct SortingWork {
    /// Whether further segments must be judged before `sources` is complete.
    pub(super) is_incomplete: bool,
    /// The sealed segments to merge.
    pub(super) sources: Vec<SegmentId>,
    /// The active segment, if it must be sealed to be sorted.
    pub(super) to_seal: Option<SegmentId>,
    /// When the next segment will have rested.
    pub(super) due: Option<Duration>,
}

/// Whether an active segment with this many live bytes may be sealed early to be sorted.
pub(crate) fn is_worth_sealing(live_bytes: u64, segment_bytes: u64) -> bool {
    live_bytes >= segment_bytes / EARLY_SEAL_DIVISOR
}

impl Verdict {
    fn is_outdated(&self, live_bytes: u64, is_active: bool) -> bool {
        match self.scattered {
            Scattered::Nothing => live_bytes <= self.live_bytes / 2,
            Scattered::Part { .. } => self.was_active != is_active,
            Scattered::Whole => false,
        }
    }
}

impl Watched {
    fn scattered(&self) -> &Scattered {
        self.verdict.as_ref().map_or(&Scattered::Nothing, |verdict| &verdict.scattered)
    }
}

impl Sorting {
    /// Judges some segments that have not grown for `rest`, and returns up to about `batch_bytes` of them. The newest
    /// come first, so that a large store of an earlier release does not delay them.
    pub(super) fn step(
        &mut self,
        reader: &BookieReader,
        now: Duration,
        rest: Duration,
        batch_bytes: u64,
    ) -> SortingWork {
        let (mut work, mut judged, mut bytes) = (SortingWork::default(), 0, 0);
        for (id, live_bytes, is_active) in self.watch(reader, now) {
            let Some(watched) = self.0.get_mut(&id) else { continue };
            let due = watched.grown_at + rest;
            if now < due {
                work.due = Some(work.due.map_or(due, |other| other.min(due)));
                continue;
            }
            if watched.verdict.as_ref().is_none_or(|verdict| verdict.is_outdated(live_bytes, is_active)) {
                if judged == JUDGED_PER_STEP {
                    work.is_incomplete = true;
                    break;
                }
                judged += 1;
                // Whoever needs the entries reports an index that cannot be read.
                let scattered = judge(reader, id).unwrap_or(Scattered::Nothing);
                watched.verdict = Some(Verdict { scattered, live_bytes, was_active: is_active });
            }
            let moved_bytes = match watched.scattered() {
                Scattered::Nothing => continue,
                Scattered::Part { bytes, .. } => *bytes,
                Scattered::Whole => live_bytes,
            };
            if is_active {
                work.to_seal = Some(id);
            } else if bytes > 0 && bytes + moved_bytes > batch_bytes || work.sources.len() == MAX_SOURCES {
                break;
            } else {
                bytes += moved_bytes;
                work.sources.push(id);
            }
        }
        work
    }

    /// Lets a candidate count with only what sorting would move.
    pub(super) fn reduce_to_part(&self, candidate: &mut Candidate) {
        if let Some(Scattered::Part { bytes, entries, .. }) = self.0.get(&candidate.id).map(Watched::scattered) {
            candidate.live_bytes = candidate.live_bytes.min(*bytes);
            candidate.entries = *entries;
        }
    }

    /// Returns the ledgers to move if they are not all. The segment is judged again after its merge, which may fail.
    pub(super) fn take_part(&mut self, id: SegmentId) -> Option<Arc<[LedgerId]>> {
        match self.0.get_mut(&id)?.verdict.take()?.scattered {
            Scattered::Part { ledgers, .. } => Some(ledgers),
            Scattered::Nothing | Scattered::Whole => None,
        }
    }

    /// Notes the growth of the segments. Returns those that could be sorted, newest first, each with its live bytes and
    /// whether it is the active one.
    fn watch(&mut self, reader: &BookieReader, now: Duration) -> Vec<(SegmentId, u64, bool)> {
        let state = reader.shared.state.read();
        self.0.retain(|id, _| state.segments.contains_key(id));
        let mut found = Vec::new();
        let of_log = state.segments.iter().rev().filter(|(_, segment)| segment.tier == Tier::Log);
        for (index, (id, segment)) in of_log.enumerate() {
            let live_bytes = segment.live.bytes();
            let is_active = index == 0
                && matches!(segment.index, Index::Open(_))
                && segment.corrupt.is_empty()
                && is_worth_sealing(live_bytes, reader.shared.config.segment_bytes);
            if live_bytes == 0 || !is_active && !is_candidate(segment) {
                continue;
            }
            if self.0.get(id).is_none_or(|watched| segment.end > watched.end + watched.end / 16) {
                self.0.insert(*id, Watched { end: segment.end, grown_at: now, verdict: None });
            }
            found.push((*id, live_bytes, is_active));
        }
        found
    }
}

fn judge(reader: &BookieReader, id: SegmentId) -> io::Result<Scattered> {
    let Some(segment) = reader.handle(id) else { return Ok(Scattered::Nothing) };
    let mut runs = reader.live_run_sizes(&segment)?;
    runs.sort_unstable();
    let total: u64 = runs.iter().map(|(_, bytes)| bytes).sum();
    if is_much_scattered(reader, &segment, &runs, total)? {
        return Ok(Scattered::Whole);
    }
    let mut ledgers = Vec::new();
    let mut bytes = 0;
    let mut entries = 0;
    // The samples have shown that no larger run is mostly scattered.
    runs.retain(|(_, bytes)| *bytes as f64 <= 2.0 * MIN_SCATTERED_SHARE * total as f64);
    for (ledger, run_bytes) in runs {
        if let Some((table, consumed_below)) = table_if_in_doubt(reader, &segment, ledger, run_bytes)?
            && scattered_bytes(&table, consumed_below) > run_bytes / 2
        {
            ledgers.push(ledger);
            bytes += run_bytes;
            entries += table.len() as u64;
        }
    }
    if entries == 0 || entries < reader.shared.config.compaction.min_part_entries {
        return Ok(Scattered::Nothing);
    }
    Ok(Scattered::Part { ledgers: ledgers.into(), bytes, entries })
}

/// Whether enough of the `total` bytes of these runs are scattered to rewrite all. It reads at most [`SAMPLES`] tables.
fn is_much_scattered(
    reader: &BookieReader,
    segment: &SegmentHandle,
    runs: &[(LedgerId, u64)],
    total: u64,
) -> io::Result<bool> {
    let samples_below = |bytes: u64| (bytes * SAMPLES + total / 2) / total.max(1);
    let (mut before, mut scattered) = (0, 0.0);
    for &(ledger, bytes) in runs {
        let samples = samples_below(before + bytes) - samples_below(before);
        before += bytes;
        if samples > 0
            && let Some((table, consumed_below)) = table_if_in_doubt(reader, segment, ledger, bytes)?
        {
            scattered += samples as f64 * scattered_bytes(&table, consumed_below) as f64 / bytes as f64;
            if scattered >= SAMPLES as f64 * MIN_SCATTERED_SHARE {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// Returns the table of a run of `bytes` and its ledger's first entry that may not be consumed, unless the summary shows
/// that the run is not scattered, or it has moved before a restart.
fn table_if_in_doubt(
    reader: &BookieReader,
    handle: &SegmentHandle,
    ledger: LedgerId,
    bytes: u64,
) -> io::Result<Option<(Table, EntryId)>> {
    let state = reader.shared.state.read();
    let Some(consumed_below) = state.ledgers.get(&ledger).map(|found| found.consumed_below) else { return Ok(None) };
    let segment = state.segment(handle);
    if 2 * bytes >= segment.end {
        return Ok(None);
    }
    let run = match &segment.index {
        Index::Open(runs) => return Ok(runs.get(&ledger).map(|run| (run.table.clone(), consumed_below))),
        Index::Sealed(index) => index.find(ledger),
    };
    drop(state);
    match run.map(|run| reader.load_run(ledger, handle, run)) {
        Some(Ok(Some(run)))
            if run.last > consumed_below.max(run.first)
                && bytes < u64::from(run.count) * MAX_GAP_BYTES
                && reader.sorted_copy(ledger, handle, &run).is_none() =>
        {
            Ok(Some((reader.load_table(ledger, handle, &run)?, consumed_below)))
        }
        Some(Err(LoadError::Failed(error))) => Err(error),
        None | Some(Ok(_) | Err(LoadError::Rebuilt)) => Ok(None),
    }
}

/// Returns the length of the records from the entry `first` on if they are scattered, and otherwise 0.
fn scattered_bytes(table: &Table, first: EntryId) -> u64 {
    let (mut bytes, mut gaps, mut end) = (0, 0, None);
    for (_, location) in table.iter().filter(|(entry, _)| *entry >= first) {
        let offset = u64::from(location.offset);
        // No read goes backwards.
        gaps += end.map_or(0, |end| offset.checked_sub(end).unwrap_or(u64::MAX).min(MAX_GAP_BYTES));
        bytes += location.end() - offset;
        end = Some(location.end());
    }
    if gaps > bytes { bytes } else { 0 }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::RECORD_HEAD_LEN;
    use crate::index::Location;

    #[test]
    fn entries_are_scattered_if_their_gaps_cost_more_than_they_do() {
        // Of 100 records of `kb` each, `together` are adjacent and then a gap follows. The result is in KB.
        for (kb, together, gap_kb, first, expected) in [
            (1, 100, 0, 0, 0),
            (1, 1, 99, 0, 100),
            (1, 1, 3, 0, 100),
            (1, 10, 2, 0, 0),
            (1, 10, 990, 0, 100),
            (1, 50, 990, 0, 0),
            (10, 1, 990, 0, 1000),
            (40, 1, 990, 0, 0),
            (1, 1, 99, 90, 10),
            (1, 1, 99, 100, 0),
        ] {
            let mut table = Table::default();
            for entry in 0..100 {
                let offset = (entry * kb + entry / together * gap_kb) << 10;
                table.insert(EntryId(entry.into()), Location { offset, len: (kb << 10) - RECORD_HEAD_LEN as u32 });
            }
            assert_eq!(scattered_bytes(&table, EntryId(first)) >> 10, expected, "{kb} {together} {gap_kb} {first}");
        }
    }
}
