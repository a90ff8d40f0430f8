//! Keys about TLS of a broker, in `hulse standalone` and `hulse broker` alike: what its ports offer.

use super::identity_keys::Guard;
use super::table::{Parse, keys};
use super::web_keys::Strangers;
use super::{ConfigError, Values};

/// A port that may not be there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OptionalPort(pub Option<u16>);

impl Parse for OptionalPort {
    const EXPECTED: &'static str = "a port from 0 to 65535, or nothing";
    fn parse(text: &str) -> Option<Self> {
        if text.is_empty() { Some(Self(None)) } else { text.parse().ok().map(|port| Self(Some(port))) }
    }
}

keys! {
    /// What the ports offer.
    Tls;
    "brokerServicePortTls" broker_service_port_tls: OptionalPort = "", "port", "binary protocol over TLS; 0 takes a free port; empty: none. With `brokerServicePort=` there is no port in clear text beside it";
    "tlsEnabled" tls_enabled: bool = "false", "", "older than the ports for TLS, which are set instead";
    "tlsCertificateFilePath" tls_certificate_file_path: String = "", "file", "this broker's certificate, then those that lead to its authority, in PEM";
    "tlsKeyFilePath" tls_key_file_path: String = "", "file", "its private key, in PEM and not encrypted";
    "tlsTrustCertsFilePath" tls_trust_certs_file_path: String = "", "file", "authorities of the clients' certificates, in PEM; empty: clients are not asked for any";
    "tlsAllowInsecureConnection" tls_allow_insecure_connection: bool = "false", "", "clients may show certificates of other authorities, which tell nothing about them";
    "tlsRequireTrustedClientCertOnConnect" tls_require_client_certificate: bool = "false", "", "clients without a certificate are turned away";
    "tlsProtocols" tls_protocols: String = "", "names", "of TLSv1.3,TLSv1.2; empty: both";
    "tlsCiphers" tls_ciphers: String = "", "names", "of the ciphers that may be used, such as TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384; empty: all without known weaknesses";
    "webServiceTlsProtocols" web_protocols: String = "", "names", "for HTTPS; empty: as tlsProtocols";
    "webServiceTlsCiphers" web_ciphers: String = "", "names", "for HTTPS; empty: as tlsCiphers";
    "tlsCertRefreshCheckDurationSec" tls_refresh_seconds: u32 = "300", "s", "how often the files are looked at again, when somebody connects; 0: each time";
}

impl Tls {
    /// With the versions and ciphers of the port for HTTPS.
    pub fn of_web(&self) -> Tls {
        let or = |own: &String, common: &String| if own.is_empty() { common.clone() } else { own.clone() };
        Tls {
            tls_protocols: or(&self.web_protocols, &self.tls_protocols),
            tls_ciphers: or(&self.web_ciphers, &self.tls_ciphers),
            ..self.clone()
        }
    }
}

/// What a key says that may be left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Switch(pub Option<bool>);

impl Parse for Switch {
    const EXPECTED: &'static str = "true or false, or nothing";
    fn parse(text: &str) -> Option<Self> {
        if text.is_empty() { Some(Self(None)) } else { bool::parse(text).map(|is_on| Self(Some(is_on))) }
    }
}

keys! {
    /// How `hulse broker` reaches bookies.
    BookieTls;
    "bookkeeperTLSClientAuthentication" is_on: Switch = "", "", "true: bookies are reached with TLS";
    "bookkeeperTLSTrustCertsFilePath" trusted: String = "", "file", "authorities of the bookies' certificates, in PEM; has to be set for it";
    "bookkeeperTLSCertificateFilePath" certificates: String = "", "file", "this broker's certificate for bookies that ask for one, then those that lead to its authority, in PEM";
    "bookkeeperTLSKeyFilePath" key: String = "", "file", "its private key, in PEM and not encrypted";
    "bookkeeperTLSKeyFileType" key_type: String = "PEM", "type", "of certificate and key: only PEM is possible";
    "bookkeeperTLSTrustCertTypes" trusted_type: String = "PEM", "type", "of the authorities' file: only PEM is possible";
    "bookkeeperTlsCertFilesRefreshDurationSeconds" refresh_seconds: u32 = "300", "s", "how often the files are looked at again, when a bookie is connected to; 0: never";
    "bookkeeper_tlsProviderFactoryClass" factory_class: String = "", "class", "org.apache.bookkeeper.tls.TLSContextFactory: the same, as BookKeeper calls it, with the next four";
    "bookkeeper_clientTrustStore" factory_trusted: String = "", "file", "as bookkeeperTLSTrustCertsFilePath";
    "bookkeeper_tlsCertificatePath" factory_certificates: String = "", "file", "as bookkeeperTLSCertificateFilePath";
    "bookkeeper_clientKeyStore" factory_key: String = "", "file", "as bookkeeperTLSKeyFilePath";
    "bookkeeper_clientKeyStoreType" factory_key_type: String = "PEM", "type", "as bookkeeperTLSKeyFileType";
}

keys! {
    /// How brokers of a cluster reach each other. `hulse standalone` has no others.
    Between;
    "brokerClientTlsEnabled" is_on: Switch = "", "", "true: brokers of a cluster reach each other with TLS only";
    "brokerClientTrustCertsFilePath" trusted: String = "", "file", "authorities of their certificates, in PEM; empty: those that the system trusts";
    "brokerClientCertificateFilePath" certificates: String = "", "file", "the certificate that is shown to other brokers, then those that lead to its authority, in PEM";
    "brokerClientKeyFilePath" key: String = "", "file", "its private key, in PEM and not encrypted";
    "brokerClientTlsProtocols" protocols: String = "", "names", "as tlsProtocols";
    "brokerClientTlsCiphers" ciphers: String = "", "names", "as tlsCiphers";
    "tlsHostnameVerificationEnabled" checks_host: Switch = "", "", "false: certificates of other brokers need not name their hosts (the original's default)";
}

/// Which ports a broker has for its clients.
pub struct Offer {
    pub tls: Tls,
    pub strangers: Strangers,
    pub guard: Guard,
    pub between: Between,
    /// `brokerServicePort=` is how operators of the original leave only the port for TLS open.
    pub has_clear_port: bool,
    /// The same with `webServicePort=`.
    pub has_clear_web_port: bool,
}

impl Offer {
    pub fn parse(values: &Values) -> Result<Offer, ConfigError> {
        let (tls, strangers) = (Tls::parse(values)?, Strangers::parse(values)?);
        let is_open = |key, tls: OptionalPort| values.text(key) != Some("") || tls.0.is_none();
        Ok(Offer {
            has_clear_port: is_open("brokerServicePort", tls.broker_service_port_tls),
            has_clear_web_port: is_open("webServicePort", strangers.web_service_port_tls),
            tls,
            strangers,
            guard: Guard::parse(values)?,
            between: Between::parse(values)?,
        })
    }
}
