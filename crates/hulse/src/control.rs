//! The control socket in the data directory. The owner of the data uses it to send commands to the running server,
//! independently of the server's ports and authentication.
//!
//! A command is terminated by a zero byte, because a path may contain any other byte: `copy PATH`. The server responds
//! with lines: `progress COPIED TOTAL` periodically, and finally `done COPIED` or `failed TEXT`. Closing the connection
//! cancels the command.

use std::fs::{self, File, Permissions};
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::net;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use runtime::TaskKind;
use thiserror::Error;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{Mutex, oneshot, watch};
use tokio::task::JoinSet;
use tracing::{info, warn};

use crate::backup::{BackupError, Progress, RunningServer};

/// The name of the socket in the data directory.
const SOCKET: &str = "CONTROL";
/// The maximum length of a command: one word and a path.
const MAX_COMMAND_BYTES: usize = 8 << 10;
/// The timeout for receiving a command, and for sending its result.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);
/// The interval between progress lines.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// Returns a path to the socket that is short enough for the kernel. A socket path is limited to 107 bytes, and the
/// path of a data directory may be longer. `folder` is the open data directory.
fn short_path(root: &Path, folder: &File) -> PathBuf {
    platform::files::short_path(folder).as_deref().unwrap_or(root).join(SOCKET)
}

/// The server side of the control socket. It serves commands until it is stopped.
pub(crate) struct Control {
    socket: PathBuf,
    stop: watch::Sender<bool>,
    serving: tokio::task::JoinHandle<()>,
}

impl Control {
    /// Starts serving commands for the storage in `data`. The server works without the socket, so a failure is only
    /// logged as a warning.
    pub(crate) fn serve(data: RunningServer) -> Option<Control> {
        let socket = data.root.join(SOCKET);
        match listen(&data.root) {
            Ok((listener, owner)) => {
                let (stop, stopped) = watch::channel(false);
                let serving = runtime::spawn(
                    TaskKind::Duty("control socket"),
                    accept_commands(listener, owner, Arc::new(data), stopped),
                );
                Some(Control { socket, stop, serving })
            }
            Err(error) => {
                warn!(socket = %socket.display(), %error, "cannot listen on the control socket; `hulse backup` will only work while this server is stopped");
                None
            }
        }
    }

    /// Cancels any running backup, waits until its partial copy is removed, and accepts no further commands.
    pub(crate) async fn stop(self) {
        let _ = self.stop.send(true);
        if let Err(error) = self.serving.await {
            warn!(%error, "the control socket task failed");
        }
        // If the socket file is left behind, the next start replaces it.
        let _ = fs::remove_file(&self.socket);
    }
}

/// Binds the socket and returns it with the uid of its owner.
fn listen(root: &Path) -> io::Result<(UnixListener, u32)> {
    let folder = File::open(root)?;
    let path = short_path(root, &folder);
    // This process holds the directory's lock, so an existing socket file is stale.
    match fs::remove_file(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let listener = net::UnixListener::bind(&path)?;
    fs::set_permissions(&path, Permissions::from_mode(0o600))?;
    listener.set_nonblocking(true)?;
    Ok((UnixListener::from_std(listener)?, fs::metadata(&path)?.uid()))
}

async fn accept_commands(
    listener: UnixListener,
    owner: u32,
    data: Arc<RunningServer>,
    mut stopped: watch::Receiver<bool>,
) {
    let copying = Arc::new(Mutex::new(()));
    let mut connections = JoinSet::new();
    loop {
        // Shutdown has priority. Dropping `accept` loses no connection: it stays in the listen queue and is closed with
        // the socket.
        let accepted = runtime::select! {
            biased;
            _ = stopped.changed() => break,
            accepted = listener.accept() => accepted,
        };
        let Ok((connection, _)) = accepted else {
            // The usual cause is running out of file descriptors.
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        };
        while connections.try_join_next().is_some() {}
        let (data, copying, stopped) = (data.clone(), copying.clone(), stopped.clone());
        runtime::spawn_in(&mut connections, TaskKind::Connection("control connection"), async move {
            // Check the peer's uid: another user may have connected between binding the socket and restricting its
            // permissions.
            let is_owner = connection.peer_cred().is_ok_and(|peer| [0, owner].contains(&peer.uid()));
            if is_owner && let Err(error) = serve_command(connection, data, &copying, stopped).await {
                info!(%error, "the control socket client disconnected before it got a response");
            }
        });
    }
    while connections.join_next().await.is_some() {}
}

/// Reads one command and executes it.
async fn serve_command(
    mut connection: UnixStream,
    data: Arc<RunningServer>,
    copying: &Mutex<()>,
    mut stopped: watch::Receiver<bool>,
) -> io::Result<()> {
    let mut command = Vec::new();
    let read = tokio::time::timeout(COMMAND_TIMEOUT, async {
        while command.last() != Some(&0) && command.len() < MAX_COMMAND_BYTES {
            if connection.read_buf(&mut command).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        io::Result::Ok(())
    });
    // Shutdown has priority: an incomplete command is dropped with its connection.
    runtime::select! {
        biased;
        _ = stopped.changed() => return Ok(()),
        read = read => read??,
    }
    let target = command.strip_prefix(b"copy ").and_then(|order| order.strip_suffix(b"\0"));
    let Some(target) = target.map(|path| PathBuf::from(std::ffi::OsString::from_vec(path.to_vec()))) else {
        return connection.write_all(b"failed this version of the server does not support the command\n").await;
    };
    let Ok(_copying) = copying.try_lock() else {
        return connection.write_all(b"failed another backup is running: wait until it is done\n").await;
    };
    let answer = match copy(&mut connection, data, target, stopped).await {
        Ok(copied) => format!("done {copied}\n"),
        Err(error) => format!("failed {}\n", cli_common::chain(&error).replace('\n', " ")),
    };
    tokio::time::timeout(COMMAND_TIMEOUT, connection.write_all(answer.as_bytes())).await?
}

/// Runs the backup on its own thread and reports its progress. A cancelled backup is still awaited, until it has
/// removed its partial copy.
async fn copy(
    connection: &mut UnixStream,
    data: Arc<RunningServer>,
    target: PathBuf,
    mut stopped: watch::Receiver<bool>,
) -> Result<u64, BackupError> {
    let is_cancelled = Arc::new(AtomicBool::new(false));
    let (progress, seen) = watch::channel(Progress::default());
    let (done, mut copied) = oneshot::channel();
    info!(target = %target.display(), "backup started");
    let thread = {
        let (is_cancelled, target) = (is_cancelled.clone(), target.clone());
        let report = move |now: Progress| {
            progress.send_replace(now);
            if is_cancelled.load(Ordering::Relaxed) {
                Err(io::Error::other("the backup was cancelled"))
            } else {
                Ok(())
            }
        };
        let copy = move || {
            let mut report = report;
            // The receiver always waits for the result.
            let _ = done.send(data.copy(&target, &mut report));
        };
        runtime::Worker::start("backup", TaskKind::Job("backup"), async move || copy())
    };
    let failed = |source| BackupError::Io { tried: "begin a copy to", path: target.clone(), source };
    thread.map_err(failed)?;
    let mut tick = tokio::time::interval(PROGRESS_INTERVAL);
    let mut rest = [0; 1];
    let result = loop {
        // Completion has priority. Dropping the other branches loses nothing: the client sends no more data and can
        // only close the connection.
        runtime::select! {
            biased;
            result = &mut copied => break result,
            _ = stopped.changed(), if !is_cancelled.load(Ordering::Relaxed) => {
                is_cancelled.store(true, Ordering::Relaxed);
            }
            _ = connection.read(&mut rest), if !is_cancelled.load(Ordering::Relaxed) => {
                is_cancelled.store(true, Ordering::Relaxed);
            }
            _ = tick.tick() => {
                let Progress { copied, total } = *seen.borrow();
                // A client that does not read misses this progress line.
                let _ = connection.try_write(format!("progress {copied} {total}\n").as_bytes());
            }
        }
    };
    let result = result.unwrap_or_else(|_| Err(failed(io::Error::other("the backup thread panicked"))));
    match &result {
        Ok(bytes) => info!(target = %target.display(), bytes, "backup finished"),
        Err(error) => info!(target = %target.display(), error = cli_common::chain(error), "backup failed"),
    }
    result
}

/// The reason why a command on the control socket failed.
#[derive(Debug, Error)]
pub(crate) enum ControlError {
    #[error("cannot reach the server that uses the data directory `{}`: it is still starting, or its version does not support `hulse backup`; stop it to take a backup", root.display())]
    Unreachable { root: PathBuf, source: io::Error },
    #[error("{text}")]
    Failed { text: String },
    #[error("the server exited before the backup was complete: `{}` is unusable; delete it and take a new backup", target.display())]
    ServerExited { target: PathBuf },
}

/// Asks the server that holds the data directory for a backup and waits for it. Returns the size of the copy in bytes.
pub(crate) fn request_copy(
    root: &Path,
    target: &Path,
    on_progress: &mut dyn FnMut(Progress),
) -> Result<u64, ControlError> {
    let unreachable = |source| ControlError::Unreachable { root: root.to_owned(), source };
    let folder = File::open(root).map_err(unreachable)?;
    let mut server = net::UnixStream::connect(short_path(root, &folder)).map_err(unreachable)?;
    let ended = || ControlError::ServerExited { target: target.to_owned() };
    let command = [b"copy ", target.as_os_str().as_bytes(), b"\0"].concat();
    server.write_all(&command).map_err(|_| ended())?;
    for line in BufReader::new(server).lines() {
        let Ok(line) = line else { break };
        match line.split_once(' ') {
            Some(("done", copied)) => return Ok(copied.parse().unwrap_or(0)),
            Some(("failed", text)) => return Err(ControlError::Failed { text: text.to_owned() }),
            Some(("progress", numbers)) => {
                let number = |text: &str| text.parse().unwrap_or(0);
                let (copied, total) = numbers.split_once(' ').unwrap_or(("", ""));
                on_progress(Progress { copied: number(copied), total: number(total) });
            }
            _ => {}
        }
    }
    Err(ended())
}
