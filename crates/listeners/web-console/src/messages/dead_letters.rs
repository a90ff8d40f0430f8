//! One step of listing the dead letters of a topic, or of publishing them again where they came from.
//!
//! The letters that wait are the backlog of a subscription. Invariant: an entry is acknowledged only when the copies of
//! all its messages are durable, so an interrupted replay may repeat a letter and never loses one.

use std::time::Duration;

use authorization::DEAD_LETTER_SUBSCRIPTION;
use broker::api::{
    Access, Ack, AckId, AckIds, BrokerError, BrokerErrorKind, Domain, Fetch, FetchedEntry, InitialPosition,
    IsolationLevel, LogHandle, Peer, Position, PublishHeader, Session, TopicName, is_system,
};
use gateway::{
    ConsumerId, Gateway, LinkEvent, Links, Message, MessageCopy, ProducerId, ProducerOptions, QUEUE_SUBSCRIPTION,
    REPLAY_SUBSCRIPTION, Unpacked, names, new_consumer, now_ms, unpack,
};
use network::Question;
use pulsar_proto::hash::java_string_hash;
use pulsar_proto::proto::MessageMetadata;
use pulsar_proto::topic_name::encode_form;
use runtime::HashMap;
use runtime::clock::since_start;
use serde_json::{Value, json};

use super::search::Turns;
use super::{AvroSchemas, MAX_EXPANSION, MAX_SHOWN, preview, read_error, schema_version};

/// With these properties, a copy would be given up or expire at once.
const SPENT_PROPERTIES: [&str; 4] = ["RECONSUMETIMES", "DELAY_TIME", "RECONSUME_TIME", names::EXPIRES_AT];

/// Bounds the memory for the copies of one entry.
const MAX_BATCH: u32 = 10_000;

/// A step ends with the entry during which this time is up.
const STEP_TIME: Duration = Duration::from_secs(1);

/// Reads the entries that a subscription has not acknowledged.
struct Backlog {
    session: Session,
    topic: TopicName,
    subscription: String,
    log: LogHandle,
    /// The number of entries that have been passed and stay in the backlog.
    passed: u64,
    /// The offset at which the first step saw the topic end. A letter that fails again comes after it.
    end: u64,
    is_at_end: bool,
    /// `None` until the first entry has been read.
    deadline: Option<Duration>,
}

/// An entry of a dead letter topic.
struct Letter {
    metadata: MessageMetadata,
    entry: FetchedEntry,
    messages: Vec<(u32, Message)>,
}

/// Publishes copies, and acknowledges their letters.
struct Replay<'a> {
    gateway: &'a Gateway,
    links: Links<()>,
    consumer: ConsumerId,
    producers: HashMap<TopicName, ProducerId>,
}

pub(crate) async fn list(gateway: &Gateway, turns: &Turns, question: &Question) -> Result<Value, BrokerError> {
    let _turn = turns.of_tenant(question.topic("topic")?.tenant()).await;
    let mut backlog = Backlog::open(gateway, question).await?;
    let schemas = AvroSchemas::of(gateway.broker(), &backlog.topic).await?;
    let (limit, mut shown) = (question.limit()?.min(MAX_SHOWN), Vec::new());
    while shown.len() < limit
        && let Some(Letter { entry, messages, .. }) = backlog.next().await?
    {
        for (index, message) in messages.iter().take(MAX_SHOWN) {
            let mut view = preview(&entry, *index, message, schemas.of_entry(&entry.payload));
            view["batch"] = json!(messages.len());
            match target_of(&backlog.topic, message, None) {
                Ok(origin) => view["origin"] = json!(origin.as_str()),
                Err(error) => view["problem"] = json!(error.message),
            }
            shown.push(view);
        }
    }
    Ok(backlog.answer(json!({ "messages": shown })))
}

/// Replays all letters, or those of the entry `id`. One that cannot be replayed stays, and does not hold up the others.
pub(crate) async fn replay(gateway: &Gateway, turns: &Turns, question: &Question) -> Result<Value, BrokerError> {
    let (to, id) = (question.optional_topic("to")?, question.text("id"));
    if let Some(to) = &to {
        gateway.broker().session(question.caller()).authorize(&Access::produce(to.clone())).await?;
    }
    // The turn also keeps two replays from copying the same letter.
    let _turn = turns.of_tenant(question.topic("topic")?.tenant()).await;
    let mut backlog = Backlog::open(gateway, question).await?;
    let (mut opened, mut replayed, mut left, mut problem) = (None, 0, 0, None);
    while let Some(letter) = backlog.next().await? {
        if letter.messages.is_empty() || id.is_some_and(|id| id != letter.entry.position.to_string()) {
            continue;
        }
        backlog.is_at_end = id.is_some();
        let outcome = async {
            let targets = letter.messages.iter().map(|(_, message)| target_of(&backlog.topic, message, to.as_ref()));
            let targets = targets.collect::<Result<Vec<_>, _>>()?;
            // A topic without dead letters must not get a subscription, which would keep its messages.
            let replay = match opened.take() {
                Some(replay) => replay,
                None => Replay::open(gateway, &backlog).await?,
            };
            let replay = opened.insert(replay);
            replay.copy(&backlog.topic, &letter, targets).await?;
            Ok::<_, BrokerError>(replay.acknowledge(letter.entry.position).await)
        };
        match outcome.await {
            Ok(acknowledged) => {
                acknowledged?;
                (backlog.passed, replayed) = (backlog.passed - 1, replayed + letter.messages.len());
            }
            Err(error) => {
                left += letter.messages.len();
                problem.get_or_insert(format!("{}: {}", letter.entry.position, error.message));
            }
        }
    }
    Ok(backlog.answer(json!({ "replayed": replayed, "left": left, "problem": problem })))
}

impl Backlog {
    async fn open(gateway: &Gateway, question: &Question) -> Result<Backlog, BrokerError> {
        let (session, topic) = (gateway.broker().session(question.caller()), question.topic("topic")?);
        let log = session.inspect_log(&topic).await?;
        let existing = gateway.broker().subscriptions(&topic).await?;
        let exists = |name: &str| existing.iter().any(|one| one == name);
        let keeping = [QUEUE_SUBSCRIPTION, DEAD_LETTER_SUBSCRIPTION].into_iter().find(|name| exists(name));
        let default = keeping.unwrap_or(REPLAY_SUBSCRIPTION);
        let subscription = question.text("subscription").unwrap_or(default).to_owned();
        session.authorize(&Access::Consume { topic: topic.clone(), subscription: Some(subscription.clone()) }).await?;
        // A mistyped name would replay all letters again, and leave a subscription that keeps the later ones.
        if !exists(&subscription) && subscription != default {
            return Err(refused(format!("{topic} has no subscription `{subscription:.300}`: correct it or create it")));
        }
        let end = question.number("end")?.unwrap_or(u64::MAX).min(log.offsets().map_err(read_error)?.stable);
        let passed = question.number::<u32>("from")?.unwrap_or(0).into();
        Ok(Backlog { session, topic, subscription, log, passed, end, is_at_end: false, deadline: None })
    }

    /// Returns `None` at the end of the backlog or of the step.
    async fn next(&mut self) -> Result<Option<Letter>, BrokerError> {
        if self.is_at_end || since_start() > *self.deadline.get_or_insert(since_start() + STEP_TIME) {
            return Ok(None);
        }
        let broker = self.session.broker();
        let stored = broker.peek(&self.topic, &self.subscription, self.passed + 1).await?;
        let Some(stored) = stored.filter(|stored| stored.index.is_none_or(|offset| offset < self.end)) else {
            self.is_at_end = true;
            return Ok(None);
        };
        // Only the entry as it is stored has the fields of the other protocols.
        let unreadable = || refused(format!("cannot read entry {} by its offset: use a consumer", stored.position));
        let (offset, isolation) = (stored.index.ok_or_else(unreadable)?, IsolationLevel::ReadUncommitted);
        self.log.wait_beyond(offset, isolation).await;
        let fetched = self.log.fetch(Fetch { offset, max_bytes: 1, isolation }).await.map_err(read_error)?;
        let is_whole = |entry: &FetchedEntry| entry.position == stored.position && !entry.is_compacted;
        let entry = fetched.entries.into_iter().find(is_whole).ok_or_else(unreadable)?;
        let messages = match unpack(&entry.payload, MAX_EXPANSION * broker.config().max_message_bytes) {
            _ if stored.is_aborted => Vec::new(),
            Unpacked::Messages(messages) if messages.batch_size() > MAX_BATCH => {
                return Err(refused(format!("entry {} has over {MAX_BATCH} messages: use a consumer", entry.position)));
            }
            Unpacked::Messages(messages) => messages.collect(),
            // The first chunk stands for its message, as one that is too large.
            Unpacked::Chunk(chunk) if chunk.index == 0 => {
                gateway::join_chunks(std::slice::from_ref(&entry.payload), 0).collect()
            }
            Unpacked::Chunk(_) => Vec::new(),
        };
        self.passed += 1;
        Ok(Some(Letter { metadata: stored.metadata, entry, messages }))
    }

    fn answer(&self, mut answer: Value) -> Value {
        answer["subscription"] = json!(self.subscription);
        answer["next"] = json!((!self.is_at_end).then_some(self.passed));
        answer["end"] = json!(self.end);
        answer
    }
}

impl<'a> Replay<'a> {
    /// The consumer gets no permits. It only acknowledges.
    async fn open(gateway: &'a Gateway, backlog: &Backlog) -> Result<Replay<'a>, BrokerError> {
        let mut links = Links::for_task(gateway, backlog.session.clone(), Peer::default());
        let mut request = new_consumer(backlog.topic.clone(), backlog.subscription.clone(), links.outbox());
        (request.initial_position, request.force_topic_creation) = (InitialPosition::Earliest, false);
        let consumer = links.subscribe(request);
        let mut replay = Replay { gateway, links, consumer, producers: HashMap::default() };
        match replay.links.event().await {
            LinkEvent::ConsumerFailed { error, .. } => Err(error),
            _ => Ok(replay),
        }
    }

    /// Returns when the copies are durable. `targets` has the topic for each message.
    async fn copy(&mut self, source: &TopicName, letter: &Letter, targets: Vec<TopicName>) -> Result<(), BrokerError> {
        let limit_bytes = MAX_EXPANSION * self.gateway.broker().config().max_message_bytes;
        let copies = MessageCopy::all_of(&letter.entry.payload, limit_bytes).filter(|all| all.len() == targets.len());
        let copies = copies.ok_or_else(|| refused("the batch is incomplete: replay it with a client"))?;
        // Nothing is published before all messages of the entry have passed the checks.
        let mut checked = Vec::new();
        for ((mut copy, target), (_, message)) in copies.into_iter().zip(targets).zip(&letter.messages) {
            self.links.session().authorize(&Access::produce(target.clone())).await?;
            let version = version_at(self.gateway, source, &letter.metadata, &target).await?;
            copy.metadata.schema_version = version.map(|version| version.to_be_bytes().to_vec().into());
            copy.metadata.publish_time = now_ms();
            copy.metadata.properties.retain(|property| !SPENT_PROPERTIES.contains(&property.key.as_str()));
            let partitions = self.gateway.partitions(&target, false).await?;
            checked.push((partitions[partition_of(message) as usize % partitions.len()].clone(), copy));
        }
        for (partition, copy) in checked {
            let options = ProducerOptions { needs_existing_topic: true, ..ProducerOptions::default() };
            let producer =
                *self.producers.entry(partition.clone()).or_insert_with(|| self.links.producer(partition, options));
            self.links.publish_with(producer, (), |name, sequence_id| {
                (PublishHeader { sequence_id, messages: 1, ..PublishHeader::default() }, copy.pack(name, sequence_id))
            });
        }
        let mut outcome = Ok(());
        while self.links.unconfirmed() > 0 {
            if let LinkEvent::Published { result: Err(error), .. } = self.links.event().await {
                outcome = Err(error);
            }
        }
        tokio::time::sleep(self.links.take_throttle()).await;
        outcome
    }

    async fn acknowledge(&mut self, position: Position) -> Result<(), BrokerError> {
        self.links.ack(self.consumer, Ack::Individual(AckIds::One(AckId { position, ack_set: None })), Some(0));
        match tokio::time::timeout(10 * STEP_TIME, self.links.event()).await {
            Ok(LinkEvent::Acked { result, .. }) => result,
            Ok(_) | Err(_) => {
                let why =
                    format!("{position} is replayed, but may still be listed: its acknowledgement was not confirmed");
                Err(BrokerError::new(BrokerErrorKind::ServiceNotReady, why))
            }
        }
    }
}

/// Returns the number that the target has for the schema of a letter.
async fn version_at(
    gateway: &Gateway,
    source: &TopicName,
    letter: &MessageMetadata,
    target: &TopicName,
) -> Result<Option<i64>, BrokerError> {
    let (Some(version), schemas) = (schema_version(letter), gateway.broker().topic_schemas()) else { return Ok(None) };
    let missing = || refused(format!("{target} does not have the letter's schema: upload it there"));
    let own = schemas.schema(source, Some(version)).await?.ok_or_else(missing)?;
    schemas.schema_version(target, &own.schema).await?.ok_or_else(missing).map(Some)
}

/// Returns the topic to which a letter of `source` goes.
fn target_of(source: &TopicName, message: &Message, chosen: Option<&TopicName>) -> Result<TopicName, BrokerError> {
    if let Some(why) = message.text(names::UNDECODED) {
        return Err(refused(format!("the message is {why:.20}: replay it with a client")));
    }
    let target = match (chosen, origin_of(source, message)) {
        (Some(chosen), _) => chosen.clone(),
        (None, Some(origin)) if origin.tenant() == source.tenant() => origin,
        // Any producer can write these properties, and must not reach another tenant with the operator's permissions.
        (None, Some(_)) => return Err(refused("its origin is in another tenant: name the topic to replay it to")),
        (None, None) => return Err(refused("it names no origin: name the topic to replay it to")),
    };
    if is_system(&target) || !target.is_persistent() || target.partitioned_topic() == source.partitioned_topic() {
        return Err(refused(format!("cannot replay to {target}: name another persistent topic")));
    }
    Ok(target)
}

/// Reads what Pulsar's clients, AMQP, RocketMQ, Kafka Connect and Spring Kafka write into their dead letters.
fn origin_of(source: &TopicName, message: &Message) -> Option<TopicName> {
    let beside = |local: &str| TopicName::of(Domain::Persistent, &source.namespace(), local).ok();
    if let Some(group) = source.partitioned_topic().local_name().strip_prefix("%DLQ%") {
        // Only the group that gave up reads its retry topic.
        return beside(&format!("%RETRY%{group}"));
    }
    if let Some(queue) = message.text("x-first-death-queue") {
        return if queue.contains(['/', '%']) { beside(&encode_form(queue)) } else { beside(queue) };
    }
    let name = ["REAL_TOPIC", "__connect.errors.topic", "kafka_dlt-original-topic"]
        .iter()
        .find_map(|one| message.text(one))?;
    if name.contains('/') { TopicName::parse(name).ok() } else { beside(name) }
}

/// Returns the partition that a letter names, or else the hash of its key as Pulsar's Java client computes it.
fn partition_of(message: &Message) -> u32 {
    let of_connect = message.text("__connect.errors.partition").and_then(|text| text.parse().ok());
    let of_spring = || Some(u32::from_be_bytes(message.property("kafka_dlt-original-partition")?[..].try_into().ok()?));
    let of_key = || java_string_hash(&String::from_utf8_lossy(message.key.as_deref().unwrap_or_default()));
    of_connect.or_else(of_spring).unwrap_or_else(of_key)
}

fn refused(why: impl Into<String>) -> BrokerError {
    BrokerError::new(BrokerErrorKind::PreconditionFailed, why.into())
}
