//! System logs: compacted topics in which the owning broker keeps state, such as the offsets of Kafka's groups.
//!
//! The owner opens the log, which replays it, and then appends batches of keyed records. Compaction keeps the last
//! record of each key, and only compacted entries are trimmed, whatever the policies of the namespace say.
//!
//! Invariants:
//! - A log has one writer. The managed ledger fences writers on other brokers, and exclusive access those on this one.
//! - A replay sees every record that an earlier writer got stored. Opening appends a record of its own and reads up to
//!   it, so a write that was still on its way is either before that record or never stored.
//! - What is stored is a prefix of the appended batches, each of them whole. A batch lies within one entry, and an
//!   entry is sent only when its predecessor is durable. Batches that wait meanwhile share the next entry.

mod entries;

use std::collections::VecDeque;

use broker_types::{BrokerError, BrokerErrorKind, is_system_log};
use bytes::Bytes;
use managed_ledger::Position;
use policies::PartitionedTopicMetadata;
use pulsar_proto::TopicName;
use runtime::clock;
use topics::{AccessMode, NewConsumer, NewProducer, OutgoingMessage, ProducerHandle};

use self::entries::NextEntry;
use crate::attaching::{attach_writer, compacted_reader};
use crate::catalog::Creation;
use crate::own_outbox::OwnOutbox;
use crate::publishing::shared_producer;
use crate::serving::Broker;

/// The name of a replay in the statistics.
const READER_NAME: &str = "system-log";

/// The number of messages that may be on their way to a replay. A batch counts as its number of messages.
const PERMITS: u32 = 1000;

/// The bounds of a batch's size. The broker's maximum message size applies between them. The upper one is far below
/// what compaction can take apart, so that lowering the maximum message size never makes a log unreadable.
const MIN_BATCH_BYTES: usize = 1 << 20;
const MAX_BATCH_BYTES: usize = 8 << 20;

/// One record of a system log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogRecord {
    pub key: Bytes,
    /// `None` is a tombstone, which deletes the key. An empty value is replayed as a tombstone too.
    pub value: Option<Bytes>,
}

/// The writer of a system log. Dropping it closes the writer.
pub struct SystemLog {
    topic: TopicName,
    max_batch_bytes: usize,
    producer: ProducerHandle,
    producer_name: String,
    outbox: OwnOutbox,
    /// The number of the last batch that was appended.
    appended: u64,
    queued: VecDeque<NextEntry>,
    in_flight: Option<InFlight>,
    unconfirmed_bytes: usize,
    failure: Option<BrokerError>,
    /// Whether an earlier writer has left entries.
    has_history: bool,
    /// The last entry that is known to be durable.
    end: Position,
}

/// The entry that is being written.
struct InFlight {
    last_batch: u64,
    bytes: usize,
}

impl Broker {
    /// Creates a partitioned system log and its namespace, unless they exist, and returns the number of partitions that
    /// the log really has. No partition is opened.
    ///
    /// # Errors
    /// `NotFound` if the tenant does not exist; `InvalidTopicName` if the name is not that of a system log.
    pub async fn create_system_log(&self, topic: &TopicName, partitions: u32) -> Result<u32, BrokerError> {
        check_system_log(topic)?;
        let tenancy = &self.inner().tenancy;
        if let Some(metadata) = tenancy.partitioned(topic).await? {
            return Ok(metadata.partitions);
        }
        if tenancy.namespace(&topic.namespace()).await?.is_none() {
            match tenancy.create_namespace(&topic.namespace(), None).await {
                Err(error) if error.kind != BrokerErrorKind::AlreadyExists => return Err(error),
                Ok(()) | Err(_) => {}
            }
        }
        self.inner().catalog.namespace_for_new_topic(topic).await?;
        let metadata = PartitionedTopicMetadata { partitions: partitions.max(1), ..Default::default() };
        if tenancy.create_partitioned(topic, &metadata).await? {
            return Ok(metadata.partitions);
        }
        let is_deleted = || BrokerError::new(BrokerErrorKind::ServiceNotReady, format!("{topic} is being deleted"));
        Ok(tenancy.partitioned(topic).await?.ok_or_else(is_deleted)?.partitions)
    }

    /// Opens one partition of a system log, or a non-partitioned one, creating it if necessary. This fences every
    /// earlier writer, and calls `replay` for each record in the order of the log.
    ///
    /// Compaction may have removed tombstones and any record that is not the last of its key.
    ///
    /// # Errors
    /// An error with `redirect_to` if another broker owns the topic. `Metadata` if an entry is corrupt or `replay`
    /// fails: no record is ever skipped.
    pub async fn open_system_log<E: ToString>(
        &self,
        topic: &TopicName,
        mut replay: impl FnMut(LogRecord) -> Result<(), E> + Send,
    ) -> Result<SystemLog, BrokerError> {
        check_system_log(topic)?;
        let outbox = OwnOutbox::new(self.new_outbox());
        let request = shared_producer(topic.clone(), outbox.outbox().clone());
        let request = NewProducer { access_mode: AccessMode::ExclusiveWithFencing, ..request };
        let (producer, created) = attach_writer(&self.inner().router, request, Creation::Always).await?;
        let mut log = SystemLog {
            topic: topic.clone(),
            max_batch_bytes: self.config().max_message_bytes.clamp(MIN_BATCH_BYTES, MAX_BATCH_BYTES),
            producer,
            producer_name: created.name,
            outbox,
            appended: 0,
            queued: VecDeque::new(),
            in_flight: None,
            unconfirmed_bytes: 0,
            failure: None,
            has_history: false,
            end: Position::EARLIEST,
        };
        log.send(NextEntry::opening(&self.config().broker_id));
        let end = log.receipt().await?;
        log.in_flight = None;

        let mut outbox = OwnOutbox::new(self.new_outbox());
        let consumer = self.inner().clients.subscribe(compacted_reader(topic, READER_NAME, outbox.outbox())).await?;
        consumer.flow(PERMITS);
        loop {
            let OutgoingMessage { position, entry, .. } = outbox.message().await?;
            if position >= end {
                break;
            }
            let mut replay = |record| replay(record).map_err(|error| error.to_string());
            let messages = entries::read(entry, &mut replay).map_err(|why| {
                tracing::error!(%topic, %position, why, "cannot replay a system log: it stays unavailable");
                BrokerError::new(BrokerErrorKind::Metadata, format!("cannot replay entry {position} of {topic}: {why}"))
            })?;
            consumer.flow(messages);
            log.has_history = true;
            // Many long replays may share this thread with the heartbeats and the metadata session.
            tokio::task::yield_now().await;
        }
        consumer.close().await;
        Ok(log)
    }

    /// Reads a log that this broker owns from after a [position](SystemLog::end), until `find` returns something for a
    /// record. At the end of the log it waits, so the caller must limit the time.
    pub async fn find_in_system_log<T: Send>(
        &self,
        topic: &TopicName,
        after: Position,
        mut find: impl FnMut(LogRecord) -> Option<T> + Send,
    ) -> Result<T, BrokerError> {
        check_system_log(topic)?;
        let mut outbox = OwnOutbox::new(self.new_outbox());
        let request = compacted_reader(topic, READER_NAME, outbox.outbox());
        let request = NewConsumer { start_at: Some(after.next_entry()), ..request };
        let consumer = self.inner().clients.subscribe(request).await?;
        let mut found = None;
        consumer.flow(1);
        loop {
            let entry = outbox.message().await?.entry;
            let mut visit = |record| {
                found = found.take().or_else(|| find(record));
                Ok(())
            };
            let messages = entries::read(entry, &mut visit);
            if let Some(found) = found.take() {
                return Ok(found);
            }
            consumer.flow(messages.map_err(|why| BrokerError::new(BrokerErrorKind::Metadata, why))?);
        }
    }
}

impl LogRecord {
    /// Returns the size that the record has in a batch: 32 bytes, its value, and 4/3 of its key.
    pub fn size(&self) -> usize {
        entries::size_of(self)
    }
}

impl SystemLog {
    /// Queues an atomic batch and returns its number, counted from 1. [`Self::durable`] must be polled to write it.
    ///
    /// # Errors
    /// `InvalidArgument` if the batch is empty or exceeds [`Self::max_batch_bytes`]; nothing is written then. Any other
    /// error is the one with which the log has failed.
    pub fn append(&mut self, records: &[LogRecord]) -> Result<u64, BrokerError> {
        if let Some(failure) = &self.failure {
            return Err(failure.clone());
        }
        let (bytes, max) = (records.iter().map(entries::size_of).sum::<usize>(), self.max_batch_bytes);
        if !(1..=max).contains(&bytes) {
            let message = format!("cannot append {bytes} bytes to {}: a batch has 1 to {max} bytes", self.topic);
            return Err(BrokerError::new(BrokerErrorKind::InvalidArgument, message));
        }
        self.appended += 1;
        self.unconfirmed_bytes += bytes;
        let mut entry = self.queued.pop_back_if(|last| last.bytes() + bytes <= max).unwrap_or_default();
        entry.add(self.appended, records);
        self.queued.push_back(entry);
        Ok(self.appended)
    }

    /// Says that no replayed record has to be written again. Compaction waits for a writer's second entry, so a log
    /// that nobody writes would otherwise keep a ledger for each owner that it has had.
    pub(crate) fn allow_compaction(&mut self, broker_id: &str) {
        if self.has_history && self.appended == 0 {
            self.send(NextEntry::opening(broker_id));
        }
    }

    /// Writes the queued batches, and returns the number of the last durable one when there are new ones. Cancel-safe.
    ///
    /// # Errors
    /// The topic has been closed, usually because it has a new owner, or a write has failed. This is reported also while
    /// nothing is being written. The outcome of the unconfirmed batches is unknown, and the log must be opened again.
    pub async fn durable(&mut self) -> Result<u64, BrokerError> {
        if let Some(failure) = &self.failure {
            return Err(failure.clone());
        }
        loop {
            if self.in_flight.is_none()
                && let Some(entry) = self.queued.pop_front()
            {
                self.send(entry);
            }
            self.receipt().await.inspect_err(|error| self.failure = Some(error.clone()))?;
            let written = self.in_flight.take().expect("a receipt answers the entry that was sent");
            self.unconfirmed_bytes -= written.bytes;
            if written.last_batch > 0 {
                return Ok(written.last_batch);
            }
        }
    }

    /// Returns a position that precedes all batches which are appended from now on.
    pub fn end(&self) -> Position {
        self.end
    }

    /// Returns the size of the batches that are not durable yet. The caller must bound it.
    pub fn unconfirmed_bytes(&self) -> usize {
        self.unconfirmed_bytes
    }

    /// Returns the limit for the sum of the [sizes](LogRecord::size) in a batch.
    pub fn max_batch_bytes(&self) -> usize {
        self.max_batch_bytes
    }

    fn send(&mut self, entry: NextEntry) {
        let now = clock::unix();
        self.in_flight = Some(InFlight { last_batch: entry.last_batch(), bytes: entry.bytes() });
        self.producer.send(entry.into_publish(&self.producer_name, now.as_millis() as u64));
    }

    async fn receipt(&mut self) -> Result<Position, BrokerError> {
        self.end = self.outbox.receipt().await?.position;
        Ok(self.end)
    }
}

/// Refuses what only the owner of a system log may do to it. `what` is a past participle, such as "written".
pub(crate) fn check_not_system_log(topic: &TopicName, what: &str) -> Result<(), BrokerError> {
    if !is_system_log(topic) {
        return Ok(());
    }
    Err(BrokerError::new(BrokerErrorKind::NotAllowed, format!("{topic} holds the brokers' state and cannot be {what}")))
}

fn check_system_log(topic: &TopicName) -> Result<(), BrokerError> {
    if is_system_log(topic) {
        return Ok(());
    }
    let message = format!(
        "{topic} is not a system log: its name must start with `__system_log_`, and that of its namespace with `__`"
    );
    Err(BrokerError::new(BrokerErrorKind::InvalidTopicName, message))
}
