//! What a topic knows of the transactions that have messages in it.

mod segments;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};

use pulsar_proto::transaction::{Outcome, Role, TxnId};

use crate::Position;
use crate::id_set::IdSet;

pub use self::segments::{Listed, Segment, Segments};

/// Follows a topic's log and tells what of it may be read by those who must see all of a transaction or nothing.
///
/// A transaction is, for this topic:
///
/// | from \ by | a message is stored | its end is asked for | the marker is stored | the marker cannot be written |
/// |---|---|---|---|---|
/// | unknown | open | ending | committed, aborted | |
/// | open | | ending | committed, aborted | |
/// | ending | | waits, if it is the same end | committed, aborted | what it was |
/// | committed, aborted | | done, if it is the same end | | |
///
/// An empty field changes nothing. Whatever ends or has ended takes no more messages. Committed ones are forgotten when their
/// coordinator says that they are over everywhere, aborted ones when the log has nothing of them any more.
///
/// Invariant: before an end is confirmed its marker is durable, so that whoever reads the log anew comes to the same state.
#[derive(Clone, Debug, Default)]
pub struct Buffer {
    /// With the first message of each.
    open: BTreeMap<TxnId, Position>,
    /// The same by that message. The oldest one holds up all readers.
    firsts: BTreeMap<Position, TxnId>,
    /// Their markers are on the way to the log.
    ending: BTreeMap<TxnId, Outcome>,
    aborted: IdSet,
    /// The aborted ones by the last ledger that has something of them, oldest first.
    kept_for: VecDeque<KeptFor>,
    /// Those that may still be asked about.
    committed: IdSet,
    /// By coordinator: every transaction with a smaller sequence is over everywhere.
    over_below: BTreeMap<u64, u64>,
    /// Nothing in `committed` is over everywhere.
    is_tidy: bool,
}

#[derive(Clone, Debug)]
struct KeptFor {
    ledger: i64,
    /// The last marker there.
    last: Position,
    ids: IdSet,
}

/// The transaction has ended, or is about to: it takes no more messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("Transaction [{0}] has been ended. Please use a new transaction to send message.")]
pub struct HasEnded(pub TxnId);

/// What follows from a request to end a transaction here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// Write the marker, then call [`Buffer::stored`] or [`Buffer::marker_failed`].
    Write,
    /// The marker is on its way already: its fate is the answer.
    Wait,
    /// It has ended like that, or never was here.
    Done,
    /// It ends, or has ended, the other way.
    Contradicts,
}

impl Buffer {
    /// Whether a message may be written as part of the transaction.
    ///
    /// # Errors
    /// [`HasEnded`]: behind the marker it would count although it came too late.
    pub fn admit(&self, id: TxnId) -> Result<(), HasEnded> {
        let is_over = self.ending.contains_key(&id)
            || self.is_over_everywhere(id)
            || self.committed.contains(id)
            || self.aborted.contains(id);
        if is_over { Err(HasEnded(id)) } else { Ok(()) }
    }

    /// An entry is in the log, written now or read from it. To be called in the order of the log, for every entry that has a role.
    pub fn stored(&mut self, role: Role, position: Position) {
        match role {
            // Written by a broker that let it in too late: it shares the fate of the others.
            Role::Message(id) if self.committed.contains(id) => {}
            Role::Message(id) if self.aborted.contains(id) => self.keep(id, position),
            Role::Message(id) => {
                if let std::collections::btree_map::Entry::Vacant(first) = self.open.entry(id) {
                    first.insert(position);
                    self.firsts.insert(position, id);
                }
            }
            Role::Marker(id, outcome) => {
                self.ending.remove(&id);
                let first = self.open.remove(&id);
                if let Some(first) = first {
                    self.firsts.remove(&first);
                }
                match outcome {
                    // What was seen once stays, whatever came behind it.
                    Outcome::Aborted if self.committed.contains(id) => {}
                    // It has nothing to hide, and its commit may be forgotten.
                    Outcome::Aborted if first.is_none() && self.is_over_everywhere(id) => {}
                    Outcome::Aborted => self.keep(id, position),
                    Outcome::Committed if self.aborted.contains(id) => {}
                    Outcome::Committed => {
                        self.committed.insert(id);
                        self.is_tidy &= !self.is_over_everywhere(id);
                    }
                }
            }
        }
    }

    /// An aborted transaction has something at `position`.
    fn keep(&mut self, id: TxnId, position: Position) {
        if !self.aborted.insert(id) {
            // So rare that looking through all of them does not matter.
            for kept in &mut self.kept_for {
                kept.ids.remove(id);
            }
        }
        let ledger = position.ledger;
        match self.kept_for.back_mut() {
            // Snapshots of others may be in another order: later is always right.
            Some(kept) if kept.ledger >= ledger => {
                kept.last = kept.last.max(position);
                kept.ids.insert(id);
            }
            _ => self.kept_for.push_back(KeptFor { ledger, last: position, ids: IdSet::from_iter([id]) }),
        }
    }

    /// A coordinator wants the transaction to end here. `oldest`: the oldest one that it still has, if it says so.
    pub fn end(&mut self, id: TxnId, outcome: Outcome, oldest: Option<u64>) -> Ending {
        if let Some(oldest) = oldest {
            self.over_everywhere_below(id.coordinator, oldest);
        }
        let same = |is: Outcome, then: Ending| if is == outcome { then } else { Ending::Contradicts };
        if let Some(is) = self.ending.get(&id) {
            return same(*is, Ending::Wait);
        }
        if self.aborted.contains(id) {
            return same(Outcome::Aborted, Ending::Done);
        }
        if self.committed.contains(id) {
            return same(Outcome::Committed, Ending::Done);
        }
        if self.is_over_everywhere(id) && !self.open.contains_key(&id) {
            return Ending::Done;
        }
        self.ending.insert(id, outcome);
        Ending::Write
    }

    /// The marker is not in the log, or nobody knows: the coordinator asks again.
    pub fn marker_failed(&mut self, id: TxnId) {
        self.ending.remove(&id);
    }

    /// By coordinator: every transaction with a smaller sequence is over everywhere.
    pub fn over_below(&self) -> &BTreeMap<u64, u64> {
        &self.over_below
    }

    /// The coordinator has no transaction with a smaller sequence any more.
    pub fn over_everywhere_below(&mut self, coordinator: u64, sequence: u64) {
        let below = self.over_below.entry(coordinator).or_default();
        self.is_tidy &= sequence <= *below;
        *below = sequence.max(*below);
    }

    /// The log is read to its end, so commits that are over everywhere may be forgotten. Not before: a message that came too late
    /// may follow, and the abort that it led to would hide what was committed.
    pub fn caught_up(&mut self) {
        if std::mem::replace(&mut self.is_tidy, true) {
            return;
        }
        for (coordinator, below) in &self.over_below {
            self.committed.remove_below(*coordinator, *below);
        }
    }

    fn is_over_everywhere(&self, id: TxnId) -> bool {
        self.over_below.get(&id.coordinator).is_some_and(|below| id.sequence < *below)
    }

    /// One that is open here and that its coordinator has no more, so that nobody will end it: it is to be aborted.
    pub fn forsaken(&self) -> Option<TxnId> {
        self.over_below.iter().find_map(|(coordinator, below)| {
            let mut open = self.open.range(TxnId::new(*coordinator, 0)..TxnId::new(*coordinator, *below));
            open.find(|(id, _)| !self.ending.contains_key(id)).map(|(id, _)| *id)
        })
    }

    /// Readers stop before this message: the first of the oldest open transaction. `None`: they may read everything.
    pub fn first_open(&self) -> Option<Position> {
        self.firsts.first_key_value().map(|(position, _)| *position)
    }

    /// Whether nobody may ever see the transaction's messages.
    pub fn is_aborted(&self, id: TxnId) -> bool {
        self.aborted.contains(id)
    }

    /// Whether it has messages here and no end: nobody may see them yet.
    pub fn is_open(&self, id: TxnId) -> bool {
        self.open.contains_key(&id)
    }

    /// Everything before the ledger is gone from the log.
    pub fn trimmed(&mut self, first_ledger: i64) {
        while let Some(gone) = self.kept_for.pop_front_if(|kept| kept.ledger < first_ledger) {
            for id in gone.ids.iter() {
                self.aborted.remove(id);
            }
        }
    }

    pub fn open(&self) -> impl Iterator<Item = (TxnId, Position)> {
        self.open.iter().map(|(id, first)| (*id, *first))
    }

    /// One that is to read the log from further back.
    pub fn to_read_again(&self) -> Buffer {
        Buffer { over_below: self.over_below.clone(), ..Buffer::default() }
    }

    /// Takes the place of one that has read up to the same entry, with what that knows and the log does not say.
    pub fn take_over(&mut self, former: Buffer) {
        (self.ending, self.over_below, self.is_tidy) = (former.ending, former.over_below, false);
    }

    /// For a snapshot: the aborted ones, each with a place in the log up to which it may matter.
    pub fn aborted(&self) -> impl ExactSizeIterator<Item = (TxnId, Position)> {
        let all = self.kept_for.iter().flat_map(|kept| kept.ids.iter().map(|id| (id, kept.last)));
        Counted { left: self.aborted.len(), all }
    }

    /// What a snapshot says. The log behind its read limit is to be read next.
    pub fn restore(aborted: impl IntoIterator<Item = (TxnId, Position)>) -> Buffer {
        let mut buffer = Buffer::default();
        for (id, position) in aborted {
            buffer.keep(id, position);
        }
        buffer
    }

    /// An estimate of what it takes.
    pub fn bytes(&self) -> usize {
        let of_open = 2 * size_of::<(TxnId, Position)>() * 2;
        let kept: usize = self.kept_for.iter().map(|kept| size_of::<KeptFor>() + kept.ids.bytes()).sum();
        self.open.len() * of_open + self.aborted.bytes() + kept + self.committed.bytes()
    }
}

/// An iterator whose length is known from elsewhere.
struct Counted<I> {
    left: usize,
    all: I,
}

impl<I: Iterator> Iterator for Counted<I> {
    type Item = I::Item;

    fn next(&mut self) -> Option<I::Item> {
        let next = self.all.next();
        self.left -= usize::from(next.is_some());
        next
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.left, Some(self.left))
    }
}

impl<I: Iterator> ExactSizeIterator for Counted<I> {}
