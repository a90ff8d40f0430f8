//! The *start offset* of a group on one partition, which is its oldest unfinished record. Only the partition's owner can
//! read or move it, so the coordinator asks that broker.

use std::sync::Arc;

use authorization::Caller;
use broker::api::{BrokerErrorKind, FetchError, LogHandle, ResetTo, TopicName};
use broker::readable::{self, Reader};
use network::Question;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::config::GroupConfig;
use crate::inspection::INSPECTOR;
use crate::{Code, Cx, Refusal, Shared, Topic};

/// No REST route has these verbs. The broker that asks has checked the permission.
pub(crate) const MEASURE: &str = "share-start";
pub(crate) const MOVE: &str = "move-share-start";

/// How far a group has come on a partition.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Start {
    pub(super) offset: u64,
    /// The records that the group has yet to finish. It is an estimate if they are many, and some later ones are finished.
    pub(super) lag: u64,
}

/// A group on one partition.
#[derive(Clone, Copy)]
pub(super) struct Place<'a> {
    pub(super) group: &'a str,
    pub(super) topic: &'a Arc<Topic>,
    pub(super) index: i32,
}

impl Place<'_> {
    /// Returns `None` if the group has no subscription on the partition.
    pub(super) async fn measure(self, cx: &Cx, config: &GroupConfig) -> Result<Option<Start>, Refusal> {
        let question = self.question(MEASURE)?.with("uncommitted", config.reads_uncommitted);
        let [start] = self.ask(cx, &question).await?;
        Ok(start)
    }

    /// Makes the group get the records from `offset` on, and none before it. That is durable on return.
    pub(super) async fn move_to(self, cx: &Cx, offset: u64) -> Result<(), Refusal> {
        self.ask::<Value>(cx, &self.question(MOVE)?.with("offset", offset)).await.map(drop)
    }

    fn question(self, verb: &str) -> Result<Question, Refusal> {
        let question = Question::new(INSPECTOR, verb, &Caller::default()).with("group", self.group);
        Ok(question.with("topic", self.topic.partition(self.index)?).with("id", self.topic.id))
    }

    async fn ask<T: DeserializeOwned>(self, cx: &Cx, question: &Question) -> Result<T, Refusal> {
        Ok(cx.shared.network.inspect_owner(&self.topic.partition(self.index)?, question).await?)
    }
}

/// Answers [`MEASURE`] with a list of one [`Start`] or null.
pub(crate) async fn answer_measure(shared: &Arc<Shared>, question: &Question) -> Result<Value, Refusal> {
    let partition = partition_of(shared, question).await?;
    let group = question.required("group")?;
    if !has_subscription(shared, &partition, group).await? {
        return Ok(json!([null]));
    }
    let mut log = open(shared, &partition).await?;
    // The end is read first, so that a record that arrives meanwhile is not reported as finished.
    let offsets = log.offsets().map_err(unavailable)?;
    let collector = shared.broker.stats_collector();
    let mut figures = collector.figures_by_name(vec![partition.clone()]).await;
    figures.iter_mut().for_each(|one| one.backlogs.retain(|backlog| *backlog.subscription == *group));
    collector.count_backlogs(&mut figures).await;
    let estimate =
        figures.first().and_then(|one| one.backlogs.first()).ok_or_else(|| unavailable(FetchError::Moved))?;

    let isolation = GroupConfig::isolation(question.text("uncommitted") == Some("true"));
    let reader = Reader { topic: &partition, subscription: group, isolation, from_index: offsets.start };
    let counted = readable::count(&shared.broker, &mut log, reader, estimate.entries).await?;
    let limit = offsets.limit(isolation).max(offsets.start);
    let in_log = counted.first_index.unwrap_or(limit);
    let lag = counted.messages.unwrap_or(estimate.messages.min(limit.saturating_sub(in_log)));
    // Only the group's window knows the records that are left in the compacted ledger alone.
    let (first, compacted) = shared.areas.share_groups.partitions.unfinished(&partition, group, offsets.start..in_log);
    Ok(json!([Start { offset: first.unwrap_or(in_log), lag: lag + compacted }]))
}

/// Answers [`MOVE`].
pub(crate) async fn answer_move(shared: &Arc<Shared>, question: &Question) -> Result<Value, Refusal> {
    let partition = partition_of(shared, question).await?;
    let offset = question.number("offset")?.ok_or_else(|| Question::invalid("offset", "an offset"))?;
    let group = question.required("group")?;
    let target = target_of(shared, &partition, offset).await?;
    create(shared, &partition, group, target).await?;
    shared.broker.reset_cursor(&partition, group, target).await?;
    Ok(json!({}))
}

/// Gives a group that has no subscription on a partition of this broker one that begins with the first record whose
/// timestamp is at least `time_ms`, or else at the end.
pub(super) async fn begin_at_time(cx: &Cx, place: Place<'_>, time_ms: i64) -> Result<(), Refusal> {
    let partition = place.topic.partition(place.index)?;
    if has_subscription(&cx.shared, &partition, place.group).await? {
        return Ok(());
    }
    let offset = crate::records::first_offset_from(cx, place.topic, place.index, time_ms).await?;
    let target = target_of(&cx.shared, &partition, offset).await?;
    if create(&cx.shared, &partition, place.group, target).await? {
        // Only a reset can go into a batch, or into the compacted ledger.
        cx.broker().reset_cursor(&partition, place.group, target).await?;
    }
    Ok(())
}

/// Returns the partition of a question, unless its topic has been deleted since the coordinator has looked it up.
async fn partition_of(shared: &Arc<Shared>, question: &Question) -> Result<TopicName, Refusal> {
    let partition = question.topic("topic")?;
    if shared.current_topic(&partition.partitioned_topic()).await?.id.to_string() != question.required("id")? {
        return Err(Refusal::new(Code::UnknownTopicOrPartition, "the topic has been deleted"));
    }
    Ok(partition)
}

/// Returns the first record from `offset` on that the log has, or else the end of the log.
async fn target_of(shared: &Shared, partition: &TopicName, offset: u64) -> Result<ResetTo, Refusal> {
    let mut log = open(shared, partition).await?;
    // `Position::LATEST` would also pass the records that arrive before the reset.
    let (end, last) = log.replication().await.map_err(unavailable)?.end;
    // The topic publishes its offsets before it answers this. They end earlier only if some have just been skipped.
    let start = log.earliest().await.map_err(unavailable)?;
    let end = end.min(log.offsets().map_err(unavailable)?.end);
    let mut offset = offset.max(start);
    while offset < end {
        let fetched = broker::api::search_from(&mut log, offset).await.map_err(unavailable)?;
        if let Some(entry) = fetched.entries.first() {
            let batch_index = i32::try_from(offset.saturating_sub(entry.first_offset)).unwrap_or(0);
            return Ok(ResetTo { position: entry.position, batch_index, excluded: false });
        }
        offset = fetched.next_offset;
    }
    Ok(ResetTo { position: last.next_entry(), batch_index: -1, excluded: false })
}

/// Returns false if the subscription exists.
async fn create(shared: &Shared, partition: &TopicName, group: &str, at: ResetTo) -> Result<bool, Refusal> {
    shared.broker.check_subscription_name(partition, group).await?;
    match shared.broker.create_subscription(partition, group, at.position).await {
        Err(error) if error.kind == BrokerErrorKind::AlreadyExists => Ok(false),
        created => Ok(created.map(|()| true)?),
    }
}

async fn open(shared: &Shared, partition: &TopicName) -> Result<LogHandle, Refusal> {
    let mut log = shared.broker.internal_session().inspect_log(partition).await?.without_expired();
    // This only refreshes the start. The end is known even if the oldest entry cannot be read.
    let _ = log.earliest().await;
    Ok(log)
}

async fn has_subscription(shared: &Shared, partition: &TopicName, name: &str) -> Result<bool, Refusal> {
    match shared.broker.subscriptions(partition).await {
        Err(error) if error.kind == BrokerErrorKind::TopicNotFound => Ok(false),
        names => Ok(names?.iter().any(|other| other == name)),
    }
}

fn unavailable(error: FetchError) -> Refusal {
    Refusal::new(Code::NotLeaderOrFollower, error.to_string())
}
