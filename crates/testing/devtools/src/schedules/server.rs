//! Runs a `hulse standalone` that can be stopped and restarted on the same directory, and calls its admin API.

use std::fs::{self, File};
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use crate::run::{self, Failed};

/// The server under test. Dropping it kills the process but keeps the directory.
pub(crate) struct Server {
    binary: String,
    folder: PathBuf,
    port: u16,
    web_port: u16,
    settings: Vec<String>,
    child: Option<Child>,
}

/// The way in which the server is terminated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Termination {
    /// SIGKILL.
    Kill,
    /// SIGTERM, for a clean shutdown.
    Stop,
}

impl Server {
    /// Prepares the directory and ports. The process is started by [`Self::start`].
    pub(crate) fn new(binary: &str, folder: &Path) -> Result<Self, Failed> {
        fs::create_dir_all(folder).map_err(|error| Failed(format!("cannot create {}: {error}", folder.display())))?;
        let mut ports = free_ports();
        let mut port = || ports.next().ok_or_else(|| Failed("no free port".to_owned()));
        let (port, web_port) = (port()?, port()?);
        let (binary, folder) = (binary.to_owned(), folder.to_owned());
        Ok(Server { binary, folder, port, web_port, settings: Vec::new(), child: None })
    }

    /// Returns `host:port` of the binary protocol, exactly as the server advertises it. With another name, clients
    /// would use a separate connection for lookups, and a response would not prove that earlier messages had arrived on
    /// the other connection.
    pub(crate) fn address(&self) -> String {
        format!("localhost:{}", self.port)
    }

    /// Returns a client of the admin API, which stays valid across restarts.
    pub(crate) fn admin_client(&self) -> AdminClient {
        AdminClient { port: self.web_port }
    }

    /// Returns the directory that holds the server's data, its log and related files.
    pub(crate) fn folder(&self) -> &Path {
        &self.folder
    }

    /// Sets the `KEY=VALUE` settings, which apply from the next start.
    pub(crate) fn configure(&mut self, settings: Vec<String>) {
        self.settings = settings;
    }

    pub(crate) fn log_path(&self) -> PathBuf {
        self.folder.join("log")
    }

    /// Starts the server and waits until it is healthy.
    pub(crate) async fn start(&mut self) -> Result<(), Failed> {
        let cannot = |error: std::io::Error| Failed(format!("cannot start {}: {error}", self.binary));
        let log = File::options().create(true).append(true).open(self.log_path()).map_err(cannot)?;
        let mut settings =
            vec![format!("brokerServicePort={}", self.port), format!("webServicePort={}", self.web_port)];
        settings.extend(self.settings.iter().cloned());
        let mut command = Command::new(&self.binary);
        command.args(["standalone", "--data-dir"]).arg(self.folder.join("data"));
        command.args(settings.iter().flat_map(|setting| ["--set", setting]));
        command.env("HULSE_LOG", "warn").stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        let child = self.child.insert(command.spawn().map_err(cannot)?);
        let admin = AdminClient { port: self.web_port };
        // The loop ends early if the process exits. Its limit is generous, to allow for an overloaded machine.
        for _ in 0..12_000 {
            if let Ok((200, _)) = admin.call("GET", "/admin/v2/brokers/health", "").await {
                return Ok(());
            }
            if let Ok(Some(status)) = child.try_wait() {
                return Err(Failed(format!(
                    "the server ended early: {status}; its log is {}",
                    self.log_path().display()
                )));
            }
            sleep(Duration::from_millis(10)).await;
        }
        Err(Failed("timed out waiting for the server to become healthy".to_owned()))
    }

    /// Terminates the server and waits for it to exit. After [`Termination::Stop`], the exit status must indicate
    /// success.
    pub(crate) async fn end(&mut self, end: Termination) -> Result<(), Failed> {
        let Some(mut child) = self.child.take() else { return Ok(()) };
        match end {
            // An error means that the process has already exited, which its status reports.
            Termination::Kill => drop(child.kill()),
            Termination::Stop => run::command("kill", &["-TERM", &child.id().to_string()], &[])?,
        }
        for _ in 0..12_000 {
            match child.try_wait() {
                Ok(Some(status)) if end == Termination::Stop && !status.success() => {
                    return Err(Failed(format!("the server did not stop cleanly: {status}")));
                }
                Ok(Some(_)) => return Ok(()),
                Ok(None) => sleep(Duration::from_millis(5)).await,
                Err(error) => return Err(Failed(format!("cannot wait for the server: {error}"))),
            }
        }
        self.child = Some(child);
        Err(Failed("timed out waiting for the server to exit".to_owned()))
    }

    /// Returns the first few panics and errors in the server's log. No schedule justifies any.
    pub(crate) fn logged_errors(&self) -> Vec<String> {
        let log = fs::read(self.log_path()).unwrap_or_default();
        let log = String::from_utf8_lossy(&log);
        let is_bad = |line: &&str| line.contains("panicked") || line.contains(" ERROR ");
        log.lines().filter(is_bad).take(5).map(str::to_owned).collect()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Returns free ports below the ephemeral range, because a client could take an ephemeral port while the server is
/// down.
fn free_ports() -> impl Iterator<Item = u16> {
    let first = std::process::id() % 20_000;
    let all = (first..20_000).chain(0..first).filter_map(|port| u16::try_from(10_000 + port).ok());
    all.filter(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).is_ok())
}

/// A minimal HTTP client for the server's admin API.
#[derive(Clone, Copy)]
pub(crate) struct AdminClient {
    port: u16,
}

impl AdminClient {
    /// Sends an HTTP request and returns the status and the body.
    ///
    /// # Errors
    /// An I/O error if there is no valid response in time.
    pub(crate) async fn call(&self, method: &str, path: &str, body: &str) -> std::io::Result<(u16, String)> {
        let exchange = async {
            let mut socket = TcpStream::connect((Ipv4Addr::LOCALHOST, self.port)).await?;
            let request = format!(
                "{method} {path} HTTP/1.0\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
                body.len()
            );
            socket.write_all(request.as_bytes()).await?;
            let mut answer = Vec::new();
            socket.read_to_end(&mut answer).await?;
            let answer = String::from_utf8_lossy(&answer);
            let (head, body) = answer.split_once("\r\n\r\n").unwrap_or((&answer, ""));
            let status = head.split(' ').nth(1).and_then(|status| status.parse().ok());
            status.map(|status| (status, body.to_owned())).ok_or_else(|| std::io::ErrorKind::InvalidData.into())
        };
        timeout(Duration::from_secs(30), exchange).await?
    }
}
