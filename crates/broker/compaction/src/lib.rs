//! Compaction of topics: of every key only the newest message stays.
//!
//! Lives here: the passes over a topic's entries ([`FirstPass`], then [`SecondPass`]), and what the entries of a compacted
//! ledger look like ([`entry`]). Must never know: ledgers, cursors, clocks; entries come in and go out as bytes.
//! (What a bookie does to its own files is called compaction, too, and lives in `bookie`.)
//!
//! Invariant: who reads what the second pass gives out, and then the rest of the topic, ends with the same value for every key
//! as who reads the whole topic.
//! Tests: `tests/model.rs` (random topics against a map), `tests/rules.rs` (one rule a row), `fuzz/`.

mod batch;
mod chunks;
pub mod entry;
mod passes;
mod walk;

pub use passes::{BYTES_PER_KEY, CompactionError, FirstPass, MAX_PASSES, Next, Rules, SecondPass, Summary};
pub use walk::last_message;
