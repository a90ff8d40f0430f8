//! `hulse client consume`: prints and acknowledges the messages of a subscription.

use std::cell::Cell;

use clap::{Args, ValueEnum};
use client::{Client, ConsumerOptions, Durability, InitialPosition, SubscriptionType};
use pulsar_proto::TopicName;
use regex::Regex;
use tokio::time::{Instant, sleep_until};

use super::show::Style;
use crate::connection_args::Cluster;
use crate::failure::Failure;
use crate::rate_schedule::RateSchedule;
use crate::runtime::{self, StopSignal};
use crate::terminal::print_line;

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  hulse client consume my-topic -s mine -n 0                 without end, starting with new messages
  hulse client consume my-topic -s mine -n 10 -p Earliest    ten messages, from the oldest retained one
  hulse client consume my-topic -s team -t Shared -n 0       sharing the messages with other consumers
  hulse client consume 'persistent://public/default/in-.*' --regex -s mine -n 0")]
pub struct Arguments {
    /// Topic: NAME, or persistent://TENANT/NAMESPACE/NAME
    topic: String,
    /// Subscription name
    #[arg(short, long, value_name = "NAME")]
    subscription_name: String,
    /// Subscription type, which determines how messages are distributed among consumers
    #[arg(short = 't', long, value_name = "TYPE", value_enum, ignore_case = true, default_value_t)]
    subscription_type: Type,
    /// Whether the subscription is kept when it has no consumers
    #[arg(short = 'm', long, value_name = "MODE", value_enum, ignore_case = true, default_value_t)]
    subscription_mode: Mode,
    /// Initial position of a new subscription
    #[arg(short = 'p', long, value_name = "POSITION", value_enum, ignore_case = true, default_value_t)]
    subscription_position: Position,
    /// Number of messages to consume; 0: unlimited
    #[arg(short, long, value_name = "COUNT", default_value_t = 1)]
    num_messages: u64,
    #[command(flatten)]
    style: Style,
    /// Rate limit in messages per second; 0: unlimited
    #[arg(short, long, value_name = "RATE", default_value_t = 0.0)]
    rate: f64,
    /// Treat the topic as a regular expression and consume from all persistent topics that currently match
    #[arg(long)]
    regex: bool,
    /// Receiver queue size in messages; 0: the default of 1000
    #[arg(short, long, value_name = "COUNT", default_value_t = 0)]
    queue_size: u32,
}

/// The subscription types, with Pulsar's names.
#[derive(Debug, Clone, Copy, Default, ValueEnum)]
pub(crate) enum Type {
    #[default]
    #[value(name = "Exclusive")]
    Exclusive,
    #[value(name = "Shared")]
    Shared,
    #[value(name = "Failover")]
    Failover,
    #[value(name = "Key_Shared")]
    KeyShared,
}

impl From<Type> for SubscriptionType {
    fn from(given: Type) -> Self {
        match given {
            Type::Exclusive => SubscriptionType::Exclusive,
            Type::Shared => SubscriptionType::Shared,
            Type::Failover => SubscriptionType::Failover,
            Type::KeyShared => SubscriptionType::KeyShared,
        }
    }
}

#[derive(Debug, Clone, Copy, Default, ValueEnum)]
enum Mode {
    #[default]
    #[value(name = "Durable")]
    Durable,
    #[value(name = "NonDurable")]
    NonDurable,
}

#[derive(Debug, Clone, Copy, Default, ValueEnum)]
pub(crate) enum Position {
    #[default]
    #[value(name = "Latest")]
    Latest,
    #[value(name = "Earliest")]
    Earliest,
}

impl From<Position> for InitialPosition {
    fn from(given: Position) -> Self {
        match given {
            Position::Latest => InitialPosition::Latest,
            Position::Earliest => InitialPosition::Earliest,
        }
    }
}

pub(super) fn run(cluster: &Cluster, arguments: &Arguments) -> Result<(), Failure> {
    if arguments.subscription_name.is_empty() {
        return Err(Failure::Usage("Subscription name is not provided.".to_owned()));
    }
    let consumed = Cell::new(0);
    let done = runtime::block_on(consume(cluster, arguments, &consumed));
    print_line(&format!("{} messages successfully consumed", consumed.get()));
    done
}

async fn consume(cluster: &Cluster, arguments: &Arguments, consumed: &Cell<u64>) -> Result<(), Failure> {
    let mut stop = StopSignal::listen()?;
    let client = cluster.client();
    let topics = match arguments.regex {
        true => matching(&client, &arguments.topic).await?,
        false => vec![arguments.topic.clone()],
    };
    let defaults = ConsumerOptions::default();
    let options = ConsumerOptions {
        subscription_type: arguments.subscription_type.into(),
        initial_position: arguments.subscription_position.into(),
        durability: match arguments.subscription_mode {
            Mode::Durable => Durability::Durable,
            Mode::NonDurable => Durability::NonDurable,
        },
        receiver_queue: if arguments.queue_size > 0 { arguments.queue_size } else { defaults.receiver_queue },
        ..defaults
    };
    let consumer = client.subscribe(&topics, &arguments.subscription_name, options).await?;
    let schedule = RateSchedule::new(Instant::now(), arguments.rate);
    let all = async {
        while arguments.num_messages == 0 || consumed.get() < arguments.num_messages {
            if let Some(schedule) = schedule {
                sleep_until(schedule.due(consumed.get())).await;
            }
            let message = consumer.receive().await?;
            consumed.set(consumed.get() + 1);
            if !arguments.style.print(&message, consumed.get()) {
                break;
            }
            // An error means that the consumer is closed, which the next `receive` reports.
            let _ = consumer.acknowledge(message.id());
        }
        Ok::<(), Failure>(())
    };
    // An interruption is not a failure. Every printed message has been acknowledged.
    let done = tokio::select! {
        done = all => done,
        () = stop.requested() => Ok(()),
    };
    done?;
    consumer.close().await;
    client.close().await;
    Ok(())
}

/// Returns the topics whose full name matches the whole pattern. The pattern may omit the domain.
async fn matching(client: &Client, pattern: &str) -> Result<Vec<String>, Failure> {
    let name = TopicName::parse(pattern).map_err(client::OpenError::from)?;
    let local = name.as_str();
    let regex = Regex::new(&format!("^(?:{local})$"))
        .map_err(|error| Failure::Usage(format!("cannot parse the regular expression `{pattern}`: {error}")))?;
    let mut topics = client.topics_of(name.namespace_str()).await?;
    topics.retain(|topic| regex.is_match(topic));
    if topics.is_empty() {
        return Err(Failure::Usage(format!("no topic of {} matches `{pattern}`", name.namespace_str())));
    }
    Ok(topics)
}
