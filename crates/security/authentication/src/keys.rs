//! The keys that verify JWT signatures.

use p521::ecdsa::signature::Verifier as _;
use ring::hmac;
use ring::rsa::PublicKeyComponents;
use ring::signature::{self, RsaParameters, UnparsedPublicKey};
use tls::der::{BIT_STRING, Der, INTEGER, OBJECT_ID, SEQUENCE};

use crate::source;

/// A verification key. Its type determines the algorithms that it accepts; trusting the token's header for that would
/// let an attacker choose.
pub(crate) enum Key {
    Secret(Vec<u8>),
    Rsa(PublicKeyComponents<Vec<u8>>),
    /// The elliptic curve variants hold the public point in uncompressed form.
    P256(Vec<u8>),
    P384(Vec<u8>),
    P521(Vec<u8>),
}

/// The minimum key sizes from RFC 7518, sections 3.2 and 3.3. Shorter keys can be brute-forced.
const MIN_SECRET_BYTES: usize = 32;
const RSA_BYTES: std::ops::RangeInclusive<usize> = 256..=1024;

/// The object identifiers, in DER, of the key algorithms and of the named curves.
pub(crate) const RSA: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x01, 0x01];
pub(crate) const ELLIPTIC_CURVE: &[u8] = &[0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01];
pub(crate) const CURVE_P256: &[u8] = &[0x2a, 0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07];
pub(crate) const CURVE_P384: &[u8] = &[0x2b, 0x81, 0x04, 0x00, 0x22];
pub(crate) const CURVE_P521: &[u8] = &[0x2b, 0x81, 0x04, 0x00, 0x23];

/// The reason why a signature is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mismatch {
    /// The key cannot be used with the token's algorithm.
    Algorithm,
    /// The key is too short for the token's algorithm.
    Weak,
    Signature,
}

impl Key {
    pub(crate) fn secret(bytes: Vec<u8>) -> Result<Self, String> {
        match bytes.len() {
            MIN_SECRET_BYTES.. => Ok(Self::Secret(bytes)),
            len => Err(too_short(len)),
        }
    }

    /// Reads a public key as `hulse tokens`, `pulsar tokens` and OpenSSL write it, DER or PEM.
    pub(crate) fn public(bytes: &[u8]) -> Result<Self, String> {
        let unwrapped = std::str::from_utf8(bytes).ok().and_then(|text| pem(text, "PUBLIC KEY"));
        let der = unwrapped.as_deref().unwrap_or(bytes);
        let (kind, curve, key) = key_info(der).ok_or("not a public key in DER or PEM form (`BEGIN PUBLIC KEY`)")?;
        match kind {
            RSA => {
                let mut numbers = Der(key).expect(SEQUENCE).ok_or("corrupt RSA key")?;
                let (n, e) = numbers.expect(INTEGER).zip(numbers.expect(INTEGER)).ok_or("corrupt RSA key")?;
                Self::rsa(n.0, e.0)
            }
            ELLIPTIC_CURVE if curve == CURVE_P256 => Ok(Self::P256(key.to_vec())),
            ELLIPTIC_CURVE if curve == CURVE_P384 => Ok(Self::P384(key.to_vec())),
            ELLIPTIC_CURVE if curve == CURVE_P521 => Ok(Self::P521(key.to_vec())),
            _ => Err("unsupported type of public key: expected RSA, P-256, P-384 or P-521".into()),
        }
    }

    pub(crate) fn rsa(n: &[u8], e: &[u8]) -> Result<Self, String> {
        let number = |bytes: &[u8]| bytes.iter().copied().skip_while(|byte| *byte == 0).collect::<Vec<u8>>();
        let key = PublicKeyComponents { n: number(n), e: number(e) };
        if RSA_BYTES.contains(&key.n.len()) {
            Ok(Self::Rsa(key))
        } else {
            Err(format!("an RSA key of {} bits is not supported: expected 2048 to 8192 bits", key.n.len() * 8))
        }
    }

    /// Builds an elliptic curve key from the fields of a JWK. Returns `None` if the curve is unknown or the coordinates
    /// have the wrong length.
    pub(crate) fn from_curve_point(curve: &str, x: &[u8], y: &[u8]) -> Option<Self> {
        let point = [&[4], x, y].concat();
        match (curve, x.len(), y.len()) {
            ("P-256", 32, 32) => Some(Self::P256(point)),
            ("P-384", 48, 48) => Some(Self::P384(point)),
            ("P-521", 66, 66) => Some(Self::P521(point)),
            _ => None,
        }
    }

    /// Returns whether the key belongs to the family of `algorithm`, as named in `tokenPublicAlg`.
    pub(crate) fn is_for(&self, algorithm: &str) -> bool {
        let family: &[&str] = match self {
            Self::Secret(_) => &["HS"],
            Self::Rsa(_) => &["RS", "PS"],
            Self::P256(_) | Self::P384(_) | Self::P521(_) => &["ES"],
        };
        family.iter().any(|family| algorithm.get(..2).is_some_and(|first| first.eq_ignore_ascii_case(family)))
    }

    /// Verifies `signature` over `message`. `algorithm` is the name from the token's header.
    pub(crate) fn verify(&self, algorithm: &str, message: &[u8], signature: &[u8]) -> Result<(), Mismatch> {
        let algorithm = algorithm.to_ascii_uppercase();
        let verified = match self {
            Self::Secret(secret) => {
                let (algorithm, min_bytes) = match algorithm.as_str() {
                    "HS256" => (hmac::HMAC_SHA256, 32),
                    "HS384" => (hmac::HMAC_SHA384, 48),
                    "HS512" => (hmac::HMAC_SHA512, 64),
                    _ => return Err(Mismatch::Algorithm),
                };
                if secret.len() < min_bytes {
                    return Err(Mismatch::Weak);
                }
                hmac::verify(&hmac::Key::new(algorithm, secret), message, signature)
            }
            Self::Rsa(key) => {
                let parameters: &RsaParameters = match algorithm.as_str() {
                    "RS256" => &signature::RSA_PKCS1_2048_8192_SHA256,
                    "RS384" => &signature::RSA_PKCS1_2048_8192_SHA384,
                    "RS512" => &signature::RSA_PKCS1_2048_8192_SHA512,
                    "PS256" => &signature::RSA_PSS_2048_8192_SHA256,
                    "PS384" => &signature::RSA_PSS_2048_8192_SHA384,
                    "PS512" => &signature::RSA_PSS_2048_8192_SHA512,
                    _ => return Err(Mismatch::Algorithm),
                };
                key.verify(parameters, message, signature)
            }
            Self::P256(point) if algorithm == "ES256" => {
                UnparsedPublicKey::new(&signature::ECDSA_P256_SHA256_FIXED, point).verify(message, signature)
            }
            Self::P384(point) if algorithm == "ES384" => {
                UnparsedPublicKey::new(&signature::ECDSA_P384_SHA384_FIXED, point).verify(message, signature)
            }
            Self::P521(point) if algorithm == "ES512" => p521::ecdsa::VerifyingKey::from_sec1_bytes(point)
                .and_then(|key| key.verify(message, &p521::ecdsa::Signature::from_slice(signature)?))
                .map_err(|_| ring::error::Unspecified),
            Self::P256(_) | Self::P384(_) | Self::P521(_) => return Err(Mismatch::Algorithm),
        };
        verified.map_err(|_| Mismatch::Signature)
    }
}

/// Returns the error message for a secret key that is too short.
pub(crate) fn too_short(len: usize) -> String {
    format!(
        "a secret key of {len} bytes is too short, {MIN_SECRET_BYTES} are needed (or the value is the path of a file that does not exist)"
    )
}

/// Decodes the body of a PEM block. `kind` is `PUBLIC KEY` or `PRIVATE KEY`.
pub(crate) fn pem(text: &str, kind: &str) -> Option<Vec<u8>> {
    let (_, rest) = text.split_once(&format!("-----BEGIN {kind}-----"))?;
    let (inner, _) = rest.split_once(&format!("-----END {kind}-----"))?;
    source::decode(&inner.split_whitespace().collect::<String>())
}

/// Parses a SubjectPublicKeyInfo into the key's algorithm, its curve if it has one, and the key itself.
fn key_info(der: &[u8]) -> Option<(&[u8], &[u8], &[u8])> {
    let mut info = Der(der).expect(SEQUENCE)?;
    let mut algorithm = info.expect(SEQUENCE)?;
    let kind = algorithm.expect(OBJECT_ID)?.0;
    let curve = algorithm.expect(OBJECT_ID).map_or(&[][..], |curve| curve.0);
    // The first byte is the number of unused bits in the last byte.
    let [0, key @ ..] = info.expect(BIT_STRING)?.0 else { return None };
    Some((kind, curve, key))
}
