//! What a broker's keys say about TLS, made into what its ports offer.

use std::path::PathBuf;
use std::time::Duration;

use hulse_config::Tls as Keys;
use thiserror::Error;
use tls::{Clients, Identity, ServerSettings, ServerTls, Speaking, TlsError};

/// Why the ports for TLS cannot be opened.
#[derive(Debug, Error)]
pub(crate) enum TlsPortError {
    #[error("TLS needs {key}: name the file (PEM)")]
    NoFile { key: &'static str },
    #[error(
        "{key} asks for TLS, but no port offers it: set brokerServicePortTls (the usual one is 6651) or webServicePortTls (8443), or take {key} away"
    )]
    NoPort { key: &'static str },
    #[error(
        "tlsRequireTrustedClientCertOnConnect needs tlsTrustCertsFilePath: the authorities of the clients' certificates (PEM)"
    )]
    NobodyTrusted,
    #[error("cannot offer TLS")]
    Tls(#[from] TlsError),
}

/// For all ports of a broker.
pub(crate) fn offered(keys: &Keys) -> Result<ServerTls, TlsPortError> {
    let needed = |key, path: &str| match path {
        "" => Err(TlsPortError::NoFile { key }),
        path => Ok(PathBuf::from(path)),
    };
    let identity = Identity {
        certificates: needed("tlsCertificateFilePath", &keys.tls_certificate_file_path)?,
        key: needed("tlsKeyFilePath", &keys.tls_key_file_path)?,
    };
    let trusted = Some(PathBuf::from(&keys.tls_trust_certs_file_path)).filter(|path| !path.as_os_str().is_empty());
    let clients = match (keys.tls_allow_insecure_connection, keys.tls_require_client_certificate) {
        (true, must_show) => Clients::Any { must_show },
        (false, true) if trusted.is_none() => return Err(TlsPortError::NobodyTrusted),
        (false, true) => Clients::Required,
        (false, false) => Clients::Wanted,
    };
    let settings = ServerSettings {
        identity,
        trusted,
        clients,
        speaking: Speaking::parse(&keys.tls_protocols, &keys.tls_ciphers)?,
        refresh: Some(Duration::from_secs(u64::from(keys.tls_refresh_seconds))),
        protocols: Vec::new(),
    };
    Ok(ServerTls::new(settings)?)
}

/// Whoever has set these counts on TLS. `has_port`: there is one that offers it.
pub(crate) fn check_counted_on(keys: &Keys, has_port: bool) -> Result<(), TlsPortError> {
    match counted_on(keys) {
        Some(key) if !has_port => Err(TlsPortError::NoPort { key }),
        Some(_) | None => Ok(()),
    }
}

/// One of those keys that is set.
pub(crate) fn counted_on(keys: &Keys) -> Option<&'static str> {
    let counted_on = [
        ("tlsEnabled", keys.tls_enabled),
        ("tlsRequireTrustedClientCertOnConnect", keys.tls_require_client_certificate),
        ("tlsCertificateFilePath", !keys.tls_certificate_file_path.is_empty()),
        ("tlsKeyFilePath", !keys.tls_key_file_path.is_empty()),
    ];
    counted_on.into_iter().find_map(|(key, is_set)| is_set.then_some(key))
}
