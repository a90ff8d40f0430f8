//! The server side of TLS.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustls::pki_types::UnixTime;
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoClientAuth, WebPkiClientVerifier};
use rustls::sign::SingleCertAndKey;
use rustls::{ServerConfig, ServerConnection};
use tokio_rustls::TlsAcceptor;

use crate::old::AlsoOld;
use crate::trust::Anybody;
use crate::upkeep::Upkeep;
use crate::{Identity, Speaking, TlsError, files};

/// The TLS settings of a port.
#[derive(Clone, Debug)]
pub struct ServerSettings {
    pub identity: Identity,
    /// A PEM file with the CA certificates that verify clients. With `None`, no client is identified by a certificate.
    pub trusted: Option<PathBuf>,
    pub clients: Clients,
    pub speaking: Speaking,
    /// The minimum interval between checks for changed files, which run when a client connects. `None` disables
    /// reloading.
    pub refresh: Option<Duration>,
    /// The ALPN protocols in order of preference, such as `http/1.1`. If empty, none is negotiated.
    pub protocols: Vec<Vec<u8>>,
}

/// The policy for client certificates (mTLS).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Clients {
    /// A client may present no certificate, or one from a trusted CA.
    #[default]
    Wanted,
    /// A client must present a certificate from a trusted CA.
    Required,
    /// Any certificate is accepted. One that is not from a trusted CA does not identify the client.
    Any {
        /// Whether clients without a certificate are rejected.
        must_show: bool,
    },
}

/// A source of TLS acceptors for incoming connections. Cheap to clone.
#[derive(Clone)]
pub struct ServerTls {
    made: Arc<Upkeep<Made>>,
}

#[derive(Clone)]
struct Made {
    acceptor: TlsAcceptor,
    /// If the handshake accepts untrusted certificates, the verifier that identifies the trusted ones afterwards.
    afterwards: Option<Arc<dyn ClientCertVerifier>>,
    /// Whether the handshake itself verifies client certificates.
    believes: bool,
}

impl ServerTls {
    /// Reads the files. They are reloaded when they change; if the new files are unusable, that is logged and the
    /// previous ones stay in use.
    pub fn new(settings: ServerSettings) -> Result<ServerTls, TlsError> {
        let identity = &settings.identity;
        let files = [Some(&identity.certificates), Some(&identity.key), settings.trusted.as_ref()];
        let files = files.into_iter().flatten().cloned().collect();
        let made = Upkeep::start(files, settings.refresh, now(), move || Made::of(&settings))?;
        Ok(ServerTls { made: Arc::new(made) })
    }

    /// Returns the acceptor for the next handshake. The caller must apply a timeout.
    pub fn acceptor(&self) -> TlsAcceptor {
        self.made.get(now()).acceptor
    }

    /// Returns the client's certificate in DER if a trusted CA has issued it.
    ///
    /// Call this once, after the handshake. With [`ClientAuth::Any`], a certificate on the connection is not
    /// necessarily trusted.
    pub fn peer_certificate(&self, connection: &ServerConnection) -> Option<Vec<u8>> {
        let made = self.made.get(now());
        let (certificate, chain) = connection.peer_certificates()?.split_first()?;
        let is_known = match &made.afterwards {
            Some(verifier) => verifier.verify_client_cert(certificate, chain, UnixTime::now()).is_ok(),
            None => made.believes,
        };
        is_known.then(|| certificate.to_vec())
    }
}

impl std::fmt::Debug for ServerTls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ServerTls(..)")
    }
}

impl Made {
    fn of(settings: &ServerSettings) -> Result<Made, TlsError> {
        let Speaking { provider, versions } = &settings.speaking;
        let known = settings.trusted.as_deref().map(|path| {
            let roots = Arc::new(files::authorities(path)?);
            let builder = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(provider));
            let builder = match settings.clients {
                Clients::Required => builder,
                Clients::Wanted | Clients::Any { .. } => builder.allow_unauthenticated(),
            };
            let inner = builder.build().map_err(|source| TlsError::Verifier { source })?;
            let algorithms = provider.signature_verification_algorithms;
            Ok::<Arc<dyn ClientCertVerifier>, TlsError>(Arc::new(AlsoOld { inner, authorities: roots, algorithms }))
        });
        let known = known.transpose()?;
        let (verifier, afterwards): (Arc<dyn ClientCertVerifier>, _) = match (settings.clients, known) {
            (Clients::Any { must_show }, known) => {
                (Arc::new(Anybody { provider: Arc::clone(provider), must_show }), known)
            }
            (Clients::Required, None) => return Err(TlsError::NobodyTrusted),
            (Clients::Wanted, None) => (Arc::new(NoClientAuth), None),
            (Clients::Wanted | Clients::Required, Some(known)) => (known, None),
        };
        let identity = settings.identity.load(provider)?;
        let mut config = ServerConfig::builder_with_provider(Arc::clone(provider))
            .with_protocol_versions(versions)
            .map_err(|source| TlsError::Nothing { source })?
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(identity)));
        config.alpn_protocols.clone_from(&settings.protocols);
        let believes = !matches!(settings.clients, Clients::Any { .. });
        Ok(Made { acceptor: TlsAcceptor::from(Arc::new(config)), afterwards, believes })
    }
}

#[expect(clippy::disallowed_methods, reason = "driver code: reads the clock to check the files periodically")]
pub(crate) fn now() -> Instant {
    Instant::now()
}
