//! Deletes the clients' tenant, and checks that nothing of it remains.

use std::sync::Arc;
use std::time::Duration;

use bookie::{BookieConfig, BookieStateMachine};
use bookkeeper_proto::LedgerId;
use bookkeeper_proto::ledger_path::ledger_path;
use futures_util::future::join_all;
use metadata::{Expected, MetadataStore as _};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::clients::Workload;
use super::cluster::{Cluster, NAMESPACE, Region, TENANT};
use super::node::Node;
use super::protocols::{self, Protocol};
use super::{eventually, in_time};

/// Brokers repeat an interrupted deletion every five minutes.
const CLEAN_UP_TIME: Duration = Duration::from_secs(330);
const COLLECTION_TIME: Duration = Duration::from_secs(30);
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

pub(super) async fn delete_and_check(cluster: &Cluster, workloads: &[Workload]) -> Result<(), String> {
    in_time("removing orphans", join_all(cluster.regions().map(remove_orphans))).await?;
    in_time("deleting the tenant", cluster.delete_tenant()).await?;
    for region in cluster.regions() {
        eventually(CLEAN_UP_TIME, CHECK_INTERVAL, async || check_stores(region).await).await?;
        check_bookies(region).await?;
    }
    in_time("creating the tenant again", cluster.create_namespace()).await?;
    for workload in workloads {
        let topic = workload.topic();
        let ask = async |broker| match workload {
            Workload::Other(Protocol::Mqtt) => {
                Ok(protocols::retained_message(broker, &topic).await?.map(|_| "retained message"))
            }
            Workload::Other(Protocol::Kafka) => {
                Ok(protocols::committed_offset(broker, &topic).await?.map(|_| "committed offset"))
            }
            _ => Ok(None),
        };
        if let Some(state) = in_time("using the new tenant", protocols::retry(&cluster.home, ask)).await?? {
            return Err(format!("a {state} has outlived its tenant"));
        }
    }
    Ok(())
}

/// Does what `hulse verify --repair` does about the ledgers that a crash or a lost session has left between their
/// creation and their use. One that is left between its trimming and its deletion counts as detached, and is given up
/// as with `hulse shell deleteledger`.
async fn remove_orphans(region: &Region) {
    let path = format!("namespaces/{NAMESPACE}/orphans");
    loop {
        if let Some((200, body)) = region.admin("GET", &path, &Value::Null).await {
            let report: Value = serde_json::from_slice(&body).unwrap();
            let ids = |list| Vec::from_iter(report[list].as_array().unwrap().iter().map(|found| &found["ledgerId"]));
            let (ledgers, detached) = (ids("ledgers"), ids("detached"));
            if ledgers.is_empty() && detached.is_empty() {
                return;
            }
            for found in report["detached"].as_array().unwrap().iter().filter(|found| found["uri"].is_null()) {
                let node = ledger_path(LedgerId(found["ledgerId"].as_i64().unwrap()));
                drop(region.store.delete(&node, Expected::Any).await);
            }
            region.admin("POST", &path, &json!({ "ledgers": ledgers, "attach": detached })).await;
        }
        sleep(Duration::from_secs(1)).await;
    }
}

async fn check_stores(region: &Region) -> Result<(), String> {
    let mut left = region.objects.names().await;
    // The record of the store's owner belongs to no tenant.
    left.retain(|name| !name.starts_with("hulse-owner-") && !name.starts_with("hulse-claim-"));
    for (path, text) in nodes_of_tenant(region).await {
        // A load report lists bundles until the next one is written, which may take a quarter of an hour.
        if !path.starts_with("/loadbalance/brokers/") {
            left.push(format!("{path} = {text}"));
        }
    }
    if left.is_empty() { Ok(()) } else { Err(format!("these have outlived their tenant: {}", left.join(", "))) }
}

/// Returns the path and the text of each node that names the tenant. The metadata of a ledger names its topic.
async fn nodes_of_tenant(region: &Region) -> Vec<(String, String)> {
    let (mut found, mut paths) = (Vec::new(), vec![String::new()]);
    while let Some(path) = paths.pop() {
        let own = if path.is_empty() { "/" } else { &path };
        paths.extend(region.store.children(own).await.unwrap().iter().map(|child| format!("{path}/{child}")));
        let value = region.store.get(own).await.unwrap().map(|node| node.value).unwrap_or_default();
        let text = String::from_utf8_lossy(&value).replace(|letter: char| !letter.is_ascii_graphic(), "");
        if path.contains(TENANT) || text.contains(TENANT) {
            found.push((path, text));
        }
    }
    found
}

/// The brokers' own topics go on deleting ledgers, so only those that are deleted by now must disappear.
async fn check_bookies(region: &Region) -> Result<(), String> {
    let mut deleted = Vec::new();
    for ledger in region.bookies.iter().flat_map(ledgers_on) {
        if !region.store.exists(&ledger_path(ledger)).await.unwrap() {
            deleted.push(ledger);
        }
    }
    let check = |node: &Node| match ledgers_on(node).into_iter().find(|ledger| deleted.contains(ledger)) {
        Some(ledger) => Err(format!("{} keeps the deleted ledger {ledger}", node.host)),
        None => Ok(()),
    };
    eventually(COLLECTION_TIME, CHECK_INTERVAL, async || region.bookies.iter().try_for_each(check)).await
}

fn ledgers_on(bookie: &Node) -> Vec<LedgerId> {
    let config = BookieConfig { prefill: false, ..BookieConfig::default() };
    let (log, _) = BookieStateMachine::open(config, Arc::new(bookie.machine().disk.after_kill(0))).unwrap();
    log.reader().ledgers()
}
