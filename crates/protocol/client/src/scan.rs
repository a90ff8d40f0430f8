//! Scans: readers that end with the message that was the last one when they were opened.

use std::ops::RangeInclusive;
use std::time::Duration;

use pulsar_proto::proto::{CommandScalableTopicClose, CommandScalableTopicLookup, PublishTimes, ServerError};
use pulsar_proto::{Command, MessageId as Id, TopicName};
use rand::RngExt;
use runtime::Backoff;
use thiserror::Error;
use tokio::time::timeout;

use crate::client::{Client, random};
use crate::consumer::{Consumer, ConsumerOptions, Durability, OnEncrypted, SeekTarget, Start};
use crate::error::{OpenError, ReceiveError, RequestError};
use crate::message::Message;

/// The settings of a [`Scan`].
#[derive(Debug, Clone)]
pub struct ScanOptions {
    /// The consumer name, and the start of the generated subscription name.
    pub name: String,
    /// Starts at this publish time in Unix milliseconds instead of at the first message. The broker finds it by binary
    /// search, so the result is only as exact as the publish times are ordered. It cannot be used with `read_compacted`.
    pub published_from_ms: Option<u64>,
    /// Skips as much as possible of what has other publish times, in Unix milliseconds, and misses no message with these.
    /// A broker without an index of publish times sends everything. It cannot be used with `read_compacted` either.
    pub published_within_ms: Option<RangeInclusive<u64>>,
    pub read_compacted: bool,
    /// About how many bytes are in flight or buffered.
    pub buffer_bytes: usize,
}

/// An error from [`Scan::next_entry`].
#[derive(Debug, Clone, Error)]
pub enum ScanError {
    /// After [`ReceiveError::Unreadable`], the scan can go on.
    #[error(transparent)]
    Receive(#[from] ReceiveError),
    #[error("the broker has sent nothing of {topic} for {after:?}, although more messages exist")]
    Stalled { topic: String, after: Duration },
}

/// Reads a partition or a non-partitioned topic, up to the last message that consumers could receive when the scan was
/// opened. Encrypted entries are delivered as they are.
///
/// The segments of a scalable topic are read one after the other, parents first, so each key is in order.
pub struct Scan {
    /// What is left to read, with the next one last.
    logs: Vec<LogScan>,
}

/// The scan of one topic, partition or segment.
struct LogScan {
    consumer: Consumer,
    /// The last entry to read, or `None` if nothing is left.
    end: Option<Position>,
    read_compacted: bool,
}

/// A ledger id and an entry id.
type Position = (i64, i64);

const MAX_BUFFERED_MESSAGES: u32 = 50_000;

/// The range of the pauses after which a scan that receives nothing checks whether anything is left.
const FIRST_CHECK: Duration = Duration::from_millis(20);
const LAST_CHECK: Duration = Duration::from_secs(1);
const STALLED_AFTER: Duration = Duration::from_secs(120);

impl Client {
    /// Returns the names whose scans together have all messages of a topic, or `None` if it does not exist.
    ///
    /// # Errors
    /// [`RequestError`] if a request fails.
    pub async fn parts_to_scan(&self, topic: &TopicName) -> Result<Option<Vec<TopicName>>, RequestError> {
        let Some(count) = self.existing_partitions(topic.as_str()).await? else { return Ok(None) };
        if let Some(scalable) = topic.scalable_topic().filter(|_| !topic.is_partition()) {
            match self.existing_partitions(scalable.as_str()).await {
                Ok(Some(_)) => return Ok(Some(vec![scalable])),
                // A broker without scalable topics does not know such names.
                Ok(None) | Err(RequestError::Refused { code: ServerError::InvalidTopicName, .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(Some(if count == 0 {
            vec![topic.clone()]
        } else {
            (0..count).map(|index| topic.partition(index)).collect()
        }))
    }

    /// Opens a scan of a partition, a non-partitioned topic or a `topic://` name.
    ///
    /// # Errors
    /// [`OpenError`] if the name is invalid, the connection fails or the server rejects the reader.
    pub async fn scan(&self, partition: &str, options: ScanOptions) -> Result<Scan, OpenError> {
        let topic = TopicName::parse(partition)?;
        if !topic.is_scalable() {
            return Ok(Scan { logs: vec![self.scan_log(partition, options).await?] });
        }
        let segments = self.retry("find the segments of", partition, || self.segments(&topic)).await?;
        let options = ScanOptions { buffer_bytes: options.buffer_bytes.div_ceil(segments.len().max(1)), ..options };
        let mut logs = Vec::new();
        for segment in segments.iter().rev() {
            match self.scan_log(segment, options.clone()).await {
                // Its retention has ended meanwhile.
                Err(OpenError::Request {
                    source: RequestError::Refused { code: ServerError::TopicNotFound, .. },
                    ..
                }) => {}
                opened => logs.push(opened?),
            }
        }
        Ok(Scan { logs })
    }

    /// Returns the names of a scalable topic's segments, parents first.
    async fn segments(&self, topic: &TopicName) -> Result<Vec<String>, RequestError> {
        let connection = self.owner(topic.as_str()).await?;
        let ask = |session_id| CommandScalableTopicLookup {
            session_id,
            topic: topic.to_string(),
            create_if_missing: Some(false),
        };
        let Command::ScalableTopicUpdate(update) = connection.request(ask).await? else {
            return Err(connection.unexpected());
        };
        connection.send(CommandScalableTopicClose { session_id: update.session_id });
        let refusal = RequestError::Refused { code: update.error(), message: update.message().to_owned() };
        let mut segments = update.dag.ok_or(refusal)?.segments;
        segments.sort_unstable_by_key(|one| one.segment_id);
        let names = segments.into_iter().map(|one| {
            let own = topic.segment(one.hash_start as u16..=one.hash_end as u16, one.segment_id);
            one.legacy_topic_name.unwrap_or_else(|| own.to_string())
        });
        Ok(names.collect())
    }

    async fn scan_log(&self, partition: &str, options: ScanOptions) -> Result<LogScan, OpenError> {
        let ScanOptions { name, published_from_ms, published_within_ms, read_compacted, buffer_bytes } = options;
        let may_seek = published_from_ms.is_some() || published_within_ms.is_some();
        assert!(!read_compacted || !may_seek, "a scan of a compacted topic cannot seek");
        let subscription = format!("{name}-{:016x}", random().random::<u64>());
        let options = ConsumerOptions {
            durability: Durability::NonDurable,
            receiver_queue: MAX_BUFFERED_MESSAGES,
            receiver_queue_bytes: Some(buffer_bytes),
            read_compacted,
            name: Some(name),
            schema: Some(crate::schema::auto_consume()),
            on_encrypted: OnEncrypted::Deliver,
            ..Default::default()
        };
        let start = Some(Start { id: Id::EARLIEST, inclusive: false });
        let consumer = Consumer::open(self, &[partition.to_owned()], &subscription, options, start).await?;
        let times = published_within_ms.map(RangeInclusive::into_inner);
        let times = times.map(|(from_ms, to_ms)| PublishTimes { topic: partition.to_owned(), from_ms, to_ms });
        let answer = loop {
            let ask = || consumer.first().ask_for_last(times.clone());
            let answer = self.retry("find the last message of", partition, ask).await?;
            if !answer.published.as_ref().is_some_and(|found| found.is_indexing()) {
                break answer;
            }
        };
        let last = Id::from(&answer.last_message_id);
        let (mut target, mut end) =
            (published_from_ms.map(SeekTarget::PublishTime), (last.entry_id >= 0).then(|| position(last)));
        if let Some(found) = answer.published {
            let [first, last] = [found.first, found.last].map(|id| id.as_ref().map(Id::from));
            target = first.map(SeekTarget::Message);
            end = end.min(last.map(position)).filter(|end| first.is_some_and(|first| position(first) <= *end));
        }
        if let Some(target) = target.filter(|_| end.is_some()) {
            self.retry("seek in", partition, || consumer.seek(target)).await?;
        }
        Ok(LogScan { consumer, end, read_compacted })
    }
}

impl Scan {
    /// Replaces the content of `messages` with the messages of the next entry. Returns `false` at the end.
    ///
    /// # Errors
    /// [`ScanError`]. If a batch is corrupt, `messages` holds those before the corrupt part.
    pub async fn next_entry(&mut self, messages: &mut Vec<Message>) -> Result<bool, ScanError> {
        messages.clear();
        while let Some(log) = self.logs.last_mut() {
            if log.next_entry(messages).await? {
                return Ok(true);
            }
            self.logs.pop();
        }
        Ok(false)
    }

    /// Skips the rest of the partition or segment that is being read. Publish times start again with each segment.
    pub fn skip_later(&mut self) {
        self.logs.pop();
    }
}

impl LogScan {
    async fn next_entry(&mut self, messages: &mut Vec<Message>) -> Result<bool, ScanError> {
        let Some(end) = self.end else { return Ok(false) };
        let received = match self.consumer.try_receive_entry(messages) {
            Some(received) => Some(received),
            None => self.wait(end, messages).await?,
        };
        let reached = position(self.consumer.first().last_entry());
        if received.is_none() || reached >= end {
            self.end = None;
        }
        let Some(received) = received.filter(|_| reached <= end) else {
            messages.clear();
            return Ok(false);
        };
        if let Some(last) = messages.last() {
            // This lets the broker trim behind the scan. It fails only if the consumer is closed.
            let _ = self.consumer.acknowledge_cumulative(last.id());
        }
        received?;
        Ok(true)
    }

    /// Waits for an entry. Returns `None` if none will come: the last entry held no complete message, a seek has led
    /// beyond it, or retention has deleted it.
    async fn wait(
        &self,
        end: Position,
        messages: &mut Vec<Message>,
    ) -> Result<Option<Result<(), ReceiveError>>, ScanError> {
        let partition = self.consumer.first();
        let (mut pauses, mut waited) = (Backoff::new(FIRST_CHECK, LAST_CHECK), Duration::ZERO);
        while waited < STALLED_AFTER {
            let pause = pauses.next_delay();
            if let Ok(received) = timeout(pause, self.consumer.receive_entry(messages)).await {
                return Ok(Some(received));
            }
            if position(partition.last_entry()) >= end {
                return Ok(None);
            }
            // A compacted ledger also has messages from before the mark-delete position. The request fails while the
            // consumer reconnects.
            if !self.read_compacted
                && let Ok((_, mark_delete)) = partition.last_and_mark_delete().await
                && position(mark_delete) >= end
            {
                // What the broker sent before its answer is still to be delivered.
                return Ok(self.consumer.try_receive_entry(messages));
            }
            waited += pause;
        }
        Err(ScanError::Stalled { topic: partition.topic().to_owned(), after: waited })
    }
}

fn position(id: Id) -> Position {
    (id.ledger_id, id.entry_id)
}
