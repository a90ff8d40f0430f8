//! `hulse publish`: publishes each line of standard input as a message.

use std::io::IsTerminal as _;
use std::sync::Arc;

use bytes::Bytes;
use clap::{Args, ValueEnum};
use client::{ProducerOptions, Receipt, SendError};
use json_record::{Key, Partitioner, ProtobufUse, Publication, Record, Schemas};
use parking_lot::Mutex;
use serde_json::json;
use tokio::sync::Notify;

use super::input::{InputLine, standard_input};
use super::partitioner;
use super::producers::Producers;
use super::rest::{ConnectRest, Rules};
use super::{Reached, Target, chosen_partition, parts_of};
use crate::failure::Failure;
use crate::output::Output;
use crate::runtime::StopSignal;
use crate::terminal::{print_error, print_line, shell_word};

#[derive(Debug, Args)]
#[command(
    after_help = r#"Each line is one message, and empty lines are skipped. If the topic has a schema, values are encoded with it.
The exit code is 0 only if the server has confirmed every message.

Examples:
  echo hello | hulse publish orders
  hulse publish orders -k ann -H source=import < orders.txt
  printf 'ann:tea\nbob:coffee\n' | hulse publish orders -K :
  echo '{"key":"ann","headers":{"a":"1"},"value":{"item":"tea"}}' | hulse publish orders --input json
  hulse tail orders --no-follow --raw | hulse publish orders-copy"#
)]
pub struct PublishArguments {
    /// Key of each message that has none of its own
    #[arg(short, long, value_name = "KEY")]
    key: Option<String>,
    /// Split each line into key and value at the first occurrence of this text; \t is a tab
    #[arg(short = 'K', long, value_name = "TEXT", value_parser = separator, conflicts_with_all = ["key", "input"])]
    key_separator: Option<String>,
    /// Header (property) of each message that has none of this name; it can be repeated
    #[arg(short = 'H', long = "header", value_name = "NAME=VALUE", value_parser = header)]
    headers: Vec<(String, String)>,
    /// What a line is [default: json if `hulse tail` has printed the first line, else text]
    #[arg(short, long, value_name = "FORMAT", value_enum)]
    input: Option<Input>,
    /// The hash that selects the partition of a key [default: on a Kafka topic the one that fits its stored keys, or else
    /// murmur2; on other topics pulsar]
    #[arg(long, value_name = "HASH", value_parser = partitioner::value_parser())]
    partitioner: Option<Partitioner>,
    /// Publish all messages to this partition, counted from 0
    #[arg(short, long, value_name = "INDEX", conflicts_with = "partitioner")]
    partition: Option<u32>,
    /// Split messages that are larger than the server's limit into chunks, which consumers put together again
    #[arg(long)]
    chunking: bool,
    /// Output format of the result
    #[arg(short, long, value_name = "FORMAT", value_enum, default_value_t)]
    output: Output,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Input {
    /// The value of a message
    Text,
    /// An object with `value`, and optionally `key`, `headers` and `eventTime`
    Json,
}

const WITHOUT_REST: &str = "a short name is shown in public/default even if you have a home, an empty Kafka topic is not \
                            recognised, and nothing checks whether the messages will be kept";

const AMQP_WARNING: &str = "warning: the key, the headers or the event time of an AMQP message were changed. So its headers \
                            become strings, and it lacks the exchange and properties such as `type` and `app_id`.";

const JSON_DOCUMENT: &str = "it begins indented JSON or an array of records, but each line is one message: convert it with \
                             `jq -c .` or `jq -c '.[]'`, or give `--input text`";

/// What the server has answered so far.
#[derive(Default)]
struct Receipts {
    outcomes: Mutex<Outcomes>,
    failed: Notify,
}

#[derive(Default)]
struct Outcomes {
    confirmed: u64,
    /// The first line that was not confirmed, and the reason.
    failure: Option<(u64, SendError)>,
}

pub(super) async fn run(arguments: &PublishArguments, connect: ConnectRest) -> Result<(), Failure> {
    let mut reached = arguments.target.reach(connect, WITHOUT_REST).await?;
    let client = reached.client.clone();
    if let Some(index) = arguments.partition {
        let missing = || Failure::Usage(format!("{} does not exist, so it has no partition {index}", reached.topic));
        let parts = parts_of(&client, &reached.topic).await?.ok_or_else(missing)?;
        reached.topic = chosen_partition(&reached.topic, parts, index)?;
    }
    let topic = reached.topic.clone();
    if let Some(note) = &reached.note
        && parts_of(&client, &topic).await?.is_none()
    {
        return Err(Failure::Usage(format!("{topic} does not exist, and was not created\n{note}")));
    }
    let schema = client.schema(topic.as_str(), None).await?;
    let mut schemas = Schemas::new(schema, ProtobufUse::Json)
        .map_err(|error| Failure::Run(format!("cannot use the schema of {topic}: {error}")))?;
    let receipts = Arc::new(Receipts::default());
    let noting = Arc::clone(&receipts);
    let options = ProducerOptions {
        chunk_bytes: arguments.chunking.then_some(usize::MAX),
        one_key_per_batch: true,
        on_receipt: Some(Arc::new(move |receipt: &Receipt| noting.note(receipt))),
        ..ProducerOptions::default()
    };
    let mut producers = Producers::open(&client, &topic, options, schemas.latest().cloned()).await?;
    let rules = reached.rest.rules(&topic).await;
    warn_unless_kept(&mut reached, &rules).await?;
    let mut stop = StopSignal::listen()?;
    if std::io::stdin().is_terminal() {
        print_error("Type one message in each line, and end with Ctrl+D.");
    }
    // When the first branch is dropped, only lines that were not yet queued are left out.
    let queued = tokio::select! {
        queued = queue_lines(arguments, &mut schemas, &mut producers, &mut reached, &rules) => queued,
        () = receipts.failed.notified() => Ok(()),
        () = stop.requested() => Err(Failure::Run("interrupted before the end of the input".to_owned())),
    };
    producers.close().await;
    client.close().await;

    let Outcomes { confirmed, failure } = std::mem::take(&mut *receipts.outcomes.lock());
    print_line(&match (arguments.output, confirmed) {
        (Output::Json, _) => json!({ "topic": topic.as_str(), "published": confirmed }).to_string(),
        (Output::Table, 1) => format!("Published 1 message to {topic}"),
        (Output::Table, _) => format!("Published {confirmed} messages to {topic}"),
    });
    match failure {
        Some((number, error)) => Err(at_line(number, &Failure::Send(error).explain())),
        None => queued,
    }
}

async fn warn_unless_kept(reached: &mut Reached, rules: &Rules) -> Result<(), Failure> {
    let Reached { topic, client, rest, .. } = reached;
    if rules.retains != Some(false) {
        return Ok(());
    }
    let is_partitioned =
        parts_of(client, topic).await?.is_some_and(|parts| parts[0] != *topic && parts[0].is_partition());
    if rest.has_durable_reader(topic, is_partitioned).await == Some(false) {
        print_error(&format!(
            "warning: nothing will keep these messages, because {topic} has neither a subscription nor a retention. \
             They may be deleted within minutes, and the topic with them. To keep them, run this now:\n\
             hulse admin topics create-subscription {} --subscription NAME --messageId earliest",
            shell_word(topic.as_str())
        ));
    }
    Ok(())
}

/// Returns how the other producers of the topic choose the partitions of their keys.
async fn partitioner_of(reached: &mut Reached, rules: &Rules, partitions: u32) -> Partitioner {
    let Reached { topic, client, rest, .. } = reached;
    let usual = match rules.is_kafka {
        _ if partitions == 1 => return Partitioner::Pulsar,
        Some(false) => return Partitioner::Pulsar,
        Some(true) => Partitioner::Murmur2,
        None if rest.has_kafka_id(topic).await => Partitioner::Murmur2,
        None => Partitioner::Pulsar,
    };
    let sample = partitioner::sample(client, topic, partitions, rules.is_compacted).await;
    let (chosen, warning) = usual.unless_topic_has_another(topic, partitions, sample);
    if let Some(warning) = warning {
        print_error(&format!("warning: {warning} Name the hash of the topic's producers with --partitioner."));
    }
    chosen
}

/// Stops at the first line that cannot be published.
async fn queue_lines(
    arguments: &PublishArguments,
    schemas: &mut Schemas,
    producers: &mut Producers,
    reached: &mut Reached,
    rules: &Rules,
) -> Result<(), Failure> {
    let mut has_seen_key = false;
    let mut has_warned_of_amqp = false;
    let mut has_all_schemas = false;
    let unreadable = |source| Failure::File { doing: "read", path: "standard input".to_owned(), source };
    let mut groups = standard_input().map_err(Failure::Start)?;
    let mut input = arguments.input.or(arguments.key_separator.as_ref().map(|_| Input::Text));
    let is_guessed = input.is_none();
    while let Some(group) = groups.recv().await {
        for InputLine { number, text } in group.map_err(unreadable)? {
            if input.is_none() && begins_json_document(&text) {
                return Err(at_line(number, JSON_DOCUMENT));
            }
            let input =
                *input.get_or_insert_with(|| if Record::is_from_tail(&text) { Input::Json } else { Input::Text });
            if input == Input::Json && text.trim_ascii().is_empty() {
                continue;
            }
            if is_guessed && input == Input::Text && Record::begins_like_tail(&text) {
                let reason =
                    "it is from `hulse tail`, but the first line is not: give `--input text` or `--input json`";
                return Err(at_line(number, reason));
            }
            let publication = match input {
                Input::Text => arguments.publication_of_text(text, schemas),
                Input::Json => {
                    let record = Record::parse(&text).map_err(|reason| at_line(number, &reason))?;
                    if schemas.lacks(&record) && !std::mem::replace(&mut has_all_schemas, true) {
                        schemas.extend(reached.client.schemas(reached.topic.as_str()).await?);
                    }
                    schemas.publication(record)
                }
            };
            let mut publication = publication.map_err(|reason| at_line(number, &reason))?;
            publication.add_missing(arguments.key.as_deref(), &arguments.headers);
            publication.message.tag = Some(number);
            if publication.has_lost_amqp_types && !std::mem::replace(&mut has_warned_of_amqp, true) {
                print_error(AMQP_WARNING);
            }
            if !has_seen_key && Key::of_outgoing(&publication.message).is_some() {
                has_seen_key = true;
                let partitioner = match arguments.partitioner {
                    Some(given) => given,
                    None => partitioner_of(reached, rules, producers.partitions()).await,
                };
                producers.set_partitioner(partitioner).await;
            }
            producers.queue(publication).await.map_err(|failure| at_line(number, &failure.explain()))?;
        }
    }
    Ok(())
}

impl PublishArguments {
    fn publication_of_text(&self, text: Bytes, schemas: &Schemas) -> Result<Publication, String> {
        let Some(separator) = &self.key_separator else { return schemas.publication_of_text(text) };
        let at = text.windows(separator.len()).position(|part| part == separator.as_bytes());
        let at = at.ok_or_else(|| format!("the separator {separator:?} is missing"))?;
        let key = std::str::from_utf8(&text[..at]).map_err(|_| "the key is not UTF-8")?;
        let mut publication = schemas.publication_of_text(text.slice(at + separator.len()..))?;
        publication.message.key = (!key.is_empty()).then(|| key.to_owned());
        Ok(publication)
    }
}

impl Receipts {
    fn note(&self, receipt: &Receipt) {
        let mut outcomes = self.outcomes.lock();
        match &receipt.outcome {
            Ok(_) => outcomes.confirmed += u64::from(receipt.messages),
            Err(error) => {
                let number = receipt.tags.first().map_or(0, |(number, _)| *number);
                if outcomes.failure.as_ref().is_none_or(|(first, _)| number < *first) {
                    outcomes.failure = Some((number, error.clone()));
                }
                self.failed.notify_one();
            }
        }
    }
}

/// Recognises what `jq` makes of the lines of `hulse tail` without `-c`, or with `-s`.
fn begins_json_document(text: &[u8]) -> bool {
    matches!(text.trim_ascii(), b"{" | b"[") || text.strip_prefix(b"[").is_some_and(Record::begins_like_tail)
}

fn at_line(number: u64, reason: &str) -> Failure {
    Failure::Run(format!("line {number}: {reason}"))
}

fn header(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) = text.split_once('=').filter(|(name, _)| !name.is_empty()).ok_or("expected NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}

fn separator(text: &str) -> Result<String, &'static str> {
    if text.is_empty() { Err("expected at least one character") } else { Ok(text.replace(r"\t", "\t")) }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Only {
        #[command(flatten)]
        arguments: PublishArguments,
    }

    #[test]
    fn options_add_keys_and_headers() {
        for (options, input, line, expected) in [
            ("-K :", Input::Text, "a:b:c", r#"Some("a") [] b"b:c""#),
            ("-K :", Input::Text, ":b", r#"None [] b"b""#),
            (r"-K \t", Input::Text, "a\t", r#"Some("a") [] b"""#),
            ("-K ::", Input::Text, "a:b", r#"the separator "::" is missing"#),
            ("-k a -H x=1,2=3", Input::Text, "b", r#"Some("a") [("x", "1,2=3")] b"b""#),
            (
                "-k a -H x=1 -H y=1",
                Input::Json,
                r#"{"key":"own","headers":{"x":"own"},"value":"b"}"#,
                r#"Some("own") [("x", "own"), ("y", "1")] b"b""#,
            ),
        ] {
            let arguments = Only::parse_from(["publish", "t"].into_iter().chain(options.split(' '))).arguments;
            let mut schemas = Schemas::new(None, ProtobufUse::Json).unwrap();
            let publication = match input {
                Input::Text => arguments.publication_of_text(Bytes::from(line), &schemas),
                Input::Json => schemas.publication(Record::parse(line.as_bytes()).unwrap()),
            };
            let shown = match publication {
                Ok(mut publication) => {
                    publication.add_missing(arguments.key.as_deref(), &arguments.headers);
                    let message = publication.message;
                    format!("{:?} {:?} {:?}", message.key, message.properties, message.payload)
                }
                Err(reason) => reason,
            };
            assert_eq!(shown, expected, "{options}");
        }
    }
}
