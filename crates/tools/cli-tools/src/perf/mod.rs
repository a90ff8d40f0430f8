//! `hulse perf`: generates load and measures throughput and latency.
//!
//! Every worker thread has its own runtime, client and connections. The threads share only a flag, so the load
//! generator scales with the number of cores that it is given. The main thread prints the reports and ends the run.

mod consume;
mod meter;
mod produce;
mod read;
mod receive;
mod report;
mod run;

use std::process::ExitCode;

use clap::{Args, Subcommand};
use pulsar_proto::TopicName;

use crate::connection_args::{Cluster, ConnectionArgs};
use crate::failure::Failure;
use crate::terminal::print_error;

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Publish at a fixed rate or as fast as possible, and measure publish latency
    Produce(produce::Arguments),
    /// Consume with subscriptions and measure end-to-end latency
    Consume(consume::Arguments),
    /// Read without subscriptions and measure end-to-end latency
    Read(read::Arguments),
}

/// The options shared by all subcommands of `hulse perf`.
#[derive(Debug, Clone, Args)]
struct Common {
    /// Topics: either --num-topics names, or one prefix for all of them (NAME-0, NAME-1, …)
    #[arg(required = true, value_name = "TOPIC", value_parser = crate::topic_argument::parse)]
    topics: Vec<String>,
    /// Service URL of the cluster; for TLS: pulsar+ssl://HOST:PORT [default: brokerServiceUrl of the configuration
    /// file, else pulsar://localhost:6650]
    #[arg(short = 'u', long, value_name = "URL")]
    service_url: Option<String>,
    /// Number of topics
    #[arg(short = 't', long, visible_alias = "num-topic", value_name = "COUNT", default_value_t = 1,
          value_parser = clap::value_parser!(u32).range(1..))]
    num_topics: u32,
    /// Number of connections per broker and thread
    #[arg(short = 'c', long, visible_alias = "num-connections", value_name = "COUNT", default_value_t = 1,
          value_parser = clap::value_parser!(u32).range(1..=1000))]
    max_connections: u32,
    /// Interval between statistics lines
    #[arg(short = 'i', long, value_name = "SECONDS", default_value_t = 10,
          value_parser = clap::value_parser!(u64).range(1..))]
    stats_interval_seconds: u64,
    /// Print statistics as JSON objects, with latencies in milliseconds and rates per second
    #[arg(long)]
    json: bool,
    /// Write the latencies of every interval to this file as an HdrHistogram log
    #[arg(long, value_name = "FILE")]
    histogram_file: Option<String>,
    #[command(flatten)]
    access: ConnectionArgs,
}

/// Runs `hulse perf`. The exit code is 0 on success, or 1 with the reason on standard error.
pub fn run(command: Command) -> ExitCode {
    let done = match command {
        Command::Produce(arguments) => produce::run(&arguments),
        Command::Consume(arguments) => consume::run(&arguments),
        Command::Read(arguments) => read::run(&arguments),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            print_error(&format!("hulse perf: {}", failure.explain()));
            ExitCode::FAILURE
        }
    }
}

impl Common {
    /// Returns the full names of all topics.
    fn topics(&self) -> Result<Vec<String>, Failure> {
        let names: Result<Vec<TopicName>, _> = self.topics.iter().map(|name| TopicName::parse(name)).collect();
        let names = names.map_err(client::OpenError::from)?;
        match (&names[..], self.num_topics) {
            (names, count) if names.len() == count as usize => {
                Ok(names.iter().map(|name| name.as_str().to_owned()).collect())
            }
            ([only], count) => Ok((0..count).map(|index| format!("{}-{index}", only.as_str())).collect()),
            (names, count) => Err(Failure::Usage(format!(
                "the number of topic names ({}) must be equal to --num-topics ({count})",
                names.len()
            ))),
        }
    }

    fn cluster(&self) -> Result<Cluster, Failure> {
        let variables = ["PULSAR_PERFTEST_CONF", "PULSAR_CLIENT_CONF"];
        let mut cluster = self.access.cluster(self.service_url.as_deref(), &variables)?;
        cluster.options.connections_per_broker = self.max_connections as usize;
        Ok(cluster)
    }
}

/// Returns the share of `all` for thread `index` out of `count`. The shares differ by at most one and add up to `all`.
fn share(all: u64, count: u32, index: u32) -> u64 {
    all / u64::from(count) + u64::from(u64::from(index) < all % u64::from(count))
}

#[cfg(test)]
mod tests {
    use super::share;

    #[test]
    fn shares_add_up() {
        for (all, count) in [(10, 3), (0, 3), (2, 3), (1_000_000, 7), (5, 1)] {
            let shares: Vec<u64> = (0..count).map(|index| share(all, count, index)).collect();
            assert_eq!(shares.iter().sum::<u64>(), all);
            assert!(shares.iter().max().unwrap() - shares.iter().min().unwrap() <= 1);
        }
    }
}
