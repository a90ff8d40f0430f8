//! Moves the bytes of one connection.

use std::io::{self, ErrorKind, IoSlice};
use std::sync::Arc;
use std::time::Duration;

use ::tls::LargeReads;
use ::tls::tokio_rustls::client::TlsStream;
use bookkeeper_proto::wire::{FrameCutter, Output, Response, ResponseFrame, WireError, decode_response};
use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};

use super::channel::Shared;
use super::pending::Key;

/// Room made in the read buffer when it has less.
const READ_BYTES: usize = 64 << 10;
/// Slices of one vectored write.
const SLICES: usize = 64;
/// How often is looked for requests that have waited too long.
const LOOK_FOR_LATE: Duration = Duration::from_millis(500);

/// Connects and serves the connection to its end.
pub(super) async fn serve(shared: Arc<Shared>) {
    let connected = timeout(shared.config.connect_timeout, connect(&shared)).await;
    let was_connected = match connected {
        Ok(Ok(stream)) => {
            shared.connected();
            let error = match stream {
                Stream::Clear(stream) => {
                    let (read, write) = stream.into_split();
                    serve_halves(&shared, read, write).await
                }
                Stream::Tls(stream) => {
                    let (read, write) = tokio::io::split(stream);
                    serve_halves(&shared, read, write).await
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
            tracing::debug!(bookie = %shared.name, "connecting to bookie took too long");
            false
        }
    };
    shared.closed(was_connected, Instant::now());
}

enum Stream {
    Clear(TcpStream),
    Tls(Box<TlsStream<LargeReads<TcpStream>>>),
}

async fn connect(shared: &Shared) -> io::Result<Stream> {
    let address = shared.place.address().await?;
    let stream = TcpStream::connect(&*address).await?;
    stream.set_nodelay(true)?;
    match &shared.config.tls {
        None => Ok(Stream::Clear(stream)),
        Some(tls) => Ok(Stream::Tls(Box::new(super::tls::start(tls, stream, &address).await?))),
    }
}

/// Returns why it ended.
async fn serve_halves(shared: &Shared, read: impl AsyncRead + Unpin, write: impl AsyncWrite + Unpin) -> io::Error {
    // Whichever ends first ends the connection; what the others were doing is lost with it.
    tokio::select! {
        error = receive(shared, read) => error,
        error = send(shared, write) => error,
        error = give_up_late(shared) => error,
    }
}

async fn receive(shared: &Shared, mut read: impl AsyncRead + Unpin) -> io::Error {
    let cutter = FrameCutter::new(shared.config.max_frame_bytes);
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
        let broken = take_frames(&cutter, &mut buffer, &mut answers).err();
        // What came before the broken frame is good.
        shared.answered(answers.drain(..));
        if let Some(error) = broken {
            return io::Error::new(ErrorKind::InvalidData, error);
        }
        make_room_for_frame(&cutter, &mut buffer);
    }
}

/// Takes all whole frames off the buffer.
fn take_frames(
    cutter: &FrameCutter,
    buffer: &mut BytesMut,
    answers: &mut Vec<(Key, Response)>,
) -> Result<(), WireError> {
    while let Some(frame) = cutter.cut(buffer)? {
        let ResponseFrame { envelope, response } = decode_response(frame)?;
        // An answer to something that nobody can have asked is passed over.
        answers.extend(Key::of_response(envelope, &response).map(|key| (key, response)));
    }
    Ok(())
}

/// A frame that has begun will be read into one piece of memory of its size, not of twice that.
fn make_room_for_frame(cutter: &FrameCutter, buffer: &mut BytesMut) {
    if let Ok(Some(frame_bytes)) = cutter.front_len(buffer) {
        buffer.reserve(frame_bytes.saturating_sub(buffer.len()));
    }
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
        // TLS keeps what it has encrypted until then.
        if let Err(error) = write.flush().await {
            return error;
        }
    }
}

async fn give_up_late(shared: &Shared) -> io::Error {
    let mut ticks = interval(LOOK_FOR_LATE);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        shared.give_up_late(Instant::now());
    }
}
