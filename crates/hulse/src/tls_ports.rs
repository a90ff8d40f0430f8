//! Converts a server's TLS keys into the TLS settings of its ports.

use std::path::PathBuf;
use std::time::Duration;

use hulse_config::Tls as Keys;
use thiserror::Error;
use tls::{ClientAuth, Identity, ProtocolSettings, ServerSettings, ServerTls, TlsError};

/// The reason why the TLS ports cannot be opened.
#[derive(Debug, Error)]
pub(crate) enum TlsPortError {
    #[error("TLS needs {key}: set it to a PEM file")]
    NoFile { key: &'static str },
    #[error("tlsEnabledWithKeyStore needs tlsKeyStore: set it to a JKS or PKCS12 file")]
    NoKeyStore,
    #[error(
        "{key} needs TLS, but there is no TLS port: set brokerServicePortTls (usually 6651) or webServicePortTls (usually 8443), or remove {key}"
    )]
    NoPort { key: &'static str },
    #[error(
        "tlsRequireTrustedClientCertOnConnect needs tlsTrustCertsFilePath: a PEM file with the CA certificates that verify clients"
    )]
    NoTrustedCertificates,
    #[error("cannot set up TLS")]
    Tls(#[from] TlsError),
}

/// Loads the certificates and builds the TLS settings for a server's ports.
pub(crate) fn server_tls(keys: &Keys) -> Result<ServerTls, TlsPortError> {
    if keys.has_stores.0 == Some(true) && keys.tls_key_file_path.is_empty() {
        return Err(TlsPortError::NoKeyStore);
    }
    tls::set_store_password(&keys.key_store, &keys.key_store_password);
    tls::set_store_password(&keys.trust_store, &keys.trust_store_password);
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
        (true, required) => ClientAuth::Any { required },
        (false, true) if trusted.is_none() => return Err(TlsPortError::NoTrustedCertificates),
        (false, true) => ClientAuth::Required,
        (false, false) => ClientAuth::Optional,
    };
    let settings = ServerSettings {
        identity,
        trusted,
        clients,
        protocol_settings: ProtocolSettings::parse(&keys.tls_protocols, &keys.tls_ciphers)?,
        refresh: Some(Duration::from_secs(u64::from(keys.tls_refresh_seconds))),
        protocols: Vec::new(),
    };
    Ok(ServerTls::new(settings)?)
}

/// Rejects keys that only make sense with TLS if there is no TLS port, because the operator relies on them.
pub(crate) fn check_tls_port_exists(keys: &Keys, has_port: bool) -> Result<(), TlsPortError> {
    match key_requiring_tls(keys) {
        Some(key) if !has_port => Err(TlsPortError::NoPort { key }),
        Some(_) | None => Ok(()),
    }
}

/// Returns the first key that is set and requires a TLS port, if any.
pub(crate) fn key_requiring_tls(keys: &Keys) -> Option<&'static str> {
    let keys_requiring_tls = [
        ("tlsEnabled", keys.tls_enabled),
        ("tlsEnabledWithKeyStore", keys.has_stores.0 == Some(true)),
        ("tlsRequireTrustedClientCertOnConnect", keys.tls_require_client_certificate),
        ("tlsCertificateFilePath", !keys.tls_certificate_file_path.is_empty()),
        ("tlsKeyFilePath", !keys.tls_key_file_path.is_empty()),
    ];
    keys_requiring_tls.into_iter().find_map(|(key, is_set)| is_set.then_some(key))
}
