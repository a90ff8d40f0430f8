//! Offline inspection of a log that no process has open, for operators' tools. Nothing is written, not even the repairs
//! that a start would make, and corruption is reported rather than treated as an error.
//!
//! All results come from reading the commits, never from an index, so they show what a start without indexes would
//! find.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bookkeeper_proto::{EntryId, LedgerId};
use bytes::Bytes;
use disk::{AlignedBuf, BLOCK, Disk, DiskFile, OpenMode};

use crate::format::{Footer, RECORD_HEAD_LEN, RecordHead, SegmentId, SegmentStamp};
use crate::open::{read_header, read_sorted_header};
use crate::scan::scan;

/// One segment of a log.
pub struct SegmentFile {
    /// The full path of the file.
    pub path: PathBuf,
    /// The segment's id, unique across the log and its sorted tier.
    pub id: u64,
    /// Whether compaction wrote this segment from older ones.
    pub is_sorted: bool,
    /// Orders the segments of one log from oldest to newest. Of two records of the same entry, the one in the older
    /// segment is superseded. A sorted segment inherits its age from its sources.
    pub age: u64,
    pub file_bytes: u64,
    /// The file is opened for each use, because a store can have more segments than a process has descriptors.
    disk: Arc<dyn Disk>,
    path_on_disk: PathBuf,
    /// The header fields needed to decode the segment's records, or why the header cannot be used.
    header: Result<HeaderInfo, &'static str>,
}

/// The header fields that both kinds of segment have.
#[derive(Clone, Copy, Debug)]
struct HeaderInfo {
    stamp: SegmentStamp,
    first_sequence: u64,
    file_bytes: u64,
}

/// What a segment holds.
#[derive(Clone, Debug, Default)]
pub struct SegmentContent {
    /// The entries in file order. An entry that was written several times appears only in its last version.
    pub entries: Vec<FoundEntry>,
    /// The last state record of each ledger, sorted by ledger.
    pub states: Vec<FoundState>,
    /// Where the commits end, in bytes.
    pub end: u64,
    /// Whether an index follows the commits, so that no more commits will be added.
    pub is_sealed: bool,
    /// The corrupt ranges, as offset and length in bytes.
    pub corrupt: Vec<(u64, u64)>,
    /// The offset and length of an incomplete last commit, as a crash leaves it. Such a commit was never acknowledged.
    pub torn: Option<(u64, u64)>,
}

/// The location of one entry in a segment; [`SegmentFile::entry`] reads it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FoundEntry {
    pub ledger: LedgerId,
    pub entry: EntryId,
    /// The offset of the entry's record in the file, in bytes.
    pub offset: u64,
    /// The length of the whole entry, in bytes.
    pub len: u32,
}

/// What the log stores about a ledger other than its entries.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FoundState {
    pub ledger: LedgerId,
    pub is_fenced: bool,
    /// Whether the ledger is deleted, so that its entries may be garbage-collected.
    pub is_deleted: bool,
    pub has_explicit_lac: bool,
}

/// Lists the segments in the directory of a log or a sorted tier, oldest first. Files kept for reuse and unfinished
/// merge outputs are not included.
///
/// # Errors
/// The directory or a file cannot be read. `NotFound` means that the directory does not exist.
pub fn segments(disk: &Arc<dyn Disk>, folder: &Path) -> io::Result<Vec<SegmentFile>> {
    let mut found = Vec::new();
    for name in disk.list(folder)? {
        let (stem, is_sorted) = match name.rsplit_once('.') {
            Some((stem, "seg")) => (stem, false),
            Some((stem, "sorted")) => (stem, true),
            _ => continue,
        };
        let Ok(id) = stem.parse() else { continue };
        let path = folder.join(&name);
        let file = disk.open(&path, OpenMode::Read)?;
        let (age, header) = match is_sorted {
            false => (id, read_log_header_info(&file, SegmentId(id))?),
            true => read_sorted_header_info(&file, SegmentId(id))?,
        };
        found.push(SegmentFile {
            path: disk.full_path(&path),
            id,
            is_sorted,
            age,
            file_bytes: file.len()?,
            disk: disk.clone(),
            path_on_disk: path,
            header,
        });
    }
    found.sort_by_key(|segment| (segment.age, segment.is_sorted));
    Ok(found)
}

const OTHER_SEGMENT: &str = "its header belongs to another segment";
const NO_HEADER: &str = "its header is corrupt or has an unsupported format version";

fn read_log_header_info(file: &Arc<dyn DiskFile>, id: SegmentId) -> io::Result<Result<HeaderInfo, &'static str>> {
    Ok(match read_header(file)? {
        Ok(header) if header.generation != id => Err(OTHER_SEGMENT),
        Ok(header) => Ok(HeaderInfo {
            stamp: SegmentStamp::new(header.log, header.generation),
            first_sequence: header.first_sequence,
            file_bytes: header.segment_bytes,
        }),
        Err(_) => Err(NO_HEADER),
    })
}

/// Returns a sorted segment's age and the header fields needed to decode it.
fn read_sorted_header_info(
    file: &Arc<dyn DiskFile>,
    id: SegmentId,
) -> io::Result<(u64, Result<HeaderInfo, &'static str>)> {
    Ok(match read_sorted_header(file)?.0 {
        Ok(header) if header.generation != id => (id.0, Err(OTHER_SEGMENT)),
        Ok(header) => {
            let stamp = SegmentStamp::new(header.log, header.generation);
            (header.age.0, Ok(HeaderInfo { stamp, first_sequence: 1, file_bytes: header.file_bytes }))
        }
        Err(_) => (id.0, Err(NO_HEADER)),
    })
}

impl SegmentFile {
    /// Scans the whole segment.
    ///
    /// # Errors
    /// `InvalidData` if the header is unusable, so that records cannot be distinguished from other bytes. Any other
    /// error means that the file cannot be read.
    pub fn read(&self) -> io::Result<SegmentContent> {
        let HeaderInfo { stamp, first_sequence, file_bytes } = self.header_info()?;
        if file_bytes < 2 * BLOCK as u64 {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "its header has an invalid segment length"));
        }
        let file = self.open()?;
        let scanned = scan(&file, &stamp, Some(first_sequence), file_bytes)?;
        let mut content = SegmentContent {
            end: scanned.end,
            is_sealed: footer(&file, &stamp, file_bytes)?.is_some(),
            corrupt: scanned.corrupt.iter().map(|range| (range.offset, range.len)).collect(),
            torn: scanned.torn,
            ..SegmentContent::default()
        };
        for (ledger, run) in &scanned.runs {
            content.entries.extend(run.table.iter().map(|(entry, location)| FoundEntry {
                ledger: *ledger,
                entry,
                offset: location.offset.into(),
                len: location.len,
            }));
        }
        content.entries.sort_unstable_by_key(|entry| entry.offset);
        content.states.extend(scanned.states.values().map(|state| FoundState {
            ledger: state.ledger,
            is_fenced: state.fenced,
            is_deleted: state.deleted,
            has_explicit_lac: state.explicit_lac.is_some(),
        }));
        Ok(content)
    }

    /// Reads a whole entry and verifies its checksum.
    ///
    /// # Errors
    /// `InvalidData` if the record is corrupt.
    pub fn entry(&self, entry: &FoundEntry) -> io::Result<Bytes> {
        let HeaderInfo { stamp, .. } = self.header_info()?;
        let mut bytes = vec![0; RECORD_HEAD_LEN + entry.len as usize];
        let read = self.open()?.read_at(&mut bytes, entry.offset)?;
        let body = bytes.get(RECORD_HEAD_LEN..read).unwrap_or_default();
        let head = RecordHead::decode(&bytes[..read], &stamp);
        match head.filter(|head| head.len == entry.len && crc32c::crc32c(body) == head.body_crc) {
            Some(_) => Ok(Bytes::from(bytes).slice(RECORD_HEAD_LEN..)),
            None => Err(io::Error::new(io::ErrorKind::InvalidData, "the record does not match its checksum")),
        }
    }

    fn header_info(&self) -> io::Result<HeaderInfo> {
        self.header.map_err(|why| io::Error::new(io::ErrorKind::InvalidData, why))
    }

    fn open(&self) -> io::Result<Arc<dyn DiskFile>> {
        self.disk.open(&self.path_on_disk, OpenMode::Read)
    }
}

impl std::fmt::Debug for SegmentFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SegmentFile").field("path", &self.path).finish_non_exhaustive()
    }
}

fn footer(file: &Arc<dyn DiskFile>, stamp: &SegmentStamp, file_bytes: u64) -> io::Result<Option<Footer>> {
    let mut block = AlignedBuf::zeroed(BLOCK);
    let read = file.read_at(&mut block, file_bytes - BLOCK as u64)?;
    Ok(Footer::decode(&block[..read], stamp))
}
