//! `hulse perf read`: measures the throughput and end-to-end latency of readers.

use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use client::{Reader, ReaderOptions, StartPosition};
use tokio::task::JoinSet;

use super::Common;
use super::receive::{MessageBudget, receive};
use super::report::Kind;
use super::run::{self, Thread};
use crate::client::read::position;
use crate::failure::Failure;
use crate::rate_schedule::RateSchedule;

#[derive(Debug, Clone, Args)]
#[command(after_help = "\
Latency is the age of a message when it is read, by the clocks of producer and reader.

Examples:
  hulse perf read my-topic                        everything, from the oldest retained message
  hulse perf read my-topic -m latest -time 60     new messages, for one minute")]
pub struct Arguments {
    #[command(flatten)]
    common: Common,
    /// Rate limit in messages per second across all readers; 0: unlimited
    #[arg(short, long, value_name = "RATE", default_value_t = 0.0)]
    rate: f64,
    /// Start position: earliest, latest, or after the message LEDGER:ENTRY
    #[arg(short = 'm', long, value_name = "ID", default_value = "earliest", allow_hyphen_values = true)]
    start_message_id: String,
    /// Receiver queue size of each reader, in messages
    #[arg(short = 'q', long, value_name = "COUNT", default_value_t = 1000,
          value_parser = clap::value_parser!(u32).range(1..))]
    receiver_queue_size: u32,
    /// Total number of messages; 0: unlimited
    #[arg(short, long, value_name = "COUNT", default_value_t = 0)]
    num_messages: u64,
    /// Duration of the test in seconds; 0: unlimited [short: -time]
    #[arg(long, value_name = "SECONDS", default_value_t = 0)]
    test_duration: u64,
    /// Number of threads for the readers, each with its own connections [short: -ioThreads]
    #[arg(long, visible_alias = "num-threads", value_name = "COUNT", default_value_t = 1,
          value_parser = clap::value_parser!(u32).range(1..=1024))]
    num_io_threads: u32,
}

/// The parameters of the run, shared by all worker threads.
struct Plan {
    arguments: Arguments,
    topics: Vec<String>,
    from: StartPosition,
    budget: MessageBudget,
}

pub(super) fn run(arguments: &Arguments) -> Result<(), Failure> {
    let plan = Arc::new(Plan {
        arguments: arguments.clone(),
        topics: arguments.common.topics()?,
        from: position(&arguments.start_message_id, false)?,
        budget: MessageBudget::new(arguments.num_messages),
    });
    let limit = Some(Duration::from_secs(arguments.test_duration)).filter(|limit| !limit.is_zero());
    let work = move |thread| read(plan.clone(), thread);
    run::run(Kind::Read, &arguments.common, arguments.num_io_threads, limit, work)
}

async fn read(plan: Arc<Plan>, mut thread: Thread) -> Result<(), Failure> {
    let arguments = &plan.arguments;
    let client = thread.cluster.client();
    // The clock starts when all readers are open, so messages that arrived before would cost no time.
    let options =
        ReaderOptions { receiver_queue: arguments.receiver_queue_size, defers_prefetch: true, ..Default::default() };
    let mine = plan.topics.iter().skip(thread.index as usize).step_by(arguments.num_io_threads as usize);
    let mut readers: Vec<Reader> = Vec::new();
    for topic in mine {
        readers.push(client.reader(topic, plan.from, options.clone()).await?);
    }
    let start = thread.control.begin().await;
    let rate = arguments.rate / plan.topics.len() as f64;
    let mut running = JoinSet::new();
    for reader in readers {
        let (plan, thread) = (plan.clone(), thread.clone());
        running.spawn(async move {
            let schedule = RateSchedule::new(start, rate);
            let done =
                receive(&thread.control, &thread.meter, &plan.budget, schedule, || reader.next(), |_| false).await;
            reader.close().await;
            done.inspect_err(|_| thread.control.end())
        });
    }
    while let Some(done) = running.join_next().await {
        done.map_err(|error| Failure::Start(error.into()))??;
    }
    client.close().await;
    Ok(())
}
