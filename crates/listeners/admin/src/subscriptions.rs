//! Endpoints for subscriptions, their cursor positions, and access to individual messages.

mod holders;

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::time::Duration;

use authorization::{Caller, Permission, TopicOperation as Do};
use axum::Extension;
use axum::body::Bytes;
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use broker::api::{Expiry, LastMessageId, Position, ResetTo, Resource, SubscriptionStart, TopicName};
use broker::skipping::{self, InsideBatch};
use broker::stats::{LedgerStats, StatsDetail, SubscriptionStats, TopicInternalStats};
use broker::{BrokerError, BrokerErrorKind};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::audit::Unaudited;
use crate::path::{ServedTopic, Subscription, Topic};
use crate::permission_checks::{Routes, delete, get, post, put, require};
use crate::reply::{self, Answer, ForceQuery, Refusal};
use crate::request::{Body, DeletionReason, Meant};
use crate::scalable::classic::{self, IsScalable};
use crate::{Admin, producing, stored_message};

const MAX_PAGE_MESSAGES: u16 = 100;

pub(crate) fn routes() -> Routes {
    let topic = "/{tenant}/{namespace}/{topic}";
    let of_topic = |rest: &str| format!("{topic}/{rest}");
    let subscription = |rest: &str| format!("{topic}/subscription/{{subscription}}{rest}");
    let (expiry, peeking) = (Permission::Topic(Do::ExpireMessages), Permission::Topic(Do::PeekMessages));
    Routes::new()
        .route(&of_topic("subscriptions"), get(Permission::Topic(Do::GetSubscriptions), list))
        .route(&of_topic("holders"), get(Permission::Topic(Do::GetStats), holders::list))
        .route(&of_topic("all_subscription/expireMessages/{number}"), post(expiry, expire_all))
        .route(
            &subscription(""),
            put(Permission::Topic(Do::Subscribe), create).delete(Permission::Topic(Do::Unsubscribe), remove),
        )
        .route(&subscription("/skip/{number}"), post(Permission::Topic(Do::Skip), skip))
        .route(&subscription("/skipMessages/{number}"), post(Permission::Topic(Do::Skip), skip_messages))
        .route(&subscription("/skip_all"), post(Permission::Topic(Do::Skip), skip_all))
        .route(&subscription("/resetcursor"), post(Permission::Topic(Do::ResetCursor), reset_to_message))
        .route(&subscription("/resetcursor/{number}"), post(Permission::Topic(Do::ResetCursor), reset_to_time))
        .route(&subscription("/expireMessages"), post(expiry, expire_through))
        .route(&subscription("/expireMessages/{number}"), post(expiry, expire))
        .route(&subscription("/position/{number}"), get(peeking, peek).showing_messages())
        .route(&subscription("/analyzeBacklog"), post(Permission::Topic(Do::Consume), analyze_backlog))
        .route(&of_topic("ledger/{ledger}/entry/{entry}"), get(peeking, message).showing_messages())
        .route(&of_topic("ledger/{ledger}/entries/{entry}"), get(peeking, message_page).showing_messages())
        .route(&of_topic("messageid/{number}"), get(peeking, message_id_by_time))
        .route(&of_topic("getMessageIdByIndex"), get(peeking, message_id_by_index))
        .route(&of_topic("examinemessage"), get(peeking, examine).showing_messages())
        .route(&of_topic("lastMessageId"), get(peeking, last_message_id))
        .route(&of_topic("backlogSize"), put(Permission::Topic(Do::GetBacklogSize), backlog_size))
        .route(&of_topic("internal-info"), get(Permission::Topic(Do::GetStats), stored_info))
        .route(
            &subscription("/properties"),
            get(Permission::Topic(Do::Consume), properties).put(Permission::Topic(Do::Subscribe), set_properties),
        )
        .route(
            &subscription("/replicatedSubscriptionStatus"),
            get(Permission::Topic(Do::Consume), replication).post(Permission::Topic(Do::Consume), set_replication),
        )
        .route(&of_topic("kafkaGroupOffsets"), post(Permission::Topic(Do::Consume), receive_group_offsets))
        .route(&of_topic("backlog"), get(Permission::Topic(Do::GetBacklogSize), backlog))
        .route(&of_topic("trim"), post(Permission::Topic(Do::TrimTopic), trim))
        // Pulsar requires the lookup permission first, and then this one.
        .route(&of_topic("truncate"), delete(Permission::TenantAdmin, truncate))
        .route(&of_topic("terminate"), post(Permission::Topic(Do::Terminate), terminate))
        .route(&of_topic("terminate/partitions"), post(Permission::Topic(Do::Terminate), terminate_partitions))
}

/// Takes the offsets that a Kafka group has committed in another cluster. Pulsar has no such route.
async fn receive_group_offsets(
    State(admin): State<Admin>,
    Extension(caller): Extension<Caller>,
    Topic(topic): Topic,
    body: Body,
) -> Answer {
    let outcomes = admin.broker.replication().receive_offsets(caller, topic, body.value().unwrap_or_default()).await?;
    let mut answer = reply::json(outcomes)?;
    answer.extensions_mut().insert(Unaudited);
    Ok(answer)
}

/// The number at the end of a path.
#[derive(Deserialize)]
struct Number<T> {
    number: T,
}

#[derive(Deserialize)]
struct EntryPath {
    ledger: i64,
    entry: i64,
}

/// A request body that is either Pulsar's `ResetCursorData` or a plain message id.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct MessageIdBody {
    ledger_id: i64,
    entry_id: i64,
    #[serde(default = "none")]
    partition_index: i32,
    #[serde(default = "none")]
    batch_index: i32,
    #[serde(default)]
    excluded: bool,
    #[serde(default)]
    properties: Option<BTreeMap<String, String>>,
}

/// The value of an absent partition or batch index.
fn none() -> i32 {
    -1
}

impl MessageIdBody {
    /// Parses a body, which may also be the string `earliest` or `latest`. Returns `None` if it is empty.
    fn parse(body: &[u8]) -> Result<Option<Self>, Refusal> {
        let at = |position: Position| json!({ "ledgerId": position.ledger.0, "entryId": position.entry.0 });
        let id = match reply::body::<Value>(body)? {
            None => return Ok(None),
            Some(Value::String(word)) if word == "earliest" => at(Position::EARLIEST),
            Some(Value::String(word)) if word == "latest" => at(Position::LATEST),
            Some(Value::String(word)) => {
                return Err(Refusal::malformed(format!("`{word}` is not a message id, `earliest` or `latest`")));
            }
            Some(id) => id,
        };
        let id: Self = lenient_json::from_value(id).map_err(Refusal::malformed)?;
        // No entry id follows the highest one.
        Ok(Some(Self { excluded: id.excluded && id.entry_id < i64::MAX, ..id }))
    }

    fn reset_to(&self) -> ResetTo {
        let position = Position::new(self.ledger_id, self.entry_id);
        ResetTo { position, batch_index: self.batch_index, excluded: self.excluded }
    }
}

fn message_id(topic: &TopicName, position: Position, batch_index: i32) -> Value {
    json!({
        "ledgerId": position.ledger.0,
        "entryId": position.entry.0,
        "partitionIndex": topic.partition_index().map_or(-1, i64::from),
        "batchIndex": batch_index,
        "batchSize": batch_index + 1,
    })
}

async fn list(
    State(admin): State<Admin>,
    IsScalable(is_scalable): IsScalable,
    ServedTopic(topic): ServedTopic,
) -> Answer {
    if is_scalable {
        return reply::json(Vec::from_iter(classic::subscriptions(&admin, &topic).await?.into_keys()));
    }
    reply::json(admin.broker.subscriptions(&topic).await?)
}

#[derive(Deserialize)]
struct CreateQuery {
    #[serde(default, deserialize_with = "crate::request::flag")]
    replicated: Option<bool>,
}

async fn create(
    State(admin): State<Admin>,
    IsScalable(is_scalable): IsScalable,
    Subscription { topic, name }: Subscription,
    Query(query): Query<CreateQuery>,
    body: Bytes,
) -> Answer {
    if !topic.is_persistent() {
        let reason = "Create subscription on non-persistent topic can only be done through client";
        return Err(Refusal::new(StatusCode::BAD_REQUEST, reason));
    }
    let start = match MessageIdBody::parse(&body)? {
        Some(id) => SubscriptionStart {
            position: Position::new(id.ledger_id, id.entry_id),
            properties: id.properties.unwrap_or_default(),
        },
        None => SubscriptionStart { position: Position::LATEST, properties: BTreeMap::new() },
    };
    admin.broker.check_subscription_name(&topic, &name).await?;
    if is_scalable {
        return classic::subscribe(&admin, &topic, &name, start, query.replicated == Some(true)).await;
    }
    admin.broker.create_subscription_with(&topic, &name, start).await.map_err(|error| {
        // Pulsar responds with 409 when there are too many subscriptions.
        Refusal::from(error).replace_status(StatusCode::METHOD_NOT_ALLOWED, StatusCode::CONFLICT)
    })?;
    if query.replicated == Some(true) {
        admin.broker.set_subscription_replicated(&topic, &name, true).await?;
    }
    reply::no_content()
}

async fn remove(
    State(admin): State<Admin>,
    IsScalable(is_scalable): IsScalable,
    Subscription { topic, name }: Subscription,
    DeletionReason(reason): DeletionReason,
    Query(query): Query<ForceQuery>,
    Query(meant): Query<Meant>,
) -> Answer {
    if is_scalable {
        return classic::unsubscribe(&admin, &topic, &name, query.force()).await;
    }
    admin.broker.discard_subscription(&meant.subscription(&admin, &topic, &name).await?, query.force(), reason).await?;
    reply::no_content()
}

async fn skip(
    State(admin): State<Admin>,
    Subscription { topic, name }: Subscription,
    Path(Number { number: count }): Path<Number<u64>>,
) -> Answer {
    let messages = Box::pin(skipping::count_oldest(&admin.broker, &topic, &name, count)).await;
    admin.broker.skip(&topic, &name, count).await?;
    let mut answer = reply::no_content()?;
    if let Some(messages) = messages {
        answer.headers_mut().insert("hulse-skipped-messages", messages.into());
    }
    Ok(answer)
}

#[derive(Deserialize)]
struct SkipQuery {
    split: Option<bool>,
}

async fn skip_messages(
    State(admin): State<Admin>,
    Subscription { topic, name }: Subscription,
    Path(Number { number: count }): Path<Number<u64>>,
    Query(query): Query<SkipQuery>,
) -> Answer {
    let inside_batch = if query.split == Some(false) { InsideBatch::Stop } else { InsideBatch::Split };
    let skipped = Box::pin(skipping::skip_messages(&admin.broker, &topic, &name, count, inside_batch)).await?;
    reply::json(json!({ "messages": skipped.messages, "endsInBatchOf": skipped.ends_in_batch_of }))
}

async fn skip_all(
    State(admin): State<Admin>,
    IsScalable(is_scalable): IsScalable,
    Subscription { topic, name }: Subscription,
    Query(meant): Query<Meant>,
) -> Answer {
    if is_scalable {
        admin.broker.scalable().skip_backlog(&topic, &name).await?;
        return reply::no_content();
    }
    admin.broker.skip_all(&meant.subscription(&admin, &topic, &name).await?).await?;
    reply::no_content()
}

async fn reset_to_message(
    State(admin): State<Admin>,
    Subscription { topic, name }: Subscription,
    body: Bytes,
) -> Answer {
    let id = required(&body)?;
    admin.broker.reset_cursor(&topic, &name, id.reset_to()).await.map_err(busy)?;
    reply::no_content()
}

async fn reset_to_time(
    State(admin): State<Admin>,
    IsScalable(is_scalable): IsScalable,
    Subscription { topic, name }: Subscription,
    Path(Number { number: time_ms }): Path<Number<i64>>,
    Query(meant): Query<Meant>,
) -> Answer {
    let time_ms = u64::try_from(time_ms).unwrap_or(0);
    if is_scalable {
        admin.broker.scalable().seek_subscription(&topic, &name, time_ms).await.map_err(busy)?;
        return reply::no_content();
    }
    admin
        .broker
        .reset_cursor_to_time(&meant.subscription(&admin, &topic, &name).await?, time_ms)
        .await
        .map_err(busy)?;
    reply::no_content()
}

fn busy(error: BrokerError) -> Refusal {
    match error.kind {
        BrokerErrorKind::ConsumerBusy => {
            let reason = format!("Failed for Subscription Busy: {}", error.message);
            Refusal::new(StatusCode::PRECONDITION_FAILED, reason)
        }
        _ => error.into(),
    }
}

fn required(body: &[u8]) -> Result<MessageIdBody, Refusal> {
    MessageIdBody::parse(body)?
        .ok_or_else(|| Refusal::new(StatusCode::BAD_REQUEST, "a message id is expected in the body"))
}

/// In a request, zero seconds mean every message so far.
fn older_than(seconds: u32) -> Expiry {
    if seconds == 0 { Expiry::ALL_SO_FAR } else { Expiry::OlderThan(Duration::from_secs(seconds.into())) }
}

async fn expire(
    State(admin): State<Admin>,
    IsScalable(is_scalable): IsScalable,
    Subscription { topic, name }: Subscription,
    Path(Number { number: seconds }): Path<Number<u32>>,
    Query(meant): Query<Meant>,
) -> Answer {
    let expiry = older_than(seconds);
    if is_scalable {
        return classic::expire(&admin, &topic, &name, expiry).await;
    }
    admin.broker.expire_messages(&meant.subscription(&admin, &topic, &name).await?, expiry).await?;
    reply::no_content()
}

async fn expire_through(State(admin): State<Admin>, Subscription { topic, name }: Subscription, body: Bytes) -> Answer {
    let id = required(&body)?;
    if i64::from(id.partition_index) != topic.partition_index().map_or(-1, i64::from) {
        let reason = "Invalid parameter for expire message by position, partition index of passed in message position \
                      doesn't match partition index for the topic.";
        return Err(Refusal::new(StatusCode::PRECONDITION_FAILED, reason));
    }
    let position = Position::new(id.ledger_id, id.entry_id);
    let position = if id.excluded { position.next_entry() } else { position };
    admin
        .broker
        .expire_messages(&admin.broker.find().subscription(&topic, &name).await?, Expiry::Through(position))
        .await?;
    reply::no_content()
}

async fn expire_all(
    State(admin): State<Admin>,
    Extension(caller): Extension<Caller>,
    IsScalable(is_scalable): IsScalable,
    ServedTopic(topic): ServedTopic,
    Path(Number { number: seconds }): Path<Number<u32>>,
) -> Answer {
    let names = if is_scalable {
        classic::subscriptions(&admin, &topic).await?.into_keys().collect()
    } else if admin.broker.is_authorization_enabled() {
        admin.broker.subscriptions(&topic).await?
    } else {
        Vec::new()
    };
    for name in &names {
        require(&admin, &caller, Permission::Topic(Do::ExpireMessages), Resource::Subscription(&topic, name)).await?;
    }
    let expiry = older_than(seconds);
    if is_scalable {
        let mut refusal = None;
        for name in &names {
            refusal = refusal.or(classic::expire(&admin, &topic, name, expiry).await.err());
        }
        return refusal.map_or_else(reply::no_content, Err);
    }
    admin.broker.expire_all_messages(&topic, expiry).await?;
    reply::no_content()
}

async fn peek(
    State(admin): State<Admin>,
    Subscription { topic, name }: Subscription,
    Path(Number { number: n }): Path<Number<u64>>,
) -> Answer {
    stored_message::answer(admin.broker.peek(&topic, &name, n).await?, "Message not found").await
}

async fn analyze_backlog(
    State(admin): State<Admin>,
    Subscription { topic, name }: Subscription,
    body: Bytes,
) -> Answer {
    let from = MessageIdBody::parse(&body)?.map_or(Position::EARLIEST, |id| Position::new(id.ledger_id, id.entry_id));
    let scanned = admin.broker.analyze_backlog(&topic, &name, from).await?;
    let (entries, messages) = (scanned.entries, scanned.messages);
    let mut answer = json!({
        "entries": entries,
        "messages": messages,
        "filterRejectedEntries": 0,
        "filterAcceptedEntries": entries,
        "filterRescheduledEntries": 0,
        "filterRejectedMessages": 0,
        "filterAcceptedMessages": messages,
        "filterRescheduledMessages": 0,
        "aborted": scanned.aborted,
    });
    for (name, position) in [("firstMessageId", scanned.first), ("lastMessageId", scanned.last)] {
        if let Some(position) = position {
            answer[name] = Value::String(position.to_string());
        }
    }
    reply::json(answer)
}

/// Responds with the number of bytes after a message. Within a ledger it is estimated from the average entry size.
async fn backlog_size(State(admin): State<Admin>, ServedTopic(topic): ServedTopic, body: Bytes) -> Answer {
    let id = required(&body)?;
    not_partitioned(&admin, &topic, "calculate backlog size is not allowed for partitioned-topic").await?;
    let stats = admin.broker.topic_internal_stats(&topic).await?;
    reply::json(stored_after(&stats, Position::new(id.ledger_id, id.entry_id)).1)
}

/// The number of entries and bytes in a ledger. The statistics report the open ledger separately from the closed ones.
fn ledger_totals(stats: &TopicInternalStats, ledger: &LedgerStats) -> (u64, u64) {
    let open = stats.ledgers.last().map(|ledger| ledger.ledger_id);
    match Some(ledger.ledger_id) == open && ledger.entries == 0 {
        true => (stats.current_ledger_entries, stats.current_ledger_size),
        false => (ledger.entries, ledger.size),
    }
}

/// The number of entries and bytes after a position.
pub(crate) fn stored_after(stats: &TopicInternalStats, position: Position) -> (u64, u64) {
    let in_ledger = |ledger: &LedgerStats| {
        let (entries, size) = ledger_totals(stats, ledger);
        let read = match ledger.ledger_id.cmp(&position.ledger.0) {
            Ordering::Less => entries,
            Ordering::Equal => u64::try_from(position.entry.0.saturating_add(1)).unwrap_or(0).min(entries),
            Ordering::Greater => 0,
        };
        (entries - read, (u128::from(size) * u128::from(entries - read) / u128::from(entries.max(1))) as u64)
    };
    stats.ledgers.iter().map(in_ledger).fold((0, 0), |sum, part| (sum.0 + part.0, sum.1 + part.1))
}

async fn not_partitioned(admin: &Admin, topic: &TopicName, reason: &str) -> Result<(), Refusal> {
    match admin.broker.partitioned_metadata(topic).await? {
        Some(_) => Err(Refusal::new(StatusCode::METHOD_NOT_ALLOWED, reason)),
        None => Ok(()),
    }
}

async fn message(
    State(admin): State<Admin>,
    ServedTopic(topic): ServedTopic,
    Path(EntryPath { ledger, entry }): Path<EntryPath>,
) -> Answer {
    not_partitioned(&admin, &topic, "GetMessageById is not allowed on partitioned-topic").await?;
    stored_message::answer(admin.broker.message(&topic, Position::new(ledger, entry)).await?, "Message id not found")
        .await
}

#[derive(Deserialize)]
struct PageQuery {
    /// The oldest entry that is wanted.
    first: Option<i64>,
    /// The number of messages after which no further entry is read.
    limit: Option<u16>,
    /// Whether entries are returned as a consumer with a schema gets them.
    #[serde(default)]
    typed: bool,
}

/// Returns entries of one ledger, from the given one backwards, so that a page of the console leaves one audit record.
/// Pulsar does not have this endpoint.
async fn message_page(
    State(admin): State<Admin>,
    ServedTopic(topic): ServedTopic,
    Path(EntryPath { ledger, entry }): Path<EntryPath>,
    Query(query): Query<PageQuery>,
) -> Answer {
    let limit = query.limit.unwrap_or(MAX_PAGE_MESSAGES);
    if !(1..=MAX_PAGE_MESSAGES).contains(&limit) {
        return Err(Refusal::precondition(format!("limit={limit}: expected 1 to {MAX_PAGE_MESSAGES}")));
    }
    not_partitioned(&admin, &topic, "entries are read from a partition, not from a partitioned topic").await?;
    let translator =
        if query.typed { Some(admin.broker.topic_schemas().translator_with_source(&topic).await?) } else { None };
    let (newest, first) = (Position::new(ledger, entry), query.first.unwrap_or(0));
    stored_message::Page::read(&admin.broker, &topic, newest, first, limit.into(), translator.as_ref()).await?.answer()
}

async fn message_id_by_time(
    State(admin): State<Admin>,
    ServedTopic(topic): ServedTopic,
    Path(Number { number: time_ms }): Path<Number<i64>>,
) -> Answer {
    let position = admin.broker.message_id_by_time(&topic, u64::try_from(time_ms).unwrap_or(0)).await?;
    reply::json(message_id(&topic, position, -1))
}

#[derive(Deserialize)]
struct IndexQuery {
    index: Option<i64>,
}

async fn message_id_by_index(
    State(admin): State<Admin>,
    ServedTopic(topic): ServedTopic,
    Query(query): Query<IndexQuery>,
) -> Answer {
    let index = query.index.and_then(|index| u64::try_from(index).ok());
    let index = index.ok_or_else(|| Refusal::precondition("Invalid message index: expected a number from 0"))?;
    if admin.broker.partitioned_metadata(&topic).await?.is_some() {
        return Err(Refusal::new(StatusCode::METHOD_NOT_ALLOWED, "Each partition has its own indexes: name one"));
    }
    let found = admin.broker.position_of_index(&topic, index).await?;
    let position = found.ok_or_else(|| Refusal::not_found(format!("Message not found for index {index}")))?;
    reply::json(message_id(&topic, position, -1))
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ExamineQuery {
    /// The end of the topic to count from: `earliest`, or otherwise the latest message.
    initial_position: Option<String>,
    /// Which message to return, counted from 1.
    message_position: Option<i64>,
}

async fn examine(
    State(admin): State<Admin>,
    ServedTopic(topic): ServedTopic,
    Query(query): Query<ExamineQuery>,
) -> Answer {
    let n = query.message_position.and_then(|n| u64::try_from(n).ok()).unwrap_or(1).max(1);
    let from_oldest = query.initial_position.as_deref() == Some("earliest");
    stored_message::answer(admin.broker.examine_message(&topic, n, from_oldest).await?, "Message not found").await
}

async fn last_message_id(State(admin): State<Admin>, ServedTopic(topic): ServedTopic) -> Answer {
    let LastMessageId { position, batch_index, .. } = admin.broker.last_message_id(&topic).await?;
    reply::json(message_id(&topic, position, batch_index))
}

async fn stored_info(State(admin): State<Admin>, Topic(topic): Topic) -> Answer {
    reply::json(admin.broker.stored_info(&topic).await?)
}

async fn properties(State(admin): State<Admin>, Subscription { topic, name }: Subscription) -> Answer {
    reply::json(admin.broker.subscription_properties(&topic, &name).await?)
}

/// Returns the subscription's statistics on each partition that has it. Fails if none has, or if it cannot be
/// replicated.
async fn replicable(
    admin: &Admin,
    topic: &TopicName,
    name: &str,
) -> Result<BTreeMap<String, SubscriptionStats>, Refusal> {
    let refuse = |reason| Err(Refusal::new(StatusCode::METHOD_NOT_ALLOWED, reason));
    if !topic.is_persistent() {
        return refuse("subscriptions of a non-persistent topic are never replicated");
    }
    let parts = match admin.broker.partitioned_metadata(topic).await? {
        Some(_) => admin.broker.partitioned_stats(topic, true, StatsDetail::default()).await?.partitions,
        None => [(topic.to_string(), admin.broker.topic_stats(topic).await?)].into(),
    };
    let found: BTreeMap<_, _> =
        parts.into_iter().filter_map(|(part, mut stats)| Some((part, stats.subscriptions.remove(name)?))).collect();
    if found.is_empty() {
        return Err(Refusal::not_found(format!("Subscription {name} not found for topic {topic}")));
    }
    if found.values().any(|stats| !stats.is_durable) {
        return refuse("a non-durable subscription is never replicated");
    }
    Ok(found)
}

/// Reports for each partition whether the subscription is replicated.
async fn replication(State(admin): State<Admin>, Subscription { topic, name }: Subscription) -> Answer {
    let parts = replicable(&admin, &topic, &name).await?;
    reply::json(parts.into_iter().map(|(part, stats)| (part, stats.is_replicated)).collect::<BTreeMap<_, _>>())
}

async fn set_replication(
    State(admin): State<Admin>,
    Subscription { topic, name }: Subscription,
    body: Bytes,
) -> Answer {
    replicable(&admin, &topic, &name).await?;
    let Ok(Some(is_replicated)) = reply::body::<bool>(&body) else {
        return Err(Refusal::new(StatusCode::BAD_REQUEST, "true or false is expected in the body"));
    };
    admin.broker.set_subscription_replicated(&topic, &name, is_replicated).await?;
    reply::no_content()
}

/// Responds with a topic's backlog. Pulsar estimates it for a topic that is not open, while this broker opens the topic
/// and reports exact numbers.
async fn backlog(State(admin): State<Admin>, ServedTopic(topic): ServedTopic) -> Answer {
    let (stats, internal) = (admin.broker.topic_stats(&topic).await?, admin.broker.topic_internal_stats(&topic).await?);
    let cursors = stats.subscriptions.iter().filter_map(|(name, one)| {
        let ledger = internal.cursors.get(name)?.cursor_ledger;
        Some((name.clone(), json!({ "cursorBacklog": one.msg_backlog, "cursorLedgerId": ledger })))
    });
    let ledgers = internal.ledgers.iter().map(|ledger| {
        let (entries, size) = ledger_totals(&internal, ledger);
        json!({ "ledgerId": ledger.ledger_id, "entries": entries, "size": size })
    });
    reply::json(json!({
        "topicName": topic.managed_ledger_name(),
        "brokerName": admin.broker.config().broker_id,
        "storageSize": internal.total_size,
        "totalMessages": internal.number_of_entries,
        "messageBacklog": stats.subscriptions.values().map(|one| one.msg_backlog).sum::<u64>(),
        "dataLedgerDetails": Value::Array(ledgers.collect()),
        "cursorDetails": Value::Object(cursors.collect()),
        "statGeneratedAt": producing::now_ms(),
    }))
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct TrimQuery {
    /// Hulse extension: the controller of a scalable topic names a segment's first ledger within the retention size.
    before_ledger: Option<i64>,
}

async fn trim(
    State(admin): State<Admin>,
    Extension(caller): Extension<Caller>,
    IsScalable(is_scalable): IsScalable,
    ServedTopic(topic): ServedTopic,
    Query(query): Query<TrimQuery>,
) -> Answer {
    if !topic.is_persistent() {
        let reason = "Trim on a non-persistent topic is not allowed";
        return Err(Refusal::new(StatusCode::METHOD_NOT_ALLOWED, reason));
    }
    let scalable = admin.broker.scalable();
    if let Some(ledger) = query.before_ledger {
        require(&admin, &caller, Permission::SuperUser, Resource::Cluster).await?;
        scalable.trim_before(&topic, ledger).await?;
        return reply::no_content();
    }
    if is_scalable {
        let layout = scalable.existing_layout(&topic).await?;
        scalable.apply_retention(&topic, &layout).await?;
        for segment in layout.topics(&topic) {
            admin.broker.trim_topic(&segment).await?;
        }
        return reply::no_content();
    }
    admin.broker.trim_topic(&topic).await?;
    reply::empty_ok()
}

async fn truncate(
    State(admin): State<Admin>,
    is_scalable: IsScalable,
    ServedTopic(topic): ServedTopic,
    Query(meant): Query<Meant>,
) -> Answer {
    if !topic.is_persistent() {
        return Err(Refusal::precondition("unsupport truncate"));
    }
    let mut found = Vec::new();
    for part in is_scalable.parts(&admin, &topic).await? {
        found.extend(meant.partitions(&admin, &part).await?);
    }
    for part in &found {
        admin.broker.truncate_topic(part).await?;
    }
    reply::no_content()
}

async fn set_properties(State(admin): State<Admin>, Subscription { topic, name }: Subscription, body: Bytes) -> Answer {
    let properties = reply::body::<BTreeMap<String, String>>(&body)?.unwrap_or_default();
    admin.broker.set_subscription_properties(&topic, &name, properties).await?;
    reply::no_content()
}

async fn terminate(State(admin): State<Admin>, ServedTopic(topic): ServedTopic, Query(meant): Query<Meant>) -> Answer {
    crate::scalable::check_not_segment(&topic)?;
    if !topic.is_persistent() {
        let reason = "Termination of a non-persistent topic is not allowed";
        return Err(Refusal::new(StatusCode::NOT_ACCEPTABLE, reason));
    }
    classic::check_may_terminate(&admin, &topic).await?;
    let end = admin.broker.terminate_topic(&meant.topic(&admin, &topic).await?).await?;
    reply::json(message_id(&topic, end, -1))
}

async fn terminate_partitions(State(admin): State<Admin>, ServedTopic(topic): ServedTopic) -> Answer {
    if admin.broker.partitioned_metadata(&topic).await?.is_none() {
        let reason = "Termination of a non-partitioned topic is not allowed using partitioned-terminate, please use \
                      terminate commands";
        return Err(Refusal::new(StatusCode::METHOD_NOT_ALLOWED, reason));
    }
    classic::check_may_terminate(&admin, &topic).await?;
    let ends = admin.broker.terminate_partitions(&topic).await?;
    // The position in the list is the partition index.
    let ends = (0u32..).zip(ends).map(|(index, end)| (index.to_string(), message_id(&topic, end, -1)));
    reply::json(ends.collect::<BTreeMap<String, Value>>())
}
