//! Plans one commit (a batch of records that the log writes with one fsync): decides each request, and completes the
//! requests once the commit's outcome is known.

use std::collections::VecDeque;
use std::sync::Arc;

use bookkeeper_proto::{AddDone, AddOp, AddSink, BookieError, LedgerId, MasterKey};
use bytes::Bytes;
use rustc_hash::FxHashSet;

use super::{BookieStateMachine, Mode, Priority, Request, RequestCallback, WriteError};
use crate::format::{MAX_LAC_BLOB_LEN, RECORD_HEAD_LEN, STATE_LEN, SegmentId, StateRecord, encode_ids, round_up};
use crate::pieces::{Piece, body_at};
use crate::state::{Ledger, LogState};

/// What remains to be done for a request once the commit's outcome is known. Steps are in the order of the requests.
pub(crate) enum Step {
    /// An accepted add. `at` is the offset of its record in the commit, set when the commit is encoded.
    Added { op: AddOp, sink: Arc<dyn AddSink>, at: usize },
    /// An add that fails whatever the commit's outcome.
    Refused { done: AddDone, sink: Arc<dyn AddSink> },
    /// Another kind of request that was accepted. Its callback gets the commit's outcome.
    Complete { ledger: LedgerId, done: RequestCallback },
    /// Another kind of request that was refused. Its callback gets `result`.
    Fail { result: Result<(), BookieError>, done: RequestCallback },
}

/// A record that the commit will contain.
pub(super) enum Record {
    /// An entry, identified by the index of its [`Step::Added`].
    Entry(usize),
    /// A ledger's master key, fence, explicit LAC and deletion flag.
    State(StateRecord),
    /// Records that this segment file is freed.
    Freed(SegmentId),
    /// Records that these segments exist.
    Existing(Vec<SegmentId>),
}

/// Capacity is reserved up front for at most this many requests of a commit.
const EXPECTED_STEPS: usize = 1024;

/// A commit takes no further request once its deletions have visited this many segments, because all other requests
/// wait for that work.
const MAX_DELETION_VISITS: usize = 20_000;

/// A commit that is being planned.
#[derive(Default)]
pub(super) struct CommitPlan {
    pub(super) records: Vec<Record>,
    /// The size of the records, heads included.
    pub(super) bytes: usize,
    /// The total length of the bodies of the state records.
    pub(super) state_bytes: u64,
    /// The number of entry records.
    pub(super) entries: u64,
    /// Ledgers with a state record among the records.
    pub(super) saving: FxHashSet<LedgerId>,
    pub(super) steps: Vec<Step>,
    /// The number of segments with entries, summed over the ledgers that this commit deletes.
    deletion_visits: usize,
    /// How long the commit of a full log may become through entries of [`Priority::Reserve`].
    reserve_room: u64,
}

impl CommitPlan {
    /// Returns the commit's tag, a one-byte hash that usually differs between commits with different content.
    pub(super) fn tag(&self) -> u8 {
        let hash = self.records.iter().fold(0u32, |mark, record| {
            let body = match record {
                Record::Entry(step) => match self.steps.get(*step) {
                    Some(Step::Added { op, .. }) => op.bytes.crc32c(),
                    _ => 0,
                },
                Record::State(state) => crc32c::crc32c(&state.encode()),
                Record::Freed(segment) => segment.0 as u32,
                Record::Existing(segments) => crc32c::crc32c(&encode_ids(segments)),
            };
            mark.rotate_left(5) ^ body
        });
        hash.to_le_bytes().into_iter().fold(0, |folded, byte| folded ^ byte)
    }

    pub(super) fn push_state(&mut self, state: StateRecord) {
        let body_len = STATE_LEN + state.explicit_lac.as_ref().map_or(0, Bytes::len);
        self.bytes += RECORD_HEAD_LEN + body_len;
        self.state_bytes += body_len as u64;
        self.saving.insert(state.ledger);
        self.records.push(Record::State(state));
    }

    pub(super) fn push_freed(&mut self, segment: SegmentId) {
        self.bytes += RECORD_HEAD_LEN + 8;
        self.records.push(Record::Freed(segment));
    }

    pub(super) fn push_existing(&mut self, segments: Vec<SegmentId>) {
        self.bytes += RECORD_HEAD_LEN + segments.len() * 8;
        self.records.push(Record::Existing(segments));
    }

    pub(super) fn push_state_if_any(&mut self, record: Option<StateRecord>) {
        if let Some(record) = record {
            self.push_state(record);
        }
    }
}

/// What a deletion does to the fence of its ledger.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fence {
    Ends,
    Stays,
}

impl BookieStateMachine {
    /// Takes as many requests from the front of the queue as fit into one commit, and decides each.
    pub(super) fn plan(&mut self, requests: &mut VecDeque<Request>) -> CommitPlan {
        let mut plan = CommitPlan::default();
        let Some(first) = requests.front() else { return plan };
        let for_entries = requests.iter().any(|request| matches!(request, Request::Add { .. }));
        // An entry that is too large for any segment is refused and needs no space.
        let largest = self.shared.config.max_entry_bytes() + 2 * RECORD_HEAD_LEN + STATE_LEN + MAX_LAC_BLOB_LEN;
        let least = Some(first.record_bytes()).filter(|bytes| *bytes <= largest).unwrap_or_default();
        let all: usize = requests.iter().map(Request::record_bytes).sum();
        self.ensure_space(least, for_entries.then_some(all.min(self.commit_limit.bytes()).max(least)));
        let uses_reserve = self.mode == Mode::Full
            && requests.iter().any(|request| matches!(request, Request::Add { priority: Priority::Reserve, .. }));
        if uses_reserve {
            self.include_active_segment();
            plan.reserve_room = self.shared.measure_reserve_room();
        }

        plan.steps.reserve(requests.len().min(EXPECTED_STEPS));
        plan.records.reserve(requests.len().min(EXPECTED_STEPS));
        let shared = self.shared.clone();
        let mut state = shared.state.write();
        while let Some(request) = requests.front() {
            let bytes = request.record_bytes();
            let is_first = plan.steps.is_empty();
            let fits = plan.bytes + bytes <= self.commit_limit.bytes() && self.fits(&state, &plan, bytes);
            if !is_first && (!fits || plan.deletion_visits > MAX_DELETION_VISITS) {
                break;
            }
            let Some(request) = requests.pop_front() else { break };
            match request {
                Request::Add { op, priority, sink } => match self.decide_add(&mut state, &op, priority, &mut plan) {
                    Ok(()) => {
                        plan.bytes += RECORD_HEAD_LEN + op.bytes.len();
                        plan.entries += 1;
                        plan.records.push(Record::Entry(plan.steps.len()));
                        plan.steps.push(Step::Added { op, sink, at: 0 });
                    }
                    Err(error) => plan.steps.push(Step::Refused { done: add_done(&op, Err(error)), sink }),
                },
                Request::Fence { ledger, key, done } => {
                    let change = |ledger: &mut Ledger| !std::mem::replace(&mut ledger.fenced, true);
                    let result = self.decide_change(&mut state, ledger, key, change, &mut plan);
                    plan.steps.push(completion_step(ledger, result, done));
                }
                Request::WriteLac { ledger, key, blob, done } => {
                    let is_valid = (16..=MAX_LAC_BLOB_LEN).contains(&blob.len());
                    let result = if is_valid {
                        let change = |ledger: &mut Ledger| {
                            // Copy the blob: a slice would keep the whole receive buffer alive.
                            ledger.explicit_lac.replace(Box::new(Bytes::copy_from_slice(&blob))).as_deref()
                                != Some(&blob)
                        };
                        self.decide_change(&mut state, ledger, key, change, &mut plan)
                    } else {
                        Err(bad_request(ledger, "explicit LAC: expected 16 to 1024 bytes"))
                    };
                    plan.steps.push(completion_step(ledger, result, done));
                }
                Request::Delete { ledger, done } => {
                    let result = self.decide_delete(&mut state, ledger, Fence::Ends, &mut plan);
                    plan.steps.push(completion_step(ledger, result, done));
                }
                Request::DeleteCopy { ledger, done } => {
                    let result = self.decide_delete(&mut state, ledger, Fence::Stays, &mut plan);
                    plan.steps.push(completion_step(ledger, result, done));
                }
                // Every commit is fsynced, so a force only has to wait for the commit that it is part of.
                Request::Force { ledger, done } => plan.steps.push(completion_step(ledger, Ok(()), done)),
            }
        }
        if uses_reserve && plan.entries > 0 {
            shared.headroom.take_reserve_room(round_up(plan.bytes as u64));
        }
        plan
    }

    fn decide_add(
        &self,
        state: &mut LogState,
        op: &AddOp,
        priority: Priority,
        plan: &mut CommitPlan,
    ) -> Result<(), BookieError> {
        let id = op.ledger;
        let header = op.bytes.header();
        if op.entry.0 < 0 || id.0 < 0 {
            return Err(bad_request(id, "negative ledger or entry id"));
        }
        if (header.ledger, header.entry) != (id, op.entry) {
            return Err(bad_request(id, "the entry's header has a different ledger or entry id than the request"));
        }
        let max = self.shared.config.max_entry_bytes();
        if op.bytes.len() > max {
            return Err(BookieError::TooLarge { ledger: id, entry: op.entry, len: op.bytes.len(), max });
        }
        let refused = self.refuses(op, priority, plan);
        match state.ledgers.get_mut(&id).map(Box::as_mut) {
            Some(ledger) if ledger.deleted => {
                if !(op.recovery && self.shared.config.revives_ledgers && ledger.saved_in.is_some()) {
                    return Err(BookieError::NoLedger { ledger: id });
                }
                refused.map_or(Ok(()), Err)?;
                ledger.revive(op.key);
                plan.push_state_if_any(ledger.record(id));
                Ok(())
            }
            Some(Ledger { key: None, .. }) => {
                let detail = "the record with the ledger's master key is lost".into();
                Err(BookieError::UnknownLedgerState { ledger: id, detail })
            }
            Some(ledger) if ledger.key != Some(op.key) => Err(BookieError::Unauthorized { ledger: id }),
            Some(ledger) if ledger.fenced && !op.recovery => Err(BookieError::Fenced { ledger: id }),
            _ if refused.is_some() => refused.map_or(Ok(()), Err),
            Some(ledger) => {
                // The state is unsaved only after a failed commit, or if the ledger was created in this commit.
                if ledger.saved_in.is_none() && !plan.saving.contains(&id) {
                    plan.push_state_if_any(ledger.record(id));
                }
                Ok(())
            }
            None => {
                let ledger = Ledger::new(Some(op.key));
                plan.push_state_if_any(ledger.record(id));
                state.ledgers.insert(id, Box::new(ledger));
                Ok(())
            }
        }
    }

    /// Checks the master key and applies `change`, which returns whether it altered the ledger. Plans a state record
    /// unless that state is already durable.
    fn decide_change(
        &self,
        state: &mut LogState,
        id: LedgerId,
        key: MasterKey,
        change: impl FnOnce(&mut Ledger) -> bool,
        plan: &mut CommitPlan,
    ) -> Result<(), BookieError> {
        if id.0 < 0 {
            return Err(bad_request(id, "negative ledger id"));
        }
        if let Mode::Failed(reason) = &self.mode {
            return Err(BookieError::ReadOnly { ledger: id, reason: reason.clone() });
        }
        let ledger = state.ledgers.entry(id).or_insert_with(|| Box::new(Ledger::new(Some(key))));
        if ledger.deleted {
            return Err(BookieError::NoLedger { ledger: id });
        }
        // A ledger whose master key record is lost adopts the first key presented, so that it can still be recovered.
        if *ledger.key.get_or_insert(key) != key {
            return Err(BookieError::Unauthorized { ledger: id });
        }
        if change(ledger) || ledger.saved_in.is_none() {
            ledger.saved_in = None;
            plan.push_state_if_any(ledger.record(id));
        }
        Ok(())
    }

    fn decide_delete(
        &mut self,
        state: &mut LogState,
        id: LedgerId,
        fence: Fence,
        plan: &mut CommitPlan,
    ) -> Result<(), BookieError> {
        if let Mode::Failed(reason) = &self.mode {
            return Err(BookieError::ReadOnly { ledger: id, reason: reason.clone() });
        }
        self.may_collect |= state.clear_suspect(id);
        let Some(ledger) = state.ledgers.get(&id) else { return Ok(()) };
        let is_fenced = ledger.fenced && fence == Fence::Stays;
        if ledger.deleted && ledger.saved_in.is_some() && ledger.fenced == is_fenced {
            return Ok(());
        }
        plan.deletion_visits += ledger.segments.len();
        state.mark_deleted(id);
        state.pending_tombstones.insert(id);
        self.may_collect = true;
        if let Some(ledger) = state.ledgers.get_mut(&id) {
            ledger.fenced = is_fenced;
            ledger.saved_in = None;
            plan.push_state_if_any(ledger.record(id));
        }
        Ok(())
    }

    /// Returns the error with which the entry is refused for lack of space or after a failure, if it is.
    fn refuses(&self, op: &AddOp, priority: Priority, plan: &CommitPlan) -> Option<BookieError> {
        // Clients can use the reserve up, and must leave room for the recovery that a topic needs before it can be read.
        let left = if op.recovery { 0 } else { self.shared.config.reserve_bytes / 32 };
        let fits_into_reserve = || round_up((plan.bytes + op.bytes.len()) as u64) + left <= plan.reserve_room;
        let reason = match &self.mode {
            Mode::Writable => self.shared.gate.refusal_for(priority)?,
            Mode::Full if priority == Priority::Reserve && fits_into_reserve() => return None,
            Mode::Full => "the disk is full".into(),
            Mode::Failed(reason) => reason.clone(),
        };
        Some(BookieError::ReadOnly { ledger: op.ledger, reason })
    }
}

fn bad_request(ledger: LedgerId, detail: &'static str) -> BookieError {
    BookieError::BadRequest { ledger, detail: detail.into() }
}

fn add_done(op: &AddOp, result: Result<Bytes, BookieError>) -> AddDone {
    AddDone { ledger: op.ledger, entry: op.entry, owner: op.owner, slot: op.slot, result }
}

fn completion_step(ledger: LedgerId, result: Result<(), BookieError>, done: RequestCallback) -> Step {
    match result {
        Ok(()) => Step::Complete { ledger, done },
        Err(_) => Step::Fail { result, done },
    }
}

/// Completes the requests of one commit: first the adds, in order and with one call per sink, then the other requests.
pub(super) fn answer(steps: Vec<Step>, commit: Option<&[Piece]>, error: Option<&WriteError>) {
    let mut sinks: Vec<(Arc<dyn AddSink>, Vec<AddDone>)> = Vec::new();
    let mut calls = Vec::new();
    let mut steps = steps.into_iter();
    while let Some(step) = steps.next() {
        let (done, sink) = match step {
            Step::Added { op, sink, at } => {
                let result = match (error, commit) {
                    (None, Some(commit)) => Ok(body_at(commit, at, op.bytes.len())),
                    (Some(error), _) => Err(error.for_ledger(op.ledger)),
                    (None, None) => unreachable!("an accepted add is a record, and records make a commit"),
                };
                (add_done(&op, result), sink)
            }
            Step::Refused { done, sink } => (done, sink),
            Step::Complete { ledger, done } => {
                calls.push((error.map_or(Ok(()), |error| Err(error.for_ledger(ledger))), done));
                continue;
            }
            Step::Fail { result, done } => {
                calls.push((result, done));
                continue;
            }
        };
        match sinks.iter_mut().find(|(known, _)| Arc::ptr_eq(known, &sink)) {
            Some((_, batch)) => batch.push(done),
            None => {
                // Usually there is only one sink.
                let mut batch = Vec::with_capacity(if sinks.is_empty() { steps.len() + 1 } else { 1 });
                batch.push(done);
                sinks.push((sink, batch));
            }
        }
    }
    for (sink, batch) in sinks {
        sink.added(batch);
    }
    for (result, done) in calls {
        done(result);
    }
}
