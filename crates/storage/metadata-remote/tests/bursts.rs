//! Hundreds of concurrent requests, which the backends combine into batches, behave like single ones.

use std::collections::BTreeSet;

use futures_util::future::{join, join_all};
use metadata::{CreateMode, Event, Expected, MetadataError};
use metadata_remote::connect;

use crate::servers::Server;
use crate::{on_every_server, options, value};

const COUNT: usize = 250;

#[test]
#[ignore = "needs etcd and ZooKeeper; `cargo xtask test` runs it"]
fn each_request_of_a_burst_gets_its_own_result() {
    on_every_server(async |server: Server| {
        let store = &connect(&server.address(), &options()).await.unwrap();
        let mut watch = store.watch("/burst/249");
        let one = async |number: usize| {
            let (path, child) = (format!("/burst/{number}"), format!("/burst/{number}/child"));
            let numbered = store.create("/ids/id-", value(""), CreateMode::EphemeralSequential).await.unwrap();
            assert!(numbered.stat.mine);
            let below = store.put(&format!("{}/x", numbered.path), value(""), Expected::Absent).await;
            assert!(matches!(below, Err(MetadataError::EphemeralParent { .. })), "{below:?}");
            store.put(&path, value(""), Expected::Absent).await.unwrap();

            let write = || store.put(&path, path.clone().into(), Expected::Version(0));
            let (first, second) = join(write(), write()).await;
            assert_ne!(first.is_ok(), second.is_ok());
            assert!(first.and(second).unwrap_err().is_bad_version());
            let node = store.get(&path).await.unwrap().unwrap();
            assert_eq!((node.value, node.stat.version), (path.clone().into(), 1));

            // In either order, the child has a parent afterwards.
            let adding = store.put(&child, value(""), Expected::Absent);
            join(adding, store.delete(&path, Expected::Version(1))).await.0.unwrap();
            assert!(store.exists(&path).await.unwrap());
            assert_eq!(store.children(&path).await.unwrap(), ["child"]);
            [numbered.path, store.take_sequence_number("/ids/id-").await.unwrap()]
        };
        assert_eq!(BTreeSet::from_iter(join_all((0..COUNT).map(&one)).await.concat()).len(), 2 * COUNT);
        assert_eq!(store.children("/ids").await.unwrap().len(), COUNT);
        assert_eq!(watch.next().await, Some(Event::Created { path: "/burst/249".into() }));
    });
}
