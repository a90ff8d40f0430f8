//! The conditions of disks, bookies and replicas.

use super::*;

const MAKE_ROOM: &str = "Drain backlogs, shorten retention, offload to tiered storage, or add disks or nodes.";

/// How much a node may lack without counting as behind. A busy one always lacks a few entries.
pub const TOLERATED_LAG_BYTES: u64 = 1 << 20;

conditions! {
    DISK_FULL = Condition {
        name: "HulseDiskFull",
        summary: "the disk of {bookie} is full",
        description: "The disk of a server is full.",
        critical: after(MINUTE),
        effect: "It takes no new messages. Reading, acknowledging and deleting still work.",
        cure: "Consume or clear the largest backlogs, delete topics, or enlarge the disk. Writes resume by themselves. \
            `hulse admin messages holders TOPIC` shows what keeps a topic's data.",
        details: Some("operating/operations.md#a-full-disk"),
        query: Some("min by (cluster, instance) (hulse_disk_seconds_until_full) == 0"),
        ..SERVER
    };

    // The directory is part of the metric's name.
    DISK_FILLING = Condition {
        name: "HulseBookieDiskFilling",
        summary: "the disk of {bookie} is {value} full",
        description: "The disk of a server is more than {limit} full.",
        unit: Unit::Percent,
        warning: above(75.0, HOUR),
        critical: above(90.0, 5 * MINUTE),
        effect: "A node or bookie takes no more entries at `diskUsageThreshold`, 95 % by default.",
        cure: MAKE_ROOM,
        details: Some("operating/operations.md#what-keeps-a-topics-data"),
        query: Some(r#"max by (cluster, instance) ({__name__=~"bookie_ledger_dir_.+_usage"}) > LIMIT"#),
        ..SERVER
    };

    // The forecast goes by the growth of the last hour. Sizes also rise for hours between two deletions.
    DISK_FULL_SOON = Condition {
        name: "HulseDiskFullSoon",
        summary: "the disk of {bookie} will be full in {value} at the present rate",
        description: "At the present rate, the disk of a server will be full in less than {limit}.",
        unit: Unit::SecondsLeft,
        warning: within(7 * DAY, 6 * HOUR),
        critical: within(DAY, 30 * MINUTE),
        effect: "It then takes no more entries.",
        cure: MAKE_ROOM,
        details: Some("operating/operations.md#forecasts"),
        query: Some("(min by (cluster, instance) (hulse_disk_seconds_until_full) > 0) < LIMIT"),
        ..SERVER
    };

    STANDALONE_READ_ONLY = Condition {
        name: "HulseStandaloneReadOnly",
        summary: "the standalone server accepts no messages",
        description: "A standalone server accepts no messages.",
        critical: after(MINUTE),
        effect: "Its disk is full or failing, and its log says which.",
        cure: "Free space by deleting topics or clearing backlogs, or replace the disk.",
        details: Some("operating/troubleshooting.md#full-or-failing-disk"),
        query: Some("hulse_log_read_only == 1 unless on (cluster, instance) hulse_node_caught_up"),
        query_summary: Some("the standalone server {instance} accepts no messages"),
        ..SERVER
    };

    // The status is 1 for writable, 0 for read-only and -1 for unregistered.
    NOT_WRITABLE = Condition {
        name: "HulseBookieNotWritable",
        summary: "{bookie} takes no new entries",
        description: "A node or bookie takes no new entries.",
        warning: after(5 * MINUTE),
        effect: "It is read-only because of a full or failed disk, a removal or a setting, or it is not registered in \
            the metadata store.",
        cure: "Its log names the cause. Free space, replace the disk, or restore the connection to the store.",
        details: Some("operating/troubleshooting.md#full-or-failing-disk"),
        query: Some("bookie_SERVER_STATUS < 1"),
        ..SERVER
    };

    // For brokers that do not judge this themselves, 2 is the default of `managedLedgerDefaultEnsembleSize`.
    TOO_FEW_WRITABLE = Condition {
        name: "HulseTooFewWritableBookies",
        summary: "too few bookies are writable for a new ledger",
        description: "Too few bookies are writable for a new ledger.",
        critical: after(MINUTE),
        effect: "Publishing stops.",
        cure: "Bring back the nodes or bookies that are down or read-only, or add new ones.",
        details: Some("operating/troubleshooting.md#lost-bookies"),
        query: Some(
            r#"max by (cluster) (hulse_condition{condition="HulseTooFewWritableBookies"}) or
            (sum by (cluster) (bookie_SERVER_STATUS == bool 1) < 2
            unless on (cluster) (hulse_open_conditions and on (cluster, instance) pulsar_version_info))"#,
        ),
        ..SERVER
    };

    BOOKIES_UNREACHABLE = Condition {
        name: "HulseBookiesUnreachable",
        summary: "{broker} reaches too few of the writable bookies",
        description: "A broker reaches too few of the writable bookies.",
        critical: after(MINUTE),
        effect: "It cannot store messages. If another broker can, it hands its topics over.",
        cure: "Check the network to the bookies, and that they are not frozen. With TLS, check their certificates and \
            that the broker trusts them.",
        details: Some("operating/troubleshooting.md#lost-bookies"),
        ..SERVER
    };

    // The auditor's metric counts the ledgers that it has marked, not those that still wait for their copies. So it
    // is used only for auditors that do not judge this themselves.
    UNDER_REPLICATED = Condition {
        name: "HulseLedgersUnderReplicated",
        summary: "replicas of {value} ledgers are missing",
        description: "Some ledgers lack replicas.",
        warning: after(5 * MINUTE),
        critical: after(6 * HOUR),
        effect: "These ledgers survive fewer failures until auto-recovery has copied them.",
        cure: "Bring back the lost node or bookie, or add one. If the list of `hulse shell listunderreplicated` does \
            not shrink then, run `hulse verify --replicas NAMESPACE`.",
        details: Some("operating/troubleshooting.md#lost-bookies"),
        query: Some(
            r#"max by (cluster) (hulse_condition{condition="HulseLedgersUnderReplicated"}) or
            sum by (cluster) (increase(auditor_NUM_UNDER_REPLICATED_LEDGERS[1h])
            unless on (job, instance) hulse_open_conditions) > 0"#,
        ),
        ..SERVER
    };

    // The gauge returns to 0 whenever the node has copied what it last found missing.
    REPLICA_LAG = Condition {
        name: "HulseReplicaLagging",
        summary: "the node {bookie} lacks {value} of confirmed messages",
        description: "A node lacks more than {limit} of confirmed messages.",
        unit: Unit::Bytes,
        warning: above(TOLERATED_LAG_BYTES as f64, 10 * MINUTE),
        effect: "These messages have one replica fewer until the node has copied them.",
        cure: "`hulse node status` shows the time left. If the amount does not fall, give the node a faster disk or \
            network, or set `maxReplicaLagBytes`.",
        details: Some("clusters/nodes.md#a-slow-node"),
        query: Some("max by (cluster, instance) (avg_over_time(hulse_missing_replica_bytes[5m])) > LIMIT"),
        ..SERVER
    };

    GARBAGE_STOPPED = Condition {
        name: "HulseGarbageCollectionStopped",
        summary: "the bookie {bookie} does not free the space of deleted ledgers",
        description: "A bookie does not free the space of deleted ledgers.",
        warning: after(30 * MINUTE),
        effect: "Its garbage collection fails, so its disks will fill.",
        cure: "Its log names the cause. Check the metadata store, and `gcMaxShareOfLedgersAtOnce` if you have set it.",
        query: Some("hulse_garbage_stopped == 1"),
        ..SERVER
    };

    COMPACTION_FAILED = Condition {
        name: "HulseTopicCompactionFailed",
        summary: "the last compaction of {topic} has failed",
        description: "The last compaction of a topic has failed.",
        warning: after(15 * MINUTE),
        effect: "The topic grows until a compaction succeeds.",
        cure: "The broker's log has its name and the cause under `cannot compact the topic`. Remove the cause, and run \
            `hulse admin topics compact`.",
        query: Some("hulse_topics_with_failed_compaction > 0"),
        query_summary: Some("the last compaction of {value} topics on {instance} has failed"),
        ..SERVER
    };

    POSSIBLE_LOSS = Condition {
        name: "HulseMessagesPossiblyLost",
        summary: "{topic} may have lost messages that were confirmed from memory",
        description: "A topic may have lost messages that were confirmed from memory.",
        critical: after(0),
        effect: "Several bookies crashed while the topic had a write cache. A loaded topic counts for a day after that \
            was noticed.",
        cure: "`hulse health` names the topic, and `hulse admin topics stats` gives the last message that was kept \
            under `writeCache`. Send the later ones again.",
        details: Some("clusters/write-cache.md"),
        query: Some("hulse_topics_with_possible_loss > 0"),
        query_summary: Some("{value} topics on {instance} may have lost messages that were confirmed from memory"),
        ..SERVER
    };
}
