//! Commands that inspect the files of a stopped Hulse bookie.
//!
//! A *segment* is one data file. The bookie appends to log segments, which the output calls journal files, and
//! compaction writes sorted segments, ordered by ledger. BookKeeper's term "entry log" in commands and output refers to
//! a segment.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bookie::inspect::{FoundEntry, FoundState, SegmentContent, SegmentFile, segments};
use bookkeeper_proto::ledger_path::ledger_path;
use bookkeeper_proto::{DigestType, Digester, EntryView, LedgerId};
use bytes::Bytes;
use disk::{Disk, RealDisk};
use metadata::MetadataStore;

use super::CommandContext;
use crate::Failure;
use crate::failure::{file, metadata as metadata_failed};

/// The subdirectory of a configured directory that holds a bookie's files, including the `LOG` directory.
const HOME: &str = "hulse";
const LOG: &str = "log";
/// The directory that compaction writes to, located beside the log or in a ledger directory.
const SORTED: &str = "sorted";

/// The segments of one configured directory. The directory stays locked as long as this value exists.
struct BookieDirectory {
    path: PathBuf,
    has_log: bool,
    segments: Vec<SegmentFile>,
    _disk: Arc<RealDisk>,
}

/// `readlog`: prints the entries of one segment, optionally filtered.
pub(super) fn read_log(call: &mut CommandContext<'_, '_>) -> Result<(), Failure> {
    let ledger = call.args.value("ledgerid").map(|id| call.formats.ledger.read(id)).transpose()?;
    let entry: Option<i64> = call.args.number("entryid")?.filter(|entry| *entry >= 0);
    let start: Option<u64> = call.args.number("startpos")?;
    let end: Option<u64> = call.args.number("endpos")?;
    if let (Some(start), Some(end)) = (start, end)
        && end < start
    {
        let text = "StartPosition of the range should be lesser than or equal to EndPosition";
        return Err(Failure::Usage(text.to_owned()));
    }
    for segment in named_segments(call)? {
        call.console.print_line(format!("Scan entry log {} ({})", segment.id, segment.path.display()))?;
        let content = read(&segment)?;
        let is_wanted = |found: &&FoundEntry| {
            ledger.is_none_or(|ledger| found.ledger == ledger)
                && entry.is_none_or(|entry| found.entry.0 == entry)
                && start.is_none_or(|start| found.offset + u64::from(found.len) > start)
                && end.is_none_or(|end| found.offset <= end)
        };
        let mut is_empty = true;
        for found in content.entries.iter().filter(is_wanted) {
            is_empty = false;
            let bytes = segment.entry(found).map_err(|source| read_failure(&segment.path, source))?;
            show_entry(call, found, &bytes)?;
        }
        let is_about = |state: &&FoundState| entry.is_none() && ledger.is_none_or(|ledger| state.ledger == ledger);
        if start.is_none() {
            for state in content.states.iter().filter(is_about) {
                is_empty = false;
                show_state(call, state)?;
            }
        }
        if is_empty {
            call.console.print_line(format!("Entry log {} has no such entry", segment.id))?;
        }
        show_corruption(call, &segment, &content)?;
    }
    Ok(())
}

/// `readlogmetadata`: prints how many bytes of one segment belong to each ledger.
pub(super) fn read_log_metadata(call: &mut CommandContext<'_, '_>) -> Result<(), Failure> {
    for segment in named_segments(call)? {
        let content = read(&segment)?;
        let sizes = sizes(&content);
        let total: u64 = sizes.values().sum();
        call.console.print_line(format!(
            "Print entryLogMetadata of entrylog {} ({})",
            segment.id,
            segment.path.display()
        ))?;
        call.console.print_line(format!("entryLogId: {}, total size: {total}", segment.id))?;
        show_sizes(call, &sizes)?;
    }
    Ok(())
}

/// `activeledgers`: prints the ledgers of one segment that still exist in the metadata store.
pub(super) async fn active_ledgers(
    call: &mut CommandContext<'_, '_>,
    store: &dyn MetadataStore,
) -> Result<(), Failure> {
    let id: u64 = call.args.number("logId")?.ok_or_else(|| Failure::Usage("Missing entry log id".to_owned()))?;
    let folders = folders(call)?;
    for segment in found_by_id(&folders, id)? {
        let content = read(segment)?;
        let mut sizes = sizes(&content);
        let total: u64 = sizes.values().sum();
        let ledgers: Vec<LedgerId> = sizes.keys().copied().collect();
        for ledger in ledgers {
            // Negative ids are not valid ledger ids and have no metadata path.
            let path = (ledger.0 >= 0).then(|| ledger_path(ledger));
            let is_known = match path {
                Some(path) => store.exists(&path).await.map_err(metadata_failed("read", &path))?,
                None => false,
            };
            if !is_known {
                sizes.remove(&ledger);
            }
        }
        call.console.print_line(format!("Print active ledgers of entrylog {id} ({})", segment.path.display()))?;
        let remaining: u64 = sizes.values().sum();
        if remaining == 0 {
            call.console.print_line(format!("No active ledgers on log file {id}"))?;
        } else {
            let usage = remaining as f64 / total as f64;
            call.console.print_line(format!(
                "entryLogId: {id}, remaining size: {remaining}, total size: {total}, usage: {usage}"
            ))?;
        }
        show_sizes(call, &sizes)?;
    }
    Ok(())
}

/// `lastmark`: prints the end position of the log in each directory.
pub(super) fn last_mark(call: &mut CommandContext<'_, '_>) -> Result<(), Failure> {
    for folder in folders(call)?.iter().filter(|folder| folder.has_log) {
        match folder.segments.iter().rfind(|segment| !segment.is_sorted) {
            Some(last) => {
                let name = last.path.file_name().unwrap_or_default().to_string_lossy().into_owned();
                let end = read(last)?.end;
                call.console.print_line(format!("LastLogMark : Journal Id - {}({name}), Pos - {end}", last.id))?;
            }
            None => call.console.print_line(format!("The log in {} is empty", folder.path.display()))?,
        }
    }
    Ok(())
}

/// `listfilesondisc`: lists log segments and sorted segments. There are no index files, because each segment contains
/// its own index.
pub(super) fn list_files(call: &mut CommandContext<'_, '_>) -> Result<(), Failure> {
    let asked = ["journal", "entrylog", "index"].map(|kind| call.args.has(kind));
    let [journal, entry_log, index] = if asked.contains(&true) { asked } else { [true; 3] };
    let folders = folders(call)?;
    let paths = |is_sorted| {
        let all = folders.iter().flat_map(|folder| &folder.segments);
        let paths = all.filter(|segment| segment.is_sorted == is_sorted).map(|segment| segment.path.display());
        paths.map(|path| path.to_string()).collect::<Vec<_>>()
    };
    for (is_wanted, heading, paths) in [
        (journal, "Journal Files", paths(false)),
        (entry_log, "EntryLog/Ledger Files", paths(true)),
        (index, "Index Files", Vec::new()),
    ] {
        if is_wanted {
            call.console.print_line(format!("--------- Printing the list of {heading} ---------"))?;
            for path in paths {
                call.console.print_line(path)?;
            }
            call.console.print_line("")?;
        }
    }
    Ok(())
}

/// `ledger`: prints the segment and offset of each entry of one ledger.
pub(super) fn ledger_index(call: &mut CommandContext<'_, '_>) -> Result<(), Failure> {
    let id = call.args.arguments.first().map(String::as_str).unwrap_or_default();
    let ledger = call.formats.ledger.read(id)?;
    let mut locations: BTreeMap<i64, (u64, u64)> = BTreeMap::new();
    let mut state = None;
    let folders = folders(call)?;
    // A ledger is stored in one log, but its sorted segments may be in another directory. Sort by age so that the
    // newest record of an entry comes last.
    let mut segments: Vec<_> = folders.iter().flat_map(|folder| &folder.segments).collect();
    segments.sort_by_key(|segment| (segment.age, segment.is_sorted));
    for segment in segments {
        let content = read(segment)?;
        for found in content.entries.iter().filter(|found| found.ledger == ledger) {
            locations.insert(found.entry.0, (segment.id, found.offset));
        }
        state = content.states.iter().find(|state| state.ledger == ledger).copied().or(state);
    }
    if locations.is_empty() && state.is_none() {
        return Err(Failure::Refused(format!("no ledger {id} on this bookie's disks")));
    }
    let shown = call.formats.ledger.show(ledger);
    call.console.print_line(format!("===== LEDGER: {shown} ====="))?;
    if call.args.has("meta") {
        call.console.print_line(format!("entries      : {}", locations.len()))?;
        call.console.print_line(format!("isFenced     : {}", state.is_some_and(|state| state.is_fenced)))?;
        call.console.print_line(format!("isDeleted    : {}", state.is_some_and(|state| state.is_deleted)))?;
        return Ok(());
    }
    for (entry, (log, offset)) in locations {
        call.console.print_line(format!("entry {entry}\t:\t(log: {log}, pos: {offset})"))?;
    }
    Ok(())
}

/// `localconsistencycheck`: verifies the checksum of every record in every segment.
pub(super) fn check(call: &mut CommandContext<'_, '_>) -> Result<(), Failure> {
    call.console.print_line("=== Performing local consistency check ===")?;
    let mut errors = Vec::new();
    for segment in folders(call)?.iter().flat_map(|folder| &folder.segments) {
        let path = segment.path.display();
        match segment.read() {
            Ok(content) => errors.extend(
                content
                    .corrupt
                    .iter()
                    .map(|(offset, len)| format!("{path}: {len} bytes at offset {offset} are corrupt")),
            ),
            Err(error) => errors.push(format!("{path}: {error}")),
        }
    }
    if errors.is_empty() {
        return call.console.print_line("=== Check passed ===");
    }
    call.console.print_line("=== Check returned errors: ===")?;
    for error in &errors {
        call.console.print_line(error)?;
    }
    Err(Failure::Refused(format!(
        "found {} corrupt regions: their data survives only in replicas on other bookies",
        errors.len()
    )))
}

/// Opens all configured directories that contain Hulse bookie files. Every journal directory must contain them.
fn folders(call: &CommandContext<'_, '_>) -> Result<Vec<BookieDirectory>, Failure> {
    let journals = &call.settings.journal_directories;
    let mut found: Vec<BookieDirectory> = Vec::new();
    for path in journals.iter().chain(&call.settings.ledger_directories) {
        let is_journal = journals.contains(path);
        let is_new = found.iter().all(|folder| folder.path != *path);
        match home(path).filter(|_| is_new) {
            Some(home) => found.push(open(path, &home)?),
            None if is_new && is_journal => {
                return Err(Failure::Refused(format!(
                    "no Hulse bookie log in {}: set journalDirectories to the bookie's directories",
                    path.display()
                )));
            }
            None => {}
        }
    }
    Ok(found)
}

/// Returns the location of the bookie's files within a configured directory. A standalone server keeps them directly in
/// that directory.
fn home(folder: &Path) -> Option<PathBuf> {
    let has_files = |home: &PathBuf| home.join(LOG).is_dir() || home.join(SORTED).is_dir();
    [folder.join(HOME), folder.to_owned()].into_iter().find(has_files)
}

fn open(path: &Path, home: &Path) -> Result<BookieDirectory, Failure> {
    // Opening takes the directory lock, so no bookie can write while the files are read.
    let disk = Arc::new(RealDisk::open(home)?);
    let mut all = Vec::new();
    for kind in [LOG, SORTED] {
        if home.join(kind).is_dir() {
            let found = segments(&(disk.clone() as Arc<dyn Disk>), Path::new(kind));
            all.extend(found.map_err(file("read", &home.join(kind).display().to_string()))?);
        }
    }
    all.sort_by_key(|segment| (segment.age, segment.is_sorted));
    let has_log = home.join(LOG).is_dir();
    Ok(BookieDirectory { path: path.to_owned(), has_log, segments: all, _disk: disk })
}

/// Returns the segments that the argument names by id or file name. Each directory may have a segment with that id.
fn named_segments(call: &CommandContext<'_, '_>) -> Result<Vec<SegmentFile>, Failure> {
    let name = call.args.arguments.first().map(String::as_str).unwrap_or_default();
    let stem = Path::new(name).file_name().unwrap_or_default().to_string_lossy().into_owned();
    let number = stem.strip_suffix(".seg").or_else(|| stem.strip_suffix(".sorted")).unwrap_or(&stem);
    let id = number.parse().map_err(|_| {
        let expected = "the number or the name of a segment (`7.seg`)";
        Failure::Usage(format!("invalid entry log `{name}`: expected {expected}"))
    })?;
    let mut folders = folders(call)?;
    let is_path = name.contains('/');
    found_by_id(&folders, id)?;
    let all = folders.iter_mut().flat_map(|folder| folder.segments.drain(..));
    Ok(all.filter(|segment| segment.id == id && (!is_path || segment.path.ends_with(name))).collect())
}

fn found_by_id(folders: &[BookieDirectory], id: u64) -> Result<Vec<&SegmentFile>, Failure> {
    let all = || folders.iter().flat_map(|folder| &folder.segments);
    let found: Vec<_> = all().filter(|segment| segment.id == id).collect();
    if found.is_empty() {
        let known: Vec<String> = all().map(|segment| segment.id.to_string()).collect();
        return Err(Failure::Refused(format!("there is no segment {id}, only: {}", known.join(", "))));
    }
    Ok(found)
}

fn read(segment: &SegmentFile) -> Result<SegmentContent, Failure> {
    segment.read().map_err(|source| read_failure(&segment.path, source))
}

fn read_failure(path: &Path, source: std::io::Error) -> Failure {
    Failure::File { doing: "read", path: path.to_owned(), source }
}

fn sizes(content: &SegmentContent) -> BTreeMap<LedgerId, u64> {
    let mut sizes = BTreeMap::new();
    for found in &content.entries {
        *sizes.entry(found.ledger).or_default() += u64::from(found.len);
    }
    sizes
}

fn show_sizes(call: &mut CommandContext<'_, '_>, sizes: &BTreeMap<LedgerId, u64>) -> Result<(), Failure> {
    for (ledger, size) in sizes {
        let id = call.formats.ledger.show(*ledger);
        call.console.print_line(format!("--------- Lid={id}, TotalSizeOfEntriesOfLedger={size}  ---------"))?;
    }
    Ok(())
}

fn show_entry(call: &mut CommandContext<'_, '_>, found: &FoundEntry, bytes: &Bytes) -> Result<(), Failure> {
    let id = call.formats.ledger.show(found.ledger);
    let FoundEntry { entry, offset, len, .. } = found;
    call.console
        .print_line(format!("--------- Lid={id}, Eid={entry}, ByteOffset={offset}, EntrySize={len} ---------"))?;
    call.console.print_line("Type:           DATA")?;
    if let Ok(view) = EntryView::parse(bytes.clone(), DigestType::Dummy) {
        call.console.print_line(format!("LastConfirmed:  {}", view.header.last_add_confirmed))?;
    }
    if call.args.has("msg") {
        call.console.print_line("Data:")?;
        call.console.print_line("")?;
        call.console.print_line(call.formats.entry.show(&payload(bytes)))?;
    }
    call.console.print_line("")
}

/// Returns the payload that follows the entry's digest. A bookie does not know the digest type, so each type is tried.
/// If none matches, everything after the header is returned.
fn payload(bytes: &Bytes) -> Bytes {
    let matching = [DigestType::Crc32c, DigestType::Crc32, DigestType::Hmac].into_iter().find_map(|digest| {
        let view = EntryView::parse(bytes.clone(), digest).ok()?;
        view.check_digest(&Digester::new(digest, b"")).ok().map(|()| view.payload())
    });
    matching.unwrap_or_else(|| bytes.slice(bookkeeper_proto::ENTRY_HEADER_LEN.min(bytes.len())..))
}

fn show_state(call: &mut CommandContext<'_, '_>, state: &FoundState) -> Result<(), Failure> {
    let id = call.formats.ledger.show(state.ledger);
    call.console.print_line(format!("--------- Lid={id} ---------"))?;
    call.console.print_line("Type:           META")?;
    for (is_set, line) in
        [(state.is_fenced, "Fenced"), (state.is_deleted, "Deleted"), (state.has_explicit_lac, "Explicit LAC")]
    {
        if is_set {
            call.console.print_line(line)?;
        }
    }
    call.console.print_line("")
}

fn show_corruption(
    call: &mut CommandContext<'_, '_>,
    segment: &SegmentFile,
    content: &SegmentContent,
) -> Result<(), Failure> {
    for (offset, len) in &content.corrupt {
        call.console
            .print_line(format!("N/A. Corrupted: {len} bytes at offset {offset} of {}", segment.path.display()))?;
    }
    match content.torn {
        Some((offset, len)) => {
            call.console.print_line(format!("Incomplete commit (torn write) of {len} bytes at offset {offset}"))
        }
        None => Ok(()),
    }
}
