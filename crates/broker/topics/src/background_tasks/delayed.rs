//! I/O for delayed delivery: maintains the ledgers of a delayed-delivery index and reads the entries that are due.
//!
//! The index stores its entries in *buckets*, one ledger each. A bucket's ledger holds its *segments* (groups of
//! delayed entries in time order) and ends with a summary.

use std::sync::Arc;

use bookkeeper_proto::{EntryId, LedgerId, LedgerState};
use bytes::Bytes;
use delayed_delivery::format::{FormatError, Summary, read_segment};
use delayed_delivery::{Failure, Job, JobResult};
use futures_util::{StreamExt, stream};
use ledger::{ErrorChain, LedgerError, Ledgers, WriteError};
use managed_ledger::{Context, Entry, LedgerLocations, Position};
use pulsar_proto::TopicName;

/// Number of concurrent reads of one `Gather` task. Each read returns at least one entry, however large.
const CONCURRENT_READS: usize = 8;

/// Entries whose ids differ by at most this much are fetched in one read.
const MAX_READ_GAP: i64 = 4;

/// A background task for delayed delivery.
pub(crate) enum DelayTask {
    /// Runs one I/O job of a subscription's index.
    Index { owner: IndexOwner, job: Job },
    /// Reads scattered entries. `positions` must be non-empty, sorted, and refer to confirmed entries.
    Gather { reader: u64, locations: LedgerLocations, positions: Vec<Position>, max_bytes: usize },
}

/// The result of a [`DelayTask`].
pub(crate) enum DelayTaskResult {
    Index {
        owner: IndexOwner,
        done: JobResult,
    },
    /// The requested entries starting at `from`, as far as they could be read, plus some entries between them.
    Gathered {
        reader: u64,
        from: Position,
        entries: Vec<Entry>,
    },
}

/// The subscription that a delayed-delivery index belongs to.
pub(crate) struct IndexOwner {
    pub topic: TopicName,
    pub subscription: Arc<str>,
    /// The subscription's reader id, which distinguishes it from a later subscription of the same name.
    pub reader: u64,
}

/// Why an operation on a bucket's ledger failed.
#[derive(Debug, thiserror::Error)]
enum BucketError {
    #[error(transparent)]
    Ledger(#[from] LedgerError),
    #[error(transparent)]
    Write(#[from] WriteError),
    #[error(transparent)]
    Format(#[from] FormatError),
    /// The ledger is missing or incomplete, for example after a crash.
    #[error("the index ledger is missing or incomplete")]
    Unfinished,
}

impl DelayTask {
    pub(super) async fn run(self, context: &Context) -> DelayTaskResult {
        match self {
            DelayTask::Index { owner, job } => {
                DelayTaskResult::Index { done: owner.run(job, &context.ledgers).await, owner }
            }
            DelayTask::Gather { reader, locations, positions, max_bytes } => DelayTaskResult::Gathered {
                reader,
                from: positions[0],
                entries: gather(context, &locations, &positions, max_bytes).await,
            },
        }
    }
}

impl IndexOwner {
    async fn run(&self, job: Job, ledgers: &Ledgers) -> JobResult {
        match job {
            Job::RegisterLedger | Job::UnregisterLedgers => unreachable!("the topic handles these jobs itself"),
            Job::AllocateLedgerId => JobResult::LedgerIdAllocated(
                self.classify_error("create", ledgers.allocate_id().await.map_err(Into::into)),
            ),
            Job::Write { ledger, entries } => {
                JobResult::Written(self.classify_error("write", self.write(ledger, entries, ledgers).await))
            }
            Job::Open(ledger) => {
                JobResult::Opened { ledger, result: self.classify_error("open", self.open(ledger, ledgers).await) }
            }
            Job::Load { ledger, segment } => {
                let result = read(ledgers, ledger, EntryId(segment as i64), read_segment).await;
                JobResult::Loaded { ledger, segment, result: self.classify_error("read", result) }
            }
            Job::Delete(ledger) => {
                JobResult::Deleted { ledger, result: self.classify_error("delete", self.delete(ledger, ledgers).await) }
            }
        }
    }

    /// Classifies an error as permanent or transient, and logs it unless it only means that the ledger is missing.
    fn classify_error<T>(&self, doing: &str, result: Result<T, BucketError>) -> Result<T, Failure> {
        result.map_err(|error| {
            let failure = match &error {
                BucketError::Unfinished => return Failure::Permanent,
                BucketError::Format(_) => Failure::Permanent,
                // The ledger may have been deleted during the read. If it is still needed, the topic logs a warning.
                BucketError::Ledger(LedgerError::NotFound { .. }) => return Failure::Permanent,
                BucketError::Ledger(error) if error.proves_absence() => return Failure::Permanent,
                BucketError::Ledger(error) if error.is_loss() => Failure::Permanent,
                BucketError::Ledger(_) | BucketError::Write(_) => Failure::Transient,
            };
            tracing::warn!(topic = %self.topic, subscription = %self.subscription, error = %ErrorChain(&error),
                "cannot {doing} a ledger of the delayed-delivery index; no message is lost");
            failure
        })
    }

    fn custom_metadata(&self) -> Vec<(String, Bytes)> {
        let fields = [
            ("application", "pulsar"),
            ("component", "hulse-delays"),
            ("pulsar/delayedIndexTopic", self.topic.as_str()),
            ("pulsar/delayedIndexCursor", &self.subscription),
        ];
        fields.map(|(name, value)| (name.to_owned(), Bytes::copy_from_slice(value.as_bytes()))).into()
    }

    /// Returns the ledger's state, or `None` if it is missing or does not belong to this subscription. Through other
    /// brokers, a client may have put any ledger id into the cursor property.
    async fn state(&self, ledger: LedgerId, ledgers: &Ledgers) -> Result<Option<LedgerState>, LedgerError> {
        let (metadata, own) = (ledgers.metadata(ledger).await?, self.custom_metadata());
        Ok(metadata.filter(|found| own.iter().all(|field| found.custom.contains(field))).map(|found| found.state))
    }

    async fn write(&self, ledger: LedgerId, entries: Vec<Bytes>, ledgers: &Ledgers) -> Result<(), BucketError> {
        let mut open = ledgers.write_as(ledger, self.custom_metadata()).await?;
        let is_all_taken = entries.into_iter().all(|entry| open.add(entry).is_ok());
        open.close().await?;
        if is_all_taken { Ok(()) } else { Err(BucketError::Unfinished) }
    }

    async fn open(&self, ledger: LedgerId, ledgers: &Ledgers) -> Result<Summary, BucketError> {
        match self.state(ledger, ledgers).await? {
            Some(LedgerState::Closed { last_entry, .. }) if last_entry.0 > 0 => {
                read(ledgers, ledger, last_entry, Summary::read).await
            }
            Some(_) | None => Err(BucketError::Unfinished),
        }
    }

    #[expect(clippy::disallowed_methods, reason = "a bucket records only what the log also says")]
    async fn delete(&self, ledger: LedgerId, ledgers: &Ledgers) -> Result<(), BucketError> {
        if self.state(ledger, ledgers).await?.is_some() {
            ledgers.delete(ledger).await?;
        }
        Ok(())
    }
}

async fn read<T>(
    ledgers: &Ledgers,
    ledger: LedgerId,
    entry: EntryId,
    parse: fn(&[u8]) -> Result<T, FormatError>,
) -> Result<T, BucketError> {
    let view = ledgers.read(ledger, entry, entry, 0).await?.pop().ok_or(BucketError::Unfinished)?;
    Ok(parse(&view.payload())?)
}

async fn gather(
    context: &Context,
    locations: &LedgerLocations,
    positions: &[Position],
    max_bytes: usize,
) -> Vec<Entry> {
    let runs = positions.chunk_by(|a, b| a.ledger == b.ledger && b.entry.0 - a.entry.0 <= MAX_READ_GAP);
    let runs: Vec<(Position, Position)> = runs.map(|run| (run[0], run[run.len() - 1])).collect();
    let each_bytes = max_bytes / runs.len().min(CONCURRENT_READS);
    let read = |(first, last): (Position, Position)| async move {
        (last, locations.read(context, first.ledger, first.entry, last.entry, each_bytes).await)
    };
    let mut reads = stream::iter(runs).map(read).buffered(CONCURRENT_READS);
    let (mut entries, mut bytes) = (Vec::<Entry>::new(), 0);
    // Stop at the first gap, so that entries are dispatched in order.
    while let Some((last, Ok(read))) = reads.next().await {
        for entry in read {
            bytes += entry.data.len();
            entries.push(entry);
        }
        if bytes >= max_bytes || entries.last().is_none_or(|entry| entry.position != last) {
            break;
        }
    }
    entries
}
