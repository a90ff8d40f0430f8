//! A connection that does only what it is told, for the producer group `p`, the consumer group `g` and queue 0. It
//! panics if it ends.

use std::collections::VecDeque;
use std::net::IpAddr;

use bytes::Bytes;
use serde_json::{Value, json};

use super::{Message, PORT, messages, read, write};
use crate::simulation::protocols::{POLL_TIME, Socket, connect, patiently};

/// The codes of requests.
const PULL: u16 = 11;
const QUERY_OFFSET: u16 = 14;
pub(crate) const UPDATE_OFFSET: u16 = 15;
pub(crate) const MAX_OFFSET: u16 = 30;
const HEARTBEAT: u16 = 34;
pub(crate) const UNREGISTER: u16 = 35;
const END_TRANSACTION: u16 = 37;
const MEMBERS: u16 = 38;
pub(crate) const CHECK_TRANSACTION: u16 = 39;
pub(crate) const MEMBERS_CHANGED: u16 = 40;
const LOCK: u16 = 41;
const UNLOCK: u16 = 42;
pub(crate) const ROUTE: u16 = 105;
const SEND: u16 = 310;
const SEND_BATCH: u16 = 320;

/// The code of a response after which clients try again.
const NOT_AVAILABLE: u16 = 14;

/// The outcomes of a transaction.
pub(crate) const COMMIT: u8 = 8;
pub(crate) const ROLLBACK: u8 = 12;

pub(crate) struct Connection {
    socket: Socket,
    /// The broker's own requests that have not been asked for yet.
    pushed: VecDeque<Command>,
    /// How many more requests are repeated if the broker cannot serve them yet.
    pub(crate) retries: u32,
}

/// A response, or a request of the broker.
#[derive(Debug)]
pub(crate) struct Command {
    pub(crate) code: u16,
    /// An object of strings.
    pub(crate) fields: Value,
    body: Bytes,
}

impl Command {
    pub(crate) fn number(&self, field: &str) -> u64 {
        self.fields[field].as_str().unwrap().parse().unwrap()
    }

    pub(crate) fn messages(&self) -> Vec<Message> {
        messages(self.body.clone())
    }

    pub(crate) fn json(&self, field: &str) -> Value {
        serde_json::from_slice::<Value>(&self.body).unwrap()[field].take()
    }
}

impl Connection {
    pub(crate) async fn open(broker: IpAddr) -> Connection {
        Connection { socket: connect(broker, PORT).await.unwrap(), pushed: VecDeque::new(), retries: 0 }
    }

    /// `properties` is an object, or null.
    pub(crate) async fn send(&mut self, topic: &str, body: &str, properties: Value) {
        assert_eq!(self.try_send(topic, 0, body, properties).await, 0);
    }

    /// Returns the code of the response.
    pub(crate) async fn try_send(&mut self, topic: &str, queue: u32, body: &str, properties: Value) -> u16 {
        self.ask(SEND, send_fields(topic, queue, &properties), body.as_bytes()).await.code
    }

    pub(crate) async fn send_one_way(&mut self, topic: &str, body: &str) {
        let mut header = header(SEND, send_fields(topic, 0, &Value::Null));
        header["flag"] = json!(2);
        write(&mut self.socket, &header, body.as_bytes()).await.unwrap();
    }

    pub(crate) async fn send_batch(&mut self, topic: &str, bodies: &[&str]) {
        let encode = |body: &&str| {
            let head = [22 + body.len() as u32, 0, 0, 0, body.len() as u32].map(u32::to_be_bytes);
            [head.as_flattened(), body.as_bytes(), &[0, 0]].concat()
        };
        self.must(SEND_BATCH, send_fields(topic, 0, &Value::Null), &Vec::from_iter(bodies.iter().flat_map(encode)))
            .await;
    }

    /// Sends a half message, and returns the number by which its transaction is ended.
    pub(crate) async fn prepare(&mut self, topic: &str, body: &str) -> u64 {
        let mut fields = send_fields(topic, 0, &json!({"TRAN_MSG": "true", "PGROUP": "p"}));
        fields["f"] = json!(4);
        let sent = self.must(SEND, fields, body.as_bytes()).await;
        let id = sent.fields["msgId"].as_str().unwrap();
        u64::from_str_radix(&id[id.len() - 16..], 16).unwrap()
    }

    pub(crate) async fn end(&mut self, group: &str, transaction: u64, outcome: u8) {
        let fields = json!({"producerGroup": group, "commitLogOffset": transaction, "commitOrRollback": outcome});
        self.must(END_TRANSACTION, fields, b"").await;
    }

    /// Pulls until there are at least this many messages.
    pub(crate) async fn receive(&mut self, topic: &str, mut offset: u64, count: usize) -> Vec<Message> {
        let pulling = async {
            let mut received = Vec::new();
            while received.len() < count {
                let pulled = self.pull(topic, offset, json!({"sysFlag": 2, "suspendTimeoutMillis": 5000})).await;
                assert!(matches!(pulled.code, 0 | 19 | 20), "{pulled:?}");
                received.extend(pulled.messages());
                offset = pulled.number("nextBeginOffset");
            }
            received
        };
        patiently("messages of RocketMQ", pulling).await
    }

    /// Like [`Self::receive`], but returns the bodies.
    pub(crate) async fn bodies(&mut self, topic: &str, offset: u64, count: usize) -> Vec<String> {
        self.receive(topic, offset, count).await.iter().map(Message::text).collect()
    }

    /// Sends a pull that does not wait, and that carries an offset to commit.
    pub(crate) async fn pull_and_commit(&mut self, topic: &str, offset: u64, committed: u64) {
        self.pull(topic, offset, json!({"sysFlag": 1, "commitOffset": committed, "suspendTimeoutMillis": 0})).await;
    }

    async fn pull(&mut self, topic: &str, offset: u64, mut fields: Value) -> Command {
        (fields["queueOffset"], fields["maxMsgNums"], fields["subscription"]) = (json!(offset), json!(32), json!(""));
        self.ask(PULL, of_queue(topic, fields), b"").await
    }

    pub(crate) async fn end_of(&mut self, topic: &str) -> u64 {
        self.must(MAX_OFFSET, json!({"topic": topic, "queueId": 0}), b"").await.number("offset")
    }

    pub(crate) async fn commit(&mut self, topic: &str, offset: u64) {
        self.must(UPDATE_OFFSET, of_queue(topic, json!({"commitOffset": offset})), b"").await;
    }

    pub(crate) async fn committed(&mut self, topic: &str) -> Option<u64> {
        let found = self.ask(QUERY_OFFSET, of_queue(topic, json!({"setZeroIfNotFound": "false"})), b"").await;
        assert!(matches!(found.code, 0 | 22), "{found:?}");
        (found.code == 0).then(|| found.number("offset"))
    }

    pub(crate) async fn join(&mut self, client_id: &str, topic: &str) {
        let subscription = json!({"topic": topic, "subString": "*", "subVersion": 1, "expressionType": "TAG"});
        let groups = json!([{"groupName": "g", "subscriptionDataSet": [subscription]}]);
        self.must_json(HEARTBEAT, json!({"clientID": client_id, "consumerDataSet": groups})).await;
    }

    pub(crate) async fn join_producers(&mut self) {
        self.must_json(HEARTBEAT, json!({"clientID": "producer", "producerDataSet": [{"groupName": "p"}]})).await;
    }

    pub(crate) async fn members(&mut self) -> Value {
        self.must(MEMBERS, json!({"consumerGroup": "g"}), b"").await.json("consumerIdList")
    }

    /// Returns those of the queues that the client has locked now.
    pub(crate) async fn lock(&mut self, client_id: &str, topic: &str, queues: &[u64]) -> Vec<u64> {
        let locked = self.must_json(LOCK, lock_request(client_id, topic, queues)).await.json("lockOKMQSet");
        locked.as_array().unwrap().iter().map(|queue| queue["queueId"].as_u64().unwrap()).collect()
    }

    pub(crate) async fn unlock(&mut self, client_id: &str, topic: &str, queues: &[u64]) {
        self.must_json(UNLOCK, lock_request(client_id, topic, queues)).await;
    }

    /// Waits for the broker's next request of this kind, and drops those before it.
    pub(crate) async fn next_pushed(&mut self, code: u16) -> Command {
        loop {
            match self.pushed.pop_front() {
                Some(command) if command.code == code => return command,
                Some(_) => {}
                None => assert!(self.read().await.is_none(), "a response has come without a request"),
            }
        }
    }

    /// Returns the broker's requests that have come before the last response.
    pub(crate) fn take_pushed(&mut self) -> Vec<Command> {
        self.pushed.drain(..).collect()
    }

    /// Requires success.
    pub(crate) async fn must(&mut self, code: u16, fields: Value, body: &[u8]) -> Command {
        let response = self.ask(code, fields, body).await;
        assert_eq!(response.code, 0, "{response:?}");
        response
    }

    async fn must_json(&mut self, code: u16, body: Value) -> Command {
        self.must(code, json!({}), body.to_string().as_bytes()).await
    }

    pub(crate) async fn ask(&mut self, code: u16, fields: Value, body: &[u8]) -> Command {
        let header = header(code, fields);
        write(&mut self.socket, &header, body).await.unwrap();
        loop {
            match self.read().await {
                Some(response) if response.code == NOT_AVAILABLE && self.retries > 0 => {
                    self.retries -= 1;
                    tokio::time::sleep(POLL_TIME).await;
                    write(&mut self.socket, &header, body).await.unwrap();
                }
                Some(response) => return response,
                None => {}
            }
        }
    }

    /// Sends a request that gets no response.
    pub(crate) async fn tell(&mut self, code: u16, fields: Value) {
        let mut header = header(code, fields);
        header["flag"] = json!(2);
        write(&mut self.socket, &header, b"").await.unwrap();
    }

    /// Returns the next command if it is a response.
    async fn read(&mut self) -> Option<Command> {
        let (mut header, body) = patiently("a command of RocketMQ", read(&mut self.socket)).await.unwrap();
        let command =
            Command { code: header["code"].as_u64().unwrap() as u16, fields: header["extFields"].take(), body };
        if header["flag"].as_u64().unwrap() & 1 == 1 {
            return Some(command);
        }
        self.pushed.push_back(command);
        None
    }
}

/// Adds the fields that name the group and the queue.
pub(crate) fn of_queue(topic: &str, mut fields: Value) -> Value {
    (fields["consumerGroup"], fields["topic"], fields["queueId"]) = (json!("g"), json!(topic), json!(0));
    fields
}

fn header(code: u16, mut fields: Value) -> Value {
    fields.as_object_mut().unwrap().values_mut().for_each(|value| *value = json!(plain(value)));
    json!({"code": code, "extFields": fields})
}

/// `e` is the queue, `f` has the system flags, and `g` is the time.
fn send_fields(topic: &str, queue: u32, properties: &Value) -> Value {
    let properties = properties.as_object().into_iter().flatten();
    let properties = String::from_iter(properties.map(|(name, value)| format!("{name}\x01{}\x02", plain(value))));
    json!({"a": "p", "b": topic, "e": queue, "f": 0, "g": 1_700_000_000_000_u64, "h": 0, "i": properties})
}

fn lock_request(client_id: &str, topic: &str, queues: &[u64]) -> Value {
    let queues =
        Vec::from_iter(queues.iter().map(|queue| json!({"topic": topic, "brokerName": "b", "queueId": queue})));
    json!({"consumerGroup": "g", "clientId": client_id, "mqSet": queues})
}

fn plain(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}
