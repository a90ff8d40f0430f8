use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use bookkeeper_proto::wire::DEFAULT_MAX_FRAME_BYTES;

use super::TlsConfig;

/// How a bookie serves its port. [`WireConfig::default`] has the original's values where the original has any.
///
/// Nothing here can be zero and mean "off": what can be off is an `Option`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WireConfig {
    /// `bookiePort`, `listeningInterface`. Port 0: any that is free.
    pub address: SocketAddr,
    /// `serverNumIOThreads`: threads that serve connections, at least one.
    pub io_threads: usize,
    /// `nettyMaxFrameSizeBytes`: the largest frame, its length word included. A larger one closes the connection.
    pub max_frame_bytes: usize,
    /// Connections at the same time; one more is closed at once. Each holds some kilobytes.
    pub max_connections: usize,
    /// `maxAddsInProgressLimit`: when so many adds wait for their commit, no connection is read.
    pub max_adds_in_progress: Option<usize>,
    /// `maxReadsInProgressLimit`: the same for reads, except for long polls.
    pub max_reads_in_progress: Option<usize>,
    /// `maxPendingAddRequestsPerThread`: adds in progress of one I/O thread; more are answered with "too many requests".
    pub max_pending_adds_per_thread: Option<usize>,
    /// `maxPendingReadRequestsPerThread`: reads that wait for one of the reading threads; more are answered with "too many requests".
    pub max_pending_reads_per_thread: Option<usize>,
    /// `numReadWorkerThreads`: threads that wait for the disk, at least one.
    pub read_threads: usize,
    /// `numHighPriorityWorkerThreads`: the same for fencing, recovery and other urgent reads, at least one.
    pub urgent_read_threads: usize,
    /// `maxBatchReadSize`: of the answer to a batch read, unless its first entry is larger.
    pub max_batch_read_bytes: usize,
    /// What adds in progress and half-read frames of all connections may hold, and the largest frame on top; beyond, sockets are not
    /// read. Less than [`bookie::BookieConfig::queue_bytes`], so that clients wait instead of being told "too many requests".
    pub request_bytes: usize,
    /// What read entries may hold until they are written to their sockets, for all connections; beyond, ordinary reads wait.
    pub answer_bytes: usize,
    /// What adds in progress of one connection may hold; beyond, its socket is not read. A single entry may be larger.
    pub connection_bytes: usize,
    /// A connection that holds memory others wait for is closed when it has not moved for so long: neither does the rest of its frame
    /// come, nor are its answers taken.
    pub stall: Duration,
    /// How long a TLS handshake may take.
    pub handshake: Duration,
    /// How long requests in progress may take when the server stops.
    pub drain: Duration,
    /// `None`: START_TLS is refused.
    pub tls: Option<TlsConfig>,
}

impl Default for WireConfig {
    fn default() -> WireConfig {
        WireConfig {
            address: SocketAddr::from((Ipv4Addr::UNSPECIFIED, 3181)),
            io_threads: std::thread::available_parallelism().map_or(1, usize::from),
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
            stall: Duration::from_secs(10),
            handshake: Duration::from_secs(30),
            drain: Duration::from_secs(10),
            tls: None,
        }
    }
}
