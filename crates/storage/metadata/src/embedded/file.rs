//! The file of the embedded store: a header block followed by the redb database, accessed through the `Disk` interface.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use disk::{BLOCK, Disk, DiskFile, OpenMode};
use parking_lot::RwLock;
use redb::{Database, DatabaseError, StorageBackend};

use super::checksums::Checksums;
use super::{OpenError, quiet, sync_points, tables};

/// Name of the store's file in its directory.
pub const FILE: &str = "metadata.db";
/// Temporary name of a store that is being created. The file is renamed once it is complete.
const TEMP_FILE: &str = "metadata.db.new";

const MAGIC: &[u8; 8] = b"HULSEMD\n";
/// Version of the file format.
///
/// - 1: redb file format 3 after one header block, with the tables described in `tables` but no commit count.
/// - 2: adds the commit count and the close marker.
const FORMAT: u32 = 2;
/// Offset of the format version in the header block.
const FORMAT_AT: u64 = 8;
/// Offset of the close marker in the header block. Its 8 bytes hold [`Checksums::file_checksum`] after a clean shutdown, and 0
/// while the store is open.
const CLOSE_MARKER_AT: u64 = 16;
/// The value of the close marker while the store is open.
const OPEN: [u8; 8] = [0; 8];
/// Bytes of database pages kept in memory, for reading and for the transaction being written.
const CACHE_BYTES: usize = 6 << 20;

/// Writes the close marker, which shows the next process that the store was closed cleanly and gives the checksum of
/// the file.
pub(super) struct CloseMarker {
    file: Arc<dyn DiskFile>,
    checksums: Arc<RwLock<Checksums>>,
    /// Set if a write or fsync failed, in which case reads may return data that is not durable.
    failed: Arc<AtomicBool>,
}

impl CloseMarker {
    /// Writes the marker; call it after the database is closed. There is no fsync: if the marker is lost, the next
    /// start checks the store page by page.
    pub(super) fn write(&self) {
        if !self.failed.load(Ordering::Relaxed)
            && let Err(error) = self.file.write_all_at(&self.checksums.read().file_checksum(), CLOSE_MARKER_AT)
        {
            tracing::warn!(%error, "cannot mark the metadata store as closed; the next start takes longer");
        }
    }
}

/// Opens the store's database in directory `dir`, or creates it there.
pub(super) fn open(disk: &dyn Disk, dir: &Path) -> Result<(Database, CloseMarker), OpenError> {
    let path = dir.join(FILE);
    let full_path = disk.full_path(&path);
    let io = |doing: &'static str| {
        let path = full_path.clone();
        move |source| OpenError::Io { doing, path, source }
    };
    create_dir(disk, dir).map_err(io("create the directory of"))?;
    let names = disk.list(dir).map_err(io("list the directory of"))?;
    if names.iter().any(|name| name == TEMP_FILE) {
        // A process crashed while creating the store, before any write was acknowledged.
        disk.remove(&dir.join(TEMP_FILE)).map_err(io("remove the unfinished temporary file of"))?;
    }
    if !names.iter().any(|name| name == FILE) {
        return create(disk, dir, &path, &full_path);
    }
    let file = disk.open(&path, OpenMode::Write).map_err(io("open"))?;
    let header = check_header(&*file, &full_path)?;
    let checksums = Checksums::of(&*file, HEADER_BYTES).map_err(io("read"))?;
    let matches_close_marker = header.close_marker == checksums.file_checksum();
    let backend = Backend::new(file, checksums);
    if !matches_close_marker {
        match header.close_marker {
            OPEN => tracing::info!("metadata store was not closed cleanly: checking it"),
            _ => {
                tracing::warn!(file = %full_path.display(), "metadata store changed since it was closed (checksum mismatch): checking it")
            }
        }
        rewrite(&*backend.file).map_err(io("rewrite"))?;
        let head = backend.read(0, DATABASE_HEAD_BYTES).map_err(io("read"))?;
        let Some(flags) = flags_for_a_check(&head) else {
            return Err(OpenError::Corrupt { path: full_path, reason: "its database header is invalid".into() });
        };
        backend.write(FLAGS_AT as u64, &[flags]).map_err(io("rewrite"))?;
    }
    backend.file.write_all_at(&OPEN, CLOSE_MARKER_AT).map_err(io("mark as open"))?;
    if header.format < FORMAT {
        // The older format merely lacks what this format adds, so updating the version number is enough.
        backend.file.write_all_at(&FORMAT.to_be_bytes(), FORMAT_AT).map_err(io("write the new format of"))?;
    }
    // The process that created the file may have crashed before the directory entry was durable.
    disk.sync_dir(dir, sync_points::APPEAR).map_err(io("fsync the directory of"))?;
    match open_database(backend.clone(), &full_path) {
        Err(corrupt @ OpenError::Corrupt { .. }) => open_before_truncation(backend, &full_path).ok_or(corrupt),
        result => result,
    }
}

/// Tries to open the database at the commit before the file was truncated.
///
/// A commit that frees many pages truncates the file. If that commit is corrupt, the previous one is still intact, but
/// the database needs the file to have its earlier length. A file shorter than its header states has lost data, and is
/// still rejected.
fn open_before_truncation(backend: Backend, path: &Path) -> Option<(Database, CloseMarker)> {
    let len = backend.len().ok()?;
    if stated_len(&backend.read(0, REGIONS_AT + 8).ok()?) > len {
        return None;
    }
    backend.set_len(2 * len).ok()?;
    let opened = open_database(backend.clone(), path).ok();
    if opened.is_none() {
        // The store is rejected, so restore the length that the file had.
        backend.set_len(len).ok()?;
    }
    opened
}

/// Rewrites the whole file with its own content.
///
/// After a failed fsync, Linux keeps serving the unwritten pages from the page cache, and no later fsync writes them.
/// The previous process may have died in that state, so the data must be written again before any new commit depends on
/// it.
fn rewrite(file: &dyn DiskFile) -> io::Result<()> {
    let mut buf = vec![0; 1 << 20];
    let mut offset = 0;
    loop {
        let read = file.read_at(&mut buf, offset)?;
        if read == 0 {
            return Ok(());
        }
        file.write_all_at(&buf[..read], offset)?;
        offset += read as u64;
    }
}

fn create(disk: &dyn Disk, dir: &Path, path: &Path, full_path: &Path) -> Result<(Database, CloseMarker), OpenError> {
    let io = |source| OpenError::Io { doing: "create", path: full_path.to_owned(), source };
    let temp_path = dir.join(TEMP_FILE);
    let file = disk.create(&temp_path, OpenMode::Write).map_err(io)?;
    let mut header = [0; BLOCK];
    header[..8].copy_from_slice(MAGIC);
    header[FORMAT_AT as usize..][..4].copy_from_slice(&FORMAT.to_be_bytes());
    file.write_all_at(&header, 0).map_err(io)?;

    let checksums = Checksums::of(&*file, HEADER_BYTES).map_err(io)?;
    let backend = Backend::new(file, checksums);
    let creating = backend.creating.clone();
    creating.store(true, Ordering::Relaxed);
    let (database, close_marker) = open_database(backend, full_path)?;
    tables::create_tables(&database).map_err(|error| io(tables::into_io(error)))?;
    creating.store(false, Ordering::Relaxed);

    // The whole file is synced by now, so a file with the final name is always a complete store.
    disk.rename(&temp_path, path).map_err(io)?;
    disk.sync_dir(dir, sync_points::APPEAR).map_err(io)?;
    Ok((database, close_marker))
}

/// Creates the directory durably; otherwise a power loss could remove it together with acknowledged commits. An
/// existing directory is synced too, because the process that created it may have crashed before its fsync.
fn create_dir(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    disk.create_dir(dir)?;
    dir.ancestors().skip(1).try_for_each(|parent| disk.sync_dir(parent, sync_points::FOLDER))
}

/// The fields of the header block.
struct Header {
    format: u32,
    close_marker: [u8; 8],
}

fn check_header(file: &dyn DiskFile, path: &Path) -> Result<Header, OpenError> {
    let path = || path.to_owned();
    let mut header = [0; CLOSE_MARKER_AT as usize + OPEN.len()];
    let read = file.read_at(&mut header, 0).map_err(|source| OpenError::Io { doing: "read", path: path(), source })?;
    if read < header.len() || header[..8] != *MAGIC {
        return Err(OpenError::Foreign { path: path() });
    }
    let format = u32::from_be_bytes(std::array::from_fn(|i| header[FORMAT_AT as usize + i]));
    match format {
        0 => Err(OpenError::Foreign { path: path() }),
        1..=FORMAT => {
            Ok(Header { format, close_marker: std::array::from_fn(|i| header[CLOSE_MARKER_AT as usize + i]) })
        }
        found => Err(OpenError::Newer { path: path(), found, supported: FORMAT }),
    }
}

/// Number of bytes at the start of redb's own header that are validated here.
const DATABASE_HEAD_BYTES: usize = 24;
const DATABASE_MAGIC: &[u8; 9] = b"redb\x1a\x0a\xa9\x0d\x0a";
/// Offset of the flags byte in redb's header.
const FLAGS_AT: usize = 9;
/// Flag in redb's header that makes redb verify every page when it opens the file.
const IS_TO_BE_CHECKED: u8 = 2;
/// Flag in redb's header that lets redb skip that verification.
const NEEDS_NO_CHECK: u8 = 4;
/// Offset of the page and region sizes in redb's header. They are the same in every store and have no checksum.
const SIZES_AT: usize = 12;
const SIZES: [u32; 3] = [4096, 130, 1 << 20];

/// Offset, in redb's header, of the number of full regions and the number of pages in the trailing region.
const REGIONS_AT: usize = 24;

/// Returns the length of the database in bytes according to redb's header.
fn stated_len(head: &[u8]) -> u64 {
    let number = |at: usize| u64::from(u32::from_le_bytes(std::array::from_fn(|i| head[at + i])));
    let [page_bytes, header_pages, region_pages] = SIZES.map(u64::from);
    let (regions, trailing_pages) = (number(REGIONS_AT), number(REGIONS_AT + 4));
    let last = if trailing_pages > 0 { header_pages + trailing_pages } else { 0 };
    page_bytes * (1 + regions * (header_pages + region_pages) + last)
}

/// Returns the header flags that make redb verify every page when it opens, or `None` if `head` is not a valid redb
/// header.
///
/// After a crash redb verifies the pages by itself, unless its last commit was two-phase, as when it was created or
/// closed.
fn flags_for_a_check(head: &[u8]) -> Option<u8> {
    let sizes = SIZES.map(u32::to_le_bytes);
    let is_valid = head.starts_with(DATABASE_MAGIC) && head[SIZES_AT..] == *sizes.as_flattened();
    is_valid.then(|| head[FLAGS_AT] & !NEEDS_NO_CHECK | IS_TO_BE_CHECKED)
}

/// Opens the redb database on `backend`, and reports invalid content as [`OpenError::Corrupt`].
fn open_database(backend: Backend, path: &Path) -> Result<(Database, CloseMarker), OpenError> {
    let close_marker = CloseMarker {
        file: backend.file.clone(),
        checksums: backend.checksums.clone(),
        failed: backend.failed.clone(),
    };
    let corrupt = |reason: String| OpenError::Corrupt { path: path.to_owned(), reason };
    let open = || {
        let mut builder = redb::Builder::new();
        builder.set_cache_size(CACHE_BYTES).create_with_file_format_v3(true);
        builder.create_with_backend(backend)
    };
    // redb panics on invalid data. That is not a bug in this program, so the panic message and location are not
    // printed.
    match quiet::catch(open) {
        Ok(Ok(database)) => Ok((database, close_marker)),
        Ok(Err(DatabaseError::Storage(redb::StorageError::Io(source))))
            if source.kind() != io::ErrorKind::InvalidData =>
        {
            Err(OpenError::Io { doing: "open", path: path.to_owned(), source })
        }
        Ok(Err(DatabaseError::Storage(redb::StorageError::Corrupted(_)))) => {
            Err(corrupt("its content does not match its checksums".into()))
        }
        Ok(Err(error)) => Err(corrupt(error.to_string())),
        Err(panic) => Err(corrupt(format!("its content is inconsistent: {}", panic_text(&*panic)))),
    }
}

pub(super) fn panic_text(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("panic").to_owned()
}

/// The database's view of the file: everything after the first block.
#[derive(Clone, Debug)]
struct Backend {
    file: Arc<dyn DiskFile>,
    checksums: Arc<RwLock<Checksums>>,
    /// Set until the file has its final name. During that time, fsyncs use the sync point `CREATE`.
    creating: Arc<AtomicBool>,
    failed: Arc<AtomicBool>,
}

impl Backend {
    fn new(file: Arc<dyn DiskFile>, checksums: Checksums) -> Backend {
        let checksums = Arc::new(RwLock::new(checksums));
        Backend { file, checksums, creating: Arc::default(), failed: Arc::default() }
    }

    fn track_failure<T>(&self, result: io::Result<T>) -> io::Result<T> {
        if result.is_err() {
            self.failed.store(true, Ordering::Relaxed);
        }
        result
    }
}

const HEADER_BYTES: u64 = BLOCK as u64;

impl StorageBackend for Backend {
    fn len(&self) -> io::Result<u64> {
        Ok(self.file.len()?.saturating_sub(HEADER_BYTES))
    }

    fn read(&self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; len];
        let read = self.file.read_at(&mut bytes, HEADER_BYTES + offset)?;
        if read < len {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "metadata file is shorter than it should be"));
        }
        if let Some(corrupt) = self.checksums.read().find_corruption(offset, &bytes) {
            let offset = HEADER_BYTES + corrupt;
            let reason =
                format!("metadata file is corrupt at offset {offset}: the data read differs from the data written");
            return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
        }
        Ok(bytes)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let grows = len > self.len()?;
        self.checksums.write().resize(len);
        self.track_failure(self.file.set_len(HEADER_BYTES + len))?;
        if grows && !self.creating.load(Ordering::Relaxed) {
            // The next header states the new length. If that header became durable before the length did, the database
            // would appear truncated and refuse to open.
            self.track_failure(self.file.sync(sync_points::GROW))?;
        }
        Ok(())
    }

    fn sync_data(&self, _eventual: bool) -> io::Result<()> {
        let creating = self.creating.load(Ordering::Relaxed);
        self.track_failure(self.file.sync(if creating { sync_points::CREATE } else { sync_points::COMMIT }))
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.checksums.write().record_write(offset, data);
        self.track_failure(self.file.write_all_at(data, HEADER_BYTES + offset))
    }
}

/// Returns the full path of the store's file, for messages.
pub(super) fn path_in(disk: &dyn Disk, dir: &Path) -> PathBuf {
    disk.full_path(&dir.join(FILE))
}
