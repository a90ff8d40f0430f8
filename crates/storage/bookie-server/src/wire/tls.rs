//! TLS on the bookie's port: the files that its keys name.

use std::path::PathBuf;
use std::time::Duration;

pub use ::tls::TlsError;
use ::tls::{Clients, Identity, ServerSettings, ServerTls, Speaking};

/// Files for TLS, all of them PEM.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TlsConfig {
    /// `tlsCertificatePath`: the bookie's certificate, then those that lead to its authority.
    pub certificates: PathBuf,
    /// `tlsKeyStore`: the private key, not encrypted.
    pub key: PathBuf,
    /// `tlsTrustStore`: authorities of the clients' certificates. Needed if `require_client_certificate`.
    pub trusted: Option<PathBuf>,
    /// `tlsClientAuthentication`: refuse clients without a certificate of a trusted authority.
    pub require_client_certificate: bool,
    /// `onlySecureClientsAllowed`: whoever asks for anything in clear text is sent away.
    pub is_required: bool,
    /// `tlsEnabledProtocols`, with commas; empty: all.
    pub versions: String,
    /// `tlsEnabledCipherSuites`, the same.
    pub ciphers: String,
    /// `tlsCertFilesRefreshDurationSeconds`: how often the files are looked at again, when somebody connects. `None`: never.
    pub refresh: Option<Duration>,
}

impl TlsConfig {
    pub(super) fn open(&self) -> Result<ServerTls, TlsError> {
        let requires = self.require_client_certificate;
        ServerTls::new(ServerSettings {
            identity: Identity { certificates: self.certificates.clone(), key: self.key.clone() },
            // Who need not show a certificate is not asked for one, as by the original.
            trusted: self.trusted.clone().filter(|_| requires),
            clients: if requires { Clients::Required } else { Clients::Wanted },
            speaking: Speaking::parse(&self.versions, &self.ciphers)?,
            refresh: self.refresh,
            protocols: Vec::new(),
        })
    }
}
