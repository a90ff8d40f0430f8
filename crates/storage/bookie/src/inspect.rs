//! Looks at a log that no process has open: for an operator's tools. Nothing is written, not even what a start would repair, and damage is
//! reported instead of refused.
//!
//! Everything is found by reading the commits, never through an index: what is said here is what a start without indexes would find.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bookkeeper_proto::{EntryId, LedgerId};
use bytes::Bytes;
use disk::{AlignedBuf, BLOCK, Disk, DiskFile, OpenMode};

use crate::format::{Footer, RECORD_HEAD_LEN, RecordHead, SegmentId, Stamp};
use crate::open::{read_header, read_sorted_header};
use crate::scan::scan;

/// One segment of a log.
#[derive(Debug)]
pub struct SegmentFile {
    /// As an operator finds it.
    pub path: PathBuf,
    /// Of this segment alone, in the log and its sorted tier.
    pub id: u64,
    /// Written by compaction, from older segments.
    pub is_sorted: bool,
    /// Rises with the records that the segments of one log hold: of two records of an entry, that in the older segment is superseded.
    /// Sorted segments take theirs from those they were made from.
    pub age: u64,
    pub file_bytes: u64,
    file: Arc<dyn DiskFile>,
    /// What makes its records known, or why it cannot be read.
    known: Result<Known, &'static str>,
}

#[derive(Clone, Copy, Debug)]
struct Known {
    stamp: Stamp,
    first_sequence: u64,
    file_bytes: u64,
}

/// What a segment holds.
#[derive(Clone, Debug, Default)]
pub struct SegmentContent {
    /// In the order of the file. Of an entry that was written several times, the last.
    pub entries: Vec<FoundEntry>,
    /// Sorted by ledger; the last state of each.
    pub states: Vec<FoundState>,
    /// Where the commits end, in bytes.
    pub end: u64,
    /// Whether an index lies behind the commits, so that no more will come.
    pub is_sealed: bool,
    /// Stretches, offset and length in bytes, that are not what was written.
    pub damaged: Vec<(u64, u64)>,
    /// A commit that was begun last and is not whole, as after a crash: it was never acknowledged.
    pub torn: Option<(u64, u64)>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FoundEntry {
    pub ledger: LedgerId,
    pub entry: EntryId,
    /// Of its record, in bytes.
    pub offset: u64,
    /// Of the whole entry, in bytes.
    pub len: u32,
}

/// What the log knows about a ledger beside its entries.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FoundState {
    pub ledger: LedgerId,
    pub is_fenced: bool,
    /// Its entries may be collected.
    pub is_deleted: bool,
    pub has_explicit_lac: bool,
}

/// The segments in the folder of a log or of a sorted tier, oldest first. What is kept for reuse, and what a merge did not finish, is not
/// among them.
///
/// # Errors
/// The folder or a file cannot be read; `NotFound`: there is no such folder.
pub fn segments(disk: &dyn Disk, folder: &Path) -> io::Result<Vec<SegmentFile>> {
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
        let (age, known) = match is_sorted {
            false => (id, known_of_log(&file, SegmentId(id))?),
            true => known_of_sorted(&file, SegmentId(id))?,
        };
        found.push(SegmentFile {
            path: disk.full_path(&path),
            id,
            is_sorted,
            age,
            file_bytes: file.len()?,
            file,
            known,
        });
    }
    found.sort_by_key(|segment| (segment.age, segment.is_sorted));
    Ok(found)
}

const OTHER_SEGMENT: &str = "its header is that of another segment";
const NO_HEADER: &str = "its header is damaged, or of another version";

fn known_of_log(file: &Arc<dyn DiskFile>, id: SegmentId) -> io::Result<Result<Known, &'static str>> {
    Ok(match read_header(file)? {
        Ok(header) if header.generation != id => Err(OTHER_SEGMENT),
        Ok(header) => Ok(Known {
            stamp: Stamp::new(header.log, header.generation),
            first_sequence: header.first_sequence,
            file_bytes: header.segment_bytes,
        }),
        Err(_) => Err(NO_HEADER),
    })
}

/// Its age and how to read it.
fn known_of_sorted(file: &Arc<dyn DiskFile>, id: SegmentId) -> io::Result<(u64, Result<Known, &'static str>)> {
    Ok(match read_sorted_header(file)?.0 {
        Ok(header) if header.generation != id => (id.0, Err(OTHER_SEGMENT)),
        Ok(header) => {
            let stamp = Stamp::new(header.log, header.generation);
            (header.age.0, Ok(Known { stamp, first_sequence: 1, file_bytes: header.file_bytes }))
        }
        Err(_) => (id.0, Err(NO_HEADER)),
    })
}

impl SegmentFile {
    /// Reads all of it.
    ///
    /// # Errors
    /// `InvalidData`: its header cannot be used, so its records cannot be told from other bytes. Else the file cannot be read.
    pub fn read(&self) -> io::Result<SegmentContent> {
        let Known { stamp, first_sequence, file_bytes } = self.known()?;
        if file_bytes < 2 * BLOCK as u64 {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "its header names a length that no segment has"));
        }
        let scanned = scan(&self.file, &stamp, Some(first_sequence), file_bytes)?;
        let mut content = SegmentContent {
            end: scanned.end,
            is_sealed: self.footer(&stamp, file_bytes)?.is_some(),
            damaged: scanned.damaged.iter().map(|range| (range.offset, range.len)).collect(),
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

    /// The whole entry; its checksum is verified.
    ///
    /// # Errors
    /// `InvalidData`: these bytes are not what was written.
    pub fn entry(&self, entry: &FoundEntry) -> io::Result<Bytes> {
        let Known { stamp, .. } = self.known()?;
        let mut bytes = vec![0; RECORD_HEAD_LEN + entry.len as usize];
        let read = self.file.read_at(&mut bytes, entry.offset)?;
        let body = bytes.get(RECORD_HEAD_LEN..read).unwrap_or_default();
        let head = RecordHead::decode(&bytes[..read], &stamp);
        match head.filter(|head| head.len == entry.len && crc32c::crc32c(body) == head.body_crc) {
            Some(_) => Ok(Bytes::from(bytes).slice(RECORD_HEAD_LEN..)),
            None => Err(io::Error::new(io::ErrorKind::InvalidData, "the record does not match its checksum")),
        }
    }

    fn known(&self) -> io::Result<Known> {
        self.known.map_err(|why| io::Error::new(io::ErrorKind::InvalidData, why))
    }

    fn footer(&self, stamp: &Stamp, file_bytes: u64) -> io::Result<Option<Footer>> {
        let mut block = AlignedBuf::zeroed(BLOCK);
        let read = self.file.read_at(&mut block, file_bytes - BLOCK as u64)?;
        Ok(Footer::decode(&block[..read], stamp))
    }
}
