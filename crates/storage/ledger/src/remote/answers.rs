//! What a bookie's answers mean to the ledger client: the one place that knows both words.

use std::sync::Arc;

use bookkeeper_proto::wire::Status;
use bookkeeper_proto::{BookieError, EntryId, LedgerId};
use bytes::Bytes;

/// Entries up to this size are copied out of the buffer they came in, so that they do not keep all of it.
const COPIED_BYTES: usize = 16 << 10;

/// The answer to something that writes: whatever is not clear may have been written.
pub(super) fn adding(ledger: LedgerId, entry: EntryId, status: Status, at: &Arc<str>) -> Result<(), BookieError> {
    match common(ledger, entry, status) {
        Ok(known) => known,
        Err(detail) => Err(BookieError::WriteFailed { ledger, file: at.clone(), detail }),
    }
}

/// The answer to something that reads.
pub(super) fn reading(ledger: LedgerId, entry: EntryId, status: Status, at: &Arc<str>) -> Result<(), BookieError> {
    match common(ledger, entry, status) {
        Ok(known) => known,
        Err(detail) => Err(BookieError::ReadFailed { ledger, file: at.clone(), detail }),
    }
}

/// What a status means whatever was asked for, or why it does not tell.
fn common(ledger: LedgerId, entry: EntryId, status: Status) -> Result<Result<(), BookieError>, Arc<str>> {
    Ok(Err(match status {
        Status::Ok => return Ok(Ok(())),
        Status::NoLedger => BookieError::NoLedger { ledger },
        Status::NoEntry => BookieError::NoEntry { ledger, entry },
        Status::Fenced => BookieError::Fenced { ledger },
        Status::Unauthorized => BookieError::Unauthorized { ledger },
        Status::ReadOnly => BookieError::ReadOnly { ledger, reason: "it says so".into() },
        Status::TooManyRequests => BookieError::TooManyRequests { ledger },
        Status::UnknownLedgerState => BookieError::UnknownLedgerState { ledger, detail: "the bookie says so".into() },
        Status::BadRequest => BookieError::BadRequest { ledger, detail: "the bookie refused it".into() },
        Status::BadVersion => {
            BookieError::BadRequest { ledger, detail: "the bookie does not speak this version of the protocol".into() }
        }
        Status::Io => return Err("the bookie could not use its disk".into()),
        Status::Other(number) => return Err(format!("the bookie answered {number}, which means nothing").into()),
    }))
}

pub(super) fn dense(entry: Bytes) -> Bytes {
    if entry.len() <= COPIED_BYTES { Bytes::copy_from_slice(&entry) } else { entry }
}

#[cfg(test)]
mod tests {
    use bookkeeper_proto::Remedy;

    use super::*;

    #[test]
    fn what_to_do_about_an_answer() {
        let (ledger, entry, at) = (LedgerId(1), EntryId(2), Arc::from("a:1"));
        for (status, add, read) in [
            (Status::NoLedger, Remedy::RetryElsewhere, Remedy::RetryElsewhere),
            (Status::Fenced, Remedy::RetryElsewhere, Remedy::RetryElsewhere),
            (Status::TooManyRequests, Remedy::RetryHere, Remedy::RetryHere),
            (Status::Unauthorized, Remedy::GiveUp, Remedy::GiveUp),
            (Status::Io, Remedy::OutcomeUnknown, Remedy::RetryElsewhere),
            (Status::Other(999), Remedy::OutcomeUnknown, Remedy::RetryElsewhere),
        ] {
            assert_eq!(adding(ledger, entry, status, &at).unwrap_err().remedy(), add, "{status:?}");
            let error = reading(ledger, entry, status, &at).unwrap_err();
            assert_eq!(error.remedy(), read, "{status:?}");
            assert_eq!(error.proves_absence(), status == Status::NoLedger, "{status:?}");
        }
        assert!(reading(ledger, entry, Status::NoEntry, &at).unwrap_err().proves_absence());
        assert_eq!(adding(ledger, entry, Status::Ok, &at), Ok(()));
    }
}
