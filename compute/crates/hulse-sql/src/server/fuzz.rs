//! The parts of the fuzz target that need the private types of the server.

use std::io::Cursor;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use topic_tables::postgres::Zone;

use super::parameters::Parameter;
use super::wire::{self, MAX_REQUEST_BYTES, Wire};

pub(crate) fn messages(input: &[u8]) {
    let read = pin!(async {
        let _ = wire::read_opening(&mut &input[..]).await;
        let mut wire = Wire::new(tokio::io::join(Cursor::new(input.to_vec()), tokio::io::sink()));
        while wire.read(MAX_REQUEST_BYTES).await.is_ok() {}
    });
    assert_eq!(read.poll(&mut Context::from_waker(Waker::noop())), Poll::Ready(()));
}

/// A value that is accepted must have the type with which its statement was planned.
pub(crate) fn parameter(oid: u32, bytes: &[u8]) {
    let Ok(parameter) = Parameter::new(oid, None) else { return };
    for value in [true, false].into_iter().flat_map(|is_binary| parameter.value(bytes, is_binary, &Zone::default())) {
        assert_eq!(value.data_type(), parameter.data_type);
    }
}
