//! Starts Pulsar and Kafka for comparison. Maven fetches them, and each runs as a single node on the loopback
//! interface.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Command;

use super::server::{Server, ServerResources};
use super::target::Kind;
use crate::run::{self, Failed, failed};

const JAVA: &str = "-Xms2g -Xmx2g -XX:MaxDirectMemorySize=2g -XX:+UseG1GC -XX:MaxGCPauseMillis=20 -XX:+PerfDisableSharedMem \
    -Djava.net.preferIPv4Stack=true -Dio.netty.tryReflectionSetAccessible=true";
/// The Java packages that must be opened, or else Pulsar falls back to slower buffers and checksums.
const OPENED: [&str; 7] =
    ["java.io", "java.lang", "java.nio", "java.util.zip", "jdk.internal.misc", "sun.net", "sun.nio.ch"];

/// The settings of every Kafka node.
pub(super) const KAFKA: &str =
    "offsets.topic.replication.factor=1 offsets.topic.num.partitions=1 group.initial.rebalance.delay.ms=0
    socket.send.buffer.bytes=-1 socket.receive.buffer.bytes=-1 replica.socket.receive.buffer.bytes=-1
    message.max.bytes=8388608 log.segment.delete.delay.ms=200 log.initial.task.delay.ms=200";

pub(crate) fn pulsar() -> Result<Server, Failed> {
    fetch("tests/e2e/broker", "broker")?;
    let resources = ServerResources::new()?;
    let [port, web_port, bookie_port] = resources.ports;
    let settings = format!(
        "clusterName=standalone brokerServicePort={port} webServicePort={web_port}
         bindAddress=127.0.0.1 advertisedAddress=127.0.0.1 listeningInterface=lo allowLoopback=true
         loadManagerClassName=org.apache.pulsar.broker.loadbalance.NoopLoadManager loadBalancerEnabled=false
         managedLedgerDefaultEnsembleSize=1 managedLedgerDefaultWriteQuorum=1 managedLedgerDefaultAckQuorum=1
         ledgerStorageClass=org.apache.bookkeeper.bookie.storage.ldb.DbLedgerStorage journalSyncData=true journalMaxGroupWaitMSec=1
         journalMaxBackups=0 gcWaitTime=20000 diskUsageThreshold=0.999 diskUsageWarnThreshold=0.999"
    );
    let mut command = java(&resources, "broker", "settings", &settings)?;
    command.args(["org.apache.pulsar.PulsarStandaloneStarter", "--config", "settings", "-nfw", "-nss"]);
    command.args(["--bookkeeper-port", &bookie_port.to_string()]);
    Server::launch(Kind::Pulsar, resources, command)
}

/// Starts Kafka. Whether it calls fsync is configured per topic.
pub(crate) fn kafka() -> Result<Server, Failed> {
    fetch("crates/testing/devtools/kafka", "kafka")?;
    let resources = ServerResources::new()?;
    let [port, controller, _] = resources.ports;
    let settings = format!(
        "node.id=1 process.roles=broker,controller log.dirs=data
         listeners=PLAINTEXT://127.0.0.1:{port},CONTROLLER://127.0.0.1:{controller}
         controller.listener.names=CONTROLLER controller.quorum.voters=1@127.0.0.1:{controller} {KAFKA}"
    );
    let format = "kafka.tools.StorageTool format --config settings --cluster-id benchbenchbenchbenchAA";
    if !java(&resources, "kafka", "settings", &settings)?.args(format.split(' ')).status().map_err(failed)?.success() {
        return Err(Failed(format!("cannot format Kafka's data directory: see {}", log("kafka").display())));
    }
    let mut command = java(&resources, "kafka", "settings", &settings)?;
    command.args(["kafka.Kafka", "settings"]);
    Server::launch(Kind::Kafka, resources, command)
}

/// Runs the Kafka tool class and arguments in `line`, and returns its output.
pub(crate) fn kafka_tool(line: &str) -> Result<String, Failed> {
    let jars = format!("{}/lib/*", built("kafka")?);
    let options = ["-Xmx1g", "-Duser.language=en", "-Duser.country=US", "-cp", &jars];
    let output = run::output("java", &options.into_iter().chain(line.split(' ')).collect::<Vec<_>>())?;
    Ok(String::from_utf8_lossy(&output).into_owned())
}

pub(super) fn fetch(project: &str, name: &str) -> Result<(), Failed> {
    eprintln!("starting {project}; what it prints goes to {}", log(name).display());
    File::create(log(name)).map_err(failed)?;
    // Redirect Maven's standard output, which is reserved for the result tables.
    let mut maven = Command::new("mvn");
    maven
        .args(["--quiet", "--batch-mode", &format!("-Dout={}", built(name)?), "package"])
        .current_dir(project)
        .stdout(std::io::stderr());
    let status = maven.status().map_err(|error| Failed(format!("cannot run `mvn`: {error}")))?;
    if status.success() { Ok(()) } else { Err(Failed(format!("cannot fetch the dependencies of {project}/pom.xml"))) }
}

/// Writes `settings` to `file` in the server's directory, and returns a `java` command that runs there with the jars of
/// the project `name`.
pub(super) fn java(resources: &ServerResources, name: &str, file: &str, settings: &str) -> Result<Command, Failed> {
    let lines: String = settings.split_whitespace().map(|setting| format!("{setting}\n")).collect();
    fs::write(resources.folder.path().join(file), lines).map_err(failed)?;
    let log = File::options().append(true).create(true).open(log(name)).map_err(failed)?;
    let mut java = Command::new("java");
    java.current_dir(resources.folder.path()).stdout(log.try_clone().map_err(failed)?).stderr(log);
    java.args(JAVA.split(' ')).args(OPENED.map(|package| format!("--add-opens=java.base/{package}=ALL-UNNAMED")));
    java.args(["-cp", &format!("{}/lib/*", built(name)?)]);
    Ok(java)
}

/// Returns the Maven output directory, which is shared with the end-to-end tests.
fn built(name: &str) -> Result<String, Failed> {
    Ok(std::path::absolute(run::clients()).map_err(failed)?.join(name).display().to_string())
}

fn log(name: &str) -> PathBuf {
    run::target().join(format!("bench-{name}.log"))
}
