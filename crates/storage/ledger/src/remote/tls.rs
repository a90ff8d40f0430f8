//! TLS for connections to a bookie. The client sends START_TLS in plaintext on the ordinary port, then performs the
//! handshake.

use std::io::{self, ErrorKind};
use std::path::PathBuf;

use ::tls::rustls::pki_types::ServerName;
use ::tls::tokio_rustls::client::TlsStream;
use ::tls::{ClientSettings, Identity, LargeReads};
pub use ::tls::{ClientTls, TlsError};
use bookkeeper_proto::wire::Request;
use runtime::net::TcpStream;

/// The PEM files for TLS connections to bookies.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RemoteTlsFiles {
    /// The CA certificates that verify the bookies' certificates.
    pub trusted: PathBuf,
    /// The client's certificate chain and unencrypted private key, for bookies that require mTLS.
    pub identity: Option<(PathBuf, PathBuf)>,
}

impl RemoteTlsFiles {
    /// Loads the files. They are reloaded when they change.
    pub fn open(&self) -> Result<ClientTls, TlsError> {
        let identity = self.identity.clone().map(|(certificates, key)| Identity { certificates, key });
        ClientTls::new(ClientSettings { trusted: Some(self.trusted.clone()), identity, ..ClientSettings::default() })
    }
}

/// Sends START_TLS on a new connection and performs the TLS handshake. The bookie's certificate must be valid for the
/// host in `address`.
///
/// # Errors
/// [`ErrorKind::Unsupported`]: the bookie does not offer TLS. The client does not fall back to plaintext.
pub(super) async fn start(
    tls: &ClientTls,
    mut stream: TcpStream,
    address: &str,
) -> io::Result<TlsStream<LargeReads<TcpStream>>> {
    if !super::handshake::exchange(&mut stream, Request::StartTls).await?.status().is_ok() {
        return Err(io::Error::new(ErrorKind::Unsupported, "the bookie does not offer TLS"));
    }
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    tls.connector().connect(name, LargeReads::new(stream)).await
}
