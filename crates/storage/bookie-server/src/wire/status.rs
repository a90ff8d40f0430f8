use bookkeeper_proto::BookieError;
use bookkeeper_proto::wire::Status;

/// What a client is told about an error of the storage.
///
/// "No such ledger" and "no such entry" are proofs that recovery closes ledgers on, so damage and doubt have other words.
pub(super) fn status_of(error: &BookieError) -> Status {
    match error {
        BookieError::NoLedger { .. } => Status::NoLedger,
        BookieError::NoEntry { .. } => Status::NoEntry,
        BookieError::Fenced { .. } => Status::Fenced,
        BookieError::Unauthorized { .. } => Status::Unauthorized,
        BookieError::ReadOnly { .. } => Status::ReadOnly,
        BookieError::TooManyRequests { .. } => Status::TooManyRequests,
        BookieError::TooLarge { .. } | BookieError::BadRequest { .. } => Status::BadRequest,
        BookieError::UnknownLedgerState { .. } => Status::UnknownLedgerState,
        BookieError::Damaged { .. }
        | BookieError::InDoubt { .. }
        | BookieError::ReadFailed { .. }
        | BookieError::WriteFailed { .. }
        | BookieError::Gone { .. } => Status::Io,
    }
}
