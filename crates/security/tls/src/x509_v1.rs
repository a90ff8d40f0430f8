//! Support for X.509 version 1 client certificates, which rustls rejects. `openssl x509 -req` creates them if it has no
//! extension file, as do the commands in Pulsar's documentation.
//!
//! Such a certificate does not state what it may be used for. It is accepted if a trusted CA has signed it directly.

use std::sync::Arc;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme};

use crate::der::{BIT_STRING, Der, SEQUENCE};

/// The relevant fields of a certificate. `signed` and `key` include their DER tag and length; the others are contents
/// only.
#[derive(Clone, Copy)]
struct Certificate<'a> {
    signed: &'a [u8],
    algorithm: &'a [u8],
    signature: &'a [u8],
    issuer: &'a [u8],
    /// The start of the validity period, in seconds since 1970.
    not_before: u64,
    /// The end of the validity period, in seconds since 1970.
    not_after: u64,
    key: &'a [u8],
}

/// Parses a version 1 certificate. Returns `None` if it is malformed or of a later version.
fn parse(certificate: &[u8]) -> Option<Certificate<'_>> {
    let mut whole = Der(certificate).expect(SEQUENCE)?;
    let (signed, mut fields) = whole.expect_with_header(SEQUENCE)?;
    let algorithm = whole.expect(SEQUENCE)?.0;
    let signature = bits(whole.expect(BIT_STRING)?.0)?;
    // Later versions start with a version field; version 1 starts with the serial number.
    fields.expect(crate::der::INTEGER)?;
    // The signed part repeats the algorithm, so that an attacker cannot substitute it.
    if fields.expect(SEQUENCE)?.0 != algorithm {
        return None;
    }
    let issuer = fields.expect(SEQUENCE)?.0;
    let mut validity = fields.expect(SEQUENCE)?;
    let (not_before, not_after) = (time(validity.element()?)?, time(validity.element()?)?);
    fields.expect(SEQUENCE)?;
    let (key, _) = fields.expect_with_header(SEQUENCE)?;
    fields.element().is_none().then_some(Certificate {
        signed,
        algorithm,
        signature,
        issuer,
        not_before,
        not_after,
        key,
    })
}

/// Returns the bytes of a `BIT STRING`. It must have no unused bits, which holds for all signatures and keys.
fn bits(content: &[u8]) -> Option<&[u8]> {
    content.split_first().filter(|(unused, _)| **unused == 0).map(|(_, bits)| bits)
}

/// Converts a UTCTime (`YYMMDDHHMMSSZ`) or GeneralizedTime (`YYYYMMDDHHMMSSZ`) to seconds since 1970. Earlier times
/// become 0.
fn time((tag, text): (u8, &[u8])) -> Option<u64> {
    let text = text.strip_suffix(b"Z").filter(|text| text.iter().all(u8::is_ascii_digit))?;
    let digits = |part: &[u8]| part.iter().fold(0, |number, digit| 10 * number + i64::from(digit - b'0'));
    let (year, rest) = match (tag, text.len()) {
        (0x17, 12) => {
            let year = digits(&text[..2]);
            (if year < 50 { 2000 + year } else { 1900 + year }, &text[2..])
        }
        (0x18, 14) => (digits(&text[..4]), &text[4..]),
        _ => return None,
    };
    let [month, day, hour, minute, second] = std::array::from_fn(|index| digits(&rest[2 * index..2 * index + 2]));
    if !(1..=12).contains(&month) || !(1..=31).contains(&day) || hour > 23 || minute > 59 || second > 60 {
        return None;
    }
    // Count years from March, so that the leap day is the last day of the year.
    let (year, month) = if month > 2 { (year, month - 3) } else { (year - 1, month + 9) };
    let days = 365 * year + year / 4 - year / 100 + year / 400 + (153 * month + 2) / 5 + day - 1 - 719_468;
    Some(u64::try_from(((days * 24 + hour) * 60 + minute) * 60 + second).unwrap_or(0))
}

pub(crate) fn is_version_1(certificate: &CertificateDer<'_>) -> bool {
    parse(certificate).is_some()
}

/// A client certificate verifier that accepts everything `inner` accepts, and also version 1 certificates from a
/// trusted CA.
#[derive(Debug)]
pub(crate) struct Version1Verifier {
    pub(crate) inner: Arc<dyn ClientCertVerifier>,
    pub(crate) authorities: Arc<RootCertStore>,
    pub(crate) algorithms: WebPkiSupportedAlgorithms,
}

impl Version1Verifier {
    fn verify(&self, certificate: &Certificate<'_>, now: UnixTime) -> Result<(), CertificateError> {
        if now.as_secs() < certificate.not_before {
            return Err(CertificateError::NotValidYet);
        }
        if now.as_secs() > certificate.not_after {
            return Err(CertificateError::Expired);
        }
        let mut issuers =
            self.authorities.roots.iter().filter(|root| &root.subject[..] == certificate.issuer).peekable();
        if issuers.peek().is_none() {
            return Err(CertificateError::UnknownIssuer);
        }
        let has_signed = |key: &[u8]| {
            let algorithms = self.algorithms.all.iter().copied();
            is_signed(
                algorithms.filter(|one| one.signature_alg_id().as_ref() == certificate.algorithm),
                key,
                certificate.signed,
                certificate.signature,
            )
        };
        if issuers.any(|root| has_signed(&root.subject_public_key_info)) {
            Ok(())
        } else {
            Err(CertificateError::BadSignature)
        }
    }
}

/// Returns whether `signature` over `message` is valid under one of the algorithms. `key` is the content of a
/// SubjectPublicKeyInfo.
fn is_signed<'a>(
    algorithms: impl Iterator<Item = &'a dyn rustls::pki_types::SignatureVerificationAlgorithm>,
    key: &[u8],
    message: &[u8],
    signature: &[u8],
) -> bool {
    let mut fields = Der(key);
    let (Some(kind), Some(key)) = (fields.expect(SEQUENCE), fields.expect(BIT_STRING).and_then(|key| bits(key.0)))
    else {
        return false;
    };
    let mut fitting = algorithms.filter(|one| one.public_key_alg_id().as_ref() == kind.0);
    fitting.any(|algorithm| algorithm.verify_signature(key, message, signature).is_ok())
}

/// Verifies the TLS 1.2 handshake signature, which proves that the client has the certificate's private key. Returns
/// `None` if the certificate is not of version 1.
pub(crate) fn verify_tls12_handshake(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    dss: &DigitallySignedStruct,
    algorithms: &WebPkiSupportedAlgorithms,
) -> Option<Result<HandshakeSignatureValid, Error>> {
    let key = Der(parse(certificate)?.key).expect(SEQUENCE)?.0;
    let of_scheme = algorithms.mapping.iter().filter(|(scheme, _)| *scheme == dss.scheme);
    let fitting = of_scheme.flat_map(|(_, algorithms)| algorithms.iter().copied());
    Some(match is_signed(fitting, key, message, dss.signature()) {
        true => Ok(HandshakeSignatureValid::assertion()),
        false => Err(CertificateError::BadSignature.into()),
    })
}

/// Verifies the TLS 1.3 handshake signature. Returns `None` if the certificate is not of version 1.
pub(crate) fn verify_tls13_handshake(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    dss: &DigitallySignedStruct,
    algorithms: &WebPkiSupportedAlgorithms,
) -> Option<Result<HandshakeSignatureValid, Error>> {
    let key = SubjectPublicKeyInfoDer::from(parse(certificate)?.key);
    Some(verify_tls13_signature_with_raw_key(message, &key, dss, algorithms))
}

impl ClientCertVerifier for Version1Verifier {
    fn offer_client_auth(&self) -> bool {
        self.inner.offer_client_auth()
    }

    fn client_auth_mandatory(&self) -> bool {
        self.inner.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.inner.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        match parse(end_entity) {
            Some(old) => self.verify(&old, now).map(|()| ClientCertVerified::assertion()).map_err(Error::from),
            None => self.inner.verify_client_cert(end_entity, intermediates, now),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let signed = verify_tls12_handshake(message, cert, dss, &self.algorithms);
        signed.unwrap_or_else(|| self.inner.verify_tls12_signature(message, cert, dss))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let signed = verify_tls13_handshake(message, cert, dss, &self.algorithms);
        signed.unwrap_or_else(|| self.inner.verify_tls13_signature(message, cert, dss))
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use rustls::pki_types::pem::PemObject as _;

    use super::*;

    #[test]
    fn corrupt_certificates_do_not_panic() {
        let pem = include_bytes!("../tests/version-1/app");
        let whole = CertificateDer::from_pem_slice(pem).unwrap().to_vec();
        assert!(parse(&whole).is_some_and(|certificate| certificate.not_after > certificate.not_before));
        for at in 0..whole.len() {
            assert!(parse(&whole[..at]).is_none());
            for bit in 0..8 {
                let mut changed = whole.clone();
                changed[at] ^= 1 << bit;
                // The result does not matter, because the changed certificate has no valid signature.
                let _ = parse(&changed);
            }
        }
    }

    #[test]
    fn times_are_read() {
        let cases: [(u8, &[u8], Option<u64>); 8] = [
            (0x17, b"700101000000Z", Some(0)),
            (0x17, b"210217165655Z", Some(1_613_581_015)),
            (0x17, b"491231235959Z", Some(2_524_607_999)),
            (0x17, b"500101000000Z", Some(0)),
            (0x18, b"20500101000000Z", Some(2_524_608_000)),
            (0x17, b"211317165655Z", None),
            (0x17, b"2102171656Z", None),
            (0x18, b"2050010100000aZ", None),
        ];
        for (tag, text, expected) in cases {
            assert_eq!(time((tag, text)), expected, "{}", String::from_utf8_lossy(text));
        }
    }
}
