//! The entry point for fuzzing the parsers of the PostgreSQL port. It panics on a finding. The server never calls it.

use crate::server::fuzz;

/// Reads the input as the messages of a PostgreSQL client, and as one parameter after two bytes of its type.
pub fn postgres_requests(input: &[u8]) {
    fuzz::messages(input);
    if let Some((oid, value)) = input.split_first_chunk() {
        fuzz::parameter(u16::from_be_bytes(*oid).into(), value);
    }
}
