//! Searches that have to read entries: by publish time, and to count messages.

use super::*;
use crate::effect::ReadError;
use crate::find::Span;

use crate::snapshot::LogSnapshot;

/// The searches in progress, by token.
#[derive(Default)]
pub(super) struct Searches(OnDemand<BTreeMap<u64, Search>>);

/// A search in progress.
struct Search {
    /// The entries that the search covers.
    span: Span,
    query: SearchQuery,
}

/// The parameters of a search, kept so that it can be restarted.
#[derive(Clone, Copy)]
enum SearchQuery {
    /// See [`ManagedLedger::find_published`].
    Published { before_ms: u64, after: Position },
    /// See [`ManagedLedger::find_expired`].
    Expired { before_ms: u64, after: Position },
    /// See [`ManagedLedger::scan`].
    Contents { cursor: CursorId, from: Position, max_entries: u64 },
}

impl ManagedLedger {
    /// Finds the last entry after `after` that was published before `before_ms` (Unix milliseconds, by the producer's
    /// clock). The binary search takes one or two dozen reads, and may miss entries whose publish times are out of
    /// order. [`Effect::Found`] follows.
    pub fn find_published(&mut self, before_ms: u64, after: Position, token: u64, out: &mut Effects) {
        self.searches.start(&self.log, &self.cursors, SearchQuery::Published { before_ms, after }, token, out);
    }

    /// Like [`Self::find_published`], but by the broker's clock, which alone may decide that entries are discarded. An
    /// entry without the broker's timestamp counts as stored when its ledger was closed.
    pub fn find_expired(&mut self, before_ms: u64, after: Position, token: u64, out: &mut Effects) {
        self.searches.start(&self.log, &self.cursors, SearchQuery::Expired { before_ms, after }, token, out);
    }

    /// Reads the cursor's first `max_entries` unacknowledged entries at or after `from`, and counts their messages.
    /// [`Effect::Scanned`] follows.
    pub fn scan(&mut self, cursor: CursorId, from: Position, max_entries: u64, token: u64, out: &mut Effects) {
        self.searches.start(&self.log, &self.cursors, SearchQuery::Contents { cursor, from, max_entries }, token, out);
    }

    /// Returns the confirmed entries as they are now, for searches by index.
    #[must_use]
    pub fn snapshot(&self) -> LogSnapshot {
        let span = self.log.ledger_list.span(Position::EARLIEST);
        LogSnapshot {
            locations: self.log.locations(span.ledgers()),
            span,
            start: self.log.ledger_list.start(),
            end: self.log.ledger_list.last().next_entry(),
            next_index: self.next_index(),
            skipped: self.log.properties.skipped().to_vec(),
        }
    }
}

impl Searches {
    fn start(&mut self, log: &Log, cursors: &Cursors, query: SearchQuery, token: u64, out: &mut Effects) {
        let (span, work) = match query {
            SearchQuery::Published { before_ms, after } => {
                let span = log.ledger_list.span(after);
                let locations = log.locations(span.ledgers());
                (span.clone(), Work::Find { locations, span, time_ms: before_ms })
            }
            SearchQuery::Expired { before_ms, after } => {
                let span = log.ledger_list.span(after);
                let locations = log.locations(span.ledgers());
                let is_old = |one: &LedgerStats| one.closed_ms.is_some_and(|closed_ms| closed_ms < before_ms);
                let last_closed = log.ledger_list.stats().take_while(is_old).last().map(|one| one.ledger);
                (span.clone(), Work::FindExpired { locations, span, time_ms: before_ms, last_closed })
            }
            SearchQuery::Contents { cursor, from, max_entries } => {
                let acks = cursors.acks(cursor);
                let span = acks.map(|acks| acks.unacked(&log.ledger_list).beginning_at(from)).unwrap_or_default();
                let locations = log.locations(span.ledgers());
                (span.clone(), Work::Scan { locations, span, max_entries, read_bytes: log.config.read_bytes })
            }
        };
        self.0.insert(token, Search { span, query });
        run(out, Purpose::Search { token }, work);
    }

    /// Completes a search. If it failed and one of its ledgers was trimmed in the meantime, it restarts without that
    /// ledger.
    pub(super) fn finish<T>(
        &mut self,
        log: &Log,
        cursors: &Cursors,
        token: u64,
        result: Result<T, ReadError>,
        out: &mut Effects,
    ) -> Option<Result<T, ReadError>> {
        let search = self.0.remove(&token)?;
        match result {
            Ok(result) => Some(Ok(result)),
            Err(_) if search.span.ledgers().any(|ledger| log.ledger_list.get(ledger).is_none()) => {
                self.start(log, cursors, search.query, token, out);
                None
            }
            Err(error) => Some(Err(error)),
        }
    }

    pub(super) fn shrink(&mut self) {
        self.0.shrink();
    }
}
