//! Sources that need no server: `file` and `data-generator`.
//!
//! Publishing and storing offsets belong to `connector`. Read `file` first. The tests are in
//! `tests/e2e/support/connector_targets_local.py` and `tests/e2e/connectors/test_connectors.py`.
//!
//! **Invariant:** a file is deleted or renamed only when all its lines are stored.

mod data_generator;
mod file;

pub const CONNECTORS: &[connector::Connector] = &[data_generator::SOURCE, file::SOURCE];
