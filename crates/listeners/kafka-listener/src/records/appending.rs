//! Prepares the batches of a Produce request for their topics: opens producers, checks the batches and converts them.
//!
//! [`prepare_now`] does what needs no waiting, which for most requests is everything. [`prepare`] does the rest.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::time::Duration;

use broker::api::time_index::TimeRange;
use broker::api::{
    Broker, BrokerError, BrokerErrorKind, Feature, NewProducer, Outbox, Peer, Producer, ProducerSequence,
    PublishHeader, PublishRefusal, Sequencing, TxnId, ValidPublish, shared_producer,
};
use bytes::Bytes;
use futures_util::StreamExt as _;
use kafka_protocol::protocol::StrBytes;
use kafka_records::{
    Batch, BatchError, Codec, EntryFormat, EntryOptions, HEADER_BYTES, Header, Original, invalid_records,
    is_as_produced, to_timed_entry,
};
use pulsar_proto::PayloadBlock;
use runtime::clock::since_start;
use runtime::{HashSet, clock};

use super::partition::{Failure, MAX_OPENING, Partition, PartitionKey};
use super::sizes::MAX_EXPANSION;
use super::{in_background, transactional};
use crate::context::PRODUCE;
use crate::{Code, Cx, Refusal, Topic};

/// The compressed batches of a larger request are converted in the background.
const INLINE_COMPRESSED_BYTES: usize = 64 << 10;

/// All batches of a larger request are converted in the background.
const INLINE_BYTES: usize = 12 << 20;

/// A smaller batch is not kept as an [`Original`], because converting it costs little.
const MIN_ORIGINAL_BYTES: usize = 4 << 10;

/// The most partitions of a request that are told why they did not open. A message can be much larger than a batch.
const MAX_EXPLAINED: usize = 100;

/// The most invalid records that the answer to one request names. A reason is much larger than a compressed record.
const MAX_NAMED_RECORDS: usize = 1000;

/// The code with which a producer is told to wait until the backlog is within its quota. Every client retries it.
pub(super) const HELD_BY_QUOTA: Code = Code::KafkaStorageError;

/// A connection's producer for one partition.
pub(super) struct Target {
    /// The producer's id in the connection's outbox.
    pub(super) id: u64,
    pub(super) key: PartitionKey,
    pub(super) producer: Producer,
    pub(super) partition: Arc<Partition>,
    pub(super) topic: Arc<Topic>,
    pub(super) shard: usize,
    /// The bytes of the unanswered batches, if the topic has a window.
    pub(super) sent_bytes: AtomicUsize,
    name: String,
    /// The sequence id of the next message that has none from an idempotent producer.
    next_sequence: AtomicU64,
    /// `None` follows the cluster, which may change while the producer is open.
    format: Option<EntryFormat>,
    broker: Broker,
    codec: Option<Codec>,
    /// What a batch may decompress to.
    limit_bytes: usize,
}

/// The batch that a request has for one partition.
pub(super) struct Part {
    pub(super) key: PartitionKey,
    /// Counts the parts of a connection. The topic's answer repeats it.
    pub(super) ticket: u64,
    pub(super) target: Option<Arc<Target>>,
    /// `None` if the batch is malformed.
    pub(super) header: Option<Header>,
    pub(super) bytes: usize,
    /// The timestamp that the topic gives the records in place of their own.
    pub(super) append_time_ms: Option<u64>,
    pub(super) stage: Stage,
}

/// How far a part has come.
pub(super) enum Stage {
    /// The header of the batch is checked.
    Received {
        records: Bytes,
        transaction: Option<TxnId>,
    },
    Ready(ValidPublish),
    Sent,
    Stored {
        base_offset: i64,
    },
    Failed(Box<Failure>),
}

/// What [`prepare`] needs to know about the request.
pub(super) struct Preparation {
    pub(super) cx: Cx,
    pub(super) outbox: Arc<Outbox>,
    pub(super) transactional_id: Option<StrBytes>,
    /// How long the client waits for the partitions to open.
    pub(super) timeout: Duration,
}

impl Part {
    pub(super) fn new(key: PartitionKey, ticket: u64, records: Bytes, version: i16) -> Part {
        let parsed = Batch::parse_produced(&records).map(|batch| batch.header);
        let (header, bytes) = (parsed.as_ref().ok().copied(), records.len());
        let stage = match parsed {
            Ok(header) if header.codec == Codec::Zstd && version < 7 => {
                Stage::failed(Failure::new(Code::UnsupportedCompressionType, "zstd needs version 7 of Produce"))
            }
            Ok(_) => Stage::Received { records, transaction: None },
            Err(error) => Stage::failed(batch_refusal(&error)),
        };
        Part { key, ticket, target: None, header, bytes, append_time_ms: None, stage }
    }

    pub(super) fn is_received(&self) -> bool {
        matches!(self.stage, Stage::Received { .. })
    }

    /// Converts the batch, unless it must wait for something or needs more than `limit_bytes`. The invalid records that
    /// it names are subtracted from `nameable_records`.
    fn convert(&mut self, limit_bytes: usize, nameable_records: &mut usize) -> Result<(), BatchError> {
        let (Some(target), Some(header), Stage::Received { records, transaction }) =
            (&self.target, self.header, &self.stage)
        else {
            return Ok(());
        };
        let config = &target.topic.config;
        if self.bytes > config.max_message_bytes {
            let message = format!("the batch has {} bytes, and the limit is {}", self.bytes, config.max_message_bytes);
            self.stage = Stage::failed(Failure::new(Code::MessageTooLarge, message));
            return Ok(());
        }
        let sequence = header.producer.map(|producer| ProducerSequence {
            producer: producer.id as u64,
            epoch: producer.epoch as u16,
            first: producer.sequence as u32,
        });
        let idempotent_name = sequence.map(|sequence| sequence.producer_name());
        let now_ms = clock::unix_ms();
        let options = EntryOptions {
            producer_name: idempotent_name.as_deref().unwrap_or(&target.name),
            sequence_id: sequence.map_or(target.next_sequence.load(Relaxed), |sequence| sequence.first.into()),
            publish_time_ms: now_ms,
            transaction: *transaction,
            more_metadata: &[],
            format: target.format(),
            codec: target.codec,
            has_append_time: config.uses_log_append_time,
            timestamps_ms: config
                .timestamp_limits_ms
                .map(|[before, after]| ((now_ms as i64).saturating_sub(before), (now_ms as i64).saturating_add(after))),
            is_compacted: config.is_compacted,
            limit_bytes,
        };
        let converting_since = (options.format != EntryFormat::Kafka).then(since_start);
        let batch = Batch { header, body: &records[HEADER_BYTES..] };
        let converted = target.entry_of(&batch, &options);
        let (block, [min_ms, max_ms]) = match converted {
            Ok(converted) => converted,
            Err(error @ BatchError::TooLarge { .. }) => return Err(error),
            Err(error) => {
                let invalid_records = invalid_records(&batch, &options, &error, *nameable_records);
                *nameable_records -= invalid_records.len();
                // As in Kafka, an invalid timestamp decides the code even if another error precedes it.
                let mut errors = invalid_records.iter().map(|record| &record.error);
                let error = errors.find(|error| matches!(error, BatchError::Timestamp { .. })).unwrap_or(&error);
                let refusal = batch_refusal(error);
                self.stage = Stage::failed(Failure { invalid_records, ..refusal.into() });
                return Ok(());
            }
        };
        let is_kept = is_as_produced(block.bytes());
        if !is_kept
            && target.wants_original(self.bytes)
            && let Some(original) = Original::new(&header, records, &block)
        {
            target.partition.cache.lock().push_original(original);
        }
        target.next_sequence.fetch_add(header.count.into(), Relaxed);
        if let Some(started) = converting_since.filter(|_| !is_kept) {
            let counters = &target.partition.counters;
            counters.converted_in.fetch_add(header.count.into(), Relaxed);
            counters.converting_in_ns.fetch_add((since_start() - started).as_nanos() as u64, Relaxed);
        }
        self.append_time_ms = config.uses_log_append_time.then_some(now_ms);
        let (sequence_id, messages, transaction) = (self.ticket, header.count, *transaction);
        let announced = PublishHeader { sequence_id, messages, transaction, ..PublishHeader::default() };
        self.stage = match target.producer.validate_built(announced, block) {
            Ok(publish) => {
                let sequencing = sequence.map_or(Sequencing::Unchecked, Sequencing::Idempotent);
                Stage::Ready(publish.with_sequencing(sequencing).with_times(TimeRange { min_ms, max_ms }))
            }
            Err(refusal) => Stage::failed(publish_refusal(refusal)),
        };
        Ok(())
    }

    /// Opens the producer and finds the transaction, as far as the part needs that.
    async fn connect(&mut self, request: &Preparation) -> Result<(), Failure> {
        let target = match &self.target {
            Some(target) => target,
            None => self.target.insert(Arc::new(Target::open(request, &self.key, self.ticket).await?)),
        };
        if let (Some(header), Stage::Received { transaction, .. }) = (self.header, &mut self.stage)
            && let Some(producer) = header.producer.filter(|_| header.is_transactional)
        {
            let no_id = || Refusal::new(Code::InvalidRecord, "a transactional batch needs a transactional id");
            let id = request.transactional_id.as_ref().ok_or_else(no_id)?;
            *transaction =
                Some(transactional::transaction_of(&request.cx, id, producer, &target.partition.name).await?);
        }
        Ok(())
    }
}

impl Stage {
    pub(super) fn failed(failure: impl Into<Failure>) -> Stage {
        Stage::Failed(Box::new(failure.into()))
    }
}

impl Target {
    fn format(&self) -> EntryFormat {
        match self.format {
            Some(format) if !self.topic.config.is_compacted => format,
            None if self.broker.allows_own_format(Feature::KafkaBatchesAsProduced) => {
                EntryFormat::AsProduced { max_message_bytes: self.broker.config().max_message_bytes }
            }
            Some(_) | None => EntryFormat::Pulsar,
        }
    }

    /// A batch that is too large for one entry, as it is or decompressed, becomes an uncompressed Pulsar batch. The
    /// topic splits no other, because it must not spend its thread on decompressing.
    fn entry_of(&self, batch: &Batch<'_>, options: &EntryOptions<'_>) -> Result<(PayloadBlock, [i64; 2]), BatchError> {
        let is_plain = options.format != EntryFormat::Kafka && self.codec.unwrap_or(batch.header.codec) == Codec::None;
        let Some(max_bytes) = self.topic.config.split_above_bytes.filter(|_| !is_plain) else {
            return to_timed_entry(batch, options);
        };
        let limit_bytes = options.limit_bytes.min(MAX_EXPANSION * max_bytes);
        match to_timed_entry(batch, &EntryOptions { limit_bytes, ..*options }) {
            Ok((block, _)) if block.bytes().len() > max_bytes => {}
            Err(BatchError::TooLarge { .. }) if limit_bytes < options.limit_bytes => {}
            whole => return whole,
        }
        to_timed_entry(batch, &EntryOptions { format: EntryFormat::Pulsar, codec: Some(Codec::None), ..*options })
    }

    /// Whether consumers are connected that can take a batch of this size as it was sent.
    fn wants_original(&self, bytes: usize) -> bool {
        bytes >= MIN_ORIGINAL_BYTES
            && self.codec.is_none()
            && !self.topic.config.uses_log_append_time
            && self.partition.readers.load(Relaxed) > 0
            && self.partition.cache.lock().wants_original(bytes)
    }

    async fn open(request: &Preparation, key: &PartitionKey, id: u64) -> Result<Target, Failure> {
        let cx = &request.cx;
        let (topic, name) = key.resolve(cx, PRODUCE).await?;
        if topic.is_internal() {
            return Err(Failure::new(Code::InvalidTopicException, "only brokers write to an internal topic"));
        }
        let new = NewProducer {
            producer_id: id,
            // A topic that requires encryption then refuses each batch for good. It would refuse the producer with an
            // error that clients retry.
            encrypted: true,
            peer: Peer {
                address: format!("/{}", cx.client.address).into(),
                client_version: Some(format!("Kafka {:.100}", cx.client_id.as_str().escape_debug().to_string()).into()),
                role: cx.client.caller.role().map(Arc::from),
            },
            ..shared_producer(name.clone(), Arc::clone(&request.outbox))
        };
        let (producer, created) = match cx.client.session.create_producer(new).await {
            Ok(opened) => opened,
            Err(BrokerError { kind: BrokerErrorKind::ProducerBlockedQuotaExceeded, message, .. }) => {
                return Err(Failure::new(HELD_BY_QUOTA, message));
            }
            // Nothing has been written, so the outcome is not in doubt.
            Err(BrokerError { kind: BrokerErrorKind::Persistence, message, .. }) => {
                return Err(Failure::new(Code::NotLeaderOrFollower, message));
            }
            Err(error) => return Err(Failure::with_leader(error.into(), cx, &name).await),
        };
        cx.shared.adopt(&topic).await?;
        let producer = if topic.config.split_above_bytes.is_some() { producer.with_large_batches() } else { producer };
        let records = &cx.shared.areas.records;
        Ok(Target {
            id,
            key: key.detached(),
            shard: cx.broker().shard_with(producer.mailbox()).unwrap_or_default(),
            producer,
            partition: records.partitions.get(cx, &topic, name, key.index),
            sent_bytes: AtomicUsize::new(0),
            name: created.name,
            next_sequence: AtomicU64::new(0),
            format: records.entry_format,
            broker: cx.broker().clone(),
            codec: topic.config.compression.and_then(|codec| codec.parse().ok()),
            limit_bytes: cx.shared.produce_limit_bytes(&topic.config),
            topic,
        })
    }
}

/// Converts the batches that have all they need and take little time. Returns whether none is left.
pub(super) fn prepare_now(parts: &mut [Part]) -> bool {
    let request_bytes: usize = parts.iter().map(|part| part.bytes).sum();
    let mut nameable_records = nameable_records(parts);
    for part in parts.iter_mut() {
        let (Some(target), Some(header), Stage::Received { transaction, .. }) =
            (&part.target, part.header, &part.stage)
        else {
            continue;
        };
        let uses_codec = header.codec != Codec::None || target.codec.is_some_and(|codec| codec != Codec::None);
        let inline_bytes = if uses_codec { INLINE_COMPRESSED_BYTES } else { INLINE_BYTES };
        let lacks_transaction = header.is_transactional && transaction.is_none();
        if lacks_transaction || request_bytes > inline_bytes {
            continue;
        }
        // The time that the shard spends stays in proportion to the request. A batch that grows more is left.
        let limit_bytes = target.limit_bytes.min(part.bytes * if uses_codec { 32 } else { 4 });
        let _ = part.convert(limit_bytes, &mut nameable_records);
    }
    !parts.iter().any(Part::is_received)
}

/// Brings every part to [`Stage::Ready`] or [`Stage::Failed`]. Returns `None` if the broker is stopping.
pub(super) async fn prepare(request: Preparation, mut parts: Vec<Part>) -> Option<Vec<Part>> {
    let mut named = HashSet::default();
    for part in &mut parts {
        if !named.insert(part.key.clone()) {
            part.stage = Stage::failed(Failure::new(Code::InvalidRequest, "the request names the partition twice"));
        }
    }
    let deadline = tokio::time::Instant::now() + request.timeout;
    let request = &request;
    let received: Vec<_> = parts.iter_mut().filter(|part| part.is_received()).collect();
    let failures = AtomicUsize::new(0);
    let connect_all = futures_util::stream::iter(received).for_each_concurrent(MAX_OPENING, |part| async {
        let late = || Failure::new(Code::NotLeaderOrFollower, "the partition did not open in time");
        let connected = tokio::time::timeout_at(deadline, Box::pin(part.connect(request))).await;
        if let Err(mut failure) = connected.unwrap_or_else(|_| Err(late())) {
            if failures.fetch_add(1, Relaxed) >= MAX_EXPLAINED {
                failure.refusal.message = String::new();
            }
            part.stage = Stage::failed(failure);
        }
    });
    connect_all.await;
    if prepare_now(&mut parts) {
        return Some(parts);
    }
    in_background(move || {
        convert_all(&mut parts);
        parts
    })
    .await
}

/// Converts the remaining batches. Once they have decompressed to the limit of one together, the client is asked to
/// send the rest again, which bounds the time and the memory of one request.
fn convert_all(parts: &mut [Part]) {
    let mut spent_bytes = 0;
    let mut nameable_records = nameable_records(parts);
    for part in parts.iter_mut().filter(|part| part.is_received()) {
        let limit_bytes = part.target.as_ref().map_or(0, |target| target.limit_bytes);
        if spent_bytes >= limit_bytes {
            let message = format!("the batches of the request decompress to more than {limit_bytes} bytes");
            part.stage = Stage::failed(Failure::new(Code::RequestTimedOut, message));
            continue;
        }
        // The limit grows in steps, because the step that suffices tells how much work the batch was.
        let mut step_bytes = (part.bytes * 16).min(limit_bytes);
        while let Err(error) = part.convert(step_bytes, &mut nameable_records) {
            if step_bytes == limit_bytes {
                part.stage = Stage::failed(batch_refusal(&error));
                break;
            }
            step_bytes = (step_bytes * 8).min(limit_bytes);
        }
        spent_bytes += step_bytes / 8;
    }
}

/// Returns how many more invalid records the answer to a request may name.
fn nameable_records(parts: &[Part]) -> usize {
    let named = parts.iter().map(|part| match &part.stage {
        Stage::Failed(failure) => failure.invalid_records.len(),
        Stage::Received { .. } | Stage::Ready(_) | Stage::Sent | Stage::Stored { .. } => 0,
    });
    MAX_NAMED_RECORDS.saturating_sub(named.sum())
}

fn batch_refusal(error: &BatchError) -> Refusal {
    let code = match error {
        BatchError::Truncated | BatchError::Checksum { .. } => Code::CorruptMessage,
        BatchError::UnknownCodec(_) => Code::UnsupportedCompressionType,
        BatchError::TooLarge { .. } => Code::MessageTooLarge,
        BatchError::Timestamp { .. } => Code::InvalidTimestamp,
        // Clients retry CORRUPT_MESSAGE, but these batches arrived as they were sent.
        BatchError::Magic(_) | BatchError::Compression { .. } | BatchError::Header(_) | BatchError::Record { .. } => {
            Code::InvalidRecord
        }
    };
    Refusal::new(code, error.to_string())
}

fn publish_refusal(refusal: PublishRefusal) -> Refusal {
    let code = match refusal {
        PublishRefusal::TooLarge | PublishRefusal::MessageCount => Code::MessageTooLarge,
        PublishRefusal::NotEncrypted | PublishRefusal::NotShadow => Code::PolicyViolation,
        PublishRefusal::Checksum
        | PublishRefusal::MalformedMetadata
        | PublishRefusal::Marker
        | PublishRefusal::SourcePosition
        | PublishRefusal::TransactionMetadata
        | PublishRefusal::UnannouncedTransaction => Code::InvalidRecord,
    };
    Refusal::new(code, refusal.to_string())
}
