//! The sink `iceberg`, which appends topics to Iceberg tables of format version 2 or 3, or to plain Parquet files.
//!
//! Positions, retries and dead letters belong to `connector`, and HTTP is sent through `web-connectors`. Read `sink`,
//! which chooses a record's table, and `writer` first. `row` makes a row of a record, `schema` fits the table to it,
//! and `columns` collects rows as a Parquet file. A `table::Catalog` commits the files: `rest` with Iceberg's
//! `manifest`s, and `plain` with a log of its own. `tests` plays a table's owner on a mock catalog, and
//! `tests/e2e/connectors/test_connector_iceberg.py` has real readers.
//!
//! **Invariant:** files and positions are committed in one step, which fails if the table has changed since it was
//! read. A position counts only if its rows are in the table's current history.
//!
//! **Invariant:** no data is deleted, because a commit whose answer was lost may name it.
//!
//! **Invariant:** only the configured directory or bucket is read and written, whatever a catalog answers.

mod avro;
mod cell;
mod codec;
mod columns;
mod encryption;
#[doc(hidden)]
pub mod fuzz;
mod manifest;
mod merge;
mod metrics;
mod partition;
mod plain;
mod rest;
mod row;
mod s3;
mod scalar;
mod schema;
mod signing;
mod sink;
mod storage;
mod table;
#[cfg(test)]
mod tests;
mod untyped;
mod writer;

use std::time::{Duration, SystemTime};

pub const CONNECTORS: &[connector::Connector] = &[sink::SINK];

/// The time for one request to the catalog or the object store.
const REQUEST_TIME: Duration = Duration::from_secs(120);

#[expect(clippy::disallowed_methods, reason = "signatures and snapshots have the time")]
fn now() -> SystemTime {
    SystemTime::now()
}
