//! Schedules the recounts of segments whose live bytes are too high; see `summaries.rs`.
//!
//! A *pass* recounts each such segment once, one per step. It reads less than 1 % of each.

use std::time::Duration;

use crate::BookieReader;
use crate::format::SegmentId;

/// The pause after a pass for each segment in it. Ledgers that are spread over all segments may be deleted all the
/// time, and passes would then never stop.
const PAUSE_PER_SEGMENT: Duration = Duration::from_secs(1);
/// The pause after a pass while the disk is about to be full, because only counted dead bytes are reclaimed.
const URGENT_PAUSE: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Recounts {
    /// The segments that the current pass has yet to recount.
    left: Vec<SegmentId>,
    /// When the next pass may begin by itself.
    next_at: Duration,
    /// When a segment was last recounted.
    counted_at: Duration,
}

impl Recounts {
    /// Begins a pass even if none is due.
    pub(super) fn begin(&mut self, reader: &BookieReader, now: Duration) {
        let state = reader.shared.state.read();
        self.left = state.segments.iter().filter(|(_, one)| one.live.needs_recount()).map(|(id, _)| *id).collect();
        self.next_at = now + PAUSE_PER_SEGMENT * self.left.len() as u32;
    }

    /// Shortens the pause before the next pass.
    pub(super) fn hurry(&mut self) {
        self.next_at = self.next_at.min(self.counted_at + URGENT_PAUSE);
    }

    /// Recounts the next segment of a pass that has begun or is due. Returns whether there was one.
    pub(super) fn step(&mut self, reader: &BookieReader, now: Duration) -> bool {
        if self.left.is_empty() && now >= self.next_at {
            self.begin(reader, now);
        }
        let Some(segment) = self.left.pop() else { return false };
        self.counted_at = now;
        if let Err(error) = reader.recount(segment) {
            tracing::warn!(%segment, %error, "cannot read a segment's index to count its live entries; will retry");
        }
        true
    }
}
