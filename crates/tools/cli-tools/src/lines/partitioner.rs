//! Chooses the partition of a key as the other producers of a topic do, so that a message follows the earlier ones of its
//! key, and a tombstone deletes them.
//!
//! Kafka's clients have different default hashes, and the server does not know which one a topic's producers use. So a
//! sample of the stored keys decides.

use std::collections::BTreeSet;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use clap::ValueEnum;
use client::{Client, Message, OutgoingMessage, ScanError, ScanOptions};
use pulsar_proto::TopicName;
use pulsar_proto::hash::java_string_hash;

use super::originals::ORIGINAL_KEY;
use crate::chain;
use crate::terminal::print_error;

/// With two partitions, a wrong hash fits this many keys once in four billion times.
const SAMPLE_KEYS: usize = 32;

/// The most that is read of one partition.
const MAX_SAMPLED_MESSAGES: usize = 1000;
const SAMPLE_BUFFER_BYTES: usize = 256 << 10;
const SAMPLE_TIME: Duration = Duration::from_secs(30);

/// The hash that selects the partition of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Partitioner {
    /// As Kafka's Java client
    Murmur2,
    /// As librdkafka, which kcat and Confluent's clients for Python, Go and .NET use
    Crc32,
    /// As Sarama
    Fnv1a,
    /// As Pulsar's Java client
    Pulsar,
}

/// The bytes that Kafka's clients see as a message's key.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key {
    bytes: Vec<u8>,
    /// Whether Pulsar's clients have it in Base64.
    is_binary: bool,
}

/// Stored keys, each with its partition.
type Sample = BTreeSet<(Key, u32)>;

impl Partitioner {
    pub(super) fn partition(self, key: &Key, partitions: u32) -> u32 {
        let hash = match self {
            Partitioner::Murmur2 => murmur2(&key.bytes) & 0x7fff_ffff,
            Partitioner::Crc32 => crc32(&key.bytes),
            Partitioner::Fnv1a => fnv1a(&key.bytes).cast_signed().unsigned_abs(),
            Partitioner::Pulsar if key.is_binary => java_string_hash(&BASE64_STANDARD.encode(&key.bytes)),
            Partitioner::Pulsar => java_string_hash(&String::from_utf8_lossy(&key.bytes)),
        };
        hash % partitions
    }

    /// Returns the partitioner that has placed the stored keys of a topic, or else `self`. It warns if that is in doubt.
    pub(super) async fn unless_topic_has_another(
        self,
        client: &Client,
        topic: &TopicName,
        partitions: u32,
        is_compacted: bool,
    ) -> Partitioner {
        let sample = tokio::time::timeout(SAMPLE_TIME, read_sample(client, topic, partitions, is_compacted)).await;
        let (chosen, doubt) = match sample.unwrap_or_else(|_| Err("it takes too long".to_owned())) {
            Ok(sample) => match self.best_for(&sample, partitions) {
                (chosen, 0) => return chosen,
                (chosen, misplaced) => (
                    chosen,
                    format!("{misplaced} of {} examined keys of {topic} are in other partitions", sample.len()),
                ),
            },
            Err(reason) => (self, format!("the keys of {topic} cannot be read to confirm that ({reason})")),
        };
        let name = chosen.to_possible_value().expect("no partitioner is hidden");
        print_error(&format!(
            "warning: partitions are chosen with {}, but {doubt}. A tombstone in another partition than its key deletes \
             nothing. Name the hash of the topic's producers with --partitioner.",
            name.get_name()
        ));
        chosen
    }

    /// Returns the partitioner that fits most keys, and how many it misplaces. Another than `self` must fit more than
    /// half, because every hash fits some by chance.
    fn best_for(self, sample: &Sample, partitions: u32) -> (Partitioner, usize) {
        let misplaced =
            |one: Partitioner| sample.iter().filter(|(key, stored)| one.partition(key, partitions) != *stored).count();
        let others = Self::value_variants().iter().copied().filter(|one| 2 * misplaced(*one) < sample.len());
        // Of equal ones, the first is taken.
        let best = [self].into_iter().chain(others).min_by_key(|one| misplaced(*one)).unwrap_or(self);
        (best, misplaced(best))
    }
}

impl Key {
    /// Without a key, Kafka's consumers get the ordering key.
    pub(super) fn of_outgoing(message: &OutgoingMessage) -> Option<Key> {
        match &message.key {
            Some(text) => Key::of_text(text, message.key_is_base64),
            None => Some(Key { bytes: message.ordering_key.as_ref()?.to_vec(), is_binary: true }),
        }
    }

    fn of_stored(message: &Message) -> Option<Key> {
        match message.properties.iter().find(|(name, _)| name == ORIGINAL_KEY) {
            Some((_, original)) => Key::of_text(original, true),
            None => Key::of_text(message.key.as_ref()?, message.key_is_base64),
        }
    }

    fn of_text(text: &str, is_binary: bool) -> Option<Key> {
        let bytes = if is_binary { BASE64_STANDARD.decode(text).ok()? } else { text.as_bytes().to_vec() };
        Some(Key { bytes, is_binary })
    }
}

/// Reads the oldest keys of one partition after the other, until there are enough.
async fn read_sample(
    client: &Client,
    topic: &TopicName,
    partitions: u32,
    is_compacted: bool,
) -> Result<Sample, String> {
    let options = ScanOptions {
        name: "hulse-publish".to_owned(),
        published_from_ms: None,
        published_within_ms: None,
        read_compacted: is_compacted,
        buffer_bytes: SAMPLE_BUFFER_BYTES,
    };
    let mut sample = Sample::new();
    let mut messages = Vec::new();
    for partition in 0..partitions {
        let opened = client.scan(topic.partition(partition).as_str(), options.clone()).await;
        let mut scan = opened.map_err(|error| chain(&error))?;
        let mut count = 0;
        while count < MAX_SAMPLED_MESSAGES {
            match scan.next_entry(&mut messages).await {
                Ok(false) => break,
                Ok(true) | Err(ScanError::Receive(client::ReceiveError::Unreadable { .. })) => {}
                Err(error) => return Err(chain(&error)),
            }
            count += messages.len().max(1);
            // Librdkafka sends an empty key to any partition.
            let keys = messages.iter().filter_map(Key::of_stored).filter(|key| !key.bytes.is_empty());
            sample.extend(keys.map(|key| (key, partition)));
            if sample.len() >= SAMPLE_KEYS {
                return Ok(sample);
            }
        }
    }
    Ok(sample)
}

/// MurmurHash2 with the seed of Kafka's partitioner.
fn murmur2(key: &[u8]) -> u32 {
    const M: u32 = 0x5bd1_e995;
    let (words, tail) = key.as_chunks::<4>();
    let mut hash = words.iter().fold(0x9747_b28c ^ key.len() as u32, |hash, word| {
        let mixed = u32::from_le_bytes(*word).wrapping_mul(M);
        hash.wrapping_mul(M) ^ (mixed ^ (mixed >> 24)).wrapping_mul(M)
    });
    if !tail.is_empty() {
        hash = (hash ^ tail.iter().rev().fold(0, |word, byte| (word << 8) | u32::from(*byte))).wrapping_mul(M);
    }
    hash = (hash ^ (hash >> 13)).wrapping_mul(M);
    hash ^ (hash >> 15)
}

/// The CRC-32 of IEEE 802.3. Keys are short, so it needs no table.
fn crc32(key: &[u8]) -> u32 {
    let shift = |crc: u32, _| if crc & 1 == 0 { crc >> 1 } else { (crc >> 1) ^ 0xedb8_8320 };
    !key.iter().fold(u32::MAX, |crc, byte| (0..8).fold(crc ^ u32::from(*byte), shift))
}

fn fnv1a(key: &[u8]) -> u32 {
    key.iter().fold(0x811c_9dc5, |hash, byte| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_have_their_published_values() {
        assert_eq!([&b"21"[..], b"foobar"].map(|key| murmur2(key).cast_signed()), [-973_932_308, -790_332_482]);
        assert_eq!(crc32(b"123456789"), 0xcbf4_3926);
        assert_eq!(fnv1a(b"foobar"), 0xbf9c_f968);
    }

    #[test]
    fn the_stored_keys_decide() {
        use Partitioner::{Crc32, Fnv1a, Murmur2, Pulsar};
        let placed = |by: Partitioner, numbers: std::ops::Range<u32>| {
            let key = |number| Key::of_text(&format!("key-{number}"), false).unwrap();
            Sample::from_iter(numbers.map(|number| (key(number), by.partition(&key(number), 6))))
        };
        for by in [Murmur2, Crc32, Fnv1a, Pulsar] {
            assert_eq!(Murmur2.best_for(&placed(by, 0..30), 6), (by, 0));
        }
        assert_eq!(Pulsar.best_for(&Sample::new(), 6), (Pulsar, 0));

        let mixed = placed(Crc32, 0..30).into_iter().chain(placed(Pulsar, 30..40)).collect();
        assert!(matches!(Murmur2.best_for(&mixed, 6), (Crc32, 1..=10)));
        let by_hand = placed(Crc32, 0..30).into_iter().map(|(key, _)| (key, 0)).collect();
        assert!(matches!(Murmur2.best_for(&by_hand, 6), (Murmur2, 16..)));
    }
}
