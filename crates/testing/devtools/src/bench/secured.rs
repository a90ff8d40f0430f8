//! A second port of a Kafka listener, with TLS and a self-signed certificate, for the cases with the detail `tls`.

use std::path::{Path, PathBuf};

use tls::rustls::pki_types::ServerName;
use tls::tokio_rustls::client::TlsStream;
use tls::{ClientSettings, ClientTls};
use tokio::net::TcpStream;

use super::raw_connection::connect;
use crate::run::{Failed, failed};

const HOST: &str = "localhost";

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TlsPort {
    pub(crate) address: String,
    pub(crate) certificate: PathBuf,
    /// The key followed by the certificate, as Kafka wants them.
    pub(crate) key: PathBuf,
}

impl TlsPort {
    /// Writes a new certificate and its key into a directory.
    pub(super) fn new(folder: &Path, port: u16) -> Result<TlsPort, Failed> {
        let made = rcgen::generate_simple_self_signed([HOST.to_owned()]).map_err(failed)?;
        let write = |name: &str, text: String| {
            let path = std::path::absolute(folder.join(name)).map_err(failed)?;
            std::fs::write(&path, text).map(|()| path).map_err(failed)
        };
        Ok(TlsPort {
            address: format!("127.0.0.1:{port}"),
            certificate: write("certificate.pem", made.cert.pem())?,
            key: write("key.pem", made.signing_key.serialize_pem() + &made.cert.pem())?,
        })
    }

    pub(super) async fn connect(&self) -> Result<TlsStream<TcpStream>, Failed> {
        let settings = ClientSettings { trusted: Some(self.certificate.clone()), ..ClientSettings::default() };
        let connector = ClientTls::new(settings).map_err(failed)?.connector();
        let host = ServerName::try_from(HOST).map_err(failed)?;
        connector.connect(host, connect(&self.address).await?).await.map_err(failed)
    }
}
