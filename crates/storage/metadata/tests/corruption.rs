//! Corruption tests of the embedded store's file: corrupt bytes are never returned, and no data loss goes undetected.

#![allow(clippy::unwrap_used, reason = "a test's helpers are tests, too")]

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use disk::simulated::SimDisk;
use disk::{BLOCK, Disk, OpenMode};
use metadata::{CreateMode, EmbeddedStore, Expected, MetadataError, MetadataStore, Mode, OpenError, Witness};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::common::{clock, now};

const FILE: &str = "metadata/metadata.db";

fn open(disk: &SimDisk) -> Result<EmbeddedStore, OpenError> {
    EmbeddedStore::open(Arc::new(disk.clone()), Path::new("metadata"), clock(), Mode::Inline)
}

fn content(disk: &SimDisk) -> Vec<u8> {
    let file = disk.open(Path::new(FILE), OpenMode::Read).unwrap();
    let mut content = vec![0; file.len().unwrap() as usize];
    file.read_at(&mut content, 0).unwrap();
    content
}

/// Returns the offset of the last occurrence of `bytes`.
fn find(content: &[u8], bytes: &[u8]) -> usize {
    content.windows(bytes.len()).rposition(|window| window == bytes).unwrap()
}

fn change(disk: &SimDisk, at: usize, by: u8) {
    let file = disk.open(Path::new(FILE), OpenMode::Write).unwrap();
    let mut byte = [0];
    file.read_at(&mut byte, at as u64).unwrap();
    file.write_all_at(&[byte[0] ^ by], at as u64).unwrap();
}

/// Returns a witness that stores the latest commit count in `recorded`.
fn witness(recorded: &Arc<AtomicU64>) -> Witness {
    let recorded = recorded.clone();
    Witness { own_node: "/own", record: Box::new(move |commits| recorded.store(commits, Ordering::Relaxed)) }
}

/// The writes and the commit count that a store has acknowledged.
#[derive(Default)]
struct Acknowledged {
    nodes: BTreeMap<String, Bytes>,
    recorded: Arc<AtomicU64>,
}

/// The result of opening a store whose file may be corrupt.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Outcome {
    Refused,
    /// The store opened at an earlier state, which its commit count reveals.
    Older,
    Whole,
}

impl Acknowledged {
    fn put(&mut self, store: &EmbeddedStore, path: String, value: String) {
        let value = Bytes::from(value);
        now(store.put(&path, value.clone(), Expected::Any)).unwrap();
        self.nodes.insert(path, value);
    }

    fn outcome_of(&self, disk: &SimDisk) -> Outcome {
        let store = match open(disk) {
            Ok(store) => store,
            Err(error) => {
                assert!(error.to_string().contains(FILE), "the file is named: {error}");
                return Outcome::Refused;
            }
        };
        if store.commits().unwrap() < self.recorded.load(Ordering::Relaxed) {
            return Outcome::Older;
        }
        let names = now(store.children("/n")).unwrap();
        let found = names.into_iter().map(|name| {
            let path = format!("/n/{name}");
            let value = now(store.get(&path)).unwrap().unwrap().value;
            (path, value)
        });
        assert!(found.collect::<BTreeMap<_, _>>() == self.nodes, "nodes are missing or others");
        Outcome::Whole
    }
}

/// `DAMAGE_ROUNDS` sets how many bytes are changed in each file.
#[test]
fn a_changed_byte_is_never_served_and_never_hides_what_is_missing() {
    let rounds = std::env::var("DAMAGE_ROUNDS").map_or(25, |rounds| rounds.parse().unwrap());
    let disk = SimDisk::new(0);
    let store = open(&disk).unwrap();
    let mut acknowledged = Acknowledged::default();
    store.set_witness(witness(&acknowledged.recorded));
    for number in 0..120 {
        let value = format!("value {number:03};").repeat(if number % 50 == 9 { 900 } else { 4 });
        acknowledged.put(&store, format!("/n/{number}"), value);
        if number % 10 == 3 {
            let path = format!("/n/{}", number - 2);
            now(store.delete(&path, Expected::Any)).unwrap();
            acknowledged.nodes.remove(&path);
        }
    }
    let killed = disk.after_kill(0);
    store.close().unwrap();
    for (how, disk) in [("closed", disk), ("killed", killed)] {
        assert_eq!(acknowledged.outcome_of(&disk.after_kill(0)), Outcome::Whole, "{how}");
        let whole = content(&disk);
        let is_used = |block: &usize| whole[block * BLOCK..][..BLOCK].iter().any(|byte| *byte != 0);
        let used: Vec<usize> = (0..whole.len() / BLOCK).filter(is_used).collect();
        let mut fates = BTreeMap::new();
        for seed in 0..rounds {
            let mut rng = SmallRng::seed_from_u64(seed);
            // Most of the file holds no live data, so aim some of the changes at live values.
            let at = if rng.random_bool(0.3) {
                let value = acknowledged.nodes.values().nth(rng.random_range(0..acknowledged.nodes.len())).unwrap();
                find(&whole, value) + rng.random_range(0..value.len())
            } else {
                used[rng.random_range(0..used.len())] * BLOCK + rng.random_range(0..BLOCK)
            };
            println!("{how}, seed {seed}: byte {at}");
            let corrupt = disk.after_kill(0);
            change(&corrupt, at, rng.random_range(1..=255));
            *fates.entry(acknowledged.outcome_of(&corrupt)).or_insert(0) += 1;
        }
        println!("{how}: {fates:?}");
        assert!(fates.contains_key(&Outcome::Refused) && fates.contains_key(&Outcome::Whole), "{fates:?}");
    }
}

#[test]
fn a_store_without_its_newest_commit_knows_that_it_is_an_older_one() {
    let disk = SimDisk::new(0);
    let store = open(&disk).unwrap();
    let mut acknowledged = Acknowledged::default();
    store.set_witness(witness(&acknowledged.recorded));
    (0..4).for_each(|number| acknowledged.put(&store, format!("/n/{number}"), format!("value {number}")));
    let before = disk.after_kill(0);
    acknowledged.put(&store, "/n/4".into(), "value 4".into());
    let newest = disk.after_kill(0);
    assert_eq!(
        (acknowledged.outcome_of(&before), acknowledged.outcome_of(&newest.after_kill(0))),
        (Outcome::Older, Outcome::Whole)
    );
    change(&newest, find(&content(&newest), b"value 4"), 1);
    assert_eq!(acknowledged.outcome_of(&newest), Outcome::Older);
}

#[test]
fn corruption_while_the_store_is_open_stops_it() {
    let disk = SimDisk::new(0);
    let store = open(&disk).unwrap();
    // Write more than fits in the database's cache, which keeps the pages that were written first.
    for number in 0..12u8 {
        now(store.put(&format!("/n/{number}"), vec![number; 1 << 20].into(), Expected::Any)).unwrap();
    }
    change(&disk, find(&content(&disk), &[10; 5000]), 1);
    let error = now(store.get("/n/10")).map(drop).unwrap_err();
    assert!(matches!(&error, MetadataError::Io(_)) && error.to_string().contains("corrupt at offset"), "{error}");
    let reason = now(store.stopped());
    assert!(reason.contains("corrupt at offset"), "{reason}");
    drop(store);
    let error = open(&disk).err().unwrap();
    assert!(matches!(error, OpenError::Corrupt { .. }), "{error}");
}

/// A witness records its own progress in the store. If that write were reported to it too, the two would trigger each
/// other forever.
#[test]
fn a_witness_is_notified_of_every_commit_but_its_own() {
    let disk = SimDisk::new(0);
    let store = open(&disk).unwrap();
    now(store.put("/before", Bytes::new(), Expected::Any)).unwrap();
    let notified = Arc::default();
    store.set_witness(witness(&notified));
    let notified = || notified.load(Ordering::Relaxed);
    now(store.put("/own", "1".into(), Expected::Any)).unwrap();
    assert_eq!((notified(), store.commits().unwrap()), (0, 0));
    now(store.put("/a", Bytes::new(), Expected::Any)).unwrap();
    now(store.create("/b", Bytes::new(), CreateMode::Ephemeral)).unwrap();
    now(store.delete("/c", Expected::Any)).unwrap_err();
    assert_eq!((notified(), store.commits().unwrap()), (2, 2));
    drop(store);
    let store = open(&disk).unwrap();
    assert_eq!(store.commits().unwrap(), 2, "removing the ephemeral node is not counted as a commit");
}
