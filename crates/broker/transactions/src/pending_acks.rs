//! Pending acknowledgements: the acknowledgements on a subscription that take effect when their transaction commits.
//!
//! This is a state machine without I/O. The caller writes its records to the subscription's pending-ack log, and
//! applies committed acknowledgements to the cursor (the subscription's stored acknowledgement state).

mod part;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use pulsar_proto::transaction::{Outcome, TxnId};

use crate::{IdSet, Position};

pub use self::part::EntryPart;

/// Holds messages for the transactions that have acknowledged them, so that no other consumer receives or acknowledges
/// them.
///
/// The states of a transaction on this subscription:
///
/// | state \ event | it acknowledges | its end is requested | its end record is stored | that record cannot be written | the cursor is durable |
/// |---|---|---|---|---|---|
/// | unknown | holding | done | | | |
/// | holding | holds more | ending | applying if committed, else unknown | | |
/// | ending | refused | waits, if the outcome is the same | applying if committed, else unknown | holding | |
/// | applying | refused | waits, if the outcome is the same | | | unknown |
///
/// An empty cell means no change. Once its end has been requested, a transaction cannot acknowledge anything, even if
/// it is unknown.
///
/// Invariant: an acknowledgement is confirmed when its record is durable, and an end when both its record and its
/// changes to the cursor are. A record is needed until its transaction is unknown, and replaying the needed records in
/// order leads to the same state.
#[derive(Clone, Debug, Default)]
pub struct PendingAcks {
    /// The parts of each entry that transactions hold. No two transactions hold the same message.
    entries: BTreeMap<Position, Vec<(TxnId, EntryPart)>>,
    /// The pending cumulative acknowledgement. There can be only one.
    cumulative: Option<Cumulative>,
    transactions: BTreeMap<TxnId, Transaction>,
    /// The position of each transaction's first record in the pending-ack log.
    records: BTreeSet<(Position, TxnId)>,
    /// Transactions whose end was requested, kept until they fall below the low-water mark, because an acknowledgement
    /// may arrive after a timeout.
    ended: IdSet,
    /// The low-water mark of each coordinator: every transaction with a smaller sequence has ended on all participants.
    low_water_marks: BTreeMap<u64, u64>,
}

/// A pending acknowledgement, by transaction `by`, of all entries before `through` and of `part` of that entry.
#[derive(Clone, Debug)]
struct Cumulative {
    by: TxnId,
    through: Position,
    part: EntryPart,
}

/// A transaction that has acknowledged messages on this subscription.
#[derive(Clone, Debug, Default)]
struct Transaction {
    /// The entries in which it holds individually acknowledged messages.
    entries: BTreeSet<Position>,
    /// The position of its first record in the pending-ack log.
    first_record: Option<Position>,
    state: State,
}

/// The state of a transaction. See the table at [`PendingAcks`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    #[default]
    Holding,
    /// The end records are being written.
    Ending(Outcome),
    /// The transaction is committed, but its acknowledgements may not be durable in the cursor yet.
    Applying,
}

/// The messages that a transaction acknowledges in one request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Acks {
    /// Exactly these messages.
    Individual(Vec<(Position, EntryPart)>),
    /// All entries before this one, and the given part of it.
    Cumulative(Position, EntryPart),
}

/// A record of the pending-ack log: the state that must survive a crash.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Record {
    Ack { id: TxnId, acks: Acks },
    End { id: TxnId, outcome: Outcome, kind: AckKind },
}

/// The type of an acknowledgement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AckKind {
    Individual,
    Cumulative,
}

/// The reason why a transaction cannot acknowledge a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Conflict {
    #[error("Transaction:{id} try to ack message:{position} already acked before.")]
    Acknowledged { id: TxnId, position: Position },
    #[error("Transaction:{id} try to ack message:{position} in pending ack status.")]
    Held { id: TxnId, position: Position },
    #[error(
        "Transaction:{id} try to cumulative ack position: {position} within range of current currentPosition: {through}"
    )]
    Behind { id: TxnId, position: Position, through: Position },
    #[error("Transaction:{id} has been ended.")]
    Ended { id: TxnId },
}

/// What the caller must do about a request to end a transaction on this subscription.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EndAction {
    /// Write these records, then call [`PendingAcks::ended`] or [`PendingAcks::end_failed`].
    Write(Vec<Record>),
    /// The same end is already in progress. Answer with its result.
    Wait,
    /// The transaction holds nothing on this subscription.
    Done,
    /// The transaction is ending with the opposite outcome.
    Contradicts,
}

/// The acknowledgements that a transaction held when it ended.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReleasedAcks {
    pub individual: Vec<(Position, EntryPart)>,
    pub cumulative: Option<(Position, EntryPart)>,
}

impl PendingAcks {
    /// Holds the messages that the transaction acknowledges. `acked` returns the part of an entry that the subscription
    /// has already acknowledged.
    ///
    /// The caller writes the returned record, and confirms the acknowledgement when it is durable. If the write fails,
    /// it is unknown whether the record exists: the transaction keeps holding the messages, and can only be aborted.
    ///
    /// # Errors
    /// One of the messages is already acknowledged or held, or the transaction has ended. The state is unchanged.
    pub fn acknowledge(
        &mut self,
        id: TxnId,
        acks: Acks,
        acked: impl Fn(Position) -> Option<EntryPart>,
    ) -> Result<Record, Conflict> {
        let is_ending = self.transactions.get(&id).is_some_and(|transaction| transaction.state != State::Holding);
        if is_ending || self.ended.contains(id) || self.is_below_low_water_mark(id) {
            return Err(Conflict::Ended { id });
        }
        match &acks {
            Acks::Individual(all) => {
                let others = self.cumulative.as_ref().filter(|held| held.by != id);
                let mut named: BTreeMap<Position, EntryPart> = BTreeMap::new();
                for (position, part) in all {
                    if acked(*position).is_some_and(|done| done.overlaps(part)) {
                        return Err(Conflict::Acknowledged { id, position: *position });
                    }
                    let twice = named.get(position).is_some_and(|own| own.overlaps(part));
                    let is_covered = others.is_some_and(|held| held.reaches(*position, part));
                    if twice || is_covered || self.is_held(*position, part) {
                        return Err(Conflict::Held { id, position: *position });
                    }
                    named.entry(*position).and_modify(|own| own.add(part)).or_insert_with(|| part.clone());
                }
            }
            Acks::Cumulative(position, part) => {
                if acked(*position).is_some_and(|done| done.covers(part)) {
                    return Err(Conflict::Acknowledged { id, position: *position });
                }
                if let Some(held) = &self.cumulative
                    && (held.by != id || !held.is_before(*position, part))
                {
                    return Err(Conflict::Behind { id, position: *position, through: held.through });
                }
                // Messages that another transaction holds would be acknowledged even if that transaction aborts.
                let wanted = Cumulative { by: id, through: *position, part: part.clone() };
                for (at, holders) in self.entries.range(..=*position) {
                    if holders.iter().any(|(holder, held)| *holder != id && wanted.reaches(*at, held)) {
                        return Err(Conflict::Held { id, position: *at });
                    }
                }
            }
        }
        self.hold(id, &acks);
        Ok(Record::Ack { id, acks })
    }

    fn is_held(&self, position: Position, part: &EntryPart) -> bool {
        let holders = self.entries.get(&position);
        holders.is_some_and(|holders| holders.iter().any(|(_, held)| held.overlaps(part)))
    }

    fn hold(&mut self, id: TxnId, acks: &Acks) {
        let transaction = self.transactions.entry(id).or_default();
        match acks {
            Acks::Individual(all) => {
                for (position, part) in all {
                    transaction.entries.insert(*position);
                    let holders = self.entries.entry(*position).or_default();
                    match holders.iter_mut().find(|(holder, _)| *holder == id) {
                        Some((_, held)) => held.add(part),
                        None => holders.push((id, part.clone())),
                    }
                }
            }
            Acks::Cumulative(position, part) => {
                self.cumulative = Some(Cumulative { by: id, through: *position, part: part.clone() });
            }
        }
    }

    /// Records the position in the pending-ack log at which an acknowledgement was written.
    pub fn recorded(&mut self, id: TxnId, record: Position) {
        if let Some(transaction) = self.transactions.get_mut(&id)
            && transaction.first_record.is_none()
        {
            transaction.first_record = Some(record);
            self.records.insert((record, id));
        }
    }

    /// Handles a coordinator's request to end a transaction. `oldest` is the oldest transaction that the coordinator
    /// still has, if it reports one.
    pub fn end(&mut self, id: TxnId, outcome: Outcome, oldest: Option<u64>) -> EndAction {
        if let Some(oldest) = oldest {
            self.advance_low_water_mark(id.coordinator, oldest);
        }
        if !self.is_below_low_water_mark(id) {
            self.ended.insert(id);
        }
        let holds_cumulative = self.cumulative.as_ref().is_some_and(|held| held.by == id);
        let Some(transaction) = self.transactions.get_mut(&id) else { return EndAction::Done };
        match transaction.state {
            State::Holding => transaction.state = State::Ending(outcome),
            State::Ending(is) if is == outcome => return EndAction::Wait,
            State::Applying if outcome == Outcome::Committed => return EndAction::Wait,
            State::Ending(_) | State::Applying => return EndAction::Contradicts,
        }
        let individual = (!transaction.entries.is_empty()).then_some(AckKind::Individual);
        let kinds = individual.into_iter().chain(holds_cumulative.then_some(AckKind::Cumulative));
        EndAction::Write(kinds.map(|kind| Record::End { id, outcome, kind }).collect())
    }

    /// Records that the coordinator no longer has any transaction with a smaller sequence.
    pub fn advance_low_water_mark(&mut self, coordinator: u64, sequence: u64) {
        let below = self.low_water_marks.entry(coordinator).or_default();
        if sequence > *below {
            *below = sequence;
            self.ended.remove_below(coordinator, sequence);
        }
    }

    /// Records that the end records are durable, and returns what the transaction held. After a commit, the caller
    /// acknowledges those messages and calls [`Self::applied`] when the cursor is durable. After an abort, it
    /// redelivers them.
    pub fn ended(&mut self, id: TxnId, outcome: Outcome) -> ReleasedAcks {
        let mut released = self.release(id, AckKind::Individual);
        released.cumulative = self.release(id, AckKind::Cumulative).cumulative;
        match outcome {
            Outcome::Aborted => self.forget(id),
            Outcome::Committed => {
                if let Some(transaction) = self.transactions.get_mut(&id) {
                    transaction.state = State::Applying;
                }
            }
        }
        released
    }

    /// Records that the cursor holds all of the transaction's acknowledgements, so its records are no longer needed.
    pub fn applied(&mut self, id: TxnId) {
        if self.transactions.get(&id).is_some_and(|transaction| transaction.state == State::Applying) {
            self.forget(id);
        }
    }

    /// Records that the outcome of writing the end records is unknown. The coordinator will retry.
    pub fn end_failed(&mut self, id: TxnId) {
        if let Some(transaction) = self.transactions.get_mut(&id)
            && let State::Ending(_) = transaction.state
        {
            transaction.state = State::Holding;
        }
    }

    fn release(&mut self, id: TxnId, kind: AckKind) -> ReleasedAcks {
        let mut released = ReleasedAcks::default();
        match kind {
            AckKind::Cumulative => {
                let held = self.cumulative.take_if(|held| held.by == id);
                released.cumulative = held.map(|held| (held.through, held.part));
            }
            AckKind::Individual => {
                let entries =
                    self.transactions.get_mut(&id).map(|transaction| std::mem::take(&mut transaction.entries));
                for position in entries.unwrap_or_default() {
                    let Some(holders) = self.entries.get_mut(&position) else { continue };
                    if let Some(at) = holders.iter().position(|(holder, _)| *holder == id) {
                        released.individual.push((position, holders.swap_remove(at).1));
                    }
                    if holders.is_empty() {
                        self.entries.remove(&position);
                    }
                }
            }
        }
        released
    }

    fn forget(&mut self, id: TxnId) {
        if let Some(record) = self.transactions.remove(&id).and_then(|transaction| transaction.first_record) {
            self.records.remove(&(record, id));
        }
    }

    /// Applies a record that was read at `at`. For a commit, the caller acknowledges the returned messages unless they
    /// already are, and then calls [`Self::applied`].
    ///
    /// Pulsar's brokers record acknowledgements before they check for conflicts, so on replay the first holder of a
    /// message keeps it.
    pub fn replay(&mut self, record: Record, at: Position) -> ReleasedAcks {
        match record {
            Record::Ack { id, acks } => {
                let acks = match acks {
                    Acks::Individual(all) => Acks::Individual(
                        all.into_iter().filter(|(position, part)| !self.is_held(*position, part)).collect(),
                    ),
                    Acks::Cumulative(position, part) => match &self.cumulative {
                        Some(held) if held.by != id || !held.is_before(position, &part) => {
                            return ReleasedAcks::default();
                        }
                        _ => Acks::Cumulative(position, part),
                    },
                };
                // Other transactions may hold all of these messages.
                if !matches!(&acks, Acks::Individual(all) if all.is_empty()) {
                    self.hold(id, &acks);
                    self.recorded(id, at);
                }
                ReleasedAcks::default()
            }
            // The commit may or may not have reached the cursor before the crash, so the records are needed until it
            // has. The first end record counts for both kinds, because the second may never have been written.
            Record::End { id, outcome: Outcome::Committed, .. } => self.ended(id, Outcome::Committed),
            Record::End { id, outcome: Outcome::Aborted, kind } => {
                self.release(id, kind);
                let holds_more = self.cumulative.as_ref().is_some_and(|held| held.by == id)
                    || self.transactions.get(&id).is_some_and(|transaction| !transaction.entries.is_empty());
                if !holds_more {
                    self.forget(id);
                }
                ReleasedAcks::default()
            }
        }
    }

    /// Returns the first record that is still needed. Earlier ones may be deleted, and all of them if this is `None`.
    pub fn first_needed_record(&self) -> Option<Position> {
        self.records.first().map(|(record, _)| *record)
    }

    /// Returns the part of an entry that transactions hold, which must not be delivered now.
    pub fn held(&self, position: Position) -> Option<EntryPart> {
        let (first, others) = self.entries.get(&position)?.split_first()?;
        let mut held = first.1.clone();
        others.iter().for_each(|(_, part)| held.add(part));
        Some(held)
    }

    /// Returns a transaction that holds messages but that its coordinator no longer has. Nothing will end it, so it
    /// must be aborted.
    pub fn next_orphan(&self) -> Option<TxnId> {
        self.low_water_marks.iter().find_map(|(coordinator, below)| {
            let mut all = self.transactions.range(TxnId::new(*coordinator, 0)..TxnId::new(*coordinator, *below));
            all.find(|(_, transaction)| transaction.state == State::Holding).map(|(id, _)| *id)
        })
    }

    fn is_below_low_water_mark(&self, id: TxnId) -> bool {
        self.low_water_marks.get(&id.coordinator).is_some_and(|below| id.sequence < *below)
    }

    /// Returns the pending cumulative acknowledgement: its transaction, its last entry, and the part of that entry.
    pub fn cumulative(&self) -> Option<(TxnId, Position, &EntryPart)> {
        self.cumulative.as_ref().map(|held| (held.by, held.through, &held.part))
    }

    /// Returns the low-water mark of each coordinator: every transaction with a smaller sequence has ended on all
    /// participants.
    pub fn low_water_marks(&self) -> &BTreeMap<u64, u64> {
        &self.low_water_marks
    }

    /// Returns whether the transaction is tracked, which means that its records are still needed.
    pub fn contains(&self, id: TxnId) -> bool {
        self.transactions.contains_key(&id)
    }

    /// Returns the number of tracked transactions.
    pub fn len(&self) -> usize {
        self.transactions.len()
    }

    /// Returns true if no transaction is tracked.
    pub fn is_empty(&self) -> bool {
        self.transactions.is_empty()
    }
}

impl Acks {
    /// Estimates the memory needed to hold these acknowledgements, in bytes.
    pub fn bytes(&self) -> usize {
        match self {
            Acks::Individual(all) => all.iter().map(|(_, part)| part.bytes()).sum(),
            Acks::Cumulative(_, part) => part.bytes(),
        }
    }
}

impl Cumulative {
    /// Returns whether this acknowledgement includes any message of `part` of the entry at `position`.
    fn reaches(&self, position: Position, part: &EntryPart) -> bool {
        position < self.through || position == self.through && self.part.overlaps(part)
    }

    /// Returns whether a cumulative acknowledgement up to `position` and `part` would acknowledge more than this one.
    fn is_before(&self, position: Position, part: &EntryPart) -> bool {
        self.through < position || self.through == position && !self.part.covers(part)
    }
}
