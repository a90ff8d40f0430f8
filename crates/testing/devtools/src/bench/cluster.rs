//! Starts a system in its production shape on this machine: every message goes to three logs, and is confirmed when two
//! have it. Hulse runs as three nodes, or as one broker with three bookies. Pulsar runs three brokers and three
//! bookies, and Kafka three nodes.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::java_servers::{self, BROKER, HALF_MEMORY, fetch, fetch_pulsar, java};
use super::server::{Companion, Server, ServerResources};
use super::target::Kind;
use crate::run::{Failed, failed};

pub(crate) const REPLICAS: usize = 3;

const QUORUMS: &str =
    "managedLedgerDefaultEnsembleSize=3 managedLedgerDefaultWriteQuorum=3 managedLedgerDefaultAckQuorum=2";

/// Starts Hulse. `settings` are `key=value` pairs for the broker.
pub(crate) fn hulse(kind: Kind, binary: &str, settings: &[String]) -> Result<Server, Failed> {
    let binary = std::path::absolute(binary).map_err(failed)?;
    let resources = ServerResources::new()?;
    let [clients, web, spare] = resources.ports;
    let port = if kind.is_kafka() { spare } else { clients };
    let hulse = |line: &str, settings: &str| hulse_command(Command::new(&binary), &resources, line, settings);
    let (zookeeper, store) = zookeeper(&resources)?;
    succeed(hulse(&format!("initialize-cluster-metadata {}", cluster_options(&store, port, web)), ""))?;
    let mut companions = vec![zookeeper];
    for number in 0..REPLICAS {
        let port = resources.other_port()?;
        companions.push(Companion::measured(hulse("bookie", &bookie_settings(&store, number, port)), port)?);
    }
    let mut broker = broker_settings(&store, port, web);
    if kind.is_kafka() {
        broker += &format!(" kafkaListeners=PLAINTEXT://127.0.0.1:{clients}");
    }
    let mut command = hulse("broker", &broker);
    command.args(settings.iter().flat_map(|setting| ["--set", setting]));
    Server::launch_after(companions, kind, resources, command)
}

/// Starts three nodes on etcd, each with the command-line `options`. Without the load balancer, the one that clients
/// ask owns their topics. Kafka's clients ask only the first.
pub(crate) fn nodes(kind: Kind, binary: &str, options: &str, settings: &[String]) -> Result<Server, Failed> {
    let binary = std::path::absolute(binary).map_err(failed)?;
    let mut resources = ServerResources::new()?;
    let (etcd, store) = etcd(&resources)?;
    resources.store_url = format!("etcd:http://{store}");
    let node = |number: usize, mut ports: [u16; 3]| {
        let mut settings = settings.to_vec();
        if kind.is_kafka() {
            let clients = std::mem::replace(&mut ports[0], resources.other_port()?);
            settings.push(format!("kafkaListeners=PLAINTEXT://127.0.0.1:{clients}"));
        }
        Ok::<Command, Failed>(node_command(&binary, &resources, number, ports, options, &settings))
    };
    let mut companions = vec![etcd];
    let (mut service_ports, mut web_ports) = (vec![resources.ports[0]], vec![resources.ports[1]]);
    for number in 1..REPLICAS {
        let ports = [resources.other_port()?, resources.other_port()?, resources.other_port()?];
        companions.push(Companion::measured(node(number, ports)?, ports[2])?);
        service_ports.push(ports[0]);
        web_ports.push(ports[1]);
    }
    let first = node(0, resources.ports)?;
    resources.service_ports = service_ports;
    if !kind.is_kafka() {
        resources.node_ports = web_ports;
    }
    Server::launch_after(companions, kind, resources, first)
}

/// Starts a fourth, empty node beside those of [`nodes`], and returns its HTTP port.
pub(crate) fn add_node(server: &mut Server, binary: &str, settings: &[String]) -> Result<u16, Failed> {
    let (binary, resources) = (std::path::absolute(binary).map_err(failed)?, server.resources());
    let ports = [resources.other_port()?, resources.other_port()?, resources.other_port()?];
    let node = Companion::measured(node_command(&binary, resources, REPLICAS, ports, "", settings), ports[0])?;
    server.add(node);
    Ok(ports[1])
}

fn node_command(
    binary: &Path,
    resources: &ServerResources,
    number: usize,
    [port, web, bookie]: [u16; 3],
    options: &str,
    settings: &[String],
) -> Command {
    let store = resources.store_url.trim_start_matches("etcd:http://");
    let keys = format!(
        "{} bookiePort={bookie} loadBalancerEnabled=false diskUsageThreshold=0.999 diskUsageWarnThreshold=0.999",
        on_etcd(&broker_settings(store, port, web), store)
    );
    let line = format!("node --data-dir node-{number} {options}");
    let mut command = hulse_command(Command::new(binary), resources, &line, &keys);
    command.args(settings.iter().flat_map(|setting| ["--set", setting]));
    command
}

/// Starts the baseline server as a leader with `followers` followers.
pub(crate) fn baseline(followers: usize) -> Result<Server, Failed> {
    let resources = ServerResources::new()?;
    let floor = |port: u16| {
        // Run the current executable, even if it has been rebuilt in the meantime.
        let mut command = Command::new("/proc/self/exe");
        command.arg("floor").arg(directory(resources.folder.path(), &port.to_string())?).arg(port.to_string());
        Ok::<Command, Failed>(command)
    };
    let (mut leader, mut companions) = (floor(resources.ports[0])?, Vec::new());
    for _ in 0..followers {
        let port = resources.other_port()?;
        let mut follower = floor(port)?;
        follower.arg(format!("--leader={}", resources.ports[0]));
        companions.push(Companion::measured(follower, port)?);
        leader.arg(format!("--follower={port}"));
    }
    Server::launch_after(companions, Kind::Floor, resources, leader)
}

/// Starts Hulse on etcd, with every message confirmed by all bookies. `program` returns the command that runs the broker
/// (`None`) or the bookie with that number.
pub(crate) fn hulse_in_lockstep(binary: &str, program: impl Fn(Option<usize>) -> Command) -> Result<Server, Failed> {
    let resources = ServerResources::new()?;
    let [port, web, _] = resources.ports;
    let (etcd, address) = etcd(&resources)?;
    let hulse = |command, line: &str, settings: &str| {
        hulse_command(command, &resources, &on_etcd(line, &address), &on_etcd(settings, &address))
    };
    let setup = format!("initialize-cluster-metadata {}", cluster_options(&address, port, web));
    succeed(hulse(Command::new(binary), &setup, ""))?;
    let mut companions = vec![etcd];
    for number in 0..REPLICAS {
        let port = resources.other_port()?;
        let settings = bookie_settings(&address, number, port) + " serverNumIOThreads=1 journalCommitOnIoThreads=false";
        companions.push(Companion::measured(hulse(program(Some(number)), "bookie", &settings), port)?);
    }
    let settings = broker_settings(&address, port, web) + " numIOThreads=1 managedLedgerDefaultAckQuorum=3";
    let broker = hulse(program(None), "broker", &settings);
    Server::launch_after(companions, Kind::Hulse, resources, broker)
}

/// Rewrites options or settings for a ZooKeeper at `address` to those for an etcd there.
fn on_etcd(text: &str, address: &str) -> String {
    let store = format!("etcd:http://{address}");
    text.replace(&format!("zk+hierarchical://{address}/ledgers"), &format!("metadata-store:{store}"))
        .replace(&format!("zk:{address}"), &store)
}

fn hulse_command(mut command: Command, resources: &ServerResources, line: &str, settings: &str) -> Command {
    command.current_dir(resources.folder.path()).env("HULSE_LOG", "error").stdout(Stdio::null());
    command.args(line.split_whitespace()).args(settings.split_whitespace().flat_map(|setting| ["--set", setting]));
    command
}

pub(crate) fn pulsar(kind: Kind) -> Result<Server, Failed> {
    fetch_pulsar()?;
    let mut resources = ServerResources::new()?;
    let [port, web, _] = resources.ports;
    let (zookeeper, store) = zookeeper(&resources)?;
    // The setup needs DistributedLog, which is only among the jars of Pulsar 4.
    let mut setup = java(&resources, "broker", "setup", "")?;
    setup.arg("org.apache.pulsar.PulsarClusterMetadataSetup").args(cluster_options(&store, port, web).split(' '));
    succeed(setup)?;
    let mut companions = vec![zookeeper];
    for number in 0..REPLICAS {
        let (name, port) = (format!("bookie-{number}.conf"), resources.other_port()?);
        let settings = bookie_settings(&store, number, port) + " " + &java_servers::bookie_settings(kind);
        let mut bookie = java(&resources, "pulsar_5", &name, &settings)?;
        bookie.args(HALF_MEMORY).args(["org.apache.bookkeeper.server.Main", "--conf", &name]);
        companions.push(Companion::measured(bookie, port)?);
    }
    let broker = |port: u16, web: u16| {
        let name = format!("broker-{port}.conf");
        let mut command = java(&resources, "pulsar_5", &name, &(broker_settings(&store, port, web) + " " + BROKER))?;
        command.args(HALF_MEMORY).args(["org.apache.pulsar.PulsarBrokerStarter", "--broker-conf", &name]);
        Ok::<Command, Failed>(command)
    };
    let (first, mut web_ports) = (broker(port, web)?, vec![web]);
    for _ in 1..REPLICAS {
        let (port, web) = (resources.other_port()?, resources.other_port()?);
        companions.push(Companion::measured(broker(port, web)?, port)?);
        web_ports.push(web);
    }
    resources.node_ports = web_ports;
    Server::launch_after(companions, Kind::Pulsar, resources, first)
}

pub(crate) fn kafka() -> Result<Server, Failed> {
    java_servers::fetch_kafka()?;
    let mut resources = ServerResources::new()?;
    let controller = resources.ports[1];
    let node = |id: usize, port: u16| {
        let name = format!("node-{id}.properties");
        let (roles, listener) = match id {
            1 => ("broker,controller", format!(",CONTROLLER://127.0.0.1:{controller}")),
            _ => ("broker", String::new()),
        };
        let settings = format!(
            "node.id={id} process.roles={roles} log.dirs=data-{id} listeners=PLAINTEXT://127.0.0.1:{port}{listener}
             controller.listener.names=CONTROLLER controller.quorum.voters=1@127.0.0.1:{controller}
             min.insync.replicas=2 {}",
            java_servers::KAFKA
        );
        let mut format = java(&resources, "kafka", &name, &settings)?;
        format.args(["kafka.tools.StorageTool", "format", "--config", &name, "--cluster-id", "benchbenchbenchbenchAA"]);
        succeed(format)?;
        let mut command = java(&resources, "kafka", &name, &settings)?;
        command.args(["kafka.Kafka", &name]);
        Ok::<Command, Failed>(command)
    };
    let (first, ports) = (node(1, resources.ports[0])?, [resources.other_port()?, resources.other_port()?]);
    let others = [node(2, ports[0])?, node(3, ports[1])?];
    resources.node_ports = vec![resources.ports[0], ports[0], ports[1]];
    // The other nodes need the controller in the first one.
    let mut server = Server::launch(Kind::Kafka, resources, first)?;
    for (command, port) in others.into_iter().zip(ports) {
        server.add(Companion::measured(command, port)?);
    }
    Ok(server)
}

/// Starts the ZooKeeper that comes with Pulsar 4, and returns it with its `host:port`.
fn zookeeper(resources: &ServerResources) -> Result<(Companion, String), Failed> {
    fetch("tests/e2e/broker", "broker")?;
    let port = resources.other_port()?;
    let data = directory(resources.folder.path(), "zookeeper")?;
    let settings = format!(
        "dataDir={} clientPort={port} clientPortAddress=127.0.0.1 admin.enableServer=false maxSessionTimeout=86400000",
        data.display()
    );
    let mut command = java(resources, "broker", "zookeeper.conf", &settings)?;
    command.args(["org.apache.zookeeper.server.ZooKeeperServerMain", "zookeeper.conf"]);
    Ok((Companion::unmeasured(command, port)?, format!("127.0.0.1:{port}")))
}

/// Starts the installed etcd, and returns it with its `host:port`.
fn etcd(resources: &ServerResources) -> Result<(Companion, String), Failed> {
    let (port, peer) = (resources.other_port()?, format!("http://127.0.0.1:{}", resources.other_port()?));
    let url = format!("http://127.0.0.1:{port}");
    let mut command = Command::new("etcd");
    command.arg("--data-dir").arg(directory(resources.folder.path(), "etcd")?).stderr(Stdio::null());
    command.args(["--listen-client-urls", &url, "--advertise-client-urls", &url, "--listen-peer-urls", &peer]);
    command.args(["--initial-advertise-peer-urls", &peer, "--initial-cluster", &format!("default={peer}")]);
    // The default of 2 GiB leaves too little room for the history of a million topics.
    command.args(["--quota-backend-bytes", "8589934592"]);
    Ok((Companion::unmeasured(command, port)?, format!("127.0.0.1:{port}")))
}

fn directory(parent: &Path, name: &str) -> Result<PathBuf, Failed> {
    let path = std::path::absolute(parent.join(name)).map_err(failed)?;
    fs::create_dir_all(&path).map_err(failed)?;
    Ok(path)
}

fn cluster_options(store: &str, port: u16, web: u16) -> String {
    format!("-c bench -md zk:{store} -cs zk:{store} -uw http://127.0.0.1:{web} -ub pulsar://127.0.0.1:{port}")
}

fn bookie_settings(store: &str, number: usize, port: u16) -> String {
    format!(
        "bookiePort={port} advertisedAddress=127.0.0.1 listeningInterface=lo allowLoopback=true
         journalDirectories=bookie-{number} ledgerDirectories=bookie-{number}
         metadataServiceUri=zk+hierarchical://{store}/ledgers diskUsageThreshold=0.999 diskUsageWarnThreshold=0.999"
    )
}

fn broker_settings(store: &str, port: u16, web: u16) -> String {
    format!(
        "clusterName=bench metadataStoreUrl=zk:{store} configurationMetadataStoreUrl=zk:{store} {QUORUMS}
         bindAddress=127.0.0.1 advertisedAddress=127.0.0.1 brokerServicePort={port} webServicePort={web}"
    )
}

fn succeed(mut command: Command) -> Result<(), Failed> {
    match command.status().map_err(failed)? {
        status if status.success() => Ok(()),
        status => Err(Failed(format!("{command:?} failed: {status}"))),
    }
}
