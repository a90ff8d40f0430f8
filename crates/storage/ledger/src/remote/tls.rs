//! TLS towards a bookie: asked for in clear text on the ordinary port, then the handshake.

use std::io::{self, ErrorKind};
use std::path::PathBuf;

use ::tls::rustls::pki_types::ServerName;
use ::tls::tokio_rustls::client::TlsStream;
use ::tls::{ClientSettings, Identity, LargeReads};
pub use ::tls::{ClientTls, TlsError};
use bookkeeper_proto::wire::{Envelope, FrameCutter, Output, Request, RequestFrame, decode_response, encode_request};
use bytes::BytesMut;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// The answer to START_TLS is a few bytes.
const ANSWER_BYTES: usize = 1024;

/// PEM files.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RemoteTlsFiles {
    /// Authorities of the bookies' certificates.
    pub trusted: PathBuf,
    /// Our own certificate with those that lead to its authority, and its key (not encrypted): for bookies that ask for one.
    pub identity: Option<(PathBuf, PathBuf)>,
}

impl RemoteTlsFiles {
    /// Reads them, and again when they have changed.
    pub fn open(&self) -> Result<ClientTls, TlsError> {
        let identity = self.identity.clone().map(|(certificates, key)| Identity { certificates, key });
        ClientTls::new(ClientSettings { trusted: Some(self.trusted.clone()), identity, ..ClientSettings::default() })
    }
}

/// Asks for TLS on a connection on which nothing was said so far, and shakes hands. The certificate must be valid for the host in
/// `address`.
///
/// # Errors
/// [`ErrorKind::Unsupported`]: the bookie does not offer it. Nothing is sent in clear text then.
pub(super) async fn start(
    tls: &ClientTls,
    mut stream: TcpStream,
    address: &str,
) -> io::Result<TlsStream<LargeReads<TcpStream>>> {
    let frame = RequestFrame { envelope: Envelope::v3(0), priority: 0, request: Request::StartTls };
    let mut out = Output::default();
    encode_request(&frame, &mut out).map_err(io::Error::other)?;
    stream.write_all(&out.to_bytes()).await?;
    let cutter = FrameCutter::new(ANSWER_BYTES);
    let mut buffer = BytesMut::new();
    let answer = loop {
        // Not a byte beyond the answer is read: what follows belongs to the handshake, which the client begins.
        if let Some(frame) = cutter.cut(&mut buffer).map_err(io::Error::other)? {
            break decode_response(frame).map_err(io::Error::other)?;
        }
        if stream.read_buf(&mut buffer).await? == 0 {
            return Err(ErrorKind::UnexpectedEof.into());
        }
    };
    if !answer.response.status().is_ok() {
        return Err(io::Error::new(ErrorKind::Unsupported, "the bookie does not offer TLS"));
    }
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    tls.connector().connect(name, LargeReads::new(stream)).await
}
