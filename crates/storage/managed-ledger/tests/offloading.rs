//! Simulates the offloader against an object store in memory: a crash at every write, and seeded histories with
//! failing requests, damaged objects and former owners that keep running.

#![allow(clippy::unwrap_used, reason = "test helpers may unwrap")]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bookkeeper_proto::{EntryId, LedgerId};
use ledger::Ledgers;
use managed_ledger::detached::{Unlisted, examine_objects};
use managed_ledger::formats::{LedgerInfo, ManagedLedgerInfo, OffloadContext, OffloadDriverMetadata};
use managed_ledger::{
    Context, CopySummary, Effect, Effects, Entry, LedgerSource, ManagedLedger, ManagedLedgerConfig, OffloadConfig,
    OffloadRefusal, OffloadStatus, OffloadedLedger, OpenError, Position, Read, ReadError, ReadLimit, Retention,
    RetentionSize, StorageError, StorageErrorKind, StoreSettings, StoredObject, TieredStorage, Transfer, TrimKeeps,
    Verification, finish_deletions,
};
use parking_lot::Mutex;
use prost::Message;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::fixture::{Driver, Fixture, FlakyStore, NAME, block_on};

const ENTRIES_PER_LEDGER: u64 = 3;

/// The entries of each copy, by UUID. An unfinished upload has none.
type Objects = Arc<Mutex<BTreeMap<u128, Vec<Entry>>>>;

/// An object store whose requests fail and crash together with those of the metadata store.
struct MemoryStorage {
    objects: Objects,
    faults: Arc<FlakyStore>,
    last_uuid: AtomicU64,
    is_down: AtomicBool,
}

impl MemoryStorage {
    fn request(&self) -> Result<(), StorageError> {
        let fails = self.faults.begin_write().is_err() || self.faults.should_fail();
        if fails || self.is_down.load(Ordering::Relaxed) { Err(StorageError::unavailable("no answer")) } else { Ok(()) }
    }
}

#[async_trait]
impl TieredStorage for MemoryStorage {
    fn plan(&self, _: &StoreSettings) -> Result<OffloadContext, StorageError> {
        let uid_lsb = Some(self.last_uuid.fetch_add(1, Ordering::Relaxed) as i64 + 1);
        let driver_metadata = Some(OffloadDriverMetadata { name: "memory".to_owned(), properties: Vec::new() });
        Ok(OffloadContext { uid_msb: Some(0), uid_lsb, driver_metadata, ..OffloadContext::default() })
    }

    async fn upload(&self, copy: OffloadedLedger, bookies: Arc<Ledgers>, _: Arc<Transfer>) -> Result<(), StorageError> {
        let uuid = copy.context.uuid().unwrap();
        self.request()?;
        self.objects.lock().entry(uuid).or_default();
        let last = EntryId(ENTRIES_PER_LEDGER as i64 - 1);
        let entries = bookies.read_entries(copy.ledger, EntryId(0), last, usize::MAX).await;
        let entries = entries.map_err(|error| StorageError::new(StorageErrorKind::SourceLost, error.to_string()))?;
        self.request()?;
        self.objects.lock().insert(uuid, entries);
        // The answer can be lost too.
        self.request()
    }

    async fn verify(&self, copy: OffloadedLedger, what: Verification) -> Result<(), StorageError> {
        self.request()?;
        match self.objects.lock().get(&copy.context.uuid().unwrap()) {
            Some(entries) if entries.len() as u64 == what.entries => Ok(()),
            _ => Err(StorageError::new(StorageErrorKind::Damaged, "truncated")),
        }
    }

    fn open(&self, copy: OffloadedLedger) -> Box<dyn LedgerSource> {
        let entries = self.objects.lock().get(&copy.context.uuid().unwrap()).cloned();
        Box::new(Object(entries.filter(|_| !self.is_down.load(Ordering::Relaxed)).unwrap_or_default()))
    }

    fn may_reappear(&self, _: &OffloadedLedger) -> bool {
        false
    }

    fn is_failing(&self, _: &OffloadedLedger) -> bool {
        false
    }

    async fn remove(&self, copy: OffloadedLedger) -> Result<(), StorageError> {
        self.request()?;
        self.objects.lock().remove(&copy.context.uuid().unwrap());
        self.request()
    }

    /// The tests call `finish_deletions` themselves.
    fn retry_deletions(&self, _: &Context) {}

    async fn stop_deletions(&self) {}

    async fn check(&self, _: &StoreSettings) -> Result<(), StorageError> {
        self.request()
    }

    async fn list(&self, _: &StoreSettings, _: Option<&OffloadContext>) -> Result<Vec<StoredObject>, StorageError> {
        unreachable!("the offloader lists nothing")
    }

    async fn summary(&self, copy: &OffloadedLedger) -> Result<Option<CopySummary>, StorageError> {
        if self.is_down.load(Ordering::Relaxed) {
            return Err(StorageError::unavailable("no answer"));
        }
        let entries = self.objects.lock().get(&copy.context.uuid().unwrap()).map_or(0, Vec::len) as u64;
        Ok((entries > 0).then(|| CopySummary { entries, is_from_hulse: true, ..CopySummary::default() }))
    }
}

struct Object(Vec<Entry>);

#[async_trait]
impl LedgerSource for Object {
    async fn read_entries(
        &self,
        ledger: LedgerId,
        first: EntryId,
        _: EntryId,
        _: usize,
    ) -> Result<Vec<Entry>, ReadError> {
        let missing = || ReadError::Offloaded { ledger, source: StorageError::unavailable("no such entry") };
        Ok(vec![self.0.get(first.0 as usize).ok_or_else(missing)?.clone()])
    }
}

/// A topic whose closed ledgers are not offloaded yet.
struct World {
    fixture: Fixture,
    storage: Arc<MemoryStorage>,
    published: Vec<Entry>,
}

/// An open managed ledger with its tasks.
struct Owner {
    ml: ManagedLedger,
    driver: Driver,
}

fn offloading() -> OffloadConfig {
    let store = StoreSettings::from_iter([("driver", "memory")]);
    OffloadConfig { threshold_bytes: Some(0), deletion_lag: Some(Duration::ZERO), store, ..OffloadConfig::default() }
}

impl World {
    fn new(seed: u64, ledgers: u64) -> World {
        let config = ManagedLedgerConfig {
            max_entries_per_ledger: ENTRIES_PER_LEDGER,
            min_rollover_time: Duration::ZERO,
            retention: Retention::from_policy(-1, -1),
            ..ManagedLedgerConfig::default()
        };
        let mut fixture = Fixture::new(seed, config);
        let (objects, faults) = (Objects::default(), fixture.store.clone());
        let storage = Arc::new(MemoryStorage { objects, faults, last_uuid: 0.into(), is_down: false.into() });
        fixture.context.tiered = Some(storage.clone());
        let mut world = World { fixture, storage, published: Vec::new() };
        let mut owner = world.open();
        for token in 0..ledgers * ENTRIES_PER_LEDGER {
            owner.driver.add_published(&world.fixture, &mut owner.ml, token, 1000 + token);
            owner.driver.settle(&mut world.fixture, &mut owner.ml);
        }
        world.published = world.read_all(&mut owner);
        assert_eq!(world.published.len() as u64, ledgers * ENTRIES_PER_LEDGER);
        world
    }

    /// Changes the settings of the owners that are opened from now on.
    fn configure(&mut self, offload: OffloadConfig) {
        self.fixture.context.config =
            Arc::new(ManagedLedgerConfig { offload, ..(*self.fixture.context.config).clone() });
    }

    fn open(&self) -> Owner {
        Owner { ml: self.fixture.open(), driver: Driver::default() }
    }

    /// Lets a minute pass and runs all tasks, checking the invariants after each.
    fn pass(&mut self, owner: &mut Owner) {
        self.fixture.advance_clock(60_000);
        owner.driver.tick(&self.fixture, &mut owner.ml);
        while !owner.driver.tasks.is_empty() {
            owner.driver.run_task(&self.fixture, &mut owner.ml, 0);
            self.check_named_data_exists();
        }
    }

    fn listed(&self) -> Vec<LedgerInfo> {
        let stored = block_on(ManagedLedger::stored(&*self.fixture.context.metadata, NAME)).unwrap();
        stored.map(|stored| stored.info.ledger_info).unwrap_or_default()
    }

    /// Describes each closed ledger: `b` on bookies only, `2` in both places, `o` in tiered storage only.
    fn places(&self) -> String {
        let place = |info: &LedgerInfo| match &info.offload_context {
            Some(context) if context.bookkeeper_deleted() => 'o',
            Some(context) if context.complete() => '2',
            _ => 'b',
        };
        self.listed().iter().filter(|info| info.entries.is_some()).map(place).collect()
    }

    fn is_on_bookies(&self, ledger: i64) -> bool {
        block_on(self.fixture.context.ledgers.metadata(LedgerId(ledger))).unwrap().is_some()
    }

    fn check_named_data_exists(&self) {
        let last = self.listed().pop();
        assert!(last.is_none_or(|last| self.is_on_bookies(last.ledger_id)), "Pulsar would drop the last ledger");
        for info in self.listed() {
            let context = info.offload_context.unwrap_or_default();
            let object = context.uuid().and_then(|uuid| self.storage.objects.lock().get(&uuid).map(Vec::len));
            assert!(!context.complete() || object > Some(0), "the object of ledger {} is missing", info.ledger_id);
            match context.bookkeeper_deleted() {
                true => assert_eq!(object, Some(ENTRIES_PER_LEDGER as usize), "the only copy is damaged"),
                false => assert!(self.is_on_bookies(info.ledger_id), "ledger {} is missing", info.ledger_id),
            }
        }
    }

    fn check_nothing_is_left_over(&self) {
        assert_eq!(block_on(finish_deletions(&self.fixture.context)).unwrap().left, 0, "deletions are left");
        self.check_no_orphan();
    }

    fn check_no_orphan(&self) {
        self.check_named_data_exists();
        let contexts = || self.listed().into_iter().filter_map(|info| Some((info.ledger_id, info.offload_context?)));
        let named: BTreeSet<u128> = contexts().map(|(_, context)| context.uuid().unwrap()).collect();
        assert_eq!(self.storage.objects.lock().keys().copied().collect::<BTreeSet<_>>(), named);
        for (ledger, context) in contexts() {
            assert!(context.complete() && context.bookkeeper_deleted() != self.is_on_bookies(ledger), "{context:?}");
        }
    }

    /// Starts a read. Its result is the next `EntriesRead` that the owner sees.
    fn start_read(owner: &mut Owner, from: Position) -> Read {
        let mut out = Effects::new();
        owner.ml.forget_reader(1);
        let read = owner.ml.read(1, from, ReadLimit { max_entries: 10, max_bytes: usize::MAX }, &mut out);
        owner.driver.take(&mut out);
        read
    }

    fn finish_read(&mut self, owner: &mut Owner) -> Result<Vec<Entry>, ReadError> {
        owner.driver.settle(&mut self.fixture, &mut owner.ml);
        let read = |effect| if let Effect::EntriesRead { result, .. } = effect { Some(result) } else { None };
        std::mem::take(&mut owner.driver.seen).into_iter().find_map(read).unwrap()
    }

    fn read_all(&mut self, owner: &mut Owner) -> Vec<Entry> {
        let mut all: Vec<Entry> = Vec::new();
        loop {
            match World::start_read(owner, all.last().map_or(Position::EARLIEST, |last| last.position.next_entry())) {
                Read::AtEnd => return all,
                Read::Ready(entries) => all.extend(entries),
                Read::Pending => all.extend(self.finish_read(owner).unwrap()),
            }
        }
    }

    fn truncate(&mut self, owner: &mut Owner) {
        let mut out = Effects::new();
        owner.ml.request_trim(self.fixture.now, TrimKeeps::Unconsumed, 99, &mut out);
        owner.driver.take(&mut out);
        self.pass(owner);
    }
}

#[test]
fn a_crash_at_any_write_loses_nothing_and_leaves_nothing() {
    for ending in ["keep", "truncate", "delete"] {
        let mut crashes = 0;
        loop {
            let mut world = World::new(1, 2);
            world.configure(offloading());
            let live = |world: &mut World, mut owner: Owner| {
                world.pass(&mut owner);
                match ending {
                    "keep" => {}
                    _ if world.places() != "oo" && !world.places().is_empty() => {}
                    "truncate" => world.truncate(&mut owner),
                    _ => drop(block_on(ManagedLedger::delete(&world.fixture.context, NAME))),
                }
                drop(block_on(finish_deletions(&world.fixture.context)));
            };
            let owner = world.open();
            *world.fixture.store.writes_left.lock() = crashes;
            live(&mut world, owner);
            let has_survived = std::mem::replace(&mut *world.fixture.store.writes_left.lock(), u64::MAX) > 0;
            world.check_named_data_exists();

            let mut owner = world.open();
            let read = world.read_all(&mut owner);
            assert!(read == world.published || ending != "keep" && read.is_empty(), "{ending} after {crashes} writes");
            live(&mut world, owner);
            world.check_nothing_is_left_over();
            assert_eq!(world.places(), if ending == "keep" { "oo" } else { "" }, "after {crashes} writes");
            assert!(world.published.iter().all(|entry| !world.is_on_bookies(entry.position.ledger.0)));
            if has_survived {
                break;
            }
            crashes += 1;
        }
        assert!(crashes >= 20, "only {crashes} writes were tried");
    }
}

#[test]
fn the_last_ledger_leaves_its_bookies_only_with_a_successor() {
    let mut world = World::new(1, 0);
    let mut owner = world.open();
    (0..ENTRIES_PER_LEDGER).for_each(|token| owner.driver.add_published(&world.fixture, &mut owner.ml, token, 1000));
    // The owner crashes before its rollover.
    owner.driver.deliver(&world.fixture, &mut owner.ml, usize::MAX);
    world.configure(offloading());
    for places in ["o", "ob"] {
        let mut owner = Owner { ml: world.fixture.open_idle(), driver: Driver::default() };
        (0..2).for_each(|_| world.pass(&mut owner));
        assert_eq!((world.listed().len(), &*world.places()), (2, places));
        assert_eq!(world.read_all(&mut owner).len() as u64, ENTRIES_PER_LEDGER);
    }
}

#[test]
fn a_few_histories_with_faults_and_former_owners() {
    play_histories((0..250).step_by(5));
}

#[test]
#[ignore = "long"]
fn histories_with_faults_and_former_owners() {
    let (damaged, fenced, trimmed) = play_histories(0..250);
    assert!(damaged > 5 && fenced > 20 && trimmed > 20, "{damaged} damaged, {fenced} fenced, {trimmed} trimmed");
}

/// Returns how often an object was damaged, an owner was fenced, and a history was trimmed.
fn play_histories(seeds: impl Iterator<Item = u64>) -> (usize, usize, usize) {
    let (mut damaged, mut fenced, mut trimmed) = (0, 0, 0);
    for seed in seeds {
        let (mut world, mut rng) = (World::new(seed, 5), StdRng::seed_from_u64(seed));
        // The later histories have a paged list.
        Arc::make_mut(&mut world.fixture.context.config).list.max_node_bytes = (seed >= 150).then_some(200);
        world.configure(OffloadConfig {
            deletion_lag: Some(Duration::from_secs(rng.random_range(0..60))),
            ..offloading()
        });
        // The last one is the current owner.
        let mut owners = vec![world.open()];
        for _ in 0..120 {
            *world.fixture.store.fault_rate.lock() = 200;
            let count = owners.len();
            let owner = &mut owners[if rng.random_bool(0.7) { count - 1 } else { rng.random_range(0..count) }];
            match rng.random_range(0..100) {
                0..60 if !owner.driver.tasks.is_empty() => {
                    let index = rng.random_range(0..owner.driver.tasks.len());
                    owner.driver.run_task(&world.fixture, &mut owner.ml, index);
                }
                0..86 => {
                    world.fixture.advance_clock(rng.random_range(0..20_000));
                    owner.driver.tick(&world.fixture, &mut owner.ml);
                }
                86..90 => drop(block_on(finish_deletions(&world.fixture.context))),
                90..92 => {
                    let size = RetentionSize::Bytes(owner.ml.stats().bytes * 2 / 3);
                    let retention = Retention { size, ..owner.ml.config().retention };
                    owner.ml.set_config(Arc::new(ManagedLedgerConfig { retention, ..owner.ml.config().clone() }));
                }
                // The store truncates an object that it has just taken, before anybody has verified it.
                92..95 => {
                    let unmarked = world.listed().into_iter().filter_map(|info| info.offload_context);
                    for context in unmarked.filter(|context| !context.complete()) {
                        let mut objects = world.storage.objects.lock();
                        if let Some(entries) = objects.get_mut(&context.uuid().unwrap()).filter(|all| all.len() > 1) {
                            entries.pop();
                            damaged += 1;
                        }
                    }
                }
                takeover => {
                    if takeover >= 98 {
                        owners.pop();
                    }
                    *world.fixture.store.fault_rate.lock() = 0;
                    owners.push(world.open());
                }
            }
            world.check_named_data_exists();
        }
        *world.fixture.store.fault_rate.lock() = 0;
        owners.push(world.open());
        for _ in 0..4 {
            owners.iter_mut().for_each(|owner| world.pass(owner));
        }
        let is_fenced = |effect: &Effect| matches!(effect, Effect::Fenced { .. });
        fenced += owners.iter().filter(|owner| owner.driver.seen.iter().any(is_fenced)).count();
        block_on(finish_deletions(&world.fixture.context)).unwrap();
        world.check_no_orphan();
        assert!(world.places().chars().all(|place| place == 'o'), "seed {seed}: {}", world.places());
        let read = world.read_all(owners.last_mut().unwrap());
        assert_eq!(read.len(), world.places().len() * ENTRIES_PER_LEDGER as usize, "seed {seed}");
        assert!(world.published.ends_with(&read), "seed {seed}");
        trimmed += usize::from(read.len() < world.published.len());
    }
    (damaged, fenced, trimmed)
}

#[test]
fn thresholds_and_the_deletion_lag() {
    let ledger_bytes = World::new(1, 1).published.iter().map(|entry| entry.data.len() as u64).sum::<u64>();
    let minutes = |minutes: u64| Some(Duration::from_secs(60 * minutes));
    let off = OffloadConfig { threshold_bytes: None, ..offloading() };
    // The places after one, two and three minutes.
    for (config, expected) in [
        (off.clone(), "bbb bbb bbb"),
        (OffloadConfig { store: StoreSettings::default(), ..offloading() }, "bbb bbb bbb"),
        (OffloadConfig { threshold_bytes: Some(ledger_bytes + 10), ..offloading() }, "oob oob oob"),
        (OffloadConfig { threshold_bytes: Some(4 * ledger_bytes), ..offloading() }, "bbb bbb bbb"),
        (OffloadConfig { threshold_age: minutes(2), ..off }, "bbb ooo ooo"),
        (OffloadConfig { deletion_lag: minutes(2), ..offloading() }, "222 222 ooo"),
        (OffloadConfig { deletion_lag: None, ..offloading() }, "222 222 222"),
    ] {
        let mut world = World::new(1, 3);
        world.configure(config.clone());
        let mut owner = world.open();
        let places = [(); 3].map(|()| {
            world.pass(&mut owner);
            world.places()
        });
        assert_eq!(places.join(" "), expected, "{config:?}");
    }
}

#[test]
fn a_request_reports_progress_failure_and_success() {
    let mut world = World::new(1, 3);
    let third = world.published[6].position;
    let request = |world: &World, owner: &mut Owner| {
        let mut out = Effects::new();
        let result = owner.ml.request_offload(world.fixture.now, third.ledger, &mut out);
        owner.driver.take(&mut out);
        result
    };
    assert_eq!(request(&world, &mut world.open()), Err(OffloadRefusal::NoDriver));
    world.configure(OffloadConfig { threshold_bytes: None, ..offloading() });
    let mut owner = world.open();
    assert_eq!(owner.ml.offload_status(world.fixture.now), OffloadStatus::NotRun);

    world.storage.is_down.store(true, Ordering::Relaxed);
    assert_eq!((request(&world, &mut owner), request(&world, &mut owner)), (Ok(()), Err(OffloadRefusal::Running)));
    let status = owner.ml.offload_status(world.fixture.now);
    assert!(matches!(status, OffloadStatus::Running(progress) if (progress.ledgers_done, progress.ledgers) == (0, 2)));
    world.pass(&mut owner);
    let failed = format!("cannot offload ledger {}: no answer", world.published[0].position.ledger);
    assert_eq!(owner.ml.offload_status(world.fixture.now), OffloadStatus::Failed(failed));

    world.storage.is_down.store(false, Ordering::Relaxed);
    request(&world, &mut owner).unwrap();
    world.pass(&mut owner);
    assert_eq!(owner.ml.offload_status(world.fixture.now), OffloadStatus::Succeeded { first_unoffloaded: third });
    assert_eq!(world.places(), "oob");
    world.check_nothing_is_left_over();
}

#[test]
fn a_ledger_that_is_offloaded_during_a_read_is_not_lost() {
    let mut world = World::new(1, 1);
    world.configure(offloading());
    let mut owner = world.open();
    World::start_read(&mut owner, Position::EARLIEST);
    let read = owner.driver.tasks.pop().unwrap();
    let locations = owner.ml.locations([world.published[0].position.ledger]);
    world.pass(&mut owner);
    assert_eq!(world.places(), "o");
    owner.driver.tasks.push(read);
    assert_eq!(world.finish_read(&mut owner).unwrap(), world.published[..1]);

    // Nor is it lost while the store is down, and its topic still opens and continues its index.
    world.storage.is_down.store(true, Ordering::Relaxed);
    let Position { ledger, entry } = world.published[0].position;
    assert_eq!(block_on(locations.read(&world.fixture.context, ledger, entry, entry, 0)).unwrap_err().lost(), None);
    assert_eq!(world.open().ml.next_index(), 2 * ENTRIES_PER_LEDGER);
}

#[test]
fn either_copy_serves_reads_while_the_other_fails() {
    for prefers_bookies in [false, true] {
        let mut world = World::new(1, 2);
        world.configure(OffloadConfig { deletion_lag: None, prefers_bookies, ..offloading() });
        let mut owner = world.open();
        world.pass(&mut owner);
        let before = world.fixture.bookie.requests().reads;
        assert_eq!(world.read_all(&mut owner), world.published);
        assert_eq!(world.fixture.bookie.requests().reads > before, prefers_bookies);
        world.storage.is_down.store(true, Ordering::Relaxed);
        assert_eq!(world.read_all(&mut owner), world.published);
        world.storage.is_down.store(false, Ordering::Relaxed);
        world.fixture.bookie.lose(world.published[0].position.ledger, EntryId(0));
        assert_eq!(world.read_all(&mut owner), world.published);
    }
}

#[test]
fn a_damaged_object_is_kept_if_the_bookies_have_lost_entries_too() {
    let mut world = World::new(1, 2);
    world.configure(OffloadConfig { deletion_lag: Some(Duration::from_secs(30)), ..offloading() });
    let mut owner = world.open();
    world.pass(&mut owner);
    world.storage.objects.lock().get_mut(&1).unwrap().pop();
    world.fixture.bookie.lose(world.published[0].position.ledger, EntryId(0));
    (0..3).for_each(|_| world.pass(&mut owner));
    assert_eq!((world.places().as_str(), world.read_all(&mut owner)), ("2o", world.published));
}

#[test]
fn a_topic_with_hadoop_files_is_refused_by_name() {
    let mut world = World::new(1, 1);
    world.configure(offloading());
    world.pass(&mut world.open());
    let mut ledger_info = world.listed();
    ledger_info[0].offload_context.as_mut().unwrap().driver_metadata.as_mut().unwrap().name = "filesystem".to_owned();
    let info = ManagedLedgerInfo { ledger_info, ..ManagedLedgerInfo::default() };
    world.fixture.put(&format!("/managed-ledgers/{NAME}"), info.encode_to_vec());
    for error in [world.fixture.try_open().err(), block_on(ManagedLedger::delete(&world.fixture.context, NAME)).err()] {
        let error = error.unwrap();
        assert!(matches!(error, OpenError::Offloaded { .. }), "{error}");
        assert!(error.to_string().contains(&format!("`{NAME}` is a Hadoop MapFile")), "{error}");
    }
}

#[test]
fn an_outdated_node_does_not_delete_the_only_copy_as_an_unfinished_upload() {
    let mut world = World::new(1, 1);
    world.configure(offloading());
    world.pass(&mut world.open());
    assert_eq!(world.places(), "o");
    let mut ledger_info = world.listed();
    let copy = ledger_info[0].offload_context.as_mut().unwrap();
    (copy.complete, copy.bookkeeper_deleted) = (None, None);
    let info = ManagedLedgerInfo { ledger_info, ..ManagedLedgerInfo::default() };
    world.fixture.put(&format!("/managed-ledgers/{NAME}"), info.encode_to_vec());
    let mut owner = world.open();
    world.fixture.advance_clock(60_000);
    owner.driver.tick(&world.fixture, &mut owner.ml);
    owner.driver.settle(&mut world.fixture, &mut owner.ml);
    assert!(block_on(finish_deletions(&world.fixture.context)).unwrap().left > 0);
    assert_eq!(world.storage.objects.lock()[&1], world.published);
}

#[test]
fn objects_are_garbage_only_on_proof() {
    let mut world = World::new(1, 1);
    world.configure(offloading());
    world.pass(&mut world.open());
    let whole = world.listed().remove(0);
    let (ledger, context) = (LedgerId(whole.ledger_id), whole.offload_context.clone().unwrap().into());
    let copy = OffloadedLedger { managed_ledger: NAME.into(), ledger, context, store: offloading().store };
    let examine = |listed| block_on(examine_objects(&world.fixture.context, listed, &copy));
    let (shorter, whole) = ([LedgerInfo { entries: Some(1), ..whole.clone() }], [whole]);
    assert_eq!(examine(Some(&whole[..])), Ok(Unlisted::Garbage));
    for listed in [Some(&shorter[..]), Some(&[]), None] {
        assert!(matches!(examine(listed), Ok(Unlisted::Detached(_))), "{listed:?}");
    }
    world.storage.is_down.store(true, Ordering::Relaxed);
    assert!(examine(Some(&whole)).is_err());
    world.storage.is_down.store(false, Ordering::Relaxed);
    world.storage.objects.lock().insert(1, Vec::new());
    assert_eq!(examine(Some(&[])), Ok(Unlisted::Garbage), "an unfinished upload");
}
