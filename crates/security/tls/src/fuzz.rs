//! Fuzz targets of this crate, which `cargo xtask fuzz` runs. The server never calls them.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier as _;

use crate::x509_v1::{Version1Verifier, signed_part};

/// A time in 2033, at which the sample certificates are valid.
const NOW: Duration = Duration::from_secs(2_000_000_000);

/// Verifies a client certificate of version 1 or later. Only the one that the trusted CA has signed is accepted.
pub fn client_certificate(input: &[u8]) {
    static VERIFIER: LazyLock<Version1Verifier> = LazyLock::new(verifier);
    static SIGNED: LazyLock<Vec<u8>> = LazyLock::new(sample_certificate);
    let is_accepted = VERIFIER.verify_client_cert(&input.into(), &[], UnixTime::since_unix_epoch(NOW)).is_ok();
    if is_accepted {
        assert_eq!(signed_part(input), signed_part(&SIGNED), "a forged certificate was accepted");
    } else {
        assert_ne!(input, *SIGNED, "the valid certificate was refused");
    }
}

/// Returns the version 1 certificate that [`client_certificate`] accepts, in DER.
pub fn sample_certificate() -> Vec<u8> {
    from_pem(include_bytes!("../tests/version-1/app")).to_vec()
}

/// The key and certificate of `tests/version-1/app`, as `keytool` 17 and OpenSSL 3 store them with the password `secret`.
pub const SAMPLE_STORES: [&[u8]; 2] =
    [include_bytes!("../tests/key-stores/app.jks"), include_bytes!("../tests/key-stores/app.p12")];

/// Opens a key store, also without the password, with which no checksum keeps the input from the parser.
pub fn key_store(input: &[u8]) {
    let [opened, _] = ["secret", ""].map(|password| crate::key_store::KeyStore::parse(input, password, 100));
    if SAMPLE_STORES.contains(&input) {
        let store = opened.ok().flatten().expect("the samples open");
        assert!(store.key.is_some() && store.chain.len() == 2 && store.trusted == [sample_certificate()]);
    }
}

fn verifier() -> Version1Verifier {
    let mut authorities = RootCertStore::empty();
    authorities.add(from_pem(include_bytes!("../tests/version-1/ca"))).expect("the sample CA is valid");
    let (authorities, provider) = (Arc::new(authorities), crate::crypto_provider());
    let algorithms = provider.signature_verification_algorithms;
    let inner = WebPkiClientVerifier::builder_with_provider(Arc::clone(&authorities), Arc::new(provider)).build();
    Version1Verifier { inner: inner.expect("there is a CA"), authorities, algorithms }
}

fn from_pem(pem: &[u8]) -> CertificateDer<'static> {
    CertificateDer::from_pem_slice(pem).expect("the sample is PEM")
}
