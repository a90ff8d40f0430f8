//! The log's single writer, which turns requests into commits. It is synchronous, so the simulator can run it unchanged.
//! It reads no clock and starts no thread: the driver provides a [`Clock`] and a [`Join`].
//!
//! A *commit* is a batch of records that is appended to the *active segment* (the log's current file) with one
//! fsync. `plan.rs` decides what a commit contains, `segments.rs` opens, seals and frees segments, and `changes.rs` applies
//! the results of compaction.

use std::collections::VecDeque;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use bookkeeper_proto::{AddDone, AddOp, AddSink, BookieError, LedgerId, MasterKey};
use bytes::Bytes;
use disk::{AlignedBuf, BLOCK, Disk, DiskFile, SyncPoint};

use crate::block::BlockPool;
use crate::commit_limit::CommitLimit;
use crate::commit_stats::{Clock, micros};
use crate::compaction::Compactor;
use crate::corruption::Trail;
use crate::format::{
    COMMIT_HEADER_LEN, MAX_LAC_BLOB_LEN, RECORD_HEAD_LEN, RecordKind, STATE_LEN, SegmentId, SegmentStamp, encode_ids,
    round_up,
};
use crate::index::Location;
use crate::pieces::{self, Body, Encoder, Piece};
use crate::prefill::PrefillTrial;
use crate::reader::{BookieReader, Shared};
use crate::state::{Tier, file_name};
use crate::stats::Counters;
use crate::{BookieConfig, CommitReport, IoClass, OpenError, Recovered, open};

mod changes;
mod plan;
mod segments;

pub(crate) use self::changes::{Change, Changes, MergeSource, MergeSources, StateLock};
pub(crate) use self::plan::Step;
use self::plan::{CommitPlan, Record, answer};

/// The fsync after which a commit's requests are acknowledged.
pub const SYNC_COMMIT: SyncPoint = SyncPoint("log-commit");
/// Makes the header and the length of a new or recycled segment durable before the file gets a segment's name.
pub const SYNC_SEGMENT_HEADER: SyncPoint = SyncPoint("log-segment-header");
/// Makes the name of a new segment durable before it receives a commit.
pub const SYNC_SEGMENT_NAME: SyncPoint = SyncPoint("log-segment-name");
/// Makes the rename of a freed segment durable before the file is overwritten.
pub const SYNC_FREED_NAME: SyncPoint = SyncPoint("log-freed-name");

/// The first fifth of a commit of this size is written while the rest is copied. Memory is several times as fast as a
/// disk, so the rest is ready in time.
const OVERLAPPED_BYTES: u64 = 8 << 20;

/// The completion callback of a request. It is called once, on the thread that commits, and must not block.
pub type RequestCallback = Box<dyn FnOnce(Result<(), BookieError>) + Send>;

/// Runs two independent disk operations, in any order or at the same time, and returns their results when both have ended.
pub(crate) type Join =
    fn(&(dyn Fn() -> io::Result<()> + Sync), &mut dyn FnMut() -> io::Result<()>) -> [io::Result<()>; 2];

/// A request to the log. Requests for one ledger take effect in the order in which they are posted.
pub enum Request {
    Add {
        op: AddOp,
        priority: Priority,
        sink: Arc<dyn AddSink>,
    },
    /// Fences a ledger, creating it if it is unknown. Completes when the fence is durable.
    Fence {
        ledger: LedgerId,
        key: MasterKey,
        done: RequestCallback,
    },
    /// Stores an explicit LAC. `blob` is in wire format: ledger id, LAC, digest.
    WriteLac {
        ledger: LedgerId,
        key: MasterKey,
        blob: Bytes,
        done: RequestCallback,
    },
    /// Deletes a ledger, and ends its fence. Deleting an unknown ledger is not an error.
    Delete {
        ledger: LedgerId,
        done: RequestCallback,
    },
    /// Like `Delete`, for a ledger that lives on elsewhere. If it is fenced, its former writer may still run, so its
    /// tombstone stays and refuses adds until a `Delete`.
    DeleteCopy {
        ledger: LedgerId,
        done: RequestCallback,
    },
    /// Completes when all earlier requests for the ledger are durable or have failed. An unknown ledger is not an
    /// error.
    Force {
        ledger: LedgerId,
        done: RequestCallback,
    },
}

/// Determines whether an add is accepted while a directory's disk is nearly full; see [`Admission`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Priority {
    Normal,
    /// Copies that restore the replicas of a ledger. There may be any amount of them.
    High,
    /// Adds that the client flags as high priority, because no space is freed without them; see `space.rs`.
    Reserve,
}

impl Priority {
    pub fn of(op: &AddOp) -> Priority {
        match (op.bytes.uses_reserve(), op.recovery) {
            (true, _) => Priority::Reserve,
            (false, true) => Priority::High,
            (false, false) => Priority::Normal,
        }
    }
}

impl Request {
    /// What a queued request counts besides its content.
    pub(crate) const OVERHEAD_BYTES: usize = 256;

    pub(crate) fn ledger(&self) -> LedgerId {
        match self {
            Request::Add { op, .. } => op.ledger,
            Request::Fence { ledger, .. }
            | Request::WriteLac { ledger, .. }
            | Request::Delete { ledger, .. }
            | Request::DeleteCopy { ledger, .. }
            | Request::Force { ledger, .. } => *ledger,
        }
    }

    /// Fails the request, on the calling thread.
    pub(crate) fn fail(self, error: BookieError) {
        match self {
            Request::Add { op, sink, .. } => {
                let result = Err(error);
                sink.added(vec![AddDone {
                    ledger: op.ledger,
                    entry: op.entry,
                    owner: op.owner,
                    slot: op.slot,
                    result,
                }]);
            }
            Request::Fence { done, .. }
            | Request::WriteLac { done, .. }
            | Request::Delete { done, .. }
            | Request::DeleteCopy { done, .. }
            | Request::Force { done, .. } => done(Err(error)),
        }
    }

    /// Whether the request requires no work for a ledger that is unknown. The others create it.
    pub(crate) fn ignores_unknown_ledger(&self) -> bool {
        matches!(self, Request::Delete { .. } | Request::DeleteCopy { .. } | Request::Force { .. })
    }

    /// Completes a request that required no work.
    pub(crate) fn complete(self) {
        match self {
            Request::Delete { done, .. } | Request::DeleteCopy { done, .. } | Request::Force { done, .. } => {
                done(Ok(()))
            }
            Request::Add { .. } | Request::Fence { .. } | Request::WriteLac { .. } => {
                unreachable!("these requests always change state")
            }
        }
    }

    /// The bytes that the request counts for in a queue.
    pub(crate) fn queue_bytes(&self) -> usize {
        match self {
            Request::Add { op, .. } => Self::OVERHEAD_BYTES + op.bytes.len(),
            Request::WriteLac { blob, .. } => Self::OVERHEAD_BYTES + blob.len(),
            Request::Fence { .. } | Request::Delete { .. } | Request::DeleteCopy { .. } | Request::Force { .. } => {
                Self::OVERHEAD_BYTES
            }
        }
    }

    /// An upper bound on the size of the records that the request may produce, in bytes.
    fn record_bytes(&self) -> usize {
        let state = RECORD_HEAD_LEN + STATE_LEN + MAX_LAC_BLOB_LEN;
        match self {
            Request::Add { op, .. } => state + RECORD_HEAD_LEN + op.bytes.len(),
            Request::Fence { .. } | Request::WriteLac { .. } | Request::Delete { .. } | Request::DeleteCopy { .. } => {
                state
            }
            Request::Force { .. } => 0,
        }
    }
}

/// The write state of the active segment.
pub(crate) struct Writer {
    pub(crate) stamp: SegmentStamp,
    pub(crate) file: Arc<dyn DiskFile>,
    pub(crate) file_bytes: u64,
    /// The offset of the next commit, in bytes.
    pub(crate) end: u64,
    /// The number of entries in the segment, for estimating the size of its index.
    pub(crate) entries: u64,
    /// The total length of the segment's ledger state records, for the same estimate.
    pub(crate) state_bytes: u64,
    /// The blocks from `end` up to this offset have been prefilled with zeros, or need no prefilling.
    pub(crate) prefilled_to: u64,
    /// Like `prefilled_to`, but only as far as the blocks were really filled. The end marker does not count.
    pub(crate) filled_to: u64,
    /// Whether prefilling is under way. Once it is far enough ahead, it pauses until half of that distance is used.
    pub(crate) is_prefilling: bool,
    /// Bytes written since the last check of the free disk space.
    pub(crate) unchecked_bytes: u64,
    /// See [`BookieStateMachine::mark_end`].
    pub(crate) is_end_marked: bool,
}

/// A file in the reuse pool: a freed segment, or a new file that is not a segment yet.
pub(crate) struct FreeFile {
    pub(crate) name: String,
    /// Whether the file has been written, so that it needs no prefilling. Overwriting it may still take disk space: it may
    /// have holes, and a copy-on-write file system allocates new blocks.
    pub(crate) is_allocated: bool,
    /// The ledgers with records in the former segment, as long as a crash could still bring that segment back.
    pub(crate) former_ledgers: Option<Vec<LedgerId>>,
}

/// Whether the log accepts writes.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Mode {
    Writable,
    /// There is no disk space for entries. Fences and deletions are accepted as long as they fit.
    Full,
    /// No segment could be opened.
    Failed(Arc<str>),
}

/// The single writer of one log. It decides requests, writes group commits and manages segments.
pub struct BookieStateMachine {
    pub(crate) shared: Arc<Shared>,
    /// The random number that identifies the log.
    pub(crate) log: u64,
    /// The active segment, if there is one.
    pub(crate) writer: Option<Writer>,
    /// The sequence number of the next commit.
    pub(crate) next_sequence: u64,
    /// The newest log segment, which the header of the next one names as its predecessor.
    pub(crate) previous: Option<SegmentId>,
    /// The files that are waiting for reuse.
    pub(crate) free: VecDeque<FreeFile>,
    /// Whether dead segments are kept for reuse. False while the log is idle.
    pub(crate) is_pooling: bool,
    /// How many dead segments to keep; see [`BookieStateMachine::set_expected_bytes`].
    max_pooled_segments: usize,
    /// Whether a collection, which frees the segments without live entries, may have work to do.
    pub(crate) may_collect: bool,
    /// Whether the last collection reached its work limit and left dead segments.
    has_more_to_free: bool,
    /// The reclaimable bytes at the time that an early minor compaction was last requested.
    early_compaction_bytes: u64,
    /// The ledgers that the last commits wrote to. Each commit stores this list, to narrow down what corruption
    /// affects.
    pub(crate) trail: Trail,
    mode: Mode,
    buffer_pool: Arc<BlockPool>,
    /// The buffer for prefilling segments, released when the log is idle.
    zeros: Option<AlignedBuf>,
    pub(crate) prefill_trial: PrefillTrial,
    pub(crate) commit_limit: CommitLimit,
    /// Without a clock, no latencies are recorded, commits do not grow, and the scheduler does not know of them.
    pub(crate) clock: Option<Clock>,
    /// Used only after commits have grown.
    pub(crate) join: Join,
    /// The arrival times of the batch that is being committed, for its [`CommitReport`].
    pub(crate) arrivals: Vec<(Instant, u64)>,
}

/// When [`BookieStateMachine::tick`] should be called again.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NextTick {
    /// Not before the next commit.
    None,
    /// As soon as no requests are waiting.
    Soon,
    /// After a delay, to retry something.
    Later,
}

impl BookieStateMachine {
    /// Opens or creates the log and replays its tail.
    ///
    /// # Errors
    /// See [`OpenError`]. A failed open writes nothing that would obstruct a second attempt, or an older or newer
    /// version of Hulse.
    pub fn open(config: BookieConfig, disk: Arc<dyn Disk>) -> Result<(BookieStateMachine, Recovered), OpenError> {
        BookieStateMachine::open_on(config, disk.clone(), disk)
    }

    /// Like [`BookieStateMachine::open`], with the sorted tier on another disk.
    ///
    /// # Errors
    /// See [`BookieStateMachine::open`].
    pub fn open_on(
        config: BookieConfig,
        disk: Arc<dyn Disk>,
        sorted_disk: Arc<dyn Disk>,
    ) -> Result<(BookieStateMachine, Recovered), OpenError> {
        BookieStateMachine::open_with(config, disk, sorted_disk, &|| Ok(()))
    }

    pub(crate) fn open_with(
        config: BookieConfig,
        disk: Arc<dyn Disk>,
        sorted_disk: Arc<dyn Disk>,
        before_write: open::BeforeWrite<'_>,
    ) -> Result<(BookieStateMachine, Recovered), OpenError> {
        config.check()?;
        let sorted_folder = config.sorted_folder.clone();
        let full_path = |path: &Path| match path.starts_with(&sorted_folder) {
            true => sorted_disk.full_path(path),
            false => disk.full_path(path),
        };
        open::open(config, disk.clone(), sorted_disk.clone(), before_write).map_err(|error| error.with_paths(full_path))
    }

    pub(crate) fn new(shared: Arc<Shared>, log: u64) -> BookieStateMachine {
        BookieStateMachine {
            commit_limit: CommitLimit::new(&shared.config),
            max_pooled_segments: shared.config.pool_segments,
            shared,
            log,
            writer: None,
            next_sequence: 1,
            previous: None,
            free: VecDeque::new(),
            is_pooling: true,
            may_collect: true,
            has_more_to_free: false,
            early_compaction_bytes: 0,
            trail: Trail::starting_at(1),
            mode: Mode::Writable,
            buffer_pool: Arc::default(),
            zeros: None,
            prefill_trial: PrefillTrial::default(),
            clock: None,
            join: |first, second| [first(), second()],
            arrivals: Vec::new(),
        }
    }

    /// Creates the compactor, which moves live entries out of mostly dead segments. There must be only one; its owner
    /// calls [`Compactor::step`] alongside the log. Its work takes effect at the log's next commit or tick.
    pub fn compactor(&self) -> Compactor {
        Compactor::new(self.shared.clone())
    }

    /// A handle for reads from any thread.
    pub fn reader(&self) -> BookieReader {
        self.shared.reader(IoClass::Read)
    }

    /// Executes the requests in order, in as few commits as [`BookieConfig::commit_bytes`] and the segment size allow.
    /// All requests have completed on return. Adds are reported with one call per sink and commit.
    pub fn commit(&mut self, requests: impl IntoIterator<Item = Request>) {
        self.commit_only(requests.into_iter().collect());
        self.update_segments();
    }

    /// Like [`BookieStateMachine::commit`], but returns what does not fit into one commit. A commit for that rest
    /// alone would leave the disk mostly idle.
    pub(crate) fn commit_most(&mut self, mut requests: VecDeque<Request>) -> VecDeque<Request> {
        if self.commit_limit.has_grown() {
            let bytes: usize = requests.iter().map(Request::record_bytes).sum();
            if bytes as u64 >= OVERLAPPED_BYTES {
                // A plan overestimates the index, and so leaves a gap in the segment that is not worth a commit either.
                self.ensure_space(self.shared.config.segment_bytes as usize / 64, Some(0));
            }
        }
        let plan = self.plan(&mut requests);
        self.execute_plan(plan);
        self.update_segments();
        requests
    }

    /// Like [`BookieStateMachine::commit`], but dead segments are not freed until the next tick.
    pub(crate) fn commit_only(&mut self, mut requests: VecDeque<Request>) {
        while !requests.is_empty() {
            let plan = self.plan(&mut requests);
            self.execute_plan(plan);
        }
    }

    /// Whether the requests fit into one commit in the active segment, and no other work would be due afterwards.
    pub(crate) fn fits_in_one_commit(&self, requests: &VecDeque<Request>) -> bool {
        let bytes = requests.iter().map(Request::record_bytes).sum();
        !self.is_read_only()
            && !self.may_collect
            && bytes <= self.shared.config.commit_bytes
            && self.fits(&self.shared.state.read(), &CommitPlan::default(), bytes)
    }

    /// Does deferred work: freeing segments, prefilling blocks, and retrying after a full or failing disk. Blocks for
    /// about a millisecond, or longer if the disk is slow.
    pub fn tick(&mut self) -> NextTick {
        if self.mode != Mode::Writable {
            self.try_resume_writes();
        }
        self.seal_if_requested();
        self.update_segments();
        if self.mode != Mode::Writable {
            return NextTick::Later;
        }
        self.prefill();
        if self.wants_tick_soon() { NextTick::Soon } else { NextTick::None }
    }

    pub(crate) fn wants_tick_soon(&self) -> bool {
        self.has_more_to_free || self.wants_prefill()
    }

    /// Writes an end marker: an empty commit after the last one, which proves that the last one was durable. Without
    /// the marker, corruption of the last commit looks like a write torn by a crash, and acknowledged entries would be
    /// reported as absent. The marker needs no fsync, because nothing is acknowledged for it, and the next commit
    /// overwrites it.
    pub fn mark_end(&mut self) {
        let Some(writer) = self.writer.as_mut().filter(|writer| !writer.is_end_marked) else { return };
        writer.is_end_marked = true;
        let commit = pieces::end_marker(&writer.stamp, self.next_sequence, self.trail.clone(), &self.buffer_pool);
        let marked_to = writer.end + commit.len() as u64;
        if marked_to + BLOCK as u64 > writer.file_bytes {
            return;
        }
        // Prefilling must not overwrite the marker.
        writer.prefilled_to = writer.prefilled_to.max(marked_to);
        if let Err(error) = writer.file.write_all_at(&commit, writer.end) {
            tracing::debug!(%error, "cannot write the end marker of the log");
        }
    }

    /// Whether [`BookieStateMachine::mark_end`] would write anything.
    pub fn wants_end_marked(&self) -> bool {
        self.writer.as_ref().is_some_and(|writer| !writer.is_end_marked)
    }

    /// Whether adds are refused at the moment.
    pub fn is_read_only(&self) -> bool {
        self.mode != Mode::Writable
    }

    /// Applies the compactor's changes and frees dead segments, if there are any.
    fn update_segments(&mut self) {
        self.apply_changes();
        // `|` rather than `||`: the request is always consumed, so that none is left for later.
        if self.shared.compaction.take_collection_request() | self.may_collect {
            self.collect();
        }
    }

    /// Writes the planned commit and completes its requests. Returns whether the commit is durable.
    fn execute_plan(&mut self, mut plan: CommitPlan) -> bool {
        let written = if plan.records.is_empty() { Ok(None) } else { self.write(&mut plan).map(Some) };
        match &written {
            Ok(None) => {}
            Ok(Some((segment, offset, commit))) => self.index(&plan, *segment, *offset, commit),
            Err(error) => self.record_failed_commit(&plan, error),
        }
        let is_durable = written.is_ok();
        let error = written.as_ref().err().cloned();
        let commit = written.ok().flatten().map(|(_, _, commit)| commit);
        answer(plan.steps, commit.as_deref(), error.as_ref());
        is_durable
    }

    /// Records that the ledger states of a failed commit exist only in memory. If the commit's outcome is unknown, its
    /// records may reappear after a crash, so its segment counts as holding them.
    fn record_failed_commit(&mut self, plan: &CommitPlan, error: &WriteError) {
        let mut state = self.shared.state.write();
        for record in &plan.records {
            let id = match record {
                Record::Entry(step) => match plan.steps.get(*step) {
                    Some(Step::Added { op, .. }) => op.ledger,
                    _ => continue,
                },
                Record::State(record) => record.ledger,
                Record::Freed(_) | Record::Existing(_) => continue,
            };
            if let WriteError::Unknown { segment, .. } = error {
                state.add_holder(*segment, id);
                if let Some(segment) = state.segments.get_mut(segment) {
                    segment.states.insert(id);
                }
            }
            if let Some(ledger) = state.ledgers.get_mut(&id).filter(|_| matches!(record, Record::State(_))) {
                ledger.saved_in = None;
            }
        }
    }

    /// Writes the commit and makes it durable with one fsync.
    fn write(&mut self, plan: &mut CommitPlan) -> Result<(SegmentId, u64, Vec<Piece>), WriteError> {
        let sequence = self.next_sequence;
        let Some(writer) = &mut self.writer else {
            let Mode::Failed(reason) = &self.mode else {
                return Err(WriteError::NotWritten("the disk is full".into()));
            };
            return Err(WriteError::NotWritten(reason.clone()));
        };
        let trail = self.trail.encode(sequence, plan.bytes);
        let tag = plan.tag();
        let bodies = lay_out(&plan.records, &mut plan.steps, trail, |ledger| self.trail.note(ledger, sequence));
        let commit_bytes = round_up((COMMIT_HEADER_LEN + bodies.iter().map(Body::record_bytes).sum::<usize>()) as u64);
        let (segment, offset) = (writer.stamp.generation, writer.end);
        assert!(offset + commit_bytes + BLOCK as u64 <= writer.file_bytes, "a commit must not reach into the footer");
        let piece_bytes = COMMIT_HEADER_LEN + bodies[0].record_bytes() + self.shared.config.commit_bytes;
        let mut encoder = Encoder::new((&writer.stamp, sequence, tag), &bodies, piece_bytes, &self.buffer_pool);
        let is_overlapped = self.commit_limit.has_grown() && commit_bytes >= OVERLAPPED_BYTES;
        let early_bytes = if is_overlapped { commit_bytes / 5 } else { commit_bytes };
        let mut commit: Vec<Piece> = Vec::new();
        while commit.last().is_none_or(|piece| (piece.end() as u64) < early_bytes) {
            commit.push(encoder.next().expect("the pieces cover the commit"));
        }
        let now = || self.clock.as_ref().map(|clock| clock());
        let times = &self.shared.commits;
        let gate = self.shared.scheduler(Tier::Log);
        let began = now().inspect(|now| gate.commit_began(*now, commit_bytes as usize));
        let write = |part: &[Piece]| pieces::write(&*writer.file, part, offset);
        let written = if is_overlapped {
            let mut rest = Vec::new();
            let [first, second] = (self.join)(&|| write(&commit), &mut || {
                rest.extend(&mut encoder);
                write(&rest)
            });
            commit.extend(rest);
            // A full disk must not hide an error after which the segment has to be abandoned.
            if first.as_ref().is_err_and(is_full) { second.and(first) } else { first.and(second) }
        } else {
            write(&commit)
        };
        let mut is_limit_new = false;
        let wrote = now();
        let synced = written.and_then(|()| writer.file.sync(SYNC_COMMIT).map_err(SyncFailed::wrap));
        if let (Some(began), Some(wrote), Some(ended)) = (began, wrote, now()) {
            gate.commit_ended(ended);
            let (write, sync) = (wrote - began, ended - wrote);
            is_limit_new = synced.is_ok() && self.commit_limit.on_commit(commit_bytes as usize, write + sync);
            if self.shared.config.prefill {
                self.prefill_trial.on_commit(commit_bytes, write + sync, offset + commit_bytes <= writer.filled_to);
            }
            times.write_us.record(micros(write), 1);
            times.sync_us.record(micros(sync), 1);
            if let Some(on_commit) = self.shared.config.on_commit {
                on_commit(&CommitReport {
                    write,
                    sync,
                    entries: plan.entries,
                    bytes: commit_bytes,
                    is_durable: synced.is_ok(),
                    steps: &plan.steps,
                    arrivals: &self.arrivals,
                });
            }
        }
        match synced {
            Ok(()) => {}
            // The write was incomplete, so it cannot be mistaken for a commit, and the next commit may overwrite it.
            Err(error) if is_full(&error) && !SyncFailed::is(&error) => {
                self.set_mode(Mode::Full);
                return Err(WriteError::NotWritten("the disk is full".into()));
            }
            Err(error) => return Err(self.fail_segment(&error)),
        }
        writer.end += commit_bytes;
        writer.unchecked_bytes += commit_bytes;
        writer.is_end_marked = false;
        writer.entries += plan.entries;
        writer.state_bytes += plan.state_bytes;
        self.next_sequence += 1;
        let counters = &self.shared.counters;
        Counters::add(&counters.commits, 1);
        Counters::add(&counters.syncs, 1);
        Counters::add(&counters.written_bytes, commit_bytes);
        Counters::add(&counters.entries, plan.entries);
        times.batch_entries.record(plan.entries, 1);
        times.batch_bytes.record(commit_bytes, 1);
        if is_limit_new {
            self.apply_commit_limit();
        }
        Ok((segment, offset, commit))
    }

    /// Keeps the buffers of one commit for the next. A nearly full disk gets short commits, which fill it to its reserve.
    fn apply_commit_limit(&mut self) {
        let Shared { config, disk, .. } = &*self.shared;
        let needed = self.shared.kept_bytes(Tier::Log) + 2 * config.segment_bytes;
        if self.commit_limit.has_grown() && disk.available_bytes().is_ok_and(|available| available < needed) {
            self.commit_limit.reset();
        }
        self.buffer_pool.set_spare_bytes(self.commit_limit.bytes());
        Counters::set(&self.shared.counters.commit_limit_bytes, self.commit_limit.bytes() as u64);
    }

    /// Abandons the active segment. After a failed write or fsync, the bytes after the last commit are unknown, and a
    /// retry proves nothing, because the kernel reports a lost write only once. The next commit therefore goes to
    /// another file.
    fn fail_segment(&mut self, error: &io::Error) -> WriteError {
        Counters::add(&self.shared.counters.write_failures, 1);
        let segment = self.writer.take().map_or(SegmentId(0), |writer| writer.stamp.generation);
        self.may_collect = true;
        let file = self.path(&file_name(segment)).display().to_string();
        tracing::error!(%file, %error, "cannot write to the log: the outcome of the last commit is unknown");
        WriteError::Unknown { segment, file: file.into(), detail: error.to_string().into() }
    }

    /// Makes a durable commit visible to readers.
    fn index(&mut self, plan: &CommitPlan, segment: SegmentId, offset: u64, commit: &[Piece]) {
        let mut state = self.shared.state.write();
        let mut entry_bytes = 0;
        for record in &plan.records {
            match record {
                Record::Entry(step) => {
                    let Some(Step::Added { op, at, .. }) = plan.steps.get(*step) else { continue };
                    let location = Location { offset: offset as u32 + *at as u32, len: op.bytes.len() as u32 };
                    entry_bytes += op.bytes.len() as u64;
                    let lac = op.bytes.header().last_add_confirmed;
                    state.apply_entry(segment, op.ledger, op.entry, lac, location);
                    if !state.held.get_mut().is_empty() {
                        state.held.get_mut().remove(&(op.ledger, op.entry));
                    }
                    if op.bytes.is_caught_up()
                        && let Some(ledger) = state.ledgers.get_mut(&op.ledger)
                    {
                        ledger.consumed_below = ledger.consumed_below.max(op.entry);
                    }
                }
                Record::State(record) => {
                    // The state in memory may be newer than this record. The ledger counts as saved only if the two are
                    // equal.
                    state.add_holder(segment, record.ledger);
                    let is_newest = state.ledgers.get(&record.ledger).and_then(|ledger| ledger.record(record.ledger));
                    let is_newest = is_newest.as_ref() == Some(record);
                    if let Some(ledger) = state.ledgers.get_mut(&record.ledger).filter(|_| is_newest) {
                        ledger.saved_in = Some(segment);
                        state.pending_tombstones.remove(&record.ledger);
                    }
                    if let Some(segment) = state.segments.get_mut(&segment) {
                        segment.states.insert(record.ledger);
                    }
                }
                Record::Freed(_) | Record::Existing(_) => {}
            }
        }
        if let Some(found) = state.segments.get_mut(&segment) {
            assert!(offset >= found.end, "a commit at {offset} overlaps earlier ones, which end at {}", found.end);
            found.end = offset + commit.last().map_or(0, Piece::end) as u64;
            found.last_sequence = self.next_sequence - 1;
        }
        // Commits without entries are never read, and there may be thousands of them with a few bytes each.
        if plan.entries > 0 {
            for Piece { start, bytes } in commit {
                state.recent.push(segment, offset + *start as u64, bytes.clone(), self.shared.config.recent_bytes);
            }
        }
        drop(state);
        Counters::add(&self.shared.counters.entry_bytes, entry_bytes);
        self.shared.notify_commit();
    }
}

impl std::fmt::Debug for BookieStateMachine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BookieStateMachine")
            .field("next_sequence", &self.next_sequence)
            .field("mode", &self.mode)
            .finish_non_exhaustive()
    }
}

/// Returns the bodies of a commit, beginning with its trail, and gives each add its offset. Calls `note` for the ledgers.
fn lay_out<'a>(
    records: &[Record],
    steps: &'a mut [Step],
    trail: Vec<u8>,
    mut note: impl FnMut(LedgerId),
) -> Vec<Body<'a>> {
    let mut end = COMMIT_HEADER_LEN + RECORD_HEAD_LEN + trail.len();
    let mut bodies = Vec::with_capacity(records.len() + 1);
    bodies.push(Body::Other(RecordKind::Trail, None, trail));
    let (mut steps, mut last_noted) = (steps.iter_mut().enumerate(), None);
    for record in records {
        let body = match record {
            Record::Entry(step) => {
                let Some((_, Step::Added { op, at, .. })) = steps.find(|(index, _)| index == step) else {
                    unreachable!("the entries are in the order of their steps")
                };
                *at = end;
                // Consecutive records usually belong to the same ledger.
                if last_noted.replace(op.ledger) != Some(op.ledger) {
                    note(op.ledger);
                }
                Body::Entry(op)
            }
            Record::State(state) => {
                note(state.ledger);
                Body::Other(RecordKind::State, Some(state.ledger), state.encode())
            }
            Record::Freed(segment) => Body::Other(RecordKind::Freed, None, segment.0.to_le_bytes().to_vec()),
            Record::Existing(segments) => Body::Other(RecordKind::Existing, None, encode_ids(segments)),
        };
        end += body.record_bytes();
        bodies.push(body);
    }
    bodies
}

/// Why a commit failed.
#[derive(Clone, Debug)]
enum WriteError {
    /// The commit certainly had no effect, for this reason.
    NotWritten(Arc<str>),
    /// The write or the fsync failed, so the commit may or may not be on disk.
    Unknown { segment: SegmentId, file: Arc<str>, detail: Arc<str> },
}

impl WriteError {
    fn for_ledger(&self, ledger: LedgerId) -> BookieError {
        match self {
            WriteError::NotWritten(reason) => BookieError::ReadOnly { ledger, reason: reason.clone() },
            WriteError::Unknown { file, detail, .. } => {
                BookieError::WriteFailed { ledger, file: file.clone(), detail: detail.clone() }
            }
        }
    }
}

/// Wraps an fsync error, after which the outcome is unknown even if the cause is a full disk.
#[derive(Debug, thiserror::Error)]
#[error("fsync failed")]
struct SyncFailed(#[source] io::Error);

impl SyncFailed {
    fn wrap(error: io::Error) -> io::Error {
        io::Error::new(error.kind(), SyncFailed(error))
    }

    fn is(error: &io::Error) -> bool {
        error.get_ref().is_some_and(|inner| inner.is::<SyncFailed>())
    }
}

fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

#[cfg(test)]
mod tests {
    use disk::simulated::SimDisk;

    use super::*;

    #[test]
    fn commits_without_entries_take_no_memory() {
        let disk = Arc::new(SimDisk::new(0));
        let config = BookieConfig { segment_bytes: 256 << 10, ..BookieConfig::default() };
        let (mut state_machine, _) = BookieStateMachine::open(config, disk).unwrap();
        for number in 0..10_i64 {
            let blob = Bytes::from([number.to_be_bytes(); 2].concat());
            let done: RequestCallback = Box::new(|result| result.unwrap());
            state_machine.commit([Request::WriteLac { ledger: LedgerId(1), key: MasterKey([0; 20]), blob, done }]);
        }
        let recent = format!("{:?}", state_machine.shared.state.read().recent);
        assert_eq!(recent, "RecentCommits { commits: [], bytes: 0, was_read: false, full_limit_for_bytes: 0 }");
    }
}
