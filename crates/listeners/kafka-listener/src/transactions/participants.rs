//! The participants of a transaction: how they learn that a producer may write to them, and how they get the outcome.

use std::sync::Arc;
use std::time::Duration;

use broker::api::{Outcome as PulsarOutcome, TopicName, TxnId};
use kafka_transactions::{Action, Outcome, Participant, Producer, Request, TransactionId};
use parking_lot::Mutex;
use policies::acls::Operation;
use runtime::HashMap;
use runtime::clock::since_start;
use tracing::debug;

use super::{ask_here, caller_of, calls, check_participant, existing_log_of, unavailable};
use crate::{Code, Cx, Refusal, Shared};

/// A verification is remembered for as long as a transaction may be open, and at least this long.
const MIN_REMEMBERED: Duration = Duration::from_secs(900);

/// Verifications are first dropped when there are this many.
const MIN_CAPACITY: usize = 1024;

/// The outcome of a transaction.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ending {
    pub(super) transaction: TransactionId,
    pub(super) producer_id: i64,
    pub(super) outcome: Outcome,
}

/// The last transaction that was verified here for each participant and producer id.
pub(super) struct Verified {
    all: Mutex<Verifications>,
    remembered: Duration,
}

#[derive(Default)]
struct Verifications {
    last: HashMap<(TopicName, i64), Verification>,
    /// The size at which old ones are dropped next.
    capacity: usize,
}

struct Verification {
    /// Who asked what.
    request: Request,
    transaction: TransactionId,
    at: Duration,
}

/// Returns the open transaction of a producer in which it may write to `partition`. The refusal is one for Produce.
pub(crate) async fn transaction_of(
    cx: &Cx,
    transactional_id: &str,
    producer_id: i64,
    epoch: i16,
    partition: &TopicName,
) -> Result<TxnId, Refusal> {
    let found = async {
        let (shared, producer) = (&cx.shared, Producer { id: producer_id, epoch });
        let (log, request) =
            verification(cx, transactional_id, producer, Participant::Messages(partition.as_str().into())).await?;
        let verified = &shared.areas.transactions.verified;
        // A producer begins its next transaction only when this one has its marker. So while the topic has it open, the
        // coordinator on another broker need not be asked again.
        if let Some(known) = verified.answer_to(partition, producer_id, &request).map(pulsar_id)
            && shared
                .broker
                .transactions()
                .buffer_stats(partition, Some(known))
                .await
                .is_ok_and(|stats| stats.first_message.is_some())
        {
            return Ok(known);
        }
        check_participant(partition)?;
        shared.broker.transactions().announce_once(partition).await.map_err(unavailable)?;
        let Some(transaction) = calls::verify(shared, &log, &request).await? else {
            return verify_here(shared, &log, request).await.map(pulsar_id);
        };
        verified.remember(partition, producer_id, request, transaction);
        Ok(pulsar_id(transaction))
    };
    // Clients do not expect the errors of a coordinator from Produce, and repeat it after this one.
    found.await.map_err(|refusal| for_participant(refusal, Code::NotEnoughReplicas))
}

/// Checks that the producer has an open transaction in which it may write to `log`, a partition of `__consumer_offsets`.
pub(crate) async fn verify_offsets(
    cx: &Cx,
    transactional_id: &str,
    producer_id: i64,
    epoch: i16,
    log: &TopicName,
) -> Result<(), Refusal> {
    let found = async {
        let (shared, producer) = (&cx.shared, Producer { id: producer_id, epoch });
        let (own_log, request) =
            verification(cx, transactional_id, producer, Participant::Offsets(log.as_str().into())).await?;
        let transaction = match calls::verify(shared, &own_log, &request).await? {
            Some(transaction) => transaction,
            None => verify_here(shared, &own_log, request.clone()).await?,
        };
        shared.areas.transactions.verified.remember(log, producer_id, request, transaction);
        Ok(())
    };
    found.await.map_err(|refusal| for_participant(refusal, Code::CoordinatorNotAvailable))
}

/// Asks the coordinator on this broker for the transaction of a [`verification`].
pub(super) async fn verify_here(
    shared: &Arc<Shared>,
    log: &TopicName,
    request: Request,
) -> Result<TransactionId, Refusal> {
    let transaction = ask_here(shared, log, request).await?.transaction;
    transaction.ok_or_else(|| Refusal::new(Code::InvalidTxnState, "the producer has no open transaction"))
}

/// Tells a participant on any broker the outcome. Returns false if that must be tried again.
pub(super) async fn deliver(shared: &Arc<Shared>, participant: &Participant, ending: Ending, oldest: u64) -> bool {
    // A name that is not a topic's has nothing to end.
    let Ok(topic) = TopicName::parse(participant.topic()) else { return true };
    if let Participant::Messages(_) = participant {
        let outcome = match ending.outcome {
            Outcome::Committed => PulsarOutcome::Committed,
            Outcome::Aborted => PulsarOutcome::Aborted,
        };
        return shared.broker.deliver_outcome(&topic, pulsar_id(ending.transaction), outcome, oldest).await;
    }
    let ended = match calls::end_offsets(shared, &topic, ending).await {
        Ok(None) => end_offsets_here(shared, &topic, ending).await,
        elsewhere => elsewhere.map(drop),
    };
    ended
        .inspect_err(|refusal| debug!(log = %topic, error = refusal.message, "cannot end a transaction's offsets"))
        .is_ok()
}

/// Commits or drops the offsets that a transaction has in a log of groups on this broker.
pub(super) async fn end_offsets_here(shared: &Arc<Shared>, log: &TopicName, ending: Ending) -> Result<(), Refusal> {
    // Groups know only the producer id. A repeated delivery that comes late must not end the next transaction.
    if shared.areas.transactions.verified.last(log, ending.producer_id).is_some_and(|last| last > ending.transaction) {
        return Ok(());
    }
    let is_committed = ending.outcome == Outcome::Committed;
    let ended = shared.areas.groups.end_transaction(shared, log, ending.producer_id, is_committed).await;
    ended.map_err(|error| Refusal::new(Code::CoordinatorNotAvailable, format!("cannot write to {log}: {error:?}")))
}

/// Returns the coordinator's log, and what to ask it before a Produce or TxnOffsetCommit writes to `participant`.
async fn verification(
    cx: &Cx,
    id: &str,
    producer: Producer,
    participant: Participant,
) -> Result<(TopicName, Request), Refusal> {
    let (log, caller) = (existing_log_of(cx, id).await?, caller_of(cx, id, Operation::Write).await?);
    let action = match (&participant, cx.version) {
        (Participant::Messages(_), 12..) | (Participant::Offsets(_), 5..) => {
            Action::Add { producer, participants: vec![participant] }
        }
        (Participant::Messages(_) | Participant::Offsets(_), _) => Action::Verify { producer, participant },
    };
    Ok((log, Request { id: id.into(), caller, action }))
}

/// Translates a coordinator's refusal for a client that has asked a participant.
fn for_participant(refusal: Refusal, retried: Code) -> Refusal {
    let code = match refusal.code {
        Code::ProducerFenced => Code::InvalidProducerEpoch,
        Code::NotCoordinator | Code::CoordinatorNotAvailable | Code::ConcurrentTransactions => retried,
        code => code,
    };
    Refusal { code, ..refusal }
}

fn pulsar_id(id: TransactionId) -> TxnId {
    TxnId::new(id.coordinator, id.sequence)
}

impl Verified {
    pub(super) fn new(max_timeout: Duration) -> Self {
        Self { all: Mutex::default(), remembered: max_timeout.max(MIN_REMEMBERED) }
    }

    fn last(&self, participant: &TopicName, producer_id: i64) -> Option<TransactionId> {
        self.all.lock().last.get(&(participant.clone(), producer_id)).map(|last| last.transaction)
    }

    /// The transaction that the same request got the last time.
    fn answer_to(&self, participant: &TopicName, producer_id: i64, request: &Request) -> Option<TransactionId> {
        let all = self.all.lock();
        let last = all.last.get(&(participant.clone(), producer_id));
        last.filter(|last| last.request == *request).map(|last| last.transaction)
    }

    fn remember(&self, participant: &TopicName, producer_id: i64, request: Request, transaction: TransactionId) {
        let (mut all, at) = (self.all.lock(), since_start());
        if all.last.len() >= all.capacity {
            all.last.retain(|_, last| at < last.at + self.remembered);
            all.capacity = MIN_CAPACITY.max(2 * all.last.len());
        }
        let key = (participant.clone(), producer_id);
        if all.last.get(&key).is_none_or(|last| last.transaction <= transaction) {
            all.last.insert(key, Verification { request, transaction, at });
        }
    }
}
