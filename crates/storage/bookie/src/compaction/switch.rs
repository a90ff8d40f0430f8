//! The last phase of a compaction merge: switches reads from the merged segment files (the sources) to the new sorted
//! segment (the output). The switch only posts [`Change`]s, each for a few ledgers so that no commit waits long for
//! one. Meanwhile each ledger is served from one of the two, and both hold the same entries.

use std::sync::Arc;

use bookkeeper_proto::LedgerId;

use super::merge::Merged;
use crate::format::SegmentId;
use crate::reader::Shared;
use crate::run_pages::RunRef;
use crate::state::Segment;
use crate::state_machine::Change;
use crate::{BookieReader, EntryRun, IoClass};

const LEDGERS_PER_STEP: usize = 256;

/// A switch in progress.
pub(super) struct Switch {
    merged: Merged,
    /// The [age and id](Segment::by_age) of the output, unless the merge wrote none.
    output: Option<(SegmentId, SegmentId)>,
    stage: Stage,
}

/// What the next step does.
enum Stage {
    /// The output is being added to the count of segments that hold records of each of these ledgers
    /// (`Ledger::holders`), so that no tombstone that its records need is dropped.
    Holding(Vec<LedgerId>),
    /// The ledgers from this index on have not been switched yet.
    Moving(usize),
}

impl Switch {
    pub(super) fn new(merged: Merged) -> Switch {
        let held = merged.segment.as_ref().map_or_else(Vec::new, Segment::ledgers_with_records);
        let output = merged.segment.as_ref().map(Segment::by_age);
        Switch { merged, output, stage: Stage::Holding(held) }
    }

    /// Does the next step and returns whether it was the last.
    pub(super) fn step(&mut self, shared: &Arc<Shared>) -> bool {
        let sources = self.merged.sources.clone();
        let output = self.output.map(|(_, id)| id);
        match &mut self.stage {
            Stage::Holding(held) => {
                let ledgers = held.split_off(held.len().saturating_sub(LEDGERS_PER_STEP));
                shared.post(Change::Hold { ledgers, sources });
                if held.is_empty() {
                    if let Some(segment) = self.merged.segment.take() {
                        shared.post(Change::Insert(Box::new(segment)));
                    }
                    self.stage = Stage::Moving(0);
                }
                false
            }
            Stage::Moving(next) if *next < self.merged.ledgers.len() => {
                let until = (*next + LEDGERS_PER_STEP).min(self.merged.ledgers.len());
                let ledgers = &self.merged.ledgers[std::mem::replace(next, until)..until];
                let reader = shared.reader(IoClass::Compaction);
                let ledgers = ledgers.iter().map(|ledger| (*ledger, self.entries_before(&reader, *ledger))).collect();
                shared.post(Change::Move { ledgers, sources, output });
                false
            }
            Stage::Moving(_) => {
                // The log frees the sources right after this change, which must therefore have their last handles.
                self.merged.sources = Arc::default();
                shared.post(Change::Supersede { sources, output, entries: self.merged.entries });
                true
            }
        }
    }

    /// Returns the bounds of the ledger's entries in the segment before the output. It may read from disk. Only this
    /// switch and the ledger's deletion change which segment that is.
    fn entries_before(&self, reader: &BookieReader, id: LedgerId) -> Option<EntryRun> {
        let state = reader.shared.state.read();
        let ledger = state.ledgers.get(&id)?;
        let segment = state.segment_before(id, self.output?, &self.merged.sources)?;
        let mut evicted = None;
        let known = segment.bounds(id, |file, page| {
            evicted = Some((file.handle(), RunRef::OnPage(*page)));
            None
        });
        // Bounds that are too high only make reads search more segments.
        let highest = EntryRun { first: ledger.last, last: ledger.last };
        drop(state);
        let loaded = evicted.and_then(|(segment, run)| reader.load_run(id, &segment, run).ok()?);
        Some(known.or(loaded.map(|run| run.bounds())).unwrap_or(highest))
    }
}
