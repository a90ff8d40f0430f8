//! Tests of writes whose connection breaks. A write that took effect is never reported as failed, and success is
//! reported whenever it can be proved.

use std::sync::Arc;
use std::time::Duration;

use metadata::{ConnectOptions, CreateMode, Expected, MetadataError, MetadataStore, SessionState};
use metadata_remote::connect;

use crate::servers::proxy::{NetworkCondition, Proxy};
use crate::servers::{Kind, Server};
use crate::{Remote, options, run, until, value, within};

/// The kinds of write under test. Each uses its own paths.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Write {
    Replace,
    Overwrite,
    Create,
    CreateEphemeral,
    CreateNumbered,
    Delete,
    DeleteAny,
}

/// For each kind of write, the reported outcome when the response is lost and when the request is lost.
const TABLE: [(Write, &str, &str); 7] = [
    (Write::Replace, "unknown", "done"),
    (Write::Overwrite, "unknown", "unknown"),
    (Write::Create, "unknown", "done"),
    (Write::CreateEphemeral, "done", "done"),
    (Write::CreateNumbered, "unknown", "unknown"),
    (Write::Delete, "unknown", "done"),
    (Write::DeleteAny, "unknown", "unknown"),
];

impl Write {
    fn path(self, round: &str) -> String {
        format!("/{round}/{self:?}/node")
    }

    async fn prepare(self, store: &dyn MetadataStore, round: &str) {
        let path = self.path(round);
        let parent = path.strip_suffix("/node").unwrap();
        store.put(parent, value(""), Expected::Any).await.unwrap();
        if matches!(self, Write::Replace | Write::Overwrite | Write::Delete | Write::DeleteAny) {
            store.put(&path, value("old"), Expected::Absent).await.unwrap();
        }
    }

    async fn perform(self, store: Arc<dyn MetadataStore>, round: &str) -> Result<(), MetadataError> {
        let path = self.path(round);
        match self {
            Write::Replace => store.put(&path, value("new"), Expected::Version(0)).await.map(drop),
            Write::Overwrite => store.put(&path, value("new"), Expected::Any).await.map(drop),
            Write::Create => store.create(&path, value("new"), CreateMode::Persistent).await.map(drop),
            Write::CreateEphemeral => store.create(&path, value("new"), CreateMode::Ephemeral).await.map(drop),
            Write::CreateNumbered => {
                store.create(&path, value("new"), CreateMode::PersistentSequential).await.map(drop)
            }
            Write::Delete => store.delete(&path, Expected::Version(0)).await,
            Write::DeleteAny => store.delete(&path, Expected::Any).await,
        }
    }

    /// Returns whether the write has had any effect. A sequence number is taken before its node is added, on etcd in a
    /// separate transaction.
    async fn has_begun(self, store: &dyn MetadataStore, round: &str) -> bool {
        let parent = self.path(round);
        let parent = store.get(parent.strip_suffix("/node").unwrap()).await.unwrap();
        let took_number = self == Write::CreateNumbered && parent.is_some_and(|parent| parent.stat.version > 0);
        took_number || self.has_happened(store, round).await
    }

    async fn has_happened(self, store: &dyn MetadataStore, round: &str) -> bool {
        let path = self.path(round);
        match self {
            Write::CreateNumbered => !store.children(path.strip_suffix("/node").unwrap()).await.unwrap().is_empty(),
            Write::Delete | Write::DeleteAny => !store.exists(&path).await.unwrap(),
            _ => store.get(&path).await.unwrap().is_some_and(|node| node.value == value("new")),
        }
    }
}

fn reported_outcome(result: &Result<(), MetadataError>) -> &'static str {
    match result {
        Ok(()) => "done",
        Err(error) if error.is_outcome_unknown() => "unknown",
        Err(_) => "failed",
    }
}

async fn check(kind: Kind, server: &Server, condition: NetworkCondition, round: &str) {
    let remote = Remote::new(server, "unanswered").await;
    let witness = connect(&remote.direct(server), &options()).await.unwrap();
    for (write, without_answers, without_requests) in TABLE {
        let expected = match condition {
            // If the response with the sequence number is lost, another number can be taken.
            _ if write == Write::CreateNumbered && kind == Kind::Etcd => "done",
            // The deletion is conditional on the last revision seen, so it can be sent again.
            NetworkCondition::NoRequests if write == Write::DeleteAny && kind == Kind::Etcd => "done",
            NetworkCondition::NoAnswers => without_answers,
            _ => without_requests,
        };
        write.prepare(&*remote.store(), round).await;
        remote.session_is(SessionState::Alive).await;
        remote.proxy.set(condition);
        let writing = write.perform(remote.store(), round);
        let breaking = async {
            if condition == NetworkCondition::NoAnswers {
                until(async || write.has_begun(&*witness, round).await).await;
            } else {
                remote.proxy.wait_until_dropped(write.path(round).rsplit_once('/').unwrap().0).await;
            }
            remote.proxy.set(NetworkCondition::Cut);
            remote.proxy.set(NetworkCondition::Healthy);
        };
        let (result, ()) = within(async { tokio::join!(writing, breaking) }).await;
        assert_eq!(reported_outcome(&result), expected, "{write:?} {condition:?}: {result:?}");
        if result.is_ok() {
            assert!(write.has_happened(&*witness, round).await, "{write:?} {condition:?} is said to be done");
        }
    }
}

/// Several writers append unique words to one node while their connections are cut repeatedly. In the end, the node
/// must contain every word reported as written exactly once, and none that was reported as failed.
async fn check_appending(server: &Server) {
    const WRITERS: usize = 3;
    const WORDS: usize = 40;
    const CUTS: usize = 12;
    let remotes = [
        Remote::new(server, "appending").await,
        Remote::new(server, "appending").await,
        Remote::new(server, "appending").await,
    ];
    let witness = connect(&remotes[0].direct(server), &options()).await.unwrap();
    witness.put("/list", value(""), Expected::Absent).await.unwrap();
    let writers: Vec<_> =
        (0..WRITERS).map(|writer| tokio::spawn(append(remotes[writer].store(), writer, WORDS))).collect();
    for cut in 0..CUTS {
        // Cut after some progress, at whatever point the writers have reached.
        let progress = witness.get("/list").await.unwrap().unwrap().stat.version + 5;
        until(async || {
            let version = witness.get("/list").await.unwrap().unwrap().stat.version;
            version >= progress || writers.iter().all(|writer| writer.is_finished())
        })
        .await;
        let proxy = &remotes[cut % WRITERS].proxy;
        proxy.set([NetworkCondition::NoAnswers, NetworkCondition::NoRequests][cut % 2]);
        tokio::task::yield_now().await;
        proxy.set(NetworkCondition::Cut);
        proxy.set(NetworkCondition::Healthy);
    }
    let mut outcomes = Vec::new();
    for writer in writers {
        outcomes.extend(writer.await.unwrap());
    }
    let list = witness.get("/list").await.unwrap().unwrap().value;
    let list: Vec<&str> = std::str::from_utf8(&list).unwrap().split_whitespace().collect();
    assert!(outcomes.iter().filter(|(_, outcome)| *outcome == "done").count() > WORDS, "hardly anything was written");
    for (word, outcome) in &outcomes {
        let found = list.iter().filter(|found| *found == word).count();
        match *outcome {
            "done" => assert_eq!(found, 1, "{word}"),
            "unknown" => assert!(found <= 1, "{word}"),
            _ => assert_eq!(found, 0, "{word}"),
        }
    }
}

/// Appends `words` words, and returns the reported outcome of each attempt.
async fn append(store: Arc<dyn MetadataStore>, writer: usize, words: usize) -> Vec<(String, &'static str)> {
    let mut results = Vec::new();
    for number in 0..words {
        let mut again = 0;
        loop {
            // Each attempt uses a different word.
            let word = format!("{writer}-{number}-{again}");
            again += 1;
            let Ok(Some(node)) = store.get("/list").await else {
                tokio::time::sleep(Duration::from_millis(20)).await;
                continue;
            };
            let list = [&node.value[..], b" ", word.as_bytes()].concat();
            let written = store.put("/list", list.into(), Expected::Version(node.stat.version)).await.map(drop);
            results.push((word, reported_outcome(&written)));
            if written.is_ok() {
                break;
            }
        }
    }
    results
}

/// When a delayed deletion arrives, the lock node may belong to another holder. Only etcd needs this test: ZooKeeper
/// keeps the requests of a session in order, and drops those of a lost session.
#[test]
#[ignore = "needs etcd and ZooKeeper; `cargo xtask test` runs it"]
fn a_late_deletion_does_not_delete_a_recreated_node() {
    let server = Server::start(Kind::Etcd);
    run(within(async {
        let proxy = Proxy::to(server.port()).await;
        let short_timeout = ConnectOptions {
            operation_timeout: Duration::from_secs(3),
            session_timeout: Duration::from_secs(20),
            ..options()
        };
        let store = connect(&server.address_through(proxy.port), &short_timeout).await.unwrap();
        let others = connect(&server.address(), &options()).await.unwrap();
        store.create("/locks/a", value("ours"), CreateMode::Ephemeral).await.unwrap();
        proxy.set(NetworkCondition::LateRequests);
        let deleted = store.delete("/locks/a", Expected::Any).await;
        assert_eq!(reported_outcome(&deleted), "unknown", "{deleted:?}");
        others.delete("/locks/a", Expected::Any).await.unwrap();
        others.create("/locks/a", value("theirs"), CreateMode::Ephemeral).await.unwrap();
        proxy.set(NetworkCondition::Healthy);
        // The delayed request reaches the server before this write.
        until(async || store.put("/after", value(""), Expected::Any).await.is_ok()).await;
        assert_eq!(others.get("/locks/a").await.unwrap().unwrap().value, value("theirs"));
    }));
}

fn on(kind: Kind) {
    let server = Server::start(kind);
    run(async {
        check(kind, &server, NetworkCondition::NoAnswers, "answers").await;
        check(kind, &server, NetworkCondition::NoRequests, "requests").await;
        within(check_appending(&server)).await;
    });
}

#[test]
#[ignore = "needs etcd and ZooKeeper; `cargo xtask test` runs it"]
fn zookeeper() {
    on(Kind::ZooKeeper);
}

#[test]
#[ignore = "needs etcd and ZooKeeper; `cargo xtask test` runs it"]
fn etcd() {
    on(Kind::Etcd);
}
