//! Java's key stores, JKS and PKCS12. One can stand wherever a PEM file can, and is recognized by its first bytes.

mod jks;
mod pkcs12;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use thiserror::Error;

use crate::TlsError;

/// A password belongs to its file, whichever settings name that file, and stays out of all that are printed.
static PASSWORDS: Mutex<BTreeMap<PathBuf, String>> = Mutex::new(BTreeMap::new());

/// Gives the password with which this process opens the key store at `path`. An empty password changes nothing.
pub fn set_store_password(path: &str, password: &str) {
    if !password.is_empty() {
        PASSWORDS.lock().insert(path.into(), password.to_owned());
    }
}

/// Like [`set_store_password`], with the password in a file, as BookKeeper has it. An empty name changes nothing.
pub fn read_store_password(path: &str, password_file: &str) -> Result<(), TlsError> {
    if !password_file.is_empty() {
        let password = java_properties::whole_text(&crate::files::read(password_file.as_ref())?)
            .map_err(|source| TlsError::Unreadable { path: password_file.into(), source })?;
        set_store_password(path, password.trim());
    }
    Ok(())
}

/// Why a key store cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum KeyStoreError {
    #[error("it is corrupt, or neither JKS nor PKCS12")]
    Malformed,
    #[error("the password is wrong or missing; a private key must have the password of its store")]
    Password,
    #[error(
        "it uses an unsupported algorithm, such as RC2 or 3DES: write it again with Java 17 or newer, \
         `keytool -importkeystore -srckeystore OLD -destkeystore NEW.p12`"
    )]
    Algorithm,
    #[error("it asks for more iterations of key derivation than are allowed")]
    TooCostly,
    #[error("it has no private key with a certificate")]
    NoKey,
}

/// The contents of a key store, in DER.
#[derive(Default)]
pub(crate) struct KeyStore {
    /// The first private key, in PKCS#8.
    pub(crate) key: Option<Vec<u8>>,
    /// The certificate of that key, followed by its issuers.
    pub(crate) chain: Vec<Vec<u8>>,
    /// What Java trusts: the certificate entries, and the certificates of keys without their issuers.
    pub(crate) trusted: Vec<Vec<u8>>,
}

type Parsed<T> = Result<T, KeyStoreError>;

/// The iterations that one file may ask for in all. `keytool` uses 10 000 for each of three keys.
const MAX_ITERATIONS: u32 = 5_000_000;

impl KeyStore {
    /// Returns `None` if the bytes of the file at `path` are no key store.
    pub(crate) fn of_file(path: &Path, bytes: &[u8]) -> Result<Option<Self>, TlsError> {
        let password = PASSWORDS.lock().get(path).cloned().unwrap_or_default();
        Self::parse(bytes, &password, MAX_ITERATIONS)
            .map_err(|source| TlsError::KeyStore { path: path.to_owned(), source })
    }

    pub(crate) fn parse(bytes: &[u8], password: &str, max_iterations: u32) -> Parsed<Option<Self>> {
        match bytes {
            [0xfe, 0xed, 0xfe, 0xed, ..] => jks::parse(bytes, password).map(Some),
            [SEQUENCE, 0x80..=0x84, ..] => pkcs12::parse(bytes, password, max_iterations).map(Some),
            _ => Ok(None),
        }
    }
}

const OCTETS: u8 = 4;
const SEQUENCE: u8 = 0x30;

/// The unread part of a file or of a DER value.
#[derive(Clone, Copy)]
struct Input<'a>(&'a [u8]);

impl<'a> Input<'a> {
    fn bytes(&mut self, len: usize) -> Parsed<&'a [u8]> {
        self.0.split_off(..len).ok_or(KeyStoreError::Malformed)
    }

    /// Reads a big-endian number of `len` bytes.
    fn number(&mut self, len: usize) -> Parsed<usize> {
        let digit = |sum: usize, byte: &u8| sum.checked_mul(256).map(|sum| sum + usize::from(*byte));
        self.bytes(len)?.iter().try_fold(0, digit).ok_or(KeyStoreError::Malformed)
    }

    /// Reads a length of `len` bytes, and then that many bytes.
    fn counted(&mut self, len: usize) -> Parsed<&'a [u8]> {
        let len = self.number(len)?;
        self.bytes(len)
    }

    /// Reads the contents of a DER value if the next one has this tag.
    fn optional(&mut self, tag: u8) -> Parsed<Option<Self>> {
        let Some(rest) = self.0.strip_prefix(&[tag]) else { return Ok(None) };
        self.0 = rest;
        let first = self.number(1)?;
        Ok(Some(Self(if first < 0x80 { self.bytes(first)? } else { self.counted(first - 0x80)? })))
    }

    fn value(&mut self, tag: u8) -> Parsed<Self> {
        self.optional(tag)?.ok_or(KeyStoreError::Malformed)
    }
}

fn utf16(password: &str) -> Vec<u8> {
    password.encode_utf16().flat_map(u16::to_be_bytes).collect()
}
