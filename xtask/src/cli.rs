//! The command line of `cargo xtask`: one table of commands, and one table for each command that has several kinds.

use std::fmt::Write;

use xtask::run::Failed;

/// How a command is carried out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Test,
    Lint,
    Docs,
    EndToEnd,
    Fuzz,
    Platforms,
    TryPackages,
    Sim,
    /// Plays this test of the platform simulation in an optimised build.
    SimPlatform(&'static str),
    /// Runs this script of `tests/e2e` against the release binary. The script parses the options.
    Script(&'static str),
    /// Runs a script of `tests/e2e` that takes no options against the release binary.
    PlainScript(&'static str),
    /// Runs this command of the `devtools` crate.
    Devtools(&'static str),
}

/// What a command line asks for.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Request<'a> {
    /// Print this text.
    Help(String),
    /// Carry out the action with these arguments.
    Run(Action, &'a [&'a str]),
}

#[derive(Clone, Copy)]
enum Command {
    One(Action),
    /// The first argument names one of the rows.
    OneOf(&'static Kinds),
}

struct Kinds {
    /// What the help calls the first argument.
    placeholder: &'static str,
    /// Whether the first row is taken if none is named.
    has_default: bool,
    rows: &'static [Row<Action>],
}

/// A name, its meaning and a one-line description.
type Row<T> = (&'static str, T, &'static str);

use Action::{Devtools, PlainScript, Script};
use Command::{One, OneOf};

#[rustfmt::skip]
const GROUPS: [(&str, &[Row<Command>]); 4] = [
    ("Everyday", &[
        ("test", One(Action::Test), "Run or resume the whole check, or some parts: [gate] [long] [release] [compute] [containers] [--missing | --again]"),
        ("lint", One(Action::Lint), "Check formatting, clippy, dependencies, licences, documents, stored formats and Python: [quick | NAME...]"),
        ("docs", One(Action::Docs), "Build the manual as a site with search, and check its links; needs mdbook"),
        ("end-to-end", One(Action::EndToEnd), "Test the server with the official clients: [--release] [FILE[::TEST]...] [pytest options]"),
        ("cluster", One(Script("local_cluster")), "Start brokers and bookies, or nodes, and a proxy on this machine, over etcd or ZooKeeper"),
    ]),
    ("Long runs", &[
        ("fuzz", One(Action::Fuzz), "Run the fuzz targets of the parsers"),
        ("sim", OneOf(&SIMULATIONS), "Check seeded histories against a model"),
        ("soak", OneOf(&SOAKS), "Put real processes under load and faults, and check that nothing confirmed is lost"),
        ("differential", OneOf(&PEERS), "Compare what clients see with another server"),
        ("clients", OneOf(&CLIENTS), "Run other projects' clients and tools"),
        ("bench", OneOf(&BENCHMARKS), "Measure time, CPU, memory and disk"),
    ]),
    ("Tools", &[
        ("dashboards", One(Script("dashboards")), "List the queries of Grafana dashboards that return data: DIRECTORY..."),
        ("ledgers", One(Devtools("ledgers")), "Test Hulse's BookKeeper client against a running cluster"),
    ]),
    ("Releases", &[
        ("package", One(Devtools("package")), "Build the archive, the Debian package, the container image and the Python wheel"),
        ("try-packages", One(Action::TryPackages), "Follow the README with both images, the compose clusters, the Debian package and the wheel"),
        ("platforms", One(Action::Platforms), "Build for macOS and ARM Linux, and follow the README under QEMU: [arm | macos]"),
        ("chart", One(Script("chart_run")), "Install and upgrade the Helm chart on a private Kubernetes API server"),
        ("docker", One(Script("docker_run")), "Run the image on a Docker engine, also in place of Pulsar's and under Testcontainers"),
        ("kubernetes", One(Script("kubernetes_run")), "Upgrade, scale and damage the chart's clusters under load, on the Kubernetes of KUBECONFIG"),
        ("wheel", One(Script("wheel_run")), "Install the Python wheel, time its fixture, and run 20 servers in parallel"),
    ]),
];

#[rustfmt::skip]
const SIMULATIONS: Kinds = Kinds { placeholder: "KIND", has_default: true, rows: &[
    ("state-machines", Action::Sim, "Simulate clusters of bookies and brokers under faults, one history for each seed"),
    ("platform", Action::SimPlatform("clients_lose_nothing"), "Simulate real brokers with all protocols, tiered storage and two regions: FIRST..END, the seeds"),
    ("schedules", Action::SimPlatform("all_schedules"), "Simulate consumers that act at random beside unloads and crashes: FIRST..END, the seeds"),
] };

#[rustfmt::skip]
const SOAKS: Kinds = Kinds { placeholder: "SCENARIO", has_default: true, rows: &[
    ("cluster", Script("soak"), "Run clients of all protocols on a cluster whose machines, network and metadata store fail at random"),
    ("standalone", Script("crash"), "Kill the server with kill -9 under load, repeatedly on the same data"),
    ("failover", Script("failover"), "Measure the pauses of publishes while brokers and bookies fail, restart and move bundles"),
    ("mass-failover", Script("mass_failover"), "Kill a broker of a cluster with 20 000 topics, and measure the time until all are served again"),
    ("tenants", Script("tenants_run"), "Measure the waits of a quiet tenant on three nodes, beside tenants that are held back in every way"),
    ("machines", Script("machines_run"), "Break the names, addresses, networks and disks of nodes on machines made of namespaces"),
    ("rolling-restart", Script("rolling_restart"), "Restart three secured nodes with 1 000 partitions in turn, under three Kafka clients"),
    ("rolling-upgrade", Script("upgrade"), "Upgrade a cluster from an earlier release under load in all five protocols"),
    ("mixed-cluster", Script("mixed_cluster"), "Run one Java and two Hulse brokers under each kind of leader, and kill both kinds"),
    ("balance", Script("balance"), "Check that three brokers even out a skewed load, and then leave it alone"),
    ("disk-use", Script("disk_use"), "Write ten times a bookie's disk quota to the compose cluster, across a rolling restart"),
    ("small-disk", Script("small_disk"), "Write 20 GB of mixed traffic to a standalone whose disk of 2 GB is 70 % live, without a refused write"),
    ("incidents", Script("incidents"), "Cause outages on the reference deployment, and check the alerts of a real Prometheus"),
    ("geo-replication", Script("geo_replication"), "Replicate between clusters under faults, and measure failover, CPU and throughput"),
    ("scalable", Script("scalable_load"), "Check scalable topics under splits, merges and kills, and beside Pulsar 5"),
    ("million", Script("million"), "Send a million messages through every subscription type and queue size"),
    ("kafka", Script("kafka_load"), "Check Kafka clients at scale: a million messages to Pulsar and back, broker kills, CPU beside Kafka"),
    ("mqtt", Script("mqtt_load"), "Check MQTT at scale: QoS 1 and 2 under kills, many names and connections, and Paho's conformance tests"),
    ("amqp", Script("amqp_load"), "Check AMQP at scale: confirmed messages through kills of the server, CPU beside RabbitMQ"),
    ("rocketmq", Script("rocketmq_crash"), "Kill the server under RocketMQ's Java client, and check that no confirmed message is lost"),
    ("flink", Script("flink_run"), "Run a Flink job from topic to topic through kills of nodes and of the job, and check exactly once"),
    ("functions", Script("functions_run"), "Kill functions and their worker under load in each runtime, and measure rate and memory"),
    ("connectors", Script("connectors_run"), "Run the conformance suite against every built-in connector, and measure rate and memory"),
    ("change-data", Script("change_data_run"), "Keep a search index equal to a table while the source, the broker and the database are killed"),
    ("iceberg", Script("iceberg_run"), "Land five million records in an Iceberg table through kills, and read them with three engines"),
] };

#[rustfmt::skip]
const PEERS: Kinds = Kinds { placeholder: "PEER", has_default: false, rows: &[
    ("pulsar", Script("pulsar_differential"), "Compare what is confirmed and delivered with Pulsar 5 in seeded histories, and probe the documented differences"),
    ("kafka", Script("kafka_differential"), "Compare records, compaction, retention, late requests, positions and ACLs with Apache Kafka in seeded histories"),
    ("share-groups", Script("kafka_share_differential"), "Compare share groups with Apache Kafka 4.4 in seeded histories of failures, expiring locks, resets and restarts"),
    ("mosquitto", Script("mqtt_differential"), "Compare what MQTT clients see with mosquitto in seeded histories, also while bundles move"),
    ("rabbitmq", Script("amqp_differential"), "Compare seeded operations with RabbitMQ while bundles move"),
    ("admin-requests", PlainScript("admin_requests"), "Compare the requests of `hulse admin` with those of Pulsar's admin client"),
    ("admin-verbs", PlainScript("admin_verbs"), "Run every pulsar-admin verb against Hulse and Pulsar; writes docs/reference/verbs.md"),
] };

#[rustfmt::skip]
const CLIENTS: Kinds = Kinds { placeholder: "SUITE", has_default: false, rows: &[
    ("pulsar-5", Script("pulsar_5"), "Check the V5 client of Pulsar 5, and move topics to its broker and back"),
    ("transactions", Script("transactions"), "Test transactions with the Java client, Spring, Flink and Pulsar"),
    ("kafka", Script("kafka_clients"), "Run Kafka's Java and Go clients, its tools, Connect, Streams, Quix and Faust"),
    ("kafka-groups", Script("kafka_groups"), "Time a new Kafka group's first record, and mix both group protocols with Java members"),
] };

#[rustfmt::skip]
const BENCHMARKS: Kinds = Kinds { placeholder: "CASE", has_default: true, rows: &[
    ("compare", Devtools("bench"), "Measure CPU, disk writes, memory, throughput and latency of Hulse, Pulsar and Kafka"),
    ("bookie", Devtools("bench-bookie"), "Measure bookies over the BookKeeper protocol"),
    ("instructions", Devtools("instructions"), "Count the instructions per message and compare with the recorded counts"),
    ("startup", Devtools("startup"), "Measure start-up time, idle memory and the size of the binary"),
    ("node-cost", Script("node_cost"), "Compare the CPU time of three nodes with that of a broker and three bookies; also 500 producers with Key_Shared"),
    ("large-machine", Script("large_machine"), "Measure each thread's share of a full load on 16 shards, and compaction with 64"),
    ("kafka-codecs", Script("kafka_codecs"), "Measure compressed batches of three Kafka clients, beside Apache Kafka"),
    ("kafka-costs", Script("kafka_costs"), "Measure the disk and memory of compaction, idle partitions, many groups, and CPU per Kafka record"),
    ("registry-import", Script("registry_import"), "Import 20 000 subjects into etcd, and check that their cost is linear"),
    ("waiting", Script("waiting"), "Measure ten million delayed and a million unacknowledged messages"),
    ("cliffs", Script("cliffs"), "Check that costs grow no faster than producers, backlogs and acknowledgement holes"),
    ("metadata-calls", Script("metadata_calls"), "Count the calls to etcd of requests that change nothing, on three secured nodes with 5 000 partitions"),
    ("large-installation", Script("large_installation"), "Measure new topics on 12 nodes, splits of 50 000 partitions, large Kafka groups, deletion and scrapes"),
    ("tracing-cost", Script("tracing_cost"), "Measure the CPU that tracing adds, at its default and at one entry in 16"),
    ("console", Script("console_run"), "Check the web console in Chromium with 100 000 topics, in a cluster, and left open for an hour"),
    ("search", Script("search_run"), "Find one message among a million, and measure publishes to another topic meanwhile"),
    ("crowd", Script("crowd"), "Measure connect time and memory of 10 000 producers and 10 000 consumers"),
    ("many-topics", Script("many_topics"), "Measure lists and statistics with 100 000 open topics"),
    ("closed-topics", Script("closed_topics"), "Measure a lag monitor and the first publish on closed topics, and the disk use beside a slow backup"),
    ("churn", Script("churn"), "Create and delete many topics, and check that the memory is released"),
    ("tiered-storage", Script("tiered_storage"), "Measure offloading to SeaweedFS and reading back, with kills and a bad store"),
    ("sql", Script("sql_run"), "Measure the rate and memory of SQL queries, and their effect on other topics"),
    ("outage", Script("outage"), "Measure add latency while a bookie is killed"),
    ("replication", Script("replication"), "Measure how fast auto-recovery replicates the data of a killed bookie"),
] };

/// Finds the action of a command line, or the help that it asks for.
pub(crate) fn parse<'a>(command_line: &'a [&'a str]) -> Result<Request<'a>, Failed> {
    let (name, arguments) = match command_line {
        [] | ["help" | "--help" | "-h"] => return Ok(Request::Help(help())),
        ["help", name] => (*name, &["--help"][..]),
        [name, arguments @ ..] => (*name, arguments),
    };
    let (_, command, about) = commands().find(|row| row.0 == name).ok_or_else(|| unknown_command(name))?;
    let (action, about, arguments) = match (command, arguments) {
        (One(action), _) => (action, about, arguments),
        (OneOf(kinds), ["--help" | "-h"]) => return Ok(Request::Help(kinds.help(name))),
        (OneOf(kinds), _) => {
            let ((_, action, about), rest) = kinds.choose(name, arguments)?;
            (action, about, rest)
        }
    };
    Ok(match arguments {
        ["--help" | "-h"] if !action.has_own_help() => Request::Help(format!("{about}\n")),
        _ => Request::Run(action, arguments),
    })
}

impl Action {
    /// Whether the command passes `--help` on to a program that parses its options.
    fn has_own_help(self) -> bool {
        matches!(self, Action::Fuzz | Action::Sim | Action::TryPackages | Script(_) | Devtools(_))
    }
}

impl Kinds {
    /// Returns the row that the `arguments` of the `command` choose, and the arguments that are left for it.
    fn choose<'a>(&self, command: &str, arguments: &'a [&'a str]) -> Result<(Row<Action>, &'a [&'a str]), Failed> {
        let refusal = |what: String| Failed(format!("{what}\n\n{}", self.help(command)));
        match arguments {
            [name, rest @ ..] if !name.starts_with('-') => match self.rows.iter().find(|row| row.0 == *name) {
                Some(row) => Ok((*row, rest)),
                None => Err(refusal(format!("unknown {} `{name}`", self.placeholder))),
            },
            _ if self.has_default => Ok((self.rows[0], arguments)),
            _ => Err(refusal(format!("the {} is missing", self.placeholder))),
        }
    }

    fn usage(&self, command: &str) -> String {
        let placeholder = self.placeholder;
        if self.has_default { format!("{command} [{placeholder}]") } else { format!("{command} {placeholder}") }
    }

    fn help(&self, command: &str) -> String {
        let mut text = format!("Usage: cargo xtask {} [OPTIONS]\n\n", self.usage(command));
        for (index, (name, _, about)) in self.rows.iter().enumerate() {
            let default = if self.has_default && index == 0 { " (the default)" } else { "" };
            let _ = writeln!(text, "  {name:<20}{about}{default}");
        }
        text + &format!("\n`cargo xtask {command} {} --help` shows the options of one.\n", self.placeholder)
    }
}

fn commands() -> impl Iterator<Item = Row<Command>> {
    GROUPS.into_iter().flat_map(|(_, rows)| rows.iter().copied())
}

/// Names the commands that have a kind called `name`, or else lists all commands.
fn unknown_command(name: &str) -> Failed {
    let owners = commands().filter(|row| matches!(row.1, OneOf(kinds) if kinds.rows.iter().any(|kind| kind.0 == name)));
    let meant: Vec<String> = owners.map(|row| format!("`cargo xtask {} {name}`", row.0)).collect();
    match meant.is_empty() {
        true => Failed(format!("unknown command `{name}`\n\n{}", help())),
        false => Failed(format!("unknown command `{name}`: use {}", meant.join(" or "))),
    }
}

/// Formats the list of all commands.
fn help() -> String {
    let mut text = "Usage: cargo xtask COMMAND [OPTIONS]\n".to_owned();
    for (group, rows) in GROUPS {
        let _ = writeln!(text, "\n{group}:");
        for (name, command, about) in rows {
            let usage = if let OneOf(kinds) = command { kinds.usage(name) } else { (*name).to_owned() };
            let _ = writeln!(text, "  {usage:<20}{about}");
        }
    }
    text + "\n`cargo xtask COMMAND --help` shows the options of a command, or its kinds.\n"
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn the_first_argument_chooses_the_kind_and_an_option_takes_the_default() {
        let check = |line: &str, action, rest: &[&str]| {
            let words = Vec::from_iter(line.split(' '));
            assert_eq!(parse(&words).unwrap(), Request::Run(action, rest), "{line}");
        };
        check("soak", Script("soak"), &[]);
        check("soak --minutes 0", Script("soak"), &["--minutes", "0"]);
        check("soak kafka --help", Script("kafka_load"), &["--help"]);
        check("differential kafka 0..5", Script("kafka_differential"), &["0..5"]);
        check("bench bookie --rounds 2", Devtools("bench-bookie"), &["--rounds", "2"]);
        check("sim platform 3..4", Action::SimPlatform("clients_lose_nothing"), &["3..4"]);
        check("dashboards mine", Script("dashboards"), &["mine"]);
    }

    #[test]
    fn a_wrong_name_runs_nothing_and_the_error_shows_the_right_ones() {
        let refusal = |words: &[&str]| parse(words).unwrap_err().0;
        assert_eq!(refusal(&["mqtt"]), "unknown command `mqtt`: use `cargo xtask soak mqtt`");
        assert!(refusal(&["sock"]).contains("soak [SCENARIO]"));
        assert!(refusal(&["soak", "kafak"]).starts_with("unknown SCENARIO `kafak`\n\nUsage: cargo xtask soak"));
        assert!(refusal(&["differential", "--steps", "9"]).contains("\n  rabbitmq "));
    }

    #[test]
    fn help_never_starts_a_run() {
        let help = |words: &[&str]| match parse(words).unwrap() {
            Request::Help(text) => text,
            run => panic!("{words:?} is {run:?}"),
        };
        assert!(help(&["bench", "--help"]).contains("\n  startup "));
        assert_eq!(help(&["help", "bench"]), help(&["bench", "-h"]));
        assert!(help(&["differential", "admin-verbs", "--help"]).starts_with("Run every pulsar-admin verb"));
    }

    #[test]
    fn every_script_exists() {
        let actions = commands().flat_map(|row| match row.1 {
            One(action) => vec![action],
            OneOf(kinds) => kinds.rows.iter().map(|kind| kind.1).collect(),
        });
        for action in actions {
            if let Script(name) | PlainScript(name) = action {
                let exists = |directory| Path::new(&format!("../tests/{directory}/{name}.py")).exists();
                assert!(exists("e2e") || exists("e2e/runs"), "{name}");
            }
        }
    }
}
