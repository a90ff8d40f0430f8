//! Limits the size of a value to what both this client and the ZooKeeper servers accept.
//!
//! A server responds to an oversized packet by closing the connection. That fails every other request of the session,
//! and would happen again on each retry. A size above the default limit is therefore probed first, in a separate
//! session and with a request that changes nothing.
//! A limit below the default is measured in the same way, once a write has lost its connection twice.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use metadata::{ConnectOptions, MetadataError};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};
use zookeeper_client::Error as ZkError;

use super::connector::Connector;
use super::requests::is_unanswered;

/// ZooKeeper's default for `jute.maxbuffer`, in bytes.
const DEFAULT_SERVER_LIMIT: usize = 0xf_ffff;

/// Upper bound of the bytes that a packet needs in addition to its value.
const PACKET_OVERHEAD: usize = 256 + metadata::MAX_PATH_BYTES;

/// Probe sizes are rounded up to a multiple of this, so that a growing value is not probed on every write.
const STEP: usize = 1 << 20;

/// A rejected size is probed again after this long, because the servers' limit may have been changed.
const TRY_AGAIN_AFTER: Duration = Duration::from_secs(60);

/// Values up to this size are never suspected of exceeding the limit of the servers.
pub(super) const SMALL_VALUE_BYTES: usize = 4096;

/// A measured limit is at most this far below the real one. A topic's properties may have been accepted before the
/// measurement with only 2 KiB to spare, and its node must stay writable.
const LOW_LIMIT_PRECISION_BYTES: usize = 512;

const SERVER_HINT: &str = "; the ZooKeeper servers close the connection on larger values: raise their `jute.maxbuffer` (Pulsar uses 10485760)";

/// Path of the probe. No such node exists, so writing it has no effect.
const PROBE_PATH: &str = "/hulse-size-trial";
/// Bytes of a probe packet other than its value: request type and id, lengths of path and value, version, and the path.
const PROBE_OVERHEAD: usize = 20 + PROBE_PATH.len();

/// The known packet size limits of the client and the servers.
pub(super) struct SizeLimits {
    connector: Arc<Connector>,
    /// This client's packet size limit (`jute.maxbuffer`).
    client_limit: usize,
    /// Timeout of a probe.
    probe_timeout: Duration,
    /// The largest packet that the current server is known to accept.
    largest_accepted: AtomicUsize,
    /// The smallest packet that was rejected, and when. The lock is held during a probe.
    refused: Mutex<Option<(usize, Instant)>>,
    /// The limit of servers that do not accept the default, and when it was last confirmed.
    low_limit: parking_lot::Mutex<Option<(usize, Instant)>>,
}

impl SizeLimits {
    pub(super) fn new(connector: Arc<Connector>, options: &ConnectOptions) -> SizeLimits {
        SizeLimits {
            connector,
            client_limit: options.max_packet_bytes,
            probe_timeout: options.operation_timeout,
            largest_accepted: AtomicUsize::new(DEFAULT_SERVER_LIMIT),
            refused: Mutex::new(None),
            low_limit: parking_lot::Mutex::new(None),
        }
    }

    /// Returns whether a value of this size needs servers with a higher limit than the default.
    pub(super) fn exceeds_default_limit(size: usize) -> bool {
        size + PACKET_OVERHEAD > DEFAULT_SERVER_LIMIT
    }

    /// Forgets the probed limit, because the connection may now lead to another server.
    pub(super) fn forget(&self) {
        self.largest_accepted.store(DEFAULT_SERVER_LIMIT, Ordering::Release);
    }

    /// Rejects a value that would make the server close the connection.
    pub(super) async fn check(&self, path: &str, size: usize) -> Result<(), MetadataError> {
        let too_large = |packet: usize, hint| {
            let limit = packet.saturating_sub(PACKET_OVERHEAD);
            Err(MetadataError::TooLarge { path: path.into(), size, limit, hint })
        };
        if size + PACKET_OVERHEAD > self.client_limit {
            return too_large(self.client_limit, "; raise `jute.maxbuffer` here and on the ZooKeeper servers");
        }
        if size > SMALL_VALUE_BYTES {
            Box::pin(self.check_low_limit(path, size)).await?;
        }
        if size + PACKET_OVERHEAD <= self.largest_accepted.load(Ordering::Acquire) {
            return Ok(());
        }
        let packet = (size + PACKET_OVERHEAD).next_multiple_of(STEP).min(self.client_limit);
        let mut refused = self.refused.lock().await;
        // Another call may have probed while this one waited for the lock.
        let is_accepted = packet <= self.largest_accepted.load(Ordering::Acquire);
        let is_refused = refused.is_some_and(|(least, at)| packet >= least && at.elapsed() < TRY_AGAIN_AFTER);
        if is_accepted || (!is_refused && self.probe(packet).await?) {
            self.largest_accepted.fetch_max(packet, Ordering::AcqRel);
            return Ok(());
        }
        if !is_refused {
            *refused = Some((packet, Instant::now()));
        }
        too_large(self.largest_accepted.load(Ordering::Acquire), SERVER_HINT)
    }

    /// Returns whether a limit below the default may be why a write of this size gets no response. Later writes are
    /// checked against that limit.
    pub(super) async fn finds_low_limit(&self, size: usize) -> Result<bool, MetadataError> {
        if size <= SMALL_VALUE_BYTES {
            return Ok(false);
        }
        let _probing = self.refused.lock().await;
        let (mut accepted, mut refused) = (SMALL_VALUE_BYTES, size + PACKET_OVERHEAD);
        if self.low_limit.lock().is_some_and(|(limit, _)| limit < size) {
            return Ok(true);
        }
        if self.probe(refused).await? {
            return Ok(false);
        }
        while refused - accepted > LOW_LIMIT_PRECISION_BYTES {
            let middle = (accepted * refused).isqrt();
            if self.probe(middle).await? { accepted = middle } else { refused = middle }
        }
        *self.low_limit.lock() = Some((accepted, Instant::now()));
        Ok(true)
    }

    async fn check_low_limit(&self, path: &str, size: usize) -> Result<(), MetadataError> {
        let Some((packet, confirmed_at)) = *self.low_limit.lock() else { return Ok(()) };
        let limit = (packet + metadata::MAX_PATH_BYTES).saturating_sub(PACKET_OVERHEAD + path.len());
        if size <= limit {
            return Ok(());
        }
        if confirmed_at.elapsed() >= TRY_AGAIN_AFTER {
            *self.low_limit.lock() = Some((packet, Instant::now()));
            if self.probe(packet + packet / 8).await? {
                *self.low_limit.lock() = None;
                return Ok(());
            }
        }
        Err(MetadataError::TooLarge { path: path.into(), size, limit, hint: SERVER_HINT })
    }

    /// Returns whether the servers accept a packet of `packet` bytes.
    async fn probe(&self, packet: usize) -> Result<bool, MetadataError> {
        let trial = async {
            let client = self.connector.session(self.probe_timeout).await?;
            let value = vec![0; packet - PROBE_OVERHEAD];
            // Try twice, in case the connection was lost for another reason.
            for _ in 0..2 {
                match client.set_data(PROBE_PATH, &value, Some(i32::MAX)).await {
                    Err(error) if is_unanswered(&error) => drop(client.check_stat("/").await?),
                    // Any response shows that the server read the packet.
                    _ => return Ok(true),
                }
            }
            Ok::<_, ZkError>(false)
        };
        let unreachable = |reason: String| MetadataError::Unreachable { reason: reason.into() };
        match timeout(self.probe_timeout, trial).await {
            Ok(result) => result.map_err(|error| unreachable(error.to_string())),
            Err(_) => Err(unreachable(format!("ZooKeeper did not answer within {:?}", self.probe_timeout))),
        }
    }
}
