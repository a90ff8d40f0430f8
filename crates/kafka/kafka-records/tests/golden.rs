//! Batches that real clients wrote, each with the same three records. The file names have client, version and codec.

use kafka_records::{Codec, Converted, OffsetRange, Producer, to_batch};
use pulsar_proto::transaction::{Outcome, TxnId, marker};

use crate::support::{Owned, READ, fetch, options, read, some, store, write};

pub(crate) fn golden(name: &str) -> Vec<u8> {
    std::fs::read(format!("{}/tests/golden/{name}", env!("CARGO_MANIFEST_DIR"))).expect("the file is in the repository")
}

pub(crate) fn records() -> Vec<Owned> {
    let headers = vec![("h".into(), some("text")), ("h".into(), some(b"\xff\0")), ("n".into(), None)];
    vec![
        Owned { time: 1_700_000_000_000, key: some("key"), value: some("value ".repeat(50)), headers },
        Owned { time: 1_699_999_999_000, key: some(b"\xfe"), ..Owned::default() },
        Owned { time: 1_700_000_000_005, value: some(""), ..Owned::default() },
    ]
}

#[test]
fn batches_of_real_clients_come_back_unchanged() {
    for client in ["java-4.0.0", "librdkafka-2.16", "kafka-python-3.0.13"] {
        for codec in Codec::ALL {
            let sent = golden(&format!("{client}.{codec}"));
            let (header, _, parsed) = read(&sent);
            assert_eq!((header.codec, parsed), (codec, records()), "{client}");
            let (header, offsets, fetched) = read(&fetch(&store(&sent, &options()).unwrap(), 3));
            assert_eq!((header.codec, offsets, fetched), (codec, vec![100, 101, 102], records()), "{client}");
        }
    }
    assert_eq!(read(&golden("java-4.0.0.none")).0.producer, Some(Producer { id: 42, epoch: 3, sequence: 17 }));
}

#[test]
fn snappy_comes_back_in_the_framing_that_was_produced() {
    for (client, is_framed) in [("java-4.0.0", true), ("librdkafka-2.16", false)] {
        let sent = golden(&format!("{client}.snappy"));
        let entry = store(&sent, &options()).unwrap();
        let has_framing = |batch: &[u8]| batch[61..].starts_with(b"\x82SNAPPY\0");
        assert_eq!([has_framing(&sent), has_framing(&fetch(&entry, 3))], [is_framed; 2], "{client}");
        let has_field = entry.metadata().unwrap().windows(3).any(|field| field == b"\xe8\x3e\x01");
        assert_eq!(has_field, !is_framed, "{client}");
    }
}

#[test]
fn the_writer_writes_what_a_client_writes() {
    // The leader epoch, which ends at byte 16, is the broker's.
    assert_eq!(write(Codec::None, &records())[16..], golden("kafka-python-3.0.13.none")[16..]);
}

#[test]
fn a_transaction_marker_is_the_control_batch_that_java_writes() {
    let entry = marker(TxnId::new(1, 2), Outcome::Aborted, 1_700_000_000_000);
    let converted = to_batch(entry.bytes(), OffsetRange { first: 9, count: 1 }, &READ);
    assert_eq!(converted, Converted::Batch(golden("java-4.0.0.abort").into()));
}

#[test]
fn the_stored_form_stays_the_same() {
    let records = [
        Owned {
            time: 0,
            key: some(b"\xfe"),
            value: None,
            headers: vec![("b".into(), some(b"\xff")), ("n".into(), None)],
        },
        Owned { time: 5, key: some("k"), value: some("v"), headers: vec![] },
    ];
    let entry = store(&write(Codec::None, &records), &options()).unwrap();
    let payload: &[&[u8]] = &[
        b"\0\0\0\x5b",
        b"\x0a\x09\x0a\x01b\x12\x04/w==\x0a\x1c\x0a\x12__kafka_encoding.b\x12\x06base64",
        b"\x0a\x05\x0a\x01n\x12\0\x0a\x1a\x0a\x12__kafka_encoding.n\x12\x04null",
        b"\x12\x04/g==\x30\x01\x18\0\xc0\x3e\0\x48\x01",
        b"\0\0\0\x07\x12\x01k\x18\x01\x28\x05v",
    ];
    assert_eq!(entry.payload().unwrap(), payload.concat());
    assert_eq!(read(&fetch(&entry, 2)).2, records);
}
