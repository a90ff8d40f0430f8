//! What follows a failed write: the ledger is closed at its last entry, and adds are rejected until they can succeed.

use ledger::LedgerError;

use super::*;
use crate::task::Recovered;

/// The time after a failure in which adds are rejected. It ends when bookies accept entries and a ledger is open; if
/// producers reconnected earlier, they would fail and reconnect endlessly. Consumed ledgers are still trimmed, which is
/// how a full disk regains free space.
pub(super) struct Interruption {
    pub cause: WriteFailure,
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

/// Progress of the recovery after a failed write.
pub(super) enum Recovery {
    /// The failed ledger is being closed to determine its last entry.
    Finding,
    /// The last entry is known, and waits until the node can be written.
    Found(Recovered),
    /// A step failed, and recovery restarts at this time (monotonic milliseconds).
    RetryAt(u64),
}

impl Writer {
    pub(in crate::managed_ledger) fn is_recovering(&self) -> bool {
        matches!(self.writing, Writing::Recovering { .. })
    }

    /// Handles a failed write, after which the open ledger accepts no more adds. A ledger ends before its first missing
    /// entry, so if the failed entry was certainly not written, neither were the later ones. Otherwise recovery may
    /// find them, and their outcome is unknown.
    pub(super) fn write_failed(
        &mut self,
        now: Now,
        ledger: LedgerId,
        cause: BookieError,
        log: &Log,
        out: &mut Effects,
    ) {
        tracing::warn!(managed_ledger = %log.name, %ledger, error = %cause, pending = self.adding.len(), "write failed, recovering");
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
        let failed_empty = log.ledger_list.get(ledger).is_none_or(|part| part.entries == 0);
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
    pub(in crate::managed_ledger) fn interrupt(&mut self, cause: WriteFailure, check_at_ms: u64, out: &mut Effects) {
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

    /// Handles the result of the search for the failed ledger's last entry.
    pub(in crate::managed_ledger) fn recovered(
        &mut self,
        now: Now,
        result: Result<Recovered, LedgerError>,
        log: &Log,
    ) -> Result<(), Fence> {
        let Writing::Recovering { step, ledger, .. } = &mut self.writing else { return Ok(()) };
        match (&*step, result) {
            (_, Err(LedgerError::NotFound { ledger })) => {
                return Err(Fence(format!("the open ledger {ledger} was deleted by another client")));
            }
            (Recovery::Finding, Ok(found)) => {
                self.failed_recoveries.succeeded();
                *step = Recovery::Found(found);
            }
            (Recovery::Finding, Err(error)) => {
                if self.failed_recoveries.failed() {
                    tracing::warn!(managed_ledger = %log.name, %ledger, error = %ErrorChain(&error), "cannot recover ledger, trying again");
                }
                *step = Recovery::RetryAt(now.monotonic_ms + RETRY_MS);
            }
            (Recovery::Found(_) | Recovery::RetryAt(_), _) => {}
        }
        Ok(())
    }

    pub(super) fn drive_recovery(
        &mut self,
        now: Now,
        cx: &mut WriteContext<'_>,
        out: &mut Effects,
    ) -> Result<(), Fence> {
        let Writing::Recovering { ledger, confirmed, ref mut step } = self.writing else { return Ok(()) };
        match *step {
            Recovery::RetryAt(at) if at <= now.monotonic_ms => {
                *step = Recovery::Finding;
                run(out, Purpose::Recover, Work::Recover { ledger, confirmed });
            }
            Recovery::Found(found) if !cx.node.is_busy() => return self.record_recovered(now, ledger, found, cx, out),
            Recovery::Finding | Recovery::Found(_) | Recovery::RetryAt(_) => {}
        }
        Ok(())
    }

    /// Records the result of recovery in the node.
    fn record_recovered(
        &mut self,
        now: Now,
        ledger: LedgerId,
        found: Recovered,
        cx: &mut WriteContext<'_>,
        out: &mut Effects,
    ) -> Result<(), Fence> {
        let part = LedgerSummary {
            entries: (found.last.0 + 1) as u64,
            bytes: found.length,
            closed_ms: Some(now.unix_ms.max(self.latest_entry_ms)),
            offload_context: cx.log.ledger_list.get(ledger).and_then(|part| part.offload_context.clone()),
            remainder: None,
        };
        let known = cx.log.ledger_list.get(ledger).map_or(0, |part| part.entries);
        if part.entries < known {
            return Err(Fence(format!("ledger {ledger} lost confirmed entries: {} of {known} are left", part.entries)));
        }
        // Adds with an unknown outcome may have been recovered, with the indexes that they were given.
        self.confirmed_index = found.tail.continue_from(self.confirmed_index, &cx.log.config);
        self.sent_index = self.confirmed_index;
        self.writing = Writing::Switching;
        self.put_switched(Some((ledger, part)), None, None, cx, out);
        Ok(())
    }

    /// Takes the next step towards [`Effect::WritesResumed`].
    pub(super) fn drive_interruption(&mut self, now: Now, cx: &mut WriteContext<'_>, out: &mut Effects) {
        let Some(interruption) = self.interruption.as_mut().filter(|_| cx.life.takes_adds()) else { return };
        if cx.log.config.uses_reserve && matches!(interruption.check, Check::At(at) if at <= now.monotonic_ms) {
            interruption.check = Check::Passed;
        }
        match (interruption.check, &self.writing) {
            (Check::At(at), Writing::Idle | Writing::Open { .. }) if at <= now.monotonic_ms => {
                interruption.check = Check::Running;
                run(out, Purpose::Resume, Work::CheckWritable { quorums: cx.log.config.quorums });
            }
            (Check::Passed, Writing::Idle) => self.create_ledger(cx.log, out),
            (Check::Passed, Writing::Open { .. }) => {
                self.interruption = None;
                out.push(Effect::WritesResumed);
            }
            (Check::At(_) | Check::Running | Check::Passed, _) => {}
        }
    }

    /// Handles the result of checking whether bookies accept entries.
    pub(in crate::managed_ledger) fn bookies_checked(&mut self, now: Now, result: &Result<(), LedgerError>) {
        if let Some(interruption) = self.interruption.as_mut().filter(|one| one.check == Check::Running) {
            interruption.check = if result.is_ok() { Check::Passed } else { Check::At(now.monotonic_ms + RETRY_MS) };
        }
    }
}
