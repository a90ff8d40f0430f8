use std::sync::Arc;
use std::time::Duration;

use bookkeeper_proto::identity::Claim;
use bookkeeper_proto::{LedgersRoot, ServiceInfo};
use metadata::{Expected, MemoryStore, MetadataStore};
use tokio::time::{sleep, timeout};

use crate::ClusterVersion::{V0_4, V0_5, V0_6, V0_7, V0_8, V0_9};
use crate::*;

/// What the brokers of these releases have in their registrations.
const OF_0_5: &str = r#"{"version":1,"formats":["pages-1"]}"#;
const OF_0_6: &str = r#"{"version":1,"formats":["pages-1","remainders-1"]}"#;
const OF_0_7: &str =
    r#"{"formats":["pages-1","amqp-records-2","remainders-1","amqp-policies-1"],"clusterVersion":"0.7"}"#;
const OF_0_8: &str =
    r#"{"formats":["pages-1","amqp-records-2","remainders-1","amqp-policies-1"],"clusterVersion":"0.8"}"#;
const OF_0_9: &str =
    r#"{"formats":["pages-1","amqp-records-2","remainders-1","amqp-policies-1"],"clusterVersion":"0.9"}"#;

async fn put(store: &MemoryStore, path: &str, value: impl AsRef<[u8]>) {
    store.put(path, value.as_ref().to_vec().into(), Expected::Any).await.unwrap();
}

#[test]
fn a_broker_announces_the_newest_version_and_the_released_flags() {
    assert_eq!(serde_json::to_string(&Announcement::of_this_release()).unwrap(), OF_0_9);
}

#[test]
fn a_stored_version_is_known_or_refused() {
    assert_eq!(decode(None).unwrap(), V0_6);
    assert_eq!([decode(Some(b"0.7")).unwrap(), decode(Some(b"0.7\r\n")).unwrap()], [V0_7; 2]);
    assert_eq!(decode(Some(b"0.8")).unwrap(), V0_8);
    for (value, expected) in [
        (&b"0.100"[..], "run Hulse 0.100.0 or later"),
        (b"12.0", "run Hulse 12.0.0 or later"),
        (b"", "is corrupt"),
        (b"0.1", "is corrupt"),
        (b"0.7.0", "is corrupt"),
        (b"\xff.7", "is corrupt"),
    ] {
        let error = decode(Some(value)).unwrap_err().to_string();
        assert!(error.contains(expected), "{value:?}: {error}");
    }
}

#[tokio::test]
async fn only_a_new_cluster_starts_at_the_newest_version() {
    for (present, expected) in [("/ledgers/LAYOUT", V0_9), ("/admin/clusters/a", V0_6), ("/managed-ledgers", V0_6)] {
        let store = MemoryStore::new();
        put(&store, present, "").await;
        assert_eq!([initialize(&store).await.unwrap(), stored(&store).await.unwrap()], [expected; 2], "{present}");
        assert_eq!(store.get(NODE).await.unwrap().map(|node| node.value), (expected == V0_9).then(|| "0.9".into()));
    }
}

#[tokio::test(start_paused = true)]
async fn a_later_version_stops_a_running_process_and_is_never_lowered() {
    let store = MemoryStore::new();
    let upgrade = Upgrade::of_standalone(&store).await.unwrap();
    let mut unsupported = std::pin::pin!(until_unsupported(&store));
    for (value, stops) in [("0.7", false), ("garbage", false), ("99.0", true)] {
        put(&store, NODE, value).await;
        assert_eq!(timeout(Duration::from_secs(60), &mut unsupported).await.is_ok(), stops, "{value}");
    }
    assert!(upgrade.finalize(&store, &store).await.is_err() && initialize(&store).await.is_err());
    assert_eq!(store.get(NODE).await.unwrap().unwrap().value, "99.0");
}

#[tokio::test(start_paused = true)]
async fn the_version_in_force_follows_the_store_and_the_oldest_broker() {
    let store = Arc::new(MemoryStore::new());
    let compatibility = Arc::new(Compatibility::default());
    let follower = Follower::start(store.clone(), compatibility.clone()).await.unwrap();
    let steps = async {
        for (path, value, version, may_thin) in [
            ("/loadbalance/brokers/a", Some("{}"), V0_6, false),
            ("/hulse/brokers/a", Some(OF_0_7), V0_6, true),
            ("/loadbalance/brokers/java", Some("{}"), V0_6, false),
            ("/loadbalance/brokers/java", None, V0_6, true),
            // The broker is killed and starts as another release, which replaces its two nodes in this order.
            ("/loadbalance/brokers/a", None, V0_6, true),
            ("/loadbalance/brokers/a", Some("{}"), V0_6, true),
            ("/hulse/brokers/a", None, V0_6, false),
            ("/hulse/brokers/a", Some(OF_0_5), V0_5, false),
            ("/hulse/brokers/a", None, V0_6, false),
            ("/hulse/brokers/a", Some(OF_0_7), V0_6, true),
            (NODE, Some("0.7"), V0_7, true),
            ("/hulse/brokers/b", Some(r#"{"clusterVersion":"99.0"}"#), V0_7, true),
            (NODE, Some("0.8"), V0_7, true),
            ("/hulse/brokers/a", None, V0_8, false),
            ("/hulse/brokers/a", Some(OF_0_8), V0_8, true),
            ("/hulse/brokers/c", Some(OF_0_6), V0_6, true),
            ("/hulse/brokers/d", Some("{}"), V0_4, false),
        ] {
            match value {
                Some(value) => put(&store, path, value).await,
                None => store.delete(path, Expected::Any).await.unwrap(),
            }
            sleep(Duration::from_secs(1)).await;
            let found = (compatibility.in_force(), compatibility.allows_own_format(Feature::Remainders));
            assert_eq!(found, (version, may_thin), "after {path} has become {value:?}");
            assert_eq!(in_force(&*store).await.unwrap(), version);
        }
    };
    runtime::select! {
        biased;
        () = follower.run() => panic!("the store is not closed"),
        () = steps => {}
    }
}

#[tokio::test]
async fn finalizing_waits_for_every_server_of_hulse_and_for_no_java_server() {
    let [store, bookkeeper] = [MemoryStore::new(), MemoryStore::new()];
    let finalize = async || Upgrade::of_cluster(&store, &bookkeeper).await.unwrap().finalize(&store, &bookkeeper).await;
    let root = LedgersRoot::default();
    for bookie in ["hulse:1", "java:1", "now-java:1"] {
        put(&bookkeeper, &root.cookie(&bookie.into()), "").await;
    }
    for bookie in ["hulse:1", "now-java:1"] {
        put(&bookkeeper, &Claim::path(&root, &bookie.into()), b"\x10\x01").await;
    }
    let of_java = ServiceInfo { endpoints: Vec::new(), properties: [("a".to_owned(), "b".to_owned())].into() };
    put(&bookkeeper, &root.writable_bookie(&"now-java:1".into()), of_java.encode()).await;
    put(&store, "/loadbalance/brokers/java", r#"{"brokerVersionString":"4.0.1"}"#).await;
    put(&store, "/loadbalance/brokers/starting", r#"{"brokerVersionString":"hulse 0.5.0"}"#).await;
    put(&store, "/hulse/brokers/old", OF_0_6).await;

    let Err(FinalizeError::TooOld(servers)) = finalize().await else { panic!("three servers are too old") };
    assert_eq!(servers, ["broker starting", "broker old", "bookie hulse:1 (stopped)"]);
    assert_eq!([stored(&store).await.unwrap(), stored(&bookkeeper).await.unwrap()], [V0_6; 2]);

    put(&store, "/hulse/brokers/starting", OF_0_8).await;
    put(&store, "/hulse/brokers/old", OF_0_8).await;
    put(&bookkeeper, &Claim::path(&root, &"hulse:1".into()), b"\x10\x02\x2a\x030.8").await;
    let Err(FinalizeError::TooOld(servers)) = finalize().await else { panic!("the previous release is too old") };
    assert_eq!(servers, ["broker old", "broker starting", "bookie hulse:1 (stopped)"]);

    put(&store, "/hulse/brokers/starting", OF_0_9).await;
    put(&store, "/hulse/brokers/old", OF_0_9).await;
    put(&bookkeeper, &Claim::path(&root, &"hulse:1".into()), b"\x10\x02\x2a\x030.9").await;
    assert_eq!([finalize().await.unwrap().version, finalize().await.unwrap().version], [V0_9; 2]);
    assert_eq!([stored(&store).await.unwrap(), stored(&bookkeeper).await.unwrap()], [V0_9; 2]);
}

#[tokio::test]
async fn the_preview_has_the_features_of_all_later_versions() {
    for version in [V0_6, V0_7, V0_8, V0_9] {
        let store = MemoryStore::new();
        put(&store, NODE, version.to_string()).await;
        let upgrade = Upgrade::of_standalone(&store).await.unwrap();
        let later = Feature::ALL.iter().filter(|feature| feature.since() > version);
        assert_eq!(upgrade.changes, Vec::from_iter(later.map(|feature| feature.sentence())));
        assert_eq!(upgrade.changes.contains(&"A role can have a home namespace."), version == V0_6);

        assert!(upgrade.finalize(&store, &store).await.unwrap().changes.is_empty());
        assert_eq!(stored(&store).await.unwrap(), V0_9);
    }
}
