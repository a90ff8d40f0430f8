//! The options and errors of a connection to a store. The crate `metadata-remote` makes the connection.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

/// The node with the `phase` and the `targetUrl` of Pulsar's latest migration to Oxia.
pub const MIGRATION_STATE: &str = "/pulsar/migration-coordinator/migration";

/// Connection settings. The defaults are those of Pulsar's configuration files and start scripts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnectOptions {
    /// How long the store keeps the session's ephemeral nodes without contact with this client (`zkTimeout`,
    /// `metadataStoreSessionTimeoutMillis`). Servers clamp the value to their own bounds.
    pub session_timeout: Duration,
    /// Timeout of one call, including any wait for a reconnection (`metadataStoreOperationTimeoutSeconds`). A write
    /// that times out fails with "outcome unknown".
    pub operation_timeout: Duration,
    /// How long a client tries to get a first session before it gives up.
    pub connect_deadline: Duration,
    /// Maximum size of one ZooKeeper request including its value (`jute.maxbuffer`). Larger values are rejected, as are
    /// values above the servers' own limit of the same name. On etcd only the servers' limit applies.
    pub max_packet_bytes: usize,
    /// The file that configures certificates and credentials (`metadataStoreConfigPath`): YAML for etcd, Java
    /// properties for ZooKeeper.
    pub config_path: Option<PathBuf>,
    /// Whether new ZooKeeper nodes get an ACL that restricts them to this client's identity (`zkEnableSecurity`).
    pub private_nodes: bool,
    pub watch_scope: WatchScope,
}

/// The roots of the subtrees whose changes the servers always send to this client. None may contain another.
///
/// A watch inside them costs no request. For any other path, the servers send changes while it is watched, which suits a
/// few paths that are watched for a long time. On ZooKeeper, the first watch of such a path starts with an
/// [`Event::Resync`](crate::Event::Resync).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WatchScope(pub &'static [&'static str]);

impl WatchScope {
    pub const WHOLE_TREE: WatchScope = WatchScope(&["/"]);
    pub const ON_DEMAND: WatchScope = WatchScope(&[]);

    pub fn covers(self, path: &str) -> bool {
        self.0.iter().any(|root| crate::path::is_covered(path, root))
    }
}

impl Default for ConnectOptions {
    fn default() -> ConnectOptions {
        ConnectOptions {
            session_timeout: Duration::from_secs(30),
            operation_timeout: Duration::from_secs(30),
            connect_deadline: Duration::from_secs(30),
            max_packet_bytes: 10 << 20,
            config_path: None,
            private_nodes: false,
            watch_scope: WatchScope::WHOLE_TREE,
        }
    }
}

/// Why a connection failed.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    #[error("{service} is too old: {oldest} or newer is needed")]
    TooOld { service: &'static str, oldest: &'static str },
    #[error(transparent)]
    Config(#[from] BadConfig),
    #[error(transparent)]
    Migrated(#[from] Migrated),
    /// The configuration asks for a security feature that would have no effect.
    #[error("{0}")]
    Unprotected(&'static str),
    #[error("cannot listen on 127.0.0.1, which the connection to ZooKeeper needs")]
    Loopback(#[source] io::Error),
    #[error("cannot use TLS to reach the metadata store")]
    Tls(#[from] tls::TlsError),
    #[error(
        "the metadata store refuses the connection: {reason}. Logins and certificates go into the file of metadataStoreConfigPath"
    )]
    Refused { reason: String },
    /// No session was established before the deadline. A retry can succeed.
    #[error(
        "no metadata session on `{servers}` within {within:?}: {reason}; check that the metadata store is running at that address"
    )]
    Unreachable { servers: String, within: Duration, reason: String },
}

/// Why a store's TLS and authentication file cannot be used. The error contains none of the file's values, because they
/// may be secrets.
#[derive(Debug, thiserror::Error)]
pub enum BadConfig {
    #[error("cannot read `{}`", .path.display())]
    Unreadable { path: PathBuf, source: io::Error },
    #[error("cannot use `{}`: {why}", .path.display())]
    Wrong { path: PathBuf, why: String },
}

/// The store is no longer the cluster's.
#[derive(Debug, thiserror::Error)]
#[error(
    "Pulsar has migrated the metadata from this ZooKeeper to `{target}` (phase {phase}), and Hulse cannot use Oxia: \
     run Pulsar in place of this process, or delete {MIGRATION_STATE} if the whole cluster has returned to ZooKeeper"
)]
pub struct Migrated {
    pub phase: String,
    pub target: String,
}
