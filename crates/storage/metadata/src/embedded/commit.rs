//! Group commit of the embedded store: queued writes are applied in one transaction, committed with one fsync, and then
//! acknowledged.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use disk::Disk;
use parking_lot::{Mutex, RwLock};
use redb::{Database, Durability, StorageError};
use runtime::Condvar;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use super::tables::{self, WriteTables};
use super::{StoreStats, Witness, file};
use crate::session::SessionCell;
use crate::tree::{self, ApplyContext, ApplyError, Op, RecentDeletions, Reply};
use crate::watch::Watchers;
use crate::{Clock, Event, MetadataError, Session, SessionState};

/// Maximum bytes of writes queued for the commit thread. Further writers wait for capacity.
pub(super) const QUEUE_BYTES: usize = 4 << 20;
/// Writes that add data are rejected when less disk space is free than this plus what the batch may need.
const FULL_BELOW_BYTES: u64 = 8 << 20;
/// Deletions free space, so they are accepted until only this much disk space is free.
const DELETIONS_BELOW_BYTES: u64 = 1 << 20;
/// Disk space budgeted per write, because a transaction rewrites the B-tree pages on the path to each changed key.
const PAGES_PER_WRITE_BYTES: u64 = 64 << 10;

/// The result of one write operation.
type OpResult = Result<Reply, MetadataError>;

/// The database and commit state shared by writers, readers and the commit thread.
pub(super) struct Committer {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) clock: Clock,
    /// `None` once the store is closed.
    pub(super) database: RwLock<Option<Database>>,
    pub(super) session: SessionCell,
    pub(super) watchers: Watchers,
    /// Records the commit count outside the store, to detect a rollback. It is notified of each commit before the
    /// commit's writers are acknowledged.
    pub(super) witness: OnceLock<Witness>,
    /// The reason why the store stopped, set once when a commit fails. The content of the disk is then unknown until
    /// the store is opened again.
    pub(super) stopped: OnceLock<Arc<str>>,
    /// Held for the duration of a commit.
    pub(super) committing: Mutex<()>,
    deletions: Mutex<RecentDeletions>,
    commits: AtomicU64,
    writes: AtomicU64,
}

impl Committer {
    pub(super) fn new(disk: Arc<dyn Disk>, clock: Clock, database: Database) -> Committer {
        Committer {
            disk,
            clock,
            database: RwLock::new(Some(database)),
            session: SessionCell::new(1),
            watchers: Watchers::default(),
            witness: OnceLock::new(),
            stopped: OnceLock::new(),
            committing: Mutex::new(()),
            deletions: Mutex::default(),
            commits: AtomicU64::new(0),
            writes: AtomicU64::new(0),
        }
    }

    pub(super) fn stats(&self) -> StoreStats {
        StoreStats { commits: self.commits.load(Ordering::Relaxed), writes: self.writes.load(Ordering::Relaxed) }
    }

    pub(super) fn check_running(&self) -> Result<(), MetadataError> {
        match self.stopped.get() {
            Some(reason) => Err(MetadataError::Stopped { reason: reason.clone() }),
            None => Ok(()),
        }
    }

    /// Rejects all further writes and reads. Reads must fail too, because they could return a state that a restart
    /// would roll back.
    pub(super) fn stop(&self, reason: &str) {
        if self.stopped.set(reason.into()).is_ok() {
            tracing::error!(reason, "metadata store stopped after a disk failure");
            self.end();
        }
    }

    /// Marks the session as lost and ends all watches.
    pub(super) fn end(&self) {
        let session = self.session.get();
        self.session.set(Session { state: SessionState::Lost, ..session });
        self.watchers.close();
    }

    /// Removes the ephemeral nodes left by earlier processes.
    pub(super) fn remove_orphans(&self) -> Result<(), StorageError> {
        let guard = self.database.read();
        let Some(database) = &*guard else { return Ok(()) };
        let transaction = database.begin_write().map_err(tables::from_transaction_error)?;
        let mut tables = WriteTables::open(&transaction)?;
        let owners = tables::owners(&tables)?;
        for session in &owners {
            let deletions = &mut *self.deletions.lock();
            let mut context = ApplyContext { unix_ms: (self.clock)(), session: *session, deletions };
            match tree::apply(&mut tables, &Op::EndSession { session: *session }, &mut context, &mut Vec::new()) {
                Ok(_) | Err(ApplyError::Refused(_)) => {}
                Err(ApplyError::Storage(error)) => return Err(error),
            }
        }
        drop(tables);
        if owners.is_empty() { transaction.abort() } else { transaction.commit().map_err(tables::from_commit_error) }
    }

    /// Applies the operations in order in one transaction, and publishes their watch events. If the disk fails, the
    /// transaction applies entirely or not at all. Returns one result per operation.
    pub(super) fn commit(&self, ops: &[Op]) -> Vec<OpResult> {
        let _committing = self.committing.lock();
        if let Err(error) = self.check_running() {
            return refuse(ops, &error);
        }
        // The database panics if it reads back invalid data. Such a panic must never be taken for a successful commit.
        catch_unwind(AssertUnwindSafe(|| self.try_commit(ops))).unwrap_or_else(|panic| {
            let reason = format!("the database panicked: {}", file::panic_text(&*panic));
            self.stop(&reason);
            refuse(ops, &MetadataError::OutcomeUnknown { reason: reason.into() })
        })
    }

    fn try_commit(&self, ops: &[Op]) -> Vec<OpResult> {
        let guard = self.database.read();
        let Some(database) = &*guard else { return refuse(ops, &MetadataError::Closed) };
        let available = match self.disk.available_bytes() {
            Ok(available) => available,
            Err(error) => return refuse(ops, &MetadataError::Io(Arc::new(error))),
        };

        let witness = self.witness.get().filter(|witness| witness.must_record(ops));
        let mut commits = 0;
        let mut batch = Batch::new(self.session.get().generation);
        let applied = database.begin_write().map_err(tables::from_transaction_error).and_then(|mut transaction| {
            transaction.set_durability(Durability::Immediate);
            let mut tables = WriteTables::open(&transaction)?;
            let deletions = &mut *self.deletions.lock();
            for op in ops {
                batch.apply(&mut tables, op, available, (self.clock)(), deletions)?;
            }
            if witness.is_some() && !batch.events.is_empty() {
                commits = tables.count_commit()?;
            }
            drop(tables);
            Ok(transaction)
        });
        let transaction = match applied {
            Ok(transaction) => transaction,
            Err(error) => {
                // The transaction was never committed, so it had no effect, but the database is unusable after a
                // failure.
                let error = tables::into_io(error);
                self.stop(&error.to_string());
                return refuse(ops, &MetadataError::Io(Arc::new(error)));
            }
        };
        if batch.events.is_empty() && batch.session == self.session.get().generation {
            if let Err(error) = transaction.abort() {
                self.stop(&error.to_string());
            }
            return batch.answers;
        }
        if let Err(error) = transaction.commit() {
            let reason: Arc<str> = tables::into_io(tables::from_commit_error(error)).to_string().into();
            self.stop(&reason);
            return batch.answers.into_iter().map(|answer| Err(after_failed_commit(&answer, &reason))).collect();
        }
        if let Some(witness) = witness.filter(|_| commits > 0) {
            (witness.record)(commits);
        }
        self.commits.fetch_add(1, Ordering::Relaxed);
        self.writes.fetch_add(batch.answers.iter().filter(|answer| answer.is_ok()).count() as u64, Ordering::Relaxed);
        if batch.session != self.session.get().generation {
            let session = self.session.get();
            self.session.set(Session { state: SessionState::Alive, generation: batch.session, ..session });
            batch.events.push(Event::Resync);
        }
        self.watchers.publish(&batch.events);
        batch.answers
    }
}

/// The accumulated results and events of one transaction.
struct Batch {
    answers: Vec<OpResult>,
    events: Vec<Event>,
    /// Generation of the current session. It increases when an operation of the batch ends the session.
    session: u64,
    /// Disk space budgeted for the operations applied so far.
    bytes: u64,
}

impl Batch {
    fn new(session: u64) -> Batch {
        Batch { answers: Vec::new(), events: Vec::new(), session, bytes: 0 }
    }

    fn apply(
        &mut self,
        tables: &mut WriteTables<'_>,
        op: &Op,
        available: u64,
        now_ms: u64,
        deletions: &mut RecentDeletions,
    ) -> Result<(), StorageError> {
        let needed = self.bytes + PAGES_PER_WRITE_BYTES + 2 * op.bytes() as u64;
        let reserve = if op.grows() { FULL_BELOW_BYTES } else { DELETIONS_BELOW_BYTES };
        if available < needed + reserve {
            self.answers.push(Err(MetadataError::Full { available_bytes: available }));
            return Ok(());
        }
        let mut context = ApplyContext { unix_ms: now_ms, session: self.session, deletions };
        let answer = match tree::apply(tables, op, &mut context, &mut self.events) {
            Ok(reply) => Ok(reply),
            Err(ApplyError::Refused(error)) => Err(error),
            Err(ApplyError::Storage(error)) => return Err(error),
        };
        if answer.is_ok() {
            self.bytes = needed;
            // A repeated `EndSession` for the same session ends it only once.
            if matches!(op, Op::EndSession { session } if *session == self.session) {
                self.session += 1;
            }
        }
        self.answers.push(answer);
        Ok(())
    }
}

fn refuse(ops: &[Op], error: &MetadataError) -> Vec<OpResult> {
    ops.iter().map(|_| Err(error.clone())).collect()
}

/// Returns the error for an operation whose commit failed. A rejection may have depended on an earlier write of the
/// same transaction, so it is no longer valid, but the rejected operation certainly wrote nothing.
fn after_failed_commit(answer: &OpResult, reason: &Arc<str>) -> MetadataError {
    match answer {
        Ok(_) => MetadataError::OutcomeUnknown { reason: reason.clone() },
        Err(_) => MetadataError::Stopped { reason: reason.clone() },
    }
}

/// Bounded queue of writes for the commit thread.
pub(super) struct Queue {
    state: Mutex<QueueState>,
    /// Signalled when a write is queued or the queue is closed.
    filled: Condvar,
    /// One permit per byte of free queue capacity.
    capacity: Arc<Semaphore>,
}

#[derive(Default)]
struct QueueState {
    waiting: Vec<QueuedWrite>,
    closed: bool,
}

/// A write that waits for the commit thread, with the channel for its result.
struct QueuedWrite {
    op: Op,
    answer: oneshot::Sender<OpResult>,
    _permit: OwnedSemaphorePermit,
}

impl Queue {
    pub(super) fn new() -> Queue {
        Queue { state: Mutex::default(), filled: Condvar::default(), capacity: Arc::new(Semaphore::new(QUEUE_BYTES)) }
    }

    /// Waits for queue capacity, then for the commit of the operation.
    pub(super) async fn submit(&self, op: Op) -> OpResult {
        let bytes = op.bytes().min(QUEUE_BYTES) as u32;
        let permit = self.capacity.clone().acquire_many_owned(bytes).await.map_err(|_| MetadataError::Closed)?;
        let (answer, answered) = oneshot::channel();
        {
            let mut state = self.state.lock();
            if state.closed {
                return Err(MetadataError::Closed);
            }
            state.waiting.push(QueuedWrite { op, answer, _permit: permit });
        }
        self.filled.notify_one();
        answered
            .await
            .unwrap_or_else(|_| Err(MetadataError::OutcomeUnknown { reason: "the commit thread ended".into() }))
    }

    /// Rejects further writes. Writes that are already queued are still committed.
    pub(super) fn close(&self) {
        self.capacity.close();
        self.state.lock().closed = true;
        self.filled.notify_one();
    }

    /// Main loop of the commit thread. Returns when the queue is closed and empty.
    pub(super) async fn run(&self, committer: &Committer) {
        while let Some(batch) = self.take().await {
            let (ops, answers): (Vec<Op>, Vec<_>) =
                batch.into_iter().map(|waiting| (waiting.op, (waiting.answer, waiting._permit))).unzip();
            for ((sender, permit), answer) in answers.into_iter().zip(committer.commit(&ops)) {
                // Sending fails only if the caller dropped its future and no longer needs the result.
                let _ = sender.send(answer);
                drop(permit);
            }
        }
    }

    #[expect(clippy::await_holding_lock, reason = "the wait unlocks the mutex")]
    async fn take(&self) -> Option<Vec<QueuedWrite>> {
        let mut state = self.state.lock();
        while state.waiting.is_empty() {
            if state.closed {
                return None;
            }
            (state, _) = self.filled.wait(state, None).await;
        }
        Some(std::mem::take(&mut state.waiting))
    }
}
