//! An in-process test cluster: an in-memory metadata store, bookies on simulated disks with real ports, and daemons
//! with their own sessions.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use auto_recovery::auditor::{AuditorConfig, Check, ElectionProtocol};
use auto_recovery::fragments::{all_fragments, bookie_at, entries_at};
use auto_recovery::worker::DeferralConfig;
use auto_recovery::{Bookies, Catalog, Daemon, DaemonConfig, Locks, Stats, UnderReplication, WorkerConfig};
use bookie::{BookieConfig, LogFolder, Storage, StorageConfig};
use bookie_server::wire::{DiskSpace, Server, Space, WireConfig, WireStats};
use bookkeeper_proto::{
    AddDone, AddOp, AddSink, BookieId, Digester, EnsembleSlotId, EntryBuf, EntryHeader, EntryId, EntryView, LedgerId,
    LedgerMetadata, LedgersRoot, MasterKey,
};
use bytes::Bytes;
use disk::simulated::SimDisk;
use ledger::directory::RemoteBookies;
use ledger::placement::{Policy, RACKS_PATH};
use ledger::remote::RemoteConfig;
use ledger::{Ledgers, LedgersConfig, Quorums};
use metadata::{CreateMode, Expected, MemoryStore, MetadataStore};
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::runtime::Runtime;

const TIMEOUT: Duration = Duration::from_secs(30);

struct FixedSpace;

impl DiskSpace for FixedSpace {
    fn space(&self) -> io::Result<Space> {
        Ok(Space { total_bytes: 100, free_bytes: 60 })
    }
}

/// A bookie on a simulated disk. It must be started and stopped outside any runtime.
pub(crate) struct Bookie {
    server: Server,
    pub(crate) storage: Arc<Storage>,
}

impl Bookie {
    /// Starts a bookie at `address`, or on a free port if that is `None`.
    pub(crate) fn start(seed: u64, address: Option<&str>) -> Bookie {
        let folder = LogFolder { path: "/log".to_owned(), disk: Ok(Arc::new(SimDisk::new(seed))) };
        let log = BookieConfig { segment_bytes: 16 << 20, reserve_bytes: 0, ..BookieConfig::default() };
        let config = StorageConfig { log, ..StorageConfig::default() };
        let storage = Arc::new(Storage::open(&config, vec![folder]).unwrap().0);
        let address = address.unwrap_or("127.0.0.1:0").parse().unwrap();
        let config = WireConfig { address, io_threads: 1, ..WireConfig::default() };
        let stats = Arc::new(WireStats::default());
        let server = Server::start(config, storage.clone(), &stats, Arc::new(FixedSpace)).unwrap();
        Bookie { server, storage }
    }
}

pub(crate) struct Cluster {
    runtime: Runtime,
    store: Arc<MemoryStore>,
    /// The bookies by index; `None` for one that is stopped.
    pub(crate) bookies: Vec<Option<Bookie>>,
    pub(crate) addresses: Vec<String>,
    /// How the daemons that start from now on elect their auditor.
    pub(crate) election: ElectionProtocol,
}

/// A daemon with the session that its nodes belong to.
pub(crate) struct RunningDaemon {
    daemon: Daemon,
    store: Arc<MemoryStore>,
    pub(crate) stats: Arc<Stats>,
}

pub(crate) fn worker_config() -> WorkerConfig {
    let waits = DeferralConfig {
        open_ledger: Duration::from_millis(100),
        initial_backoff: Duration::from_millis(100),
        max_backoff: Duration::from_secs(1),
    };
    WorkerConfig {
        holder: "host".to_owned(),
        waits,
        batch_size: 10,
        bytes_per_second: None,
        policy: Policy::default(),
        repairs_placement: false,
    }
}

impl Cluster {
    pub(crate) fn start(count: usize) -> Cluster {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let store = Arc::new(MemoryStore::new());
        runtime.block_on(ledger::initialize(&*store, "instance")).unwrap();
        let bookies: Vec<Bookie> = (0..count).map(|seed| Bookie::start(seed as u64, None)).collect();
        let addresses = bookies.iter().map(|bookie| bookie.server.local_addr().to_string()).collect();
        let cluster = Cluster {
            runtime,
            store,
            bookies: bookies.into_iter().map(Some).collect(),
            addresses,
            election: ElectionProtocol::BookKeeper,
        };
        (0..count).for_each(|index| cluster.register(index));
        cluster
    }

    pub(crate) fn end(self) {
        drop(self.runtime);
        self.bookies.into_iter().flatten().for_each(|bookie| bookie.server.shutdown());
    }

    pub(crate) fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        self.runtime.block_on(future)
    }

    pub(crate) fn id(&self, index: usize) -> BookieId {
        BookieId(self.addresses[index].clone())
    }

    pub(crate) fn register(&self, index: usize) {
        let path = LedgersRoot::default().writable_bookie(&self.id(index));
        self.block_on(self.store.create(&path, Bytes::new(), CreateMode::Ephemeral)).unwrap();
    }

    pub(crate) fn unregister(&self, index: usize) {
        let path = LedgersRoot::default().writable_bookie(&self.id(index));
        self.block_on(self.store.delete(&path, Expected::Any)).unwrap();
    }

    /// Stops a bookie and removes its registration.
    pub(crate) fn kill(&mut self, index: usize) {
        self.bookies[index].take().unwrap().server.shutdown();
        self.unregister(index);
    }

    pub(crate) fn catalog(&self) -> Catalog {
        Catalog { store: self.store.clone(), root: LedgersRoot::default() }
    }

    pub(crate) fn nodes(&self) -> UnderReplication {
        UnderReplication::new(self.store.clone(), &LedgersRoot::default())
    }

    pub(crate) fn bookies(&self) -> Arc<dyn Bookies> {
        let (store, runtime) = (self.store.clone(), self.runtime.handle().clone());
        Arc::new(RemoteBookies::new(store, LedgersRoot::default(), RemoteConfig::default(), runtime))
    }

    /// Writes the rack configuration, with one rack per bookie in index order.
    pub(crate) fn put_racks(&self, racks: &[&str]) {
        let racks = self.addresses.iter().zip(racks);
        let racks: Vec<String> = racks.map(|(id, rack)| format!(r#""{id}": {{"rack": "{rack}"}}"#)).collect();
        let value = format!(r#"{{"default": {{{}}}}}"#, racks.join(","));
        self.block_on(self.store.put(RACKS_PATH, value.into(), Expected::Any)).unwrap();
    }

    pub(crate) fn daemon(&self, id: &str, delay_seconds: u32) -> RunningDaemon {
        self.daemon_with(id, delay_seconds, worker_config())
    }

    pub(crate) fn daemon_with(&self, id: &str, delay_seconds: u32, worker: WorkerConfig) -> RunningDaemon {
        let store = Arc::new(self.store.connect());
        let config = DaemonConfig {
            id: id.into(),
            election: self.election,
            auditor: AuditorConfig {
                bookie_check_interval: Some(Duration::from_secs(3600)),
                check_intervals: Check::ALL.map(|check| (check, Duration::from_secs(3600))).into(),
            },
            lost_bookie_recovery_delay: delay_seconds,
            stores_mark_time: true,
            worker,
        };
        let stats = Arc::new(Stats::default());
        let started = Daemon::start(store.clone(), LedgersRoot::default(), self.bookies(), config, stats.clone());
        RunningDaemon { daemon: self.block_on(started).unwrap(), store, stats }
    }

    pub(crate) fn value_at(&self, path: &str) -> Option<Bytes> {
        self.block_on(self.store.get(path)).unwrap().map(|node| node.value)
    }

    pub(crate) fn stop(&self, running: RunningDaemon) {
        self.block_on(running.daemon.stop());
    }

    pub(crate) fn crash(&self, running: RunningDaemon) {
        drop(running.daemon);
        running.store.lose_session();
    }

    /// Locks a ledger, for tests that use a repairer without a worker.
    pub(crate) fn lock(&self, ledger: LedgerId) {
        assert!(self.block_on(Locks::new(self.nodes(), "test".to_owned(), 0).claim(ledger)).unwrap());
    }

    /// Resets the check times, so that the next auditor runs all checks immediately.
    pub(crate) fn forget_checks(&self) {
        self.block_on(async {
            for check in Check::ALL {
                self.nodes().set_checked_ms(check, 0).await.unwrap();
            }
        });
    }

    pub(crate) fn trigger_audit(&self) {
        self.block_on(self.nodes().trigger_audit()).unwrap();
    }

    /// Runs the daemons until the condition holds.
    #[track_caller]
    pub(crate) fn wait(&self, what: &str, mut holds: impl AsyncFnMut(&Cluster) -> bool) {
        let waiting = async {
            while !holds(self).await {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        let ended = self.block_on(async { tokio::time::timeout(TIMEOUT, waiting).await });
        assert!(ended.is_ok(), "waited in vain: {what}");
    }

    pub(crate) async fn ledgers_of(&self, bookie: &BookieId) -> Vec<LedgerId> {
        self.catalog().index().await.unwrap().remove(bookie).unwrap_or_default()
    }

    pub(crate) async fn marks(&self) -> Vec<LedgerId> {
        self.nodes().list().await.unwrap().into_iter().map(|(ledger, _)| ledger).collect()
    }

    pub(crate) fn metadata(&self, ledger: LedgerId) -> LedgerMetadata {
        self.block_on(self.catalog().find(ledger)).unwrap().unwrap().metadata
    }

    /// Writes a closed ledger on the first bookies. Entry `n` contains `payload n`.
    pub(crate) fn write_ledger(&self, ensemble: usize, write: u32, entries: usize) -> LedgerId {
        self.write_ledger_over(&(0..ensemble).collect::<Vec<_>>(), write, entries)
    }

    pub(crate) fn write_ledger_over(&self, indexes: &[usize], write: u32, entries: usize) -> LedgerId {
        self.write(indexes, write, write, entries, true)
    }

    /// Writes a ledger and abandons it without closing it.
    pub(crate) fn write_open_ledger(&self, ensemble: usize, write: u32, ack: u32, entries: usize) -> LedgerId {
        self.write(&(0..ensemble).collect::<Vec<_>>(), write, ack, entries, false)
    }

    fn write(&self, indexes: &[usize], write: u32, ack: u32, entries: usize, close: bool) -> LedgerId {
        self.block_on(async {
            let bookies = self.bookies();
            let mut reached = Vec::new();
            for index in indexes {
                reached.push((self.id(*index), bookies.reach(&self.id(*index)).await.unwrap()));
            }
            let quorums = Quorums::new(indexes.len() as u32, write, ack).unwrap();
            let config = LedgersConfig { quorums, password: Bytes::from_static(b"secret"), ..LedgersConfig::default() };
            let ledgers = Ledgers::new(self.store.clone(), reached, config, StdRng::seed_from_u64(1));
            let mut written = ledgers.write(Vec::new()).await.unwrap();
            let ledger = written.ledger();
            for entry in 0..entries {
                written.add(payload(entry as i64)).unwrap();
            }
            // Wait until every bookie has answered, not only an ack quorum.
            for _ in 0..entries * write as usize {
                written.progress().await;
            }
            if close {
                written.close().await.unwrap();
            }
            ledger
        })
    }

    /// Whole entries as a bookie holds them.
    pub(crate) fn entries(&self, index: usize, ledger: LedgerId, last: i64) -> Vec<Bytes> {
        self.block_on(async {
            let bookie = self.bookies().reach(&self.id(index)).await.unwrap();
            bookie.read(ledger, EntryId(0), EntryId(last), 1 << 20).await.unwrap()
        })
    }

    /// Writes entries directly to a bookie, bypassing the ledger's writer.
    pub(crate) fn write_entries(&self, index: usize, entries: &[Bytes]) {
        self.block_on(async {
            let bookie = self.bookies().reach(&self.id(index)).await.unwrap();
            let (sender, mut completions) = tokio::sync::mpsc::unbounded_channel();
            let sink: Arc<dyn AddSink> = Arc::new(CompletionSink(sender));
            for entry in entries {
                let bytes = EntryBuf::verbatim(entry.clone()).unwrap();
                let (EntryHeader { ledger, entry, .. }, key) = (bytes.header(), MasterKey::from_password(b"secret"));
                bookie
                    .add(AddOp { ledger, entry, key, recovery: true, bytes, owner: 0, slot: EnsembleSlotId(0) }, &sink);
            }
            for _ in entries {
                completions.recv().await.unwrap().result.unwrap();
            }
        });
    }

    /// Asserts that every bookie in the ledger's metadata is running and holds all entries of its fragments.
    pub(crate) fn check_every_replica(&self, ledger: LedgerId, entries: usize) {
        let metadata = self.metadata(ledger);
        let digester = Digester::new(metadata.digest.unwrap(), b"secret");
        let bookies = self.bookies();
        let mut replicas: BTreeMap<i64, u32> = BTreeMap::new();
        for fragment in all_fragments(&metadata) {
            let id = bookie_at(&metadata, fragment);
            let index = self.addresses.iter().position(|address| *address == id.0).unwrap();
            assert!(self.bookies[index].is_some(), "ledger {ledger} lies on {id}, which is gone");
            for entry in entries_at(&metadata, fragment) {
                let read = async { bookies.reach(id).await.unwrap().read(ledger, entry, entry, 1 << 20).await };
                let bytes = self.block_on(read).unwrap_or_else(|error| panic!("{ledger} {entry} on {id}: {error}"));
                let view = EntryView::parse(bytes[0].clone(), digester.digest_type()).unwrap();
                view.check_identity(ledger, entry).unwrap();
                view.check_digest(&digester).unwrap();
                assert_eq!(view.payload(), payload(entry.0));
                *replicas.entry(entry.0).or_default() += 1;
            }
        }
        assert_eq!(replicas.len(), entries);
        assert!(replicas.values().all(|count| *count == metadata.write_quorum), "{ledger}: {replicas:?}");
    }
}

struct CompletionSink(tokio::sync::mpsc::UnboundedSender<AddDone>);

impl AddSink for CompletionSink {
    fn added(&self, done: Vec<AddDone>) {
        done.into_iter().for_each(|done| self.0.send(done).unwrap());
    }
}

fn payload(entry: i64) -> Bytes {
    Bytes::from(format!("payload {entry}"))
}
