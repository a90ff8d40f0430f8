//! A client of MQTT 5 or 3.1.1 that does only what it is told. It panics if its connection ends.

use std::collections::VecDeque;
use std::net::IpAddr;

use bytes::{Buf as _, Bytes};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::{packet, read_body, text, variable};
use crate::simulation::protocols::{Access, Socket, connect, patiently};

/// The kinds of packets, as their first byte without the flags of a `PUBLISH`.
const PUBLISH: u8 = 0x30;
pub(crate) const PUBACK: u8 = 0x40;
pub(crate) const PUBREC: u8 = 0x50;
pub(crate) const PUBREL: u8 = 0x62;
pub(crate) const PUBCOMP: u8 = 0x70;
pub(crate) const DISCONNECT: u8 = 0xe0;
pub(crate) const AUTH: u8 = 0xf0;

pub(crate) struct Device {
    socket: Socket,
    is_version_5: bool,
    /// What has come while a publish was waiting for its answer.
    early: VecDeque<(u8, Bytes)>,
    /// The reason code of the `CONNACK`.
    pub(crate) code: u8,
    pub(crate) has_resumed: bool,
}

/// A `CONNECT`.
#[derive(Default)]
pub(crate) struct Login {
    pub(crate) id: String,
    pub(crate) is_version_3: bool,
    pub(crate) resumes: bool,
    pub(crate) expiry_s: u32,
    pub(crate) keep_alive_s: u16,
    pub(crate) receive_maximum: Option<u16>,
    pub(crate) will: Option<Message>,
    pub(crate) will_delay_s: u32,
    pub(crate) password: Option<String>,
    /// A token for enhanced authentication, which can be renewed.
    pub(crate) token: Option<String>,
}

/// A `PUBLISH` in either direction.
#[derive(Clone, Debug, Default)]
pub(crate) struct Message {
    pub(crate) name: String,
    pub(crate) payload: String,
    pub(crate) qos: u8,
    pub(crate) id: u16,
    pub(crate) is_duplicate: bool,
    pub(crate) is_retained: bool,
    pub(crate) expiry_s: Option<u32>,
}

impl Login {
    /// The session ends with the connection.
    pub(crate) fn clean(id: &str) -> Login {
        Login { id: id.to_owned(), ..Login::default() }
    }

    /// The session is resumed, and outlasts the connection by an hour.
    pub(crate) fn lasting(id: &str) -> Login {
        Login { resumes: true, expiry_s: 3600, ..Login::clean(id) }
    }

    /// The payload of the will is the client id.
    pub(crate) fn with_will(self, name: &str) -> Login {
        Login { will: Some(Message::new(name, &self.id)), ..self }
    }

    pub(crate) fn with_password(self, password: String) -> Login {
        Login { password: Some(password), ..self }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let block = |properties: &[u8]| if self.is_version_3 { Vec::new() } else { sized(properties) };
        let (mut flags, mut tail) = (u8::from(!self.resumes) << 1, Vec::new());
        if let Some(will) = &self.will {
            flags |= 0x04 | will.qos << 3 | u8::from(will.is_retained) << 5;
            tail = [block(&property(0x18, self.will_delay_s.to_be_bytes())), text(&will.name), text(&will.payload)]
                .concat();
        }
        if let Some(password) = self.password.clone().or(Access::token().filter(|_| self.token.is_none())) {
            flags |= 0xc0;
            tail.extend([text("any"), text(&password)].concat());
        }
        let mut properties = property(0x11, self.expiry_s.to_be_bytes());
        properties.extend(self.receive_maximum.iter().flat_map(|count| property(0x21, count.to_be_bytes())));
        properties.extend(self.token.iter().flat_map(|token| credentials(token)));
        let head = [&[if self.is_version_3 { 4 } else { 5 }, flags][..], &self.keep_alive_s.to_be_bytes()].concat();
        packet(0x10, &[&text("MQTT"), &head, &block(&properties), &text(&self.id), &tail])
    }
}

impl Message {
    /// It has QoS 1.
    pub(crate) fn new(name: &str, payload: &str) -> Message {
        Message { name: name.to_owned(), payload: payload.to_owned(), qos: 1, id: 1, ..Message::default() }
    }

    pub(crate) fn retained(name: &str, payload: &str) -> Message {
        Message { is_retained: true, ..Message::new(name, payload) }
    }

    pub(crate) fn exactly_once(name: &str, payload: &str, id: u16) -> Message {
        Message { qos: 2, id, ..Message::new(name, payload) }
    }
}

impl Device {
    /// Requires that the broker accepts the client.
    pub(crate) async fn connect(broker: IpAddr, login: Login) -> Device {
        let device = Device::try_connect(broker, login).await;
        assert_eq!(device.code, 0, "the client is refused");
        device
    }

    pub(crate) async fn try_connect(broker: IpAddr, login: Login) -> Device {
        let (socket, is_version_5) = (connect(broker, 1883).await.unwrap(), !login.is_version_3);
        let mut device = Device { socket, is_version_5, early: VecDeque::new(), code: 0, has_resumed: false };
        device.write(&login.encode()).await;
        let answer = device.expect(0x20).await;
        (device.has_resumed, device.code) = (answer[0] == 1, answer[1]);
        device
    }

    /// Requires that QoS 1 is granted.
    pub(crate) async fn subscribe(&mut self, filter: &str) {
        assert_eq!(self.try_subscribe(&[filter], 1).await, [1], "{filter}");
    }

    /// Returns the granted QoS, or the reason for the refusal, of each filter.
    pub(crate) async fn try_subscribe(&mut self, filters: &[&str], qos: u8) -> Vec<u8> {
        let head = [vec![0, 1], self.block(&[])].concat();
        let filters = Vec::from_iter(filters.iter().flat_map(|filter| [text(filter), vec![qos]].concat()));
        self.write(&packet(0x82, &[&head, &filters])).await;
        self.expect(0x90).await.strip_prefix(&head[..]).unwrap().to_vec()
    }

    /// Subscribes at QoS 1, and does not wait for the answer.
    pub(crate) async fn begin_subscribing(&mut self, filter: &str) {
        self.write(&packet(0x82, &[&[0, 1], &self.block(&[]), &text(filter), &[1]])).await;
    }

    pub(crate) async fn unsubscribe(&mut self, filter: &str) {
        self.write(&packet(0xa2, &[&[0, 1], &self.block(&[]), &text(filter)])).await;
        self.expect(0xb0).await;
    }

    /// Subscribes at QoS 1 or unsubscribes, while messages may arrive.
    pub(crate) async fn change_filter(&mut self, filter: &str, subscribes: bool) {
        let (request, answer, qos) = if subscribes { (0x82, 0x90, &[1][..]) } else { (0xa2, 0xb0, &[][..]) };
        self.write(&packet(request, &[&[0, 1], &self.block(&[]), &text(filter), qos])).await;
        self.answer(answer, 1).await;
    }

    /// Publishes at QoS 1, and requires success.
    pub(crate) async fn publish(&mut self, name: &str, payload: &str) {
        assert_eq!(self.try_publish(&Message::new(name, payload)).await, 0, "{name}");
    }

    pub(crate) async fn retain(&mut self, name: &str, payload: &str) {
        assert_eq!(self.try_publish(&Message::retained(name, payload)).await, 0, "{name}");
    }

    /// Completes the exchange of QoS 1 or 2, and returns the reason code.
    pub(crate) async fn try_publish(&mut self, message: &Message) -> u8 {
        self.send(message).await;
        let code = self.answer(if message.qos == 2 { PUBREC } else { PUBACK }, message.id).await;
        if message.qos == 2 && code == 0 {
            self.acknowledge(PUBREL, message.id).await;
            return self.answer(PUBCOMP, message.id).await;
        }
        code
    }

    /// Publishes at QoS 1, and returns the reason code of the `PUBACK`, or as an error that of a `DISCONNECT`.
    pub(crate) async fn publish_or_lose_connection(&mut self, message: &Message) -> Result<u8, u8> {
        self.send(message).await;
        loop {
            match self.read().await {
                (PUBACK, body) => return Ok(body.get(2).copied().unwrap_or(0)),
                (DISCONNECT, body) => return Err(body[0]),
                delivery => self.early.push_back(delivery),
            }
        }
    }

    /// Publishes at QoS 1 without waiting in between, and requires success.
    pub(crate) async fn publish_all(&mut self, messages: impl IntoIterator<Item = Message>) {
        let mut count = 0;
        for message in messages {
            count += 1;
            self.send(&Message { id: count, ..message }).await;
        }
        for id in 1..=count {
            assert_eq!(self.answer(PUBACK, id).await, 0);
        }
    }

    /// Sends a message, and does not wait for an answer.
    pub(crate) async fn send(&mut self, message: &Message) {
        let first = PUBLISH | u8::from(message.is_duplicate) << 3 | message.qos << 1 | u8::from(message.is_retained);
        let id = &message.id.to_be_bytes()[..if message.qos == 0 { 0 } else { 2 }];
        let block = self.block(&message.expiry_s.map_or_else(Vec::new, |expiry_s| property(2, expiry_s.to_be_bytes())));
        self.write(&packet(first, &[&text(&message.name), id, &block, message.payload.as_bytes()])).await;
    }

    /// Waits for the acknowledgement of a message that this client has sent, and returns its reason code.
    pub(crate) async fn answer(&mut self, kind: u8, id: u16) -> u8 {
        loop {
            let (first, body) = self.read().await;
            if first & 0xf0 != PUBLISH && first != PUBREL {
                assert_eq!((first, &body[..2]), (kind, &id.to_be_bytes()[..]), "{body:?}");
                return body.get(2).copied().unwrap_or(0);
            }
            self.early.push_back((first, body));
        }
    }

    /// Sends a `PUBACK`, `PUBREC`, `PUBREL` or `PUBCOMP`.
    pub(crate) async fn acknowledge(&mut self, kind: u8, id: u16) {
        self.write(&packet(kind, &[&id.to_be_bytes()])).await;
    }

    /// Waits for a message, and does not acknowledge it.
    pub(crate) async fn delivery(&mut self) -> Message {
        let (first, mut body) = self.next_packet().await;
        assert_eq!(first & 0xf0, PUBLISH, "{body:?}");
        let (name, qos, mut expiry_s) = (take_text(&mut body), first >> 1 & 3, None);
        let id = if qos == 0 { 0 } else { body.get_u16() };
        let block_bytes = if self.is_version_5 { body.get_u8() } else { 0 };
        assert!(block_bytes < 0x80, "the properties are too long for this client");
        let mut properties = body.split_to(block_bytes.into());
        while !properties.is_empty() {
            match properties.get_u8() {
                0x02 => expiry_s = Some(properties.get_u32()),
                0x26 => drop([take_text(&mut properties), take_text(&mut properties)]),
                other => panic!("this client does not know the property {other:#x}"),
            }
        }
        let payload = String::from_utf8_lossy(&body).into_owned();
        Message { name, payload, qos, id, is_duplicate: first & 8 != 0, is_retained: first & 1 != 0, expiry_s }
    }

    /// Waits for this many messages, and acknowledges them. They must have QoS 1.
    pub(crate) async fn messages(&mut self, count: usize) -> Vec<Message> {
        let mut messages = Vec::new();
        for _ in 0..count {
            let message = self.delivery().await;
            assert_eq!(message.qos, 1, "{message:?}");
            self.acknowledge(PUBACK, message.id).await;
            messages.push(message);
        }
        messages
    }

    /// Like [`Self::messages`], but returns the payloads.
    pub(crate) async fn take(&mut self, count: usize) -> Vec<String> {
        self.messages(count).await.into_iter().map(|message| message.payload).collect()
    }

    pub(crate) async fn receive(&mut self) -> String {
        self.take(1).await.remove(0)
    }

    /// Requires that nothing comes before the answer to a ping.
    pub(crate) async fn expect_nothing(&mut self) {
        self.write(&packet(0xc0, &[])).await;
        self.expect(0xd0).await;
    }

    /// Requires that the next packet is of this kind, and returns its body.
    pub(crate) async fn expect(&mut self, kind: u8) -> Bytes {
        let (first, body) = self.next_packet().await;
        assert_eq!(first, kind, "{body:?}");
        body
    }

    pub(crate) async fn authenticate_again(&mut self, token: &str) {
        self.write(&packet(AUTH, &[&[0x19], &sized(&credentials(token))])).await;
    }

    /// Says goodbye, and waits until the broker closes the connection. To vanish instead, drop the client.
    pub(crate) async fn disconnect(&mut self) {
        self.write(&packet(DISCONNECT, &[])).await;
        // A reset ends the connection as well.
        let _ = patiently("the end of an MQTT connection", self.socket.read_to_end(&mut Vec::new())).await;
    }

    pub(crate) async fn write(&mut self, bytes: &[u8]) {
        self.socket.write_all(bytes).await.unwrap();
    }

    async fn next_packet(&mut self) -> (u8, Bytes) {
        match self.early.pop_front() {
            Some(early) => early,
            None => self.read().await,
        }
    }

    async fn read(&mut self) -> (u8, Bytes) {
        let first = patiently("a packet of MQTT", self.socket.read_u8()).await.unwrap();
        (first, read_body(&mut self.socket).await.unwrap())
    }

    /// Returns these properties with their length, or nothing in the version that has none.
    fn block(&self, properties: &[u8]) -> Vec<u8> {
        if self.is_version_5 { sized(properties) } else { Vec::new() }
    }
}

fn sized(properties: &[u8]) -> Vec<u8> {
    [&variable(properties.len()), properties].concat()
}

fn property(id: u8, value: impl AsRef<[u8]>) -> Vec<u8> {
    [&[id], value.as_ref()].concat()
}

fn credentials(token: &str) -> Vec<u8> {
    [property(0x15, text("token")), property(0x16, text(token))].concat()
}

fn take_text(bytes: &mut Bytes) -> String {
    let length = bytes.get_u16();
    String::from_utf8_lossy(&bytes.split_to(length.into())).into_owned()
}
