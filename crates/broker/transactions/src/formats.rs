//! The formats in which Pulsar stores transaction state, byte for byte, so that topics and coordinators can move
//! between Pulsar's brokers and Hulse's.
//!
//! - [`transaction_log`]: the managed ledger `pulsar/system/persistent/__transaction_log_<N>` of a coordinator.
//! - [`pending_ack_log`]: the managed ledger `<topic>-<subscription>__transaction_pending_ack`.
//! - [`snapshots`]: messages in the system topics of a namespace, one for each topic that has transactions.

pub mod pending_ack_log;
pub mod snapshots;
pub mod transaction_log;

/// The reason why a record or snapshot cannot be decoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FormatError {
    #[error("the entry is not a valid record of its log: {0}")]
    Protobuf(#[from] prost::DecodeError),
    #[error("the entry holds several records in format version {version}: only 1 is known")]
    BatchVersion { version: u16 },
    #[error("the record has no valid `{field}`")]
    NoField { field: &'static str },
    #[error("the snapshot is truncated or corrupt")]
    Snapshot,
}

/// The first bytes of an entry that holds several records, followed by the version. No single record starts with them.
const BATCH_MAGIC: [u8; 2] = [0x0e, 0x01];
const BATCH_VERSION: u16 = 1;

/// Returns the bytes after the header of an entry with several records, or `None` if the entry holds a single record.
fn batch(entry: &[u8]) -> Result<Option<&[u8]>, FormatError> {
    let Some(([high, low], records)) = entry.strip_prefix(&BATCH_MAGIC).and_then(|rest| rest.split_first_chunk())
    else {
        return Ok(None);
    };
    match u16::from_be_bytes([*high, *low]) {
        BATCH_VERSION => Ok(Some(records)),
        version => Err(FormatError::BatchVersion { version }),
    }
}

fn write_batch(records: &impl prost::Message) -> Vec<u8> {
    let mut entry = [BATCH_MAGIC, BATCH_VERSION.to_be_bytes()].concat();
    records.encode_raw(&mut entry);
    entry
}
