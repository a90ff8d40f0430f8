//! Converts the keys of a bookie into typed settings: its id, its cluster's metadata, its port and its memory budget.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use bookie::{CompactionConfig, PeriodicCompaction};
use bookie_server::cluster::LayoutMode;
use bookie_server::identity::IdentitySettings;
use bookie_server::wire::{TlsConfig, WireConfig};
use bookkeeper_proto::{LedgerManager, LedgersRoot};
use hulse_config::Bookie as Keys;
use hulse_config::StoreType;
use hulse_config::memory::ByteSize;
use ledger::remote::{RemoteConfig, RemoteTlsFiles, TlsError};
use metadata::{Address, AddressError, ConnectOptions, ServiceUri};
use thiserror::Error;

/// The adds that one connection may have in progress for each journal directory. Eight short commits keep a fast disk
/// busy. The rest of a backlog waits in the client, which has one copy of it for all bookies.
const CONNECTION_BYTES_PER_JOURNAL: usize = 8 << 20;

/// The adds in progress that keep a disk with 1 GB/s and 2 ms of latency busy.
const LONG_WINDOW_BYTES: usize = 72 << 20;

/// The settings with which a bookie identifies itself and joins its cluster.
#[derive(Debug)]
pub(crate) struct ClusterSettings {
    pub(crate) identity: IdentitySettings,
    pub(crate) metadata: ServiceUri,
    /// The metadata path under which ledgers and bookies are registered.
    pub(crate) root: LedgersRoot,
    /// Whether the cluster has a `LAYOUT` node, which names the layout of its ledger metadata.
    pub(crate) layout: LayoutMode,
    /// The options for the connection to the metadata store.
    pub(crate) connect_options: ConnectOptions,
}

/// A missing key or an invalid combination of keys.
#[derive(Debug, Error)]
pub(crate) enum SettingsError {
    #[error(
        "metadataServiceUri is not set: expected for example zk+hierarchical://host:2181/ledgers, or metadata-store:memory:local to try a single bookie"
    )]
    NoMetadata,
    #[error("onlySecureClientsAllowed=true needs TLS: set tlsProviderFactoryClass and the certificate and key files")]
    SecureClientsWithoutTls,
    #[error("metadataServiceUri or zkServers is invalid")]
    Metadata(#[from] AddressError),
    #[error("metadataServiceUri names the root `{root}`: expected an absolute path other than `/`, such as /ledgers")]
    Root { root: String },
    #[error("bookiePort=0 needs allowEphemeralPorts=true and a bookieId, because the port changes with every start")]
    EphemeralPort,
    #[error("cannot read the password of a key store")]
    StorePassword(#[source] TlsError),
    #[error("{key} is not set, but tlsProviderFactoryClass enables TLS")]
    NoTlsFile { key: &'static str },
    #[error("cannot set up TLS for connections to other bookies")]
    RemoteTls(#[from] TlsError),
}

/// Builds the settings of compaction, which rewrites the log's segment files into the sorted tier, where entries are
/// sorted by ledger. `sort_immediately` is set if that tier is on other disks than the log; each segment is then moved
/// as soon as it is full.
pub(super) fn compaction(keys: &Keys, budget: &Budget, sort_immediately: bool) -> CompactionConfig {
    CompactionConfig {
        minor: PeriodicCompaction::from_keys(
            keys.minor_compaction_threshold.0,
            keys.minor_compaction_interval,
            keys.minor_compaction_max_time_ms,
        ),
        major: PeriodicCompaction::from_keys(
            keys.major_compaction_threshold.0,
            keys.major_compaction_interval,
            keys.major_compaction_max_time_ms,
        ),
        rate: keys.compaction_rate(),
        sort_immediately,
        when_full: keys.is_force_gc_allow_when_no_space,
        memory_bytes: budget.compaction,
        ..CompactionConfig::default()
    }
}

/// Builds the settings of the bookie port: threads, limits and certificates.
pub(super) fn wire(keys: &Keys, address: SocketAddr, budget: &Budget) -> Result<WireConfig, SettingsError> {
    let limit = |number: u32| hulse_config::limit(number).map(|number| number as usize);
    let defaults = WireConfig::default();
    let connection_bytes =
        (CONNECTION_BYTES_PER_JOURNAL * super::folders::journals(keys).len()).min(budget.requests / 4);
    Ok(WireConfig {
        address,
        io_threads: limit(keys.server_num_io_threads).unwrap_or(defaults.io_threads),
        max_frame_bytes: keys.netty_max_frame_size_bytes.0 as usize,
        max_adds_in_progress: limit(keys.max_adds_in_progress_limit),
        max_reads_in_progress: limit(keys.max_reads_in_progress_limit),
        max_pending_adds_per_thread: limit(keys.max_pending_adds_per_thread),
        max_pending_reads_per_thread: limit(keys.max_pending_reads_per_thread),
        read_threads: keys.num_read_worker_threads.0 as usize,
        urgent_read_threads: keys.num_high_priority_worker_threads.0 as usize,
        max_batch_read_bytes: keys.max_batch_read_size.0 as usize,
        request_bytes: budget.requests,
        answer_bytes: budget.responses,
        connection_bytes: connection_bytes.max(keys.netty_max_frame_size_bytes.0 as usize),
        max_connection_bytes: budget.requests - connection_bytes,
        tls: tls(keys)?,
        ..defaults
    })
}

/// Builds the settings for connections to other bookies. They use TLS if this bookie offers it, because all bookies of
/// a cluster share one configuration.
pub(crate) fn remote_config(keys: &Keys) -> Result<RemoteConfig, SettingsError> {
    let max_frame_bytes = RemoteConfig::default().max_frame_bytes.max(keys.netty_max_frame_size_bytes.0 as usize);
    let plaintext = RemoteConfig { max_frame_bytes, ..RemoteConfig::default() };
    if !uses_tls(keys)? || keys.rollout == hulse_config::Rollout::Listen {
        return Ok(plaintext);
    }
    let first = |keys: [&str; 2]| keys.into_iter().find_map(non_empty).map(PathBuf::from);
    let trusted = first([&keys.client_trust_store, &keys.tls_trust_store]);
    let files = RemoteTlsFiles {
        trusted: trusted.ok_or(SettingsError::NoTlsFile { key: "tlsTrustStore" })?,
        identity: first([&keys.client_key_store, &keys.tls_key_store]).and_then(|key| match keys.tls_key_store_type {
            StoreType::Pem => Some((non_empty(&keys.tls_certificate_path)?.into(), key)),
            StoreType::KeyStore => Some((key.clone(), key)),
        }),
    };
    Ok(RemoteConfig { tls: Some(files.open()?), ..plaintext })
}

/// Returns whether TLS is enabled, and if so reads the passwords of the key stores.
fn uses_tls(keys: &Keys) -> Result<bool, SettingsError> {
    let uses_tls = !keys.tls_provider_factory_class.is_empty();
    let stores = [
        (&keys.tls_key_store, &keys.tls_key_password_file),
        (&keys.tls_trust_store, &keys.tls_trust_password_file),
        (&keys.client_key_store, &keys.client_key_password_file),
        (&keys.client_trust_store, &keys.client_trust_password_file),
    ];
    for (store, password_file) in stores.into_iter().filter(|_| uses_tls) {
        tls::read_store_password(store, password_file).map_err(SettingsError::StorePassword)?;
    }
    Ok(uses_tls)
}

pub(super) fn tls(keys: &Keys) -> Result<Option<TlsConfig>, SettingsError> {
    if !uses_tls(keys)? {
        return if keys.only_secure_clients.0 == Some(true) {
            Err(SettingsError::SecureClientsWithoutTls)
        } else {
            Ok(None)
        };
    }
    let needed = |key, text: &str| match text {
        "" => Err(SettingsError::NoTlsFile { key }),
        path => Ok(PathBuf::from(path)),
    };
    Ok(Some(TlsConfig {
        certificates: match keys.tls_key_store_type {
            StoreType::Pem => needed("tlsCertificatePath", &keys.tls_certificate_path)?,
            StoreType::KeyStore => needed("tlsKeyStore", &keys.tls_key_store)?,
        },
        key: needed("tlsKeyStore", &keys.tls_key_store)?,
        trusted: non_empty(&keys.tls_trust_store).map(PathBuf::from),
        require_client_certificate: keys.tls_client_authentication,
        is_required: keys.only_secure_clients.0.unwrap_or(keys.tls_client_authentication),
        versions: keys.tls_protocols.clone(),
        ciphers: keys.tls_ciphers.clone(),
        refresh: hulse_config::limit(keys.tls_refresh_seconds).map(|seconds| Duration::from_secs(u64::from(seconds))),
    }))
}

/// The shares of `--memory-limit`, in bytes. The remainder is left for code, stacks and the allocator.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Budget {
    /// Adds in progress and half-read frames, over all connections.
    pub(super) requests: usize,
    /// `requests`, and the adds that the broker of a node has in progress.
    pub(crate) adds: usize,
    /// The longest commit.
    pub(super) commit: usize,
    /// Entries that were read and are not yet written to their sockets.
    pub(super) responses: usize,
    /// The buffers of the log's most recent commits, kept for the reads of tailing consumers.
    pub(super) recent: usize,
    /// Index tables of sealed segments.
    pub(super) indexes: usize,
    /// The parts of segments that the readers of interleaved ledgers share, or that were read ahead.
    pub(crate) read_ahead: usize,
    /// The buffers of compaction while it merges segments.
    pub(super) compaction: usize,
}

impl Budget {
    /// A node takes as much from other nodes as from its own broker, which has `publish_bytes`. Otherwise a replica is
    /// slower than its disk. The difference comes from the remainder of the node's limit.
    pub(crate) fn divide(limit: ByteSize, publish_bytes: usize) -> Self {
        let limit = limit.0 as usize;
        let requests = (limit / 4).max(publish_bytes.min(LONG_WINDOW_BYTES));
        Self {
            requests,
            adds: requests + publish_bytes,
            // A commit also comes from the remainder, so it does not grow with what `requests` takes from there.
            commit: bookie::BookieConfig::max_commit_for(limit / 4 + publish_bytes),
            responses: limit / 4,
            recent: limit / 8,
            indexes: limit / 16,
            read_ahead: limit / 32,
            compaction: limit / 16,
        }
    }
}

impl ClusterSettings {
    pub(crate) fn store(&self) -> crate::exposure::store::Store {
        crate::exposure::store::Store { address: self.metadata.store.clone(), options: self.connect_options.clone() }
    }

    pub(crate) fn from_keys(keys: &Keys) -> Result<ClusterSettings, SettingsError> {
        if keys.bookie_port == 0 && (!keys.allow_ephemeral_ports || keys.bookie_id.is_empty()) {
            return Err(SettingsError::EphemeralPort);
        }
        let metadata = metadata_of(keys)?;
        let root = LedgersRoot::new(&metadata.ledgers_root)
            .ok_or_else(|| SettingsError::Root { root: metadata.ledgers_root.clone() })?;
        Ok(ClusterSettings {
            identity: IdentitySettings {
                bookie_id: non_empty(&keys.bookie_id),
                advertised_address: non_empty(&keys.advertised_address),
                listening_interface: non_empty(&keys.listening_interface),
                use_host_name: keys.use_host_name_as_bookie_id,
                use_short_host_name: keys.use_short_host_name,
                allow_loopback: keys.allow_loopback,
            },
            layout: layout(&metadata),
            root,
            connect_options: ConnectOptions {
                session_timeout: Duration::from_millis(u64::from(keys.zk_timeout.0)),
                max_packet_bytes: keys.max_packet_bytes.0 as usize,
                config_path: non_empty(&keys.metadata_store_config_path).map(Into::into),
                private_nodes: keys.zk_enable_security,
                watch_scope: metadata::WatchScope::ON_DEMAND,
                ..ConnectOptions::default()
            },
            metadata,
        })
    }
}

fn non_empty(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

fn metadata_of(keys: &Keys) -> Result<ServiceUri, SettingsError> {
    if !keys.metadata_service_uri.is_empty() {
        return Ok(keys.metadata_service_uri.parse()?);
    }
    if keys.zk_servers.is_empty() {
        return Err(SettingsError::NoMetadata);
    }
    let root = Some(keys.zk_ledgers_root_path.as_str());
    Ok(ServiceUri::from_legacy(&keys.zk_servers, root, Some(&keys.ledger_manager_factory_class))?)
}

/// Only BookKeeper's native ZooKeeper driver maintains the `LAYOUT` node.
fn layout(metadata: &ServiceUri) -> LayoutMode {
    match (&metadata.store, metadata.ledger_manager) {
        (Address::ZooKeeper { chroot: None, .. }, manager) => LayoutMode::Maintained(match manager {
            metadata::LedgerManager::AsLayoutSays => None,
            metadata::LedgerManager::Flat => Some(LedgerManager::Flat),
            metadata::LedgerManager::Hierarchical => Some(LedgerManager::Hierarchical),
            metadata::LedgerManager::LongHierarchical => Some(LedgerManager::LongHierarchical),
        }),
        _ => LayoutMode::NotMaintained,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hulse_config::{ProcessKind, Values};

    fn site(sets: &[&str]) -> Result<ClusterSettings, String> {
        let sets: Vec<String> = sets.iter().map(|set| (*set).to_owned()).collect();
        let values = Values::collect(ProcessKind::Bookie, None, std::iter::empty(), &sets).unwrap();
        ClusterSettings::from_keys(&Keys::parse(&values).unwrap()).map_err(|error| error.to_string())
    }

    #[test]
    fn a_default_node_has_room_for_two_long_commits_from_one_connection() {
        let values = Values::collect(ProcessKind::Bookie, None, std::iter::empty(), &[]).unwrap();
        let broker = hulse_config::memory::Budget::divide(ByteSize(384 << 20));
        let budget = Budget::divide(ByteSize(128 << 20), broker.publish_buffer);
        let wire = wire(&Keys::parse(&values).unwrap(), WireConfig::default().address, &budget).unwrap();
        let windows = [wire.connection_bytes, wire.max_connection_bytes, wire.request_bytes];
        assert_eq!(windows.map(|bytes| bytes >> 20), [8, 64, 72]);
    }

    #[test]
    fn ledgers_root_and_layout_follow_the_metadata_keys() {
        let check = |sets: &[&str], root: &str, layout: LayoutMode| {
            let site = site(sets).unwrap();
            assert_eq!((site.root.as_str(), site.layout), (root, layout), "{sets:?}");
        };
        let hierarchical = LayoutMode::Maintained(Some(LedgerManager::Hierarchical));
        check(&["metadataServiceUri=zk+hierarchical://a:2181;b:2181/x/ledgers"], "/x/ledgers", hierarchical);
        check(&["metadataServiceUri=zk+null://a:2181/ledgers"], "/ledgers", LayoutMode::Maintained(None));
        check(&["metadataServiceUri=metadata-store:memory:local"], "/ledgers", LayoutMode::NotMaintained);
        check(&["zkServers=a:2181", "zkLedgersRootPath=/l"], "/l", LayoutMode::Maintained(None));
        let class = "ledgerManagerFactoryClass=org.apache.bookkeeper.meta.HierarchicalLedgerManagerFactory";
        check(&["zkServers=a:2181,b:2181", class], "/ledgers", hierarchical);
    }

    #[test]
    fn tls_requires_pem_files() {
        let tls = |sets: &[&str]| {
            let sets: Vec<String> = sets.iter().map(|set| (*set).to_owned()).collect();
            let values = Values::collect(ProcessKind::Bookie, None, std::iter::empty(), &sets).unwrap();
            super::tls(&Keys::parse(&values).unwrap()).map_err(|error| error.to_string())
        };
        let class = "tlsProviderFactoryClass=org.apache.bookkeeper.tls.TLSContextFactory";
        let (pem, certificate, key) = ("tlsKeyStoreType=PEM", "tlsCertificatePath=c.pem", "tlsKeyStore=k.pem");
        assert_eq!(tls(&[certificate, key]), Ok(None));
        assert_eq!(tls(&[class, "tlsKeyStore=k.jks"]).unwrap().unwrap().certificates, PathBuf::from("k.jks"));
        assert!(tls(&[class, pem, certificate]).unwrap_err().contains("tlsKeyStore is not set"));
        let config = tls(&[class, pem, certificate, key]).unwrap().unwrap();
        assert_eq!((config.certificates, config.trusted, config.refresh), ("c.pem".into(), None, None));
    }

    #[test]
    fn other_bookies_are_reached_with_tls_if_this_one_offers_it() {
        let remote = |sets: &[&str]| {
            let sets: Vec<String> = sets.iter().map(|set| (*set).to_owned()).collect();
            let values = Values::collect(ProcessKind::Bookie, None, std::iter::empty(), &sets).unwrap();
            remote_config(&Keys::parse(&values).unwrap()).map_err(|error| cli_tools::chain(&error))
        };
        let (class, pem) =
            ("tlsProviderFactoryClass=org.apache.bookkeeper.tls.TLSContextFactory", "tlsKeyStoreType=PEM");
        assert!(remote(&["tlsTrustStore=/none/ca.pem"]).unwrap().tls.is_none());
        assert!(remote(&[class, pem]).unwrap_err().contains("tlsTrustStore is not set"));
        assert!(remote(&[class, "tlsTrustStorePasswordPath=/none/p"]).unwrap_err().contains("`/none/p`"));
        for (sets, expected) in [
            (&[class, pem, "tlsTrustStore=/none/ca.pem"][..], "/none/ca.pem"),
            (&[class, pem, "tlsTrustStore=/none/ca.pem", "clientTrustStore=/none/others.pem"], "/none/others.pem"),
        ] {
            let refused = remote(sets).unwrap_err();
            assert!(refused.contains(expected), "{refused}");
        }
    }

    #[test]
    fn invalid_combinations_are_rejected() {
        for (sets, expected) in [
            (&[][..], "metadataServiceUri is not set"),
            (&["metadataServiceUri=zk://a:2181"], "is invalid"),
            (&["metadataServiceUri=metadata-store:memory:x", "bookiePort=0"], "allowEphemeralPorts"),
            (&["metadataServiceUri=metadata-store:memory:x", "bookiePort=0", "allowEphemeralPorts=true"], "bookieId"),
        ] {
            let error = site(sets).unwrap_err();
            assert!(error.contains(expected), "{sets:?}: {error}");
        }
    }
}
