//! Background searches that read entries: finding an entry by time, and counting messages.

use bookkeeper_proto::{EntryId, LedgerId};

use crate::effect::{Lost, ReadError};
use crate::entry::Entry;
use crate::position::Position;
use crate::source::LedgerLocations;
use crate::task::Context;

/// The size of one read of consecutive entries.
const READ_BYTES: usize = 256 << 10;

/// The confirmed entries that a search covers, numbered consecutively from 0, as of the start of the search.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Span {
    runs: Vec<EntryRun>,
    len: u64,
}

/// A run of consecutive entries in one ledger.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct EntryRun {
    ledger: LedgerId,
    first: i64,
    /// The number of entry `first` within the span.
    number: u64,
}

impl Span {
    /// Adds the entries `first..end` of a ledger.
    pub(crate) fn push(&mut self, ledger: LedgerId, first: i64, end: i64) {
        if first < end {
            self.runs.push(EntryRun { ledger, first, number: self.len });
            self.len += (end - first) as u64;
        }
    }

    /// Returns the span without the entries before `start`.
    pub(crate) fn beginning_at(&self, start: Position) -> Span {
        let mut rest = Span::default();
        for (index, part) in self.runs.iter().enumerate().filter(|(_, part)| part.ledger >= start.ledger) {
            let count = self.runs.get(index + 1).map_or(self.len, |next| next.number) - part.number;
            let first = if part.ledger == start.ledger { part.first.max(start.entry.0) } else { part.first };
            rest.push(part.ledger, first, part.first + count as i64);
        }
        rest
    }

    /// Returns the position of the entry with this number.
    pub(crate) fn at(&self, number: u64) -> Position {
        let after = self.runs.partition_point(|part| part.number <= number);
        let part = self.runs[after - 1];
        Position { ledger: part.ledger, entry: EntryId(part.first + (number - part.number) as i64) }
    }

    pub(crate) fn len(&self) -> u64 {
        self.len
    }

    /// Returns the number that follows the last entry of the ledger that holds entry `number`.
    pub(crate) fn after_ledger_of(&self, number: u64) -> u64 {
        let ledger = self.at(number).ledger;
        self.runs.get(self.runs.partition_point(|part| part.ledger <= ledger)).map_or(self.len, |next| next.number)
    }

    pub(crate) fn ledgers(&self) -> impl Iterator<Item = LedgerId> {
        self.runs.iter().map(|part| part.ledger)
    }
}

/// Binary search for the length of the prefix of `0..len` for which `earlier` is true. If the predicate is not
/// monotonic, because a producer's clock went back, the result is the end of some run of true values.
///
/// Both ends are checked first, because most searches match everything or nothing.
async fn partition<E>(len: u64, mut earlier: impl AsyncFnMut(u64) -> Result<bool, E>) -> Result<u64, E> {
    if len == 0 || !earlier(0).await? {
        return Ok(0);
    }
    if earlier(len - 1).await? {
        return Ok(len);
    }
    let (mut before, mut at) = (0, len - 1);
    while at - before > 1 {
        let middle = before + (at - before) / 2;
        if earlier(middle).await? {
            before = middle;
        } else {
            at = middle;
        }
    }
    Ok(at)
}

/// Returns the last entry of the span that was published before `time_ms`, assuming that entries are ordered by publish
/// time.
///
/// An entry without a publish time counts as later, because reading it again is safer than skipping it.
pub(crate) async fn last_published_before(
    context: &Context,
    locations: &LedgerLocations,
    span: &Span,
    time_ms: u64,
) -> Result<Option<Position>, ReadError> {
    let is_earlier = |entry: &Entry| entry.facts.publish_time_ms.is_some_and(|published_ms| published_ms < time_ms);
    last_earlier(context, locations, span, is_earlier).await
}

/// Returns the last entry of the span that the broker stored before `time_ms`.
///
/// An entry without the broker's timestamp is only known to be as old as the end of its ledger. `last_closed` is the
/// last ledger that was closed before `time_ms`.
pub(crate) async fn last_expired(
    context: &Context,
    locations: &LedgerLocations,
    span: &Span,
    time_ms: u64,
    last_closed: Option<LedgerId>,
) -> Result<Option<Position>, ReadError> {
    let is_earlier = |entry: &Entry| match entry.stored_ms() {
        Some(stored_ms) => stored_ms < time_ms,
        None => last_closed.is_some_and(|last| entry.position.ledger <= last),
    };
    last_earlier(context, locations, span, is_earlier).await
}

/// Returns the last entry that `is_earlier`, assuming that all such entries precede the others.
async fn last_earlier(
    context: &Context,
    locations: &LedgerLocations,
    span: &Span,
    is_earlier: impl Fn(&Entry) -> bool,
) -> Result<Option<Position>, ReadError> {
    let earlier = async |number| {
        // A lost entry counts as having the time of the next readable one.
        for number in number..span.len {
            let at = span.at(number);
            match locations.read(context, at.ledger, at.entry, at.entry, 0).await {
                Err(error) if error.lost() == Some(Lost::Entry) => {}
                Err(error) => return Err(error),
                Ok(entries) => return Ok(entries.first().is_some_and(&is_earlier)),
            }
        }
        Ok(false)
    };
    Ok(partition(span.len, earlier).await?.checked_sub(1).map(|last| span.at(last)))
}

/// The entry and message counts found by a scan.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Scanned {
    pub entries: u64,
    pub messages: u64,
    pub first: Option<Position>,
    pub last: Option<Position>,
    /// Whether the scan stopped at its entry limit before reaching the end.
    pub aborted: bool,
    /// The entries that have a delivery time, with that time in Unix milliseconds.
    pub delayed: Vec<(Position, u64)>,
}

/// Returns the first marker of a transaction in the ledger that ends with `last`.
pub(crate) async fn first_marker(
    context: &Context,
    locations: &LedgerLocations,
    last: Position,
) -> Result<Option<Position>, ReadError> {
    let (ledger, mut next) = (last.ledger, EntryId(0));
    while next <= last.entry {
        let entries = locations.read(context, ledger, next, last.entry, READ_BYTES).await?;
        if let Some(marker) = entries.iter().find(|entry| entry.facts.is_marker && entry.facts.is_transactional) {
            return Ok(Some(marker.position));
        }
        next = entries.last().ok_or(ReadError::Nothing { ledger })?.position.next_entry().entry;
    }
    Ok(None)
}

/// Reads the first `max_entries` entries of the span and counts their messages.
pub(crate) async fn scan(
    context: &Context,
    locations: &LedgerLocations,
    span: &Span,
    max_entries: u64,
    read_bytes: usize,
) -> Result<Scanned, ReadError> {
    let mut scanned = Scanned { aborted: span.len > max_entries, ..Scanned::default() };
    for (index, part) in span.runs.iter().enumerate() {
        let number_after = span.runs.get(index + 1).map_or(span.len, |next| next.number).min(max_entries);
        let mut next = part.first;
        let end = part.first + number_after.saturating_sub(part.number) as i64;
        while next < end {
            let at = Position { ledger: part.ledger, entry: EntryId(next) };
            let read = locations.read(context, part.ledger, at.entry, EntryId(end - 1), read_bytes).await;
            let entries = match read {
                // The content of a lost entry is unknown, so it counts as one message.
                Err(error) if error.lost() == Some(Lost::Entry) => {
                    scanned.entries += 1;
                    scanned.messages += 1;
                    next += 1;
                    continue;
                }
                read => read?,
            };
            let Some(last) = entries.last() else { break };
            scanned.first.get_or_insert(at);
            scanned.last = Some(last.position);
            scanned.entries += entries.len() as u64;
            scanned.messages += entries.iter().map(|entry| u64::from(entry.facts.messages)).sum::<u64>();
            scanned
                .delayed
                .extend(entries.iter().filter_map(|entry| Some((entry.position, entry.facts.deliver_at_ms?))));
            next = last.position.entry.0 + 1;
        }
    }
    Ok(scanned)
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_span_is_numbered_over_its_ledgers() {
        let mut span = Span::default();
        for (ledger, first, end) in [(3, 5, 7), (4, 0, 0), (8, 0, 3)] {
            span.push(LedgerId(ledger), first, end);
        }
        let all: Vec<Position> = (0..span.len).map(|number| span.at(number)).collect();
        let at = Position::new;
        assert_eq!(all, [at(3, 5), at(3, 6), at(8, 0), at(8, 1), at(8, 2)]);
    }

    fn count_before(times: &[u64], time: u64) -> (u64, usize) {
        let mut probes = 0;
        let earlier = async |number: u64| {
            probes += 1;
            Ok::<_, Infallible>(times[number as usize] < time)
        };
        let found = match pin!(partition(times.len() as u64, earlier)).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(Ok(found)) => found,
            Poll::Pending => panic!("nothing here waits"),
        };
        (found, probes)
    }

    proptest! {
        #[test]
        fn search_agrees_with_a_linear_scan(mut times in prop::collection::vec(0u64..60, 0..200), time in 0u64..61) {
            times.sort_unstable();
            let (found, probes) = count_before(&times, time);
            prop_assert_eq!(found as usize, times.iter().filter(|other| **other < time).count());
            prop_assert!(probes <= 2 + 8, "{} probes for {} entries", probes, times.len());
        }

        /// Even with unordered times, the entry before the result is earlier and the entry at the result is not.
        #[test]
        fn finds_a_boundary_in_unordered_times(times in prop::collection::vec(0u64..60, 0..200), time in 0u64..61) {
            let (found, _) = count_before(&times, time);
            let found = found as usize;
            prop_assert!(found == 0 || times[found - 1] < time);
            prop_assert!(found == times.len() || times[found] >= time);
        }
    }
}
