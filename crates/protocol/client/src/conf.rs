//! `client.conf`: where a cluster is and how one gets in, as the original's tools keep it.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use thiserror::Error;
use tls::{ClientSettings, ClientTls, Identity, TlsError};

use crate::address::ServiceUrl;
use crate::client::ClientOptions;
use crate::credentials::{Credentials, PluginError};

/// The values of a file, and what a command line has put over them. Its text shows the keys, not the values.
#[derive(Clone, Default)]
pub struct ClientConf {
    values: BTreeMap<String, String>,
}

/// Why a cluster cannot be reached with these settings.
#[derive(Debug, Error)]
pub enum ConfError {
    #[error("cannot read {}", path.display())]
    File { path: PathBuf, source: std::io::Error },
    #[error("cannot parse line {line} of {}: expected KEY=VALUE", path.display())]
    Line { path: PathBuf, line: usize },
    #[error("there is no context `{name}` (known: {known}): write its client.conf to {}", path.display())]
    Context { name: String, path: PathBuf, known: String },
    #[error("a file and a context are named: leave one of them out")]
    Both,
    /// A key that protects and that nothing here acts on.
    #[error("{key} is not supported: {way_out}")]
    Absent { key: &'static str, way_out: &'static str },
    #[error("{key}={value} is not allowed: expected {expected}")]
    Value { key: &'static str, value: String, expected: &'static str },
    #[error(
        "{} is not set: a certificate is shown with its key",
        if *has_certificate { "tlsKeyFilePath" } else { "tlsCertificateFilePath" }
    )]
    Half { has_certificate: bool },
    #[error("a certificate cannot be shown to {url}: use the pulsar+ssl:// address of the cluster")]
    Clear { url: ServiceUrl },
    #[error(transparent)]
    Plugin(#[from] PluginError),
    #[error("cannot speak TLS")]
    Tls(#[from] TlsError),
}

/// Where the original's tools look, from their folder.
const PLACE: &str = "conf/client.conf";

const PROXY: &str = "leave it out, and name the proxy itself as brokerServiceUrl";
const KEY_STORES: &str = "leave it out, and give certificates as PEM files: tlsTrustCertsFilePath, tlsCertificateFilePath, tlsKeyFilePath. \
                          `keytool -importkeystore … -deststoretype PKCS12`, then `openssl pkcs12 -nodes`, makes them of a key store";
const SSL_FACTORY: &str = "org.apache.pulsar.common.util.DefaultPulsarSslFactory";

impl ClientConf {
    /// Reads the file that is `named`, or that the first of these environment `variables` names, or `conf/client.conf` where there is
    /// one. Without any there are no values.
    ///
    /// # Errors
    /// [`ConfError::File`], [`ConfError::Line`]: a file that is named must be there.
    pub fn find(named: Option<&Path>, variables: &[&str]) -> Result<Self, ConfError> {
        let of_variables = || variables.iter().find_map(std::env::var_os).filter(|path| !path.is_empty());
        let named = named.map(Path::to_owned).or_else(|| of_variables().map(PathBuf::from));
        let path = match named {
            Some(path) => path,
            None if Path::new(PLACE).is_file() => PLACE.into(),
            None => return Ok(ClientConf::default()),
        };
        match std::fs::read(&path) {
            Ok(bytes) => Self::parse(&bytes).map_err(|line| ConfError::Line { path, line }),
            Err(source) => Err(ConfError::File { path, source }),
        }
    }

    /// The same with a context, which is named or stands in `$HULSE_CONTEXT`: the file `NAME.conf` in the user's folder of contexts. What
    /// is named counts more than any variable.
    ///
    /// # Errors
    /// Also [`ConfError::Context`], [`ConfError::Both`]: no other cluster is taken instead.
    pub fn choose(file: Option<&Path>, context: Option<&str>, variables: &[&str]) -> Result<Self, ConfError> {
        let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
        let name = match (file, context, variable("HULSE_CONTEXT")) {
            (Some(_), Some(_), _) => return Err(ConfError::Both),
            (Some(_), None, _) | (None, None, None) => return Self::find(file, variables),
            (None, Some(name), _) => name.to_owned(),
            (None, None, Some(name)) => name,
        };
        let usual = || std::env::home_dir().unwrap_or_default().join(".config");
        let folder = variable("XDG_CONFIG_HOME").map_or_else(usual, PathBuf::from).join("hulse/contexts");
        let path = folder.join(format!("{name}.conf"));
        if path.exists() {
            return Self::find(Some(&path), &[]);
        }
        let files = std::fs::read_dir(folder).into_iter().flatten().flatten();
        let mut names: Vec<String> =
            files.filter_map(|file| Some(file.file_name().to_str()?.strip_suffix(".conf")?.to_owned())).collect();
        names.sort_unstable();
        Err(ConfError::Context {
            name,
            path,
            known: if names.is_empty() { "none".to_owned() } else { names.join(", ") },
        })
    }

    /// What a file holds; the number of the first line that means nothing as the error.
    pub fn parse(bytes: &[u8]) -> Result<Self, usize> {
        Ok(ClientConf { values: java_properties::parse(bytes)?.into_iter().collect() })
    }

    /// What an option says counts more than the file. `None`: the option was not given.
    pub fn set(&mut self, key: &str, value: Option<String>) {
        if let Some(value) = value {
            self.values.insert(key.to_owned(), value);
        }
    }

    /// `None`: there is no value, or an empty one.
    pub fn value(&self, key: &str) -> Option<&str> {
        self.values.get(key).map(|value| value.trim()).filter(|value| !value.is_empty())
    }

    /// The address of the binary protocol. As in the original, the one of HTTP stands in for it.
    pub fn service_url(&self) -> Option<&str> {
        ["brokerServiceUrl", "webServiceUrl", "serviceUrl"].into_iter().find_map(|key| self.value(key))
    }

    /// `authPlugin` and `authParams`.
    ///
    /// # Errors
    /// [`ConfError::Plugin`].
    pub fn credentials(&self) -> Result<Credentials, ConfError> {
        let value = |key| self.value(key).unwrap_or_default();
        Ok(Credentials::from_plugin(value("authPlugin"), value("authParams"))?)
    }

    /// Whom to believe and which certificate to show, for addresses that ask for TLS.
    ///
    /// # Errors
    /// [`ConfError`]: what protects is refused where nothing acts on it.
    pub fn tls(&self, credentials: &Credentials) -> Result<ClientTls, ConfError> {
        if self.flag("useKeyStoreTls")? == Some(true) {
            return Err(ConfError::Absent { key: "useKeyStoreTls", way_out: KEY_STORES });
        }
        if self.value("sslFactoryPlugin").is_some_and(|class| class != SSL_FACTORY) {
            return Err(ConfError::Absent {
                key: "sslFactoryPlugin",
                way_out: "leave it out, TLS is spoken without it",
            });
        }
        let path = |key| self.value(key).map(PathBuf::from);
        let identity = match (path("tlsCertificateFilePath"), path("tlsKeyFilePath")) {
            (Some(certificates), Some(key)) => Some(Identity { certificates, key }),
            (None, None) => None,
            (certificates, _) => return Err(ConfError::Half { has_certificate: certificates.is_some() }),
        };
        Ok(ClientTls::new(ClientSettings {
            trusted: path("tlsTrustCertsFilePath"),
            identity: credentials.certificate().cloned().or(identity),
            checks_host: self.flag("tlsEnableHostnameVerification")?.unwrap_or(true),
            allows_anybody: self.flag("tlsAllowInsecureConnection")?.unwrap_or(false),
            ..ClientSettings::default()
        })?)
    }

    /// For a client of the cluster at `url`.
    ///
    /// # Errors
    /// [`ConfError`].
    pub fn options(&self, url: &ServiceUrl) -> Result<ClientOptions, ConfError> {
        if self.value("proxyServiceUrl").is_some() {
            return Err(ConfError::Absent { key: "proxyServiceUrl", way_out: PROXY });
        }
        let credentials = self.credentials()?;
        let tls = match url.is_tls() {
            true => Some(self.tls(&credentials)?),
            false if credentials.certificate().is_some() => return Err(ConfError::Clear { url: url.clone() }),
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

    /// What the original ships.
    const SHIPPED: &str = "webServiceUrl=http://localhost:8080/\nbrokerServiceUrl=pulsar://localhost:6650/\nauthPlugin=\nauthParams=\n\
        tlsAllowInsecureConnection=false\ntlsEnableHostnameVerification=false\ntlsTrustCertsFilePath=\ntlsCertificateFilePath=\n\
        tlsKeyFilePath=\nuseKeyStoreTls=false\ntlsTrustStoreType=JKS\ntlsTrustStorePath=\ntlsTrustStorePassword=\n\
        tlsKeyStoreType=JKS\ntlsKeyStorePath=\ntlsKeyStorePassword=\nwebserviceTlsProvider=\nproxyServiceUrl=\nproxyProtocol=\n";

    fn conf(more: &str) -> ClientConf {
        ClientConf::parse(format!("{SHIPPED}{more}").as_bytes()).unwrap()
    }

    #[test]
    fn what_a_file_says_is_done_or_refused() {
        let trusted = "tlsTrustCertsFilePath=/no/ca.pem";
        for (url, more, expected) in [
            ("pulsar://a", "", Ok("Credentials(none) in clear")),
            ("pulsar://a", "authPlugin=token\nauthParams=s3cret", Ok("Credentials(token) in clear")),
            // Of no use in clear, as in the original.
            ("pulsar://a", trusted, Ok("Credentials(none) in clear")),
            ("pulsar+ssl://a", "tlsAllowInsecureConnection=true", Ok("Credentials(none) over TLS")),
            ("pulsar+ssl://a", trusted, Err("cannot read `/no/ca.pem`")),
            ("pulsar+ssl://a", "tlsAllowInsecureConnection=yes", Err("expected true or false")),
            ("pulsar+ssl://a", "useKeyStoreTls=true", Err("openssl pkcs12")),
            ("pulsar+ssl://a", "sslFactoryPlugin=com.example.Own", Err("sslFactoryPlugin is not supported")),
            ("pulsar+ssl://a", "tlsKeyFilePath=/k.pem", Err("tlsCertificateFilePath is not set")),
            ("pulsar://a", "proxyServiceUrl=pulsar+ssl://p", Err("name the proxy itself")),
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
    fn addresses_and_options_over_them() {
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
    fn a_file_that_is_named_must_be_there() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("client.conf");
        assert!(ClientConf::find(Some(&path), &[]).unwrap_err().to_string().starts_with("cannot read "));
        std::fs::write(&path, "a=1\n=2").unwrap();
        assert!(ClientConf::find(Some(&path), &[]).unwrap_err().to_string().starts_with("cannot parse line 2 of "));
        std::fs::write(&path, "a=1\n").unwrap();
        assert_eq!(ClientConf::find(Some(&path), &[]).unwrap().value("a"), Some("1"));
    }
}
