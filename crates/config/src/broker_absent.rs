//! Why a broker or a proxy does not act on a key of the original.

/// Parts of names, in lower case, and the reason for all keys that have one of them. The first that fits counts.
const FAMILIES: &[(&[&str], &str)] = &[
    (&["offload", "filesystem"], "there is no tiered storage: ledgers stay on their bookies"),
    (
        &["loadbalance", "loadmanager", "shedding", "bundlesplit", "minunload", "maxunload"],
        "there is no load balancing: a bundle belongs to the broker that is asked for it first",
    ),
    (
        &["replicat", "clustermigration", "synceventtopic"],
        "there is no geo-replication: clusters do not exchange messages",
    ),
    (&["functionsworker", "functionworker"], "there are no functions or connectors"),
    (&["packages"], "packages lie in ledgers on the bookies of the cluster"),
    (&["sasl", "kinit", "athenz"], "clients prove who they are by token, password, certificate or OpenID Connect"),
    (&["haproxy", "xforwarded"], "the address of a client is that of its connection"),
    (&["brokerentrymetadatainterceptors"], "every entry has the broker's timestamp and an index"),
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
        "it is about Java classes, and none are loaded",
    ),
    (&["thread", "busywait"], "there are no pools of threads: numIOThreads says how many do all the work"),
    (
        &["managedledgercache", "forcaching", "publishbuffer", "readsinflight", "memorylimit"],
        "caches and buffers share one budget: --memory-limit",
    ),
    (
        &["transactionbuffersnapshot", "segmentedsnapshot"],
        "what became of transactions is read from a topic's log, not from snapshots",
    ),
    (&["batchedwrite"], "each record of a transaction is an entry; bookies write many entries at once"),
    (&["unackedranges"], "all acknowledgements of a subscription are stored, however many gaps they have"),
    (&["allocator", "netty", "jvm", "onoom", "zerocopy"], "it tunes the Java virtual machine, its buffers or Netty"),
];

/// `None`: no more can be said than that nothing acts on it.
pub(crate) fn why(key: &str) -> Option<&'static str> {
    let name = key.to_lowercase();
    FAMILIES.iter().find(|(parts, _)| parts.iter().any(|part| name.contains(part))).map(|(_, why)| *why)
}
