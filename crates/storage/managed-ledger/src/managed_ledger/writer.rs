//! The write path: adds, the open ledger, its rollover, and the recovery after a failed write.
//!
//! The submodules are `switching` (beginning and ending ledgers), `overlap` (rollover without waiting),
//! `early_rollover`, `stuck` (leaving a ledger that lacks bookies), `recovery` and `write_cache`.

use std::collections::VecDeque;

use bookkeeper_proto::BookieError;
use bookkeeper_proto::label::{Label, LabelPosition, LedgerKind};
use bytes::Bytes;
use ledger::{EnsembleSlots, NewAdd};
use pulsar_proto::entry_metadata::EntryPrefix;

use self::recovery::{Interruption, Recovery};
use self::write_cache::SyncBarrier;
use super::*;
use crate::effect::{AddError, NewEntry, WriteFailure};

mod early_rollover;
pub(super) mod overlap;
mod recovery;
mod stuck;
mod switching;
pub(super) mod write_cache;

/// Sends adds to the open ledger, and confirms them in order. See [`Writer::assert_invariants`].
pub(super) struct Writer {
    writing: Writing,
    interruption: Option<Box<Interruption>>,
    /// A next ledger that the node may list although it has taken no adds; see [`overlap`].
    listed_ahead: Option<LedgerId>,
    /// See [`Label::partitions`].
    partitions: u32,
    /// When the newest ledger was created, in Unix milliseconds.
    ledger_created_ms: u64,
    /// The latest time of an entry in the newest ledger. The ledger is not closed earlier, even if the clock has gone back.
    latest_entry_ms: u64,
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
    /// Log throttles for the operations that are retried every second.
    failed_recoveries: LogThrottle,
    failed_ledgers: LogThrottle,
}

/// What the writer uses of the other parts.
pub(super) struct WriteContext<'a> {
    log: &'a mut Log,
    node: &'a mut NodeWriter,
    life: &'a Lifecycle,
}

/// What a write of the node has to know about the end of the log.
pub(super) struct OpenEnd<'a> {
    /// Index of the next message to be confirmed.
    pub next_index: u64,
    /// A second open ledger to list; see [`overlap`].
    pub listed_ahead: Option<LedgerId>,
    pub barrier: SyncBarrier<'a>,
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
    /// The managed ledger is closed or fenced.
    Ended,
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

impl ManagedLedger {
    /// Appends an entry. [`Effect::Added`] or [`Effect::AddFailed`] follows, in the order of the adds, now or later.
    pub fn add(&mut self, now: Now, entry: NewEntry, out: &mut Effects) {
        let (writer, mut cx) = self.writer_mut();
        writer.add(now, Add { entry, from_reserve: false }, &mut cx, out);
    }

    /// Works like [`ManagedLedger::add`] for a small entry without which no space can be freed, such as the end of a
    /// transaction. It may use the [reserve](ledger::reserve) of full disks, and is also accepted between
    /// [`Effect::WritesInterrupted`] and [`Effect::WritesResumed`], once the failed ledger is recovered.
    pub fn add_from_reserve(&mut self, now: Now, entry: NewEntry, out: &mut Effects) {
        let (writer, mut cx) = self.writer_mut();
        writer.add(now, Add { entry, from_reserve: true }, &mut cx, out);
    }

    /// Starts creating a ledger if none is open, so that the first add need not wait for all of that.
    pub fn expect_adds(&mut self, out: &mut Effects) {
        if matches!(self.writer.writing, Writing::Idle) && self.is_writable() {
            self.writer.create_ledger(&self.log, out);
        }
    }

    /// Raises the number of partitions in the labels of new ledgers. An increase ends the open ledger, so that the
    /// next entries record it.
    pub fn note_partitions(&mut self, partitions: u32, out: &mut Effects) {
        if (1..partitions).contains(&self.writer.partitions) {
            self.request_rollover(out);
        }
        self.writer.partitions = self.writer.partitions.max(partitions);
    }

    /// Returns the position that an entry gets if it is added now, or `None` if it would be queued or refused. The
    /// first entry that does not fit into the open ledger gets a later one.
    #[must_use]
    #[inline]
    pub fn next_position(&self) -> Option<Position> {
        match &self.writer.writing {
            _ if !self.life.takes_adds() || !self.writer.queued.is_empty() => None,
            Writing::Open { roll: Roll::Ready(_), .. } if self.writer.holds_adds_for_switch(&self.node) => None,
            Writing::Open { appender, .. } => {
                Some(Position { ledger: appender.ledger(), entry: appender.next_entry() })
            }
            _ => None,
        }
    }

    /// Returns the token and the position of each add that was sent to the open ledger and is not confirmed yet.
    pub fn sent_adds(&self) -> impl Iterator<Item = (u64, Position)> {
        let open = match &self.writer.writing {
            Writing::Open { appender, .. } => Some(appender.ledger()),
            _ => None,
        };
        self.writer.adding.iter().filter_map(move |add| Some((add.token, Position { ledger: open?, entry: add.entry })))
    }

    /// Returns the bookies of `ledger` if that is the ledger being written.
    #[must_use]
    pub fn ensemble(&self, ledger: LedgerId) -> Option<&EnsembleSlots> {
        self.writer.ensemble(ledger)
    }

    /// Returns the number of messages confirmed since the topic was created, including trimmed ones. This is the index
    /// of the next message.
    #[must_use]
    pub fn next_index(&self) -> u64 {
        self.writer.confirmed_index
    }

    /// Returns whether an add would be accepted (sent or queued) now.
    #[must_use]
    pub fn is_writable(&self) -> bool {
        self.writer.is_writable(&self.life)
    }

    /// Whether writes are still interrupted, as on a full disk, but the log shows what has become of each failed add.
    #[must_use]
    pub fn has_recovered(&self) -> bool {
        let Writer { writing, interruption, .. } = &self.writer;
        interruption.is_some()
            && matches!(writing, Writing::Idle | Writing::Creating | Writing::Created(_) | Writing::Open { .. })
    }

    /// Returns why adds are rejected until [`Effect::WritesResumed`], if they are.
    #[must_use]
    pub fn write_failure(&self) -> Option<&WriteFailure> {
        self.writer.interruption.as_ref().map(|interruption| &interruption.cause)
    }

    #[inline]
    pub(super) fn writer_mut(&mut self) -> (&mut Writer, WriteContext<'_>) {
        (&mut self.writer, WriteContext { log: &mut self.log, node: &mut self.node, life: &self.life })
    }

    pub(super) fn drive_writer(&mut self, now: Now, out: &mut Effects) {
        if let Some(answer) = self.writer.drive_stuck(&self.node) {
            self.on_response(now, answer, out);
        }
        let newest = self.log.ledger_list.highest_id();
        let rolls_for_gaps = self.gaps.wants_rollover(now, &self.log, &self.cursors);
        let (writer, mut cx) = self.writer_mut();
        let result = writer.drive(now, rolls_for_gaps, &mut cx, out);
        self.fence_on(result, out);
        if self.log.ledger_list.highest_id() != newest {
            self.gaps.count_rollover(now);
        }
    }
}

impl Writer {
    /// Creates the writer of a log without an open ledger.
    pub(super) fn new(now: Now, log: &Log, next_index: u64) -> Writer {
        Writer {
            writing: match log.terminated {
                _ if log.is_shadow() => Writing::Borrowing,
                Some(_) => Writing::Terminated,
                None => Writing::Idle,
            },
            interruption: None,
            listed_ahead: None,
            partitions: 0,
            ledger_created_ms: now.unix_ms,
            latest_entry_ms: 0,
            adding: VecDeque::new(),
            queued: OnDemand::default(),
            sent_index: next_index,
            confirmed_index: next_index,
            held_until_ms: None,
            failed_recoveries: LogThrottle::default(),
            failed_ledgers: LogThrottle::default(),
        }
    }

    pub(super) fn pending_adds(&self) -> usize {
        self.adding.len() + self.queued.len()
    }

    pub(super) fn ledger_created_ms(&self) -> u64 {
        self.ledger_created_ms
    }

    pub(super) fn state(&self, life: &Lifecycle) -> WriteState {
        match &self.writing {
            Writing::Recovering { .. } => WriteState::Recovering,
            _ if self.interruption.is_some() => WriteState::Recovering,
            Writing::Idle | Writing::Open { .. } | Writing::Borrowing => WriteState::Open,
            Writing::Creating | Writing::Created(_) | Writing::Switching => WriteState::Switching,
            Writing::Terminated => WriteState::Terminated,
            Writing::Ended if life.is_fenced() => WriteState::Fenced,
            Writing::Ended => WriteState::Closed,
        }
    }

    /// Returns the bookies of `ledger` if that is the open ledger.
    #[inline]
    pub(super) fn ensemble(&self, ledger: LedgerId) -> Option<&EnsembleSlots> {
        match &self.writing {
            Writing::Open { appender, .. } if appender.ledger() == ledger => Some(appender.ensemble()),
            _ => None,
        }
    }

    pub(super) fn open_end(&mut self) -> OpenEnd<'_> {
        OpenEnd { next_index: self.confirmed_index, listed_ahead: self.listed_ahead, barrier: self.barrier() }
    }

    fn is_writable(&self, life: &Lifecycle) -> bool {
        life.takes_adds()
            && self.interruption.is_none()
            && matches!(
                self.writing,
                Writing::Idle | Writing::Creating | Writing::Created(_) | Writing::Open { .. } | Writing::Switching
            )
    }

    #[inline]
    fn add(&mut self, now: Now, add: Add, cx: &mut WriteContext<'_>, out: &mut Effects) {
        assert!(add.entry.messages > 0, "an entry holds at least one message");
        let refused = match &self.writing {
            _ if !cx.life.takes_adds() => cx.life.add_error(),
            writing
                if let Some(interruption) = &self.interruption
                    && (!add.from_reserve || matches!(writing, Writing::Recovering { .. })) =>
            {
                AddError::Recovering(interruption.cause.clone())
            }
            Writing::Idle => {
                self.queued.push_back(add);
                return self.create_ledger(cx.log, out);
            }
            Writing::Open { roll: Roll::Ready(_), .. } if self.holds_adds_for_switch(cx.node) => {
                return self.queued.push_back(add);
            }
            Writing::Creating | Writing::Created(_) | Writing::Switching => return self.queued.push_back(add),
            Writing::Open { .. } if !self.queued.is_empty() || !self.has_room_for(now, &add.entry, cx) => {
                self.queued.push_back(add);
                return self.send_queued(now, cx, out);
            }
            Writing::Open { .. } => return self.send(now, add, cx.log, out),
            Writing::Recovering { .. } => unreachable!("a failed write interrupts the adds"),
            Writing::Terminated => AddError::Terminated,
            Writing::Ended | Writing::Borrowing => AddError::Closed,
        };
        out.push(Effect::AddFailed { token: add.entry.token, error: refused });
    }

    /// Whether adds wait for the next ledger, which is ready. They do not begin to wait behind another write of the
    /// node, which can take as long as an outage of the metadata store.
    fn holds_adds_for_switch(&self, node: &NodeWriter) -> bool {
        !node.is_busy() || !self.queued.is_empty()
    }

    /// Sends an entry to the open ledger.
    fn send(&mut self, now: Now, Add { entry, from_reserve }: Add, log: &Log, out: &mut Effects) {
        let Writing::Open { appender, .. } = &mut self.writing else {
            unreachable!("the caller checked that the ledger is open")
        };
        appender.use_reserve(from_reserve || log.config.uses_reserve);
        let first_index = self.sent_index;
        self.sent_index += u64::from(entry.messages);
        self.latest_entry_ms = self.latest_entry_ms.max(now.unix_ms);
        let prefix = EntryPrefix::new(now.unix_ms, self.sent_index - 1);
        let prefix = if log.config.adds_entry_metadata { prefix.as_bytes() } else { &[] };
        let mut bytes = prefix.len() + entry.payload.len();
        // A transaction log has no prefix, and its entries are protobuf messages unless they begin with Pulsar's magic.
        if appender.next_entry() == EntryId(0) && !(prefix.is_empty() && entry.payload.starts_with(&[0x0e])) {
            let last = log.ledger_list.last();
            let after = (!last.entry.is_none()).then(|| LabelPosition::new(last.ledger, last.entry));
            let label = Label { created_ms: log.created_ms, after, ..Label::new(LedgerKind::Messages, &log.name) };
            bytes += appender.set_label(Label { partitions: self.partitions, ..label });
        }
        let id = if appender.has_write_cache() {
            let window_ms = write_cache::window_ms(&log.config, &entry.payload);
            let add = NewAdd { prefix, payload: entry.payload, payload_crc: entry.payload_crc, owner: log.owner };
            appender.append_cached(add, window_ms, now, out)
        } else {
            appender.append(prefix, entry.payload, entry.payload_crc, log.owner, out)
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

    /// Handles a response for the open ledger. `confirmed` gets each entry that readers may now read.
    #[inline]
    pub(super) fn on_response(
        &mut self,
        now: Now,
        answer: WriterResponse,
        log: &mut Log,
        mut confirmed: impl FnMut(Position, Bytes),
        out: &mut Effects,
    ) -> Result<(), Fence> {
        let ledger = answer.ledger();
        let Writing::Open { appender, .. } = &mut self.writing else {
            unreachable!("the caller checked that the ledger is open");
        };
        let result = appender.on_answer(answer, out, |entry, data, out| {
            let add = self.adding.pop_front().expect("only what was sent is confirmed");
            assert_eq!(add.entry, entry, "ledger {ledger} confirmed out of order");
            let position = Position { ledger, entry };
            let part = log.ledger_list.get_mut(ledger).expect("the open ledger is in the ledger list");
            assert_eq!(part.entries, entry.0 as u64, "{position} does not follow the last confirmed entry");
            assert_eq!(add.first_index, self.confirmed_index, "the index of {position} leaves a gap or is used twice");
            part.entries = entry.0 as u64 + 1;
            part.bytes += add.bytes as u64;
            self.confirmed_index = add.first_index + u64::from(add.messages);
            confirmed(position, data);
            out.push(Effect::Added { token: add.token, position, index: self.confirmed_index - 1 });
        });
        if appender.has_write_cache() {
            self.follow_write_cache(out)?;
        }
        if let Err(cause) = result {
            self.write_failed(now, ledger, cause, log, out);
        }
        Ok(())
    }

    fn fail_queued(&mut self, error: &AddError, out: &mut Effects) {
        let failed = |add: Add| Effect::AddFailed { token: add.entry.token, error: error.clone() };
        out.extend(self.queued.take_all().into_iter().map(failed));
    }

    /// Runs the timers of the open ledger. `slowest` is given for a log without retention; see
    /// [`Appender::watch_consumers`].
    pub(super) fn tick(
        &mut self,
        now: Now,
        config: &ManagedLedgerConfig,
        slowest: Option<Option<Position>>,
        out: &mut Effects,
    ) -> Result<(), Fence> {
        if let Writing::Open { appender, .. } = &mut self.writing {
            appender.tick(now, out);
            if let Some(slowest) = slowest {
                appender.watch_consumers(slowest);
            }
            if let Some(interval) = config.explicit_lac_interval {
                appender.send_explicit_lac(now, interval, out);
            }
        }
        self.follow_write_cache(out)
    }

    pub(super) fn shrink(&mut self) {
        self.adding.shrink_to_fit();
        if let Writing::Open { appender, .. } = &mut self.writing {
            appender.shrink();
        }
    }

    /// Whether [`Self::drive`] could start something after a response.
    #[inline]
    pub(super) fn needs_drive(&self, now: Now, log: &Log, node: &NodeWriter) -> bool {
        match &self.writing {
            Writing::Open { roll: Roll::NotDue, .. } => self.roll_is_due(now, log, node),
            Writing::Open { roll: Roll::Ready(_), .. } => self.is_drained(),
            Writing::Recovering { .. } => true,
            _ => false,
        }
    }

    /// Starts all work that is possible now. `rolls_for_gaps` is the answer of [`Gaps::wants_rollover`].
    fn drive(
        &mut self,
        now: Now,
        rolls_for_gaps: bool,
        cx: &mut WriteContext<'_>,
        out: &mut Effects,
    ) -> Result<(), Fence> {
        let due = match &self.writing {
            Writing::Open { appender, roll: Roll::NotDue, .. } if appender.is_stuck || cx.life.takes_adds() => {
                self.roll_is_due(now, cx.log, cx.node) || rolls_for_gaps && self.may_start_rollover(cx.node)
            }
            _ => false,
        };
        match &mut self.writing {
            Writing::Open { roll, .. } if due => {
                *roll = Roll::Creating;
                run(out, Purpose::NextLedger, self.data_ledger(cx.log));
            }
            Writing::Open { roll: roll @ Roll::RetryAt(_), .. } => {
                if matches!(roll, Roll::RetryAt(at) if *at <= now.monotonic_ms) {
                    *roll = Roll::NotDue;
                }
            }
            Writing::Open { roll: Roll::Ready(_), .. } if !cx.node.is_busy() => self.advance_rollover(now, cx, out),
            Writing::Idle if !self.queued.is_empty() => self.create_ledger(cx.log, out),
            Writing::Created(_) if !cx.node.is_busy() => {
                if let Writing::Created(next) = std::mem::replace(&mut self.writing, Writing::Switching) {
                    self.put_switched(None, Some(next), None, cx, out);
                }
            }
            Writing::Recovering { .. } => self.drive_recovery(now, cx, out)?,
            _ => {}
        }
        self.drive_interruption(now, cx, out);
        self.drive_held(now, cx, out);
        Ok(())
    }

    /// Whether all adds that were sent are confirmed and synced.
    fn is_drained(&self) -> bool {
        self.adding.is_empty() && self.unsynced() == 0
    }

    /// Whether no add is pending and no ledger is being created.
    pub(super) fn is_at_rest(&self) -> bool {
        self.is_drained()
            && self.queued.is_empty()
            && !matches!(self.writing, Writing::Open { roll: Roll::Creating, .. } | Writing::Creating)
    }

    /// Fails all pending adds, because another broker owns the managed ledger.
    pub(super) fn fence(&mut self, log: &Log, reason: &str, out: &mut Effects) {
        for add in self.adding.drain(..) {
            // The entry was sent and may have been written. The new owner's recovery decides.
            let cause =
                BookieError::Fenced { ledger: log.ledger_list.newest().map_or(LedgerId(-1), |(ledger, _)| ledger) };
            out.push(Effect::AddFailed { token: add.token, error: AddError::OutcomeUnknown(cause) });
        }
        self.fail_queued(&AddError::Fenced { reason: reason.to_owned() }, out);
        self.end();
    }

    /// Drops the open ledger, because the managed ledger is closed or fenced.
    pub(super) fn end(&mut self) {
        self.writing = Writing::Ended;
        self.interruption = None;
        self.listed_ahead = None;
    }

    /// Checks that no add is in flight, which must hold whenever writing moves from one ledger to another or ends.
    fn assert_drained(&self, log: &Log) {
        let (name, pending) = (&log.name, self.adding.len());
        assert!(pending == 0, "`{name}` leaves its ledger with {pending} adds in flight");
        assert_eq!(self.unsynced(), 0, "`{name}` leaves its ledger with entries that are not synced");
        assert_eq!(self.sent_index, self.confirmed_index, "`{name}` has given out indexes that are not confirmed");
    }

    /// Checks what holds between any two events. It takes constant time.
    pub(super) fn assert_invariants(&self, log: &Log, node: &NodeWriter, life: &Lifecycle) {
        let name = &log.name;
        let open = log.ledger_list.newest().filter(|(_, part)| part.closed_ms.is_none());
        match &self.writing {
            Writing::Open { appender, roll, .. } => {
                let listed = open.map(|(ledger, part)| (ledger, part.entries));
                let confirmed = (appender.ledger(), appender.last_confirmed().next().0 as u64);
                assert_eq!(listed, Some(confirmed), "the list of `{name}` does not end with its open ledger");
                let next = self.adding.front().map_or(self.sent_index, |add| add.first_index);
                assert_eq!(next, self.confirmed_index, "the indexes of `{name}` leave a gap or are used twice");
                let ready = if let Roll::Ready(next) = roll { Some(next.ledger()) } else { None };
                assert!(
                    self.listed_ahead.is_none() || self.listed_ahead == ready,
                    "`{name}` lists a ledger without a writer"
                );
            }
            Writing::Idle | Writing::Creating | Writing::Created(_) | Writing::Terminated => {
                self.assert_drained(log);
                assert!(open.is_none() && self.listed_ahead.is_none(), "`{name}` lists a ledger without a writer");
            }
            Writing::Switching => {
                self.assert_drained(log);
                assert!(node.is_busy(), "`{name}` waits for a write of its node that was not started");
            }
            Writing::Recovering { .. } => {
                assert!(
                    self.interruption.is_some() && self.pending_adds() == 0,
                    "`{name}` takes adds during a recovery"
                );
            }
            Writing::Borrowing | Writing::Ended => {
                assert_eq!(self.pending_adds(), 0, "`{name}` leaves adds unanswered")
            }
        }
        assert_eq!(matches!(self.writing, Writing::Ended), life.has_ended(), "only a part of `{name}` has ended");
        assert!(!life.has_ended() || !node.is_busy(), "`{name}` writes its node after it has ended");
    }
}
