//! How a request names a partition, and what all connections share about one: counters, converted batches and what is
//! known about its timestamps.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use authorization::Permission;
use broker::api::{Outbox, TopicName, Translator};
use bytes::{BufMut as _, Bytes};
use kafka_protocol::protocol::StrBytes;
use kafka_records::InvalidRecord;
use parking_lot::Mutex;
use runtime::clock::since_start;
use runtime::{HashMap, TaskKind};
use uuid::Uuid;

use super::cache::{Cache, CacheBudget};
use crate::names::MAX_FULL_NAME_BYTES;
use crate::wire::{Decoder, Encoder, text_in};
use crate::{Code, Cx, Node, Refusal, Sample, Shared, Topic};

/// The interval at which caches are expired, as long as consumers fetch or metrics are read.
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);

/// How long the counters of a partition outlive its last connection.
const KEPT_UNUSED: Duration = Duration::from_secs(600);

/// The estimate for a partition's first read: what clients ask for by default.
const FIRST_READ_BYTES: usize = 1 << 20;

/// The partitions of one request that are opened at the same time.
pub(super) const MAX_OPENING: usize = 64;

/// The first version of Produce and of Fetch that names topics by id.
pub(super) const WITH_IDS: i16 = 13;

/// A topic as a request names it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum TopicKey {
    Name(StrBytes),
    Id(Uuid),
}

/// A partition as a request names it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct PartitionKey {
    pub(super) topic: TopicKey,
    pub(super) index: i32,
}

/// Why a partition is not served.
#[derive(Clone)]
pub(super) struct Failure {
    pub(super) refusal: Refusal,
    /// The other broker that serves it.
    pub(super) leader: Option<Node>,
    /// The records for which a produced batch is refused.
    pub(super) invalid_records: Box<[InvalidRecord]>,
}

/// The partitions that clients have used lately.
#[derive(Default)]
pub(super) struct Partitions {
    /// Each with the last time at which it was seen in use.
    by_name: Mutex<HashMap<TopicName, (Arc<Partition>, Duration)>>,
    next_sweep_ms: AtomicU64,
    cache_budget: OnceLock<Arc<CacheBudget>>,
}

/// The shared state of one partition.
pub(super) struct Partition {
    pub(super) name: TopicName,
    topic_id: Uuid,
    labels: (String, i32),
    pub(super) translator: Arc<Translator>,
    pub(super) counters: Counters,
    pub(super) cache: Mutex<Cache>,
    /// Held while entries are converted, so that consumers that wake together do not all convert them. Shard threads
    /// have their own lock, because they must not wait for a long conversion in the background.
    pub(super) converting_on_shard: Mutex<()>,
    pub(super) converting_in_background: Mutex<()>,
    /// The connections that fetch from the partition.
    pub(super) readers: AtomicUsize,
    pub(super) clients: super::readers::Readers,
    /// Charges the partition's tenant for batches that have been read and are not yet part of an answer.
    pub(super) read_account: Arc<Outbox>,
    /// The size of the last read, which is the estimate for the next.
    pub(super) read_bytes: AtomicUsize,
    /// Held during a search by time, so that no two read the same records for the index.
    pub(super) searching_times: Arc<tokio::sync::Mutex<()>>,
    pub(super) has_warned: AtomicBool,
}

/// The counters of Kafka-on-Pulsar.
#[derive(Default)]
pub(super) struct Counters {
    pub(super) bytes_in: AtomicU64,
    pub(super) messages_in: AtomicU64,
    pub(super) converted_in: AtomicU64,
    pub(super) bytes_out: AtomicU64,
    pub(super) messages_out: AtomicU64,
    pub(super) entries_out: AtomicU64,
    pub(super) converted_out: AtomicU64,
    pub(super) converting_in_ns: AtomicU64,
    pub(super) converting_out_ns: AtomicU64,
}

/// Starts the task that empties the caches whenever a consumer waits for their memory.
pub(super) fn clear_caches_when_reclaimed(shared: &Arc<Shared>) {
    let (weak, share) = (Arc::downgrade(shared), shared.broker.new_outbox().share().clone());
    shared.broker.spawn(TaskKind::Critical("caches of Kafka partitions"), move || async move {
        loop {
            share.reclaimed().await;
            let Some(shared) = weak.upgrade() else { return };
            let all = shared.areas.records.partitions.by_name.lock();
            all.values().for_each(|(partition, _)| partition.cache.lock().clear());
        }
    });
}

impl TopicKey {
    #[cfg(test)]
    pub(super) fn of(name: &StrBytes, id: Uuid, version: i16) -> TopicKey {
        if version >= WITH_IDS { TopicKey::Id(id) } else { TopicKey::Name(name.clone()) }
    }

    /// Reads the next field of `body`, and refuses a name that is longer than that of any topic. Metadata tells clients
    /// so before they send it, and it would be hashed once for each of its partitions.
    pub(super) fn decode(fields: &mut Decoder<'_>, body: &Bytes, version: i16) -> Option<TopicKey> {
        if version >= WITH_IDS {
            return Some(TopicKey::Id(Uuid::from_bytes(fields.fixed()?)));
        }
        let name = fields.nullable_string()?.filter(|name| name.len() <= MAX_FULL_NAME_BYTES)?;
        text_in(body, name).map(TopicKey::Name)
    }

    pub(super) fn encode(&self, out: &mut Encoder) {
        match self {
            TopicKey::Name(name) => out.string(name),
            TopicKey::Id(id) => out.bytes.put_slice(id.as_bytes()),
        }
    }

    /// Returns a key that does not keep the request's buffer alive.
    pub(super) fn detached(&self) -> TopicKey {
        match self {
            TopicKey::Name(name) => TopicKey::Name(crate::text(name.as_str())),
            TopicKey::Id(id) => TopicKey::Id(*id),
        }
    }
}

impl PartitionKey {
    pub(super) fn detached(&self) -> PartitionKey {
        PartitionKey { topic: self.topic.detached(), index: self.index }
    }

    /// Returns the topic and the name of the partition, if they exist and the client may know that.
    pub(super) async fn resolve(&self, cx: &Cx, purpose: Permission) -> Result<(Arc<Topic>, TopicName), Refusal> {
        let topic = match &self.topic {
            TopicKey::Name(name) => cx.topic_for(name, purpose).await?,
            TopicKey::Id(id) => cx.topic_by_id(*id, purpose).await?,
        };
        let name = topic.partition(self.index)?;
        Ok((topic, name))
    }
}

impl Failure {
    pub(super) fn new(code: Code, message: impl Into<String>) -> Failure {
        Refusal::new(code, message).into()
    }

    /// The partition was closed here, and where it goes is not known yet.
    pub(super) fn moved() -> Failure {
        Failure::new(Code::NotLeaderOrFollower, "the partition was closed on this broker")
    }

    /// Adds the owner of the partition if the refusal is that this broker is not.
    pub(super) async fn with_leader(refusal: Refusal, cx: &Cx, partition: &TopicName) -> Failure {
        let leader = match refusal.code {
            Code::NotLeaderOrFollower => cx.owner(partition).await.ok().filter(|owner| !owner.is_local),
            _ => None,
        };
        Failure { leader, ..refusal.into() }
    }
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Failure {
        Failure { refusal, leader: None, invalid_records: Box::default() }
    }
}

impl Partitions {
    /// Returns the state of a partition that this broker serves.
    pub(super) fn get(&self, cx: &Cx, topic: &Topic, name: TopicName, index: i32) -> Arc<Partition> {
        let now = since_start();
        self.sweep(now);
        let mut by_name = self.by_name.lock();
        if let Some((known, used_at)) = by_name.get_mut(&name).filter(|(known, _)| known.topic_id == topic.id) {
            *used_at = now;
            return Arc::clone(known);
        }
        let broker = cx.broker();
        let budget = || Arc::new(CacheBudget::new(broker.new_outbox(), broker.config().max_outbound_bytes / 4));
        let is_in_default_namespace = topic.name.namespace() == cx.shared.settings.namespace;
        let label = if is_in_default_namespace { topic.name.local_name() } else { topic.name.as_str() };
        let partition = Arc::new(Partition {
            name: name.clone(),
            topic_id: topic.id,
            labels: (label.to_owned(), index),
            translator: broker.topic_schemas().translator(&name),
            counters: Counters::default(),
            cache: Mutex::new(Cache::new(Arc::clone(self.cache_budget.get_or_init(budget)))),
            converting_on_shard: Mutex::default(),
            converting_in_background: Mutex::default(),
            readers: AtomicUsize::new(0),
            clients: Default::default(),
            read_account: broker.new_outbox(),
            read_bytes: AtomicUsize::new(FIRST_READ_BYTES),
            searching_times: Arc::default(),
            has_warned: AtomicBool::new(false),
        });
        partition.read_account.set_tenant(name.tenant());
        by_name.insert(name, (Arc::clone(&partition), now));
        partition
    }

    /// Returns the partitions of a topic, or the one with this name.
    pub(super) fn of_topic(&self, topic: &TopicName) -> Vec<Arc<Partition>> {
        let is_part =
            |name: &TopicName| name.as_str().starts_with(topic.as_str()) && name.partitioned_topic() == *topic;
        let all = self.by_name.lock();
        all.iter().filter(|(name, _)| *name == topic || is_part(name)).map(|(_, (one, _))| Arc::clone(one)).collect()
    }

    pub(super) fn with_readers(&self) -> Vec<Arc<Partition>> {
        let all = self.by_name.lock();
        all.values().filter(|(one, _)| one.readers.load(Relaxed) > 0).map(|(one, _)| Arc::clone(one)).collect()
    }

    /// Expires the caches and forgets unused partitions, unless that has been done lately.
    #[inline]
    pub(super) fn sweep(&self, now: Duration) {
        let due_ms = self.next_sweep_ms.load(Relaxed);
        let next_ms = (now + SWEEP_INTERVAL).as_millis() as u64;
        if now < Duration::from_millis(due_ms)
            || self.next_sweep_ms.compare_exchange(due_ms, next_ms, Relaxed, Relaxed).is_err()
        {
            return;
        }
        self.by_name.lock().retain(|_, (partition, used_at)| {
            partition.cache.lock().expire(now);
            if Arc::strong_count(partition) > 1 {
                *used_at = now;
            }
            now < *used_at + KEPT_UNUSED
        });
        kafka_records::release_buffers();
    }

    pub(super) fn samples(&self, out: &mut Vec<Sample>) {
        self.sweep(since_start());
        let partitions: Vec<_> = self.by_name.lock().values().map(|(partition, _)| Arc::clone(partition)).collect();
        type Select = fn(&Counters) -> &AtomicU64;
        let families: [(_, Select); 9] = [
            ("kop_server_BYTES_IN", |all| &all.bytes_in),
            ("kop_server_MESSAGE_IN", |all| &all.messages_in),
            ("kop_server_PRODUCE_MESSAGE_CONVERSIONS", |all| &all.converted_in),
            ("kop_server_BYTES_OUT", |all| &all.bytes_out),
            ("kop_server_MESSAGE_OUT", |all| &all.messages_out),
            ("kop_server_ENTRIES_OUT", |all| &all.entries_out),
            ("kop_server_CONSUME_MESSAGE_CONVERSIONS", |all| &all.converted_out),
            ("kop_server_PRODUCE_MESSAGE_CONVERSIONS_TIME_NANOS", |all| &all.converting_in_ns),
            ("kop_server_CONSUME_MESSAGE_CONVERSIONS_TIME_NANOS", |all| &all.converting_out_ns),
        ];
        for (name, counter) in families {
            out.extend(partitions.iter().map(|partition| Sample {
                name,
                kind: "counter",
                labels: vec![("topic", partition.labels.0.clone()), ("partition", partition.labels.1.to_string())],
                value: counter(&partition.counters).load(Relaxed) as f64,
            }));
        }
    }
}
