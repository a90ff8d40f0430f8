//! Compatibility tests for topics that move between Hulse and Pulsar brokers, or between versions.

#![allow(clippy::unwrap_used, reason = "test helpers may unwrap")]

use std::collections::BTreeSet;
use std::time::Duration;

use bookkeeper_proto::{EntryId, LedgerId};
use managed_ledger::formats::{
    CursorDelta, KeyValue, LedgerInfo, ManagedCursorInfo, ManagedLedgerInfo, MessageRange, NestedPositionInfo,
    OffloadContext, PositionInfo,
};
use managed_ledger::{
    Ack, CursorId, Effects, InitialPosition, ManagedLedger, ManagedLedgerConfig, NewCursor, OpenError, Position,
};
use metadata::MetadataStore;
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};

use crate::fixture::{Driver, Fixture, NAME, block_on};

fn ack(fixture: &mut Fixture, ml: &mut ManagedLedger, driver: &mut Driver, id: CursorId, at: Position) {
    let mut out = Effects::new();
    ml.ack(fixture.now, id, &Ack::Individual { position: at, remaining: vec![] }, Some(1), &mut out);
    driver.take(&mut out);
    driver.settle(fixture, ml);
}

fn durable_cursor(fixture: &mut Fixture, ml: &mut ManagedLedger, driver: &mut Driver) -> CursorId {
    let new = NewCursor {
        name: "s".to_owned(),
        initial: InitialPosition::Earliest,
        durable: true,
        properties: vec![],
        cursor_properties: vec![],
    };
    let mut out = Effects::new();
    ml.create_cursor(fixture.now, new, 1, &mut out);
    driver.take(&mut out);
    driver.settle(fixture, ml);
    ml.cursor_named("s").unwrap()
}

fn close(fixture: &mut Fixture, ml: &mut ManagedLedger, driver: &mut Driver) {
    let mut out = Effects::new();
    ml.close(fixture.now, 9, &mut out);
    driver.take(&mut out);
    driver.settle(fixture, ml);
}

/// Encodes the message `encoded` as field `tag`, adding a field that only a newer broker knows.
fn newer(tag: u32, encoded: &[u8], marker: &str) -> Vec<u8> {
    let value = [encoded, &field(14, marker.as_bytes())].concat();
    field(tag, &value)
}

fn field(tag: u32, value: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    encode_key(tag, WireType::LengthDelimited, &mut out);
    encode_varint(value.len() as u64, &mut out);
    [&out, value].concat()
}

/// Returns those of `words` that occur in `bytes`.
fn found<'a>(bytes: &[u8], words: &[&'a str]) -> Vec<&'a str> {
    let has = |word: &&&str| bytes.windows(word.len()).any(|at| at == word.as_bytes());
    words.iter().filter(has).copied().collect()
}

#[test]
fn fields_of_a_newer_broker_survive() {
    let config =
        ManagedLedgerConfig { max_entries_per_ledger: 2, min_rollover_time: Duration::ZERO, ..Default::default() };
    let mut fixture = Fixture::new(1, config);
    let data: Vec<Vec<u8>> = (0..3).map(|entry| format!("entry {entry}").into_bytes()).collect();
    let ledgers = [fixture.write_ledger(&data), fixture.write_ledger(&data)];
    let mut node = Vec::new();
    for (ledger, marker) in ledgers.into_iter().zip(["of-ledger-0", "of-ledger-1"]) {
        let info = LedgerInfo { ledger_id: ledger.0, entries: Some(3), timestamp: Some(1), ..LedgerInfo::default() };
        node.extend(newer(1, &info.encode_to_vec(), marker));
    }
    let property = KeyValue { key: "owner".into(), value: "somebody".into() };
    node.extend(newer(3, &property.encode_to_vec(), "of-property"));
    node.extend(field(9, b"of-topic"));
    let position = PositionInfo { ledger_id: ledgers[0].0, entry_id: 1, ..PositionInfo::default() };
    let positions = fixture.write_ledger(&[[position.encode_to_vec(), field(9, b"of-position")].concat()]);
    let cursor = ManagedCursorInfo { cursors_ledger_id: positions.0, ..ManagedCursorInfo::default() };
    let (path, cursor_path) = (format!("/managed-ledgers/{NAME}"), format!("/managed-ledgers/{NAME}/s"));
    fixture.put(&path, node);
    fixture.put(&cursor_path, [cursor.encode_to_vec(), field(9, b"of-cursor")].concat());

    let (mut ml, mut driver) = (fixture.open(), Driver::default());
    let id = ml.cursor_named("s").unwrap();
    assert_eq!(ml.mark_delete(id), Some(Position { ledger: ledgers[0], entry: EntryId(1) }));
    let all = ["of-topic", "of-property", "of-ledger-0", "of-ledger-1"];
    assert_eq!(found(&fixture.get(&path), &all), all);
    // The first ledger is consumed and trimmed, the open one rolls over.
    ack(&mut fixture, &mut ml, &mut driver, id, Position::new(ledgers[0].0, 2));
    (0..5).for_each(|token| driver.add(&fixture, &mut ml, token, 1));
    driver.settle(&mut fixture, &mut ml);
    assert_eq!(found(&fixture.get(&path), &all), ["of-topic", "of-property", "of-ledger-1"]);

    let info = ManagedCursorInfo::decode(fixture.get(&cursor_path)).unwrap();
    assert_ne!(info.cursors_ledger_id, positions.0);
    let last = fixture.last_entry(LedgerId(info.cursors_ledger_id));
    assert_eq!(found(&last, &["of-position"]), ["of-position"]);
    assert_eq!(found(&fixture.get(&cursor_path), &["of-cursor"]), ["of-cursor"]);
    close(&mut fixture, &mut ml, &mut driver);
    assert_eq!(found(&fixture.get(&cursor_path), &["of-cursor"]), ["of-cursor"]);

    // A reset revokes acknowledgements, which an unknown field of the cursor may describe, so such fields are dropped.
    let (mut ml, mut driver) = (fixture.open(), Driver::default());
    let id = ml.cursor_named("s").unwrap();
    let mut out = Effects::new();
    ml.reset_cursor(fixture.now, id, Position::EARLIEST, Some(1), &mut out);
    driver.take(&mut out);
    close(&mut fixture, &mut ml, &mut driver);
    assert_eq!(found(&fixture.get(&cursor_path), &["of-cursor"]), [""; 0]);
    assert_eq!(found(&fixture.get(&path), &all), ["of-topic", "of-property", "of-ledger-1"]);
}

#[test]
fn a_process_without_tiered_storage_refuses_offloaded_ledgers_by_name() {
    let begun = OffloadContext { uid_msb: Some(7), uid_lsb: Some(8), ..OffloadContext::default() };
    let done = OffloadContext { complete: Some(true), ..begun.clone() };
    let moved = OffloadContext { bookkeeper_deleted: Some(true), ..done.clone() };
    for (context, is_refused) in [(begun, false), (done, true), (moved, true)] {
        let fixture = Fixture::new(1, ManagedLedgerConfig::default());
        let ledgers = [1, 2].map(|entries| fixture.write_ledger(&vec![b"entry".to_vec(); entries]));
        let info = ManagedLedgerInfo {
            ledger_info: vec![
                LedgerInfo {
                    ledger_id: ledgers[0].0,
                    entries: Some(1),
                    timestamp: Some(1),
                    offload_context: Some(context.clone()),
                    ..LedgerInfo::default()
                },
                LedgerInfo { ledger_id: ledgers[1].0, ..LedgerInfo::default() },
            ],
            ..ManagedLedgerInfo::default()
        };
        fixture.put(&format!("/managed-ledgers/{NAME}"), info.encode_to_vec());
        let refusals = [fixture.try_open().err(), block_on(ManagedLedger::delete(&fixture.context, NAME)).err()];
        for refused in refusals {
            let named = refused.is_some_and(|error| {
                matches!(error, OpenError::Offloaded { ledger, .. } if ledger == ledgers[0])
                    && error.to_string().contains(NAME)
            });
            assert_eq!(named, is_refused, "{context:?}");
        }
        assert_eq!(block_on(fixture.store.exists(&format!("/managed-ledgers/{NAME}"))).unwrap(), is_refused);
    }
}

/// Returns the acknowledgements that a Pulsar broker recovers after a crash. It reads only the last entry, and uses bit
/// sets only if there are no ranges.
fn as_pulsar_reads(fixture: &Fixture, name: &str) -> BTreeSet<(i64, i64)> {
    let info = ManagedCursorInfo::decode(fixture.get(&format!("/managed-ledgers/{NAME}/{name}"))).unwrap();
    let last = PositionInfo::decode(fixture.last_entry(LedgerId(info.cursors_ledger_id))).unwrap();
    let mut acked = BTreeSet::new();
    for range in &last.individual_deleted_messages {
        let (lower, upper) = (range.lower_endpoint, range.upper_endpoint);
        assert_eq!(lower.ledger_id, upper.ledger_id);
        acked.extend((lower.entry_id + 1..=upper.entry_id).map(|entry| (upper.ledger_id, entry)));
    }
    if acked.is_empty() {
        for set in &last.individual_deleted_message_ranges {
            let bits = set.values.iter().enumerate().flat_map(|(index, word)| {
                (0..64).filter(move |bit| word >> bit & 1 == 1).map(move |bit| index as i64 * 64 + bit)
            });
            acked.extend(bits.map(|entry| (set.key, entry)));
        }
    }
    acked
}

#[test]
fn acknowledgements_with_receipts_are_visible_to_pulsar() {
    // Every `step`th of 2000 messages is acknowledged, with `max_ranges` ranges per entry. Pulsar must find `expected`
    // of them.
    for (step, max_ranges, expected) in [(2, 10_000, 1000), (70, 10_000, 29), (2, 320, 320), (70, 10, 10)] {
        let config = ManagedLedgerConfig {
            max_entries_per_ledger: 1024,
            min_rollover_time: Duration::ZERO,
            max_ranges_per_cursor_entry: max_ranges,
            ..ManagedLedgerConfig::default()
        };
        let mut fixture = Fixture::new(1, config);
        let (mut ml, mut driver) = (fixture.open(), Driver::default());
        let id = durable_cursor(&mut fixture, &mut ml, &mut driver);
        for batch in 0..20 {
            (0..100).for_each(|token| driver.add(&fixture, &mut ml, batch * 100 + token, 1));
            driver.settle(&mut fixture, &mut ml);
        }
        let all: Vec<Position> = (1..=2000).filter_map(|n| ml.nth(n)).collect();
        let acked: Vec<Position> = all.iter().copied().skip(1).step_by(step).collect();
        for &at in &acked {
            ack(&mut fixture, &mut ml, &mut driver, id, at);
        }
        drop(ml); // Drop without closing, like `kill -9`.

        let known = as_pulsar_reads(&fixture, "s");
        let oldest: BTreeSet<_> = acked.iter().take(expected).map(|at| (at.ledger.0, at.entry.0)).collect();
        assert_eq!(known, oldest, "every {step}th, {max_ranges} ranges");
        let ml = fixture.open();
        let id = ml.cursor_named("s").unwrap();
        let found: Vec<Position> = all.into_iter().filter(|&at| ml.is_acked(id, at)).collect();
        assert_eq!(found, acked, "every {step}th, {max_ranges} ranges");
    }
}

#[test]
fn without_pulsar_a_receipt_beside_many_holes_writes_little() {
    for is_closed in [false, true] {
        let config = ManagedLedgerConfig { repeats_cursor_state: false, ..ManagedLedgerConfig::default() };
        let mut fixture = Fixture::new(1, config);
        let (mut ml, mut driver) = (fixture.open(), Driver::default());
        let id = durable_cursor(&mut fixture, &mut ml, &mut driver);
        for batch in 0..200 {
            (0..100).for_each(|token| driver.add(&fixture, &mut ml, batch * 100 + token, 1));
            driver.settle(&mut fixture, &mut ml);
        }
        let all: Vec<Position> = (1..=20_000).filter_map(|n| ml.nth(n)).collect();
        let acked: Vec<Position> = all.iter().copied().skip(1).step_by(2).collect();
        for &at in &acked {
            ack(&mut fixture, &mut ml, &mut driver, id, at);
        }
        let (ledger, last) = ml.cursor_stats(id, 0).unwrap().ledger.unwrap();
        let written = block_on(fixture.context.ledgers.read(ledger, last, last, 0)).unwrap()[0].header.length;
        assert_eq!(last.0, 9999);
        assert!(written / 10_000 < 200, "{written} bytes for 10 000 receipts");
        if is_closed {
            let mut out = Effects::new();
            ml.close(fixture.now, 9, &mut out);
            driver.take(&mut out);
            driver.settle(&mut fixture, &mut ml);
            assert_eq!(as_pulsar_reads(&fixture, "s").len(), 10_000);
        }
        drop(ml);
        let ml = fixture.open();
        let id = ml.cursor_named("s").unwrap();
        assert_eq!(all.into_iter().filter(|&at| ml.is_acked(id, at)).collect::<Vec<_>>(), acked);
    }
}

#[test]
fn cursor_ledgers_of_earlier_versions_open_whole() {
    let fixture = Fixture::new(1, ManagedLedgerConfig::default());
    let data = fixture.write_ledger(&vec![b"entry".to_vec(); 20]).0;
    let position = |entry_id, delta| PositionInfo { ledger_id: data, entry_id, delta, ..PositionInfo::default() };
    let delta = |snapshot, acked: &[i64]| {
        let acked = acked.chunks(2).flat_map(|range| [data, range[0], range[1]]).collect();
        Some(CursorDelta { snapshot, acked, partial: vec![] })
    };
    // The entries are an obsolete snapshot, the current snapshot and two deltas, as version 1 wrote them.
    let mut snapshot = position(2, None);
    snapshot.individual_deleted_messages.push(MessageRange {
        lower_endpoint: NestedPositionInfo { ledger_id: data, entry_id: 4 },
        upper_endpoint: NestedPositionInfo { ledger_id: data, entry_id: 6 },
    });
    let entries =
        [position(9, None), snapshot, position(2, delta(1, &[9, 9, 12, 14])), position(3, delta(1, &[16, 16]))];
    let positions = fixture.write_ledger(&entries.map(|entry| entry.encode_to_vec()));
    let ledger = LedgerInfo { ledger_id: data, entries: Some(20), timestamp: Some(1), ..LedgerInfo::default() };
    fixture.put(
        &format!("/managed-ledgers/{NAME}"),
        ManagedLedgerInfo { ledger_info: vec![ledger], ..ManagedLedgerInfo::default() }.encode_to_vec(),
    );
    let cursor = ManagedCursorInfo { cursors_ledger_id: positions.0, ..ManagedCursorInfo::default() };
    fixture.put(&format!("/managed-ledgers/{NAME}/s"), cursor.encode_to_vec());
    let ml = fixture.open();
    let id = ml.cursor_named("s").unwrap();
    let acked: Vec<i64> = (0..20).filter(|&entry| ml.is_acked(id, Position::new(data, entry))).collect();
    assert_eq!(acked, [0, 1, 2, 3, 5, 6, 9, 12, 13, 14, 16]);
}
