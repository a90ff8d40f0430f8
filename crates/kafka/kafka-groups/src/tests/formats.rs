//! Stored bytes. The constants were written by the classes of Apache Kafka 4.0.0.

use bytes::Bytes;

use super::{Harness, NOW};
use crate::consumer_protocol::{Subscription, decode_assignment, encode_assignment};
use crate::format::{self, Key};
use crate::offsets::StagedOffset;
use crate::*;

/// Group `g`, topic `t`, partition 0.
const KEY: &str = "000100016700017400000000";
/// Versions 0 to 4 of offset 7 with leader epoch 2 and metadata `m`, committed at 1000.
const OFFSETS: [&str; 5] = [
    "0000000000000000000700016d00000000000003e8",
    "0001000000000000000700016d00000000000003e800000000000007d0",
    "0002000000000000000700016d00000000000003e8",
    "000300000000000000070000000200016d00000000000003e8",
    "0004000000000000000700000002026d00000000000003e800",
];
/// Versions 0, 1, 3 and 4 of a stable group in generation 5 with one member.
const GROUPS: [&str; 4] = [
    "00000008636f6e73756d657200000005000572616e67650001610000000100016100016300022f680000001e000000010100\
    00000102",
    "00010008636f6e73756d657200000005000572616e67650001610000000100016100016300022f680000001e0000001e0000\
    0001010000000102",
    "00030008636f6e73756d657200000005000572616e676500016100000000000003e800000001000161ffff00016300022f68\
    0000001e0000001e00000001010000000102",
    "000409636f6e73756d6572000000050672616e6765026100000000000003e8020261000263032f680000001e0000001e0201\
    02020000",
];
/// A batch with `KEY` and version 4 of the offset.
const ONE_RECORD: &str = "00000000000000000000005dffffffff02b90bb8ea00000000000000000000000003e800000000000003e8ffffffffffffff\
    ffffffffffffff000000015600000018000100016700017400000000320004000000000000000700000002026d0000000000\
    0003e80000";
/// A batch with offsets 7 and 8 for partitions 0 and 1.
const TWO_RECORDS: &str = "000000000000000000000091ffffffff02a2cf729d00000000000100000000000003e800000000000003e8ffffffffffffff\
    ffffffffffffff000000025e000000180001000167000174000000003a0001000000000000000700016d00000000000003e8\
    00000000000007d0005e000002180001000167000174000000013a0001000000000000000800016d00000000000003e80000\
    0000000007d000";
/// Offset 9 for partition 1 in a transaction of producer 9, and the marker that commits it.
const TRANSACTIONAL: &str = "000000000000000000000061ffffffff0292a65dfe00100000000000000000000003e800000000000003e800000000000000\
    09000000000000000000015e000000180001000167000174000000013a0001000000000000000900016d00000000000003e8\
    00000000000007d000";
const COMMIT_MARKER: &str = "000000000000000000000042ffffffff023f48c50000300000000000000000000003e800000000000003e800000000000000\
    090000ffffffff000000012000000008000000010c00000000000000";
/// Version 3 of a subscription to `t` that owns partition 1, and version 0 of that assignment.
const SUBSCRIPTION: &str = "000300000001000174000000010900000001000174000000010000000100000004000172";
const ASSIGNMENT: &str = "0000000000010001740000000100000001ffffffff";

fn hex(text: &str) -> Bytes {
    let digits: Vec<u8> = text.chars().filter_map(|digit| digit.to_digit(16)).map(|digit| digit as u8).collect();
    digits.chunks(2).map(|pair| (pair[0] << 4) | pair[1]).collect()
}

fn partition(index: i32) -> Partition {
    Partition { topic: "t".to_owned(), index }
}

fn stored(leader_epoch: i32) -> StoredOffset {
    let offset = Offset { offset: 7, leader_epoch, metadata: "m".to_owned(), topic_id: 0 };
    StoredOffset { offset, commit_ms: 1000, expire_ms: None, is_copy: false }
}

#[test]
fn kafkas_records_are_read_and_written() {
    assert_eq!(Key::Offset(partition(0)).encode("g"), hex(KEY));
    for (version, value) in OFFSETS.iter().enumerate() {
        assert_eq!(format::decode_offset(&hex(value)), Ok(stored(if version >= 3 { 2 } else { -1 })));
    }
    let record = Record::new(hex(KEY), &format::encode_offset(&stored(2)), 1000);
    assert_eq!(record.value, Some(hex(ONE_RECORD)));
    for value in GROUPS {
        assert_eq!(format::encode_classic(&format::decode_classic(&hex(value), 1000).unwrap()), hex(GROUPS[2]));
    }
    let owned: consumer_protocol::NamedPartitions = [("t".to_owned(), [1].into())].into();
    assert_eq!(encode_assignment(&owned), hex(ASSIGNMENT));
    assert_eq!(decode_assignment(&hex(ASSIGNMENT)).unwrap().partitions, owned);
    assert_eq!(Subscription::decode(&hex(SUBSCRIPTION)), Ok(Subscription { topics: ["t".to_owned()].into(), owned }));
}

#[test]
fn hulses_own_records_keep_their_bytes() {
    let mut stored = stored(2);
    (stored.offset.topic_id, stored.expire_ms) = (5, Some(6));
    let staged = StagedOffset { sequence: 3, stored };
    let bytes = hex("0000 0000000000000003 0004 0000000000000007 00000002 026d 00000000000003e8 \
        02 00 10 00000000000000000000000000000005 e807 08 0000000000000006");
    assert_eq!((format::encode_staged(&staged), format::decode_staged(&bytes)), (bytes.clone(), Ok(staged)));
    assert_eq!(format::decode_consumer(&hex("0000 00000002 00000000000003e8")), Ok((2, 1000)));

    let member = ConsumerMember {
        identity: Identity { member_id: "m".to_owned(), instance_id: Some("i".to_owned()) },
        client: ClientInfo { id: "c".to_owned(), host: "h".to_owned() },
        rack_id: None,
        session_timeout_ms: 1,
        heartbeat_interval_ms: 2,
        rebalance_timeout_ms: 3,
        names: ["t".to_owned()].into(),
        regex: Some("r".to_owned()),
        assignor: Some(Assignor::Range),
        topics: vec![Topic { name: "t".to_owned(), full_name: "f".to_owned(), id: 5, partitions: 2 }],
        protocols: vec![Protocol { name: "p".to_owned(), metadata: hex("09") }],
        epoch: 4,
        previous_epoch: 3,
        target: [(5, 0)].into(),
        assigned: [].into(),
        revoking: [(5, 1)].into(),
    };
    let bytes = hex("0000 000169 000163 000168 ffff 00000001 00000002 00000003 00000001 000174 000172 000572616e6765 \
        00000001 000174 000166 00000000000000000000000000000005 00000002 00000001 000170 0000000109 00000004 00000003 \
        00000001 00000000000000000000000000000005 00000001 00000000 00000000 \
        00000001 00000000000000000000000000000005 00000001 00000001");
    assert_eq!(format::encode_member(&member), bytes);
    assert_eq!(format::decode_member("m".to_owned(), &bytes), Ok(member));
    for (key, bytes) in [
        (Key::Staged(partition(1), 9), "03e8 000167 000174 00000001 0000000000000009"),
        (Key::Consumer, "03e9 000167"),
        (Key::Member("m".to_owned()), "03ea 000167 00016d"),
    ] {
        assert_eq!((key.encode("g"), Key::decode(&hex(bytes))), (hex(bytes), Ok(("g".to_owned(), key))));
    }
}

#[test]
fn groups_lie_in_the_partitions_that_java_computes() {
    // The second name has the smallest hash there is.
    let partitions = ["my-group", "polygenelubricants", "gr\u{fc}ppe\u{1f600}"].map(|id| partition_of(id, 50));
    assert_eq!(partitions, [38, 2, 13]);
}

#[test]
fn a_log_of_kafka_on_pulsar_is_taken_over() {
    let group_key = Key::Offset(Partition { topic: String::new(), index: -1 }).encode("g");
    let message = |key: &Bytes, value| Record { key: key.clone(), value: Some(hex(value)) };
    let mut h = Harness::new();
    h.log = vec![
        message(&group_key, TWO_RECORDS),
        message(&hex("0001"), TRANSACTIONAL),
        message(&hex("0002"), COMMIT_MARKER),
    ];
    h.now.unix_ms = 1000;
    h.restart();
    let offsets = |h: &Harness| h.coordinator.offsets().map(|(_, at, one)| (at.index, one.offset)).collect::<Vec<_>>();
    assert_eq!(offsets(&h), [(0, 7), (1, 9)]);

    // The old messages are gone, so compaction cannot bring a deleted offset back.
    assert_eq!(h.call(Call::DeleteOffsets(vec![partition(0)])), Ok(Answer::Each(vec![Ok(())])));
    h.restart();
    assert_eq!((offsets(&h), h.log.len()), (vec![(1, 9)], 1));
}

#[test]
fn damaged_and_newer_records_are_refused() {
    let apply = |record: Record| Replay::new(NOW).apply(&record);
    let whole = hex(ONE_RECORD);
    for cut in 1..whole.len() {
        assert!(apply(Record { key: hex(KEY), value: Some(whole.slice(..cut)) }).is_err(), "{cut}");
    }
    let newer = FormatError::UnknownVersion { of: "committed offset", version: 5 };
    assert_eq!(apply(Record::new(hex(KEY), &hex("0005"), 0)), Err(newer));
    let newer = FormatError::UnknownVersion { of: "key", version: 1003 };
    assert_eq!(apply(Record::new(hex("03eb"), &hex("0000"), 0)), Err(newer));
    for seed in fuzz::seeds() {
        for (at, bits) in (0..seed.len()).flat_map(|at| [(at, 0x01), (at, 0x7f), (at, 0xff)]) {
            let mut input = seed.clone();
            input[at] ^= bits;
            fuzz::kafka_group_records(&input);
            fuzz::kafka_group_records(&input[..at]);
        }
    }
}
