//! Tests of the consistency checks between metadata store and log, on a simulated disk with restored and corrupted
//! files.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::sync::mpsc;

use bookkeeper_proto::{AddDone, AddOp, AddSink, EnsembleSlotId, EntryBuf, EntryHeader, MasterKey};
use disk::simulated::{Op, SimDisk};
use disk::{BLOCK, OpenMode};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::bookie_access::InProcess;

const KEY: MasterKey = MasterKey([7; 20]);

#[test]
fn the_node_is_read_as_it_was_written() {
    let end = LogEnd { log: u64::MAX, segment: 3, sequence: 77 };
    assert_eq!(parse(format!("{} 3 77", u64::MAX).as_bytes()), [end]);
    // A later version may append more fields.
    assert_eq!(parse(b"18446744073709551615 3 77 x"), [end]);
    assert_eq!(parse(b"1 2"), []);
    assert_eq!(parse(b"a b c"), []);
    assert_eq!(parse(b"18446744073709551615 3 77 9 5 6 7"), [end]);
    assert_eq!(parse(b"18446744073709551615 3 77 2 5 6 7"), [end, LogEnd { log: 5, segment: 6, sequence: 7 }]);
}

/// Runs a future to completion on this thread.
fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(future)
}

/// A metadata store and a log, opened as a server opens them.
struct Node {
    metadata: Arc<EmbeddedStore>,
    bookie: Arc<Storage>,
}

impl Node {
    fn start(disk: &SimDisk, accepted: AcceptedLoss) -> Result<Node, OpenError> {
        // The segments are small, so that the tests create several.
        let log = BookieConfig { segment_bytes: 256 << 10, ..BookieConfig::default() };
        let (metadata, bookie) =
            block_on(open(Arc::new(disk.clone()), Path::new("folder"), &AddedDisks::default(), log, accepted))?;
        record_commits_in_log(&metadata, &bookie);
        Ok(Node { metadata, bookie })
    }

    fn stop(self) {
        self.bookie.close();
        block_on(record_log_ends(&log_ends(&self.bookie), &*self.metadata));
        self.metadata.close().unwrap();
    }

    fn put(&self, path: &str, value: &str) {
        block_on(self.metadata.put(path, value.to_owned().into(), Expected::Any)).unwrap();
    }

    /// Adds an entry and waits until it is durable.
    fn add(&self, ledger: LedgerId, entry: i64) -> Bytes {
        let header = EntryHeader { ledger, entry: EntryId(entry), last_add_confirmed: EntryId(entry - 1), length: 700 };
        let bytes = Bytes::from([&header.encode()[..], &[entry as u8; 700]].concat());
        let op = AddOp {
            ledger,
            entry: EntryId(entry),
            key: KEY,
            recovery: false,
            bytes: EntryBuf::verbatim(bytes.clone()).unwrap(),
            owner: 0,
            slot: EnsembleSlotId(0),
        };
        let (sender, done) = mpsc::channel();
        let sink: Arc<dyn AddSink> = Arc::new(ChannelSink(Mutex::new(sender)));
        self.bookie.add(op, &sink);
        done.recv().unwrap().into_iter().for_each(|done| drop(done.result.unwrap()));
        bytes
    }

    /// Returns a ledger client that has access to the ledger metadata but not to the log.
    fn catalogue(&self) -> Ledgers {
        Ledgers::new(self.metadata.clone(), Vec::new(), Default::default(), rand::make_rng())
    }

    fn make_ledger(&self) -> LedgerId {
        let access = Arc::new(InProcess::new(Arc::clone(&self.bookie), 1 << 20, 1 << 20));
        let ledgers = Ledgers::new(
            self.metadata.clone(),
            vec![(crate::standalone::BOOKIE.into(), access)],
            Default::default(),
            rand::make_rng(),
        );
        block_on(async {
            ledger::initialize(&*self.metadata, "test").await.unwrap();
            ledgers.create(Vec::new()).await.unwrap().writer.ledger()
        })
    }
}

#[test]
fn a_directory_of_a_later_cluster_version_is_refused_whatever_loss_is_accepted() {
    let disk = SimDisk::new(0);
    let node = Node::start(&disk, AcceptedLoss::default()).unwrap();
    node.put(cluster_version::NODE, "99.1");
    node.stop();
    let refusal = Node::start(&disk, AcceptedLoss { log: true, metadata: true }).err().unwrap().to_string();
    assert!(refusal.contains("run Hulse 99.1.0 or later"), "{refusal}");
}

struct ChannelSink(Mutex<mpsc::Sender<Vec<AddDone>>>);

impl AddSink for ChannelSink {
    fn added(&self, done: Vec<AddDone>) {
        self.0.lock().send(done).unwrap();
    }
}

/// Replaces the files in `folder` with their versions from `older`.
fn restore(disk: &SimDisk, folder: &str, older: &SimDisk) {
    for file in disk.files().into_keys().filter(|file| file.starts_with(folder)) {
        disk.remove(&file).unwrap();
    }
    for (file, len) in older.files().into_iter().filter(|(file, _)| file.starts_with(folder)) {
        let mut content = vec![0; len as usize];
        older.open(&file, OpenMode::Read).unwrap().read_at(&mut content, 0).unwrap();
        disk.create(&file, OpenMode::Write).unwrap().write_all_at(&content, 0).unwrap();
    }
}

fn refusal(disk: &SimDisk) -> String {
    let error = Node::start(disk, AcceptedLoss::default()).err().expect("the folder is refused");
    cli_tools::chain(&error).to_string()
}

#[test]
fn an_older_copy_of_metadata_or_log_is_detected() {
    let disk = SimDisk::new(0);
    let node = Node::start(&disk, AcceptedLoss::default()).unwrap();
    let ledger = node.make_ledger();
    node.add(ledger, 0);
    node.put("/policy", "old");
    node.stop();
    let older = disk.after_kill(0);

    // Make the smallest possible changes: one node gets a new value, and one entry is added to an existing ledger.
    let node = Node::start(&disk, AcceptedLoss::default()).unwrap();
    node.put("/policy", "new");
    let killed = disk.after_kill(0);
    node.add(ledger, 1);
    node.stop();
    for newer in [&disk, &killed] {
        let mixed = newer.after_kill(0);
        restore(&mixed, "metadata", &older);
        let text = refusal(&mixed);
        assert!(text.contains("`folder`") && text.contains("lacks the last 1 of its commits"), "{text}");
        assert!(text.contains("--accept-metadata-loss"), "{text}");
        assert_eq!(refusal(&mixed), text, "and it is refused again");

        // The loss has to be accepted only once.
        Node::start(&mixed, AcceptedLoss { metadata: true, log: false }).unwrap().stop();
        let node = Node::start(&mixed, AcceptedLoss::default()).unwrap();
        assert_eq!(block_on(node.metadata.get("/policy")).unwrap().unwrap().value, "old");
    }
    let mixed = disk.after_kill(0);
    restore(&mixed, "log", &older);
    let text = refusal(&mixed);
    assert!(text.contains("it is an older copy") && text.contains("--accept-log-loss"), "{text}");
    Node::start(&disk, AcceptedLoss::default()).unwrap();
}

#[test]
fn large_store_and_log_are_opened_in_parallel_and_still_compared() {
    let disk = SimDisk::new(0);
    let node = Node::start(&disk, AcceptedLoss::default()).unwrap();
    let ledger = node.make_ledger();
    while !should_open_in_parallel(&disk) {
        node.put(&format!("/large-{}", disk.op_count()), &"x".repeat(900_000));
    }
    let older = disk.after_kill(0);
    let added = node.add(ledger, 0);
    node.put("/policy", "new");
    let node = Node::start(&disk.after_kill(0), AcceptedLoss::default()).unwrap();
    assert_eq!(node.bookie.reader().read(ledger, EntryId(0)).unwrap(), added);

    let mixed = disk.after_kill(0);
    restore(&mixed, "metadata", &older);
    assert!(refusal(&mixed).contains("lacks the last 1 of its commits"));

    let foreign = disk.after_kill(0);
    foreign.flip_bit(Path::new("metadata/metadata.db"), 0, 0).unwrap();
    assert!(refusal(&foreign).contains("is not a metadata store"));
    assert!(foreign.ops().iter().all(|op| matches!(op, Op::SyncDir(..) | Op::CreateDir(_))), "{:?}", foreign.ops());
}

#[test]
#[expect(clippy::disallowed_methods, reason = "the test deletes its own ledger")]
fn a_node_whose_only_ledger_was_being_deleted_in_its_first_second_starts_again() {
    let disk = SimDisk::new(0);
    let node = Node::start(&disk, AcceptedLoss::default()).unwrap();
    block_on(ledger::initialize(&*node.metadata, "test")).unwrap();
    let new = disk.after_kill(0);
    let ledger = node.make_ledger();
    node.add(ledger, 0);
    // The metadata is deleted first, and the node is killed before the log learns of the deletion.
    block_on(node.catalogue().delete(ledger)).unwrap();
    assert_eq!(node.bookie.ledgers(), [ledger]);
    let killed = disk.after_kill(0);
    Node::start(&killed, AcceptedLoss::default()).unwrap();

    let mixed = disk.after_kill(0);
    restore(&mixed, "metadata", &new);
    let text = refusal(&mixed);
    assert!(text.contains("has no record of the 1 ledgers"), "{text}");
}

#[test]
fn accepted_metadata_loss_is_remembered_even_without_ledgers() {
    let disk = SimDisk::new(0);
    let node = Node::start(&disk, AcceptedLoss::default()).unwrap();
    node.put("/policy", "old");
    node.stop();
    let older = disk.after_kill(0);
    let node = Node::start(&disk, AcceptedLoss::default()).unwrap();
    node.put("/policy", "new");
    node.stop();
    restore(&disk, "metadata", &older);
    assert!(refusal(&disk).contains("lacks the last 1 of its commits"));
    Node::start(&disk, AcceptedLoss { metadata: true, log: false }).unwrap().stop();
    Node::start(&disk, AcceptedLoss::default()).unwrap();
}

#[test]
fn corruption_of_the_newest_metadata_commit_is_detected() {
    let disk = SimDisk::new(0);
    let node = Node::start(&disk, AcceptedLoss::default()).unwrap();
    node.make_ledger();
    node.put("/policy", "a policy like no other");
    let killed = disk.after_kill(0);
    let file = killed.open(Path::new("metadata/metadata.db"), OpenMode::Write).unwrap();
    let mut content = vec![0; file.len().unwrap() as usize];
    file.read_at(&mut content, 0).unwrap();
    let at = content.windows(22).rposition(|window| window == b"a policy like no other").unwrap();
    file.write_all_at(b"A", at as u64).unwrap();
    let text = refusal(&killed);
    assert!(text.contains("lacks the last 1 of its commits") && text.contains("its end is corrupt"), "{text}");
}

#[test]
fn an_idle_node_writes_nothing_and_a_busy_one_records_its_log_end() {
    let disk = SimDisk::new(0);
    let node = Node::start(&disk, AcceptedLoss::default()).unwrap();
    const INTERVAL: Duration = Duration::from_millis(2);
    block_on(async {
        let following = track_log_end(Arc::clone(&node.bookie), node.metadata.clone(), INTERVAL);
        let checking = async {
            for number in 1_000..1_003 {
                node.bookie.store_counter(number).unwrap();
                while known_ends(&*node.metadata).await.unwrap() != log_ends(&node.bookie) {
                    tokio::time::sleep(INTERVAL).await;
                }
            }
            let before = (node.metadata.stats(), log_ends(&node.bookie));
            tokio::time::sleep(10 * INTERVAL).await;
            assert_eq!((node.metadata.stats(), log_ends(&node.bookie)), before);
        };
        tokio::select! {
            () = following => unreachable!("it runs until it is dropped"),
            () = checking => {}
        }
    });
}

/// Captures the log output of this thread.
#[derive(Clone, Default)]
struct CapturedLog(Arc<Mutex<Vec<u8>>>);

impl Write for CapturedLog {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().write(bytes)
    }
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The metadata nodes and entries that one run of the node acknowledged.
struct Acknowledged {
    nodes: BTreeMap<String, String>,
    entries: Vec<(LedgerId, i64, Bytes)>,
}

impl Acknowledged {
    /// Opens a corrupted data directory and returns the outcome. Panics if wrong data is served, or if data is missing
    /// without a warning or error.
    fn check(&self, disk: &SimDisk) -> &'static str {
        // While `tracing` has only one subscriber, a thread without a subscriber that reaches a call site first
        // disables it for all threads.
        let _second = tracing::Dispatch::new(tracing::subscriber::NoSubscriber::default());
        let lines = CapturedLog::default();
        let writer = lines.clone();
        let log = tracing_subscriber::fmt().with_ansi(false).with_writer(move || writer.clone()).finish();
        let node = match tracing::subscriber::with_default(log, || Node::start(disk, AcceptedLoss::default())) {
            Ok(node) => node,
            Err(error) => {
                let text = cli_tools::chain(&error).to_string();
                assert!(["folder", "metadata/", "log/"].iter().any(|word| text.contains(word)), "{text}");
                return "refused";
            }
        };
        for (path, value) in &self.nodes {
            let found = block_on(node.metadata.get(path)).unwrap();
            assert_eq!(found.map(|node| node.value), Some(value.clone().into()), "{path}");
        }
        let lines = String::from_utf8(lines.0.lock().clone()).unwrap();
        let is_reported = lines.lines().any(|line| line.contains("WARN") || line.contains("ERROR"));
        let mut outcome = if is_reported { "reported" } else { "whole" };
        for (ledger, entry, expected) in &self.entries {
            match node.bookie.read(*ledger, EntryId(*entry)) {
                Ok(found) => assert_eq!(found, *expected, "{ledger}:{entry}"),
                Err(BookieError::Corrupt { .. } | BookieError::UnknownLedgerState { .. }) => {
                    outcome = "corruption is reported"
                }
                Err(error) => assert!(is_reported, "{ledger}:{entry} is missing, and no warning was logged: {error}"),
            }
        }
        outcome
    }
}

/// `DAMAGE_ROUNDS` sets how many bytes are changed in each file.
#[test]
#[ignore = "long"]
fn a_changed_byte_is_never_served_and_never_hides_what_is_missing() {
    let disk = SimDisk::new(0);
    let node = Node::start(&disk, AcceptedLoss::default()).unwrap();
    let mut acknowledged = Acknowledged { nodes: BTreeMap::new(), entries: Vec::new() };
    for number in 0..12 {
        let ledger = node.make_ledger();
        for entry in 0..20 {
            acknowledged.entries.push((ledger, entry, node.add(ledger, entry)));
        }
        let path = format!("/policies/{number}");
        node.put(&path, &path);
        acknowledged.nodes.insert(path.clone(), path);
    }
    let killed = disk.after_kill(0);
    node.stop();

    let rounds = std::env::var("DAMAGE_ROUNDS").map_or(8, |rounds| rounds.parse().unwrap());
    let files =
        disk.files().into_keys().filter(|file| file.extension().is_some_and(|kind| kind == "seg" || kind == "db"));
    let files: Vec<PathBuf> = files.collect();
    assert!(files.len() > 3, "{files:?}");
    for (how, disk) in [("stopped", disk), ("killed", killed)] {
        assert_eq!(acknowledged.check(&disk.after_kill(0)), "whole", "{how}");
        for path in &files {
            let mut content = vec![0; disk.files()[path] as usize];
            disk.open(path, OpenMode::Read).unwrap().read_at(&mut content, 0).unwrap();
            let is_used = |block: &usize| content[block * BLOCK..][..BLOCK].iter().any(|byte| *byte != 0);
            let used: Vec<usize> = (0..content.len() / BLOCK).filter(is_used).collect();
            let mut outcomes = BTreeMap::new();
            for seed in 0..rounds {
                let mut rng = SmallRng::seed_from_u64(seed);
                let at = used[rng.random_range(0..used.len())] * BLOCK + rng.random_range(0..BLOCK);
                let byte = content[at] ^ rng.random_range(1..=255u8);
                println!("{how}, {}, seed {seed}: byte {at}", path.display());
                let corrupt = disk.after_kill(0);
                corrupt.open(path, OpenMode::Write).unwrap().write_all_at(&[byte], at as u64).unwrap();
                *outcomes.entry(acknowledged.check(&corrupt)).or_insert(0) += 1;
            }
            println!("{how}, {}: {outcomes:?}", path.display());
        }
    }
}
