//! Which entries of a subscription wait for their time: an index that lies mostly in ledgers.
//!
//! Lives here: [`Index`], a plain core that asks for [`Job`]s, and the bytes of its buckets ([`mod@format`]).
//! Must never know: consumers, bookies, the metadata store, clocks.
//! Tests: `tests/model.rs` plays seeded histories with a crash at every step; `tests/format.rs` has the golden bytes.
//!
//! **Invariant:** a bucket says only what the log says, too: when which entry is due. What is done with only the cursor knows. So a
//! bucket is right wherever anybody has moved the cursor, and any bucket may be lost.

pub mod format;

mod bucket;
mod index;
mod positions;

use managed_ledger::Position;

pub use self::index::{Done, Failure, Index, Job, MAX_OPEN};

/// An entry that waits. They are ordered as they fall due.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Delay {
    /// In Unix milliseconds.
    pub at_ms: u64,
    pub position: Position,
    pub key_hash: u32,
}

/// What the subscription has acknowledged.
pub trait Cursor {
    /// The first entry at or after `from` that is not acknowledged; past the end, where the next one will lie.
    fn next_unacked(&self, from: Position) -> Position;

    /// Of the 64 entries among which this one is, from a multiple of 64 on, those that are acknowledged, as bits.
    fn acked_word(&self, position: Position) -> u64;

    fn is_acked(&self, position: Position) -> bool {
        positions::has_bit(self.acked_word(position), position)
    }
}
