//! What is acknowledged on a subscription as soon as a transaction is committed.

mod part;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use pulsar_proto::transaction::{Outcome, TxnId};

use crate::{IdSet, Position};

pub use self::part::Part;

/// Holds messages for the transactions that have acknowledged them, so that nobody else gets or acknowledges them.
///
/// A transaction is, for this subscription:
///
/// | from \ by | it acknowledges | its end is asked for | the record of its end is stored | that record cannot be written | the cursor is durable |
/// |---|---|---|---|---|---|
/// | unknown | holding | done | | | |
/// | holding | holds more | ending | applying, if it is committed, else unknown | | |
/// | ending | refused | waits, if it is the same end | the same | holding | |
/// | applying | refused | waits, if it is the same end | | | unknown |
///
/// An empty field changes nothing. One whose end was asked for acknowledges nothing any more, also when it is unknown.
///
/// Invariant: an acknowledgement is confirmed when its record is durable, an end when its record and what it changed in the cursor
/// are. A record is needed until its transaction is unknown; whoever reads the needed ones in order comes to the same state.
#[derive(Clone, Debug, Default)]
pub struct PendingAcks {
    /// Who holds what of an entry: no two of them the same message.
    entries: BTreeMap<Position, Vec<(TxnId, Part)>>,
    /// There can be only one.
    cumulative: Option<Cumulative>,
    transactions: BTreeMap<TxnId, Transaction>,
    /// First records of transactions, in the log that keeps them.
    records: BTreeSet<(Position, TxnId)>,
    /// Those whose end was asked for, until they are over everywhere: an acknowledgement may come behind a time-out.
    ended: IdSet,
    /// By coordinator: every transaction with a smaller sequence is over everywhere.
    over_below: BTreeMap<u64, u64>,
}

#[derive(Clone, Debug)]
struct Cumulative {
    by: TxnId,
    through: Position,
    part: Part,
}

#[derive(Clone, Debug, Default)]
struct Transaction {
    entries: BTreeSet<Position>,
    first_record: Option<Position>,
    state: State,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    #[default]
    Holding,
    Ending(Outcome),
    /// It is committed, and the cursor may not know yet.
    Applying,
}

/// What a transaction acknowledges at once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Acks {
    /// These messages.
    Individual(Vec<(Position, Part)>),
    /// Everything before the entry, and this part of it.
    Cumulative(Position, Part),
}

/// What has to be known after a crash.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Record {
    Ack { id: TxnId, acks: Acks },
    End { id: TxnId, outcome: Outcome, kind: Kind },
}

/// The two ways to acknowledge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Individual,
    Cumulative,
}

/// Why a transaction cannot acknowledge a message.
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

/// What follows from a request to end a transaction here.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ending {
    /// Write these, then call [`PendingAcks::ended`] or [`PendingAcks::end_failed`].
    Write(Vec<Record>),
    /// It is under way: its fate is the answer.
    Wait,
    /// It holds nothing here.
    Done,
    /// It ends the other way.
    Contradicts,
}

/// What a transaction held when it ended.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Released {
    pub individual: Vec<(Position, Part)>,
    pub cumulative: Option<(Position, Part)>,
}

impl PendingAcks {
    /// Holds what the transaction acknowledges; `acked` tells what the subscription has acknowledged of an entry.
    ///
    /// The record is to be written, and the acknowledgement confirmed when it is durable. If that fails, nobody knows whether the
    /// record is there: the transaction goes on holding, and can only be aborted.
    ///
    /// # Errors
    /// Somebody else has acknowledged one of the messages. Nothing has changed.
    pub fn acknowledge(
        &mut self,
        id: TxnId,
        acks: Acks,
        acked: impl Fn(Position) -> Option<Part>,
    ) -> Result<Record, Conflict> {
        let is_ending = self.transactions.get(&id).is_some_and(|transaction| transaction.state != State::Holding);
        if is_ending || self.ended.contains(id) || self.is_over_everywhere(id) {
            return Err(Conflict::Ended { id });
        }
        match &acks {
            Acks::Individual(all) => {
                let others = self.cumulative.as_ref().filter(|held| held.by != id);
                let mut named: BTreeMap<Position, Part> = BTreeMap::new();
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
                // What another holds would be gone although that one is aborted.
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

    fn is_held(&self, position: Position, part: &Part) -> bool {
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

    /// The record of an acknowledgement lies there in its log.
    pub fn recorded(&mut self, id: TxnId, record: Position) {
        if let Some(transaction) = self.transactions.get_mut(&id)
            && transaction.first_record.is_none()
        {
            transaction.first_record = Some(record);
            self.records.insert((record, id));
        }
    }

    /// A coordinator wants the transaction to end here. `oldest`: the oldest one that it still has, if it says so.
    pub fn end(&mut self, id: TxnId, outcome: Outcome, oldest: Option<u64>) -> Ending {
        if let Some(oldest) = oldest {
            self.over_everywhere_below(id.coordinator, oldest);
        }
        if !self.is_over_everywhere(id) {
            self.ended.insert(id);
        }
        let holds_all_before = self.cumulative.as_ref().is_some_and(|held| held.by == id);
        let Some(transaction) = self.transactions.get_mut(&id) else { return Ending::Done };
        match transaction.state {
            State::Holding => transaction.state = State::Ending(outcome),
            State::Ending(is) if is == outcome => return Ending::Wait,
            State::Applying if outcome == Outcome::Committed => return Ending::Wait,
            State::Ending(_) | State::Applying => return Ending::Contradicts,
        }
        let individual = (!transaction.entries.is_empty()).then_some(Kind::Individual);
        let kinds = individual.into_iter().chain(holds_all_before.then_some(Kind::Cumulative));
        Ending::Write(kinds.map(|kind| Record::End { id, outcome, kind }).collect())
    }

    /// The coordinator has no transaction with a smaller sequence any more.
    pub fn over_everywhere_below(&mut self, coordinator: u64, sequence: u64) {
        let below = self.over_below.entry(coordinator).or_default();
        if sequence > *below {
            *below = sequence;
            self.ended.remove_below(coordinator, sequence);
        }
    }

    /// The records of the end are durable. What was committed is to be acknowledged now, and [`Self::applied`] called when the
    /// cursor has it; what was aborted is to be sent again.
    pub fn ended(&mut self, id: TxnId, outcome: Outcome) -> Released {
        let mut released = self.release(id, Kind::Individual);
        released.cumulative = self.release(id, Kind::Cumulative).cumulative;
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

    /// The cursor knows of everything that the transaction acknowledged: its records are not needed any more.
    pub fn applied(&mut self, id: TxnId) {
        if self.transactions.get(&id).is_some_and(|transaction| transaction.state == State::Applying) {
            self.forget(id);
        }
    }

    /// Nobody knows whether the end is recorded: the coordinator asks again.
    pub fn end_failed(&mut self, id: TxnId) {
        if let Some(transaction) = self.transactions.get_mut(&id)
            && let State::Ending(_) = transaction.state
        {
            transaction.state = State::Holding;
        }
    }

    fn release(&mut self, id: TxnId, kind: Kind) -> Released {
        let mut released = Released::default();
        match kind {
            Kind::Cumulative => {
                let held = self.cumulative.take_if(|held| held.by == id);
                released.cumulative = held.map(|held| (held.through, held.part));
            }
            Kind::Individual => {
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

    /// Takes in a record that was found at `at`. What was committed is to be acknowledged, if it is not, and [`Self::applied`] called
    /// then.
    ///
    /// Brokers of the original record acknowledgements before they look whether they conflict: what somebody holds stays his.
    pub fn replay(&mut self, record: Record, at: Position) -> Released {
        match record {
            Record::Ack { id, acks } => {
                let acks = match acks {
                    Acks::Individual(all) => Acks::Individual(
                        all.into_iter().filter(|(position, part)| !self.is_held(*position, part)).collect(),
                    ),
                    Acks::Cumulative(position, part) => match &self.cumulative {
                        Some(held) if held.by != id || !held.is_before(position, &part) => return Released::default(),
                        _ => Acks::Cumulative(position, part),
                    },
                };
                // All of it may be somebody else's.
                if !matches!(&acks, Acks::Individual(all) if all.is_empty()) {
                    self.hold(id, &acks);
                    self.recorded(id, at);
                }
                Released::default()
            }
            // The cursor may have heard of it before the crash or not: the records are needed until it has. The first one counts
            // for both kinds, because the second may never have been written.
            Record::End { id, outcome: Outcome::Committed, .. } => self.ended(id, Outcome::Committed),
            Record::End { id, outcome: Outcome::Aborted, kind } => {
                self.release(id, kind);
                let holds_more = self.cumulative.as_ref().is_some_and(|held| held.by == id)
                    || self.transactions.get(&id).is_some_and(|transaction| !transaction.entries.is_empty());
                if !holds_more {
                    self.forget(id);
                }
                Released::default()
            }
        }
    }

    /// Of the log of records, everything before this one may go. `None`: all of it.
    pub fn first_needed_record(&self) -> Option<Position> {
        self.records.first().map(|(record, _)| *record)
    }

    /// What of an entry nobody may get now.
    pub fn held(&self, position: Position) -> Option<Part> {
        let (first, others) = self.entries.get(&position)?.split_first()?;
        let mut held = first.1.clone();
        others.iter().for_each(|(_, part)| held.add(part));
        Some(held)
    }

    /// One that holds something and that its coordinator has no more, so that nobody will end it: it is to be aborted.
    pub fn forsaken(&self) -> Option<TxnId> {
        self.over_below.iter().find_map(|(coordinator, below)| {
            let mut all = self.transactions.range(TxnId::new(*coordinator, 0)..TxnId::new(*coordinator, *below));
            all.find(|(_, transaction)| transaction.state == State::Holding).map(|(id, _)| *id)
        })
    }

    fn is_over_everywhere(&self, id: TxnId) -> bool {
        self.over_below.get(&id.coordinator).is_some_and(|below| id.sequence < *below)
    }

    /// Who holds everything before an entry, and which part of that.
    pub fn cumulative(&self) -> Option<(TxnId, Position, &Part)> {
        self.cumulative.as_ref().map(|held| (held.by, held.through, &held.part))
    }

    /// By coordinator: every transaction with a smaller sequence is over everywhere.
    pub fn over_below(&self) -> &BTreeMap<u64, u64> {
        &self.over_below
    }

    /// Whether its records are needed.
    pub fn knows(&self, id: TxnId) -> bool {
        self.transactions.contains_key(&id)
    }

    /// How many transactions it knows.
    pub fn len(&self) -> usize {
        self.transactions.len()
    }

    /// No transaction holds anything.
    pub fn is_empty(&self) -> bool {
        self.transactions.is_empty()
    }
}

impl Acks {
    /// An estimate of what it takes to hold them.
    pub fn bytes(&self) -> usize {
        match self {
            Acks::Individual(all) => all.iter().map(|(_, part)| part.bytes()).sum(),
            Acks::Cumulative(_, part) => part.bytes(),
        }
    }
}

impl Cumulative {
    fn reaches(&self, position: Position, part: &Part) -> bool {
        position < self.through || position == self.through && self.part.overlaps(part)
    }

    fn is_before(&self, position: Position, part: &Part) -> bool {
        self.through < position || self.through == position && !self.part.covers(part)
    }
}
