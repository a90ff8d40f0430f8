//! Tests of what matters in large clusters: which changes the servers send, long absences, and etcd without a leader.

use std::io::{Read as _, Write as _};
use std::sync::Arc;

use bytes::Bytes;
use metadata::{ConnectOptions, Event, Expected, MetadataStore, SessionState, Watch, WatchScope};
use metadata_remote::connect;

use crate::servers::proxy::{NetworkCondition, Proxy};
use crate::servers::{Kind, Server, free_port};
use crate::{on_every_server, options, run, until, value, within};

fn created(path: &str) -> Event {
    Event::Created { path: path.into() }
}

/// Rewrites `path` until the watch reports it, which shows that the server sends its events. Then empties the watch.
async fn until_watched(writer: &Arc<dyn MetadataStore>, watch: &mut Watch, path: &str) {
    until(async || {
        writer.put(path, Bytes::new(), Expected::Any).await.unwrap();
        std::iter::from_fn(|| watch.try_next()).any(|event| event.path() == Some(path))
    })
    .await;
    writer.delete(path, Expected::Any).await.unwrap();
    while watch.next().await.unwrap() != (Event::Deleted { path: path.into() }) {}
    assert!(matches!(watch.next().await, Some(Event::ChildrenChanged { .. })));
}

#[test]
#[ignore = "needs etcd and ZooKeeper; `cargo xtask test` runs it"]
fn on_demand_the_server_sends_only_what_is_watched() {
    on_every_server(async |server: Server| {
        let proxy = Proxy::to(server.port()).await;
        let on_demand = ConnectOptions { watch_scope: WatchScope::ON_DEMAND, ..options() };
        let store = connect(&server.address_through(proxy.port), &on_demand).await.unwrap();
        let writer = connect(&server.address(), &options()).await.unwrap();
        let (mut inner, mut outer) = (store.watch("/a/b"), store.watch("/a"));
        // A change right after the call is reported, as itself or as a `Resync`.
        writer.put("/a/b", value("x"), Expected::Any).await.unwrap();
        assert!([created("/a/b"), Event::Resync].contains(&inner.next().await.unwrap()));

        for condition in [NetworkCondition::Healthy, NetworkCondition::Cut] {
            proxy.set(condition);
            proxy.set(NetworkCondition::Healthy);
            until_watched(&writer, &mut inner, "/a/b/probe").await;
            until_watched(&writer, &mut outer, "/a/probe").await;
            for path in ["/unwatched", "/a/b/c"] {
                writer.put(path, value("x"), Expected::Absent).await.unwrap();
            }
            for watch in [&mut inner, &mut outer] {
                assert_eq!(watch.next().await, Some(created("/a/b/c")));
                assert_eq!(watch.next().await, Some(Event::ChildrenChanged { path: "/a/b".into() }));
            }
            assert!(proxy.has_answered("/a/b/c") && !proxy.has_answered("/unwatched"));
            for path in ["/unwatched", "/a/b/c"] {
                writer.delete(path, Expected::Any).await.unwrap();
            }
        }

        // The watches outlive the session.
        let mut session = store.session();
        proxy.set(NetworkCondition::Cut);
        while session.current().state != SessionState::Lost {
            session.changed().await;
        }
        proxy.set(NetworkCondition::Healthy);
        while inner.next().await != Some(Event::Resync) {}
        until_watched(&writer, &mut inner, "/a/b/probe").await;

        store.close().await;
        while inner.next().await.is_some() {}
        assert_eq!(store.watch("/later").next().await, None);
    });
}

#[test]
#[ignore = "needs etcd and ZooKeeper; `cargo xtask test` runs it"]
fn a_sync_covers_each_subtree_of_the_scope_also_after_a_cut() {
    on_every_server(async |server: Server| {
        let proxy = Proxy::to(server.port()).await;
        let scoped = ConnectOptions { watch_scope: WatchScope(&["/a", "/a-2", "/b/c"]), ..options() };
        let store = connect(&server.address_through(proxy.port), &scoped).await.unwrap();
        let writer = connect(&server.address(), &options()).await.unwrap();
        let mut watches = scoped.watch_scope.0.iter().map(|root| (root, store.watch(root))).collect::<Vec<_>>();
        for round in 0..200 {
            if round == 100 {
                proxy.set(NetworkCondition::Cut);
                proxy.set(NetworkCondition::Healthy);
                until(async || store.sync_watches().await.is_ok()).await;
                watches.iter_mut().for_each(|(_, watch)| while watch.try_next().is_some() {});
            }
            let (root, watch) = &mut watches[round % 3];
            let path = format!("{root}/{round}");
            for path in [&path, "/b/unwatched"] {
                writer.put(path, value("x"), Expected::Any).await.unwrap();
            }
            store.sync_watches().await.unwrap();
            let events = std::iter::from_fn(|| watch.try_next());
            assert_eq!(events.filter(|event| *event == created(&path)).count(), 1, "{path}");
        }
        assert_eq!(proxy.has_answered("/b/unwatched"), server.sends_the_whole_tree());
    });
}

/// Without fragments, etcd sends the missed changes as one response, which is larger than the client accepts.
#[test]
#[ignore = "needs etcd and ZooKeeper; `cargo xtask test` runs it"]
fn an_etcd_watch_catches_up_with_more_than_fits_in_one_response() {
    let server = Server::start(Kind::Etcd);
    run(within(async {
        let proxy = Proxy::to(server.port()).await;
        let lasting = ConnectOptions { session_timeout: std::time::Duration::from_secs(600), ..options() };
        let store = connect(&server.address_through(proxy.port), &lasting).await.unwrap();
        let writer = connect(&server.address(), &lasting).await.unwrap();
        let mut watch = store.watch("/a");
        proxy.set(NetworkCondition::Cut);
        let large = Bytes::from(vec![0; 1_400_000]);
        for _ in 0..50 {
            writer.put("/a", large.clone(), Expected::Any).await.unwrap();
        }
        proxy.set(NetworkCondition::Healthy);
        assert_eq!(watch.next().await, Some(created("/a")));
        for _ in 1..50 {
            assert_eq!(watch.next().await, Some(Event::Modified { path: "/a".into() }));
        }
    }));
}

/// A member that is cut off from the others learns of no changes, and its clients must not take that for silence.
#[test]
#[ignore = "needs etcd and ZooKeeper; `cargo xtask test` runs it"]
fn an_etcd_watch_leaves_a_member_without_a_leader() {
    let peers = [free_port(), free_port()].map(|port| format!("http://127.0.0.1:{port}"));
    let members = format!("--initial-cluster=0={},1={}", peers[0], peers[1]);
    let start = |index: usize| {
        let urls = ["listen-peer-urls", "initial-advertise-peer-urls"].map(|name| format!("--{name}={}", peers[index]));
        Server::start_with(Kind::Etcd, &[&format!("--name={index}"), &members, &urls[0], &urls[1]])
    };
    let (server, mut other) = (start(0), start(1));
    let has_watchers = |count: usize| {
        let mut socket = std::net::TcpStream::connect(("127.0.0.1", server.port())).unwrap();
        socket.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").unwrap();
        let mut page = String::new();
        socket.read_to_string(&mut page).unwrap();
        page.contains(&format!("\netcd_debugging_mvcc_watcher_total {count}\n"))
    };
    run(within(async {
        let store = connect(&server.address(), &options()).await.unwrap();
        let mut watch = store.watch("/a");
        until(async || has_watchers(1)).await;
        other.kill();
        until(async || has_watchers(0)).await;
        other.start_again().await;
        let writer = connect(&other.address(), &options()).await.unwrap();
        until_watched(&writer, &mut watch, "/a/probe").await;
    }));
}

#[test]
#[ignore = "needs etcd and ZooKeeper; `cargo xtask test` runs it"]
fn all_pages_of_an_etcd_listing_show_the_same_moment() {
    let server = Server::start(Kind::Etcd);
    run(within(async {
        let store = connect(&server.address(), &options()).await.unwrap();
        // Each name has two keys, so these fill three pages.
        let paths: Vec<String> = (0..1_200).map(|number| format!("/a/m{number:04}/below")).collect();
        for chunk in paths.chunks(200) {
            let writes = chunk.iter().map(|path| store.put(path, Bytes::new(), Expected::Absent));
            futures_util::future::try_join_all(writes).await.unwrap();
        }
        // Every name on the last page is created after its partner on the first.
        let write = async {
            for name in (0..).flat_map(|number| [format!("/a/a{number}"), format!("/a/z{number}")]) {
                store.put(&name, Bytes::new(), Expected::Absent).await.unwrap();
            }
        };
        let list = async {
            let mut last = 0;
            while last < 50 {
                let names = store.children("/a").await.unwrap();
                let count = |letter| names.iter().filter(|name| name.starts_with(letter)).count();
                last = count('z');
                assert!(last <= count('a'), "{last} names are listed, but only {} earlier ones", count('a'));
            }
        };
        // The writer never ends, so the order does not matter.
        tokio::select! {
            () = write => {}
            () = list => {}
        }
    }));
}
