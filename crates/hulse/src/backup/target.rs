//! The target directory of a backup: its creation, completion and cleanup.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

use disk::RealDisk;
use tracing::warn;

use super::BackupError;
use crate::data_folder;

/// Only the owner may read messages.
const FOLDER_MODE: u32 = 0o700;
const FILE_MODE: u32 = 0o600;

/// A directory into which a backup is being written. If it is dropped before [`Target::finish`], the partial copy is
/// removed.
pub(super) struct Target {
    folder: Folder,
    /// Holds the directory's lock until the backup is complete or has been removed.
    disk: RealDisk,
}

/// The guard that removes an incomplete backup when it is dropped.
struct Folder {
    root: PathBuf,
    /// Whether the backup created the directory, which is then removed together with an incomplete copy.
    is_new: bool,
    is_complete: bool,
}

impl Target {
    /// Claims a new or empty directory for a backup of `source`, and marks it as unfinished.
    pub(super) fn begin(source: &Path, root: &Path) -> Result<Target, BackupError> {
        let failed = |tried| move |source| BackupError::Io { tried, path: root.to_owned(), source };
        if data_folder::is_unfinished(root) {
            return Err(BackupError::Unfinished { target: root.to_owned() });
        }
        let is_new = match data_folder::names_in(root).map(|names| names.is_empty()) {
            Ok(false) => return Err(BackupError::NotEmpty { target: root.to_owned() }),
            Ok(true) => false,
            Err(error) if error.kind() == io::ErrorKind::NotFound => true,
            Err(error) => return Err(failed("list the directory")(error)),
        };
        let parent = root.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
        if is_new && !parent.is_dir() {
            return Err(BackupError::NoParent { target: root.to_owned(), parent: parent.to_owned() });
        }
        let resolved = fs::canonicalize(if is_new { parent } else { root }).map_err(failed("resolve the directory"))?;
        if resolved.starts_with(fs::canonicalize(source).map_err(failed("resolve the data directory for"))?) {
            return Err(BackupError::Inside { target: root.to_owned(), root: source.to_owned() });
        }
        if is_new {
            DirBuilder::new().mode(FOLDER_MODE).create(root).map_err(failed("create the directory"))?;
            File::open(parent).and_then(|parent| parent.sync_all()).map_err(failed("fsync the parent directory of"))?;
        } else {
            let mode = Permissions::from_mode(FOLDER_MODE);
            fs::set_permissions(root, mode).map_err(failed("restrict the permissions of the directory"))?;
        }
        if let Err(error) = data_folder::begin_copy(source, root) {
            if is_new {
                // This fails if another process is writing to the directory.
                let _ = fs::remove_dir(root);
            }
            return Err(match error.kind() {
                io::ErrorKind::AlreadyExists => BackupError::Unfinished { target: root.to_owned() },
                _ => failed("begin a copy in")(error),
            });
        }
        let folder = Folder { root: root.to_owned(), is_new, is_complete: false };
        let disk = RealDisk::open(root)?;
        Ok(Target { folder, disk })
    }

    pub(super) fn disk(&self) -> &RealDisk {
        &self.disk
    }

    /// Turns the copy into a valid data directory. Its files must already be durable.
    pub(super) fn finish(mut self) -> Result<(), BackupError> {
        let Folder { root, is_complete, .. } = &mut self.folder;
        let ended = restrict_permissions(root).and_then(|()| data_folder::end_copy(root));
        ended.map_err(|source| BackupError::Io { tried: "finish the copy", path: root.clone(), source })?;
        *is_complete = true;
        Ok(())
    }
}

fn restrict_permissions(folder: &Path) -> io::Result<()> {
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        if entry.file_name() == data_folder::LOST_AND_FOUND {
            continue;
        }
        let is_folder = entry.file_type()?.is_dir();
        if is_folder {
            restrict_permissions(&entry.path())?;
        }
        let mode = if is_folder { FOLDER_MODE } else { FILE_MODE };
        fs::set_permissions(entry.path(), Permissions::from_mode(mode))?;
    }
    Ok(())
}

impl Drop for Folder {
    fn drop(&mut self) {
        if self.is_complete {
            return;
        }
        let removed = data_folder::discard_copy(&self.root)
            .and_then(|()| if self.is_new { fs::remove_dir(&self.root) } else { Ok(()) });
        if let Err(error) = removed {
            warn!(folder = %self.root.display(), %error, "cannot remove an unfinished backup; delete the directory manually");
        }
    }
}
