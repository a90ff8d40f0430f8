//! Fuzz targets of this crate, which `cargo xtask fuzz` runs. The server never calls them.
//!
//! A fuzzer rarely guesses a checksum. The targets therefore either damage a valid log, or compute the checksums of
//! their input before they parse it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bookkeeper_proto::{
    AddDone, AddOp, AddSink, BookieError, EnsembleSlotId, EntryBuf, EntryHeader, EntryId, LedgerId, MasterKey,
};
use bytes::Bytes;
use disk::simulated::SimDisk;
use disk::{BLOCK, Disk, OpenMode};
use rustc_hash::FxHashMap;

use crate::corruption::Trail;
use crate::format::{
    self, COMMIT_HEADER_LEN, CommitHeader, Footer, Header, MAX_LAC_BLOB_LEN, RECORD_HEAD_LEN, RecordHead, SegmentId,
    SegmentStamp, StateRecord,
};
use crate::index::{self, Location, OpenRun, Table};
use crate::sorted::SortedHeader;
use crate::storage::members::{MembersFile, MembersFileFinding, SLOT_BYTES};
use crate::{
    BookieConfig, BookieStateMachine, CompactionConfig, CompactionNow, CompactionRate, PeriodicCompaction, Priority,
    Request, inspect,
};

const KEY: MasterKey = MasterKey([7; 20]);

/// The ledgers of the sample log that are not deleted. Each has [`ENTRIES`] entries.
const LIVE: [LedgerId; 2] = [LedgerId(1), LedgerId(2)];
const DELETED: LedgerId = LedgerId(3);
const ENTRIES: i64 = 12;

/// The paths and contents of the files of a log.
type Files = BTreeMap<PathBuf, Vec<u8>>;

/// Opens and reads a bookie's log whose only segment is the input. Any entry that is returned has the requested ids.
pub fn bookie_segment(input: &[u8]) {
    let disk = disk_with(&Files::from([("log/1.seg".into(), input.to_vec())]));
    inspect_entries(&disk, |_, _, _| {});
    let Ok((log, _)) = BookieStateMachine::open(config(), disk) else { return };
    let reader = log.reader();
    for ledger in reader.ledgers() {
        for entry in (0..ENTRIES).map(EntryId).chain(reader.last_entry(ledger)) {
            if let Ok(bytes) = reader.read(ledger, entry) {
                let header = EntryHeader::decode(&bytes).expect("an entry has a header");
                assert_eq!((header.ledger, header.entry), (ledger, entry));
            }
        }
    }
}

/// Damages a valid bookie log, then opens and reads it. Any entry that is returned is byte for byte what was written.
/// The input is a list of edits; see `damage`.
pub fn bookie_damaged_log(input: &[u8]) {
    static SAMPLE: LazyLock<Files> = LazyLock::new(sample_log);
    let mut files = SAMPLE.clone();
    input.as_chunks().0.iter().take(16).for_each(|edit| damage(&mut files, *edit));
    let disk = disk_with(&files);
    inspect_entries(&disk, |ledger, entry, bytes| assert_eq!(bytes, entry_bytes(ledger, entry)));
    let is_intact = files == *SAMPLE;
    let Ok((log, _)) = BookieStateMachine::open(config(), disk) else { return assert!(!is_intact) };

    // Damage to the newest segment can look like a torn write, after which entries are rightly absent.
    let newest = SAMPLE.keys().rfind(|path| path.starts_with("log")).expect("the sample has a segment");
    let may_be_torn = files.get(newest) != SAMPLE.get(newest);
    for (ledger, entry) in LIVE.into_iter().flat_map(|ledger| (0..ENTRIES).map(move |entry| (ledger, EntryId(entry)))) {
        match log.reader().read(ledger, entry) {
            Ok(bytes) => assert_eq!(bytes, entry_bytes(ledger, entry)),
            Err(error @ (BookieError::NoEntry { .. } | BookieError::NoLedger { .. })) => {
                assert!(may_be_torn, "an acknowledged entry is reported as absent: {error}");
            }
            Err(error) => assert!(!is_intact, "{error}"),
        }
    }
}

/// Decodes the headers and records of a bookie's log. Whatever is accepted is unchanged by encoding and decoding it.
pub fn bookie_records(input: &[u8]) {
    let stamp = stamp();
    let mut block = input.to_vec();
    block.resize(BLOCK, 0);
    let mut again = [0; BLOCK];

    let mut head = block[..RECORD_HEAD_LEN].to_vec();
    head[12..].copy_from_slice(&stamp.checksum(&block[..12]).to_le_bytes());
    if let Some(head) = RecordHead::decode(&head, &stamp) {
        assert_eq!(RecordHead::decode(&head.encode(&stamp), &stamp), Some(head));
    }
    let mut commit = block[..COMMIT_HEADER_LEN].to_vec();
    commit[4..8].copy_from_slice(&stamp.checksum(&block[8..COMMIT_HEADER_LEN]).to_le_bytes());
    if let Some(commit) = CommitHeader::decode(&commit, &stamp) {
        assert_eq!(CommitHeader::decode(&commit.encode(&stamp), &stamp), Some(commit));
    }
    let footer_checksum = stamp.checksum(&block[16..64]);
    block[12..16].copy_from_slice(&footer_checksum.to_le_bytes());
    if let Some(footer) = Footer::decode(&block, &stamp) {
        footer.encode(&stamp, &mut again);
        assert_eq!(Footer::decode(&again, &stamp), Some(footer));
    }

    format::seal_block(&mut block);
    if let Ok(header) = Header::decode(&block) {
        header.encode(&mut again);
        assert_eq!(Header::decode(&again), Ok(Header { version: format::FORMAT_VERSION, ..header }));
    }
    if let Ok(header) = SortedHeader::decode(&block) {
        header.encode(&mut again);
        assert_eq!(SortedHeader::decode(&again), Ok(header));
    }

    if let Some((state, len)) = StateRecord::decode(input)
        && state.explicit_lac.as_ref().is_none_or(|blob| blob.len() <= MAX_LAC_BLOB_LEN)
    {
        assert_eq!(StateRecord::decode(&state.encode()), Some((state, len)));
    }
    assert!(format::decode_ids(input).is_none_or(|ids| format::encode_ids(&ids) == input));
    drop(Trail::decode(input).map(|trail| trail.suspects_since(1)));
}

/// Decodes and builds the index of a bookie's segment. The input is both a summary and a list of entries, each a
/// one-byte ledger id and an entry id. Every entry is found again in the encoded index.
pub fn bookie_index(input: &[u8]) {
    let stamp = stamp();
    let footer =
        Footer { end: 0, summary_len: input.len() as u64, summary_checksum: stamp.checksum(input), last_sequence: 0 };
    if let Some(summary) = index::decode_summary(input, &footer, &stamp) {
        for (ledger, run) in summary.runs.iter() {
            assert!(summary.runs.get(ledger).is_some() && run.table_len() >= run.count as usize);
        }
    }

    let mut runs = FxHashMap::default();
    let mut written = BTreeMap::new();
    for ([ledger, entry @ ..], offset) in input.as_chunks::<9>().0.iter().zip(0..) {
        // A bookie refuses negative entry ids.
        let (ledger, entry) = (LedgerId((*ledger).into()), EntryId(i64::from_le_bytes(*entry) & i64::MAX));
        let location = Location { offset, len: 1 };
        runs.entry(ledger).or_insert_with(OpenRun::new).insert(entry, EntryId::NONE, location, 1);
        written.insert((ledger, entry), location);
    }
    let (bytes, footer, summary) = index::encode(&stamp, 0, 0, &runs, Vec::new());
    assert_eq!(index::decode_summary(&bytes[..footer.summary_len as usize], &footer, &stamp).as_ref(), Some(&summary));
    let mut found = BTreeMap::new();
    for (ledger, run) in summary.runs.iter() {
        let table = &bytes[run.table_at as usize..][..run.table_len()];
        let table = Table::decode(table, &run, &stamp).expect("the table was just encoded");
        assert!(table.iter().all(|(entry, location)| table.get(entry) == Some(location)));
        assert_eq!(table.ranges().map(|(first, last)| last.0 - first.0 + 1).sum::<i64>(), run.count.into());
        found.extend(table.iter().map(|(entry, location)| ((ledger, entry), location)));
    }
    assert_eq!(found, written);
}

/// Decodes a bookie's members file. Whatever is accepted is unchanged by encoding and decoding it again.
pub fn bookie_members(input: &[u8]) {
    let mut slot = input[..input.len().min(SLOT_BYTES)].to_vec();
    if let Some((head, rest)) = slot.split_at_mut_checked(16) {
        head[12..].copy_from_slice(&crc32c::crc32c(rest).to_le_bytes());
    }
    if let MembersFileFinding::Valid(file) = MembersFile::decode(&slot) {
        assert_eq!(MembersFile::decode(&file.encode()), MembersFileFinding::Valid(file));
    }
}

/// Returns a valid input for [`bookie_segment`]: a header and one commit.
pub fn sample_segment() -> Vec<u8> {
    let disk = SimDisk::new(1);
    let (mut log, _) = BookieStateMachine::open(config(), Arc::new(disk.clone())).expect("the disk is empty");
    log.commit(LIVE.map(|ledger| add(ledger, EntryId(0))));
    files_of(&disk)[Path::new("log/1.seg")][..2 * BLOCK].to_vec()
}

/// Applies one edit. Bytes are changed by XOR, so that the fuzzer cannot copy in a checksum that it saw compared.
fn damage(files: &mut Files, [kind, file, high, low, first, second]: [u8; 6]) {
    let Some(path) = files.keys().nth(usize::from(file) % files.len().max(1)).cloned() else { return };
    let mut bytes = files.remove(&path).expect("the path is a key");
    let at = usize::from(u16::from_be_bytes([high, low])) % bytes.len().max(1);
    let tail = bytes[at..].iter_mut();
    match kind % 5 {
        0 => tail.zip([first, second]).for_each(|(byte, mask)| *byte ^= mask),
        1 => tail.take(u16::from_be_bytes([first, second]).into()).for_each(|byte| *byte = 0),
        2 => bytes.truncate(at),
        // A misdirected write: the block is replaced by a block of another file.
        3 => {
            let other = files.values().nth(first.into()).and_then(|other| other.chunks(BLOCK).nth(second.into()));
            bytes[at - at % BLOCK..].iter_mut().zip(other.unwrap_or_default()).for_each(|(byte, new)| *byte = *new);
        }
        // The file is lost.
        _ => return,
    }
    files.insert(path, bytes);
}

/// Writes a log with sorted, sealed and active segments, a fenced ledger and a deleted one.
fn sample_log() -> Files {
    let disk = SimDisk::new(1);
    let (mut log, _) = BookieStateMachine::open(config(), Arc::new(disk.clone())).expect("the disk is empty");
    let mut compactor = log.compactor();
    for entry in (0..ENTRIES / 2).map(EntryId) {
        log.commit([LIVE[0], LIVE[1], DELETED].map(|ledger| add(ledger, entry)));
    }
    log.commit([Request::Delete { ledger: DELETED, done: Box::new(drop) }]);
    for seconds in 0..100 {
        compactor.step(CompactionNow { monotonic: Duration::from_secs(seconds), unix_ms: seconds * 1000 });
        log.tick();
    }
    for entry in (ENTRIES / 2..ENTRIES).map(EntryId) {
        log.commit(LIVE.map(|ledger| add(ledger, entry)));
    }
    log.commit([Request::Fence { ledger: LIVE[1], key: KEY, done: Box::new(drop) }]);
    log.mark_end();
    let mut files = files_of(&disk);
    files.retain(|path, _| path.extension().is_some_and(|extension| extension == "seg" || extension == "sorted"));
    let count = |folder| files.keys().filter(|path| path.starts_with(folder)).count();
    assert!(count("sorted") > 0 && count("log") > 1, "the sample lacks a kind of segment: {:?}", files.keys());
    files
}

fn config() -> BookieConfig {
    let major = PeriodicCompaction { threshold: 0.9, interval: Duration::from_secs(1), max_run_time: None };
    BookieConfig {
        segment_bytes: 32 << 10,
        recent_bytes: 0,
        reserve_bytes: 0,
        log_number: Some(stamp().log),
        compaction: CompactionConfig { major: Some(major), rate: CompactionRate::Unlimited, ..Default::default() },
        ..Default::default()
    }
}

fn stamp() -> SegmentStamp {
    SegmentStamp::new(1, SegmentId(1))
}

/// A sink for adds whose success is checked by reading them.
struct Ignore;

impl AddSink for Ignore {
    fn added(&self, _: Vec<AddDone>) {}
}

fn add(ledger: LedgerId, entry: EntryId) -> Request {
    let bytes = EntryBuf::verbatim(entry_bytes(ledger, entry)).expect("the entry has a header");
    let op = AddOp { ledger, entry, key: KEY, recovery: false, bytes, owner: 0, slot: EnsembleSlotId(0) };
    Request::Add { op, priority: Priority::Normal, sink: Arc::new(Ignore) }
}

fn entry_bytes(ledger: LedgerId, entry: EntryId) -> Bytes {
    let payload = vec![(ledger.0 * ENTRIES + entry.0) as u8; 300 * ledger.0 as usize];
    let header = EntryHeader { ledger, entry, last_add_confirmed: EntryId(entry.0 - 1), length: 0 };
    [&header.encode()[..], &payload].concat().into()
}

/// Calls `check` with every entry that the offline tools can read.
fn inspect_entries(disk: &Arc<SimDisk>, check: impl Fn(LedgerId, EntryId, Bytes)) {
    let disk: Arc<dyn Disk> = disk.clone();
    for segment in ["log", "sorted"].iter().flat_map(|name| inspect::segments(&disk, Path::new(name))).flatten() {
        for found in segment.read().unwrap_or_default().entries {
            if let Ok(bytes) = segment.entry(&found) {
                check(found.ledger, found.entry, bytes);
            }
        }
    }
}

fn disk_with(files: &Files) -> Arc<SimDisk> {
    let disk = SimDisk::new(1);
    let write = || {
        ["log", "sorted"].iter().try_for_each(|name| disk.create_dir(Path::new(name)))?;
        files.iter().try_for_each(|(path, bytes)| disk.create(path, OpenMode::Write)?.write_all_at(bytes, 0))
    };
    write().expect("the simulated disk has no faults");
    Arc::new(disk)
}

fn files_of(disk: &SimDisk) -> Files {
    let read = |(path, len): (PathBuf, u64)| {
        let mut bytes = vec![0; len as usize];
        let read = disk.open(&path, OpenMode::Read).and_then(|file| file.read_at(&mut bytes, 0));
        read.expect("the simulated disk has no faults");
        (path, bytes)
    };
    disk.files().into_iter().map(read).collect()
}
