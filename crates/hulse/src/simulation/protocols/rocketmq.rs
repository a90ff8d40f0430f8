//! A producer, and an ordered consumer that locks its queue and checks that nobody else can.

mod connection;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use async_trait::async_trait;
use bytes::{Buf as _, Bytes};
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt as _;
use tokio::time::Instant;

pub(crate) use self::connection::*;
use super::{Access, Attempt, Client, POLL_TIME, Socket, expect, long, read_long, require, take_or_connect};
use crate::simulation::cluster::NAMESPACE;

/// The topic in which delayed messages wait until each tenant has one of its own.
pub(crate) const COMMON_SCHEDULE: &str = "SCHEDULE_TOPIC_XXXX";

const PORT: u16 = 9876;
const LOCK: u8 = 41;
const UNLOCK: u8 = 42;
/// A lock lasts for a minute, and a request may take some of that.
const LOCKED_FOR: Duration = Duration::from_secs(30);
/// Where a message has its two offsets, the time when it was stored, its number of retries, and the length of its body.
const OFFSET_AT: usize = 20;
const PHYSICAL_OFFSET_AT: usize = 28;
const STORED_AT: usize = 56;
const RECONSUME_TIMES_AT: usize = 72;
const BODY_AT: usize = 84;

#[derive(Debug)]
pub(crate) struct Message {
    body: Bytes,
    pub(crate) offset: u64,
    pub(crate) physical_offset: u64,
    pub(crate) stored_ms: u64,
    pub(crate) reconsume_times: u32,
    pub(crate) properties: BTreeMap<String, String>,
}

pub(super) struct RocketMq {
    topic: String,
    socket: Option<Socket>,
    next_offset: String,
    locked_at: Option<Instant>,
}

impl RocketMq {
    pub(super) fn new(topic: &str) -> Self {
        let topic = format!("{}%{topic}", NAMESPACE.replace('/', "|"));
        RocketMq { topic, socket: None, next_offset: "0".to_owned(), locked_at: None }
    }

    /// Returns whether the client has the lock now.
    async fn lock(&self, socket: &mut Socket, client_id: &str) -> Attempt<bool> {
        let body = self.change_lock(socket, LOCK, client_id).await?;
        Ok(serde_json::from_slice::<Value>(&body)?["lockOKMQSet"][0].is_object())
    }

    async fn change_lock(&self, socket: &mut Socket, code: u8, client_id: &str) -> Attempt<Bytes> {
        let queues = json!([{"topic": self.topic, "brokerName": "b", "queueId": 0}]);
        let request = json!({"consumerGroup": "g", "clientId": client_id, "mqSet": queues});
        let (header, body) = call(socket, code, json!({}), request.to_string().as_bytes()).await?;
        expect(header["code"] == 0, header)?;
        Ok(body)
    }
}

#[async_trait(?Send)]
impl Client for RocketMq {
    async fn publish(&mut self, broker: IpAddr, payload: &Bytes) -> Attempt<()> {
        let mut socket = take_or_connect(&mut self.socket, broker, PORT).await?;
        let fields = json!({"producerGroup": "g", "topic": self.topic, "queueId": "0"});
        let (header, _) = call(&mut socket, 10, fields, payload).await?;
        expect(header["code"] == 0, header)?;
        self.socket = Some(socket);
        Ok(())
    }

    async fn receive(&mut self, broker: IpAddr) -> Attempt<Vec<Bytes>> {
        let mut socket = take_or_connect(&mut self.socket, broker, PORT).await?;
        if self.locked_at.is_some_and(|at| at.elapsed() < LOCKED_FOR) {
            require(!self.lock(&mut socket, "rival").await?, "two consumers have the lock")?;
        } else if self.locked_at.is_some() {
            // A fault can delay a request of the rival until the owner's lock has expired. It is then rightly granted.
            self.change_lock(&mut socket, UNLOCK, "rival").await?;
        }
        let asked_at = Instant::now();
        expect(self.lock(&mut socket, "owner").await?, "the lock is refused")?;
        self.locked_at = Some(asked_at);

        // The flags say that the request waits for messages and has a subscription.
        let fields = json!({
            "consumerGroup": "g", "topic": self.topic, "queueId": "0", "queueOffset": self.next_offset, "maxMsgNums": "32",
            "sysFlag": "6", "suspendTimeoutMillis": POLL_TIME.as_millis().to_string(), "subscription": "*",
        });
        let (header, body) = call(&mut socket, 11, fields, b"").await?;
        expect(matches!(header["code"].as_i64(), Some(0 | 19 | 20)), &header)?;
        self.next_offset = header["extFields"]["nextBeginOffset"].as_str().unwrap().to_owned();
        self.socket = Some(socket);
        Ok(messages(body).into_iter().map(|message| message.body).collect())
    }
}

impl Message {
    pub(crate) fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }
}

fn messages(mut bytes: Bytes) -> Vec<Message> {
    let mut messages = Vec::new();
    while !bytes.is_empty() {
        let mut head = bytes.split_to((&bytes[..]).get_u32() as usize);
        let mut rest = head.split_off(BODY_AT);
        let body_bytes = rest.get_u32();
        let body = rest.split_to(body_bytes as usize);
        // The topic comes first, and then the length of the properties.
        let properties = String::from_utf8_lossy(&rest[3 + usize::from(rest[0])..]);
        let properties = properties.split('\x02').filter_map(|pair| pair.split_once('\x01'));
        let properties = properties.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        let (offset, stored_ms) = ((&head[OFFSET_AT..]).get_u64(), (&head[STORED_AT..]).get_u64());
        let physical_offset = (&head[PHYSICAL_OFFSET_AT..]).get_u64();
        let reconsume_times = (&head[RECONSUME_TIMES_AT..]).get_u32();
        messages.push(Message { body, offset, physical_offset, stored_ms, reconsume_times, properties });
    }
    messages
}

/// Returns the header and the body of the response.
pub(super) async fn call(socket: &mut Socket, code: u8, fields: Value, body: &[u8]) -> Attempt<(Value, Bytes)> {
    write(socket, &json!({"code": code, "extFields": fields}), body).await?;
    read(socket).await
}

async fn write(socket: &mut Socket, header: &Value, body: &[u8]) -> std::io::Result<()> {
    let mut header = header.clone();
    if let Some(token) = Access::token() {
        header["extFields"]["AccessKey"] = json!(token);
        header["extFields"]["Signature"] = json!("unused");
    }
    socket.write_all(&long(&[&long(header.to_string().as_bytes()), body].concat())).await
}

async fn read(socket: &mut Socket) -> Attempt<(Value, Bytes)> {
    let mut command = read_long(socket).await?;
    let header_bytes = command.get_u32();
    Ok((serde_json::from_slice(&command.split_to(header_bytes as usize))?, command))
}
