//! Establishes who answers on a new connection, before any request is sent; see [`bookkeeper_proto::identity`].

use std::io::{self, ErrorKind};

use bookkeeper_proto::identity::{Expectation, Greeting, PLUGIN};
use bookkeeper_proto::wire::{
    AuthMessage, Envelope, FrameSplitter, Output, Request, RequestFrame, Response, decode_response, encode_request,
};
use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::{AddressSource, RemoteConfig};

/// Maximum size of a response during the set-up of a connection.
const ANSWER_BYTES: usize = 4096;

/// Checks the bookie, and authenticates if it demands that. Returns the generation of a bookie that has greeted.
///
/// # Errors
/// [`ErrorKind::PermissionDenied`]: another bookie answers, or this one does not admit the client.
pub(super) async fn identify(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    expected: &Expectation,
    source: &AddressSource,
    config: &RemoteConfig,
) -> io::Result<Option<u64>> {
    if expected.bookie.is_none() && config.port_key.lock().is_none() {
        return Ok(None);
    }
    let auth = |payload| Request::Auth(AuthMessage { plugin: PLUGIN.to_owned(), payload });
    let denied = |why: &str| io::Error::new(ErrorKind::PermissionDenied, why);
    let encoded = match exchange(stream, auth(Bytes::new())).await? {
        Response::Auth { status, message } if status.is_ok() && message.plugin == PLUGIN => message.payload,
        _ => Bytes::new(),
    };
    let greeting = Greeting::parse(&encoded);
    if runtime::has_injected_bug("any bookie is believed") {
        return Ok(None);
    }
    expected.check(greeting.as_ref()).map_err(|mismatch| denied(&mismatch.to_string()))?;
    let Some(greeting) = greeting else { return Ok(None) };
    if !greeting.challenge.is_empty() {
        if let Some(key) = source.port_key().await {
            *config.port_key.lock() = Some(key);
        }
        let proof = config.port_key.lock().as_ref().map(|key| key.prove(&encoded));
        let proof =
            proof.ok_or_else(|| denied("it demands the cluster's key, which cannot be read from the metadata"))?;
        if !exchange(stream, auth(proof)).await?.status().is_ok() {
            return Err(denied("it does not accept the key in the metadata"));
        }
    }
    Ok(Some(greeting.generation))
}

/// Sends one request on a connection that has no other in flight, so nothing beyond its response is read. It uses
/// version 3, after which a Java bookie still accepts either version.
pub(super) async fn exchange(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    request: Request,
) -> io::Result<Response> {
    let (frame, mut out) = (RequestFrame { envelope: Envelope::v3(0), priority: 0, request }, Output::default());
    encode_request(&frame, &mut out).map_err(io::Error::other)?;
    stream.write_all(&out.to_bytes()).await?;
    stream.flush().await?;
    let (splitter, mut buffer) = (FrameSplitter::new(ANSWER_BYTES), BytesMut::new());
    loop {
        if let Some(frame) = splitter.next_frame(&mut buffer).map_err(io::Error::other)? {
            return Ok(decode_response(frame).map_err(io::Error::other)?.response);
        }
        if stream.read_buf(&mut buffer).await? == 0 {
            return Err(ErrorKind::UnexpectedEof.into());
        }
    }
}
