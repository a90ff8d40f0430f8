//! Compressed batches that are stored as they were produced.

#![allow(clippy::unwrap_used, reason = "helpers of tests")]

use bytes::Bytes;
use kafka_records::{
    Codec, EntryFormat, EntryOptions, HEADER_BYTES, PlainEntry, conversion_bytes, is_as_produced, largest_timestamp,
    to_pulsar,
};
use prost::Message as _;
use pulsar_proto::message_metadata::MetadataPeek;
use pulsar_proto::proto::MessageMetadata;
use pulsar_proto::wire::Reader;
use pulsar_proto::{HulseField, PayloadBlock, TxnId};

use crate::golden::{golden, records};
use crate::hostile::patched;
use crate::support::{LIMIT, Owned, fetch, options, read, store, write};

fn keeping() -> EntryOptions<'static> {
    EntryOptions { format: EntryFormat::AsProduced { max_message_bytes: LIMIT }, ..options() }
}

fn plain(block: &PayloadBlock) -> (MessageMetadata, Bytes) {
    let plain = PlainEntry::of(block, &MetadataPeek::parse(block.metadata().unwrap()).unwrap(), LIMIT).unwrap();
    (MessageMetadata::decode(&*plain.metadata).unwrap(), plain.payload)
}

#[test]
fn kafka_gets_the_produced_bytes_and_every_reader_sees_what_the_pulsar_format_would_show() {
    let clients = ["java-4.0.0", "librdkafka-2.16", "kafka-python-3.0.13"];
    for codec in Codec::ALL.into_iter().skip(1) {
        let keyed = write(codec, &records()[..2]).to_vec();
        for sent in clients.map(|client| golden(&format!("{client}.{codec}"))).into_iter().chain([keyed]) {
            let count = read(&sent).0.count;
            for (has_append_time, transaction) in [(false, None), (true, None), (false, Some(TxnId::new(3, 9)))] {
                let options = EntryOptions { has_append_time, transaction, ..keeping() };
                let kept = store(&sent, &options).unwrap();
                let converted = store(&sent, &EntryOptions { format: EntryFormat::Pulsar, ..options }).unwrap();
                let delivered = PayloadBlock::parse(to_pulsar(kept.bytes().clone())).unwrap();
                assert!(is_as_produced(kept.bytes()) && !is_as_produced(delivered.bytes()), "{codec}");
                assert_eq!(fetch(&kept, count)[HEADER_BYTES..], sent[HEADER_BYTES..]);
                let seen = |entry: &PayloadBlock| {
                    let (header, offsets, records) = read(&fetch(entry, count));
                    let times =
                        (header.has_append_time, header.max_timestamp_ms, largest_timestamp(entry.bytes(), LIMIT));
                    (header.is_transactional, header.producer, times, offsets, records, plain(entry))
                };
                assert_eq!(seen(&kept), seen(&converted));
                assert_eq!(seen(&delivered), seen(&converted));
            }
        }
    }
}

#[test]
fn a_batch_is_converted_first_if_it_is_plain_or_has_the_wrong_codec_or_might_not_fit() {
    let is_kept = |codec, options| is_as_produced(store(&write(codec, &records()), &options).unwrap().bytes());
    assert!(is_kept(Codec::Zstd, EntryOptions { codec: Some(Codec::Zstd), ..keeping() }));
    assert!(!is_kept(Codec::Gzip, EntryOptions { codec: Some(Codec::Zstd), ..keeping() }));
    assert!(!is_kept(Codec::None, keeping()));
    for format in [EntryFormat::Kafka, EntryFormat::AsProduced { max_message_bytes: 1400 }] {
        assert!(!is_kept(Codec::Zstd, EntryOptions { format, ..options() }));
    }
}

#[test]
fn a_batch_is_converted_first_if_some_reader_could_not_decompress_it() {
    let uncompressed = write(Codec::None, &records());
    let body = &uncompressed[HEADER_BYTES..];
    // One raw block in a frame that declares this window.
    let zstd = |window: u8| {
        let block = ((body.len() as u32) << 3 | 1).to_le_bytes();
        let frame = [&[0x28, 0xb5, 0x2f, 0xfd, 0, window][..], &block[..3], body].concat();
        patched(&patched(&uncompressed, 22, &[Codec::Zstd as u8]), HEADER_BYTES, &frame)
    };
    let lz4 = write(Codec::Lz4, &records());
    for (case, sent, is_kept) in [
        ("a window of 8 MiB", zstd(13 << 3), true),
        ("a window of 16 MiB", zstd(14 << 3), false),
        ("the window of level 20, which is above the limit", zstd(15 << 3), false),
        ("the window of level 22", zstd(17 << 3), false),
        ("a byte after the frame", patched(&lz4, lz4.len(), &[0]), false),
        ("version 0 of Snappy's framing", patched(&write(Codec::Snappy, &records()), HEADER_BYTES + 11, &[0]), false),
    ] {
        let entry = store(&sent, &EntryOptions { limit_bytes: 20 << 20, ..keeping() }).unwrap();
        assert_eq!(is_as_produced(entry.bytes()), is_kept, "{case}");
        assert!(!is_as_produced(&to_pulsar(entry.bytes().clone())), "{case}");
        assert_eq!(read(&fetch(&entry, 3)).2, records(), "{case}");
    }
}

#[test]
fn the_work_of_a_conversion_follows_the_decompressed_size() {
    let sent = write(Codec::Zstd, &[Owned { value: Some(vec![0; 100_000]), ..Owned::default() }]);
    let kept = store(&sent, &keeping()).unwrap();
    assert_eq!(conversion_bytes(kept.bytes()), Some(plain(&kept).1.len()));
    assert_eq!(conversion_bytes(store(&sent, &options()).unwrap().bytes()), None);
}

#[test]
fn an_entry_that_is_not_what_it_says_stays_as_it_is() {
    let kept = store(&write(Codec::Lz4, &records()), &keeping()).unwrap();
    // A repeated field replaces the earlier one: three wrong sizes, and a wrong count.
    for field in [&b"\x48\x10"[..], b"\x48\xff\x7f", b"\x48\xff\xff\xff\xff\x0f", b"\x58\x02"] {
        let lying = PayloadBlock::build_encoded(&[kept.metadata().unwrap(), field].concat(), &kept.payload().unwrap());
        assert_eq!(to_pulsar(lying.bytes().clone()), lying.bytes());
    }
    for at in 0..kept.bytes().len() {
        let mut corrupt = kept.bytes().to_vec();
        corrupt[at] ^= 1;
        assert_eq!(to_pulsar(corrupt.clone().into()), corrupt);
    }
}

#[test]
fn version_1_stays_readable() {
    let sent = golden("java-4.0.0.zstd");
    assert_eq!(store(&sent, &keeping()).unwrap().bytes().to_vec(), golden("as-produced-1"));
    let stored = PayloadBlock::parse(golden("as-produced-1").into()).unwrap();
    let first = Reader::new(stored.metadata().unwrap()).next_field().unwrap().unwrap();
    assert_eq!((first.number, first.varint()), (HulseField::AsProduced as u32, Ok(1)));
    assert_eq!(read(&fetch(&stored, 3)).2, records());
    assert_eq!(plain(&stored), plain(&store(&sent, &options()).unwrap()));
}
