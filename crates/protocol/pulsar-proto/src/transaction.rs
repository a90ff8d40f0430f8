//! Transaction data in stored entries: the transaction that a message belongs to, and the commit and abort markers.

use std::fmt;

use crate::PayloadBlock;
use crate::entry_metadata::prefix_len;
use crate::frame::metadata_range;
use crate::message_metadata::MetadataPeek;
use crate::proto::{MarkerType, MessageMetadata, TxnAction};

/// A transaction id. Ids sort by coordinator, then by age.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TxnId {
    /// The most significant bits: the coordinator's id, which is the index of the partition used to look that
    /// coordinator up.
    pub coordinator: u64,
    /// The least significant bits: a counter that starts at 0.
    pub sequence: u64,
}

impl TxnId {
    pub const fn new(coordinator: u64, sequence: u64) -> TxnId {
        TxnId { coordinator, sequence }
    }
}

/// Formats the id as `(coordinator,sequence)`, as the command-line tools print it.
impl fmt::Display for TxnId {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "({},{})", self.coordinator as i64, self.sequence as i64)
    }
}

/// The outcome of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    Committed,
    Aborted,
}

impl From<TxnAction> for Outcome {
    fn from(action: TxnAction) -> Outcome {
        match action {
            TxnAction::Commit => Outcome::Committed,
            TxnAction::Abort => Outcome::Aborted,
        }
    }
}

impl From<Outcome> for TxnAction {
    fn from(outcome: Outcome) -> TxnAction {
        match outcome {
            Outcome::Committed => TxnAction::Commit,
            Outcome::Aborted => TxnAction::Abort,
        }
    }
}

/// The role of a stored entry in a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// A message that is valid only if the transaction commits.
    Message(TxnId),
    /// A marker that commits or aborts all earlier entries of the transaction.
    Marker(TxnId, Outcome),
}

/// Returns the entry's role in a transaction, or `None` if it belongs to no transaction or cannot be parsed.
pub fn role_of(entry: &[u8]) -> Option<Role> {
    let block = &entry[prefix_len(entry).unwrap_or(0)..];
    let peek = MetadataPeek::parse(&block[metadata_range(block).ok()?]).ok()?;
    let id = TxnId::new(peek.txnid_most_bits?, peek.txnid_least_bits?);
    match peek.marker_type.map(MarkerType::try_from) {
        None => Some(Role::Message(id)),
        Some(Ok(MarkerType::TxnCommit)) => Some(Role::Marker(id, Outcome::Committed)),
        Some(Ok(MarkerType::TxnAbort)) => Some(Role::Marker(id, Outcome::Aborted)),
        // Any other marker is internal to the brokers and does not end a transaction.
        Some(_) => None,
    }
}

/// Returns a copy of the message with the transaction id added to its metadata. Some clients send the id only in the
/// SEND command, which is not stored.
///
/// Returns `None` if the message cannot be parsed or is a marker.
pub fn in_transaction(block: &PayloadBlock, id: TxnId) -> Option<PayloadBlock> {
    // Appending the fields leaves all others unchanged. In protobuf, the last occurrence of a field number wins.
    let mut metadata = block.metadata().ok()?.to_vec();
    prost::encoding::uint64::encode(22, &id.sequence, &mut metadata);
    prost::encoding::uint64::encode(23, &id.coordinator, &mut metadata);
    let with_txn_id = PayloadBlock::build_encoded(&metadata, &block.payload().ok()?);
    (role_of(with_txn_id.bytes()) == Some(Role::Message(id))).then_some(with_txn_id)
}

/// Builds the marker entry that commits or aborts a transaction in a topic.
pub fn marker(id: TxnId, outcome: Outcome, now_unix_ms: u64) -> PayloadBlock {
    let marker_type = match outcome {
        Outcome::Committed => MarkerType::TxnCommit,
        Outcome::Aborted => MarkerType::TxnAbort,
    };
    let metadata = MessageMetadata {
        producer_name: "pulsar.txn.marker".to_owned(),
        // This is -1 on the wire: markers have no sequence of their own.
        sequence_id: u64::MAX,
        publish_time: now_unix_ms,
        marker_type: Some(marker_type as i32),
        txnid_most_bits: Some(id.coordinator),
        txnid_least_bits: Some(id.sequence),
        ..MessageMetadata::default()
    };
    PayloadBlock::build(&metadata, b"")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entry_metadata::EntryPrefix;

    #[test]
    fn markers_match_pulsar() {
        let id = TxnId::new(3, 300);
        for (outcome, now_ms, hex) in [
            (
                Outcome::Committed,
                1_798_144_167_396,
                "0e01b4cf80d00000002f0a1170756c7361722e74786e2e6d61726b657210ffffffffffffffffff0118e49bfacdaa34a00115b001ac02b80103",
            ),
            (
                Outcome::Aborted,
                1_798_144_168_141,
                "0e0168fbd75d0000002f0a1170756c7361722e74786e2e6d61726b657210ffffffffffffffffff0118cda1facdaa34a00116b001ac02b80103",
            ),
        ] {
            let block = marker(id, outcome, now_ms).into_bytes();
            let written: String = block.iter().map(|byte| format!("{byte:02x}")).collect();
            assert_eq!(written, hex);
            assert_eq!(role_of(&block), Some(Role::Marker(id, outcome)));
        }
    }

    #[test]
    fn role_is_read_from_the_entry_metadata() {
        let plain = MessageMetadata { producer_name: "p".to_owned(), ..MessageMetadata::default() };
        let of = |most: Option<u64>, least: Option<u64>, marker_type: Option<i32>| {
            let metadata =
                MessageMetadata { txnid_most_bits: most, txnid_least_bits: least, marker_type, ..plain.clone() };
            let block = PayloadBlock::build(&metadata, b"payload").into_bytes();
            role_of(&[EntryPrefix::new(1, 2).as_bytes(), &block].concat())
        };
        assert_eq!(of(None, None, None), None);
        assert_eq!(of(Some(1), None, None), None);
        assert_eq!(of(Some(1), Some(0), None), Some(Role::Message(TxnId::new(1, 0))));
        assert_eq!(of(Some(1), Some(0), Some(12)), None, "a marker of replicated subscriptions");
        assert_eq!(of(Some(1), Some(0), Some(99)), None, "an unknown marker type");
        assert_eq!(role_of(b"whatever"), None);
    }
}
