//! Performs the [`Plan`] for a stretch: reads its extents, verifies each record, and gathers the entries that lie among
//! those of other ledgers into one buffer.

use std::io;
use std::iter::Peekable;
use std::ops::Range;
use std::sync::Arc;

use bookkeeper_proto::{BookieError, EntryId};
use buffer_pool::Buffer;
use bytes::Bytes;
use disk::{BLOCK, DiskFile, OpenMode};

use super::{BookieReader, is_record_of};
use crate::format::{RECORD_HEAD_LEN, SegmentId};
use crate::segment_file::SegmentHandle;
use crate::span_cache::{Extent, Plan, Record, Stretch};
use crate::stats::Counters;

/// The verified entries of a stretch.
struct Gathered<'a> {
    stretch: Stretch<'a>,
    segments: &'a [SegmentHandle],
    entries: &'a mut Vec<Bytes>,
    /// How many entries of the stretch have been appended to `entries`.
    taken: usize,
    /// The records after those that have been copied and not yet verified. It is allocated for the first of them.
    copies: Option<Buffer>,
    /// The length of the complete records in `copies`.
    copied_bytes: usize,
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
        let mut gathered = Gathered::new(Stretch { asked: records, ..stretch }, segments, entries);
        let Err(miss) = gathered.take_all(plan.extents, self) else { return Ok(records.len() == stretch.asked.len()) };
        if let Miss::Failed(error) = miss {
            return Err(error);
        }
        let (record, entry) = gathered.next();
        let segment = handle_of(segments, record.segment);
        // The page cache may be older than a direct write, so only a direct read proves corruption.
        let read = self.read_directly(segment, record.bytes());
        let bytes = read.map_err(|error| self.failed(stretch.ledger, segment, &error))?;
        if !gathered.is_next(&bytes) {
            return Err(self.report_corrupt_entry(stretch.ledger, entry, segment, record.location));
        }
        entries.push(bytes.slice(RECORD_HEAD_LEN..));
        Ok(false)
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
        if buffer_pool::POOLED_BYTES.contains(&len) {
            return read_buffer(&file, extent.range.start, len);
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
        let block = read_buffer(&self.file(segment, OpenMode::Direct)?, from, len.next_multiple_of(BLOCK))?;
        Ok(block.slice(((range.start - from) as usize).min(block.len())..len.min(block.len())))
    }
}

impl<'a> Gathered<'a> {
    fn new(stretch: Stretch<'a>, segments: &'a [SegmentHandle], entries: &'a mut Vec<Bytes>) -> Gathered<'a> {
        Gathered { stretch, segments, entries, taken: 0, copies: None, copied_bytes: 0 }
    }

    /// Takes the records of the stretch from the extents of its plan. A miss concerns the [next](Self::next) one.
    fn take_all(&mut self, extents: Vec<Arc<Extent>>, reader: &BookieReader) -> Result<(), Miss> {
        let mut extents = extents.into_iter().peekable();
        let taken = (0..self.stretch.asked.len()).try_for_each(|index| self.take(index, &mut extents, reader));
        // A damaged copy comes before the record that was missed.
        self.verify_copies().and(taken)
    }

    /// Slices or copies a record from the extents that hold it, and drops those before them.
    #[inline]
    fn take(
        &mut self,
        index: usize,
        extents: &mut Peekable<impl Iterator<Item = Arc<Extent>>>,
        reader: &BookieReader,
    ) -> Result<(), Miss> {
        let record = self.stretch.asked[index];
        let segments = self.segments;
        let Range { start, end } = record.bytes();
        let mut at = start;
        while at < end {
            extents.next_if(|extent| !extent.holds(record.segment, at));
            let extent = extents.peek().expect("the plan has an extent for each byte");
            let segment = || handle_of(segments, record.segment);
            let content = match extent.load(|| reader.read_extent(segment(), extent)) {
                Ok(content) => content,
                Err(_) if extent.is_shared() => return Err(Miss::Doubtful),
                Err(error) => return Err(Miss::Failed(reader.failed(self.stretch.ledger, segment(), error))),
            };
            let part = part_of(extent, at..end);
            let bytes = content.get(part.clone()).ok_or(Miss::Doubtful)?;
            if extent.is_zero_copy() && bytes.len() as u64 == end - start {
                self.verify_copies()?;
                return self.verify(content, part);
            }
            let left_bytes = || self.stretch.asked[index..].iter().map(|record| record.len() as usize).sum();
            let copies = self.copies.get_or_insert_with(|| Buffer::new(left_bytes()));
            copies[self.copied_bytes + (at - start) as usize..][..bytes.len()].copy_from_slice(bytes);
            at += bytes.len() as u64;
        }
        self.copied_bytes += record.len() as usize;
        Ok(())
    }

    /// Appends the copied records to the entries, up to the first that is damaged. The copy is verified, because that is
    /// what the reader gets. Doing so after all copies lets the processor fetch several scattered records at once.
    #[inline]
    fn verify_copies(&mut self) -> Result<(), Miss> {
        let Some(copies) = self.copies.take() else { return Ok(()) };
        let copies = copies.freeze(std::mem::take(&mut self.copied_bytes));
        let mut at = 0;
        while at < copies.len() {
            let end = at + self.next().0.len() as usize;
            self.verify(&copies, at..end)?;
            at = end;
        }
        Ok(())
    }

    /// Appends the next entry, if this part of `bytes` is its intact record.
    #[inline]
    fn verify(&mut self, bytes: &Bytes, record: Range<usize>) -> Result<(), Miss> {
        if !self.is_next(&bytes[record.clone()]) {
            return Err(Miss::Doubtful);
        }
        self.entries.push(bytes.slice(record.start + RECORD_HEAD_LEN..record.end));
        self.taken += 1;
        Ok(())
    }

    /// The first entry that has not been appended.
    fn next(&self) -> (Record, EntryId) {
        (self.stretch.asked[self.taken], EntryId(self.stretch.first.0 + self.taken as i64))
    }

    fn is_next(&self, bytes: &[u8]) -> bool {
        let (record, entry) = self.next();
        let stamp = &handle_of(self.segments, record.segment).stamp;
        is_record_of(bytes, stamp, record.location, self.stretch.ledger, entry)
    }
}

fn read_buffer(file: &impl DiskFile, offset: u64, len: usize) -> io::Result<Bytes> {
    const _: () = assert!(buffer_pool::ALIGNMENT.is_multiple_of(BLOCK));
    let mut buffer = Buffer::new(len);
    let read = file.read_at(&mut buffer, offset)?;
    Ok(buffer.freeze(read))
}

/// Returns where the beginning of these offsets is in the extent's content.
fn part_of(extent: &Extent, offsets: Range<u64>) -> Range<usize> {
    (offsets.start - extent.range.start) as usize..(offsets.end.min(extent.range.end) - extent.range.start) as usize
}

fn handle_of(segments: &[SegmentHandle], id: SegmentId) -> &SegmentHandle {
    segments.iter().find(|segment| segment.id() == id).expect("each record was located with a handle")
}
