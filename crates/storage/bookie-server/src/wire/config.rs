//! Settings of the wire server, the bookie's listener for the BookKeeper protocol.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::OnceLock;
use std::time::Duration;

use bookkeeper_proto::identity::{Greeting, PortKey};
use bookkeeper_proto::wire::DEFAULT_MAX_FRAME_BYTES;

use super::TlsConfig;

/// Settings of the wire server. [`WireConfig::default`] uses BookKeeper's defaults where they exist.
///
/// Zero never means "off": settings that can be disabled are an `Option`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WireConfig {
    /// `bookiePort` and `listeningInterface`. Port 0 picks a free port.
    pub address: SocketAddr,
    /// `serverNumIOThreads`: threads that serve connections, at least one.
    pub io_threads: usize,
    /// `nettyMaxFrameSizeBytes`: the largest frame, its length word included. A larger one closes the connection.
    pub max_frame_bytes: usize,
    /// Maximum number of open connections; further ones are closed immediately. Each connection uses a few kilobytes.
    pub max_connections: usize,
    /// `maxAddsInProgressLimit`: while this many adds wait for their commit, no connection is read.
    pub max_adds_in_progress: Option<usize>,
    /// `maxReadsInProgressLimit`: while this many reads (not counting long polls) are in progress, no connection is
    /// read.
    pub max_reads_in_progress: Option<usize>,
    /// `maxPendingAddRequestsPerThread`: maximum adds in progress per I/O thread. Further adds get "too many requests".
    pub max_pending_adds_per_thread: Option<usize>,
    /// `maxPendingReadRequestsPerThread`: maximum queued reads per read thread. Further reads get "too many requests".
    pub max_pending_reads_per_thread: Option<usize>,
    /// `numReadWorkerThreads`: number of threads for disk reads, at least one.
    pub read_threads: usize,
    /// `numHighPriorityWorkerThreads`: number of threads for fencing, recovery and other urgent disk reads, at least
    /// one.
    pub urgent_read_threads: usize,
    /// `maxBatchReadSize`: maximum size of a batch read response, unless its first entry alone is larger.
    pub max_batch_read_bytes: usize,
    /// Memory limit for the adds in progress and half-read frames of all connections, which one frame may exceed. At
    /// the limit, sockets are not read. It is less than [`bookie::BookieConfig::queue_bytes`], so that clients wait
    /// instead of getting "too many requests".
    pub request_bytes: usize,
    /// Memory limit, across all connections, for entries that were read but not yet written to their sockets. At the
    /// limit, ordinary reads wait.
    pub answer_bytes: usize,
    /// Memory limit for the adds in progress of one connection. At the limit, its socket is not read. A single entry
    /// may be larger.
    pub connection_bytes: usize,
    /// That limit rises up to this one while the disks need more; see [`bookie::Storage::wanted_window_bytes`].
    pub max_connection_bytes: usize,
    /// A connection that holds memory which others wait for is closed after this long without progress, that is,
    /// without sending the rest of its frame or reading its responses.
    pub stall_timeout: Duration,
    /// Timeout of a TLS handshake.
    pub handshake_timeout: Duration,
    /// How long shutdown waits for requests in progress.
    pub drain_timeout: Duration,
    /// TLS settings. With `None`, START_TLS is refused.
    pub tls: Option<TlsConfig>,
    /// What the bookie tells Hulse's clients about itself. With `None`, it answers as a Java bookie does.
    pub greeting: Option<Greeting>,
    /// If set, only clients that prove this key, or whose certificate was verified, are served.
    /// [`Server::demand`](super::Server::demand) sets it while the server runs.
    pub port_key: OnceLock<PortKey>,
}

impl Default for WireConfig {
    fn default() -> WireConfig {
        WireConfig {
            address: SocketAddr::from((Ipv4Addr::UNSPECIFIED, 3181)),
            io_threads: runtime::cores(),
            max_frame_bytes: DEFAULT_MAX_FRAME_BYTES,
            max_connections: 20_000,
            max_adds_in_progress: None,
            max_reads_in_progress: None,
            max_pending_adds_per_thread: Some(10_000),
            max_pending_reads_per_thread: Some(10_000),
            read_threads: 8,
            urgent_read_threads: 8,
            max_batch_read_bytes: 5 << 20,
            request_bytes: 48 << 20,
            answer_bytes: 64 << 20,
            connection_bytes: 16 << 20,
            max_connection_bytes: 0,
            stall_timeout: Duration::from_secs(10),
            handshake_timeout: Duration::from_secs(30),
            drain_timeout: Duration::from_secs(10),
            tls: None,
            greeting: None,
            port_key: OnceLock::new(),
        }
    }
}
