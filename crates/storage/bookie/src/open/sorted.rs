//! Recovers the state of the sorted tier (the directory of the segment files that compaction writes) at startup.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use disk::{AlignedBuf, BLOCK, Disk, DiskFile, OpenMode};

use super::{BeforeWrite, SYNC_FOUND_SORTED_NAMES, apply, read_index};
use crate::corruption::{CorruptRange, SuspectLedgers};
use crate::format::{FORMAT_VERSION, HeaderError, SegmentId, SegmentStamp};
use crate::index::Summary;
use crate::scan::{Scanned, scan};
use crate::segment_file::FileOwner;
use crate::sorted::SortedHeader;
use crate::state::{CompactionRole, Segment, Tier};
use crate::state_machine::BookieStateMachine;
use crate::{BookieConfig, Corruption, OpenError, Recovered};

/// A sorted segment whose header has been read, but not its content.
pub(super) struct FoundSorted {
    id: SegmentId,
    path: PathBuf,
    pub(super) header: Result<SortedHeader, HeaderError>,
    /// Whether the header was taken from its backup copy, because the first block is corrupt.
    is_backup_header: bool,
}

/// A sorted segment that has been read but not yet applied to the state.
pub(super) struct LoadedSorted {
    pub(super) segment: Segment,
    /// The segments that this one replaces. If they still exist, their entries are dead.
    pub(super) supersedes: Vec<SegmentId>,
    content: Content,
}

/// What a sorted segment holds.
enum Content {
    Indexed(Summary),
    /// The index is intact, but was not kept for lack of memory.
    IndexedIn(PathBuf),
    /// The index is corrupt.
    Scanned(Box<Scanned>),
}

/// Returns the files of the sorted tier and the highest id among them, unfinished files included. Unfinished merge
/// outputs are removed.
pub(super) fn find_sorted(
    config: &BookieConfig,
    disk: &Arc<dyn Disk>,
    before_write: BeforeWrite<'_>,
) -> Result<(Vec<FoundSorted>, u64), OpenError> {
    let folder = &config.sorted_folder;
    let failed = |tried: &'static str, path: &Path| {
        let path = path.to_owned();
        move |source: io::Error| OpenError::io(tried, &path, source)
    };
    let names = match disk.list(folder) {
        // The directory is created by the first merge.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok((Vec::new(), 0)),
        listed => listed.map_err(failed("list", folder))?,
    };
    disk.sync_dir(folder, SYNC_FOUND_SORTED_NAMES).map_err(failed("fsync", folder))?;

    let mut found = Vec::new();
    let mut max_id = 0;
    for name in names {
        let (stem, kind) = name.rsplit_once('.').unwrap_or((&name, ""));
        let path = folder.join(&name);
        match (stem.parse::<u64>(), kind) {
            (Ok(id), "sorted") => {
                max_id = max_id.max(id);
                let file = disk.open(&path, OpenMode::Direct).map_err(failed("open", &path))?;
                let (header, is_backup_header) = read_header(&file).map_err(failed("read", &path))?;
                found.push(FoundSorted { id: SegmentId(id), path, header, is_backup_header });
            }
            (Ok(id), "unfinished") => {
                max_id = max_id.max(id);
                before_write()?;
                // No fsync is needed: if a crash brings the file back, the next start removes it.
                if let Err(error) = disk.remove(&path) {
                    tracing::warn!(file = %path.display(), %error, "cannot remove the output file of an interrupted compaction");
                }
            }
            _ => {
                tracing::warn!(folder = %folder.display(), name, "ignoring an unexpected file in the directory of sorted segments")
            }
        }
    }
    Ok((found, max_id))
}

/// Returns a sorted segment's header, and whether it was taken from the backup copy.
pub(crate) fn read_header(file: &Arc<dyn DiskFile>) -> io::Result<(Result<SortedHeader, HeaderError>, bool)> {
    let mut block = AlignedBuf::zeroed(BLOCK);
    let read = file.read_at(&mut block, 0)?;
    let header = SortedHeader::decode(&block[..read]);
    let copy_at = file.len()?.checked_sub(2 * BLOCK as u64).filter(|at| at.is_multiple_of(BLOCK as u64));
    let (Err(HeaderError::Corrupt | HeaderError::NotALog), Some(copy_at)) = (&header, copy_at) else {
        return Ok((header, false));
    };
    let read = file.read_at(&mut block, copy_at)?;
    Ok(match SortedHeader::decode(&block[..read]) {
        Ok(copy) => (Ok(copy), true),
        Err(_) => (header, false),
    })
}

/// Reads the index of each sorted segment, or its commits if the index is corrupt.
pub(super) fn load_sorted(
    state_machine: &BookieStateMachine,
    found: Vec<FoundSorted>,
    recovered: &mut Recovered,
) -> Result<Vec<LoadedSorted>, OpenError> {
    let mut summary_bytes = 0;
    let load_one = |found: FoundSorted| {
        let path = found.path.clone();
        let mut loaded = load(state_machine, found, recovered)?;
        if let Content::Indexed(summary) = &loaded.content {
            summary_bytes += summary.runs.memory_bytes();
            if summary_bytes > state_machine.shared.config.half_of_summary_bytes() {
                loaded.content = Content::IndexedIn(path);
            }
        }
        Ok(loaded)
    };
    found.into_iter().map(load_one).collect()
}

fn load(
    state_machine: &BookieStateMachine,
    found: FoundSorted,
    recovered: &mut Recovered,
) -> Result<LoadedSorted, OpenError> {
    let FoundSorted { id, path, header, is_backup_header } = found;
    let header = match header {
        Ok(header) if (header.log, header.generation) == (state_machine.log, id) => header,
        Err(HeaderError::OtherVersion { version }) => {
            return Err(OpenError::OtherVersion { path, version, known: FORMAT_VERSION });
        }
        _ => return Err(OpenError::Foreign { path }),
    };
    let failed = |source: io::Error| OpenError::Io { tried: "read", path: path.clone(), source };
    if is_backup_header {
        recovered.corruption.push(Corruption { path: path.clone(), offset: 0, len: BLOCK as u64 });
    }
    let file = reopen(state_machine, &path)?;
    let stamp = SegmentStamp::new(state_machine.log, id);
    let owner = FileOwner::new(&state_machine.shared, stamp, Tier::Sorted);
    if let Some((footer, summary)) = read_index(&file, &stamp, header.file_bytes).map_err(failed)? {
        let segment = Segment::sorted(owner, &header, footer.end, footer.last_sequence);
        return Ok(LoadedSorted { segment, supersedes: header.sources, content: Content::Indexed(summary) });
    }
    // The file was complete when it got its final name, so anything incomplete is corruption rather than a torn write.
    let scanned = scan(&file, &stamp, Some(1), header.file_bytes).map_err(failed)?;
    recovered.scanned_segments += 1;
    let mut segment = Segment::sorted(owner, &header, scanned.end, scanned.last_sequence);
    segment.corrupt.clone_from(&scanned.corrupt);
    if scanned.last_sequence < header.commits {
        let len = header.file_bytes.saturating_sub(scanned.end);
        segment.corrupt.push(CorruptRange::unknown(scanned.end, len, SuspectLedgers::Any));
    }
    for range in &mut segment.corrupt {
        recovered.corruption.push(Corruption { path: path.clone(), offset: range.offset, len: range.len });
        if state_machine.shared.config.accept_corruption {
            range.suspects = SuspectLedgers::NONE;
        }
    }
    // Supersede nothing: if the sources still exist, they are useful again.
    Ok(LoadedSorted { segment, supersedes: Vec::new(), content: Content::Scanned(Box::new(scanned)) })
}

/// No file stays open between the steps of a start, because there may be more segments than descriptors.
fn reopen(state_machine: &BookieStateMachine, path: &Path) -> Result<Arc<dyn DiskFile>, OpenError> {
    state_machine.shared.sorted_disk.open(path, OpenMode::Direct).map_err(|source| OpenError::io("open", path, source))
}

impl LoadedSorted {
    /// Applies the segment to the state; see [`apply`].
    pub(super) fn apply(
        mut self,
        state_machine: &BookieStateMachine,
        superseded: &BTreeSet<SegmentId>,
    ) -> Result<(), OpenError> {
        if superseded.contains(&self.segment.stamp.generation) {
            self.segment.role = CompactionRole::Superseded;
        }
        let (summary, scanned) = match self.content {
            Content::Indexed(summary) => (Some(summary), None),
            Content::IndexedIn(path) => {
                let index = read_index(&reopen(state_machine, &path)?, &self.segment.stamp, self.segment.file_bytes)
                    .and_then(|index| index.ok_or_else(|| io::ErrorKind::InvalidData.into()));
                (Some(index.map_err(|source| OpenError::Io { tried: "read", path, source })?.1), None)
            }
            Content::Scanned(scanned) => (None, Some(*scanned)),
        };
        apply(state_machine, self.segment, summary, scanned);
        Ok(())
    }
}
