//! Tests of the embedded store's file: rejected files, format compatibility, group commit and copies.

#![allow(clippy::unwrap_used, reason = "a test's helpers are tests, too")]

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use disk::simulated::SimDisk;
use disk::{Disk, OpenMode, RealDisk};
use metadata::{
    CopyError, CreateMode, EmbeddedStore, Expected, MAX_VALUE_BYTES, MetadataError, MetadataStore, Mode, OpenError,
    SessionState, Witness, sync_points,
};

use crate::common::{block_on, clock, now};

fn disk(folder: &Path) -> Arc<dyn Disk> {
    Arc::new(RealDisk::open(folder).unwrap())
}

fn open(folder: &Path, mode: Mode) -> Result<EmbeddedStore, OpenError> {
    EmbeddedStore::open(disk(folder), Path::new("metadata"), clock(), mode)
}

/// Returns a copy of the directory as another process would find it after `kill -9` of the process that has it open.
fn killed(folder: &Path) -> tempfile::TempDir {
    let copy = tempfile::tempdir_in(folder.parent().unwrap()).unwrap();
    fs::create_dir(copy.path().join("metadata")).unwrap();
    fs::copy(folder.join("metadata/metadata.db"), copy.path().join("metadata/metadata.db")).unwrap();
    copy
}

#[test]
fn a_foreign_file_is_refused_and_left_alone() {
    for content in [&b""[..], b"HULSE", b"something else, of some length", &[0; 8192]] {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("metadata/metadata.db");
        fs::create_dir(folder.path().join("metadata")).unwrap();
        fs::write(&file, content).unwrap();
        let error = open(folder.path(), Mode::Inline).err().unwrap();
        assert!(matches!(error, OpenError::Foreign { .. }), "{error}");
        assert!(error.to_string().contains("metadata/metadata.db"), "{error}");
        assert_eq!(fs::read(&file).unwrap(), content);
    }
}

#[test]
fn a_newer_format_is_refused_and_left_alone() {
    let folder = tempfile::tempdir().unwrap();
    drop(open(folder.path(), Mode::Inline).unwrap());
    let file = folder.path().join("metadata/metadata.db");
    let mut content = fs::read(&file).unwrap();
    content[11] = 3;
    fs::write(&file, &content).unwrap();
    let error = open(folder.path(), Mode::Inline).err().unwrap();
    assert!(matches!(error, OpenError::Newer { found: 3, supported: 2, .. }), "{error}");
    assert!(error.to_string().contains("start the newer version"), "{error}");
    assert!(fs::read(&file).unwrap() == content);
}

#[test]
fn a_corrupt_file_is_an_error_and_not_an_empty_store() {
    let folder = tempfile::tempdir().unwrap();
    let store = open(folder.path(), Mode::Inline).unwrap();
    now(store.put("/a", vec![7; 100_000].into(), Expected::Any)).unwrap();
    drop(store);
    let file = folder.path().join("metadata/metadata.db");
    let whole = fs::read(&file).unwrap();
    let header_gone = [&whole[..4096], &[0; 4096], &whole[8192..]].concat();
    for corrupt in [&whole[..4096 + 100], &whole[..whole.len() / 2], &header_gone] {
        fs::write(&file, corrupt).unwrap();
        let error = open(folder.path(), Mode::Inline).err().unwrap();
        assert!(matches!(error, OpenError::Corrupt { .. }), "{error}");
    }
}

#[test]
fn an_unfinished_store_file_is_removed() {
    let folder = tempfile::tempdir().unwrap();
    fs::create_dir(folder.path().join("metadata")).unwrap();
    fs::write(folder.path().join("metadata/metadata.db.new"), "half").unwrap();
    let store = open(folder.path(), Mode::Inline).unwrap();
    now(store.put("/a", Bytes::new(), Expected::Any)).unwrap();
    let names = fs::read_dir(folder.path().join("metadata")).unwrap().map(|entry| entry.unwrap().file_name());
    assert_eq!(names.collect::<Vec<_>>(), ["metadata.db"]);
}

/// Returns the golden file of a format, as the first version with that format left it after `kill -9`.
fn golden(format: u8) -> Vec<u8> {
    let mut file = Vec::new();
    let golden = fs::read(format!("tests/golden/format-{format}/metadata.db.gz")).unwrap();
    std::io::copy(&mut flate2::read::GzDecoder::new(&*golden), &mut file).unwrap();
    assert_eq!(file[8..12], [0, 0, 0, format]);
    file
}

/// Files of every past format must remain readable.
#[test]
fn the_golden_files_open() {
    for (format, commits) in [(1, 0), (2, 4)] {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("metadata/metadata.db");
        fs::create_dir(folder.path().join("metadata")).unwrap();
        fs::write(&path, golden(format)).unwrap();

        let store = open(folder.path(), Mode::Inline).unwrap();
        assert_eq!(store.commits().unwrap(), commits);
        let node = now(store.get("/ledgers/LAYOUT")).unwrap().unwrap();
        assert_eq!(node.value, "layout 1");
        assert_eq!((node.stat.version, node.stat.created_ms, node.stat.modified_ms), (1, 1000, 1001));
        assert_eq!(now(store.children("/")).unwrap(), ["bookies", "ids", "ledgers"]);
        assert!(!now(store.exists("/bookies/b1")).unwrap(), "was ephemeral");
        let next = now(store.create("/ids/ID-", Bytes::new(), CreateMode::PersistentSequential)).unwrap();
        assert_eq!(next.path, "/ids/ID-0000000001");
        drop(store);

        assert_eq!(fs::read(&path).unwrap()[8..12], [0, 0, 0, 2], "older versions refuse it from now on");
        assert!(now(open(folder.path(), Mode::Inline).unwrap().exists("/ids/ID-0000000001")).unwrap());
    }
}

#[test]
#[ignore = "long"]
fn a_crash_while_the_format_changes_loses_nothing() {
    let disk = SimDisk::new(0);
    disk.create_dir(Path::new("metadata")).unwrap();
    let file = disk.create(Path::new("metadata/metadata.db"), OpenMode::Write).unwrap();
    file.write_all_at(&golden(1), 0).unwrap();
    file.sync(sync_points::COMMIT).unwrap();
    ["metadata", ""].iter().for_each(|folder| disk.sync_dir(Path::new(folder), sync_points::FOLDER).unwrap());
    let open =
        |disk: &SimDisk| EmbeddedStore::open(Arc::new(disk.clone()), Path::new("metadata"), clock(), Mode::Inline);
    let whole = disk.after_crash(0);
    drop(open(&whole).unwrap());
    for cut in 0..whole.op_count() {
        let cut_off = disk.after_crash(0);
        cut_off.crash_at(cut);
        drop(open(&cut_off));
        let store = open(&cut_off.after_crash(cut)).unwrap_or_else(|error| panic!("cut {cut}: {error}"));
        assert_eq!(now(store.get("/ledgers/LAYOUT")).unwrap().unwrap().value, "layout 1", "cut {cut}");
    }
}

/// Runs the history that produced the golden files, and rewrites the newest one if `WRITE_GOLDEN` is set.
#[test]
fn the_golden_history_still_runs() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let store = open(folder, Mode::Inline).unwrap();
    store.set_witness(Witness { own_node: "/hulse/log", record: Box::new(|_| {}) });
    now(store.put("/ledgers/LAYOUT", "layout 0".into(), Expected::Absent)).unwrap();
    now(store.put("/ledgers/LAYOUT", "layout 1".into(), Expected::Version(0))).unwrap();
    now(store.create("/bookies/b1", Bytes::new(), CreateMode::Ephemeral)).unwrap();
    now(store.create("/ids/ID-", Bytes::new(), CreateMode::PersistentSequential)).unwrap();
    // Read the file while the store is still open, as `kill -9` would leave it.
    let file = fs::read(folder.join("metadata/metadata.db")).unwrap();
    if std::env::var_os("WRITE_GOLDEN").is_some() {
        fs::create_dir_all("tests/golden/format-2").unwrap();
        let golden = fs::File::create("tests/golden/format-2/metadata.db.gz").unwrap();
        let mut packed = flate2::write::GzEncoder::new(golden, flate2::Compression::best());
        std::io::copy(&mut &*file, &mut packed).unwrap();
        packed.finish().unwrap();
    }
}

#[test]
fn a_creation_time_is_reset_in_one_durable_commit() {
    let folder = tempfile::tempdir().unwrap();
    let store = open(folder.path(), Mode::Inline).unwrap();
    let before = now(store.put("/a", "value".into(), Expected::Absent)).unwrap();
    store.set_witness(Witness { own_node: "/own", record: Box::new(|_| {}) });
    now(store.reset_creation_time("/a")).unwrap();
    assert_eq!(store.commits().unwrap(), 1);
    assert!(now(store.reset_creation_time("/b")).unwrap_err().is_not_found());
    let copy = killed(folder.path());
    let after = now(open(copy.path(), Mode::Inline).unwrap().get("/a")).unwrap().unwrap();
    assert!(after.value == "value" && after.stat.created_ms > before.created_ms, "{after:?}");
}

#[test]
fn a_store_that_was_killed_opens_with_everything() {
    let folder = tempfile::tempdir().unwrap();
    let store = open(folder.path(), Mode::Threaded).unwrap();
    for number in 0..50 {
        block_on(store.put(&format!("/a/{number}"), vec![1; 300].into(), Expected::Absent)).unwrap();
    }
    block_on(store.create("/b", Bytes::new(), CreateMode::Ephemeral)).unwrap();
    let found = killed(folder.path());
    let store = open(found.path(), Mode::Threaded).unwrap();
    assert_eq!(block_on(store.children("/a")).unwrap().len(), 50);
    assert!(!block_on(store.exists("/b")).unwrap());
}

#[test]
fn queued_writes_are_committed_together() {
    let folder = tempfile::tempdir().unwrap();
    let store = open(folder.path(), Mode::Threaded).unwrap();
    std::thread::scope(|scope| {
        for thread in 0..16 {
            let store = &store;
            scope.spawn(move || {
                for number in 0..20 {
                    block_on(store.put(&format!("/a/{thread}/{number}"), Bytes::new(), Expected::Absent)).unwrap();
                }
            });
        }
    });
    let stats = store.stats();
    assert_eq!(stats.writes, 320);
    assert!(stats.commits < 320, "{stats:?}");
}

#[test]
fn close_commits_what_is_queued_and_ends_everything() {
    let folder = tempfile::tempdir().unwrap();
    let store = open(folder.path(), Mode::Threaded).unwrap();
    let mut watch = store.watch("/");
    let mut session = store.session();
    block_on(store.put("/a", Bytes::new(), Expected::Any)).unwrap();
    store.close().unwrap();
    store.close().unwrap();
    assert!(watch.try_next().is_some() && watch.try_next().is_some());
    assert_eq!(block_on(watch.next()), None);
    assert_eq!(block_on(session.changed()).state, SessionState::Lost);
    assert!(matches!(block_on(store.put("/b", Bytes::new(), Expected::Any)), Err(MetadataError::Closed)));
    assert!(matches!(block_on(store.get("/a")), Err(MetadataError::Closed)));
    drop(store);
    assert!(block_on(open(folder.path(), Mode::Threaded).unwrap().exists("/a")).unwrap());
}

/// Signals a test's background threads to stop when dropped, including when the test fails.
struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
fn a_copy_is_the_store_at_one_instant() {
    let disk = Arc::new(SimDisk::new(0));
    let store = EmbeddedStore::open(disk, Path::new("metadata"), clock(), Mode::Threaded).unwrap();
    for number in 0..500 {
        block_on(store.put(&format!("/many/{number}"), vec![7; 300].into(), Expected::Absent)).unwrap();
    }
    block_on(store.put("/many/7", "again".into(), Expected::Version(0))).unwrap();
    block_on(store.create("/bookies/b1", Bytes::new(), CreateMode::Ephemeral)).unwrap();
    block_on(store.create("/ids/ID-", Bytes::new(), CreateMode::PersistentSequential)).unwrap();
    let stops = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for number in 0.. {
                block_on(store.put("/count", format!("{number}").into(), Expected::Any)).unwrap();
                if stops.load(Ordering::Relaxed) {
                    break;
                }
            }
        });
        let _stop = Stop(&stops);
        let mut counts = BTreeSet::new();
        while counts.len() < 5 {
            let (copy, count) = store.copy(|| now(store.get("/count")).unwrap()).unwrap();
            let disk = SimDisk::new(1);
            let mut bytes = 0;
            let mut on_bytes = |more| {
                bytes += more;
                Ok(())
            };
            copy.write(&disk, Path::new("metadata"), &mut on_bytes).unwrap();
            assert!(bytes > 500 * 300);

            let disk = Arc::new(disk.after_crash(2));
            let copy = EmbeddedStore::open(disk, Path::new("metadata"), clock(), Mode::Inline).unwrap();
            assert_eq!(now(copy.get("/count")).unwrap(), count);
            assert_eq!(now(copy.children("/many")).unwrap().len(), 500);
            assert_eq!(now(copy.get("/many/7")).unwrap(), now(store.get("/many/7")).unwrap());
            assert!(!now(copy.exists("/bookies/b1")).unwrap(), "was ephemeral");
            let next = now(copy.create("/ids/ID-", Bytes::new(), CreateMode::PersistentSequential)).unwrap();
            assert_eq!(next.path, "/ids/ID-0000000001");
            counts.extend(count.map(|node| node.value));
        }
    });
}

#[test]
fn a_copy_can_be_aborted() {
    let folder = tempfile::tempdir().unwrap();
    let store = open(folder.path(), Mode::Inline).unwrap();
    now(store.put("/a", Bytes::new(), Expected::Any)).unwrap();
    let (copy, ()) = store.copy(|| ()).unwrap();
    let error = copy.write(&SimDisk::new(1), Path::new("metadata"), &mut |_| Err(std::io::Error::other("enough")));
    assert!(matches!(error.unwrap_err(), CopyError::Io(error) if error.to_string() == "enough"));
    now(store.put("/b", Bytes::new(), Expected::Any)).unwrap();
    store.close().unwrap();
    assert!(matches!(store.copy(|| ()).unwrap_err(), MetadataError::Closed));
}

#[test]
fn values_have_a_limit() {
    let folder = tempfile::tempdir().unwrap();
    let store = open(folder.path(), Mode::Threaded).unwrap();
    block_on(store.put("/a", vec![1; MAX_VALUE_BYTES].into(), Expected::Any)).unwrap();
    let error = block_on(store.put("/a", vec![1; MAX_VALUE_BYTES + 1].into(), Expected::Any)).unwrap_err();
    assert!(matches!(error, MetadataError::TooLarge { .. }), "{error}");
}
