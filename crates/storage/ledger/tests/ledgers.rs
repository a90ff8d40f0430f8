//! Tests of the client with a scripted bookie and an in-memory metadata store, without a runtime.
#![allow(clippy::unwrap_used, reason = "helpers of tests are tests")]
#![expect(clippy::disallowed_methods, reason = "the tests delete their own ledgers")]

use std::sync::Arc;

use bookkeeper_proto::layout::HIERARCHICAL_LAYOUT;
use bookkeeper_proto::ledger_path::ledger_path;
use bookkeeper_proto::{BookieError, DigestType, EntryId, LedgerId, LedgerMetadata, LedgerState, Remedy};
use bytes::Bytes;
use ledger::{LedgerError, Ledgers, LedgersConfig, Verify, WriterEvent, initialize};
use memory_bookie::MemoryBookie;
use metadata::{Expected, MetadataError, MetadataStore};

use crate::common::{ScriptedStore, TestWriter, client, run};

const INSTANCE: &str = "2a43d5ae-0000-4000-8000-000000000001";

struct Cluster {
    store: Arc<ScriptedStore>,
    bookie: Arc<MemoryBookie>,
    ledgers: Ledgers,
}

fn cluster() -> Cluster {
    cluster_with(LedgersConfig::default())
}

fn cluster_with(config: LedgersConfig) -> Cluster {
    let (store, bookie) = (ScriptedStore::new(), Arc::new(MemoryBookie::default()));
    run(initialize(&*store, INSTANCE)).unwrap();
    let ledgers = client(&store, std::slice::from_ref(&bookie), config, 1);
    Cluster { store, bookie, ledgers }
}

impl Cluster {
    /// Writes a ledger with these entries. The bookie does not know yet that the last one is confirmed.
    fn write(&self, payloads: &[&'static [u8]]) -> TestWriter {
        let mut writing = TestWriter::new(run(self.ledgers.create(vec![])).unwrap());
        for payload in payloads {
            assert!(writing.add(payload));
            writing.deliver_all();
        }
        writing
    }

    fn metadata(&self, ledger: LedgerId) -> LedgerMetadata {
        let node = run(self.store.get(&ledger_path(ledger))).unwrap().unwrap();
        LedgerMetadata::decode(&node.value).unwrap()
    }

    fn value(&self, path: &str) -> Option<String> {
        let node = run(self.store.get(path)).unwrap()?;
        Some(String::from_utf8(node.value.to_vec()).unwrap())
    }

    fn put(&self, path: &str) {
        run(self.store.put(path, Bytes::new(), Expected::Any)).unwrap();
    }

    fn read(&self, ledger: LedgerId, first: i64, last: i64, max_bytes: usize) -> Result<Vec<Bytes>, LedgerError> {
        let views = run(self.ledgers.read(ledger, EntryId(first), EntryId(last), max_bytes))?;
        Ok(views.iter().map(|view| view.payload()).collect())
    }
}

fn closed(last_entry: i64, length: u64) -> LedgerState {
    LedgerState::Closed { last_entry: EntryId(last_entry), length }
}

#[test]
fn initialize_is_idempotent() {
    let cluster = cluster();
    assert_eq!(run(initialize(&*cluster.store, "another")).unwrap(), INSTANCE);
    let expected = [
        ("/ledgers", ""),
        ("/ledgers/LAYOUT", HIERARCHICAL_LAYOUT),
        ("/ledgers/INSTANCEID", INSTANCE),
        ("/ledgers/available", ""),
        ("/ledgers/available/readonly", ""),
    ];
    for (path, value) in expected {
        assert_eq!(cluster.value(path).as_deref(), Some(value), "{path}");
    }
}

#[test]
fn initialize_completes_a_half_finished_run() {
    let store = ScriptedStore::new();
    store.fail_once("put", "LAYOUT", MetadataError::SessionLost);
    let error = run(initialize(&*store, INSTANCE)).unwrap_err();
    assert_eq!(error.to_string(), "cannot create `/ledgers/LAYOUT`");
    assert_eq!(run(initialize(&*store, "another")).unwrap(), INSTANCE);
}

#[test]
fn another_layout_is_refused() {
    let store = ScriptedStore::new();
    let flat = "2\norg.apache.bookkeeper.meta.FlatLedgerManagerFactory:1";
    run(store.put("/ledgers/LAYOUT", Bytes::from_static(flat.as_bytes()), Expected::Any)).unwrap();
    let error = run(initialize(&*store, INSTANCE)).unwrap_err();
    assert!(error.to_string().contains("FlatLedgerManagerFactory"), "{error}");
}

#[test]
fn a_new_ledger_is_metadata_alone() {
    let cluster = cluster();
    let custom = vec![("application".to_owned(), Bytes::from_static(b"pulsar"))];
    for id in 0..3 {
        let writer = run(cluster.ledgers.create(custom.clone())).unwrap().writer;
        assert_eq!(writer.ledger(), LedgerId(id));
    }
    let metadata = cluster.metadata(LedgerId(2));
    assert_eq!((metadata.state, &metadata.custom), (LedgerState::Open, &custom));
    assert_eq!(metadata.segments[0].bookies[0].0, "bookie-0:3181");
    assert_eq!(run(cluster.store.children("/ledgers/idgen")).unwrap(), Vec::<String>::new());
    assert_eq!(cluster.bookie.ledger_count(), 0, "no bookie is contacted");
}

#[test]
fn ids_come_from_the_highest_long_counter_once_there_is_one() {
    for (node, first) in [("/ledgers/idgen-long", 1 << 32), ("/ledgers/idgen-long/HOB-0000000003", 3 << 32)] {
        let cluster = cluster();
        run(cluster.store.put(node, Bytes::new(), Expected::Absent)).unwrap();
        for id in [first, first + 1].map(LedgerId) {
            assert_eq!(run(cluster.ledgers.create(Vec::new())).unwrap().writer.ledger(), id);
            assert_eq!(cluster.metadata(id).state, LedgerState::Open);
        }
    }
}

#[test]
fn a_counter_that_is_used_up_is_followed_by_the_next() {
    let cluster = cluster();
    let allocate = || run(cluster.ledgers.allocate_id()).unwrap().0;
    assert_eq!(allocate(), 0);
    cluster.store.used_up.lock().push("/ledgers/idgen/ID-");
    assert_eq!([allocate(), allocate()], [1 << 32, (1 << 32) + 1]);
    cluster.store.used_up.lock().push("/ledgers/idgen-long/HOB-0000000001/ID-");
    assert_eq!(allocate(), 2 << 32);
}

#[test]
fn a_creator_recognises_its_own_ledger() {
    let cluster = cluster();
    cluster.store.lose_answer_once("put", "/ledgers/00");
    assert_eq!(run(cluster.ledgers.create(vec![])).unwrap().writer.ledger(), LedgerId(0));
    assert_eq!(run(cluster.ledgers.list()).unwrap(), [LedgerId(0)]);
}

#[test]
fn an_id_with_an_unknown_outcome_is_abandoned() {
    let cluster = cluster();
    cluster.store.fail_once("put", "/ledgers/00", MetadataError::OutcomeUnknown { reason: "test".into() });
    // A retry with the same id would hit this fault.
    cluster.store.fail_once("put", "/ledgers/00/0000/L0000", MetadataError::SessionLost);
    assert_eq!(run(cluster.ledgers.create(vec![])).unwrap().writer.ledger(), LedgerId(1));

    cluster.store.lose_answer_once("put", "/ledgers/00");
    cluster.store.fail_once("get", "/ledgers/00", MetadataError::SessionLost);
    assert!(run(cluster.ledgers.create(vec![])).is_err(), "the owner of the id cannot be determined now");
}

#[test]
fn a_caller_may_choose_the_id() {
    let cluster = cluster();
    let create = |id| run(cluster.ledgers.create_as(LedgerId(id), vec![])).map(|new| new.writer.ledger());
    for id in [7, i64::MAX] {
        assert_eq!(create(id).unwrap(), LedgerId(id));
        assert!(matches!(create(id), Err(LedgerError::Exists { .. })));
    }
    cluster.store.lose_answer_once("put", "/ledgers/00");
    assert_eq!(create(8).unwrap(), LedgerId(8));
    cluster.store.fail_once("put", "/ledgers/00", MetadataError::OutcomeUnknown { reason: "test".into() });
    assert_eq!(create(9).unwrap_err().remedy(), Remedy::OutcomeUnknown);
    assert_eq!(run(cluster.ledgers.list()).unwrap(), [7, 8, i64::MAX].map(LedgerId));
}

#[test]
fn a_caller_may_choose_the_digest() {
    let cluster = cluster();
    run(async {
        let custom = vec![("component".to_owned(), Bytes::from_static(b"test"))];
        let mut written = cluster.ledgers.write_with(LedgerId(7), None, DigestType::Crc32, custom).await.unwrap();
        written.add(Bytes::from_static(b"one")).unwrap();
        written.close().await.unwrap();
        let read = cluster.ledgers.read(LedgerId(7), EntryId(0), EntryId(0), 0).await.unwrap();
        assert_eq!(read[0].payload(), &b"one"[..]);
    });
    assert_eq!(cluster.metadata(LedgerId(7)).digest, Some(DigestType::Crc32));
}

#[test]
fn an_id_in_use_is_passed_over() {
    let cluster = cluster();
    let theirs = cluster.metadata(run(cluster.ledgers.create(vec![])).unwrap().writer.ledger()).encode();
    for path in ["/ledgers/00/0000/L0001", "/ledgers/00/0000/L0002"] {
        run(cluster.store.put(path, theirs.clone(), Expected::Absent)).unwrap();
    }
    assert_eq!(run(cluster.ledgers.create(vec![])).unwrap().writer.ledger(), LedgerId(3));
}

#[test]
fn what_was_written_is_read() {
    let cluster = cluster();
    let mut writing = cluster.write(&[b"one", b"two", b"three"]);
    writing.handle_event(WriterEvent::Close);
    let (ledger, (last, length)) = (writing.writer.ledger(), writing.sealed.unwrap());
    run(cluster.ledgers.close(ledger, last, length)).unwrap();
    assert_eq!(cluster.metadata(ledger).state, closed(2, 11));

    let entry = 36 + 3;
    for (first, last, max_bytes, expected) in [
        (0, 2, 1000, &["one", "two", "three"][..]),
        (1, 2, 1000, &["two", "three"]),
        (0, 0, 1000, &["one"]),
        (0, 2, 0, &["one"]),
        (0, 2, 2 * entry, &["one", "two"]),
        (0, 9, 1000, &["one", "two", "three"]),
    ] {
        assert_eq!(cluster.read(ledger, first, last, max_bytes).unwrap(), expected, "{first}..={last}, {max_bytes}");
    }
    let stored = cluster.bookie.stored(ledger, EntryId(1)).unwrap();
    let payload = cluster.read(ledger, 1, 1, 1000).unwrap().remove(0);
    assert_eq!(payload.as_ptr(), stored[36..].as_ptr(), "a slice, not a copy");
    assert_eq!(cluster.read(ledger, 5, 6, 1000).unwrap_err().remedy(), Remedy::RetryElsewhere);
}

#[test]
fn recovery_finds_what_was_acknowledged() {
    for count in 0..4 {
        let cluster = cluster();
        let mut writing = cluster.write(&[&b"hello"[..]; 3][..count]);
        let ledger = writing.writer.ledger();
        for _ in 0..2 {
            let handle = run(cluster.ledgers.open_recover(ledger)).unwrap();
            assert_eq!(handle.last_confirmed, EntryId(count as i64 - 1));
            assert_eq!(handle.metadata.state, closed(count as i64 - 1, count as u64 * 5));
        }
        assert_eq!(cluster.bookie.requests().fences, 1, "a closed ledger is not recovered again");

        // The old writer does not know yet that it is fenced.
        writing.add(b"late");
        writing.deliver_all();
        assert_eq!(writing.confirmed.len(), count);
        assert_eq!(writing.failed[0].0, EntryId(count as i64));
        assert_eq!(writing.failed[0].1.remedy(), Remedy::OutcomeUnknown);
        assert!(writing.writer.is_fenced() && writing.sealed.is_none());
    }
}

#[test]
fn recovery_reads_a_long_unconfirmed_end_in_batches() {
    let cluster = cluster();
    let mut writing = cluster.write(&[]);
    let ledger = writing.writer.ledger();
    // No confirmation is delivered, so every entry says that nothing is confirmed.
    (0..600).for_each(|_| assert!(writing.add(b"hello")));
    let handle = run(cluster.ledgers.open_recover(ledger)).unwrap();
    assert_eq!(handle.metadata.state, closed(599, 3000));
    // Four single reads, three batches, and a batch and a single read that find the end.
    assert_eq!(cluster.bookie.requests().reads, 9);
}

#[test]
fn a_corrupt_entry_does_not_end_the_ledger() {
    let cluster = cluster();
    let ledger = cluster.write(&[b"0", b"1", b"2"]).writer.ledger();
    let unknown = BookieError::UnknownLedgerState { ledger, detail: "folder lost".into() };
    let faults: [&dyn Fn(); 2] =
        [&|| cluster.bookie.fail_all(unknown.clone()), &|| cluster.bookie.fail_all(BookieError::Gone { ledger })];
    for fault in faults {
        fault();
        let error = run(cluster.ledgers.open_recover(ledger)).unwrap_err();
        assert!(matches!(error, LedgerError::Recovery { .. }), "{error}");
        assert_eq!(error.remedy(), Remedy::RetryHere);
        assert_eq!(cluster.metadata(ledger).state, LedgerState::InRecovery);
        cluster.bookie.heal();
    }
    // A permanently lost entry stays part of the ledger. Its header is lost too, so the length is that up to entry 1.
    cluster.bookie.corrupt(ledger, EntryId(2));
    let handle = run(cluster.ledgers.open_recover(ledger)).unwrap();
    assert_eq!(handle.metadata.state, closed(2, 2));
}

#[test]
fn answers_that_get_lost_change_nothing() {
    let cluster = cluster();
    let ledger = cluster.write(&[b"0", b"1"]).writer.ledger();
    cluster.store.lose_answer_once("put", "/ledgers/00");
    cluster.store.lose_answer_once("put", "/ledgers/00");
    assert_eq!(run(cluster.ledgers.open_recover(ledger)).unwrap().last_confirmed, EntryId(1));

    let ledger = cluster.write(&[b"0"]).writer.ledger();
    cluster.store.lose_answer_once("put", "/ledgers/00");
    run(cluster.ledgers.close(ledger, EntryId(0), 1)).unwrap();
    cluster.store.lose_answer_once("delete", "/ledgers/00");
    let error = run(cluster.ledgers.delete(ledger)).unwrap_err();
    assert_eq!((error.remedy(), cluster.bookie.requests().forgotten), (Remedy::OutcomeUnknown, vec![]));
    run(cluster.ledgers.delete(ledger)).unwrap();
    assert_eq!(cluster.bookie.requests().forgotten, [ledger]);
}

#[test]
fn an_end_is_decided_once() {
    let cluster = cluster();
    let ledger = cluster.write(&[b"0", b"1"]).writer.ledger();
    run(cluster.ledgers.close(ledger, EntryId(0), 1)).unwrap();
    run(cluster.ledgers.close(ledger, EntryId(0), 1)).unwrap();
    let error = run(cluster.ledgers.close(ledger, EntryId(1), 2)).unwrap_err();
    assert_eq!(error.to_string(), "ledger 0 is closed at entry 0 with 1 bytes, not at 1 with 2");
    assert_eq!(run(cluster.ledgers.open_recover(ledger)).unwrap().last_confirmed, EntryId(0));
    let error = run(cluster.ledgers.close(LedgerId(77), EntryId(1), 2)).unwrap_err();
    assert!(matches!(error, LedgerError::NotFound { .. }), "{error}");
}

#[test]
fn opening_read_only_does_not_fence_the_writer() {
    let cluster = cluster();
    let mut writing = cluster.write(&[]);
    let ledger = writing.writer.ledger();
    for (lac, payload) in [(-1, b"0"), (-1, b"1"), (0, b"2"), (1, b"3")] {
        assert_eq!(run(cluster.ledgers.open_read_only(ledger)).unwrap().last_confirmed, EntryId(lac));
        writing.add(payload);
        writing.deliver_all();
    }
    assert_eq!((writing.confirmed.len(), cluster.bookie.requests().fences), (4, 0));
    assert_eq!(cluster.metadata(ledger).state, LedgerState::Open);
    run(cluster.ledgers.close(ledger, EntryId(3), 4)).unwrap();
    assert_eq!(run(cluster.ledgers.open_read_only(ledger)).unwrap().last_confirmed, EntryId(3));
}

#[test]
fn entries_are_verified() {
    let flip = |bytes: &Bytes, at: usize| {
        let mut bytes = bytes.to_vec();
        bytes[at] ^= 1;
        Bytes::from(bytes)
    };
    // (index of the corrupted byte, detected with digest verification, detected without it)
    for (at, with_digest, without) in
        [(7, true, true), (15, true, true), (23, true, false), (33, true, false), (37, true, false)]
    {
        for (verify, is_seen) in [(Verify::Digest, with_digest), (Verify::Identity, without)] {
            let cluster = cluster_with(LedgersConfig { verify, ..LedgersConfig::default() });
            let ledger = cluster.write(&[b"one", b"two"]).writer.ledger();
            cluster.bookie.overwrite(ledger, EntryId(1), flip(&cluster.bookie.stored(ledger, EntryId(1)).unwrap(), at));
            assert_eq!(cluster.read(ledger, 1, 1, 1000).is_err(), is_seen, "byte {at}, {verify:?}");
            assert_eq!(
                cluster.read(ledger, 0, 1, 1000).unwrap()[0],
                "one",
                "the entry before the corrupt one is readable"
            );
        }
    }
}

#[test]
fn a_wrong_password_or_unknown_bookie_is_an_error() {
    let cluster = cluster();
    let ledger = cluster.write(&[b"0"]).writer.ledger();
    let config = LedgersConfig { password: Bytes::from_static(b"guess"), ..LedgersConfig::default() };
    let unauthorized = client(&cluster.store, std::slice::from_ref(&cluster.bookie), config, 2);
    let elsewhere = client(&cluster.store, &[], LedgersConfig::default(), 3);
    for result in [run(unauthorized.open_recover(ledger)), run(unauthorized.open_read_only(ledger))] {
        assert!(matches!(result, Err(LedgerError::WrongPassword { .. })), "{result:?}");
    }
    assert!(matches!(run(elsewhere.create(vec![])), Err(LedgerError::NotEnoughBookies(_))));
    let error = run(elsewhere.read(ledger, EntryId(0), EntryId(0), 1)).unwrap_err();
    assert!(matches!(error, LedgerError::UnknownBookie { .. }), "{error}");
    assert_eq!(cluster.metadata(ledger).state, LedgerState::Open);
    assert_eq!(cluster.bookie.requests().fences, 0);
}

#[test]
fn deleting_is_idempotent_and_notifies_bookies_last() {
    let cluster = cluster();
    let ledger = cluster.write(&[b"0"]).writer.ledger();
    cluster.store.fail_once("delete", "/ledgers/00", MetadataError::SessionLost);
    assert!(run(cluster.ledgers.delete(ledger)).is_err());
    assert_eq!(cluster.bookie.requests().forgotten, []);
    run(cluster.ledgers.delete(ledger)).unwrap();
    run(cluster.ledgers.delete(ledger)).unwrap();
    assert_eq!(cluster.bookie.requests().forgotten, [ledger, ledger]);
    assert!(matches!(run(cluster.ledgers.open_recover(ledger)), Err(LedgerError::NotFound { .. })));
    assert!(matches!(cluster.read(ledger, 0, 0, 10), Err(LedgerError::NotFound { .. })));
    assert_eq!(run(cluster.ledgers.list()).unwrap(), []);

    cluster.bookie.fail_all(BookieError::Gone { ledger });
    let ledger = run(cluster.ledgers.create(vec![])).unwrap().writer.ledger();
    run(cluster.ledgers.delete(ledger)).unwrap();
}

#[test]
fn a_listing_is_complete() {
    let cluster = cluster();
    assert_eq!(run(cluster.ledgers.list()).unwrap(), []);
    let ids = [3_000_000_000, 2_147_483_647, 2_147_483_646, 10_000, 9_999, 0];
    for id in ids {
        cluster.put(&ledger_path(LedgerId(id)));
    }
    cluster.put("/ledgers/underreplication/ledgers/0000");
    cluster.put("/ledgers/cookies/bookie-0:3181");
    // Directories that have lost their last ledger.
    cluster.put("/ledgers/00/0005");
    cluster.put("/ledgers/000/0000/0077/0000");
    let mut expected = ids.map(LedgerId);
    expected.sort();
    assert_eq!(run(cluster.ledgers.list()).unwrap(), expected);

    for path in ["/ledgers", "/ledgers/00", "/ledgers/000", "/ledgers/21/4748", "/ledgers/000/0000/0021/4748"] {
        cluster.store.fail_once("children", path, MetadataError::SessionLost);
        assert!(run(cluster.ledgers.list()).is_err(), "{path}");
    }
    assert_eq!(run(cluster.ledgers.list()).unwrap(), expected);
}

#[test]
fn an_unexpected_node_fails_the_listing() {
    for path in [
        "/ledgers/L0000012345",              // the flat layout
        "/ledgers/000/0000/0000/0001/L2345", // the long layout, used for a short id
        "/ledgers/00/0001/L23456",
        "/ledgers/00/L0001",
        "/ledgers/00/0001/2345",
        "/ledgers/000/0000/L0000",
    ] {
        let cluster = cluster();
        cluster.put(path);
        let error = run(cluster.ledgers.list()).unwrap_err();
        assert!(
            matches!(&error, LedgerError::UnexpectedNode { path: found } if path.starts_with(found)),
            "{path}: {error}"
        );
    }
    let empty = client(&ScriptedStore::new(), &[], LedgersConfig::default(), 1);
    assert!(matches!(run(empty.list()), Err(LedgerError::NotInitialized)));
}

#[test]
fn bookies_prove_no_absence_while_the_metadata_cannot_show_that_the_ledger_is_still_on_them() {
    let cluster = cluster();
    let ledger = cluster.write(&[b"a"]).writer.ledger();
    let read = || run(cluster.ledgers.read(ledger, EntryId(1), EntryId(1), 1024)).unwrap_err();
    cluster.store.fail_once("get", "/ledgers/", MetadataError::SessionLost);
    assert!(matches!(read(), LedgerError::Metadata { .. }));
    assert!(read().proves_absence());
}
