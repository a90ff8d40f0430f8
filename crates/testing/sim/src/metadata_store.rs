//! Crash simulation of the embedded metadata store on its own. Each *life* of the process opens the store, compares it
//! with the acknowledged writes, and writes more until it crashes.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use disk::simulated::SimDisk;
use metadata::{CreateMode, EmbeddedStore, Expected, MetadataError, MetadataStore, Mode};
use rand::RngExt;
use rand::rngs::SmallRng;

use crate::executor;
use crate::harness::{Record, Subject};
use crate::invariant::{InvariantError, ensure_invariant};
use crate::sorted_writes::SortedWrites;

/// A sequential workload of puts, deletions, and sequential and ephemeral nodes.
pub struct MetadataHistory;

type Tree = BTreeMap<String, Bytes>;

/// The model of the store: the nodes that must exist, and the write whose outcome is unknown.
#[derive(Debug, Default)]
pub struct MetadataModel {
    /// The tree after all acknowledged writes.
    acknowledged: Tree,
    /// The tree as it is if the write with the unknown outcome took effect.
    with_pending_write: Option<Tree>,
    /// All sequence numbers below this have been issued.
    next_number: u64,
}

const FOLDER: &str = "data/metadata";

impl Subject for MetadataHistory {
    type Model = MetadataModel;

    fn run_incarnation(
        disk: &SimDisk,
        model: &mut MetadataModel,
        rng: &mut SmallRng,
        steps: u32,
        record: &mut Record,
    ) -> Result<(), InvariantError> {
        let opened = EmbeddedStore::open(
            Arc::new(SortedWrites(Arc::new(disk.clone()))),
            Path::new(FOLDER),
            Arc::new(|| 1),
            Mode::Inline,
        );
        let store = match opened {
            Ok(store) => store,
            Err(_) if disk.has_crashed() => return Ok(()),
            Err(error) => return Err(InvariantError(format!("the metadata store does not open: {error}"))),
        };
        let lived = run_incarnation(&store, disk, model, rng, steps, record);
        if rng.random_bool(0.5) {
            // Crash now, because dropping the store would close it cleanly.
            disk.crash_now();
        }
        lived
    }
}

fn run_incarnation(
    store: &EmbeddedStore,
    disk: &SimDisk,
    model: &mut MetadataModel,
    rng: &mut SmallRng,
    steps: u32,
    record: &mut Record,
) -> Result<(), InvariantError> {
    let Some(found) = read_tree(store) else {
        ensure_invariant!(disk.has_crashed(), "the metadata store cannot be read");
        return Ok(());
    };
    ensure_invariant!(
        found == model.acknowledged || model.with_pending_write.as_ref() == Some(&found),
        "nodes found: {:?}, acknowledged: {:?}, with the pending write: {:?}",
        found.keys(),
        model.acknowledged.keys(),
        model.with_pending_write.as_ref().map(|tree| tree.keys())
    );
    model.acknowledged = found;
    model.with_pending_write = None;
    for _ in 0..steps {
        if !step(store, model, rng, record)? {
            ensure_invariant!(disk.has_crashed(), "the metadata store failed on a healthy disk");
            return Ok(());
        }
    }
    Ok(())
}

/// Reads all nodes that have a value, which leaves out parents. Ephemeral nodes of an earlier life must not be among
/// them.
fn read_tree(store: &EmbeddedStore) -> Option<Tree> {
    let mut tree = Tree::new();
    let mut folders = vec!["/".to_owned()];
    while let Some(folder) = folders.pop() {
        for name in ready(store.children(&folder)).ok()? {
            let path = if folder == "/" { format!("/{name}") } else { format!("{folder}/{name}") };
            let node = ready(store.get(&path)).ok()??;
            if !node.value.is_empty() {
                tree.insert(path.clone(), node.value);
            }
            folders.push(path);
        }
    }
    Some(tree)
}

/// Performs one random write. Returns false if it failed with an error that only a crash can cause.
fn step(
    store: &EmbeddedStore,
    model: &mut MetadataModel,
    rng: &mut SmallRng,
    record: &mut Record,
) -> Result<bool, InvariantError> {
    let path = format!("/t/{}/{}", rng.random_range(0..3), rng.random_range(0..8));
    let long = rng.random_bool(0.1);
    let value = Bytes::from(vec![rng.random_range(1..=255); if long { 200_000 } else { rng.random_range(1..500) }]);
    let mut after = model.acknowledged.clone();
    let done = match rng.random_range(0..10) {
        0..5 => {
            after.insert(path.clone(), value.clone());
            model.with_pending_write = Some(after.clone());
            record.count("put");
            ready(store.put(&path, value, Expected::Any)).map(drop)
        }
        5..7 => {
            let there = after.remove(&path).is_some();
            model.with_pending_write = Some(after.clone());
            match ready(store.delete(&path, Expected::Any)) {
                Err(error) if error.is_not_found() => {
                    ensure_invariant!(!there, "node `{path}` was acknowledged, but its deletion does not find it");
                    Ok(())
                }
                other => {
                    record.count("delete");
                    other
                }
            }
        }
        7..9 => {
            record.count("numbered");
            // The path is unknown until the response arrives, so the node is deleted again and only its number is
            // checked.
            match ready(store.create("/numbered/n-", Bytes::new(), CreateMode::PersistentSequential)) {
                Ok(created) => {
                    let number = created.path.rsplit('-').next().and_then(|number| number.parse::<u64>().ok());
                    let number = number.ok_or_else(|| InvariantError(format!("`{}` has no number", created.path)))?;
                    ensure_invariant!(number >= model.next_number, "number {number} was given out twice");
                    model.next_number = number + 1;
                    ready(store.delete(&created.path, Expected::Any))
                }
                Err(error) => Err(error),
            }
        }
        _ => {
            record.count("ephemeral");
            let created = ready(store.create("/gone/e", Bytes::from_static(b"x"), CreateMode::Ephemeral));
            created.map(drop).or_else(|error| if error.is_bad_version() { Ok(()) } else { Err(error) })
        }
    };
    if let Err(error) = done {
        ensure_invariant!(
            matches!(
                error,
                MetadataError::OutcomeUnknown { .. } | MetadataError::Io(_) | MetadataError::Stopped { .. }
            ),
            "{error}"
        );
        return Ok(false);
    }
    model.acknowledged = after;
    model.with_pending_write = None;
    Ok(true)
}

/// Returns the result of a store call, which is ready at once in inline mode.
fn ready<T>(answer: impl Future<Output = Result<T, MetadataError>>) -> Result<T, MetadataError> {
    executor::run(answer, 1, || ()).expect("an inline store answers at once")
}
