//! Tests of the servers' limits on the size of values and listings.

use std::time::Duration;

use bytes::Bytes;
use metadata::{ConnectOptions, Expected, MAX_VALUE_BYTES, MetadataError};
use metadata_remote::connect;

use crate::servers::{Kind, Server};
use crate::{on_every_server, options, run, value, within};

#[test]
#[ignore = "needs etcd and ZooKeeper; `cargo xtask test` runs it"]
fn values_beyond_the_servers_limit_are_refused_as_such() {
    on_every_server(async |server: Server| {
        let store = connect(&server.address(), &options()).await.unwrap();
        store.put("/a", value("x"), Expected::Any).await.unwrap();
        let mut watch = store.watch("/a");
        for size in [2 << 20, 5 << 20, 9 << 20] {
            let refused = store.put("/a", Bytes::from(vec![0; size]), Expected::Any).await;
            assert!(matches!(refused, Err(MetadataError::TooLarge { .. })), "{size}: {refused:?}");
            // Above `MAX_VALUE_BYTES`, no setting of etcd helps, so the error has no hint.
            let refused = refused.unwrap_err().to_string();
            assert!(size > MAX_VALUE_BYTES || refused.contains("raise"), "{refused}");
        }
        // The connection must have survived the rejections.
        assert_eq!(store.get("/a").await.unwrap().unwrap().value, value("x"));
        assert_eq!(watch.try_next(), None);
        store.close().await;
    });
}

/// The server runs with the `jute.maxbuffer` that Pulsar's scripts set.
#[test]
#[ignore = "needs etcd and ZooKeeper; `cargo xtask test` runs it"]
fn large_values_are_written_where_zookeeper_takes_them() {
    let server = Server::start_with(Kind::ZooKeeper, &["-Djute.maxbuffer=10485760"]);
    run(within(async {
        // The client treats a connection as lost after two fifths of the session timeout without a response, even while
        // it is sending.
        let options = || ConnectOptions { session_timeout: Duration::from_secs(30), ..options() };
        let store = connect(&server.address(), &options()).await.unwrap();
        let large = Bytes::from(vec![b'x'; 9 << 20]);
        for (path, size) in [("/a", 2 << 20), ("/a", 9 << 20), ("/a/b", 5 << 20)] {
            store.put(path, large.slice(..size), Expected::Any).await.unwrap();
            assert!(store.get(path).await.unwrap().unwrap().value == large[..size]);
        }
        let refused = store.put("/a", Bytes::from(vec![0; 10 << 20]), Expected::Any).await.unwrap_err().to_string();
        assert!(refused.contains("raise `jute.maxbuffer` here"), "{refused}");
        store.close().await;
        // A lower limit in the client applies too.
        let store =
            connect(&server.address(), &ConnectOptions { max_packet_bytes: 3 << 20, ..options() }).await.unwrap();
        let refused = store.put("/a", large, Expected::Any).await;
        assert!(matches!(refused, Err(MetadataError::TooLarge { .. })), "{refused:?}");
        store.close().await;
    }));
}

#[test]
#[ignore = "needs etcd and ZooKeeper; `cargo xtask test` runs it"]
fn listings_of_many_pages_are_whole_and_in_order() {
    on_every_server(async |server: Server| {
        let store = connect(&server.address(), &options()).await.unwrap();
        let names: Vec<String> = (0..1_200).map(|number| format!("{number:05}")).collect();
        for chunk in names.chunks(200) {
            let writes = chunk.iter().map(|name| {
                let (store, path) = (store.clone(), format!("/a/{name}/below"));
                tokio::spawn(async move { store.put(&path, Bytes::new(), Expected::Any).await.map(drop) })
            });
            for write in writes.collect::<Vec<_>>() {
                write.await.unwrap().unwrap();
            }
        }
        assert_eq!(store.children("/a").await.unwrap(), names);
        let below = Vec::from_iter(names.iter().map(|name| format!("{name}/below")));
        assert_eq!(store.grandchildren("/a").await.unwrap(), below);
        store.delete_recursive("/a").await.unwrap();
        assert!(store.children("/a").await.unwrap().is_empty());
        store.close().await;
    });
}

#[test]
#[ignore = "needs etcd and ZooKeeper; `cargo xtask test` runs it"]
fn a_write_to_a_full_etcd_has_an_unknown_outcome() {
    let server = Server::start_with(Kind::Etcd, &["--quota-backend-bytes=1000000"]);
    run(within(async {
        let store = connect(&server.address(), &options()).await.unwrap();
        store.put("/kept", value("x"), Expected::Absent).await.unwrap();
        let error = loop {
            if let Err(error) = store.put("/large", Bytes::from(vec![0; 100_000]), Expected::Any).await {
                break error;
            }
        };
        assert!(error.is_outcome_unknown() && error.to_string().contains("alarm disarm"), "{error}");
        let kept = store.get("/kept").await.unwrap();
        assert_eq!(store.get_all(&["/kept".into(), "/absent".into()]).await.unwrap(), [kept, None]);
        // Concurrent calls share batches, and the failure of the writes must not reach the reads.
        let mixed =
            (0..100).map(async |_| tokio::join!(store.put("/large", value("y"), Expected::Any), store.get("/kept")));
        for (written, read) in futures_util::future::join_all(mixed).await {
            // A full etcd still takes some writes.
            assert!(matches!(written, Ok(_) | Err(MetadataError::OutcomeUnknown { .. })), "{written:?}");
            assert_eq!(read.unwrap().unwrap().value, value("x"));
        }
        store.close().await;
    }));
}
