//! Fuzz targets of this crate, which `cargo xtask fuzz` runs. The server never calls them.

use crate::{ProtobufUse, Record, Schemas};

/// Turns a line of JSON into a message, as the console's route does.
pub fn json_records(input: &[u8]) {
    let Ok(mut schemas) = Schemas::new(None, ProtobufUse::Bytes) else { return };
    drop(Record::parse(input).and_then(|record| schemas.publication(record)));
}
