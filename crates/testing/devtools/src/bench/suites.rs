//! The benchmark suites: which cases run on which servers. Each subject of a suite is one result table.

use super::Sizes;
use super::case::Case;
use super::figures::RatioReference;
use super::target::Kind::{self, Floor, Hulse, HulseKafka, Kafka, KafkaNoSync, Pulsar, PulsarNoJournal};

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Suite {
    /// `costs`, `scale` and a catch-up reader
    Short,
    /// Fixed rates, full load, one message in flight, backlogs
    Costs,
    /// From an idle server to 100 000 topics and 1 000 consumers
    Scale,
    /// Sizes, partitions and subscriptions as in the OpenMessaging Benchmark
    Workloads,
    /// Publish latency during disturbances such as unloads, compaction and reconnections
    Calm,
    /// The three main tests of the OpenMessaging comparison; use it with --replicated
    Headline,
    /// The same with a smaller backlog, and the latency at 10 000 messages per second
    HeadlineShort,
    /// Throughput with all replicas counted, latency up to p99.99, and catch-up with small entries
    Comparison,
    /// The comparison in the README: both protocols, with and without fsync; --plots draws its chart
    Readme,
    /// The cost of durable writes, against the baseline server and `fio`
    Writes,
    /// Cold reads, and their effect on producers
    Reads,
    /// The same requests with --megabytes and ten times as much stored
    Growth,
    /// Loads that are hard for one shared log: interleaved backlogs, and a stream of tiny messages
    Shapes,
    /// A backlog on 100 partitions in small batches, against Kafka and the baseline; add `--servers hulse,hulse-kafka,kafka-no-sync,floor`
    CatchUp,
    /// What catching up costs three nodes and their producers; use it with --replicated
    CatchUpNodes,
}

/// A group of cases that run on the same servers and are printed as one result table.
pub(crate) struct Subject {
    pub(crate) title: &'static str,
    pub(crate) servers: &'static [Kind],
    /// The row to which the table's ratios refer.
    pub(crate) versus: RatioReference,
    pub(crate) cases: Vec<Case>,
}

pub(crate) const ALL: &[Kind] = &[Hulse, Floor, Pulsar, Kafka, KafkaNoSync];
/// The servers that `--servers` can name.
pub(crate) const SELECTABLE: &[Kind] = &[Hulse, HulseKafka, Floor, Pulsar, PulsarNoJournal, Kafka, KafkaNoSync];
/// The servers whose reads are compared.
const READING: &[Kind] = &[Hulse, HulseKafka, Pulsar, KafkaNoSync];
/// The servers that fsync before they confirm a message.
const SYNCING: &[Kind] = &[Hulse, Floor, Pulsar, Kafka];

/// The case whose lowest rate is halved for [`headline_latency`].
pub(crate) const MAXIMUM_LOAD: &str = "full";

/// A panel in the chart of [`Suite::Readme`].
pub(crate) struct Panel {
    pub(crate) title: &'static str,
    /// The beginning of the case's name.
    pub(crate) case: &'static str,
    pub(crate) column: &'static str,
}

pub(crate) const README_CHART: [Panel; 6] = [
    Panel { title: "Full load: MB/s (more is better)", case: "full", column: "MB/s in" },
    Panel { title: "Full load: CPU µs a message", case: "full", column: "CPU µs/msg" },
    Panel { title: "Full load: memory, MB", case: "full", column: "RSS MB" },
    Panel { title: "Cold backlog: MB/s (more is better)", case: "drain", column: "MB/s out" },
    Panel { title: "Cold backlog: CPU s/GB", case: "drain", column: "CPU s/GB" },
    Panel { title: "10 000 a second: publish p50, ms", case: "rate", column: "publish p50 ms" },
];

/// The default of `--latency-rate` in [`Suite::Comparison`].
const COMPARISON_RATE: u32 = 20_000;

/// MirrorMaker writes batches of 16 KB, the default of Kafka's producer.
const MIRRORED: &str = "+batch-16";

const WORKLOAD_MODIFIERS: &str = "size-1024 size-100 partitions-16 partitions-16+size-100 partitions-100 subscriptions-2 subscriptions-5 \
    shared-50 shared-50+keys-10000";
const DISTURBANCES: &str = "unload unload-bundles rollover-500 compaction-1000 trimming-2000 catch-up-1000 scrapes-10000 \
    new-topics-10000 reconnects-10000";

impl Suite {
    /// Returns the tables of the suite, except for the one of [`headline_latency`].
    pub(crate) fn subjects(self, sizes: Sizes) -> Vec<Subject> {
        let megabytes = u64::from(sizes.megabytes);
        let catch_up = |servers| subject("Beside a reader that catches up", servers, "rate-10000+catch-up-4000");
        let growth = |title, details| Subject {
            versus: RatioReference::FirstCase,
            ..subject(title, &[Hulse], &each("rate-10000", details))
        };
        match self {
            Suite::Short => {
                let parts = [Suite::Costs, Suite::Scale].into_iter().flat_map(|suite| suite.subjects(sizes));
                parts.chain([catch_up(&[Hulse])]).collect()
            }
            Suite::Costs => vec![
                subject("Fixed rates", SYNCING, "rate-10000 rate-1000"),
                subject("Full load", ALL, "full full+size-100+partitions-16"),
                subject("One in flight", &[Hulse, Floor], "single+subscriptions-0"),
                subject("A backlog", &[Hulse, Pulsar, KafkaNoSync], "drain-1000"),
                subject("With their own tools", &[Hulse, KafkaNoSync], "tools-1000 tools-400+size-100+partitions-16"),
            ],
            Suite::Scale => vec![
                subject("Idle", &[Hulse], "idle"),
                subject("Many topics", &[Hulse], "create-100000"),
                growth("Growth with topics", "topics-1 topics-100 topics-10000 topics-100000"),
                growth("Growth with consumers", "shared-1 shared-100 shared-1000"),
            ],
            Suite::Workloads => vec![
                subject(
                    "Workloads at a fixed rate",
                    SYNCING,
                    &(each("rate-10000", WORKLOAD_MODIFIERS) + "rate-1000+size-65536"),
                ),
                subject("Workloads at full load", SYNCING, &(each("full", WORKLOAD_MODIFIERS) + "full+size-65536")),
                catch_up(SYNCING),
            ],
            Suite::Headline => vec![
                subject("Maximum throughput", ALL, &format!("{MAXIMUM_LOAD} full+partitions-100")),
                subject("A cold backlog", ALL, "drain-1000+partitions-100+rate-10000"),
            ],
            Suite::HeadlineShort => vec![
                subject("Maximum throughput", ALL, "full full+partitions-100"),
                subject("A cold backlog", &[Hulse, Pulsar, KafkaNoSync], "drain-400+partitions-100+rate-10000"),
                subject("Publish latency", ALL, "rate-10000"),
            ],
            Suite::Calm => vec![subject("Calm", &[Hulse], &each("rate-10000", DISTURBANCES))],
            Suite::Comparison => {
                let rate = sizes.latency_rate.unwrap_or(COMPARISON_RATE);
                let seconds = sizes.latency_messages.div_ceil(rate);
                let backlog = format!("drain-{megabytes}+partitions-100+batch-1+aged+rate-10000");
                vec![
                    subject("Maximum throughput", SELECTABLE, "full+all-replicas full+partitions-100+all-replicas"),
                    subject("Publish latency", SELECTABLE, &format!("rate-{rate}+seconds-{seconds}+all-replicas")),
                    subject("A cold backlog of small entries", READING, &backlog),
                ]
            }
            Suite::Readme => vec![
                subject("Maximum throughput", SELECTABLE, "full"),
                subject("Publish latency", SELECTABLE, "rate-10000"),
                subject("A cold backlog", SELECTABLE, &format!("drain-{megabytes}+partitions-100+batch-16")),
            ],
            Suite::Writes => vec![
                subject("Fixed rates", SELECTABLE, "rate-10000 rate-10000+cloud rate-200+size-100"),
                subject("Full load", SELECTABLE, "full"),
            ],
            Suite::Reads => {
                let one =
                    each(&format!("drain-{megabytes}+batch-1+aged+only-1"), "topics-100 topics-1000 topics-100+cloud");
                let beside = each(&format!("rate-1000+catch-up-{megabytes}"), "reading-0 reading-60+cloud");
                let refill = format!("refill-{megabytes}+topics-100+batch-1+aged+cloud");
                let single = format!("search-{megabytes}{MIRRORED} transactional-{megabytes}");
                vec![
                    subject("One of many interleaved topics", READING, &one),
                    subject("Beside a cold reader", READING, &beside),
                    subject("Refilling a lost node", &[Hulse], &refill),
                    subject("A cold backlog", READING, &format!("drain-{megabytes}+partitions-100")),
                    subject("Single requests", READING, &single),
                ]
            }
            Suite::Shapes => {
                let kafka = &[Hulse, HulseKafka, KafkaNoSync];
                let beside = "drain-300+size-300+topics-2+batch-1+only-1+beside-136+aged";
                vec![
                    subject("A cold backlog", kafka, "drain-1000+partitions-100"),
                    subject("Small entries beside large ones", &[Hulse, KafkaNoSync], beside),
                    subject("Topics that are not sorted yet", &[Hulse, KafkaNoSync], "drain-100+topics-100+batch-1"),
                    subject("Key_Shared", &[Hulse, Pulsar], "rate-5000+even+size-100+shared-4+keys-1000"),
                ]
            }
            Suite::CatchUp => {
                let backlog = format!("drain-{megabytes}+partitions-100");
                let kafka = |title, details: &str| {
                    let cases = each(&format!("{backlog}{details}"), "batch-16 batch-1");
                    subject(title, &[HulseKafka, KafkaNoSync, Floor], &cases)
                };
                vec![
                    kafka("A young backlog by Kafka's protocol", ""),
                    kafka("With TLS", "+tls"),
                    kafka("With Kafka's Java consumer", "+java"),
                    kafka("An old backlog", "+aged"),
                    subject("By Pulsar's protocol", &[Hulse, Floor], &format!("{backlog}+batch-16")),
                    subject("Ten subscriptions", &[Hulse], &format!("drain-{megabytes}+subscriptions-10")),
                ]
            }
            Suite::CatchUpNodes => {
                let beside = format!("rate-1000+catch-up-{megabytes}+across-100+batch-16+reading-0");
                vec![
                    subject("Unbatched messages", READING, &format!("drain-{megabytes}+partitions-100+batch-1")),
                    subject("Beside a reader of 100 partitions", READING, &beside),
                ]
            }
            Suite::Growth => {
                let tenfold = |title: &'static str, work: &str, details: &str| Subject {
                    versus: RatioReference::FirstCase,
                    ..subject(title, READING, &format!("{work}-{megabytes}{details} {work}-{megabytes}0{details}"))
                };
                vec![
                    tenfold("Reading one of 100 topics", "drain", "+topics-100+batch-10+aged+only-1"),
                    tenfold("A search by time", "search", MIRRORED),
                    tenfold("The first fetch after a restart", "transactional", ""),
                ]
            }
        }
    }
}

/// Returns the latency test of [`Suite::Headline`].
pub(crate) fn headline_latency(messages_per_second: u64) -> Subject {
    subject("Publish latency", ALL, &format!("rate-{messages_per_second}+seconds-30"))
}

fn subject(title: &'static str, servers: &'static [Kind], cases: &str) -> Subject {
    let cases = cases.split_whitespace().map(|case| case.parse().expect("the test below parses them")).collect();
    Subject { title, servers, versus: RatioReference::FirstServer, cases }
}

/// Returns one case for each modifier in `details`.
fn each(work: &str, details: &str) -> String {
    details.split_whitespace().map(|detail| format!("{work}+{detail} ")).collect()
}

#[cfg(test)]
mod tests {
    use clap::ValueEnum;

    use super::Suite;

    #[test]
    fn every_subject_has_cases() {
        let args: crate::bench::Args = clap::Parser::parse_from(["bench"]);
        let mut subjects = Suite::value_variants().iter().flat_map(|suite| suite.subjects(args.sizes));
        assert!(subjects.all(|subject| !subject.cases.is_empty()));
    }
}
