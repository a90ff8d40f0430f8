//! Chooses the partition of a key as the other producers of a topic do, so that a message follows the earlier ones of its
//! key, and a tombstone deletes them.
//!
//! Kafka's clients have different default hashes, and the server does not know which one a topic's producers use. So a
//! sample of the stored keys decides.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use client::OutgoingMessage;
use pulsar_proto::TopicName;
use pulsar_proto::hash::java_string_hash;

/// With two partitions, a wrong hash fits this many keys once in four billion times.
const SAMPLE_KEYS: usize = 32;

/// The hash that selects the partition of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Partitioner {
    Murmur2,
    Crc32,
    Fnv1a,
    Pulsar,
}

/// The bytes that Kafka's clients see as a message's key.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key {
    bytes: Vec<u8>,
    /// Whether Pulsar's clients have it in Base64.
    is_binary: bool,
}

/// Stored keys, each with its partition. The oldest of one partition after the other are added until it is full.
#[derive(Default)]
pub struct KeySample(BTreeSet<(Key, u32)>);

impl Partitioner {
    pub const ALL: [Partitioner; 4] = [Self::Murmur2, Self::Crc32, Self::Fnv1a, Self::Pulsar];

    pub fn name(self) -> &'static str {
        match self {
            Partitioner::Murmur2 => "murmur2",
            Partitioner::Crc32 => "crc32",
            Partitioner::Fnv1a => "fnv1a",
            Partitioner::Pulsar => "pulsar",
        }
    }

    pub fn partition(self, key: &Key, partitions: u32) -> u32 {
        let hash = match self {
            Partitioner::Murmur2 => murmur2(&key.bytes) & 0x7fff_ffff,
            Partitioner::Crc32 => crc32(&key.bytes),
            Partitioner::Fnv1a => fnv1a(&key.bytes).cast_signed().unsigned_abs(),
            Partitioner::Pulsar if key.is_binary => java_string_hash(&BASE64_STANDARD.encode(&key.bytes)),
            Partitioner::Pulsar => java_string_hash(&String::from_utf8_lossy(&key.bytes)),
        };
        hash % partitions
    }

    /// Returns the partitioner that has placed the stored keys of a topic, or else `self`, and a warning if that is in
    /// doubt. The error of `sample` says why the keys cannot be read.
    pub fn unless_topic_has_another(
        self,
        topic: &TopicName,
        partitions: u32,
        sample: Result<KeySample, String>,
    ) -> (Partitioner, Option<String>) {
        let (chosen, doubt) = match sample {
            Ok(sample) => match self.best_for(&sample, partitions) {
                (chosen, 0) => return (chosen, None),
                (chosen, misplaced) => (
                    chosen,
                    format!("{misplaced} of {} examined keys of {topic} are in other partitions", sample.0.len()),
                ),
            },
            Err(reason) => (self, format!("the keys of {topic} cannot be read to confirm that ({reason})")),
        };
        let warning = format!(
            "partitions are chosen with {}, but {doubt}. A tombstone in another partition than its key deletes nothing.",
            chosen.name()
        );
        (chosen, Some(warning))
    }

    /// Returns the partitioner that fits most keys, and how many it misplaces. Another than `self` must fit more than
    /// half, because every hash fits some by chance.
    fn best_for(self, KeySample(sample): &KeySample, partitions: u32) -> (Partitioner, usize) {
        let misplaced =
            |one: Partitioner| sample.iter().filter(|(key, stored)| one.partition(key, partitions) != *stored).count();
        let others = Self::ALL.into_iter().filter(|one| 2 * misplaced(*one) < sample.len());
        // Of equal ones, the first is taken.
        let best = [self].into_iter().chain(others).min_by_key(|one| misplaced(*one)).unwrap_or(self);
        (best, misplaced(best))
    }
}

impl Key {
    /// Without a key, Kafka's consumers get the ordering key.
    pub fn of_outgoing(message: &OutgoingMessage) -> Option<Key> {
        match &message.key {
            Some(text) => Key::of_text(text, message.key_is_base64),
            None => Some(Key { bytes: message.ordering_key.as_ref()?.to_vec(), is_binary: true }),
        }
    }

    pub fn of_text(text: &str, is_binary: bool) -> Option<Key> {
        let bytes = if is_binary { BASE64_STANDARD.decode(text).ok()? } else { text.as_bytes().to_vec() };
        Some(Key { bytes, is_binary })
    }
}

impl KeySample {
    /// The most that is read of one partition.
    pub const MAX_MESSAGES: usize = 1000;

    pub fn add(&mut self, partition: u32, keys: impl IntoIterator<Item = Key>) {
        // Librdkafka sends an empty key to any partition.
        self.0.extend(keys.into_iter().filter(|key| !key.bytes.is_empty()).map(|key| (key, partition)));
    }

    pub fn is_full(&self) -> bool {
        self.0.len() >= SAMPLE_KEYS
    }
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
            KeySample(numbers.map(|number| (key(number), by.partition(&key(number), 6))).collect())
        };
        for by in [Murmur2, Crc32, Fnv1a, Pulsar] {
            assert_eq!(Murmur2.best_for(&placed(by, 0..30), 6), (by, 0));
        }
        assert_eq!(Pulsar.best_for(&KeySample::default(), 6), (Pulsar, 0));

        let mixed = KeySample(placed(Crc32, 0..30).0.into_iter().chain(placed(Pulsar, 30..40).0).collect());
        assert!(matches!(Murmur2.best_for(&mixed, 6), (Crc32, 1..=10)));
        let by_hand = KeySample(placed(Crc32, 0..30).0.into_iter().map(|(key, _)| (key, 0)).collect());
        assert!(matches!(Murmur2.best_for(&by_hand, 6), (Murmur2, 16..)));
    }
}
