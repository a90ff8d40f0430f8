//! What topics and subscriptions tell about the transactions that they take part in.

use std::collections::BTreeMap;

use managed_ledger::Position;
use serde::Serialize;
use transactions::TxnId;

use super::TopicInternalStats;

/// Of a topic, as far as its log has been read since it was opened.
#[derive(Clone, Debug)]
pub struct BufferStats {
    pub last_readable: Position,
    /// When the topic was opened, and when it knew its open transactions, in Unix milliseconds.
    pub recovered_ms: (u64, u64),
    pub counts: TransactionCounts,
    /// By coordinator: every transaction with a smaller sequence is over everywhere.
    pub over_below: BTreeMap<u64, u64>,
    /// Of the transaction that was asked about, while it is open.
    pub first_message: Option<Position>,
    /// Of the same.
    pub is_aborted: bool,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct TransactionCounts {
    pub open: u64,
    /// Since the topic was opened.
    pub committed: u64,
    /// Those of which the log has something.
    pub aborted: u64,
}

/// Of a subscription.
#[derive(Clone, Debug)]
pub struct PendingAckStats {
    /// Of its log, in the original's words.
    pub state: &'static str,
    /// Transactions that hold something.
    pub open: u64,
    /// Who holds everything up to where.
    pub cumulative: Option<(TxnId, Position)>,
    /// As [`BufferStats::over_below`].
    pub over_below: BTreeMap<u64, u64>,
    /// When the reading of its log began and ended, in Unix milliseconds; 0: not yet.
    pub recovered_ms: (u64, u64),
}

/// Whether a transaction holds a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum MessageState {
    PendingAck,
    MarkDelete,
    NotInPendingAck,
    PendingAckNotReady,
    InvalidPosition,
}

/// Of the log of a coordinator, or of a subscription's pending acknowledgements.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct LogStats {
    pub managed_ledger_name: String,
    pub managed_ledger_internal_stats: TopicInternalStats,
}
