//! Sinks: `delivery` decides what is written and acknowledged, `intake` makes the records, and `driver` does the I/O.
//! `transactional` runs the sinks whose transactions outlast a batch, and `appending` those that write each
//! message once by its `positions` and their `proofs`.

pub(crate) mod appending;
mod delivery;
mod driver;
#[cfg(test)]
mod histories;
mod intake;
mod positions;
mod proofs;
mod transactional;

use std::time::Duration;

use async_trait::async_trait;

pub use self::appending::AppendingSink;
pub(crate) use self::driver::{Parts, serve};
pub use self::positions::Positions;
pub use self::transactional::TransactionalSink;
use crate::{BadRecord, Error, Record};

/// Why a key-value pair is rejected if only its key fits a table.
pub const NO_FIELD_IS_A_COLUMN: &str = "no field of the value has the name of a column: if it is a change event, \
    take the row out of its envelope with a function";

/// Writes records to a target. Each call is dropped when it exceeds [`Batching::timeout`], or when the instance stops.
#[async_trait(?Send)]
pub trait Sink {
    fn batching(&self) -> Batching;

    /// Returns how the sink reads every value. What can be kept is decoded while the target has the previous batch.
    fn reads(&self) -> Reads {
        Reads::Bytes
    }

    /// Returns whether the target gets the bytes as they were published, with Confluent's schema ids.
    fn copies_bytes(&self) -> bool {
        false
    }

    /// Returns the sink that runs in place of this one, if the configuration asks for whole transactions.
    fn transactional(&mut self) -> Option<Box<dyn TransactionalSink>> {
        None
    }

    /// Replaces the connection. It is called before the first write, and after each [`Error::Unavailable`] or timeout.
    async fn connect(&mut self) -> Result<(), Error> {
        Ok(())
    }

    /// Writes at least one record. If several have the same key, the last one must win.
    ///
    /// Returns when the target has durably stored all records but the rejected ones, which go to the dead letter topic.
    ///
    /// # Errors
    /// Any part of the batch may have been written. The same records come again, in the same order.
    async fn write(&mut self, records: &[Record]) -> Result<Vec<Rejection>, Error>;
}

/// The method of [`Datum`](crate::Datum) that a sink calls for every value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reads {
    Bytes,
    Object,
}

/// The limits of a batch. It is written as soon as it reaches one of the first three.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Batching {
    pub max_records: usize,
    /// The size of the messages. A larger message is a batch of its own.
    pub max_bytes: usize,
    /// How long the first record waits for others.
    pub max_delay: Duration,
    /// The time for one call of [`Sink::connect`] or [`Sink::write`].
    pub timeout: Duration,
}

/// A record that can never be written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rejection {
    /// The index of the record in its batch.
    pub index: usize,
    pub reason: String,
}

impl Rejection {
    pub fn new(index: usize, BadRecord(reason): BadRecord) -> Self {
        Rejection { index, reason }
    }
}

impl Default for Batching {
    fn default() -> Self {
        Batching {
            max_records: 1000,
            max_bytes: 4 << 20,
            max_delay: Duration::from_millis(10),
            timeout: Duration::from_secs(60),
        }
    }
}
