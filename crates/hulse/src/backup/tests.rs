//! Tests of `hulse backup` on running and stopped servers, with real files.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use bookkeeper_proto::{LedgerId, MasterKey};
use clap::Parser;
use hulse_config::memory::Budget;
use hulse_config::{ProcessKind, ServingKeys, Standalone, Values};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;
use crate::standalone::{self, Storage};

/// Opens the storage in `root` as `hulse standalone` does.
async fn open(root: &Path) -> Result<Storage, AnyError> {
    let args = standalone::Args::try_parse_from(["standalone", "--data-dir", root.to_str().unwrap()])?;
    let values = Values::collect(ProcessKind::Standalone, None, std::iter::empty(), &[])?;
    let budget = Budget::divide(ByteSize(64 << 20));
    let (serving, keys) = (ServingKeys::parse(&values)?, Standalone::parse(&values)?);
    let storage = Storage::open(&crate::machine::RealMachine, &args, &serving, &keys, &budget, None).await?;
    consistency::record_commits_in_log(&storage.metadata, &storage.bookie);
    Ok(storage)
}

fn block_on<T>(work: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(work)
}

fn running(root: &Path, storage: &Storage) -> RunningServer {
    RunningServer { root: root.to_owned(), metadata: storage.metadata.clone(), logs: storage.bookie.logs() }
}

fn names(folder: &Path) -> Vec<String> {
    let mut names: Vec<String> =
        fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

/// The ledgers of one worker thread, each with whether it exists. A ledger that is being created or deleted is not
/// listed.
type KnownLedgers = Mutex<BTreeMap<LedgerId, bool>>;

/// Keeps creating and deleting ledgers in the metadata store and the log, while each of them records the other's
/// progress.
#[expect(clippy::disallowed_methods, reason = "the test deletes its own ledgers")]
async fn work(storage: &Storage, known: &KnownLedgers, stops: &AtomicBool) {
    while !stops.load(Ordering::Relaxed) {
        let ledger = storage.ledgers.create(Vec::new()).await.unwrap().writer.ledger();
        storage.bookie.fence(ledger, MasterKey([7; 20])).unwrap();
        known.lock().unwrap().insert(ledger, true);
        if ledger.0 % 3 == 0 {
            let old = *known.lock().unwrap().iter().find(|(_, is_there)| **is_there).unwrap().0;
            known.lock().unwrap().remove(&old);
            storage.ledgers.delete(old).await.unwrap();
            known.lock().unwrap().insert(old, false);
        }
        consistency::record_log_ends(&consistency::log_ends(&storage.bookie), &*storage.metadata).await;
    }
}

/// Stops the worker threads of a test when it is dropped, even if the test fails.
struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
fn a_copy_of_any_moment_opens_with_everything_that_was_acknowledged_before() {
    let folder = tempfile::tempdir().unwrap();
    let root = folder.path().join("data");
    let storage = block_on(open(&root)).unwrap();
    let (known, stops) = ([KnownLedgers::default(), KnownLedgers::default()], AtomicBool::new(false));
    let is_enough = || known.iter().all(|known| known.lock().unwrap().len() > 20);
    std::thread::scope(|scope| {
        for known in &known {
            let (storage, stops) = (&storage, &stops);
            scope.spawn(move || block_on(work(storage, known, stops)));
        }
        let _stop = Stop(&stops);
        let source = running(&root, &storage);
        for round in 0..200 {
            // How much the workers get done during one backup depends on the machine.
            if round >= 8 && is_enough() {
                break;
            }
            let before: Vec<BTreeMap<LedgerId, bool>> =
                known.iter().map(|known| known.lock().unwrap().clone()).collect();
            let target = folder.path().join(format!("copy{round}"));
            source.copy(&target, &mut |_| Ok(())).unwrap();
            let after: Vec<BTreeMap<LedgerId, bool>> =
                known.iter().map(|known| known.lock().unwrap().clone()).collect();

            let copy =
                block_on(open(&target)).unwrap_or_else(|error| panic!("copy {round}: {}", cli_common::chain(&*error)));
            let (in_log, in_metadata) = (copy.bookie.ledgers(), block_on(copy.ledgers.list()).unwrap());
            for (before, after) in before.iter().zip(&after) {
                for (ledger, is_there) in before.iter().filter(|(ledger, was)| after.get(ledger) == Some(was)) {
                    assert_eq!((in_log.contains(ledger), in_metadata.contains(ledger)), (*is_there, *is_there));
                }
            }
            block_on(copy.close());
            fs::remove_dir_all(target).unwrap();
        }
    });
    assert!(is_enough(), "too little happened");
    block_on(storage.close());
}

#[test]
fn a_stopped_folder_is_copied_as_it_is_and_only_its_owner_can_read_the_copy() {
    let folder = tempfile::tempdir().unwrap();
    let (root, target) = (folder.path().join("data"), folder.path().join("copy"));
    let storage = block_on(open(&root)).unwrap();
    let ledger = block_on(storage.ledgers.create(Vec::new())).unwrap().writer.ledger();
    storage.bookie.fence(ledger, MasterKey([7; 20])).unwrap();
    block_on(storage.close());

    fs::write(root.join("log/99.free"), "x").unwrap();
    let disk = RealDisk::open(&root).unwrap();
    copying::copy_stopped(&disk, &target, &mut |_| Ok(())).unwrap();
    assert_eq!(names(&target), ["COPY", "FORMAT", "LOCK", "log", "metadata"]);
    let mode = |path: &Path| fs::metadata(target.join(path)).unwrap().permissions().mode() & 0o777;
    for file in ["metadata/metadata.db", "log/1.seg"].map(Path::new) {
        assert!(fs::read(root.join(file)).unwrap() == fs::read(target.join(file)).unwrap());
        assert_eq!((mode(file), mode(file.parent().unwrap())), (0o600, 0o700));
    }
    assert_eq!((names(&target.join("log")), mode(Path::new(""))), (vec!["1.seg".to_owned()], 0o700));
    let copy = block_on(open(&target)).unwrap();
    assert_eq!(copy.bookie.ledgers(), [ledger]);
}

#[test]
fn unsuitable_targets_are_rejected_and_left_unchanged() {
    let folder = tempfile::tempdir().unwrap();
    let root = folder.path().join("data");
    drop(block_on(open(&root)).unwrap());
    let disk = RealDisk::open(&root).unwrap();
    let copy = |target: &Path| {
        let error = copying::copy_stopped(&disk, target, &mut |_| Ok(())).unwrap_err().to_string();
        error.replace(&folder.path().display().to_string(), "")
    };
    let [full, half, inner] = ["full", "half", "data/copy"].map(|name| folder.path().join(name));
    fs::create_dir(&full).unwrap();
    fs::write(full.join("thesis.tex"), "x").unwrap();
    assert_eq!(copy(&full), "cannot copy to `/full`, which is not empty: choose a new or empty directory");
    assert_eq!(names(&full), ["thesis.tex"]);

    assert_eq!(
        copy(&inner),
        "cannot copy to `/data/copy`, which is inside the data directory `/data`: choose another target"
    );
    assert_eq!(
        copy(&folder.path().join("x/y")),
        "cannot copy to `/x/y`, because the directory `/x` does not exist: create it first, or mount its disk"
    );
    assert!(!inner.exists() && !folder.path().join("x").exists());

    // Leave the target in the state that a killed backup would.
    std::mem::forget(target::Target::begin(&root, &half).unwrap());
    assert_eq!(
        copy(&half),
        "cannot copy to `/half`: it holds another backup that is not finished; wait for that backup, or delete it if it is no longer running"
    );
    let error = block_on(open(&half)).err().unwrap().to_string();
    assert!(
        error.ends_with("is a backup that was not finished: delete it, and take a new one with `hulse backup`"),
        "{error}"
    );
}

#[test]
fn a_silent_control_client_does_not_delay_shutdown() {
    let folder = tempfile::tempdir().unwrap();
    let root = folder.path().join("data");
    let storage = block_on(open(&root)).unwrap();
    block_on(async {
        let control = control::Control::serve(running(&root, &storage)).unwrap();
        let connect = || tokio::net::UnixStream::connect(root.join("CONTROL"));
        let _silent = connect().await.unwrap();
        // Connections are accepted in order, so this response proves that the silent connection was accepted too.
        let mut other = connect().await.unwrap();
        other.write_all(b"hello\0").await.unwrap();
        let mut answer = String::new();
        other.read_to_string(&mut answer).await.unwrap();
        assert!(answer.starts_with("failed "), "{answer}");
        tokio::time::timeout(Duration::from_secs(5), control.stop())
            .await
            .expect("shutdown does not wait for the silent client");
        storage.close().await;
    });
}

#[test]
fn a_cancelled_backup_leaves_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let (root, target) = (folder.path().join("data"), folder.path().join("copy"));
    let storage = block_on(open(&root)).unwrap();
    for number in 0..10 {
        let value = vec![7; 200_000].into();
        block_on(metadata::MetadataStore::put(
            &*storage.metadata,
            &format!("/x/{number}"),
            value,
            metadata::Expected::Any,
        ))
        .unwrap();
    }
    let mut seen = Vec::new();
    let mut report = |progress| {
        seen.push(progress);
        Err(io::Error::other("enough"))
    };
    let error = running(&root, &storage).copy(&target, &mut report).unwrap_err();
    assert_eq!(cli_common::chain(&error), "cannot copy the metadata store: enough");
    assert!(seen.len() == 1 && seen[0].copied < seen[0].total && !target.exists());
    // A target directory that existed before is kept, and can be used again.
    fs::create_dir(&target).unwrap();
    running(&root, &storage).copy(&target, &mut |_| Err(io::Error::other("enough"))).unwrap_err();
    assert!(names(&target).is_empty());
    running(&root, &storage).copy(&target, &mut |_| Ok(())).unwrap();
    block_on(storage.close());
}
