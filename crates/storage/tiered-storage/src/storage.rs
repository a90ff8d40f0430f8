//! [`ObjectStorage`]: the stores and the ledgers being read of one process, and the limits that they share.

use std::ops::Range;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use bookkeeper_proto::{EntryId, LedgerId};
use copy_status::CopyStatus;
use ledger::{LedgerError, Ledgers};
use managed_ledger::formats::OffloadContext;
use managed_ledger::{
    Context, CopySummary, Entry, LedgerSource, OffloadedLedger, ReadError, StorageError, StorageErrorKind,
    StoreSettings, StoredObject, TieredStorage, Transfer, Verification, finish_deletions,
};
use parking_lot::Mutex;
use runtime::{BackgroundJob, Backoff, HashMap, TaskKind, random};
use tokio::sync::{Semaphore, SemaphorePermit, mpsc};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::cache::Cache;
use crate::client::{Client, REQUEST_TIMEOUT};
use crate::format::Index;
use crate::metrics::{Registry, TopicMetrics};
use crate::moved::Moved;
use crate::owner::{Ownership, refusal};
use crate::reader::{Pieces, Reader};
use crate::settings::{Config, Credentials, Location};
use crate::store::{Names, Store};
use crate::thread::Threads;
use crate::upload::{PART_BYTES, Pacer, READ_BYTES, Upload, source_error};

/// The memory of one upload or verification.
const TRANSFER_BYTES: usize = 2 * PART_BYTES + READ_BYTES;

/// This is the full read-ahead of two readers. More readers share it, and together keep as many reads in flight.
const MAX_CACHE_BYTES: usize = 64 << 20;

/// The index and the pieces of a ledger are dropped when it has not been read for this long.
const READERS_KEPT_FOR: Duration = Duration::from_secs(20);

/// With more stores than this, the clients of those not in use are dropped.
const MAX_STORES: usize = 64;

/// This is much longer than the pause between two attempts to remove a copy.
const ABANDONED_KEPT_FOR: Duration = Duration::from_secs(3600);

/// How long the check of a store's settings may take.
const CHECK_TIMEOUT: Duration = Duration::from_secs(20);

/// The tiered storage of a process. Creating it costs nothing.
pub struct ObjectStorage(Arc<Shared>);

struct Shared {
    config: Config,
    threads: Threads,
    /// Unset in a tool, which only reads.
    ownership: OnceLock<Arc<Ownership>>,
    stores: Mutex<HashMap<(Location, Credentials), Arc<Store>>>,
    readers: Mutex<Readers>,
    pieces: Pieces,
    cache_bytes: usize,
    /// Twice as many as one store may have, so that a store that hangs does not stop the uploads to the others.
    transfers: Semaphore,
    /// The verifications that operators ask for.
    audits: Semaphore,
    pacer: Pacer,
    metrics: Registry,
    /// The incomplete copies that are being removed, by UUID, each with the time of the first attempt.
    abandoned: Mutex<HashMap<Option<u128>, Instant>>,
    /// The task that retries deletions, and the channel that wakes it.
    deletions: Mutex<Option<(JoinHandle<()>, mpsc::Sender<Context>)>>,
}

/// The ledgers being read, by UUID, each with the time of its last read.
#[derive(Default)]
struct Readers {
    by_uuid: HashMap<Option<u128>, (Arc<Reader>, Instant)>,
    /// Whether the task that drops unused readers is running.
    is_expiring: bool,
}

impl Readers {
    /// Returns the reader of a copy if there is one, and notes its use.
    fn touch(&mut self, copy: &OffloadedLedger) -> Option<Arc<Reader>> {
        let (reader, used_at) = self.by_uuid.get_mut(&copy.context.uuid())?;
        *used_at = Instant::now();
        Some(reader.clone())
    }
}

impl ObjectStorage {
    #[must_use]
    pub fn new(config: Config) -> ObjectStorage {
        let left = config.memory_bytes.saturating_sub(config.max_transfers.saturating_mul(TRANSFER_BYTES));
        let cache_bytes = left.max(config.memory_bytes / 3).min(MAX_CACHE_BYTES);
        ObjectStorage(Arc::new(Shared {
            ownership: OnceLock::new(),
            threads: Threads::new(config.max_transfers),
            stores: Mutex::default(),
            readers: Mutex::default(),
            pieces: Mutex::new(Cache::new(cache_bytes)),
            cache_bytes,
            transfers: Semaphore::new(2 * config.max_transfers),
            audits: Semaphore::new(2),
            pacer: Pacer::new(config.bytes_per_second),
            metrics: Registry::default(),
            abandoned: Mutex::default(),
            deletions: Mutex::default(),
            config,
        }))
    }

    /// Reads the index of a copy. It is written after the data, so a copy that has one is complete.
    ///
    /// # Errors
    /// [`StorageErrorKind::Damaged`] if it is missing or corrupt.
    pub async fn index(&self, copy: &OffloadedLedger) -> Result<Index, StorageError> {
        let (store, names) = (self.0.store_of(copy)?, Names::of(copy)?);
        self.0.threads.of(copy).run(async move { store.read_index(&names.index).await }).await
    }

    /// Lists the store of `place`. Unlike [`TieredStorage::list`], it never lists the current store instead.
    ///
    /// # Errors
    /// The store is not allowed, cannot be read, or may be another server's.
    pub async fn list_at(
        &self,
        store: &StoreSettings,
        place: &OffloadContext,
    ) -> Result<Vec<StoredObject>, StorageError> {
        let (moved, store) = (self.0.moved(store, place), self.0.store(store, Some(place))?);
        let list = async move {
            if let Some(moved) = moved
                && moved.is_copied().await?
            {
                return Err(StorageError::unavailable(
                    "it was copied to the current store, and another server may use it",
                ));
            }
            store.check_directory().await?;
            store.list().await
        };
        self.0.threads.first().run(list).await
    }

    /// Returns the metrics of each managed ledger that has used tiered storage recently, sorted by name.
    #[must_use]
    pub fn metrics(&self) -> Vec<(Arc<str>, TopicMetrics)> {
        self.0.metrics.snapshot()
    }
}

impl Shared {
    fn store(&self, settings: &StoreSettings, copy: Option<&OffloadContext>) -> Result<Arc<Store>, StorageError> {
        let key = self.config.resolve(settings, copy)?;
        let mut stores = self.stores.lock();
        if stores.len() >= MAX_STORES && !stores.contains_key(&key) {
            stores.retain(|_, store| Arc::strong_count(store) > 1);
        }
        let new = |(location, credentials): &(Location, Credentials)| {
            let client = self.config.simulated.clone().map(Client::of);
            Arc::new(Store::new(location.clone(), credentials.clone(), self.config.max_transfers, client))
        };
        Ok(stores.entry(key).or_insert_with_key(new).clone())
    }

    fn store_of(&self, copy: &OffloadedLedger) -> Result<Arc<Store>, StorageError> {
        self.store(&copy.store, Some(&copy.context))
    }

    /// Starts to answer the claims of others to a store, unless a task does already.
    fn defend(&self, ownership: &Arc<Ownership>, store: &Arc<Store>) -> Result<(), StorageError> {
        if !store.is_defended.swap(true, Ordering::Relaxed) {
            let task = ownership.clone().defend(Arc::downgrade(store));
            let started = self.threads.first().detach(TaskKind::Critical("ownership of an offload store"), task);
            started.inspect_err(|_| store.is_defended.store(false, Ordering::Relaxed))?;
        }
        Ok(())
    }

    /// Fails unless this server may write to the store.
    async fn require_owned(&self, store: &Arc<Store>) -> Result<(), StorageError> {
        let Some(ownership) = self.ownership.get() else { return Ok(()) };
        self.defend(ownership, store)?;
        Box::pin(ownership.require(store)).await
    }

    /// Returns `None` if the store that `copy` names is the only one in which it can be.
    fn moved(&self, settings: &StoreSettings, copy: &OffloadContext) -> Option<Moved> {
        let current = self.store(settings, None).or_else(|_| self.store(&self.config.own, None)).ok()?;
        let former = self.store(settings, Some(copy));
        let is_same = former.as_ref().is_ok_and(|former| {
            former.location.has_bucket_of(&current.location) && former.location.prefix == current.location.prefix
        });
        (!is_same).then_some(Moved { current, former })
    }

    /// Returns the store from which a copy is read.
    async fn locate(&self, copy: &OffloadedLedger) -> Result<Arc<Store>, StorageError> {
        let Some(moved) = self.moved(&copy.store, &copy.context) else { return self.store_of(copy) };
        let (names, current) = (Names::of(copy)?, moved.current.clone());
        let found = self.threads.of(copy).run(async move { moved.for_reading(&names).await }).await;
        found.inspect_err(|_| {
            current.note_failed_read();
            self.metrics.of(&copy.managed_ledger).update(|metrics| metrics.read_errors += 1);
        })
    }

    /// Returns the reader of a copy. It keeps its credentials until it fails or is no longer used.
    async fn reader(self: &Arc<Self>, copy: &OffloadedLedger) -> Result<Arc<Reader>, StorageError> {
        if let Some(reader) = self.readers.lock().touch(copy) {
            return Ok(reader);
        }
        let store = self.locate(copy).await?;
        let mut readers = self.readers.lock();
        if let Some(reader) = readers.touch(copy) {
            return Ok(reader);
        }
        let reader = Arc::new(Reader::new(store, copy, self.metrics.of(&copy.managed_ledger))?);
        // The indexes may take an eighth as much as the pieces. Beyond that, the less recently used half goes.
        if readers.by_uuid.values().map(|(reader, _)| reader.bytes()).sum::<usize>() > self.cache_bytes / 8 {
            let mut times: Vec<Instant> = readers.by_uuid.values().map(|(_, used_at)| *used_at).collect();
            times.sort_unstable();
            self.drop_readers(&mut readers, times[times.len() / 2]);
        }
        readers.by_uuid.insert(copy.context.uuid(), (reader.clone(), Instant::now()));
        if !readers.is_expiring {
            let expiring = self.clone().expire_readers();
            self.threads.first().detach(TaskKind::Critical("expiry of offloaded readers"), expiring)?;
            readers.is_expiring = true;
        }
        Ok(reader)
    }

    /// Drops the readers that were last used before `before`, and their pieces.
    fn drop_readers(&self, readers: &mut Readers, before: Instant) {
        for (_, (reader, _)) in readers.by_uuid.extract_if(|_, (_, used_at)| *used_at < before) {
            self.pieces.lock().forget(reader.id);
        }
    }

    /// Frees the memory of ledgers that are no longer read. Ends when there are none.
    async fn expire_readers(self: Arc<Self>) {
        loop {
            let before = Instant::now();
            sleep(READERS_KEPT_FOR).await;
            let mut readers = self.readers.lock();
            self.drop_readers(&mut readers, before);
            if readers.by_uuid.is_empty() {
                *readers = Readers::default();
                *self.pieces.lock() = Cache::new(self.cache_bytes);
                return;
            }
        }
    }

    /// Waits until one more transfer to the store may run.
    async fn turn<'a>(&'a self, store: &'a Store) -> [Option<SemaphorePermit<'a>>; 2] {
        [store.transfers.acquire().await.ok(), self.transfers.acquire().await.ok()]
    }

    async fn verify(&self, copy: &OffloadedLedger, what: &Verification) -> Result<(), StorageError> {
        let store = self.locate(copy).await?;
        let _permits =
            if what.is_background { self.turn(&store).await } else { [self.audits.acquire().await.ok(), None] };
        let (reader, pieces) =
            (Reader::new(store.clone(), copy, Arc::default())?, Mutex::new(Cache::new(2 * PART_BYTES)));
        let index = reader.index(self.threads.of(copy)).await?;
        if index.entries < what.entries {
            let what = format!("it has {} entries instead of {}", index.entries, what.entries);
            return Err(store.damaged(&reader.names.index, what));
        }
        store.check_length(&reader.names.data, index.data_bytes).await?;
        let (mut next, mut bookies) = (what.range.start, what.bookies.as_deref());
        while next < what.range.end {
            let entries = reader.read(self.threads.of(copy), &pieces, next..what.range.end, READ_BYTES).await?;
            next += entries.len() as u64;
            if let Some(ledgers) = bookies {
                match first_difference(ledgers, index, &entries).await {
                    Ok(None) => {}
                    Ok(Some(entry)) => {
                        let what = format!("entry {entry} differs from the one on bookies");
                        return Err(store.damaged(&reader.names.data, what));
                    }
                    // The object is then the better copy.
                    Err(error) if error.lost().is_some() => bookies = None,
                    Err(error) => return Err(source_error(&error)),
                }
            }
            if index.checksums.is_none()
                && let Some(entry) = entries.iter().find(|entry| bookies.is_none() && has_wrong_checksum(entry))
            {
                let what = format!("the message in entry {} has a wrong checksum", entry.position.entry);
                return Err(store.damaged(&reader.names.data, what));
            }
            let bytes = entries.iter().map(|entry| entry.data.len() as u64).sum();
            what.transfer.advance(bytes);
            if what.is_background {
                self.pacer.admit(bytes).await;
            }
            tokio::task::yield_now().await;
        }
        Ok(())
    }
}

/// Returns the first of these consecutive entries that differs from the one on bookies.
async fn first_difference(
    bookies: &Ledgers,
    index: &Index,
    mut entries: &[Entry],
) -> Result<Option<EntryId>, ReadError> {
    while let (Some(first), Some(last)) = (entries.first(), entries.last()) {
        if is_given_up(index, first) {
            entries = &entries[1..];
            continue;
        }
        let (first, last) = (first.position, last.position);
        let stored = bookies.read_entries(first.ledger, first.entry, last.entry, 2 * READ_BYTES).await?;
        if let Some((entry, _)) = entries.iter().zip(&stored).find(|(entry, stored)| entry.data != stored.data) {
            return Ok(Some(entry.position.entry));
        }
        entries = &entries[stored.len()..];
    }
    Ok(None)
}

/// The list in the index has no checksum, so it alone never hides an entry.
fn is_given_up(index: &Index, entry: &Entry) -> bool {
    entry.data.is_empty() && index.given_up.contains(entry.position.entry)
}

/// Whether the entry's message has the CRC-32C that its producer computed, and that checksum is wrong.
fn has_wrong_checksum(entry: &Entry) -> bool {
    match &entry.payload()[..] {
        [0x0e, 0x01, a, b, c, d, rest @ ..] => u32::from_be_bytes([*a, *b, *c, *d]) != crc32c::crc32c(rest),
        _ => false,
    }
}

/// Runs `work` until it ends or the transfer is cancelled.
async fn unless_cancelled(
    transfer: &Transfer,
    work: impl Future<Output = Result<(), StorageError>>,
) -> Result<(), StorageError> {
    let mut work = std::pin::pin!(work);
    while !transfer.is_cancelled() {
        if let Ok(result) = timeout(Duration::from_millis(100), &mut work).await {
            return result;
        }
    }
    Err(StorageError::unavailable("the transfer was cancelled"))
}

/// Finishes recorded deletions whenever it is woken, and keeps trying while some are left.
async fn keep_deleting(mut wake_ups: mpsc::Receiver<Context>, status: Option<CopyStatus>) {
    let mut reading = BackgroundJob::new("read the recorded deletions of offloaded ledgers");
    let mut deleting = BackgroundJob::new("delete copies of offloaded ledgers").urgent();
    while let Some(context) = wake_ups.recv().await {
        // This also spaces the attempts at deletions that are not due yet, which is no failure.
        let mut backoff = Backoff::from_millis(1000, 60_000);
        loop {
            let attempt = reading.record(finish_deletions(&context).await);
            if attempt.and_then(|rest| deleting.record(rest.error.map_or(Ok(rest.left), Err))) == Some(0) {
                break;
            }
            // Wake-ups shorten the wait, but not below a second.
            sleep(Duration::from_secs(1)).await;
            match status.as_ref().filter(|status| status.check().is_err()) {
                // The deletions of objects wait for the promotion. Those on bookies do not.
                Some(copy) => drop(timeout(backoff.next_delay(), copy.until_original()).await),
                None => drop(timeout(backoff.next_delay(), wake_ups.recv()).await),
            }
        }
    }
}

#[async_trait]
impl TieredStorage for ObjectStorage {
    fn guard_writes(&self, status: &CopyStatus, cluster: &[u8]) {
        let own = self.0.config.own.has_driver().then(|| self.0.store(&self.0.config.own, None).ok()).flatten();
        let ownership = self.0.ownership.get_or_init(|| Arc::new(Ownership::new(status.clone(), cluster, own.clone())));
        let Some(own) = own else { return };
        status.begin_check();
        if let Err(error) = self.0.defend(ownership, &own) {
            tracing::warn!(%error, "cannot check who owns the offload store now");
        }
    }

    fn check_original(&self) -> Result<(), StorageError> {
        self.0.ownership.get().map_or(Ok(()), |ownership| ownership.status.check().map_err(refusal))
    }

    fn plan(&self, store: &StoreSettings) -> Result<OffloadContext, StorageError> {
        Ok(self.0.config.resolve(store, None)?.0.context(random::uuid().as_u128()))
    }

    async fn upload(
        &self,
        copy: OffloadedLedger,
        bookies: Arc<Ledgers>,
        transfer: Arc<Transfer>,
    ) -> Result<(), StorageError> {
        let (shared, thread) = (self.0.clone(), self.0.threads.of(&copy));
        let task = async move {
            let (store, counters) = (shared.store_of(&copy)?, shared.metrics.of(&copy.managed_ledger));
            let (pacer, thread) = (&shared.pacer, shared.threads.of(&copy));
            let upload = Upload {
                store: &store,
                copy: &copy,
                bookies: &bookies,
                transfer: &transfer,
                pacer,
                counters: &counters,
                thread,
            };
            let in_turn = async {
                let owned_upload = async {
                    shared.require_owned(&store).await?;
                    let _permits = shared.turn(&store).await;
                    upload.run().await
                };
                owned_upload.await.inspect_err(|error| {
                    counters.update(|metrics| {
                        metrics.offload_errors += 1;
                        metrics.write_errors += u64::from(error.kind != StorageErrorKind::SourceLost);
                    });
                })
            };
            unless_cancelled(&transfer, in_turn).await
        };
        thread.run(task).await
    }

    async fn verify(&self, copy: OffloadedLedger, what: Verification) -> Result<(), StorageError> {
        let (shared, thread) = (self.0.clone(), self.0.threads.of(&copy));
        thread.run(async move { unless_cancelled(&what.transfer, shared.verify(&copy, &what)).await }).await
    }

    fn open(&self, copy: OffloadedLedger) -> Box<dyn LedgerSource> {
        Box::new(Source { shared: self.0.clone(), copy })
    }

    fn is_failing(&self, copy: &OffloadedLedger) -> bool {
        match self.0.moved(&copy.store, &copy.context) {
            Some(Moved { current, former }) => current.is_failing() || former.is_ok_and(|store| store.is_failing()),
            None => self.0.store_of(copy).ok().is_none_or(|store| store.is_failing()),
        }
    }

    fn may_reappear(&self, copy: &OffloadedLedger) -> bool {
        let (mut abandoned, now) = (self.0.abandoned.lock(), Instant::now());
        abandoned.retain(|_, since| now - *since < ABANDONED_KEPT_FOR);
        now - *abandoned.entry(copy.context.uuid()).or_insert(now) < REQUEST_TIMEOUT
    }

    async fn remove(&self, copy: OffloadedLedger) -> Result<(), StorageError> {
        let (store, names) = (self.0.store_of(&copy), Names::of(&copy)?);
        let (moved, is_complete) = (self.0.moved(&copy.store, &copy.context), copy.context.complete());
        let shared = self.0.clone();
        let remove = async move {
            let current = moved.as_ref().map_or(store, |moved| Ok(moved.current.clone()))?;
            shared.require_owned(&current).await?;
            let store = match moved {
                Some(moved) => moved.for_deleting(&names, is_complete, shared.ownership.get().map(Arc::as_ref)).await?,
                None => current,
            };
            store.check_directory().await?;
            // The uploads go first, so that none becomes an object afterwards. The index, which says whose objects
            // these are, goes last.
            store.abort_uploads(&names).await?;
            store.delete(&names.data).await?;
            store.delete(&names.index).await
        };
        let removed = self.0.threads.of(&copy).run(remove).await;
        self.0.metrics.of(&copy.managed_ledger).update(|metrics| match removed {
            Ok(()) => metrics.deletions += 1,
            Err(_) => metrics.failed_deletions += 1,
        });
        removed
    }

    fn retry_deletions(&self, context: &Context) {
        let mut running = self.0.deletions.lock();
        if running.is_none() {
            let (sender, wake_ups) = mpsc::channel(1);
            let deleting = keep_deleting(wake_ups, self.0.ownership.get().map(|one| one.status.clone()));
            match self.0.threads.first().detach(TaskKind::Critical("deletion of offloaded ledgers"), deleting) {
                Ok(task) => *running = Some((task, sender)),
                Err(error) => tracing::warn!(%error, "cannot delete the objects of offloaded ledgers now"),
            }
        }
        // If the channel is full, a wake-up is pending already.
        drop(running.as_ref().map(|(_, waker)| waker.try_send(context.clone())));
    }

    async fn stop_deletions(&self) {
        let Some((task, _)) = self.0.deletions.lock().take() else { return };
        task.abort();
        drop(task.await);
    }

    async fn check(&self, store: &StoreSettings) -> Result<(), StorageError> {
        let (store, is_copy) = (self.0.store(store, None)?, self.check_original().is_err());
        let probe = async move {
            let url = store.location.url_of("");
            let silent = |_| StorageError::unavailable(format!("{url} did not answer within {CHECK_TIMEOUT:?}"));
            let probe = async { if is_copy { store.probe_reading().await } else { store.probe().await } };
            timeout(CHECK_TIMEOUT, probe).await.map_err(silent)?
        };
        self.0.threads.first().run(probe).await
    }

    async fn list(
        &self,
        store: &StoreSettings,
        like: Option<&OffloadContext>,
    ) -> Result<Vec<StoredObject>, StorageError> {
        if let Some(moved) = like.and_then(|like| self.0.moved(store, like)) {
            return self.0.threads.first().run(moved.list()).await;
        }
        let store = self.0.store(store, like)?;
        self.0.threads.first().run(async move { store.list().await }).await
    }

    async fn summary(&self, copy: &OffloadedLedger) -> Result<Option<CopySummary>, StorageError> {
        match self.index(copy).await {
            Ok(index) => {
                let entry_headers = index.entries.saturating_mul(crate::format::ENTRY_HEADER_BYTES as u64);
                let headers = entry_headers.saturating_add(index.blocks.len() as u64 * index.header_bytes);
                Ok(Some(CopySummary {
                    entries: index.entries,
                    bytes: index.data_bytes.saturating_sub(headers),
                    is_from_hulse: index.checksums.is_some(),
                    managed_ledger: index.managed_ledger,
                }))
            }
            Err(error) if error.kind == StorageErrorKind::Damaged => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// The entries of one offloaded ledger. Reads that the cache can answer stay on the caller's thread.
struct Source {
    shared: Arc<Shared>,
    copy: OffloadedLedger,
}

impl Source {
    /// Stops before an entry that was given up, even if that is the first.
    async fn read(&self, wanted: Range<u64>, max_bytes: usize) -> Result<Vec<Entry>, StorageError> {
        let (shared, thread) = (&self.shared, self.shared.threads.of(&self.copy));
        let reader = shared.reader(&self.copy).await?;
        let read = reader.read(thread, &shared.pieces, wanted, max_bytes).await;
        match &read {
            Ok(entries) => {
                let bytes: usize = entries.iter().map(|entry| entry.data.len()).sum();
                reader.counters.update(|metrics| metrics.read_bytes += bytes as u64);
            }
            // The next attempt starts afresh, because the objects or the credentials may have been repaired.
            Err(_) => {
                reader.store.note_failed_read();
                reader.counters.update(|metrics| metrics.read_errors += 1);
                shared.readers.lock().by_uuid.remove(&self.copy.context.uuid());
                shared.pieces.lock().forget(reader.id);
            }
        }
        let (mut entries, index) = (read?, reader.index(thread).await?);
        entries.truncate(entries.iter().take_while(|entry| !is_given_up(index, entry)).count());
        Ok(entries)
    }
}

#[async_trait]
impl LedgerSource for Source {
    async fn read_entries(
        &self,
        ledger: LedgerId,
        first: EntryId,
        last: EntryId,
        max_bytes: usize,
    ) -> Result<Vec<Entry>, ReadError> {
        assert!(
            ledger == self.copy.ledger && EntryId(0) <= first && first <= last,
            "read of entries {first}..={last} of ledger {ledger} from the objects of ledger {}",
            self.copy.ledger
        );
        let read = self.read(first.0 as u64..last.0 as u64 + 1, max_bytes).await;
        let entries = read.map_err(|source| ReadError::Offloaded { ledger, source })?;
        if entries.is_empty() {
            return Err(ReadError::Ledger { ledger, source: LedgerError::GivenUp { ledger, entry: first } });
        }
        Ok(entries)
    }
}
