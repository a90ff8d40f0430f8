//! What a coordinator knows about one transactional id.

use std::collections::BTreeSet;
use std::sync::Arc;

/// The estimated memory of a transactional id and of a participant, excluding their names.
const ID_BYTES: usize = 512;
const PARTICIPANT_BYTES: usize = 64;

/// One instance of a producer. A higher epoch fences the instances before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Producer {
    pub id: i64,
    pub epoch: i16,
}

/// The id of the Pulsar transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TransactionId {
    pub coordinator: u64,
    pub sequence: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    Committed,
    Aborted,
}

/// A topic partition that must be told the outcome of a transaction, by its full Pulsar name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Participant {
    /// It has messages of the transaction.
    Messages(Arc<str>),
    /// It is a log of consumer groups, and has offsets of the transaction.
    Offsets(Arc<str>),
}

/// A transaction that is open or ending.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transaction {
    /// See [`TransactionId::sequence`].
    pub sequence: u64,
    /// The producer id that began it. The transactional id may have got a new one since.
    pub producer_id: i64,
    /// In Unix milliseconds.
    pub started_ms: u64,
    pub participants: BTreeSet<Participant>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Status {
    /// The producer has not begun a transaction.
    Empty,
    Ongoing(Transaction),
    /// The outcome is decided, and the participants are being told.
    Ending(Transaction, Outcome),
    /// All participants have the outcome of the last transaction.
    Ended(Outcome),
}

/// The state of a transactional id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IdState {
    pub producer: Producer,
    /// The instance that may claim `producer`: it asked for a new epoch and may not have got the answer, or its
    /// transaction timed out.
    pub previous: Option<Producer>,
    /// The role that first used the id. No other role may use it.
    pub owner: Option<Arc<str>>,
    /// A transaction is aborted if it is still open this long after its start.
    pub timeout_ms: u32,
    /// When the state last changed, in Unix milliseconds.
    pub updated_ms: u64,
    pub status: Status,
}

impl Participant {
    pub fn topic(&self) -> &Arc<str> {
        let (Participant::Messages(topic) | Participant::Offsets(topic)) = self;
        topic
    }

    pub(crate) fn bytes(&self) -> usize {
        PARTICIPANT_BYTES + self.topic().len()
    }
}

impl Status {
    /// The transaction that is open or ending.
    pub fn transaction(&self) -> Option<&Transaction> {
        match self {
            Status::Ongoing(transaction) | Status::Ending(transaction, _) => Some(transaction),
            Status::Empty | Status::Ended(_) => None,
        }
    }

    /// The name of the status in Kafka's tools.
    pub fn name(&self) -> &'static str {
        match self {
            Status::Empty => "Empty",
            Status::Ongoing(_) => "Ongoing",
            Status::Ending(_, Outcome::Committed) => "PrepareCommit",
            Status::Ending(_, Outcome::Aborted) => "PrepareAbort",
            Status::Ended(Outcome::Committed) => "CompleteCommit",
            Status::Ended(Outcome::Aborted) => "CompleteAbort",
        }
    }
}

impl IdState {
    /// Estimates the memory of this state under the given id. Its record is smaller.
    pub(crate) fn bytes(&self, id: &str) -> usize {
        let participants = self.status.transaction().into_iter().flat_map(|transaction| &transaction.participants);
        ID_BYTES
            + id.len()
            + self.owner.as_deref().map_or(0, str::len)
            + participants.map(Participant::bytes).sum::<usize>()
    }
}
