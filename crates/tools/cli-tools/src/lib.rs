//! The command-line tools that talk to any Pulsar server, `hulse client` and `hulse perf`, and `hulse tokens`.
//!
//! What lives here: options and output of the original's `pulsar-client`, `pulsar-perf` and `pulsar tokens` (4.0.1), over the rooms
//! `client` and `identity`.
//! Options about what does not exist yet (schemas, encryption, transactions) are not there instead of being ignored. What it
//! must never know: the wire, and that there is a server in the same binary.
//!
//! Read first: [`client::Command`], [`perf::Command`]. Tests: beside each module; with the real binary in
//! `tests/e2e/test_tools.py`.

#![deny(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "they panic when the reader has left: use `say`, `complain`"
)]

mod access;
pub mod client;
mod failure;
mod options;
mod pace;
pub mod perf;
mod runtime;
mod secret;
mod terminal;
pub mod tokens;

pub use failure::chain;
pub use options::{called_as, long_options};
pub use terminal::{complain, say};
