//! Extracts the shell's settings from a bookie's configuration.

use std::path::PathBuf;
use std::time::Duration;

use ledger::remote::RemoteTlsFiles;
use metadata::{AddressError, ConnectOptions, ServiceUri};

/// The part of a bookie's configuration that the shell needs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Settings {
    /// The metadata service from `metadataServiceUri`, or else from `zkServers`, `zkLedgersRootPath` and
    /// `ledgerManagerFactoryClass`. `None` if neither is set.
    pub metadata: Option<ServiceUri>,
    /// The metadata connection options from `metadataStoreConfigPath` and `zkEnableSecurity`.
    pub connect_options: ConnectOptions,
    pub journal_directories: Vec<PathBuf>,
    pub ledger_directories: Vec<PathBuf>,
    /// The configured bookie's `bookieId`, or else its advertised address and port.
    pub bookie_id: Option<String>,
    /// The timeout of an add (`addEntryTimeoutSec`).
    pub add_timeout: Duration,
    /// The timeout of a read (`readEntryTimeoutSec`).
    pub read_timeout: Duration,
    /// The PEM files for TLS connections to bookies, present if `tlsProviderFactoryClass` is set. The trusted
    /// certificates come from `clientTrustStore`, and the client identity for mTLS from `tlsCertificatePath` and
    /// `clientKeyStore`. If the client keys are not set, `tlsTrustStore` and `tlsKeyStore` are used instead.
    pub tls: Option<RemoteTlsFiles>,
}

/// An invalid value in the configuration.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum BadSetting {
    #[error("{key}={value} is not allowed: expected {expected}")]
    Value { key: &'static str, value: String, expected: &'static str },
    #[error(transparent)]
    Address(#[from] AddressError),
}

impl Settings {
    /// Builds the settings, looking up each key with `value_of`. Keys without a value take BookKeeper's defaults.
    pub fn parse(value_of: impl Fn(&str) -> Option<String>) -> Result<Settings, BadSetting> {
        let text = |key: &str| value_of(key).map(|value| value.trim().to_owned()).filter(|value| !value.is_empty());
        let folders = |key: &str, older_key: &str, default: &str| -> Vec<PathBuf> {
            let value = text(key).or_else(|| text(older_key)).unwrap_or_else(|| default.to_owned());
            value.split(',').map(|folder| PathBuf::from(folder.trim())).collect()
        };
        let seconds = |key: &'static str| match text(key) {
            None => Ok(Duration::from_secs(30)),
            Some(value) => match value.parse::<u64>() {
                Ok(seconds @ 1..=86_400) => Ok(Duration::from_secs(seconds)),
                _ => Err(BadSetting::Value { key, value, expected: "seconds from 1 to 86400" }),
            },
        };
        let metadata = match (text("metadataServiceUri").filter(|uri| uri != "null"), text("zkServers")) {
            (Some(uri), _) => Some(uri.parse()?),
            (None, Some(servers)) => {
                let (root, class) = (text("zkLedgersRootPath"), text("ledgerManagerFactoryClass"));
                Some(ServiceUri::from_legacy(&servers, root.as_deref(), class.as_deref())?)
            }
            (None, None) => None,
        };
        let key = "zkEnableSecurity";
        let private_nodes = text(key).map_or(Ok(false), |value| {
            value.to_lowercase().parse().map_err(|_| BadSetting::Value { key, value, expected: "true or false" })
        })?;
        let config_path = text("metadataStoreConfigPath").map(PathBuf::from);
        Ok(Settings {
            connect_options: ConnectOptions {
                config_path,
                private_nodes,
                watch_scope: metadata::WatchScope::ON_DEMAND,
                ..ConnectOptions::default()
            },
            metadata,
            journal_directories: folders("journalDirectories", "journalDirectory", "/tmp/bk-txn"),
            ledger_directories: folders("ledgerDirectories", "", "/tmp/bk-data"),
            bookie_id: text("bookieId").or_else(|| {
                let port = text("bookiePort").unwrap_or_else(|| "3181".to_owned());
                text("advertisedAddress").map(|host| format!("{host}:{port}"))
            }),
            add_timeout: seconds("addEntryTimeoutSec")?,
            read_timeout: seconds("readEntryTimeoutSec")?,
            tls: text("tlsProviderFactoryClass").map(|_| RemoteTlsFiles {
                trusted: text("clientTrustStore").or_else(|| text("tlsTrustStore")).unwrap_or_default().into(),
                identity: text("tlsCertificatePath")
                    .zip(text("clientKeyStore").or_else(|| text("tlsKeyStore")))
                    .map(|(certificate, key)| (certificate.into(), key.into())),
            }),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(pairs: &[(&str, &str)]) -> Result<Settings, BadSetting> {
        Settings::parse(|key| pairs.iter().find(|(known, _)| *known == key).map(|(_, value)| (*value).to_owned()))
    }

    #[test]
    fn the_metadata_uri_from_the_new_key_or_the_old_ones() {
        let check = |pairs: &[(&str, &str)], expected: Option<&str>| {
            let uri = parse(pairs).unwrap().metadata.map(|uri| uri.to_string());
            assert_eq!(uri.as_deref(), expected, "{pairs:?}");
        };
        let uri = ("metadataServiceUri", "zk+hierarchical://a:2181/ledgers");
        check(&[], None);
        check(&[uri, ("zkServers", "b")], Some(uri.1));
        check(&[("metadataServiceUri", "null"), ("zkServers", "a:1,b:2")], Some("zk://a:1;b:2/ledgers"));
        let class = "org.apache.bookkeeper.meta.LongHierarchicalLedgerManagerFactory";
        let old = [("zkServers", "a"), ("zkLedgersRootPath", "/x"), ("ledgerManagerFactoryClass", class)];
        check(&old, Some("zk+longhierarchical://a:2181/x"));
        assert!(parse(&[("metadataServiceUri", "http://a")]).unwrap_err().to_string().contains("http://a"));
    }

    #[test]
    fn directories_timeouts_and_tls() {
        let settings = parse(&[("journalDirectory", "/j"), ("ledgerDirectories", "/a, /b")]).unwrap();
        assert_eq!(settings.journal_directories, [PathBuf::from("/j")]);
        assert_eq!(settings.ledger_directories, [PathBuf::from("/a"), PathBuf::from("/b")]);
        assert_eq!(settings.add_timeout, Duration::from_secs(30));
        assert_eq!(settings.tls, None);
        let class = ("tlsProviderFactoryClass", "org.apache.bookkeeper.tls.TLSContextFactory");
        let tls =
            parse(&[class, ("clientTrustStore", "/ca.pem"), ("tlsCertificatePath", "/c"), ("clientKeyStore", "/k")]);
        let files = RemoteTlsFiles { trusted: "/ca.pem".into(), identity: Some(("/c".into(), "/k".into())) };
        assert_eq!(tls.unwrap().tls, Some(files.clone()));
        let tls = parse(&[class, ("tlsTrustStore", "/ca.pem"), ("tlsCertificatePath", "/c"), ("tlsKeyStore", "/k")]);
        assert_eq!(tls.unwrap().tls, Some(files));
        assert_eq!(
            parse(&[("readEntryTimeoutSec", "0")]).unwrap_err().to_string(),
            "readEntryTimeoutSec=0 is not allowed: expected seconds from 1 to 86400"
        );
    }
}
