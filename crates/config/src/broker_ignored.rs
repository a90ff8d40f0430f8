//! The reasons why a broker or proxy ignores some of Pulsar's keys.

/// Lower-case substrings of key names, each group with the reason for all keys that contain one of them. The first
/// match wins.
const REASONS: &[(&[&str], &str)] = &[
    (
        &["offloadmaxblocksize"],
        "blocks in tiered storage have the size of one range read, which is below every valid maximum",
    ),
    (&["coordinatorscalabletopics"], "transactions on scalable topics use the ordinary coordinators"),
    (&["topiclistinflight", "pulsarchannel"], "the buffers of connections are bounded by --memory-limit"),
    (&["offloadprefetchrounds"], "read-ahead from tiered storage adapts to its readers, within --memory-limit"),
    (&["offloadontopicload"], "a topic is always checked against the offload thresholds while it is open"),
    (&["offloadersdirectory"], "the offload drivers are built in"),
    (&["filesystemprofilepath"], "the offload driver filesystem writes to a directory, fileSystemURI, and not to HDFS"),
    (&["loadbalancerbandwith"], "the key is misspelled and deprecated in Pulsar: write Bandwidth instead of Bandwith"),
    (&["bundlesplitalgorithms"], "all four bundle split algorithms are always available"),
    (
        &["resourcequotaupdate", "bundlesinbundleloadreport"],
        "the leader keeps its averages of the load in memory, and does not store them",
    ),
    (
        &["loadbalance", "loadmanager"],
        "the key belongs to Pulsar's extensible or simple load manager, and Hulse implements the modular one",
    ),
    (&["replicatorprefix"], "the cursors and producers of replicators always begin with pulsar.repl"),
    (&["replicationtls"], "TLS to a remote cluster is set in its registration, or with brokerClientTlsEnabled"),
    (&["synceventtopic"], "metadata is not copied between clusters: share a configuration store, or change both"),
    (
        &["functionsworker", "functionworker"],
        "the functions worker is built in and keeps uploads as packages, and the proxy forwards only to brokers",
    ),
    (&["packages"], "packages are always stored in ledgers on the cluster's bookies"),
    (
        &["sasl", "kinit", "athenz"],
        "SASL (Kerberos) and Athenz authentication are not supported; clients authenticate with a JWT, a password, mTLS or OpenID Connect",
    ),
    (
        &["xforwarded"],
        "X-Forwarded-For is not read: a load balancer can name the client with webServiceHaProxyProtocolEnabled",
    ),
    (&["brokerentrymetadatainterceptors"], "the broker always adds its timestamp and an index to every entry"),
    (
        &[
            "classname",
            "interceptor",
            "additionalservlet",
            "entryfilter",
            "protocolhandler",
            "narextraction",
            "extension",
        ],
        "the key configures Java classes or plugins, which Hulse cannot load",
    ),
    (
        &["thread", "busywait"],
        "Hulse has no separate thread pools: numIOThreads sets the number of threads that do all the work",
    ),
    (
        &["managedledgercache", "forcaching", "publishbuffer", "readsinflight", "memorylimit"],
        "all caches and buffers share one memory budget, which is set with --memory-limit",
    ),
    (
        &["transactionbuffersnapshot", "segmentedsnapshot"],
        "the transaction buffer is recovered from the topic's log, not from snapshots",
    ),
    (
        &["batchedwrite"],
        "each transaction log record is written as its own entry; bookies batch entries when they write",
    ),
    (
        &["unackedranges"],
        "all acknowledgements of a subscription are stored, with no limit on the number of unacknowledged ranges",
    ),
    (
        &["allocator", "netty", "jvm", "onoom", "zerocopy"],
        "the key tunes the JVM, its buffers or Netty, which Hulse does not use",
    ),
];

/// Returns the reason why `key` has no effect, or `None` if no specific reason is known.
pub(crate) fn reason(key: &str) -> Option<&'static str> {
    let name = key.to_lowercase();
    REASONS.iter().find(|(parts, _)| parts.iter().any(|part| name.contains(part))).map(|(_, why)| *why)
}
