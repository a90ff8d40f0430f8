//! Entry digests, and the master key derived from a ledger's password.

use bytes::Bytes;
use checksum::Shift;
use hmac::{Hmac, KeyInit, Mac};
use sha1::{Digest as _, Sha1};

/// From this length on, the faster checksum of payloads saves more than it costs to join it to that of the header.
const MIN_JOINED_BYTES: usize = 2048;

/// The kind of digest that protects a ledger's entries. The numbers are those of the ledger metadata format.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum DigestType {
    Crc32 = 1,
    Hmac = 2,
    Crc32c = 3,
    Dummy = 4,
}

impl DigestType {
    /// Converts a number of the ledger metadata format. Returns `None` for an unknown number.
    pub fn from_number(number: i32) -> Option<DigestType> {
        match number {
            1 => Some(DigestType::Crc32),
            2 => Some(DigestType::Hmac),
            3 => Some(DigestType::Crc32c),
            4 => Some(DigestType::Dummy),
            _ => None,
        }
    }

    /// The length of a digest of this type in an entry, in bytes.
    pub fn len_bytes(self) -> usize {
        match self {
            DigestType::Crc32 => 8,
            DigestType::Hmac => 20,
            DigestType::Crc32c => 4,
            DigestType::Dummy => 0,
        }
    }
}

/// Proves to a bookie that a client that writes or fences a ledger knows the ledger's password.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct MasterKey(pub [u8; 20]);

impl MasterKey {
    /// Derives the key as BookKeeper does: the SHA-1 hash of `ledger` followed by the password.
    pub fn from_password(password: &[u8]) -> MasterKey {
        MasterKey(keyed_sha1(b"ledger", password))
    }
}

/// Hides the key, which is as sensitive as the password and must stay out of logs.
impl std::fmt::Debug for MasterKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("MasterKey(..)")
    }
}

/// Computes the digests of one ledger's entries.
#[derive(Clone)]
pub enum Digester {
    Crc32,
    /// The HMAC key, derived from the ledger's password.
    Hmac([u8; 20]),
    Crc32c,
    Dummy,
}

/// The digest of one entry. Its length depends on the digest type.
#[derive(Clone, Copy)]
pub struct Digest {
    bytes: [u8; 20],
    len: usize,
}

impl Digester {
    /// Creates the digester of a ledger. Only HMAC uses the password.
    pub fn new(digest: DigestType, password: &[u8]) -> Digester {
        match digest {
            DigestType::Crc32 => Digester::Crc32,
            DigestType::Hmac => Digester::Hmac(keyed_sha1(b"mac", password)),
            DigestType::Crc32c => Digester::Crc32c,
            DigestType::Dummy => Digester::Dummy,
        }
    }

    pub fn digest_type(&self) -> DigestType {
        match self {
            Digester::Crc32 => DigestType::Crc32,
            Digester::Hmac(_) => DigestType::Hmac,
            Digester::Crc32c => DigestType::Crc32c,
            Digester::Dummy => DigestType::Dummy,
        }
    }

    /// The digest over the concatenation of `parts`.
    pub fn digest(&self, parts: &[&[u8]]) -> Digest {
        match self {
            Digester::Crc32 => {
                let mut crc = crc32fast::Hasher::new();
                parts.iter().for_each(|part| crc.update(part));
                Digest::from(&u64::from(crc.finalize()).to_be_bytes())
            }
            Digester::Hmac(key) => {
                let mut mac = Hmac::<Sha1>::new_from_slice(key).expect("HMAC takes a key of any length");
                parts.iter().for_each(|part| mac.update(part));
                Digest::from(&mac.finalize().into_bytes())
            }
            Digester::Crc32c => {
                let append = |crc, part: &&[u8]| match part.len() {
                    ..MIN_JOINED_BYTES => crc32c::crc32c_append(crc, part),
                    len => checksum::join(crc, checksum::of_payload(part), len),
                };
                Digest::from(&parts.iter().fold(0, append).to_be_bytes())
            }
            Digester::Dummy => Digest::from(&[]),
        }
    }

    /// Computes the digest over `header ++ prefix ++ payload`. `crc` is the payload's CRC-32C and `past` is the `Shift`
    /// for its length, so a CRC-32C digest does not read the payload.
    pub(crate) fn digest_of_entry(
        &self,
        header: &[u8],
        prefix: &[u8],
        payload: &Bytes,
        crc: u32,
        past: Shift,
    ) -> Digest {
        match self {
            Digester::Crc32c => {
                let before = crc32c::crc32c_append(crc32c::crc32c(header), prefix);
                Digest::from(&past.join(before, crc).to_be_bytes())
            }
            Digester::Crc32 | Digester::Hmac(_) | Digester::Dummy => self.digest(&[header, prefix, payload]),
        }
    }
}

impl Digest {
    fn from(bytes: &[u8]) -> Digest {
        let mut digest = Digest { bytes: [0; 20], len: bytes.len() };
        digest.bytes[..bytes.len()].copy_from_slice(bytes);
        digest
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

/// Hides the ledger's HMAC key, which must stay out of logs.
impl std::fmt::Debug for Digester {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Digester({:?})", self.digest_type())
    }
}

fn keyed_sha1(pad: &[u8], password: &[u8]) -> [u8; 20] {
    Sha1::new().chain_update(pad).chain_update(password).finalize().into()
}
