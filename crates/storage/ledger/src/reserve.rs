//! Ledgers that are written while the disks are full.
//!
//! A bookie that refuses entries still has a *reserve*, and takes the adds that are [flagged](bookkeeper_proto::EntryBuf::uses_reserve)
//! for it. On the wire, the flag is BookKeeper's high priority. It is for the small writes without which nobody could
//! free space, such as the sessions and offsets of consumers, and for the entries that a recovery writes back.

use bytes::Bytes;

/// A copy that lets larger ledgers be deleted, such as a compacted system log or a remainder, may take this much of the
/// reserve. A larger one would leave no room for sessions and offsets.
pub const MAX_COPY_BYTES: u64 = 2 << 20;

/// The key of the request. Only the ledger's creator acts on it, so it is not stored.
const KEY: &str = "hulse.reserve";

/// Returns the custom metadata with which a new ledger is placed on read-only bookies if too few are writable. Its writer
/// begins with [`LedgerWriter::uses_reserve`](crate::LedgerWriter::uses_reserve).
pub fn request() -> (String, Bytes) {
    (KEY.to_owned(), Bytes::new())
}

/// Removes the [`request`], and returns whether there was one.
pub(crate) fn take_request(custom: &mut Vec<(String, Bytes)>) -> bool {
    custom.extract_if(.., |(key, _)| key == KEY).count() > 0
}
