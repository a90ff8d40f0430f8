//! `hulse client produce`: sends messages given on the command line or in files.

use std::cell::Cell;

use bytes::Bytes;
use clap::Args;
use client::schema::Schema;
use client::{Batching, OutgoingMessage, ProducerOptions};
use tokio::time::{Instant, sleep_until};

use super::TRANSACTION_TIMEOUT;
use super::value_schema::ValueSchema;
use crate::connection_args::Cluster;
use crate::failure::Failure;
use crate::rate_schedule::RateSchedule;
use crate::runtime::{self, StopSignal};
use crate::terminal::{print_error, print_line};

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  hulse client produce my-topic -m 'hello,world'           two messages
  hulse client produce my-topic -m 'a, b' -s ''             one message that holds a comma
  hulse client produce my-topic -f data.json -k user-7      a file as one message, with a key
  hulse client produce my-topic -m tick -n 100 -r 10        a hundred times, ten per second
  hulse client produce my-topic -f video.mp4 --chunking     a file above the server's size limit
  hulse client produce my-topic -m a,b --transaction        both messages or none
  hulse client produce my-topic -m 7 --value-schema 'avro:\"int\"'")]
pub struct Arguments {
    /// Topic: NAME, or persistent://TENANT/NAMESPACE/NAME
    #[arg(value_parser = crate::topic_argument::parse)]
    topic: String,
    /// Messages to send, split at the separator; either this or --files must be given
    #[arg(short, long, value_name = "TEXT")]
    messages: Vec<String>,
    /// Comma-separated paths of files to send, each as one message
    #[arg(short, long, value_name = "PATHS", value_delimiter = ',')]
    files: Vec<String>,
    /// Number of times to send the messages; at most 1000 messages in total
    #[arg(short, long, value_name = "TIMES", default_value_t = 1)]
    num_produce: u32,
    /// Rate limit in messages per second; 0: unlimited
    #[arg(short, long, value_name = "RATE", default_value_t = 0.0)]
    rate: f64,
    /// Disable batching and send every message as its own entry
    #[arg(long)]
    disable_batching: bool,
    /// Separator at which --messages is split; '' for none [default: ,]
    #[arg(short, long, value_name = "TEXT")]
    separator: Option<String>,
    /// Comma-separated key=value properties to add to each message
    #[arg(short, long, value_name = "KEY=VALUE", value_delimiter = ',')]
    properties: Vec<String>,
    /// Key of each message
    #[arg(short, long, value_name = "KEY")]
    key: Option<String>,
    /// Split messages that are larger than the server's limit into chunks, which consumers put together again
    #[arg(short, long)]
    chunking: bool,
    /// Schema to register: bytes, string, json:DEFINITION or avro:DEFINITION. A definition is an Avro schema. Avro
    /// messages are given in Avro's JSON encoding
    #[arg(long, value_name = "SCHEMA", default_value = "bytes")]
    value_schema: String,
    /// Send all messages in one transaction of at most a minute, so that consumers get all of them or none
    #[arg(long)]
    transaction: bool,
}

const MAX_MESSAGES: usize = 1000;

pub(super) fn run(cluster: &Cluster, arguments: &Arguments) -> Result<(), Failure> {
    let schema = ValueSchema::parse(&arguments.value_schema)?;
    let messages = messages(arguments, &schema)?;
    let produced = Cell::new(0);
    let done = runtime::block_on(produce(cluster, arguments, schema.schema, &messages, &produced));
    print_line(&format!("{} messages successfully produced", produced.get()));
    done
}

async fn produce(
    cluster: &Cluster,
    arguments: &Arguments,
    schema: Option<Schema>,
    messages: &[OutgoingMessage],
    produced: &Cell<u64>,
) -> Result<(), Failure> {
    let mut stop = StopSignal::listen()?;
    let client = cluster.client();
    let batching = (!arguments.disable_batching).then(Batching::default);
    let chunk_bytes = arguments.chunking.then_some(usize::MAX);
    let options = ProducerOptions { batching, chunk_bytes, schema, ..Default::default() };
    let producer = client.producer(&arguments.topic, options).await?;
    let mut transaction = match arguments.transaction {
        true => Some(client.transaction(TRANSACTION_TIMEOUT).await?),
        false => None,
    };
    let schedule = RateSchedule::new(Instant::now(), arguments.rate);
    let all = async {
        for (message, index) in (0..arguments.num_produce).flat_map(|_| messages).zip(0..) {
            if let Some(schedule) = schedule {
                sleep_until(schedule.due(index)).await;
            }
            match &mut transaction {
                Some(transaction) => transaction.queue(&producer, message.clone()).await?,
                None => {
                    producer.send(message.clone()).await?;
                    produced.set(index + 1);
                }
            }
        }
        Ok::<bool, Failure>(true)
    };
    // An interruption is not a failure. Every counted message has a receipt.
    let is_complete = tokio::select! {
        is_complete = all => is_complete,
        () = stop.requested() => Ok(false),
    };
    match (transaction, &is_complete) {
        (None, _) => {}
        (Some(transaction), Ok(true)) => {
            transaction.commit().await?;
            produced.set(u64::from(arguments.num_produce) * messages.len() as u64);
        }
        // If this fails, the timeout aborts the transaction.
        (Some(transaction), _) => drop(transaction.abort().await),
    }
    is_complete?;
    producer.close().await;
    client.close().await;
    Ok(())
}

fn messages(arguments: &Arguments, schema: &ValueSchema) -> Result<Vec<OutgoingMessage>, Failure> {
    let Arguments { num_produce, key, .. } = arguments;
    if *num_produce == 0 {
        return Err(Failure::Usage("Number of times need to be positive number.".to_owned()));
    }
    let mut bodies: Vec<Bytes> = Vec::new();
    for text in &arguments.messages {
        let parts = split(text, arguments.separator.as_deref().unwrap_or(","));
        if arguments.separator.is_none() && parts.len() > 1 && looks_like_one_message(text) {
            print_error(&format!(
                "warning: --messages is split at each comma, as by pulsar-client, so this text is sent as {} messages; \
                 add `--separator ''` to send it as one",
                parts.len()
            ));
        }
        bodies.extend(parts.into_iter().map(|body| Bytes::from(body.to_owned())));
    }
    let count = (bodies.len() + arguments.files.len()).saturating_mul(*num_produce as usize);
    if count > MAX_MESSAGES {
        return Err(Failure::Usage(format!(
            "Attempting to send {count} messages. Please do not send more than {MAX_MESSAGES} messages \
             (`hulse perf produce` sends as many as you like)"
        )));
    }
    for path in &arguments.files {
        let read = std::fs::read(path);
        bodies.push(read.map_err(|source| Failure::File { doing: "read", path: path.clone(), source })?.into());
    }
    if bodies.is_empty() {
        return Err(Failure::Usage("Please supply message content with either --messages or --files".to_owned()));
    }
    let properties = properties(&arguments.properties)?;
    let key = key.clone().filter(|key| !key.is_empty());
    let message =
        |payload| OutgoingMessage { payload, key: key.clone(), properties: properties.clone(), ..Default::default() };
    bodies.into_iter().map(|body| schema.payload(body).map(message)).collect()
}

/// Returns whether the commas in `text` are probably part of the message: it is JSON, or has a space after a comma.
fn looks_like_one_message(text: &str) -> bool {
    text.contains(", ") || serde_json::from_str::<serde::de::IgnoredAny>(text).is_ok()
}

/// Splits like Java's `String.split`: trailing empty parts are dropped, but at least one part remains.
fn split<'a>(text: &'a str, separator: &str) -> Vec<&'a str> {
    if separator.is_empty() {
        return vec![text];
    }
    let mut parts: Vec<&str> = text.split(separator).collect();
    while parts.len() > 1 && parts.last().is_some_and(|part| part.is_empty()) {
        parts.pop();
    }
    parts
}

/// Parses `KEY=VALUE` properties. If a key is repeated, the last value wins.
fn properties(texts: &[String]) -> Result<Vec<(String, String)>, Failure> {
    let mut properties = std::collections::BTreeMap::new();
    for text in texts {
        let Some((key, value)) = text.split_once('=').filter(|(key, _)| !key.is_empty()) else {
            return Err(Failure::Usage(format!("cannot parse property `{text}`: expected KEY=VALUE")));
        };
        properties.insert(key.to_owned(), value.to_owned());
    }
    Ok(properties.into_iter().collect())
}

#[cfg(test)]
mod tests {
    use super::{properties, split};

    #[test]
    fn messages_are_split_like_pulsar_client() {
        let check = |text, separator, expected: &[&str]| assert_eq!(split(text, separator), expected, "{text}");
        check("a,b", ",", &["a", "b"]);
        check("a", ",", &["a"]);
        check("", ",", &[""]);
        check(",a,,b,,", ",", &["", "a", "", "b"]);
        check("a, b", "|", &["a, b"]);
        check("a||b", "||", &["a", "b"]);
        check("a,b", "", &["a,b"]);
    }

    #[test]
    fn properties_are_pairs() {
        let check = |texts: &[&str], expected: &[(&str, &str)]| {
            let texts: Vec<String> = texts.iter().map(|text| (*text).to_owned()).collect();
            let got = properties(&texts).unwrap();
            let got: Vec<(&str, &str)> = got.iter().map(|(key, value)| (&key[..], &value[..])).collect();
            assert_eq!(got, expected);
        };
        check(&["b=2", "a=1"], &[("a", "1"), ("b", "2")]);
        check(&["a=1", "a=x=y"], &[("a", "x=y")]);
        check(&["a="], &[("a", "")]);
        for bad in ["a", "=1", ""] {
            assert!(properties(&[bad.to_owned()]).unwrap_err().explain().contains("KEY=VALUE"));
        }
    }
}
