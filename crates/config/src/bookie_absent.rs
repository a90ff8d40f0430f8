//! Keys of the original's bookkeeper.conf that `hulse bookie` does not act on: whether they matter, and why.

use super::original;

/// What a key that nothing acts on means for an operator who sets it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Absent {
    /// Nothing is missing: what the key tunes does not exist here. With the reason.
    Needless(&'static str),
    /// Something is not done that the operator counts on; the bookie starts nevertheless. With what to do.
    NotThere(&'static str),
    /// The original does not know it, either. With the key that may be meant.
    Unknown(Option<&'static str>),
}

pub(crate) const OF_OTHERS: &str = "it is about brokers or clients";
const JAVA: &str = "it tunes the Java virtual machine, its buffers or Netty";
const JOURNAL: &str = "the log commits whatever waits, without delays, files or buffers to tune; every add is durable before it is acknowledged";
const ENTRY_LOG: &str = "entries are stored once, in segments of the log; there are no entry log files, index files or caches of them to tune";
const ROCKSDB: &str = "there is no RocksDB: indexes lie in the segments";
const SCRUB: &str = "records are verified by the segment, not one by one: localScrubBytesPerSecond bounds it";
const THREADS: &str = "adds, long polls and the log need no pools of threads";
const AUTO_RECOVERY: &str =
    "auto-recovery works on one ledger at a time, and looks at a few while it checks them: there is nothing to tune";
const RACKS: &str =
    "racks are read from the metadata node /bookies, where `pulsar-admin bookies set-bookie-rack` writes them";
const CLIENT: &str =
    "auto-recovery makes no ledgers, waits for every replica, and comes back to what it could not copy";
const METADATA: &str = "the metadata store's client paces and repeats its requests by itself";

/// The key, the value at which it says nothing (empty: no such value), and what it is.
const TABLE: &[(&str, &str, Absent)] = &[
    ("networkTopologyScriptFileName", "", Absent::NotThere(RACKS)),
    (
        "auditorLedgerVerificationPercentage",
        "0",
        Absent::NotThere(
            "only the first and the last entry of each fragment are looked for; auditorReplicasCheckInterval finds gaps between them, \
             and a bookie of ours verifies all that it has by itself (localScrubInterval)",
        ),
    ),
    (
        "extraServerComponents",
        "",
        Absent::NotThere("no component of the original can be loaded: run it in a bookie of the original"),
    ),
    (
        "dataIntegrityChecking",
        "false",
        Absent::NotThere(
            "every record of the log has a checksum, and an unclean stop loses nothing that was acknowledged",
        ),
    ),
    (
        "persistBookieStatusEnabled",
        "false",
        Absent::NotThere(
            "whether the bookie was set read-only by hand is forgotten when it stops: use forceReadOnlyBookie",
        ),
    ),
    ("sanityCheckMetricsEnabled", "false", Absent::NotThere("ask /api/v1/bookie/sanity instead")),
    ("tlsProvider", "", Absent::Needless("there is one implementation of TLS")),
    ("tlsTrustStoreType", "", Absent::Needless("tlsKeyStoreType counts for all files")),
    ("tlsTrustStorePasswordPath", "", Absent::Needless("certificates in PEM have no password")),
    ("ledgerStorageClass", "", Absent::Needless("there is one kind of storage")),
    ("registrationManagerClass", "", Absent::Needless(METADATA)),
    ("metastoreImplClass", "", Absent::Needless(METADATA)),
    ("httpServerClass", "", Absent::Needless("there is one HTTP server")),
    ("verifyMetadataOnGC", "", Absent::Needless("every ledger's metadata is looked at before the ledger is deleted")),
    (
        "gcOverreplicatedLedgerMaxConcurrentRequests",
        "",
        Absent::Needless("gcMetadataOpRateLimit paces these reads, too"),
    ),
    (
        "bookieDeathWatchInterval",
        "",
        Absent::Needless("a log that fails takes no more writes, and the bookie registers as read-only"),
    ),
];

/// Beginnings of names, and why none of those keys is needed.
const FAMILIES: &[(&str, &str)] = &[
    ("allocator", JAVA),
    ("byteBufAllocator", JAVA),
    ("netty", JAVA),
    ("serverTcp", JAVA),
    ("serverSock", JAVA),
    ("serverWriteBuffer", JAVA),
    ("serverNum", THREADS),
    ("enableBusyWait", JAVA),
    ("enableLocalTransport", JAVA),
    ("disableServerSocketBind", JAVA),
    ("closeChannelOnResponseTimeout", JAVA),
    ("waitTimeoutOnResponseBackpressureMs", JAVA),
    ("requestTimer", JAVA),
    ("enableTaskExecutionStats", JAVA),
    ("enableStatistics", JAVA),
    ("limitStatsLogging", JAVA),
    ("codahale", JAVA),
    ("prometheusStats", "quantiles are of the last minute or two"),
    ("preserveMdcForTaskExecution", JAVA),
    ("entryFormatterClass", JAVA),
    ("ledgerIdFormatterClass", JAVA),
    ("allowShaded", JAVA),
    ("shaded", JAVA),
    ("ignoreExtraServerComponentsStartupFailures", JAVA),
    ("ledgerManagerFactoryDisableClassCheck", JAVA),
    ("journal", JOURNAL),
    ("numJournalCallbackThreads", JOURNAL),
    ("skipReplayJournalInvalidRecord", JOURNAL),
    ("syncThread", JOURNAL),
    ("dbStorage_", ROCKSDB),
    ("defaultRocksdbConf", ROCKSDB),
    ("entryLocation", ROCKSDB),
    ("ledgerMetadataRocksdbConf", ROCKSDB),
    ("maxOperationNumbersInSingleRocksdbWriteBatch", ROCKSDB),
    ("num", THREADS),
    ("readWorkerThreadsThrottlingEnabled", THREADS),
    ("maxPending", THREADS),
    ("flush", ENTRY_LOG),
    ("logSizeLimit", ENTRY_LOG),
    ("entryLog", ENTRY_LOG),
    ("entrylog", ENTRY_LOG),
    ("gcEntryLog", ENTRY_LOG),
    ("maximumNumberOfActiveEntryLogs", ENTRY_LOG),
    ("readBufferSizeBytes", ENTRY_LOG),
    ("writeBufferSizeBytes", ENTRY_LOG),
    ("openFileLimit", ENTRY_LOG),
    ("page", ENTRY_LOG),
    ("fileInfo", ENTRY_LOG),
    ("skipList", ENTRY_LOG),
    ("sortedLedgerStorageEnabled", ENTRY_LOG),
    ("useTargetEntryLogSizeForGc", ENTRY_LOG),
    ("useTransactionalCompaction", ENTRY_LOG),
    ("minUsableSizeForEntryLogCreation", ENTRY_LOG),
    ("minUsableSizeForIndexFileCreation", ENTRY_LOG),
    ("localConsistencyCheckOnStartup", ENTRY_LOG),
    ("localScrubRateLimit", SCRUB),
    ("dataIntegrity", ENTRY_LOG),
    ("zkRetry", METADATA),
    ("zkRequestRateLimit", METADATA),
    ("metastore", METADATA),
    ("compaction", "compaction is paced by isThrottleByBytes, compactionRateByBytes and compactionRateByEntries"),
    ("forceAllowCompaction", "see isForceGCAllowWhenNoSpace"),
    ("ledgerManagerType", METADATA),
    ("zkReplication", AUTO_RECOVERY),
    ("auditor", AUTO_RECOVERY),
    ("underreplicated", AUTO_RECOVERY),
    ("inFlightReadEntryNumInLedgerChecker", AUTO_RECOVERY),
    ("reppDnsResolverClass", RACKS),
    ("networkTopology", RACKS),
    ("repp", "replicas stand in two regions if possible, whichever they are"),
    ("ignoreLocalNodeInPlacementPolicy", "it does not matter where auto-recovery runs"),
    ("enforceMinNumFaultDomainsForWrite", CLIENT),
    ("enableHealthCheck", CLIENT),
    ("useV2WireProtocol", "bookies are spoken to in the leaner form of their protocol"),
    ("ledgerMetadataVersion", CLIENT),
    ("storeSystemTimeAsLedgerCreationTime", CLIENT),
    ("storageserver.", "the table service is not there"),
    ("dlog.", "the table service is not there"),
    ("storage.", "the table service is not there"),
    ("opts.", JAVA),
];

/// What setting `key` to `value` means. Keys that protect are not asked for here: no bookie starts with one.
pub(crate) fn of(key: &str, value: &str) -> Absent {
    if let Some((_, neutral, absent)) = TABLE.iter().find(|(name, ..)| *name == key) {
        let says_nothing = value.is_empty() || (!neutral.is_empty() && value == *neutral);
        return match absent {
            Absent::NotThere(why) if says_nothing => Absent::Needless(why),
            absent => *absent,
        };
    }
    if !original::has(key) {
        return Absent::Unknown(original::nearest(key));
    }
    let family = FAMILIES.iter().find(|(beginning, _)| key.starts_with(beginning));
    Absent::Needless(family.map_or(OF_OTHERS, |(_, why)| why))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Bookie;

    #[test]
    fn what_keys_mean_that_nothing_acts_on() {
        let check = |key: &str, value: &str, expected: &str| {
            let found = match of(key, value) {
                Absent::Needless(_) => "needless",
                Absent::NotThere(_) => "not there",
                Absent::Unknown(meant) => meant.unwrap_or("unknown"),
            };
            assert_eq!(found, expected, "{key}={value}");
        };
        check("journalSyncData", "true", "needless");
        check("dbStorage_rocksDB_blockSize", "65536", "needless");
        check("auditorLedgerVerificationPercentage", "60", "not there");
        check("auditorLedgerVerificationPercentage", "0", "needless");
        check("bookieAuthProviderFactoryClass", "", "needless");
        check("permittedStartupUsers", "", "needless");
        check("managedLedgerDefaultAckQuorum", "1", "needless");
        check("bookiePrt", "3181", "bookiePort");
        check("nonsense", "", "unknown");
    }

    #[test]
    fn no_key_is_in_two_tables() {
        let both: Vec<&str> = TABLE.iter().map(|(key, ..)| *key).filter(|key| Bookie::is_known(key)).collect();
        assert!(both.is_empty(), "{both:?}");
    }
}
