//! Request handling: starts the work for each request, and sends the response when the work completes.
//!
//! A *long poll* is a read that waits until a ledger's LAC (last add confirmed) advances. A *token* identifies a
//! request in progress within its connection.

use std::time::Duration;

use bookie::Priority;
use bookkeeper_proto::identity::PLUGIN;
use bookkeeper_proto::wire::{
    AddRequest, BatchReadRequest, Envelope, Fence, LongPoll, ReadMode, ReadRequest, Request, RequestFrame, Response,
    Status, WriteLacRequest, decode_request, encode_response,
};
use bookkeeper_proto::{AddOp, EnsembleSlotId, EntryBuf, EntryId, LedgerId, MasterKey};
use bytes::Bytes;
use runtime::{clock, random};
use tokio::time::Instant;

use super::connection::{CloseReason, Connection};
use super::handshake::Handshake;
use super::outbox::Token;
use super::reads::{Job, Piggyback, Read, Urgency, entry_bytes};
use super::stats::{Op, decrement, increment};

/// Maximum number of waiting long polls per connection.
const MAX_LONG_POLLS: usize = 1024;

/// Memory that an add in progress uses in addition to its entry, in bytes. It is overestimated so that small adds never
/// fill the log's queue.
const ADD_OVERHEAD: usize = 512;

/// Upper limit of a long poll's timeout.
const LONGEST_POLL_MS: i64 = 24 * 3600 * 1000;

/// A request in progress.
pub(super) struct Pending {
    envelope: Envelope,
    started: Instant,
    kind: PendingKind,
}

/// What a request in progress waits for, with the data that its response needs.
enum PendingKind {
    Add {
        ledger: LedgerId,
        entry: EntryId,
        bytes: usize,
        is_recovery: bool,
    },
    /// `then` is read when the fence is durable.
    Fence {
        then: Read,
        op: Op,
    },
    WriteLac {
        ledger: LedgerId,
    },
    Force {
        ledger: LedgerId,
    },
    /// A read in the read pool.
    Read {
        op: Op,
    },
    LongPoll {
        ledger: LedgerId,
        entry: EntryId,
        poll: LongPoll,
        deadline: Instant,
    },
}

/// The properties of a request that its response depends on.
#[derive(Clone, Copy)]
struct RequestContext {
    envelope: Envelope,
    op: Op,
    started: Instant,
    urgency: Urgency,
}

impl Connection {
    pub(super) fn serve_frame(&mut self, frame: Bytes) -> Result<(), CloseReason> {
        let frame = decode_request(frame)?;
        let urgency = if frame.is_urgent() { Urgency::Urgent } else { Urgency::Ordinary };
        let RequestFrame { envelope, request, .. } = frame;
        let context = RequestContext { envelope, op: op_of(&request), started: self.now, urgency };
        if !envelope.is_supported() && !matches!(request, Request::Auth(_)) {
            self.respond(context, &request.refusal(Status::BadVersion));
            return Ok(());
        }
        let lacks_tls = self.shared.config.tls.as_ref().is_some_and(|tls| tls.is_required) && !self.stream.is_tls();
        if lacks_tls && !matches!(request, Request::StartTls) {
            return Err(CloseReason::TlsRequired);
        }
        if !matches!(self.handshake, Handshake::Admitted) && !matches!(request, Request::StartTls | Request::Auth(_)) {
            return self.refuse_stranger(context, &request);
        }
        match request {
            Request::Add(add) => self.serve_add(context, add),
            Request::Read(read) => self.serve_read(context, read),
            Request::BatchRead(read) => self.serve_batch_read(context, read),
            Request::WriteLac(write) => self.serve_write_lac(context, write),
            Request::ReadLac { ledger } => self.serve_read_of(context, ledger, Read::Lac { ledger }),
            Request::ListEntries { ledger } if ledger.listed_from().is_some() => {
                self.start_read(context, Read::List { ledger });
            }
            Request::ListEntries { ledger } => self.serve_read_of(context, ledger, Read::List { ledger }),
            Request::BookieInfo(info) => self.start_read(context, Read::Info(info)),
            Request::ForceLedger { ledger } => {
                let token = self.begin(context, PendingKind::Force { ledger });
                let outbox = self.outbox.clone();
                let done = Box::new(move |result| outbox.write_completed(token, &result));
                self.storage_requests.push(bookie::Request::Force { ledger, done });
            }
            Request::Auth(ref asked) => match self.handshake.on_auth(&self.shared.config, asked, random::value()) {
                Some(message) => {
                    self.is_hulse = asked.plugin == PLUGIN;
                    self.respond(context, &Response::Auth { status: Status::Ok, message });
                }
                None => return self.refuse_stranger(context, &request),
            },
            Request::StartTls => {
                let may_start = self.shared.tls.is_some() && !self.stream.is_tls();
                if may_start {
                    self.respond(context, &Response::StartTls { status: Status::Ok });
                    self.is_starting_tls = true;
                } else {
                    self.respond(context, &request.refusal(Status::BadRequest));
                }
            }
            Request::Unknown { .. } => self.respond(context, &request.refusal(Status::BadRequest)),
        }
        Ok(())
    }

    #[cold]
    fn refuse_stranger(&mut self, context: RequestContext, request: &Request) -> Result<(), CloseReason> {
        self.respond(context, &request.refusal(Status::Unauthorized));
        Err(CloseReason::NotAdmitted)
    }

    fn serve_add(&mut self, context: RequestContext, add: AddRequest) {
        let AddRequest { ledger, entry, key, recovery, is_caught_up, sync_delay_ms, body, .. } = add;
        let refused = |status| Response::Add { status, ledger, entry };
        let limit = self.shared.config.max_pending_adds_per_thread;
        if limit.is_some_and(|limit| self.adds_of_thread() >= limit) {
            increment(&self.thread.stats.counts.adds_rejected, 1);
            return self.respond(context, &refused(Status::TooManyRequests));
        }
        let Ok(mut bytes) = EntryBuf::verbatim(body) else {
            return self.respond(context, &refused(Status::BadRequest));
        };
        bytes.set_caught_up(is_caught_up);
        bytes.set_sync_delay_ms(sync_delay_ms);
        bytes.set_uses_reserve(context.urgency == Urgency::Urgent);
        let len = bytes.len();
        let token = self.begin(context, PendingKind::Add { ledger, entry, bytes: len, is_recovery: recovery });
        self.held_bytes += len + ADD_OVERHEAD;
        self.adds += 1;
        let op = AddOp { ledger, entry, key, recovery, bytes, owner: token.0, slot: EnsembleSlotId(0) };
        self.storage_requests.push(bookie::Request::Add { priority: Priority::of(&op), op, sink: self.sink.clone() });
    }

    fn serve_read(&mut self, context: RequestContext, request: ReadRequest) {
        let ReadRequest { ledger, entry, mode } = request;
        let is_v3 = matches!(context.envelope, Envelope::V3 { .. });
        if ledger.0 < 0 || entry < EntryId::NONE {
            return self.respond(context, &Request::Read(request).refusal(Status::BadRequest));
        }
        match mode {
            ReadMode::Plain => {
                let with = if is_v3 { Piggyback::Lac { updated_ms: None } } else { Piggyback::Nothing };
                self.start_read(context, Read::Entry { ledger, entry, with });
            }
            ReadMode::Fence(fence) => {
                let then = Read::Entry { ledger, entry, with: Piggyback::Nothing };
                self.start_fence(context, ledger, fence, then);
            }
            ReadMode::LongPoll(poll) => self.start_long_poll(context, ledger, entry, poll),
        }
    }

    fn serve_batch_read(&mut self, context: RequestContext, request: BatchReadRequest) {
        let BatchReadRequest { ledger, first, fence, .. } = request;
        if ledger.0 < 0 || first.0 < 0 {
            return self.respond(context, &Request::BatchRead(request).refusal(Status::BadRequest));
        }
        let read = Read::batch(&request, self.shared.config.max_batch_read_bytes);
        match fence {
            Some(fence) => self.start_fence(context, ledger, fence, read),
            None => self.start_read(context, read),
        }
    }

    fn serve_read_of(&mut self, context: RequestContext, ledger: LedgerId, read: Read) {
        if ledger.0 < 0 {
            return self.respond(context, &read.refusal(Status::BadRequest));
        }
        self.start_read(context, read);
    }

    fn serve_write_lac(&mut self, context: RequestContext, request: WriteLacRequest) {
        let WriteLacRequest { ledger, lac, key, body } = request;
        let token = self.begin(context, PendingKind::WriteLac { ledger });
        let (outbox, watches) = (self.outbox.clone(), self.shared.watches.clone());
        let done = Box::new(move |result: Result<(), _>| {
            outbox.write_completed(token, &result);
            if result.is_ok() {
                watches.lac_advanced(ledger, lac);
            }
        });
        self.storage_requests.push(bookie::Request::WriteLac { ledger, key, blob: body, done });
    }

    /// Fences the ledger and reads only once the fence is durable, even if there is nothing to read: a client that
    /// learns that an entry is absent closes the ledger before that entry.
    fn start_fence(&mut self, context: RequestContext, ledger: LedgerId, fence: Fence, then: Read) {
        let Some(key) = fence.key else {
            return self.respond(context, &then.refusal(Status::Unauthorized));
        };
        self.reads += 1;
        let token = self.begin(context, PendingKind::Fence { then, op: context.op });
        self.submit_fence(ledger, key, token);
    }

    fn submit_fence(&mut self, ledger: LedgerId, key: MasterKey, token: Token) {
        let (outbox, watches) = (self.outbox.clone(), self.shared.watches.clone());
        let done = Box::new(move |result: Result<(), _>| {
            outbox.write_completed(token, &result);
            if result.is_ok() {
                watches.wake_all_of(ledger);
            }
        });
        self.storage_requests.push(bookie::Request::Fence { ledger, key, done });
    }

    /// Answers from memory if possible, and otherwise submits the read to the read pool.
    fn start_read(&mut self, context: RequestContext, read: Read) {
        // If the response budget is exhausted, the read goes to the pool, which waits for capacity.
        if self.shared.answers.has_capacity_for(context.urgency)
            && let Some(response) = read.answer_from_memory(&self.shared.storage)
        {
            self.answer_bytes += entry_bytes(&response);
            return self.respond(context, &response);
        }
        let token = self.begin(context, PendingKind::Read { op: context.op });
        match self.shared.pool.submit(Job { read, token, outbox: self.outbox.clone() }, context.urgency) {
            Ok(()) => {
                self.jobs += 1;
                self.reads += 1;
                increment(&self.thread.stats.counts.reads_from_disk, 1);
            }
            Err(job) => {
                self.pending.remove(token);
                increment(&self.thread.stats.counts.reads_rejected, 1);
                self.respond(context, &job.read.refusal(Status::TooManyRequests));
            }
        }
    }

    fn start_long_poll(&mut self, context: RequestContext, ledger: LedgerId, entry: EntryId, poll: LongPoll) {
        let refusal = Read::Entry { ledger, entry, with: Piggyback::Nothing };
        // The piggybacked entry is always the one after the previous LAC, so the request cannot name another.
        if poll.piggyback && entry != EntryId::NONE {
            return self.respond(context, &refusal.refusal(Status::BadRequest));
        }
        let Some(timeout_ms) = poll.timeout_ms else {
            return self.start_read(context, read_after(ledger, entry, &poll, None));
        };
        if self.deadlines.len() >= MAX_LONG_POLLS {
            increment(&self.thread.stats.counts.reads_rejected, 1);
            return self.respond(context, &refusal.refusal(Status::TooManyRequests));
        }
        let timeout = Duration::from_millis(timeout_ms.clamp(0, LONGEST_POLL_MS) as u64);
        let deadline = self.now + timeout;
        let token = self.begin(context, PendingKind::LongPoll { ledger, entry, poll, deadline });
        self.shared.watches.watch(ledger, poll.previous_lac, &self.outbox, token);
        // The LAC is checked only after the watch is set, so that no change is missed.
        let has_moved = match self.shared.storage.read_lac(ledger) {
            Ok(found) => found.last_add_confirmed > poll.previous_lac,
            Err(_) => true,
        };
        if has_moved {
            self.shared.watches.forget(ledger, &self.outbox, token);
            self.pending.remove(token);
            return self.start_read(context, read_after(ledger, entry, &poll, None));
        }
        self.deadlines.insert((deadline, token));
        increment(&self.thread.stats.counts.long_polls_waiting, 1);
    }

    // ---- completions

    pub(super) fn on_write_completed(&mut self, token: Token, status: Status) {
        if status == Status::NotYetDurable {
            return self.on_add_held(token);
        }
        let Some(Pending { envelope, started, kind }) = self.pending.remove(token) else { return };
        let context = |op| RequestContext { envelope, op, started, urgency: Urgency::Urgent };
        match kind {
            PendingKind::Add { ledger, entry, bytes, is_recovery } => {
                let (adds, held) = (self.adds, self.held_bytes);
                assert!(
                    adds > 0 && held >= bytes + ADD_OVERHEAD,
                    "an add of {bytes} bytes ends, but {adds} adds hold {held} bytes"
                );
                self.held_bytes -= bytes + ADD_OVERHEAD;
                self.adds -= 1;
                let counts = &self.thread.stats.counts;
                match status {
                    Status::Ok => increment(&counts.added_bytes, bytes as u64),
                    Status::TooManyRequests => increment(&counts.adds_rejected, 1),
                    _ => {}
                }
                if is_recovery {
                    self.thread.stats.record(Op::RecoveryAdd, status.is_ok(), self.now - started);
                }
                self.respond(context(Op::Add), &Response::Add { status, ledger, entry });
            }
            PendingKind::Fence { then, op } => {
                self.reads -= 1;
                if status.is_ok() {
                    self.start_read(context(op), then);
                } else {
                    // A fence that may not be durable counts as failed.
                    let status = if status == Status::ReadOnly { Status::Io } else { status };
                    self.respond(context(op), &then.refusal(status));
                }
            }
            PendingKind::WriteLac { ledger } => {
                self.respond(context(Op::WriteLac), &Response::WriteLac { status, ledger })
            }
            PendingKind::Force { ledger } => {
                self.respond(context(Op::ForceLedger), &Response::ForceLedger { status, ledger })
            }
            PendingKind::Read { .. } | PendingKind::LongPoll { .. } => {
                tracing::error!("internal error: a read received the completion of a write and gets no response");
            }
        }
    }

    /// Sends the first of two responses. The add stays in progress, and is counted when it ends.
    fn on_add_held(&mut self, token: Token) {
        if let Some(&Pending { envelope, kind: PendingKind::Add { ledger, entry, .. }, .. }) = self.pending.get(token) {
            let response = Response::Add { status: Status::NotYetDurable, ledger, entry };
            encode_response(envelope, &response, &mut self.output).expect("all versions have the response to an add");
        }
    }

    pub(super) fn on_answer(&mut self, token: Token, response: &Response) {
        let Some(Pending { envelope, started, kind: PendingKind::Read { op } }) = self.pending.remove(token) else {
            return;
        };
        self.jobs -= 1;
        self.reads -= 1;
        self.estimated_response_bytes = entry_bytes(response).max(self.estimated_response_bytes / 8 * 7);
        self.respond(RequestContext { envelope, op, started, urgency: Urgency::Ordinary }, response);
    }

    pub(super) fn on_lac_moved(&mut self, token: Token) {
        let since_1970 = clock::unix();
        self.end_long_poll(token, i64::try_from(since_1970.as_millis()).ok());
    }

    /// Ends the long polls that have timed out.
    pub(super) fn expire_long_polls(&mut self) {
        while self.deadlines.first().is_some_and(|(deadline, _)| *deadline <= self.now) {
            let Some((_, token)) = self.deadlines.pop_first() else { break };
            if let Some(Pending { kind: PendingKind::LongPoll { ledger, .. }, .. }) = self.pending.get(token) {
                self.shared.watches.forget(*ledger, &self.outbox, token);
            }
            self.end_long_poll(token, None);
        }
    }

    fn end_long_poll(&mut self, token: Token, updated_ms: Option<i64>) {
        // The poll may already have timed out while the LAC notification was in the mailbox.
        if !matches!(self.pending.get(token), Some(Pending { kind: PendingKind::LongPoll { .. }, .. })) {
            return;
        }
        if let Some(Pending { envelope, started, kind: PendingKind::LongPoll { ledger, entry, poll, deadline } }) =
            self.pending.remove(token)
        {
            self.deadlines.remove(&(deadline, token));
            decrement(&self.thread.stats.counts.long_polls_waiting, 1);
            let context = RequestContext { envelope, op: Op::LongPollRead, started, urgency: Urgency::Ordinary };
            self.start_read(context, read_after(ledger, entry, &poll, updated_ms));
        }
    }

    /// Removes the watches of all long polls when the connection closes.
    pub(super) fn forget_long_polls(&mut self) {
        for (token, pending) in self.pending.drain() {
            if let PendingKind::LongPoll { ledger, .. } = pending.kind {
                self.shared.watches.forget(ledger, &self.outbox, token);
                decrement(&self.thread.stats.counts.long_polls_waiting, 1);
            }
        }
    }

    /// Records a request as in progress and returns its token.
    fn begin(&mut self, context: RequestContext, kind: PendingKind) -> Token {
        self.pending.insert(Pending { envelope: context.envelope, started: context.started, kind })
    }

    fn respond(&mut self, context: RequestContext, response: &Response) {
        let status = response.status();
        if matches!((status, context.envelope), (Status::UnknownLedgerState, Envelope::V2 { .. })) && !self.is_hulse {
            return self.respond_with_io_error(context, response);
        }
        let stats = &self.thread.stats;
        stats.record(context.op, status.is_ok(), self.now - context.started);
        increment(&stats.counts.read_bytes, entry_bytes(response) as u64);
        if let Err(error) = encode_response(context.envelope, response, &mut self.output) {
            tracing::error!(%error, "cannot encode a response, so the request stays unanswered");
        }
    }

    /// In version 2, Java's client takes "unknown" for an invalid status, which fails its whole connection.
    #[cold]
    fn respond_with_io_error(&mut self, context: RequestContext, response: &Response) {
        let mut response = response.clone();
        // No other response has a status in that version.
        if let Response::Add { status, .. } | Response::Read { status, .. } | Response::BatchRead { status, .. } =
            &mut response
        {
            *status = Status::Io;
            self.respond(context, &response);
        }
    }
}

/// Returns the read that answers a long poll.
fn read_after(ledger: LedgerId, entry: EntryId, poll: &LongPoll, updated_ms: Option<i64>) -> Read {
    if poll.piggyback {
        Read::AfterLac { ledger, previous: poll.previous_lac, updated_ms }
    } else {
        Read::Entry { ledger, entry, with: Piggyback::Lac { updated_ms } }
    }
}

fn op_of(request: &Request) -> Op {
    match request {
        Request::Add(_) => Op::Add,
        Request::Read(ReadRequest { mode: ReadMode::Plain, .. }) => Op::Read,
        Request::Read(ReadRequest { mode: ReadMode::Fence(_), .. }) => Op::FenceRead,
        Request::Read(ReadRequest { mode: ReadMode::LongPoll(_), .. }) => Op::LongPollRead,
        Request::BatchRead(_) => Op::BatchRead,
        Request::Auth(_) => Op::Auth,
        Request::StartTls => Op::StartTls,
        Request::WriteLac(_) => Op::WriteLac,
        Request::ReadLac { .. } => Op::ReadLac,
        Request::ForceLedger { .. } => Op::ForceLedger,
        Request::BookieInfo(_) => Op::BookieInfo,
        Request::ListEntries { .. } => Op::ListEntries,
        Request::Unknown { .. } => Op::Unknown,
    }
}
