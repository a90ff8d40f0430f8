//! Tests of the bucket encoding.

use delayed_delivery::Delay;
use delayed_delivery::format::{FormatError, Summary, read_ledger_ids, read_segment, write, write_ledger_ids};
use delayed_delivery::fuzz;
use managed_ledger::Position;
use proptest::prelude::*;

/// Golden bytes of format version 1. Never regenerate them.
const GOLDEN: [&[u8]; 3] = [
    b"HDs\x01\xe8\x07\x07\x05\0\0\0\x01\x01\x09\xac\x02\xde\xad\xbe\xef",
    b"HDs\x01\xd0\x0f\x07\x04\0\0\0\0",
    b"HDb\x01\x02\x02\xe8\x07\xe8\x07\x07\x04\x02\x02\xac\x02\x01",
];

fn delay(((ledger, entry), (at_ms, key_hash)): ((i64, i64), (u64, u32))) -> Delay {
    Delay { at_ms, position: Position::new(ledger, entry), key_hash }
}

#[test]
fn format_version_1_is_unchanged() {
    let delays = [((7, 5), (1000, 1)), ((9, 300), (1001, 0xdead_beef)), ((7, 4), (2000, 0))].map(delay);
    assert_eq!(write(&delays, 2), GOLDEN);
    assert_eq!(read_segment(GOLDEN[0]).unwrap(), delays[..2]);
    let summary = Summary::read(GOLDEN[2]).unwrap();
    assert!(summary.agrees_with(0, &delays[..2]) && summary.agrees_with(1, &delays[2..]));
    assert!(!summary.agrees_with(0, &delays[..1]) && !summary.agrees_with(1, &delays[..1]));
    assert_eq!(write_ledger_ids(&read_ledger_ids("12,x,-1,,7")).as_deref(), Some("7,12"));
}

#[test]
fn newer_or_incomplete_data_is_rejected() {
    assert_eq!(Summary::read(b"HDb\x02"), Err(FormatError::Version(2)));
    assert_eq!(read_segment(b"HDs\x02"), Err(FormatError::Version(2)));
    assert_eq!(Summary::read(GOLDEN[1]), Err(FormatError::Malformed));
    assert!((0..GOLDEN[2].len()).all(|end| Summary::read(&GOLDEN[2][..end]).is_err()));
}

proptest! {
    #[test]
    fn buckets_round_trip(
        scattered in prop::collection::btree_map((0..3i64, 0..3000i64), any::<(u64, u32)>(), 1..40),
        run in 0..200i64,
        segment_entries in 1..50usize,
    ) {
        let mut all = scattered;
        all.extend((950..950 + run).map(|entry| ((1, entry), (5, 0))));
        let mut delays: Vec<Delay> = all.clone().into_iter().map(delay).collect();
        delays.sort_unstable();
        let mut entries = write(&delays, segment_entries);
        let summary = Summary::read(&entries.pop().unwrap()).unwrap();
        let segments: Vec<Vec<Delay>> = entries.iter().map(|entry| read_segment(entry).unwrap()).collect();
        prop_assert!(segments.iter().enumerate().all(|(index, segment)| summary.agrees_with(index, segment)));
        prop_assert_eq!(segments.concat(), delays);
        for near in all.keys().flat_map(|&(ledger, entry)| [(ledger, entry - 1), (ledger, entry + 1), (ledger + 1, entry)]) {
            prop_assert_eq!(summary.covers(Position::new(near.0, near.1)), all.contains_key(&near));
        }
    }

    #[test]
    fn no_numbers_make_a_reader_panic(
        numbers in prop::collection::vec(prop_oneof![4 => 0..4u64, 1 => (0..64u32).prop_map(|less| u64::MAX >> less)], 0..14),
    ) {
        for golden in GOLDEN {
            for kept in 0..=golden.len() {
                let mut bytes = golden[..kept].to_vec();
                numbers.iter().for_each(|number| prost::encoding::encode_varint(*number, &mut bytes));
                fuzz::delayed_buckets(&bytes);
            }
        }
    }
}
