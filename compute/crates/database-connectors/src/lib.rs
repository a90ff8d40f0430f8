//! The connectors for PostgreSQL, MariaDB and MySQL: sinks that write rows, and sources of change data.
//!
//! | Module | Contents |
//! |---|---|
//! | `jdbc` | The sinks. Records become rows, and consecutive rows with one action become one statement. `copy.rs`, its modules and `order.rs` copy a whole database. |
//! | `change` | What both sources share: their keys, and Debezium's and Maxwell's messages. |
//! | `mysql` | The binlog source. Read `follower.rs` first: it decides what is published and where to resume. |
//! | `postgres` | The logical decoding source. |
//!
//! Batching, retries, dead letters and the offset topic belong to `connector`. The tests against real servers are
//! `tests/e2e/connectors/test_connector_databases.py`, `test_connector_change_data.py`, `test_connector_ddl.py`,
//! `test_connector_publication.py`, `test_connector_round_trip.py` and `test_connector_copy*.py`.
//!
//! **Invariant:** the values of a record are never part of a statement.
//!
//! **Invariant:** a source that cannot continue exactly at its offset reports an error. It skips nothing.
//!
//! **Invariant:** the copy of a database commits only whole transactions, together with its position.

mod change;
mod endpoint;
#[doc(hidden)]
pub mod fuzz;
mod jdbc;
mod mysql;
mod postgres;
mod reader;
#[cfg(test)]
mod testing;

/// The connectors of this crate.
pub const CONNECTORS: &[connector::Connector] = &[jdbc::POSTGRES, jdbc::MARIADB, mysql::SOURCE, postgres::SOURCE];
