//! Tests of the wire server over real sockets.
#![allow(clippy::unwrap_used, reason = "tests")]

mod fixture;
mod hostile;
mod limits;
mod long_poll;
mod replay;
mod requests;
mod tls;
