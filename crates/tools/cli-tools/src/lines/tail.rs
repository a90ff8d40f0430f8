//! `hulse tail`: prints the messages of a topic as JSON lines. Its subscription is not durable, so it ends with the
//! process, also if that is killed.

use std::collections::BTreeMap;
use std::io::{ErrorKind, Write as _};
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use clap::Args;
use client::schema::{SchemaError, auto_consume};
use client::{
    Client, ConsumerOptions, Durability, InitialPosition, Message, OnEncrypted, ReceiveError, ScanError, ScanOptions,
    SeekTarget, Topics,
};
use pulsar_proto::TopicName;

use super::format::{Headers, Line, Payloads, Scalar};
use super::{Target, parts_of};
use crate::failure::Failure;
use crate::runtime::wall_clock_ms;
use crate::terminal::{ContentOutput, print_error};
use crate::topic_argument::topic_name_note;
use crate::{chain, time};

#[derive(Debug, Args)]
#[command(after_help = r#"Each message is one line, which `hulse publish` accepts as input:
  {"topic":"…","id":"12:0:-1","time":"2030-06-28T16:53:08.120Z","key":"ann","headers":{"a":"1"},"value":{"item":"tea"}}
The value is JSON if the message has a schema or holds JSON, and else a string. Other bytes are in `valueBase64`.

Examples:
  hulse tail orders                             new messages, until Ctrl+C
  hulse tail orders --from 10m                  the last ten minutes, and then new messages
  hulse tail orders --from earliest -n 5        the five oldest stored messages
  hulse tail orders --no-follow | jq .value     the values of all stored messages"#)]
pub struct TailArguments {
    /// Start at: earliest, now, an age such as 30s, 10m, 2h or 7d, or a time such as 2030-06-28T16:53:08Z
    /// [default: now, or earliest with --no-follow]
    #[arg(long, value_name = "TIME", value_parser = time::argument)]
    from: Option<u64>,
    /// Stop after the stored messages instead of waiting for more. Partitions are printed one after the other
    #[arg(short = 'e', long)]
    no_follow: bool,
    /// Stop after this many messages
    #[arg(short = 'n', long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    /// Start of the temporary subscription's name. A namespace may require it to be your role
    #[arg(long, value_name = "TEXT", default_value = "hulse-tail")]
    subscription_prefix: String,
    #[command(flatten)]
    target: Target,
}

/// About how many bytes are in flight or buffered.
const BUFFER_BYTES: usize = 8 << 20;

/// How often a topic that does not exist is looked for, and how often new partitions are.
const CREATION_INTERVAL: Duration = Duration::from_millis(500);
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(10);

/// Prints messages, and decodes each with the version of the schema that it carries.
struct Printer {
    client: Client,
    /// The decoders of the payloads, keyed by the version of their schema.
    payloads: BTreeMap<i64, Payloads>,
    /// The number of messages that are still wanted. It is 0 once standard output is closed.
    left: u64,
    unreadable: u64,
    has_warned: bool,
}

pub(super) async fn run(arguments: &TailArguments) -> Result<(), Failure> {
    let topic = arguments.target.name()?;
    let client = arguments.target.client()?;
    let mut printer = Printer {
        client: client.clone(),
        payloads: BTreeMap::new(),
        left: arguments.count.unwrap_or(u64::MAX),
        unreadable: 0,
        has_warned: false,
    };
    if arguments.no_follow {
        print_stored(arguments, &client, &topic, &mut printer).await?;
    } else {
        follow(arguments, &client, &topic, &mut printer).await?;
    }
    client.close().await;
    match printer.unreadable {
        0 => Ok(()),
        count => Err(Failure::Run(format!("{count} entries could not be read, and are missing from the output"))),
    }
}

async fn print_stored(
    arguments: &TailArguments,
    client: &Client,
    topic: &TopicName,
    printer: &mut Printer,
) -> Result<(), Failure> {
    if topic.is_classic() && !topic.is_persistent() {
        return Err(Failure::Usage(format!("{topic} stores no messages: leave out --no-follow")));
    }
    let parts = parts_of(client, topic).await?.ok_or_else(|| Failure::Run(missing(arguments, topic, "")))?;
    let options = ScanOptions {
        name: arguments.subscription_prefix.clone(),
        published_from_ms: arguments.from.filter(|unix_ms| *unix_ms > 0),
        published_within_ms: None,
        read_compacted: false,
        buffer_bytes: BUFFER_BYTES,
    };
    let mut messages = Vec::new();
    for part in parts {
        let mut scan = client.scan(part.as_str(), options.clone()).await?;
        loop {
            match scan.next_entry(&mut messages).await {
                Ok(true) => {}
                Ok(false) => break,
                Err(ScanError::Receive(error)) => printer.skip(error)?,
                Err(error @ ScanError::Stalled { .. }) => return Err(Failure::Run(error.to_string())),
            }
            printer.print(&messages).await?;
            if printer.left == 0 {
                return Ok(());
            }
        }
    }
    Ok(())
}

async fn follow(
    arguments: &TailArguments,
    client: &Client,
    topic: &TopicName,
    printer: &mut Printer,
) -> Result<(), Failure> {
    let mut from = arguments.from;
    // Subscribing would create the topic, even a misspelled one.
    if topic.is_persistent() && parts_of(client, topic).await?.is_none() {
        print_error(&missing(arguments, topic, " yet; waiting for it"));
        while parts_of(client, topic).await?.is_none() {
            tokio::time::sleep(CREATION_INTERVAL).await;
        }
        from = from.or(Some(0));
    }
    let seek = from.filter(|unix_ms| *unix_ms > 0).map(SeekTarget::PublishTime);
    let options = ConsumerOptions {
        durability: Durability::NonDurable,
        initial_position: if from.is_some() { InitialPosition::Earliest } else { InitialPosition::Latest },
        defers_prefetch: seek.is_some(),
        receiver_queue_bytes: Some(BUFFER_BYTES),
        schema: Some(auto_consume()),
        on_encrypted: OnEncrypted::Deliver,
        ..ConsumerOptions::default()
    };
    let topics =
        Topics { names: vec![topic.to_string()], patterns: Vec::new(), discovery_interval: DISCOVERY_INTERVAL };
    let subscription = format!("{}-{:x}-{}", arguments.subscription_prefix, wall_clock_ms(), std::process::id());
    let consumer = client.subscribe_all(topics, &subscription, options).await?;
    if let Some(target) = seek {
        consumer.seek(target).await.map_err(Failure::Seek)?;
    }
    print_error(&format!("Following {topic}. Stop with Ctrl+C."));
    let mut messages = Vec::new();
    while printer.left > 0 {
        messages.clear();
        if let Err(error) = consumer.receive_entry(&mut messages).await {
            printer.skip(error)?;
        }
        printer.print(&messages).await?;
        if let Some(last) = messages.last() {
            // This lets the broker trim what is printed. If it fails, so does the next attempt to receive.
            let _ = consumer.acknowledge_cumulative(last.id());
        }
    }
    consumer.close().await;
    Ok(())
}

fn missing(arguments: &TailArguments, topic: &TopicName, consequence: &str) -> String {
    let note = topic_name_note(&arguments.target.topic).map(|note| format!("\n{note}"));
    format!("{topic} does not exist{consequence}{}", note.unwrap_or_default())
}

impl Printer {
    async fn print(&mut self, messages: &[Message]) -> Result<(), Failure> {
        let mut text = String::new();
        for message in messages.iter().take(usize::try_from(self.left).unwrap_or(usize::MAX)) {
            let line = self.line(message).await?;
            text.push_str(&serde_json::to_string(&line).expect("a line has only strings as keys"));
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
        Ok(())
    }

    async fn line(&mut self, message: &Message) -> Result<Line, Failure> {
        let mut line = Line {
            topic: Some(message.topic().to_owned()),
            id: Some(Scalar(message.id().to_string())),
            time: Some(Scalar(time::text(message.publish_time_ms()))),
            key: message.key.clone().filter(|_| !message.key_is_base64).map(Scalar),
            key_base64: message.key.clone().filter(|_| message.key_is_base64),
            ordering_key_base64: message.ordering_key.as_ref().map(|key| BASE64_STANDARD.encode(key)),
            headers: Headers(message.properties.clone()),
            encrypted: message.encryption().is_some(),
            ..Line::default()
        };
        line.set_event_time(message.event_time_ms);
        if line.encrypted {
            line.set_bytes(&message.payload);
            return Ok(line);
        }
        match self.add_value(message, &mut line).await {
            Ok(()) => {}
            Err(SchemaError::Fetch(error)) => return Err(error.into()),
            Err(error) => {
                if !std::mem::replace(&mut self.has_warned, true) {
                    let (id, reason) = (message.id(), chain(&error));
                    print_error(&format!("warning: cannot decode message {id}: {reason}; such values are in Base64"));
                }
                line.set_bytes(&message.payload);
            }
        }
        Ok(line)
    }

    async fn add_value(&mut self, message: &Message, line: &mut Line) -> Result<(), SchemaError> {
        let payload = (!message.is_null).then_some(&message.payload[..]);
        let (Some(version), Some(bytes)) = (message.schema_version, payload) else {
            line.set_payload(payload, &Payloads::Plain);
            return Ok(());
        };
        if !self.payloads.contains_key(&version) {
            let schema = self.client.schema(message.topic(), Some(version)).await?;
            self.payloads.insert(version, Payloads::of(schema.as_ref())?);
        }
        let codec = match &self.payloads[&version] {
            Payloads::Encoded(codec) => codec,
            unencoded => {
                line.set_payload(payload, unencoded);
                return Ok(());
            }
        };
        let key = message.key.as_ref().and_then(|key| match message.key_is_base64 {
            true => BASE64_STANDARD.decode(key).ok(),
            false => Some(key.as_bytes().to_vec()),
        });
        let value = codec.decode(key.as_deref(), payload)?;
        // JSON's null would be taken for a tombstone, and it also stands for a NaN.
        if !value.is_null() {
            line.set_value(&value);
        }
        if value.is_null() || matches!(codec.encode(&value), Err(SchemaError::Unsupported(_))) {
            line.set_bytes(bytes);
        }
        Ok(())
    }
}
