//! Parses benchmark cases. A case is a kind of workload followed by modifiers, joined by `+`:
//! `full+size-100+partitions-16`.

use std::fmt;
use std::str::FromStr;

/// One benchmark scenario, as named on the command line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Case {
    name: String,
    pub(crate) workload: Workload,
    /// The message size in bytes, or `None` to use the `--size` option.
    pub(crate) size: Option<u64>,
    /// The length of the measured window, or `None` to use the `--seconds` option.
    pub(crate) seconds: Option<u64>,
    /// The messages per second that the producers go on sending during a [`Workload::Drain`].
    pub(crate) live_rate: Option<u64>,
    /// The messages per batch at full load, or `None` to use the `--batch-messages` option.
    pub(crate) batch_messages: Option<u64>,
    /// The messages per batch of the topics after the first, if they differ.
    pub(crate) batch_messages_beside: Option<u64>,
    /// Whether the messages of a fixed rate are due one by one, instead of every millisecond.
    pub(crate) is_even: bool,
    /// The number of topics that a [`Workload::Drain`] reads, or `None` for all.
    pub(crate) read_topics: Option<u64>,
    /// The rate limit of a [`Disturbance::CatchUp`], or 0 for none.
    pub(crate) catch_up_megabytes_per_second: u64,
    /// The number of topics that a [`Disturbance::CatchUp`] reads.
    pub(crate) catch_up_topics: u64,
    pub(crate) reading_client: ReadingClient,
    /// Whether a backlog rests for `--backlog-age` before it is read.
    pub(crate) is_aged: bool,
    pub(crate) is_on_cloud_volume: bool,
    /// Whether a message is confirmed only when all replicas have it.
    pub(crate) waits_for_all_replicas: bool,
    pub(crate) topology: Topology,
    pub(crate) disturbance: Option<Disturbance>,
}

/// Who reads the backlog of a [`Workload::Drain`]. All but the first speak only Kafka's protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadingClient {
    Generator,
    GeneratorWithTls,
    /// Kafka's own consumer, in its tool for performance tests.
    Java,
}

/// The activity that a case measures.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Workload {
    /// Messages are produced and consumed at the same time.
    Flow(PublishMode),
    /// A backlog is read as fast as possible.
    Drain { megabytes: u64 },
    /// The server's own tools write a backlog, then read it.
    Tools { megabytes: u64 },
    /// One of three nodes that hold a backlog is replaced by an empty one.
    Refill { megabytes: u64 },
    /// A Kafka partition with old timestamps is searched by time.
    Search { megabytes: u64 },
    /// The first batch of a transactional Kafka partition is fetched after a restart.
    Transactional { megabytes: u64 },
    /// Topics are created and listed, and are used again after a restart.
    Create { topics: u64 },
    /// No client is connected; only the server's startup and idle resource use are measured.
    Idle,
    /// One of three nodes with many topics is killed.
    Failover(Failover),
}

/// The topics, load and memory of a [`Workload::Failover`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Failover {
    /// The number of all topics, which is at least `active + written`.
    pub(crate) topics: u64,
    /// The number of topics that have a producer and a consumer.
    pub(crate) active: u64,
    /// The number of inactive topics that hold a message.
    pub(crate) written: u64,
    /// The rate of all active topics together.
    pub(crate) messages_per_second: u64,
    /// The memory limit of each node.
    pub(crate) memory_mebibytes: u64,
}

/// How fast the producers publish.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PublishMode {
    /// A fixed rate, in batches of the messages that are due within a millisecond. Latency is measured from when a
    /// batch was due, so a late generator does not lower the rate.
    Rate { messages_per_second: u64 },
    /// The maximum rate that the limit on unconfirmed messages and the consumers allow.
    Full,
    /// One message at a time, each sent after the receipt of the previous one.
    Single,
}

/// The topics, subscriptions and consumers of a case.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Topology {
    /// The number of topics or partitions, which a Pulsar broker treats alike.
    pub(crate) topics: u64,
    /// The number of subscriptions per topic.
    pub(crate) subscriptions: u64,
    /// The number of consumers per shared subscription, or `None` for an exclusive subscription.
    pub(crate) shared: Option<u64>,
    /// The number of distinct message keys. With keys, shared subscriptions are key_shared.
    pub(crate) keys: Option<u64>,
    pub(crate) is_batched: bool,
}

/// An operation that runs concurrently with a [`Workload::Flow`], to measure its effect on latency.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Disturbance {
    /// The measured topic is unloaded repeatedly.
    Unload,
    /// The whole namespace is unloaded repeatedly.
    UnloadBundles,
    /// Ledgers roll over after this many entries.
    Rollover { entries: u64 },
    /// Another topic of this size is compacted.
    Compaction { megabytes: u64 },
    /// Another topic of this size is truncated.
    Trimming { megabytes: u64 },
    /// A backlog of this size is read from another topic.
    CatchUp { megabytes: u64 },
    /// `/metrics` is fetched repeatedly while this many other topics are loaded.
    Scrapes { topics: u64 },
    /// This many topics are created.
    NewTopics { topics: u64 },
    /// This many clients disconnect and reconnect at once.
    Reconnects { clients: u64 },
}

impl Topology {
    pub(crate) const PLAIN: Topology =
        Topology { topics: 1, subscriptions: 1, shared: None, keys: None, is_batched: true };
}

impl Failover {
    fn new(topics: u64) -> Self {
        Failover { topics, active: topics.div_ceil(100), written: 0, messages_per_second: 1000, memory_mebibytes: 2048 }
    }

    fn with(mut self, modifier: &str) -> Option<Self> {
        match word(modifier) {
            ("active", Some(count @ 1..)) => self.active = count,
            ("written", Some(count)) => self.written = count,
            ("rate", Some(rate @ 1..)) => self.messages_per_second = rate,
            ("memory", Some(mebibytes @ 1..)) => self.memory_mebibytes = mebibytes,
            _ => return None,
        }
        (self.active + self.written <= self.topics).then_some(self)
    }
}

impl Case {
    /// Returns whether the case takes much longer than a measured window. Such a case runs only in the first round.
    pub(crate) fn is_long(&self) -> bool {
        matches!(self.workload, Workload::Create { .. } | Workload::Tools { .. } | Workload::Failover(_))
            || matches!(self.disturbance, Some(Disturbance::CatchUp { megabytes: 2001.. }))
            || self.topology.topics > 10_000
    }

    /// Returns whether the case is a backlog that the load generator reads whole, once, and without other traffic.
    pub(crate) fn is_plain_drain(&self) -> bool {
        matches!(self.workload, Workload::Drain { .. })
            && self.reading_client == ReadingClient::Generator
            && self.live_rate.is_none()
            && self.read_topics.is_none()
            && self.topology.subscriptions == 1
    }

    /// Applies one modifier. Returns `None` if it is unknown or incompatible with the rest of the case.
    fn add(&mut self, modifier: &str) -> Option<()> {
        let is_catching_up = matches!(self.disturbance, Some(Disturbance::CatchUp { .. }));
        match (self.workload, word(modifier)) {
            (Workload::Create { .. } | Workload::Idle, _) => return None,
            (Workload::Search { .. }, ("batch", Some(messages @ 1..=1000))) => self.batch_messages = Some(messages),
            (Workload::Search { .. } | Workload::Transactional { .. }, _) => return None,
            (Workload::Failover(failover), _) => self.workload = Workload::Failover(failover.with(modifier)?),
            (_, ("size", Some(bytes @ 1..=1_048_576))) => self.size = Some(bytes),
            (_, ("partitions" | "topics", Some(count @ 1..))) => self.topology.topics = count,
            (Workload::Tools { .. }, _) => return None,
            (_, ("cloud", None)) => self.is_on_cloud_volume = true,
            (
                Workload::Flow(PublishMode::Full) | Workload::Drain { .. } | Workload::Refill { .. },
                ("batch", Some(messages @ 1..=1000)),
            ) => self.batch_messages = Some(messages),
            (Workload::Drain { .. } | Workload::Refill { .. }, ("aged", None)) => self.is_aged = true,
            (Workload::Refill { .. }, _) => return None,
            (Workload::Drain { .. }, ("tls", None)) if self.is_plain_drain() => {
                self.reading_client = ReadingClient::GeneratorWithTls
            }
            (Workload::Drain { .. }, ("java", None)) if self.is_plain_drain() => {
                self.reading_client = ReadingClient::Java
            }
            (_, ("rate" | "only" | "subscriptions", _)) if self.reading_client != ReadingClient::Generator => {
                return None;
            }
            (Workload::Drain { .. }, ("rate", Some(rate @ 1..))) if self.read_topics.is_none() => {
                self.live_rate = Some(rate)
            }
            (Workload::Drain { .. }, ("only", Some(count @ 1..))) if self.live_rate.is_none() => {
                self.read_topics = Some(count)
            }
            (Workload::Drain { .. }, ("beside", Some(messages @ 1..=1000))) if self.read_topics.is_some() => {
                self.batch_messages_beside = Some(messages)
            }
            (Workload::Flow(PublishMode::Rate { messages_per_second: 1000..=20_000 }), ("even", None)) => {
                self.is_even = true
            }
            (Workload::Flow(_), ("all-replicas", None)) => self.waits_for_all_replicas = true,
            (_, ("reading", Some(rate))) if is_catching_up => self.catch_up_megabytes_per_second = rate,
            (_, ("across", Some(count @ 1..))) if is_catching_up => self.catch_up_topics = count,
            (_, ("batch", Some(messages @ 1..=1000))) if is_catching_up => self.batch_messages = Some(messages),
            (Workload::Flow(_), ("seconds", Some(seconds @ 1..))) => self.seconds = Some(seconds),
            (Workload::Flow(_), ("subscriptions", Some(0))) => self.topology.subscriptions = 0,
            (_, ("subscriptions", Some(count @ 1..))) => self.topology.subscriptions = count,
            (_, ("shared", Some(count @ 1..))) => self.topology.shared = Some(count),
            // Keys disable batching, because a whole batch would go to the consumer of its first key.
            (_, ("keys", Some(count @ 1..))) => (self.topology.keys, self.topology.is_batched) = (Some(count), false),
            (_, ("unbatched", None)) => self.topology.is_batched = false,
            (Workload::Flow(_), _) if self.disturbance.is_none() => self.disturbance = Some(disturbance(modifier)?),
            (Workload::Flow(_) | Workload::Drain { .. }, _) => return None,
        }
        Some(())
    }
}

impl FromStr for Case {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong = |part: &str| {
            format!(
                "cannot use `{part}` in case `{text}`: expected, for example, `rate-10000` or `full+size-100`; docs/contributing/running-benchmarks.md lists all"
            )
        };
        let mut parts = text.split('+');
        let first = parts.next().unwrap_or_default();
        let workload = work(first).ok_or_else(|| wrong(first))?;
        let mut case = Case {
            name: text.to_owned(),
            workload,
            size: None,
            seconds: None,
            live_rate: None,
            batch_messages: None,
            batch_messages_beside: None,
            is_even: false,
            read_topics: None,
            catch_up_megabytes_per_second: 100,
            catch_up_topics: 1,
            reading_client: ReadingClient::Generator,
            is_aged: false,
            is_on_cloud_volume: false,
            waits_for_all_replicas: false,
            topology: Topology::PLAIN,
            disturbance: None,
        };
        case.topology.is_batched = workload != Workload::Flow(PublishMode::Single);
        parts.try_for_each(|part| case.add(part).ok_or_else(|| wrong(part)))?;
        Ok(case)
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

fn work(text: &str) -> Option<Workload> {
    Some(match word(text) {
        ("rate", Some(messages_per_second @ 1..)) => Workload::Flow(PublishMode::Rate { messages_per_second }),
        ("full", None) => Workload::Flow(PublishMode::Full),
        ("single", None) => Workload::Flow(PublishMode::Single),
        ("drain", Some(megabytes @ 1..)) => Workload::Drain { megabytes },
        ("tools", Some(megabytes @ 1..)) => Workload::Tools { megabytes },
        ("refill", Some(megabytes @ 1..)) => Workload::Refill { megabytes },
        ("search", Some(megabytes @ 1..)) => Workload::Search { megabytes },
        ("transactional", Some(megabytes @ 1..)) => Workload::Transactional { megabytes },
        ("create", Some(topics @ 1..)) => Workload::Create { topics },
        ("failover", Some(topics @ 1..)) => Workload::Failover(Failover::new(topics)),
        ("idle", None) => Workload::Idle,
        _ => return None,
    })
}

fn disturbance(text: &str) -> Option<Disturbance> {
    Some(match word(text) {
        ("unload", None) => Disturbance::Unload,
        ("unload-bundles", None) => Disturbance::UnloadBundles,
        ("rollover", Some(entries @ 1..)) => Disturbance::Rollover { entries },
        ("compaction", Some(megabytes @ 1..)) => Disturbance::Compaction { megabytes },
        ("trimming", Some(megabytes @ 1..)) => Disturbance::Trimming { megabytes },
        ("catch-up", Some(megabytes @ 1..)) => Disturbance::CatchUp { megabytes },
        ("scrapes", Some(topics)) => Disturbance::Scrapes { topics },
        ("new-topics", Some(topics @ 1..)) => Disturbance::NewTopics { topics },
        ("reconnects", Some(clients @ 1..)) => Disturbance::Reconnects { clients },
        _ => return None,
    })
}

/// Splits `text` into a name and the number after its last hyphen, if there is one.
fn word(text: &str) -> (&str, Option<u64>) {
    match text.rsplit_once('-').map(|(name, number)| (name, number.parse::<u32>())) {
        Some((name, Ok(number))) => (name, Some(number.into())),
        _ => (text, None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cases_are_named_as_they_are_printed() {
        for good in
            ["full", "rate-1", "rate-10000", "single+subscriptions-0", "drain-5+shared-2", "full+unload-bundles"]
        {
            assert_eq!(good.parse::<Case>().unwrap().to_string(), good);
        }
        for bad in ["", "rate", "rate-", "rate-0", "rate--1", "Full", "10000", "full+", "full+topics-0"] {
            bad.parse::<Case>().unwrap_err();
        }
    }

    #[test]
    fn details_that_would_have_no_effect_are_refused() {
        for bad in [
            "idle+size-1",
            "failover-100+partitions-2",
            "failover-100+written-100",
            "drain-1+seconds-5",
            "tools-1+shared-2",
            "drain-1+unload",
            "drain-1+rate-0",
            "full+rate-1",
            "full+aged",
            "full+even",
            "full+tls",
            "drain-1+java+tls",
            "drain-1+java+subscriptions-2",
            "rate-1+across-2",
            "drain-1+beside-5",
            "rate-1+batch-1",
            "rate-1+reading-60",
            "drain-1+only-1+rate-1",
            "drain-1+rate-1+only-1",
            "refill-1+shared-2",
            "search-1+partitions-2",
            "drain-1+subscriptions-0",
            "full+unload+scrapes-1",
        ] {
            bad.parse::<Case>().unwrap_err();
        }
    }

    #[test]
    fn details_add_up() {
        let case: Case = "full+size-100+partitions-16+shared-5+keys-7+catch-up-40".parse().unwrap();
        assert_eq!(
            case.topology,
            Topology { topics: 16, subscriptions: 1, shared: Some(5), keys: Some(7), is_batched: false }
        );
        assert_eq!((case.size, case.disturbance), (Some(100), Some(Disturbance::CatchUp { megabytes: 40 })));
        assert_eq!("drain-5+partitions-100+rate-7".parse::<Case>().unwrap().live_rate, Some(7));
        let failover =
            Failover { topics: 1000, active: 10, written: 5, messages_per_second: 7, memory_mebibytes: 2048 };
        assert_eq!("failover-1000+written-5+rate-7".parse::<Case>().unwrap().workload, Workload::Failover(failover));
    }
}
