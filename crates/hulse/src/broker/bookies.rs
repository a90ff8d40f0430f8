//! Sets up a broker's ledger client for the remote bookies of a cluster.

use std::sync::Arc;
use std::time::Duration;

use bookie_server::cluster::{self, JoinError, LayoutMode};
use bookkeeper_proto::LedgersRoot;
use hulse_config::memory::Budget;
use hulse_config::{AtLeastOne, Cluster as Keys};
use ledger::directory::{DirectoryConfig, DirectoryStores, QuarantineConfig, RegisteredBookies};
use ledger::placement::{Minimum, Policy};
use ledger::remote::{Protocol, RemoteConfig};
use ledger::{Ledgers, LedgersConfig, Narrowing, Speculation, Verify};
use metadata::MetadataError;
use runtime::{TaskKind, Thread, random};
use thiserror::Error;
use tls::ClientTls;
use tokio::sync::oneshot;
use tracing::warn;

use super::settings::ClusterSettings;
use super::stores::Stores;
use super::{Config, InNode};

/// The allowance for the headers that an add request carries in addition to the message.
const HEADERS_BYTES: usize = 10 << 10;

/// The broker's ledger client, with the thread that serves its connections to bookies.
pub(super) struct Bookies {
    pub(super) ledgers: Arc<Ledgers>,
    pub(super) directory: Arc<RegisteredBookies>,
    thread: ConnectionThread,
}

/// The reason why the ledger client cannot be set up.
#[derive(Debug, Error)]
pub(super) enum BookiesError {
    #[error(transparent)]
    Join(#[from] JoinError),
    #[error("cannot list the bookies")]
    List(#[from] MetadataError),
    #[error("cannot get the key of ledger labels")]
    LabelKey(#[source] Box<ledger::LedgerError>),
    #[error("cannot start the thread for connections to bookies")]
    Thread(#[from] std::io::Error),
}

/// Returns how much a broker with a publish buffer of this size may have on its way to one bookie.
pub(crate) fn peak_add_bytes(buffer_bytes: usize, max_message_bytes: usize) -> usize {
    crate::listeners::peak_publish_bytes(buffer_bytes, max_message_bytes)
        + network::max_forwarded_bytes(buffer_bytes, max_message_bytes)
}

pub(crate) fn max_lag_bytes(keys: &Keys) -> Option<usize> {
    keys.max_replica_lag_bytes.0.map(|bytes| bytes as usize)
}

/// Joins the BookKeeper cluster through its metadata. No bookie is contacted yet.
pub(super) async fn connect(
    stores: &Stores,
    cluster_settings: &ClusterSettings,
    host: &str,
    Config { serving, keys, .. }: &Config,
    node: Option<&InNode>,
    tls: Option<ClientTls>,
    budget: &Budget,
) -> Result<Bookies, BookiesError> {
    let root = LedgersRoot::default();
    cluster::join(&*stores.bookkeeper, &root, LayoutMode::NotMaintained).await?;
    let thread = ConnectionThread::start()?;
    let timeout = Duration::from_secs(u64::from(keys.bookkeeper_timeout_seconds.0));
    let remote = RemoteConfig {
        protocol: if keys.use_v2_protocol { Protocol::V2 } else { Protocol::V3 },
        channels: keys.channels_per_bookie.0 as usize,
        add_timeout: timeout,
        read_timeout: timeout,
        slow_after: Some(Duration::from_millis(keys.slow_bookie_threshold_ms.into())).filter(|after| !after.is_zero()),
        max_add_bytes: peak_add_bytes(budget.publish_buffer, serving.max_message_size.0 as usize)
            + max_lag_bytes(keys).unwrap_or(0),
        max_read_bytes: budget.reads,
        tls,
        max_frame_bytes: serving.max_message_size.0 as usize + HEADERS_BYTES,
        ..RemoteConfig::default()
    };
    let config = LedgersConfig {
        quorums: cluster_settings.quorums,
        digest: keys.digest_type.0,
        password: keys.password.clone().into(),
        verify: Verify::Digest,
        delays_ensemble_changes: keys.delays_ensemble_changes,
        bookie_wait: timeout,
        opportunistic_striping: keys.opportunistic_striping,
        narrowing: node.map_or(Narrowing::Never, |node| node.narrowing),
        sticky_reads: keys.sticky_reads,
        speculation: speculation(keys),
    };
    let listed = stores.bookkeeper.children(&root.available()).await?;
    let (writable, needed) =
        (listed.iter().filter(|name| *name != LedgersRoot::READ_ONLY).count(), cluster_settings.quorums.ensemble());
    if writable < needed && node.is_none() {
        warn!(
            writable,
            needed,
            "too few writable bookies; topics are unavailable until more are started (`hulse bookie`) or managedLedgerDefaultEnsembleSize, managedLedgerDefaultWriteQuorum and managedLedgerDefaultAckQuorum are lowered"
        );
    }
    let stores = DirectoryStores { ledgers: stores.bookkeeper.clone(), root, racks: stores.all.clone() };
    let rng = random::generator;
    let directory = directory(keys, host, node);
    let bookies = RegisteredBookies::follow(stores.clone(), directory, remote, rng(), thread.thread.handle()).await?;
    let key = ledger::label_key(&*stores.racks, &random::uuid().to_string()).await;
    let key = key.map_err(|error| BookiesError::LabelKey(Box::new(error)))?;
    let directory = Arc::new(bookies);
    let ledgers = Ledgers::with_bookies(stores.ledgers, directory.clone(), config, rng()).with_label_key(key);
    Ok(Bookies { ledgers: Arc::new(ledgers), directory, thread })
}

/// Builds the settings for speculative reads, or returns `None` if they are disabled.
fn speculation(keys: &Keys) -> Option<Speculation> {
    let ms = |number: u32| Duration::from_millis(u64::from(number));
    // A bookie that hangs would otherwise hold up a read until its timeout, although another bookie has the entries.
    let first = match keys.speculative_read_timeout_ms {
        0 => keys.slow_bookie_threshold_ms.saturating_mul(2),
        configured => configured,
    };
    (first > 0).then(|| Speculation {
        first_wait: ms(first),
        growth: keys.speculative_read_growth,
        longest_wait: ms(keys.max_speculative_read_timeout_ms.0.unwrap_or(first)),
    })
}

/// Builds the settings for choosing bookies: placement policy, quarantine and isolation groups.
fn directory(keys: &Keys, own_host: &str, node: Option<&InNode>) -> DirectoryConfig {
    let seconds = |number: AtLeastOne| Duration::from_secs(u64::from(number.0));
    let racks = Minimum { count: keys.min_racks.0 as usize, is_enforced: keys.enforces_min_racks };
    DirectoryConfig {
        policy: match (keys.is_region_aware, keys.is_rack_aware) {
            (true, _) => Policy::region_aware(keys.durable_regions as usize, racks),
            (false, true) => Policy::RackAware { racks },
            (false, false) => Policy::Random,
        },
        quarantine: keys.avoids_failing_bookies.then(|| QuarantineConfig {
            failures: keys.failures_per_interval.0,
            interval: seconds(keys.failures_interval_seconds),
            duration: seconds(keys.quarantine_seconds),
            ratio: keys.quarantine_ratio.0,
        }),
        own_host: Some(own_host.to_owned()),
        weighs_disks: keys.weighs_disks,
        local: node.map(|node| node.bookie.clone()),
        max_lag_bytes: max_lag_bytes(keys),
        groups: keys.groups.0.iter().cloned().collect(),
        secondary_groups: keys.secondary_groups.0.iter().cloned().collect(),
    }
}

impl Bookies {
    /// Closes the connections.
    pub(super) fn close(self) {
        drop((self.ledgers, self.directory));
        self.thread.stop();
    }
}

/// The thread that serves all connections to bookies.
struct ConnectionThread {
    stop: oneshot::Sender<()>,
    thread: Thread,
}

impl ConnectionThread {
    fn start() -> Result<ConnectionThread, std::io::Error> {
        let (stop, stopped) = oneshot::channel();
        // Dropping the sender also stops the thread.
        let thread =
            Thread::start("bookies", TaskKind::Critical("connections to bookies"), async || drop(stopped.await))?;
        Ok(ConnectionThread { stop, thread })
    }

    fn stop(self) {
        let _ = self.stop.send(());
        self.thread.join();
    }
}
