//! What the original keeps about transactions, byte for byte: so that topics and coordinators move between its brokers and ours.
//!
//! - [`transaction_log`]: the managed ledger `pulsar/system/persistent/__transaction_log_<N>` of a coordinator.
//! - [`pending_ack_log`]: the managed ledger `<topic>-<subscription>__transaction_pending_ack`.
//! - [`snapshots`]: messages in the system topics of a namespace, one for each topic that has transactions.

pub mod pending_ack_log;
pub mod snapshots;
pub mod transaction_log;

/// Why bytes are none of these.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FormatError {
    #[error("the entry is no record of its log: {0}")]
    Protobuf(#[from] prost::DecodeError),
    #[error("the entry holds several records in format version {version}: only 1 is known")]
    BatchVersion { version: u16 },
    #[error("the record has no valid `{field}`")]
    NoField { field: &'static str },
    #[error("the snapshot ends within a value, or holds more than its bytes can")]
    Snapshot,
}

/// Begins an entry that holds several records; then comes the version. No single record begins like that.
const BATCH_MAGIC: [u8; 2] = [0x0e, 0x01];
const BATCH_VERSION: u16 = 1;

/// What lies behind the head of an entry with several records; `None`: it holds one.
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
