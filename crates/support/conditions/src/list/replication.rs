//! The conditions of geo-replication.

use super::*;

conditions! {
    REPLICATION_DELAY = Condition {
        name: "HulseReplicationDelayed",
        summary: "{remoteCluster} is {value} behind on {topic}",
        description: "A remote cluster is more than {limit} behind on a replicated topic.",
        unit: Unit::Seconds,
        warning: above(60.0, 5 * MINUTE),
        critical: above(600.0, 5 * MINUTE),
        effect: "The messages of this time are missing there if you fail over.",
        cure: "Check the link, the replicator's dispatch rate limit, and the publish latency of the remote cluster.",
        query: Some("max by (cluster, namespace, remote_cluster) (pulsar_replication_delay_in_seconds) > LIMIT"),
        query_summary: Some("{remote_cluster} is {value} behind in {namespace}"),
        ..SERVER
    };

    REPLICATION_CUT = Condition {
        name: "HulseReplicationDisconnected",
        summary: "{topic} cannot send its messages to {remoteCluster}",
        description: "A topic cannot send its messages to a remote cluster.",
        critical: after(5 * MINUTE),
        effect: "The replicator is not connected, and the messages pile up here.",
        cure: "`hulse admin topics stats` gives the `reason` under `replication`. Restore the link, or correct the \
            remote cluster's URL or credentials.",
        query: Some(
            "count by (cluster, namespace, remote_cluster)
            (pulsar_replication_connected_count == 0 and pulsar_replication_backlog > 0)",
        ),
        query_summary: Some("topics of {namespace} cannot send their messages to {remote_cluster}"),
        ..SERVER
    };
}
