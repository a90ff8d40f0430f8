//! Closing and terminating a managed ledger. A close waits for all sent adds to be confirmed, then stores the cursors,
//! and then seals the open ledger and records its end in the node. It ends when the cursor ledgers that are no longer
//! needed are deleted too.

use super::*;
use crate::effect::{AddError, CloseError};
use crate::task::PutError;

/// Whether a managed ledger still serves, and the requests that are to end that.
///
/// Invariant: no request to terminate is pending once it has ended.
#[derive(Default)]
pub(super) struct Lifecycle {
    state: State,
    /// Tokens of the pending termination requests. While there are any, adds are rejected.
    terminating: OnDemand<Vec<u64>>,
}

/// `token` is the caller's identifier of the request to close.
#[derive(Default)]
enum State {
    #[default]
    Serving,
    /// Pending adds, node writes and cursor writes are being completed.
    Draining {
        token: u64,
    },
    /// The last step of a close: the open ledger is being sealed, if there is one, and cursor ledgers are being deleted.
    Sealing {
        token: u64,
    },
    Closed,
    Fenced {
        reason: Box<str>,
    },
}

impl ManagedLedger {
    /// Closes the managed ledger. New adds and acknowledgements are rejected, accepted ones are completed, cursors are
    /// stored and the open ledger is sealed. Drop the value after [`Effect::Closed`]. A failed close loses nothing,
    /// because the next owner recovers.
    pub fn close(&mut self, now: Now, token: u64, out: &mut Effects) {
        let result = match &self.life.state {
            State::Fenced { reason } => Err(CloseError::Fenced { reason: reason.to_string() }),
            State::Closed => Ok(()),
            State::Draining { .. } | State::Sealing { .. } => {
                Err(CloseError::Unclean { reason: "already closing".to_owned() })
            }
            State::Serving => {
                // A termination that is already being written is allowed to finish.
                if !matches!(self.node.pending(), Some(InfoChange::Terminated { .. })) {
                    self.life.answer_terminating(&Err(CloseError::Closed), out);
                }
                self.life.state = State::Draining { token };
                return self.drive(now, out);
            }
        };
        out.push(Effect::Closed { token, result });
    }

    /// Terminates the topic permanently, for all future owners too. Only adds that were already accepted are completed.
    /// [`Effect::Terminated`] follows when the termination is durable; cursors and readers keep working. Idempotent.
    pub fn terminate(&mut self, now: Now, token: u64, out: &mut Effects) {
        let result = match (&self.life.state, self.log.terminated) {
            (_, Some(at)) => Ok(at),
            (State::Fenced { reason }, None) => Err(CloseError::Fenced { reason: reason.to_string() }),
            (State::Serving, None) if !self.log.is_shadow() => {
                self.life.terminating.push(token);
                return self.drive(now, out);
            }
            (State::Serving | State::Draining { .. } | State::Sealing { .. } | State::Closed, None) => {
                Err(CloseError::Closed)
            }
        };
        out.push(Effect::Terminated { token, result });
    }

    /// Takes the next step of a termination or a close.
    pub(super) fn drive_ending(&mut self, now: Now, out: &mut Effects) {
        if self.life.is_terminating() {
            let (writer, mut cx) = self.writer_mut();
            writer.terminate_when_idle(now, &mut cx, out);
        }
        if let State::Draining { token } = self.life.state {
            self.drain(now, token, out);
        }
        if self.life.is_sealing() && !self.node.is_busy() && !self.cursors.is_deleting_ledgers() {
            self.finish_closing(Ok(()), out);
        }
    }

    fn drain(&mut self, now: Now, token: u64, out: &mut Effects) {
        // No node write may be in flight when the close completes, because the next opening or the deletion would
        // conflict with it.
        if self.node.is_running() || self.cursors.is_changing_nodes() {
            return;
        }
        if self.writer.is_recovering() {
            // Acknowledgements that cannot be stored now cause redeliveries, and the next owner recovers the ledger.
            return self.finish_closing(Err(CloseError::Unclean { reason: "a write failed".to_owned() }), out);
        }
        if !self.writer.is_at_rest() || self.node.is_busy() {
            return;
        }
        let (cursors, mut cx) = self.cursors_mut();
        if !cursors.close(now, &mut cx, out) {
            return;
        }
        let (writer, mut cx) = self.writer_mut();
        writer.seal(now, &mut cx, out);
        self.life.state = State::Sealing { token };
    }

    /// Ends a close whose last step has failed. If only the node was not written, the next owner takes the end of the
    /// ledger from its metadata.
    pub(super) fn sealing_failed(&mut self, error: &PutError, out: &mut Effects) {
        let result = match error {
            PutError::Close(error) => Err(CloseError::Unclean { reason: error.to_string() }),
            PutError::Put(error) if error.is_outcome_unknown() => {
                Err(CloseError::Unclean { reason: error.to_string() })
            }
            PutError::Put(_) => Ok(()),
        };
        self.finish_closing(result, out);
    }

    fn finish_closing(&mut self, result: Result<(), CloseError>, out: &mut Effects) {
        let (State::Draining { token } | State::Sealing { token }) = self.life.state else {
            unreachable!("the caller checked that a close is in progress");
        };
        self.life.state = State::Closed;
        self.writer.end();
        self.life.answer_terminating(&Err(CloseError::Closed), out);
        self.trimmer.fail_requests(&CursorError::Closed, out);
        self.node.abandon(&CursorError::Closed, out);
        self.cursors.fail_receipts(&CursorError::Closed, out);
        out.push(Effect::Closed { token, result });
    }
}

impl Lifecycle {
    #[inline]
    pub(super) fn is_serving(&self) -> bool {
        matches!(self.state, State::Serving)
    }

    #[inline]
    pub(super) fn is_closing(&self) -> bool {
        matches!(self.state, State::Draining { .. } | State::Sealing { .. })
    }

    /// Whether a close has reached its last step.
    pub(super) fn is_sealing(&self) -> bool {
        matches!(self.state, State::Sealing { .. })
    }

    /// Whether the managed ledger is fenced or closed, so that nothing may be confirmed or stored any more.
    pub(super) fn has_ended(&self) -> bool {
        matches!(self.state, State::Closed | State::Fenced { .. })
    }

    pub(super) fn is_fenced(&self) -> bool {
        matches!(self.state, State::Fenced { .. })
    }

    #[inline]
    pub(super) fn is_terminating(&self) -> bool {
        !self.terminating.is_empty()
    }

    #[inline]
    pub(super) fn takes_adds(&self) -> bool {
        self.is_serving() && !self.is_terminating()
    }

    /// Returns the error for an add, unless the managed ledger [takes adds](Self::takes_adds).
    pub(super) fn add_error(&self) -> AddError {
        match &self.state {
            _ if self.is_terminating() => AddError::Terminated,
            State::Fenced { reason } => AddError::Fenced { reason: reason.to_string() },
            State::Serving | State::Draining { .. } | State::Sealing { .. } | State::Closed => AddError::Closed,
        }
    }

    /// Fails unless cursors may be changed and ledgers trimmed.
    #[inline]
    pub(super) fn check(&self) -> Result<(), CursorError> {
        match &self.state {
            State::Serving => Ok(()),
            State::Fenced { reason } => Err(CursorError::Fenced { reason: reason.to_string() }),
            State::Draining { .. } | State::Sealing { .. } | State::Closed => Err(CursorError::Closed),
        }
    }

    pub(super) fn answer_terminating(&mut self, result: &Result<Position, CloseError>, out: &mut Effects) {
        let tokens = self.terminating.take_all().into_iter();
        out.extend(tokens.map(|token| Effect::Terminated { token, result: result.clone() }));
    }

    /// Fails the requests to terminate and to close.
    pub(super) fn fence(&mut self, reason: &str, out: &mut Effects) {
        let error = CloseError::Fenced { reason: reason.to_owned() };
        self.answer_terminating(&Err(error.clone()), out);
        let before = std::mem::replace(&mut self.state, State::Fenced { reason: reason.into() });
        if let State::Draining { token } | State::Sealing { token } = before {
            out.push(Effect::Closed { token, result: Err(error) });
        }
    }
}
