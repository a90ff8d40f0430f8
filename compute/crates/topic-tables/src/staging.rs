//! Lets `COPY … TO` write beside its target, so that a statement that fails or is cancelled leaves the target as it was.

use std::fs::{self, File};
use std::io;
use std::path::{self, Path, PathBuf};

use tempfile::TempDir;
use url::Url;

use crate::error::{ErrorKind, QueryError};

/// A hidden directory on the target's file system. Dropping it deletes it.
pub(crate) struct Staging {
    directory: TempDir,
    /// The directory that receives the files.
    home: PathBuf,
}

impl Staging {
    /// Replaces `target`, which names a file or a directory, with the URL of its counterpart in a new staging directory.
    pub(crate) fn redirect(target: &mut String) -> Result<Self, QueryError> {
        let (staging, url) = Self::create(target).map_err(|error| cannot_write(Path::new(target), &error))?;
        *target = url.into();
        Ok(staging)
    }

    fn create(target: &str) -> io::Result<(Self, Url)> {
        let not_local = || io::Error::other("it is not the name of a local file or directory");
        let path = match Url::parse(target) {
            Ok(url) if url.scheme() == "file" => url.to_file_path().map_err(|()| not_local())?,
            Ok(url) if url.has_authority() => return Err(not_local()),
            Ok(_) | Err(_) => path::absolute(target)?,
        };
        let (home, name) = match path.parent().zip(path.file_name()) {
            Some((parent, name)) if !target.ends_with('/') && !path.is_dir() => (parent, Some(name)),
            Some(_) | None => (&*path, None),
        };
        fs::create_dir_all(home)?;
        // A URL cannot have `..` in its path.
        let home = home.canonicalize()?;
        let directory = tempfile::Builder::new().prefix(".hulse-sql-").tempdir_in(&home)?;
        let url = match name {
            Some(name) => Url::from_file_path(directory.path().join(name)),
            None => Url::from_directory_path(directory.path()),
        };
        Ok((Staging { directory, home }, url.map_err(|()| not_local())?))
    }

    /// Moves the files into place. Each is complete and on the disk before it replaces an older one.
    pub(crate) fn publish(self) -> Result<(), QueryError> {
        move_into(self.directory.path(), &self.home).map_err(|error| cannot_write(&self.home, &error))
    }
}

fn move_into(directory: &Path, home: &Path) -> io::Result<()> {
    fs::create_dir_all(home)?;
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let (from, to) = (entry.path(), home.join(entry.file_name()));
        if from.is_dir() {
            move_into(&from, &to)?;
            continue;
        }
        let file = File::open(&from)?;
        if let Ok(older) = to.metadata() {
            file.set_permissions(older.permissions())?;
        }
        file.sync_all()?;
        fs::rename(from, to)?;
    }
    Ok(())
}

fn cannot_write(target: &Path, error: &io::Error) -> QueryError {
    QueryError::new(ErrorKind::Other, format!("cannot write to {}: {error}", target.display()))
}
