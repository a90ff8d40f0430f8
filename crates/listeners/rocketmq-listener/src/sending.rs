//! Sends, and the messages that consumers send back for a retry.

use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use broker::api::{Access, BrokerError, BrokerErrorKind, TopicName};
use bytes::Bytes;
use futures_util::future::Either;
use gateway::now_ms;
use prost::Message as _;
use tokio::sync::MutexGuard;

use crate::client::{Client, MAX_UNCONFIRMED_BYTES};
use crate::held::Envelope;
use crate::mapping::{self, Entry};
use crate::names::{self, DEAD_LETTER_PREFIX, PhysicalOffset, RETRY_PREFIX};
use crate::refusal::Refusal;
use crate::routes::IfMissing;
use crate::wire::{self, Command, MAX_BODY_BYTES, Malformed, Message, Properties, code, message_id, request};
use crate::{Settings, reader, transactions};

/// How often a message is retried unless its consumer names another number.
const MAX_RETRIES: i64 = 16;

/// The delay level of the first retry. Each further one has the next level.
const FIRST_RETRY_LEVEL: i64 = 3;

/// The first version of clients that count the failed attempt when they send a message to their retry topic.
const VERSION_5: i32 = 412;

/// What a held message leaves of the maximum size, so that it fits into every envelope on its way.
const ENVELOPE_BYTES: usize = 2048;

/// The properties that ask for a delay.
const DELAY_LEVEL: &str = "DELAY";
const DELAY_SECONDS: &str = "TIMER_DELAY_SEC";
const DELAY_MS: &str = "TIMER_DELAY_MS";
const DELIVER_AT_MS: &str = "TIMER_DELIVER_MS";

/// The field with which a relay says that its client waits for the response. A relayed request is never one-way.
const AWAITED: &str = "hulseAwaited";

const RETRY_TOPIC: &str = "RETRY_TOPIC";
const ORIGIN_MESSAGE_ID: &str = "ORIGIN_MESSAGE_ID";

/// Spreads the messages whose producers leave the choice of a queue to the broker.
static NEXT_QUEUE: AtomicU32 = AtomicU32::new(0);

/// The header of a send, whose fields have single letters for names in all but the oldest kind of request.
struct Header<'a> {
    request: &'a Command,
    topic: &'a str,
    system_flags: i32,
    is_batch: bool,
}

/// What the request says about the memory of its message.
#[derive(Clone, Copy, Default)]
struct Terms {
    /// What the connection has charged to the publish buffer for the body.
    charged_bytes: usize,
    /// Whether the message may give way to another tenant.
    is_retried: bool,
}

/// Where an entry goes.
enum Route {
    Now,
    /// To the schedule, until the time in Unix milliseconds.
    At(u64),
    /// To the half messages.
    Undecided(Envelope),
}

pub(crate) fn is_send(code: i32) -> bool {
    matches!(code, request::SEND_MESSAGE | request::SEND_MESSAGE_V2 | request::SEND_BATCH_MESSAGE)
}

/// Returns the topic that a send names. The request need not have its body yet.
pub(crate) fn topic_of(request: &Command) -> Option<&str> {
    request.fields.get(if request.code == request::SEND_MESSAGE { "topic" } else { "b" })
}

/// Returns the queue that a send names, or 0 if it leaves the choice to the broker.
pub(crate) fn queue_of(request: &Command) -> usize {
    let text = request.fields.get(if request.code == request::SEND_MESSAGE { "queueId" } else { "e" });
    text.and_then(|text| text.parse().ok()).unwrap_or(0)
}

/// Whether a client that is told of a refusal has sent the request. It need not have its body yet.
pub(crate) fn is_retried(client: &Client, request: &Command) -> bool {
    !request.is_one_way && (!client.origin.is_relayed || request.fields.get(AWAITED).is_some())
}

/// Stores a message or a batch, and answers when it is durable. It takes the body out of the request.
pub(crate) async fn send(client: &Client, request: &mut Command) -> Result<Command, Refusal> {
    let order = client.send_order.lock().await;
    let terms = Terms { charged_bytes: request.body.len(), is_retried: is_retried(client, request) };
    let (header, shared) = (Header::of(request)?, &client.shared);
    let (topic, queue_id) = match header.dead_letter_topic()? {
        Some(dead_letters) => (dead_letters.into(), 0),
        None => (std::borrow::Cow::from(header.topic), header.queue_id(client).await?),
    };
    let partition = client.partition(&topic, queue_id, IfMissing::Create).await?;
    client.sends_to(partition.tenant());
    let mut properties = Properties::decode(header.get("properties", "i").unwrap_or_default())?;
    let is_transactional = properties.get(transactions::IS_PREPARED) == Some("true") && !topic.starts_with('%');
    if let Some(owner) =
        client.other_owner(if is_transactional { &shared.held.halves.name } else { &partition }).await?
    {
        let mut with_queue = request.clone().with(header.name("queueId", "e"), queue_id);
        if terms.is_retried {
            with_queue.fields.push(AWAITED, true);
        }
        let relay = Box::pin(client.relay_to(&owner)).await?;
        let response = relay.send(&with_queue).await?;
        drop(order);
        return response.await;
    }

    let now_ms = now_ms();
    let route = match take_due_ms(&mut properties, &shared.settings, now_ms)? {
        _ if is_transactional => {
            Route::Undecided(transactions::begin(client, &partition, (&topic, queue_id), &mut properties, now_ms)?)
        }
        Some(due_ms) if !topic.starts_with(DEAD_LETTER_PREFIX) => Route::At(due_ms),
        Some(_) | None => Route::Now,
    };
    if header.is_batch && !matches!(route, Route::Now) {
        return Err(Malformed("a batch can be neither delayed nor transactional").into());
    }
    if matches!(route, Route::Now) {
        wait_for_rate_limits(client, partition.tenant(), terms).await?;
    }
    let unique_key = properties.get(mapping::UNIQUE_KEY).filter(|_| is_transactional).map(str::to_owned);
    let entry = header.entry(properties)?;
    let messages = u64::from(entry.metadata.num_messages_in_batch().unsigned_abs());
    let transaction = if let Route::Undecided(envelope) = &route { envelope.transaction_id() } else { None };
    let is_retry = topic.starts_with(RETRY_PREFIX);
    // The charge of the body stands for the entry from now on, which is a copy.
    request.body = Bytes::new();
    let offset = store(client, &partition, entry, route, terms, order).await?;

    let id = |index| {
        let physical = offset.map(|offset| PhysicalOffset { is_retry, queue_id, offset: offset + index }.encode());
        message_id(client.origin.host, physical.or(transaction).unwrap_or(u64::MAX >> 1))
    };
    let mut response = Command::success()
        .with("msgId", (0..messages).map(id).collect::<Vec<_>>().join(","))
        .with("queueId", queue_id)
        .with("queueOffset", offset.unwrap_or(0));
    unique_key.into_iter().for_each(|key| response.fields.push("transactionId", key));
    Ok(response)
}

/// Copies a message that a consumer has failed on to its group's retry topic after a delay, or to its dead letters.
pub(crate) async fn send_back(client: &Client, request: &Command) -> Result<Command, Refusal> {
    let (group, physical_offset) = (names::group(request.text("group")?)?, request.number("offset")?);
    let (at, origin) = (PhysicalOffset::decode(physical_offset), request.text("originTopic")?);
    let retry_topic = format!("{RETRY_PREFIX}{group}");
    let topic = if at.is_retry && !origin.starts_with(RETRY_PREFIX) { &retry_topic } else { origin };
    let source = client.partition(topic, at.queue_id, IfMissing::Refuse).await?;
    if let Some(owner) = client.other_owner(&source).await? {
        return client.forward(&owner, request).await;
    }
    client.session.authorize(&Access::Consume { topic: source.clone(), subscription: Some(group.to_owned()) }).await?;
    let (level, max_retries) = (request.number::<i64>("delayLevel")?, request.optional_number("maxReconsumeTimes")?);
    // Waiting for the turn first limits the messages that are in memory.
    let order = client.send_order.lock().await;
    let mut message = mapping::message_in(topic, reader::read_one(client, &source, at.offset).await?.message);

    let (settings, times) = (&client.shared.settings, i64::from(message.reconsume_times));
    let (target, route) = if level < 0 || times >= max_retries.unwrap_or(MAX_RETRIES) {
        (format!("{DEAD_LETTER_PREFIX}{group}"), Route::Now)
    } else {
        let delay = delay_of_level(if level > 0 { level } else { FIRST_RETRY_LEVEL + times }, settings);
        (retry_topic, Route::At(now_ms() + delay.as_millis() as u64))
    };
    message.reconsume_times += 1;
    let id = || message_id(client.origin.host, physical_offset);
    for (name, value) in [(RETRY_TOPIC, origin.to_owned()), (ORIGIN_MESSAGE_ID, id())] {
        if message.properties.get(name).is_none() {
            message.properties.set(name, value);
        }
    }
    let target = client.partition(&target, 0, IfMissing::Create).await?;
    if matches!(route, Route::Now) {
        client.sends_to(target.tenant());
        let _memory = client.origin.account.borrow().lease(message.body.len());
        wait_for_rate_limits(client, target.tenant(), Terms::default()).await?;
    }
    store(client, &target, mapping::entry(message), route, Terms::default(), order).await?;
    Ok(Command::success())
}

/// Waits for the debt of the connection's earlier messages to a tenant. The caller holds [`Client::send_order`].
async fn wait_for_rate_limits(client: &Client, tenant: &str, terms: Terms) -> Result<(), Refusal> {
    let paid = client.publisher.borrow().links.wait_for_debt(tenant, terms.is_retried);
    Ok(paid.await?)
}

/// Makes an entry durable, and returns its offset if it is in its partition and this broker owns that. The next send of
/// the connection starts as soon as this one is on its way.
async fn store(
    client: &Client,
    partition: &TopicName,
    entry: Entry,
    route: Route,
    terms: Terms,
    order: MutexGuard<'_, ()>,
) -> Result<Option<u64>, Refusal> {
    let (shared, bytes) = (&client.shared, entry.payload.len());
    let _room = client.unconfirmed.acquire_many((bytes as u32).min(MAX_UNCONFIRMED_BYTES)).await;
    client.sends_to(partition.tenant());
    let _memory = client.origin.account.borrow().lease(bytes.saturating_sub(terms.charged_bytes));
    let held = match route {
        Route::Now => None,
        Route::At(due_ms) => Some(Envelope::new(partition, due_ms)),
        Route::Undecided(envelope) => Some(envelope),
    };
    let durable = match held {
        None => {
            let mut publisher = client.publisher.borrow_mut();
            publisher.links.set_retried(terms.is_retried);
            Either::Left(publisher.submit(partition, entry))
        }
        Some(envelope) => {
            Box::pin(check_later_publish(client, partition, &entry)).await?;
            shared.broker.usage_sharing().count_until(partition.tenant(), bytes, envelope.due_ms);
            let durable = Box::pin(shared.held.hold(&shared.broker, envelope, entry)).await?;
            Either::Right(async { durable.await.map(|()| None) })
        }
    };
    drop(order);
    durable.await.map_err(refusal_of_publish)
}

fn refusal_of_publish(error: BrokerError) -> Refusal {
    match error.kind {
        BrokerErrorKind::NotAllowed => Refusal::new(code::MESSAGE_ILLEGAL, error.message),
        _ => error.into(),
    }
}

/// Refuses now what the partition would refuse when the message is released, because nobody can be told then.
async fn check_later_publish(client: &Client, partition: &TopicName, entry: &Entry) -> Result<(), Refusal> {
    client.session.authorize(&Access::produce(partition.clone())).await?;
    let policies = client.shared.broker.inherited_policies(partition).await?;
    if policies.encryption_required {
        return Err(Malformed("the namespace requires encryption").into());
    }
    let bytes = entry.metadata.encoded_len() + entry.payload.len();
    if bytes + ENVELOPE_BYTES > client.shared.broker.config().max_message_bytes
        || policies.max_message_bytes.is_some_and(|max_bytes| bytes > max_bytes as usize)
    {
        return Err(Malformed("it exceeds the maximum message size").into());
    }
    // A partition that is terminated, deleted or over its quota closes its producers and refuses new ones.
    let accepted = client.publisher.borrow_mut().check(partition);
    accepted.await.map_err(refusal_of_publish)
}

impl<'a> Header<'a> {
    fn of(request: &'a Command) -> Result<Header<'a>, Refusal> {
        let mut header = Header { request, topic: "", system_flags: 0, is_batch: false };
        header.topic = request.text(header.name("topic", "b"))?;
        header.system_flags = header.number("sysFlag", "f")?.unwrap_or(0);
        header.is_batch =
            request.code == request::SEND_BATCH_MESSAGE || matches!(header.get("batch", "m"), Some("true" | "1"));
        if !(1..=MAX_BODY_BYTES).contains(&request.body.len()) {
            return Err(Malformed("the body must have from 1 byte to 4 MiB").into());
        }
        Ok(header)
    }

    fn name(&self, long: &'static str, short: &'static str) -> &'static str {
        if self.request.code == request::SEND_MESSAGE { long } else { short }
    }

    fn get(&self, long: &'static str, short: &'static str) -> Option<&'a str> {
        self.request.fields.get(self.name(long, short))
    }

    fn number<T: std::str::FromStr>(&self, long: &'static str, short: &'static str) -> Result<Option<T>, Refusal> {
        self.request.optional_number(self.name(long, short))
    }

    async fn queue_id(&self, client: &Client) -> Result<u32, Refusal> {
        match u32::try_from(self.number::<i32>("queueId", "e")?.unwrap_or(-1)) {
            Ok(queue_id) => Ok(queue_id),
            Err(_) => {
                let topic = Box::pin(client.current_topic(self.topic, IfMissing::Create)).await?;
                Ok(NEXT_QUEUE.fetch_add(1, Relaxed) % topic.queues())
            }
        }
    }

    /// An ordered consumer sends a message on which it has given up to its retry topic. So does any consumer whose
    /// request to send a message back has failed.
    fn dead_letter_topic(&self) -> Result<Option<String>, Refusal> {
        let Some(group) = self.topic.strip_prefix(RETRY_PREFIX) else { return Ok(None) };
        let times = i64::from(self.number::<i32>("reconsumeTimes", "j")?.unwrap_or(0));
        let retries = times - i64::from(self.request.version >= VERSION_5);
        let max_retries = self.number("maxReconsumeTimes", "l")?.unwrap_or(MAX_RETRIES);
        Ok((retries >= max_retries).then(|| format!("{DEAD_LETTER_PREFIX}{group}")))
    }

    fn entry(&self, properties: Properties) -> Result<Entry, Refusal> {
        let body = wire::decompress(self.system_flags, &self.request.body)?;
        let born_ms = self.number("bornTimestamp", "g")?.unwrap_or(0);
        if self.is_batch {
            let messages = wire::decode_batch(&body).map(|message| Ok(Message { born_ms, ..message? }));
            return Ok(mapping::batch_entry(messages)?);
        }
        let flag = self.number("flag", "h")?.unwrap_or(0);
        let reconsume_times = self.number("reconsumeTimes", "j")?.unwrap_or(0);
        Ok(mapping::entry(Message { flag, reconsume_times, born_ms, properties, body }))
    }
}

/// Removes the properties that ask for a delay, and returns when the message is due if that is in the future.
fn take_due_ms(properties: &mut Properties, settings: &Settings, now_ms: u64) -> Result<Option<u64>, Refusal> {
    let mut take = |name| {
        let number = properties.take(name).map(|text| text.parse::<i64>()).transpose();
        number.map_err(|_| Refusal::new(code::MESSAGE_ILLEGAL, format!("the property {name} is not a number")))
    };
    let delay_ms = match (take(DELAY_LEVEL)?, take(DELAY_SECONDS)?, take(DELAY_MS)?, take(DELIVER_AT_MS)?) {
        (Some(level @ 1..), ..) => return Ok(Some(now_ms + delay_of_level(level, settings).as_millis() as u64)),
        (_, Some(seconds), ..) => seconds.saturating_mul(1000),
        (_, _, Some(ms), _) => ms,
        (_, _, _, Some(at_ms)) => at_ms.saturating_sub_unsigned(now_ms),
        (_, None, None, None) => 0,
    };
    let (delay_ms, max_ms) = (u64::try_from(delay_ms).unwrap_or(0), settings.max_delay.as_millis() as u64);
    if delay_ms > max_ms {
        return Err(Refusal::new(code::MESSAGE_ILLEGAL, format!("the delay exceeds ropMaxDelayTime, {max_ms} ms")));
    }
    Ok((delay_ms > 0).then_some(now_ms + delay_ms))
}

/// Levels count from 1, and those above the highest mean the highest.
fn delay_of_level(level: i64, settings: &Settings) -> Duration {
    let levels = &settings.delay_levels;
    levels[level.clamp(1, levels.len() as i64) as usize - 1]
}
