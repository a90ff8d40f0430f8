//! The side that connects.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::sign::SingleCertAndKey;
use rustls::{ClientConfig, RootCertStore};
use tokio_rustls::TlsConnector;

use crate::server::now;
use crate::trust::{AnyHost, Anybody};
use crate::upkeep::Upkeep;
use crate::{Identity, Speaking, TlsError, files};

/// Whom somebody who connects believes, and who he is.
#[derive(Clone, Debug)]
pub struct ClientSettings {
    /// PEM: the authorities of servers' certificates. `None`: those that the system trusts.
    pub trusted: Option<PathBuf>,
    /// For servers that ask for a certificate.
    pub identity: Option<Identity>,
    /// A server's certificate must name the host that was dialled.
    pub checks_host: bool,
    /// `true`: any server is believed, also one that listens in. For trials.
    pub allows_anybody: bool,
    pub speaking: Speaking,
    /// How often the files are looked at again, when a connection is made. `None`: never.
    pub refresh: Option<Duration>,
    /// Protocols above TLS, the preferred one first, such as `h2`. Empty: none is negotiated.
    pub protocols: Vec<Vec<u8>>,
}

impl Default for ClientSettings {
    /// Servers of the system's authorities, with their names checked; no certificate of one's own.
    fn default() -> Self {
        Self {
            trusted: None,
            identity: None,
            checks_host: true,
            allows_anybody: false,
            speaking: Speaking::default(),
            refresh: Some(Duration::from_secs(300)),
            protocols: Vec::new(),
        }
    }
}

/// TLS towards servers. Cheap to clone.
#[derive(Clone)]
pub struct ClientTls {
    made: Arc<Upkeep<TlsConnector>>,
}

impl ClientTls {
    /// Reads the files. They are read again when they have changed; what is of no use then is told in the log, and the former stays.
    pub fn new(settings: ClientSettings) -> Result<ClientTls, TlsError> {
        let identity = settings.identity.iter().flat_map(|identity| [&identity.certificates, &identity.key]);
        let files = identity.chain(&settings.trusted).cloned().collect();
        let made = Upkeep::start(files, settings.refresh, now(), move || connector(&settings))?;
        Ok(ClientTls { made: Arc::new(made) })
    }

    /// For the next handshake. It has no time limit of its own.
    pub fn connector(&self) -> TlsConnector {
        self.made.get(now())
    }
}

impl std::fmt::Debug for ClientTls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ClientTls(..)")
    }
}

fn connector(settings: &ClientSettings) -> Result<TlsConnector, TlsError> {
    let Speaking { provider, versions } = &settings.speaking;
    let verifier: Arc<dyn ServerCertVerifier> = if settings.allows_anybody {
        Arc::new(Anybody { provider: Arc::clone(provider), must_show: true })
    } else {
        let roots = settings.trusted.as_deref().map_or_else(of_the_system, files::authorities)?;
        let known = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), Arc::clone(provider))
            .build()
            .map_err(|source| TlsError::Verifier { source })?;
        if settings.checks_host { known } else { Arc::new(AnyHost(known)) }
    };
    let builder = ClientConfig::builder_with_provider(Arc::clone(provider))
        .with_protocol_versions(versions)
        .map_err(|source| TlsError::Nothing { source })?
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    let mut config = match &settings.identity {
        None => builder.with_no_client_auth(),
        Some(identity) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity.load(provider)?))),
    };
    config.alpn_protocols.clone_from(&settings.protocols);
    Ok(TlsConnector::from(Arc::new(config)))
}

fn of_the_system() -> Result<RootCertStore, TlsError> {
    let mut roots = RootCertStore::empty();
    // Some that a system trusts are too old to be read; the others count.
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    if roots.is_empty() { Err(TlsError::NoSystemAuthorities) } else { Ok(roots) }
}
