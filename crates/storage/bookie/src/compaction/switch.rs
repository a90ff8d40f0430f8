//! The last phase of a compaction merge: switches reads from the merged segment files (the sources) to the new sorted
//! segment, a few ledgers at a time so that the lock is held only briefly. During the switch each ledger is served from
//! one of the two, and both hold the same entries.

use std::sync::Arc;

use bookkeeper_proto::LedgerId;

use super::merge::Merged;
use crate::format::SegmentId;
use crate::reader::Shared;
use crate::run_pages::RunRef;
use crate::state::{CompactionRole, Segment};
use crate::{BookieReader, EntryRun, IoClass};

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
        match &mut self.stage {
            Stage::Holding(held) => {
                let mut state = shared.state.write();
                // These ledgers cannot be forgotten meanwhile: the sources hold their records too and cannot be freed.
                for ledger in held.drain(held.len().saturating_sub(LEDGERS_PER_STEP)..) {
                    if let Some(ledger) = state.ledgers.get_mut(&ledger) {
                        ledger.holders += 1;
                    }
                }
                if held.is_empty() {
                    if let Some(segment) = self.merged.segment.take() {
                        state.unrecorded.insert(self.id);
                        state.summary_bytes += segment.summary_bytes();
                        state.segments.insert(self.id, segment);
                    }
                    self.stage = Stage::Moving(0);
                }
                false
            }
            Stage::Moving(next) if *next < self.merged.ledgers.len() => {
                let until = (*next + LEDGERS_PER_STEP).min(self.merged.ledgers.len());
                let ledgers = &self.merged.ledgers[std::mem::replace(next, until)..until];
                let reader = shared.reader(IoClass::Compaction);
                let before: Vec<_> = ledgers.iter().map(|ledger| self.entries_before(&reader, *ledger)).collect();
                let mut state = shared.state.write();
                for (ledger, before) in ledgers.iter().zip(before) {
                    state.move_run(*ledger, self.id, &self.merged.sources, before);
                }
                false
            }
            Stage::Moving(_) => {
                let (mut state, mut old_bytes) = (shared.state.write(), 0);
                for source in &self.merged.sources {
                    let Some(source) = state.segments.get_mut(source) else { continue };
                    assert!(source.live.is_dead(), "all live entries of the source have moved");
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

    /// Returns the bounds of the ledger's entries in the segment before the new one. It may read from disk. Only this
    /// switch and the ledger's deletion change which segment that is.
    fn entries_before(&self, reader: &BookieReader, id: LedgerId) -> Option<EntryRun> {
        let state = reader.shared.state.read();
        let ledger = state.ledgers.get(&id)?;
        let segment = state.segment_before(ledger, self.id, &self.merged.sources)?;
        let (stamp, mut evicted) = (segment.stamp, None);
        let known = segment.bounds(id, |_, page| {
            evicted = Some(RunRef::OnPage(*page));
            None
        });
        // Bounds that are too high only make reads search more segments.
        let highest = EntryRun { first: ledger.last, last: ledger.last };
        drop(state);
        let loaded = || Some(reader.load_run(id, &stamp, evicted?).ok()??.bounds());
        Some(known.or_else(loaded).unwrap_or(highest))
    }
}
