//! The directories of a bookie. Each one is locked once for this process, even if it is configured for several
//! purposes.
//!
//! Each journal directory holds one log, to which entries are appended. Compaction moves them to the log's sorted tier:
//! files in a ledger directory in which entries are sorted by ledger. The cookie is a file in each directory that ties
//! it to this bookie.

use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bookie::LogFolder;
use bookie_server::HOME_FOLDER;
use bookie_server::cookies::Folder;
use bookkeeper_proto::{BookieId, Cookie};
use disk::Disk;
use hulse_config::Bookie as Keys;
use runtime::HashMap;
use thiserror::Error;
use tracing::{error, warn};

use crate::data_folder::DataFolderError;
use crate::files::bookie_folder;
use crate::machine::{Machine, OpenFolder};

/// The configured directories, all locked by this process.
pub(super) struct Folders {
    /// Journal, ledger and index directories, in this order, each path once.
    pub(super) all: Vec<Folder>,
    /// One log for each journal directory.
    pub(super) logs: Vec<LogFolder>,
    locked: LockedFolders,
}

/// The locations of the sorted tiers.
pub(super) struct Tiers {
    /// The disk of each log's sorted tier. `None` means that the tier is in the log's own directory.
    pub(super) disks: Vec<Option<Arc<dyn Disk>>>,
    /// Whether any tier is on a different file system than its log.
    pub(super) on_separate_disks: bool,
}

/// The file next to a log that names the ledger directory of its sorted tier, as configured. It is written only once,
/// because adding ledger directories must not move the tier.
pub(super) const TIER_FILE: &str = "TIER";

/// The reason why the configured directories cannot be used.
#[derive(Debug, Error)]
pub(super) enum FoldersError {
    #[error("{key} must name at least one directory")]
    None { key: &'static str },
    #[error("{key} names `{folder}` twice")]
    Twice { key: &'static str, folder: String },
    #[error(
        "{key}: `{first}` and `{second}` are on the same file system, and allowMultipleDirsUnderSameDiskPartition=false"
    )]
    SameDisk { key: &'static str, first: String, second: String },
    #[error("cannot access `{folder}`")]
    Access { folder: String, source: std::io::Error },
    #[error(
        "`{}` records that the compacted data of this log is in `{tier}`, which is missing from ledgerDirectories: add it again",
        file.display()
    )]
    TierGone { file: PathBuf, tier: String },
    #[error(transparent)]
    Folder(#[from] DataFolderError),
}

impl Folders {
    /// Creates and locks the directories. With `without_lost`, journal directories that are unusable or have lost their
    /// cookie are passed to the storage as lost instead of causing an error.
    pub(super) fn open(keys: &Keys, machine: &dyn Machine, without_lost: bool) -> Result<Folders, FoldersError> {
        let mut locked = LockedFolders::default();
        let mut all: Vec<Folder> = Vec::new();
        let mut logs = Vec::new();
        for (key, folders) in [
            ("journalDirectories", journals(keys)),
            ("ledgerDirectories", &keys.ledger_directories.0),
            ("indexDirectories", &keys.index_directories.0),
        ] {
            check_names(key, folders)?;
            if !keys.allow_folders_on_same_disk && key != "indexDirectories" {
                check_disks(key, folders)?;
            }
            for configured in folders {
                let folder = bookie_folder(configured);
                let is_log = key == "journalDirectories";
                let taken = locked.lock(machine, configured);
                if is_log && without_lost && (taken.is_err() || !folder.cookie_file().exists()) {
                    let why = taken.err().map_or("its cookie is missing".to_owned(), |error| cli_tools::chain(&error));
                    error!(folder = configured, why, "journal directory is unusable; starting without it as requested");
                    logs.push(LogFolder { path: configured.clone(), disk: Err(why.into()) });
                    continue;
                }
                let (OpenFolder { disk, supports_direct }, is_new) = taken?;
                if is_new {
                    all.push(folder);
                }
                if is_log {
                    if !supports_direct {
                        warn!(
                            folder = configured,
                            "the file system does not support direct I/O; buffered writes use several times as much CPU"
                        );
                    }
                    logs.push(LogFolder { path: configured.clone(), disk: Ok(disk) });
                }
            }
        }
        Ok(Folders { all, logs, locked })
    }

    /// Returns the disk for each log's sorted tier. Journal and ledger directories are paired by their position in the
    /// configuration. Call this only after the cookie check, because it records the choice in the directories.
    pub(super) fn tiers(&mut self, keys: &Keys, machine: &dyn Machine) -> Result<Tiers, FoldersError> {
        let ledgers = &keys.ledger_directories.0;
        let mut tiers = Tiers { disks: Vec::new(), on_separate_disks: false };
        for (at, (journal, log)) in journals(keys).iter().zip(&self.logs).enumerate() {
            // A lost log has no tier that could be read.
            let Ok(log) = &log.disk else {
                tiers.disks.push(None);
                continue;
            };
            let tier = tier_of(journal, &ledgers[at % ledgers.len()], ledgers)?;
            let (OpenFolder { disk, .. }, _) = self.locked.lock(machine, &tier)?;
            let is_in_log_folder = Arc::ptr_eq(&disk, log);
            tiers.on_separate_disks |= !is_in_log_folder && device(journal)? != device(&tier)?;
            tiers.disks.push((!is_in_log_folder).then_some(disk));
        }
        Ok(tiers)
    }

    /// Returns a value that no copy of the directories has, on this machine or another.
    pub(super) fn fingerprint(&self) -> String {
        let first = self.all.first().and_then(|folder| std::fs::metadata(&folder.home).ok());
        match platform::machine::boot_id().zip(first) {
            Some((boot, found)) => format!("{boot}/{}/{}", found.dev(), found.ino()),
            None => runtime::random::uuid().to_string(),
        }
    }

    /// Returns the paths of all directories.
    pub(super) fn paths(&self) -> Vec<PathBuf> {
        self.all.iter().map(|folder| folder.home.clone()).collect()
    }
}

/// Builds the cookie that the configuration describes.
pub(crate) fn cookie(keys: &Keys, bookie: &BookieId, instance_id: Option<String>) -> Cookie {
    let index = &keys.index_directories.0;
    Cookie {
        bookie: bookie.clone(),
        journal_folders: journals(keys).to_vec(),
        ledger_folders: keys.ledger_directories.0.clone(),
        index_folders: (!index.is_empty()).then(|| index.clone()),
        instance_id,
    }
}

/// Whether a bookie has ever started in one of the journal directories.
pub(crate) fn has_cookie(keys: &Keys) -> bool {
    journals(keys).iter().any(|configured| bookie_folder(configured).cookie_file().exists())
}

fn check_names(key: &'static str, folders: &[String]) -> Result<(), FoldersError> {
    if folders.is_empty() && key != "indexDirectories" {
        return Err(FoldersError::None { key });
    }
    let twice = folders.iter().enumerate().find(|(at, folder)| folders[..*at].contains(folder));
    twice.map_or(Ok(()), |(_, folder)| Err(FoldersError::Twice { key, folder: folder.clone() }))
}

fn check_disks(key: &'static str, folders: &[String]) -> Result<(), FoldersError> {
    let mut devices: HashMap<u64, &String> = HashMap::default();
    for folder in folders {
        let access_error = |source| FoldersError::Access { folder: folder.clone(), source };
        disk::create_private_folder(Path::new(folder)).map_err(access_error)?;
        if let Some(first) = devices.insert(device(folder)?, folder) {
            return Err(FoldersError::SameDisk { key, first: first.clone(), second: folder.clone() });
        }
    }
    Ok(())
}

/// Returns the device id of the file system that holds a directory.
fn device(folder: &str) -> Result<u64, FoldersError> {
    let access_error = |source| FoldersError::Access { folder: folder.to_owned(), source };
    std::fs::metadata(folder).map(|found| found.dev()).map_err(access_error)
}

/// Returns `journalDirectories`, or the legacy `journalDirectory` if that is empty.
pub(super) fn journals(keys: &Keys) -> &[String] {
    if keys.journal_directories.0.is_empty() { &keys.journal_directory.0 } else { &keys.journal_directories.0 }
}

/// The directories that are locked so far, by canonical path.
#[derive(Default)]
struct LockedFolders {
    disks: HashMap<PathBuf, OpenFolder>,
}

impl LockedFolders {
    /// Locks a directory unless it is locked already. Returns its disk, and whether this call locked it.
    fn lock(&mut self, machine: &dyn Machine, folder: &str) -> Result<(OpenFolder, bool), FoldersError> {
        let home = Path::new(folder).join(HOME_FOLDER);
        let access_error = |source| FoldersError::Access { folder: folder.to_owned(), source };
        disk::create_private_folder(&home).map_err(access_error)?;
        let real = std::fs::canonicalize(&home).map_err(access_error)?;
        if let Some(disk) = self.disks.get(&real) {
            return Ok((disk.clone(), false));
        }
        let disk = machine.open_folder(&home)?;
        self.disks.insert(real, disk.clone());
        Ok((disk, true))
    }
}

/// Returns the ledger directory that was recorded for a log at its first start. If there is none, records and returns
/// `choice`.
fn tier_of(journal: &str, choice: &str, ledgers: &[String]) -> Result<String, FoldersError> {
    let file = Path::new(journal).join(HOME_FOLDER).join(TIER_FILE);
    let access_error = |source| FoldersError::Access { folder: file.display().to_string(), source };
    match std::fs::read_to_string(&file) {
        Ok(tier) if ledgers.contains(&tier) => Ok(tier),
        Ok(tier) => Err(FoldersError::TierGone { file, tier }),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            let new = file.with_extension("new");
            let write = || -> std::io::Result<()> {
                let mut chosen = disk::create_private_file(&new)?;
                chosen.write_all(choice.as_bytes())?;
                chosen.sync_all()?;
                std::fs::rename(&new, &file)?;
                std::fs::File::open(file.parent().unwrap_or(Path::new(".")))?.sync_all()
            };
            write().map_err(access_error)?;
            Ok(choice.to_owned())
        }
        Err(source) => Err(access_error(source)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_keeps_its_tier_when_folders_are_added() {
        let folder = tempfile::tempdir().unwrap();
        let journal = folder.path().display().to_string();
        std::fs::create_dir(folder.path().join(HOME_FOLDER)).unwrap();
        let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
        assert_eq!(tier_of(&journal, "/l1", &names(&["/l1"])).unwrap(), "/l1");
        assert_eq!(tier_of(&journal, "/l2", &names(&["/l1", "/l2"])).unwrap(), "/l1");
        let error = tier_of(&journal, "/l2", &names(&["/l2"])).unwrap_err().to_string();
        assert!(error.contains("is in `/l1`"), "{error}");
    }
}
