//! Starts and stops a benchmarked server on the loopback interface, with its own data directory.

use std::cell::Cell;
use std::fs;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use client::ProducerOptions;

use super::now;
use super::secured::TlsPort;
use super::target::{Kind, Target};
use crate::run::{self, Failed};

const STARTUP_TIMEOUT: Duration = Duration::from_secs(120);

/// A running server process. Dropping it kills the process and removes its directory.
pub(crate) struct Server {
    kind: Kind,
    command: Command,
    child: Child,
    /// Declared before `resources`, so that they end before their directory is removed.
    companions: Vec<Companion>,
    resources: ServerResources,
    started: Instant,
}

/// Another process of a server, such as a bookie. Dropping it kills the process.
pub(crate) struct Companion {
    child: Child,
    /// Whether its resource use counts as the server's.
    is_measured: bool,
}

/// The data directory and the ports reserved for one server.
pub(crate) struct ServerResources {
    pub(crate) folder: ScratchDir,
    /// Ports that were free when they were chosen. The first is for clients and the second for HTTP.
    pub(crate) ports: [u16; 3],
    /// The HTTP port of each broker, or the client port of each Kafka node, if there are several.
    pub(crate) node_ports: Vec<u16>,
    /// The port for clients of each of Hulse's nodes.
    pub(crate) service_ports: Vec<u16>,
    /// The URL of the metadata store of Hulse's nodes.
    pub(crate) store_url: String,
    /// See [`Target::tls`]. Its files have their own directory, because a data directory must begin empty.
    tls: Option<(TlsPort, ScratchDir)>,
    last_port: Cell<u16>,
}

/// An empty directory that is removed on drop. It is under the build directory, because the system's temporary
/// directory may not be on a disk.
pub(crate) struct ScratchDir(PathBuf);

impl Server {
    /// Starts `hulse standalone`. `command` is the binary or a wrapper that runs it, and `settings` are `key=value`
    /// pairs.
    pub(crate) fn hulse(command: Command, settings: &[String]) -> Result<Self, Failed> {
        Server::hulse_as(Kind::Hulse, command, settings)
    }

    /// Like [`Self::hulse`]. The port for clients speaks the protocol of `kind`.
    pub(crate) fn hulse_as(kind: Kind, mut command: Command, settings: &[String]) -> Result<Self, Failed> {
        let mut resources = ServerResources::new()?;
        let [clients, web, spare] = resources.ports;
        let pulsar = if kind.is_kafka() { spare } else { clients };
        let mut ports = vec![format!("brokerServicePort={pulsar}"), format!("webServicePort={web}")];
        if kind.is_kafka() {
            let tls = resources.add_tls_port()?;
            ports.push(format!("kafkaListeners=PLAINTEXT://127.0.0.1:{clients},SSL://{}", tls.address));
            ports.push(format!("tlsCertificateFilePath={}", tls.certificate.display()));
            ports.push(format!("tlsKeyFilePath={}", tls.key.display()));
        }
        command.args(["standalone", "--data-dir"]).arg(resources.folder.path());
        command.args(ports.iter().chain(settings).flat_map(|setting| ["--set", setting]));
        command.env("HULSE_LOG", "warn").stdout(Stdio::null());
        Server::launch(kind, resources, command)
    }

    pub(crate) fn launch(kind: Kind, resources: ServerResources, command: Command) -> Result<Self, Failed> {
        Server::launch_after(Vec::new(), kind, resources, command)
    }

    pub(crate) fn launch_after(
        companions: Vec<Companion>,
        kind: Kind,
        resources: ServerResources,
        mut command: Command,
    ) -> Result<Self, Failed> {
        let (child, started) = spawn(&mut command)?;
        Ok(Server { kind, command, child, companions, resources, started })
    }

    pub(crate) fn add(&mut self, companion: Companion) {
        self.companions.push(companion);
    }

    /// Waits until the server is healthy and returns its startup time. The health check exercises a topic and the log.
    pub(crate) fn wait_until_healthy(&mut self) -> Result<Duration, Failed> {
        loop {
            if self.healthy() {
                return Ok(now() - self.started);
            }
            self.check_running()?;
            if now() - self.started > STARTUP_TIMEOUT {
                return Err(Failed("timed out waiting for the server to become healthy".to_owned()));
            }
            std::thread::sleep(((now() - self.started) / 50).max(Duration::from_millis(1)));
        }
    }

    fn healthy(&self) -> bool {
        match self.kind {
            Kind::Hulse | Kind::HulseKafka => self.answers("brokers/health"),
            // Pulsar creates the default namespace last.
            Kind::Pulsar => self.answers("namespaces/public/default") && self.answers("brokers/health"),
            _ => TcpStream::connect((Ipv4Addr::LOCALHOST, self.resources.ports[0])).is_ok(),
        }
    }

    /// Returns whether every broker answers a request for `path` with success.
    fn answers(&self, path: &str) -> bool {
        let ask = |port: u16| -> std::io::Result<String> {
            let mut socket = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
            socket.set_nodelay(true)?;
            socket.set_read_timeout(Some(STARTUP_TIMEOUT))?;
            socket.write_all(
                format!("GET /admin/v2/{path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").as_bytes(),
            )?;
            let mut answer = String::new();
            socket.read_to_string(&mut answer)?;
            Ok(answer)
        };
        let mut ports = [&self.resources.ports[1]].into_iter().chain(self.resources.node_ports.iter().skip(1));
        ports.all(|port| ask(*port).is_ok_and(|answer| answer.starts_with("HTTP/1.1 200")))
    }

    /// Publishes one message and returns the time from the start of the process until the receipt.
    pub(crate) fn publish_to(&self, topic: &str) -> Result<Duration, Failed> {
        super::block_on(async {
            let client = super::pulsar::client(&self.address(), 1)?;
            // Disable batching, which would only delay the single message.
            let options = ProducerOptions { batching: None, ..Default::default() };
            let producer = client.producer(topic, options).await.map_err(super::failed)?;
            producer.send(super::incompressible(1024)).await.map_err(super::failed)?;
            Ok(())
        })?;
        Ok(now() - self.started)
    }

    /// Kills the server with SIGKILL and restarts it on the same directory. The startup clock is reset.
    pub(crate) fn kill_and_restart(&mut self) -> Result<(), Failed> {
        self.kill();
        (self.child, self.started) = spawn(&mut self.command)?;
        Ok(())
    }

    /// Stops the server and then its measured companions cleanly.
    pub(crate) fn stop(mut self) -> Result<(), Failed> {
        terminate(&mut self.child)?;
        self.companions.iter_mut().filter(|other| other.is_measured).try_for_each(|other| terminate(&mut other.child))
    }

    /// Stops the server cleanly and restarts it on the same directory. The startup clock is reset.
    pub(crate) fn stop_and_restart(&mut self) -> Result<(), Failed> {
        terminate(&mut self.child)?;
        (self.child, self.started) = spawn(&mut self.command)?;
        Ok(())
    }

    /// Sends `signal` to all processes of the server.
    pub(crate) fn signal(&self, signal: Signal) -> Result<(), Failed> {
        let mut children = self.companions.iter().map(|other| &other.child).chain([&self.child]);
        children.try_for_each(|child| kill_process(Pid::from_child(child), signal).map_err(run::failed))
    }

    pub(crate) fn target(&self) -> Target {
        let measured = self.companions.iter().filter(|other| other.is_measured).map(|other| &other.child);
        let scheme = if self.kind.is_kafka() { "" } else { "http://" };
        Target {
            kind: self.kind,
            label: String::new(),
            address: self.address(),
            tls: self.resources.tls.as_ref().map(|(port, _)| port.clone()),
            pids: [&self.child].into_iter().chain(measured).map(Child::id).collect(),
            nodes: self.resources.node_ports.iter().map(|port| format!("{scheme}127.0.0.1:{port}")).collect(),
            admin_url: matches!(self.kind, Kind::Hulse | Kind::Pulsar)
                .then(|| format!("http://127.0.0.1:{}", self.resources.ports[1])),
            folder: Some(self.resources.folder.path().to_owned()),
        }
    }

    pub(crate) fn address(&self) -> String {
        format!("{}127.0.0.1:{}", if self.kind.is_kafka() { "" } else { "pulsar://" }, self.resources.ports[0])
    }

    pub(crate) fn resources(&self) -> &ServerResources {
        &self.resources
    }

    /// Fails with the exit status of a process of the server that has ended.
    pub(crate) fn check_running(&mut self) -> Result<(), Failed> {
        let others = self.companions.iter_mut().map(|other| &mut other.child);
        for (index, child) in [&mut self.child].into_iter().chain(others).enumerate() {
            if let Ok(Some(status)) = child.try_wait() {
                return Err(Failed(format!("process {index} of the server ended early: {status}")));
            }
        }
        Ok(())
    }

    /// Kills the server's first process with SIGKILL, and leaves its companions running.
    pub(crate) fn kill(&mut self) {
        // An error means that the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn terminate(child: &mut Child) -> Result<(), Failed> {
    run::command("kill", &["-TERM", &child.id().to_string()], &[])?;
    let status = child.wait().map_err(|error| Failed(format!("cannot wait for the server: {error}")))?;
    if status.success() { Ok(()) } else { Err(Failed(format!("the server did not stop cleanly: {status}"))) }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.kill();
    }
}

impl Companion {
    /// Starts a process whose resource use counts, and waits until it listens on `port`.
    pub(crate) fn measured(command: Command, port: u16) -> Result<Self, Failed> {
        let mut companion = Companion::unmeasured(command, port)?;
        companion.is_measured = true;
        Ok(companion)
    }

    pub(crate) fn unmeasured(mut command: Command, port: u16) -> Result<Self, Failed> {
        let (child, started) = spawn(&mut command)?;
        let mut companion = Companion { child, is_measured: false };
        while TcpStream::connect((Ipv4Addr::LOCALHOST, port)).is_err() {
            if now() - started > STARTUP_TIMEOUT || matches!(companion.child.try_wait(), Ok(Some(_))) {
                return Err(Failed(format!("{command:?} does not listen on port {port}")));
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(companion)
    }
}

impl Drop for Companion {
    fn drop(&mut self) {
        // An error means that the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl ServerResources {
    /// Returns a free port that is not one of [`Self::ports`], nor one that this has returned before.
    pub(crate) fn other_port(&self) -> Result<u16, Failed> {
        let mut free = (self.last_port.get() + 1..32_768).filter(|port| is_free(*port));
        free.next().inspect(|port| self.last_port.set(*port)).ok_or_else(|| Failed("no free port".to_owned()))
    }

    /// Reserves a port for TLS, and makes its certificate.
    pub(crate) fn add_tls_port(&mut self) -> Result<TlsPort, Failed> {
        let folder = ScratchDir::new()?;
        let port = TlsPort::new(folder.path(), self.other_port()?)?;
        self.tls = Some((port.clone(), folder));
        Ok(port)
    }

    pub(crate) fn new() -> Result<Self, Failed> {
        // Use ports below the ephemeral range, because any outgoing connection could take an ephemeral port while the
        // server starts.
        let first = 10_000 + (std::process::id() % 2000) as u16 * 10;
        let mut free = (first..32_768).filter(|port| is_free(*port));
        let mut port = || free.next().ok_or_else(|| Failed("no free port".to_owned()));
        let ports = [port()?, port()?, port()?];
        Ok(ServerResources {
            folder: ScratchDir::new()?,
            ports,
            node_ports: Vec::new(),
            service_ports: Vec::new(),
            store_url: String::new(),
            tls: None,
            last_port: Cell::new(ports[2]),
        })
    }
}

impl ScratchDir {
    pub(crate) fn new() -> Result<Self, Failed> {
        static MADE: AtomicU32 = AtomicU32::new(0);
        let path =
            run::target().join(format!("bench-data-{}-{}", std::process::id(), MADE.fetch_add(1, Ordering::Relaxed)));
        let _ = fs::remove_dir_all(&path);
        fs::create_dir_all(&path).map_err(|error| Failed(format!("cannot create {}: {error}", path.display())))?;
        Ok(ScratchDir(path))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

fn is_free(port: u16) -> bool {
    TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok()
}

fn spawn(command: &mut Command) -> Result<(Child, Instant), Failed> {
    let (started, child) = (now(), command.stdin(Stdio::null()).spawn());
    Ok((child.map_err(|error| Failed(format!("cannot start {}: {error}", command.get_program().display())))?, started))
}
