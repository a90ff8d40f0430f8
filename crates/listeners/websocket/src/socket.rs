//! The HTTP upgrade, and reading and writing frames within a session's memory.

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{Request, StatusCode};
use axum::response::Response;
use bytes::BytesMut;
use client::{Lease, MemoryAccount};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::Refused;
use crate::wire::{Close, Decoder, Event};

/// The size of the read buffer. The write buffer is released when it has grown beyond this.
const BUFFER_BYTES: usize = 8 << 10;

/// A consumer's commands up to this size are not counted, because acknowledgements must never wait for memory.
const COMMAND_BYTES: usize = 4 << 10;

/// The memory of a pending publish in addition to its frame.
const PUBLISH_OVERHEAD_BYTES: usize = 64;

/// A valid WebSocket handshake that has not been answered yet.
pub struct Upgrade {
    pub(crate) response: Response,
    pub(crate) connection: OnUpgrade,
}

impl Upgrade {
    /// Checks the handshake and takes the connection out of the request.
    pub fn from_request(parts: &mut Parts) -> Result<Self, Refused> {
        let refused = |why: String| Refused(StatusCode::BAD_REQUEST, format!("Not a WebSocket handshake: {why}"));
        let request = Request::from_parts(parts.clone(), ());
        let response = tungstenite::handshake::server::create_response_with_body(&request, Body::empty);
        let response = response.map_err(|error| refused(error.to_string()))?;
        let connection = parts.extensions.remove().ok_or_else(|| refused("it cannot be upgraded".to_owned()))?;
        Ok(Self { response, connection })
    }
}

/// What the text frames of a client contain.
#[derive(Clone, Copy)]
pub(crate) enum Incoming {
    /// Messages, which stay in memory until they are stored.
    Publishes,
    /// Commands, which are handled at once.
    Commands,
}

/// An upgraded connection.
pub(crate) struct Socket {
    io: TokioIo<Upgraded>,
    pub(crate) incoming: Incoming,
    memory: MemoryAccount,
    input: BytesMut,
    decoder: Decoder,
    /// The size of the incomplete text message, as far as it has been announced.
    announced_bytes: usize,
    /// The part of `announced_bytes` that `lease` covers.
    leased_bytes: usize,
    lease: Option<Lease>,
    /// Bytes that wait for [`Self::flush`].
    pub(crate) output: BytesMut,
}

/// Why nothing more can be received.
pub(crate) enum ReceiveError {
    Disconnected,
    /// The peer has broken the protocol, and this is the answer.
    Violation(Close),
}

impl Socket {
    pub(crate) fn new(connection: Upgraded, incoming: Incoming, max_bytes: usize, memory: MemoryAccount) -> Self {
        Self {
            io: TokioIo::new(connection),
            incoming,
            memory,
            input: BytesMut::new(),
            decoder: Decoder::new(max_bytes),
            announced_bytes: 0,
            leased_bytes: 0,
            lease: None,
            output: BytesMut::new(),
        }
    }

    /// Returns the next event, and for a text message the lease of its memory. This is cancel-safe.
    pub(crate) async fn receive(&mut self) -> Result<(Event, Option<Lease>), ReceiveError> {
        loop {
            self.lease_announced().await;
            match self.decoder.next(&mut self.input).map_err(ReceiveError::Violation)? {
                Some(Event::Announced(bytes)) => self.announced_bytes += bytes,
                Some(text @ Event::Text(_)) => {
                    (self.announced_bytes, self.leased_bytes) = (0, 0);
                    return Ok((text, self.lease.take()));
                }
                Some(event) => return Ok((event, None)),
                None => {
                    self.input.reserve(BUFFER_BYTES - self.input.len());
                    let read = self.io.read_buf(&mut self.input).await;
                    let read = read.ok().filter(|read| *read > 0).ok_or(ReceiveError::Disconnected)?;
                    if let Incoming::Publishes = self.incoming {
                        self.memory.record_progress(read);
                    }
                }
            }
        }
    }

    async fn lease_announced(&mut self) {
        let bytes = self.announced_bytes - self.leased_bytes;
        let lease = match self.incoming {
            _ if bytes == 0 => return,
            Incoming::Commands if self.announced_bytes <= COMMAND_BYTES => return,
            Incoming::Publishes if self.lease.is_none() => {
                self.memory.acquire_queued(bytes + PUBLISH_OVERHEAD_BYTES).await
            }
            Incoming::Publishes | Incoming::Commands => self.memory.acquire(bytes).await,
        };
        Lease::merge(&mut self.lease, lease);
        self.leased_bytes = self.announced_bytes;
    }

    /// Writes the output. This is cancel-safe.
    pub(crate) async fn flush(&mut self) -> std::io::Result<()> {
        let is_large = self.output.len() > BUFFER_BYTES;
        self.io.write_all_buf(&mut self.output).await?;
        if is_large {
            self.output = BytesMut::new();
        }
        self.io.flush().await
    }

    /// Frees the incomplete message. Nothing can be received afterwards.
    pub(crate) fn stop_receiving(&mut self) {
        (self.decoder, self.lease) = (Decoder::new(0), None);
    }

    /// Closes the write side and discards input until the peer disconnects. Closing a socket with unread input would
    /// reset the connection, and the peer could lose the close frame.
    pub(crate) async fn linger(&mut self) -> std::io::Result<()> {
        self.io.shutdown().await?;
        tokio::io::copy(&mut self.io, &mut tokio::io::sink()).await.map(drop)
    }
}
