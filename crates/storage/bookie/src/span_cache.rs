//! Caches byte ranges (spans) of the log that were just read for one ledger. The bytes between that ledger's entries
//! belong to other ledgers, so readers that catch up on those ledgers at the same time find their entries here rather
//! than on disk.

use std::collections::VecDeque;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::format::SegmentId;

/// The most recently read spans, within a memory limit. The cache holds raw file bytes, so readers verify each record
/// as usual.
pub(crate) struct SpanCache {
    limit_bytes: usize,
    cached: Mutex<CachedSpans>,
    /// Locks that serialize reads from a segment, selected by segment id. Readers that are equally far behind arrive at
    /// the same moment and should share one read.
    read_locks: [Mutex<()>; 8],
}

/// The content of the cache.
#[derive(Default)]
struct CachedSpans {
    /// The cached spans, oldest first.
    spans: VecDeque<Span>,
    bytes: usize,
}

/// Bytes of a segment file.
struct Span {
    segment: SegmentId,
    /// The offset of `block` in the file, in bytes.
    from: u64,
    block: Bytes,
}

impl SpanCache {
    /// A limit of 0 disables the cache.
    pub(crate) fn new(limit_bytes: usize) -> SpanCache {
        SpanCache { limit_bytes, cached: Mutex::default(), read_locks: Default::default() }
    }

    /// The total size of the cached spans.
    pub(crate) fn bytes(&self) -> usize {
        self.cached.lock().bytes
    }

    /// Returns a span that covers `start..end`, and its start offset. On a cache miss the span is obtained from `read`
    /// and cached, and other misses on the segment wait meanwhile.
    pub(crate) fn find_or_read<E>(
        &self,
        segment: SegmentId,
        start: u64,
        end: u64,
        read: impl FnOnce() -> Result<(u64, Bytes), E>,
    ) -> Result<(u64, Bytes), E> {
        if self.limit_bytes == 0 {
            return read();
        }
        if let Some(found) = self.find(segment, start, end) {
            return Ok(found);
        }
        let _read_lock = self.read_locks[segment.0 as usize % self.read_locks.len()].lock();
        if let Some(found) = self.find(segment, start, end) {
            return Ok(found);
        }
        let (from, block) = read()?;
        self.insert(segment, from, block.clone());
        Ok((from, block))
    }

    fn find(&self, segment: SegmentId, start: u64, end: u64) -> Option<(u64, Bytes)> {
        let kept = self.cached.lock();
        let holds =
            |span: &&Span| span.segment == segment && span.from <= start && end <= span.from + span.block.len() as u64;
        // If several spans match, the newest extends furthest.
        kept.spans.iter().rev().find(holds).map(|span| (span.from, span.block.clone()))
    }

    fn insert(&self, segment: SegmentId, from: u64, block: Bytes) {
        if block.len() > self.limit_bytes {
            return;
        }
        let kept = &mut *self.cached.lock();
        kept.bytes += block.len();
        kept.spans.push_back(Span { segment, from, block });
        while kept.bytes > self.limit_bytes
            && let Some(oldest) = kept.spans.pop_front()
        {
            kept.bytes -= oldest.block.len();
        }
    }

    /// Drops the segment's spans, because its file is about to be reused or removed.
    pub(crate) fn forget(&self, segment: SegmentId) {
        let kept = &mut *self.cached.lock();
        kept.spans.retain(|span| span.segment != segment);
        kept.bytes = kept.spans.iter().map(|span| span.block.len()).sum();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_is_served_from_one_cached_span_or_read() {
        let cache = SpanCache::new(100);
        let (one, other) = (SegmentId(1), SegmentId(2));
        // Each span is filled with the number passed to the call that read it.
        let get = |segment, (start, end): (u64, u64), number: u8| {
            let read = || Ok::<_, ()>((start, vec![number; (end - start) as usize].into()));
            cache.find_or_read(segment, start, end, read).map(|(from, block)| (from, block[0])).unwrap()
        };
        assert_eq!(get(one, (1000, 1040), 1), (1000, 1));
        assert_eq!(get(one, (1001, 1040), 2), (1000, 1));
        assert_eq!(get(one, (1001, 1041), 3), (1001, 3), "not all of it was there");
        assert_eq!(get(one, (1005, 1010), 4), (1001, 3), "the newer one");
        assert_eq!(get(other, (1000, 1040), 5), (1000, 5), "the oldest has to go for it");
        assert_eq!(get(one, (1000, 1010), 6), (1000, 6));
        assert_eq!(get(other, (0, 101), 7), (0, 7));
        assert_eq!(get(other, (0, 10), 8), (0, 8), "what is too large is not kept");
        cache.forget(other);
        assert_eq!(get(one, (1001, 1041), 9), (1001, 3));
        assert_eq!(get(other, (1000, 1040), 10), (1000, 10));
        assert!(cache.cached.lock().bytes <= 100);
    }
}
