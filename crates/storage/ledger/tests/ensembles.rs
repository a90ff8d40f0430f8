//! Tests with scripted bookies that fail or hang while a ledger is written, recovered and read. Only the tests of
//! speculative reads and of outages use a runtime.
#![allow(clippy::unwrap_used, reason = "helpers of tests are tests")]

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bookkeeper_proto::ledger_path::ledger_path;
use bookkeeper_proto::{
    AddOp, BookieError, BookieId, EnsembleSlotId, EntryBuf, EntryId, LedgerId, LedgerMetadata, LedgerState, MasterKey,
};
use futures_util::FutureExt as _;
use ledger::{
    BookieAccess, Bookies, FixedBookies, Ledgers, LedgersConfig, NotEnoughBookies, Quorums, Speculation, WriterEvent,
    initialize,
};
use memory_bookie::MemoryBookie;
use metadata::{Expected, MetadataStore};
use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::time::Instant;

use crate::common::{ScriptedStore, TestWriter, client, run};

struct Cluster {
    store: Arc<ScriptedStore>,
    bookies: Vec<Arc<MemoryBookie>>,
    ledgers: Ledgers,
}

fn cluster(bookies: usize, (ensemble, write, ack): (u32, u32, u32)) -> Cluster {
    let store = ScriptedStore::new();
    run(initialize(&*store, "id")).unwrap();
    let bookies: Vec<_> = (0..bookies).map(|_| Arc::new(MemoryBookie::default())).collect();
    let config = LedgersConfig { quorums: Quorums::new(ensemble, write, ack).unwrap(), ..LedgersConfig::default() };
    let ledgers = client(&store, &bookies, config, 1);
    Cluster { store, bookies, ledgers }
}

impl Cluster {
    fn begin(&self) -> TestWriter {
        TestWriter::new(run(self.ledgers.create(vec![])).unwrap())
    }

    fn kill(&self, bookie: usize) {
        self.bookies[bookie].fail_all(BookieError::Gone { ledger: LedgerId(0) });
    }

    /// Adds an entry and performs every ensemble change that the writer requests.
    fn add(&self, writing: &mut TestWriter, payload: &'static [u8]) {
        assert!(writing.add(payload), "the writer has ended: {:?}", writing.failed);
        writing.deliver_all();
        while let Some(failed_slots) = writing.failed_slots.take() {
            writing.apply_change(run(self.ledgers.replace_bookies(&failed_slots)));
            writing.deliver_all();
        }
    }

    fn metadata(&self, ledger: LedgerId) -> LedgerMetadata {
        let node = run(self.store.get(&ledger_path(ledger))).unwrap().unwrap();
        LedgerMetadata::decode(&node.value).unwrap()
    }

    /// First entries and bookies of the segments, as `0:012 5:312`.
    fn segments(&self, ledger: LedgerId) -> String {
        let digit = |id: &bookkeeper_proto::BookieId| id.0.chars().nth("bookie-".len()).unwrap();
        let segments = self.metadata(ledger).segments;
        let shown = segments.iter().map(|segment| {
            format!("{}:{}", segment.first_entry, segment.bookies.iter().map(digit).collect::<String>())
        });
        shown.collect::<Vec<_>>().join(" ")
    }

    fn read_all(&self, ledger: LedgerId) -> String {
        let LedgerState::Closed { last_entry, .. } = self.metadata(ledger).state else { panic!("it is open") };
        let (mut next, mut text) = (EntryId(0), String::new());
        while next <= last_entry {
            for view in run(self.ledgers.read(ledger, next, last_entry, 1000)).unwrap() {
                assert_eq!(view.header.entry, next);
                text.push_str(std::str::from_utf8(&view.payload()).unwrap());
                next = next.next();
            }
        }
        text
    }
}

#[test]
fn a_failed_bookie_is_replaced_and_misses_nothing() {
    let cluster = cluster(4, (3, 3, 2));
    let mut writing = cluster.begin();
    let ledger = writing.writer.ledger();
    cluster.add(&mut writing, b"a");
    cluster.add(&mut writing, b"b");
    cluster.kill(1);
    cluster.add(&mut writing, b"c");
    cluster.add(&mut writing, b"d");
    assert_eq!(cluster.segments(ledger), "0:012 2:032");
    assert!((2..4).all(|entry| cluster.bookies[3].stored(ledger, EntryId(entry)).is_some()));
    writing.handle_event(WriterEvent::Close);
    let (last, length) = writing.sealed.unwrap();
    run(cluster.ledgers.close(ledger, last, length)).unwrap();
    assert_eq!((cluster.read_all(ledger).as_str(), writing.failed.len()), ("abcd", 0));
}

#[test]
fn a_ledger_keeps_the_quorums_it_was_made_with() {
    let cluster = cluster(4, (1, 1, 1));
    let created = run(cluster.ledgers.create_on(Quorums::new(3, 3, 2).unwrap(), vec![])).unwrap();
    let mut writing = TestWriter::new(created);
    let ledger = writing.writer.ledger();
    cluster.add(&mut writing, b"a");
    cluster.kill(1);
    cluster.add(&mut writing, b"b");
    assert_eq!(cluster.segments(ledger), "0:012 1:032");
    assert!([0, 2, 3].iter().all(|&bookie| cluster.bookies[bookie].stored(ledger, EntryId(1)).is_some()));
    let metadata = cluster.metadata(ledger);
    assert_eq!((metadata.ensemble_size, metadata.write_quorum, metadata.ack_quorum), (3, 3, 2));
    let refused = run(cluster.ledgers.create_on(Quorums::new(5, 3, 2).unwrap(), vec![])).err().unwrap();
    let source = std::error::Error::source(&refused).unwrap().to_string();
    assert_eq!(source, "5 bookies are needed, but only 4 are writable");
}

#[test]
fn an_entry_that_needs_a_replacement_waits_for_it() {
    let cluster = cluster(3, (2, 2, 2));
    let mut writing = cluster.begin();
    let ledger = writing.writer.ledger();
    cluster.add(&mut writing, b"a");
    cluster.kill(0);
    assert!(writing.add(b"b"));
    writing.deliver_all();
    assert_eq!(writing.confirmed, [EntryId(0)]);
    // The metadata write succeeds but its response is lost; the retry detects that.
    cluster.store.lose_answer_once("put", "/ledgers/00");
    let failed_slots = writing.failed_slots.take().unwrap();
    writing.apply_change(run(cluster.ledgers.replace_bookies(&failed_slots)));
    writing.deliver_all();
    assert_eq!(writing.confirmed, [EntryId(0), EntryId(1)]);
    assert_eq!(cluster.segments(ledger), "0:01 1:21");

    // The writer and a second bookie fail. Recovery has only one bookie with entry 1, plus bookie 0, which is back.
    cluster.bookies[0].heal();
    cluster.kill(1);
    let handle = run(cluster.ledgers.open_recover(ledger)).unwrap();
    assert_eq!((handle.last_confirmed, cluster.read_all(ledger).as_str()), (EntryId(1), "ab"));
    assert_eq!(cluster.segments(ledger), "0:01 1:20", "entry 1 is on two bookies that live");
}

#[tokio::test(start_paused = true)]
async fn without_the_store_a_bookie_returns_together_with_those_that_the_metadata_may_name() {
    for (is_unsettled, dead, segments, confirmed) in [
        (false, Some(2), "0:01", 2),
        (true, None, "0:01 1:21", 2),
        (true, Some(2), "0:01 1:21", 1),
        (true, Some(0), "0:01 1:21", 1),
    ] {
        let cluster = cluster(3, (2, 2, 2));
        let mut writing = cluster.begin();
        let ledger = writing.writer.ledger();
        cluster.add(&mut writing, b"a");
        cluster.kill(0);
        assert!(writing.add(b"b"));
        writing.deliver_all();
        let failed_slots = writing.failed_slots.take().unwrap();
        if is_unsettled {
            (0..32).for_each(|_| cluster.store.lose_answer_once("put", "/ledgers/00"));
            cluster.ledgers.replace_bookies(&failed_slots).await;
        }
        cluster.store.inner.lose_session();
        cluster.bookies[0].heal();
        dead.into_iter().for_each(|bookie| cluster.kill(bookie));
        writing.apply_change(cluster.ledgers.replace_bookies(&failed_slots).await);
        writing.deliver_all();
        cluster.store.inner.regain_session();
        assert_eq!((cluster.segments(ledger).as_str(), writing.confirmed.len()), (segments, confirmed));
    }
}

#[tokio::test(start_paused = true)]
async fn a_ledger_goes_on_if_the_store_leaves_at_any_step_of_an_ensemble_change() {
    for polls in 1..4 {
        let Cluster { bookies, .. } = cluster(3, (2, 2, 2));
        let (store, quorums) = (ScriptedStore::pausing(), Quorums::new(2, 2, 2).unwrap());
        let config = LedgersConfig { quorums, bookie_wait: Duration::from_secs(30), ..LedgersConfig::default() };
        let cluster = Cluster { ledgers: client(&store, &bookies, config, 1), store, bookies };
        let mut writing = cluster.begin();
        cluster.kill(0);
        assert!(writing.add(b"a"));
        writing.deliver_all();
        let failed_slots = writing.failed_slots.take().unwrap();
        cluster.store.lose_answer_once("put", "/ledgers/00");
        let mut change = std::pin::pin!(cluster.ledgers.replace_bookies(&failed_slots));
        (0..polls).for_each(|_| assert!(change.as_mut().now_or_never().is_none()));
        cluster.store.inner.lose_session();
        cluster.bookies[0].heal();
        writing.apply_change(change.await);
        writing.deliver_all();
        assert_eq!(writing.confirmed.len(), 1);

        cluster.store.inner.regain_session();
        let ledger = writing.writer.ledger();
        assert_eq!(cluster.segments(ledger), if polls == 3 { "0:21" } else { "0:01" });
        assert_eq!(cluster.ledgers.open_recover(ledger).await.unwrap().last_confirmed, EntryId(0));
    }
}

#[test]
fn recovery_prevents_further_ensemble_changes() {
    let cluster = cluster(3, (2, 2, 2));
    let mut writing = cluster.begin();
    let ledger = writing.writer.ledger();
    cluster.add(&mut writing, b"a");
    cluster.kill(0);
    assert!(writing.add(b"b"));
    writing.deliver_all();
    let end = run(cluster.ledgers.open_recover(ledger)).unwrap().last_confirmed;
    let failed_slots = writing.failed_slots.take().unwrap();
    writing.apply_change(run(cluster.ledgers.replace_bookies(&failed_slots)));
    assert!(writing.writer.is_fenced());
    assert_eq!((writing.confirmed.len(), end), (1, EntryId(1)));
    assert_eq!(cluster.read_all(ledger), "ab");
}

#[test]
fn without_a_spare_the_quorum_continues_until_the_failed_bookie_returns() {
    let cluster = cluster(3, (3, 3, 2));
    let mut writing = cluster.begin();
    let ledger = writing.writer.ledger();
    cluster.kill(2);
    cluster.add(&mut writing, b"a");
    cluster.add(&mut writing, b"b");
    assert_eq!((writing.confirmed.len(), cluster.segments(ledger).as_str()), (2, "0:012"));
    cluster.bookies[2].heal();
    writing.handle_event(WriterEvent::Retry);
    cluster.add(&mut writing, b"c");
    assert!(cluster.bookies[2].stored(ledger, EntryId(2)).is_some());
    assert_eq!((writing.writer.has_failed_slots(), cluster.segments(ledger).as_str()), (false, "0:012"));
}

#[test]
fn readers_find_entries_that_have_moved() {
    let cluster = cluster(3, (2, 2, 2));
    let mut writing = cluster.begin();
    let ledger = writing.writer.ledger();
    cluster.add(&mut writing, b"a");
    writing.handle_event(WriterEvent::Close);
    run(cluster.ledgers.close(ledger, EntryId(0), 1)).unwrap();
    assert_eq!(cluster.read_all(ledger), "a");
    // Another client moves the entry to a different bookie, and both original bookies fail.
    let bytes = EntryBuf::verbatim(cluster.bookies[0].stored(ledger, EntryId(0)).unwrap()).unwrap();
    let (key, slot) = (MasterKey::from_password(b""), EnsembleSlotId(0));
    cluster.bookies[2].store(&AddOp { ledger, entry: EntryId(0), key, recovery: true, bytes, owner: 0, slot }).unwrap();
    cluster.kill(0);
    cluster.kill(1);
    let mut metadata = cluster.metadata(ledger);
    metadata.segments[0].bookies[0].0 = "bookie-2:3181".to_owned();
    run(cluster.store.put(&ledger_path(ledger), metadata.encode(), Expected::Any)).unwrap();
    assert_eq!(cluster.read_all(ledger), "a");
}

#[test]
fn a_read_of_a_striped_ledger_brings_many_entries() {
    let cluster = cluster(3, (3, 2, 2));
    let mut writing = cluster.begin();
    let ledger = writing.writer.ledger();
    (0..80).for_each(|_| cluster.add(&mut writing, b"a"));
    let read = |first, last, max_bytes| {
        let views = run(cluster.ledgers.read(ledger, EntryId(first), EntryId(last), max_bytes)).unwrap();
        views.iter().map(|view| view.header.entry.0).collect::<Vec<i64>>()
    };
    let bytes = cluster.bookies[0].stored(ledger, EntryId(0)).unwrap().len();
    assert_eq!(read(0, 79, usize::MAX), Vec::from_iter(0..53));
    assert_eq!(read(47, 49, usize::MAX), [47, 48, 49]);
    assert_eq!((read(5, 49, 3 * bytes + 1), read(5, 49, 0)), (vec![5, 6, 7], vec![5]));
    cluster.kill(1);
    assert_eq!(read(0, 4, usize::MAX), [0, 1, 2, 3, 4], "each has another copy");
    let holders = cluster.bookies.iter().filter(|bookie| bookie.stored(ledger, EntryId(3)).is_some());
    holders.for_each(|bookie| bookie.corrupt(ledger, EntryId(3)));
    assert_eq!(read(0, 4, usize::MAX), [0, 1, 2]);
    assert!(run(cluster.ledgers.read(ledger, EntryId(3), EntryId(4), usize::MAX)).is_err());
}

#[test]
fn sticky_reads_stay_with_a_bookie_that_answers() {
    let cluster = cluster(3, (3, 3, 2));
    let mut writing = cluster.begin();
    ["a", "b", "c"].iter().for_each(|payload| cluster.add(&mut writing, payload.as_bytes()));
    let config = LedgersConfig { sticky_reads: true, ..LedgersConfig::default() };
    let reader = client(&cluster.store, &cluster.bookies, config, 2);
    let read_each = || {
        for entry in (0..3).map(EntryId) {
            run(reader.read(writing.writer.ledger(), entry, entry, 1000)).unwrap();
        }
    };
    // A read that is sent to a hanging bookie would never finish.
    [1, 2].iter().for_each(|other| cluster.bookies[*other].hang());
    read_each();
    cluster.bookies[1].heal();
    cluster.kill(0);
    read_each();
    cluster.bookies[0].hang();
    read_each();
}

#[tokio::test(start_paused = true)]
async fn a_bookie_that_hangs_delays_one_read() {
    let cluster = cluster(3, (3, 3, 2));
    let mut writing = cluster.begin();
    cluster.add(&mut writing, b"a");
    let speculation = Some(Speculation { first_wait: Duration::from_millis(100), ..Speculation::default() });
    let config = LedgersConfig { sticky_reads: true, speculation, ..LedgersConfig::default() };
    let reader = client(&cluster.store, &cluster.bookies, config, 2);
    cluster.bookies[0].hang();
    let read = async || {
        let began = Instant::now();
        let found = reader.read(writing.writer.ledger(), EntryId(0), EntryId(0), 1000).await.unwrap();
        assert_eq!(found[0].payload(), "a");
        began.elapsed().as_millis()
    };
    assert_eq!((read().await, read().await), (100, 0));
}

#[test]
fn a_returning_bookie_is_written_back_to_the_metadata() {
    let cluster = cluster(4, (3, 3, 2));
    let mut writing = cluster.begin();
    let ledger = writing.writer.ledger();
    cluster.add(&mut writing, b"a");
    cluster.kill(2);
    assert!(writing.add(b"b"));
    writing.deliver_all();
    // The metadata will name bookie 3 without the writer knowing.
    let failed_slots = writing.failed_slots.take().unwrap();
    for _ in 0..32 {
        cluster.store.lose_answer_once("put", "/ledgers/00");
    }
    writing.apply_change(run(cluster.ledgers.replace_bookies(&failed_slots)));
    writing.deliver_all();
    assert_eq!((writing.writer.has_failed_slots(), cluster.segments(ledger).as_str()), (true, "0:012 2:013"));
    // Now only bookie 2 is available as a replacement.
    cluster.bookies[2].heal();
    cluster.kill(3);
    writing.handle_event(WriterEvent::Retry);
    cluster.add(&mut writing, b"c");
    assert_eq!((writing.writer.has_failed_slots(), cluster.segments(ledger).as_str()), (false, "0:012 2:012"));
}

/// Records the quorums for which replacements are requested.
struct RecordingBookies {
    bookies: FixedBookies,
    replaced_for: Mutex<Vec<Quorums>>,
}

#[async_trait]
impl Bookies for RecordingBookies {
    async fn reach(&self, bookie: &BookieId) -> Option<Arc<dyn BookieAccess>> {
        self.bookies.reach(bookie).await
    }

    fn choose(&self, quorums: Quorums) -> Result<Vec<BookieId>, NotEnoughBookies> {
        self.bookies.choose(quorums)
    }

    fn replace(
        &self,
        quorums: Quorums,
        ensemble: &[BookieId],
        position: usize,
        avoided: &BTreeSet<BookieId>,
    ) -> Result<BookieId, NotEnoughBookies> {
        self.replaced_for.lock().push(quorums);
        self.bookies.replace(quorums, ensemble, position, avoided)
    }

    fn can_replace(&self) -> bool {
        self.bookies.can_replace()
    }

    fn check_writable(&self, quorums: Quorums) -> Result<(), NotEnoughBookies> {
        self.bookies.check_writable(quorums)
    }
}

#[test]
fn recovery_replaces_bookies_by_the_quorums_of_the_ledger() {
    let cluster = cluster(3, (2, 2, 2));
    let mut writing = cluster.begin();
    cluster.add(&mut writing, b"a");
    cluster.kill(1);
    let named = |(i, bookie): (usize, &Arc<MemoryBookie>)| {
        (BookieId(format!("bookie-{i}:3181")), bookie.clone() as Arc<dyn BookieAccess>)
    };
    let bookies = FixedBookies(cluster.bookies.iter().enumerate().map(named).collect());
    let recording = Arc::new(RecordingBookies { bookies, replaced_for: Mutex::default() });
    // This client's default quorums differ from those of the ledger that it recovers.
    let config = LedgersConfig::default();
    let other = Ledgers::with_bookies(cluster.store.clone(), recording.clone(), config, StdRng::seed_from_u64(2));
    let ledger = writing.writer.ledger();
    assert_eq!(run(other.open_recover(ledger)).unwrap().last_confirmed, EntryId(0));
    assert_eq!(*recording.replaced_for.lock(), [Quorums::new(2, 2, 2).unwrap()]);
}

#[test]
fn a_reserved_id_is_used_once_and_only_after_a_smaller_one() {
    let Cluster { ledgers, .. } = cluster(1, (1, 1, 1));
    let create = |previous| run(ledgers.create_after(previous, ledgers.quorums(), vec![])).unwrap().writer.ledger().0;
    let first = create(None);
    run(ledgers.reserve_ids(1));
    let after = |ledger| Some(LedgerId(ledger));
    let created = [create(None), create(after(first + 2)), create(after(first)), create(after(first))];
    assert_eq!(created.map(|ledger| ledger - first), [2, 3, 1, 4]);
}
