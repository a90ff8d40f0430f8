//! Beginning and ending ledgers. Each switch takes effect with a write of the node.

use ledger::LedgerError;

use super::*;
use crate::limits::rollover_is_due;
use crate::managed_ledger::info::LedgerChanges;

impl Writer {
    /// Starts creating a ledger for a log that has no open one.
    pub(super) fn create_ledger(&mut self, log: &Log, out: &mut Effects) {
        self.writing = Writing::Creating;
        run(out, Purpose::NextLedger, self.data_ledger(log));
    }

    /// Returns the task that creates the next ledger for the topic's entries.
    pub(super) fn data_ledger(&self, log: &Log) -> Work {
        let mut custom = opening::custom_metadata(&log.config, &log.name, None);
        custom.extend(self.queued.iter().any(|add| add.from_reserve).then(ledger::reserve::request));
        Work::CreateLedger {
            // Adds may be waiting for the first ledger, so it takes a reserved id if there is one.
            previous: matches!(self.writing, Writing::Creating).then(|| log.ledger_list.highest_id()),
            quorums: log.config.quorums,
            custom,
            only_if_writable: false,
        }
    }

    /// Whether the open ledger has reached a limit, or is stuck.
    #[inline]
    pub(super) fn roll_is_due(&self, now: Now, log: &Log, node: &NodeWriter) -> bool {
        let Writing::Open { appender, opened_ms, .. } = &self.writing else { return false };
        let Some(part) = log.ledger_list.get(appender.ledger()) else { return false };
        let age = Duration::from_millis(now.monotonic_ms.saturating_sub(*opened_ms));
        let is_full = appender.has_many_fragments()
            || appender.should_widen
            || rollover_is_due(&log.config, part.entries, part.bytes, age)
            || self.rolls_early(log, part.bytes, age)
            || part.entries > 0 && appender.wanted_write_cache != log.config.wants_write_cache();
        appender.is_stuck || is_full && self.may_start_rollover(node)
    }

    /// Rollovers without a gap between them would leave no turn for other writes of the node.
    #[inline]
    pub(in crate::managed_ledger) fn may_start_rollover(&self, node: &NodeWriter) -> bool {
        matches!(self.writing, Writing::Open { roll: Roll::NotDue, .. }) && !node.is_sealing()
    }

    /// Handles the result of [`Self::data_ledger`].
    pub(in crate::managed_ledger) fn ledger_created(
        &mut self,
        now: Now,
        created: Result<Box<Appender>, LedgerError>,
        cx: &mut WriteContext<'_>,
        out: &mut Effects,
    ) {
        // A creation that began before a write failed can end after a later one.
        let created = created.and_then(|next| match next.ledger() {
            ledger if ledger > cx.log.ledger_list.highest_id() => Ok(next),
            ledger => {
                out.push(delete_ledger(ledger));
                Err(LedgerError::Exists { ledger })
            }
        });
        match &created {
            Ok(_) => self.failed_ledgers.succeeded(),
            Err(error) if self.failed_ledgers.failed() => {
                tracing::warn!(managed_ledger = %cx.log.name, error = %ErrorChain(error), "cannot create the next ledger, trying again");
            }
            Err(_) => {}
        }
        match (&mut self.writing, created) {
            (Writing::Open { roll: roll @ Roll::Creating, .. }, Ok(next)) => *roll = Roll::Ready(next),
            (Writing::Open { roll: roll @ Roll::Creating, appender, .. }, Err(error)) => {
                *roll = Roll::RetryAt(now.monotonic_ms + RETRY_MS);
                // No ledger can take entries, so ending this one costs nothing, and lets it be trimmed.
                let is_useless = appender.is_quiet()
                    && matches!(error, LedgerError::NotEnoughBookies(lack) if lack.available < appender.ack_quorum());
                if is_useless && self.is_drained() && self.queued.is_empty() && !cx.node.is_busy() {
                    self.switch(now, cx, out);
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

    /// Closes the drained open ledger and continues in the next one if that is ready.
    pub(super) fn switch(&mut self, now: Now, cx: &mut WriteContext<'_>, out: &mut Effects) {
        let (full, summary, next) = self.leave_ledger(now, cx.log);
        let close = (full.ledger(), full.last_confirmed(), full.length());
        self.put_switched(Some((full.ledger(), summary)), next, Some(close), cx, out);
    }

    /// Ends the adds to the drained open ledger. Returns it, its summary once it is closed, and the next ledger if
    /// that is ready.
    pub(super) fn leave_ledger(
        &mut self,
        now: Now,
        log: &Log,
    ) -> (Box<Appender>, LedgerSummary, Option<Box<Appender>>) {
        self.assert_drained(log);
        let Writing::Open { appender, roll, .. } = std::mem::replace(&mut self.writing, Writing::Switching) else {
            unreachable!("the caller checked that a ledger is open");
        };
        let next = if let Roll::Ready(next) = roll { Some(next) } else { None };
        let listed = log.ledger_list.get(appender.ledger()).cloned().unwrap_or_default();
        (appender, LedgerSummary { closed_ms: Some(now.unix_ms.max(self.latest_entry_ms)), ..listed }, next)
    }

    /// Starts the node write that records a ledger as `sealed`, `next` as open, or both. An empty ledger stays listed
    /// until it has a successor, because the one before it may have left its bookies.
    pub(super) fn put_switched(
        &mut self,
        sealed: Option<(LedgerId, LedgerSummary)>,
        mut next: Option<Box<Appender>>,
        close: Option<(LedgerId, EntryId, u64)>,
        cx: &mut WriteContext<'_>,
        out: &mut Effects,
    ) {
        let mut changes = LedgerChanges::new();
        if let Some((sealed, summary)) = sealed {
            let confirmed = cx.log.ledger_list.get(sealed).map_or(0, |listed| listed.entries);
            assert!(
                summary.entries >= confirmed,
                "ledger {sealed} is sealed with {} of {confirmed} confirmed entries",
                summary.entries
            );
            changes.push((sealed, (summary.entries > 0 || next.is_none()).then_some(summary)));
        } else if let Some((empty, _)) = cx.log.ledger_list.newest().filter(|(_, part)| part.entries == 0) {
            changes.push((empty, None));
        }
        if let Some(next) = &mut next {
            next.cleanup.naming(cx.node.expected());
            changes.push((next.ledger(), Some(LedgerSummary::default())));
            self.listed_ahead.take_if(|listed| *listed == next.ledger());
        }
        changes.extend(self.listed_ahead.take().map(|unused| (unused, None)));
        let write = NodeWrite { ledgers: changes.clone(), close, change: InfoChange::Switched { changes, next } };
        cx.node.start(cx.log, self.open_end(), write, out);
    }

    /// Goes on once the node has recorded a switch: in `next`, or without an open ledger.
    pub(in crate::managed_ledger) fn switched(
        &mut self,
        now: Now,
        next: Option<Box<Appender>>,
        cx: &mut WriteContext<'_>,
        out: &mut Effects,
    ) {
        match next {
            Some(next) => self.start_adding(now, next, cx, out),
            None => self.writing = Writing::Idle,
        }
    }

    /// Starts sending adds to the new ledger, once it is recorded in `ManagedLedgerInfo`.
    pub(super) fn start_adding(
        &mut self,
        now: Now,
        appender: Box<Appender>,
        cx: &mut WriteContext<'_>,
        out: &mut Effects,
    ) {
        self.assert_drained(cx.log);

        cx.log.ledger_list.insert(appender.ledger(), LedgerSummary::default());

        self.begin(now, appender);
        self.send_queued(now, cx, out);
    }

    /// Makes a ledger that the node lists the open one.
    pub(in crate::managed_ledger) fn begin(&mut self, now: Now, mut appender: Box<Appender>) {
        appender.cleanup.named();
        self.ledger_created_ms = now.unix_ms;
        self.latest_entry_ms = 0;
        self.writing = Writing::Open { appender, opened_ms: now.monotonic_ms, roll: Roll::NotDue };
        self.held_until_ms = None;
    }

    /// Starts the node write that closes the open ledger, if there is one. The writer must be at rest.
    pub(in crate::managed_ledger) fn seal(&mut self, now: Now, cx: &mut WriteContext<'_>, out: &mut Effects) {
        let Writing::Open { roll, .. } = &mut self.writing else { return };
        if let Roll::Ready(next) = std::mem::replace(roll, Roll::NotDue) {
            out.push(delete_ledger(next.ledger()));
        }
        self.switch(now, cx, out);
    }

    /// Closes the open ledger, if there is one, and records the termination in the node, unless something is in flight.
    pub(in crate::managed_ledger) fn terminate_when_idle(
        &mut self,
        now: Now,
        cx: &mut WriteContext<'_>,
        out: &mut Effects,
    ) {
        let is_steady =
            matches!(self.writing, Writing::Idle | Writing::Open { roll: Roll::NotDue | Roll::RetryAt(_), .. });
        if !is_steady || !self.is_at_rest() || cx.node.is_busy() {
            return;
        }
        self.assert_drained(cx.log);
        let (mut changes, mut close) = (LedgerChanges::new(), None);
        if let Writing::Open { appender, .. } = std::mem::replace(&mut self.writing, Writing::Switching) {
            let ledger = appender.ledger();
            close = Some((ledger, appender.last_confirmed(), appender.length()));
            if let Some(part) = cx.log.ledger_list.get_mut(ledger) {
                part.closed_ms = Some(now.unix_ms.max(self.latest_entry_ms));
            }
            changes.push((ledger, cx.log.ledger_list.get(ledger).cloned()));
        }
        let at = cx.log.ledger_list.last();
        let write = NodeWrite { ledgers: changes, close, change: InfoChange::Terminated { at } };
        cx.node.start(cx.log, self.open_end(), write, out);
    }

    /// Rejects all further adds, once the node has recorded the termination.
    pub(in crate::managed_ledger) fn terminated(&mut self, out: &mut Effects) {
        self.writing = Writing::Terminated;
        self.interruption = None;
        self.fail_queued(&AddError::Terminated, out);
    }

    /// Whether the node may be written for another purpose without delaying adds.
    pub(in crate::managed_ledger) fn leaves_node_free(&self) -> bool {
        match &self.writing {
            Writing::Open { roll: Roll::Creating, appender, .. } => appender.may_overlap,
            Writing::Open { roll: Roll::NotDue | Roll::RetryAt(_), .. }
            | Writing::Idle
            | Writing::Creating
            | Writing::Borrowing
            | Writing::Terminated => true,
            Writing::Open { roll: Roll::Ready(_), .. }
            | Writing::Created(_)
            | Writing::Switching
            | Writing::Recovering { .. }
            | Writing::Ended => false,
        }
    }

    /// Whether adds wait for a write of the node that is about to begin, and that a trim would delay. One that depends on
    /// adds which make no progress does not count, because the trim may be what they need.
    pub(in crate::managed_ledger) fn is_about_to_switch(&self) -> bool {
        match &self.writing {
            Writing::Open { appender, .. } if appender.is_quiet() && !self.adding.is_empty() => false,
            Writing::Open { .. } => {
                !self.queued.is_empty() && self.held_until_ms.is_none() || self.listed_ahead.is_some()
            }
            Writing::Created(_) | Writing::Recovering { step: Recovery::Found(_), .. } => true,
            _ => false,
        }
    }
}
