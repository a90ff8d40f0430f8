//! The socket in the data folder: how the owner of the data orders something from the server that holds them, whatever its ports and
//! whoever may use those.
//!
//! An order is one line of words, ended by a zero byte because a path may hold anything else: `copy PATH`. It is answered with lines:
//! `progress COPIED TOTAL` now and then, at the end `done COPIED` or `failed TEXT`. Whoever closes the connection calls the order off.

use std::fs::{self, File, Permissions};
use std::io::{self, BufRead, BufReader, Write};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::net;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use thiserror::Error;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{Mutex, oneshot, watch};
use tokio::task::JoinSet;
use tracing::{info, warn};

use crate::backup::{BackupError, Progress, Running};

/// Name of the socket in the data folder.
const SOCKET: &str = "CONTROL";
/// The longest order: a word and a path.
const MAX_ORDER_BYTES: usize = 8 << 10;
/// How long an order may take to arrive, and its answer to be taken.
const ORDER_TIME: Duration = Duration::from_secs(10);
/// How often progress is told.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// The path of the socket that the kernel takes: it may have 107 bytes, and that of a data folder more. `folder` is the open data folder.
fn short_path(root: &Path, folder: &File) -> PathBuf {
    let short = PathBuf::from(format!("/proc/self/fd/{}", folder.as_raw_fd()));
    if short.exists() { short.join(SOCKET) } else { root.join(SOCKET) }
}

/// Takes orders until it is stopped.
pub(crate) struct Control {
    socket: PathBuf,
    stop: watch::Sender<bool>,
    serving: tokio::task::JoinHandle<()>,
}

impl Control {
    /// `data`: what this process holds. Without a socket the server does all but this, so that a failure is no more than a warning.
    pub(crate) fn serve(data: Running) -> Option<Control> {
        let socket = data.root.join(SOCKET);
        match listen(&data.root) {
            Ok((listener, owner)) => {
                let (stop, stopped) = watch::channel(false);
                let serving = tokio::spawn(take_orders(listener, owner, Arc::new(data), stopped));
                Some(Control { socket, stop, serving })
            }
            Err(error) => {
                warn!(socket = %socket.display(), %error, "cannot listen there: `hulse backup` works only while this server does not");
                None
            }
        }
    }

    /// Calls off what is being done, and waits until its traces are gone. Nobody is served from then on.
    pub(crate) async fn stop(self) {
        let _ = self.stop.send(true);
        if let Err(error) = self.serving.await {
            warn!(%error, "the task that takes orders failed");
        }
        // If it stays, the next start replaces it.
        let _ = fs::remove_file(&self.socket);
    }
}

/// The socket, and the user whom it belongs to.
fn listen(root: &Path) -> io::Result<(UnixListener, u32)> {
    let folder = File::open(root)?;
    let path = short_path(root, &folder);
    // The folder is ours, so nobody listens at what is there.
    match fs::remove_file(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let listener = net::UnixListener::bind(&path)?;
    fs::set_permissions(&path, Permissions::from_mode(0o600))?;
    listener.set_nonblocking(true)?;
    Ok((UnixListener::from_std(listener)?, fs::metadata(&path)?.uid()))
}

async fn take_orders(listener: UnixListener, owner: u32, data: Arc<Running>, mut stopped: watch::Receiver<bool>) {
    let copying = Arc::new(Mutex::new(()));
    let mut connections = JoinSet::new();
    loop {
        // Stopping comes first. A dropped `accept` loses no connection: it stays in the queue, and goes with the socket.
        let accepted = tokio::select! {
            biased;
            _ = stopped.changed() => break,
            accepted = listener.accept() => accepted,
        };
        let Ok((connection, _)) = accepted else {
            // Out of files, as a rule.
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        };
        while connections.try_join_next().is_some() {}
        let (data, copying, stopped) = (data.clone(), copying.clone(), stopped.clone());
        connections.spawn(async move {
            // Between the making of the socket and its closing to others somebody else may have come in.
            let is_owner = connection.peer_cred().is_ok_and(|peer| [0, owner].contains(&peer.uid()));
            if is_owner && let Err(error) = answer(connection, data, &copying, stopped).await {
                info!(%error, "whoever gave an order does not wait for the answer");
            }
        });
    }
    while connections.join_next().await.is_some() {}
}

/// Reads one order and carries it out.
async fn answer(
    mut connection: UnixStream,
    data: Arc<Running>,
    copying: &Mutex<()>,
    mut stopped: watch::Receiver<bool>,
) -> io::Result<()> {
    let mut order = Vec::new();
    let read = tokio::time::timeout(ORDER_TIME, async {
        while order.last() != Some(&0) && order.len() < MAX_ORDER_BYTES {
            if connection.read_buf(&mut order).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        io::Result::Ok(())
    });
    // Stopping comes first: an order that has not arrived whole is dropped with its connection.
    tokio::select! {
        biased;
        _ = stopped.changed() => return Ok(()),
        read = read => read??,
    }
    let target = order.strip_prefix(b"copy ").and_then(|order| order.strip_suffix(b"\0"));
    let Some(target) = target.map(|path| PathBuf::from(std::ffi::OsString::from_vec(path.to_vec()))) else {
        return connection.write_all(b"failed this version of the server does not know the order\n").await;
    };
    let Ok(_copying) = copying.try_lock() else {
        return connection.write_all(b"failed another copy is being taken: wait until it is done\n").await;
    };
    let answer = match copy(&mut connection, data, target, stopped).await {
        Ok(copied) => format!("done {copied}\n"),
        Err(error) => format!("failed {}\n", cli_tools::chain(&error).replace('\n', " ")),
    };
    tokio::time::timeout(ORDER_TIME, connection.write_all(answer.as_bytes())).await?
}

/// Copies on a thread of its own, and tells how far that is. Called off, it is waited for all the same: until it has removed its traces.
async fn copy(
    connection: &mut UnixStream,
    data: Arc<Running>,
    target: PathBuf,
    mut stopped: watch::Receiver<bool>,
) -> Result<u64, BackupError> {
    let is_called_off = Arc::new(AtomicBool::new(false));
    let (progress, seen) = watch::channel(Progress::default());
    let (done, mut copied) = oneshot::channel();
    info!(target = %target.display(), "copying the data");
    let thread = {
        let (is_called_off, target) = (is_called_off.clone(), target.clone());
        let report = move |now: Progress| {
            progress.send_replace(now);
            if is_called_off.load(Ordering::Relaxed) { Err(io::Error::other("it was called off")) } else { Ok(()) }
        };
        let copy = move || {
            let mut report = report;
            // The other end waits for it.
            let _ = done.send(data.copy(&target, &mut report));
        };
        std::thread::Builder::new().name("backup".to_owned()).spawn(copy)
    };
    let failed = |source| BackupError::Io { tried: "begin a copy to", path: target.clone(), source };
    thread.map_err(failed)?;
    let mut tick = tokio::time::interval(PROGRESS_INTERVAL);
    let mut rest = [0; 1];
    let result = loop {
        // The end comes first. Nothing is lost by dropping the others: the connection says nothing more but that it is closed.
        tokio::select! {
            biased;
            result = &mut copied => break result,
            _ = stopped.changed(), if !is_called_off.load(Ordering::Relaxed) => {
                is_called_off.store(true, Ordering::Relaxed);
            }
            _ = connection.read(&mut rest), if !is_called_off.load(Ordering::Relaxed) => {
                is_called_off.store(true, Ordering::Relaxed);
            }
            _ = tick.tick() => {
                let Progress { copied, total } = *seen.borrow();
                // Whoever does not read it misses it.
                let _ = connection.try_write(format!("progress {copied} {total}\n").as_bytes());
            }
        }
    };
    let result = result.unwrap_or_else(|_| Err(failed(io::Error::other("the thread that copies panicked"))));
    match &result {
        Ok(bytes) => info!(target = %target.display(), bytes, "copied the data"),
        Err(error) => info!(target = %target.display(), error = cli_tools::chain(error), "the data were not copied"),
    }
    result
}

/// Why an order was not carried out.
#[derive(Debug, Error)]
pub(crate) enum OrderError {
    #[error("cannot reach the server on the data folder `{}`: it is still starting, or of a version without `hulse backup`; stop it to take a copy", root.display())]
    NobodyListens { root: PathBuf, source: io::Error },
    #[error("{text}")]
    Failed { text: String },
    #[error("the server ended before the copy was whole: `{}` is of no use, delete it and take another", target.display())]
    Ended { target: PathBuf },
}

/// Lets the server that holds the data folder copy it, and waits for that. The length of the copy in bytes.
pub(crate) fn order_copy(root: &Path, target: &Path, on_progress: &mut dyn FnMut(Progress)) -> Result<u64, OrderError> {
    let nobody = |source| OrderError::NobodyListens { root: root.to_owned(), source };
    let folder = File::open(root).map_err(nobody)?;
    let mut server = net::UnixStream::connect(short_path(root, &folder)).map_err(nobody)?;
    let ended = || OrderError::Ended { target: target.to_owned() };
    let order = [b"copy ", target.as_os_str().as_bytes(), b"\0"].concat();
    server.write_all(&order).map_err(|_| ended())?;
    for line in BufReader::new(server).lines() {
        let Ok(line) = line else { break };
        match line.split_once(' ') {
            Some(("done", copied)) => return Ok(copied.parse().unwrap_or(0)),
            Some(("failed", text)) => return Err(OrderError::Failed { text: text.to_owned() }),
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
