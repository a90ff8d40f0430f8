//! The choice of a consistent hash exchange, by weighted rendezvous hashing. No I/O.
//!
//! The result depends only on the message and on the names and weights of the destinations. So all brokers agree without
//! a shared ring, and a change of bindings moves only the keys of the destination that it concerns. The hash function
//! must never change: the messages of a key would change queues during an upgrade.

use crate::content::plain_value;
use crate::properties::{Field, Properties};
use crate::records::Hashed;
use crate::routing::{Name, Routed};

/// Returns the weight that a binding key stands for.
pub(crate) fn weight_of(key: &str) -> Option<u32> {
    key.parse().ok().filter(|weight| *weight > 0)
}

/// Chooses among destinations with their weights. All messages that lack the hashed value go to the same one.
pub(crate) fn choose<'a>(
    hashed: Option<&Hashed>,
    message: &Routed<'_>,
    destinations: impl Iterator<Item = (&'a Name, u32)>,
) -> Option<&'a Name> {
    let property = |field| Properties::parse(message.properties)?.get(field).map(|value| hash(0, value));
    let seed = match hashed {
        None => message.keys.first().map(|key| hash(0, key.as_bytes())),
        Some(Hashed::Header(name)) => {
            message.headers.inner().get(name.as_str()).map(|value| hash(0, &plain_value(value)))
        }
        Some(Hashed::CorrelationId) => property(Field::CorrelationId),
        Some(Hashed::MessageId) => property(Field::MessageId),
        Some(Hashed::Timestamp) => property(Field::Timestamp),
    };
    let scores = destinations.map(|(name, weight)| (name, score(seed.unwrap_or(0), name, weight)));
    scores.max_by(|one, other| one.1.total_cmp(&other.1)).map(|(name, _)| name)
}

/// A destination has the highest score for a share of the seeds that is proportional to its weight.
fn score(seed: u64, destination: &Name, weight: u32) -> f64 {
    let drawn = match destination {
        Name::Queue(name) => hash(seed, name.as_bytes()),
        Name::Exchange(name) => hash(!seed, name.as_bytes()),
    };
    (drawn as f64 / u64::MAX as f64).ln() / f64::from(weight)
}

/// FNV-1a, followed by the finalizer of SplitMix64.
fn hash(seed: u64, bytes: &[u8]) -> u64 {
    let step = |state: u64, byte: &u8| (state ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
    let state = bytes.iter().fold(seed ^ 0xcbf2_9ce4_8422_2325, step);
    let state = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let state = (state ^ (state >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    state ^ (state >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::table;

    /// Returns the queue of each of the keys 0 to 5999.
    fn spread(weights: &[(&str, u32)]) -> String {
        let bound = Vec::from_iter(weights.iter().map(|(name, weight)| (Name::Queue(name.to_string()), *weight)));
        let queue_of = |key: String| {
            let message = Routed { exchange: "x", keys: vec![&key], headers: &table([]), properties: &[] };
            choose(None, &message, bound.iter().map(|(name, weight)| (name, *weight))).unwrap().parts().1
        };
        (0..6000).map(|key| queue_of(key.to_string())).collect()
    }

    #[test]
    fn keys_spread_by_weight_and_only_those_of_a_removed_queue_move() {
        let all = spread(&[("a", 1), ("b", 2), ("c", 3)]);
        assert_eq!(&all[..24], "bbabcabccccccaccacbcbbca");
        for (name, share) in [('a', 1000), ('b', 2000), ('c', 3000)] {
            assert!(all.matches(name).count().abs_diff(share) < 120, "{name}");
        }
        let fewer = spread(&[("c", 3), ("a", 1)]);
        assert!(all.chars().zip(fewer.chars()).all(|(before, after)| before == after || before == 'b'));
    }
}
