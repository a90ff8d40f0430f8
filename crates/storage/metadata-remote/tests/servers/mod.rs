//! Runs real servers for the tests of the remote stores: ZooKeeper and etcd as Debian packages them (`zookeeper`,
//! `etcd-server`). Each has its own directory and ports, and is killed when dropped.
//!
//! Plain `cargo test` reports these tests as ignored. With `--ignored` they run, and fail if their server is missing.

pub(crate) mod proxy;

use std::fs::File;
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use metadata::Address;
use tempfile::TempDir;

/// The manifest of this jar lists the other jars that ZooKeeper needs.
const ZOOKEEPER_JAR: &str = "/usr/share/java/zookeeper.jar";
const START_WITHIN: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    ZooKeeper,
    Etcd,
}

pub(crate) struct Server {
    kind: Kind,
    folder: TempDir,
    port: u16,
    /// etcd's port for other cluster members. Nothing connects to it.
    peer_port: u16,
    more: Vec<String>,
    process: Child,
}

impl Server {
    /// Starts a fresh server.
    pub(crate) fn start(kind: Kind) -> Server {
        Server::start_with(kind, &[])
    }

    /// Starts a server with additional arguments for the JVM or for etcd, in which `PORT` stands for the client port. A
    /// ZooKeeper server with a key store accepts only TLS on that port.
    pub(crate) fn start_with(kind: Kind, more: &[&str]) -> Server {
        assert!(installed(kind), "{kind:?} is not installed: apt-get install zookeeper etcd-server etcd-client");
        let folder = tempfile::Builder::new().prefix("hulse-servers-").tempdir().unwrap();
        let (port, peer_port) = (free_port(), free_port());
        let more: Vec<String> = more.iter().map(|argument| argument.replace("PORT", &port.to_string())).collect();
        let process = spawn(kind, folder.path(), port, peer_port, &more);
        let server = Server { kind, folder, port, peer_port, more, process };
        server.wait();
        server
    }

    pub(crate) fn port(&self) -> u16 {
        self.port
    }

    /// Whether this is an etcd that cannot be asked for the progress of a watch, such as Debian 12's.
    pub(crate) fn sends_the_whole_tree(&self) -> bool {
        let is_old = || {
            let text = String::from_utf8(Command::new("etcd").arg("--version").output().unwrap().stdout).unwrap();
            let version = text.split_whitespace().nth(2).unwrap();
            let numbers = Vec::from_iter(version.split('.').map(|number| number.parse::<u32>().unwrap()));
            matches!((numbers[1], numbers[2]), (4, ..31) | (5, ..13))
        };
        self.kind == Kind::Etcd && is_old()
    }

    pub(crate) fn address(&self) -> Address {
        self.address_through(self.port)
    }

    /// Returns the address for reaching the server through a proxy that listens on `port`.
    pub(crate) fn address_through(&self, port: u16) -> Address {
        match self.kind {
            Kind::ZooKeeper => format!("zk:127.0.0.1:{port}").parse().unwrap(),
            Kind::Etcd => format!("etcd:http://127.0.0.1:{port}").parse().unwrap(),
        }
    }

    /// Kills the process with `SIGKILL`, as a stand-in for a power failure.
    pub(crate) fn kill(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }

    /// Restarts the server with the same data and port after [`Server::kill`].
    pub(crate) async fn start_again(&mut self) {
        self.process = spawn(self.kind, self.folder.path(), self.port, self.peer_port, &self.more);
        while !self.listens() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    pub(crate) fn stop(&self) {
        self.signal("STOP");
    }

    pub(crate) fn resume(&self) {
        self.signal("CONT");
    }

    fn signal(&self, name: &str) {
        let pid = self.process.id().to_string();
        assert!(Command::new("kill").args([&format!("-{name}"), &pid]).status().unwrap().success());
    }

    fn listens(&self) -> bool {
        TcpStream::connect(("127.0.0.1", self.port)).is_ok()
    }

    fn wait(&self) {
        let deadline = Instant::now() + START_WITHIN;
        while !self.listens() {
            assert!(
                Instant::now() < deadline,
                "{:?} does not start: {}",
                self.kind,
                std::fs::read_to_string(self.folder.path().join("log")).unwrap_or_default()
            );
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // The process may have been killed already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn spawn(kind: Kind, folder: &Path, port: u16, peer_port: u16, more: &[String]) -> Child {
    let data = folder.join("data");
    let mut command = match kind {
        Kind::ZooKeeper => {
            let config = folder.join("zoo.cfg");
            let is_secure = more.iter().any(|argument| argument.contains("keyStore"));
            let client = if is_secure { "secureClient" } else { "client" };
            let lines = [
                // The minimum session timeout is two ticks.
                "tickTime=200".into(),
                "maxSessionTimeout=30000".into(),
                format!("dataDir={}", data.display()),
                format!("{client}Port={port}"),
                format!("{client}PortAddress=127.0.0.1"),
                "admin.enableServer=false".into(),
                "maxClientCnxns=0".into(),
            ];
            std::fs::write(&config, lines.join("\n")).unwrap();
            let mut java = Command::new("java");
            // Tune the JVM for a fast start rather than for peak speed.
            java.args([
                "-Xmx128m",
                "-Xshare:auto",
                "-XX:TieredStopAtLevel=1",
                "-XX:+UseSerialGC",
                "-cp",
                // TLS needs a jar that the manifest omits.
                &format!("{ZOOKEEPER_JAR}:/usr/share/java/netty-codec.jar"),
            ])
            .args(more)
            .arg("org.apache.zookeeper.server.quorum.QuorumPeerMain")
            .arg(config);
            java
        }
        Kind::Etcd => {
            let (client, peer) = (format!("http://127.0.0.1:{port}"), format!("http://127.0.0.1:{peer_port}"));
            let mut etcd = Command::new("etcd");
            etcd.arg("--data-dir").arg(data).args(["--listen-client-urls", &client]).args([
                "--advertise-client-urls",
                &client,
                "--listen-peer-urls",
                &peer,
                "--initial-advertise-peer-urls",
                &peer,
                "--initial-cluster",
                &format!("default={peer}"),
                // The minimum lease time is 1.5 election timeouts.
                "--heartbeat-interval",
                "50",
                "--election-timeout",
                "500",
            ]);
            etcd.args(more);
            etcd
        }
    };
    let log = File::options().create(true).append(true).open(folder.join("log")).unwrap();
    command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap()
}

fn installed(kind: Kind) -> bool {
    let on_path = |name: &str| {
        std::env::var_os("PATH")
            .is_some_and(|path| std::env::split_paths(&path).any(|folder| folder.join(name).exists()))
    };
    match kind {
        Kind::ZooKeeper => on_path("java") && Path::new(ZOOKEEPER_JAR).exists(),
        Kind::Etcd => on_path("etcd") && on_path("etcdctl"),
    }
}

/// Returns a free port, never the same one twice. It is below the kernel's ephemeral port range, so it stays free while
/// a server starts or is down.
pub(crate) fn free_port() -> u16 {
    static TRIED: AtomicU32 = AtomicU32::new(0);
    loop {
        let offset = std::process::id() % 220 * 100 + TRIED.fetch_add(1, Ordering::Relaxed);
        let port = 10_000 + (offset % 22_000) as u16;
        if TcpListener::bind(("127.0.0.1", port)).is_ok() {
            return port;
        }
    }
}
