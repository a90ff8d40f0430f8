//! The option `--partitioner` of `hulse publish`, and the sample of stored keys that decides without it.

use std::time::Duration;

use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use client::{Client, Message, ReceiveError, ScanError, ScanOptions};
use json_record::{Key, KeySample, Partitioner};
use pulsar_proto::TopicName;

use super::originals::ORIGINAL_KEY;
use crate::chain;

const SAMPLE_BUFFER_BYTES: usize = 256 << 10;
const SAMPLE_TIME: Duration = Duration::from_secs(30);

pub(super) fn value_parser() -> impl TypedValueParser<Value = Partitioner> {
    let described = |one: Partitioner| {
        PossibleValue::new(one.name()).help(match one {
            Partitioner::Murmur2 => "As Kafka's Java client",
            Partitioner::Crc32 => "As librdkafka, which kcat and Confluent's clients for Python, Go and .NET use",
            Partitioner::Fnv1a => "As Sarama",
            Partitioner::Pulsar => "As Pulsar's Java client",
        })
    };
    let named = |name: String| Partitioner::ALL.into_iter().find(|one| one.name() == name).ok_or("unknown hash");
    PossibleValuesParser::new(Partitioner::ALL.map(described)).try_map(named)
}

/// Reads the oldest keys of a topic. The error says why that is impossible.
pub(super) async fn sample(
    client: &Client,
    topic: &TopicName,
    partitions: u32,
    is_compacted: bool,
) -> Result<KeySample, String> {
    let options = ScanOptions {
        name: "hulse-publish".to_owned(),
        published_from_ms: None,
        published_within_ms: None,
        read_compacted: is_compacted,
        buffer_bytes: SAMPLE_BUFFER_BYTES,
    };
    let reading = tokio::time::timeout(SAMPLE_TIME, read_keys(client, topic, partitions, &options));
    reading.await.unwrap_or_else(|_| Err("it takes too long".to_owned()))
}

async fn read_keys(
    client: &Client,
    topic: &TopicName,
    partitions: u32,
    options: &ScanOptions,
) -> Result<KeySample, String> {
    let mut sample = KeySample::default();
    let mut messages = Vec::new();
    for partition in 0..partitions {
        let opened = client.scan(topic.partition(partition).as_str(), options.clone()).await;
        let mut scan = opened.map_err(|error| chain(&error))?;
        let mut count = 0;
        while count < KeySample::MAX_MESSAGES {
            match scan.next_entry(&mut messages).await {
                Ok(false) => break,
                Ok(true) | Err(ScanError::Receive(ReceiveError::Unreadable { .. })) => {}
                Err(error) => return Err(chain(&error)),
            }
            count += messages.len().max(1);
            sample.add(partition, messages.iter().filter_map(stored_key));
            if sample.is_full() {
                return Ok(sample);
            }
        }
    }
    Ok(sample)
}

fn stored_key(message: &Message) -> Option<Key> {
    match message.properties.iter().find(|(name, _)| name == ORIGINAL_KEY) {
        Some((_, original)) => Key::of_text(original, true),
        None => Key::of_text(message.key.as_ref()?, message.key_is_base64),
    }
}
