//! Checks and unpacks the ZIP archives in which code arrives: `.zip`, `.whl`, `.jar` and `.nar`.

use std::fs::{self, File};
use std::io::{self, BufReader, Read, Seek};
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use zip::ZipArchive;

const MAX_ENTRIES: usize = 200_000;
/// The most that one package may unpack to, including the archives inside it.
pub(crate) const MAX_UNPACKED_BYTES: u64 = 2 << 30;
/// Every entry costs at least a block of the file system.
const BLOCK_BYTES: u64 = 4096;

/// Why an archive is refused.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ArchiveError {
    #[error("the package is not a valid ZIP archive: {0}")]
    Format(#[from] zip::result::ZipError),
    #[error("the archive has the entry {0:?}, which leads out of its directory; use relative names without `..`")]
    Escapes(String),
    #[error("the archive has the entry {0:?}, which is a link or a special file; pack the file itself")]
    Link(String),
    #[error("the archive unpacks to more than {MAX_UNPACKED_BYTES} bytes or {MAX_ENTRIES} files")]
    TooLarge,
    #[error("the entry {0:?} of the archive is larger than it declares")]
    WrongSize(String),
    #[error("cannot unpack the archive: {0}")]
    Io(#[from] io::Error),
}

/// Reads what a Java archive says about its function or connectors. It blocks, and loads no class.
pub fn definition_in<T: DeserializeOwned + Default>(archive: &Path) -> Option<T> {
    let (mut archive, mut text) = (ZipArchive::new(BufReader::new(File::open(archive).ok()?)).ok()?, Vec::new());
    archive.by_name("META-INF/services/pulsar-io.yaml").ok()?.take(64 << 10).read_to_end(&mut text).ok()?;
    yaml_file::read(&text).ok()
}

/// Returns the archives in `directory` that have a definition, in the order of their file names.
pub async fn archives_in<T: DeserializeOwned + Default + Send + 'static>(directory: &Path) -> Vec<(PathBuf, T)> {
    let directory = directory.to_owned();
    crate::blocking(move || {
        let mut paths: Vec<PathBuf> =
            fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()).collect();
        paths.sort();
        paths.into_iter().filter_map(|path| definition_in(&path).map(|definition| (path, definition))).collect()
    })
    .await
}

/// Checks the names, kinds and declared sizes of all entries, and returns the names.
pub(crate) fn names(archive: impl Read + Seek) -> Result<Vec<String>, ArchiveError> {
    let mut budget = MAX_UNPACKED_BYTES;
    check(&mut ZipArchive::new(archive)?, &mut budget)
}

pub(crate) fn names_in_file(archive: &Path) -> Result<Vec<String>, ArchiveError> {
    names(BufReader::new(File::open(archive)?))
}

/// Unpacks `archive` below `into`, and subtracts its size from `budget`. If [`names`] refuses the archive, nothing is
/// written. `place` maps the name of an entry to its path, and must keep that below the directory.
pub(crate) fn unpack(
    archive: &Path,
    into: &Path,
    budget: &mut u64,
    place: fn(&str) -> String,
) -> Result<(), ArchiveError> {
    let mut archive = ZipArchive::new(BufReader::new(File::open(archive)?))?;
    for (index, name) in check(&mut archive, budget)?.into_iter().enumerate() {
        let (mut entry, path) = (archive.by_index(index)?, into.join(place(&name)));
        if entry.is_dir() {
            fs::create_dir_all(path)?;
            continue;
        }
        fs::create_dir_all(path.parent().unwrap_or(into))?;
        let mut file = File::create(&path)?;
        let declared = entry.size();
        if io::copy(&mut entry.by_ref().take(declared + 1), &mut file)? > declared {
            return Err(ArchiveError::WrongSize(name));
        }
        if entry.unix_mode().is_some_and(|mode| mode & 0o100 != 0) {
            file.set_permissions(std::os::unix::fs::PermissionsExt::from_mode(0o755))?;
        }
    }
    Ok(())
}

fn check(archive: &mut ZipArchive<impl Read + Seek>, budget: &mut u64) -> Result<Vec<String>, ArchiveError> {
    let count = archive.len();
    if count > MAX_ENTRIES {
        return Err(ArchiveError::TooLarge);
    }
    let checked_name = |index| {
        let entry = archive.by_index_raw(index)?;
        let name = entry.name()?.into_owned();
        if name.starts_with(['/', '\\']) || name.contains('\0') || name.split(['/', '\\']).any(|part| part == "..") {
            return Err(ArchiveError::Escapes(name));
        }
        // Some tools write no type, and Maven's write all bits for "no mode".
        let file_type = entry.unix_mode().unwrap_or(0) as libc::mode_t & libc::S_IFMT;
        if !matches!(file_type, 0 | libc::S_IFREG | libc::S_IFDIR | libc::S_IFMT) {
            return Err(ArchiveError::Link(name));
        }
        *budget = budget.checked_sub(entry.size().max(BLOCK_BYTES)).ok_or(ArchiveError::TooLarge)?;
        Ok(name)
    };
    (0..count).map(checked_name).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fuzz::sample_archive;

    /// Unpacks into a new directory, and returns the outcome and the directory's parent.
    fn unpacked(archive: &[u8], mut budget: u64) -> (Result<(), ArchiveError>, tempfile::TempDir) {
        let (file, parent) = (tempfile::NamedTempFile::new().unwrap(), tempfile::tempdir().unwrap());
        fs::write(&file, archive).unwrap();
        (unpack(file.path(), &parent.path().join("into"), &mut budget, str::to_owned), parent)
    }

    #[test]
    fn files_are_unpacked() {
        let (outcome, parent) = unpacked(&sample_archive(&[("a/b..c.py", b"x")]), 4096);
        outcome.unwrap();
        assert_eq!(fs::read(parent.path().join("into/a/b..c.py")).unwrap(), b"x");
    }

    #[test]
    fn nothing_of_a_refused_archive_is_written() {
        let mut link = zip::ZipWriter::new(io::Cursor::new(Vec::new()));
        link.add_symlink("link", "..", zip::write::SimpleFileOptions::default()).unwrap();
        let after_a_good_file = |name, content| sample_archive(&[("good", b""), (name, content)]);
        for (archive, expected) in [
            (after_a_good_file("../x", b""), "leads out"),
            (after_a_good_file("a/../../x", b""), "leads out"),
            (after_a_good_file("a\\..\\x", b""), "leads out"),
            (after_a_good_file("/x", b""), "leads out"),
            (after_a_good_file("bomb", &[0; 10_000]), "unpacks to more"),
            (link.finish().unwrap().into_inner(), "is a link"),
            (b"text".to_vec(), "not a valid ZIP"),
        ] {
            let (outcome, parent) = unpacked(&archive, 10_000);
            assert!(outcome.unwrap_err().to_string().contains(expected), "{expected}");
            assert_eq!(fs::read_dir(&parent).unwrap().count(), 0);
        }
    }

    #[test]
    fn an_entry_that_lies_about_its_size_is_cut_off() {
        let mut archive = sample_archive(&[("bomb", &[0; 100_000])]);
        let directory = archive.windows(4).position(|bytes| bytes == b"PK\x01\x02").unwrap();
        archive[directory + 24..][..4].copy_from_slice(&10u32.to_le_bytes());
        let (outcome, parent) = unpacked(&archive, 10_000);
        assert!(outcome.is_err());
        assert!(fs::metadata(parent.path().join("into/bomb")).map_or(0, |file| file.len()) <= 11);
    }
}
