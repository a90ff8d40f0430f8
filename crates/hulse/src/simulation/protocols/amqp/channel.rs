//! A connection with one channel that does only what it is told. It panics if its connection ends.

use std::collections::VecDeque;
use std::net::IpAddr;

use bytes::{Buf as _, Bytes};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::{frame, method, open_channel, read_frame, read_rest, short};
use crate::simulation::protocols::{Socket, long, patiently, poll_byte};

/// The flags of `queue.declare`. The first two are also those of `exchange.declare`.
pub(crate) const PASSIVE: u8 = 1;
pub(crate) const DURABLE: u8 = 2;
pub(crate) const EXCLUSIVE: u8 = 4;
pub(crate) const AUTO_DELETE: u8 = 8;
/// A flag of `exchange.declare`.
pub(crate) const AUTO_DELETE_EXCHANGE: u8 = 4;
/// A flag of `basic.consume`.
pub(crate) const NO_ACK: u8 = 2;

const DELIVER: [u8; 4] = [0, 60, 0, 60];

/// The error is the reply code with which the broker has closed the channel, or returned a message.
pub(crate) type Answer<T> = Result<T, u16>;

pub(crate) struct Channel {
    socket: Socket,
    is_confirming: bool,
    /// What has come while a request was waiting for its answer.
    early: VecDeque<Delivery>,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Queue {
    pub(crate) name: String,
    pub(crate) ready: u32,
    pub(crate) consumers: u32,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Content {
    pub(crate) body: String,
    /// An object, or null.
    pub(crate) headers: Value,
    pub(crate) expiration: Option<String>,
}

#[derive(Debug)]
pub(crate) struct Delivery {
    pub(crate) tag: u64,
    pub(crate) is_redelivered: bool,
    pub(crate) content: Content,
}

impl Content {
    pub(crate) fn new(body: &str) -> Content {
        Content { body: body.to_owned(), ..Content::default() }
    }
}

impl Channel {
    /// A publish returns when it is confirmed.
    pub(crate) async fn confirming(broker: IpAddr, virtual_host: &str) -> Channel {
        let mut channel = Channel::open(broker, virtual_host).await;
        channel.ask([85, 10], &[&[0]]).await.unwrap();
        Channel { is_confirming: true, ..channel }
    }

    /// A publish takes effect with [`Self::commit`].
    pub(crate) async fn transactional(broker: IpAddr, virtual_host: &str) -> Channel {
        let mut channel = Channel::open(broker, virtual_host).await;
        channel.ask([90, 10], &[]).await.unwrap();
        channel
    }

    /// Nothing confirms a publish.
    pub(crate) async fn open(broker: IpAddr, virtual_host: &str) -> Channel {
        let socket = patiently("a channel of AMQP", open_channel(broker, virtual_host)).await.unwrap();
        Channel { socket, is_confirming: false, early: VecDeque::new() }
    }

    /// Declares a durable queue. `arguments` is an object, or null.
    pub(crate) async fn declare(&mut self, queue: &str, arguments: Value) {
        self.try_declare(queue, DURABLE, arguments).await.unwrap();
    }

    pub(crate) async fn try_declare(&mut self, queue: &str, flags: u8, arguments: Value) -> Answer<Queue> {
        let mut answer = self.ask([50, 10], &[&[0, 0], &short(queue), &[flags], &table(&arguments)]).await?;
        Ok(Queue { name: take_short(&mut answer), ready: answer.get_u32(), consumers: answer.get_u32() })
    }

    pub(crate) async fn inspect(&mut self, queue: &str) -> Answer<Queue> {
        self.try_declare(queue, PASSIVE, Value::Null).await
    }

    /// Returns the number of messages that wait for a consumer.
    pub(crate) async fn ready(&mut self, queue: &str) -> u32 {
        self.inspect(queue).await.unwrap().ready
    }

    pub(crate) async fn declare_exchange(&mut self, name: &str, kind: &str, flags: u8, arguments: Value) -> Answer<()> {
        self.ask([40, 10], &[&[0, 0], &short(name), &short(kind), &[flags], &table(&arguments)]).await.map(drop)
    }

    pub(crate) async fn bind(&mut self, queue: &str, exchange: &str, key: &str) {
        self.ask([50, 20], &[&[0, 0], &short(queue), &short(exchange), &short(key), &[0], &long(b"")]).await.unwrap();
    }

    pub(crate) async fn bind_exchange(&mut self, destination: &str, source: &str, key: &str) {
        self.ask([40, 30], &[&[0, 0], &short(destination), &short(source), &short(key), &[0], &long(b"")])
            .await
            .unwrap();
    }

    pub(crate) async fn delete(&mut self, queue: &str) -> Answer<()> {
        self.ask([50, 40], &[&[0, 0], &short(queue), &[0]]).await.map(drop)
    }

    pub(crate) async fn delete_exchange(&mut self, name: &str) -> Answer<()> {
        self.ask([40, 20], &[&[0, 0], &short(name), &[0]]).await.map(drop)
    }

    pub(crate) async fn purge(&mut self, queue: &str) {
        self.try_purge(queue).await.unwrap();
    }

    pub(crate) async fn try_purge(&mut self, queue: &str) -> Answer<()> {
        self.ask([50, 30], &[&[0, 0], &short(queue), &[0]]).await.map(drop)
    }

    /// Publishes each body through the default exchange.
    pub(crate) async fn publish(&mut self, queue: &str, bodies: impl IntoIterator<Item: AsRef<str>>) {
        for body in bodies {
            self.try_publish("", queue, &Content::new(body.as_ref())).await.unwrap();
        }
    }

    /// The message is mandatory and persistent.
    pub(crate) async fn try_publish(&mut self, exchange: &str, key: &str, content: &Content) -> Answer<()> {
        let Content { body, headers, expiration } = content;
        let flags = [0x10 | u8::from(!headers.is_null()) << 5 | u8::from(expiration.is_some()), 0];
        let headers = if headers.is_null() { Vec::new() } else { table(headers) };
        let (size, expiration) =
            ((body.len() as u64).to_be_bytes(), expiration.as_deref().map_or_else(Vec::new, short));
        let mut frames = method(1, [60, 40], &[vec![0, 0], short(exchange), short(key), vec![1]].concat());
        frames.extend(frame(2, 1, &[&[0, 60, 0, 0][..], &size, &flags, &headers, &[2], &expiration].concat()));
        body.as_bytes().chunks(100_000).for_each(|piece| frames.extend_from_slice(&frame(3, 1, piece)));
        self.socket.write_all(&frames).await.unwrap();
        if self.is_confirming { self.answer([60, 80]).await.map(drop) } else { Ok(()) }
    }

    pub(crate) async fn commit(&mut self) {
        self.ask([90, 20], &[]).await.unwrap();
    }

    pub(crate) async fn limit_prefetch(&mut self, count: u8) {
        self.ask([60, 10], &[&[0, 0, 0, 0, 0, count, 0]]).await.unwrap();
    }

    /// The consumer's tag is the name of the queue.
    pub(crate) async fn consume(&mut self, queue: &str) {
        self.try_consume(queue, 0, Value::Null).await.unwrap();
    }

    /// Of the `flags`, [`EXCLUSIVE`] and [`NO_ACK`] apply.
    pub(crate) async fn try_consume(&mut self, queue: &str, flags: u8, arguments: Value) -> Answer<()> {
        self.ask([60, 20], &[&[0, 0], &short(queue), &short(queue), &[flags], &table(&arguments)]).await.map(drop)
    }

    pub(crate) async fn cancel(&mut self, queue: &str) {
        self.ask([60, 30], &[&short(queue), &[0]]).await.unwrap();
    }

    /// Sends `basic.get`, and requires a message.
    pub(crate) async fn get(&mut self, queue: &str) -> Answer<Delivery> {
        let mut answer = self.ask([60, 70], &[&[0, 0], &short(queue), &[0]]).await?;
        Ok(self.read_delivery(&mut answer).await)
    }

    /// Sends `basic.get`, and requires `basic.get-empty`.
    pub(crate) async fn get_nothing(&mut self, queue: &str) {
        self.socket.write_all(&method(1, [60, 70], &[&[0, 0], &*short(queue), &[0]].concat())).await.unwrap();
        self.answer([60, 72]).await.unwrap();
    }

    /// Waits for a message, and does not acknowledge it.
    pub(crate) async fn delivery(&mut self) -> Delivery {
        while self.early.is_empty() {
            let frame = self.read().await;
            self.keep_delivery(frame).await;
        }
        self.early.pop_front().unwrap()
    }

    /// Waits for this many messages, and returns their bodies. It does not acknowledge them.
    pub(crate) async fn bodies(&mut self, count: usize) -> Vec<String> {
        let mut bodies = Vec::new();
        for _ in 0..count {
            bodies.push(self.delivery().await.content.body);
        }
        bodies
    }

    /// Returns the messages that come before a second of silence.
    pub(crate) async fn deliveries(&mut self) -> Vec<Delivery> {
        while poll_byte(&mut self.socket).await.unwrap().is_some() {
            let frame = read_rest(&mut self.socket).await.unwrap();
            self.keep_delivery(frame).await;
        }
        self.early.drain(..).collect()
    }

    /// Reads until the connection ends, and returns the bodies that have come whole. Each must fit into one frame.
    pub(crate) async fn bodies_until_end(mut self) -> Vec<String> {
        let mut bodies = Vec::from_iter(self.early.into_iter().map(|delivery| delivery.content.body));
        while let Ok(kind) = patiently("the end of an AMQP connection", self.socket.read_u8()).await
            && let Ok(frame) = read_rest(&mut self.socket).await
        {
            bodies.extend((kind == 3).then(|| String::from_utf8_lossy(&frame).into_owned()));
        }
        bodies
    }

    pub(crate) async fn acknowledge(&mut self, tag: u64) {
        self.socket.write_all(&method(1, [60, 80], &[&tag.to_be_bytes()[..], &[0]].concat())).await.unwrap();
    }

    /// Rejects a message for good.
    pub(crate) async fn reject(&mut self, tag: u64) {
        self.socket.write_all(&method(1, [60, 90], &[&tag.to_be_bytes()[..], &[0]].concat())).await.unwrap();
    }

    /// Returns a message with `basic.reject`.
    pub(crate) async fn fail(&mut self, tag: u64) {
        self.socket.write_all(&method(1, [60, 90], &[&tag.to_be_bytes()[..], &[1]].concat())).await.unwrap();
    }

    /// Returns a message with `basic.nack`.
    pub(crate) async fn requeue(&mut self, tag: u64) {
        self.socket.write_all(&method(1, [60, 120], &[&tag.to_be_bytes()[..], &[2]].concat())).await.unwrap();
    }

    /// Closes the connection in order. To vanish instead, drop the client.
    pub(crate) async fn close(mut self) {
        self.socket.write_all(&method(0, [10, 50], &[0, 200, 0, 0, 0, 0, 0])).await.unwrap();
        self.answer([10, 51]).await.unwrap();
    }

    /// Sends a method, and returns the arguments of its answer, which has the next number.
    async fn ask(&mut self, [class, number]: [u8; 2], arguments: &[&[u8]]) -> Answer<Bytes> {
        self.socket.write_all(&method(1, [class, number], &arguments.concat())).await.unwrap();
        self.answer([class, number + 1]).await
    }

    async fn answer(&mut self, expected: [u8; 2]) -> Answer<Bytes> {
        loop {
            let frame = self.read().await;
            let mut arguments = frame.slice(4..);
            match [frame[1], frame[3]] {
                found if found == expected => return Ok(arguments),
                // `channel.close`
                [20, 40] => return Err(arguments.get_u16()),
                // `basic.nack`, which has no code.
                [60, 120] => return Err(0),
                // `basic.return`, which a confirmation follows.
                [60, 50] => {
                    self.read_content().await;
                    self.read().await;
                    return Err(arguments.get_u16());
                }
                _ => self.keep_delivery(frame).await,
            }
        }
    }

    async fn keep_delivery(&mut self, mut frame: Bytes) {
        assert!(frame.starts_with(&DELIVER), "{frame:?}");
        frame.advance(DELIVER.len());
        let _consumer = take_short(&mut frame);
        let delivery = self.read_delivery(&mut frame).await;
        self.early.push_back(delivery);
    }

    async fn read_delivery(&mut self, arguments: &mut Bytes) -> Delivery {
        Delivery {
            tag: arguments.get_u64(),
            is_redelivered: arguments.get_u8() == 1,
            content: self.read_content().await,
        }
    }

    async fn read_content(&mut self) -> Content {
        let (mut header, mut content, mut body) = (self.read().await.slice(4..), Content::default(), Vec::new());
        let (size, flags) = (header.get_u64(), header.get_u16());
        // The properties up to the expiration, from the highest bit down.
        for bit in (8..16).rev().filter(|bit| flags >> bit & 1 == 1) {
            match bit {
                13 => content.headers = take_field(b'F', &mut header),
                11 | 12 => header.advance(1),
                8 => content.expiration = Some(take_short(&mut header)),
                _ => drop(take_short(&mut header)),
            }
        }
        while (body.len() as u64) < size {
            body.extend_from_slice(&self.read().await);
        }
        Content { body: String::from_utf8_lossy(&body).into_owned(), ..content }
    }

    async fn read(&mut self) -> Bytes {
        patiently("a frame of AMQP", read_frame(&mut self.socket)).await.unwrap()
    }
}

/// Encodes an object of strings, integers, arrays and objects.
fn table(object: &Value) -> Vec<u8> {
    let fields = object.as_object().into_iter().flatten();
    long(&Vec::from_iter(fields.flat_map(|(name, value)| [short(name), field(value)].concat())))
}

fn field(value: &Value) -> Vec<u8> {
    match value {
        Value::String(text) => [vec![b'S'], long(text.as_bytes())].concat(),
        Value::Array(items) => [vec![b'A'], long(&Vec::from_iter(items.iter().flat_map(field)))].concat(),
        Value::Object(_) => [vec![b'F'], table(value)].concat(),
        number => [vec![b'l'], number.as_i64().unwrap().to_be_bytes().to_vec()].concat(),
    }
}

fn take_field(kind: u8, bytes: &mut Bytes) -> Value {
    match kind {
        b'I' => return json!(bytes.get_i32()),
        b'l' | b'T' => return json!(bytes.get_i64()),
        _ => {}
    }
    let length = bytes.get_u32();
    let mut inner = bytes.split_to(length as usize);
    let mut value = match kind {
        b'S' => return json!(String::from_utf8_lossy(&inner)),
        b'A' => json!([]),
        b'F' => json!({}),
        other => panic!("this client does not know the type `{}`", char::from(other)),
    };
    while !inner.is_empty() {
        let name = (kind == b'F').then(|| take_short(&mut inner));
        let item = take_field(inner.get_u8(), &mut inner);
        match name {
            Some(name) => value[name] = item,
            None => value.as_array_mut().unwrap().push(item),
        }
    }
    value
}

fn take_short(bytes: &mut Bytes) -> String {
    let length = bytes.get_u8();
    String::from_utf8_lossy(&bytes.split_to(length.into())).into_owned()
}
