//! The wire server: serves both versions of the BookKeeper protocol on one port, in front of a [`bookie::Storage`].
//!
//! [`Server::start`] is the entry point. The modules are `server` (threads, accepting, shutdown), `connection` (the
//! loop of one socket), `serve` (request handling), `reads` (read responses and the thread pool for disk reads),
//! `outbox` (results from other threads), `watch` (long polls), `budget` (memory and concurrency limits), `input`
//! (receive buffers), `handshake` (identity and admission), `inline_commits` (when an I/O thread writes a commit),
//! `stall` (peers without progress), `stats`, `tls` and `status` (errors to status codes).
//!
//! A connection stays on one of [`WireConfig::io_threads`] single-threaded runtimes. All adds from one socket read are
//! submitted with one wake-up of the log thread. That thread completes a whole commit with one call and at most one
//! wake-up per connection, and the responses are sent in one write. An entry remains a slice of the receive buffer
//! until it is copied into the block of its commit.
//!
//! **Invariant:** a fence is answered only when it is durable, even if there is no entry to return.
//!
//! **Invariant:** no client behaviour can make memory grow beyond [`WireConfig::request_bytes`],
//! [`WireConfig::answer_bytes`] and a few kilobytes per connection. The server stops reading from sockets that would
//! exceed this.
//!
//! The integration tests are in the crate's `tests/` directory.

mod budget;
mod config;
mod connection;
mod handshake;
mod inline_commits;
mod input;
mod outbox;
mod reads;
mod serve;
mod server;
mod slots;
mod space;
mod stall;
mod stats;
mod status;
mod stream;
mod tls;
mod watch;

pub use self::config::WireConfig;
pub use self::server::{EarlierConnections, Server, StartError};
pub use self::space::{DiskSpace, Folders, Space};
pub use self::stats::{Latencies, Op, OpLatencies, WireCounts, WireStats};
pub use self::tls::{TlsConfig, TlsError};
