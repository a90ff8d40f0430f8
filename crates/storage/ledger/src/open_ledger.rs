use std::sync::Arc;

use bookkeeper_proto::{AddDone, AddSink, DigestType, EntryId, LedgerId};
use bytes::Bytes;
use tokio::sync::mpsc;

use crate::{
    AddError, LacNews, LedgerError, LedgerWriter, Ledgers, NewAdd, NewLedger, NotOpen, Seats, Vacancies, WriterEffect,
    WriterEvent,
};

/// A new ledger that one task writes: the shell around a [`LedgerWriter`] for those who write a ledger now and then.
///
/// Dropped before [`close`](Self::close) has returned, it leaves an open ledger behind, which anybody may recover.
pub struct OpenLedger<'a> {
    ledgers: &'a Ledgers,
    writer: LedgerWriter,
    seats: Seats,
    sink: Arc<dyn AddSink>,
    /// At most one for each bookie and entry under way: whoever adds bounds them.
    ends: mpsc::UnboundedReceiver<AddDone>,
    effects: Vec<WriterEffect>,
    /// For which successors are to be found.
    vacancies: Option<Vacancies>,
    /// To be told to the bookies.
    lac_news: Option<LacNews>,
    failed: Option<AddError>,
    end: Option<(EntryId, u64)>,
}

/// Why a ledger does not hold all that was added.
#[derive(Clone, Debug, thiserror::Error)]
pub enum WriteError {
    /// The ledger is closed behind what was confirmed, unless somebody else recovers it.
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

    /// The same with an id of the caller's choice, as in [`create_as`](Self::create_as).
    pub async fn write_as(
        &self,
        ledger: LedgerId,
        custom: Vec<(String, Bytes)>,
    ) -> Result<OpenLedger<'_>, LedgerError> {
        Ok(OpenLedger::new(self, self.create_as(ledger, custom).await?))
    }

    /// The same for readers who expect this digest, whatever is configured.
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

    /// Adds that are neither confirmed nor failed.
    pub fn pending(&self) -> usize {
        self.writer.pending()
    }

    /// Up to here every entry is written for ever.
    pub fn last_confirmed(&self) -> EntryId {
        self.writer.last_confirmed()
    }

    /// Sends an entry on its way.
    ///
    /// # Errors
    /// [`NotOpen`]: an add before it failed; [`close`](Self::close) tells why.
    pub fn add(&mut self, payload: Bytes) -> Result<EntryId, NotOpen> {
        let payload_crc = crc32c::crc32c(&payload);
        let entry = self.writer.add(NewAdd { prefix: b"", payload, payload_crc, owner: 0 }, &mut self.effects)?;
        self.perform();
        Ok(entry)
    }

    /// Waits until a bookie has answered, or was replaced. Nothing is lost when it is dropped half-way. To be called only while
    /// adds are pending.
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

    /// Lets readers elsewhere know of all that is confirmed. Else they hear of an entry with the next one.
    pub async fn tell_lac(&mut self) {
        self.tell(WriterEvent::TellLac);
        if let Some(news) = self.lac_news.take() {
            news.tell().await;
        }
    }

    /// Waits for what is pending, and closes the ledger behind it. The last entry; [`EntryId::NONE`]: there is none.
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

/// Brings the ends of adds to the task that writes.
struct Ends(mpsc::UnboundedSender<AddDone>);

impl AddSink for Ends {
    fn added(&self, done: Vec<AddDone>) {
        for one in done {
            // Who does not wait any more needs no answer.
            let _ = self.0.send(one);
        }
    }
}
