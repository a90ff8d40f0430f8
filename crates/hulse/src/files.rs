//! What standalone servers and bookies both do with the files of their directories.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

use bookie_server::HOME_FOLDER;
use bookie_server::cookies::Folder;

use crate::data_folder;

pub(crate) fn bookie_folder(configured: &str) -> Folder {
    let home = Path::new(configured).join(HOME_FOLDER);
    Folder { configured: configured.to_owned(), home, ignored: data_folder::HOUSEKEEPING_FILES }
}

/// Replaces a file atomically. Only its owner may read it, because it may have keys and credentials.
pub(crate) fn write_durably(path: &Path, content: &[u8]) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    let unfinished = path.with_added_extension("unfinished");
    let mut file = disk::create_private_file(&unfinished)?;
    file.write_all(content)?;
    file.sync_all()?;
    fs::rename(&unfinished, &path)?;
    File::open(path.parent().unwrap_or(&path))?.sync_all()
}
