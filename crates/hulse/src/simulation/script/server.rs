//! A server of a script: its clients, its operator and its faults.

mod damage;
mod health;
mod usage;

use std::cell::{Cell, RefCell};
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use disk::simulated::{SimDisk, Speed};
use metadata::{MemoryStore, MetadataStore as _};
use runtime::simulation::{self, Device};
use runtime::{TaskKind, clock, random};
use serde::Serialize;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::task::JoinHandle;

use super::{Instant, MILLISECOND, SECOND, TOKENS, announce, join_all, token, topic, until, wait};
use crate::simulation::cluster::request;
use crate::simulation::faults;
use crate::simulation::node::{Node, SimulatedMachine};
use crate::simulation::objects::Objects;
use crate::simulation::protocols::{Access, amqp, kafka, mqtt, rocketmq};
use crate::simulation::store::SESSION_TIMEOUT;

/// The settings that differ from the defaults. The tracer is one for the whole program, filling a segment with zeros
/// costs more than most scripts, and scrubbing would disturb their counts of reads.
const COMMON_KEYS: &str =
    "advertisedAddress=HOST tracingEnabled=false journalPrefillSegments=false localScrubInterval=0";
const NODE_KEYS: &str = "metadataStoreUrl=zk:never-dialled.invalid:2181 bookieId=HOST:3181";

thread_local! {
    static SERVERS: RefCell<Vec<Server>> = const { RefCell::new(Vec::new()) };
}

/// A machine that runs `hulse standalone` or `hulse node`. Clones are the same machine.
#[derive(Clone)]
pub(crate) struct Server(Rc<Machine>);

struct Machine {
    node: Node,
    /// The token of the operator, if the server asks for one.
    token: Option<String>,
    speed: Cell<Option<Speed>>,
    /// What the next process will find. `None` while one is meant to run.
    idle_disk: RefCell<Option<SimDisk>>,
    /// Since when the metadata store is out of reach, and the task that will expire the session.
    store_outage: RefCell<Option<(Instant, JoinHandle<()>)>>,
    _folder: TempDir,
}

/// Starts `hulse standalone` and waits until it is ready. `settings` has words such as `mqttMaxSessions=100` for keys,
/// and such as `--mqtt` or `--memory-limit=128M` for options.
pub(crate) async fn standalone(settings: &str) -> Server {
    let server = Server::launch("standalone", settings, &MemoryStore::new(), &Objects::default());
    server.until_ready().await;
    server
}

/// Starts a cluster of `hulse node` on an empty metadata store. The `settings` are as for [`standalone`].
pub(crate) async fn nodes<const COUNT: usize>(settings: &str) -> [Server; COUNT] {
    let (store, objects) = (MemoryStore::with_clock(Arc::new(clock::unix_ms)), Objects::default());
    let nodes = [(); COUNT].map(|()| Server::launch("node", &format!("{NODE_KEYS} {settings}"), &store, &objects));
    join_all(nodes.iter().map(Server::until_ready)).await;
    // Each node learns of the others.
    wait(5 * SECOND).await;
    nodes
}

/// Stops the servers that are meant to run, and requires that they have run until now and end without an error.
pub(super) async fn stop_all() {
    simulation::heal();
    for server in SERVERS.take().into_iter().filter(|server| server.0.idle_disk.borrow().is_none()) {
        server.resume();
        server.stop().await;
    }
}

/// The process and its machine.
impl Server {
    /// Starts a cluster of one node, on a machine with this address.
    pub(crate) async fn first_node(host: [u8; 4], settings: &str) -> Server {
        let store = MemoryStore::with_clock(Arc::new(clock::unix_ms));
        let node =
            Server::launch_at(host.into(), "node", &format!("{NODE_KEYS} {settings}"), &store, &Objects::default());
        node.until_ready().await;
        node
    }

    /// Adds a node to the cluster of this one, on a machine with this address.
    pub(crate) async fn add_node(&self, host: [u8; 4], settings: &str) -> Server {
        let SimulatedMachine { store, objects, .. } = self.0.node.machine();
        let node = Server::launch_at(host.into(), "node", &format!("{NODE_KEYS} {settings}"), &store.0, &objects);
        node.until_ready().await;
        node
    }

    fn launch(command: &str, settings: &str, store: &MemoryStore, objects: &Objects) -> Server {
        let host = IpAddr::from([127, 0, 1, SERVERS.with_borrow(Vec::len) as u8 + 1]);
        Server::launch_at(host, command, settings, store, objects)
    }

    fn launch_at(host: IpAddr, command: &str, settings: &str, store: &MemoryStore, objects: &Objects) -> Server {
        let folder = tempfile::tempdir().unwrap();
        let data_dir = format!("--data-dir={}", folder.path().join("data").display());
        let key = |word: &str| word.split('=').next().map(str::to_owned);
        let is_replaced = |common: &&str| settings.split_whitespace().any(|word| key(word) == key(common));
        let words = COMMON_KEYS.split_whitespace().filter(|word| !is_replaced(word)).chain(settings.split_whitespace());
        let option = |word: &str| if word.starts_with("--") { word.to_owned() } else { format!("--set={word}") };
        let options = words.map(|word| option(word).replace("HOST", &host.to_string()));
        let command_line = ["hulse".to_owned(), command.to_owned(), data_dir].into_iter().chain(options).collect();
        let machine = SimulatedMachine::new(store, objects.clone(), SimDisk::new(random::value()));
        let server = Server(Rc::new(Machine {
            node: Node::start(host, command_line, machine),
            token: settings.contains(TOKENS).then(|| token("admin")),
            speed: Cell::default(),
            idle_disk: RefCell::default(),
            store_outage: RefCell::default(),
            _folder: folder,
        }));
        SERVERS.with_borrow_mut(|servers| servers.push(server.clone()));
        server
    }

    async fn until_ready(&self) {
        until(async || {
            self.0.node.check().unwrap();
            matches!(self.request("GET", "/status.html", &Value::Null).await, Some((200, _)))
        })
        .await;
    }

    pub(in crate::simulation) fn node(&self) -> Node {
        self.0.node.clone()
    }

    pub(crate) fn set_object_store_hanging(&self, hangs: bool) {
        self.0.node.machine().objects.set_hanging(hangs);
    }

    pub(crate) fn host(&self) -> IpAddr {
        self.0.node.host
    }

    /// Ends the process as `kill -9` does. A node's session lasts until its timeout of six seconds.
    pub(crate) fn kill(&self) {
        self.0.node.check().unwrap();
        self.0.store_outage.take();
        self.0.idle_disk.replace(Some(faults::kill(&self.0.node).after_kill(random::value())));
    }

    /// Like [`Self::kill`], but what was not fsynced may be lost or torn, and the next start may warn of that.
    pub(crate) fn cut_power(&self) {
        announce("the last commit of the log is incomplete");
        self.kill();
        self.0.idle_disk.replace(Some(self.disk().after_crash(random::value())));
    }

    /// Sends SIGTERM, and waits until the process has ended without an error.
    pub(crate) async fn stop(&self) {
        // The broker and the bookie of a simulated node share one session, which the broker closes first.
        announce("no longer registered: the metadata session is lost");
        self.0.node.check().unwrap();
        self.0.node.ask_to_stop();
        until(async || !self.0.node.process().is_alive()).await;
        assert_eq!(self.0.node.error(), "");
        self.0.idle_disk.replace(Some(self.disk().after_kill(random::value())));
    }

    /// Starts the process again after its end, and waits until it is ready.
    pub(crate) async fn start(&self) {
        self.start_with(|_| {}).await;
    }

    /// Like [`Self::start`]. `prepare` gets the process before its first step.
    pub(crate) async fn start_with(&self, prepare: impl FnOnce(simulation::Process)) {
        // The ports are free as soon as any time has passed.
        wait(MILLISECOND).await;
        self.0.node.restart(self.0.idle_disk.take().expect("the server has not ended"));
        prepare(self.0.node.process());
        if let Some(speed) = self.0.speed.get() {
            self.set_disk_speed(speed);
        }
        self.until_ready().await;
    }

    /// Cuts the power, and starts again.
    pub(crate) async fn crash(&self) {
        self.cut_power();
        self.start().await;
    }

    /// Sets a key from the next start on. `setting` has the form `KEY=VALUE`, or is an option.
    pub(crate) fn set(&self, setting: &str) {
        self.0.node.set(setting);
    }

    /// Stops the process as SIGSTOP does, until [`Self::resume`].
    pub(crate) fn freeze(&self) {
        self.0.node.process().freeze();
        self.cut_from_store();
    }

    /// Takes the metadata store from a node until [`Self::resume`]. Its session expires after six seconds.
    pub(crate) fn cut_from_store(&self) {
        let store = self.0.node.machine().store;
        store.0.suspend_session(true);
        let expiry = runtime::spawn(TaskKind::Job("session expiry"), async move {
            wait(SESSION_TIMEOUT).await;
            store.0.expire_session();
        });
        assert!(self.0.store_outage.replace(Some((Instant::now(), expiry))).is_none(), "the store is away already");
    }

    /// Begins a new session while the store keeps the nodes of the old one, as ZooKeeper does after a long outage.
    pub(crate) fn abandon_session(&self) {
        self.0.node.machine().store.0.regain_session();
    }

    /// Makes the metadata store answer this node so much later, until the next call.
    pub(crate) fn slow_down_store(&self, delay: Duration) {
        self.0.node.machine().store.slow_down(delay);
    }

    /// Makes the node's writes to paths with these prefixes wait until the next call.
    pub(crate) fn stall_writes(&self, prefixes: &'static [&'static str]) {
        self.0.node.machine().store.stall_writes(prefixes);
    }

    /// Makes the events of the metadata store arrive this late. Call `delay_watches` before the node starts.
    pub(crate) fn set_watch_lag(&self, lag: Duration) {
        self.0.node.machine().store.set_watch_lag(lag);
    }

    /// Ends a freeze, and gives the metadata store back.
    pub(crate) fn resume(&self) {
        let Some((since, expiry)) = self.0.store_outage.take() else { return };
        expiry.abort();
        let store = self.0.node.machine().store;
        if since.elapsed() < SESSION_TIMEOUT {
            store.0.suspend_session(false);
        } else {
            store.0.lose_session();
            store.0.regain_session();
        }
        self.0.node.process().resume();
    }

    /// Reads a path in the metadata store of a node. It takes no time, and the node does not notice.
    pub(crate) async fn record(&self, path: &str) -> Option<metadata::Node> {
        self.0.node.machine().store.0.get(path).await.unwrap()
    }

    /// Holds back all that the two servers send to each other, until [`heal`](super::heal).
    pub(crate) fn partition(&self, other: &Server) {
        simulation::partition(self.host(), other.host());
    }

    /// Returns the disk, whose size can be set and whose counts begin at each start of the process.
    pub(crate) fn disk(&self) -> SimDisk {
        self.0.node.machine().disk
    }

    /// Without this, the disk takes no time.
    pub(crate) fn set_disk_speed(&self, speed: Speed) {
        self.0.speed.set(Some(speed));
        let device = Device::idle();
        self.disk().set_speed(speed, move |time| device.occupy(time));
    }

    /// Returns how often this process has written to the metadata store.
    pub(crate) fn metadata_writes(&self) -> u64 {
        self.0.node.machine().store.writes()
    }
}

/// The operator. A path is below `/admin/v2/` unless it begins with a slash, and the body `()` is none.
impl Server {
    async fn request(&self, method: &str, path: &str, body: &Value) -> Option<(u16, String)> {
        self.request_with(self.0.token.as_deref(), method, path, body).await
    }

    /// Returns the status of a GET with the token of a role.
    pub(crate) async fn status_for(&self, role: &str, path: &str) -> u16 {
        self.request_with(Some(&super::token(role)), "GET", path, &Value::Null).await.unwrap().0
    }

    /// Returns the status of a GET with `NAME:PASSWORD`, if there is a response.
    pub(crate) async fn status_with(&self, password: &str, path: &str) -> Option<u16> {
        Some(self.request_with(Some(password), "GET", path, &Value::Null).await?.0)
    }

    async fn request_with(&self, token: Option<&str>, method: &str, path: &str, body: &Value) -> Option<(u16, String)> {
        let base = if path.starts_with('/') { "" } else { "/admin/v2/" };
        let url = format!("{}://{}:8080{base}{path}", Access::web_scheme(), self.host());
        let (status, body) = Box::pin(request(method, url, body, token)).await?;
        Some((status, String::from_utf8_lossy(&body).into_owned()))
    }

    /// Returns the status and the body of any response.
    pub(crate) async fn call(&self, method: &str, path: &str, body: impl Serialize) -> (u16, String) {
        let response = self.request(method, path, &json!(body)).await;
        response.unwrap_or_else(|| panic!("{method} {path} has no response"))
    }

    async fn expect(&self, status: u16, method: &str, path: &str, body: Value) -> String {
        let (found, text) = self.call(method, path, body).await;
        assert_eq!(found, status, "{method} {path}: {text}");
        text
    }

    /// Requires the status 200. A body that is not JSON becomes a string.
    pub(crate) async fn get(&self, path: &str) -> Value {
        let text = self.expect(200, "GET", path, Value::Null).await;
        serde_json::from_str(&text).unwrap_or(Value::String(text))
    }

    /// Requires the status 204, as do [`Self::post`] and [`Self::delete`].
    pub(crate) async fn put(&self, path: &str, body: impl Serialize) {
        self.expect(204, "PUT", path, json!(body)).await;
    }

    pub(crate) async fn post(&self, path: &str, body: impl Serialize) {
        self.expect(204, "POST", path, json!(body)).await;
    }

    pub(crate) async fn delete(&self, path: &str) {
        self.expect(204, "DELETE", path, Value::Null).await;
    }

    /// Applies the retention of a topic in `public/default` now.
    pub(crate) async fn trim(&self, name: &str) {
        let (status, text) = self.call("POST", &topic(&format!("{name}/trim")), ()).await;
        assert!(matches!(status, 200 | 204), "trimming {name}: {status} {text}");
    }

    /// Returns the value of the first series of this name, whose labels must contain each of `labels`.
    pub(crate) async fn metric(&self, name: &str, labels: &[&str]) -> f64 {
        let (page, start) = (self.expect(200, "GET", "/metrics/", Value::Null).await, format!("{name}{{"));
        let line = page.lines().find(|line| line.starts_with(&start) && labels.iter().all(|it| line.contains(it)));
        let line = line.unwrap_or_else(|| panic!("there is no series {name} with {labels:?}"));
        line.rsplit_once(' ').unwrap().1.parse().unwrap()
    }
}

/// The clients of the other protocols, which need their option, such as `--mqtt`. Those of Pulsar are in [`super::pulsar`].
impl Server {
    pub(crate) async fn kafka(&self) -> kafka::Connection {
        kafka::Connection::open(self.host()).await
    }

    /// Requires that the server accepts the client.
    pub(crate) async fn mqtt(&self, login: mqtt::Login) -> mqtt::Device {
        mqtt::Device::connect(self.host(), login).await
    }

    /// Opens a channel with publisher confirms in the virtual host `default`.
    pub(crate) async fn amqp(&self) -> amqp::Channel {
        amqp::Channel::confirming(self.host(), "default").await
    }

    pub(crate) async fn rocketmq(&self) -> rocketmq::Connection {
        rocketmq::Connection::open(self.host()).await
    }
}
