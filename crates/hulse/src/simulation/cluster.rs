//! The regions of a history: their settings, the command lines of their processes, and their administration.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use client::Client;
use disk::simulated::SimDisk;
use metadata::MemoryStore;
use rand::RngExt as _;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use runtime::{clock, random};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::time::sleep;

use super::clients::retry;
use super::node::{self, Node, SimulatedMachine};
use super::objects::Objects;
use super::protocols::Access;
use crate::process::ShutdownSignal;

/// The tenant and the namespace of all clients.
pub(super) const TENANT: &str = "acme";
pub(super) const NAMESPACE: &str = "acme/shop";

// The tracer is one for the whole program, and scrubbing has scripts of its own, so both are off.
pub(super) const BROKER_KEYS: &str = "metadataStoreUrl=zk:never-dialled.invalid:2181 tracingEnabled=false
    transactionCoordinatorEnabled=true forceDeleteNamespaceAllowed=true managedLedgerMinLedgerRolloverTimeMinutes=0
    brokerServiceCompactionMonitorIntervalInSeconds=5 mqttSessionLogPartitions=2 offsetsTopicNumPartitions=2
    kafkaTxnLogTopicNumPartitions=2 amqpTenant=acme kafkaListeners=PLAINTEXT://HOST:9092 mqttListeners=mqtt://HOST:1883
    amqpListeners=amqp://HOST:5672 rocketmqListeners=rocketmq://HOST:9876 groupMaxSessionTimeoutMs=6000
    managedLedgerOffloadDriver=S3 managedLedgerOffloadBucket=b managedLedgerOffloadServiceEndpoint=http://never-dialled.invalid";
const BOOKIE_KEYS: &str = "metadataServiceUri=metadata-store:memory:local tracingEnabled=false localScrubInterval=0
    bookieId=HOST:3181 allowLoopback=true journalPrefillSegments=false autoRecoveryDaemonEnabled=true
    openLedgerRereplicationGracePeriod=3000 journalDirectories=FOLDER ledgerDirectories=FOLDER";
const ONE_BOOKIE: &str =
    "managedLedgerDefaultEnsembleSize=1 managedLedgerDefaultWriteQuorum=1 managedLedgerDefaultAckQuorum=1";

/// A seed takes one choice from each row.
const BROKER_CHOICES: [&[&str]; 7] = [
    &["", DEDUPLICATION],
    &["", "brokerServiceCompactionThresholdInBytes=2000"],
    &["", "defaultRetentionTimeInMinutes=10 defaultRetentionSizeInMB=10"],
    &["", "managedLedgerMaxEntriesPerLedger=10"],
    &["", "managedLedgerCursorMaxEntriesPerLedger=5"],
    &["", "fastFailoverEnabled=false"],
    &["", "bookkeeperUseV2WireProtocol=false"],
];
const QUORUM_CHOICES: [&str; 3] =
    ["", "managedLedgerDefaultEnsembleSize=3", "managedLedgerDefaultEnsembleSize=3 managedLedgerDefaultWriteQuorum=3"];
const DEDUPLICATION: &str = "brokerDeduplicationEnabled=true brokerDeduplicationEntriesInterval=7";

pub(super) struct Cluster {
    /// Where clients publish: three brokers and four bookies.
    pub(super) home: Region,
    /// Where the namespace is replicated to: one broker and one bookie.
    pub(super) remote: Option<Region>,
    pub(super) deduplicates: bool,
    pub(super) offloads: bool,
}

/// What Pulsar calls a cluster. It has stores of its own.
pub(super) struct Region {
    pub(super) name: &'static str,
    pub(super) brokers: Vec<Node>,
    pub(super) bookies: Vec<Node>,
    pub(super) store: MemoryStore,
    pub(super) objects: Objects,
    pub(super) _cookies: TempDir,
}

impl Cluster {
    pub(super) async fn start(random: &mut SmallRng, shards: usize) -> Result<Cluster, String> {
        let choices = BROKER_CHOICES.map(|row| *row.choose(random).unwrap());
        let (quorums, replicates, offloads) =
            (QUORUM_CHOICES.choose(random).unwrap(), random.random(), random.random());
        tracing::info!(?choices, shards, quorums, replicates, offloads, "simulation settings");
        let keys = format!("numIOThreads={shards} {}", choices.join(" "));
        let home = Region::start("home", 0, (3, 4), &format!("{keys} {quorums}")).await;
        let remote = match replicates {
            true => Some(Region::start("remote", 1, (1, 1), &format!("{keys} {ONE_BOOKIE}")).await),
            false => None,
        };
        let cluster = Cluster { home, remote, deduplicates: choices.contains(&DEDUPLICATION), offloads };
        cluster.check_processes()?;
        cluster.create_namespace().await;
        Ok(cluster)
    }

    /// Returns a cluster of one region, without deduplication and offloading.
    pub(super) fn of(home: Region) -> Cluster {
        Cluster { home, remote: None, deduplicates: false, offloads: false }
    }

    /// Creates the clients' tenant and namespace in every region.
    pub(super) async fn create_namespace(&self) {
        let names = Vec::from_iter(self.regions().map(|region| region.name));
        for region in self.regions() {
            for other in self.regions().filter(|other| other.name != region.name) {
                let urls =
                    json!({"serviceUrl": other.url("http", 8080), "brokerServiceUrl": other.url("pulsar", 6650)});
                region.change("PUT", &format!("clusters/{}", other.name), urls).await;
            }
            region.change("PUT", &format!("tenants/{TENANT}"), json!({"allowedClusters": names})).await;
            let mut policies = json!({"replication_clusters": names});
            if self.offloads {
                (policies["offload_threshold"], policies["offload_deletion_lag_ms"]) = (json!(0), json!(0));
            }
            region.change("PUT", &format!("namespaces/{NAMESPACE}"), policies).await;
        }
    }

    /// Deletes the clients' tenant with all that it has.
    pub(super) async fn delete_tenant(&self) {
        for region in self.regions() {
            region.change("POST", &format!("namespaces/{NAMESPACE}/replication"), json!([region.name])).await;
        }
        for region in self.regions() {
            region.change("DELETE", &format!("namespaces/{NAMESPACE}?force=true"), Value::Null).await;
            region.change("DELETE", &format!("tenants/{TENANT}"), Value::Null).await;
        }
    }

    pub(super) fn regions(&self) -> impl Iterator<Item = &Region> {
        [&self.home].into_iter().chain(&self.remote)
    }

    pub(super) fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.regions().flat_map(Region::nodes)
    }

    /// Fails if a process has ended by itself.
    pub(super) fn check_processes(&self) -> Result<(), String> {
        self.nodes().try_for_each(Node::check)
    }
}

impl Region {
    /// The brokers have the addresses `127.NETWORK.1.*`, and the bookies `127.NETWORK.2.*`.
    pub(super) async fn start(name: &'static str, network: u8, (brokers, bookies): (u8, u8), keys: &str) -> Region {
        let (store, objects) = (MemoryStore::with_clock(Arc::new(clock::unix_ms)), Objects::default());
        let machine = |disk| SimulatedMachine::new(&store, objects.clone(), disk);
        let initialize = format!(
            "hulse initialize-cluster-metadata --cluster {name} --metadata-store memory:local
            --web-service-url http://127.{network}.1.1:8080 --initial-num-transaction-coordinators 2"
        );
        let words: Vec<_> = initialize.split_whitespace().map(str::to_owned).collect();
        node::run(&words, &machine(SimDisk::new(0)), ShutdownSignal::new().1).await.unwrap();

        let cookies = tempfile::tempdir().unwrap();
        let node = |command: &str, host: [u8; 4], keys: &str| {
            let (host, disk) = (IpAddr::from(host), SimDisk::new(random::value()));
            if runtime::has_injected_bug("no fsync") {
                disk.skip_sync(bookie::SYNC_COMMIT);
            }
            let folder = cookies.path().join(host.to_string()).display().to_string();
            let set = |key| format!("--set={key}").replace("HOST", &host.to_string()).replace("FOLDER", &folder);
            let sets = keys.split_whitespace().chain(["advertisedAddress=HOST"]).map(set);
            Node::start(host, ["hulse", command].map(str::to_owned).into_iter().chain(sets).collect(), machine(disk))
        };
        let collection_ms = if runtime::has_injected_bug("no garbage collection") { 0 } else { 7000 };
        let bookie_keys = format!("{BOOKIE_KEYS} gcWaitTime={collection_ms}");
        let bookies = (1..=bookies).map(|number| node("bookie", [127, network, 2, number], &bookie_keys)).collect();
        sleep(Duration::from_secs(1)).await;
        let keys = format!("clusterName={name} {BROKER_KEYS} {keys}");
        let brokers = (1..=brokers).map(|number| node("broker", [127, network, 1, number], &keys)).collect();
        sleep(Duration::from_secs(2)).await;
        Region { name, brokers, bookies, store, objects, _cookies: cookies }
    }

    /// Returns the region of nodes that run already.
    pub(super) fn of_nodes(name: &'static str, nodes: Vec<Node>) -> Region {
        let SimulatedMachine { store, objects, .. } = nodes[0].machine();
        let cookies = tempfile::tempdir().unwrap();
        Region { name, brokers: nodes, bookies: Vec::new(), store: store.0.connect(), objects, _cookies: cookies }
    }

    pub(super) fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.bookies.iter().chain(&self.brokers)
    }

    pub(super) fn any_broker(&self) -> IpAddr {
        self.brokers[random::Source.random_range(0..self.brokers.len())].host
    }

    /// Returns a URL with the addresses of all brokers.
    pub(super) fn url(&self, scheme: &str, port: u16) -> String {
        let hosts: Vec<_> = self.brokers.iter().map(|broker| format!("{}:{port}", broker.host)).collect();
        format!("{scheme}://{}", hosts.join(","))
    }

    pub(super) fn client(&self) -> Client {
        Access::pulsar_client(&self.url(Access::pulsar_scheme(), 6650))
    }

    /// `topic` is a name within the clients' namespace.
    pub(super) async fn create_subscription(&self, topic: &str, name: &str) {
        let (client, topics) = (self.client(), [format!("persistent://{NAMESPACE}/{topic}")]);
        retry(|| client.subscribe(&topics, name, Default::default())).await.close().await;
        client.close().await;
    }

    /// Sends a request of the admin API to any broker, and follows redirects. Returns the status and the body.
    pub(super) async fn admin(&self, method: &str, path: &str, body: &Value) -> Option<(u16, Bytes)> {
        request(method, format!("http://{}:8080/admin/v2/{path}", self.any_broker()), body, None).await
    }

    /// Repeats a request until it succeeds, or until the answer says that an earlier attempt has.
    pub(super) async fn change(&self, method: &str, path: &str, body: Value) {
        let is_done = |(status, _)| matches!((method, status), (_, 200 | 204) | ("PUT", 409) | ("DELETE", 404));
        while !self.admin(method, path, &body).await.is_some_and(is_done) {
            sleep(Duration::from_secs(1)).await;
        }
    }
}

/// Returns the header for a token, or for `NAME:PASSWORD`.
fn authorization(secret: &str) -> String {
    use base64::Engine as _;
    if secret.contains(':') {
        return format!("Basic {}", base64::engine::general_purpose::STANDARD.encode(secret));
    }
    format!("Bearer {secret}")
}

/// Sends an HTTP request and follows redirects. Returns the status and the body, if there is a response.
pub(super) async fn request(method: &str, mut url: String, body: &Value, token: Option<&str>) -> Option<(u16, Bytes)> {
    let body = if body.is_null() { Bytes::new() } else { body.to_string().into() };
    for _ in 0..5 {
        let headers = token.map(|token| ("authorization", authorization(token))).into_iter();
        let headers = headers.chain([("content-type", "application/json".to_owned())]);
        let headers = headers.map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect();
        let request = http_client::Request { method: method.parse().unwrap(), url: &url, headers, body: body.clone() };
        let limits = http_client::Limits { time: Duration::from_secs(30), response_bytes: 1 << 20 };
        let response = http_client::send(request, limits, Access::tls().as_ref()).await.ok()?;
        tracing::info!(method, url, status = %response.status, body = ?response.body, "simulated admin request");
        match response.headers.get("location") {
            Some(location) => url = location.to_str().unwrap().to_owned(),
            None => return Some((response.status.as_u16(), response.body)),
        }
    }
    None
}
