//! A process's connection to the simulated metadata store: requests take time, and an outage loses them or their
//! answers. Watches report changes at once, also during an outage, unless [`delay_watches`] was called.
//! After that call, [`StoreConnection::set_watch_lag`] also makes them late while requests work.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use metadata::backend::Watchers;
use metadata::{
    CreateMode, Created, Expected, MemoryStore, MetadataError, MetadataStore, Node, SessionState, SessionWatch, Stat,
    Watch,
};
use parking_lot::Mutex;
use runtime::{TaskKind, random};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};

use super::steps::{self, Step};

pub(super) const SESSION_TIMEOUT: Duration = Duration::from_secs(6);

/// With [`delay_watches`], watches work again this much later than requests.
const WATCH_DELAY: Duration = Duration::from_millis(500);

thread_local! {
    static ARE_WATCHES_LATE: Cell<bool> = const { Cell::new(false) };
}

/// Makes the watches of this history report nothing during an outage. Call it before any process starts.
pub(super) fn delay_watches() {
    ARE_WATCHES_LATE.set(true);
}

/// A session, the number of its reads of each path, the number of its writes, the prefixes whose writes are stalled, the
/// watches that are delayed, and the time that is added to each trip.
pub(super) struct StoreConnection(
    pub(super) MemoryStore,
    Mutex<BTreeMap<String, u32>>,
    AtomicU64,
    Mutex<&'static [&'static str]>,
    OnceLock<LateWatches>,
    Mutex<Duration>,
);

/// The watches of a connection after [`delay_watches`]. One task feeds them all, in the order of the store's events.
#[derive(Clone, Default)]
struct LateWatches {
    watchers: Arc<Watchers>,
    /// How long an event that arrives now stays in the queue at least.
    lag: Arc<Mutex<Duration>>,
    /// The number of events that have been taken from the store into the queue. That happens at once, unless the process
    /// is frozen.
    received: Arc<AtomicU64>,
    /// The number of events that have been published to the watches.
    delivered: Arc<AtomicU64>,
}

type Answer<T> = Result<T, MetadataError>;

impl StoreConnection {
    pub(super) fn new(session: MemoryStore) -> Self {
        StoreConnection(
            session,
            Mutex::default(),
            AtomicU64::default(),
            Mutex::default(),
            OnceLock::new(),
            Mutex::default(),
        )
    }

    /// Makes each read take this much longer.
    pub(super) fn slow_down(&self, delay: Duration) {
        *self.5.lock() = delay / 2;
    }

    /// Makes the writes to paths with these prefixes wait until the next call.
    pub(super) fn stall_writes(&self, prefixes: &'static [&'static str]) {
        *self.3.lock() = prefixes;
    }

    /// Returns how often each path has been read since the last call.
    pub(super) fn take_reads(&self) -> BTreeMap<String, u32> {
        std::mem::take(&mut self.1.lock())
    }

    pub(super) fn count_write(&self) {
        self.2.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn writes(&self) -> u64 {
        self.2.load(Ordering::Relaxed)
    }

    /// Makes the watches report each change from now on this much later. No event overtakes an earlier one.
    pub(super) fn set_watch_lag(&self, lag: Duration) {
        *self.late_watches().lag.lock() = lag;
    }

    /// Returns the number of events that the watches have yet to report.
    pub(super) fn late_events(&self) -> u64 {
        let late = self.late_watches();
        late.received.load(Ordering::Relaxed) - late.delivered.load(Ordering::Relaxed)
    }

    fn late_watches(&self) -> &LateWatches {
        self.4.get().expect("the history has called `delay_watches`, and the process has started")
    }

    /// Waits for one trip over the network and for the end of an outage. Returns whether there was one.
    async fn travel(&self) -> bool {
        let delay = *self.5.lock();
        sleep(delay + Duration::from_millis(1 + random::value::<u64>() % 4)).await;
        let is_cut = || self.0.session().current().state == SessionState::Suspended;
        let was_cut = is_cut();
        while is_cut() {
            sleep(Duration::from_millis(100)).await;
        }
        was_cut
    }

    async fn read<T>(
        &self,
        operation: &'static str,
        path: &str,
        request: impl Future<Output = Answer<T>>,
    ) -> Answer<T> {
        *self.1.lock().entry(path.to_owned()).or_default() += 1;
        self.travel().await;
        steps::before_operation(|| Step::Read { operation, path: path.to_owned() }).await;
        let answer = request.await;
        self.travel().await;
        answer
    }

    async fn write<T>(
        &self,
        operation: &'static str,
        path: &str,
        request: impl Future<Output = Answer<T>>,
    ) -> Answer<T> {
        self.count_write();
        let generation = self.0.session().current().generation;
        let has_expired = || self.0.session().current().generation != generation;
        self.travel().await;
        while self.3.lock().iter().any(|prefix| path.starts_with(prefix)) {
            sleep(Duration::from_millis(100)).await;
        }
        steps::before_operation(|| Step::Write { operation, path: path.to_owned() }).await;
        if has_expired() {
            return Err(MetadataError::SessionLost);
        }
        let answer = request.await;
        if self.travel().await && has_expired() {
            return Err(MetadataError::OutcomeUnknown { reason: "the session has expired".into() });
        }
        answer
    }
}

impl LateWatches {
    fn start(store: &MemoryStore) -> LateWatches {
        let late = LateWatches::default();
        runtime::spawn(TaskKind::Job("delayed watches"), late.clone().feed(store.watch("/"), store.session()));
        late
    }

    async fn feed(self, mut all: Watch, session: SessionWatch) {
        let (sender, mut queue) = mpsc::unbounded_channel();
        let receiving = async {
            while let Some(event) = all.next().await {
                let due = Instant::now() + *self.lag.lock();
                sender.send((due, event)).expect("the queue is read until the sender is dropped");
                self.received.fetch_add(1, Ordering::Relaxed);
            }
            drop(sender);
        };
        let delivering = async {
            while let Some((due, event)) = queue.recv().await {
                if due > Instant::now() {
                    sleep_until(due).await;
                }
                if session.current().state != SessionState::Alive {
                    while session.current().state != SessionState::Alive {
                        sleep(Duration::from_millis(10)).await;
                    }
                    sleep(WATCH_DELAY).await;
                }
                self.watchers.publish(&[event]);
                self.delivered.fetch_add(1, Ordering::Relaxed);
            }
        };
        tokio::join!(biased; receiving, delivering);
        self.watchers.close();
    }
}

#[async_trait]
impl MetadataStore for StoreConnection {
    async fn get(&self, path: &str) -> Answer<Option<Node>> {
        self.read("get", path, self.0.get(path)).await
    }

    async fn put(&self, path: &str, value: Bytes, expected: Expected) -> Answer<Stat> {
        self.write("put", path, self.0.put(path, value, expected)).await
    }

    async fn create(&self, path: &str, value: Bytes, mode: CreateMode) -> Answer<Created> {
        self.write("create", path, self.0.create(path, value, mode)).await
    }

    async fn delete(&self, path: &str, expected: Expected) -> Answer<()> {
        self.write("delete", path, self.0.delete(path, expected)).await
    }

    async fn delete_recursive(&self, path: &str) -> Answer<()> {
        self.write("delete_recursive", path, self.0.delete_recursive(path)).await
    }

    async fn children(&self, path: &str) -> Answer<Vec<String>> {
        self.read("children", path, self.0.children(path)).await
    }

    async fn grandchildren(&self, path: &str) -> Answer<Vec<String>> {
        self.read("grandchildren", path, self.0.grandchildren(path)).await
    }

    async fn exists(&self, path: &str) -> Answer<bool> {
        self.read("exists", path, self.0.exists(path)).await
    }

    async fn sync_watches(&self) -> Answer<()> {
        self.exists("/").await?;
        let Some(late) = self.4.get() else { return Ok(()) };
        // A process that has just been thawed has not taken its events from the store yet.
        sleep(Duration::from_millis(1)).await;
        let received = late.received.load(Ordering::Relaxed);
        while late.delivered.load(Ordering::Relaxed) < received {
            sleep(Duration::from_millis(5)).await;
        }
        Ok(())
    }

    fn watch(&self, prefix: &str) -> Watch {
        match ARE_WATCHES_LATE.get() {
            true => self.4.get_or_init(|| LateWatches::start(&self.0)).watchers.watch(prefix),
            false => self.0.watch(prefix),
        }
    }

    fn session(&self) -> SessionWatch {
        self.0.session()
    }

    async fn close(&self) {
        self.0.close().await;
        self.4.get().inspect(|late| late.watchers.close());
    }
}
