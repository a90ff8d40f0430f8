//! The socket I/O of one connection to a bookie.

use std::io::{self, ErrorKind, IoSlice};
use std::sync::Arc;
use std::time::Duration;

use ::tls::LargeReads;
use ::tls::tokio_rustls::client::TlsStream;
use bookkeeper_proto::wire::{
    FRAME_LENGTH_LEN, FrameSplitter, Output, Response, ResponseFrame, WireError, decode_response,
};
use buffer_pool::{Buffer, POOLED_BYTES};
use bytes::{Bytes, BytesMut};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use runtime::net::TcpStream;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::channel::{Activity, Shared};
use super::handshake::identify;
use super::pending::Key;
use super::{AddressSource, RemoteConfig};

/// Bytes reserved in the read buffer when its free space runs low.
const READ_BYTES: usize = 64 << 10;
/// Maximum number of slices in one vectored write.
const SLICES: usize = 64;
/// Interval between checks of the latency while adds are in flight.
const LATENCY_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Connects to the bookie and serves the connection until it closes.
pub(super) async fn serve(shared: Arc<Shared>) {
    // Adds also wait while the connection is being opened. Either branch ends the connection.
    let was_connected = runtime::select! {
        was_connected = connect_and_serve(&shared) => was_connected,
        () = with_own_waker(watch_latency(&shared)) => true,
    };
    shared.closed(was_connected, Instant::now());
}

/// Returns whether the connection was opened.
async fn connect_and_serve(shared: &Shared) -> bool {
    let connecting = async { shared.config.cutoff.run(Box::pin(connect(&shared.source, &shared.config))).await? };
    match timeout(shared.config.connect_timeout, connecting).await {
        Ok(Ok((stream, generation))) => {
            shared.connected();
            let error = match stream {
                Stream::Plaintext(stream) => {
                    let (read, write) = stream.into_split();
                    serve_halves(shared, generation, read, write).await
                }
                Stream::Tls(stream) => {
                    let (read, write) = tokio::io::split(stream);
                    serve_halves(shared, generation, read, write).await
                }
            };
            tracing::debug!(bookie = %shared.name, error = %error, "connection to bookie closed");
            true
        }
        Ok(Err(error)) => {
            tracing::debug!(bookie = %shared.name, error = %error, "cannot connect to bookie");
            false
        }
        Err(_) => {
            tracing::debug!(bookie = %shared.name, "timeout while connecting to bookie");
            false
        }
    }
}

/// Returns when the connection is dead.
async fn watch_latency(shared: &Shared) {
    let Some(slow_after) = shared.config.slow_after else { return std::future::pending().await };
    loop {
        match shared.check_latency(Instant::now(), slow_after) {
            Activity::Idle => {
                shared.first_add.notified().await;
                sleep(slow_after.max(LATENCY_CHECK_INTERVAL)).await;
            }
            Activity::Adding => sleep(LATENCY_CHECK_INTERVAL).await,
            Activity::Dead => return,
        }
    }
}

/// A connected socket, with or without TLS.
pub(super) enum Stream {
    Plaintext(TcpStream),
    Tls(Box<TlsStream<LargeReads<TcpStream>>>),
}

/// Returns a connection to the right bookie, and its generation if it has greeted.
pub(super) async fn connect(source: &AddressSource, config: &RemoteConfig) -> io::Result<(Stream, Option<u64>)> {
    let (address, expected) = source.locate().await?;
    let mut stream = TcpStream::connect(&*address).await?;
    stream.set_nodelay(true)?;
    let (identified, stream) = match &config.tls {
        None => (identify(&mut stream, &expected, source, config).await, Stream::Plaintext(stream)),
        Some(tls) => {
            let mut stream = Box::new(super::tls::start(tls, stream, &address).await?);
            (identify(&mut stream, &expected, source, config).await, Stream::Tls(stream))
        }
    };
    let refusal = identified.as_ref().err().filter(|error| error.kind() == ErrorKind::PermissionDenied);
    let reason = refusal.map(ToString::to_string);
    if std::mem::replace(&mut *source.refusal.lock(), reason.clone()) != reason && reason.is_some() {
        tracing::warn!(bookie = %source.name, %address, reason, "handshake failed at the address of a bookie; it counts as down");
    }
    Ok((stream, identified?))
}

/// Serves both halves of the connection and returns the error that ended it.
async fn serve_halves(
    shared: &Shared,
    generation: Option<u64>,
    read: impl AsyncRead + Unpin,
    write: impl AsyncWrite + Unpin,
) -> io::Error {
    // The first branch to finish ends the connection, and the work of the others is discarded with it.
    runtime::select! {
        error = receive(shared, read) => error,
        error = send(shared, write) => error,
        () = with_own_waker(enforce_timeouts(shared, generation)) => ErrorKind::ConnectionAborted.into(),
    }
}

async fn receive(shared: &Shared, mut read: impl AsyncRead + Unpin) -> io::Error {
    let splitter = FrameSplitter::new(shared.config.max_frame_bytes);
    let mut buffer = BytesMut::new();
    let mut answers = Vec::new();
    loop {
        if buffer.capacity() - buffer.len() < READ_BYTES / 2 {
            buffer.reserve(READ_BYTES);
        }
        match read.read_buf(&mut buffer).await {
            Ok(0) => return ErrorKind::UnexpectedEof.into(),
            Ok(_) => {}
            Err(error) => return error,
        }
        let broken = take_frames(&splitter, &mut buffer, &mut answers).err();
        // The responses before a malformed frame are valid.
        shared.answered(answers.drain(..));
        if let Some(error) = broken {
            return io::Error::new(ErrorKind::InvalidData, error);
        }
        match splitter.front_len(&buffer) {
            Ok(Some(frame_bytes)) if POOLED_BYTES.contains(&frame_bytes) => {
                match receive_large(frame_bytes, &mut buffer, &mut read).await {
                    Ok(answer) => shared.answered(answer.into_iter()),
                    Err(error) => return error,
                }
            }
            // The buffer then grows to the frame's size rather than to twice that.
            Ok(Some(frame_bytes)) => buffer.reserve(frame_bytes.saturating_sub(buffer.len())),
            Ok(None) | Err(_) => {}
        }
    }
}

/// Receives the rest of the frame whose beginning is all that `buffer` holds.
async fn receive_large(
    frame_bytes: usize,
    buffer: &mut BytesMut,
    read: &mut (impl AsyncRead + Unpin),
) -> io::Result<Option<(Key, Response)>> {
    let mut frame = Buffer::new(frame_bytes);
    let (received, missing) = frame.split_at_mut(buffer.len());
    received.copy_from_slice(buffer);
    buffer.clear();
    read.read_exact(missing).await?;
    decode(frame.freeze(frame_bytes).slice(FRAME_LENGTH_LEN..))
        .map_err(|error| io::Error::new(ErrorKind::InvalidData, error))
}

/// Returns `None` for a kind of response that this client never requests.
fn decode(frame: Bytes) -> Result<Option<(Key, Response)>, WireError> {
    let ResponseFrame { envelope, response } = decode_response(frame)?;
    Ok(Key::of_response(envelope, &response).map(|key| (key, response)))
}

/// Decodes and removes all complete frames from the buffer.
fn take_frames(
    splitter: &FrameSplitter,
    buffer: &mut BytesMut,
    answers: &mut Vec<(Key, Response)>,
) -> Result<(), WireError> {
    while let Some(frame) = splitter.next_frame(buffer)? {
        answers.extend(decode(frame)?);
    }
    Ok(())
}

async fn send(shared: &Shared, mut write: impl AsyncWrite + Unpin) -> io::Error {
    let mut output = Output::default();
    loop {
        output = match shared.take_output(output) {
            Some(output) => output,
            None => return ErrorKind::NotConnected.into(),
        };
        if output.is_empty() {
            shared.wake.notified().await;
            continue;
        }
        while !output.is_empty() {
            let mut slices = [IoSlice::new(&[]); SLICES];
            let used = output.slices(&mut slices);
            match write.write_vectored(&slices[..used]).await {
                Ok(0) => return ErrorKind::WriteZero.into(),
                Ok(written) => output.advance(written),
                Err(error) => return error,
            }
        }
        // TLS buffers encrypted data until it is flushed.
        if let Err(error) = write.flush().await {
            return error;
        }
    }
}

/// Returns when the bookies are cut off, or when a later generation of this one is known.
async fn enforce_timeouts(shared: &Shared, generation: Option<u64>) {
    let checking = async {
        loop {
            let earlier = shared.earlier_deadline.notified();
            match shared.fail_timed_out(Instant::now()) {
                Some(next) => _ = timeout_at(next, earlier).await,
                None => earlier.await,
            }
        }
    };
    // The second branch never ends.
    runtime::select! {
        biased;
        _ = shared.config.cutoff.run(shared.source.until_replaced(generation)) => {}
        () = checking => {}
    }
}

/// Polls `work` only when it has been woken itself, which keeps its locks off the path of every request and response.
async fn with_own_waker(work: impl Future<Output = ()>) {
    FuturesUnordered::from_iter([work]).next().await;
}
