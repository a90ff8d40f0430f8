//! The rules of the conversion. The Pulsar side is written and read with the generated protobuf code.

#![allow(clippy::unwrap_used, reason = "helpers of tests")]

use bytes::Bytes;
use kafka_records::{
    Batch, BatchRun, Codec, Converted, EntryFormat, EntryOptions, OffsetRange, ReadOptions, cover, join_chunks,
    largest_timestamp, producer_id_of, timestamp_range, to_batch, visit_timestamps,
};
use proptest::prelude::*;
use prost::Message as _;
use pulsar_proto::batch::{BatchBuilder, BatchReader};
use pulsar_proto::compression::{compress, decompress};
use pulsar_proto::proto::{CompressionType, EncryptionKeys, KeyValue, MessageMetadata, SingleMessageMetadata};
use pulsar_proto::transaction::{Role, role_of};
use pulsar_proto::{PayloadBlock, TxnId};

use crate::support::{LIMIT, NOW, Owned, READ, fetch, options, read, some, store, write};

const ONE: OffsetRange = OffsetRange { first: 100, count: 1 };

fn metadata() -> MessageMetadata {
    MessageMetadata { producer_name: "p".into(), publish_time: NOW, ..MessageMetadata::default() }
}

fn property(name: &str, value: &str) -> KeyValue {
    KeyValue { key: name.into(), value: value.into() }
}

fn value(text: &str) -> Owned {
    Owned { time: NOW as i64, value: some(text), ..Owned::default() }
}

fn pulsar_batch(messages: Vec<SingleMessageMetadata>) -> PayloadBlock {
    let mut batch = BatchBuilder::new();
    messages.into_iter().for_each(|message| batch.push(message, b"v"));
    let num_messages_in_batch = Some(batch.count() as i32);
    PayloadBlock::build(&MessageMetadata { num_messages_in_batch, ..metadata() }, &batch.finish())
}

#[test]
fn pulsar_reads_what_kafka_wrote() {
    let headers = vec![("a".into(), some("1")), ("a".into(), some("2"))];
    let records = [
        Owned { time: 7, key: some("k"), value: some("v"), headers },
        Owned { time: -1, key: some(""), value: None, headers: vec![] },
    ];
    for codec in Codec::ALL {
        let entry = store(&write(codec, &records), &options()).unwrap();
        entry.verify().unwrap();
        let stored = MessageMetadata::decode(entry.metadata().unwrap()).unwrap();
        assert_eq!((stored.publish_time, stored.num_messages_in_batch, stored.partition_key()), (NOW, Some(2), "k"));
        assert_eq!(stored.compression() == CompressionType::None, codec == Codec::None);
        let size = stored.uncompressed_size() as usize;
        let plain = decompress(stored.compression(), &entry.payload().unwrap(), size, LIMIT).unwrap();
        assert_eq!(plain.len(), size);
        let messages: Vec<_> = BatchReader::new(plain, 2).map(Result::unwrap).collect();
        let first = SingleMessageMetadata {
            properties: vec![property("a", "1"), property("a", "2")],
            partition_key: Some("k".into()),
            payload_size: 1,
            event_time: Some(7),
            ..Default::default()
        };
        let second =
            SingleMessageMetadata { partition_key: Some("".into()), null_value: Some(true), ..Default::default() };
        assert_eq!((&messages[0].metadata, &messages[0].body[..], &messages[1].metadata), (&first, &b"v"[..], &second));
    }
}

#[test]
fn kafka_reads_a_single_pulsar_message() {
    let key = |key: &[u8]| Owned { key: some(key), ..value("v") };
    let with_key = |key: &str| MessageMetadata { partition_key: Some(key.into()), ..metadata() };
    let ordering_key = Some(Bytes::from_static(b"o"));
    for (metadata, expected) in [
        (metadata(), value("v")),
        (MessageMetadata { event_time: Some(5), ..metadata() }, Owned { time: 5, ..value("v") }),
        (MessageMetadata { event_time: Some(0), ..metadata() }, value("v")),
        (MessageMetadata { null_value: Some(true), ..metadata() }, Owned { value: None, ..value("v") }),
        (MessageMetadata { ordering_key: ordering_key.clone(), ..with_key("k") }, key(b"k")),
        (MessageMetadata { ordering_key, ..metadata() }, key(b"o")),
        (MessageMetadata { partition_key_b64_encoded: Some(true), ..with_key("/g") }, key(b"\xfe")),
        (MessageMetadata { partition_key_b64_encoded: Some(true), ..with_key("?") }, key(b"?")),
        (MessageMetadata { null_partition_key: Some(true), ..with_key("") }, value("v")),
        (
            MessageMetadata { properties: vec![property("entry.format", "kafka")], ..metadata() },
            Owned { headers: vec![("entry.format".into(), some("kafka"))], ..value("v") },
        ),
    ] {
        let (_, offsets, records) = read(&fetch(&PayloadBlock::build(&metadata, b"v"), 1));
        assert_eq!((offsets, records), (vec![100], vec![expected]), "{metadata:?}");
    }
}

#[test]
fn compacted_out_messages_leave_gaps() {
    let (stays, gone) =
        (SingleMessageMetadata::default(), SingleMessageMetadata { compacted_out: Some(true), ..Default::default() });
    let (header, offsets, _) = read(&fetch(&pulsar_batch(vec![gone.clone(), stays, gone.clone()]), 3));
    assert_eq!((header.base_offset, header.last_offset_delta, offsets), (100, 2, vec![101]));
    assert_eq!(to_batch(pulsar_batch(vec![gone]).bytes(), ONE, &READ), Converted::Hidden);
}

#[test]
fn markers_between_brokers_are_covered_without_a_record_at_their_offsets() {
    let marker = PayloadBlock::build(&MessageMetadata { marker_type: Some(10), ..metadata() }, b"snapshot");
    assert_eq!(to_batch(marker.bytes(), ONE, &READ), Converted::Hidden);
    let (header, offsets, _) = read(&cover(100..103, -1));
    assert_eq!((header.is_control, header.last_offset_delta, offsets), (true, 3, vec![99]));
    let (header, offsets, _) = read(&cover(0..3, -1));
    assert_eq!((header.last_offset_delta, offsets), (2, vec![]));
}

#[test]
fn a_transaction_is_stored_and_gives_readers_a_producer_id() {
    let id = TxnId::new(3, 9);
    for format in [EntryFormat::Pulsar, EntryFormat::Kafka] {
        let options = EntryOptions { transaction: Some(id), format, ..options() };
        let entry = store(&write(Codec::None, &[value("v")]), &options).unwrap();
        assert_eq!(role_of(entry.bytes()), Some(Role::Message(id)));
        let header = read(&fetch(&entry, 1)).0;
        assert_eq!((header.is_transactional, header.producer.unwrap().id), (true, producer_id_of(id)));
    }
}

#[test]
fn the_topic_may_choose_codec_and_timestamps() {
    for format in [EntryFormat::Pulsar, EntryFormat::Kafka] {
        let options = EntryOptions { codec: Some(Codec::Zstd), has_append_time: true, format, ..options() };
        let entry = store(&write(Codec::Gzip, &[Owned { time: 5, ..value("v") }]), &options).unwrap();
        let (header, _, records) = read(&fetch(&entry, 1));
        assert_eq!((header.codec, header.has_append_time, records), (Codec::Zstd, true, vec![value("v")]));
        let Converted::Batch(old) = to_batch(entry.bytes(), ONE, &ReadOptions { reads_zstd: false, ..READ }) else {
            panic!("the record is visible")
        };
        assert_eq!((read(&old).0.codec, read(&old).2), (Codec::Lz4, vec![value("v")]));
    }
}

#[test]
fn several_batches_in_an_entry_of_kafka_on_pulsar_get_their_own_offsets() {
    let payload = [write(Codec::Lz4, &[value("a"), value("b")]), write(Codec::None, &[value("c")])].concat();
    let properties = vec![property("entry.format", "kafka")];
    let entry =
        PayloadBlock::build(&MessageMetadata { properties, num_messages_in_batch: Some(3), ..metadata() }, &payload);
    let batches = fetch(&entry, 3);
    let (first, second) = Batch::parse(&batches).unwrap();
    assert_eq!((first.header.base_offset, first.header.codec, read(second).1), (100, Codec::Lz4, vec![102]));
    let mut times = Vec::new();
    visit_timestamps(entry.bytes(), OffsetRange { first: 100, count: 3 }, LIMIT, |at, time| times.push((at, time)));
    assert_eq!(times, [100, 101, 102].map(|offset| (offset, NOW as i64)));
}

#[test]
fn what_cannot_be_decoded_is_delivered_as_it_is() {
    let batch = MessageMetadata { num_messages_in_batch: Some(3), ..metadata() };
    let compressed = MessageMetadata { compression: Some(CompressionType::Lz4 as i32), ..batch.clone() };
    for (metadata, reason) in [
        (MessageMetadata { encryption_keys: vec![EncryptionKeys::default()], ..batch.clone() }, "encrypted"),
        (MessageMetadata { num_messages_in_batch: Some(4), ..metadata() }, "malformed"),
        (MessageMetadata { uncompressed_size: Some(u32::MAX), ..compressed.clone() }, "too large"),
        (compressed, "malformed"),
        (batch, "malformed"),
    ] {
        let (_, offsets, records) = read(&fetch(&PayloadBlock::build(&metadata, b"?"), 3));
        let headers = vec![
            ("__pulsar_undecoded".into(), some(reason)),
            ("__pulsar_metadata".into(), some(metadata.encode_to_vec())),
        ];
        assert_eq!((offsets, records), (vec![102], vec![Owned { headers, ..value("?") }]));
    }
    let garbage = PayloadBlock::parse(Bytes::from_static(b"garbage")).unwrap();
    assert_eq!(read(&fetch(&garbage, 1)).2[0].value, some("garbage"));
}

#[test]
fn chunks_are_joined_at_the_last_offset() {
    let text = "a long message ".repeat(20);
    let whole = compress(CompressionType::Snappy, &text.clone().into());
    let chunk = |uuid: &str, index: usize| {
        let metadata = MessageMetadata {
            uuid: Some(uuid.into()),
            chunk_id: Some(index as i32),
            num_chunks_from_msg: Some(2),
            compression: Some(CompressionType::Snappy as i32),
            uncompressed_size: Some(text.len() as u32),
            ..metadata()
        };
        PayloadBlock::build(&metadata, [&whole[..10], &whole[10..]][index]).into_bytes()
    };
    assert_eq!(to_batch(&chunk("u", 0), ONE, &READ), Converted::Hidden);
    let Converted::LastChunk(message) = to_batch(&chunk("u", 1), ONE, &READ) else { panic!("it is the last chunk") };
    assert_eq!((message.index_of(&chunk("u", 0)), message.index_of(&chunk("other", 0))), (Some(0), None));
    let (_, offsets, records) = read(&join_chunks(vec![chunk("u", 0), chunk("u", 1)], 100, &READ).unwrap());
    assert_eq!((offsets, records), (vec![100], vec![value(&text)]));
    let alone = read(&join_chunks(vec![chunk("u", 1)], 100, &READ).unwrap()).2;
    assert_eq!(alone[0].headers[0], ("__pulsar_undecoded".into(), some("too large")));
}

fn any_record() -> impl Strategy<Value = Owned> {
    let bytes = || {
        let texts = prop::sample::select(vec!["", "null", "base64", "text", "é"]).prop_map(Vec::from);
        prop::option::of(prop_oneof![texts, prop::collection::vec(any::<u8>(), 0..200)])
    };
    let names = vec!["", "a", "__kafka_encoding.a", "__kafka_encoding.__kafka_encoding.a", "entry.format"];
    let headers = prop::collection::vec((prop::sample::select(names).prop_map(String::from), bytes()), 0..5);
    (prop_oneof![any::<i64>(), -2..3i64], bytes(), bytes(), headers).prop_map(|(time, key, value, headers)| Owned {
        time,
        key,
        value,
        headers,
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn records_come_back_unchanged(
        records in prop::collection::vec(any_record(), 1..6),
        codec in prop::sample::select(Codec::ALL.to_vec()),
        format in prop::sample::select(vec![EntryFormat::Pulsar, EntryFormat::Kafka]),
    ) {
        let entry = store(&write(codec, &records), &EntryOptions { format, ..options() }).unwrap();
        let (header, offsets, fetched) = read(&fetch(&entry, records.len() as u32));
        prop_assert_eq!(offsets, (100..).take(records.len()).collect::<Vec<i64>>());
        prop_assert_eq!(Some(header.max_timestamp_ms), records.iter().map(|record| record.time).max());
        prop_assert_eq!((header.codec, fetched), (codec, records));
    }
}

#[test]
fn retention_goes_by_the_timestamps_of_kafka_producers() {
    let records = [5, i64::MAX, -1].map(|time| Owned { time, ..value("v") });
    for (format, has_append_time, expected) in [
        (EntryFormat::Pulsar, false, Some(i64::MAX)),
        (EntryFormat::Kafka, false, Some(i64::MAX)),
        (EntryFormat::Pulsar, true, None),
        (EntryFormat::Kafka, true, Some(NOW as i64)),
    ] {
        let entry = store(&write(Codec::Lz4, &records), &EntryOptions { format, has_append_time, ..options() });
        assert_eq!(largest_timestamp(entry.unwrap().bytes(), LIMIT), expected);
    }
    let numbered = SingleMessageMetadata { event_time: Some(7), sequence_id: Some(0), ..Default::default() };
    let single = PayloadBlock::build(&MessageMetadata { event_time: Some(7), ..metadata() }, b"v");
    assert_eq!([pulsar_batch(vec![numbered]), single].map(|one| largest_timestamp(one.bytes(), LIMIT)), [None; 2]);
}

#[test]
fn the_range_of_timestamps_is_that_of_consumers_unless_it_needs_decompressing() {
    let at = |event_time| SingleMessageMetadata { event_time, ..Default::default() };
    let single = |metadata| PayloadBlock::build(&metadata, b"v");
    let encrypted = MessageMetadata { encryption_keys: vec![EncryptionKeys::default()], ..metadata() };
    let of_kafka = |codec, options: EntryOptions<'_>| {
        store(&write(codec, &[5, -1].map(|time| Owned { time, ..value("v") })), &options).unwrap()
    };
    let now = NOW as i64;
    for (entry, count, expected) in [
        (single(metadata()), 1, Some([now, now])),
        (single(MessageMetadata { event_time: Some(7), ..metadata() }), 1, Some([7, 7])),
        (single(MessageMetadata { event_time: Some(0), ..metadata() }), 1, Some([now, now])),
        (single(MessageMetadata { num_messages_in_batch: Some(2), event_time: Some(7), ..encrypted }), 2, Some([7, 7])),
        (single(MessageMetadata { num_messages_in_batch: Some(2), ..metadata() }), 2, None),
        (pulsar_batch(vec![at(Some(9)), at(None), at(Some(7))]), 3, Some([7, now])),
        (of_kafka(Codec::None, options()), 2, Some([-1, 5])),
        (of_kafka(Codec::None, EntryOptions { has_append_time: true, ..options() }), 2, Some([now, now])),
        (of_kafka(Codec::Lz4, options()), 2, None),
        (of_kafka(Codec::None, EntryOptions { format: EntryFormat::Kafka, ..options() }), 2, None),
    ] {
        let mut seen = [i64::MAX, i64::MIN];
        let visit = |_, time: i64| seen = [seen[0].min(time), seen[1].max(time)];
        visit_timestamps(entry.bytes(), OffsetRange { first: 100, count }, LIMIT, visit);
        assert_eq!(timestamp_range(entry.bytes()), expected);
        assert!(expected.is_none_or(|range| range == seen), "{expected:?} {seen:?}");
    }
}

proptest! {
    #[test]
    fn a_run_has_the_batches_of_its_entries_while_they_fit(
        batches in prop::collection::vec(prop::collection::vec(any_record(), 1..4), 2..6),
    ) {
        let entry = |records: &Vec<Owned>| (store(&write(Codec::None, records), &options()).unwrap(), records.len() as u32);
        let entries = Vec::from_iter(batches.iter().map(entry));
        let fitting = Vec::from_iter(entries[1..].iter().map(|(entry, count)| fetch(entry, *count))).concat();
        let mut run = BatchRun::new(fitting.len());
        let mut push = |(entry, count): &(PayloadBlock, u32)| {
            run.push(entry.bytes(), OffsetRange { first: 100, count: *count }, &READ)
        };
        prop_assert!(entries[1..].iter().all(&mut push));
        prop_assert!(!push(&entries[0]));
        prop_assert_eq!(run.finish().unwrap(), fitting);
    }
}

#[test]
fn a_run_leaves_out_what_needs_more_than_a_copy() {
    let of_kafka = |codec, format| store(&write(codec, &[value("v")]), &EntryOptions { format, ..options() }).unwrap();
    let single = |metadata| PayloadBlock::build(&metadata, b"v");
    let plain = single(metadata());
    let offsets = OffsetRange { first: 100, count: 1 };
    let mut run = BatchRun::new(LIMIT);
    assert!(run.push(plain.bytes(), offsets, &READ));
    assert!(!run.push(plain.bytes(), offsets, &ReadOptions { codec: Some(Codec::Lz4), ..READ }));
    for (why, entry) in [
        ("compressed", of_kafka(Codec::Lz4, EntryFormat::Pulsar)),
        ("in Kafka's format", of_kafka(Codec::None, EntryFormat::Kafka)),
        ("a marker", single(MessageMetadata { marker_type: Some(21), ..metadata() })),
        ("a chunk", single(MessageMetadata { chunk_id: Some(0), num_chunks_from_msg: Some(2), ..metadata() })),
        ("encrypted", single(MessageMetadata { encryption_keys: vec![EncryptionKeys::default()], ..metadata() })),
        ("malformed", single(MessageMetadata { num_messages_in_batch: Some(1), ..metadata() })),
        (
            "compacted out",
            pulsar_batch(vec![SingleMessageMetadata { compacted_out: Some(true), ..Default::default() }]),
        ),
    ] {
        assert!(!run.push(entry.bytes(), offsets, &READ), "{why}");
    }
    assert_eq!(run.finish(), Some(fetch(&plain, 1)));
}
