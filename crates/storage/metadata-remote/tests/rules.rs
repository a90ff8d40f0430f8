//! Runs the conformance suite against ZooKeeper and etcd.

use std::sync::Arc;

use async_trait::async_trait;
use metadata::conformance::{RULES, Subject};
use metadata::{Address, MetadataStore, SessionState};
use metadata_remote::connect;

use crate::servers::proxy::NetworkCondition;
use crate::servers::{Kind, Server};
use crate::{Remote, options, run, within};

#[async_trait]
impl Subject for Remote {
    fn store(&self) -> Arc<dyn MetadataStore> {
        Remote::store(self)
    }

    async fn expire_session(&self) {
        self.proxy.set(NetworkCondition::Cut);
        self.session_is(SessionState::Lost).await;
        self.proxy.set(NetworkCondition::Healthy);
    }

    async fn restart(&self) {
        let old = self.store.lock().take().unwrap();
        old.close().await;
        drop(old);
        let new = connect(&self.address, &options()).await.unwrap();
        *self.store.lock() = Some(new);
    }

    async fn another(&self) -> Option<Arc<dyn MetadataStore>> {
        Some(connect(&self.address, &options()).await.unwrap())
    }
}

fn every_rule(kind: Kind) {
    let server = Server::start(kind);
    run(async {
        for (name, rule) in RULES {
            println!("{name}");
            let remote = Remote::new(&server, name).await;
            within(rule(&remote)).await;
            clear(&remote).await;
        }
    });
}

/// Empties the tree for the next rule. This is needed on etcd, which has no chroot to isolate the rules.
async fn clear(remote: &Remote) {
    remote.store().close().await;
    if let Address::Etcd { .. } = remote.address {
        let store = connect(&remote.address, &options()).await.unwrap();
        for name in store.children("/").await.unwrap() {
            store.delete_recursive(&format!("/{name}")).await.unwrap();
        }
        store.close().await;
    }
}

#[test]
#[ignore = "needs etcd and ZooKeeper; `cargo xtask test` runs it"]
fn zookeeper() {
    every_rule(Kind::ZooKeeper);
}

#[test]
#[ignore = "needs etcd and ZooKeeper; `cargo xtask test` runs it"]
fn etcd() {
    every_rule(Kind::Etcd);
}
