//! The requests about the offsets of partitions: ListOffsets, OffsetForLeaderEpoch, DeleteRecords and
//! DescribeProducers.

use std::sync::Arc;
use std::time::Duration;

use authorization::{Permission, TopicOperation};
use broker::api::log_configs::has_cleanup_policy;
use broker::api::{FetchError, IsolationLevel, LogEnds, Resource, TopicName, policies_keep_offsets};
use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, StreamExt as _};
use kafka_protocol::messages::delete_records_response::{DeleteRecordsPartitionResult, DeleteRecordsTopicResult};
use kafka_protocol::messages::describe_producers_response::{PartitionResponse, ProducerState, TopicResponse};
use kafka_protocol::messages::list_offsets_response::{ListOffsetsPartitionResponse, ListOffsetsTopicResponse};
use kafka_protocol::messages::offset_for_leader_epoch_response::{EpochEndOffset, OffsetForLeaderTopicResult};
use kafka_protocol::messages::{
    DeleteRecordsRequest, DeleteRecordsResponse, DescribeProducersRequest, DescribeProducersResponse,
    ListOffsetsRequest, ListOffsetsResponse, OffsetForLeaderEpochRequest, OffsetForLeaderEpochResponse,
};
use kafka_protocol::protocol::StrBytes;
use runtime::{HashMap, HashSet};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

use super::fetch::isolation;
use super::reading::{OpenLog, open_refusal};
use super::time_search::{Found, Wanted, search};
use crate::catalog::Topic;
use crate::context::{CONSUME, DESCRIBE};
use crate::{Code, Cx, Refusal};

/// The timestamps of ListOffsets that stand for something else.
const LATEST: i64 = -1;
const EARLIEST: i64 = -2;
const MAX_TIMESTAMP: i64 = -3;
const EARLIEST_LOCAL: i64 = -4;
const LATEST_TIERED: i64 = -5;

/// The partitions of a request that are worked on at the same time. A search by time holds one read for each.
const MAX_CONCURRENT: usize = 8;

/// The same for the partitions of ListOffsets while they are not opened.
const MAX_CONCURRENT_CLOSED: usize = 64;

/// How long a request for offsets waits for trimming, which needs the metadata store.
const PREPARATION_WAIT: Duration = Duration::from_secs(5);

const TRIM: Permission = Permission::Topic(TopicOperation::TrimTopic);

pub(super) async fn list_offsets(cx: Cx, request: ListOffsetsRequest) -> ListOffsetsResponse {
    let (isolation, deadline) = (isolation(request.isolation_level), deadline(&cx));
    let prepared_by = Instant::now() + PREPARATION_WAIT.min(cx.shared.settings.request_timeout / 4);
    let (cx, turns) = (&cx, &Semaphore::new(MAX_CONCURRENT));
    let mut asked = Vec::new();
    for topic in &request.topics {
        asked.extend(topic.partitions.iter().map(|one| (topic.name.clone(), one.partition_index, one.timestamp)));
    }
    let answers = answer_all(asked, MAX_CONCURRENT_CLOSED, |(name, index, timestamp)| {
        Box::pin(async move {
            let found = within(deadline, async {
                let (topic, name) = resolve(cx, &name, index, DESCRIBE).await?;
                cx.broker().owners().prove_no_former_owner(&name).await?;
                if let Some(offset) = closed_offset(cx, &name, timestamp).await {
                    return Ok(Some(Found { offset, timestamp_ms: -1 }));
                }
                let _turn = turns.acquire().await;
                let mut open = Box::pin(open_resolved(cx, &topic, name, index)).await?;
                let found = Box::pin(find(cx, &mut open, timestamp, isolation, prepared_by)).await;
                found.map_err(|error| open.refusal(&error))
            });
            let answer = ListOffsetsPartitionResponse::default().with_partition_index(index);
            match found.await {
                Ok(Some(found)) => answer
                    .with_offset(found.offset as i64)
                    .with_timestamp(found.timestamp_ms)
                    .with_leader_epoch(if cx.version >= 4 { cx.shared.leader_epoch.get() } else { -1 }),
                Ok(None) => answer,
                Err(refusal) => answer.with_error_code(refusal.code()),
            }
        })
    });
    let mut answers = answers.await.into_iter();
    let topics = request.topics.iter().map(|topic| {
        let partitions = answers.by_ref().take(topic.partitions.len()).collect();
        ListOffsetsTopicResponse::default().with_name(topic.name.clone()).with_partitions(partitions)
    });
    ListOffsetsResponse::default().with_topics(topics.collect())
}

/// Returns the start or the end of a partition that is closed, if its record proves it.
async fn closed_offset(cx: &Cx, partition: &TopicName, timestamp: i64) -> Option<u64> {
    match timestamp {
        LATEST => Some(closed_ends(cx, partition).await?.end),
        EARLIEST | EARLIEST_LOCAL => closed_ends(cx, partition).await?.unexpired_start,
        _ => None,
    }
}

async fn closed_ends(cx: &Cx, partition: &TopicName) -> Option<LogEnds> {
    let ends = cx.broker().closed_topics().ends(partition).await?;
    cx.shared.leader_epoch.observe(ends.history.last_epoch());
    Some(ends)
}

async fn find(
    cx: &Cx,
    open: &mut OpenLog,
    timestamp: i64,
    isolation: IsolationLevel,
    prepared_by: Instant,
) -> Result<Option<Found>, FetchError> {
    let untimed = |offset| Ok(Some(Found { offset, timestamp_ms: -1 }));
    let end = open.log.offsets()?.limit(isolation);
    match timestamp {
        LATEST => return untimed(end),
        // Offloaded ledgers are read like all others, so every offset counts as local.
        LATEST_TIERED => return Ok(None),
        _ => {}
    }
    // A partition that has just been loaded is trimmed within a second. A consumer that was given the start before that
    // would be out of range, and by default skip to the end. If trimming fails, the start stays.
    if Instant::now() < prepared_by {
        let _ = timeout_at(prepared_by, Box::pin(cx.broker().log_rules().apply_retention(&open.partition.name))).await;
    }
    let start = match open.log.earliest().await {
        Err(FetchError::Unindexed(_)) if cx.shared.settings.records.skips_messages_without_index => {
            open.log.offsets()?.start
        }
        start => start?,
    };
    match timestamp {
        EARLIEST | EARLIEST_LOCAL => untimed(start),
        MAX_TIMESTAMP => search(cx, &open.partition, start..end, Wanted::Latest).await,
        time_ms => search(cx, &open.partition, start..end, Wanted::FirstFrom(time_ms)).await,
    }
}

/// Returns the offset of the first record of a partition whose timestamp is at least `time_ms`, or else the end.
pub(crate) async fn first_offset_from(cx: &Cx, topic: &Arc<Topic>, index: i32, time_ms: i64) -> Result<u64, Refusal> {
    let mut open = open_resolved(cx, topic, topic.partition(index)?, index).await?;
    let end = open.log.offsets().map_err(|error| open.refusal(&error))?.end;
    let found = find(cx, &mut open, time_ms.max(0), IsolationLevel::ReadUncommitted, Instant::now()).await;
    Ok(found.map_err(|error| open.refusal(&error))?.map_or(end, |found| found.offset))
}

/// An epoch ends where the log may have been truncated since, or else where the log ends.
pub(super) async fn offset_for_leader_epoch(
    cx: Cx,
    request: OffsetForLeaderEpochRequest,
) -> OffsetForLeaderEpochResponse {
    let deadline = deadline(&cx);
    let mut response = OffsetForLeaderEpochResponse::default();
    for topic in request.topics {
        let (cx, name) = (&cx, &topic.topic);
        let partitions = for_each(topic.partitions, |partition| {
            Box::pin(async move {
                let answer = EpochEndOffset::default().with_partition(partition.partition);
                let end = within(deadline, async {
                    let (topic, name) = resolve(cx, name, partition.partition, DESCRIBE).await?;
                    cx.broker().owners().prove_no_former_owner(&name).await?;
                    if let Some(ends) = closed_ends(cx, &name).await {
                        return Ok(ends.history.end_of(partition.leader_epoch).unwrap_or(ends.end));
                    }
                    let open = open_resolved(cx, &topic, name, partition.partition).await?;
                    let offsets = open.log.offsets().map_err(|error| open.refusal(&error))?;
                    Ok(open.log.history().end_of(partition.leader_epoch).unwrap_or(offsets.end))
                });
                match end.await {
                    Ok(end) => answer.with_leader_epoch(partition.leader_epoch).with_end_offset(end as i64),
                    Err(refusal) => answer.with_error_code(refusal.code()),
                }
            })
        });
        let partitions = partitions.await;
        response.topics.push(OffsetForLeaderTopicResult::default().with_topic(topic.topic).with_partitions(partitions));
    }
    response
}

pub(super) async fn delete_records(cx: Cx, request: DeleteRecordsRequest) -> DeleteRecordsResponse {
    let deadline = deadline(&cx);
    let mut response = DeleteRecordsResponse::default();
    for topic in request.topics {
        let (cx, name) = (&cx, &topic.name);
        let partitions = for_each(topic.partitions, |partition| {
            Box::pin(async move {
                let answer = DeleteRecordsPartitionResult::default().with_partition_index(partition.partition_index);
                let mut audit = cx.audit_topic("DeleteRecords", name);
                audit.path += &format!("?partition={}&before={}", partition.partition_index, partition.offset);
                match audit.end(within(deadline, delete(cx, name, partition.partition_index, partition.offset)).await) {
                    Ok(start) => answer.with_low_watermark(start as i64),
                    Err(refusal) => answer.with_low_watermark(-1).with_error_code(refusal.code()),
                }
            })
        });
        let partitions = partitions.await;
        response.topics.push(DeleteRecordsTopicResult::default().with_name(topic.name).with_partitions(partitions));
    }
    response
}

async fn delete(cx: &Cx, name: &StrBytes, index: i32, offset: i64) -> Result<u64, Refusal> {
    let topic = cx.topic_for(name, TRIM).await?;
    if topic.is_internal() {
        return Err(Refusal::new(Code::InvalidTopicException, "the records of an internal topic cannot be deleted"));
    }
    let mut open = open(cx, name, index, TRIM).await?;
    if topic.config.is_compacted && !has_cleanup_policy(&topic.log.configs, "delete") {
        return Err(Refusal::new(Code::PolicyViolation, "the topic's cleanup.policy does not include delete"));
    }
    let offsets = open.log.offsets().map_err(|error| open.refusal(&error))?;
    // Any other negative offset is out of range as a large one is.
    let mut offset = if offset == LATEST { offsets.end } else { offset as u64 };
    if topic.config.split_above_bytes.is_some() && offset <= offsets.end {
        offset = open.first_needed(&cx.shared, offset).await.map_err(|error| open.refusal(&error))?;
    }
    let start = open.log.delete_before(offset).await;
    start.map_err(|error| open.refusal(&error))
}

pub(super) async fn describe_producers(cx: Cx, request: DescribeProducersRequest) -> DescribeProducersResponse {
    let deadline = deadline(&cx);
    let (mut response, mut seen) = (DescribeProducersResponse::default(), HashMap::<_, HashSet<i32>>::default());
    for mut topic in request.topics {
        // A partition that is named many times must not multiply its producers.
        let seen = seen.entry(topic.name.clone()).or_default();
        topic.partition_indexes.retain(|index| seen.insert(*index));
        let (cx, name) = (&cx, &topic.name);
        let partitions = for_each(topic.partition_indexes, |index| {
            Box::pin(async move {
                let answer = PartitionResponse::default().with_partition_index(index);
                let producers = within(deadline, async {
                    let open = open(cx, name, index, CONSUME).await?;
                    open.log.producers().await.map_err(|error| open.refusal(&error))
                });
                match producers.await {
                    Ok(producers) => answer.with_active_producers(producers.iter().map(describe).collect()),
                    Err(refusal) => answer.with_error_code(refusal.code()).with_error_message(refusal.text()),
                }
            })
        });
        let partitions = partitions.await;
        response.topics.push(TopicResponse::default().with_name(topic.name).with_partitions(partitions));
    }
    response
}

fn describe(producer: &broker::api::ProducerState) -> ProducerState {
    ProducerState::default()
        .with_producer_id((producer.producer as i64).into())
        .with_producer_epoch(producer.epoch.into())
        .with_last_sequence(producer.last_sequence as i32)
        .with_last_timestamp(producer.last_ms as i64)
        .with_coordinator_epoch(-1)
}

/// Opens a partition on whose topic the client has `permission`. The caller must give it no message.
async fn open(cx: &Cx, name: &StrBytes, index: i32, permission: Permission) -> Result<OpenLog, Refusal> {
    let (topic, name) = resolve(cx, name, index, permission).await?;
    open_resolved(cx, &topic, name, index).await
}

/// Returns a topic on which the client has `permission`, and the name of its partition.
async fn resolve(
    cx: &Cx,
    name: &StrBytes,
    index: i32,
    permission: Permission,
) -> Result<(Arc<Topic>, TopicName), Refusal> {
    let topic = cx.topic_for(name, permission).await?;
    cx.authorize(permission, Resource::Topic(&topic.name), Code::TopicAuthorizationFailed).await?;
    let name = topic.partition(index)?;
    Ok((topic, name))
}

async fn open_resolved(cx: &Cx, topic: &Arc<Topic>, name: TopicName, index: i32) -> Result<OpenLog, Refusal> {
    let session = cx.broker().internal_session();
    // Otherwise the topic stores that its offsets must be kept, which takes a write.
    let are_kept = cx.broker().effective_policies(&name).await.is_ok_and(|all| policies_keep_offsets(&all));
    let log = if are_kept { session.inspect_log(&name).await } else { session.open_log(&name).await };
    let log = log.map_err(|error| open_refusal(error.into()))?;
    Ok(OpenLog::new(cx, log, cx.shared.areas.records.partitions.get(cx, topic, name, index)))
}

/// Answers the partitions of a topic, several at a time, in their order.
async fn for_each<'a, T, A>(partitions: Vec<T>, answer: impl FnMut(T) -> BoxFuture<'a, A>) -> Vec<A> {
    answer_all(partitions, MAX_CONCURRENT, answer).await
}

async fn answer_all<'a, T, A>(partitions: Vec<T>, limit: usize, answer: impl FnMut(T) -> BoxFuture<'a, A>) -> Vec<A> {
    futures_util::stream::iter(partitions).map(answer).buffered(limit).collect().await
}

/// Returns the time at which a request is answered with what there is. Clients still wait then.
fn deadline(cx: &Cx) -> Instant {
    Instant::now() + (cx.shared.settings.request_timeout / 2).max(Duration::from_secs(1))
}

/// Asks the client to try again if the work is late. A search by time goes on meanwhile.
fn within<T>(
    deadline: Instant,
    work: impl Future<Output = Result<T, Refusal>>,
) -> impl Future<Output = Result<T, Refusal>> {
    let late = |_| Err(Refusal::new(Code::NotLeaderOrFollower, "the partition did not answer in time"));
    timeout_at(deadline, work).map(move |result| result.unwrap_or_else(late))
}
