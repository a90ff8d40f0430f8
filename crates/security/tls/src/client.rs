//! The client side of TLS: builds connectors for outgoing connections from the trusted CA certificates and an optional
//! client certificate.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::sign::SingleCertAndKey;
use rustls::{ClientConfig, RootCertStore};
use tokio_rustls::TlsConnector;

use crate::expiry::Sources;
use crate::pinned::Pinned;
use crate::reload::Reloader;
use crate::trust::{AnyCertificate, NoHostnameCheck};
use crate::x509_v1::Version1Verifier;
use crate::{Identity, ProtocolSettings, TlsError, files};

/// The TLS settings of a client: which servers it trusts, and its own certificate.
#[derive(Clone, Debug)]
pub struct ClientSettings {
    /// A PEM file with the CA certificates that verify servers, or with the servers' own certificates. `None` selects
    /// the system's CA certificates.
    pub trusted: Option<PathBuf>,
    /// The client certificate for servers that request one (mTLS).
    pub identity: Option<Identity>,
    /// Whether the server's certificate must match the host name that was connected to.
    pub checks_host: bool,
    /// Whether to accept any server certificate. This allows man-in-the-middle attacks and is meant for testing.
    pub allow_insecure: bool,
    pub protocol_settings: ProtocolSettings,
    /// The minimum interval between checks for changed files, which run when a connection is made. `None` stands
    /// for one second.
    pub refresh: Option<Duration>,
    /// The ALPN protocols in order of preference, such as `h2`. If empty, none is negotiated.
    pub protocols: Vec<Vec<u8>>,
}

impl Default for ClientSettings {
    /// Trusts the system's CA certificates, verifies host names, and presents no client certificate.
    fn default() -> Self {
        Self {
            trusted: None,
            identity: None,
            checks_host: true,
            allow_insecure: false,
            protocol_settings: ProtocolSettings::default(),
            refresh: None,
            protocols: Vec::new(),
        }
    }
}

/// A source of TLS connectors for outgoing connections. Cheap to clone.
#[derive(Clone)]
pub struct ClientTls {
    current: Arc<Reloader<TlsConnector>>,
}

impl ClientTls {
    /// Reads the files. They are reloaded when they change; if the new files are unusable, that is logged and the
    /// previous ones stay in use.
    pub fn new(settings: ClientSettings) -> Result<ClientTls, TlsError> {
        let sources = Sources { identity: settings.identity.clone(), trusted: settings.trusted.clone() };
        let current = Reloader::start(sources, settings.refresh, move || connector(&settings))?;
        Ok(ClientTls { current })
    }

    /// Returns the connector for the next handshake. The caller must apply a timeout.
    pub fn connector(&self) -> TlsConnector {
        self.current.get()
    }
}

impl std::fmt::Debug for ClientTls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ClientTls(..)")
    }
}

fn connector(settings: &ClientSettings) -> Result<TlsConnector, TlsError> {
    let ProtocolSettings { provider, versions } = &settings.protocol_settings;
    let verifier: Arc<dyn ServerCertVerifier> = if settings.allow_insecure {
        Arc::new(AnyCertificate { provider: Arc::clone(provider), required: true })
    } else {
        let (roots, certificates) = match &settings.trusted {
            Some(path) => files::authorities(path)?,
            None => (system_roots()?, Vec::new()),
        };
        // Name constraints are not applied to a common name, so a CA that has them cannot sign for version 1.
        let authorities =
            Arc::new(roots.roots.iter().filter(|root| root.name_constraints.is_none()).cloned().collect());
        let algorithms = provider.signature_verification_algorithms;
        let inner: Arc<dyn ServerCertVerifier> =
            WebPkiServerVerifier::builder_with_provider(Arc::new(roots), Arc::clone(provider))
                .build()
                .map_err(|source| TlsError::Verifier { source })?;
        let inner: Arc<dyn ServerCertVerifier> = Arc::new(Version1Verifier { inner, authorities, algorithms });
        let verifier = Arc::new(Pinned { inner, certificates, algorithms });
        if settings.checks_host { verifier } else { Arc::new(NoHostnameCheck(verifier)) }
    };
    let builder = ClientConfig::builder_with_provider(Arc::clone(provider))
        .with_protocol_versions(versions)
        .map_err(|source| TlsError::Incompatible { source })?
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    let mut config = match &settings.identity {
        None => builder.with_no_client_auth(),
        Some(identity) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity.load(provider)?))),
    };
    config.alpn_protocols.clone_from(&settings.protocols);
    Ok(TlsConnector::from(Arc::new(config)))
}

fn system_roots() -> Result<RootCertStore, TlsError> {
    let mut roots = RootCertStore::empty();
    // Some of the system's certificates may be too old to parse; they are skipped.
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    if roots.is_empty() { Err(TlsError::NoSystemAuthorities) } else { Ok(roots) }
}
