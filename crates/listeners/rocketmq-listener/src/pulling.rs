//! Pulls with their filters, and the other requests that read a queue.

use std::sync::Arc;
use std::time::Duration;

use broker::api::discarding::{Reason, Unit};
use broker::api::{Access, FetchError, LogOffsets, Outbox, TopicName};
use gateway::{names::TAGS, now_ms};
use network::OUTPUT_HIGH_WATERMARK;
use runtime::TaskKind;
use serde::Deserialize;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use crate::client::Client;
use crate::groups::Subscription;
use crate::mapping;
use crate::names::{self, PhysicalOffset, RETRY_PREFIX};
use crate::reader::{ISOLATION, Reader, Stored, read_one};
use crate::refusal::Refusal;
use crate::routes::IfMissing;
use crate::selector::Selector;
use crate::wire::{Command, Placement, code, request};

/// The system flags of a pull.
const COMMITS_OFFSET: i32 = 1;
const MAY_WAIT: i32 = 2;
const HAS_SUBSCRIPTION: i32 = 4;

/// The longest time for which a pull waits. It is shorter than that after which a relay gives up.
const MAX_WAIT: Duration = Duration::from_secs(30);

/// A response ends with the message that exceeds its size, or the size that the client asks for.
const DEFAULT_RESPONSE_BYTES: usize = 256 << 10;
const MAX_RESPONSE_BYTES: usize = 1 << 20;

/// For how long a pull waits for memory at least. Each new pull reads again, which counts as dispatched.
const MIN_MEMORY_WAIT: Duration = Duration::from_secs(1);

/// For how long memory is set aside for a pull that reads its messages again.
const RESERVATION: Duration = Duration::from_millis(200);

/// The most fetches of a pull, and the most messages that it looks at. The client then gets a later offset to go on from.
const MAX_FETCHES: usize = 16;
const MAX_SCANNED: usize = 16_000;

/// The messages that a consumer wants.
#[derive(Debug)]
enum Filter {
    All,
    /// Sorted.
    Tags(Vec<String>),
    Sql(Selector),
}

/// What a pull asks for.
struct Pull<'a> {
    topic: &'a str,
    queue_id: u32,
    offset: u64,
    max_messages: u64,
    max_bytes: usize,
    filter: Filter,
}

/// Returns messages from an offset on, waiting for the first if the client allows it.
///
/// If its tenant has no room for them, it drops them, queues for memory, and reads them again. At its deadline it tells
/// the client to pull from the same offset. Nothing may be awaited between its return and the write that charges the
/// response, or other pulls would see the same room.
pub(crate) async fn pull(client: &Client, request: &Command) -> Result<Command, Refusal> {
    let (group, partition) = (names::group(request.text("consumerGroup")?)?, client.partition_of(request).await?);
    let flags: i32 = request.number("sysFlag")?;
    let wait_ms = if flags & MAY_WAIT == 0 { 0 } else { request.number("suspendTimeoutMillis")? };
    let deadline = Instant::now() + Duration::from_millis(wait_ms).min(MAX_WAIT);
    let response = read_queue(client, request, group, &partition, deadline).await?;
    let (outbox, bytes) = (&client.origin.outbox, response.body.len());
    if bytes == 0 {
        return Ok(response);
    }
    outbox.set_tenant(partition.tenant());
    if bytes <= outbox.share().room() || outbox.share().would_grant(bytes) {
        return Ok(response);
    }
    let mut retry = Command::new(code::PULL_RETRY_IMMEDIATELY).with("nextBeginOffset", request.text("queueOffset")?);
    for (name, value) in response.fields.iter().filter(|(name, _)| *name != "nextBeginOffset") {
        retry = retry.with(name, value);
    }
    drop(response);
    let deadline = deadline.max(Instant::now() + MIN_MEMORY_WAIT);
    // Dropping the first branch gives up its place in the queue.
    let reserved = runtime::select! {
        reserved = timeout_at(deadline, reserve(Arc::clone(outbox), bytes)) => reserved,
        refusal = client.closing() => return Err(refusal),
    };
    let Ok(Ok(_reservation)) = reserved else { return Ok(retry) };
    Box::pin(read_queue(client, request, group, &partition, Instant::now())).await
}

/// Queues for memory, and returns what keeps it for at most [`RESERVATION`]. A task does that, because no handler is
/// polled while its client does not read. Such a client gets nothing.
fn reserve(outbox: Arc<Outbox>, bytes: usize) -> oneshot::Receiver<oneshot::Sender<()>> {
    let (mut answer, reserved) = oneshot::channel();
    runtime::spawn(TaskKind::Job("memory for a RocketMQ pull"), async move {
        // Either branch ends the wait.
        let _grant = runtime::select! {
            grant = outbox.share().acquire(bytes) => grant,
            () = answer.closed() => return,
        };
        let (reservation, ended) = oneshot::channel();
        if outbox.bytes() <= OUTPUT_HIGH_WATERMARK && answer.send(reservation).is_ok() {
            // Whichever comes first releases the grant.
            let _ = timeout(RESERVATION, ended).await;
        }
    });
    reserved
}

/// Returns the response to a pull, from this broker or from the queue's owner.
async fn read_queue(
    client: &Client,
    request: &Command,
    group: &str,
    partition: &TopicName,
    deadline: Instant,
) -> Result<Command, Refusal> {
    let flags: i32 = request.number("sysFlag")?;
    if let Some(owner) = client.other_owner(partition).await? {
        let relay = Box::pin(client.relay_to(&owner)).await?;
        let response = relay.send(request).await?;
        // A pull changes nothing that its client would miss.
        let response = runtime::select! {
            response = response => response?,
            refusal = client.closing() => return Err(refusal),
        };
        return Ok(response);
    }
    let pull = Pull {
        topic: request.text("topic")?,
        queue_id: request.number("queueId")?,
        // The client of a negative offset is told where the queue starts.
        offset: u64::try_from(request.number::<i64>("queueOffset")?).unwrap_or(u64::MAX),
        max_messages: request.number::<u64>("maxMsgNums")?.max(1),
        max_bytes: request
            .optional_number("maxMsgBytes")?
            .unwrap_or(DEFAULT_RESPONSE_BYTES)
            .clamp(1, MAX_RESPONSE_BYTES),
        filter: Filter::of_pull(client, request, flags)?,
    };

    let access = Access::Consume { topic: partition.clone(), subscription: Some(group.to_owned()) };
    Box::pin(client.session.authorize(&access)).await?;
    let queue = client.group_queues.get(group, partition)?;
    let mut reader = queue.take_reader(client).await?;
    let committed = if flags & COMMITS_OFFSET == 0 { None } else { request.number("commitOffset").ok() };
    Box::pin(queue.on_pull(client, &mut reader, pull.offset, committed)).await?;
    reader.seek(pull.offset);
    let response = loop {
        let response = match pull.read(client, &mut reader).await {
            Err(FetchError::OutOfRange(offsets)) => {
                Box::pin(client.shared.broker.owners().prove_ownership(partition)).await?;
                break pull.moved(offsets);
            }
            read => read?,
        };
        if response.code != code::PULL_NOT_FOUND {
            break response;
        }
        tokio::task::yield_now().await;
        // All branches are cancel-safe. The deadline comes first, so that a pull always ends.
        runtime::select! {
            biased;
            () = sleep_until(deadline) => break response,
            refusal = client.closing() => return Err(refusal),
            () = reader.log.wait_beyond(pull.offset, ISOLATION) => {}
        }
    };
    queue.keep_reader(reader, client.shared.broker.memory());
    Ok(response)
}

/// Answers the requests for the first and the next offset of a queue, the offset of a time, and the time of the first.
pub(crate) async fn describe_queue(client: &Client, request: &Command) -> Result<Command, Refusal> {
    let partition = client.partition_of(request).await?;
    if let Some(owner) = client.other_owner(&partition).await? {
        return client.forward(&owner, request).await;
    }
    client.shared.broker.owners().prove_no_former_owner(&partition).await?;
    let _reading = client.reading.acquire().await;
    if [request::GET_MAX_OFFSET, request::GET_MIN_OFFSET].contains(&request.code) {
        client.session.authorize(&Access::Consume { topic: partition.clone(), subscription: None }).await?;
        if let Some(ends) = client.session.broker().closed_topics().ends(&partition).await
            && let Some(offset) = if request.code == request::GET_MAX_OFFSET { Some(ends.end) } else { ends.start }
        {
            return Ok(Command::success().with("offset", offset));
        }
    }
    let mut reader = Reader::open(client, &partition).await?;
    let end = reader.log.offsets()?.stable;
    let offset = match request.code {
        request::GET_MAX_OFFSET => end,
        request::GET_MIN_OFFSET => reader.log.earliest().await?,
        request::SEARCH_OFFSET_BY_TIMESTAMP => {
            // The upper boundary is the last message up to the time, and the lower one the first from the time on.
            let is_upper = request.fields.get("boundaryType").is_some_and(|kind| kind.eq_ignore_ascii_case("upper"));
            let time_ms = request.number::<i64>("timestamp")?.max(0) as u64 + u64::from(is_upper);
            let first = reader.log.offset_at_time(time_ms).await?.map_or(end, |first| first.min(end));
            first.saturating_sub(is_upper.into()).max(reader.log.offsets()?.start)
        }
        _ => {
            let start = reader.log.earliest().await?;
            reader.seek(start);
            reader.fetch(u64::from(u32::MAX)).await?;
            let first = reader.next().await?;
            return Ok(Command::success().with("timestamp", first.map_or(-1, |first| first.stored_ms as i64)));
        }
    };
    Ok(Command::success().with("offset", offset))
}

/// Returns the message with a physical offset, which is the end of the id that its producer was given.
pub(crate) async fn view(client: &Client, request: &Command) -> Result<Command, Refusal> {
    let (topic, at) = (request.text("topic")?, PhysicalOffset::decode(request.number("offset")?));
    let partition = client.partition(topic, at.queue_id, IfMissing::Refuse).await?;
    if let Some(owner) = client.other_owner(&partition).await? {
        return client.forward(&owner, request).await;
    }
    client.shared.broker.owners().prove_no_former_owner(&partition).await?;
    let _reading = client.reading.acquire().await;
    let stored = read_one(client, &partition, at.offset).await?;
    Ok(Command { body: encode(client, topic, at.queue_id, stored).into(), ..Command::success() })
}

/// A consumer asks this when it starts, and fails at once if its filter cannot be applied.
pub(crate) fn check_subscription(request: &Command) -> Result<Command, Refusal> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Body {
        subscription_data: Subscription,
    }
    let subscription = request.json::<Body>()?.subscription_data;
    Filter::parse(subscription.expression_type.as_deref(), subscription.sub_string.as_deref())?;
    Ok(Command::success())
}

impl Pull<'_> {
    /// Returns what the log has now. The reader stands at the pull's offset.
    async fn read(&self, client: &Client, reader: &mut Reader) -> Result<Command, FetchError> {
        let _reading = client.reading.acquire().await;
        let offsets = reader.log.offsets()?;
        if !(offsets.start..=offsets.end).contains(&self.offset) {
            return Err(FetchError::OutOfRange(offsets));
        }
        let (mut body, mut found, mut fetches, now_ms) = (Vec::new(), 0, 0, now_ms());
        let count = |reason: &Reason| client.shared.broker.discards().note(*reason, Unit::Entries, 1);
        let is_dropped = |message: &gateway::Message| expiry_reason(message, now_ms).inspect(count).is_some();
        for _ in 0..MAX_SCANNED {
            match reader.next().await? {
                Some(stored) if self.filter.matches(&stored.message) && !is_dropped(&stored.message) => {
                    body.append(&mut encode(client, self.topic, self.queue_id, stored));
                    found += 1;
                    if found == self.max_messages || body.len() >= self.max_bytes {
                        break;
                    }
                }
                // A long filter must not keep the thread for all the messages that it refuses.
                Some(_) => tokio::task::coop::consume_budget().await,
                None if fetches < MAX_FETCHES && reader.fetch((self.max_messages - found).min(1 << 20)).await? => {
                    fetches += 1;
                }
                None => break,
            }
        }
        let code = match found {
            1.. => code::SUCCESS,
            0 if reader.offset() > self.offset => code::PULL_RETRY_IMMEDIATELY,
            0 => code::PULL_NOT_FOUND,
        };
        Ok(Command { body: body.into(), ..response(code, reader.offset(), reader.log.offsets()?) })
    }

    /// An offset beyond the end of a log that still has its first message is left from a deleted topic of the same
    /// name, so the consumer has read nothing of this one.
    fn moved(&self, offsets: LogOffsets) -> Command {
        let is_at_end = offsets.start > 0 && (offsets.end..u64::MAX).contains(&self.offset);
        response(code::PULL_OFFSET_MOVED, if is_at_end { offsets.stable } else { offsets.start }, offsets)
    }
}

fn response(code: i32, next_offset: u64, offsets: LogOffsets) -> Command {
    Command::new(code)
        .with("suggestWhichBrokerId", 0)
        .with("nextBeginOffset", next_offset)
        .with("minOffset", offsets.start)
        .with("maxOffset", offsets.stable)
}

fn encode(client: &Client, topic: &str, queue_id: u32, Stored { offset, stored_ms, message }: Stored) -> Vec<u8> {
    let physical_offset = PhysicalOffset { is_retry: topic.starts_with(RETRY_PREFIX), queue_id, offset }.encode();
    let at = Placement { topic, queue_id, offset, physical_offset, stored_ms, host: client.origin.host };
    mapping::message_in(topic, message).encode(&at)
}

impl Filter {
    /// Without a subscription that is at least as new as the pull, nothing is filtered. Clients check the tags again,
    /// whereas an outdated filter would skip messages for good. They do not check a filter in SQL92 again, so its pulls
    /// wait for the next heartbeat. The Go client's pulls do not say which kind they have.
    fn of_pull(client: &Client, request: &Command, flags: i32) -> Result<Filter, Refusal> {
        let kind = request.fields.get("expressionType");
        if flags & HAS_SUBSCRIPTION != 0 {
            return Filter::parse(kind, request.fields.get("subscription"));
        }
        let (group, topic) = (request.text("consumerGroup")?, request.text("topic")?);
        let (version, heartbeat) = (request.optional_number("subVersion")?.unwrap_or(0), client.heartbeat.borrow());
        match heartbeat.as_ref().and_then(|(heartbeat, _)| heartbeat.subscription(group, topic, version)) {
            Some(known) => Filter::parse(known.expression_type.as_deref(), known.sub_string.as_deref()),
            None if kind == Some("SQL92") || request.language_name() == "GO" => {
                Err(Refusal::new(code::SUBSCRIPTION_NOT_EXIST, "the subscription is unknown until the next heartbeat"))
            }
            None => Filter::parse(kind, None),
        }
    }

    fn parse(kind: Option<&str>, expression: Option<&str>) -> Result<Filter, Refusal> {
        let malformed = |why: String| Refusal::new(code::SUBSCRIPTION_PARSE_FAILED, why);
        match kind {
            None | Some("" | "TAG") => {}
            Some("SQL92") => {
                return Selector::parse(expression.unwrap_or_default()).map(Filter::Sql).map_err(malformed);
            }
            Some(_) => return Err(malformed("the type of a filter must be TAG or SQL92".to_owned())),
        }
        let tags = expression.filter(|text| text.trim() != "*").unwrap_or_default().split("||").map(str::trim);
        let mut tags: Vec<String> = tags.filter(|tag| !tag.is_empty()).map(str::to_owned).collect();
        tags.sort_unstable();
        Ok(if tags.is_empty() { Filter::All } else { Filter::Tags(tags) })
    }

    fn matches(&self, message: &gateway::Message) -> bool {
        match self {
            Filter::All => true,
            Filter::Tags(tags) => {
                message.text(TAGS).is_some_and(|tag| tags.binary_search_by(|wanted| wanted.as_str().cmp(tag)).is_ok())
            }
            Filter::Sql(selector) => selector.matches(&mapping::message(message.clone()).properties),
        }
    }
}

/// Returns the reason to skip a message that has expired.
fn expiry_reason(message: &gateway::Message, now_ms: u64) -> Option<Reason> {
    Reason::Expired { at_ms: message.expires_at_ms()?, now_ms }.if_due()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_lets_its_tags_through() {
        // "Aa" and "BB" have the same hash code in Java.
        for (expression, expected) in [("*", "Aa BB c -"), ("", "Aa BB c -"), ("Aa", "Aa"), (" c||Aa || ", "Aa c")] {
            let filter = Filter::parse(Some("TAG"), Some(expression)).unwrap();
            let matches = |tag: &&'static str| {
                let mut message = gateway::Message::default();
                message.push(if *tag == "-" { "other" } else { TAGS }, *tag);
                filter.matches(&message)
            };
            assert_eq!(["Aa", "BB", "c", "-"].into_iter().filter(matches).collect::<Vec<_>>().join(" "), expected);
        }
        assert!(Filter::parse(Some("SQL92"), Some("a >")).is_err());
    }

    #[test]
    fn only_the_expiry_that_a_listener_has_written_hides_a_message() {
        let amqp = Some(gateway::Native { protocol: gateway::Protocol::Amqp, bytes: Default::default() });
        for (native, expires_at, is_delivered) in [(&amqp, "5", false), (&amqp, "15", true), (&None, "5", true)] {
            let mut message = gateway::Message { native: native.clone(), ..Default::default() };
            message.push(gateway::names::EXPIRES_AT, expires_at);
            assert_eq!(expiry_reason(&message, 10).is_none(), is_delivered);
        }
    }
}
