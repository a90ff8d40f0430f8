//! How large a value may be: what this side and the servers both take.
//!
//! A server answers a packet that is too large for it by closing the connection, which breaks every other request of the session, and
//! would do so again each time. So what not every server takes is tried beforehand, in a session of its own, with a request that
//! changes nothing.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};
use zookeeper_client::Error as ZkError;

use super::requests::is_unanswered;
use super::way::Way;
use crate::{ConnectOptions, MetadataError, path};

/// What one packet may hold by ZooKeeper's default for `jute.maxbuffer`: every server takes as much.
const EVERY_SERVER_TAKES: usize = 0xf_ffff;

/// What surrounds a value in its packet, at most.
const AROUND: usize = 256 + path::MAX_PATH_BYTES;

/// Packets are tried in steps of this size, so that a value that grows is not tried each time.
const STEP: usize = 1 << 20;

/// Servers that did not take a packet are tried again after so long: they may have got another limit.
const TRY_AGAIN_AFTER: Duration = Duration::from_secs(60);

/// No such node is there, so that writing it has no effect.
const NOWHERE: &str = "/hulse-size-trial";
/// Of the packet that writes it: kind and number of the request, lengths of path and value, version.
const AROUND_TRIAL: usize = 20 + NOWHERE.len();

pub(super) struct Sizes {
    way: Arc<Way>,
    /// What a packet may hold on this side: `jute.maxbuffer`.
    ours: usize,
    within: Duration,
    /// Largest packet that the present server has proven to take.
    taken: AtomicUsize,
    /// The smallest packet that was not taken, and when. Whoever tries holds it.
    refused: Mutex<Option<(usize, Instant)>>,
}

impl Sizes {
    pub(super) fn new(way: Arc<Way>, options: &ConnectOptions) -> Sizes {
        Sizes {
            way,
            ours: options.max_packet_bytes,
            within: options.operation_timeout,
            taken: AtomicUsize::new(EVERY_SERVER_TAKES),
            refused: Mutex::new(None),
        }
    }

    /// Whether the value fits only where servers have a higher limit than by default.
    pub(super) fn is_unusual(size: usize) -> bool {
        size + AROUND > EVERY_SERVER_TAKES
    }

    /// The connection leads to another server now.
    pub(super) fn forget(&self) {
        self.taken.store(EVERY_SERVER_TAKES, Ordering::Release);
    }

    /// Refuses a value that would cost the connection.
    pub(super) async fn check(&self, path: &str, size: usize) -> Result<(), MetadataError> {
        let too_large = |packet: usize, way_out| {
            let limit = packet.saturating_sub(AROUND);
            Err(MetadataError::TooLarge { path: path.into(), size, limit, way_out })
        };
        if size + AROUND > self.ours {
            return too_large(self.ours, "; raise `jute.maxbuffer` here and on the ZooKeeper servers");
        }
        if size + AROUND <= self.taken.load(Ordering::Acquire) {
            return Ok(());
        }
        let packet = (size + AROUND).next_multiple_of(STEP).min(self.ours);
        let mut refused = self.refused.lock().await;
        // Somebody else may have tried meanwhile.
        let is_taken = packet <= self.taken.load(Ordering::Acquire);
        let is_refused = refused.is_some_and(|(least, at)| packet >= least && at.elapsed() < TRY_AGAIN_AFTER);
        if is_taken || (!is_refused && self.is_taken(packet).await?) {
            self.taken.fetch_max(packet, Ordering::AcqRel);
            return Ok(());
        }
        if !is_refused {
            *refused = Some((packet, Instant::now()));
        }
        let way_out = "; the ZooKeeper servers close the connection on larger ones: raise their `jute.maxbuffer`, with Pulsar it is 10485760";
        too_large(self.taken.load(Ordering::Acquire), way_out)
    }

    async fn is_taken(&self, packet: usize) -> Result<bool, MetadataError> {
        let trial = async {
            let client = self.way.session(self.within).await?;
            let value = vec![0; packet - AROUND_TRIAL];
            // Once more, in case that the connection was lost for another reason.
            for _ in 0..2 {
                match client.set_data(NOWHERE, &value, Some(i32::MAX)).await {
                    Err(error) if is_unanswered(&error) => drop(client.check_stat("/").await?),
                    // An answer, whichever: it was read.
                    _ => return Ok(true),
                }
            }
            Ok::<_, ZkError>(false)
        };
        let unreachable = |reason: String| MetadataError::Unreachable { reason: reason.into() };
        match timeout(self.within, trial).await {
            Ok(result) => result.map_err(|error| unreachable(error.to_string())),
            Err(_) => Err(unreachable(format!("ZooKeeper did not answer within {:?}", self.within))),
        }
    }
}
