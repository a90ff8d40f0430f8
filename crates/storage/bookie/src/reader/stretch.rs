//! Performs the [`Plan`] for a stretch: reads its extents, verifies each record, and gathers the entries that lie among
//! those of other ledgers into one buffer.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bookkeeper_proto::{BookieError, EntryId};
use bytes::Bytes;
use disk::{BLOCK, DiskFile, OpenMode};

use super::{BookieReader, is_record_of};
use crate::block::{Block, BlockPool, MIN_POOLED_READ_BYTES};
use crate::format::{RECORD_HEAD_LEN, SegmentId};
use crate::segment_file::SegmentHandle;
use crate::span_cache::{Extent, Plan, Record, Stretch};
use crate::stats::Counters;

/// The verified entries of a stretch.
struct Gathered<'a> {
    entries: &'a mut Vec<Bytes>,
    pool: &'a Arc<BlockPool>,
    /// The records that are copied. It is allocated for the first of them.
    block: Option<Block>,
    /// The length of the records that have not been taken yet.
    left_bytes: usize,
    /// The bodies in `block`, which follow each other after a record head.
    bodies: Vec<Range<usize>>,
}

/// Why an entry was not taken from its extents.
enum Miss {
    /// The reader's own read has failed.
    Failed(BookieError),
    /// The record does not match its checksum, or a read has failed that covers other ledgers too.
    Doubtful,
}

impl BookieReader {
    /// Appends the planned entries of a stretch, and returns whether these were all that it asks for. `segments` has a
    /// handle for each record.
    ///
    /// # Errors
    /// Those of the first entry that cannot be read. The entries before it have been appended.
    pub(super) fn read_stretch(
        &self,
        stretch: Stretch<'_>,
        segments: &[SegmentHandle],
        plan: Plan,
        entries: &mut Vec<Bytes>,
    ) -> Result<bool, BookieError> {
        // These come first, so that the disk works on them while this reader waits for the extents of others.
        for extent in plan.added {
            extent.load(|| self.read_extent(handle_of(segments, extent.segment), &extent));
        }
        let records = &stretch.asked[..plan.entries];
        entries.reserve(records.len());
        let left_bytes = records.iter().map(|record| record.len() as usize).sum();
        let mut gathered = Gathered { entries, pool: &self.shared.blocks, block: None, left_bytes, bodies: Vec::new() };
        let mut extents = plan.extents.into_iter().peekable();
        for (index, record) in records.iter().enumerate() {
            let entry = EntryId(stretch.first.0 + index as i64);
            let segment = handle_of(segments, record.segment);
            let is_intact = |bytes: &[u8]| is_record_of(bytes, &segment.stamp, record.location, stretch.ledger, entry);
            let load = |extent: &Extent| self.read_extent(segment, extent);
            let failed = |error: &io::Error| self.failed(stretch.ledger, segment, error);
            let Err(miss) = gathered.take(record, &mut extents, load, is_intact, failed) else { continue };
            gathered.flush();
            if let Miss::Failed(error) = miss {
                return Err(error);
            }
            // The page cache may be older than a direct write, so only a direct read proves corruption.
            let bytes = self.read_directly(segment, record.bytes()).map_err(|error| failed(&error))?;
            if !is_intact(&bytes) {
                return Err(self.report_corrupt_entry(stretch.ledger, entry, segment, record.location));
            }
            gathered.entries.push(Bytes::copy_from_slice(&bytes[RECORD_HEAD_LEN..]));
            return Ok(false);
        }
        gathered.flush();
        Ok(records.len() == stretch.asked.len())
    }

    /// Like [`Self::read_stretch`] for a plan of one entry whose extents are loaded. It never reads from the disk.
    pub(super) fn take_cached(&self, stretch: Stretch<'_>, segment: &SegmentHandle, plan: Plan) -> Option<Bytes> {
        let record = &stretch.asked[0];
        let mut bytes = Vec::with_capacity(record.len() as usize);
        for extent in &plan.extents {
            let content = extent.load(|| Ok(Bytes::new())).as_ref().ok()?;
            let from = record.bytes().start + bytes.len() as u64;
            bytes.extend_from_slice(content.get(part_of(extent, from..record.bytes().end))?);
        }
        let is_intact = is_record_of(&bytes, &segment.stamp, record.location, stretch.ledger, stretch.first);
        is_intact.then(|| Bytes::from(bytes).slice(RECORD_HEAD_LEN..))
    }

    fn read_extent(&self, segment: &SegmentHandle, extent: &Extent) -> io::Result<Bytes> {
        Counters::add(&self.shared.counters.reads_from_disk, 1);
        if extent.is_direct() {
            return self.read_directly(segment, extent.range.clone());
        }
        let file = self.file(segment, OpenMode::Read)?;
        let len = (extent.range.end - extent.range.start) as usize;
        if len >= MIN_POOLED_READ_BYTES {
            return self.read_block(&file, extent.range.start, len);
        }
        let mut bytes = vec![0; len];
        let read = file.read_at(&mut bytes, extent.range.start)?;
        bytes.truncate(read);
        Ok(bytes.into())
    }

    /// Reads around the page cache. Returns fewer bytes at the end of the file.
    fn read_directly(&self, segment: &SegmentHandle, range: Range<u64>) -> io::Result<Bytes> {
        let from = range.start / BLOCK as u64 * BLOCK as u64;
        let len = (range.end - from) as usize;
        let block = self.read_block(&self.file(segment, OpenMode::Direct)?, from, len.next_multiple_of(BLOCK))?;
        Ok(block.slice(((range.start - from) as usize).min(block.len())..len.min(block.len())))
    }

    fn read_block(&self, file: &impl DiskFile, offset: u64, len: usize) -> io::Result<Bytes> {
        let mut block = Block::to_fill(len, &self.shared.blocks);
        let read = file.read_at(block.as_mut(), offset)?;
        block.resize(read);
        Ok(Bytes::from_owner(block))
    }
}

impl Gathered<'_> {
    /// Takes a record from the extents that hold it, and drops those before them.
    #[inline]
    fn take(
        &mut self,
        record: &Record,
        extents: &mut std::iter::Peekable<impl Iterator<Item = Arc<Extent>>>,
        load: impl Fn(&Extent) -> io::Result<Bytes>,
        is_intact: impl Fn(&[u8]) -> bool,
        failed: impl Fn(&io::Error) -> BookieError,
    ) -> Result<(), Miss> {
        let Range { start, end } = record.bytes();
        let mut at = start;
        loop {
            extents.next_if(|extent| !extent.holds(record.segment, at));
            let extent = extents.peek().expect("the plan has an extent for each byte");
            let content = match extent.load(|| load(extent)) {
                Ok(content) => content,
                Err(_) if extent.is_shared() => return Err(Miss::Doubtful),
                Err(error) => return Err(Miss::Failed(failed(error))),
            };
            let part = part_of(extent, at..end);
            let bytes = content.get(part.clone()).ok_or(Miss::Doubtful)?;
            if extent.is_zero_copy() && bytes.len() as u64 == end - start {
                if !is_intact(bytes) {
                    return Err(Miss::Doubtful);
                }
                self.flush();
                self.entries.push(content.slice(part.start + RECORD_HEAD_LEN..part.end));
                self.left_bytes -= bytes.len();
                return Ok(());
            }
            let record_at = self.bodies.last().map_or(0, |body| body.end);
            let block = self.block.get_or_insert_with(|| Block::to_fill(self.left_bytes, self.pool)).as_mut();
            let copy = &mut block[record_at..record_at + (end - start) as usize];
            copy[(at - start) as usize..][..bytes.len()].copy_from_slice(bytes);
            at += bytes.len() as u64;
            if at == end {
                // The copy is verified, because that is what the reader gets, and it is in the processor's cache.
                if !is_intact(copy) {
                    return Err(Miss::Doubtful);
                }
                self.bodies.push(record_at + RECORD_HEAD_LEN..record_at + copy.len());
                self.left_bytes -= copy.len();
                return Ok(());
            }
        }
    }

    /// Appends the copied records to the entries.
    #[inline]
    fn flush(&mut self) {
        let Some(block) = self.block.take() else { return };
        let used = self.bodies.last().map_or(0, |body| body.end);
        // The entries must not keep much more memory than they count for.
        let is_full = used >= MIN_POOLED_READ_BYTES && used >= block.len() / 4 * 3;
        let bytes = if is_full { Bytes::from_owner(block) } else { Bytes::copy_from_slice(&block.as_ref()[..used]) };
        self.entries.extend(self.bodies.drain(..).map(|body| bytes.slice(body)));
    }
}

/// Returns where the beginning of these offsets is in the extent's content.
fn part_of(extent: &Extent, offsets: Range<u64>) -> Range<usize> {
    (offsets.start - extent.range.start) as usize..(offsets.end.min(extent.range.end) - extent.range.start) as usize
}

fn handle_of(segments: &[SegmentHandle], id: SegmentId) -> &SegmentHandle {
    segments.iter().find(|segment| segment.id() == id).expect("each record was located with a handle")
}
