//! A folder's cookie, and whether the folder has ever held anything.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use bookkeeper_proto::Cookie;

/// Name of the file with the cookie.
const COOKIE_FILE: &str = "VERSION";
/// Where the original keeps its files below a configured folder.
const ORIGINALS_FOLDER: &str = "current";

/// One folder of the configuration.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Folder {
    /// As it stands in the configuration, and so in cookies.
    pub configured: String,
    /// Where this bookie keeps its files: a folder below the configured one, apart from the original's. So the original
    /// finds no cookie there and refuses to start, instead of starting as an empty bookie.
    pub home: PathBuf,
    /// Names in `home` that say nothing about whether it has held data: locks and marks of formats.
    pub ignored: &'static [&'static str],
}

/// What lies in a folder.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Found {
    /// Nothing: a new folder, or a wiped one.
    Empty,
    /// Files, but no cookie.
    NoCookie,
    /// A cookie. `is_bare`: there is nothing else, so it may be what a first start left that was cut short.
    Cookie { cookie: Cookie, is_bare: bool },
}

/// Why a folder cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum FolderError {
    #[error("cannot {doing} `{}`", path.display())]
    Io { doing: &'static str, path: PathBuf, source: io::Error },
    #[error("cannot read the cookie `{}`", path.display())]
    Unreadable { path: PathBuf, source: bookkeeper_proto::cookie::CookieError },
    #[error(
        "`{}` holds the files of an Apache BookKeeper bookie, which this program cannot read. To replace that bookie, let the others \
         take over its ledgers (`decommissionbookie`, which also deletes its cookie), then give this one empty folders",
        path.display()
    )]
    Originals { path: PathBuf },
}

impl Folder {
    /// Where the cookie lies.
    pub fn cookie_file(&self) -> PathBuf {
        self.home.join(COOKIE_FILE)
    }

    /// Looks; changes nothing.
    pub fn look(&self) -> Result<Found, FolderError> {
        let originals = Path::new(&self.configured).join(ORIGINALS_FOLDER);
        if names(&originals)?.next().is_some() {
            return Err(FolderError::Originals { path: originals });
        }
        let is_bare = names(&self.home)?
            .all(|name| name == COOKIE_FILE || self.ignored.iter().any(|ignored| name.starts_with(ignored)));
        let path = self.cookie_file();
        match fs::read(&path) {
            Ok(bytes) => match Cookie::decode(&bytes) {
                Ok(cookie) => Ok(Found::Cookie { cookie, is_bare }),
                Err(source) => Err(FolderError::Unreadable { path, source }),
            },
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                Ok(if is_bare { Found::Empty } else { Found::NoCookie })
            }
            Err(source) => Err(FolderError::Io { doing: "read", path, source }),
        }
    }

    /// Puts the cookie there, whole or not at all. Durable on return.
    pub fn stamp(&self, cookie: &Cookie) -> Result<(), FolderError> {
        let path = self.cookie_file();
        let new = path.with_extension("new");
        let write = || -> io::Result<()> {
            let mut file = disk::create_private_file(&new)?;
            file.write_all(cookie.encode().as_bytes())?;
            file.sync_all()?;
            fs::rename(&new, &path)?;
            File::open(&self.home)?.sync_all()
        };
        write().map_err(|source| FolderError::Io { doing: "write the cookie", path: path.clone(), source })
    }
}

/// A folder that is not there has no names in it.
fn names(folder: &Path) -> Result<impl Iterator<Item = String>, FolderError> {
    let entries = match fs::read_dir(folder) {
        Ok(entries) => Some(entries),
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Err(source) => return Err(FolderError::Io { doing: "list", path: folder.to_owned(), source }),
    };
    // An entry that cannot be read is there: it counts as data.
    Ok(entries
        .into_iter()
        .flatten()
        .map(|entry| entry.map_or_else(|_| "?".to_owned(), |entry| entry.file_name().to_string_lossy().into_owned())))
}
