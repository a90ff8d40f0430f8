//! Builds a smaller batch from the new messages of a batch that is partly stored.
//!
//! Clients may re-batch messages when they resend, so one batch can mix stored and new messages. A smaller batch works
//! with every client and broker, whereas markers outside the entry would be lost on some.

use prost::Message as _;
use pulsar_proto::batch::{BatchBuilder, BatchReader, BatchedMessage};
use pulsar_proto::compression::{compress, decompress};
use pulsar_proto::frame::PayloadBlock;
use pulsar_proto::proto::MessageMetadata;

use super::StoredIds;
use crate::producing::Publish;

/// Removes the messages that are `stored`. The publish keeps its sequence ids, so the receipt
/// still covers the whole batch.
///
/// Returns `None` if the batch cannot be split: it is encrypted, its messages' sequence ids are unknown, it is corrupt,
/// or it exceeds `max_bytes`.
pub(super) fn new_messages(stored: &StoredIds, publish: &Publish, max_bytes: usize) -> Option<Publish> {
    let block = PayloadBlock::parse(publish.payload.clone()).ok()?;
    let metadata = MessageMetadata::decode(block.metadata().ok()?).ok()?;
    let messages = u32::try_from(metadata.num_messages_in_batch?).ok()?;
    if !metadata.encryption_keys.is_empty() {
        return None;
    }
    let codec = metadata.compression();
    let batch = decompress(codec, &block.payload().ok()?, metadata.uncompressed_size() as usize, max_bytes).ok()?;
    let mut rest = BatchBuilder::new();
    let mut ids: Option<(u64, u64)> = None;
    let mut is_consecutive = true;
    for (index, message) in BatchReader::new(batch, messages).enumerate() {
        let BatchedMessage { metadata: single, body } = message.ok()?;
        let counted = counted_id(&metadata, messages, index as u64);
        let id = single.sequence_id.or(counted)?;
        is_consecutive &= counted == Some(id);
        if !stored.contains(id as i64) {
            ids = Some((ids.map_or(id, |(first, _)| first), id));
            rest.push(single, &body);
        }
    }
    let (first, last) = ids?;
    // Other batches may have the ids in the gaps of this one, so a replay must not find a higher id than was sent.
    let (sequence_id, highest_sequence_id) =
        if is_consecutive { (first, Some(last)) } else { (metadata.sequence_id, metadata.highest_sequence_id) };
    let messages = rest.count();
    let batch = rest.finish();
    let metadata = MessageMetadata {
        sequence_id,
        highest_sequence_id,
        num_messages_in_batch: i32::try_from(messages).ok(),
        uncompressed_size: u32::try_from(batch.len()).ok(),
        ..metadata
    };
    let block = PayloadBlock::build(&metadata, &compress(codec, &batch));
    // Our compressors may do worse than the client's.
    if block.bytes().len() > max_bytes.max(publish.payload.len()) {
        return None;
    }
    let payload_crc = block.verify().ok()?;
    Some(Publish {
        sequence_id: publish.sequence_id,
        highest_sequence_id: publish.highest_sequence_id,
        messages,
        payload: block.into_bytes(),
        payload_crc,
        is_chunk: publish.is_chunk,
        transaction: publish.transaction,
        sequencing: publish.sequencing,
        times: None,
        deliver_at_ms: 0,
    })
}

/// Derives the sequence id of a message that has none from its index, provided the batch's ids have no gaps.
fn counted_id(metadata: &MessageMetadata, messages: u32, index: u64) -> Option<u64> {
    let last = metadata.sequence_id.checked_add(u64::from(messages) - 1)?;
    (metadata.highest_sequence_id.is_none_or(|highest| highest == last)).then(|| metadata.sequence_id + index)
}

#[cfg(test)]
mod tests {
    use pulsar_proto::proto::{CompressionType, EncryptionKeys, SingleMessageMetadata};

    use super::*;

    const MAX_BYTES: usize = 1 << 20;

    fn messages_after(last: i64, publish: &Publish, max_bytes: usize) -> Option<Publish> {
        new_messages(&StoredIds::up_to(last), publish, max_bytes)
    }

    /// Builds a batch of messages 5, 6, …, each with its sequence id as its body.
    fn batch(count: u64, names_ids: bool, metadata: MessageMetadata) -> Publish {
        let mut batch = BatchBuilder::new();
        for id in 5..5 + count {
            let single = SingleMessageMetadata {
                partition_key: Some(format!("key {id}")),
                sequence_id: names_ids.then_some(id),
                ..SingleMessageMetadata::default()
            };
            batch.push(single, id.to_string().as_bytes());
        }
        let batch = batch.finish();
        let metadata = MessageMetadata {
            producer_name: "p".to_owned(),
            sequence_id: 5,
            publish_time: 7,
            num_messages_in_batch: Some(count as i32),
            uncompressed_size: Some(batch.len() as u32),
            ..metadata
        };
        let block = PayloadBlock::build(&metadata, &compress(metadata.compression(), &batch));
        Publish {
            sequence_id: 5,
            highest_sequence_id: metadata.highest_sequence_id,
            messages: count as u32,
            payload_crc: block.verify().unwrap(),
            payload: block.into_bytes(),
            is_chunk: false,
            transaction: None,
            sequencing: Default::default(),
            times: None,
            deliver_at_ms: 0,
        }
    }

    #[test]
    fn remainder_is_a_regular_batch() {
        for codec in [
            CompressionType::None,
            CompressionType::Lz4,
            CompressionType::Zlib,
            CompressionType::Zstd,
            CompressionType::Snappy,
        ] {
            for (names_ids, highest) in [(true, Some(14)), (true, None), (false, None), (false, Some(14))] {
                let metadata = MessageMetadata {
                    compression: Some(codec as i32),
                    highest_sequence_id: highest,
                    ordering_key: Some("of all".into()),
                    ..MessageMetadata::default()
                };
                let sent = batch(10, names_ids, metadata);
                let rest = messages_after(11, &sent, MAX_BYTES).unwrap();
                assert_eq!((rest.sequence_id, rest.highest_sequence_id, rest.messages), (5, highest, 3));
                let block = PayloadBlock::parse(rest.payload.clone()).unwrap();
                assert_eq!(block.verify(), Ok(crc32c::crc32c(&rest.payload)));
                assert_eq!(rest.payload_crc, crc32c::crc32c(&rest.payload));
                let metadata = MessageMetadata::decode(block.metadata().unwrap()).unwrap();
                assert_eq!((metadata.sequence_id, metadata.highest_sequence_id), (12, Some(14)));
                assert_eq!((metadata.num_messages_in_batch, metadata.publish_time), (Some(3), 7));
                assert_eq!(metadata.ordering_key.as_deref(), Some(&b"of all"[..]));
                let size = metadata.uncompressed_size() as usize;
                let batch = decompress(codec, &block.payload().unwrap(), size, MAX_BYTES).unwrap();
                assert_eq!(size, batch.len());
                let messages = BatchReader::new(batch, 3).map(Result::unwrap);
                let read: Vec<_> = messages.map(|one| (one.metadata.partition_key.unwrap(), one.body)).collect();
                assert_eq!(read, [12, 13, 14].map(|id| (format!("key {id}"), id.to_string().into())), "{codec:?}");
            }
        }
    }

    #[test]
    fn batch_that_cannot_be_split_is_kept_whole() {
        let plain = MessageMetadata::default;
        let check = |sent: Publish| assert!(messages_after(7, &sent, MAX_BYTES).is_none());
        check(batch(10, true, MessageMetadata { encryption_keys: vec![EncryptionKeys::default()], ..plain() }));
        // The ids have gaps, and the messages do not carry their own.
        check(batch(10, false, MessageMetadata { highest_sequence_id: Some(20), ..plain() }));
        let mut short = batch(10, true, plain());
        short.payload.truncate(short.payload.len() - 1);
        check(short);
        let zeros = MessageMetadata { compression: Some(CompressionType::Lz4 as i32), ..plain() };
        let large = batch(10_000, true, zeros);
        assert!(messages_after(7, &large, 1000).is_none());
        let alone = PayloadBlock::build(&MessageMetadata { sequence_id: 8, ..plain() }, b"no batch").into_bytes();
        check(Publish { payload: alone, ..batch(1, true, plain()) });
    }
}
