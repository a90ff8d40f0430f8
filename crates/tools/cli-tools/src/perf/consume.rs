//! `hulse perf consume`: measures the throughput and end-to-end latency of consumers.

use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use client::{Consumer, ConsumerOptions};
use tokio::task::JoinSet;

use super::Common;
use super::receive::{MessageBudget, receive};
use super::report::Kind;
use super::run::{self, Thread};
use crate::client::consume::{Position, Type};
use crate::failure::Failure;
use crate::rate_schedule::RateSchedule;

#[derive(Debug, Clone, Args)]
#[command(after_help = "\
Latency is the age of a message when it is received, by the clocks of producer and consumer.

Examples:
  hulse perf consume my-topic                                 an exclusive subscription, starting with new messages
  hulse perf consume my-topic -st Shared -n 4 -ioThreads 2    four consumers share a subscription, on two cores
  hulse perf consume load -t 16 -sp Earliest -m 1000000       a million messages of 16 topics, from the first one")]
pub struct Arguments {
    #[command(flatten)]
    common: Common,
    /// Number of consumers per subscription; must be 1 for an exclusive subscription
    #[arg(short, long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    num_consumers: u32,
    /// Number of subscriptions per topic [short: -ns]
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    num_subscriptions: u32,
    /// Comma-separated subscription names; a single name is numbered if there are several subscriptions [short: -ss]
    #[arg(long, value_name = "NAMES", value_delimiter = ',', default_value = "sub")]
    subscriptions: Vec<String>,
    /// Subscription type [short: -st]
    #[arg(long, value_name = "TYPE", value_enum, ignore_case = true, default_value_t)]
    subscription_type: Type,
    /// Initial position of new subscriptions [short: -sp]
    #[arg(long, value_name = "POSITION", value_enum, ignore_case = true, default_value_t)]
    subscription_position: Position,
    /// Rate limit in messages per second across all consumers; 0: unlimited
    #[arg(short, long, value_name = "RATE", default_value_t = 0.0)]
    rate: f64,
    /// Receiver queue size of each consumer, in messages
    #[arg(short = 'q', long, value_name = "COUNT", default_value_t = 1000,
          value_parser = clap::value_parser!(u32).range(1..))]
    receiver_queue_size: u32,
    /// Total receiver queue size across all partitions of a topic, in messages
    #[arg(short = 'p', long, value_name = "COUNT", default_value_t = 50_000,
          value_parser = clap::value_parser!(u32).range(1..))]
    receiver_queue_size_across_partitions: u32,
    /// How long acknowledgements are grouped; 0: send each one immediately
    #[arg(long, value_name = "MS", default_value_t = 100)]
    acks_delay_millis: u64,
    /// Acknowledge individual messages of a batch to the server
    #[arg(long)]
    batch_index_ack: bool,
    /// Total number of messages; 0: unlimited
    #[arg(short = 'm', long, value_name = "COUNT", default_value_t = 0)]
    num_messages: u64,
    /// Duration of the test in seconds; 0: unlimited [short: -time]
    #[arg(long, value_name = "SECONDS", default_value_t = 0)]
    test_duration: u64,
    /// Number of threads for the consumers, each with its own connections [short: -ioThreads]
    #[arg(long, visible_alias = "num-threads", value_name = "COUNT", default_value_t = 1,
          value_parser = clap::value_parser!(u32).range(1..=1024))]
    num_io_threads: u32,
}

pub(super) fn run(arguments: &Arguments) -> Result<(), Failure> {
    if matches!(arguments.subscription_type, Type::Exclusive) && arguments.num_consumers > 1 {
        let text = "Only one consumer is allowed when subscriptionType is Exclusive: with -st Shared there may be more";
        return Err(Failure::Usage(text.to_owned()));
    }
    let subscriptions = subscriptions(&arguments.subscriptions, arguments.num_subscriptions)?;
    let mut assignments = Vec::new();
    for topic in arguments.common.topics()? {
        for subscription in &subscriptions {
            let assignment = (topic.clone(), subscription.clone());
            assignments.extend(std::iter::repeat_n(assignment, arguments.num_consumers as usize));
        }
    }
    let plan = Arc::new(Plan {
        arguments: arguments.clone(),
        assignments,
        budget: MessageBudget::new(arguments.num_messages),
    });
    let limit = Some(Duration::from_secs(arguments.test_duration)).filter(|limit| !limit.is_zero());
    let work = move |thread| consume(plan.clone(), thread);
    run::run(Kind::Consume, &arguments.common, arguments.num_io_threads, limit, work)
}

/// The parameters of the run, shared by all worker threads.
struct Plan {
    arguments: Arguments,
    /// The topic and subscription of each consumer.
    assignments: Vec<(String, String)>,
    budget: MessageBudget,
}

async fn consume(plan: Arc<Plan>, mut thread: Thread) -> Result<(), Failure> {
    let arguments = &plan.arguments;
    let client = thread.cluster.client();
    let options = ConsumerOptions {
        subscription_type: arguments.subscription_type.into(),
        initial_position: arguments.subscription_position.into(),
        receiver_queue: arguments.receiver_queue_size,
        total_receiver_queue: arguments.receiver_queue_size_across_partitions,
        // The clock starts when all have subscribed, so messages that arrived before would cost no time.
        defers_prefetch: true,
        ack_delay: Duration::from_millis(arguments.acks_delay_millis),
        batch_index_ack: arguments.batch_index_ack,
        ..Default::default()
    };
    let mine = plan.assignments.iter().skip(thread.index as usize).step_by(arguments.num_io_threads as usize);
    let mut consumers: Vec<Consumer> = Vec::new();
    for (topic, subscription) in mine {
        let topic = std::slice::from_ref(topic);
        consumers.push(client.subscribe(topic, subscription, options.clone()).await?);
    }
    let start = thread.control.begin().await;
    let rate = arguments.rate / plan.assignments.len() as f64;
    let mut running = JoinSet::new();
    for consumer in consumers {
        let (plan, thread) = (plan.clone(), thread.clone());
        running.spawn(async move {
            let schedule = RateSchedule::new(start, rate);
            let acknowledge = |message: &client::Message| consumer.acknowledge(message.id()).is_ok();
            let done =
                receive(&thread.control, &thread.meter, &plan.budget, schedule, || consumer.receive(), acknowledge)
                    .await;
            consumer.close().await;
            done.inspect_err(|_| thread.control.end())
        });
    }
    while let Some(done) = running.join_next().await {
        done.map_err(|error| Failure::Start(error.into()))??;
    }
    client.close().await;
    Ok(())
}

fn subscriptions(names: &[String], count: u32) -> Result<Vec<String>, Failure> {
    match (names, count) {
        (names, count) if names.len() == count as usize => Ok(names.to_vec()),
        ([only], count) => Ok((0..count).map(|index| format!("{only}-{index}")).collect()),
        _ => Err(Failure::Usage("The size of subscriptions list should be equal to --num-subscriptions".to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::subscriptions;

    #[test]
    fn names_of_subscriptions() {
        let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
        assert_eq!(subscriptions(&names(&["sub"]), 1).unwrap(), ["sub"]);
        assert_eq!(subscriptions(&names(&["sub"]), 2).unwrap(), ["sub-0", "sub-1"]);
        assert_eq!(subscriptions(&names(&["a", "b"]), 2).unwrap(), ["a", "b"]);
        subscriptions(&names(&["a", "b"]), 3).unwrap_err();
    }
}
