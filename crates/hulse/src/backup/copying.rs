//! What is copied, in which order.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bookie::BookieReader;
use disk::{Disk, FileCopy, OpenMode, RealDisk, SyncPoint};
use hulse_config::memory::ByteSize;
use metadata::EmbeddedStore;

use super::target::Target;
use super::{BackupError, Progress, Report, now};
use crate::halves::{STORE_FOLDER, store_file};

/// Makes a copied file durable.
const SYNC_CONTENT: SyncPoint = SyncPoint("backup-content");
/// Makes the names of copied files durable.
const SYNC_NAMES: SyncPoint = SyncPoint("backup-names");

/// Stays free on the disk of the copy, which may be that of a server, too: one refuses messages when half of it is left.
const KEPT_BYTES: u64 = 128 << 20;
/// How often it is looked whether to go on, in copied bytes.
const LOOK_BYTES: u64 = 1 << 20;

/// Where everything durable lies in a data folder.
const FOLDERS: [&str; 3] = [STORE_FOLDER, "log", "sorted"];

/// The data of a server in this process.
pub(crate) struct Running {
    pub(crate) root: PathBuf,
    pub(crate) metadata: Arc<EmbeddedStore>,
    pub(crate) log: BookieReader,
}

impl Running {
    /// Copies the data as they are at one instant after the call, while the server goes on. Blocks. The length of the copy in bytes.
    pub(crate) fn copy(&self, target: &Path, report: Report<'_>) -> Result<u64, BackupError> {
        let target = Target::begin(&self.root, target)?;
        // The log is cut while no metadata are written. So the metadata name nothing that the log has not got to, and the log holds
        // nothing that the metadata have not heard of.
        let (metadata, mut log) = self.metadata.copy(|| self.log.copy())?;
        let folder = Path::new(STORE_FOLDER);
        let metadata_bytes = allocated_bytes(&self.root.join(store_file()))?;
        let failed = |source| BackupError::Io { tried: "copy the log of", path: self.root.clone(), source };
        let mut work = Work::begin(&target, metadata_bytes + log.bytes().map_err(failed)?, report)?;
        metadata.write(target.disk(), folder, &mut |bytes| work.advance(bytes))?;
        // Its pages also hold what only the database needs.
        work.copied = work.copied.max(metadata_bytes);
        let mut began = now();
        while let Some(bytes) = log.step(target.disk()).map_err(failed)? {
            work.advance(bytes).map_err(failed)?;
            // Publishers wait for the same disk, as a rule: half of the time it is theirs alone.
            std::thread::sleep(now().duration_since(began));
            began = now();
            if log.is_in_the_way() {
                return Err(BackupError::InTheWay { root: self.root.clone() });
            }
        }
        let copied = work.copied;
        target.finish()?;
        Ok(copied)
    }
}

/// Copies a data folder that no server runs on, file by file.
pub(super) fn copy_stopped(source: &RealDisk, target: &Path, report: Report<'_>) -> Result<u64, BackupError> {
    let target = Target::begin(source.root(), target)?;
    let failed = |path: &Path| {
        let path = source.full_path(path);
        move |source| BackupError::Io { tried: "copy", path, source }
    };
    let (mut folders, mut files) = (Vec::new(), Vec::new());
    for folder in FOLDERS.map(Path::new) {
        let names = match source.list(folder) {
            // Nothing was ever sorted.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            names => names.map_err(failed(folder))?,
        };
        target.disk().create_dir(folder).map_err(failed(folder))?;
        folders.push(folder);
        files.extend(names.iter().filter(|name| !is_left_over(name)).map(|name| folder.join(name)));
    }
    let lengths: Result<Vec<u64>, BackupError> =
        files.iter().map(|path| allocated_bytes(&source.full_path(path))).collect();
    let mut work = Work::begin(&target, lengths?.iter().sum(), report)?;
    for path in &files {
        copy_file(source, path, &mut work).map_err(failed(path))?;
    }
    for folder in folders {
        target.disk().sync_dir(folder, SYNC_NAMES).map_err(failed(folder))?;
    }
    let copied = work.copied;
    target.finish()?;
    Ok(copied)
}

fn copy_file(source: &RealDisk, path: &Path, work: &mut Work<'_>) -> io::Result<()> {
    let from = source.open(path, OpenMode::Direct)?;
    let to = work.target.disk().create(path, OpenMode::Direct)?;
    let file_bytes = from.len()?;
    let mut copy = FileCopy::new(from, to, file_bytes, file_bytes);
    while let Some(bytes) = copy.step(SYNC_CONTENT)? {
        work.advance(bytes)?;
    }
    Ok(())
}

/// What a stop leaves and the next start removes: freed segments, and whatever was not finished.
fn is_left_over(name: &str) -> bool {
    [".free", ".unfinished", ".new"].iter().any(|end| name.ends_with(end))
}

/// What the file takes on the disk: it may have holes.
fn allocated_bytes(path: &Path) -> Result<u64, BackupError> {
    let found = std::fs::metadata(path);
    let found = found.map_err(|source| BackupError::Io { tried: "measure", path: path.to_owned(), source })?;
    Ok((found.blocks() * 512).min(found.len()))
}

/// A copy that is being written.
struct Work<'a> {
    target: &'a Target,
    report: Report<'a>,
    total: u64,
    copied: u64,
    looked_at: u64,
}

impl<'a> Work<'a> {
    /// `total`: what will be written, in bytes.
    fn begin(target: &'a Target, total: u64, report: Report<'a>) -> Result<Work<'a>, BackupError> {
        let root = target.disk().root();
        let measured = target.disk().available_bytes();
        let failed = |source| BackupError::Io { tried: "measure the disk of", path: root.to_owned(), source };
        let available = measured.map_err(failed)?;
        if available < total + KEPT_BYTES {
            let [needed, available] = [total + KEPT_BYTES, available].map(ByteSize);
            return Err(BackupError::NoRoom { target: root.to_owned(), needed, available });
        }
        Ok(Work { target, report, total, copied: 0, looked_at: 0 })
    }

    /// So many bytes more are copied. An error if the copy is to end there.
    fn advance(&mut self, bytes: u64) -> io::Result<()> {
        self.copied += bytes;
        if self.copied - self.looked_at < LOOK_BYTES {
            return Ok(());
        }
        self.looked_at = self.copied;
        // Whoever else writes to that disk comes first.
        if self.target.disk().available_bytes()? < KEPT_BYTES {
            return Err(io::Error::new(io::ErrorKind::StorageFull, "the disk of the copy is running full"));
        }
        (self.report)(Progress { copied: self.copied, total: self.total })
    }
}
