//! The conditions of slow requests. A percentile counts only with [enough samples](crate::has_enough_samples).

use super::*;

const PRODUCERS_WAIT: &str = "Producers wait this long for their receipts.";
const FIND_SLOW_PART: &str = "If the bookies' add latency is high too, check their disks. Otherwise check the broker's \
    CPU and its network to the bookies. On a standalone server, check its disk.";

conditions! {
    PUBLISH_P99 = Condition {
        name: "HulsePublishLatencyP99High",
        summary: "1 % of the publishes on {broker} take about {value} or longer",
        description: "The slowest 1 % of the publishes on a broker take more than {limit}.",
        unit: Unit::Seconds,
        warning: above(0.05, 5 * MINUTE),
        critical: above(0.2, 5 * MINUTE),
        effect: PRODUCERS_WAIT,
        cure: FIND_SLOW_PART,
        details: Some("operating/troubleshooting.md#slow-publishes"),
        query: Some(
            "histogram_quantile(0.99, sum by (cluster, instance, le) (rate(hulse_publish_latency_seconds_bucket[5m]))) > LIMIT
            and on (cluster, instance) rate(hulse_publish_latency_seconds_count[5m]) * 60 >= 100",
        ),
        ..SERVER
    };

    PUBLISH_P95 = Condition {
        name: "HulsePublishLatencyP95High",
        summary: "5 % of the publishes on {broker} take about {value} or longer",
        description: "The slowest 5 % of the publishes on a broker take more than {limit}.",
        unit: Unit::Seconds,
        warning: above(0.02, 5 * MINUTE),
        critical: above(0.1, 5 * MINUTE),
        effect: PRODUCERS_WAIT,
        cure: FIND_SLOW_PART,
        details: Some("operating/troubleshooting.md#slow-publishes"),
        query: Some(
            "histogram_quantile(0.95, sum by (cluster, instance, le) (rate(hulse_publish_latency_seconds_bucket[5m]))) > LIMIT
            and on (cluster, instance) rate(hulse_publish_latency_seconds_count[5m]) * 60 >= 100",
        ),
        ..SERVER
    };

    READ_P99 = Condition {
        name: "HulseReadLatencyP99High",
        summary: "1 % of the reads from storage on {broker} take about {value} or longer",
        description: "The slowest 1 % of a broker's reads from storage take more than {limit}.",
        unit: Unit::Seconds,
        warning: above(0.02, 5 * MINUTE),
        critical: above(0.1, 5 * MINUTE),
        effect: "Consumers that are behind the entry cache catch up slowly.",
        cure: "The label `namespace` of `hulse_read_latency_seconds` shows whose reads are slow. Check the bookies' \
            disks, or tiered storage.",
        query: Some(
            "histogram_quantile(0.99, sum by (cluster, instance, le) (rate(hulse_read_latency_seconds_bucket[5m]))) > LIMIT
            and on (cluster, instance) sum by (cluster, instance) (rate(hulse_read_latency_seconds_count[5m])) * 60 >= 100",
        ),
        ..SERVER
    };

    METADATA_P99 = Condition {
        name: "HulseMetadataLatencyHigh",
        summary: "1 % of the metadata calls of {server} take about {value} or longer",
        description: "The slowest 1 % of a server's calls to the metadata store take more than {limit}.",
        unit: Unit::Seconds,
        warning: above(0.5, MINUTE),
        effect: "Topics open and move slowly, and the session may expire.",
        cure: "Check the disks and the network of ZooKeeper or etcd.",
        query: Some(
            "histogram_quantile(0.99, sum by (cluster, instance, le) (rate(hulse_metadata_latency_seconds_bucket[5m]))) > LIMIT
            and on (cluster, instance) sum by (cluster, instance) (rate(hulse_metadata_latency_seconds_count[5m])) * 60 >= 100",
        ),
        ..SERVER
    };

    // The metric counts the writes of the last statistics window. It is not a counter.
    SLOW_WRITES = Condition {
        name: "HulseWritesOverOneSecond",
        summary: "writes to {topic} keep taking more than a second",
        description: "Writes to a topic keep taking more than a second.",
        critical: after(HOUR),
        effect: "Producers are likely to time out. The server shows this once it has lasted five minutes.",
        cure: "Find the topic's bookies with `hulse admin topics stats-internal`, and check their disks and network. \
            On a standalone server, check its disk.",
        query: Some("sum by (cluster, namespace, topic) (pulsar_storage_write_latency_overflow) > 0"),
        ..SERVER
    };

    BOOKIE_ADD = Condition {
        name: "HulseBookieAddLatencyHigh",
        summary: "1 % of the writes on the bookie {bookie} take over {value}",
        description: "The slowest 1 % of the writes on a bookie take more than {limit}.",
        unit: Unit::Milliseconds,
        warning: above(100.0, 5 * MINUTE),
        critical: above(500.0, 5 * MINUTE),
        effect: "This bookie slows down the producers of its ledgers.",
        cure: "If its journal syncs are slow too, check its disk. Otherwise check its CPU, or add bookies.",
        query: Some(
            r#"bookkeeper_server_ADD_ENTRY_REQUEST{success="true", quantile="0.99"} > LIMIT
            and on (cluster, instance) rate(bookkeeper_server_ADD_ENTRY_REQUEST_count{success="true"}[5m]) * 60 >= 100"#,
        ),
        ..SERVER
    };

    // BookKeeper's metric lacks the batch reads, which Hulse's brokers prefer.
    BOOKIE_READ = Condition {
        name: "HulseBookieReadLatencyHigh",
        summary: "1 % of the reads on the bookie {bookie} take over {value}",
        description: "The slowest 1 % of the reads on a bookie take more than {limit}.",
        unit: Unit::Milliseconds,
        warning: above(1000.0, 5 * MINUTE),
        effect: "Consumers with a backlog catch up slowly.",
        cure: "Check whether the disk is saturated. Limit the dispatch rate of those consumers, or put \
            `ledgerDirectories` on disks of their own.",
        query: Some(
            r#"bookkeeper_server_READ_ENTRY_REQUEST{success="true", quantile="0.99"} > LIMIT
            and on (cluster, instance) rate(bookkeeper_server_READ_ENTRY_REQUEST_count{success="true"}[5m]) * 60 >= 100
            or on (cluster, instance) hulse_condition{condition="HulseBookieReadLatencyHigh"} > LIMIT"#,
        ),
        ..SERVER
    };

    // Samples are counted in writes, because a slower disk makes fewer syncs.
    JOURNAL_SYNC = Condition {
        name: "HulseJournalSyncSlow",
        summary: "1 % of the fsyncs on {bookie} take over {value}",
        description: "The slowest 1 % of the fsyncs on a server take more than {limit}.",
        unit: Unit::Milliseconds,
        warning: above(20.0, 5 * MINUTE),
        critical: above(100.0, 5 * MINUTE),
        effect: "Every write waits for such an fsync.",
        cure: "Check the disk for errors, for throttling by its provider and for other users, or move \
            `journalDirectories` to a faster disk.",
        query: Some(
            r#"bookie_journal_JOURNAL_SYNC{success="true", quantile="0.99"} > LIMIT and on (cluster, instance)
            (rate(bookkeeper_server_ADD_ENTRY_REQUEST_count{success="true"}[5m]) or rate(hulse_log_entries_total[5m])) * 60 >= 100"#,
        ),
        ..SERVER
    };
}
