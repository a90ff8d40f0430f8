//! The PKCS12 format (RFC 7292) with PBES2 and AES (RFC 8018), as current versions of `keytool` and OpenSSL write it.

use std::num::NonZeroU32;

use aes::cipher::consts::U16;
use aes::cipher::{Array, BlockCipherDecrypt, BlockSizeUser, KeyInit};
use ring::digest::digest;
use ring::{hmac, pbkdf2};

use super::KeyStoreError::{Algorithm, Malformed, Password, TooCostly};
use super::{Input, KeyStore, OCTETS, Parsed, SEQUENCE, utf16};

const INTEGER: u8 = 2;
const OID: u8 = 6;
const SET: u8 = 0x31;
const IMPLICIT: u8 = 0x80;
const EXPLICIT: u8 = 0xa0;

/// The prefix 1.2.840.113549, and the identifiers below it.
const RSADSI: &[u8] = b"\x2a\x86\x48\x86\xf7\x0d";
const DATA: &[u8] = &[1, 7, 1];
const ENCRYPTED_DATA: &[u8] = &[1, 7, 6];
const KEY_BAG: &[u8] = &[1, 12, 10, 1, 1];
const ENCRYPTED_KEY_BAG: &[u8] = &[1, 12, 10, 1, 2];
const CERTIFICATE_BAG: &[u8] = &[1, 12, 10, 1, 3];
const LOCAL_KEY_ID: &[u8] = &[1, 9, 21];
const PBKDF2: &[u8] = &[1, 5, 12];
const PBES2: &[u8] = &[1, 5, 13];

/// The prefix 2.16.840.1.101.3.4 of AES and SHA-2.
const NIST: &[u8] = b"\x60\x86\x48\x01\x65\x03\x04";
const SHA1: &[u8] = b"\x2b\x0e\x03\x02\x1a";

/// The attribute with which Java marks a trusted certificate.
const TRUSTED: &[u8] = b"\x60\x86\x48\x01\x86\xf9\x66\xad\xca\x7b\x01\x01";

const MAX_CHAIN: usize = 16;

/// A key or a certificate.
#[derive(Default)]
struct Bag {
    der: Vec<u8>,
    /// The same for a key and its certificate.
    key_id: Option<Vec<u8>>,
    is_trusted: bool,
}

struct Reader<'a> {
    password: &'a str,
    iterations_left: u32,
    keys: Vec<Bag>,
    certificates: Vec<Bag>,
}

pub(super) fn parse(file: &[u8], password: &str, max_iterations: u32) -> Parsed<KeyStore> {
    let mut reader = Reader { password, iterations_left: max_iterations, keys: Vec::new(), certificates: Vec::new() };
    let mut file = Input(file).value(SEQUENCE)?;
    file.value(INTEGER)?;
    let mut contents = identified(&mut file)?.1.value(EXPLICIT)?.value(OCTETS)?;
    if let Some(mac) = file.optional(SEQUENCE)? {
        reader.check_mac(mac, contents.0)?;
    }
    let mut parts = contents.value(SEQUENCE)?;
    while !parts.0.is_empty() {
        let bags = match identified(&mut parts)? {
            (DATA, mut part) => part.value(EXPLICIT)?.value(OCTETS)?.0.to_vec(),
            (ENCRYPTED_DATA, mut part) => {
                let mut part = part.value(EXPLICIT)?.value(SEQUENCE)?;
                part.value(INTEGER)?;
                reader.decrypt(identified(&mut part)?.1, IMPLICIT)?
            }
            _ => return Err(Algorithm),
        };
        reader.read_bags(Input(&bags).value(SEQUENCE)?)?;
    }
    reader.finish()
}

impl Reader<'_> {
    fn read_bags(&mut self, mut bags: Input<'_>) -> Parsed<()> {
        while !bags.0.is_empty() {
            let (kind, mut fields) = identified(&mut bags)?;
            let (mut value, mut bag) = (fields.value(EXPLICIT)?, Bag::default());
            let mut attributes = fields.optional(SET)?.unwrap_or(Input(&[]));
            while !attributes.0.is_empty() {
                match identified(&mut attributes)? {
                    (LOCAL_KEY_ID, id) => bag.key_id = Some(id.0.to_vec()),
                    (name, _) => bag.is_trusted |= name == TRUSTED,
                }
            }
            bag.der = match kind {
                KEY_BAG => value.0.to_vec(),
                ENCRYPTED_KEY_BAG => self.decrypt(value.value(SEQUENCE)?, OCTETS)?,
                CERTIFICATE_BAG => identified(&mut value)?.1.value(EXPLICIT)?.value(OCTETS)?.0.to_vec(),
                _ => continue,
            };
            let list = if kind == CERTIFICATE_BAG { &mut self.certificates } else { &mut self.keys };
            list.push(bag);
        }
        Ok(())
    }

    fn finish(self) -> Parsed<KeyStore> {
        let (key, all) = (self.keys.first(), &self.certificates);
        let mut chain = Vec::new();
        let mut next = key.and_then(|key| all.iter().find(|bag| bag.key_id == key.key_id));
        while let Some(bag) = next.filter(|bag| chain.len() < MAX_CHAIN && !chain.contains(&bag.der)) {
            chain.push(bag.der.clone());
            let (issuer, _) = issuer_and_subject(&bag.der)?;
            next = all.iter().find(|other| issuer_and_subject(&other.der).is_ok_and(|(_, subject)| subject == issuer));
        }
        let trusted = all.iter().filter(|bag| key.is_none() || bag.is_trusted || bag.key_id.is_some());
        Ok(KeyStore {
            key: key.map(|key| key.der.clone()),
            chain,
            trusted: trusted.map(|bag| bag.der.clone()).collect(),
        })
    }

    fn iterations(&mut self, fields: &mut Input<'_>) -> Parsed<NonZeroU32> {
        let mut digits = fields.optional(INTEGER)?.unwrap_or(Input(&[1]));
        let count = u32::try_from(digits.number(digits.0.len())?).map_err(|_| TooCostly)?;
        self.iterations_left = self.iterations_left.checked_sub(count).ok_or(TooCostly)?;
        NonZeroU32::new(count).ok_or(Malformed)
    }

    /// The key of the MAC is one hash long, so it is the first block of the derivation in RFC 7292, appendix B.
    fn check_mac(&mut self, mut fields: Input<'_>, contents: &[u8]) -> Parsed<()> {
        let mut mac = fields.value(SEQUENCE)?;
        let (hash, _) = identified(&mut mac)?;
        let algorithm = match hash.strip_prefix(NIST) {
            Some([2, 1]) => hmac::HMAC_SHA256,
            Some([2, 2]) => hmac::HMAC_SHA384,
            Some([2, 3]) => hmac::HMAC_SHA512,
            None if hash == SHA1 => hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY,
            _ => return Err(Algorithm),
        };
        let (hash, password) = (algorithm.digest_algorithm(), [utf16(self.password), vec![0, 0]].concat());
        let mut key = vec![3u8; hash.block_len()];
        for part in [fields.value(OCTETS)?.0, &password[..]] {
            key.extend(part.iter().cycle().take(part.len().next_multiple_of(hash.block_len())));
        }
        for _ in 0..self.iterations(&mut fields)?.get() {
            key = digest(hash, &key).as_ref().to_vec();
        }
        hmac::verify(&hmac::Key::new(algorithm, &key), contents, mac.value(OCTETS)?.0).map_err(|_| Password)
    }

    /// `fields` are an algorithm and the ciphertext, which has the tag `tag`.
    fn decrypt(&mut self, mut fields: Input<'_>, tag: u8) -> Parsed<Vec<u8>> {
        let (PBES2, mut scheme) = identified(&mut fields)? else { return Err(Algorithm) };
        let mut scheme = scheme.value(SEQUENCE)?;
        let (PBKDF2, mut derivation) = identified(&mut scheme)? else { return Err(Algorithm) };
        let mut derivation = derivation.value(SEQUENCE)?;
        let (salt, iterations) = (derivation.value(OCTETS)?.0, self.iterations(&mut derivation)?);
        derivation.optional(INTEGER)?;
        let hash = if derivation.0.is_empty() { None } else { Some(identified(&mut derivation)?.0) };
        let hash = match hash {
            None | Some([2, 7]) => pbkdf2::PBKDF2_HMAC_SHA1,
            Some([2, 9]) => pbkdf2::PBKDF2_HMAC_SHA256,
            Some([2, 10]) => pbkdf2::PBKDF2_HMAC_SHA384,
            Some([2, 11]) => pbkdf2::PBKDF2_HMAC_SHA512,
            Some(_) => return Err(Algorithm),
        };
        let mut key = [0; 32];
        pbkdf2::derive(hash, iterations, salt, self.password.as_bytes(), &mut key);
        let (cipher, mut iv) = identified(&mut scheme)?;
        let (iv, ciphertext) = (iv.value(OCTETS)?.0, fields.value(tag)?.0);
        match cipher.strip_prefix(NIST) {
            Some([1, 2]) => decrypt_cbc::<aes::Aes128>(&key[..16], iv, ciphertext),
            Some([1, 42]) => decrypt_cbc::<aes::Aes256>(&key, iv, ciphertext),
            _ => Err(Algorithm),
        }
    }
}

fn decrypt_cbc<C>(key: &[u8], iv: &[u8], ciphertext: &[u8]) -> Parsed<Vec<u8>>
where
    C: KeyInit + BlockCipherDecrypt + BlockSizeUser<BlockSize = U16>,
{
    let cipher = C::new_from_slice(key).map_err(|_| Algorithm)?;
    let (mut plain, mut previous) = (Vec::<u8>::new(), iv);
    for encrypted in ciphertext.as_chunks::<16>().0 {
        let mut block = Array::<u8, U16>::from(*encrypted);
        cipher.decrypt_block(&mut block);
        plain.extend(block.iter().zip(previous).map(|(byte, mask)| byte ^ mask));
        previous = encrypted;
    }
    let padding = plain.last().copied().filter(|len| (1..=16).contains(len)).ok_or(Password)?;
    plain.strip_suffix(&vec![padding; usize::from(padding)][..]).map(<[u8]>::to_vec).ok_or(Password)
}

/// Reads a sequence that starts with an object identifier. Returns that without [`RSADSI`], and the other fields.
fn identified<'a>(input: &mut Input<'a>) -> Parsed<(&'a [u8], Input<'a>)> {
    let mut fields = input.value(SEQUENCE)?;
    let id = fields.value(OID)?.0;
    Ok((id.strip_prefix(RSADSI).unwrap_or(id), fields))
}

fn issuer_and_subject(certificate: &[u8]) -> Parsed<(&[u8], &[u8])> {
    let mut fields = Input(certificate).value(SEQUENCE)?.value(SEQUENCE)?;
    fields.optional(EXPLICIT)?;
    let [_serial, _signature, issuer, _validity, subject] =
        [INTEGER, SEQUENCE, SEQUENCE, SEQUENCE, SEQUENCE].map(|tag| fields.value(tag));
    Ok((issuer?.0, subject?.0))
}
