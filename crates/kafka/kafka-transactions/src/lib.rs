//! The coordinator of Kafka's transactions, and the records in which it keeps its state. No I/O.
//!
//! A Kafka transaction is a Pulsar transaction: its messages carry a [`TransactionId`], and it ends with Pulsar's
//! markers. The [`Coordinator`] issues these ids from a range of its own, so one log decides each outcome. The crate
//! must not know Kafka's requests, topics, threads or clocks.
//!
//! Read [`IdState`] and then [`Coordinator`]. `coordinator/tests.rs` has the rules as tables, and
//! `coordinator/histories.rs` plays seeded histories with crashes, lost answers and fenced producers.

#[doc(hidden)]
pub mod fuzz;

mod coordinator;
mod record;
mod state;

pub use self::coordinator::{Action, Caller, Coordinator, Effect, Event, Granted, Refusal, Request, TimeLimits};
pub use self::record::{Counter, FormatError, Record, Stored};
pub use self::state::{IdState, Outcome, Participant, Producer, Status, Transaction, TransactionId};
