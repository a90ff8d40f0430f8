//! The command line of `cargo xtask`: one table of commands, in the groups that its help shows.

use std::fmt::Write;

/// How a command is carried out.
#[derive(Clone, Copy)]
pub(crate) enum Action {
    Test,
    Lint,
    EndToEnd,
    Fuzz,
    Platforms,
    TryPackages,
    Sim,
    SimPlatform,
    Order,
    /// Runs this script of `tests/e2e` against the release binary. The script parses the options.
    Script(&'static str),
    /// Runs a script of `tests/e2e` that takes no options against the release binary.
    PlainScript(&'static str),
    /// Passes the command to the `devtools` crate.
    Devtools,
}

use Action::{Devtools, PlainScript, Script};

/// A command's name, action and one-line description.
type Row = (&'static str, Action, &'static str);

#[rustfmt::skip]
const GROUPS: [(&str, &[Row]); 5] = [
    ("Everyday", &[
        ("test", Action::Test, "Run the whole check, or some of its parts: [gate] [long] [release] [compute]"),
        ("lint", Action::Lint, "Check formatting, clippy, crate dependencies, licences, documents and Python"),
        ("end-to-end", Action::EndToEnd, "Test the server with the official clients: [--release] [FILE[::TEST]...] [pytest options]"),
        ("cluster", Script("local_cluster"), "Start brokers and bookies, or nodes, and a proxy on this machine, over etcd or ZooKeeper"),
    ]),
    ("Long correctness runs", &[
        ("fuzz", Action::Fuzz, "Run the fuzz targets of the parsers"),
        ("sim", Action::Sim, "Simulate clusters of bookies and brokers under faults, one history for each seed"),
        ("sim-platform", Action::SimPlatform, "Simulate real brokers with all protocols, tiered storage and two regions: FIRST..END, the seeds"),
        ("schedules", Devtools, "Run random schedules of consumers, unloads and kills against the real server"),
        ("crash-test", Script("crash"), "Kill the server with kill -9 under load, repeatedly on the same data"),
        ("failover", Script("failover"), "Measure the pauses of publishes while brokers and bookies fail, restart and move bundles"),
        ("soak", Script("soak"), "Run clients of all protocols on a cluster whose machines, network and metadata store fail at random"),
        ("node-cost", Script("node_cost"), "Compare the CPU time of three nodes with that of a broker and three bookies; also 500 producers with Key_Shared"),
        ("mass-failover", Script("mass_failover"), "Kill a broker of a cluster with 20 000 topics, and measure the time until all are served again"),
        ("transactions", Script("transactions"), "Test transactions with the Java client, Spring, Flink and Pulsar"),
        ("flink", Script("flink_run"), "Run a Flink job from topic to topic through kills of nodes and of the job, and check exactly once"),
        ("geo-replication", Script("geo_replication"), "Replicate between clusters under faults, and measure failover, CPU and throughput"),
        ("amqp-differential", Script("amqp_differential"), "Compare seeded operations with RabbitMQ while bundles move"),
        ("amqp", Script("amqp_load"), "Check AMQP at scale: confirmed messages through kills of the server, CPU beside RabbitMQ"),
        ("kafka-clients", Script("kafka_clients"), "Run Kafka's Java and Go clients, its tools, Connect, Streams, Quix, Faust and MirrorMaker"),
        ("balance", Script("balance"), "Check that three brokers even out a skewed load, and then leave it alone"),
        ("mixed-cluster", Script("mixed_cluster"), "Run one Java and two Hulse brokers under each kind of leader, and kill both kinds"),
        ("scalable", Script("scalable_load"), "Check scalable topics under splits, merges and kills, and beside Pulsar 5"),
        ("million", Script("million"), "Send a million messages through every subscription type and queue size"),
        ("pulsar-5", Script("pulsar_5"), "Check the V5 client of Pulsar 5, and move topics to its broker and back"),
        ("pulsar-differential", Script("pulsar_differential"), "Compare what is confirmed and delivered with Pulsar 5 in seeded histories, and probe the documented differences"),
        ("kafka-costs", Script("kafka_costs"), "Measure the disk and memory of compaction, idle partitions, many groups, and CPU per Kafka record"),
        ("kafka-differential", Script("kafka_differential"), "Compare records, compaction, retention, late requests, positions and ACLs with Apache Kafka in seeded histories"),
        ("kafka-groups", Script("kafka_groups"), "Time a new Kafka group's first record, and mix both group protocols with Java members"),
        ("kafka-load", Script("kafka_load"), "Check Kafka clients at scale: a million messages to Pulsar and back, broker kills, CPU beside Kafka"),
        ("mqtt", Script("mqtt_load"), "Check MQTT at scale: QoS 1 and 2 under kills, many names and connections, and Paho's conformance tests"),
        ("mqtt-differential", Script("mqtt_differential"), "Compare what MQTT clients see with mosquitto in seeded histories, also while bundles move"),
        ("rocketmq", Script("rocketmq_crash"), "Kill the server under RocketMQ's Java client, and check that no confirmed message is lost"),
        ("machines", Script("machines_run"), "Break the names, addresses, networks and disks of nodes on machines made of namespaces"),
        ("rolling-upgrade", Script("rolling_upgrade"), "Upgrade a cluster from an earlier release under load in all five protocols"),
        ("disk-use", Script("disk_use"), "Write ten times a bookie's disk quota to the compose cluster, across a rolling restart"),
        ("registry-import", Script("registry_import"), "Import 20 000 subjects into etcd, and check that their cost is linear"),
        ("ledgers", Devtools, "Test Hulse's BookKeeper client against a running cluster"),
    ]),
    ("Comparison with Pulsar", &[
        ("admin-requests", PlainScript("admin_requests"), "Compare the requests of `hulse admin` with those of Pulsar's admin client"),
        ("admin-verbs", PlainScript("admin_verbs"), "Run every pulsar-admin verb against Hulse and Pulsar; writes docs/reference/verbs.md"),
        ("dashboards", Script("dashboards"), "List the queries of Grafana dashboards that return data: DIRECTORY..."),
    ]),
    ("Benchmarks", &[
        ("bench", Devtools, "Measure CPU, disk writes, memory, throughput and latency of Hulse, Pulsar and Kafka"),
        ("bench-bookie", Devtools, "Measure bookies over the BookKeeper protocol"),
        ("instructions", Devtools, "Count the instructions per message and compare with the recorded counts"),
        ("startup", Devtools, "Measure start-up time, idle memory and the size of the binary"),
        ("waiting", Script("waiting"), "Measure ten million delayed and a million unacknowledged messages"),
        ("cliffs", Script("cliffs"), "Check that costs grow no faster than producers, backlogs and acknowledgement holes"),
        ("large-machine", Script("large_machine"), "Measure each thread's share of a full load on 16 shards, and compaction with 64"),
        ("tracing-cost", Script("tracing_cost"), "Measure the CPU that tracing adds, at its default and at one entry in 16"),
        ("console", Script("console_run"), "Check the web console in Chromium with 100 000 topics, in a cluster, and left open for an hour"),
        ("search", Script("search_run"), "Find one message among a million, and measure publishes to another topic meanwhile"),
        ("crowd", Script("crowd"), "Measure connect time and memory of 10 000 producers and 10 000 consumers"),
        ("many-topics", Script("many_topics"), "Measure lists and statistics with 100 000 open topics"),
        ("churn", Script("churn"), "Create and delete many topics, and check that the memory is released"),
        ("tiered-storage", Script("tiered_storage"), "Measure offloading to SeaweedFS and reading back, with kills and a bad store"),
        ("functions", Script("functions_run"), "Kill functions and their worker under load in each runtime, and measure rate and memory"),
        ("connectors", Script("connectors_run"), "Run the conformance suite against every built-in connector, and measure rate and memory"),
        ("sql", Script("sql_run"), "Measure the rate and memory of SQL queries, and their effect on other topics"),
        ("change-data", Script("change_data_run"), "Keep a search index equal to a table while the source, the broker and the database are killed"),
        ("iceberg", Script("iceberg_run"), "Land five million records in an Iceberg table through kills, and read them with three engines"),
        ("outage", Script("outage"), "Measure add latency while a bookie is killed"),
        ("replication", Script("replication"), "Measure how fast auto-recovery replicates the data of a killed bookie"),
    ]),
    ("Releases", &[
        ("package", Devtools, "Build the archive, the Debian package, the container image and the Python wheel"),
        ("try-packages", Action::TryPackages, "Follow the README with both images, the compose clusters, the Debian package and the wheel"),
        ("platforms", Action::Platforms, "Build for macOS and ARM Linux, and follow the README under QEMU: [arm | macos]"),
        ("chart", Script("chart_run"), "Install and upgrade the Helm chart on a private Kubernetes API server"),
        ("wheel", Script("wheel_run"), "Install the Python wheel, time its fixture, and run 20 servers in parallel"),
        ("order", Action::Order, "Regenerate the list of functions that the linker places together"),
    ]),
];

impl Action {
    /// Whether the command passes `--help` on to a program that parses its options.
    pub(crate) fn has_own_help(self) -> bool {
        matches!(self, Action::Fuzz | Action::Sim | Action::TryPackages | Script(_) | Devtools)
    }
}

/// Returns the action and the description of the command called `name`.
pub(crate) fn find(name: &str) -> Option<(Action, &'static str)> {
    GROUPS.iter().flat_map(|(_, rows)| *rows).find(|row| row.0 == name).map(|row| (row.1, row.2))
}

/// Formats the list of all commands.
pub(crate) fn help() -> String {
    let mut text = "Usage: cargo xtask COMMAND [OPTIONS]\n".to_owned();
    for (group, rows) in GROUPS {
        let _ = writeln!(text, "\n{group}:");
        for (name, _, about) in rows {
            let _ = writeln!(text, "  {name:<20}{about}");
        }
    }
    text + "\n`cargo xtask COMMAND --help` shows the options of a command.\n"
}
