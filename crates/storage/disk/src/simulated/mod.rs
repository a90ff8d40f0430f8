//! An in-memory disk that keeps only what was made durable. After a crash, each change since the last fsync of a file
//! or directory may independently be lost, kept, reordered or torn.
//!
//! [`SimDisk`] is a handle; clones share the same disk. A test schedules a crash with [`SimDisk::crash_at`] and
//! continues on the disk that [`SimDisk::after_crash`] returns. [`SimDisk::skip_sync`] disables one sync point, for
//! tests that must then lose data.
//!
//! The disk gives these guarantees and no others:
//! - A file's bytes and length are durable after its `sync`. Until then, each 4096-byte block may be in any state it
//!   had since the last fsync, or in a mix of two such states by 512-byte sectors, independently of all other blocks.
//! - A directory entry (a file or directory that was created, renamed or removed) is durable after `sync_dir` of the
//!   containing directory. Until then, each change may be lost or kept independently; a rename is atomic. Fsyncing a
//!   file or a directory does not make its own entry in its parent durable.
//! - A failed fsync drops the dirty data: readers still see the data, but a later fsync does not write it.

mod crash_model;
mod disk_traits;
mod file;
mod folder;
mod speed;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::SmallRng;

use self::crash_model::CrashModel;
use self::file::FileContent;
use self::folder::{Folder, Inode};
use self::speed::Throttle;
pub use self::speed::{Counts, Speed};
use crate::SyncPoint;

/// Handle to a simulated disk.
#[derive(Clone)]
pub struct SimDisk(Arc<Mutex<State>>);

/// The error of every operation after the simulated crash, wrapped in an [`io::Error`].
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("the simulated machine has crashed")]
pub struct Crashed;

/// Whether an error comes from the simulated crash.
pub fn is_crashed(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|inner| inner.is::<Crashed>())
}

/// One operation that changes the disk or makes a change durable. Reads are not counted.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Op {
    /// A file was created.
    Create(PathBuf),
    /// A directory was created.
    CreateDir(PathBuf),
    /// A file was renamed.
    Rename(PathBuf, PathBuf),
    /// A file was removed.
    Remove(PathBuf),
    /// Bytes were written. The path is the one the file was opened by.
    Write {
        /// The file.
        path: PathBuf,
        /// The offset of the write, in bytes.
        offset: u64,
        /// The length of the write, in bytes.
        len: usize,
    },
    /// A file's length was set.
    SetLen(PathBuf, u64),
    /// A file was fsynced.
    Sync(PathBuf, SyncPoint),
    /// A directory was fsynced.
    SyncDir(PathBuf, SyncPoint),
}

/// A fault to inject into one operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The operation fails with `StorageFull` and changes nothing.
    NoSpace,
    /// The operation fails with an I/O error. A write changes nothing; an fsync drops the dirty data.
    Io,
}

/// The content, fault schedule and counters that all handles of one simulated disk share.
struct State {
    nodes: BTreeMap<Inode, Node>,
    next_inode: u64,
    rng: SmallRng,
    /// All operations so far. The index of an operation is its number.
    ops: Vec<Op>,
    /// The running hash that [`SimDisk::trace`] returns.
    trace: DefaultHasher,
    /// The number of the operation during which the machine crashes.
    crash_at: Option<u64>,
    crashed: bool,
    /// The sync points at which an fsync does nothing.
    skipped: BTreeSet<SyncPoint>,
    /// The number of fsyncs at each sync point.
    syncs: BTreeMap<SyncPoint, u64>,
    /// The faults still to be injected, by operation number.
    faults: BTreeMap<u64, Fault>,
    capacity_bytes: Option<u64>,
    throttle: Option<Throttle>,
    counts: Counts,
    /// Each open file has a clone.
    open_files: Arc<()>,
}

/// What an inode refers to.
#[derive(Clone)]
enum Node {
    File(FileContent),
    Folder(Folder),
}

const ROOT: Inode = Inode(0);

impl SimDisk {
    /// Creates an empty disk. The seed determines which data survives a failed fsync.
    pub fn new(seed: u64) -> SimDisk {
        let nodes = BTreeMap::from([(ROOT, Node::Folder(Folder::default()))]);
        SimDisk(Arc::new(Mutex::new(State {
            nodes,
            next_inode: 1,
            rng: SmallRng::seed_from_u64(seed),
            ops: Vec::new(),
            trace: DefaultHasher::new(),
            crash_at: None,
            crashed: false,
            skipped: BTreeSet::new(),
            syncs: BTreeMap::new(),
            faults: BTreeMap::new(),
            capacity_bytes: None,
            throttle: None,
            counts: Counts::default(),
            open_files: Arc::default(),
        })))
    }

    /// Schedules a crash during operation number `op` (counted from 0). That operation may take effect like any change
    /// that was not fsynced. It and all later operations, reads included, fail with [`Crashed`].
    pub fn crash_at(&self, op: u64) {
        self.0.lock().crash_at = Some(op);
    }

    /// Crashes between two operations: all later operations fail with [`Crashed`].
    pub fn crash_now(&self) {
        self.0.lock().crashed = true;
    }

    /// Whether the operation scheduled with [`SimDisk::crash_at`] was reached, and the machine crashed in it.
    pub fn reached_crash_point(&self) -> bool {
        let state = self.0.lock();
        state.crash_at.is_some_and(|op| (state.ops.len() as u64) > op)
    }

    /// Whether the machine has crashed.
    pub fn has_crashed(&self) -> bool {
        self.0.lock().crashed
    }

    /// Returns the disk as it would be found after a power failure now. `seed` determines which of the changes that
    /// were not fsynced survive. Skipped sync points and the capacity carry over, counters restart at zero, and other
    /// faults are cleared. `self` is unchanged, so one history can be continued in several ways.
    pub fn after_crash(&self, seed: u64) -> SimDisk {
        let old = self.0.lock();
        let mut rng = SmallRng::seed_from_u64(seed);
        let crash_model = CrashModel::draw(&mut rng);
        let mut nodes = BTreeMap::new();
        let mut reached = vec![ROOT];
        while let Some(inode) = reached.pop() {
            // The lookup cannot fail: an inode is dropped only by being unreachable in this traversal.
            let found = match &old.nodes[&inode] {
                Node::File(content) => Node::File(content.after_crash(&crash_model, &mut rng)),
                Node::Folder(folder) => {
                    let found = folder.after_crash(&crash_model, &mut rng);
                    reached.extend(found.entries.values().filter(|child| !nodes.contains_key(*child)));
                    Node::Folder(found)
                }
            };
            nodes.insert(inode, found);
        }
        let disk = SimDisk::new(seed);
        {
            let mut new = disk.0.lock();
            new.nodes = nodes;
            new.next_inode = old.next_inode;
            new.skipped.clone_from(&old.skipped);
            new.capacity_bytes = old.capacity_bytes;
        }
        disk
    }

    /// Returns the disk as the next process would find it if this process were killed and the machine kept running:
    /// nothing is lost, and nothing is more durable than before. In other respects this is like
    /// [`SimDisk::after_crash`].
    pub fn after_kill(&self, seed: u64) -> SimDisk {
        let old = self.0.lock();
        let disk = SimDisk::new(seed);
        {
            let mut new = disk.0.lock();
            new.nodes.clone_from(&old.nodes);
            new.next_inode = old.next_inode;
            new.skipped.clone_from(&old.skipped);
            new.capacity_bytes = old.capacity_bytes;
        }
        disk
    }

    /// Makes every fsync at `point` do nothing and report success.
    pub fn skip_sync(&self, point: SyncPoint) {
        self.0.lock().skipped.insert(point);
    }

    /// Injects a fault into operation number `op` (counted from 0).
    pub fn fail_op(&self, op: u64, fault: Fault) {
        self.0.lock().faults.insert(op, fault);
    }

    /// Limits the total size of the written blocks of all files; `None` removes the limit.
    pub fn set_capacity_bytes(&self, capacity: Option<u64>) {
        self.0.lock().capacity_bytes = capacity;
    }

    /// Gives the disk a speed. This crate has no clock, so each read, write and fsync passes its time to `occupy`, which
    /// must not call the disk. The speed does not carry over to the disk after a crash or a kill.
    pub fn set_speed(&self, speed: Speed, occupy: impl Fn(Duration) + Send + Sync + 'static) {
        self.0.lock().throttle = Some(Throttle { speed, occupy: Box::new(occupy) });
    }

    /// Returns the total size of the written blocks of all files that are still linked, in bytes.
    pub fn used_bytes(&self) -> u64 {
        self.0.lock().used_bytes()
    }

    /// Returns the bytes written since the disk was created.
    pub fn written_bytes(&self) -> u64 {
        self.0.lock().counts.written_bytes
    }

    /// Returns the bytes requested by reads since the disk was created.
    pub fn read_bytes(&self) -> u64 {
        self.0.lock().counts.read_bytes
    }

    /// Returns the reads, writes and fsyncs since the disk was created.
    pub fn counts(&self) -> Counts {
        self.0.lock().counts
    }

    /// Returns how many file descriptors are open.
    pub fn open_files(&self) -> usize {
        Arc::strong_count(&self.0.lock().open_files) - 1
    }

    /// Returns the number of operations so far, which is also the number of the next operation.
    pub fn op_count(&self) -> u64 {
        self.0.lock().ops.len() as u64
    }

    /// The operations so far.
    pub fn ops(&self) -> Vec<Op> {
        self.0.lock().ops.clone()
    }

    /// Returns the number of fsyncs so far at each sync point, skipped ones included.
    pub fn syncs(&self) -> BTreeMap<SyncPoint, u64> {
        self.0.lock().syncs.clone()
    }

    /// Returns a hash of all operations so far, including the bytes they wrote.
    pub fn trace(&self) -> u64 {
        self.0.lock().trace.finish()
    }

    /// Durably corrupts one bit of a file. Does nothing if that block was never written.
    pub fn flip_bit(&self, path: &Path, offset: u64, bit: u8) -> io::Result<()> {
        let mut state = self.0.lock();
        let inode = state.find(path)?;
        state.content_mut(inode)?.flip_bit(offset, bit);
        Ok(())
    }

    /// Paths and lengths of all files.
    pub fn files(&self) -> BTreeMap<PathBuf, u64> {
        let state = self.0.lock();
        let mut files = BTreeMap::new();
        state.walk(ROOT, &mut PathBuf::new(), &mut |path, content| {
            files.insert(path.to_owned(), content.len());
        });
        files
    }
}

impl fmt::Debug for SimDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimDisk").field("ops", &self.op_count()).finish_non_exhaustive()
    }
}

/// The outcome of an operation that has been counted.
enum OpOutcome {
    Perform,
    /// The machine crashes during the operation: the change is made, but the caller gets an error.
    PerformAndCrash,
    Fail(Fault),
}

impl State {
    fn check_not_crashed(&self) -> io::Result<()> {
        if self.crashed { Err(io::Error::other(Crashed)) } else { Ok(()) }
    }

    /// Spends the time of one operation on this many bytes.
    fn occupy(&self, bytes: usize) {
        if let Some(Throttle { speed, occupy }) = &self.throttle {
            occupy(speed.time_for(bytes));
        }
    }

    fn count_sync(&mut self, point: SyncPoint) {
        *self.syncs.entry(point).or_default() += 1;
        self.counts.syncs += 1;
        self.occupy(0);
    }

    /// Records an operation under the next number, and returns the outcome that is scheduled for that number.
    fn count(&mut self, op: Op) -> io::Result<OpOutcome> {
        self.check_not_crashed()?;
        let number = self.ops.len() as u64;
        op.hash(&mut self.trace);
        self.ops.push(op);
        if self.crash_at == Some(number) {
            self.crashed = true;
            return Ok(OpOutcome::PerformAndCrash);
        }
        Ok(self.faults.remove(&number).map_or(OpOutcome::Perform, OpOutcome::Fail))
    }

    /// Counts an operation and applies `change` unless a fault is injected.
    fn perform(&mut self, op: Op, change: impl FnOnce(&mut State)) -> io::Result<()> {
        match self.count(op)? {
            OpOutcome::Perform => {
                change(self);
                Ok(())
            }
            OpOutcome::PerformAndCrash => {
                change(self);
                Err(io::Error::other(Crashed))
            }
            OpOutcome::Fail(fault) => Err(fault.error()),
        }
    }

    fn find(&self, path: &Path) -> io::Result<Inode> {
        let mut inode = ROOT;
        for component in path.components() {
            let name = match component {
                Component::Normal(name) => {
                    name.to_str().ok_or_else(|| path_error(io::ErrorKind::InvalidFilename, path))?
                }
                Component::CurDir => continue,
                _ => return Err(path_error(io::ErrorKind::InvalidFilename, path)),
            };
            let Node::Folder(folder) = &self.nodes[&inode] else {
                return Err(path_error(io::ErrorKind::NotADirectory, path));
            };
            inode = *folder.entries.get(name).ok_or_else(|| path_error(io::ErrorKind::NotFound, path))?;
        }
        Ok(inode)
    }

    /// Returns the directory that contains `path`, and the name within it.
    fn find_parent(&self, path: &Path) -> io::Result<(Inode, String)> {
        let name = path.file_name().and_then(|name| name.to_str());
        let name = name.ok_or_else(|| path_error(io::ErrorKind::InvalidFilename, path))?;
        let parent = self.find(path.parent().unwrap_or(Path::new("")))?;
        match self.nodes[&parent] {
            Node::Folder(_) => Ok((parent, name.to_owned())),
            Node::File(_) => Err(path_error(io::ErrorKind::NotADirectory, path)),
        }
    }

    fn folder_mut(&mut self, inode: Inode) -> &mut Folder {
        match self.nodes.get_mut(&inode) {
            Some(Node::Folder(folder)) => folder,
            _ => unreachable!("the caller found a directory at {inode:?} under the same lock"),
        }
    }

    fn content(&self, inode: Inode) -> io::Result<&FileContent> {
        match self.nodes.get(&inode) {
            Some(Node::File(content)) => Ok(content),
            _ => Err(io::ErrorKind::IsADirectory.into()),
        }
    }

    fn content_mut(&mut self, inode: Inode) -> io::Result<&mut FileContent> {
        match self.nodes.get_mut(&inode) {
            Some(Node::File(content)) => Ok(content),
            _ => Err(io::ErrorKind::IsADirectory.into()),
        }
    }

    fn add(&mut self, node: Node) -> Inode {
        let inode = Inode(self.next_inode);
        self.next_inode += 1;
        self.nodes.insert(inode, node);
        inode
    }

    fn walk(&self, inode: Inode, path: &mut PathBuf, visit: &mut impl FnMut(&Path, &FileContent)) {
        match &self.nodes[&inode] {
            Node::File(content) => visit(path, content),
            Node::Folder(folder) => {
                for (name, child) in &folder.entries {
                    path.push(name);
                    self.walk(*child, path, visit);
                    path.pop();
                }
            }
        }
    }

    fn used_bytes(&self) -> u64 {
        let mut used = 0;
        self.walk(ROOT, &mut PathBuf::new(), &mut |_, content| used += content.allocated_bytes());
        used
    }

    fn total_bytes(&self) -> u64 {
        self.capacity_bytes.unwrap_or(u64::MAX / 2)
    }

    fn available_bytes(&self) -> u64 {
        self.capacity_bytes.map_or(u64::MAX / 2, |capacity| capacity.saturating_sub(self.used_bytes()))
    }
}

impl Fault {
    fn error(self) -> io::Error {
        match self {
            Fault::NoSpace => io::Error::new(io::ErrorKind::StorageFull, "injected: no space left on device"),
            Fault::Io => io::Error::other("injected: input/output error"),
        }
    }
}

fn path_error(kind: io::ErrorKind, path: &Path) -> io::Error {
    io::Error::new(kind, format!("`{}`: {kind}", path.display()))
}
