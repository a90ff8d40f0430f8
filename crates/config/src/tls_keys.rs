//! The TLS keys of `hulse standalone` and `hulse broker`: for their own ports, and for connections to bookies and other
//! brokers.

use super::authentication_keys::AuthenticationConfig;
use super::limit_keys::ClientLimits;
use super::table::{Parse, keys};
use super::{ConfigError, Values};

/// A port, or `None` if the value is empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OptionalPort(pub Option<u16>);

impl Parse for OptionalPort {
    const EXPECTED: &'static str = "a port from 0 to 65535, or an empty value";
    fn parse(text: &str) -> Option<Self> {
        if text.is_empty() { Some(Self(None)) } else { text.parse().ok().map(|port| Self(Some(port))) }
    }
}

/// The format of the files with keys and certificates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreType {
    Pem,
    /// JKS or PKCS12, with a key and its certificates in one file.
    KeyStore,
}

impl Parse for StoreType {
    const EXPECTED: &'static str = "PEM, JKS or PKCS12";
    fn parse(text: &str) -> Option<Self> {
        match text.to_uppercase().as_str() {
            "PEM" => Some(Self::Pem),
            "JKS" | "PKCS12" => Some(Self::KeyStore),
            _ => None,
        }
    }
}

keys! {
    /// The TLS keys of a server's own ports.
    Tls;
    "brokerServicePortTls" broker_service_port_tls: OptionalPort = "", "port", "Port for Pulsar's binary protocol over TLS. 0 picks a free port. If empty, there is no TLS port. Set `brokerServicePort=` as well to close the plaintext port.";
    "tlsEnabled" tls_enabled: bool = "false", "", "Legacy switch for TLS. Set brokerServicePortTls and webServicePortTls instead.";
    "tlsCertificateFilePath" tls_certificate_file_path: String = "", "file", "PEM file with the server's TLS certificate, followed by its intermediate CA certificates.";
    "tlsKeyFilePath" tls_key_file_path: String = "", "file", "PEM file with the server's unencrypted TLS private key.";
    "tlsTrustCertsFilePath" tls_trust_certs_file_path: String = "", "file", "PEM file with the CA certificates that verify client certificates (mTLS). If empty, clients are not asked for a certificate.";
    "tlsEnabledWithKeyStore" has_stores: OptionalBool = "", "", "If true, tlsKeyStore and tlsTrustStore take the place of the PEM files, such as tlsKeyFilePath.";
    "tlsKeyStore" key_store: String = "", "file", "Key store with the server's private key and certificate chain.";
    "tlsKeyStoreType" key_store_type: StoreType = "JKS", "type", "Format of tlsKeyStore. As in Java, JKS and PKCS12 each read both formats.";
    "tlsKeyStorePassword" key_store_password: String = "", "", "Password of tlsKeyStore and of its private key.";
    "tlsTrustStore" trust_store: String = "", "file", "Key store with the CA certificates that verify clients.";
    "tlsTrustStoreType" trust_store_type: StoreType = "JKS", "type", "Format of tlsTrustStore: JKS or PKCS12.";
    "tlsTrustStorePassword" trust_store_password: String = "", "", "Password of tlsTrustStore.";
    "tlsAllowInsecureConnection" tls_allow_insecure_connection: bool = "false", "", "Accept TLS client certificates from untrusted CAs. Such a certificate does not authenticate the client.";
    "tlsRequireTrustedClientCertOnConnect" tls_require_client_certificate: bool = "false", "", "Reject TLS clients that present no certificate (mTLS).";
    "tlsProtocols" tls_protocols: String = "", "names", "Comma-separated TLS versions that the server accepts: TLSv1.3, TLSv1.2. If empty, both are accepted.";
    "tlsCiphers" tls_ciphers: String = "", "names", "Comma-separated TLS cipher suites that the server accepts, such as TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384. If empty, all without known weaknesses are accepted.";
    "webServiceTlsProtocols" web_protocols: String = "", "names", "Comma-separated TLS versions that the HTTPS port accepts. If empty, tlsProtocols is used.";
    "webServiceTlsCiphers" web_ciphers: String = "", "names", "Comma-separated TLS cipher suites that the HTTPS port accepts. If empty, tlsCiphers is used.";
    "tlsCertRefreshCheckDurationSec" tls_refresh_seconds: u32 = "1", "s", "Minimum interval between checks for changes to the TLS certificate and key files. The check runs when a client connects; with 0, it runs for every connection.";
}

impl Tls {
    /// Returns these keys with the TLS versions and cipher suites of the HTTPS port.
    pub fn for_https(&self) -> Tls {
        let or = |own: &String, common: &String| if own.is_empty() { common.clone() } else { own.clone() };
        Tls {
            tls_protocols: or(&self.web_protocols, &self.tls_protocols),
            tls_ciphers: or(&self.web_ciphers, &self.tls_ciphers),
            ..self.clone()
        }
    }
}

/// A boolean, or `None` if the value is empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OptionalBool(pub Option<bool>);

impl Parse for OptionalBool {
    const EXPECTED: &'static str = "true, false or an empty value";
    fn parse(text: &str) -> Option<Self> {
        if text.is_empty() { Some(Self(None)) } else { bool::parse(text).map(|is_on| Self(Some(is_on))) }
    }
}

keys! {
    /// The TLS keys for connections from `hulse broker` to bookies.
    BookieTls;
    "bookkeeperTLSClientAuthentication" is_on: OptionalBool = "", "", "If true, the broker connects to bookies over TLS.";
    "bookkeeperTLSTrustCertsFilePath" trusted: String = "", "file", "PEM file with the CA certificates that verify the TLS certificates of bookies. Required for TLS to bookies.";
    "bookkeeperTLSCertificateFilePath" certificates: String = "", "file", "PEM file with the client certificate that the broker presents to bookies (mTLS), followed by its intermediate CA certificates.";
    "bookkeeperTLSKeyFilePath" key: String = "", "file", "PEM file with the unencrypted private key for bookkeeperTLSCertificateFilePath.";
    "bookkeeperTLSKeyFileType" key_type: StoreType = "PEM", "type", "Format of the broker's client certificate and key for TLS to bookies: PEM, JKS or PKCS12. A key store is given as bookkeeperTLSKeyFilePath.";
    "bookkeeperTLSTrustCertTypes" trusted_type: StoreType = "PEM", "type", "Format of the CA certificate file for TLS to bookies: PEM, JKS or PKCS12.";
    "bookkeeperTLSKeyStorePasswordPath" key_password_file: String = "", "file", "File with the password of the key store for TLS to bookies.";
    "bookkeeperTLSTrustStorePasswordPath" trusted_password_file: String = "", "file", "File with the password of the trust store for TLS to bookies.";
    "bookkeeperTlsCertFilesRefreshDurationSeconds" refresh_seconds: u32 = "1", "s", "Minimum interval between checks for changes to the certificate and key files for TLS to bookies. The check runs when the broker connects to a bookie. 0 stands for one second.";
    "bookkeeper_tlsProviderFactoryClass" factory_class: String = "", "class", "Enables TLS to bookies when set to org.apache.bookkeeper.tls.TLSContextFactory. The certificates are then configured with BookKeeper's own keys: bookkeeper_clientTrustStore, bookkeeper_tlsCertificatePath, bookkeeper_clientKeyStore and bookkeeper_clientKeyStoreType.";
    "bookkeeper_clientTrustStore" factory_trusted: String = "", "file", "PEM file with the CA certificates that verify the TLS certificates of bookies. BookKeeper's name for bookkeeperTLSTrustCertsFilePath.";
    "bookkeeper_tlsCertificatePath" factory_certificates: String = "", "file", "PEM file with the client certificate that the broker presents to bookies. BookKeeper's name for bookkeeperTLSCertificateFilePath.";
    "bookkeeper_clientKeyStore" factory_key: String = "", "file", "PEM file with the private key of the broker's client certificate for bookies. BookKeeper's name for bookkeeperTLSKeyFilePath.";
    "bookkeeper_clientKeyStoreType" factory_key_type: StoreType = "PEM", "type", "Format of the broker's client certificate and key for TLS to bookies. BookKeeper's name for bookkeeperTLSKeyFileType.";
}

keys! {
    /// The TLS keys for outgoing connections to the brokers of a cluster. `hulse standalone` has no other brokers to
    /// connect to.
    BrokerClientTls;
    "brokerClientTlsEnabled" is_on: OptionalBool = "", "", "If true, the brokers of a cluster connect to each other over TLS only.";
    "brokerClientTrustCertsFilePath" trusted: String = "", "file", "PEM file with the CA certificates that verify the brokers to which this process connects. If empty, the system's CA certificates are used.";
    "brokerClientCertificateFilePath" certificates: String = "", "file", "PEM file with the client certificate that this process presents to brokers (mTLS), followed by its intermediate CA certificates.";
    "brokerClientKeyFilePath" key: String = "", "file", "PEM file with the unencrypted private key for brokerClientCertificateFilePath.";
    "brokerClientTlsEnabledWithKeyStore" has_stores: OptionalBool = "", "", "If true, brokerClientTlsKeyStore and brokerClientTlsTrustStore take the place of the PEM files, such as brokerClientKeyFilePath.";
    "brokerClientTlsKeyStore" key_store: String = "", "file", "Key store with this process's private key and certificate chain.";
    "brokerClientTlsKeyStoreType" key_store_type: StoreType = "JKS", "type", "Format of brokerClientTlsKeyStore. As in Java, JKS and PKCS12 each read both formats.";
    "brokerClientTlsKeyStorePassword" key_store_password: String = "", "", "Password of brokerClientTlsKeyStore and of its private key.";
    "brokerClientTlsTrustStore" trust_store: String = "", "file", "Key store with the CA certificates that verify brokers.";
    "brokerClientTlsTrustStoreType" trust_store_type: StoreType = "JKS", "type", "Format of brokerClientTlsTrustStore: JKS or PKCS12.";
    "brokerClientTlsTrustStorePassword" trust_store_password: String = "", "", "Password of brokerClientTlsTrustStore.";
    "brokerClientTlsProtocols" protocols: String = "", "names", "Comma-separated TLS versions for outgoing connections to brokers: TLSv1.3, TLSv1.2. If empty, both are allowed.";
    "brokerClientTlsCiphers" ciphers: String = "", "names", "Comma-separated TLS cipher suites for outgoing connections to brokers. If empty, all without known weaknesses are allowed.";
    "tlsHostnameVerificationEnabled" checks_host: OptionalBool = "", "", "Verify that a broker's TLS certificate matches its host name on outgoing connections. The check is on unless this key is false, which is Pulsar's default.";
}

/// The configuration of a server's client-facing ports: TLS, limits and authentication.
pub struct ListenerConfig {
    pub tls: Tls,
    pub limits: ClientLimits,
    pub authentication: AuthenticationConfig,
    pub broker_client_tls: BrokerClientTls,
    /// Whether the plaintext binary-protocol port is open. As in Pulsar, `brokerServicePort=` leaves only the TLS port
    /// open.
    pub has_plaintext_port: bool,
    /// Whether the plaintext HTTP port is open. `webServicePort=` leaves only the HTTPS port open.
    pub has_plaintext_web_port: bool,
}

impl ListenerConfig {
    /// Parses the keys of the client-facing ports. A plaintext port is closed only if its TLS port is set.
    pub fn parse(values: &Values) -> Result<ListenerConfig, ConfigError> {
        let (mut tls, limits) = (Tls::parse(values)?, ClientLimits::parse(values)?);
        if has_stores(values, ("tlsEnabledWithKeyStore", tls.has_stores), ["tlsKeyStore", "tlsTrustStore"])? {
            (tls.tls_certificate_file_path, tls.tls_key_file_path) = (tls.key_store.clone(), tls.key_store.clone());
            tls.tls_trust_certs_file_path = tls.trust_store.clone();
        }
        let mut client = BrokerClientTls::parse(values)?;
        let stores = ["brokerClientTlsKeyStore", "brokerClientTlsTrustStore"];
        if has_stores(values, ("brokerClientTlsEnabledWithKeyStore", client.has_stores), stores)? {
            (client.certificates, client.key) = (client.key_store.clone(), client.key_store.clone());
            client.trusted = client.trust_store.clone();
        }
        let is_open = |key, tls: OptionalPort| values.text(key) != Some("") || tls.0.is_none();
        Ok(ListenerConfig {
            has_plaintext_port: is_open("brokerServicePort", tls.broker_service_port_tls),
            has_plaintext_web_port: is_open("webServicePort", limits.web_service_port_tls),
            tls,
            limits,
            authentication: AuthenticationConfig::parse(values)?,
            broker_client_tls: client,
        })
    }
}

/// Returns whether key stores replace the PEM files. A store without its switch is an error, because the intent is unclear.
fn has_stores(
    values: &Values,
    (switch, is_on): (&'static str, OptionalBool),
    stores: [&'static str; 2],
) -> Result<bool, ConfigError> {
    match stores.into_iter().find(|key| values.text(key).is_some_and(|file| !file.is_empty())) {
        Some(key) if is_on.0.is_none() => Err(ConfigError::SwitchNotSet { key, switch }),
        _ => Ok(is_on.0 == Some(true)),
    }
}
