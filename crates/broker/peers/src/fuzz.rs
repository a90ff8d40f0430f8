//! The fuzz target for what one broker reads from another.

use std::io::Cursor;

use futures_util::FutureExt as _;

use crate::member::Record;
use crate::{handshake, wire};

/// Reads the input as the first bytes of a caller, as an answer, and as a registration.
pub fn peer_messages(input: &[u8]) {
    let _ = handshake::read_hello(&mut Cursor::new(input.to_vec())).now_or_never();
    if let Some(Ok(answer)) = wire::read_answer(&mut Cursor::new(input.to_vec()), usize::MAX).now_or_never() {
        assert!(answer.len() < input.len());
    }
    if let Some(record) = Record::decode(input) {
        assert_eq!(Record::decode(&record.encode()), Some(record));
    }
}
