//! The keys of `hulse bookie`, as in the original's bookkeeper.conf.

use super::table::{AtLeastOne, Host, Parse, Threshold, keys};
use super::tls_keys::Switch;

/// Folders, separated by commas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Folders(pub Vec<String>);

impl Parse for Folders {
    const EXPECTED: &'static str = "folders, separated by commas";
    fn parse(text: &str) -> Option<Self> {
        if text.is_empty() {
            return Some(Self(Vec::new()));
        }
        let folders: Vec<String> = text.split(',').map(|folder| folder.trim().to_owned()).collect();
        // Cookies separate folders by tabs.
        let is_fine = |folder: &String| !folder.is_empty() && !folder.contains('\t');
        folders.iter().all(is_fine).then_some(Self(folders))
    }
}

/// A part of a whole.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Share(pub f64);

impl Parse for Share {
    const EXPECTED: &'static str = "a share from 0 to 1";
    fn parse(text: &str) -> Option<Self> {
        text.parse().ok().filter(|share| (0.0..=1.0).contains(share)).map(Self)
    }
}

/// A share that may be left out.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct OptionalShare(pub Option<f64>);

impl Parse for OptionalShare {
    const EXPECTED: &'static str = "a share from 0 to 1, or nothing";
    fn parse(text: &str) -> Option<Self> {
        if text.is_empty() { Some(Self(None)) } else { Share::parse(text).map(|share| Self(Some(share.0))) }
    }
}

/// An amount of disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bytes(pub u64);

impl Parse for Bytes {
    const EXPECTED: &'static str = "a whole number of bytes";
    fn parse(text: &str) -> Option<Self> {
        text.parse().ok().map(Self)
    }
}

/// In the key's unit; 0 or less turns something off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Interval(pub Option<u64>);

impl Parse for Interval {
    const EXPECTED: &'static str = "a whole number; 0 or less: never";
    fn parse(text: &str) -> Option<Self> {
        text.parse::<i64>().ok().map(|ms| Self(u64::try_from(ms).ok().filter(|ms| *ms > 0)))
    }
}

/// How replicas are spread, by the name of the original's class.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PolicyClass {
    Random,
    RackAware,
    RegionAware,
    ZoneAware,
}

impl Parse for PolicyClass {
    const EXPECTED: &'static str = "RackawareEnsemblePlacementPolicy, RegionAwareEnsemblePlacementPolicy, \
         ZoneawareEnsemblePlacementPolicy or DefaultEnsemblePlacementPolicy, all of org.apache.bookkeeper.client";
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
    /// Every key that `hulse bookie` acts on.
    Bookie;
    "bookiePort" bookie_port: u16 = "3181", "port", "where clients of ledgers connect to; 0 takes a free port (with allowEphemeralPorts)";
    "allowEphemeralPorts" allow_ephemeral_ports: bool = "false", "", "bookiePort may be 0; needs a bookieId, because the port is another one after each start";
    "bookieId" bookie_id: String = "", "id", "name of this bookie for ever: letters, digits and -.:_; empty: its address and port, which must not change then";
    "advertisedAddress" advertised_address: Host = "", "host", "what clients are told; empty: the address of listeningInterface, or of this host's name";
    "listeningInterface" listening_interface: String = "", "interface", "listen only there, for example eth0; empty: everywhere";
    "useHostNameAsBookieID" use_host_name_as_bookie_id: bool = "false", "", "the id is made of the name of the address";
    "useShortHostName" use_short_host_name: bool = "false", "", "of that name only what stands before the first dot";
    "allowLoopback" allow_loopback: bool = "false", "", "the bookie may be known by a loopback address: all clients are on this machine";
    "metadataServiceUri" metadata_service_uri: String = "", "uri", "where the cluster's metadata is: zk+hierarchical://host:2181;host:2181/ledgers, metadata-store:zk:host:2181, metadata-store:etcd:http://host:2379; metadata-store:memory:local to try it alone";
    "zkServers" zk_servers: String = "", "host:port,…", "older form of the same, if metadataServiceUri is empty";
    "zkLedgersRootPath" zk_ledgers_root_path: String = "/ledgers", "path", "belongs to zkServers";
    "ledgerManagerFactoryClass" ledger_manager_factory_class: String = "", "class", "belongs to zkServers: layout of the tree of ledgers; empty: what the cluster's LAYOUT says";
    "zkTimeout" zk_timeout: AtLeastOne = "10000", "ms", "metadata session: how long this bookie stays listed without a word, and how long a start waits for its former registration to go";
    "metadataStoreConfigPath" metadata_store_config_path: String = "", "file", "certificates and login for the metadata store: YAML for etcd, the properties of its client for ZooKeeper";
    "zkEnableSecurity" zk_enable_security: bool = "false", "", "new nodes of ZooKeeper are only for those who log in as this process does";
    "jute.maxbuffer" max_packet_bytes: AtLeastOne = "10485760", "bytes", "that a request to ZooKeeper may have, with the value that it writes; the servers have a limit of the same name, by default of 1048575";
    "journalDirectories" journal_directories: Folders = "", "folders", "the log, one folder for each disk; empty: journalDirectory";
    "journalDirectory" journal_directory: Folders = "data/bookkeeper/journal", "folder", "older form of the same";
    "ledgerDirectories" ledger_directories: Folders = "data/bookkeeper/ledgers", "folders", "where compaction puts the log's entries, sorted; on other disks than the journal folders: every segment, as soon as it is full";
    "indexDirectories" index_directories: Folders = "", "folders", "belong to the bookie's cookie only: indexes lie beside the entries; empty: as ledgerDirectories";
    "allowStorageExpansion" allow_storage_expansion: bool = "false", "", "ledger folders may be added to those of former starts";
    "allowMultipleDirsUnderSameDiskPartition" allow_folders_on_same_disk: bool = "true", "", "several journal or ledger folders may lie on one file system";
    "httpServerEnabled" http_server_enabled: bool = "false", "", "admin pages over HTTP";
    "httpServerPort" http_server_port: u16 = "8080", "port", "of the admin pages and metrics";
    "httpServerTlsEnable" http_server_tls: bool = "false", "", "the admin pages are served over HTTPS only";
    "httpServerKeyStorePath" http_server_identity: String = "", "file", "certificate and private key for them, in one PEM file (the original: a key store)";
    "httpServerTrustStorePath" http_server_trusted: String = "", "file", "authorities of those who may read them, in PEM; empty: everybody may";
    "httpServerHost" http_server_host: Host = "0.0.0.0", "address", "where the admin pages listen; they have no authentication";
    "gcWaitTime" gc_wait_time: Interval = "600000", "ms", "between looks at which ledgers were deleted; 0: never";
    "gcOverreplicatedLedgerWaitTime" gc_overreplicated_ledger_wait_time: Interval = "86400000", "ms", "between looks for closed ledgers that no longer name this bookie; 0: never";
    "gcMetadataOpRateLimit" gc_metadata_op_rate_limit: AtLeastOne = "1000", "1/s", "reads of metadata while ledgers are looked for";
    "gcMaxShareOfLedgersAtOnce" gc_max_share_of_ledgers_at_once: Share = "0.5", "share", "if more of this bookie's ledgers would go at once, none goes and an error says so (beyond 100 ledgers; not in the original)";
    "minorCompactionThreshold" minor_compaction_threshold: Threshold = "0.2", "share", "segments with a smaller share of live bytes are rewritten often; 0: never";
    "minorCompactionInterval" minor_compaction_interval: i64 = "3600", "s", "how often; 0 or less: never";
    "minorCompactionMaxTimeMillis" minor_compaction_max_time_ms: i64 = "-1", "ms", "no merge begins after so long; -1: no limit";
    "majorCompactionThreshold" major_compaction_threshold: Threshold = "0.8", "share", "segments with a smaller share of live bytes are rewritten now and then; 0: never";
    "majorCompactionInterval" major_compaction_interval: i64 = "86400", "s", "how often; 0 or less: never";
    "majorCompactionMaxTimeMillis" major_compaction_max_time_ms: i64 = "-1", "ms", "no merge begins after so long; -1: no limit";
    "isThrottleByBytes" is_throttle_by_bytes: bool = "false", "", "compactionRateByBytes counts, else compactionRateByEntries";
    "compactionRateByEntries" compaction_rate_by_entries: u32 = "1000", "1/s", "entries that compaction moves; 0: no limit";
    "compactionRateByBytes" compaction_rate_by_bytes: u32 = "1000000", "bytes/s", "the same in bytes";
    "isForceGCAllowWhenNoSpace" is_force_gc_allow_when_no_space: bool = "false", "", "compaction goes on while the disk is full, out of a reserve";
    "readOnlyModeEnabled" read_only_mode_enabled: bool = "true", "", "a bookie that cannot take writes serves reads; false: it ends";
    "forceReadOnlyBookie" force_read_only_bookie: bool = "false", "", "take no writes whatever happens";
    "diskUsageThreshold" disk_usage_threshold: Share = "0.95", "share", "a folder whose disk is fuller takes no entries; if all are, the bookie is read-only";
    "diskUsageLwmThreshold" disk_usage_lwm_threshold: OptionalShare = "", "share", "a full disk takes entries again below this; empty: as diskUsageThreshold";
    "diskUsageWarnThreshold" disk_usage_warn_threshold: Share = "0.90", "share", "a disk that is fuller is said to be nearly full";
    "minUsableSizeForHighPriorityWrites" min_usable_size_for_high_priority_writes: Bytes = "1288490188", "bytes", "entries of recoveries and replication are taken while so much is free";
    "readOnlyModeOnAnyDiskFullEnabled" read_only_mode_on_any_disk_full: bool = "false", "", "one full disk makes the whole bookie read-only";
    "diskCheckInterval" disk_check_interval: AtLeastOne = "10000", "ms", "between looks at how full the disks are";
    "localScrubInterval" local_scrub_interval: Interval = "604800", "s", "from the beginning of one pass that verifies all stored records to that of the next; 0: never (the original's default)";
    "localScrubBytesPerSecond" local_scrub_bytes_per_second: AtLeastOne = "5000000", "bytes/s", "what such a pass reads at most, in each log folder (not in the original)";
    "autoRecoveryDaemonEnabled" auto_recovery_daemon_enabled: bool = "false", "", "auto-recovery runs in this process, too: a bookie that is lost is replaced in all its ledgers";
    "lostBookieRecoveryDelay" lost_bookie_recovery_delay: u32 = "0", "s", "how long a single bookie may be gone before its ledgers are copied, in a cluster where nobody has said it yet (`hulse shell lostbookierecoverydelay`)";
    "auditorPeriodicBookieCheckInterval" auditor_periodic_bookie_check_interval: Interval = "86400", "s", "between looks at which bookies the ledgers name; 0: only when a bookie goes";
    "auditorPeriodicCheckInterval" auditor_periodic_check_interval: Interval = "604800", "s", "between checks that the first and last entries of all ledgers are where they should be; 0: never";
    "auditorPeriodicPlacementPolicyCheckInterval" auditor_placement_check_interval: Interval = "0", "s", "between looks for closed ledgers whose replicas are closer together than ensemblePlacementPolicy asks for; 0: never";
    "repairedPlacementPolicyNotAdheringBookieEnabled" repairs_placement: bool = "false", "", "replicas of such ledgers are moved apart";
    "auditorReplicasCheckInterval" auditor_replicas_check_interval: Interval = "0", "s", "between checks that no entry of a closed ledger lacks a replica, by lists of entries; what is missing is reported; 0: never";
    "ensemblePlacementPolicy" placement_policy: PolicyClass = "org.apache.bookkeeper.client.RackawareEnsemblePlacementPolicy", "class", "where auto-recovery puts replicas: in other racks (or RegionAware…, Zoneaware…), by the racks in the node /bookies; Default…: anywhere";
    "minNumRacksPerWriteQuorum" min_racks: AtLeastOne = "2", "racks", "that the bookies of an entry are in, if possible";
    "enforceMinNumRacksPerWriteQuorum" enforces_min_racks: bool = "false", "", "rather copy nothing than have entries in fewer racks";
    "minNumZonesPerWriteQuorum" min_zones: AtLeastOne = "2", "zones", "the same for ZoneawareEnsemblePlacementPolicy";
    "desiredNumZonesPerWriteQuorum" desired_zones: AtLeastOne = "3", "zones", "that would be better still";
    "enforceStrictZoneawarePlacement" enforces_zones: bool = "true", "", "rather copy nothing than have entries in fewer zones than minNumZonesPerWriteQuorum";
    "openLedgerRereplicationGracePeriod" open_ledger_rereplication_grace_period: u32 = "30000", "ms", "how long the writer of an open ledger may take to replace a lost bookie before the ledger is closed";
    "rereplicationEntryBatchSize" rereplication_entry_batch_size: AtLeastOne = "10", "entries", "that are copied at once";
    "replicationRateByBytes" replication_rate_by_bytes: Interval = "-1", "bytes/s", "that are copied at most; 0 or less: no limit";
    "rwRereplicateBackoffMs" rw_rereplicate_backoff_ms: AtLeastOne = "5000", "ms", "after a ledger could not be copied; it doubles with each further failure";
    "lockReleaseOfFailedLedgerGracePeriod" lock_release_of_failed_ledger_grace_period: u32 = "300000", "ms", "what that grows to";
    "storeSystemTimeAsLedgerUnderreplicatedMarkTime" under_replicated_mark_times: bool = "true", "", "marks of ledgers say when they were made";
    "nettyMaxFrameSizeBytes" netty_max_frame_size_bytes: AtLeastOne = "5242880", "bytes", "largest request, its length word included";
    "maxBatchReadSize" max_batch_read_size: AtLeastOne = "5242880", "bytes", "largest answer to a batch read, unless its first entry is larger";
    "maxAddsInProgressLimit" max_adds_in_progress_limit: u32 = "0", "adds", "when so many wait for their commit, no connection is read; 0: no limit but that of memory";
    "maxReadsInProgressLimit" max_reads_in_progress_limit: u32 = "0", "reads", "the same for reads";
    "maxPendingAddRequestsPerThread" max_pending_adds_per_thread: u32 = "10000", "adds", "more on one thread are answered with too many requests; 0: no limit";
    "maxPendingReadRequestsPerThread" max_pending_reads_per_thread: u32 = "10000", "reads", "the same for reads that wait for the disk";
    "serverNumIOThreads" server_num_io_threads: u32 = "0", "threads", "that serve connections; 0: one per core (the original: two per core)";
    "numReadWorkerThreads" num_read_worker_threads: AtLeastOne = "8", "threads", "that wait for the disk";
    "numHighPriorityWorkerThreads" num_high_priority_worker_threads: AtLeastOne = "8", "threads", "the same for fencing, recovery and other urgent reads";
    "tlsProviderFactoryClass" tls_provider_factory_class: String = "", "class", "org.apache.bookkeeper.tls.TLSContextFactory: clients may switch to TLS; empty: they may not";
    "tlsKeyStoreType" tls_key_store_type: String = "JKS", "type", "of key, certificate and trust store: only PEM is possible";
    "tlsCertificatePath" tls_certificate_path: String = "", "file", "the bookie's certificate, then those that lead to its authority, in PEM";
    "tlsKeyStore" tls_key_store: String = "", "file", "the private key, in PEM and not encrypted";
    "tlsTrustStore" tls_trust_store: String = "", "file", "authorities of the clients' certificates, in PEM";
    "clientTrustStore" client_trust_store: String = "", "file", "authorities of other bookies' certificates, for auto-recovery and admin pages, which reach them with TLS if tlsProviderFactoryClass is set; empty: tlsTrustStore";
    "clientKeyStore" client_key_store: String = "", "file", "the private key for bookies that ask for a certificate; empty: tlsKeyStore";
    "tlsClientAuthentication" tls_client_authentication: bool = "false", "", "refuse clients without a certificate of these authorities";
    "onlySecureClientsAllowed" only_secure_clients: Switch = "", "", "refuse clients that do not switch to TLS; empty: as tlsClientAuthentication (not in the original)";
    "tlsEnabledProtocols" tls_protocols: String = "", "", "that the bookie's port offers: TLSv1.3, TLSv1.2; empty: both";
    "tlsEnabledCipherSuites" tls_ciphers: String = "", "", "the same of ciphers, with commas; empty: all without known weaknesses";
    "tlsCertFilesRefreshDurationSeconds" tls_refresh_seconds: u32 = "0", "s", "how often the files are looked at again; 0: never";
    "statsProviderClass" stats_provider_class: String = "", "class", "org.apache.bookkeeper.stats.prometheus.PrometheusMetricsProvider: metrics on a port of their own, unless httpServerEnabled";
    "prometheusStatsHttpEnable" prometheus_stats_http_enable: bool = "true", "", "false: not on a port of their own";
    "prometheusStatsHttpAddress" prometheus_stats_http_address: Host = "0.0.0.0", "address", "where that port listens";
    "prometheusStatsHttpPort" prometheus_stats_http_port: u16 = "8000", "port", "that port";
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
    fn what_the_types_take() {
        assert_eq!(Folders::parse("/a, /b"), Some(Folders(vec!["/a".to_owned(), "/b".to_owned()])));
        assert_eq!((Folders::parse("/a,,/b"), Folders::parse("/a\t/b")), (None, None));
        assert_eq!((Share::parse("0.95"), Share::parse("95"), Share::parse("NaN")), (Some(Share(0.95)), None, None));
        let package = "org.apache.bookkeeper.client.";
        let policy = |package: &str, name: &str| PolicyClass::parse(&format!("{package}{name}EnsemblePlacementPolicy"));
        assert_eq!(policy(package, "RegionAware"), Some(PolicyClass::RegionAware));
        assert_eq!((policy("", "Default"), policy("org.example.", "Default")), (Some(PolicyClass::Random), None));
        assert_eq!(Interval::parse("-1"), Some(Interval(None)));
        assert_eq!(Interval::parse("900000"), Some(Interval(Some(900_000))));
    }
}
