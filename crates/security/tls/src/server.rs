//! The side that is connected to.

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

/// What a port offers.
#[derive(Clone, Debug)]
pub struct ServerSettings {
    pub identity: Identity,
    /// PEM: the authorities of clients' certificates. `None`: nobody is known by a certificate.
    pub trusted: Option<PathBuf>,
    pub clients: Clients,
    pub speaking: Speaking,
    /// How often the files are looked at again, when somebody connects. `None`: never.
    pub refresh: Option<Duration>,
    /// Protocols above TLS, the preferred one first, such as `http/1.1`. Empty: none is negotiated.
    pub protocols: Vec<Vec<u8>>,
}

/// Who gets in.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Clients {
    /// Without a certificate or with one of a trusted authority.
    #[default]
    Wanted,
    /// Only with one of a trusted authority.
    Required,
    /// With any. One that is not of a trusted authority tells nothing about its owner.
    Any {
        /// Nobody comes without.
        must_show: bool,
    },
}

/// TLS for those who connect. Cheap to clone.
#[derive(Clone)]
pub struct ServerTls {
    made: Arc<Upkeep<Made>>,
}

#[derive(Clone)]
struct Made {
    acceptor: TlsAcceptor,
    /// Where handshakes end well with certificates of strangers: who tells them from others.
    afterwards: Option<Arc<dyn ClientCertVerifier>>,
    believes: bool,
}

impl ServerTls {
    /// Reads the files. They are read again when they have changed; what is of no use then is told in the log, and the former stays.
    pub fn new(settings: ServerSettings) -> Result<ServerTls, TlsError> {
        let identity = &settings.identity;
        let files = [Some(&identity.certificates), Some(&identity.key), settings.trusted.as_ref()];
        let files = files.into_iter().flatten().cloned().collect();
        let made = Upkeep::start(files, settings.refresh, now(), move || Made::of(&settings))?;
        Ok(ServerTls { made: Arc::new(made) })
    }

    /// For the next handshake. It has no time limit of its own.
    pub fn acceptor(&self) -> TlsAcceptor {
        self.made.get(now()).acceptor
    }

    /// The certificate (DER) that a client has shown and that a trusted authority vouches for.
    ///
    /// To be asked once, when the handshake is over. With [`Clients::Any`] the connection alone cannot tell whom to believe.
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

#[expect(clippy::disallowed_methods, reason = "a shell: files are looked at now and then")]
pub(crate) fn now() -> Instant {
    Instant::now()
}
