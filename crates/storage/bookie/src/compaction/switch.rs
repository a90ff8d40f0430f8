//! Readers move from the sources of a merge to the sorted segment, some ledgers at a time, so that nobody waits for the lock long. In between
//! a ledger is found in one of the two, and both say the same.

use std::sync::Arc;

use bookkeeper_proto::LedgerId;

use super::merge::Merged;
use crate::format::SegmentId;
use crate::reader::Shared;
use crate::state::{Role, Segment};

const LEDGERS_PER_STEP: usize = 256;

pub(super) struct Switch {
    merged: Merged,
    id: SegmentId,
    new_bytes: u64,
    stage: Stage,
}

enum Stage {
    /// The new segment's records are counted, so that no deletion mark is forgotten that they need.
    Holding(Vec<LedgerId>),
    /// Ledgers from this one on still have to move.
    Moving(usize),
}

impl Switch {
    pub(super) fn new(merged: Merged) -> Switch {
        let held = merged.segment.as_ref().map_or_else(Vec::new, Segment::mentioned);
        let id = merged.segment.as_ref().map_or(SegmentId(0), |segment| segment.stamp.generation);
        let new_bytes = merged.segment.as_ref().map_or(0, |segment| segment.file_bytes);
        Switch { merged, id, new_bytes, stage: Stage::Holding(held) }
    }

    /// Whether it is done.
    pub(super) fn step(&mut self, shared: &Arc<Shared>) -> bool {
        let mut state = shared.state.write();
        match &mut self.stage {
            Stage::Holding(held) => {
                // The sources mention them, too, and cannot be freed.
                for ledger in held.drain(held.len().saturating_sub(LEDGERS_PER_STEP)..) {
                    if let Some(ledger) = state.ledgers.get_mut(&ledger) {
                        ledger.holders += 1;
                    }
                }
                if held.is_empty() {
                    if let Some(segment) = self.merged.segment.take() {
                        state.unannounced.insert(self.id);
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
                    assert_eq!(source.live_bytes, 0, "all that lived in it has moved");
                    source.role = Role::Superseded;
                    old_bytes += source.file_bytes;
                }
                if let Some(new) = state.segments.get_mut(&self.id) {
                    new.role = Role::Normal;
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
