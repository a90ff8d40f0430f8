//! `hulse perf`: load, and what becomes of it.
//!
//! Every thread has a runtime, a client and connections of its own; they share nothing but a flag, so that a generator has
//! as many cores as it is given. The main thread prints and ends the run.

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

use crate::access::{Access, Cluster};
use crate::failure::Failure;
use crate::terminal::complain;

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Publish at a rate, or as fast as possible, and measure how long receipts take
    Produce(produce::Arguments),
    /// Consume with subscriptions and measure how old messages are
    Consume(consume::Arguments),
    /// Read without subscriptions and measure how old messages are
    Read(read::Arguments),
}

/// Options that all of them have.
#[derive(Debug, Clone, Args)]
struct Common {
    /// Topics: as many as --num-topics, or one that they are all named after (NAME-0, NAME-1, …)
    #[arg(required = true, value_name = "TOPIC")]
    topics: Vec<String>,
    /// Binary protocol address of the cluster; over TLS: pulsar+ssl://HOST:PORT [default: brokerServiceUrl of the configuration file, else
    /// pulsar://localhost:6650]
    #[arg(short = 'u', long, value_name = "URL")]
    service_url: Option<String>,
    /// Topics
    #[arg(short = 't', long, visible_alias = "num-topic", value_name = "COUNT", default_value_t = 1,
          value_parser = clap::value_parser!(u32).range(1..))]
    num_topics: u32,
    /// Connections to each broker, of each thread
    #[arg(short = 'c', long, visible_alias = "num-connections", value_name = "COUNT", default_value_t = 1,
          value_parser = clap::value_parser!(u32).range(1..=1000))]
    max_connections: u32,
    /// How often a line is printed
    #[arg(short = 'i', long, value_name = "SECONDS", default_value_t = 10,
          value_parser = clap::value_parser!(u64).range(1..))]
    stats_interval_seconds: u64,
    /// Print lines as JSON objects: latencies in milliseconds, rates a second
    #[arg(long)]
    json: bool,
    /// Write the latencies of every interval to this file, as HdrHistogram log
    #[arg(long, value_name = "FILE")]
    histogram_file: Option<String>,
    #[command(flatten)]
    access: Access,
}

/// 0: everything was done; 1: not everything, and standard error says why.
pub fn run(command: Command) -> ExitCode {
    let done = match command {
        Command::Produce(arguments) => produce::run(&arguments),
        Command::Consume(arguments) => consume::run(&arguments),
        Command::Read(arguments) => read::run(&arguments),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            complain(&format!("hulse perf: {}", failure.explain()));
            ExitCode::FAILURE
        }
    }
}

impl Common {
    /// The full names.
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

/// The share of thread `index` of `count` in `all`: they differ by one at most and add up.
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
