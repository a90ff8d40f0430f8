//! Decides which messages of a database's topic are applied, and where the target commits. No I/O.
//!
//! The source, its producer and the broker all repeat messages, and a source that dies leaves a transaction unfinished.
//!
//! **Invariant:** the target commits only whole transactions, each once, and each after its predecessor unless it is a
//! snapshot.
//!
//! **Invariant:** a message of an older snapshot is a repetition only if the topic has it before those that were taken.

use serde::{Deserialize, Serialize};

use crate::change::drift::Name;
use crate::change::transaction::{Number, Stamp, Step, VERSION};

/// The ledger and the entry of a message.
type Entry = (i64, i64);

/// The latest transaction of a copy, as it is stored in the target.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Position {
    pub version: u32,
    number: Number,
    place: String,
    /// Where the topic has its commit.
    entry: Entry,
}

pub(super) struct Order {
    committed: Option<Position>,
    /// The unfinished transaction, and the index of its next message.
    open: Option<(Number, u64)>,
    /// A snapshot whose beginning has been seen. The source never returns to an earlier one.
    newest_snapshot: i64,
    /// The latest message that was no repetition.
    taken: Option<Entry>,
}

/// What is done for a batch, in the order of the fields. The numbers are indexes in the batch.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Plan {
    /// What earlier batches have left uncommitted is undone.
    pub rolls_back: bool,
    pub whole: Vec<usize>,
    pub commit: Option<Position>,
    pub unfinished: Vec<usize>,
    /// The number of leading messages that can then be acknowledged.
    pub finished: usize,
}

/// The tables whose changes are left out, because one did not fit the copy and a snapshot ahead replaces them.
#[derive(Default)]
pub(super) struct Replaced {
    /// The table and the transaction of the latest change that has failed.
    pub rejected: Option<(Name, Number)>,
    /// Each with the number of its snapshot.
    tables: Vec<(Name, Number)>,
}

impl Replaced {
    /// Returns whether one of the messages begins a snapshot that makes the rejected change unnecessary.
    pub(super) fn look_ahead(&mut self, stamps: &[Stamp]) -> bool {
        let Some((table, rejected)) = &self.rejected else { return false };
        let is_ahead = |stamp: &&Stamp| stamp.number.snapshot == rejected.snapshot && stamp.number > *rejected;
        let Some(snapshot) = stamps.iter().filter(is_ahead).find(|stamp| stamp.replaces.contains(table)) else {
            return false;
        };
        self.tables.retain(|(name, number)| !snapshot.replaces.contains(name) || *number > snapshot.number);
        self.tables.extend(snapshot.replaces.iter().map(|name| (name.clone(), snapshot.number)));
        self.rejected = None;
        true
    }

    pub(super) fn has(&self, schema: &str, table: &str, change: Number) -> bool {
        self.tables.iter().any(|(name, snapshot)| change < *snapshot && name.0 == schema && name.1 == table)
    }
}

impl Order {
    pub(super) fn new(committed: Option<Position>, newest_snapshot: i64) -> Order {
        let newest_snapshot = committed.as_ref().map_or(0, |last| last.number.snapshot).max(newest_snapshot);
        Order { taken: committed.as_ref().map(|last| last.entry), committed, open: None, newest_snapshot }
    }

    /// Whether a snapshot is known to lie ahead, so that nothing before it is needed.
    pub(super) fn awaits_snapshot(&self) -> bool {
        self.open.is_none() && self.committed.as_ref().map_or(0, |last| last.number.snapshot) < self.newest_snapshot
    }

    /// After an error, or if the plan fails, this order must be dropped.
    pub(super) fn plan(&mut self, stamps: &[Stamp], entries: impl Iterator<Item = Entry>) -> Result<Plan, String> {
        let (mut plan, was_open) = (Plan::default(), self.open.is_some());
        for (at, (stamp, entry)) in stamps.iter().zip(entries).enumerate() {
            if !self.is_repeated(stamp, entry)? {
                self.taken = Some(entry);
                let follows = self.committed.as_ref().is_some_and(|last| last.number.next() == stamp.number);
                if stamp.begins_snapshot() || follows && stamp.index == 0 {
                    plan.rolls_back |= was_open && plan.commit.is_none();
                    plan.unfinished.clear();
                    self.newest_snapshot = stamp.number.snapshot;
                } else if self.open != Some((stamp.number, stamp.index)) {
                    let (index, transaction) = (stamp.index, stamp.number.transaction);
                    return Err(format!("messages are missing before change {index} of transaction {transaction}"));
                }
                if let Step::Commit(place) = &stamp.step {
                    plan.whole.append(&mut plan.unfinished);
                    plan.commit =
                        Some(Position { version: VERSION, number: stamp.number, place: place.clone(), entry });
                    (self.committed, self.open) = (plan.commit.clone(), None);
                } else {
                    plan.unfinished.push(at);
                    self.open = Some((stamp.number, stamp.index + 1));
                }
            }
            if self.open.is_none() {
                plan.finished = at + 1;
            }
        }
        Ok(plan)
    }

    /// A transaction that begins again is no repetition: another process of the source may publish it differently.
    fn is_repeated(&self, stamp: &Stamp, entry: Entry) -> Result<bool, String> {
        match (&self.committed, &stamp.step) {
            _ if stamp.number.snapshot < self.newest_snapshot && Some(entry) <= self.taken => Ok(true),
            _ if stamp.number.snapshot < self.newest_snapshot => {
                Err("a source publishes changes to a snapshot that another has replaced: keep only one source on the \
                     topic"
                    .into())
            }
            (Some(last), Step::Commit(place)) if last.number == stamp.number && last.place != *place => {
                Err(format!("the copy has the transaction at {}, where the source now has that at {place}", last.place))
            }
            (Some(last), _) if stamp.number <= last.number => Ok(true),
            _ => Ok(self.open.is_some_and(|(number, next)| number == stamp.number && (1..next).contains(&stamp.index))),
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    /// Every transaction has three changes and a commit.
    fn stamp(snapshot: i64, at: u64) -> Stamp {
        let step = if at % 4 == 3 { Step::Commit("p".into()) } else { Step::Insert };
        Stamp {
            version: VERSION,
            number: Number { snapshot, transaction: at / 4 },
            index: at % 4,
            step,
            cascades: false,
            replaces: Vec::new(),
        }
    }

    fn entries(first: usize) -> impl Iterator<Item = Entry> {
        (first as i64..).map(|entry| (7, entry))
    }

    #[test]
    fn gaps_and_other_histories_are_errors() {
        let golden = r#"{"version":1,"number":{"snapshot":1,"transaction":0},"place":"p","entry":[7,3]}"#;
        let plan = |stamps: &[Stamp]| Order::new(serde_json::from_str(golden).unwrap(), 0).plan(stamps, entries(3));
        assert_eq!(plan(&[stamp(1, 3), stamp(1, 4)]), Ok(Plan { unfinished: vec![1], finished: 1, ..Plan::default() }));
        for next in [stamp(1, 6), stamp(1, 8), stamp(2, 1), stamp(2, 4)] {
            assert!(plan(&[stamp(1, 4), next]).unwrap_err().contains("missing"));
        }
        assert!(plan(&[Stamp { step: Step::Commit("q".into()), ..stamp(1, 3) }]).is_err());
        assert!(Order::new(None, 0).plan(&[stamp(1, 4)], entries(0)).is_err());
        // An older snapshot is repeated only before the newer one, whether or not that is committed.
        assert_eq!(plan(&[stamp(0, 9)]), Ok(Plan { finished: 1, ..Plan::default() }));
        for stamps in [[stamp(1, 3), stamp(0, 9)], [stamp(2, 0), stamp(1, 4)]] {
            assert!(plan(&stamps).unwrap_err().contains("only one source"));
        }
    }

    #[test]
    fn only_a_later_snapshot_of_its_table_replaces_a_rejected_change() {
        let name = |table: &str| ("s".to_owned(), table.to_owned());
        let snapshot =
            |at, tables: &[&str]| Stamp { replaces: tables.iter().copied().map(name).collect(), ..stamp(1, at) };
        let mut replaced = Replaced { rejected: Some((name("t"), stamp(1, 8).number)), ..Replaced::default() };
        assert!(!replaced.look_ahead(&[snapshot(8, &["t"]), stamp(1, 12), snapshot(16, &["v"])]));
        assert!(replaced.look_ahead(&[snapshot(20, &["t", "u"])]));
        assert!(!replaced.look_ahead(&[snapshot(20, &["t", "u"])]));
        let has = |table, at| replaced.has("s", table, stamp(1, at).number);
        assert_eq!([has("t", 8), has("u", 19), has("v", 8), has("t", 20)], [true, true, false, false]);
    }

    #[test]
    fn whole_transactions_are_committed_once_whatever_is_repeated() {
        for seed in 0..500 {
            let (mut random, mut topic, mut snapshot, mut at) = (SmallRng::seed_from_u64(seed), Vec::new(), 1, 0_u64);
            while at < 40 {
                topic.push(stamp(snapshot, at));
                (snapshot, at) = match random.random_range(0..60) {
                    0 => (snapshot + 1, 0),
                    1..6 => (snapshot, at.saturating_sub(random.random_range(0..9))),
                    _ => (snapshot, at + 1),
                };
            }
            let expected =
                |snapshot, end| (0..end).filter(|at| at % 4 != 3).map(|at| stamp(snapshot, at)).collect::<Vec<_>>();
            let (mut order, mut stored, mut copy, mut open) = (Order::new(None, 0), None, Vec::new(), Vec::new());
            let (mut read, mut acknowledged) = (0, 0);
            while read < topic.len() {
                let batch = &topic[read..topic.len().min(read + random.random_range(1..9))];
                let plan = order.plan(batch, entries(read)).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
                open.retain(|_| !plan.rolls_back);
                open.extend(plan.whole.iter().map(|at| batch[*at].clone()));
                if let Some(position) = plan.commit {
                    copy.append(&mut open);
                    copy.retain(|one: &Stamp| one.number.snapshot == position.number.snapshot);
                    assert_eq!(copy, expected(position.number.snapshot, 4 * position.number.transaction + 4), "{seed}");
                    stored = Some(position);
                }
                open.extend(plan.unfinished.iter().map(|at| batch[*at].clone()));
                if plan.finished > 0 && random.random_bool(0.7) {
                    acknowledged = read + plan.finished;
                }
                match random.random_range(0..12) {
                    0 => (order, open, read) = (Order::new(stored.clone(), 0), Vec::new(), acknowledged),
                    1 => read = acknowledged,
                    _ => read += batch.len(),
                }
            }
            assert_eq!(copy, expected(snapshot, 40), "{seed}");
        }
    }
}
