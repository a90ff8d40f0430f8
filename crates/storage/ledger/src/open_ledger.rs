//! [`OpenLedger`]: a simple driver for writing one ledger from one task.

use std::sync::Arc;

use bookkeeper_proto::{AddDone, AddSink, DigestType, EntryId, LedgerId};
use bytes::Bytes;
use tokio::sync::mpsc;

use crate::{
    AddError, LacNews, LedgerError, LedgerWriter, Ledgers, NewAdd, NewLedger, NotOpen, Seats, Vacancies, WriterEffect,
    WriterEvent,
};

/// A new ledger that one task writes. This is the driver of a [`LedgerWriter`] for callers that write a ledger only
/// occasionally.
///
/// Dropping it before [`close`](Self::close) has returned leaves an open ledger behind, which any client may recover.
pub struct OpenLedger<'a> {
    ledgers: &'a Ledgers,
    writer: LedgerWriter,
    seats: Seats,
    sink: Arc<dyn AddSink>,
    /// Results of adds: at most one per bookie and pending entry, so the caller bounds this queue by limiting its adds.
    ends: mpsc::UnboundedReceiver<AddDone>,
    effects: Vec<WriterEffect>,
    /// The failed positions that need replacement bookies.
    vacancies: Option<Vacancies>,
    /// An explicit LAC that has not been sent to the bookies yet.
    lac_news: Option<LacNews>,
    failed: Option<AddError>,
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
    /// it.
    pub async fn write_with(
        &self,
        ledger: LedgerId,
        digest: DigestType,
        custom: Vec<(String, Bytes)>,
    ) -> Result<OpenLedger<'_>, LedgerError> {
        Ok(OpenLedger::new(self, self.create_with(ledger, digest, custom).await?))
    }
}

impl<'a> OpenLedger<'a> {
    fn new(ledgers: &'a Ledgers, NewLedger { writer, seats }: NewLedger) -> OpenLedger<'a> {
        let (sender, ends) = mpsc::unbounded_channel();
        OpenLedger {
            ledgers,
            writer,
            seats,
            sink: Arc::new(Ends(sender)),
            ends,
            effects: Vec::new(),
            vacancies: None,
            lac_news: None,
            failed: None,
            end: None,
        }
    }

    pub fn ledger(&self) -> LedgerId {
        self.writer.ledger()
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
        let event = match &self.vacancies {
            Some(vacancies) => {
                let succession = self.ledgers.replace_bookies(vacancies).await;
                self.vacancies = None;
                self.seats.take(succession)
            }
            None => self.ends.recv().await.expect("we hold a sender, too").into(),
        };
        self.tell(event);
    }

    /// Sends an explicit LAC, so that readers in other processes see all confirmed entries. Otherwise they learn of an
    /// entry only when the next one is written.
    pub async fn tell_lac(&mut self) {
        self.tell(WriterEvent::TellLac);
        if let Some(news) = self.lac_news.take() {
            news.tell().await;
        }
    }

    /// Waits for the pending adds and closes the ledger after them. Returns the last entry, or [`EntryId::NONE`] if the
    /// ledger is empty.
    pub async fn close(mut self) -> Result<EntryId, WriteError> {
        self.tell(WriterEvent::Close);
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

    fn tell(&mut self, event: WriterEvent) {
        self.writer.on_event(event, &mut self.effects);
        self.perform();
    }

    fn perform(&mut self) {
        for effect in self.effects.drain(..) {
            match effect {
                WriterEffect::Send(op) => self.seats.at(op.seat).add(op, &self.sink),
                WriterEffect::Confirmed { .. } => {}
                WriterEffect::Failed { error, .. } => drop(self.failed.get_or_insert(error)),
                WriterEffect::ChangeEnsemble(change) => self.vacancies = Some(self.seats.vacancies(&change)),
                WriterEffect::TellLac(lac) => self.lac_news = Some(self.seats.lac_news(lac)),
                WriterEffect::Seal { last_entry, length } => self.end = Some((last_entry, length)),
            }
        }
    }
}

/// Forwards the results of adds to the writing task.
struct Ends(mpsc::UnboundedSender<AddDone>);

impl AddSink for Ends {
    fn added(&self, done: Vec<AddDone>) {
        for one in done {
            // The send fails only if the writing task no longer waits for results.
            let _ = self.0.send(one);
        }
    }
}
