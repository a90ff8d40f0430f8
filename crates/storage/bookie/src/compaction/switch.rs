//! The last phase of a compaction merge: switches reads from the merged segment files (the sources) to the new sorted
//! segment, a few ledgers at a time so that the lock is held only briefly. During the switch each ledger is served from
//! one of the two, and both hold the same entries.

use std::sync::Arc;

use bookkeeper_proto::LedgerId;

use super::merge::Merged;
use crate::format::SegmentId;
use crate::reader::Shared;
use crate::state::{CompactionRole, Segment};

const LEDGERS_PER_STEP: usize = 256;

/// A switch in progress.
pub(super) struct Switch {
    merged: Merged,
    /// The id of the new segment, or 0 if the merge wrote none.
    id: SegmentId,
    /// The file size of the new segment.
    new_bytes: u64,
    stage: Stage,
}

/// What the next step does.
enum Stage {
    /// The new segment is being added to the count of segments that hold records of each of these ledgers
    /// (`Ledger::holders`), so that no tombstone that its records need is dropped.
    Holding(Vec<LedgerId>),
    /// The ledgers from this index on have not been switched yet.
    Moving(usize),
}

impl Switch {
    pub(super) fn new(merged: Merged) -> Switch {
        let held = merged.segment.as_ref().map_or_else(Vec::new, Segment::ledgers_with_records);
        let id = merged.segment.as_ref().map_or(SegmentId(0), |segment| segment.stamp.generation);
        let new_bytes = merged.segment.as_ref().map_or(0, |segment| segment.file_bytes);
        Switch { merged, id, new_bytes, stage: Stage::Holding(held) }
    }

    /// Does the next step and returns whether the switch is complete.
    pub(super) fn step(&mut self, shared: &Arc<Shared>) -> bool {
        let mut state = shared.state.write();
        match &mut self.stage {
            Stage::Holding(held) => {
                // These ledgers cannot be forgotten meanwhile: the sources hold their records too and cannot be freed.
                for ledger in held.drain(held.len().saturating_sub(LEDGERS_PER_STEP)..) {
                    if let Some(ledger) = state.ledgers.get_mut(&ledger) {
                        ledger.holders += 1;
                    }
                }
                if held.is_empty() {
                    if let Some(segment) = self.merged.segment.take() {
                        state.unrecorded_sorted.insert(self.id);
                        state.segments.insert(self.id, segment);
                    }
                    self.stage = Stage::Moving(0);
                }
                false
            }
            Stage::Moving(next) if *next < self.merged.ledgers.len() => {
                let until = (*next + LEDGERS_PER_STEP).min(self.merged.ledgers.len());
                for ledger in &self.merged.ledgers[*next..until] {
                    state.move_run(*ledger, self.id, &self.merged.sources);
                }
                *next = until;
                false
            }
            Stage::Moving(_) => {
                let mut old_bytes = 0;
                for source in &self.merged.sources {
                    let Some(source) = state.segments.get_mut(source) else { continue };
                    assert_eq!(source.live_bytes, 0, "all live entries of the source have moved");
                    source.role = CompactionRole::Superseded;
                    old_bytes += source.file_bytes;
                }
                if let Some(new) = state.segments.get_mut(&self.id) {
                    new.role = CompactionRole::Normal;
                }
                drop(state);
                shared.compaction.note(|status| {
                    status.merges += 1;
                    status.entries += self.merged.entries;
                    status.written_bytes += self.new_bytes;
                    status.reclaimed_by_compaction_bytes += old_bytes.saturating_sub(self.new_bytes);
                });
                true
            }
        }
    }
}
