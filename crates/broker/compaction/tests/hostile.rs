//! Tests with untrusted input: no entry makes compaction panic, and the second pass agrees with the first.

use compaction::fuzz;
use proptest::collection::vec;
use proptest::prelude::*;
use pulsar_proto::proto::CompressionType;

use crate::topic;

proptest! {
    #![proptest_config(ProptestConfig { cases: 3000, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn random_bytes(input in vec(any::<u8>(), 0..600)) {
        fuzz::topic_compaction(&input);
    }

    /// Valid entries with one byte changed.
    #[test]
    fn corrupt_entries(codec in 0..5, at: prop::sample::Index, byte: u8) {
        let codec = CompressionType::try_from(codec).unwrap();
        let messages = ["a=1", "b=1", "=1", "a="].map(topic::message);
        let batch = topic::batch(&messages, codec, topic::metadata());
        let entries = [batch, topic::single(&messages[0], codec), topic::chunk("b", "u", 0, 2, "x")];
        let mut input = Vec::new();
        for entry in entries {
            input.push(u8::try_from(entry.len()).unwrap());
            input.extend_from_slice(&entry);
        }
        let at = at.index(input.len());
        input[at] = byte;
        fuzz::topic_compaction(&input);
    }
}
