//! [`OpenLedger`]: a simple driver for writing one ledger from one task.

use std::sync::Arc;

use bookkeeper_proto::label::Label;
use bookkeeper_proto::{AddDone, AddSink, DigestType, EntryId, LedgerId};
use bytes::Bytes;
use tokio::sync::mpsc;

use crate::{
    AddError, EnsembleSlots, FailedSlots, LacBroadcast, LedgerError, LedgerWriter, Ledgers, NewAdd, NewLedger, NotOpen,
    Quorums, WriterEffect, WriterEvent,
};

/// A new ledger that one task writes. This is the driver of a [`LedgerWriter`] for callers that write a ledger only
/// occasionally.
///
/// Dropping it before [`close`](Self::close) has returned leaves an open ledger behind, which any client may recover.
pub struct OpenLedger<'a> {
    ledgers: &'a Ledgers,
    writer: LedgerWriter,
    slots: EnsembleSlots,
    sink: Arc<dyn AddSink>,
    /// Results of adds: at most one per bookie and pending entry, so the caller bounds this queue by limiting its adds.
    completions: mpsc::UnboundedReceiver<AddDone>,
    effects: Vec<WriterEffect>,
    /// The failed positions that need replacement bookies.
    failed_slots: Option<FailedSlots>,
    /// An explicit LAC that has not been sent to the bookies yet.
    lac_broadcast: Option<LacBroadcast>,
    /// The error of the first add that failed.
    failed: Option<AddError>,
    /// The last entry and the length in bytes with which to close the ledger, once the writer has decided them.
    end: Option<(EntryId, u64)>,
}

/// Why a ledger does not contain all entries that were added.
#[derive(Clone, Debug, thiserror::Error)]
pub enum WriteError {
    /// An add failed. The ledger is closed after the last confirmed entry, unless another client is recovering it.
    #[error(transparent)]
    Add(#[from] AddError),
    #[error(transparent)]
    Ledger(#[from] LedgerError),
}

impl Ledgers {
    /// Creates a ledger to be written by the caller's task.
    pub async fn write(&self, custom: Vec<(String, Bytes)>) -> Result<OpenLedger<'_>, LedgerError> {
        Ok(OpenLedger::new(self, self.create(custom).await?))
    }

    /// Like [`write`](Self::write), with an id that the caller chooses as in [`create_as`](Self::create_as).
    pub async fn write_as(
        &self,
        ledger: LedgerId,
        custom: Vec<(String, Bytes)>,
    ) -> Result<OpenLedger<'_>, LedgerError> {
        Ok(OpenLedger::new(self, self.create_as(ledger, custom).await?))
    }

    /// Like [`write_as`](Self::write_as), with `digest` instead of the configured digest type, for readers that expect
    /// it. Without `quorums`, the configured ones apply.
    pub async fn write_with(
        &self,
        ledger: LedgerId,
        quorums: Option<Quorums>,
        digest: DigestType,
        custom: Vec<(String, Bytes)>,
    ) -> Result<OpenLedger<'_>, LedgerError> {
        Ok(OpenLedger::new(self, self.create_with(ledger, quorums, digest, custom).await?))
    }
}

impl<'a> OpenLedger<'a> {
    fn new(ledgers: &'a Ledgers, NewLedger { writer, slots }: NewLedger) -> OpenLedger<'a> {
        let (sender, completions) = mpsc::unbounded_channel();
        OpenLedger {
            ledgers,
            writer,
            slots,
            sink: Arc::new(CompletionSink(sender)),
            completions,
            effects: Vec::new(),
            failed_slots: None,
            lac_broadcast: None,
            failed: None,
            end: None,
        }
    }

    pub fn ledger(&self) -> LedgerId {
        self.writer.ledger()
    }

    /// See [`EnsembleSlots::label`].
    pub fn label(&self, label: Label) -> Vec<u8> {
        self.slots.label(label)
    }

    /// Makes the following entries ordinary ones, if the ledger was created for the [reserve](crate::reserve).
    pub fn leave_reserve(&mut self) {
        self.writer.uses_reserve = false;
    }

    /// Number of adds that are neither confirmed nor failed.
    pub fn pending(&self) -> usize {
        self.writer.pending()
    }

    /// The LAC: every entry up to this one is durably written.
    pub fn last_confirmed(&self) -> EntryId {
        self.writer.last_confirmed()
    }

    /// Sends an entry to the bookies and returns its id without waiting for confirmation.
    ///
    /// # Errors
    /// [`NotOpen`]: an earlier add failed; [`close`](Self::close) returns the cause.
    pub fn add(&mut self, payload: Bytes) -> Result<EntryId, NotOpen> {
        let payload_crc = crc32c::crc32c(&payload);
        let entry = self.writer.add(NewAdd { prefix: b"", payload, payload_crc, owner: 0 }, &mut self.effects)?;
        self.perform();
        Ok(entry)
    }

    /// Waits until a bookie has answered or an ensemble change has finished. Cancel-safe. Call this only while adds are
    /// pending.
    pub async fn progress(&mut self) {
        let event = match &self.failed_slots {
            Some(failed_slots) => {
                let outcome = self.ledgers.replace_bookies(failed_slots).await;
                self.failed_slots = None;
                self.slots.apply_change(outcome)
            }
            None => self.completions.recv().await.expect("we hold a sender, too").into(),
        };
        self.handle_event(event);
    }

    /// Sends an explicit LAC, so that readers in other processes see all confirmed entries. Otherwise they learn of an
    /// entry only when the next one is written.
    pub async fn send_explicit_lac(&mut self) {
        self.handle_event(WriterEvent::SendLac);
        if let Some(broadcast) = self.lac_broadcast.take() {
            broadcast.send().await;
        }
    }

    /// Waits for the pending adds and closes the ledger after them. Returns the last entry, or [`EntryId::NONE`] if the
    /// ledger is empty.
    pub async fn close(mut self) -> Result<EntryId, WriteError> {
        self.handle_event(WriterEvent::Close);
        while self.end.is_none() && !self.writer.is_fenced() {
            self.progress().await;
        }
        if let Some((last_entry, length)) = self.end {
            self.ledgers.close(self.ledger(), last_entry, length).await?;
            return self.failed.map_or(Ok(last_entry), |error| Err(error.into()));
        }
        let fenced = AddError::Fenced { ledger: self.ledger(), entry: self.last_confirmed().next() };
        Err(self.failed.unwrap_or(fenced).into())
    }

    fn handle_event(&mut self, event: WriterEvent) {
        self.writer.on_event(event, &mut self.effects);
        self.perform();
    }

    /// Performs the effects that the writer has queued.
    fn perform(&mut self) {
        for effect in self.effects.drain(..) {
            match effect {
                WriterEffect::Send(op) => self.slots.at(op.slot).add(op, &self.sink),
                WriterEffect::Confirmed { .. } => {}
                WriterEffect::Failed { error, .. } => drop(self.failed.get_or_insert(error)),
                WriterEffect::ChangeEnsemble(change) => self.failed_slots = Some(self.slots.failed_slots(&change)),
                WriterEffect::SendLac(lac) => self.lac_broadcast = Some(self.slots.lac_broadcast(lac)),
                WriterEffect::Seal { last_entry, length } => self.end = Some((last_entry, length)),
            }
        }
    }
}

/// Forwards the results of adds to the writing task.
pub(crate) struct CompletionSink(pub(crate) mpsc::UnboundedSender<AddDone>);

impl AddSink for CompletionSink {
    fn added(&self, done: Vec<AddDone>) {
        for one in done {
            // The send fails only if the writing task no longer waits for results.
            let _ = self.0.send(one);
        }
    }
}
