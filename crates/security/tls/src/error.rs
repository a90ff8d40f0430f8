//! The errors of loading certificates and keys and of building TLS settings.

use std::path::PathBuf;

use rustls::pki_types::pem;
use thiserror::Error;

/// The reason why TLS cannot be set up with the given settings.
#[derive(Debug, Error)]
pub enum TlsError {
    #[error("cannot read `{}`", .path.display())]
    Unreadable { path: PathBuf, source: std::io::Error },
    #[error("`{}` is too large for certificates or a key: more than {limit} bytes", .path.display())]
    TooLarge { path: PathBuf, limit: u64 },
    #[error("cannot read `{}` as PEM", .path.display())]
    Pem { path: PathBuf, source: pem::Error },
    #[error("cannot use the key store `{}`", .path.display())]
    KeyStore { path: PathBuf, source: crate::KeyStoreError },
    #[error("no certificate in `{}`: expected PEM, `-----BEGIN CERTIFICATE-----`", .path.display())]
    NoCertificate { path: PathBuf },
    #[error("no private key in `{}`: expected PEM, `-----BEGIN PRIVATE KEY-----`", .path.display())]
    NoKey { path: PathBuf },
    #[error(
        "the private key in `{path}` is encrypted: decrypt it with `openssl pkey -in {path} -out {path}.plain`, and keep that file readable \
         for this process only",
        path = .path.display()
    )]
    EncryptedKey { path: PathBuf },
    #[error("cannot use the private key in `{}`: expected RSA of at least 2048 bits, ECDSA on P-256 or P-384, or Ed25519", .path.display())]
    UnusableKey { path: PathBuf, source: rustls::Error },
    #[error("the private key in `{}` does not belong to the certificate in `{}`", .key.display(), .certificate.display())]
    OtherKey { key: PathBuf, certificate: PathBuf },
    #[error("cannot use the certificate in `{}`", .path.display())]
    UnusableCertificate { path: PathBuf, source: rustls::Error },
    #[error("cannot trust a certificate in `{}`", .path.display())]
    UnusableAuthority { path: PathBuf, source: rustls::Error },
    #[error("client certificates are required, but no file with trusted CA certificates is configured")]
    NoTrustedCertificates,
    #[error("the system has no trusted CA certificates: configure a PEM file with them")]
    NoSystemAuthorities,
    #[error("`{given}` is not a supported TLS version: expected {expected}")]
    Version { given: String, expected: &'static str },
    #[error("`{given}` is not a supported TLS cipher suite: expected some of {expected}")]
    Cipher { given: String, expected: String },
    #[error("the configured TLS versions and cipher suites are incompatible")]
    Incompatible { source: rustls::Error },
    #[error("cannot set up certificate verification")]
    Verifier { source: rustls::client::VerifierBuilderError },
}
