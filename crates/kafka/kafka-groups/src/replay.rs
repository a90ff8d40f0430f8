//! Rebuilds a coordinator from its log, and takes over a log that Kafka-on-Pulsar has written.
//!
//! Kafka-on-Pulsar puts all offsets of a commit into one message, under a key that names only the group. Compaction
//! never replaces such a message by Hulse's, so a deleted offset would come back once its tombstone has been compacted
//! away. The first replay therefore writes these groups again, one message for each key, and deletes the old messages.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::api::{Config, ConsumerMember, Now};
use crate::classic::ClassicGroup;
use crate::consumer::ConsumerGroup;
use crate::coordinator::{Coordinator, Effect};
use crate::format::envelope::{self, Item};
use crate::format::{self, FormatError, Key, Record};
use crate::group::{Group, Members};
use crate::offsets::Offsets;

/// The state of a log that is being read.
pub struct Replay {
    started_ms: i64,
    groups: BTreeMap<String, StoredGroup>,
    /// The keys whose last message has another shape than Hulse gives it.
    foreign_keys: BTreeSet<Bytes>,
    /// The records of Kafka-on-Pulsar's open transactions, by producer id. Those that never end are dropped.
    transactions: BTreeMap<i64, Vec<Record>>,
}

#[derive(Default)]
struct StoredGroup {
    classic: Option<ClassicGroup>,
    consumer: Option<(i32, i64)>,
    members: BTreeMap<String, ConsumerMember>,
    offsets: Offsets,
    /// The group has had a record in a message with a foreign key.
    is_foreign: bool,
}

impl Replay {
    pub fn new(now: Now) -> Self {
        let (groups, foreign_keys, transactions) = Default::default();
        Self { started_ms: now.unix_ms, groups, foreign_keys, transactions }
    }

    /// Applies the next message of the log.
    ///
    /// # Errors
    /// The message is corrupt or of a newer format. The log must not be used then, because it may hold an offset.
    pub fn apply(&mut self, message: &Record) -> Result<(), FormatError> {
        self.foreign_keys.remove(&message.key);
        let Some(value) = &message.value else {
            // Tombstones with other keys are probes, or have deleted a foreign message.
            return if Key::decode(&message.key).is_ok() { self.set(&message.key, None).map(drop) } else { Ok(()) };
        };
        let items = envelope::unwrap(value)?;
        if let [Item::Record { key, value: Some(value), producer_id: None }] = items[..]
            && message.key == key
        {
            return self.set(key, Some(value)).map(drop);
        }
        self.foreign_keys.insert(message.key.clone());
        for item in items {
            match item {
                Item::Record { key, value, producer_id: None } => self.set(key, value)?.is_foreign = true,
                Item::Record { key, value, producer_id: Some(producer_id) } => {
                    let record = Record { key: Bytes::copy_from_slice(key), value: value.map(Bytes::copy_from_slice) };
                    self.transactions.entry(producer_id).or_default().push(record);
                }
                Item::EndOfTransaction { producer_id, is_committed } => {
                    for record in self.transactions.remove(&producer_id).filter(|_| is_committed).unwrap_or_default() {
                        self.set(&record.key, record.value.as_deref())?.is_foreign = true;
                    }
                }
            }
        }
        Ok(())
    }

    /// Returns the coordinator. Every member gets a full session timeout to find it.
    pub fn finish(self, config: Config, now: Now, out: &mut Vec<Effect>) -> Coordinator {
        let records = self.rewrite_foreign(now);
        let group = |stored: StoredGroup| {
            let members = match stored.consumer {
                Some((epoch, changed_ms)) => {
                    Members::Consumer(ConsumerGroup::restore(epoch, changed_ms, stored.members.into_values()))
                }
                None => Members::Classic(stored.classic.unwrap_or_default()),
            };
            Group::new(members, stored.offsets)
        };
        let groups = self.groups.into_iter().map(|(id, stored)| (id, group(stored))).collect();
        Coordinator::start(config, now, groups, records, out)
    }

    fn set(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<&mut StoredGroup, FormatError> {
        let (id, key) = Key::decode(key)?;
        let group = self.groups.entry(id).or_default();
        match (key, value) {
            (Key::Offset(partition), _) => group.offsets.set(&partition, value.map(format::decode_offset).transpose()?),
            (Key::Staged(partition, producer_id), _) => {
                group.offsets.set_staged(&partition, producer_id, value.map(format::decode_staged).transpose()?);
            }
            (Key::Classic, _) => {
                group.classic = value.map(|value| format::decode_classic(value, self.started_ms)).transpose()?;
            }
            (Key::Consumer, _) => group.consumer = value.map(format::decode_consumer).transpose()?,
            (Key::Member(id), Some(value)) => drop(group.members.insert(id.clone(), format::decode_member(id, value)?)),
            (Key::Member(id), None) => drop(group.members.remove(&id)),
        }
        Ok(group)
    }

    /// Returns the records that replace all foreign messages. The offsets come first, so that a crash loses none. The
    /// keys of groups come last, because Kafka-on-Pulsar keeps the tombstones of offsets under them.
    fn rewrite_foreign(&self, now: Now) -> Vec<Record> {
        let (mut records, mut last) = (Vec::new(), Vec::new());
        if self.foreign_keys.is_empty() {
            return records;
        }
        for (id, group) in self.groups.iter().filter(|(_, group)| group.is_foreign) {
            records.extend(group.offsets.committed().iter().map(|(partition, stored)| {
                Record::new(Key::Offset(partition).encode(id), &format::encode_offset(&stored), now.unix_ms)
            }));
            let classic = group.classic.as_ref().map(format::encode_classic);
            last.extend(classic.map(|value| Record::new(Key::Classic.encode(id), &value, now.unix_ms)));
        }
        for key in &self.foreign_keys {
            let tombstone = Record { key: key.clone(), value: None };
            let Ok((id, decoded)) = Key::decode(key) else {
                last.push(tombstone);
                continue;
            };
            let group = self.groups.get(&id);
            match decoded {
                Key::Offset(partition)
                    if group.is_some_and(|group| group.offsets.committed().get(&partition).is_some()) => {}
                Key::Offset(_) => records.push(tombstone),
                Key::Classic if group.is_none_or(|group| group.classic.is_none()) => last.push(tombstone),
                Key::Classic | Key::Staged(..) | Key::Consumer | Key::Member(_) => {}
            }
        }
        records.append(&mut last);
        records
    }
}
