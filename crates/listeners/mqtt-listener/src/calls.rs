//! The requests that only one broker can answer, and that go to it if it is another one.
//!
//! Between brokers, a request or an answer is a Protocol Buffer. Every request may be repeated.

use std::sync::Arc;
use std::time::Duration;

use broker::api::{BrokerError, TopicName};
use bytes::Bytes;
use futures_util::future::join_all;
use mqtt_proto::Reason;
use peers::{Owner, Peers, Service};
use prost::{Message, Oneof};
use runtime::Backoff;
use tokio::time::{Instant, timeout_at};

use crate::appending;
use crate::listener::Shared;
use crate::names::Scope;
use crate::refusal::{is_transient, unavailable};

/// Answers a [`Request`].
pub(crate) const CALLS: Service = Service { name: "mqtt", version: 1, key: "mqttListeners", allows_plaintext: false };

/// A stream that is opened with a [`Relay`], and then carries the packets of that client.
pub(crate) const SESSIONS: Service = Service { name: "mqtt-sessions", ..CALLS };

/// For how long a request is repeated while its broker is unavailable.
const PATIENCE: Duration = Duration::from_secs(30);
const FIRST_DELAY: Duration = Duration::from_millis(10);
const LONGEST_DELAY: Duration = Duration::from_millis(500);

/// A publisher waits this long for other brokers, which is more than they wait for their sessions.
const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_secs(6);

/// A request holds messages up to this size, or a single one.
pub(crate) const REQUEST_BYTES: usize = 256 << 10;

#[derive(Clone, Message)]
struct Envelope {
    #[prost(oneof = "Request", tags = "3, 4, 5, 6")]
    request: Option<Request>,
}

#[derive(Clone, Oneof)]
pub(crate) enum Request {
    /// Sets retained messages. The answer has a reason code for each.
    #[prost(message, tag = 3)]
    Retain(Retain),
    /// Reads a page of retained messages.
    #[prost(message, tag = 4)]
    Scan(Scan),
    /// Stores QoS 2 messages. The answer has a code for each.
    #[prost(message, tag = 5)]
    Append(Append),
    #[prost(message, tag = 6)]
    Announce(Announce),
}

/// A client that has been authenticated.
#[derive(Clone, Message)]
pub(crate) struct Relay {
    #[prost(string, optional, tag = 1)]
    pub(crate) role: Option<String>,
    #[prost(uint64, optional, tag = 2)]
    pub(crate) expires_at_ms: Option<u64>,
    #[prost(string, tag = 3)]
    pub(crate) address: String,
    /// Its CONNECT, without credentials and with a client id.
    #[prost(bytes = "bytes", tag = 4)]
    pub(crate) connect: Bytes,
    #[prost(bool, tag = 5)]
    pub(crate) is_id_assigned: bool,
}

#[derive(Clone, Message)]
pub(crate) struct Retain {
    #[prost(string, tag = 1)]
    scope: String,
    #[prost(message, repeated, tag = 2)]
    messages: Vec<RetainedMessage>,
}

#[derive(Clone, Message)]
pub(crate) struct RetainedMessage {
    #[prost(string, tag = 1)]
    pub(crate) path: String,
    /// Empty to remove the retained message.
    #[prost(bytes = "bytes", tag = 2)]
    pub(crate) entry: Bytes,
}

#[derive(Clone, Message)]
pub(crate) struct Scan {
    #[prost(string, tag = 1)]
    scope: String,
    #[prost(string, tag = 2)]
    filter: String,
    #[prost(string, tag = 3)]
    after: String,
}

#[derive(Clone, Message)]
pub(crate) struct Append {
    #[prost(string, optional, tag = 1)]
    pub(crate) role: Option<String>,
    #[prost(string, tag = 2)]
    pub(crate) topic: String,
    #[prost(message, repeated, tag = 3)]
    pub(crate) entries: Vec<SequencedEntry>,
}

#[derive(Clone, Message)]
pub(crate) struct SequencedEntry {
    #[prost(uint64, tag = 1)]
    pub(crate) producer: u64,
    #[prost(uint32, tag = 2)]
    pub(crate) number: u32,
    #[prost(bytes = "bytes", tag = 3)]
    pub(crate) entry: Bytes,
}

#[derive(Clone, Message)]
pub(crate) struct Announce {
    #[prost(string, repeated, tag = 1)]
    topics: Vec<String>,
}

#[derive(Clone, Message)]
pub(crate) struct Answer {
    #[prost(bytes = "vec", tag = 2)]
    pub(crate) codes: Vec<u8>,
    #[prost(message, repeated, tag = 3)]
    pub(crate) messages: Vec<RetainedMessage>,
    /// The path after which the next page begins.
    #[prost(string, optional, tag = 4)]
    pub(crate) next: Option<String>,
}

impl RetainedMessage {
    /// Returns what a publish with the retain flag sets: an empty payload removes the message.
    pub(crate) fn of(path: &str, message: &gateway::Message) -> RetainedMessage {
        let entry = if message.body.is_empty() { Bytes::new() } else { message.pack("", 0).into_bytes() };
        RetainedMessage { path: path.to_owned(), entry }
    }
}

/// Sets retained messages durably and in order, and returns a reason code for each.
pub(crate) async fn retain(
    shared: &Arc<Shared>,
    messages: Vec<(Scope, RetainedMessage)>,
) -> Result<Vec<Reason>, BrokerError> {
    let mut reasons = Vec::with_capacity(messages.len());
    for run in messages.chunk_by(|(one, _), (other, _)| one == other) {
        let scope = &run[0].0;
        for part in runs_within(run, REQUEST_BYTES, |(_, message)| message.path.len() + message.entry.len()) {
            let messages = part.iter().map(|(_, message)| message.clone()).collect();
            let request = Request::Retain(Retain { scope: scope.to_string(), messages });
            let answer = ask_owner(shared, &shared.partitions.of_scope(scope).topic, &request).await?;
            reasons.extend(answer.codes.into_iter().map(Reason));
        }
    }
    if reasons.len() == messages.len() { Ok(reasons) } else { Err(unavailable("a broker's answer is incomplete")) }
}

/// Returns the next page of the retained messages that a filter's path matches. It checks no permission.
pub(crate) async fn scan(
    shared: &Arc<Shared>,
    scope: &Scope,
    filter: &str,
    after: String,
) -> Result<Answer, BrokerError> {
    let request = Request::Scan(Scan { scope: scope.to_string(), filter: filter.to_owned(), after });
    ask_owner(shared, &shared.partitions.of_scope(scope).topic, &request).await
}

/// Announces new topics to every broker that has sessions. One that cannot be reached finds them by itself.
pub(crate) async fn announce(shared: &Arc<Shared>, topics: Vec<TopicName>) {
    let request = Request::Announce(Announce { topics: topics.iter().map(TopicName::to_string).collect() });
    let elsewhere = async {
        let Some(peers) = &shared.peers else { return };
        let mut owners: Vec<Owner> = Vec::new();
        for slot in shared.partitions.elsewhere() {
            let owner = shared.broker.lookup(&slot.topic).await.ok();
            owners.extend(owner.as_ref().and_then(Owner::other).filter(|owner| !owners.contains(owner)));
        }
        join_all(owners.iter().map(|owner| ask(peers, owner, &request))).await;
    };
    let _ = tokio::join!(shared.index.announce(topics), tokio::time::timeout(ANNOUNCEMENT_TIMEOUT, elsewhere));
}

/// Has a request answered by the owner of `topic`.
pub(crate) async fn ask_owner(
    shared: &Arc<Shared>,
    topic: &TopicName,
    request: &Request,
) -> Result<Answer, BrokerError> {
    persist(PATIENCE, || async {
        match shared.other_owner(topic).await? {
            Some((peers, owner)) => ask(peers, &owner, request).await,
            None => answer(shared, request).await,
        }
    })
    .await
}

async fn ask(peers: &Peers, owner: &Owner, request: &Request) -> Result<Answer, BrokerError> {
    let mut encoded = Vec::with_capacity(request.encoded_len());
    request.encode(&mut encoded);
    Answer::decode(peers.call(&CALLS, owner, &encoded).await?).map_err(|_| unavailable("an answer is malformed"))
}

/// Answers the call of another broker.
pub(crate) async fn serve(shared: Arc<Shared>, request: Bytes) -> Result<Bytes, BrokerError> {
    let request = Envelope::decode(request).ok().and_then(|envelope| envelope.request);
    let request = request.ok_or_else(|| unavailable("the request is malformed or unknown"))?;
    Ok(answer(&shared, &request).await?.encode_to_vec().into())
}

/// Repeats `attempt` while it fails transiently, for at most `patience`.
pub(crate) async fn persist<T, F: Future<Output = Result<T, BrokerError>>>(
    patience: Duration,
    attempt: impl Fn() -> F,
) -> Result<T, BrokerError> {
    let (deadline, mut last) = (Instant::now() + patience, None);
    let mut backoff = Backoff::new(FIRST_DELAY, LONGEST_DELAY);
    while Instant::now() < deadline {
        match timeout_at(deadline, attempt()).await {
            Ok(Err(error)) if is_transient(&error) => last = Some(error),
            Ok(outcome) => return outcome,
            Err(_) => break,
        }
        backoff.wait().await;
    }
    Err(last.unwrap_or_else(|| unavailable("there was no answer in time")))
}

/// Answers a request on this broker.
async fn answer(shared: &Arc<Shared>, request: &Request) -> Result<Answer, BrokerError> {
    let scope_of = |text: &str| Scope::parse(text).ok_or_else(|| unavailable("the scope of a request is invalid"));
    match request {
        Request::Retain(Retain { scope, messages }) => {
            let scope = scope_of(scope)?;
            let partition = shared.partitions.of_scope(&scope).open(shared).await?;
            partition.drop_deleted_retained(shared).await?;
            let messages = messages.iter().map(|message| (message.path.clone(), message.entry.clone())).collect();
            let accepted = partition.retain(&scope, messages, shared.settings.max_retained_bytes).await?;
            if accepted.contains(&false) {
                let namespace = &scope.namespace;
                tracing::info!(%namespace, "an MQTT message is not retained: the namespace has reached mqttMaxRetainedSizeMB, or its tenant its share of --memory-limit");
            }
            let code = |is_accepted| if is_accepted { Reason::SUCCESS.0 } else { Reason::QUOTA_EXCEEDED.0 };
            Ok(Answer { codes: accepted.into_iter().map(code).collect(), ..Answer::default() })
        }
        Request::Scan(Scan { scope, filter, after }) => {
            let scope = scope_of(scope)?;
            let partition = shared.partitions.of_scope(&scope).open(shared).await?;
            if shared.peers.is_some() && after.is_empty() {
                partition.deletions.lock().await.catch_up().await?;
            }
            partition.drop_deleted_retained(shared).await?;
            let (page, next) = partition.retained.lock().page(&scope, filter, after);
            if partition.is_closed() {
                return Err(unavailable("the retained messages have moved to another broker"));
            }
            let messages = page.into_iter().map(|(path, entry)| RetainedMessage { path, entry }).collect();
            Ok(Answer { messages, next, ..Answer::default() })
        }
        Request::Append(append) => Ok(Answer { codes: appending::store(shared, append).await?, ..Answer::default() }),
        Request::Announce(Announce { topics }) => {
            shared.index.announce(topics.iter().filter_map(|topic| TopicName::parse(topic).ok()).collect()).await;
            Ok(Answer::default())
        }
    }
}

/// Divides items into runs of at most `max_bytes`. A larger item is a run by itself.
pub(crate) fn runs_within<T>(mut items: &[T], max_bytes: usize, size: impl Fn(&T) -> usize) -> Vec<&[T]> {
    let mut parts = Vec::new();
    while !items.is_empty() {
        let mut bytes = 0;
        let fits = |item: &&T| {
            bytes += size(item);
            bytes <= max_bytes
        };
        let part;
        (part, items) = items.split_at(items.iter().take_while(fits).count().max(1));
        parts.push(part);
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Brokers of different releases exchange these during a rolling upgrade.
    #[test]
    fn requests_and_answers_are_stable() {
        let text = |text: &str| text.to_owned();
        let message = RetainedMessage { path: text("p"), entry: "e".into() };
        let entries = vec![SequencedEntry { producer: 1, number: 2, entry: "e".into() }];
        let (role, connect) = (Some(text("r")), "c".into());
        let relay =
            Relay { role: role.clone(), expires_at_ms: Some(1), address: text("a"), connect, is_id_assigned: true };
        assert_eq!(relay.encode_to_vec(), b"\x0a\x01r\x10\x01\x1a\x01a\x22\x01c\x28\x01");
        let cases: [(Request, &[u8]); 4] = [
            (
                Request::Retain(Retain { scope: text("s"), messages: vec![message.clone()] }),
                b"\x1a\x0b\x0a\x01s\x12\x06\x0a\x01p\x12\x01e",
            ),
            (
                Request::Scan(Scan { scope: text("s"), filter: text("f"), after: text("a") }),
                b"\x22\x09\x0a\x01s\x12\x01f\x1a\x01a",
            ),
            (
                Request::Append(Append { role, topic: text("t"), entries }),
                b"\x2a\x0f\x0a\x01r\x12\x01t\x1a\x07\x08\x01\x10\x02\x1a\x01e",
            ),
            (Request::Announce(Announce { topics: vec![text("t")] }), b"\x32\x03\x0a\x01t"),
        ];
        for (request, golden) in cases {
            assert_eq!(Envelope { request: Some(request) }.encode_to_vec(), golden);
        }
        let answer = Answer { codes: vec![1], messages: vec![message], next: Some(text("n")) };
        assert_eq!(answer.encode_to_vec(), b"\x12\x01\x01\x1a\x06\x0a\x01p\x12\x01e\x22\x01n");
    }
}
