//! The format of a transaction coordinator's log: converts between [`Record`]s and Pulsar's protobuf messages.

use prost::Message;
use pulsar_proto::TxnId;
use pulsar_proto::proto::Subscription;

use super::{FormatError, batch, write_batch};
use crate::coordinator::{Record, Status, Step};

/// The name of the cursor that tracks which records are still needed.
pub const CURSOR: &str = "transaction.subscription";
/// The managed ledger property that provides the newest sequence when no record is left.
pub const NEWEST_PROPERTY: &str = "max_local_txn_id";

/// Returns the name of a coordinator's managed ledger.
pub fn ledger_name(coordinator: u64) -> String {
    format!("pulsar/system/persistent/__transaction_log_{coordinator}")
}

/// Pulsar's `TransactionMetadataEntry`.
#[derive(Clone, PartialEq, Message)]
struct Entry {
    #[prost(enumeration = "Operation", optional, tag = "1")]
    operation: Option<i32>,
    /// The transaction's sequence: the lower half of its id.
    #[prost(uint64, optional, tag = "2")]
    least_bits: Option<u64>,
    /// The transaction's coordinator: the upper half of its id.
    #[prost(uint64, optional, tag = "3")]
    most_bits: Option<u64>,
    #[prost(enumeration = "TxnStatus", optional, tag = "4")]
    expected_status: Option<i32>,
    #[prost(enumeration = "TxnStatus", optional, tag = "5")]
    new_status: Option<i32>,
    #[prost(string, repeated, tag = "6")]
    partitions: Vec<String>,
    #[prost(message, repeated, tag = "7")]
    subscriptions: Vec<Subscription>,
    #[prost(uint64, optional, tag = "8")]
    timeout_ms: Option<u64>,
    #[prost(uint64, optional, tag = "9")]
    start_time: Option<u64>,
    #[prost(uint64, optional, tag = "10")]
    last_modification_time: Option<u64>,
    /// The newest sequence that the coordinator had issued.
    #[prost(uint64, optional, tag = "11")]
    max_local_txn_id: Option<u64>,
    #[prost(string, optional, tag = "12")]
    owner: Option<String>,
}

/// Pulsar's `BatchedTransactionMetadataEntry`.
#[derive(Clone, PartialEq, Message)]
struct Batch {
    #[prost(message, repeated, tag = "1")]
    entries: Vec<Entry>,
}

/// The kind of a record; each corresponds to one [`Step`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
enum Operation {
    New = 0,
    AddPartition = 1,
    AddSubscription = 2,
    Update = 3,
}

/// The stored form of [`Status`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
enum TxnStatus {
    Open = 0,
    Committing = 1,
    Committed = 2,
    Aborting = 3,
    Aborted = 4,
}

/// Encodes an entry with one record.
pub fn write(record: &Record) -> Vec<u8> {
    Entry::from(record).encode_to_vec()
}

/// Encodes an entry with several records, as Pulsar writes them with `transactionLogBatchedWriteEnabled`.
pub fn write_several(records: &[Record]) -> Vec<u8> {
    write_batch(&Batch { entries: records.iter().map(Entry::from).collect() })
}

/// Decodes the records of an entry.
///
/// # Errors
/// The entry is not from a transaction log, or has a later format version.
pub fn read(entry: &[u8]) -> Result<Vec<Record>, FormatError> {
    match batch(entry)? {
        Some(records) => Batch::decode(records)?.entries.into_iter().map(Record::try_from).collect(),
        None => Ok(vec![Entry::decode(entry)?.try_into()?]),
    }
}

/// Returns those records of an entry that are still needed. Pulsar acknowledges them individually, like the messages of
/// a batch: `remaining` has one bit for each record that is left.
pub fn needed(records: Vec<Record>, remaining: &[i64]) -> impl Iterator<Item = Record> {
    let is_left = |index: usize| remaining.get(index / 64).is_some_and(|word| word >> (index % 64) & 1 == 1);
    records.into_iter().enumerate().filter_map(move |(index, record)| is_left(index).then_some(record))
}

impl From<&Record> for Entry {
    fn from(record: &Record) -> Entry {
        let mut entry = Entry {
            least_bits: Some(record.id.sequence),
            most_bits: Some(record.id.coordinator),
            last_modification_time: Some(record.written_ms),
            max_local_txn_id: Some(record.newest),
            ..Entry::default()
        };
        let operation = match &record.what {
            Step::Begin { opened_ms, ttl_ms, owner } => {
                entry.start_time = Some(*opened_ms);
                entry.timeout_ms = Some(*ttl_ms);
                entry.owner = owner.as_deref().map(str::to_owned);
                Operation::New
            }
            Step::JoinTopics(topics) => {
                entry.partitions = topics.iter().map(|topic| topic.to_string()).collect();
                Operation::AddPartition
            }
            Step::JoinSubscriptions(all) => {
                let subscription = |(topic, name): &(_, _)| Subscription {
                    topic: std::string::ToString::to_string(topic),
                    subscription: std::string::ToString::to_string(name),
                };
                entry.subscriptions = all.iter().map(subscription).collect();
                Operation::AddSubscription
            }
            Step::ChangeStatus { from, to } => {
                entry.expected_status = Some(TxnStatus::from(*from) as i32);
                entry.new_status = Some(TxnStatus::from(*to) as i32);
                Operation::Update
            }
        };
        entry.operation = Some(operation as i32);
        entry
    }
}

impl TryFrom<Entry> for Record {
    type Error = FormatError;

    fn try_from(entry: Entry) -> Result<Record, FormatError> {
        let missing = |field| FormatError::NoField { field };
        let status = |status: Option<i32>, field| {
            let known = status.and_then(|status| TxnStatus::try_from(status).ok());
            known.map(Status::from).ok_or(missing(field))
        };
        let operation = entry.operation.and_then(|operation| Operation::try_from(operation).ok());
        let what = match operation.ok_or(missing("metadata_op"))? {
            Operation::New => Step::Begin {
                opened_ms: entry.start_time.unwrap_or(0),
                ttl_ms: entry.timeout_ms.unwrap_or(0),
                owner: entry.owner.map(Into::into),
            },
            Operation::AddPartition => Step::JoinTopics(entry.partitions.into_iter().map(Into::into).collect()),
            Operation::AddSubscription => {
                let names = |one: Subscription| (one.topic.into(), one.subscription.into());
                Step::JoinSubscriptions(entry.subscriptions.into_iter().map(names).collect())
            }
            Operation::Update => Step::ChangeStatus {
                from: status(entry.expected_status, "expected_status")?,
                to: status(entry.new_status, "new_status")?,
            },
        };
        // Both halves of the id default to 0.
        let sequence = entry.least_bits.unwrap_or(0);
        Ok(Record {
            id: TxnId::new(entry.most_bits.unwrap_or(0), sequence),
            written_ms: entry.last_modification_time.unwrap_or(0),
            newest: entry.max_local_txn_id.unwrap_or(sequence),
            what,
        })
    }
}

impl From<Status> for TxnStatus {
    fn from(status: Status) -> TxnStatus {
        match status {
            Status::Open => TxnStatus::Open,
            Status::Committing => TxnStatus::Committing,
            Status::Committed => TxnStatus::Committed,
            Status::Aborting => TxnStatus::Aborting,
            Status::Aborted => TxnStatus::Aborted,
        }
    }
}

impl From<TxnStatus> for Status {
    fn from(status: TxnStatus) -> Status {
        match status {
            TxnStatus::Open => Status::Open,
            TxnStatus::Committing => Status::Committing,
            TxnStatus::Committed => Status::Committed,
            TxnStatus::Aborting => Status::Aborting,
            TxnStatus::Aborted => Status::Aborted,
        }
    }
}
