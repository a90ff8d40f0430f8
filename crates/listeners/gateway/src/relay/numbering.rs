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

    use Step::*;

    /// The numbers in acknowledgements count the deliveries from 0.
    #[derive(Clone, Copy)]
    enum Step {
        /// The source, and the number of its entry.
        Deliver(char, i64),
        /// Delivers a chunk that is not the last of its message.
        DeliverChunk(char, i64),
        Rewind,
        Acknowledge(i64),
        AcknowledgeUpTo(i64),
        AcknowledgeUpToPartOf(i64),
    }

    /// Returns the acknowledgements that reach the sources: `a6` is that of entry 6 of the source `a`.
    fn forwarded(steps: &[&[Step]]) -> Vec<String> {
        let (mut numbering, mut acks) = (Numbering::new(9), Vec::new());
        let id = |number| AckId { position: Position::new(9, number), ack_set: None };
        for step in steps.concat() {
            match step {
                Deliver(source, entry) => _ = numbering.add(source, Position::new(1, entry), true),
                DeliverChunk(source, entry) => _ = numbering.add(source, Position::new(1, entry), false),
                Rewind => numbering.rewind(),
                Acknowledge(number) => acks.extend(numbering.individual(&id(number))),
                AcknowledgeUpTo(number) => acks.extend(numbering.cumulative(&id(number))),
                AcknowledgeUpToPartOf(number) => {
                    acks.extend(numbering.cumulative(&AckId { ack_set: Some([2].into()), ..id(number) }));
                }
            }
        }
        assert!(numbering.runs.len() <= MAX_RUNS);
        let show = |(source, id): &(char, AckId)| {
            format!("{}{source}{}", if is_partial(id) { "part of " } else { "" }, id.position.entry.0)
        };
        acks.iter().map(show).collect()
    }

    #[test]
    fn a_single_acknowledgement_reaches_its_entry_once_and_an_unknown_one_nothing() {
        let deliveries = [Deliver('a', 5), Deliver('a', 6), Deliver('a', 7), Deliver('b', 0)];
        assert_eq!(forwarded(&[&deliveries, &[1, 1, 3, 2, 0, 4, -1].map(Acknowledge)]), ["a6", "b0", "a7", "a5"]);
    }

    #[test]
    fn a_cumulative_acknowledgement_reaches_the_last_covered_entry_of_each_source() {
        let deliveries = [Deliver('a', 5), Deliver('b', 0), Deliver('a', 6), Deliver('a', 7), Deliver('b', 1)];
        assert_eq!(forwarded(&[&deliveries, &[2, 2, 5, 4].map(AcknowledgeUpTo)]), ["a6", "b0", "a7", "b1"]);
    }

    #[test]
    fn a_part_of_a_batch_is_acknowledged_as_a_part() {
        let deliveries = [Deliver('a', 0), Deliver('b', 0), Deliver('b', 1)];
        let acks = [AcknowledgeUpToPartOf(2), AcknowledgeUpTo(2)];
        assert_eq!(forwarded(&[&deliveries, &acks]), ["a0", "b0", "part of b1", "b1"]);
    }

    #[test]
    fn a_cumulative_acknowledgement_stays_on_its_side_of_a_redelivery() {
        let deliveries = [Deliver('a', 0), Deliver('a', 1), Deliver('b', 0), Rewind, Deliver('a', 0)];
        assert_eq!(forwarded(&[&deliveries, &[Acknowledge(2), AcknowledgeUpTo(3)]]), ["b0", "a0"]);
        let deliveries = [Deliver('a', 0), Rewind, Deliver('a', 1), Deliver('b', 0)];
        assert_eq!(forwarded(&[&deliveries, &[AcknowledgeUpTo(0)]]), ["a0"]);
    }

    #[test]
    fn a_cumulative_acknowledgement_spares_the_chunks_of_an_unfinished_message() {
        let deliveries = [Deliver('a', 0), DeliverChunk('a', 1), Deliver('b', 0), Deliver('a', 2)];
        let acks = [AcknowledgeUpTo(2), Acknowledge(1), Acknowledge(3)];
        assert_eq!(forwarded(&[&deliveries, &acks]), ["a0", "b0", "a1", "a2"]);
    }

    #[test]
    fn a_cumulative_acknowledgement_also_covers_the_runs_that_no_longer_fit() {
        let many = [Deliver('a', 0), Deliver('b', 0)].repeat(MAX_RUNS / 2);
        assert_eq!(forwarded(&[&[Deliver('c', 7)], &many, &[AcknowledgeUpTo(MAX_RUNS as i64)]]), ["a0", "b0", "c7"]);
    }
}
