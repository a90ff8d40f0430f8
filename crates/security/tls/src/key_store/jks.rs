//! The JKS format, version 2. Numbers are big-endian.
//!
//! | Part | Fields, with their sizes in bytes |
//! |---|---|
//! | head | magic (4), version (4), number of entries (4) |
//! | entry | kind (4), alias (2 + n), time (8), then for kind 1 a key (4 + n) and a count (4) of certificates, for kind 2 one certificate |
//! | certificate | type (2 + n), DER (4 + n) |
//! | end | SHA-1 of the password, a fixed text and all of the above (20) |

use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};

use super::{Input, KeyStore, KeyStoreError, OCTETS, Parsed, SEQUENCE, utf16};

const HASH_BYTES: usize = 20;

/// As in Java, certificates can be read without the password.
pub(super) fn parse(file: &[u8], password: &str) -> Parsed<KeyStore> {
    let (body, hash) = file.split_last_chunk::<HASH_BYTES>().ok_or(KeyStoreError::Malformed)?;
    let password = utf16(password);
    if !password.is_empty() && sha1(&[&password, b"Mighty Aphrodite", body]) != hash {
        return Err(KeyStoreError::Password);
    }
    let (mut input, mut store) = (Input(body), KeyStore::default());
    input.bytes(8)?;
    for _ in 0..input.number(4)? {
        let kind = input.number(4)?;
        input.counted(2)?;
        input.bytes(8)?;
        let (key, count) = match kind {
            1 => (Some(input.counted(4)?), input.number(4)?),
            2 => (None, 1),
            _ => return Err(KeyStoreError::Malformed),
        };
        let mut chain = Vec::new();
        for _ in 0..count {
            input.counted(2)?;
            chain.push(input.counted(4)?.to_vec());
        }
        store.trusted.extend(chain.first().cloned());
        if let Some(key) = key.filter(|_| store.key.is_none()) {
            (store.key, store.chain) = (Some(decrypt(key, &password)?), chain);
        }
    }
    Ok(store)
}

/// A key lies between a salt and a checksum, and is masked with a chain of hashes that starts at the salt.
fn decrypt(protected: &[u8], password: &[u8]) -> Parsed<Vec<u8>> {
    let mut info = Input(protected).value(SEQUENCE)?;
    info.value(SEQUENCE)?;
    let mut data = info.value(OCTETS)?;
    let mut mask = data.bytes(HASH_BYTES)?.to_vec();
    let (masked, checksum) = data.0.split_last_chunk::<HASH_BYTES>().ok_or(KeyStoreError::Malformed)?;
    let mut key = Vec::new();
    for block in masked.chunks(HASH_BYTES) {
        mask = sha1(&[password, &mask]);
        key.extend(block.iter().zip(&mask).map(|(byte, mask)| byte ^ mask));
    }
    if sha1(&[password, &key]) == checksum { Ok(key) } else { Err(KeyStoreError::Password) }
}

fn sha1(parts: &[&[u8]]) -> Vec<u8> {
    digest(&SHA1_FOR_LEGACY_USE_ONLY, &parts.concat()).as_ref().to_vec()
}
