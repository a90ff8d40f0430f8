//! The keys that only `hulse broker` acts on: the cluster's metadata, and its bookies.

use bookkeeper_proto::DigestType;

use super::bookie_keys::Share;
use super::table::{AtLeastOne, BindAddress, Host, Optional, Parse, keys};

/// How entries are protected.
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

/// Names, separated by commas.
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
    /// The other keys that `hulse broker` acts on.
    Cluster;
    "clusterName" cluster_name: String = "", "", "the cluster this broker belongs to, as `hulse initialize-cluster-metadata` was told; has to be set";
    "metadataStoreUrl" metadata_store_url: String = "", "url", "where the cluster's metadata are: zk:host:2181,host:2181, etcd:http://host:2379 or etcd:https://host:2379; has to be set";
    "zookeeperServers" zookeeper_servers: String = "", "host:port,…", "older form of the same";
    "configurationMetadataStoreUrl" configuration_metadata_store_url: String = "", "url", "where tenants, namespaces and clusters are, if several clusters share them; empty: as metadataStoreUrl";
    "configurationStoreServers" configuration_store_servers: String = "", "host:port,…", "older form of the same";
    "metadataStoreSessionTimeoutMillis" metadata_store_session_timeout_ms: AtLeastOne = "30000", "ms", "without a word of this broker for so long, its topics go to others; servers round it into bounds of their own";
    "metadataStoreOperationTimeoutSeconds" metadata_store_operation_timeout_seconds: AtLeastOne = "30", "s", "how long one read or write of metadata may take";
    "metadataStoreConfigPath" metadata_store_config_path: String = "", "file", "certificates and login for the metadata store: YAML for etcd, the properties of its client for ZooKeeper";
    "configurationStoreConfigPath" configuration_store_config_path: String = "", "file", "the same for a configuration store at another address";
    "zkEnableSecurity" zk_enable_security: bool = "false", "", "new nodes of ZooKeeper are only for those who log in as this process does";
    "jute.maxbuffer" max_packet_bytes: AtLeastOne = "10485760", "bytes", "that a request to ZooKeeper may have, with the value that it writes; the servers have a limit of the same name, by default of 1048575";
    "bookkeeperMetadataServiceUri" bookkeeper_metadata_service_uri: String = "", "uri", "where the bookies register, if elsewhere: zk+hierarchical://host:2181/ledgers or metadata-store: with a url; empty: in metadataStoreUrl";
    "bindAddress" bind_address: BindAddress = "0.0.0.0", "address", "where to listen";
    "advertisedAddress" advertised_address: Host = "", "host", "host that clients and other brokers are told; empty: the name of this machine, or the address it is bound to";
    "transactionCoordinatorEnabled" transactions: bool = "false", "", "clients may produce and acknowledge in transactions; to be the same on all brokers";
    "webSocketServiceEnabled" web_sockets: bool = "false", "", "producers, consumers and readers over WebSockets, below /ws of the HTTP port";
    "managedLedgerDefaultEnsembleSize" ensemble_size: AtLeastOne = "2", "bookies", "that the entries of a ledger are spread over";
    "managedLedgerDefaultWriteQuorum" write_quorum: AtLeastOne = "2", "bookies", "that get each entry; up to the ensemble size";
    "managedLedgerDefaultAckQuorum" ack_quorum: AtLeastOne = "2", "bookies", "that must have an entry before its producer gets a receipt; up to the write quorum";
    "managedLedgerDigestType" digest_type: Digest = "CRC32C", "", "how entries are protected: CRC32C, CRC32, MAC or DUMMY (not at all)";
    "managedLedgerPassword" password: String = "", "", "of all ledgers; ledgers with another one cannot be read";
    "bookkeeperClientTimeoutInSeconds" bookkeeper_timeout_seconds: AtLeastOne = "30", "s", "how long a bookie may take to answer";
    "bookkeeperClientSpeculativeReadTimeoutInMillis" speculative_read_timeout_ms: u32 = "0", "ms", "a reader asks another bookie, too, when one has not answered for so long; 0: never";
    "bookkeeper_maxSpeculativeReadTimeout" max_speculative_read_timeout_ms: Optional = "", "ms", "the longest wait for each further bookie; empty: as for the first";
    "bookkeeper_speculativeReadTimeoutBackoffMultiplier" speculative_read_growth: f64 = "2.0", "times", "as long as for the one before is each further bookie waited for, up to that";
    "bookkeeperEnableStickyReads" sticky_reads: bool = "true", "", "a ledger is read from one of its bookies as long as that one answers";
    "bookkeeper_delayEnsembleChange" delays_ensemble_changes: bool = "false", "", "a bookie that fails is replaced only when a message finds no ack quorum without it, not at once";
    "bookkeeperExplicitLacIntervalInMills" explicit_lac_interval_ms: u32 = "0", "ms", "how often other readers of a topic's ledgers are told of the last message while no other follows, at most once a second; 0: never";
    "bookkeeperNumberOfChannelsPerBookie" channels_per_bookie: AtLeastOne = "16", "connections", "to each bookie; a ledger uses one of them";
    "bookkeeperUseV2WireProtocol" use_v2_protocol: bool = "true", "", "the leaner form of the bookies' protocol";
    "bookkeeperClientRackawarePolicyEnabled" is_rack_aware: bool = "true", "", "the bookies of an entry are in different racks, as far as operators have said where they are";
    "bookkeeperClientRegionawarePolicyEnabled" is_region_aware: bool = "false", "", "and in different regions";
    "bookkeeperClientMinNumRacksPerWriteQuorum" min_racks: AtLeastOne = "2", "racks", "that the bookies of an entry are in, if possible";
    "bookkeeperClientEnforceMinNumRacksPerWriteQuorum" enforces_min_racks: bool = "false", "", "rather write nothing than write to fewer racks";
    "bookkeeperClientIsolationGroups" groups: Names = "", "names", "of groups of bookies: ledgers lie on these only; empty: on any";
    "bookkeeperClientSecondaryIsolationGroups" secondary_groups: Names = "", "names", "of groups that help out when those have too few bookies";
    "bookkeeperClientHealthCheckEnabled" avoids_failing_bookies: bool = "true", "", "a bookie that fails often gets no new entries for a time";
    "bookkeeperClientHealthCheckErrorThresholdPerInterval" failures_per_interval: AtLeastOne = "5", "failures", "within the next that are too many";
    "bookkeeperClientHealthCheckIntervalSeconds" failures_interval_seconds: AtLeastOne = "60", "s", "how long failures are counted together";
    "bookkeeperClientHealthCheckQuarantineTimeInSeconds" quarantine_seconds: AtLeastOne = "1800", "s", "how long such a bookie is avoided";
    "bookkeeperClientQuarantineRatio" quarantine_ratio: Share = "1.0", "share", "how probable that is, so that not all brokers leave a bookie at once";
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Serving, Values};

    #[test]
    fn every_default_is_allowed_and_no_key_is_in_two_tables() {
        let keys = Cluster::parse(&Values::default()).unwrap();
        assert_eq!((keys.write_quorum.0, keys.digest_type.0), (2, DigestType::Crc32c));
        let both: Vec<&str> = Cluster::rows().iter().map(|row| row[0]).filter(|key| Serving::is_known(key)).collect();
        assert!(both.is_empty(), "{both:?}");
    }
}
