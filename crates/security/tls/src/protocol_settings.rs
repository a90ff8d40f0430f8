//! TLS versions and cipher suites, selected by the names that are used in configuration files.

use std::sync::Arc;

use rustls::crypto::{CryptoProvider, ring};
use rustls::version::{TLS12, TLS13};
use rustls::{CipherSuite, SupportedProtocolVersion};

use crate::TlsError;

const VERSIONS: &[(&str, &SupportedProtocolVersion)] = &[("TLSv1.3", &TLS13), ("TLSv1.2", &TLS12)];
const VERSION_NAMES: &str = "TLSv1.3, TLSv1.2";

/// The supported cipher suites, each with its IANA name, which Java uses, and its OpenSSL name.
const CIPHERS: &[(&str, &str, CipherSuite)] = &[
    ("TLS_AES_256_GCM_SHA384", "TLS_AES_256_GCM_SHA384", CipherSuite::TLS13_AES_256_GCM_SHA384),
    ("TLS_AES_128_GCM_SHA256", "TLS_AES_128_GCM_SHA256", CipherSuite::TLS13_AES_128_GCM_SHA256),
    ("TLS_CHACHA20_POLY1305_SHA256", "TLS_CHACHA20_POLY1305_SHA256", CipherSuite::TLS13_CHACHA20_POLY1305_SHA256),
    (
        "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384",
        "ECDHE-ECDSA-AES256-GCM-SHA384",
        CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384,
    ),
    (
        "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256",
        "ECDHE-ECDSA-AES128-GCM-SHA256",
        CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,
    ),
    (
        "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256",
        "ECDHE-ECDSA-CHACHA20-POLY1305",
        CipherSuite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,
    ),
    (
        "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384",
        "ECDHE-RSA-AES256-GCM-SHA384",
        CipherSuite::TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384,
    ),
    (
        "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
        "ECDHE-RSA-AES128-GCM-SHA256",
        CipherSuite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
    ),
    (
        "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256",
        "ECDHE-RSA-CHACHA20-POLY1305",
        CipherSuite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
    ),
];

/// The enabled TLS versions and cipher suites. The default is all supported ones, none of which has known weaknesses.
#[derive(Clone)]
pub struct ProtocolSettings {
    pub(crate) provider: Arc<CryptoProvider>,
    pub(crate) versions: Vec<&'static SupportedProtocolVersion>,
}

impl ProtocolSettings {
    /// Parses lists such as `TLSv1.3,TLSv1.2` and `TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384,…`. An empty list enables
    /// everything that is supported.
    ///
    /// # Errors
    /// A name is unknown or insecure. The error lists the supported ones.
    pub fn parse(versions: &str, ciphers: &str) -> Result<ProtocolSettings, TlsError> {
        let mut settings = ProtocolSettings::default();
        let versions = names(versions).map(|given| {
            let found = VERSIONS.iter().find(|(name, _)| name.eq_ignore_ascii_case(given)).map(|(_, version)| *version);
            found.ok_or_else(|| TlsError::Version { given: given.to_owned(), expected: VERSION_NAMES })
        });
        let versions: Vec<_> = versions.collect::<Result<_, _>>()?;
        if !versions.is_empty() {
            settings.versions = versions;
        }
        let ciphers = names(ciphers).map(|given| {
            let is_given = |name: &str| name.eq_ignore_ascii_case(given);
            let found = CIPHERS.iter().find(|(name, openssl, _)| is_given(name) || is_given(openssl));
            found.map(|(.., cipher)| *cipher).ok_or_else(|| {
                let known: Vec<&str> = CIPHERS.iter().map(|(name, ..)| *name).collect();
                TlsError::Cipher { given: given.to_owned(), expected: known.join(", ") }
            })
        });
        let ciphers: Vec<CipherSuite> = ciphers.collect::<Result<_, _>>()?;
        if !ciphers.is_empty() {
            let mut provider = crypto_provider();
            provider.cipher_suites.retain(|suite| ciphers.contains(&suite.suite()));
            settings.provider = Arc::new(provider);
        }
        Ok(settings)
    }
}

/// Returns the cryptography of all TLS connections.
#[expect(
    deprecated,
    reason = "`ring` has no post-quantum key exchange, but its successor is a second cryptographic library"
)]
pub fn crypto_provider() -> CryptoProvider {
    ring::default_provider()
}

impl Default for ProtocolSettings {
    fn default() -> Self {
        Self { provider: Arc::new(crypto_provider()), versions: VERSIONS.iter().map(|(_, version)| *version).collect() }
    }
}

impl std::fmt::Debug for ProtocolSettings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let ciphers: Vec<_> = self.provider.cipher_suites.iter().map(|suite| suite.suite()).collect();
        let versions: Vec<_> = self.versions.iter().map(|version| version.version).collect();
        f.debug_struct("ProtocolSettings").field("versions", &versions).field("ciphers", &ciphers).finish()
    }
}

fn names(list: &str) -> impl Iterator<Item = &str> {
    list.split([',', ':', ' ']).map(str::trim).filter(|name| !name.is_empty())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn configured_lists_are_parsed() {
        let ecdhe = "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384";
        for (versions, ciphers, expected) in [
            ("", "", Ok((2, 9))),
            ("TLSv1.3,TLSv1.2", "", Ok((2, 9))),
            (" tlsv1.2 ", "", Ok((1, 9))),
            ("", ecdhe, Ok((2, 1))),
            ("", "ECDHE-RSA-AES128-GCM-SHA256:ECDHE-RSA-AES256-GCM-SHA384", Ok((2, 2))),
            ("TLSv1.3,TLSv1.1", "", Err("`TLSv1.1` is not a supported TLS version: expected TLSv1.3, TLSv1.2")),
            ("SSLv3", "", Err("`SSLv3`")),
            ("", "TLS_RSA_WITH_AES_128_CBC_SHA", Err("TLS_AES_256_GCM_SHA384, TLS_AES_128_GCM_SHA256")),
            ("", "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384,NULL", Err("`NULL`")),
        ] {
            let read = ProtocolSettings::parse(versions, ciphers);
            match (read, expected) {
                (Ok(read), Ok(expected)) => {
                    assert_eq!((read.versions.len(), read.provider.cipher_suites.len()), expected);
                }
                (Err(error), Err(expected)) => assert!(error.to_string().contains(expected), "{error}"),
                (read, expected) => panic!("{versions}, {ciphers}: {read:?}, expected {expected:?}"),
            }
        }
    }

    #[test]
    fn every_supported_cipher_has_a_name() {
        let provider = crypto_provider();
        for suite in provider.cipher_suites {
            assert!(CIPHERS.iter().any(|(.., cipher)| *cipher == suite.suite()), "{suite:?}");
        }
    }

    proptest! {
        #[test]
        fn no_input_panics(versions in ".{0,40}", ciphers in ".{0,40}") {
            let _ = ProtocolSettings::parse(&versions, &ciphers);
        }
    }
}
