use super::*;
use crate::MemoryStore;
use crate::watch::Watchers;

const ALL: Remember = Remember { all: true, levels: usize::MAX, absence: true, changes: true, trust: Trust::Announced };
const MAX_BYTES: usize = 8 << 20;
const ASKED: Remember = Remember { all: false, absence: false, changes: false, ..ALL };

/// Returns another client, this process's session, and the store on top of that.
async fn stores() -> (MemoryStore, Arc<MemoryStore>, Arc<View>) {
    let other = MemoryStore::new();
    for path in ["/all/a/b", "/asked/a", "/asked/b", "/other"] {
        other.put(path, "1".into(), Expected::Any).await.unwrap();
    }
    let session = Arc::new(other.connect());
    let store = View::start(session.clone(), &[("/all", ALL), ("/asked", ASKED)], MAX_BYTES);
    settle().await;
    (other, session, store)
}

async fn settle() {
    sleep(Duration::from_secs(1)).await;
}

/// `-` is a node that does not exist, and `?` an error.
async fn values(store: &View, paths: &str) -> String {
    let mut values = String::new();
    for path in paths.split(' ') {
        let found = store.get_from_view(path).await;
        values.push(found.map_or('?', |node| node.map_or('-', |node| node.value[0].into())));
    }
    values
}

#[tokio::test(start_paused = true)]
async fn only_what_is_remembered_is_answered_in_an_outage() {
    let (other, session, store) = stores().await;
    assert_eq!(values(&store, "/asked/a /asked/none /other").await, "1-1");
    for path in ["/all/a/b", "/all/new", "/asked/a"] {
        other.put(path, "2".into(), Expected::Any).await.unwrap();
    }
    settle().await;
    assert!(store.is_answering().await);
    session.lose_session();
    assert!(!store.is_answering().await);
    assert_eq!(values(&store, "/all/a/b /all/new /all/none /asked/a /asked/b /asked/none /other").await, "22-1???");
    assert_eq!(store.children_from_view("/all").await.unwrap(), ["a", "new"]);
    store.children_from_view("/asked").await.unwrap_err();
    store.get("/all/new").await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn what_is_known_to_have_changed_is_not_answered() {
    let (other, session, store) = stores().await;
    other.put("/all/new", "2".into(), Expected::Any).await.unwrap();
    store.delete("/all/a/b", Expected::Any).await.unwrap();
    session.lose_session();
    assert_eq!(values(&store, "/all/new /all/a/b").await, "??");
    store.children_from_view("/all").await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn a_write_without_an_answer_leaves_its_node_known() {
    let (_other, session, store) = stores().await;
    session.lose_session();
    let unanswered = Err::<(), _>(MetadataError::OutcomeUnknown { reason: "no answer".into() });
    store.shared.written("/all/a/b", Event::Created { path: "/all/a/b".into() }, unanswered).await.unwrap_err();
    assert_eq!(values(&store, "/all/a/b").await, "1");
    assert_eq!(store.children_from_view("/all/a").await.unwrap(), ["b"]);
}

#[tokio::test(start_paused = true)]
async fn only_the_upper_levels_are_read_in_advance() {
    let (other, session, _) = stores().await;
    let store = View::start(session.clone(), &[("/all", Remember { all: true, levels: 1, ..ASKED })], MAX_BYTES);
    for path in ["/all/c/asked", "/all/c/deep", "/all/c", "/all/d"] {
        settle().await;
        other.put(path, "2".into(), Expected::Any).await.unwrap();
    }
    assert_eq!(values(&store, "/all/c/asked").await, "2");
    settle().await;
    session.lose_session();
    assert_eq!(values(&store, "/all/a /all/a/b /all/c /all/c/asked /all/c/deep /all/d /all/e").await, "??22?2?");
    store.children_from_view("/all/c").await.unwrap_err();
    store.shared.with_subtree("/all", |subtree, is_rejoining| {
        subtree.on_event(&Event::Created { path: "/all/newcomer".into() }, is_rejoining);
        Some(())
    });
    assert_eq!(store.children_from_view("/all").await.unwrap(), ["a", "c", "d"]);
}

#[tokio::test(start_paused = true)]
async fn other_processes_get_time_to_rejoin() {
    let (other, session, store) = stores().await;
    other.create("/all/e", "1".into(), CreateMode::Ephemeral).await.unwrap();
    settle().await;
    session.lose_session();
    other.lose_session();
    sleep(2 * REJOIN_TIME).await;
    session.regain_session();
    let mut watch = store.watch("/all");
    sleep(REJOIN_TIME / 2).await;
    assert_eq!((values(&store, "/all/e").await.as_str(), watch.try_next()), ("1", None));
    assert_eq!(store.children_from_view("/all").await.unwrap(), ["a", "e"]);
    sleep(REJOIN_TIME).await;
    assert_eq!(values(&store, "/all/e").await, "-");
    assert_eq!(watch.try_next(), Some(Event::Deleted { path: "/all/e".into() }));
}

#[tokio::test(start_paused = true)]
async fn a_node_that_was_evicted_is_unknown_and_not_absent() {
    let (other, session, store) = stores().await;
    for path in ["/all/x1", "/all/x2"] {
        other.put(path, vec![b'2'; MAX_BYTES / 2].into(), Expected::Any).await.unwrap();
    }
    settle().await;
    session.lose_session();
    assert_eq!(values(&store, "/all/a/b /all/x1 /all/x2 /all/none").await, "1?2?");
}

#[tokio::test(start_paused = true)]
async fn many_unread_nodes_are_read_in_batches() {
    let (other, session, store) = stores().await;
    let paths = Vec::from_iter((0..2 * subtree::BATCHED_READS + 2).map(|number| format!("/all/{number}")));
    let (mut subtree, mut rounds) = (Subtree::new("/all", ALL, MAX_BYTES), Vec::new());
    subtree.on_children("/all", 0, &[]);
    for path in &paths {
        other.put(path, "2".into(), Expected::Any).await.unwrap();
        subtree.on_event(&Event::Created { path: path.as_str().into() }, false);
    }
    while let Some(reads) = subtree.next_reads() {
        rounds.push(reads.len());
        for read in reads {
            let Read::Node(path, stamp) = read else { panic!("the subtree is listed again") };
            subtree.on_node(&path, stamp, None, false);
        }
    }
    assert_eq!(rounds, [128, 128, 1, 1]);

    settle().await;
    session.lose_session();
    assert_eq!(values(&store, &paths.join(" ")).await, "2".repeat(paths.len()));
}

#[test]
fn a_read_that_a_change_overtakes_is_dropped_and_a_missed_change_is_reported() {
    let stat = Stat {
        incarnation: crate::Incarnation(1),
        version: 0,
        created_ms: 0,
        modified_ms: 0,
        ephemeral: false,
        mine: false,
    };
    let [old, new] = ["1", "2"].map(|value| Node { value: value.into(), stat });
    let (mut subtree, modified) = (Subtree::new("/a", ALL, MAX_BYTES), Event::Modified { path: "/a/b".into() });
    let stamp = subtree.begin_read("/a/b").unwrap();
    subtree.on_event(&modified, false);
    subtree.on_node("/a/b", stamp, Some(&old), false);
    assert_eq!(subtree.node("/a/b"), None);
    for (node, missed) in [(&old, None), (&old, None), (&new, Some(modified))] {
        let Some(Read::Node(path, stamp)) = subtree.next_reads().unwrap().pop() else {
            panic!("the node is not read again")
        };
        assert_eq!(subtree.on_node(&path, stamp, Some(node), false), missed);
        subtree.on_event(&Event::Resync, false);
    }
}

/// A session that counts its reads, and whose watches get their events only when they are synced.
struct LateStore {
    session: MemoryStore,
    changes: Mutex<Watch>,
    watchers: Watchers,
    reads: AtomicU64,
}

#[async_trait]
impl MetadataStore for LateStore {
    async fn get(&self, path: &str) -> Result<Option<Node>, MetadataError> {
        self.reads.fetch_add(1, Ordering::Relaxed);
        self.session.get(path).await
    }

    async fn children(&self, path: &str) -> Result<Vec<String>, MetadataError> {
        self.reads.fetch_add(1, Ordering::Relaxed);
        self.session.children(path).await
    }

    async fn sync_watches(&self) -> Result<(), MetadataError> {
        self.reads.fetch_add(1, Ordering::Relaxed);
        let events = Vec::from_iter(std::iter::from_fn(|| self.changes.lock().try_next()));
        sleep(Duration::from_millis(10)).await;
        self.watchers.publish(&events);
        Ok(())
    }

    async fn put(&self, path: &str, value: Bytes, expected: Expected) -> Result<Stat, MetadataError> {
        self.session.put(path, value, expected).await
    }

    async fn create(&self, path: &str, value: Bytes, mode: CreateMode) -> Result<Created, MetadataError> {
        self.session.create(path, value, mode).await
    }

    async fn delete(&self, path: &str, expected: Expected) -> Result<(), MetadataError> {
        self.session.delete(path, expected).await
    }

    async fn delete_recursive(&self, path: &str) -> Result<(), MetadataError> {
        self.session.delete_recursive(path).await
    }

    async fn exists(&self, path: &str) -> Result<bool, MetadataError> {
        self.session.exists(path).await
    }

    fn watch(&self, prefix: &str) -> Watch {
        self.watchers.watch(prefix)
    }

    fn session(&self) -> SessionWatch {
        self.session.session()
    }
}

impl LateStore {
    fn take_reads(&self) -> u64 {
        self.reads.swap(0, Ordering::Relaxed)
    }
}

/// A lease goes by a clock that only a simulation controls.
fn simulate(test: impl Future<Output = ()> + 'static) {
    assert_eq!(runtime::simulation::run(0, test).failures, [""; 0]);
}

/// Like [`stores`], with a view that is current.
async fn current_stores() -> (MemoryStore, Arc<LateStore>, Arc<View>) {
    let (other, ..) = stores().await;
    let session = other.connect();
    let changes = Mutex::new(session.watch("/"));
    let late = Arc::new(LateStore { session, changes, watchers: Watchers::default(), reads: AtomicU64::new(0) });
    let view = View::start(late.clone(), &[("/all", ALL), ("/asked", ASKED)], MAX_BYTES);
    view.set_all_announce(true);
    settle().await;
    view.sync_alone().await.unwrap();
    view.renew(session_time());
    late.take_reads();
    (other, late, view)
}

#[test]
fn memory_answers_until_the_lease_ends() {
    simulate(async {
        let (other, late, view) = current_stores().await;
        other.put("/all/a/b", "2".into(), Expected::Any).await.unwrap();
        assert_eq!(values(&view, "/all/a/b /all/none /asked/a /asked/a /asked/none /asked/none").await, "1-11--");
        assert_eq!(view.children_from_view("/all/a").await.unwrap(), ["b"]);
        // The first read of a node that is only remembered on request, and each read of an absence that is not remembered.
        assert_eq!(late.take_reads(), 3);
        sleep(LEASE).await;
        assert_eq!(values(&view, "/all/a/b").await, "2");
    });
}

#[test]
fn an_announced_change_is_seen_before_its_event() {
    simulate(async {
        let (other, late, view) = current_stores().await;
        other.put("/all/new/child", "2".into(), Expected::Any).await.unwrap();
        view.take_announcement(&["/all/new/child"]).await;
        assert_eq!(view.children_from_view("/all").await.unwrap(), ["a", "new"]);
        assert_eq!(values(&view, "/all/new/child").await, "2");
        other.delete_recursive("/all/a").await.unwrap();
        view.take_announcement(&["/all/a"]).await;
        assert_eq!(values(&view, "/all/a/b").await, "-");
        settle().await;
        late.take_reads();
        assert_eq!((values(&view, "/all/new/child /all/a/b").await.as_str(), late.take_reads()), ("2-", 0));
    });
}

#[test]
fn without_a_lease_memory_stands_in_only_while_the_others_vouch() {
    simulate(async {
        let (_, late, view) = current_stores().await;
        late.session.lose_session();
        assert_eq!(values(&view, "/all/a/b").await, "1");
        late.watchers.publish(&[Event::Resync]);
        assert_eq!(values(&view, "/all/a/b").await, "?");
        sleep(LEASE).await;
        assert_eq!(values(&view, "/all/a").await, "?");
        view.note_vouched(session_time());
        assert_eq!(values(&view, "/all/a/b").await, "1");
    });
}

#[test]
fn memory_does_not_go_back_behind_a_read_or_a_write_of_this_process() {
    simulate(async {
        let (other, _, view) = current_stores().await;
        assert_eq!(values(&view, "/asked/a").await, "1");
        for path in ["/all/a/b", "/all/new", "/asked/a"] {
            other.put(path, "2".into(), Expected::Any).await.unwrap();
            view.get(path).await.unwrap();
        }
        assert_eq!(values(&view, "/all/a/b /all/new /asked/a").await, "222");
        view.delete_recursive("/all/a").await.unwrap();
        assert_eq!(values(&view, "/all/a/b").await, "-");
    });
}

#[test]
fn a_watch_reports_what_the_view_has_lacked_when_it_began() {
    simulate(async {
        let (other, _, view) = current_stores().await;
        other.put("/all/a/b", "2".into(), Expected::Any).await.unwrap();
        let mut watch = view.watch("/all/a/b");
        assert_eq!(values(&view, "/all/a/b").await, "1");
        view.sync_watches().await.unwrap();
        assert_eq!(watch.try_next(), Some(Event::Modified { path: "/all/a/b".into() }));
        view.close().await;
        assert_eq!(watch.next().await, None);
    });
}

#[test]
fn nothing_is_answered_from_before_missed_events() {
    simulate(async {
        let (other, late, view) = current_stores().await;
        for path in ["/all/a/b", "/all/a/new"] {
            other.put(path, "2".into(), Expected::Any).await.unwrap();
        }
        late.watchers.publish(&[Event::Resync]);
        assert_eq!(view.children_from_view("/all/a").await.unwrap(), ["b", "new"]);
        assert_eq!(values(&view, "/all/a/b /all/a/new").await, "22");
    });
}

#[test]
fn callers_that_wait_share_one_sync() {
    simulate(async {
        let (_, late, view) = current_stores().await;
        assert!(join_all((0..100).map(|_| view.sync_watches())).await.iter().all(Result::is_ok));
        assert_eq!(late.take_reads(), 2);
    });
}

#[test]
fn only_a_write_to_an_announced_node_waits_for_its_announcement() {
    simulate(async {
        let (_, _, view) = current_stores().await;
        let mut writes = view.writes_to_announce();
        // The first is not created, and its changes are not followed.
        for path in ["/asked/a", "/other"] {
            view.put(path, "2".into(), Expected::Any).await.unwrap();
        }
        view.put("/all/a/b", "2".into(), Expected::Absent).await.unwrap_err();
        let mut write = pin!(view.put("/all/x", "2".into(), Expected::Any));
        timeout(10 * LEASE, &mut write).await.unwrap_err();
        assert_eq!(writes.recv().await.unwrap().path, "/all/x");
        write.await.unwrap();
        drop(writes);
        view.delete("/all/x", Expected::Any).await.unwrap();
    });
}

#[tokio::test(start_paused = true)]
async fn names_that_clients_ask_for_displace_no_other_subtree() {
    let (other, session, _) = stores().await;
    let view = View::start(session.clone(), &[("/all", ALL), ("/asked", Remember { absence: true, ..ASKED })], 1 << 16);
    for number in 0..1000 {
        view.get_from_view(&format!("/asked/{number}")).await.unwrap();
    }
    for number in 0..100 {
        other.put(&format!("/all/{number}"), "2".into(), Expected::Any).await.unwrap();
    }
    settle().await;
    session.lose_session();
    assert_eq!(view.children_from_view("/all").await.unwrap().len(), 101);
}

#[tokio::test(start_paused = true)]
async fn a_subtree_that_has_overflowed_is_complete_again_when_it_fits() {
    let (other, session, _) = stores().await;
    let view = View::start(session.clone(), &[("/all", ALL)], 1 << 16);
    for number in 0..1000 {
        other.put(&format!("/all/many/{number}"), "2".into(), Expected::Any).await.unwrap();
    }
    settle().await;
    assert!(view.bytes() <= 1 << 16);
    other.delete_recursive("/all/many").await.unwrap();
    settle().await;
    session.lose_session();
    assert_eq!(view.children_from_view("/all").await.unwrap(), ["a"]);
}

#[test]
fn a_listing_from_before_missed_events_is_repeated() {
    let mut subtree = Subtree::new("/a", ALL, MAX_BYTES);
    let Some(Read::Children(path, stamp)) = subtree.next_reads().unwrap().pop() else { panic!("nothing is listed") };
    subtree.on_event(&Event::Resync, false);
    subtree.on_children(&path, stamp, &[]);
    assert_eq!(subtree.settled_children("/a"), None);
}
