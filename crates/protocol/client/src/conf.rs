//! Reads `client.conf`, the file in which Pulsar's command-line tools keep a cluster's address, TLS and authentication
//! settings.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use thiserror::Error;
use tls::{ClientSettings, ClientTls, Identity, TlsError};

use crate::address::ServiceUrl;
use crate::client::ClientOptions;
use crate::credentials::{Credentials, PluginError};

/// The values of a `client.conf` file, with command-line overrides applied. Its `Debug` output shows only the keys, not
/// the values.
#[derive(Clone, Default)]
pub struct ClientConf {
    values: BTreeMap<String, String>,
}

/// An error in the client configuration.
#[derive(Debug, Error)]
pub enum ConfError {
    #[error("cannot read {}", path.display())]
    File { path: PathBuf, source: std::io::Error },
    #[error("cannot parse line {line} of {}: expected KEY=VALUE in UTF-8", path.display())]
    Line { path: PathBuf, line: usize },
    /// A security-relevant key is set that this client does not implement.
    #[error("{key} is not supported: {hint}")]
    Unsupported { key: &'static str, hint: &'static str },
    #[error("{key}={value} is not allowed: expected {expected}")]
    Value { key: &'static str, value: String, expected: &'static str },
    #[error(
        "{} is not set: a TLS client certificate and its private key must be set together",
        if *has_certificate { "tlsKeyFilePath" } else { "tlsCertificateFilePath" }
    )]
    IncompleteIdentity { has_certificate: bool },
    #[error("cannot use a TLS client certificate (mTLS) with {url}: use the pulsar+ssl:// address of the cluster")]
    CertificateWithoutTls { url: ServiceUrl },
    #[error(transparent)]
    Plugin(#[from] PluginError),
    #[error("cannot set up TLS")]
    Tls(#[from] TlsError),
}

/// The path at which Pulsar's tools look for the file, relative to their installation directory.
const DEFAULT_PATH: &str = "conf/client.conf";

const PROXY: &str = "remove it, and set brokerServiceUrl to the address of the proxy";
const KEY_STORES: &str = "remove it, and provide certificates as PEM files: tlsTrustCertsFilePath, tlsCertificateFilePath, tlsKeyFilePath. To convert a key store, run `keytool -importkeystore … -deststoretype PKCS12`, then `openssl pkcs12 -nodes`";
const SSL_FACTORY: &str = "org.apache.pulsar.common.util.DefaultPulsarSslFactory";

impl ClientConf {
    /// Reads the file `named`, else the file given by the first of the environment `variables` that is set, else
    /// `conf/client.conf` if it exists. If there is no file, the configuration is empty.
    ///
    /// # Errors
    /// [`ConfError::File`] if the chosen file is missing or unreadable; [`ConfError::Line`] if it cannot be parsed.
    pub fn find(named: Option<&Path>, variables: &[&str]) -> Result<Self, ConfError> {
        let from_environment = || variables.iter().find_map(std::env::var_os).filter(|path| !path.is_empty());
        let named = named.map(Path::to_owned).or_else(|| from_environment().map(PathBuf::from));
        let path = match named {
            Some(path) => path,
            None if Path::new(DEFAULT_PATH).is_file() => DEFAULT_PATH.into(),
            None => return Ok(ClientConf::default()),
        };
        match std::fs::read(&path) {
            Ok(bytes) => Self::parse(&bytes).map_err(|line| ConfError::Line { path, line }),
            Err(source) => Err(ConfError::File { path, source }),
        }
    }

    /// Parses the contents of a file. The error is the number of the first invalid line.
    pub fn parse(bytes: &[u8]) -> Result<Self, usize> {
        Ok(ClientConf { values: java_properties::parse(bytes)?.into_iter().collect() })
    }

    /// Overrides the file's value for `key` with a command-line option. `None` means that the option was not given and
    /// changes nothing.
    pub fn set(&mut self, key: &str, value: Option<String>) {
        if let Some(value) = value {
            self.values.insert(key.to_owned(), value);
        }
    }

    /// Returns the trimmed value of `key`, or `None` if it is missing or empty.
    pub fn value(&self, key: &str) -> Option<&str> {
        self.values.get(key).map(|value| value.trim()).filter(|value| !value.is_empty())
    }

    /// Returns the service URL of the binary protocol. As in Pulsar, the HTTP URL is the fallback.
    pub fn service_url(&self) -> Option<&str> {
        ["brokerServiceUrl", "webServiceUrl", "serviceUrl"].into_iter().find_map(|key| self.value(key))
    }

    /// Builds credentials from `authPlugin` and `authParams`.
    ///
    /// # Errors
    /// [`ConfError::Plugin`] if the plugin is unsupported or its parameters are invalid.
    pub fn credentials(&self) -> Result<Credentials, ConfError> {
        let value = |key| self.value(key).unwrap_or_default();
        Ok(Credentials::from_plugin(value("authPlugin"), value("authParams"))?)
    }

    /// Builds the TLS configuration: the trusted certificates and the client certificate for mTLS.
    ///
    /// # Errors
    /// [`ConfError`] if a setting is invalid. An unsupported security setting is rejected instead of ignored.
    pub fn tls(&self, credentials: &Credentials) -> Result<ClientTls, ConfError> {
        if self.flag("useKeyStoreTls")? == Some(true) {
            return Err(ConfError::Unsupported { key: "useKeyStoreTls", hint: KEY_STORES });
        }
        if self.value("sslFactoryPlugin").is_some_and(|class| class != SSL_FACTORY) {
            return Err(ConfError::Unsupported {
                key: "sslFactoryPlugin",
                hint: "remove it, the built-in TLS implementation needs no plugin",
            });
        }
        let path = |key| self.value(key).map(PathBuf::from);
        let identity = match (path("tlsCertificateFilePath"), path("tlsKeyFilePath")) {
            (Some(certificates), Some(key)) => Some(Identity { certificates, key }),
            (None, None) => None,
            (certificates, _) => return Err(ConfError::IncompleteIdentity { has_certificate: certificates.is_some() }),
        };
        Ok(ClientTls::new(ClientSettings {
            trusted: path("tlsTrustCertsFilePath"),
            identity: credentials.certificate().cloned().or(identity),
            checks_host: self.flag("tlsEnableHostnameVerification")?.unwrap_or(true),
            allow_insecure: self.flag("tlsAllowInsecureConnection")?.unwrap_or(false),
            ..ClientSettings::default()
        })?)
    }

    /// Builds the options for a client of the cluster at `url`.
    ///
    /// # Errors
    /// [`ConfError`] if a proxy, TLS or authentication setting is invalid or unsupported.
    pub fn options(&self, url: &ServiceUrl) -> Result<ClientOptions, ConfError> {
        if self.value("proxyServiceUrl").is_some() {
            return Err(ConfError::Unsupported { key: "proxyServiceUrl", hint: PROXY });
        }
        let credentials = self.credentials()?;
        let tls = match url.is_tls() {
            true => Some(self.tls(&credentials)?),
            false if credentials.certificate().is_some() => {
                return Err(ConfError::CertificateWithoutTls { url: url.clone() });
            }
            false => None,
        };
        Ok(ClientOptions { tls, credentials, ..ClientOptions::default() })
    }

    fn flag(&self, key: &'static str) -> Result<Option<bool>, ConfError> {
        match self.value(key) {
            None => Ok(None),
            Some(value) => match value.to_ascii_lowercase().parse() {
                Ok(flag) => Ok(Some(flag)),
                Err(_) => Err(ConfError::Value { key, value: value.to_owned(), expected: "true or false" }),
            },
        }
    }
}

impl fmt::Debug for ClientConf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.values.keys()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::{ClientConf, ServiceUrl};

    /// The values in the `client.conf` that Pulsar ships.
    const SHIPPED: &str = "webServiceUrl=http://localhost:8080/\nbrokerServiceUrl=pulsar://localhost:6650/\nauthPlugin=\nauthParams=\n\
        tlsAllowInsecureConnection=false\ntlsEnableHostnameVerification=false\ntlsTrustCertsFilePath=\ntlsCertificateFilePath=\n\
        tlsKeyFilePath=\nuseKeyStoreTls=false\ntlsTrustStoreType=JKS\ntlsTrustStorePath=\ntlsTrustStorePassword=\n\
        tlsKeyStoreType=JKS\ntlsKeyStorePath=\ntlsKeyStorePassword=\nwebserviceTlsProvider=\nproxyServiceUrl=\nproxyProtocol=\n";

    fn conf(more: &str) -> ClientConf {
        ClientConf::parse(format!("{SHIPPED}{more}").as_bytes()).unwrap()
    }

    #[test]
    fn settings_are_applied_or_rejected() {
        let trusted = "tlsTrustCertsFilePath=/no/ca.pem";
        for (url, more, expected) in [
            ("pulsar://a", "", Ok("Credentials(none) in clear")),
            ("pulsar://a", "authPlugin=token\nauthParams=s3cret", Ok("Credentials(token) in clear")),
            // As in Pulsar, trusted certificates are ignored on a plaintext connection.
            ("pulsar://a", trusted, Ok("Credentials(none) in clear")),
            ("pulsar+ssl://a", "tlsAllowInsecureConnection=true", Ok("Credentials(none) over TLS")),
            ("pulsar+ssl://a", trusted, Err("cannot read `/no/ca.pem`")),
            ("pulsar+ssl://a", "tlsAllowInsecureConnection=yes", Err("expected true or false")),
            ("pulsar+ssl://a", "useKeyStoreTls=true", Err("openssl pkcs12")),
            ("pulsar+ssl://a", "sslFactoryPlugin=com.example.Own", Err("sslFactoryPlugin is not supported")),
            ("pulsar+ssl://a", "tlsKeyFilePath=/k.pem", Err("tlsCertificateFilePath is not set")),
            ("pulsar://a", "proxyServiceUrl=pulsar+ssl://p", Err("set brokerServiceUrl to the address of the proxy")),
            ("pulsar://a", "authPlugin=tls\nauthParams=tlsCertFile:/c,tlsKeyFile:/k", Err("pulsar+ssl://")),
            (
                "pulsar://a",
                "authPlugin=com.example.Own\nauthParams=s3cret",
                Err("expected token, basic, tls or oauth2"),
            ),
        ] {
            let conf = conf(more);
            assert!(!format!("{conf:?}").contains("s3cret"));
            match (conf.options(&url.parse::<ServiceUrl>().unwrap()), expected) {
                (Ok(options), Ok(expected)) => {
                    let how = if options.tls.is_some() { "over TLS" } else { "in clear" };
                    assert_eq!(format!("{:?} {how}", options.credentials), expected, "{more}");
                }
                (Err(error), Err(expected)) => {
                    let source = std::error::Error::source(&error).map(ToString::to_string).unwrap_or_default();
                    let text = format!("{error} {source}");
                    assert!(text.contains(expected) && !text.contains("s3cret"), "{text}");
                }
                (got, expected) => panic!("{more}: {got:?} instead of {expected:?}"),
            }
        }
    }

    #[test]
    fn options_override_the_service_url() {
        let mut conf = conf("");
        assert_eq!(conf.service_url(), Some("pulsar://localhost:6650/"));
        conf.set("brokerServiceUrl", None);
        conf.set("brokerServiceUrl", Some("pulsar://b".to_owned()));
        assert_eq!(conf.service_url(), Some("pulsar://b"));
        conf.set("brokerServiceUrl", Some(String::new()));
        assert_eq!(conf.service_url(), Some("http://localhost:8080/"));
        assert_eq!(ClientConf::default().service_url(), None);
    }

    #[test]
    fn an_explicit_file_must_exist() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("client.conf");
        assert!(ClientConf::find(Some(&path), &[]).unwrap_err().to_string().starts_with("cannot read "));
        std::fs::write(&path, "a=1\n=2").unwrap();
        assert!(ClientConf::find(Some(&path), &[]).unwrap_err().to_string().starts_with("cannot parse line 2 of "));
        std::fs::write(&path, "a=1\n").unwrap();
        assert_eq!(ClientConf::find(Some(&path), &[]).unwrap().value("a"), Some("1"));
    }
}
