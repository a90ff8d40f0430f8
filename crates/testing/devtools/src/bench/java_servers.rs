//! Starts Pulsar and Kafka for comparison. Maven fetches them, and each runs as a single node on the loopback
//! interface.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Command;
use std::sync::Mutex;

use super::locked;
use super::server::{Server, ServerResources};
use super::target::Kind;
use crate::run::{self, Failed, failed};

/// The heap is the default of Kafka's start script.
const MEMORY: [&str; 3] = ["-Xms1g", "-Xmx1g", "-XX:MaxDirectMemorySize=1g"];
/// Overrides [`MEMORY`] for a broker and a bookie, which together do the work of one Kafka node.
pub(super) const HALF_MEMORY: [&str; 3] = ["-Xms512m", "-Xmx512m", "-XX:MaxDirectMemorySize=512m"];
const JAVA: &str = "-XX:+UseG1GC -XX:MaxGCPauseMillis=20 -XX:+PerfDisableSharedMem \
    -XX:-UseDynamicNumberOfCompilerThreads --enable-native-access=ALL-UNNAMED -Dio.netty.noUnsafe=false \
    -Dio.netty.leakDetection.level=disabled -Djava.net.preferIPv4Stack=true -Dio.netty.tryReflectionSetAccessible=true";
/// The Java packages that must be opened, or else Pulsar falls back to slower buffers and checksums.
const OPENED: [&str; 7] =
    ["java.io", "java.lang", "java.nio", "java.util.zip", "jdk.internal.misc", "sun.net", "sun.nio.ch"];

/// The settings of every Pulsar broker. A system topic would keep the bookies from deleting their entry logs. Sessions
/// last a day, here and below, so that they survive while the server is paused.
pub(super) const BROKER: &str =
    "loadManagerClassName=org.apache.pulsar.broker.loadbalance.NoopLoadManager loadBalancerEnabled=false
    systemTopicEnabled=false topicLevelPoliciesEnabled=false metadataStoreSessionTimeoutMillis=86400000";

/// The settings of every bookie of Pulsar. Small files let it free the space of a run soon.
const BOOKIE: &str = "ledgerStorageClass=org.apache.bookkeeper.bookie.storage.ldb.DbLedgerStorage journalSyncData=true
    journalMaxGroupWaitMSec=1 journalMaxBackups=0 journalMaxSizeMB=512 logSizeLimit=268435456 gcWaitTime=20000
    flushInterval=10000 dbStorage_readAheadCacheBatchSize=1000 zkTimeout=86400000";

/// The settings of every Kafka node.
pub(super) const KAFKA: &str =
    "offsets.topic.replication.factor=1 offsets.topic.num.partitions=1 group.initial.rebalance.delay.ms=0
    socket.send.buffer.bytes=-1 socket.receive.buffer.bytes=-1 replica.socket.receive.buffer.bytes=-1
    message.max.bytes=8388608 log.segment.delete.delay.ms=200 log.initial.task.delay.ms=200
    broker.session.timeout.ms=86400000";

/// Returns the settings of a bookie for [`Kind::Pulsar`] or [`Kind::PulsarNoJournal`].
pub(super) fn bookie_settings(kind: Kind) -> String {
    match kind {
        Kind::PulsarNoJournal => BOOKIE.replace("journalSyncData=true", "journalSyncData=false journalWriteData=false"),
        _ => BOOKIE.to_owned(),
    }
}

pub(crate) fn pulsar(kind: Kind) -> Result<Server, Failed> {
    fetch_pulsar()?;
    let bookie = bookie_settings(kind);
    let resources = ServerResources::new()?;
    let [port, web_port, bookie_port] = resources.ports;
    let settings = format!(
        "clusterName=standalone brokerServicePort={port} webServicePort={web_port}
         bindAddress=127.0.0.1 advertisedAddress=127.0.0.1 listeningInterface=lo allowLoopback=true
         managedLedgerDefaultEnsembleSize=1 managedLedgerDefaultWriteQuorum=1 managedLedgerDefaultAckQuorum=1
         {BROKER} {bookie} diskUsageThreshold=0.999 diskUsageWarnThreshold=0.999"
    );
    let mut command = java(&resources, "pulsar_5", "settings", &settings)?;
    command.args(["org.apache.pulsar.PulsarStandaloneStarter", "--config", "settings", "-nfw", "-nss"]);
    command.args(["--bookkeeper-port", &bookie_port.to_string()]);
    Server::launch(Kind::Pulsar, resources, command)
}

/// Starts Kafka. Whether it calls fsync is configured per topic.
pub(crate) fn kafka() -> Result<Server, Failed> {
    fetch_kafka()?;
    let mut resources = ServerResources::new()?;
    let [port, controller, _] = resources.ports;
    let tls = resources.add_tls_port()?;
    let settings = format!(
        "node.id=1 process.roles=broker,controller log.dirs=data
         listeners=PLAINTEXT://127.0.0.1:{port},SSL://{},CONTROLLER://127.0.0.1:{controller}
         listener.security.protocol.map=PLAINTEXT:PLAINTEXT,SSL:SSL,CONTROLLER:PLAINTEXT
         ssl.keystore.type=PEM ssl.keystore.location={}
         controller.listener.names=CONTROLLER controller.quorum.voters=1@127.0.0.1:{controller} {KAFKA}",
        tls.address,
        tls.key.display()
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

pub(super) fn fetch_kafka() -> Result<(), Failed> {
    fetch("crates/testing/devtools/kafka", "kafka")
}

pub(super) fn fetch_pulsar() -> Result<(), Failed> {
    fetch("tests/e2e/pulsar_5", "pulsar_5")?;
    let jars = format!("{}/lib/*", built("pulsar_5")?);
    let loaded = run::output("java", &["--dry-run", "-cp", &jars, "org.apache.pulsar.PulsarBrokerStarter"]);
    loaded.map(drop).map_err(|Failed(why)| Failed(format!("cannot load Pulsar; put Java 25 on the PATH: {why}")))
}

/// Fetches the jars of `project` and starts a new log, unless this process has done so before.
pub(super) fn fetch(project: &'static str, name: &str) -> Result<(), Failed> {
    static FETCHED: Mutex<Vec<&str>> = Mutex::new(Vec::new());
    if locked(&FETCHED).contains(&project) {
        return Ok(());
    }
    eprintln!("starting {project}; what it prints goes to {}", log(name).display());
    // The previous log, if there is one, may explain why the previous run failed.
    let _ = fs::rename(log(name), log(name).with_extension("previous.log"));
    File::create(log(name)).map_err(failed)?;
    // Redirect Maven's standard output, which is reserved for the result tables.
    let mut maven = Command::new("mvn");
    maven
        .args(["--quiet", "--batch-mode", &format!("-Dout={}", built(name)?), "package"])
        .current_dir(project)
        .stdout(std::io::stderr());
    let status = maven.status().map_err(|error| Failed(format!("cannot run `mvn`: {error}")))?;
    if !status.success() {
        return Err(Failed(format!("cannot fetch the dependencies of {project}/pom.xml")));
    }
    locked(&FETCHED).push(project);
    Ok(())
}

/// Writes `settings` to `file` in the server's directory, and returns a `java` command that runs there with the jars of
/// the project `name`.
pub(super) fn java(resources: &ServerResources, name: &str, file: &str, settings: &str) -> Result<Command, Failed> {
    let lines: String = settings.split_whitespace().map(|setting| format!("{setting}\n")).collect();
    fs::write(resources.folder.path().join(file), lines).map_err(failed)?;
    let log = File::options().append(true).create(true).open(log(name)).map_err(failed)?;
    // A paused JVM would not react to Ctrl-C, so the kernel kills it when the benchmark ends.
    let mut java = Command::new("setpriv");
    java.args(["--pdeathsig", "KILL", "java"]).args(MEMORY);
    java.current_dir(resources.folder.path()).stdout(log.try_clone().map_err(failed)?).stderr(log);
    java.args(JAVA.split(' ')).args(OPENED.map(|package| format!("--add-opens=java.base/{package}=ALL-UNNAMED")));
    let only_warnings = std::path::absolute("tests/e2e/pulsar_5/log4j2.properties").map_err(failed)?;
    java.arg(format!("-Dlog4j.configurationFile={}", only_warnings.display()));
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
