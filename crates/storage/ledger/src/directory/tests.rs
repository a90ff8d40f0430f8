//! Tests of the bookie directory against an in-memory metadata store.

use std::sync::Arc;

use bookkeeper_proto::service_info::{BOOKIE_RPC, Endpoint};
use bookkeeper_proto::{BookieId, LedgersRoot, ServiceInfo};
use bytes::Bytes;
use metadata::{CreateMode, Expected, MemoryStore, MetadataStore};
use rand::SeedableRng;
use tokio::time::timeout;

use super::*;
use crate::placement::{Minimum, Policy};

const DEADLINE: Duration = Duration::from_secs(10);

/// A cluster's metadata store, with one session for this process (`ours`) and one for the bookies (`theirs`).
struct Cluster {
    ours: Arc<MemoryStore>,
    theirs: MemoryStore,
    root: LedgersRoot,
}

impl Cluster {
    /// Creates a cluster with these bookies registered: `b1` is writable, `r1` is read-only.
    async fn with(bookies: &[&str]) -> Cluster {
        let ours = Arc::new(MemoryStore::new());
        let cluster = Cluster { theirs: ours.connect(), ours, root: LedgersRoot::default() };
        for bookie in bookies {
            cluster.register(bookie).await;
        }
        cluster
    }

    fn path(&self, bookie: &str) -> String {
        let id = BookieId(format!("{bookie}:1"));
        if bookie.starts_with('r') { self.root.read_only_bookie(&id) } else { self.root.writable_bookie(&id) }
    }

    async fn register(&self, bookie: &str) {
        self.theirs.create(&self.path(bookie), Bytes::new(), CreateMode::Ephemeral).await.unwrap();
    }

    async fn remove(&self, bookie: &str) {
        self.theirs.delete(&self.path(bookie), Expected::Any).await.unwrap();
    }

    async fn put_racks(&self, json: &'static str) {
        self.theirs.put(RACKS_PATH, Bytes::from_static(json.as_bytes()), Expected::Any).await.unwrap();
    }

    async fn follow(&self, config: DirectoryConfig) -> Result<RegisteredBookies, MetadataError> {
        let stores = DirectoryStores { ledgers: self.ours.clone(), root: self.root.clone(), racks: self.ours.clone() };
        let rng = StdRng::seed_from_u64(7);
        RegisteredBookies::follow(stores, config, RemoteConfig::default(), rng, &Handle::current()).await
    }
}

fn quorums(ensemble: u32) -> Quorums {
    Quorums::new(ensemble, ensemble, 1).unwrap()
}

/// Returns all bookies chosen in 50 attempts, or "available of wanted" if there are too few.
fn chosen(bookies: &RegisteredBookies, ensemble: u32) -> String {
    let mut all = BTreeSet::new();
    for _ in 0..50 {
        match bookies.choose(quorums(ensemble)) {
            Ok(bookies) => all.extend(bookies.into_iter().map(|bookie| bookie.0.replace(":1", ""))),
            Err(NotEnoughBookies { wanted, available }) => return format!("{available} of {wanted}"),
        }
    }
    all.into_iter().collect::<Vec<_>>().join(" ")
}

async fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let wait = async {
        while !condition() {
            tokio::task::yield_now().await;
        }
    };
    timeout(DEADLINE, wait).await.unwrap_or_else(|_| panic!("timed out waiting for: {what}"));
}

/// Writes a new rack configuration and waits until the directory has read it. Racks are read last, so the directory
/// then knows all earlier changes too.
async fn until_refreshed(cluster: &Cluster, bookies: &RegisteredBookies, racks: &'static str) {
    cluster.put_racks(racks).await;
    until(racks, || bookies.directory.state.lock().racks.as_deref() == Some(racks.as_bytes())).await;
}

#[tokio::test]
async fn writable_bookies_are_chosen_as_they_come_and_go() {
    let cluster = Cluster::with(&["b1", "b2", "r3"]).await;
    let bookies = cluster.follow(DirectoryConfig::default()).await.unwrap();
    assert_eq!(chosen(&bookies, 1), "b1 b2");
    assert_eq!(chosen(&bookies, 3), "2 of 3");
    assert!(bookies.check_writable(quorums(3)).is_err());
    cluster.register("b4").await;
    until("a third bookie", || bookies.check_writable(quorums(3)).is_ok()).await;
    cluster.remove("b1").await;
    until("its end", || chosen(&bookies, 1) == "b2 b4").await;
}

#[tokio::test]
async fn a_bookie_in_both_lists_is_not_chosen() {
    let cluster = Cluster::with(&["b1", "b2"]).await;
    let both = cluster.root.read_only_bookie(&"b1:1".into());
    cluster.theirs.create(&both, Bytes::new(), CreateMode::Ephemeral).await.unwrap();
    assert_eq!(chosen(&cluster.follow(DirectoryConfig::default()).await.unwrap(), 1), "b2");
}

#[tokio::test]
async fn read_only_bookies_are_chosen_only_on_request() {
    let cluster = Cluster::with(&["b1", "r2", "r3"]).await;
    let bookies = cluster.follow(DirectoryConfig::default()).await.unwrap();
    assert_eq!(bookies.including_read_only().unwrap().choose(quorums(3)).unwrap().len(), 3);
    assert_eq!(chosen(&bookies, 3), "1 of 3");
    // Dropping the wider choice has not ended the watch.
    cluster.register("b4").await;
    until("a second bookie", || chosen(&bookies, 1) == "b1 b4").await;
}

#[tokio::test]
async fn a_lost_store_makes_nothing_unwritable() {
    let cluster = Cluster::with(&["b1", "b2"]).await;
    let bookies = cluster.follow(DirectoryConfig::default()).await.unwrap();
    // The store was down so long that all bookies lost their sessions, and this client reconnects first.
    cluster.ours.lose_session();
    cluster.theirs.lose_session();
    // Give the watch task time to notice.
    for _ in 0..100 {
        tokio::task::yield_now().await;
    }
    assert_eq!(chosen(&bookies, 1), "b1 b2");
    cluster.ours.regain_session();
    cluster.theirs.regain_session();
    until_refreshed(&cluster, &bookies, "{}").await;
    assert_eq!(chosen(&bookies, 1), "b1 b2");
    cluster.register("b2").await;
    until("one that is back", || chosen(&bookies, 1) == "b2").await;
}

#[tokio::test]
async fn an_empty_bookie_list_is_ignored() {
    let cluster = Cluster::with(&["b1", "b2"]).await;
    let bookies = cluster.follow(DirectoryConfig::default()).await.unwrap();
    cluster.remove("b1").await;
    until("the end of one", || chosen(&bookies, 1) == "b2").await;
    cluster.remove("b2").await;
    until_refreshed(&cluster, &bookies, "{}").await;
    assert_eq!(chosen(&bookies, 1), "b2");
}

#[tokio::test]
async fn startup_fails_without_a_metadata_store() {
    let cluster = Cluster::with(&["b1"]).await;
    cluster.ours.lose_session();
    assert!(cluster.follow(DirectoryConfig::default()).await.is_err());
}

#[tokio::test]
async fn rack_changes_apply_and_malformed_values_are_ignored() {
    let cluster = Cluster::with(&["b1", "b2", "b3"]).await;
    cluster.put_racks(r#"{"default": {"b1:1": {"rack": "/a"}, "b2:1": {"rack": "/a"}, "b3:1": {"rack": "/b"}}}"#).await;
    let policy = Policy::RackAware { racks: Minimum { count: 2, is_enforced: true } };
    let config = DirectoryConfig { policy, own_host: Some("b2".into()), ..DirectoryConfig::default() };
    let bookies = cluster.follow(config).await.unwrap();
    let replacement = |gone: &str| {
        let ensemble: [BookieId; 2] = ["b2:1".into(), "b3:1".into()];
        let position = ensemble.iter().position(|bookie| bookie.0.starts_with(gone)).unwrap();
        bookies.replace(quorums(2), &ensemble, position, &BTreeSet::from([ensemble[position].clone()]))
    };
    assert_eq!(replacement("b2"), Ok("b1:1".into()));
    assert_eq!(replacement("b3"), Err(NotEnoughBookies { wanted: 1, available: 0 }));
    until_refreshed(&cluster, &bookies, "{").await;
    assert_eq!(replacement("b2"), Ok("b1:1".into()));
    // The first bookie of an ensemble is in the rack of this process.
    for _ in 0..50 {
        assert_eq!(bookies.choose(quorums(2)).unwrap()[1], "b3:1".into());
    }
    cluster.put_racks(r#"{"default": {"b1:1": {"rack": "/c"}, "b2:1": {"rack": "/a"}, "b3:1": {"rack": "/b"}}}"#).await;
    until("another rack", || replacement("b3") == Ok("b1:1".into())).await;
}

#[tokio::test]
async fn secondary_groups_are_used_only_if_the_primary_ones_are_too_small() {
    let cluster = Cluster::with(&["b1", "b2", "b3"]).await;
    cluster.put_racks(r#"{"one": {"b1:1": {}}, "two": {"b2:1": {}}, "three": {"b3:1": {}}}"#).await;
    let groups = |group: &str| BTreeSet::from([group.to_owned()]);
    let config =
        DirectoryConfig { groups: groups("one"), secondary_groups: groups("two"), ..DirectoryConfig::default() };
    let bookies = cluster.follow(config).await.unwrap();
    assert_eq!(chosen(&bookies, 1), "b1");
    assert_eq!(chosen(&bookies, 2), "b1 b2");
    assert_eq!(chosen(&bookies, 3), "2 of 3");
}

#[tokio::test]
async fn a_bookie_that_fails_often_is_avoided_until_it_registers_again() {
    let cluster = Cluster::with(&["b1", "b2"]).await;
    let bookies = cluster.follow(DirectoryConfig::default()).await.unwrap();
    (0..5).for_each(|_| bookies.note_failure(&"b1:1".into()));
    assert_eq!(chosen(&bookies, 1), "b2");
    assert_eq!(chosen(&bookies, 2), "b1 b2");
    assert_eq!(["b1:1", "b2:1", "b3:1"].map(|bookie| bookies.is_healthy(&bookie.into())), [false, true, false]);
    cluster.remove("b1").await;
    cluster.register("b1").await;
    until("the bookie to be chosen again", || chosen(&bookies, 1) == "b1 b2").await;
}

#[tokio::test(start_paused = true)]
async fn readers_avoid_a_slow_bookie_for_a_minute() {
    let cluster = Cluster::with(&["b1", "b2"]).await;
    let bookies = cluster.follow(DirectoryConfig::default()).await.unwrap();
    let is_healthy = || bookies.is_healthy(&"b1:1".into());
    assert!(is_healthy());
    bookies.note_slow(&"b1:1".into());
    assert!(!is_healthy());
    assert_eq!(chosen(&bookies, 1), "b1 b2", "writers go there nevertheless");
    tokio::time::advance(Duration::from_secs(60)).await;
    assert!(is_healthy());
}

#[tokio::test]
async fn the_watch_task_ends_with_its_owner() {
    let cluster = Cluster::with(&["b1"]).await;
    let bookies = cluster.follow(DirectoryConfig::default()).await.unwrap();
    let directory = Arc::downgrade(&bookies.directory);
    drop(bookies);
    until("its end", || directory.strong_count() == 0).await;
}

#[tokio::test]
async fn a_bookie_is_found_where_it_registered_last() {
    let cluster = Cluster::with(&["b1"]).await;
    let (ours, root) = (cluster.ours.clone(), cluster.root.clone());
    let bookies = RemoteBookies::new(ours, root, RemoteConfig::default(), Handle::current());
    let path = cluster.root.writable_bookie(&"named".into());
    let register = async |port| {
        let (id, host, protocol) = ("bookie".into(), "10.0.0.1".into(), BOOKIE_RPC.into());
        let endpoint = Endpoint { id, host, port, protocol, auth: vec![], extensions: vec![] };
        let info = ServiceInfo { endpoints: vec![endpoint], ..ServiceInfo::default() };
        cluster.theirs.create(&path, info.encode().into(), CreateMode::Ephemeral).await.unwrap();
    };
    let lookup = async |bookie: &str| bookies.lookup(&bookie.into()).await;
    assert!(lookup("named").await.is_none());
    register(1).await;
    let first = lookup("named").await.unwrap();
    assert_eq!(first.address, "10.0.0.1:1");
    cluster.register("b2").await;
    assert!(Arc::ptr_eq(&first.access, &lookup("named").await.unwrap().access), "connections are kept");
    // While the store is unavailable, the cached address is used.
    cluster.theirs.delete(&path, Expected::Any).await.unwrap();
    cluster.ours.lose_session();
    assert!(Arc::ptr_eq(&first.access, &lookup("named").await.unwrap().access));
    cluster.ours.regain_session();
    assert!(lookup("named").await.is_none(), "another bookie may have its address now");
    register(2).await;
    assert_eq!(lookup("named").await.unwrap().address, "10.0.0.1:2");
    // An id of the form `host:port` resolves even if the bookie is down.
    assert_eq!(lookup("gone:9").await.unwrap().address, "gone:9");
}
