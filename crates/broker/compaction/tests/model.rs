//! Compacts random topics repeatedly while they grow. Reading the compacted part and then the rest must yield the same
//! map as reading everything.

use bytes::Bytes;
use compaction::{CompactionRules, FirstPass, NextPass};
use proptest::collection::vec;
use proptest::prelude::*;
use pulsar_proto::MessageId;
use pulsar_proto::proto::{CompressionType, MessageMetadata};

use crate::topic::{
    Entry, Message, RULES, batch, block, chunk, compact, encrypted_batch, messages, metadata, single, view,
};

#[derive(Debug, Clone)]
enum Write {
    Single(Message, CompressionType),
    Batch(Vec<Message>, CompressionType),
    Encrypted(Vec<Message>),
    /// The next chunk of a producer's current message, or with `again` its first chunk once more.
    Chunk {
        producer: usize,
        again: bool,
    },
    Marker,
}

fn any_message() -> impl Strategy<Value = Message> {
    let key = prop_oneof![1 => Just(None), 9 => (0..6).prop_map(|key| Some(format!("key {key}")))];
    (key, prop_oneof![1 => Just(String::new()), 2 => "[a-z]{1,9}"])
}

fn any_codec() -> impl Strategy<Value = CompressionType> {
    use CompressionType::{Lz4, None, Snappy, Zlib, Zstd};
    prop::sample::select(vec![None, Lz4, Zlib, Zstd, Snappy])
}

fn any_write() -> impl Strategy<Value = Write> {
    prop_oneof![
        4 => (any_message(), any_codec()).prop_map(|(message, codec)| Write::Single(message, codec)),
        4 => (vec(any_message(), 1..6), any_codec()).prop_map(|(messages, codec)| Write::Batch(messages, codec)),
        1 => vec(any_message(), 1..4).prop_map(Write::Encrypted),
        3 => (0usize..2, prop::bool::weighted(0.2)).prop_map(|(producer, again)| Write::Chunk { producer, again }),
        1 => Just(Write::Marker),
    ]
}

const CHUNKS: i32 = 3;

fn write(writes: &[Write]) -> Vec<Entry> {
    // Each producer's current message and next chunk.
    let mut chunked = [(0, 0); 2];
    let entry = |(number, write): (usize, &Write)| {
        let block: Bytes = match write {
            Write::Single(message, codec) => single(message, *codec),
            Write::Batch(messages, codec) => batch(messages, *codec, metadata()),
            Write::Encrypted(messages) => encrypted_batch(messages),
            Write::Chunk { producer, again } => {
                let (message, next) = &mut chunked[*producer];
                if *again {
                    *next = 0;
                }
                let id = *next;
                let uuid = format!("{producer}-{message}");
                (*message, *next) = if id + 1 == CHUNKS { (*message + 1, 0) } else { (*message, id + 1) };
                chunk(&format!("key {producer}"), &uuid, id, CHUNKS, &format!("{number} "))
            }
            Write::Marker => {
                block(MessageMetadata { marker_type: Some(10), ..metadata() }, CompressionType::None, b"marker")
            }
        };
        (MessageId::new(7 + number as i64 / 5, number as i64 % 5, -1), block)
    };
    writes.iter().enumerate().map(entry).collect()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1000, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn compacted_part_plus_rest_equals_the_whole_topic(writes in vec(any_write(), 0..40), cuts in vec(any::<prop::sample::Index>(), 1..4)) {
        let topic = write(&writes);
        let mut cuts: Vec<usize> = cuts.iter().map(|cut| cut.index(topic.len() + 1)).collect();
        cuts.sort_unstable();
        let (mut compacted, mut horizon) = (Vec::new(), 0);
        for cut in cuts {
            compacted.extend_from_slice(&topic[horizon..cut]);
            horizon = cut;
            compacted = compact(RULES, &compacted).unwrap().0;
            prop_assert_eq!(view(compacted.iter().chain(&topic[horizon..])), view(&topic));
            if horizon == topic.len() {
                // The result is the same with minimal memory.
                let one_by_one = compact(CompactionRules { keys_per_pass: 4, ..RULES }, &topic[..horizon]).unwrap().0;
                let at_once = compact(RULES, &topic[..horizon]).unwrap().0;
                prop_assert_eq!(one_by_one, at_once);
            }
        }
        // Compacting again removes nothing.
        prop_assert_eq!(&compact(RULES, &compacted).unwrap().0, &compacted);
        if writes.iter().all(|write| matches!(write, Write::Single(..) | Write::Batch(..) | Write::Marker)) {
            let left: usize = compacted.iter().map(|(_, block)| messages(block).len()).sum();
            prop_assert_eq!(left, view(&topic[..horizon]).len(), "one message for each key");
        }
    }

    /// An interrupted compaction has no side effects: the next one produces the same bytes.
    #[test]
    fn restart_gives_the_same_result(writes in vec(any_write(), 1..20), stop: prop::sample::Index) {
        let topic = write(&writes);
        let whole = compact(RULES, &topic).unwrap();
        let stop = stop.index(2 * topic.len());
        let mut first = FirstPass::new(RULES);
        for (at, block) in topic.iter().take(stop) {
            first.process(*at, block).unwrap();
        }
        if let Some(stop) = stop.checked_sub(topic.len()) {
            let NextPass::Second(mut second) = first.finish().unwrap() else { panic!("there are few keys") };
            for (at, block) in &topic[..stop] {
                second.process(*at, block).unwrap();
            }
            prop_assert!(second.finish().is_err(), "an incomplete result must not be used");
        }
        prop_assert_eq!(compact(RULES, &topic).unwrap(), whole);
    }
}
