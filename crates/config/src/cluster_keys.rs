//! The keys that only `hulse broker` uses: the cluster's metadata store and the BookKeeper client.

use bookkeeper_proto::DigestType;

use super::bookie_keys::{Fraction, Interval};
use super::table::{AtLeastOne, BindAddress, Host, Optional, Parse, keys};
use super::tls_keys::OptionalBool;

/// The digest type that protects entries against corruption.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Digest(pub DigestType);

impl Parse for Digest {
    const EXPECTED: &'static str = "CRC32C, CRC32, MAC or DUMMY";
    fn parse(text: &str) -> Option<Self> {
        let digest = match text {
            "CRC32C" => DigestType::Crc32c,
            "CRC32" => DigestType::Crc32,
            "MAC" => DigestType::Hmac,
            "DUMMY" => DigestType::Dummy,
            _ => return None,
        };
        Some(Self(digest))
    }
}

/// What a broker does when its metadata session expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SessionExpiredPolicy {
    Reconnect,
    Shutdown,
}

impl Parse for SessionExpiredPolicy {
    const EXPECTED: &'static str = "reconnect or shutdown";
    fn parse(text: &str) -> Option<Self> {
        match text {
            "reconnect" => Some(Self::Reconnect),
            "shutdown" => Some(Self::Shutdown),
            _ => None,
        }
    }
}

/// A comma-separated list of names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Names(pub Vec<String>);

impl Parse for Names {
    const EXPECTED: &'static str = "names, separated by commas";
    fn parse(text: &str) -> Option<Self> {
        let names = text.split(',').map(str::trim).filter(|name| !name.is_empty());
        Some(Self(names.map(str::to_owned).collect()))
    }
}

keys! {
    /// The keys that `hulse broker` uses and does not share with `hulse standalone`.
    Cluster;
    "clusterName" cluster_name: String = "", "", "Name of the cluster that this broker belongs to, as given to `hulse initialize-cluster-metadata`. Required.";
    "metadataStoreUrl" metadata_store_url: String = "", "url", "URL of the cluster's metadata store: zk:host:2181,host:2181, etcd:http://host:2379 or etcd:https://host:2379. Required.";
    "zookeeperServers" zookeeper_servers: String = "", "host:port,…", "ZooKeeper servers that hold the cluster's metadata. Legacy form of metadataStoreUrl.";
    "configurationMetadataStoreUrl" configuration_metadata_store_url: String = "", "url", "URL of the configuration store, which holds tenants, namespaces and clusters if several clusters share them. If empty, metadataStoreUrl is used.";
    "configurationStoreServers" configuration_store_servers: String = "", "host:port,…", "ZooKeeper servers of the configuration store. Legacy form of configurationMetadataStoreUrl.";
    "globalZookeeperServers" global_zookeeper_servers: String = "", "servers", "The oldest name of configurationMetadataStoreUrl, used if neither that nor configurationStoreServers is set.";
    "zookeeperSessionExpiredPolicy" session_expired_policy: SessionExpiredPolicy = "reconnect", "", "What the broker does when its session with ZooKeeper or etcd expires. With reconnect it serves its loaded topics until it has a new session. With shutdown it closes them and exits with code 1.";
    "metadataStoreSessionTimeoutMillis" metadata_store_session_timeout_ms: AtLeastOne = "30000", "ms", "Metadata session timeout. If the metadata store has no contact with this broker for this long, its topics move to other brokers. The store's servers clamp the value to their own bounds.";
    "fastFailoverEnabled" fast_failover: bool = "true", "", "Take over the topics of a broker whose process has ended or stands still without waiting for its metadata session to expire. Such a broker refuses connections or leaves heartbeats unanswered, and does not restore its registration when that is deleted. Also hand all topics over while only other brokers reach the bookies.";
    "metadataStoreOperationTimeoutSeconds" metadata_store_operation_timeout_seconds: AtLeastOne = "30", "s", "Timeout for one read from or write to the metadata store.";
    "etcdCompactionEnabled" etcd_compaction: OptionalBool = "", "", "Whether to compact the history of an etcd that is the metadata store, and to defragment it when it is full. If empty, this is done only while etcd has no keys of other programs.";
    "metadataStoreConfigPath" metadata_store_config_path: String = "", "file", "File with the TLS certificates and credentials for the metadata store: YAML for etcd, client properties for ZooKeeper.";
    "configurationStoreConfigPath" configuration_store_config_path: String = "", "file", "File with the TLS certificates and credentials for a configuration store at a separate address, in the same format as metadataStoreConfigPath.";
    "zkEnableSecurity" zk_enable_security: bool = "false", "", "Create ZooKeeper nodes with an ACL that admits only clients authenticated with the same identity as this process.";
    "jute.maxbuffer" max_packet_bytes: AtLeastOne = "10485760", "bytes", "Maximum size of a request to ZooKeeper, including the value that it writes. ZooKeeper servers have their own limit of the same name, 1048575 by default.";
    "bookkeeperMetadataServiceUri" bookkeeper_metadata_service_uri: String = "", "uri", "URI of the metadata store in which the bookies register: zk+hierarchical://host:2181/ledgers, or metadata-store: followed by a URL. If empty, metadataStoreUrl is used.";
    "bindAddress" bind_address: BindAddress = "0.0.0.0", "address", "Address on which the broker listens.";
    "advertisedAddress" advertised_address: Host = "", "host", "Host name or IP address that the broker advertises to clients and other brokers. If empty, this machine's host name or the bind address is used.";
    "transactionCoordinatorEnabled" transactions: bool = "false", "", "Allow clients to produce and acknowledge messages in transactions. Must be the same on all brokers.";
    "webSocketServiceEnabled" web_sockets: bool = "false", "", "Serve producers, consumers and readers over WebSockets, under /ws on the HTTP port.";
    "consoleOpenToEveryone" console_open_to_everyone: bool = "false", "", "Serve the web console to other machines although authentication is off. The REST API is open to them either way. Not in Pulsar.";
    "managedLedgerDefaultEnsembleSize" ensemble_size: AtLeastOne = "2", "bookies", "Default ensemble size: the number of bookies over which the entries of a ledger are spread.";
    "managedLedgerDefaultWriteQuorum" write_quorum: AtLeastOne = "2", "bookies", "Default write quorum: the number of bookies to which each entry is written. At most the ensemble size.";
    "managedLedgerDefaultAckQuorum" ack_quorum: AtLeastOne = "2", "bookies", "Default ack quorum: the number of bookies that must store an entry before its producer gets a receipt. At most the write quorum.";
    "managedLedgerDigestType" digest_type: Digest = "CRC32C", "", "Checksum that protects entries against corruption: CRC32C, CRC32, MAC or DUMMY (no checksum).";
    "managedLedgerPassword" password: String = "", "", "Password of all ledgers. Ledgers that were created with a different password cannot be read.";
    "bookkeeperClientTimeoutInSeconds" bookkeeper_timeout_seconds: AtLeastOne = "30", "s", "Timeout for a request to a bookie. Messages also wait this long for the return of a bookie that their ledger cannot do without.";
    "maxReplicaLagBytes" max_replica_lag_bytes: Interval = "0", "bytes", "How many bytes of this broker's confirmed entries a bookie may lack. Beyond that, entries also wait for that bookie, unless it has answered nothing for two seconds. With 0, only the ack quorum is waited for.";
    "bookkeeperClientSlowBookieThresholdInMillis" slow_bookie_threshold_ms: u32 = "500", "ms", "A bookie that leaves a write unanswered for this long is slow: ledgers replace it if a responsive bookie is free, and readers prefer other bookies. 0 turns the detection off.";
    "bookkeeper_opportunisticStriping" opportunistic_striping: bool = "false", "", "If fewer bookies are available than the ensemble size, continue in a ledger with a smaller ensemble, down to the write quorum, instead of waiting.";
    "bookkeeperClientSpeculativeReadTimeoutInMillis" speculative_read_timeout_ms: u32 = "0", "ms", "Time without a response from a bookie after which a read is also sent to another bookie (speculative read). With 0, twice bookkeeperClientSlowBookieThresholdInMillis is used; if that is 0 too, there are no speculative reads.";
    "bookkeeper_maxSpeculativeReadTimeout" max_speculative_read_timeout_ms: Optional = "", "ms", "Maximum wait before a speculative read is sent to each further bookie. If empty, bookkeeperClientSpeculativeReadTimeoutInMillis is used.";
    "bookkeeper_speculativeReadTimeoutBackoffMultiplier" speculative_read_growth: f64 = "2.0", "times", "Factor by which the wait grows with each further bookie of a speculative read, up to bookkeeper_maxSpeculativeReadTimeout.";
    "bookkeeperEnableStickyReads" sticky_reads: bool = "true", "", "Keep reading a ledger from the same bookie for as long as that bookie responds.";
    "bookkeeper_delayEnsembleChange" delays_ensemble_changes: bool = "false", "", "Delay ensemble changes: replace a failed bookie only when an entry cannot reach its ack quorum without it, instead of immediately.";
    "managedLedgerCursorsForJavaBrokers" cursors_for_java_brokers: bool = "true", "", "Repeat a subscription's acknowledged ranges in each write of its cursor, so that a Java broker finds them after a crash. Set it to false if the cluster has only Hulse brokers: a write beside many ranges then takes a few bytes. Not in Pulsar.";
    "bookkeeperExplicitLacIntervalInMills" explicit_lac_interval_ms: u32 = "0", "ms", "Interval at which the broker sends an explicit LAC (last add confirmed), so that other readers of an idle topic's ledgers see its last message. Sent at most once per second. 0 disables it.";
    "bookkeeperNumberOfChannelsPerBookie" channels_per_bookie: AtLeastOne = "16", "connections", "Number of connections from the broker to each bookie for reads; each ledger uses one of them. For adds, each I/O thread has one more.";
    "bookkeeperUseV2WireProtocol" use_v2_protocol: bool = "true", "", "Use BookKeeper's more compact V2 wire protocol to talk to bookies.";
    "bookkeeperClientRackawarePolicyEnabled" is_rack_aware: bool = "true", "", "Place the replicas of an entry on bookies in different racks, as far as the bookies have rack assignments.";
    "bookkeeperClientRegionawarePolicyEnabled" is_region_aware: bool = "false", "", "Place the replicas of an entry on bookies in different regions as well as different racks.";
    "reppMinimumRegionsForDurability" durable_regions: u32 = "0", "regions", "Synchronous replication: with 2 or more, a message is confirmed only when bookies in that many regions have it, and writes fail otherwise. It needs bookkeeperClientRegionawarePolicyEnabled. With 0 or 1, replicas are spread over two regions if possible.";
    "bookkeeperClientMinNumRacksPerWriteQuorum" min_racks: AtLeastOne = "2", "racks", "Number of racks over which the replicas of an entry are spread, if possible.";
    "bookkeeperClientEnforceMinNumRacksPerWriteQuorum" enforces_min_racks: bool = "false", "", "Fail writes rather than place an entry in fewer racks than bookkeeperClientMinNumRacksPerWriteQuorum.";
    "bookkeeperDiskWeightBasedPlacementEnabled" weighs_disks: bool = "false", "", "Choose bookies for ledgers in proportion to their free disk space, up to three times the median. Racks and regions come first.";
    "bookkeeperClientIsolationGroups" groups: Names = "", "names", "Comma-separated bookie groups to which ledgers are restricted. If empty, any bookie may be used.";
    "bookkeeperClientSecondaryIsolationGroups" secondary_groups: Names = "", "names", "Comma-separated bookie groups that are used when bookkeeperClientIsolationGroups has too few bookies.";
    "bookkeeperClientHealthCheckEnabled" avoids_failing_bookies: bool = "true", "", "Quarantine bookies that fail often. A quarantined bookie gets no new entries for a time.";
    "bookkeeperClientHealthCheckErrorThresholdPerInterval" failures_per_interval: AtLeastOne = "5", "failures", "Number of failures within bookkeeperClientHealthCheckIntervalSeconds at which a bookie is quarantined.";
    "bookkeeperClientHealthCheckIntervalSeconds" failures_interval_seconds: AtLeastOne = "60", "s", "Length of the interval in which a bookie's failures are counted towards its quarantine.";
    "bookkeeperClientHealthCheckQuarantineTimeInSeconds" quarantine_seconds: AtLeastOne = "1800", "s", "Time for which a bookie that fails often stays in quarantine.";
    "bookkeeperClientQuarantineRatio" quarantine_ratio: Fraction = "1.0", "share", "Probability that this broker quarantines a failing bookie. A value below 1 keeps all brokers from leaving the bookie at once.";
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ServingKeys, Values};

    #[test]
    fn every_default_is_allowed_and_no_key_is_in_two_tables() {
        let keys = Cluster::parse(&Values::default()).unwrap();
        assert_eq!((keys.write_quorum.0, keys.digest_type.0), (2, DigestType::Crc32c));
        let both: Vec<&str> =
            Cluster::rows().iter().map(|row| row[0]).filter(|key| ServingKeys::is_known(key)).collect();
        assert!(both.is_empty(), "{both:?}");
    }
}
