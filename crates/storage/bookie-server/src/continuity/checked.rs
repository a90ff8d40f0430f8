//! A metadata store whose sessions are checked before they are used.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bookkeeper_proto::LedgersRoot;
use bytes::Bytes;
use metadata::{
    CreateMode, Created, Expected, MetadataError, MetadataStore, Node, SessionState, SessionWatch, Stat, Watch,
};
use rate_limit::aligned_pause;
use runtime::clock;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::{
    ContinuityError, Mark, ask_bookies, check_cluster, check_cluster_and_read, delete_if_present, node_path, read_text,
};
use crate::cluster::Cluster;

/// Interval between checks within a session, which can outlive a restore because snapshots contain sessions.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A check that takes this long may have waited for a restart of the store.
const SLOW_CHECK: Duration = Duration::from_millis(100);
/// How long a bookie that stops waits for the store.
const STOP_WAIT: Duration = Duration::from_secs(5);
/// Stands for no session generation.
const UNCHECKED: u64 = u64::MAX;

/// A store that refuses all requests while it is not the current store of this process's cluster.
pub struct CheckedStore {
    inner: Arc<dyn MetadataStore>,
    session: SessionWatch,
    cluster: Cluster,
    role: Mutex<Role>,
    checked_generation: AtomicU64,
    is_refusal_logged: AtomicBool,
}

/// Opens another connection to the same store. Its argument limits the time to connect and the time of each call.
pub type Reconnect =
    Box<dyn Fn(Duration) -> Pin<Box<dyn Future<Output = Option<Arc<dyn MetadataStore>>> + Send>> + Send + Sync>;

/// What a process compares the store with.
enum Role {
    Bookie {
        mark: Box<Mark>,
        reconnect: Reconnect,
    },
    /// `accepted` is the version of that node at startup. A client caches ledger ids, so it cannot outlive a change.
    Client {
        accepted: Option<i64>,
    },
}

impl CheckedStore {
    /// Checks the store of a bookie.
    pub async fn for_bookie(
        inner: Arc<dyn MetadataStore>,
        mark: Mark,
        reconnect: Reconnect,
    ) -> Result<Arc<Self>, ContinuityError> {
        Self::open(inner, mark.cluster.clone(), Role::Bookie { mark: Box::new(mark), reconnect }).await
    }

    /// Checks the store of a broker or of auto-recovery.
    pub async fn for_client(inner: Arc<dyn MetadataStore>, root: LedgersRoot) -> Result<Arc<Self>, ContinuityError> {
        let cluster = Cluster { instance_id: read_text(&*inner, &root.instance_id()).await?, root };
        let accepted = accepted_version(&*inner, &cluster).await?;
        Self::open(inner, cluster, Role::Client { accepted }).await
    }

    /// Whether the store was accepted although it is older, and has not been reconciled with the bookies yet.
    pub async fn is_unreconciled(&self) -> Result<bool, MetadataError> {
        self.inner.exists(&super::unreconciled_path(&self.cluster)).await
    }

    /// Keeps checking, and returns when the process must stop. Another cluster's store is only refused, so that the
    /// process continues when its own is back.
    pub async fn until_older(&self) -> ContinuityError {
        let mut requests = match &*self.role.lock().await {
            Role::Bookie { mark, .. } => Some(self.inner.watch(&mark.path("requests"))),
            Role::Client { .. } => None,
        };
        loop {
            let result = match self.session.current().state {
                SessionState::Alive => self.check(&mut *self.role.lock().await).await,
                SessionState::Suspended | SessionState::Lost => self.check_on_new_connection().await,
            };
            match result {
                Err(
                    error @ (ContinuityError::Older { .. }
                    | ContinuityError::Accepted
                    | ContinuityError::Replaced { .. }),
                ) => return error,
                Ok(()) | Err(ContinuityError::Metadata(_)) => {}
                Err(problem) => {
                    if !self.is_refusal_logged.swap(true, Ordering::Relaxed) {
                        tracing::error!(%problem, "refusing to use the metadata store");
                    }
                }
            }
            // Either branch starts the next check, and both are cancel-safe.
            runtime::select! {
                () = sleep(aligned_pause(CHECK_INTERVAL, clock::since_start())) => {}
                Some(_) = async { requests.as_mut()?.next().await } => {}
            }
        }
    }

    /// Records the clean stop of a bookie that takes no more entries. If that fails, the stop counts as a crash.
    pub async fn record_stop(&self) {
        let recording = async {
            match &mut *self.role.lock().await {
                Role::Bookie { mark, .. } if self.is_checked() => mark.record_stop(&*self.inner).await.is_ok(),
                Role::Bookie { .. } | Role::Client { .. } => false,
            }
        };
        if self.session.current().state != SessionState::Alive || timeout(STOP_WAIT, recording).await != Ok(true) {
            tracing::info!("cannot record the clean stop in the metadata store");
        }
    }

    async fn open(inner: Arc<dyn MetadataStore>, cluster: Cluster, role: Role) -> Result<Arc<Self>, ContinuityError> {
        let store = CheckedStore {
            session: inner.session(),
            inner,
            cluster,
            role: Mutex::new(role),
            checked_generation: AtomicU64::new(UNCHECKED),
            is_refusal_logged: AtomicBool::new(false),
        };
        loop {
            let checked = store.check(&mut *store.role.lock().await).await;
            match checked {
                Err(ContinuityError::Metadata(MetadataError::SessionLost | MetadataError::OutcomeUnknown { .. })) => {
                    sleep(CHECK_INTERVAL).await
                }
                checked => return checked.map(|()| Arc::new(store)),
            }
        }
    }

    fn is_checked(&self) -> bool {
        self.checked_generation.load(Ordering::Acquire) == self.session.current().generation
    }

    /// Compares, and records whether the session may be used.
    async fn check(&self, role: &mut Role) -> Result<(), ContinuityError> {
        let generation = self.session.current().generation;
        let result = self.compare(role).await;
        match result {
            Ok(()) => {
                self.checked_generation.store(generation, Ordering::Release);
                self.is_refusal_logged.store(false, Ordering::Relaxed);
            }
            Err(ContinuityError::Metadata(_)) => {}
            Err(_) => self.checked_generation.store(UNCHECKED, Ordering::Release),
        }
        result
    }

    /// In a session that is checked already, all nodes are read in one round trip. Any finding is confirmed by reading
    /// them in order, because the store may be replaced between two reads.
    async fn compare(&self, role: &mut Role) -> Result<(), ContinuityError> {
        let store = &*self.inner;
        match role {
            Role::Bookie { mark, .. } => {
                let (began, request) = (Instant::now(), mark.path("requests"));
                let is_undisturbed =
                    self.is_checked() && mark.is_undisturbed(store).await? && began.elapsed() < SLOW_CHECK;
                let is_asked = !is_undisturbed && store.exists(&request).await?;
                if !is_undisturbed {
                    mark.check_serial(store).await?;
                }
                if !self.is_checked() {
                    mark.check_session(store).await?;
                } else if is_asked || began.elapsed() >= SLOW_CHECK {
                    mark.check_newest_ledger(store).await?;
                }
                if is_asked {
                    delete_if_present(store, &request).await?;
                }
                mark.raise(store).await?;
                Ok(mark.record_progress(store).await?)
            }
            Role::Client { accepted } => {
                if self.is_checked() {
                    let path = node_path(&self.cluster, "accepted");
                    let [node] = check_cluster_and_read(store, &self.cluster, [path]).await?;
                    if node.map(|node| node.stat.version) == *accepted && self.is_checked() {
                        return Ok(());
                    }
                }
                check_cluster(store, &self.cluster).await?;
                if accepted_version(store, &self.cluster).await? != *accepted {
                    return Err(ContinuityError::Accepted);
                }
                if self.is_checked() { Ok(()) } else { ask_bookies(store, &self.cluster).await }
            }
        }
    }

    /// A connection that has seen a later revision gets no session from an older store, so a bookie needs another
    /// connection to inspect and report that store.
    async fn check_on_new_connection(&self) -> Result<(), ContinuityError> {
        let connecting = match &*self.role.lock().await {
            Role::Bookie { reconnect, .. } => reconnect(CHECK_INTERVAL),
            Role::Client { .. } => return Ok(()),
        };
        let Some(store) = connecting.await else { return Ok(()) };
        let Role::Bookie { mark, .. } = &mut *self.role.lock().await else { return Ok(()) };
        mark.check_session(&*store).await.inspect_err(|_| self.checked_generation.store(UNCHECKED, Ordering::Release))
    }

    /// Returns the store once its session is checked.
    async fn checked(&self) -> Result<&dyn MetadataStore, MetadataError> {
        while !self.is_checked() {
            let mut role = self.role.lock().await;
            if self.session.current().state != SessionState::Alive {
                return Err(MetadataError::SessionLost);
            }
            if !self.is_checked() {
                let checked = Box::pin(self.check(&mut role)).await;
                checked.map_err(|error| MetadataError::Unreachable { reason: error.to_string().into() })?;
            }
        }
        Ok(&*self.inner)
    }
}

async fn accepted_version(store: &dyn MetadataStore, cluster: &Cluster) -> Result<Option<i64>, MetadataError> {
    Ok(store.get(&node_path(cluster, "accepted")).await?.map(|node| node.stat.version))
}

#[async_trait]
impl MetadataStore for CheckedStore {
    async fn get(&self, path: &str) -> Result<Option<Node>, MetadataError> {
        self.checked().await?.get(path).await
    }

    async fn put(&self, path: &str, value: Bytes, expected: Expected) -> Result<Stat, MetadataError> {
        self.checked().await?.put(path, value, expected).await
    }

    async fn create(&self, path: &str, value: Bytes, mode: CreateMode) -> Result<Created, MetadataError> {
        self.checked().await?.create(path, value, mode).await
    }

    async fn take_sequence_number(&self, prefix: &str) -> Result<String, MetadataError> {
        self.checked().await?.take_sequence_number(prefix).await
    }

    async fn delete(&self, path: &str, expected: Expected) -> Result<(), MetadataError> {
        self.checked().await?.delete(path, expected).await
    }

    async fn delete_recursive(&self, path: &str) -> Result<(), MetadataError> {
        self.checked().await?.delete_recursive(path).await
    }

    async fn children(&self, path: &str) -> Result<Vec<String>, MetadataError> {
        self.checked().await?.children(path).await
    }

    async fn grandchildren(&self, path: &str) -> Result<Vec<String>, MetadataError> {
        self.checked().await?.grandchildren(path).await
    }

    async fn exists(&self, path: &str) -> Result<bool, MetadataError> {
        self.checked().await?.exists(path).await
    }

    async fn sync_watches(&self) -> Result<(), MetadataError> {
        self.checked().await?.sync_watches().await
    }

    fn watch(&self, prefix: &str) -> Watch {
        self.inner.watch(prefix)
    }

    fn session(&self) -> SessionWatch {
        self.inner.session()
    }

    async fn close(&self) {
        self.inner.close().await;
    }
}

#[cfg(test)]
mod tests {
    use bookie::{LogFolder, Storage, StorageConfig};
    use bookkeeper_proto::identity::Claim;
    use disk::RealDisk;

    use super::*;
    use crate::garbage::tests::UnreliableStore;

    const ROUND_TRIP: Duration = Duration::from_millis(10);

    /// Returns the stores of a client and of the bookie `b`.
    async fn open(store: &Arc<UnreliableStore>, storage: &Arc<Storage>, cluster: &Cluster) -> [Arc<CheckedStore>; 2] {
        crate::cluster::initialize(&**store, &cluster.root, "ours").await.unwrap();
        store.put(&cluster.root.cookie(&"b".into()), Bytes::new(), Expected::Any).await.unwrap();
        let mark = Mark::open(cluster.clone(), "b".into(), 1, storage.clone(), &[]).unwrap();
        let bookie = CheckedStore::for_bookie(store.clone(), mark, Box::new(|_| Box::pin(async { None }))).await;
        [CheckedStore::for_client(store.clone(), cluster.root.clone()).await.unwrap(), bookie.unwrap()]
    }

    #[tokio::test(start_paused = true)]
    async fn a_repeated_check_takes_one_round_trip_and_finds_every_change() {
        let folder = tempfile::tempdir().unwrap();
        let disk = Arc::new(RealDisk::open(folder.path().join("hulse")).unwrap());
        let log = LogFolder { path: folder.path().display().to_string(), disk: Ok(disk) };
        let storage = Arc::new(Storage::open(&StorageConfig::default(), vec![log]).unwrap().0);
        let cluster = Cluster { root: LedgersRoot::default(), instance_id: Some("ours".into()) };
        let later_claim = Claim { generation: 2, ..Claim::default() }.to_bytes();
        for (path, value, expected) in [
            (cluster.root.instance_id(), Bytes::from("theirs"), ["Err(OtherCluster", "Err(OtherCluster"]),
            (node_path(&cluster, "older"), Bytes::new(), ["Err(Older", "Err(Older"]),
            (node_path(&cluster, "accepted"), Bytes::new(), ["Err(Accepted", "Ok"]),
            (node_path(&cluster, "marks/b"), Bytes::from("0"), ["Ok", "Err(Older"]),
            (Claim::path(&cluster.root, &"b".into()), later_claim, ["Ok", "Err(Replaced"]),
        ] {
            let store = UnreliableStore::new(Some(ROUND_TRIP));
            let both = open(&store, &storage, &cluster).await;
            let check = async |checked: &CheckedStore| checked.check(&mut *checked.role.lock().await).await;
            for checked in &both {
                let began = Instant::now();
                check(checked).await.unwrap();
                assert_eq!(began.elapsed(), ROUND_TRIP);
            }
            store.put(&path, value, Expected::Any).await.unwrap();
            for (checked, expected) in both.iter().zip(expected) {
                let found = format!("{:?}", check(checked).await);
                assert!(found.starts_with(expected), "{path}: {found}");
            }
        }
        storage.close();
    }
}
