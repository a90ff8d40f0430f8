//! Lists the entries of a ledger that this bookie holds, without reading them.

use bookkeeper_proto::{BookieError, EntryId, LedgerId};

use crate::BookieReader;
use crate::index::Table;
use crate::run_pages::RunRef;
use crate::segment_file::SegmentHandle;
use crate::state::Index;
use crate::summaries::LoadError;

/// A range of entries without gaps, from `first` to `last` inclusive.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct EntryRun {
    pub first: EntryId,
    pub last: EntryId,
}

/// The location of an index table, or of the run that leads to it, that must be loaded from a segment file.
type TableLocation = (SegmentHandle, RunRef);

impl BookieReader {
    /// Returns the ids of all stored entries as sorted runs that neither overlap nor touch. A listed entry may still
    /// turn out to be corrupt, and an unlisted one may have been in a corrupt range of the log.
    ///
    /// # Errors
    /// [`BookieError::NoLedger`], [`BookieError::UnknownLedgerState`], and [`BookieError::ReadFailed`] if an index
    /// cannot be read from its file.
    pub fn list_entries(&self, ledger: LedgerId) -> Result<Vec<EntryRun>, BookieError> {
        let (mut runs, to_load) = self.known_runs(ledger)?;
        for (segment, run) in to_load {
            let failed = |error| self.failed(ledger, &segment, &error);
            match self.load_run(ledger, &segment, run) {
                Ok(Some(run)) if run.is_dense() => runs.push(run.bounds()),
                Ok(Some(run)) => runs.extend(runs_of(&self.load_table(ledger, &segment, &run).map_err(failed)?)),
                Ok(None) => {}
                Err(LoadError::Rebuilt) => return self.list_entries(ledger),
                Err(LoadError::Failed(error)) => return Err(failed(error)),
            }
        }
        Ok(merge(runs))
    }

    /// Whether the log knows the ledger, deleted or not.
    pub(crate) fn knows(&self, ledger: LedgerId) -> bool {
        self.shared.state.read().ledgers.contains_key(&ledger)
    }

    /// Whether a corrupt range of the log may have held records of the ledger.
    pub(crate) fn is_suspected(&self, ledger: LedgerId) -> bool {
        self.shared.state.read().corruption_affecting(ledger).next().is_some()
    }

    /// Returns the runs that are known from memory, and the tables that must be read for the others.
    fn known_runs(&self, ledger: LedgerId) -> Result<(Vec<EntryRun>, Vec<TableLocation>), BookieError> {
        let state = self.shared.state.read();
        let Some(found) = state.ledgers.get(&ledger).filter(|ledger| !ledger.deleted) else {
            return Err(state.missing_entry_error(ledger, EntryId::NONE));
        };
        let mut runs = Vec::new();
        let mut to_load = Vec::new();
        for segment in found.segments.iter().filter_map(|id| state.segments.get(&id)) {
            match &segment.index {
                Index::Open(open) => runs.extend(open.get(&ledger).into_iter().flat_map(|run| runs_of(&run.table))),
                Index::Sealed(sealed) => match sealed.find(ledger) {
                    Some(RunRef::Known(run)) if run.is_dense() => runs.push(run.bounds()),
                    Some(run) => to_load.push((segment.file.handle(), run)),
                    None => {}
                },
            }
        }
        Ok((runs, to_load))
    }
}

fn runs_of(table: &Table) -> impl Iterator<Item = EntryRun> {
    table.ranges().map(|(first, last)| EntryRun { first, last })
}

fn merge(mut runs: Vec<EntryRun>) -> Vec<EntryRun> {
    runs.sort_unstable();
    let mut merged: Vec<EntryRun> = Vec::new();
    for run in runs {
        match merged.last_mut() {
            Some(last) if run.first <= last.last.next() => last.last = last.last.max(run.last),
            _ => merged.push(run),
        }
    }
    merged
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_are_joined_where_they_meet() {
        let run = |(first, last)| EntryRun { first: EntryId(first), last: EntryId(last) };
        type Runs = &'static [(i64, i64)];
        let cases: [(Runs, Runs); 6] = [
            (&[], &[]),
            (&[(3, 5)], &[(3, 5)]),
            (&[(4, 5), (0, 3)], &[(0, 5)]),
            (&[(0, 1), (3, 4)], &[(0, 1), (3, 4)]),
            (&[(0, 9), (2, 3), (9, 12)], &[(0, 12)]),
            (&[(5, 5), (5, 5), (7, 7)], &[(5, 5), (7, 7)]),
        ];
        for (given, expected) in cases {
            let merged = merge(given.iter().copied().map(run).collect());
            assert_eq!(merged, expected.iter().copied().map(run).collect::<Vec<_>>(), "{given:?}");
        }
    }
}
