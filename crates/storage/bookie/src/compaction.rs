//! Compaction: moves live entries out of mostly dead or heavily interleaved segments into sorted segments, so that the
//! old segments can be freed.
//!
//! A *segment* is one file of the log; it is *sealed* once it takes no more writes. An entry is *live* until its ledger
//! is deleted, and *dead* afterwards. The *sorted tier* is the directory of the segments that compaction writes.
//!
//! Merges start on a schedule, and earlier if dead bytes pile up or disk space is short (`pressure.rs`). Interleaved
//! segments are merged soon after they were written (`sorting.rs`). The disk's scheduler decides how fast.
//!
//! One merge has these steps:
//! 1. Some sealed segments are chosen as sources (`choice.rs`). The merge keeps a handle of each.
//! 2. Their live entries are written to a file in the sorted tier, ordered by ledger and entry. The file is fsynced and
//!    read back (`merge.rs`).
//! 3. The file is durably renamed to its final name. From now on a restart finds the entries there.
//! 4. The log thread switches reads to the new segment, ledger by ledger (`switch.rs`).
//! 5. It then records the new segment and frees the old ones in one commit (`state_machine/segments.rs`).
//!
//! Sorting may move only some ledgers out of a source, which then stays. After a restart their entries in it count as
//! older copies, which no merge copies again.
//!
//! An interrupted merge leaves either an unfinished file, which the next start removes, or both copies, of which the
//! older is freed.
//!
//! A segment that a backup has yet to copy is not chosen, because its merge would take space and free none.
//!
//! **Invariant:** a segment is freed only after the sorted segment that replaces it is durable, directory entry
//! included, and recorded in the log.
//!
//! **Invariant:** if two segments hold the same entry, the one with the higher [`Segment::age`](crate::state::Segment)
//! has the newer version. A sorted segment inherits the highest age of its sources, and omits entries for which a
//! segment between its sources has a newer version.

mod choice;
mod config;
mod merge;
mod pressure;
mod recount;
mod slices;
mod sorting;
mod status;
mod switch;
mod throttle;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use disk::SyncPoint;

use self::choice::{Candidate, Limits, Selection};
pub use self::config::{CompactionConfig, CompactionRate, PeriodicCompaction};
use self::merge::{Merge, MergeError};
use self::pressure::Space;
use self::recount::Recounts;
use self::sorting::Sorting;
pub(crate) use self::sorting::is_worth_sealing;
pub(crate) use self::status::{CompactionControl, Garbage};
pub use self::status::{CompactionKind, CompactionStatus, RunStatus};
use self::switch::Switch;
use self::throttle::CompactionThrottle;
use crate::format::SegmentId;
use crate::reader::Shared;
use crate::state::{CompactionRole, Index, LogState, Segment, Tier};
use crate::state_machine::Change;
use crate::stats::Counters;
use crate::{Admission, BookieConfig, BookieReader, IoClass};

/// Makes the sorted tier's directory durable in its parent before anything in it is relied on.
pub const SYNC_SORTED_FOLDER: SyncPoint = SyncPoint("sorted-folder");
/// Makes a sorted segment's content durable before the file gets its final name.
pub const SYNC_SORTED_CONTENT: SyncPoint = SyncPoint("sorted-content");
/// Makes a sorted segment's name durable before the segments it replaces are freed.
pub const SYNC_SORTED_NAME: SyncPoint = SyncPoint("sorted-name");
/// Makes the removal of a sorted segment durable before the tombstones of its ledgers are dropped.
pub const SYNC_SORTED_GONE: SyncPoint = SyncPoint("sorted-gone");

/// The current time, as passed to [`Compactor::step`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CompactionNow {
    /// Time since an arbitrary fixed moment; never decreases.
    pub monotonic: Duration,
    /// Milliseconds since the Unix epoch, used only for status reports.
    pub unix_ms: u64,
}

/// Merges segments step by step. It is synchronous and uses no threads or clocks, so the simulator can run it
/// unchanged.
pub struct Compactor {
    shared: Arc<Shared>,
    throttle: CompactionThrottle,
    phase: Phase,
    /// The minor or major compaction in progress. It consists of any number of merges.
    run: Option<CompactionRun>,
    /// When each periodic compaction is next due. All times here are [`CompactionNow::monotonic`] values.
    due: BTreeMap<CompactionKind, Duration>,
    /// The compaction that has left out the segments of a backup. It is repeated when they have been copied.
    after_backup: Option<CompactionKind>,
    /// After a failure, no merge outside a minor or major compaction starts before this time.
    retry_at: Duration,
    /// The pause after the next failure. It grows until a merge succeeds, because each attempt writes its whole output.
    retry_pause: Duration,
    /// When to check again for nearly empty segments.
    sweep_at: Duration,
    sorting: Sorting,
    /// When the next segment may be due for sorting.
    sort_at: Option<Duration>,
    /// Whether the last merge was for sorting. Sorting and a run take turns, because each can last for hours.
    has_just_sorted: bool,
    recounts: Recounts,
    /// Whether it has been logged that the dead bytes on a full disk cannot be reclaimed.
    has_reported_blockage: bool,
}

/// What the compactor is doing with the current merge.
enum Phase {
    Idle,
    Merging(Box<Merge>),
    /// The new segment is durable, and reads are being switched to it.
    Switching(Box<Switch>),
    /// It is unknown whether the last sorted segment is durable. Only a restart can resolve that.
    Stopped,
}

/// One minor or major compaction.
struct CompactionRun {
    kind: CompactionKind,
    /// Segments whose live fraction is below this value are merged.
    threshold: f64,
    began: Duration,
    /// The run starts no further merge once it has lasted this long.
    max_time: Option<Duration>,
    /// Segments with this id or a higher one were created after the run began and are not part of it.
    end: SegmentId,
}

/// What compaction can do about a shortage of disk space.
struct Shortage {
    selection: Selection<'static>,
    /// What merging all selected segments would reclaim.
    dead_bytes: u64,
    /// The free space that is enough for the smallest merge.
    needed_bytes: u64,
}

/// The pause after a failure, and the interval between checks that superseded segments have been freed.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(300);
/// The interval between checks that a tombstone has become durable.
const TOMBSTONE_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The longest interval between two checks for work.
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// A segment whose live fraction is below this is merged without waiting for minor compaction. Cursors leave a few live
/// records in every segment long after its messages are deleted.
const NEARLY_EMPTY_THRESHOLD: f64 = 0.01;
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);
/// Memory overhead of one entry while it is being merged, in addition to its content, in bytes.
const WINDOW_ENTRY_BYTES: usize = 64;
/// Memory used by an entry of which only the location is known, in bytes.
const PLANNED_BYTES: usize = 32;
/// How many times a merge may read its source segments.
const MAX_READS_PER_SOURCE: u64 = 8;

impl Compactor {
    pub(crate) fn new(shared: Arc<Shared>) -> Compactor {
        shared.compaction.attach();
        let throttle = CompactionThrottle::new(shared.config.compaction.rate);
        Compactor {
            shared,
            throttle,
            phase: Phase::Idle,
            run: None,
            due: BTreeMap::new(),
            after_backup: None,
            retry_at: Duration::ZERO,
            retry_pause: RETRY_INTERVAL,
            sweep_at: Duration::ZERO,
            sorting: Sorting::default(),
            sort_at: None,
            has_just_sorted: false,
            recounts: Recounts::default(),
            has_reported_blockage: false,
        }
    }

    /// Does the next unit of work, which reads or writes about a megabyte. Returns how long to wait before the next
    /// step, unless compaction is requested meanwhile.
    pub fn step(&mut self, now: CompactionNow) -> Duration {
        self.shared.compaction.forward_collection_request();
        self.shared.remove_garbage().into_iter().for_each(|change| self.shared.post(change));
        if let Some(wait) = self.throttle.wait(now.monotonic) {
            return wait;
        }
        match std::mem::replace(&mut self.phase, Phase::Idle) {
            Phase::Idle => return self.begin(now),
            Phase::Merging(merge) if merge.waits_for_log() => {
                self.phase = Phase::Merging(merge);
                self.shared.compaction.request_collection();
                return TOMBSTONE_POLL_INTERVAL;
            }
            Phase::Merging(merge) => self.merge(merge, now),
            Phase::Switching(switch) => self.switch(switch),
            Phase::Stopped => {
                self.phase = Phase::Stopped;
                return MAX_CHECK_INTERVAL;
            }
        }
        Duration::ZERO
    }

    /// Abandons the merge in progress, if any, and removes its output. One whose output is durable is completed.
    pub fn abandon(&mut self) {
        match std::mem::replace(&mut self.phase, Phase::Idle) {
            Phase::Merging(merge) => merge.abandon(),
            // The new segment is already durable. The log must know it before the sources are released, or it could drop
            // tombstones that this segment needs.
            Phase::Switching(mut switch) => while !switch.step(&self.shared) {},
            Phase::Idle => {}
            Phase::Stopped => self.phase = Phase::Stopped,
        }
    }

    fn reader(&self) -> BookieReader {
        self.shared.reader(IoClass::Compaction)
    }

    fn config(&self) -> &CompactionConfig {
        &self.shared.config.compaction
    }

    /// Decides what to do next.
    fn begin(&mut self, now: CompactionNow) -> Duration {
        if self.shared.changes.delay_choice() {
            return RETRY_INTERVAL;
        }
        self.shared.compaction.set_merging(false);
        // Wait until superseded segments are freed, so that the sources of at most one merge exist beside their copy. A
        // corrupt segment is not waited for, because it may have to stay for its state records. Nor are the sources of a
        // merge during which a backup began.
        let awaits_freeing = |segment: &Segment| {
            segment.role == CompactionRole::Superseded && segment.corrupt.is_empty() && !segment.file.awaits_backup()
        };
        if self.shared.state.read().segments.values().any(awaits_freeing) {
            self.shared.compaction.request_collection();
            return RETRY_INTERVAL;
        }
        self.start_run(now);
        let may_retry = now.monotonic >= self.retry_at;
        let sort_immediately = self.config().sort_immediately;
        if sort_immediately && may_retry && self.start_merge(Selection::Log, true) {
            return Duration::ZERO;
        }
        if self.space().is_some_and(Space::is_nearly_gone) {
            self.recounts.hurry();
        }
        if self.recounts.step(&self.reader(), now.monotonic) {
            return Duration::ZERO;
        }
        // These come before a run, which may take hours and leaves out the segments that are written meanwhile.
        if may_retry && (self.relieve_shortage() || self.merge_nearly_empty(now.monotonic)) {
            return Duration::ZERO;
        }
        let is_turn_of_run = std::mem::take(&mut self.has_just_sorted) && self.run.is_some();
        if may_retry && !is_turn_of_run && self.sort(now.monotonic) {
            return Duration::ZERO;
        }
        if let Some(run) = &self.run {
            let is_over = run.max_time.is_some_and(|max| now.monotonic.saturating_sub(run.began) >= max);
            let (threshold, kind) = (run.threshold, run.kind);
            let goes_on = !is_over && !self.is_held_back(kind) && self.start_merge(Selection::Below(threshold), false);
            if !goes_on {
                self.end_run(now);
            }
            return Duration::ZERO;
        }
        let retry_at = sort_immediately.then_some(self.retry_at);
        let next = self.due.values().min().copied().into_iter().chain(retry_at).chain(self.sort_at);
        let wait = next.map(|due| due.saturating_sub(now.monotonic)).filter(|wait| !wait.is_zero()).min();
        wait.unwrap_or(MAX_CHECK_INTERVAL).min(MAX_CHECK_INTERVAL)
    }

    /// Starts a merge of nearly empty segments if one is due. Returns whether a merge started.
    fn merge_nearly_empty(&mut self, now: Duration) -> bool {
        let is_due = now >= self.sweep_at && !self.is_held_back(CompactionKind::Minor);
        let Some(minor) = self.config().minor.filter(|_| is_due) else { return false };
        let (candidates, minor_selection) = (self.candidates(), Selection::NearlyEmpty(minor.threshold));
        let live_bytes = candidates.iter().map(|candidate| candidate.live_bytes).sum();
        if pressure::may_start_early(CompactionKind::Minor, minor)
            && pressure::is_excess(minor_selection.gain(&candidates), live_bytes, self.shared.config.segment_bytes)
        {
            return self.start_merge(minor_selection, false);
        }
        self.sweep_at = now + SWEEP_INTERVAL;
        self.start_merge(Selection::NearlyEmpty(minor.threshold.min(NEARLY_EMPTY_THRESHOLD)), false)
    }

    /// Starts a merge if disk space is short. Returns whether one started.
    fn relieve_shortage(&mut self) -> bool {
        let Some(Shortage { selection, dead_bytes, needed_bytes }) = self.shortage(|_, _| true) else {
            self.has_reported_blockage = false;
            return false;
        };
        let (is_full, when_full) = (self.is_full(), self.config().when_full);
        let allowed = self.shortage(pressure::may_start_early).map(|shortage| shortage.selection);
        if (when_full || !is_full) && allowed.is_some_and(|selection| self.start_merge(selection, false)) {
            return true;
        }
        if is_full && !std::mem::replace(&mut self.has_reported_blockage, true) {
            let way_out = match (when_full, allowed == Some(selection)) {
                (true, true) => "free needed_bytes on the disk, or delete more data",
                (true, false) => "wait for the next compaction, or remove its configured interval and time limit",
                (false, _) => "remove isForceGCAllowWhenNoSpace=false",
            };
            tracing::warn!(
                dead_bytes,
                needed_bytes,
                way_out,
                "disk is full and compaction cannot reclaim its dead bytes"
            );
        }
        false
    }

    /// Returns what the kinds of compaction that `is_usable` accepts can do if disk space is short.
    fn shortage(&self, is_usable: impl Fn(CompactionKind, PeriodicCompaction) -> bool) -> Option<Shortage> {
        let space = self.space().filter(|space| space.is_low())?;
        let usable = |kind| self.enabled(kind).filter(|periodic| is_usable(kind, *periodic));
        let of_minor = || Some([usable(CompactionKind::Minor)?.threshold; 2]);
        let [usual, last_resort] =
            usable(CompactionKind::Major).map(pressure::shortage_thresholds).or_else(of_minor)?;
        let below = |threshold| {
            let selection = Selection::Gainful(threshold);
            let candidates = self.candidates_for(selection);
            let dead_bytes = selection.gain(&candidates);
            let least = candidates.iter().filter(|one| selection.includes(one)).map(Candidate::output_bytes).min()?;
            let needed_bytes = least + self.shared.config.reserve_bytes / 4;
            space.is_short(dead_bytes).then_some(Shortage { selection, dead_bytes, needed_bytes })
        };
        below(usual).or_else(|| self.is_full().then(|| below(last_resort))?)
    }

    /// Returns the settings of a kind of compaction, unless it is disabled or suspended.
    fn enabled(&self, kind: CompactionKind) -> Option<PeriodicCompaction> {
        let periodic = match kind {
            CompactionKind::Minor => self.config().minor,
            CompactionKind::Major => self.config().major,
        };
        periodic.filter(|_| !self.shared.compaction.status().is_suspended(kind))
    }

    /// Whether entries are refused.
    fn is_full(&self) -> bool {
        self.is_log_read_only() || self.shared.gate.admission() != Admission::Everybody
    }

    /// Returns `None` if the disk cannot be measured.
    fn space(&self) -> Option<Space> {
        Some(Space {
            spare_bytes: self.shared.spare_bytes(Tier::Sorted).ok()?,
            total_bytes: self.shared.sorted_disk.total_bytes().ok()?,
            segment_bytes: self.shared.config.segment_bytes,
        })
    }

    fn is_log_read_only(&self) -> bool {
        self.shared.counters.read_only.load(Ordering::Relaxed) != 0
    }

    /// Whether automatic compaction of this kind must not start now.
    fn is_held_back(&self, kind: CompactionKind) -> bool {
        let status = self.shared.compaction.status();
        if status.is_forced(kind) {
            return false;
        }
        (self.is_log_read_only() && !self.config().when_full) || status.is_suspended(kind)
    }

    fn start_run(&mut self, now: CompactionNow) {
        if self.run.is_some() {
            return;
        }
        if let Some(kind) = self.after_backup
            && !self.is_backup_running()
        {
            self.after_backup = None;
            self.due.insert(kind, now.monotonic);
        }
        let settings = [(CompactionKind::Major, self.config().major), (CompactionKind::Minor, self.config().minor)];
        let status = self.shared.compaction.status();
        let is_requested_early = self.shared.compaction.take_early_minor_request();
        for (kind, periodic) in settings {
            let is_forced = status.is_forced(kind);
            let Some(periodic) = periodic else {
                // A forced compaction of a disabled kind has no threshold, so it ends at once.
                if is_forced {
                    self.shared.compaction.ended(kind, now.unix_ms);
                }
                continue;
            };
            let due = *self.due.entry(kind).or_insert(now.monotonic + periodic.interval);
            let is_due = now.monotonic >= due || is_requested_early && kind == CompactionKind::Minor;
            if is_forced || (is_due && !self.is_held_back(kind)) {
                self.shared.compaction.began(kind);
                self.recounts.begin(&self.reader(), now.monotonic);
                let max_time = periodic.max_run_time.filter(|_| !is_forced);
                self.run = Some(CompactionRun {
                    kind,
                    threshold: periodic.threshold,
                    began: now.monotonic,
                    max_time,
                    end: self.shared.next_id(),
                });
                tracing::info!(?kind, threshold = periodic.threshold, "compaction started");
                return;
            }
        }
    }

    fn is_backup_running(&self) -> bool {
        self.shared.state.read().segments.values().any(|segment| segment.file.awaits_backup())
    }

    fn end_run(&mut self, now: CompactionNow) {
        let Some(run) = self.run.take() else { return };
        if self.is_backup_running() {
            self.after_backup = self.after_backup.max(Some(run.kind));
        }
        self.shared.compaction.ended(run.kind, now.unix_ms);
        let mut done = vec![(run.kind, self.config().minor)];
        if run.kind == CompactionKind::Major {
            // A major compaction covers everything that a minor one would do.
            done = vec![(CompactionKind::Major, self.config().major), (CompactionKind::Minor, self.config().minor)];
        }
        for (kind, periodic) in done {
            if let Some(periodic) = periodic {
                self.due.insert(kind, now.monotonic + periodic.interval);
            }
        }
        let status = self.shared.compaction.status();
        tracing::info!(kind = ?run.kind, reclaimed_bytes = status.reclaimed_by_compaction_bytes, "compaction ended");
    }

    /// Chooses segments and starts to merge them. Returns whether any were chosen.
    fn start_merge(&mut self, want: Selection<'_>, is_unthrottled: bool) -> bool {
        let candidates = self.candidates_for(want);
        if !candidates.iter().any(|candidate| want.includes(candidate)) {
            return false;
        }
        let mut choices = self.limits(want).into_iter().map(|limits| choice::choose(&candidates, want, limits));
        let Some(chosen) = choices.find(|chosen| !chosen.is_empty()) else { return false };
        self.throttle.set_unthrottled(is_unthrottled);
        tracing::debug!(sources = chosen.len(), ?want, "segment merge started");
        // A log that is emptied into other disks may be small.
        let is_urgent = self.config().rate == CompactionRate::Unlimited || want == Selection::Log;
        let pressure = if is_urgent { 1.0 } else { self.space().map_or(0.0, Space::pressure) };
        [Tier::Log, Tier::Sorted].into_iter().for_each(|tier| self.shared.scheduler(tier).set_pressure(pressure));
        // Reclaiming waits for the merge in progress, so under pressure every merge has its weight.
        let is_sorting = matches!(want, Selection::These(_));
        let class = if is_sorting && pressure == 0.0 { IoClass::Sorting } else { IoClass::Compaction };
        let may_slice = is_sorting || want == Selection::Log;
        self.shared.compaction.set_merging(true);
        let chosen = chosen.into_iter().map(|id| (id, self.sorting.take_part(id).filter(|_| is_sorting))).collect();
        self.phase = Phase::Merging(Box::new(Merge::begin(self.shared.clone(), chosen, class, may_slice)));
        true
    }

    /// Returns the usual limits of a merge, and those of a merge of one segment for when nothing fits into them; see
    /// `space.rs`.
    fn limits(&self, want: Selection<'_>) -> [Limits; 2] {
        let BookieConfig { reserve_bytes, segment_bytes, .. } = self.shared.config;
        let is_forced = self.run.as_ref().is_some_and(|run| self.shared.compaction.status().is_forced(run.kind));
        let may_use_reserve = match want {
            Selection::Gainful(_) => self.config().when_full,
            Selection::Below(_) => is_forced || self.config().when_full && self.is_full(),
            Selection::NearlyEmpty(_) | Selection::Log | Selection::These(_) => false,
        };
        let available = self.shared.sorted_disk.available_bytes().unwrap_or(0);
        // Other programs may have taken most of the reserve.
        let left =
            if may_use_reserve { (reserve_bytes / 4).min(available / 2) } else { self.shared.kept_bytes(Tier::Sorted) };
        // A larger output would raise the space that is kept free, and so worsen a shortage.
        let max_bytes = if matches!(want, Selection::Gainful(_)) { segment_bytes } else { u64::MAX };
        let usual = Limits {
            batch_bytes: self.batch_bytes().min(max_bytes),
            // In the worst case, all entries belong to one ledger.
            entries: (self.config().memory_bytes / 4 / PLANNED_BYTES) as u64,
            space_bytes: self.shared.spare_bytes(Tier::Sorted).unwrap_or(0) / 2,
            small_bytes: if matches!(want, Selection::These(_)) { segment_bytes / 4 } else { segment_bytes / 2 },
        };
        [usual, Limits { batch_bytes: 0, space_bytes: available.saturating_sub(left), ..usual }]
    }

    fn batch_bytes(&self) -> u64 {
        let config = self.config();
        let wanted = config.batch_bytes.min(MAX_READS_PER_SOURCE * config.memory_bytes as u64).min(MAX_BATCH_BYTES);
        wanted.min(self.shared.max_live_bytes())
    }

    fn candidates_for(&self, want: Selection<'_>) -> Vec<Candidate> {
        let mut candidates = self.candidates();
        match (want, &self.run) {
            (Selection::Below(_), Some(run)) => candidates.retain(|candidate| candidate.id < run.end),
            (Selection::These(_), _) => candidates.iter_mut().for_each(|one| self.sorting.reduce_to_part(one)),
            // A segment on the log's own disk would only take space from the sorted tier's.
            (Selection::Gainful(_), _) if self.shared.has_separate_tiers() => {
                candidates.retain(|candidate| candidate.tier == Tier::Sorted);
            }
            _ => {}
        }
        candidates
    }

    fn candidates(&self) -> Vec<Candidate> {
        let state = self.shared.state.read();
        state.segments.values().filter(|segment| is_candidate(segment)).map(candidate).collect()
    }

    /// Does the next step towards sorting interleaved segments. Returns whether there was one.
    fn sort(&mut self, now: Duration) -> bool {
        self.sort_at = None;
        let Some(rest) = self.config().sort_after else { return false };
        // Sorting frees nothing, so it must not take the last space from entries.
        let has_space = self.space().is_some_and(|space| !space.is_nearly_gone());
        if !has_space || self.enabled(CompactionKind::Minor).or(self.enabled(CompactionKind::Major)).is_none() {
            return false;
        }
        let work = self.sorting.step(&self.shared.reader(IoClass::Sorting), now, rest, self.batch_bytes());
        self.sort_at = work.due;
        if let Some(active) = work.to_seal {
            self.shared.compaction.request_seal(active);
        }
        self.has_just_sorted = work.is_incomplete || self.start_merge(Selection::These(&work.sources), false);
        self.has_just_sorted
    }

    fn merge(&mut self, mut merge: Box<Merge>, now: CompactionNow) {
        match merge.step(&mut self.throttle) {
            Ok(None) => self.phase = Phase::Merging(merge),
            Ok(Some(merged)) => self.phase = Phase::Switching(Box::new(Switch::new(merged))),
            Err(error) => {
                if matches!(error, MergeError::RenameUncertain { .. }) {
                    // Tombstones must be kept as long as that file may reappear after a restart.
                    merge.pin_tombstones();
                    self.phase = Phase::Stopped;
                }
                merge.abandon();
                self.shared.compaction.set_merging(false);
                if let MergeError::Source { segment, .. } = &error {
                    self.shared.post(Change::Quarantine(*segment));
                }
                self.failed(&error, now.monotonic);
            }
        }
    }

    fn failed(&mut self, error: &MergeError, now: Duration) {
        let chain = std::error::Error::source(error).map(|source| format!(": {source}")).unwrap_or_default();
        match error {
            MergeError::Source { .. } => {
                tracing::error!("{error}{chain}: compaction skips this segment and continues with the others");
            }
            MergeError::RenameUncertain { .. } => {
                tracing::error!("{error}{chain}: compaction is disabled until the next restart; no data is lost");
            }
            MergeError::Output { .. } | MergeError::Descriptors(_) => {
                tracing::warn!("{error}{chain}: compaction will be retried later")
            }
        }
        self.shared.compaction.note(|status| {
            status.failures += 1;
            status.quarantined_segments += u64::from(matches!(error, MergeError::Source { .. }));
        });
        // One bad segment does not stop the others; a bad or full disk does.
        if !matches!(error, MergeError::Source { .. }) {
            self.retry_at = now.saturating_add(self.retry_pause);
            self.retry_pause = (2 * self.retry_pause).min(MAX_RETRY_PAUSE);
            if let Some(run) = &mut self.run {
                run.max_time = Some(Duration::ZERO);
            }
        }
    }

    fn switch(&mut self, mut switch: Box<Switch>) {
        self.retry_pause = RETRY_INTERVAL;
        if !switch.step(&self.shared) {
            self.phase = Phase::Switching(switch);
        }
    }
}

/// Offsets in a segment are 32 bits.
const MAX_BATCH_BYTES: u64 = 2 << 30;

impl Drop for Compactor {
    fn drop(&mut self) {
        self.abandon();
    }
}

impl std::fmt::Debug for Compactor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Compactor").field("status", &self.shared.compaction.status()).finish_non_exhaustive()
    }
}

fn is_candidate(segment: &Segment) -> bool {
    can_be_merged(segment) && !segment.file.awaits_backup()
}

fn can_be_merged(segment: &Segment) -> bool {
    let is_sealed = match segment.index {
        Index::Sealed(_) => true,
        // An unsealed log segment may be the active one.
        Index::Open(_) => segment.tier == Tier::Sorted,
    };
    is_sealed && segment.role == CompactionRole::Normal && segment.corrupt.is_empty()
}

fn candidate(segment: &Segment) -> Candidate {
    let used_bytes = match segment.tier {
        Tier::Log => segment.file_bytes,
        // Padding and index are not counted: rewriting the segment would produce them again.
        Tier::Sorted => segment.totals.bytes,
    };
    let live_share = segment.live.bytes() as f64 / segment.totals.bytes.max(1) as f64;
    Candidate {
        id: segment.stamp.generation,
        tier: segment.tier,
        used_bytes,
        was_filled: segment.end > segment.file_bytes / 2,
        live_bytes: segment.live.bytes(),
        entries: (segment.totals.entries as f64 * live_share).ceil() as u64,
    }
}

/// Returns an upper bound on the disk space that a merge of this segment alone takes, in bytes.
pub(crate) fn output_bytes(segment: &Segment) -> u64 {
    if segment.live.is_dead() { 0 } else { candidate(segment).output_bytes() }
}

/// Returns the size of the files that a compaction would free, minus what it would write, in bytes.
pub(crate) fn reclaimable_bytes(state: &LogState, compaction: Option<PeriodicCompaction>) -> u64 {
    let Some(PeriodicCompaction { threshold, .. }) = compaction else { return 0 };
    let candidates = state.segments.values().filter(|segment| is_candidate(segment)).map(candidate);
    candidates.map(|candidate| candidate.gain(threshold)).sum()
}

/// Whether the segment is dead, or would be merged for its dead bytes if disk space were short.
pub(crate) fn has_space_to_reclaim(segment: &Segment, config: &CompactionConfig) -> bool {
    let of_major = config.major.map(|major| pressure::shortage_thresholds(major)[0]);
    let threshold = of_major.or(config.minor.map(|minor| minor.threshold));
    segment.live.is_dead() || can_be_merged(segment) && threshold.is_some_and(|it| candidate(segment).gain(it) > 0)
}

impl Shared {
    /// Starts a major compaction now, unless the operator has suspended or limited it.
    pub(crate) fn compact_ahead_of_schedule(&self) {
        let (kind, config) = (CompactionKind::Major, &self.config.compaction);
        let may_start = config.when_full && config.major.is_some_and(|major| pressure::may_start_early(kind, major));
        if may_start && !self.compaction.status().is_suspended(kind) {
            self.compaction.force(kind);
        }
    }

    /// Removes the files of freed segments, and returns the changes for the log to apply. Files that cannot be removed
    /// are retried on the next call.
    pub(crate) fn remove_garbage(&self) -> Vec<Change> {
        let mut changes = Vec::new();
        let mut removed = Vec::new();
        for item in self.garbage.take() {
            let (disk, folder) = self.tier(item.tier);
            match disk.remove(&folder.join(&item.name)) {
                Ok(()) => removed.push(item),
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => removed.push(item),
                Err(error) => {
                    tracing::warn!(file = item.name, %error, "cannot remove the file of a freed segment; will retry");
                    self.garbage.put_back(item);
                }
            }
        }
        for (tier, point) in [(Tier::Log, crate::SYNC_FREED_NAME), (Tier::Sorted, SYNC_SORTED_GONE)] {
            let (gone, rest): (Vec<_>, Vec<_>) = removed.into_iter().partition(|item| item.tier == tier);
            removed = rest;
            if gone.is_empty() {
                continue;
            }
            let (disk, folder) = self.tier(tier);
            match disk.sync_dir(folder, point) {
                Ok(()) => {
                    Counters::add(&self.counters.syncs, 1);
                    changes.extend(gone.into_iter().map(|item| Change::Removed(item.mentioned)));
                }
                Err(error) => {
                    tracing::warn!(folder = %folder.display(), %error, "cannot fsync the directory after removing freed segments; will retry");
                    gone.into_iter().for_each(|item| self.garbage.put_back(item));
                }
            }
        }
        changes
    }
}
