//! Asks the running nodes what they reach and how they are set up.
//!
//! Questions and answers are ephemeral nodes of the metadata store, so they pass where the network between the nodes is
//! broken, and need no further credentials. Releases up to 0.4.0 do not answer.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use auto_recovery::fragments::Presence;
use auto_recovery::{Catalog, LevelingProgress, Stats};
use bookkeeper_proto::BookieId;
use conditions::{Findings, Monitor};
use futures_util::future::join_all;
use ledger::directory::RemoteBookies;
use metadata::{CreateMode, Expected, MetadataError, MetadataStore};
use parking_lot::Mutex;
use runtime::net::{self, TcpStream};
use runtime::{clock, random};
use serde::{Deserialize, Serialize};
use tokio::io::AsyncReadExt as _;
use tokio::time::{Instant, timeout, timeout_at};

use super::leveling::Summary;
use crate::capacity::DiskForecast;
use crate::capacity::etcd::{EtcdForecast, Outlook};
use crate::process::AnyError;
use crate::questions::answer_each;

/// Each child has a random name, and a list of [`Target`] as JSON.
const QUESTIONS: &str = "/hulse/nodes-1/questions";
/// Has a [`Report`] as JSON in `<question>-<bookie>`, for as long as the question exists.
const ANSWERS: &str = "/hulse/nodes-1/answers";

/// The time for a lookup, for connecting, and for a response.
const STEP_TIMEOUT: Duration = Duration::from_millis(1500);
/// A bookie's handshake includes TLS, and several reads of the metadata store.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(6);

/// An answer lists this many subjects of a condition, because it must fit into one node of the store.
const MAX_CASES: usize = 3;

/// A member of the cluster.
pub(super) struct Member {
    pub(super) id: BookieId,
    pub(super) presence: Presence,
    /// The `host:port` of its bookie. One that is down may have none.
    pub(super) address: Option<String>,
    /// The id of its broker. A separate bookie has none.
    pub(super) broker: Option<String>,
    /// Whether it has joined in its present session. It then answers even before its broker has started.
    pub(super) is_new: bool,
}

/// A port that the nodes are asked to connect to.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Target {
    pub(super) node: String,
    pub(super) address: String,
    pub(super) expects: Expects,
}

/// What shows that a connection has reached its target.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Expects {
    Nothing,
    Bookie,
    /// A node that wants to join sends this number.
    Greeting(u32),
}

/// Why a node has not reached a target.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "camelCase")]
pub(super) enum Failure {
    #[error("the name does not resolve")]
    Unresolved,
    #[error("no connection to {0}: {1}")]
    Unconnected(SocketAddr, String),
    #[error("what listens at {0} does not answer as that node")]
    Stranger(SocketAddr),
}

/// The answer of a node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Report {
    pub(super) release: String,
    /// When the node saw the question, in Unix milliseconds.
    pub(super) clock_ms: u64,
    pub(super) disk_used_percent: Option<u8>,
    /// The time until the first disk is full. `None` if none is known to grow.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) disk_seconds_left: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) etcd: Option<Outlook>,
    /// How fast the node copies replicas. `None` if it does not.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) copied_bytes_per_second: Option<u64>,
    /// `None` unless the node stores more than its share.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) leveling: Option<Summary>,
    /// The settings that must be the same on all nodes.
    pub(super) settings: BTreeMap<String, String>,
    pub(super) failures: Vec<(Target, Failure)>,
    #[serde(skip_serializing_if = "Findings::is_empty")]
    pub(super) conditions: Findings,
}

/// The side of a running node.
pub(super) struct Answerer {
    pub(super) store: Arc<dyn MetadataStore>,
    pub(super) bookies: RemoteBookies,
    pub(super) id: BookieId,
    pub(super) settings: BTreeMap<String, String>,
    pub(super) recovery_stats: Arc<Stats>,
    pub(super) leveling: Arc<Mutex<LevelingProgress>>,
    pub(super) disks: Arc<DiskForecast>,
    pub(super) etcd: Arc<EtcdForecast>,
    pub(super) monitor: Arc<Monitor>,
}

impl Member {
    pub(super) async fn all(catalog: &Catalog) -> Result<Vec<Member>, AnyError> {
        let (Catalog { store, root }, registered, mut all) = (catalog, catalog.registered().await?, Vec::new());
        for id in BTreeSet::from_iter(store.children(&root.cookies()).await?).into_iter().map(BookieId) {
            let address = ledger::remote::resolve(&**store, root, &id).await.ok();
            let broker = store.get(&format!("{}/{id}", broker::NODE_BROKERS)).await?;
            all.push(Member {
                presence: registered.presence(&id),
                address: address.map(|(host, port)| format!("{host}:{port}")),
                broker: broker.map(|node| String::from_utf8_lossy(&node.value).into_owned()),
                is_new: store.exists(&format!("{}/{id}", super::admission::NEW_NODES)).await?,
                id,
            });
        }
        Ok(all)
    }

    pub(super) fn is_running_node(&self) -> bool {
        self.presence != Presence::Gone && (self.broker.is_some() || self.is_new)
    }

    pub(super) fn has_loopback_address(&self) -> Option<bool> {
        Some(crate::exposure::is_loopback(self.address.as_ref()?.rsplit_once(':')?.0))
    }
}

impl Failure {
    pub(super) fn remedy(&self) -> &'static str {
        match self {
            Failure::Unresolved => "Add the name to DNS, or set advertisedAddress to one that all nodes resolve",
            Failure::Unconnected(at, _) | Failure::Stranger(at) if at.ip().is_loopback() => {
                "Check that the node runs. On several machines, set advertisedAddress and bindAddress to addresses that all of them reach"
            }
            Failure::Unconnected(..) => {
                "Check that the node runs, the firewall, bindAddress, and that the name has the present address"
            }
            Failure::Stranger(_) => {
                "Check that the name has the present address, that the node is not frozen, and its keys for TLS"
            }
        }
    }
}

/// Returns the reports of the nodes that answer in time.
pub(super) async fn ask(
    store: &dyn MetadataStore,
    members: &[Member],
    targets: &[Target],
) -> Result<BTreeMap<BookieId, Report>, AnyError> {
    let (name, mut reports) = (random::uuid(), BTreeMap::new());
    let path = format!("{QUESTIONS}/{name}");
    let mut answers = store.watch(ANSWERS);
    store.create(&path, serde_json::to_vec(targets)?.into(), CreateMode::Ephemeral).await?;
    let deadline = Instant::now() + ANSWER_TIMEOUT;
    for Member { id, .. } in members.iter().filter(|member| member.is_running_node()) {
        loop {
            match store.get(&format!("{ANSWERS}/{name}-{id}")).await? {
                Some(node) => {
                    break reports.extend(serde_json::from_slice(&node.value).ok().map(|it| (id.clone(), it)));
                }
                None if Instant::now() >= deadline => break,
                None => _ = timeout_at(deadline, answers.next()).await,
            }
        }
    }
    // The node also disappears with the session.
    let _ = store.delete(&path, Expected::Any).await;
    Ok(reports)
}

impl Answerer {
    /// Runs until the store is closed.
    pub(super) async fn run(self) {
        let own = Arc::new(self);
        // After a failure, the node counts as one that does not answer.
        answer_each(&*own.store, QUESTIONS, "", |name| own.clone().answer(name)).await;
    }

    async fn answer(self: Arc<Self>, name: String) -> Result<(), MetadataError> {
        let (question, answer) = (format!("{QUESTIONS}/{name}"), format!("{ANSWERS}/{name}-{}", self.id));
        let (clock_ms, store) = (clock::wall_ms(), &self.store);
        let targets =
            store.get(&question).await?.and_then(|node| serde_json::from_slice::<Vec<Target>>(&node.value).ok());
        let Some(mut targets) = targets else { return Ok(()) };
        targets.retain(|target| target.node != self.id.0);
        let reaching = join_all(targets.iter().map(|it| self.reach(it)));
        let (results, disk, mut conditions) =
            tokio::join!(reaching, disk_of(&self.bookies, &self.id), self.monitor.refresh());
        conditions.truncate(MAX_CASES);
        let leveling = Summary::of(*self.leveling.lock());
        let report = Report {
            release: crate::release::name().to_owned(),
            clock_ms,
            disk_used_percent: disk.ok().flatten(),
            disk_seconds_left: self.disks.time_left().map(|left| left.as_secs()),
            etcd: self.etcd.outlook(),
            copied_bytes_per_second: Some(self.recovery_stats.worker.write_rate.bytes_per_second())
                .filter(|rate| *rate > 0),
            leveling,
            settings: self.settings.clone(),
            failures: targets
                .into_iter()
                .zip(results)
                .filter_map(|(target, result)| Some((target, result.err()?)))
                .collect(),
            conditions,
        };
        let value = serde_json::to_vec(&report).expect("a struct of strings and numbers encodes");
        store.create(&answer, value.into(), CreateMode::Ephemeral).await?;
        let mut questions = store.watch(QUESTIONS);
        while store.exists(&question).await? {
            questions.next().await;
        }
        store.delete(&answer, Expected::Any).await
    }

    async fn reach(&self, target: &Target) -> Result<(), Failure> {
        let (mut socket, at) = connect(&target.address).await?;
        let is_reached = match target.expects {
            Expects::Nothing => true,
            Expects::Bookie => {
                let id = BookieId(target.node.clone());
                let greeting = async { self.bookies.find(&id).await?.check_identity().await.ok().map(drop) };
                timeout(HANDSHAKE_TIMEOUT, greeting).await == Ok(Some(()))
            }
            Expects::Greeting(number) => in_time(socket.read_u32()).await.is_ok_and(|read| read == number),
        };
        if is_reached { Ok(()) } else { Err(Failure::Stranger(at)) }
    }
}

/// Returns a connection and its remote address.
pub(super) async fn connect(address: &str) -> Result<(TcpStream, SocketAddr), Failure> {
    let found = in_time(net::resolve(address)).await.unwrap_or_default();
    let first = *found.first().ok_or(Failure::Unresolved)?;
    let socket = in_time(TcpStream::connect(&found[..]))
        .await
        .map_err(|error| Failure::Unconnected(first, error.to_string()))?;
    let at = socket.peer_addr().unwrap_or(first);
    Ok((socket, at))
}

/// Asks a bookie what percentage of its disks is used.
pub(super) async fn disk_of(bookies: &RemoteBookies, id: &BookieId) -> io::Result<Option<u8>> {
    let asking =
        async { bookies.find(id).await.ok_or(io::ErrorKind::NotFound)?.info().await.map_err(io::Error::other) };
    let info = in_time(asking).await?;
    let used = |(total, free): (i64, i64)| (100.0 - 100.0 * free as f64 / total as f64) as u8;
    Ok(info.total_disk_bytes.zip(info.free_disk_bytes).map(used))
}

async fn in_time<T>(step: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(STEP_TIMEOUT, step).await?
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Nodes and tools of different releases exchange these.
    #[test]
    fn golden_report() {
        let golden = r#"{"release":"1.0.0","clockMs":5,"diskUsedPercent":7,"settings":{"k":"v"},"failures":[[{"node":"a","address":"a:1","expects":{"greeting":9}},"unresolved"],[{"node":"b","address":"b:1","expects":"bookie"},{"stranger":"10.0.0.1:1"}],[{"node":"b","address":"b:2","expects":"nothing"},{"unconnected":["10.0.0.1:2","timed out"]}]]}"#;
        let with_forecasts = r#"{"release":"1.0.0","clockMs":5,"diskUsedPercent":7,"diskSecondsLeft":9,"etcd":{"usedBytes":1,"quotaBytes":2,"secondsLeft":3,"historyKept":"why"},"copiedBytesPerSecond":4,"settings":{},"failures":[]}"#;
        let with_conditions = r#"{"release":"1.0.0","clockMs":5,"diskUsedPercent":7,"settings":{},"failures":[],"conditions":{"HulseDiskFull":{"count":1,"worst":[{"severity":"critical","value":1.0,"cause":"a","cure":"b","bookie":"c"}]}}}"#;
        let with_leveling = r#"{"release":"1.0.0","clockMs":5,"diskUsedPercent":7,"leveling":{"movedBytes":1,"leftBytes":2,"hindrance":"why"},"settings":{},"failures":[]}"#;
        for golden in [golden, with_forecasts, with_conditions, with_leveling] {
            assert_eq!(serde_json::to_string(&serde_json::from_str::<Report>(golden).unwrap()).unwrap(), golden);
        }
    }
}
