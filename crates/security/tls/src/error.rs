use std::path::PathBuf;

use rustls::pki_types::pem;
use thiserror::Error;

/// Why TLS cannot be had with these settings.
#[derive(Debug, Error)]
pub enum TlsError {
    #[error("cannot read `{}`", .path.display())]
    Unreadable { path: PathBuf, source: std::io::Error },
    #[error("`{}` is too large for certificates or a key: more than {limit} bytes", .path.display())]
    TooLarge { path: PathBuf, limit: u64 },
    #[error("cannot read `{}` as PEM", .path.display())]
    Pem { path: PathBuf, source: pem::Error },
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
    #[error("cannot use the private key in `{}`: expected RSA of 2048 bits and more, ECDSA on P-256 or P-384, or Ed25519", .path.display())]
    UnusableKey { path: PathBuf, source: rustls::Error },
    #[error("the private key in `{}` does not belong to the certificate in `{}`", .key.display(), .certificate.display())]
    OtherKey { key: PathBuf, certificate: PathBuf },
    #[error("cannot use the certificate in `{}`", .path.display())]
    UnusableCertificate { path: PathBuf, source: rustls::Error },
    #[error("cannot trust a certificate in `{}`", .path.display())]
    UnusableAuthority { path: PathBuf, source: rustls::Error },
    #[error("clients must show a certificate, but no file names the authorities that are trusted")]
    NobodyTrusted,
    #[error("this system names no trusted authorities: name a file with them")]
    NoSystemAuthorities,
    #[error("`{given}` is not a version of TLS that is spoken here: expected {expected}")]
    Version { given: String, expected: &'static str },
    #[error("`{given}` is not a cipher that is used here: expected some of {expected}")]
    Cipher { given: String, expected: String },
    #[error("these versions and ciphers of TLS do not go together")]
    Nothing { source: rustls::Error },
    #[error("cannot check certificates")]
    Verifier { source: rustls::client::VerifierBuilderError },
}
