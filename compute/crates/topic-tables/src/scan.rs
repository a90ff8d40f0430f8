//! A topic as DataFusion's table, and the reading of its partitions.

use std::collections::HashMap;
use std::fmt;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use client::{Client, Message, ReceiveError, Scan, ScanError, ScanOptions};
use datafusion::arrow::array::RecordBatch;
use datafusion::arrow::datatypes::SchemaRef;
use datafusion::catalog::{Session, TableProvider};
use datafusion::common::Result;
use datafusion::execution::memory_pool::{MemoryConsumer, MemoryReservation};
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::logical_expr::{Expr, TableProviderFilterPushDown, TableType};
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::streaming::{PartitionStream, StreamingTableExec};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use pulsar_proto::{MessageId, TopicName};

use crate::decode::{ChangeDecoder, Decoder, EventTables, Layout};
use crate::error::{ErrorKind, QueryError};
use crate::pushdown::Matching;
use crate::query::Progress;
use crate::rows::{self, Columns, PARTITION, PUBLISH_TIME, Rows};

/// What is in flight or buffered for each partition that is being read.
const BUFFER_BYTES: usize = 2 << 20;
/// The number of schema versions beyond which a reader forgets all its decoders.
const MAX_DECODERS: usize = 64;

/// How far back the newest change event is looked for, before the whole topic is read.
const RECENT_SECONDS: [u64; 3] = [10, 1_000, 100_000];

/// Which messages of a topic a table has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum View {
    /// Those of the log, and before them the older ones that only compaction has kept.
    All,
    /// The newest message of each key, unless it is a tombstone.
    Latest,
}

/// How a query for a range of publish times avoids reading the whole topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TimePushdown {
    /// The broker's index tells what can be skipped.
    Exact,
    /// The publish times of a partition are taken to be at most this far out of order.
    Margin(Duration),
    Off,
}

/// A topic with all its partitions.
#[derive(Clone)]
pub(crate) struct TopicTable {
    pub(crate) client: Client,
    pub(crate) topic: TopicName,
    pub(crate) view: View,
    pub(crate) columns: Arc<Columns>,
    pub(crate) time_pushdown: TimePushdown,
}

/// The partitions that one of DataFusion's parallel streams reads, one after the other.
#[derive(Debug)]
struct Share {
    request: Arc<Request>,
    partitions: Vec<TopicName>,
}

/// What a query needs of a table.
#[derive(Debug)]
struct Request {
    table: TopicTable,
    projection: Vec<usize>,
    schema: SchemaRef,
    /// The publish times at which reading starts and after which it stops, including the margin.
    from_ms: i64,
    to_ms: i64,
    /// The publish times for which the broker's index is asked instead.
    within_ms: Option<RangeInclusive<u64>>,
    limit: Option<usize>,
}

struct PartitionReader {
    request: Arc<Request>,
    progress: Arc<Progress>,
    batch_rows: usize,
    /// It is read before `scan`.
    kept: Option<Kept>,
    /// The last entry that `kept` has given. If it was trimmed meanwhile, `scan` may still have it too.
    last_kept: Option<Position>,
    /// `None` after the last entry.
    scan: Option<Scan>,
    /// The messages that are received, of which those from `next` on are not yet rows.
    messages: Vec<Message>,
    next: usize,
    /// By schema version. It is `None` if the version does not exist.
    decoders: HashMap<Option<i64>, Option<Decoder>>,
    rows: Rows,
    /// The memory for the messages of [`View::Latest`].
    memory: MemoryReservation,
}

/// The entries of a partition's compacted ledger that its log no longer has.
struct Kept {
    scan: Scan,
    /// The first entry of the log, unless that is empty.
    log_start: Option<Position>,
}

/// What a scan has received besides messages.
struct Entry {
    position: Position,
    /// Why the entry, or the rest of it, cannot be unpacked.
    unreadable: Option<(MessageId, String)>,
}

/// A ledger id and an entry id.
type Position = (i64, i64);

/// What a scan reads of a partition.
#[derive(Clone)]
enum Part {
    /// The log, as [`ScanOptions`] says for these publish times.
    Log { from_ms: Option<u64>, within_ms: Option<RangeInclusive<u64>> },
    /// The compacted ledger, and the log after that.
    Compacted,
}

const WHOLE_LOG: Part = Part::Log { from_ms: None, within_ms: None };

impl fmt::Debug for TopicTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TopicTable").field("topic", &self.topic).field("view", &self.view).finish_non_exhaustive()
    }
}

#[async_trait]
impl TableProvider for TopicTable {
    fn schema(&self) -> SchemaRef {
        self.columns.schema.clone()
    }

    fn table_type(&self) -> TableType {
        TableType::Base
    }

    fn supports_filters_pushdown(&self, filters: &[&Expr]) -> Result<Vec<TableProviderFilterPushDown>> {
        let support = |filter: &&Expr| match filter
            .column_refs()
            .iter()
            .any(|column| column.name == PARTITION || column.name == PUBLISH_TIME)
        {
            true => TableProviderFilterPushDown::Inexact,
            false => TableProviderFilterPushDown::Unsupported,
        };
        Ok(filters.iter().map(support).collect())
    }

    async fn scan(
        &self,
        state: &dyn Session,
        projection: Option<&Vec<usize>>,
        filters: &[Expr],
        limit: Option<usize>,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        let projection = projection.cloned().unwrap_or_else(|| (0..self.columns.schema.fields().len()).collect());
        let schema = Arc::new(self.columns.schema.project(&projection)?);
        let (from, to) = Matching::of(PUBLISH_TIME, filters).bounds();
        let (from_ms, to_ms, within_ms) = match self.time_pushdown {
            TimePushdown::Margin(margin) if self.view == View::All => {
                let margin_ms = i64::try_from(margin.as_millis()).unwrap_or(i64::MAX);
                (from.saturating_sub(margin_ms), to.saturating_add(margin_ms), None)
            }
            // To the broker, a time before 1970 is 0.
            TimePushdown::Exact if self.view == View::All && (from > 0 || to < i64::MAX) => {
                (i64::MIN, i64::MAX, Some(from.max(0).cast_unsigned()..=to.max(0).cast_unsigned()))
            }
            TimePushdown::Exact | TimePushdown::Margin(_) | TimePushdown::Off => (i64::MIN, i64::MAX, None),
        };
        let wanted = Matching::of(PARTITION, filters);
        let mut partitions = self.partitions().await?;
        partitions.retain(|name| wanted.contains(name.partition_index().map_or(-1, i64::from)));
        let request =
            Request { table: self.clone(), projection, schema: schema.clone(), from_ms, to_ms, within_ms, limit };
        let request = Arc::new(request);
        let count = partitions.len().min(state.config().target_partitions()).max(1);
        let share = |index| {
            let partitions = partitions.iter().skip(index).step_by(count).cloned().collect();
            Arc::new(Share { request: request.clone(), partitions }) as Arc<dyn PartitionStream>
        };
        Ok(Arc::new(StreamingTableExec::try_new(schema, (0..count).map(share).collect(), None, [], false, limit)?))
    }
}

impl TopicTable {
    /// Returns the columns of the newest change event, which must be of the table `only` if that is given. A truncation
    /// that lacks their types counts only if there is no other event.
    pub(crate) async fn change_columns(&self, only: Option<&str>) -> Result<Columns, QueryError> {
        let (mut tables, mut messages) = (EventTables::new(only), Vec::new());
        let (now_ms, mut untyped) = (chrono::Utc::now().timestamp_millis().cast_unsigned(), None);
        let recent =
            RECENT_SECONDS.map(|seconds| Part::Log { from_ms: now_ms.checked_sub(1000 * seconds), within_ms: None });
        for part in recent.into_iter().chain([WHOLE_LOG, Part::Compacted]) {
            let mut lasts = Vec::new();
            for partition in self.partitions().await? {
                let (mut scan, mut last) = (self.open(&partition, part.clone(), BUFFER_BYTES).await?, None);
                loop {
                    match scan.next_entry(&mut messages).await {
                        Ok(false) => break,
                        Ok(true) | Err(ScanError::Receive(ReceiveError::Unreadable { .. })) => {}
                        Err(error) => return Err(error.into()),
                    }
                    for message in messages.iter().rev() {
                        let Some(table) = tables.of(message).filter(|_| !tables.skips(message)) else { continue };
                        if table.lacks_types(&message.payload) {
                            untyped = Some(table);
                            continue;
                        }
                        last = Some((message.publish_time_ms(), table));
                        break;
                    }
                }
                lasts.extend(last);
            }
            // The order of a partition is the broker's. Only between partitions is there nothing but the producer's clock.
            if let Some((_, newest)) = lasts.into_iter().max_by_key(|(time_ms, _)| *time_ms) {
                return Ok(Columns::of_changes(ChangeDecoder { tables, newest }));
            }
        }
        if let Some(newest) = untyped {
            return Ok(Columns::of_changes(ChangeDecoder { tables, newest }));
        }
        let of = only.map(|table| format!(" of the table {table}")).unwrap_or_default();
        let message = format!("{} has no change event{of} with the property hulse.types", self.topic);
        Err(QueryError::new(ErrorKind::Other, message))
    }

    async fn open(&self, partition: &TopicName, part: Part, buffer_bytes: usize) -> Result<Scan, QueryError> {
        let read_compacted = matches!(part, Part::Compacted);
        let (published_from_ms, published_within_ms) = match part {
            Part::Log { from_ms, within_ms } => (from_ms, within_ms),
            Part::Compacted => (None, None),
        };
        let name = "hulse-sql".to_owned();
        let options = ScanOptions { name, published_from_ms, published_within_ms, read_compacted, buffer_bytes };
        Ok(self.client.scan(partition.as_str(), options).await?)
    }

    /// Returns `None` unless compaction has kept entries that are older than the log. The protocol tells that only by the
    /// first entries of both.
    async fn kept(&self, partition: &TopicName) -> Result<Option<Kept>, QueryError> {
        // The segments of a scalable topic have no common order of ids.
        if self.view != View::All || partition.is_scalable() {
            return Ok(None);
        }
        let first = async |part| next_entry(&mut self.open(partition, part, 1).await?, &mut Vec::new()).await;
        let (compacted, log) = tokio::try_join!(first(Part::Compacted), first(WHOLE_LOG))?;
        let log_start = log.map(|entry| entry.position);
        if !compacted.is_some_and(|entry| entry.precedes(log_start)) {
            return Ok(None);
        }
        Ok(Some(Kept { scan: self.open(partition, Part::Compacted, BUFFER_BYTES).await?, log_start }))
    }

    /// Asks each time, because a prepared statement may be older than some partitions.
    async fn partitions(&self) -> Result<Vec<TopicName>, QueryError> {
        match self.client.parts_to_scan(&self.topic).await? {
            None => Err(QueryError::new(ErrorKind::UnknownTable, format!("{} no longer exists", self.topic))),
            Some(parts) => Ok(parts),
        }
    }
}

impl PartitionStream for Share {
    fn schema(&self) -> &SchemaRef {
        &self.request.schema
    }

    fn execute(&self, context: Arc<TaskContext>) -> SendableRecordBatchStream {
        let request = self.request.clone();
        let batches = stream::iter(self.partitions.clone())
            .then(move |partition| PartitionReader::open(request.clone(), partition, context.clone()))
            .map_ok(|reader| stream::try_unfold(reader, PartitionReader::next_batch))
            .try_flatten();
        Box::pin(RecordBatchStreamAdapter::new(self.request.schema.clone(), batches))
    }
}

impl PartitionReader {
    async fn open(request: Arc<Request>, partition: TopicName, context: Arc<TaskContext>) -> Result<Self> {
        let table = &request.table;
        let from_ms = (request.from_ms > 0).then_some(request.from_ms.cast_unsigned());
        let part = match table.view {
            View::All => Part::Log { from_ms, within_ms: request.within_ms.clone() },
            View::Latest => Part::Compacted,
        };
        // In this order, an entry that is trimmed in between is not missed by both.
        let scan = table.open(&partition, part, BUFFER_BYTES).await?;
        let kept = table.kept(&partition).await?;
        let config = context.session_config();
        let mut reader = PartitionReader {
            progress: config.get_extension().expect("each query sets its progress"),
            batch_rows: config.batch_size().min(request.limit.unwrap_or(usize::MAX)).max(1),
            kept,
            last_kept: None,
            scan: Some(scan),
            messages: Vec::new(),
            next: 0,
            decoders: HashMap::new(),
            rows: table.columns.rows(&request.projection, partition)?,
            memory: MemoryConsumer::new("latest messages").register(context.memory_pool()),
            request,
        };
        if reader.request.table.view == View::Latest {
            reader.keep_latest().await?;
        }
        Ok(reader)
    }

    async fn next_batch(mut self) -> Result<Option<(RecordBatch, Self)>> {
        while !self.rows.is_full(self.batch_rows) && (self.next < self.messages.len() || self.receive().await?) {
            let Some(version) = self.messages.get(self.next).map(|message| message.schema_version) else { continue };
            if self.rows.decodes() && !self.decoders.contains_key(&version) {
                self.add_decoder(version).await?;
            }
            let decoder = self.decoders.get(&version).and_then(Option::as_ref);
            let decoder = decoder.ok_or("the message's schema version does not exist");
            for message in self.messages[self.next..].iter().take_while(|message| message.schema_version == version) {
                self.rows.push(message, decoder);
                self.next += 1;
                if self.rows.is_full(self.batch_rows) {
                    break;
                }
            }
        }
        if self.rows.len() == 0 { Ok(None) } else { Ok(Some((self.rows.finish()?, self))) }
    }

    /// Replaces `messages` with those of the next entry, which may be none. Returns `false` at the end.
    async fn receive(&mut self) -> Result<bool, QueryError> {
        self.next = 0;
        let Some(entry) = self.next_entry().await? else {
            self.scan = None;
            self.messages.clear();
            return Ok(false);
        };
        if let Some((id, reason)) = entry.unreadable {
            self.rows.push_unreadable(id, &reason);
        }
        self.progress.add(self.messages.len(), self.messages.iter().map(rows::size).sum())?;
        Ok(true)
    }

    async fn next_entry(&mut self) -> Result<Option<Entry>, QueryError> {
        if let Some(kept) = &mut self.kept {
            match next_entry(&mut kept.scan, &mut self.messages).await? {
                Some(entry) if entry.precedes(kept.log_start) => {
                    self.last_kept = Some(entry.position);
                    return Ok(Some(entry));
                }
                _ => self.kept = None,
            }
        }
        let Some(scan) = &mut self.scan else { return Ok(None) };
        while let Some(entry) = next_entry(scan, &mut self.messages).await? {
            let is_late = |message: &Message| message.publish_time_ms().cast_signed() > self.request.to_ms;
            if self.messages.first().is_some_and(is_late) {
                scan.skip_later();
            } else if Some(entry.position) > self.last_kept {
                return Ok(Some(entry));
            }
        }
        Ok(None)
    }

    /// Reads the whole partition, and leaves the newest message of each key in `messages`. The broker's compacted
    /// ledger only shortens this: the messages after it are not compacted.
    async fn keep_latest(&mut self) -> Result<()> {
        let footprint = |message: &Message| 2 * size_of::<Message>() + rows::size(message) + 256;
        let mut latest: HashMap<String, Message> = HashMap::new();
        while self.receive().await? {
            for mut message in self.messages.drain(..) {
                let Some(key) = message.key.clone() else { continue };
                if let Some(older) = latest.remove(&key) {
                    self.memory.shrink(footprint(&older));
                }
                if !message.is_null && !message.payload.is_empty() {
                    self.memory.try_grow(footprint(&message))?;
                    // These are slices that would keep a whole read buffer alive.
                    message.payload = Bytes::copy_from_slice(&message.payload);
                    message.ordering_key = None;
                    latest.insert(key, message);
                }
            }
        }
        self.messages = latest.into_values().collect();
        self.messages.sort_unstable_by_key(Message::id);
        Ok(())
    }

    /// A message without a version is decoded with the newest schema, as Pulsar's clients do.
    async fn add_decoder(&mut self, version: Option<i64>) -> Result<(), QueryError> {
        let table = &self.request.table;
        let newest = &table.columns.layout;
        let decoder = match version.filter(|_| !newest.is_bytes()) {
            None => Some(newest.decoder(newest)),
            Some(version) => {
                let written = table.client.schema(table.topic.as_str(), Some(version)).await?;
                written.map(|schema| newest.decoder(&Layout::new(Some(&schema))))
            }
        };
        if self.decoders.len() == MAX_DECODERS {
            self.decoders.clear();
        }
        self.decoders.insert(version, decoder);
        Ok(())
    }
}

impl Entry {
    fn precedes(&self, log_start: Option<Position>) -> bool {
        log_start.is_none_or(|start| self.position < start)
    }
}

/// Replaces `messages` with those of the next entry that has any or is unreadable. Returns `None` at the end.
async fn next_entry(scan: &mut Scan, messages: &mut Vec<Message>) -> Result<Option<Entry>, QueryError> {
    loop {
        let (id, reason) = match (scan.next_entry(messages).await, messages.first()) {
            (Ok(false), _) => return Ok(None),
            (Ok(true), None) => continue,
            (Ok(true), Some(first)) => (first.id().id(), None),
            (Err(ScanError::Receive(ReceiveError::Unreadable { id, reason, .. })), _) => (id, Some(reason)),
            (Err(error), _) => return Err(error.into()),
        };
        let unreadable = reason.map(|reason| (id, reason));
        return Ok(Some(Entry { position: (id.ledger_id, id.entry_id), unreadable }));
    }
}
