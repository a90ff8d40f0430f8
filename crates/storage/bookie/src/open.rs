//! Recovers the log's in-memory state from its segment files at startup.
//!
//! A *sealed* segment ends with an index, which is loaded. Any other segment is scanned commit by commit (a commit is
//! the records that were written and fsynced together). The segments that compaction wrote form the *sorted tier* and
//! are read in `open/sorted.rs`.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bookkeeper_proto::LedgerId;
use disk::{AlignedBuf, BLOCK, Disk, DiskFile, OpenMode, SyncPoint};
use runtime::random;
use rustc_hash::FxHashMap;

use crate::corruption::{CorruptRange, SuspectLedgers, Trail};
use crate::format::{FORMAT_VERSION, Footer, Header, HeaderError, SegmentId, SegmentSet, SegmentStamp};
use crate::index::{Summary, decode_summary};
use crate::reader::Shared;
use crate::run_pages::SealedIndex;
use crate::scan::{Scanned, WINDOW_BYTES, scan, suspects_before};
use crate::segment_file::FileOwner;
use crate::sorted::sorted_name;
use crate::state::{CompactionRole, FoundRun, Index, Segment, Tier, file_name};
use crate::state_machine::{BookieStateMachine, FreeFile, Writer};
use crate::stats::Counters;
use crate::{BookieConfig, Corruption, OpenError, Recovered};

mod sorted;

pub(crate) use self::sorted::read_header as read_sorted_header;
use self::sorted::{find_sorted, load_sorted};

/// Makes the log's directory durable in its parent.
pub const SYNC_LOG_FOLDER: SyncPoint = SyncPoint("log-folder");
/// Makes the directory entries found at startup durable. After a process kill without a machine crash, they may exist
/// without having been fsynced.
pub const SYNC_FOUND_NAMES: SyncPoint = SyncPoint("log-found-names");
/// Makes the commits found in a segment durable before they are served. After a process kill without a machine crash,
/// they may be readable without having been fsynced.
pub const SYNC_FOUND_COMMITS: SyncPoint = SyncPoint("log-found-commits");

/// Like [`SYNC_FOUND_NAMES`] for the sorted tier, before the segments that a sorted segment replaces are freed.
pub const SYNC_FOUND_SORTED_NAMES: SyncPoint = SyncPoint("sorted-found-names");

/// The result of checking a segment's header, before its content is read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum HeaderFinding {
    Valid,
    /// A valid header, but of another log or with another id than the file name has.
    Foreign,
    OtherVersion,
    /// Not a valid header, whether or not the magic number is present.
    Broken,
}

/// What to do with a segment at startup.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Action {
    LoadIndex,
    /// Read the commits, then write the missing index.
    ScanAndSeal,
    /// Read the commits, then keep appending after them.
    ScanAndContinue,
    /// Read the commits although the header is corrupt, and report the corruption.
    ScanWithoutHeader,
    RefuseVersion,
    RefuseForeign,
}

/// Decides how to load a segment. `is_ours` means that a footer or a commit in it has checksums seeded with this log's
/// number.
pub(crate) fn action_for(header: HeaderFinding, has_footer: bool, is_newest: bool, is_ours: bool) -> Action {
    match (header, has_footer, is_newest, is_ours) {
        (HeaderFinding::Valid, true, _, _) => Action::LoadIndex,
        (HeaderFinding::Valid, false, true, _) => Action::ScanAndContinue,
        (HeaderFinding::Valid, false, false, _) => Action::ScanAndSeal,
        (HeaderFinding::OtherVersion, _, _, _) => Action::RefuseVersion,
        (HeaderFinding::Foreign, _, _, _) => Action::RefuseForeign,
        (HeaderFinding::Broken, true, _, _) => Action::LoadIndex,
        (HeaderFinding::Broken, false, _, true) => Action::ScanWithoutHeader,
        (HeaderFinding::Broken, false, _, false) => Action::RefuseForeign,
    }
}

/// A log segment whose header has been read, but not its content. Its file is closed, because there may be more segments
/// than descriptors.
struct DiscoveredSegment {
    id: SegmentId,
    file_bytes: u64,
    /// Only that of the newest segment has its list of segments.
    header: Result<Header, HeaderError>,
}

/// What the newest log segment records about the other segments.
struct Tail {
    header: Header,
    /// The segments that its commits record as freed.
    freed: Vec<SegmentId>,
    /// The segments that its commits record as existing.
    announced: Vec<SegmentId>,
}

/// Called before any file is changed. It may block, and its error cancels the open.
pub(crate) type BeforeWrite<'a> = &'a dyn Fn() -> Result<(), OpenError>;

pub(crate) fn open(
    config: BookieConfig,
    disk: Arc<dyn Disk>,
    sorted_disk: Arc<dyn Disk>,
    before_write: BeforeWrite<'_>,
) -> Result<(BookieStateMachine, Recovered), OpenError> {
    let folder = config.folder.clone();
    let failed = |tried: &'static str, path: &Path| {
        let path = path.to_owned();
        move |source: io::Error| OpenError::io(tried, &path, source)
    };
    let parent = folder.parent().map_or_else(PathBuf::new, Path::to_path_buf);
    disk.create_dir(&folder).map_err(failed("create", &folder))?;
    disk.sync_dir(&parent, SYNC_LOG_FOLDER).map_err(failed("fsync", &parent))?;
    let names = disk.list(&folder).map_err(failed("list", &folder))?;
    disk.sync_dir(&folder, SYNC_FOUND_NAMES).map_err(failed("fsync", &folder))?;

    let mut ids = BTreeSet::new();
    let mut free = Vec::new();
    let mut max_id = 0;
    for name in names {
        let (stem, kind) = name.rsplit_once('.').unwrap_or((&name, ""));
        match (stem.parse::<u64>(), kind) {
            (Ok(id), "seg") => {
                max_id = max_id.max(id);
                ids.insert(SegmentId(id));
            }
            (Ok(id), "free") => {
                max_id = max_id.max(id);
                free.push(FreeFile { name, is_allocated: false, former_ledgers: None });
            }
            _ => tracing::warn!(folder = %folder.display(), name, "ignoring an unexpected file in the log directory"),
        }
    }

    let mut found = Vec::new();
    for id in &ids {
        let path = folder.join(file_name(*id));
        let file = disk.open(&path, OpenMode::Direct).map_err(failed("open", &path))?;
        let file_bytes = file.len().map_err(failed("get the size of", &path))?;
        let decode = if Some(id) == ids.last() { Header::decode } else { Header::decode_without_list };
        let header = read_first_block(&file, decode).map_err(failed("read", &path))?;
        found.push(DiscoveredSegment { id: *id, file_bytes, header });
    }

    let (sorted, max_sorted_id) = find_sorted(&config, &sorted_disk, before_write)?;
    if found.is_empty() && !sorted.is_empty() && !config.accept_corruption {
        // Sorted segments exist only if the log has filled a segment, and such a log always has at least one.
        return Err(OpenError::Missing { path: folder.join(file_name(SegmentId(max_id.max(1)))) });
    }

    // Every segment stores the log's number, so one valid header is enough to read the commits of the others.
    let log = found.iter().find_map(|found| found.header.as_ref().ok()).map(|header| header.log);
    let log = log.or_else(|| sorted.iter().find_map(|found| found.header.as_ref().ok()).map(|header| header.log));
    let log = log.or(config.log_number).unwrap_or_else(random_log_number);
    let shared = Arc::new(Shared::new(config, disk, sorted_disk, max_id.max(max_sorted_id) + 1));
    let mut state_machine = BookieStateMachine::new(shared.clone(), log);
    state_machine.free = free.into();
    Counters::set(&shared.counters.free_segments, state_machine.free.len() as u64);
    state_machine.previous = ids.last().copied();
    let mut recovered = Recovered::default();
    let mut sorted = load_sorted(&state_machine, sorted, &mut recovered)?;
    let superseded: BTreeSet<SegmentId> = sorted.iter().flat_map(|loaded| &loaded.supersedes).copied().collect();
    sorted.sort_by_key(|loaded| std::cmp::Reverse(loaded.segment.by_age()));
    let mut tail = None;
    for (i, next) in found.iter().enumerate() {
        // A sorted segment is replayed at the position of its youngest source.
        while let Some(loaded) = sorted.pop_if(|loaded| loaded.segment.age < next.id) {
            loaded.apply(&state_machine, &superseded)?;
        }
        tail = load(&mut state_machine, &found, i, superseded.contains(&next.id), before_write, &mut recovered)?;
    }
    while let Some(loaded) = sorted.pop() {
        loaded.apply(&state_machine, &superseded)?;
    }
    check_for_missing_segments(&state_machine, tail.as_ref())?;
    state_machine.write_state().drop_runs_of_deleted();
    state_machine.write_state().fence_suspects();
    // The first commit can come before the first collection, and must already leave the space for a merge.
    shared.measure_headroom();
    recovered.segments = found.len();
    recovered.sorted_segments = shared.state.read().segment_set().sorted.len();
    recovered.ledgers = shared.state.read().ledgers().count();
    before_write()?;
    Ok((state_machine, recovered))
}

/// What a log's directory holds, according to the first valid segment header.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LogFinding {
    /// No segment.
    Empty,
    /// The number that identifies the log.
    Number(u64),
    /// There are segments, but none has a valid header.
    Unreadable,
}

/// Finds out which log a directory holds, without changing anything.
///
/// # Errors
/// I/O errors of the disk.
pub fn identify_log(disk: &dyn Disk, folder: &Path) -> io::Result<LogFinding> {
    let names = match disk.list(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(LogFinding::Empty),
        listed => listed?,
    };
    let is_segment = |name: &&String| name.strip_suffix(".seg").is_some_and(|id| id.parse::<u64>().is_ok());
    let mut finding = LogFinding::Empty;
    for name in names.iter().filter(is_segment) {
        let file = disk.open(&folder.join(name), OpenMode::Direct)?;
        if let Ok(header) = read_header(&file)? {
            return Ok(LogFinding::Number(header.log));
        }
        finding = LogFinding::Unreadable;
    }
    Ok(finding)
}

/// Reads the header of a segment, without its list of segments.
pub(crate) fn read_header(file: &Arc<dyn DiskFile>) -> io::Result<Result<Header, HeaderError>> {
    read_first_block(file, Header::decode_without_list)
}

fn read_first_block<T>(file: &Arc<dyn DiskFile>, decode: fn(&[u8]) -> T) -> io::Result<T> {
    let mut block = AlignedBuf::zeroed(BLOCK);
    let read = file.read_at(&mut block, 0)?;
    Ok(decode(&block[..read]))
}

/// Loads one log segment. If it is the newest and its commits were scanned, returns what it records about the other
/// segments. Of a superseded segment only the state records are applied.
fn load(
    state_machine: &mut BookieStateMachine,
    all: &[DiscoveredSegment],
    at: usize,
    is_superseded: bool,
    before_write: BeforeWrite<'_>,
    recovered: &mut Recovered,
) -> Result<Option<Tail>, OpenError> {
    let DiscoveredSegment { id, file_bytes, header } = &all[at];
    let path = state_machine.shared.config.folder.join(file_name(*id));
    let failed = |tried: &'static str| {
        let path = path.clone();
        move |source: io::Error| OpenError::Io { tried, path, source }
    };
    let file = &open_segment(&state_machine.shared, *id)?;
    let stamp = SegmentStamp::new(state_machine.log, *id);
    let finding = match header {
        Ok(header) if (header.log, header.generation) == (state_machine.log, *id) => HeaderFinding::Valid,
        Ok(_) => HeaderFinding::Foreign,
        Err(HeaderError::OtherVersion { .. }) => HeaderFinding::OtherVersion,
        Err(HeaderError::Corrupt | HeaderError::NotALog) => HeaderFinding::Broken,
    };
    let file_bytes = header.as_ref().map_or(*file_bytes, |header| header.segment_bytes);
    let is_newest = at + 1 == all.len();
    let is_tail = finding == HeaderFinding::Valid && is_newest;

    let index = read_index(file, &stamp, file_bytes).map_err(failed("read"))?;
    let mut scanned = None;
    if index.is_none()
        && matches!(finding, HeaderFinding::Valid | HeaderFinding::Broken)
        && file_bytes >= 2 * BLOCK as u64
    {
        let start = header.as_ref().ok().map(|header| header.first_sequence);
        scanned = Some(scan(file, &stamp, start, file_bytes).map_err(failed("read"))?);
    }
    let is_ours = scanned.as_ref().is_some_and(|scanned| scanned.end > BLOCK as u64);
    let action = match action_for(finding, index.is_some(), is_newest, is_ours) {
        // Do not append to a segment with an older format version: an older release must not find records there that it
        // does not know.
        Action::ScanAndContinue if header.as_ref().is_ok_and(|header| header.version != FORMAT_VERSION) => {
            Action::ScanAndSeal
        }
        action => action,
    };

    if action == Action::RefuseVersion {
        let Err(HeaderError::OtherVersion { version }) = header else { unreachable!("the finding came from it") };
        return Err(OpenError::OtherVersion { path, version: *version, known: FORMAT_VERSION });
    }
    if action == Action::RefuseForeign {
        return Err(OpenError::Foreign { path });
    }
    let header_is_broken = finding == HeaderFinding::Broken;
    let (end, last_sequence) = match (&index, &scanned) {
        (Some((footer, _)), _) => (footer.end, footer.last_sequence),
        (None, Some(scanned)) => (scanned.end, scanned.last_sequence),
        (None, None) => return Err(OpenError::Foreign { path }),
    };
    let mut corrupt = scanned.as_ref().map_or_else(Vec::new, |scanned| scanned.corrupt.clone());
    if header_is_broken {
        recovered.corruption.push(Corruption { path: path.clone(), offset: 0, len: BLOCK as u64 });
    }
    // The next segment was started after this one was complete, so commits below its first sequence number that are
    // missing here have been lost.
    let next = all.get(at + 1).and_then(|next| next.header.as_ref().ok());
    let next_first_sequence = next.filter(|next| next.previous == Some(*id)).map(|next| next.first_sequence);
    if index.is_none() && next_first_sequence.is_some_and(|next_first| next_first > last_sequence.wrapping_add(1)) {
        let suspects = match all.get(at + 1) {
            Some(next) => suspects_before(
                &open_segment(&state_machine.shared, next.id)?,
                &SegmentStamp::new(state_machine.log, next.id),
                next.file_bytes,
                last_sequence + 1,
            )
            .map_err(failed("read"))?,
            None => SuspectLedgers::Any,
        };
        // A truncated file may end with its last intact commit, so that no bytes of the lost commits are left.
        corrupt.push(CorruptRange::unknown(end, file_bytes.saturating_sub(end + BLOCK as u64), suspects));
    }
    for range in &mut corrupt {
        recovered.corruption.push(Corruption { path: path.clone(), offset: range.offset, len: range.len });
        if state_machine.shared.config.accept_corruption {
            range.suspects = SuspectLedgers::NONE;
        }
    }
    if let Some((offset, len)) = scanned.as_ref().and_then(|scanned| scanned.torn).filter(|_| is_newest) {
        recovered.torn = Some(Corruption { path: path.clone(), offset, len });
    }

    let (entries, state_bytes) = scanned.as_ref().map_or((0, 0), |scanned| (scanned.entries, scanned.state_bytes));
    let tail = match (&scanned, header) {
        (Some(scanned), Ok(header)) if is_tail => {
            let (freed, announced) = (scanned.freed.clone(), scanned.existing.clone());
            Some(Tail { header: header.clone(), freed, announced })
        }
        _ => None,
    };
    state_machine.trail = match &scanned {
        Some(scanned) if scanned.last_commit.is_some() => scanned.trail.clone(),
        _ => Trail::starting_at(last_sequence + 1),
    };
    let owner = FileOwner::new(&state_machine.shared, stamp, Tier::Log);
    let mut segment = Segment::new(owner, file_bytes, end, last_sequence);
    segment.corrupt = corrupt;
    if is_superseded {
        segment.role = CompactionRole::Superseded;
    }
    let last_commit = scanned.as_ref().and_then(|scanned| scanned.last_commit);
    apply(state_machine, segment, index.map(|(_, summary)| summary), scanned);
    if action != Action::LoadIndex {
        before_write()?;
        // After a process kill without a machine crash, the last commit may be readable but not durable, and must not
        // be served until it is. An fsync that failed before the kill may have left its pages marked clean, so that
        // another fsync alone would do nothing. The commit is therefore rewritten in place first. All earlier commits
        // were fsynced before it began.
        if let Some((offset, len)) = last_commit {
            for done in (0..len).step_by(WINDOW_BYTES) {
                let (mut part, at) = (AlignedBuf::zeroed(WINDOW_BYTES.min(len - done)), offset + done as u64);
                // A file truncated within the padding gives a short read, but the padding is zero anyway.
                file.read_at(&mut part, at).map_err(failed("read"))?;
                file.write_all_at(&part, at).map_err(failed("write to"))?;
            }
        }
        file.sync(SYNC_FOUND_COMMITS).map_err(failed("fsync"))?;
        recovered.scanned_segments += 1;
    }

    // Sequence numbers have no gaps within a segment, whatever happened to a commit of unknown outcome in the previous
    // segment.
    state_machine.next_sequence = match action {
        Action::ScanAndContinue => last_sequence + 1,
        _ => state_machine.next_sequence.max(last_sequence + 1).max(next_first_sequence.unwrap_or(0)),
    };
    match action {
        // The blocks after the index stay unused; reclaiming them does not justify a second kind of file.
        Action::ScanAndSeal => BookieStateMachine::seal_segment(&state_machine.shared, *id, file),
        Action::ScanAndContinue => {
            state_machine.writer = Some(Writer {
                stamp,
                file: file.clone(),
                file_bytes,
                end,
                entries,
                state_bytes,
                prefilled_to: end,
                filled_to: end,
                is_prefilling: true,
                unchecked_bytes: u64::MAX / 2,
                is_end_marked: true,
            });
        }
        _ => {}
    }
    Ok(tail)
}

fn open_segment(shared: &Shared, id: SegmentId) -> Result<Arc<dyn DiskFile>, OpenError> {
    let path = shared.config.folder.join(file_name(id));
    shared.disk.open(&path, OpenMode::Direct).map_err(|source| OpenError::io("open", &path, source))
}

/// Checks that no segment is missing. The newest segment records which segments existed when it was created, and which
/// were added or freed since. Segments that it does not list are scheduled to be recorded in the log.
fn check_for_missing_segments(state_machine: &BookieStateMachine, tail: Option<&Tail>) -> Result<(), OpenError> {
    let mut state = state_machine.write_state();
    let alive = tail.and_then(|tail| tail.header.alive.clone()).unwrap_or_default();
    let announced = tail.map_or(&[][..], |tail| &tail.announced);
    let freed = tail.map_or(&[][..], |tail| &tail.freed);
    let listed: BTreeSet<SegmentId> = alive.sorted.iter().chain(announced).copied().collect();
    // A header without a list leaves the log's segments to the commits too.
    let without_list = tail.filter(|tail| tail.header.alive.is_none()).map(|tail| tail.header.generation);
    let SegmentSet { log, sorted } = state.segment_set();
    let log = log.into_iter().filter(|id| without_list.is_some_and(|newest| *id != newest));
    state.unrecorded = log.chain(sorted).filter(|id| !listed.contains(id)).collect();
    let named = alive.log.iter().chain(&listed).chain(freed);
    state_machine.shared.skip_ids_below(named.map(|id| id.0 + 1).max().unwrap_or(0));
    // The record that freed a missing segment may be among the data that the operator gave up.
    if state_machine.shared.config.accept_corruption {
        return Ok(());
    }
    let is_missing = |id: &&SegmentId| !state.segments.contains_key(id) && !freed.contains(id);
    let config = &state_machine.shared.config;
    if let Some(id) = alive.log.iter().find(is_missing) {
        return Err(OpenError::Missing { path: config.folder.join(file_name(*id)) });
    }
    let Some(id) = listed.iter().find(is_missing) else { return Ok(()) };
    let sorted = config.sorted_folder.join(sorted_name(*id));
    Err(match without_list {
        Some(_) => OpenError::MissingInEitherTier { log: config.folder.join(file_name(*id)), sorted },
        None => OpenError::Missing { path: sorted },
    })
}

/// Returns `None` if the segment is not sealed or its index is corrupt.
pub(crate) fn read_index(
    file: &Arc<dyn DiskFile>,
    stamp: &SegmentStamp,
    file_bytes: u64,
) -> io::Result<Option<(Footer, Summary)>> {
    let Some(footer_at) = file_bytes.checked_sub(BLOCK as u64) else { return Ok(None) };
    let mut block = AlignedBuf::zeroed(BLOCK);
    if !footer_at.is_multiple_of(BLOCK as u64) {
        return Ok(None);
    }
    let read = file.read_at(&mut block, footer_at)?;
    let Some(footer) = Footer::decode(&block[..read], stamp) else { return Ok(None) };
    if footer.end > footer_at || footer.summary_len > footer_at - footer.end || !footer.end.is_multiple_of(BLOCK as u64)
    {
        return Ok(None);
    }
    let mut bytes = AlignedBuf::zeroed(footer.summary_len.next_multiple_of(BLOCK as u64) as usize);
    let read = file.read_at(&mut bytes, footer.end)?;
    let summary = &bytes[..(footer.summary_len as usize).min(read)];
    Ok(decode_summary(summary, &footer, stamp).map(|summary| (footer, summary)))
}

/// Applies a segment's content to the state. Segments must be applied oldest first.
pub(crate) fn apply(
    state_machine: &BookieStateMachine,
    mut segment: Segment,
    summary: Option<Summary>,
    scanned: Option<Scanned>,
) {
    let id = segment.stamp.generation;
    let is_superseded = segment.role == CompactionRole::Superseded;
    let (index, states) = match (summary, scanned) {
        (Some(summary), _) => (Index::Sealed(SealedIndex::new(summary.runs, summary.pages)), summary.states),
        (None, Some(scanned)) => (Index::Open(scanned.runs), scanned.states.into_values().collect()),
        (None, None) => (Index::Open(FxHashMap::default()), Vec::new()),
    };
    let runs: Vec<(LedgerId, FoundRun)> = match &index {
        Index::Open(runs) => runs.iter().map(|(ledger, run)| (*ledger, FoundRun::from(run))).collect(),
        Index::Sealed(index) => index.known_runs().map(|(ledger, run)| (ledger, FoundRun::from(&run))).collect(),
    };
    segment.set_index(index);
    segment.states = states.iter().map(|state| state.ledger).collect();
    let mut state = state_machine.write_state();
    state.insert_segment(segment);
    // Entries of a ledger come before its deletion, so states are applied after them.
    for (ledger, run) in runs.into_iter().filter(|_| !is_superseded) {
        state.apply_run(id, ledger, run);
    }
    for record in &states {
        state.apply_state(id, record);
    }
    state.limit_summaries(state_machine.shared.config.half_of_summary_bytes());
}

/// Returns a random log number, which differs from other logs' and which clients cannot guess.
pub(crate) fn random_log_number() -> u64 {
    random::value()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chooses_how_to_load_a_segment() {
        use Action::*;
        use HeaderFinding::*;
        // header, footer, newest, ours
        let cases = [
            ((Valid, true, false, true), LoadIndex),
            ((Valid, true, true, true), LoadIndex),
            ((Valid, false, true, true), ScanAndContinue),
            // A new segment without commits.
            ((Valid, false, true, false), ScanAndContinue),
            ((Valid, false, false, true), ScanAndSeal),
            ((Valid, false, false, false), ScanAndSeal),
            ((Broken, true, false, false), LoadIndex),
            ((Broken, false, false, true), ScanWithoutHeader),
            ((Broken, false, true, true), ScanWithoutHeader),
            ((Broken, false, true, false), RefuseForeign),
            ((Broken, false, false, false), RefuseForeign),
            ((Foreign, true, true, true), RefuseForeign),
            ((Foreign, false, false, false), RefuseForeign),
            ((OtherVersion, true, true, true), RefuseVersion),
            ((OtherVersion, false, false, false), RefuseVersion),
        ];
        for ((header, has_footer, is_newest, is_ours), expected) in cases {
            assert_eq!(
                action_for(header, has_footer, is_newest, is_ours),
                expected,
                "{header:?} {has_footer} {is_newest}"
            );
        }
    }
}
