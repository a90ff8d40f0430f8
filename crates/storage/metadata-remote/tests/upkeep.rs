//! Tests of the compaction of etcd's history, and of the ways out of a full etcd.

use std::process::Command;
use std::time::Duration;

use bytes::Bytes;
use metadata::{ConnectOptions, Event, Expected, MetadataStore};
use metadata_remote::{EtcdUpkeep, History, connect};

use crate::servers::{Kind, Server};
use crate::{options, run, value, within};

const QUOTA_BYTES: u64 = 3_000_000;
const VALUE_BYTES: usize = 50_000;

fn small_etcd() -> Server {
    let quota = format!("--quota-backend-bytes={QUOTA_BYTES}");
    // etcd updates its size only when it commits a batch.
    Server::start_with(Kind::Etcd, &[&quota, "--backend-batch-limit=1"])
}

fn upkeep(server: &Server, is_wanted: Option<bool>) -> EtcdUpkeep {
    EtcdUpkeep::new(&server.address(), &options(), is_wanted, &["/ours"]).unwrap().unwrap()
}

async fn fill(store: &dyn MetadataStore) {
    while store.put("/ours/large", Bytes::from(vec![0; VALUE_BYTES]), Expected::Any).await.is_ok() {}
}

fn etcdctl(server: &Server, words: &str) -> String {
    let endpoint = format!("--endpoints=127.0.0.1:{}", server.port());
    let done = Command::new("etcdctl").arg(endpoint).args(words.split(' ')).output().unwrap();
    assert!(done.status.success(), "{words}: {done:?}");
    String::from_utf8(done.stdout).unwrap()
}

#[test]
#[ignore = "needs etcd and ZooKeeper; `cargo xtask test` runs it"]
fn many_times_the_quota_is_written_and_no_change_is_missed() {
    let server = small_etcd();
    run(within(async {
        let store = connect(&server.address(), &options()).await.unwrap();
        store.put("/ours/large", value(""), Expected::Absent).await.unwrap();
        let (session, mut watch) = (store.session().current(), store.watch("/ours"));
        let mut processes = [upkeep(&server, None), upkeep(&server, None)];
        for version in 0..(3 * QUOTA_BYTES as usize / VALUE_BYTES) as i64 {
            store.put("/ours/large", Bytes::from(vec![0; VALUE_BYTES]), Expected::Version(version)).await.unwrap();
            assert_eq!(watch.next().await, Some(Event::Modified { path: "/ours/large".into() }));
            let usage = processes[version as usize % 2].check().await.unwrap();
            assert_eq!((usage.quota_bytes, usage.is_full, usage.history), (QUOTA_BYTES, false, History::Compacted));
        }
        assert_eq!(store.session().current().generation, session.generation);
    }));
}

#[test]
#[ignore = "needs etcd and ZooKeeper; `cargo xtask test` runs it"]
fn a_full_etcd_with_only_our_keys_is_freed() {
    let server = small_etcd();
    run(within(async {
        let store = connect(&server.address(), &options()).await.unwrap();
        store.put("/ours/kept", value("x"), Expected::Absent).await.unwrap();
        fill(&*store).await;
        assert!(upkeep(&server, Some(false)).check().await.unwrap().is_full);
        assert!(!upkeep(&server, None).check().await.unwrap().is_full);
        let next = connect(&server.address(), &options()).await.unwrap();
        next.put("/ours/kept", value("y"), Expected::Version(0)).await.unwrap();
    }));
}

#[test]
#[ignore = "needs etcd and ZooKeeper; `cargo xtask test` runs it"]
fn a_shared_etcd_keeps_its_history_and_is_freed_as_the_error_says() {
    let server = small_etcd();
    run(within(async {
        let (store, mut own) = (connect(&server.address(), &options()).await.unwrap(), upkeep(&server, None));
        assert_eq!(own.check().await.unwrap().history, History::Compacted);
        etcdctl(&server, "put /registry/pod first");
        fill(&*store).await;
        assert!(own.check().await.unwrap().is_full);
        let usage = own.check().await.unwrap();
        assert!(usage.is_full && matches!(&usage.history, History::Kept(why) if why.contains("`/registry/pod`")));
        assert!(etcdctl(&server, "get /registry/pod --rev=2").contains("first"));

        let short = ConnectOptions { connect_deadline: Duration::from_secs(2), ..options() };
        let error = connect(&server.address(), &short).await.err().unwrap().to_string();
        let status = etcdctl(&server, "endpoint status -w fields");
        let revision = status.lines().find_map(|line| line.strip_prefix("\"Revision\" : ")).unwrap();
        for words in ["compact --physical REVISION", "defrag --cluster", "alarm disarm"] {
            assert!(error.contains(&format!("`etcdctl {words}`")), "{error}");
            etcdctl(&server, &words.replace("REVISION", revision));
        }
        let next = connect(&server.address(), &options()).await.unwrap();
        next.put("/ours/new", value("x"), Expected::Absent).await.unwrap();
    }));
}
