//! Gives the entries for an Exclusive or Failover consumer ascending message ids, and translates them back. No I/O.
//!
//! Clients drop a message whose id is below their last cumulative acknowledgement, also on a later connection, and the
//! positions of several segments do not ascend. So each relay counts its entries under a new, unused ledger id.
//!
//! Invariant: a cumulative acknowledgement covers only entries that were delivered before its own, and that the client
//! has not asked for again in between.

use std::collections::BTreeMap;

use broker::api::{AckId, Position};

/// The oldest run is forgotten beyond this number. An individual acknowledgement in it has no effect.
const MAX_RUNS: usize = 1 << 16;

/// `S` identifies the source of an entry.
pub(super) struct Numbering<S> {
    ledger: i64,
    next: i64,
    /// The first number since the last redelivery.
    round: i64,
    /// The unacknowledged entries, by the number of each run's first.
    runs: BTreeMap<i64, Run<S>>,
    /// The number and the position of each source's last entry among the forgotten runs of this round.
    forgotten: BTreeMap<S, (i64, Position)>,
}

/// Entries with consecutive numbers and positions.
#[derive(Clone, Copy)]
struct Run<S> {
    source: S,
    first: Position,
    count: i64,
    /// False for chunks other than the last, which the acknowledgement of another source's message must not cover.
    ends_messages: bool,
}

impl<S: Copy + Ord> Numbering<S> {
    pub(super) fn new(ledger: i64) -> Self {
        Self { ledger, next: 0, round: 0, runs: BTreeMap::new(), forgotten: BTreeMap::new() }
    }

    /// Returns the id under which an entry is delivered.
    pub(super) fn add(&mut self, source: S, position: Position, ends_messages: bool) -> Position {
        match self.runs.range_mut(self.round..).next_back() {
            Some((start, run))
                if (start + run.count, run.source, run.at(run.count), run.ends_messages)
                    == (self.next, source, position, ends_messages) =>
            {
                run.count += 1;
            }
            Some(_) | None => _ = self.runs.insert(self.next, Run { source, first: position, count: 1, ends_messages }),
        }
        self.forget_oldest();
        self.next += 1;
        Position::new(self.ledger, self.next - 1)
    }

    /// Records that all unacknowledged entries will be delivered again.
    pub(super) fn rewind(&mut self) {
        self.round = self.next;
        self.forgotten.clear();
    }

    /// Whether this relay has given the id, and not an earlier one of the client.
    pub(super) fn has_given(&self, id: Position) -> bool {
        id.ledger.0 == self.ledger && id.entry.0 < self.next
    }

    pub(super) fn individual(&mut self, id: &AckId) -> Option<(S, AckId)> {
        let (found, number) = (self.find(id)?, id.position.entry.0);
        if !is_partial(id) {
            self.split_at(number);
            self.split_at(number + 1);
            self.runs.remove(&number);
            self.forget_oldest();
        }
        Some(found)
    }

    /// Returns cumulative acknowledgements for the sources, in the order in which they are to be sent.
    pub(super) fn cumulative(&mut self, id: &AckId) -> Vec<(S, AckId)> {
        let own = self.find(id);
        if !self.has_given(id.position) || id.position.entry.0 < self.round {
            return Vec::from_iter(own);
        }
        let end = id.position.entry.0 + i64::from(!is_partial(id));
        self.split_at(end);
        let forgotten = self.forgotten.iter().filter(|(_, (number, _))| *number < end);
        let mut lasts: BTreeMap<_, _> = forgotten.map(|(source, (_, position))| (*source, *position)).collect();
        let mut chunks = Vec::new();
        while let Some(first) = self.runs.first_entry().filter(|first| *first.key() < end) {
            match first.remove_entry() {
                (start, _) if start < self.round => {}
                (_, run) if run.ends_messages => _ = lasts.insert(run.source, run.at(run.count - 1)),
                chunk => chunks.push(chunk),
            }
        }
        self.runs.extend(chunks.into_iter().filter(|(_, run)| Some(&run.first) > lasts.get(&run.source)));
        let whole = lasts.into_iter().map(|(source, position)| (source, AckId { position, ack_set: None }));
        whole.chain(own.filter(|_| is_partial(id))).collect()
    }

    fn find(&self, id: &AckId) -> Option<(S, AckId)> {
        let (start, run) =
            self.runs.range(..=id.position.entry.0).next_back().filter(|_| self.has_given(id.position))?;
        let offset = id.position.entry.0 - start;
        (offset < run.count).then(|| (run.source, AckId { position: run.at(offset), ack_set: id.ack_set.clone() }))
    }

    /// Makes this number the first of its run, if it is in one.
    fn split_at(&mut self, number: i64) {
        if let Some((start, run)) = self.runs.range_mut(..number).next_back()
            && number - start < run.count
        {
            let rest = Run { first: run.at(number - start), count: run.count - (number - start), ..*run };
            run.count -= rest.count;
            self.runs.insert(number, rest);
        }
    }

    fn forget_oldest(&mut self) {
        if self.runs.len() > MAX_RUNS
            && let Some((start, run)) = self.runs.pop_first()
            && start >= self.round
            && run.ends_messages
        {
            self.forgotten.insert(run.source, (start + run.count - 1, run.at(run.count - 1)));
        }
    }
}

impl<S> Run<S> {
    fn at(&self, offset: i64) -> Position {
        Position::new(self.first.ledger.0, self.first.entry.0 + offset)
    }
}

/// Whether messages of the batch stay unacknowledged.
fn is_partial(id: &AckId) -> bool {
    id.ack_set.as_ref().is_some_and(|words| words.iter().any(|word| *word != 0))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `a3` delivers entry 3 of the source `a`, and `A3` a chunk that is not the last. `R` is a redelivery. `=1`
    /// acknowledges the second delivery, `<1` all up to it, and `~1` all up to a part of it.
    fn check(script: &str, expected: &str) {
        let (mut numbering, mut acks) = (Numbering::new(9), Vec::new());
        for word in script.split(' ') {
            let (kind, number) = (char::from(word.as_bytes()[0]), word[1..].parse().unwrap_or(0));
            let id = AckId { position: Position::new(9, number), ack_set: (kind == '~').then(|| [2].into()) };
            match kind {
                'R' => numbering.rewind(),
                '=' => acks.extend(numbering.individual(&id)),
                '<' | '~' => acks.extend(numbering.cumulative(&id)),
                _ => _ = numbering.add(kind.to_ascii_lowercase(), Position::new(1, number), kind.is_lowercase()),
            }
        }
        assert!(numbering.runs.len() <= MAX_RUNS);
        let show = |(source, id): &(char, AckId)| {
            format!("{source}{}{}", id.position.entry.0, if is_partial(id) { "~" } else { "" })
        };
        assert_eq!(Vec::from_iter(acks.iter().map(show)).join(" "), expected, "{script:.100}");
    }

    #[test]
    fn acknowledgements_reach_what_was_delivered() {
        check("a5 a6 a7 b0 =1 =1 =3 =2 =0 =4 =-1", "a6 b0 a7 a5");
        check("a5 b0 a6 a7 b1 <2 <2 <5 <4", "a6 b0 a7 b1");
        check("a0 b0 b1 ~2 <2", "a0 b0 b1~ b1");
        check("a0 a1 b0 R a0 =2 <3", "b0 a0");
        check("a0 R a1 b0 <0", "a0");
        check("a0 A1 b0 a2 <2 =1 =3", "a0 b0 a1 a2");
        check(&format!("c7 {}<{MAX_RUNS}", "a0 b0 ".repeat(MAX_RUNS / 2)), "a0 b0 c7");
    }
}
