//! `hulse client read`: prints the messages of a topic from a given position, without a durable subscription.

use std::cell::Cell;

use clap::Args;
use client::schema::Decoder;
use client::{ReaderOptions, SeekTarget, StartPosition};
use pulsar_proto::MessageId as Id;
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
  hulse client read my-topic -m earliest -n 10     the ten oldest retained messages
  hulse client read my-topic -m 12:0 -i -n 1       the message 12:0 itself")]
pub struct Arguments {
    /// Topic: NAME, or persistent://TENANT/NAMESPACE/NAME
    #[arg(value_parser = crate::topic_argument::parse)]
    topic: String,
    /// Start position: latest, earliest, or after the message LEDGER:ENTRY
    #[arg(short = 'm', long, value_name = "ID", default_value = "latest", allow_hyphen_values = true)]
    start_message_id: String,
    /// Include the message given by --start-message-id
    #[arg(short = 'i', long)]
    start_message_id_inclusive: bool,
    /// Start at the first message that was published at or after this time: Unix milliseconds, 10m or 2030-06-28T16:53:08Z
    #[arg(long, value_name = "TIME", value_parser = crate::time::argument_or_milliseconds, conflicts_with = "start_message_id")]
    start_timestamp: Option<u64>,
    /// Number of messages to read; 0: unlimited
    #[arg(short, long, value_name = "COUNT", default_value_t = 1)]
    num_messages: u64,
    #[command(flatten)]
    style: Style,
    /// Rate limit in messages per second; 0: unlimited
    #[arg(short, long, value_name = "RATE", default_value_t = 0.0)]
    rate: f64,
    /// Receiver queue size in messages; 0: the default of 1000
    #[arg(short, long, value_name = "COUNT", default_value_t = 0)]
    queue_size: u32,
}

pub(super) fn run(cluster: &Cluster, arguments: &Arguments) -> Result<(), Failure> {
    let from = position(&arguments.start_message_id, arguments.start_message_id_inclusive)?;
    let read = Cell::new(0);
    let done = runtime::block_on(read_messages(cluster, arguments, from, &read));
    print_line(&format!("{} messages successfully read", read.get()));
    done
}

async fn read_messages(
    cluster: &Cluster,
    arguments: &Arguments,
    from: StartPosition,
    read: &Cell<u64>,
) -> Result<(), Failure> {
    let mut stop = StopSignal::listen()?;
    let client = cluster.client();
    let defaults = ReaderOptions::default();
    let receiver_queue = if arguments.queue_size > 0 { arguments.queue_size } else { defaults.receiver_queue };
    let options = ReaderOptions { receiver_queue, schema: arguments.style.schema(), ..defaults };
    let reader = client.reader(&arguments.topic, from, options).await?;
    if let Some(unix_ms) = arguments.start_timestamp {
        reader.seek(SeekTarget::PublishTime(unix_ms)).await.map_err(Failure::Seek)?;
    }
    let mut decoder = Decoder::new(client.clone());
    let schedule = RateSchedule::new(Instant::now(), arguments.rate);
    let all = async {
        while arguments.num_messages == 0 || read.get() < arguments.num_messages {
            if let Some(schedule) = schedule {
                sleep_until(schedule.due(read.get())).await;
            }
            let message = reader.next().await?;
            read.set(read.get() + 1);
            if !arguments.style.print(&message, read.get(), &mut decoder).await? {
                break;
            }
        }
        Ok::<(), Failure>(())
    };
    // An interruption is not a failure.
    let done = tokio::select! {
        done = all => done,
        () = stop.requested() => Ok(()),
    };
    done?;
    reader.close().await;
    client.close().await;
    Ok(())
}

/// Parses a start position: `latest`, `earliest` or `LEDGER:ENTRY`.
pub(crate) fn position(text: &str, inclusive: bool) -> Result<StartPosition, Failure> {
    let id = || {
        let (ledger, entry) = text.split_once(':')?;
        Some(Id::new(ledger.parse().ok()?, entry.parse().ok()?, -1))
    };
    match text {
        "latest" => Ok(StartPosition::Latest),
        "earliest" => Ok(StartPosition::Earliest),
        _ => match (id(), inclusive) {
            (Some(id), true) => Ok(StartPosition::At(id)),
            (Some(id), false) => Ok(StartPosition::After(id)),
            (None, _) => {
                Err(Failure::Usage("Message ID must be 'latest', 'earliest' or '<ledgerId>:<entryId>'".to_owned()))
            }
        },
    }
}

#[cfg(test)]
mod tests {
    use client::StartPosition;
    use pulsar_proto::MessageId as Id;

    use super::position;

    #[test]
    fn positions() {
        assert_eq!(position("latest", false).unwrap(), StartPosition::Latest);
        assert_eq!(position("earliest", true).unwrap(), StartPosition::Earliest);
        assert_eq!(position("5:6", false).unwrap(), StartPosition::After(Id::new(5, 6, -1)));
        assert_eq!(position("5:6", true).unwrap(), StartPosition::At(Id::new(5, 6, -1)));
        for bad in ["", "5", "5:", "5:6:7", "first"] {
            position(bad, false).unwrap_err();
        }
    }
}
