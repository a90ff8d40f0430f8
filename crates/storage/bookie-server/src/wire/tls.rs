//! TLS settings of the bookie's port.

use std::path::PathBuf;
use std::time::Duration;

pub use ::tls::TlsError;
use ::tls::{ClientAuth, Identity, ProtocolSettings, ServerSettings, ServerTls};

/// TLS settings. All files are in PEM format.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TlsConfig {
    /// `tlsCertificatePath`: the bookie's certificate, followed by its intermediate certificates.
    pub certificates: PathBuf,
    /// `tlsKeyStore`: the private key, not encrypted.
    pub key: PathBuf,
    /// `tlsTrustStore`: the CA certificates that verify clients. Required with `require_client_certificate`.
    pub trusted: Option<PathBuf>,
    /// `tlsClientAuthentication`: require mTLS, and refuse clients without a certificate from a trusted CA.
    pub require_client_certificate: bool,
    /// `onlySecureClientsAllowed`: close connections that send any request other than START_TLS in plaintext.
    pub is_required: bool,
    /// `tlsEnabledProtocols`: comma-separated TLS versions. Empty allows all.
    pub versions: String,
    /// `tlsEnabledCipherSuites`: comma-separated cipher suites. Empty allows all.
    pub ciphers: String,
    /// `tlsCertFilesRefreshDurationSeconds`: how often the files are checked for changes, when a client connects.
    /// `None` stands for one second.
    pub refresh: Option<Duration>,
}

impl TlsConfig {
    pub fn open(&self) -> Result<ServerTls, TlsError> {
        let requires = self.require_client_certificate;
        ServerTls::new(ServerSettings {
            identity: Identity { certificates: self.certificates.clone(), key: self.key.clone() },
            // As in BookKeeper, a client certificate is requested only if it is required.
            trusted: self.trusted.clone().filter(|_| requires),
            clients: if requires { ClientAuth::Required } else { ClientAuth::Optional },
            protocol_settings: ProtocolSettings::parse(&self.versions, &self.ciphers)?,
            refresh: self.refresh,
            protocols: Vec::new(),
        })
    }
}
