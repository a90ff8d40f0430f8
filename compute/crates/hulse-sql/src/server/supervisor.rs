//! The server's side of a session process: it starts the process, relays its messages, grants its turns, and tells the
//! client why it has ended. [`turn`](super::turn) describes the control socket.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::process::ExitStatusExt as _;
use std::pin::pin;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use nix::sys::signal::Signal;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};
use topic_tables::{Limits, QueryError};
use tracing::warn;

use super::error::{Ended, Refusal};
use super::memory::{EXIT_KEEPS_TOO_MUCH, MAX_KEPT_BYTES};
use super::session_process::{Login, SESSION_VARIABLE};
use super::users::Share;
use super::wire::{WRITE_TIME, Wire};

/// How long after the time limit a process may still have its turn. Nearly all queries stop by themselves at the
/// limit, but planning and single calls of functions cannot be interrupted.
const GRACE: Duration = Duration::from_secs(5);

/// A response of up to this size is relayed only when it is complete, so that an error can still follow it.
const RELAY_BYTES: usize = 64 << 10;

/// A running session process. Dropping it kills the process.
pub(super) struct Supervisor {
    child: Child,
    /// It carries the PostgreSQL protocol.
    messages: UnixStream,
    control: UnixStream,
}

impl Supervisor {
    /// Runs this program again with the same arguments, even if its file has been replaced meanwhile.
    pub(super) async fn start(login: &Login) -> io::Result<Self> {
        let ((messages, input), (mut control, output)) = (socket_pair()?, socket_pair()?);
        let child = Command::new("/proc/self/exe")
            .arg0("hulse-sql")
            .args(std::env::args_os().skip(1))
            .env(SESSION_VARIABLE, "1")
            .stdin(input)
            .stdout(output)
            .kill_on_drop(true)
            .spawn()?;
        login.write(&mut control).await?;
        Ok(Supervisor { child, messages, control })
    }

    /// Returns when the client or the process has ended.
    pub(super) async fn run(
        self,
        wire: &mut Wire,
        share: &Share,
        cancel: &Notify,
        limits: Limits,
    ) -> Result<(), Ended> {
        let Supervisor { mut child, mut messages, mut control } = self;
        let (early, socket) = wire.unbuffered();
        let ((from_client, to_client), (from_process, to_process)) = (tokio::io::split(socket), messages.split());
        let outcome = async {
            // The turn is free as soon as the process is gone, even if the client is slow to take its last responses.
            let refusal = tokio::select! {
                status = child.wait() => refusal_for(status.map_err(Ended::of_io)?),
                () = grant_turns(&mut control, share, cancel, limits) => {
                    child.kill().await.map_err(Ended::of_io)?;
                    Some(limits.late().into())
                }
            };
            Ok::<_, Ended>(refusal)
        };
        // When one branch ends, the connection is over, so nothing that the other one holds is needed.
        let ending = tokio::select! {
            () = relay_requests(&early, from_client, to_process) => Err(Ended::Disconnected),
            both = async { tokio::try_join!(outcome, relay_responses(from_process, to_client)) } => both,
        };
        // This also waits for the process. It fails if that has been done.
        let _ = child.kill().await;
        let (refusal, is_between_messages) = ending?;
        refusal.filter(|_| is_between_messages).map_or(Ok(()), |refusal| Err(refusal.into()))
    }
}

fn socket_pair() -> io::Result<(UnixStream, Stdio)> {
    let (ours, theirs) = UnixStream::pair()?;
    Ok((ours, OwnedFd::from(theirs.into_std()?).into()))
}

fn refusal_for(status: ExitStatus) -> Option<Refusal> {
    match (status.code(), status.signal().and_then(|number| Signal::try_from(number).ok())) {
        (Some(0), _) => None,
        (Some(EXIT_KEEPS_TOO_MUCH), _) => {
            let message = format!("the connection exceeded its limit of {} MiB between queries", MAX_KEPT_BYTES >> 20);
            Some(Refusal::new("53400", format!("{message}: close prepared statements and cursors")))
        }
        // A program aborts when an allocation fails or a stack overflows.
        (_, Some(Signal::SIGABRT)) => Some(QueryError::out_of_memory().into()),
        _ => {
            warn!(%status, "a session process ended unexpectedly");
            Some(Refusal::new("XX000", format!("the process of this connection ended unexpectedly with {status}")))
        }
    }
}

/// Returns only if the process keeps a turn for too long.
async fn grant_turns(control: &mut UnixStream, share: &Share, cancel: &Notify, limits: Limits) {
    while let Ok(number) = control.read_i8().await {
        let (mut turn, mut permit, mut overdue) = (pin!(share.turn()), None, pin!(sleep(Duration::MAX)));
        loop {
            // All branches are cancellation safe. A turn that is given back in time is never overdue.
            tokio::select! {
                biased;
                _ = control.read_i8() => break,
                () = &mut overdue => return,
                granted = &mut turn, if permit.is_none() => {
                    permit = Some(granted);
                    if let Some(time) = limits.time {
                        overdue.as_mut().reset(Instant::now() + time + GRACE);
                    }
                    // The process reads while it waits for a turn. If it has ended, the next read fails.
                    let _ = control.write_i8(number).await;
                }
                // If the socket is full, it is full of cancellations.
                () = cancel.notified() => drop(control.try_write(&number.wrapping_neg().to_be_bytes())),
            }
        }
    }
    std::future::pending().await
}

/// Returns when the client has disconnected.
async fn relay_requests(early: &[u8], mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) {
    // A write fails only if the process has ended, which the client is told.
    let _ = to.write_all(early).await;
    let mut buffer = vec![0; 8 << 10];
    while let Ok(size @ 1..) = from.read(&mut buffer).await {
        let _ = to.write_all(&buffer[..size]).await;
    }
}

/// Returns when the process has ended, and whether the client has got only whole messages.
async fn relay_responses(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) -> Result<bool, Ended> {
    let mut buffer = BytesMut::new();
    // The rest of a large message whose start has been relayed.
    let mut missing = 0;
    loop {
        buffer.reserve(RELAY_BYTES);
        let Ok(1..) = from.read_buf(&mut buffer).await else { return Ok(missing == 0) };
        let mut end = missing;
        while let Some(&[_, a, b, c, d]) = buffer.get(end..).and_then(<[u8]>::first_chunk) {
            let size = 1 + u32::from_be_bytes([a, b, c, d]) as usize;
            if end + size > buffer.len() && size <= RELAY_BYTES {
                break;
            }
            end += size;
        }
        let ready = end.min(buffer.len());
        let write = async {
            to.write_all(&buffer[..ready]).await?;
            to.flush().await
        };
        timeout(WRITE_TIME, write).await.map_err(|_| Ended::Disconnected)?.map_err(Ended::of_io)?;
        buffer.advance(ready);
        missing = end - ready;
    }
}
