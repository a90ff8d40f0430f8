//! Scans the commits of one segment file: the log's tail at startup, and any segment whose index is missing. A *commit*
//! is the records that were written and fsynced together. The scan distinguishes a last commit that a crash tore from
//! corruption, and salvages the intact records around corrupt ones.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bookkeeper_proto::{ENTRY_HEADER_LEN, EntryHeader, LedgerId};
use disk::{AlignedBuf, BLOCK, DiskFile};
use rustc_hash::FxHashMap;

use crate::corruption::{CorruptContent, CorruptRange, SuspectLedgers, Trail};
use crate::format::{
    COMMIT_HEADER_LEN, CommitHeader, RECORD_HEAD_LEN, RecordHead, RecordKind, SegmentId, SegmentStamp, StateRecord,
    decode_freed, decode_ids, round_up,
};
use crate::index::{Location, OpenRun};

/// The result of scanning a segment's commits.
#[derive(Debug)]
pub(crate) struct Scanned {
    /// The locations of the entries, by ledger.
    pub(crate) runs: FxHashMap<LedgerId, OpenRun>,
    /// The last state of each ledger that has one here.
    pub(crate) states: BTreeMap<LedgerId, StateRecord>,
    /// The segments that the commits record as freed.
    pub(crate) freed: Vec<SegmentId>,
    /// The segments that the commits record as existing, in log order.
    pub(crate) existing: Vec<SegmentId>,
    /// The end of the last commit that is certain to have been durable, whether it is intact or corrupt.
    pub(crate) end: u64,
    /// The offset and padded length of the last commit that could be read, at least in part.
    pub(crate) last_commit: Option<(u64, usize)>,
    /// The sequence number of the last commit before `end`, even if that commit is unreadable. Without any commit, one
    /// less than the first sequence number.
    pub(crate) last_sequence: u64,
    /// The corrupt ranges before `end`.
    pub(crate) corrupt: Vec<CorruptRange>,
    /// The offset and length of an incomplete commit at `end`.
    pub(crate) torn: Option<(u64, u64)>,
    /// The ledgers that the last commits wrote to.
    pub(crate) trail: Trail,
    /// The number of intact entry records.
    pub(crate) entries: u64,
    /// The total length of the bodies of the ledger state records.
    pub(crate) state_bytes: u64,
}

pub(crate) const WINDOW_BYTES: usize = 1 << 20;

/// A sliding window over a file, read in large aligned pieces.
struct Window<'a> {
    file: &'a Arc<dyn DiskFile>,
    buf: AlignedBuf,
    start: u64,
    len: usize,
}

impl Window<'_> {
    /// Returns fewer than `len` bytes only at the end of the file.
    fn bytes(&mut self, offset: u64, len: usize) -> io::Result<&[u8]> {
        let is_inside = offset >= self.start && offset + len as u64 <= self.start + self.len as u64;
        if !is_inside {
            let start = offset - offset % BLOCK as u64;
            let needed = round_up(offset + len as u64 - start) as usize;
            if self.buf.len() < needed.max(WINDOW_BYTES) {
                self.buf = AlignedBuf::zeroed(needed.max(WINDOW_BYTES));
            }
            self.len = self.file.read_at(&mut self.buf, start)?;
            self.start = start;
        }
        let at = (offset - self.start) as usize;
        Ok(&self.buf[at.min(self.len)..(at + len).min(self.len)])
    }
}

/// A record whose head is intact.
struct Record {
    head: RecordHead,
    offset: u64,
    /// Whether the body is intact.
    is_intact: bool,
    /// What is kept of an intact body: the header of an entry, or all of another record.
    entry: Option<EntryHeader>,
    body: Box<[u8]>,
}

/// A commit whose header is intact. Its records may not be.
struct Commit {
    header: CommitHeader,
    records: Vec<Record>,
    /// The byte ranges (start, end) in which no record can be decoded.
    gaps: Vec<(u64, u64)>,
}

impl Commit {
    fn is_intact(&self) -> bool {
        self.gaps.is_empty() && self.records.iter().all(|record| record.is_intact)
    }
}

/// Reads the commits of a segment whose file is `file_bytes` long. Without `first_sequence` the first commit may have any number.
pub(crate) fn scan(
    file: &Arc<dyn DiskFile>,
    stamp: &SegmentStamp,
    first_sequence: Option<u64>,
    file_bytes: u64,
) -> io::Result<Scanned> {
    let mut window = Window { file, buf: AlignedBuf::zeroed(WINDOW_BYTES), start: 0, len: 0 };
    let limit = file_bytes - BLOCK as u64;
    let mut scanned = Scanned {
        runs: FxHashMap::default(),
        states: BTreeMap::new(),
        freed: Vec::new(),
        existing: Vec::new(),
        end: BLOCK as u64,
        last_commit: None,
        last_sequence: first_sequence.map_or(0, |first| first.wrapping_sub(1)),
        corrupt: Vec::new(),
        torn: None,
        trail: Trail::starting_at(first_sequence.unwrap_or(u64::MAX)),
        entries: 0,
        state_bytes: 0,
    };
    while scanned.end < limit {
        let at = scanned.end;
        let next = scanned.last_sequence.wrapping_add(1);
        let is_any_first = first_sequence.is_none() && scanned.last_commit.is_none();
        let is_next = |commit: &Commit| commit.header.sequence == next || is_any_first;
        let here = read_commit(&mut window, stamp, at, limit)?.filter(is_next);
        match here {
            Some(commit) if commit.is_intact() => apply_commit(at, &commit, &mut scanned),
            // Distinguish a torn tail from corruption. A commit is written only after the previous one was fsynced, so
            // if another commit follows, intact or not, everything before it had been written completely.
            broken => match find_commit(&mut window, stamp, at + BLOCK as u64, limit, next)? {
                Some((found_at, found)) => {
                    let trail = next_trail(&mut window, stamp, found_at, limit)?;
                    salvage(at, found_at, broken.as_ref(), trail.as_ref(), &mut scanned);
                    scanned.trail = Trail::starting_at(found.sequence);
                    scanned.last_sequence = found.sequence.wrapping_sub(1);
                    scanned.end = found_at;
                }
                None => {
                    let begun = broken.map(|commit| u64::from(commit.header.len));
                    scanned.torn = match begun {
                        Some(len) => Some((at, len)),
                        // The commit's header may be the part that is missing.
                        None => has_record(&mut window, stamp, at)?.then_some((at, BLOCK as u64)),
                    };
                    break;
                }
            },
        }
    }
    Ok(scanned)
}

/// Whether there is a record head where a commit at offset `at` would have its first record.
fn has_record(window: &mut Window<'_>, stamp: &SegmentStamp, at: u64) -> io::Result<bool> {
    let head = window.bytes(at + COMMIT_HEADER_LEN as u64, RECORD_HEAD_LEN)?;
    Ok(RecordHead::decode(head, stamp).is_some())
}

/// Finds the first commit at or after `from` that has a higher sequence number than `sequence`, or is an intact commit
/// with that number.
fn find_commit(
    window: &mut Window<'_>,
    stamp: &SegmentStamp,
    from: u64,
    limit: u64,
    sequence: u64,
) -> io::Result<Option<(u64, CommitHeader)>> {
    for at in (from..limit).step_by(BLOCK) {
        if let Some(commit) = read_commit(window, stamp, at, limit)?
            && (commit.header.sequence > sequence || commit.header.sequence == sequence && commit.is_intact())
        {
            return Ok(Some((at, commit.header)));
        }
    }
    Ok(None)
}

/// Returns `None` if there is no commit header of this segment at `at`.
fn read_commit(window: &mut Window<'_>, stamp: &SegmentStamp, at: u64, limit: u64) -> io::Result<Option<Commit>> {
    let Some(header) = CommitHeader::decode(window.bytes(at, COMMIT_HEADER_LEN)?, stamp) else { return Ok(None) };
    let len = header.len as usize;
    if len < COMMIT_HEADER_LEN || at + u64::from(header.len) > limit {
        return Ok(None);
    }
    let mut records = Vec::with_capacity(header.records.min(1 << 16) as usize);
    let mut gaps = Vec::new();
    let mut heads = Vec::with_capacity(records.capacity() * RECORD_HEAD_LEN);
    let (mut offset, end) = (at + COMMIT_HEADER_LEN as u64, at + len as u64);
    // A commit may be as long as its segment, so only one record is read at a time.
    while offset < end {
        let Some((found_at, head)) = find_head(window, stamp, header.tag, offset, end)? else { break };
        let record_bytes = RECORD_HEAD_LEN + head.len as usize;
        let bytes = window.bytes(found_at, record_bytes)?;
        let Some(body) = bytes.get(RECORD_HEAD_LEN..record_bytes) else { break };
        let is_intact = crc32c::crc32c(body) == head.body_crc && is_well_formed(head.kind, body);
        let (entry, body) = match head.kind {
            _ if !is_intact => (None, Box::default()),
            RecordKind::Entry => (EntryHeader::decode(body).ok(), Box::default()),
            RecordKind::State | RecordKind::Freed | RecordKind::Trail | RecordKind::Existing => (None, body.into()),
        };
        gaps.extend((offset < found_at).then_some((offset, found_at)));
        heads.extend_from_slice(&bytes[..RECORD_HEAD_LEN]);
        records.push(Record { head, offset: found_at, is_intact, entry, body });
        offset = found_at + record_bytes as u64;
    }
    gaps.extend((offset < end).then_some((offset, end)));
    let is_consistent = match gaps.as_slice() {
        [] => records.len() == header.records as usize && stamp.checksum(&heads) == header.heads_checksum,
        _ => records.len() < header.records as usize,
    };
    if !is_consistent {
        // These are the records of two torn commits, one written over the other.
        records.clear();
        gaps = vec![(at + COMMIT_HEADER_LEN as u64, at + len as u64)];
    }
    Ok(Some(Commit { header, records, gaps }))
}

/// Finds the first head at or after `from` of a record of the commit that has `tag` and ends at `end`.
fn find_head(
    window: &mut Window<'_>,
    stamp: &SegmentStamp,
    tag: u8,
    mut from: u64,
    end: u64,
) -> io::Result<Option<(u64, RecordHead)>> {
    loop {
        let bytes = window.bytes(from, BLOCK.min((end - from) as usize))?;
        if bytes.len() < RECORD_HEAD_LEN {
            return Ok(None);
        }
        for candidate in bytes.windows(RECORD_HEAD_LEN) {
            if let Some(head) = RecordHead::decode(candidate, stamp)
                && head.tag == tag
                && from + RECORD_HEAD_LEN as u64 + u64::from(head.len) <= end
            {
                return Ok(Some((from, head)));
            }
            from += 1;
        }
    }
}

/// Returns the first intact trail (a commit's list of the ledgers that the preceding commits wrote to) at or after
/// `from`.
fn next_trail(window: &mut Window<'_>, stamp: &SegmentStamp, from: u64, limit: u64) -> io::Result<Option<Trail>> {
    for at in (from..limit).step_by(BLOCK) {
        let Some(commit) = read_commit(window, stamp, at, limit)? else { continue };
        if let Some(record) =
            commit.records.iter().find(|record| record.head.kind == RecordKind::Trail && record.is_intact)
        {
            return Ok(Trail::decode(&record.body));
        }
    }
    Ok(None)
}

/// Returns the ledgers that the previous segment's commits from `sequence` on wrote to, according to this segment's
/// first trail.
pub(crate) fn suspects_before(
    file: &Arc<dyn DiskFile>,
    stamp: &SegmentStamp,
    file_bytes: u64,
    sequence: u64,
) -> io::Result<SuspectLedgers> {
    let mut window = Window { file, buf: AlignedBuf::zeroed(BLOCK), start: 0, len: 0 };
    let trail = next_trail(&mut window, stamp, BLOCK as u64, file_bytes.saturating_sub(BLOCK as u64))?;
    Ok(trail.map_or(SuspectLedgers::Any, |trail| trail.suspects_since(sequence)))
}

fn is_well_formed(kind: RecordKind, body: &[u8]) -> bool {
    match kind {
        RecordKind::Entry => body.len() >= ENTRY_HEADER_LEN,
        RecordKind::State => StateRecord::decode(body).is_some_and(|(_, len)| len == body.len()),
        RecordKind::Freed => decode_freed(body).is_some(),
        RecordKind::Trail => Trail::decode(body).is_some(),
        RecordKind::Existing => decode_ids(body).is_some(),
    }
}

fn apply_commit(at: u64, commit: &Commit, scanned: &mut Scanned) {
    for record in commit.records.iter().filter(|record| record.is_intact) {
        let body = &*record.body;
        match record.head.kind {
            RecordKind::Entry => {
                let Some(header) = &record.entry else { continue };
                scanned.trail.note(header.ledger, commit.header.sequence);
                let location = Location { offset: record.offset as u32, len: record.head.len };
                let record_bytes = RECORD_HEAD_LEN as u64 + u64::from(record.head.len);
                let run = scanned.runs.entry(header.ledger).or_insert_with(OpenRun::new);
                run.insert(header.entry, header.last_add_confirmed, location, record_bytes);
                scanned.entries += 1;
            }
            RecordKind::State => {
                scanned.state_bytes += body.len() as u64;
                if let Some((state, _)) = StateRecord::decode(body) {
                    scanned.trail.note(state.ledger, commit.header.sequence);
                    scanned.states.insert(state.ledger, state);
                }
            }
            RecordKind::Freed => scanned.freed.extend(decode_freed(body)),
            RecordKind::Existing => scanned.existing.extend(decode_ids(body).into_iter().flatten()),
            RecordKind::Trail => {}
        }
    }
    scanned.trail.forget_surplus();
    scanned.end = round_up(at + u64::from(commit.header.len));
    scanned.last_commit = Some((at, (scanned.end - at) as usize));
    scanned.last_sequence = commit.header.sequence;
}

/// Applies the intact records between `at` and `until`, and records the rest as corrupt. `trail` is the first intact
/// trail at or after `until`.
fn salvage(at: u64, until: u64, broken: Option<&Commit>, trail: Option<&Trail>, scanned: &mut Scanned) {
    let since = |sequence: u64| trail.map_or(SuspectLedgers::Any, |trail| trail.suspects_since(sequence));
    let Some(commit) = broken.filter(|commit| round_up(at + u64::from(commit.header.len)) <= until) else {
        let suspects = since(scanned.last_sequence.wrapping_add(1));
        scanned.corrupt.push(CorruptRange::unknown(at, until - at, suspects));
        return;
    };
    apply_commit(at, commit, scanned);
    for record in commit.records.iter().filter(|record| !record.is_intact) {
        let suspects = match record.head.ledger {
            None => SuspectLedgers::NONE,
            Some(ledger) => since(commit.header.sequence).with_hash(ledger),
        };
        let len = (RECORD_HEAD_LEN as u64) + u64::from(record.head.len);
        let content = if record.head.kind == RecordKind::Entry { CorruptContent::Entry } else { CorruptContent::State };
        scanned.corrupt.push(CorruptRange { offset: record.offset, len, suspects, content });
    }
    for (from, to) in &commit.gaps {
        let suspects = since(commit.header.sequence);
        scanned.corrupt.push(CorruptRange::unknown(*from, to - from, suspects));
    }
    let end = round_up(at + u64::from(commit.header.len));
    if end < until {
        let suspects = since(commit.header.sequence + 1);
        scanned.corrupt.push(CorruptRange::unknown(end, until - end, suspects));
    }
}
