//! Fuzz targets of this crate, which `cargo xtask fuzz` runs. The server never calls them.

use bytes::{Buf as _, Bytes};
use pulsar_proto::MessageId;

use crate::{CompactionRules, FirstPass, KafkaRules, NextPass, entry};

/// Compacts unvalidated entries. The input is both one entry of a compacted ledger and a list of topic entries, each
/// prefixed with a one-byte length.
pub fn topic_compaction(input: &[u8]) {
    let input = Bytes::copy_from_slice(input);
    if let Ok((at, block)) = entry::decode(input.clone()) {
        assert!(entry::decode(entry::encode(&at, &block)).is_ok());
    }
    let mut entries = Vec::new();
    let mut rest = input;
    while let Ok(len) = rest.try_get_u8() {
        entries.push(rest.split_to(usize::from(len).min(rest.len())));
    }
    let kafka = (entries.len() % 3 == 0).then_some(KafkaRules { tombstones_through: Some((1, 1)) });
    let rules =
        CompactionRules { kafka, retain_keyless: entries.len() % 2 == 0, keys_per_pass: 3, max_batch_bytes: 1 << 16 };
    let mut first = FirstPass::new(rules);
    let mut second = loop {
        for (entry, number) in entries.iter().zip(0..) {
            if first.process(MessageId::new(1, number, -1), entry).is_err() {
                return;
            }
        }
        match first.finish().expect("every pass saw the same entries") {
            NextPass::Again(next) => first = next,
            NextPass::Second(second) => break second,
        }
    };
    for (entry, number) in entries.iter().zip(0..) {
        second.process(MessageId::new(1, number, -1), entry).expect("the first pass took the same entries");
    }
    second.finish().expect("both passes saw the same entries");
}
