//! Creates keys and signs JWTs: the issuing side, used by `hulse tokens`.
//!
//! As in Pulsar, the key determines the default algorithm: secret and RSA keys by their length, elliptic curve keys by
//! their curve. [`SigningKey::with_algorithm`] selects another.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use p521::ecdsa::signature::Signer as _;
use p521::elliptic_curve::Generate as _;
use ring::rand::{SecureRandom, SystemRandom};
use ring::signature::{self, EcdsaKeyPair, RsaEncoding, RsaKeyPair};
use ring::{hmac, rand};
use rsa::pkcs8::der::asn1::{AnyRef, OctetStringRef};
use rsa::pkcs8::{EncodePrivateKey, EncodePublicKey, PrivateKeyInfoRef};
use rsa::rand_core::{TryCryptoRng, TryRng};
use serde_json::Value;

use crate::AuthenticationError;
use crate::keys::{self, CURVE_P256, CURVE_P384, CURVE_P521, ELLIPTIC_CURVE, Key, Mismatch, RSA};
use crate::source::{self, BadSource};
use crate::token::{Token, check_times, decode, encode};

/// The reason why a key cannot be created or used. It contains no part of the key.
#[derive(Debug, thiserror::Error)]
pub enum BadKey {
    #[error("cannot read the key")]
    Source(#[from] BadSource),
    #[error("{0}")]
    Unusable(String),
}

impl From<String> for BadKey {
    fn from(why: String) -> Self {
        BadKey::Unusable(why)
    }
}

impl From<&str> for BadKey {
    fn from(why: &str) -> Self {
        why.to_owned().into()
    }
}

/// A key that signs tokens.
pub struct SigningKey {
    algorithm: &'static str,
    signer: Signer,
}

/// The private key material for each family of algorithms.
enum Signer {
    Secret(Vec<u8>, hmac::Algorithm),
    Rsa(Box<RsaKeyPair>, &'static dyn RsaEncoding),
    Curve(EcdsaKeyPair),
    /// The P-521 curve, which `ring` does not support.
    P521(p521::ecdsa::SigningKey),
}

impl SigningKey {
    /// Loads a secret key. `value` has the format of `tokenSecretKey`: a file path, a `file:` or `data:` URL, or base64
    /// text.
    ///
    /// # Errors
    /// The key cannot be read or is too short.
    pub fn secret(value: &str) -> Result<Self, BadKey> {
        Self::of_secret(source::read(value)?)
    }

    pub(crate) fn of_secret(bytes: Vec<u8>) -> Result<Self, BadKey> {
        let (algorithm, kind) = match bytes.len() {
            64.. => ("HS512", hmac::HMAC_SHA512),
            48.. => ("HS384", hmac::HMAC_SHA384),
            32.. => ("HS256", hmac::HMAC_SHA256),
            _ => return Err(keys::too_short(bytes.len()).into()),
        };
        Ok(SigningKey { algorithm, signer: Signer::Secret(bytes, kind) })
    }

    /// Loads a PKCS#8 private key in DER or PEM. `value` locates it as in [`SigningKey::secret`].
    ///
    /// # Errors
    /// The key cannot be read, is corrupt, or is of an unsupported type.
    pub fn private(value: &str) -> Result<Self, BadKey> {
        let bytes = source::read(value)?;
        let unwrapped = keys::pem(&tls::pem_text(&bytes), "PRIVATE KEY");
        let der = unwrapped.as_deref().unwrap_or(&bytes);
        let info: PrivateKeyInfoRef<'_> = keys::first_element(der).ok_or(NO_PRIVATE_KEY)?;
        let (curve, key) = (info.algorithm.parameters_oid().ok(), info.private_key.as_bytes());
        match info.algorithm.oid {
            kind if kind == RSA => {
                let pair = RsaKeyPair::from_pkcs8(der);
                let pair = pair.map_err(|error| format!("unusable RSA key: {error}"))?;
                let (algorithm, encoding): (_, &dyn RsaEncoding) = match pair.public().modulus_len() {
                    512.. => ("RS512", &signature::RSA_PKCS1_SHA512),
                    384.. => ("RS384", &signature::RSA_PKCS1_SHA384),
                    _ => ("RS256", &signature::RSA_PKCS1_SHA256),
                };
                Ok(SigningKey { algorithm, signer: Signer::Rsa(Box::new(pair), encoding) })
            }
            kind if kind == ELLIPTIC_CURVE && curve == Some(CURVE_P521) => {
                let key = scalar(key, 66).and_then(|scalar| p521::ecdsa::SigningKey::from_slice(&scalar).ok());
                Ok(SigningKey { algorithm: "ES512", signer: Signer::P521(key.ok_or("corrupt private key")?) })
            }
            kind if kind == ELLIPTIC_CURVE => {
                let scalar =
                    scalar(key, if curve == Some(CURVE_P256) { 32 } else { 48 }).ok_or("corrupt private key")?;
                // Java omits the public key, which `ring` requires, so it is derived here.
                let (algorithm, kind, public) = match curve {
                    Some(curve) if curve == CURVE_P256 => {
                        let key = p256::SecretKey::from_slice(&scalar).map_err(|_| "corrupt private key")?;
                        ("ES256", &signature::ECDSA_P256_SHA256_FIXED_SIGNING, key.public_key().to_sec1_bytes())
                    }
                    Some(curve) if curve == CURVE_P384 => {
                        let key = p384::SecretKey::from_slice(&scalar).map_err(|_| "corrupt private key")?;
                        ("ES384", &signature::ECDSA_P384_SHA384_FIXED_SIGNING, key.public_key().to_sec1_bytes())
                    }
                    _ => return Err("unsupported curve of the private key: expected P-256, P-384 or P-521".into()),
                };
                let pair = EcdsaKeyPair::from_private_key_and_public_key(kind, &scalar, &public, &SystemRandom::new());
                let pair = pair.map_err(|error| format!("unusable private key: {error}"))?;
                Ok(SigningKey { algorithm, signer: Signer::Curve(pair) })
            }
            _ => Err("unsupported type of private key: expected RSA, P-256, P-384 or P-521".into()),
        }
    }

    /// Returns the same key, set to sign with `algorithm`.
    ///
    /// # Errors
    /// [`BadKey::Unusable`]: the key has the wrong type for the algorithm, or is too short for it.
    pub fn with_algorithm(self, algorithm: &str) -> Result<Self, BadKey> {
        let fitting = match self.signer {
            Signer::Secret(key, _) => WITH_SECRETS
                .into_iter()
                .find(|(name, kind)| *name == algorithm && key.len() >= kind.digest_algorithm().output_len())
                .map(|(name, kind)| (name, Signer::Secret(key, *kind))),
            Signer::Rsa(pair, _) => WITH_RSA
                .into_iter()
                .find(|(name, _)| *name == algorithm)
                .map(|(name, encoding)| (name, Signer::Rsa(pair, encoding))),
            signer @ (Signer::Curve(_) | Signer::P521(_)) => {
                (self.algorithm == algorithm).then_some((self.algorithm, signer))
            }
        };
        let (algorithm, signer) =
            fitting.ok_or_else(|| format!("{algorithm} does not fit the key, which is for {}", self.algorithm))?;
        Ok(SigningKey { algorithm, signer })
    }

    /// Returns a warning if the key is probably not the one that its owner means.
    pub fn warning(&self) -> Option<&'static str> {
        if let Signer::Secret(key, _) = &self.signer { keys::secret_warning(key) } else { None }
    }

    /// Returns the name of the signing algorithm, such as `HS256`.
    pub fn algorithm(&self) -> &'static str {
        self.algorithm
    }

    /// Creates a signed JWT for `subject`. `headers` are added to its header besides the algorithm, such as `kid`.
    /// `expires` is rounded down to the second.
    ///
    /// # Errors
    /// [`BadKey::Unusable`]: the system's random number generator failed.
    pub fn sign(
        &self,
        subject: &str,
        expires: Option<SystemTime>,
        headers: &[(String, String)],
    ) -> Result<String, BadKey> {
        self.sign_issued(subject, None, expires, headers)
    }

    /// Like [`Self::sign`], with the claim `iat` if `issued` is given. Pulsar's tokens do not have it.
    pub fn sign_issued(
        &self,
        subject: &str,
        issued: Option<SystemTime>,
        expires: Option<SystemTime>,
        headers: &[(String, String)],
    ) -> Result<String, BadKey> {
        let issued = issued.map_or_else(String::new, |at| format!(",\"iat\":{}", crate::token::issued_at(at)));
        let text = |text: &str| Value::from(text).to_string();
        // The fields are in the same order as in Pulsar, so that both produce identical bytes.
        let headers = headers.iter().filter(|(name, _)| name != "alg");
        let header: String = headers.map(|(name, value)| format!("{}:{},", text(name), text(value))).collect();
        let expires = expires.map(|end| end.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs());
        let expires = expires.map_or_else(String::new, |end| format!(",\"exp\":{end}"));
        let header = format!("{{{header}\"alg\":\"{}\"}}", self.algorithm);
        self.sign_json(&header, &format!("{{\"sub\":{}{expires}{issued}}}", text(subject)))
    }

    pub(crate) fn sign_json(&self, header: &str, claims: &str) -> Result<String, BadKey> {
        let signed = format!("{}.{}", encode(header.as_bytes()), encode(claims.as_bytes()));
        let random = SystemRandom::new();
        let signature = match &self.signer {
            Signer::Secret(key, kind) => hmac::sign(&hmac::Key::new(*kind, key), signed.as_bytes()).as_ref().to_vec(),
            Signer::Rsa(pair, encoding) => {
                let mut signature = vec![0; pair.public().modulus_len()];
                pair.sign(*encoding, &random, signed.as_bytes(), &mut signature).map_err(|_| NO_RANDOM)?;
                signature
            }
            Signer::P521(key) => p521::ecdsa::Signature::to_vec(&key.sign(signed.as_bytes())),
            Signer::Curve(pair) => pair.sign(&random, signed.as_bytes()).map_err(|_| NO_RANDOM)?.as_ref().to_vec(),
        };
        Ok(format!("{signed}.{}", encode(&signature)))
    }
}

static WITH_SECRETS: [(&str, &hmac::Algorithm); 3] =
    [("HS256", &hmac::HMAC_SHA256), ("HS384", &hmac::HMAC_SHA384), ("HS512", &hmac::HMAC_SHA512)];
static WITH_RSA: [(&str, &dyn RsaEncoding); 6] = [
    ("RS256", &signature::RSA_PKCS1_SHA256),
    ("RS384", &signature::RSA_PKCS1_SHA384),
    ("RS512", &signature::RSA_PKCS1_SHA512),
    ("PS256", &signature::RSA_PSS_SHA256),
    ("PS384", &signature::RSA_PSS_SHA384),
    ("PS512", &signature::RSA_PSS_SHA512),
];

const NO_RANDOM: &str = "the system's random number generator failed";
const NO_PRIVATE_KEY: &str =
    "not a private key in PKCS#8 form, DER or PEM (`BEGIN PRIVATE KEY`), or the path of a file that does not exist";

/// A key that verifies tokens.
pub struct VerifyingKey(Key);

impl VerifyingKey {
    /// Loads a secret key. `value` locates it as in [`SigningKey::secret`].
    ///
    /// # Errors
    /// The key cannot be read or is too short.
    pub fn secret(value: &str) -> Result<Self, BadKey> {
        Ok(VerifyingKey(Key::secret(source::read(value)?)?))
    }

    /// Loads a public key in DER or PEM. `value` locates it as in [`SigningKey::secret`].
    ///
    /// # Errors
    /// The key cannot be read, is corrupt, or is of an unsupported type.
    pub fn public(value: &str) -> Result<Self, BadKey> {
        Ok(VerifyingKey(Key::public(&source::read(value)?)?))
    }

    /// Returns a warning if the key is probably not the one that its owner means.
    pub fn warning(&self) -> Option<&'static str> {
        if let Key::Secret(key) = &self.0 { keys::secret_warning(key) } else { None }
    }

    /// Returns whether this key can verify tokens that are signed with `algorithm`.
    pub fn fits(&self, algorithm: &str) -> bool {
        // The signature is checked last, so a signature mismatch means that algorithm and key length are acceptable.
        self.0.verify(algorithm, b"", b"") == Err(Mismatch::Signature)
    }

    /// Verifies a token and returns its claims as the JSON that was signed.
    ///
    /// # Errors
    /// The token is malformed, was not signed with this key, or is not valid at `now`.
    pub fn claims(&self, token: &str, now: SystemTime) -> Result<Vec<u8>, AuthenticationError> {
        let token = Token::parse(token.as_bytes())?;
        token.verify(&self.0)?;
        check_times(&token.claims()?, Duration::ZERO, now)?;
        token.claims_text().ok_or_else(|| AuthenticationError::new("the token's claims cannot be read"))
    }
}

/// Decodes the header or claims part of a token without verifying anything. Returns `None` if it is not base64url.
pub fn decoded(part: &str) -> Option<Vec<u8>> {
    decode(part)
}

/// A PKCS#8 private key and its public key, both in DER.
pub struct KeyPair {
    pub private: Vec<u8>,
    pub public: Vec<u8>,
}

/// Generates a random secret key of the length that `algorithm` needs, such as `HS256`.
///
/// # Errors
/// [`BadKey::Unusable`]: the algorithm does not use a secret key, or the random number generator failed.
pub fn new_secret_key(algorithm: &str) -> Result<Vec<u8>, BadKey> {
    let len = match algorithm {
        "HS256" => 32,
        "HS384" => 48,
        "HS512" => 64,
        _ => return Err(format!("{algorithm} has no secret key: expected HS256, HS384 or HS512").into()),
    };
    let mut key = vec![0; len];
    SystemRandom::new().fill(&mut key).map_err(|_| NO_RANDOM)?;
    Ok(key)
}

/// Generates a key pair for `algorithm`: `RS…`, `PS…` (which use the same keys) or `ES…`. Generating an RSA key is
/// slow.
///
/// # Errors
/// [`BadKey::Unusable`]: the algorithm does not use a key pair, or key generation failed.
pub fn new_key_pair(algorithm: &str) -> Result<KeyPair, BadKey> {
    let curve = |kind, prefix: &[u8]| {
        let made = EcdsaKeyPair::generate_pkcs8(kind, &SystemRandom::new()).map_err(|_| NO_RANDOM)?;
        let pair = EcdsaKeyPair::from_pkcs8(kind, made.as_ref(), &SystemRandom::new()).map_err(|_| NO_RANDOM)?;
        let public = [prefix, signature::KeyPair::public_key(&pair).as_ref()].concat();
        Ok(KeyPair { private: made.as_ref().to_vec(), public })
    };
    let bits = match algorithm {
        "RS256" | "PS256" => 2048,
        "RS384" | "PS384" => 3072,
        "RS512" | "PS512" => 4096,
        "ES256" => return curve(&signature::ECDSA_P256_SHA256_FIXED_SIGNING, P256_INFO),
        "ES384" => return curve(&signature::ECDSA_P384_SHA384_FIXED_SIGNING, P384_INFO),
        "ES512" => {
            let key =
                p521::SecretKey::try_generate_from_rng(&mut Random(SystemRandom::new())).map_err(|_| NO_RANDOM)?;
            return encoded(&key, &key.public_key());
        }
        _ => {
            return Err(format!(
                "{algorithm} has no key pair: expected RS256, RS384, RS512, PS256, PS384, PS512, ES256, ES384 or ES512"
            )
            .into());
        }
    };
    let key = rsa::PrivateKey::new(&mut Random(SystemRandom::new()), bits).map_err(generation_error)?;
    encoded(&key, &key.to_public_key())
}

fn encoded(private: &impl EncodePrivateKey, public: &impl EncodePublicKey) -> Result<KeyPair, BadKey> {
    let private = private.to_pkcs8_der().map_err(generation_error)?.as_bytes().to_vec();
    Ok(KeyPair { private, public: public.to_public_key_der().map_err(generation_error)?.into_vec() })
}

fn generation_error(error: impl std::fmt::Display) -> BadKey {
    BadKey::Unusable(format!("cannot generate a key: {error}"))
}

/// The bytes that precede the public point in a SubjectPublicKeyInfo (RFC 5480).
const P256_INFO: &[u8] =
    b"\x30\x59\x30\x13\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07\x03\x42\x00";
const P384_INFO: &[u8] =
    b"\x30\x76\x30\x10\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\x06\x05\x2b\x81\x04\x00\x22\x03\x62\x00";

/// Returns the scalar of an ECPrivateKey (RFC 5915) in exactly `len` bytes. Some encoders omit leading zeros and others
/// add one.
fn scalar(key: &[u8], len: usize) -> Option<Vec<u8>> {
    let fields: Vec<AnyRef<'_>> = keys::first_element(key)?;
    let number: &OctetStringRef = fields.get(1)?.decode_as().ok()?;
    let digits: Vec<u8> = number.as_bytes().iter().copied().skip_while(|digit| *digit == 0).collect();
    let mut scalar = vec![0; len.checked_sub(digits.len())?];
    scalar.extend(digits);
    Some(scalar)
}

/// Adapts the system's random number generator to the traits that `rsa` expects.
struct Random(SystemRandom);

/// The error for a failure of the system's random number generator.
#[derive(Debug, thiserror::Error)]
#[error("{NO_RANDOM}")]
struct NoRandom;

impl TryRng for Random {
    type Error = NoRandom;

    fn try_next_u32(&mut self) -> Result<u32, NoRandom> {
        let bytes: rand::Random<[u8; 4]> = rand::generate(&self.0).map_err(|_| NoRandom)?;
        Ok(u32::from_le_bytes(bytes.expose()))
    }

    fn try_next_u64(&mut self) -> Result<u64, NoRandom> {
        let bytes: rand::Random<[u8; 8]> = rand::generate(&self.0).map_err(|_| NoRandom)?;
        Ok(u64::from_le_bytes(bytes.expose()))
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), NoRandom> {
        self.0.fill(bytes).map_err(|_| NoRandom)
    }
}

impl TryCryptoRng for Random {}

#[cfg(test)]
mod tests;
