//! The wire server: the BookKeeper protocol, both versions on one port, in front of a [`bookie::Storage`].
//!
//! [`Server::start`] is the door. What is where: `server` (threads, accepting, stopping), `connection` (one socket's loop), `serve` (what
//! is done about each request), `reads` (answers to reads, and the threads that may wait for the disk), `outbox` (how other threads
//! answer), `watch` (long polls), `budget` (memory and limits), `input` (receive buffers), `stats`, `tls`, `status` (errors to codes).
//!
//! A connection stays on one of [`WireConfig::io_threads`] single-threaded runtimes. All adds of one `read` are posted with one wake-up
//! of the log thread, which answers a whole commit with one call and at most one wake-up per connection; those answers leave in one
//! write. An entry is a slice of the receive buffer until it is copied into the block of its commit.
//!
//! **Invariant:** a fence is answered only when it is durable, also when there is no entry to answer with. **Invariant:** nothing a client
//! does, or leaves undone, makes memory grow beyond [`WireConfig::request_bytes`] and [`WireConfig::answer_bytes`] and some kilobytes a
//! connection: whoever would bring more is not read. Tests: `tests/wire/`.

mod budget;
mod config;
mod connection;
mod input;
mod outbox;
mod reads;
mod serve;
mod server;
mod slots;
mod space;
mod stats;
mod status;
mod stream;
mod tls;
mod watch;

pub use self::config::WireConfig;
pub use self::server::{Server, StartError};
pub use self::space::{DiskSpace, Folders, Space};
pub use self::stats::{Latencies, Op, OpLatencies, WireCounts, WireStats};
pub use self::tls::{TlsConfig, TlsError};
