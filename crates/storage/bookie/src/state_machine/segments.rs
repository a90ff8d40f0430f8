//! The life cycle of log segments: opening, sealing, freeing and recycling them, and what happens when there is no disk
//! space for another.
//!
//! A *segment* is one file of the log. The *active* one receives commits until it is *sealed* with its index. A segment
//! is *dead* once the ledgers of all its entries are deleted or compaction has moved the entries. A *collection* frees
//! dead segments: their files are removed, or kept in a *pool* for reuse. A segment with a handle (`segment_file.rs`) is
//! left for the collection that the drop of its last handle requests.

use std::collections::btree_map::Entry;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bookkeeper_proto::LedgerId;
use disk::{AlignedBuf, BLOCK, DiskFile, OpenMode, SyncPoint};

use super::{
    BookieStateMachine, CommitPlan, FreeFile, Mode, SYNC_FREED_NAME, SYNC_SEGMENT_HEADER, SYNC_SEGMENT_NAME, Writer,
    is_full,
};
use crate::BookieConfig;
use crate::commit_stats::micros;
use crate::compaction::{is_worth_sealing, reclaimable_bytes};
use crate::corruption::Trail;
use crate::format::{
    COMMIT_HEADER_LEN, FORMAT_VERSION, Header, MAX_LAC_BLOB_LEN, RECORD_HEAD_LEN, STATE_LEN, SegmentId, SegmentStamp,
    StateRecord, round_up,
};
use crate::index::{self, index_bound, state_bound};
use crate::reader::Shared;
use crate::run_pages::SealedIndex;
use crate::sealed_runs::SealedRuns;
use crate::segment_file::FileOwner;
use crate::state::{CompactionRole, Index, LogState, Segment, Tier, file_name};
use crate::stats::Counters;

/// How far ahead of the commits blocks are prefilled with zeros, and the largest step. A commit that arrives during a
/// step must wait, so the scheduler chooses smaller ones on a slow disk.
const PREFILL_BYTES: u64 = 4 << 20;
const PREFILL_STEP_BYTES: u64 = 256 << 10;
/// Reclaiming less than this does not justify sealing a segment or compacting ahead of schedule.
const MIN_RECLAIM_BYTES: u64 = 3 << 20;
/// One collection frees segments until their [ledger counts](Segment::ledger_count), here called rows, total about this
/// many, which takes a few milliseconds. With interleaved ledgers, thousands of segments can become dead at once.
const FREED_ROWS: usize = 50_000;
/// The fixed cost of freeing one segment, expressed in rows.
const ROWS_PER_FILE: usize = 500;
/// The cost of freeing a segment is multiplied by this if its runs must be read from the file.
const EVICTED_FACTOR: usize = 4;

impl BookieStateMachine {
    /// Whether `bytes` more of records fit into the active segment after the planned ones.
    pub(super) fn fits(&self, state: &LogState, plan: &CommitPlan, bytes: usize) -> bool {
        let Some(writer) = &self.writer else { return false };
        let ledgers = match state.segments.get(&writer.stamp.generation).map(|segment| &segment.index) {
            Some(Index::Open(runs)) => runs.len() as u64,
            _ => 0,
        };
        let trail = RECORD_HEAD_LEN + Trail::max_len(plan.bytes + bytes);
        let commit = round_up((COMMIT_HEADER_LEN + trail + plan.bytes + bytes) as u64);
        let states = writer.state_bytes + plan.state_bytes + state_bound(MAX_LAC_BLOB_LEN);
        let index = index_bound(writer.entries + plan.entries + 1, ledgers + plan.records.len() as u64 + 1, states);
        writer.end + commit + index + BLOCK as u64 <= writer.file_bytes
    }

    /// Ensures that there is an active segment with space for `bytes` of records, and disk space for `for_entries`
    /// bytes of entries. Otherwise sets the mode that explains why not.
    pub(super) fn ensure_space(&mut self, bytes: usize, for_entries: Option<usize>) {
        if matches!(self.mode, Mode::Failed(_)) {
            return;
        }
        if !self.fits(&self.shared.state.read(), &CommitPlan::default(), bytes) {
            match self.roll_over(for_entries.is_some()) {
                Ok(()) => {}
                Err(error) if is_full(&error) => {
                    // Deletions and fences justify opening a segment out of the reserve. Entries may use it too until
                    // the reserve is reached, which is checked below.
                    if let Err(error) = self.open_segment(false) {
                        self.set_mode(Mode::Failed(format!("cannot open a segment: {error}").into()));
                    }
                }
                Err(error) => self.set_mode(Mode::Failed(format!("cannot open a segment: {error}").into())),
            }
        }
        if let Some(bytes) = for_entries
            && self.mode == Mode::Writable
            && !self.has_space(bytes as u64)
        {
            self.set_mode(Mode::Full);
        }
    }

    /// Seals the active segment, if there is one, and opens the next. A slow disk gets both at once. Their order does not
    /// matter, because a seal has no fsync.
    fn roll_over(&mut self, for_entries: bool) -> io::Result<()> {
        let Some(full) = self.writer.take_if(|_| self.commit_limit.has_grown()) else {
            self.seal();
            return self.open_segment(for_entries);
        };
        let shared = self.shared.clone();
        let seal = || {
            Self::seal_segment(&shared, full.stamp.generation, &full.file);
            Ok(())
        };
        let [_, opened] = (self.join)(&seal, &mut || self.open_segment(for_entries));
        self.may_collect = true;
        shared.compaction.wake_compactor();
        opened
    }

    /// Whether the disk has space for `bytes` more in the active segment. A recycled file is no exception; see
    /// [`FreeFile::is_allocated`].
    pub(super) fn has_space(&mut self, bytes: u64) -> bool {
        let Some(writer) = &self.writer else { return false };
        let interval = self.shared.config.reserve_bytes / 8;
        if writer.unchecked_bytes + bytes < interval && self.mode == Mode::Writable {
            return true;
        }
        self.include_active_segment();
        let left = self.shared.measure_entry_room();
        if let Some(writer) = &mut self.writer {
            // The next check comes before entries can reach the reserve. Each byte may also add one to the largest merge.
            writer.unchecked_bytes = interval.saturating_sub(left.unwrap_or(0) / 2);
        }
        left.is_some_and(|left| left >= bytes)
    }

    /// Keeps space free for a merge of the active segment too.
    pub(super) fn include_active_segment(&self) {
        let Some(writer) = &self.writer else { return };
        if let Some(active) = self.shared.state.read().segments.get(&writer.stamp.generation) {
            self.shared.headroom.include(active);
        }
    }

    pub(super) fn set_mode(&mut self, mode: Mode) {
        if self.mode == mode {
            return;
        }
        match &mode {
            Mode::Writable => tracing::info!("bookie accepts entries again"),
            Mode::Full => tracing::warn!("disk is full: bookie refuses entries until there is space again"),
            Mode::Failed(reason) => tracing::error!(%reason, "bookie is read-only"),
        }
        Counters::set(&self.shared.counters.read_only, u64::from(mode != Mode::Writable));
        self.shared.gate.set_log_refusal(match &mode {
            Mode::Writable => None,
            Mode::Full => Some(crate::admission::DISK_FULL.into()),
            Mode::Failed(reason) => Some(reason.clone()),
        });
        self.mode = mode;
        self.commit_limit.reset();
    }

    pub(super) fn try_resume_writes(&mut self) {
        self.limit_pool(0);
        if self.writer.is_none() {
            match self.open_segment(false) {
                Ok(()) => {}
                Err(error) if is_full(&error) => return self.set_mode(Mode::Full),
                Err(error) => return self.set_mode(Mode::Failed(format!("cannot open a segment: {error}").into())),
            }
        }
        // Require more than is needed: with space for only one entry, adds would alternate between accepted and refused
        // every second.
        let wanted = (self.shared.config.commit_bytes as u64).max(self.shared.config.reserve_bytes / 8);
        if self.has_space(wanted) {
            return self.set_mode(Mode::Writable);
        }
        self.set_mode(Mode::Full);
        if self.active_segment_wastes_reserve() {
            self.replace_active_segment();
        }
        self.shared.compaction.wake_compactor();
    }

    /// Whether a full log should seal its active segment, so that the dead bytes in it can be reclaimed. Each fence or
    /// deletion takes a block, and they would otherwise use up the space that compaction needs.
    fn active_segment_wastes_reserve(&self) -> bool {
        const FEW_BLOCKS: u64 = 8 * BLOCK as u64;
        let Some(writer) = &self.writer else { return false };
        let active = |segment: &Segment| (segment.live.bytes(), segment.ledger_count() as u64);
        let Some((live_bytes, ledgers)) = self.shared.state.read().segments.get(&writer.stamp.generation).map(active)
        else {
            return false;
        };
        // State records may have to be written again, and their heads are shorter than their bodies.
        let state_bytes = 2 * writer.state_bytes;
        let dead_bytes = writer.end.saturating_sub(live_bytes + state_bytes);
        let needed = index_bound(writer.entries, ledgers, writer.state_bytes) + state_bytes + FEW_BLOCKS;
        dead_bytes >= (self.shared.config.reserve_bytes / 16).max(FEW_BLOCKS)
            && self.shared.disk.available_bytes().is_ok_and(|available| available >= needed)
    }

    /// Seals the active segment if the compactor wants to sort it.
    pub(super) fn seal_if_requested(&mut self) {
        let requested = self.shared.compaction.take_seal_request();
        if self.mode == Mode::Writable && self.writer.as_ref().is_some_and(|it| Some(it.stamp.generation) == requested)
        {
            self.replace_active_segment();
        }
    }

    /// Seals the active segment before it is full, and frees it if it is dead.
    fn replace_active_segment(&mut self) {
        self.seal();
        self.collect();
        if self.writer.is_none() {
            // Open a new segment: a missing segment is detected from the list in the newest one, and that check is
            // skipped if the newest is sealed.
            self.ensure_space(0, None);
        }
    }

    /// Seals the active segment by writing its index into the file. This needs no fsync, because the index can be
    /// rebuilt from the commits.
    pub(crate) fn seal(&mut self) {
        let Some(writer) = self.writer.take() else { return };
        self.may_collect = true;
        Self::seal_segment(&self.shared, writer.stamp.generation, &writer.file);
        self.shared.compaction.wake_compactor();
    }

    pub(crate) fn seal_segment(shared: &Shared, id: SegmentId, file: &Arc<dyn DiskFile>) {
        let (summary, written) = {
            let state = shared.state.read();
            let Some(segment) = state.segments.get(&id) else { return };
            let Index::Open(runs) = &segment.index else { return };
            // A corrupt segment gets no index and is scanned at every start, because only the positions of its commits
            // show which ledgers ended before the corruption.
            if !segment.corrupt.is_empty() {
                return;
            }
            let mut states: Vec<StateRecord> = Vec::with_capacity(segment.states.len());
            let newest = |ledger: &LedgerId| Some((*ledger, state.ledgers.get(ledger)?));
            for (ledger, found) in segment.states.iter().filter_map(newest) {
                // The commit of this state failed. An index with more information than the commits would be trusted,
                // and the information would vanish if the index were lost.
                if found.saved_in.is_none() {
                    return;
                }
                // The newest state is included even if a newer segment holds it too; this segment is replayed before
                // that one.
                states.extend(found.record(ledger));
            }
            let (bytes, footer, summary) =
                index::encode(&segment.stamp, segment.end, segment.last_sequence, runs, states);
            if segment.end + round_up(bytes.len() as u64) + BLOCK as u64 > segment.file_bytes {
                return;
            }
            let mut buf = AlignedBuf::zeroed(round_up(bytes.len() as u64) as usize);
            buf[..bytes.len()].copy_from_slice(&bytes);
            let mut block = AlignedBuf::zeroed(BLOCK);
            footer.encode(&segment.stamp, &mut block);
            let written = file
                .write_all_at(&buf, segment.end)
                .and_then(|()| file.write_all_at(&block, segment.file_bytes - BLOCK as u64));
            (summary, written.map(|()| buf.len() + BLOCK))
        };
        match written {
            Ok(written) => {
                Counters::add(&shared.counters.written_bytes, written as u64);
                let mut state = shared.state.write();
                state.summary_bytes += summary.runs.memory_bytes();
                let sealed = Index::Sealed(SealedIndex::new(summary.runs, summary.pages));
                let open = state.segments.get_mut(&id).map(|segment| segment.set_index(sealed));
                drop(state);
                // The old index has a table per ledger, so drop it outside the lock that readers wait for.
                drop(open);
            }
            // The index stays in memory, and the next start scans the segment.
            Err(error) => {
                tracing::warn!(segment = %id, %error, "cannot write a segment's index; the segment will be scanned at the next start")
            }
        }
    }

    /// Creates or recycles a file and makes it the active segment.
    pub(super) fn open_segment(&mut self, for_entries: bool) -> io::Result<()> {
        let now = |state_machine: &BookieStateMachine| state_machine.clock.as_ref().map(|clock| clock());
        let began = now(self);
        self.begin_segment(for_entries)?;
        if let (Some(began), Some(begun)) = (began, now(self)) {
            self.shared.commits.segment_us.record(micros(begun - began), 1);
        }
        Ok(())
    }

    fn begin_segment(&mut self, for_entries: bool) -> io::Result<()> {
        let BookieConfig { segment_bytes, reserve_bytes, .. } = self.shared.config;
        let id = self.shared.allocate_id();
        // Whether entries may be written to the file is checked when they arrive.
        let (free, file) = match self.take_free() {
            Some(mut free) => {
                if let Some(mentioned) = free.former_ledgers.take() {
                    // A crash could bring the file back under its old segment name, so make the rename durable before
                    // overwriting its ledgers' last records.
                    self.sync_folder(SYNC_FREED_NAME)?;
                    self.names_are_durable();
                    self.shared.state.write().segment_is_gone(&mentioned);
                }
                let file = self.shared.disk.open(&self.path(&free.name), OpenMode::Direct);
                (free, file)
            }
            None => {
                let needed = if for_entries { segment_bytes + reserve_bytes } else { 4 * BLOCK as u64 };
                let available = self.shared.disk.available_bytes()?;
                if available < needed {
                    let message = format!("{available} bytes left on the disk, {needed} needed for a segment");
                    return Err(io::Error::new(io::ErrorKind::StorageFull, message));
                }
                let name = format!("{id}.free");
                let file = self.shared.disk.create(&self.path(&name), OpenMode::Direct);
                (FreeFile { name, is_allocated: false, former_ledgers: None }, file)
            }
        };
        let file = file?;
        let is_allocated = free.is_allocated && file.len()? == segment_bytes;
        if file.len()? != segment_bytes {
            file.set_len(segment_bytes)?;
        }
        let alive = self.shared.state.read().segment_set();
        if !Header::can_list(&alive) {
            // The header cannot list the segments, so the next collection does.
            self.shared.state.write().unrecorded.extend(alive.log.iter().chain(&alive.sorted));
            self.may_collect = true;
        }
        let header = Header {
            version: FORMAT_VERSION,
            log: self.log,
            generation: id,
            first_sequence: self.next_sequence,
            previous: self.previous,
            segment_bytes,
            alive: Some(alive),
        };
        let mut block = AlignedBuf::zeroed(BLOCK);
        header.encode(&mut block);
        file.write_all_at(&block, 0)?;
        file.sync(SYNC_SEGMENT_HEADER)?;
        self.shared.disk.rename(&self.path(&free.name), &self.path(&file_name(id)))?;
        self.sync_folder(SYNC_SEGMENT_NAME)?;
        self.names_are_durable();
        Counters::add(&self.shared.counters.syncs, 1);
        Counters::add(&self.shared.counters.written_bytes, BLOCK as u64);

        let stamp = SegmentStamp::new(self.log, id);
        let end = BLOCK as u64;
        let owner = FileOwner::new(&self.shared, stamp, Tier::Log);
        let segment = Segment::new(owner, segment_bytes, end, self.next_sequence - 1);
        self.shared.state.write().segments.insert(id, segment);
        self.previous = Some(id);
        // A segment that is not opened for entries may be needed only for the idle cleanup itself, and does not turn
        // pooling back on.
        self.is_pooling |= for_entries;
        let filled_to = if is_allocated { segment_bytes } else { end };
        self.writer = Some(Writer {
            stamp,
            file,
            file_bytes: segment_bytes,
            end,
            entries: 0,
            state_bytes: 0,
            prefilled_to: filled_to,
            filled_to,
            is_prefilling: true,
            unchecked_bytes: u64::MAX / 2,
            is_end_marked: true,
        });
        Ok(())
    }

    fn take_free(&mut self) -> Option<FreeFile> {
        let best = self.free.iter().position(|free| free.former_ledgers.is_none() && free.is_allocated);
        let best = best.or_else(|| self.free.iter().position(|free| free.is_allocated));
        let taken = self.free.remove(best.unwrap_or(0));
        Counters::set(&self.shared.counters.free_segments, self.free.len() as u64);
        taken
    }

    pub(super) fn sync_folder(&self, point: SyncPoint) -> io::Result<()> {
        self.shared.disk.sync_dir(&self.shared.config.folder, point)?;
        Counters::add(&self.shared.counters.syncs, 1);
        Ok(())
    }

    /// Called after an fsync of the directory: segments freed before it cannot reappear.
    fn names_are_durable(&mut self) {
        for mentioned in self.free.iter_mut().filter_map(|free| free.former_ledgers.take()) {
            self.shared.state.write().segment_is_gone(&mentioned);
        }
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        let folder: &Path = &self.shared.config.folder;
        folder.join(name)
    }

    /// Frees the segments without live entries, after rewriting the ledger states that only they hold.
    pub(super) fn collect(&mut self) {
        (self.may_collect, self.has_more_to_free) = (false, false);
        // Every seal and every merge is followed by a collection.
        self.shared.state.write().limit_summaries(self.shared.config.half_of_summary_bytes());
        self.shared.measure_headroom();
        let pool_limit = self.trim_pool();
        let (mut rows, mut is_cut_short) = (0, false);
        let current = self.writer.as_ref().map(|writer| writer.stamp.generation);
        let mut plan = CommitPlan::default();
        let mut dead = Vec::new();
        let announced: Vec<SegmentId>;
        {
            let state = self.shared.state.read();
            // Record new sorted segments no later than the freeing of their sources. From then on, losing a sorted
            // segment loses data.
            announced = state.unrecorded.iter().copied().collect();
            if !announced.is_empty() {
                plan.push_existing(announced.clone());
            }
            // Entries are dead as soon as the tombstone is in memory. If segments were freed before the tombstone is
            // durable, a crash would bring the ledger back with only some of its entries.
            for (id, ledger) in state.pending_tombstones.iter().filter_map(|id| Some((*id, state.ledgers.get(id)?))) {
                plan.push_state_if_any(ledger.record(id));
            }
            let is_dead = |segment: &&Segment| {
                segment.live.is_dead()
                    && segment.role != CompactionRole::Output
                    && !state.has_unresolved_corruption(segment)
                    && Some(segment.stamp.generation) != current
            };
            for segment in state.segments.values().filter(is_dead).filter(|segment| segment.file.retire()) {
                let id = segment.stamp.generation;
                for ledger_id in &segment.states {
                    let Some(ledger) = state.ledgers.get(ledger_id) else { continue };
                    let newest_is_here = ledger.saved_in.is_none_or(|saved_in| saved_in == id);
                    let action = action_for_state_record(newest_is_here, ledger.may_be_forgotten(), ledger.holders > 1);
                    if action == StateRecordAction::WriteAgain && !plan.saving.contains(ledger_id) {
                        plan.push_state_if_any(ledger.record(*ledger_id));
                    }
                }
                plan.push_freed(id);
                dead.push(id);
                let factor = if segment.evicted_pages().is_some() { EVICTED_FACTOR } else { 1 };
                rows += factor * (ROWS_PER_FILE + segment.ledger_count());
                // The next collection frees the rest.
                if rows > FREED_ROWS || plan.bytes > self.shared.config.segment_bytes as usize / 8 {
                    (self.may_collect, is_cut_short) = (true, true);
                    break;
                }
            }
        }
        if plan.records.is_empty() {
            return;
        }
        self.ensure_space(plan.bytes, None);
        if !self.fits(&self.shared.state.read(), &plan, 0) || !self.execute_plan(plan) {
            // Nothing is lost: the next deletion, seal or tick tries again.
            return;
        }
        self.shared.state.write().unrecorded.retain(|id| announced.binary_search(id).is_err());
        dead.iter().for_each(|id| self.free_segment(*id, pool_limit));
        self.has_more_to_free = is_cut_short;
        self.request_file_removal();
    }

    fn request_file_removal(&mut self) {
        if self.shared.compaction.is_attached() {
            self.shared.compaction.wake_compactor();
        } else {
            self.shared.remove_garbage().into_iter().for_each(|change| self.apply(change));
        }
    }

    fn free_segment(&mut self, id: SegmentId, pool_limit: usize) {
        let mut gone = {
            let mut state = self.shared.state.write();
            let gone = match state.segments.entry(id) {
                Entry::Occupied(found) if found.get().file.retire() => found.remove(),
                // A backup, for example, has taken a handle during the commit.
                Entry::Occupied(_) | Entry::Vacant(_) => return,
            };
            // A later segment must not list it, because only this one records that it is freed.
            state.unrecorded.remove(&id);
            gone
        };
        self.shared.forget_segment(id);
        let evicted = self.read_evicted_runs(&gone);
        if let Index::Sealed(SealedIndex { runs: runs @ None, .. }) = &mut gone.index {
            *runs = evicted;
        }
        let name = format!("{id}.free");
        let mut to_pool = gone.tier == Tier::Log && self.is_pooling && self.free.len() < pool_limit;
        if to_pool && let Err(error) = self.shared.disk.rename(&gone.file.path(&self.shared), &self.path(&name)) {
            tracing::warn!(segment = %id, %error, "cannot rename a dead segment for reuse; removing it instead");
            to_pool = false;
        }
        if gone.role != CompactionRole::Superseded {
            Counters::add(&self.shared.counters.reclaimed_by_deletion_bytes, gone.file_bytes);
        }
        // A freed file counts as a holder until the directory is fsynced, because until then a crash could bring the
        // segment back.
        let mentioned = gone.ledgers_with_records();
        if to_pool {
            // A segment that was sealed early is mostly a hole.
            let is_allocated = matches!(gone.index, Index::Sealed(_)) && gone.end > gone.file_bytes / 2;
            self.free.push_back(FreeFile { name, is_allocated, former_ledgers: Some(mentioned) });
        } else {
            self.shared.garbage.push(gone.tier, gone.file.name(), mentioned);
        }
        Counters::set(&self.shared.counters.free_segments, self.free.len() as u64);
        tracing::debug!(segment = %id, pooled = to_pool, "segment freed");
    }

    /// Returns the runs of a segment that is being freed, if they are evicted and can be read. Otherwise their
    /// ledgers go on counting the segment as a holder, which only keeps their tombstones until the next start.
    fn read_evicted_runs(&self, segment: &Segment) -> Option<SealedRuns> {
        let id = segment.file.id();
        let pages = segment.evicted_pages()?;
        let file = segment.file.open(&self.shared, OpenMode::Direct);
        let read = file.and_then(|file| pages.read_all(&file, &segment.stamp));
        let runs = read.and_then(|runs| runs.ok_or_else(|| io::ErrorKind::InvalidData.into()));
        runs.inspect_err(|error| tracing::warn!(segment = %id, %error, "cannot read the index of a dead segment")).ok()
    }

    /// Announces that about `bytes` will be written soon. Dead segments are kept for reuse for that amount, up to a
    /// tenth of the free disk space, because their blocks need neither prefilling nor allocation by the file system.
    pub fn set_expected_bytes(&mut self, bytes: u64) {
        let affordable = self.shared.disk.available_bytes().unwrap_or(0) / 10;
        self.limit_pool(bytes.min(affordable));
    }

    /// Limits the pool of dead segments to `bytes`, or to the configured number of segments if that is more.
    fn limit_pool(&mut self, bytes: u64) {
        let BookieConfig { segment_bytes, pool_segments, .. } = self.shared.config;
        self.max_pooled_segments = pool_segments.max((bytes / segment_bytes) as usize);
        self.trim_pool();
    }

    /// Removes the pooled files that are too many, and returns how many may be kept. A filling disk gets them all back,
    /// because compaction cannot use them and they count towards its usage.
    fn trim_pool(&mut self) -> usize {
        let affordable = self.shared.measure_spare_bytes().unwrap_or(0) / 4 / self.shared.config.segment_bytes;
        let limit = self.max_pooled_segments.min(usize::try_from(affordable).unwrap_or(usize::MAX));
        if self.free.len() > limit {
            self.shrink_pool_to(limit);
        }
        limit
    }

    fn shrink_pool_to(&mut self, segments: usize) {
        for free in self.free.drain(segments..) {
            self.shared.garbage.push(Tier::Log, free.name, free.former_ledgers.unwrap_or_default());
        }
        Counters::set(&self.shared.counters.free_segments, self.free.len() as u64);
        self.request_file_removal();
    }

    /// Releases dead disk space, and resources that are kept only for speed under load. Call this when the log has been
    /// nearly idle for a while.
    pub fn release_idle_resources(&mut self) {
        self.commit_limit.reset();
        self.apply_commit_limit();
        self.shared.state.write().recent.release_idle_memory();
        self.shared.spans.lock().release_if_unused();
        buffer_pool::release();
        self.shared.measure_spare_bytes();
        if self.is_read_only() {
            return;
        }
        if self.is_mostly_dead() {
            self.replace_active_segment();
        } else if self.may_be_sorted() {
            self.shared.compaction.wake_compactor();
        }
        (self.is_pooling, self.zeros) = (false, None);
        self.max_pooled_segments = self.shared.config.pool_segments;
        self.shrink_pool_to(0);
        {
            let ledgers = &mut self.shared.state.write().ledgers;
            ledgers.shrink_to(2 * ledgers.len());
        }
        let reclaimable = reclaimable_bytes(&self.shared.state.read(), self.shared.config.compaction.minor);
        // Do not request compaction again for space that it could not reclaim last time.
        self.early_compaction_bytes = self.early_compaction_bytes.min(reclaimable);
        if reclaimable >= self.early_compaction_bytes + MIN_RECLAIM_BYTES {
            self.early_compaction_bytes = reclaimable;
            self.shared.compaction.request_early_minor();
        }
    }

    /// Whether the compactor should watch the active segment, to have it sealed and sorted.
    fn may_be_sorted(&self) -> bool {
        let state = self.shared.state.read();
        let active = self.writer.as_ref().and_then(|writer| state.segments.get(&writer.stamp.generation));
        active.is_some_and(|segment| is_worth_sealing(segment.live.bytes(), self.shared.config.segment_bytes))
    }

    /// Whether the active segment holds much data of which little is live.
    fn is_mostly_dead(&self) -> bool {
        let state = self.shared.state.read();
        let current = self.writer.as_ref().map(|writer| writer.stamp.generation);
        let Some((id, segment)) = current.and_then(|id| Some((id, state.segments.get(&id)?))) else { return false };
        if segment.end < MIN_RECLAIM_BYTES {
            return false;
        }
        let lives_here = |ledger: &&LedgerId| {
            state.ledgers.get(ledger).is_some_and(|ledger| !ledger.may_be_forgotten() && ledger.saved_in == Some(id))
        };
        let states = segment.states.iter().filter(lives_here).count() * (RECORD_HEAD_LEN + STATE_LEN);
        let live_bytes = segment.live.bytes() + states as u64;
        live_bytes < segment.end / 5 && segment.end - live_bytes >= MIN_RECLAIM_BYTES
    }

    /// Prefills some blocks after the last commit with zeros, so that future commits overwrite allocated blocks. An
    /// fsync of allocated blocks costs half as much and does not wait for other files' changes in the file system's
    /// journal.
    pub(super) fn prefill(&mut self) {
        if !self.wants_prefill() {
            return;
        }
        let needed = self.shared.kept_bytes(Tier::Log) + PREFILL_BYTES;
        let has_space = self.shared.disk.available_bytes().is_ok_and(|available| available >= needed);
        let Some(writer) = &mut self.writer else { return };
        let from = writer.prefilled_to.max(writer.end);
        let piece_bytes = self.clock.as_ref().map(|_| self.shared.scheduler(Tier::Log).piece_bytes() as u64);
        let step = PREFILL_STEP_BYTES.min(piece_bytes.unwrap_or(u64::MAX)).min(writer.file_bytes - from);
        let zeros = self.zeros.get_or_insert_with(|| AlignedBuf::zeroed(PREFILL_STEP_BYTES as usize));
        let now = || self.clock.as_ref().map_or(Duration::ZERO, |clock| clock());
        let began = now();
        let written = has_space.then(|| writer.file.write_all_at(&zeros[..step as usize], from));
        match written {
            Some(Ok(())) => {
                self.prefill_trial.on_zeros(step, now() - began);
                (writer.prefilled_to, writer.filled_to) = (from + step, from + step);
                writer.is_prefilling = writer.prefilled_to - writer.end < PREFILL_BYTES;
                Counters::add(&self.shared.counters.written_bytes, step);
            }
            // Prefilling is only an optimization, so this segment continues without it.
            Some(Err(error)) => {
                tracing::warn!(%error, "cannot prefill the active log segment with zeros; continuing without prefilling");
                writer.prefilled_to = writer.file_bytes;
            }
            None => writer.prefilled_to = writer.file_bytes,
        }
    }

    /// Whether [`BookieStateMachine::tick`] would prefill blocks.
    pub fn wants_prefill(&self) -> bool {
        let wanted = |writer: &Writer| {
            let ahead = writer.prefilled_to.saturating_sub(writer.end);
            let left = writer.file_bytes - writer.prefilled_to.max(writer.end);
            left > 0 && ahead < if writer.is_prefilling { PREFILL_BYTES } else { PREFILL_BYTES / 2 }
        };
        self.shared.config.prefill
            && self.prefill_trial.wants_zeros()
            && !self.is_read_only()
            && self.writer.as_ref().is_some_and(wanted)
    }
}

/// What happens to a ledger's state record when the segment that holds it is freed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum StateRecordAction {
    /// A newer state record is durable in another segment.
    Superseded,
    WriteAgain,
    /// The record is the tombstone of a ledger that has no fence and no other records left.
    Forgotten,
}

fn action_for_state_record(newest_is_here: bool, may_be_forgotten: bool, is_held_elsewhere: bool) -> StateRecordAction {
    match (newest_is_here, may_be_forgotten, is_held_elsewhere) {
        (false, _, _) => StateRecordAction::Superseded,
        (true, false, _) => StateRecordAction::WriteAgain,
        (true, true, true) => StateRecordAction::WriteAgain,
        (true, true, false) => StateRecordAction::Forgotten,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_records_of_a_freed_segment_are_rewritten_when_needed() {
        let cases = [
            // newest here, deleted, held elsewhere
            ((true, false, false), StateRecordAction::WriteAgain),
            ((true, false, true), StateRecordAction::WriteAgain),
            // Without the tombstone, the records in the other segment would become live again.
            ((true, true, true), StateRecordAction::WriteAgain),
            ((true, true, false), StateRecordAction::Forgotten),
            ((false, false, false), StateRecordAction::Superseded),
            ((false, false, true), StateRecordAction::Superseded),
            ((false, true, false), StateRecordAction::Superseded),
            ((false, true, true), StateRecordAction::Superseded),
        ];
        for ((newest_is_here, is_deleted, is_held_elsewhere), expected) in cases {
            assert_eq!(action_for_state_record(newest_is_here, is_deleted, is_held_elsewhere), expected);
        }
    }
}
