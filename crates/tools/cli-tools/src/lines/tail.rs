//! `hulse tail`: prints the messages of a topic as JSON lines. Its subscription is not durable, so it ends with the
//! process, also if that is killed.

use std::collections::BTreeMap;
use std::io::{ErrorKind, Write as _};
use std::mem::replace;
use std::ops::{ControlFlow, Range};
use std::time::Duration;

use clap::Args;
use client::schema::auto_consume;
use client::{
    Client, ConsumerOptions, Durability, InitialPosition, Message, OnEncrypted, ReceiveError, ScanOptions, SeekTarget,
    Topics,
};
use json_record::Record;
use pulsar_proto::{MessageId, TopicName};

use super::decoding::{Decoder, Naming};
use super::offsets::{self, Offsets, Place};
use super::originals::{Originals, Reading};
use super::rest::{ConnectRest, Rest};
use super::selection::{self, MAX_LAST, Selection};
use super::stored::{self, position};
use super::{Reached, Target, chosen_partition, parts_of};
use crate::failure::Failure;
use crate::runtime::wall_clock_ms;
use crate::terminal::{ContentOutput, print_error};
use crate::time;

#[derive(Debug, Args)]
#[command(after_help = r#"Each message is one line, which `hulse publish` accepts as input:
  {"topic":"…","id":"12:0:-1","time":"2030-06-28T16:53:08.120Z","key":"ann","headers":{"a":"1"},"value":{"item":"tea"}}
The value is JSON if the message has a schema or holds JSON, and else a string. Other bytes are in `valueBase64`.
The lines of a Kafka topic also have `partition` and `offset`.

Examples:
  hulse tail orders                             new messages, until Ctrl+C
  hulse tail orders --from 10m                  the last ten minutes, and then new messages
  hulse tail orders --from earliest -n 5        the five oldest stored messages
  hulse tail orders --last 5                    the five newest of each partition, and then new messages
  hulse tail orders -p 2 --offset 1500 -n 1     one record of a Kafka topic
  hulse tail orders --no-follow | jq .value     the values of all stored messages"#)]
pub struct TailArguments {
    /// Start at: earliest, now, an age such as 30s, 10m, 2h or 7d, or a time such as 2030-06-28T16:53:08Z
    /// [default: now, or earliest with --no-follow]
    #[arg(long, value_name = "TIME", value_parser = time::argument)]
    from: Option<u64>,
    /// Start with the last COUNT stored messages of each partition
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..=MAX_LAST), conflicts_with = "from")]
    last: Option<u64>,
    /// Start at this Kafka offset, or at the next message after it. A topic with several partitions needs --partition
    #[arg(long, value_name = "OFFSET", conflicts_with_all = ["from", "last"])]
    offset: Option<u64>,
    /// Read only this partition, counted from 0
    #[arg(short, long, value_name = "INDEX")]
    partition: Option<u32>,
    /// Stop after the stored messages instead of waiting for more. Partitions are printed one after the other
    #[arg(short = 'e', long)]
    no_follow: bool,
    /// Stop after this many messages
    #[arg(short = 'n', long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    /// Print records of the schema registry as they are stored, and the definition of each Pulsar schema, so that
    /// `hulse publish` can copy them
    #[arg(long)]
    raw: bool,
    /// Start of the temporary subscription's name. A namespace may require it to be your role
    #[arg(long, value_name = "TEXT", default_value = "hulse-tail")]
    subscription_prefix: String,
    #[command(flatten)]
    target: Target,
}

const WITHOUT_REST: &str = "a short name is shown in public/default even if you have a home, and a Kafka topic is shown \
                            without offsets, with its deleted records and without its compacted ones";

/// About how many bytes are in flight or buffered.
const BUFFER_BYTES: usize = 8 << 20;

/// How often a topic that does not exist is looked for, and how often new partitions are.
const CREATION_INTERVAL: Duration = Duration::from_millis(500);
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(10);

/// Prints the messages that the options select.
struct Printer {
    rest: Rest,
    decoder: Decoder,
    /// They are found for a Kafka topic, and for `--last` and `--offset`.
    offsets: Option<Offsets>,
    /// The offsets that these two options have selected, by partition.
    selected: BTreeMap<String, Range<u64>>,
    /// The last message that was read of each partition before following began.
    last_stored: BTreeMap<String, MessageId>,
    originals: Originals,
    is_raw: bool,
    /// Messages that were published before this time, in Unix milliseconds, are left out.
    not_before_ms: u64,
    /// The number of messages that are still wanted. It is 0 once standard output is closed.
    left: u64,
    unreadable: u64,
}

/// Where the consumer begins.
#[derive(Clone, Copy)]
struct Start {
    /// A publish time in Unix milliseconds, with 0 for the oldest message. `None` is the end of the topic.
    from_ms: Option<u64>,
    read_compacted: bool,
    /// Whether Pulsar's compaction may have kept messages that the consumer does not get.
    may_miss_trimmed: bool,
}

/// Which of the messages before the log are printed.
#[derive(Clone, Copy)]
enum Trimmed {
    /// Those from this publish time on, in Unix milliseconds.
    From(u64),
    Last(u64),
}

pub(super) async fn run(arguments: &TailArguments, connect: ConnectRest) -> Result<(), Failure> {
    let Reached { mut topic, note, client, mut rest } = arguments.target.reach(connect, WITHOUT_REST).await?;
    let is_by_offset = arguments.last.is_some() || arguments.offset.is_some();
    let reads_stored = arguments.no_follow || is_by_offset;
    if reads_stored && topic.is_classic() && !topic.is_persistent() {
        let option = if arguments.no_follow { "--no-follow" } else { "--last and --offset" };
        return Err(Failure::Usage(format!("{topic} stores no messages: leave out {option}")));
    }
    let note = note.map(|note| format!("\n{note}")).unwrap_or_default();
    let mut from_ms = arguments.from.or(reads_stored.then_some(0));
    // Subscribing would create the topic, even a misspelled one.
    if !reads_stored && topic.is_persistent() && parts_of(&client, &topic).await?.is_none() {
        print_error(&format!("{topic} does not exist yet; waiting for it{note}"));
        while parts_of(&client, &topic).await?.is_none() {
            tokio::time::sleep(CREATION_INTERVAL).await;
        }
        from_ms = from_ms.or(Some(0));
    }
    let mut parts = Vec::new();
    if reads_stored || arguments.partition.is_some() {
        let missing = || Failure::Run(format!("{topic} does not exist{note}"));
        parts = arguments.chosen(&topic, parts_of(&client, &topic).await?.ok_or_else(missing)?)?;
    }
    if arguments.partition.is_some() {
        topic = parts[0].clone();
    }
    let rules = rest.rules(&topic).await;
    // A compacted topic is read from its start, and the printer leaves out what is earlier. That does not depend on
    // whether the broker can search a compacted ledger by time.
    let read_compacted = rules.is_compacted && from_ms.is_some();
    let is_kafka = rules.is_kafka == Some(true);
    let may_miss_trimmed = topic.is_persistent() && !is_kafka && !read_compacted;
    let start = Start { from_ms: if read_compacted { Some(0) } else { from_ms }, read_compacted, may_miss_trimmed };
    let reading = Reading {
        subscription_prefix: arguments.subscription_prefix.clone(),
        read_compacted,
        is_from_earliest: read_compacted || start.from_ms == Some(0) && !is_by_offset,
    };
    let mut printer = Printer {
        rest,
        decoder: Decoder::new(client.clone(), Naming { is_raw: arguments.raw, is_kafka }),
        offsets: (is_kafka || is_by_offset).then(|| Offsets::new(!read_compacted)),
        selected: BTreeMap::new(),
        last_stored: BTreeMap::new(),
        originals: Originals::new(client.clone(), reading),
        is_raw: arguments.raw,
        not_before_ms: from_ms.filter(|_| read_compacted).unwrap_or(0),
        left: arguments.count.unwrap_or(u64::MAX),
        unreadable: 0,
    };
    if let Some(from_ms) = from_ms.filter(|_| may_miss_trimmed && !is_by_offset) {
        for part in parts_of(&client, &topic).await?.unwrap_or_default() {
            print_trimmed(arguments, &client, &part, Trimmed::From(from_ms), &mut printer).await?;
        }
    }
    if reads_stored && printer.left > 0 {
        print_stored(arguments, &client, &parts, start, &mut printer).await?;
    }
    if !arguments.no_follow && printer.left > 0 {
        follow(arguments, &client, &topic, start, &mut printer).await?;
    }
    client.close().await;
    match printer.unreadable {
        0 => Ok(()),
        count => Err(Failure::Run(format!("{count} entries could not be read, and are missing from the output"))),
    }
}

/// Prints what Pulsar's compaction has kept of the messages that the log no longer has. They have no offsets.
async fn print_trimmed(
    arguments: &TailArguments,
    client: &Client,
    part: &TopicName,
    wanted: Trimmed,
    printer: &mut Printer,
) -> Result<(), Failure> {
    if printer.left == 0 || !part.is_classic() {
        return Ok(());
    }
    let prefix = &arguments.subscription_prefix;
    let (from_ms, mut unwanted) = match wanted {
        Trimmed::From(from_ms) => (from_ms, 0),
        Trimmed::Last(count) => (0, stored::count_trimmed(client, part, prefix).await?.saturating_sub(count)),
    };
    let reading = Reading { subscription_prefix: prefix.clone(), read_compacted: true, is_from_earliest: true };
    let originals = replace(&mut printer.originals, Originals::new(client.clone(), reading));
    let (offsets, not_before_ms) = (printer.offsets.take(), replace(&mut printer.not_before_ms, from_ms));
    stored::read_trimmed(client, part, prefix, async |messages, error| {
        let skipped = unwanted.min(messages.len() as u64);
        unwanted -= skipped;
        printer.visit(&messages[skipped as usize..], error).await
    })
    .await?;
    printer.originals.close_readers().await;
    (printer.originals, printer.offsets, printer.not_before_ms) = (originals, offsets, not_before_ms);
    Ok(())
}

async fn print_stored(
    arguments: &TailArguments,
    client: &Client,
    parts: &[TopicName],
    start: Start,
    printer: &mut Printer,
) -> Result<(), Failure> {
    let options = ScanOptions {
        name: arguments.subscription_prefix.clone(),
        published_from_ms: start.from_ms.filter(|unix_ms| *unix_ms > 0),
        published_within_ms: None,
        read_compacted: start.read_compacted,
        buffer_bytes: BUFFER_BYTES,
    };
    for part in parts {
        let selection = match (arguments.offset, arguments.last) {
            (Some(offset), _) => Some(selection::from_offset(&mut printer.rest, part, offset).await?),
            (None, Some(count)) => Some(selection::last(client, &mut printer.rest, part, &options, count).await?),
            (None, None) => None,
        };
        if let Some(Selection { offsets, missing, .. }) = &selection {
            if start.may_miss_trimmed && *missing > 0 {
                print_trimmed(arguments, client, part, Trimmed::Last(*missing), printer).await?;
            }
            let end = if arguments.no_follow { offsets.end } else { u64::MAX };
            printer.selected.insert(part.to_string(), offsets.start..end);
        }
        let anchor = selection.and_then(|selection| selection.anchor);
        let mut last = None;
        stored::read(client, part, &options, anchor, async |messages, error| {
            last = messages.last().map(|message| message.id().id()).or(last);
            printer.visit(messages, error).await
        })
        .await?;
        if printer.left == 0 {
            break;
        }
        let partition = part.partition_index().map_or(-1, u32::cast_signed);
        printer.last_stored.extend(last.map(|id| (part.to_string(), MessageId { partition, ..id })));
        printer.originals.close_readers().await;
    }
    Ok(())
}

async fn follow(
    arguments: &TailArguments,
    client: &Client,
    topic: &TopicName,
    start: Start,
    printer: &mut Printer,
) -> Result<(), Failure> {
    let seek = start.from_ms.filter(|unix_ms| *unix_ms > 0).map(SeekTarget::PublishTime);
    let options = ConsumerOptions {
        durability: Durability::NonDurable,
        initial_position: if start.from_ms.is_some() { InitialPosition::Earliest } else { InitialPosition::Latest },
        read_compacted: start.read_compacted,
        defers_prefetch: seek.is_some() || !printer.last_stored.is_empty(),
        receiver_queue_bytes: Some(BUFFER_BYTES),
        schema: Some(auto_consume()),
        on_encrypted: OnEncrypted::Deliver,
        ..ConsumerOptions::default()
    };
    let topics =
        Topics { names: vec![topic.to_string()], patterns: Vec::new(), discovery_interval: DISCOVERY_INTERVAL };
    let subscription = format!("{}-{:x}-{}", arguments.subscription_prefix, wall_clock_ms(), std::process::id());
    let consumer = client.subscribe_all(topics, &subscription, options).await?;
    let resumed = printer.last_stored.values().filter(|_| !start.read_compacted).copied().map(SeekTarget::Message);
    for target in seek.into_iter().chain(resumed) {
        consumer.seek(target).await.map_err(Failure::Seek)?;
    }
    print_error(&format!("Following {topic}. Stop with Ctrl+C."));
    let mut messages = Vec::new();
    while printer.left > 0 {
        messages.clear();
        let received = consumer.receive_entry(&mut messages).await;
        if !messages.last().is_some_and(|last| printer.was_stored(last)) {
            printer.print(&messages).await?;
        }
        received.or_else(|error| printer.skip(error))?;
        if let Some(last) = messages.last() {
            // This lets the broker trim what is printed. If it fails, so does the next attempt to receive.
            let _ = consumer.acknowledge_cumulative(last.id());
        }
    }
    consumer.close().await;
    Ok(())
}

impl TailArguments {
    /// Returns those of a topic's partitions that the options name. There is at least one.
    fn chosen(&self, topic: &TopicName, mut parts: Vec<TopicName>) -> Result<Vec<TopicName>, Failure> {
        let count = parts.len();
        if parts[0].is_scalable() && (self.partition.is_some() || self.offset.or(self.last).is_some()) {
            return Err(Failure::Usage(format!("{topic} is scalable, and has no partitions or offsets: use --from")));
        }
        if let Some(index) = self.partition {
            parts = vec![chosen_partition(topic, parts, index)?];
        }
        if self.offset.is_some() && parts.len() > 1 {
            let reason = format!("each of the {count} partitions of {topic} has its own offsets: add --partition");
            return Err(Failure::Usage(reason));
        }
        Ok(parts)
    }
}

impl Printer {
    /// Returns whether a message was read before following began.
    fn was_stored(&self, message: &Message) -> bool {
        self.last_stored.get(message.topic()).is_some_and(|last| position(message) <= (last.ledger_id, last.entry_id))
    }

    fn is_wanted(&self, message: &Message, place: Place) -> Result<bool, Failure> {
        Ok(match (place, self.selected.get(message.topic())) {
            (Place::Deleted, _) => false,
            (Place::At(_) | Place::Unknown, None) => message.publish_time_ms() >= self.not_before_ms,
            (Place::At(offset), Some(selected)) => selected.contains(&offset),
            // Compaction has removed it since it was read.
            (Place::Unknown, Some(_)) if self.rest.is_available() => false,
            (Place::Unknown, Some(_)) => return Err(offsets::unknown(message.topic(), "the REST API has failed")),
        })
    }

    /// Handles an entry of a scan.
    async fn visit(&mut self, messages: &[Message], error: Option<ReceiveError>) -> Result<ControlFlow<()>, Failure> {
        self.print(messages).await?;
        error.map_or(Ok(()), |error| self.skip(error))?;
        Ok(if self.left == 0 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    }

    /// Prints the messages of one entry.
    async fn print(&mut self, messages: &[Message]) -> Result<(), Failure> {
        let places = match &mut self.offsets {
            Some(offsets) => offsets.of_entry(&mut self.rest, messages).await,
            None => vec![Place::Unknown; messages.len()],
        };
        let mut text = String::new();
        for (message, place) in messages.iter().zip(places) {
            if self.left == 0 || !self.is_wanted(message, place)? {
                continue;
            }
            let mut record = self.record(message).await?;
            if let Place::At(offset) = place {
                let partition = TopicName::parse(message.topic()).ok().and_then(|topic| topic.partition_index());
                record.partition = Some(partition.unwrap_or(0));
                record.offset = Some(offset);
            }
            text.push_str(&record.to_line());
            text.push('\n');
            self.left -= 1;
        }
        let mut out = ContentOutput::lock();
        match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
            Ok(()) => {}
            Err(error) if error.kind() == ErrorKind::BrokenPipe => self.left = 0,
            Err(source) => return Err(Failure::File { doing: "write", path: "standard output".to_owned(), source }),
        }
        Ok(())
    }

    /// Reports an entry that cannot be read. Any other error ends the command.
    fn skip(&mut self, error: ReceiveError) -> Result<(), Failure> {
        if !matches!(error, ReceiveError::Unreadable { .. }) {
            return Err(error.into());
        }
        print_error(&format!("warning: {error}"));
        self.unreadable += 1;
        if let Some(offsets) = &mut self.offsets {
            offsets.forget_counts();
        }
        Ok(())
    }

    /// Returns the record of a message, which is that of the stored one with `--raw`.
    async fn record(&mut self, message: &Message) -> Result<Record, Failure> {
        match (self.originals.is_translated(message).await, self.is_raw) {
            (false, _) => self.decoder.record(message).await,
            (true, true) => self.decoder.record(&self.originals.stored(message).await?).await,
            (true, false) => {
                let mut record = self.decoder.record(message).await?;
                record.set_decoded_by_registry();
                Ok(record)
            }
        }
    }
}
