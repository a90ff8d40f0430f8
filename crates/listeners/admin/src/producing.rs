//! Publishing over REST: `POST /topics/…`. Each request opens a producer that lasts as long as the request.

mod single;
mod values;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use authorization::{Caller, Permission, TopicOperation};
use axum::Extension;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use broker::api::{
    NewProducer, OwnOutbox, Peer, Position, Producer, PublishHeader, REST_PRODUCER, Schema, SchemaType, TopicName,
    ValidPublish, shared_producer,
};
use bytes::Bytes;
use futures_util::future::OptionFuture;
use lenient_json::Document;
use network::{Lease, PublishAccount};
use prost::Message as _;
use pulsar_proto::PayloadBlock;
use pulsar_proto::proto::{KeyValue, MessageMetadata};
use runtime::clock;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::timeout;

pub use self::single::{SingleMessage, SinglePublisher};
use self::values::Encoding;
use crate::path::{PathParams, redirect_to_owner};
use crate::permission_checks::{Routes, post};
use crate::reply::{self, Answer, Refusal};
use crate::request::{Body, whole_number};
use crate::{Admin, unsupported};

/// Limits on the messages per request and on the producer name. Every message repeats the name, so together they bound
/// how much a small body can expand.
const MAX_MESSAGES: usize = 10_000;
const MAX_NAME_BYTES: usize = 256;

/// How long to wait for a receipt, or for room in the publish buffer. Client libraries use the same timeout.
const RECEIPT_TIMEOUT: Duration = Duration::from_secs(30);

/// Routes below `/topics`.
pub(crate) fn routes() -> Routes {
    let (topic, permission) = ("/{domain}/{tenant}/{namespace}/{topic}", Permission::Topic(TopicOperation::Produce));
    Routes::new()
        .route(topic, post(permission, produce))
        .route(&format!("{topic}/partitions/{{number}}"), post(permission, produce))
}

/// The JSON body of a publish request, without its `messages`.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct PublishRequest {
    /// The registered schema to use. If it is absent or negative, `key_schema` and `value_schema` define the schema.
    schema_version: Option<i64>,
    key_schema: Option<String>,
    value_schema: Option<String>,
    producer_name: Option<String>,
}

/// One message of a [`PublishRequest`].
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Message {
    payload: String,
    key: Option<String>,
    properties: Option<BTreeMap<String, String>>,
    event_time: Option<Value>,
    sequence_id: Option<u64>,
    replication_clusters: Option<Vec<String>>,
    disable_replication: Option<bool>,
    /// The delivery time in Unix milliseconds. It takes precedence over `deliver_after_ms`.
    deliver_at: Option<i64>,
    deliver_after_ms: Option<i64>,
}

/// The result of publishing one message.
type Outcome = Result<Position, Arc<str>>;

/// The error code that Pulsar reports for every failed message.
const FAILED: u8 = 2;

async fn produce(
    State(admin): State<Admin>,
    path_params: PathParams,
    caller: Option<Extension<Caller>>,
    client: Option<Extension<http_server::DisconnectWatch>>,
    headers: HeaderMap,
    body: Body,
) -> Answer {
    let bad = |reason: String| Refusal::new(StatusCode::BAD_REQUEST, reason);
    let expected = || bad(r#"expected {"messages":[{"payload":"…"}]}"#.to_owned());
    let mut body = body.document().ok_or_else(expected)?;
    let given = body.take_items("messages").ok_or_else(expected)?;
    let publish: PublishRequest = body.read().map_err(Refusal::malformed)?;
    let name = publish.producer_name.filter(|name| !name.is_empty()).unwrap_or_else(|| "RestProducer".to_owned());
    if given.len() > MAX_MESSAGES || name.len() > MAX_NAME_BYTES {
        return Err(bad(format!(
            "expected at most {MAX_MESSAGES} messages and a producerName of at most {MAX_NAME_BYTES} bytes"
        )));
    }
    let topic = choose_topic(&admin, path_params.topic()?, path_params.param("number")).await?;
    let _held_until_answered = admit(&admin, &topic, &headers).await?;
    let schema = match publish.schema_version.filter(|version| *version >= 0) {
        Some(version) => {
            let found = admin.broker.topic_schemas().schema(&topic, Some(version)).await?;
            found.ok_or_else(|| Refusal::not_found(format!("the topic has no schema of version {version}")))?.schema
        }
        None => values::schema(publish.key_schema.as_deref(), publish.value_schema.as_deref()).map_err(bad)?,
    };
    // Validate all messages and their schema before anything is stored.
    let encoding = Encoding::of(&schema).map_err(bad)?;
    let mut messages: Vec<EncodedMessage> = Vec::with_capacity(given.len());
    for (index, message) in given.into_iter().enumerate() {
        let next_id = messages.last().map_or(0, |(before, _)| before.sequence_id + 1);
        let built = build(message, &name, next_id, &encoding, admin.broker.config().max_message_bytes);
        messages.push(built.map_err(|why| bad(format!("message {index}: {why}")))?);
    }

    let caller = caller.map(|Extension(caller)| caller).unwrap_or_default();
    let outbox = OwnOutbox::new(admin.broker.new_outbox());
    let (producer, schema_version) = open_producer(&admin, caller, &topic, Some(schema), &outbox).await?;
    let publishes = validate(&producer, messages, schema_version).map_err(bad)?;
    let disconnected = client.map(|Extension(client)| client.disconnected());
    let outcomes = send(&producer, outbox, &admin.network.account(topic.tenant()), publishes, disconnected).await;

    let (partition, version) = (topic.partition_index().map_or(-1, i64::from), schema_version.unwrap_or(-1));
    let to_json = |outcome: &Outcome| match outcome {
        Ok(at) => json!({ "messageId": format!("{at}:{partition}"), "errorCode": 0, "schemaVersion": version }),
        Err(why) => json!({ "errorMsg": &**why, "errorCode": FAILED, "schemaVersion": version }),
    };
    let results: Vec<Value> = outcomes.iter().map(to_json).collect();
    reply::json(json!({ "messagePublishResults": results, "schemaVersion": version }))
}

/// Returns the charges of a request that may publish, which are held until it is answered.
async fn admit(admin: &Admin, topic: &TopicName, headers: &HeaderMap) -> Result<impl Send + use<>, Refusal> {
    let charges = admin
        .long_requests
        .admit_publish(topic.tenant(), headers)
        .map_err(|error| Refusal::new(StatusCode::SERVICE_UNAVAILABLE, format!("{error}: repeat the request later")))?;
    if admin.broker.effective_policies(topic).await?.encryption_required {
        return Err(Refusal::precondition("the topic takes encrypted messages only"));
    }
    Ok(charges)
}

/// Also returns the version of the schema, which is registered if it is new.
async fn open_producer(
    admin: &Admin,
    caller: Caller,
    topic: &TopicName,
    schema: Option<Schema>,
    outbox: &OwnOutbox,
) -> Result<(Producer, Option<i64>), Refusal> {
    let peer = Peer {
        address: caller.address().map(|address| format!("/{address}")).unwrap_or_default().into(),
        client_version: None,
        role: caller.original_principal().or(caller.role()).map(Arc::from),
    };
    let schema = schema.filter(|schema| schema.kind != SchemaType::None);
    let request = NewProducer { schema, peer, ..shared_producer(topic.clone(), Arc::clone(outbox.outbox())) };
    let (producer, created) = admin.broker.session(caller).create_producer(request).await?;
    Ok((producer, created.schema_version))
}

/// Chooses the topic or partition to publish to. Requests that name no partition go round-robin over the partitions
/// that this broker owns.
async fn choose_topic(admin: &Admin, topic: TopicName, number: Option<&str>) -> Result<TopicName, Refusal> {
    unsupported::check_exists(admin, &topic).await?;
    let count = admin.broker.partitioned_metadata(&topic).await?.map_or(0, |stored| stored.partitions);
    let chosen = match number {
        Some(number) => match number.parse().ok().filter(|index| *index < count) {
            Some(index) => topic.partition(index),
            None => {
                return Err(Refusal::not_found(format!(
                    "partition `{number}` does not exist: {topic} has {count} partitions"
                )));
            }
        },
        None if count == 0 => topic,
        None => {
            let first = admin.inner.next_partition.fetch_add(1, Ordering::Relaxed) % count;
            for partition in (first..count).chain(0..first).map(|index| topic.partition(index)) {
                if admin.broker.lookup(&partition).await?.local {
                    return Ok(partition);
                }
            }
            topic.partition(first)
        }
    };
    redirect_to_owner(admin, &chosen).await?;
    Ok(chosen)
}

/// A message's metadata and payload.
type EncodedMessage = (MessageMetadata, Vec<u8>);

/// Validates and encodes one message. `next_id` is the lowest sequence id that it may have.
fn build(
    message: Document,
    producer: &str,
    next_id: u64,
    encoding: &Encoding,
    max_bytes: usize,
) -> Result<EncodedMessage, String> {
    let message: Message = message.read().map_err(|error| error.to_string())?;
    let (key, payload) = encoding.encode(message.key, &message.payload)?;
    let event_time = message.event_time.filter(|time| time != "").map(|time| {
        whole_number(&time)
            .and_then(|ms| u64::try_from(ms).ok())
            .ok_or("expected an eventTime in milliseconds since 1970")
    });
    let sequence_id = message.sequence_id.unwrap_or(0).max(next_id);
    i64::try_from(sequence_id).map_err(|_| "expected a sequenceId of 63 bits")?;
    let now_ms = now_ms();
    let delayed = message.deliver_after_ms.filter(|ms| *ms > 0).map(|ms| ms.saturating_add_unsigned(now_ms));
    let metadata = MessageMetadata {
        producer_name: format!("{REST_PRODUCER}{producer}"),
        sequence_id,
        publish_time: now_ms,
        properties: message.properties.into_iter().flatten().map(|(key, value)| KeyValue { key, value }).collect(),
        partition_key_b64_encoded: key.as_ref().map(|_| encoding.has_typed_keys()),
        partition_key: key,
        replicate_to: match message.disable_replication {
            Some(true) => vec!["__local__".to_owned()],
            Some(false) | None => message.replication_clusters.unwrap_or_default(),
        },
        uncompressed_size: u32::try_from(payload.len()).ok(),
        event_time: event_time.transpose()?,
        deliver_at_time: message.deliver_at.filter(|ms| *ms > 0).or(delayed),
        ..Default::default()
    };
    if metadata.encoded_len() + payload.len() > max_bytes {
        return Err(format!("the message is larger than {max_bytes} bytes (maxMessageSize)"));
    }
    Ok((metadata, payload))
}

/// Builds the entries of the messages, now that the version of their schema is known.
pub(crate) fn validate(
    producer: &Producer,
    messages: Vec<EncodedMessage>,
    version: Option<i64>,
) -> Result<Vec<ValidPublish>, String> {
    let version = version.map(|version| Bytes::copy_from_slice(&version.to_be_bytes()));
    let validate = |(index, (metadata, payload)): (usize, EncodedMessage)| {
        let header = PublishHeader { sequence_id: metadata.sequence_id, messages: 1, ..PublishHeader::default() };
        let block = PayloadBlock::build(&MessageMetadata { schema_version: version.clone(), ..metadata }, &payload);
        producer.validate_built(header, block).map_err(|why| format!("message {index}: {why}"))
    };
    messages.into_iter().enumerate().map(validate).collect()
}

/// Publishes the messages and returns the outcome of each.
///
/// Under a rate limit this can take long, so no more are sent once the client has `disconnected`: it resends everything
/// anyway. Those that are on their way keep their room in the publish buffer, or else clients that time out and retry
/// would overfill the queues to the bookies.
pub(crate) async fn send(
    producer: &Producer,
    outbox: OwnOutbox,
    account: &PublishAccount,
    publishes: Vec<ValidPublish>,
    disconnected: Option<impl Future<Output = ()>>,
) -> Vec<Outcome> {
    let count = publishes.len();
    let mut sending = Sending { producer, outbox, outcomes: Vec::with_capacity(count), unanswered: VecDeque::new() };
    // The order of the branches does not matter. Dropping the first loses only the messages that it has not sent.
    runtime::select! {
        () = sending.send_all(account, publishes) => {}
        Some(()) = OptionFuture::from(disconnected) => {
            sending.await_outcomes().await;
        }
    }
    let mut outcomes = sending.outcomes;
    outcomes.resize(count, Err("no receipt arrived: the message may or may not have been stored".into()));
    outcomes
}

/// The messages of one request that have been sent.
struct Sending<'a> {
    producer: &'a Producer,
    outbox: OwnOutbox,
    outcomes: Vec<Outcome>,
    /// The room of each message that has no outcome yet, oldest first.
    unanswered: VecDeque<Lease>,
}

impl Sending<'_> {
    /// The first message is sent alone, so that a topic which is slow to take messages holds the room of only one.
    async fn send_all(&mut self, account: &PublishAccount, publishes: Vec<ValidPublish>) {
        // Otherwise a client that gives up waiting, and sends again, would pass one message each time.
        self.producer.debt().paid().await;
        let count = publishes.len();
        for (index, publish) in publishes.into_iter().enumerate() {
            let bytes = publish.payload.len();
            let mut lease = account.try_acquire(bytes);
            if lease.is_none() {
                // Requests that kept their room while they waited for more could wait for each other.
                if !self.await_outcomes().await {
                    return;
                }
                lease = timeout(RECEIPT_TIMEOUT, account.acquire(bytes)).await.ok();
            }
            let Some(lease) = lease else {
                let refusal = "the publish buffer is full, so the message was not stored: send it again";
                return self.outcomes.resize(count, Err(refusal.into()));
            };
            self.unanswered.push_back(lease);
            let wait = self.producer.send(publish);
            if index == 0 || index + 1 == count || !wait.is_zero() {
                if !self.await_outcomes().await {
                    return;
                }
                self.producer.debt().paid().await;
            }
        }
    }

    /// Collects the outcomes of all that is sent. Returns false if the producer is closed or a receipt takes too long.
    /// This is cancel-safe.
    async fn await_outcomes(&mut self) -> bool {
        while !self.unanswered.is_empty() {
            let outcome = timeout(RECEIPT_TIMEOUT, self.outbox.receipt()).await;
            let Some(outcome) = outcome.ok().filter(|_| !self.outbox.has_ended()) else { return false };
            self.outcomes.push(outcome.map(|receipt| receipt.position).map_err(|error| error.message.into()));
            self.unanswered.pop_front();
        }
        true
    }
}

pub(crate) fn now_ms() -> u64 {
    clock::unix_ms()
}
