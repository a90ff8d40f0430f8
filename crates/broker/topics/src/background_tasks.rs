//! Long-running work that a topic hands to its shard. The shard runs it in the background and passes the result back to
//! the topic.
//!
//! [`compacting`] writes a topic's compacted ledger and [`compacted`] reads it. [`delayed`] does the I/O for delayed
//! delivery, and [`expiring`] finds the records that Kafka's retention has passed. [`pool`] has the memory that
//! these jobs share.

pub(crate) mod compacted;
pub(crate) mod compacting;
pub(crate) mod delayed;
pub(crate) mod expiring;
pub(crate) mod pool;

use bookkeeper_proto::LedgerId;
use broker_types::BrokerError;
use ledger::LedgerError;
use managed_ledger::{Context, Position};
use tenant_budget::Pool;

use self::compacted::{
    CompactedEntries, CompactedError, CompactedLedger, CountCompacted, Counted, FindTrimmed, ReadCompacted,
    TimeBoundary,
};
use self::compacting::{CompactingError, CompactionJob, CompactionResult};
use self::delayed::{DelayTask, DelayTaskResult};
use self::expiring::{ExpiryJob, ExpiryResult};
use self::pool::{CompactionPool, Turn};

/// Work that a topic asks its shard to run in the background.
pub(crate) enum BackgroundTask {
    /// I/O for delayed delivery.
    Delays(Box<DelayTask>),
    /// Allocates a ledger id, so that the id can be recorded before the ledger is created.
    AllocateLedgerId,
    /// Compacts the topic. This is slow and runs on a thread of its own.
    Compact(Box<CompactionJob>),
    /// Reads the timestamps of old records, also on a thread of its own.
    Expire(Box<ExpiryJob>),
    /// Opens a compacted ledger.
    Open {
        ledger: LedgerId,
        /// The mark-delete position of the compaction cursor.
        mark_delete: Position,
    },
    /// Reads from a compacted ledger.
    Read(ReadCompacted),
    /// Counts entries of a compacted ledger.
    Count(Box<CountCompacted>),
    /// Searches a compacted ledger by publish time.
    Find(FindTrimmed),
    /// Deletes an obsolete compacted ledger.
    Delete { ledger: LedgerId },
}

/// The result of a [`BackgroundTask`].
pub(crate) enum BackgroundTaskResult {
    Delays(Box<DelayTaskResult>),
    LedgerIdAllocated(Result<LedgerId, LedgerError>),
    Compacted(Result<Box<CompactionResult>, CompactingError>),
    Expired(Result<Box<ExpiryResult>, CompactingError>),
    Opened { ledger: LedgerId, result: Result<CompactedLedger, CompactedError> },
    Read { reader: u64, from: Position, result: Result<CompactedEntries, CompactedError> },
    Counted { task: Box<CountCompacted>, result: Result<Vec<Counted>, CompactedError> },
    Found { token: u64, result: Result<TimeBoundary, BrokerError> },
    Deleted { ledger: LedgerId, result: Result<(), LedgerError> },
}

impl BackgroundTask {
    #[expect(
        clippy::disallowed_methods,
        reason = "the newest state of the compaction cursor calls the ledger obsolete"
    )]
    pub(crate) async fn run(
        self,
        context: Context,
        permits: &Pool,
        pool: &CompactionPool,
        tenant: &str,
    ) -> BackgroundTaskResult {
        let ledgers = &*context.ledgers;
        let turn = || async {
            Turn { permit: permits.acquire(tenant, 1).await, context: context.clone(), memory: pool.shares(tenant) }
        };
        match self {
            BackgroundTask::Delays(task) => BackgroundTaskResult::Delays(Box::new(task.run(&context).await)),
            BackgroundTask::AllocateLedgerId => BackgroundTaskResult::LedgerIdAllocated(ledgers.allocate_id().await),
            BackgroundTask::Compact(job) => {
                let turn = turn().await;
                BackgroundTaskResult::Compacted(
                    on_own_thread("topic compaction", async move { job.run(&turn).await }).await,
                )
            }
            BackgroundTask::Expire(job) => {
                let turn = turn().await;
                BackgroundTaskResult::Expired(
                    on_own_thread("expiry of records", async move { job.run(&turn).await }).await,
                )
            }
            BackgroundTask::Open { ledger, mark_delete } => {
                BackgroundTaskResult::Opened { ledger, result: compacted::open(ledgers, ledger, mark_delete).await }
            }
            BackgroundTask::Read(read) => {
                BackgroundTaskResult::Read { reader: read.reader, from: read.from, result: read.run(ledgers).await }
            }
            BackgroundTask::Count(task) => BackgroundTaskResult::Counted { result: task.run(ledgers).await, task },
            BackgroundTask::Find(find) => {
                BackgroundTaskResult::Found { token: find.token, result: find.run(ledgers).await }
            }
            BackgroundTask::Delete { ledger } => {
                BackgroundTaskResult::Deleted { ledger, result: ledgers.delete(ledger).await }
            }
        }
    }
}

/// Runs a job that is too CPU-heavy for the thread that serves the other topics. That thread keeps driving the sockets and
/// timers for both.
async fn on_own_thread<T: Send + 'static>(
    name: &'static str,
    job: impl Future<Output = Result<T, CompactingError>> + Send + 'static,
) -> Result<Box<T>, CompactingError> {
    ::runtime::blocking_future(name, job)
        .await
        .map_err(|error| CompactingError::Broken(error.to_string()))?
        .map(Box::new)
}
