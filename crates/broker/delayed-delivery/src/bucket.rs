//! A sealed bucket and the progress of releasing its entries for dispatch.
//!
//! A *bucket* is a set of delayed entries (*delays*); once *sealed*, it takes no more and is written to one ledger. It
//! is split into *segments* in time order, and only one segment is loaded at a time.

use std::collections::VecDeque;

use bookkeeper_proto::LedgerId;
use bytes::Bytes;
use managed_ledger::Position;

use crate::format::Summary;
use crate::{Cursor, Delay};

/// A sealed bucket of the delayed-delivery index.
pub(crate) struct Bucket {
    pub summary: Summary,
    pub location: BucketLocation,
    /// The unreleased delays of the segment before `next_segment`.
    loaded: VecDeque<Delay>,
    next_segment: usize,
    /// The number of leading segments, and (next field) of leading position chunks, known to be fully acknowledged.
    acked_segments: usize,
    acked_chunks: usize,
}

/// Where a bucket's segments can be read from.
pub(crate) enum BucketLocation {
    /// The encoded entries of a bucket whose ledger is not written yet.
    Memory(Vec<Bytes>),
    Ledger(LedgerId),
}

impl Bucket {
    pub(crate) fn new(summary: Summary, location: BucketLocation) -> Self {
        Self { summary, location, loaded: VecDeque::new(), next_segment: 0, acked_segments: 0, acked_chunks: 0 }
    }

    /// The number of unreleased delays that are due after `now_ms`. An unloaded segment counts as due when its first
    /// delay is.
    pub(crate) fn later_than(&self, now_ms: u64) -> usize {
        let loaded = self.loaded.len() - self.loaded.partition_point(|delay| delay.at_ms <= now_ms);
        let begun = self.summary.begins_ms.partition_point(|at_ms| *at_ms <= now_ms);
        loaded + self.summary.entries_from(self.next_segment.max(begun))
    }

    /// The time and position of the next delay. Until its segment is loaded, the position is only a lower bound.
    pub(crate) fn head(&self) -> Option<(u64, Position)> {
        match self.loaded.front() {
            Some(delay) => Some((delay.at_ms, delay.position)),
            None => Some((*self.summary.begins_ms.get(self.next_segment)?, self.summary.first)),
        }
    }

    /// The segment that must be loaded before the next delay can be released.
    pub(crate) fn missing_segment(&self) -> Option<usize> {
        (self.loaded.is_empty() && self.summary.entries_from(self.next_segment) > 0).then_some(self.next_segment)
    }

    /// Loads the segment that [`Self::missing_segment`] named.
    pub(crate) fn load(&mut self, mut delays: Vec<Delay>, cursor: &impl Cursor) {
        delays.retain(|delay| !cursor.is_acked(delay.position));
        if delays.is_empty() && self.acked_segments == self.next_segment {
            self.acked_segments += 1;
        }
        delays.shrink_to_fit();
        self.loaded = delays.into();
        self.next_segment += 1;
    }

    pub(crate) fn pop(&mut self) -> Option<Delay> {
        let delay = self.loaded.pop_front();
        if self.loaded.is_empty() {
            self.loaded.shrink_to_fit();
        }
        delay
    }

    pub(crate) fn rewind(&mut self) {
        (self.loaded, self.next_segment) = (VecDeque::new(), self.acked_segments);
    }

    pub(crate) fn is_acked(&mut self, cursor: &impl Cursor) -> bool {
        self.summary.positions.are_acked(&mut self.acked_chunks, cursor)
    }
}
