//! The locks with which ordered consumers keep a queue to one member of their group.
//!
//! They are in a system log, whose owner is the coordinator of all groups. A record's key is the group, a space and the
//! partition. Its value is the version, 1, and then the holder: its role, a space and its client id. Renewals are not
//! stored, so a new coordinator counts every lock as just renewed.

mod table;

use std::sync::Arc;

use broker::api::{Access, BrokerError, Domain, LogRecord, TopicName};
use broker::coordinator::{Coordinators, Input, Log, Replay, StateMachine, Tenure};
use runtime::clock::session_time;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::oneshot;
use tokio::time::{Interval, interval};

use self::table::{Change, LockTable};
use crate::client::Client;
use crate::groups::MAX_CLIENT_ID_BYTES;
use crate::listener::Shared;
use crate::refusal::Refusal;
use crate::routes::IfMissing;
use crate::wire::{Command, code, request};
use crate::{Settings, names};

const VERSION: u8 = 1;

/// The log of the locks, and its coordinator if that is on this broker.
pub(crate) struct Locks {
    pub(crate) topic: TopicName,
    coordinators: Coordinators<Machine>,
}

struct Machine {
    table: LockTable,
    expiry: Interval,
}

/// A request to lock or unlock queues.
struct Request {
    is_lock: bool,
    holder: String,
    keys: Vec<String>,
    /// Gets, for each key, whether the holder has the lock.
    reply: oneshot::Sender<Vec<bool>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Body {
    consumer_group: String,
    client_id: String,
    mq_set: Option<Vec<Queue>>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Queue {
    topic: String,
    broker_name: String,
    queue_id: u32,
}

impl Locks {
    pub(crate) fn new(settings: &Settings) -> Locks {
        let topic = TopicName::of(Domain::Persistent, &settings.metadata_namespace, "__system_log_rocketmq_locks");
        Locks { topic: topic.expect("the name is valid"), coordinators: Coordinators::default() }
    }
}

/// Locks, renews or unlocks queues. Those that do not exist, or that the client may not consume, are not granted.
pub(crate) async fn change(client: &Client, request: &Command) -> Result<Command, Refusal> {
    let locks = &client.shared.locks;
    if let Some(owner) = client.other_owner(&locks.topic).await? {
        return client.forward(&owner, request).await;
    }
    let Body { consumer_group, client_id, mq_set } = request.json()?;
    let (group, mut queues, mut keys) = (names::group(&consumer_group)?, Vec::new(), Vec::new());
    if client_id.len() > MAX_CLIENT_ID_BYTES {
        return Err(Refusal::invalid("the client id is too long"));
    }
    for queue in mq_set.unwrap_or_default() {
        let key = async {
            let topic = client.partition(&queue.topic, queue.queue_id, IfMissing::Refuse).await?;
            let key = format!("{group} {topic}");
            client.session.authorize(&Access::Consume { topic, subscription: Some(group.to_owned()) }).await?;
            Ok::<_, Refusal>(key)
        };
        match key.await {
            Ok(key) => {
                keys.push(key);
                queues.push(queue);
            }
            // After an error a client keeps its locks until they expire, instead of giving them up.
            Err(refusal) if refusal.code == code::SERVICE_NOT_AVAILABLE => return Err(refusal),
            Err(_) => {}
        }
    }
    let holder = format!("{} {client_id}", client.peer.role.as_deref().unwrap_or_default());
    let is_lock = request.code == request::LOCK_BATCH_MQ;
    // The client has committed its offset before it unlocks, and the next holder must find that.
    let _commits = if is_lock { None } else { Some(client.commit_order.lock().await) };
    let coordinator = locks.coordinators.start(&client.shared.broker, &client.shared, &locks.topic);
    let granted = coordinator.ask(|reply| Request { is_lock, holder, keys, reply }).await;
    let granted = granted.map_err(|_| Refusal::unavailable("the coordinator of the locks is not available"))?;
    let granted: Vec<_> = queues.iter().zip(granted).filter_map(|(queue, is_held)| is_held.then_some(queue)).collect();
    Ok(Command::success().with_json(&json!({ "lockOKMQSet": granted })))
}

impl StateMachine for Machine {
    const NAME: &'static str = "RocketMQ locks";
    type Context = Shared;
    type Request = Request;
    type Event = ();
    type View = ();

    async fn start(shared: &Arc<Shared>, _: &Tenure<Self>, replay: Replay) -> Result<(Self, Log), BrokerError> {
        let mut table = LockTable::new(shared.settings.lock_time, shared.broker.memory().clone());
        let log = replay.run(|record| decode(&record).map(|change| table.restore(session_time(), change))).await?;
        Ok((Machine { table, expiry: interval(shared.settings.lock_time) }, log))
    }

    fn handle(&mut self, input: Input<Self>, log: &mut Log) {
        let mut append = |changes: Vec<Change>| log.append_all(&changes.into_iter().map(encode).collect::<Vec<_>>());
        match input {
            Input::Request(Request { is_lock, holder, keys, reply }) => {
                let mut changes = Vec::new();
                let apply = |key| match is_lock {
                    true => self.table.lock(session_time(), key, &holder, &mut changes),
                    false => {
                        self.table.unlock(key, &holder, &mut changes);
                        false
                    }
                };
                let granted = keys.into_iter().map(apply).collect();
                append(changes);
                // A renewal waits too, because it may follow a grant that is not durable yet.
                log.reply(reply, granted);
            }
            Input::Event(()) => append(self.table.expire(session_time())),
            Input::Durable(_) => {}
        }
    }

    async fn next_event(&mut self) {
        self.expiry.tick().await;
    }
}

fn encode(Change { key, holder }: Change) -> LogRecord {
    LogRecord { key: key.into(), value: holder.map(|holder| [&[VERSION], holder.as_bytes()].concat().into()) }
}

fn decode(record: &LogRecord) -> Result<Change, String> {
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).map_err(|error| error.to_string());
    let holder = match record.value.as_deref() {
        None => None,
        Some([VERSION, holder @ ..]) => Some(text(holder)?),
        Some(_) => return Err("a lock has an unknown version".to_owned()),
    };
    Ok(Change { key: text(&record.key)?, holder })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_records() {
        let key = "G persistent://a/b/T-partition-1";
        for (holder, value) in [(Some("role client@1"), Some("\x01role client@1")), (None, None)] {
            let change = Change { key: key.into(), holder: holder.map(Into::into) };
            let record = LogRecord { key: key.into(), value: value.map(Into::into) };
            assert_eq!((encode(change.clone()), decode(&record)), (record.clone(), Ok(change)));
        }
        assert!(decode(&LogRecord { key: key.into(), value: Some("\x02".into()) }).is_err());
    }
}
