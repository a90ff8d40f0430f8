//! TLS settings and credentials for the outgoing connections of a broker or proxy to bookies and brokers. A switch is
//! the boolean configuration key that enables TLS for one kind of connection.

use std::path::PathBuf;
use std::time::Duration;

use client::{ClientOptions, Credentials};
use hulse_config::{BookieTls, BrokerClientTls, StoreType, limit};
use thiserror::Error;
use tls::{ClientSettings, ClientTls, Identity, ProtocolSettings, TlsError};

/// An invalid combination of TLS keys, or an unusable certificate or key file.
#[derive(Debug, Error)]
pub(crate) enum OutboundTlsError {
    #[error("{key} is set, but {switch} is not set: set it to true or to false to enable or disable TLS")]
    SwitchNotSet { key: &'static str, switch: &'static str },
    #[error("TLS to bookies needs the CA certificates that verify them: set bookkeeperTLSTrustCertsFilePath (PEM)")]
    NoTrustedCertificates,
    #[error("{set} is set, but not {missing}: a client certificate and its private key must be set together")]
    IncompleteIdentity { set: &'static str, missing: &'static str },
    #[error("cannot set up TLS for connections to {whom}")]
    Tls { whom: &'static str, source: TlsError },
    #[error(
        "brokerClientAuthenticationPlugin authenticates with a client certificate, which needs TLS: set {switch}=true"
    )]
    Certificate { switch: &'static str },
}

/// A key with its value.
type KeyValue<'a> = (&'static str, &'a str);

/// Builds the TLS client for connections to bookies. Returns `None` if they are in plaintext.
pub(crate) fn to_bookies(keys: &BookieTls) -> Result<Option<ClientTls>, OutboundTlsError> {
    let either = |key: &'static str, one, other| (key, if str::is_empty(one) { other } else { one });
    let trusted = either("bookkeeperTLSTrustCertsFilePath", &keys.trusted, &keys.factory_trusted);
    let certificates = either("bookkeeperTLSCertificateFilePath", &keys.certificates, &keys.factory_certificates);
    let key = either("bookkeeperTLSKeyFilePath", &keys.key, &keys.factory_key);
    if keys.factory_class.is_empty()
        && !is_on(("bookkeeperTLSClientAuthentication", keys.is_on.0), &[trusted, certificates, key])?
    {
        return Ok(None);
    }
    let failed = |source| OutboundTlsError::Tls { whom: "bookies", source };
    tls::read_store_password(key.1, &keys.key_password_file).map_err(failed)?;
    tls::read_store_password(trusted.1, &keys.trusted_password_file).map_err(failed)?;
    let is_store = [keys.key_type, keys.factory_key_type].contains(&StoreType::KeyStore);
    let certificates = if is_store { key } else { certificates };
    let settings = ClientSettings {
        trusted: Some(file(trusted).ok_or(OutboundTlsError::NoTrustedCertificates)?),
        identity: identity(certificates, key)?,
        refresh: limit(keys.refresh_seconds).map(|seconds| Duration::from_secs(u64::from(seconds))),
        ..ClientSettings::default()
    };
    Ok(Some(ClientTls::new(settings).map_err(failed)?))
}

/// Builds the options for HTTP and binary-protocol connections to other brokers. `credentials` authenticate this broker
/// to them.
pub(crate) fn to_brokers(keys: &BrokerClientTls, credentials: Credentials) -> Result<ClientOptions, OutboundTlsError> {
    to_brokers_with_switch(("brokerClientTlsEnabled", keys.is_on.0), keys, credentials)
}

/// Like [`to_brokers`], but `switch` is the key that enables TLS, with its value.
pub(crate) fn to_brokers_with_switch(
    switch: (&'static str, Option<bool>),
    keys: &BrokerClientTls,
    credentials: Credentials,
) -> Result<ClientOptions, OutboundTlsError> {
    let trusted = ("brokerClientTrustCertsFilePath", keys.trusted.as_str());
    let certificates = ("brokerClientCertificateFilePath", keys.certificates.as_str());
    let key = ("brokerClientKeyFilePath", keys.key.as_str());
    if !is_on(switch, &[trusted, certificates, key])? {
        return match credentials.certificate() {
            Some(_) => Err(OutboundTlsError::Certificate { switch: switch.0 }),
            None => Ok(ClientOptions { credentials, ..ClientOptions::default() }),
        };
    }
    tls::set_store_password(&keys.key_store, &keys.key_store_password);
    tls::set_store_password(&keys.trust_store, &keys.trust_store_password);
    let failed = |source| OutboundTlsError::Tls { whom: "other brokers", source };
    let settings = ClientSettings {
        trusted: file(trusted),
        identity: credentials.certificate().cloned().or(identity(certificates, key)?),
        checks_host: keys.checks_host.0.unwrap_or(true),
        protocol_settings: ProtocolSettings::parse(&keys.protocols, &keys.ciphers).map_err(failed)?,
        ..ClientSettings::default()
    };
    Ok(ClientOptions { tls: Some(ClientTls::new(settings).map_err(failed)?), credentials, ..ClientOptions::default() })
}

/// Returns whether TLS is enabled. A TLS file without its switch is an error, because the intent is unclear; Pulsar
/// would silently use plaintext.
fn is_on((switch, is_on): (&'static str, Option<bool>), details: &[KeyValue<'_>]) -> Result<bool, OutboundTlsError> {
    match details.iter().find(|(_, value)| is_on.is_none() && !value.is_empty()) {
        Some((key, _)) => Err(OutboundTlsError::SwitchNotSet { key, switch }),
        None => Ok(is_on == Some(true)),
    }
}

fn identity(certificates: KeyValue<'_>, key: KeyValue<'_>) -> Result<Option<Identity>, OutboundTlsError> {
    match (file(certificates), file(key)) {
        (None, None) => Ok(None),
        (Some(certificates), Some(key)) => Ok(Some(Identity { certificates, key })),
        (Some(_), None) => Err(OutboundTlsError::IncompleteIdentity { set: certificates.0, missing: key.0 }),
        (None, Some(_)) => Err(OutboundTlsError::IncompleteIdentity { set: key.0, missing: certificates.0 }),
    }
}

fn file((_, path): KeyValue<'_>) -> Option<PathBuf> {
    (!path.is_empty()).then(|| PathBuf::from(path))
}

#[cfg(test)]
mod tests {
    use super::*;
    use hulse_config::{ProcessKind, Values};

    /// Checks that the keys in `sets` give the expected error, or enable TLS as expected.
    fn check(sets: &str, expected: Result<bool, &str>, configure: impl Fn(&Values) -> Result<bool, OutboundTlsError>) {
        let given: Vec<String> = sets.split_whitespace().map(str::to_owned).collect();
        let values = Values::collect(ProcessKind::Broker, None, std::iter::empty(), &given).unwrap();
        match (configure(&values), expected) {
            (Ok(uses_tls), Ok(expected)) => assert_eq!(uses_tls, expected, "{sets}"),
            (Err(error), Err(expected)) => {
                let message = cli_common::chain(&error);
                assert!(message.contains(expected), "{message}");
            }
            (found, _) => panic!("{sets}: {found:?}"),
        }
    }

    #[test]
    fn when_bookies_are_reached_with_tls() {
        let (on, trusted) = ("bookkeeperTLSClientAuthentication=true", "bookkeeperTLSTrustCertsFilePath=/none/ca.pem");
        let class = "bookkeeper_tlsProviderFactoryClass=org.apache.bookkeeper.tls.TLSContextFactory";
        for (sets, expected) in [
            ("", Ok(false)),
            (&*format!("bookkeeperTLSClientAuthentication=false {trusted}"), Ok(false)),
            (trusted, Err("set it to true or to false")),
            (on, Err("bookkeeperTLSTrustCertsFilePath (PEM)")),
            (&*format!("{on} {trusted}"), Err("`/none/ca.pem`")),
            (&*format!("{on} {trusted} bookkeeperTLSKeyStorePasswordPath=/none/p"), Err("`/none/p`")),
            (&*format!("{on} {trusted} bookkeeperTLSKeyFilePath=/k"), Err("not bookkeeperTLSCertificateFilePath")),
            (&*format!("{class} bookkeeper_clientTrustStore=/none/b.pem"), Err("`/none/b.pem`")),
        ] {
            check(sets, expected, |values| Ok(to_bookies(&BookieTls::parse(values).unwrap())?.is_some()));
        }
    }

    #[test]
    fn how_other_brokers_are_reached() {
        let (on, trusted) = ("brokerClientTlsEnabled=true", "brokerClientTrustCertsFilePath=/none/ca.pem");
        for (sets, expected) in [
            ("", Ok(false)),
            (trusted, Err("set it to true or to false")),
            (&*format!("{on} {trusted}"), Err("`/none/ca.pem`")),
            (&*format!("{on} {trusted} brokerClientTlsProtocols=TLSv1"), Err("TLSv1.3, TLSv1.2")),
            (&*format!("{on} {trusted} brokerClientCertificateFilePath=/c"), Err("not brokerClientKeyFilePath")),
        ] {
            check(sets, expected, |values| {
                Ok(to_brokers(&BrokerClientTls::parse(values).unwrap(), Credentials::default())?.tls.is_some())
            });
        }
        let shown = Credentials::from_plugin("tls", "tlsCertFile:/c,tlsKeyFile:/k").unwrap();
        let refused = to_brokers(&BrokerClientTls::parse(&Values::default()).unwrap(), shown).unwrap_err();
        assert!(refused.to_string().contains("brokerClientTlsEnabled=true"), "{refused}");
    }
}
