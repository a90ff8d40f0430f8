//! Locks a data directory, and checks that this version supports its format.

use std::fs::{self, DirEntry, File};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use disk::{OpenDiskError, RealDisk};
use thiserror::Error;

/// The file that names the directory's format. It is a separate file so that the directory can be identified before
/// anything in it is opened.
const FORMAT_FILE: &str = "FORMAT";
/// First words of [`FORMAT_FILE`]; the number that follows is the version of the layout.
const FORMAT_NAME: &str = "hulse data folder";
/// The layout of a standalone server's directory, and of each directory of a bookie.
const FORMAT_VERSION: u32 = 1;
/// The layout of a node's directory, which has that of its bookie inside.
const NODE_VERSION: u32 = 2;
/// The layout of a standalone server that has [added disks](crate::added_disks). It is the newest that this version reads.
const DISKS_VERSION: u32 = 3;
/// The name of [`FORMAT_FILE`] while a backup is being written to the directory. An incomplete backup must not look
/// like a data directory.
const UNFINISHED_FILE: &str = "UNFINISHED-COPY";
/// The empty file with which a backup, or an operator, marks a directory as a copy. Another meaning needs another name.
const COPY_FILE: &str = "COPY";
/// The lock file that [`RealDisk`] creates to hold the directory for this process.
const LOCK_FILE: &str = "LOCK";
/// The directory that `mkfs` creates at the top of an ext4 file system. Usually only root can read it.
pub(crate) const LOST_AND_FOUND: &str = "lost+found";

/// The reason why a directory was rejected. Nothing in it was changed.
#[derive(Debug, Error)]
pub(crate) enum DataFolderError {
    #[error(transparent)]
    Unusable(#[from] OpenDiskError),
    #[error(
        "{} is not empty and is not a hulse data directory (no {FORMAT_FILE} file): it holds {}; choose an empty directory with --data-dir or the corresponding configuration key",
        root.display(), first_names(names)
    )]
    Foreign { root: PathBuf, names: Vec<String> },
    #[error(
        "{} is a backup that was not finished: delete it, and take a new one with `hulse backup`",
        root.display()
    )]
    Unfinished { root: PathBuf },
    #[error(
        "`{}` is corrupt: restore it from a backup (it must contain the line `{FORMAT_NAME} {FORMAT_VERSION}`, with {NODE_VERSION} on a node and {DISKS_VERSION} with added disks), or choose an empty directory",
        file.display()
    )]
    BadFormat { file: PathBuf },
    #[error(
        "the data directory {} has format version {found}, but this version of hulse reads up to {DISKS_VERSION}; run the newer hulse that wrote it",
        root.display()
    )]
    Newer { root: PathBuf, found: u32 },
    #[error("{} belongs to a node of a cluster: start it with `hulse node`", root.display())]
    OfNode { root: PathBuf },
    #[error(
        "{} belongs to a standalone server: make it the first node with `hulse node grow`, or choose an empty directory",
        root.display()
    )]
    OfStandalone { root: PathBuf },
    #[error("cannot use the data directory {}", root.display())]
    Io { root: PathBuf, source: io::Error },
}

fn first_names(names: &[String]) -> String {
    const SHOWN: usize = 5;
    let first = Vec::from_iter(names.iter().take(SHOWN).map(|name| format!("{name:?}"))).join(", ");
    if names.len() > SHOWN { format!("{first} and {} more", names.len() - SHOWN) } else { first }
}

/// Name prefixes of the files that a directory contains before any data is stored in it.
pub(crate) const HOUSEKEEPING_FILES: &[&str] = &[LOCK_FILE, FORMAT_FILE, "direct-io.probe"];

/// Locks the directory for this process, creating it if needed. With `wipe`, the data of earlier runs is removed first.
/// A directory that is not a Hulse data directory is never wiped.
pub(crate) fn open(root: &Path, wipe: bool) -> Result<Arc<RealDisk>, DataFolderError> {
    let io = |source| DataFolderError::Io { root: root.to_owned(), source };
    check_format(root)?;
    let disk = RealDisk::open(root)?;
    if wipe {
        remove_all(root).map_err(io)?;
    }
    if !root.join(FORMAT_FILE).exists() {
        write_format(root, FORMAT_VERSION).map_err(io)?;
    }
    Ok(Arc::new(disk))
}

/// Checks that the directory is a node's, or makes an empty one that. The node's bookie takes the lock.
pub(crate) fn claim_for_node(root: &Path) -> Result<(), DataFolderError> {
    match is_of_node(root)? {
        true => Ok(()),
        false if root.join(FORMAT_FILE).exists() => Err(DataFolderError::OfStandalone { root: root.to_owned() }),
        false => give_to_node(root),
    }
}

pub(crate) fn is_of_node(root: &Path) -> Result<bool, DataFolderError> {
    match check_format(root) {
        Err(DataFolderError::OfNode { .. }) => Ok(true),
        other => other.map(|()| false),
    }
}

/// Durably marks the directory as a node's, which no standalone server of any version opens.
pub(crate) fn give_to_node(root: &Path) -> Result<(), DataFolderError> {
    let written = disk::create_private_folder(root).and_then(|()| write_format(root, NODE_VERSION));
    written.map_err(|source| DataFolderError::Io { root: root.to_owned(), source })
}

/// Checks that the directory is a data directory that this version supports, or that it can become one.
pub(crate) fn check_format(root: &Path) -> Result<(), DataFolderError> {
    let io = |source| DataFolderError::Io { root: root.to_owned(), source };
    match fs::read(root.join(FORMAT_FILE)) {
        Ok(bytes) => match version_of(&bytes) {
            Some(NODE_VERSION) => Err(DataFolderError::OfNode { root: root.to_owned() }),
            Some(found) if found > DISKS_VERSION => Err(DataFolderError::Newer { root: root.to_owned(), found }),
            Some(1..) => Ok(()),
            Some(0) | None => Err(DataFolderError::BadFormat { file: root.join(FORMAT_FILE) }),
        },
        Err(error) if error.kind() == io::ErrorKind::NotFound && is_unfinished(root) => {
            Err(DataFolderError::Unfinished { root: root.to_owned() })
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            // A first start that was killed before it wrote the format file leaves only the lock file.
            let mut names = match names_in(root) {
                Ok(names) => names,
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
                Err(error) => return Err(io(error)),
            };
            names.retain(|name| name != LOCK_FILE && !name.starts_with(FORMAT_FILE));
            if names.is_empty() { Ok(()) } else { Err(DataFolderError::Foreign { root: root.to_owned(), names }) }
        }
        Err(error) => Err(io(error)),
    }
}

/// Returns the sorted names in a directory, without what a new file system or a new volume of a container has.
pub(crate) fn names_in(root: &Path) -> io::Result<Vec<String>> {
    // The files that `fsck` has put there may be those of a data directory, which must not seem to be new.
    let is_of_mkfs = |entry: &DirEntry| {
        // Each directory in it adds a link, which can be seen without permission to list it.
        let has_no_folders = || entry.metadata().is_ok_and(|found| found.is_dir() && found.nlink() <= 2);
        let has_no_files = || match fs::read_dir(entry.path()) {
            Ok(mut files) => files.next().is_none(),
            Err(error) => {
                tracing::info!(folder = %entry.path().display(), %error, "cannot check for files that fsck has recovered");
                true
            }
        };
        entry.file_name() == LOST_AND_FOUND && has_no_folders() && has_no_files()
    };
    let entries: Vec<DirEntry> = fs::read_dir(root)?.collect::<io::Result<_>>()?;
    let others =
        entries.iter().filter(|entry| !is_of_mkfs(entry) && !crate::container::is_link_of_image(&entry.path()));
    let mut names = Vec::from_iter(others.map(|entry| entry.file_name().to_string_lossy().into_owned()));
    names.sort();
    Ok(names)
}

fn version_of(format: &[u8]) -> Option<u32> {
    String::from_utf8_lossy(format).strip_prefix(FORMAT_NAME)?.trim().parse().ok()
}

pub(crate) fn has_added_disks(root: &Path) -> Result<bool, DataFolderError> {
    let format = fs::read(root.join(FORMAT_FILE));
    let format = format.map_err(|source| DataFolderError::Io { root: root.to_owned(), source })?;
    Ok(version_of(&format) == Some(DISKS_VERSION))
}

/// Durably closes the directory to releases that would serve it without its added disks.
pub(crate) fn mark_added_disks(root: &Path) -> Result<(), DataFolderError> {
    if is_of_node(root)? || has_added_disks(root)? {
        return Ok(());
    }
    write_format(root, DISKS_VERSION).map_err(|source| DataFolderError::Io { root: root.to_owned(), source })
}

/// Writes the format file atomically.
fn write_format(root: &Path, version: u32) -> io::Result<()> {
    let path = root.join(FORMAT_FILE);
    let new = root.join(format!("{FORMAT_FILE}.new"));
    let mut file = disk::create_private_file(&new)?;
    writeln!(file, "{FORMAT_NAME} {version}")?;
    file.sync_all()?;
    fs::rename(&new, &path)?;
    File::open(root)?.sync_all()
}

/// Returns whether the directory holds a backup that is in progress or was interrupted.
pub(crate) fn is_unfinished(root: &Path) -> bool {
    root.join(UNFINISHED_FILE).exists()
}

/// Durably marks an empty directory as an unfinished backup of `source`. Fails with `AlreadyExists` if it is marked
/// already.
pub(crate) fn begin_copy(source: &Path, root: &Path) -> io::Result<()> {
    let format = fs::read(source.join(FORMAT_FILE))?;
    let path = root.join(UNFINISHED_FILE);
    let mut file = File::create_new(&path)?;
    let marked = file.write_all(&format).and_then(|()| file.sync_all()).and_then(|()| File::open(root)?.sync_all());
    if marked.is_err() {
        fs::remove_file(&path)?;
    }
    marked
}

/// Durably turns a backup into a data directory. Everything in it must be durable already, except for the directory
/// entries of `root` itself.
pub(crate) fn end_copy(root: &Path) -> io::Result<()> {
    disk::create_private_file(&root.join(COPY_FILE))?.sync_all()?;
    let folder = File::open(root)?;
    folder.sync_all()?;
    fs::rename(root.join(UNFINISHED_FILE), root.join(FORMAT_FILE))?;
    folder.sync_all()
}

pub(crate) fn has_copy_mark(root: &Path) -> Result<bool, DataFolderError> {
    root.join(COPY_FILE).try_exists().map_err(|source| DataFolderError::Io { root: root.to_owned(), source })
}

/// Removes the mark durably, so that it does not come back after a promotion.
pub(crate) fn remove_copy_mark(root: &Path) -> Result<(), DataFolderError> {
    let removed = fs::remove_file(root.join(COPY_FILE)).and_then(|()| File::open(root)?.sync_all());
    removed.map_err(|source| DataFolderError::Io { root: root.to_owned(), source })
}

/// Empties the directory of an unfinished backup. The marker file is removed last, so that any remains are still
/// recognized as unfinished.
pub(crate) fn discard_copy(root: &Path) -> io::Result<()> {
    let unfinished = root.join(UNFINISHED_FILE);
    if !unfinished.exists() {
        // The backup was complete, but its completion could not be made durable.
        fs::rename(root.join(FORMAT_FILE), &unfinished)?;
    }
    remove_all(root)?;
    remove_if_there(&root.join(LOCK_FILE))?;
    remove_if_there(&unfinished)
}

pub(crate) fn remove_all(root: &Path) -> io::Result<()> {
    for entry in fs::read_dir(root)? {
        let entry = entry?;
        // The format file is removed last: an interrupted wipe must leave a directory that is still recognized as a
        // data directory.
        if [LOCK_FILE, FORMAT_FILE, UNFINISHED_FILE, LOST_AND_FOUND].iter().any(|name| entry.file_name() == *name) {
            continue;
        }
        if entry.file_type()?.is_dir() {
            fs::remove_dir_all(entry.path())?;
        } else {
            fs::remove_file(entry.path())?;
        }
    }
    remove_if_there(&root.join(FORMAT_FILE))
}

fn remove_if_there(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_owner_is_refused_until_the_first_releases_the_lock() {
        let folder = tempfile::tempdir().unwrap();
        let first = open(folder.path(), false).unwrap();
        assert!(matches!(open(folder.path(), false), Err(DataFolderError::Unusable(OpenDiskError::InUse { .. }))));
        drop(first);
        open(folder.path(), false).unwrap();
    }

    #[test]
    fn foreign_and_newer_folders_are_refused_and_left_alone() {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("thesis.tex"), "x").unwrap();
        assert!(matches!(open(folder.path(), true), Err(DataFolderError::Foreign { .. })));
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);

        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join(FORMAT_FILE), "hulse data folder 7\n").unwrap();
        assert!(matches!(open(folder.path(), true), Err(DataFolderError::Newer { found: 7, .. })));
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    }

    #[test]
    fn the_top_of_a_new_file_system_counts_as_empty() {
        type Claim = fn(&Path) -> Result<(), DataFolderError>;
        let claims: [Claim; 3] =
            [|root| open(root, false).map(drop), |root| open(root, true).map(drop), claim_for_node];
        for claim in claims {
            let folder = tempfile::tempdir().unwrap();
            fs::create_dir(folder.path().join("lost+found")).unwrap();
            claim(folder.path()).unwrap();
            assert!(folder.path().join("lost+found").is_dir() && folder.path().join(FORMAT_FILE).exists());
        }
    }

    #[test]
    fn a_refusal_names_what_it_found() {
        let folder = tempfile::tempdir().unwrap();
        let refusal = || check_format(folder.path()).unwrap_err().to_string();
        fs::create_dir_all(folder.path().join("lost+found/#12")).unwrap();
        assert!(refusal().contains(r#"it holds "lost+found";"#), "{}", refusal());
        for name in [LOCK_FILE, "f", "e", "d", "c", "b", "a"] {
            fs::write(folder.path().join(name), "").unwrap();
        }
        assert!(refusal().contains(r#"it holds "a", "b", "c", "d", "e" and 2 more;"#), "{}", refusal());
    }

    #[test]
    fn a_changed_byte_of_the_format_is_refused_or_changes_nothing() {
        let folder = tempfile::tempdir().unwrap();
        let whole = format!("{FORMAT_NAME} {FORMAT_VERSION}\n").into_bytes();
        for at in 0..whole.len() {
            for byte in [0, b' ', b'+', b'0', b'5', b'x', 255] {
                let mut corrupt = whole.clone();
                corrupt[at] = byte;
                fs::write(folder.path().join(FORMAT_FILE), &corrupt).unwrap();
                let words = String::from_utf8_lossy(&corrupt);
                let number =
                    words.strip_prefix(FORMAT_NAME).map(|rest| rest.trim_start_matches([' ', '+', '0']).trim_end());
                let is_same = number == Some("1");
                assert_eq!(check_format(folder.path()).is_ok(), is_same, "{words:?}");
            }
        }
    }

    #[test]
    fn wiping_removes_what_a_former_run_left() {
        let folder = tempfile::tempdir().unwrap();
        drop(open(folder.path(), false).unwrap());
        fs::create_dir(folder.path().join("log")).unwrap();
        fs::write(folder.path().join("log/0.seg"), "x").unwrap();
        drop(open(folder.path(), true).unwrap());
        assert!(!folder.path().join("log").exists());
    }
}
