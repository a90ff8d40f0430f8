//! Writing a compacted ledger: all passes over the last one and the topic's entries behind it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bookkeeper_proto::{DigestType, EntryId, LedgerId};
use bytes::Bytes;
use compaction::{CompactionError, FirstPass, Next, Rules, SecondPass, Summary};
use ledger::{LedgerError, Ledgers, NotOpen, OpenLedger, WriteError};
use managed_ledger::{Entry, Position, ReadError};
use pulsar_proto::transaction::{Role, role_of};
use pulsar_proto::{MessageId, TopicName};
use transactions::Buffer;

use super::compacted::{self, Compacted, CompactedError};
use crate::topic::{place, position_of};

/// What a portion brings into memory, and what is written without an answer, at most: one entry always fits.
const PORTION_BYTES: usize = 1 << 20;

/// What to make a ledger of.
#[derive(Debug)]
pub(crate) struct CompactionJob {
    pub topic: TopicName,
    pub partition: i32,
    /// To be written; its id has been drawn.
    pub ledger: LedgerId,
    pub previous: Option<Arc<Compacted>>,
    /// The topic's entries behind the previous compaction, by ledger.
    pub stretches: Vec<Stretch>,
    /// The last of them.
    pub end: Position,
    pub rules: Rules,
    /// Entries that are lost are passed over.
    pub skips_lost_entries: bool,
    pub wanted: Wanted,
    /// What became of the transactions in `stretches`; `None`: none has been met.
    pub transactions: Option<Buffer>,
}

/// Neighbours in one ledger.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Stretch {
    pub ledger: LedgerId,
    pub first: EntryId,
    pub last: EntryId,
}

/// Whether anybody still waits for a compaction: not when the other half is dropped.
#[derive(Clone, Debug)]
pub(crate) struct Wanted(Arc<AtomicBool>);

#[derive(Debug)]
pub(crate) struct Waiter(Wanted);

impl Waiter {
    pub(crate) fn new() -> Self {
        Self(Wanted(Arc::new(AtomicBool::new(true))))
    }

    pub(crate) fn wanted(&self) -> Wanted {
        self.0.clone()
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        self.0.0.store(false, Ordering::Relaxed);
    }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum CompactingError {
    #[error("cannot read the topic")]
    Read(#[source] ReadError),
    #[error("cannot read what was compacted before")]
    Previous(#[source] CompactedError),
    #[error(transparent)]
    Rules(#[from] CompactionError),
    #[error("cannot create a ledger for the compacted topic")]
    Create(#[source] LedgerError),
    #[error("cannot write the compacted topic")]
    Write(#[source] WriteError),
    /// [`WriteError`] tells why.
    #[error("an entry before it was not written")]
    NotOpen(#[from] NotOpen),
    /// A mistake of ours.
    #[error("compaction broke off: {0}")]
    Broken(String),
    #[error("the topic was closed")]
    NotWanted,
}

impl CompactionJob {
    /// The new ledger, closed, and how many messages are not in it. After an error there is no such ledger.
    pub(super) async fn run(mut self, ledgers: &Ledgers) -> Result<(Compacted, u64), CompactingError> {
        let mut first = FirstPass::new(self.rules);
        let second = 'passes: loop {
            let mut source = Source::new(&self, ledgers);
            while let Some(entries) = source.next().await? {
                if self.transactions.is_none() && entries.iter().any(|entry| entry.facts.is_transactional) {
                    self.read_transactions(ledgers).await?;
                    first = FirstPass::new(self.rules);
                    continue 'passes;
                }
                for entry in &entries {
                    first.see(self.id_of(entry.position), &entry.payload())?;
                }
            }
            match first.finish()? {
                Next::Again(next) => first = next,
                Next::Second(second) => break second,
            }
        };
        let created = ledgers.write_with(self.ledger, DigestType::Crc32, self.custom_metadata()).await;
        let mut written = created.map_err(CompactingError::Create)?;
        let copied = self.copy(second, &mut written, ledgers).await;
        let closed = written.close().await.map_err(CompactingError::Write);
        let result = match (copied, closed) {
            // It says why entries were not taken.
            (Err(CompactingError::NotOpen(_)), Err(error)) => Err(error),
            (Err(error), _) | (_, Err(error)) => Err(error),
            (Ok(summary), Ok(_)) => {
                let opened = compacted::open(ledgers, self.ledger, self.end).await;
                opened.map(|compacted| (compacted, summary.removed_messages)).map_err(CompactingError::Previous)
            }
        };
        if result.is_err()
            && let Err(error) = ledgers.delete(self.ledger).await
        {
            // The topic remembers its id.
            tracing::debug!(topic = %self.topic, ledger = %self.ledger, %error, "cannot delete what was compacted in vain");
        }
        result
    }

    /// Finds out which are aborted, and lets the job end before the first one that is open.
    async fn read_transactions(&mut self, ledgers: &Ledgers) -> Result<(), CompactingError> {
        let mut buffer = Buffer::default();
        // What was compacted before is committed, and has no markers.
        let mut source = Source { compacted: EntryId(i64::MAX), ..Source::new(self, ledgers) };
        while let Some(entries) = source.next().await? {
            for entry in entries.iter().filter(|entry| entry.facts.is_transactional) {
                if let Some(role) = role_of(&entry.data) {
                    buffer.stored(role, place(entry.position));
                }
            }
        }
        if let Some(open) = buffer.first_open().map(position_of) {
            self.end = Position { entry: open.entry.previous(), ..open };
            self.stretches.retain(|stretch| Position { ledger: stretch.ledger, entry: stretch.first } < open);
            if let Some(stretch) = self.stretches.last_mut().filter(|stretch| stretch.ledger == open.ledger) {
                stretch.last = self.end.entry;
            }
        }
        self.transactions = Some(buffer);
        Ok(())
    }

    async fn copy(
        &self,
        mut second: SecondPass,
        written: &mut OpenLedger<'_>,
        ledgers: &Ledgers,
    ) -> Result<Summary, CompactingError> {
        let mut source = Source::new(self, ledgers);
        let mut unanswered = 0;
        while let Some(entries) = source.next().await? {
            for entry in &entries {
                let Some(left) = second.see(self.id_of(entry.position), &entry.payload())? else { continue };
                unanswered += left.len();
                written.add(left)?;
                while unanswered > PORTION_BYTES && written.pending() > 0 {
                    written.progress().await;
                }
                if written.pending() == 0 {
                    unanswered = 0;
                }
            }
        }
        Ok(second.finish()?)
    }

    fn id_of(&self, position: Position) -> MessageId {
        MessageId::new(position.ledger.0, position.entry.0, self.partition)
    }

    fn custom_metadata(&self) -> Vec<(String, Bytes)> {
        let fields = [
            ("application", Bytes::from_static(b"pulsar")),
            ("component", Bytes::from_static(b"compacted-ledger")),
            ("pulsar/compactedTopic", Bytes::copy_from_slice(self.topic.as_str().as_bytes())),
            ("pulsar/compactedTo", self.id_of(self.end).to_bytes(0).into()),
        ];
        fields.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
    }
}

/// The entries of a job in their order, as often as they are wanted.
struct Source<'a> {
    job: &'a CompactionJob,
    ledgers: &'a Ledgers,
    /// Of the previous compaction.
    compacted: EntryId,
    /// The place in `job.stretches`, and the next entry there.
    stretch: usize,
    next: Option<EntryId>,
}

impl<'a> Source<'a> {
    fn new(job: &'a CompactionJob, ledgers: &'a Ledgers) -> Self {
        Self { job, ledgers, compacted: EntryId(0), stretch: 0, next: None }
    }

    /// The next portion; it may be empty where entries are lost or aborted.
    async fn next(&mut self) -> Result<Option<Vec<Entry>>, CompactingError> {
        if !self.job.wanted.0.load(Ordering::Relaxed) {
            return Err(CompactingError::NotWanted);
        }
        if let Some(previous) = self.job.previous.as_ref().filter(|previous| self.compacted <= previous.last) {
            let read = compacted::read(self.ledgers, previous.ledger, self.compacted, previous.last, PORTION_BYTES);
            let entries = read.await.map_err(CompactingError::Previous)?;
            self.compacted.0 += entries.len() as i64;
            return Ok(Some(entries));
        }
        let Some(&Stretch { ledger, first, last }) = self.job.stretches.get(self.stretch) else { return Ok(None) };
        let at = self.next.unwrap_or(first);
        let mut entries = match self.ledgers.read(ledger, at, last, PORTION_BYTES).await {
            Ok(views) => views
                .into_iter()
                .map(|view| Entry::new(Position { ledger, entry: view.header.entry }, view.payload()))
                .collect(),
            Err(source) => {
                let error = ReadError::Ledger { ledger, source };
                match error.lost().filter(|_| self.job.skips_lost_entries) {
                    None => return Err(CompactingError::Read(error)),
                    Some(managed_ledger::Lost::Entry) => Vec::new(),
                    Some(managed_ledger::Lost::Ledger) => {
                        (self.stretch, self.next) = (self.stretch + 1, None);
                        return Ok(Some(Vec::new()));
                    }
                }
            }
        };
        let next = EntryId(at.0 + entries.len().max(1) as i64);
        (self.stretch, self.next) = if next > last { (self.stretch + 1, None) } else { (self.stretch, Some(next)) };
        if let Some(buffer) = &self.job.transactions {
            entries.retain(|entry| !matches!(role_of(&entry.data), Some(Role::Message(id)) if buffer.is_aborted(id)));
        }
        Ok(Some(entries))
    }
}
