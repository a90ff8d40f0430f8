//! Keys of `bookkeeper.conf` that `hulse bookie` ignores: whether ignoring them matters, and why they have no effect.

use super::{KnownKeys, pulsar_keys};

/// The consequence of setting a key that the bookie ignores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IgnoredKey {
    /// No feature is missing, because the mechanism that the key tunes does not exist in Hulse. Holds the reason.
    NotNeeded(&'static str),
    /// The key asks for a feature that Hulse lacks; the bookie starts anyway. Holds advice for the operator.
    Unsupported(&'static str),
    /// BookKeeper does not have the key either. Holds the most similar known key, if any.
    Unknown(Option<&'static str>),
}

pub(crate) const NOT_FOR_BOOKIES: &str = "the key applies to brokers or clients, not to bookies";
const JAVA: &str = "the key tunes the JVM, its buffers or Netty, which Hulse does not use";
const JOURNAL: &str = "the bookie's log commits all pending writes at once and has no journal files or buffers to tune; every add is durable before it is acknowledged";
const ALWAYS_DURABLE: &str =
    "no key turns the fsync off; remove it, and give topics that may be confirmed from memory the policy `writeCache`";
const ENTRY_LOG: &str = "entries are stored once, in the segments of the bookie's log, so there are no entry log files, index files or caches for them to tune";
const ROCKSDB: &str = "there is no RocksDB in Hulse: indexes are stored in the log segments";
const SCRUB: &str =
    "the scrubber verifies whole segments, not single entries; limit its rate with localScrubBytesPerSecond";
const THREADS: &str = "the bookie does not use thread pools for adds, long polls or its log";
const AUTO_RECOVERY: &str = "auto-recovery replicates one ledger at a time and checks only a few ledgers at once, so it has no such limit to tune";
const RACKS: &str =
    "rack assignments are read from the metadata node /bookies; set them with `hulse admin bookies set-bookie-rack`";
const CLIENT: &str = "the key tunes the BookKeeper client, but auto-recovery creates no ledgers, waits for every replica and retries later what it could not copy";
const METADATA: &str = "the built-in metadata store client throttles and retries its requests itself";

/// Individual keys: the name, the value at which the key requests nothing (empty if there is none), and the
/// classification.
const TABLE: &[(&str, &str, IgnoredKey)] = &[
    ("journalSyncData", "true", IgnoredKey::Unsupported(ALWAYS_DURABLE)),
    ("journalWriteData", "true", IgnoredKey::Unsupported(ALWAYS_DURABLE)),
    ("networkTopologyScriptFileName", "", IgnoredKey::Unsupported(RACKS)),
    (
        "auditorLedgerVerificationPercentage",
        "0",
        IgnoredKey::Unsupported(
            "the auditor checks only the first and last entry of each fragment; set auditorReplicasCheckInterval to find missing entries between them; a Hulse bookie also verifies all its own data (localScrubInterval)",
        ),
    ),
    (
        "extraServerComponents",
        "",
        IgnoredKey::Unsupported("Hulse cannot load BookKeeper's Java server components; run them in a Java bookie"),
    ),
    (
        "dataIntegrityChecking",
        "false",
        IgnoredKey::Unsupported(
            "Hulse has no separate data integrity check: every log record has a checksum, and an unclean shutdown loses no acknowledged entry",
        ),
    ),
    (
        "persistBookieStatusEnabled",
        "false",
        IgnoredKey::Unsupported(
            "a read-only state that was set by an operator does not survive a restart; use forceReadOnlyBookie instead",
        ),
    ),
    (
        "sanityCheckMetricsEnabled",
        "false",
        IgnoredKey::Unsupported("sanity checks are not exported as metrics; request /api/v1/bookie/sanity instead"),
    ),
    ("tlsProvider", "", IgnoredKey::NotNeeded("Hulse has one built-in TLS implementation")),
    ("tlsTrustStoreType", "", IgnoredKey::NotNeeded("the format of a trust store is recognized by its contents")),
    ("ledgerStorageClass", "", IgnoredKey::NotNeeded("Hulse has one built-in ledger storage implementation")),
    ("registrationManagerClass", "", IgnoredKey::NotNeeded(METADATA)),
    ("metastoreImplClass", "", IgnoredKey::NotNeeded(METADATA)),
    ("httpServerClass", "", IgnoredKey::NotNeeded("Hulse has one built-in HTTP server")),
    (
        "verifyMetadataOnGC",
        "",
        IgnoredKey::NotNeeded("garbage collection always checks a ledger's metadata before it deletes the ledger"),
    ),
    (
        "gcOverreplicatedLedgerMaxConcurrentRequests",
        "",
        IgnoredKey::NotNeeded(
            "gcMetadataOpRateLimit also limits the metadata reads of the search for over-replicated ledgers",
        ),
    ),
    (
        "bookieDeathWatchInterval",
        "",
        IgnoredKey::NotNeeded(
            "no watchdog is needed: when the log fails, it stops accepting writes and the bookie registers as read-only",
        ),
    ),
];

/// Key name prefixes, each with the reason why the keys that start with it are not needed.
const PREFIXES: &[(&str, &str)] = &[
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
    ("prometheusStats", "Prometheus quantiles always cover the last one to two minutes"),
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
    (
        "compaction",
        "the compaction rate is set with isThrottleByBytes, compactionRateByBytes and compactionRateByEntries",
    ),
    ("forceAllowCompaction", "use isForceGCAllowWhenNoSpace to let compaction run on a full disk"),
    ("ledgerManagerType", METADATA),
    ("zkReplication", AUTO_RECOVERY),
    ("auditor", AUTO_RECOVERY),
    ("underreplicated", AUTO_RECOVERY),
    ("inFlightReadEntryNumInLedgerChecker", AUTO_RECOVERY),
    ("reppDnsResolverClass", RACKS),
    ("networkTopology", RACKS),
    ("repp", "region-aware placement is tuned only with reppMinimumRegionsForDurability"),
    ("ignoreLocalNodeInPlacementPolicy", "replica placement does not depend on the host on which auto-recovery runs"),
    ("enforceMinNumFaultDomainsForWrite", CLIENT),
    ("enableHealthCheck", CLIENT),
    ("useV2WireProtocol", "auto-recovery always uses the V2 wire protocol to talk to bookies"),
    ("ledgerMetadataVersion", CLIENT),
    ("storeSystemTimeAsLedgerCreationTime", CLIENT),
    ("storageserver.", "Hulse does not implement BookKeeper's table service"),
    ("dlog.", "Hulse does not implement BookKeeper's table service"),
    ("storage.", "Hulse does not implement BookKeeper's table service"),
    ("opts.", JAVA),
];

/// Classifies an ignored `key` that is set to `value`. Unsupported security keys never get here, because they prevent
/// startup.
pub(crate) fn classify(known: &KnownKeys, key: &str, value: &str) -> IgnoredKey {
    if let Some((_, neutral, classification)) = TABLE.iter().find(|(name, ..)| *name == key) {
        let is_neutral = value.is_empty() || (!neutral.is_empty() && value == *neutral);
        return match classification {
            IgnoredKey::Unsupported(why) if is_neutral => IgnoredKey::NotNeeded(why),
            classification => *classification,
        };
    }
    if !known.contains(key) {
        return IgnoredKey::Unknown(pulsar_keys::nearest(key));
    }
    let family = PREFIXES.iter().find(|(beginning, _)| key.starts_with(beginning));
    IgnoredKey::NotNeeded(family.map_or(NOT_FOR_BOOKIES, |(_, why)| why))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Bookie;

    #[test]
    fn ignored_keys_are_classified() {
        let check = |key: &str, value: &str, expected: &str| {
            let found = match classify(&KnownKeys::default(), key, value) {
                IgnoredKey::NotNeeded(_) => "needless",
                IgnoredKey::Unsupported(_) => "not there",
                IgnoredKey::Unknown(meant) => meant.unwrap_or("unknown"),
            };
            assert_eq!(found, expected, "{key}={value}");
        };
        check("journalSyncData", "true", "needless");
        check("journalSyncData", "false", "not there");
        check("journalWriteData", "false", "not there");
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
