//! The disks that a standalone server has in addition to that of its data directory.
//!
//! Each holds a log of its own, where a bookie would have it. A file in the data directory lists these logs by their ids,
//! so a disk may move. Invariant: a log is listed before it gets an entry, and nothing is served without a listed log or
//! from an unlisted one.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use bookie::{Bookie, BookieConfig, LogFinding, identify_log};
use bookie_server::HOME_FOLDER;
use disk::RealDisk;
use thiserror::Error;
use tracing::{info, warn};

use crate::data_folder::{self, DataFolderError};
use crate::files::{bookie_folder, write_durably};
use crate::recovery_report;

/// A JSON list of pairs: the id of a log, and its last path. A relative path is inside the data directory.
pub(crate) const LIST_FILE: &str = "DISKS-1";

/// The directory of a new log until it is listed. An unlisted log under the usual name is another server's.
const NEW_LOG_FOLDER: &str = "new-log";

type Listed = (u64, PathBuf);

/// The added disks, all locked by this process.
#[derive(Clone, Default)]
pub(crate) struct AddedDisks {
    root: PathBuf,
    listed: Vec<Listed>,
    folders: Vec<Folder>,
}

#[derive(Clone)]
struct Folder {
    path: PathBuf,
    disk: Arc<RealDisk>,
    /// `None` for a new disk.
    log: Option<u64>,
}

#[derive(Debug, Error)]
pub(crate) enum DisksError {
    #[error(
        "the log that was in `{}` is missing: mount its disk, and name its directory in journalDirectories; to give up its messages for good, start the server with --accept-log-loss",
        .0.display()
    )]
    Missing(PathBuf),
    #[error(
        "`{}` holds data that does not belong to this data directory: check --data-dir and journalDirectories, or empty it if nothing in it is needed",
        .0.display()
    )]
    Foreign(PathBuf),
    #[error(
        "`{}` and `{}` are copies of one log: remove one from journalDirectories; a backup has all its logs inside",
        .0.display(), .1.display()
    )]
    Twice(PathBuf, PathBuf),
    #[error("cannot use `{}`", path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Folder(#[from] DataFolderError),
    #[error(transparent)]
    Log(#[from] bookie::OpenError),
}

impl AddedDisks {
    /// Locks the configured directories, and those that a backup has inside. The caller holds the lock of `root`. Other
    /// listed paths are not followed, because a copy of the data directory must not take the disks of its original.
    pub(crate) fn configured(root: &Path, paths: &[String], accepts_loss: bool) -> Result<Self, DisksError> {
        let listed = read_list(root)?;
        let inner = listed.iter().map(|(_, path)| path.clone()).filter(|path| path.is_relative());
        let mut all = Vec::from_iter(inner.filter(|path| home(root, path).exists()));
        for path in paths {
            all.push(absolute(Path::new(path))?);
        }
        Self::lock(root, listed, all, accepts_loss)
    }

    /// Locks the directories that the server used last, for commands that do not have its configuration.
    pub(crate) fn last_used(root: &Path) -> Result<Self, DisksError> {
        let listed = read_list(root)?;
        let paths = listed.iter().map(|(_, path)| path.clone()).collect();
        Self::lock(root, listed, paths, false)
    }

    fn lock(root: &Path, listed: Vec<Listed>, paths: Vec<PathBuf>, accepts_loss: bool) -> Result<Self, DisksError> {
        let mut disks = Self { root: absolute(root)?, listed, folders: Vec::new() };
        // Nothing is created before all logs are found: an empty directory may be the mount point of a missing disk.
        let (used, empty): (Vec<_>, Vec<_>) = paths.into_iter().partition(|path| home(root, path).exists());
        used.into_iter().try_for_each(|path| disks.add(path))?;
        if let Some(path) = disks.missing().next().filter(|_| !accepts_loss) {
            return Err(DisksError::Missing(root.join(path)));
        }
        empty.into_iter().try_for_each(|path| disks.add(path))?;
        Ok(disks)
    }

    fn add(&mut self, path: PathBuf) -> Result<(), DisksError> {
        let full = self.root.join(&path);
        let real = fs::canonicalize(&full).ok();
        if real.is_some() && self.paths().chain([self.root.clone()]).any(|known| fs::canonicalize(known).ok() == real) {
            return Ok(());
        }
        let disk = data_folder::open(&home(&self.root, &path), false)?;
        if let LogFinding::Number(new) = identify_log(&*disk, Path::new(NEW_LOG_FOLDER)).map_err(failed(&full))?
            && self.listed.iter().any(|(listed, _)| *listed == new)
        {
            finish_new_log(&disk)?;
        }
        let log = match identify_log(&*disk, &BookieConfig::default().folder).map_err(failed(&full))? {
            LogFinding::Number(log) if self.listed.iter().any(|(listed, _)| *listed == log) => Some(log),
            LogFinding::Empty if !bookie_folder(&full.to_string_lossy()).cookie_file().exists() => None,
            LogFinding::Number(_) | LogFinding::Empty | LogFinding::Unreadable => {
                return Err(DisksError::Foreign(full));
            }
        };
        if let Some(first) = self.folders.iter().find(|folder| log.is_some() && folder.log == log) {
            return Err(DisksError::Twice(self.root.join(&first.path), full));
        }
        self.folders.push(Folder { path, disk, log });
        Ok(())
    }

    /// The last paths of the logs that were not found.
    pub(crate) fn missing(&self) -> impl Iterator<Item = &PathBuf> {
        let is_missing = |(log, _): &&Listed| self.folders.iter().all(|folder| folder.log != Some(*log));
        self.listed.iter().filter(is_missing).map(|(_, path)| path)
    }

    /// The absolute paths of the directories.
    pub(crate) fn paths(&self) -> impl Iterator<Item = PathBuf> {
        self.folders.iter().map(|folder| self.root.join(&folder.path))
    }

    pub(crate) fn disks(&self) -> impl ExactSizeIterator<Item = &Arc<RealDisk>> {
        self.folders.iter().map(|folder| &folder.disk)
    }

    /// The ids of the logs that were found.
    pub(crate) fn logs(&self) -> impl Iterator<Item = u64> {
        self.folders.iter().filter_map(|folder| folder.log)
    }

    /// Opens or creates the logs, and durably makes them the listed ones.
    pub(crate) fn open_logs(&self, config: &BookieConfig) -> Result<Vec<Bookie>, DisksError> {
        let (mut logs, mut list) = (Vec::new(), Vec::new());
        let mut created = self.listed.clone();
        for Folder { path, disk, log: found } in &self.folders {
            let id = if let Some(id) = *found {
                id
            } else {
                let id = begin_new_log(disk, config)?;
                created.push((id, path.clone()));
                write_list(&self.root, &created)?;
                finish_new_log(disk)?;
                info!(folder = %path.display(), "disk added");
                id
            };
            let (log, recovered) = Bookie::open(config.clone(), disk.clone())?;
            recovery_report::report(&recovered, "subscriptions stop where messages may be missing");
            list.push((id, path.clone()));
            logs.push(log);
        }
        for path in self.missing() {
            warn!(folder = %path.display(), "continuing despite data loss, as requested");
        }
        if list != created {
            write_list(&self.root, &list)?;
        }
        if !list.is_empty() {
            data_folder::mark_added_disks(&self.root)?;
        }
        Ok(logs)
    }

    /// Deletes the logs, and unlocks their directories.
    pub(crate) fn wipe(self) -> Result<(), DisksError> {
        self.disks().try_for_each(|disk| data_folder::remove_all(disk.root()).map_err(failed(disk.root())))
    }
}

/// Creates an empty log, and returns its id. One from an interrupted start is replaced: another server may list it.
fn begin_new_log(disk: &Arc<RealDisk>, config: &BookieConfig) -> Result<u64, DisksError> {
    let folder = disk.root().join(NEW_LOG_FOLDER);
    if folder.exists() {
        fs::remove_dir_all(&folder).map_err(failed(&folder))?;
    }
    let config = BookieConfig { folder: NEW_LOG_FOLDER.into(), prefill: false, ..config.clone() };
    let (log, _) = Bookie::open_with_segment(config, disk.clone(), disk.clone())?;
    log.close();
    Ok(log.end().ok_or_else(|| failed(&folder)(io::Error::other("no segment can be created")))?.log)
}

/// Gives a listed log its usual name, which becomes durable when the log is opened.
fn finish_new_log(disk: &RealDisk) -> Result<(), DisksError> {
    let folder = disk.root().join(BookieConfig::default().folder);
    // A log whose segments were given up may have left its free files.
    if identify_log(disk, &BookieConfig::default().folder).map_err(failed(&folder))? == LogFinding::Empty {
        let entries = fs::read_dir(&folder).into_iter().flatten().flatten().map(|entry| entry.path());
        let mut free = entries.filter(|file| file.extension().is_some_and(|kind| kind == "free"));
        free.try_for_each(fs::remove_file).map_err(failed(&folder))?;
    }
    fs::rename(disk.root().join(NEW_LOG_FOLDER), &folder).map_err(failed(&folder))
}

/// Creates and lists a directory for each of these logs inside the backup `root`.
pub(crate) fn create_inside(root: &Path, logs: impl Iterator<Item = u64>) -> Result<Vec<Arc<RealDisk>>, DisksError> {
    let list = Vec::from_iter(logs.zip(1..).map(|(log, number)| (log, PathBuf::from(format!("disks/{number}")))));
    write_list(root, &list)?;
    list.iter().map(|(_, path)| Ok(data_folder::open(&home(root, path), false)?)).collect()
}

fn home(root: &Path, path: &Path) -> PathBuf {
    root.join(path).join(HOME_FOLDER)
}

pub(crate) fn absolute(path: &Path) -> Result<PathBuf, DisksError> {
    Ok(std::path::absolute(path).map_err(failed(path))?.components().collect())
}

fn read_list(root: &Path) -> Result<Vec<Listed>, DisksError> {
    let file = root.join(LIST_FILE);
    match fs::read(&file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound && !data_folder::has_added_disks(root)? => Ok(Vec::new()),
        read => read.and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)).map_err(failed(&file)),
    }
}

fn write_list(root: &Path, list: &[Listed]) -> Result<(), DisksError> {
    let file = root.join(LIST_FILE);
    let encoded = serde_json::to_vec(list).map_err(io::Error::from);
    encoded.and_then(|bytes| write_durably(&file, &bytes)).map_err(failed(&file))
}

fn failed(path: &Path) -> impl FnOnce(io::Error) -> DisksError {
    |source| DisksError::Io { path: path.to_owned(), source }
}
