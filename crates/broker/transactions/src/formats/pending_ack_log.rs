//! The format of the pending-ack log, which records the acknowledgements that transactions have made on a subscription.
//! The protobuf messages are Pulsar's.

use prost::Message;
use pulsar_proto::proto::command_ack::AckType;
use pulsar_proto::transaction::{Outcome, TxnId};

use super::{FormatError, batch, write_batch};
use crate::Position;
use crate::pending_acks::{AckKind, Acks, EntryPart, Record};

/// The name of the cursor that tracks which records are still needed.
pub const CURSOR: &str = "__pending_ack_state";
/// The suffix of the log's name, which starts with the topic and subscription names joined by `-`.
pub const NAME_SUFFIX: &str = "__transaction_pending_ack";

/// Pulsar's `PendingAckMetadataEntry`.
#[derive(Clone, PartialEq, Message)]
struct Entry {
    #[prost(enumeration = "Operation", optional, tag = "1")]
    operation: Option<i32>,
    #[prost(enumeration = "AckType", optional, tag = "2")]
    ack_type: Option<i32>,
    /// The transaction's sequence: the lower half of its id.
    #[prost(uint64, optional, tag = "3")]
    least_bits: Option<u64>,
    /// The transaction's coordinator: the upper half of its id.
    #[prost(uint64, optional, tag = "4")]
    most_bits: Option<u64>,
    #[prost(message, repeated, tag = "5")]
    acks: Vec<Ack>,
}

/// Pulsar's `PendingAckMetadata`.
#[derive(Clone, PartialEq, Message)]
struct Ack {
    #[prost(uint64, required, tag = "1")]
    ledger_id: u64,
    #[prost(uint64, required, tag = "2")]
    entry_id: u64,
    /// The messages of a batch that remain unacknowledged. Empty if none remain or the entry is not a batch.
    #[prost(int64, repeated, packed = "false", tag = "3")]
    ack_set: Vec<i64>,
    /// Pulsar sets this for individual acknowledgements, with 0 for an entry that is not a batch.
    #[prost(int32, optional, tag = "4")]
    batch_size: Option<i32>,
}

/// Pulsar's `BatchedPendingAckMetadataEntry`.
#[derive(Clone, PartialEq, Message)]
struct Batch {
    #[prost(message, repeated, tag = "1")]
    entries: Vec<Entry>,
}

/// The kind of a record: an acknowledgement, or the end of its transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
enum Operation {
    Ack = 1,
    Commit = 2,
    Abort = 3,
}

/// Encodes an entry with one record.
pub fn write(record: &Record) -> Vec<u8> {
    Entry::from(record).encode_to_vec()
}

/// Encodes an entry with several records, as Pulsar writes them with `transactionPendingAckBatchedWriteEnabled`.
pub fn write_several(records: &[Record]) -> Vec<u8> {
    write_batch(&Batch { entries: records.iter().map(Entry::from).collect() })
}

/// Decodes the records of an entry.
///
/// # Errors
/// The entry is not from a pending-ack log, or has a later format version.
pub fn read(entry: &[u8]) -> Result<Vec<Record>, FormatError> {
    match batch(entry)? {
        Some(records) => Batch::decode(records)?.entries.into_iter().map(Record::try_from).collect(),
        None => Ok(vec![Entry::decode(entry)?.try_into()?]),
    }
}

impl From<&Record> for Entry {
    fn from(record: &Record) -> Entry {
        let (operation, kind, id, acks) = match record {
            Record::Ack { id, acks: Acks::Individual(all) } => {
                let acks = all.iter().map(|(position, part)| {
                    let batch_size = part.batch().and_then(|batch| i32::try_from(batch).ok()).unwrap_or(0);
                    Ack { batch_size: Some(batch_size), ..Ack::new(*position, part) }
                });
                (Operation::Ack, AckKind::Individual, id, acks.collect())
            }
            Record::Ack { id, acks: Acks::Cumulative(position, part) } => {
                (Operation::Ack, AckKind::Cumulative, id, vec![Ack::new(*position, part)])
            }
            Record::End { id, outcome: Outcome::Committed, kind } => (Operation::Commit, *kind, id, Vec::new()),
            Record::End { id, outcome: Outcome::Aborted, kind } => (Operation::Abort, *kind, id, Vec::new()),
        };
        let ack_type = match kind {
            AckKind::Individual => AckType::Individual,
            AckKind::Cumulative => AckType::Cumulative,
        };
        Entry {
            operation: Some(operation as i32),
            ack_type: Some(ack_type as i32),
            least_bits: Some(id.sequence),
            most_bits: Some(id.coordinator),
            acks,
        }
    }
}

impl Ack {
    fn new(position: Position, part: &EntryPart) -> Ack {
        Ack {
            ledger_id: position.ledger as u64,
            entry_id: position.entry as u64,
            ack_set: part.remaining(),
            batch_size: None,
        }
    }

    fn position(&self) -> Position {
        Position::new(self.ledger_id as i64, self.entry_id as i64)
    }

    /// Returns the acknowledged part of the entry, or `None` if no message of it is acknowledged.
    fn part(&self) -> Option<EntryPart> {
        if self.ack_set.is_empty() {
            return Some(EntryPart::Whole);
        }
        let batch = self.batch_size.and_then(|batch| u32::try_from(batch).ok()).filter(|batch| *batch > 0);
        match batch {
            Some(batch) => EntryPart::acknowledged(batch, &self.ack_set),
            None => EntryPart::without_size(&self.ack_set),
        }
    }
}

impl TryFrom<Entry> for Record {
    type Error = FormatError;

    fn try_from(entry: Entry) -> Result<Record, FormatError> {
        let missing = |field| FormatError::NoField { field };
        let id = TxnId::new(entry.most_bits.unwrap_or(0), entry.least_bits.unwrap_or(0));
        let kind = match entry.ack_type.map(AckType::try_from) {
            Some(Ok(AckType::Individual)) => AckKind::Individual,
            Some(Ok(AckType::Cumulative)) => AckKind::Cumulative,
            None | Some(Err(_)) => return Err(missing("ack_type")),
        };
        let operation = entry.operation.and_then(|operation| Operation::try_from(operation).ok());
        let outcome = match (operation.ok_or(missing("pending_ack_op"))?, kind) {
            (Operation::Ack, AckKind::Individual) => {
                let acks = entry.acks.iter().filter_map(|ack| Some((ack.position(), ack.part()?))).collect();
                return Ok(Record::Ack { id, acks: Acks::Individual(acks) });
            }
            (Operation::Ack, AckKind::Cumulative) => {
                let ack = entry.acks.first().ok_or(missing("pending_ack_metadata"))?;
                let part = ack.part().ok_or(missing("ack_set"))?;
                return Ok(Record::Ack { id, acks: Acks::Cumulative(ack.position(), part) });
            }
            (Operation::Commit, _) => Outcome::Committed,
            (Operation::Abort, _) => Outcome::Aborted,
        };
        Ok(Record::End { id, outcome, kind })
    }
}
