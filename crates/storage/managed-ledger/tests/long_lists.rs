//! Lists of ledgers, cursors and properties that outgrow one metadata node.
#![allow(clippy::unwrap_used, reason = "tests may unwrap")]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_util::FutureExt;
use ledger::ErrorChain;
use managed_ledger::formats::{
    COMPRESSED_MAGIC, CompressionType, LedgerInfo, ManagedLedgerInfo, NodeCompression, decode_node,
};
use managed_ledger::stored_list::{self, PAGES_ROOT, StoredList, is_paged};
use managed_ledger::{
    Ack, CursorError, CursorId, Effect, Effects, InitialPosition, ListConfig, ManagedLedger, ManagedLedgerConfig,
    NewCursor, Now, OpenOptions, Retention, RetentionSize, TrimKeeps, node_created_ms,
};
use metadata::{Expected, MetadataStore};
use prost::Message;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::fixture::{Driver, Fixture, NAME, block_on, count_pauses};

const NODE: &str = "/managed-ledgers/public/default/persistent/t";

/// An open topic that keeps everything, with one entry in each ledger.
struct Topic {
    fixture: Fixture,
    ml: ManagedLedger,
    driver: Driver,
}

fn limited(seed: u64, max_value_bytes: usize) -> Fixture {
    let config = ManagedLedgerConfig {
        max_entries_per_ledger: 1,
        min_rollover_time: Duration::ZERO,
        retention: Retention::from_policy(-1, -1),
        ..ManagedLedgerConfig::default()
    };
    let fixture = Fixture::new(seed, config);
    *fixture.store.max_value_bytes.lock() = max_value_bytes;
    fixture
}

fn closed(ledger_id: i64) -> LedgerInfo {
    LedgerInfo { ledger_id, entries: Some(1), size: Some(9), timestamp: Some(1 << 40), ..LedgerInfo::default() }
}

fn stored(fixture: &Fixture) -> StoredList {
    block_on(stored_list::read(&fixture.store.inner, NAME)).unwrap().unwrap()
}

fn pages(fixture: &Fixture) -> Vec<String> {
    let below = |path: String| {
        block_on(fixture.store.inner.children(&path)).unwrap().into_iter().map(move |name| format!("{path}/{name}"))
    };
    below(PAGES_ROOT.to_owned()).flat_map(below).collect()
}

/// Checks that a read of the list needs every page.
fn check_no_unused_page(fixture: &Fixture) {
    let before = *fixture.store.reads.lock();
    block_on(stored_list::read(&*fixture.store, NAME)).unwrap();
    assert_eq!(*fixture.store.reads.lock() - before - 1, pages(fixture).len());
}

impl Topic {
    fn open(fixture: Fixture) -> Topic {
        Topic { ml: fixture.open(), fixture, driver: Driver::default() }
    }

    /// Makes a request, and returns the effects up to its end.
    fn run(&mut self, request: impl FnOnce(&mut ManagedLedger, Now, &mut Effects)) -> Vec<Effect> {
        let mut out = Effects::new();
        request(&mut self.ml, self.fixture.now, &mut out);
        self.driver.take(&mut out);
        while !self.driver.tasks.is_empty() {
            self.driver.run_task(&self.fixture, &mut self.ml, 0);
        }
        self.driver.settle(&mut self.fixture, &mut self.ml);
        std::mem::take(&mut self.driver.seen)
    }

    /// Returns the number of confirmed entries.
    fn add(&mut self, entries: u64) -> usize {
        let add = |token| {
            self.driver.add(&self.fixture, &mut self.ml, token, 1);
            self.run(|_, _, _| {})
        };
        (0..entries).flat_map(add).filter(|effect| matches!(effect, Effect::Added { .. })).count()
    }

    fn is_paged(&self) -> bool {
        is_paged(&self.fixture.get(NODE))
    }

    fn check_stored(&self) {
        let listed = stored(&self.fixture).info.ledger_info;
        let open = self.ml.stats().ledgers.into_iter().map(|one| (one.ledger.0, one.entries as i64));
        assert!(listed.iter().map(|one| (one.ledger_id, one.entries())).eq(open));
        check_no_unused_page(&self.fixture);
    }

    fn subscribe(&mut self) -> CursorId {
        let (name, initial) = ("s".to_owned(), InitialPosition::Earliest);
        let new = NewCursor { name, initial, durable: true, properties: vec![], cursor_properties: vec![] };
        self.run(|ml, now, out| ml.create_cursor(now, new, 1, out));
        self.ml.cursor_named("s").unwrap()
    }
}

#[test]
fn a_list_has_the_form_of_pulsar_while_the_store_accepts_that() {
    let mut topic = Topic::open(limited(1, 1000));
    let mut largest_bytes = 0;
    while !topic.is_paged() {
        largest_bytes = topic.fixture.get(NODE).len();
        assert_eq!(topic.add(1), 1);
    }
    assert!(largest_bytes > 980, "{largest_bytes}");
    assert!(decode_node::<ManagedLedgerInfo>(&topic.fixture.get(NODE)).is_err());
    assert_eq!(node_created_ms(&block_on(topic.fixture.store.get(NODE)).unwrap().unwrap()), topic.ml.created_ms());
    assert_eq!(topic.add(1200), 1200);
    topic.check_stored();
    topic.fixture.context.ledgers.allow_overlap(true);
    assert_eq!(topic.add(200), 200);
    topic.check_stored();

    for (limit, expected) in [(usize::MAX, false), (1000, true), (400, true)] {
        *topic.fixture.store.max_value_bytes.lock() = limit;
        topic = Topic::open(topic.fixture);
        assert_eq!((topic.add(40), topic.is_paged()), (40, expected));
        topic.check_stored();
    }

    let effects = topic.run(|ml, now, out| ml.request_trim(now, TrimKeeps::Unconsumed, 7, out));
    assert!(matches!(effects[..], [Effect::AckDone { token: 7, result: Ok(()) }]), "{effects:?}");
    assert_eq!((topic.ml.stats().ledgers.len(), topic.add(1), topic.is_paged()), (1, 1, false));
    assert!(block_on(topic.fixture.store.children(PAGES_ROOT)).unwrap().is_empty());
}

#[test]
fn rollovers_write_about_as_much_with_100_000_ledgers_as_with_2000() {
    let written_bytes = [2000, 100_000].map(|ledgers| {
        let mut topic = Topic::open(limited(1, 15_728));
        topic.add(1);
        // Negative ids sort before those of the real ledgers. The first ledger has the unknown field 6.
        let (list, ledger_info) = (stored(&topic.fixture), (-ledgers..0).map(closed).collect());
        let first = [&closed(-ledgers - 1).encode_to_vec()[..], b"\x30\x07"].concat();
        let first = [&[0x0a, first.len() as u8], &first[..]].concat();
        let older = ManagedLedgerInfo { ledger_info, ..ManagedLedgerInfo::default() }.encode_to_vec();
        let value = [&first, &older, &list.value[..]].concat().into();
        block_on(stored_list::write(&*topic.fixture.store, NAME, value, Expected::Any)).unwrap();
        *topic.fixture.store.written_bytes.lock() = 0;
        let mut topic = Topic::open(topic.fixture);
        assert_eq!(topic.add(500), 500);
        assert_eq!(topic.ml.stats().entries, ledgers as u64 + 502);
        topic.check_stored();
        assert!(stored(&topic.fixture).value.starts_with(&first));
        *topic.fixture.store.written_bytes.lock() / 500
    });
    assert!(written_bytes.iter().all(|bytes| *bytes < 8000), "{written_bytes:?}");
}

#[test]
fn each_pass_over_a_long_list_yields_to_other_topics() {
    // Opening decodes the pages and the list, looks for unknown fields, builds and encodes the list, splits it in its old
    // and its new form, and compares these.
    for (ledgers, passes) in [(900, 0), (1024 + 64 * 100, 8)] {
        let mut topic = Topic::open(limited(1, 15_728));
        topic.add(1);
        let older = ManagedLedgerInfo { ledger_info: (-ledgers..0).map(closed).collect(), ..Default::default() };
        let value = [&older.encode_to_vec(), &stored(&topic.fixture).value[..]].concat().into();
        block_on(stored_list::write(&*topic.fixture.store, NAME, value, Expected::Any)).unwrap();
        let now = Now { unix_ms: 1 << 40, ..Now::default() };
        let options = OpenOptions { owner: 1, create_if_missing: false, config: None, properties: Vec::new(), now };
        let (opened, pauses) = count_pauses(ManagedLedger::open(&topic.fixture.context, NAME, options));
        assert_eq!((opened.unwrap().stats().entries, (pauses + 50) / 100), (ledgers as u64 + 1, passes));
    }
}

#[test]
fn the_newest_ledger_takes_one_read() {
    let mut topic = Topic::open(limited(1, 400));
    for _ in 0..100 {
        topic.add(1);
        let (store, before) = (&*topic.fixture.store, *topic.fixture.store.reads.lock());
        let newest = block_on(stored_list::newest_ledger(store, NAME)).unwrap();
        assert_eq!((newest, *store.reads.lock() - before), (stored(&topic.fixture).info.ledger_info.pop(), 1));
    }
    assert!(topic.is_paged());
}

#[test]
fn a_crash_at_any_write_loses_no_ledger_and_leaves_no_page() {
    for writes in 0.. {
        let mut topic = Topic::open(limited(1, 400));
        topic.add(20);
        assert!(!topic.is_paged());
        *topic.fixture.store.writes_left.lock() = writes;
        let confirmed = 20 + topic.add(40);
        let has_survived = std::mem::replace(&mut *topic.fixture.store.writes_left.lock(), u64::MAX) > 0;
        let mut topic = Topic::open(topic.fixture);
        assert_eq!((confirmed + topic.add(5)) as u64, topic.ml.stats().entries, "after {writes} writes");
        topic.run(|ml, now, out| ml.terminate(now, 1, out));
        topic.check_stored();
        assert!(topic.is_paged() && stored(&topic.fixture).info.terminated_position.is_some());
        block_on(ManagedLedger::delete(&topic.fixture.context, NAME)).unwrap();
        assert!(block_on(topic.fixture.store.children(PAGES_ROOT)).unwrap().is_empty());
        if has_survived {
            break;
        }
    }
}

#[test]
fn readers_and_rival_owners_see_whole_lists_in_any_order_of_requests() {
    for seed in 0..100 {
        let (mut fixture, mut rng) = (limited(seed, usize::MAX), StdRng::seed_from_u64(seed));
        Arc::make_mut(&mut fixture.context.config).list.max_node_bytes = Some(128);
        let mut topic = Topic::open(fixture);
        topic.add(40);
        let Topic { fixture, mut ml, mut driver } = topic;
        let before = stored(&fixture).info.ledger_info;
        let size = RetentionSize::Bytes(ml.stats().bytes * 3 / 4);
        let retention = Retention { size, ..ml.config().retention };
        ml.set_config(Arc::new(ManagedLedgerConfig { retention, ..ml.config().clone() }));
        driver.add(&fixture, &mut ml, 0, 1);
        driver.tick(&fixture, &mut ml);
        let trim = driver.tasks.pop().unwrap();
        driver.deliver(&fixture, &mut ml, 1);

        (*fixture.store.yields.lock(), *fixture.store.fault_rate.lock()) = (true, 50);
        let check = |listed: &[LedgerInfo]| assert!(listed.windows(28).any(|part| *part == before[12..40]), "{seed}");
        let options =
            OpenOptions { owner: 7, create_if_missing: false, config: None, properties: vec![], now: fixture.now };
        let open = || ManagedLedger::open(&fixture.context, NAME, options.clone()).map(drop).boxed_local();
        let read = async {
            for _ in 0..5 {
                check(&stored_list::read(&*fixture.store, NAME).await.unwrap().unwrap().info.ledger_info);
            }
        };
        let mut running = vec![open(), open(), read.boxed_local(), trim.run(&fixture.context).map(drop).boxed_local()];
        let mut index = 0;
        while !running.is_empty() {
            if index >= running.len() || rng.random_bool(0.2) {
                index = rng.random_range(0..running.len());
            }
            if running[index].poll_unpin(&mut Context::from_waker(Waker::noop())) == Poll::Ready(()) {
                drop(running.swap_remove(index));
            }
        }
        (*fixture.store.yields.lock(), *fixture.store.fault_rate.lock()) = (false, 0);
        assert_eq!(fixture.open().last_confirmed(), ml.last_confirmed(), "{seed}");
        check(&stored(&fixture).info.ledger_info);
        check_no_unused_page(&fixture);
    }
}

#[test]
fn the_golden_list_is_read_whole_or_not_at_all() {
    let fixture = limited(1, usize::MAX);
    let info = ManagedLedgerInfo { ledger_info: (1..=100).map(closed).collect(), ..ManagedLedgerInfo::default() };
    for (path, hex) in include_str!("golden/paged-list-1.txt").lines().filter_map(|line| line.split_once(' ')) {
        let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
        fixture.put(path, (0..hex.len()).step_by(2).map(byte).collect());
    }
    assert_eq!(stored(&fixture).info, info);
    let error = || ErrorChain(&block_on(stored_list::read(&*fixture.store, NAME)).unwrap_err()).to_string();
    for page in pages(&fixture) {
        let value = fixture.get(&page);
        block_on(fixture.store.delete(&page, Expected::Any)).unwrap();
        assert!(error().contains(&format!("`{page}` of the ledger list is missing")));
        fixture.put(&page, Vec::new());
        assert!(error().contains(&format!("`{page}` of the ledger list is corrupt")));
        fixture.put(&page, value.into());
    }
    let head = fixture.get(NODE);
    for length in 1..head.len() {
        fixture.put(NODE, head[..length].into());
        assert!(error().contains("cannot decode"));
    }
    fixture.put(NODE, [&head[..12], &[2], &head[13..]].concat());
    assert!(error().contains("newer version"));
}

#[test]
fn compression_keeps_a_longer_list_in_one_node() {
    let compression = NodeCompression { codec: CompressionType::Zlib, threshold_bytes: 10 };
    let mut fixture = limited(1, 1000);
    let config = Arc::make_mut(&mut fixture.context.config);
    (config.list, config.cursor_compression) = (ListConfig { compression, max_node_bytes: None }, compression);
    let mut topic = Topic::open(fixture);
    let (cursor, _, position) = (topic.subscribe(), topic.add(100), topic.ml.last_confirmed());
    topic.run(|ml, now, out| ml.ack(now, cursor, &Ack::Cumulative { position, remaining: vec![] }, Some(1), out));
    let topic = Topic::open(topic.fixture);
    assert_eq!((topic.ml.stats().entries, topic.ml.mark_delete(cursor)), (100, Some(position)));
    assert!([NODE, &format!("{NODE}/s")].iter().all(|path| topic.fixture.get(path).starts_with(&COMPRESSED_MAGIC)));
}

#[test]
fn a_cursor_that_does_not_fit_into_its_node_stays_in_its_ledger() {
    for producers in [0, 200] {
        let mut topic = Topic::open(limited(1, 500));
        let (cursor, _) = (topic.subscribe(), topic.add(100));
        let properties: Vec<_> = (0..producers).map(|number| (format!("producer-{number}"), number)).collect();
        let effects = topic.run(|ml, now, out| ml.set_cursor_properties(now, cursor, properties.clone(), Some(1), out));
        assert!(matches!(effects[..], [Effect::AckDone { result: Ok(()), .. }]), "{effects:?}");
        for number in 1..=50 {
            let ack = Ack::Individual { position: topic.ml.nth(2 * number).unwrap(), remaining: vec![] };
            topic.run(|ml, now, out| ml.ack(now, cursor, &ack, None, out));
        }
        for _ in 0..2 {
            let effects = topic.run(|ml, now, out| ml.close(now, 1, out));
            assert!(matches!(effects[..], [Effect::Closed { result: Ok(()), .. }]), "{effects:?}");
            topic = Topic::open(topic.fixture);
            let stats = topic.ml.cursor_stats(cursor, 0).unwrap();
            assert_eq!((stats.range_count, &stats.properties), (50, &properties));
        }
    }
}

#[test]
fn properties_that_do_not_fit_are_refused_and_block_nothing() {
    let mut topic = Topic::open(limited(1, 8000));
    let cursor = topic.subscribe();
    for (bytes, fits) in [(3000, true), (9000, false)] {
        let (key, value) = ("k".to_owned(), "v".repeat(bytes));
        let effects = topic.run(|ml, now, out| {
            assert!(ml.change_properties(&[(key.clone(), Some(value.clone()))], 1, out));
            ml.set_subscription_properties(now, cursor, &BTreeMap::from([(key, value)]), 2, out);
        });
        let is_expected = |effect: &Effect| match effect {
            Effect::AckDone { result: Err(CursorError::PropertiesTooLarge), .. } => !fits,
            other => fits && matches!(other, Effect::AckDone { result: Ok(()), .. }),
        };
        assert!(effects.len() == 2 && effects.iter().all(is_expected), "{effects:?}");
    }
    assert_eq!(topic.add(400), 400);
    for ml in [&topic.ml, &topic.fixture.open()] {
        assert_eq!((ml.property("k").unwrap().len(), ml.cursor_properties(cursor)["k"].len()), (3000, 3000));
    }
}

#[test]
fn a_ledger_with_many_fragments_is_rolled_over() {
    let mut topic = Topic::open(Fixture::with_bookies(50, 1, ManagedLedgerConfig::default()));
    topic.subscribe();
    for token in 0..40 {
        topic.driver.add(&topic.fixture, &mut topic.ml, token, 1);
        topic.driver.fail_one(&topic.fixture, &mut topic.ml, false);
        topic.run(|_, _, _| {});
    }
    assert_eq!(Vec::from_iter(topic.ml.stats().ledgers.iter().map(|ledger| ledger.entries)), [32, 8]);
}
