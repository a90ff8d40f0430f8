//! The keys of `hulse bookie`, named as in BookKeeper's `bookkeeper.conf`.
//!
//! A bookie appends all entries to its log, which consists of files called segments. Compaction rewrites segments to
//! free the space of deleted ledgers.

use super::table::{AtLeastOne, Host, Optional, Parse, Threshold, keys};
use super::tls_keys::OptionalBool;

/// A comma-separated list of directories.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Folders(pub Vec<String>);

impl Parse for Folders {
    const EXPECTED: &'static str = "directories, separated by commas";
    fn parse(text: &str) -> Option<Self> {
        if text.is_empty() {
            return Some(Self(Vec::new()));
        }
        let folders: Vec<String> = text.split(',').map(|folder| folder.trim().to_owned()).collect();
        // The bookie's cookie, its stored identity record, uses tabs to separate directories, so a path must not
        // contain one.
        let is_fine = |folder: &String| !folder.is_empty() && !folder.contains('\t');
        folders.iter().all(is_fine).then_some(Self(folders))
    }
}

/// A fraction from 0 to 1.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Fraction(pub f64);

impl Parse for Fraction {
    const EXPECTED: &'static str = "a fraction from 0 to 1";
    fn parse(text: &str) -> Option<Self> {
        text.parse().ok().filter(|share| (0.0..=1.0).contains(share)).map(Self)
    }
}

/// A fraction from 0 to 1, or `None` if the value is empty.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct OptionalFraction(pub Option<f64>);

impl Parse for OptionalFraction {
    const EXPECTED: &'static str = "a fraction from 0 to 1, or an empty value";
    fn parse(text: &str) -> Option<Self> {
        if text.is_empty() { Some(Self(None)) } else { Fraction::parse(text).map(|share| Self(Some(share.0))) }
    }
}

/// An amount of disk space in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bytes(pub u64);

impl Parse for Bytes {
    const EXPECTED: &'static str = "a whole number of bytes";
    fn parse(text: &str) -> Option<Self> {
        text.parse().ok().map(Self)
    }
}

/// A positive number in the key's unit, or `None` for 0 or less, which disables the feature.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Interval(pub Option<u64>);

impl Parse for Interval {
    const EXPECTED: &'static str = "a whole number, 0 or less to disable";
    fn parse(text: &str) -> Option<Self> {
        text.parse::<i64>().ok().map(|ms| Self(u64::try_from(ms).ok().filter(|ms| *ms > 0)))
    }
}

/// A value of [`bookie::ScrubConfig::bytes_per_second`], which is 0 if the key is empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScrubRate(pub u32);

impl Parse for ScrubRate {
    const EXPECTED: &'static str = "a whole number from 1 to 4294967295, or an empty value";
    fn parse(text: &str) -> Option<Self> {
        if text.is_empty() { Some(Self(0)) } else { AtLeastOne::parse(text).map(|rate| Self(rate.0)) }
    }
}

/// The ensemble placement policy, configured by the name of BookKeeper's Java class.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PolicyClass {
    Random,
    RackAware,
    RegionAware,
    ZoneAware,
}

impl Parse for PolicyClass {
    const EXPECTED: &'static str = "RackawareEnsemblePlacementPolicy, RegionAwareEnsemblePlacementPolicy, \
         ZoneawareEnsemblePlacementPolicy or DefaultEnsemblePlacementPolicy, all in the package org.apache.bookkeeper.client";
    fn parse(text: &str) -> Option<Self> {
        match text.strip_prefix("org.apache.bookkeeper.client.").unwrap_or(text) {
            "RackawareEnsemblePlacementPolicy" => Some(Self::RackAware),
            "RegionAwareEnsemblePlacementPolicy" => Some(Self::RegionAware),
            "ZoneawareEnsemblePlacementPolicy" => Some(Self::ZoneAware),
            "DefaultEnsemblePlacementPolicy" => Some(Self::Random),
            _ => None,
        }
    }
}

keys! {
    /// The keys that `hulse bookie` uses.
    Bookie;
    "bookiePort" bookie_port: u16 = "3181", "port", "Port on which the bookie serves BookKeeper clients. 0 picks a free port and requires allowEphemeralPorts.";
    "allowEphemeralPorts" allow_ephemeral_ports: bool = "false", "", "Allow bookiePort=0. Requires bookieId, because the port changes with every start.";
    "bookieId" bookie_id: String = "", "id", "Permanent id of this bookie, made of letters, digits and the characters -.:_ only. If empty, the id is the bookie's address and port, which then must not change, except on a node.";
    "advertisedAddress" advertised_address: Host = "", "host", "Host name or IP address that the bookie advertises to clients. If empty, the address of listeningInterface is used, or else the address of this machine's host name.";
    "listeningInterface" listening_interface: String = "", "interface", "Network interface on which the bookie listens, for example eth0. If empty, it listens on all interfaces.";
    "useHostNameAsBookieID" use_host_name_as_bookie_id: bool = "false", "", "Build the bookie id from the host name of the bookie's address instead of the IP address.";
    "useShortHostName" use_short_host_name: bool = "false", "", "With useHostNameAsBookieID, use only the part of the host name before the first dot.";
    "allowLoopback" allow_loopback: bool = "false", "", "Allow the bookie to advertise a loopback address. This works only if all clients run on the same machine.";
    "metadataServiceUri" metadata_service_uri: String = "", "uri", "URI of the cluster's metadata store, such as zk+hierarchical://host:2181;host:2181/ledgers, metadata-store:zk:host:2181 or metadata-store:etcd:http://host:2379. Use metadata-store:memory:local to try out a single bookie.";
    "zkServers" zk_servers: String = "", "host:port,…", "ZooKeeper servers that hold the cluster's metadata. Legacy form of metadataServiceUri, used only if that key is empty.";
    "zkLedgersRootPath" zk_ledgers_root_path: String = "/ledgers", "path", "ZooKeeper path under which ledger metadata is stored. Used only with zkServers.";
    "ledgerManagerFactoryClass" ledger_manager_factory_class: String = "", "class", "Ledger manager class, which determines the layout of the ledger metadata tree. Used only with zkServers. If empty, the layout is read from the cluster's LAYOUT node.";
    "bookieAwaitAllReplicasAfterCrash" awaits_all_replicas: bool = "false", "", "After a crash, compare each open ledger with all its replicas, however long one of them is down. No reverted disk then loses an entry, but after a power loss, topics wait for every machine. Not in BookKeeper.";
    "zkTimeout" zk_timeout: AtLeastOne = "10000", "ms", "Metadata session timeout: how long the bookie stays registered without contact to the metadata store, and how long a starting bookie waits for its previous registration to expire.";
    "etcdCompactionEnabled" etcd_compaction: OptionalBool = "", "", "Whether to compact the history of an etcd that is the metadata store, and to defragment it when it is full. If empty, this is done only while etcd has no keys of other programs.";
    "metadataStoreConfigPath" metadata_store_config_path: String = "", "file", "File with the TLS certificates and credentials for the metadata store: YAML for etcd, client properties for ZooKeeper.";
    "zkEnableSecurity" zk_enable_security: bool = "false", "", "Create ZooKeeper nodes with an ACL that admits only clients authenticated with the same identity as this process.";
    "jute.maxbuffer" max_packet_bytes: AtLeastOne = "10485760", "bytes", "Maximum size of a request to ZooKeeper, including the value that it writes. ZooKeeper servers have their own limit of the same name, 1048575 by default.";
    "journalDirectories" journal_directories: Folders = "", "folders", "Directories for the bookie's log, one per disk. If empty, journalDirectory is used.";
    "journalDirectory" journal_directory: Folders = "data/bookkeeper/journal", "folder", "Directory for the bookie's log. Legacy form of journalDirectories, used only if that key is empty.";
    "ledgerDirectories" ledger_directories: Folders = "data/bookkeeper/ledgers", "folders", "Directories for long-term storage. Compaction rewrites entries from the journal directories into them, sorted by ledger. If they are on other disks than the journal directories, every segment is moved there as soon as it is full.";
    "indexDirectories" index_directories: Folders = "", "folders", "Index directories, which are only recorded in the bookie's cookie: Hulse stores indexes next to the entries. If empty, they are the same as ledgerDirectories.";
    "allowStorageExpansion" allow_storage_expansion: bool = "false", "", "Allow adding journal and ledger directories to those that the bookie was started with before.";
    "allowMultipleDirsUnderSameDiskPartition" allow_folders_on_same_disk: bool = "true", "", "Allow several journal directories or several ledger directories on the same file system.";
    "httpServerEnabled" http_server_enabled: bool = "false", "", "Serve the bookie's HTTP admin API.";
    "httpServerPort" http_server_port: u16 = "8080", "port", "Port of the bookie's HTTP admin API and metrics.";
    "httpAllowedOrigins" allowed_origins: super::limit_keys::Sites = "", "", "Comma-separated origins (https://app.example.com) and host names that may use the HTTP and WebSocket ports on loopback without authentication, besides those of this machine. * allows all. Not in Pulsar.";
    "httpServerTlsEnable" http_server_tls: bool = "false", "", "Serve the bookie's admin API over HTTPS only.";
    "httpServerKeyStorePath" http_server_identity: String = "", "file", "Key store or PEM file with the certificate and private key for the bookie's HTTPS admin API.";
    "httpServerKeyStorePassword" http_key_password: String = "", "", "Password of httpServerKeyStorePath, if that is a key store.";
    "httpServerTrustStorePassword" http_trust_password: String = "", "", "Password of httpServerTrustStorePath, if that is a key store.";
    "httpServerTrustStorePath" http_server_trusted: String = "", "file", "PEM file with the CA certificates that verify clients of the bookie's HTTPS admin API (mTLS). If empty, any client may connect.";
    "httpServerHost" http_server_host: Host = "0.0.0.0", "address", "Address on which the bookie's HTTP admin API listens.";
    "gcWaitTime" gc_wait_time: Interval = "600000", "ms", "Interval between garbage collection runs, which look for deleted ledgers. 0 disables them.";
    "gcOverreplicatedLedgerWaitTime" gc_overreplicated_ledger_wait_time: Interval = "86400000", "ms", "Interval between searches for over-replicated ledgers: closed ledgers whose metadata no longer lists this bookie. 0 disables them.";
    "gcMetadataOpRateLimit" gc_metadata_op_rate_limit: AtLeastOne = "1000", "1/s", "Rate limit for the metadata reads of garbage collection.";
    "gcMaxShareOfLedgersAtOnce" gc_max_share_of_ledgers_at_once: Fraction = "1.0", "share", "Maximum fraction of this bookie's ledgers that one garbage collection run may delete. A run that would delete more deletes nothing and logs an error; up to 100 ledgers are always allowed. Not in BookKeeper.";
    "minorCompactionThreshold" minor_compaction_threshold: Threshold = "0.2", "share", "Minor compaction rewrites segments whose fraction of live bytes is below this value. 0 disables minor compaction.";
    "minorCompactionInterval" minor_compaction_interval: i64 = "3600", "s", "Interval between minor compactions. 0 or less disables them.";
    "minorCompactionMaxTimeMillis" minor_compaction_max_time_ms: i64 = "-1", "ms", "Time after which a running minor compaction starts no further merges. -1 means no limit.";
    "majorCompactionThreshold" major_compaction_threshold: Threshold = "0.8", "share", "Major compaction rewrites segments whose fraction of live bytes is below this value. 0 disables major compaction. While disk space is short, segments below 0.9 are merged, unless this value is below 0.5, the interval is longer than a day, or a time limit is set.";
    "majorCompactionInterval" major_compaction_interval: i64 = "86400", "s", "Interval between major compactions. 0 or less disables them.";
    "majorCompactionMaxTimeMillis" major_compaction_max_time_ms: i64 = "-1", "ms", "Time after which a running major compaction starts no further merges. -1 means no limit.";
    "isThrottleByBytes" is_throttle_by_bytes: bool = "false", "", "Throttle segment compaction by compactionRateByBytes instead of compactionRateByEntries.";
    "compactionRateByEntries" compaction_rate_by_entries: Optional = "", "1/s", "Rate limit for segment compaction in entries per second, used if isThrottleByBytes is false. 0 means no limit. It also limits sorting. If empty, compaction gets a share of the disk that grows as the disk fills. BookKeeper's default is 1000.";
    "compactionRateByBytes" compaction_rate_by_bytes: u32 = "1000000", "bytes/s", "Rate limit for segment compaction in bytes per second, used if isThrottleByBytes is true. 0 means no limit.";
    "isForceGCAllowWhenNoSpace" is_force_gc_allow_when_no_space: bool = "true", "", "Keep compacting segments while the disk is full, using the space that is kept free for that. If false, writes resume only when whole segments are dead. BookKeeper's default is false.";
    "readOnlyModeEnabled" read_only_mode_enabled: bool = "true", "", "Keep serving reads when the bookie cannot accept writes. If false, the bookie shuts down instead.";
    "forceReadOnlyBookie" force_read_only_bookie: bool = "false", "", "Always run the bookie in read-only mode.";
    "diskUsageThreshold" disk_usage_threshold: Fraction = "0.95", "share", "Disk usage above which a directory accepts no more entries. If all directories are above it, the bookie becomes read-only.";
    "diskUsageLwmThreshold" disk_usage_lwm_threshold: OptionalFraction = "", "share", "Disk usage below which a full disk accepts entries again (low-water mark). If empty, diskUsageThreshold is used.";
    "diskUsageWarnThreshold" disk_usage_warn_threshold: Fraction = "0.90", "share", "Disk usage above which a disk is reported as nearly full.";
    "minUsableSizeForHighPriorityWrites" min_usable_size_for_high_priority_writes: Bytes = "1288490188", "bytes", "Minimum free disk space at which a read-only bookie still accepts the copies of auto-recovery. Adds with the high-priority flag, such as those of ledger recovery, use the reserve of the log instead.";
    "readOnlyModeOnAnyDiskFullEnabled" read_only_mode_on_any_disk_full: bool = "false", "", "Make the whole bookie read-only as soon as any one of its disks is full.";
    "diskCheckInterval" disk_check_interval: AtLeastOne = "10000", "ms", "Interval between checks of the disk usage.";
    "diskLevelingMargin" disk_leveling_margin: Fraction = "0.08", "share", "Difference in usage between two disks above which a `hulse node` moves closed ledgers to the emptier one. 0 keeps all of its ledgers where they are.";
    "localScrubInterval" local_scrub_interval: Interval = "604800", "s", "Interval between the starts of two scrub passes, which check all stored records for corruption. 0 disables scrubbing, which is BookKeeper's default.";
    "localScrubBytesPerSecond" local_scrub_bytes_per_second: ScrubRate = "", "bytes/s", "Rate limit for the background check (scrub) that reads all stored data to detect corruption, per disk. If empty, it is 5 MB/s, or as much more as a pass needs to end within a week or a longer localScrubInterval. Not in BookKeeper.";
    "autoRecoveryDaemonEnabled" auto_recovery_daemon_enabled: bool = "false", "", "Run auto-recovery inside the bookie process. Auto-recovery replaces a lost bookie in all of its ledgers.";
    "lostBookieRecoveryDelay" lost_bookie_recovery_delay: u32 = "0", "s", "Time for which a single bookie may be unavailable before its ledgers are re-replicated. Applies only if the cluster has no stored value yet (see `hulse shell lostbookierecoverydelay`). If neither is set, a node that has stopped cleanly gets 300.";
    "auditorPeriodicBookieCheckInterval" auditor_periodic_bookie_check_interval: Interval = "86400", "s", "Interval between the auditor's checks of which bookies the ledgers refer to. With 0, the check runs only when a bookie is lost.";
    "auditorPeriodicCheckInterval" auditor_periodic_check_interval: Interval = "604800", "s", "Interval between the auditor's checks that the first and last entries of all ledgers are on the expected bookies. 0 disables them.";
    "auditorPeriodicPlacementPolicyCheckInterval" auditor_placement_check_interval: Interval = "0", "s", "Interval between the auditor's searches for closed ledgers whose replica placement violates ensemblePlacementPolicy. 0 disables them.";
    "repairedPlacementPolicyNotAdheringBookieEnabled" repairs_placement: bool = "false", "", "Move the replicas of ledgers that the auditor finds in violation of ensemblePlacementPolicy.";
    "auditorReplicasCheckInterval" auditor_replicas_check_interval: Interval = "0", "s", "Interval between the auditor's checks, based on the bookies' entry lists, that every entry of a closed ledger has all its replicas. Missing replicas are reported. 0 disables the checks.";
    "ensemblePlacementPolicy" placement_policy: PolicyClass = "org.apache.bookkeeper.client.RackawareEnsemblePlacementPolicy", "class", "Policy by which auto-recovery places replicas. RackawareEnsemblePlacementPolicy, RegionAwareEnsemblePlacementPolicy and ZoneawareEnsemblePlacementPolicy spread them over the locations in the metadata node /bookies; DefaultEnsemblePlacementPolicy uses any bookie.";
    "minNumRacksPerWriteQuorum" min_racks: AtLeastOne = "2", "racks", "Number of racks over which auto-recovery spreads the replicas of an entry, if possible.";
    "enforceMinNumRacksPerWriteQuorum" enforces_min_racks: bool = "false", "", "Make auto-recovery copy nothing rather than leave an entry in fewer racks than minNumRacksPerWriteQuorum.";
    "reppMinimumRegionsForDurability" durable_regions: u32 = "0", "regions", "With 2 or more and RegionAwareEnsemblePlacementPolicy, auto-recovery keeps every ack quorum of a ledger in that many regions, and copies nothing otherwise. Set it as on the brokers.";
    "minNumZonesPerWriteQuorum" min_zones: AtLeastOne = "2", "zones", "Minimum number of zones over which auto-recovery spreads the replicas of an entry with ZoneawareEnsemblePlacementPolicy, if possible.";
    "desiredNumZonesPerWriteQuorum" desired_zones: AtLeastOne = "3", "zones", "Preferred number of zones over which auto-recovery spreads the replicas of an entry with ZoneawareEnsemblePlacementPolicy.";
    "enforceStrictZoneawarePlacement" enforces_zones: bool = "true", "", "Make auto-recovery copy nothing rather than leave an entry in fewer zones than minNumZonesPerWriteQuorum.";
    "openLedgerRereplicationGracePeriod" open_ledger_rereplication_grace_period: u32 = "30000", "ms", "Time that auto-recovery gives the writer of an open ledger to replace a lost bookie before it closes the ledger.";
    "rereplicationEntryBatchSize" rereplication_entry_batch_size: AtLeastOne = "1000", "entries", "Maximum number of entries that auto-recovery copies at once. A batch also ends at 256 KiB, or at ten entries if they are larger.";
    "replicationRateByBytes" replication_rate_by_bytes: Interval = "-1", "bytes/s", "Rate limit for the data that each replication worker copies. 0 or less means no limit. In any case, a worker takes at most three quarters of a bookie's time.";
    "rwRereplicateBackoffMs" rw_rereplicate_backoff_ms: AtLeastOne = "5000", "ms", "Initial backoff after auto-recovery fails to replicate a ledger. It doubles with each further failure, up to lockReleaseOfFailedLedgerGracePeriod.";
    "lockReleaseOfFailedLedgerGracePeriod" lock_release_of_failed_ledger_grace_period: u32 = "300000", "ms", "Maximum backoff after auto-recovery repeatedly fails to replicate a ledger.";
    "storeSystemTimeAsLedgerUnderreplicatedMarkTime" under_replicated_mark_times: bool = "true", "", "Store the creation time in the under-replication marker of a ledger.";
    "nettyMaxFrameSizeBytes" netty_max_frame_size_bytes: AtLeastOne = "5253120", "bytes", "Maximum size of a request to the bookie, including its length prefix.";
    "maxBatchReadSize" max_batch_read_size: AtLeastOne = "5242880", "bytes", "Maximum size of the response to a batch read. The first entry is returned even if it is larger.";
    "maxAddsInProgressLimit" max_adds_in_progress_limit: u32 = "0", "adds", "Number of adds waiting for their commit at which the bookie stops reading from all connections. With 0, only the memory limit applies.";
    "maxReadsInProgressLimit" max_reads_in_progress_limit: u32 = "0", "reads", "Number of reads in progress at which the bookie stops reading from all connections. With 0, only the memory limit applies.";
    "maxPendingAddRequestsPerThread" max_pending_adds_per_thread: u32 = "10000", "adds", "Maximum number of pending adds per I/O thread. Further adds fail with a too-many-requests error. 0 means no limit.";
    "maxPendingReadRequestsPerThread" max_pending_reads_per_thread: u32 = "10000", "reads", "Maximum number of reads waiting for the disk, per thread. Further reads fail with a too-many-requests error. 0 means no limit.";
    "journalCommitOnIoThreads" commit_on_io_threads: bool = "true", "", "Let an otherwise idle I/O thread write and fsync a small commit itself, as long as fsyncs take less than a millisecond and there is one journal directory. If false, I/O threads never wait for the disk. Not in BookKeeper.";
    "journalMaxGroupWaitMSec" max_group_wait_ms: f64 = "1", "ms", "Longest time for which a fast stream of small entries waits to share a block of the log. A lone entry never waits. More than 1 counts as 1, and 0 gives the lowest latency but writes more.";
    "journalPrefillSegments" prefill_segments: bool = "true", "", "Write zeros ahead of the commits in a new segment of the log while less than 32 MB/s arrive, if that measurably makes each fsync cheaper. It writes those bytes twice. Reused segments need none. Not in BookKeeper.";
    "serverNumIOThreads" server_num_io_threads: u32 = "0", "threads", "Number of I/O threads that serve the bookie's connections. 0 means one per core (BookKeeper uses two per core).";
    "numReadWorkerThreads" num_read_worker_threads: AtLeastOne = "8", "threads", "Number of threads for the bookie's disk reads. On a node, the broker has as many again for each disk.";
    "numHighPriorityWorkerThreads" num_high_priority_worker_threads: AtLeastOne = "8", "threads", "Number of threads for the disk reads of fencing, ledger recovery and other high-priority requests.";
    "securityDirectory" security_directory: String = "", "directory", "Directory with cert.pem, key.pem and optionally ca.pem. It changes the defaults of the TLS keys, so that the bookie port requires TLS. It also turns bookieAuthenticationEnabled on. Not in BookKeeper.";
    "securityRollout" rollout: super::Rollout = "", "step", "The step in which securityDirectory is applied to a running cluster, with one round of restarts for each. `listen` opens the TLS ports beside the others. `connect` also uses TLS and tokens between servers. Both leave authentication off. Empty is the last step. Not in BookKeeper.";
    "tlsProviderFactoryClass" tls_provider_factory_class: String = "", "class", "Set to org.apache.bookkeeper.tls.TLSContextFactory to let clients upgrade their bookie connections to TLS. If empty, TLS is disabled.";
    "tlsKeyStoreType" tls_key_store_type: super::StoreType = "JKS", "type", "Format of the bookie's TLS key and certificate: PEM, JKS or PKCS12. A key store holds both, so tlsCertificatePath is not needed.";
    "tlsCertificatePath" tls_certificate_path: String = "", "file", "PEM file with the bookie's TLS certificate, followed by its intermediate CA certificates.";
    "tlsKeyStore" tls_key_store: String = "", "file", "The bookie's key store, or a PEM file with its unencrypted TLS private key.";
    "tlsTrustStore" tls_trust_store: String = "", "file", "PEM file with the CA certificates that verify the TLS certificates of the bookie's clients.";
    "clientTrustStore" client_trust_store: String = "", "file", "PEM file with the CA certificates that verify other bookies. Auto-recovery and the admin API connect to them over TLS if tlsProviderFactoryClass is set. If empty, tlsTrustStore is used.";
    "clientKeyStore" client_key_store: String = "", "file", "File with the TLS private key for connections to other bookies that require a client certificate. If empty, tlsKeyStore is used.";
    "tlsKeyStorePasswordPath" tls_key_password_file: String = "", "file", "File with the password of tlsKeyStore, if that is a key store.";
    "tlsTrustStorePasswordPath" tls_trust_password_file: String = "", "file", "File with the password of tlsTrustStore, if that is a key store.";
    "clientKeyStorePasswordPath" client_key_password_file: String = "", "file", "File with the password of clientKeyStore, if that is a key store.";
    "clientTrustStorePasswordPath" client_trust_password_file: String = "", "file", "File with the password of clientTrustStore, if that is a key store.";
    "tlsClientAuthentication" tls_client_authentication: bool = "false", "", "Reject clients that have no certificate issued by a CA in tlsTrustStore (mTLS).";
    "bookieAuthenticationEnabled" authenticates_clients: OptionalBool = "", "", "Admit to the bookie port only Hulse's servers and tools that can read the metadata store, and clients that tlsClientAuthentication has verified. The HTTP ports then need a token of `hulse shell httptoken`. If empty, this is on from when a broker of the cluster has authentication, or a bookie has started with true or with securityDirectory. Not in BookKeeper.";
    "authenticateMetricsEndpoint" guards_metrics: OptionalBool = "", "", "While the bookie authenticates its clients, /metrics needs a token of `hulse shell httptoken`, unless this is false. Not in BookKeeper.";
    "onlySecureClientsAllowed" only_secure_clients: OptionalBool = "", "", "Reject clients that do not upgrade their connection to TLS. If empty, the value of tlsClientAuthentication is used. Not in BookKeeper.";
    "tlsEnabledProtocols" tls_protocols: String = "", "", "Comma-separated TLS versions that the bookie port accepts: TLSv1.3, TLSv1.2. If empty, both are accepted.";
    "tlsEnabledCipherSuites" tls_ciphers: String = "", "", "Comma-separated TLS cipher suites that the bookie port accepts. If empty, all without known weaknesses are accepted.";
    "tlsCertFilesRefreshDurationSeconds" tls_refresh_seconds: u32 = "0", "s", "Interval between checks for changes to the bookie's TLS certificate and key files. 0 stands for one second.";
    "statsProviderClass" stats_provider_class: String = "", "class", "Set to org.apache.bookkeeper.stats.prometheus.PrometheusMetricsProvider to serve Prometheus metrics on a separate port. With httpServerEnabled, metrics are served on the admin port instead.";
    "prometheusStatsHttpEnable" prometheus_stats_http_enable: bool = "true", "", "Open the separate Prometheus metrics port that statsProviderClass asks for. If false, that port stays closed.";
    "prometheusStatsHttpAddress" prometheus_stats_http_address: Host = "0.0.0.0", "address", "Address on which the separate Prometheus metrics port listens.";
    "prometheusStatsHttpPort" prometheus_stats_http_port: u16 = "8000", "port", "Number of the separate Prometheus metrics port (see statsProviderClass).";
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Values;

    #[test]
    fn every_default_is_allowed() {
        let keys = Bookie::parse(&Values::default()).unwrap();
        assert_eq!(keys.journal_directory.0, ["data/bookkeeper/journal"]);
        assert!(Bookie::is_known("metadataServiceUri"));
    }

    #[test]
    fn value_types_accept_only_valid_text() {
        assert_eq!(Folders::parse("/a, /b"), Some(Folders(vec!["/a".to_owned(), "/b".to_owned()])));
        assert_eq!((Folders::parse("/a,,/b"), Folders::parse("/a\t/b")), (None, None));
        assert_eq!(
            (Fraction::parse("0.95"), Fraction::parse("95"), Fraction::parse("NaN")),
            (Some(Fraction(0.95)), None, None)
        );
        let package = "org.apache.bookkeeper.client.";
        let policy = |package: &str, name: &str| PolicyClass::parse(&format!("{package}{name}EnsemblePlacementPolicy"));
        assert_eq!(policy(package, "RegionAware"), Some(PolicyClass::RegionAware));
        assert_eq!((policy("", "Default"), policy("org.example.", "Default")), (Some(PolicyClass::Random), None));
        assert_eq!(Interval::parse("-1"), Some(Interval(None)));
        assert_eq!(Interval::parse("900000"), Some(Interval(Some(900_000))));
    }
}
