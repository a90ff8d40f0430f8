//! Tests of garbage collection against metadata stores that change, fail or omit nodes.

use std::collections::BTreeSet;
use std::time::Duration;

use bookkeeper_proto::{EntryId, LedgerMetadata, LedgerState, LedgersRoot, Segment};
use bytes::Bytes;
use metadata::{CreateMode, Created, Expected, MemoryStore, Node, SessionWatch, Stat, Watch};
use parking_lot::Mutex;

use super::*;

const INSTANCE: &str = "instance";

/// The ledgers of a bookie, in memory.
#[derive(Default)]
struct MemoryLedgers {
    ledgers: Mutex<BTreeSet<LedgerId>>,
    /// Every copy leaves a fence.
    fences: Mutex<BTreeSet<LedgerId>>,
    refuses: Mutex<bool>,
}

/// Holders that give one answer about all ledgers, and count the questions.
struct FixedHolders(Result<bool, SilentBookie>, Mutex<u32>);

#[async_trait]
impl Holders for FixedHolders {
    async fn have_all_entries(&self, _: LedgerId, _: &LedgerMetadata) -> Result<bool, SilentBookie> {
        *self.1.lock() += 1;
        self.0.clone()
    }
}

#[async_trait]
impl LocalLedgers for MemoryLedgers {
    fn ledgers(&self) -> Vec<LedgerId> {
        self.ledgers.lock().iter().copied().collect()
    }

    fn kept_fences(&self) -> Vec<LedgerId> {
        self.fences.lock().iter().copied().collect()
    }

    async fn delete_copy(&self, ledger: LedgerId) -> Result<(), BookieError> {
        self.delete(ledger).await?;
        self.fences.lock().insert(ledger);
        Ok(())
    }

    async fn delete(&self, ledger: LedgerId) -> Result<(), BookieError> {
        if *self.refuses.lock() {
            return Err(BookieError::Gone { ledger });
        }
        self.ledgers.lock().remove(&ledger);
        self.fences.lock().remove(&ledger);
        Ok(())
    }
}

type Failure = Box<dyn Fn(&str, &str) -> bool + Send + Sync>;

/// A metadata store that fails or hides nodes as a test specifies.
pub(crate) struct UnreliableStore {
    inner: MemoryStore,
    /// How long it takes to read a node.
    latency: Option<Duration>,
    /// Selects the calls that fail, by operation and path.
    fails: Mutex<Failure>,
    hides: Mutex<Failure>,
    /// Selects the calls that take effect but lose their response.
    loses: Mutex<Failure>,
}

impl UnreliableStore {
    pub(crate) fn new(latency: Option<Duration>) -> Arc<Self> {
        let never = || -> Failure { Box::new(|_, _| false) };
        let [fails, hides, loses] = [never(), never(), never()].map(Mutex::new);
        Arc::new(UnreliableStore { inner: MemoryStore::new(), latency, fails, hides, loses })
    }

    async fn delay(&self) {
        if let Some(latency) = self.latency {
            tokio::time::sleep(latency).await;
        }
    }

    fn check(&self, operation: &str, path: &str) -> Result<(), MetadataError> {
        if (self.fails.lock())(operation, path) { Err(MetadataError::SessionLost) } else { Ok(()) }
    }

    fn answer<T>(&self, operation: &str, path: &str, result: Result<T, MetadataError>) -> Result<T, MetadataError> {
        if (self.loses.lock())(operation, path) {
            return Err(MetadataError::OutcomeUnknown { reason: "test".into() });
        }
        result
    }
}

#[async_trait]
impl MetadataStore for UnreliableStore {
    async fn get(&self, path: &str) -> Result<Option<Node>, MetadataError> {
        self.delay().await;
        self.check("get", path)?;
        if (self.hides.lock())("get", path) { Ok(None) } else { self.inner.get(path).await }
    }
    async fn put(&self, path: &str, value: Bytes, expected: Expected) -> Result<Stat, MetadataError> {
        self.inner.put(path, value, expected).await
    }
    async fn create(&self, path: &str, value: Bytes, mode: CreateMode) -> Result<Created, MetadataError> {
        self.check("create", path)?;
        let created = self.inner.create(path, value, mode).await;
        self.answer("create", path, created)
    }
    async fn delete(&self, path: &str, expected: Expected) -> Result<(), MetadataError> {
        self.check("delete", path)?;
        let deleted = self.inner.delete(path, expected).await;
        self.answer("delete", path, deleted)
    }
    async fn delete_recursive(&self, path: &str) -> Result<(), MetadataError> {
        self.inner.delete_recursive(path).await
    }
    async fn children(&self, path: &str) -> Result<Vec<String>, MetadataError> {
        self.check("children", path)?;
        if (self.hides.lock())("children", path) { Ok(Vec::new()) } else { self.inner.children(path).await }
    }
    async fn exists(&self, path: &str) -> Result<bool, MetadataError> {
        self.delay().await;
        self.inner.exists(path).await
    }
    fn watch(&self, prefix: &str) -> Watch {
        self.inner.watch(prefix)
    }
    fn session(&self) -> SessionWatch {
        self.inner.session()
    }
}

struct Fixture {
    store: Arc<UnreliableStore>,
    held: Arc<MemoryLedgers>,
    collector: Collector,
}

const LONG_ID: i64 = 5_000_000_000;

impl Fixture {
    /// A bookie that holds the ledgers 1 to 4 and one with a long id, all of which have metadata.
    async fn new() -> Fixture {
        let store = UnreliableStore::new(None);
        let root = LedgersRoot::default();
        crate::cluster::initialize(&*store, &root, INSTANCE).await.unwrap();
        for path in ["/ledgers/available/other:1", "/ledgers/available/readonly/third:1"] {
            store.put(path, Bytes::new(), Expected::Absent).await.unwrap();
        }
        let held = Arc::new(MemoryLedgers::default());
        let cluster = Cluster { root, instance_id: Some(INSTANCE.to_owned()) };
        let config = GarbageConfig { passes: 2, max_share: 0.5, always_allowed: 0, reads_per_second: u32::MAX };
        let collector = Collector::new(store.clone(), cluster, "me:1".into(), held.clone(), config);
        let collector = collector.asking(Arc::new(FixedHolders(Ok(true), Mutex::default())));
        let fixture = Fixture { store, held, collector };
        for ledger in [1, 2, 3, 4, LONG_ID] {
            fixture.held.ledgers.lock().insert(LedgerId(ledger));
            fixture.put(ledger, Bytes::new()).await;
        }
        fixture
    }

    async fn put(&self, ledger: i64, metadata: Bytes) {
        self.store.put(&LedgersRoot::default().ledger(LedgerId(ledger)), metadata, Expected::Any).await.unwrap();
    }

    async fn remove(&self, ledger: i64) {
        self.store.delete(&LedgersRoot::default().ledger(LedgerId(ledger)), Expected::Any).await.unwrap();
    }

    fn held(&self) -> Vec<i64> {
        self.held.ledgers().iter().map(|ledger| ledger.0).collect()
    }

    fn fail(&self, fails: impl Fn(&str, &str) -> bool + Send + Sync + 'static) {
        *self.store.fails.lock() = Box::new(fails);
    }

    fn hide(&self, hides: impl Fn(&str, &str) -> bool + Send + Sync + 'static) {
        *self.store.hides.lock() = Box::new(hides);
    }
}

#[tokio::test]
async fn a_ledger_is_deleted_after_it_was_missing_twice() {
    let mut fixture = Fixture::new().await;
    fixture.remove(2).await;
    assert_eq!(fixture.collector.pass().await.unwrap(), 0);
    // The metadata comes back, as after a restore, which resets the count.
    fixture.put(2, Bytes::new()).await;
    assert_eq!(fixture.collector.pass().await.unwrap(), 0);
    fixture.remove(2).await;
    fixture.remove(LONG_ID).await;
    assert_eq!(fixture.collector.pass().await.unwrap(), 0);
    assert_eq!(fixture.collector.pass().await.unwrap(), 2);
    assert_eq!(fixture.held(), [1, 3, 4]);
}

#[tokio::test]
async fn both_forms_of_paths_count() {
    let mut fixture = Fixture::new().await;
    // As a bookie with the layout `longhierarchical` would look for it.
    fixture.remove(3).await;
    fixture.store.put("/ledgers/000/0000/0000/0000/L0003", Bytes::new(), Expected::Absent).await.unwrap();
    for _ in 0..3 {
        assert_eq!(fixture.collector.pass().await.unwrap(), 0);
    }
    assert_eq!(fixture.held(), [1, 2, 3, 4, LONG_ID]);
}

#[tokio::test]
async fn whatever_fails_nothing_is_deleted() {
    let fails = |fixture: &Fixture, operation: &'static str, part: &'static str| {
        fixture.fail(move |of, path| of == operation && path.ends_with(part));
    };
    for (operation, part) in [
        ("children", "/ledgers"),
        ("children", "/ledgers/00"),
        ("children", "/00/0000"),
        ("children", "/0050/0000"),
        ("get", "INSTANCEID"),
        ("get", "/ledgers/00/0000/L0002"),
        ("get", "/ledgers/000/0000/0000/0000/L0002"),
    ] {
        let mut fixture = Fixture::new().await;
        fixture.remove(2).await;
        fixture.collector.pass().await.unwrap();
        fails(&fixture, operation, part);
        for _ in 0..2 {
            let error = fixture.collector.pass().await.unwrap_err();
            assert!(matches!(error, GarbageError::Metadata { .. }), "{operation} {part}: {error}");
        }
        assert_eq!(fixture.held().len(), 5, "{operation} {part}");
        // Failed passes do not count, and the pass before them still does.
        fixture.fail(|_, _| false);
        assert_eq!(fixture.collector.pass().await.unwrap(), 1, "{operation} {part}");
    }
}

#[tokio::test]
async fn incomplete_listings_are_detected() {
    for hidden in ["/ledgers/00", "/ledgers/00/0000", "/ledgers/000/0000"] {
        let mut fixture = Fixture::new().await;
        fixture.collector.config.max_share = 1.0;
        fixture.hide(move |of, path| of == "children" && path == hidden);
        fixture.collector.pass().await.unwrap();
        for _ in 0..2 {
            let error = fixture.collector.pass().await.unwrap_err();
            assert!(matches!(error, GarbageError::Contradiction { .. }), "{hidden}: {error}");
        }
        assert_eq!(fixture.held().len(), 5, "{hidden}");
    }
}

#[tokio::test]
async fn a_parent_that_vanishes_with_its_last_ledger_is_no_failure() {
    let mut fixture = Fixture::new().await;
    // Java clients delete parents that became empty, here between the listing of the root and that of the parent.
    for path in ["0000/L0000", "0000", ""].map(|below| format!("/ledgers/000/0000/0050/{below}")) {
        fixture.store.delete(path.trim_end_matches('/'), Expected::Any).await.unwrap();
    }
    assert_eq!(fixture.collector.pass().await.unwrap(), 0);
    assert_eq!(fixture.collector.pass().await.unwrap(), 1);
    assert_eq!(fixture.held(), [1, 2, 3, 4]);
}

#[tokio::test]
async fn another_or_an_empty_cluster_proves_nothing() {
    let mut fixture = Fixture::new().await;
    fixture.remove(2).await;
    fixture.collector.pass().await.unwrap();
    fixture.store.put("/ledgers/INSTANCEID", Bytes::from("other"), Expected::Any).await.unwrap();
    let error = fixture.collector.pass().await.unwrap_err().to_string();
    assert!(error.contains("now `other`") && error.contains("belongs to `instance`"), "{error}");
    fixture.store.delete("/ledgers/INSTANCEID", Expected::Any).await.unwrap();
    assert!(matches!(fixture.collector.pass().await, Err(GarbageError::OtherCluster { .. })));
    assert_eq!(fixture.held().len(), 5);

    let mut fixture = Fixture::new().await;
    fixture.collector.config.max_share = 1.0;
    for ledger in [1, 2, 3, 4, LONG_ID] {
        fixture.remove(ledger).await;
    }
    for _ in 0..3 {
        assert!(matches!(fixture.collector.pass().await, Err(GarbageError::Empty)));
    }
    assert_eq!(fixture.held().len(), 5);
}

#[tokio::test]
async fn a_tree_that_is_not_understood_proves_nothing() {
    let mut fixture = Fixture::new().await;
    fixture.remove(2).await;
    fixture.store.put("/ledgers/L0000000077", Bytes::new(), Expected::Any).await.unwrap();
    for _ in 0..3 {
        assert!(matches!(fixture.collector.pass().await, Err(GarbageError::Tree(_))));
    }
    assert_eq!(fixture.held().len(), 5);
}

#[tokio::test]
async fn too_many_missing_ledgers_stop_the_pass() {
    let mut fixture = Fixture::new().await;
    for ledger in [1, 2, 3] {
        fixture.remove(ledger).await;
    }
    fixture.collector.pass().await.unwrap();
    let error = fixture.collector.pass().await.unwrap_err().to_string();
    assert!(
        error.contains("3 of this bookie's 5 ledgers") && error.contains("gcMaxShareOfLedgersAtOnce=0.5"),
        "{error}"
    );
    assert_eq!(fixture.held().len(), 5);
    fixture.collector.config.max_share = 0.6;
    assert_eq!(fixture.collector.pass().await.unwrap(), 3);
}

#[tokio::test]
async fn a_deletion_that_fails_is_tried_again() {
    let mut fixture = Fixture::new().await;
    fixture.remove(2).await;
    fixture.collector.pass().await.unwrap();
    *fixture.held.refuses.lock() = true;
    assert!(matches!(fixture.collector.pass().await, Err(GarbageError::Delete { .. })));
    *fixture.held.refuses.lock() = false;
    assert_eq!(fixture.collector.pass().await.unwrap(), 1);
}

fn metadata(state: LedgerState, bookies: &[&str]) -> Bytes {
    let segment =
        |first_entry, bookie: &&str| Segment { first_entry: EntryId(first_entry), bookies: vec![(*bookie).into()] };
    let metadata = LedgerMetadata {
        ensemble_size: 1,
        write_quorum: 1,
        ack_quorum: 1,
        state,
        segments: bookies.iter().zip(0..).map(|(bookie, first)| segment(first, bookie)).collect(),
        digest: None,
        password: None,
        created_ms: None,
        custom: Vec::new(),
        creator_token: None,
    };
    metadata.encode()
}

#[tokio::test]
async fn over_replicated_ledgers_are_deleted() {
    const CLOSED: LedgerState = LedgerState::Closed { last_entry: EntryId(7), length: 70 };
    for (value, deleted) in [
        (metadata(CLOSED, &["other:1", "third:1"]), 1),
        (metadata(CLOSED, &["other:1", "me:1"]), 0),
        (metadata(CLOSED, &["down:1", "other:1"]), 0),
        (metadata(LedgerState::Open, &["other:1"]), 0),
        (metadata(LedgerState::InRecovery, &["other:1"]), 0),
        (Bytes::from("gibberish"), 0),
    ] {
        let mut fixture = Fixture::new().await;
        fixture.put(3, value.clone()).await;
        let lock = "/ledgers/underreplication/locks/urL0000000003";
        // A replication worker holds the ledger's lock.
        fixture.store.put(lock, Bytes::new(), Expected::Absent).await.unwrap();
        assert_eq!(fixture.collector.pass_over_replicated().await.unwrap(), 0);
        fixture.store.delete(lock, Expected::Any).await.unwrap();
        assert_eq!(fixture.collector.pass_over_replicated().await.unwrap(), deleted, "{value:?}");
        assert!(!fixture.store.exists(lock).await.unwrap(), "the lock is released");
        assert_eq!(fixture.held().contains(&3), deleted == 0);
    }
    // Unreadable metadata proves nothing, and neither does that of another cluster.
    let mut fixture = Fixture::new().await;
    fixture.put(3, metadata(CLOSED, &["other:1"])).await;
    fixture.fail(|of, path| of == "get" && path.ends_with("/L0003"));
    assert!(matches!(fixture.collector.pass_over_replicated().await, Err(GarbageError::Metadata { .. })));
    fixture.store.put("/ledgers/INSTANCEID", Bytes::from("other"), Expected::Any).await.unwrap();
    assert!(matches!(fixture.collector.pass_over_replicated().await, Err(GarbageError::OtherCluster { .. })));
    assert!(fixture.held().contains(&3));
    // This pass does not delete a ledger that has no metadata.
    let mut fixture = Fixture::new().await;
    fixture.remove(3).await;
    assert_eq!(fixture.collector.pass_over_replicated().await.unwrap(), 0);
}

#[tokio::test]
async fn a_copy_stays_until_its_holders_have_all_entries_and_its_fence_until_the_ledger_is_deleted() {
    let mut fixture = Fixture::new().await;
    for ledger in [2, 3] {
        fixture.put(ledger, metadata(LedgerState::Closed { last_entry: EntryId(7), length: 70 }, &["other:1"])).await;
    }
    // A holder that is silent is asked once in a pass.
    for (answer, questions, deleted) in
        [(Ok(false), 2, 0), (Err(SilentBookie("other:1".into())), 1, 0), (Ok(true), 2, 2)]
    {
        let holders = Arc::new(FixedHolders(answer, Mutex::default()));
        fixture.collector.holders = Some(holders.clone());
        assert_eq!(fixture.collector.pass_over_replicated().await.unwrap(), deleted);
        assert_eq!(*holders.1.lock(), questions);
    }
    fixture.remove(2).await;
    for _ in 0..2 {
        fixture.collector.pass().await.unwrap();
    }
    assert_eq!(fixture.held.kept_fences(), [LedgerId(3)]);
}

/// A leaked lock would block replication of its ledger for as long as the bookie runs.
#[tokio::test(start_paused = true)]
async fn no_lock_outlives_its_pass() {
    const CLOSED: LedgerState = LedgerState::Closed { last_entry: EntryId(7), length: 70 };
    // The first `failures` requests for the lock fail, and the first `losses` lose their responses.
    for (operation, failures, losses, deleted) in
        [("create", 0, 1, None), ("create", 1, 0, None), ("delete", 0, 1, Some(1)), ("delete", 3, 1, Some(1))]
    {
        let mut fixture = Fixture::new().await;
        fixture.put(3, metadata(CLOSED, &["other:1"])).await;
        let first = |left: u32| -> Failure {
            let left = Mutex::new(left);
            Box::new(move |asked, path| {
                let mut left = left.lock();
                let is_meant = asked == operation && path.contains("/locks/") && *left > 0;
                *left -= u32::from(is_meant);
                is_meant
            })
        };
        *fixture.store.fails.lock() = first(failures);
        *fixture.store.loses.lock() = first(losses);
        let result = fixture.collector.pass_over_replicated().await;
        assert_eq!(result.as_ref().ok(), deleted.as_ref(), "{operation}: {result:?}");
        let locks = fixture.store.children("/ledgers/underreplication/locks").await.unwrap();
        assert_eq!(locks, [""; 0], "{operation} {failures} {losses}");
        // The next pass is not blocked either.
        assert_eq!(fixture.collector.pass_over_replicated().await.unwrap(), 1 - deleted.unwrap_or(0));
    }
}

#[tokio::test(start_paused = true)]
async fn passes_run_periodically_and_on_request() {
    let fixture = Fixture::new().await;
    fixture.remove(2).await;
    let (store, held) = (fixture.store.clone(), fixture.held.clone());
    let minutes = |minutes: u64| Some(Duration::from_secs(minutes * 60));
    let intervals = task::Intervals { deleted_ledgers: minutes(10), over_replicated: minutes(60) };
    let task = GarbageTask::start(fixture.collector, intervals);
    let passes = || task.stats().passes.load(std::sync::atomic::Ordering::Relaxed);
    let wait_for = async |count| {
        while passes() < count {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    task.force();
    wait_for(1).await;
    task.force();
    wait_for(2).await;
    assert!(!held.ledgers().contains(&LedgerId(2)));
    store.delete("/ledgers/00/0000/L0001", Expected::Any).await.unwrap();
    wait_for(4).await;
    assert!(!held.ledgers().contains(&LedgerId(1)));
}
