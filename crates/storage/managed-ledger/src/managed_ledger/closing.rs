//! Closing and terminating a managed ledger. A close waits for all sent adds to be confirmed, then stores the cursors,
//! and then seals the open ledger and records its end in the node.

use super::*;
use crate::cursor::Cursor;
use crate::effect::CloseError;
use crate::task::PutError;

/// A close in progress. `token` is the caller's identifier of the request.
pub(super) struct Closing {
    token: u64,
    step: Step,
}

/// The progress of a close.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    /// Pending adds, node writes and cursor writes are being completed.
    Draining,
    /// The open ledger is being sealed, which is the last step.
    Sealing,
}

impl ManagedLedger {
    /// Closes the managed ledger. New adds and acknowledgements are rejected, accepted ones are completed, cursors are
    /// stored and the open ledger is sealed. Drop the value after [`Effect::Closed`]. A failed close loses nothing,
    /// because the next owner recovers.
    pub fn close(&mut self, now: Now, token: u64, out: &mut Effects) {
        let answer = match &self.writing {
            Writing::Fenced { reason } => Some(Err(CloseError::Fenced { reason: reason.clone() })),
            Writing::Closed => Some(Ok(())),
            _ if self.closing.is_some() => Some(Err(CloseError::Unclean { reason: "already closing".to_owned() })),
            _ => None,
        };
        if let Some(result) = answer {
            return out.push(Effect::Closed { token, result });
        }
        // A termination that is already being written is allowed to finish.
        if !self.is_putting_termination() {
            self.fail_terminating(&CloseError::Closed, out);
        }
        self.closing = Some(Closing { token, step: Step::Draining });
        self.drive(now, out);
    }

    /// Terminates the topic permanently, for all future owners too. Only adds that were already accepted are completed.
    /// [`Effect::Terminated`] follows when the termination is durable; cursors and readers keep working. Idempotent.
    pub fn terminate(&mut self, now: Now, token: u64, out: &mut Effects) {
        let answer = match (&self.writing, self.terminated) {
            (_, Some(at)) => Some(Ok(at)),
            (Writing::Fenced { reason }, None) => Some(Err(CloseError::Fenced { reason: reason.clone() })),
            (Writing::Closed | Writing::Borrowing, None) => Some(Err(CloseError::Closed)),
            _ if self.closing.is_some() => Some(Err(CloseError::Closed)),
            _ => None,
        };
        if let Some(result) = answer {
            return out.push(Effect::Terminated { token, result });
        }
        self.terminating.push(token);
        self.drive(now, out);
    }

    pub(super) fn drive_terminating(&mut self, now: Now, out: &mut Effects) {
        let is_open =
            matches!(self.writing, Writing::Idle | Writing::Open { roll: Roll::NotDue | Roll::RetryAt(_), .. });
        let is_idle = is_open && self.is_drained() && self.queued.is_empty() && self.info_put.is_none();
        if !self.terminating.is_empty() && is_idle {
            self.put_terminated(now, out);
        }
    }

    fn fail_terminating(&mut self, error: &CloseError, out: &mut Effects) {
        let tokens = self.terminating.take_all().into_iter();
        out.extend(tokens.map(|token| Effect::Terminated { token, result: Err(error.clone()) }));
    }

    pub(super) fn drive_closing(&mut self, now: Now, out: &mut Effects) {
        let Some(Closing { token, step }) = self.closing else { return };
        if step == Step::Sealing {
            if self.info_put.is_none() {
                self.finish_closing(Ok(()), out);
            }
            return;
        }
        // No node write may be in flight when the close completes. If the topic or a cursor is deleted and created
        // again, its node reuses the same versions, and a late compare-and-set would overwrite the new node.
        if self.is_changing_nodes() {
            return;
        }
        if matches!(self.writing, Writing::Recovering { .. }) {
            // Acknowledgements that cannot be stored now cause redeliveries, and the next owner recovers the ledger.
            return self.finish_closing(Err(CloseError::Unclean { reason: "a write failed".to_owned() }), out);
        }
        if !self.is_drained() || !self.queued.is_empty() || self.info_put.is_some() {
            return;
        }
        if matches!(self.writing, Writing::Open { roll: Roll::Creating, .. } | Writing::Creating) {
            return;
        }
        let ids: Vec<CursorId> = self.cursors.keys().copied().collect();
        let mut stored = true;
        for id in ids {
            let close =
                |cursor: &mut Cursor, context: cursors::CursorContext<'_>, out: &mut Effects, work: &mut Vec<_>| {
                    cursor.close(now, context.owner, context.config, out, work)
                };
            stored &= self.with_cursor(id, out, close).unwrap_or(true);
        }
        if !stored {
            return;
        }
        self.drop_next_ledger(out);
        match &self.writing {
            Writing::Open { .. } => {
                self.closing = Some(Closing { token, step: Step::Sealing });
                self.switch(now, out);
            }
            _ => self.finish_closing(Ok(()), out),
        }
    }

    /// Returns whether a write to the metadata node of the managed ledger or of a cursor is in flight.
    fn is_changing_nodes(&self) -> bool {
        let is_busy = |slot: &cursors::CursorSlot| slot.phase != cursors::Phase::Live || slot.cursor.is_writing_node();
        self.info_put.as_deref().is_some_and(InfoPut::is_running) || self.cursors.values().any(|slot| is_busy(slot))
    }

    fn drop_next_ledger(&mut self, out: &mut Effects) {
        if let Writing::Open { roll, .. } = &mut self.writing
            && let Roll::Ready(next) = std::mem::replace(roll, Roll::NotDue)
        {
            out.push(delete_ledger(next.ledger()));
        }
    }

    /// Whether the write of the node that is in flight is the last step of a close.
    pub(super) fn is_sealing_for_close(&self) -> bool {
        matches!(self.closing, Some(Closing { step: Step::Sealing, .. }))
    }

    /// Ends a close whose last step has failed. If only the node was not written, the next owner takes the end of the
    /// ledger from its metadata.
    pub(super) fn sealing_failed(&mut self, error: &PutError, out: &mut Effects) {
        let result = match error {
            PutError::Close(error) => Err(CloseError::Unclean { reason: error.to_string() }),
            PutError::Put(_) => Ok(()),
        };
        self.finish_closing(result, out);
    }

    fn finish_closing(&mut self, result: Result<(), CloseError>, out: &mut Effects) {
        let Some(Closing { token, .. }) = self.closing.take() else { return };
        self.writing = Writing::Closed;
        self.interruption = None;
        self.fail_terminating(&CloseError::Closed, out);
        self.abandon_info_writes(&CursorError::Closed, out);
        for slot in self.cursors.values_mut() {
            let error = crate::effect::CursorError::Closed;
            let tokens = slot.cursor.take_tokens();
            out.extend(tokens.into_iter().map(|token| Effect::AckDone { token, result: Err(error.clone()) }));
        }
        out.push(Effect::Closed { token, result });
    }

    pub(super) fn fail_closing(&mut self, reason: &str, out: &mut Effects) {
        self.fail_terminating(&CloseError::Fenced { reason: reason.to_owned() }, out);
        if let Some(Closing { token, .. }) = self.closing.take() {
            out.push(Effect::Closed { token, result: Err(CloseError::Fenced { reason: reason.to_owned() }) });
        }
    }
}
