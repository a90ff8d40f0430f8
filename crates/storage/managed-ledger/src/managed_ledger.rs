//! The state machine of one managed ledger.
//!
//! A managed ledger is a topic's log, built from a sequence of ledgers. "The node" is its node in the metadata store,
//! which lists those ledgers in a `ManagedLedgerInfo`. The *index* of a message counts the messages of the topic
//! from 0.
//!
//! This file has the state and the write path. The submodules are `opening` (loading and recovery), `info`
//! (compare-and-set of the metadata node, and trimming), `reading`, `searching`, `cursors`, `stuck` (leaving
//! a ledger that lacks bookies), `overlap` (rollover without waiting), `gaps`, `carrying`, `offloading`, `shadow`,
//! `write_cache` and `closing`.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bookkeeper_proto::label::{Label, LabelPosition, LedgerKind};
use bookkeeper_proto::{AddDone, BookieError, EntryId, LedgerId};
use ledger::{EnsembleSlots, ErrorChain, NewAdd};
use pulsar_proto::entry_metadata::EntryPrefix;
use small_collections::{OnDemand, SmallMap};

use crate::appender::{Appender, WriterResponse};
use crate::cache::{CacheBudget, EntryCache};
use crate::config::{ManagedLedgerConfig, Retention};
use crate::discarding::{DiscardCounts, Gate, Permit, Reason, Unit};
use crate::effect::{AddError, CursorError, CursorId, Effect, Effects, Event, NewEntry, Now, WriteFailure};
use crate::expired::{EXPIRED, Expired};
use crate::formats::KeyValue;
use crate::ledger_list::{LedgerIter, LedgerList};
use crate::limits::rollover_is_due;
use crate::log_throttle::LogThrottle;
use crate::next_index::{SKIPPED, parse_skipped};
use crate::position::Position;
use crate::stored_list::format::Head;
use crate::task::{Outcome, Purpose, Recovered, Task, TaskResult, Work};

mod carrying;
mod closing;
pub(crate) mod creation;
mod cursors;
mod early_rollover;
mod gaps;
pub(crate) mod info;
mod offloading;
mod opening;
mod overlap;
mod read_ahead;
mod reading;
mod searching;
pub(crate) mod shadow;
mod stuck;
pub(crate) mod upkeep;
pub(crate) mod write_cache;

pub use creation::node_created_ms;
pub(crate) use info::InfoWork;
pub use info::{RELEASED_BEFORE, TrimKeeps};
pub use offloading::{OffloadProgress, OffloadRefusal, OffloadStats, OffloadStatus};
pub(crate) use opening::stored_ledgers;
pub use opening::{OpenError, OpenOptions, StoredCursor, StoredManagedLedger};
pub use reading::{Read, ReadCounts, ReadLimit};

use closing::Closing;
use cursors::CursorSlot;
use info::InfoPut;
use offloading::Offloader;
use read_ahead::ReadAhead;
use reading::PendingRead;
use searching::Search;
use shadow::Shadow;

/// An unbounded log built from ledgers, and its cursors. One shard owns it, and none of its `&self` or `&mut self`
/// methods blocks.
pub struct ManagedLedger {
    name: Arc<str>,
    /// The topic's key in its shard; see [`OpenOptions::owner`].
    owner: u64,
    config: Arc<ManagedLedgerConfig>,
    budget: Arc<CacheBudget>,
    /// See [`ManagedLedger::set_gate`].
    gate: Gate,
    discards: Option<Arc<DiscardCounts>>,

    ledger_list: LedgerList,
    properties: OnDemand<Vec<KeyValue>>,
    /// The parsed property [`SKIPPED`], which every append needs while the topic has readers by offset.
    skipped: OnDemand<Vec<Range<u64>>>,
    /// The parsed property [`EXPIRED`], which every tick needs.
    expired: Option<Box<Expired>>,
    /// The position at which the topic was terminated, if it was.
    terminated: Option<Position>,
    /// Protobuf fields that another version wrote into the node; see [`unknown`](crate::unknown).
    unknown: OnDemand<Vec<u8>>,
    /// Version of the metadata node, which the next compare-and-set expects.
    info_version: i64,
    /// See [`info::LAST_LEDGER`].
    token: u64,
    /// The head in that version of the node, if the list is paged; see [`stored_list`](crate::stored_list).
    head: Option<Arc<Head>>,
    /// The compare-and-set of `ManagedLedgerInfo` that is in flight or waiting for a retry. There is at most one at a
    /// time.
    info_put: Option<Box<InfoPut>>,
    /// Explicit trim requests with their tokens, waiting until `info_put` is free.
    trim_requests: OnDemand<Vec<(TrimKeeps, u64)>>,
    /// See [`ManagedLedger::keep_after`].
    kept_after: Option<Box<(Position, Retention)>>,
    /// See [`ManagedLedger::limit_expiry`].
    expiry_limit: Position,
    /// See [`ManagedLedger::allow_gaps`].
    gaps: Option<Box<gaps::Gaps>>,
    /// The last ledger that may hold the marker of a transaction. Those of earlier owners all may.
    markers_up_to: LedgerId,
    offloader: Option<Box<Offloader>>,
    shadow: Option<Box<Shadow>>,

    writing: Writing,
    interruption: Option<Box<Interruption>>,
    /// A next ledger that the node may list although it has taken no adds; see [`overlap`].
    listed_ahead: Option<LedgerId>,
    /// When the managed ledger was created, in Unix milliseconds.
    created_ms: u64,
    /// See [`Label::partitions`].
    partitions: u32,
    /// When the newest ledger was created, in Unix milliseconds.
    ledger_created_ms: u64,
    opened_unix_ms: u64,
    /// Adds that were sent to the open ledger and are not confirmed yet, in order.
    adding: VecDeque<PendingAdd>,
    /// Adds that are waiting for the next ledger, in order.
    queued: OnDemand<VecDeque<Add>>,
    /// Index of the next message to be sent.
    sent_index: u64,
    /// Index of the next message to be confirmed.
    confirmed_index: u64,
    /// Set once an add has not fitted into the open ledger: until when adds wait for the next, in monotonic milliseconds.
    held_until_ms: Option<std::num::NonZeroU64>,

    cursors: SmallMap<CursorId, Box<CursorSlot>>,
    /// The most recently assigned [`CursorId`].
    last_cursor: u64,
    /// Cache of the cursor that wrote to each cursor ledger at the time of that ledger's last response.
    cursor_ledgers: OnDemand<BTreeMap<LedgerId, CursorId>>,

    cache: EntryCache,
    counts: ReadCounts,
    /// The reads from bookies that are in flight.
    reads: OnDemand<Vec<PendingRead>>,
    read_ahead: Option<Box<ReadAhead>>,
    /// The position at which each reader last read, by reader id.
    readers: SmallMap<u64, Position>,
    /// The searches in progress, by token.
    searches: OnDemand<BTreeMap<u64, Search>>,

    /// Tokens of the pending termination requests. While there are any, adds are rejected.
    terminating: OnDemand<Vec<u64>>,
    closing: Option<Closing>,

    /// Log throttles for the operations that are retried every second.
    failed_recoveries: LogThrottle,
    failed_ledgers: LogThrottle,
    failed_puts: LogThrottle,
}

/// The state of the write path.
enum Writing {
    /// All listed ledgers are closed, and nothing has asked for a new one.
    Idle,
    /// All listed ledgers are closed, and a new one is being created. Adds are queued.
    Creating,
    /// That ledger exists, and waits until the node can be written. Adds are queued.
    Created(Box<Appender>),
    /// Adds are sent to this ledger.
    Open {
        appender: Box<Appender>,
        /// When the ledger started to take adds, in monotonic milliseconds.
        opened_ms: u64,
        roll: Roll,
    },
    /// The end of the open ledger, the next ledger, or both are being recorded in `ManagedLedgerInfo`. Adds are queued.
    Switching,
    /// A write failed, and this ledger is being recovered to find its last entry. Adds are rejected.
    Recovering {
        ledger: LedgerId,
        /// The last confirmed entry and the length at which to close the ledger, or `None` if another client fenced it.
        confirmed: Option<(EntryId, u64)>,
        step: Recovery,
    },
    /// This is the managed ledger of a shadow topic, which never takes adds.
    Borrowing,
    Terminated,
    Closed,
    Fenced {
        reason: String,
    },
}

/// The time after a failure in which adds are rejected. It ends when bookies accept entries and a ledger is open; if
/// producers reconnected earlier, they would fail and reconnect endlessly. Consumed ledgers are still trimmed, which is
/// how a full disk regains free space.
struct Interruption {
    cause: WriteFailure,
    check: Check,
}

/// Progress of finding out whether bookies accept entries again.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Check {
    /// The next check is due at this time (monotonic milliseconds).
    At(u64),
    Running,
    Passed,
}

/// Progress of the rollover to the next ledger.
enum Roll {
    NotDue,
    Creating,
    /// The next ledger exists. New adds are queued until all sent adds are confirmed.
    Ready(Box<Appender>),
    /// Creating the next ledger failed, and may be tried again at this time (monotonic milliseconds).
    RetryAt(u64),
}

/// Progress of the recovery after a failed write.
enum Recovery {
    /// The failed ledger is being closed to determine its last entry.
    Finding,
    /// The last entry is known, and waits until the node can be written.
    Found(Recovered),
    /// A step failed, and recovery restarts at this time (monotonic milliseconds).
    RetryAt(u64),
}

/// An add that has not been sent yet.
struct Add {
    entry: NewEntry,
    /// See [`ManagedLedger::add_from_reserve`].
    from_reserve: bool,
}

/// An add that was sent to the open ledger and is not confirmed yet.
struct PendingAdd {
    token: u64,
    entry: EntryId,
    /// Index of the entry's first message.
    first_index: u64,
    messages: u32,
    /// Size of the payload including the broker entry metadata.
    bytes: usize,
    from_reserve: bool,
}

const RETRY_MS: u64 = 1000;

impl ManagedLedger {
    /// Returns the name under which the managed ledger was opened.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the version of the metadata node after this owner's last write; see [`ManagedLedger::delete_closed`].
    #[must_use]
    pub fn version(&self) -> i64 {
        self.info_version
    }

    /// Raises the number of partitions in the labels of new ledgers. An increase ends the open ledger, so that the
    /// next entries record it.
    pub fn note_partitions(&mut self, partitions: u32, out: &mut Effects) {
        if (1..partitions).contains(&self.partitions) {
            self.request_rollover(out);
        }
        self.partitions = self.partitions.max(partitions);
    }

    /// Returns the creation time in Unix milliseconds, or 0 if it is unknown.
    #[must_use]
    pub fn created_ms(&self) -> u64 {
        self.created_ms
    }

    /// Returns the current settings.
    #[must_use]
    pub fn config(&self) -> &ManagedLedgerConfig {
        &self.config
    }

    /// Replaces the settings.
    pub fn set_config(&mut self, config: Arc<ManagedLedgerConfig>) {
        self.config = config;
    }

    /// Sets the gate that trimming must pass, and where it is counted. A log that is no topic has neither doubt nor counts.
    pub fn set_gate(&mut self, gate: Gate, counts: &Arc<DiscardCounts>) {
        self.gate = gate;
        self.discards.get_or_insert_with(|| counts.clone());
    }

    fn count_discarded(&self, permit: Permit, unit: Unit, count: u64) {
        self.discards.iter().for_each(|counts| counts.add(permit, unit, count));
    }

    /// Returns the last confirmed entry, up to which readers may read. Its entry id is -1 while there are no entries.
    #[must_use]
    pub fn last_confirmed(&self) -> Position {
        self.ledger_list.last()
    }

    /// Returns the position that an entry gets if it is added now, or `None` if it would be queued or refused. The
    /// first entry that does not fit into the open ledger gets a later one.
    #[must_use]
    #[inline]
    pub fn next_position(&self) -> Option<Position> {
        match &self.writing {
            _ if !self.terminating.is_empty() || self.closing.is_some() || !self.queued.is_empty() => None,
            Writing::Open { roll: Roll::Ready(_), .. } if self.holds_adds_for_switch() => None,
            Writing::Open { appender, .. } => {
                Some(Position { ledger: appender.ledger(), entry: appender.next_entry() })
            }
            _ => None,
        }
    }

    /// Returns the bookies of `ledger` if that is the ledger being written.
    #[must_use]
    pub fn ensemble(&self, ledger: LedgerId) -> Option<&EnsembleSlots> {
        match &self.writing {
            Writing::Open { appender, .. } if appender.ledger() == ledger => Some(appender.ensemble()),
            _ => None,
        }
    }

    /// Returns the position before the first entry that has not been trimmed.
    #[must_use]
    pub fn start(&self) -> Position {
        self.ledger_list.start()
    }

    /// Returns the first entry at or after `position`. Past the end, returns the position of the next entry to be
    /// added.
    #[must_use]
    #[inline]
    pub fn at_or_after(&self, position: Position) -> Position {
        self.ledger_list.at_or_after(position)
    }

    /// Whether there is a confirmed entry at `position`.
    #[must_use]
    pub fn contains(&self, position: Position) -> bool {
        self.ledger_list.contains(position)
    }

    /// Returns the `n`th entry that has not been trimmed, counted from 1.
    #[must_use]
    pub fn nth(&self, n: u64) -> Option<Position> {
        self.ledger_list.nth(n)
    }

    /// Returns the number of confirmed entries after `position`.
    #[must_use]
    pub fn entries_after(&self, position: Position) -> u64 {
        self.ledger_list.count(position, self.last_confirmed())
    }

    /// The last position before `position`.
    #[must_use]
    pub fn preceding(&self, position: Position) -> Position {
        self.ledger_list.preceding(position)
    }

    /// Returns the number of messages confirmed since the topic was created, including trimmed ones. This is the index
    /// of the next message.
    #[must_use]
    pub fn next_index(&self) -> u64 {
        self.confirmed_index
    }

    /// Returns the value of a user or system property of the topic.
    #[must_use]
    pub fn property(&self, key: &str) -> Option<&str> {
        self.properties.iter().find(|property| property.key == key).map(|property| property.value.as_str())
    }

    /// Returns all properties of the topic, in no particular order.
    pub fn properties(&self) -> impl Iterator<Item = (&str, &str)> {
        self.properties.iter().map(|property| (property.key.as_str(), property.value.as_str()))
    }

    /// Returns how far records have expired, as far as that is durable.
    #[must_use]
    pub fn expired(&self) -> Expired {
        self.expired.as_deref().copied().unwrap_or(Expired { through: Position::EARLIEST, offset: 0 })
    }

    /// Updates the fields that repeat a property.
    fn parse_properties(&mut self) {
        self.skipped = parse_skipped(self.property(SKIPPED).unwrap_or_default()).into();
        self.expired = self.property(EXPIRED).and_then(Expired::parse).map(Box::new);
    }

    /// Returns the position at which the topic was terminated, if it was.
    #[must_use]
    pub fn terminated(&self) -> Option<Position> {
        self.terminated
    }

    /// Returns whether an add would be accepted (sent or queued) now.
    #[must_use]
    pub fn is_writable(&self) -> bool {
        self.closing.is_none()
            && self.terminating.is_empty()
            && self.interruption.is_none()
            && matches!(
                self.writing,
                Writing::Idle | Writing::Creating | Writing::Created(_) | Writing::Open { .. } | Writing::Switching
            )
    }

    /// Returns why adds are rejected until [`Effect::WritesResumed`], if they are.
    #[must_use]
    pub fn write_failure(&self) -> Option<&WriteFailure> {
        self.interruption.as_ref().map(|interruption| &interruption.cause)
    }

    /// Starts creating a ledger if none is open, so that the first add need not wait for all of that.
    pub fn expect_adds(&mut self, out: &mut Effects) {
        if matches!(self.writing, Writing::Idle) && self.is_writable() {
            self.create_ledger(out);
        }
    }

    fn create_ledger(&mut self, out: &mut Effects) {
        self.writing = Writing::Creating;
        run(out, Purpose::NextLedger, self.data_ledger());
    }

    /// Returns the sizes, write state and ledgers for topic statistics.
    #[must_use]
    pub fn stats(&self) -> Stats {
        Stats {
            entries: self.ledger_list.entries(),
            bytes: self.ledger_list.bytes(),
            pending_adds: self.adding.len() + self.queued.len(),
            cached_bytes: self.cache.bytes(),
            state: match &self.writing {
                Writing::Recovering { .. } => WriteState::Recovering,
                _ if self.interruption.is_some() => WriteState::Recovering,
                Writing::Idle | Writing::Open { .. } | Writing::Borrowing => WriteState::Open,
                Writing::Creating | Writing::Created(_) | Writing::Switching => WriteState::Switching,
                Writing::Terminated => WriteState::Terminated,
                Writing::Closed => WriteState::Closed,
                Writing::Fenced { .. } => WriteState::Fenced,
            },
            ledger_created_ms: self.ledger_created_ms,
            ledgers: self.ledgers().collect(),
        }
    }

    /// Returns the ledgers of [`Self::stats`] without copying the list.
    #[must_use]
    pub fn ledgers(&self) -> LedgerIter<'_> {
        self.ledger_list.stats()
    }

    /// Appends an entry. [`Effect::Added`] or [`Effect::AddFailed`] follows, in the order of the adds, now or later.
    pub fn add(&mut self, now: Now, entry: NewEntry, out: &mut Effects) {
        self.accept(now, Add { entry, from_reserve: false }, out);
    }

    /// Works like [`ManagedLedger::add`] for a small entry without which no space can be freed, such as the end of a
    /// transaction. It may use the [reserve](ledger::reserve) of full disks, and is also accepted between
    /// [`Effect::WritesInterrupted`] and [`Effect::WritesResumed`], once the failed ledger is recovered.
    pub fn add_from_reserve(&mut self, now: Now, entry: NewEntry, out: &mut Effects) {
        self.accept(now, Add { entry, from_reserve: true }, out);
    }

    #[inline]
    fn accept(&mut self, now: Now, add: Add, out: &mut Effects) {
        assert!(add.entry.messages > 0, "an entry holds at least one message");
        let refused = match &self.writing {
            _ if !self.terminating.is_empty() => AddError::Terminated,
            _ if self.closing.is_some() => AddError::Closed,
            writing
                if let Some(interruption) = &self.interruption
                    && (!add.from_reserve || matches!(writing, Writing::Recovering { .. })) =>
            {
                AddError::Recovering(interruption.cause.clone())
            }
            Writing::Idle => {
                self.queued.push_back(add);
                return self.create_ledger(out);
            }
            Writing::Open { roll: Roll::Ready(_), .. } if self.holds_adds_for_switch() => {
                return self.queued.push_back(add);
            }
            Writing::Creating | Writing::Created(_) | Writing::Switching => return self.queued.push_back(add),
            Writing::Open { .. } if !self.queued.is_empty() || !self.has_room_for(now, &add.entry) => {
                self.queued.push_back(add);
                return self.send_queued(now, out);
            }
            Writing::Open { .. } => return self.send(now, add, out),
            Writing::Recovering { .. } => unreachable!("a failed write interrupts the adds"),
            Writing::Terminated => AddError::Terminated,
            Writing::Closed | Writing::Borrowing => AddError::Closed,
            Writing::Fenced { reason } => AddError::Fenced { reason: reason.clone() },
        };
        out.push(Effect::AddFailed { token: add.entry.token, error: refused });
    }

    /// Whether adds wait for the next ledger, which is ready. They do not begin to wait behind another write of the
    /// node, which can take as long as an outage of the metadata store.
    fn holds_adds_for_switch(&self) -> bool {
        self.info_put.is_none() || !self.queued.is_empty()
    }

    /// Sends an entry to the open ledger.
    fn send(&mut self, now: Now, Add { entry, from_reserve }: Add, out: &mut Effects) {
        let Writing::Open { appender, .. } = &mut self.writing else {
            unreachable!("the caller checked that the ledger is open")
        };
        appender.use_reserve(from_reserve || self.config.uses_reserve);
        let first_index = self.sent_index;
        self.sent_index += u64::from(entry.messages);
        let prefix = EntryPrefix::new(now.unix_ms, self.sent_index - 1);
        let prefix = if self.config.adds_entry_metadata { prefix.as_bytes() } else { &[] };
        let mut bytes = prefix.len() + entry.payload.len();
        // A transaction log has no prefix, and its entries are protobuf messages unless they begin with Pulsar's magic.
        if appender.next_entry() == EntryId(0) && !(prefix.is_empty() && entry.payload.starts_with(&[0x0e])) {
            let last = self.ledger_list.last();
            let after = (!last.entry.is_none()).then(|| LabelPosition::new(last.ledger, last.entry));
            let label = Label { created_ms: self.created_ms, after, ..Label::new(LedgerKind::Messages, &self.name) };
            bytes += appender.set_label(Label { partitions: self.partitions, ..label });
        }
        let id = if appender.has_write_cache() {
            let window_ms = write_cache::window_ms(&self.config, &entry.payload);
            let add = NewAdd { prefix, payload: entry.payload, payload_crc: entry.payload_crc, owner: self.owner };
            appender.append_cached(add, window_ms, now, out)
        } else {
            appender.append(prefix, entry.payload, entry.payload_crc, self.owner, out)
        };
        self.adding.push_back(PendingAdd {
            token: entry.token,
            entry: id,
            first_index,
            messages: entry.messages,
            bytes,
            from_reserve,
        });
    }

    /// Takes one event; the effects that follow from it are appended to `out`.
    pub fn on_event(&mut self, now: Now, event: Event, out: &mut Effects) {
        match event {
            Event::Appended(done) => self.appended(now, [done], out),
            Event::Finished(result) => {
                // Reads and cleanups finish by the thousand, and no cursor waits for them, so avoid visiting up to a
                // thousand cursors each time.
                let is_unrelated = matches!(result.purpose, Purpose::Read { .. } | Purpose::Cleanup);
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

    fn on_response(&mut self, now: Now, answer: WriterResponse, out: &mut Effects) {
        let ledger = answer.ledger();
        let Writing::Open { appender, .. } = &mut self.writing else {
            return self.on_cursor_response(now, answer, out);
        };
        if appender.ledger() != ledger {
            return self.on_cursor_response(now, answer, out);
        }
        let result = appender.on_answer(answer, out, |entry, data, out| {
            let add = self.adding.pop_front().expect("only what was sent is confirmed");
            assert_eq!(add.entry, entry, "ledger {ledger} confirmed out of order");
            let position = Position { ledger, entry };
            let part = self.ledger_list.get_mut(ledger).expect("the open ledger is in the ledger list");
            assert_eq!(part.entries, entry.0 as u64, "{position} does not follow the last confirmed entry");
            assert_eq!(add.first_index, self.confirmed_index, "the index of {position} leaves a gap or is used twice");
            part.entries = entry.0 as u64 + 1;
            part.bytes += add.bytes as u64;
            self.confirmed_index = add.first_index + u64::from(add.messages);
            if self.readers.is_empty() {
                self.budget.charge_uncached(&data);
            } else {
                self.cache.push(position, data, &self.budget);
            }
            out.push(Effect::Added { token: add.token, position, index: self.confirmed_index - 1 });
        });
        if appender.has_write_cache() {
            self.follow_write_cache(out);
        }
        if let Err(cause) = result
            && !self.is_fenced_or_closed()
        {
            self.write_failed(now, ledger, cause, out);
        }
    }

    /// Handles a failed write, after which the open ledger accepts no more adds. A ledger ends before its first missing
    /// entry, so if the failed entry was certainly not written, neither were the later ones. Otherwise recovery may
    /// find them, and their outcome is unknown.
    fn write_failed(&mut self, now: Now, ledger: LedgerId, cause: BookieError, out: &mut Effects) {
        tracing::warn!(managed_ledger = %self.name, %ledger, error = %cause, pending = self.adding.len(), "write failed, recovering");
        // With several bookies, one may have written an entry that another rejected.
        let error = match &self.writing {
            Writing::Open { appender, .. } if appender.is_replicated() => AddError::OutcomeUnknown(cause.clone()),
            _ => AddError::of(cause.clone()),
        };
        for add in self.adding.drain(..) {
            out.push(Effect::AddFailed { token: add.token, error: error.clone() });
        }
        // If the ledger was fenced, the client that fenced it decides its last entry. Otherwise it ends at the last
        // confirmed entry.
        let confirmed = match &self.writing {
            Writing::Open { appender, .. } if !matches!(cause, BookieError::Fenced { .. }) => {
                Some((appender.last_confirmed(), appender.length()))
            }
            _ => None,
        };
        // If the ledger failed while still empty, as on a full disk, wait before creating another.
        let failed_empty = self.ledger_list.get(ledger).is_none_or(|part| part.entries == 0);
        let step = if failed_empty { Recovery::RetryAt(now.monotonic_ms + RETRY_MS) } else { Recovery::Finding };
        let recovering = Writing::Recovering { ledger, confirmed, step };
        let unused_ledger = match std::mem::replace(&mut self.writing, recovering) {
            Writing::Open { roll: Roll::Ready(next), .. } if self.listed_ahead.is_none() => Some(next.ledger()),
            _ => None,
        };
        out.extend(unused_ledger.map(delete_ledger));
        self.interrupt(WriteFailure::Add(cause), now.monotonic_ms, out);
        if !failed_empty {
            run(out, Purpose::Recover, Work::Recover { ledger, confirmed });
        }
    }

    /// Rejects the queued adds and new ones. An interruption that goes on keeps its first cause.
    fn interrupt(&mut self, cause: WriteFailure, check_at_ms: u64, out: &mut Effects) {
        self.fail_queued(&AddError::Recovering(cause.clone()), out);
        let check = Check::At(check_at_ms);
        match &mut self.interruption {
            Some(interruption) => interruption.check = check,
            None => {
                self.interruption = Some(Box::new(Interruption { cause: cause.clone(), check }));
                out.push(Effect::WritesInterrupted { cause });
            }
        }
    }

    fn fail_queued(&mut self, error: &AddError, out: &mut Effects) {
        let failed = |add: Add| Effect::AddFailed { token: add.entry.token, error: error.clone() };
        out.extend(self.queued.take_all().into_iter().map(failed));
    }

    /// Evicts the entries that have left the cache window, and returns whether any remain. See
    /// [`CacheBudget::expiry_epoch`].
    pub fn expire_cache(&mut self) -> bool {
        self.cache.expire(&self.budget);
        self.has_cached()
    }

    /// Whether the cache holds anything.
    #[must_use]
    pub fn has_cached(&self) -> bool {
        self.cache.bytes() > 0
    }

    /// Releases spare capacity reserved for future adds and reads, and drops cached entries if there are no readers.
    pub fn shrink(&mut self) {
        self.adding.shrink_to_fit();
        self.reads.shrink();
        self.searches.shrink();
        self.cursors.values_mut().for_each(|slot| slot.cursor.shrink());
        if self.readers.is_empty() {
            self.cache.drop_before(Position::LATEST);
        }
        self.cache.shrink();
        if let Writing::Open { appender, .. } = &mut self.writing {
            appender.shrink();
        }
    }

    /// Runs the timers: rollover by age, trimming, offloading, lazy cursor writes, retries and cache expiry. One call
    /// per second is enough.
    pub fn tick(&mut self, now: Now, out: &mut Effects) {
        self.cache.expire(&self.budget);
        let slowest = self.config.retention.keeps_nothing().then(|| self.slowest_durable());
        if let Writing::Open { appender, .. } = &mut self.writing {
            appender.tick(now, out);
            if let Some(slowest) = slowest {
                appender.watch_consumers(slowest);
            }
            if let Some(interval) = self.config.explicit_lac_interval {
                appender.send_explicit_lac(now, interval, out);
            }
        }
        self.follow_write_cache(out);
        self.cursors.values_mut().for_each(|slot| slot.cursor.tick(now, out));
        self.drive(now, out);
        self.notice_gaps();
        self.trim(now, out);
        self.wake_offloader(now, out);
    }

    /// Returns whether the write path could start something. It must be cheap, because it runs after every batch of
    /// responses.
    fn needs_drive(&self, now: Now) -> bool {
        self.closing.is_some()
            || !self.terminating.is_empty()
            || match &self.writing {
                Writing::Open { roll: Roll::NotDue, appender, opened_ms } => {
                    self.roll_is_due(now, appender, *opened_ms)
                }
                Writing::Open { roll: Roll::Ready(_), .. } => self.is_drained(),
                Writing::Recovering { .. } => true,
                _ => false,
            }
    }

    fn roll_is_due(&self, now: Now, appender: &Appender, opened_ms: u64) -> bool {
        let Some(part) = self.ledger_list.get(appender.ledger()) else { return false };
        let age = Duration::from_millis(now.monotonic_ms.saturating_sub(opened_ms));
        let is_full = appender.has_many_fragments()
            || rollover_is_due(&self.config, part.entries, part.bytes, age)
            || self.rolls_early(part.bytes, age)
            || part.entries > 0 && appender.wanted_write_cache != self.config.wants_write_cache()
            || self.rolls_for_gaps(now, appender.ledger(), part);
        // Rollovers without a gap between them would leave no turn for other writes of the node.
        appender.is_stuck || is_full && !self.is_sealing()
    }

    /// Starts all work that is possible now. Idempotent.
    fn drive(&mut self, now: Now, out: &mut Effects) {
        self.drive_info(now, out);
        if !self.trim_requests.is_empty() {
            self.trim(now, out);
        }
        self.drive_writing(now, out);
        self.drive_interruption(now, out);
        self.drive_held(now, out);
        self.drive_cursors(now, out);
        self.drive_terminating(now, out);
        self.drive_closing(now, out);
        self.drive_offloader(now, out);
        self.drive_carrier(now, out);
        self.drive_shadow(now, out);
    }

    fn drive_writing(&mut self, now: Now, out: &mut Effects) {
        self.drive_stuck(now, out);
        let due = match &self.writing {
            Writing::Open { appender, opened_ms, roll: Roll::NotDue }
                if appender.is_stuck || self.closing.is_none() && self.terminating.is_empty() =>
            {
                self.roll_is_due(now, appender, *opened_ms)
            }
            _ => false,
        };
        match &mut self.writing {
            Writing::Open { roll, .. } if due => {
                *roll = Roll::Creating;
                run(out, Purpose::NextLedger, self.data_ledger());
            }
            Writing::Open { roll: roll @ Roll::RetryAt(_), .. } => {
                if matches!(roll, Roll::RetryAt(at) if *at <= now.monotonic_ms) {
                    *roll = Roll::NotDue;
                }
            }
            Writing::Open { roll: Roll::Ready(_), .. } if self.info_put.is_none() => self.advance_rollover(now, out),
            Writing::Idle if !self.queued.is_empty() => self.create_ledger(out),
            Writing::Created(_) if self.info_put.is_none() => {
                let Writing::Created(next) = std::mem::replace(&mut self.writing, Writing::Switching) else { return };
                self.put_switched(None, Some(next), None, out);
            }
            Writing::Recovering { ledger, confirmed, step, .. } => match std::mem::replace(step, Recovery::Finding) {
                Recovery::RetryAt(at) if at <= now.monotonic_ms => {
                    run(out, Purpose::Recover, Work::Recover { ledger: *ledger, confirmed: *confirmed });
                }
                Recovery::Found(found) if self.info_put.is_none() => self.record_recovered(now, found, out),
                other => *step = other,
            },
            _ => {}
        }
    }

    /// Takes the next step towards [`Effect::WritesResumed`].
    fn drive_interruption(&mut self, now: Now, out: &mut Effects) {
        let is_ending = self.closing.is_some() || !self.terminating.is_empty();
        let Some(interruption) = self.interruption.as_mut().filter(|_| !is_ending) else { return };
        if self.config.uses_reserve && matches!(interruption.check, Check::At(at) if at <= now.monotonic_ms) {
            interruption.check = Check::Passed;
        }
        match (interruption.check, &self.writing) {
            (Check::At(at), Writing::Idle | Writing::Open { .. }) if at <= now.monotonic_ms => {
                interruption.check = Check::Running;
                run(out, Purpose::Resume, Work::CheckWritable { quorums: self.config.quorums });
            }
            (Check::Passed, Writing::Idle) => self.create_ledger(out),
            (Check::Passed, Writing::Open { .. }) => {
                self.interruption = None;
                out.push(Effect::WritesResumed);
            }
            (Check::At(_) | Check::Running | Check::Passed, _) => {}
        }
    }

    /// Returns the task that creates the next ledger for the topic's entries.
    fn data_ledger(&self) -> Work {
        let mut custom = opening::custom_metadata(&self.config, &self.name, None);
        custom.extend(self.queued.iter().any(|add| add.from_reserve).then(ledger::reserve::request));
        Work::CreateLedger {
            // Adds may be waiting for the first ledger, so it takes a reserved id if there is one.
            previous: matches!(self.writing, Writing::Creating).then(|| self.ledger_list.highest_id()),
            quorums: self.config.quorums,
            custom,
            only_if_writable: false,
        }
    }

    fn finished(&mut self, now: Now, result: TaskResult, out: &mut Effects) {
        match (result.purpose, result.outcome) {
            (Purpose::NextLedger, Outcome::Created(created)) => self.next_ledger_created(now, created, out),
            (Purpose::Recover, Outcome::Recovered(Err(ledger::LedgerError::NotFound { ledger })))
                if matches!(self.writing, Writing::Recovering { .. }) =>
            {
                self.fence(format!("the open ledger {ledger} was deleted by another client"), out);
            }
            (Purpose::Recover, Outcome::Recovered(recovered)) => {
                if let Writing::Recovering { step: step @ Recovery::Finding, ledger, .. } = &mut self.writing {
                    *step = match recovered {
                        Ok(found) => {
                            self.failed_recoveries.succeeded();
                            Recovery::Found(found)
                        }
                        Err(error) => {
                            if self.failed_recoveries.failed() {
                                tracing::warn!(managed_ledger = %self.name, %ledger, error = %ErrorChain(&error), "cannot recover ledger, trying again");
                            }
                            Recovery::RetryAt(now.monotonic_ms + RETRY_MS)
                        }
                    };
                }
            }
            (Purpose::Ensemble(ledger), Outcome::EnsembleChanged(change)) => {
                if self.becomes_stuck(ledger, &change) {
                    return;
                }
                let before = self.last_confirmed();
                self.on_response(now, WriterResponse::EnsembleChanged { ledger, change }, out);
                if self.last_confirmed() != before {
                    out.push(Effect::NewEntries);
                }
            }
            (Purpose::Resume, Outcome::Writable(result)) => {
                if let Some(interruption) = self.interruption.as_mut().filter(|one| one.check == Check::Running) {
                    interruption.check =
                        if result.is_ok() { Check::Passed } else { Check::At(now.monotonic_ms + RETRY_MS) };
                }
            }
            (Purpose::Info, Outcome::InfoPut(result)) => self.info_was_put(now, result, out),
            (Purpose::Read { first }, Outcome::Read(Err(error))) if error.lost().is_some() => {
                self.read_found_nothing(now, first, error, out);
            }
            (Purpose::Read { first }, Outcome::Read(result)) => self.read_finished(first, result, out),
            (Purpose::Markers(ledger), Outcome::Found(found)) => self.on_marker_search(now, ledger, found, out),
            (Purpose::Search { token }, Outcome::Found(found)) => self.on_search_result(token, found, out),
            (Purpose::Search { token }, Outcome::Scanned(scanned)) => self.scanned(token, scanned, out),
            (Purpose::CursorLedger(cursor), Outcome::Created(created)) => {
                self.cursor_ledger_created(now, cursor, created, out)
            }
            (Purpose::CursorInfo(cursor), Outcome::Put(result)) => self.cursor_info_put(now, cursor, result, out),
            (Purpose::CreateCursor(cursor), Outcome::CursorNodeCreated(result)) => {
                self.cursor_created(cursor, result, out)
            }
            (Purpose::DeleteCursor(cursor), Outcome::Deleted(result)) => self.cursor_deleted(now, cursor, result, out),
            (Purpose::Offload, Outcome::Offload(outcome)) => self.offload_step_finished(now, outcome),
            (Purpose::Carry, Outcome::Copied(result)) => self.remainder_was_copied(now, result),
            (Purpose::Source, Outcome::Listed(result)) => self.source_was_read(now, *result, out),
            (Purpose::Cleanup, _) => {}
            (purpose, outcome) => unreachable!("task for {purpose:?} returned unexpected {outcome:?}"),
        }
    }

    fn next_ledger_created(
        &mut self,
        now: Now,
        created: Result<Box<Appender>, ledger::LedgerError>,
        out: &mut Effects,
    ) {
        // A creation that began before a write failed can end after a later one.
        let created = created.and_then(|next| match next.ledger() {
            ledger if ledger > self.ledger_list.highest_id() => Ok(next),
            ledger => {
                out.push(delete_ledger(ledger));
                Err(ledger::LedgerError::Exists { ledger })
            }
        });
        match &created {
            Ok(_) => self.failed_ledgers.succeeded(),
            Err(error) if self.failed_ledgers.failed() => {
                tracing::warn!(managed_ledger = %self.name, error = %ErrorChain(error), "cannot create the next ledger, trying again");
            }
            Err(_) => {}
        }
        match (&mut self.writing, created) {
            (Writing::Open { roll: roll @ Roll::Creating, .. }, Ok(next)) => *roll = Roll::Ready(next),
            (Writing::Open { roll: roll @ Roll::Creating, appender, .. }, Err(error)) => {
                *roll = Roll::RetryAt(now.monotonic_ms + RETRY_MS);
                // No ledger can take entries, so ending this one costs nothing, and lets it be trimmed.
                let is_useless = appender.is_quiet()
                    && matches!(error, ledger::LedgerError::NotEnoughBookies(lack) if lack.available < appender.ack_quorum());
                if is_useless && self.is_drained() && self.queued.is_empty() && self.info_put.is_none() {
                    self.switch(now, out);
                }
            }
            (Writing::Creating, Ok(next)) => self.writing = Writing::Created(next),
            (Writing::Creating, Err(error)) => {
                self.writing = Writing::Idle;
                self.interrupt(WriteFailure::NoLedger(Arc::new(error)), now.monotonic_ms + RETRY_MS, out);
            }
            // The ledger is no longer needed, because a write failed or the managed ledger was fenced in the meantime.
            (_, Ok(next)) => out.push(delete_ledger(next.ledger())),
            (_, Err(_)) => {}
        }
    }

    /// Starts sending adds to the new ledger, once it is recorded in `ManagedLedgerInfo`.
    fn start_adding(&mut self, now: Now, mut appender: Box<Appender>, out: &mut Effects) {
        self.assert_drained();
        appender.cleanup.named();
        self.ledger_list.insert(appender.ledger(), crate::ledger_list::LedgerSummary::default());
        self.ledger_created_ms = now.unix_ms;
        self.gaps.iter_mut().for_each(|gaps| gaps.count_rollover(now));
        self.writing = Writing::Open { appender, opened_ms: now.monotonic_ms, roll: Roll::NotDue };
        self.held_until_ms = None;
        self.send_queued(now, out);
    }

    /// Whether all adds that were sent are confirmed and synced.
    fn is_drained(&self) -> bool {
        self.adding.is_empty() && self.unsynced() == 0
    }

    /// Checks that no add is in flight, which must hold whenever writing moves from one ledger to another or ends.
    fn assert_drained(&self) {
        let (name, pending) = (&self.name, self.adding.len());
        assert!(pending == 0, "`{name}` leaves its ledger with {pending} adds in flight");
        assert_eq!(self.unsynced(), 0, "`{name}` leaves its ledger with entries that are not synced");
        assert_eq!(self.sent_index, self.confirmed_index, "`{name}` has given out indexes that are not confirmed");
    }

    /// Fails all pending operations and rejects new ones, because another broker owns this managed ledger.
    fn fence(&mut self, reason: String, out: &mut Effects) {
        if matches!(self.writing, Writing::Fenced { .. } | Writing::Closed) {
            return;
        }
        tracing::warn!(managed_ledger = %self.name, reason, "managed ledger fenced");
        for add in self.adding.drain(..) {
            // The entry was sent and may have been written. The new owner's recovery decides.
            let cause = BookieError::Fenced {
                ledger: self.ledger_list.iter().next_back().map_or(LedgerId(-1), |(ledger, _)| ledger),
            };
            out.push(Effect::AddFailed { token: add.token, error: AddError::OutcomeUnknown(cause) });
        }
        self.fail_queued(&AddError::Fenced { reason: reason.clone() }, out);
        self.writing = Writing::Fenced { reason: reason.clone() };
        self.interruption = None;
        self.abandon_info_writes(&CursorError::Fenced { reason: reason.clone() }, out);
        self.fence_offloader(out);
        self.fail_cursors(&reason, out);
        self.fail_closing(&reason, out);
        out.push(Effect::Fenced { reason });
    }

    /// Returns whether the managed ledger is fenced or closed, so that nothing may be confirmed or stored any more.
    fn is_fenced_or_closed(&self) -> bool {
        matches!(self.writing, Writing::Fenced { .. } | Writing::Closed)
    }
}

fn run(out: &mut Effects, purpose: Purpose, work: Work) {
    out.push(Effect::Run(Task { purpose, work }));
}

fn delete_ledger(ledger: LedgerId) -> Effect {
    Effect::Run(Task { purpose: Purpose::Cleanup, work: Work::DeleteLedger { ledger } })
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
