//! Keeps the summaries of sealed segments within [`BookieConfig::summary_bytes`]. A *summary* has one *run* for each
//! ledger with entries in the segment, so a backlog over many topics has millions of runs.
//!
//! Half of the memory holds the runs of the newest segments. Those of older segments are *evicted*, and are read from
//! the file page by page (`run_pages.rs`) through a cache that has the other half. The file is never read while the
//! state is locked.
//!
//! Without a segment's runs, the deletion of a ledger cannot tell how many bytes have died in it. The number of its
//! live runs stays exact, so the segment is freed as early as ever. Its live bytes stay too high until the compactor
//! has [recounted](BookieReader::recount) them.
//!
//! **Invariant:** a run that cannot be read is never taken for absent.

use std::cell::OnceCell;
use std::io;

use bookkeeper_proto::{BookieError, EntryId, LedgerId};
use disk::{DiskFile, OpenMode};

use crate::format::SegmentId;
use crate::index::SealedRun;
use crate::run_pages::{RunPage, RunRef};
use crate::scrub::read_aligned;
use crate::segment_file::{FileOwner, SegmentHandle};
use crate::state::{Candidate, CompactionRole, Index, LogState, Tier};
use crate::state_machine::Change;
use crate::{BookieConfig, BookieReader};

/// This many ledgers are looked up each time that the lock is held, because commits wait for it.
const LEDGERS_PER_LOCK: usize = 1024;

/// Why a run could not be loaded.
#[derive(Debug)]
pub(crate) enum LoadError {
    /// The page was corrupt, so the segment's index has been rebuilt in memory. The next lookup needs no page of it.
    Rebuilt,
    Failed(io::Error),
}

impl BookieConfig {
    /// The limit of the runs that are kept whole, and also that of the cached pages.
    pub(crate) fn half_of_summary_bytes(&self) -> usize {
        self.summary_bytes / 2
    }
}

impl LogState {
    /// Evicts the runs of the oldest segments if all runs together exceed `limit_bytes`.
    pub(crate) fn limit_summaries(&mut self, limit_bytes: usize) {
        if self.summary_bytes <= limit_bytes {
            return;
        }
        // Some room is left, so that not every new segment causes a pass over all.
        let wanted = limit_bytes - limit_bytes / 8;
        let (mut newer, mut kept) = (0, 0);
        for segment in self.segments.values_mut().rev() {
            let bytes = segment.summary_bytes();
            newer += bytes;
            match &mut segment.index {
                // Reads are switched to the output of a merge by the runs in memory.
                Index::Sealed(index) if newer > wanted && segment.role != CompactionRole::Output => index.runs = None,
                Index::Sealed(_) | Index::Open(_) => kept += bytes,
            }
        }
        self.summary_bytes = kept;
    }
}

impl BookieReader {
    /// Returns the bytes of memory that tell which segments hold which ledgers' entries, without the cached pages.
    pub fn summary_memory_bytes(&self) -> usize {
        let state = self.shared.state.read();
        let pages = state.segments.values().map(|segment| match &segment.index {
            Index::Sealed(index) => index.pages.memory_bytes() + segment.summary_bytes(),
            Index::Open(_) => 0,
        });
        pages.chain(state.ledgers.values().map(|ledger| ledger.segments.memory_bytes())).sum()
    }

    /// Like [`LogState::candidates`], and reads the pages that the search needs.
    pub(crate) fn candidates(&self, ledger: LedgerId, entry: EntryId) -> Result<Vec<Candidate>, BookieError> {
        // The search begins again after each read. It makes progress even if the cache keeps nothing.
        let mut loaded = Vec::new();
        loop {
            let (segment, page) = match self.search(ledger, entry, &loaded) {
                Ok(candidates) => return candidates,
                Err(wanted) => wanted,
            };
            match self.load_run(ledger, &segment, RunRef::OnPage(page)) {
                Ok(run) => loaded.push((segment.id(), run)),
                Err(LoadError::Rebuilt) => {}
                // The entry may be elsewhere, so the search goes on without the bounds of this segment.
                Err(LoadError::Failed(_)) => loaded.push((segment.id(), None)),
            }
        }
    }

    /// Like [`LogState::candidates`]. Returns `None` if the search needs a page that is not cached.
    pub(crate) fn cached_candidates(
        &self,
        ledger: LedgerId,
        entry: EntryId,
    ) -> Option<Result<Vec<Candidate>, BookieError>> {
        self.search(ledger, entry, &[]).ok()
    }

    /// Searches without I/O. The error is the first page that was needed and is neither in `loaded` nor cached.
    fn search(
        &self,
        ledger: LedgerId,
        entry: EntryId,
        loaded: &[(SegmentId, Option<SealedRun>)],
    ) -> Result<Result<Vec<Candidate>, BookieError>, (SegmentHandle, RunPage)> {
        let wanted = OnceCell::new();
        let on_page = |file: &FileOwner, page: &RunPage| {
            let known = loaded.iter().find(|(segment, _)| *segment == file.id()).map(|(_, run)| *run);
            let known = known.or_else(|| self.cached_run(ledger, file.id(), page));
            if known.is_none() {
                wanted.get_or_init(|| (file.handle(), *page));
            }
            known.flatten()
        };
        let state = self.shared.state.read();
        let possible = state.possible_segments(ledger, entry, on_page);
        match wanted.into_inner() {
            Some(wanted) => Err(wanted),
            None => Ok(state.candidates(ledger, entry, possible)),
        }
    }

    /// The outer `None` means that the page is not cached.
    fn cached_run(&self, ledger: LedgerId, segment: SegmentId, page: &RunPage) -> Option<Option<SealedRun>> {
        self.shared.run_pages.lock().get((segment, page.first), ()).map(|runs| runs.get(ledger))
    }

    /// Returns the ledger's run in the segment, or `None` if it has none. The state must not be locked.
    pub(crate) fn load_run(
        &self,
        ledger: LedgerId,
        segment: &SegmentHandle,
        run: RunRef,
    ) -> Result<Option<SealedRun>, LoadError> {
        let page = match run {
            RunRef::Known(run) => return Ok(Some(run)),
            RunRef::OnPage(page) => page,
        };
        if let Some(run) = self.cached_run(ledger, segment.id(), &page) {
            return Ok(run);
        }
        let stamp = &segment.stamp;
        let runs = self.read_or_rebuild(segment, || {
            let mut bytes = vec![0; page.len];
            let read = self.file(segment, OpenMode::Read)?.read_at(&mut bytes, page.at)?;
            if let Some(runs) = page.decode(&bytes[..read], stamp) {
                return Ok(Some(runs));
            }
            // The page cache may be older than a direct write.
            let file = self.file(segment, OpenMode::Direct)?.shared();
            Ok(page.decode(&read_aligned(&file, page.at, page.at + page.len as u64)?, stamp))
        })?;
        let (run, bytes) = (runs.get(ledger), runs.memory_bytes() + 128);
        self.shared.run_pages.lock().insert((stamp.generation, page.first), (), runs, bytes);
        Ok(run)
    }

    /// Returns each ledger with entries in the segment, with the length of their records.
    pub(crate) fn run_sizes(&self, segment: &SegmentHandle) -> io::Result<Vec<(LedgerId, u64)>> {
        let pages = {
            let state = self.shared.state.read();
            let found = state.segment(segment);
            let Some(pages) = found.evicted_pages() else { return Ok(found.run_sizes().collect()) };
            pages.clone()
        };
        match self.read_or_rebuild(segment, || pages.read_all(&self.own_file(segment)?, &segment.stamp)) {
            Ok(runs) => Ok(runs.iter().map(|(ledger, run)| (ledger, run.bytes)).collect()),
            Err(LoadError::Rebuilt) => self.run_sizes(segment),
            Err(LoadError::Failed(error)) => Err(error),
        }
    }

    /// Like [`Self::run_sizes`], without the ledgers that are deleted or have moved.
    pub(crate) fn live_run_sizes(&self, segment: &SegmentHandle) -> io::Result<Vec<(LedgerId, u64)>> {
        let mut live = Vec::new();
        for runs in self.run_sizes(segment)?.chunks(LEDGERS_PER_LOCK) {
            let state = self.shared.state.read();
            live.extend(
                runs.iter()
                    .filter(|(id, _)| state.ledgers.get(id).is_some_and(|it| it.segments.contains(segment.id()))),
            );
        }
        Ok(live)
    }

    /// Returns the run in the sorted tier from which the first entry of this run is read instead. A ledger that has moved
    /// out of a log segment lists both after a restart. What cannot be read counts as no copy.
    pub(crate) fn sorted_copy(
        &self,
        ledger: LedgerId,
        segment: &SegmentHandle,
        run: &SealedRun,
    ) -> Option<(SegmentHandle, SealedRun)> {
        let newer = |candidate| match candidate {
            Candidate::InSealedRun(other, copy) if other.id() != segment.id() => Some((other, copy)),
            Candidate::InSealedRun(..) | Candidate::At(..) | Candidate::InMemory(_) => None,
        };
        let newer = self.candidates(ledger, run.first).ok()?.into_iter().map_while(newer);
        newer.filter(|(other, _)| other.tier == Tier::Sorted).find_map(|(other, copy)| {
            let copy = self.load_run(ledger, &other, copy).ok()?.filter(|copy| copy.covers(run.first))?;
            self.table(ledger, run.first, &other, &copy).ok()?.get(run.first)?;
            Some((other, copy))
        })
    }

    /// Corrects the live bytes of a segment in which runs have died while they were evicted.
    pub(crate) fn recount(&self, id: SegmentId) -> io::Result<()> {
        let Some(segment) = self.handle(id) else { return Ok(()) };
        let runs_before = self.shared.state.read().segment(&segment).live.runs();
        let bytes = self.live_run_sizes(&segment)?.iter().map(|(_, bytes)| bytes).sum();
        self.shared.post(Change::Recounted { segment: id, runs_before, bytes });
        Ok(())
    }

    /// Runs `read`, which returns `None` if evicted runs are corrupt in the file. The index is then rebuilt from the
    /// commits, unless another thread has done that.
    fn read_or_rebuild<T>(
        &self,
        segment: &SegmentHandle,
        read: impl FnOnce() -> io::Result<Option<T>>,
    ) -> Result<T, LoadError> {
        if let Some(found) = read().map_err(LoadError::Failed)? {
            return Ok(found);
        }
        let is_evicted = self.shared.state.read().segment(segment).evicted_pages().is_some();
        if is_evicted {
            let scanned = self.scan_instead_of_index(segment).map_err(LoadError::Failed)?;
            self.shared.state.record_corruption(segment, scanned.corrupt, Some(scanned.runs));
        }
        Err(LoadError::Rebuilt)
    }
}

/// How much of a segment is live, that is, belongs to ledgers that are not deleted and are still read from it.
///
/// Invariant: the bytes are never too few, and they are 0 exactly if there is no live run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Live {
    /// How often the segment occurs in the segment lists of all ledgers.
    runs: u64,
    bytes: u64,
    /// Whether `bytes` includes runs of unknown size that have died.
    needs_recount: bool,
}

impl Live {
    pub(crate) fn runs(self) -> u64 {
        self.runs
    }

    /// An upper bound on the length of the live records.
    pub(crate) fn bytes(self) -> u64 {
        self.bytes
    }

    pub(crate) fn is_dead(self) -> bool {
        self.runs == 0
    }

    pub(crate) fn needs_recount(self) -> bool {
        self.needs_recount
    }

    pub(crate) fn add_run(&mut self, bytes: u64) {
        self.runs += 1;
        self.bytes += bytes;
    }

    /// Adds to a run that has been counted.
    pub(crate) fn add_bytes(&mut self, bytes: u64) {
        self.bytes += bytes;
    }

    /// `bytes` is `None` if the run is evicted.
    pub(crate) fn remove_run(&mut self, bytes: Option<u64>) {
        self.runs = self.runs.checked_sub(1).expect("a run is counted while its ledger lists the segment");
        self.needs_recount |= bytes.is_none();
        self.lower_to(self.bytes.saturating_sub(bytes.unwrap_or(0)));
    }

    /// `bytes` were counted since there were `runs_before` runs. Runs that died meanwhile may be included.
    pub(crate) fn recounted(&mut self, runs_before: u64, bytes: u64) {
        self.needs_recount = self.runs != runs_before;
        self.lower_to(bytes);
    }

    fn lower_to(&mut self, bytes: u64) {
        if self.runs == 0 {
            *self = Live::default();
        } else {
            // An index that was rebuilt from corrupt commits may lack whole runs.
            self.bytes = self.bytes.min(bytes.max(1));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn live_bytes_are_never_too_few_and_end_with_the_last_run() {
        let mut live = Live::default();
        [100, 20, 3, 4].into_iter().for_each(|bytes| live.add_run(bytes));
        let shown = |live: Live| (live.runs, live.bytes, live.needs_recount);
        live.remove_run(Some(20));
        assert_eq!(shown(live), (3, 107, false));
        live.remove_run(None);
        assert_eq!(shown(live), (2, 107, true));
        // A run dies during the recount.
        live.remove_run(None);
        live.recounted(2, 7);
        assert_eq!(shown(live), (1, 7, true));
        live.recounted(1, 4);
        assert_eq!(shown(live), (1, 4, false));
        live.remove_run(None);
        live.recounted(1, 4);
        assert_eq!(shown(live), (0, 0, false));
    }
}
