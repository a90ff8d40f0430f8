//! Performs what [`SharedSpans`](crate::shared_spans::SharedSpans) decides.

use bookkeeper_proto::LedgerId;
use disk::{DiskFile, OpenMode};
use runtime::clock;

use super::{BookieReader, EntrySource};
use crate::block::Block;
use crate::index::Location;
use crate::segment_file::SegmentHandle;
use crate::shared_spans::{READ_COST_BYTES, SPAN_BYTES};
use crate::state::Tier;

/// Bounds the search for the previous log segment, because both tiers take their ids from one sequence.
const MAX_SORTED_BETWEEN: usize = 16;

impl BookieReader {
    /// States the demand of a read of the entry at `first` and those of `rest` beside it, if their gaps cost more
    /// than they do.
    pub(super) fn state_demand(
        &self,
        ledger: LedgerId,
        segment: &SegmentHandle,
        first: Location,
        rest: &[EntrySource],
    ) {
        if segment.tier == Tier::Sorted {
            return;
        }
        let mut end = first.end();
        let mut useful = 0;
        let mut cost = 0;
        for source in rest {
            let EntrySource::Beside(next) = source else { break };
            let Some(gap) = u64::from(next.offset).checked_sub(end) else { break };
            let bytes = next.end() - u64::from(next.offset);
            useful += bytes;
            cost += bytes + gap.min(READ_COST_BYTES);
            end = next.end();
        }
        let extent = end - first.end();
        if cost <= 2 * useful {
            return;
        }
        let state = self.shared.state.read();
        let previous =
            state.segments.range(..segment.id()).rev().take(MAX_SORTED_BETWEEN).find(|(_, one)| one.tier == Tier::Log);
        let previous = previous.map(|(id, _)| *id);
        drop(state);
        self.shared.spans.lock().want(
            clock::since_start(),
            segment.id(),
            previous,
            ledger,
            cost as f64 / extent as f64,
        );
    }

    /// Returns whether the span around `offset` is shared. It has then been read into the page cache.
    pub(super) fn share_span(&self, segment: &SegmentHandle, offset: u64) -> bool {
        if segment.tier == Tier::Sorted {
            return false;
        }
        let read = self.shared.spans.lock().on_read(clock::since_start(), segment.id(), offset);
        let Some(read) = read else { return false };
        read.get_or_init(|| {
            let from = offset / SPAN_BYTES * SPAN_BYTES;
            let len = self.shared.state.read().segment(segment).end.saturating_sub(from).min(SPAN_BYTES);
            let mut block = Block::to_fill(len as usize, &self.shared.blocks);
            // An error may concern only other ledgers. The read of an entry reports its own.
            let _ = self.file(segment, OpenMode::Read).and_then(|file| file.read_at(block.as_mut(), from));
        });
        true
    }
}
