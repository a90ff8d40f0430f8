//! Tests with servers that are killed, are paused, or compact their history.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;

use metadata::{
    ConnectError, ConnectOptions, CreateMode, Event, Expected, MetadataError, MetadataStore, SessionState, Watch,
};
use metadata_remote::connect;

use crate::servers::Server;
use crate::servers::proxy::NetworkCondition;
use crate::{Remote, on_every_server, options, run, until, value};

async fn wait_for_event(watch: &mut Watch, path: &str) {
    while watch.next().await.expect("the watch goes on").path() != Some(path) {}
}

async fn session_is(store: &Arc<dyn MetadataStore>, state: SessionState) {
    let mut session = store.session();
    while session.current().state != state {
        session.changed().await;
    }
}

#[test]
#[ignore = "needs etcd and ZooKeeper; `cargo xtask test` runs it"]
fn a_killed_server_has_kept_everything_and_is_found_again() {
    on_every_server(async |mut server: Server| {
        let store = connect(&server.address(), &options()).await.unwrap();
        for number in 0..20 {
            store.put(&format!("/a/{number}"), value("x"), Expected::Absent).await.unwrap();
        }
        let mut watch = store.watch("/a");
        server.kill();
        // The result of this write must be reported truthfully, whatever it is.
        let meanwhile = tokio::spawn({
            let store = store.clone();
            async move { store.put("/a/meanwhile", value("x"), Expected::Absent).await }
        });
        server.start_again().await;
        let meanwhile = meanwhile.await.unwrap();
        // Verify through a separate connection, because the store's session expires if the restart takes longer than
        // its timeout.
        let witness = connect(&server.address(), &options()).await.unwrap();
        let names = witness.children("/a").await.unwrap();
        assert!((0..20).all(|number| names.contains(&number.to_string())), "{names:?}");
        match (meanwhile, names.contains(&"meanwhile".to_owned())) {
            (Ok(_), there) => assert!(there),
            (Err(error), true) => assert!(error.is_outcome_unknown(), "{error}"),
            (Err(_), false) => {}
        }
        // The watch must work again after the restart.
        loop {
            until(async || store.put("/a/heard", value("x"), Expected::Any).await.is_ok()).await;
            let event = watch.next().await.expect("the watch goes on");
            if event.path() == Some("/a/heard") {
                break;
            }
        }
        store.close().await;
    });
}

#[test]
#[ignore = "needs etcd and ZooKeeper; `cargo xtask test` runs it"]
fn a_server_that_stops_for_longer_than_the_session_ends_it() {
    on_every_server(async |server: Server| {
        let store = connect(&server.address(), &options()).await.unwrap();
        let before = store.session().current();
        store.create("/a/e", value("x"), CreateMode::Ephemeral).await.unwrap();
        store.put("/a/p", value("x"), Expected::Any).await.unwrap();
        let mut watch = store.watch("/a");
        server.stop();
        session_is(&store, SessionState::Lost).await;
        // Nothing waits for a session that may never come.
        for refused in [
            store.get("/a/p").await.map(drop),
            store.put("/a/p", value("y"), Expected::Any).await.map(drop),
            store.create("/a/f", value("y"), CreateMode::Ephemeral).await.map(drop),
            store.delete("/a/p", Expected::Any).await,
        ] {
            assert!(matches!(refused, Err(MetadataError::SessionLost)), "{refused:?}");
        }
        server.resume();
        session_is(&store, SessionState::Alive).await;
        assert!(store.session().current().generation > before.generation);
        while watch.next().await.expect("the watch goes on") != Event::Resync {}
        until(async || !store.exists("/a/e").await.unwrap()).await;
        assert_eq!(store.get("/a/p").await.unwrap().unwrap().value, value("x"));
        let created = store.create("/a/e", value("x"), CreateMode::Ephemeral).await.unwrap();
        assert!(created.stat.mine);
        store.close().await;
    });
}

/// Changes that other clients make while the connection is down arrive in order, or the watch receives `Resync`.
#[test]
#[ignore = "needs etcd and ZooKeeper; `cargo xtask test` runs it"]
fn a_watch_misses_nothing_silently() {
    on_every_server(async |server: Server| {
        let remote = Remote::new(&server, "watch").await;
        let others = connect(&remote.direct(&server), &options()).await.unwrap();
        let store = remote.store();
        store.put("/a", value(""), Expected::Any).await.unwrap();
        let mut watch = store.watch("/a");
        remote.proxy.set(NetworkCondition::Cut);
        for number in 0..10 {
            others.put(&format!("/a/{number}"), value("x"), Expected::Absent).await.unwrap();
        }
        remote.proxy.set(NetworkCondition::Healthy);
        others.put("/a/last", value("x"), Expected::Absent).await.unwrap();
        let mut received = Vec::new();
        loop {
            match watch.next().await.expect("the watch goes on") {
                Event::Resync => {
                    assert_eq!(store.children("/a").await.unwrap().len(), 11);
                    break;
                }
                Event::Created { path } if &*path == "/a/last" => {
                    let expected: Vec<String> = (0..10).map(|number| format!("/a/{number}")).collect();
                    assert_eq!(received, expected);
                    break;
                }
                Event::Created { path } => received.push(path.to_string()),
                _ => {}
            }
        }
        others.put("/a/again", value("x"), Expected::Absent).await.unwrap();
        wait_for_event(&mut watch, "/a/again").await;
    });
}

#[test]
#[ignore = "needs etcd and ZooKeeper; `cargo xtask test` runs it"]
fn a_watch_whose_revision_is_compacted_starts_over() {
    let server = Server::start(crate::Kind::Etcd);
    run(crate::within(async {
        let remote = Remote::new(&server, "").await;
        let others = connect(&server.address(), &options()).await.unwrap();
        let store = remote.store();
        let mut watch = store.watch("/a");
        store.put("/a/first", value("x"), Expected::Any).await.unwrap();
        wait_for_event(&mut watch, "/a/first").await;
        remote.proxy.set(NetworkCondition::Cut);
        for number in 0..10 {
            others.put("/a/others", value(&number.to_string()), Expected::Any).await.unwrap();
        }
        // There are more than ten revisions, so this discards all but the last few.
        compact(&server, 10);
        remote.proxy.set(NetworkCondition::Healthy);
        while watch.next().await.expect("the watch goes on") != Event::Resync {}
        others.put("/a/last", value("x"), Expected::Any).await.unwrap();
        wait_for_event(&mut watch, "/a/last").await;
    }));
}

#[test]
#[ignore = "needs etcd and ZooKeeper; `cargo xtask test` runs it"]
fn a_deletion_at_the_compacted_revision_is_not_missed_silently() {
    let server = Server::start(crate::Kind::Etcd);
    run(crate::within(async {
        let remote = Remote::new(&server, "").await;
        let others = connect(&server.address(), &options()).await.unwrap();
        let mut watch = remote.store().watch("/a");
        others.put("/a", value("x"), Expected::Absent).await.unwrap();
        wait_for_event(&mut watch, "/a").await;
        remote.proxy.set(NetworkCondition::Cut);
        others.delete("/a", Expected::Any).await.unwrap();
        // A new etcd is at revision 1.
        compact(&server, 3);
        remote.proxy.set(NetworkCondition::Healthy);
        others.put("/a", value("y"), Expected::Absent).await.unwrap();
        assert_eq!(watch.next().await, Some(Event::Resync));
        assert_eq!(watch.next().await, Some(Event::Created { path: "/a".into() }));
    }));
}

/// Compacts etcd's history up to `revision` through its JSON gateway.
fn compact(server: &Server, revision: i64) {
    let body = format!(r#"{{"revision":"{revision}","physical":true}}"#);
    let mut stream = TcpStream::connect(("127.0.0.1", server.port())).unwrap();
    let head = "POST /v3/kv/compaction HTTP/1.1\r\nHost: etcd\r\nConnection: close\r\nContent-Type: application/json";
    write!(stream, "{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len()).unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
}

/// No call hangs, and a call that certainly had no effect is reported as retryable.
#[test]
#[ignore = "needs etcd and ZooKeeper; `cargo xtask test` runs it"]
fn calls_end_in_time_while_a_server_cannot_be_reached() {
    on_every_server(async |mut server: Server| {
        let short_timeout = ConnectOptions {
            session_timeout: Duration::from_secs(4),
            operation_timeout: Duration::from_millis(300),
            ..options()
        };
        let store = connect(&server.address(), &short_timeout).await.unwrap();
        // A server that has just started may take longer than the operation timeout.
        until(async || store.put("/a", value("x"), Expected::Any).await.is_ok()).await;
        server.kill();
        let reads =
            [store.get("/a").await.map(drop), store.exists("/a").await.map(drop), store.children("/").await.map(drop)];
        for read in reads {
            let error = read.unwrap_err();
            assert!(error.is_retryable() && !error.is_outcome_unknown(), "{error:?}");
        }
        let error = store.put("/a", value("y"), Expected::Version(0)).await.unwrap_err();
        assert!(error.is_retryable() || error.is_outcome_unknown(), "{error:?}");
    });
}

#[test]
#[ignore = "needs etcd and ZooKeeper; `cargo xtask test` runs it"]
fn no_server_is_an_error_in_time() {
    let short = ConnectOptions { connect_deadline: Duration::from_millis(300), ..options() };
    for url in ["zk:127.0.0.1:1", "etcd:http://127.0.0.1:1"] {
        let connected = run(async { connect(&url.parse().unwrap(), &short).await.map(drop) });
        let Err(error @ ConnectError::Unreachable { .. }) = connected else { panic!("{url}: {connected:?}") };
        assert!(error.to_string().contains("127.0.0.1:1"), "{error}");
    }
}
