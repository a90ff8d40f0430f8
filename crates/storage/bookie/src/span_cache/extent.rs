//! An extent: the bytes of a segment that one read fetches, for one reader or for all that want them.

use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;

use super::Record;
use crate::format::SegmentId;

/// One reader's own records are read together across gaps of up to this many bytes.
const MAX_OWN_GAP_BYTES: u64 = 8 << 10;
const MAX_OWN_BYTES: u64 = 1 << 20;
/// Reads of at least this length may bypass the page cache. A client that reads so much at once is reading a backlog, only
/// once, and the page cache would cost more CPU than everything else together. The kernel would also read ahead into
/// other ledgers, whose readers may use another replica. One full batch of a Pulsar producer is longer than this.
const DIRECT_BYTES: u64 = 64 << 10;
/// If less of a read is wanted, it goes through the page cache, where readers that are further behind find the rest.
/// Each of three nodes wants a third of its log.
const DIRECT_FRACTION: f64 = 0.28;

pub(crate) struct Extent {
    pub(crate) segment: SegmentId,
    pub(crate) range: Range<u64>,
    /// How many of the bytes readers wanted when the extent was planned.
    pub(super) wanted_bytes: u64,
    /// The bytes of `range`, or fewer at the end of the file. Whoever needs them first reads them, and the others wait.
    content: OnceLock<io::Result<Bytes>>,
    /// The count in which a shared extent is included for as long as it exists.
    counted_in: Option<Arc<AtomicUsize>>,
}

impl Extent {
    /// The extent for one reader that holds the first of its records, and the following ones that are near.
    pub(super) fn of_own(records: &[Record]) -> Extent {
        let segment = records[0].segment;
        let mut range = records[0].bytes();
        let mut wanted_bytes = records[0].len();
        for next in records[1..].iter().take_while(|next| next.segment == segment) {
            let bytes = next.bytes();
            let is_near = bytes.start.checked_sub(range.end).is_some_and(|gap| gap <= MAX_OWN_GAP_BYTES);
            if !is_near || bytes.end - range.start > MAX_OWN_BYTES {
                break;
            }
            range.end = bytes.end;
            wanted_bytes += next.len();
        }
        Extent { segment, range, wanted_bytes, content: OnceLock::new(), counted_in: None }
    }

    pub(super) fn shared(segment: SegmentId, range: Range<u64>, wanted_bytes: u64, total: &Arc<AtomicUsize>) -> Extent {
        total.fetch_add((range.end - range.start) as usize, Relaxed);
        Extent { segment, range, wanted_bytes, content: OnceLock::new(), counted_in: Some(total.clone()) }
    }

    pub(crate) fn holds(&self, segment: SegmentId, offset: u64) -> bool {
        self.segment == segment && self.range.contains(&offset)
    }

    pub(crate) fn is_shared(&self) -> bool {
        self.counted_in.is_some()
    }

    pub(crate) fn is_direct(&self) -> bool {
        self.len() >= DIRECT_BYTES && self.wanted_bytes as f64 >= DIRECT_FRACTION * self.len() as f64
    }

    /// Whether entries are returned as slices of the extent. Others are copied, because an entry that somebody keeps
    /// would hold much more memory than it counts for.
    pub(crate) fn is_zero_copy(&self) -> bool {
        !self.is_shared() && self.wanted_bytes >= self.len() / 4 * 3
    }

    /// Whether the extent is a long read that has next to nothing for other readers.
    pub(super) fn is_best_alone(&self) -> bool {
        self.is_zero_copy() && self.is_direct()
    }

    pub(super) fn is_loaded(&self) -> bool {
        self.content.get().is_some_and(Result::is_ok)
    }

    pub(super) fn has_failed(&self) -> bool {
        self.content.get().is_some_and(Result::is_err)
    }

    /// Returns the content, and calls `read` for it unless that has been done or is being done.
    pub(crate) fn load(&self, read: impl FnOnce() -> io::Result<Bytes>) -> &io::Result<Bytes> {
        self.content.get_or_init(read)
    }

    fn len(&self) -> u64 {
        self.range.end - self.range.start
    }
}

impl Drop for Extent {
    fn drop(&mut self) {
        if let Some(total) = &self.counted_in {
            total.fetch_sub(self.len() as usize, Relaxed);
        }
    }
}
