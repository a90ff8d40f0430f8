//! The spans of the entries that wait for one session in one topic. No I/O.

use broker::api::Position;

/// With this many spans, the last one also grows across a change of the rules or of the filters.
const MAX_SPANS: usize = 8192;

/// What held when the router read an entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Stamp {
    /// Grows when names move to other topics. Entries of an earlier epoch are delivered first.
    pub(crate) epoch: u64,
    /// The `since_ms` of the session's newest filter. No later filter gets the entry.
    pub(crate) generation: u64,
}

/// The entries after one position and up to another. Those that the session's filters match wait for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Span {
    pub(crate) after: Position,
    pub(crate) last: Position,
    pub(crate) stamp: Stamp,
}

/// Of the entries up to `through`, only those in `spans` wait. The spans are ordered and do not overlap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Backlog {
    pub(crate) through: Position,
    pub(crate) spans: Vec<Span>,
}

impl Span {
    pub(crate) fn of_entry(position: Position, stamp: Stamp) -> Span {
        Span { after: before(position), last: position, stamp }
    }

    /// Returns the number of its entries, if they are in one ledger.
    pub(crate) fn length(&self) -> Option<i64> {
        (self.after.ledger == self.last.ledger).then(|| self.last.entry.0 - self.after.entry.0)
    }

    /// Returns the part after a position, unless it is empty.
    pub(crate) fn beyond(self, position: Position) -> Option<Span> {
        Some(Span { after: self.after.max(position), ..self }).filter(|rest| rest.after < rest.last)
    }
}

impl Backlog {
    pub(crate) fn empty(through: Position) -> Backlog {
        Backlog { through, spans: Vec::new() }
    }

    /// Adds an entry unless it is decided already, and returns whether it has.
    pub(crate) fn push(&mut self, entry: Span) -> bool {
        if entry.last <= self.through {
            return false;
        }
        let (count, through) = (self.spans.len(), std::mem::replace(&mut self.through, entry.last));
        // A span that ends earlier is followed by entries that the client has had.
        match self.spans.last_mut().filter(|span| span.last == through) {
            Some(span) if span.stamp == entry.stamp || count >= MAX_SPANS => {
                *span = Span { after: span.after, ..entry }
            }
            Some(_) | None => {
                self.spans.reserve_exact(usize::from(count == 0));
                self.spans.push(entry);
            }
        }
        true
    }

    /// Makes all entries wait that follow, up to `last`.
    pub(crate) fn extend_to(&mut self, last: Position, stamp: Stamp) {
        if self.through < last {
            self.spans.push(Span { after: std::mem::replace(&mut self.through, last), last, stamp });
        }
    }

    /// Replaces the beginning with what the session reports. Its spans keep their epochs, or else get `epoch`.
    pub(crate) fn replace_start(&mut self, Backlog { through, mut spans }: Backlog, epoch: u64) {
        for span in &mut spans {
            let known = self.spans.get(self.spans.partition_point(|known| known.last <= span.after));
            span.stamp.epoch = known.map_or(epoch, |known| known.stamp.epoch);
        }
        spans.extend(self.spans.iter().filter_map(|span| span.beyond(through)));
        *self = Backlog { through: self.through.max(through), spans };
    }

    /// The position after which the topic must keep its entries.
    pub(crate) fn floor(&self) -> Option<Position> {
        self.spans.first().map(|span| span.after)
    }
}

/// Returns a position between an entry and the one before it.
pub(crate) fn before(entry: Position) -> Position {
    Position::new(entry.ledger.0, entry.entry.0 - 1)
}

/// Returns where a consumer starts to get the entries after a position.
pub(crate) fn start_after(position: Position) -> Position {
    if position == Position::EARLIEST { position } else { position.next_entry() }
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    #[test]
    fn the_spans_hold_exactly_the_unacknowledged_entries_with_their_stamps() {
        let at = |number: i64| Position::new(number / 500, number % 500);
        for seed in 0..50 {
            let mut random = SmallRng::seed_from_u64(seed);
            let (mut backlog, mut stamp) = (Backlog::empty(Position::EARLIEST), Stamp::default());
            let (mut own, mut number, mut delivered) = (Vec::<(Span, bool)>::new(), 0, 0);
            for _ in 0..100 {
                number += random.random_range(1..60);
                stamp.epoch += u64::from(random.random_ratio(1, 20));
                stamp.generation += u64::from(random.random_ratio(1, 20));
                own.push((Span::of_entry(at(number), stamp), true));
                backlog.push(Span::of_entry(at(number), stamp));
                // After a crash, the router reads some entries again.
                backlog.push(own[random.random_range(0..own.len())].0);
                if random.random_ratio(1, 5) {
                    delivered = random.random_range(delivered..own.len());
                    own[..=delivered].iter_mut().for_each(|(_, waits)| *waits &= random.random::<bool>());
                    let spans = own[..=delivered].iter().filter(|(_, waits)| *waits).map(|(span, _)| *span).collect();
                    backlog.replace_start(Backlog { through: own[delivered].0.last, spans }, u64::MAX);
                }
                for (entry, waits) in &own {
                    let found = backlog.spans.iter().find(|span| span.after < entry.last && entry.last <= span.last);
                    assert_eq!(found.map(|span| span.stamp), waits.then_some(entry.stamp), "seed {seed}");
                }
            }
        }
    }
}
