//! The server side of TLS: builds acceptors from a port's certificate and key, and decides which client certificates
//! are trusted (mTLS).

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::UnixTime;
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoClientAuth, WebPkiClientVerifier};
use rustls::sign::SingleCertAndKey;
use rustls::{ServerConfig, ServerConnection};
use tokio_rustls::TlsAcceptor;

use crate::expiry::Sources;
use crate::pinned::Pinned;
use crate::reload::Reloader;
use crate::trust::AnyCertificate;
use crate::x509_v1::Version1Verifier;
use crate::{Identity, ProtocolSettings, TlsError, files};

/// The TLS settings of a port.
#[derive(Clone, Debug)]
pub struct ServerSettings {
    pub identity: Identity,
    /// A PEM file with the CA certificates that verify clients. With `None`, no client is identified by a certificate.
    pub trusted: Option<PathBuf>,
    pub clients: ClientAuth,
    pub protocol_settings: ProtocolSettings,
    /// The minimum interval between checks for changed files, which run when a client connects. `None` stands
    /// for one second.
    pub refresh: Option<Duration>,
    /// The ALPN protocols in order of preference, such as `http/1.1`. If empty, none is negotiated.
    pub protocols: Vec<Vec<u8>>,
}

/// The policy for client certificates (mTLS).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ClientAuth {
    /// A client may present no certificate, or one from a trusted CA.
    #[default]
    Optional,
    /// A client must present a certificate from a trusted CA.
    Required,
    /// Any certificate is accepted. One that is not from a trusted CA does not identify the client.
    Any {
        /// Whether clients without a certificate are rejected.
        required: bool,
    },
}

/// A source of TLS acceptors for incoming connections. Cheap to clone.
#[derive(Clone)]
pub struct ServerTls {
    current: Arc<Reloader<LoadedServer>>,
}

/// The TLS state that is built from one version of the files.
#[derive(Clone)]
struct LoadedServer {
    acceptor: TlsAcceptor,
    /// If the handshake accepts untrusted certificates, the verifier that identifies the trusted ones afterwards.
    deferred_verifier: Option<Arc<dyn ClientCertVerifier>>,
    /// Whether the handshake itself verifies client certificates.
    verifies_in_handshake: bool,
}

impl ServerTls {
    /// Reads the files. They are reloaded when they change; if the new files are unusable, that is logged and the
    /// previous ones stay in use.
    pub fn new(settings: ServerSettings) -> Result<ServerTls, TlsError> {
        let sources = Sources { identity: Some(settings.identity.clone()), trusted: settings.trusted.clone() };
        let current = Reloader::start(sources, settings.refresh, move || LoadedServer::load(&settings))?;
        Ok(ServerTls { current })
    }

    /// Returns the acceptor for the next handshake. The caller must apply a timeout.
    pub fn acceptor(&self) -> TlsAcceptor {
        self.current.get().acceptor
    }

    /// Returns the client's certificate in DER if a trusted CA has issued it.
    ///
    /// Call this once, after the handshake. With [`ClientAuth::Any`], a certificate on the connection is not
    /// necessarily trusted.
    pub fn peer_certificate(&self, connection: &ServerConnection) -> Option<Vec<u8>> {
        let loaded = self.current.get();
        let (certificate, chain) = connection.peer_certificates()?.split_first()?;
        let is_trusted = match &loaded.deferred_verifier {
            Some(verifier) => verifier.verify_client_cert(certificate, chain, UnixTime::now()).is_ok(),
            None => loaded.verifies_in_handshake,
        };
        is_trusted.then(|| certificate.to_vec())
    }
}

impl std::fmt::Debug for ServerTls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ServerTls(..)")
    }
}

impl LoadedServer {
    fn load(settings: &ServerSettings) -> Result<LoadedServer, TlsError> {
        let ProtocolSettings { provider, versions } = &settings.protocol_settings;
        let ca_verifier = settings.trusted.as_deref().map(|path| {
            let (roots, certificates) = files::authorities(path)?;
            let roots = Arc::new(roots);
            let builder = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(provider));
            let builder = match settings.clients {
                ClientAuth::Required => builder,
                ClientAuth::Optional | ClientAuth::Any { .. } => builder.allow_unauthenticated(),
            };
            let inner = builder.build().map_err(|source| TlsError::Verifier { source })?;
            let algorithms = provider.signature_verification_algorithms;
            let inner: Arc<dyn ClientCertVerifier> =
                Arc::new(Version1Verifier { inner, authorities: roots, algorithms });
            Ok::<Arc<dyn ClientCertVerifier>, TlsError>(Arc::new(Pinned { inner, certificates, algorithms }))
        });
        let ca_verifier = ca_verifier.transpose()?;
        let (verifier, deferred_verifier): (Arc<dyn ClientCertVerifier>, _) = match (settings.clients, ca_verifier) {
            (ClientAuth::Any { required }, ca_verifier) => {
                (Arc::new(AnyCertificate { provider: Arc::clone(provider), required }), ca_verifier)
            }
            (ClientAuth::Required, None) => return Err(TlsError::NoTrustedCertificates),
            (ClientAuth::Optional, None) => (Arc::new(NoClientAuth), None),
            (ClientAuth::Optional | ClientAuth::Required, Some(ca_verifier)) => (ca_verifier, None),
        };
        let identity = settings.identity.load(provider)?;
        let mut config = ServerConfig::builder_with_provider(Arc::clone(provider))
            .with_protocol_versions(versions)
            .map_err(|source| TlsError::Incompatible { source })?
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(identity)));
        config.alpn_protocols.clone_from(&settings.protocols);
        let verifies_in_handshake = !matches!(settings.clients, ClientAuth::Any { .. });
        Ok(LoadedServer { acceptor: TlsAcceptor::from(Arc::new(config)), deferred_verifier, verifies_in_handshake })
    }
}
