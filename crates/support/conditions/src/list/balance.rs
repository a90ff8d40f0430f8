//! The conditions of load balancing. Brokers with less than 10 MB/s need no balance, and only those of a cluster have
//! `hulse_lb_leader`.

use super::*;

conditions! {
    UNBALANCED = Condition {
        name: "HulseBrokersUnbalanced",
        summary: "the busiest broker receives {value} of the average",
        description: "The busiest broker receives more than {limit} of the average traffic.",
        query_summary: Some("the busiest broker of {cluster} receives {value} of the average"),
        unit: Unit::Share,
        warning: above(1.2, HOUR),
        effect: "It will reach its limits before the others.",
        cure: "`hulse admin brokers load` says why the balancer moves nothing. If one topic causes the load, give it \
            more partitions.",
        details: Some("clusters/load-balancing.md"),
        query: Some(
            "(max by (cluster) (pulsar_broker_throughput_in and on (cluster, instance) hulse_lb_leader) > 10e6)
            / avg by (cluster) (pulsar_broker_throughput_in) > LIMIT",
        ),
        ..SERVER
    };

    BUNDLES_MOVE = Condition {
        name: "HulseBundlesMoveOften",
        summary: "the balancer moved {value} bundles in a day",
        description: "The balancer has moved more than {limit} bundles in a day.",
        query_summary: Some("the balancer of {cluster} moved {value} bundles in a day"),
        warning: above(10.0, HOUR),
        effect: "Each move makes clients reconnect.",
        cure: "`hulse admin brokers load` lists the moves with their reasons. Give busy topics more partitions, so \
            that their load can be spread evenly. A move counts for a day.",
        details: Some("clusters/load-balancing.md"),
        query: Some("sum by (cluster) (increase(pulsar_lb_unload_bundle_total[1d])) > LIMIT"),
        ..SERVER
    };

    BUNDLE_HOT = Condition {
        name: "HulseBundleHot",
        summary: "{bundle} has {value} of the traffic into {broker}",
        description: "One bundle has more than {limit} of the traffic into its broker.",
        unit: Unit::Share,
        warning: above(0.25, 30 * MINUTE),
        critical: above(0.5, 30 * MINUTE),
        effect: "Moving so large a bundle only moves the overload. This condition needs \
            `exposeBundlesMetricsInPrometheus=true`.",
        cure: "Split it with `hulse admin namespaces split-bundle`. If one topic causes the load, give it more \
            partitions.",
        details: Some("clusters/load-balancing.md"),
        query: Some(
            "pulsar_bundle_msg_throughput_in / on (cluster, instance) group_left () (pulsar_broker_throughput_in > 10e6) > LIMIT
            and on (cluster, instance) hulse_lb_leader",
        ),
        ..SERVER
    };
}
