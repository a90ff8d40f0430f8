//! Conformance suite for [`MetadataStore`], with one function per rule, so that all backends behave the same. To test a
//! backend, iterate over [`RULES`] and give each rule a [`Subject`] with an empty tree.

#![allow(clippy::unwrap_used, reason = "this is test code that other crates' tests can also run")]

use std::collections::BTreeSet;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;

use crate::{
    CreateMode, Event, Expected, Guard, MetadataError, MetadataStore, SessionState, WATCH_QUEUE_EVENTS, Watch,
};

/// A store under test.
#[async_trait]
pub trait Subject: Send + Sync {
    /// Returns the current store. [`Subject::restart`] replaces it.
    fn store(&self) -> Arc<dyn MetadataStore>;
    /// Ends the store's session and starts a new one.
    async fn expire_session(&self);
    /// Simulates a crash and restart of the process that uses the store.
    async fn restart(&self);
    /// Opens a second session on the same tree, or returns `None` if the backend has only one session.
    async fn another(&self) -> Option<Arc<dyn MetadataStore>> {
        None
    }
}

/// A conformance rule: an async function that panics if the store violates the rule.
pub type Rule = for<'a> fn(&'a dyn Subject) -> Pin<Box<dyn Future<Output = ()> + Send + 'a>>;

macro_rules! rules {
    ($($name:ident),* $(,)?) => {
        /// Every rule with its name.
        pub const RULES: &[(&str, Rule)] = &[$((stringify!($name), |subject| Box::pin($name(subject)))),*];
    };
}

rules![
    a_node_that_was_never_written_is_absent,
    several_nodes_are_read_like_single_ones,
    versions_count_from_zero,
    put_compares_versions,
    a_node_created_again_starts_at_version_zero,
    a_revision_does_not_match_a_later_node,
    one_of_many_writers_of_a_revision_wins,
    a_guard_ends_with_its_node,
    created_and_modified_times_are_kept,
    missing_parents_are_created_empty,
    create_refuses_an_existing_node,
    one_of_many_creators_wins,
    one_of_many_writers_of_a_version_wins,
    delete_compares_versions,
    delete_refuses_a_node_with_children,
    recursive_delete_takes_exactly_the_subtree,
    children_are_names_in_order,
    grandchildren_are_relative_paths_in_order,
    the_root_can_only_be_read,
    wrong_paths_are_refused,
    a_value_of_a_megabyte_is_kept,
    sequence_numbers_have_ten_digits_and_belong_to_the_parent,
    sequence_numbers_are_never_reused,
    an_ephemeral_node_knows_its_session,
    an_ephemeral_node_has_no_children,
    ephemeral_nodes_go_with_their_session,
    ephemeral_nodes_do_not_survive_a_restart,
    acknowledged_writes_survive_a_restart,
    a_watch_receives_every_kind_of_change,
    a_watch_receives_only_its_subtree,
    refused_writes_produce_no_events,
    a_slow_watch_receives_resync,
    a_new_session_sends_resync_to_watches,
    events_arrive_in_write_order,
    synced_watches_have_all_earlier_changes,
    numbers_are_shared_between_sessions,
    others_see_and_may_remove_an_ephemeral_node,
    other_sessions_are_notified_when_a_session_ends,
    a_closed_store_refuses_everything,
];

/// Reads of a missing node find nothing, `delete` fails with `NotFound`, and `delete_recursive` succeeds.
pub async fn a_node_that_was_never_written_is_absent(subject: &dyn Subject) {
    let store = subject.store();
    assert_eq!(store.get("/a").await.unwrap(), None);
    assert!(!store.exists("/a").await.unwrap());
    assert_eq!(store.children("/a").await.unwrap(), Vec::<String>::new());
    assert!(matches!(store.delete("/a", Expected::Any).await, Err(MetadataError::NotFound { .. })));
    store.delete_recursive("/a").await.unwrap();
}

/// `get_all` returns what `get` does, in the order of its paths.
pub async fn several_nodes_are_read_like_single_ones(subject: &dyn Subject) {
    let store = subject.store();
    store.put("/a", value("x"), Expected::Any).await.unwrap();
    store.create("/b", value("y"), CreateMode::Ephemeral).await.unwrap();
    let (paths, mut expected) = (["/b", "/absent", "/a", "/b", "/"].map(String::from), Vec::new());
    for path in &paths {
        expected.push(store.get(path).await.unwrap());
    }
    assert_eq!(store.get_all(&paths).await.unwrap(), expected);
    assert!(store.get_all(&[]).await.unwrap().is_empty());
    assert!(store.get_all(&["a".to_owned()]).await.is_err());
}

/// The first write gives version 0, and each later write adds 1.
pub async fn versions_count_from_zero(subject: &dyn Subject) {
    let store = subject.store();
    for version in 0..3 {
        assert_eq!(store.put("/a", value("x"), Expected::Any).await.unwrap().version, version);
        assert_eq!(store.get("/a").await.unwrap().unwrap().stat.version, version);
    }
}

/// A `put` with the wrong expected version changes nothing and reports the version found.
pub async fn put_compares_versions(subject: &dyn Subject) {
    let store = subject.store();
    let refused = store.put("/a", value("0"), Expected::Version(0)).await;
    assert!(matches!(refused, Err(MetadataError::BadVersion { found: None, .. })), "{refused:?}");
    store.put("/a", value("0"), Expected::Absent).await.unwrap();
    let refused = store.put("/a", value("x"), Expected::Absent).await;
    assert!(matches!(refused, Err(MetadataError::BadVersion { found: Some(0), .. })), "{refused:?}");
    let refused = store.put("/a", value("x"), Expected::Version(1)).await;
    assert!(matches!(refused, Err(MetadataError::BadVersion { found: Some(0), .. })), "{refused:?}");
    assert_eq!(store.get("/a").await.unwrap().unwrap().value, value("0"));
    assert_eq!(store.put("/a", value("1"), Expected::Version(0)).await.unwrap().version, 1);
    assert_eq!(store.get("/a").await.unwrap().unwrap().value, value("1"));
}

/// A node's version does not survive its deletion.
pub async fn a_node_created_again_starts_at_version_zero(subject: &dyn Subject) {
    let store = subject.store();
    store.put("/a", value("0"), Expected::Any).await.unwrap();
    store.put("/a", value("1"), Expected::Any).await.unwrap();
    store.delete("/a", Expected::Any).await.unwrap();
    assert_eq!(store.put("/a", value("2"), Expected::Any).await.unwrap().version, 0);
}

/// A node that is created again has a higher incarnation, so a write that was meant for its predecessor is refused.
pub async fn a_revision_does_not_match_a_later_node(subject: &dyn Subject) {
    let store = subject.store();
    let first = store.put("/a/b", value("0"), Expected::Absent).await.unwrap();
    assert_eq!(store.get("/a/b").await.unwrap().unwrap().stat, first);
    let written = store.put("/a/b", value("1"), first.unchanged()).await.unwrap();
    assert_eq!(written.revision(), first.revision().next());
    assert!(store.put("/a/b", value("x"), first.unchanged()).await.unwrap_err().is_bad_version());
    assert!(store.delete("/a/b", first.unchanged()).await.unwrap_err().is_bad_version());
    store.delete("/a/b", written.unchanged()).await.unwrap();
    assert!(store.delete("/a/b", written.unchanged()).await.unwrap_err().is_not_found());
    assert!(store.put("/a/b", value("x"), written.unchanged()).await.unwrap_err().is_bad_version());

    let second = store.create("/a/b", value("2"), CreateMode::Persistent).await.unwrap().stat;
    assert_eq!(second.version, first.version);
    assert!(second.incarnation > first.incarnation, "{first:?} {second:?}");
    assert!(store.put("/a/b", value("x"), first.unchanged()).await.unwrap_err().is_bad_version());
    assert!(store.delete("/a/b", first.unchanged()).await.unwrap_err().is_bad_version());
    assert_eq!(store.get("/a/b").await.unwrap().unwrap().stat, second);
    let parent = store.get("/a").await.unwrap().unwrap().stat;
    assert!(matches!(store.delete("/a", parent.unchanged()).await, Err(MetadataError::NotEmpty { .. })));
}

/// Concurrent writes of revisions, also beside deletions of other nodes, conflict only on their own node.
pub async fn one_of_many_writers_of_a_revision_wins(subject: &dyn Subject) {
    let store = &*subject.store();
    let use_node = |index: usize| async move {
        let path = format!("/a/{index}");
        let created = store.put(&path, value("0"), Expected::Absent).await.unwrap();
        let write = || store.put(&path, value("1"), created.unchanged());
        let written = match tokio::join!(write(), write()) {
            (Ok(stat), Err(error)) | (Err(error), Ok(stat)) if error.is_bad_version() => stat,
            other => panic!("{other:?}"),
        };
        store.delete(&path, written.unchanged()).await.unwrap();
    };
    futures_util::future::join_all((0..100).map(use_node)).await;
    assert_eq!(store.children("/a").await.unwrap(), Vec::<String>::new());
}

/// A [`Guard`] writes while its node exists, and changes nothing of a later one.
pub async fn a_guard_ends_with_its_node(subject: &dyn Subject) {
    let store = subject.store();
    let create = async || {
        store.put("/state/a/b", value("x"), Expected::Absent).await.unwrap();
        store.put("/thing", value("x"), Expected::Absent).await.unwrap()
    };
    let guard = Guard::unconditional(store.clone()).while_exists("/thing".to_owned(), create().await.incarnation);
    guard.put("/thing", value("marked"), Expected::Any).await.unwrap();
    guard.delete_recursive("/state").await.unwrap();
    assert!(!store.exists("/state").await.unwrap());
    guard.delete("/thing", Expected::Any).await.unwrap();

    create().await;
    let successor = store.get("/state/a/b").await.unwrap().unwrap();
    for refused in [
        guard.put("/state/a/b", value("y"), Expected::Any).await.map(drop),
        guard.put("/state/a/b", value("y"), successor.stat.unchanged()).await.map(drop),
        guard.delete("/state/a/b", Expected::Version(0)).await,
        guard.delete("/thing", Expected::Any).await,
        guard.delete_recursive("/state").await,
    ] {
        assert!(matches!(refused, Err(MetadataError::Superseded { .. })), "{refused:?}");
    }
    assert_eq!(store.get("/state/a/b").await.unwrap(), Some(successor));
}

/// A write keeps the creation time and never moves the modification time backwards.
pub async fn created_and_modified_times_are_kept(subject: &dyn Subject) {
    let store = subject.store();
    let first = store.put("/a", value("0"), Expected::Any).await.unwrap();
    assert_eq!(first.created_ms, first.modified_ms);
    let second = store.put("/a", value("1"), Expected::Any).await.unwrap();
    assert_eq!(second.created_ms, first.created_ms);
    assert!(second.modified_ms >= first.modified_ms);
    assert_eq!(store.get("/a").await.unwrap().unwrap().stat, second);
}

/// Missing parents are created empty and persistent, also for an ephemeral child.
pub async fn missing_parents_are_created_empty(subject: &dyn Subject) {
    let store = subject.store();
    store.put("/a/b/c", value("x"), Expected::Absent).await.unwrap();
    for parent in ["/a", "/a/b"] {
        let node = store.get(parent).await.unwrap().unwrap();
        assert_eq!((node.value.len(), node.stat.version, node.stat.ephemeral), (0, 0, false), "{parent}");
    }
    store.create("/d/e", value("x"), CreateMode::Ephemeral).await.unwrap();
    assert!(!store.get("/d").await.unwrap().unwrap().stat.ephemeral);
    // Parents remain when their last child is deleted.
    store.delete("/a/b/c", Expected::Any).await.unwrap();
    assert!(store.exists("/a/b").await.unwrap());
}

/// Creating an existing node fails with `BadVersion` and keeps its value.
pub async fn create_refuses_an_existing_node(subject: &dyn Subject) {
    let store = subject.store();
    for mode in [CreateMode::Persistent, CreateMode::Ephemeral] {
        let path = format!("/a/{mode:?}");
        let created = store.create(&path, value("x"), mode).await.unwrap();
        assert_eq!((created.path, created.stat.version), (path.clone(), 0));
        let refused = store.create(&path, value("y"), mode).await.unwrap_err();
        assert!(refused.is_bad_version(), "{refused:?}");
        assert_eq!(store.get(&path).await.unwrap().unwrap().value, value("x"));
    }
}

/// Exactly one of several concurrent creations of a path succeeds.
pub async fn one_of_many_creators_wins(subject: &dyn Subject) {
    let store = subject.store();
    let tries = (0..20).map(|_| store.create("/a", Bytes::new(), CreateMode::Persistent));
    let results = all(tries).await;
    assert_eq!(results.iter().filter(|result| result.is_ok()).count(), 1);
    assert!(results.iter().all(|result| result.as_ref().err().is_none_or(MetadataError::is_bad_version)));
}

/// Exactly one of several concurrent writes that expect the same version succeeds.
pub async fn one_of_many_writers_of_a_version_wins(subject: &dyn Subject) {
    let store = subject.store();
    store.put("/a", Bytes::new(), Expected::Absent).await.unwrap();
    for version in 0..3 {
        let tries = (0..20).map(|writer| store.put("/a", value(&writer.to_string()), Expected::Version(version)));
        let results = all(tries).await;
        let winners: Vec<usize> = (0..20).filter(|writer| results[*writer].is_ok()).collect();
        assert_eq!(winners.len(), 1);
        let node = store.get("/a").await.unwrap().unwrap();
        assert_eq!((node.value, node.stat.version), (value(&winners[0].to_string()), version + 1));
    }
}

/// A `delete` with the wrong expected version fails with `BadVersion`.
pub async fn delete_compares_versions(subject: &dyn Subject) {
    let store = subject.store();
    store.put("/a", value("0"), Expected::Any).await.unwrap();
    store.put("/a", value("1"), Expected::Any).await.unwrap();
    for expected in [Expected::Version(0), Expected::Version(2), Expected::Absent] {
        assert!(store.delete("/a", expected).await.unwrap_err().is_bad_version(), "{expected:?}");
    }
    store.delete("/a", Expected::Version(1)).await.unwrap();
    assert!(!store.exists("/a").await.unwrap());
    assert!(store.delete("/a", Expected::Version(1)).await.unwrap_err().is_not_found());
}

/// Deleting a node that has children fails with `NotEmpty`.
pub async fn delete_refuses_a_node_with_children(subject: &dyn Subject) {
    let store = subject.store();
    store.put("/a/b", value("x"), Expected::Any).await.unwrap();
    let refused = store.delete("/a", Expected::Any).await;
    assert!(matches!(refused, Err(MetadataError::NotEmpty { .. })), "{refused:?}");
    store.delete("/a/b", Expected::Any).await.unwrap();
    store.delete("/a", Expected::Any).await.unwrap();
}

/// A recursive delete spares siblings whose names merely start with the same characters.
pub async fn recursive_delete_takes_exactly_the_subtree(subject: &dyn Subject) {
    let store = subject.store();
    for path in ["/a/b/c/d", "/a/b-c/d", "/a/b0", "/ab", "/a/b/e"] {
        store.put(path, value("x"), Expected::Any).await.unwrap();
    }
    store.delete_recursive("/a/b").await.unwrap();
    for path in ["/a/b", "/a/b/c", "/a/b/c/d", "/a/b/e"] {
        assert!(!store.exists(path).await.unwrap(), "{path}");
    }
    for path in ["/a", "/a/b-c/d", "/a/b0", "/ab"] {
        assert!(store.exists(path).await.unwrap(), "{path}");
    }
}

/// `children` lists only direct children, by name and in byte order.
pub async fn children_are_names_in_order(subject: &dyn Subject) {
    let store = subject.store();
    for path in ["/a/c", "/a/b/x/y", "/a/b-d", "/a/%2F+é", "/ab", "/a/b0"] {
        store.put(path, value("x"), Expected::Any).await.unwrap();
    }
    assert_eq!(store.children("/a").await.unwrap(), ["%2F+é", "b", "b-d", "b0", "c"]);
    assert_eq!(store.children("/a/b").await.unwrap(), ["x"]);
    assert_eq!(store.children("/a/c").await.unwrap(), Vec::<String>::new());
    let top = store.children("/").await.unwrap();
    assert!(top.contains(&"a".to_owned()) && top.contains(&"ab".to_owned()), "{top:?}");
}

/// `grandchildren` lists only the nodes two levels below, with the names of their parents and in byte order.
pub async fn grandchildren_are_relative_paths_in_order(subject: &dyn Subject) {
    let store = subject.store();
    for path in ["/a/c", "/a/b/x/y", "/a/b/w", "/a/b-d/%2F+é", "/ab/c/d", "/a/b0/x"] {
        store.put(path, value("x"), Expected::Any).await.unwrap();
    }
    assert_eq!(store.grandchildren("/a").await.unwrap(), ["b-d/%2F+é", "b/w", "b/x", "b0/x"]);
    for path in ["/a/b0", "/a/c", "/missing"] {
        assert_eq!(store.grandchildren(path).await.unwrap(), Vec::<String>::new(), "{path}");
    }
    let top = store.grandchildren("/").await.unwrap();
    assert!(top.contains(&"a/c".to_owned()) && top.contains(&"ab/c".to_owned()), "{top:?}");
}

/// The root always exists, and every write to it fails with `InvalidPath`.
pub async fn the_root_can_only_be_read(subject: &dyn Subject) {
    let store = subject.store();
    assert!(store.exists("/").await.unwrap());
    assert!(store.get("/").await.unwrap().is_some());
    let refusals = [
        store.put("/", value("x"), Expected::Any).await.map(drop),
        store.create("/", value("x"), CreateMode::Persistent).await.map(drop),
        store.delete("/", Expected::Any).await,
        store.delete_recursive("/").await,
    ];
    for refusal in refusals {
        assert!(matches!(refusal, Err(MetadataError::InvalidPath { .. })), "{refusal:?}");
    }
}

/// Every operation rejects a malformed path with `InvalidPath`.
pub async fn wrong_paths_are_refused(subject: &dyn Subject) {
    let store = subject.store();
    for path in ["", "a", "/a/", "//a", "/a//b", "/a\0"] {
        let refusals = [
            store.get(path).await.map(drop),
            store.put(path, value("x"), Expected::Any).await.map(drop),
            store.create(path, value("x"), CreateMode::Persistent).await.map(drop),
            store.delete(path, Expected::Any).await,
            store.delete_recursive(path).await,
            store.children(path).await.map(drop),
            store.grandchildren(path).await.map(drop),
            store.exists(path).await.map(drop),
        ];
        for refusal in refusals {
            assert!(matches!(refusal, Err(MetadataError::InvalidPath { .. })), "{path:?} {refusal:?}");
        }
    }
}

/// Every backend stores a value of 1 000 000 bytes, and an empty one.
pub async fn a_value_of_a_megabyte_is_kept(subject: &dyn Subject) {
    let store = subject.store();
    let large: Bytes = (0..1_000_000u32).map(|n| (n % 251) as u8).collect();
    store.put("/a", large.clone(), Expected::Any).await.unwrap();
    assert_eq!(store.get("/a").await.unwrap().unwrap().value, large);
    store.put("/a", Bytes::new(), Expected::Version(0)).await.unwrap();
    assert_eq!(store.get("/a").await.unwrap().unwrap().value, Bytes::new());
}

/// All name prefixes below one parent share a counter, which starts at 0.
pub async fn sequence_numbers_have_ten_digits_and_belong_to_the_parent(subject: &dyn Subject) {
    let store = subject.store();
    let mut numbers = Vec::new();
    for prefix in ["/ids/ID-", "/ids/ID-", "/ids/other-", "/ids/"] {
        let created = store.create(prefix, value("x"), CreateMode::PersistentSequential).await.unwrap();
        let digits = created.path.strip_prefix(prefix).unwrap();
        assert_eq!(digits.len(), 10, "{}", created.path);
        numbers.push(digits.parse::<u64>().unwrap());
        assert_eq!(store.get(&created.path).await.unwrap().unwrap().value, value("x"));
    }
    assert!(numbers.is_sorted_by(|a, b| a < b), "{numbers:?}");
    let created = store.create("/counters/name/-", Bytes::new(), CreateMode::EphemeralSequential).await.unwrap();
    assert!(created.stat.ephemeral && created.stat.mine);
    assert_eq!(created.path, "/counters/name/-0000000000");
}

/// Sequence numbers keep increasing across deletions and restarts.
pub async fn sequence_numbers_are_never_reused(subject: &dyn Subject) {
    let mut seen = BTreeSet::new();
    for round in 0..3 {
        for mode in [CreateMode::PersistentSequential, CreateMode::EphemeralSequential] {
            let store = subject.store();
            let created = store.create("/ids/ID-", Bytes::new(), mode).await.unwrap();
            assert!(seen.last().is_none_or(|last| *last < created.path), "{} came back", created.path);
            seen.insert(created.path.clone());
            store.delete(&created.path, Expected::Any).await.unwrap();
        }
        if round == 1 {
            subject.restart().await;
        }
    }
}

/// `Stat::ephemeral` and `Stat::mine` are set for the session's ephemeral nodes, also after a write.
pub async fn an_ephemeral_node_knows_its_session(subject: &dyn Subject) {
    let store = subject.store();
    let created = store.create("/a", value("0"), CreateMode::Ephemeral).await.unwrap();
    assert!(created.stat.ephemeral && created.stat.mine);
    let stat = store.put("/a", value("1"), Expected::Version(0)).await.unwrap();
    assert!(stat.ephemeral && stat.mine, "a write leaves an ephemeral node ephemeral");
    assert_eq!(store.get("/a").await.unwrap().unwrap().stat, stat);
    let stat = store.put("/b", value("0"), Expected::Any).await.unwrap();
    assert!(!stat.ephemeral && !stat.mine);
}

/// Creating a node below an ephemeral node fails with `EphemeralParent`.
pub async fn an_ephemeral_node_has_no_children(subject: &dyn Subject) {
    let store = subject.store();
    store.create("/a", value("0"), CreateMode::Ephemeral).await.unwrap();
    let refusals = [
        store.put("/a/b/c", value("x"), Expected::Any).await.map(drop),
        store.create("/a/b", value("x"), CreateMode::Persistent).await.map(drop),
        store.create("/a/b-", value("x"), CreateMode::EphemeralSequential).await.map(drop),
    ];
    for refusal in refusals {
        assert!(matches!(refusal, Err(MetadataError::EphemeralParent { .. })), "{refusal:?}");
    }
    assert_eq!(store.children("/a").await.unwrap(), Vec::<String>::new());
}

/// Session expiry deletes ephemeral nodes, keeps persistent ones and increases the session's generation.
pub async fn ephemeral_nodes_go_with_their_session(subject: &dyn Subject) {
    let store = subject.store();
    let mut session = store.session();
    let before = session.current();
    assert_eq!(before.state, SessionState::Alive);
    store.create("/a/e", value("x"), CreateMode::Ephemeral).await.unwrap();
    store.put("/a/p", value("x"), Expected::Any).await.unwrap();

    subject.expire_session().await;
    while session.changed().await.state != SessionState::Alive {}
    assert!(session.current().generation > before.generation);
    assert!(!store.exists("/a/e").await.unwrap());
    assert!(store.exists("/a/p").await.unwrap());
    let again = store.create("/a/e", value("y"), CreateMode::Ephemeral).await.unwrap();
    assert!(again.stat.mine);
}

/// The ephemeral nodes of a previous process are gone after a restart, and can be created again.
pub async fn ephemeral_nodes_do_not_survive_a_restart(subject: &dyn Subject) {
    subject.store().create("/a/e", value("x"), CreateMode::Ephemeral).await.unwrap();
    subject.store().create("/a/e-", value("x"), CreateMode::EphemeralSequential).await.unwrap();
    subject.restart().await;
    assert_eq!(subject.store().children("/a").await.unwrap(), Vec::<String>::new());
    let created = subject.store().create("/a/e", value("x"), CreateMode::Ephemeral).await.unwrap();
    assert!(created.stat.mine);
}

/// Values, attributes and deletions that were acknowledged are still there after a restart.
pub async fn acknowledged_writes_survive_a_restart(subject: &dyn Subject) {
    let store = subject.store();
    store.put("/a/b", value("0"), Expected::Any).await.unwrap();
    let stat = store.put("/a/b", value("1"), Expected::Any).await.unwrap();
    store.put("/a/c", value("0"), Expected::Any).await.unwrap();
    store.delete("/a/c", Expected::Any).await.unwrap();
    drop(store);
    subject.restart().await;
    let node = subject.store().get("/a/b").await.unwrap().unwrap();
    assert_eq!((node.value, node.stat), (value("1"), stat));
    assert_eq!(subject.store().children("/a").await.unwrap(), ["b"]);
}

/// A watch reports creations, modifications, deletions and changes to the list of children.
pub async fn a_watch_receives_every_kind_of_change(subject: &dyn Subject) {
    let store = subject.store();
    store.put("/a", value("x"), Expected::Any).await.unwrap();
    let mut watch = store.watch("/a");
    store.put("/a/b", value("0"), Expected::Absent).await.unwrap();
    expect(&mut watch, created("/a/b")).await;
    expect(&mut watch, children_changed("/a")).await;
    store.put("/a/b", value("1"), Expected::Version(0)).await.unwrap();
    expect(&mut watch, modified("/a/b")).await;
    store.put("/a", value("y"), Expected::Any).await.unwrap();
    expect(&mut watch, modified("/a")).await;
    store.delete("/a/b", Expected::Any).await.unwrap();
    expect(&mut watch, deleted("/a/b")).await;
    expect(&mut watch, children_changed("/a")).await;

    store.create("/a/c/d", value("0"), CreateMode::Ephemeral).await.unwrap();
    expect(&mut watch, created("/a/c")).await;
    expect(&mut watch, created("/a/c/d")).await;
    store.delete_recursive("/a").await.unwrap();
    expect(&mut watch, deleted("/a/c/d")).await;
    expect(&mut watch, deleted("/a/c")).await;
    expect(&mut watch, deleted("/a")).await;
}

/// A watch reports nothing about paths that merely start with the same characters.
pub async fn a_watch_receives_only_its_subtree(subject: &dyn Subject) {
    let store = subject.store();
    store.put("/a", value("x"), Expected::Any).await.unwrap();
    let mut watch = store.watch("/a");
    for path in ["/ab", "/b/a", "/a0/c"] {
        store.put(path, value("x"), Expected::Any).await.unwrap();
    }
    store.put("/a/z", value("x"), Expected::Any).await.unwrap();
    assert_eq!(watch.next().await, Some(created("/a/z")));
}

/// A write that fails produces no watch event.
pub async fn refused_writes_produce_no_events(subject: &dyn Subject) {
    let store = subject.store();
    store.put("/a/b", value("x"), Expected::Any).await.unwrap();
    let mut watch = store.watch("/");
    store.put("/a/b", value("y"), Expected::Version(7)).await.unwrap_err();
    store.delete("/a", Expected::Any).await.unwrap_err();
    store.delete("/nothing", Expected::Any).await.unwrap_err();
    store.put("/a/b", value("z"), Expected::Version(0)).await.unwrap();
    assert_eq!(watch.next().await, Some(modified("/a/b")));
}

/// A watch whose queue overflows receives `Resync` and then continues.
pub async fn a_slow_watch_receives_resync(subject: &dyn Subject) {
    let store = subject.store();
    store.put("/a", value("x"), Expected::Any).await.unwrap();
    let mut watch = store.watch("/a");
    for _ in 0..WATCH_QUEUE_EVENTS / 64 + 1 {
        all((0..64).map(|_| store.put("/a", value("x"), Expected::Any))).await;
    }
    expect(&mut watch, Event::Resync).await;
    store.put("/a/last", value("x"), Expected::Any).await.unwrap();
    expect(&mut watch, created("/a/last")).await;
}

/// After session expiry, a watch receives `Resync` and then continues.
pub async fn a_new_session_sends_resync_to_watches(subject: &dyn Subject) {
    let store = subject.store();
    let mut watch = store.watch("/a");
    subject.expire_session().await;
    expect(&mut watch, Event::Resync).await;
    store.put("/a", value("x"), Expected::Any).await.unwrap();
    expect(&mut watch, created("/a")).await;
}

/// Watch events arrive in the order of the writes.
pub async fn events_arrive_in_write_order(subject: &dyn Subject) {
    let store = subject.store();
    store.put("/a", value("x"), Expected::Any).await.unwrap();
    let mut watch = store.watch("/a");
    for number in 0..50 {
        store.put(&format!("/a/{number}"), value("x"), Expected::Absent).await.unwrap();
        store.put(&format!("/a/{number}"), value("y"), Expected::Version(0)).await.unwrap();
    }
    for number in 0..50 {
        let path = format!("/a/{number}");
        let mut received = Vec::new();
        while received.len() < 2 {
            let event = watch.next().await.unwrap();
            if event != children_changed("/a") {
                received.push(event);
            }
        }
        assert_eq!(received, [created(&path), modified(&path)]);
    }
}

/// Two sessions draw increasing sequence numbers from the same counter.
pub async fn numbers_are_shared_between_sessions(subject: &dyn Subject) {
    let Some(other) = subject.another().await else { return };
    let store = subject.store();
    let mut last = String::new();
    for _ in 0..3 {
        for session in [&store, &other] {
            let created = session.create("/ids/ID-", Bytes::new(), CreateMode::EphemeralSequential).await.unwrap();
            assert!(last < created.path, "{} after {last}", created.path);
            session.delete(&created.path, Expected::Any).await.unwrap();
            last = created.path;
        }
    }
    other.close().await;
}

/// Another session can read, write and delete an ephemeral node without becoming its owner.
pub async fn others_see_and_may_remove_an_ephemeral_node(subject: &dyn Subject) {
    let Some(other) = subject.another().await else { return };
    let store = subject.store();
    let mut watch = store.watch("/a");
    store.create("/a/e", value("x"), CreateMode::Ephemeral).await.unwrap();
    let seen = other.get("/a/e").await.unwrap().unwrap();
    assert!(seen.stat.ephemeral && !seen.stat.mine);
    let stat = other.put("/a/e", value("y"), Expected::Version(0)).await.unwrap();
    assert!(stat.ephemeral && !stat.mine);
    assert!(
        store.get("/a/e").await.unwrap().unwrap().stat.mine,
        "a write by another session does not change the owner"
    );
    other.delete("/a/e", Expected::Version(1)).await.unwrap();
    expect(&mut watch, deleted("/a/e")).await;
    assert!(!store.exists("/a/e").await.unwrap());
    other.create("/a/e", value("z"), CreateMode::Ephemeral).await.unwrap();
    assert!(!store.get("/a/e").await.unwrap().unwrap().stat.mine);
    other.close().await;
}

/// Closing a session deletes its ephemeral nodes and notifies the watches of other sessions.
pub async fn other_sessions_are_notified_when_a_session_ends(subject: &dyn Subject) {
    let Some(other) = subject.another().await else { return };
    let store = subject.store();
    let mut watch = store.watch("/a");
    other.create("/a/e", value("x"), CreateMode::Ephemeral).await.unwrap();
    expect(&mut watch, created("/a/e")).await;
    other.close().await;
    expect(&mut watch, deleted("/a/e")).await;
    assert!(!store.exists("/a/e").await.unwrap());
}

/// After `close` the session is lost, watches end and every operation fails.
pub async fn a_closed_store_refuses_everything(subject: &dyn Subject) {
    let store = subject.store();
    store.put("/a", value("x"), Expected::Any).await.unwrap();
    let mut watch = store.watch("/b");
    store.close().await;
    assert_eq!(store.session().current().state, SessionState::Lost);
    assert_eq!(watch.next().await, None);
    let refusals = [
        store.get("/a").await.map(drop),
        store.exists("/a").await.map(drop),
        store.children("/").await.map(drop),
        store.put("/a", value("y"), Expected::Any).await.map(drop),
        store.create("/b", value("y"), CreateMode::Ephemeral).await.map(drop),
        store.delete("/a", Expected::Any).await,
        store.delete_recursive("/a").await,
    ];
    for refusal in refusals {
        assert!(matches!(refusal, Err(MetadataError::Closed | MetadataError::SessionLost)), "{refusal:?}");
    }
}

/// Waits for the `expected` event, skipping any additional events that a backend sends.
/// After `sync_watches`, the events of all acknowledged writes are queued, whichever session has made them.
pub async fn synced_watches_have_all_earlier_changes(subject: &dyn Subject) {
    let store = subject.store();
    let writer = subject.another().await.unwrap_or_else(|| store.clone());
    writer.put("/a", value("x"), Expected::Any).await.unwrap();
    store.sync_watches().await.unwrap();
    let mut watch = store.watch("/a");
    for _ in 0..100 {
        writer.put("/a", value("y"), Expected::Any).await.unwrap();
        store.sync_watches().await.unwrap();
        assert_eq!([watch.try_next(), watch.try_next()], [Some(Event::Modified { path: "/a".into() }), None]);
    }
}

async fn expect(watch: &mut Watch, expected: Event) {
    let mut skipped = Vec::new();
    while let Some(event) = watch.next().await {
        if event == expected {
            return;
        }
        skipped.push(event);
    }
    panic!("the watch ended before {expected:?}, after {skipped:?}");
}

fn value(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn created(path: &str) -> Event {
    Event::Created { path: path.into() }
}

fn modified(path: &str) -> Event {
    Event::Modified { path: path.into() }
}

fn deleted(path: &str) -> Event {
    Event::Deleted { path: path.into() }
}

fn children_changed(path: &str) -> Event {
    Event::ChildrenChanged { path: path.into() }
}

/// Runs futures concurrently and returns their results in the order given.
async fn all<F: Future + Unpin>(futures: impl Iterator<Item = F>) -> Vec<F::Output> {
    let mut running: Vec<(F, Option<F::Output>)> = futures.map(|future| (future, None)).collect();
    std::future::poll_fn(|cx| {
        for (future, result) in running.iter_mut().filter(|(_, result)| result.is_none()) {
            if let std::task::Poll::Ready(output) = Pin::new(future).poll(cx) {
                *result = Some(output);
            }
        }
        match running.iter().all(|(_, result)| result.is_some()) {
            true => std::task::Poll::Ready(()),
            false => std::task::Poll::Pending,
        }
    })
    .await;
    running.into_iter().filter_map(|(_, result)| result).collect()
}
