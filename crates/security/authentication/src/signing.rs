//! Keys of one's own and the tokens that they sign: the side of those who give tokens out.
//!
//! As in the original, the key decides which algorithm signs: a secret key and one of RSA by their length, the others by their curve.
//! [`SigningKey::using`] chooses another.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use p521::ecdsa::signature::Signer as _;
use p521::elliptic_curve::Generate as _;
use ring::rand::{SecureRandom, SystemRandom};
use ring::signature::{self, EcdsaKeyPair, RsaEncoding, RsaKeyPair};
use ring::{hmac, rand};
use rsa::pkcs8::{EncodePrivateKey, EncodePublicKey};
use rsa::rand_core::{TryCryptoRng, TryRng};
use serde_json::Value;
use tls::der::{Der, INTEGER, OBJECT_ID, OCTET_STRING, SEQUENCE};

use crate::Refused;
use crate::keys::{self, CURVE_P256, CURVE_P384, CURVE_P521, ELLIPTIC_CURVE, Key, Mismatch, RSA};
use crate::source::{self, BadSource};
use crate::token::{Token, check_times, decode, encode};

/// Why a key cannot be made or used. Holds nothing of it.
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

enum Signer {
    Secret(Vec<u8>, hmac::Algorithm),
    Rsa(Box<RsaKeyPair>, &'static dyn RsaEncoding),
    Curve(EcdsaKeyPair),
    /// A curve that `ring` does not have.
    P521(p521::ecdsa::SigningKey),
}

impl SigningKey {
    /// `value`: as `tokenSecretKey` has it: a file, `file:` and `data:` addresses, or base64 text.
    ///
    /// # Errors
    /// [`BadKey`].
    pub fn secret(value: &str) -> Result<Self, BadKey> {
        let bytes = source::read(value)?;
        let (algorithm, kind) = match bytes.len() {
            64.. => ("HS512", hmac::HMAC_SHA512),
            48.. => ("HS384", hmac::HMAC_SHA384),
            32.. => ("HS256", hmac::HMAC_SHA256),
            _ => return Err(keys::too_short(bytes.len()).into()),
        };
        Ok(SigningKey { algorithm, signer: Signer::Secret(bytes, kind) })
    }

    /// `value`: as [`SigningKey::secret`] takes it, of a private key in PKCS#8 form, DER or PEM.
    ///
    /// # Errors
    /// [`BadKey`].
    pub fn private(value: &str) -> Result<Self, BadKey> {
        let bytes = source::read(value)?;
        let unwrapped = std::str::from_utf8(&bytes).ok().and_then(|text| keys::pem(text, "PRIVATE KEY"));
        let der = unwrapped.as_deref().unwrap_or(&bytes);
        let (kind, curve, key) = private_key_info(der).ok_or(NO_PRIVATE_KEY)?;
        match kind {
            RSA => {
                let pair = RsaKeyPair::from_pkcs8(der);
                let pair = pair.map_err(|error| format!("an RSA key that cannot be used: {error}"))?;
                let (algorithm, encoding): (_, &dyn RsaEncoding) = match pair.public().modulus_len() {
                    512.. => ("RS512", &signature::RSA_PKCS1_SHA512),
                    384.. => ("RS384", &signature::RSA_PKCS1_SHA384),
                    _ => ("RS256", &signature::RSA_PKCS1_SHA256),
                };
                Ok(SigningKey { algorithm, signer: Signer::Rsa(Box::new(pair), encoding) })
            }
            ELLIPTIC_CURVE if curve == CURVE_P521 => {
                let key = scalar(key, 66).and_then(|scalar| p521::ecdsa::SigningKey::from_slice(&scalar).ok());
                Ok(SigningKey { algorithm: "ES512", signer: Signer::P521(key.ok_or("a damaged key")?) })
            }
            ELLIPTIC_CURVE => {
                let scalar = scalar(key, if curve == CURVE_P256 { 32 } else { 48 }).ok_or("a damaged key")?;
                // Java leaves the public half out, which `ring` wants to see.
                let (algorithm, kind, public) = match curve {
                    CURVE_P256 => {
                        let key = p256::SecretKey::from_slice(&scalar).map_err(|_| "a damaged key")?;
                        ("ES256", &signature::ECDSA_P256_SHA256_FIXED_SIGNING, key.public_key().to_sec1_bytes())
                    }
                    CURVE_P384 => {
                        let key = p384::SecretKey::from_slice(&scalar).map_err(|_| "a damaged key")?;
                        ("ES384", &signature::ECDSA_P384_SHA384_FIXED_SIGNING, key.public_key().to_sec1_bytes())
                    }
                    _ => return Err("a private key on another curve than P-256, P-384 and P-521".into()),
                };
                let pair = EcdsaKeyPair::from_private_key_and_public_key(kind, &scalar, &public, &SystemRandom::new());
                let pair = pair.map_err(|error| format!("a key that cannot be used: {error}"))?;
                Ok(SigningKey { algorithm, signer: Signer::Curve(pair) })
            }
            _ => Err("a private key of another kind than RSA, P-256, P-384 and P-521".into()),
        }
    }

    /// The same key, signing with that algorithm.
    ///
    /// # Errors
    /// [`BadKey::Unusable`]: the key is of another kind, or too short for it.
    pub fn using(self, algorithm: &str) -> Result<Self, BadKey> {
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
            fitting.ok_or_else(|| format!("{algorithm} does not fit the key, which is one for {}", self.algorithm))?;
        Ok(SigningKey { algorithm, signer })
    }

    /// What it signs with: `HS256` and so on.
    pub fn algorithm(&self) -> &'static str {
        self.algorithm
    }

    /// A token of `subject`. `headers`: what its header says besides the algorithm, such as `kid`. `expires`: to the second before.
    ///
    /// # Errors
    /// [`BadKey::Unusable`]: this system gives no random numbers.
    pub fn sign(
        &self,
        subject: &str,
        expires: Option<SystemTime>,
        headers: &[(String, String)],
    ) -> Result<String, BadKey> {
        let text = |text: &str| Value::from(text).to_string();
        // In the order of the original, so that equal tokens are equal bytes.
        let headers = headers.iter().filter(|(name, _)| name != "alg");
        let header: String = headers.map(|(name, value)| format!("{}:{},", text(name), text(value))).collect();
        let expires = expires.map(|end| end.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs());
        let expires = expires.map_or_else(String::new, |end| format!(",\"exp\":{end}"));
        let header = format!("{{{header}\"alg\":\"{}\"}}", self.algorithm);
        let claims = format!("{{\"sub\":{}{expires}}}", text(subject));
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

const NO_RANDOM: &str = "this system gives no random numbers";
const NO_PRIVATE_KEY: &str =
    "not a private key in PKCS#8 form, DER or PEM (`BEGIN PRIVATE KEY`), or the path of a file that does not exist";

/// A key that tokens are checked with.
pub struct CheckingKey(Key);

impl CheckingKey {
    /// `value`: as [`SigningKey::secret`] takes it.
    ///
    /// # Errors
    /// [`BadKey`].
    pub fn secret(value: &str) -> Result<Self, BadKey> {
        Ok(CheckingKey(Key::secret(source::read(value)?)?))
    }

    /// `value`: as [`SigningKey::secret`] takes it, of a public key, DER or PEM.
    ///
    /// # Errors
    /// [`BadKey`].
    pub fn public(value: &str) -> Result<Self, BadKey> {
        Ok(CheckingKey(Key::public(&source::read(value)?)?))
    }

    /// Whether tokens of that algorithm can be checked with it.
    pub fn fits(&self, algorithm: &str) -> bool {
        // The signature is the last thing that is looked at.
        self.0.verify(algorithm, b"", b"") == Err(Mismatch::Signature)
    }

    /// The claims of a token that this key's owner has signed and that holds now: JSON, as it was signed.
    ///
    /// # Errors
    /// [`Refused`].
    pub fn claims(&self, token: &str, now: SystemTime) -> Result<Vec<u8>, Refused> {
        let token = Token::parse(token.as_bytes())?;
        token.verify(&self.0)?;
        check_times(&token.claims()?, Duration::ZERO, now)?;
        token.claims_text().ok_or_else(|| Refused::new("the token's claims cannot be read"))
    }
}

/// The text in the first or second part of a token, which proves nothing. `None`: it is not written as a token is.
pub fn decoded(part: &str) -> Option<Vec<u8>> {
    decode(part)
}

/// The two halves of a key: PKCS#8, and what goes with it, both DER.
pub struct KeyPair {
    pub private: Vec<u8>,
    pub public: Vec<u8>,
}

/// Random bytes, as many as `algorithm` (`HS256` and so on) needs.
///
/// # Errors
/// [`BadKey::Unusable`].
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

/// A new key for `algorithm`: `RS256` and so on, `PS…` (the same keys), `ES…`. One of RSA takes a moment.
///
/// # Errors
/// [`BadKey::Unusable`].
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
    let key = rsa::PrivateKey::new(&mut Random(SystemRandom::new()), bits).map_err(not_made)?;
    encoded(&key, &key.to_public_key())
}

fn encoded(private: &impl EncodePrivateKey, public: &impl EncodePublicKey) -> Result<KeyPair, BadKey> {
    let private = private.to_pkcs8_der().map_err(not_made)?.as_bytes().to_vec();
    Ok(KeyPair { private, public: public.to_public_key_der().map_err(not_made)?.into_vec() })
}

fn not_made(error: impl std::fmt::Display) -> BadKey {
    BadKey::Unusable(format!("cannot make a key: {error}"))
}

/// What stands before the point in a SubjectPublicKeyInfo. RFC 5480
const P256_INFO: &[u8] =
    b"\x30\x59\x30\x13\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07\x03\x42\x00";
const P384_INFO: &[u8] =
    b"\x30\x76\x30\x10\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\x06\x05\x2b\x81\x04\x00\x22\x03\x62\x00";

/// PrivateKeyInfo: kind of key, its curve if it has one, the key itself. RFC 5208
fn private_key_info(der: &[u8]) -> Option<(&[u8], &[u8], &[u8])> {
    let mut info = Der(der).expect(SEQUENCE)?;
    info.expect(INTEGER)?;
    let mut algorithm = info.expect(SEQUENCE)?;
    let kind = algorithm.expect(OBJECT_ID)?.0;
    let curve = algorithm.expect(OBJECT_ID).map_or(&[][..], |curve| curve.0);
    Some((kind, curve, info.expect(OCTET_STRING)?.0))
}

/// The number in an ECPrivateKey, in exactly `len` bytes: some writers leave zeros out, others add one. RFC 5915
fn scalar(key: &[u8], len: usize) -> Option<Vec<u8>> {
    let mut key = Der(key).expect(SEQUENCE)?;
    key.expect(INTEGER)?;
    let digits: Vec<u8> = key.expect(OCTET_STRING)?.0.iter().copied().skip_while(|digit| *digit == 0).collect();
    let mut scalar = vec![0; len.checked_sub(digits.len())?];
    scalar.extend(digits);
    Some(scalar)
}

/// The system's random numbers, as `rsa` asks for them.
struct Random(SystemRandom);

/// There are none.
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
