//! The requests that only one broker can answer, and that go to it if it is another one.
//!
//! Between brokers, a request or an answer is a Protocol Buffer. Every request may be repeated.

use std::sync::Arc;
use std::time::Duration;

use broker::api::{BrokerError, Domain, LogRecord, TopicName};
use bytes::Bytes;
use futures_util::future::join_all;
use mqtt_proto::Reason;
use peers::{Owner, Peers, Service};
use prost::{Enumeration, Message, Oneof};
use runtime::Backoff;
use tokio::time::{Instant, timeout, timeout_at};

use crate::appending;
use crate::listener::Shared;
use crate::names::Scope;
use crate::records::{IdValue, SessionKey};
use crate::refusal::unavailable;
use crate::rule_changes;

/// Answers a [`Request`].
pub(crate) const CALLS: Service = Service { name: "mqtt", version: 1, key: "mqttListeners", allows_plaintext: false };

/// A stream that is opened with a [`Relay`], and then carries the packets of that client.
pub(crate) const SESSIONS: Service = Service { name: "mqtt-sessions", ..CALLS };

/// For how long a request is repeated while its broker is unavailable.
const PATIENCE: Duration = Duration::from_secs(30);
const FIRST_DELAY: Duration = Duration::from_millis(10);
const LONGEST_DELAY: Duration = Duration::from_millis(500);

/// A request to all brokers waits this long, which is more than they wait for their sessions.
const BROADCAST_TIMEOUT: Duration = Duration::from_secs(6);

/// How long it waits for the list of the brokers, which may come from the metadata store.
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(2);

/// A request holds messages up to this size, or a single one.
pub(crate) const REQUEST_BYTES: usize = 256 << 10;

/// Another broker, or `None` for this one.
pub(crate) type Host = Option<Owner>;

#[derive(Clone, Message)]
struct Envelope {
    #[prost(oneof = "Request", tags = "3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16")]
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
    /// Waits for the retained messages that the broker's clients are publishing.
    #[prost(message, tag = 7)]
    AwaitRetained(Scan),
    /// Lists the connections that a broker has of a partition that it does not own.
    #[prost(message, tag = 8)]
    ListHosted(ListHosted),
    /// Ends one of them.
    #[prost(message, tag = 9)]
    TakeOver(TakeOver),
    /// Stores the records of one of them. The answer has one reason code.
    #[prost(message, tag = 10)]
    Write(Write),
    /// Asks a partition for the filters of a shared subscription.
    #[prost(message, tag = 11)]
    LeaveGroup(LeaveGroup),
    /// Asks for the records of a session, to run it. An answer without any means that the client must be relayed.
    #[prost(message, tag = 12)]
    Lend(Lend),
    /// Tells that the connection of a hosted session has ended.
    #[prost(message, tag = 13)]
    GiveBack(GiveBack),
    /// Asks whether a session is present.
    #[prost(message, tag = 14)]
    FindSession(SessionName),
    /// Asks the keeper of a routed session. The answer has its backlog in each topic, as a record of progress.
    #[prost(message, tag = 15)]
    Keep(Keep),
    /// Has a broker take a step of a change of the rules.
    #[prost(message, tag = 16)]
    SyncRules(SyncRules),
}

#[derive(Clone, Message)]
pub(crate) struct Keep {
    #[prost(message, optional, tag = 1)]
    pub(crate) name: Option<SessionName>,
    #[prost(enumeration = "KeepStep", tag = 2)]
    pub(crate) step: i32,
    /// Filters with their scopes.
    #[prost(string, repeated, tag = 3)]
    pub(crate) filters: Vec<String>,
    /// Topics of those filters that the keeper may not have listed yet.
    #[prost(string, repeated, tag = 4)]
    pub(crate) topics: Vec<String>,
    #[prost(uint64, tag = 5)]
    pub(crate) rules_version: u64,
    /// Asks only for the [`Positions`] after this one in the first topic.
    #[prost(message, optional, tag = 6)]
    pub(crate) after: Option<IdValue>,
}

/// A page of a session's index, and the position after which it is complete.
#[derive(Clone, Message)]
pub(crate) struct Positions {
    #[prost(message, required, tag = 1)]
    pub(crate) after: IdValue,
    #[prost(bytes = "vec", tag = 2)]
    pub(crate) page: Vec<u8>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
pub(crate) enum KeepStep {
    /// The filters are about to be recorded. The named topics are created, and all are held and routed to their ends.
    Prepare = 0,
    /// A connection begins to deliver.
    Resume = 1,
    /// The session has reported a backlog that the topics must keep from now on.
    Hold = 2,
}

#[derive(Clone, Message)]
pub(crate) struct SyncRules {
    #[prost(uint64, tag = 1)]
    pub(crate) version: u64,
    #[prost(enumeration = "RuleStep", tag = 2)]
    pub(crate) step: i32,
    #[prost(uint32, tag = 3)]
    pub(crate) partition: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
pub(crate) enum RuleStep {
    Load = 0,
    /// The broker's sessions read and publish by this version.
    Adopt = 1,
    /// All that is stored is routed to the keeper of the partition, or to the broker's connections.
    FlushPartition = 2,
    FlushConnections = 3,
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
    /// The node of the stored user whose password it has shown.
    #[prost(string, optional, tag = 6)]
    pub(crate) user_path: Option<String>,
    #[prost(uint64, optional, tag = 7)]
    pub(crate) user_incarnation: Option<u64>,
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
    /// The caller pauses its client for [`Answer::pause_ms`]. Otherwise the answer is delayed for that long.
    #[prost(bool, tag = 4)]
    pub(crate) pauses: bool,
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
pub(crate) struct ListHosted {
    #[prost(uint32, tag = 1)]
    pub(crate) partition: u32,
    /// Only the answer to an owner's first call has the names of the sessions.
    #[prost(bool, tag = 2)]
    pub(crate) is_first: bool,
    /// The connections that must end, because the owner runs their sessions.
    #[prost(fixed64, repeated, tag = 3)]
    pub(crate) unknown: Vec<u64>,
    /// The namespaces that the sessions must forget.
    #[prost(string, repeated, tag = 4)]
    pub(crate) deleted: Vec<String>,
}

#[derive(Clone, Message)]
pub(crate) struct HostedSession {
    #[prost(fixed64, tag = 1)]
    pub(crate) connection: u64,
    #[prost(message, optional, tag = 2)]
    pub(crate) name: Option<SessionName>,
    /// Whether the log got a header when the connection began.
    #[prost(bool, tag = 3)]
    pub(crate) is_logged: bool,
    /// The host has asked for the session, and does not run it yet.
    #[prost(bool, tag = 4)]
    pub(crate) is_pending: bool,
}

#[derive(Clone, Message)]
pub(crate) struct Lend {
    #[prost(message, optional, tag = 1)]
    pub(crate) name: Option<SessionName>,
    #[prost(fixed64, tag = 2)]
    pub(crate) connection: u64,
    /// The id of the broker that asks.
    #[prost(string, tag = 3)]
    pub(crate) host: String,
    /// As in [`Relay`].
    #[prost(bytes = "bytes", tag = 4)]
    pub(crate) connect: Bytes,
    /// The role list of the client.
    #[prost(string, optional, tag = 15)]
    pub(crate) roles: Option<String>,
}

#[derive(Clone, Message)]
pub(crate) struct GiveBack {
    #[prost(message, optional, tag = 1)]
    pub(crate) name: Option<SessionName>,
    #[prost(fixed64, tag = 2)]
    pub(crate) connection: u64,
}

#[derive(Clone, Message)]
pub(crate) struct SessionName {
    #[prost(string, optional, tag = 1)]
    pub(crate) role: Option<String>,
    #[prost(string, tag = 2)]
    pub(crate) client_id: String,
}

#[derive(Clone, Message)]
pub(crate) struct TakeOver {
    #[prost(uint32, tag = 1)]
    pub(crate) partition: u32,
    #[prost(fixed64, tag = 2)]
    pub(crate) connection: u64,
}

#[derive(Clone, Message)]
pub(crate) struct Write {
    #[prost(message, optional, tag = 1)]
    pub(crate) name: Option<SessionName>,
    #[prost(fixed64, tag = 2)]
    pub(crate) connection: u64,
    /// The number of the session's records before these.
    #[prost(uint64, tag = 3)]
    pub(crate) sequence: u64,
    #[prost(message, repeated, tag = 4)]
    pub(crate) records: Vec<Record>,
}

#[derive(Clone, Message)]
pub(crate) struct Record {
    #[prost(bytes = "bytes", tag = 1)]
    pub(crate) key: Bytes,
    #[prost(bytes = "bytes", optional, tag = 2)]
    pub(crate) value: Option<Bytes>,
}

#[derive(Clone, Message)]
pub(crate) struct LeaveGroup {
    #[prost(uint32, tag = 1)]
    pub(crate) partition: u32,
    /// The key of the record of the filter that no longer counts.
    #[prost(bytes = "bytes", tag = 2)]
    pub(crate) member: Bytes,
    #[prost(string, tag = 3)]
    pub(crate) group: String,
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
    #[prost(message, repeated, tag = 5)]
    pub(crate) hosted: Vec<HostedSession>,
    #[prost(string, repeated, tag = 6)]
    pub(crate) filters: Vec<String>,
    /// The state of a lent session, and whether it existed before.
    #[prost(message, repeated, tag = 7)]
    pub(crate) records: Vec<Record>,
    #[prost(bool, tag = 8)]
    pub(crate) is_present: bool,
    #[prost(message, optional, tag = 9)]
    pub(crate) positions: Option<Positions>,
    /// How long the rate limits ask the client of an [`Append`] to wait.
    #[prost(uint64, tag = 10)]
    pub(crate) pause_ms: u64,
}

impl From<LogRecord> for Record {
    fn from(LogRecord { key, value }: LogRecord) -> Self {
        Record { key, value }
    }
}

impl From<&SessionKey> for SessionName {
    fn from(key: &SessionKey) -> Self {
        SessionName { role: key.role.as_deref().map(str::to_owned), client_id: key.client_id.to_string() }
    }
}

impl From<&SessionName> for SessionKey {
    fn from(name: &SessionName) -> Self {
        SessionKey { role: name.role.as_deref().map(Arc::from), client_id: name.client_id.as_str().into() }
    }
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
    let scan = Scan { scope: scope.to_string(), filter: filter.to_owned(), after };
    if scan.after.is_empty() {
        broadcast(shared, &Request::AwaitRetained(scan.clone())).await;
    }
    ask_owner(shared, &shared.partitions.of_scope(scope).topic, &Request::Scan(scan)).await
}

/// Announces new topics to every broker. One that cannot be reached finds them by itself.
pub(crate) async fn announce(shared: &Arc<Shared>, topics: Vec<TopicName>) {
    broadcast(shared, &Request::Announce(Announce { topics: topics.iter().map(TopicName::to_string).collect() })).await;
}

/// Has the owner of a session's partition store records. It fails if the session is no longer that of `connection`,
/// also without records.
pub(crate) async fn write(
    shared: &Arc<Shared>,
    key: &SessionKey,
    connection: u64,
    mut sequence: u64,
    records: &[LogRecord],
) -> Result<(), BrokerError> {
    let parts = if records.is_empty() { vec![records] } else { runs_within(records, REQUEST_BYTES, LogRecord::size) };
    for part in parts {
        let records = part.iter().cloned().map(Record::from).collect();
        let request = Request::Write(Write { name: Some(key.into()), connection, sequence, records });
        if ask_owner(shared, &shared.partitions.of_session(key).topic, &request).await?.codes != [Reason::SUCCESS.0] {
            return Err(unavailable("the session has moved to another broker"));
        }
        sequence += part.len() as u64;
    }
    Ok(())
}

/// Returns all brokers that serve MQTT, with this one.
pub(crate) async fn all_brokers(shared: &Shared) -> Result<Vec<Host>, BrokerError> {
    let Some(peers) = &shared.peers else { return Ok(vec![None]) };
    let others =
        peers.offering(&CALLS).await.map_err(|error| unavailable(format!("cannot list the brokers: {error}")))?;
    Ok(others.into_iter().map(Some).chain([None]).collect())
}

/// Sends a request to all brokers, and ignores their answers and failures.
async fn broadcast(shared: &Arc<Shared>, request: &Request) {
    let listed = timeout(REGISTRY_TIMEOUT, all_brokers(shared)).await;
    let brokers = listed.ok().and_then(Result::ok).unwrap_or_else(|| vec![None]);
    let calls: Vec<_> = brokers.iter().map(|broker| ask_broker(shared, broker, request)).collect();
    let _ = timeout(BROADCAST_TIMEOUT, join_all(calls)).await;
}

pub(crate) async fn ask_broker(shared: &Arc<Shared>, broker: &Host, request: &Request) -> Result<Answer, BrokerError> {
    match shared.peers.as_ref().zip(broker.as_ref()) {
        Some((peers, broker)) => ask(peers, broker, request).await,
        None => answer(shared, request).await,
    }
}

/// Has a request answered by the owner of `topic`.
pub(crate) async fn ask_owner(
    shared: &Arc<Shared>,
    topic: &TopicName,
    request: &Request,
) -> Result<Answer, BrokerError> {
    persist(PATIENCE, || ask_owner_once(shared, topic, request)).await
}

pub(crate) async fn ask_owner_once(
    shared: &Arc<Shared>,
    topic: &TopicName,
    request: &Request,
) -> Result<Answer, BrokerError> {
    match shared.other_owner(topic).await? {
        Some((peers, owner)) => ask(peers, &owner, request).await,
        None => answer(shared, request).await,
    }
}

async fn ask(peers: &Peers, owner: &Owner, request: &Request) -> Result<Answer, BrokerError> {
    let mut encoded = Vec::with_capacity(request.encoded_len());
    request.encode(&mut encoded);
    Answer::decode(peers.call(&CALLS, owner, &encoded).await?).map_err(|_| unavailable("an answer is malformed"))
}

/// Answers the call of another broker.
pub(crate) async fn serve(shared: Arc<Shared>, request: Bytes) -> Result<Bytes, BrokerError> {
    let request = Envelope::decode(request).ok().and_then(|envelope| envelope.request);
    let request = request.ok_or_else(BrokerError::unknown_request)?;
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
            Ok(Err(error)) if error.is_transient() => last = Some(error),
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
    let slot = |index: u32| shared.partitions.all().get(index as usize).ok_or_else(|| unavailable("no such partition"));
    let key_of = |name: &Option<SessionName>| {
        name.as_ref().map(SessionKey::from).ok_or_else(|| unavailable("a request names no session"))
    };
    match request {
        Request::Retain(Retain { scope, messages }) => {
            let scope = scope_of(scope)?;
            // The log has room in the reserve of a full disk. No topic has refused these messages, which could use it up.
            if scope.domain == Domain::NonPersistent
                && messages.iter().any(|message| !message.entry.is_empty())
                && !shared.broker.bookie_cluster().is_writable()
            {
                return Ok(Answer { codes: vec![Reason::QUOTA_EXCEEDED.0; messages.len()], ..Answer::default() });
            }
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
            shared.broker.owners().prove_ownership(&shared.partitions.of_scope(&scope).topic).await?;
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
        Request::AwaitRetained(Scan { scope, filter, .. }) => {
            shared.retaining.wait(&scope_of(scope)?, filter).await;
            Ok(Answer::default())
        }
        Request::ListHosted(list) => {
            Ok(Answer { hosted: slot(list.partition)?.list_hosted(list).await, ..Answer::default() })
        }
        Request::TakeOver(TakeOver { partition, connection }) => {
            slot(*partition)?.take_over(*connection).await;
            Ok(Answer::default())
        }
        Request::Write(write) => {
            let key = key_of(&write.name)?;
            let is_stored = shared.partitions.of_session(&key).open(shared).await?.write_remote(&key, write).await?;
            let reason = if is_stored { Reason::SUCCESS } else { Reason::SESSION_TAKEN_OVER };
            Ok(Answer { codes: vec![reason.0], ..Answer::default() })
        }
        Request::Lend(lend) => {
            let key = key_of(&lend.name)?;
            shared.partitions.of_session(&key).open(shared).await?.lend(shared, &key, lend).await
        }
        Request::GiveBack(GiveBack { name, connection }) => {
            let key = key_of(name)?;
            if let Some(partition) = shared.partitions.of_session(&key).here() {
                partition.take_back(shared, &key, *connection);
            }
            Ok(Answer::default())
        }
        Request::FindSession(name) => {
            let key = SessionKey::from(name);
            let is_present = shared.partitions.of_session(&key).open(shared).await?.has_session(&key)?;
            Ok(Answer { is_present, ..Answer::default() })
        }
        Request::Keep(keep) => {
            Box::pin(rule_changes::reach(shared, keep.rules_version)).await?;
            let key = key_of(&keep.name)?;
            let partition = shared.partitions.of_session(&key).open(shared).await?;
            Box::pin(partition.keeper.answer(shared, &key, keep)).await
        }
        Request::SyncRules(sync) => Box::pin(rule_changes::answer(shared, sync)).await.map(|()| Answer::default()),
        Request::LeaveGroup(leave) => {
            let filters = slot(leave.partition)?.open(shared).await?.members.lock().leave(leave);
            Ok(Answer { filters, ..Answer::default() })
        }
        Request::Append(append) => appending::store(shared, append).await,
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
        let relay = Relay {
            role: role.clone(),
            expires_at_ms: Some(1),
            address: text("a"),
            connect,
            is_id_assigned: true,
            ..Relay::default()
        };
        assert_eq!(relay.encode_to_vec(), b"\x0a\x01r\x10\x01\x1a\x01a\x22\x01c\x28\x01");
        let of_user = Relay { user_path: Some(text("u")), user_incarnation: Some(2), ..Relay::default() };
        assert_eq!(of_user.encode_to_vec(), b"\x32\x01u\x38\x02");
        let name = Some(SessionName { role: None, client_id: text("c") });
        let hosted = vec![HostedSession { connection: 1, name: name.clone(), is_logged: true, is_pending: false }];
        assert_eq!(
            Answer { hosted, filters: vec![text("f")], ..Answer::default() }.encode_to_vec(),
            b"\x2a\x10\x09\x01\0\0\0\0\0\0\0\x12\x03\x12\x01c\x18\x01\x32\x01f"
        );
        let records = vec![Record { key: "k".into(), value: Some("v".into()) }];
        let hosted = vec![HostedSession { is_pending: true, ..HostedSession::default() }];
        assert_eq!(
            Answer { hosted, records: records.clone(), is_present: true, ..Answer::default() }.encode_to_vec(),
            b"\x2a\x02\x20\x01\x3a\x06\x0a\x01k\x12\x01v\x40\x01"
        );
        let cases: [(Request, &[u8]); 14] = [
            (
                Request::Keep(Keep {
                    name: name.clone(),
                    step: 1,
                    filters: vec![text("f")],
                    topics: vec![text("t")],
                    rules_version: 2,
                    after: None,
                }),
                b"\x7a\x0f\x0a\x03\x12\x01c\x10\x01\x1a\x01f\x22\x01t\x28\x02",
            ),
            (
                Request::SyncRules(SyncRules { version: 1, step: 2, partition: 3 }),
                b"\x82\x01\x06\x08\x01\x10\x02\x18\x03",
            ),
            (Request::FindSession(name.clone().unwrap()), b"\x72\x03\x12\x01c"),
            (
                Request::Lend(Lend {
                    roles: None,
                    name: name.clone(),
                    connection: 1,
                    host: text("h"),
                    connect: "c".into(),
                }),
                b"\x62\x14\x0a\x03\x12\x01c\x11\x01\0\0\0\0\0\0\0\x1a\x01h\x22\x01c",
            ),
            (
                Request::GiveBack(GiveBack { name: name.clone(), connection: 1 }),
                b"\x6a\x0e\x0a\x03\x12\x01c\x11\x01\0\0\0\0\0\0\0",
            ),
            (Request::AwaitRetained(Scan { scope: text("s"), ..Scan::default() }), b"\x3a\x03\x0a\x01s"),
            (
                Request::ListHosted(ListHosted {
                    partition: 1,
                    is_first: true,
                    unknown: vec![2],
                    deleted: vec![text("d")],
                }),
                b"\x42\x11\x08\x01\x10\x01\x1a\x08\x02\0\0\0\0\0\0\0\x22\x01d",
            ),
            (Request::TakeOver(TakeOver { partition: 1, connection: 2 }), b"\x4a\x0b\x08\x01\x11\x02\0\0\0\0\0\0\0"),
            (
                Request::Write(Write { name, connection: 1, sequence: 2, records }),
                b"\x52\x18\x0a\x03\x12\x01c\x11\x01\0\0\0\0\0\0\0\x18\x02\x22\x06\x0a\x01k\x12\x01v",
            ),
            (
                Request::LeaveGroup(LeaveGroup { partition: 1, member: "m".into(), group: text("g") }),
                b"\x5a\x08\x08\x01\x12\x01m\x1a\x01g",
            ),
            (
                Request::Retain(Retain { scope: text("s"), messages: vec![message.clone()] }),
                b"\x1a\x0b\x0a\x01s\x12\x06\x0a\x01p\x12\x01e",
            ),
            (
                Request::Scan(Scan { scope: text("s"), filter: text("f"), after: text("a") }),
                b"\x22\x09\x0a\x01s\x12\x01f\x1a\x01a",
            ),
            (
                Request::Append(Append { role, topic: text("t"), entries, pauses: false }),
                b"\x2a\x0f\x0a\x01r\x12\x01t\x1a\x07\x08\x01\x10\x02\x1a\x01e",
            ),
            (Request::Announce(Announce { topics: vec![text("t")] }), b"\x32\x03\x0a\x01t"),
        ];
        for (request, golden) in cases {
            assert_eq!(Envelope { request: Some(request) }.encode_to_vec(), golden);
        }
        let answer = Answer { codes: vec![1], messages: vec![message], next: Some(text("n")), ..Answer::default() };
        assert_eq!(answer.encode_to_vec(), b"\x12\x01\x01\x1a\x06\x0a\x01p\x12\x01e\x22\x01n");
    }
}
