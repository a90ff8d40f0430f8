//! Encodes the header of a SEND frame, which is everything before the payload. The payload itself is not copied.

use bytes::{Bytes, BytesMut};
use prost::Message as _;
use pulsar_proto::frame::{CHECKSUM_MAGIC, encode_payload_command};
use pulsar_proto::proto::{CommandSend, MessageMetadata};
use pulsar_proto::{Command, FrameDecoder};

/// Encodes the part of the frame that precedes `payload`, including the checksum over metadata and payload. `native`
/// is an encoded field of the metadata, or empty.
pub(super) fn head(send: CommandSend, metadata: &MessageMetadata, native: &[u8], payload: &[u8]) -> Bytes {
    let metadata_len = metadata.encoded_len() + native.len();
    let mut out = BytesMut::with_capacity(MAX_COMMAND_BYTES + BLOCK_HEAD_LEN + metadata_len);
    encode_payload_command(send, BLOCK_HEAD_LEN + metadata_len + payload.len(), &mut out);
    out.extend_from_slice(&CHECKSUM_MAGIC);
    let checksum_at = out.len();
    out.extend_from_slice(&[0; 4]);
    out.extend_from_slice(&u32::try_from(metadata_len).expect("metadata is far below 4 GiB").to_be_bytes());
    metadata.encode_raw(&mut out);
    out.extend_from_slice(native);
    let checksum = crc32c::crc32c_append(crc32c::crc32c(&out[checksum_at + 4..]), payload);
    out[checksum_at..checksum_at + 4].copy_from_slice(&checksum.to_be_bytes());
    out.freeze()
}

/// Returns the command, the metadata and the native field from which [`head`] made a frame.
pub(super) fn parts(head: &[u8], payload: &[u8]) -> Option<(CommandSend, MessageMetadata, Vec<u8>)> {
    let mut bytes = BytesMut::from(head);
    bytes.extend_from_slice(payload);
    let frame = FrameDecoder::new(bytes.len()).decode(&mut bytes).ok()??;
    let Command::Send(send) = frame.command else { return None };
    let block = frame.payload?;
    let encoded = block.metadata().ok()?;
    let metadata = MessageMetadata::decode(encoded).ok()?;
    let native = encoded.get(metadata.encoded_len()..)?.to_vec();
    Some((send, metadata, native))
}

/// An upper bound on the size of a SEND command with its size fields, in bytes.
const MAX_COMMAND_BYTES: usize = 96;

/// The combined length of the magic, checksum and metadata size fields.
const BLOCK_HEAD_LEN: usize = 2 + 4 + 4;

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use pulsar_proto::frame::{DEFAULT_MAX_MESSAGE_BYTES, PayloadBlock};
    use pulsar_proto::proto::{CommandSend, MessageMetadata};
    use pulsar_proto::{Command, FrameDecoder};

    use super::head;

    #[test]
    fn header_and_payload_form_a_valid_frame() {
        let metadata = MessageMetadata {
            producer_name: "p".to_owned(),
            sequence_id: 7,
            publish_time: 1_700_000_000_000,
            ..Default::default()
        };
        let send = CommandSend { producer_id: 3, sequence_id: 7, ..Default::default() };
        let mut frame = BytesMut::from(&head(send.clone(), &metadata, &[], b"hello")[..]);
        frame.extend_from_slice(b"hello");
        let decoded = FrameDecoder::new(DEFAULT_MAX_MESSAGE_BYTES).decode(&mut frame).unwrap().unwrap();
        assert!(frame.is_empty());
        assert_eq!(decoded.command, Command::Send(send));
        let block = decoded.payload.unwrap();
        block.verify().unwrap();
        // This is the checksum that Pulsar computes for the same bytes.
        assert_eq!(block.checksum(), Some(0x5dbb_2b14));
        assert_eq!(block, PayloadBlock::build(&metadata, b"hello"));
    }
}
