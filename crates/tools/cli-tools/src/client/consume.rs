//! `hulse client consume`: prints and acknowledges the messages of a subscription.

use std::cell::Cell;
use std::time::Duration;

use clap::{Args, ValueEnum};
use client::schema::Decoder;
use client::{
    Client, Consumer, ConsumerOptions, DeadLetterPolicy, DeadLetters, Durability, InitialPosition, SeekTarget,
    StartPosition, SubscriptionType, TopicPattern, Topics,
};
use tokio::time::{Instant, sleep_until};

use super::TRANSACTION_TIMEOUT;
use super::read::position;
use super::show::Style;
use crate::connection_args::Cluster;
use crate::failure::Failure;
use crate::rate_schedule::RateSchedule;
use crate::runtime::{self, StopSignal};
use crate::terminal::{print_error, print_line};

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  hulse client consume my-topic -s mine -n 0                 without end, starting with new messages
  hulse client consume my-topic -s mine -n 10 -p Earliest    ten messages, from the oldest retained one
  hulse client consume my-topic -s team -t Shared -n 0       sharing the messages with other consumers
  hulse client consume 'persistent://public/default/in-.*' --regex -s mine -n 0
  hulse client consume my-topic -s mine --seek earliest      move the subscription back first
  hulse client consume my-topic -s team -t Shared --negative-ack --max-redeliver-count 0
                                                             move the next message to the dead letter topic")]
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
    /// Treat the topic as a regular expression and consume from all topics that match, also future ones
    #[arg(long)]
    regex: bool,
    /// Receiver queue size in messages; 0: the default of 1000
    #[arg(short, long, value_name = "COUNT", default_value_t = 0)]
    queue_size: u32,
    /// First move the subscription, for all its consumers, to earliest, latest or the message LEDGER:ENTRY
    #[arg(long, value_name = "ID", allow_hyphen_values = true)]
    seek: Option<String>,
    /// First move the subscription to the first message published at or after this time: Unix milliseconds, 10m or 2030-06-28T16:53:08Z
    #[arg(long, value_name = "TIME", value_parser = crate::time::argument_or_milliseconds, conflicts_with = "seek")]
    start_timestamp: Option<u64>,
    /// Acknowledge all messages in one transaction of at most a minute: all of them, or none if interrupted
    #[arg(long, conflicts_with = "negative_ack")]
    transaction: bool,
    /// Negatively acknowledge the messages, so that they are delivered again a second later
    #[arg(long)]
    negative_ack: bool,
    /// Move a message that was redelivered this often to the dead letter topic instead; needs a Shared or Key_Shared
    /// subscription
    #[arg(long, value_name = "COUNT", requires = "negative_ack")]
    max_redeliver_count: Option<u32>,
    /// Dead letter topic [default: TOPIC-SUBSCRIPTION-DLQ]
    #[arg(long, value_name = "TOPIC", requires = "max_redeliver_count")]
    dead_letter_topic: Option<String>,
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
    if arguments.max_redeliver_count.is_some() && !matches!(arguments.subscription_type, Type::Shared | Type::KeyShared)
    {
        let why = "brokers count redeliveries only on shared subscriptions";
        return Err(Failure::Usage(format!("--max-redeliver-count needs `-t Shared` or `-t Key_Shared`: {why}")));
    }
    if arguments.transaction && arguments.num_messages == 0 {
        return Err(Failure::Usage("--transaction needs a number of messages after which it commits".to_owned()));
    }
    let consumed = Cell::new(0);
    let done = runtime::block_on(consume(cluster, arguments, &consumed));
    print_line(&format!("{} messages successfully consumed", consumed.get()));
    done
}

async fn consume(cluster: &Cluster, arguments: &Arguments, consumed: &Cell<u64>) -> Result<(), Failure> {
    let mut stop = StopSignal::listen()?;
    let client = cluster.client();
    let consumer = subscribe(&client, arguments).await?;
    let mut decoder = Decoder::new(client.clone());
    let mut dead_letters = arguments.max_redeliver_count.map(|max_redeliveries| {
        let policy =
            DeadLetterPolicy { max_redeliveries, topic: arguments.dead_letter_topic.clone(), ..Default::default() };
        DeadLetters::new(client.clone(), &arguments.subscription_name, policy)
    });
    let mut transaction = match arguments.transaction {
        true => Some(client.transaction(TRANSACTION_TIMEOUT).await?),
        false => None,
    };
    let schedule = RateSchedule::new(Instant::now(), arguments.rate);
    let all = async {
        while arguments.num_messages == 0 || consumed.get() < arguments.num_messages {
            if let Some(schedule) = schedule {
                sleep_until(schedule.due(consumed.get())).await;
            }
            let message = consumer.receive().await?;
            let is_printed = arguments.style.print(&message, consumed.get() + 1, &mut decoder).await?;
            consumed.set(consumed.get() + 1);
            if !is_printed {
                return Ok(false);
            }
            match (&mut transaction, &mut dead_letters) {
                (Some(transaction), _) => transaction.acknowledge(&consumer, message.id()).await?,
                (None, Some(dead_letters)) => _ = dead_letters.reject(&consumer, &message).await?,
                // An error means that the consumer is closed, which the next `receive` reports.
                (None, None) if arguments.negative_ack => _ = consumer.negative_acknowledge(message.id()),
                (None, None) => _ = consumer.acknowledge(message.id()),
            }
        }
        Ok::<bool, Failure>(true)
    };
    // An interruption is not a failure. Outside a transaction, every printed message has been acknowledged.
    let is_complete = tokio::select! {
        is_complete = all => is_complete,
        () = stop.requested() => Ok(false),
    };
    match (transaction, &is_complete) {
        (None, _) => {}
        (Some(transaction), Ok(true)) => transaction.commit().await?,
        // If this fails, the timeout aborts the transaction.
        (Some(transaction), _) => drop(transaction.abort().await),
    }
    consumer.close().await;
    client.close().await;
    is_complete.map(drop)
}

async fn subscribe(client: &Client, arguments: &Arguments) -> Result<Consumer, Failure> {
    let seek = match arguments.seek.as_deref().map(|text| position(text, true)).transpose()? {
        None => arguments.start_timestamp.map(SeekTarget::PublishTime),
        Some(StartPosition::Earliest) => Some(SeekTarget::Earliest),
        Some(StartPosition::Latest) => Some(SeekTarget::Latest),
        Some(StartPosition::At(id) | StartPosition::After(id)) => Some(SeekTarget::Message(id)),
    };
    let mut topics = Topics { discovery_interval: Duration::from_secs(2), ..Topics::default() };
    match arguments.regex {
        true => {
            let pattern = TopicPattern::parse(&arguments.topic);
            topics.patterns.push(pattern.map_err(|error| Failure::Usage(error.to_string()))?);
        }
        false => topics.names.push(crate::topic_argument::with_note(&arguments.topic)),
    }
    let defaults = ConsumerOptions::default();
    let options = ConsumerOptions {
        subscription_type: arguments.subscription_type.into(),
        initial_position: arguments.subscription_position.into(),
        durability: match arguments.subscription_mode {
            Mode::Durable => Durability::Durable,
            Mode::NonDurable => Durability::NonDurable,
        },
        receiver_queue: if arguments.queue_size > 0 { arguments.queue_size } else { defaults.receiver_queue },
        redelivery_delay: Duration::from_secs(1),
        schema: arguments.style.schema(),
        ..defaults
    };
    let consumer = client.subscribe_all(topics, &arguments.subscription_name, options).await?;
    if consumer.all_topics().is_empty() {
        print_error(&format!("warning: no topic matches `{}` yet; waiting for one", arguments.topic));
    }
    if let Some(target) = seek {
        consumer.seek(target).await.map_err(Failure::Seek)?;
    }
    Ok(consumer)
}
