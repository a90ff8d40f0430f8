//! Builds the responses to reads, and runs the thread pool for reads that need the disk.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use bookie::Storage;
use bookkeeper_proto::wire::{
    Availability, BatchReadRequest, BookieInfo, InfoRequest, Operation, ReadAccount, Response, Status,
};
use bookkeeper_proto::{BookieError, EntryId, LedgerId};
use bytes::Bytes;
use parking_lot::Mutex;
use runtime::{Condvar, TaskKind, Worker};

use super::budget::Budget;
use super::outbox::{Outbox, Token};
use super::space::DiskSpace;
use super::status::status_of;

/// Bytes of a batch read response before its first entry, without the length word: header, status, ledger, first entry
/// id, request id, and four more bytes that BookKeeper counts.
const BATCH_OVERHEAD: usize = 36;

/// Size of the length prefix of each entry in a batch read response.
const LENGTH_LEN: usize = 4;

/// A read operation on the storage.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Read {
    /// One entry. Entry id -1 means the entry with the highest id.
    Entry { ledger: LedgerId, entry: EntryId, with: Piggyback },
    /// The entry after `previous`, if it is confirmed and this bookie holds it.
    AfterLac { ledger: LedgerId, previous: EntryId, updated_ms: Option<i64> },
    /// Consecutive entries; `max_bytes` as in [`BatchReadRequest`].
    Batch { ledger: LedgerId, first: EntryId, request_id: i64, max_count: i32, max_bytes: usize, account: ReadAccount },
    /// Explicit LAC and last entry.
    Lac { ledger: LedgerId },
    /// The ids of the ledger's entries that this bookie holds.
    List { ledger: LedgerId },
    /// The total and free disk space.
    Info(InfoRequest),
}

/// What the response includes in addition to the entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Piggyback {
    Nothing,
    /// The ledger's LAC (last add confirmed). `updated_ms` is when a long poll saw it advance, in milliseconds
    /// since 1970.
    Lac {
        updated_ms: Option<i64>,
    },
}

impl Read {
    /// `limit` is the bookie's maximum response size in bytes.
    pub(super) fn batch(request: &BatchReadRequest, limit: usize) -> Read {
        let BatchReadRequest { ledger, first, request_id, max_count, max_bytes, account, .. } = *request;
        let max_bytes = usize::try_from(max_bytes).unwrap_or(0).min(limit);
        Read::Batch { ledger, first, request_id, max_count, max_bytes, account }
    }

    /// Returns the response if it needs no disk access: the data is in memory, or the result is an error.
    pub(super) fn answer_from_memory(&self, storage: &Storage) -> Option<Response> {
        match self {
            Read::Entry { .. } | Read::AfterLac { .. } | Read::Lac { .. } => {
                self.answer_from(storage, &|ledger, entry| storage.read_cached(ledger, entry))
            }
            Read::Batch { .. } | Read::List { .. } | Read::Info(_) => None,
        }
    }

    /// Returns the response. May block on a disk read.
    pub(super) fn answer(&self, storage: &Storage, space: &dyn DiskSpace) -> Response {
        match self {
            Read::Batch { ledger, first, request_id, max_count, max_bytes, account } => {
                let found = read_batch(storage, *ledger, *first, *max_count, *max_bytes, *account);
                let (status, entries) = status_and_value(found);
                let (ledger, first, request_id) = (*ledger, *first, *request_id);
                Response::BatchRead { status, ledger, first, request_id, entries: entries.unwrap_or_default() }
            }
            Read::List { ledger } => {
                let (status, entries) = status_and_value(list(storage, *ledger).map(|list| list.encode()));
                Response::ListEntries { status, ledger: *ledger, entries }
            }
            Read::Info(request) => answer_info(*request, space),
            Read::Entry { .. } | Read::AfterLac { .. } | Read::Lac { .. } => self
                .answer_from(storage, &|ledger, entry| Some(storage.read(ledger, entry)))
                .unwrap_or_else(|| self.refusal(Status::Io)),
        }
    }

    /// Builds an error response that carries only `status`.
    pub(super) fn refusal(&self, status: Status) -> Response {
        match self {
            Read::Entry { ledger, entry, .. } => read_response(status, *ledger, *entry, None, None, None),
            Read::AfterLac { ledger, .. } => read_response(status, *ledger, EntryId::NONE, None, None, None),
            Read::Batch { ledger, first, request_id, .. } => Response::BatchRead {
                status,
                ledger: *ledger,
                first: *first,
                request_id: *request_id,
                entries: Vec::new(),
            },
            Read::Lac { ledger } => Response::ReadLac { status, ledger: *ledger, explicit: None, last_entry: None },
            Read::List { ledger } => Response::ListEntries { status, ledger: *ledger, entries: None },
            Read::Info(_) => Response::Refused { operation: Operation::GET_BOOKIE_INFO, status },
        }
    }

    /// Builds the response using `read`. Returns `None` if `read` does.
    fn answer_from(&self, storage: &Storage, read: ReadEntry<'_>) -> Option<Response> {
        match *self {
            Read::Entry { ledger, entry, with } => {
                // No ledger is closed on the word of a last entry, and bookies that are in doubt compare theirs.
                let found = if entry.is_none() {
                    read_last(storage, ledger, read)?
                } else {
                    let with_doubt = storage.doubts().before_read(ledger, entry);
                    read(ledger, entry)?.map_err(with_doubt)
                };
                let (mut max_lac, mut updated) = (None, None);
                // As in BookKeeper, the LAC is included only if the entry was found.
                if let (Ok(_), Piggyback::Lac { updated_ms }) = (&found, with) {
                    max_lac = storage.read_lac(ledger).ok().map(|lac| lac.last_add_confirmed);
                    updated = updated_ms;
                }
                let (status, body) = status_and_value(found);
                Some(read_response(status, ledger, entry, body, max_lac, updated))
            }
            Read::AfterLac { ledger, previous, updated_ms } => {
                let lac = match storage.read_lac(ledger) {
                    Ok(lac) => lac.last_add_confirmed,
                    Err(error) => {
                        return Some(read_response(status_of(&error), ledger, EntryId::NONE, None, None, None));
                    }
                };
                let nothing = |status| Some(read_response(status, ledger, EntryId::NONE, None, Some(lac), None));
                if lac <= previous {
                    return nothing(Status::Ok);
                }
                match read(ledger, previous.next())? {
                    Ok(body) => {
                        Some(read_response(Status::Ok, ledger, previous.next(), Some(body), Some(lac), updated_ms))
                    }
                    // Best effort: with striping the entry may be on other bookies only.
                    Err(BookieError::NoEntry { .. }) => nothing(Status::Ok),
                    Err(error) => nothing(status_of(&error)),
                }
            }
            Read::Lac { ledger } => {
                let explicit = match storage.read_lac(ledger) {
                    Ok(lac) => lac.explicit,
                    // As in BookKeeper, an unknown ledger is reported as "no entry" here.
                    Err(BookieError::NoLedger { .. }) => {
                        let status = Status::NoEntry;
                        return Some(Response::ReadLac { status, ledger, explicit: None, last_entry: None });
                    }
                    Err(error) => {
                        let status = status_of(&error);
                        return Some(Response::ReadLac { status, ledger, explicit: None, last_entry: None });
                    }
                };
                let (status, last_entry) = status_and_value(read_last(storage, ledger, read)?);
                let status = if status == Status::NoEntry && explicit.is_some() { Status::Ok } else { status };
                Some(Response::ReadLac { status, ledger, explicit, last_entry })
            }
            Read::Batch { .. } | Read::List { .. } | Read::Info(_) => None,
        }
    }
}

/// Reads one entry, or returns `None` if that would need the disk.
type ReadEntry<'a> = &'a dyn Fn(LedgerId, EntryId) -> Option<Result<Bytes, BookieError>>;

/// Lists the entries of a ledger, or ledgers; see [`LedgerId::listing`].
fn list(storage: &Storage, ledger: LedgerId) -> Result<Availability, BookieError> {
    /// A response then has at most 1.2 MB.
    const MAX_LEDGERS: usize = 50_000;
    Ok(match ledger.listed_from() {
        Some(first) => {
            let ledgers = crate::garbage::LocalLedgers::ledgers(storage).into_iter().filter(|ledger| *ledger >= first);
            Availability::of(ledgers.take(MAX_LEDGERS).map(|ledger| EntryId(ledger.0)))
        }
        None => Availability::of_runs(storage.list_entries(ledger)?.into_iter().map(|run| (run.first, run.last))),
    })
}

fn read_last(storage: &Storage, ledger: LedgerId, read: ReadEntry<'_>) -> Option<Result<Bytes, BookieError>> {
    match storage.last_entry(ledger) {
        // For an empty ledger, reading entry 0 distinguishes a proof of absence from a possible loss.
        Ok(last) => read(ledger, last.max(EntryId(0))),
        Err(error) => Some(Err(error)),
    }
}

fn read_batch(
    storage: &Storage,
    ledger: LedgerId,
    first: EntryId,
    max_count: i32,
    max_bytes: usize,
    account: ReadAccount,
) -> Result<Vec<Bytes>, BookieError> {
    let last = if max_count > 0 { first.0.saturating_add(i64::from(max_count) - 1) } else { i64::MAX };
    let capacity = max_bytes.saturating_sub(BATCH_OVERHEAD);
    let with_doubt = storage.doubts().before_read(ledger, first);
    let reader = storage.reader_of(ledger).map(|reader| reader.on_behalf_of(account));
    let mut entries =
        reader.and_then(|reader| reader.read_many(ledger, first, EntryId(last), capacity)).map_err(with_doubt)?;
    let mut bytes = 0;
    let fits = entries.iter().take_while(|entry| {
        bytes += LENGTH_LEN + entry.len();
        bytes <= capacity
    });
    // The first entry is always returned, or the reader could never make progress.
    let count = fits.count().max(1);
    entries.truncate(count);
    Ok(entries)
}

fn answer_info(request: InfoRequest, space: &dyn DiskSpace) -> Response {
    match space.space() {
        Ok(space) => {
            let bytes = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);
            let info = BookieInfo {
                total_disk_bytes: request.total_disk.then(|| bytes(space.total_bytes)),
                free_disk_bytes: request.free_disk.then(|| bytes(space.free_bytes)),
            };
            Response::BookieInfo { status: Status::Ok, info }
        }
        Err(error) => {
            tracing::warn!(%error, "cannot read the total and free disk space");
            Response::BookieInfo { status: Status::Io, info: BookieInfo::default() }
        }
    }
}

fn status_and_value<T>(result: Result<T, BookieError>) -> (Status, Option<T>) {
    match result {
        Ok(value) => (Status::Ok, Some(value)),
        Err(error) => (status_of(&error), None),
    }
}

fn read_response(
    status: Status,
    ledger: LedgerId,
    entry: EntryId,
    body: Option<Bytes>,
    max_lac: Option<EntryId>,
    lac_updated_ms: Option<i64>,
) -> Response {
    Response::Read { status, ledger, entry, body, max_lac, lac_updated_ms }
}

/// Returns the total size of the entries in a response.
pub(super) fn entry_bytes(response: &Response) -> usize {
    match response {
        Response::Read { body: Some(body), .. } => body.len(),
        Response::ReadLac { explicit, last_entry, .. } => {
            explicit.as_ref().map_or(0, Bytes::len) + last_entry.as_ref().map_or(0, Bytes::len)
        }
        Response::BatchRead { entries, .. } => entries.iter().map(Bytes::len).sum(),
        Response::ListEntries { entries: Some(list), .. } => list.len(),
        _ => 0,
    }
}

/// A read that is submitted to the read pool.
pub(super) struct Job {
    pub(super) read: Read,
    pub(super) token: Token,
    pub(super) outbox: Arc<Outbox>,
}

/// Selects the lane of the read pool.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Urgency {
    Ordinary,
    /// Fencing, recovery, and reads that the client marks as high priority. These wait neither for backlog readers nor
    /// for clients that do not read their responses.
    Urgent,
}

/// The threads for disk reads, in an ordinary and an urgent lane. A rate limit for backlog reads would belong in
/// [`Lane::run`], before the read.
pub(super) struct ReadPool {
    ordinary: Arc<Lane>,
    urgent: Arc<Lane>,
    threads: Mutex<Vec<Worker>>,
}

/// A queue of reads of one urgency, served by its own threads.
struct Lane {
    urgency: Urgency,
    queue: Mutex<VecDeque<Job>>,
    /// Notified when a job is queued or the lane is closed.
    arrived: Condvar,
    /// Maximum number of queued jobs.
    limit: usize,
    is_closed: AtomicBool,
}

/// What the threads of the pool read from.
pub(super) struct Source {
    pub(super) storage: Arc<Storage>,
    pub(super) space: Arc<dyn DiskSpace>,
    /// The memory budget for read responses, in bytes.
    pub(super) answers: Arc<Budget>,
}

impl ReadPool {
    /// `limit` is the maximum number of queued reads per thread of a lane; `None` means unlimited.
    pub(super) fn start(
        source: &Arc<Source>,
        ordinary_threads: usize,
        urgent_threads: usize,
        limit: Option<usize>,
    ) -> std::io::Result<ReadPool> {
        let mut threads = Vec::new();
        let mut lane = |name: &str, urgency, count: usize| {
            let limit = limit.map_or(usize::MAX, |limit| limit.saturating_mul(count));
            let lane = Arc::new(Lane {
                urgency,
                queue: Mutex::default(),
                arrived: Condvar::default(),
                limit,
                is_closed: AtomicBool::new(false),
            });
            for i in 0..count {
                let (lane, source) = (lane.clone(), source.clone());
                let read = async move || lane.run(&source).await;
                threads.push(Worker::start(&format!("{name}-{i}"), TaskKind::Duty("reading entries"), read)?);
            }
            std::io::Result::Ok(lane)
        };
        let ordinary = lane("bookie-read", Urgency::Ordinary, ordinary_threads.max(1))?;
        let urgent = lane("bookie-urgent", Urgency::Urgent, urgent_threads.max(1))?;
        Ok(ReadPool { ordinary, urgent, threads: Mutex::new(threads) })
    }

    /// Queues a job, or returns it if the lane is full or closed.
    pub(super) fn submit(&self, job: Job, urgency: Urgency) -> Result<(), Job> {
        let lane = match urgency {
            Urgency::Ordinary => &self.ordinary,
            Urgency::Urgent => &self.urgent,
        };
        let mut queue = lane.queue.lock();
        if queue.len() >= lane.limit || lane.is_closed.load(SeqCst) {
            return Err(job);
        }
        queue.push_back(job);
        lane.arrived.notify_one();
        Ok(())
    }

    /// Number of reads that wait for a thread.
    pub(super) fn queued(&self) -> usize {
        self.ordinary.queue.lock().len() + self.urgent.queue.lock().len()
    }

    /// Finishes what was submitted and stops the threads.
    pub(super) fn stop(&self) {
        for lane in [&self.ordinary, &self.urgent] {
            let _queue = lane.queue.lock();
            lane.is_closed.store(true, SeqCst);
            lane.arrived.notify_all();
        }
        std::mem::take(&mut *self.threads.lock()).into_iter().for_each(Worker::join);
    }
}

impl Lane {
    async fn run(&self, source: &Source) {
        while let Some(Job { read, token, outbox }) = self.next().await {
            source.answers.wait_for_capacity(self.urgency, || self.is_closed.load(SeqCst)).await;
            let answer = catch_unwind(AssertUnwindSafe(|| read.answer(&source.storage, &*source.space)));
            let response = answer.unwrap_or_else(|_| {
                tracing::error!(?read, "a read panicked; responding with an I/O error");
                read.refusal(Status::Io)
            });
            let bytes = entry_bytes(&response);
            source.answers.charge(bytes);
            outbox.answered(token, Box::new(response), bytes);
        }
    }

    #[expect(clippy::await_holding_lock, reason = "the wait unlocks the mutex")]
    async fn next(&self) -> Option<Job> {
        let mut queue = self.queue.lock();
        loop {
            if let Some(job) = queue.pop_front() {
                return Some(job);
            }
            if self.is_closed.load(SeqCst) {
                return None;
            }
            (queue, _) = self.arrived.wait(queue, None).await;
        }
    }
}
