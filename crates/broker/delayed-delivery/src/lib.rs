//! The delayed-delivery index of a subscription: which entries wait for their delivery time. Most of the index is
//! stored in ledgers, one per *bucket*.
//!
//! The crate contains [`Index`], a state machine that requests I/O as [`Job`]s, and the encoding of its buckets
//! ([`mod@format`]). It must not depend on consumers, bookies, the metadata store or clocks. `tests/model.rs` runs
//! seeded histories with a crash at every step; `tests/format.rs` has the golden bytes.
//!
//! # Invariants
//!
//! - A bucket records only what the log also says: when each entry is due. Only the cursor knows what is acknowledged.
//!   A bucket is therefore correct wherever the cursor has been moved, and any bucket may be lost.
//! - The cursor lists a bucket's ledger from before the ledger is created until after it is deleted.
//!
//! # Where to start
//!
//! - To change when entries are released, start in `index`.
//! - To change how buckets are written, loaded and deleted, start in `index::storage`. The `topics` crate performs the
//!   jobs.
//! - To change the stored bytes, start in [`mod@format`] and raise the format version.

pub mod format;
#[doc(hidden)]
pub mod fuzz;

mod bucket;
mod index;
mod positions;

use managed_ledger::Position;

pub use self::index::{Failure, Index, Job, JobResult, MAX_OPEN};

/// A delayed entry. Delays are ordered by delivery time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Delay {
    /// The delivery time, in Unix milliseconds.
    pub at_ms: u64,
    pub position: Position,
    /// The hash of the message key, which chooses the consumer on a Key_Shared subscription.
    pub key_hash: u32,
}

/// The subscription's acknowledgement state, as the index needs it.
pub trait Cursor {
    /// The first unacknowledged entry at or after `from`, or the next position to be written if there is none.
    fn next_unacked(&self, from: Position) -> Position;

    /// A bit set of the acknowledged entries in the aligned group of 64 entries that contains `position`.
    fn acked_word(&self, position: Position) -> u64;

    fn is_acked(&self, position: Position) -> bool {
        positions::has_bit(self.acked_word(position), position)
    }
}
