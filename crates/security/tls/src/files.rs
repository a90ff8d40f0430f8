//! Loads certificates and keys from PEM files and key stores.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::{self, PemObject as _};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use rustls::{InconsistentKeys, RootCertStore};

use crate::TlsError;
use crate::key_store::{KeyStore, KeyStoreError};
use crate::x509_v1::is_version_1;

/// The maximum size of a PEM file. For comparison, a system's whole CA bundle has about a quarter of a megabyte.
const LARGEST_FILE: u64 = 16 * 1024 * 1024;

/// A certificate and its private key: two PEM files, which may be the same file, or twice the same key store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Identity {
    /// The certificate, followed by its intermediate CA certificates.
    pub certificates: PathBuf,
    /// The unencrypted private key in PKCS#8, PKCS#1 or SEC1 format.
    pub key: PathBuf,
}

impl Identity {
    /// Loads the key and the certificate and checks that they match.
    pub(crate) fn load(&self, provider: &CryptoProvider) -> Result<Arc<CertifiedKey>, TlsError> {
        let chain = certificates(&self.certificates, |store| store.chain)?;
        let path = || self.key.clone();
        let key = provider
            .key_provider
            .load_private_key(private_key(&self.key)?)
            .map_err(|source| TlsError::UnusableKey { path: path(), source })?;
        let is_v1 = chain.first().is_some_and(is_version_1);
        let identity = CertifiedKey::new(chain, key);
        match identity.keys_match() {
            Ok(()) | Err(rustls::Error::InconsistentKeys(InconsistentKeys::Unknown)) => Ok(Arc::new(identity)),
            Err(rustls::Error::InconsistentKeys(_)) => {
                Err(TlsError::OtherKey { key: path(), certificate: self.certificates.clone() })
            }
            // rustls cannot parse a version 1 certificate, so it cannot compare it with the key.
            Err(_) if is_v1 => Ok(Arc::new(identity)),
            Err(source) => Err(TlsError::UnusableCertificate { path: self.certificates.clone(), source }),
        }
    }
}

/// Decodes a PEM file however an editor has saved it. Lines lose their indentation, and the byte order marks that
/// remain where files were joined, because a parser would silently skip the block that begins there.
pub fn pem_text(bytes: &[u8]) -> String {
    java_properties::text(bytes).lines().flat_map(|line| [line.trim_start_matches('\u{feff}').trim(), "\n"]).collect()
}

/// Loads the trusted certificates from a PEM file. Returns them as CAs, and as they are.
pub(crate) fn authorities(path: &Path) -> Result<(RootCertStore, Vec<CertificateDer<'static>>), TlsError> {
    let (mut roots, certificates) = (RootCertStore::empty(), certificates(path, |store| store.trusted)?);
    for certificate in certificates.iter().cloned() {
        roots.add(certificate).map_err(|source| TlsError::UnusableAuthority { path: path.to_owned(), source })?;
    }
    Ok((roots, certificates))
}

pub(crate) fn certificates(
    path: &Path,
    of_store: fn(KeyStore) -> Vec<Vec<u8>>,
) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let text = read(path)?;
    let found: Result<Vec<_>, _> = match KeyStore::of_file(path, &text)?.map(of_store) {
        Some(none) if none.is_empty() => return Err(no_key_in_store(path)),
        Some(some) => Ok(some.into_iter().map(CertificateDer::from).collect()),
        None => CertificateDer::pem_slice_iter(pem_text(&text).as_bytes()).collect(),
    };
    match found.map_err(|source| TlsError::Pem { path: path.to_owned(), source })? {
        none if none.is_empty() => Err(TlsError::NoCertificate { path: path.to_owned() }),
        some => Ok(some),
    }
}

fn private_key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    let text = read(path)?;
    if let Some(store) = KeyStore::of_file(path, &text)? {
        return store.key.map(|key| PrivateKeyDer::Pkcs8(key.into())).ok_or_else(|| no_key_in_store(path));
    }
    let text = pem_text(&text);
    // The second marker is the one that OpenSSL used before PKCS#8.
    if text.contains("BEGIN ENCRYPTED PRIVATE KEY") || text.contains("Proc-Type: 4,ENCRYPTED") {
        return Err(TlsError::EncryptedKey { path: path.to_owned() });
    }
    PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|error| match error {
        pem::Error::NoItemsFound => TlsError::NoKey { path: path.to_owned() },
        source => TlsError::Pem { path: path.to_owned(), source },
    })
}

fn no_key_in_store(path: &Path) -> TlsError {
    TlsError::KeyStore { path: path.to_owned(), source: KeyStoreError::NoKey }
}

pub(crate) fn read(path: &Path) -> Result<Vec<u8>, TlsError> {
    let mut text = Vec::new();
    let read = File::open(path).and_then(|file| file.take(LARGEST_FILE + 1).read_to_end(&mut text));
    match read {
        Err(source) => Err(TlsError::Unreadable { path: path.to_owned(), source }),
        Ok(_) if text.len() as u64 > LARGEST_FILE => {
            Err(TlsError::TooLarge { path: path.to_owned(), limit: LARGEST_FILE })
        }
        Ok(_) => Ok(text),
    }
}
