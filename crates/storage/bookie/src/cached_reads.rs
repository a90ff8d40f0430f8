//! Reads that are served from memory only (recent commits and the read-ahead cache), for callers that must not block on
//! a disk.

use bookkeeper_proto::{BookieError, EntryId, LedgerId};
use bytes::Bytes;

use crate::BookieReader;
use crate::state::Candidate;
use crate::stats::Counters;

impl BookieReader {
    /// Returns what [`BookieReader::read`] would return, or `None` if that requires reading from disk.
    pub fn read_cached(&self, ledger: LedgerId, entry: EntryId) -> Option<Result<Bytes, BookieError>> {
        let candidates = match self.cached_candidates(ledger, entry)? {
            Ok(candidates) => candidates,
            Err(error) => return Some(Err(self.note_loss(error))),
        };
        match candidates.into_iter().next() {
            Some(Candidate::InMemory(bytes)) => {
                Counters::add(&self.shared.counters.reads, 1);
                Some(Ok(bytes))
            }
            Some(source) => {
                let bytes = self.take_read_ahead(ledger, entry, &source)?;
                Counters::add(&self.shared.counters.reads, 1);
                Some(Ok(bytes))
            }
            None => None,
        }
    }
}
