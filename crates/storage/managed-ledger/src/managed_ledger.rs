//! The state machine of one managed ledger.
//!
//! A managed ledger is a topic's log, built from a sequence of ledgers. "The node" is its node in the metadata store,
//! which lists those ledgers in a `ManagedLedgerInfo`. The *index* of a message counts the messages of the topic
//! from 0.
//!
//! [`ManagedLedger`] routes commands and events to its *parts*, and orders the steps that involve several of them. A part
//! owns its state, and is handed only what it uses. Its module also has the public methods that lead to it.
//!
//! | Module | Part | State |
//! |---|---|---|
//! | `log` | [`Log`] | The name, settings, ledgers and properties, which the other parts read |
//! | `closing` | [`Lifecycle`] | Whether the managed ledger is serving, closing, closed or fenced |
//! | `writer` | [`Writer`] | The open ledger, the adds, rollover and recovery |
//! | `info` | [`NodeWriter`] | The compare-and-set of the node |
//! | `cursors` | [`Cursors`] | The cursors |
//! | `reading` | [`Reader`] | The cache and the reads |
//! | `searching` | [`Searches`] | The searches by time |
//! | `trimming` | [`Trimmer`] | What is kept beyond the policy, the gate, and the requests to trim |
//! | `gaps`, `carrying` | [`Gaps`], [`Carrier`] | Trimming and thinning in the middle of the log |
//! | `offloading` | [`Offloader`] | The move to tiered storage |
//! | `shadow` | [`Shadow`] | What a shadow topic knows about its source |

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bookkeeper_proto::{AddDone, EntryId, LedgerId};
use ledger::ErrorChain;
use small_collections::{OnDemand, SmallMap};

use crate::appender::{Appender, WriterResponse};
use crate::config::ManagedLedgerConfig;
use crate::discarding::{Permit, Reason, Unit};
use crate::effect::{CursorError, CursorId, Effect, Effects, Event, Now};
use crate::formats::KeyValue;
use crate::ledger_list::{LedgerList, LedgerSummary};
use crate::log_throttle::LogThrottle;
use crate::position::Position;
use crate::task::{Outcome, Purpose, Task, TaskResult, Work};

mod carrying;
mod closing;
pub(crate) mod creation;
mod cursors;
mod gaps;
pub(crate) mod info;
mod log;
mod offloading;
mod opening;
mod read_ahead;
mod reading;
mod searching;
pub(crate) mod shadow;
mod trimming;
pub(crate) mod upkeep;
mod writer;

pub use creation::node_created_ms;
pub(crate) use info::InfoWork;
pub use offloading::{OffloadProgress, OffloadRefusal, OffloadStats, OffloadStatus};
pub(crate) use opening::stored_ledgers;
pub use opening::{FirstLedger, OpenError, OpenOptions, OwnershipCheck, StoredCursor, StoredManagedLedger};
pub use reading::{Read, ReadCounts, ReadLimit};
pub use trimming::{RELEASED_BEFORE, TrimKeeps};
pub use writer::write_cache::{LostTails, WriteCacheStats};

use carrying::Carrier;
use closing::Lifecycle;
use cursors::Cursors;
use gaps::{Gaps, Keepers};
use info::{InfoChange, NodeAccess, NodeWrite, NodeWriter};
use log::Log;
use offloading::Offloader;
use reading::Reader;
use searching::Searches;
use shadow::Shadow;
use trimming::Trimmer;
use writer::Writer;

/// An unbounded log built from ledgers, and its cursors. One shard owns it, and none of its `&self` or `&mut self`
/// methods blocks.
pub struct ManagedLedger {
    log: Log,
    life: Lifecycle,
    writer: Writer,
    node: NodeWriter,
    cursors: Cursors,
    reader: Reader,
    searches: Searches,
    trimmer: Trimmer,
    gaps: Gaps,
    /// It exists only once the log may have gaps.
    carrier: Option<Box<Carrier>>,
    /// It exists only once there was something to offload.
    offloader: Option<Box<Offloader>>,
    shadow: Option<Box<Shadow>>,
}

/// A part's finding that the managed ledger cannot go on, usually because it has another owner. It holds the reason.
struct Fence(String);

const RETRY_MS: u64 = 1000;

impl ManagedLedger {
    /// Returns the sizes, write state and ledgers for topic statistics.
    #[must_use]
    pub fn stats(&self) -> Stats {
        Stats {
            entries: self.log.ledger_list.entries(),
            bytes: self.log.ledger_list.bytes(),
            pending_adds: self.writer.pending_adds(),
            cached_bytes: self.reader.cached_bytes(),
            state: self.writer.state(&self.life),
            ledger_created_ms: self.writer.ledger_created_ms(),
            ledgers: self.ledgers().collect(),
        }
    }

    /// Takes one event; the effects that follow from it are appended to `out`.
    pub fn on_event(&mut self, now: Now, event: Event, out: &mut Effects) {
        match event {
            Event::Appended(done) => self.appended(now, [done], out),
            Event::TrimConfirmed(ledgers) => {
                self.trimmer.on_answer(ledgers);
                self.trim(now, out);
                self.drive(now, out);
            }
            Event::Finished(result) => {
                // Reads and cleanups finish by the thousand, and no cursor waits for them, so avoid visiting up to a
                // thousand cursors each time.
                let is_unrelated =
                    matches!(result.purpose, Purpose::Read { .. } | Purpose::Cleanup | Purpose::DeleteCursorLedger(_));
                self.finished(now, result, out);
                if !is_unrelated || self.needs_drive(now) {
                    self.drive(now, out);
                }
            }
        }
    }

    /// Handles bookie responses in the order of their arrival. This is cheaper than one event per response.
    pub fn appended(&mut self, now: Now, done: impl IntoIterator<Item = AddDone>, out: &mut Effects) {
        let before = self.last_confirmed();
        for done in done {
            self.on_response(now, WriterResponse::Added(done), out);
        }
        if self.last_confirmed() != before {
            out.push(Effect::NewEntries);
        }
        if self.needs_drive(now) {
            self.drive(now, out);
        }
    }

    #[inline]
    fn on_response(&mut self, now: Now, answer: WriterResponse, out: &mut Effects) {
        if self.writer.ensemble(answer.ledger()).is_none() {
            let (cursors, mut cx) = self.cursors_mut();
            return cursors.on_response(now, answer, &mut cx, out);
        }
        let confirmed = |position, data| self.reader.confirmed(position, data);
        let result = self.writer.on_response(now, answer, &mut self.log, confirmed, out);
        self.fence_on(result, out);
    }

    /// Releases spare capacity reserved for future adds and reads, and drops cached entries if there are no readers.
    pub fn shrink(&mut self) {
        self.writer.shrink();
        self.cursors.shrink();
        self.reader.shrink();
        self.searches.shrink();
    }

    /// Runs the timers: rollover by age, trimming, offloading, lazy cursor writes, retries and cache expiry. One call
    /// per second is enough.
    pub fn tick(&mut self, now: Now, out: &mut Effects) {
        self.reader.expire();
        self.trimmer.forget_answer();
        let slowest = self.log.config.retention.keeps_nothing().then(|| self.cursors.slowest_durable());
        let result = self.writer.tick(now, &self.log.config, slowest, out);
        self.fence_on(result, out);
        self.cursors.tick(now, out);
        self.drive(now, out);
        self.gaps.notice(&self.log, &self.cursors);
        self.trim(now, out);
        self.wake_offloader(now, out);
        self.cursors.assert_invariants(&self.log);
    }

    /// Returns whether the write path could start something. It must be cheap, because it runs after every batch of
    /// responses.
    fn needs_drive(&self, now: Now) -> bool {
        self.life.is_closing()
            || self.life.is_terminating()
            || self.writer.needs_drive(now, &self.log, &self.node)
            || self.writer.may_start_rollover(&self.node) && self.gaps.wants_rollover(now, &self.log, &self.cursors)
    }

    /// Starts all work that is possible now. Idempotent.
    fn drive(&mut self, now: Now, out: &mut Effects) {
        self.node.retry_if_due(now, out);
        if self.trimmer.has_requests() {
            self.trim(now, out);
        }
        self.drive_writer(now, out);
        let (cursors, mut cx) = self.cursors_mut();
        cursors.drive(now, &mut cx, out);
        self.drive_ending(now, out);
        self.drive_offloader(now, out);
        self.drive_carrier(now, out);
        if let Some(shadow) = &mut self.shadow {
            shadow.drive(now, &self.log, &self.life, out);
        }
        self.writer.assert_invariants(&self.log, &self.node, &self.life);
    }

    fn finished(&mut self, now: Now, result: TaskResult, out: &mut Effects) {
        match (result.purpose, result.outcome) {
            (Purpose::NextLedger, Outcome::Created(created)) => {
                let (writer, mut cx) = self.writer_mut();
                writer.ledger_created(now, created, &mut cx, out);
            }
            (Purpose::Recover, Outcome::Recovered(recovered)) => {
                let result = self.writer.recovered(now, recovered, &self.log);
                self.fence_on(result, out);
            }
            (Purpose::Ensemble(ledger), Outcome::EnsembleChanged(change)) => {
                if self.writer.becomes_stuck(ledger, &change) {
                    return;
                }
                let before = self.last_confirmed();
                self.on_response(now, WriterResponse::EnsembleChanged { ledger, change }, out);
                if self.last_confirmed() != before {
                    out.push(Effect::NewEntries);
                }
            }
            (Purpose::Resume, Outcome::Writable(result)) => self.writer.bookies_checked(now, &result),
            (Purpose::Info, Outcome::InfoPut(result)) => self.info_was_put(now, result, out),
            (Purpose::Read { first }, Outcome::Read(result)) => match (&mut self.shadow, result) {
                (Some(shadow), Err(error))
                    if error.lost().is_some() && self.life.is_serving() && self.log.borrows(first.ledger) =>
                {
                    shadow.read_found_nothing(first, error);
                    shadow.drive(now, &self.log, &self.life, out);
                }
                (_, result) => self.reader.read_finished(&self.log, first, result, out),
            },
            (Purpose::Markers(ledger), Outcome::Found(found)) => {
                if self.gaps.on_marker_search(now, ledger, found, &self.log) {
                    self.trim(now, out);
                }
            }
            (Purpose::Search { token }, Outcome::Found(found)) => {
                let result = self.searches.finish(&self.log, &self.cursors, token, found, out);
                out.extend(result.map(|result| Effect::Found { token, result }));
            }
            (Purpose::Search { token }, Outcome::Scanned(scanned)) => {
                let result = self.searches.finish(&self.log, &self.cursors, token, scanned, out);
                out.extend(result.map(|result| Effect::Scanned { token, result }));
            }
            (Purpose::CursorLedger(id), Outcome::Created(created)) => {
                let (cursors, mut cx) = self.cursors_mut();
                cursors.ledger_created(now, id, created, &mut cx, out);
            }
            (Purpose::CursorInfo(id), Outcome::Put(put)) => {
                let (cursors, mut cx) = self.cursors_mut();
                let result = cursors.info_put(now, id, put, &mut cx, out);
                self.fence_on(result, out);
            }
            (Purpose::CreateCursor(id), Outcome::CursorNodeCreated(created)) => {
                // An owner that does not know the cursor may be trimming its entries.
                if let Ok((_, stored)) = &created {
                    self.fence_if_superseded(*stored, out);
                }
                let result = self.cursors.created(id, created.map(|(stat, _)| stat), out);
                self.fence_on(result, out);
            }
            (Purpose::DeleteCursor(id), Outcome::Deleted(deleted)) => match self.cursors.deleted(id, deleted, out) {
                Ok(true) => self.trim(now, out),
                result => self.fence_on(result.map(drop), out),
            },
            (Purpose::Offload, Outcome::Offload(outcome)) => {
                // Fencing drops the offloader that was waiting.
                if !self.life.has_ended() {
                    let offloader = self.offloader.as_mut().expect("only an offloader starts these tasks");
                    offloader.step_finished(&self.log, now, outcome);
                }
            }
            (Purpose::Carry, Outcome::Copied(result)) => {
                self.carrier.as_mut().expect("only a carrier starts a copy").copied(&self.log, now, result);
            }
            (Purpose::Source, Outcome::Listed(result)) => self.source_was_read(now, *result, out),
            (Purpose::DeleteCursorLedger(ledger), _) => self.cursors.ledger_deleted(ledger),
            (Purpose::Cleanup, _) => {}
            (purpose, outcome) => unreachable!("task for {purpose:?} returned unexpected {outcome:?}"),
        }
    }

    /// If a part has found a reason for it, fails all pending operations and rejects new ones.
    #[inline]
    fn fence_on(&mut self, result: Result<(), Fence>, out: &mut Effects) {
        if let Err(fence) = result {
            self.fence(fence, out);
        }
    }

    #[cold]
    fn fence(&mut self, Fence(reason): Fence, out: &mut Effects) {
        if self.life.has_ended() {
            return;
        }
        tracing::warn!(managed_ledger = %self.log.name, reason, "managed ledger fenced");
        let error = CursorError::Fenced { reason: reason.clone() };
        self.writer.fence(&self.log, &reason, out);
        self.trimmer.fail_requests(&error, out);
        self.node.abandon(&error, out);
        self.offloader = None;
        offloading::discard_incomplete_copies(&self.log, out);
        self.cursors.fence(&error, out);
        self.life.fence(&reason, out);
        out.push(Effect::Fenced { reason });
    }
}

fn run(out: &mut Effects, purpose: Purpose, work: Work) {
    out.push(Effect::Run(Task { purpose, work }));
}

fn delete_ledger(ledger: LedgerId) -> Effect {
    Effect::Run(Task { purpose: Purpose::Cleanup, work: Work::DeleteLedger { ledger } })
}

/// Answers each of these requests.
fn answer(tokens: impl IntoIterator<Item = u64>, result: &Result<(), CursorError>, out: &mut Effects) {
    out.extend(tokens.into_iter().map(|token| Effect::AckDone { token, result: result.clone() }));
}

/// The size and write state of a managed ledger; see [`ManagedLedger::stats`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    pub entries: u64,
    pub bytes: u64,
    pub pending_adds: usize,
    pub cached_bytes: usize,
    pub state: WriteState,
    /// When the newest ledger was created, in Unix milliseconds.
    pub ledger_created_ms: u64,
    pub ledgers: Vec<LedgerStats>,
}

/// How a managed ledger currently handles adds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WriteState {
    /// Adds are accepted.
    #[default]
    Open,
    /// Adds are queued for the next ledger.
    Switching,
    /// Adds fail until bookies accept entries again and a new ledger is open.
    Recovering,
    Terminated,
    Closed,
    Fenced,
}

/// One ledger of a managed ledger.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LedgerStats {
    pub ledger: LedgerId,
    /// The id that follows the last entry. A [thinned](crate::remainder) ledger has fewer entries than this.
    pub entries: u64,
    pub bytes: u64,
    /// When the ledger was closed, in Unix milliseconds; `None` while it is open.
    pub closed_ms: Option<u64>,
}
