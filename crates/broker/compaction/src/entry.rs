//! The entry format of a compacted ledger, which is the same as Pulsar's.
//!
//! | bytes | content |
//! |--|--|
//! | 4 | size of the id |
//! | n | `MessageIdData`: the entry's position in the topic; the partition is always written, -1 for none |
//! | 4 | size of the rest |
//! | … | the topic's entry, possibly with fewer messages |

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::Message as _;
use pulsar_proto::MessageId;
use pulsar_proto::proto::MessageIdData;

/// Why bytes are not an entry of a compacted ledger.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EntryError {
    #[error("entry of a compacted ledger ends after {bytes} bytes, within its fields")]
    Truncated { bytes: usize },
    #[error("cannot parse the message id in an entry of a compacted ledger: {reason}")]
    MessageId { reason: String },
}

/// Encodes the topic entry `block` at position `at` as an entry of a compacted ledger.
pub fn encode(at: &MessageId, block: &[u8]) -> Bytes {
    let id = MessageIdData {
        ledger_id: at.ledger_id as u64,
        entry_id: at.entry_id as u64,
        partition: Some(at.partition),
        ..MessageIdData::default()
    };
    let id_len = id.encoded_len();
    let mut out = BytesMut::with_capacity(SIZE_LEN + id_len + SIZE_LEN + block.len());
    out.put_u32(id_len as u32);
    id.encode_raw(&mut out);
    out.put_u32(u32::try_from(block.len()).expect("an entry is far below 4 GiB"));
    out.put_slice(block);
    out.freeze()
}

/// Returns the entry's position in the topic and its payload block, which is a slice of the input.
pub fn decode(mut entry: Bytes) -> Result<(MessageId, Bytes), EntryError> {
    let bytes = entry.len();
    let mut field = || {
        let len = entry.try_get_u32().ok()? as usize;
        (len <= entry.len()).then(|| entry.split_to(len))
    };
    let (Some(id), Some(block)) = (field(), field()) else { return Err(EntryError::Truncated { bytes }) };
    let id = MessageIdData::decode(id).map_err(|error| EntryError::MessageId { reason: error.to_string() })?;
    Ok((MessageId::from(&id), block))
}

const SIZE_LEN: usize = 4;

#[cfg(test)]
mod tests {
    use super::*;

    /// Written by Pulsar 4.0.1 for entry 20:8 of a non-partitioned topic; 46 bytes follow.
    const HEAD: [u8; 23] = *b"\0\0\0\x0f\x08\x14\x10\x08\x18\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01\0\0\0\x2e";

    #[test]
    fn encoding_matches_pulsar() {
        let at = MessageId::new(20, 8, -1);
        let block = Bytes::from_static(&[0x0e; 46]);
        let entry = encode(&at, &block);
        assert_eq!(entry, [&HEAD[..], &block].concat());
        assert_eq!(decode(entry), Ok((at, block)));
        let in_partition = MessageId::new(20, 8, 3);
        assert_eq!(decode(encode(&in_partition, b"")), Ok((in_partition, Bytes::new())));
    }

    #[test]
    fn corrupt_entries_are_rejected() {
        let whole = encode(&MessageId::new(20, 16, -1), b"block");
        for bytes in 0..whole.len() {
            assert_eq!(decode(whole.slice(..bytes)), Err(EntryError::Truncated { bytes }));
        }
        let error = decode(Bytes::from_static(b"\0\0\0\x02\x08\xff\0\0\0\0")).unwrap_err();
        assert!(matches!(error, EntryError::MessageId { .. }), "{error}");
    }
}
