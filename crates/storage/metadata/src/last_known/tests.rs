use super::*;
use crate::MemoryStore;

const ALL: Remember = Remember { all: true, levels: usize::MAX, absence: true, changes: true };
const ASKED: Remember = Remember { all: false, absence: false, changes: false, ..ALL };

/// Returns another client, this process's session, and the store on top of that.
async fn stores() -> (MemoryStore, Arc<MemoryStore>, Arc<LastKnownStore>) {
    let other = MemoryStore::new();
    for path in ["/all/a/b", "/asked/a", "/asked/b", "/other"] {
        other.put(path, "1".into(), Expected::Any).await.unwrap();
    }
    let session = Arc::new(other.connect());
    let store = LastKnownStore::start(session.clone(), &[("/all", ALL), ("/asked", ASKED)]);
    settle().await;
    (other, session, store)
}

async fn settle() {
    sleep(Duration::from_secs(1)).await;
}

/// `-` is a node that does not exist, and `?` an error.
async fn values(store: &LastKnownStore, paths: &str) -> String {
    let mut values = String::new();
    for path in paths.split(' ') {
        let found = store.get_or_last_known(path).await;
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
    assert_eq!(store.children_or_last_known("/all").await.unwrap(), ["a", "new"]);
    store.children_or_last_known("/asked").await.unwrap_err();
    store.get("/all/new").await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn what_is_known_to_have_changed_is_not_answered() {
    let (other, session, store) = stores().await;
    other.put("/all/new", "2".into(), Expected::Any).await.unwrap();
    store.delete("/all/a/b", Expected::Any).await.unwrap();
    session.lose_session();
    assert_eq!(values(&store, "/all/new /all/a/b").await, "??");
    store.children_or_last_known("/all").await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn a_write_without_an_answer_leaves_its_node_known() {
    let (_other, session, store) = stores().await;
    session.lose_session();
    let unanswered = Err::<(), _>(MetadataError::OutcomeUnknown { reason: "no answer".into() });
    store.shared.written("/all/a/b", |path| Event::Created { path }, unanswered).unwrap_err();
    assert_eq!(values(&store, "/all/a/b").await, "1");
    assert_eq!(store.children_or_last_known("/all/a").await.unwrap(), ["b"]);
}

#[tokio::test(start_paused = true)]
async fn only_the_upper_levels_are_read_in_advance() {
    let (other, session, _) = stores().await;
    let store = LastKnownStore::start(session.clone(), &[("/all", Remember { all: true, levels: 1, ..ASKED })]);
    for path in ["/all/c/asked", "/all/c/deep", "/all/c", "/all/d"] {
        settle().await;
        other.put(path, "2".into(), Expected::Any).await.unwrap();
    }
    assert_eq!(values(&store, "/all/c/asked").await, "2");
    settle().await;
    session.lose_session();
    assert_eq!(values(&store, "/all/a /all/a/b /all/c /all/c/asked /all/c/deep /all/d /all/e").await, "??22?2?");
    store.children_or_last_known("/all/c").await.unwrap_err();
    store.shared.with_subtree("/all", |subtree, is_rejoining| {
        subtree.on_event(&Event::Created { path: "/all/newcomer".into() }, is_rejoining);
        Some(())
    });
    assert_eq!(store.children_or_last_known("/all").await.unwrap(), ["a", "c", "d"]);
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
    assert_eq!(store.children_or_last_known("/all").await.unwrap(), ["a", "e"]);
    sleep(REJOIN_TIME).await;
    assert_eq!(values(&store, "/all/e").await, "-");
    assert_eq!(watch.try_next(), Some(Event::Deleted { path: "/all/e".into() }));
}

#[tokio::test(start_paused = true)]
async fn a_node_that_was_evicted_is_unknown_and_not_absent() {
    let (other, session, store) = stores().await;
    for path in ["/all/x1", "/all/x2"] {
        other.put(path, vec![b'2'; subtree::MAX_BYTES / 2].into(), Expected::Any).await.unwrap();
    }
    settle().await;
    session.lose_session();
    assert_eq!(values(&store, "/all/a/b /all/x1 /all/x2 /all/none").await, "1?2?");
}

#[tokio::test(start_paused = true)]
async fn many_unread_nodes_are_read_in_batches() {
    let (other, session, store) = stores().await;
    let paths = Vec::from_iter((0..2 * subtree::BATCHED_READS + 2).map(|number| format!("/all/{number}")));
    let (mut subtree, mut rounds) = (Subtree::new("/all", ALL), Vec::new());
    subtree.on_children("/all", &[]);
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
    let (mut subtree, modified) = (Subtree::new("/a", ALL), Event::Modified { path: "/a/b".into() });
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
