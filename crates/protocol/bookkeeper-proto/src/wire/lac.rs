//! The format of an explicit LAC: a last-add-confirmed entry id that a writer sends on its own, rather than in the
//! header of its next entry.

use bytes::{Bytes, BytesMut};

use crate::{Digester, EntryId, LedgerId};

/// An explicit LAC as its writer sends it: the ledger id (8 bytes), the LAC (8 bytes), and a digest over these 16
/// bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LacBlob {
    pub ledger: LedgerId,
    pub lac: EntryId,
}

const IDS_LEN: usize = 16;

/// Why some bytes are not a valid explicit LAC.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum LacBlobError {
    #[error("explicit LAC has {len} bytes, not {expected}")]
    WrongLength { len: usize, expected: usize },
    #[error("explicit LAC of ledger {ledger} does not match its digest")]
    WrongDigest { ledger: LedgerId },
}

impl LacBlob {
    /// Encodes the ids and appends their digest.
    pub fn encode(&self, digester: &Digester) -> Bytes {
        let ids = self.ids();
        let mut bytes = BytesMut::from(&ids[..]);
        bytes.extend_from_slice(digester.digest(&[&ids]).as_bytes());
        bytes.freeze()
    }

    /// Decodes a blob and verifies its digest. The caller must still check that it belongs to the requested ledger.
    /// # Errors
    /// See [`LacBlobError`].
    pub fn decode(bytes: &[u8], digester: &Digester) -> Result<LacBlob, LacBlobError> {
        let expected = IDS_LEN + digester.digest_type().len_bytes();
        let wrong_length = LacBlobError::WrongLength { len: bytes.len(), expected };
        let (ids, digest) = bytes.split_first_chunk::<IDS_LEN>().ok_or(wrong_length)?;
        if bytes.len() != expected {
            return Err(wrong_length);
        }
        let word = |at: usize| i64::from_be_bytes(std::array::from_fn(|i| ids[at + i]));
        let blob = LacBlob { ledger: LedgerId(word(0)), lac: EntryId(word(8)) };
        if digester.digest(&[ids]).as_bytes() != digest {
            return Err(LacBlobError::WrongDigest { ledger: blob.ledger });
        }
        Ok(blob)
    }

    fn ids(&self) -> [u8; IDS_LEN] {
        let mut ids = [0; IDS_LEN];
        ids[..8].copy_from_slice(&self.ledger.0.to_be_bytes());
        ids[8..].copy_from_slice(&self.lac.0.to_be_bytes());
        ids
    }
}
