//! The client side of the BookKeeper wire protocol.
//!
//! [`RemoteBookie`] owns the connections to one bookie and turns calls into requests. `channel` manages one connection,
//! which is opened on first use and reopened with backoff after a failure. `pending` matches responses to requests,
//! `connection` does the socket I/O, `tls` sets up TLS, `answers` maps status codes to errors, `resolve` finds a
//! bookie's address, `handshake` checks who answers there, and `health` records
//! whether the bookie is unreachable or slow.
//!
//! Ordinary requests use the configured protocol version. Requests that exist only in version 3 (reading the LAC,
//! forcing, listing entries, …) and fences use a separate connection, because a Java bookie that has seen version 2 on
//! a connection accepts nothing else on it. Fences use version 3 because version 2 cannot distinguish the response to a
//! fencing read from the response to a plain read of the same entry, and only the former guarantees a durable fence.
//!
//! A thread that adds in batches, which is a broker's shard, has a connection of its own that runs on its runtime. Its
//! adds and their responses then wake no other thread, and those of all its ledgers share one write.
//!
//! Unlike most of this crate, this module needs a tokio runtime.

mod answers;
mod channel;
mod config;
mod connection;
mod handshake;
mod health;
mod pending;
mod resolve;
mod tls;

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::thread::{self, ThreadId};
use std::time::Duration;

use async_trait::async_trait;
use bookkeeper_proto::identity::Expectation;
use bookkeeper_proto::wire::{
    AddRequest, Availability, BatchReadRequest, BookieInfo, Fence, HIGH_PRIORITY, InfoRequest, LongPoll, ReadAccount,
    ReadMode, ReadRequest, Request, Response, WriteLacRequest,
};
use bookkeeper_proto::{AddOp, AddSink, BookieError, EntryHeader, EntryId, Fenced, LedgerId, MasterKey};
use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use runtime::TaskKind;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

pub use self::config::{Protocol, RemoteConfig};
pub(crate) use self::resolve::{AddressSource, Registration, resolve_from_view};
pub use self::resolve::{ResolveError, locate, resolve};
pub use self::tls::{ClientTls, RemoteTlsFiles, TlsError};

use self::answers::{check_read_status, check_write_status, copy_if_small};
use self::channel::{Channel, RequestError};
use self::health::Health;
use self::pending::AddInFlight;
use crate::{BookieAccess, ExplicitLac};

/// Number of single-entry reads that one call keeps in flight if the bookie does not support batch reads.
const READ_AHEAD: i64 = 16;

/// Minimum time between two attempts to find out whether an unreachable bookie is back.
const PROBE_INTERVAL: Duration = Duration::from_millis(200);

/// The connections to one bookie.
///
/// Dropping this value closes them; outstanding requests then fail with [`BookieError::Gone`].
pub struct RemoteBookie {
    /// The bookie's name in error messages.
    name: Arc<str>,
    config: RemoteConfig,
    /// Connections for ordinary requests. All requests of a ledger use the same one, so that adds keep their order.
    channels: Vec<Channel>,
    /// The connection of each thread that has called [`BookieAccess::add_all`].
    of_threads: RwLock<Vec<(ThreadId, Arc<Channel>)>>,
    /// The connection for requests that need version 3; `None` if the ordinary connections use version 3.
    v3: Option<Channel>,
    /// Limits the total response size of the reads in flight. One permit is one KiB.
    read_budget: Semaphore,
    /// Each has as many permits as `read_budget`. So the further reads of one tenant wait here, and not ahead of other
    /// tenants, whose topics accept no adds until their ledgers and cursors have been read.
    tenant_reads: Vec<Semaphore>,
    batch_reads: Mutex<BatchReads>,
    /// The request id of the next BATCH_READ.
    next_batch: AtomicI64,
    source: Arc<AddressSource>,
    health: Arc<Health>,
    /// When the last probe was started.
    probed: Mutex<Option<Instant>>,
    runtime: Handle,
}

/// Whether a bookie supports BATCH_READ. One that does not closes the connection, but so does one that restarts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BatchReads {
    Unknown,
    /// The last batch read was answered.
    Supported,
    Unsupported,
}

impl RemoteBookie {
    /// Creates a client for whichever bookie is at `address` (`host:port`). Connections are opened on the first request and run
    /// on `runtime`.
    pub fn new(address: &str, config: RemoteConfig, runtime: &Handle) -> RemoteBookie {
        RemoteBookie::expecting(address, Expectation::default(), config, runtime)
    }

    /// Like [`Self::new`], but only the expected bookie is used; see [`locate`].
    pub fn expecting(address: &str, expected: Expectation, config: RemoteConfig, runtime: &Handle) -> RemoteBookie {
        RemoteBookie::with_address_source(AddressSource::fixed(address, expected), config, runtime)
    }

    /// Like [`Self::new`], but `source` supplies the bookie's current address for each new connection.
    pub(crate) fn with_address_source(source: AddressSource, config: RemoteConfig, runtime: &Handle) -> RemoteBookie {
        let (name, source) = (source.name.clone(), Arc::new(source));
        let config = config.checked();
        let health = Arc::<Health>::default();
        let open = |protocol| Channel::new(source.clone(), protocol, config.clone(), health.clone(), runtime.clone());
        let read_permits = || Semaphore::new(kib(config.max_read_bytes) as usize);
        RemoteBookie {
            channels: (0..config.channels).map(|_| open(config.protocol)).collect(),
            of_threads: RwLock::default(),
            v3: (config.protocol == Protocol::V2).then(|| open(Protocol::V3)),
            read_budget: read_permits(),
            tenant_reads: (0..ReadAccount::TENANTS).map(|_| read_permits()).collect(),
            batch_reads: Mutex::new(match config.protocol {
                Protocol::V2 => BatchReads::Unknown,
                Protocol::V3 => BatchReads::Unsupported,
            }),
            next_batch: AtomicI64::new(0),
            probed: Mutex::default(),
            runtime: runtime.clone(),
            name,
            config,
            source,
            health,
        }
    }

    /// Whether the bookie is neither unreachable nor slow, as far as is known. If it was unreachable, this also tries
    /// to connect to it in the background, so that a later call notices its return.
    pub fn is_responsive(&self) -> bool {
        if self.config.cutoff.is_set() {
            return false;
        }
        if !self.health.is_unreachable() {
            return !self.health.is_slow();
        }
        let mut probed = self.probed.lock();
        if probed.is_none_or(|at| at.elapsed() >= PROBE_INTERVAL) {
            *probed = Some(Instant::now());
            let (source, health, config) = (self.source.clone(), self.health.clone(), self.config.clone());
            // The task ends by itself, at the latest after the timeout.
            runtime::spawn_on(&self.runtime, TaskKind::Job("probing a bookie"), async move {
                // The timer is created here, because the caller's runtime may end before this one.
                let connecting = Box::pin(connection::connect(&source, &config));
                if matches!(tokio::time::timeout(config.connect_timeout, connecting).await, Ok(Ok(_))) {
                    health.set_unreachable(false);
                }
            });
        }
        false
    }

    /// Checks on a new connection that this bookie answers at its address. Unlike a request, that waits for no disk, and
    /// does not fail with a connection to the bookie's previous process. The caller sets the timeout.
    ///
    /// Returns the generation of a bookie that has greeted.
    pub async fn check_identity(&self) -> std::io::Result<Option<u64>> {
        Ok(Box::pin(connection::connect(&self.source, &self.config)).await?.1)
    }

    /// Records that the bookie has just started. Connections to an earlier generation, which may still run, then close.
    pub(crate) fn has_started(&self) {
        self.health.set_unreachable(false);
        let source = self.source.clone();
        runtime::spawn_on(
            &self.runtime,
            TaskKind::Job("locating a bookie"),
            async move { drop(source.locate().await) },
        );
    }

    /// Makes everything that the bookie has journalled for `ledger` so far durable.
    pub async fn force(&self, ledger: LedgerId) -> Result<(), BookieError> {
        let timeout = self.config.add_timeout;
        let response = self.ask(self.v3(ledger), ledger, 0, Request::ForceLedger { ledger }, timeout).await?;
        check_write_status(ledger, EntryId::NONE, response.status(), &self.name)
    }

    /// Lists the entries of the ledger that the bookie holds. A Java bookie with `DbLedgerStorage` never answers this
    /// request.
    pub async fn list_entries(&self, ledger: LedgerId) -> Result<Availability, BookieError> {
        let request = Request::ListEntries { ledger };
        let response = self.ask(self.v3(ledger), ledger, 0, request, self.config.read_timeout).await?;
        check_read_status(ledger, EntryId::NONE, response.status(), &self.name)?;
        let Response::ListEntries { entries: Some(entries), .. } = response else {
            return Err(self.protocol_error(ledger, "the response contains no entry list"));
        };
        Availability::decode(&entries).map_err(|error| self.protocol_error(ledger, &error.to_string()))
    }

    /// Returns the total and free bytes of the bookie's ledger disks.
    pub async fn info(&self) -> Result<BookieInfo, BookieError> {
        // The request concerns no ledger, but errors need a ledger id.
        let ledger = LedgerId(0);
        let request = Request::BookieInfo(InfoRequest { total_disk: true, free_disk: true });
        let response = self.ask(self.v3(ledger), ledger, 0, request, self.config.read_timeout).await?;
        check_read_status(ledger, EntryId::NONE, response.status(), &self.name)?;
        match response {
            Response::BookieInfo { info, .. } => Ok(info),
            _ => Err(self.protocol_error(ledger, "the response has an unexpected type")),
        }
    }

    /// Reads the entry with the highest id that the bookie holds.
    pub async fn last_entry(&self, ledger: LedgerId) -> Result<Bytes, BookieError> {
        self.read_one(ledger, EntryId::NONE).await
    }

    /// Reads at most `count` entries starting at `first`, as many as fit into one response of `max_bytes`. Protocol
    /// version 2 only. Returns `None` if the connection was closed, as by a bookie that does not support the request.
    ///
    /// # Errors
    /// Fails if entry `first` cannot be read.
    async fn read_batch(
        &self,
        ledger: LedgerId,
        first: EntryId,
        count: i32,
        max_bytes: usize,
        account: ReadAccount,
    ) -> Result<Option<Vec<Bytes>>, BookieError> {
        let request = Request::BatchRead(BatchReadRequest {
            ledger,
            first,
            request_id: self.next_batch.fetch_add(1, Ordering::Relaxed),
            max_count: count,
            max_bytes: i64::try_from(max_bytes.min(self.config.max_frame_bytes)).unwrap_or(i64::MAX),
            fence: None,
            account,
        });
        let response = match self.channel(ledger).ask(0, request, self.config.read_timeout).await {
            Err(RequestError::Gone) => return Ok(None),
            response => response.map_err(|lost| lost.into_error(ledger))?,
        };
        *self.batch_reads.lock() = BatchReads::Supported;
        check_read_status(ledger, first, response.status(), &self.name)?;
        match response {
            // An empty response, or more entries than requested, violates the protocol.
            Response::BatchRead { entries, .. } if (1..=count as usize).contains(&entries.len()) => {
                Ok(Some(entries.into_iter().map(copy_if_small).collect()))
            }
            _ => Err(self.protocol_error(ledger, "the response contains no entries or more than requested")),
        }
    }

    async fn read_one(&self, ledger: LedgerId, entry: EntryId) -> Result<Bytes, BookieError> {
        let request = Request::Read(ReadRequest { ledger, entry, mode: ReadMode::Plain });
        let response = self.ask(self.channel(ledger), ledger, 0, request, self.config.read_timeout).await?;
        self.entry_of(ledger, entry, response)
    }

    /// Reads with several single-entry requests in flight. Stops before the first entry that cannot be read or does not
    /// fit.
    async fn read_singly(
        &self,
        ledger: LedgerId,
        first: EntryId,
        last: EntryId,
        max_bytes: usize,
    ) -> Result<Vec<Bytes>, BookieError> {
        let (mut found, mut bytes) = (Vec::new(), 0);
        let mut next = first.0;
        while next <= last.0 {
            let end = last.0.min(next + READ_AHEAD - 1);
            let mut answers = Vec::new();
            for entry in next..=end {
                let request = Request::Read(ReadRequest { ledger, entry: EntryId(entry), mode: ReadMode::Plain });
                answers.push(self.channel(ledger).ask(0, request, self.config.read_timeout));
            }
            for (entry, answer) in (next..).zip(answers) {
                let result = match answer.await {
                    Ok(response) => self.entry_of(ledger, EntryId(entry), response),
                    Err(lost) => Err(lost.into_error(ledger)),
                };
                match result {
                    Ok(entry) if found.is_empty() || bytes + entry.len() <= max_bytes => {
                        bytes += entry.len();
                        found.push(entry);
                    }
                    Err(error) if found.is_empty() => return Err(error),
                    Ok(_) | Err(_) => return Ok(found),
                }
            }
            next = end + 1;
        }
        Ok(found)
    }

    fn entry_of(&self, ledger: LedgerId, entry: EntryId, response: Response) -> Result<Bytes, BookieError> {
        check_read_status(ledger, entry, response.status(), &self.name)?;
        match response {
            Response::Read { body: Some(body), .. } => Ok(copy_if_small(body)),
            _ => Err(self.protocol_error(ledger, "the response contains no entry")),
        }
    }

    async fn ask(
        &self,
        channel: &Channel,
        ledger: LedgerId,
        priority: u32,
        request: Request,
        timeout: Duration,
    ) -> Result<Response, BookieError> {
        channel.ask(priority, request, timeout).await.map_err(|lost| lost.into_error(ledger))
    }

    fn channel(&self, ledger: LedgerId) -> &Channel {
        &self.channels[ledger.0.rem_euclid(self.channels.len() as i64) as usize]
    }

    /// Returns the calling thread's own connection, or `None` if the thread has no runtime to serve one.
    fn channel_of_thread(&self) -> Option<Arc<Channel>> {
        thread_local!(static CURRENT: ThreadId = thread::current().id());
        let current = CURRENT.with(|id| *id);
        if let Some((_, channel)) = self.of_threads.read().iter().find(|(thread, _)| *thread == current) {
            return Some(channel.clone());
        }
        let (source, config, runtime) = (self.source.clone(), self.config.clone(), Handle::try_current().ok()?);
        let channel = Arc::new(Channel::new(source, config.protocol, config, self.health.clone(), runtime));
        self.of_threads.write().push((current, channel.clone()));
        Some(channel)
    }

    fn add_on(&self, channel: &Channel, op: AddOp, sink: &Arc<dyn AddSink>) {
        let AddOp { ledger, entry, key, recovery, bytes, owner, slot } = op;
        let (is_caught_up, sync_delay_ms) = (bytes.is_caught_up(), bytes.sync_delay_ms());
        let priority = if bytes.uses_reserve() { HIGH_PRIORITY } else { 0 };
        // One contiguous buffer is both sent and returned to the sink.
        let body = bytes.into_contiguous().payload().clone();
        let request = Request::Add(AddRequest {
            ledger,
            entry,
            key,
            recovery,
            deferred_sync: false,
            is_caught_up,
            sync_delay_ms,
            body: body.clone(),
        });
        let add = AddInFlight { ledger, entry, owner, slot, body, is_held: false, sink: sink.clone() };
        channel.add(priority, request, add, self.config.add_timeout);
    }

    fn v3(&self, ledger: LedgerId) -> &Channel {
        self.v3.as_ref().unwrap_or_else(|| self.channel(ledger))
    }

    /// Waits until the budget for read responses has capacity for `bytes`.
    async fn reserve_read_bytes(&self, account: ReadAccount, bytes: usize) -> [SemaphorePermit<'_>; 2] {
        let share = kib(bytes.min(self.config.max_frame_bytes)).min(kib(self.config.max_read_bytes));
        let of_tenant = &self.tenant_reads[usize::from(account.tenant % ReadAccount::TENANTS)];
        let of_tenant = of_tenant.acquire_many(share).await.expect("the semaphore is never closed");
        [self.read_budget.acquire_many(share).await.expect("the semaphore is never closed"), of_tenant]
    }

    /// Builds the error for a response that violates the protocol.
    fn protocol_error(&self, ledger: LedgerId, what: &str) -> BookieError {
        BookieError::ReadFailed { ledger, file: self.name.clone(), detail: what.into() }
    }
}

fn kib(bytes: usize) -> u32 {
    u32::try_from(bytes >> 10).unwrap_or(u32::MAX).clamp(1, 1 << 28)
}

#[async_trait]
impl BookieAccess for RemoteBookie {
    /// An add that exceeds [`RemoteConfig::max_add_bytes`] is not sent and fails with [`BookieError::TooManyRequests`].
    fn add(&self, op: AddOp, sink: &Arc<dyn AddSink>) {
        self.add_on(self.channel(op.ledger), op, sink);
    }

    fn add_all(&self, ops: std::vec::Drain<'_, AddOp>, sink: &Arc<dyn AddSink>) {
        match self.channel_of_thread() {
            Some(channel) => ops.for_each(|op| self.add_on(&channel, op, sink)),
            None => ops.for_each(|op| self.add(op, sink)),
        }
    }

    fn is_remote(&self) -> bool {
        true
    }

    fn is_slow(&self) -> bool {
        self.health.is_slow()
    }

    async fn read(
        &self,
        ledger: LedgerId,
        first: EntryId,
        last: EntryId,
        max_bytes: usize,
    ) -> Result<Vec<Bytes>, BookieError> {
        self.read_for(ReadAccount::default(), ledger, first, last, max_bytes).await
    }

    async fn read_for(
        &self,
        account: ReadAccount,
        ledger: LedgerId,
        first: EntryId,
        last: EntryId,
        max_bytes: usize,
    ) -> Result<Vec<Bytes>, BookieError> {
        let _permits = self.reserve_read_bytes(account, max_bytes).await;
        let count = i32::try_from(last.0 - first.0 + 1).unwrap_or(i32::MAX);
        let before = *self.batch_reads.lock();
        if count == 1 || before == BatchReads::Unsupported {
            return self.read_singly(ledger, first, last, max_bytes).await;
        }
        if let Some(found) = self.read_batch(ledger, first, count, max_bytes, account).await? {
            return Ok(found);
        }
        let found = self.read_singly(ledger, first, last, max_bytes).await?;
        // All reads that one closed connection fails count as one, because they began in the same state.
        let mut batch_reads = self.batch_reads.lock();
        if *batch_reads == before {
            *batch_reads = if before == BatchReads::Supported { BatchReads::Unknown } else { BatchReads::Unsupported };
        }
        Ok(found)
    }

    async fn fence(&self, ledger: LedgerId, key: MasterKey) -> Result<Fenced, BookieError> {
        let mode = ReadMode::Fence(Fence { key: Some(key) });
        let request = Request::Read(ReadRequest { ledger, entry: EntryId::NONE, mode });
        let response = self.ask(self.v3(ledger), ledger, HIGH_PRIORITY, request, self.config.read_timeout).await?;
        let body = match check_read_status(ledger, EntryId::NONE, response.status(), &self.name) {
            Ok(()) => match response {
                Response::Read { body: Some(body), .. } => copy_if_small(body),
                _ => return Err(self.protocol_error(ledger, "the response contains no entry")),
            },
            // A Java bookie reports an absence before its fence is durable. A force makes the journalled fence durable.
            Err(error) if error.proves_absence() => {
                self.force(ledger).await?;
                return Ok(Fenced { last_add_confirmed: EntryId::NONE, last_entry: None });
            }
            Err(error) => return Err(error),
        };
        let header = EntryHeader::decode(&body).map_err(|error| self.protocol_error(ledger, &error.to_string()))?;
        Ok(Fenced { last_add_confirmed: header.last_add_confirmed, last_entry: Some(body) })
    }

    async fn read_lac(&self, ledger: LedgerId) -> Result<EntryId, BookieError> {
        let request = Request::Read(ReadRequest { ledger, entry: EntryId::NONE, mode: ReadMode::Plain });
        let response = self.ask(self.v3(ledger), ledger, 0, request, self.config.read_timeout).await?;
        check_read_status(ledger, EntryId::NONE, response.status(), &self.name)?;
        let Response::Read { max_lac, body: Some(body), .. } = response else {
            return Err(self.protocol_error(ledger, "the response contains no entry"));
        };
        let header = EntryHeader::decode(&body).map_err(|error| self.protocol_error(ledger, &error.to_string()))?;
        Ok(header.last_add_confirmed.max(max_lac.unwrap_or(EntryId::NONE)))
    }

    async fn next_confirmed(
        &self,
        ledger: LedgerId,
        previous: EntryId,
        timeout: Duration,
    ) -> Result<(EntryId, Option<Bytes>), BookieError> {
        let timeout_ms = Some(i64::try_from(timeout.as_millis()).unwrap_or(i64::MAX));
        let mode = ReadMode::LongPoll(LongPoll { previous_lac: previous, timeout_ms, piggyback: true });
        let request = Request::Read(ReadRequest { ledger, entry: EntryId::NONE, mode });
        let request_timeout = self.config.read_timeout.saturating_add(timeout);
        let response = self.ask(self.v3(ledger), ledger, 0, request, request_timeout).await?;
        check_read_status(ledger, previous.next(), response.status(), &self.name)?;
        match response {
            Response::Read { max_lac, body, .. } => Ok((max_lac.unwrap_or(previous), body.map(copy_if_small))),
            _ => Err(self.protocol_error(ledger, "the response has an unexpected type")),
        }
    }

    async fn write_lac(&self, lac: ExplicitLac) -> Result<(), BookieError> {
        let ExplicitLac { ledger, key, lac, body } = lac;
        let request = Request::WriteLac(WriteLacRequest { ledger, lac, key, body });
        let response = self.ask(self.v3(ledger), ledger, 0, request, self.config.add_timeout).await?;
        check_write_status(ledger, EntryId::NONE, response.status(), &self.name)
    }

    /// Does nothing: a remote bookie detects deleted ledgers through the metadata store.
    async fn forget(&self, _ledger: LedgerId) -> Result<(), BookieError> {
        Ok(())
    }
}
