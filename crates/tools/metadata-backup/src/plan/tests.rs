//! The backup has a topic, created at time 1, with the closed ledger 1 and the open ledger 2. Ids from 10 on are new.

use bookkeeper_proto::LedgerMetadata;
use bookkeeper_proto::label::LabelPosition;
use managed_ledger::formats::{KeyValue, LedgerInfo, ManagedCursorInfo, ManagedLedgerInfo, RemainderInfo};
use prost::Message;

use super::*;
use crate::survey::Found;

const TAKEN_MS: u64 = 1_000_000;
const NAME: &str = "t/n/persistent/a";
const PATH: &str = "/managed-ledgers/t/n/persistent/a";

/// Every ledger has five entries.
fn end_of(ledger: i64) -> Option<LabelPosition> {
    (ledger > 0).then_some(LabelPosition { ledger, entry: 4 })
}

fn messages(created_ms: u64, after: i64) -> Option<Label> {
    Some(Label { created_ms, after: end_of(after), ..Label::new(LedgerKind::Messages, NAME) })
}

fn closed_ledger() -> LedgerMetadata {
    LedgerMetadata::decode(b"BookieMetadataFormatVersion\t1\n1\n1\n50\n0\tb:1\n4\tCLOSED").unwrap()
}

fn plan(held: Vec<(i64, Option<Label>)>) -> Plan {
    let listed = |ledger_id, entries| LedgerInfo { ledger_id, entries, ..LedgerInfo::default() };
    let info = ManagedLedgerInfo {
        ledger_info: vec![listed(1, Some(5)), listed(2, None)],
        properties: vec![KeyValue { key: managed_ledger::CREATED_MS.into(), value: "1".into() }],
        terminated_position: None,
    };
    let nodes = [(PATH.into(), info.encode_to_vec().into())].into();
    plan_from(nodes, held)
}

fn plan_from(nodes: Nodes, held: Vec<(i64, Option<Label>)>) -> Plan {
    let backup = Backup { taken_ms: TAKEN_MS, first_new_ledger: Some(10), nodes, ..Backup::default() };
    let mut survey = Survey::default();
    for (ledger, label) in held {
        survey.ledgers.insert(ledger, Found { metadata: closed_ledger(), label, missing: 0, last_payload: None });
    }
    let objects = Objects { searched: ["s3://bucket/".to_owned()].into(), ..Objects::default() };
    Plan::new(&backup, &survey, &objects, &PlanOptions::default()).unwrap()
}

#[test]
fn a_topic_gets_the_ledgers_that_follow_its_own() {
    use Note::{Gone, Recover, Untraced};
    let deleted = Some(Label::new(LedgerKind::Messages, "t/n/persistent/deleted"));
    for (case, later, listed, kept, notes) in [
        ("rollovers", vec![(10, messages(1, 2)), (11, messages(1, 10))], vec![10, 11], vec![10, 11], vec![Recover]),
        ("a reserved id", vec![(5, messages(1, 2))], vec![5], vec![5], vec![Recover]),
        ("nothing confirmed", vec![(10, messages(1, 2)), (11, messages(1, 2))], vec![11], vec![10, 11], vec![Recover]),
        ("a gap", vec![(12, messages(1, 11))], vec![12], vec![12], vec![Recover, Gone]),
        ("trimmed before the backup", vec![(0, messages(1, 0))], vec![], vec![], vec![Recover]),
        ("deleted before the backup", vec![(7, deleted)], vec![], vec![], vec![Recover]),
        ("no label", vec![(10, None)], vec![], vec![10], vec![Recover, Untraced]),
        ("another time, but linked", vec![(10, messages(9, 2))], vec![10], vec![10], vec![Recover]),
    ] {
        let plan = plan([vec![(1, None), (2, None)], later].concat());
        let with_metadata = Vec::from_iter(plan.nodes.keys().filter_map(|path| Some(parse_ledger_path(path)?.0)));
        assert_eq!(listed_in(&plan), [vec![1, 2], listed].concat(), "{case}");
        assert_eq!(with_metadata, [vec![1, 2], kept].concat(), "{case}");
        assert_eq!(Vec::from_iter(plan.notes.iter().map(|(note, _)| *note)), notes, "{case}");
    }
}

#[test]
fn a_topic_without_listed_ledgers_gets_its_own_and_none_of_a_deleted_one() {
    let (deleted, created) = (TAKEN_MS - 2, TAKEN_MS - 1);
    for (case, has_metadata, held, expected) in [
        ("deleted", false, vec![(9, messages(deleted, 0))], vec![]),
        ("an old orphan", true, vec![(9, messages(1, 0))], vec![]),
        ("being created", true, vec![(8, messages(deleted, 0)), (9, messages(created, 0))], vec![9]),
        ("created slowly", false, vec![(9, messages(created, 0)), (10, messages(created, 9))], vec![9, 10]),
    ] {
        for has_placeholder in [false, true] {
            let paths = [has_placeholder.then(|| PATH.to_owned()), has_metadata.then(|| ledger_path(LedgerId(9)))];
            let plan = plan_from(paths.into_iter().flatten().map(|path| (path, "".into())).collect(), held.clone());
            let listed = plan.nodes.contains_key(PATH).then(|| listed_in(&plan));
            assert_eq!(listed, (has_placeholder || !expected.is_empty()).then(|| expected.clone()), "{case}");
        }
    }
}

#[test]
fn a_topic_whose_ledgers_were_all_trimmed_gets_only_later_ones() {
    let properties = vec![KeyValue { key: managed_ledger::LAST_LEDGER.into(), value: "3:0".into() }];
    let node = ManagedLedgerInfo { properties, ..ManagedLedgerInfo::default() }.encode_to_vec();
    // Ledger 5 has a reserved id, and the topic has no creation time.
    let plan = plan_from([(PATH.into(), node.into())].into(), vec![(3, messages(0, 0)), (5, messages(0, 0))]);
    assert_eq!(listed_in(&plan), [5]);
}

#[test]
fn offsets_skip_ahead_unless_the_end_of_the_topic_is_found() {
    // Ledger 2 is open, and the index is 5. The last property is stored by the topics of Kafka's clients.
    let plain = &b"\x0a\x02\x08\x02\x1a\x15\x0a\x10hulse.next-index\x12\x015"[..];
    let golden = &[plain, b"\x1a\x1a\x0a\x15hulse.has-log-configs\x12\x011"].concat()[..];
    for (node, held, expected) in [
        (golden, vec![], 5 + (1u64 << 40)),
        (golden, vec![(2, None), (10, None)], 5 + (1 << 40)),
        (golden, vec![(2, None)], 5),
        (golden, vec![(12, messages(1, 11))], 5),
        (plain, vec![], 5),
    ] {
        let plan = plan_from([(PATH.into(), node.to_vec().into())].into(), held);
        let properties = ManagedLedgerInfo::decode(&*plan.nodes[PATH]).unwrap().properties;
        let next = properties.iter().find(|one| one.key == managed_ledger::NEXT_INDEX).unwrap();
        assert_eq!(next.value, expected.to_string());
    }
}

fn listed_in(plan: &Plan) -> Vec<i64> {
    ManagedLedgerInfo::decode(&*plan.nodes[PATH]).unwrap().ledger_info.iter().map(|info| info.ledger_id).collect()
}

#[test]
fn a_thinned_ledger_is_restored_from_the_newest_copy_that_must_have_been_named() {
    // Like every ledger here, a remainder has five entries. The first is its header.
    let remainder = |thinned, replaces, remaining_entries| {
        let (after, replaces) = (Some(LabelPosition { ledger: thinned, entry: 3 }), Some(replaces));
        Some(Label { created_ms: 1, after, replaces, remaining_entries, ..Label::new(LedgerKind::Remainder, NAME) })
    };
    let (first, second) = ((20, remainder(1, 1, 4)), (21, remainder(1, 20, 4)));
    // The ledgers on bookies besides ledger 2, and where the listed ones are stored afterwards.
    for (case, held, expected) in [
        ("thinned", vec![first.clone()], vec![(1, 20), (2, 2)]),
        ("perhaps never named", vec![(1, None), first.clone()], vec![(1, 1), (2, 2)]),
        ("thinned twice", vec![second.clone()], vec![(1, 21), (2, 2)]),
        ("the second perhaps never named", vec![first.clone(), second], vec![(1, 20), (2, 2)]),
        ("the second incomplete", vec![first, (21, remainder(1, 20, 9))], vec![(1, 20), (2, 2)]),
        ("new", vec![(11, messages(1, 10)), (20, remainder(10, 10, 4))], vec![(2, 2), (10, 20), (11, 11)]),
        ("trimmed before the backup", vec![(20, remainder(0, 0, 4))], vec![(2, 2)]),
    ] {
        let plan = plan([vec![(2, None)], held].concat());
        let listed = ManagedLedgerInfo::decode(&*plan.nodes[PATH]).unwrap().ledger_info;
        assert_eq!(Vec::from_iter(listed.iter().map(|info| (info.ledger_id, info.stored_in()))), expected, "{case}");
        for info in listed {
            assert!(plan.nodes.contains_key(&ledger_path(LedgerId(info.stored_in()))), "{case}");
            assert_eq!(info.entries(), if info.remainder.is_some() { 4 } else { 5 }, "{case}");
        }
    }
}

#[test]
fn a_replaced_remainder_without_its_header_is_kept_as_untraced() {
    let remainder = Some(RemainderInfo { ledger_id: 5, entries: 4 });
    let listed = LedgerInfo { ledger_id: 1, entries: Some(4), remainder, ..LedgerInfo::default() };
    let info = ManagedLedgerInfo { ledger_info: vec![listed], ..ManagedLedgerInfo::default() };
    let mut metadata = closed_ledger();
    metadata.custom = vec![("component".to_owned(), managed_ledger::remainder::COMPONENT.into())];
    let path = ledger_path(LedgerId(5));
    let nodes = [(PATH.into(), info.encode_to_vec().into()), (path.clone(), metadata.encode())].into();
    let backup = Backup { taken_ms: TAKEN_MS, first_new_ledger: Some(10), nodes, ..Backup::default() };
    let (after, replaces) = (Some(LabelPosition { ledger: 1, entry: 3 }), Some(5));
    let newer = Label { after, replaces, remaining_entries: 4, ..Label::new(LedgerKind::Remainder, NAME) };

    let mut survey = Survey::default();
    survey.ledgers.insert(5, Found { metadata: metadata.clone(), label: None, missing: 2, last_payload: None });
    let restored = |survey: &Survey| {
        let plan = Plan::new(&backup, survey, &Objects::default(), &PlanOptions::default()).unwrap();
        let is_untraced = plan.notes.iter().any(|(note, _)| *note == Note::Untraced);
        (is_remainder(&LedgerMetadata::decode(&plan.nodes[&path]).unwrap()), is_untraced)
    };
    assert_eq!(restored(&survey), (true, false), "its topic has no other copy");
    survey.ledgers.insert(20, Found { metadata, label: Some(newer), missing: 0, last_payload: None });
    assert_eq!(restored(&survey), (false, true));
}

#[test]
fn a_topic_that_was_created_again_has_none_of_the_former_messages() {
    let held = vec![(2, messages(1, 1)), (10, messages(1, 2)), (11, messages(9, 0)), (12, messages(9, 11))];
    assert_eq!(listed_in(&plan(held)), [11, 12]);
}

#[test]
fn a_compacted_ledger_is_used_only_if_it_must_be_finished() {
    let compacted = |replaces, after, end| {
        Some(Label {
            replaces,
            after: end_of(after),
            compacted_to: end_of(end),
            ..Label::new(LedgerKind::Compacted, NAME)
        })
    };
    let (older, newer) = ((20, compacted(None, 0, 1)), (21, compacted(Some(20), 1, 2)));
    for (held, expected) in [
        (vec![(1, None), (2, None), older.clone()], (None, 1, -1)),
        (vec![(2, None), older.clone()], (Some(20), 1, 4)),
        (vec![(2, None), older.clone(), newer.clone()], (Some(20), 1, 4)),
        (vec![(2, None), newer.clone()], (Some(21), 2, 4)),
        (vec![older, newer], (Some(21), 2, 4)),
    ] {
        let cursor = ManagedCursorInfo::decode(&*plan(held).nodes[&format!("{PATH}/__compaction")]).unwrap();
        let ledger = cursor.properties.first().map(|property| property.value);
        assert_eq!((ledger, cursor.mark_delete_ledger_id(), cursor.mark_delete_entry_id()), expected);
    }
}
