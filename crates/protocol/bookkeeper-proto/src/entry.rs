//! The format of an entry, which is the same on the wire and on disk.
//!
//! | offset | size | field |
//! |---|---|---|
//! | 0 | 8 | ledger id |
//! | 8 | 8 | entry id |
//! | 16 | 8 | LAC of the writer when it sent the entry, -1 for the first |
//! | 24 | 8 | sum of all payload bytes of the ledger up to and including this entry |
//! | 32 | d | digest over bytes 0..32 and the payload; d depends on its type |
//! | 32+d | n | payload |

use bytes::{BufMut, Bytes, BytesMut};
use checksum::Shift;

use crate::{DigestType, Digester, EntryId, LedgerId};

/// The length of an [`EntryHeader`] in bytes.
pub const ENTRY_HEADER_LEN: usize = 32;

/// The longest prefix (payload bytes that are copied into the head) that an [`EntryBuf`] takes beside its header and
/// digest.
pub const MAX_PREFIX_LEN: usize = HEAD_LEN - ENTRY_HEADER_LEN - 20;

/// The longest [`EntryBuf::sync_delay_ms`]. The wire has six bits for it.
pub const MAX_SYNC_DELAY_MS: u8 = 63;

const HEAD_LEN: usize = 128;

/// The first 32 bytes of an entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EntryHeader {
    pub ledger: LedgerId,
    pub entry: EntryId,
    /// The writer's LAC when it sent this entry; always lower than `entry`.
    pub last_add_confirmed: EntryId,
    /// The payload bytes of the ledger up to and including this entry.
    pub length: u64,
}

impl EntryHeader {
    /// Encodes the header, with big-endian fields.
    pub fn encode(&self) -> [u8; ENTRY_HEADER_LEN] {
        let mut bytes = [0; ENTRY_HEADER_LEN];
        bytes[0..8].copy_from_slice(&self.ledger.0.to_be_bytes());
        bytes[8..16].copy_from_slice(&self.entry.0.to_be_bytes());
        bytes[16..24].copy_from_slice(&self.last_add_confirmed.0.to_be_bytes());
        bytes[24..32].copy_from_slice(&self.length.to_be_bytes());
        bytes
    }

    /// Decodes the header at the start of `bytes`.
    ///
    /// # Errors
    /// [`EntryError::TooShort`] if there are fewer than 32 bytes. Nothing else is checked.
    pub fn decode(bytes: &[u8]) -> Result<EntryHeader, EntryError> {
        let too_short = EntryError::TooShort { len: bytes.len(), needed: ENTRY_HEADER_LEN };
        let header: &[u8; ENTRY_HEADER_LEN] = bytes.first_chunk().ok_or(too_short)?;
        let word = |at: usize| u64::from_be_bytes(std::array::from_fn(|i| header[at + i]));
        Ok(EntryHeader {
            ledger: LedgerId(word(0) as i64),
            entry: EntryId(word(8) as i64),
            last_add_confirmed: EntryId(word(16) as i64),
            length: word(24),
        })
    }
}

/// An entry ready to be written: a small head, and a payload that is referenced rather than copied.
///
/// The entry's bytes are `head() ++ payload()`; `crc32c()` is the checksum over all of them.
#[derive(Clone)]
pub struct EntryBuf {
    head: [u8; HEAD_LEN],
    head_len: u8,
    is_caught_up: bool,
    sync_delay_ms: u8,
    uses_reserve: bool,
    crc32c: u32,
    payload: Bytes,
}

impl EntryBuf {
    /// Builds an entry whose payload, in BookKeeper's sense, is `prefix ++ payload`.
    ///
    /// `payload_crc` must be the CRC-32C of `payload`; a wrong value produces an unreadable entry. With CRC-32C digests
    /// the payload is not read. `prefix` is at most [`MAX_PREFIX_LEN`] bytes, which is asserted because it never comes
    /// from a client.
    pub fn new(header: &EntryHeader, digester: &Digester, prefix: &[u8], payload: Bytes, payload_crc: u32) -> EntryBuf {
        assert!(prefix.len() <= MAX_PREFIX_LEN, "prefix of {} bytes, at most {MAX_PREFIX_LEN}", prefix.len());
        let past_payload = Shift::past(payload.len());
        let header = header.encode();
        let digest = digester.digest_of_entry(&header, prefix, &payload, payload_crc, past_payload);

        let mut head = [0; HEAD_LEN];
        let mut head_len = 0;
        for part in [&header[..], digest.as_bytes(), prefix] {
            head[head_len..head_len + part.len()].copy_from_slice(part);
            head_len += part.len();
        }
        let crc32c = past_payload.join(crc32c::crc32c(&head[..head_len]), payload_crc);
        EntryBuf {
            head,
            head_len: head_len as u8,
            is_caught_up: false,
            sync_delay_ms: 0,
            uses_reserve: false,
            crc32c,
            payload,
        }
    }

    /// Wraps an entry that is already encoded, without verifying its digest.
    ///
    /// # Errors
    /// [`EntryError::TooShort`] if the bytes do not hold a header.
    pub fn verbatim(entry: Bytes) -> Result<EntryBuf, EntryError> {
        EntryHeader::decode(&entry)?;
        let crc32c = checksum::of_payload(&entry);
        Ok(EntryBuf {
            head: [0; HEAD_LEN],
            head_len: 0,
            is_caught_up: false,
            sync_delay_ms: 0,
            uses_reserve: false,
            crc32c,
            payload: entry,
        })
    }

    /// Whether the writer expects that nobody will read the ledger's earlier entries again, and that they are deleted
    /// soon. A bookie then does not sort them. This is only a hint: it is not stored, and permits no deletion.
    pub fn is_caught_up(&self) -> bool {
        self.is_caught_up
    }

    /// See [`EntryBuf::is_caught_up`].
    pub fn set_caught_up(&mut self, is_caught_up: bool) {
        self.is_caught_up = is_caught_up;
    }

    /// How long a bookie may hold the entry in memory before it begins to write it. A bookie that does so first answers
    /// [`BookieError::NotYetDurable`](crate::BookieError::NotYetDurable). The default is 0, which allows neither.
    pub fn sync_delay_ms(&self) -> u8 {
        self.sync_delay_ms
    }

    /// See [`EntryBuf::sync_delay_ms`]. The delay is cut to [`MAX_SYNC_DELAY_MS`].
    pub fn set_sync_delay_ms(&mut self, delay_ms: u8) {
        self.sync_delay_ms = delay_ms.min(MAX_SYNC_DELAY_MS);
    }

    /// Whether a bookie that is read-only takes the entry into its reserve. This is not stored.
    #[inline]
    pub fn uses_reserve(&self) -> bool {
        self.uses_reserve
    }

    /// See [`EntryBuf::uses_reserve`].
    #[inline]
    pub fn set_uses_reserve(&mut self, uses_reserve: bool) {
        self.uses_reserve = uses_reserve;
    }

    /// The bytes before the payload: header, digest and prefix. Empty for an entry created with [`EntryBuf::verbatim`].
    pub fn head(&self) -> &[u8] {
        &self.head[..usize::from(self.head_len)]
    }

    /// The bytes after the head, which still refer to the caller's buffer.
    pub fn payload(&self) -> &Bytes {
        &self.payload
    }

    /// The CRC-32C over all bytes of the entry.
    pub fn crc32c(&self) -> u32 {
        self.crc32c
    }

    /// The length of the whole entry in bytes, at least [`ENTRY_HEADER_LEN`].
    #[expect(clippy::len_without_is_empty, reason = "an entry is never empty")]
    pub fn len(&self) -> usize {
        usize::from(self.head_len) + self.payload.len()
    }

    /// Decodes the entry's header.
    pub fn header(&self) -> EntryHeader {
        let bytes = if self.head_len == 0 { &self.payload[..] } else { self.head() };
        EntryHeader::decode(bytes).expect("both constructors ensure that there is a header")
    }

    /// Appends the whole entry to `out`. This is the only time that a payload is copied on its way to the disk.
    pub fn write_to(&self, out: &mut impl BufMut) {
        out.put_slice(self.head());
        out.put_slice(&self.payload);
    }

    /// Returns the same entry in one buffer of its own, which all its replicas can share.
    #[must_use]
    pub fn into_contiguous(self) -> EntryBuf {
        if self.head_len == 0 {
            return self;
        }
        EntryBuf { head_len: 0, payload: self.to_bytes(), ..self }
    }

    /// Copies the whole entry into one buffer.
    pub fn to_bytes(&self) -> Bytes {
        let mut bytes = BytesMut::with_capacity(self.len());
        self.write_to(&mut bytes);
        bytes.freeze()
    }
}

impl std::fmt::Debug for EntryBuf {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("EntryBuf").field("header", &self.header()).field("len", &self.len()).finish_non_exhaustive()
    }
}

/// A parsed entry. Its payload is a slice of the buffer that the entry was read into.
#[derive(Clone, Debug)]
pub struct EntryView {
    pub header: EntryHeader,
    bytes: Bytes,
    digest: DigestType,
}

impl EntryView {
    /// Parses an entry without verifying it. Use this for bytes whose checksum has already been verified.
    ///
    /// # Errors
    /// [`EntryError::TooShort`] if the bytes are too short for a header and a digest.
    #[inline]
    pub fn parse(bytes: Bytes, digest: DigestType) -> Result<EntryView, EntryError> {
        let header = EntryHeader::decode(&bytes)?;
        let needed = ENTRY_HEADER_LEN + digest.len_bytes();
        if bytes.len() < needed {
            return Err(EntryError::TooShort { len: bytes.len(), needed });
        }
        Ok(EntryView { header, bytes, digest })
    }

    /// Checks that this is the requested entry.
    ///
    /// # Errors
    /// [`EntryError::WrongEntry`]
    #[inline]
    pub fn check_identity(&self, ledger: LedgerId, entry: EntryId) -> Result<(), EntryError> {
        let found = (self.header.ledger, self.header.entry);
        if found == (ledger, entry) {
            return Ok(());
        }
        Err(EntryError::WrongEntry { ledger, entry, found_ledger: found.0, found_entry: found.1 })
    }

    /// Verifies the digest, which reads the whole entry.
    ///
    /// # Errors
    /// [`EntryError::WrongDigest`]
    pub fn check_digest(&self, digester: &Digester) -> Result<(), EntryError> {
        let payload = &self.bytes[self.payload_at()..];
        let expected = digester.digest(&[&self.bytes[..ENTRY_HEADER_LEN], payload]);
        let stored = &self.bytes[ENTRY_HEADER_LEN..self.payload_at()];
        if expected.as_bytes() == stored {
            return Ok(());
        }
        let EntryHeader { ledger, entry, .. } = self.header;
        Err(EntryError::WrongDigest { ledger, entry, digest: digester.digest_type() })
    }

    /// The bytes after the digest, as a slice without a copy.
    pub fn payload(&self) -> Bytes {
        self.bytes.slice(self.payload_at()..)
    }

    /// Like [`Self::payload`], without a further reference to the buffer.
    #[inline]
    pub fn into_payload(mut self) -> Bytes {
        let at = self.payload_at();
        bytes::Buf::advance(&mut self.bytes, at);
        self.bytes
    }

    /// The whole entry, header and digest included.
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    fn payload_at(&self) -> usize {
        ENTRY_HEADER_LEN + self.digest.len_bytes()
    }
}

/// Why some bytes are not the expected entry.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum EntryError {
    #[error("entry of {len} bytes is too short: its header and digest alone need {needed}")]
    TooShort { len: usize, needed: usize },
    #[error("got entry {found_entry} of ledger {found_ledger} when asking for entry {entry} of ledger {ledger}")]
    WrongEntry { ledger: LedgerId, entry: EntryId, found_ledger: LedgerId, found_entry: EntryId },
    #[error("entry {entry} of ledger {ledger} does not match its {digest:?} digest")]
    WrongDigest { ledger: LedgerId, entry: EntryId, digest: DigestType },
}
