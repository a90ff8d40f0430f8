//! How a RocketMQ message is stored, and how a message of any protocol reads for a RocketMQ consumer. This is a stored
//! format.

use bytes::Bytes;
use gateway::names;
use pulsar_proto::batch::BatchBuilder;
use pulsar_proto::proto::{KeyValue, MessageMetadata, SingleMessageMetadata};
use runtime::HashSet;

use crate::names::{DEAD_LETTER_PREFIX, RETRY_PREFIX};
use crate::wire::{Malformed, Message, Properties};

pub(crate) const UNIQUE_KEY: &str = "UNIQ_KEY";
pub(crate) const RECONSUME_TIMES: &str = "RECONSUME_TIME";
const KEYS: &str = "KEYS";
const SHARDING_KEY: &str = "__SHARDINGKEY";

/// The property that holds the application's flag unless that is 0.
const FLAG: &str = "__rocketmq_flag";

/// RocketMQ's names of the properties that mean the same in every protocol, and the names under which they are stored.
const COMMON_NAMES: [(&str, &str); 3] =
    [(UNIQUE_KEY, names::MESSAGE_ID), ("CORRELATION_ID", names::CORRELATION_ID), ("REPLY_TO_CLIENT", names::REPLY_TO)];

/// Instructions to the broker, and what a client adds to a message that it has pulled. They are not stored.
const TRANSIENT: [&str; 7] =
    ["WAIT", "MAX_RECONSUME_TIMES", "MIN_OFFSET", "MAX_OFFSET", "CONSUME_START_TIME", RECONSUME_TIMES, FLAG];

/// A message or a batch as it is published.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Entry {
    pub(crate) metadata: MessageMetadata,
    pub(crate) payload: Bytes,
}

pub(crate) fn entry(message: Message) -> Entry {
    let metadata = MessageMetadata {
        partition_key: key_of(&message.properties).map(str::to_owned),
        event_time: Some(message.born_ms).filter(|ms| *ms > 0),
        uncompressed_size: Some(message.body.len() as u32),
        properties: stored_properties(message.properties, message.flag, message.reconsume_times),
        ..MessageMetadata::default()
    };
    Entry { metadata, payload: message.body }
}

/// Makes one entry of a batch, so that all of it is stored or nothing.
pub(crate) fn batch_entry(messages: impl Iterator<Item = Result<Message, Malformed>>) -> Result<Entry, Malformed> {
    let (mut batch, mut first_key) = (BatchBuilder::new(), None);
    for message in messages {
        let Entry { metadata, payload } = entry(message?);
        first_key.get_or_insert_with(|| metadata.partition_key.clone());
        let MessageMetadata { partition_key, event_time, properties, .. } = metadata;
        batch.push(SingleMessageMetadata { partition_key, event_time, properties, ..Default::default() }, &payload);
    }
    let metadata = MessageMetadata {
        partition_key: first_key.ok_or(Malformed("the batch is empty"))?,
        num_messages_in_batch: Some(batch.count() as i32),
        uncompressed_size: Some(batch.len_bytes() as u32),
        ..MessageMetadata::default()
    };
    Ok(Entry { metadata, payload: batch.finish() })
}

/// Returns a stored message as RocketMQ's clients see it. Of properties with the same name, the first counts.
pub(crate) fn message(stored: gateway::Message) -> Message {
    let mut seen = HashSet::default();
    let distinct = stored.properties.iter().filter(|property| seen.insert(property.name.as_str()));
    let mut properties = Properties(distinct.map(|one| (one.name.clone(), one.text().into_owned())).collect());
    for (own, common) in COMMON_NAMES {
        if properties.get(own).is_none()
            && let Some(value) = properties.take(common)
        {
            properties.set(own, value);
        }
    }
    // Clients filter by the tag again, so it must not be among the properties that exceed the size limit.
    if let Some(tag) = properties.take(names::TAGS) {
        properties.set(names::TAGS, tag);
    }
    if let Some(key) = stored.key.map(|key| gateway::Property::new("", key)) {
        let key = key.text();
        if key_of(&properties) != Some(&key) && properties.get(KEYS).is_none() {
            properties.set(KEYS, &*key);
        }
        if key_of(&properties) != Some(&key) {
            properties.set(SHARDING_KEY, key);
        }
    }
    Message {
        flag: properties.take(FLAG).and_then(|flag| flag.parse().ok()).unwrap_or(0),
        reconsume_times: properties
            .take(RECONSUME_TIMES)
            .and_then(|times| times.parse::<u16>().ok())
            .unwrap_or(0)
            .into(),
        born_ms: stored.event_time_ms.unwrap_or(stored.publish_time_ms),
        properties,
        body: stored.body,
    }
}

/// Like [`message`], for a consumer of `topic`. Only retries and dead letters have failed before. In any other topic, a
/// producer has copied the count, which would cost the message its retries.
pub(crate) fn message_in(topic: &str, stored: gateway::Message) -> Message {
    let mut message = message(stored);
    if !topic.starts_with(RETRY_PREFIX) && !topic.starts_with(DEAD_LETTER_PREFIX) {
        message.reconsume_times = 0;
    }
    message
}

fn key_of(properties: &Properties) -> Option<&str> {
    properties.get(SHARDING_KEY).or_else(|| properties.get(KEYS)?.split(' ').find(|word| !word.is_empty()))
}

fn stored_properties(mut properties: Properties, flag: i32, reconsume_times: u32) -> Vec<KeyValue> {
    properties.0.retain(|(name, _)| !TRANSIENT.contains(&name.as_str()));
    for (own, common) in COMMON_NAMES {
        // An application may use the common name for a property of its own. Then both keep their names.
        if properties.get(common).is_none()
            && let Some((name, _)) = properties.0.iter_mut().find(|(name, _)| name == own)
        {
            common.clone_into(name);
        }
    }
    if flag != 0 {
        properties.set(FLAG, flag.to_string());
    }
    if reconsume_times > 0 {
        properties.set(RECONSUME_TIMES, reconsume_times.min(u16::MAX.into()).to_string());
    }
    properties.0.into_iter().map(|(key, value)| KeyValue { key, value }).collect()
}

impl Entry {
    /// Returns the messages of the entry as a consumer gets them.
    pub(crate) fn messages(&self) -> impl Iterator<Item = Message> + use<> {
        let block = pulsar_proto::PayloadBlock::build(&self.metadata, &self.payload).into_bytes();
        let messages = match gateway::unpack(&block, usize::MAX) {
            gateway::Unpacked::Messages(messages) => Some(messages),
            gateway::Unpacked::Chunk(_) => None,
        };
        messages.into_iter().flatten().map(|(_, stored)| message(stored))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn properties(text: &str) -> Properties {
        Properties::decode(&text.replace('=', "\u{1}").replace(',', "\u{2}")).unwrap()
    }

    fn sorted(mut message: Message) -> Message {
        message.properties.0.sort();
        message
    }

    #[test]
    fn golden_properties_and_keys() {
        for (sent, key, stored) in [
            ("UNIQ_KEY=1,WAIT=true,TAGS=a,own=x", None, "message-id=1,TAGS=a,own=x"),
            ("KEYS=k1 k2,CORRELATION_ID=c", Some("k1"), "KEYS=k1 k2,correlation-id=c"),
            ("KEYS=k1,__SHARDINGKEY=s", Some("s"), "KEYS=k1,__SHARDINGKEY=s"),
            ("UNIQ_KEY=1,message-id=2,__rocketmq_flag=9", None, "UNIQ_KEY=1,message-id=2"),
        ] {
            let metadata = entry(Message { properties: properties(sent), ..Message::default() }).metadata;
            let found: Vec<_> = metadata.properties.iter().map(|one| format!("{}={}", one.key, one.value)).collect();
            assert_eq!((metadata.partition_key.as_deref(), &*found.join(",")), (key, stored));
        }
    }

    #[test]
    fn a_consumer_gets_what_was_sent() {
        let properties = properties("UNIQ_KEY=1,KEYS=a b,TAGS=t,CORRELATION_ID=c,correlation-id=own");
        let sent = sorted(Message { flag: -7, reconsume_times: 2, born_ms: 5, properties, body: "x".into() });
        assert_eq!(entry(sent.clone()).messages().map(sorted).collect::<Vec<_>>(), std::slice::from_ref(&sent));
        let batch = [sent, Message { born_ms: 6, body: "y".into(), ..Message::default() }];
        let stored = batch_entry(batch.iter().cloned().map(Ok)).unwrap();
        assert_eq!(stored.messages().map(sorted).collect::<Vec<_>>(), batch);
    }

    #[test]
    fn the_key_of_another_protocol_is_found_and_survives_a_retry() {
        for (key, own, expected) in
            [("k", "", "KEYS=k"), ("a b", "", "KEYS=a b,__SHARDINGKEY=a b"), ("k", "x", "KEYS=x,__SHARDINGKEY=k")]
        {
            let mut stored = gateway::Message { key: Some(key.into()), ..Default::default() };
            if !own.is_empty() {
                stored.push(KEYS, own);
            }
            let read = sorted(message(stored));
            assert_eq!(read.properties, properties(expected));
            assert_eq!(entry(read).metadata.partition_key.as_deref(), Some(key));
        }
    }
}
