//! Fuzz targets of this crate, which `cargo xtask fuzz` runs. The server never calls them.

use bytes::{Bytes, BytesMut};

use crate::batch::BatchReader;
use crate::command::decode_command;
use crate::compression::{compress, decompress};
use crate::entry_facts::key_hash;
use crate::frame::{encode_command, encode_payload_command};
use crate::message_metadata::MetadataPeek;
use crate::proto::{CommandAck, CommandSend, CompressionType, KeyValue, MessageIdData, MessageMetadata};
use crate::transaction::role_of;
use crate::{EntryFacts, FrameDecoder, MessageId, NamespaceName, PayloadBlock, TopicName, entry_metadata};

/// The size limit passed to every decoder that takes one.
pub const LIMIT_BYTES: usize = 1 << 16;

/// The first byte of an input that selects decompression; see [`compressed`].
pub const DECOMPRESS: u8 = 4;

const CODECS: [CompressionType; 4] =
    [CompressionType::Lz4, CompressionType::Zlib, CompressionType::Zstd, CompressionType::Snappy];

/// Decodes the frames, entries, batches and names of Pulsar's protocol. The first byte selects the decoder for the
/// rest.
pub fn pulsar_wire(input: &[u8]) {
    let Some((kind, bytes)) = input.split_first() else { return };
    match kind % 8 {
        0 => read_frames(bytes),
        1 => drop(decode_command(bytes)),
        2 => read_entry(bytes),
        3 => drop(BatchReader::new(Bytes::copy_from_slice(bytes), u32::MAX).collect::<Vec<_>>()),
        DECOMPRESS => read_compressed(bytes),
        5 => drop(MessageId::from_bytes(bytes)),
        6 => {
            let Ok(text) = std::str::from_utf8(bytes) else { return };
            let _ = (TopicName::parse(text), NamespaceName::parse(text), text.parse::<MessageId>());
            let _ = TopicName::from_managed_ledger_name(text);
        }
        _ => {
            if let Ok(peek) = MetadataPeek::parse(bytes) {
                let _ = (peek.sticky_key(), peek.messages());
            }
        }
    }
}

fn read_frames(bytes: &[u8]) {
    let decoder = FrameDecoder::new(LIMIT_BYTES);
    let mut buffer = BytesMut::from(bytes);
    while let Ok(Some(frame)) = decoder.decode(&mut buffer) {
        if let Some(block) = frame.payload {
            read_block(&block);
        }
    }
    if let Ok(missing) = decoder.missing(&buffer) {
        assert!(missing <= LIMIT_BYTES + (1 << 14), "the size limit must bound the number of missing bytes");
    }
}

fn read_entry(bytes: &[u8]) {
    let facts = EntryFacts::of(bytes);
    assert!(facts.messages > 0 && facts.block_at as usize <= bytes.len());
    let _ = (key_hash(bytes), role_of(bytes));
    let entry = Bytes::copy_from_slice(bytes);
    let _ = entry_metadata::peek(&entry);
    if let Ok(Ok(block)) = entry_metadata::strip(entry).map(PayloadBlock::parse) {
        read_block(&block);
    }
}

fn read_block(block: &PayloadBlock) {
    let _ = block.verify();
    let _ = (block.payload(), block.without_checksum());
    if let Ok(metadata) = block.metadata() {
        let _ = MetadataPeek::parse(metadata);
    }
}

/// Decompresses an input that consists of a codec byte, a two-byte uncompressed length and the compressed bytes.
fn read_compressed(bytes: &[u8]) {
    let [codec, high, low, compressed @ ..] = bytes else { return };
    let uncompressed_bytes = usize::from(u16::from_be_bytes([*high, *low]));
    let codec = CODECS[usize::from(codec % 4)];
    let _ = decompress(codec, &Bytes::copy_from_slice(compressed), uncompressed_bytes, LIMIT_BYTES);
}

/// Builds a valid input for the [`DECOMPRESS`] decoder.
pub fn compressed(codec: usize, plain: Vec<u8>) -> Vec<u8> {
    let mut input = vec![codec as u8];
    input.extend_from_slice(&(plain.len() as u16).to_be_bytes());
    input.extend_from_slice(&compress(CODECS[codec], &plain.into()));
    input
}

/// Builds a valid frame with many optional and nested fields set: a SEND with its payload, or an ACK.
pub fn valid_frame(send: bool) -> Vec<u8> {
    let mut frame = BytesMut::new();
    let message_id = MessageIdData { ledger_id: 5, entry_id: 6, ack_set: vec![-1, 3], ..Default::default() };
    if send {
        let metadata = MessageMetadata {
            producer_name: "producer".to_owned(),
            sequence_id: 7,
            publish_time: 1_700_000_000_000,
            properties: vec![KeyValue { key: "k".to_owned(), value: "v".to_owned() }],
            partition_key: Some("key".to_owned()),
            num_messages_in_batch: Some(1),
            ..Default::default()
        };
        let block = PayloadBlock::build(&metadata, b"hello");
        let send =
            CommandSend { producer_id: 3, sequence_id: 7, message_id: Some(message_id.into()), ..Default::default() };
        encode_payload_command(send, block.bytes().len(), &mut frame);
        frame.extend_from_slice(block.bytes());
    } else {
        let chunked = MessageIdData { first_chunk_message_id: Some(message_id.clone().into()), ..message_id.clone() };
        encode_command(
            CommandAck { consumer_id: 1, message_id: vec![message_id, chunked], ..Default::default() },
            &mut frame,
        );
    }
    frame.to_vec()
}
