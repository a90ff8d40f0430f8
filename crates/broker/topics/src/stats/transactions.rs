//! Statistics about the transactions that topics and subscriptions take part in.

use std::collections::BTreeMap;

use managed_ledger::Position;
use serde::Serialize;
use transactions::TxnId;

use super::TopicInternalStats;

/// The state of a topic's transaction buffer, based on the part of the log read since the topic was opened.
#[derive(Clone, Debug)]
pub struct BufferStats {
    /// The last position before the first open transaction.
    pub last_readable: Position,
    /// When the topic was opened and when its open transactions were recovered, in Unix milliseconds.
    pub recovered_ms: (u64, u64),
    pub counts: TransactionCounts,
    /// For each coordinator, the sequence number below which every transaction has ended everywhere.
    pub low_water_marks: BTreeMap<u64, u64>,
    /// The first message of the requested transaction, while that transaction is open.
    pub first_message: Option<Position>,
    /// Whether the requested transaction is aborted.
    pub is_aborted: bool,
}

/// A topic's transaction counts.
#[derive(Clone, Copy, Debug, Default)]
pub struct TransactionCounts {
    pub open: u64,
    /// Transactions committed since the topic was opened.
    pub committed: u64,
    /// Aborted transactions that still have entries in the log.
    pub aborted: u64,
}

/// The state of a subscription's pending acknowledgements.
#[derive(Clone, Debug)]
pub struct PendingAckStats {
    /// The state of the pending-ack log, under Pulsar's name for it.
    pub state: &'static str,
    /// The number of transactions with pending acknowledgements.
    pub open: u64,
    /// The transaction and position of the pending cumulative acknowledgement.
    pub cumulative: Option<(TxnId, Position)>,
    /// As [`BufferStats::low_water_marks`].
    pub low_water_marks: BTreeMap<u64, u64>,
    /// When recovery of the pending-ack log began and ended, in Unix milliseconds; 0 means not yet.
    pub recovered_ms: (u64, u64),
}

/// Whether a message has a pending transactional acknowledgement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum MessageState {
    PendingAck,
    MarkDelete,
    NotInPendingAck,
    PendingAckNotReady,
    InvalidPosition,
}

/// The internal statistics of a coordinator's transaction log or of a subscription's pending-ack log.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct LogStats {
    pub managed_ledger_name: String,
    pub managed_ledger_internal_stats: TopicInternalStats,
}
