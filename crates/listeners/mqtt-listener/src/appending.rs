//! Stores QoS 2 messages as those of an idempotent producer, on the broker that owns their topic.

use std::sync::Arc;
use std::time::Duration;

use broker::api::{
    BrokerError, BrokerErrorKind, OwnOutbox, ProducerSequence, PublishHeader, Sequencing, TopicName, shared_producer,
};
use gateway::Message;
use mqtt_proto::{Reason, Version};
use network::Lease;
use pulsar_proto::PayloadBlock;
use runtime::HashMap;

use crate::calls::{self, Answer, Request, RetainedMessage, SequencedEntry};
use crate::flights::{Append, Appended, Sequence};
use crate::listener::Shared;
use crate::refusal::{reason_of, unavailable};
use crate::retaining::Update;

/// The codes of an answer besides the reason codes of failures.
const STORED: u8 = 0;
const OUT_OF_SEQUENCE: u8 = 1;
const SKIPPED: u8 = 2;

/// A QoS 2 message of a client.
pub(crate) struct Incoming {
    pub(crate) message: Message,
    /// Set if the message is to be retained.
    pub(crate) retain: Option<Update>,
    pub(crate) _memory: Lease,
}

pub(crate) type Outcomes = Vec<(Append<Incoming>, Appended)>;

/// Performs an append of a session's flights, and also returns how long the rate limits ask the client to pause. After an
/// error the outcome is unknown.
pub(crate) async fn append(
    shared: Arc<Shared>,
    role: Option<Arc<str>>,
    version: Version,
    batch: Vec<Append<Incoming>>,
) -> Result<(Outcomes, Duration), BrokerError> {
    let mut by_topic: HashMap<TopicName, Vec<usize>> = HashMap::default();
    for (at, append) in batch.iter().enumerate() {
        by_topic.entry(append.sequence.topic.clone()).or_default().push(at);
    }
    let mut outcomes = vec![Appended::Skipped; batch.len()];
    let mut pause_ms = 0;
    for (topic, places) in by_topic {
        let entries: Vec<(usize, SequencedEntry)> = places.into_iter().map(|at| (at, entry_of(&batch[at]))).collect();
        for part in calls::runs_within(&entries, calls::REQUEST_BYTES, |(_, sequenced)| sequenced.entry.len()) {
            let (role, entries) = (role.as_deref().map(str::to_owned), part.iter().map(|(_, of)| of.clone()).collect());
            let request = Request::Append(calls::Append { role, topic: topic.to_string(), entries, pauses: true });
            let codes = match calls::ask_owner(&shared, &topic, &request).await {
                Ok(answer) => {
                    pause_ms = answer.pause_ms.max(pause_ms);
                    answer.codes
                }
                Err(error) if error.is_transient() => return Err(error),
                Err(error) => vec![reason_of(&error).0; part.len()],
            };
            for ((at, _), code) in part.iter().zip(&codes) {
                outcomes[*at] = match *code {
                    STORED => Appended::Stored,
                    OUT_OF_SEQUENCE => Appended::OutOfSequence,
                    SKIPPED => Appended::Skipped,
                    reason => Appended::Refused(Reason(reason)),
                };
            }
            if codes.iter().any(|code| *code != STORED) {
                break;
            }
        }
    }
    let (mut places, mut retained) = (Vec::new(), Vec::new());
    for (at, Append { message: incoming, .. }) in batch.iter().enumerate() {
        if let (Some(Update { scope, path, .. }), Appended::Stored) = (&incoming.retain, outcomes[at]) {
            places.push(at);
            retained.push((scope.clone(), RetainedMessage::of(path, &incoming.message)));
        }
    }
    for (at, reason) in places.into_iter().zip(calls::retain(&shared, retained).await?) {
        // An older client cannot be told that its message is stored but not retained.
        if reason.is_failure() && version == Version::V5 {
            outcomes[at] = Appended::Refused(reason);
        }
    }
    Ok((batch.into_iter().zip(outcomes).collect(), Duration::from_millis(pause_ms)))
}

fn entry_of(Append { sequence, message, .. }: &Append<Incoming>) -> SequencedEntry {
    let Sequence { producer, number, .. } = *sequence;
    let name = ProducerSequence { producer, epoch: 0, first: number }.producer_name();
    SequencedEntry { producer, number, entry: message.message.pack(&name, number.into()).into_bytes() }
}

/// Stores entries in a topic of this broker, and returns a code for each. After an error the outcome is unknown.
pub(crate) async fn store(shared: &Shared, request: &calls::Append) -> Result<Answer, BrokerError> {
    let topic = TopicName::parse(&request.topic).map_err(|error| unavailable(error.to_string()))?;
    let session = shared.session_of(request.role.as_deref().map(Arc::from));
    let mut outbox = OwnOutbox::new(shared.broker.new_outbox());
    let mut codes = vec![SKIPPED; request.entries.len()];
    let producer = match session.create_producer(shared_producer(topic.clone(), outbox.outbox().clone())).await {
        Ok((producer, _)) => producer,
        Err(error) if error.is_transient() && !error.is_tenant_limit() => return Err(error),
        Err(error) => return Ok(Answer { codes: vec![reason_of(&error).0; codes.len()], ..Answer::default() }),
    };
    let mut sent = 0;
    for (at, SequencedEntry { producer: id, number, entry }) in request.entries.iter().enumerate() {
        let header = PublishHeader { sequence_id: at as u64, messages: 1, ..PublishHeader::default() };
        let valid = PayloadBlock::parse(entry.clone()).ok().and_then(|block| producer.validate(header, block).ok());
        let Some(publish) = valid else {
            // A topic that does not know the producer would take the next number, and this one would look stored.
            codes[at] = Reason::IMPLEMENTATION_SPECIFIC.0;
            break;
        };
        let sequence = ProducerSequence { producer: *id, epoch: 0, first: *number };
        let sequencing = if topic.is_persistent() { Sequencing::Idempotent(sequence) } else { Sequencing::Unchecked };
        producer.send(publish.with_sequencing(sequencing));
        sent += 1;
    }
    for code in &mut codes[..sent] {
        *code = match outbox.receipt().await {
            Ok(_) => STORED,
            Err(error) if error.kind == BrokerErrorKind::PreconditionFailed => OUT_OF_SEQUENCE,
            Err(error) if error.is_transient() => return Err(error),
            Err(error) => reason_of(&error).0,
        };
    }
    if codes.contains(&OUT_OF_SEQUENCE) {
        // The topic recognizes only the last few messages of a producer, but it knows the last number.
        let log = shared.broker.internal_session().open_log(&topic).await?;
        let known = log.producers().await.map_err(|error| unavailable(error.to_string()))?;
        for (code, entry) in codes.iter_mut().zip(&request.entries).filter(|(code, _)| **code == OUT_OF_SEQUENCE) {
            let state = known.iter().find(|state| state.producer == entry.producer);
            if state.is_some_and(|state| entry.number <= state.last_sequence) {
                *code = STORED;
            }
        }
    }
    if !request.pauses {
        producer.debt().paid().await;
    }
    Ok(Answer { codes, pause_ms: producer.debt().remaining_wait().as_millis() as u64, ..Answer::default() })
}
