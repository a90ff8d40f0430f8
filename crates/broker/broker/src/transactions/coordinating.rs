//! The driver of a transaction coordinator: it provides the state machine with the clock, its log and access to the
//! topics.

use std::collections::HashMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use broker_types::BrokerError;
use pulsar_proto::TopicName;
use pulsar_proto::transaction::TxnId;
use tokio::sync::{mpsc, oneshot};
use topics::{TopicRequest, place, position_of};
use transactions::Coordinator;
use transactions::coordinator::{Effect, Event, Participant, Refusal, Request, RequestId, Status, Step};
use transactions::formats::transaction_log;

use super::record_log::RecordLog;
use super::recovering::recover;
use super::{ActiveTransaction, CoordinatorStats, log_of};
use crate::serving::{Broker, Creation};

/// Number of transaction ids that are reserved at once. The log's metadata node stores the end of the reserved range,
/// beyond which no id has been issued. That value survives when all records are deleted.
const RESERVED: u64 = 1 << 20;

/// How long the final record of a transaction is held back to share a commit with the next record. No request waits for
/// it, but the next transaction would otherwise have to wait for its fsync.
const LAST_RECORD_MS: u64 = 5;

/// A result that the driver's own tasks send back to it.
enum News {
    Told(TxnId, Participant, bool),
    /// Ids below this value may be issued. `None` means that the reservation could not be written.
    Reserved(Option<u64>),
}

/// A command for a running coordinator.
pub(super) enum Asked {
    Request { what: Request, reply: oneshot::Sender<Result<TxnId, Refusal>> },
    Stats(oneshot::Sender<CoordinatorStats>),
    Active(oneshot::Sender<Vec<ActiveTransaction>>),
}

pub(super) struct Coordinating {
    broker: Broker,
    id: u64,
    core: Coordinator,
    log: RecordLog,
    /// Effects that remain to be performed, initially those of the recovery.
    effects: Vec<Effect>,
    waiting: HashMap<RequestId, oneshot::Sender<Result<TxnId, Refusal>>>,
    requests: u64,
    topic: TopicName,
    /// Ids below this value may be issued.
    reserved: u64,
    is_reserving: bool,
    recovered_ms: (u64, u64),
}

impl Coordinating {
    /// Recovers the coordinator from its log.
    pub(super) async fn begin(broker: &Broker, id: u64, max_active: Option<usize>) -> Result<Self, BrokerError> {
        let (topic, began_ms) = (log_of(id), unix_ms());
        let (log, mut core, forgotten) = recover(broker, id, max_active).await?;
        let reserved = core.newest().map_or(0, |newest| newest + 1) + RESERVED;
        reserve(broker, &topic, reserved).await?;
        broker.inner().coordinators.given_out.lock().note(id, core.newest());
        let mut effects = Vec::new();
        core.recovered(unix_ms(), &mut effects);
        if !forgotten.is_empty() {
            log.forget(forgotten);
        }
        tracing::info!(coordinator = id, open = core.active().count(), "transaction coordinator started");
        let (broker, waiting) = (broker.clone(), HashMap::new());
        Ok(Self {
            broker,
            id,
            core,
            log,
            effects,
            waiting,
            requests: 0,
            topic,
            reserved,
            is_reserving: false,
            recovered_ms: (began_ms, unix_ms()),
        })
    }

    /// Runs until the log is closed or fails. The next request then starts the coordinator again.
    pub(super) async fn run(mut self, mut asked: mpsc::Receiver<Asked>) {
        let (tell, mut told) = mpsc::unbounded_channel();
        self.perform(&tell);
        // One timer serves all iterations and is only ever moved earlier, so a series of transactions sets it
        // occasionally rather than once each.
        let mut alarm = std::pin::pin!(tokio::time::sleep(Duration::ZERO));
        let mut alarm_ms = None;
        while self.core.newest().is_none_or(|newest| newest < self.reserved) {
            self.reserve_more(&tell);
            let next_ms = self.core.next_time_ms().into_iter().chain(self.log.flush_ms()).min();
            if let Some(due_ms) = next_ms.filter(|due_ms| alarm_ms.is_none_or(|set_ms| *due_ms < set_ms)) {
                alarm_ms = Some(due_ms);
                // The wall clock may jump.
                let wait_ms = due_ms.saturating_sub(unix_ms()).min(60_000);
                alarm.set(tokio::time::sleep(Duration::from_millis(wait_ms)));
            }
            // The order of the branches does not matter, and all are cancel-safe.
            let event = tokio::select! {
                written = self.log.next() => match written {
                    Ok(position) => Event::Written(place(position)),
                    Err(error) => {
                        tracing::info!(coordinator = self.id, %error, "transaction coordinator stopped: it restarts with the next request");
                        break;
                    }
                },
                Some(news) = told.recv() => match news {
                    News::Told(id, participant, knows) => Event::Told { id, participant, knows },
                    News::Reserved(reserved) => {
                        self.is_reserving = false;
                        self.reserved = reserved.unwrap_or(self.reserved);
                        continue;
                    }
                },
                Some(asked) = asked.recv() => match self.event_of(asked) {
                    Some(event) => event,
                    None => continue,
                },
                () = alarm.as_mut(), if alarm_ms.is_some() => {
                    // Compare with the requested time rather than the clock, which may have been set back since.
                    let rung_ms = alarm_ms.take();
                    if self.log.flush_ms().is_some_and(|due_ms| Some(due_ms) <= rung_ms) {
                        self.log.flush();
                    }
                    Event::TimePasses
                }
            };
            self.core.on_event(unix_ms(), event, &mut self.effects);
            self.perform(&tell);
        }
        self.core.on_event(unix_ms(), Event::LogLost, &mut self.effects);
        self.perform(&tell);
    }

    /// Converts a command into an event. A read-only query is answered here and gives `None`.
    fn event_of(&mut self, asked: Asked) -> Option<Event> {
        let active = self.core.active().filter(|one| !matches!(one.status, Status::Committed | Status::Aborted));
        match asked {
            Asked::Request { what, reply } => {
                self.requests += 1;
                let request = RequestId(self.requests);
                self.waiting.insert(request, reply);
                return Some(Event::Asked { request, what });
            }
            Asked::Stats(reply) => {
                let _ = reply.send(CoordinatorStats {
                    newest: self.core.newest(),
                    oldest: self.core.oldest(),
                    active: active.count() as u64,
                    counters: self.core.counters,
                    recovered_ms: self.recovered_ms,
                });
            }
            Asked::Active(reply) => {
                let now_ms = unix_ms();
                let all = active.map(|one| ActiveTransaction {
                    id: one.id,
                    status: one.status,
                    owner: one.owner.map(Into::into),
                    opened_ms: one.opened_ms,
                    age_ms: now_ms.saturating_sub(one.opened_ms),
                    ttl_ms: one.ttl_ms,
                    participants: one.participants.iter().cloned().collect(),
                });
                drop(reply.send(all.collect()));
            }
        }
        None
    }

    /// Reserves more ids in the background, long before the current reservation is used up.
    fn reserve_more(&mut self, tell: &mpsc::UnboundedSender<News>) {
        let is_enough = self.core.newest().is_none_or(|newest| newest + RESERVED / 2 < self.reserved);
        if is_enough || std::mem::replace(&mut self.is_reserving, true) {
            return;
        }
        let (broker, topic, tell) = (self.broker.clone(), self.topic.clone(), tell.clone());
        let reserved = self.reserved + RESERVED;
        // The task ends when the topic answers or closes.
        drop(tokio::task::spawn_local(async move {
            let result = reserve(&broker, &topic, reserved).await;
            let _ = tell.send(News::Reserved(result.is_ok().then_some(reserved)));
        }));
    }

    fn perform(&mut self, tell: &mpsc::UnboundedSender<News>) {
        for effect in self.effects.drain(..) {
            match effect {
                Effect::Write(record) if is_last(&record.what) => {
                    self.log.write_later(transaction_log::write(&record), record.written_ms + LAST_RECORD_MS);
                }
                Effect::Write(record) => self.log.write(transaction_log::write(&record)),
                Effect::Forget(records) => self.log.forget(records.into_iter().map(position_of)),
                Effect::Answer { request, result } => {
                    self.broker.inner().coordinators.given_out.lock().note(self.id, self.core.newest());
                    // The requester may have gone away.
                    self.waiting.remove(&request).map(|reply| reply.send(result));
                }
                Effect::Tell { id, participant, outcome, oldest } => {
                    let (broker, tell) = (self.broker.clone(), tell.clone());
                    // The task ends when the topic answers or closes.
                    drop(tokio::task::spawn_local(async move {
                        let knows = broker.tell_participant(&participant, id, outcome, oldest).await;
                        // If this coordinator has stopped, its next run notifies the participant again.
                        let _ = tell.send(News::Told(id, participant, knows));
                    }));
                }
            }
        }
    }
}

fn is_last(step: &Step) -> bool {
    matches!(step, Step::Move { to: Status::Committed | Status::Aborted, .. })
}

async fn reserve(broker: &Broker, log: &TopicName, reserved: u64) -> Result<(), BrokerError> {
    let changes = vec![(transaction_log::NEWEST_PROPERTY.to_owned(), Some(reserved.to_string()))];
    broker.ask_topic(log, Creation::Never, |reply| TopicRequest::ChangeProperties { changes, reply }).await
}

#[expect(clippy::disallowed_methods, reason = "the driver reads the clock for its state machine")]
fn unix_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}
