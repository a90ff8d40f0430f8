//! The server side of SCRAM (RFC 5802) without channel binding. Its verifiers also check a password that is sent whole.

use std::num::NonZeroU32;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD as BASE64;
use ring::rand::SecureRandom as _;
use ring::{digest, hmac, pbkdf2};
use serde::{Deserialize, Serialize};

use crate::Identity;
use crate::passwords::WRONG_PASSWORD;
use crate::validity::{Fingerprint, Proof};

/// The usual length of the salts of Kafka's tools.
const SALT_BYTES: usize = 25;

/// The number of iterations that Kafka's tools use by default, and the least that is accepted.
pub const MIN_ITERATIONS: u32 = 4096;

/// The hash function of a SCRAM mechanism.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Hash {
    #[serde(rename = "SCRAM-SHA-256")]
    Sha256,
    #[serde(rename = "SCRAM-SHA-512")]
    Sha512,
}

/// What verifies a password. The salt and the keys are in Base64.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Verifier {
    pub iterations: u32,
    salt: String,
    stored_key: String,
    server_key: String,
}

/// The first message of a client.
pub struct ClientFirst {
    pub(crate) user: String,
    nonce: String,
    /// The GS2 header, which the client repeats in its final message.
    header: String,
    /// The message without the header.
    bare: String,
}

/// An exchange whose client has been sent the salt, and must prove that it knows the password.
pub struct Challenged {
    hash: Hash,
    first: ClientFirst,
    /// At least one, and all with the same salt and iterations.
    verifiers: Vec<Verifier>,
    /// The nonce of the client followed by that of the server.
    nonce: String,
}

impl Hash {
    pub const ALL: [Hash; 2] = [Hash::Sha256, Hash::Sha512];

    /// Returns a client's proof for the messages of an `exchange`, and the signature with which the server must answer.
    pub fn prove(self, password: &str, salt: &[u8], iterations: NonZeroU32, exchange: &str) -> (Vec<u8>, hmac::Tag) {
        let (client_key, server_key) = self.keys(&self.salted(password.as_bytes(), salt, iterations));
        let signature = self.sign(self.digest(client_key.as_ref()).as_ref(), exchange.as_bytes());
        (xor(client_key.as_ref(), signature.as_ref()), self.sign(server_key.as_ref(), exchange.as_bytes()))
    }

    fn salted(self, password: &[u8], salt: &[u8], iterations: NonZeroU32) -> Vec<u8> {
        let derivation = match self {
            Hash::Sha256 => pbkdf2::PBKDF2_HMAC_SHA256,
            Hash::Sha512 => pbkdf2::PBKDF2_HMAC_SHA512,
        };
        let mut salted = vec![0; self.output_bytes()];
        pbkdf2::derive(derivation, iterations, salt, password, &mut salted);
        salted
    }

    /// Returns the key of the client and that of the server.
    fn keys(self, salted_password: &[u8]) -> (hmac::Tag, hmac::Tag) {
        (self.sign(salted_password, b"Client Key"), self.sign(salted_password, b"Server Key"))
    }

    fn algorithm(self) -> hmac::Algorithm {
        match self {
            Hash::Sha256 => hmac::HMAC_SHA256,
            Hash::Sha512 => hmac::HMAC_SHA512,
        }
    }

    pub fn output_bytes(self) -> usize {
        self.algorithm().digest_algorithm().output_len()
    }

    fn sign(self, key: &[u8], message: &[u8]) -> hmac::Tag {
        hmac::sign(&hmac::Key::new(self.algorithm(), key), message)
    }

    fn digest(self, message: &[u8]) -> digest::Digest {
        digest::digest(self.algorithm().digest_algorithm(), message)
    }
}

impl Verifier {
    pub fn new(hash: Hash, iterations: u32, salt: &[u8], salted_password: &[u8]) -> Verifier {
        let (client_key, server_key) = hash.keys(salted_password);
        Verifier {
            iterations,
            salt: BASE64.encode(salt),
            stored_key: BASE64.encode(hash.digest(client_key.as_ref())),
            server_key: BASE64.encode(server_key),
        }
    }

    /// Hashes a password with the salt and the iterations of `like`, or else with a new salt.
    pub(crate) fn of_password(hash: Hash, password: &[u8], like: Option<&Verifier>) -> Verifier {
        let salt =
            like.and_then(|like| BASE64.decode(&like.salt).ok()).unwrap_or_else(|| random()[..SALT_BYTES].into());
        let iterations = like.map_or(MIN_ITERATIONS, |like| like.iterations);
        let salted = hash.salted(password, &salt, NonZeroU32::new(iterations).unwrap_or(NonZeroU32::MIN));
        Verifier::new(hash, iterations, &salt, &salted)
    }

    /// Returns a verifier that no password matches, and whose salt is the same each time.
    pub(crate) fn decoy(hash: Hash, key: &[u8], user: &str) -> Verifier {
        Verifier::new(hash, MIN_ITERATIONS, &hash.sign(key, user.as_bytes()).as_ref()[..SALT_BYTES], &random())
    }

    /// Only digests of the keys are compared, so the time tells nothing about the keys.
    pub(crate) fn matches(&self, hash: Hash, password: &[u8]) -> bool {
        Verifier::of_password(hash, password, Some(self)).fingerprint() == self.fingerprint()
    }

    pub(crate) fn fingerprint(&self) -> Fingerprint {
        Fingerprint::of(self.stored_key.as_bytes())
    }
}

impl ClientFirst {
    pub fn parse(token: &[u8]) -> Result<ClientFirst, &'static str> {
        const MALFORMED: &str = "the first SCRAM message is malformed";
        let text = str::from_utf8(token).map_err(|_| MALFORMED)?;
        let ["n" | "y", on_behalf_of, bare] = text.splitn(3, ',').collect::<Vec<_>>()[..] else {
            return Err(MALFORMED);
        };
        let mut attributes = bare.split(',');
        let mut next = |prefix| {
            attributes.next().and_then(|pair| pair.strip_prefix(prefix)).filter(|value: &&str| !value.is_empty())
        };
        let (user, nonce) = (next("n=").ok_or(MALFORMED)?, next("r=").ok_or(MALFORMED)?);
        if !on_behalf_of.is_empty() && on_behalf_of.strip_prefix("a=") != Some(user) {
            return Err("the client asks to act as another user");
        }
        Ok(ClientFirst {
            user: user.replace("=2C", ",").replace("=3D", "="),
            nonce: nonce.to_owned(),
            header: text[..text.len() - bare.len()].to_owned(),
            bare: bare.to_owned(),
        })
    }
}

impl Challenged {
    pub fn new(hash: Hash, first: ClientFirst, verifiers: Vec<Verifier>, server_nonce: &str) -> Challenged {
        Challenged { hash, nonce: format!("{}{server_nonce}", first.nonce), first, verifiers }
    }

    /// Returns the first message of the server.
    pub fn token(&self) -> String {
        format!("r={},s={},i={}", self.nonce, self.verifiers[0].salt, self.verifiers[0].iterations)
    }

    /// Checks the final message of the client, and returns its identity and the final message of the server.
    pub fn verify(&self, token: &[u8]) -> Result<(Identity, String), &'static str> {
        const MALFORMED: &str = "the final SCRAM message is malformed";
        let (hash, text) = (self.hash, str::from_utf8(token).map_err(|_| MALFORMED)?);
        let (without_proof, proof) = text.rsplit_once(",p=").ok_or(MALFORMED)?;
        let mut attributes = without_proof.split(',');
        let mut next = |prefix| attributes.next().and_then(|pair| pair.strip_prefix(prefix)).ok_or(MALFORMED);
        let (header, nonce) = (next("c=")?, next("r=")?);
        // librdkafka before 2.6.1 repeats its own nonce in front.
        let is_same_nonce = nonce == self.nonce || nonce.strip_prefix(&self.first.nonce) == Some(&self.nonce);
        if header != BASE64.encode(&self.first.header) || !is_same_nonce {
            return Err("the final SCRAM message belongs to another exchange");
        }
        let decode = |text: &str| BASE64.decode(text).map_err(|_| MALFORMED);
        let message = format!("{},{},{without_proof}", self.first.bare, self.token());
        for verifier in &self.verifiers {
            let signature = hash.sign(&decode(&verifier.stored_key)?, message.as_bytes());
            let client_key = xor(&decode(proof)?, signature.as_ref());
            // This compares the hash of the client's key with the stored key in constant time.
            let found = hmac::Key::new(hash.algorithm(), hash.digest(&client_key).as_ref());
            if hmac::verify(&found, message.as_bytes(), signature.as_ref()).is_ok() {
                let identity = Identity::proven(&self.first.user, Proof::StoredPassword(verifier.fingerprint()));
                let own_proof = hash.sign(&decode(&verifier.server_key)?, message.as_bytes());
                return Ok((identity, format!("v={}", BASE64.encode(own_proof))));
            }
        }
        Err(WRONG_PASSWORD)
    }
}

pub(crate) fn nonce() -> String {
    BASE64.encode(&random()[..24])
}

fn xor(bytes: &[u8], mask: &[u8]) -> Vec<u8> {
    bytes.iter().zip(mask).map(|(byte, mask)| byte ^ mask).collect()
}

pub(crate) fn random() -> [u8; 32] {
    let mut bytes = [0; 32];
    ring::rand::SystemRandom::new().fill(&mut bytes).expect("Linux provides random numbers");
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    const NONCE: &str = "rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0";

    #[test]
    fn only_the_exchange_of_rfc_7677_succeeds() {
        let other = Verifier::new(Hash::Sha256, 4096, &BASE64.decode("W22ZaJ0SNY7soEsUEjb6gQ==").unwrap(), b"other");
        let second = Verifier::of_password(Hash::Sha256, b"pencil", Some(&other));
        let first = ClientFirst::parse(b"n,,n=user,r=rOprNGfwEbeRWgbNEkqO").unwrap();
        let challenged = Challenged::new(Hash::Sha256, first, vec![other, second], &NONCE[20..]);
        assert_eq!(challenged.token(), format!("r={NONCE},s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096"));
        let last = format!("c=biws,r={NONCE},p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=");
        let (Identity { role, .. }, token) = challenged.verify(last.as_bytes()).unwrap();
        assert_eq!((&*role, &*token), ("user", "v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4="));
        for wrong in
            [last.replace("p=d", "p=e"), last.replace("k0", "k1"), last.replace("biws", "eSws"), last[..62].to_owned()]
        {
            assert!(challenged.verify(wrong.as_bytes()).is_err(), "{wrong}");
        }
    }

    #[test]
    fn first_messages() {
        for (token, user) in [
            ("y,a=a=2Cb=3D,n=a=2Cb=3D,r=x,tokenauth=false", Some("a,b=")),
            ("n,a=admin,n=user,r=x", None),
            ("p=tls-unique,,n=user,r=x", None),
            ("n,,n=,r=x", None),
            ("n,,m=x,n=user,r=x", None),
        ] {
            assert_eq!(ClientFirst::parse(token.as_bytes()).ok().map(|first| first.user).as_deref(), user, "{token}");
        }
    }
}
