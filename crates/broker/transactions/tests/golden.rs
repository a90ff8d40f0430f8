//! Golden bytes written by the classes of Pulsar 4.0.1.
#![allow(clippy::unwrap_used, reason = "helpers of tests are tests")]

use std::sync::Arc;

use transactions::buffer::{Segment, WrittenSegment};
use transactions::coordinator::{self, Status, Step};
use transactions::formats::snapshots::{
    INDEX_SCHEMA, Index, SEGMENT_SCHEMA, SNAPSHOT_SCHEMA, Snapshot, read_index, read_segment, read_snapshot,
    write_index, write_segment, write_snapshot,
};
use transactions::formats::{pending_ack_log, transaction_log};
use transactions::pending_acks::{self, AckKind, Acks, EntryPart};
use transactions::{Outcome, Position, TxnId};

const ID: TxnId = TxnId::new(3, 300);

fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn from_hex(hex: &str) -> Vec<u8> {
    (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()).collect()
}

fn step(what: Step) -> coordinator::Record {
    coordinator::Record { id: ID, written_ms: 1_700_000_000_001, newest: 301, what }
}

fn begin(owner: Option<&str>) -> coordinator::Record {
    step(Step::Begin { opened_ms: 1_700_000_000_000, ttl_ms: 60_000, owner: owner.map(Into::into) })
}

#[test]
fn the_log_of_a_coordinator() {
    let commit = step(Step::ChangeStatus { from: Status::Open, to: Status::Committing });
    let topic: Arc<str> = "persistent://t/n/a".into();
    for (record, hex) in [
        (begin(Some("alice")), "080010ac02180340e0d4034880d095ffbc315081d095ffbc3158ad026205616c696365"),
        (begin(None), "080010ac02180340e0d4034880d095ffbc315081d095ffbc3158ad02"),
        (
            step(Step::JoinTopics(vec![topic.clone(), "persistent://t/n/b-partition-1".into()])),
            "080110ac021803321270657273697374656e743a2f2f742f6e2f61321e70657273697374656e743a2f2f742f6e2f622d706172\
             746974696f6e2d315081d095ffbc3158ad02",
        ),
        (
            step(Step::JoinSubscriptions(vec![(topic, "s".into())])),
            "080210ac0218033a170a1270657273697374656e743a2f2f742f6e2f611201735081d095ffbc3158ad02",
        ),
        (commit.clone(), "080310ac021803200028015081d095ffbc3158ad02"),
    ] {
        assert_eq!(to_hex(&transaction_log::write(&record)), hex);
        assert_eq!(transaction_log::read(&from_hex(hex)).unwrap(), [record]);
    }
    let several = [begin(Some("alice")), commit];
    let hex = "0e0100010a23080010ac02180340e0d4034880d095ffbc315081d095ffbc3158ad026205616c6963650a15080310ac0218032000280150\
               81d095ffbc3158ad02";
    assert_eq!(to_hex(&transaction_log::write_several(&several)), hex);
    assert_eq!(transaction_log::read(&from_hex(hex)).unwrap(), several);
    let many: Vec<_> = several.iter().cycle().take(130).cloned().collect();
    let needed: Vec<_> = transaction_log::needed(many, &[i64::MIN, 0b1]).collect();
    assert_eq!(needed, [several[1].clone(), several[0].clone()], "numbers 63 and 64");
}

#[test]
fn the_log_of_pending_acknowledgements() {
    // Acknowledge the third of ten messages.
    let part = EntryPart::acknowledged(10, &[0x3fb]).unwrap();
    let acks = Acks::Individual(vec![(Position::new(5, 6), part), (Position::new(5, 7), EntryPart::Whole)]);
    let individual = pending_acks::Record::Ack { id: ID, acks };
    let end = |outcome, kind| pending_acks::Record::End { id: ID, outcome, kind };
    let commit = end(Outcome::Committed, AckKind::Individual);
    for (record, hex) in [
        (individual.clone(), "0801100018ac0220032a090805100618fb07200a2a06080510072000"),
        (
            pending_acks::Record::Ack { id: ID, acks: Acks::Cumulative(Position::new(5, 9), EntryPart::Whole) },
            "0801100118ac0220032a0408051009",
        ),
        (commit.clone(), "0802100018ac022003"),
        (end(Outcome::Aborted, AckKind::Cumulative), "0803100118ac022003"),
    ] {
        assert_eq!(to_hex(&pending_ack_log::write(&record)), hex);
        assert_eq!(pending_ack_log::read(&from_hex(hex)).unwrap(), [record]);
    }
    let several = [individual, commit];
    let hex = "0e0100010a1c0801100018ac0220032a090805100618fb07200a2a060805100720000a090802100018ac022003";
    assert_eq!(to_hex(&pending_ack_log::write_several(&several)), hex);
    assert_eq!(pending_ack_log::read(&from_hex(hex)).unwrap(), several);
}

#[test]
fn snapshots_of_buffers() {
    let topic = "persistent://t/n/a";
    let snapshot = Snapshot {
        topic: topic.to_owned(),
        read_limit: Position::new(5, -1),
        aborted: vec![(ID, Position::new(5, 8))],
    };
    let hex = "0202100ad8040600010a022470657273697374656e743a2f2f742f6e2f61";
    assert_eq!(to_hex(&write_snapshot(topic, snapshot.read_limit, snapshot.aborted.iter().copied())), hex);
    assert_eq!(read_snapshot(&from_hex(hex)).unwrap(), snapshot);
    let without = read_snapshot(&from_hex("00010a022470657273697374656e743a2f2f742f6e2f61")).unwrap();
    assert_eq!(without, Snapshot { aborted: Vec::new(), ..snapshot });

    let segment = Segment { sequence: 2, last_marker: Position::new(5, 8), aborted: vec![ID, TxnId::new(0, 1)] };
    let hex = "0204d80406020000100a04022470657273697374656e743a2f2f742f6e2f61";
    assert_eq!(to_hex(&write_segment(topic, &segment)), hex);
    assert_eq!(read_segment(&from_hex(hex)).unwrap(), (segment, topic.to_owned()));

    let index = Index {
        topic: topic.to_owned(),
        read_limit: Position::new(5, 9),
        segments: vec![WrittenSegment { sequence: 2, last_marker: Position::new(5, 8), record: Position::new(11, 0) }],
        aborted: vec![TxnId::new(3, 302)],
    };
    let hex = "0202100a00160400020202dc040600120a022470657273697374656e743a2f2f742f6e2f61";
    assert_eq!(to_hex(&write_index(&index)), hex);
    assert_eq!(read_index(&from_hex(hex)).unwrap(), index);
}

#[test]
fn schemas_are_those_that_brokers_register() {
    for (schema, bytes, begins) in [
        (SNAPSHOT_SCHEMA, 593, r#"{"type":"record","name":"TransactionBufferSnapshot","#),
        (SEGMENT_SCHEMA, 567, r#"{"type":"record","name":"TransactionBufferSnapshotSegment","#),
        (INDEX_SCHEMA, 1037, r#"{"type":"record","name":"TransactionBufferSnapshotIndexes","#),
    ] {
        assert_eq!(schema.len(), bytes);
        assert!(schema.starts_with(begins), "{schema}");
    }
}
