//! Reads a partition's log as record batches.
//!
//! Invariant: a read that has passed offsets ends with a batch that takes the consumer past them, even if it has no
//! message to show. Otherwise the consumer would ask for the same offset for ever.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use broker::api::{Broker, Fetch, FetchError, FetchedEntry, LogHandle, is_system_log, read_chunks, search_from};
use bytes::Bytes;
use kafka_records::{
    BatchRun, ChunkedMessage, Converted, HEADER_BYTES, OffsetRange, ReadOptions, cover, is_as_produced, join_chunks,
    to_batch,
};
use pulsar_proto::PayloadBlock;
use pulsar_proto::message_metadata::MetadataPeek;
use pulsar_proto::proto::CompressionType;
use runtime::clock::since_start;
use tracing::warn;

use super::cache::CacheKey;
use super::in_background;
use super::partition::{Failure, Partition, PartitionKey};
use super::prefixes::Prefixes;
use crate::context::CONSUME;
use crate::groups::OFFSETS_TOPIC;
use crate::{Client, Code, Cx, Refusal, Shared, metrics};

/// Entries that decompress to more than this together are converted in the background.
const INLINE_CODEC_BYTES: usize = 128 << 10;

/// A read of a backlog with at least this many bytes is converted into one buffer, and is not cached.
const MIN_RUN_BYTES: usize = 32 << 10;

/// Joining chunks may take this much memory without waiting for it.
const UNRESERVED_JOIN_BYTES: usize = 8 << 20;

/// A partition that is open for reading.
pub(super) struct OpenLog {
    pub(super) log: LogHandle,
    pub(super) partition: Arc<Partition>,
    pub(super) shard: usize,
    /// The memory that must be reserved for the next read, because the last one has stopped before a chunked message.
    pub(super) joining_bytes: usize,
    /// The client, if the partition is one of `__consumer_offsets`.
    monitor: Option<Arc<Client>>,
    broker: Broker,
    _listed: Arc<super::readers::Reader>,
}

/// The batches that one read gave.
#[derive(Default)]
pub(super) struct Read {
    /// Each has one or more batches.
    pub(super) batches: Vec<Bytes>,
    pub(super) entries: u64,
    pub(super) bytes: usize,
    pub(super) messages: u64,
    /// The only batch is a [`cover`].
    pub(super) is_cover: bool,
    /// Where the next read continues.
    pub(super) next_offset: u64,
}

/// Returns how entries are converted for a consumer.
pub(crate) fn read_options(shared: &Shared, reads_zstd: bool) -> ReadOptions {
    let (limit_bytes, leader_epoch) = (shared.fetch_limit_bytes(), shared.leader_epoch.get());
    ReadOptions { codec: shared.areas.records.fetch_codec, reads_zstd, limit_bytes, value_prefix: None, leader_epoch }
}

impl OpenLog {
    /// Opens a partition that the client may consume.
    pub(super) async fn open(cx: &Cx, key: &PartitionKey) -> Result<OpenLog, Failure> {
        let (topic, name) = key.resolve(cx, CONSUME).await?;
        let log = match cx.client.session.open_log(&name).await {
            Ok(log) => log,
            Err(error) => return Err(Failure::with_leader(open_refusal(error.into()), cx, &name).await),
        };
        cx.shared.adopt(&topic).await?;
        Ok(OpenLog::new(cx, log, cx.shared.areas.records.partitions.get(cx, &topic, name, key.index)))
    }

    pub(super) fn new(cx: &Cx, log: LogHandle, partition: Arc<Partition>) -> OpenLog {
        let log = log.without_expired();
        cx.shared.leader_epoch.observe(log.history().last_epoch());
        partition.readers.fetch_add(1, Relaxed);
        let is_offsets = is_system_log(&partition.name) && partition.name.local_name().starts_with(OFFSETS_TOPIC);
        let monitor = is_offsets.then(|| Arc::clone(&cx.client));
        let _listed = partition.clients.add(cx);
        OpenLog {
            _listed,
            shard: cx.broker().shard_with(log.mailbox()).unwrap_or_default(),
            log,
            partition,
            monitor,
            broker: cx.broker().clone(),
            joining_bytes: 0,
        }
    }

    /// Reads about `fetch.max_bytes`, and at least one batch if the log has anything at or after the offset. It
    /// reads nothing if it sets [`Self::joining_bytes`].
    pub(super) async fn read(&mut self, fetch: Fetch, options: ReadOptions) -> Result<Read, FetchError> {
        // The log may have been opened after the request came.
        let options =
            ReadOptions { leader_epoch: options.leader_epoch.max(self.log.history().last_epoch()), ..options };
        let (mut offset, reserved_bytes) = (fetch.offset, std::mem::take(&mut self.joining_bytes));
        let mut read = loop {
            let read = self.read_once(Fetch { offset, ..fetch }, options, reserved_bytes).await?;
            if self.joining_bytes > 0 {
                return Ok(Read { next_offset: fetch.offset, ..read });
            }
            // Not every client gets past a cover at offset 0, so a read from there goes on to the first record.
            if !read.batches.is_empty() || fetch.offset > 0 || read.next_offset == offset {
                break read;
            }
            offset = read.next_offset;
        };
        if read.batches.is_empty() && read.next_offset > fetch.offset {
            read.batches.push(cover(fetch.offset..read.next_offset, options.leader_epoch));
            read.bytes = read.batches[0].len();
            read.entries = 1;
            read.is_cover = true;
        }
        Ok(read)
    }

    async fn read_once(
        &mut self,
        fetch: Fetch,
        options: ReadOptions,
        reserved_bytes: usize,
    ) -> Result<Read, FetchError> {
        let started = since_start();
        let fetched = match self.log.fetch(fetch).await {
            Err(out_of_range @ FetchError::OutOfRange(_)) => {
                // A later owner may have confirmed this offset.
                let proven = Box::pin(self.broker.owners().prove_ownership(&self.partition.name)).await;
                return Err(proven.map_or_else(|doubt| FetchError::Storage(doubt.message), |()| out_of_range));
            }
            fetched => fetched?,
        };
        metrics::record_read(since_start() - started);
        let prefixes = Prefixes::of(&fetched.entries, &self.partition.translator).await?;
        let read = Read { next_offset: fetched.next_offset, ..Read::default() };
        let mut conversion =
            Conversion { entries: fetched.entries, prefixes, read, max_bytes: fetch.max_bytes, options };
        if fetched.next_offset < fetched.offsets.limit(fetch.isolation) && self.monitor.is_none() {
            conversion.convert_plain(&self.partition);
        }
        let codec_bytes = conversion.limit_work();
        let (mut read, last_chunk) = if codec_bytes <= INLINE_CODEC_BYTES {
            let _turn = self.partition.converting_on_shard.lock();
            conversion.run(&self.partition)
        } else {
            let partition = Arc::clone(&self.partition);
            let converted = in_background(move || {
                let _turn = partition.converting_in_background.lock();
                conversion.run(&partition)
            });
            converted.await.ok_or(FetchError::Moved)?
        };
        if let Some(client) = self.monitor.clone() {
            let rewrite = move || super::offsets_topic::rewrite(read, fetch.offset, &client, &options);
            read = in_background(rewrite).await.ok_or(FetchError::Moved)?;
        }
        if let Some((entry, message)) = last_chunk {
            let needed_bytes = message.bytes().min(options.limit_bytes);
            if needed_bytes > reserved_bytes.max(UNRESERVED_JOIN_BYTES) {
                self.joining_bytes = needed_bytes;
                return Ok(read);
            }
            read.next_offset = entry.next_offset();
            let prefixes = Prefixes::of(std::slice::from_ref(&entry), &self.partition.translator).await?;
            let options = prefixes.options(&entry, &options);
            if let Some(batch) = Box::pin(joined_batch(&mut self.log, &entry, &message, options)).await? {
                keep(&self.partition, &entry, &batch, &options);
                read.push(batch, &entry);
            }
        }
        Ok(read)
    }

    /// Returns where the log must start for the records from `offset` on to stay readable. That is earlier if the batch
    /// before it has chunks of such a record.
    pub(super) async fn first_needed(&mut self, shared: &Shared, offset: u64) -> Result<u64, FetchError> {
        let (mut needed, mut end, mut batch, mut completed) = (offset, offset, None, Vec::new());
        // Any two pieces of a batch fill half an entry.
        for _ in 0..4 * shared.fetch_limit_bytes() / shared.broker.config().max_message_bytes {
            let Some(before) = end.checked_sub(1) else { break };
            let entry = match search_from(&mut self.log, before).await {
                Err(FetchError::OutOfRange(_) | FetchError::Unindexed(_) | FetchError::Corrupt(_)) => break,
                fetched => fetched?.entries.into_iter().next(),
            };
            let block = entry.as_ref().and_then(|entry| PayloadBlock::parse(entry.payload.clone()).ok());
            let metadata = block.as_ref().and_then(|block| MetadataPeek::parse(block.metadata().ok()?).ok());
            let (Some(entry), Some(metadata)) = (entry, metadata) else { break };
            if entry.first_offset >= end {
                // Compaction has left a gap. The chunks come before the first record of the batch.
                let Some(last) = metadata.highest_sequence_id else { break };
                let first = (entry.next_offset() - 1).saturating_sub(last.saturating_sub(metadata.sequence_id));
                end = if is_earlier_chunk(&metadata) { before } else { before.min(first) };
                continue;
            }
            let own = (metadata.producer_name.to_owned(), metadata.sequence_id);
            if *batch.get_or_insert_with(|| own.clone()) != own {
                break;
            }
            end = entry.first_offset;
            if !is_earlier_chunk(&metadata) {
                completed.push(metadata.highest_sequence_id);
            } else if !completed.contains(&metadata.highest_sequence_id) {
                needed = end;
            }
        }
        Ok(needed)
    }

    /// Returns what a client is told about a failed read.
    pub(super) fn refusal(&self, error: &FetchError) -> Refusal {
        let code = match error {
            FetchError::Moved | FetchError::Storage(_) => Code::NotLeaderOrFollower,
            FetchError::OutOfRange(_) => Code::OffsetOutOfRange,
            FetchError::Unindexed(_) | FetchError::Corrupt(_) => {
                // The answers have no room for a message.
                if !self.partition.has_warned.swap(true, Relaxed) {
                    warn!(topic = %self.partition.name, %error, "cannot serve a Kafka consumer");
                }
                Code::CorruptMessage
            }
        };
        Refusal::new(code, error.to_string())
    }
}

impl Drop for OpenLog {
    fn drop(&mut self) {
        if self.partition.readers.fetch_sub(1, Relaxed) == 1 {
            self.partition.cache.lock().clear();
        }
    }
}

fn is_earlier_chunk(metadata: &MetadataPeek<'_>) -> bool {
    metadata.chunk_id.map(|id| id.saturating_add(1)) < metadata.num_chunks_from_msg
}

/// A storage error while a topic opens is no write of unknown outcome, and readers retry only NOT_LEADER_OR_FOLLOWER.
pub(super) fn open_refusal(refusal: Refusal) -> Refusal {
    if refusal.code == Code::RequestTimedOut { Refusal { code: Code::NotLeaderOrFollower, ..refusal } } else { refusal }
}

impl Read {
    fn push(&mut self, batch: Bytes, entry: &FetchedEntry) {
        self.bytes += batch.len();
        self.entries += 1;
        self.messages += if entry.facts.is_marker { 0 } else { u64::from(entry.facts.messages) };
        self.batches.push(batch);
    }
}

/// The entries of a read that are to be converted.
struct Conversion {
    entries: Vec<FetchedEntry>,
    prefixes: Prefixes,
    /// The batches of earlier entries. Without any, it continues after all entries.
    read: Read,
    max_bytes: usize,
    options: ReadOptions,
}

impl Conversion {
    /// Converts the leading entries of a backlog that need no codec into one buffer. That costs less than keeping each
    /// batch for other consumers, which would have to be at the same offset.
    fn convert_plain(&mut self, partition: &Partition) {
        let entry_bytes: usize = self.entries.iter().map(|entry| entry.payload.len()).sum();
        // The batches that producers have left are the cheapest, and wait until they are taken.
        if self.entries.len() < 2 || entry_bytes < MIN_RUN_BYTES || partition.cache.lock().has_originals() {
            return;
        }
        let started = since_start();
        // A record is about as long as its message. Those that do not fit are converted one by one.
        let mut run = BatchRun::new(self.max_bytes.min(entry_bytes + self.entries.len() * HEADER_BYTES));
        let is_taken = |entry: &&FetchedEntry| {
            !entry.is_aborted
                && run.push(&entry.payload, offsets_of(entry), &self.prefixes.options(entry, &self.options))
        };
        let taken = self.entries.iter().take_while(is_taken).count();
        let Some(batches) = run.finish() else { return };
        self.read = Read {
            bytes: batches.len(),
            batches: vec![batches],
            entries: taken as u64,
            next_offset: self.entries[taken - 1].next_offset(),
            messages: self.entries.drain(..taken).map(|entry| u64::from(entry.facts.messages)).sum(),
            is_cover: false,
        };
        partition.counters.converted_out.fetch_add(self.read.messages, Relaxed);
        partition.counters.converting_out_ns.fetch_add((since_start() - started).as_nanos() as u64, Relaxed);
    }

    /// See [`limit_work`].
    fn limit_work(&mut self) -> usize {
        let mut end = self.read.next_offset;
        let codec_bytes = limit_work(&mut self.entries, &mut end, &self.options);
        if self.read.batches.is_empty() {
            self.read.next_offset = end;
        }
        codec_bytes
    }

    /// Converts entries until the limit is reached. If the first visible one is the last chunk of a message, it is
    /// returned instead.
    fn run(self, partition: &Partition) -> (Read, Option<(FetchedEntry, ChunkedMessage)>) {
        let started = since_start();
        let converted = self.convert(partition);
        partition.counters.converting_out_ns.fetch_add((since_start() - started).as_nanos() as u64, Relaxed);
        converted
    }

    fn convert(self, partition: &Partition) -> (Read, Option<(FetchedEntry, ChunkedMessage)>) {
        let mut read = self.read;
        read.batches.reserve(self.entries.len());
        // Aborted messages are left out, which spares the client from filtering them.
        for entry in self.entries.into_iter().filter(|entry| !entry.is_aborted) {
            let options = self.prefixes.options(&entry, &self.options);
            let fits = |batch: &Bytes| read.batches.is_empty() || read.bytes + batch.len() <= self.max_bytes;
            let batch = match batch_of(partition, &entry, &options, fits) {
                Converted::Batch(batch) if fits(&batch) => batch,
                Converted::Hidden => continue,
                Converted::LastChunk(message) if read.batches.is_empty() => return (read, Some((entry, message))),
                Converted::Batch(_) | Converted::LastChunk(_) => break,
            };
            read.push(batch, &entry);
            // Whatever follows the last batch is left to the next read, which covers it if it is hidden.
            read.next_offset = entry.next_offset();
        }
        (read, None)
    }
}

/// Returns the cached batch of an entry or its original, or else converts it. `fits` tells whether the read takes it.
fn batch_of(
    partition: &Partition,
    entry: &FetchedEntry,
    options: &ReadOptions,
    fits: impl Fn(&Bytes) -> bool,
) -> Converted {
    // Such a batch only gets a new header, which costs less than keeping it.
    if options.codec.is_none() && options.reads_zstd && is_as_produced(&entry.payload) {
        return to_batch(&entry.payload, offsets_of(entry), options);
    }
    let mut cache = partition.cache.lock();
    if let Some(batch) = cache.get(&CacheKey::of(entry, options)).filter(|_| options.value_prefix.is_none()) {
        return Converted::Batch(batch);
    }
    let original = cache.take_original(entry);
    drop(cache);
    let converted = match original.and_then(|original| original.into_batch(entry.first_offset, options)) {
        // Nobody else needs this batch, so the next original gets its memory while that is in the processor's cache.
        Some(batch) if fits(&batch) && partition.readers.load(Relaxed) == 1 => {
            partition.counters.converted_out.fetch_add(entry.facts.messages.into(), Relaxed);
            return Converted::Batch(batch);
        }
        Some(batch) => Converted::Batch(batch),
        None => to_batch(&entry.payload, offsets_of(entry), options),
    };
    if let Converted::Batch(batch) = &converted {
        keep(partition, entry, batch, options);
    }
    converted
}

/// Counts a conversion and offers its result to the cache.
fn keep(partition: &Partition, entry: &FetchedEntry, batch: &Bytes, options: &ReadOptions) {
    partition.counters.converted_out.fetch_add(entry.facts.messages.into(), Relaxed);
    // A prefix comes and goes with the subject.
    if options.value_prefix.is_some() {
        return;
    }
    let (key, readers) = (CacheKey::of(entry, options), partition.readers.load(Relaxed));
    partition.cache.lock().insert(key, batch, readers, since_start());
}

pub(super) fn offsets_of(entry: &FetchedEntry) -> OffsetRange {
    OffsetRange { first: entry.first_offset, count: entry.facts.messages }
}

/// Drops the entries after those that decompress to the limit of one, and returns the bytes that the others pass through
/// a codec.
pub(super) fn limit_work(entries: &mut Vec<FetchedEntry>, next_offset: &mut u64, options: &ReadOptions) -> usize {
    let mut total = 0;
    for (index, entry) in entries.iter().enumerate() {
        if total >= options.limit_bytes {
            *next_offset = entry.first_offset;
            entries.truncate(index);
            break;
        }
        total += codec_bytes(entry, options).unwrap_or(0);
    }
    total
}

fn codec_bytes(entry: &FetchedEntry, options: &ReadOptions) -> Option<usize> {
    let block = PayloadBlock::parse(entry.payload.clone()).ok()?;
    let metadata = MetadataPeek::parse(block.metadata().ok()?).ok()?;
    match metadata.compression {
        // The size in a chunk is that of its whole message, which is converted elsewhere.
        _ if entry.facts.chunk.is_some() && metadata.num_chunks_from_msg > Some(1) => None,
        CompressionType::None if is_as_produced(&entry.payload) => {
            (options.codec.is_some() || !options.reads_zstd).then_some(metadata.uncompressed_size_bytes as usize)
        }
        CompressionType::None => options.codec.map(|_| entry.payload.len()),
        _ => Some(metadata.uncompressed_size_bytes as usize),
    }
}

/// Returns the batch of a chunked message, given its last chunk. Like Pulsar's consumers, it gives nothing for a message
/// whose first chunks are gone.
pub(crate) async fn joined_batch(
    log: &mut LogHandle,
    last: &FetchedEntry,
    message: &ChunkedMessage,
    options: ReadOptions,
) -> Result<Option<Bytes>, FetchError> {
    let chunks = read_chunks(log, last, message.count(), options.limit_bytes, |entry| message.index_of(entry)).await?;
    let Some(chunks) = chunks else { return Ok(None) };
    let offset = last.first_offset;
    in_background(move || join_chunks(chunks, offset, &options)).await.ok_or(FetchError::Moved)
}
